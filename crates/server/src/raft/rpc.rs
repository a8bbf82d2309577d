//! The protocol that nodes use on the peer port. This module defines its paths, headers and bodies.
//! Bodies are encoded as MessagePack with field names.
//!
//! The calls `APPEND`, `COMMIT`, `PROPOSE`, `HEARTBEATS` and `CHECK_IN` are sent as
//! [frames](crate::listen::frames). All other calls use HTTP/2.
//!
//! Every call carries the cluster id, the sender's node id and disk id, and the receiver's expected
//! disk id. A disk id is the random id of a node's data directory. A node rejects calls whose ids
//! do not match, so a node that lost its data or belongs to another cluster cannot take part
//! (invariant S14). Only the calls that create or join a cluster (`PROBE`, `FORM`, `ADD`) skip this
//! check.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::time::Duration;

use http::{HeaderMap, HeaderName};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use roster_api::registry::{
    Alarm, ClusterNodeResponse, Heartbeat, HeartbeatError, LastHeartbeat, NodeChange,
    NodeRejection, Renewed,
};
use roster_api::subscribers::{Report, SubscriberQuery};
use roster_registry::command::{EncodedCommand, Outcome};
use roster_registry::names::{AppName, NodeId, Revision, SessionId, ShardId, ShardSetName};
use roster_registry::shards::Cost;
use roster_storage::raft_types::{LogId, PeerNode, SnapshotMeta, TypeConfig, Vote};
use serde::{Deserialize, Serialize};

use super::Raft;
use crate::config::ClusterList;
use crate::disk::space::Full;

/// The URL path of an RPC with request type `Q` and response type `A`.
///
/// The compiler allows only these types to be used with the path. The types' wire formats are
/// recorded in `crates/xtask/formats`, so any change to an RPC's format is visible there.
pub struct Path<Q: ?Sized, A> {
    pub route: &'static str,
    types: PhantomData<fn(&Q) -> A>,
}

impl<Q: ?Sized, A> Path<Q, A> {
    pub const fn new(route: &'static str) -> Self {
        Self { route, types: PhantomData }
    }
}

/// A response that only the leader can give.
type Led<T> = Result<T, NotLeader>;

/// The cluster version that has introduced [`path::RELAY`].
pub const RELAYS_SINCE: u32 = 2;

/// The cluster version from which every node accepts [`path::READ_INDEX`] in a frame.
pub const FRAMED_READS_SINCE: u32 = 2;

/// Request paths for the RPCs between nodes.
pub mod path {
    use super::*;

    pub const APPEND: Path<Append, StreamAppendResult<TypeConfig>> = Path::new("/raft/append");
    /// A variant of `APPEND` that carries only the commit index. The peer sends no response.
    pub const COMMIT: Path<Append, ()> = Path::new("/raft/commit");
    pub const VOTE: Path<VoteRequest<TypeConfig>, VoteResponse<TypeConfig>> =
        Path::new("/raft/vote");
    pub const PRE_VOTE: Path<VoteRequest<TypeConfig>, VoteResponse<TypeConfig>> =
        Path::new("/raft/pre-vote");
    pub const SNAPSHOT: Path<SnapshotHead, SnapshotResponse<TypeConfig>> =
        Path::new("/raft/snapshot");
    pub const TRANSFER: Path<
        TransferLeaderRequest<TypeConfig>,
        TransferLeaderResponse<TypeConfig>,
    > = Path::new("/raft/transfer");
    pub const PROBE: Path<Probe, ProbeResponse> = Path::new("/peer/hello");
    pub const FORM: Path<FormCluster, ()> = Path::new("/peer/form");
    pub const ADD: Path<AddMember, ()> = Path::new("/peer/add");
    pub const DRAIN: Path<bool, Result<(), NodeRejection>> = Path::new("/peer/drain");
    pub const STATUS: Path<(), StatusResponse> = Path::new("/peer/status");
    pub const SUBSCRIBERS: Path<SubscriberQuery, SubscribersResponse> =
        Path::new("/peer/subscribers");
    /// Asks the leader to send `SUBSCRIBERS` to another node. Needs [`RELAYS_SINCE`].
    pub const RELAY: Path<RelayQuery, Option<SubscribersResponse>> = Path::new("/leader/relay");
    pub const PROPOSE: Path<Propose, Vec<Proposed>> = Path::new("/leader/propose");
    pub const READ_INDEX: Path<(), Led<LogId>> = Path::new("/leader/read-index");
    /// An empty batch is a periodic check of the leader. The padding that follows it is ignored.
    pub const HEARTBEATS: Path<[Heartbeat], Led<Renewals>> = Path::new("/leader/heartbeats");
    pub const CHECK_IN: Path<(), Led<CheckedIn>> = Path::new("/leader/check-in");
    pub const LAST_HEARD: Path<LastHeard, Led<Vec<Option<LastHeartbeat>>>> =
        Path::new("/leader/last-heard");
    /// Only sets with reported costs cause this call, so all nodes know it.
    pub const COSTS: Path<CostReport, Led<()>> = Path::new("/leader/costs");
    pub const CHANGE_NODE: Path<ChangeNode, Result<Result<(), NodeRejection>, Unchanged>> =
        Path::new("/leader/change-node");
}

