//! Shard sets: the assignment of shards to workers, and the handover from one worker to the next.
//!
//! A [`ShardTable`] is the state of one shard set: its workers and a record per shard.
//! [`ShardTable::rebalance`] computes the *plan*, which says which worker should have each shard
//! (`plan`), and changes only the records that differ from it. An unassigned shard is assigned
//! immediately. A shard that another worker holds gets a `next` worker, and is handed over when its
//! holder releases it or dies. So no two workers ever hold the same shard at the same time, and
//! shards that do not move are not touched.
//!
//! The fencing token of an assignment is the log index at which the worker got the shard. A shard's
//! token rises with each new holder, so a system that workers write to can reject former holders.
//!
//! [`scaling`] computes the desired number of workers.

mod index;
mod plan;
mod ranking;
pub mod scaling;
mod simulate;
mod surplus;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::names::{InstanceId, Revision, ShardId};
use index::Index;
use plan::{Candidate, PlanKey, Replanned, replan};
use ranking::{Ranking, hash};
pub use simulate::{LoadChange, Move, Simulation};
pub use surplus::Surplus;

/// A worker of a shard set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    /// The worker's share of the shards is proportional to its weight. 0 counts as 1.
    pub weight: u16,
    /// The worker's failure domain. A shard's standbys, the workers that prepare to take it over,
    /// are spread over zones. The empty string counts as a zone, too.
    pub zone: SmolStr,
    /// False while the worker is draining, in maintenance or suspect. Such a worker gets no new
    /// shards. Unless it is suspect, a rebalance starts handing its shards over to other workers,
    /// but the worker remains the holder of each shard until it releases that shard.
    pub available: bool,
    /// True while the worker's session has expired, but is not evicted yet. The worker has stopped
    /// its work and cannot release anything, so rebalances leave its shards alone. If it returns,
    /// it continues with them.
    pub suspect: bool,
}

/// The state of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// The only worker that may work on the shard. `None`: the shard is unassigned.
    pub holder: Option<InstanceId>,
    /// The fencing token: the log index of the last assignment, 0 if there was none.
    pub fencing_token: Revision,
    /// The worker that gets the shard when its holder releases it. Never set without a holder.
    pub next: Option<InstanceId>,
    /// The shard was deleted; the record is kept until the holder releases it.
    pub deleted: bool,
}

impl Shard {
    /// The worker that will have the shard once pending handovers are done.
    pub fn planned(&self) -> Option<&InstanceId> {
        self.next.as_ref().or(self.holder.as_ref())
    }
}

/// A shard record that a log entry created, changed or removed. At least one of `before` and `now`
/// is `Some`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changed {
    pub shard: ShardId,
    /// The record before the entry.
    pub before: Option<Shard>,
    /// The record after the entry.
    pub now: Option<Shard>,
}

/// The numbers of shards by state, and of workers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// All shards except deleted ones.
    pub shards: usize,
    /// Shards with a holder.
    pub assigned: usize,
    /// Shards that wait to be handed over to another worker.
    pub pending: usize,
    /// Unassigned shards: they have no holder.
    pub unassigned: usize,
    /// Assigned shards whose holder is suspect. Nobody works on them.
    pub suspect: usize,
    /// Deleted shards that are still held. They are not part of the numbers above.
    pub deleted: usize,
    pub workers: usize,
    /// Workers that may get shards, see [`Worker::available`].
    pub available_workers: usize,
    pub suspect_workers: usize,
}

/// The numbers of one worker's shards by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// Shards that the worker holds, including those that it has to release.
    pub held: usize,
    /// Held shards that the worker has to release: they go to another worker, or are deleted.
    pub revoking: usize,
    /// Shards that the worker gets when their holders release them.
    pub incoming: usize,
    /// Shards that the worker will have once pending handovers are done.
    pub planned: usize,
}

