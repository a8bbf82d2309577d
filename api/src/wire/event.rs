//! Events in watches and in the history, and the markers with which a watch reports its progress or
//! its end.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use roster_registry::access::Grants;
use roster_registry::catalog::State;
use roster_registry::events::{
    Change, Event, InstanceState, Kind, Notification, NotificationPosition, Reason,
};
use roster_registry::names::{AppName, InstanceId, InstanceKey, Revision, TokenName};
use roster_registry::ring::Description;
use serde::Serialize;
use smol_str::{SmolStr, format_smolstr};
use utoipa::ToSchema;

use super::app::AppView;
use super::document::DocumentView;
use super::instance::InstanceView;
use super::lock::LockRequestView;
use super::ring::RingDescription;
use super::scalar::Moment;
use super::self_preservation::AlarmView;
use super::shard::ShardView;
use crate::openapi::schemas::EventKind;
use crate::reads::filter::Wanted;

/// A change to one object.
#[derive(Default, Serialize, ToSchema)]
pub(crate) struct EventView<'a> {
    /// `put` or `delete`.
    event: &'static str,
    #[schema(value_type = EventKind)]
    kind: &'static str,
    revision: u64,
    /// The leader's wall-clock time of the change; absent in the initial state.
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<Moment>,
    /// Absent for locks and elections, which do not belong to an app.
    #[serde(skip_serializing_if = "Option::is_none")]
    app: Option<&'a str>,
    /// The id or name of the object within its app.
    id: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    incarnation: Option<u64>,
    /// The shard set. Only present in events about a worker's assignments, and about deleted shards
    /// that were in a set.
    #[serde(skip_serializing_if = "Option::is_none")]
    set: Option<&'a str>,
    /// The shard. Only present in events about a worker's assignments.
    #[serde(skip_serializing_if = "Option::is_none")]
    shard: Option<&'a str>,
    /// In the event about a shard's deletion: the worker that held the shard in `set`.
    #[serde(skip_serializing_if = "Option::is_none")]
    holder: Option<&'a str>,
    /// In the event about a shard's deletion: its shard sets other than `set`, with their holders.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    also_held: Vec<HeldView<'a>>,
    /// In the event about the end of a shard's assignment to a worker: its fencing token.
    #[serde(skip_serializing_if = "Option::is_none")]
    fencing_token: Option<u64>,
    /// The object after the change. Absent in `delete` events, except for locks, elections and
    /// alarms: there it is the lock request, candidacy or alarm that ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<EventValue<'a>>,
    /// The reason for a deletion, or for a change of state, in one word.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    /// A human-readable explanation of the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    detail: Option<SmolStr>,
    /// The name of the token that requested the change. For a deleted document, it also has the
    /// request's `?by=`; with neither a token nor `?by=`, it is the client's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    by: Option<&'a str>,
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum EventValue<'a> {
    App(AppView<'a>),
    Instance(Box<InstanceView<'a>>),
    Shard(ShardView<'a>),
    Document(DocumentView<'a>),
    #[schema(value_type = RingDescription)]
    Ring(Description),
    Work(AssignmentView<'a>),
    LockRequest(LockRequestView<'a>),
    Alarm(AlarmView),
    Token(GrantedView<'a>),
}

/// A token's grants after a change.
#[derive(Serialize, ToSchema)]
struct GrantedView<'a> {
    name: &'a str,
    #[schema(value_type = Vec<String>)]
    grants: &'a Grants,
}

/// Part of the event about a shard's deletion: a shard set that contained the shard, and the worker
/// that held it in that set.
#[derive(Serialize, ToSchema)]
struct HeldView<'a> {
    set: &'a str,
    #[schema(required)]
    holder: Option<&'a str>,
}

/// The assignment of a shard to a worker.
#[derive(Serialize, ToSchema)]
struct AssignmentView<'a> {
    set: &'a str,
    worker: &'a str,
    shard: &'a str,
    #[schema(required)]
    #[schema(value_type = Option<String>)]
    app: Option<AppName>,
    #[schema(required)]
    #[schema(value_type = Option<String>)]
    instance: Option<InstanceId>,
    /// The address of the instance; null if the shard is deleted.
    #[schema(required)]
    ip: Option<&'a str>,
    #[schema(required)]
    port: Option<u32>,
    /// The fencing token of the assignment.
    fencing_token: u64,
    /// True if the shard is being revoked: the worker has to stop using it and release it.
    revoking: bool,
}

impl<'a> EventView<'a> {
    /// Renders an event, or returns `None` if it is an internal event that clients never see.
    /// `wall_ms` is the time of the change, or `None` in a watch's initial state. A single
    /// `InstancePut` stands for the change of both an instance and its shard, and `kind` selects
    /// which of the two to render.
    fn new(revision: Revision, wall_ms: Option<u64>, kind: Kind, event: &'a Event) -> Option<Self> {
        let ended = reason(event);
        let mut view = Self {
            event: if ended.is_some() { "delete" } else { "put" },
            kind: kind.as_str(),
            revision: revision.0,
            time: wall_ms.map(Moment),
            app: event.app().map(AppName::as_str),
            id: id(event, kind)?,
            reason: reason_code_of(event, kind),
            detail: ended.map(Reason::detail),
            ..Self::default()
        };
        match event {
            Event::AppPut { app, policy, .. } => {
                view.value = Some(EventValue::App(AppView::new(app, policy, None, revision)));
            }
            Event::InstancePut { key, now, .. } if kind == Kind::Shard => {
                view.incarnation = Some(now.instance.incarnation.0);
                let shard = ShardView::new(&key.app, &key.id, &now.instance);
                view.value = Some(EventValue::Shard(shard));
            }
            Event::InstancePut { key, now, ttl_ms, before, override_reason } => {
                let InstanceState { instance, state } = now;
                view.incarnation = Some(instance.incarnation.0);
                let value = InstanceView::from_parts(&key.app, &key.id, instance, *state, *ttl_ms);
                view.value = Some(EventValue::Instance(Box::new(value)));
                let was = before.as_ref().map(|before| before.state).filter(|was| was != state);
                view.explain_state(*state, was, override_reason);
            }
            Event::InstanceDeleted { last, .. } => {
                view.incarnation = Some(last.instance.incarnation.0);
            }
            Event::ShardDeleted { incarnation, held, .. } => {
                view.incarnation = Some(incarnation.0);
                let mut held = held.iter().map(|held| HeldView {
                    set: held.set.as_str(),
                    holder: held.holder.as_ref().map(InstanceId::as_str),
                });
                if let Some(HeldView { set, holder }) = held.next() {
                    (view.set, view.holder) = (Some(set), holder);
                }
                view.also_held = held.collect();
            }
            Event::DocumentPut { app, name, document } => {
                view.value = Some(EventValue::Document(DocumentView::new(app, name, document)));
            }
            Event::DocumentDeleted { by, .. } => {
                view.by = Some(by.as_str()).filter(|by| !by.is_empty());
            }
            Event::RingPut { app, ring } => {
                view.value = Some(EventValue::Ring(ring.description(app.as_str())));
            }
            Event::AssignmentPut {
                set, worker, shard, fencing_token, revoking, address, ..
            } => {
                let (app, instance) = shard.key().map(|key| (key.app, key.id)).unzip();
                let value = AssignmentView {
                    set: set.as_str(),
                    worker: worker.as_str(),
                    shard: shard.as_str(),
                    app,
                    instance,
                    ip: address.as_ref().map(|address| address.ip.as_str()),
                    port: address.as_ref().map(|address| address.port),
                    fencing_token: fencing_token.0,
                    revoking: *revoking,
                };
                (view.set, view.shard) = (Some(value.set), Some(value.shard));
                view.value = Some(EventValue::Work(value));
            }
            Event::AssignmentEnded { set, shard, fencing_token, .. } => {
                (view.set, view.shard) = (Some(set.as_str()), Some(shard.as_str()));
                view.fencing_token = Some(fencing_token.0);
            }
            Event::LockRequestPut { lock, lock_request }
            | Event::LockRequestEnded { lock, lock_request, .. } => {
                let value = LockRequestView::new(lock.kind, lock_request);
                view.value = Some(EventValue::LockRequest(value));
            }
            Event::AlarmPut { scope, self_preservation }
            | Event::AlarmEnded { scope, self_preservation, .. } => {
                view.value = Some(EventValue::Alarm(AlarmView::new(scope, self_preservation)));
            }
            Event::TokenPut { name, grants } => {
                view.value = Some(EventValue::Token(GrantedView { name: name.as_str(), grants }));
            }
            Event::Audited { what, .. } => view.detail = Some(what.clone()),
            Event::AppDeleted { .. }
            | Event::RingDeleted { .. }
            | Event::TokenDeleted { .. }
            | Event::SessionPut { .. }
            | Event::SessionEnded { .. } => {}
        }
        Some(view)
    }

    /// Sets `detail` to an explanation of an instance's state. `was` is the previous state if the
    /// state has changed, and `override_reason` is the reason that the operator gave, or empty.
    fn explain_state(&mut self, state: State, was: Option<State>, override_reason: &str) {
        if was.is_none() && override_reason.is_empty() {
            return;
        }
        let was_suffix = was.map_or_else(String::new, |was| format!(", was {}", was.as_str()));
        let override_reason =
            if override_reason.is_empty() { String::new() } else { format!(": {override_reason}") };
        self.detail = Some(format_smolstr!("{}{was_suffix}{override_reason}", state.as_str()));
    }

    /// Encodes the event as JSON without the closing brace, so that [`Frames::event`] can still
    /// append the field `more`.
    fn open(&self) -> Bytes {
        let mut bytes = serde_json::to_vec(self).unwrap_or_default();
        bytes.pop();
        bytes.into()
    }
}

/// Returns the reason why something ended or was deleted; `None` for other events.
fn reason(event: &Event) -> Option<&Reason> {
    match event {
        Event::AppDeleted { reason, .. }
        | Event::InstanceDeleted { reason, .. }
        | Event::ShardDeleted { reason, .. }
        | Event::DocumentDeleted { reason, .. }
        | Event::RingDeleted { reason, .. }
        | Event::AssignmentEnded { reason, .. }
        | Event::LockRequestEnded { reason, .. }
        | Event::AlarmEnded { reason, .. }
        | Event::TokenDeleted { reason, .. }
        | Event::SessionEnded { reason, .. } => Some(reason),
        _ => None,
    }
}

/// Returns the one-word reason that clients see in an event. Only deletions and an operator's
/// changes to an instance's state have one.
pub(crate) fn reason_code(notification: Notification<'_>) -> Option<&'static str> {
    reason_code_of(notification.event, notification.kind())
}

fn reason_code_of(event: &Event, kind: Kind) -> Option<&'static str> {
    let Event::InstancePut { now, before, override_reason, .. } = event else {
        return reason(event).map(Reason::code);
    };
    // Changes between `up` and `suspect` (expired but not evicted yet) are caused by heartbeats or
    // their absence. All other changes of state are made by operators.
    let by_heartbeats = |state| matches!(state, State::Up | State::Suspect);
    let was = before.as_ref().map(|before| before.state).filter(|was| *was != now.state);
    let by_operator = match was {
        Some(was) => !(by_heartbeats(now.state) && by_heartbeats(was)),
        None => !override_reason.is_empty(),
    };
    (by_operator && kind == Kind::Instance).then(|| Reason::Operator.code())
}

/// Returns the id or name, within its app, of the object that an event is about.
fn id(event: &Event, kind: Kind) -> Option<Cow<'_, str>> {
    match event {
        Event::InstancePut { key, .. } | Event::ShardDeleted { key, .. } if kind == Kind::Shard => {
            Some(key.shard_id().into())
        }
        _ => event.id().or(event.app().map(AppName::as_str)).map(Cow::Borrowed),
    }
}

/// An event that passed a watcher's filter: its position among the events of its log entry, and how
/// it matched.
#[derive(Clone, Copy)]
pub(crate) struct MatchedEvent {
    pub position: NotificationPosition,
    matching: Matching,
}

/// The result of matching an event against a filter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Matching {
    Now,
    /// The instance matched before the event and no longer does.
    Before,
}

/// Applies a watcher's filter to an event.
pub(crate) fn filter_event(
    notification: Notification<'_>,
    wanted: &Wanted,
) -> Option<MatchedEvent> {
    let matching = matching(notification.event, wanted)?;
    Some(MatchedEvent { position: notification.position, matching })
}

/// Matches an event against a filter on instances. Returns `None` if the instance matched neither
/// before nor after the change. Events about anything other than instances always match.
pub(crate) fn matching(event: &Event, wanted: &Wanted) -> Option<Matching> {
    let matches = |key: &InstanceKey, seen: &InstanceState| {
        wanted.matches(&key.app, &key.id, &seen.instance, seen.state.as_str())
    };
    match event {
        _ if wanted.is_all() => Some(Matching::Now),
        Event::InstancePut { key, now, .. } | Event::InstanceDeleted { key, last: now, .. }
            if matches(key, now) =>
        {
            Some(Matching::Now)
        }
        Event::InstancePut { key, before: Some(before), .. } if matches(key, before) => {
            Some(Matching::Before)
        }
        Event::InstancePut { .. } | Event::InstanceDeleted { .. } => None,
        _ => Some(Matching::Now),
    }
}

/// Returns an event's JSON and its name in Server-Sent Events (`put` or `delete`). The JSON lacks
/// the closing brace, so that the caller can append fields.
pub(crate) fn unclosed_event_json(
    change: &Change,
    matched: &MatchedEvent,
) -> Option<(Bytes, &'static str)> {
    let notification = change.notification_at(matched.position)?;
    let event = notification.event;
    let (revision, wall_ms) = (change.at.revision, Some(change.at.stamp.wall_ms));
    let by = change.by.as_ref().map(TokenName::as_str);
    let view = || {
        let view = EventView::new(revision, wall_ms, notification.kind(), event)?;
        Some(EventView { by: view.by.or(by), ..view })
    };
    if matched.matching == Matching::Before {
        let (reason, detail) = ("unmatched", "no longer matches the filter".into());
        let (reason, detail) = (Some(reason), Some(detail));
        let view = EventView { event: "delete", value: None, reason, detail, ..view()? };
        return Some((view.open(), "delete"));
    }
    let name = if reason(event).is_some() { "delete" } else { "put" };
    let encode = || view().map_or_else(Bytes::new, |view| view.open());
    Some((change.serialized(notification, encode), name))
}

/// The format of a watch's stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// Server-Sent Events.
    Sse,
    /// One JSON object per line.
    Lines,
}

