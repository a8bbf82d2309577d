//! Renders events for watches and for the event history. Also renders markers, the lines in a watch
//! stream that report progress or the end of the stream.

use std::borrow::Cow;
use std::mem::take;

use bytes::{BufMut, Bytes};
use roster_registry::catalog::State;
use roster_registry::events::{
    Change, Event, InstanceState, Kind, Notification, NotificationPosition, Reason,
};
use roster_registry::health::HealthStatus;
use roster_registry::names::{AppName, Revision, TokenName};
use roster_wire::app::AppView;
use roster_wire::document::DocumentView;
use roster_wire::event::{
    Action, AssignmentView, Changed, EventList, EventValue, EventView, GrantedView, HeldView,
    MarkKind, MarkView,
};
use roster_wire::instance::InstanceView;
use roster_wire::kv::KeyValueView;
use roster_wire::lock::LockRequestView;
use roster_wire::name_watch::NamesView;
use roster_wire::scalar::Moment;
use roster_wire::self_preservation::AlarmView;
use roster_wire::shard::ShardView;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

/// Renders an event, or returns `None` if it is an internal event that clients never see.
///
/// `wall_ms` is the time of the change, or `None` in a watch's initial state.
///
/// An `InstancePut` event can be rendered as an instance event or as a shard event. `kind` selects
/// which of the two is returned.
fn event_view(
    revision: Revision,
    wall_ms: Option<u64>,
    kind: Kind,
    event: &Event,
) -> Option<EventView> {
    let mut view = EventView {
        action: action(event),
        kind: kind.as_str().into(),
        revision,
        time: wall_ms.map(Moment),
        app: event.app().map(ToString::to_string),
        id: id(event, kind)?.into(),
        reason: reason_code_of(event, kind).map(Into::into),
        detail: reason(event).map(|reason| reason.detail().into()),
        ..EventView::default()
    };
    let mut value = None;
    match event {
        Event::AppPut { app, policy, .. } => {
            value = Some(EventValue::App(AppView::new(app, policy, None, revision)));
        }
        Event::InstancePut { key, now, .. } if kind == Kind::Shard => {
            view.incarnation = Some(now.instance.incarnation);
            let shard = ShardView::new(&key.app, &key.id, &now.instance);
            value = Some(EventValue::Shard(shard));
        }
        Event::InstancePut { key, now, ttl_ms, before, override_reason } => {
            let InstanceState { instance, state } = now;
            view.incarnation = Some(instance.incarnation);
            let instance = InstanceView::from_parts(&key.app, &key.id, instance, *state, *ttl_ms);
            value = Some(EventValue::Instance(Box::new(instance)));
            let was = before.as_ref().map(|before| before.state).filter(|was| was != state);
            view.detail = if has_new_health(now, before.as_ref()) {
                Some(explain_health(now, was))
            } else {
                explain_state(*state, was, override_reason)
            };
        }
        Event::InstanceDeleted { last, .. } => {
            view.incarnation = Some(last.instance.incarnation);
        }
        Event::ShardDeleted { incarnation, held, .. } => {
            view.incarnation = Some(*incarnation);
            let mut held = held.iter().map(|held| HeldView {
                set: held.set.as_str().into(),
                holder: held.holder.as_ref().map(ToString::to_string),
            });
            if let Some(HeldView { set, holder }) = held.next() {
                view.set = Some(set);
                view.holder = holder;
            }
            view.also_held = held.collect();
        }
        Event::DocumentPut { app, name, document } => {
            value = Some(EventValue::Document(DocumentView::new(app, name, document)));
        }
        Event::DocumentDeleted { by, .. } => {
            view.by = Some(by.to_string()).filter(|by| !by.is_empty());
        }
        Event::RingPut { app, ring } => {
            value = Some(EventValue::Ring(ring.description(app.as_str())));
        }
        Event::AssignmentPut { set, worker, shard, fencing_token, address, .. }
        | Event::HandoverPut { set, worker, shard, fencing_token, address, .. } => {
            let (app, instance) =
                shard.key().map(|key| (key.app.to_string(), key.id.to_string())).unzip();
            let assignment = AssignmentView {
                set: set.as_str().into(),
                worker: worker.as_str().into(),
                shard: shard.as_str().into(),
                app,
                instance,
                ip: address.as_ref().map(|address| address.ip.as_str().into()),
                port: address.as_ref().map(|address| address.port),
                fencing_token: *fencing_token,
                revoking: matches!(event, Event::AssignmentPut { revoking: true, .. }),
                handover: if let Event::HandoverPut { mode, .. } = event {
                    Some(*mode)
                } else {
                    None
                },
                key_shards: event.key_shards(),
            };
            view.set = Some(set.to_string());
            view.shard = Some(shard.to_string());
            value = Some(EventValue::Work(assignment));
        }
        Event::AssignmentEnded { set, shard, fencing_token, .. }
        | Event::HandoverEnded { set, shard, fencing_token, .. } => {
            view.set = Some(set.to_string());
            view.shard = Some(shard.to_string());
            view.fencing_token = Some(*fencing_token);
        }
        Event::LockRequestPut { lock, lock_request }
        | Event::LockRequestEnded { lock, lock_request, .. } => {
            let lock_request = LockRequestView::new(lock.kind, lock_request);
            value = Some(EventValue::LockRequest(lock_request));
        }
        Event::AlarmPut { scope, self_preservation }
        | Event::AlarmEnded { scope, self_preservation, .. } => {
            value = Some(EventValue::Alarm(AlarmView::new(scope, self_preservation)));
        }
        Event::TokenPut { name, grants } => {
            let grants = grants.0.iter().map(ToString::to_string).collect();
            value = Some(EventValue::Token(GrantedView { name: name.to_string(), grants }));
        }
        Event::KeyPut { key, entry } => {
            value = Some(EventValue::Key(KeyValueView::new(key, entry)));
        }
        Event::Audited { what, .. } => view.detail = Some(what.to_string()),
        Event::AppDeleted { .. }
        | Event::RingDeleted { .. }
        | Event::TokenDeleted { .. }
        | Event::KeyDeleted { .. }
        | Event::SessionPut { .. }
        | Event::SessionEnded { .. } => {}
    }
    view.value = value.and_then(|value| to_raw_value(&value).ok());
    Some(view)
}

