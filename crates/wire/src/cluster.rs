//! The status of the cluster and its nodes.

use roster_types::names::Revision;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::app::CountsView;
use crate::scalar::{Hex, Integer, Moment};
use crate::self_preservation::SelfPreservationView;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    /// A non-voting member that replicates all data (a Raft learner).
    Standby,
    /// Raft is not running: the node is joining, loading its state, or stopped.
    Outside,
}

impl Role {
    /// Returns the role's name as used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Standby => "standby",
            Self::Outside => "outside",
        }
    }
}

/// The status of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeView {
    pub id: String,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub cluster_id: Option<String>,
    pub role: Role,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub leader: Option<String>,
    pub term: u64,
    /// The highest log index that the node knows to be committed.
    pub commit: u64,
    /// The last log index that the node has applied.
    pub applied: u64,
    pub state_hash: Hex,
    /// Recent hashes of the replicated state, as pairs of log index and hash, oldest first. A hash
    /// is recorded at every index that is divisible by 1,024, so that nodes can be compared.
    pub state_hashes: Vec<(u64, Hex)>,
    pub version: String,
    /// CPU time in seconds that the process has used.
    pub cpu_seconds: f64,
    /// Resident memory of the process in bytes.
    pub memory_bytes: u64,
    /// How much of its state the node has loaded during startup. Absent once loading has finished.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loading: Option<String>,
    /// When the first of the node's certificates expires. Absent if the node uses no TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_expires_at: Option<Moment>,
}

/// A node's settings and recent log lines, for troubleshooting.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DiagnosticsView {
    /// The current time according to the node's clock.
    pub time: Moment,
    /// The node's settings, including those left at their defaults.
    #[cfg_attr(feature = "openapi", schema(value_type = HashMap<String, Value>))]
    pub settings: Map<String, Value>,
    /// The node's most recent log messages, oldest first.
    pub log: Vec<String>,
}

/// The status of the cluster, as seen by the responding node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterView {
    #[cfg_attr(feature = "openapi", schema(required))]
    pub cluster_id: Option<String>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub leader: Option<String>,
    pub term: u64,
    /// The cluster version: the newest command format that the cluster may write to its log.
    /// Operators raise it after upgrading all nodes.
    pub cluster_version: u32,
    /// True if all nodes responded and their software versions allow raising `cluster_version`.
    pub can_upgrade: bool,
    /// Number of nodes that should vote. The others are standbys, which have all data but no vote.
    pub voters: usize,
    pub nodes: Vec<MemberView>,
    pub alarms: Vec<AlarmView>,
    /// The state of self-preservation, which slows down mass evictions. Includes any overrides that
    /// operators have set to allow or suspend evictions. Null if self-preservation is inactive and
    /// there are no overrides.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub self_preservation: Option<SelfPreservationView>,
    pub counts: CountsView,
    /// Number of successful heartbeats in the last second; null if the leader did not respond.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub heartbeats_per_second: Option<u64>,
}

/// Samples of the cluster's load over the last 24 hours.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SamplesView {
    /// The samples, oldest first. They are 5 seconds apart for the last 10 minutes, and 2 minutes
    /// apart before that.
    pub samples: Vec<SampleView>,
}

/// A sample of the cluster's load at one point in time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SampleView {
    pub time: Moment,
    /// Number of instances that are up.
    pub up: u64,
    pub instances: u64,
    /// Number of successful heartbeats in the second before `time`; null if the leader did not
    /// respond.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub heartbeats_per_second: Option<u64>,
}

/// The response to an upgrade. `cluster_version` is the newest command format that the cluster may
/// write to its Raft log from now on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpgradedView {
    pub cluster_version: u32,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The number of nodes that should vote.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(examples(json!({"count": 5}))))]
pub struct VotersBody {
    /// The number of voters: 1, 3, 5 or 7.
    #[cfg_attr(feature = "openapi", schema(value_type = u32))]
    pub count: Integer<u32>,
}

/// The response to setting the number of voters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VotersChanged {
    pub count: u32,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The response to draining, resuming or removing a node, or to making it the leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeChanged {
    pub node: String,
    /// The current leader.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub leader: Option<String>,
}

/// A node of the cluster. If the node did not respond, its self-reported fields are null.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberView {
    pub id: String,
    pub api: String,
    pub peer: String,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub role: Option<Role>,
    /// True for a Raft voter. False for a standby, which has all data but no vote.
    pub votes: bool,
    /// True if an operator has drained the node, so that it does not become the leader.
    pub drained: bool,
    /// True if a majority of the voters would remain available if this node stopped now.
    pub may_stop: bool,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub commit: Option<u64>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub applied: Option<u64>,
    /// Number of log entries that the node still has to apply to reach the highest commit index in
    /// the cluster. Null until the node has applied a snapshot or a log entry.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub lag: Option<u64>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub state_hash: Option<Hex>,
    /// The log index at which the node's state had the hash `state_hash`.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub state_hash_at: Option<u64>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub version: Option<String>,
    /// The time at which the node last sent a complete backup. Null if the node has not sent a
    /// backup since it started.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub last_backup: Option<Moment>,
}

/// An alarm about a problem in the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AlarmView {
    pub code: String,
    pub since: Moment,
    /// A human-readable description of the cause, the affected part of the cluster, and the remedy.
    pub detail: String,
}
