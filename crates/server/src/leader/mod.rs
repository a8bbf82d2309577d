//! Operations that a node performs as the leader, both for its own requests and for requests that
//! followers forward. Each operation first checks that this node is the leader, and otherwise fails
//! without any effect.

pub mod batcher;
mod check_ins;
mod costs;
mod evictor;
mod expired;
pub mod expiry_loop;
pub mod forward;
mod forwarded;
pub mod heartbeat_alarm;
pub mod heartbeat_calls;
pub mod heartbeat_queue;
pub mod rebalance;
mod renew;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, ForwardReason, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::metrics::{RaftDataMetrics, RaftServerMetrics};
use openraft::raft::linearizable_read::{Linearizer, LinearizerOption};
use openraft::raft::{ReadPolicy, WriteOption};
use parking_lot::Mutex;
use renew::Renewer;
use roster_api::registry::{Heartbeat, LastHeartbeat};
use roster_probes::{limit, may_stall, observe, sometimes};
use roster_registry::command::{Command, EncodedCommand, Proposal, Stamp};
use roster_registry::names::{NodeId, Revision, SessionId};
use roster_registry::version::Version;
use roster_storage::raft_types::{LogId, TypeConfig, alias};
use roster_storage::version::Published;
use roster_world::wall_ms;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};
use tokio_util::task::TaskTracker;

use crate::disk::space::DiskGuard;
use crate::leader::batcher::{BatchLimits, Batcher};
use crate::leases::Leases;
use crate::observed::Observed;
use crate::raft::Raft;
use crate::raft::network::ReportedCommit;
use crate::raft::peer_timing::PeerTiming;
use crate::raft::rpc::{NotAppended, NotLeader, Proposed, Renewals};
use crate::raft::steering::transfer::Transfers;
use crate::raft::voters::has_majority;

/// Limits for batches of linearizable reads. All reads in a batch share one read index. Two batches
/// can run concurrently, so a new read does not have to wait for the current batch to finish.
const READS: BatchLimits = BatchLimits {
    max_in_flight: 2,
    bytes: 8 << 20,
    pause: Duration::ZERO,
    gather: Duration::ZERO,
    waiting_max: usize::MAX,
};

/// Number of heartbeats to process before yielding to other tasks.
const HEARTBEATS_PER_YIELD: usize = 1_024;

/// How long a heartbeat may wait for the leader's state machine to catch up, for example after a
/// large write. If the leader lease is longer than this, the lease duration is used instead.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(1);

/// Receiver for the outcome of a command that the leader proposed itself with [`Leader::submit`].
pub type Submitted =
    alias::OneshotReceiverOf<TypeConfig, openraft::raft::ClientWriteResult<TypeConfig>>;

/// Proof that this node was still the leader at some point after [`Leader::confirm`] was called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Confirmed {
    pub term: u64,
    /// An upper bound on the revisions that were committed before [`Leader::confirm`] was called.
    pub revision: Revision,
}

/// How well the leader's links to a majority of the voters work.
#[derive(Clone, Debug, Default)]
pub enum Connectivity {
    #[default]
    Good,
    /// No majority both reaches the leader and stores its entries. Heartbeats may be getting lost,
    /// so TTLs pause.
    Impaired,
    /// Like `Impaired`, and no majority has stored the leader's entries for some time. The nodes
    /// report that they are not ready.
    CannotCommit(NotLeader),
}

/// A subscription that is notified when the replicated state or the leader changes.
pub struct Changes {
    applied: watch::Receiver<u64>,
    role: watch::Receiver<()>,
}

impl Changes {
    /// Makes the next call of [`Self::next`] return immediately.
    pub fn mark_changed(&mut self) {
        self.applied.mark_changed();
    }

    /// Waits until an entry is applied or the leadership changes. Returns immediately if that has
    /// happened since the last call.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.applied.changed() => {}
            _ = self.role.changed() => {}
        }
    }
}

pub struct Leader {
    raft: Raft,
    published: Published,
    leases: Arc<Leases>,
    disk: Arc<DiskGuard>,
    cluster_clock: ClusterClock,
    read_batches: Batcher<(), Result<LogId, NotLeader>>,
    timing: Arc<PeerTiming>,
    /// Whether the leader lease may be used to confirm the leadership. Set by `--lease-reads`.
    lease_reads: bool,
    /// Raft's latest metrics on this node's role, its term and the membership.
    server: alias::WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    /// Raft's latest metrics on the log and on acknowledgements from other nodes.
    data: alias::WatchReceiverOf<TypeConfig, RaftDataMetrics<TypeConfig>>,
    reported_commit: ReportedCommit,
    /// Tracks in-flight proposals, so that shutdown can wait for their outcomes.
    proposing: TaskTracker,
    pub transfers: Transfers,
    lease: Duration,
    check_ins: Mutex<check_ins::CheckIns>,
    costs: Mutex<costs::Reports>,
    connectivity: Mutex<Connectivity>,
}