/// Returns an explanation of an instance's state. `was` is the previous state if the
/// state has changed, and `override_reason` is the reason that the operator gave, or empty.
fn explain_state(state: State, was: Option<State>, override_reason: &str) -> Option<String> {
    if was.is_none() && override_reason.is_empty() {
        return None;
    }
    let was_suffix = was.map_or_else(String::new, |was| format!(", was {}", was.as_str()));
    let override_reason =
        if override_reason.is_empty() { String::new() } else { format!(": {override_reason}") };
    Some(format!("{}{was_suffix}{override_reason}", state.as_str()))
}

/// Returns whether an instance's health has changed, or whether a warning has begun or ended.
fn has_new_health(now: &InstanceState, before: Option<&InstanceState>) -> bool {
    before.is_some_and(|before| {
        now.instance.profile.health() != before.instance.profile.health()
            || is_healthy_with_warning(now) != is_healthy_with_warning(before)
    })
}

fn is_healthy_with_warning(InstanceState { instance, .. }: &InstanceState) -> bool {
    instance.profile.health().status == HealthStatus::Healthy && instance.profile.has_warning()
}

/// Returns an explanation of a change in an instance's health. `was` is the instance's previous
/// state. It is `None` if the health change did not affect the state, for example because an
/// operator has overridden the state.
fn explain_health(now: &InstanceState, was: Option<State>) -> String {
    let health = now.instance.profile.health();
    let change = match was {
        Some(was) => format!("{}, was {}", now.state.as_str(), was.as_str()),
        None if is_healthy_with_warning(now) => "warning".to_owned(),
        None => health.status.as_str().to_owned(),
    };
    if health.detail.is_empty() { change } else { format!("{change}: {}", health.detail) }
}

fn action(event: &Event) -> Action {
    if reason(event).is_some() { Action::Delete } else { Action::Put }
}

/// Encodes a line of a watch. Encoding cannot fail, since all keys are strings.
fn json(line: &impl Serialize) -> Bytes {
    serde_json::to_vec(line).unwrap_or_default().into()
}

/// Like [`json`], but appends to `bytes`.
fn write_json(bytes: &mut Vec<u8>, line: &impl Serialize) {
    drop(serde_json::to_writer(bytes, line));
}

/// Returns the reason from an event that ends or deletes an object, or `None` for other events.
fn reason(event: &Event) -> Option<&Reason> {
    match event {
        Event::AppDeleted { reason, .. }
        | Event::InstanceDeleted { reason, .. }
        | Event::ShardDeleted { reason, .. }
        | Event::DocumentDeleted { reason, .. }
        | Event::RingDeleted { reason, .. }
        | Event::AssignmentEnded { reason, .. }
        | Event::HandoverEnded { reason, .. }
        | Event::LockRequestEnded { reason, .. }
        | Event::AlarmEnded { reason, .. }
        | Event::TokenDeleted { reason, .. }
        | Event::KeyDeleted { reason, .. }
        | Event::SessionEnded { reason, .. } => Some(reason),
        _ => None,
    }
}

