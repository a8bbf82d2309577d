//! This node's view of the leader, as reported to clients, in the log and in metrics.
//!
//! After a leader has died or lost its majority, Raft still reports it as the leader until another
//! one is elected, even on the old leader itself. Request forwarding uses Raft's view
//! ([`known_leader`]). Clients should not be shown a leader that cannot respond, so use
//! [`LeaderStatus::leader`] and [`LeaderStatus::role`] for everything that this node reports.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use parking_lot::RwLock;
use roster_api::registry::{Alarm, Role};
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

/// Grace period after startup during which a missing leader is not logged, because the first
/// election takes a moment.
const LEADERLESS_START: Duration = Duration::from_secs(10);

/// The reason why this node cannot reach a leader that has a majority.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Leaderless {
    #[error("no leader is known")]
    NoneKnown,
    #[error("no leader has responded yet")]
    NotYet,
    #[error("{0}")]
    CheckFailed(String),
}

/// Leader changes and availability, as seen by this node.
pub struct LeaderStatus {
    raft: Raft,
    /// The local handler for leader operations. Used to check whether this node is the leader and
    /// is acknowledged by a majority.
    local: Arc<Leader>,
    changes: AtomicU64,
    pub elections: RecentElections,
    availability: RwLock<Availability>,
    catch_up: RwLock<Option<CatchUp>>,
}

/// A catch-up target: a revision that the leader has reported and that this node has to apply.
#[derive(Clone, Copy, Debug)]
struct CatchUp {
    revision: Revision,
    /// The time at which the leader reported `revision`. It is `None` for the first revision that
    /// this node has to catch up to after it starts.
    since: Option<Instant>,
}

/// Whether the cluster has a responsive leader, according to the most recent periodic check.
#[derive(Clone, Debug)]
struct Availability {
    /// `Ok` if a leader responded and is supported by a majority of the voters. Otherwise, holds
    /// the reason why the check failed.
    last_check: Result<(), Leaderless>,
    /// When `last_check` last changed between `Ok` and `Err`, in milliseconds since the Unix epoch.
    since_ms: u64,
    /// True if the current leader outage has been logged, so that it is logged only once.
    is_logged: bool,
}

impl LeaderStatus {
    pub fn new(raft: Raft, local: Arc<Leader>) -> Self {
        let last_check = Err(Leaderless::NotYet);
        let availability =
            RwLock::new(Availability { last_check, since_ms: wall_ms(), is_logged: false });
        let changes = AtomicU64::new(0);
        let elections = RecentElections::default();
        Self { raft, local, changes, elections, availability, catch_up: RwLock::default() }
    }

    /// Returns the number of leader changes since this node started. Learning of the first leader
    /// counts as a change.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }

    /// Returns the result of the last periodic leader check: `Ok` if a leader with a majority
    /// responded, otherwise the reason for the failure.
    pub fn last_check(&self) -> Result<(), Leaderless> {
        self.availability.read().last_check.clone()
    }

    /// Records the leader's revision as this node's next catch-up target. Does nothing if the
    /// previous target has not been reached yet.
    pub fn record_revision(&self, revision: Revision) {
        let mut catch_up = self.catch_up.write();
        if catch_up.is_none_or(|earlier| self.local.applied() >= earlier.revision.0) {
            *catch_up = Some(CatchUp { revision, since: catch_up.map(|_| Instant::now()) });
        }
    }

    /// Checks that this node is keeping up with the leader. The node must have caught up at least
    /// once since startup, and must apply each revision that the leader reports within the `limit`
    /// duration. Comparing with the node's own commit index would not work, because that index also
    /// stops advancing when the leader's entries do not arrive.
    pub fn keeps_up(&self, limit: Duration) -> Result<(), Behind> {
        let Some(CatchUp { revision, since }) = *self.catch_up.read() else { return Ok(()) };
        let applied = self.local.applied();
        if applied >= revision.0 || since.is_some_and(|since| since.elapsed() < limit) {
            return Ok(());
        }
        Err(Behind::Leader { applied, leader: revision })
    }

