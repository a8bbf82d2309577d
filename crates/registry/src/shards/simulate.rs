//! Dry runs for a shard set: computes which shards would move if workers joined or left, and which
//! workers to stop first when scaling down.

use std::collections::BTreeSet;

use super::{Changed, Departure, Shard, ShardTable, Surplus, Worker};
use crate::names::{InstanceId, ShardId};

/// The result of a dry run that shows how shards would move if the set of workers changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Simulation {
    /// The moves, sorted by shard id.
    pub moves: Vec<Move>,
    /// The number of shards that would move purely for load balancing. Counts shards that are taken
    /// from available workers, but not the shards of workers that leave.
    pub voluntary: usize,
    /// The minimum number of load-balancing moves needed to spread the shards as evenly as the
    /// simulated assignment does, or 0 if that is not known. This is a lower bound for the
    /// `voluntary` field.
    pub fewest: usize,
    /// The number of shards of each worker before and after the change, sorted by worker id.
    pub loads: Vec<LoadChange>,
}

/// A shard that would move to another worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub shard: ShardId,
    pub from: Option<InstanceId>,
    pub to: Option<InstanceId>,
}

/// The number of a worker's shards before and after the change. A shard that is being handed over
/// counts for its new worker. `before` is 0 for a worker that joins, and `after` is 0 for one that
/// leaves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadChange {
    pub worker: InstanceId,
    pub before: usize,
    pub after: usize,
    /// The sums of the costs of these shards, in thousandths.
    pub cost_before: u64,
    pub cost_after: u64,
}

impl ShardTable {
    /// Computes which shards the next rebalance would move after removing the workers listed in
    /// `leave` and adding those listed in `join`. The result includes moves that the rebalance
    /// would make anyway. Pending handovers are treated as complete. Listing an existing worker in
    /// `join` changes its properties.
    pub fn simulate(
        &self,
        join: &[(InstanceId, Worker)],
        leave: &[InstanceId],
        elsewhere: &Surplus,
    ) -> Simulation {
        let at = self.epoch();
        let mut after = self.clone();
        // Without a time, no timer fires, and no shard waits for a worker that leaves.
        after.time_ms = None;
        for worker in leave {
            after.remove_worker(at, worker, Departure::Left);
        }
        for (id, worker) in join {
            after.put_worker(id, worker.clone());
        }
        let replanned = after.replanned(elsewhere);
        after.rebalance(at, elsewhere);
        let moves = after.take_changes().into_iter().filter_map(moved).collect();
        Simulation {
            moves,
            voluntary: replanned.voluntary,
            fewest: replanned.fewest,
            loads: load_changes(self, &after),
        }
    }

    /// Returns the `count` workers to stop when scaling down. Unavailable workers are chosen first,
    /// followed by the workers with the least load. Shards are counted as if all pending
    /// handovers had completed. Ties are broken by worker id.
    pub fn victims(&self, count: usize) -> Vec<InstanceId> {
        let mut workers: Vec<(bool, u64, &InstanceId)> = self
            .workers()
            .map(|(id, worker)| (worker.available, self.planned_load(id), id))
            .collect();
        workers.sort_unstable();
        workers.into_iter().take(count).map(|(_, _, id)| id.clone()).collect()
    }
}

fn moved(changed: Changed) -> Option<Move> {
    let planned = |record: &Option<Shard>| record.as_ref().and_then(Shard::planned).cloned();
    let from = planned(&changed.before);
    let to = planned(&changed.now);
    (from != to).then_some(Move { shard: changed.shard, from, to })
}

fn load_changes(before: &ShardTable, after: &ShardTable) -> Vec<LoadChange> {
    let workers: BTreeSet<&InstanceId> =
        before.workers().chain(after.workers()).map(|(id, _)| id).collect();
    workers
        .into_iter()
        .map(|id| LoadChange {
            worker: id.clone(),
            before: before.load(id),
            after: after.load(id),
            cost_before: before.planned_load(id),
            cost_after: after.planned_load(id),
        })
        .collect()
}
