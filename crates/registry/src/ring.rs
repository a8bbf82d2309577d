//! Rings: consistent hashing that maps a key to its owner among the *workers*, which are the
//! instances of an app that are in service.
//!
//! A worker of weight w holds w numbered *slots*, and jump consistent hash maps a key to a slot. A
//! slot becomes vacant when its worker leaves. If a key maps to a vacant slot, it is hashed again
//! to try another slot. After eight failed tries, the lookup falls back to rendezvous hashing,
//! which picks the worker with the highest score for the key.
//!
//! Ownership therefore depends only on which worker holds which slot, not on the ring's history.
//! When a worker joins, leaves or changes its weight, only keys that it gains or loses are moved.
//!
//! [`Ring`] is the replicated state, which nodes use for lookups. Clients fetch a [`Description`]
//! and build a [`View`] from it to compute owners locally. `docs/reference/ring.md` specifies the algorithm
//! bit for bit, for clients in other languages.

mod fingerprint;
mod state;
mod vacant_slots;

use roster_types::ring::table::{END, Handle, Table, VACANT, push};
pub use roster_types::ring::{Description, KIND, Malformed, VERSION, View, arithmetic};
use serde::{Deserialize, Serialize};

use self::state::State;
use self::vacant_slots::VacantSlots;
use crate::limits::{RING_REPLICAS_MAX, RING_SEED_MAX, RING_SLOTS_MAX, WEIGHT_MAX};
use crate::names::{InstanceId, Revision};

/// A hash ring: its workers, the holder of each slot, and the order in which slots became vacant.
///
/// Two rings are equal if they have the same workers, slots, order of vacant slots, seed, number of
/// replicas and epoch. Equal rings give every key the same owners.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(into = "State", try_from = "State")]
pub struct Ring {
    replicas: u8,
    epoch: Revision,
    table: Table,
    /// A linked list of slots per worker, in no particular order: `chain[slot]` is the next slot of
    /// the same worker, or [`END`].
    chain: Vec<u32>,
    /// The workers' handles (indexes into `table.workers`), sorted by worker id.
    by_id: Vec<Handle>,
    vacant_slots: VacantSlots,
    /// The wrapping sum of the hashes of all occupied slots. This is one component of
    /// [`Self::fingerprint`].
    held_fingerprint: u64,
}

/// The result of [`Ring::join`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joined {
    /// The worker is new, or its weight changed.
    Changed,
    /// Nothing changed, because the worker already has this weight, or because the weight is
    /// outside the range from 1 to [`WEIGHT_MAX`].
    Unchanged,
    /// The total weight would exceed [`RING_SLOTS_MAX`]; nothing changed.
    Full,
}

impl Ring {
    /// Creates a ring without workers. `seed` is capped at [`RING_SEED_MAX`], and `replicas` is
    /// clamped to 1 to [`RING_REPLICAS_MAX`].
    pub fn new(seed: u64, replicas: u8) -> Self {
        Self {
            replicas: replicas.clamp(1, RING_REPLICAS_MAX),
            epoch: Revision(0),
            table: Table::new(seed.min(RING_SEED_MAX)),
            chain: Vec::new(),
            by_id: Vec::new(),
            vacant_slots: VacantSlots::default(),
            held_fingerprint: 0,
        }
    }

    /// The seed for the hashes of keys and ids.
    pub fn seed(&self) -> u64 {
        self.table.seed
    }

    /// The default number of workers that hold a key, 1 to [`RING_REPLICAS_MAX`].
    pub fn replicas(&self) -> u8 {
        self.replicas
    }

    /// The revision of the last log entry that changed the ring, 0 if none did.
    pub fn epoch(&self) -> Revision {
        self.epoch
    }

    /// Sets the epoch: the revision of the ring's last change. The caller must do so after applying
    /// a log entry that changed the ring.
    pub fn set_epoch(&mut self, epoch: Revision) {
        self.epoch = epoch;
    }

