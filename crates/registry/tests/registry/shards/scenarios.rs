//! Scenarios that combine handovers, lost workers and deletions.

use roster_registry::names::{InstanceId, Revision, ShardId};
use roster_registry::shards::{
    Departure, RebalanceReason, Shard, ShardTable, Surplus, Traits, Worker,
};

fn id(text: &str) -> InstanceId {
    text.parse().expect("a worker id")
}

fn shard(text: &str) -> ShardId {
    text.parse().expect("a shard id")
}

/// A shard set under test: its table, and the index of the last log entry applied to it.
struct Set {
    table: ShardTable,
    at: u64,
}

impl Set {
    /// Creates a set in which worker `a` holds two shards, and one of them is about to move to
    /// worker `b`.
    fn with_a_pending_move() -> Self {
        let mut set = Self { table: ShardTable::new(0, 1), at: 0 };
        set.entry(|table, at| {
            table.put_worker(&id("a"), Worker::default());
            table.add(&shard("pay/1"), Traits::default());
            table.add(&shard("pay/2"), Traits::default());
            table.rebalance(at, &Surplus::default());
        });
        set.entry(|table, at| {
            table.put_worker(&id("b"), Worker::default());
            table.rebalance(at, &Surplus::default());
        });
        assert_eq!(set.table.counts().pending, 1);
        set
    }

    fn entry<T>(&mut self, change: impl FnOnce(&mut ShardTable, Revision) -> T) -> T {
        self.at += 1;
        let response = change(&mut self.table, Revision(self.at));
        self.table.finish(Revision(self.at));
        assert_eq!(self.table.verify(), Ok(()));
        response
    }

    fn rebalance(&mut self) -> bool {
        self.entry(|table, at| table.rebalance(at, &Surplus::default()))
    }

    /// Returns the shard that is about to move to another worker.
    fn pending(&self) -> ShardId {
        let mut moving = self.table.shards().filter(|(_, shard)| shard.next.is_some());
        moving.next().expect("a pending move").0.clone()
    }

    fn record(&self, shard: &ShardId) -> Shard {
        self.table.shard(shard).expect("the shard's record").clone()
    }
}

fn held(holder: &str, fencing_token: u64, next: Option<&str>) -> Shard {
    Shard {
        holder: Some(id(holder)),
        fencing_token: Revision(fencing_token),
        next: next.map(id),
        ..Shard::default()
    }
}

#[test]
fn a_release_hands_the_shard_over_with_a_new_fencing_token() {
    let mut set = Set::with_a_pending_move();
    let moving = set.pending();
    assert_eq!(set.record(&moving), held("a", 1, Some("b")));
    let released =
        set.entry(|table, at| table.release(at, Some(&id("a")), &moving, Revision(1), None));
    assert_eq!(released, Ok(()));
    assert_eq!(set.record(&moving), held("b", 3, None));
    assert_eq!(set.table.epoch(), Revision(3));
    assert!(!set.rebalance());
}

#[test]
fn a_release_with_a_stale_token_changes_nothing_and_returns_the_holder() {
    let mut set = Set::with_a_pending_move();
    let moving = set.pending();
    set.entry(|table, at| table.release(at, Some(&id("a")), &moving, Revision(1), None))
        .expect("it is held");
    let again =
        set.entry(|table, at| table.release(at, Some(&id("a")), &moving, Revision(1), None));
    assert_eq!(again, Err(Box::new(held("b", 3, None))));
    assert_eq!(set.record(&moving), held("b", 3, None));
    let unknown = set
        .entry(|table, at| table.release(at, Some(&id("a")), &shard("pay/9"), Revision(1), None));
    assert_eq!(unknown, Err(Box::new(Shard::default())));
}

#[test]
fn a_rebalance_does_not_affect_a_pending_handover() {
    let mut set = Set::with_a_pending_move();
    let moving = set.pending();
    assert!(!set.rebalance());
    assert_eq!(set.record(&moving), held("a", 1, Some("b")));
    assert_eq!(set.table.epoch(), Revision(2));
}

