//! Forwards heartbeats while this node's own Raft is not running yet. Loading a large state takes
//! seconds, and clients that know only this node must not lose their sessions meanwhile. So this
//! node asks the other nodes for the leader, and forwards heartbeats to it in batches. Once Raft is
//! running, [`crate::leader::forward`] takes over.
//!
//! Nothing else is forwarded: a read needs this node's state, and a write can be made at another
//! node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use roster_api::registry::Unavailable;
use roster_registry::names::NodeId;
use roster_storage::raft_types::PeerNode;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::config::{ClusterList, Config};
use crate::leader::batcher::Batcher;
use crate::leader::forward::{
    ForwardedOutcome, HEARTBEAT_TIMEOUT_MAX, HEARTBEATS, encode, split_answer, weight,
};
use crate::node::identity::Identity;
use crate::raft::link::LinkContext;
use crate::raft::peers::{Peers, Purpose};
use crate::raft::rpc::{ForwardedAnswer, ForwardedHeartbeats, Probe, ProbeAnswer, path};

/// Delay between attempts to find a leader that accepts the heartbeats.
const RETRY: Duration = Duration::from_millis(50);

/// Timeout for asking another node which node is the leader.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Forwards heartbeats while this node's own Raft does not run yet.
pub struct StartupForwarding {
    heartbeats: Batcher<ForwardedHeartbeats, ForwardedOutcome>,
    timeout: Duration,
}

impl StartupForwarding {
    /// Starts to forward heartbeats to the leader. Call it within a Tokio runtime, and only if this
    /// node's disk belongs to a cluster.
    pub fn new(
        config: &Config,
        list: ClusterList,
        identity: Identity,
        link_context: LinkContext,
    ) -> Self {
        let leader = Arc::new(LeaderFinder {
            question: Probe { node: config.node_id, disk_id: identity.disk_id, list, member: true },
            cluster: identity.cluster.map(|cluster| cluster.id),
            peers: Peers::new(Arc::new(link_context), Handle::current()),
            known: Mutex::default(),
        });
        Self {
            heartbeats: Batcher::start(HEARTBEATS, move |asked, deadline| {
                let leader = leader.clone();
                async move { split_answer(asked.len(), leader.renew(encode(&asked), deadline).await) }
            }),
            timeout: config.request_timeout.min(HEARTBEAT_TIMEOUT_MAX),
        }
    }

    /// Forwards heartbeats to the leader, together with those of other calls.
    pub async fn heartbeats(&self, asked: ForwardedHeartbeats) -> ForwardedOutcome {
        let (weight, deadline) = (weight(&asked), Instant::now() + self.timeout);
        self.heartbeats.ask(asked, weight, deadline).await?
    }
}

/// Finds the leader through the other nodes.
struct LeaderFinder {
    question: Probe,
    /// Cluster of this node's disk. Answers from nodes of another cluster are ignored.
    cluster: Option<String>,
    peers: Peers,
    known: Mutex<Option<(NodeId, PeerNode)>>,
}

impl LeaderFinder {
    /// Sends a batch of heartbeats to the leader, and retries until `deadline`. Retries are safe,
    /// because renewing a session twice is harmless.
    async fn renew(
        &self,
        question: Bytes,
        deadline: Instant,
    ) -> Result<ForwardedAnswer, Unavailable> {
        loop {
            let why = match self.find(deadline).await {
                Some((id, member)) => {
                    match self.renew_at(id, member, question.clone(), deadline).await {
                        Ok(answer) => return Ok(answer),
                        Err(why) => why,
                    }
                }
                None => "this node is loading its state, and no other node knows a leader".into(),
            };
            *self.known.lock() = None;
            if Instant::now() + RETRY >= deadline {
                return Err(Unavailable::NoLeader(why));
            }
            sleep(RETRY).await;
        }
    }

    async fn renew_at(
        &self,
        leader: NodeId,
        member: PeerNode,
        question: Bytes,
        deadline: Instant,
    ) -> Result<ForwardedAnswer, String> {
        let link = self.peers.link_to(leader, member, Purpose::Heartbeats);
        let left = deadline.saturating_duration_since(Instant::now());
        let answer = link.call_encoded(path::HEARTBEATS, question, left / 2).await;
        answer.map_err(|e| e.to_string()).flatten()
    }

    async fn find(&self, deadline: Instant) -> Option<(NodeId, PeerNode)> {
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

    use super::*;
    use crate::config::ClusterList;

    fn member(disk: &str) -> PeerNode {
        PeerNode { disk_id: disk.into(), ..PeerNode::default() }
    }

    /// Builds the probe answer of a node that belongs to `cluster` and reports `leader`.
    fn answer(node: NodeId, cluster: &str, leader: Option<NodeId>) -> ProbeAnswer {
        ProbeAnswer {
            voters: vec![1, 2, 3],
            members_at: 0,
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