/// A buffer that formats a watch's events and markers as SSE or NDJSON, and collects them into the
/// next chunk of the response body.
pub(crate) struct Frames {
    format: Format,
    bytes: BytesMut,
}

impl Frames {
    pub fn new(format: Format) -> Self {
        Self { format, bytes: BytesMut::new() }
    }

    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub fn take(&mut self) -> Bytes {
        self.bytes.split().freeze()
    }

    /// Writes an event of a watch's initial state, with the revision of the object's last change.
    /// The event gets no SSE id, because clients cannot resume in the middle of the initial state.
    pub fn initial_event(&mut self, revision: Revision, kind: Kind, put: &Event) {
        if let Some(view) = EventView::new(revision, None, kind, put) {
            self.frame("put", Id::Keep, &view.open(), b"}");
        }
    }

    /// Writes an event that follows the initial state. Only a revision's last event gets an SSE id,
    /// so a client cannot resume in the middle of a revision. The other events get `"more":true`.
    pub fn event(&mut self, open: &[u8], name: &str, revision: Revision, last: bool) {
        if last {
            self.frame(name, Id::Set(revision), open, b"}");
        } else {
            self.frame(name, Id::Keep, open, b",\"more\":true}");
        }
    }

    pub fn mark(&mut self, mark: &Mark) {
        let line = serde_json::to_vec(&mark.view()).unwrap_or_default();
        self.frame(mark.name(), mark.id(), &line, b"");
    }

