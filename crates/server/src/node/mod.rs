//! The life cycle of a node. `Node` exists from the start of the process, so that the API can
//! report progress while the node joins a cluster or loads its state; its `Phase` tracks that
//! progress. [`start`], `load` and `stop` move it through the phases. `registry` serves API
//! requests, and `peer_routes` serves calls from other nodes.

pub mod backup;
mod healing;
mod load;
mod peer_routes;
mod registry;
pub mod start;
pub mod start_error;
mod startup_progress;
mod stop;

use std::sync::Arc;

use arc_swap::ArcSwap;
use roster_api::subscribers::Subscribers;
use roster_api::traffic::Traffic;
use roster_api::{Accounts, NodeLimits};
use roster_registry::access::Access;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use self::startup_progress::StartupProgress;
use crate::disk::stored_access;
use crate::metrics::counts::Counts;
use crate::raft::local_node::LocalNode;
use crate::raft::rpc::{LogEnd, Probe, ProbeResponse};
use crate::raft::{Raft, known_leader};
use crate::replica::raft_node::RaftNode;
use crate::runtime::RuntimeHandles;
use crate::runtime::background::{BackgroundPool, TASKS_PER_THREAD};

/// The startup phase of a node. A node goes through the phases in this order. Until it is
/// `Running`, it is unavailable to clients and to Raft, and serves only health checks, metrics and
/// probes.
enum Phase {
    /// The node is looking for its cluster or creating a new one.
    Joining,
    /// The node is loading its snapshot and applying the log entries that follow the snapshot.
    Loading(Arc<StartupProgress>),
    /// The log is open but may have lost its tail, so the node does not participate in Raft yet
    /// (invariant S18). Most starts skip this phase.
    Unverified(Raft),
    Running(Arc<RaftNode>),
}

/// A Roster node. Exists for the whole life of the process, even before Raft runs.
struct Node {
    local: Arc<LocalNode>,
    phase: ArcSwap<Phase>,
    clients: Handle,
    background: BackgroundPool,
    /// Open client connections.
    connections: TaskTracker,
    /// Counters of client requests.
    traffic: Traffic,
    accounts: Arc<Accounts>,
    /// The clients that are connected to this node and watch the instances of an app.
    subscribers: Subscribers,
    counts: Arc<Counts>,
    /// Counters for the compatibility APIs, which implement third-party protocols.
    protocols: roster_compat::Counters,
    /// Access tokens that an earlier run of this node saved to disk; `None` if there are none. They
    /// authenticate requests until the state is loaded.
    stored_access: Option<Arc<Access>>,
}

impl Node {
    /// Creates a node in its first startup phase, before Raft is running.
    fn new(local: Arc<LocalNode>, RuntimeHandles { clients, background }: RuntimeHandles) -> Self {
        let count = local.config.threads.background;
        let timeout = local.config.request_timeout;
        let limits = NodeLimits {
            connections: local.config.connections_max as u64,
            watches: local.config.watch.watchers_max as u64,
            bytes_in_flight: local.config.in_flight_bytes_max,
            state_bytes: local.config.state_bytes_max,
            background_tasks: (count * TASKS_PER_THREAD) as u64,
        };
        Self {
            accounts: Arc::new(Accounts::new(limits)),
            clients,
            background: BackgroundPool::new(background, count, timeout),
            stored_access: stored_access::load(&local.data),
            local,
            phase: ArcSwap::from_pointee(Phase::Joining),
            connections: TaskTracker::new(),
            traffic: Traffic::default(),
            subscribers: Subscribers::default(),
            counts: Arc::default(),
            protocols: roster_compat::Counters::default(),
        }
    }

    fn enter(&self, phase: Phase) {
        self.phase.store(Arc::new(phase));
    }

    /// Returns the node's Raft components, or `None` if Raft is not running yet.
    fn running(&self) -> Option<Arc<RaftNode>> {
        match &**self.phase.load() {
            Phase::Running(running) => Some(running.clone()),
            Phase::Joining | Phase::Loading(_) | Phase::Unverified(_) => None,
        }
    }

    /// Describes how far the node has got with loading its state. Returns `None` unless the node is
    /// in the loading phase.
    fn loading(&self) -> Option<String> {
        match &**self.phase.load() {
            Phase::Loading(progress) => progress.message(),
            Phase::Joining | Phase::Unverified(_) | Phase::Running(_) => None,
        }
    }

    /// Returns the reason why the node is not running yet.
    fn why_down(&self) -> String {
        self.loading().unwrap_or_else(|| self.local.waits_for())
    }

    /// Responds to another node's probe. The amount of detail in the response depends on how far
    /// this node's startup has progressed.
    fn handle_probe(&self, probe: Probe) -> ProbeResponse {
        let response = self.local.handle_probe(probe);
        match &**self.phase.load() {
            Phase::Joining | Phase::Loading(_) => response,
            Phase::Unverified(raft) => {
                ProbeResponse { log_end: Some(LogEnd::of(raft)), ..response }
            }
            Phase::Running(running) => {
                let replica = &running.replica;
                let membership = running.replica.membership();
                let leader = Some(&replica.leader).filter(|leader| leader.has_newest_state());
                ProbeResponse {
                    running: true,
                    members: membership.nodes().map(|(id, member)| (*id, member.clone())).collect(),
                    voters: membership.voter_ids().collect(),
                    members_at: membership.log_id().map_or(0, |id| id.index),
                    are_members_committed: replica.is_committed(&membership),
                    leader: known_leader(&replica.raft),
                    log_end: Some(LogEnd::of(&replica.raft)),
                    acked_ago: leader.and_then(|leader| leader.acked_ago()),
                    ..response
                }
            }
        }
    }
}
