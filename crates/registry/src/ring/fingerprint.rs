//! Hash functions for a ring's fingerprint, which is a checksum of the ring's state.
//!
//! The ring's settings and each of its slots are hashed separately. The fingerprint is the wrapping
//! sum of these hashes. When a slot or a setting changes, the old hash is subtracted from the
//! fingerprint and the new hash is added.

use super::arithmetic::{GAMMA, mix64};

const SETTINGS: u64 = 1;
const HELD: u64 = 2;
const VACANT: u64 = 3;

pub(super) fn settings(seed: u64, replicas: u8) -> u64 {
    number([SETTINGS, seed, u64::from(replicas), 0])
}

/// Hashes an occupied ring slot together with the instance that holds it. An instance holds one
/// slot per unit of weight, so the weights need not be hashed separately.
pub(super) fn held(slot: u32, holder_hash: u64) -> u64 {
    number([HELD, u64::from(slot), holder_hash, 0])
}

/// Computes the hash that a vacant slot adds to the ring's checksum.
///
/// `holder_hash` identifies the worker that last held the slot. `before` is the slot that became
/// vacant just before this one. It is included so that the checksum depends on the order in which
/// the slots became vacant.
pub(super) fn vacant(before: Option<u32>, slot: u32, holder_hash: u64) -> u64 {
    number([VACANT, u64::from(slot), holder_hash, before.map_or(u64::MAX, u64::from)])
}

fn number(parts: [u64; 4]) -> u64 {
    parts.into_iter().fold(0, |mixed, part| mix64((mixed ^ part).wrapping_add(GAMMA)))
}
