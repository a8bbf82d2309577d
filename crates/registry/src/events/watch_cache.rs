//! The watch cache: the newest changes in memory, by revision. Watchers read from it, and so does
//! the writer of the event history.

use std::collections::VecDeque;
use std::sync::Arc;

use roster_probes::limit;

use super::Change;
use crate::names::Revision;

/// The maximum size in bytes of the changes that one read returns, unless a single change is
/// larger. A slow reader keeps those changes in memory after the cache has dropped them, and this
/// limit bounds that memory.
const READ_BYTES_MAX: u64 = 4 << 20;

/// [`WatchCache::release`] shrinks the cache to `1 / RELEASED_PARTS` of its size limit. The
/// remaining capacity absorbs bursts of changes until they have been written to the event history.
const RELEASED_PARTS: u64 = 8;

/// The limits of the [`WatchCache`], which keeps recent changes in memory. If either limit is
/// exceeded, the cache drops its oldest changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchCacheLimits {
    pub changes_max: usize,
    /// The limit on the changes' estimated memory use in bytes, including their serialized form.
    pub bytes_max: u64,
}

/// The error returned when a reader asks for changes that the cache has already dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compacted {
    /// The cache has all changes after this revision.
    pub floor: Revision,
}

/// An in-memory cache of the most recent changes, for watches. Contains every change after the
/// revision [`Self::floor`] up to [`Self::newest`]. Log entries that changed nothing are not
/// stored.
#[derive(Debug)]
pub struct WatchCache {
    floor: Revision,
    newest: Revision,
    changes: VecDeque<Arc<Change>>,
    bytes: u64,
    limits: WatchCacheLimits,
}

impl WatchCache {
    /// Creates an empty cache for the changes that come after `revision`.
    pub fn starting_after(revision: Revision, limits: WatchCacheLimits) -> Self {
        Self { floor: revision, newest: revision, changes: VecDeque::new(), bytes: 0, limits }
    }

    /// The revision after which the cache has all changes.
    pub fn floor(&self) -> Revision {
        self.floor
    }

    /// The revision of the newest log entry that the cache has seen, even if that entry changed
    /// nothing.
    pub fn newest(&self) -> Revision {
        self.newest
    }

    /// The number of changes in the cache.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// The approximate memory use in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds the next change. Its revision must be higher than all previous ones.
    pub fn push(&mut self, change: Arc<Change>) {
        debug_assert!(change.at.revision > self.newest, "revisions must increase");
        self.newest = change.at.revision;
        if change.events.is_empty() {
            return;
        }
        self.bytes += change.bytes();
        self.changes.push_back(change);
        self.shrink(self.limits.bytes_max, self.newest);
    }

    /// Frees memory by dropping the oldest changes until the cache is at an eighth of its size
    /// limit. Only drops changes up to the revision `stored`, because readers can still get those
    /// from the event history on disk.
    pub fn release(&mut self, stored: Revision) {
        self.shrink(self.limits.bytes_max / RELEASED_PARTS, stored);
    }

    /// Drops the oldest changes until the cache fits its limits. Never drops a change newer than
    /// the revision `upto`.
    fn shrink(&mut self, bytes_max: u64, upto: Revision) {
        // Keep the newest change, however large it is, since no watcher has read it yet.
        while self.changes.len() > 1
            && (self.changes.len() > self.limits.changes_max || self.bytes > bytes_max)
            && let Some(oldest) = self.changes.pop_front_if(|oldest| oldest.at.revision <= upto)
        {
            self.bytes -= oldest.bytes();
            self.floor = oldest.at.revision;
        }
    }

    /// Advances [`Self::newest`] to `revision`, for log entries that had no events.
    pub fn advance_to(&mut self, revision: Revision) {
        self.newest = self.newest.max(revision);
    }

    /// Clears the cache, so that it will hold only changes after `revision`. Called when the state
    /// has been loaded from a snapshot, because the changes that led to that state are unknown.
    pub fn reset_to(&mut self, revision: Revision) {
        *self = Self::starting_after(revision, self.limits);
    }

    /// Returns at most `count` changes after `revision`, oldest first. Also returns the revision
    /// that the read has reached. Pass that revision to the next call to continue.
    pub fn after(
        &self,
        revision: Revision,
        count: usize,
    ) -> Result<(Vec<Arc<Change>>, Revision), Compacted> {
        if revision < self.floor {
            return Err(Compacted { floor: self.floor });
        }
        let from = self.changes.partition_point(|change| change.at.revision <= revision);
        let changes = take_limited(self.changes.range(from..), count);
        let complete = from + changes.len() == self.changes.len();
        let upto = match changes.last() {
            Some(last) if !complete => last.at.revision,
            Some(_) | None => self.newest.max(revision),
        };
        Ok((changes, upto))
    }

    /// Returns up to `count` changes that are older than `revision`, newest first.
    ///
    /// The second return value is a lower bound. The list contains every change that is newer than
    /// this bound and older than `revision`.
    pub fn before(&self, revision: Revision, count: usize) -> (Vec<Arc<Change>>, Revision) {
        let end = self.changes.partition_point(|change| change.at.revision < revision);
        let changes = take_limited(self.changes.range(..end).rev(), count);
        let downto = match changes.last() {
            Some(last) if changes.len() < end => Revision(last.at.revision.0 - 1),
            Some(_) | None => self.floor,
        };
        (changes, downto)
    }
}

