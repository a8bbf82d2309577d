//! The interface between handlers and the node: one trait for each of the node's jobs, and the
//! types that they use.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use roster_registry::access::{Access, Author};
use roster_registry::command::{Command, Outcome, TooLarge};
use roster_registry::events::{Change, EventFilter, Kinds};
use roster_registry::names::{
    AppName, Incarnation, InstanceKey, NodeId, Revision, SessionId, ShardId, ShardSetName,
    TokenName,
};
use roster_registry::shards::Cost;
use roster_registry::version::Version;
pub use roster_wire::cluster::Role;
pub use roster_wire::error::CheckName;
pub use roster_wire::query::Consistency;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use tokio::sync::mpsc;

use crate::subscribers::{QueryOutcome, SubscriberQuery};

/// The API's view of a running node. Every node serves every request, whether or not it is the
/// leader.
///
/// The methods of the [`Node`] trait need no authorization. Handlers can call the methods of the
/// other traits only after the caller's grants (permissions) have been checked.
pub trait Registry: Node + Store + Heartbeats + Events + Administration {}

impl<T: Node + Store + Heartbeats + Events + Administration> Registry for T {}

/// The status and the background threads of a node. Nothing here reveals registered objects, so no
/// method needs a grant.
pub trait Node: Health + Monitoring + HistoryIndex + Background + 'static {}

impl<T: Health + Monitoring + HistoryIndex + Background + 'static> Node for T {}

/// Operator actions that change the cluster itself.
#[async_trait]
pub trait Administration: Send + Sync {
    /// Makes a node the leader, or removes it from the cluster.
    async fn change_node(
        &self,
        node: NodeId,
        change: NodeChange,
    ) -> Result<Result<(), NodeRejection>, Unavailable>;

    /// Drains a node, or ends its drain. A drained node avoids being the leader and reports that it
    /// is not ready, but it still votes and stores all data. Restarting the node also ends the
    /// drain.
    async fn drain(
        &self,
        node: NodeId,
        is_drained: bool,
    ) -> Result<Result<(), NodeRejection>, Unavailable>;
}

/// Writes and reads the replicated state.
#[async_trait]
pub trait Store: Send + Sync {
    /// Proposes a command to the Raft log, forwarding it to the leader if that is another node. The
    /// command is never sent twice; an error says whether it may still take effect. `author` names
    /// the caller's token, which the event history records with the change.
    async fn propose(
        &self,
        command: Command,
        author: Option<Author>,
    ) -> Result<Outcome, Unavailable>;

    /// Returns a version of the state at revision `min_revision` or later.
    async fn read(
        &self,
        consistency: Consistency,
        min_revision: Option<Revision>,
    ) -> Result<Arc<Version>, Unavailable>;

    /// Returns this node's newest version of the state without waiting. The version may lag behind
    /// the leader.
    fn newest(&self) -> Arc<Version>;

    /// Encodes a version of the state as a backup file and sends it to `out` in chunks. The future
    /// does CPU-intensive work between its await points.
    async fn send_backup(&self, out: mpsc::Sender<Bytes>, version: &Version) -> io::Result<()>;

    /// Returns the API tokens and their grants as this node last knew them, or `None` on a new node
    /// without state. The call is cheap, and works without a leader and while the state is loading.
    /// Every change to a token creates a new `Arc`, so callers can detect changes with
    /// `Arc::ptr_eq`.
    fn access(&self) -> Option<Arc<Access>>;
}

/// Passes on what the leader keeps in memory: that sessions are alive, and what shards cost.
#[async_trait]
pub trait Heartbeats: Send + Sync {
    /// Handles a heartbeat by renewing its session. The leader first confirms that it is still the
    /// leader. This guarantees that the session lives for a full TTL after the heartbeat (invariant
    /// S4 in ARCHITECTURE.md).
    async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<Renewal, Unavailable>;

    /// Adds a worker's report to the leader's averages. The caller has checked that the set uses
    /// reported costs, and that the worker holds the shards.
    async fn report_costs(
        &self,
        set: ShardSetName,
        costs: Vec<(ShardId, Cost)>,
    ) -> Result<(), Unavailable>;
}

