//! Writes the event history to disk. A dedicated thread copies changes from the watch cache, so
//! that applying entries need not wait for the disk. The writers of all histories take turns on it.
//!
//! A Raft snapshot does wait for this thread, because a restart cannot replay the changes before
//! the newest snapshot. Changes that leave the cache before they are written are recorded as a gap.
//! After an error, the node continues without the history.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use roster_probes::{limit, may_stall, sometimes};
use roster_registry::events::{Compacted, WatchCache};
use roster_registry::names::Revision;
use roster_storage::history::{GapReason, History, HistoryError, HistoryLimits, Sizes};
use roster_storage::volume::Volume;
use roster_world::wall_ms;
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use crate::raft::removal::{Dismissal, Removal};

/// Maximum time until a change is written to the on-disk event history. If a crash loses unwritten
/// changes, replaying the Raft log produces them again.
const WRITTEN_WITHIN: Duration = Duration::from_secs(1);

/// Size in bytes of buffered changes at which the writer syncs them to disk without further delay.
/// This bounds the buffer's memory.
const SYNC_BYTES: usize = 1 << 20;

/// Maximum number of changes that the writer copies from the [`WatchCache`] (the recent changes in
/// memory) before it releases the cache's lock.
const TAKE_MAX: usize = 1_024;

/// A writer that sleeps until its next sync is woken by only one in this many calls of
/// [`HistoryHandle::wake`]. It must wake now and then to copy new changes before the in-memory
/// [`WatchCache`] drops them.
const WAKES_MAX: u64 = 16;

/// Interval at which the writer looks for changes that are too old to be kept.
const CHECK_EVERY: Duration = Duration::from_secs(60);

/// Number of history blocks (batches of changes on disk) whose checksums the writer verifies per
/// iteration of its loop. After a start, it works through all blocks this way.
const CHECK_BLOCKS: usize = 16;

/// Time that the writer sleeps when it has more to do soon, such as verifying further checksums or
/// retrying to open the history.
const SHORT_PAUSE: Duration = Duration::from_millis(20);

/// Maximum time that a Raft snapshot waits until the history has its changes on disk. The snapshot
/// then goes ahead, and a crash would leave the unwritten changes missing from the history.
const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(30);

/// Maximum time that a stopping node waits for the history's final sync to disk.
const STOP_WAIT_MAX: Duration = Duration::from_secs(10);

/// Maximum time to wait for an earlier process to release its lock on the history directory.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(10);

/// The most recent changes, kept in memory so that watches can resume. Shared by the watches and
/// the history's writer.
pub type SharedWatchCache = Arc<Mutex<WatchCache>>;

/// Spawns the writer thread, which opens the histories in `dir`, one for each of `sources`, and
/// keeps copying new changes into each from its cache, the recent changes in memory.
pub fn start(
    volume: Arc<dyn Volume>,
    dir: PathBuf,
    sources: Vec<(SharedWatchCache, HistoryLimits)>,
    removal: Arc<Removal>,
) -> Vec<HistoryHandle> {
    let (caches, limits): (Vec<_>, Vec<_>) = sources.into_iter().unzip();
    let writers: Vec<_> = caches.into_iter().map(Writer::new).collect();
    let handles = writers.iter().map(|it| HistoryHandle { shared: it.shared.clone() }).collect();
    let started = roster_world::thread("history", 0, async move {
        let is_stopping = || writers.iter().any(|it| it.shared.state.borrow().stopping);
        match open(&*volume, &dir, &limits, is_stopping).await {
            Ok(histories) => {
                join_all(writers.into_iter().zip(histories).map(|(it, of)| it.run(of))).await;
            }
            Err(HistoryError::OtherVersion(data)) => removal.report(Dismissal::OtherVersion(data)),
            Err(error) => tracing::error!("{error}"),
        }
    });
    if let Err(e) = started {
        tracing::error!(
            "the event history is disabled until the next restart: cannot start its thread: {e}. \
             The registry keeps running"
        );
    }
    handles
}

