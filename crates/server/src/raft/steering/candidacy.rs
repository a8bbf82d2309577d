//! Decides whether and when this node may stand for election as Raft leader, and when it may vote.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::{Instant as _, WatchReceiver};
use openraft::errors::Fatal;
use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use roster_probes::{observe, sometimes};
use roster_registry::names::NodeId;
use roster_storage::raft_types::{LogId, StoredMembership, TypeConfig, Vote};
use tokio::time::{Instant, sleep};

use crate::observed::Observed;
use crate::raft::resignation::Resignation;
use crate::raft::rpc::LogEnd;
use crate::raft::{Raft, known_leader};

/// How long the leader must be silent, as a multiple of the election timeout, before this node
/// enables openraft's election timer.
///
/// If the timer were always enabled, a leader would be replaced whenever its heartbeats were two
/// election timeouts late, which happens on busy machines. A leader whose process has died is
/// replaced sooner; see [`super::fast_election`].
pub const SILENT_TIMEOUTS: u32 = 4;

/// Maximum number of times that the backoff between failed elections is doubled. The exponential
/// backoff ensures that even very busy nodes eventually complete an election.
const DOUBLINGS_MAX: u64 = 4;

/// The reason why this node does not vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Abstention {
    #[error(
        "this node has just started, and a lease that it granted to the previous leader may still \
         be valid"
    )]
    OwesLease,
    #[error("this node has lost log entries, which may also be missing from the candidate's log")]
    LostEntries,
    #[error("a large transfer from the leader is in progress, and may be delaying its heartbeats")]
    Congested,
}

/// Decides whether this node is allowed to stand for election.
///
/// The Raft membership must list the node as a voter, with the id of the node's current disk. The
/// node must also pass the checks in [`Self::may_vote`], because a candidate votes for itself.
///
/// A node that an operator has drained (taken out of service), or that has just resigned as the
/// leader, stands only as a last resort. It is not excluded entirely, because it may be the only
/// node whose log is recent enough to win.
///
/// The disk id matters because a node with a new disk can reuse an earlier node's id. While
/// catching up, the new node receives old membership entries that list this node id as a voter,
/// perhaps even as the only voter. Without the disk id check, the node could elect itself based on
/// such an outdated entry (invariant S14).
pub struct Candidacy {
    raft: Raft,
    disk_id: String,
    /// The time until which this node abstains from elections after a restart. The node may have
    /// granted a leader lease before the restart, and any such lease has expired by this time.
    abstains_until: Instant,
    /// If set, this node votes as if its log ended with this entry, because the real log may have
    /// lost entries. See [`Self::require_log`].
    required_log: OnceLock<Option<LogId>>,
    /// The term and node id from the latest vote request in which the candidate's log was shorter
    /// than this node's log. See [`Self::notice_candidate`].
    outdone: Mutex<Option<Vote>>,
    is_drained: AtomicBool,
    pub resignation: Arc<Resignation>,
    /// True while the election timer must stay disabled. That is the case while this node is the
    /// leader, has recently heard from a leader, or is backing off after a failed election. Set by
    /// [`Self::control_election_timer`].
    is_timer_paused: AtomicBool,
    /// The last term in which a leadership transfer from this node timed out.
    failed_transfer: AtomicU64,
}

impl Candidacy {
    pub fn new(
        raft: Raft,
        disk_id: String,
        abstains_until: Instant,
        resignation: Arc<Resignation>,
    ) -> Self {
        observe!(Observed::UsesDisk(disk_id.clone()));
        Self {
            raft,
            disk_id,
            abstains_until,
            required_log: OnceLock::new(),
            outdone: Mutex::default(),
            is_drained: AtomicBool::new(false),
            resignation,
            is_timer_paused: AtomicBool::new(false),
            failed_transfer: AtomicU64::new(0),
        }
    }

    pub fn is_allowed(&self) -> bool {
        if !self.is_voter() || Instant::now() < self.abstains_until || !self.has_required_log() {
            return false;
        }
        observe!(Observed::Stands);
        true
    }

    /// Returns whether this node is a voter, or was a voter until a membership change that may not
    /// be committed yet. A former voter counts because it may be the only node that has the change
    /// in its log. It must then become the leader to complete the change.
    pub fn is_voter(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let id = self.raft.node_id();
        [&metrics.membership_config, &metrics.committed_membership_config].iter().any(|config| {
            let members = config.membership();
            members.voter_ids().any(|voter| voter == *id)
                && members.get_node(id).is_some_and(|member| member.disk_id == self.disk_id)
        })
    }

    /// Checks whether this node is allowed to grant a vote. Applies two restrictions that Raft
    /// itself does not know about. The node must honour any leader lease that it granted before
    /// restarting (invariant S2). It must also take into account log entries that it has lost
    /// (invariant S18).
    pub fn may_vote(&self, request: &VoteRequest<TypeConfig>) -> Result<(), Abstention> {
        let is_released = request.leadership_transfer_from == Some(LogEnd::of(&self.raft).vote);
        if Instant::now() < self.abstains_until && !is_released {
            sometimes!("a restarted node did not vote within the leader lease");
            return Err(Abstention::OwesLease);
        }
        if self.required_log.get().is_some_and(|required| request.last_log_id < *required) {
            sometimes!("a node that had lost entries withheld its vote");
            return Err(Abstention::LostEntries);
        }
        Ok(())
    }

