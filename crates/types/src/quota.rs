//! Quotas limit how much of a cluster one token may use, so that capacity remains for other tokens.
//!
//! The state machine enforces the storage quotas. Each node enforces the remaining quotas for the
//! requests that it serves.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// A resource whose use is limited per token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Quota {
    /// The number of apps, instances, shared sessions, lock requests, documents, overrides and
    /// shard sets.
    Objects,
    /// The memory used by the objects that count against the token's quota, such as apps and shard
    /// sets. This includes the hash rings of the apps and the shards of the shard sets.
    Bytes,
    /// The number of shard sets. They have their own quota because the cluster has a limit on them.
    ShardSets,
    /// Open connections to one node.
    Connections,
    /// The number of concurrent watches, long polls and lock waits on one node.
    Watches,
    /// Bytes of the requests that one node is serving, and of the responses that it is sending.
    BytesInFlight,
    /// The token's share of one node's capacity for expensive work, such as searches and large
    /// writes, in percent.
    WorkPercent,
}

impl Quota {
    pub const ALL: [Self; 7] = [
        Self::Objects,
        Self::Bytes,
        Self::ShardSets,
        Self::Connections,
        Self::Watches,
        Self::BytesInFlight,
        Self::WorkPercent,
    ];

    /// Returns the quota's name as used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Objects => "objects",
            Self::Bytes => "bytes",
            Self::ShardSets => "shard_sets",
            Self::Connections => "connections",
            Self::Watches => "watches",
            Self::BytesInFlight => "bytes_in_flight",
            Self::WorkPercent => "work_percent",
        }
    }
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The quotas that were explicitly set for a token. Any other quota has its default value.
pub type Quotas = BTreeMap<Quota, u64>;
