//! Serves queries for past changes. Queries skip revisions that this node has not retained;
//! [`Trail::covered_ranges`] lists the retained ones.

use std::sync::Arc;
use std::time::Duration;

use roster_api::registry::{HistoryPage, HistoryQuery};
use roster_probes::limit;
use roster_registry::names::Revision;
use roster_storage::history::{History, Since};
use tokio::time::sleep;

use crate::watch::cursor::{Cursor, STEP, Step, next};
use crate::watch::trail::Trail;

/// Interval at which a query checks whether the watch cache has reached the requested revision.
const CACHE_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum number of times that a query polls the watch cache for the requested revision. After
/// that, the query proceeds with what the cache contains.
const CACHE_POLLS_MAX: u32 = 500;

impl Trail {
    /// Reads one page of past changes in the requested order. Returns an empty page if the
    /// requested changes are still being written to disk. The caller should then retry.
    pub async fn query_history(&self, query: HistoryQuery) -> HistoryPage {
        let HistoryQuery { interest, after, upto, newest_first, count } = query;
        self.wait_for(upto).await;
        let position = if newest_first { upto } else { after };
        let mut cursor = Cursor { position, interest: Arc::new(interest), count };
        let step =
            if newest_first { cursor.backwards(self).await } else { cursor.forwards(self).await };
        let (mut changes, reached) = match step {
            Step::Changes(changes) => (changes, cursor.position),
            Step::NotYet => (Vec::new(), cursor.position),
            Step::Missing { continue_at } => (Vec::new(), continue_at),
        };
        changes.retain(|change| change.at.revision > after && change.at.revision <= upto);
        HistoryPage { changes, reached: reached.min(upto).max(after) }
    }

    /// Waits up to about a second for the watch cache to reach `revision`. The wait is needed
    /// because a new revision becomes visible in the state slightly before its change is added to
    /// the cache.
    async fn wait_for(&self, revision: Revision) {
        for _ in 0..CACHE_POLLS_MAX {
            if self.cache().lock().newest() >= revision {
                return;
            }
            sleep(CACHE_POLL_INTERVAL).await;
        }
    }

    /// Returns the ranges of revisions for which this node has every change, as pairs of first and
    /// last revision.
    pub async fn covered_ranges(&self) -> Vec<(Revision, Revision)> {
        let mut covered = self.read_history(History::covered_ranges).await.unwrap_or_default();
        let (floor, newest) = {
            let cache = self.cache().lock();
            (cache.floor(), cache.newest())
        };
        match covered.last_mut() {
            Some(last) if last.1 >= floor => last.1 = last.1.max(newest),
            Some(_) | None if newest > floor => covered.push((next(floor), newest)),
            Some(_) | None => {}
        }
        covered
    }

    /// Converts the wall-clock time `wall_ms` to a revision. All changes made after that time have
    /// a higher revision. Returns 0 if even the oldest retained change was made after that time.
    pub async fn start_revision_for_time(&self, wall_ms: u64) -> Revision {
        let now_ms = roster_world::wall_ms();
        let read = move |history: &History| (history.since(wall_ms, now_ms), history.newest());
        let read = self.read_history(read).await;
        let (mut since, persisted) = read.unwrap_or_else(|| (Since::new(wall_ms, now_ms), None));
        let mut after = persisted.unwrap_or_default();
        while !since.is_done() {
            // Lock the cache only briefly each time, because applying log entries needs it too.
            let (changes, upto) = {
                let cache = self.cache().lock();
                cache.after(after.max(cache.floor()), limit!(STEP)).unwrap_or_default()
            };
            if changes.is_empty() {
                break;
            }
            changes.iter().for_each(|change| since.observe(change));
            after = upto;
        }
        since.after()
    }

