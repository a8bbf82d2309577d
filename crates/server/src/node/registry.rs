//! Implements the traits of [`roster_api::registry`] for a node, to serve the API's requests.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use roster_api::registry::{
    Administration, Alarm, Background, Check, CheckName, ClusterNode, ClusterStatus, Consistency,
    DesiredWorkers, Events, Exposition, Feed, Health, Heartbeat, Heartbeats, HistoryIndex,
    HistoryPage, HistoryQuery, IfBusy, LastHeartbeat, Monitoring, NodeChange, NodeRejection,
    NodeStatus, Renewal, ResponseHeader, Role, Sample, SelfPreservationSettings, Store,
    SubscribeError, Unavailable,
};
use roster_api::subscribers::{QueryOutcome, SubscriberQuery};
use roster_probes::{limit, may_stall, sometimes};
use roster_registry::access::{Access, Author};
use roster_registry::command::{Command, EncodedCommand, Outcome};
use roster_registry::events::{EventFilter, Kinds};
use roster_registry::names::{NodeId, Revision, SessionId, ShardId, ShardSetName, TokenName};
use roster_registry::shards::Cost;
use roster_registry::version::Version;
use roster_storage::disk::send_backup;
use roster_storage::raft_types::PeerNode;
use roster_world::wall_ms;
use tokio::sync::mpsc;
use tokio::task::yield_now;

use super::Node;
use crate::VERSION;
use crate::leader::named;
use crate::metrics::MetricsSource;
use crate::raft::known_leader;
use crate::raft::rpc::{CostReport, StatusResponse};
use crate::replica::leader_status::Leaderless;
use crate::replica::raft_node::RaftNode;
use crate::replica::round_trips::SLOW_NETWORK;
use crate::replica::subscribers::ask_about_subscribers;
use crate::replica::unavailable_apps;
use crate::replica::{Behind, Replica};
use crate::runtime::process;

/// Maximum number of sessions whose last heartbeat is requested from the leader in one call. The
/// leader handles a call of this size in less than 2 ms.
const LAST_HEARD_AT_ONCE: usize = 4_096;

/// Maximum number of costs in one call to the leader.
const COSTS_AT_ONCE: usize = 256;

impl RaftNode {
    /// Waits until this node has applied the revision `seen`, which a client has already observed.
    /// Gives up after the `limit` timeout.
    ///
    /// Returns `false` if even the leader has not reached that revision. Clients observe only
    /// committed revisions, so the revision must then come from a previous cluster at the same
    /// addresses, and waiting is pointless.
    async fn wait_seen(&self, seen: Revision, limit: Duration) -> Result<bool, Unavailable> {
        tokio::select! {
            biased;
            applied = self.replica.wait_applied(seen.0, limit) => match applied {
                // The timeout may have fired before the leader responded to the check in the branch
                // below. Retry that check before reporting a timeout.
                Err(Unavailable::Timeout(_)) if self.is_of_earlier_cluster(seen).await => Ok(false),
                applied => applied.map(|()| true),
            },
            true = self.is_of_earlier_cluster(seen) => Ok(false),
        }
    }

    async fn is_of_earlier_cluster(&self, seen: Revision) -> bool {
        self.forward.read_index().await.is_ok_and(|newest| newest < seen.0)
    }
}

impl Node {
    fn serving(&self) -> Result<Arc<RaftNode>, Unavailable> {
        self.running().ok_or_else(|| Unavailable::NotReady(self.why_down()))
    }

    /// Like [`Self::serving`], but for a write. Yields first, so that the HTTP server can drop the
    /// request if the client has closed the connection. This matters after a stall, when the node
    /// reads requests whose clients gave up long ago (invariant S19).
    async fn serving_write(&self) -> Result<Arc<RaftNode>, Unavailable> {
        yield_now().await;
        self.serving()
    }