/// Returns the one-word reason that clients see in an event. An event has a reason only if it is a
/// deletion, a health change, or a state change made by an operator.
pub(crate) fn reason_code(notification: Notification<'_>) -> Option<&'static str> {
    reason_code_of(notification.event, notification.kind())
}

fn reason_code_of(event: &Event, kind: Kind) -> Option<&'static str> {
    let Event::InstancePut { now, before, override_reason, .. } = event else {
        return reason(event).map(Reason::code);
    };
    if has_new_health(now, before.as_ref()) {
        return (kind == Kind::Instance).then_some(Reason::HEALTH);
    }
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

/// An event that passed a watcher's filter. Stores the event's index within its log entry, and how
/// the event matched.
#[derive(Clone, Copy)]
pub(crate) struct MatchedEvent {
    pub position: NotificationPosition,
    pub matching: Matching,
}

/// The result of matching an event against a filter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Matching {
    Now,
    /// The instance matched before the event and no longer does.
    Before,
}

/// Renders a single event from a change (the events of one log entry).
fn view_in(change: &Change, notification: Notification<'_>) -> Option<EventView> {
    let revision = change.at.revision;
    let wall_ms = Some(change.at.stamp.wall_ms);
    let view = event_view(revision, wall_ms, notification.kind(), notification.event)?;
    let by = view.by.or_else(|| change.by.as_ref().map(TokenName::to_string));
    Some(EventView { by, ..view })
}

/// The wire format of a watch stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// Server-Sent Events.
    Sse,
    /// One JSON object per line.
    Lines,
}

impl Format {
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Sse => "text/event-stream",
            Self::Lines => "application/x-ndjson",
        }
    }
}

/// A buffer that formats a watch's events and markers as SSE or NDJSON, and collects them into the
/// next chunk of the response body.
pub(crate) struct Frames {
    format: Format,
    bytes: Vec<u8>,
}

/// Upper bound on the bytes of SSE framing around the JSON: field names, newlines, and the longest
/// possible revision as the id.
const FRAMING_BYTES_MAX: usize = 64;

impl Frames {
    pub fn new(format: Format) -> Self {
        Self { format, bytes: Vec::new() }
    }

    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub fn take(&mut self) -> Bytes {
        take(&mut self.bytes).into()
    }

    /// Writes an event of a watch's initial state, with the revision of the object's last change.
    /// The event gets no SSE id, because clients cannot resume in the middle of the initial state.
    pub fn initial_event(&mut self, revision: Revision, kind: Kind, put: &Event) {
        if let Some(view) = event_view(revision, None, kind, put) {
            self.frame(view.action.as_str(), Id::Keep, |bytes| write_json(bytes, &view));
        }
    }

    /// Writes an event that follows the initial state.
    ///
    /// One revision can have several events. Only the last of them gets an SSE id, so that a client
    /// cannot resume in the middle of a revision. The earlier events get `"more":true`.
    pub fn event(&mut self, change: &Change, matched: &MatchedEvent, last: bool) {
        let Some(notification) = change.notification_at(matched.position) else { return };
        let id = if last { Id::Set(change.at.revision) } else { Id::Keep };
        let view = || Some(EventView { more: !last, ..view_in(change, notification)? });
        if matched.matching == Matching::Now {
            let encode = || view().map_or_else(Bytes::new, |view| json(&view));
            let line = change.serialized(notification, last, encode);
            let name = action(notification.event).as_str();
            // Every watcher of the change gets here, so allocate only once.
            self.bytes.reserve(line.len() + name.len() + FRAMING_BYTES_MAX);
            self.frame(name, id, |bytes| bytes.put_slice(&line));
        } else if let Some(view) = view() {
            let reason = Some("unmatched".into());
            let detail = Some("no longer matches the filter".into());
            let view = EventView { action: Action::Delete, value: None, reason, detail, ..view };
            self.frame(view.action.as_str(), id, |bytes| write_json(bytes, &view));
        }
    }

    pub fn mark(&mut self, mark: &Mark) {
        self.frame(mark.kind().as_str(), mark.id(), |bytes| write_json(bytes, &mark.view()));
    }

    fn frame(&mut self, name: &str, id: Id, write_data: impl FnOnce(&mut Vec<u8>)) {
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
        write_data(&mut self.bytes);
        self.bytes.put_slice(if self.format == Format::Sse { b"\n\n" } else { b"\n" });
    }
}

/// Specifies whether a message in a watch stream sets, keeps or clears the client's last event id.
/// An `EventSource` sends that id in the `Last-Event-ID` header when it reconnects.
#[derive(Clone, Copy)]
enum Id {
    Set(Revision),
    Keep,
    /// Clears the SSE event id. If the client reconnects, it then has no position to resume from
    /// and receives the initial state again.
    Reset,
}

