//! Checks that the leader is of use to the cluster, and makes it resign if it is not (rules 11 and
//! 12 in ARCHITECTURE.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use roster_api::registry::Alarm;
use roster_probes::sometimes;
use roster_registry::names::NodeId;
use roster_util::log_limiter::LogLimiter;
use roster_world::wall_ms;
use tokio::time::{Instant, sleep};

use super::Replica;
use super::links::{Fault, Observation};
use super::status::Status;
use crate::leader::Connectivity;
use crate::raft::peers::Peers;
use crate::raft::resignation::Resignation;
use crate::raft::rpc::NotLeader;
use crate::raft::steering::candidacy::SILENT_TIMEOUTS;
use crate::raft::steering::timing::{fault_lasts_after, resignation_silence};
use crate::raft::voters::has_majority;

/// Code of the alarm for a node that has resigned because of its links.
const RESIGNED: &str = "leader-resigned";

const CHECK_EVERY: Duration = Duration::from_millis(250);

/// How much longer a leader with a quorum waits before it resigns again, if nobody has replaced it.
///
/// Each attempt interrupts the service to its own clients. But it must keep trying, because it may
/// be unable to see that a missing voter has returned.
const RETRY_FACTOR: u32 = 3;

/// Time with working links makes up for only this fraction of earlier time without them. A leader
/// whose links keep failing for moments therefore resigns too.
const RECOVERY_DIVISOR: u32 = 8;

/// How much longer a fault must last, and without interruption, if another node has resigned
/// recently. A fault that comes and goes on all nodes would otherwise replace one leader after another.
const REPEAT_FACTOR: u32 = 2;

const CONGESTED: &str = "a large transfer to another node is saturating the network, so requests \
    may fail until it ends. Add bandwidth, or raise --election-timeout";

/// The task that watches this node's links while it is the leader.
pub struct LeaderHealth {
    pub replica: Arc<Replica>,
    pub status: Arc<Status>,
    pub peers: Arc<Peers>,
    pub resignation: Arc<Resignation>,
    pub election_timeout: Duration,
}

/// What the leader's links allow.
struct Verdict {
    /// `Err` if no majority stores the leader's entries.
    commits: Result<(), NotLeader>,
    /// Whether the links to a majority work in both directions, also for log entries.
    is_connected: bool,
    /// Whether any other voter responds. While it hears from this leader, it votes for nobody else.
    has_followers: bool,
}

impl LeaderHealth {
    /// Runs until Raft stops.
    pub async fn run(self) {
        self.replica.raft.in_each_term(|term| self.lead(term)).await;
    }

    async fn lead(&self, term: u64) {
        let lasts_after = fault_lasts_after(self.election_timeout);
        // The times from which a failure to commit, and a lack of connections, are counted.
        let mut committed_at = Instant::now();
        let mut connected_at = Instant::now();
        // Unlike `connected_at`, this disregards earlier faults.
        let mut last_connected_at = Instant::now();
        let mut slept_at = Instant::now();
        let mut has_resigned = false;
        let warnings = LogLimiter::default();
        while self.replica.raft.leading_term() == Some(term) {
            let Verdict { commits, is_connected, has_followers } = self.check();
            let now = Instant::now();
            // If this node has stalled, what it has missed meanwhile is no fault of the links.
            let has_stalled = now - slept_at > CHECK_EVERY * 2;
            if commits.is_ok() || has_stalled {
                committed_at = now;
            }
            if is_connected {
                last_connected_at = now;
            }
            let has_quorum = self.replica.leader.has_quorum();
            // The leader's own entries are delaying its heartbeats, and would delay any other's.
            let is_congested = !has_quorum && self.peers.timing().is_congested();
            if is_congested {
                warnings.warn(CONGESTED.into());
            }
            if !has_followers || has_stalled || is_congested {
                connected_at = connected_at.max(now);
            } else if is_connected && connected_at < now {
                let elapsed = now - slept_at;
                let counted = (now - connected_at).min(lasts_after);
                connected_at = now - counted.saturating_sub(elapsed + elapsed / RECOVERY_DIVISOR);
            }
            self.replica.leader.set_connectivity(match commits {
                Err(why) if now - committed_at >= lasts_after => Connectivity::CannotCommit(why),
                Ok(()) if is_connected => Connectivity::Good,
                Ok(()) | Err(_) => Connectivity::Impaired,
            });
            if is_connected && has_resigned && !self.resignation.is_silent(term) {
                tracing::info!(term, "the links of the leader work again, so it stays in office");
                self.resignation.clear();
                has_resigned = false;
            }
            let patience = lasts_after * if has_quorum && has_resigned { RETRY_FACTOR } else { 1 };
            let is_persistent = now - last_connected_at >= lasts_after * REPEAT_FACTOR;
            if !is_connected
                && now >= connected_at + patience
                && (!has_quorum || self.should_make_way(is_persistent).await)
            {
                connected_at = self.resign(term, has_quorum, !has_resigned);
                has_resigned = true;
            }
            slept_at = Instant::now();
            sleep(CHECK_EVERY).await;
        }
        self.status.links.lock().clear();
        self.replica.leader.set_connectivity(Connectivity::Good);
    }