    /// Sets the default number of workers that hold each key, and returns whether it changed. A
    /// number outside 1 to [`RING_REPLICAS_MAX`] is ignored.
    pub fn set_replicas(&mut self, replicas: u8) -> bool {
        let changes = (1..=RING_REPLICAS_MAX).contains(&replicas) && replicas != self.replicas;
        if changes {
            self.replicas = replicas;
        }
        changes
    }

    /// Adds a worker, or changes its weight.
    pub fn join(&mut self, id: &InstanceId, weight: u16) -> Joined {
        let old = self.weight_of(id).unwrap_or(0);
        if weight == old || !(1..=WEIGHT_MAX).contains(&weight) {
            return Joined::Unchanged;
        }
        if weight > old && self.held() + usize::from(weight - old) > RING_SLOTS_MAX {
            return Joined::Full;
        }
        let worker = self.find_or_add(id);
        if weight > old {
            for _ in old..weight {
                let slot = self.free_slot_for(id);
                self.hold(slot, worker);
            }
        } else {
            self.vacate(worker, usize::from(weight));
        }
        Joined::Changed
    }

    /// Removes a worker, whose slots become vacant, and returns whether it was on the ring.
    pub fn leave(&mut self, id: &InstanceId) -> bool {
        let Ok(at) = self.index_of(id) else { return false };
        let worker = self.by_id[at];
        self.vacate(worker, 0);
        self.forget(at);
        true
    }

    /// Moves workers from the highest slots into the vacant ones until no slot is vacant. Returns
    /// whether anything changed. This reassigns many keys: for example, 19 % of them if a tenth of
    /// the slots are vacant.
    pub fn compact(&mut self) -> bool {
        if self.vacant_slots.is_empty() {
            return false;
        }
        let held = self.held();
        let mut movers: Vec<Handle> = self.table.slots.split_off(held);
        movers.retain(|holder| *holder != VACANT);
        for slot in &mut self.table.slots {
            if *slot == VACANT {
                // `movers` cannot run out: it has one entry for each vacant slot that is left after
                // the split.
                *slot = movers.pop().unwrap_or(VACANT);
            }
        }
        self.table.slots.shrink_to_fit();
        self.vacant_slots = VacantSlots::default();
        self.rebuild_chains();
        true
    }

    /// The number of workers.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns whether the ring has no workers.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// The weight of a worker, `None` if it is not on the ring.
    pub fn weight_of(&self, id: &InstanceId) -> Option<u16> {
        let at = self.index_of(id).ok()?;
        Some(self.table.worker(self.by_id[at]).weight)
    }

    /// The ids and weights of the workers, by ascending id.
    pub fn workers(&self) -> impl ExactSizeIterator<Item = (&InstanceId, u16)> {
        self.by_id.iter().map(|handle| {
            let worker = self.table.worker(*handle);
            (&worker.id, worker.weight)
        })
    }

    /// The number of slots, including vacant ones.
    pub fn slots(&self) -> usize {
        self.table.slots.len()
    }

    /// The holder of each slot, `None` for a vacant one.
    pub fn holders(&self) -> impl ExactSizeIterator<Item = Option<&InstanceId>> {
        self.table.slots.iter().map(|holder| match *holder {
            VACANT => None,
            holder => Some(&self.table.worker(holder).id),
        })
    }

    /// The number of vacant slots.
    pub fn vacant(&self) -> usize {
        self.vacant_slots.len()
    }

    /// Returns the vacant slots, each with the worker that last held it, in the order in which they
    /// became vacant.
    pub fn vacant_slots(&self) -> impl Iterator<Item = (u32, &InstanceId)> {
        self.vacant_slots.iter()
    }

    /// Counts the distinct workers that are recorded as the last holder of a vacant slot. Returns
    /// that count and the total length of their ids in bytes.
    pub(crate) fn last_holders(&self) -> (usize, usize) {
        self.vacant_slots.holders()
    }

