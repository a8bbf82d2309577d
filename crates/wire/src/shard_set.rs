//! Shard sets: configuration, distribution of the shards, and the desired number of workers.

use std::collections::BTreeMap;

use roster_types::names::{AppName, InstanceId, Revision, ShardId};
pub use roster_types::shard::{CostSource, HandoverMode};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::scalar::{Integer, Millis, Moment};

#[cfg(feature = "openapi")]
use crate::schemas::{Copies, CostName, Count, HandoverName, Name, ShardCost, ShortText, Weight};

/// The wildcard in a shard set's `apps` list. It matches every app except the one in which the
/// set's workers are registered.
pub const ALL: &str = "*";

/// Maximum number of shard moves listed in the result of a dry run. Further moves are counted but
/// not listed.
pub const MOVES_MAX: usize = 10_000;

/// The configuration of a shard set. Omitted fields get their default values.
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
    /// The apps from which the shards are created, with one shard for each instance. A shard set
    /// has either `apps` or `shards`.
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
    /// A metadata filter for the instances of `apps`. A shard is created only for instances that
    /// have all of these entries. A null value matches any value for that key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, Option<String>>>))]
    pub metadata: Option<BTreeMap<SmolStr, Option<SmolStr>>>,
    /// What a shard costs, so that workers get equal loads [default: equal].
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<CostName>))]
    pub cost: Option<CostSource>,
    /// The costs of static shards, with `"cost":"weight"`. The others cost 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, ShardCost>>))]
    pub weights: Option<BTreeMap<ShardId, f64>>,
    /// A worker with this many shards gets no more. What does not fit stays unassigned.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Count>))]
    pub max_per_worker: Option<Integer<u32>>,
    /// If true, the shard of an instance goes to a worker in that instance's zone, if one has room.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_affinity: Option<bool>,
    /// How a shard passes from one worker to the next [default: stop-first].
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<HandoverName>))]
    pub handover: Option<HandoverMode>,
    /// How long a worker may take to become ready for a shard [default: 5m].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prepare_timeout: Option<Millis>,
    /// A revoked shard is taken from a holder that has not released it after this time. Only the
    /// fencing token then protects its data. By default, it is never taken away.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release_timeout: Option<Millis>,
    /// How long the shards of a worker that has left wait for its return, unserved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebalance_delay: Option<Millis>,
    /// If true, the shards divide all keys among themselves, so that each key has one owner. Needs a
    /// number of `shards`. This field, that number and `workers` cannot be changed afterwards.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route_keys: Option<bool>,
}

impl ShardSetBody {
    /// Returns a configuration with all defaults. It needs `apps` or `shards` to be valid.
    pub fn new(workers: AppName) -> Self {
        Self {
            workers,
            apps: None,
            shards: None,
            copies: None,
            scaling: None,
            metadata: None,
            cost: None,
            weights: None,
            max_per_worker: None,
            zone_affinity: None,
            handover: None,
            prepare_timeout: None,
            release_timeout: None,
            rebalance_delay: None,
            route_keys: None,
        }
    }
}

/// A fixed set of at most 100,000 shards. Either a count, which creates shards named `0`, `1` and
/// so on, or a list of names, which must not contain `/`.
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
    /// The sum of costs that one worker can handle, instead of `shards_per_worker`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_per_worker: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Count>))]
    pub min: Option<Integer<u32>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Count>))]
    pub max: Option<Integer<u32>>,
    /// The scale-down cooldown. Demand must stay low for this long before the desired number of
    /// workers is reduced [default: 5m].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cooldown: Option<Millis>,
}

/// The response to changing or deleting a shard set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardSetChanged {
    pub set: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// A shard set's configuration, with statistics on how its shards are distributed among the