impl Leader {
    pub fn new(
        raft: Raft,
        published: Published,
        leases: Arc<Leases>,
        disk: Arc<DiskGuard>,
        reported_commit: ReportedCommit,
        timing: Arc<PeerTiming>,
        lease_reads: bool,
    ) -> Self {
        let lease = timing.own_lease();
        let reader = raft.clone();
        let read_batches = Batcher::start(READS, move |reads: Vec<()>, _| {
            let reader = reader.clone();
            async move {
                let response = reader
                    .get_read_linearizer(ReadPolicy::ReadIndex)
                    .await
                    .map(|linearizer| *linearizer.read_log_id().log_id())
                    .map_err(|e| not_confirmed(&reader, e, lease));
                vec![response; reads.len()]
            }
        });
        Self {
            server: raft.server_metrics(),
            data: raft.data_metrics(),
            reported_commit,
            proposing: TaskTracker::new(),
            transfers: Transfers::default(),
            raft,
            published,
            leases,
            disk,
            cluster_clock: ClusterClock::default(),
            read_batches,
            timing,
            lease_reads,
            lease,
            check_ins: Mutex::default(),
            costs: Mutex::default(),
            connectivity: Mutex::default(),
        }
    }

    pub fn set_connectivity(&self, connectivity: Connectivity) {
        *self.connectivity.lock() = connectivity;
    }

    fn is_impaired(&self) -> bool {
        !matches!(*self.connectivity.lock(), Connectivity::Good)
    }

    /// Returns the highest Raft term that this node has seen, whether or not it is the leader.
    pub fn known_term(&self) -> u64 {
        self.server.borrow_watched().vote.leader_id.term
    }

    /// Returns whether this node is the leader and has applied all entries from earlier terms.
    /// Until then, its state may be outdated, or even empty while a snapshot is loading.
    pub fn has_newest_state(&self) -> bool {
        self.leases.table().is_some_and(|table| Some(table.term()) == self.raft.leading_term())
    }

    /// Returns the index of the last applied entry, which is this node's revision.
    pub fn applied(&self) -> u64 {
        self.published.peek(Version::revision).0
    }

    /// Returns the cluster version in this node's state.
    fn cluster_version(&self) -> u32 {
        self.published.peek(|version| version.catalog.clock().cluster_version)
    }

    /// Subscribes to applied entries and to changes of the leadership, so that the leader's
    /// background loops can wait for work.
    pub fn changes(&self) -> Changes {
        Changes { applied: self.leases.applied(), role: self.raft.role_changes() }
    }

    /// Returns the timestamps for a command that is proposed now, or `None` if this node is not the
    /// leader. A stamp holds the wall-clock time and the cluster time. Cluster time advances only
    /// while the cluster has a leader.
    pub fn stamp(&self) -> Option<Stamp> {
        let term = self.raft.leading_term()?;
        let applied_ms = self.published.load().catalog.clock().cluster_ms;
        Some(Stamp { cluster_ms: self.cluster_clock.now(term, applied_ms), wall_ms: wall_ms() })
    }

    /// Appends the commands in order and waits for the outcome of each.
    pub async fn propose(&self, commands: Vec<EncodedCommand>) -> Vec<Proposed> {
        self.proposing.track_future(self.append_and_wait(commands)).await
    }

    /// Waits until all proposals made on this node have an outcome. This also works after a
    /// leadership transfer: this node then learns the outcomes from the new leader.
    pub async fn wait_for_proposals(&self) {
        self.proposing.close();
        self.proposing.wait().await;
    }

    async fn append_and_wait(&self, commands: Vec<EncodedCommand>) -> Vec<Proposed> {
        let count = commands.len();
        let none = |why: NotAppended| vec![Proposed::NotAppended(why); count];
        let Some(stamp) = self.stamp() else {
            return none(NotAppended::NotLeader(self.raft.current_leader().await));
        };
        if let Err(full) = self.disk.committable() {
            sometimes!("the leader rejected a write because disks were full");
            return none(NotAppended::ReadOnly(full.why));
        }
        observe!(Observed::Appends(commands.clone()));
        may_stall!("a write stalled before it was appended");
        let proposals = commands.into_iter().map(|command| Proposal { stamp, command });
        let mut results = match self.raft.client_write_many(proposals, WriteOption::default()).await
        {
            Ok(results) => results,
            Err(fatal) => return vec![raft_stopped(&fatal); count],
        };
        let mut proposed = Vec::with_capacity(count);
        let mut majority_is_full = pin!(self.disk.majority_is_full());
        loop {
            let result = tokio::select! {
                biased;
                result = results.next() => result,
                // A majority of the nodes has no disk space, so the remaining entries have no
                // outcome yet. They stay in the log and may be committed once there is space.
                why = &mut majority_is_full => {
                    sometimes!("the disks of a majority became full during a write");
                    proposed.resize(count, Proposed::Unknown(why));
                    return proposed;
                }
            };
            let Some(result) = result else { break };
            proposed.push(match result {
                Ok(Ok(written)) => Proposed::Decided(written.response),
                Ok(Err(error)) => not_written(*self.raft.node_id(), error),
                Err(fatal) => raft_stopped(&fatal),
            });
        }
        proposed.resize(count, Proposed::Unknown("this node is stopping".into()));
        proposed
    }