    async fn check_and_propose(
        &self,
        command: &Command,
        author: Option<Author>,
    ) -> Result<Outcome, Unavailable> {
        let running = self.serving_write().await?;
        running.replica.disk.writable().map_err(|full| Unavailable::ReadOnly(full.why))?;
        let mut cluster_version = running.replica.published.load().catalog.clock().cluster_version;
        if command.cluster_version() > cluster_version {
            // The cluster version never decreases, so only a rejection needs the current one.
            let current = self.read(Consistency::Linearizable, None).await?;
            cluster_version = current.catalog.clock().cluster_version;
        }
        if command.cluster_version() > cluster_version {
            return Err(Unavailable::NeedsUpgrade(format!(
                "the cluster version is {cluster_version}, but this request requires cluster \
                 version {}; run this version of Roster on all nodes, then run `roster cluster \
                 upgrade`",
                command.cluster_version()
            )));
        }
        let encoded = match author {
            Some(author) => EncodedCommand::by(command, &author),
            None => EncodedCommand::new(command),
        };
        may_stall!("a write stalled before it was forwarded");
        running.forward.propose(encoded?).await
    }

    /// Runs the readiness checks that `/readyz` reports.
    fn checks(&self) -> Vec<Check> {
        let Some(running) = self.running() else {
            return vec![Check::new(CheckName::Cluster, Err(self.why_down()))];
        };
        let leader = match known_leader(&running.replica.raft) {
            Some(_) => running.replica.leader_status.last_check(),
            None => Err(Leaderless::NoneKnown),
        };
        let cluster = match self.local.rejections.recent() {
            _ if running.replica.members().is_empty() => Err(self.local.waits_for()),
            // A call from or to this node was rejected recently, for example for a wrong cluster
            // id. That makes this node unready only if no leader responds to it. Otherwise the
            // cluster accepts this node, and the other side is at fault.
            Some(rejected) if leader.is_err() => Err(rejected),
            Some(_) | None => Ok(()),
        };
        let id = self.local.config.node_id;
        let in_service = if running.candidacy.is_drained() {
            Err(format!("this node is drained; run `roster node resume {id}` to resume it"))
        } else {
            Ok(())
        };
        let mut caught_up = running.replica.caught_up();
        if self.local.replaces_disk() && running.replica.needs(id) && !running.replica.votes(id) {
            caught_up = caught_up.and(Err(Behind::NoVote));
        }
        vec![
            Check::new(CheckName::Cluster, cluster),
            Check::new(CheckName::Leader, leader),
            Check::new(CheckName::CaughtUp, caught_up),
            Check::new(CheckName::Disk, running.replica.disk.committable()),
            Check::new(CheckName::InService, in_service),
        ]
    }
}

#[async_trait]
impl Administration for Node {
    async fn change_node(
        &self,
        node: NodeId,
        change: NodeChange,
    ) -> Result<Result<(), NodeRejection>, Unavailable> {
        self.serving_write().await?.member_changes.change_node(node, change).await
    }

    async fn drain(
        &self,
        node: NodeId,
        is_drained: bool,
    ) -> Result<Result<(), NodeRejection>, Unavailable> {
        self.serving_write().await?.member_changes.drain(node, is_drained).await
    }
}

#[async_trait]
impl Store for Node {
    async fn propose(
        &self,
        command: Command,
        author: Option<Author>,
    ) -> Result<Outcome, Unavailable> {
        let outcome = self.check_and_propose(&command, author).await;
        self.counts.count_proposal(&outcome);
        outcome
    }

    async fn read(
        &self,
        consistency: Consistency,
        min_revision: Option<Revision>,
    ) -> Result<Arc<Version>, Unavailable> {
        let running = self.serving()?;
        let wanted = match consistency {
            // `min_revision` can be ignored: revisions are log indexes, and no client can have seen
            // one above Raft's read index.
            Consistency::Linearizable => Revision(running.forward.read_index().await?),
            Consistency::Stale => min_revision.unwrap_or_default(),
        };
        may_stall!("a read stalled after it got its read index");
        let version = running.replica.published.load();
        // A new node's memory is empty, but the registry is not (invariant S8).
        if consistency == Consistency::Stale && version.revision() == Revision(0) {
            sometimes!("a node without the state rejected a stale read");
            return Err(Behind::NoState.into());
        }
        if version.revision() >= wanted {
            return Ok(version);
        }
        sometimes!("a read waited for entries");
        let limit = self.local.config.request_timeout;
        match consistency {
            Consistency::Linearizable => running.replica.wait_applied(wanted.0, limit).await?,
            Consistency::Stale => drop(running.wait_seen(wanted, limit).await?),
        }
        Ok(running.replica.published.load())
    }