    /// Returns the worker that owns a key. Returns `None` only if the ring has no workers.
    pub fn owner(&self, key: &[u8]) -> Option<&InstanceId> {
        self.table.owner(key)
    }

    /// Returns the owner of a key, followed by the workers that hold its replicas. The result has
    /// `replicas` workers, or all workers if the ring has fewer. Asking for more than one worker is
    /// slower, since it computes a score for every worker on the ring.
    pub fn owners(&self, key: &[u8], replicas: usize) -> Vec<&InstanceId> {
        self.table.owners(key, replicas)
    }

    /// Returns the ring in the form that clients download to compute the owners of keys themselves.
    /// `group` is the name of the app.
    pub fn description(&self, group: &str) -> Description {
        Description {
            v: VERSION,
            kind: KIND.into(),
            group: group.into(),
            epoch: self.epoch,
            seed: self.seed(),
            replicas: u64::from(self.replicas),
            workers: self
                .workers()
                .map(|(id, weight)| (id.as_str().into(), weight.into()))
                .collect(),
            slots: self.holder_indexes(),
        }
    }

    /// Returns a checksum of the ring's state. The checksum does not cover the ring's epoch (its
    /// version). Rings with equal state have equal checksums, regardless of their history. This
    /// call is cheap, because the checksum is updated incrementally on every change.
    pub fn fingerprint(&self) -> u64 {
        fingerprint::settings(self.seed(), self.replicas)
            .wrapping_add(self.held_fingerprint)
            .wrapping_add(self.vacant_slots.fingerprint())
    }

    /// Computes the fingerprint from scratch, to verify the incrementally updated
    /// [`Self::fingerprint`].
    pub fn recomputed_fingerprint(&self) -> u64 {
        let hash = |id: &InstanceId| self.table.hash(id.as_str().as_bytes());
        let held = (0..).zip(self.holders()).filter_map(|(slot, holder)| Some((slot, holder?)));
        let held = held.map(|(slot, holder)| fingerprint::held(slot, hash(holder)));
        let before = std::iter::once(None).chain(self.vacant_slots().map(|(slot, _)| Some(slot)));
        let vacant_slots = before
            .zip(self.vacant_slots())
            .map(|(before, (slot, holder))| fingerprint::vacant(before, slot, hash(holder)));
        held.chain(vacant_slots)
            .fold(fingerprint::settings(self.seed(), self.replicas), u64::wrapping_add)
    }