/// Delivers changes, as they happen or from the event history.
#[async_trait]
pub trait Events: Send + Sync {
    /// Subscribes to changes that are newer than the revision `after`. A change is delivered only
    /// if one of its events matches the `interest` filter. If this node has not reached that
    /// revision yet, waits up to `max_wait` for it to catch up.
    async fn watch(
        &self,
        interest: EventFilter,
        after: Revision,
        max_wait: Duration,
    ) -> Result<Box<dyn Feed>, SubscribeError>;

    /// Reads one page of changes from this node's event history.
    async fn query_history(&self, query: HistoryQuery) -> Result<HistoryPage, Unavailable>;
}

/// Reports which revisions this node's event history contains, and maps times to revisions.
#[async_trait]
pub trait HistoryIndex: Send + Sync {
    /// Returns the revision ranges for which this node's event history is complete, as
    /// `(first, last)` pairs in ascending order.
    ///
    /// Administrative events are stored in a separate history. In all methods of this trait,
    /// `kinds` determines which history is used.
    async fn covered_ranges(&self, kinds: Kinds) -> Vec<(Revision, Revision)>;

    /// Converts the time `wall_ms` (milliseconds since 1970) to a starting revision. Reading the
    /// history after that revision yields all changes made since `wall_ms`. Returns 0 if the
    /// history does not go back that far.
    ///
    /// Timestamps can go backwards, because the clocks of successive leaders may differ by minutes.
    /// A change with an earlier timestamp than its predecessor is treated as having the
    /// predecessor's timestamp.
    async fn start_revision_for_time(&self, kinds: Kinds, wall_ms: u64) -> Revision;

    /// Returns the last revision in the history with a timestamp earlier than `wall_ms`
    /// (milliseconds since 1970). Returns 0 if there is no such revision.
    async fn last_revision_before(&self, kinds: Kinds, wall_ms: u64) -> Revision;
}

/// Runs expensive work on separate threads, so that it does not delay heartbeats.
#[async_trait]
pub trait Background: Send + Sync {
    /// Runs a long-running task on low-priority background threads, and waits for it to finish.
    /// Dropping the future stops the task at its next yield point. If the call fails and
    /// [`Unavailable::nothing_was_done`] is true for the error, the task was never started.
    async fn run_in_background(
        &self,
        work: BoxFuture<'static, ()>,
        if_busy: IfBusy,
    ) -> Result<(), Unavailable>;
}

/// This node's local view of itself and of the leader, for health checks and response headers.
pub trait Health: Send + Sync {
    /// Returns the values of the headers that every response carries. Cheap.
    fn response_header(&self) -> ResponseHeader;

    /// Returns the leader, if this node knows of a leader that is backed by a majority.
    fn leader(&self) -> Option<NodeId>;

    /// Returns this node's own status. Works without a leader.
    fn node(&self) -> NodeStatus;

    /// Returns whether all checks of `/readyz` pass.
    fn is_ready(&self) -> bool {
        self.node().is_ready()
    }
}

/// Provides status information for operators and dashboards. This information is not part of the
/// replicated state.
#[async_trait]
pub trait Monitoring: Send + Sync {
    /// Asks the leader for the last heartbeat of each session. The results are in the same order as
    /// `sessions`, with `None` for sessions that the leader does not know.
    async fn last_heard(
        &self,
        sessions: Vec<SessionId>,
    ) -> Result<Vec<Option<LastHeartbeat>>, Unavailable>;

    /// Renders all metrics of this node. Works without a leader and while the state is loading.
    /// Expensive: never call it on a thread that serves heartbeats.
    fn metrics(&self, form: Exposition) -> String;

    /// Returns this node's self-preservation thresholds, which only take effect while it is the
    /// leader.
    fn self_preservation_settings(&self) -> SelfPreservationSettings;

    /// Returns the status of all members, after querying each one with a short timeout.
    async fn cluster(&self) -> ClusterStatus;

    /// Sends `query` to every node that may have subscribers, each with a short timeout. The result
    /// has an entry for every member, including members that were not queried.
    async fn ask_all(&self, query: SubscriberQuery) -> Vec<(NodeId, QueryOutcome)>;

    /// Returns the total time that this node has spent applying large writes made with `token`,
    /// counted from the node's startup. A write is large if it could change at least `LARGE_WORK`
    /// records.
    fn apply_time_of(&self, token: &TokenName) -> Duration;

