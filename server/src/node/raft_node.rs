//! A node whose Raft instance is running: its components, its view of the cluster's members, and
//! the status that it reports to other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::WatchReceiver;
use roster_api::registry::{Alarm, ClusterNodeAnswer, Unavailable};
use roster_api::traffic::Traffic;
use roster_registry::command::LEVEL;
use roster_registry::names::{NodeId, Revision};
use roster_storage::disk::{ApplyMeasures, LogStore, SnapshotStore};
use roster_storage::raft_types::{PeerNode, StoredMembership};
use roster_storage::version::Published;
use tokio::time::{Instant, timeout};

use super::disk_space::{DiskGuard, Full, FullDisks};
use super::identity::Identity;
use super::round_trips::RoundTrips;
use super::samples::Samples;
use crate::config::Config;
use crate::leader::Leader;
use crate::leader::forward::Forward;
use crate::leader::heartbeat_calls::HeartbeatCalls;
use crate::leader::heartbeat_queue::HeartbeatQueue;
use crate::leases::Leases;
use crate::raft::candidacy::Candidacy;
use crate::raft::leader_status::LeaderStatus;
use crate::raft::peers::{Peers, Purpose};
use crate::raft::rpc::{StatusAnswer, path};
use crate::raft::{Raft, known_leader};
use crate::tls::Certificates;
use crate::watch::Watches;
use crate::{VERSION, wall_ms};

/// Time limit for another node's answer to a status request.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of committed but unapplied entries at which a node still counts as caught up.
/// Only such a node is ready or may take over the leadership. The limit is not zero, because a node
/// under load always lags a little.
pub const CAUGHT_UP_WITHIN: u64 = 10_000;

/// A node on which Raft runs.
pub struct RaftNode {
    pub config: Config,
    pub identity: Identity,
    /// This node's TLS certificates; `None` without `--certs`.
    pub certificates: Option<Arc<Certificates>>,
    pub raft: Raft,
    pub log: LogStore,
    pub snapshots: SnapshotStore,
    pub apply_measures: Arc<ApplyMeasures>,
    pub leader_status: Arc<LeaderStatus>,
    pub candidacy: Arc<Candidacy>,
    pub published: Published,
    pub leases: Arc<Leases>,
    pub watches: Arc<Watches>,
    pub disk: Arc<DiskGuard>,
    pub peers: Arc<Peers>,
    pub leader: Arc<Leader>,
    pub forward: Forward,
    pub heartbeats: Arc<HeartbeatQueue>,
    pub round_trips: RoundTrips,
    /// Counters of client requests.
    pub traffic: Traffic,
    pub samples: Samples,
    /// Set when the node begins to stop. From then on, it refuses to become leader.
    pub stopping: AtomicBool,
}

impl RaftNode {
    /// Returns the newest membership in this node's log. It may not be committed yet.
    pub fn membership(&self) -> Arc<StoredMembership> {
        self.raft.server_metrics().borrow_watched().membership_config.clone()
    }

    /// Returns the members known to this node, both voters and standbys (Raft learners).
    pub fn members(&self) -> BTreeMap<NodeId, PeerNode> {
        self.membership().nodes().map(|(id, member)| (*id, member.clone())).collect()
    }

    pub fn other_voters(&self) -> Vec<NodeId> {
        self.raft.voter_ids().filter(|id| *id != self.config.node_id).collect()
    }

    /// Returns whether the member answers at its address and still has the data folder (disk id)
    /// that the membership records for it.
    pub(super) async fn answers(&self, id: NodeId, member: &PeerNode) -> bool {
        let link = self.peers.link_to(id, member.clone(), Purpose::Status);
        link.call::<_, StatusAnswer>(path::STATUS, &(), STATUS_TIMEOUT).await.is_ok()
    }

