//! Transfers of the leadership to another node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use roster_probes::sometimes;
use roster_registry::names::NodeId;
use tokio::time::sleep;

use super::candidacy::Candidacy;
use crate::raft::Raft;

/// Counts the transfers of this node. During one, its leader lease does not prove that it leads,
/// because the new leader takes over without waiting for the lease to end.
#[derive(Debug, Default)]
pub struct Transfers {
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Transfers {
    /// Begins to hand over to `target`, if this node leads. Raft rejects all writes until there is a new
    /// leader, so this node stands for election again if it still leads after `limit`.
    pub async fn hand_over(
        &self,
        raft: &Raft,
        candidacy: Arc<Candidacy>,
        target: NodeId,
        limit: Duration,
    ) {
        let (Some(term), own) = (raft.leading_term(), raft.clone()) else { return };
        tokio::spawn(async move {
            sleep(limit).await;
            if own.leading_term() == Some(term) {
                sometimes!("a transfer of the leadership failed");
                tracing::warn!(
                    term,
                    "node {target} has not taken over the leadership, so an election follows"
                );
                candidacy.stand_after_failed_transfer(term);
            }
        });
        sometimes!("the leadership was handed over");
        self.begin();
        if let Err(fatal) = raft.trigger().transfer_leader(target).await {
            tracing::error!("Raft stopped because of an error, and this node exits: {fatal}");
        }
    }

    pub fn begin(&self) {
        self.begun.fetch_add(1, Ordering::AcqRel);
    }

    pub fn begun(&self) -> u64 {
        self.begun.load(Ordering::Acquire)
    }

    /// Records that the first `count` transfers have ended.
    pub fn end(&self, count: u64) {
        self.ended.store(count, Ordering::Release);
    }

    pub fn is_any_open(&self) -> bool {
        self.begun() != self.ended.load(Ordering::Acquire)
    }
}