/// Opens the histories, as soon as an earlier process has released their directory.
async fn open(
    volume: &dyn Volume,
    dir: &Path,
    limits: &[HistoryLimits],
    is_stopping: impl Fn() -> bool,
) -> Result<Vec<History>, HistoryError> {
    let deadline = Instant::now() + BUSY_WAIT_MAX;
    loop {
        match History::open(volume, dir, limits, Sizes::default()) {
            Err(HistoryError::Busy { .. }) if Instant::now() < deadline && !is_stopping() => {
                sleep(SHORT_PAUSE).await;
            }
            opened => return opened,
        }
    }
}

/// Gives access to a node's history and controls its writer. Clones share it.
#[derive(Clone)]
pub struct HistoryHandle {
    shared: Arc<Shared>,
}

impl HistoryHandle {
    /// Returns the history; `None` while it is being opened, or if it is off because of an error.
    pub fn reader(&self) -> Option<Arc<History>> {
        match &self.shared.state.borrow().stage {
            Stage::Open(history) => Some(history.clone()),
            Stage::Opening | Stage::Off => None,
        }
    }

    /// Returns whether the history is still being opened.
    pub fn is_opening(&self) -> bool {
        matches!(self.shared.state.borrow().stage, Stage::Opening)
    }

    /// Returns the revision up to which all changes are on disk, or are recorded as missing. `None`
    /// while the history is not open.
    pub fn durable_upto(&self) -> Option<Revision> {
        let state = self.shared.state.borrow();
        matches!(state.stage, Stage::Open(_)).then_some(state.durable_upto)
    }

    /// Notifies the writer that the in-memory [`WatchCache`] has new changes to copy to disk.
    /// Cheap; never waits for the disk.
    pub fn wake(&self) {
        let wakes = self.shared.wakes.fetch_add(1, Ordering::Relaxed) + 1;
        if self.shared.idle.load(Ordering::Relaxed) || wakes.is_multiple_of(WAKES_MAX) {
            self.shared.work.notify_one();
        }
    }

    /// Notifies the writer that this node has installed the leader's snapshot of revision `upto`.
    /// The writer records the skipped changes as a gap ([`GapReason::SnapshotInstalled`]).
    pub fn jumped(&self, upto: Revision) {
        self.shared.jumped.fetch_max(upto.0, Ordering::Relaxed);
        self.wake();
    }

    /// Waits until the event history has all changes up to `upto` on disk, or has recorded them as
    /// missing. Gives up after 30 seconds, and returns at once if the history is off.
    pub async fn before_snapshot(&self, upto: Revision) {
        self.shared.state.send_modify(|state| state.wanted = state.wanted.max(upto));
        if !self.shared.ask(SNAPSHOT_WAIT_MAX, |state| state.durable_upto >= upto).await {
            tracing::warn!(
                "the event history is late: it ends at revision {}, the snapshot at {upto}. If \
                 this node stops now, `roster events` will lack the changes between them; the \
                 registry itself is complete",
                self.shared.state.borrow().durable_upto
            );
        }
    }

    /// Stops the writer after a last sync.
    pub async fn stop(&self) {
        self.shared.state.send_modify(|state| state.stopping = true);
        if !self.shared.ask(STOP_WAIT_MAX, |_| false).await {
            tracing::warn!(
                "stopping without having written all of the event history; the next start checks \
                 its files, and the state is not affected"
            );
        }
    }
}

#[derive(Default)]
struct Shared {
    /// Never borrowed during disk access.
    state: watch::Sender<State>,
    /// Ends the writer's pause.
    work: Notify,
    /// True while the writer has no unwritten changes, so that every new change must wake it. The
    /// writer sets this flag before it looks for new changes, so that it misses no wake-up.
    idle: AtomicBool,
    /// Number of calls of [`HistoryHandle::wake`] since startup.
    wakes: AtomicU64,
    /// Revision of the newest snapshot from the leader that replaced this node's state.
    jumped: AtomicU64,
}

