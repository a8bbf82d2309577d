//! What tokens use of their [quotas](Quota).

use std::ops::{Add, Sub};

pub use roster_types::quota::{Quota, Quotas};

/// What one token, or all together, have stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// See [`Quota::Objects`].
    pub objects: u64,
    /// See [`Quota::Bytes`]. An estimate that is the same on all nodes.
    pub bytes: u64,
    /// See [`Quota::ShardSets`].
    pub shard_sets: u64,
    /// The size of the responses that are kept for idempotency keys, as counted against
    /// `IDEMPOTENCY_BYTES_MAX`.
    pub response_bytes: u64,
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            objects: self.objects + other.objects,
            bytes: self.bytes + other.bytes,
            shard_sets: self.shard_sets + other.shard_sets,
            response_bytes: self.response_bytes + other.response_bytes,
        }
    }
}

impl Sub for Usage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            objects: self.objects.saturating_sub(other.objects),
            bytes: self.bytes.saturating_sub(other.bytes),
            shard_sets: self.shard_sets.saturating_sub(other.shard_sets),
            response_bytes: self.response_bytes.saturating_sub(other.response_bytes),
        }
    }
}
