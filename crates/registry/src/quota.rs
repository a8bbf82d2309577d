//! Storage usage, as counted against the [quotas](Quota) of tokens.

use std::ops::{Add, Sub};

pub use roster_types::quota::{Quota, Quotas};

/// The storage used by one token, or by all tokens together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// See [`Quota::Objects`].
    pub objects: u64,
    /// See [`Quota::Bytes`]. An estimate that is the same on all nodes.
    pub bytes: u64,
    /// See [`Quota::ShardSets`].
    pub shard_sets: u64,
    /// The size of the responses that are cached for idempotency keys, as counted against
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
