//! The format in which a hash ring is stored in snapshots.

use roster_types::ring::table::VACANT;
use serde::{Deserialize, Serialize};

use super::{Description, Malformed, Ring};
use crate::names::InstanceId;

#[derive(Serialize, Deserialize)]
pub(super) struct State {
    ring: Description,
    /// The ring's vacant slots, starting with the slot that has been vacant longest. Each entry
    /// contains the slot and the id of the worker that last held the slot.
    ///
    /// To save space, the id is `None` if it is the same as in the previous entry. Worker ids can
    /// be long, and one worker may have held a thousand slots.
    vacant: Vec<(u32, Option<InstanceId>)>,
}

impl From<Ring> for State {
    fn from(ring: Ring) -> Self {
        let mut before = None;
        let vacant = ring.vacant_slots().map(|(slot, holder)| {
            (slot, (before.replace(holder) != Some(holder)).then(|| holder.clone()))
        });
        Self { ring: ring.description(""), vacant: vacant.collect() }
    }
}

impl TryFrom<State> for Ring {
    type Error = Malformed;

    fn try_from(State { ring: description, vacant }: State) -> Result<Self, Malformed> {
        let table = description.table()?;
        check_vacant(&table.slots, &vacant)?;
        let mut ring = Self::new(description.seed, description.replicas as u8);
        ring.epoch = description.epoch;
        ring.by_id = (0..table.workers.len() as u32).collect();
        ring.table = table;
        ring.rebuild_chains();
        for run in vacant.chunk_by(|(_, one), (_, next)| next.is_none() || one == next) {
            let slots = run.iter().map(|(slot, _)| *slot).collect();
            let holder = run[0].1.as_ref().ok_or(Malformed::VacantSlot(run[0].0))?;
            let holder_hash = ring.table.hash(holder.as_str().as_bytes());
            ring.vacant_slots.push(holder, holder_hash, slots);
        }
        Ok(ring)
    }
}

/// Checks that the `listed` slots are exactly the vacant entries in `slots`, with no duplicates.
fn check_vacant(slots: &[u32], listed: &[(u32, Option<InstanceId>)]) -> Result<(), Malformed> {
    let mut unlisted: Vec<bool> = slots.iter().map(|holder| *holder == VACANT).collect();
    let vacant = unlisted.iter().filter(|vacant| **vacant).count();
    for (slot, _) in listed {
        match unlisted.get_mut(*slot as usize) {
            Some(unlisted @ true) => *unlisted = false,
            _ => return Err(Malformed::VacantSlot(*slot)),
        }
    }
    if listed.len() != vacant {
        return Err(Malformed::VacantSlots { listed: listed.len(), vacant });
    }
    Ok(())
}
