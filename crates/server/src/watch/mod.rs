//! Watchers of changes, and the dispatcher that wakes them.
//!
//! The state machine only adds applied changes to the watch cache, which keeps the most recent
//! changes in memory. One task, the dispatcher, puts each new change into the bounded queues of the
//! watchers that want it, and wakes only those. The queues hold pointers, so a change is stored and
//! encoded once. A watcher whose queue overflows continues from the watch cache, or from the
//! history on disk if the cache no longer has its next changes. A watcher that stops reading
//! altogether is notified and closed.
//!
//! If a topic has many watchers, their wake-ups are coalesced for up to [`PAUSE_MAX`]. During a
//! stream of changes, each watcher then sends several changes in one socket write.

mod cursor;
pub mod history_reader;
pub mod history_writer;
pub mod trail;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::pending;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{BoxFuture, FutureExt, join_all};
use parking_lot::{Mutex, RwLock};
use roster_api::registry::{Feed, FeedItem, SubscribeError, Unavailable};
use roster_probes::{limit, may_stall, sometimes};
use roster_registry::access::Access;
use roster_registry::events::{
    Change, Event, EventFilter, Kind, Kinds, WatchCache, WatchCacheLimits,
};
use roster_registry::kv::KeyRange;
use roster_registry::lock::LockOwner;
use roster_registry::names::{AppName, LockKey, Revision, SessionId};
use roster_registry::version::Version;
use roster_storage::history::{History, HistoryLimits};
use roster_storage::version::Observer;
use roster_storage::volume::Volume;
use smol_str::SmolStr;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::config::WatchLimits;
use crate::disk::identity::HISTORY_DIR;
use crate::raft::removal::Removal;
use crate::watch::cursor::{Cursor, STEP, Step};
use crate::watch::history_writer::HistoryHandle;
use crate::watch::trail::Trail;

/// Number of watcher filters that the [`dispatch`] task checks before it yields to other tasks.
const CHECKS_PER_YIELD: usize = 1_000;

/// Number of watchers that the dispatcher wakes before it yields to other tasks. Each woken watcher
/// takes about 10 us to write its changes. The limit therefore bounds how long an incoming
/// heartbeat has to wait behind watchers.
const WAKEUPS_PER_YIELD: usize = 64;

/// The delay per watcher that is used to throttle wake-ups.
///
/// Watchers are grouped into topics by what they watch. When at least [`PAUSE_AFTER_WATCHERS`]
/// watchers of a topic are woken together, the topic's next wake-up is delayed. Each woken watcher
/// adds this duration to the delay, up to a total of [`PAUSE_MAX`]. In the meantime, new changes
/// accumulate in the watchers' queues.
///
/// The value is about ten times the duration of one watcher's socket write.
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(150);
const PAUSE_AFTER_WATCHERS: usize = 100;
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// How long a watcher with an overflowed queue may go without reading before it is closed as
/// stalled.
const STALLED: Duration = Duration::from_secs(10);

/// Maximum time that a watcher waits for changes that are no longer in the in-memory cache and not
/// yet in the on-disk history.
const HISTORY_WAIT_MAX: Duration = Duration::from_secs(5);
/// Polling interval for a reader that is waiting for the on-disk event history to be opened, or for
/// the requested changes to be written to that history.
const HISTORY_PAUSE: Duration = Duration::from_millis(20);

/// The administrative event kinds. Each kind is stored in a separate history, so that events of one
/// kind cannot displace those of another. In particular, a client with only the `operate` grant can
/// generate [`Kind::Audit`] events, and must not be able to push token events out of the history.
const ADMINISTRATIVE: [Kind; 2] = [Kind::Token, Kind::Audit];

/// Size limits for the two in-memory caches that hold token events and audit events. The
/// corresponding limit for the on-disk history is [`ADMINISTRATIVE_DISK_BYTES`].
const ADMINISTRATIVE_CACHE: WatchCacheLimits =
    WatchCacheLimits { changes_max: usize::MAX, bytes_max: 4 << 20 };
const ADMINISTRATIVE_DISK_BYTES: u64 = 16 << 20;

/// This node's watchers, and their two sources of past changes: the watch cache, which keeps the
/// most recent changes in memory, and the event history on disk.
pub struct Watches {
    /// The cache and on-disk history of all changes. Watchers read past changes from here.
    all: Trail,
    /// One additional event history for each event kind in [`ADMINISTRATIVE`]. Each history has its
    /// own cache, writer and disk space, so a flood of other changes cannot displace its events.
    administrative: [Trail; 2],
    /// Notified when the watch cache has grown.
    grown: Notify,
    /// Last revision that was dispatched to the watchers.
    dispatched: AtomicU64,
    watchers: RwLock<Watchers>,
    count: AtomicUsize,
    counts: Counts,
    limits: WatchLimits,
    stopping: CancellationToken,
    /// Set while this node cannot apply committed entries because its disk is full. Its watchers
    /// are then asked to resume on another node.
    behind: AtomicBool,
    /// The clients' access tokens as of the last applied entry, used to detect when a token
    /// changes.
    access: Mutex<Arc<Access>>,
}

