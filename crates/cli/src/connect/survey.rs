//! Queries every node for the cluster's status, and detects faults by comparing the responses.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use roster_client::{ApiResponse, Call, Error, Options, Outcome};
use roster_wire::cluster::{AlarmView, ClusterView, MemberView, NodeView, Role};
use roster_wire::error::CheckName;
use roster_wire::scalar::Hex;

use crate::connect::connection::Connection;
use crate::connect::nodes::member_endpoints;

/// Timeout for each status request. It leaves a node enough time to try to contact its peers and
/// report that they are unreachable.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the active alarm that explains why the cluster rejects writes, if there is one.
pub(crate) fn outage(cluster: &ClusterView) -> Option<&AlarmView> {
    let codes = ["read-only", "no-quorum", "no-leader"];
    cluster.alarms.iter().find(|alarm| codes.contains(&alarm.code.as_str()))
}

/// Returns whether a majority of the voters is reachable. Without a majority, a node that has lost
/// its disk cannot rejoin the cluster.
fn has_majority(cluster: &ClusterView) -> bool {
    let voters = || cluster.nodes.iter().filter(|node| node.votes);
    2 * voters().filter(|node| node.role.is_some()).count() > voters().count()
}

/// The status responses collected from one node.
#[derive(Debug)]
pub(crate) struct Report {
    /// The node's address and credentials.
    pub at: Connection,
    pub node: Result<NodeView, Error>,
    /// The response to `/v1/cluster`, both parsed and raw.
    pub cluster: Result<(ClusterView, ApiResponse), Error>,
    /// The result of `/readyz`. `Ok` means that the node serves requests, including writes.
    pub ready: Result<(), Error>,
}

impl Report {
    async fn of(at: Connection) -> Self {
        let client = match client(&at) {
            Ok(client) => client,
            Err(e) => {
                return Self { at, node: Err(e.clone()), cluster: Err(e.clone()), ready: Err(e) };
            }
        };
        let get = |path: &str| client.send(Call::get(path.into()));
        let (node, cluster, ready) =
            futures::join!(get("/v1/node"), get("/v1/cluster"), get("/readyz"));
        let cluster = cluster.and_then(|response| Ok((response.json()?, response)));
        Self {
            at,
            node: node.and_then(|response| response.json()),
            cluster,
            ready: ready.map(drop),
        }
    }

    /// Returns whether the node has responded to none of the requests.
    pub fn is_silent(&self) -> bool {
        let errors =
            [self.node.as_ref().err(), self.cluster.as_ref().err(), self.ready.as_ref().err()];
        errors.iter().all(|error| matches!(error, Some(Error::NoResponse { .. })))
    }

    fn id(&self) -> Option<&str> {
        self.node.as_ref().ok().map(|node| node.id.as_str())
    }

    fn failed_checks(&self) -> &[CheckName] {
        match &self.ready {
            Err(Error::Rejected(problem)) => &problem.failed_checks,
            Ok(()) | Err(_) => &[],
        }
    }

    /// Checks that writes through this node succeed.
    fn writable(&self) -> Result<(), Error> {
        // A node that is drained or behind fails `/readyz`, but still forwards writes.
        if !matches!(self.failed_checks(), [CheckName::InService | CheckName::CaughtUp]) {
            self.ready.clone()?;
        }
        // A node stays ready for a moment after it has lost contact with the others.
        let (Ok((cluster, _)), Some(id)) = (&self.cluster, self.id()) else { return Ok(()) };
        let is_other_leader = |node: &MemberView| node.role == Some(Role::Leader) && node.id != id;
        if cluster.nodes.is_empty()
            || has_majority(cluster)
            || cluster.nodes.iter().any(is_other_leader)
        {
            return Ok(());
        }
        Err(Error::NoResponse {
            endpoint: self.at.endpoints.clone(),
            detail: format!("node {id} does not reach a majority of the voters"),
            is_closed: false,
            outcome: Outcome::Nothing,
        })
    }

