//! Creates a cluster or joins an existing one.
//!
//! A node that belongs to a cluster according to its identity file just starts. A new node probes
//! all nodes of its `--cluster` list:
//!
//! - None belongs to a cluster: once *all* have answered, the node with the lowest id creates the
//!   cluster. It writes a new cluster id to its own identity, sends it to the others, which write
//!   it too, and then writes the state with which the cluster begins. The others get this state
//!   from Raft, as a snapshot. If the creating node crashes in between, it continues with the same
//!   cluster id. No cluster is created if a node that is not on the list calls one of them as a
//!   member: their disks were emptied, but their cluster lives on.
//! - Some belong to a cluster that has this node with this disk as a member: it joins.
//! - Some belong to a cluster that has this node id with *another* disk: this disk was emptied. The
//!   node does not join, since it may have lost a vote (invariant S14), and says so until an
//!   operator confirms with `--replace-disk` that the old disk is gone for good. Then it asks the
//!   leader to remove the old member and to add this one, first as a non-voter. A node that has
//!   set an unfit disk aside by itself needs no confirmation.
//!
//! A node that is started with `--join` never creates a cluster. It asks the nodes at these
//! addresses for the members of their cluster, and then asks the leader to add it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use roster_probes::sometimes;
use roster_registry::binary::Binary;
use roster_registry::names::{NodeId, Revision};
use roster_storage::disk::Summary;
use roster_storage::raft_types::PeerNode;
use roster_world::wall_ms;
use tokio::time::sleep;

use super::link::Link;
use super::local_node::LocalNode;
use super::rpc::{AddMember, CalledBy, FormCluster, Probe, ProbeResponse, path};
use crate::config::{ClusterList, Config};
use crate::disk::identity::random_id;

/// Interval at which a new node probes the other nodes, asking which cluster they belong to.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// Time from its start in which a node creates no cluster, so that the members of an existing one
/// can call it first. They do so several times a second while they have no leader.
pub const LISTENS_FOR: Duration = Duration::from_secs(1);

/// Time limit for the response to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Time limit for a node to write the new cluster id to disk.
const FORM_TIMEOUT: Duration = Duration::from_secs(5);

/// Factor that converts a cluster's creation time (milliseconds since 1970) into the revision after
/// which its log begins. No cluster averages this many log entries per millisecond over its life,
/// so each cluster has higher revisions than all earlier ones.
const REVISIONS_PER_MS: u64 = 1_000;

/// Number of revisions that a restored cluster skips after the end of its backup. Applies only if
/// the usual starting revision, derived from the clock, is not past that end. The old cluster may
/// have written more log entries after the backup, but not this many.
const REVISIONS_AFTER_BACKUP: u64 = 1 << 40;

/// Upper limit for the starting revision that is derived from the clock. Keeps revisions below
/// 2^53, up to which JavaScript represents integers exactly. The limit corresponds to the year
/// 2112, so only a wrong clock reaches it.
const BEGAN_AFTER_MAX: u64 = 1 << 52;

/// Time limit for a membership change, including the transfer of a snapshot.
const ADD_TIMEOUT: Duration = Duration::from_secs(60);

/// Fatal error: a setting is wrong or data was lost, so waiting does not help.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error(
        "--cluster: node {other} at {address} was started with the list {theirs}, this one with \
         {ours}; give all nodes the same list"
    )]
    ListsDiffer { other: NodeId, address: String, theirs: ClusterList, ours: ClusterList },
    #[error(
        "--cluster: {address} answered as node {found}, but is node {expected} on the list; \
         correct the list or that node's --node-id"
    )]
    OtherNode { address: String, found: NodeId, expected: NodeId },
    #[error(
        "cluster {0} already exists, but this node's log is empty: its data was lost. Move the \
         data directory away and start with an empty one and --replace-disk; the other nodes have the \
         data"
    )]
    LogLost(String),
    #[error("cannot write this node's identity: {0}")]
    Identity(#[from] std::io::Error),
}

/// What to do about a cluster that has lost the disks of too many voters to elect a leader again.
/// `--replace-disk` cannot help it, since only a leader can add a node.
pub const RESTORE_ADVICE: &str = "stop all nodes, back up one that has its data with `roster backup \
    BACKUPS --data-dir DATA`, move all data directories away, and start the nodes, the one with the lowest \
    id with `--restore FILE` \
    (/usr/share/doc/roster/docs/operating/operations.md, \"Two of three nodes are lost\")";

