//! A watch: the initial state if requested, then the changes, produced as chunks of a response
//! body.
//!
//! A chunk is produced only when the connection can take it, so nothing piles up for slow readers.

use std::collections::VecDeque;
use std::mem::{replace, take};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, pending};
use roster_probes::{limit, may_stall, sometimes};
use roster_registry::catalog::{App, Catalog};
use roster_registry::events::{Address, Change, Event, EventFilter, InstanceState, Kind, Kinds};
use roster_registry::eviction::Scope;
use roster_registry::names::{
    AppName, DocumentName, InstanceId, InstanceKey, LockKey, Revision, ShardId, ShardSetName,
    TokenName,
};
use roster_wire::query::{Consistency, ReadParams};
use roster_wire::subscriber;
use smol_str::SmolStr;
use tokio::time::Instant;

use crate::convert::event::{Format, Frames, Mark, MatchedEvent};
use crate::error::ApiError;
use crate::http::budget::{Budget, Claim, Resource};
use crate::http::in_flight::holding;
use crate::reads::background::{INLINE_ITEMS_MAX, YieldTimer};
use crate::reads::event_filter::filter_event;
use crate::reads::filter::InstanceFilter;
use crate::reads::pinned_versions::PinnedVersion;
use crate::registry::{Feed, FeedItem, SubscribeError};
use crate::state::Api;
use crate::subscribers::{Protocol, Subscription};

/// Maximum interval between bookmarks, for watchers that do not acknowledge changes. A bookmark is
/// a line in the stream that tells the watcher that it has received all changes up to a given
/// revision.
const BOOKMARK_EVERY: Duration = Duration::from_secs(8);

/// Jitter for bookmarks: each watch shortens its interval by a random fraction up to this value.
/// With equal intervals, thousands of watchers that reconnected together would all get their
/// bookmarks at the same time.
const BOOKMARK_JITTER: f64 = 0.2;

/// Granularity of bookmark deadlines in milliseconds. Aligning the deadlines lets one wakeup serve
/// many watches, since waking a thread costs more than writing a bookmark.
const BOOKMARK_STEP_MS: u64 = 50;

/// Size in bytes at which buffered events are sent as one chunk of the response body.
const CHUNK_BYTES: usize = 32 * 1024;

/// Maximum time to spend on one chunk of the initial state, even if the chunk is still small.
const CHUNK_TIME: Duration = Duration::from_millis(50);

/// Chunks of at least this many bytes take long enough to write that they could delay heartbeats.
const COSTLY_CHUNK_BYTES: usize = 8 * 1024;

/// The parameters of a watch.
pub(crate) struct WatchOptions {
    pub interest: EventFilter,
    pub wanted: InstanceFilter,
    /// Sends only events about the assignments of shards to workers in this shard set.
    pub set: Option<ShardSetName>,
    pub format: Format,
    /// Sends all changes after this revision; `None` sends the initial state first.
    pub from: Option<Revision>,
    /// If true, the watch falls back to sending the initial state when the changes after `from` are
    /// no longer retained.
    pub restart: bool,
    /// The consistency of the initial state.
    pub reading: ReadParams,
    /// Maximum time to wait until this node has caught up to the revision `from`.
    pub max_wait: Duration,
    /// The watcher's id. Only set if the watcher acknowledges changes.
    pub subscriber: Option<InstanceId>,
    /// The app that the watcher belongs to.
    pub subscriber_app: Option<AppName>,
}

impl WatchOptions {
    /// Returns whether an event passes the watch's shard set filter. If the watch is restricted to
    /// a set, only shard assignments in that set pass. Otherwise all events pass.
    fn is_of_set(&self, event: &Event) -> bool {
        let Some(wanted) = &self.set else { return true };
        matches!(
            event,
            Event::AssignmentPut { set, .. } | Event::AssignmentEnded { set, .. } if set == wanted
        )
    }
}

