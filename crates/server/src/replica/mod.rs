//! This node as a running member of its cluster. [`Replica`] tracks the membership and this node's
//! replication progress. Built on top of it are the status exchange between members ([`status`]),
//! membership changes ([`members`]), the leader's check of its links ([`leader_health`]) and
//! periodic work ([`maintenance`]). [`raft_node`] bundles all these components.

pub mod clock_skew;
pub mod leader_health;
pub mod leader_status;
pub mod limit_alarms;
pub mod limits;
pub mod links;
pub mod maintenance;
pub mod members;
pub mod raft_node;
pub mod round_trips;
pub mod samples;
pub mod status;
pub mod subscribers;
pub mod unavailable_apps;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use roster_api::registry::Unavailable;
use roster_probes::sometimes;
use roster_registry::names::{NodeId, Revision};
use roster_storage::raft_types::{PeerNode, StoredMembership};
use roster_storage::version::Published;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::disk::space::{DiskGuard, Full, FullDisks};
use crate::leader::Leader;
use crate::raft::Raft;
use crate::replica::leader_status::LeaderStatus;

/// Maximum number of committed entries that a node can have left to apply and still count as caught
/// up. A node must be caught up to report itself as ready or to take over the leadership. The limit
/// is not zero, because a node under load always lags a little.
pub const CAUGHT_UP_WITHIN: u64 = 10_000;

/// The reason why a node does not count as caught up with the cluster.
#[derive(Debug, thiserror::Error)]
pub enum Behind {
    #[error("this node has not received the replicated state from the leader yet")]
    NoState,
    #[error("{0} committed entries are not yet applied")]
    Applying(u64),
    #[error("this node is at revision {applied}, and the leader has reached {leader}")]
    Leader { applied: u64, leader: Revision },
    #[error(
        "this node is at revision {applied} and cannot catch up to revision {index}; try another \
         node. Reason: {full}"
    )]
    Stuck { applied: u64, index: u64, full: Full },
    /// Full disks prevent this node from applying the given revision. Unlike `Stuck`, this variant
    /// omits the details, because the `disk` readiness check already reports them.
    #[error(
        "this node cannot apply revision {0}, because the disk is full on this node or on too many \
         other nodes"
    )]
    FullDisks(u64),
    #[error("this node has a new disk, and has not become a voter again yet")]
    NoVote,
}

impl From<Behind> for Unavailable {
    fn from(why: Behind) -> Self {
        Self::NotReady(why.to_string())
    }
}

/// This node's Raft instance and its copy of the state.
pub struct Replica {
    pub raft: Raft,
    pub published: Published,
    pub leader: Arc<Leader>,
    pub leader_status: Arc<LeaderStatus>,
    pub disk: Arc<DiskGuard>,
    /// The last applied index whose changes have been delivered to all observers of the state.
    observed: watch::Receiver<u64>,
    request_timeout: Duration,
}

impl Replica {
    pub fn new(
        raft: Raft,
        published: Published,
        leader: Arc<Leader>,
        disk: Arc<DiskGuard>,
        observed: watch::Receiver<u64>,
        request_timeout: Duration,
    ) -> Self {
        let leader_status = Arc::new(LeaderStatus::new(raft.clone(), leader.clone()));
        Self { raft, published, leader, leader_status, disk, observed, request_timeout }
    }

    pub fn id(&self) -> NodeId {
        *self.raft.node_id()
    }

    /// Returns the newest membership in this node's log. It may not be committed yet.
    pub fn membership(&self) -> Arc<StoredMembership> {
        self.raft.server_metrics().borrow_watched().membership_config.clone()
    }

    /// Returns whether `membership` is the newest one that this node knows to be committed.
    pub fn is_committed(&self, membership: &StoredMembership) -> bool {
        *self.raft.metrics().borrow_watched().committed_membership_config == *membership
    }

    /// Returns the members known to this node, both voters and standbys.
    pub fn members(&self) -> BTreeMap<NodeId, PeerNode> {
        self.membership().nodes().map(|(id, member)| (*id, member.clone())).collect()
    }

    pub fn other_voters(&self) -> Vec<NodeId> {
        self.raft.voter_ids().filter(|id| *id != self.id()).collect()
    }

