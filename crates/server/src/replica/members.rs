//! Raft membership changes, which the leader makes: adding nodes, choosing the voters, transferring
//! its leadership, and removing nodes.

mod errors;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::raft::Precondition;
use openraft::{ChangeMembers, Instant as _};
use roster_api::AUDIT;
use roster_api::registry::{NodeChange, NodeRejection, Unavailable};
use roster_probes::sometimes;
use roster_registry::names::NodeId;
use roster_storage::raft_types::{LogId, PeerNode};
use roster_util::log_limiter::LogLimiter;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::errors::{NoSuccessor, NotAdded};
use super::Replica;
use super::status::Status;
use crate::config::Config;
use crate::disk::identity::Identity;
use crate::leader::named;
use crate::raft::link::Http2;
use crate::raft::peers::{Peers, Purpose};
use crate::raft::rpc::{AddMember, ChangeNode, Probe, StatusResponse, Unchanged, path};
use crate::raft::steering::candidacy::{Candidacy, SILENT_TIMEOUTS};
use crate::raft::voters::{MemberStatus, Members, VoterLimits};
use crate::raft::{Raft, known_leader, leader_becomes};

/// Interval at which the leader checks whether the set of voters must change, for example to
/// replace a lost voter with a standby.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// Timeout for probing a joining node at its advertised address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay between attempts to find the leader.
const RETRY: Duration = Duration::from_millis(20);

/// Maximum number of log entries by which a node may lag behind and still take over the leadership.
const LEADER_LAG_MAX: u64 = 100;

/// Placeholder lag value that makes a member count as far behind. It is used if the member's disk
/// is full, if it needs a snapshot, or if it has not acknowledged any entries to this leader yet.
const UNKNOWN_LAG: u64 = u64::MAX;

/// Time that a leadership transfer may take before the leader tries the next candidate. The leader
/// accepts no writes during a transfer.
const TAKES_OVER_WITHIN: Duration = Duration::from_millis(500);

/// Total timeout for a stopping leader to transfer its leadership, wait until the other nodes know
/// the new leader, and learn the outcome of its pending proposals.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which a stopping leader polls another node to see if it knows the new leader yet.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The smallest number of voters with which the cluster survives the failure of one voter.
const FAULT_TOLERANT: usize = 3;

/// The leader's view of the members, with the id of the newest membership entry in the Raft log.
struct MembershipView {
    members: Members,
    entry: Option<LogId>,
    is_committed: bool,
    /// True during joint consensus, when decisions need majorities of both the old and the new
    /// voters.
    is_joint: bool,
}

impl MembershipView {
    fn is_changing(&self) -> bool {
        self.is_joint || !self.is_committed
    }
}

pub(super) fn voter_limits(config: &Config) -> VoterLimits {
    VoterLimits { lease: config.election_timeout, replace_after: config.replace_voter_after }
}

/// Returns this leader's view of the members. `led_for` is the time since this node became the
/// leader. A member that has never responded is treated as having been silent for that whole time.
fn view_members(raft: &Raft, led_for: Duration) -> MembershipView {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    let voters: BTreeSet<_> = membership.voter_ids().collect();
    let last = metrics.last_log_index.unwrap_or(0);
    let heard = metrics.heartbeat.as_ref();
    let matched = metrics.replication.as_ref();
    let status = |id: &NodeId| {
        let last_response = heard.and_then(|heard| *heard.get(id)?);
        let matched = matched.and_then(|matched| *matched.get(id)?);
        let matched = matched.filter(|entry| Some(*entry) >= metrics.purged);
        let is_self = *id == metrics.id;
        MemberStatus {
            votes: voters.contains(id),
            silent_for: match last_response {
                _ if is_self => Duration::ZERO,
                Some(at) => at.elapsed(),
                None => led_for,
            },
            lag: if is_self {
                0
            } else {
                matched.map_or(UNKNOWN_LAG, |id| last.saturating_sub(id.index))
            },
        }
    };
    MembershipView {
        members: Members {
            leader: metrics.id,
            all: membership.nodes().map(|(id, _)| (*id, status(id))).collect(),
        },
        entry: *metrics.membership_config.log_id(),
        is_joint: membership.get_joint_config().len() > 1,
        is_committed: metrics.membership_config == metrics.committed_membership_config,
    }
}

