//! Raft between nodes: calls ([`rpc`], [`link`], [`connection`], [`network`]) and DNS ([`dns`]), the
//! creation of a cluster ([`bootstrap`], [`local_node`]), elections ([`candidacy`], [`fast_election`],
//! [`recent_elections`]), and the choice of voters ([`voters`]). [`peer_timing`] has what nodes tell
//! each other about time.

pub mod bootstrap;
pub mod candidacy;
pub mod connection;
pub mod dns;
pub mod fast_election;
pub mod link;
pub mod local_node;
pub mod network;
pub mod peer_timing;
pub mod peers;
pub mod recent_elections;
pub mod removal;
pub mod rpc;
pub mod timing;
pub mod voters;

use openraft::async_runtime::WatchReceiver;
use roster_registry::names::NodeId;
use roster_storage::disk::StateMachine;
use roster_storage::raft_types::TypeConfig;

pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Returns the leader if the node knows one.
pub fn known_leader(raft: &Raft) -> Option<NodeId> {
    raft.server_metrics().borrow_watched().current_leader
}

/// Waits until the leader known to this node satisfies `wanted`. Fails if Raft has stopped.
pub async fn leader_becomes(
    raft: &Raft,
    wanted: impl Fn(Option<NodeId>) -> bool,
) -> Result<(), openraft::async_runtime::RecvError> {
    let mut metrics = raft.server_metrics();
    while !wanted(metrics.borrow_and_update().current_leader) {
        metrics.changed().await?;
    }
    Ok(())
}