    /// Returns whether a member is a voter. During a membership change, returns true only if the
    /// member is a voter both before and after the change. A member that is being promoted does not
    /// count yet, because the cluster depends on the old voters until the change is committed.
    pub fn votes(&self, id: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        [&metrics.membership_config, &metrics.committed_membership_config].iter().all(|config| {
            let voters = config.membership().get_joint_config();
            !voters.is_empty() && voters.iter().all(|voters| voters.contains(&id))
        })
    }

    /// Returns whether some standbys still need to be promoted to voters. Until they are, the
    /// cluster tolerates fewer failures than its number of nodes suggests.
    fn needs_more_voters(&self) -> bool {
        let members = self.members();
        let voters = members.keys().filter(|id| self.votes(**id)).count();
        // The leader does not add a voter if that would make the number of voters even.
        voters < self.wanted_voters(members.len()).min(members.len().saturating_sub(1) | 1)
    }

    /// Returns whether the cluster needs this member for its quorum. That is true for a voter, and
    /// also for a standby (non-voting member) while the cluster has too few voters.
    pub fn needs(&self, id: NodeId) -> bool {
        self.votes(id) || (self.needs_more_voters() && self.members().contains_key(&id))
    }

    /// Returns the number of nodes that should vote.
    pub fn wanted_voters(&self, members: usize) -> usize {
        match self.published.load().catalog.clock().voters {
            0 => members,
            wanted => wanted as usize,
        }
    }

    /// Returns the highest log index that this node knows to be committed.
    pub fn commit(&self) -> u64 {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.cluster_committed.max(metrics.local_committed).map_or(0, |id| id.index)
    }

    /// Returns the index of the last applied entry, which is this node's revision.
    pub fn applied(&self) -> u64 {
        self.leader.applied()
    }

    pub fn term(&self) -> u64 {
        self.leader.known_term()
    }

    /// Waits up to `limit` for this node to apply the log entry at `index`. Fails immediately if
    /// the entry cannot be applied because this node's disk is full, or because too many nodes have
    /// full disks.
    pub async fn wait_applied(&self, index: u64, limit: Duration) -> Result<(), Unavailable> {
        let mut applied = self.observed.clone();
        let waiting = timeout(limit, applied.wait_for(|applied| *applied >= index));
        tokio::select! {
            biased;
            waited = waiting => match waited {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) => Err(Unavailable::NotReady("this node is stopping".into())),
                Err(_) => Err(Unavailable::Timeout(limit)),
            },
            why = self.cannot_apply(index) => Err(why.into()),
        }
    }

    /// Completes when this node becomes unable to apply the log entry at `index` (see
    /// [`Self::can_apply`]), and returns the reason. A caller that is waiting for that entry uses
    /// this to give up early.
    async fn cannot_apply(&self, index: u64) -> Behind {
        let mut changes = self.disk.changes();
        loop {
            changes.mark_unchanged();
            if let Err(why) = self.can_apply(index) {
                return why;
            }
            // This cannot fail, because this node holds the sender.
            drop(changes.changed().await);
        }
    }

    /// Returns an error if full disks prevent this node from applying the log entry at `index`.
    /// This happens in two cases:
    ///
    /// - This node's own disk is full, and the entry is not in its log yet.
    /// - So many nodes have full disks that the others cannot form a majority, and the entry is not
    ///   committed yet.
    pub fn can_apply(&self, index: u64) -> Result<(), Behind> {
        let FullDisks { own, majority } = self.disk.full();
        let last = self.raft.data_metrics().borrow_watched().last_log.map_or(0, |id| id.index);
        let own = own.filter(|_| last < index);
        let Some(full) = own.or(majority.filter(|_| self.commit() < index)) else { return Ok(()) };
        sometimes!("a full disk kept a node behind");
        Err(Behind::Stuck { applied: self.applied(), index, full })
    }

    /// Checks that this node has applied nearly all committed entries, according to both its own
    /// commit index and the revisions that the leader reports.
    pub fn caught_up(&self) -> Result<(), Behind> {
        match (self.applied(), self.commit()) {
            (0, 1..) => Err(Behind::NoState),
            (applied, commit) if commit.saturating_sub(applied) > CAUGHT_UP_WITHIN => {
                Err(Behind::Applying(commit - applied))
            }
            (_, commit) if self.can_apply(commit).is_err() => Err(Behind::FullDisks(commit)),
            _ => self.leader_status.keeps_up(self.request_timeout),
        }
    }
}