/// Returns the members that acknowledge this leader and are nearly caught up, including the leader
/// itself. Returns an empty set if this node is not the leader.
pub(super) fn followers_up(replica: &Replica, limits: VoterLimits) -> BTreeSet<NodeId> {
    if !replica.leader_status.is_self() {
        return BTreeSet::new();
    }
    // Allow as much silence as a follower tolerates from its leader, so that one late response does
    // not change the result.
    let lease = limits.lease * SILENT_TIMEOUTS;
    let limits = VoterLimits { lease, ..limits };
    let members = view_members(&replica.raft, Duration::MAX).members;
    members.all.keys().copied().filter(|id| members.is_up(*id, limits)).collect()
}

/// Changes the members, the voters and the leader of the cluster, and drains nodes.
pub struct MemberChanges {
    replica: Arc<Replica>,
    peers: Arc<Peers>,
    status: Arc<Status>,
    candidacy: Arc<Candidacy>,
    cluster_id: String,
    /// The request that this node sends to probe other nodes.
    probe: Probe,
    voter_limits: VoterLimits,
    request_timeout: Duration,
    admissions: AtomicU64,
}

impl MemberChanges {
    pub fn new(
        config: &Config,
        identity: &Identity,
        replica: Arc<Replica>,
        peers: Arc<Peers>,
        status: Arc<Status>,
        candidacy: Arc<Candidacy>,
    ) -> Self {
        let probe = Probe {
            node: config.node_id,
            disk_id: identity.disk_id.clone(),
            list: config.cluster.clone(),
            member: true,
        };
        Self {
            replica,
            peers,
            status,
            candidacy,
            cluster_id: identity.cluster_id().into(),
            probe,
            voter_limits: voter_limits(config),
            request_timeout: config.request_timeout,
            admissions: AtomicU64::new(0),
        }
    }

    /// Returns the number of times that this node, as the leader, has started to add a node to the
    /// cluster.
    pub fn admissions(&self) -> u64 {
        self.admissions.load(Ordering::Relaxed)
    }

    /// Returns this leader's view of the members, like [`view_members`]. A member that has never
    /// responded is treated as having been silent indefinitely.
    fn view_members(&self) -> MembershipView {
        view_members(&self.replica.raft, Duration::MAX)
    }

