//! Request and response types for inspecting which shards are assigned to which workers, and for
//! what workers and operators do with them.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use roster_types::names::{InstanceId, Revision, ShardId};
use roster_types::shard::HandoverMode;
use serde::{Deserialize, Serialize};

use crate::error::{Code, Outcome};
use crate::keys::KeyView;
use crate::ring::OwnerView;
use crate::scalar::{Integer, Millis, Moment, present};

#[cfg(feature = "openapi")]
use crate::schemas::{HandoverName, InstanceState, Name, ShardCost, ShardText};

/// A shard in a shard set, with the worker that it is assigned to. A deleted shard remains in the
/// set until its worker releases it. The `ip` and `port` of a deleted shard are null.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SetShardView {
    pub shard: String,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub app: Option<String>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub instance: Option<String>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub ip: Option<String>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub port: Option<u32>,
    /// The worker that holds the shard.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub holder: Option<String>,
    /// The fencing token of the assignment; 0 if the shard was never assigned.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub fencing_token: Revision,
    /// The worker that gets the shard after the holder has released it.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next: Option<String>,
    /// True if the shard is deleted and its holder has not released it yet.
    pub deleted: bool,
    /// Workers that should take the shard over if its holder fails, best first.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Name>>))]
    pub standbys: Option<Vec<InstanceId>>,
    #[serde(default)]
    pub state: ShardState,
    /// Why the shard is not running, or what its move waits for, and its last failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// The cost with which plans count the shard. Until a worker has reported it, this is the mean.
    #[serde(default)]
    pub cost: f64,
    /// True if an operator has chosen the shard's worker.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pinned: bool,
    /// The time of the next attempt, for a shard that is `quarantined`, `failed` or `reserved`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<Moment>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_move: Option<LastMoveView>,
}

/// The state of a shard in a set. If several apply, the first one counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ShardState {
    /// The shard is revoked, and its holder has not released it within 30 s.
    Overdue,
    /// The shard is deleted, and its holder has not released it yet.
    Deleted,
    /// The shard crashes its workers, and goes to no further one for now.
    Quarantined,
    /// Workers have reported failures with the shard, and it waits for another attempt.
    Failed,
    /// The shard waits for its previous holder to return.
    Reserved,
    Unassigned,
    /// The holder has stopped sending heartbeats, but is not evicted yet.
    Suspect,
    /// The holder works on the shard until the next worker is ready.
    Preparing,
    /// The shard waits for its holder to release it to the next worker.
    Moving,
    #[default]
    Held,
}

impl ShardState {
    pub const ALL: [Self; 10] = [
        Self::Overdue,
        Self::Deleted,
        Self::Quarantined,
        Self::Failed,
        Self::Reserved,
        Self::Unassigned,
        Self::Suspect,
        Self::Preparing,
        Self::Moving,
        Self::Held,
    ];

    /// Returns the state as it is written in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Overdue => "overdue",
            Self::Deleted => "deleted",
            Self::Quarantined => "quarantined",
            Self::Failed => "failed",
            Self::Reserved => "reserved",
            Self::Unassigned => "unassigned",
            Self::Suspect => "suspect",
            Self::Preparing => "preparing",
            Self::Moving => "moving",
            Self::Held => "held",
        }
    }
}

/// The last time that a shard got or lost a holder.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LastMoveView {
    /// The reason in one word, such as `balance` or `worker-crashed`.
    pub reason: String,
    /// The previous holder.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub from: Option<String>,
    pub time: Moment,
}

/// The shard of a key, and the worker that holds it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyOwnerView {
    pub set: String,
    #[serde(flatten)]
    pub key: KeyView,
    pub shard: String,
    /// The number of shards among which all keys are divided.
    #[cfg_attr(feature = "openapi", schema(value_type = u32))]
    pub key_shards: NonZeroU32,
    pub state: ShardState,
    /// The worker that holds the shard. While the shard is `moving`, it rejects requests.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub owner: Option<OwnerView>,
    /// The fencing token of the last assignment; 0 if the shard was never assigned.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub fencing_token: Revision,
    /// The revision of the last change to the set's assignments.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub epoch: Revision,
}