#[test]
fn a_new_worker_gets_a_pending_shard_rather_than_one_that_is_held() {
    let mut set = Set::with_a_pending_move();
    let moving = set.pending();
    set.entry(|table, at| {
        table.add(&shard("pay/3"), Traits::default());
        table.add(&shard("pay/4"), Traits::default());
        table.rebalance(at, &Surplus::default());
    });
    assert_eq!((set.table.of_worker(&id("b")).len(), set.table.load(&id("b"))), (1, 2));
    set.entry(|table, at| {
        table.put_worker(&id("c"), Worker::default());
        table.rebalance(at, &Surplus::default());
    });
    assert_eq!(set.record(&moving), held("a", 1, Some("c")));
    assert_eq!(set.table.counts().pending, 1, "no other shard moves");
}

#[test]
fn the_death_of_the_holder_completes_a_pending_handover_immediately() {
    let mut set = Set::with_a_pending_move();
    let moving = set.pending();
    set.entry(|table, at| table.remove_worker(at, &id("a"), Departure::Left));
    assert_eq!(set.record(&moving), held("b", 3, None));
    assert_eq!(
        set.table.rebalance_due(),
        Some(RebalanceReason::WorkerLeft),
        "its other shard has no holder"
    );
    assert_eq!(set.table.counts().unassigned, 1);
    assert!(set.rebalance());
    assert_eq!(set.table.of_worker(&id("b")).len(), 2);
    assert_eq!(set.table.rebalance_due(), None);
}

#[test]
fn the_death_of_the_next_holder_cancels_a_pending_handover() {
    let mut set = Set::with_a_pending_move();
    let moving = set.pending();
    set.entry(|table, at| table.remove_worker(at, &id("b"), Departure::Left));
    assert_eq!(set.record(&moving), held("a", 1, None));
    assert_eq!(
        set.table.rebalance_due(),
        Some(RebalanceReason::PlanInputChanged),
        "every shard has a holder"
    );
    assert!(!set.rebalance());
}

#[test]
fn a_release_after_a_cancelled_handover_counts_and_the_shard_is_assigned_again() {
    let mut set = Set::with_a_pending_move();
    let moving = set.pending();
    set.entry(|table, at| table.remove_worker(at, &id("b"), Departure::Left));
    let released =
        set.entry(|table, at| table.release(at, Some(&id("a")), &moving, Revision(1), None));
    assert_eq!(released, Ok(()));
    assert_eq!(set.record(&moving).holder, None);
    assert!(set.rebalance());
    assert_eq!(set.record(&moving), held("a", 5, None));
}

#[test]
fn a_duplicate_release_does_not_affect_the_new_assignment() {
    let mut set = Set::with_a_pending_move();
    let moving = set.pending();
    set.entry(|table, at| table.remove_worker(at, &id("b"), Departure::Left));
    set.entry(|table, at| table.release(at, Some(&id("a")), &moving, Revision(1), None))
        .expect("it is held");
    set.rebalance();
    let again =
        set.entry(|table, at| table.release(at, Some(&id("a")), &moving, Revision(1), None));
    assert_eq!(again, Err(Box::new(held("a", 5, None))));
    assert_eq!(set.record(&moving), held("a", 5, None));
}

#[test]
fn a_shard_deleted_during_a_handover_stays_with_its_holder_until_released() {
    let mut set = Set::with_a_pending_move();
    let moving = set.pending();
    set.entry(|table, _| table.delete(&moving));
    assert_eq!(set.record(&moving), Shard { deleted: true, ..held("a", 1, None) });
    assert_eq!(set.table.counts().shards, 1);
    assert!(set.table.deleted().eq([&moving]));
    assert!(set.table.of_worker(&id("a")).contains(&&moving), "it must see the deletion");
    set.entry(|table, at| table.release(at, Some(&id("a")), &moving, Revision(1), None))
        .expect("it is held");
    assert_eq!(set.table.shard(&moving), None);
}