pub(crate) struct WatchStream {
    api: Api,
    options: Arc<WatchOptions>,
    frames: Frames,
    phase: Phase,
    bookmark_every: Duration,
    bookmark_due: Instant,
    /// Resolves when this node has been out of contact with the leader for too long to serve
    /// watches. Never resolves if the watch accepts stale data.
    lease_lost: BoxFuture<'static, ()>,
    subscription: Option<Subscription>,
}

enum Phase {
    Snapshot {
        version: Arc<PinnedVersion>,
        revision: Revision,
        position: Box<Position>,
        feed: Box<dyn Feed>,
    },
    Changes(ChangeStream),
    Ended,
}

struct ChangeStream {
    feed: Box<dyn Feed>,
    /// Changes received from the feed that have not been filtered and sent yet.
    changes: VecDeque<Arc<Change>>,
    /// The change whose events are being sent.
    current: Option<FilteredChange>,
    /// Number of events of `current` that are already written.
    sent: usize,
    /// The revision up to which all changes are written.
    written: Revision,
}

impl ChangeStream {
    fn new(feed: Box<dyn Feed>, after: Revision) -> Self {
        Self { feed, changes: VecDeque::new(), current: None, sent: 0, written: after }
    }
}

/// A change, together with the subset of its events that passed one watcher's filter.
struct FilteredChange {
    change: Arc<Change>,
    events: Vec<MatchedEvent>,
}

/// A watch's progress in sending the initial state: the current app, and the last instance and
/// document of that app that were sent.
#[derive(Default)]
struct Position {
    app: Option<AppName>,
    ring: bool,
    id: Option<InstanceId>,
    document: Option<DocumentName>,
    work: Work,
    /// Tracks which locks and elections have been sent. They are sent after the apps in the initial
    /// state.
    locks: Locks,
    /// The scope of the last alarm that was sent: all instances, an app or a node. An alarm reports
    /// that the cluster is slowing down evictions. When a watch sends its initial state, it sends
    /// locks before alarms, and alarms before tokens.
    alarm: Option<Scope>,
    token: Option<TokenName>,
}

/// A watch's progress in sending the locks and elections of the initial state.
#[derive(Default)]
enum Locks {
    #[default]
    NotBegun,
    /// The queue of `lock` is being sent to the client, one entry at a time. `last` is the revision
    /// at which the most recently sent entry joined the queue.
    Sending {
        lock: LockKey,
        last: Option<Revision>,
    },
    Done,
}

/// Tracks a watch's progress while it sends an app's shard assignments as part of the initial
/// state. Holds the current shard set and worker, and the workers and shards still to be sent.
#[derive(Default)]
struct Work {
    set: Option<ShardSetName>,
    /// Workers of `set` whose assignments are still to be sent, excluding the current `worker`.
    workers: VecDeque<InstanceId>,
    worker: Option<InstanceId>,
    /// Shards assigned to `worker` and not sent yet.
    shards: VecDeque<ShardId>,
    /// Counts the memory used by the `workers` and `shards` queues against the caller's limit. The
    /// memory is counted while the watch waits for the client to read.
    claim: Option<Claim>,
}