type Responses = BTreeMap<NodeId, ProbeResponse>;

/// Returns once this node belongs to a cluster.
pub async fn find_cluster(node: &LocalNode) -> Result<(), BootstrapError> {
    while node.identity().cluster.is_none() {
        if is_joining(node) {
            learn_members(node).await;
        }
        let responses = ask_all(node).await?;
        ensure_lists_agree(node)?;
        match existing_cluster(node, &responses) {
            Some((cluster_id, _)) if is_restoring(node) => node.report_rejected(format!(
                "--restore begins a new cluster, but other nodes have the data of cluster {cluster_id}. \
                 Stop them, move their data directories away and start them again. To join that cluster \
                 instead, start this node with --replace-disk and without --restore"
            )),
            Some((cluster_id, response)) => join(node, cluster_id, response, &responses).await?,
            None if is_joining(node) => {
                let addresses = node.config.join.join(" or ");
                node.report_waiting(match node.config.restore {
                    None => format!("waiting for a node at {addresses} (--join) that belongs to a cluster"),
                    Some(_) => format!(
                        "waiting for a node at {addresses} (--join) that belongs to a cluster. To create \
                         one from the backup of --restore, list all nodes with --cluster instead"
                    ),
                });
            }
            None if node.replaces_disk() => node.report_waiting(
                "waiting for a node that belongs to a cluster: a node that replaces its disk does not \
                 create one. If the nodes of --cluster are gone, name others with --join"
                    .into(),
            ),
            None => create_cluster(node, &responses).await?,
        }
        sleep(ASK_EVERY).await;
    }
    Ok(())
}

fn is_joining(node: &LocalNode) -> bool {
    !node.config.join.is_empty()
}

/// Returns whether this node is to create a cluster from a backup.
fn is_restoring(node: &LocalNode) -> bool {
    let Config { restore, cluster, node_id, .. } = &node.config;
    restore.is_some()
        && !node.replaces_disk()
        && !is_joining(node)
        && cluster.lowest() == Some(*node_id)
}

/// Asks the nodes at the addresses of `--join` for the members of their cluster.
async fn learn_members(node: &LocalNode) {
    let question = &probe(node);
    let asked = node.config.join.iter().map(async |address| {
        // The id of the node at this address is not known yet, so 0 stands in for it. The link uses
        // the id only in messages.
        let link = link_to(node, 0, address);
        link.call(path::PROBE, question, PROBE_TIMEOUT).await.ok()
    });
    let responses = join_all(asked).await.into_iter().flatten();
    if let Some(response) = responses.max_by_key(|response| response.members.len()) {
        node.learn_members(&response.members);
    }
}

fn probe(node: &LocalNode) -> Probe {
    let identity = node.identity();
    Probe {
        node: identity.node_id,
        disk_id: identity.disk_id,
        list: node.cluster_list(),
        // A node started with `--join` presents itself as a member, so that other nodes do not
        // compare its `--cluster` list with theirs. The lists need not match in an existing
        // cluster, whose members may have changed.
        member: is_joining(node) || identity.cluster.is_some() || identity.returns_to.is_some(),
    }
}

/// Probes a member of this node's cluster; `None` if it does not answer.
pub async fn probe_member(
    node: &LocalNode,
    id: NodeId,
    member: &PeerNode,
) -> Option<ProbeResponse> {
    let link: Link = Link::new(id, member.clone(), Arc::new(node.link_context()));
    link.call(path::PROBE, &probe(node), PROBE_TIMEOUT).await.ok()
}

/// Returns the cluster id and the response of a node that belongs to a cluster, if there is one.
/// Prefers the response with the newest membership, then one that knows it to be committed, then one
/// that names a leader.
fn existing_cluster<'a>(
    node: &LocalNode,
    responses: &'a Responses,
) -> Option<(&'a str, &'a ProbeResponse)> {
    let former = node.identity().returns_to;
    responses
        .values()
        .filter_map(|response| Some((response.cluster_id.as_deref()?, response)))
        .filter(|(id, _)| former.as_ref().is_none_or(|former| former.id == *id))
        .max_by_key(|(_, it)| (it.members_at, it.are_members_committed, it.leader.is_some()))
}

