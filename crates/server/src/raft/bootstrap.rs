//! Creates a cluster or joins an existing one.
//!
//! A node that belongs to a cluster according to its identity file just starts. A new node probes
//! all nodes of its `--cluster` list:
//!
//! - If no node belongs to a cluster: once *all* have responded, the node with the lowest id
//!   creates the cluster. It writes a new cluster id to its own identity, sends it to the others,
//!   which write it too, and then writes the cluster's initial state. The others receive this state
//!   from Raft, as a snapshot. If the creating node crashes in between, it continues with the same
//!   cluster id. No cluster is created if a node that is not on the list calls one of them as a
//!   member: that means their disks were emptied, but their cluster still exists.
//! - If some belong to a cluster that lists this node with this disk as a member: the node joins.
//! - If some belong to a cluster that lists this node id with *another* disk: this node's disk was
//!   emptied. The node does not join, since it may have lost a vote (invariant S14), and reports
//!   this until an operator confirms with `--replace-disk` that the old disk is permanently gone.
//!   Then it asks the leader to remove the old member and to add this one, initially as a
//!   non-voter. A node that has set aside an unfit disk automatically needs no confirmation.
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
const PROBE_EVERY: Duration = Duration::from_millis(100);

/// How long a node waits after startup before it is allowed to create a cluster. The delay gives
/// the members of an existing cluster time to contact the node first. Members that have no leader
/// contact the node several times per second.
pub const LISTENS_FOR: Duration = Duration::from_secs(1);

/// Timeout for the response to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for a node to write the new cluster id to disk.
const FORM_TIMEOUT: Duration = Duration::from_secs(5);

/// Multiplier that converts a cluster's creation time (in milliseconds since 1970) into its
/// starting revision. No cluster sustains this many log entries per millisecond, so a new cluster's
/// revisions are always higher than those of any earlier cluster.
const REVISIONS_PER_MS: u64 = 1_000;

/// Number of revisions that a restored cluster skips, so that it does not reuse revisions that the
/// old cluster issued after the backup was made. The number is larger than any realistic count of
/// such revisions.
///
/// A cluster normally derives its starting revision from the clock. Revisions are skipped only if
/// that starting revision would not be higher than the backup's last revision.
const REVISIONS_AFTER_BACKUP: u64 = 1 << 40;

/// Upper limit for a new cluster's starting revision, which is derived from the clock. The limit
/// keeps revisions below 2^53, so that JavaScript can represent them exactly. It corresponds to the
/// year 2112, so it is reached only if the clock is wrong.
const BEGAN_AFTER_MAX: u64 = 1 << 52;

/// Timeout for a membership change, including the transfer of a snapshot.
const ADD_TIMEOUT: Duration = Duration::from_secs(60);

/// Fatal error: a setting is wrong or data was lost, so waiting does not help.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error(
        "--cluster: node {other} at {address} was started with the list {theirs}, but this node \
         with {ours}; give all nodes the same list"
    )]
    ListsDiffer { other: NodeId, address: String, theirs: ClusterList, ours: ClusterList },
    #[error(
        "--cluster: {address} responded as node {found}, but is listed as node {expected}; \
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

/// Recovery advice for a cluster that has lost the disks of too many voters to elect a leader.
/// `--replace-disk` does not help here, since only a leader can add a node.
pub const RESTORE_ADVICE: &str = "stop all nodes, back up a node that still has its data with \
    `roster backup BACKUPS --data-dir DATA`, move all data directories away, and start the nodes, \
    passing `--restore FILE` to the one with the lowest id \
    (/usr/share/doc/roster/docs/operating/operations.md, \"Two of three nodes are lost\")";

type Responses = BTreeMap<NodeId, ProbeResponse>;

