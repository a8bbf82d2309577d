//! Quotas: how much of a cluster one token may use, so that it leaves room for the others.
//!
//! The state machine enforces the quotas on what is stored. Each node enforces the others for the
//! requests that it serves.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Add, Sub};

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
    /// Bytes of the requests that one node is serving, and of the answers that it is sending.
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