/// The HTTP headers that carry a [`CallerIdentity`] and [`Times`].
mod header {
    use http::HeaderName;

    /// The caller's cluster id; empty while it has none.
    pub const CLUSTER: HeaderName = HeaderName::from_static("roster-cluster");
    /// The sender's node id.
    pub const FROM: HeaderName = crate::listen::FROM;
    /// The sender's disk id, which is the random id of its data directory.
    pub const FROM_DISK: HeaderName = HeaderName::from_static("roster-from-disk");
    /// The receiver's disk id (the random id of its data directory), as recorded in the sender's
    /// Raft membership.
    pub const TO_DISK: HeaderName = HeaderName::from_static("roster-to-disk");
    /// Log index of a membership entry that includes the sender. The receiver uses this index if
    /// the sender is missing from the receiver's membership. If the receiver's membership is newer
    /// than the index, the sender was removed. Otherwise, the sender has only just been added.
    pub const JOINED_AT: HeaderName = HeaderName::from_static("roster-joined-at");
    /// In a response: the election timeout of the called node, in milliseconds.
    pub const LEASE_MS: HeaderName = HeaderName::from_static("roster-lease-ms");
    /// The time at which a request or a response was sent, in milliseconds. The time always refers
    /// to the monotonic clock of the called node. The caller estimates that clock's current time
    /// from earlier responses. See [`crate::raft::peer_timing`].
    pub const CLOCK_MS: HeaderName = HeaderName::from_static("roster-clock-ms");
    /// Response header that is present while the called node is stalled and cannot process client
    /// heartbeats.
    pub const STALLED: HeaderName = HeaderName::from_static("roster-stalled");
}

/// The head of a request frame: the path and the caller's identity.
pub type CallHead<'a> = (&'a str, CallerIdentity<'a>);

/// The head of a response frame: an HTTP status code, and timing information if the caller is a
/// member.
pub type ResponseHead = (u16, Option<Times>);

/// The identity that a node sends with every call to a peer. Missing string fields are empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerIdentity<'a> {
    pub cluster: &'a str,
    pub from: Option<NodeId>,
    pub from_disk: &'a str,
    pub to_disk: &'a str,
    pub joined_at: Option<u64>,
    pub date_ms: Option<u64>,
}

impl<'a> CallerIdentity<'a> {
    pub fn of(headers: &'a HeaderMap) -> Self {
        let string = |name| headers.get(name).and_then(|v| v.to_str().ok()).unwrap_or("");
        Self {
            cluster: string(header::CLUSTER),
            from: number(headers, header::FROM),
            from_disk: string(header::FROM_DISK),
            to_disk: string(header::TO_DISK),
            joined_at: number(headers, header::JOINED_AT),
            date_ms: number(headers, header::CLOCK_MS),
        }
    }

    pub fn add_to(self, mut request: http::request::Builder) -> http::request::Builder {
        let numbers = [
            (header::FROM, self.from),
            (header::JOINED_AT, self.joined_at),
            (header::CLOCK_MS, self.date_ms),
        ];
        for (name, number) in numbers.into_iter().filter_map(|(name, it)| Some((name, it?))) {
            request = request.header(name, number);
        }
        request
            .header(header::CLUSTER, self.cluster)
            .header(header::FROM_DISK, self.from_disk)
            .header(header::TO_DISK, self.to_disk)
    }
}