    fn newest(&self) -> Arc<Version> {
        self.running().map_or_else(Arc::default, |running| running.replica.published.load())
    }

    async fn send_backup(&self, out: mpsc::Sender<Bytes>, version: &Version) -> io::Result<()> {
        send_backup(out, version).await
    }

    fn access(&self) -> Option<Arc<Access>> {
        let access = |version: &Version| {
            (version.revision() > Revision(0)).then(|| version.catalog.access().clone())
        };
        let applied = self.running().and_then(|running| running.replica.published.peek(access));
        applied.or_else(|| self.stored_access.clone())
    }
}

#[async_trait]
impl Heartbeats for Node {
    async fn report_costs(
        &self,
        set: ShardSetName,
        costs: Vec<(ShardId, Cost)>,
    ) -> Result<(), Unavailable> {
        let running = self.serving()?;
        // Reports in several calls, so that the leader can do other work between them.
        for some in costs.chunks(limit!(COSTS_AT_ONCE)) {
            let report = CostReport { set: set.clone(), costs: some.to_vec() };
            running.forward.report_costs(&report).await?;
            yield_now().await;
        }
        Ok(())
    }

    async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<Renewal, Unavailable> {
        self.serving()?.heartbeats.renew(heartbeat).await
    }
}

#[async_trait]
impl Events for Node {
    async fn watch(
        &self,
        interest: EventFilter,
        after: Revision,
        max_wait: Duration,
    ) -> Result<Box<dyn Feed>, SubscribeError> {
        let running = self.serving()?;
        // A node that cannot apply the newest committed entries has no new changes to send.
        running.replica.can_apply(running.replica.commit()).map_err(Unavailable::from)?;
        let slot = running.watches.slot()?;
        let current = || Revision(*running.leases.applied().borrow());
        match running.wait_seen(after, max_wait).await {
            Ok(true) => {}
            Ok(false) => return Err(SubscribeError::Compacted { restart_from: current() }),
            Err(Unavailable::Timeout(_)) => {
                // Checks again: revision `after` may have been applied just after the timeout.
                let current = current();
                if current < after {
                    return Err(SubscribeError::Ahead { current });
                }
            }
            Err(why) => return Err(why.into()),
        }
        may_stall!("a request stalled before it subscribed to changes");
        slot.subscribe(interest, after).await
    }

    async fn query_history(&self, query: HistoryQuery) -> Result<HistoryPage, Unavailable> {
        Ok(self.serving()?.watches.trail(query.interest.kinds).query_history(query).await)
    }
}

#[async_trait]
impl HistoryIndex for Node {
    async fn covered_ranges(&self, kinds: Kinds) -> Vec<(Revision, Revision)> {
        match self.running() {
            Some(running) => running.watches.trail(kinds).covered_ranges().await,
            None => Vec::new(),
        }
    }

    async fn start_revision_for_time(&self, kinds: Kinds, wall_ms: u64) -> Revision {
        match self.running() {
            Some(running) => running.watches.trail(kinds).start_revision_for_time(wall_ms).await,
            None => Revision(0),
        }
    }

    async fn last_revision_before(&self, kinds: Kinds, wall_ms: u64) -> Revision {
        match self.running() {
            Some(running) => running.watches.trail(kinds).last_revision_before(wall_ms).await,
            None => Revision(0),
        }
    }
}

#[async_trait]
impl Background for Node {
    async fn run_in_background(
        &self,
        work: BoxFuture<'static, ()>,
        if_busy: IfBusy,
    ) -> Result<(), Unavailable> {
        self.background.run(work, if_busy).await
    }
}

impl Health for Node {
    fn response_header(&self) -> ResponseHeader {
        let running = self.running();
        let (term, applied) =
            running.map_or((0, 0), |running| (running.replica.term(), running.replica.applied()));
        ResponseHeader { node: self.local.config.node_id, term, applied: Revision(applied) }
    }

    fn leader(&self) -> Option<NodeId> {
        self.running()?.replica.leader_status.leader()
    }

    fn is_ready(&self) -> bool {
        self.checks().iter().all(|check| check.result.is_ok())
    }