    fn frame(&mut self, name: &str, id: Id, open: &[u8], end: &[u8]) {
        /// Upper bound on the bytes of SSE framing around the JSON: field names, newlines, and the
        /// longest possible revision as the id.
        const OVERHEAD: usize = 64;
        self.bytes.reserve(open.len() + end.len() + name.len() + OVERHEAD);
        if self.format == Format::Sse {
            self.bytes.put_slice(b"event: ");
            self.bytes.put_slice(name.as_bytes());
            match id {
                Id::Set(revision) => self.bytes.put_slice(format!("\nid: {revision}").as_bytes()),
                Id::Reset => self.bytes.put_slice(b"\nid:"),
                Id::Keep => {}
            }
            self.bytes.put_slice(b"\ndata: ");
        }
        self.bytes.put_slice(open);
        self.bytes.put_slice(end);
        self.bytes.put_slice(if self.format == Format::Sse { b"\n\n" } else { b"\n" });
    }
}

/// The effect of a line on the `Last-Event-ID` that an `EventSource` sends when it reconnects.
#[derive(Clone, Copy)]
enum Id {
    Set(Revision),
    Keep,
    /// Clears the id, so that the client gets the initial state again.
    Reset,
}

/// A line of a watch that reports its progress or the reason for its end.
pub(crate) enum Mark {
    InitialStateBegin(Revision),
    InitialStateEnd(Revision),
    Bookmark(Revision),
    Lagging(Revision),
    Compacted { restart_from: Revision },
    Bye(Revision),
    Forbidden,
}