    /// Returns an estimate of the memory used, in bytes. Excludes the id strings, which are shared
    /// with the instances' records.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.table.memory_bytes()
            + self.chain.capacity() * size_of::<u32>()
            + self.by_id.capacity() * size_of::<Handle>()
            + self.vacant_slots.memory_bytes()
    }

    /// Returns the number of occupied slots, which equals the sum of the workers' weights.
    fn held(&self) -> usize {
        self.slots() - self.vacant()
    }

    /// The index of an id in `by_id`, or the index at which to insert it.
    fn index_of(&self, id: &InstanceId) -> Result<usize, usize> {
        self.by_id.binary_search_by(|handle| self.table.worker(*handle).id.cmp(id))
    }

    /// For each slot, the index of its worker in [`Self::workers`], or -1 if the slot is vacant.
    fn holder_indexes(&self) -> Vec<i64> {
        let mut holder_indexes = vec![-1; self.by_id.len()];
        for (index, handle) in (0..).zip(&self.by_id) {
            holder_indexes[*handle as usize] = index;
        }
        let index_of_holder =
            |holder: &Handle| holder_indexes.get(*holder as usize).copied().unwrap_or(-1);
        self.table.slots.iter().map(index_of_holder).collect()
    }

    fn find_or_add(&mut self, id: &InstanceId) -> Handle {
        match self.index_of(id) {
            Ok(at) => self.by_id[at],
            Err(at) => {
                let worker = self.table.add_worker(id.clone());
                push(&mut self.by_id, worker);
                self.by_id[at..].rotate_right(1);
                worker
            }
        }
    }

    /// Takes a slot for a worker. Prefers the slot that this worker vacated last, so that a
    /// returning worker gets its keys back. Otherwise takes the slot that has been vacant the
    /// longest, or appends a new one.
    fn free_slot_for(&mut self, id: &InstanceId) -> u32 {
        self.vacant_slots
            .take_newest_of(id)
            .or_else(|| self.vacant_slots.take_oldest())
            .unwrap_or_else(|| {
                push(&mut self.table.slots, VACANT);
                push(&mut self.chain, END);
                self.table.slots.len() as u32 - 1
            })
    }

    fn hold(&mut self, slot: u32, handle: Handle) {
        self.table.slots[slot as usize] = handle;
        let worker = self.table.worker_mut(handle);
        self.chain[slot as usize] = std::mem::replace(&mut worker.any_slot, slot);
        worker.weight += 1;
        self.held_fingerprint =
            self.held_fingerprint.wrapping_add(fingerprint::held(slot, worker.id_hash));
    }

    /// Frees some of a worker's slots. The worker retains the `keep` slots with the lowest indexes.
    /// The other slots are freed in ascending order.
    fn vacate(&mut self, handle: Handle, keep: usize) {
        let mut slots = self.slots_of(handle);
        slots.sort_unstable();
        let vacated = slots.split_off(keep.min(slots.len()));
        for slot in &vacated {
            self.table.slots[*slot as usize] = VACANT;
        }
        let worker = self.table.worker_mut(handle);
        worker.weight = 0;
        worker.any_slot = END;
        let id = worker.id.clone();
        let id_hash = worker.id_hash;
        let all = slots.iter().chain(&vacated);
        let sum = all.fold(0, |sum: u64, slot| sum.wrapping_add(fingerprint::held(*slot, id_hash)));
        self.held_fingerprint = self.held_fingerprint.wrapping_sub(sum);
        for slot in slots {
            self.hold(slot, handle);
        }
        self.vacant_slots.push(&id, id_hash, vacated);
    }

    /// The slots that a worker holds, in any order.
    fn slots_of(&self, handle: Handle) -> Vec<u32> {
        let worker = self.table.worker(handle);
        let mut slots = Vec::with_capacity(worker.weight.into());
        let mut slot = worker.any_slot;
        while slot != END {
            slots.push(slot);
            slot = self.chain[slot as usize];
        }
        slots
    }

    /// Removes the worker at `by_id[at]`, which must not hold any slots. As with `swap_remove`, the
    /// last worker in `table.workers` moves into the gap and so gets a new handle (index).
    fn forget(&mut self, at: usize) {
        let gone = self.by_id[at];
        let last = self.table.workers.len() as Handle - 1;
        if gone != last {
            if let Ok(index) = self.index_of(&self.table.worker(last).id) {
                self.by_id[index] = gone;
            }
            for slot in self.slots_of(last) {
                self.table.slots[slot as usize] = gone;
            }
        }
        self.by_id.remove(at);
        self.table.remove_worker(gone);
    }

    /// Recomputes the data derived from the slots: each worker's weight and linked list of slots,
    /// and `held_fingerprint`.
    fn rebuild_chains(&mut self) {
        for worker in &mut self.table.workers {
            worker.weight = 0;
            worker.any_slot = END;
        }
        self.held_fingerprint = 0;
        self.chain = vec![END; self.table.slots.len()];
        for slot in 0..self.table.slots.len() {
            let holder = self.table.slots[slot];
            if holder != VACANT {
                self.hold(slot as u32, holder);
            }
        }
    }
}

impl PartialEq for Ring {
    fn eq(&self, other: &Self) -> bool {
        (self.seed(), self.replicas, self.epoch) == (other.seed(), other.replicas, other.epoch)
            && self.workers().eq(other.workers())
            && self.holders().eq(other.holders())
            && self.vacant_slots().eq(other.vacant_slots())
    }
}
