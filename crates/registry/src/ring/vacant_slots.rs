//! The vacant slots of a ring. Keys hash to numbered slots, and a slot becomes vacant when its
//! worker leaves. The slots are ordered by when they became vacant, and keep their last holder.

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
    /// The number of different last holders, and the bytes of their ids.
    holders: (usize, usize),
    fingerprint: u64,
}

/// Slots that one worker gave up together, in the order in which they became vacant.
#[derive(Clone, Debug)]
struct Run {
    holder: InstanceId,
    holder_hash: u64,
    slots: Arc<[u32]>,
    /// The part of `slots` that is still vacant; never empty in [`VacantSlots::runs`].
    vacant: Range<usize>,
}

/// A vacant slot and the hash of its last holder's id. Both are inputs to the ring's checksum
/// (fingerprint).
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

    /// The number of different last holders, and the bytes of their ids. Unlike the number of
    /// [`Run`]s, both are the same after a snapshot is loaded.
    pub fn holders(&self) -> (usize, usize) {
        self.holders
    }

    fn has_holder(&self, holder: &InstanceId) -> bool {
        self.by_holder.get_next(&(holder.clone(), 0)).is_some_and(|(next, _)| next == holder)
    }

    /// The vacant slots with their last holders, the longest vacant first.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &InstanceId)> {
        self.runs.values().flat_map(|run| run.rest().iter().map(|slot| (*slot, &run.holder)))
    }

    /// Adds slots as the most recently vacated, in the given order. `holder_hash` is the ring's
    /// hash of the holder's id.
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

    /// Takes the most recently vacated slot among those whose last holder is `holder`.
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

    /// Returns the vacant slots' part of the ring's checksum: the wrapping sum of
    /// [`fingerprint::vacant`] over all of them. Each term includes the preceding slot, so the sum
    /// covers the order of the slots and can still be updated incrementally.
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// An estimate of the memory used, in bytes, without the texts of ids.
    pub fn memory_bytes(&self) -> usize {
        let run = size_of::<(Age, Run)>() + size_of::<(InstanceId, Age)>();
        // The maps' B-tree nodes are about two thirds full, hence the factor 3/2. The `Arc` around
        // each list of slots adds two reference counts.
        let runs = self.runs.len() * (run * 3 / 2 + 2 * size_of::<usize>());
        runs + self.count * size_of::<u32>()
    }

    /// Stores a group of vacant slots after one slot was taken from it, or removes the group if it
    /// is empty now.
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