impl WatchStream {
    /// Starts a watch and returns the revision after which its changes begin. Errors that occur
    /// here, before the stream begins, become ordinary error responses.
    pub async fn begin(api: Api, options: WatchOptions) -> Result<(Self, Revision), ApiError> {
        // Subscribe before reading the initial state, so that a drain at a later revision cannot
        // miss this watcher.
        let id = options.subscriber.clone();
        let app = options.subscriber_app.clone();
        let subscription = api.subscribe(Protocol::WATCH, &options.interest, id, app);
        let mut frames = Frames::new(options.format);
        // An `EventSource` knows no other node and never reconnects after an error response, so
        // start the stream anyway and end it with `bye`.
        let is_event_source = options.format == Format::Sse && options.from.is_some();
        let consistency = options.reading.consistency;
        let first = first_phase(&api, &options, &mut frames).boxed();
        let (phase, revision) = if is_event_source {
            first.await
        } else {
            api.while_lease_held(consistency, first).await
        }?;
        let lease_lost = match consistency {
            Consistency::Linearizable => api.options.subscribers.wait_for_lease(false).boxed(),
            Consistency::Stale => pending().boxed(),
        };
        let is_named = options.subscriber.is_some();
        let every = if is_named { subscriber::BOOKMARK_EVERY } else { BOOKMARK_EVERY };
        let bookmark_every = every.mul_f64(1.0 - fastrand::f64() * BOOKMARK_JITTER);
        // A subscriber that resumes on this node gets a bookmark immediately, which confirms that
        // its list is no longer stale.
        let is_due = is_named && options.from.is_some();
        let bookmark_due = step_within(&api, if is_due { Duration::ZERO } else { bookmark_every });
        let options = Arc::new(options);
        let stream = Self {
            api,
            options,
            frames,
            phase,
            bookmark_every,
            bookmark_due,
            lease_lost,
            subscription,
        };
        Ok((stream, revision))
    }

    /// Returns the next chunk; `None` at the end.
    pub async fn next_chunk(&mut self) -> Option<Bytes> {
        if matches!(self.phase, Phase::Ended) {
            return None;
        }
        // Check the watcher's permissions after each wait, so that it gets no change made after its
        // token was revoked.
        while self.api.registry.may_still_watch(&self.options.interest) {
            match &mut self.phase {
                _ if !self.frames.is_empty() => return self.take_chunk().await,
                Phase::Ended => return None,
                Phase::Snapshot { .. } => self.continue_initial_state().await,
                Phase::Changes(_) => self.continue_changes().await,
            }
        }
        sometimes!("a watch ended with its token's grant");
        self.frames = Frames::new(self.options.format);
        self.end(&Mark::Forbidden);
        Some(self.frames.take())
    }

    /// Takes the buffered events and markers as the next chunk of the response body. Returns `None`
    /// if the chunk is very large and the caller is over its quota of in-flight bytes.
    async fn take_chunk(&mut self) -> Option<Bytes> {
        if self.frames.len() < COSTLY_CHUNK_BYTES {
            return Some(self.frames.take());
        }
        let budget = &self.api.registry.budget;
        let mut chunk = replace(&mut self.frames, Frames::new(self.options.format)).take();
        if chunk.len() > 2 * CHUNK_BYTES {
            let claim = budget.claim(Resource::Traffic, chunk.len()).ok()?;
            chunk = holding(chunk, claim);
        }
        budget.yield_to_others().await;
        Some(chunk)
    }

    /// Writes the next chunk of the initial state. This runs on the low-priority threads, since
    /// thousands of watchers may request the initial state at the same time.
    async fn continue_initial_state(&mut self) {
        let Phase::Snapshot { version, position, .. } = &mut self.phase else { return };
        let options = self.options.clone();
        let version = version.clone();
        let position = take(position);
        let budget = self.api.registry.budget.clone();
        let write = async move {
            let version = version.get()?;
            let catalog = &version.catalog;
            let frames = Frames::new(options.format);
            let mut state = InitialState { options: &options, catalog, position, frames };
            let done = state.write_chunk().await;
            state.position.work.claim(&budget).ok()?;
            Some((done, state.position, state.frames))
        };
        match self.api.run_when_free(write).await {
            Ok(Some((true, _, frames))) => {
                self.frames = frames;
                self.end_initial_state();
            }
            Ok(Some((false, now, frames))) => {
                self.frames = frames;
                if let Phase::Snapshot { position, .. } = &mut self.phase {
                    *position = now;
                }
            }
            // The node is overloaded, or the state has changed too much to keep this version. The
            // stream ends without the marker `initial-state-end`, so the client knows that the state
            // is incomplete.
            Ok(None) | Err(_) => self.phase = Phase::Ended,
        }
    }