/// The reason why a rebalance is due. The variants are ordered from least to most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RebalanceReason {
    /// A further worker is available. It may have come to replace one that is about to leave.
    WorkerJoined,
    /// The shards, the workers, their weights or another input of the assignment changed.
    PlanInputChanged,
    /// A worker died and left unassigned shards.
    WorkerLost,
}

/// The state of one shard set. Clones are cheap: they share their data.
#[derive(Clone, Debug)]
pub struct ShardTable {
    seed: u64,
    copies: u8,
    epoch: Revision,
    workers: OrdMap<InstanceId, Worker>,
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
    /// The shard records that the current log entry changed, as they were before each change.
    /// [`Self::finish`] computes the entry's net changes from them. Empty between entries.
    journal: Vec<(PlanKey, Option<Shard>)>,
    /// The reason to propose a rebalance, if there is one. Only known to this node, not replicated.
    rebalance_due: Option<RebalanceReason>,
}

/// Compares the replicated state only.
impl PartialEq for ShardTable {
    fn eq(&self, other: &Self) -> bool {
        self.seed == other.seed
            && self.copies == other.copies
            && self.epoch == other.epoch
            && self.workers == other.workers
            && self.shards == other.shards
    }
}

/// An empty table with seed 0 and `copies` 1: each shard gets a holder and no standby workers.
impl Default for ShardTable {
    fn default() -> Self {
        Self::new(0, 1)
    }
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
            workers: OrdMap::new(),
            shards: OrdMap::new(),
            index: Index::default(),
            available: 0,
            id_bytes: 0,
            suspects: OrdSet::new(),
            journal: Vec::new(),
            rebalance_due: None,
        }
    }

    // Operations on the table. A log entry may apply several of them, and must then call `finish`.

    /// Adds a worker or updates its properties. Handovers to a suspect worker are cancelled at
    /// once, since a release could complete them before the next rebalance.
    pub fn put_worker(&mut self, id: &InstanceId, worker: Worker) {
        let Worker { available, suspect, .. } = worker;
        let before = self.workers.insert(id.clone(), worker);
        if self.workers.get(id) == before.as_ref() {
            return;
        }
        let was_available = before.is_some_and(|before| before.available);
        if available && !was_available && self.available > 0 {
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

    /// Removes a worker that died or left. Each of its shards goes to its `next` worker, or becomes
    /// unassigned, and planned handovers to the worker are cancelled.
    pub fn remove_worker(&mut self, at: Revision, id: &InstanceId) {
        let Some(worker) = self.workers.remove(id) else { return };
        if worker.available {
            self.available -= 1;
        }
        self.suspects.remove(id);
        if self.is_in_plan(id, worker.available) {
            self.note(RebalanceReason::PlanInputChanged);
        }
        self.cancel_handovers(id);
        for key in self.index.held_by(id).cloned().collect::<Vec<_>>() {
            if self.free(at, &key) == Freed::Unassigned {
                self.note(RebalanceReason::WorkerLost);
            }
        }
    }

    /// Adds a shard, or restores one that was deleted and is still held.
    pub fn add(&mut self, id: &ShardId) {
        let key = self.plan_key(id);
        match self.shards.get(&key) {
            None => self.put(key, Some(Shard::default())),
            Some(shard) if shard.deleted => self.change(&key, |shard| shard.deleted = false),
            Some(_) => return,
        }
        self.note(RebalanceReason::PlanInputChanged);
    }

    /// Deletes a shard. While it is held, its record is kept and marked as deleted.
    pub fn delete(&mut self, id: &ShardId) {
        let key = self.plan_key(id);
        match self.shards.get(&key) {
            None => return,
            Some(shard) if shard.deleted => return,
            Some(shard) if shard.holder.is_none() => self.put(key, None),
            Some(_) => self.change(&key, |shard| {
                shard.deleted = true;
                shard.next = None;
            }),
        }
        self.note(RebalanceReason::PlanInputChanged);
    }

    /// Records that the address of a shard's instance changed. If a worker holds the shard, this
    /// counts as a change of the shard's record, so that the worker learns the new address.
    pub fn readdress(&mut self, id: &ShardId) {
        let key = self.plan_key(id);
        if let Some(shard) = self.shards.get(&key).filter(|shard| shard.holder.is_some()) {
            self.journal.push((key, Some(shard.clone())));
        }
    }

    /// Releases a shard on behalf of its holder `worker`, or on behalf of an operator if `worker`
    /// is `None`. Fails if the fencing token is outdated or `worker` is not the holder. The error
    /// contains the shard's current record, or a default record if the shard is unknown.
    pub fn release(
        &mut self,
        at: Revision,
        worker: Option<&InstanceId>,
        shard: &ShardId,
        fencing_token: Revision,
    ) -> Result<(), Shard> {
        let key = self.plan_key(shard);
        let Some(record) = self.shards.get(&key) else { return Err(Shard::default()) };
        let is_holder = |holder| worker.is_none_or(|worker| worker == holder);
        if record.fencing_token != fencing_token || !record.holder.as_ref().is_some_and(is_holder) {
            return Err(record.clone());
        }
        if self.free(at, &key) == Freed::Unassigned {
            self.note(RebalanceReason::PlanInputChanged);
        }
        Ok(())
    }

    /// Computes a balanced assignment (the plan) and applies it: assigns unassigned shards, starts
    /// handovers of shards that another worker should hold, and cancels handovers that are no
    /// longer planned. Returns whether a record changed. The cost grows with the number of moved
    /// shards and of workers, not with the total number of shards. `elsewhere` is the surplus of the
    /// workers in their other sets.
    pub fn rebalance(&mut self, at: Revision, elsewhere: &Surplus) -> bool {
        let touched = self.journal.len();
        if self.available == 0 {
            // No worker can take shards, so cancel all handovers: each shard stays with its holder.
            let workers: Vec<_> = self.workers.keys().cloned().collect();
            workers.iter().for_each(|worker| self.cancel_handovers(worker));
        } else {
            for (key, target) in self.replanned(elsewhere).placed {
                self.assign(at, &key, target);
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

    /// Completes the operations of the log entry `at`, and returns their net changes, sorted by
    /// shard id. If any operation changed a shard's record, [`Self::epoch`] becomes `at`, even if a
    /// later operation changed the record back.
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
            Some(before) => self.index.remove(&key, before),
            None => self.id_bytes += id.as_str().len(),
        }
        self.index.insert(&key, &shard);
        self.shards.insert(key, shard);
        // Snapshots do not store whether a rebalance was due, so assume that one is.
        self.note(RebalanceReason::PlanInputChanged);
        before
    }

    /// Restores the epoch from a snapshot.
    pub fn set_epoch(&mut self, epoch: Revision) {
        self.epoch = epoch;
        self.note(RebalanceReason::PlanInputChanged);
    }

    // Methods that only read.

    pub fn seed(&self) -> u64 {
        self.seed
    }

    pub fn copies(&self) -> u8 {
        self.copies
    }

    /// The log index of the last entry that changed a shard's record, 0 if none did.
    pub fn epoch(&self) -> Revision {
        self.epoch
    }

    /// The record of a shard, including a deleted one that is still held.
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

    pub fn counts(&self) -> Counts {
        let deleted = self.index.deleted.len();
        let unassigned = self.index.unassigned.len();
        let shards = self.shards.len() - deleted;
        Counts {
            shards,
            assigned: shards - unassigned,
            pending: self.index.pending,
            unassigned,
            suspect: self.shards_of_suspects().map(index::WorkerShards::load).sum(),
            deleted,
            workers: self.workers.len(),
            available_workers: self.available,
            suspect_workers: self.suspects.len(),
        }
    }

    /// The number of shards that a worker will have once pending handovers are done.
    pub fn load(&self, worker: &InstanceId) -> usize {
        self.index.worker_shards(worker).map_or(0, index::WorkerShards::planned)
    }

    /// The numbers of a worker's shards by state; all 0 for an unknown worker.
    pub fn share(&self, worker: &InstanceId) -> Share {
        self.index.worker_shards(worker).map_or_else(Share::default, |worker_shards| Share {
            held: worker_shards.held_count(),
            revoking: worker_shards.leaving.len() + worker_shards.deleted.len(),
            incoming: worker_shards.incoming.len(),
            planned: worker_shards.planned(),
        })
    }

    /// Returns the largest number of shards by which an available worker is above or below its fair
    /// share. A share may be rounded up or down, so 0 means as even as possible. Counts the shards
    /// that are *held* now: a shard with a pending handover counts for its holder, which still
    /// works on it. The shards that stay with suspects are not shared out.
    pub fn imbalance(&self) -> usize {
        let staying: usize = self.shards_of_suspects().map(|shards| shards.retained.len()).sum();
        let shards = (self.counts().shards - staying) as u64;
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

    /// Returns the standbys of a shard, best first: the workers that should prepare to take it
    /// over. There are `copies - 1` of them if enough workers are available, in as many zones as
    /// possible. For many shards, [`ShardTable::standby_ranking`] is faster.
    pub fn standbys(&self, shard: &ShardId) -> Vec<InstanceId> {
        self.standby_ranking().standbys(shard)
    }

    /// Returns a ranking of the available workers, with which the standbys of many shards can be
    /// found quickly. Standbys are the workers that should prepare to take a shard over.
    pub fn standby_ranking(&self) -> StandbyRanking<'_> {
        let ids: Vec<&InstanceId> = self.available_workers().map(|(id, _)| id).collect();
        let ranking = Ranking::new(self.available_workers().map(|(id, worker)| {
            (hash(self.seed, id.as_str()), worker.weight.max(1), worker.zone.as_str())
        }));
        StandbyRanking { table: self, ids, ranking }
    }

    /// The reason why a rebalance is due, if this node knows one. Always `Some` after a snapshot
    /// was loaded. Not replicated, so not part of comparisons and checksums.
    pub fn rebalance_due(&self) -> Option<RebalanceReason> {
        self.rebalance_due
    }

    /// Checks the consistency of the records, and of the data derived from them.
    pub fn verify(&self) -> Result<(), String> {
        let mut index = Index::default();
        for (key, shard) in &self.shards {
            index.insert(key, shard);
            self.verify_record(key, shard).map_err(|why| format!("shard {}: {why}", key.id))?;
        }
        if index != self.index {
            return Err("the index of shards does not match the records".to_owned());
        }
        if self.shards().map(|(id, _)| id.as_str().len()).sum::<usize>() != self.id_bytes {
            return Err("the length of the ids does not match the records".to_owned());
        }
        if self.available_workers().count() != self.available {
            return Err(format!(
                "{} workers are counted as available, which is wrong",
                self.available
            ));
        }
        if !self.workers().filter(|(_, worker)| worker.suspect).map(|(id, _)| id).eq(&self.suspects)
        {
            return Err("the list of suspects does not match the workers".to_owned());
        }
        if self.shards_of_suspects().any(|shards| !shards.incoming.is_empty()) {
            return Err("a shard is being handed over to a suspect".to_owned());
        }
        if !self.journal.is_empty() {
            return Err("the last entry was not finished".to_owned());
        }
        Ok(())
    }

    fn verify_record(&self, key: &PlanKey, shard: &Shard) -> Result<(), &'static str> {
        let known = |worker: &Option<InstanceId>| {
            worker.as_ref().is_none_or(|id| self.workers.contains_key(id))
        };
        if *key != self.plan_key(&key.id) {
            return Err("is stored under the wrong hash");
        }
        if !known(&shard.holder) || !known(&shard.next) {
            return Err("refers to an unknown worker");
        }
        if shard.holder.is_none() && (shard.next.is_some() || shard.deleted) {
            return Err("is unassigned, but deleted or waiting for a handover");
        }
        if shard.next.is_some() && (shard.deleted || shard.next == shard.holder) {
            return Err("has an invalid next worker");
        }
        Ok(())
    }

    // Private helper methods.

    fn plan_key(&self, id: &ShardId) -> PlanKey {
        PlanKey::new(self.seed, id)
    }

    fn note(&mut self, rebalance_due: RebalanceReason) {
        self.rebalance_due = self.rebalance_due.max(Some(rebalance_due));
    }

    /// Returns false for a worker that does not serve yet or no longer, and has no shards. No plan
    /// depends on it.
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
        let candidates: Vec<Candidate<'_>> = self
            .available_workers()
            .map(|(id, worker)| {
                let mut candidate = Candidate::new(self.seed, id, worker.weight, &worker.zone);
                candidate.surplus = elsewhere.of(id);
                if let Some(worker_shards) = self.index.worker_shards(id) {
                    (candidate.retained, candidate.incoming) =
                        (worker_shards.retained.clone(), worker_shards.incoming.clone());
                }
                candidate
            })
            .collect();
        replan(&candidates, self.unplaced(), self.copies)
    }

    /// Returns the shards that need a new worker: unassigned ones, and those that would otherwise
    /// stay with or go to a worker that is draining or in maintenance.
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

    /// Assigns a shard to the planned worker, or starts its handover to it.
    fn assign(&mut self, at: Revision, key: &PlanKey, target: InstanceId) {
        self.change(key, |shard| {
            if shard.holder.is_none() {
                (shard.holder, shard.fencing_token) = (Some(target), at);
                shard.next = None;
            } else if shard.holder.as_ref() == Some(&target) {
                shard.next = None;
            } else {
                shard.next = Some(target);
            }
        });
    }

    /// Cancels the handovers to a worker.
    fn cancel_handovers(&mut self, worker: &InstanceId) {
        let incoming = self.index.worker_shards(worker).map(|shards| shards.incoming.clone());
        for key in incoming.into_iter().flatten() {
            self.change(&key, |shard| shard.next = None);
        }
    }

    fn free(&mut self, at: Revision, key: &PlanKey) -> Freed {
        let Some(shard) = self.shards.get(key) else { return Freed::Removed };
        if shard.deleted {
            self.put(key.clone(), None);
            return Freed::Removed;
        }
        let Some(next) = shard.next.clone() else {
            self.change(key, |shard| shard.holder = None);
            return Freed::Unassigned;
        };
        self.change(key, |shard| {
            *shard = Shard { holder: Some(next), fencing_token: at, next: None, deleted: false };
        });
        Freed::HandedOver
    }

    /// Changes a shard's record in place.
    fn change(&mut self, key: &PlanKey, change: impl FnOnce(&mut Shard)) {
        let Some(shard) = self.shards.get_mut(key) else { return };
        let before = shard.clone();
        change(shard);
        if *shard == before {
            return;
        }
        self.index.remove(key, &before);
        self.index.insert(key, shard);
        self.journal.push((key.clone(), Some(before)));
    }

    /// Inserts or replaces a shard's record, or removes it if `now` is `None`.
    fn put(&mut self, key: PlanKey, now: Option<Shard>) {
        if let Some(now) = &now {
            self.index.insert(&key, now);
            self.id_bytes += key.id.as_str().len();
        }
        let before = match now {
            Some(now) => self.shards.insert(key.clone(), now),
            None => self.shards.remove(&key),
        };
        if let Some(before) = &before {
            self.index.remove(&key, before);
            self.id_bytes -= key.id.as_str().len();
        }
        self.journal.push((key, before));
    }
}

/// The state of a shard after its holder lost it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Freed {
    HandedOver,
    Unassigned,
    Removed,
}

fn weight(worker: &Worker) -> u64 {
    u64::from(worker.weight.max(1))
}

/// A lookup table for the standbys of shards: the workers that should prepare to take a shard over.
/// One table serves many shards.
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
