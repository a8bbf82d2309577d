//! Raft between nodes: calls ([`rpc`], [`link`], [`connection`], [`network`]) and DNS ([`dns`]),
//! cluster creation ([`bootstrap`], [`local_node`]), heartbeats and elections ([`steering`],
//! [`recent_elections`], [`resignation`]), and the choice of voters ([`voters`]). [`peer_timing`] holds the timing
//! information that nodes exchange.

pub mod bootstrap;
pub mod connection;
pub mod dns;
pub mod link;
pub mod local_node;
pub mod network;
pub mod pacing;
pub mod peer_timing;
pub mod peers;
pub mod recent_elections;
pub mod removal;
pub mod resignation;
pub mod rpc;
pub mod steering;
pub mod voters;

use std::ops::Deref;

use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use roster_registry::names::NodeId;
use roster_storage::disk::StateMachine;
use roster_storage::raft_types::TypeConfig;
use tokio::sync::watch;

/// This node's instance of openraft. Clones share it.
#[derive(Clone)]
pub struct Raft {
    raft: openraft::Raft<TypeConfig, StateMachine>,
    role_changes: watch::Receiver<()>,
}

impl Deref for Raft {
    type Target = openraft::Raft<TypeConfig, StateMachine>;

    fn deref(&self) -> &Self::Target {
        &self.raft
    }
}

impl Raft {
    pub fn new(raft: openraft::Raft<TypeConfig, StateMachine>) -> Self {
        let role = |metrics: &RaftServerMetrics<TypeConfig>| RaftServerMetrics {
            last_leader_contact: None,
            ..metrics.clone()
        };
        let mut metrics = raft.server_metrics();
        let (changed, role_changes) = watch::channel(());
        let mut previous = role(&metrics.borrow_and_update());
        tokio::spawn(async move {
            while metrics.changed().await.is_ok() {
                let now = role(&metrics.borrow_and_update());
                if now != previous {
                    previous = now;
                    changed.send_replace(());
                }
            }
        });
        Self { raft, role_changes }
    }

    /// Returns a receiver that is notified whenever the vote, role, leader or membership changes.
    /// The receiver closes when Raft stops.
    ///
    /// After a notification, read the new values from `server_metrics`. Do not wait on
    /// `server_metrics` directly, because on a follower it changes with every message from the
    /// leader.
    pub fn role_changes(&self) -> watch::Receiver<()> {
        let mut changes = self.role_changes.clone();
        changes.mark_unchanged();
        changes
    }

    /// Returns the current term if this node leads.
    ///
    /// Checks the role as well as the stored vote: after a restart the vote may still name this
    /// node, although it starts as a follower.
    pub fn leading_term(&self) -> Option<u64> {
        let metrics = self.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_leader().then_some(metrics.vote.leader_id.term)
    }

    /// Calls the `lead` callback with the current term each time this node becomes the leader,
    /// until Raft stops. The callback must return when this node stops being the leader.
    pub async fn in_each_term<L: Future<Output = ()>>(&self, lead: impl Fn(u64) -> L) {
        let mut changes = self.role_changes();
        loop {
            let term = self.leading_term();
            if let Some(term) = term {
                lead(term).await;
            }
            // If Raft stops while this node leads, the term does not change, and `lead` may return
            // immediately.
            if self.leading_term() == term && changes.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Returns the leader if the node knows one.
pub fn known_leader(raft: &Raft) -> Option<NodeId> {
    raft.server_metrics().borrow_watched().current_leader
}

/// Waits until the current leader, as known to this node, satisfies the `wanted` predicate. Fails
/// if Raft has stopped.
pub async fn leader_becomes(
    raft: &Raft,
    wanted: impl Fn(Option<NodeId>) -> bool,
) -> Result<(), watch::error::RecvError> {
    let mut changes = raft.role_changes();
    while !wanted(known_leader(raft)) {
        changes.changed().await?;
    }
    Ok(())
}