/// The timing information included in every response to a member. See [`crate::raft::peer_timing`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Times {
    pub lease_ms: u64,
    pub clock_ms: u64,
    pub is_stalled: bool,
}

impl Times {
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        Some(Self {
            lease_ms: number(headers, header::LEASE_MS)?,
            clock_ms: number(headers, header::CLOCK_MS)?,
            is_stalled: headers.contains_key(header::STALLED),
        })
    }

    pub fn add_to(self, headers: &mut HeaderMap) {
        headers.insert(header::LEASE_MS, self.lease_ms.into());
        headers.insert(header::CLOCK_MS, self.clock_ms.into());
        headers.extend(self.is_stalled.then(|| (header::STALLED, 1.into())));
    }
}

fn number(headers: &HeaderMap, name: HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

/// The leader's response to a node's periodic request to renew its lease.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CheckedIn {
    /// The revision that the node must apply before its lease becomes valid. A node needs a valid
    /// lease to serve watches and long polls.
    pub revision: Revision,
    /// A lower bound on the time since the node last asked a leader to renew its lease. That
    /// request may have gone to an earlier leader.
    pub last_ago: Duration,
    /// Set if the cluster cannot commit writes because too many nodes have full disks.
    pub majority_full: Option<Full>,
}

/// A query for the subscribers of a node that the caller cannot reach.
#[derive(Debug, Serialize, Deserialize)]
pub struct RelayQuery {
    pub node: NodeId,
    pub query: SubscriberQuery,
}

/// The response to a query for a node's subscribers, which are the clients that watch apps through
/// that node.
#[derive(Debug, Serialize, Deserialize)]
pub struct SubscribersResponse {
    pub report: Report,
    /// The nodes that may still be serving subscribers (watching clients), because they checked in
    /// with the leader recently enough to hold a lease. Only the leader sets this field.
    pub serving: Option<BTreeSet<NodeId>>,
}

/// A request that asks a node for its identity, cluster and leader. Any node may send this request.
/// The receiver responds even before a cluster exists or Raft is running.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Probe {
    pub node: NodeId,
    pub disk_id: String,
    pub list: ClusterList,
    /// True if the caller is already a cluster member or is joining an existing cluster. In that
    /// case, the caller's `--cluster` list may be outdated, so the receiver does not compare it
    /// with its own list.
    pub member: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProbeResponse {
    pub node: NodeId,
    pub member: PeerNode,
    pub list: ClusterList,
    /// The cluster that the responding node belongs to, if any.
    pub cluster_id: Option<String>,
    /// True if Raft is running on the responding node. In that case, the node has loaded the member
    /// list from its disk.
    pub running: bool,
    /// The members known to the responding node; empty before Raft is initialized.
    pub members: BTreeMap<NodeId, PeerNode>,
    /// The ids of the voters among `members`.
    pub voters: Vec<NodeId>,
    /// Index of the log entry that contains the membership in `members`.
    pub members_at: u64,
    /// True if the responding node knows that the entry at `members_at` is committed.
    pub are_members_committed: bool,
    pub leader: Option<NodeId>,
    /// The responding node's wall clock, in milliseconds since 1970.
    pub wall_ms: u64,
    /// The highest cluster version that the responding node's binary supports.
    pub cluster_version: u32,
    /// True if the responding node was started with `--restore`.
    pub restores: bool,
    /// The end of the responding node's Raft log; `None` until the node has opened it.
    pub log_end: Option<LogEnd>,
    /// Time since a majority last acknowledged the responding node; `None` if it is not the leader.
    pub acked_ago: Option<Duration>,
    /// Set if the responding node has an empty data directory, but appears to belong to an existing
    /// cluster. The node detects this when a cluster member sends it a request that contains the id
    /// of an earlier data directory.
    pub called_by: Option<CalledBy>,
}

/// The vote and the last entry of a node's Raft log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LogEnd {
    pub vote: Vote,
    pub last: Option<LogId>,
}

impl LogEnd {
    /// Reads the vote and last entry from Raft's latest metrics, which may be slightly stale.
    pub fn of(raft: &Raft) -> Self {
        let vote = raft.server_metrics().borrow_watched().vote;
        Self { vote, last: raft.data_metrics().borrow_watched().last_log }
    }
}

/// Identifies a cluster member that sent this node a request with an old disk id. The old id dates
/// from before this node's disk was wiped.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CalledBy {
    pub node: NodeId,
    pub cluster_id: String,
}

