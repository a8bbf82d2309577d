//! Finds the leader while this node's own Raft does not run yet, by asking the other nodes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use roster_registry::names::NodeId;
use roster_storage::raft_types::PeerNode;
use tokio::time::Instant;

use crate::config::ClusterList;
use crate::node::identity::Identity;
use crate::raft::link::Link;
use crate::raft::peers::{Peers, Purpose};
use crate::raft::rpc::{Probe, ProbeAnswer, path};

/// Timeout for asking another node which node is the leader.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Finds the leader through the other nodes.
pub struct LeaderFinder {
    question: Probe,
    /// Cluster of this node's disk. Answers from nodes of another cluster are ignored.
    cluster: Option<String>,
    peers: Peers,
    known: Mutex<Option<Arc<Link>>>,
}

impl LeaderFinder {
    /// Creates a finder that asks the nodes of `list`. This node's disk must belong to a cluster.
    pub fn new(identity: Identity, list: ClusterList, peers: Peers) -> Self {
        let Identity { node_id: node, disk_id, cluster, .. } = identity;
        Self {
            question: Probe { node, disk_id, list, member: true },
            cluster: cluster.map(|cluster| cluster.id),
            peers,
            known: Mutex::default(),
        }
    }

    /// Makes the next call of [`Self::find`] ask the other nodes again.
    pub fn forget(&self) {
        *self.known.lock() = None;
    }

    /// Returns the link for heartbeats to the leader, or `None` if no other node knows a leader.
    pub async fn find(&self, deadline: Instant) -> Option<Arc<Link>> {
        let known = self.known.lock().clone();
        if known.is_some() {
            return known;
        }
        let limit = deadline.saturating_duration_since(Instant::now()).min(PROBE_TIMEOUT);
        let list = self.question.list.0.iter();
        let others = list.filter(|(id, _)| **id != self.question.node);
        let asked = others.map(async |(id, address)| {
            let member = PeerNode { peer: address.clone(), ..PeerNode::default() };
            let link = self.peers.link_to(*id, member, Purpose::Status);
            link.call::<_, ProbeAnswer>(path::PROBE, &self.question, limit).await.ok()
        });
        let found = self.leader_of(join_all(asked).await.into_iter().flatten());
        let found = found.map(|(id, member)| self.peers.link_to(id, member, Purpose::Heartbeats));
        self.known.lock().clone_from(&found);
        found
    }

    /// Returns the leader according to the other nodes' answers. If they name different leaders,
    /// prefers a node that names itself.
    fn leader_of(&self, answers: impl Iterator<Item = ProbeAnswer>) -> Option<(NodeId, PeerNode)> {
        answers
            .filter(|answer| answer.cluster_id == self.cluster)
            .filter_map(|answer| {
                let leader = answer.leader.filter(|leader| *leader != self.question.node)?;
                Some((leader == answer.node, leader, answer.members.get(&leader)?.clone()))
            })
            .max_by_key(|(names_itself, ..)| *names_itself)
            .map(|(_, leader, member)| (leader, member))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tokio::runtime::Handle;

    use super::*;
    use crate::raft::link::LinkContext;

    fn member(disk: &str) -> PeerNode {
        PeerNode { disk_id: disk.into(), ..PeerNode::default() }
    }

    /// Builds the probe answer of a node that belongs to `cluster` and reports `leader`.
    fn answer(node: NodeId, cluster: &str, leader: Option<NodeId>) -> ProbeAnswer {
        ProbeAnswer {
            voters: vec![1, 2, 3],
            members_at: 0,
            are_members_committed: true,
            node,
            member: member("d"),
            list: ClusterList(BTreeMap::new()),
            cluster_id: Some(cluster.into()),
            running: true,
            members: BTreeMap::from([(1, member("a")), (2, member("b")), (3, member("c"))]),
            leader,
            wall_ms: 0,
            level: 1,
            restores: false,
            log_end: None,
            acked_ago: None,
            called_by: None,
        }
    }

    /// Creates a `LeaderFinder` that runs on node 1 of cluster "c".
    fn finder() -> LeaderFinder {
        let link_context = LinkContext::of_new_disk(Arc::default());
        LeaderFinder {
            question: Probe {
                node: 1,
                disk_id: "a".into(),
                list: ClusterList(BTreeMap::new()),
                member: true,
            },
            cluster: Some("c".into()),
            peers: Peers::new(Arc::new(link_context), Handle::current()),
            known: Mutex::default(),
        }
    }

    #[tokio::test]
    async fn a_node_that_names_itself_leader_has_precedence() {
        let finder = finder();
        let found = |answers: Vec<ProbeAnswer>| finder.leader_of(answers.into_iter());
        let (two, three) = (Some((2, member("b"))), Some((3, member("c"))));
        assert_eq!(found(vec![answer(2, "c", Some(3)), answer(3, "c", None)]), three);
        assert_eq!(found(vec![answer(2, "c", Some(2)), answer(3, "c", Some(1))]), two);
        assert_eq!(found(vec![answer(3, "c", Some(3)), answer(2, "c", Some(3))]), three);
        assert_eq!(found(vec![answer(2, "c", Some(2)), answer(3, "c", Some(2))]), two);
    }

    #[tokio::test]
    async fn answers_of_another_cluster_or_naming_this_node_are_ignored() {
        let finder = finder();
        let found = |answers: Vec<ProbeAnswer>| finder.leader_of(answers.into_iter());
        assert_eq!(found(vec![answer(2, "another", Some(2)), answer(3, "c", None)]), None);
        assert_eq!(found(vec![answer(2, "c", Some(1)), answer(3, "c", Some(1))]), None);
        assert_eq!(found(Vec::new()), None);
    }
}