    /// Returns this node's recent samples of the cluster's load, oldest first.
    fn samples(&self) -> Vec<Sample>;

    /// Returns the recent changes of a shard set's desired number of workers, as recorded by this
    /// node, oldest first.
    fn desired_workers(&self, set: &ShardSetName) -> Vec<DesiredWorkers>;
}

/// The text format of metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exposition {
    /// OpenMetrics 1.0.
    OpenMetrics,
    /// Prometheus text format, version 0.0.4.
    Text,
}

impl Exposition {
    pub fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Text => "text/plain; version=0.0.4; charset=utf-8",
        }
    }
}

/// What to do with new background work when the background threads are busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfBusy {
    /// Fails with [`Unavailable::Overloaded`], unless only a few tasks are queued for the
    /// background threads. In that case, the new task waits briefly for its turn.
    Reject,
    /// Waits regardless of the queue's length. Meant for short work, such as rendering the next
    /// part of a streamed response, when it is too late to return an error status.
    Wait,
}

/// A subscription to changes. Changes arrive in order, each once and with all its events (invariant
/// S10 in ARCHITECTURE.md).
#[async_trait]
pub trait Feed: Send {
    /// Waits up to `max_wait` for the next changes. If there are none, returns [`FeedItem::UpTo`]
    /// with the revision that was reached. Cancel safe.
    async fn next(&mut self, max_wait: Duration) -> FeedItem;

    /// Replaces the [`EventFilter::names`] of a subscription that has them. The new names apply at
    /// least to all changes that this node has not applied yet.
    fn set_names(&mut self, names: Arc<BTreeSet<AppName>>);
}

#[derive(Clone, Debug)]
pub enum FeedItem {
    /// The next changes in revision order, each with at least one event that matches the
    /// subscription's filter. No matching change is skipped.
    Changes(Vec<Arc<Change>>),
    /// No new changes: the feed has delivered all matching changes up to this revision.
    UpTo(Revision),
    /// An access token has changed, so the reader must check its caller's grants again.
    TokensChanged,
    /// The reader was too slow; everything up to this revision was delivered. Ends the feed.
    Lagging(Revision),
    /// This node no longer stores the changes that the reader needs next. This item ends the feed.
    Compacted { restart_from: Revision },
    /// The feed has ended because the node is shutting down, or has too little disk space to store
    /// more changes. All changes up to this revision were delivered.
    Stopping(Revision),
}

/// Reasons why a node cannot deliver the changes after a revision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubscribeError {
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// Some changes after the requested revision are no longer retained.
    #[error("some changes after this revision are no longer retained on this node")]
    Compacted { restart_from: Revision },
    /// The node did not reach the revision in time.
    #[error("this node is at revision {current} and has not reached the requested revision yet")]
    Ahead { current: Revision },
}

/// A query over the event history.
#[derive(Clone, Debug)]
pub struct HistoryQuery {
    pub interest: EventFilter,
    /// The query begins after this revision.
    pub after: Revision,
    /// The highest revision to include.
    pub upto: Revision,
    pub newest_first: bool,
    /// Approximate number of changes to read in one call. One change can contain many events, so a
    /// read from disk also stops once it has read about `count` events.
    pub count: usize,
}

/// The changes that one [`HistoryQuery`] returned.
#[derive(Clone, Debug)]
pub struct HistoryPage {
    /// Changes in the requested order, each with at least one event that matches the filter. An
    /// empty list does not mean that the end of the history was reached.
    pub changes: Vec<Arc<Change>>,
    /// The revision from which to continue reading. Pass it as `after` in the next query, which
    /// excludes this revision. With `newest_first`, pass it as `upto`, which includes this
    /// revision.
    ///
    /// If the query made no progress, `reached` equals the query's starting revision. This means
    /// that the next changes have not been written to the history yet, and the caller should try
    /// again.
    pub reached: Revision,
}

/// A request to renew one session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Heartbeat {
    pub target: HeartbeatTarget,
    /// An opaque number from the client. The leader stores it along with the time of the heartbeat.
    pub heartbeat_version: Option<i64>,
    /// The process that sent the heartbeat, if it identifies itself. The leader uses this to detect
    /// several processes that share one instance id.
    pub sender: Option<Box<Sender>>,
}