    fn node(&self) -> NodeStatus {
        let usage = process::usage();
        let mut status = NodeStatus {
            id: self.local.config.node_id,
            cluster_id: self.local.cluster_id(),
            role: Role::Outside,
            leader: None,
            term: 0,
            commit: 0,
            applied: 0,
            state_hash: 0,
            state_hashes: Vec::new(),
            version: VERSION,
            checks: self.checks(),
            cpu_seconds: usage.cpu_seconds,
            memory_bytes: usage.memory_bytes,
            certificate_expires_at_ms: self
                .local
                .encryption
                .certificates()
                .map(|it| it.expires_at() * 1_000),
            loading: None,
        };
        match self.running() {
            Some(running) => {
                let version = running.replica.published.load();
                status.role = running.replica.leader_status.role();
                status.leader = running.replica.leader_status.leader();
                status.term = running.replica.term();
                status.commit = running.replica.commit();
                status.applied = version.revision().0;
                status.state_hash = version.catalog.state_hash();
                status.state_hashes = version.catalog.hash_marks().collect();
            }
            None => status.loading = self.loading(),
        }
        status
    }
}

#[async_trait]
impl Monitoring for Node {
    async fn last_heard(
        &self,
        sessions: Vec<SessionId>,
    ) -> Result<Vec<Option<LastHeartbeat>>, Unavailable> {
        let running = self.serving()?;
        let mut heard = Vec::with_capacity(sessions.len());
        // Asks in several calls, so that the leader can do other work between them.
        for some in sessions.chunks(limit!(LAST_HEARD_AT_ONCE)) {
            heard.extend(running.forward.last_heard(some.to_vec()).await?);
        }
        Ok(heard)
    }

    fn metrics(&self, form: Exposition) -> String {
        let source = MetricsSource {
            running: self.running(),
            history_enabled: self.local.config.history.is_some(),
            stalled_subscribers: self.subscribers.stalled(),
            checks: self.checks(),
            traffic: self.traffic.clone(),
            protocols: self.protocols.clone(),
            background: self.background.load(),
            connections: self.connections.len(),
            connections_max: self.local.config.connections_max,
            certificate_expires_at: self.local.encryption.certificates().map(|of| of.expires_at()),
            certificate_alarm_at: self.local.encryption.certificates().and_then(|of| of.alarm_at()),
            counts: self.counts.clone(),
        };
        source.write(form)
    }

    fn self_preservation_settings(&self) -> SelfPreservationSettings {
        self.local.config.self_preservation
    }

    async fn ask_all(&self, query: SubscriberQuery) -> Vec<(NodeId, QueryOutcome)> {
        let Some(it) = self.running() else {
            return vec![(self.local.config.node_id, QueryOutcome::Silent)];
        };
        ask_about_subscribers(&it.replica, &it.status, &self.subscribers, &query).await
    }

    fn apply_time_of(&self, token: &TokenName) -> Duration {
        self.running().map(|it| it.storage.apply_measures.time_of(token)).unwrap_or_default()
    }

    fn samples(&self) -> Vec<Sample> {
        self.running().map(|running| running.samples.all()).unwrap_or_default()
    }

    fn desired_workers(&self, set: &ShardSetName) -> Vec<DesiredWorkers> {
        let running = self.running();
        running.map(|running| running.samples.desired_workers(set)).unwrap_or_default()
    }