    fn members(&self) -> &[MemberView] {
        self.cluster.as_ref().map_or(&[], |(cluster, _)| &cluster.nodes)
    }
}

/// Creates a client for one node, with a short timeout and no retries.
pub(crate) fn client(node: &Connection) -> Result<roster_client::Client, Error> {
    let options =
        Options { call_timeout: NODE_TIMEOUT, retry_timeout: Duration::ZERO, ..Options::default() };
    node.client_with(options)
}

/// The status responses collected from all nodes.
pub(crate) struct Survey(pub Vec<Report>);

impl Survey {
    /// Queries the nodes of `connection`, then any other cluster members that they report.
    pub async fn of(connection: &Connection) -> Self {
        let endpoints = connection.nodes();
        let query = |node: &String| Report::of(connection.at(node.clone()));
        let mut reports = join_all(endpoints.iter().map(query)).await;
        let responding_ids: BTreeSet<_> = reports.iter().filter_map(Report::id).collect();
        let members = reports.iter().flat_map(Report::members);
        let others = members.filter(|member| !responding_ids.contains(member.id.as_str()));
        let others: BTreeSet<_> = others.map(|member| &member.api).collect();
        // `member_endpoints` fails if an address, the CA file or the token is invalid. In that
        // case, query no further nodes.
        let mut others = member_endpoints(connection, others).unwrap_or_default();
        others.retain(|node| !endpoints.contains(node));
        reports.extend(join_all(others.iter().map(query)).await);
        Self(reports)
    }

    /// Returns the most reliable response to `/v1/cluster`. Prefers nodes that know the cluster's
    /// members, and among those, nodes that are ready.
    ///
    /// # Errors
    /// Returns the first node's error if no node responded.
    pub fn cluster(&self) -> Result<&(ClusterView, ApiResponse), Error> {
        let best = self.0.iter().rev().filter(|report| report.cluster.is_ok());
        let best = best.max_by_key(|report| (!report.members().is_empty(), report.ready.is_ok()));
        match best.or(self.0.first()) {
            Some(report) => report.cluster.as_ref().map_err(Error::clone),
            None => Err(Error::Invalid("no endpoint was specified".into())),
        }
    }

    /// Checks whether at least one reachable node accepts writes, judging by `/readyz` and by
    /// the members that it reaches. Does not send a write.
    ///
    /// # Errors
    /// If no node accepts writes, returns the error of one of them.
    pub fn writable(&self) -> Result<(), Error> {
        let mut rejected = None;
        for report in &self.0 {
            match report.writable() {
                Ok(()) => return Ok(()),
                // Prefer the explanation of a node that has responded to a connection error from
                // another node.
                Err(e @ Error::Rejected(_)) => rejected = Some(e),
                Err(e) if report.ready.is_ok() => rejected = Some(e),
                Err(e) => rejected = rejected.or(Some(e)),
            }
        }
        rejected.map_or(Ok(()), Err)
    }

    /// Returns a message, with advice, for each serious fault: nodes whose replicated states have
    /// diverged, nodes that belong to another cluster, and nodes that do not respond.
    pub fn failures(&self) -> Vec<String> {
        let Ok((cluster, _)) = self.cluster() else { return Vec::new() };
        let silent = cluster.nodes.iter().filter_map(|member| self.silent(cluster, member));
        self.diverged().into_iter().chain(self.foreign(cluster)).chain(silent).collect()
    }

    /// Returns a message for each problem that [`Survey::failures`] does not report, most serious
    /// first.
    ///
    /// A node's failed readiness check is omitted in two cases:
    ///
    /// - An alarm already reports the same cause.
    /// - The whole cluster has no leader, and the check reports nothing else.
    pub fn differences(&self) -> Vec<String> {
        let Ok((cluster, _)) = self.cluster() else { return Vec::new() };
        let mut found: Vec<_> = self.not_ready(cluster).collect();
        // A node that is cut off reports all other nodes as unreachable, although they are healthy.
        // To put the real culprit first, sort the nodes by how many peers cannot reach them.
        let mut cut_off: Vec<_> = cluster.nodes.iter().filter_map(|of| self.cut_off(of)).collect();
        cut_off.sort_by_key(|(missed_by, _)| Reverse(*missed_by));
        found.extend(cut_off.into_iter().map(|(_, text)| text));
        found.extend(self.leaders());
        found.extend(versions(cluster));
        found
    }

