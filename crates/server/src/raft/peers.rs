//! Connections to the other members for elections and for requests forwarded to the leader. There
//! is one [`Link`] per member and purpose. A link is replaced when the member gets another address
//! or a new data directory (disk id).

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use roster_registry::names::NodeId;
use roster_storage::raft_types::PeerNode;
use tokio::runtime::Handle;

use crate::listen::frames::Frames;
use crate::raft::Raft;
use crate::raft::connection::Connection;
use crate::raft::link::{Http2, Link, LinkContext};

/// Purpose of a link for concurrent calls. Each has its own connection, so that none is delayed by
/// another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    Reads,
    Status,
    Subscribers,
    Elections,
}

/// Like [`Purpose`], for a link to the leader whose calls follow each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Series {
    Writes,
    Heartbeats,
    CheckIns,
}

type Links<P, C> = Mutex<BTreeMap<(NodeId, P), Arc<Link<C>>>>;

#[derive(Debug)]
pub struct Peers {
    link_context: Arc<LinkContext>,
    /// Runtime that drives the links' connections, even if a link is requested from another
    /// runtime. Links for heartbeats and subscribers use `clients` instead.
    runtime: Handle,
    clients: Handle,
    http2: Links<Purpose, Http2>,
    frames: Links<Series, Frames>,
}

impl Peers {
    /// Creates an empty set of links for the current runtime, and that of the client threads.
    pub fn new(link_context: Arc<LinkContext>, clients: Handle) -> Self {
        let (http2, frames) = Default::default();
        Self { link_context, runtime: Handle::current(), clients, http2, frames }
    }

    /// Creates the links for a test node that has an empty data directory.
    #[cfg(test)]
    pub fn of_new_disk() -> Arc<Self> {
        let link_context = Arc::new(LinkContext::of_new_disk(Arc::default()));
        Arc::new(Self::new(link_context, Handle::current()))
    }

    /// Returns the link to a member, or `None` if `target` is not a member.
    pub fn link(&self, raft: &Raft, target: NodeId, purpose: Purpose) -> Option<Arc<Link>> {
        Some(self.link_to(target, member(raft, target)?, purpose))
    }

    pub fn link_to(&self, target: NodeId, node: PeerNode, purpose: Purpose) -> Arc<Link> {
        let runtime = if purpose == Purpose::Subscribers { &self.clients } else { &self.runtime };
        self.kept(&self.http2, (target, purpose), node, runtime)
    }

    /// Like [`Self::link`], for frames.
    pub fn frames(&self, raft: &Raft, target: NodeId, series: Series) -> Option<Arc<Link<Frames>>> {
        let runtime = if series == Series::Heartbeats { &self.clients } else { &self.runtime };
        Some(self.kept(&self.frames, (target, series), member(raft, target)?, runtime))
    }

    /// Creates a link that is not shared with other callers. The current runtime will drive its
    /// connection.
    pub fn own_link<C: Connection>(&self, target: NodeId, node: PeerNode) -> Link<C> {
        Link::new(target, node, self.link_context.clone())
    }

    fn kept<P: Ord, C: Connection>(
        &self,
        links: &Links<P, C>,
        key: (NodeId, P),
        node: PeerNode,
        runtime: &Handle,
    ) -> Arc<Link<C>> {
        let mut links = links.lock();
        if let Some(link) = links.get(&key).filter(|link| *link.node() == node) {
            return link.clone();
        }
        let _runtime_guard = runtime.enter();
        let link = Arc::new(self.own_link(key.0, node));
        links.insert(key, link.clone());
        link
    }
}

fn member(raft: &Raft, id: NodeId) -> Option<PeerNode> {
    raft.server_metrics().borrow_watched().membership_config.membership().get_node(&id).cloned()
}
