//! Indexes over a shard set's records, so that no operation has to scan all records.

use imbl::{OrdMap, OrdSet};

use super::Shard;
use super::plan::PlanKey;
use crate::names::{InstanceId, ShardId};

/// The shards of a shard set, grouped by worker and by state.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Index {
    by_worker: OrdMap<InstanceId, WorkerShards>,
    /// Unassigned shards.
    pub(super) unassigned: OrdSet<PlanKey>,
    /// The ids of shards that have been deleted, but that their workers have not released yet.
    pub(super) deleted: OrdSet<ShardId>,
    /// The number of shards that wait for a handover from their holder to another worker.
    pub(super) pending: usize,
}

/// The shards of one worker.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct WorkerShards {
    /// Shards that this worker holds and that are not planned to move.
    pub(super) retained: OrdSet<PlanKey>,
    /// Shards that this worker holds and must hand over to another worker.
    pub(super) leaving: OrdSet<PlanKey>,
    /// Shards that this worker holds and must release because they have been deleted.
    pub(super) deleted: OrdSet<PlanKey>,
    /// Shards that another worker holds and must hand over to this worker.
    pub(super) incoming: OrdSet<PlanKey>,
}

impl WorkerShards {
    fn is_empty(&self) -> bool {
        self.retained.is_empty()
            && self.leaving.is_empty()
            && self.deleted.is_empty()
            && self.incoming.is_empty()
    }

    /// Returns the field (`deleted`, `leaving` or `retained`) that matches the state of a shard
    /// that this worker holds.
    fn set_for(&mut self, shard: &Shard) -> &mut OrdSet<PlanKey> {
        if shard.deleted {
            &mut self.deleted
        } else if shard.next.is_some() {
            &mut self.leaving
        } else {
            &mut self.retained
        }
    }

    /// Returns the number of shards that the worker holds. This includes shards that have been
    /// deleted but that the worker has not released yet.
    pub(super) fn held_count(&self) -> usize {
        self.retained.len() + self.leaving.len() + self.deleted.len()
    }

    /// Returns the number of shards that the worker holds, not counting deleted shards.
    pub(super) fn load(&self) -> usize {
        self.retained.len() + self.leaving.len()
    }

    /// The number of shards that the worker will have once pending handovers are done.
    pub(super) fn planned(&self) -> usize {
        self.retained.len() + self.incoming.len()
    }
}

impl Index {
    pub(super) fn worker_shards(&self, worker: &InstanceId) -> Option<&WorkerShards> {
        self.by_worker.get(worker)
    }

    /// All shards that a worker holds, in no particular order.
    pub(super) fn held_by(&self, worker: &InstanceId) -> impl Iterator<Item = &PlanKey> {
        let worker_shards = self.by_worker.get(worker).into_iter();
        worker_shards.flat_map(|own| own.retained.iter().chain(&own.leaving).chain(&own.deleted))
    }

    pub(super) fn insert(&mut self, key: &PlanKey, shard: &Shard) {
        match &shard.holder {
            None => {
                self.unassigned.insert(key.clone());
            }
            Some(holder) => {
                let worker_shards = self.by_worker.entry(holder.clone()).or_default();
                worker_shards.set_for(shard).insert(key.clone());
            }
        }
        if let Some(next) = &shard.next {
            self.by_worker.entry(next.clone()).or_default().incoming.insert(key.clone());
            self.pending += 1;
        }
        if shard.deleted {
            self.deleted.insert(key.id.clone());
        }
    }

    pub(super) fn remove(&mut self, key: &PlanKey, shard: &Shard) {
        match &shard.holder {
            None => {
                self.unassigned.remove(key);
            }
            Some(holder) => self.change_worker_shards(holder, |worker_shards| {
                worker_shards.set_for(shard).remove(key);
            }),
        }
        if let Some(next) = &shard.next {
            self.change_worker_shards(next, |worker_shards| {
                worker_shards.incoming.remove(key);
            });
            self.pending -= 1;
        }
        if shard.deleted {
            self.deleted.remove(&key.id);
        }
    }

    fn change_worker_shards(
        &mut self,
        worker: &InstanceId,
        change: impl FnOnce(&mut WorkerShards),
    ) {
        if let Some(worker_shards) = self.by_worker.get_mut(worker) {
            change(worker_shards);
            if worker_shards.is_empty() {
                self.by_worker.remove(worker);
            }
        }
    }
}