    /// Returns the highest revision whose timestamp is earlier than `wall_ms`, or 0 if no retained
    /// change is that old. Timestamps do not always increase with revisions, because wall clocks
    /// may go back.
    pub async fn last_revision_before(&self, wall_ms: u64) -> Revision {
        let mut before = next(self.cache().lock().newest());
        loop {
            // Lock the cache only briefly each time, because applying log entries needs it too.
            let (floor, (changes, downto)) = {
                let cache = self.cache().lock();
                (cache.floor(), cache.before(before, limit!(STEP)))
            };
            let found = changes.iter().find(|change| change.at.stamp.wall_ms < wall_ms);
            if let Some(found) = found {
                return found.at.revision;
            }
            if downto <= floor {
                let read = move |history: &History| history.last_revision_before(wall_ms);
                return self.read_history(read).await.flatten().unwrap_or_default().min(floor);
            }
            before = next(downto);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use roster_registry::catalog::At;
    use roster_registry::command::{AppPolicy, Stamp};
    use roster_registry::events::{
        Change, Event, EventFilter, Kind, Kinds, Reason, WatchCacheLimits,
    };
    use roster_registry::version::Version;
    use roster_storage::history::HistoryLimits;
    use roster_storage::version::Observer;
    use tokio::runtime::Handle;
    use tokio_util::sync::CancellationToken;

    use roster_storage::volume::{FileSystem, Volume};

    use super::*;
    use crate::config::WatchLimits;
    use crate::watch::Watches;

    fn volume() -> Arc<dyn Volume> {
        Arc::new(FileSystem)
    }

    fn change(revision: u64, minute: u64) -> Arc<Change> {
        let stamp = Stamp { cluster_ms: revision, wall_ms: minute * 60_000 };
        let at = At { revision: Revision(revision), term: 1, stamp };
        let app = "pay".parse().expect("a name");
        let put = Event::AppPut { app, policy: AppPolicy::default(), created: true };
        Arc::new(Change::new(at, vec![put]))
    }

    /// `MINUTES` has the timestamp of each revision. Revisions 4 and 5 come from a leader whose
    /// clock is five minutes behind.
    #[tokio::test]
    async fn later_changes_are_found_although_their_leaders_clock_is_behind() {
        const MINUTES: [u64; 7] = [10, 11, 12, 8, 9, 14, 15];
        let temp_dir = tempfile::tempdir().expect("a directory");
        let cache = WatchCacheLimits { changes_max: 4, bytes_max: u64::MAX };
        let limits =
            WatchLimits { watchers_max: 1, queue_changes_max: 1, queue_bytes_max: 1, cache };
        let watches = Watches::new(limits, Handle::current(), CancellationToken::new());
        let unlimited = HistoryLimits { bytes_max: u64::MAX, age_max_ms: u64::MAX };
        watches.keep_history(&volume(), temp_dir.path(), unlimited, false, Arc::default());
        for (revision, minute) in (1..).zip(MINUTES) {
            watches.cache().lock().push(change(revision, minute));
            // The cache holds only four changes. `before_snapshot` waits until these are on disk,
            // so that none is lost when the next ones displace them.
            if revision == 4 {
                watches.all.writer().expect("a history").before_snapshot(Revision(revision)).await;
            }
        }
        for (since, after) in [(9, 0), (10, 1), (11, 2), (12, 3), (13, 3), (14, 6), (15, 7)] {
            let found = watches.all.start_revision_for_time(since * 60_000).await;
            assert_eq!(found, Revision(after), "changes since minute {since}");
        }
        watches.stop().await;
    }

    /// Creates watches that start after `revision`, with almost no capacity for ordinary changes in
    /// memory or on disk.
    fn cramped(data: &Path, revision: u64) -> Watches {
        let cache = WatchCacheLimits { changes_max: 1, bytes_max: u64::MAX };
        let limits =
            WatchLimits { watchers_max: 1, queue_changes_max: 1, queue_bytes_max: 1, cache };
        let watches = Watches::new(limits, Handle::current(), CancellationToken::new());
        watches.begin(Revision(revision));
        watches.keep_history(
            &volume(),
            data,
            HistoryLimits { bytes_max: 1, age_max_ms: u64::MAX },
            false,
            Arc::default(),
        );
        watches
    }

    /// Lists the changes with administrative events up to a revision, oldest first.
    async fn administrative(watches: &Watches, upto: Revision) -> Vec<Arc<Change>> {
        let kinds = Kinds::from(Kind::Token);
        let interest = EventFilter { kinds, ..EventFilter::default() };
        let mut query =
            HistoryQuery { interest, after: Revision(0), upto, newest_first: false, count: 10 };
        let mut changes = Vec::new();
        while query.after < upto {
            let page = watches.trail(kinds).query_history(query.clone()).await;
            changes.extend(page.changes);
            query.after = page.reached;
        }
        changes
    }

    #[tokio::test]
    async fn a_flood_of_ordinary_changes_erases_no_administrative_one() {
        let data = tempfile::tempdir().expect("a directory");
        let watches = cramped(data.path(), 1);
        let name = "ci".parse().expect("a name");
        let revoked = Event::TokenDeleted { name, reason: Reason::Operator };
        let by = Some("ops".parse().expect("a name"));
        let revoked = Arc::new(Change::new(change(2, 10).at, vec![revoked]).requested_by(by));
        // One batch, so that the cache drops the first change before any writer can copy it.
        let flood = (3..=100).map(|revision| change(revision, 20));
        let batch: Vec<_> = std::iter::once(revoked.clone()).chain(flood).collect();
        let last = Revision(100);
        watches.applied(&Arc::new(Version::new(Default::default(), last)), &batch);
        let expected = [revoked];
        assert_eq!(administrative(&watches, last).await, expected);

        watches.before_snapshot(last).await;
        watches.stop().await;
        let restarted = cramped(data.path(), last.0);
        assert_eq!(administrative(&restarted, last).await, expected);
        let trail = restarted.trail(Kind::Token.into());
        assert_eq!(trail.covered_ranges().await, [(Revision(2), last)]);
        assert_eq!(trail.last_revision_before(15 * 60_000).await, Revision(2));
        restarted.stop().await;
    }

    /// Revisions 1 to 3 are on disk, 4 to 10 were replaced by a snapshot, 11 and 12 are on disk and
    /// 13 is in the watch cache.
    #[tokio::test]
    async fn a_cursor_stops_at_a_gap_in_both_directions_and_says_where_it_ends() {
        let data = tempfile::tempdir().expect("a directory");
        let cache = WatchCacheLimits { changes_max: 1, bytes_max: u64::MAX };
        let trail = Trail::new(cache, Handle::current(), CancellationToken::new());
        let unlimited = HistoryLimits { bytes_max: u64::MAX, age_max_ms: u64::MAX };
        Trail::keep_histories(
            volume(),
            data.path().join("history"),
            &[(&trail, unlimited)],
            false,
            Arc::default(),
        );
        let writer = trail.writer().expect("it keeps a history");
        for revision in [1, 2, 3, 11, 12, 13] {
            if revision == 11 {
                trail.cache().lock().reset_to(Revision(10));
            }
            trail.cache().lock().push(change(revision, 0));
            writer.before_snapshot(Revision(revision)).await;
        }
        let changes = |revisions: &[u64]| {
            Step::Changes(revisions.iter().map(|revision| change(*revision, 0)).collect())
        };
        let interest = EventFilter { kinds: Kinds::by_default(), ..EventFilter::default() };
        let mut cursor = Cursor { position: Revision(0), interest: interest.into(), count: 10 };
        assert!(!cursor.has_all_ahead(&trail).await);
        assert_eq!(cursor.forwards(&trail).await, changes(&[1, 2, 3]));
        assert_eq!(cursor.forwards(&trail).await, Step::Missing { continue_at: Revision(10) });
        assert_eq!(cursor.position, Revision(3));
        cursor.position = Revision(10);
        assert!(cursor.has_all_ahead(&trail).await);
        assert_eq!(cursor.forwards(&trail).await, changes(&[11, 12, 13]));
        assert_eq!(cursor.backwards(&trail).await, changes(&[13]));
        assert_eq!(cursor.backwards(&trail).await, changes(&[12, 11]));
        assert_eq!(cursor.backwards(&trail).await, Step::Missing { continue_at: Revision(3) });
        assert_eq!(cursor.position, Revision(10));
        writer.stop().await;
    }

    #[tokio::test]
    async fn a_reader_does_not_wait_for_a_history_without_changes() {
        let data = tempfile::tempdir().expect("a directory");
        let watches = cramped(data.path(), 50);
        watches.before_snapshot(Revision(50)).await;
        assert!(administrative(&watches, Revision(50)).await.is_empty());
        watches.stop().await;
    }
}
