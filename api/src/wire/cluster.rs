//! JSON types of the API for the cluster and its nodes.

use roster_registry::catalog::Catalog;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use super::app::CountsView;
use super::scalar::{Hex, Integer, Moment};
use super::self_preservation::{self, SelfPreservationView};
use super::shard_set;
use crate::registry::{
    Alarm, ClusterNode, ClusterStatus, NodeStatus, Role, Sample, SelfPreservationSettings,
};

/// The status of a node.
#[derive(Serialize, ToSchema)]
pub(crate) struct NodeView {
    id: String,
    #[schema(required)]
    cluster_id: Option<String>,
    role: Role,
    #[schema(required)]
    leader: Option<String>,
    term: u64,
    /// The highest log index that the node knows to be committed.
    commit: u64,
    /// The last log index that the node has applied.
    applied: u64,
    state_hash: Hex,
    /// Pairs of a log index and the hash of the whole replicated state at that index, for comparing
    /// nodes. Covers the most recent indexes that are divisible by 1,024, oldest first.
    state_hashes: Vec<(u64, Hex)>,
    version: &'static str,
    /// CPU time in seconds that the process has used.
    cpu_seconds: f64,
    /// Resident memory of the process in bytes.
    memory_bytes: u64,
    /// Progress of loading the state after a start; absent once it is loaded.
    #[serde(skip_serializing_if = "Option::is_none")]
    loading: Option<String>,
}

impl From<NodeStatus> for NodeView {
    fn from(node: NodeStatus) -> Self {
        Self {
            id: node.id.to_string(),
            cluster_id: node.cluster_id,
            role: node.role,
            leader: node.leader.map(|id| id.to_string()),
            term: node.term,
            commit: node.commit,
            applied: node.applied,
            state_hash: Hex(node.state_hash),
            state_hashes: node.state_hashes.into_iter().map(|(i, h)| (i, Hex(h))).collect(),
            version: node.version,
            cpu_seconds: node.cpu_seconds,
            memory_bytes: node.memory_bytes,
            loading: node.loading,
        }
    }
}

/// Settings and log lines of a node, to find out why it does not work as expected.
#[derive(Serialize, ToSchema)]
pub(crate) struct DiagnosticsView<'a> {
    /// The time by the node's clock.
    pub time: Moment,
    /// The node's settings, including those left at their defaults.
    #[schema(value_type = HashMap<String, Value>)]
    pub settings: &'a Map<String, Value>,
    /// The node's most recent log messages, oldest first.
    pub log: Vec<String>,
}

/// The cluster as seen by the node that answers.
#[derive(Serialize, ToSchema)]
pub(crate) struct ClusterView<'a> {
    #[schema(required)]
    cluster_id: Option<String>,
    #[schema(required)]
    leader: Option<String>,
    term: u64,
    /// The cluster's level: the newest version of commands that it may write to its log. Operators
    /// raise the level after upgrading all nodes.
    level: u32,
    /// True if all nodes have answered and their software versions allow raising `level`.
    can_upgrade: bool,
    /// Number of nodes that should vote. The others are standbys, which have all data but no vote.
    voters: usize,
    nodes: Vec<MemberView>,
    alarms: Vec<AlarmView>,
    /// The state of self-preservation, including operators' orders to allow or suspend evictions.
    /// Null if it is inactive and there are no such orders.
    #[schema(required)]
    self_preservation: Option<SelfPreservationView<'a>>,
    counts: CountsView,
    /// Number of successful heartbeats in the last second; null if the leader did not answer.
    #[schema(required)]
    heartbeats_per_second: Option<u64>,
    ttl_scale: TtlScaleView,
}

impl<'a> ClusterView<'a> {
    /// Creates the view. `catalog` is `None` until this node has loaded its state, and all counts
    /// are then zero.
    pub fn new(
        cluster: ClusterStatus,
        catalog: Option<&'a Catalog>,
        settings: SelfPreservationSettings,
    ) -> Self {
        let without_workers = catalog.into_iter().flat_map(shard_set::alarms);
        let preserved_scopes = catalog.into_iter().flat_map(self_preservation::alarms);
        let ttl_scale = catalog.map(Catalog::ttl_scale).unwrap_or_default();
        let answers = cluster.nodes.iter().filter_map(|node| node.answer.as_ref());
        let commit = answers.map(|answer| answer.commit).max().unwrap_or(0);
        let levels = cluster.nodes.iter().map(|node| node.answer.as_ref().map_or(0, |a| a.level));
        let lowest = levels.min().unwrap_or(0);
        let view = |node: &ClusterNode| MemberView::new(node, commit, cluster.may_stop(node.id));
        let nodes = cluster.nodes.iter().map(view).collect();
        let alarms = cluster.alarms.into_iter().chain(without_workers).chain(preserved_scopes);
        let alarms = alarms.chain(catalog.and_then(grace_period_alarm));
        Self {
            cluster_id: cluster.cluster_id,
            leader: cluster.leader.map(|id| id.to_string()),
            term: cluster.term,
            level: cluster.level,
            can_upgrade: cluster.level < lowest,
            voters: cluster.voters,
            nodes,
            alarms: alarms.map(AlarmView::from).collect(),
            self_preservation: catalog
                .and_then(|catalog| SelfPreservationView::new(catalog, settings).unless_idle()),
            counts: catalog.map(|catalog| catalog.total_counts().into()).unwrap_or_default(),
            heartbeats_per_second: cluster.heartbeats_per_second,
            ttl_scale: TtlScaleView {
                advertised: ttl_scale.advertised_percent,
                enforced: ttl_scale.enforced_percent,
            },
        }
    }
}