/// Probes all other nodes on the `--cluster` list, and returns the responses of those that respond.
async fn ask_all(node: &LocalNode) -> Result<Responses, BootstrapError> {
    let question = probe(node);
    let others = question.list.0.iter().filter(|(id, _)| **id != question.node);
    let asked = others.map(async |(id, address)| {
        let link = link_to(node, *id, address);
        let response = link.call(path::PROBE, &question, PROBE_TIMEOUT).await;
        response.ok().map(|response| (*id, address, response))
    });
    // All nodes are probed before any response is checked. So if the `--cluster` lists differ, every
    // node sees this node's list and can report the mismatch before this node exits.
    let mut responses = BTreeMap::new();
    for (id, address, response) in join_all(asked).await.into_iter().flatten() {
        check_response(&question, id, address, &response)?;
        responses.insert(id, response);
    }
    Ok(responses)
}

/// Fails if a node with a different `--cluster` list has probed this one. That node exits when it
/// sees this node's list in the response, so this node's own probes might never discover the
/// mismatch.
fn ensure_lists_agree(node: &LocalNode) -> Result<(), BootstrapError> {
    match node.probe_with_another_list() {
        None => Ok(()),
        Some(Probe { node: other, list: theirs, .. }) => Err(BootstrapError::ListsDiffer {
            other,
            address: theirs.0.get(&other).cloned().unwrap_or_default(),
            theirs,
            ours: node.config.cluster.clone(),
        }),
    }
}

fn link_to(node: &LocalNode, id: NodeId, address: &str) -> Link {
    let member = PeerNode { peer: address.into(), ..PeerNode::default() };
    Link::new(id, member, Arc::new(node.link_context()))
}

fn check_response(
    question: &Probe,
    expected: NodeId,
    address: &str,
    response: &ProbeResponse,
) -> Result<(), BootstrapError> {
    if response.node != expected {
        return Err(BootstrapError::OtherNode {
            address: address.into(),
            found: response.node,
            expected,
        });
    }
    // The nodes' `--cluster` lists must match only until the cluster exists. After that, the Raft
    // log defines the members.
    if response.cluster_id.is_none() && !question.member && response.list != question.list {
        return Err(BootstrapError::ListsDiffer {
            other: expected,
            address: address.into(),
            theirs: response.list.clone(),
            ours: question.list.clone(),
        });
    }
    Ok(())
}

/// Creates the cluster if all nodes are new and have answered, and this one has the lowest id.
async fn create_cluster(node: &LocalNode, responses: &Responses) -> Result<(), BootstrapError> {
    let config = &node.config;
    let mut callers = responses.values().filter_map(|response| response.called_by.as_ref());
    if let Some(CalledBy { node: caller, cluster_id }) = node.called_by().or(callers.next()) {
        sometimes!("a node that was called as a member created no cluster");
        node.report_rejected(format!(
            "the nodes of --cluster have empty disks, but node {caller} calls them as members of \
             cluster {cluster_id}, so they create no new one. If that cluster has a leader, start \
             them with --replace-disk and --join. If not, {RESTORE_ADVICE}"
        ));
        return Ok(());
    }
    if !all_responded(node, responses) {
        return Ok(());
    }
    if config.cluster.lowest() != Some(config.node_id) {
        node.report_waiting("waiting for the node with the lowest id to create the cluster".into());
        return Ok(());
    }
    if node.timing.started().elapsed() < LISTENS_FOR {
        return Ok(());
    }
    let restoring = responses.iter().find(|(_, response)| response.restores);
    if let Some((id, _)) = restoring.filter(|_| config.restore.is_none()) {
        node.report_rejected(format!(
            "node {id} was started with --restore, but this node creates the cluster, since it has the \
             lowest id: start it with --restore, too"
        ));
        return Ok(());
    }
    let cluster = node.new_cluster(random_id()?, true);
    tracing::info!(cluster = %cluster.id, "creating a new cluster");
    node.store_cluster(cluster)?;
    Ok(())
}

/// Returns whether all nodes have answered, and reports the missing ones.
fn all_responded(node: &LocalNode, responses: &Responses) -> bool {
    let config = &node.config;
    let others = config.cluster.0.keys().filter(|id| **id != config.node_id);
    let missing: Vec<_> =
        others.filter(|id| !responses.contains_key(id)).map(NodeId::to_string).collect();
    if !missing.is_empty() {
        node.report_waiting(format!(
            "waiting for node {}: all nodes must be running to create a new cluster",
            missing.join(" and node ")
        ));
    }
    missing.is_empty()
}

