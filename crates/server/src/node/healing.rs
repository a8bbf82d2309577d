//! A node whose disk may lack something that the node has acknowledged (invariant S18).
//!
//! - The disk is **unfit** if it certainly does: a file is damaged, or the cluster knows a later
//!   state of the disk. The node takes no part with it. If the others have a leader, the node sets
//!   its files aside and returns as a new disk, which has no vote until it has caught up. Otherwise
//!   it stops.
//! - The log is **in doubt** if it lost an end that may be an incomplete write or damage, see
//!   [`LogStore::is_unverified`]. A power failure can do that to all nodes at
//!   once. So the node only waits until it knows a log that has all committed entries: that of a
//!   leader, or the best one of all voters. It then votes as if that log were its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::raft::VoteRequest;
use roster_api::log_limiter::LogLimiter;
use roster_probes::sometimes;
use roster_registry::names::NodeId;
use roster_storage::disk::LogStore;
use roster_storage::raft_types::{PeerNode, Vote};
use roster_world::wall_ms;
use tokio::time::{Instant, sleep};

use super::start_error::StartError;
use crate::config::ClusterList;
use crate::disk::identity::{FormerCluster, Identity};
use crate::leader::named;
use crate::raft::bootstrap::{RESTORE_ADVICE, probe_member};
use crate::raft::local_node::LocalNode;
use crate::raft::removal::Dismissal;
use crate::raft::rpc::{LogEnd, ProbeResponse};
use crate::raft::steering::candidacy::Candidacy;
use crate::replica::Replica;

/// Interval at which a node without a leader probes the other members. It must be well below
/// [`crate::raft::bootstrap::LISTENS_FOR`].
const PROBE_EVERY: Duration = Duration::from_millis(250);

/// Time for which a node with an unfit disk waits for a leader, which the others may have to elect
/// first: this long, plus [`ELECTION_TIMEOUTS`] election timeouts.
const WAITS_FOR_LEADER: Duration = Duration::from_secs(5);
const ELECTION_TIMEOUTS: u32 = 12;

type Members = BTreeMap<NodeId, PeerNode>;

/// The responses of this cluster's members to one round of probes.
struct Responses {
    asked: Instant,
    all: BTreeMap<NodeId, ProbeResponse>,
}

impl Responses {
    /// Returns the response of a leader that has a majority without this node: one that has
    /// acknowledged the leader after `silent_since`, when this node had stopped doing so.
    fn leader(&self, silent_since: Instant) -> Option<&ProbeResponse> {
        let silent_for = self.asked.saturating_duration_since(silent_since);
        self.all.values().find(|response| response.acked_ago.is_some_and(|ago| ago < silent_for))
    }
}

/// Sets the files of an unfit disk aside, so that the node's next start is that of a new disk which
/// replaces the old one. `loaded` has the members of its state, if it could load that. `problem`
/// says what is wrong with the disk. Raft must not run.
///
/// # Errors
/// [`StartError::Unfit`] if no leader has a majority without this node, and
/// [`StartError::Removed`] if the node is no member any more. The files are then left where they are.
pub async fn heal(node: &LocalNode, loaded: Members, problem: String) -> Result<(), StartError> {
    let config = &node.config;
    let mut members = listed_members(node);
    members.extend(loaded);
    let silent_since = Instant::now();
    let deadline = silent_since + WAITS_FOR_LEADER + config.election_timeout * ELECTION_TIMEOUTS;
    while members.keys().any(|id| *id != config.node_id) && Instant::now() < deadline {
        let responses = probe_all(node, &members).await;
        if let Some(leader) = responses.leader(silent_since) {
            if !knows_address(leader, node) {
                let why = format!("{problem}. And the cluster has removed or moved this node");
                let joins =
                    !config.join.is_empty() && !leader.members.contains_key(&config.node_id);
                return Err(StartError::Removed { why, joins });
            }
            let id = node.identity().cluster_id().to_owned();
            let members = addresses(&leader.members);
            let left_at_ms = wall_ms();
            let former = FormerCluster { id, members, left_at_ms, problem: problem.clone() };
            sometimes!("a node set its damaged disk aside");
            node.record_unfit(&problem)?;
            let dir = node.data.set_aside(&node.identity(), former)?;
            tracing::warn!(
                "{problem}. This node heals itself: it has moved its files to {}, and returns as a \
                 new disk, which gets the data from the others and votes once it has caught up. \
                 Check the disk; the files can then be deleted",
                dir.display()
            );
            return Ok(());
        }
        members.extend(responses.all.into_values().flat_map(|response| response.members));
        sleep(PROBE_EVERY).await;
    }
    sometimes!("a node with a damaged disk found no leader");
    Err(StartError::Unfit(problem))
}

/// Returns the nodes that this node knows without its state.
fn listed_members(node: &LocalNode) -> Members {
    let Identity { cluster, later_members, .. } = node.identity();
    let lists = [cluster.map(|it| it.made_from), Some(node.cluster_list()), later_members];
    let listed = lists.into_iter().flatten().flat_map(|list| list.0);
    listed.map(|(id, peer)| (id, PeerNode { peer, ..PeerNode::default() })).collect()
}

fn addresses(members: &Members) -> ClusterList {
    ClusterList(members.iter().map(|(id, member)| (*id, member.peer.clone())).collect())
}

/// Probes the other members, and returns the responses of those that belong to this node's cluster.
async fn probe_all(node: &LocalNode, members: &Members) -> Responses {
    let identity = node.identity();
    let asked = Instant::now();
    let others = members.iter().filter(|(id, _)| **id != identity.node_id);
    let responses = join_all(others.map(|(id, member)| probe_member(node, *id, member))).await;
    let is_member =
        |response: &ProbeResponse| response.cluster_id.as_deref() == Some(identity.cluster_id());
    let all =
        responses.into_iter().flatten().filter(is_member).map(|response| (response.node, response));
    Responses { asked, all: all.collect() }
}