#[derive(Default)]
struct State {
    stage: Stage,
    /// Revision up to which the history has synced every change to disk, or has recorded it as
    /// missing (a gap).
    durable_upto: Revision,
    /// Revision up to which the history must be synced before a Raft snapshot can proceed.
    wanted: Revision,
    stopping: bool,
}

#[derive(Default)]
enum Stage {
    #[default]
    Opening,
    Open(Arc<History>),
    Off,
}

impl State {
    fn is_off(&self) -> bool {
        matches!(self.stage, Stage::Off)
    }
}

impl Shared {
    /// Wakes the writer, and waits until `is_done` or the history is off. Returns false if that takes
    /// longer than `limit`.
    async fn ask(&self, limit: Duration, is_done: impl Fn(&State) -> bool) -> bool {
        self.work.notify_one();
        let mut state = self.state.subscribe();
        timeout(limit, state.wait_for(|state| is_done(state) || state.is_off())).await.is_ok()
    }
}

struct Writer {
    shared: Arc<Shared>,
    cache: SharedWatchCache,
    /// True once the writer has read the [`WatchCache`]. Changes missing at the first read were
    /// lost before this process started. Changes missing later mean that the writer fell behind.
    began: bool,
    /// Time at which the writer buffered the oldest change that is not on disk yet.
    unwritten_since: Option<Instant>,
    clock: AgeClock,
}

impl Drop for Writer {
    /// Marks the history as off, also after a panic, and wakes those who wait.
    fn drop(&mut self) {
        self.shared.state.send_modify(|state| state.stage = Stage::Off);
    }
}

impl Writer {
    fn new(cache: SharedWatchCache) -> Self {
        let clock = AgeClock::new(wall_ms());
        Self { shared: Arc::default(), cache, began: false, unwritten_since: None, clock }
    }

    async fn run(mut self, history: History) {
        log_history_messages(&history);
        let history = Arc::new(history);
        // Sets the clock that expires old changes to the time of the newest stored change, so that
        // it also detects a clock jump from while the node was down.
        self.clock = AgeClock::new(history.newest_ms().unwrap_or_else(wall_ms));
        self.shared.state.send_modify(|state| state.stage = Stage::Open(history.clone()));
        // The result can be ignored, because the next line logs any error.
        let _ = self.follow(&history).await;
        log_history_messages(&history);
    }

    /// Copies changes from the watch cache to the history until the node stops or the history
    /// fails.
    async fn follow(&mut self, history: &History) -> Result<(), HistoryError> {
        let mut unchecked = Some(Revision(0));
        loop {
            self.shared.idle.store(self.unwritten_since.is_none(), Ordering::Relaxed);
            let (stopping, asked, durable_upto) = {
                let state = self.shared.state.borrow();
                (state.stopping, state.wanted > state.durable_upto, state.durable_upto)
            };
            may_stall!("the writer of the history stood still");
            self.take(history).await?;
            let more = history.appended().is_some_and(|appended| appended > durable_upto);
            let due = (more && (stopping || asked)) || self.is_due();
            let due = due || history.has_expired_blocks(self.clock.now_ms(wall_ms()));
            if due {
                self.sync(history)?;
            }
            log_history_messages(history);
            // Ends the writer if a read error on another thread has disabled the history.
            history.check_enabled()?;
            if stopping {
                return Ok(());
            }
            if due {
                // Checks the cache again instead of sleeping, because changes that arrived during
                // the sync may not have caused a wake-up.
                yield_now().await;
                continue;
            }
            self.shared.idle.store(self.unwritten_since.is_none(), Ordering::Relaxed);
            unchecked = unchecked.and_then(|from| history.check(from, CHECK_BLOCKS));
            // Sleeps only briefly while checksums of stored blocks remain to be verified, or while
            // `before_snapshot` waits for a revision that has not reached the in-memory cache yet.
            self.pause(if asked || unchecked.is_some() { SHORT_PAUSE } else { CHECK_EVERY }).await;
        }
    }