    pub fn status_answer(&self) -> StatusAnswer {
        // Measures the free space again, because a leader whose disk has become full uses this
        // answer to choose the next leader.
        self.disk.measure();
        let FullDisks { own: disk_full, majority: majority_full } = self.disk.full();
        StatusAnswer {
            node: self.own_answer(),
            can_lead: disk_full.is_none()
                && self.commit().saturating_sub(self.applied()) <= CAUGHT_UP_WITHIN
                && !self.candidacy.is_drained()
                && !self.stopping.load(Ordering::Relaxed),
            is_caught_up: disk_full.is_none() && self.caught_up().is_ok(),
            followers_up: self.followers_up(),
            disk_full,
            majority_full,
            heartbeats_per_second: self
                .leader_status
                .is_self()
                .then(|| self.leases.heartbeats_per_second()),
            heartbeat_calls: self.heartbeats.calls(),
            alarms: self.own_alarms(),
            elections: self.leader_status.elections.ages(),
        }
    }

    /// Returns the problems that only this node knows of. A full disk is reported separately.
    fn own_alarms(&self) -> Vec<Alarm> {
        let mut alarms = Vec::from_iter(self.round_trips.alarm());
        for (since_ms, detail) in self.leases.shared_ids.describe(self.leases.clock.now()) {
            alarms.push(Alarm::new("shared-id", since_ms, detail));
        }
        alarms.extend(self.certificates.iter().flat_map(|it| it.alarms(self.config.node_id)));
        alarms
    }