/// Watch counters since the node started; see the fields of the same names in [`WatchLoad`].
#[derive(Debug, Default)]
struct Counts {
    changes: AtomicU64,
    overflows: AtomicU64,
    lagging: AtomicU64,
    compacted: AtomicU64,
}

/// Statistics on this node's watchers and watch cache, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchLoad {
    /// Open watches and long polls.
    pub watchers: usize,
    /// Maximum number of open watches and long polls.
    pub watchers_max: usize,
    /// Changes delivered, counted once per watcher.
    pub changes: u64,
    /// Number of times that a watcher's queue overflowed.
    pub overflows: u64,
    /// Watchers closed because they stopped reading.
    pub lagging: u64,
    /// Number of watchers that were closed because the changes they needed had been compacted.
    pub compacted: u64,
    /// Number of changes in the watch cache. `cache_bytes` is their size.
    pub cache_changes: usize,
    pub cache_bytes: u64,
}

/// Index of the watchers by [`Topic`], such as an app or a lock. A watcher can be listed under
/// several topics. Every event that matches a watcher's filter belongs to at least one of that
/// watcher's topics.
#[derive(Default)]
struct Watchers {
    last: u64,
    by_topic: BTreeMap<Topic, BTreeMap<u64, Arc<Watcher>>>,
}

/// Key under which watchers are indexed, so that the dispatcher checks only the watchers that an
/// event may concern. An event can belong to several topics.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Topic {
    /// Every event belongs to this topic.
    Everything,
    App(AppName),
    /// The events of all apps with this [`AppName::folded`] name.
    Name(AppName),
    /// The events with this [`Event::id`] in any app, such as the assignments of one worker.
    Id(SmolStr),
    LockQueue(LockKey),
    /// Events that affect this session: the session ends, one of its instances is added, changed or
    /// removed, or one of its lock requests changes.
    Session(SessionId),
    /// Events for a single request to acquire a lock or to stand in an election.
    LockRequest(LockKey, LockOwner),
    /// All events of the key-value store. A watcher of a single key uses [`Self::Id`] instead.
    Keys,
}

/// Throttles notifications to watchers. After many watchers of one topic have been woken, that
/// topic is paused. For each paused topic, the map holds the time at which the pause ends and the
/// watchers to wake at that time.
#[derive(Default)]
struct Pauses(BTreeMap<Topic, (Instant, Vec<Arc<Watcher>>)>);

impl Pauses {
    /// Adds a topic's `watchers` to `woken`, the list of watchers to wake now. Waking many watchers
    /// at once throttles the topic for a short time. While the topic is throttled, its watchers are
    /// queued to be woken later instead.
    fn add(&mut self, topic: Topic, watchers: Vec<Arc<Watcher>>, woken: &mut Vec<Arc<Watcher>>) {
        if let Some((_, waiting)) = self.0.get_mut(&topic) {
            sometimes!("a crowd of watchers was woken later");
            return waiting.extend(watchers);
        }
        if watchers.len() >= limit!(PAUSE_AFTER_WATCHERS) {
            let pause = PAUSE_MAX.min(PAUSE_PER_WATCHER * watchers.len() as u32);
            self.0.insert(topic, (Instant::now() + pause, Vec::new()));
        }
        woken.extend(watchers);
    }

    /// Returns the watchers whose wake-up was delayed by throttling and is now due. Removes the
    /// expired delays.
    fn take_due(&mut self) -> Vec<Arc<Watcher>> {
        let now = Instant::now();
        let mut woken = Vec::new();
        let due = Vec::from_iter(self.0.extract_if(.., |_, (until, _)| *until <= now));
        for (topic, (_, watchers)) in due {
            self.add(topic, watchers, &mut woken);
        }
        woken
    }

    async fn next_end(&self) {
        match self.0.values().map(|(until, _)| *until).min() {
            Some(until) => sleep_until(until).await,
            None => pending().await,
        }
    }
}

#[derive(Default)]
struct Watcher {
    /// The filter with which the watcher began. Its `names` may be outdated, but the dispatcher
    /// selects by name only through [`Topic::Name`].
    interest: Arc<EventFilter>,
    queue: Mutex<Queue>,
    /// Set when any access token changes, so that the watcher's permissions are checked again.
    /// Cleared when the watcher gets [`FeedItem::TokensChanged`].
    tokens_changed: AtomicBool,
    wake: Notify,
}

