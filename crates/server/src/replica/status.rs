//! Status requests and responses between the members of a cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use roster_api::registry::{Alarm, ClusterNodeResponse};
use roster_api::subscribers::SubscriberQuery;
use roster_api::traffic::Traffic;
use roster_registry::binary::Binary;
use roster_registry::names::NodeId;
use roster_storage::raft_types::PeerNode;
use roster_world::wall_ms;
use tokio::time::Instant;

use super::clock_skew::ClockSkew;
use super::limit_alarms::LimitAlarms;
use super::links::Links;
use super::members::{followers_up, voter_limits};
use super::round_trips::RoundTrips;
use super::unavailable_apps::UnavailableApps;
use super::{CAUGHT_UP_WITHIN, Replica};
use crate::VERSION;
use crate::disk::identity::{FormerCluster, SET_ASIDE_DIR};
use crate::disk::space::Full;
use crate::leader::heartbeat_alarm::HeartbeatAlarm;
use crate::leases::Leases;
use crate::raft::known_leader;
use crate::raft::local_node::LocalNode;
use crate::raft::peers::{Peers, Purpose};
use crate::raft::rpc::{RELAYS_SINCE, RelayQuery, StatusResponse, SubscribersResponse, path};
use crate::raft::steering::candidacy::Candidacy;
use crate::raft::steering::timing::fault_lasts_after;
use crate::raft::voters::VoterLimits;
use crate::tls::Certificates;

/// Timeout for a status request to another node.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// How long queries for a node's subscribers go through the leader after a direct one has failed.
const RELAYED_FOR: Duration = Duration::from_secs(10);

/// How long the `disk-healed` alarm lasts before it clears automatically. An operator can clear the
/// alarm earlier by deleting the damaged files that the node moved aside, but that may be
/// impossible in a container.
const HEALED_ALARM_LASTS: Duration = Duration::from_hours(7 * 24);

/// Reports this node's status, and asks the other members for theirs.
pub struct Status {
    replica: Arc<Replica>,
    peers: Arc<Peers>,
    candidacy: Arc<Candidacy>,
    leases: Arc<Leases>,
    pub heartbeat_alarm: HeartbeatAlarm,
    /// This node's TLS certificates; `None` without `--certs`.
    certificates: Option<Arc<Certificates>>,
    /// Counters of client requests.
    traffic: Traffic,
    round_trips: RoundTrips,
    /// The state of the links to the other members. Empty unless this node is the leader.
    pub links: Mutex<Links>,
    /// When a direct query for the subscribers of each node last failed.
    unreached: Mutex<BTreeMap<NodeId, Instant>>,
    pub clock_skew: ClockSkew,
    pub unavailable_apps: UnavailableApps,
    /// The limits of the replicated state. Each node knows them, so their alarms are not passed on.
    pub state_limits: LimitAlarms,
    pub node_limits: LimitAlarms,
    voter_limits: VoterLimits,
    datacenter: (String, u64),
    /// Set if this node has recovered from a damaged disk. Holds the time and reason of the
    /// recovery, and the directory to which the old files were moved.
    healed: Option<(FormerCluster, PathBuf)>,
    stopping: AtomicBool,
}

impl Status {
    pub fn new(
        node: &LocalNode,
        traffic: Traffic,
        replica: Arc<Replica>,
        peers: Arc<Peers>,
        candidacy: Arc<Candidacy>,
        leases: Arc<Leases>,
    ) -> Self {
        let report_after = fault_lasts_after(node.config.election_timeout);
        Self {
            replica,
            peers,
            candidacy,
            leases,
            heartbeat_alarm: HeartbeatAlarm::new(node.config.max_heartbeats_per_second),
            certificates: node.encryption.certificates().cloned(),
            traffic,
            round_trips: RoundTrips::new(node.config.node_id, node.config.election_timeout),
            links: Mutex::new(Links::new(node.config.node_id, report_after)),
            unreached: Mutex::default(),
            clock_skew: ClockSkew::new(node.config.node_id),
            unavailable_apps: UnavailableApps::default(),
            state_limits: LimitAlarms::default(),
            node_limits: LimitAlarms::default(),
            voter_limits: voter_limits(&node.config),
            datacenter: (node.config.datacenter.clone(), wall_ms()),
            healed: node.identity().returns_to.zip(Some(node.data.path().join(SET_ASIDE_DIR))),
            stopping: AtomicBool::new(false),
        }
    }

