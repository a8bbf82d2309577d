//! The leader as this node sees it, for clients, the log and metrics.
//!
//! After a leader has died or lost its majority, Raft still reports it as the leader until another
//! one is elected, even on the old leader itself. Forwarding of requests uses Raft's view
//! ([`known_leader`]). Clients should not be shown a leader that cannot answer, so use
//! [`LeaderStatus::leader`] and [`LeaderStatus::role`] for everything that this node reports.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use parking_lot::RwLock;
use roster_api::registry::{Alarm, Role, Unavailable};
use roster_probes::observe;
use roster_registry::names::{NodeId, Revision};
use roster_world::wall_ms;
use tokio::time::Instant;

use super::Behind;
use crate::leader::Leader;
use crate::observed::Observed;
use crate::raft::bootstrap::RESTORE_ADVICE;
use crate::raft::recent_elections::RecentElections;
use crate::raft::{Raft, known_leader};

/// Time after the start of a node during which a missing leader is not logged, since the first
/// election takes a moment.
const LEADERLESS_START: Duration = Duration::from_secs(10);

/// The reason why this node has no leader with a majority.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Leaderless {
    #[error("no leader is known")]
    NoneKnown,
    #[error("no leader has answered yet")]
    NotYet,
    #[error("no response from a leader with a majority within {0:?}")]
    Silent(Duration),
    #[error("{0}")]
    Unreachable(String),
    #[error(transparent)]
    Unavailable(Unavailable),
}

/// Leader changes and availability, as seen by this node.
pub struct LeaderStatus {
    raft: Raft,
    /// This node's own leader state, which tells whether it leads and has a majority.
    own: Arc<Leader>,
    changes: AtomicU64,
    pub elections: RecentElections,
    service: RwLock<Service>,
    catch_up: RwLock<Option<CatchUp>>,
}

/// A revision that the leader has reported, and that this node has to reach.
#[derive(Clone, Copy, Debug)]
struct CatchUp {
    revision: Revision,
    /// The time of the report; `None` for the first report after this node's start.
    since: Option<Instant>,
}

/// Result of the last availability check, which periodically tests that a leader answers.
#[derive(Clone, Debug)]
struct Service {
    /// `Ok` if a leader with a majority answered, else the reason why none did.
    responded: Result<(), Leaderless>,
    /// Time at which `responded` last changed between `Ok` and `Err`, in milliseconds since 1970.
    since_ms: u64,
    /// True if the current lack of a leader has been logged, so that it is logged only once.
    is_logged: bool,
}

impl LeaderStatus {
    pub fn new(raft: Raft, own: Arc<Leader>) -> Self {
        let responded = Err(Leaderless::NotYet);
        let service = RwLock::new(Service { responded, since_ms: wall_ms(), is_logged: false });
        let changes = AtomicU64::new(0);
        let elections = RecentElections::default();
        Self { raft, own, changes, elections, service, catch_up: RwLock::default() }
    }

    /// Returns the number of leader changes since the start, including the first leader.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }

    /// Returns `Ok` if a leader with a majority answered the last check, else the reason.
    pub fn responded(&self) -> Result<(), Leaderless> {
        self.service.read().responded.clone()
    }

    /// Records the leader's revision. This node has to reach it next, unless it has not reached an
    /// earlier one yet.
    pub fn record_revision(&self, revision: Revision) {
        let mut catch_up = self.catch_up.write();
        if catch_up.is_none_or(|earlier| self.own.applied() >= earlier.revision.0) {
            *catch_up = Some(CatchUp { revision, since: catch_up.map(|_| Instant::now()) });
        }
    }

    /// Checks that this node has caught up with the leader since its start, and has not taken longer
    /// than `limit` to reach a revision of the leader. Its own commit index cannot tell that: it
    /// stands still, too, if the leader's entries do not arrive.
    pub fn keeps_up(&self, limit: Duration) -> Result<(), Behind> {
        let Some(CatchUp { revision, since }) = *self.catch_up.read() else { return Ok(()) };
        let applied = self.own.applied();
        if applied >= revision.0 || since.is_some_and(|since| since.elapsed() < limit) {
            return Ok(());
        }
        Err(Behind::Leader { applied, leader: revision })
    }

    /// Stores the result of the periodic check that a leader answers. Logs when a leader becomes
    /// available or unavailable.
    pub fn record_check(&self, responded: Result<(), Leaderless>) {
        let mut service = self.service.write();
        let was_available = service.responded.is_ok();
        if was_available != responded.is_ok() {
            service.since_ms = wall_ms();
        }
        let lasted_ms = u128::from(wall_ms().saturating_sub(service.since_ms));
        match &responded {
            Ok(()) if !was_available => {
                service.is_logged = false;
                tracing::info!("leader available, cluster ready");
            }
            Err(why)
                if !service.is_logged
                    && (was_available || lasted_ms >= LEADERLESS_START.as_millis()) =>
            {
                service.is_logged = true;
                tracing::warn!("no leader available, writes and consistent reads fail: {why}");
            }
            Ok(()) | Err(_) => {}
        }
        service.responded = responded;
    }