#[derive(Default)]
struct Queue {
    /// The queued changes. They are weak references into the watch cache, so a stalled watcher does
    /// not keep changes in memory after the cache has dropped them.
    changes: VecDeque<Weak<Change>>,
    /// The revision of the last queued change.
    last: Revision,
    bytes: u64,
    /// True if the queue overflowed and was emptied. The watcher must then read the dropped changes
    /// from the watch cache.
    overflowed: bool,
    /// The revision just before the first queued change. This value is preserved when the queue
    /// overflows, so that the watcher knows where to resume.
    passed: Revision,
}

impl Counts {
    fn count(&self, item: &FeedItem) {
        match item {
            FeedItem::Changes(changes) => {
                self.changes.fetch_add(changes.len() as u64, Ordering::Relaxed);
            }
            FeedItem::Lagging(_) => {
                self.lagging.fetch_add(1, Ordering::Relaxed);
            }
            FeedItem::Compacted { .. } => {
                self.compacted.fetch_add(1, Ordering::Relaxed);
            }
            FeedItem::UpTo(_) | FeedItem::TokensChanged | FeedItem::Stopping(_) => {}
        }
    }
}

impl Watches {
    /// Creates the state with no watchers and no cached changes. `background` is the runtime on
    /// which the on-disk event history is read.
    pub fn new(limits: WatchLimits, background: Handle, stopping: CancellationToken) -> Self {
        Self {
            all: Trail::new(limits.cache, background.clone(), stopping.clone()),
            administrative: ADMINISTRATIVE
                .map(|_| Trail::new(ADMINISTRATIVE_CACHE, background.clone(), stopping.clone())),
            grown: Notify::new(),
            dispatched: AtomicU64::new(0),
            watchers: RwLock::default(),
            count: AtomicUsize::new(0),
            counts: Counts::default(),
            limits,
            stopping,
            behind: AtomicBool::new(false),
            access: Mutex::default(),
        }
    }

    /// Sets the revision at which the node starts. The dispatcher delivers only changes with a
    /// higher revision.
    pub fn begin(&self, revision: Revision) {
        for trail in self.trails() {
            trail.cache().lock().reset_to(revision);
        }
        self.dispatched.store(revision.0, Ordering::Release);
    }

    pub fn load(&self) -> WatchLoad {
        let (cache_changes, cache_bytes) = {
            let cache = self.cache().lock();
            (cache.len(), cache.bytes())
        };
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        WatchLoad {
            watchers: self.count.load(Ordering::Relaxed),
            watchers_max: self.limits.watchers_max,
            changes: count(&self.counts.changes),
            overflows: count(&self.counts.overflows),
            lagging: count(&self.counts.lagging),
            compacted: count(&self.counts.compacted),
            cache_changes,
            cache_bytes,
        }
    }

    /// Returns the on-disk event history, unless it is not open or has failed.
    pub fn history_now(&self) -> Option<Arc<History>> {
        self.all.writer()?.reader().filter(|history| history.check_enabled().is_ok())
    }

    /// Returns the highest revision that the watch cache can safely drop. All changes up to that
    /// revision have been dispatched to watchers and written to the on-disk event history. Returns
    /// `None` if there is no history.
    fn releasable_upto(&self) -> Option<Revision> {
        let stored = self.all.writer()?.durable_upto()?;
        Some(stored.min(Revision(self.dispatched.load(Ordering::Acquire))))
    }

    pub fn cache(&self) -> &Mutex<WatchCache> {
        self.all.cache()
    }

    /// Starts writing the event history to the node's data directory. If the existing history was
    /// written by an incompatible version, records a fatal error in `removal`. That error shuts the
    /// node down.
    ///
    /// `expects_changes` says whether the node starts from a snapshot that includes changes. If so,
    /// an empty history has lost these changes, and a warning is logged.
    pub fn keep_history(
        &self,
        volume: &Arc<dyn Volume>,
        data: &Path,
        limits: HistoryLimits,
        expects_changes: bool,
        removal: Arc<Removal>,
    ) {
        let small = HistoryLimits { bytes_max: ADMINISTRATIVE_DISK_BYTES, ..limits };
        let [tokens, audit] = &self.administrative;
        // The order is part of the format on disk.
        let trails = [(&self.all, limits), (tokens, small), (audit, small)];
        Trail::keep_histories(
            volume.clone(),
            data.join(HISTORY_DIR),
            &trails,
            expects_changes,
            removal,
        );
    }

    /// Returns the [`Trail`] (cache and on-disk history) that holds past events of the given kinds.
    pub fn trail(&self, kinds: Kinds) -> &Trail {
        let index = ADMINISTRATIVE.iter().position(|kind| kinds == Kinds::from(*kind));
        index.map_or(&self.all, |at| &self.administrative[at])
    }

    fn trails(&self) -> impl Iterator<Item = &Trail> {
        self.administrative.iter().chain([&self.all])
    }

    fn writers(&self) -> impl Iterator<Item = &HistoryHandle> {
        self.trails().filter_map(Trail::writer)
    }