impl Heartbeat {
    /// Creates a heartbeat for `target` with all other fields empty.
    pub fn of(target: HeartbeatTarget) -> Self {
        Self { target, heartbeat_version: None, sender: None }
    }
}

/// The process that sent a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sender {
    /// A string that identifies the sending process, built from details such as its hostname and
    /// process id. Heartbeats with the same string are assumed to come from the same process.
    pub process: SmolStr,
    /// The address that the heartbeat came from, which may be that of a proxy.
    pub address: SmolStr,
    /// Identifies the process that registered the instance. Set only if a different process sent
    /// this heartbeat.
    pub registered: Option<SmolStr>,
}

/// The session that a heartbeat renews.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HeartbeatTarget {
    Session(SessionId),
    /// The session of an instance. If `incarnation` is given, the heartbeat is rejected unless it
    /// matches the instance's current incarnation.
    Instance {
        key: InstanceKey,
        incarnation: Option<Incarnation>,
    },
    /// The session of an instance, renewed on the instance's behalf by another process
    /// (`observed=true`). That process has just contacted the instance and found it alive. Such a
    /// heartbeat does not change the instance's `last_heartbeat`.
    Observed {
        key: InstanceKey,
        incarnation: Option<Incarnation>,
    },
}

impl HeartbeatTarget {
    /// Returns the instance that the heartbeat is for, or `None` if it targets a session directly.
    pub fn instance(&self) -> Option<&InstanceKey> {
        match self {
            Self::Instance { key, .. } | Self::Observed { key, .. } => Some(key),
            Self::Session(_) => None,
        }
    }
}

/// The encoding of an HTTP body, for operations that accept both JSON and MessagePack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Json,
    Msgpack,
}

impl Encoding {
    /// Encodes a value. Encoding cannot fail for the types of this crate, whose keys are strings
    /// and whose floats are finite.
    pub(crate) fn write(self, value: &impl Serialize) -> Bytes {
        match self {
            Self::Json => serde_json::to_vec(value).unwrap_or_default().into(),
            Self::Msgpack => rmp_serde::to_vec_named(value).unwrap_or_default().into(),
        }
    }
}

/// The leader's response to a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// The revision to report to the client. It is never lower than the revision in any earlier
    /// response from any node (invariant S2), even if the heartbeat was rejected.
    pub revision: Revision,
    pub result: Result<Renewed, HeartbeatError>,
}

/// The result of a heartbeat that has renewed its session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewed {
    pub session: SessionId,
    pub ttl_ms: u64,
    /// True if several processes send heartbeats for this instance. The leader can only detect this
    /// if the heartbeats include [`Heartbeat::sender`].
    pub is_shared: bool,
}

/// Reasons why a heartbeat was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum HeartbeatError {
    #[error("there is no app {0:?}; register the instance again")]
    UnknownApp(String),
    #[error("there is no such live instance; register it again")]
    UnknownInstance,
    #[error("there is no session {0}; open a new one")]
    UnknownSession(SessionId),
    #[error("replaced by incarnation {current}; do not register again")]
    StaleIncarnation { current: Incarnation },
    /// The session is in transition. Either the leader has not started tracking its heartbeats, or
    /// the leader may already have proposed its eviction. The next heartbeat gets a definitive
    /// result.
    #[error("the session is being opened or closed; try again")]
    Ending,
}

/// The leader's record of the last heartbeat that a session's own client sent. Heartbeats that
/// other processes send on the client's behalf (`observed=true`) do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastHeartbeat {
    /// Time of the last heartbeat, in milliseconds since 1970 on the leader's wall clock. If the
    /// leader has received no heartbeat for the session since it was elected, this is the time of
    /// the election.
    pub wall_ms: u64,
    /// Milliseconds since the last heartbeat, measured on the leader's monotonic clock.
    pub ago_ms: u64,
    /// An opaque number that the client attached to its last heartbeat. See
    /// [`Heartbeat::heartbeat_version`].
    pub mark: Option<i64>,
    /// True if the session is renewed only by heartbeats that other processes send on its behalf
    /// (`observed=true`).
    pub is_observed: bool,
    /// True if this leader has not heard from the client yet, so the times are those of its
    /// election.
    #[serde(default)]
    pub is_assumed: bool,
}

