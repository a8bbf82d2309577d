//! `roster cluster`: nodes, alarms and evictions.

mod evictions;

use roster_client::{Call, Error};
use roster_wire::cluster::{ClusterView, UpgradedView};

use crate::commands::node::role;
use crate::commands::target::Target;
use crate::connect::survey::{Survey, nodes, outage, reason};
use crate::show::escape::escaped;
use crate::show::output::{CommandError, Output, print, print_json, print_name};
use crate::show::table::{Table, TableStyle, or_dash};

#[derive(Debug, clap::Args)]
pub struct Cluster {
    #[command(subcommand)]
    what: ClusterCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ClusterCommand {
    /// Query all nodes and show their roles, the leader, and any problems
    ///
    /// Problems include full disks, unreachable nodes, and nodes that disagree about the leader or
    /// the data. The exit code is 0 if the cluster accepts writes, and 5 if it does not. It is 1 if
    /// the cluster accepts writes but would lose its quorum if one more voter stopped.
    #[command(visible_alias = "status", after_help = "Example: roster cluster show -o wide")]
    Show(Target),
    /// Finish an upgrade: enable the features of the Roster version that all nodes now run
    ///
    /// This command installs nothing. It raises the cluster version, which switches the cluster to
    /// the newest data format, and fails unless every node supports that format. This cannot be
    /// undone: nodes that run an older Roster version can no longer join. Requires the grant
    /// `admin *`.
    Upgrade(Target),
    /// Show and control evictions, the removal of instances whose heartbeats have stopped
    ///
    /// If many instances expire within a short time, the cause may be a network failure, so the
    /// cluster slows evictions down. This is called self-preservation. Without a subcommand, shows
    /// whether it is active.
    Evictions(evictions::Evictions),
}

impl Cluster {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            ClusterCommand::Show(target) => show(&target).await,
            ClusterCommand::Upgrade(target) => upgrade(&target).await,
            ClusterCommand::Evictions(evictions) => evictions.run().await,
        }
    }
}

async fn show(target: &Target) -> Result<(), CommandError> {
    let survey = Survey::of(&target.connection()?).await;
    let (cluster, response) = survey.cluster()?;
    let writable = survey.writable();
    match target.output {
        Output::Name => cluster.nodes.iter().try_for_each(|node| print_name(&node.id))?,
        Output::Json => print_json(&String::from_utf8_lossy(&response.body))?,
        Output::Table | Output::Wide => {
            let mut text = status_text(cluster, &writable, target.style());
            for difference in survey.failures().into_iter().chain(survey.differences()) {
                text += &format!("\n\n{}", escaped(&difference));
            }
            print(&text)?;
        }
    }
    writable.map_err(CommandError::AlreadyPrinted)?;
    match cluster.alarms.iter().find(|alarm| alarm.code == "quorum-at-risk") {
        Some(alarm) => Err(format!("alarm {}: {}", alarm.code, escaped(&alarm.detail)).into()),
        None => Ok(()),
    }
}

async fn upgrade(target: &Target) -> Result<(), CommandError> {
    // Retrying is safe: upgrading a cluster that is already upgraded changes nothing.
    let call = Call::post("/v1/cluster/upgrade".into()).idempotent();
    let text = |UpgradedView { cluster_version, revision }| {
        format!("the cluster version is {cluster_version} as of revision {revision}")
    };
    target.send(call, "", text).await
}

const COLUMNS: [&str; 8] =
    ["NODE", "ROLE", "API", "+PEER", ">APPLIED", ">LAG", "+STATE HASH", "VERSION"];

fn status_text(status: &ClusterView, writable: &Result<(), Error>, style: TableStyle) -> String {
    let mut table = Table::with(&COLUMNS, style);
    for node in &status.nodes {
        let role = role(node);
        table.row(&[
            &node.id,
            &role,
            &node.api,
            &node.peer,
            &or_dash(node.applied),
            &or_dash(node.lag),
            &or_dash(node.state_hash),
            &or_dash(node.version.as_ref()),
        ]);
    }
    let writes = match writable {
        Ok(()) => "writes succeed".to_owned(),
        // An alarm explains why writes fail, and the table of alarms is printed below, so do not
        // repeat the reason here.
        Err(_) if outage(status).is_some() => "writes fail".to_owned(),
        Err(e) => format!("writes fail: {}", escaped(&reason(e))),
    };
    let voters = voters_text(status);
    let backup = backup_text(status);
    let mut text =
        format!("{}\n{writes}\n{voters}\n{backup}\n\n{}", headline(status), table.text());
    if !status.alarms.is_empty() {
        let mut table = Table::with(&["ALARM", "SINCE", "DETAILS"], style);
        for alarm in &status.alarms {
            table.row(&[&alarm.code, &alarm.since, &alarm.detail]);
        }
        text += &format!("\n\n{}", table.text());
    }
    text
}