    /// Records whether this node is unable to apply committed entries because of full disks. In
    /// that state, watchers would receive no further changes, so the node tells them to resume on
    /// another node.
    pub fn set_behind(&self, behind: bool) {
        if self.behind.swap(behind, Ordering::Relaxed) != behind && behind {
            self.wake_all();
        }
    }

    /// Wakes all watchers. Called when this node is stopping, or when full disks prevent it from
    /// applying log entries. Clients must then resume their watches on another node.
    fn wake_all(&self) {
        let watchers = self.watchers.read();
        for watcher in watchers.all() {
            watcher.wake.notify_one();
        }
    }

    /// If a token was changed or revoked in the new state `version`, wakes all watchers so that they
    /// recheck their permissions. This ensures that revoking a token also closes its idle watches.
    /// A new token concerns no watcher.
    fn notify_of_changed_tokens(&self, version: &Version) {
        let newest = version.catalog.access();
        let before = std::mem::replace(&mut *self.access.lock(), newest.clone());
        if Arc::ptr_eq(&before, newest) || newest.only_adds_to(&before) {
            return;
        }
        for watcher in self.watchers.read().all() {
            watcher.tokens_changed.store(true, Ordering::Release);
            watcher.wake.notify_one();
        }
    }

    /// Stops writing the on-disk event history. Waits for the last sync of the writer.
    pub async fn stop(&self) {
        join_all(self.writers().map(HistoryHandle::stop)).await;
    }

    /// If there are no watchers, marks all changes as dispatched and returns true. A watcher that
    /// is added later misses nothing, because it starts by reading the cache.
    fn skip_if_unwatched(&self) -> bool {
        let newest = self.cache().lock().newest();
        // The state machine calls this, and must not wait while a watcher is added or removed.
        let is_unwatched = self.watchers.try_read().is_some_and(|all| all.by_topic.is_empty());
        if is_unwatched {
            self.dispatched.fetch_max(newest.0, Ordering::AcqRel);
        }
        is_unwatched
    }

    /// Passes one batch of new changes to the watchers. Returns whether there may be more.
    async fn dispatch_some(&self, pauses: &mut Pauses) -> bool {
        wake(&pauses.take_due()).await;
        if self.skip_if_unwatched() {
            return false;
        }
        let newest = self.cache().lock().newest();
        let dispatched = Revision(self.dispatched.load(Ordering::Acquire));
        let step = self.cache().lock().after(dispatched, limit!(STEP));
        let Ok((changes, upto)) = step else {
            sometimes!("changes left the watch cache before they were dispatched");
            wake(&self.skip_dropped_changes()).await;
            return true;
        };
        let mut checked = 0;
        for change in &changes {
            let mut woken = Vec::new();
            checked += self.dispatch_change(change, pauses, &mut woken);
            self.dispatched.fetch_max(change.at.revision.0, Ordering::AcqRel);
            wake(&woken).await;
            if checked >= limit!(CHECKS_PER_YIELD) {
                checked = 0;
                yield_now().await;
            }
        }
        self.dispatched.fetch_max(upto.0, Ordering::AcqRel);
        yield_now().await;
        upto < newest
    }

    /// Skips the changes that the in-memory cache dropped before they were dispatched. Marks every
    /// watcher's queue as overflowed, so that each watcher reads those changes from the on-disk
    /// history. Returns the watchers to wake.
    fn skip_dropped_changes(&self) -> Vec<Arc<Watcher>> {
        let floor = self.cache().lock().floor();
        let watchers = self.watchers.read();
        let all: Vec<_> = watchers.all().cloned().collect();
        for watcher in &all {
            watcher.queue.lock().overflow();
        }
        self.dispatched.fetch_max(floor.0, Ordering::AcqRel);
        all
    }

    /// Queues a change for the matching watchers, and adds the watchers that should be woken now to
    /// `woken`. Returns the number of events and filters checked, so that the caller knows when to
    /// yield.
    fn dispatch_change(
        &self,
        change: &Arc<Change>,
        pauses: &mut Pauses,
        woken: &mut Vec<Arc<Watcher>>,
    ) -> usize {
        let watchers = self.watchers.read();
        let mut count = change.events.len();
        for (topic, kinds) in touched(change, &watchers) {
            let mut to_wake = Vec::new();
            for watcher in watchers.by_topic[&topic].values() {
                let narrow = match &topic {
                    Topic::Everything | Topic::Id(_) | Topic::Keys => watcher.interest.is_narrow(),
                    Topic::App(_)
                    | Topic::Name(_)
                    | Topic::LockQueue(_)
                    | Topic::Session(_)
                    | Topic::LockRequest(..) => false,
                };
                count += self.offer(watcher, change, kinds, narrow, &mut to_wake);
            }
            pauses.add(topic, to_wake, woken);
        }
        count
    }

