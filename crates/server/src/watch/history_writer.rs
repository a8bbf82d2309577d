//! Writes the event history to disk. A dedicated thread copies changes from the in-memory watch
//! cache to disk, so applying Raft entries does not have to wait for the disk. If a node has
//! several histories, the same thread writes all of them.
//!
//! Changes that are older than the newest Raft snapshot cannot be replayed after a restart. Taking
//! a snapshot therefore waits until the thread has written those changes.
//!
//! If changes are dropped from the cache before they are written, the history records a gap. After
//! an error, the node keeps running without the history.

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

/// Sampling rate for wake-ups. While the history writer is waiting for its next sync, only one in
/// this many calls to [`HistoryHandle::wake`] actually wakes it. The writer must still wake up
/// occasionally, to copy new changes before the in-memory [`WatchCache`] drops them.
const WAKES_MAX: u64 = 16;

/// Interval at which the writer checks for changes that have exceeded the retention period.
const CHECK_EVERY: Duration = Duration::from_secs(60);

/// Number of history blocks (batches of changes on disk) whose checksums the writer verifies per
/// loop iteration. After startup, the writer gradually verifies all stored blocks at this pace.
const CHECK_BLOCKS: usize = 16;

/// How long the writer sleeps when it still has work pending, for example more checksums to verify
/// or another attempt to open the history.
const SHORT_PAUSE: Duration = Duration::from_millis(20);

/// Maximum time that a Raft snapshot waits for the event history to be synced up to the snapshot's
/// revision. After this timeout, the snapshot proceeds anyway. A crash would then leave a gap in
/// the history.
const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(30);

/// Maximum time that a stopping node waits for the history's final sync to disk.
const STOP_WAIT_MAX: Duration = Duration::from_secs(10);

/// Maximum time to wait for an earlier process to release its lock on the history directory.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(10);

/// An in-memory cache of the most recent changes, from which watches can resume. Shared by the
/// watches and the history writer.
pub type SharedWatchCache = Arc<Mutex<WatchCache>>;