    /// Records that this node is shutting down. From then on, it declines to take over the
    /// leadership.
    pub fn set_stopping(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// Returns whether the member responds at its address, and reports the same disk id as is
    /// recorded for it in the Raft membership.
    pub(super) async fn is_running(&self, id: NodeId, member: &PeerNode) -> bool {
        let link = self.peers.link_to(id, member.clone(), Purpose::Status);
        link.call(path::STATUS, &(), STATUS_TIMEOUT).await.is_ok()
    }

    pub fn respond(&self) -> StatusResponse {
        // Measure the free space again, because a leader whose disk has become full uses this
        // response to choose the next leader.
        self.replica.disk.measure();
        let disk_full = self.replica.disk.full().own;
        let link_alarms = self.links.lock().alarms();
        let mut followers_up = followers_up(&self.replica, self.voter_limits);
        followers_up.retain(|id| !link_alarms.contains_key(id));
        StatusResponse {
            node: self.own_response(),
            can_lead: disk_full.is_none()
                && self.replica.commit().saturating_sub(self.replica.applied()) <= CAUGHT_UP_WITHIN
                && !self.candidacy.is_last_resort()
                && !self.stopping.load(Ordering::Relaxed),
            is_caught_up: disk_full.is_none() && self.replica.caught_up().is_ok(),
            followers_up,
            silent_since_ms: self.silent_voters().unwrap_or_default(),
            disk_full,
            heartbeats_per_second: self
                .replica
                .leader_status
                .is_self()
                .then(|| self.leases.heartbeats_per_second()),
            alarms: link_alarms.into_values().chain(self.own_alarms()).collect(),
            elections: self.replica.leader_status.elections.ages(),
            datacenter: self.datacenter.clone(),
            wall_ms: wall_ms(),
            unavailable_apps: self.unavailable_apps.report(),
        }
    }

    /// Raises or clears the alarm for too many heartbeats.
    pub fn check_heartbeat_rate(&self) {
        self.heartbeat_alarm.record(self.leases.heartbeats_per_second());
    }

    /// Returns the alarms that only this node can detect. A full disk is reported separately.
    fn own_alarms(&self) -> Vec<Alarm> {
        let mut alarms = Vec::from_iter(self.candidacy.resignation.alarm());
        alarms.extend(self.round_trips.alarm());
        alarms.extend(self.clock_skew.alarms());
        alarms.extend(self.heartbeat_alarm.alarm().into_iter().chain(self.healed_alarm()));
        for (since_ms, detail) in self.leases.shared_ids.describe(self.leases.clock.now()) {
            alarms.push(Alarm::new("shared-id", since_ms, detail));
        }
        alarms.extend(self.traffic.quota_alarm(self.replica.id()));
        alarms.extend(self.node_limits.alarms());
        alarms.extend(self.certificates.iter().flat_map(|it| it.alarms(self.replica.id())));
        alarms
    }

    /// Returns the `disk-healed` alarm if this node has recently recovered from a damaged disk and
    /// an operator has not yet deleted the old files.
    pub fn healed_alarm(&self) -> Option<Alarm> {
        let (FormerCluster { left_at_ms, problem, .. }, dir) = self.healed.as_ref()?;
        let ago = Duration::from_millis(wall_ms().saturating_sub(*left_at_ms));
        (ago < HEALED_ALARM_LASTS && dir.exists()).then(|| {
            let detail = format!(
                "node {} has rebuilt its data from the other nodes, because {problem}. Its disk \
                 may be failing: check it, then delete {} to clear this alarm",
                self.replica.id(),
                dir.display()
            );
            Alarm::new("disk-healed", *left_at_ms, detail)
        })
    }

    /// Returns the members that did not respond to the leader's last status request, each with the
    /// time at which it went silent, in milliseconds since 1970.
    pub fn silent_members(&self) -> BTreeMap<NodeId, u64> {
        self.round_trips.silent_since_ms()
    }

    /// Returns the voters that are not responding, each with the time at which it went silent. If
    /// the cluster has too few voters, unresponsive non-voting members are included too. Returns
    /// `None` unless this node is the leader.
    pub fn silent_voters(&self) -> Option<BTreeMap<NodeId, u64>> {
        let mut silent = self.silent_members();
        silent.retain(|id, _| self.replica.needs(*id));
        self.replica.leader_status.is_self().then_some(silent)
    }

    fn own_response(&self) -> ClusterNodeResponse {
        let version = self.replica.published.load();
        ClusterNodeResponse {
            role: self.replica.leader_status.role(),
            commit: self.replica.commit(),
            applied: version.revision().0,
            state_hash: version.catalog.state_hash(),
            version: VERSION.into(),
            cluster_version: Binary::this().cluster_version,
            is_drained: self.candidacy.is_drained(),
            backup_served_at_ms: self.traffic.backup_served_at_ms(),
        }
    }

    /// Requests the status of all members concurrently. The status is `None` for a member that does
    /// not respond.
    pub async fn ask_all(&self) -> Vec<(NodeId, PeerNode, Option<StatusResponse>)> {
        let requests = self.replica.members().into_iter().map(|(id, member)| async move {
            let response = self.ask(id).await;
            (id, member, response)
        });
        join_all(requests).await
    }

    pub async fn ask(&self, id: NodeId) -> Option<StatusResponse> {
        if id == self.replica.id() {
            return Some(self.respond());
        }
        let link = self.peers.link(&self.replica.raft, id, Purpose::Status)?;
        link.connect().await.ok()?;
        let sent_at = Instant::now();
        let response: StatusResponse = link.call(path::STATUS, &(), STATUS_TIMEOUT).await.ok()?;
        self.round_trips.record(id, sent_at.elapsed());
        self.peers.timing().set_round_trip(self.round_trips.longest());
        self.clock_skew.record(id, response.wall_ms, sent_at.elapsed());
        for (term, ago) in &response.elections {
            self.replica.leader_status.elections.record(*term, *ago);
        }
        Some(response)
    }

    /// Queries another member about its subscribers. Returns `None` if the member does not respond.
    ///
    /// A member keeps serving subscribers as long as it is in contact with the leader, even if this
    /// node cannot reach it. So after a direct query has failed, the next ones go through the leader.
    pub async fn ask_subscribers(
        &self,
        id: NodeId,
        query: &SubscriberQuery,
    ) -> Option<SubscribersResponse> {
        let Some(leader) = self.relay_for(id) else {
            let response = self.ask_subscribers_directly(id, query).await;
            if response.is_none() {
                self.unreached.lock().insert(id, Instant::now());
            }
            return response;
        };
        let link = self.peers.link(&self.replica.raft, leader, Purpose::Relays)?;
        let request = RelayQuery { node: id, query: query.clone() };
        let response = link.call(path::RELAY, &request, STATUS_TIMEOUT).await.ok().flatten();
        if response.is_none() {
            self.unreached.lock().remove(&id);
        }
        response
    }

    pub async fn ask_subscribers_directly(
        &self,
        id: NodeId,
        query: &SubscriberQuery,
    ) -> Option<SubscribersResponse> {
        let link = self.peers.link(&self.replica.raft, id, Purpose::Subscribers)?;
        link.call(path::SUBSCRIBERS, query, STATUS_TIMEOUT).await.ok()
    }

    /// Returns the leader, if queries for the subscribers of node `id` should go through it.
    fn relay_for(&self, id: NodeId) -> Option<NodeId> {
        self.unreached.lock().get(&id).filter(|at| at.elapsed() < RELAYED_FOR)?;
        let cluster_version = self.replica.published.load().catalog.clock().cluster_version;
        let leader = known_leader(&self.replica.raft).filter(|_| cluster_version >= RELAYS_SINCE);
        leader.filter(|leader| ![id, self.replica.id()].contains(leader))
    }

    /// Checks whether so many nodes have full disks that no majority can store new log entries. If
    /// so, returns a description of the problem. This runs on the leader, which passes the result
    /// to the other nodes when they check in.
    pub async fn find_full_majority(&self) -> Option<Full> {
        let responses = self.ask_all().await;
        for (id, _, response) in &responses {
            self.round_trips.record_response(*id, response.is_some());
        }
        let responses = responses.into_iter();
        let full =
            self.replica.disk.find_full_nodes(responses.map(|(id, _, response)| {
                (id, response.map(|response| response.disk_full.is_some()))
            }));
        let why = self.replica.leader.blocked_by(&full)?;
        let since_ms =
            self.replica.disk.full().majority.map_or_else(wall_ms, |earlier| earlier.since_ms);
        Some(Full { since_ms, why })
    }
}