    /// Queues a change for one watcher if the change matches the watcher's filter. Returns the
    /// number of filter checks that were performed.
    ///
    /// A change can contain several events. `kinds` lists the kinds of the events that belong to
    /// the watcher's [`Topic`].
    ///
    /// Set `narrow` if the filter has further conditions, such as an app. Each event is then
    /// checked against the filter.
    fn offer(
        &self,
        watcher: &Arc<Watcher>,
        change: &Arc<Change>,
        kinds: Kinds,
        narrow: bool,
        woken: &mut Vec<Arc<Watcher>>,
    ) -> usize {
        let interest = &watcher.interest;
        if interest.kinds.intersects(kinds) && (!narrow || interest.matches_change(change)) {
            let mut queue = watcher.queue.lock();
            // If the queue is not empty or has overflowed, a wake-up is already pending for an
            // earlier change.
            if queue.changes.is_empty() && !queue.overflowed {
                woken.push(watcher.clone());
            }
            queue.push(change, &self.limits);
        }
        if narrow { change.events.len().max(1) } else { 1 }
    }

    /// Reserves a slot for one more watcher. Fails if this node has reached `--max-watchers`.
    pub fn slot(self: &Arc<Self>) -> Result<WatcherSlot, Unavailable> {
        let max = limit!(self.limits.watchers_max);
        let slot = WatcherSlot(self.clone());
        if self.count.fetch_add(1, Ordering::Relaxed) >= max {
            sometimes!("a node had too many watchers");
            return Err(Unavailable::Overloaded(format!(
                "{max} watches and long polls are open on this node, which is its limit \
                 (--max-watchers); try another node, or try again later"
            )));
        }
        Ok(slot)
    }
}

/// Wakes watchers in small groups and lets other tasks run in between.
async fn wake(watchers: &[Arc<Watcher>]) {
    for (n, chunk) in watchers.chunks(limit!(WAKEUPS_PER_YIELD)).enumerate() {
        if n > 0 {
            yield_now().await;
        }
        chunk.iter().for_each(|watcher| watcher.wake.notify_one());
    }
}

/// Passes applied changes to the watchers until the node stops.
pub async fn dispatch(watches: Arc<Watches>) {
    let mut pauses = Pauses::default();
    loop {
        tokio::select! {
            biased;
            () = watches.grown.notified() => {}
            () = pauses.next_end() => {}
        }
        may_stall!("the dispatcher of changes stalled");
        while watches.dispatch_some(&mut pauses).await {}
    }
}

/// Notifies all watchers when the node stops.
pub async fn close_watchers(watches: Arc<Watches>) {
    watches.stopping.cancelled().await;
    watches.wake_all();
}

impl Observer for Watches {
    fn applied(&self, version: &Arc<Version>, changes: &[Arc<Change>]) {
        let releasable = self.releasable_upto();
        let mut cache = self.cache().lock();
        if let Some(upto) = releasable {
            cache.release(upto);
        }
        for change in changes {
            cache.push(change.clone());
        }
        cache.advance_to(version.revision());
        drop(cache);
        for (trail, kind) in self.administrative.iter().zip(ADMINISTRATIVE) {
            trail.copy(kind, changes, version.revision());
        }
        self.notify_of_changed_tokens(version);
        if !self.skip_if_unwatched() {
            self.grown.notify_one();
        }
        if let Some(history) = self.all.writer() {
            history.wake();
        }
    }

    fn replaced(&self, version: &Arc<Version>) {
        for trail in self.trails() {
            trail.cache().lock().reset_to(version.revision());
        }
        self.notify_of_changed_tokens(version);
        self.grown.notify_one();
        for history in self.writers() {
            history.jumped(version.revision());
        }
    }

    fn before_snapshot(&self, upto: Revision) -> BoxFuture<'_, ()> {
        Box::pin(join_all(self.writers().map(|history| history.before_snapshot(upto))).map(drop))
    }
}

/// Groups the events of `change` by [`Topic`], and returns the event kinds that occur in each
/// topic. Omits topics without watchers.
fn touched(change: &Change, watchers: &Watchers) -> BTreeMap<Topic, Kinds> {
    let mut touched: BTreeMap<Topic, Kinds> = BTreeMap::new();
    for event in &change.events {
        for topic in topics_of(event).filter(|topic| watchers.by_topic.contains_key(topic)) {
            let kinds = touched.entry(topic).or_default();
            *kinds = *kinds | event.kinds();
        }
    }
    touched
}

fn topics_of(event: &Event) -> impl Iterator<Item = Topic> {
    let lock_request = event.lock_request();
    let topics = [
        Some(Topic::Everything),
        event.app().map(|app| Topic::App(app.clone())),
        event.watched_name().map(Topic::Name),
        event.id().map(|id| Topic::Id(id.into())),
        event.affected_session().map(Topic::Session),
        event.key().map(|_| Topic::Keys),
        lock_request.map(|(lock, _)| Topic::LockQueue(lock.clone())),
        lock_request.map(|(lock, by)| Topic::LockRequest(lock.clone(), by.clone())),
    ];
    topics.into_iter().flatten()
}