    /// Returns whether this node and a majority of the nodes have disk space for new entries. If
    /// not, [`Self::submit`] appends nothing.
    pub fn may_propose(&self) -> bool {
        self.disk.committable().is_ok()
    }

    /// Proposes a command that the leader itself decided on, such as an eviction. The command is
    /// appended only if this node still leads in `term`, and is never forwarded to another leader
    /// (invariant S5). Returns `None` if the command was definitely not appended.
    pub async fn submit(&self, term: u64, command: &Command) -> Option<Submitted> {
        let stamp = self.stamp()?;
        self.disk.committable().ok()?;
        let command = EncodedCommand::new(command)
            .inspect_err(|e| {
                tracing::error!(
                    error = %e,
                    "an internal Raft proposal is too large and was dropped; please report this bug"
                );
            })
            .ok()?;
        may_stall!("a decision of the leader stalled before it was appended");
        sometimes!(
            self.raft.leading_term() != Some(term),
            "a decision of the leader outlived its term"
        );
        let (responder, response) = ProgressResponder::complete_only();
        let leader = alias::CommittedLeaderIdOf::<TypeConfig>::new(term);
        let submitted = self
            .raft
            .write(Proposal { stamp, command })
            .with_leader(leader)
            .responder(responder)
            .await;
        match submitted {
            Ok(()) => Some(response),
            Err(fatal) => {
                tracing::error!(
                    "Raft stopped because of an error, so this node is exiting: {fatal}"
                );
                None
            }
        }
    }

    /// Proposes a command as [`Self::submit`] does, and waits until it is applied or has failed.
    /// To find out whether the command was applied, the caller must check the replicated state.
    pub async fn submit_and_wait(&self, term: u64, command: &Command) {
        if let Some(response) = self.submit(term, command).await {
            drop(response.await);
        }
    }

    /// Returns the read index for linearizable reads, as a log id. A node that has applied this
    /// entry has every write that was acknowledged before this call. The leadership is confirmed by
    /// asking a majority each time, never by the leader lease alone. Concurrent calls share one
    /// read index.
    pub async fn read_index(&self) -> Result<LogId, NotLeader> {
        // The deadline leaves time for the batch of reads ahead of this one, which takes at most
        // one leader lease. A read that is still queued at the deadline fails, and its caller
        // retries.
        let deadline = Instant::now() + self.lease * 2;
        let read = self.read_batches.ask((), 0, deadline).await;
        read.unwrap_or(Err(NotLeader::Busy))
    }

    /// Returns the maximum age at which a majority's acknowledgement still counts as proof that
    /// this node is the leader. With `--lease-reads false` this is zero, so that Raft contacts a
    /// majority for every confirmation.
    fn confirm_within(&self) -> Duration {
        if self.lease_reads { self.timing.shortest_lease() / 2 } else { Duration::ZERO }
    }

    /// Confirms that this node is *currently* the leader, and returns its term. After a successful
    /// call, it is safe to acknowledge the requests that were received before the call.
    async fn confirm(&self) -> Result<Confirmed, NotLeader> {
        let option =
            LinearizerOption::new(Some(self.confirm_within()), true).with_wait_timeout(self.lease);
        let linearizer = self.raft.get_read_linearizer(option).await;
        let linearizer = linearizer.map_err(|e| not_confirmed(&self.raft, e, self.lease))?;
        let read = linearizer.read_log_id();
        Ok(Confirmed { term: read.committed_leader_id().term, revision: Revision(read.index()) })
    }

    /// Returns the first read index after this node has become the leader. The node must apply the
    /// log up to that index before it builds its table of session leases, so that no session is
    /// missing from the table.
    pub async fn first_read_index(&self) -> Result<Linearizer<TypeConfig>, NotLeader> {
        let transfers = self.transfers.begun();
        let linearizer = self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        let linearizer = linearizer.map_err(|e| not_confirmed(&self.raft, e, self.lease))?;
        // Raft has just confirmed this node as leader, which it never does during a leadership
        // transfer. So all transfers that this node began before have ended.
        self.transfers.end(transfers);
        Ok(linearizer)
    }

