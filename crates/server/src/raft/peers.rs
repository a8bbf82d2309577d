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
use tokio::time::Instant;

use crate::listen::frames::Frames;
use crate::raft::Raft;
use crate::raft::connection::Connection;
use crate::raft::link::{CallError, Http2, Link, LinkContext};
use crate::raft::peer_timing::PeerTiming;

/// The purpose of an HTTP/2 link, which carries concurrent calls. Each purpose has its own
/// connection, so that one kind of traffic cannot delay another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    Reads,
    Status,
    Subscribers,
    /// Queries about the subscribers of a third node. Their failures say nothing about this link.
    Relays,
    Elections,
}

/// The kind of traffic that a framed connection carries to the leader. A framed connection uses
/// length-prefixed frames and handles one call at a time. [`Purpose`] is the equivalent for HTTP/2
/// connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Series {
    Writes,
    ReadIndexes,
    Heartbeats,
    CheckIns,
    LeaderChecks,
}

/// A failed attempt to send log entries or a snapshot to a member.
#[derive(Clone, Debug)]
pub struct AppendFailure {
    pub began: Instant,
    pub ended: Instant,
    pub error: CallError,
}

type Links<P, C> = Mutex<BTreeMap<(NodeId, P), Arc<Link<C>>>>;

#[derive(Debug)]
pub struct Peers {
    link_context: Arc<LinkContext>,
    /// The runtime that drives most peer connections, regardless of which runtime the caller is on.
    /// Connections that carry heartbeats or information about subscribers (watching clients) use
    /// the `clients` runtime instead.
    runtime: Handle,
    clients: Handle,
    http2: Links<Purpose, Http2>,
    frames: Links<Series, Frames>,
    append_failures: Mutex<BTreeMap<NodeId, AppendFailure>>,
}

impl Peers {
    /// Creates an empty set of links to other nodes. Links that carry heartbeats or information
    /// about subscribers (watching clients) run on the `clients` runtime. All other links run on
    /// the current runtime.
    pub fn new(link_context: Arc<LinkContext>, clients: Handle) -> Self {
        Self {
            link_context,
            runtime: Handle::current(),
            clients,
            http2: Links::default(),
            frames: Links::default(),
            append_failures: Mutex::default(),
        }
    }

    /// Creates the set of peer connections for a test node that has an empty data directory.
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
        let runtime = match purpose {
            Purpose::Subscribers | Purpose::Relays => &self.clients,
            Purpose::Reads | Purpose::Status | Purpose::Elections => &self.runtime,
        };
        self.get_or_create(&self.http2, (target, purpose), node, runtime)
    }

    /// Returns a connection to `target` that uses length-prefixed frames instead of HTTP/2. Returns
    /// `None` if `target` is not a cluster member.
    pub fn frames(&self, raft: &Raft, target: NodeId, series: Series) -> Option<Arc<Link<Frames>>> {
        let runtime = if series == Series::Heartbeats { &self.clients } else { &self.runtime };
        Some(self.get_or_create(&self.frames, (target, series), member(raft, target)?, runtime))
    }

    /// Creates a link that is not shared with other callers. The current runtime will drive its
    /// connection.
    pub fn own_link<C: Connection>(&self, target: NodeId, node: PeerNode) -> Link<C> {
        Link::new(target, node, self.link_context.clone())
    }

    pub fn timing(&self) -> Arc<PeerTiming> {
        self.link_context.timing.clone()
    }

    pub fn record_append_failure(&self, target: NodeId, began: Instant, error: &CallError) {
        let failure = AppendFailure { began, ended: Instant::now(), error: error.clone() };
        self.append_failures.lock().insert(target, failure);
    }

    pub fn last_append_failure(&self, target: NodeId) -> Option<AppendFailure> {
        self.append_failures.lock().get(&target).cloned()
    }

    fn get_or_create<P: Ord, C: Connection>(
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
