//! Protocol of the peer port: paths, headers and bodies (MessagePack with field names). `APPEND`,
//! `COMMIT`, `PROPOSE`, `HEARTBEATS` and `CHECK_IN` come in [frames](crate::listen::frames), and all others
//! over HTTP/2.
//!
//! Every call carries the cluster id, the caller's node id and disk id, and the disk id that it
//! expects of the called node. A disk id is the random id of a node's data directory. A node rejects
//! calls whose ids do not match, so a node that lost its data or belongs to another cluster cannot
//! take part (invariant S14). Only the calls that create or join a cluster (`PROBE`, `FORM`, `ADD`)
//! skip this check.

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
use roster_api::subscribers::{Question, Report};
use roster_registry::command::{EncodedCommand, Outcome};
use roster_registry::names::{NodeId, Revision, SessionId};
use roster_storage::raft_types::{LogId, PeerNode, SnapshotMeta, TypeConfig, Vote};
use serde::{Deserialize, Serialize};

use super::Raft;
use crate::config::ClusterList;
use crate::disk::space::Full;

/// The path of a call with the question `Q` and the response `A`. Callers can send nothing else, so
/// `crates/xtask/formats` sees every change of a call.
pub struct Path<Q: ?Sized, A> {
    pub text: &'static str,
    types: PhantomData<fn(&Q) -> A>,
}

impl<Q: ?Sized, A> Path<Q, A> {
    pub const fn new(text: &'static str) -> Self {
        Self { text, types: PhantomData }
    }
}

/// A response that only the leader can give.
type Led<T> = Result<T, NotLeader>;

/// Paths of the peer port.
pub mod path {
    use super::*;

    pub const APPEND: Path<Append, StreamAppendResult<TypeConfig>> = Path::new("/raft/append");
    /// An `APPEND` that only tells what is committed, and gets no response.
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
    pub const SUBSCRIBERS: Path<Question, SubscribersResponse> = Path::new("/peer/subscribers");
    pub const PROPOSE: Path<Propose, Vec<Proposed>> = Path::new("/leader/propose");
    pub const READ_INDEX: Path<(), Led<LogId>> = Path::new("/leader/read-index");
    pub const HEARTBEATS: Path<[Heartbeat], Led<Renewals>> = Path::new("/leader/heartbeats");
    pub const CHECK_IN: Path<(), Led<CheckedIn>> = Path::new("/leader/check-in");
    pub const LAST_HEARD: Path<LastHeard, Led<Vec<Option<LastHeartbeat>>>> =
        Path::new("/leader/last-heard");
    pub const CHANGE_NODE: Path<ChangeNode, Result<Result<(), NodeRejection>, Unchanged>> =
        Path::new("/leader/change-node");
}

/// The headers for a [`Caller`] and for [`Times`].
mod header {
    use http::HeaderName;

    /// The caller's cluster id; empty while it has none.
    pub const CLUSTER: HeaderName = HeaderName::from_static("roster-cluster");
    /// The caller's node id. `FROM_DISK` carries its disk id: the random id of its data directory.
    pub const FROM: HeaderName = crate::listen::FROM;
    pub const FROM_DISK: HeaderName = HeaderName::from_static("roster-from-disk");
    /// The disk id that the caller's Raft membership lists for the called node.
    pub const TO_DISK: HeaderName = HeaderName::from_static("roster-to-disk");
    /// Log index of a membership that includes the caller. If the called node does not know the
    /// caller, this index tells it why: the caller was removed if the called node's membership is
    /// newer, and was just added otherwise.
    pub const JOINED_AT: HeaderName = HeaderName::from_static("roster-joined-at");
    /// In a response: the election timeout of the called node, in milliseconds.
    pub const LEASE_MS: HeaderName = HeaderName::from_static("roster-lease-ms");
    /// The time at which a call or a response was sent, in milliseconds on the monotonic clock of the
    /// called node. See [`crate::raft::peer_timing`].
    pub const CLOCK_MS: HeaderName = HeaderName::from_static("roster-clock-ms");
    /// In a response: present while the called node does not serve its clients' heartbeats.
    pub const STALLED: HeaderName = HeaderName::from_static("roster-stalled");
}

/// The head of a call's frame: its path and its caller.
pub type CallHead<'a> = (&'a str, Caller<'a>);