    /// Returns the time since a majority last acknowledged this node as leader, or `None` if that
    /// has not happened in the current term.
    pub fn acked_ago(&self) -> Option<Duration> {
        self.data.borrow_watched().last_quorum_acked.map(|acked| acked.elapsed())
    }

    /// Returns whether this node's leader lease is still valid, meaning that a majority has
    /// recently acknowledged it as leader. A leader without a majority does not step down
    /// automatically, but it serves no reads or heartbeats, and nothing that it appends is
    /// committed.
    pub fn has_quorum(&self) -> bool {
        self.acked_ago().is_some_and(|ago| ago < self.lease)
            || QuorumStatus::of(&self.raft, self.lease).is_majority()
    }

    /// Returns the reason why full disks prevent commits, or `None` if they do not. `full` lists
    /// the nodes without disk space.
    pub fn blocked_by(&self, full: &BTreeSet<NodeId>) -> Option<String> {
        QuorumStatus::of(&self.raft, self.lease).blocked_by(full)
    }

    /// Renews the sessions for a batch of heartbeats. `via` is the node that received the
    /// heartbeats from the clients.
    ///
    /// The order of the steps matters (invariant S4): the leader receives the heartbeats, confirms
    /// its leadership, renews the leases, and only then responds.
    ///
    /// An empty batch is a node's readiness check. It also fails if the leader cannot commit.
    pub async fn heartbeats(
        &self,
        heartbeats: &[Heartbeat],
        via: NodeId,
    ) -> Result<Renewals, NotLeader> {
        let renewals = self.renew(heartbeats, via).await?;
        if heartbeats.is_empty()
            && let Connectivity::CannotCommit(why) = &*self.connectivity.lock()
        {
            return Err(why.clone());
        }
        Ok(renewals)
    }

    async fn renew(&self, heartbeats: &[Heartbeat], via: NodeId) -> Result<Renewals, NotLeader> {
        let confirmed = self.confirm_for_heartbeats().await?;
        may_stall!("heartbeats stalled after the leadership was confirmed");
        if !heartbeats.is_empty() {
            // A follower may already have served that revision to a client, and it may include the
            // end of a session (invariant S12).
            self.wait_applied(confirmed.revision).await?;
        }
        let table = self.leases.table().filter(|table| table.term() == confirmed.term);
        sometimes!(table.is_none(), "a heartbeat came before a new leader was ready");
        let table = table.ok_or(NotLeader::NotReady)?;
        let version = self.published.load();
        // Heartbeats are checked against `version`, which may be newer than the confirmed revision.
        // The response's revision must include any change that causes a rejection.
        let revision = confirmed.revision.max(version.revision());
        let now = self.leases.clock.now();
        let renewer = Renewer { leases: &self.leases, table, version, via, now };
        let mut results = Vec::with_capacity(heartbeats.len());
        for chunk in heartbeats.chunks(limit!(HEARTBEATS_PER_YIELD)) {
            if !results.is_empty() {
                yield_now().await;
            }
            results.extend(chunk.iter().map(|heartbeat| renewer.renew(heartbeat)));
        }
        self.leases.count_heartbeats(heartbeats.len() as u64);
        Ok(Renewals { revision, results })
    }

    async fn wait_applied(&self, Revision(index): Revision) -> Result<(), NotLeader> {
        if self.applied() < index {
            sometimes!("heartbeats waited for the leader's state machine");
            let mut applied = self.leases.applied();
            let caught_up = applied.wait_for(|applied| *applied >= index);
            let limit = APPLY_WAIT_MAX.max(self.lease);
            drop(timeout(limit, caught_up).await.map_err(|_| NotLeader::Busy)?);
        }
        Ok(())
    }

    /// Confirms that this node is the leader, so that the heartbeats received before this call can
    /// be processed. Calls into Raft only if the latest Raft metrics do not already prove that this
    /// node is the leader.
    ///
    /// The returned revision is at least `reported_commit`, the highest revision that this node has
    /// reported as committed to a follower or in a heartbeat response. Followers never serve a
    /// higher revision. So no client can have seen a revision that is above both the returned
    /// revision and this node's applied revision (invariant S2 in ARCHITECTURE.md).
    async fn confirm_for_heartbeats(&self) -> Result<Confirmed, NotLeader> {
        if let Some(term) = self.lease_status().confirmed_within(self.confirm_within()) {
            return Ok(Confirmed { term, revision: self.reported_commit.highest() });
        }
        let confirmed = self.confirm().await?;
        sometimes!("a heartbeat was confirmed without the leader lease");
        // The client receives this revision, so no later response may have a lower one.
        self.reported_commit.record(confirmed.revision);
        Ok(confirmed)
    }

    fn lease_status(&self) -> LeaseStatus {
        let acked = self.data.borrow_watched().last_quorum_acked;
        LeaseStatus {
            leads: self.raft.leading_term(),
            has_lease: !self.transfers.is_any_open(),
            acked_ago: acked.map(|acked| acked.elapsed()),
        }
    }