    /// Returns the leader that this node reports to clients, or `None` if that leader may have lost
    /// its majority. This node counts as leader only while its leader lease is valid. Another node
    /// counts only if it answered this node's last periodic check.
    pub fn leader(&self) -> Option<NodeId> {
        let leader = known_leader(&self.raft)?;
        let serves = if leader == *self.raft.node_id() {
            self.own.has_quorum()
        } else {
            self.service.read().responded.is_ok()
        };
        serves.then_some(leader)
    }

    /// Returns whether this node is the leader and a majority acknowledged it within the leader
    /// lease.
    pub fn is_self(&self) -> bool {
        self.raft.leading_term().is_some() && self.own.has_quorum()
    }

    /// Returns the role that this node reports. A leader that has lost its majority is reported as
    /// a candidate. It is reported as leader again once it reaches a majority, unless another node
    /// was elected meanwhile.
    pub fn role(&self) -> Role {
        let state = self.raft.server_metrics().borrow_watched().state;
        match state {
            ServerState::Leader if self.is_self() => Role::Leader,
            ServerState::Leader | ServerState::Candidate => Role::Candidate,
            ServerState::Follower => Role::Follower,
            ServerState::Learner => Role::Standby,
            ServerState::Shutdown => Role::Outside,
        }
    }

    /// Returns an alarm if this node has no leader. `all` is the number of voters, and `heard` the
    /// number of those that this node reaches, itself included.
    pub fn alarm(&self, heard: usize, all: usize) -> Option<Alarm> {
        if all == 0 || self.leader().is_some() {
            return None;
        }
        let id = self.raft.node_id();
        let majority = all / 2 + 1;
        let (code, detail) = if heard >= majority {
            let detail = format!(
                "node {id} reaches {heard} of {all} nodes that vote, itself included, but none of them \
                 leads. If this lasts, the network between them or a disk is too slow: see their logs. \
                 Until then, writes fail, and only stale reads are answered"
            );
            ("no-leader", detail)
        } else {
            let detail = format!(
                "node {id} reaches only {heard} of {all} nodes that vote, itself included, but a leader \
                 needs {majority}. Start {} more, with the data that they had, or repair the network \
                 between them. Until then, writes fail, and only stale reads are answered. If too many \
                 disks are lost for that, {RESTORE_ADVICE}",
                majority - heard
            );
            ("no-quorum", detail)
        };
        Some(Alarm::new(code, self.without_leader_since_ms(), detail))
    }

    /// Returns the time since which this node has had no leader, in milliseconds since 1970.
    fn without_leader_since_ms(&self) -> u64 {
        if let Some(ago) = self.own.acked_ago() {
            return wall_ms().saturating_sub(ago.as_millis() as u64);
        }
        let service = self.service.read();
        if service.responded.is_ok() { wall_ms() } else { service.since_ms }
    }

    /// Logs and counts leader changes until the node stops.
    pub async fn follow(self: Arc<Self>) {
        let metrics = self.raft.server_metrics();
        let mut changes = self.raft.role_changes();
        let mut known: Option<(NodeId, u64)> = None;
        let mut is_start = true;
        let mut last_term = 0;
        loop {
            let now = {
                let metrics = metrics.borrow_watched();
                // The vote is the one on disk, and lags behind `current_leader` if its write fails.
                let stored = metrics.vote.leader_id;
                let leader = metrics.current_leader.filter(|leader| *leader == stored.voted_for);
                leader.map(|leader| (leader, stored.term))
            };
            if now != known {
                let applied = self.own.applied();
                match now {
                    Some((leader, term)) => {
                        observe!(Observed::KnowsLeader { leader, term });
                        self.changes.fetch_add(1, Ordering::Relaxed);
                        // The first leader that answers this node may have been elected long ago.
                        if term > last_term && self.catch_up.read().is_some() {
                            self.elections.record(term, Duration::ZERO);
                        }
                        last_term = term;
                        // Right after a restart, Raft reports the leader from this node's stored
                        // vote. That node may not lead any more, so the log line only calls it the
                        // last known leader.
                        if is_start && leader != *self.raft.node_id() {
                            tracing::info!(
                                leader,
                                term,
                                revision = applied,
                                "last known leader before this node restarted"
                            );
                        } else {
                            tracing::info!(leader, term, revision = applied, "leader elected");
                        }
                    }
                    None => {
                        let previous_leader = known.map(|(leader, _)| leader);
                        tracing::info!(
                            previous_leader,
                            revision = applied,
                            "no leader, election in progress"
                        );
                    }
                }
                known = now;
            }
            is_start = false;
            if changes.changed().await.is_err() {
                return;
            }
        }
    }
}
