//! Shard sets: the assignment of shards to workers, and the handover from one worker to the next.
//!
//! A [`ShardTable`] is the state of one shard set: its workers and one record per shard.
//! [`ShardTable::rebalance`] computes which worker should hold each shard: by counting in the `plan`
//! module, or by costs and constraints in `balance`. It then updates only the records of the shards
//! that have to move.
//!
//! An unassigned shard is assigned immediately. If another worker still holds the shard, the new
//! worker is recorded in the shard's `next` field. The shard is handed over when the current holder
//! releases it or dies (`handover`). This ensures that two workers never hold the same shard at the
//! same time.
//!
//! The fencing token of an assignment is the log index at which the shard was assigned to the
//! worker. The token increases with each new holder. An external system can therefore use the token
//! to reject writes from former holders.
//!
//! `crashes` and `failures` keep bad shards and bad workers from harming the others. [`scaling`]
//! computes the desired number of workers.

mod balance;
mod crashes;
mod failures;
mod handover;
mod index;
mod plan;
mod ranking;
mod record;
mod reported;
pub mod scaling;
mod settings;
mod simulate;
mod surplus;

use imbl::{OrdMap, OrdSet};
use smol_str::SmolStr;

use crate::names::{InstanceId, Revision, ShardId};
pub use failures::WorkerFailure;
pub use handover::MoveError;
use handover::{Freed, cancel_handover};
use index::Index;
use plan::{Candidate, Placement, PlanKey, Replanned, replan};
use ranking::{Ranking, hash};
pub use record::{
    Backoff, Cause, Handover, Incoming, LastMove, RELEASE_OVERDUE_MS, Shard, Step, Trouble,
};
pub use reported::ReportedCosts;
pub use roster_types::shard::{Cost, CostSource, HandoverMode, from_thousandths, shard_of_key};
pub use settings::Settings;
pub use simulate::{LoadChange, Move, Simulation};
pub use surplus::Surplus;

/// A worker of a shard set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Worker {
    /// The worker's share of the shards is proportional to its weight. 0 counts as 1.
    pub weight: u16,
    /// The worker's failure domain. A shard's standbys, the workers that prepare to take it over,
    /// are spread over zones. The empty string counts as a zone, too.
    pub zone: SmolStr,
    /// False while the worker is draining, in maintenance or suspect. An unavailable worker gets no
    /// new shards. If it is draining or in maintenance, a rebalance also starts moving its shards
    /// to other workers. It keeps each shard until it releases that shard.
    pub available: bool,
    /// True while the worker's session has expired but is not evicted yet. The worker has stopped
    /// working and cannot release anything, so rebalances leave its shards alone. If it recovers,
    /// it resumes work on them.
    pub suspect: bool,
    /// The time of the worker's registration, in milliseconds since 1970.
    pub registered_at_ms: u64,
}

/// An available worker of weight 1.
impl Default for Worker {
    fn default() -> Self {
        let zone = SmolStr::default();
        Self { weight: 1, zone, available: true, suspect: false, registered_at_ms: 0 }
    }
}

/// How a worker has left its set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// The worker has deregistered, or an operator has removed it.
    Left,
    /// The worker was evicted `silent_ms` after its last heartbeat, or replaced by a new process.
    Crashed { silent_ms: u64 },
}

/// What a shard takes from its instance or from the configuration; see the fields of [`Shard`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traits {
    /// Ignored if workers report the costs.
    pub weight: Option<Cost>,
    pub zone: SmolStr,
}

/// A shard record that a log entry created, changed or removed. At least one of `before` and `now`
/// is `Some`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changed {
    pub shard: ShardId,
    /// The shard's state before the log entry was applied.
    pub before: Option<Shard>,
    /// The shard's state after the log entry was applied.
    pub now: Option<Shard>,
}

/// Shard counts by state, and worker counts, for one shard set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// All shards except deleted ones.
    pub shards: usize,
    /// Shards with a holder.
    pub assigned: usize,
    /// Number of shards that are waiting to be handed over to another worker.
    pub pending: usize,
    /// Unassigned shards: they have no holder.
    pub unassigned: usize,
    /// Number of shards that are not being processed because their worker is suspect (expired but
    /// not evicted yet).
    pub suspect: usize,
    /// Deleted shards that a worker still holds. The other shard counts exclude them.
    pub deleted: usize,
    /// Shards that go to no further worker for now, because they crash their workers.
    pub quarantined: usize,
    /// Shards that go to no further worker for now, because their workers have reported failures.
    pub failed: usize,
    /// Unassigned shards that wait for their previous holder to return.
    pub reserved: usize,
    /// Revoked shards that their holders have not released in time, including deleted ones.
    pub overdue: usize,
    /// The number of shards by which the set exceeds what its available workers may hold.
    pub over_limit: usize,
    pub workers: usize,
    /// The number of workers that are eligible to receive shards. See [`Worker::available`].
    pub available_workers: usize,
    pub suspect_workers: usize,
    /// Workers that get no shards for now, or one on trial, because they have failed.
    pub failing_workers: usize,
}

