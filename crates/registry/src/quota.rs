//! Storage usage, as counted against the [quotas](Quota) of tokens and the limits of the state.

use std::ops::{Add, Sub};

pub use roster_types::quota::{Quota, Quotas};

use crate::command::FLEET_LIMITS_SINCE;
use crate::limits::{
    APPS_WITH_METRICS_MAX, QUOTA_BYTES_DEFAULT, QUOTA_OBJECTS_DEFAULT, QUOTA_SHARD_SETS_DEFAULT,
    SHARD_SETS_MAX, TOKEN_SECRETS_MAX, TOKENS_MAX,
};

/// The limits of the state that depend on the cluster version, and the default storage quotas. During
/// an upgrade, all nodes must apply those of the older release (invariant S9).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateLimits {
    pub tokens: usize,
    pub secrets_per_token: usize,
    pub shard_sets: usize,
    pub apps_with_metrics: usize,
    pub objects_per_token: u64,
    pub bytes_per_token: u64,
    pub shard_sets_per_token: u64,
}

impl StateLimits {
    pub fn of(cluster_version: u32) -> Self {
        if cluster_version < FLEET_LIMITS_SINCE {
            return Self {
                tokens: 1_000,
                secrets_per_token: 2,
                shard_sets: 64,
                apps_with_metrics: 200,
                objects_per_token: 25_000,
                bytes_per_token: 64 << 20,
                shard_sets_per_token: 16,
            };
        }
        Self {
            tokens: TOKENS_MAX,
            secrets_per_token: TOKEN_SECRETS_MAX,
            shard_sets: SHARD_SETS_MAX,
            apps_with_metrics: APPS_WITH_METRICS_MAX,
            objects_per_token: QUOTA_OBJECTS_DEFAULT,
            bytes_per_token: QUOTA_BYTES_DEFAULT,
            shard_sets_per_token: QUOTA_SHARD_SETS_DEFAULT,
        }
    }

    /// Returns the default of a storage quota, or `None` for a quota that each node enforces.
    pub fn default_of(&self, quota: Quota) -> Option<u64> {
        match quota {
            Quota::Objects => Some(self.objects_per_token),
            Quota::Bytes => Some(self.bytes_per_token),
            Quota::ShardSets => Some(self.shard_sets_per_token),
            Quota::Connections | Quota::Watches | Quota::BytesInFlight | Quota::WorkPercent => None,
        }
    }
}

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

impl Usage {
    /// Returns the use of a storage quota, or `None` for a quota that each node enforces.
    pub fn of(&self, quota: Quota) -> Option<u64> {
        match quota {
            Quota::Objects => Some(self.objects),
            Quota::Bytes => Some(self.bytes),
            Quota::ShardSets => Some(self.shard_sets),
            Quota::Connections | Quota::Watches | Quota::BytesInFlight | Quota::WorkPercent => None,
        }
    }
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