/// Log entries or a heartbeat from the leader.
#[derive(Debug, Serialize, Deserialize)]
pub struct Append {
    pub request: AppendEntriesRequest<TypeConfig>,
    /// The last entry that the called node has acknowledged to this leader in this term. If the
    /// node's log ends before this entry, its disk is outdated.
    pub acknowledged: Option<LogId>,
}

/// Asks a node to join a new cluster. Sent by the node with the lowest id.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FormCluster {
    pub cluster_id: String,
    pub members: BTreeMap<NodeId, PeerNode>,
}

/// Asks the leader to add a node to the cluster. A member that comes back with a new data directory
/// also sends this, so that the leader records the new directory in place of the old one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AddMember {
    /// Id of the cluster that the caller wants to join.
    pub cluster_id: String,
    pub node: NodeId,
    pub member: PeerNode,
    /// The highest cluster version that the caller's binary supports.
    pub cluster_version: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Propose {
    pub commands: Vec<EncodedCommand>,
}

/// Result of one forwarded command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Proposed {
    Decided(#[serde(with = "encoded")] Outcome),
    /// The command was not appended to the log and never will be.
    NotAppended(NotAppended),
    /// The outcome is unknown. The command may still be committed.
    Unknown(String),
}

/// Serializes an [`Outcome`] as a byte string, using `Outcome::to_bytes`. The deserialization code
/// for `Outcome` is large. Using a byte string reuses that code, so the compiler does not generate
/// a second copy for RPC messages.
mod encoded {
    use roster_registry::command::Outcome;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(outcome: &Outcome, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(&outcome.to_bytes())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Outcome, D::Error> {
        Outcome::from_bytes(<&[u8]>::deserialize(from)?).map_err(D::Error::custom)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum NotAppended {
    /// The called node is not the leader. Contains the id of the leader, if the node knows it.
    NotLeader(Option<NodeId>),
    ReadOnly(String),
}

/// The reason why the called node cannot serve a request as the leader.
#[derive(Clone, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum NotLeader {
    #[error("node {node} is not the leader; the current leader may be node {leader}")]
    Follows { node: NodeId, leader: NodeId },
    #[error("node {0} is not the leader and knows of no leader")]
    KnowsNone(NodeId),
    #[error(
        "node {node} is the leader, but only {acked} of {voters} nodes (including itself) \
         acknowledge its heartbeats and log entries; a majority of the nodes must be running and \
         able to reach each other"
    )]
    NoMajority { node: NodeId, acked: usize, voters: usize },
    /// The node has no lease table for the current term.
    #[error("the node is not the leader, or was just elected and is not ready yet")]
    NotReady,
    #[error("the leader is overloaded or stopping, and did not process the request in time")]
    Busy,
    #[error("Raft stopped on node {node}: {why}")]
    Stopped { node: NodeId, why: String },
}

/// The leader's response to a batch of heartbeats.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Renewals {
    /// See [`roster_api::registry::Renewal::revision`].
    pub revision: Revision,
    /// The result of each heartbeat, in request order.
    pub results: Vec<Result<Renewed, HeartbeatError>>,
}

/// Asks the leader to transfer the leadership to a node, or to remove a node from the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ChangeNode {
    pub node: NodeId,
    pub change: NodeChange,
}

/// The reason why a membership or leadership change was not made or not confirmed. A retry may
/// succeed.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum Unchanged {
    #[error("no leader has been elected")]
    NoLeader,
    #[error("the leader is not a member any more")]
    LeaderRemoved,
    #[error("node {0} is no longer the leader")]
    NotLeader(NodeId),
    #[error("the leader changed while the request was in progress")]
    LeaderChanged,
    #[error("node {0} is transferring its leadership so that it can be removed")]
    HandedOver(NodeId),
    #[error(
        "the leader has lost its quorum; a majority of the nodes must be running and able to reach \
         each other"
    )]
    NoMajority,
    #[error("another membership change is still in progress")]
    Changing,
    #[error("another membership change was applied first")]
    Overtaken,
    /// Raft has stopped, or the call to the leader has failed.
    #[error("{0}")]
    Failed(String),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LastHeard {
    pub sessions: Vec<SessionId>,
}