    async fn cluster(&self) -> ClusterStatus {
        let cluster_id = self.local.cluster_id();
        let Some(running) = self.running() else {
            return ClusterStatus {
                cluster_id,
                cluster_version: 0,
                leader: None,
                term: 0,
                nodes: Vec::new(),
                alarms: Vec::new(),
                heartbeats_per_second: None,
                voters: 0,
            };
        };
        let responses = running.status.ask_all().await;
        let is_up = |id| {
            let mut responses = responses.iter().filter_map(|(.., response)| response.as_ref());
            responses.any(|leader| leader.followers_up.contains(id))
        };
        let nodes: Vec<_> = responses
            .iter()
            .map(|(id, PeerNode { api, peer, .. }, response)| ClusterNode {
                id: *id,
                api: api.clone(),
                peer: peer.clone(),
                votes: running.replica.votes(*id),
                keeps_up: is_up(id)
                    && response.as_ref().is_some_and(|response| response.is_caught_up),
                response: response.as_ref().map(|response| response.node.clone()),
            })
            .collect();
        let voters = || nodes.iter().filter(|node| node.votes);
        let responded = voters().filter(|node| node.response.is_some()).count();
        let of_datacenters = datacenters_alarm(&responses);
        let responses: Vec<_> =
            responses.into_iter().filter_map(|(.., response)| response).collect();
        let mut alarms =
            Vec::from_iter(running.replica.leader_status.alarm(responded, voters().count()));
        alarms.extend(running.replica.disk.full().majority.map(|full| full.alarm("read-only")));
        alarms.extend(quorum_alarm(&running.replica, &nodes, &responses));
        alarms.extend(reported_alarms(&responses).chain(of_datacenters));
        alarms.extend(running.replica.leader_status.elections.alarm());
        alarms.extend(running.status.state_limits.alarms());
        alarms.extend(unavailable_apps::alarm(responses.iter().map(|it| &it.unavailable_apps)));
        ClusterStatus {
            cluster_id,
            voters: running.replica.wanted_voters(nodes.len()),
            cluster_version: running.replica.published.load().catalog.clock().cluster_version,
            leader: running.replica.leader_status.leader(),
            term: running.replica.term(),
            nodes,
            alarms,
            heartbeats_per_second: responses
                .iter()
                .find_map(|response| response.heartbeats_per_second),
        }
    }
}

/// Returns an alarm if so many nodes are unresponsive or missing that the cluster would lose its
/// majority if one more voter stopped.
fn quorum_alarm(
    replica: &Replica,
    nodes: &[ClusterNode],
    responses: &[StatusResponse],
) -> Option<Alarm> {
    let silent = nodes.iter().filter(|node| node.response.is_none() && replica.needs(node.id));
    let silent = BTreeSet::from_iter(silent.map(|node| node.id));
    let voters = || nodes.iter().filter(|node| node.votes);
    let left = voters().filter(|node| node.response.is_some()).count();
    let is_short = nodes.len() < replica.wanted_voters(nodes.len());
    if left != voters().count() / 2 + 1 || (silent.is_empty() && !is_short) {
        return None;
    }
    let since_ms = responses.iter().flat_map(|response| &response.silent_since_ms);
    let since_ms = since_ms.filter(|(id, _)| silent.contains(id)).map(|(_, ms)| *ms).max();
    let advice = if silent.is_empty() {
        "Add a node with `roster serve --join`".into()
    } else {
        let silent = named(&silent);
        format!(
            "There is no response from {silent}. Start stopped nodes, repair the links to running \
             ones, and remove permanently lost ones with `roster node remove ID`"
        )
    };
    let detail = format!("writes will fail if one more voting node stops or restarts. {advice}");
    Some(Alarm::new("quorum-at-risk", since_ms.unwrap_or_else(wall_ms), detail))
}

/// Returns an alarm if the nodes are configured with different datacenter names.
fn datacenters_alarm(responses: &[(NodeId, PeerNode, Option<StatusResponse>)]) -> Option<Alarm> {
    let all = || responses.iter().filter_map(|(id, _, it)| Some((id, &it.as_ref()?.datacenter)));
    let (_, (newest, since_ms)) = all().max_by_key(|(_, (_, started_ms))| started_ms)?;
    all().find(|(_, (name, _))| name != newest)?;
    let names = Vec::from_iter(all().map(|(id, (name, _))| format!("node {id} has {name}")));
    let detail = format!(
        "{}, so clients and agents see inconsistent names; give all nodes the same --datacenter",
        names.join(", ")
    );
    Some(Alarm::new("datacenters-differ", *since_ms, detail))
}

/// Collects the alarms that the nodes reported when they were asked for their status.
fn reported_alarms(responses: &[StatusResponse]) -> impl Iterator<Item = Alarm> {
    let full_disks = responses.iter().filter_map(|response| response.disk_full.clone());
    let others = responses.iter().flat_map(|response| &response.alarms).cloned();
    let (slow_network, others): (Vec<_>, Vec<_>) =
        others.partition(|alarm| alarm.code == SLOW_NETWORK);
    // Nodes at both ends of a slow link raise this alarm, so only the first one is reported.
    let slow_network = slow_network.into_iter().take(1);
    slow_network.chain(full_disks.map(|full| full.alarm("disk-full"))).chain(others)
}