fn voters_text(status: &ClusterView) -> String {
    let voting = status.nodes.iter().filter(|node| node.votes).count();
    let wanted = status.voters;
    let all = status.nodes.len();
    let advice = if wanted > all { "; add nodes with `roster serve --join`" } else { "" };
    format!("voters: {voting}, wanted: {wanted}{advice}")
}

/// Describes the most recent backup for the status output. Only the node that served a backup knows
/// about it, so an unreachable node may have served a newer one. The message therefore names any
/// unreachable nodes.
fn backup_text(status: &ClusterView) -> String {
    let backups =
        status.nodes.iter().filter_map(|node| Some((node.last_backup.as_ref()?, &node.id)));
    let last = backups.max().map(|(time, id)| format!("last backup at {time}, by node {id}"));
    let unreachable = status.nodes.iter().filter(|node| node.role.is_none());
    let unreachable: Vec<_> = unreachable.map(|node| node.id.as_str()).collect();
    let text = match (last, unreachable.as_slice()) {
        (Some(last), []) => last,
        (Some(last), ids) => {
            format!("{last}; unreachable {} may have made a newer backup", nodes(ids))
        }
        (None, []) => "no backup since the nodes started".to_owned(),
        (None, ids) => {
            format!("last backup unknown: unreachable {} may have made a backup", nodes(ids))
        }
    };
    escaped(&text)
}

fn headline(status: &ClusterView) -> String {
    let Some(id) = status.cluster_id.as_deref().map(escaped) else {
        return "no reachable node belongs to a cluster yet; run `roster health` to see why".into();
    };
    let leader = match &status.leader {
        Some(leader) => format!("node {} is the leader in term {}", escaped(leader), status.term),
        None => format!("no leader known in term {}", status.term),
    };
    let heartbeats = status.heartbeats_per_second;
    let heartbeats = heartbeats
        .map(|heartbeats| format!("; {heartbeats} heartbeats per second"))
        .unwrap_or_default();
    let upgrade = if status.can_upgrade {
        format!(
            "\ncluster version {}; run `roster cluster upgrade` to raise it",
            status.cluster_version
        )
    } else {
        String::new()
    };
    format!("cluster {id}; {leader}{heartbeats}{upgrade}")
}

#[cfg(test)]
mod tests {
    use roster_wire::cluster::{MemberView, Role};
    use roster_wire::scalar::Moment;

    use super::*;
    use crate::connect::samples::{alarm, cluster, member};

    #[test]
    fn unreachable_nodes_and_alarms_are_shown() {
        let nodes = vec![member(1, Some(Role::Follower)), member(2, None)];
        let alarms = vec![alarm("disk-full")];
        let status = ClusterView { leader: None, can_upgrade: true, alarms, ..cluster(nodes) };
        let text = status_text(&status, &Ok(()), TableStyle::default());
        let parts = [
            "no leader known in term 7",
            "follower",
            "unreachable",
            "disk-full",
            "cluster version 1; ",
        ];
        for part in parts {
            assert!(text.contains(part), "{part:?} is missing in\n{text}");
        }
        assert!(!text.contains("7500"), "peer addresses are for wide tables only:\n{text}");
    }

    /// Returns the status output for a test cluster with two nodes. `voters` is the configured
    /// number of voters, `second` is the role of node 2, and `last_backup` is the time of node 1's
    /// last backup.
    fn shown(voters: usize, second: Option<Role>, last_backup: Option<Moment>) -> String {
        let first = MemberView { last_backup, ..member(1, Some(Role::Leader)) };
        let status = ClusterView { voters, ..cluster(vec![first, member(2, second)]) };
        status_text(&status, &Ok(()), TableStyle::default())
    }

    #[test]
    fn a_node_that_is_down_may_have_served_the_last_backup() {
        let noon = Moment(12 * 60 * 60 * 1000);
        for (second, backup, line) in [
            (Some(Role::Follower), None, "no backup since the nodes started"),
            (Some(Role::Follower), Some(noon), "last backup at noon, by node 1"),
            (None, None, "last backup unknown: unreachable node 2 may have made a backup"),
            (
                None,
                Some(noon),
                "last backup at noon, by node 1; unreachable node 2 may have made a newer backup",
            ),
        ] {
            let text = shown(2, second, backup).replace("1970-01-01T12:00:00.000Z", "noon");
            assert!(text.lines().any(|shown| shown == line), "{line:?} is missing in\n{text}");
        }
    }

    #[test]
    fn the_wanted_number_of_voters_is_shown() {
        for (wanted, line) in [
            (1, "voters: 2, wanted: 1"),
            (5, "voters: 2, wanted: 5; add nodes with `roster serve --join`"),
        ] {
            let text = shown(wanted, Some(Role::Follower), None);
            assert!(text.lines().any(|shown| shown == line), "{line:?} is missing in\n{text}");
        }
    }
}