    /// Appends all new changes from the in-memory [`WatchCache`] to the history.
    async fn take(&mut self, history: &History) -> Result<(), HistoryError> {
        loop {
            let more = self.take_some(history);
            self.began = true;
            if history.pending_bytes() >= limit!(SYNC_BYTES) {
                self.sync(history)?;
            }
            if !more {
                return Ok(());
            }
            yield_now().await;
        }
    }

    /// Appends some new changes from the watch cache. Returns whether there may be more.
    fn take_some(&mut self, history: &History) -> bool {
        let appended = history.appended();
        let (from, newest, read) = {
            let cache = self.cache.lock();
            if cache.newest() == Revision(0) {
                // This node has no state yet, so there is nothing to write to the event history.
                return false;
            }
            let from = appended.unwrap_or(cache.floor());
            (from, cache.newest(), cache.after(from, limit!(TAKE_MAX)))
        };
        match read {
            Ok((changes, upto)) => {
                history.append(from, upto, &changes);
                if !changes.is_empty() {
                    self.unwritten_since.get_or_insert_with(Instant::now);
                }
                upto < newest
            }
            Err(Compacted { floor }) => {
                sometimes!("the history got a gap");
                history.note_gap(floor, self.reason(floor));
                // Readers wait for the revisions before the gap, and no change may follow it soon.
                self.unwritten_since.get_or_insert_with(Instant::now);
                true
            }
        }
    }

    /// Returns why the changes up to `floor` left the [`WatchCache`] before the writer copied them.
    fn reason(&self, floor: Revision) -> GapReason {
        if floor.0 <= self.shared.jumped.load(Ordering::Relaxed) {
            GapReason::SnapshotInstalled
        } else if self.began {
            GapReason::Overflow
        } else {
            GapReason::Failed
        }
    }

    fn is_due(&self) -> bool {
        self.unwritten_since.is_some_and(|since| since.elapsed() >= WRITTEN_WITHIN)
    }

    fn sync(&mut self, history: &History) -> Result<(), HistoryError> {
        history.sync(self.clock.now_ms(wall_ms()))?;
        self.unwritten_since = None;
        let durable_upto = history.appended().unwrap_or_default();
        self.shared.state.send_modify(|state| state.durable_upto = durable_upto);
        Ok(())
    }

    /// Sleeps until woken, until the buffered changes are due for a sync, or until `at_most` has
    /// passed.
    async fn pause(&self, at_most: Duration) {
        let until_due = self.unwritten_since.map(|s| WRITTEN_WITHIN.saturating_sub(s.elapsed()));
        let pause = until_due.unwrap_or(at_most).min(at_most);
        let _ = timeout(pause, self.shared.work.notified()).await;
    }
}

/// Wall clock by which old changes expire. If the machine's clock jumps ahead, this clock follows
/// only an hour later, so that a wrong clock that is soon corrected deletes no history.
#[derive(Debug)]
struct AgeClock {
    /// The last accepted wall-clock time, in milliseconds since 1970, and the monotonic time at
    /// which it was read.
    last: (u64, Instant),
    jumped: Option<Instant>,
}

impl AgeClock {
    const JUMP_MS: u64 = 60_000;
    const BELIEVED_AFTER: Duration = Duration::from_secs(3_600);

    fn new(wall_ms: u64) -> Self {
        Self { last: (wall_ms, Instant::now()), jumped: None }
    }

    fn now_ms(&mut self, wall_ms: u64) -> u64 {
        let (last_ms, read_at) = self.last;
        let expected_ms = last_ms + read_at.elapsed().as_millis() as u64;
        if wall_ms > expected_ms + Self::JUMP_MS
            && self.jumped.get_or_insert_with(Instant::now).elapsed() < Self::BELIEVED_AFTER
        {
            return expected_ms;
        }
        *self = Self::new(wall_ms);
        wall_ms
    }
}