/// Spawns the history writer thread. The thread opens one history in `dir` for each of `sources`,
/// and continuously copies new changes from each source's in-memory cache into its history.
///
/// If `expects_changes` is true, the histories should already contain changes, and an empty one
/// causes a warning.
pub fn start(
    volume: Arc<dyn Volume>,
    dir: PathBuf,
    sources: Vec<(SharedWatchCache, HistoryLimits)>,
    expects_changes: bool,
    removal: Arc<Removal>,
) -> Vec<HistoryHandle> {
    let (caches, limits): (Vec<_>, Vec<_>) = sources.into_iter().unzip();
    let writers: Vec<_> = caches.into_iter().map(Writer::new).collect();
    let handles = writers.iter().map(|it| HistoryHandle { shared: it.shared.clone() }).collect();
    let started = roster_world::thread("history", 0, async move {
        let is_stopping = || writers.iter().any(|it| it.shared.state.borrow().stopping);
        match open(&*volume, &dir, &limits, is_stopping).await {
            Ok(histories) => {
                // The directory may exist all the same: sled silently discards everything after a
                // damaged write, which may be the first one.
                if expects_changes && histories.iter().any(|history| history.newest().is_none()) {
                    tracing::warn!(
                        "the event history in {} is missing or empty; starting a new one. `roster \
                         events` on this node shows no earlier changes; the state is not affected",
                        dir.display()
                    );
                }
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

/// Opens the event histories in `dir`, one for each element of `limits`. If an earlier process is
/// still using the directory, waits up to [`BUSY_WAIT_MAX`] for that process to release it.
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

/// A handle for reading a node's event history and controlling its writer. Clones refer to the same
/// history.
#[derive(Clone)]
pub struct HistoryHandle {
    shared: Arc<Shared>,
}

impl HistoryHandle {
    /// Returns the history, or `None` while it is being opened or if an error has disabled it.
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

    /// Returns the revision up to which the history has been written to disk. The history may
    /// contain gaps before this revision, where changes were lost. Returns `None` while the history
    /// is not open.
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
    /// missing. Gives up after 30 seconds, and returns immediately if the history is disabled.
    pub async fn before_snapshot(&self, upto: Revision) {
        self.shared.state.send_modify(|state| state.wanted = state.wanted.max(upto));
        if !self.shared.wake_and_wait(SNAPSHOT_WAIT_MAX, |state| state.durable_upto >= upto).await {
            tracing::warn!(
                "the event history is lagging: it ends at revision {}, but the snapshot is at \
                 {upto}. If this node stops now, the changes in between will be missing from \
                 `roster events`; the registry itself is complete",
                self.shared.state.borrow().durable_upto
            );
        }
    }

    /// Stops the writer after a final sync.
    pub async fn stop(&self) {
        self.shared.state.send_modify(|state| state.stopping = true);
        if !self.shared.wake_and_wait(STOP_WAIT_MAX, |_| false).await {
            tracing::warn!(
                "stopping before the whole event history was written; its files will be checked \
                 on the next start, and the registry state is not affected"
            );
        }
    }
}

#[derive(Default)]
struct Shared {
    /// State shared between the writer and its handles. It is never borrowed during disk I/O.
    state: watch::Sender<State>,
    /// Wakes the writer from its sleep.
    work: Notify,
    /// True while the writer has nothing to write. Any new change must then wake the writer. To
    /// avoid missing a wake-up, the writer sets this flag before it checks for new changes.
    idle: AtomicBool,
    /// Number of calls to [`HistoryHandle::wake`] since startup.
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
    /// Wakes the writer, and waits until `is_done` returns true or the history is disabled. Returns
    /// false if that takes longer than `limit`.
    async fn wake_and_wait(&self, limit: Duration, is_done: impl Fn(&State) -> bool) -> bool {
        self.work.notify_one();
        let mut state = self.state.subscribe();
        timeout(limit, state.wait_for(|state| is_done(state) || state.is_off())).await.is_ok()
    }
}

struct Writer {
    shared: Arc<Shared>,
    cache: SharedWatchCache,
    /// True once the writer has read from the [`WatchCache`].
    ///
    /// The writer uses this flag to record why changes are missing from the cache. If the flag is
    /// false, the changes were lost before this process started. If it is true, they were lost
    /// because the writer fell behind.
    began: bool,
    /// Time at which the writer buffered the oldest change that is not on disk yet.
    unwritten_since: Option<Instant>,
    clock: AgeClock,
}

impl Drop for Writer {
    /// Marks the history as disabled and wakes all waiters. This also happens if the writer panics.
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
        // Set the clock that expires old changes to the time of the newest stored change, so that
        // it also detects a clock jump that happened while the node was down.
        self.clock = AgeClock::new(history.newest_ms().unwrap_or_else(wall_ms));
        self.shared.state.send_modify(|state| state.stage = Stage::Open(history.clone()));
        // The result can be ignored, because the next line logs any error.
        let _ = self.copy_changes(&history).await;
        log_history_messages(&history);
    }

    /// Copies changes from the watch cache to the history until the node stops or the history
    /// fails.
    async fn copy_changes(&mut self, history: &History) -> Result<(), HistoryError> {
        let mut unchecked = Some(Revision(0));
        loop {
            self.shared.idle.store(self.unwritten_since.is_none(), Ordering::Relaxed);
            let (stopping, sync_requested, durable_upto) = {
                let state = self.shared.state.borrow();
                (state.stopping, state.wanted > state.durable_upto, state.durable_upto)
            };
            may_stall!("the history writer stalled");
            self.take(history).await?;
            let more = history.appended().is_some_and(|appended| appended > durable_upto);
            let due = (more && (stopping || sync_requested)) || self.is_due();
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
            self.pause(if sync_requested || unchecked.is_some() {
                SHORT_PAUSE
            } else {
                CHECK_EVERY
            })
            .await;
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

    /// Copies the next batch of changes from the in-memory watch cache to the event history.
    /// Returns true if there may be more changes to copy.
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
                // Schedule a sync: readers are waiting for the revisions before the gap, and the
                // next change may be a long time coming.
                self.unwritten_since.get_or_insert_with(Instant::now);
                true
            }
        }
    }

    /// Determines why the writer missed the changes up to revision `floor`. Called when the
    /// [`WatchCache`] has dropped those changes before the writer could copy them, which leaves a
    /// gap in the history.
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

/// The wall clock that is used to expire old changes. If the system clock jumps forward, this clock
/// waits an hour before it accepts the jump. A system clock that is briefly wrong therefore does
/// not cause any history to be deleted.
#[derive(Debug)]
struct AgeClock {
    /// The last accepted wall-clock time, in milliseconds since the Unix epoch, and the monotonic time at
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
        start(Arc::new(FileSystem), dir, vec![(cache, LIMITS)], false, Arc::default()).remove(0)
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

    /// Waits until the history is open, without a timeout.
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