/// Returns once this node belongs to a cluster.
pub async fn find_cluster(node: &LocalNode) -> Result<(), BootstrapError> {
    while node.identity().cluster.is_none() {
        if is_joining(node) {
            learn_members(node).await;
        }
        let responses = probe_all(node).await?;
        ensure_lists_agree(node)?;
        match existing_cluster(node, &responses) {
            Some((cluster_id, _)) if is_restoring(node) => node.report_rejected(format!(
                "--restore creates a new cluster, but other nodes have the data of cluster {cluster_id}. \
                 Stop them, move their data directories away and start them again. To join that cluster \
                 instead, start this node with --replace-disk and without --restore"
            )),
            Some((cluster_id, response)) => join(node, cluster_id, response, &responses).await?,
            None if is_joining(node) => {
                let addresses = node.config.join.join(" or ");
                node.report_waiting(match node.config.restore {
                    None => format!("waiting for a node at {addresses} (--join) that belongs to a cluster"),
                    Some(_) => format!(
                        "waiting for a node at {addresses} (--join) that belongs to a cluster. To \
                         create a new cluster from the --restore backup, list all nodes with \
                         --cluster instead"
                    ),
                });
            }
            None if node.replaces_disk() => node.report_waiting(
                "waiting for a response from a member of an existing cluster. This node is \
                 replacing its disk, so it will not create a new cluster. If the nodes listed in \
                 --cluster no longer exist, list the current members in --join"
                    .into(),
            ),
            None => create_cluster(node, &responses).await?,
        }
        sleep(PROBE_EVERY).await;
    }
    Ok(())
}

fn is_joining(node: &LocalNode) -> bool {
    !node.config.join.is_empty()
}

/// Returns whether this node should create a cluster from a backup.
fn is_restoring(node: &LocalNode) -> bool {
    let Config { restore, cluster, node_id, .. } = &node.config;
    restore.is_some()
        && !node.replaces_disk()
        && !is_joining(node)
        && cluster.lowest() == Some(*node_id)
}

/// Asks the nodes at the addresses of `--join` for the members of their cluster.
async fn learn_members(node: &LocalNode) {
    let request = &probe(node);
    let calls = node.config.join.iter().map(async |address| {
        // The id of the node at this address is not known yet, so 0 stands in for it. The link uses
        // the id only in messages.
        let link = link_to(node, 0, address);
        link.call_once(path::PROBE, request, PROBE_TIMEOUT).await.ok()
    });
    let responses = join_all(calls).await.into_iter().flatten();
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

/// Probes a member of this node's cluster. Returns `None` if it does not respond.
pub async fn probe_member(
    node: &LocalNode,
    id: NodeId,
    member: &PeerNode,
) -> Option<ProbeResponse> {
    let link: Link = Link::new(id, member.clone(), Arc::new(node.link_context()));
    link.call_once(path::PROBE, &probe(node), PROBE_TIMEOUT).await.ok()
}

/// Picks the best probe response from the nodes that already belong to a cluster, and returns it
/// with the cluster id. The response with the newest membership wins. Ties go first to a node that
/// knows this membership is committed, and then to a node that knows the leader.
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
async fn probe_all(node: &LocalNode) -> Result<Responses, BootstrapError> {
    let request = probe(node);
    let others = request.list.0.iter().filter(|(id, _)| **id != request.node);
    let calls = others.map(async |(id, address)| {
        let link = link_to(node, *id, address);
        let response = link.call_once(path::PROBE, &request, PROBE_TIMEOUT).await;
        response.ok().map(|response| (*id, address, response))
    });
    // All nodes are probed before any response is checked. So if the `--cluster` lists differ, every
    // node sees this node's list and can report the mismatch before this node exits.
    let mut responses = BTreeMap::new();
    for (id, address, response) in join_all(calls).await.into_iter().flatten() {
        check_response(&request, id, address, &response)?;
        responses.insert(id, response);
    }
    Ok(responses)
}

/// Fails if this node has received a probe from a node with a different `--cluster` list. The other
/// node exits as soon as it sees the mismatch in the response, so this node might never discover
/// the mismatch through its own probes.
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
    request: &Probe,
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
    if response.cluster_id.is_none() && !request.member && response.list != request.list {
        return Err(BootstrapError::ListsDiffer {
            other: expected,
            address: address.into(),
            theirs: response.list.clone(),
            ours: request.list.clone(),
        });
    }
    Ok(())
}