/// The head of a response's frame: a status as in HTTP, and the times if the caller is a member.
pub type ResponseHead = (u16, Option<Times>);

/// What every call tells about its caller. A text that it lacks is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller<'a> {
    pub cluster: &'a str,
    pub from: Option<NodeId>,
    pub from_disk: &'a str,
    pub to_disk: &'a str,
    pub joined_at: Option<u64>,
    pub date_ms: Option<u64>,
}

impl<'a> Caller<'a> {
    pub fn of(headers: &'a HeaderMap) -> Self {
        let text = |name| headers.get(name).and_then(|v| v.to_str().ok()).unwrap_or("");
        Self {
            cluster: text(header::CLUSTER),
            from: number(headers, header::FROM),
            from_disk: text(header::FROM_DISK),
            to_disk: text(header::TO_DISK),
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

/// What every response to a member tells about time. See [`crate::raft::peer_timing`].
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

/// The leader's response to a node that checks in.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CheckedIn {
    /// The node is in touch once it has applied this revision.
    pub revision: Revision,
    /// The node has not checked in with any leader for at least this long.
    pub last_ago: Duration,
    /// Set while no majority of the nodes has free disk space.
    pub majority_full: Option<Full>,
}

/// A node's response about its subscribers.
#[derive(Debug, Serialize, Deserialize)]
pub struct SubscribersResponse {
    pub report: Report,
    /// From the leader: the nodes that may have served subscribers within the last lease.
    pub serving: Option<BTreeSet<NodeId>>,
}

/// Asks a node for its identity, cluster and leader. Any node may send it, and it is answered even
/// before a cluster exists or Raft runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Probe {
    pub node: NodeId,
    pub disk_id: String,
    pub list: ClusterList,
    /// True if the caller belongs to a cluster, or joins an existing one. Its `--cluster` list may
    /// then be outdated, and is not compared with the called node's list.
    pub member: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProbeResponse {
    pub node: NodeId,
    pub member: PeerNode,
    pub list: ClusterList,
    /// Cluster of the answering node, if it belongs to one.
    pub cluster_id: Option<String>,
    /// True if Raft runs on the answering node, so that it knows the members stored on its disk.
    pub running: bool,
    /// Members known to the answering node; empty before Raft is initialized.
    pub members: BTreeMap<NodeId, PeerNode>,
    /// Those of `members` that vote.
    pub voters: Vec<NodeId>,
    /// Index of the log entry that contains the membership in `members`.
    pub members_at: u64,
    /// True if the answering node knows that this entry is committed.
    pub are_members_committed: bool,
    pub leader: Option<NodeId>,
    /// Wall clock of the answering node, in milliseconds since 1970.
    pub wall_ms: u64,
    /// Level of the answering node's binary.
    pub cluster_version: u32,
    /// True if the answering node was started with `--restore`.
    pub restores: bool,
    /// The end of the answering node's Raft log; `None` until the node has opened it.
    pub log_end: Option<LogEnd>,
    /// Time since a majority last acknowledged the answering node; `None` if it does not lead.
    pub acked_ago: Option<Duration>,
    /// Set if the answering node has an empty disk, but was called as a member of a cluster.
    pub called_by: Option<CalledBy>,
}

/// The vote and the last entry of a node's Raft log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LogEnd {
    pub vote: Vote,
    pub last: Option<LogId>,
}

impl LogEnd {
    /// Reads Raft's latest metrics, which may be slightly old.
    pub fn of(raft: &Raft) -> Self {
        let vote = raft.server_metrics().borrow_watched().vote;
        Self { vote, last: raft.data_metrics().borrow_watched().last_log }
    }
}

/// A member that has called a node with an empty disk, and expected an earlier disk there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CalledBy {
    pub node: NodeId,
    pub cluster_id: String,
}

/// Log entries or a heartbeat from the leader.
#[derive(Debug, Serialize, Deserialize)]
pub struct Append {
    pub request: AppendEntriesRequest<TypeConfig>,
    /// The last entry that the called node has acknowledged to this leader in this term. A node
    /// whose log ends before it has an outdated disk.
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
    /// Level of the caller's binary.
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
    /// The command may still be committed.
    Unknown(String),
}