/// Shard counts by state for one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// Shards that the worker holds, including those that it has to release.
    pub held: usize,
    /// Shards that the worker holds, but that are moving to another worker or have been deleted.
    pub revoking: usize,
    /// Number of shards that will move to this worker once their current holders release them.
    pub incoming: usize,
    /// Shards that the worker will have once pending handovers are done.
    pub planned: usize,
}

/// The reason why a rebalance is due. The variants are ordered from least to most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RebalanceReason {
    /// A new worker became available. This is the least urgent reason, because the new worker may
    /// be replacing an old one that has not left yet.
    WorkerJoined,
    /// Something that affects shard placement has changed, such as the shards, the workers or the
    /// workers' weights.
    PlanInputChanged,
    /// Shards have no holder, because a worker has died or failed.
    WorkerLost,
    /// Shards have no holder, because a worker has stopped them and deregistered.
    WorkerLeft,
}

/// The state of one shard set. Clones are cheap: they share their data.
#[derive(Clone, Debug)]
pub struct ShardTable {
    seed: u64,
    copies: u8,
    epoch: Revision,
    settings: Settings,
    workers: OrdMap<InstanceId, Worker>,
    worker_failures: OrdMap<InstanceId, WorkerFailure>,
    /// The records of the shards, sorted by the hash of the shard id. A rebalance assigns shards in
    /// this order.
    shards: OrdMap<PlanKey, Shard>,
    // Indexes that are derived from the maps above.
    index: Index,
    /// The number of workers that may get shards, see [`Worker::available`].
    available: usize,
    /// The total length of the ids in `shards`.
    id_bytes: usize,
    suspects: OrdSet<InstanceId>,
    /// The previous values of shard records. A value is added each time the current log entry
    /// changes a shard. [`Self::finish`] uses these values to compute the entry's net changes. The
    /// list is empty between log entries.
    journal: Vec<(PlanKey, Option<Shard>)>,
    /// The reason why a rebalance is needed, if one is. This field is local to the node and is not
    /// replicated.
    rebalance_due: Option<RebalanceReason>,
    /// See [`Self::set_time`].
    time_ms: Option<u64>,
    wall_ms: u64,
}

/// Compares the replicated state only.
impl PartialEq for ShardTable {
    fn eq(&self, other: &Self) -> bool {
        self.seed == other.seed
            && self.copies == other.copies
            && self.epoch == other.epoch
            && self.workers == other.workers
            && self.settings == other.settings
            && self.worker_failures == other.worker_failures
            && self.shards == other.shards
    }
}

/// Creates an empty table with a hash seed of 0. The table assigns each shard to a single worker,
/// with no standby workers.
impl Default for ShardTable {
    fn default() -> Self {
        Self::new(0, 1)
    }
}

/// An inconsistency found by [`ShardTable::verify`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InconsistentTable {
    #[error("shard {shard}: {why}")]
    Record { shard: ShardId, why: &'static str },
    #[error("the index of shards does not match the records")]
    Index,
    #[error("the total length of the shard ids does not match the records")]
    IdBytes,
    #[error("the count of available workers ({0}) does not match the worker records")]
    AvailableWorkers(usize),
    #[error("the list of suspect workers does not match the worker records")]
    Suspects,
    #[error("a shard is being handed over to a suspect worker")]
    HandoverToSuspect,
    #[error("the changes from the last log entry were not finalized")]
    UnfinishedEntry,
}

impl ShardTable {
    /// Creates an empty table. `seed` is the seed for hashing ids, and must be below 2^53. `copies`
    /// is the number of workers per shard: the holder, plus the standbys that prepare to take the
    /// shard over. It must be 1 to [`SHARD_COPIES_MAX`](crate::limits::SHARD_COPIES_MAX).
    pub fn new(seed: u64, copies: u8) -> Self {
        Self {
            seed,
            copies,
            epoch: Revision(0),
            settings: Settings::default(),
            workers: OrdMap::new(),
            worker_failures: OrdMap::new(),
            shards: OrdMap::new(),
            index: Index::default(),
            available: 0,
            id_bytes: 0,
            suspects: OrdSet::new(),
            journal: Vec::new(),
            rebalance_due: None,
            time_ms: None,
            wall_ms: 0,
        }
    }

    // Operations on the table. A log entry may apply several of them, and must then call `finish`.

    /// Sets the time of the following operations: the cluster time, and the milliseconds since
    /// 1970. A table without a time behaves as in the first cluster version: it records no moves,
    /// crashes or failures.
    pub fn set_time(&mut self, cluster_ms: u64, wall_ms: u64) {
        self.time_ms = Some(cluster_ms);
        self.wall_ms = wall_ms;
    }

