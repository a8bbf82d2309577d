//! Errors for membership changes and leadership transfers.

use openraft::errors::{ChangeMembershipError, ClientWriteError, ForwardReason, RaftError};
use roster_registry::names::NodeId;
use roster_storage::raft_types::TypeConfig;

use super::TAKES_OVER_WITHIN;
use crate::raft::rpc::Unchanged;

impl From<RaftError<TypeConfig, ClientWriteError<TypeConfig>>> for Unchanged {
    fn from(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Self {
        use ClientWriteError as Error;
        match error.api_error() {
            Some(Error::ForwardToLeader(to)) if to.reason == ForwardReason::LeaseExpired => {
                Self::NoMajority
            }
            Some(Error::ForwardToLeader(_) | Error::LogEntryDiscarded(_)) => Self::LeaderChanged,
            Some(
                Error::PreconditionFailed(_)
                | Error::ChangeMembershipError(ChangeMembershipError::InProgress(_)),
            ) => Self::Overtaken,
            _ => Self::Failed(error.to_string()),
        }
    }
}

/// The reason why a node was not added.
#[derive(Debug, thiserror::Error)]
pub enum NotAdded {
    #[error("this node belongs to cluster {actual}, not {requested}")]
    OtherCluster { actual: String, requested: String },
    #[error("this node is not the leader, or was just elected and is not ready")]
    NotLeader,
    #[error(
        "the cluster is at version {needed}, but node {node} only supports cluster version \
         {cluster_version}; upgrade that node to the release that the other nodes run"
    )]
    OldVersion { node: NodeId, cluster_version: u32, needed: u32 },
    #[error("the leader cannot replace its own disk")]
    IsLeader,
    #[error(
        "the leader cannot reach node {node} at its advertised address {peer}; check \
         --advertise-peer"
    )]
    Unreachable { node: NodeId, peer: String },
    #[error(
        "node {node} is running at {peer} with disk {disk_id}; stop it first, or check --node-id and \
         the addresses"
    )]
    Running { node: NodeId, peer: String, disk_id: String },
    #[error(transparent)]
    Unchanged(#[from] Unchanged),
}

/// The reason why the leadership could not be transferred to another node.
#[derive(Debug, thiserror::Error)]
pub enum NoSuccessor {
    #[error("there is no other voter")]
    NoVoter,
    #[error("node {0} is not a voter")]
    Standby(NodeId),
    #[error("node {0} is not responding, or cannot lead right now")]
    Unable(NodeId),
    #[error("the link between the leader and node {0} is failing; see `roster cluster show`")]
    LinkFailing(NodeId),
    #[error("node {0} has not caught up")]
    Behind(NodeId),
    #[error("node {0} did not take over within {TAKES_OVER_WITHIN:?}")]
    TooSlow(NodeId),
}
