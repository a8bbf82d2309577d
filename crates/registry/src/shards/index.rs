//! Indexes over a shard set's records, so that no operation has to scan all records.

use std::ops::{AddAssign, SubAssign};

use imbl::{OrdMap, OrdSet};
use smol_str::SmolStr;

use super::crashes::CRASHES_MIN;
use super::plan::PlanKey;
use super::{Settings, Shard};
use crate::names::{InstanceId, ShardId};

/// The approximate memory of a shard's trouble and its timer, without the error, in bytes.
const TROUBLE_BYTES: usize = 192;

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
    /// The shards whose holders have not released them in time.
    pub(super) overdue: OrdSet<PlanKey>,
    pub(super) quarantined: OrdSet<PlanKey>,
    /// The shards that wait for another attempt after their workers have failed.
    pub(super) failed: OrdSet<PlanKey>,
    /// The shards that were in enough crashes for a quarantine, but are not quarantined.
    pub(super) crashing: OrdSet<PlanKey>,
    /// The number of unassigned shards that wait for their previous holder.
    pub(super) reserved: usize,
    /// The number of unassigned shards that are reserved or in a backoff.
    pub(super) withheld: usize,
    /// The number of shards for which [`Shard::is_special`] is true.
    pub(super) special: usize,
    /// The sum of [`Shard::crashes`].
    pub(super) crashes: u64,
    /// The approximate memory that the shards' [`Trouble`](super::Trouble) takes, in bytes.
    pub(super) trouble_bytes: usize,
    /// The costs of all shards except deleted ones.
    pub(super) costs: Costs,
    /// The records that will change by themselves, by [`Shard::due_ms`].
    pub(super) due: OrdSet<(u64, PlanKey)>,
}

/// The costs of some shards.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Costs {
    /// The sum of the known costs, in thousandths.
    pub(super) known: u64,
    /// The number of shards whose cost is not known.
    pub(super) unknown: u64,
}

impl Costs {
    /// Returns the sum of the costs in thousandths, with `default_cost` for each unknown one.
    pub(super) fn sum(self, default_cost: u64) -> u64 {
        self.known + self.unknown * default_cost
    }

    fn count(&mut self, shard: &Shard, sign: Sign) {
        match shard.cost {
            Some(cost) => sign.add(&mut self.known, cost.thousandths()),
            None => sign.add(&mut self.unknown, 1),
        }
    }
}

/// Whether a record enters or leaves the index.
#[derive(Clone, Copy)]
enum Sign {
    Insert,
    Remove,
}

impl Sign {
    fn add<T: AddAssign + SubAssign>(self, sum: &mut T, number: T) {
        match self {
            Self::Insert => *sum += number,
            Self::Remove => *sum -= number,
        }
    }

    fn put<T: Ord + Clone>(self, set: &mut OrdSet<T>, item: &T) {
        match self {
            Self::Insert => set.insert(item.clone()),
            Self::Remove => set.remove(item),
        };
    }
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
    /// The costs of `retained` and `incoming`, by [`Shard::zone`].
    pub(super) planned: OrdMap<SmolStr, Costs>,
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

    fn count_planned(&mut self, shard: &Shard, sign: Sign) {
        let costs = self.planned.entry(shard.zone.clone()).or_default();
        costs.count(shard, sign);
        if *costs == Costs::default() {
            self.planned.remove(&shard.zone);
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

    pub(super) fn insert(&mut self, key: &PlanKey, shard: &Shard, settings: &Settings) {
        self.count(key, shard, settings, Sign::Insert);
    }

    /// Undoes [`Self::insert`], which must have had the same arguments.
    pub(super) fn remove(&mut self, key: &PlanKey, shard: &Shard, settings: &Settings) {
        self.count(key, shard, settings, Sign::Remove);
    }

    fn count(&mut self, key: &PlanKey, shard: &Shard, settings: &Settings, sign: Sign) {
        match &shard.holder {
            None => sign.put(&mut self.unassigned, key),
            Some(holder) => self.change_worker_shards(holder, |own| {
                sign.put(own.set_for(shard), key);
                if shard.next.is_none() && !shard.deleted {
                    own.count_planned(shard, sign);
                }
            }),
        }
        if let Some(next) = &shard.next {
            self.change_worker_shards(next, |own| {
                sign.put(&mut own.incoming, key);
                own.count_planned(shard, sign);
            });
            sign.add(&mut self.pending, 1);
        }
        if shard.deleted {
            sign.put(&mut self.deleted, &key.id);
        } else {
            self.costs.count(shard, sign);
        }
        if shard.is_overdue() {
            sign.put(&mut self.overdue, key);
        }
        if let Some(due_ms) = shard.due_ms(settings) {
            sign.put(&mut self.due, &(due_ms, key.clone()));
        }
        let is_reserved = shard.reserved_for().is_some();
        let is_withheld = is_reserved || (shard.holder.is_none() && shard.backoff().is_some());
        sign.add(&mut self.reserved, is_reserved.into());
        sign.add(&mut self.withheld, is_withheld.into());
        sign.add(&mut self.special, shard.is_special().into());
        self.count_trouble(key, shard, sign);
    }

    fn count_trouble(&mut self, key: &PlanKey, shard: &Shard, sign: Sign) {
        let Some(trouble) = &shard.trouble else { return };
        match trouble.backoff {
            Some(backoff) if backoff.is_quarantine => sign.put(&mut self.quarantined, key),
            Some(_) => sign.put(&mut self.failed, key),
            None if trouble.crashes >= CRASHES_MIN => sign.put(&mut self.crashing, key),
            None => {}
        }
        sign.add(&mut self.crashes, trouble.crashes.into());
        let error_bytes = trouble.error.as_ref().map_or(0, SmolStr::len);
        sign.add(&mut self.trouble_bytes, TROUBLE_BYTES + error_bytes);
    }

    fn change_worker_shards(
        &mut self,
        worker: &InstanceId,
        change: impl FnOnce(&mut WorkerShards),
    ) {
        let worker_shards = self.by_worker.entry(worker.clone()).or_default();
        change(worker_shards);
        if worker_shards.is_empty() {
            self.by_worker.remove(worker);
        }
    }
}