/// A worker and its shard counts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkerLine {
    pub id: String,
    pub ip: String,
    pub port: u32,
    pub weight: u16,
    pub zone: String,
    #[cfg_attr(feature = "openapi", schema(value_type = InstanceState))]
    pub state: String,
    /// Number of shards that the worker holds, including those being revoked.
    pub held: usize,
    /// Number of shards that the worker gets as soon as their current holders have released them.
    pub incoming: usize,
    /// Number of shards that the worker holds, but that are moving away or are deleted.
    pub revoking: usize,
    /// Number of shards that the worker will hold once all pending moves are complete.
    pub load: usize,
    /// The sum of the costs of those shards.
    #[serde(default)]
    pub total_cost: f64,
    /// The worker's last failure, while it gets no shards because of it, or one on trial.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The shards that a worker holds, including those that it has to release.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkerView {
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub epoch: Revision,
    pub worker: String,
    pub shards: Vec<HeldShard>,
    /// The shards that the worker has to prepare or start while others still hold them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incoming: Vec<HeldShard>,
    /// The worker should report a failure if it needs longer to prepare a shard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prepare_timeout: Option<Millis>,
}

/// A shard that a worker holds, or that is being handed over to it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HeldShard {
    pub shard: String,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub app: Option<String>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub instance: Option<String>,
    /// If the shard was created for an instance, the address of that instance. Null if the shard
    /// has been deleted.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub ip: Option<String>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub port: Option<u32>,
    /// The fencing token of the assignment.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub fencing_token: Revision,
    /// True if the shard is being revoked: the worker has to stop using it and release it.
    pub revoking: bool,
    /// Only for an incoming shard: with `prepare`, the worker must not start it yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<HandoverName>))]
    pub handover: Option<HandoverMode>,
    /// The number of shards among which all keys are divided, if the set routes keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>))]
    pub key_shards: Option<NonZeroU32>,
}

/// The shards to release, at most 10,000.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ReleaseBody {
    pub shards: Vec<Releasing>,
}

/// A shard to release, with the fencing token under which it is held.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Releasing {
    #[cfg_attr(feature = "openapi", schema(value_type = ShardText))]
    pub shard: ShardId,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub fencing_token: Integer<u64>,
    /// Why the worker cannot run the shard, which then goes elsewhere. Truncated to 256 bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The incoming shards for which a worker is ready, at most 10,000.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ReadyBody {
    pub shards: Vec<ReadyShard>,
    /// The worker counts as ready only after this time, for work that takes a while to take effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay: Option<Millis>,
}

/// An incoming shard, with the fencing token that the worker got for it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ReadyShard {
    #[cfg_attr(feature = "openapi", schema(value_type = ShardText))]
    pub shard: ShardId,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub fencing_token: Integer<u64>,
}

/// The current costs of up to 10,000 shards that a worker holds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CostsBody {
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, ShardCost>))]
    pub costs: BTreeMap<ShardId, f64>,
}

/// The response to a report of costs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CostsView {
    /// The number of costs in the report.
    pub reported: usize,
}

/// Shards that an operator moves to a worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MoveBody {
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<ShardText>))]
    pub shards: BTreeSet<ShardId>,
    /// The shards stay with this worker for as long as it is up. Null lets plans move them again.
    #[serde(deserialize_with = "Option::deserialize")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Name>, required))]
    pub to: Option<InstanceId>,
}

/// The quarantined or failed shards to try again at once.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RetryBody {
    /// By default, all shards are tried again, and so are workers that have failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<ShardText>>))]
    pub shards: Option<BTreeSet<ShardId>>,
}

/// The response to a retry of shards.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RetryView {
    /// The number of shards that were quarantined or failed.
    pub retried: u64,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The results of a request that releases shards or reports them ready, in the order of its shards.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReleaseView {
    pub results: Vec<ReleasedView>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The result for one shard. `code` is absent if the request has succeeded for it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Released))]
pub struct ReleasedView {
    pub shard: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub code: Option<Code>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// The outcome if the request to release the shard failed. `none` means that the request had no
    /// effect. `unknown` means that the request may still take effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<Outcome>,
    /// The shard's current holder. Present if the request's fencing token was outdated.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub holder: Option<Option<String>>,
    /// The current fencing token, if the request specified a different one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub fencing_token: Option<Revision>,
}
