//! Shard sets: configuration, distribution of the shards, and the desired number of workers.

use std::collections::BTreeMap;

use roster_types::names::{AppName, InstanceId, Revision};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::scalar::{Integer, Millis, Moment};

#[cfg(feature = "openapi")]
use crate::schemas::{Copies, Count, Name, ShortText, Weight};

/// The wildcard in `apps`. It stands for all apps except the workers' own app.
pub const ALL: &str = "*";

/// Maximum number of shard moves that a dry run lists. The rest are only counted.
pub const MOVES_MAX: usize = 10_000;

/// The configuration of a shard set. Fields that are left out get their default values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(examples(json!({
    "workers": "fetchers", "apps": ["pay", "search"], "copies": 1,
    "scaling": {"shards_per_worker": 34, "min": 1, "max": 10, "cooldown": "5m"},
}))))]
pub struct ShardSetBody {
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub workers: AppName,
    /// The apps whose instances are the shards. A set has either `apps` or `shards`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Name>>))]
    pub apps: Option<Vec<SmolStr>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shards: Option<Shards>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Copies>))]
    pub copies: Option<Integer<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scaling: Option<ScalingBody>,
    /// Only instances that have all of these metadata entries are shards of the set. An entry whose
    /// value is null requires only the key, with any value.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, Option<String>>>))]
    pub metadata: Option<BTreeMap<SmolStr, Option<SmolStr>>>,
}

/// Static shards, at most 100,000: their number, for the names `0`, `1` and so on, or their names,
/// without `/`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged, expecting = "a number of shards, or a list of their names")]
#[cfg_attr(feature = "openapi", schema(as = StaticShards))]
pub enum Shards {
    #[cfg_attr(feature = "openapi", schema(value_type = Count))]
    Count(Integer<u32>),
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Name>))]
    Names(Vec<SmolStr>),
}

/// The policy from which the desired number of workers is computed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ScalingBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Count>))]
    pub shards_per_worker: Option<Integer<u32>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Count>))]
    pub min: Option<Integer<u32>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Count>))]
    pub max: Option<Integer<u32>>,
    /// The desired number of workers drops only after fewer workers would have sufficed for this
    /// long [default: 5m].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cooldown: Option<Millis>,
}

/// The response to a change of a shard set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardSetChanged {
    pub set: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// A shard set with the distribution of its shards.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardSetView {
    pub set: String,
    pub workers: String,
    /// Empty if the set has static shards.
    pub apps: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shards: Option<Shards>,
    pub copies: u8,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub scaling: Option<PolicyView>,
    /// The metadata entries that an instance needs to be a shard of the set. An entry whose value
    /// is null requires only the key, with any value.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, Option<String>>))]
    pub metadata: BTreeMap<SmolStr, Option<SmolStr>>,
    pub counts: CountsView,
    /// The largest difference between the number of shards that a worker holds and the number that
    /// its weight entitles it to.
    pub imbalance: usize,
    /// The revision of the last change to the set's assignments.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub epoch: Revision,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PolicyView {
    pub shards_per_worker: u32,
    pub min: u32,
    pub max: u32,
    pub cooldown: Millis,
}

/// Number of shards and workers of a set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = ShardSetCounts))]
pub struct CountsView {
    /// Static shards, or those of live instances.
    pub shards: usize,
    /// Shards held by a worker.
    pub assigned: usize,
    /// Shards that are moving to another worker, but that their holder has not released yet.
    pub pending: usize,
    /// Shards without a holder.
    pub unassigned: usize,
    /// Assigned shards whose holder is suspect: its TTL has passed, but it is not evicted yet.
    /// Nobody works on them.
    pub suspect: usize,
    /// Deleted shards that their holders have not released yet. The other numbers do not include
    /// them.
    pub deleted: usize,
    pub workers: usize,
    /// Workers that are up.
    pub available_workers: usize,
    /// Workers whose TTL has passed, but that are not evicted yet. They get no new shards.
    pub suspect_workers: usize,
}

/// The desired number of workers, with an explanation. An autoscaler only needs to read `desired`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScalingView {
    pub desired: u32,
    /// Workers that are up.
    pub current: usize,
    pub min: u32,
    pub max: u32,
    /// A human-readable explanation of `desired`.
    pub reason: String,
    /// The workers to stop if `current` exceeds `desired`. Workers with the fewest shards come
    /// first.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Name>))]
    pub victims: Vec<InstanceId>,
    pub shards: usize,
    /// The last changes of `desired`, oldest first, as far as this node remembers.
    pub history: Vec<DesiredView>,
}

/// A value of `desired`, and the time at which it took effect.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DesiredView {
    pub since: Moment,
    pub desired: u32,
}

/// The request for a dry run of a rebalance: the workers that would join and leave the set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PlanBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join: Option<Vec<JoiningWorker>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Name>>))]
    pub leave: Option<Vec<InstanceId>>,
}

/// A worker that would join.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct JoiningWorker {
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub id: InstanceId,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Weight>))]
    pub weight: Option<Integer<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ShortText>))]
    pub zone: Option<SmolStr>,
}

/// The result of a dry run: the shards that would move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlanView {
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub epoch: Revision,
    pub moves: Vec<MoveView>,
    /// Number of moves that `moves` omits, because it lists at most 10,000.
    pub moves_omitted: usize,
    /// Number of shards that would be taken from workers that stay in the set.
    pub voluntary: usize,
    /// Lower bound for `voluntary`: no equally balanced plan takes fewer shards from the workers
    /// that stay.
    pub fewest: usize,
    pub loads: Vec<LoadView>,
}

/// A shard that would move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveView {
    pub shard: String,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub from: Option<String>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub to: Option<String>,
}

/// The number of shards planned for a worker before and after the simulated joins and leaves; 0
/// while the worker is not in the set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoadView {
    pub worker: String,
    pub before: usize,
    pub after: usize,
}
