//! The replicated state of two mechanisms: self-preservation, which slows evictions, and TTL
//! scaling, which lengthens TTLs while there are too many heartbeats. The leader controls both, in
//! `server/src/leases/eviction_policy.rs` and `server/src/leader/ttl_scaling.rs`. The state is
//! replicated so that watchers see it and the next leader can continue.
//!
//! When many heartbeats stop at the same time, a failure of the network or of this cluster is more
//! likely than a failure of all those instances. The leader then slows evictions (invariant L2 in
//! ARCHITECTURE.md) and publishes a [`SelfPreservation`], which operators see as an alarm.

use serde::{Deserialize, Serialize};

use crate::limits::SCALED_TTL_MS_MAX;
use crate::names::{AppName, NodeId, Revision};

/// A group of instances whose evictions are controlled together: self-preservation slows them down,
/// or an operator allows or suspends them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Scope {
    /// All instances.
    All,
    /// The instances of one app.
    App(AppName),
    /// The sessions whose last heartbeat arrived through the given node.
    Node(NodeId),
}

impl Scope {
    /// The kind of scope, as the API names it.
    pub fn kind_name(&self) -> &'static str {
        match self {
            Self::All => "all",
            Self::App(_) => "app",
            Self::Node(_) => "node",
        }
    }

    pub fn app(&self) -> Option<&AppName> {
        match self {
            Self::App(app) => Some(app),
            Self::All | Self::Node(_) => None,
        }
    }

    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Node(node) => Some(*node),
            Self::All | Self::App(_) => None,
        }
    }
}

/// The record of an ongoing self-preservation for one [`Scope`]: all instances, one app or one
/// node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfPreservation {
    /// The revision at which self-preservation began.
    pub since: Revision,
    /// The leader's wall clock when self-preservation began, in milliseconds since 1970. Only for
    /// display.
    pub since_ms: u64,
    /// `missing` is the peak number of expired instances, including those already evicted. The
    /// field `of` is the number of instances before the loss. Both are as the leader last reported
    /// them.
    pub missing: u64,
    pub of: u64,
}

/// An operator's order to allow or suspend evictions, for one app or for all apps. It takes
/// precedence over the leader's automatic self-preservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EvictionMode {
    /// Evictions proceed at their normal rate.
    Allow,
    /// No instance is evicted.
    Suspend,
}

impl EvictionMode {
    /// The name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Suspend => "suspend",
        }
    }
}

/// The factor by which all TTLs and heartbeat intervals are lengthened. A busy cluster asks clients
/// to send heartbeats less often, and waits correspondingly longer for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtlScale {
    /// The TTL that responses report to clients, in percent of the registered TTL; at least 100.
    pub advertised_percent: u32,
    /// The TTL that the leader enforces, in percent of the registered TTL. When
    /// `advertised_percent` is lowered, this field keeps the old value for as long as clients may
    /// rely on the longer TTLs.
    pub enforced_percent: u32,
    /// The time at which `enforced_percent` falls to `advertised_percent`; 0 while they are equal.
    /// In milliseconds of cluster time, a clock that advances only while there is a leader.
    pub enforced_until_ms: u64,
}

impl Default for TtlScale {
    fn default() -> Self {
        Self { advertised_percent: 100, enforced_percent: 100, enforced_until_ms: 0 }
    }
}

impl TtlScale {
    /// Returns a TTL as advertised to clients.
    pub fn advertised(self, ttl_ms: u64) -> u64 {
        scaled(ttl_ms, self.advertised_percent)
    }
}

/// Returns `percent` percent of a TTL, capped at `SCALED_TTL_MS_MAX`. Never shortens a TTL, even
/// one that is already above the cap.
pub fn scaled(ttl_ms: u64, percent: u32) -> u64 {
    (ttl_ms * u64::from(percent) / 100).min(SCALED_TTL_MS_MAX).max(ttl_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scaling_never_shortens_a_ttl_and_only_lengthens_short_ones() {
        assert_eq!(scaled(15_000, 100), 15_000);
        assert_eq!(scaled(15_000, 300), 45_000);
        assert_eq!(scaled(60_000, 800), SCALED_TTL_MS_MAX);
        assert_eq!(scaled(24 * 3_600_000, 800), 24 * 3_600_000);
        assert_eq!(scaled(15_000, 50), 15_000);
    }
}