    /// Records a vote request from a candidate whose log is shorter than this node's log. This node
    /// will not back off when it later learns of that candidate's term.
    ///
    /// openraft rejects such a request without adopting the candidate's term, so this node learns
    /// of the term only during its next pre-vote. Normally, the node would then back off, as it
    /// does after a failed election.
    ///
    /// Backing off would keep this node one term behind the candidate forever. If this node is the
    /// only one that can win, no leader might ever be elected (invariant L5).
    pub fn notice_candidate(&self, request: &VoteRequest<TypeConfig>) {
        if request.last_log_id < LogEnd::of(&self.raft).last {
            *self.outdone.lock() = Some(request.vote);
        }
    }

    /// Sets the log position that this node compares with a candidate's log when it votes. Used
    /// after the node has lost the end of its own log. Call this at most once.
    pub fn require_log(&self, last: Option<LogId>) {
        self.required_log.get_or_init(|| last);
    }

    /// Returns false while this node's log is behind the entry passed to [`Self::require_log`].
    pub fn has_required_log(&self) -> bool {
        self.required_log.get().is_none_or(|required| LogEnd::of(&self.raft).last >= *required)
    }

    pub fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// Returns whether this node should lead only if no other node can.
    pub fn is_last_resort(&self) -> bool {
        self.is_drained() || self.resignation.defers_to_others()
    }

    pub fn set_drained(&self, is_drained: bool) {
        self.is_drained.store(is_drained, Ordering::Relaxed);
    }

    /// Returns the number of members with a lower id. Nodes stagger elections and periodic work by
    /// this number.
    pub fn position(&self) -> u32 {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let node_id: NodeId = *self.raft.node_id();
        let members = metrics.membership_config.membership().nodes();
        members.filter(|(id, _)| **id < node_id).count() as u32
    }

    /// Starts an election immediately on the node that has created the cluster. There is no need to
    /// wait for a timeout, because no other node can become the leader yet.
    pub async fn stand_as_creator(&self) -> Result<(), Fatal<TypeConfig>> {
        self.raft.trigger().elect(false).await
    }

    /// Enables the election timer after a leadership transfer has failed in `term`, so that this
    /// node can recover by starting a new election. This call is needed because the node is still
    /// the leader, and the timer is normally disabled on a leader.
    pub(super) fn stand_after_failed_transfer(&self, term: u64) {
        self.failed_transfer.store(term, Ordering::Relaxed);
        self.update_timer();
    }

    /// Turns openraft's election timer on or off. Code that triggers an election explicitly
    /// bypasses the timer, and must therefore check [`Self::is_allowed`] itself.
    fn update_timer(&self) {
        let is_due = !self.is_timer_paused.load(Ordering::Relaxed)
            || self.raft.leading_term() == Some(self.failed_transfer.load(Ordering::Relaxed));
        let is_on = self.is_allowed() && is_due;
        self.raft.runtime_config().elect(is_on);
    }

