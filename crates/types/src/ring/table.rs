//! The lookup table that maps keys to the workers of a hash ring. The table is an array of slots.
//! Each key is hashed to a slot, and is owned by the worker in that slot. Roster nodes and clients
//! use the same implementation.

use super::arithmetic::{GAMMA, jump, mix64, token, xxh64};
use crate::names::InstanceId;

/// The number of slots tried for a key. If all of them are vacant, rendezvous hashing over all
/// workers chooses the owner.
const PROBES: u64 = 8;

/// An index into [`Table::workers`]. It may change when any worker is removed.
pub type Handle = u32;

/// The value in [`Table::slots`] for a slot that no worker holds.
pub const VACANT: Handle = Handle::MAX;

/// The end marker of a worker's linked list of slots.
pub const END: u32 = u32::MAX;

/// The part of a ring that determines the owner of a key.
#[derive(Clone, Debug)]
pub struct Table {
    /// The seed for the hashes of keys and ids.
    pub seed: u64,
    /// The slots that keys are hashed to. Each element is the handle of the worker that holds the
    /// slot, or [`VACANT`].
    pub slots: Vec<Handle>,
    /// The workers, indexed by [`Handle`] and not sorted.
    pub workers: Vec<Worker>,
    /// The hash ([`token`]) of each worker's first virtual node, in the order of `workers`. In
    /// rendezvous hashing, a worker has one virtual node per unit of weight. Ranking the workers
    /// for a key reads all of these hashes, so they are stored contiguously.
    first_tokens: Vec<u64>,
}

/// A worker on the ring. It holds one slot of [`Table::slots`] per unit of its weight.
#[derive(Clone, Debug)]
pub struct Worker {
    pub id: InstanceId,
    /// XXH64 of the id with the ring's seed.
    pub id_hash: u64,
    /// The number of slots that the worker holds.
    pub weight: u16,
    /// The head of the linked list of this worker's slots, or [`END`] if the worker has no slots.
    /// Only the server maintains these lists, in its `Ring` type. In a [`super::View`], this field
    /// is always [`END`].
    pub any_slot: u32,
}

impl Table {
    pub fn new(seed: u64) -> Self {
        Self { seed, slots: Vec::new(), workers: Vec::new(), first_tokens: Vec::new() }
    }

    pub fn hash(&self, bytes: &[u8]) -> u64 {
        xxh64(bytes, self.seed)
    }

    /// Adds a worker that holds no slot yet.
    pub fn add_worker(&mut self, id: InstanceId) -> Handle {
        let id_hash = self.hash(id.as_str().as_bytes());
        let handle = self.workers.len() as Handle;
        push(&mut self.workers, Worker { id, id_hash, weight: 0, any_slot: END });
        push(&mut self.first_tokens, token(id_hash, 0));
        handle
    }

    /// Removes a worker that holds no slots. The last worker in `workers` is moved into its place
    /// and takes over its handle. The caller must store that handle in the moved worker's slots.
    pub fn remove_worker(&mut self, handle: Handle) -> Worker {
        self.first_tokens.swap_remove(handle as usize);
        self.workers.swap_remove(handle as usize)
    }

    pub fn worker(&self, handle: Handle) -> &Worker {
        &self.workers[handle as usize]
    }

    pub fn worker_mut(&mut self, handle: Handle) -> &mut Worker {
        &mut self.workers[handle as usize]
    }

    /// The worker that owns a key, `None` only if there are no workers.
    pub fn owner(&self, key: &[u8]) -> Option<&InstanceId> {
        let owner = self.owner_of(self.hash(key))?;
        Some(&self.worker(owner).id)
    }

    /// Returns the key's owner, followed by the other workers with the highest rendezvous hashing
    /// scores for the key: at most `replicas` distinct workers.
    pub fn owners(&self, key: &[u8], replicas: usize) -> Vec<&InstanceId> {
        let hash = self.hash(key);
        let Some(further) = replicas.checked_sub(1) else { return Vec::new() };
        let Some(owner) = self.owner_of(hash) else { return Vec::new() };
        let mut owners = Vec::with_capacity(replicas.min(self.workers.len()));
        owners.push(&self.worker(owner).id);
        if further > 0 {
            let others = self.ranked(hash, further, owner);
            owners.extend(others.into_iter().map(|(_, handle)| &self.worker(handle).id));
        }
        owners
    }

    fn owner_of(&self, hash: u64) -> Option<Handle> {
        if self.workers.is_empty() {
            return None;
        }
        self.probed(hash).or_else(|| {
            let best = self.ranked(hash, 1, VACANT);
            best.first().map(|(_, handle)| *handle)
        })
    }

    /// Tries up to [`PROBES`] slots for a key, and returns the holder of the first one that is not
    /// vacant.
    fn probed(&self, hash: u64) -> Option<Handle> {
        let slots = self.slots.len() as u32;
        let first = self.slots[jump(hash, slots) as usize];
        if first != VACANT {
            return Some(first);
        }
        (1..PROBES)
            .map(|probe| mix64(hash.wrapping_add(GAMMA.wrapping_mul(probe))))
            .map(|hash| self.slots[jump(hash, slots) as usize])
            .find(|holder| *holder != VACANT)
    }

    /// Returns the `count` workers with the highest rendezvous hashing scores for a key's `hash`,
    /// as (score, handle), best first. Skips the worker `except`.
    fn ranked(&self, hash: u64, count: usize, except: Handle) -> Vec<(u64, Handle)> {
        let mut best = Vec::with_capacity(count.min(self.workers.len()) + 1);
        let mut least = 0;
        for (handle, worker) in (0..).zip(&self.workers) {
            let score = self.score(hash, handle, worker);
            if score < least || handle == except {
                continue;
            }
            let at = best.partition_point(|(other, rival)| {
                *other > score || (*other == score && self.worker(*rival).id < worker.id)
            });
            best.insert(at, (score, handle));
            best.truncate(count);
            if best.len() == count {
                least = best[count - 1].0;
            }
        }
        best
    }

    /// Returns a worker's rendezvous hashing score for a key: the highest hash among its virtual
    /// nodes. A worker has one virtual node per unit of weight, so a heavier one wins more often.
    fn score(&self, hash: u64, handle: Handle, worker: &Worker) -> u64 {
        let first = mix64(hash ^ self.first_tokens[handle as usize]);
        (1..u64::from(worker.weight))
            .map(|copy| mix64(hash ^ token(worker.id_hash, copy)))
            .fold(first, u64::max)
    }

    /// Estimates the memory used, in bytes. Omits the workers' id strings, which are shared.
    pub fn memory_bytes(&self) -> usize {
        self.slots.capacity() * size_of::<Handle>()
            + self.workers.capacity() * size_of::<Worker>()
            + self.first_tokens.capacity() * size_of::<u64>()
    }
}

/// Pushes an item, growing the capacity by a sixteenth instead of doubling it. Most changes to a
/// ring start from a fresh clone, which has no spare capacity. Doubling would then leave half of
/// each clone's memory unused.
pub fn push<T>(list: &mut Vec<T>, item: T) {
    if list.len() == list.capacity() {
        list.reserve_exact(list.len() / 16 + 4);
    }
    list.push(item);
}