    /// Returns the last heartbeat of each of the given sessions. The leadership is not confirmed, so
    /// a newer leader may have received later ones.
    pub fn last_heard(
        &self,
        sessions: &[SessionId],
    ) -> Result<Vec<Option<LastHeartbeat>>, NotLeader> {
        let table = self.leases.table().ok_or(NotLeader::NotReady)?;
        let now = self.leases.clock.now();
        let wall_ms = wall_ms();
        let heard = |session: &SessionId| {
            let heard = table.last_heard(*session, now)?;
            Some(LastHeartbeat {
                wall_ms: wall_ms.saturating_sub(heard.ago_ms),
                ago_ms: heard.ago_ms,
                mark: heard.heartbeat_version,
                is_observed: heard.is_observed,
                is_assumed: !table.was_heard(*session)?,
            })
        };
        Ok(sessions.iter().map(heard).collect())
    }
}

/// This node's leadership status according to Raft's latest metrics, which may be slightly stale.
#[derive(Clone, Copy, Debug)]
struct LeaseStatus {
    /// Current term if this node leads, otherwise `None`.
    leads: Option<u64>,
    /// Whether this node may rely on its leader lease. False once it has begun a leadership
    /// transfer in the current term.
    has_lease: bool,
    /// Time since a majority last acknowledged this node as leader. The true time may be shorter,
    /// because the metrics lag behind.
    acked_ago: Option<Duration>,
}

impl LeaseStatus {
    /// Returns the current term if this node is the leader and a majority acknowledged it no more
    /// than `limit` ago. A recent acknowledgement proves the leadership, because no other node can
    /// be elected until the leader lease expires. Returns `None` once a leadership transfer has
    /// begun, because a transfer bypasses the lease.
    fn confirmed_within(self, limit: Duration) -> Option<u64> {
        let term = self.leads.filter(|_| self.has_lease)?;
        self.acked_ago.is_some_and(|ago| ago < limit).then_some(term)
    }
}

fn raft_stopped(fatal: &Fatal<TypeConfig>) -> Proposed {
    Proposed::Unknown(format!("Raft stopped on the leader: {fatal}"))
}

/// Converts Raft's error for a write into a [`Proposed`] result. `own_id` is this node's id.
fn not_written(own_id: NodeId, error: ClientWriteError<TypeConfig>) -> Proposed {
    sometimes!(
        matches!(error, ClientWriteError::LogEntryDiscarded(_)),
        "a write was in the log of a leader that lost its term"
    );
    match error {
        ClientWriteError::ForwardToLeader(to) => {
            let leader = match to.reason {
                // No majority acknowledges this node, but it knows no other leader.
                ForwardReason::LeaseExpired => Some(own_id),
                ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => to.leader_id,
            };
            Proposed::NotAppended(NotAppended::NotLeader(leader))
        }
        ClientWriteError::LogEntryDiscarded(_) => Proposed::Unknown(
            "the leader changed before a majority had stored the entry; the new leader may still \
             apply it"
                .into(),
        ),
        // These errors are only possible for membership changes, which are never proposed here.
        other @ (ClientWriteError::ChangeMembershipError(_)
        | ClientWriteError::PreconditionFailed(_)) => Proposed::Unknown(other.to_string()),
    }
}

/// A snapshot of which voters have recently acknowledged the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
struct QuorumStatus {
    /// The ids of the leader and of the voters that have acknowledged it recently. An
    /// acknowledgement counts for the duration of the leader lease.
    acked_by: BTreeSet<NodeId>,
    /// The sets of voters: normally one, but two during a membership change (joint consensus).
    voters: Vec<BTreeSet<NodeId>>,
}

impl QuorumStatus {
    fn of(raft: &Raft, lease: Duration) -> Self {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let acknowledged = metrics.heartbeat.iter().flatten();
        let lately =
            acknowledged.filter(|(_, at)| at.as_ref().is_some_and(|at| at.elapsed() < lease));
        Self {
            acked_by: lately.map(|(id, _)| *id).chain([metrics.id]).collect(),
            voters: metrics.membership_config.membership().get_joint_config().clone(),
        }
    }

    /// Returns whether a majority of each set of voters acknowledged the leader.
    fn is_majority(&self) -> bool {
        has_majority(&self.voters, &self.acked_by)
    }