    /// Changes the membership, but only if `entry` is still the latest membership entry in the log.
    /// If `retain` is true, removed voters remain in the cluster as standbys (non-voting members).
    ///
    /// The change runs in its own task, so that it completes even if the caller is dropped. A
    /// half-done change would leave the cluster in joint consensus, where it needs majorities of
    /// both the old and the new voters.
    async fn change_members(
        &self,
        entry: Option<LogId>,
        change: ChangeMembers<NodeId, PeerNode>,
        retain: bool,
    ) -> Result<(), Unchanged> {
        // Raft would complete the earlier change together with this one. Without `retain`, it would
        // then remove the voters that were meant to become standbys.
        if !retain && self.view_members().is_joint {
            sometimes!("a change of the members met an incomplete one");
            return Err(Unchanged::Overtaken);
        }
        let raft = self.replica.raft.clone();
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: entry };
        let changing = tokio::spawn(async move {
            raft.change_membership_if(change, retain, [unchanged]).await.map(drop)
        });
        Ok(changing.await.map_err(|e| Unchanged::Failed(e.to_string()))??)
    }

    /// Adds a node as a standby (a Raft learner). If the node is already a member but now has a new
    /// data directory, updates the membership with the id of the new directory. If the cluster has
    /// too few voters, the node becomes a voter once it has caught up.
    pub async fn add_member(&self, add: AddMember) -> Result<(), NotAdded> {
        let AddMember { cluster_id, node: id, member: new, cluster_version } = add;
        if cluster_id != self.cluster_id {
            let actual = self.cluster_id.clone();
            return Err(NotAdded::OtherCluster { actual, requested: cluster_id });
        }
        if !self.replica.leader.has_newest_state() {
            return Err(NotAdded::NotLeader);
        }
        let needed = self.replica.published.load().catalog.clock().cluster_version;
        if cluster_version < needed {
            return Err(NotAdded::OldVersion { node: id, cluster_version, needed });
        }
        if id == self.replica.id() {
            return Err(NotAdded::IsLeader);
        }
        if self.replica.members().get(&id) == Some(&new) {
            return Ok(());
        }
        // Verifies the advertised address first: once the node is a member, only an operator can
        // correct a wrong address.
        if !self.is_at_its_address(id, &new).await {
            return Err(NotAdded::Unreachable { node: id, peer: new.peer });
        }
        if let Some(old) = self.replica.members().get(&id) {
            if self.status.is_running(id, old).await {
                let PeerNode { peer, disk_id, .. } = old.clone();
                return Err(NotAdded::Running { node: id, peer, disk_id });
            }
            let term = self.replica.term();
            let applied = self.replica.applied();
            tracing::warn!(
                old_disk_id = %old,
                new_disk_id = %new,
                term,
                revision = applied,
                "node {id} is rejoining with an empty data directory; the cluster will no longer \
                 accept the node with its old directory"
            );
            let view = self.view_members();
            if view.members.all.get(&id).is_some_and(|member| member.votes) {
                let removal = ChangeMembers::RemoveVoters([id].into());
                self.change_members(view.entry, removal, false).await?;
            }
            let view = self.view_members();
            if view.members.all.contains_key(&id) {
                self.change_members(view.entry, ChangeMembers::RemoveNodes([id].into()), false)
                    .await?;
            }
        }
        // Count and log the admission before the change, because the change continues even if the
        // node disconnects and this future is dropped.
        self.admissions.fetch_add(1, Ordering::Relaxed);
        tracing::info!(target: AUDIT, audit = true, "admitting node {id} at {} with disk {}", new.peer, new.disk_id);
        let entry = self.view_members().entry;
        Ok(self.change_members(entry, ChangeMembers::AddNodes([(id, new)].into()), true).await?)
    }

    /// Returns whether the joining node responds at the address in `member`, with the expected node
    /// id and disk id.
    async fn is_at_its_address(&self, id: NodeId, member: &PeerNode) -> bool {
        // Uses a separate connection, because the shared link for this node id must stay connected
        // to the existing member, if there is one.
        let link = self.peers.own_link::<Http2>(id, member.clone());
        let response = link.call_once(path::PROBE, &self.probe, PROBE_TIMEOUT).await;
        response
            .is_ok_and(|response| response.node == id && response.member.disk_id == member.disk_id)
    }

    /// Forwards an operator's request to the leader. The request either removes the given node or
    /// transfers the leadership to it.
    pub async fn change_node(
        &self,
        node: NodeId,
        change: NodeChange,
    ) -> Result<Result<(), NodeRejection>, Unavailable> {
        let request = ChangeNode { node, change };
        let deadline = Instant::now() + self.request_timeout;
        let was_member = self.replica.membership().membership().get_node(&node).is_some();
        let mut may_be_removed = false;
        loop {
            let why = match self.ask_leader_to_change(&request).await {
                // An earlier attempt has removed the node, but its response was lost.
                Ok(Err(NodeRejection::UnknownNode(_))) if may_be_removed => return Ok(Ok(())),
                Ok(changed) => return Ok(changed),
                Err(why) => why,
            };
            if Instant::now() >= deadline {
                return Err(Unavailable::Unknown(why.to_string()));
            }
            may_be_removed = was_member && matches!(request.change, NodeChange::Remove { .. });
            sleep(RETRY).await;
        }
    }

    async fn ask_leader_to_change(
        &self,
        request: &ChangeNode,
    ) -> Result<Result<(), NodeRejection>, Unchanged> {
        let leader = known_leader(&self.replica.raft).ok_or(Unchanged::NoLeader)?;
        if leader == self.replica.id() {
            return self.change_node_as_leader(request).await;
        }
        let link = self.peers.link(&self.replica.raft, leader, Purpose::Status);
        let link = link.ok_or(Unchanged::LeaderRemoved)?;
        let response = link.call(path::CHANGE_NODE, request, self.request_timeout).await;
        response.map_err(|e| Unchanged::Failed(e.to_string())).flatten()
    }

    /// Removes the node named in the request, or transfers the leadership to it. Must run on the
    /// leader. An error explains why the local node cannot make the change right now. The caller
    /// should then retry with the current leader.
    pub async fn change_node_as_leader(
        &self,
        &ChangeNode { node: id, change }: &ChangeNode,
    ) -> Result<Result<(), NodeRejection>, Unchanged> {
        if self.replica.raft.leading_term().is_none() {
            return Err(Unchanged::NotLeader(self.replica.id()));
        }
        let own_id = self.replica.id();
        let responses = self.status.ask_all().await;
        let can_lead = responses.iter().any(|(member, _, response)| {
            *member == id && response.as_ref().is_none_or(|response| response.can_lead)
        });
        let mut view = self.view_members();
        if !view.members.all.contains_key(&id) {
            return Ok(Err(NodeRejection::UnknownNode(id)));
        }
        let able_to_lead: BTreeSet<_> = responses
            .iter()
            .filter(|(.., response)| response.as_ref().is_some_and(|response| response.can_lead))
            .map(|(id, ..)| *id)
            .collect();
        // Update Raft's view of the members with the status responses, which are more recent: a
        // node may have stopped or come back since Raft last heard from it.
        for (member, _, response) in responses {
            view.members.all.entry(member).and_modify(|member| match response {
                Some(response) => {
                    member.silent_for = Duration::ZERO;
                    member.lag = match response.disk_full {
                        // A node with a full disk cannot catch up, so count it as far behind.
                        Some(_) => UNKNOWN_LAG,
                        None => self.lag(member.lag, &response),
                    };
                }
                None => member.silent_for = Duration::MAX,
            });
        }
        if view.is_changing() {
            sometimes!("an operator's request waited for a change of the members");
            return Err(Unchanged::Changing);
        }
        let not_ready = |why: NoSuccessor| NodeRejection::NotReady(why.to_string());
        match change {
            NodeChange::Lead if id == own_id => Ok(Ok(())),
            NodeChange::Lead if !can_lead || !view.members.voters().contains(&id) => {
                Ok(Err(NodeRejection::CannotLead(format!(
                    "node {id} cannot lead: either its disk is full, or it is a standby, or it \
                     is drained, stopping or still catching up, or it has just resigned as the \
                     leader"
                ))))
            }
            NodeChange::Lead => Ok(self.hand_over(Some(id)).await.map_err(not_ready)),
            NodeChange::Remove { shrink } => match self.plan_removal(&view, id, shrink) {
                Err(rejection) => Ok(Err(rejection)),
                // Removing the only voter makes another node the voter. That node must be able to
                // lead, or the cluster is left without a leader.
                Ok(ChangeMembers::ReplaceAllVoters(next))
                    if view.members.voters().len() == 1 && next.is_disjoint(&able_to_lead) =>
                {
                    Ok(Err(NodeRejection::QuorumAtRisk(format!(
                        "{} would be the only voter, but cannot lead: it is drained, stopping or catching up",
                        named(&next)
                    ))))
                }
                Ok(_) if id == own_id && view.members.voters().len() > 1 => {
                    match self.hand_over(None).await {
                        Ok(()) => Err(Unchanged::HandedOver(own_id)),
                        Err(why) => Ok(Err(not_ready(why))),
                    }
                }
                Ok(removal) => {
                    let term = self.replica.term();
                    let applied = self.replica.applied();
                    tracing::warn!(node = id, change = %removal, term, revision = applied, "removing a node");
                    // Fails if the members have changed meanwhile; then the caller tries again.
                    self.change_members(view.entry, removal, false).await.map(Ok)
                }
            },
        }
    }

    /// Returns how many log entries a member is behind the leader. This is normally `raft_lag`, the
    /// value that Raft reports. If that value is [`UNKNOWN_LAG`], the lag is estimated from the
    /// applied index in the member's status `response`.
    fn lag(&self, raft_lag: u64, response: &StatusResponse) -> u64 {
        match raft_lag {
            UNKNOWN_LAG => {
                let last = self.replica.raft.metrics().borrow_watched().last_log_index;
                last.unwrap_or(0).saturating_sub(response.node.applied)
            }
            raft_lag => raft_lag,
        }
    }

    /// Returns the membership change that permanently removes a node. If the node is a voter, a
    /// standby (non-voting member) takes its place. If `shrink` is true, the removal is allowed
    /// even if the remaining voters could not tolerate another failure.
    fn plan_removal(
        &self,
        view: &MembershipView,
        id: NodeId,
        shrink: bool,
    ) -> Result<ChangeMembers<NodeId, PeerNode>, NodeRejection> {
        let voters = view.members.voters();
        let limits = self.voter_limits;
        if !voters.contains(&id) {
            return Ok(ChangeMembers::RemoveNodes([id].into()));
        }
        let next = view.members.voters_without(id, limits);
        if next.is_empty() {
            let why = format!("node {id} is the only voter; add another node first");
            return Err(NodeRejection::QuorumAtRisk(why));
        }
        if next.len() < FAULT_TOLERANT && next.len() < voters.len() && !shrink {
            return Err(NodeRejection::QuorumAtRisk(format!(
                "removing node {id} would leave only {} to vote, so a single node failure would \
                 stop the cluster. Add a node first, or allow the removal with --shrink \
                 (shrink=true in the API)",
                named(&next)
            )));
        }
        if !view.members.is_majority_up(&next, limits) {
            return Err(NodeRejection::QuorumAtRisk(format!(
                "removing node {id} would stop the cluster: too few of the remaining voters ({}) \
                 are running and caught up to form a majority",
                named(&next)
            )));
        }
        Ok(ChangeMembers::ReplaceAllVoters(next))
    }

    /// Drains the given node for maintenance, or puts it back in service. A drained node gives up
    /// its leadership and reports that it is not ready; see [`Self::set_drained`].
    pub async fn drain(
        &self,
        id: NodeId,
        is_drained: bool,
    ) -> Result<Result<(), NodeRejection>, Unavailable> {
        if id == self.replica.id() {
            return Ok(self.set_drained(is_drained).await);
        }
        let Some(link) = self.peers.link(&self.replica.raft, id, Purpose::Status) else {
            return Ok(Err(NodeRejection::UnknownNode(id)));
        };
        // Fetch the node's status first. The response carries the node's clock, which is needed to
        // timestamp the next call.
        self.status.ask(id).await;
        let response = link.call(path::DRAIN, &is_drained, self.request_timeout).await;
        response.map_err(|e| Unavailable::NotReady(e.to_string()))
    }

    /// Drains this node, or ends its drain. A drained node hands over its leadership, stands for
    /// election only as a last resort, and reports that it is not ready. It still votes and stores
    /// all data. A restart also ends the drain.
    ///
    /// Ending a drain also makes the node forget that it has resigned as the leader.
    pub async fn set_drained(&self, is_drained: bool) -> Result<(), NodeRejection> {
        self.candidacy.set_drained(is_drained);
        let term = self.replica.term();
        let applied = self.replica.applied();
        if is_drained {
            tracing::warn!(
                term,
                revision = applied,
                "node drained for maintenance: it gives up leadership and reports that it is not \
                 ready until you run `roster node resume` or restart it"
            );
        } else {
            self.candidacy.resignation.clear();
            tracing::info!(term, revision = applied, "node no longer drained");
        }
        if !is_drained || self.replica.raft.leading_term().is_none() {
            return Ok(());
        }
        self.hand_over(None).await.map_err(|why| {
            self.candidacy.set_drained(false);
            tracing::warn!("drain cancelled, because no other node can take over the leadership");
            NodeRejection::NotReady(format!("no other node can take over the leadership: {why}"))
        })
    }

    /// Transfers the leadership to another voter, trying the most up-to-date voter first. If the
    /// `only` argument specifies a node, no other node is tried. Returns `Ok` once another node has
    /// become the leader, or an error that says why the transfer failed.
    pub async fn hand_over(&self, only: Option<NodeId>) -> Result<(), NoSuccessor> {
        let members = self.view_members().members;
        let own_id = self.replica.id();
        let others = members.all.iter().filter(|(id, _)| only.is_none_or(|only| only == **id));
        let voters = others.filter(|(id, member)| member.votes && **id != own_id);
        let mut candidates: Vec<_> = voters.map(|(id, member)| (member.lag, *id)).collect();
        candidates.sort_unstable();
        let mut why = only.map_or(NoSuccessor::NoVoter, NoSuccessor::Standby);
        for (lag, target) in candidates {
            if self.status.links.lock().is_failing(target) {
                why = NoSuccessor::LinkFailing(target);
                continue;
            }
            let Some(response) = self.status.ask(target).await.filter(|response| response.can_lead)
            else {
                why = NoSuccessor::Unable(target);
                continue;
            };
            if self.lag(lag, &response) > LEADER_LAG_MAX {
                why = NoSuccessor::Behind(target);
                continue;
            }
            let term = self.replica.term();
            let applied = self.replica.applied();
            tracing::info!(to = target, term, revision = applied, "transferring leadership");
            let Replica { raft, leader, .. } = &*self.replica;
            let limit = TAKES_OVER_WITHIN + self.voter_limits.lease;
            leader.transfers.hand_over(raft, self.candidacy.clone(), target, limit).await;
            let another =
                leader_becomes(&self.replica.raft, |leader| leader.is_some_and(|id| id != own_id));
            if timeout(TAKES_OVER_WITHIN, another).await.is_ok() {
                return Ok(());
            }
            why = NoSuccessor::TooSlow(target);
        }
        Err(why)
    }

    /// Transfers leadership before this node stops, so that clients need not wait for an election
    /// timeout.
    pub async fn hand_over_before_stop(&self) {
        self.status.set_stopping();
        if self.replica.raft.leading_term().is_none() {
            return;
        }
        let deadline = Instant::now() + HAND_OVER_TIMEOUT;
        match timeout_at(deadline, self.hand_over(None)).await {
            Err(_) => tracing::warn!(
                "no other node became leader within {HAND_OVER_TIMEOUT:?}; stopping anyway, \
                 which delays writes until the others have elected a leader"
            ),
            Ok(Err(why)) => tracing::info!(
                "stopping as leader, because no other node can take over the leadership: {why}"
            ),
            // Nodes that still consider this node the leader forward requests here, so it stays
            // reachable until they know the new leader. It also waits for its pending proposals,
            // whose outcome it learns from the new leader.
            Ok(Ok(())) => {
                drop(timeout_at(deadline, self.wait_until_others_know_new_leader()).await);
                drop(timeout_at(deadline, self.replica.leader.wait_for_proposals()).await);
            }
        }
    }

    /// Waits until no reachable node considers this node the leader any more.
    async fn wait_until_others_know_new_leader(&self) {
        let id = self.replica.id();
        for other in self.replica.members().into_keys().filter(|other| *other != id) {
            let Some(link) = self.peers.link(&self.replica.raft, other, Purpose::Status) else {
                continue;
            };
            let probe = || link.call(path::PROBE, &self.probe, HAND_OVER_TIMEOUT);
            while probe().await.is_ok_and(|response| response.leader == Some(id)) {
                sleep(LEADER_POLL_INTERVAL).await;
            }
        }
    }

    /// Adjusts the set of voters as needed while this node is the leader, and completes any
    /// membership change that an earlier leader left unfinished. This runs separately from the
    /// maintenance loop, because a membership change blocks until a majority has committed it.
    pub async fn adjust_voters(self: Arc<Self>) {
        let adjust = |term| {
            let this = &self;
            async move {
                let elected = Instant::now();
                let warnings = LogLimiter::default();
                // The last change that failed. A change is logged only on its first attempt.
                let mut failed = None;
                while this.replica.raft.leading_term() == Some(term) {
                    sleep(CHECK_EVERY).await;
                    let view = view_members(&this.replica.raft, elected.elapsed());
                    let Some(change) = this.next_change(&view) else { continue };
                    if failed.take().as_ref() != Some(&change) {
                        let applied = this.replica.applied();
                        if view.is_joint {
                            tracing::info!(
                                term,
                                revision = applied,
                                "completing a membership change"
                            );
                        } else {
                            tracing::info!(%change, term, revision = applied, "changing the voters");
                        }
                    }
                    if let Err(e) = this.change_members(view.entry, change.clone(), true).await {
                        warnings.warn(format!("cannot change the voters yet: {e}"));
                        failed = Some(change);
                    }
                }
            }
        };
        self.replica.raft.in_each_term(adjust).await;
    }

    /// Returns the next change to make to the set of voters, if any.
    fn next_change(&self, view: &MembershipView) -> Option<ChangeMembers<NodeId, PeerNode>> {
        // Wait until the previous change is committed and a majority acknowledges this leader.
        // Without a majority, Raft rejects changes and logs each one as an error.
        if !view.is_committed || !self.replica.leader_status.is_self() {
            return None;
        }
        if view.is_joint {
            return Some(ChangeMembers::AddVoterIds(BTreeSet::new()));
        }
        if !self.replica.leader.has_newest_state() {
            return None;
        }
        let wanted = self.replica.wanted_voters(view.members.all.len());
        let next = view.members.next_voters(wanted, self.voter_limits)?;
        Some(ChangeMembers::ReplaceAllVoters(next))
    }
}