/// The members of a new cluster, and what they agree on before its first state is written.
pub struct NewCluster {
    pub members: BTreeMap<NodeId, PeerNode>,
    /// The revision after which the cluster's log begins.
    pub began_after: Revision,
    /// The highest level that all members' binaries can read.
    pub cluster_version: u32,
}

/// Runs on the node that creates the cluster, before Raft starts. Sends the cluster id to the other
/// nodes, and returns once all have written it to disk. `backup` describes the backup with which
/// the cluster begins, and is empty if there is none.
pub async fn form_cluster(node: &LocalNode, backup: Summary) -> Result<NewCluster, BootstrapError> {
    let backup_version = backup.cluster_version;
    let backup_end = backup.revision;
    loop {
        let responses = ask_all(node).await?;
        if let Some(cluster) = node.identity().cluster
            && responses.values().any(|response| !response.members.is_empty())
        {
            return Err(BootstrapError::LogLost(cluster.id));
        }
        let outdated =
            responses.iter().find(|(_, response)| response.cluster_version < backup_version);
        if let Some((id, response)) = outdated {
            node.report_rejected(format!(
                "the backup requires cluster level {backup_version}, but node {id} supports only up \
                 to level {}; start a newer version of Roster there",
                response.cluster_version
            ));
        } else if all_responded(node, &responses) {
            let began_after =
                began_after(responses.values().map(|response| response.wall_ms), backup_end);
            let cluster_version = responses
                .values()
                .map(|response| response.cluster_version)
                .fold(Binary::this().cluster_version, u32::min);
            let mut members = BTreeMap::from([(node.config.node_id, node.member())]);
            members.extend(responses.into_iter().map(|(id, response)| (id, response.member)));
            if send_cluster_id(node, &members).await {
                return Ok(NewCluster { members, began_after, cluster_version });
            }
        }
        sleep(ASK_EVERY).await;
    }
}

/// Returns the revision after which a new cluster begins: the current time in microseconds, by the
/// node clock that is furthest ahead. So its revisions are higher than those of any earlier
/// cluster, and clients cannot confuse the two.
///
/// If a restored backup already reaches that revision, returns `backup_end` plus
/// [`REVISIONS_AFTER_BACKUP`] instead.
fn began_after(clocks_ms: impl Iterator<Item = u64>, backup_end: Revision) -> Revision {
    let now_ms = clocks_ms.fold(wall_ms(), u64::max);
    match Revision(now_ms.saturating_mul(REVISIONS_PER_MS).min(BEGAN_AFTER_MAX)) {
        now if now > backup_end => now,
        _ => {
            sometimes!("a backup was ahead of all clocks");
            Revision(backup_end.0 + REVISIONS_AFTER_BACKUP)
        }
    }
}

async fn send_cluster_id(node: &LocalNode, members: &BTreeMap<NodeId, PeerNode>) -> bool {
    let Some(cluster) = node.identity().cluster else { return false };
    let question = FormCluster { cluster_id: cluster.id, members: members.clone() };
    for (id, member) in members.iter().filter(|(id, _)| **id != node.config.node_id) {
        let link = link_to(node, *id, &member.peer);
        if let Err(e) = link.call(path::FORM, &question, FORM_TIMEOUT).await {
            node.report_waiting(format!("node {id} cannot join the new cluster: {e}"));
            return false;
        }
    }
    true
}