/// Collects changes until there are `count` of them or their total size would exceed
/// [`READ_BYTES_MAX`]. The first change is exempt from the size limit.
fn take_limited<'a>(
    changes: impl Iterator<Item = &'a Arc<Change>>,
    count: usize,
) -> Vec<Arc<Change>> {
    let mut bytes = 0;
    let fits = |change: &&Arc<Change>| {
        let first = bytes == 0;
        bytes += change.bytes();
        first || bytes <= limit!(READ_BYTES_MAX)
    };
    changes.take(count).take_while(fits).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::At;
    use crate::command::AppPolicy;
    use crate::events::Event;
    use crate::names::AppName;

    fn change(revision: u64) -> Arc<Change> {
        let app = AppName::new("pay").expect("a name");
        let at = At { revision: Revision(revision), ..At::default() };
        Arc::new(Change::new(
            at,
            vec![Event::AppPut { app, policy: AppPolicy::default(), created: true }],
        ))
    }

    fn without_events(revision: u64) -> Arc<Change> {
        Arc::new(Change::new(change(revision).at, Vec::new()))
    }

    fn cache_of(changes_max: usize) -> WatchCache {
        let limits = WatchCacheLimits { changes_max, bytes_max: u64::MAX };
        WatchCache::starting_after(Revision(10), limits)
    }

    fn revisions(changes: &[Arc<Change>]) -> Vec<u64> {
        changes.iter().map(|change| change.at.revision.0).collect()
    }

    #[test]
    fn changes_after_a_revision_are_read_in_order_and_in_pieces() {
        let mut cache = cache_of(10);
        for revision in [12, 13, 17] {
            cache.push(change(revision));
        }
        cache.push(without_events(20));
        let (changes, upto) = cache.after(Revision(10), 2).expect("cached");
        assert_eq!((revisions(&changes), upto), (vec![12, 13], Revision(13)));
        let (changes, upto) = cache.after(Revision(13), 2).expect("cached");
        assert_eq!((revisions(&changes), upto), (vec![17], Revision(20)));
        let (changes, upto) = cache.after(Revision(99), 2).expect("cached");
        assert_eq!((revisions(&changes), upto), (vec![], Revision(99)));
    }

    #[test]
    fn reading_dropped_changes_fails() {
        let mut cache = cache_of(2);
        for revision in [11, 12, 13, 14] {
            cache.push(change(revision));
        }
        assert_eq!(cache.after(Revision(11), 9), Err(Compacted { floor: Revision(12) }));
        assert_eq!(revisions(&cache.after(Revision(12), 9).expect("cached").0), vec![13, 14]);
        cache.reset_to(Revision(30));
        assert_eq!(cache.after(Revision(29), 9), Err(Compacted { floor: Revision(30) }));
        assert_eq!(cache.after(Revision(30), 9), Ok((vec![], Revision(30))));
    }

    #[test]
    fn only_stored_changes_are_released_and_the_newest_stay() {
        let limits = WatchCacheLimits { changes_max: 100, bytes_max: 16 * change(0).bytes() };
        let mut cache = WatchCache::starting_after(Revision(10), limits);
        (11..=20).for_each(|revision| cache.push(change(revision)));
        cache.release(Revision(14));
        assert_eq!(cache.floor(), Revision(14));
        cache.release(Revision(20));
        assert_eq!(cache.floor(), Revision(18));
        assert_eq!(revisions(&cache.after(Revision(18), 9).expect("cached").0), vec![19, 20]);
    }

    #[test]
    fn the_oldest_changes_are_dropped_beyond_the_size_limit() {
        let limits = WatchCacheLimits { changes_max: 100, bytes_max: 2_000 };
        let mut cache = WatchCache::starting_after(Revision(0), limits);
        for revision in 1..=100 {
            cache.push(change(revision));
        }
        assert!(cache.floor() >= Revision(95), "{:?}", cache.floor());
        assert!(cache.after(cache.floor(), 100).is_ok_and(|(changes, _)| !changes.is_empty()));
    }

    #[test]
    fn a_change_larger_than_the_cache_is_retained_until_the_next_one() {
        let limits = WatchCacheLimits { changes_max: 100, bytes_max: 1 };
        let mut cache = WatchCache::starting_after(Revision(0), limits);
        cache.push(change(1));
        assert_eq!(revisions(&cache.after(Revision(0), 9).expect("cached").0), vec![1]);
        cache.push(change(2));
        assert_eq!(cache.after(Revision(0), 9), Err(Compacted { floor: Revision(1) }));
        assert_eq!(revisions(&cache.after(Revision(1), 9).expect("cached").0), vec![2]);
    }

    #[test]
    fn changes_before_a_revision_are_read_newest_first_in_pieces() {
        let mut cache = cache_of(3);
        for revision in [11, 12, 13, 14] {
            cache.push(change(revision));
        }
        let (changes, downto) = cache.before(Revision(14), 1);
        assert_eq!((revisions(&changes), downto), (vec![13], Revision(12)));
        let (changes, downto) = cache.before(Revision(13), 9);
        assert_eq!((revisions(&changes), downto), (vec![12], Revision(11)));
    }
}