/// Returns the topics under which a watcher with the filter `interest` must be indexed.
fn topics_wanted(interest: &EventFilter) -> Vec<Topic> {
    if let Some((lock, by)) = interest.lock_request.clone() {
        return vec![Topic::LockRequest(lock, by)];
    }
    if let Some(session) = interest.session {
        return vec![Topic::Session(session)];
    }
    if let Some(id) = interest.id.clone() {
        return vec![Topic::Id(id)];
    }
    if let Some(names) = &interest.names {
        return names.iter().cloned().map(Topic::Name).collect();
    }
    let mut topics = Vec::new();
    let everything = vec![Topic::Everything];
    if interest.kinds.has(Kind::Session) {
        return everything;
    }
    if interest.kinds.has_app_scoped() {
        let Some(apps) = &interest.apps else { return everything };
        topics.extend(apps.iter().cloned().map(Topic::App));
    }
    if interest.kinds.intersects(Kinds::locks()) {
        let Some(locks) = &interest.locks else { return everything };
        topics.extend(locks.iter().cloned().map(Topic::LockQueue));
    }
    topics.extend(interest.keys.as_ref().map(|keys| match &keys.range {
        KeyRange::Key(key) => Topic::Id(key.clone().into()),
        KeyRange::Prefix(_) => Topic::Keys,
    }));
    topics
}

impl Watchers {
    /// Iterates over all watchers. A watcher with several topics appears once per topic.
    fn all(&self) -> impl Iterator<Item = &Arc<Watcher>> {
        self.by_topic.values().flat_map(BTreeMap::values)
    }

    /// Indexes a new watcher, and returns its number.
    fn add(&mut self, watcher: &Arc<Watcher>) -> u64 {
        self.last += 1;
        self.add_to(topics_wanted(&watcher.interest), self.last, watcher);
        self.last
    }

    fn add_to(&mut self, topics: Vec<Topic>, number: u64, watcher: &Arc<Watcher>) {
        for topic in topics {
            self.by_topic.entry(topic).or_default().insert(number, watcher.clone());
        }
    }

    fn remove_from(&mut self, topics: Vec<Topic>, number: u64) {
        for topic in topics {
            let Some(watchers) = self.by_topic.get_mut(&topic) else { continue };
            watchers.remove(&number);
            if watchers.is_empty() {
                self.by_topic.remove(&topic);
            }
        }
    }
}

impl Queue {
    fn push(&mut self, change: &Arc<Change>, limits: &WatchLimits) {
        if self.overflowed || self.last >= change.at.revision {
            return;
        }
        let full = self.changes.len() >= limits.queue_changes_max
            || (self.bytes > 0 && self.bytes + change.bytes() > limits.queue_bytes_max);
        if full {
            sometimes!("the queue of a watcher overflowed");
            return self.overflow();
        }
        if self.changes.is_empty() {
            self.passed = Revision(change.at.revision.0.saturating_sub(1));
        }
        self.bytes += change.bytes();
        self.changes.push_back(Arc::downgrade(change));
        self.last = change.at.revision;
    }

    fn overflow(&mut self) {
        *self = Self { overflowed: true, passed: self.passed, ..Self::default() };
    }

    /// Takes all queued changes. Fails if the queue has overflowed, or if the watch cache has
    /// already dropped some of the queued changes. The error holds the revision after which the
    /// watcher must catch up.
    fn take(&mut self) -> Result<Vec<Arc<Change>>, Revision> {
        let Self { changes, overflowed, passed, .. } = std::mem::take(self);
        let changes = changes.iter().map(Weak::upgrade).collect::<Option<_>>();
        changes.filter(|_| !overflowed).ok_or(passed)
    }
}

/// Reservation that counts one watcher towards `--max-watchers` until it is dropped.
pub struct WatcherSlot(Arc<Watches>);

impl WatcherSlot {
    /// Starts watching the changes after revision `after`. This node must already have applied that
    /// revision.
    pub async fn subscribe(
        self,
        interest: EventFilter,
        after: Revision,
    ) -> Result<Box<dyn Feed>, SubscribeError> {
        let interest = Arc::new(interest);
        let watcher = Arc::new(Watcher { interest: interest.clone(), ..Watcher::default() });
        let number = self.0.watchers.write().add(&watcher);
        let subscription = Subscription {
            slot: self,
            number,
            watcher,
            cursor: Cursor { position: after, interest, count: limit!(STEP) },
            behind: true,
            sent_at: None,
            idle: Duration::ZERO,
            missing_since: None,
            timer: Box::pin(sleep(Duration::ZERO)),
        };
        // Checks for compacted changes before the response begins, so that the client gets an
        // ordinary HTTP error instead of an error in the stream.
        if !subscription.cursor.has_all_ahead(&subscription.watches().all).await {
            sometimes!("a watch could not resume");
            return Err(SubscribeError::Compacted { restart_from: subscription.newest() });
        }
        Ok(Box::new(subscription))
    }
}

