//! The reasons for which the members or their leader do not change.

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
    #[error("this node belongs to cluster {own}, not {asked}")]
    OtherCluster { own: String, asked: String },
    #[error("this node is not the leader, or was just elected and is not ready")]
    NotLeader,
    #[error(
        "the cluster has level {needed}, and node {node} runs a version of level {cluster_version}; start the \
         version of the other nodes there"
    )]
    OldVersion { node: NodeId, cluster_version: u32, needed: u32 },
    #[error("the leader cannot replace its own disk")]
    IsLeader,
    #[error(
        "the leader does not reach node {node} at {peer}, the address that this node advertises \
         (--advertise-peer)"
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

/// The reason why no other node has become the leader.
#[derive(Debug, thiserror::Error)]
pub enum NoSuccessor {
    #[error("no other node votes")]
    NoVoter,
    #[error("node {0} does not vote")]
    Standby(NodeId),
    #[error("node {0} does not answer, or cannot lead now")]
    Unable(NodeId),
    #[error("node {0} has not caught up")]
    Behind(NodeId),
    #[error("node {0} did not take over within {TAKES_OVER_WITHIN:?}")]
    TooSlow(NodeId),
}