    /// Adds a worker or updates its properties.
    ///
    /// If the worker is suspect (expired but not evicted yet), pending shard handovers to it are
    /// cancelled immediately. Otherwise, a shard's current holder could release the shard before
    /// the next rebalance, and the suspect worker would receive it.
    pub fn put_worker(&mut self, id: &InstanceId, worker: Worker) {
        let Worker { available, suspect, .. } = worker;
        let before = self.workers.insert(id.clone(), worker);
        if self.workers.get(id) == before.as_ref() {
            return;
        }
        let was_available = before.is_some_and(|before| before.available);
        if available && !was_available && self.index.reserved > 0 {
            // Its shards may be waiting for it.
            self.note(RebalanceReason::WorkerLost);
        } else if available && !was_available && self.available > 0 {
            self.note(RebalanceReason::WorkerJoined);
        } else if available || self.is_in_plan(id, was_available) {
            self.note(RebalanceReason::PlanInputChanged);
        }
        if was_available {
            self.available -= 1;
        }
        if available {
            self.available += 1;
        }
        if suspect {
            self.suspects.insert(id.clone());
            self.cancel_handovers(id);
        } else {
            self.suspects.remove(id);
        }
    }

    /// Removes a worker that died or left, and cancels planned handovers to it. Each shard that it
    /// held goes to the worker that was planned to take over (`next`), or becomes unassigned if
    /// there is none.
    pub fn remove_worker(&mut self, at: Revision, id: &InstanceId, departure: Departure) {
        let (cause, reason) = match departure {
            Departure::Left => {
                self.worker_failures.remove(id);
                self.shorten_quarantines_after(id);
                (Cause::WorkerLeft, RebalanceReason::WorkerLeft)
            }
            Departure::Crashed { silent_ms } => {
                self.count_crash(id, silent_ms);
                (Cause::WorkerCrashed, RebalanceReason::WorkerLost)
            }
        };
        let Some(worker) = self.forget_worker(id) else { return };
        if self.is_in_plan(id, worker.available) {
            self.note(RebalanceReason::PlanInputChanged);
        }
        self.cancel_handovers(id);
        for key in self.index.held_by(id).cloned().collect::<Vec<_>>() {
            let was_pinned = self.shards.get(&key).is_some_and(|shard| shard.is_pinned);
            if self.free(at, &key, cause) == Freed::Unassigned {
                self.reserve(&key, was_pinned);
                self.note(reason);
            }
        }
    }

    /// Lets a shard wait for the holder that it has just lost, if the set has a rebalance delay. A
    /// shard that may be the cause of the loss has to go elsewhere.
    fn reserve(&mut self, key: &PlanKey, was_pinned: bool) {
        if self.settings.rebalance_delay_ms.is_none() {
            return;
        }
        self.change(key, |shard| {
            let is_suspected = shard.crashes() > 1;
            shard.last_move.iter_mut().for_each(|last| last.is_reserved = !is_suspected);
            shard.is_pinned = was_pinned && shard.reserved_for().is_some();
        });
    }

    /// Adds a shard, or updates its traits. If the shard was deleted but a worker still holds it,
    /// the deletion is undone.
    pub fn add(&mut self, id: &ShardId, traits: Traits) {
        let key = self.plan_key(id);
        let touched = self.journal.len();
        let is_reported = self.settings.cost == CostSource::Reported;
        let describe = |shard: &mut Shard| {
            shard.cost = if is_reported { shard.cost } else { traits.weight };
            shard.zone = traits.zone;
            if std::mem::take(&mut shard.deleted) {
                cancel_handover(shard);
            }
        };
        if self.shards.contains_key(&key) {
            self.change(&key, describe);
        } else {
            let mut shard = Shard::default();
            describe(&mut shard);
            self.put(key, Some(shard));
        }
        if self.journal.len() > touched {
            self.note(RebalanceReason::PlanInputChanged);
        }
    }

    /// Deletes a shard. While a worker still holds it, its record is retained and marked as
    /// deleted.
    pub fn delete(&mut self, id: &ShardId) {
        let key = self.plan_key(id);
        let time_ms = self.time_ms;
        match self.shards.get(&key) {
            None => return,
            Some(shard) if shard.deleted => return,
            Some(shard) if shard.holder.is_none() => self.put(key, None),
            Some(_) => self.change(&key, |shard| handover::delete(shard, time_ms)),
        }
        self.note(RebalanceReason::PlanInputChanged);
    }

    /// Sets the cost of a shard, if the workers of the set report costs.
    pub fn set_cost(&mut self, id: &ShardId, cost: Cost) {
        if self.settings.cost == CostSource::Reported {
            self.change(&self.plan_key(id), |shard| shard.cost = Some(cost));
            self.note(RebalanceReason::PlanInputChanged);
        }
    }

    /// Records an address change for the instance that the shard `id` represents. If a worker holds
    /// the shard, the shard is marked as changed so that the worker receives the new address.
    pub fn readdress(&mut self, id: &ShardId) {
        let key = self.plan_key(id);
        if let Some(shard) = self.shards.get(&key).filter(|shard| shard.holder.is_some()) {
            self.journal.push((key, Some(shard.clone())));
        }
    }