impl Drop for WatcherSlot {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Stream of changes for one watcher.
struct Subscription {
    slot: WatcherSlot,
    number: u64,
    watcher: Arc<Watcher>,
    /// Positioned just after the last change that was sent.
    cursor: Cursor,
    /// True while the watcher is catching up, and so reads from the watch cache or the history
    /// instead of its queue.
    behind: bool,
    /// Time at which `next` last returned an item, or `None` before the first item.
    sent_at: Option<Instant>,
    /// The time between `next` returning an item and the following call to `next`. The watcher is
    /// considered stalled if this time is long and the watcher's queue has overflowed.
    idle: Duration,
    /// The time at which the watcher began to wait for missing changes. A change is missing if it
    /// has been evicted from the in-memory cache but has not been written to the on-disk history
    /// yet.
    missing_since: Option<Instant>,
    /// The timer that limits how long the watcher waits for new changes. Most waits end before
    /// their deadline, so the timer is reused and reset only when necessary.
    timer: Pin<Box<Sleep>>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let topics = topics_wanted(&self.cursor.interest);
        self.watches().watchers.write().remove_from(topics, self.number);
    }
}

impl Subscription {
    fn watches(&self) -> &Watches {
        &self.slot.0
    }

    fn newest(&self) -> Revision {
        self.watches().cache().lock().newest()
    }

    /// Reads the next changes from the watch cache or the on-disk history. Returns `None` if none
    /// of the changes matches the watcher's filter.
    async fn catch_up(&mut self) -> Option<FeedItem> {
        // Clears `overflowed` first. An overflowed queue ignores new changes, so a change that
        // arrives just after `newest` would otherwise be lost.
        self.watcher.queue.lock().overflowed = false;
        let newest = self.newest();
        may_stall!("a watcher stalled while it caught up");
        match self.cursor.forwards(&self.slot.0.all).await {
            Step::Changes(mut changes) => {
                self.limit_to_queue_size(&mut changes);
                self.behind = self.cursor.position < newest;
                self.missing_since = None;
                (!changes.is_empty()).then_some(FeedItem::Changes(changes))
            }
            Step::NotYet => {
                let waited = self.missing_since.get_or_insert_with(Instant::now).elapsed();
                (waited > HISTORY_WAIT_MAX).then(|| self.compacted())
            }
            Step::Missing { .. } => Some(self.compacted()),
        }
    }

    fn compacted(&self) -> FeedItem {
        sometimes!("an open watch lost its next changes");
        FeedItem::Compacted { restart_from: self.newest() }
    }

    /// Truncates `changes` after the first change that takes their total size over the byte limit
    /// of a watcher's queue. Moves the cursor back so that the next read returns the remaining
    /// changes.
    fn limit_to_queue_size(&mut self, changes: &mut Vec<Arc<Change>>) {
        let mut bytes = 0;
        let too_many = changes.iter().position(|change| {
            bytes += change.bytes();
            bytes > self.watches().limits.queue_bytes_max
        });
        if let Some(last) = too_many {
            changes.truncate(last + 1);
            self.cursor.position = changes[last].at.revision;
        }
    }

    /// Takes the changes from the watcher's queue. Returns `None` if there are no new ones.
    fn read_queue(&mut self) -> Option<FeedItem> {
        // `dispatched` is loaded before the queue is taken, so the queue has received every
        // matching change up to that revision.
        let dispatched = Revision(self.watches().dispatched.load(Ordering::Acquire));
        let taken = self.watcher.queue.lock().take();
        let changes = match taken {
            Ok(changes) => changes,
            Err(passed) => return self.fall_behind(passed),
        };
        let new: Vec<_> = changes
            .into_iter()
            .filter(|change| change.at.revision > self.cursor.position)
            .collect();
        let last = new.last().map_or(dispatched, |last| last.at.revision);
        self.cursor.position = self.cursor.position.max(last);
        (!new.is_empty()).then_some(FeedItem::Changes(new))
    }

    /// Handles an overflow of the watcher's queue. Normally switches the watcher to reading from
    /// the in-memory watch cache, and returns `None`. If the client has stopped reading, returns
    /// `FeedItem::Lagging`, which ends the watch.
    fn fall_behind(&mut self, passed: Revision) -> Option<FeedItem> {
        self.watches().counts.overflows.fetch_add(1, Ordering::Relaxed);
        self.behind = true;
        self.cursor.position = self.cursor.position.max(passed);
        sometimes!(self.idle > STALLED, "a watcher was closed as lagging");
        (self.idle > STALLED).then_some(FeedItem::Lagging(self.cursor.position))
    }

