//! Decides on which keys a ring member may start work. Pure logic, without sockets and clocks.
//!
//! A worker may start work on a key once no other worker is still busy with it. Each version of the
//! ring has a number, its epoch. The worker looks for the first epoch since which it has owned the
//! key without interruption. Work may start once this epoch is stable, which means that all workers
//! have acknowledged it, and so have stopped their work on the key. To find the epoch, the worker
//! keeps all versions of the ring since the newest stable one.

use std::collections::VecDeque;
use std::sync::Arc;

use roster_registry::names::{Incarnation, Revision};
use roster_registry::ring::View;

/// Maximum number of versions of the ring to keep. The limit is reached only if another worker
/// fails to acknowledge new versions for a long time. Dropping the oldest version may delay the
/// start of work, but never lets work start too early.
const VIEWS_MAX: usize = 256;

/// The recent versions of the ring that a worker has seen. They determine on which keys it may
/// start work.
#[derive(Clone, Debug)]
pub(super) struct RingHandover {
    id: Arc<str>,
    /// Identifies the worker's registration. After a new registration, it may own other keys.
    incarnation: Incarnation,
    /// Versions of the ring, oldest first: the newest one that all workers have acknowledged, if
    /// this worker has read it, and all later ones.
    views: VecDeque<Arc<View>>,
    stable_epoch: Revision,
}

impl RingHandover {
    /// Starts with the ring `view`. Call this only while the worker has no work in progress. No
    /// work may start until all workers have acknowledged this version of the ring, even on keys
    /// that this worker owned before.
    pub fn new(id: &str, incarnation: Incarnation, view: Arc<View>) -> Self {
        Self {
            id: id.into(),
            incarnation,
            views: VecDeque::from([view]),
            stable_epoch: Revision(0),
        }
    }

    /// Returns the worker's registration under which these ring versions were read.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Returns the newest ring.
    pub fn newest(&self) -> Option<&Arc<View>> {
        self.views.back()
    }

    /// Returns the newest ring version (epoch) that all workers have acknowledged; 0 if none is
    /// known.
    pub fn stable_epoch(&self) -> Revision {
        self.stable_epoch
    }

    /// Adds a newer ring. From now on, no work starts on keys that this ring assigns to others.
    pub fn add_ring(&mut self, view: Arc<View>) {
        self.views.push_back(view);
        if self.views.len() > VIEWS_MAX {
            self.views.pop_front();
        }
        self.prune_rings();
    }

    /// Records that all workers have acknowledged the ring version `epoch`. Returns whether it is
    /// newer than the last one recorded.
    pub fn record_stable_epoch(&mut self, epoch: Revision) -> bool {
        let is_newer = epoch > self.stable_epoch;
        self.stable_epoch = self.stable_epoch.max(epoch);
        self.prune_rings();
        is_newer
    }

    fn prune_rings(&mut self) {
        while self.views.get(1).is_some_and(|view| view.epoch() <= self.stable_epoch) {
            self.views.pop_front();
        }
    }

    /// Returns whether the worker owns the key and no other worker is still busy with it.
    pub fn may_start(&self, key: &[u8]) -> bool {
        let owned = |view: &&Arc<View>| view.owner(key) == Some(&*self.id);
        let since = self.views.iter().rev().take_while(owned).last();
        since.is_some_and(|view| view.epoch() <= self.stable_epoch)
    }
}

#[cfg(test)]
mod tests {
    use roster_registry::ring::Description;

    use super::*;

    /// A ring in which one worker owns every key.
    fn owned_by(id: &str, epoch: u64) -> Arc<View> {
        let description = Description {
            v: 1,
            kind: "jump-probe-1".into(),
            group: "a".into(),
            epoch: Revision(epoch),
            seed: 0,
            replicas: 1,
            workers: vec![(id.into(), 1)],
            slots: vec![0],
        };
        Arc::new(View::try_from(description).expect("a ring"))
    }

    #[test]
    fn work_under_the_first_ring_starts_once_its_epoch_is_stable() {
        let mut handover = RingHandover::new("me", Incarnation(4), owned_by("me", 5));
        assert!(!handover.may_start(b"key"));
        handover.record_stable_epoch(Revision(4));
        assert!(!handover.may_start(b"key"), "other workers may still be busy");
        handover.record_stable_epoch(Revision(5));
        assert!(handover.may_start(b"key"));
    }

    #[test]
    fn work_on_a_kept_key_may_start_before_the_new_epoch_is_stable() {
        let mut handover = RingHandover::new("me", Incarnation(4), owned_by("me", 5));
        handover.record_stable_epoch(Revision(5));
        handover.add_ring(owned_by("me", 6));
        assert!(handover.may_start(b"key"));
    }

    #[test]
    fn a_key_lost_in_between_needs_a_stable_epoch_again() {
        let mut handover = RingHandover::new("me", Incarnation(4), owned_by("me", 5));
        handover.record_stable_epoch(Revision(5));
        handover.add_ring(owned_by("other", 6));
        assert!(!handover.may_start(b"key"));
        handover.add_ring(owned_by("me", 7));
        assert!(!handover.may_start(b"key"), "the other worker may still be busy");
        handover.record_stable_epoch(Revision(6));
        assert!(!handover.may_start(b"key"), "the other worker may have started under epoch 6");
        handover.record_stable_epoch(Revision(7));
        assert!(handover.may_start(b"key"));
        assert_eq!(handover.views.len(), 1, "rings before the stable one are dropped");
    }
}
