//! [`Description`]: the format in which clients fetch a hash ring.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::KIND;
use super::table::{Table, VACANT};
use crate::limits::{RING_REPLICAS_MAX, RING_SEED_MAX, RING_SLOTS_MAX, WEIGHT_MAX};
use crate::names::{InstanceId, InvalidName, Revision};

/// The version of the description's format.
pub const VERSION: u64 = 1;

/// Everything that a client needs to compute which workers of a ring own a key. It is sent as a
/// JSON object, or as a MessagePack map with the same fields. All numbers are integers below 2^53.
/// Unknown fields are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// The version of the format, [`VERSION`].
    pub v: u64,
    /// The name of the algorithm, [`KIND`].
    pub kind: SmolStr,
    /// The name of the app whose ring this is.
    pub group: SmolStr,
    /// The ring's version: the revision of its last change, 0 if there was none.
    pub epoch: Revision,
    /// The seed for the hashes of keys and ids.
    pub seed: u64,
    /// The default number of workers that hold a key.
    pub replicas: u64,
    /// The ids and weights of the workers, sorted by id in ascending order. The ids must be unique.
    pub workers: Vec<(SmolStr, u64)>,
    /// The slots that keys are hashed to. Each element is the index of the slot's holder in the
    /// `workers` list, or -1 if the slot is vacant.
    pub slots: Vec<i64>,
}

/// The reason why a [`Description`], or the ring data in a snapshot, is not a valid ring.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error(
        "the ring's description has version {0}, but this binary reads version {VERSION}; upgrade \
         the binary"
    )]
    Version(u64),
    #[error("the ring is of kind {0:?}; this binary only supports {KIND:?}; upgrade the binary")]
    Kind(SmolStr),
    #[error("the ring's {field} must be {min} to {max}, not {value}")]
    Number { field: &'static str, value: u64, min: u64, max: u64 },
    #[error("the ring's worker {index} is invalid: its id {why}")]
    Id { index: usize, why: InvalidName },
    #[error("worker {id:?} of the ring is out of order: ids must be unique and sorted bytewise")]
    Order { id: InstanceId },
    #[error("worker {id:?} of the ring has weight {weight}; it must be 1 to {WEIGHT_MAX}")]
    Weight { id: InstanceId, weight: u64 },
    #[error("the ring has {0} slots; the limit is {RING_SLOTS_MAX}")]
    TooManySlots(usize),
    #[error(
        "slot {slot} of the ring has holder {holder}; it must be -1 or the index of one of {workers} workers"
    )]
    Slot { slot: usize, holder: i64, workers: usize },
    #[error("worker {id:?} of the ring holds {slots} slots, but its weight is {weight}")]
    Share { id: InstanceId, weight: u64, slots: u64 },
    #[error("slot {0} is listed as vacant, but it is held, does not exist, or is listed twice")]
    VacantSlot(u32),
    #[error("the ring has {vacant} vacant slots, but only {listed} are listed")]
    VacantSlots { listed: usize, vacant: usize },
}

impl Description {
    /// Validates the description and builds the lookup table, with the workers in the order of
    /// their ids.
    pub fn table(&self) -> Result<Table, Malformed> {
        if self.v != VERSION {
            return Err(Malformed::Version(self.v));
        }
        if self.kind != KIND {
            return Err(Malformed::Kind(self.kind.clone()));
        }
        let check = |field, value, min, max| {
            if (min..=max).contains(&value) {
                Ok(())
            } else {
                Err(Malformed::Number { field, value, min, max })
            }
        };
        check("epoch", self.epoch.0, 0, (1 << 53) - 1)?;
        check("seed", self.seed, 0, RING_SEED_MAX)?;
        check("replicas", self.replicas, 1, RING_REPLICAS_MAX.into())?;
        if self.slots.len() > RING_SLOTS_MAX {
            return Err(Malformed::TooManySlots(self.slots.len()));
        }
        let mut table = Table::new(self.seed);
        for (index, (id, weight)) in self.workers.iter().enumerate() {
            let id = InstanceId::new(id.clone()).map_err(|why| Malformed::Id { index, why })?;
            if table.workers.last().is_some_and(|before| before.id >= id) {
                return Err(Malformed::Order { id });
            }
            if !(1..=u64::from(WEIGHT_MAX)).contains(weight) {
                return Err(Malformed::Weight { id, weight: *weight });
            }
            table.add_worker(id);
        }
        let mut held = vec![0; self.workers.len()];
        table.slots.reserve_exact(self.slots.len());
        for (slot, holder) in self.slots.iter().enumerate() {
            table.slots.push(match usize::try_from(*holder) {
                Ok(index) if index < held.len() => {
                    held[index] += 1;
                    index as u32
                }
                _ if *holder == -1 => VACANT,
                _ => return Err(Malformed::Slot { slot, holder: *holder, workers: held.len() }),
            });
        }
        for ((worker, (_, weight)), slots) in table.workers.iter_mut().zip(&self.workers).zip(held)
        {
            if slots != *weight {
                return Err(Malformed::Share { id: worker.id.clone(), weight: *weight, slots });
            }
            worker.weight = *weight as u16;
        }
        Ok(table)
    }
}
