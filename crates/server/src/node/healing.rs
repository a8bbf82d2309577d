//! Recovery of a node whose disk may have lost data that the node has acknowledged (invariant S18).
//!
//! In the first case, the disk has certainly lost data and is called **unfit**. Either a file is
//! damaged, or the other nodes know that the disk once held newer data. The node does not
//! participate in Raft with this disk. If the other nodes have no leader, the node stops.
//! Otherwise, it moves its files aside and rejoins with a new disk id (the random id of its data
//! directory). It is a non-voter until it has caught up.
//!
//! In the second case, the end of the log was lost through an incomplete write or damage. Such a
//! log is called **unverified** (see [`LogStore::is_unverified`]). A power failure can cause this
//! on all nodes at the same time, so the node keeps its files. The node waits until it learns of a
//! log that contains all committed entries: either a leader's log, or the most up-to-date log among
//! all voters. When it votes, the node then compares candidates against that log instead of its
//! own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::raft::VoteRequest;
use roster_probes::sometimes;
use roster_registry::names::NodeId;
use roster_storage::disk::LogStore;
use roster_storage::raft_types::{PeerNode, Vote};
use roster_util::log_limiter::LogLimiter;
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

/// Base time that a node with a damaged or outdated disk waits for the other nodes to elect a
/// leader. The total wait is this duration plus [`ELECTION_TIMEOUTS`] election timeouts.
const WAITS_FOR_LEADER: Duration = Duration::from_secs(5);
const ELECTION_TIMEOUTS: u32 = 12;

type Members = BTreeMap<NodeId, PeerNode>;

/// The responses of this cluster's members to one round of probes.
struct Responses {
    sent_at: Instant,
    all: BTreeMap<NodeId, ProbeResponse>,
}

impl Responses {
    /// Returns the probe response from a leader that has a majority without this node.
    ///
    /// `silent_since` is the time at which this node stopped responding to leaders. If a majority
    /// has acknowledged a leader since then, this node cannot have been part of that majority.
    fn leader(&self, silent_since: Instant) -> Option<&ProbeResponse> {
        let silent_for = self.sent_at.saturating_duration_since(silent_since);
        self.all.values().find(|response| response.acked_ago.is_some_and(|ago| ago < silent_for))
    }
}

/// Moves damaged or outdated data files aside, so that on its next start the node rejoins the
/// cluster with a new disk id. Raft must not be running.
///
/// `loaded` is the cluster membership stored on this node, if it could be loaded. `problem`
/// describes what is wrong with the disk.
///
/// # Errors
/// Returns [`StartError::Unfit`] unless the other nodes have a leader and form a majority by
/// themselves. Returns [`StartError::Removed`] if this node is no longer a member. In both cases
/// the files are left in place.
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
                let why = format!(
                    "{problem}. In addition, the cluster has removed this node or changed its address"
                );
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
                "{problem}. This node is healing itself: it has moved its files to {}, in place \
                 of any that it set aside before, and will rejoin with an empty disk, fetch the data from the other nodes, and vote once it \
                 has caught up. Check the disk, then delete the moved files",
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

/// Returns the members that this node knows from its settings and identity file, without loading
/// its state.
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
    let sent_at = Instant::now();
    let others = members.iter().filter(|(id, _)| **id != identity.node_id);
    let responses = join_all(others.map(|(id, member)| probe_member(node, *id, member))).await;
    let is_member =
        |response: &ProbeResponse| response.cluster_id.as_deref() == Some(identity.cluster_id());
    let all =
        responses.into_iter().flatten().filter(is_member).map(|response| (response.node, response));
    Responses { sent_at, all: all.collect() }
}

/// Returns whether this node appears in the leader's membership with its current address.
fn knows_address(leader: &ProbeResponse, node: &LocalNode) -> bool {
    let member = leader.members.get(&node.config.node_id);
    member.is_some_and(|member| member.peer == node.config.advertise_peer)
}