/// Reasons why a node could not serve a request. The HTTP status is 503 or 504, except for
/// [`Unavailable::TooLarge`] (413) and [`Unavailable::NeedsUpgrade`] (409).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// Nothing was done, because there is no leader to ask.
    #[error("no leader is known or reachable: {0}")]
    NoLeader(String),
    /// Nothing was done, because the node cannot serve at the moment, for example while it is
    /// starting, joining or stopping.
    #[error("this node is not ready: {0}")]
    NotReady(String),
    /// Nothing was done, because the node is overloaded.
    #[error("overloaded: {0}")]
    Overloaded(String),
    /// Nothing was done, because disk space is low on this node, or on so many nodes that the rest
    /// do not form a majority.
    #[error("{0}")]
    ReadOnly(String),
    /// Nothing was done, because some nodes run a version of Roster that cannot read the command.
    #[error("{0}")]
    NeedsUpgrade(String),
    /// The leader changed or the connection broke. The command may still take effect, but at most
    /// once.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// No response in time; the outcome of a write is unknown.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// Nothing was done, because the command is too large.
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
}

impl Unavailable {
    /// Returns true if a write that got this error had no effect and never will.
    pub fn nothing_was_done(&self) -> bool {
        match self {
            Self::NeedsUpgrade(_)
            | Self::NoLeader(_)
            | Self::NotReady(_)
            | Self::Overloaded(_)
            | Self::ReadOnly(_)
            | Self::TooLarge(_) => true,
            Self::Unknown(_) | Self::Timeout(_) => false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseHeader {
    pub node: NodeId,
    pub term: u64,
    /// The last applied revision. Clients see it as `Roster-Revision`.
    pub applied: Revision,
}

/// An operator's change to a node's role or membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeChange {
    /// Makes the node the leader.
    Lead,
    /// Removes the node permanently. `shrink` allows this even if fewer than three voters remain.
    Remove { shrink: bool },
}

/// The reason why a [`NodeChange`] or a drain was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum NodeRejection {
    #[error("the cluster has no node {0}")]
    UnknownNode(NodeId),
    /// With this change, the cluster would lose its majority immediately or when one more node
    /// fails.
    #[error("{0}")]
    QuorumAtRisk(String),
    /// The node is a standby, drained, stopping or catching up, or its disk is full.
    #[error("{0}")]
    CannotLead(String),
    /// The change is not possible now, but may succeed later.
    #[error("{0}")]
    NotReady(String),
}

/// One check of `/readyz?verbose`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    pub name: CheckName,
    /// The result of the check. If the check failed, the error string explains why.
    pub result: Result<(), String>,
}

impl Check {
    pub fn new(name: CheckName, result: Result<(), impl ToString>) -> Self {
        Self { name, result: result.map_err(|why| why.to_string()) }
    }
}

#[derive(Clone, Debug)]
pub struct NodeStatus {
    pub id: NodeId,
    pub cluster_id: Option<String>,
    pub role: Role,
    pub leader: Option<NodeId>,
    pub term: u64,
    pub commit: u64,
    pub applied: u64,
    pub state_hash: u64,
    /// Recent pairs of log index and state hash, oldest first. A hash is recorded at every index
    /// divisible by 1,024, so that nodes can be compared: at the same index they must have the same
    /// hash (invariant S9 in ARCHITECTURE.md).
    pub state_hashes: Vec<(u64, u64)>,
    pub version: &'static str,
    /// The checks of `/readyz`; the node is ready if all are `Ok`.
    pub checks: Vec<Check>,
    /// CPU time in seconds that this process has used so far.
    pub cpu_seconds: f64,
    /// Resident memory of this process in bytes.
    pub memory_bytes: u64,
    /// When the first of the node's certificates expires, in milliseconds since 1970.
    pub certificate_expires_at_ms: Option<u64>,
    /// A human-readable progress message, set while the node loads its state at startup.
    pub loading: Option<String>,
}

impl NodeStatus {
    pub fn is_ready(&self) -> bool {
        self.checks.iter().all(|check| check.result.is_ok())
    }
}

