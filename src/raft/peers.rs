//! Connections to the other members for elections and for requests forwarded to the leader. There
//! is one [`Link`] per member and purpose. It is replaced when the member's address or disk
//! changes.

use std::collections::HashMap;
use std::sync::Arc;

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use roster_registry::names::NodeId;
use roster_storage::raft_types::PeerNode;
use tokio::runtime::Handle;

use crate::raft::Raft;
use crate::raft::link::{Link, PeerIdentity, Protocol};

/// Purpose of a link. Each purpose has its own connection, so that none is delayed by another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Purpose {
    Writes,
    Reads,
    Heartbeats,
    Status,
    Elections,
}

impl Purpose {
    pub const COUNT: usize = Self::Elections as usize + 1;

    /// Batches of forwarded heartbeats are sent one after another and are safe to repeat, so
    /// HTTP/1.1 suffices for them.
    fn protocol(self) -> Protocol {
        match self {
            Self::Heartbeats => Protocol::Http1,
            Self::Writes | Self::Reads | Self::Status | Self::Elections => Protocol::Http2,
        }
    }
}

#[derive(Debug)]
pub struct Peers {
    peer_identity: Arc<PeerIdentity>,
    /// Runtime that drives the links' connections, even if a link is requested from another
    /// runtime. Links for heartbeats use `heartbeat_threads` instead.
    threads: Handle,
    heartbeat_threads: Handle,
    links: Mutex<HashMap<(NodeId, Purpose), Arc<Link>>>,
}

impl Peers {
    /// Creates an empty set of links. The current runtime will drive their connections, except
    /// those for heartbeats, which run on `heartbeat_threads`.
    pub fn new(peer_identity: Arc<PeerIdentity>, heartbeat_threads: Handle) -> Self {
        Self {
            peer_identity,
            threads: Handle::current(),
            heartbeat_threads,
            links: Mutex::default(),
        }
    }

    /// Creates the links of a node with a new disk.
    #[cfg(test)]
    pub fn of_new_disk() -> Arc<Self> {
        let peer_identity = Arc::new(PeerIdentity::of_new_disk(Arc::default()));
        Arc::new(Self::new(peer_identity, Handle::current()))
    }

    /// Returns the link to a member, or `None` if `target` is not a member.
    pub fn link(&self, raft: &Raft, target: NodeId, purpose: Purpose) -> Option<Arc<Link>> {
        let node = {
            let metrics = raft.server_metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.membership().get_node(&target)?.clone()
        };
        Some(self.link_to(target, node, purpose))
    }

    /// Creates a link that is not shared with other callers. The current runtime will drive its
    /// connection.
    pub fn own_link(&self, target: NodeId, node: PeerNode, protocol: Protocol) -> Link {
        Link::new(target, node, self.peer_identity.clone(), protocol)
    }

    pub fn link_to(&self, target: NodeId, node: PeerNode, purpose: Purpose) -> Arc<Link> {
        let mut links = self.links.lock();
        match links.get(&(target, purpose)) {
            Some(link) if *link.node() == node => link.clone(),
            _ => {
                let _runtime_guard = self.threads_of(purpose).enter();
                let link = Link::new(target, node, self.peer_identity.clone(), purpose.protocol());
                let link = Arc::new(link);
                links.insert((target, purpose), link.clone());
                link
            }
        }
    }

    fn threads_of(&self, purpose: Purpose) -> &Handle {
        match purpose {
            Purpose::Heartbeats => &self.heartbeat_threads,
            Purpose::Writes | Purpose::Reads | Purpose::Status | Purpose::Elections => {
                &self.threads
            }
        }
    }
}