    fn report(&self, member: &MemberView) -> Option<&Report> {
        self.0.iter().find(|report| report.id() == Some(&member.id))
    }

    /// Describes why the machine that runs this command got no response from `member`. Returns `None`
    /// if there is no fault to report.
    fn silent(&self, cluster: &ClusterView, member: &MemberView) -> Option<String> {
        if self.report(member).is_some() {
            return None;
        }
        let MemberView { id, api, role, .. } = member;
        let is_member_address = |at: &str| at.split("://").last() == Some(api);
        let member_report = self.0.iter().find(|report| is_member_address(&report.at.endpoints));
        let why = member_report.and_then(|report| report.node.as_ref().err());
        match (role, why) {
            (None, why) => {
                let why = why.map_or_else(|| "the other nodes cannot reach it".into(), reason);
                // Without a majority, the `no-quorum` alarm explains what to do about lost disks.
                let advice = if has_majority(cluster) {
                    ", with `--replace-disk` if its disk was lost"
                } else {
                    " with its existing data"
                };
                Some(format!(
                    "node {id} at {api} does not respond: {why}. If it is running, check its \
                     firewall. Otherwise, check its log, and restart it{advice}"
                ))
            }
            (Some(_), Some(why @ Error::NoResponse { .. })) => Some(format!(
                "node {id} responds to the other nodes, but not to this machine: {}. Check whether \
                 a firewall blocks {api}, and whether the node has reached --max-connections. \
                 Clients behind a load balancer do not need that address. Only if the address \
                 itself is wrong, start the node with the right --advertise-api, an empty data \
                 directory and `--replace-disk`, while all other nodes are healthy",
                reason(why)
            )),
            (Some(_), Some(why)) => Some(format!(
                "node {id} at {api} responds to the other nodes, but this machine cannot use it: {}",
                reason(why)
            )),
            // Not a fault: the node responds to its peers, and this command did not query it
            // (`member_endpoints` skips some addresses).
            (Some(_), None) => None,
        }
    }

    /// Checks whether `member` is reachable from this machine but not from some of the other nodes.
    /// If so, returns the number of nodes that cannot reach it, and a message that describes the
    /// problem.
    fn cut_off(&self, member: &MemberView) -> Option<(usize, String)> {
        // A node that is starting, or has an empty or wrong disk, does not report its status to its
        // peers either. It fails the `cluster` check, which gives the real reason.
        if self.report(member)?.failed_checks().contains(&CheckName::Cluster) {
            return None;
        }
        let is_silent = |of: &&Report| {
            of.members().iter().any(|other| other.id == member.id && other.role.is_none())
        };
        let from: Vec<_> = self.0.iter().filter(is_silent).filter_map(Report::id).collect();
        if from.is_empty() {
            return None;
        }
        let text = format!(
            "node {} is reachable from this machine, but not from {}. Check the network between \
             these nodes, and whether a firewall blocks {}",
            member.id,
            nodes(&from),
            member.peer
        );
        Some((from.len(), text))
    }

    fn not_ready(&self, cluster: &ClusterView) -> impl Iterator<Item = String> {
        let is_leaderless = cluster.leader.is_none();
        let reasons = self.0.iter().filter_map(|report| {
            let why = reason(report.ready.as_ref().err()?);
            let is_redundant = cluster.alarms.iter().any(|alarm| why.contains(&alarm.detail))
                || (is_leaderless && report.failed_checks().first() == Some(&CheckName::Leader));
            (!is_redundant).then_some((why, report.id()?))
        });
        let reasons = grouped(reasons).into_iter();
        reasons.map(|(why, ids)| {
            let verb = if ids.len() == 1 { "is" } else { "are" };
            format!("{} {verb} not ready: {why}", nodes(&ids))
        })
    }