/// The costs that a worker has reported for its shards.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CostReport {
    pub set: ShardSetName,
    pub costs: Vec<(ShardId, Cost)>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StatusResponse {
    pub node: ClusterNodeResponse,
    /// True if this node can become leader: its disk has space, it has caught up, and it is neither
    /// drained nor stopping.
    pub can_lead: bool,
    /// True if this node believes that it has caught up with the leader.
    pub is_caught_up: bool,
    /// The members that are responding to this leader and have nearly caught up with its log. Empty
    /// if this node is not the leader.
    pub followers_up: BTreeSet<NodeId>,
    /// The members that are not responding to this leader, each with the time at which it stopped
    /// responding, in milliseconds since 1970.
    #[serde(default)]
    pub silent_since_ms: BTreeMap<NodeId, u64>,
    /// Set while the disk of this node is full.
    pub disk_full: Option<Full>,
    /// Heartbeats per second that the leader processes; `None` if this node is not the leader.
    pub heartbeats_per_second: Option<u64>,
    /// Problems that only this node knows of.
    pub alarms: Vec<Alarm>,
    /// The term and age of each recent election that this node knows about.
    pub elections: Vec<(u64, Duration)>,
    /// This node's `--datacenter`, and its start time in milliseconds since 1970.
    pub datacenter: (String, u64),
    /// The responding node's wall clock, in milliseconds since 1970.
    pub wall_ms: u64,
    #[serde(default)]
    pub unavailable_apps: UnavailableAppsReport,
}

/// The apps that have subscribers on a node, but no instance in service.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UnavailableAppsReport {
    /// The apps that became unavailable last, each with that time in milliseconds since 1970.
    pub newest: BTreeMap<AppName, u64>,
    pub count: usize,
}

/// Header of a snapshot transfer. The stream consists of the header's length (four bytes), the
/// header, and then the snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SnapshotHead {
    pub vote: Vote,
    pub meta: SnapshotMeta,
    pub bytes: u64,
    pub checksum: u64,
}

#[cfg(test)]
mod tests {
    use openraft::raft::StreamAppendError;
    use roster_storage::raft_types::{Entry, EntryPayload};
    use serde_json::json;

    use super::*;
    use crate::listen::frames::Frame;

    #[test]
    fn the_bytes_of_a_frame_change_only_with_the_cluster_version() {
        let caller = CallerIdentity {
            cluster: "c",
            from: Some(2),
            from_disk: "d",
            ..CallerIdentity::default()
        };
        let frame = Frame::new(&(path::COMMIT.route, caller), b"body");
        assert_eq!(
            frame.bytes(),
            b"\0\0\0\x1f\0\0\0\x17\x92\xac/raft/commit\x96\xa1c\x02\xa1d\xa0\xc0\xc0body"
        );
    }

    /// Pins openraft's messages, which could change with a new version of openraft.
    /// `crates/xtask/formats` pins only our own messages.
    #[test]
    fn the_messages_of_openraft_change_only_with_the_cluster_version() {
        let vote = Vote::new_committed(2, 3);
        let id = LogId::new_term_index(2, 7);
        let entries = vec![Entry { log_id: id, payload: EntryPayload::Blank }];
        let append = AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id: None,
            entries,
            leader_commit: None,
        };
        let messages = json!([
            append,
            StreamAppendError::<TypeConfig>::Conflict(id),
            StreamAppendError::<TypeConfig>::HigherVote(vote),
            VoteRequest::<TypeConfig>::new(vote, None),
            VoteResponse::<TypeConfig>::new(vote, None, true),
            TransferLeaderRequest::<TypeConfig>::new(vote, 1, None),
            SnapshotResponse::<TypeConfig>::new(vote),
        ]);
        let shown = messages.to_string().replace(&json!(vote).to_string(), "VOTE").replace('"', "");
        assert_eq!(
            json!(vote),
            json!({"committed": true, "leader_id": {"term": 2, "voted_for": 3}})
        );
        assert_eq!(
            shown,
            "[{entries:[{log_id:{index:7,leader_id:2},payload:Blank}],leader_commit:null,\
             prev_log_id:null,vote:VOTE},{Conflict:{index:7,leader_id:2}},{HigherVote:VOTE},\
             {last_log_id:null,leadership_transfer_from:null,vote:VOTE},\
             {last_log_id:null,vote:VOTE,vote_granted:true},\
             {from_leader:VOTE,last_log_id:null,to_node_id:1},{vote:VOTE}]"
        );
    }
}