    fn end_initial_state(&mut self) {
        if let Phase::Snapshot { revision, feed, .. } = replace(&mut self.phase, Phase::Ended) {
            self.frames.mark(&Mark::InitialStateEnd(revision));
            self.phase = Phase::Changes(ChangeStream::new(feed, revision));
        }
    }

    /// Writes the next changes, or waits for them.
    async fn continue_changes(&mut self) {
        let Phase::Changes(stream) = &mut self.phase else { return };
        // The connection only asks for another chunk after it has accepted everything written so
        // far.
        let progress = self.subscription.as_ref().map(|it| &it.progress);
        progress.inspect(|progress| progress.reach(stream.written));
        if stream.send(&self.api, &self.options, &mut self.frames).await.is_err() {
            self.phase = Phase::Ended;
            return;
        }
        if !self.frames.is_empty() {
            return;
        }
        let max_wait = self.bookmark_due.saturating_duration_since(Instant::now());
        let ack_needed = async {
            match progress.filter(|_| self.options.subscriber.is_some()) {
                Some(progress) => progress.ack_needed.notified().await,
                None => pending().await,
            }
        };
        let next = tokio::select! {
            biased;
            () = &mut self.lease_lost => {
                sometimes!("a node that lost its lease closed a watch");
                FeedItem::Stopping(stream.written)
            }
            () = ack_needed => return self.frames.mark(&Mark::AckRequest(stream.written)),
            next = stream.feed.next(max_wait) => next,
        };
        match next {
            FeedItem::Changes(changes) => {
                let last = changes.last().map(|change| change.at.revision);
                stream.changes.extend(changes);
                if stream.send(&self.api, &self.options, &mut self.frames).await.is_err() {
                    self.phase = Phase::Ended;
                    return;
                }
                // Send a bookmark (the revision up to which the watcher has all changes) if one is
                // due. The `UpTo` arm below does so only while no changes arrive.
                if let Some(last) = last.filter(|_| stream.all_sent())
                    && self.bookmark_due <= Instant::now()
                {
                    self.bookmark(last);
                }
            }
            FeedItem::UpTo(revision) => {
                stream.written = revision;
                self.bookmark(revision);
            }
            // Nothing to do: `next_chunk` checks the watcher's permissions after each wait.
            FeedItem::TokensChanged => {}
            FeedItem::Lagging(revision) => self.end(&Mark::Lagging(revision)),
            FeedItem::Stopping(revision) => self.end(&Mark::Bye(revision)),
            FeedItem::Compacted { restart_from } => {
                self.frames.mark(&Mark::Compacted { restart_from });
                self.phase = Phase::Ended;
                if self.options.restart
                    && let Ok((phase, _)) =
                        begin_initial_state(&self.api, &self.options, &mut self.frames).await
                {
                    self.phase = phase;
                }
            }
        }
    }

    /// Writes a bookmark, and requests an acknowledgement again if one is still outstanding.
    fn bookmark(&mut self, revision: Revision) {
        self.frames.mark(&Mark::Bookmark(revision));
        if self.subscription.as_ref().is_some_and(|it| it.progress.is_ack_pending()) {
            self.frames.mark(&Mark::AckRequest(revision));
        }
        self.bookmark_due = step_within(&self.api, self.bookmark_every);
    }

    fn end(&mut self, mark: &Mark) {
        self.frames.mark(mark);
        self.phase = Phase::Ended;
    }
}

/// Returns the deadline for the next bookmark: `span` from now, rounded down to a multiple of
/// [`BOOKMARK_STEP_MS`].
fn step_within(api: &Api, span: Duration) -> Instant {
    let ms = (api.started.elapsed() + span).as_millis() as u64;
    api.started + Duration::from_millis(ms - ms % BOOKMARK_STEP_MS)
}