/// An outcome travels as bytes, so that its large decoder is not compiled a second time.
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
    /// The called node is not the leader; the id is the leader that it knows.
    NotLeader(Option<NodeId>),
    ReadOnly(String),
}

/// Reason why the called node does not answer as leader.
#[derive(Clone, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum NotLeader {
    #[error("node {node} is not the leader; node {leader} may be")]
    Follows { node: NodeId, leader: NodeId },
    #[error("node {0} is not the leader and knows of no leader")]
    KnowsNone(NodeId),
    #[error(
        "node {node} leads, but only {acked} of {voters} nodes acknowledge it, itself included; a \
         majority of the nodes must run and reach each other"
    )]
    NoMajority { node: NodeId, acked: usize, voters: usize },
    /// The node has no lease table for the present term.
    #[error("the node is not the leader, or was just elected and is not ready yet")]
    NotReady,
    #[error("the leader is overloaded or stopping, and did not get to the request in time")]
    Busy,
    #[error("Raft stopped on node {node}: {why}")]
    Stopped { node: NodeId, why: String },
}

/// The leader's response to a batch of heartbeats.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Renewals {
    /// See [`roster_api::registry::Renewal::revision`].
    pub revision: Revision,
    /// The result of each heartbeat, in their order.
    pub results: Vec<Result<Renewed, HeartbeatError>>,
}

/// Asks the leader to transfer the leadership to a node, or to remove a node from the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ChangeNode {
    pub node: NodeId,
    pub change: NodeChange,
}

/// The reason why a change was not made, or not confirmed. Asking the leader again may help.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum Unchanged {
    #[error("no leader has been elected")]
    NoLeader,
    #[error("the leader is not a member any more")]
    LeaderRemoved,
    #[error("node {0} is no longer the leader")]
    NotLeader(NodeId),
    #[error("the leader has changed meanwhile")]
    LeaderChanged,
    #[error("node {0} hands its leadership over, so that it can be removed")]
    HandedOver(NodeId),
    #[error(
        "no majority acknowledges the leader; a majority of the nodes must run and reach each other"
    )]
    NoMajority,
    #[error("another change of the members is not complete yet")]
    Changing,
    #[error("another change of the members came first")]
    Overtaken,
    /// Raft has stopped, or the call to the leader has failed.
    #[error("{0}")]
    Failed(String),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LastHeard {
    pub sessions: Vec<SessionId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StatusResponse {
    pub node: ClusterNodeResponse,
    /// True if this node can become leader: its disk has space, it has caught up, and it is neither
    /// drained nor stopping.
    pub can_lead: bool,
    /// True if this node keeps up with the leader, as far as it knows itself.
    pub is_caught_up: bool,
    /// The members that acknowledge this leader and have nearly all its entries; empty if this node
    /// is not the leader.
    pub followers_up: BTreeSet<NodeId>,
    /// The members that do not answer this leader, and since when, in milliseconds since 1970.
    #[serde(default)]
    pub silent_since_ms: BTreeMap<NodeId, u64>,
    /// Set while the disk of this node is full.
    pub disk_full: Option<Full>,
    /// Heartbeats per second that the leader processes; `None` if this node is not the leader.
    pub heartbeats_per_second: Option<u64>,
    /// Problems that only this node knows of.
    pub alarms: Vec<Alarm>,
    /// The term and the age of the last elections that this node knows of.
    pub elections: Vec<(u64, Duration)>,
    /// The `--datacenter` of this node, and the wall clock at its start in milliseconds since 1970.
    pub datacenter: (String, u64),
}

/// Header of a snapshot transfer. The stream has the header's length (four bytes), the header, and
/// then the snapshot.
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
    fn the_bytes_of_a_frame_change_only_with_a_level() {
        let caller = Caller { cluster: "c", from: Some(2), from_disk: "d", ..Caller::default() };
        let frame = Frame::new(&(path::COMMIT.text, caller), b"body");
        assert_eq!(
            frame.bytes(),
            b"\0\0\0\x1f\0\0\0\x17\x92\xac/raft/commit\x96\xa1c\x02\xa1d\xa0\xc0\xc0body"
        );
    }

    /// `crates/xtask/formats` pins our own messages. These would change with a new version of openraft.
    #[test]
    fn the_messages_of_openraft_change_only_with_a_level() {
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
