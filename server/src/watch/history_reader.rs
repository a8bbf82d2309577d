//! Reads past changes: recent ones from memory (the watch cache), older ones from the history on
//! disk. Skips revisions that this node does not keep; [`Trail::covered_ranges`] lists those that
//! it keeps.

use std::sync::Arc;
use std::time::Duration;

use roster_api::registry::{HistoryPage, HistoryQuery};
use roster_registry::events::Change;
use roster_registry::names::Revision;
use roster_storage::history::{Gap, GapReason, History, Since};
use tokio::time::sleep;

use crate::watch::trail::Trail;

/// Maximum number of changes read at a time from the in-memory cache, to hold its lock briefly.
const STEP: usize = 1_024;

/// Interval at which a query checks whether the watch cache (the recent changes in memory) has
/// reached the requested revision.
const CACHE_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum number of times that a query checks whether the in-memory cache of changes has reached
/// the requested revision. The query then goes on with what the cache has.
const CACHE_POLLS_MAX: u32 = 500;

/// Delay before a reader checks again whether changes were written to the history.
const HISTORY_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Trail {
    /// Reads one page of past changes in the requested order. Returns an empty page while the
    /// changes for it are still being written to disk; the caller then asks again.
    pub async fn query_history(&self, query: HistoryQuery) -> HistoryPage {
        self.wait_for(query.upto).await;
        let in_memory = match query.newest_first {
            true => self.backwards_in_memory(&query),
            false => self.forwards_in_memory(&query),
        };
        match in_memory {
            Ok(read) => read,
            Err(_) if query.newest_first => self.backwards(query).await,
            Err(floor) => self.forwards(query, floor).await,
        }
    }

    /// Waits, for about a second at most, until the watch cache (the recent changes in memory) has
    /// reached `revision`. Requests can see a revision in the state a moment before its change is
    /// in the cache.
    async fn wait_for(&self, revision: Revision) {
        for _ in 0..CACHE_POLLS_MAX {
            if self.cache().lock().newest() >= revision {
                return;
            }
            sleep(CACHE_POLL_INTERVAL).await;
        }
    }

    /// Reads a page from the watch cache, oldest change first. If the cache no longer has the first
    /// requested changes, the error holds the revision after which the cache begins.
    fn forwards_in_memory(&self, query: &HistoryQuery) -> Result<HistoryPage, Revision> {
        let read = self.cache().lock().after(query.after, STEP);
        let (changes, upto) = read.map_err(|compacted| compacted.floor)?;
        Ok(matching(changes, query, upto.min(query.upto)))
    }

    fn backwards_in_memory(&self, query: &HistoryQuery) -> Result<HistoryPage, Revision> {
        let (floor, (changes, downto)) = {
            let cache = self.cache().lock();
            (cache.floor(), cache.before(next(query.upto), STEP))
        };
        if query.upto <= floor {
            return Err(floor);
        }
        Ok(matching(changes, query, downto.max(query.after)))
    }

    /// Like [`Self::read_history`], but also returns `None` if the history has no changes and none
    /// are about to be written. A reader must not wait for such a history.
    async fn read_unless_empty<T: Send + 'static>(
        &self,
        read: impl FnOnce(&History) -> T + Send + 'static,
    ) -> Option<T> {
        let read = move |history: &History| {
            (history.pending_bytes() > 0 || history.newest().is_some()).then(|| read(history))
        };
        self.read_history(read).await.flatten()
    }

    async fn forwards(&self, query: HistoryQuery, floor: Revision) -> HistoryPage {
        let to_memory = floor.min(query.upto);
        let asked = query.clone();
        let read = move |history: &History| {
            let read = history.after(asked.after, &asked.interest, asked.count);
            (read, history.appended())
        };
        match self.read_unless_empty(read).await {
            Some((Ok((changes, upto)), _)) if upto > query.after => {
                matching(changes, &query, upto.min(query.upto))
            }
            // The next changes are still in the history's write buffer, for up to a second. Return
            // an empty page, so that the caller asks again.
            Some((Ok(_), appended)) if appended > Some(query.after) => {
                sleep(HISTORY_POLL_INTERVAL).await;
                matching(Vec::new(), &query, query.after)
            }
            // The history on disk ends before the cache in memory begins. This node does not have
            // the changes in between, so skip them.
            Some((Ok(_), _)) | None => matching(Vec::new(), &query, to_memory),
            Some((Err(gap), _)) => {
                matching(Vec::new(), &query, gap.upto.max(next(query.after)).min(to_memory))
            }
        }
    }

    async fn backwards(&self, query: HistoryQuery) -> HistoryPage {
        let asked = query.clone();
        let read = move |history: &History| {
            let read = history.before(next(asked.upto), &asked.interest, asked.count);
            (read, history.newest(), history.appended())
        };
        match self.read_unless_empty(read).await {
            // The next changes are still in the history's write buffer, for up to a second. Return
            // an empty page, so that the caller asks again.
            Some((Err(Gap { reason: GapReason::NotYet, .. }), newest, appended))
                if appended > newest =>
            {
                sleep(HISTORY_POLL_INTERVAL).await;
                matching(Vec::new(), &query, query.upto)
            }
            Some((Ok((changes, downto)), ..)) if downto < query.upto => {
                matching(changes, &query, downto.max(query.after))
            }
            // There are no earlier changes.
            Some((Ok(_), ..)) | None => matching(Vec::new(), &query, query.after),
            Some((Err(gap), ..)) => {
                matching(Vec::new(), &query, gap.after.max(query.after).min(query.upto))
            }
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

    /// Returns the revision after which a reader must start to get all changes made after the
    /// wall-clock time `wall_ms`. Returns 0 if even the first kept change is stamped later.
    pub async fn start_revision_for_time(&self, wall_ms: u64) -> Revision {
        let now_ms = crate::wall_ms();
        let read = move |history: &History| (history.since(wall_ms, now_ms), history.newest());
        let read = self.read_history(read).await;
        let (mut since, kept) = read.unwrap_or_else(|| (Since::new(wall_ms, now_ms), None));
        let mut after = kept.unwrap_or_default();
        while !since.is_done() {
            // Lock the cache only briefly each time, because applying log entries needs it too.
            let (changes, upto) = {
                let cache = self.cache().lock();
                cache.after(after.max(cache.floor()), STEP).unwrap_or_default()
            };
            if changes.is_empty() {
                break;
            }
            changes.iter().for_each(|change| since.observe(change));
            after = upto;
        }
        since.after()
    }

    /// Returns the highest revision whose change is stamped earlier than `wall_ms`, or 0 if no kept
    /// change is that old. Timestamps need not rise with revisions, because wall clocks may go
    /// back.
    pub async fn last_revision_before(&self, wall_ms: u64) -> Revision {
        let mut before = Revision(u64::MAX);
        loop {
            // Lock the cache only briefly each time, because applying log entries needs it too.
            let (floor, (changes, downto)) = {
                let cache = self.cache().lock();
                (cache.floor(), cache.before(before, STEP))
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

fn next(revision: Revision) -> Revision {
    Revision(revision.0.saturating_add(1))
}

/// Returns a page with the `changes` that match `query`. `changes` must hold everything
/// that this node keeps between the request's starting revision and `reached`.
fn matching(mut changes: Vec<Arc<Change>>, query: &HistoryQuery, reached: Revision) -> HistoryPage {
    changes.retain(|change| {
        let revision = change.at.revision;
        revision > query.after && revision <= query.upto && query.interest.matches_change(change)
    });
    HistoryPage { changes, reached }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use roster_registry::catalog::At;
    use roster_registry::command::{AppPolicy, Stamp};
    use roster_registry::events::{Event, EventFilter, Kind, Kinds, Reason, WatchCacheLimits};
    use roster_storage::history::HistoryLimits;
    use roster_storage::raft_types::LogId;
    use roster_storage::version::{Observer, Version};
    use tokio::runtime::Handle;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::watch::{WatchLimits, Watches};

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
        let temp_dir = tempfile::tempdir().expect("a folder");
        let cache = WatchCacheLimits { changes_max: 4, bytes_max: u64::MAX };
        let limits =
            WatchLimits { watchers_max: 1, queue_changes_max: 1, queue_bytes_max: 1, cache };
        let watches = Watches::new(limits, Handle::current(), CancellationToken::new());
        let unlimited = HistoryLimits { bytes_max: u64::MAX, age_max_ms: u64::MAX };
        watches.keep_history(temp_dir.path(), unlimited);
        for (revision, minute) in (1..).zip(MINUTES) {
            watches.cache().lock().push(change(revision, minute));
            // The cache holds only four changes. `before_snapshot` waits until these are on disk,
            // so that none is lost when the next ones displace them.
            if revision == 4 {
                watches.before_snapshot(Revision(revision));
            }
        }
        for (since, after) in [(9, 0), (10, 1), (11, 2), (12, 3), (13, 3), (14, 6), (15, 7)] {
            let found = watches.all.start_revision_for_time(since * 60_000).await;
            assert_eq!(found, Revision(after), "changes since minute {since}");
        }
        watches.stop();
    }

    /// Starts after `revision`, with next to no room for ordinary changes in memory and on disk.
    fn cramped(data: &Path, revision: u64) -> Watches {
        let cache = WatchCacheLimits { changes_max: 1, bytes_max: u64::MAX };
        let limits =
            WatchLimits { watchers_max: 1, queue_changes_max: 1, queue_bytes_max: 1, cache };
        let watches = Watches::new(limits, Handle::current(), CancellationToken::new());
        watches.begin(Revision(revision));
        watches.keep_history(data, HistoryLimits { bytes_max: 1, age_max_ms: u64::MAX });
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
        let data = tempfile::tempdir().expect("a folder");
        let watches = cramped(data.path(), 1);
        let name = "ci".parse().expect("a name");
        let revoked = Event::TokenDeleted { name, reason: Reason::Operator };
        let by = Some("ops".parse().expect("a name"));
        let revoked = Arc::new(Change::new(change(2, 10).at, vec![revoked]).requested_by(by));
        // One batch, so that the cache drops the first change before any writer can copy it.
        let flood = (3..=100).map(|revision| change(revision, 20));
        let batch: Vec<_> = std::iter::once(revoked.clone()).chain(flood).collect();
        let last = Revision(100);
        let applied = Some(LogId::new_term_index(1, last.0));
        watches.applied(&Arc::new(Version { applied, ..Version::default() }), &batch);
        let expected = [revoked];
        assert_eq!(administrative(&watches, last).await, expected);

        watches.before_snapshot(last);
        watches.stop();
        let restarted = cramped(data.path(), last.0);
        assert_eq!(administrative(&restarted, last).await, expected);
        let trail = restarted.trail(Kind::Token.into());
        assert_eq!(trail.covered_ranges().await, [(Revision(2), last)]);
        assert_eq!(trail.last_revision_before(15 * 60_000).await, Revision(2));
        restarted.stop();
    }

    #[tokio::test]
    async fn a_reader_does_not_wait_for_a_history_without_changes() {
        let data = tempfile::tempdir().expect("a folder");
        let watches = cramped(data.path(), 50);
        watches.before_snapshot(Revision(50));
        assert!(administrative(&watches, Revision(50)).await.is_empty());
        watches.stop();
    }
}
