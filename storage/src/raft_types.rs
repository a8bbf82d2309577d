//! Roster's type configuration for openraft, and short aliases for the resulting types.

use std::fmt;

use openraft::impls::leader_id_std;
use serde::{Deserialize, Serialize};

use roster_registry::command::{Outcome, Proposal};
use roster_registry::names::NodeId;

openraft::declare_raft_types!(
    /// Roster's type configuration for openraft.
    ///
    /// It uses `leader_id_std`, which allows only one leader per term, unlike openraft's default.
    /// Roster needs that guarantee because it uses a command's term to detect that the command came
    /// from a former leader.
    pub TypeConfig:
        D = Proposal,
        R = Outcome,
        NodeId = NodeId,
        Node = PeerNode,
        AsyncRuntime = crate::raft_runtime::RaftRuntime,
        LeaderId = leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

/// A node in the replicated Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerNode {
    /// `host:port` of the peer listener.
    pub peer: String,
    /// `host:port` of the API.
    pub api: String,
    /// The random id of the node's data directory. A node that comes back with a different disk id
    /// may have lost its Raft vote, so it is not treated as the same member (invariant S14 in
    /// ARCHITECTURE.md).
    pub disk_id: String,
}

impl fmt::Display for PeerNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (api {}, disk {})", self.peer, self.api, self.disk_id)
    }
}

pub use openraft::alias;

pub type LogId = alias::LogIdOf<TypeConfig>;
pub type Entry = alias::EntryOf<TypeConfig>;
pub type EntryPayload = alias::PayloadOf<TypeConfig>;
pub type Vote = alias::VoteOf<TypeConfig>;
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
