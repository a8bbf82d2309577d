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
use crate::raft::rpc::LogEnd;
use crate::raft::{Raft, known_leader};

/// Number of election timeouts for which a leader may be silent before this node enables openraft's
/// election timer. If the timer were always on, it would replace a leader whose heartbeats are two
/// election timeouts late, as happens on busy machines. A leader whose process has died is replaced
/// sooner, see [`super::fast_election`].
pub const SILENT_TIMEOUTS: u32 = 4;

/// Maximum number of times that the wait between failed elections doubles. The growing wait lets
/// even very busy nodes finish an election eventually.
const DOUBLINGS_MAX: u64 = 4;

/// The reason why this node does not vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Abstention {
    #[error("it has just started, and may still owe the last leader its lease")]
    OwesLease,
    #[error("it has lost entries, and the candidate's log may lack them, too")]
    LostEntries,
}

/// Decides whether this node may stand for election: only if the membership lists it as a voter
/// with its current disk id, and it may vote for itself. A node that an operator has drained stands
/// only as a last resort: it may be the only one whose log can win.
///
/// A node with a new disk may have the id of an earlier node. It first receives old log entries,
/// and some of these may have memberships in which this id votes, perhaps alone. Without this
/// check, the node could elect itself on the basis of such an old membership (invariant S14).
pub struct Candidacy {
    raft: Raft,
    disk_id: String,
    /// The end of the leader lease that this node may have granted before its start.
    abstains_until: Instant,
    /// The last entry of a log that stands in for this node's own, see [`Self::require_log`].
    required_log: OnceLock<Option<LogId>>,
    /// See [`Self::notice_candidate`].
    outdone: Mutex<Option<Vote>>,
    is_drained: AtomicBool,
    /// True while the election timer must stay off because this node leads, has recently heard from
    /// a leader, or waits after a failed election. Set by [`Self::control_election_timer`].
    is_timer_paused: AtomicBool,
    /// The last term in which a transfer of this node's leadership has taken too long.
    failed_transfer: AtomicU64,
}

impl Candidacy {
    pub fn new(raft: Raft, disk_id: String, abstains_until: Instant) -> Self {
        observe!(Observed::UsesDisk(disk_id.clone()));
        Self {
            raft,
            disk_id,
            abstains_until,
            required_log: OnceLock::new(),
            outdone: Mutex::default(),
            is_drained: AtomicBool::new(false),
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

    /// Returns whether this node votes, or did until a change that may not be committed. Such a
    /// former voter may be the only one with that change, and must then lead to complete it.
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

    /// Checks what Raft cannot know about a request for a vote, because this node has forgotten it:
    /// a leader lease from before its start (invariant S2), and lost log entries (invariant S18).
    pub fn may_vote(&self, request: &VoteRequest<TypeConfig>) -> Result<(), Abstention> {
        let is_released = request.leadership_transfer_from == Some(LogEnd::of(&self.raft).vote);
        if Instant::now() < self.abstains_until && !is_released {
            sometimes!("a restarted node did not vote within the leader lease");
            return Err(Abstention::OwesLease);
        }
        if self.required_log.get().is_some_and(|required| request.last_log_id < *required) {
            sometimes!("a node that had lost entries rejected its vote");
            return Err(Abstention::LostEntries);
        }
        Ok(())
    }

    /// Remembers a candidate whose log is shorter than this node's. openraft rejects it without taking
    /// its term, and learns that only from its own next pre-vote. If this node then waited as long as
    /// after an election of its own, it would be a term behind each time, although it may be the only
    /// one that can win (invariant L5).
    pub fn notice_candidate(&self, request: &VoteRequest<TypeConfig>) {
        if request.last_log_id < LogEnd::of(&self.raft).last {
            *self.outdone.lock() = Some(request.vote);
        }
    }

    /// Makes this node vote as if its log ended with `last`. Can be called once.
    pub fn require_log(&self, last: Option<LogId>) {
        self.required_log.get_or_init(|| last);
    }

    /// Returns false while this node's log is behind the one of [`Self::require_log`].
    pub fn has_required_log(&self) -> bool {
        self.required_log.get().is_none_or(|required| LogEnd::of(&self.raft).last >= *required)
    }

    pub fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    pub fn set_drained(&self, is_drained: bool) {
        self.is_drained.store(is_drained, Ordering::Relaxed);
    }

    /// Returns the number of members with a lower id. Nodes stagger elections and periodic work by
    /// this number.
    pub fn position(&self) -> u32 {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let own: NodeId = *self.raft.node_id();
        let members = metrics.membership_config.membership().nodes();
        members.filter(|(id, _)| **id < own).count() as u32
    }

    /// Starts an election without waiting for a timeout, since no other node of a new cluster can lead.
    pub async fn stand_as_creator(&self) -> Result<(), Fatal<TypeConfig>> {
        self.raft.trigger().elect(false).await
    }

    /// Lets this node stand for election although it leads in `term`.
    pub(super) fn stand_after_failed_transfer(&self, term: u64) {
        self.failed_transfer.store(term, Ordering::Relaxed);
        self.update_timer();
    }

    /// Turns openraft's election timer on or off. Elections that this node triggers itself ignore
    /// this switch, so their callers must ask [`Self::is_allowed`].
    fn update_timer(&self) {
        let is_due = !self.is_timer_paused.load(Ordering::Relaxed)
            || self.raft.leading_term() == Some(self.failed_transfer.load(Ordering::Relaxed));
        let is_on = self.is_allowed() && is_due;
        self.raft.runtime_config().elect(is_on);
    }

    /// Keeps openraft's election timer off while this node leads, and for [`SILENT_TIMEOUTS`]
    /// election timeouts after the last message from a leader. The timer also stays off after a
    /// failed election, twice as long after each further one, because a new election that starts
    /// too soon aborts the one in progress. Runs until Raft stops.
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
            // A drained node leaves the others time to win first.
            let timeouts = timeouts + if self.is_drained() { SILENT_TIMEOUTS } else { 0 };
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

/// Prints the newest membership of the Raft log. That membership may not be committed yet.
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
        let network = Network::new(Peers::of_new_disk(), ReportedCommit::default());
        let timing = raft_config(&config, 1).expect("valid");
        let raft = openraft::Raft::new(1, timing, network, disk.log, disk.state_machine).await;
        let raft = Raft::new(raft.expect("it starts"));
        let term_after_a_while = async || {
            sleep(config.election_timeout * 100).await;
            raft.with_raft_state(|state| state.vote_ref().leader_id.term).await.expect("it runs")
        };
        assert_eq!(term_after_a_while().await, 0, "it stood before it was allowed to");

        let candidacy = Arc::new(Candidacy::new(raft.clone(), disk_id.into(), Instant::now()));
        tokio::spawn(candidacy.clone().follow_membership());
        tokio::spawn(candidacy.control_election_timer(config.election_timeout));
        let term = term_after_a_while().await;
        raft.shutdown().await.expect("it stops");
        term > 0
    }

    /// Invariant S14.
    #[tokio::test(start_paused = true)]
    async fn a_node_does_not_stand_for_election_by_the_membership_of_an_earlier_disk() {
        let [same, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        assert!(stands_for_election(same.path(), LISTED_DISK).await);
        assert!(!stands_for_election(other.path(), "new").await, "a new disk stood");
    }
}
