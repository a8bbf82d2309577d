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
    /// Show only changes to this app
    #[arg(long, value_name = "APP")]
    app: Option<String>,
    /// Show only changes to instances with this id
    #[arg(long, value_name = "ID")]
    instance: Option<String>,
    /// Show only changes made with the access token that has this name
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
    /// Show only changes to this lock; can be repeated
    #[arg(long, value_name = "NAME")]
    lock: Vec<String>,
    /// Show only changes to this election; can be repeated
    #[arg(long, value_name = "NAME")]
    election: Vec<String>,
    /// Show only changes of this kind; can be repeated [default: all except key, token and audit]
    ///
    /// The kinds are app, instance, document, ring, lock, election, shard, worker, handover, alarm,
    /// key, token and audit.
    ///
    /// Use shard to see when shards were created or deleted. Use worker to see when shards were
    /// assigned or revoked, and handover to see when workers prepared for them. Use alarm to see
    /// when the cluster started or stopped slowing down evictions. Use audit to see operator actions
    /// that no other kind covers.
    ///
    /// The kinds token and audit are each stored in a separate history, so they cannot be combined
    /// with any other kind.
    #[arg(long, value_name = "KIND")]
    kind: Vec<String>,
    /// Show only changes with this reason; can be repeated
    ///
    /// Reasons include expired (the heartbeats stopped), deregistered (the instance removed
    /// itself), operator (an operator made the change), revoked (its token was revoked), replaced
    /// (another process took over the id), released (a lock or shard was given up), worker-left (a
    /// shard's worker is gone) and failed (a worker could not run a shard).
    ///
    /// When an alarm ends, the reason is either recovered (heartbeats resumed) or evicted (the
    /// expired instances were removed).
    #[arg(long, value_name = "REASON")]
    reason: Vec<String>,
    /// Show only changes after this time (2026-11-21T20:36:17Z) or revision (the number in the
    /// REVISION column)
    #[arg(long, value_name = "WHEN")]
    since: Option<String>,
    /// Show only changes up to this time or revision
    #[arg(long, value_name = "WHEN")]
    until: Option<String>,
    /// Maximum number of changes to show. The newest changes are shown, or the oldest if --order is
    /// asc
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
            note(
                "administrative changes are not shown; to list them, use --kind token or --kind audit",
            );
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

/// Warns about revision ranges that are missing from the node's event history, so that the user
/// does not mistake a gap for a period without changes.
///
/// `reported` holds the ranges from the previous warning. Each page of events may come from a
/// different node, so a new warning is printed whenever the ranges change.
fn report_missing(missing: &[(Revision, Revision)], reported: &mut Vec<(Revision, Revision)>) {
    if missing == reported {
        return;
    }
    *reported = missing.to_vec();
    if missing.is_empty() {
        return;
    }
    note(&format!(
        "this node's history is missing some revisions, so their changes are not shown: {}; \
         another node may have them",
        ranges(missing)
    ));
}

/// Maximum number of gaps (ranges of missing revisions) to list when warning that a node's event
/// history is incomplete. The newest gaps are listed. A node should have this many gaps only if its
/// disk is failing.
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