/// Joins an existing cluster if one of its members has this node's id and disk id. Otherwise asks
/// the leader to add this node, or reports why it cannot join.
async fn join(
    node: &LocalNode,
    cluster_id: &str,
    response: &ProbeResponse,
    responses: &Responses,
) -> Result<(), BootstrapError> {
    let config = &node.config;
    let disk_id = node.identity().disk_id;
    let lost = lost_majority(config.node_id, response, responses);
    sometimes!(
        response.members.get(&config.node_id).is_some_and(|it| it.disk_id != disk_id),
        "a node with an empty disk found its id taken"
    );
    match response.members.get(&config.node_id) {
        // The next leader may drop that entry, and this node would never ask to be added again.
        Some(member) if member.disk_id == disk_id && !response.are_members_committed => {
            sometimes!("a new node waited until its membership was committed");
            node.report_waiting(format!("waiting for cluster {cluster_id} to confirm this node"));
        }
        Some(member) if member.disk_id == disk_id => {
            node.store_joined_cluster(cluster_id.into(), member, response.members_at)?;
        }
        None if response.members.is_empty() => wait_for_members(node, cluster_id, responses),
        Some(_) | None if !lost.is_empty() => node.report_rejected(format!(
            "cluster {cluster_id} cannot add this node: the disk of node {} is empty, and the other \
             nodes are too few to elect a leader. If the data directory of an empty node was only \
             misplaced, start the node with it. Otherwise {RESTORE_ADVICE}",
            lost.join(" and of node ")
        )),
        Some(_) | None if node.replaces_disk() => {
            sometimes!("a new disk asked to replace an old one");
            request_membership(node, cluster_id, responses).await;
        }
        None if is_joining(node) => request_membership(node, cluster_id, responses).await,
        Some(member) => node.report_rejected(format!(
            "this node's disk is empty, but cluster {cluster_id} has a node {0} at {1} with disk {2}. \
             The node does not join, because it may have lost votes and log entries. To add another \
             node, choose a free --node-id. If the old disk of node {0} is gone for good, start with \
             --replace-disk; otherwise mount it, or correct --data-dir. Never use an older copy of it",
            config.node_id, member.peer, member.disk_id
        )),
        None => node.report_rejected(format!(
            "cluster {cluster_id} has no node {}, so it was removed, or --cluster is wrong. To add it, \
             start it with --replace-disk",
            config.node_id
        )),
    }
    Ok(())
}

/// Returns the voters in `response` whose disks are empty, if the others are no majority. Otherwise
/// returns nothing. `own` is the id of this node, whose disk is empty.
fn lost_majority(own: NodeId, response: &ProbeResponse, responses: &Responses) -> Vec<String> {
    let is_lost = |id: &&NodeId| {
        let disk = response.members.get(id).map(|member| &member.disk_id);
        let is_new =
            |of: &ProbeResponse| of.cluster_id.is_none() && Some(&of.member.disk_id) != disk;
        **id == own || responses.get(id).is_some_and(is_new)
    };
    let lost: Vec<_> = response.voters.iter().filter(is_lost).map(NodeId::to_string).collect();
    if 2 * lost.len() >= response.voters.len() { lost } else { Vec::new() }
}

/// Reports why this node cannot join yet, in the case that other nodes have a cluster id but know
/// no members.
///
/// Usually the cluster is being created or its nodes are starting, and waiting is enough. But this
/// node may be the cluster's creator, and have lost its disk before it finished. Then no node will
/// ever initialize Raft, so the operator must act.
fn wait_for_members(node: &LocalNode, cluster_id: &str, responses: &Responses) {
    let config = &node.config;
    let all_are_new = config.cluster.0.len() == responses.len() + 1
        && responses
            .values()
            .all(|a| a.members.is_empty() && (a.running || a.cluster_id.is_none()));
    if config.cluster.lowest() == Some(config.node_id) && all_are_new {
        node.report_rejected(format!(
            "this node was creating cluster {cluster_id} when its disk was emptied. The cluster \
             has no data yet, so nothing is lost: stop all nodes, move their data directories away and \
             start them again"
        ));
    } else {
        node.report_waiting(format!(
            "waiting for cluster {cluster_id}, which is being created or is starting"
        ));
    }
}

/// Asks the leader to add this node as a member. Finds the leader in the other nodes' `responses`.
///
/// Ignores answers that name this node as the leader. They are outdated: this node may have led
/// before it lost its disk, and the others name their old leader until they have a new one.
async fn request_membership(node: &LocalNode, cluster_id: &str, responses: &Responses) {
    let own = node.config.node_id;
    let leaders = responses.values().filter_map(|response| {
        let id = response.leader.filter(|id| *id != own)?;
        Some((id, response.members.get(&id)?, id == response.node))
    });
    let Some((leader, member, _)) = leaders.max_by_key(|(.., names_itself)| *names_itself) else {
        return node.report_waiting(format!(
            "waiting for a leader that can add this node to cluster {cluster_id}: a majority of \
             its nodes must run and reach each other"
        ));
    };
    let link: Link = Link::new(leader, member.clone(), Arc::new(node.link_context()));
    let question = AddMember {
        cluster_id: cluster_id.into(),
        node: own,
        member: node.member(),
        cluster_version: Binary::this().cluster_version,
    };
    node.report_waiting(match link.call(path::ADD, &question, ADD_TIMEOUT).await {
        Ok(()) => format!("node {leader}, the leader, has added this node"),
        Err(e) => format!("node {leader}, the leader, cannot add this node yet: {e}"),
    });
}
