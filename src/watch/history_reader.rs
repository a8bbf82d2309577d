//! Reads past changes: recent ones from the watch cache, older ones from the history on disk.
//! Ranges that this node does not keep are skipped; [`Watches::covered`] reports which ranges are
//! complete.

use std::sync::Arc;
use std::time::Duration;

use roster_api::registry::{HistoryPage, Past};
use roster_registry::events::Change;
use roster_registry::names::Revision;
use roster_storage::history::{Gap, GapReason, History, Since};
use tokio::time::sleep;

use crate::watch::Watches;

/// Maximum number of changes read from the watch cache while holding its lock once.
const STEP: usize = 1_024;

/// Interval between checks whether the watch cache has caught up with the state.
const CACHE_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum number of these checks.
const CACHE_POLLS_MAX: u32 = 500;

/// Delay before a reader checks again whether changes were written to the history.
const HISTORY_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Watches {
    /// Reads one page of past changes in the requested order. The page may be empty if the next
    /// changes are about to be written to the history.
    pub async fn past(&self, past: Past) -> HistoryPage {
        self.wait_for(past.upto).await;
        let in_memory = match past.newest_first {
            true => self.backwards_in_memory(&past),
            false => self.forwards_in_memory(&past),
        };
        match in_memory {
            Ok(read) => read,
            Err(_) if past.newest_first => self.backwards(past).await,
            Err(floor) => self.forwards(past, floor).await,
        }
    }

    /// Waits, for about a second at most, until the watch cache has reached `revision`. The cache
    /// receives changes a moment after the new state is published.
    async fn wait_for(&self, revision: Revision) {
        for _ in 0..CACHE_POLLS_MAX {
            if self.log().lock().newest() >= revision {
                return;
            }
            sleep(CACHE_POLL_INTERVAL).await;
        }
    }

    /// Reads forwards from the watch cache. The error is the revision after which the cache begins.
    fn forwards_in_memory(&self, past: &Past) -> Result<HistoryPage, Revision> {
        let read = self.log().lock().after(past.after, STEP);
        let (changes, upto) = read.map_err(|forgotten| forgotten.kept_after)?;
        Ok(matching(changes, past, upto.min(past.upto)))
    }

    fn backwards_in_memory(&self, past: &Past) -> Result<HistoryPage, Revision> {
        let (floor, (changes, downto)) = {
            let log = self.log().lock();
            (log.floor(), log.before(next(past.upto), STEP))
        };
        if past.upto <= floor {
            return Err(floor);
        }
        Ok(matching(changes, past, downto.max(past.after)))
    }

    async fn forwards(&self, past: Past, floor: Revision) -> HistoryPage {
        let to_memory = floor.min(past.upto);
        let asked = past.clone();
        let read = move |history: &History| {
            let read = history.after(asked.after, &asked.interest, asked.count);
            (read, history.appended())
        };
        match self.read_history(read).await {
            Some((Ok((changes, upto)), _)) if upto > past.after => {
                matching(changes, &past, upto.min(past.upto))
            }
            // The next changes are appended to the history, but not written yet. That takes up to a
            // second.
            Some((Ok(_), appended)) if appended > Some(past.after) => {
                sleep(HISTORY_POLL_INTERVAL).await;
                matching(Vec::new(), &past, past.after)
            }
            // The history ends before the watch cache begins. The changes between them are not
            // kept.
            Some((Ok(_), _)) | None => matching(Vec::new(), &past, to_memory),
            Some((Err(gap), _)) => {
                matching(Vec::new(), &past, gap.upto.max(next(past.after)).min(to_memory))
            }
        }
    }

    async fn backwards(&self, past: Past) -> HistoryPage {
        let asked = past.clone();
        let read = move |history: &History| {
            let read = history.before(next(asked.upto), &asked.interest, asked.count);
            (read, history.newest(), history.appended())
        };
        match self.read_history(read).await {
            // The next changes are appended to the history, but not written yet. That takes up to a
            // second.
            Some((Err(Gap { reason: GapReason::NotYet, .. }), newest, appended))
                if appended > newest =>
            {
                sleep(HISTORY_POLL_INTERVAL).await;
                matching(Vec::new(), &past, past.upto)
            }
            Some((Ok((changes, downto)), ..)) if downto < past.upto => {
                matching(changes, &past, downto.max(past.after))
            }
            // There are no earlier changes.
            Some((Ok(_), ..)) | None => matching(Vec::new(), &past, past.after),
            Some((Err(gap), ..)) => {
                matching(Vec::new(), &past, gap.after.max(past.after).min(past.upto))
            }
        }
    }

    /// Returns the ranges of revisions whose changes are all kept on this node, first and last
    /// included.
    pub async fn covered(&self) -> Vec<(Revision, Revision)> {
        let mut covered = self.read_history(History::covered).await.unwrap_or_default();
        let (floor, newest) = {
            let log = self.log().lock();
            (log.floor(), log.newest())
        };
        match covered.last_mut() {
            Some(last) if last.1 >= floor => last.1 = last.1.max(newest),
            Some(_) | None if newest > floor => covered.push((next(floor), newest)),
            Some(_) | None => {}
        }
        covered
    }

    /// Returns the last revision before a wall-clock time, so that all changes since then come
    /// after it. Returns 0 if no kept change is that old.
    pub async fn revision_since(&self, wall_ms: u64) -> Revision {
        let read = move |history: &History| (history.since(wall_ms), history.newest());
        let read = self.read_history(read).await;
        let (mut since, kept) = read.unwrap_or_else(|| (Since::new(wall_ms), None));
        let mut after = kept.unwrap_or_default();
        while !since.is_over() {
            // Read in steps, because apply waits for the lock.
            let (changes, upto) = {
                let log = self.log().lock();
                log.after(after.max(log.floor()), STEP).unwrap_or_default()
            };
            if changes.is_empty() {
                break;
            }
            changes.iter().for_each(|change| since.take(change));
            after = upto;
        }
        since.after()
    }

    /// Returns the highest revision whose change is stamped earlier than `wall_ms`, or 0 if no kept
    /// change is that old. Timestamps need not rise with revisions, because wall clocks may go
    /// back.
    pub async fn revision_at(&self, wall_ms: u64) -> Revision {
        let mut before = Revision(u64::MAX);
        loop {
            // Read in steps, because apply waits for the lock.
            let (floor, (changes, downto)) = {
                let log = self.log().lock();
                (log.floor(), log.before(before, STEP))
            };
            let found = changes.iter().find(|change| change.at.stamp.wall_ms < wall_ms);
            if let Some(found) = found {
                return found.at.revision;
            }
            if downto <= floor {
                let read = move |history: &History| history.revision_at(wall_ms);
                return self.read_history(read).await.flatten().unwrap_or_default().min(floor);
            }
            before = next(downto);
        }
    }
}

