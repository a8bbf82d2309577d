//! Asks all nodes of a cluster for its state, and finds faults by comparing their responses.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use roster_client::{ApiResponse, Call, Error, Options};
use roster_wire::cluster::{AlarmView, ClusterView, MemberView, NodeView};
use roster_wire::error::CheckName;
use roster_wire::scalar::Hex;

use crate::connect::connection::Connection;
use crate::connect::nodes::member_endpoints;

/// Time limit of each request. It is long enough for a node to answer that it cannot reach the
/// others.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the alarm that explains why writes fail.
pub(crate) fn outage(cluster: &ClusterView) -> Option<&AlarmView> {
    let codes = ["read-only", "no-quorum", "no-leader"];
    cluster.alarms.iter().find(|alarm| codes.contains(&alarm.code.as_str()))
}

/// Returns whether most voters answer. Only then can they add a node with a new disk.
fn has_majority(cluster: &ClusterView) -> bool {
    let voters = || cluster.nodes.iter().filter(|node| node.votes);
    2 * voters().filter(|node| node.role.is_some()).count() > voters().count()
}

/// The responses of one node.
#[derive(Debug)]
pub(crate) struct Report {
    /// The node's address and credentials.
    pub at: Connection,
    pub node: Result<NodeView, Error>,
    /// The response of `/v1/cluster`: its parsed fields and the raw response.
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

    fn id(&self) -> Option<&str> {
        self.node.as_ref().ok().map(|node| node.id.as_str())
    }

    fn failed_checks(&self) -> &[CheckName] {
        match &self.ready {
            Err(Error::Rejected(problem)) => &problem.failed_checks,
            Ok(()) | Err(_) => &[],
        }
    }

    fn members(&self) -> &[MemberView] {
        self.cluster.as_ref().map_or(&[], |(cluster, _)| &cluster.nodes)
    }
}

/// Creates a client that asks a node once, and does not wait long.
pub(crate) fn client(node: &Connection) -> Result<roster_client::Client, Error> {
    let options =
        Options { call_timeout: NODE_TIMEOUT, retry_timeout: Duration::ZERO, ..Options::default() };
    node.client_with(options)
}

/// The responses of all nodes.
pub(crate) struct Survey(pub Vec<Report>);

impl Survey {
    /// Asks the given nodes, then the other members that they name.
    pub async fn of(connection: &Connection) -> Self {
        let given = connection.nodes();
        let ask = |node: &String| Report::of(connection.at(node.clone()));
        let mut reports = join_all(given.iter().map(ask)).await;
        let responded: BTreeSet<_> = reports.iter().filter_map(Report::id).collect();
        let members = reports.iter().flat_map(Report::members);
        let others = members.filter(|member| !responded.contains(member.id.as_str()));
        let others: BTreeSet<_> = others.map(|member| &member.api).collect();
        // `member_endpoints` fails if an address, the CA file or the token is invalid. In that
        // case, ask no further nodes.
        let mut others = member_endpoints(connection, others).unwrap_or_default();
        others.retain(|node| !given.contains(node));
        reports.extend(join_all(others.iter().map(ask)).await);
        Self(reports)
    }

    /// Returns the most reliable answer to `/v1/cluster`. Prefers nodes that know the cluster's
    /// members, and among those, nodes that are ready.
    ///
    /// # Errors
    /// The first error, if no node answers.
    pub fn cluster(&self) -> Result<&(ClusterView, ApiResponse), Error> {
        let best = self.0.iter().rev().filter(|report| report.cluster.is_ok());
        let best = best.max_by_key(|report| (!report.members().is_empty(), report.ready.is_ok()));
        match best.or(self.0.first()) {
            Some(report) => report.cluster.as_ref().map_err(Error::clone),
            None => Err(Error::Invalid("no endpoint is given".into())),
        }
    }

    /// Checks whether at least one reachable node accepts writes, judging by `/readyz`. Does not
    /// send a write.
    ///
    /// # Errors
    /// If no node accepts writes, returns the error of one of them.
    pub fn writable(&self) -> Result<(), Error> {
        let mut rejected = None;
        for report in &self.0 {
            match &report.ready {
                Ok(()) => return Ok(()),
                // A drained node fails `/readyz` but still accepts writes.
                Err(_) if report.failed_checks() == [CheckName::InService] => return Ok(()),
                // Prefer a node's explicit rejection, which explains more than a connection error
                // from another node.
                Err(e @ Error::Rejected(_)) => rejected = Some(e),
                Err(e) => rejected = rejected.or(Some(e)),
            }
        }
        rejected.map_or(Ok(()), |e| Err(e.clone()))
    }