fn log_history_messages(history: &History) {
    for message in history.take_log_messages() {
        tracing::warn!("{message}");
    }
}

#[cfg(test)]
mod tests {
    use roster_registry::catalog::At;
    use roster_registry::command::AppPolicy;
    use roster_registry::events::{Change, Event, EventFilter, WatchCacheLimits};
    use roster_registry::names::AppName;
    use roster_storage::history::Gap;
    use roster_storage::volume::FileSystem;
    use simulator::{apply, simulated};

    use super::*;

    const LIMITS: HistoryLimits = HistoryLimits { bytes_max: u64::MAX, age_max_ms: u64::MAX };

    fn start_one(dir: PathBuf, cache: SharedWatchCache) -> HistoryHandle {
        start(Arc::new(FileSystem), dir, vec![(cache, LIMITS)], Arc::default()).remove(0)
    }

    fn new_cache(after: u64, changes_max: usize) -> SharedWatchCache {
        let limits = WatchCacheLimits { changes_max, bytes_max: u64::MAX };
        Arc::new(Mutex::new(WatchCache::starting_after(Revision(after), limits)))
    }

    fn push(cache: &SharedWatchCache, revisions: std::ops::RangeInclusive<u64>) {
        for revision in revisions {
            let app = AppName::new("pay").expect("a name");
            let at = At { revision: Revision(revision), ..At::default() };
            let event = Event::AppPut { app, policy: AppPolicy::default(), created: true };
            cache.lock().push(Arc::new(Change::new(at, vec![event])));
        }
    }

    /// Waits until the history is open, without a time limit.
    async fn reader(handle: &HistoryHandle) -> Arc<History> {
        loop {
            match handle.reader() {
                Some(history) => return history,
                None => yield_now().await,
            }
        }
    }

    fn revisions(history: &History, after: u64) -> Vec<u64> {
        let (changes, _) =
            history.after(Revision(after), &EventFilter::all(), 1_000).expect("covered");
        changes.iter().map(|change| change.at.revision.0).collect()
    }

    #[test]
    fn a_clock_that_jumps_ahead_makes_no_change_older_at_first() {
        let mut clock = AgeClock::new(1_000);
        assert_eq!(clock.now_ms(2_000), 2_000);
        let after_jump = clock.now_ms(1_000_000_000);
        assert!((2_000..1_000_000).contains(&after_jump), "{after_jump}");
        assert_eq!(clock.now_ms(3_000), 3_000, "it was corrected");
    }

    #[tokio::test]
    async fn changes_before_a_snapshot_survive_a_restart() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let dir = temp_dir.path().join("history");
        let shared = new_cache(10, 100);
        let handle = start_one(dir.clone(), shared.clone());
        push(&shared, 11..=30);
        handle.wake();
        handle.before_snapshot(Revision(30)).await;
        assert_eq!(reader(&handle).await.covered_ranges(), [(Revision(11), Revision(30))]);
        push(&shared, 31..=40);
        handle.stop().await;
        assert!(handle.reader().is_none());
        // The node starts again from a snapshot at revision 30 and replays the log after it.
        let shared = new_cache(30, 100);
        push(&shared, 31..=50);
        let handle = start_one(dir, shared);
        handle.before_snapshot(Revision(50)).await;
        let history = reader(&handle).await;
        assert_eq!(history.covered_ranges(), [(Revision(11), Revision(50))]);
        assert_eq!(revisions(&history, 10), (11..=50).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn a_gap_at_the_end_is_reported_to_readers_at_once() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let dir = temp_dir.path().join("history");
        let shared = new_cache(10, 100);
        let handle = start_one(dir.clone(), shared.clone());
        push(&shared, 11..=30);
        handle.stop().await;
        // The node starts again from a snapshot at revision 60, and there are no changes after it.
        let handle = start_one(dir, new_cache(60, 100));
        let history = reader(&handle).await;
        while history.appended() < Some(Revision(60)) {
            yield_now().await;
        }
        let after = Revision(30);
        let upto = Revision(60);
        let gap = Gap { after, upto, reason: GapReason::Failed };
        assert_eq!(history.after(after, &EventFilter::all(), 1_000), Err(gap));
        assert_eq!(history.before(Revision(61), &EventFilter::all(), 1_000), Err(gap));
        assert!(!history.covers_or_will(after, upto));
        assert!(!history.covers_or_will(Revision(45), upto));
    }

