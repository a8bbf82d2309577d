//! The replicated state of self-preservation, which slows down mass evictions. The leader decides
//! when self-preservation starts and ends (see `crates/server/src/leases/eviction_policy.rs`). The
//! state is replicated so that watchers can see it, and so that it survives a leader change.
//!
//! When many heartbeats stop at the same time, a failure of the network or of this cluster is more
//! likely than a failure of all those instances. The leader then slows evictions (invariant L2 in
//! ARCHITECTURE.md) and publishes a [`SelfPreservation`], which operators see as an alarm.

use serde::{Deserialize, Serialize};

use crate::names::{AppName, NodeId, Revision};

/// A group of instances whose evictions are controlled together. The leader can slow down the
/// group's evictions automatically (self-preservation), and an operator can allow or suspend the
/// evictions.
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

/// Records that self-preservation, which slows down mass evictions, is active for one [`Scope`]. A
/// scope is all instances, one app or one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfPreservation {
    /// The revision at which self-preservation began.
    pub since: Revision,
    /// The leader's wall clock when self-preservation began, in milliseconds since 1970. Only for
    /// display.
    pub since_ms: u64,
    /// The peak number of expired instances, including those already evicted, as last reported by
    /// the leader.
    pub missing: u64,
    /// The total number of instances before the `missing` instances expired, as last reported by
    /// the leader.
    pub of: u64,
}

/// An operator's override that allows or suspends evictions, for one app or for all apps. It takes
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