/// A marker in a watch: its progress, or the reason for its end.
#[derive(Serialize, ToSchema)]
pub(crate) struct MarkView {
    event: &'static str,
    /// The revision of the initial state, or the revision up to which all changes were sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// The revision from which to continue with a new watch.
    #[serde(skip_serializing_if = "Option::is_none")]
    restart_from: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<&'static str>,
}

impl Mark {
    fn name(&self) -> &'static str {
        match self {
            Self::InitialStateBegin(_) => "initial-state-begin",
            Self::InitialStateEnd(_) => "initial-state-end",
            Self::Bookmark(_) => "bookmark",
            Self::Lagging(_) => "lagging",
            Self::Compacted { .. } => "compacted",
            Self::Bye(_) => "bye",
            Self::Forbidden => "forbidden",
        }
    }

    /// Returns the effect of this marker on the SSE id, the revision from which a client resumes.
    /// The id is cleared while the initial state is incomplete, because a client that resumed from
    /// a revision would never get the rest of that state.
    fn id(&self) -> Id {
        match self {
            Self::InitialStateEnd(at) | Self::Bookmark(at) | Self::Lagging(at) | Self::Bye(at) => {
                Id::Set(*at)
            }
            Self::InitialStateBegin(_) | Self::Compacted { .. } => Id::Reset,
            Self::Forbidden => Id::Keep,
        }
    }

    fn view(&self) -> MarkView {
        let (revision, restart_from, detail) = match self {
            Self::InitialStateBegin(at) | Self::InitialStateEnd(at) | Self::Bookmark(at) => {
                (Some(at), None, None)
            }
            Self::Lagging(at) => {
                let detail = "this watch was read too slowly and is closed; resume with \
                              from=<restart_from>";
                (Some(at), Some(at), Some(detail))
            }
            Self::Bye(at) => {
                let detail =
                    "this node is shutting down or its disk is full; resume on another one";
                (Some(at), None, Some(detail))
            }
            Self::Compacted { restart_from } => {
                let detail = "the next changes are no longer kept on this node; list again, or \
                              watch without from=, and continue from there";
                (None, Some(restart_from), Some(detail))
            }
            Self::Forbidden => {
                let detail = "the token was revoked or lost the grant for this watch; resume with \
                              another one after the last revision that you got";
                (None, None, Some(detail))
            }
        };
        let (revision, restart_from) = (revision.map(|at| at.0), restart_from.map(|at| at.0));
        MarkView { event: self.name(), revision, restart_from, detail }
    }
}