    /// Controls when openraft's election timer is enabled. Runs until Raft stops.
    ///
    /// The timer is disabled while this node is the leader, and for [`SILENT_TIMEOUTS`] election
    /// timeouts after the last message from a leader.
    ///
    /// If an election has not produced a leader yet, the timer is also disabled for a delay that
    /// grows exponentially with each attempt. That election may still be in progress, and starting
    /// a new one too soon would abort it.
    pub async fn control_election_timer(self: Arc<Self>, election_timeout: Duration) {
        let mut changes = self.raft.role_changes();
        let mut last_term_with_leader = None;
        // openraft initializes the vote's timestamp with the node's start time. That value is
        // ignored below, since it does not stand for a message from a leader.
        let started = self.raft.with_raft_state(|state| state.vote_last_modified());
        let Ok(started) = started.await else { return };
        loop {
            changes.mark_unchanged();
            // openraft updates the timestamp of its vote at every election, and with every message
            // from the leader.
            let vote = self.raft.with_raft_state(move |state| {
                let changed =
                    state.vote_last_modified().filter(|changed| Some(*changed) != started);
                (*state.vote_ref(), changed.map(|changed| changed.elapsed()))
            });
            let Ok((vote, since)) = vote.await else { return };
            let term = vote.leader_id.term;
            if vote.committed || last_term_with_leader.is_none() {
                last_term_with_leader = Some(term);
            }
            let failed = term - last_term_with_leader.unwrap_or(term);
            let timeouts = match failed {
                0 if vote.committed => SILENT_TIMEOUTS,
                0 => 0,
                _ if Some(vote) == *self.outdone.lock() => {
                    sometimes!("a node learned the term of a candidate with a shorter log");
                    1
                }
                failed => 1 << failed.min(DOUBLINGS_MAX),
            };
            // Give the other nodes time to win first, if they should.
            let timeouts = timeouts + if self.is_last_resort() { SILENT_TIMEOUTS } else { 0 };
            // The delay is staggered by node, since nodes that wait equally long would split the
            // vote.
            let delay = election_timeout * timeouts + election_timeout * self.position() / 4;
            let remaining = since.filter(|since| *since < delay).map(|since| delay - since);
            let leads = known_leader(&self.raft).as_ref() == Some(self.raft.node_id());
            self.is_timer_paused.store(leads || remaining.is_some(), Ordering::Relaxed);
            self.update_timer();
            tokio::select! {
                () = sleep(remaining.unwrap_or(election_timeout)), if !leads => {}
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Logs each membership change and checks again whether this node may stand for election. Runs
    /// until Raft stops.
    pub async fn follow_membership(self: Arc<Self>) {
        let metrics = self.raft.server_metrics();
        let mut changes = self.raft.role_changes();
        let mut logged = None;
        loop {
            {
                let metrics = metrics.borrow_watched();
                let members = &metrics.membership_config;
                if *members.log_id() != logged {
                    logged = *members.log_id();
                    sometimes!("the members changed");
                    log_members(members);
                }
            }
            self.update_timer();
            if changes.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Logs the cluster's voters and standbys. `members` is the newest Raft membership, which may not
/// be committed yet.
fn log_members(members: &StoredMembership) {
    let index = members.log_id().map(|id| id.index);
    let members = members.membership();
    let voters: Vec<_> = members.get_joint_config().iter().map(list).collect();
    let standbys = list(&members.non_write_voter_ids().collect());
    // During joint consensus there are two sets of voters, which are logged as "old -> new".
    tracing::info!(revision = index, voters = voters.join(" -> "), standbys, "members changed");
}

fn list(ids: &BTreeSet<NodeId>) -> String {
    let ids: Vec<_> = ids.iter().map(NodeId::to_string).collect();
    ids.join(",")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use roster_registry::access::SessionKey;
    use roster_registry::catalog::Catalog;
    use roster_registry::command::CLUSTER_VERSION;
    use roster_registry::names::Revision;
    use roster_storage::disk::{Disk, LogOptions};
    use roster_storage::raft_types::PeerNode;
    use roster_storage::version::AppliedState;
    use roster_storage::volume::FileSystem;

    use super::*;
    use crate::config::Settings;
    use crate::raft::network::{Network, ReportedCommit};
    use crate::raft::peers::Peers;
    use crate::raft::steering::timing::raft_config;

    const LISTED_DISK: &str = "listed";

    /// Starts a node with the disk `disk_id`, whose membership has [`LISTED_DISK`] as its only
    /// voter. Returns whether the node stands for election within many election timeouts.
    async fn stands_for_election(dir: &Path, disk_id: &str) -> bool {
        let mut settings = Settings {
            node_id: Some(1),
            data_dir: Some(dir.into()),
            cluster: Some("1=a:1".into()),
            ..Settings::default()
        };
        let config = settings.resolve().expect("complete");
        let member = PeerNode { disk_id: LISTED_DISK.into(), ..PeerNode::default() };
        let catalog =
            Catalog::of_new_cluster(Revision(1), CLUSTER_VERSION, SessionKey::new([1; 16]));
        let state = AppliedState::of_new_cluster(catalog, [(1, member)].into());
        let first = Disk::create(dir, state, None).expect("an empty directory");
        let disk = Disk::open(&FileSystem, dir, LogOptions::default(), Arc::new(()), Some(first));
        let disk = disk.expect("it opens");
        let network = Network::new(Peers::of_new_disk(), ReportedCommit::default(), Arc::default());
        let timing = raft_config(&config).expect("valid");
        let raft = openraft::Raft::new(1, timing, network, disk.log, disk.state_machine).await;
        let raft = Raft::new(raft.expect("it starts"));
        let term_after_a_while = async || {
            sleep(config.election_timeout * 100).await;
            raft.with_raft_state(|state| state.vote_ref().leader_id.term).await.expect("it runs")
        };
        assert_eq!(term_after_a_while().await, 0, "it stood before it was allowed to");

        let candidacy =
            Arc::new(Candidacy::new(raft.clone(), disk_id.into(), Instant::now(), Arc::default()));
        tokio::spawn(candidacy.clone().follow_membership());
        tokio::spawn(candidacy.control_election_timer(config.election_timeout));
        let term = term_after_a_while().await;
        raft.shutdown().await.expect("it stops");
        term > 0
    }

    /// Checks that a node with a new disk does not stand for election under a membership that
    /// contains its old disk (invariant S14).
    #[tokio::test(start_paused = true)]
    async fn a_node_does_not_stand_for_election_by_the_membership_of_an_earlier_disk() {
        let [same, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        assert!(stands_for_election(same.path(), LISTED_DISK).await);
        assert!(!stands_for_election(other.path(), "new").await, "a new disk stood");
    }
}
