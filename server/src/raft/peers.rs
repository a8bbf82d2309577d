//! Connections to the other members for elections and for requests forwarded to the leader. There
//! is one [`Link`] per member and purpose. A link is replaced when the member gets another address
//! or a new data folder (disk id).

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use roster_registry::names::NodeId;
use roster_storage::raft_types::PeerNode;
use tokio::runtime::Handle;

use crate::raft::Raft;
use crate::raft::link::{Link, LinkContext, Protocol};

/// Purpose of a link. Each purpose has its own connection, so that none is delayed by another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    Writes,
    Reads,
    Heartbeats,
    Status,
    Elections,
}

impl Purpose {
    pub const COUNT: usize = Self::Elections as usize + 1;

    /// Writes and heartbeats are forwarded in batches, one at a time.
    fn protocol(self) -> Protocol {
        match self {
            Self::Writes | Self::Heartbeats => Protocol::Frames,
            Self::Reads | Self::Status | Self::Elections => Protocol::Http2,
        }
    }
}

#[derive(Debug)]
pub struct Peers {
    link_context: Arc<LinkContext>,
    /// Runtime that drives the links' connections, even if a link is requested from another
    /// runtime. Links for heartbeats use `heartbeat_runtime` instead.
    runtime: Handle,
    heartbeat_runtime: Handle,
    links: Mutex<BTreeMap<(NodeId, Purpose), Arc<Link>>>,
}

impl Peers {
    /// Creates an empty set of links. The current runtime will drive their connections, except
    /// those that forward clients' heartbeats, which run on `heartbeat_runtime`.
    pub fn new(link_context: Arc<LinkContext>, heartbeat_runtime: Handle) -> Self {
        Self {
            link_context,
            runtime: Handle::current(),
            heartbeat_runtime,
            links: Mutex::default(),
        }
    }

    /// Creates the links for a test node that has an empty data folder.
    #[cfg(test)]
    pub fn of_new_disk() -> Arc<Self> {
        let link_context = Arc::new(LinkContext::of_new_disk(Arc::default()));
        Arc::new(Self::new(link_context, Handle::current()))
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
        Link::new(target, node, self.link_context.clone(), protocol)
    }

    pub fn link_to(&self, target: NodeId, node: PeerNode, purpose: Purpose) -> Arc<Link> {
        let mut links = self.links.lock();
        match links.get(&(target, purpose)) {
            Some(link) if *link.node() == node => link.clone(),
            _ => {
                let _runtime_guard = self.runtime_for(purpose).enter();
                let link = Link::new(target, node, self.link_context.clone(), purpose.protocol());
                let link = Arc::new(link);
                links.insert((target, purpose), link.clone());
                link
            }
        }
    }

    fn runtime_for(&self, purpose: Purpose) -> &Handle {
        match purpose {
            Purpose::Heartbeats => &self.heartbeat_runtime,
            Purpose::Writes | Purpose::Reads | Purpose::Status | Purpose::Elections => {
                &self.runtime
            }
        }
    }
}