/// Returns whether the leader has this node as a member, and at its present address.
fn knows_address(leader: &ProbeResponse, node: &LocalNode) -> bool {
    let known = leader.members.get(&node.config.node_id);
    known.is_some_and(|known| known.peer == node.config.advertise_peer)
}

/// Waits until a node whose log is in doubt knows what it may have lost, and restricts its votes
/// accordingly. Until this returns, the node must answer no call of Raft.
pub async fn verify_log(
    node: &LocalNode,
    replica: &Replica,
    candidacy: &Candidacy,
) -> Result<(), StartError> {
    let own = node.config.node_id;
    let membership = replica.membership();
    let own_index = membership.log_id().map_or(0, |id| id.index);
    let mut members = listed_members(node);
    members.extend(replica.members());
    let mut needed = BTreeSet::from_iter(replica.other_voters());
    let known = loop {
        let responses = probe_all(node, &members).await;
        let leader = responses.leader(node.timing.started());
        if let Some(end) = leader.and_then(|leader| leader.log_end) {
            sometimes!("a leader ended the doubt about a log");
            break end;
        }
        // The lost part of the log may have had new voters.
        for newer in responses.all.values().filter(|response| response.members_at > own_index) {
            needed.extend(newer.voters.iter().filter(|id| **id != own));
            members.extend(newer.members.clone());
        }
        let end_of = |id: &NodeId| responses.all.get(id)?.log_end;
        if let Some(ends) = needed.iter().map(end_of).collect::<Option<Vec<_>>>() {
            let ends = || ends.iter().copied().chain([LogEnd::of(&replica.raft)]);
            // A vote for itself in a new term stands in for any vote that this node has forgotten.
            let term = ends().map(|end| end.vote.leader_id.term).max().unwrap_or(0) + 1;
            let last = ends().filter_map(|end| end.last).max();
            sometimes!("the logs of all voters ended the doubt about a log");
            break LogEnd { vote: Vote::new(term, own), last };
        }
        node.report_rejected(format!(
            "the end of this node's Raft log was lost, and may have had acknowledged writes. So the \
             node does not vote until the others have a leader, or until it has heard from {}. Start \
             them. If their disks are lost, {RESTORE_ADVICE}",
            named(&needed.iter().copied().filter(|id| end_of(id).is_none()).collect())
        ));
        sleep(PROBE_EVERY).await;
    };
    candidacy.require_log(known.last);
    // Takes that vote, unless this node has a later one, so that no earlier leader is accepted.
    let request = VoteRequest::new(known.vote, known.last.max(LogEnd::of(&replica.raft).last));
    replica.raft.vote(request).await.map_err(|e| StartError::Raft(e.to_string()))?;
    Ok(())
}

/// Ends the doubt about this node's log once the log has caught up, and records new members for
/// [`heal`]. And while the node has no leader, probes the other members: that shows whether it was
/// removed or its disk was replaced meanwhile, and keeps members with emptied disks from creating a
/// new cluster. Runs until the node stops.
pub async fn watch_disk(
    node: Arc<LocalNode>,
    replica: Arc<Replica>,
    candidacy: Arc<Candidacy>,
    log: LogStore,
) {
    let mut is_unverified = log.is_unverified();
    let warnings = LogLimiter::default();
    loop {
        if is_unverified && candidacy.has_required_log() {
            let log = log.clone();
            let ended = roster_world::blocking(move || log.mark_verified()).await;
            if let Ok(Err(error)) = &ended {
                tracing::warn!(%error, "cannot record that the log is complete; trying again");
            }
            is_unverified = !matches!(ended, Ok(Ok(())));
        }
        let members = replica.members();
        let listed = listed_members(&node);
        if members.keys().any(|id| !listed.contains_key(id))
            && let Err(error) = node.record_members(addresses(&members))
        {
            warnings
                .warn(format!("cannot record the members of the cluster; trying again: {error}"));
        }
        if replica.leader_status.leader().is_none() {
            let has_state = !members.is_empty();
            let members = if has_state { members } else { listed };
            let responses = probe_all(&node, &members).await;
            // Other nodes learn of their removal when a member rejects their calls. One without
            // the state knows no member to call.
            if !has_state && is_removed(&node, &responses) {
                sometimes!("a node was removed before it had the state");
                let why = format!("node {} was removed from the cluster", node.config.node_id);
                node.removal.report(Dismissal::Removed(why));
            }
            if let Some(problem) = replacement(&node, &responses) {
                node.removal.report(Dismissal::Outdated(problem));
            }
        }
        sleep(PROBE_EVERY).await;
    }
}

/// Returns whether a membership without this node was committed after it joined.
fn is_removed(node: &LocalNode, responses: &Responses) -> bool {
    let joined_at = node.identity().cluster.map_or(u64::MAX, |cluster| cluster.joined_at);
    let mut committed = responses.all.values().filter(|response| response.are_members_committed);
    committed.any(|it| it.members_at > joined_at && !it.members.contains_key(&node.config.node_id))
}

/// Returns a description if the leader knows a later disk at this node's address.
fn replacement(node: &LocalNode, responses: &Responses) -> Option<String> {
    let leader = responses.leader(node.timing.started()).filter(|it| knows_address(it, node))?;
    let identity = node.identity();
    let known = &leader.members.get(&identity.node_id)?.disk_id;
    let is_later = leader.members_at > identity.cluster?.joined_at;
    (is_later && *known != identity.disk_id).then(|| {
        format!("this node's disk {} is outdated: disk {known} has replaced it", identity.disk_id)
    })
}