/// A marker: a line in a watch stream that reports progress, or the reason why the stream ends.
pub(crate) enum Mark {
    InitialStateBegin(Revision),
    InitialStateEnd {
        at: Revision,
        began_after: Revision,
        /// Set in a name watch.
        names: Option<Box<NamesView>>,
    },
    Bookmark(Revision),
    AckRequest(Revision),
    Lagging(Revision),
    Compacted {
        restart_from: Revision,
    },
    Bye(Revision),
    Forbidden,
}

impl Mark {
    fn kind(&self) -> MarkKind {
        match self {
            Self::InitialStateBegin(_) => MarkKind::InitialStateBegin,
            Self::InitialStateEnd { .. } => MarkKind::InitialStateEnd,
            Self::Bookmark(_) => MarkKind::Bookmark,
            Self::AckRequest(_) => MarkKind::AckRequest,
            Self::Lagging(_) => MarkKind::Lagging,
            Self::Compacted { .. } => MarkKind::Compacted,
            Self::Bye(_) => MarkKind::Bye,
            Self::Forbidden => MarkKind::Forbidden,
        }
    }

    /// Returns how this marker changes the SSE id, which is the revision from which a client
    /// resumes.
    ///
    /// The id is cleared while the initial state is being sent. Otherwise a client that reconnected
    /// would resume from a revision and never get the rest of the initial state.
    fn id(&self) -> Id {
        match self {
            Self::InitialStateEnd { at, .. }
            | Self::Bookmark(at)
            | Self::Lagging(at)
            | Self::Bye(at) => Id::Set(*at),
            Self::InitialStateBegin(_) | Self::Compacted { .. } => Id::Reset,
            Self::AckRequest(_) | Self::Forbidden => Id::Keep,
        }
    }

    fn view(&self) -> MarkView {
        let (revision, restart_from, detail) = match self {
            Self::InitialStateBegin(at)
            | Self::InitialStateEnd { at, .. }
            | Self::Bookmark(at)
            | Self::AckRequest(at) => (Some(at), None, None),
            Self::Lagging(at) => {
                let detail = "this watch was closed because the client read events too slowly; resume \
                              with from=<restart_from>";
                (Some(at), Some(at), Some(detail))
            }
            Self::Bye(at) => {
                let detail = "this node is shutting down, has a full disk or cannot reach the \
                              leader; resume on another node";
                (Some(at), None, Some(detail))
            }
            Self::Compacted { restart_from } => {
                let detail = "this node no longer retains the changes that this watch needs; list \
                              again and watch from the list's revision, or omit `from`";
                (None, Some(restart_from), Some(detail))
            }
            Self::Forbidden => {
                let detail = "the token was revoked or lost the grant for this watch; use another \
                              token to resume after the last revision that you received";
                (None, None, Some(detail))
            }
        };
        let revision = revision.copied();
        let restart_from = restart_from.copied();
        let (began_after, names) = match self {
            Self::InitialStateEnd { began_after, names, .. } => (Some(*began_after), names.clone()),
            _ => (None, None),
        };
        MarkView {
            event: self.kind(),
            revision,
            restart_from,
            detail: detail.map(Into::into),
            began_after,
            names,
        }
    }
}

/// The events for a page of `GET /v1/events`. They are encoded one by one, so that the size of the
/// page is known while it is filled.
#[derive(Default)]
pub(crate) struct HistoryView {
    events: Vec<Box<RawValue>>,
    bytes: usize,
}

impl HistoryView {
    /// Returns the number of events added so far.
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// Returns the encoded size in bytes of the events added so far.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn add(&mut self, change: &Change, notification: Notification<'_>) {
        let view = view_in(change, notification);
        if let Some(event) = view.and_then(|view| to_raw_value(&view).ok()) {
            self.bytes += event.get().len();
            self.events.push(event);
        }
    }

    /// Returns the complete JSON body. `covered` holds the revision ranges for which this node's
    /// event history is complete. `first` is the revision at which the cluster was created.
    pub fn body(
        self,
        next_cursor: Option<String>,
        covered: &[(Revision, Revision)],
        first: Revision,
    ) -> Bytes {
        let events = self.events;
        let covered = covered.to_vec();
        json(&EventList { events, next_cursor, covered, first_revision: first })
    }
}

/// Returns the object that an event is about; `None` only for internal events, which clients never
/// see.
pub(crate) fn changed(notification: Notification<'_>) -> Option<Changed> {
    let event = notification.event;
    let kind = notification.kind();
    let app = event.app().map(AppName::to_string);
    Some(Changed { kind: kind.as_str().into(), app, id: id(event, kind)?.into() })
}

/// Returns the memory in bytes that a [`Changed`] entry uses when stored in a set.
pub(crate) fn changed_bytes(object: &Changed) -> usize {
    2 * size_of::<Changed>() + object.app.as_ref().map_or(0, String::len) + object.id.len()
}