    async fn read(&mut self, max_wait: Duration) -> FeedItem {
        let deadline = Instant::now() + max_wait;
        loop {
            let watches = self.watches();
            if watches.stopping.is_cancelled() || watches.behind.load(Ordering::Relaxed) {
                sometimes!("a watcher was sent to another node");
                return FeedItem::Stopping(self.cursor.position);
            }
            if self.watcher.tokens_changed.swap(false, Ordering::Acquire) {
                sometimes!("a watcher's token was checked again");
                return FeedItem::TokensChanged;
            }
            if self.behind {
                if let Some(item) = self.catch_up().await {
                    return item;
                }
                if Instant::now() >= deadline {
                    return FeedItem::UpTo(self.cursor.position);
                }
                yield_now().await;
                continue;
            }
            if let Some(item) = self.read_queue() {
                return item;
            }
            if self.behind {
                continue;
            }
            self.idle = Duration::ZERO;
            if Instant::now() >= deadline {
                return FeedItem::UpTo(self.cursor.position);
            }
            self.wait(deadline).await;
        }
    }

    /// Waits until new changes arrive or the `deadline` passes. Can return early, because it reuses
    /// the timer from a previous wait.
    async fn wait(&mut self, deadline: Instant) {
        if self.timer.is_elapsed() || self.timer.deadline() > deadline {
            self.timer.as_mut().reset(deadline);
        }
        tokio::select! {
            biased;
            () = self.watcher.wake.notified() => {}
            () = &mut self.timer => {}
        }
    }
}

#[async_trait]
impl Feed for Subscription {
    async fn next(&mut self, max_wait: Duration) -> FeedItem {
        self.idle = self.sent_at.map_or(Duration::ZERO, |at| at.elapsed());
        let item = self.read(max_wait).await;
        self.sent_at = Some(Instant::now());
        self.watches().counts.count(&item);
        item
    }

    fn set_names(&mut self, names: Arc<BTreeSet<AppName>>) {
        let Some(before) = &self.cursor.interest.names else { return };
        let added = names.difference(before).cloned().map(Topic::Name).collect();
        let removed = before.difference(&names).cloned().map(Topic::Name).collect();
        Arc::make_mut(&mut self.cursor.interest).names = Some(names);
        let mut watchers = self.slot.0.watchers.write();
        watchers.add_to(added, self.number, &self.watcher);
        watchers.remove_from(removed, self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn many_watchers_of_a_topic_are_woken_at_once_and_then_only_after_a_pause() {
        let mut pauses = Pauses::default();
        let mut add = |topic: Topic, count| {
            let mut woken = Vec::new();
            pauses.add(topic, vec![Arc::default(); count], &mut woken);
            woken.len()
        };
        let other = || Topic::Session(SessionId(1));
        let woken = [
            add(Topic::Everything, 1_000),
            add(Topic::Everything, 1_000),
            add(other(), 2),
            add(other(), 2),
        ];
        assert_eq!(woken, [1_000, 0, 2, 2]);
        let began = Instant::now();
        for (rounds, count) in [(1, 1_000), (2, 0)] {
            pauses.next_end().await;
            assert_eq!((began.elapsed(), pauses.take_due().len()), (PAUSE_MAX * rounds, count));
        }
        assert!(pauses.0.is_empty());
    }

    #[tokio::test]
    async fn waking_thousands_of_watchers_lets_other_tasks_run_in_between() {
        const WATCHERS: usize = 2_000;
        let waiting = Arc::<AtomicUsize>::default();
        let written = Arc::<AtomicUsize>::default();
        let watchers: Vec<_> = (0..WATCHERS).map(|_| Arc::<Watcher>::default()).collect();
        for watcher in watchers.clone() {
            let waiting = waiting.clone();
            let written = written.clone();
            tokio::spawn(async move {
                waiting.fetch_add(1, Ordering::Relaxed);
                watcher.wake.notified().await;
                written.fetch_add(1, Ordering::Relaxed);
            });
        }
        while waiting.load(Ordering::Relaxed) < WATCHERS {
            yield_now().await;
        }
        let heartbeat = tokio::spawn({
            let written = written.clone();
            async move {
                let mut before = 0;
                let mut longest_wait = 0;
                while before < WATCHERS {
                    yield_now().await;
                    let now = written.load(Ordering::Relaxed);
                    longest_wait = longest_wait.max(now - before);
                    before = now;
                }
                longest_wait
            }
        });
        wake(&watchers).await;
        let longest_wait = heartbeat.await.expect("it ran");
        assert!(longest_wait <= 2 * WAKEUPS_PER_YIELD, "{longest_wait} went first");
    }
}