/// Creates the cluster if all nodes have responded, none of them belongs to a cluster yet, and this
/// node has the lowest id.
async fn create_cluster(node: &LocalNode, responses: &Responses) -> Result<(), BootstrapError> {
    let config = &node.config;
    let mut callers = responses.values().filter_map(|response| response.called_by.as_ref());
    if let Some(CalledBy { node: caller, cluster_id }) = node.called_by().or(callers.next()) {
        sometimes!("a node that was called as a member created no cluster");
        node.report_rejected(format!(
            "the nodes listed in --cluster have empty disks, but node {caller} still treats them \
             as members of cluster {cluster_id}, so they will not create a new cluster. If that \
             cluster has a leader, start these nodes with --replace-disk and --join. If not, \
             {RESTORE_ADVICE}"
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
            "node {id} was started with --restore, but this node was not. The node with the \
             lowest id creates the cluster, so start this node with --restore, too"
        ));
        return Ok(());
    }
    let cluster = node.new_cluster(random_id()?, true);
    tracing::info!(cluster = %cluster.id, "creating a new cluster");
    node.store_cluster(cluster)?;
    Ok(())
}

/// Returns whether all nodes have responded. If not, logs which nodes this node is waiting for.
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

/// The members, starting revision and cluster version of a new cluster. The members agree on these
/// before the cluster's initial state is written.
pub struct NewCluster {
    pub members: BTreeMap<NodeId, PeerNode>,
    /// The cluster's starting revision. The first log entry gets the next revision.
    pub began_after: Revision,
    /// The highest cluster version that all members' binaries support.
    pub cluster_version: u32,
}

/// Sends the new cluster's id to the other nodes, and returns once all of them have written it to
/// disk. Runs on the node that creates the cluster, before Raft starts. `backup` describes the
/// backup from which the cluster is restored, and is empty if there is no backup.
pub async fn form_cluster(node: &LocalNode, backup: Summary) -> Result<NewCluster, BootstrapError> {
    let backup_version = backup.cluster_version;
    let backup_end = backup.revision;
    loop {
        let responses = probe_all(node).await?;
        if let Some(cluster) = node.identity().cluster
            && responses.values().any(|response| !response.members.is_empty())
        {
            return Err(BootstrapError::LogLost(cluster.id));
        }
        let outdated =
            responses.iter().find(|(_, response)| response.cluster_version < backup_version);
        if let Some((id, response)) = outdated {
            node.report_rejected(format!(
                "the backup requires cluster version {backup_version}, but node {id} supports only \
                 up to cluster version {}; start a newer version of Roster on that node",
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
        sleep(PROBE_EVERY).await;
    }
}

/// Returns the starting revision for a new cluster. This is the current time in microseconds, taken
/// from the node whose clock is furthest ahead. The new cluster's revisions are therefore higher
/// than those of any earlier cluster, so clients cannot confuse them.
///
/// If the cluster is restored from a backup that has already reached this revision, returns
/// `backup_end` plus [`REVISIONS_AFTER_BACKUP`] instead.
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
    let request = FormCluster { cluster_id: cluster.id, members: members.clone() };
    for (id, member) in members.iter().filter(|(id, _)| **id != node.config.node_id) {
        let link = link_to(node, *id, &member.peer);
        if let Err(e) = link.call_once(path::FORM, &request, FORM_TIMEOUT).await {
            node.report_waiting(format!("node {id} cannot join the new cluster: {e}"));
            return false;
        }
    }
    true
}

/// Joins an existing cluster. If the cluster's membership already includes this node's id and disk
/// id, the node joins as that member. Otherwise, the node asks the leader to add it, or reports why
/// it cannot join.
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
        // The entry is not committed yet. If the next leader dropped it after this node had joined,
        // the node would never ask to be added again.
        Some(member) if member.disk_id == disk_id && !response.are_members_committed => {
            sometimes!("a new node waited until its membership was committed");
            node.report_waiting(format!(
                "waiting for cluster {cluster_id} to commit this node's membership"
            ));
        }
        Some(member) if member.disk_id == disk_id => {
            node.store_joined_cluster(cluster_id.into(), member, response.members_at)?;
        }
        None if response.members.is_empty() => wait_for_members(node, cluster_id, responses),
        Some(_) | None if !lost.is_empty() => node.report_rejected(format!(
            "cluster {cluster_id} cannot add this node: the disk is empty on node {}, and too few \
             nodes with data are left to elect a leader. If you can still find the original data \
             directory of an empty node, start that node with its original directory. Otherwise \
             {RESTORE_ADVICE}",
            lost.join(" and node ")
        )),
        Some(_) | None if node.replaces_disk() => {
            sometimes!("a new disk asked to replace an old one");
            request_membership(node, cluster_id, responses).await;
        }
        None if is_joining(node) => request_membership(node, cluster_id, responses).await,
        Some(member) => node.report_rejected(format!(
            "this node's disk is empty, but node {0} is already a member of cluster {cluster_id}, \
             with address {1} and disk {2}. This node will not join, because it may have lost \
             votes and log entries. If you meant to add a new node, choose an unused --node-id. If \
             the old disk of node {0} is permanently lost, start with --replace-disk. Otherwise, \
             mount the old disk or correct --data-dir. Never use an older copy of that disk",
            config.node_id, member.peer, member.disk_id
        )),
        None => node.report_rejected(format!(
            "cluster {cluster_id} has no node {}: either the node was removed, or --cluster is \
             wrong. To add the node, start it with --replace-disk",
            config.node_id
        )),
    }
    Ok(())
}

