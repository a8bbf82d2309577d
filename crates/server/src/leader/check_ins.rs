//! Tracks when each node last checked in with the leader.
//!
//! Each check-in gives the node a short lease, during which it may serve subscribers (clients that
//! watch an app). Once the lease has expired, the leader can assume that those clients have moved
//! to other nodes. See rule 8 in ARCHITECTURE.md.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use parking_lot::MutexGuard;
use roster_registry::names::NodeId;
use roster_wire::subscriber::LEASE;
use tokio::time::Instant;

use super::Leader;
use crate::raft::rpc::{CheckedIn, NotLeader};

#[derive(Debug, Default)]
pub(super) struct CheckIns {
    /// The Raft term at the last call to `update`, or `None` if this node was not the leader then.
    term: Option<u64>,
    /// The cluster's members at the last call to `update`.
    members: BTreeSet<NodeId>,
    /// The latest time at which each node may have checked in with a leader. When a node is removed
    /// from the cluster, its entry is kept until `LEASE` has passed since that time.
    latest: BTreeMap<NodeId, Instant>,
}

impl CheckIns {
    /// Updates the time at which each node last contacted the leader. Called after the leader or
    /// the membership has changed. `term` is the current term if this node is the leader, and
    /// `None` otherwise.
    fn update(&mut self, term: Option<u64>, members: BTreeSet<NodeId>, now: Instant) {
        if term.is_none() || term != self.term {
            // The members may have been checking in with another leader until now.
            self.latest.extend(self.members.iter().map(|node| (*node, now)));
        }
        self.latest.extend(members.difference(&self.members).map(|node| (*node, now)));
        self.latest.retain(|node, at| members.contains(node) || now < *at + LEASE);
        self.term = term;
        self.members = members;
    }

    fn serving(&self, now: Instant) -> BTreeSet<NodeId> {
        self.latest.iter().filter(|(_, at)| now < **at + LEASE).map(|(node, _)| *node).collect()
    }
}

impl Leader {
    /// Handles the periodic request that `node` sends to renew its lease. A node needs this short
    /// lease to serve watches and long polls. The leader confirms its own leadership, and then
    /// records the time of the request.
    pub async fn check_in(&self, node: NodeId) -> Result<CheckedIn, NotLeader> {
        let revision = self.renew(&[], node).await?.revision;
        let before = self.check_ins().latest.insert(node, Instant::now());
        let last_ago = before.map_or(Duration::ZERO, |at| at.elapsed());
        Ok(CheckedIn { revision, last_ago, majority_full: self.disk.full().majority })
    }

    /// Returns the nodes that may still be serving subscribers (clients that watch an app). A node
    /// is included until its subscribers' leases must have expired.
    ///
    /// The second return value is true if this node is the leader and has a quorum. If it is false,
    /// nodes that are not in the set may also be serving subscribers.
    ///
    /// Every node must call this method regularly. Otherwise, a new leader would not know about
    /// recently removed nodes.
    pub fn serving_nodes(&self) -> (BTreeSet<NodeId>, bool) {
        let check_ins = self.check_ins();
        (check_ins.serving(Instant::now()), check_ins.term.is_some() && self.has_quorum())
    }

    fn check_ins(&self) -> MutexGuard<'_, CheckIns> {
        let mut check_ins = self.check_ins.lock();
        let membership = self.server.borrow_watched().membership_config.clone();
        check_ins.update(
            self.raft.leading_term(),
            membership.nodes().map(|(id, _)| *id).collect(),
            Instant::now(),
        );
        check_ins
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_leader_counts_a_lease_for_all_members_and_for_one_that_was_just_removed() {
        let start = Instant::now();
        let mut check_ins = CheckIns::default();
        let mut serving = |seconds, term, members: &[NodeId]| {
            let now = start + Duration::from_secs(seconds);
            check_ins.update(term, members.iter().copied().collect(), now);
            Vec::from_iter(check_ins.serving(now))
        };
        assert_eq!(serving(0, None, &[1, 2, 3]), [1, 2, 3]);
        assert_eq!(serving(60, None, &[1, 2]), [1, 2, 3]);
        assert_eq!(serving(62, Some(7), &[1, 2]), [1, 2, 3]);
        assert_eq!(serving(66, Some(7), &[1, 2]), [1, 2]);
        assert_eq!(serving(67, Some(7), &[1, 2, 4]), [4]);
        assert_eq!(serving(68, Some(9), &[1, 2, 4]), [1, 2, 4]);
    }
}