    #[tokio::test]
    async fn a_snapshot_waits_for_changes_that_are_not_yet_in_the_watch_cache() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let shared = new_cache(0, 100);
        let handle = start_one(temp_dir.path().join("history"), shared.clone());
        let history = reader(&handle).await;
        let waiting = {
            let handle = handle.clone();
            tokio::spawn(async move { handle.before_snapshot(Revision(10)).await })
        };
        while handle.shared.state.borrow().wanted < Revision(10) {
            yield_now().await;
        }
        assert_eq!(history.newest(), None);
        push(&shared, 1..=9);
        // Revision 10 is a log entry that causes no event.
        shared.lock().advance_to(Revision(10));
        waiting.await.expect("it returns");
        assert_eq!(history.newest(), Some(Revision(10)));
    }

    #[tokio::test]
    async fn a_stop_writes_the_remaining_changes() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let dir = temp_dir.path().join("history");
        let shared = new_cache(0, 100);
        let handle = start_one(dir.clone(), shared.clone());
        // Waits until the history is open, so that `stop` can write to it.
        drop(reader(&handle).await);
        push(&shared, 1..=40);
        handle.stop().await;
        let handle = start_one(dir, new_cache(40, 100));
        assert_eq!(reader(&handle).await.covered_ranges(), [(Revision(1), Revision(40))]);
    }

    #[apply(simulated)]
    async fn a_change_is_written_soon_without_a_request() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let shared = new_cache(0, 100);
        let handle = start_one(temp_dir.path().join("history"), shared.clone());
        let history = reader(&handle).await;
        for revision in 1..=3 {
            push(&shared, revision..=revision);
            handle.wake();
            sleep(WRITTEN_WITHIN + SHORT_PAUSE).await;
            assert_eq!(history.newest(), Some(Revision(revision)));
        }
        assert_eq!(revisions(&history, 0), [1, 2, 3]);
    }

    #[tokio::test]
    async fn changes_dropped_from_the_watch_cache_become_a_gap_with_a_reason() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let shared = new_cache(0, 100);
        let handle = start_one(temp_dir.path().join("history"), shared.clone());
        push(&shared, 1..=10);
        handle.before_snapshot(Revision(10)).await;
        {
            // Holding the cache's lock keeps the writer from copying, as if it were slow.
            let mut cache = shared.lock();
            cache.reset_to(Revision(20));
            handle.jumped(Revision(20));
        }
        push(&shared, 21..=30);
        handle.before_snapshot(Revision(30)).await;
        *shared.lock() = WatchCache::starting_after(
            Revision(40),
            WatchCacheLimits { changes_max: 100, bytes_max: u64::MAX },
        );
        push(&shared, 41..=50);
        handle.before_snapshot(Revision(50)).await;
        let gap =
            |after, upto, reason| Gap { after: Revision(after), upto: Revision(upto), reason };
        let history = reader(&handle).await;
        let expected =
            [gap(10, 20, GapReason::SnapshotInstalled), gap(30, 40, GapReason::Overflow)];
        assert_eq!(history.gaps(), expected);
        assert_eq!(revisions(&history, 40), (41..=50).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn a_history_that_cannot_be_opened_blocks_nobody() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let dir = temp_dir.path().join("history");
        std::fs::write(&dir, "not a directory").expect("it is written");
        let handle = start_one(dir, new_cache(0, 100));
        handle.before_snapshot(Revision(5)).await;
        assert!(handle.reader().is_none());
        handle.wake();
        handle.stop().await;
    }
}