    fn own_answer(&self) -> ClusterNodeAnswer {
        let version = self.published.load();
        ClusterNodeAnswer {
            role: self.leader_status.role(),
            commit: self.commit(),
            applied: version.revision().0,
            state_hash: version.catalog.state_hash(),
            version: VERSION.into(),
            level: LEVEL,
            is_drained: self.candidacy.is_drained(),
            backup_served_at_ms: self.traffic.backup_served_at_ms(),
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

    /// Returns all members, each with its status; `None` if it does not answer.
    pub async fn ask_all(&self) -> Vec<(NodeId, PeerNode, Option<StatusAnswer>)> {
        let asked = self.members().into_iter().map(|(id, member)| async move {
            let answer = self.ask_status(id).await;
            (id, member, answer)
        });
        join_all(asked).await
    }

    /// Returns, for each member that answers, its counts of heartbeat requests from clients.
    pub async fn heartbeat_calls(self: Arc<Self>) -> BTreeMap<NodeId, HeartbeatCalls> {
        let calls =
            |(id, _, answer): (_, _, Option<StatusAnswer>)| Some((id, answer?.heartbeat_calls));
        self.ask_all().await.into_iter().filter_map(calls).collect()
    }

    pub async fn ask_status(&self, id: NodeId) -> Option<StatusAnswer> {
        if id == self.config.node_id {
            return Some(self.status_answer());
        }
        let link = self.peers.link(&self.raft, id, Purpose::Status)?;
        link.connect().await.ok()?;
        let asked = Instant::now();
        let answer: StatusAnswer = link.call(path::STATUS, &(), STATUS_TIMEOUT).await.ok()?;
        self.round_trips.record(id, asked.elapsed());
        for (term, ago) in &answer.elections {
            self.leader_status.elections.record(*term, *ago);
        }
        Some(answer)
    }

    /// Checks whether full disks leave the cluster without a majority that can store entries, and
    /// returns the explanation if so. The leader finds out by asking all nodes; any other node asks
    /// the leader.
    pub async fn find_full_majority(&self) -> Option<Full> {
        let leader = known_leader(&self.raft)?;
        if leader != self.config.node_id {
            return match self.ask_status(leader).await {
                Some(answer) => answer.majority_full,
                None => self.disk.full().majority,
            };
        }
        let answers = self.ask_all().await;
        for (id, _, answer) in &answers {
            self.round_trips.record_answer(*id, answer.is_some());
        }
        let answers = answers.into_iter();
        let full = self.disk.find_full_nodes(
            answers.map(|(id, _, answer)| (id, answer.map(|answer| answer.disk_full.is_some()))),
        );
        let why = self.leader.blocked_by(&full)?;
        let since_ms = self.disk.full().majority.map_or_else(wall_ms, |known| known.since_ms);
        Some(Full { since_ms, why })
    }

    /// Records a sample of the cluster's load for the dashboard's charts, if one is due.
    pub async fn take_sample(&self) {
        if !self.samples.is_due(wall_ms()) {
            return;
        }
        let heartbeats = match self.leader_status.leader() {
            Some(leader) => self.ask_status(leader).await,
            None => None,
        };
        let heartbeats = heartbeats.and_then(|answer| answer.heartbeats_per_second);
        self.samples.add(wall_ms(), &self.published.load().catalog, heartbeats);
    }

    /// Waits until this node has applied `index`, for at most `limit`. Fails immediately if full
    /// disks keep this node from reaching `index`.
    pub async fn wait_applied(&self, index: u64, limit: Duration) -> Result<(), Unavailable> {
        let mut applied = self.leases.applied();
        let waiting = timeout(limit, applied.wait_for(|applied| *applied >= index));
        tokio::select! {
            biased;
            waited = waiting => match waited {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) => Err(Unavailable::NotReady("this node is stopping".into())),
                Err(_) => Err(Unavailable::Timeout(limit)),
            },
            why = self.cannot_apply(index) => Err(Unavailable::NotReady(why)),
        }
    }

    /// Waits until this node has applied `seen`, a revision that a client has seen, for at most
    /// `limit`. Returns `false` if even the leader has not reached `seen`. Clients see only
    /// committed revisions, so `seen` must then come from an earlier cluster at the same addresses,
    /// and waiting is pointless.
    pub async fn wait_seen(&self, seen: Revision, limit: Duration) -> Result<bool, Unavailable> {
        tokio::select! {
            biased;
            applied = self.wait_applied(seen.0, limit) => match applied {
                // The timeout may have come before the leader answered the check in the branch
                // below. Repeat that check before reporting a timeout.
                Err(Unavailable::Timeout(_)) if self.is_of_earlier_cluster(seen).await => Ok(false),
                applied => applied.map(|()| true),
            },
            true = self.is_of_earlier_cluster(seen) => Ok(false),
        }
    }

    async fn is_of_earlier_cluster(&self, seen: Revision) -> bool {
        self.forward.read_index().await.is_ok_and(|newest| newest < seen.0)
    }

    /// Returns an explanation as soon as [`Self::can_apply`] fails for `index`. Used to end a wait
    /// for `index` early.
    async fn cannot_apply(&self, index: u64) -> String {
        let mut changes = self.disk.changes();
        loop {
            changes.mark_unchanged();
            if let Err(why) = self.can_apply(index) {
                return why;
            }
            // Never an error, since this node holds the sender.
            drop(changes.changed().await);
        }
    }

    /// Returns an error if full disks keep this node from applying `index`. There are two cases:
    /// this node's disk is full and its log ends before `index`, or no majority of the nodes has
    /// free disk space and `index` is not committed.
    pub fn can_apply(&self, index: u64) -> Result<(), String> {
        let FullDisks { own, majority } = self.disk.full();
        let last = self.raft.data_metrics().borrow_watched().last_log.map_or(0, |id| id.index);
        let own = own.filter(|_| last < index);
        let Some(full) = own.or(majority.filter(|_| self.commit() < index)) else { return Ok(()) };
        Err(format!(
            "it is at revision {} and cannot reach {index}; try another node. The cause: {}",
            self.applied(),
            full.why
        ))
    }

    /// Checks that this node has nearly all that is committed, by its own and the leader's account.
    pub fn caught_up(&self) -> Result<(), String> {
        match (self.applied(), self.commit()) {
            (0, 1..) => Err("the leader has not sent the state yet".into()),
            (applied, commit) if commit.saturating_sub(applied) > CAUGHT_UP_WITHIN => {
                Err(format!("{} committed entries are not yet applied", commit - applied))
            }
            // The error's details are dropped, since the `disk` check already reports them.
            (_, commit) if self.can_apply(commit).is_err() => {
                Err(format!("full disks keep this node from applying revision {commit}"))
            }
            _ => self.leader_status.keeps_up(self.config.request_timeout),
        }
    }
}
