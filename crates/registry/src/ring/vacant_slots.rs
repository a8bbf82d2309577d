//! The vacant slots of a ring. Keys hash to numbered slots, and a slot becomes vacant when its
//! worker leaves. This module records the order in which slots became vacant, and the worker that
//! last held each slot.

use std::ops::Range;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::fingerprint;
use crate::names::InstanceId;

/// A sequence number that orders groups of slots ([`Run`]s) by when they became vacant; lower is
/// older.
type Age = u64;

/// The vacant slots of a ring. All slots that a worker gives up together are stored as one [`Run`],
/// so removing a worker adds a single entry, whatever its weight. Clones share their data.
#[derive(Clone, Debug, Default)]
pub(super) struct VacantSlots {
    runs: OrdMap<Age, Run>,
    by_holder: OrdSet<(InstanceId, Age)>,
    next_age: Age,
    count: usize,
    /// The number of distinct workers that are recorded as the last holder of a vacant slot, and
    /// the total length of their ids in bytes.
    holders: (usize, usize),
    fingerprint: u64,
}

/// A group of hash ring slots that one worker vacated in a single operation. The slots are listed
/// in the order in which they became vacant.
#[derive(Clone, Debug)]
struct Run {
    holder: InstanceId,
    holder_hash: u64,
    slots: Arc<[u32]>,
    /// The range of `slots` that is still vacant. A run is removed from [`VacantSlots::runs`] when
    /// this range becomes empty.
    vacant: Range<usize>,
}

/// A vacant slot in the ring, with the hashed id of the worker that last held the slot. Both values
/// are included in the ring's checksum.
#[derive(Clone, Copy)]
struct Mark {
    slot: u32,
    holder_hash: u64,
}

impl VacantSlots {
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Counts the distinct workers that are recorded as the last holder of a vacant slot. Returns
    /// that count and the total length of their ids in bytes. Both values stay the same when the
    /// ring is saved to a snapshot and loaded again, whereas the number of [`Run`]s may change.
    pub fn holders(&self) -> (usize, usize) {
        self.holders
    }

    fn has_holder(&self, holder: &InstanceId) -> bool {
        self.by_holder.get_next(&(holder.clone(), 0)).is_some_and(|(next, _)| next == holder)
    }

    /// Returns the vacant slots, each with the worker that last held it, in the order in which they
    /// became vacant.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &InstanceId)> {
        self.runs.values().flat_map(|run| run.rest().iter().map(|slot| (*slot, &run.holder)))
    }

    /// Appends slots that the worker `holder` has just vacated, in the given order. `holder_hash`
    /// is the hash of that worker's id.
    pub fn push(&mut self, holder: &InstanceId, holder_hash: u64, slots: Vec<u32>) {
        if slots.is_empty() {
            return;
        }
        let mut before = self.runs.get_max().map(|(_, run)| run.newest());
        for slot in &slots {
            let mark = Mark { slot: *slot, holder_hash };
            self.count_in(before, mark);
            before = Some(mark);
        }
        self.count += slots.len();
        if !self.has_holder(holder) {
            self.holders = (self.holders.0 + 1, self.holders.1 + holder.as_str().len());
        }
        self.by_holder.insert((holder.clone(), self.next_age));
        let vacant = 0..slots.len();
        let run = Run { holder: holder.clone(), holder_hash, slots: slots.into(), vacant };
        self.runs.insert(self.next_age, run);
        self.next_age += 1;
    }

    /// Removes and returns the slot that the given worker vacated most recently, if any of its
    /// slots are still vacant.
    pub fn take_newest_of(&mut self, holder: &InstanceId) -> Option<u32> {
        let (_, age) = self.by_holder.get_prev(&(holder.clone(), Age::MAX))?;
        let age = *age;
        let run = self.runs.get(&age).filter(|run| run.holder == *holder)?.clone();
        let taken = run.newest();
        let before = match run.rest() {
            [.., before, _] => Some(run.mark(*before)),
            _ => self.newest_before(age),
        };
        let after = self.oldest_after(age);
        self.unlink(before, taken, after);
        let vacant = run.vacant.start..run.vacant.end - 1;
        self.keep(age, Run { vacant, ..run });
        Some(taken.slot)
    }

    /// Takes the slot that has been vacant the longest.
    pub fn take_oldest(&mut self) -> Option<u32> {
        let (age, run) = self.runs.get_min()?;
        let age = *age;
        let run = run.clone();
        let taken = run.oldest();
        let after = match run.rest() {
            [_, after, ..] => Some(run.mark(*after)),
            _ => self.oldest_after(age),
        };
        self.unlink(None, taken, after);
        let vacant = run.vacant.start + 1..run.vacant.end;
        self.keep(age, Run { vacant, ..run });
        Some(taken.slot)
    }

    /// Returns the vacant slots' contribution to the ring's checksum: the wrapping sum of
    /// [`fingerprint::vacant`] over all vacant slots. Each slot is hashed together with its
    /// predecessor. The sum therefore depends on the order of the slots, but can still be updated
    /// incrementally.
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// Returns an estimate of the memory used, in bytes, excluding the id strings.
    pub fn memory_bytes(&self) -> usize {
        let run = size_of::<(Age, Run)>() + size_of::<(InstanceId, Age)>();
        // The maps' B-tree nodes are about two thirds full, hence the factor 3/2. The `Arc` around
        // each list of slots adds two reference counts.
        let runs = self.runs.len() * (run * 3 / 2 + 2 * size_of::<usize>());
        runs + self.count * size_of::<u32>()
    }

    /// Writes back a group of vacant slots from which the caller has just removed one slot. If the
    /// group is now empty, deletes the group instead.
    fn keep(&mut self, age: Age, run: Run) {
        self.count -= 1;
        if run.vacant.is_empty() {
            self.runs.remove(&age);
            self.by_holder.remove(&(run.holder.clone(), age));
            if !self.has_holder(&run.holder) {
                self.holders = (self.holders.0 - 1, self.holders.1 - run.holder.as_str().len());
            }
        } else {
            self.runs.insert(age, run);
        }
    }

    fn newest_before(&self, age: Age) -> Option<Mark> {
        let before = age.checked_sub(1)?;
        self.runs.get_prev(&before).map(|(_, run)| run.newest())
    }

    fn oldest_after(&self, age: Age) -> Option<Mark> {
        self.runs.get_next(&(age + 1)).map(|(_, run)| run.oldest())
    }

    fn unlink(&mut self, before: Option<Mark>, taken: Mark, after: Option<Mark>) {
        self.count_out(before, taken);
        if let Some(after) = after {
            self.count_out(Some(taken), after);
            self.count_in(before, after);
        }
    }

    fn count_in(&mut self, before: Option<Mark>, mark: Mark) {
        self.fingerprint = self.fingerprint.wrapping_add(mark.after(before));
    }

    fn count_out(&mut self, before: Option<Mark>, mark: Mark) {
        self.fingerprint = self.fingerprint.wrapping_sub(mark.after(before));
    }
}

impl Run {
    fn rest(&self) -> &[u32] {
        &self.slots[self.vacant.clone()]
    }

    fn mark(&self, slot: u32) -> Mark {
        Mark { slot, holder_hash: self.holder_hash }
    }

    fn oldest(&self) -> Mark {
        self.mark(self.slots[self.vacant.start])
    }

    fn newest(&self) -> Mark {
        self.mark(self.slots[self.vacant.end - 1])
    }
}

impl Mark {
    fn after(self, before: Option<Self>) -> u64 {
        fingerprint::vacant(before.map(|previous| previous.slot), self.slot, self.holder_hash)
    }
}
