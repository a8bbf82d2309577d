//! Quotas: how much of a cluster one token may use, so that it leaves room for the others.
//!
//! The state machine enforces the quotas on what is stored. Each node enforces the others for the
//! requests that it serves.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Something of which a token may use only a limited amount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Quota {
    /// Apps, instances, shared sessions, lock requests, documents, overrides and shard sets.
    Objects,
    /// The memory that these objects take, with their rings and shards.
    Bytes,
    /// Shard sets, of which the whole cluster has only a few.
    ShardSets,
    /// Open connections to one node.
    Connections,
    /// Watches, long polls and waits for locks on one node.
    Watches,
    /// Bytes of the requests that one node is serving, and of the responses that it is sending.
    BytesInFlight,
    /// The share of one node's costly work, such as searches and large writes, in percent.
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

    /// The name in the API.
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

/// The quotas that were set for a token. The others have their defaults.
pub type Quotas = BTreeMap<Quota, u64>;
