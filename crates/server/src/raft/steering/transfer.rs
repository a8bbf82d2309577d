//! Transfers leadership to another node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use roster_probes::sometimes;
use roster_registry::names::NodeId;
use tokio::time::sleep;

use super::candidacy::Candidacy;
use crate::raft::Raft;

/// Counts the leadership transfers that this node has started and finished. While a transfer is in
/// progress, the node cannot rely on its leader lease, because the new leader takes over without
/// waiting for the lease to expire.
#[derive(Debug, Default)]
pub struct Transfers {
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Transfers {
    /// Starts transferring leadership to the `target` node, if this node is the leader. Raft
    /// rejects all writes until there is a new leader. So if the transfer has not completed within
    /// the `limit` timeout, this node starts a new election.
    pub async fn hand_over(
        &self,
        raft: &Raft,
        candidacy: Arc<Candidacy>,
        target: NodeId,
        limit: Duration,
    ) {
        let Some(term) = raft.leading_term() else { return };
        let raft_handle = raft.clone();
        tokio::spawn(async move {
            sleep(limit).await;
            if raft_handle.leading_term() == Some(term) {
                sometimes!("a transfer of the leadership failed");
                tracing::warn!(
                    term,
                    "node {target} has not taken over the leadership; starting an election"
                );
                candidacy.stand_after_failed_transfer(term);
            }
        });
        sometimes!("the leadership was handed over");
        self.begin();
        if let Err(fatal) = raft.trigger().transfer_leader(target).await {
            tracing::error!("Raft stopped because of an error, so this node is exiting: {fatal}");
        }
    }

    pub fn begin(&self) {
        self.begun.fetch_add(1, Ordering::AcqRel);
    }

    pub fn begun(&self) -> u64 {
        self.begun.load(Ordering::Acquire)
    }

    /// Marks the first `count` leadership transfers as ended.
    pub fn end(&self, count: u64) {
        self.ended.store(count, Ordering::Release);
    }

    pub fn is_any_open(&self) -> bool {
        self.begun() != self.ended.load(Ordering::Acquire)
    }
}