    /// Computes a balanced assignment (the plan) and applies it. Assigns unassigned shards, starts
    /// handovers for shards that should move, and cancels handovers that are no longer needed.
    /// Before that, ends what has timed out ([`Self::next_due_ms`]). Returns whether any shard
    /// record changed.
    ///
    /// `elsewhere` shows how far each worker is above or below its exact share in other shard sets
    /// (see [`Surplus`]).
    ///
    /// The running time depends on the number of workers and moved shards, not on the total number
    /// of shards.
    pub fn rebalance(&mut self, at: Revision, elsewhere: &Surplus) -> bool {
        let touched = self.journal.len();
        self.fire_timers(at);
        if self.available == 0 {
            // No worker can take shards, so each shard stays with its holder.
            for key in self.unplaced() {
                if self
                    .shards
                    .get(&key)
                    .is_some_and(|it| it.next.is_some() && !it.is_about_to_pass())
                {
                    self.change(&key, cancel_handover);
                }
            }
        } else {
            for Placement { key, target, cause } in self.replanned(elsewhere).placed {
                let shard = self.shards.get(&key).filter(|shard| !shard.is_about_to_pass());
                let Some(shard) = shard else { continue };
                let cause = cause.unwrap_or_else(|| self.cause_of_move(shard));
                self.assign(at, &key, target, cause);
            }
        }
        self.rebalance_due = None;
        self.journal.len() > touched
    }

    /// Sets the number of workers per shard: the holder, plus the standbys that prepare to take the
    /// shard over. `copies` must be 1 to [`SHARD_COPIES_MAX`](crate::limits::SHARD_COPIES_MAX).
    pub fn set_copies(&mut self, copies: u8) {
        if self.copies != copies {
            self.copies = copies;
            self.note(RebalanceReason::PlanInputChanged);
        }
    }

    /// Changes the settings. If the source of the costs changes, all costs are forgotten, and the
    /// caller must [`add`](Self::add) the shards again with their new traits.
    pub fn set_settings(&mut self, settings: Settings) {
        let before = std::mem::replace(&mut self.settings, settings);
        if before == settings {
            return;
        }
        // The timers in the index depend on the settings.
        let due =
            self.shards.iter().filter_map(|(key, it)| Some((it.due_ms(&settings)?, key.clone())));
        self.index.due = due.collect();
        if before.cost != settings.cost {
            for key in Vec::from_iter(self.shards.keys().cloned()) {
                self.change(&key, |shard| shard.cost = None);
            }
        }
        self.note(RebalanceReason::PlanInputChanged);
    }

    /// Returns the net changes that the current log entry made to the shards, sorted by shard id.
    /// Call this after applying the entry, with the entry's revision as `at`.
    ///
    /// Also sets [`Self::epoch`] to `at` if the entry modified any shard, even if the modifications
    /// cancel each other out.
    pub fn finish(&mut self, at: Revision) -> Vec<Changed> {
        if self.journal.is_empty() {
            return Vec::new();
        }
        self.epoch = at;
        self.take_changes()
    }

    /// Returns the net changes of shard records since the last call, sorted by shard id.
    fn take_changes(&mut self) -> Vec<Changed> {
        let mut journal = std::mem::take(&mut self.journal);
        // The sort is stable, so `dedup_by` keeps the first journal entry of each shard, which has
        // the record from before all changes.
        journal.sort_by(|(one, _), (other, _)| one.id.cmp(&other.id));
        journal.dedup_by(|(later, _), (first, _)| later.id == first.id);
        journal
            .into_iter()
            .map(|(key, before)| {
                let now = self.shards.get(&key).cloned();
                Changed { shard: key.id, before, now }
            })
            .filter(|changed| changed.before != changed.now)
            .collect()
    }

    // Methods that restore a table from a snapshot.

    /// Restores a record from a snapshot. Returns the previous one.
    pub fn insert_record(&mut self, id: ShardId, shard: Shard) -> Option<Shard> {
        let key = self.plan_key(&id);
        let before = self.shards.remove(&key);
        match &before {
            Some(before) => self.index.remove(&key, before, &self.settings),
            None => self.id_bytes += id.as_str().len(),
        }
        self.index.insert(&key, &shard, &self.settings);
        self.shards.insert(key, shard);
        // Snapshots do not store whether a rebalance was due, so assume that one is.
        self.note(RebalanceReason::PlanInputChanged);
        before
    }

    /// Takes back [`Self::put_worker`]. Unlike [`Self::remove_worker`], this changes no record.
    pub fn forget_worker(&mut self, id: &InstanceId) -> Option<Worker> {
        let worker = self.workers.remove(id)?;
        if worker.available {
            self.available -= 1;
        }
        self.suspects.remove(id);
        Some(worker)
    }

    /// Restores the epoch from a snapshot.
    pub fn set_epoch(&mut self, epoch: Revision) {
        self.epoch = epoch;
        self.note(RebalanceReason::PlanInputChanged);
    }

    /// Restores the failures of workers from a snapshot.
    pub fn set_worker_failures(&mut self, failures: OrdMap<InstanceId, WorkerFailure>) {
        self.worker_failures = failures;
    }

    // Read-only methods.

    pub fn seed(&self) -> u64 {
        self.seed
    }