    /// Describes nodes whose states have diverged, that belong to another cluster, or that do not
    /// answer, each with advice on what to do.
    pub fn failures(&self) -> Vec<String> {
        let Ok((cluster, _)) = self.cluster() else { return Vec::new() };
        let silent = cluster.nodes.iter().filter_map(|member| self.silent(cluster, member));
        self.diverged().into_iter().chain(self.foreign(cluster)).chain(silent).collect()
    }

    /// Describes the problems that [`Survey::failures`] does not report, the most serious first.
    /// Omits failed readiness checks that add nothing new: those that repeat an alarm, and those
    /// about the leader when the cluster has none.
    pub fn differences(&self) -> Vec<String> {
        let Ok((cluster, _)) = self.cluster() else { return Vec::new() };
        let mut found: Vec<_> = self.not_ready(cluster).collect();
        // A node that is cut off misses all others, too. So the one that most nodes miss is first.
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
        let is_own = |at: &str| at.split("://").last() == Some(api);
        let own = self.0.iter().find(|report| is_own(&report.at.endpoints));
        let why = own.and_then(|report| report.node.as_ref().err());
        match (role, why) {
            (None, why) => {
                let why = why.map_or_else(|| "no response to the other nodes".into(), reason);
                // Without a majority, the alarm `no-quorum` says what to do about lost disks.
                let advice = if has_majority(cluster) {
                    "; if its disk is lost, with `--replace-disk`"
                } else {
                    " with the data that it had"
                };
                Some(format!(
                    "node {id} at {api} does not answer: {why}. Read its log. Start it again{advice}"
                ))
            }
            (Some(_), Some(why)) => Some(format!(
                "node {id} answers the other nodes, but not this machine: {}. Its --advertise-api, now \
                 {api}, must be an address that clients reach, unless they come through a load \
                 balancer. To change it, start the node with an empty data directory and \
                 `--replace-disk`, while all other nodes work",
                reason(why)
            )),
            // No fault: the node answers its peers, and this command did not query it
            // (`member_endpoints` leaves out some addresses).
            (Some(_), None) => None,
        }
    }

    /// Describes a node that this machine can reach but some other nodes cannot. Also returns the
    /// number of those nodes.
    fn cut_off(&self, member: &MemberView) -> Option<(usize, String)> {
        // A node that is starting, or has an empty or a wrong disk, gives its peers no status
        // either. It fails the check `cluster`, which names the real reason.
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
            let is_known = cluster.alarms.iter().any(|alarm| why.contains(&alarm.detail))
                || (is_leaderless && report.failed_checks().first() == Some(&CheckName::Leader));
            (!is_known).then_some((why, report.id()?))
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
            let other = node.cluster_id.as_ref().filter(|id| Some(*id) != cluster.cluster_id.as_ref())?;
            Some(format!(
                "node {} at {} belongs to another cluster, {other}. The address is wrong, or its data \
                 directory is that of the other cluster",
                node.id, report.at.endpoints
            ))
        })
    }

    /// Describes nodes whose states differ. Compares their state hashes at the log indexes for
    /// which several nodes have reported one.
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
            "the state of {groups} differs since revision {index} at the latest. This must never \
             happen: keep copies of their data directories, and report it"
        ))
    }

    fn leaders(&self) -> Option<String> {
        let known = self.0.iter().filter_map(|report| report.node.as_ref().ok());
        let known = known.filter(|node| node.cluster_id.is_some());
        let known = known.map(|node| (node.leader.as_deref(), node.id.as_str()));
        let views = grouped(known);
        let view = |(leader, ids): (&Option<&str>, &Vec<&str>)| match leader {
            Some(leader) => format!("node {leader} (according to {})", nodes(ids)),
            None => format!("nobody (according to {})", nodes(ids)),
        };
        let list = || views.iter().map(view).collect::<Vec<_>>().join(", ");
        (views.len() > 1).then(|| {
            format!(
                "the nodes disagree about the leader: {}. This is normal for some seconds",
                list()
            )
        })
    }
}

fn versions(cluster: &ClusterView) -> Option<String> {
    let known =
        cluster.nodes.iter().filter_map(|node| Some((node.version.as_ref()?, node.id.as_str())));
    let versions = grouped(known);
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

/// Returns the reason of an error without the node's address, because callers name the node
/// themselves.
pub(crate) fn reason(error: &Error) -> String {
    match error {
        Error::Rejected(problem) => problem.detail.clone(),
        Error::NoResponse { detail, .. } | Error::Untrusted { detail, .. } => detail.clone(),
        other => other.to_string(),
    }
}