    fn foreign(&self, cluster: &ClusterView) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(|report| {
            let node = report.node.as_ref().ok()?;
            let other =
                node.cluster_id.as_ref().filter(|id| Some(*id) != cluster.cluster_id.as_ref())?;
            Some(format!(
                "node {} at {} belongs to another cluster, {other}. Either the address is wrong, \
                 or the node uses a data directory from that cluster",
                node.id, report.at.endpoints
            ))
        })
    }

    /// Returns a message if the replicated state differs between nodes. Divergence is detected by
    /// comparing the state hashes that the nodes report for the same log index.
    fn diverged(&self) -> Option<String> {
        let mut hashes = BTreeMap::<(Option<&str>, u64), BTreeMap<Hex, Vec<&str>>>::new();
        for node in self.0.iter().filter_map(|report| report.node.as_ref().ok()) {
            for (index, hash) in &node.state_hashes {
                let at = hashes.entry((node.cluster_id.as_deref(), *index)).or_default();
                at.entry(*hash).or_default().push(&node.id);
            }
        }
        let ((_, index), differ) = hashes.into_iter().find(|(_, hashes)| hashes.len() > 1)?;
        let groups = differ.values().map(|ids| nodes(ids)).collect::<Vec<_>>().join(" and ");
        Some(format!(
            "the state of {groups} has diverged at or before revision {index}. This must never \
             happen: keep copies of their data directories, and report a bug"
        ))
    }

    fn leaders(&self) -> Option<String> {
        let reported = self.0.iter().filter_map(|report| report.node.as_ref().ok());
        let reported = reported.filter(|node| node.cluster_id.is_some());
        let reported = reported.map(|node| (node.leader.as_deref(), node.id.as_str()));
        let views = grouped(reported);
        let view = |(leader, ids): (&Option<&str>, &Vec<&str>)| match leader {
            Some(leader) => format!("node {leader} (according to {})", nodes(ids)),
            None => format!("nobody (according to {})", nodes(ids)),
        };
        let list = || views.iter().map(view).collect::<Vec<_>>().join(", ");
        (views.len() > 1).then(|| {
            format!(
                "the nodes disagree about the leader: {}. This is normal for a few seconds",
                list()
            )
        })
    }
}

fn versions(cluster: &ClusterView) -> Option<String> {
    let reported =
        cluster.nodes.iter().filter_map(|node| Some((node.version.as_ref()?, node.id.as_str())));
    let versions = grouped(reported);
    let of = |(version, ids): (&&String, &Vec<&str>)| format!("{version} on {}", nodes(ids));
    let list = || versions.iter().map(of).collect::<Vec<_>>().join(", ");
    (versions.len() > 1).then(|| format!("the versions differ: {}. Finish the upgrade", list()))
}

fn grouped<'a, K: Ord>(pairs: impl Iterator<Item = (K, &'a str)>) -> BTreeMap<K, Vec<&'a str>> {
    let mut groups = BTreeMap::<K, Vec<&str>>::new();
    pairs.for_each(|(key, id)| groups.entry(key).or_default().push(id));
    groups
}

/// Formats node ids as "node 1" or "nodes 1, 2".
pub(crate) fn nodes(ids: &[&str]) -> String {
    let noun = if ids.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", ids.join(", "))
}

/// Returns an error's message without the node's address, for callers that name the node
/// themselves.
pub(crate) fn reason(error: &Error) -> String {
    match error {
        Error::Rejected(problem) => problem.detail.clone(),
        Error::NoResponse { detail, .. } | Error::Untrusted { detail, .. } => detail.clone(),
        other => other.to_string(),
    }
}