    pub fn copies(&self) -> u8 {
        self.copies
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The log index of the last entry that changed a shard's record, 0 if none did.
    pub fn epoch(&self) -> Revision {
        self.epoch
    }

    /// Returns the record of a shard. A deleted shard is still returned while a worker holds it.
    pub fn shard(&self, id: &ShardId) -> Option<&Shard> {
        self.shards.get(&self.plan_key(id))
    }

    /// Returns the number of shards, including the deleted ones that a worker still holds.
    pub fn shard_count(&self) -> usize {
        self.shards.len()
    }

    pub fn worker_count(&self) -> usize {
        self.workers.len()
    }

    pub fn suspect_count(&self) -> usize {
        self.suspects.len()
    }

    /// Returns the total length of the shards' ids in bytes.
    pub fn id_bytes(&self) -> usize {
        self.id_bytes
    }

    /// Returns all shard records, including deleted shards that are still held, sorted by the hash
    /// of the shard id.
    pub fn shards(&self) -> impl Iterator<Item = (&ShardId, &Shard)> {
        self.shards.iter().map(|(key, shard)| (&key.id, shard))
    }

    /// The deleted shards that a worker still holds, sorted by id.
    pub fn deleted(&self) -> impl Iterator<Item = &ShardId> {
        self.index.deleted.iter()
    }

    /// Returns the quarantined shards.
    pub fn quarantined(&self) -> impl ExactSizeIterator<Item = &ShardId> {
        self.index.quarantined.iter().map(|key| &key.id)
    }

    /// Returns the shards that were in several crashes of workers, but are not quarantined.
    pub fn crashing(&self) -> impl ExactSizeIterator<Item = &ShardId> {
        self.index.crashing.iter().map(|key| &key.id)
    }

    /// Returns the shards that wait for another attempt after their workers have failed.
    pub fn failed(&self) -> impl ExactSizeIterator<Item = &ShardId> {
        self.index.failed.iter().map(|key| &key.id)
    }

    /// Returns the revoked shards that their holders have not released in time.
    pub fn overdue(&self) -> impl ExactSizeIterator<Item = &ShardId> {
        self.index.overdue.iter().map(|key| &key.id)
    }

    /// Returns the last failures of workers. Those that have crashed may not have returned yet.
    pub fn worker_failures(&self) -> &OrdMap<InstanceId, WorkerFailure> {
        &self.worker_failures
    }

    /// Returns the workers that get no shards for now, or one on trial, with their last failures.
    pub fn failing_workers(&self) -> impl Iterator<Item = (&InstanceId, &WorkerFailure)> {
        self.worker_failures.iter().filter(|(_, failure)| failure.restricts())
    }

    /// Returns the last failure of one of the [failing workers](Self::failing_workers).
    pub fn failure_of(&self, worker: &InstanceId) -> Option<&WorkerFailure> {
        self.worker_failures.get(worker).filter(|failure| failure.restricts())
    }

    /// Returns the approximate memory that the records of crashes and failures take, in bytes.
    pub fn trouble_bytes(&self) -> usize {
        self.index.trouble_bytes
    }

    /// Returns the cluster time at which a timeout, backoff or delay ends. The leader has to
    /// propose a rebalance then.
    pub fn next_due_ms(&self) -> Option<u64> {
        let of_shards = self.index.due.get_min().map(|(due_ms, _)| *due_ms);
        self.worker_failures.values().map(|failure| failure.until_ms).chain(of_shards).min()
    }

    pub fn worker(&self, id: &InstanceId) -> Option<&Worker> {
        self.workers.get(id)
    }

    /// All workers, sorted by id.
    pub fn workers(&self) -> impl Iterator<Item = (&InstanceId, &Worker)> {
        self.workers.iter()
    }

    /// The shards that a worker holds, including those that it has to release, sorted by id.
    pub fn of_worker(&self, worker: &InstanceId) -> Vec<&ShardId> {
        let mut held: Vec<_> = self.index.held_by(worker).map(|key| &key.id).collect();
        held.sort_unstable();
        held
    }

    /// The shards that a worker has to prepare or start while others still hold them, sorted by id.
    pub fn incoming_of(&self, worker: &InstanceId) -> Vec<&ShardId> {
        let keys = self.index.worker_shards(worker).into_iter().flat_map(|own| &own.incoming);
        let is_told =
            |key: &&PlanKey| self.shards.get(*key).is_some_and(|it| it.incoming().is_some());
        let mut incoming: Vec<_> = keys.filter(is_told).map(|key| &key.id).collect();
        incoming.sort_unstable();
        incoming
    }

    pub fn counts(&self) -> Counts {
        let deleted = self.index.deleted.len();
        let unassigned = self.index.unassigned.len();
        let shards = self.shards.len() - deleted;
        let suspect: usize = self.shards_of_suspects().map(index::WorkerShards::load).sum();
        let over_limit = self.settings.max_per_worker.map_or(0, |limit| {
            let capacity = self.available.saturating_mul(limit as usize);
            (shards - suspect - self.index.withheld).saturating_sub(capacity)
        });
        Counts {
            shards,
            assigned: shards - unassigned,
            pending: self.index.pending,
            unassigned,
            suspect,
            deleted,
            quarantined: self.index.quarantined.len(),
            failed: self.index.failed.len(),
            reserved: self.index.reserved,
            overdue: self.index.overdue.len(),
            over_limit,
            workers: self.workers.len(),
            available_workers: self.available,
            suspect_workers: self.suspects.len(),
            failing_workers: self.failing_workers().count(),
        }
    }

    /// Returns the number of unassigned shards that a plan would assign to a worker with room.
    pub fn assignable(&self) -> usize {
        self.index.unassigned.len() - self.index.withheld
    }

    /// The number of shards that a worker will have once pending handovers are done.
    pub fn load(&self, worker: &InstanceId) -> usize {
        self.index.worker_shards(worker).map_or(0, index::WorkerShards::planned)
    }

    /// Returns the cost, in thousandths, with which a shard counts while its own is not known. This
    /// is the mean of the known costs, or 1 if there are none.
    pub fn default_cost(&self) -> u64 {
        let costs = self.index.costs;
        let known = (self.shards.len() - self.index.deleted.len()) as u64 - costs.unknown;
        costs.known.checked_div(known).unwrap_or(Cost::UNIT)
    }

    /// Returns the sum of the costs of all shards, in thousandths.
    pub fn total_load(&self) -> u64 {
        self.index.costs.sum(self.default_cost())
    }

    /// Returns the sum of the costs, in thousandths, of the shards that a worker will have once
    /// pending handovers are done.
    pub fn planned_load(&self, worker: &InstanceId) -> u64 {
        let default_cost = self.default_cost();
        let zones =
            self.index.worker_shards(worker).into_iter().flat_map(|own| own.planned.values());
        zones.map(|costs| costs.sum(default_cost)).sum()
    }

    /// Returns the planned load of the busiest available worker, divided by its share of their
    /// total load. 1 is perfectly even. Returns `None` if they have no load.
    pub fn peak_to_mean(&self) -> Option<f64> {
        let loads = self.available_workers().map(|(id, it)| (self.planned_load(id), weight(it)));
        let loads = Vec::from_iter(loads);
        let total: u64 = loads.iter().map(|(load, _)| load).sum();
        let weights: u64 = loads.iter().map(|(_, weight)| weight).sum();
        let peak =
            loads.iter().map(|(load, weight)| *load as f64 / *weight as f64).reduce(f64::max);
        Some(peak.filter(|_| total > 0)? * weights as f64 / total as f64)
    }

    /// Returns how many shards a worker has in each state. All counts are 0 for an unknown worker.
    pub fn share(&self, worker: &InstanceId) -> Share {
        self.index.worker_shards(worker).map_or_else(Share::default, |worker_shards| Share {
            held: worker_shards.held_count(),
            revoking: worker_shards.leaving.len() + worker_shards.deleted.len(),
            incoming: worker_shards.incoming.len(),
            planned: worker_shards.planned(),
        })
    }

    /// Returns how unevenly the shards are distributed. Compares each available worker's shard
    /// count with its fair share, and returns the largest difference. Fair shares can be rounded up
    /// or down, so 0 means that the load is as even as possible.
    ///
    /// While a shard is being moved, it is counted for the worker that still holds it. The fair
    /// shares exclude the shards of suspect workers, which have expired but are not evicted yet.
    ///
    /// Returns 0 for a set that does not [balance counts](Settings::balances_counts).
    pub fn imbalance(&self) -> usize {
        if !self.settings.balances_counts() {
            return 0;
        }
        let staying: usize = self.shards_of_suspects().map(|shards| shards.retained.len()).sum();
        let shards = (self.counts().shards - staying - self.index.withheld) as u64;
        let weights: u64 = self.available_workers().map(|(_, worker)| weight(worker)).sum();
        let distance = |(id, worker): (&InstanceId, &Worker)| {
            let load = self.index.worker_shards(id).map_or(0, index::WorkerShards::load) as u64;
            let exact = shards * weight(worker);
            let low = exact / weights;
            let high = exact.div_ceil(weights);
            load.saturating_sub(high).max(low.saturating_sub(load)) as usize
        };
        self.available_workers().map(distance).max().unwrap_or(0)
    }

    /// Returns the workers that should prepare to take over a shard (its standbys), best first.
    /// Returns `copies - 1` workers if enough are available, spread over as many zones as possible.
    /// To look up many shards, [`ShardTable::standby_ranking`] is faster.
    pub fn standbys(&self, shard: &ShardId) -> Vec<InstanceId> {
        self.standby_ranking().standbys(shard)
    }

    /// Returns a ranking of the available workers. Use it to look up the standbys of many shards
    /// efficiently. A shard's standbys are the workers that should prepare to take it over.
    pub fn standby_ranking(&self) -> StandbyRanking<'_> {
        let ids: Vec<&InstanceId> = self.available_workers().map(|(id, _)| id).collect();
        let ranking = Ranking::new(self.available_workers().map(|(id, worker)| {
            (hash(self.seed, id.as_str()), worker.weight.max(1), worker.zone.as_str())
        }));
        StandbyRanking { table: self, ids, ranking }
    }

