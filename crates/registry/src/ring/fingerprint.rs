//! Hashes of the parts of a ring's state: its settings and each slot. Their wrapping sum is the
//! ring's fingerprint, a checksum. A change updates it by subtracting the hash of the old part and
//! adding the hash of the new one.

use super::arithmetic::{GAMMA, mix64};

const SETTINGS: u64 = 1;
const HELD: u64 = 2;
const VACANT: u64 = 3;

pub(super) fn settings(seed: u64, replicas: u8) -> u64 {
    number([SETTINGS, seed, u64::from(replicas), 0])
}

/// Hashes an occupied slot of the ring, together with the instance that holds it. An instance holds
/// one slot per unit of weight, so these hashes also cover the weights.
pub(super) fn held(slot: u32, holder_hash: u64) -> u64 {
    number([HELD, u64::from(slot), holder_hash, 0])
}

/// Hashes a vacant slot with the hash of its last holder's id and with `before`, the slot that
/// became vacant just before it. Each slot is linked to its predecessor in this way, so the sum of
/// these hashes also covers the order of the vacant slots.
pub(super) fn vacant(before: Option<u32>, slot: u32, holder_hash: u64) -> u64 {
    number([VACANT, u64::from(slot), holder_hash, before.map_or(u64::MAX, u64::from)])
}

fn number(parts: [u64; 4]) -> u64 {
    parts.into_iter().fold(0, |mixed, part| mix64((mixed ^ part).wrapping_add(GAMMA)))
}
