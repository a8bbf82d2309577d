//! `roster events`: past changes and their reasons.

use clap::ValueEnum;
use roster_client::{Client, EventsRequest, Order, Page, Revision};

use crate::commands::target::Target;
use crate::show::event_lines::{HEADER, name, row};
use crate::show::output::{CommandError, Output, note, print, print_json, print_name};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: roster events --app pay --reason expired --since 2026-11-21T20:00:00Z"
)]
pub struct Events {
    /// Only changes of this app
    #[arg(long, value_name = "APP")]
    app: Option<String>,
    /// Only changes of instances with this id
    #[arg(long, value_name = "ID")]
    instance: Option<String>,
    /// Only changes made with the access token of this name
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
    /// Only changes of this lock; can be repeated
    #[arg(long, value_name = "NAME")]
    lock: Vec<String>,
    /// Only changes of this election; can be repeated
    #[arg(long, value_name = "NAME")]
    election: Vec<String>,
    /// Only changes of this kind: app, instance, document, ring, lock, election, shard (created or
    /// deleted), worker (a shard was assigned or taken away), alarm (a slowdown of mass removals
    /// began or ended), token, or audit (other actions of operators); can be repeated, except
    /// for the last two, which have histories of their own [default: all except token and audit]
    #[arg(long, value_name = "KIND")]
    kind: Vec<String>,
    /// Only changes with this reason; can be repeated
    ///
    /// expired: the heartbeats stopped. deregistered: the instance removed itself. operator: an
    /// operator made the change. replaced: another process took over the id. released: a lock or
    /// shard was given up. worker-left: a shard's worker is gone.
    ///
    /// Alarms end with recovered (the heartbeats came back) or evicted (the silent instances were
    /// removed).
    #[arg(long, value_name = "REASON")]
    reason: Vec<String>,
    /// Only changes after this time (2026-11-21T20:36:17Z) or revision (the number in the REVISION
    /// column)
    #[arg(long, value_name = "WHEN")]
    since: Option<String>,
    /// Only changes up to this revision or time
    #[arg(long, value_name = "WHEN")]
    until: Option<String>,
    /// Maximum number of changes: the newest ones, or with --order asc the oldest
    #[arg(long, default_value_t = 500, value_name = "COUNT")]
    limit: usize,
    /// Sort by revision: oldest first (asc) or newest first (desc)
    #[arg(long, value_enum, default_value_t = OrderArg::Desc, value_name = "ORDER")]
    order: OrderArg,
    #[command(flatten)]
    target: Target,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OrderArg {
    Asc,
    Desc,
}

impl Events {
    pub async fn run(self) -> Result<(), CommandError> {
        self.target.read(async |client| self.show(client).await).await
    }

    async fn show(&self, client: &Client) -> Result<(), CommandError> {
        let output = self.target.output;
        let style = self.target.style();
        let mut pages = client.events(self.request());
        let mut header = (output.is_table() && style.headers).then_some(HEADER);
        let mut reported = Vec::new();
        while let Some(page) = pages.next_page().await? {
            report_missing(&page.missing, &mut reported);
            if let Some(header) = header.take() {
                print(header)?;
            }
            show(&page, output, style.colours)?;
        }
        if self.by.is_some() && self.kind.is_empty() && output.is_table() {
            note("administrative changes are not shown; see --kind token and --kind audit");
        }
        Ok(())
    }

    fn request(&self) -> EventsRequest {
        EventsRequest {
            app: self.app.clone(),
            instance: self.instance.clone(),
            by: self.by.clone(),
            locks: self.lock.clone(),
            elections: self.election.clone(),
            kinds: self.kind.clone(),
            reasons: self.reason.clone(),
            since: self.since.clone(),
            until: self.until.clone(),
            order: match self.order {
                OrderArg::Asc => Order::Asc,
                OrderArg::Desc => Order::Desc,
            },
            limit: Some(self.limit),
        }
    }
}

fn show(page: &Page, output: Output, coloured: bool) -> Result<(), CommandError> {
    for event in &page.events {
        match output {
            Output::Table | Output::Wide => print(&row(event, false, coloured))?,
            Output::Name => print_name(&name(event))?,
            Output::Json => print_json(&event.line)?,
        }
    }
    Ok(())
}

/// Reports ranges of revisions that are missing in the node's history. Otherwise it would seem that
/// nothing changed in them. Pages may come from different nodes, so the ranges are reported again
/// if they differ from `reported`.
fn report_missing(missing: &[(Revision, Revision)], reported: &mut Vec<(Revision, Revision)>) {
    if missing == reported {
        return;
    }
    *reported = missing.to_vec();
    if missing.is_empty() {
        return;
    }
    note(&format!(
        "the history of this node lacks some revisions, so their changes are not shown: {}; \
         another node may have them",
        ranges(missing)
    ));
}

/// Maximum number of gaps in a node's event history (ranges of missing revisions) to print; the
/// newest ones are shown. A node has many gaps only if its disk is failing.
const RANGES_SHOWN_MAX: usize = 20;

fn ranges(ranges: &[(Revision, Revision)]) -> String {
    let omitted = ranges.len().saturating_sub(RANGES_SHOWN_MAX);
    let reported = ranges[omitted..].iter().map(|(from, to)| format!("{from} to {to}"));
    let reported = reported.collect::<Vec<_>>().join(", ");
    match omitted {
        0 => reported,
        _ => format!("{omitted} older ranges, {reported}"),
    }
}
