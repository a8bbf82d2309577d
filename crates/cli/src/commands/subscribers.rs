//! `roster app subscribers`: shows the subscribers of an app as a list or a dependency tree.

use std::collections::BTreeSet;

use roster_client::{Call, path};
use roster_wire::subscriber::{Dependency, DependencyList, SubscriberList};

use crate::commands::target::Target;
use crate::show::escape::escaped;
use crate::show::output::{CommandError, note};
use crate::show::table::{Table, or_dash};

/// Maximum depth of the dependency tree.
const DEPTH_MAX: usize = 32;

#[derive(Debug, clap::Args)]
pub(crate) struct Subscribers {
    /// Name of the app
    app: String,
    /// Show a tree of the apps that depend on this app, directly or indirectly
    #[arg(long)]
    graph: bool,
    #[command(flatten)]
    target: Target,
}

impl Subscribers {
    pub async fn run(self) -> Result<(), CommandError> {
        if !self.graph {
            let call = Call::get(path(&["v1", "apps", &self.app, "subscribers"])?);
            return self.target.send(call, &self.app, table).await;
        }
        let text = |list: DependencyList| {
            warn_about_unresponsive(&list.unresponsive_nodes);
            if list.truncated {
                note(
                    "the cluster has too many dependencies to list them all, so the tree may be incomplete",
                );
            }
            let mut lines = vec![escaped(&self.app)];
            let mut shown = BTreeSet::from([self.app.as_str()]);
            append_branches(&list.dependencies, &self.app, &[], &mut shown, &mut lines);
            lines.join("\n")
        };
        self.target.send(Call::get("/v1/dependencies".into()), &self.app, text).await
    }
}

fn table(list: SubscriberList) -> String {
    warn_about_unresponsive(&list.unresponsive_nodes);
    if list.omitted > 0 {
        note(&format!("{} more subscribers are not shown", list.omitted));
    }
    let columns = ["APP", "ID", "ADDRESS", "PROTOCOL", "TOKEN", "NODE", "STATE", "CHANGES"];
    let mut table = Table::new(&columns);
    for it in list.subscribers {
        let state = match (it.stalled, it.connected) {
            (true, _) => "stalled",
            (false, true) => "connected",
            (false, false) => "away",
        };
        let changes = it.behind.map(|behind| match behind {
            0 => "current".into(),
            1 => "1 revision behind".into(),
            _ => format!("{behind} revisions behind"),
        });
        table.row(&[
            &or_dash(it.app),
            &or_dash(it.id),
            &or_dash(it.address),
            &it.protocol,
            &or_dash(it.token),
            &it.node,
            &state,
            &or_dash(changes.into_iter().chain(it.detail).reduce(|it, detail| it + "; " + &detail)),
        ]);
    }
    table.text()
}

fn warn_about_unresponsive(unresponsive_nodes: &[String]) {
    for node in unresponsive_nodes {
        note(&format!(
            "node {node} did not respond or has just started, so subscribers may be missing"
        ));
    }
}

/// Appends one level of the dependency tree: a line for each app that subscribes to `app`. Then
/// recurses into each of these apps, unless it is already in the `shown` set. `margins` holds the
/// line prefix, with one segment per tree level.
fn append_branches<'a>(
    all: &'a [Dependency],
    app: &str,
    margins: &[&str],
    shown: &mut BTreeSet<&'a str>,
    lines: &mut Vec<String>,
) {
    let subscribes =
        |edge: &&Dependency| edge.to.as_ref().map_or(margins.is_empty(), |to| to == app);
    let mut edges = all.iter().filter(subscribes).peekable();
    while let Some(Dependency { from, to, subscribers }) = edges.next() {
        let (fork, margin) =
            if edges.peek().is_some() { ("├─ ", "│  ") } else { ("└─ ", "   ") };
        let name = from.as_deref().map_or_else(|| "(no app named)".into(), escaped);
        let of_all = if to.is_none() { ", of all apps" } else { "" };
        lines.push(format!("{}{fork}{name} ({subscribers}{of_all})", margins.concat()));
        if let Some(from) =
            from.as_deref().filter(|it| margins.len() < DEPTH_MAX && shown.insert(it))
        {
            append_branches(all, from, &[margins, &[margin]].concat(), shown, lines);
        }
    }
}