/// Returns the initial phase of a watch, and the revision after which its changes begin.
async fn first_phase(
    api: &Api,
    options: &WatchOptions,
    frames: &mut Frames,
) -> Result<(Phase, Revision), ApiError> {
    let Some(from) = options.from else { return begin_initial_state(api, options, frames).await };
    match api.registry.watch(options.interest.clone(), from, options.max_wait).await? {
        Ok(feed) => Ok((Phase::Changes(ChangeStream::new(feed, from)), from)),
        Err(SubscribeError::Compacted { restart_from }) if options.restart => {
            frames.mark(&Mark::Compacted { restart_from });
            begin_initial_state(api, options, frames).await
        }
        Err(why) => Err(ApiError::of_subscription(why, from)),
    }
}

async fn begin_initial_state(
    api: &Api,
    options: &WatchOptions,
    frames: &mut Frames,
) -> Result<(Phase, Revision), ApiError> {
    let version = api.read(&options.interest, options.reading).await?;
    let revision = version.revision();
    // The subscription begins before the initial state is sent, so no change is lost, however long
    // the sending takes.
    let feed = api.registry.watch(options.interest.clone(), revision, options.max_wait).await?;
    let feed = feed.map_err(|why| ApiError::of_subscription(why, revision))?;
    may_stall!("a watch stalled before its initial state");
    frames.mark(&Mark::InitialStateBegin(revision));
    let version = api.pinned_versions().keep(&version);
    Ok((Phase::Snapshot { version, revision, position: Box::default(), feed }, revision))
}

/// A writer for a watch's initial state. It continues writing from `position`.
struct InitialState<'a> {
    options: &'a WatchOptions,
    catalog: &'a Catalog,
    position: Box<Position>,
    frames: Frames,
}

impl<'a> InitialState<'a> {
    /// Writes about [`CHUNK_BYTES`] of the initial state; returns true if nothing is left to write.
    async fn write_chunk(&mut self) -> bool {
        let began = Instant::now();
        let mut timer = YieldTimer::within(Duration::MAX);
        // A selective filter may take long to fill a chunk. The time bound lets the token's other
        // work run between chunks.
        while self.frames.len() < limit!(CHUNK_BYTES) && began.elapsed() < CHUNK_TIME {
            let _ = timer.maybe_yield().await;
            let written = self.write_next_ring()
                || self.write_next_instance()
                || self.write_next_document()
                || self.write_next_assignment()
                || self.write_next_app()
                || self.write_next_lock_request()
                || self.write_next_alarm()
                || self.write_next_token();
            if !written {
                return true;
            }
        }
        false
    }

    fn wants(&self, kind: Kind) -> bool {
        self.options.interest.kinds.has(kind)
    }

    /// Returns the app whose objects are currently being written to the watch stream.
    fn app(&self) -> Option<(&'a AppName, &'a Arc<App>)> {
        self.catalog.app_entry(self.position.app.as_ref()?)
    }

    fn next_app(&self) -> Option<(&'a AppName, &'a Arc<App>)> {
        let after = self.position.app.as_ref();
        let Some(apps) = &self.options.interest.apps else {
            let readable = &self.options.interest.readable;
            return self.catalog.apps_after(after).find(|(name, _)| readable.covers(name.as_str()));
        };
        let from = after.map_or(Unbounded, Excluded);
        // Apps of the filter that do not exist are skipped.
        apps.range::<AppName, _>((from, Unbounded)).find_map(|name| self.catalog.app_entry(name))
    }

    /// Moves to the next app and writes its `AppPut` event if the watch includes app events;
    /// returns false if there is no next app.
    fn write_next_app(&mut self) -> bool {
        if !self.options.interest.kinds.has_app_scoped() {
            return false;
        }
        let Some((name, app)) = self.next_app() else { return false };
        if self.wants(Kind::App) {
            let policy = app.record.policy.clone();
            let created = false;
            let put = Event::AppPut { app: name.clone(), policy, created };
            self.frames.initial_event(app.record.revision, Kind::App, &put);
        }
        *self.position = Position { app: Some(name.clone()), ..Position::default() };
        true
    }