#[derive(Clone, Debug)]
pub struct ClusterStatus {
    pub cluster_id: Option<String>,
    /// The cluster version: the newest command format that the cluster may write to its log. See
    /// [`roster_registry::command::CLUSTER_VERSION`].
    pub cluster_version: u32,
    pub leader: Option<NodeId>,
    pub term: u64,
    pub nodes: Vec<ClusterNode>,
    pub alarms: Vec<Alarm>,
    /// Heartbeats that the leader processed in the last second; `None` if the leader did not
    /// respond.
    pub heartbeats_per_second: Option<u64>,
    /// The target number of Raft voters. Any further nodes are standbys.
    pub voters: usize,
}

impl ClusterStatus {
    /// Returns whether the cluster keeps its majority if node `id` stops. Only the other voters
    /// that keep up with the leader and are not drained count towards the majority.
    pub fn may_stop(&self, id: NodeId) -> bool {
        let voters = || self.nodes.iter().filter(|node| node.votes);
        let is_up = |node: &ClusterNode| {
            node.keeps_up && node.response.as_ref().is_some_and(|response| !response.is_drained)
        };
        let up = voters().filter(|node| node.id != id && is_up(node)).count();
        up * 2 > voters().count()
    }
}

/// A member as seen from this node. `response` is `None` if it did not respond.
#[derive(Clone, Debug)]
pub struct ClusterNode {
    pub id: NodeId,
    pub api: String,
    pub peer: String,
    /// True for a Raft voter; false for a standby.
    pub votes: bool,
    /// True if the node keeps up with the leader. This means that the leader is successfully
    /// replicating log entries to the node, and that the node is applying them.
    pub keeps_up: bool,
    pub response: Option<ClusterNodeResponse>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterNodeResponse {
    pub role: Role,
    pub commit: u64,
    pub applied: u64,
    pub state_hash: u64,
    pub version: String,
    /// The newest version of the command format that the node's binary can read.
    pub cluster_version: u32,
    pub is_drained: bool,
    /// Time at which the node last sent a complete backup, in milliseconds since 1970; `None` if it
    /// has sent none since its start.
    pub backup_served_at_ms: Option<u64>,
}

/// Thresholds of self-preservation, which slows evictions when many instances expire at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SelfPreservationSettings {
    /// Self-preservation starts when more than this percentage of all instances expires within
    /// `window_ms`.
    pub threshold_percent: u64,
    /// Self-preservation of an app starts when more than this percentage of its instances expires
    /// within `window_ms`.
    pub app_threshold_percent: u64,
    pub window_ms: u64,
    /// Number of sessions per app that can expire within `window_ms` without triggering
    /// self-preservation, even if that is more than `app_threshold_percent` of the app.
    pub min_sessions: u64,
    /// Time within which all expired instances are evicted during self-preservation.
    pub evict_within_ms: u64,
    /// Maximum number of evictions per second in normal operation. This rate does not apply during
    /// self-preservation, which slows down mass evictions.
    pub rate: u64,
}

impl SelfPreservationSettings {
    /// Returns how many sessions may always expire cluster-wide within `window_ms`. Up to this
    /// number, self-preservation does not slow down evictions, regardless of `threshold_percent`.
    pub fn min_sessions_of_all(&self) -> u64 {
        self.min_sessions * 3
    }
}

impl Default for SelfPreservationSettings {
    fn default() -> Self {
        Self {
            threshold_percent: 25,
            app_threshold_percent: 50,
            window_ms: 60_000,
            min_sessions: 10,
            evict_within_ms: 15 * 60_000,
            rate: 10_000,
        }
    }
}

/// A sample of the cluster's load at one point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    /// Wall clock, milliseconds since 1970.
    pub at_ms: u64,
    /// Instances that are up.
    pub up: u64,
    pub instances: u64,
    /// Heartbeats per second that the leader processed; `None` if the leader did not respond.
    pub heartbeats_per_second: Option<u64>,
}

/// A change in a shard set's desired number of workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DesiredWorkers {
    /// Wall clock, milliseconds since 1970.
    pub at_ms: u64,
    pub desired: u32,
}

/// A problem that needs an operator's attention.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Alarm {
    pub code: SmolStr,
    /// Time at which the problem began, in milliseconds since 1970.
    pub since_ms: u64,
    /// A human-readable description of what is wrong, where, and how to fix it.
    pub detail: String,
}

impl Alarm {
    pub fn new(code: &str, since_ms: u64, detail: String) -> Self {
        Self { code: code.into(), since_ms, detail }
    }
}