    /// Returns the reason why full disks prevent commits, or `None` if they do not. `full` lists
    /// the nodes without disk space.
    fn blocked_by(mut self, full: &BTreeSet<NodeId>) -> Option<String> {
        let voters = self.voters();
        let full = &voters & full;
        let silent = &(&voters - &self.acked_by) - &full;
        self.acked_by = &self.acked_by - &full;
        if full.is_empty() || self.is_majority() {
            return None;
        }
        let silent = if silent.is_empty() {
            String::new()
        } else {
            format!(", and no response from {}", named(&silent))
        };
        Some(format!(
            "the cluster accepts no writes: a majority of its {} nodes must store each write, but \
             there is no disk space on {}{silent}. Free some space there, and writes will resume \
             automatically. Reads and heartbeats still work",
            voters.len(),
            named(&full)
        ))
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        self.voters.iter().flatten().copied().collect()
    }
}

/// Formats node ids for a message, such as "node 1" or "nodes 1 and 2".
pub fn named(nodes: &BTreeSet<NodeId>) -> String {
    let ids: Vec<_> = nodes.iter().map(NodeId::to_string).collect();
    match ids.split_last() {
        Some((only, [])) => format!("node {only}"),
        Some((last, others)) => format!("nodes {} and {last}", others.join(", ")),
        None => "no nodes".into(),
    }
}

/// Returns the reason why this node's leadership could not be confirmed.
fn not_confirmed(
    raft: &Raft,
    error: RaftError<TypeConfig, LinearizableReadError<TypeConfig>>,
    lease: Duration,
) -> NotLeader {
    let node = *raft.node_id();
    match error {
        RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => {
            let status = QuorumStatus::of(raft, lease);
            let voters = status.voters();
            let acked = voters.intersection(&status.acked_by).count();
            NotLeader::NoMajority { node, acked, voters: voters.len() }
        }
        RaftError::APIError(LinearizableReadError::ForwardToLeader(to)) => match to.leader_id {
            Some(leader) => NotLeader::Follows { node, leader },
            None => NotLeader::KnowsNone(node),
        },
        RaftError::Fatal(fatal) => NotLeader::Stopped { node, why: fatal.to_string() },
    }
}

/// The leader's clock for cluster time, which advances only while there is a leader. The clock
/// starts from the cluster time of the last applied entry and adds the monotonic time since then.
#[derive(Debug, Default)]
struct ClusterClock(Mutex<Option<Base>>);

#[derive(Clone, Copy, Debug)]
struct Base {
    term: u64,
    since: Instant,
    applied_ms: u64,
}

impl Base {
    fn now(&self) -> u64 {
        self.applied_ms + self.since.elapsed().as_millis() as u64
    }
}

impl ClusterClock {
    /// Returns the cluster time, which advances only while there is a leader. `applied_ms` is the
    /// timestamp of the last applied entry. If that timestamp is ahead of the clock, the clock
    /// jumps forward to it. This can happen while a new leader is still applying entries from
    /// earlier terms.
    fn now(&self, term: u64, applied_ms: u64) -> u64 {
        let mut current = self.0.lock();
        let base = match *current {
            Some(base) if base.term == term && base.now() >= applied_ms => base,
            Some(_) | None => Base { term, since: Instant::now(), applied_ms },
        };
        *current = Some(base);
        base.now()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;

    use futures::FutureExt;
    use roster_api::registry::HeartbeatTarget;
    use roster_registry::command::{CLUSTER_VERSION, Command, OpenSession, RaiseClusterVersion};
    use roster_registry::events::Change;
    use roster_registry::limits::{COMMAND_BYTES_MAX, TRANSACTION_BYTES_MAX, TTL_MS_MAX};
    use roster_registry::version::Version;
    use roster_storage::disk::{Disk, LogOptions};
    use roster_storage::raft_types::PeerNode;
    use roster_storage::version::Observer;
    use roster_storage::volume::FileSystem;

    use super::*;
    use crate::raft::leader_becomes;
    use crate::raft::network::Network;
    use crate::raft::peers::Peers;

    #[test]
    fn a_recent_acknowledgement_confirms_a_leader_unless_it_transferred_the_leadership() {
        let limit = Duration::from_millis(100);
        let ms = |ms| Some(Duration::from_millis(ms));
        let lease_status =
            |leads, has_lease, acked_ago| LeaseStatus { leads, has_lease, acked_ago };
        for (lease_status, confirmed) in [
            (lease_status(Some(7), true, ms(0)), Some(7)),
            (lease_status(Some(7), true, ms(99)), Some(7)),
            (lease_status(Some(7), true, ms(100)), None),
            (lease_status(Some(7), true, None), None),
            (lease_status(None, true, ms(0)), None),
            (lease_status(Some(7), false, ms(0)), None),
        ] {
            assert_eq!(lease_status.confirmed_within(limit), confirmed, "{lease_status:?}");
        }
        // With a limit of zero (`--lease-reads false`), no acknowledgement is recent enough.
        assert_eq!(lease_status(Some(7), true, ms(0)).confirmed_within(Duration::ZERO), None);
    }

    #[test]
    fn full_disks_block_writes_only_if_the_other_nodes_are_no_majority() {
        let blocked = |acked_by: &[NodeId], full: &[NodeId]| {
            let acked_by = acked_by.iter().copied().collect();
            let status = QuorumStatus { acked_by, voters: vec![[1, 2, 3].into()] };
            status.blocked_by(&full.iter().copied().collect())
        };
        assert_eq!(blocked(&[1, 2, 3], &[]), None);
        assert_eq!(blocked(&[1, 2, 3], &[2]), None);
        assert_eq!(blocked(&[1, 2, 3], &[1, 4]), None, "node 4 has no vote");
        assert_eq!(blocked(&[1], &[]), None, "disks are not the cause");
        let why = blocked(&[1, 2, 3], &[1, 2]).expect("only node 3 has space");
        assert!(why.contains("no disk space on nodes 1 and 2. "), "{why}");
        let why = blocked(&[1, 2], &[2]).expect("only node 1 can store entries");
        assert!(why.contains("no disk space on node 2, and no response from node 3. "), "{why}");
    }

    /// Observer that passes changes on to the leases, and then blocks apply while `held` is set.
    #[derive(Clone)]
    struct BlockingObserver {
        leases: Arc<Leases>,
        held: Arc<AtomicBool>,
    }

    impl Observer for BlockingObserver {
        fn applied(&self, version: &Arc<Version>, changes: &[Arc<Change>]) {
            Observer::applied(&*self.leases, version, changes);
            // `block_in_place` lets Tokio move this thread's other tasks elsewhere while apply is
            // blocked.
            #[expect(clippy::disallowed_methods, reason = "the test is about real threads")]
            tokio::task::block_in_place(|| {
                while self.held.load(Ordering::Acquire) {
                    thread::yield_now();
                }
            });
        }

        fn replaced(&self, version: &Arc<Version>) {
            Observer::replaced(&*self.leases, version);
        }
    }

    impl BlockingObserver {
        fn hold(&self) -> BlockGuard<'_> {
            self.held.store(true, Ordering::Release);
            BlockGuard(self)
        }
    }