    /// Writes the app's hash ring to the watch stream. Returns false if the app has no ring, if the
    /// watch excludes rings, or if the ring has already been written.
    fn write_next_ring(&mut self) -> bool {
        if self.position.ring || !self.wants(Kind::Ring) {
            return false;
        }
        let Some((name, app)) = self.app() else { return false };
        let Some(ring) = &app.ring else { return false };
        let put = Event::RingPut { app: name.clone(), ring: ring.clone() };
        self.frames.initial_event(ring.epoch(), Kind::Ring, &put);
        self.position.ring = true;
        true
    }

    /// Writes the app's next instance to the watch stream. If a shard represents that instance,
    /// also writes the shard. Returns false if no instances are left.
    fn write_next_instance(&mut self) -> bool {
        if !self.wants(Kind::Instance) && !self.wants(Kind::Shard) {
            return false;
        }
        let Some((name, app)) = self.app() else { return false };
        let after = self.position.id.as_ref();
        let next = match &self.options.interest.id {
            None => {
                let from = after.map_or(Unbounded, Excluded);
                app.instances.range::<_, InstanceId>((from, Unbounded)).next()
            }
            Some(id) => app.instances.get_key_value(id.as_str()).filter(|_| after.is_none()),
        };
        let Some((id, instance)) = next else { return false };
        let revision = instance.revision;
        let incarnation = Revision(instance.incarnation.0);
        let key = InstanceKey::new(name.clone(), id.clone());
        let state = self.catalog.state_of(&key);
        let wanted = &self.options.wanted;
        let matches = wanted.is_all() || wanted.matches(name, id, instance, state.as_str());
        let ttl_ms = self.catalog.session(instance.session).map_or(0, |session| session.ttl_ms());
        let now = InstanceState { instance: instance.clone(), state };
        let put = Event::InstancePut {
            key,
            now,
            ttl_ms,
            before: None,
            override_reason: SmolStr::default(),
        };
        if self.wants(Kind::Instance) && matches {
            self.frames.initial_event(revision, Kind::Instance, &put);
        }
        if self.wants(Kind::Shard) {
            self.frames.initial_event(incarnation, Kind::Shard, &put);
        }
        self.position.id = Some(id.clone());
        true
    }

    /// Writes the app's next document; returns false if there is none.
    fn write_next_document(&mut self) -> bool {
        if !self.wants(Kind::Document) {
            return false;
        }
        let Some((app_name, app)) = self.app() else { return false };
        let after = self.position.document.as_ref();
        let next = match &self.options.interest.id {
            None => app.documents_after(after).next(),
            Some(id) => app.documents.get_key_value(id.as_str()).filter(|_| after.is_none()),
        };
        let Some((name, document)) = next else { return false };
        let app = app_name.clone();
        let name = name.clone();
        let document = document.clone();
        self.position.document = Some(name.clone());
        let revision = document.revision;
        let put = Event::DocumentPut { app, name, document };
        self.frames.initial_event(revision, Kind::Document, &put);
        true
    }

    /// Writes the next holder or waiter of a lock or election. Returns false if none are left. In
    /// the initial state, locks and elections are written after all apps.
    fn write_next_lock_request(&mut self) -> bool {
        if !self.options.interest.kinds.intersects(Kinds::locks()) {
            return false;
        }
        loop {
            let finished = match &mut self.position.locks {
                Locks::NotBegun => None,
                Locks::Sending { lock, last } => {
                    let queue = self.catalog.lock(lock);
                    let next = queue.and_then(|queue| queue.lock_requests_after(*last).next());
                    if let Some(lock_request) = next.cloned() {
                        *last = Some(lock_request.since);
                        // The event's revision is the request's last change: when its owner acquired
                        // the lock or, for a waiter, when it joined the queue.
                        let revision = lock_request.fencing_token.unwrap_or(lock_request.since);
                        let put = Event::LockRequestPut { lock: lock.clone(), lock_request };
                        self.frames.initial_event(revision, lock.kind.into(), &put);
                        return true;
                    }
                    Some(lock.clone())
                }
                Locks::Done => return false,
            };
            self.position.locks = match self.next_lock(finished.as_ref()) {
                Some(lock) => Locks::Sending { lock, last: None },
                None => Locks::Done,
            };
        }
    }