#[test]
fn a_shard_restored_during_its_deletion_keeps_its_holder() {
    let mut set = Set::with_a_pending_move();
    let moving = set.pending();
    set.entry(|table, _| table.delete(&moving));
    set.entry(|table, _| table.add(&moving, Traits::default()));
    assert_eq!(set.record(&moving), held("a", 1, None), "the fencing token is the same");
    assert!(set.rebalance());
    assert_eq!(set.table.counts().pending, 1);
}

#[test]
fn a_shard_deleted_and_added_in_one_entry_changes_only_the_epoch() {
    let mut set = Set::with_a_pending_move();
    let held_shard = set.table.of_worker(&id("a"))[0].clone();
    let at = Revision(set.at + 1);
    let before = set.table.shard(&held_shard).cloned();
    set.table.delete(&held_shard);
    set.table.add(&held_shard, Traits::default());
    let changes = set.table.finish(at);
    let cancelled = before.is_some_and(|shard| shard.next.is_some());
    assert_eq!(changes.len(), usize::from(cancelled));
    assert_eq!(set.table.epoch(), at);
}

#[test]
fn a_draining_worker_keeps_its_shards_until_it_releases_them() {
    let mut set = Set::with_a_pending_move();
    set.entry(|table, at| {
        table.put_worker(&id("a"), Worker { available: false, ..Worker::default() });
        table.rebalance(at, &Surplus::default());
    });
    assert_eq!(set.table.of_worker(&id("a")).len(), 2);
    assert_eq!(set.table.share(&id("b")).incoming, 2);
    assert_eq!(set.table.load(&id("a")), 0);
    assert_eq!(set.table.imbalance(), 2, "`b` is two shards short");
}

#[test]
fn a_rebalance_is_due_after_loading_a_snapshot() {
    let set = Set::with_a_pending_move();
    assert_eq!(set.table.rebalance_due(), None);
    let mut read = ShardTable::new(0, 1);
    for (id, shard) in set.table.shards() {
        read.insert_record(id.clone(), shard.clone());
    }
    assert_eq!(read.rebalance_due(), Some(RebalanceReason::PlanInputChanged));
}

#[test]
fn without_available_workers_handovers_are_cancelled() {
    let mut set = Set::with_a_pending_move();
    set.entry(|table, at| {
        table.put_worker(&id("a"), Worker { available: false, ..Worker::default() });
        table.put_worker(&id("b"), Worker { available: false, ..Worker::default() });
        table.rebalance(at, &Surplus::default());
    });
    let counts = set.table.counts();
    assert_eq!((counts.pending, counts.assigned, counts.available_workers), (0, 2, 0));
}

#[test]
fn an_operator_can_take_a_shard_from_a_worker() {
    let mut set = Set::with_a_pending_move();
    let moving = set.pending();
    let released = set.entry(|table, at| table.release(at, None, &moving, Revision(1), None));
    assert_eq!(released, Ok(()));
    assert_eq!(set.record(&moving), held("b", 3, None));
    let unknown =
        set.entry(|table, at| table.release(at, None, &shard("pay/9"), Revision(1), None));
    assert_eq!(unknown, Err(Box::new(Shard::default())));
}

#[test]
fn a_worker_with_weight_0_counts_as_weight_1() {
    let mut set = Set::with_a_pending_move();
    set.entry(|table, at| {
        table.put_worker(&id("b"), Worker { weight: 0, ..Worker::default() });
        table.rebalance(at, &Surplus::default());
    });
    assert_eq!(set.table.load(&id("b")), 1);
}

#[test]
fn workers_that_cost_the_fewest_moves_are_stopped_first() {
    let mut set = Set::with_a_pending_move();
    set.entry(|table, at| {
        table.add(&shard("pay/3"), Traits::default());
        table.rebalance(at, &Surplus::default());
        table.put_worker(&id("c"), Worker { available: false, ..Worker::default() });
        table.put_worker(&id("d"), Worker::default());
    });
    assert_eq!(set.table.victims(3), [id("c"), id("d"), id("b")]);
    assert_eq!(set.table.victims(9).len(), 4);
}