/// The body of `GET /v1/events`, assembled from encoded events.
#[derive(Default)]
pub(crate) struct HistoryView {
    events: Vec<u8>,
    count: usize,
}

impl HistoryView {
    /// Returns the number of events so far.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns the size of the events so far.
    pub fn bytes(&self) -> usize {
        self.events.len()
    }

    pub fn add(&mut self, change: &Change, matched: &MatchedEvent) {
        let Some((open, _)) = unclosed_event_json(change, matched) else { return };
        if self.count > 0 {
            self.events.push(b',');
        }
        self.events.extend_from_slice(&open);
        self.events.push(b'}');
        self.count += 1;
    }

    /// Returns the complete JSON body. `covered` lists the ranges of revisions for which this
    /// node's history has every change, and `first` is the cluster's first revision.
    pub fn body(
        self,
        next_cursor: Option<String>,
        covered: &[(Revision, Revision)],
        first: Revision,
    ) -> Vec<u8> {
        let mut body = b"{\"events\":[".to_vec();
        body.extend_from_slice(&self.events);
        body.extend_from_slice(b"],\"next_cursor\":");
        // Strings and numbers always encode, and writing to memory cannot fail.
        let _ = serde_json::to_writer(&mut body, &next_cursor);
        body.extend_from_slice(b",\"covered\":");
        let _ = serde_json::to_writer(&mut body, covered);
        body.extend_from_slice(b",\"first_revision\":");
        let _ = serde_json::to_writer(&mut body, &first);
        body.push(b'}');
        body
    }
}

/// The objects that changed after a revision.
#[derive(Serialize, ToSchema)]
pub(crate) struct ChangesView {
    /// The revision up to which changes are included. Pass it as `?index=` in the next request.
    pub revision: u64,
    pub changed: BTreeSet<Changed>,
}

/// An object that changed or was deleted.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
pub(crate) struct Changed {
    #[schema(value_type = EventKind)]
    kind: &'static str,
    /// Absent for locks and elections, which do not belong to an app.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    app: Option<SmolStr>,
    #[schema(value_type = String)]
    id: SmolStr,
}

impl Changed {
    /// Returns the object that an event is about; `None` only for internal events, which clients
    /// never see.
    pub fn of(notification: Notification<'_>) -> Option<Self> {
        let (event, kind) = (notification.event, notification.kind());
        let app = event.app().map(|app| SmolStr::from(app.clone()));
        Some(Self { kind: kind.as_str(), app, id: id(event, kind)?.into() })
    }

    /// The memory that it takes in a set, in bytes.
    pub fn bytes(&self) -> usize {
        2 * size_of::<Self>() + self.id.len()
    }
}