    fn next_lock(&self, after: Option<&LockKey>) -> Option<LockKey> {
        let interest = &self.options.interest;
        let found = |key: &LockKey| {
            let wanted = interest.kinds.has(key.kind.into())
                && interest.readable.covers(key.name.as_str())
                && interest.id.as_ref().is_none_or(|id| *id == key.name.as_str());
            (wanted && self.catalog.lock(key).is_some()).then(|| key.clone())
        };
        match &interest.locks {
            Some(locks) => {
                let from = after.map_or(Unbounded, Excluded);
                locks.range::<LockKey, _>((from, Unbounded)).find_map(found)
            }
            None => self.catalog.all_locks_after(after).find_map(found),
        }
    }

    /// Writes the next access token; returns false if there is none. Tokens are the last part of
    /// the initial state.
    fn write_next_token(&mut self) -> bool {
        if !self.wants(Kind::Token) {
            return false;
        }
        let from = self.position.token.as_ref().map_or(Unbounded, Excluded);
        let tokens = self.catalog.access().tokens.range::<TokenName, _>((from, Unbounded));
        let mut tokens = tokens.map(|(name, token)| {
            (name, token, Event::TokenPut { name: name.clone(), grants: token.grants.clone() })
        });
        let interest = &self.options.interest;
        let Some((name, token, put)) = tokens.find(|(.., put)| interest.matches_event(put)) else {
            return false;
        };
        self.frames.initial_event(token.revision, Kind::Token, &put);
        self.position.token = Some(name.clone());
        true
    }

    /// Writes the next self-preservation alarm (a warning that many instances have expired at
    /// once). Returns false if no alarms are left. In the initial state, alarms are written after
    /// locks and elections.
    fn write_next_alarm(&mut self) -> bool {
        let scopes = self.catalog.preserved_scopes_after(self.position.alarm.as_ref());
        let mut alarms = scopes.map(|(scope, self_preservation)| {
            let scope = scope.clone();
            let self_preservation = self_preservation.clone();
            (scope.clone(), self_preservation.since, Event::AlarmPut { scope, self_preservation })
        });
        let next = alarms.find(|(.., put)| self.options.interest.matches_event(put));
        let Some((scope, since, put)) = next else { return false };
        self.frames.initial_event(since, Kind::Alarm, &put);
        self.position.alarm = Some(scope);
        true
    }

    /// Writes the next shard assigned to one of the app's workers; returns false if there is none.
    fn write_next_assignment(&mut self) -> bool {
        if !self.wants(Kind::Worker) {
            return false;
        }
        let Some(app) = &self.position.app else { return false };
        let work = &mut self.position.work;
        loop {
            let set =
                work.set.as_ref().and_then(|name| Some((name, self.catalog.shard_set(name)?)));
            if let (Some((name, set)), Some(worker), Some(shard)) =
                (set, &work.worker, work.shards.pop_front())
            {
                let Some(value) = set.table.shard(&shard) else { continue };
                let fencing_token = value.fencing_token;
                let live = shard.key().filter(|_| !value.deleted);
                let live = live.and_then(|key| self.catalog.instance(&key));
                let address = live.map(|live| Arc::new(Address::of(&live.profile)));
                let put = Event::AssignmentPut {
                    set: name.clone(),
                    app: app.clone(),
                    worker: worker.clone(),
                    shard,
                    fencing_token,
                    revoking: value.next.is_some() || value.deleted,
                    address,
                };
                self.frames.initial_event(fencing_token, Kind::Worker, &put);
                return true;
            }
            if !work.advance(self.options, self.catalog, app) {
                return false;
            }
        }
    }
}