/// Returns an alarm during the grace period after a restore.
fn grace_period_alarm(catalog: &Catalog) -> Option<Alarm> {
    let detail = format!(
        "the cluster was restored from a backup, and grants no lock, election or shard for at most \
         {} s more, so that the holders of the earlier cluster stop first. This ends by itself",
        catalog.grace_left_ms()?.div_ceil(1_000)
    );
    // A cluster's revisions begin at the time of its creation in microseconds.
    Some(Alarm::new("grace-period", catalog.clock().began_after.0 / 1_000, detail))
}

impl ClusterView<'_> {
    /// Removes all texts that contain names of apps, for callers who may not read all apps.
    pub fn hide_names(&mut self) {
        self.self_preservation = None;
        for alarm in &mut self.alarms {
            alarm.detail = "to read the details, use a token with the grant \"read *\"".to_owned();
        }
    }
}

/// The cluster's load in the last day.
#[derive(Serialize, ToSchema)]
pub(crate) struct SamplesView {
    /// The samples, oldest first. They are 5 seconds apart for the last 10 minutes, and 2 minutes
    /// apart before that.
    pub samples: Vec<SampleView>,
}

/// The load of the cluster at one time.
#[derive(Serialize, ToSchema)]
pub(crate) struct SampleView {
    time: Moment,
    /// Number of instances that are up.
    up: u64,
    instances: u64,
    /// Number of successful heartbeats in the second before `time`; null if the leader did not
    /// answer.
    #[schema(required)]
    heartbeats_per_second: Option<u64>,
}

impl From<Sample> for SampleView {
    fn from(Sample { at_ms, up, instances, heartbeats_per_second }: Sample) -> Self {
        Self { time: Moment(at_ms), up, instances, heartbeats_per_second }
    }
}

/// The answer to an upgrade. `level` is the newest command version that the cluster may write to
/// its Raft log from now on.
#[derive(Serialize, ToSchema)]
pub(crate) struct UpgradedView {
    pub level: u32,
    pub revision: u64,
}

/// The number of nodes that should vote.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"count": 5})))]
pub(crate) struct VotersBody {
    /// The number of voters: 1, 3, 5 or 7.
    #[schema(value_type = u32)]
    pub count: Integer<u32>,
}

/// The answer to setting the number of voters.
#[derive(Serialize, ToSchema)]
pub(crate) struct VotersChanged {
    pub count: u32,
    pub revision: u64,
}

/// The answer to draining, resuming or removing a node, or to making it the leader.
#[derive(Serialize, ToSchema)]
pub(crate) struct NodeChanged {
    pub node: String,
    /// The current leader.
    #[schema(required)]
    pub leader: Option<String>,
}

/// The factors, in percent, by which TTLs and heartbeat intervals are scaled while there are too
/// many heartbeats. 100 means no scaling.
#[derive(Serialize, ToSchema)]
struct TtlScaleView {
    /// The factor applied to the TTLs and heartbeat intervals in answers to clients.
    advertised: u32,
    /// The factor that the leader applies to TTLs when it checks for expiry. Stays higher than
    /// `advertised` while clients may still rely on an earlier, longer TTL.
    enforced: u32,
}

/// A node of the cluster. Fields that only the node itself knows are null if it did not answer.
#[derive(Serialize, ToSchema)]
struct MemberView {
    id: String,
    api: String,
    peer: String,
    #[schema(required)]
    role: Option<Role>,
    /// True for a Raft voter. False for a standby, which has all data but no vote.
    votes: bool,
    /// True while an operator keeps the node from leading.
    drained: bool,
    /// True if a majority of the voters would remain available if this node stopped now.
    may_stop: bool,
    #[schema(required)]
    commit: Option<u64>,
    #[schema(required)]
    applied: Option<u64>,
    /// Number of log entries by which the node lags behind the highest commit index of all nodes;
    /// null until the node has applied a snapshot or a log entry.
    #[schema(required)]
    lag: Option<u64>,
    #[schema(required)]
    state_hash: Option<Hex>,
    /// The log index at which the node's state had the hash `state_hash`.
    #[schema(required)]
    state_hash_at: Option<u64>,
    #[schema(required)]
    version: Option<String>,
    /// The time at which the node last sent a complete backup; null if it has sent none since its
    /// start.
    #[schema(required)]
    last_backup: Option<Moment>,
}

impl MemberView {
    fn new(node: &ClusterNode, commit: u64, may_stop: bool) -> Self {
        let answer = node.answer.as_ref();
        Self {
            id: node.id.to_string(),
            api: node.api.clone(),
            peer: node.peer.clone(),
            role: answer.map(|answer| answer.role),
            votes: node.votes,
            drained: answer.is_some_and(|answer| answer.is_drained),
            may_stop,
            commit: answer.map(|answer| answer.commit),
            applied: answer.map(|answer| answer.applied),
            lag: answer
                .filter(|answer| answer.applied > 0 || commit == 0)
                .map(|answer| commit.saturating_sub(answer.applied)),
            state_hash: answer.map(|answer| Hex(answer.state_hash)),
            state_hash_at: answer.map(|answer| answer.applied),
            version: answer.map(|answer| answer.version.clone()),
            last_backup: answer.and_then(|answer| answer.backup_served_at_ms).map(Moment),
        }
    }
}

/// An alarm of the cluster.
#[derive(Serialize, ToSchema)]
struct AlarmView {
    code: String,
    since: Moment,
    /// A human-readable description of the cause, the affected part of the cluster, and the remedy.
    detail: String,
}

impl From<Alarm> for AlarmView {
    fn from(alarm: Alarm) -> Self {
        Self { code: alarm.code.into(), since: Moment(alarm.since_ms), detail: alarm.detail }
    }
}