/// Handles a Raft log that may have lost its last entries. Waits until the other nodes have
/// reported which entries may be missing. From then on, this node votes as if its log contained
/// those entries. The node must not respond to any Raft call until this function returns.
pub async fn verify_log(
    node: &LocalNode,
    replica: &Replica,
    candidacy: &Candidacy,
) -> Result<(), StartError> {
    let node_id = node.config.node_id;
    let membership = replica.membership();
    let own_index = membership.log_id().map_or(0, |id| id.index);
    let mut members = listed_members(node);
    members.extend(replica.members());
    let mut needed = BTreeSet::from_iter(replica.other_voters());
    let complete_log = loop {
        let responses = probe_all(node, &members).await;
        let leader = responses.leader(node.timing.started());
        if let Some(end) = leader.and_then(|leader| leader.log_end) {
            sometimes!("a leader verified an unverified log");
            break end;
        }
        // The lost part of the log may have added voters.
        for newer in responses.all.values().filter(|response| response.members_at > own_index) {
            needed.extend(newer.voters.iter().filter(|id| **id != node_id));
            members.extend(newer.members.clone());
        }
        let end_of = |id: &NodeId| responses.all.get(id)?.log_end;
        if let Some(ends) = needed.iter().map(end_of).collect::<Option<Vec<_>>>() {
            let ends = || ends.iter().copied().chain([LogEnd::of(&replica.raft)]);
            // A vote for itself in a new term stands in for any vote that this node has forgotten.
            let term = ends().map(|end| end.vote.leader_id.term).max().unwrap_or(0) + 1;
            let last = ends().filter_map(|end| end.last).max();
            sometimes!("the logs of all voters verified an unverified log");
            break LogEnd { vote: Vote::new(term, node_id), last };
        }
        node.report_rejected(format!(
            "the end of this node's Raft log was lost, and may have contained acknowledged \
             writes. This node does not vote until the other nodes elect a leader, or until it \
             gets a response from {}. Start the nodes that have not responded. If their disks \
             are lost, {RESTORE_ADVICE}",
            named(&needed.iter().copied().filter(|id| end_of(id).is_none()).collect())
        ));
        sleep(PROBE_EVERY).await;
    };
    candidacy.require_log(complete_log.last);
    // Adopt that vote, unless this node has a later one, so that no earlier leader is accepted.
    let request =
        VoteRequest::new(complete_log.vote, complete_log.last.max(LogEnd::of(&replica.raft).last));
    replica.raft.vote(request).await.map_err(|e| StartError::Raft(e.to_string()))?;
    Ok(())
}

/// Runs the periodic disk and membership checks until the node stops.
///
/// After a crash, the Raft log may be missing entries. Once the node has caught up again, this task
/// records that the log is complete. The task also saves new members and addresses to disk,
/// where [`heal`] can find them.
///
/// While there is no leader, the task also probes the other members. The responses reveal whether
/// this node was removed or its disk was replaced. If another member has lost its data, the probes
/// also prevent that member from creating a new cluster.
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
                tracing::warn!(%error, "cannot mark the recovered Raft log as verified; retrying");
            }
            is_unverified = !matches!(ended, Ok(Ok(())));
        }
        let members = replica.members();
        let listed = listed_members(&node);
        let is_listed =
            |(id, member): (_, &PeerNode)| listed.get(id).is_some_and(|it| it.peer == member.peer);
        if !members.iter().all(is_listed)
            && let Err(error) = node.record_members(addresses(&members))
        {
            warnings
                .warn(format!("cannot record the members of the cluster; trying again: {error}"));
        }
        if replica.leader_status.leader().is_none() {
            let has_state = !members.is_empty();
            let members = if has_state { members } else { listed };
            let responses = probe_all(&node, &members).await;
            // A node normally learns of its removal when a member rejects its calls. But a node
            // without state knows no member to call.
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

/// Returns whether this node was removed from the cluster. This is true if a peer reports a
/// committed membership that does not include this node. Memberships from before this node joined
/// are ignored.
fn is_removed(node: &LocalNode, responses: &Responses) -> bool {
    let joined_at = node.identity().cluster.map_or(u64::MAX, |cluster| cluster.joined_at);
    let mut committed = responses.all.values().filter(|response| response.are_members_committed);
    committed.any(|it| it.members_at > joined_at && !it.members.contains_key(&node.config.node_id))
}

/// Returns an error message if this node's disk has been replaced, meaning that the leader has a
/// newer disk id on record for this node's address.
fn replacement(node: &LocalNode, responses: &Responses) -> Option<String> {
    let leader = responses.leader(node.timing.started()).filter(|it| knows_address(it, node))?;
    let identity = node.identity();
    let listed_disk = &leader.members.get(&identity.node_id)?.disk_id;
    let is_later = leader.members_at > identity.cluster?.joined_at;
    (is_later && *listed_disk != identity.disk_id).then(|| {
        format!(
            "this node's disk {} is outdated: disk {listed_disk} has replaced it",
            identity.disk_id
        )
    })
}