/// Returns the voters that have lost their data, if they make up at least half of all voters. The
/// remaining voters then cannot form a majority. Otherwise, returns an empty list.
///
/// The voters are taken from `response`. `node_id` identifies this node, whose disk is empty.
fn lost_majority(node_id: NodeId, response: &ProbeResponse, responses: &Responses) -> Vec<String> {
    let is_lost = |id: &&NodeId| {
        let disk = response.members.get(id).map(|member| &member.disk_id);
        let is_new =
            |of: &ProbeResponse| of.cluster_id.is_none() && Some(&of.member.disk_id) != disk;
        **id == node_id || responses.get(id).is_some_and(is_new)
    };
    let lost: Vec<_> = response.voters.iter().filter(is_lost).map(NodeId::to_string).collect();
    if 2 * lost.len() >= response.voters.len() { lost } else { Vec::new() }
}

/// Reports why this node cannot join yet when the other nodes have a cluster id but no member list.
///
/// Usually, the cluster is still being created or its nodes are starting, so waiting is enough.
/// However, this node may have been creating the cluster and lost its disk partway through. In that
/// case no node will ever initialize Raft, and the operator must intervene.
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
/// Responses that report this node as the leader are outdated and are ignored. They occur if this
/// node was the leader before it lost its disk, and the others have not elected a new leader yet.
async fn request_membership(node: &LocalNode, cluster_id: &str, responses: &Responses) {
    let node_id = node.config.node_id;
    let leaders = responses.values().filter_map(|response| {
        let id = response.leader.filter(|id| *id != node_id)?;
        Some((id, response.members.get(&id)?, id == response.node))
    });
    let Some((leader, member, _)) = leaders.max_by_key(|(.., names_itself)| *names_itself) else {
        return node.report_waiting(format!(
            "waiting for a leader that can add this node to cluster {cluster_id}; a majority of \
             the nodes must be running and able to reach each other"
        ));
    };
    let link: Link = Link::new(leader, member.clone(), Arc::new(node.link_context()));
    let request = AddMember {
        cluster_id: cluster_id.into(),
        node: node_id,
        member: node.member(),
        cluster_version: Binary::this().cluster_version,
    };
    node.report_waiting(match link.call_once(path::ADD, &request, ADD_TIMEOUT).await {
        Ok(()) => format!("node {leader}, the leader, has added this node"),
        Err(e) => format!("node {leader}, the leader, cannot add this node yet: {e}"),
    });
}