    /// Returns the reason why a rebalance is needed, or `None` if no rebalance is needed. Always
    /// returns `Some` right after a snapshot is loaded.
    ///
    /// The value is not replicated, so it is ignored when tables are compared or checksummed.
    pub fn rebalance_due(&self) -> Option<RebalanceReason> {
        self.rebalance_due
    }

    /// Checks the consistency of the records, and of the data derived from them.
    pub fn verify(&self) -> Result<(), InconsistentTable> {
        let mut index = Index::default();
        for (key, shard) in &self.shards {
            index.insert(key, shard, &self.settings);
            self.verify_record(key, shard)
                .map_err(|why| InconsistentTable::Record { shard: key.id.clone(), why })?;
        }
        if index != self.index {
            return Err(InconsistentTable::Index);
        }
        if self.shards().map(|(id, _)| id.as_str().len()).sum::<usize>() != self.id_bytes {
            return Err(InconsistentTable::IdBytes);
        }
        if self.available_workers().count() != self.available {
            return Err(InconsistentTable::AvailableWorkers(self.available));
        }
        if !self.workers().filter(|(_, worker)| worker.suspect).map(|(id, _)| id).eq(&self.suspects)
        {
            return Err(InconsistentTable::Suspects);
        }
        if self.shards_of_suspects().any(|shards| !shards.incoming.is_empty()) {
            return Err(InconsistentTable::HandoverToSuspect);
        }
        if !self.journal.is_empty() {
            return Err(InconsistentTable::UnfinishedEntry);
        }
        Ok(())
    }