fn next(revision: Revision) -> Revision {
    Revision(revision.0.saturating_add(1))
}

/// Returns a page with the `changes` that match the request `past`. `changes` must hold everything
/// that this node keeps between the request's starting revision and `reached`.
fn matching(mut changes: Vec<Arc<Change>>, past: &Past, reached: Revision) -> HistoryPage {
    changes.retain(|change| {
        let revision = change.at.revision;
        revision > past.after && revision <= past.upto && past.interest.matches_change(change)
    });
    HistoryPage { changes, reached }
}

#[cfg(test)]
mod tests {
    use roster_registry::catalog::At;
    use roster_registry::command::{AppPolicy, Stamp};
    use roster_registry::events::{Event, WatchCacheLimits};
    use roster_storage::history::HistoryLimits;
    use roster_storage::version::Observer;
    use tokio::runtime::Handle;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::watch::WatchLimits;

    fn change(revision: u64, minute: u64) -> Arc<Change> {
        let stamp = Stamp { cluster_ms: revision, wall_ms: minute * 60_000 };
        let at = At { revision: Revision(revision), term: 1, stamp };
        let app = "pay".parse().expect("a name");
        let put = Event::AppPut { app, policy: AppPolicy::default(), created: true };
        Arc::new(Change::new(at, vec![put]))
    }

    /// The clock of the second leader is five minutes behind those of the others.
    #[tokio::test]
    async fn later_changes_are_found_although_their_leaders_clock_is_behind() {
        const MINUTES: [u64; 7] = [10, 11, 12, 8, 9, 14, 15];
        let home = tempfile::tempdir().expect("a folder");
        let log = WatchCacheLimits { changes_max: 4, bytes_max: u64::MAX };
        let limits = WatchLimits { watchers_max: 1, queue_changes_max: 1, queue_bytes_max: 1, log };
        let watches = Watches::new(limits, Handle::current(), CancellationToken::new());
        let unlimited = HistoryLimits { bytes_max: u64::MAX, age_max_ms: u64::MAX };
        watches.keep_history(home.path().join("history"), unlimited);
        for (revision, minute) in (1..).zip(MINUTES) {
            watches.log().lock().push(change(revision, minute));
            // Makes sure that the first changes are in the history before the cache drops them. The
            // last changes may be in memory only.
            if revision == 4 {
                watches.before_snapshot(Revision(revision));
            }
        }
        for (since, after) in [(9, 0), (10, 1), (11, 2), (12, 3), (13, 3), (14, 6), (15, 7)] {
            let found = watches.revision_since(since * 60_000).await;
            assert_eq!(found, Revision(after), "changes since minute {since}");
        }
        watches.stop();
    }
}