    /// Stores the result of the periodic leader check. Logs when a leader becomes available or
    /// unavailable.
    pub fn record_check(&self, last_check: Result<(), Leaderless>) {
        let mut availability = self.availability.write();
        let was_available = availability.last_check.is_ok();
        if was_available != last_check.is_ok() {
            availability.since_ms = wall_ms();
        }
        let lasted_ms = u128::from(wall_ms().saturating_sub(availability.since_ms));
        match &last_check {
            Ok(()) if !was_available => {
                availability.is_logged = false;
                tracing::info!("leader available, cluster ready");
            }
            Err(why)
                if !availability.is_logged
                    && (was_available || lasted_ms >= LEADERLESS_START.as_millis()) =>
            {
                availability.is_logged = true;
                tracing::warn!("no leader available, writes and consistent reads fail: {why}");
            }
            Ok(()) | Err(_) => {}
        }
        availability.last_check = last_check;
    }

    /// Returns the leader that this node reports to clients, or `None` if the leader may have lost
    /// its majority. This node reports itself only while its leader lease is valid. It reports
    /// another node only if that node responded to the last periodic leader check.
    pub fn leader(&self) -> Option<NodeId> {
        let leader = known_leader(&self.raft)?;
        let serves = if leader == *self.raft.node_id() {
            self.local.has_quorum()
        } else {
            self.availability.read().last_check.is_ok()
        };
        serves.then_some(leader)
    }

    /// Returns whether this node is the leader and a majority acknowledged it within the leader
    /// lease.
    pub fn is_self(&self) -> bool {
        self.raft.leading_term().is_some() && self.local.has_quorum()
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

    /// Returns an alarm if this node has no leader. `all` is the number of voters, and `heard` is
    /// the number of voters that this node can reach, including itself if it votes.
    pub fn alarm(&self, heard: usize, all: usize) -> Option<Alarm> {
        if all == 0 || self.leader().is_some() {
            return None;
        }
        let id = self.raft.node_id();
        let majority = all / 2 + 1;
        let (code, detail) = if heard >= majority {
            let detail = format!(
                "node {id} can reach {heard} of {all} voters, but none of them \
                 is the leader. If this persists, either a disk or the network is too slow; check \
                 the logs of the voters. In the meantime, writes fail and only stale reads are \
                 served"
            );
            ("no-leader", detail)
        } else {
            let detail = format!(
                "node {id} can reach only {heard} of {all} voters, but \
                 {majority} are needed to elect a leader. If the others are running, repair the \
                 network between them. Otherwise, start {} more of the voters with their existing \
                 data. In the meantime, writes fail and only stale reads are served. If too many \
                 voters have lost their disks, {RESTORE_ADVICE}",
                majority - heard
            );
            ("no-quorum", detail)
        };
        Some(Alarm::new(code, self.without_leader_since_ms(), detail))
    }

    /// Returns when this node last had a leader, in milliseconds since the Unix epoch.
    fn without_leader_since_ms(&self) -> u64 {
        if let Some(ago) = self.local.acked_ago() {
            return wall_ms().saturating_sub(ago.as_millis() as u64);
        }
        let availability = self.availability.read();
        if availability.last_check.is_ok() { wall_ms() } else { availability.since_ms }
    }

    /// Logs and counts leader changes until the node stops.
    pub async fn track_changes(self: Arc<Self>) {
        let metrics = self.raft.server_metrics();
        let mut changes = self.raft.role_changes();
        let mut previous: Option<(NodeId, u64)> = None;
        let mut is_start = true;
        let mut last_term = 0;
        loop {
            let now = {
                let metrics = metrics.borrow_watched();
                // This is the persisted vote. It lags behind `current_leader` if writing it fails.
                let stored = metrics.vote.leader_id;
                let leader = metrics.current_leader.filter(|leader| *leader == stored.voted_for);
                leader.map(|leader| (leader, stored.term))
            };
            if now != previous {
                let applied = self.local.applied();
                match now {
                    Some((leader, term)) => {
                        observe!(Observed::KnowsLeader { leader, term });
                        self.changes.fetch_add(1, Ordering::Relaxed);
                        // The first leader that responds to this node may have been elected long ago.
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
                        let previous_leader = previous.map(|(leader, _)| leader);
                        tracing::info!(
                            previous_leader,
                            revision = applied,
                            "no leader, election in progress"
                        );
                    }
                }
                previous = now;
            }
            is_start = false;
            if changes.changed().await.is_err() {
                return;
            }
        }
    }
}