    fn verify_record(&self, key: &PlanKey, shard: &Shard) -> Result<(), &'static str> {
        let is_known = |worker: &Option<InstanceId>| {
            worker.as_ref().is_none_or(|id| self.workers.contains_key(id))
        };
        if *key != self.plan_key(&key.id) {
            return Err("is stored under the wrong hash");
        }
        if !is_known(&shard.holder) || !is_known(&shard.next) {
            return Err("refers to an unknown worker");
        }
        if shard.holder.is_none() && (shard.next.is_some() || shard.deleted) {
            return Err("is marked for deletion or handover, but no worker holds it");
        }
        if shard.next.is_some() && shard.deleted {
            return Err("has a pending handover even though it was deleted");
        }
        if shard.next.is_some() && shard.next == shard.holder {
            return Err("has a pending handover to the worker that already holds it");
        }
        if shard.handover.is_some() && shard.next.is_none() && !shard.is_revoking() {
            return Err("waits for its next worker, but has none");
        }
        if shard.holder.is_none() && shard.handover.is_some() {
            return Err("is revoked, but no worker holds it");
        }
        if shard.is_pinned && shard.holder.is_none() && shard.reserved_for().is_none() {
            return Err("is pinned, but to no worker");
        }
        if shard.holder.is_some() && shard.reserved_for().is_some() {
            return Err("waits for its previous holder although a worker holds it");
        }
        if shard.incoming().is_some_and(|(_, next)| next.fencing_token <= shard.fencing_token) {
            return Err("has a next worker whose fencing token is not above the holder's");
        }
        Ok(())
    }

    // Private helper methods.

    fn now_ms(&self) -> u64 {
        self.time_ms.unwrap_or(0)
    }

    /// Returns the number of further shards that the limit allows a worker. It counts the shards
    /// that the worker has yet to release.
    fn room(&self, worker: &InstanceId) -> usize {
        let Share { held, incoming, .. } = self.share(worker);
        let limit = self.settings.max_per_worker.unwrap_or(u32::MAX);
        (limit as usize).saturating_sub(held + incoming)
    }

    /// Ends the timeouts, backoffs and delays that are over.
    fn fire_timers(&mut self, at: Revision) {
        let Some(now_ms) = self.time_ms else { return };
        let is_due = |due_ms: Option<u64>| due_ms.is_some_and(|due_ms| due_ms <= now_ms);
        let settings = self.settings;
        let due = self.index.due.iter().take_while(|(due_ms, _)| *due_ms <= now_ms);
        for key in Vec::from_iter(due.map(|(_, key)| key.clone())) {
            self.change(&key, |shard| {
                if is_due(shard.reserved_until_ms(&settings)) {
                    shard.last_move.iter_mut().for_each(|last| last.is_reserved = false);
                    shard.is_pinned = false;
                }
                match (is_due(shard.trouble_due_ms()), shard.backoff()) {
                    (true, Some(_)) => shard.change_trouble(|trouble| trouble.backoff = None),
                    (true, None) => shard.trouble = None,
                    (false, _) => {}
                }
            });
            if self.shards.get(&key).is_some_and(|shard| is_due(shard.handover_due_ms(&settings))) {
                self.time_out_handover(at, &key);
            }
        }
        self.advance_failing_workers(now_ms);
    }

    /// Returns the reason for a move that only the state of the shard and of its holder explains.
    fn cause_of_move(&self, shard: &Shard) -> Cause {
        match shard.holder.as_ref().and_then(|holder| self.worker(holder)) {
            None => shard.last_move.as_ref().map_or(Cause::New, |last| last.cause),
            Some(holder) if holder.available => Cause::Balance,
            Some(_) => Cause::WorkerUnavailable,
        }
    }

    fn plan_key(&self, id: &ShardId) -> PlanKey {
        PlanKey::new(self.seed, id)
    }

    fn note(&mut self, rebalance_due: RebalanceReason) {
        self.rebalance_due = self.rebalance_due.max(Some(rebalance_due));
    }

    /// Returns whether a worker affects the assignment of shards. This is the case if the worker is
    /// available or still has shards.
    fn is_in_plan(&self, id: &InstanceId, is_available: bool) -> bool {
        is_available || self.index.worker_shards(id).is_some()
    }

    fn available_workers(&self) -> impl Iterator<Item = (&InstanceId, &Worker)> {
        self.workers.iter().filter(|(_, worker)| worker.available)
    }

    fn shards_of_suspects(&self) -> impl Iterator<Item = &index::WorkerShards> {
        self.suspects.iter().filter_map(|id| self.index.worker_shards(id))
    }

    /// Computes a balanced assignment without applying it, and returns the shards that get a new
    /// worker.
    fn replanned(&self, elsewhere: &Surplus) -> Replanned {
        let is_uniform = self.settings.balances_counts()
            && self.settings.max_per_worker.is_none()
            && self.index.special == 0
            && self.failing_workers().next().is_none();
        if !is_uniform && self.available > 0 {
            return balance::replan(self, &self.unplaced());
        }
        let candidates: Vec<Candidate<'_>> = self
            .available_workers()
            .map(|(id, worker)| {
                let mut candidate = Candidate::new(self.seed, id, worker.weight, &worker.zone);
                candidate.surplus = elsewhere.of(id);
                if let Some(worker_shards) = self.index.worker_shards(id) {
                    candidate.retained = worker_shards.retained.clone();
                    candidate.incoming = worker_shards.incoming.clone();
                }
                candidate
            })
            .collect();
        replan(&candidates, self.unplaced(), self.copies)
    }

    /// Returns the shards that need a new worker. These are the unassigned shards, and the shards
    /// whose planned worker is draining or in maintenance. The planned worker is the one that will
    /// hold the shard once pending handovers are complete.
    fn unplaced(&self) -> Vec<PlanKey> {
        let unavailable = self.workers().filter(|(_, worker)| !worker.available && !worker.suspect);
        self.index
            .unassigned
            .iter()
            .chain(unavailable.filter_map(|(id, _)| self.index.worker_shards(id)).flat_map(
                |worker_shards| worker_shards.retained.iter().chain(&worker_shards.incoming),
            ))
            .cloned()
            .collect()
    }

    /// Changes a shard's record in place.
    fn change(&mut self, key: &PlanKey, change: impl FnOnce(&mut Shard)) {
        let Some(shard) = self.shards.get_mut(key) else { return };
        let before = shard.clone();
        change(shard);
        if *shard == before {
            return;
        }
        self.index.remove(key, &before, &self.settings);
        self.index.insert(key, shard, &self.settings);
        self.journal.push((key.clone(), Some(before)));
    }

    /// Inserts or replaces a shard's record, or removes it if `now` is `None`.
    fn put(&mut self, key: PlanKey, now: Option<Shard>) {
        if let Some(now) = &now {
            self.index.insert(&key, now, &self.settings);
            self.id_bytes += key.id.as_str().len();
        }
        let before = match now {
            Some(now) => self.shards.insert(key.clone(), now),
            None => self.shards.remove(&key),
        };
        if let Some(before) = &before {
            self.index.remove(&key, before, &self.settings);
            self.id_bytes -= key.id.as_str().len();
        }
        self.journal.push((key, before));
    }
}

fn weight(worker: &Worker) -> u64 {
    u64::from(worker.weight.max(1))
}

/// A ranking of the available workers, used to find a shard's standbys. A standby is a worker that
/// should prepare to take over the shard. The same ranking can be reused for many shards.
pub struct StandbyRanking<'a> {
    table: &'a ShardTable,
    /// The ids of the ranked workers, in ascending order. The ranking refers to workers by their
    /// index here.
    ids: Vec<&'a InstanceId>,
    ranking: Ranking<'a>,
}

impl StandbyRanking<'_> {
    /// Finds the standbys of a shard, see [`ShardTable::standbys`].
    pub fn standbys(&self, shard: &ShardId) -> Vec<InstanceId> {
        let owner = self.table.shard(shard).and_then(Shard::planned);
        let zone = owner.and_then(|id| self.table.worker(id)).map(|worker| worker.zone.as_str());
        let owner = owner.and_then(|id| self.ids.binary_search(&id).ok());
        let count = usize::from(self.table.copies).saturating_sub(1);
        self.ranking
            .best(hash(self.table.seed, shard.as_str()), owner, zone, count)
            .map(|worker| self.ids[worker].clone())
            .collect()
    }
}
