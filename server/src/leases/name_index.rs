//! Index of leases by instance name.
//!
//! Without this index, a heartbeat that names an instance would find its session through the apps
//! and instances of the catalogue. That takes a dozen memory accesses, and with a million instances
//! the data is not in the CPU caches. The index needs one or two accesses.
//!
//! The index contains only instances that registered without a session, and so got a private one.
//! All other instances are looked up in the catalogue. A private session ends with its instance, so
//! an entry is valid as long as the lease that it points to belongs to the same session. Callers
//! must check that with [`NamedLease::is_of`].

use std::hash::Hasher;
use std::num::NonZeroU64;

use parking_lot::RwLock;
use roster_registry::names::SessionId;
use siphasher::sip128::{Hasher128, SipHasher13};

use super::batch_cache::random_key;
use super::position::LeasePosition;
use super::stable_vec::StableVec;

/// Number of parts that the index is sharded into. Each has its own lock and grows separately, so
/// growing never blocks lookups for long.
const PARTS: u64 = 256;

/// Number of hash table slots in each separately allocated chunk (4 KiB). Smaller chunks would need
/// more pointers, which would fit less well into the CPU caches.
const SLOTS_PER_CHUNK: usize = 256;

/// Finds the lease of an instance by its app and id. Each leader builds its own index.
#[derive(Debug)]
pub struct NameIndex {
    /// The SipHash key. Random, so that clients cannot construct colliding names.
    key: [u8; 16],
    parts: Vec<RwLock<Part>>,
}

/// Hash of an instance's app and id, 72 bits in total: 8 select the partition of the index, and 64
/// (`tag`) are the key within that partition. With a million names, the chance that any two of them
/// collide is one in 10 billion. Heartbeats for one of the two instances would then renew the
/// other.
#[derive(Clone, Copy, Debug)]
pub struct NameHash {
    part: usize,
    tag: NonZeroU64,
}

/// Entry of the index: the position of a lease, and the session that had this position when the
/// entry was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NamedLease {
    pub position: LeasePosition,
    session: u32,
}

impl NamedLease {
    fn of(session: SessionId, position: LeasePosition) -> Self {
        Self { position, session: low(session) }
    }

    fn is_later_than(self, other: Self) -> bool {
        self.session.wrapping_sub(other.session).cast_signed() > 0
    }

    /// Returns whether this entry was added for `session`. Compares only the lower 32 bits of the
    /// ids. Session ids are sequential, so a false match needs two ids that are four billion apart.
    pub fn is_of(self, session: SessionId) -> bool {
        self.session == low(session)
    }
}

fn low(session: SessionId) -> u32 {
    session.0 as u32
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    tag: NonZeroU64,
    known: NamedLease,
}

/// Hash table with open addressing and linear probing that needs no tombstones (Knuth, The Art of
/// Computer Programming, vol. 3, 6.4, algorithm R). It is hand-written to save memory: it grows in
/// place by a quarter at a time, so a million names take 18 to 24 bytes each. A table that doubles
/// takes up to 39 bytes per name, and leaves as much again unused in the allocator.
#[derive(Debug, Default)]
struct Part {
    slots: StableVec<Option<Slot>, SLOTS_PER_CHUNK>,
    taken: usize,
}

impl Default for NameIndex {
    fn default() -> Self {
        Self { key: random_key(), parts: (0..PARTS).map(|_| RwLock::default()).collect() }
    }
}

impl NameIndex {
    pub fn name(&self, app: &str, id: &str) -> NameHash {
        let mut hasher = SipHasher13::new_with_key(&self.key);
        hasher.write(app.as_bytes());
        // Separates the app name from the instance id. The byte never occurs in UTF-8.
        hasher.write_u8(0xff);
        hasher.write(id.as_bytes());
        let hash = hasher.finish128();
        let tag = NonZeroU64::new(hash.h1).unwrap_or(NonZeroU64::MIN);
        NameHash { part: (hash.h2 % PARTS) as usize, tag }
    }

    pub fn find(&self, name: NameHash) -> Option<NamedLease> {
        self.parts[name.part].read().find(name.tag)
    }

    /// Adds an instance name. If the name already has an entry, because the instance has registered
    /// again, the entry of the later session wins.
    pub fn insert(&self, name: NameHash, session: SessionId, position: LeasePosition) {
        let slot = Slot { tag: name.tag, known: NamedLease::of(session, position) };
        self.parts[name.part].write().insert(slot);
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.parts.iter().map(|part| part.read().taken).sum()
    }

    /// Removes the entry for an instance name if it belongs to `session`. The entry stays if the
    /// instance has registered again with a later session.
    pub fn remove(&self, name: NameHash, session: SessionId) {
        let mut part = self.parts[name.part].write();
        if part.find(name.tag).is_some_and(|known| known.is_of(session)) {
            part.remove(name.tag);
        }
    }
}

/// Returns the slot at which linear probing starts for the hash `tag`. The number of `slots` must
/// not be zero.
fn preferred_slot(tag: NonZeroU64, slots: usize) -> usize {
    ((u128::from(tag.get()) * slots as u128) >> 64) as usize
}