impl Work {
    /// Charges the caller's memory quota for the worker ids and shard ids that the watch has yet to
    /// send. The ids come from a snapshot of the state, but may stay in memory after that snapshot
    /// is dropped.
    fn claim(&mut self, budget: &Budget) -> Result<(), ApiError> {
        if self.claim.is_none() && self.workers.len() + self.shards.len() > limit!(INLINE_ITEMS_MAX)
        {
            let workers = self.workers.iter().map(InstanceId::as_str);
            let ids = workers.chain(self.shards.iter().map(ShardId::as_str));
            let bytes = ids.map(|id| size_of::<ShardId>() + id.len()).sum();
            self.claim = Some(budget.claim(Resource::Traffic, bytes)?);
        }
        Ok(())
    }

    /// Selects the next worker whose assignments are to be sent. If the current shard set has no
    /// workers left, selects the next shard set instead. Returns false if no shard sets are left.
    fn advance(&mut self, options: &WatchOptions, catalog: &Catalog, app: &AppName) -> bool {
        self.claim = None;
        let set = self.set.as_ref().and_then(|name| catalog.shard_set(name));
        if let (Some(set), Some(worker)) = (set, self.workers.pop_front()) {
            self.shards = set.table.of_worker(&worker).into_iter().cloned().collect();
            self.worker = Some(worker);
            return true;
        }
        let wanted = |name: &ShardSetName| {
            options.set.as_ref().is_none_or(|set| set == name)
                && self.set.as_ref().is_none_or(|last| name > last)
        };
        let mut sets = catalog.shard_sets();
        let next = sets.find(|(name, set)| set.record.config.workers == *app && wanted(name));
        let Some((name, set)) = next else { return false };
        let is_requested = |worker: &&InstanceId| {
            options.interest.id.as_ref().is_none_or(|id| *id == worker.as_str())
        };
        let workers = set.table.workers().map(|(worker, _)| worker);
        self.workers = workers.filter(is_requested).cloned().collect();
        self.set = Some(name.clone());
        true
    }
}

impl ChangeStream {
    fn all_sent(&self) -> bool {
        self.changes.is_empty() && self.current.is_none()
    }

    /// Writes the already received changes to `frames`. Stops when no changes are left or the
    /// buffer has reached [`CHUNK_BYTES`].
    async fn send(
        &mut self,
        api: &Api,
        options: &Arc<WatchOptions>,
        frames: &mut Frames,
    ) -> Result<(), ApiError> {
        while frames.len() < limit!(CHUNK_BYTES) {
            if self.current.is_none() {
                let Some(change) = self.changes.pop_front() else { break };
                let is_costly =
                    options.wanted.is_costly() || change.events.len() > limit!(INLINE_ITEMS_MAX);
                let filtered = filter_change(change, options.clone());
                let filtered =
                    if is_costly { api.run_when_free(filtered).await? } else { filtered.await };
                self.current = Some(filtered);
                self.sent = 0;
            }
            if self.send_current(frames)
                && let Some(sent) = self.current.take()
            {
                self.written = sent.change.at.revision;
            }
        }
        Ok(())
    }

    /// Writes events of the current change until `frames` holds [`CHUNK_BYTES`]; returns true if
    /// all of its events are written.
    fn send_current(&mut self, frames: &mut Frames) -> bool {
        let Some(FilteredChange { change, events }) = &self.current else { return true };
        while let Some(matched) = events.get(self.sent) {
            self.sent += 1;
            let last = self.sent == events.len();
            frames.event(change, matched, last);
            if frames.len() >= limit!(CHUNK_BYTES) {
                return last;
            }
        }
        true
    }
}

/// Returns the events in `change` that match the watch's filters. Periodically yields to other
/// tasks if the filters are expensive.
async fn filter_change(change: Arc<Change>, options: Arc<WatchOptions>) -> FilteredChange {
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut events = Vec::new();
    for notification in change.notifications() {
        if options.interest.wants(notification) && options.is_of_set(notification.event) {
            events.extend(filter_event(notification, &options.wanted));
            if options.wanted.is_costly() {
                let _ = timer.maybe_yield().await;
            }
        }
    }
    FilteredChange { change, events }
}