    struct BlockGuard<'a>(&'a BlockingObserver);

    impl Drop for BlockGuard<'_> {
        fn drop(&mut self) {
            self.0.held.store(false, Ordering::Release);
        }
    }

    async fn wait_until(condition: impl AsyncFn() -> bool) {
        let waiting = async {
            while !condition().await {
                yield_now().await;
            }
        };
        timeout(Duration::from_secs(60), waiting).await.expect("it comes true in time");
    }

    /// Starts a cluster of one node, which leads and is ready to accept heartbeats.
    async fn single_node(held: &BlockingObserver, dir: &Path) -> Leader {
        let disk =
            Disk::open(&FileSystem, dir, LogOptions::default(), Arc::new(held.clone()), None);
        let disk = disk.expect("an empty directory");
        let published = disk.state_machine.published();
        let commit = ReportedCommit::default();
        let network = Network::new(Peers::of_new_disk(), commit.clone(), Arc::default());
        // A leader responds to heartbeats without consulting Raft only in the first half of its
        // leader lease. A single node has no followers to renew that lease, so it must outlast the
        // test.
        let lease = Duration::from_secs(3_600);
        let heartbeat_interval = 50;
        let config = Arc::new(openraft::Config { heartbeat_interval, ..Default::default() });
        let raft = openraft::Raft::new(1, config, network, disk.log, disk.state_machine);
        let raft = Raft::new(raft.await.expect("it starts"));
        raft.initialize(BTreeMap::from([(1, PeerNode::default())])).await.expect("it is new");
        leader_becomes(&raft, |leader| leader == Some(1)).await.expect("it runs");
        let guard = Arc::new(DiskGuard::new(1, Arc::new(FileSystem), dir.to_owned(), 0));
        let leases = held.leases.clone();
        let timing = Arc::new(PeerTiming::new(lease));
        let leader = Leader::new(raft, published.clone(), leases, guard, commit, timing, true);
        drop(leader.first_read_index().await.expect("it leads"));
        let term = leader.raft.leading_term().expect("it leads");
        held.leases.begin_table(term, &published, 0).0.finish_filling();
        leader
    }

    /// Checks that the revisions in responses never decrease (invariant S2). The first heartbeat is
    /// confirmed through Raft, and waits for a revision that is committed but not applied yet.
    /// Meanwhile, a second heartbeat is confirmed by the leader lease. Its response must not carry
    /// the older, applied revision.
    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn heartbeat_responses_never_go_back_to_an_older_revision() {
        let dir = tempfile::tempdir().expect("a directory");
        let held = BlockingObserver { leases: Arc::new(Leases::new()), held: Arc::default() };
        let leader = Arc::new(single_node(&held, dir.path()).await);
        let open = OpenSession { name: "s".into(), ..OpenSession::default() };
        let open = EncodedCommand::new(&Command::OpenSession(open)).expect("it is small");
        let opened = leader.propose(vec![open.clone()]).await;
        let [Proposed::Decided(opened)] = opened.as_slice() else { panic!("{opened:?}") };
        let heartbeat = Heartbeat::of(HeartbeatTarget::Session(SessionId(opened.revision.0)));

        let holding = held.hold();
        let write = || {
            let leader = leader.clone();
            let open = vec![open.clone()];
            tokio::spawn(async move { leader.propose(open).await })
        };
        // The first write is published, but apply is blocked after it. So the second write is
        // committed and not applied.
        let applied = write();
        wait_until(async || leader.published.load().revision() > opened.revision).await;
        let waiting = write();
        let committed = Revision(opened.revision.0 + 2);
        wait_until(async || leader.confirm().await.expect("it leads").revision >= committed).await;
        // Pretend that a leadership transfer has begun. The leader then cannot rely on its lease,
        // and confirms the next heartbeat through Raft.
        leader.transfers.begin();
        let heartbeats = [heartbeat];
        let mut by_raft = pin!(leader.heartbeats(&heartbeats, 1));
        tokio::select! {
            early = &mut by_raft => panic!("response arrived before the write is applied: {early:?}"),
            () = wait_until(async || leader.reported_commit.highest() >= committed) => {}
        }
        leader.transfers.end(leader.transfers.begun());
        let mut by_lease = pin!(leader.heartbeats(&heartbeats, 1));
        assert!(by_lease.as_mut().now_or_never().is_none(), "it was served from stale state");
        drop(holding);
        for response in [by_raft.await, by_lease.await] {
            let Renewals { revision, results } = response.expect("it leads");
            assert!(matches!(results.as_slice(), [Ok(_)]), "{results:?}");
            assert_eq!(revision, committed);
        }
        for write in [applied, waiting] {
            let written = write.await.expect("the write completes");
            assert!(matches!(written.as_slice(), [Proposed::Decided(_)]), "{written:?}");
        }
        leader.raft.shutdown().await.expect("it stops");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_forwarded_command_that_would_stop_the_nodes_is_not_appended() {
        let dir = tempfile::tempdir().expect("a directory");
        let held = BlockingObserver { leases: Arc::new(Leases::new()), held: Arc::default() };
        let leader = single_node(&held, dir.path()).await;
        let encoded = |command| EncodedCommand::new(&command).expect("it is small");
        let open = |ttl_ms| {
            encoded(Command::OpenSession(OpenSession {
                ttl_ms,
                name: "s".into(),
                ..OpenSession::default()
            }))
        };
        let raw = |bytes: Vec<u8>| EncodedCommand::from_bytes(bytes.into());
        let name = "s".repeat(COMMAND_BYTES_MAX).into();
        let oversized = Command::OpenSession(OpenSession { name, ..OpenSession::default() });
        let upgrade = Command::RaiseClusterVersion(RaiseClusterVersion {
            cluster_version: CLUSTER_VERSION + 1,
        });
        for (command, reason) in [
            (raw(b"\x01no command".to_vec()), "cannot be read"),
            (raw(vec![1; TRANSACTION_BYTES_MAX + 1]), "the limit is"),
            (
                raw([&[1], &rmp_serde::to_vec_named(&oversized).expect("encodes")[..]].concat()),
                "the limit is",
            ),
            (encoded(upgrade), "the cluster version is"),
            (open(Some(TTL_MS_MAX + 1)), "a TTL"),
        ] {
            let rejected = leader.propose_forwarded(vec![open(None), command]).await;
            let why = rejected.expect_err("it is rejected").to_string();
            assert!(why.contains(reason), "{why}");
        }
        let opened = leader.propose_forwarded(vec![open(None)]).await.expect("it is appended");
        assert!(matches!(opened.as_slice(), [Proposed::Decided(_)]), "{opened:?}");
        assert_eq!(leader.published.load().catalog.sessions().count(), 1);
        leader.raft.shutdown().await.expect("it stops");
    }

    #[test]
    fn cluster_time_continues_from_earlier_leaders_even_if_applied_late() {
        let clock = ClusterClock::default();
        let before_the_backlog = clock.now(2, 100);
        assert!((100..5_000).contains(&before_the_backlog));
        let after = clock.now(2, 5_000);
        assert!(after >= 5_000);
        assert!(clock.now(2, 5_000) >= after, "it went back");
    }

    #[test]
    fn cluster_time_leaves_out_the_time_since_an_earlier_leadership() {
        let clock = ClusterClock::default();
        assert!(clock.now(2, 900_000) >= 900_000);
        // In term 4 the clock starts from the time of the last applied entry (100), not from the
        // later time that this clock had in term 2.
        assert!((100..900_000).contains(&clock.now(4, 100)));
    }
}
