//! Request and response types for inspecting which shards are assigned to which workers, and for
//! releasing shards.

use roster_types::names::{InstanceId, Revision, ShardId};
use serde::{Deserialize, Serialize};

use crate::error::{Code, Outcome};
use crate::scalar::{Integer, present};

#[cfg(feature = "openapi")]
use crate::schemas::{InstanceState, Name, ShardText};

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
    /// Number of shards being revoked, which the worker has to release.
    pub revoking: usize,
    /// Number of shards that the worker will hold once all pending moves are complete.
    pub load: usize,
}

/// The shards that a worker holds, including those that it has to release.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkerView {
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub epoch: Revision,
    pub worker: String,
    pub shards: Vec<HeldShard>,
}

/// A shard that a worker holds.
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
}

/// The results of a request to release shards, in the order of the shards in the request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReleaseView {
    pub results: Vec<ReleasedView>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The result for one shard. `code` is absent if the shard was released.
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