impl Part {
    /// Returns `Ok` with the slot that holds the name hash `tag`, or `Err` with the free slot where
    /// it belongs. The caller must ensure that the table has a free slot.
    fn position(&self, tag: NonZeroU64) -> Result<usize, usize> {
        let mut at = preferred_slot(tag, self.slots.len());
        loop {
            match self.slots[at] {
                Some(slot) if slot.tag == tag => return Ok(at),
                Some(_) => at = self.after(at),
                None => return Err(at),
            }
        }
    }

    fn after(&self, at: usize) -> usize {
        if at + 1 == self.slots.len() { 0 } else { at + 1 }
    }

    fn find(&self, tag: NonZeroU64) -> Option<NamedLease> {
        if self.taken == 0 {
            return None;
        }
        let at = self.position(tag).ok()?;
        self.slots[at].map(|slot| slot.known)
    }

    fn insert(&mut self, slot: Slot) {
        if (self.taken + 1) * 8 > self.slots.len() * 7 {
            self.grow();
        }
        match self.position(slot.tag) {
            Ok(at) => {
                let is_later = |old: Slot| slot.known.is_later_than(old.known);
                if self.slots[at].is_none_or(is_later) {
                    self.slots[at] = Some(slot);
                }
            }
            Err(at) => {
                self.slots[at] = Some(slot);
                self.taken += 1;
            }
        }
    }

    fn grow(&mut self) {
        let room = self.slots.len();
        let all: Vec<Slot> = (0..room).filter_map(|at| self.slots[at].take()).collect();
        (0..room / 4 + 8).for_each(|_| self.slots.push(None));
        for slot in all {
            if let Err(at) = self.position(slot.tag) {
                self.slots[at] = Some(slot);
            }
        }
    }

    /// Removes the entry with the hash `tag`. A lookup stops at the first empty slot, so later
    /// entries that the new hole would hide are shifted back into it.
    fn remove(&mut self, tag: NonZeroU64) {
        if self.taken == 0 {
            return;
        }
        let Ok(mut hole) = self.position(tag) else { return };
        let mut at = hole;
        loop {
            at = self.after(at);
            let Some(slot) = self.slots[at] else { break };
            let preferred_slot = preferred_slot(slot.tag, self.slots.len());
            // The entry may stay if lookups for it start after the hole, and so reach it without
            // crossing the hole.
            let stays = if hole <= at {
                hole < preferred_slot && preferred_slot <= at
            } else {
                hole < preferred_slot || preferred_slot <= at
            };
            if !stays {
                self.slots[hole] = Some(slot);
                hole = at;
            }
        }
        self.slots[hole] = None;
        self.taken -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    fn known(session: u64) -> NamedLease {
        NamedLease::of(SessionId(session), LeasePosition::new(0, session as u32))
    }

    #[test]
    fn a_slot_takes_16_bytes() {
        assert_eq!(size_of::<Option<Slot>>(), 16);
    }

    #[test]
    fn names_differ_by_app_and_id() {
        let name_index = NameIndex::default();
        let insert = |app, id, session| {
            name_index.insert(
                name_index.name(app, id),
                SessionId(session),
                LeasePosition::new(0, session as u32),
            );
        };
        insert("pay", "a", 1);
        insert("pa", "ya", 2);
        let find = |app, id| name_index.find(name_index.name(app, id));
        assert_eq!(find("pay", "a"), Some(known(1)));
        assert_eq!(find("pa", "ya"), Some(known(2)));
        assert_eq!(find("p", "aya"), None);
    }

    #[test]
    fn the_later_session_keeps_a_name_in_any_order() {
        let name_index = NameIndex::default();
        let name = name_index.name("pay", "a");
        for session in [5, 4] {
            name_index.insert(name, SessionId(session), known(session).position);
        }
        assert_eq!(name_index.find(name), Some(known(5)));
        name_index.remove(name, SessionId(4));
        assert_eq!(name_index.find(name), Some(known(5)));
        name_index.remove(name, SessionId(5));
        assert_eq!(name_index.find(name), None);
    }

    #[derive(Clone, Copy, Debug)]
    enum Action {
        Insert,
        Remove,
    }

    proptest! {
        /// Many of the generated hashes map to the first or the last slot, so that they collide and
        /// probing wraps around.
        #[test]
        fn a_part_behaves_like_a_map(
            actions in prop::collection::vec(
                (
                    prop_oneof![Just(Action::Insert), Just(Action::Remove)],
                    prop_oneof![1..24_u64, u64::MAX - 24..u64::MAX, any::<u64>().prop_map(|tag| tag | 1)],
                ),
                0..300,
            ),
        ) {
            let mut part = Part::default();
            let mut model = HashMap::new();
            for (session, (action, tag)) in (1..).zip(actions) {
                let tag = NonZeroU64::new(tag).expect("it is above 0");
                match action {
                    Action::Insert => {
                        part.insert(Slot { tag, known: known(session) });
                        model.insert(tag, known(session));
                    }
                    Action::Remove => {
                        if model.remove(&tag).is_some() {
                            part.remove(tag);
                        }
                    }
                }
                prop_assert_eq!(part.taken, model.len());
                for (tag, known) in &model {
                    prop_assert_eq!(part.find(*tag), Some(*known));
                }
                let taken = (0..part.slots.len()).filter(|at| part.slots[*at].is_some());
                prop_assert_eq!(taken.count(), model.len());
            }
        }
    }
}
