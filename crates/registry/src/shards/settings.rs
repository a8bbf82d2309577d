//! The settings of a shard set that decide where its shards go, and how they are handed over.

use serde::{Deserialize, Serialize};

use super::{CostSource, HandoverMode};

/// Default of [`Settings::prepare_timeout_ms`].
pub const PREPARE_TIMEOUT_MS: u64 = 5 * 60 * 1_000;

/// The optional settings of a shard set. With the defaults, the set balances the number of shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    pub cost: CostSource,
    /// A worker that has this many shards gets no more, whatever its weight.
    pub max_per_worker: Option<u32>,
    /// If true, the shard of an instance goes to a worker in that instance's zone, if one has room.
    pub zone_affinity: bool,
    pub handover: HandoverMode,
    /// How long the next worker may take to become ready before that counts as a failure.
    pub prepare_timeout_ms: Option<u64>,
    /// How long a holder may take to release a revoked shard before the shard is taken away. With
    /// `None`, it is never taken away.
    pub release_timeout_ms: Option<u64>,
    /// How long the shards of a worker that has left wait for its return.
    pub rebalance_delay_ms: Option<u64>,
    /// If true, the numbered shards divide all keys among themselves.
    #[serde(default)]
    pub route_keys: bool,
}

impl Settings {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns true if the workers should get equal numbers of shards, in proportion to their
    /// weights and regardless of zones.
    pub fn balances_counts(&self) -> bool {
        self.cost == CostSource::Equal && !self.zone_affinity
    }

    pub fn prepare_timeout_ms(&self) -> u64 {
        self.prepare_timeout_ms.unwrap_or(PREPARE_TIMEOUT_MS)
    }
}