    fn check(&self) -> Verdict {
        let (members, last) = self.observe();
        let mut links = self.status.links.lock();
        links.observe(members, last, Instant::now());
        let membership = self.replica.membership();
        let membership = membership.membership();
        let is_majority = |nodes: &_| has_majority(membership.get_joint_config(), nodes);
        let node = self.replica.id();
        let voters = BTreeSet::from_iter(membership.voter_ids());
        let storing = &links.without(Fault::blocks_commits) & &voters;
        let responding = links.without(|fault| matches!(fault, Fault::Down | Fault::Unreachable));
        Verdict {
            commits: is_majority(&storing).then_some(()).ok_or(NotLeader::NoMajority {
                node,
                acked: storing.len(),
                voters: voters.len(),
            }),
            is_connected: is_majority(&links.without(Fault::is_disconnection)),
            has_followers: responding.intersection(&voters).any(|id| *id != node),
        }
    }

    /// Returns what is known about the other members, and the index of this node's last entry.
    fn observe(&self) -> (BTreeMap<NodeId, Observation>, u64) {
        let silent = self.status.silent_members();
        let metrics = self.replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut members = BTreeMap::new();
        for (id, member) in metrics.membership_config.nodes().filter(|(id, _)| **id != metrics.id) {
            let acked = metrics.heartbeat.as_ref().and_then(|all| *all.get(id)?);
            let stored = metrics.replication.as_ref().and_then(|all| *all.get(id)?);
            let acks =
                acked.is_some_and(|at| at.elapsed() < self.election_timeout * SILENT_TIMEOUTS);
            let seen = Observation {
                address: member.peer.clone(),
                responds: acks || !silent.contains_key(id),
                stored: stored.map_or(0, |entry| entry.index),
                last_failure: self.peers.last_append_failure(*id),
            };
            members.insert(*id, seen);
        }
        (members, metrics.last_log_index.unwrap_or(0))
    }

    /// Returns whether another voter could lead, if only as a drained node, and is worth a try.
    ///
    /// One that has just resigned could not lead, so the leadership does not go round if all nodes
    /// have the same fault. See [`REPEAT_FACTOR`] for `is_persistent`.
    async fn should_make_way(&self, is_persistent: bool) -> bool {
        let voters = self.replica.other_voters();
        let responses = self.status.ask_all().await;
        let of_voters = responses.iter().filter(|(id, ..)| voters.contains(id));
        let others = Vec::from_iter(of_voters.filter_map(|(.., response)| response.as_ref()));
        let has_successor = others.iter().any(|it| it.can_lead || it.node.is_drained);
        let is_repeat = others.iter().flat_map(|it| &it.alarms).any(|it| it.code == RESIGNED);
        has_successor && (is_persistent || !is_repeat)
    }

    /// Resigns, and returns the time at which this node will resume if nobody replaces it.
    fn resign(&self, term: u64, has_quorum: bool, is_first: bool) -> Instant {
        sometimes!("a leader resigned because of its links");
        let id = self.replica.id();
        let why = self.status.links.lock().disconnections();
        if is_first {
            tracing::warn!(term, "the leader is resigning, because {why}");
        }
        let detail = format!(
            "node {id} resigned as the leader, because {why}. Check its firewall and MTU, then \
             clear this alarm with `roster node resume {id}`"
        );
        let alarm = has_quorum.then(|| Alarm::new(RESIGNED, wall_ms(), detail));
        let silence = resignation_silence(self.election_timeout);
        self.resignation.resign(term, silence, alarm);
        Instant::now() + silence
    }
}