/// workers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardSetView {
    pub set: String,
    pub workers: String,
    /// The set has one shard for each instance of these apps. The list is empty if the set has
    /// static shards.
    pub apps: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shards: Option<Shards>,
    pub copies: u8,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub scaling: Option<PolicyView>,
    /// A filter on instance metadata. An instance becomes a shard in this set only if it has all of
    /// these entries. A null value matches any value for that key.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, Option<String>>))]
    pub metadata: BTreeMap<SmolStr, Option<SmolStr>>,
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = CostName))]
    pub cost: CostSource,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, f64>))]
    pub weights: BTreeMap<ShardId, f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_per_worker: Option<u32>,
    #[serde(default)]
    pub zone_affinity: bool,
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = HandoverName))]
    pub handover: HandoverMode,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prepare_timeout: Option<Millis>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release_timeout: Option<Millis>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebalance_delay: Option<Millis>,
    /// True if the shards divide all keys among themselves.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub route_keys: bool,
    pub counts: CountsView,
    /// A measure of imbalance: the largest difference, over all workers, between a worker's shard
    /// count and its fair share by weight. Always 0 with unequal costs or zone affinity.
    pub imbalance: usize,
    /// The sum of the costs of all shards.
    #[serde(default)]
    pub total_cost: f64,
    /// The load of the busiest worker divided by its share, once all moves are complete; 1 is
    /// perfectly even. Absent if no worker that is up has a shard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peak_to_mean: Option<f64>,
    /// The revision of the last change to the set's assignments.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub epoch: Revision,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PolicyView {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shards_per_worker: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_per_worker: Option<f64>,
    pub min: u32,
    pub max: u32,
    pub cooldown: Millis,
}

/// The shard and worker counts for a shard set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = ShardSetCounts))]
pub struct CountsView {
    /// Total number of shards. A shard set has either a fixed list of shards, or one shard for each
    /// live instance.
    pub shards: usize,
    /// Shards held by a worker.
    pub assigned: usize,
    /// Shards that are moving to another worker, and that their holder has not released yet.
    pub pending: usize,
    /// Shards without a holder.
    pub unassigned: usize,
    /// Assigned shards whose holder is suspect: its TTL has passed, but it is not evicted yet. No
    /// worker is processing these shards.
    pub suspect: usize,
    /// Deleted shards that have not been released by their holders yet. These shards are not
    /// included in the other counts.
    pub deleted: usize,
    /// Shards that go to no further worker for now, because they crash their workers.
    #[serde(default)]
    pub quarantined: usize,
    /// Shards that wait for another attempt, because their workers have reported failures.
    #[serde(default)]
    pub failed: usize,
    /// Unassigned shards that wait for their previous holder to return.
    #[serde(default)]
    pub reserved: usize,
    /// Revoked shards that their holders have not released within 30 s.
    #[serde(default)]
    pub overdue: usize,
    pub workers: usize,
    /// Workers that are up.
    pub available_workers: usize,
    /// Workers whose TTL has passed, but that are not evicted yet. They get no new shards.
    pub suspect_workers: usize,
    /// Workers that get no shards for now, or one on trial, because they have failed with a shard.
    #[serde(default)]
    pub failing_workers: usize,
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
    /// The workers to stop if `current` exceeds `desired`. Workers with the least load come
    /// first.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Name>))]
    pub victims: Vec<InstanceId>,
    pub shards: usize,
    /// The recent changes of `desired` that this node has recorded, oldest first.
    pub history: Vec<DesiredView>,
}

/// The desired number of workers for a shard set, and the time at which that number took effect.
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

/// A worker that joins the shard set in a dry run.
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
    /// Number of shards that would move even though their current worker remains in the set.
    pub voluntary: usize,
    /// A lower bound for the `voluntary` field. To distribute the shards as evenly as this plan
    /// does, any plan must move at least this many shards away from workers that remain in the set.
    /// 0 if the plan depends on more than the numbers of shards.
    pub fewest: usize,
    pub loads: Vec<LoadView>,
}

/// A shard that would be reassigned if the simulated change to the workers were applied.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveView {
    pub shard: String,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub from: Option<String>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub to: Option<String>,
}

/// The number of shards that a worker would have before and after a simulated change to the set of
/// workers. `before` is 0 for a worker that joins, and `after` is 0 for a worker that leaves.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoadView {
    pub worker: String,
    pub before: usize,
    pub after: usize,
    /// The sums of the costs of these shards.
    #[serde(default)]
    pub cost_before: f64,
    #[serde(default)]
    pub cost_after: f64,
}
