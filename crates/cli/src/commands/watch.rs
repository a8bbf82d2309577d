//! `roster watch`: prints the current state, then every change.

use roster_client::{Item, Revision, WatchRequest};

use crate::commands::target::Target;
use crate::show::event_lines::{HEADER, name, row};
use crate::show::output::{
    CommandError, Output, note, output_closed, print, print_json, print_name,
};
use crate::supervise::shutdown;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: roster watch --app pay --kind instance -o json")]
pub struct Watch {
    /// Show only changes to this app; can be repeated
    #[arg(long, value_name = "APP")]
    app: Vec<String>,
    /// Show only changes to this lock; can be repeated
    #[arg(long, value_name = "NAME")]
    lock: Vec<String>,
    /// Show only changes to this election; can be repeated
    #[arg(long, value_name = "NAME")]
    election: Vec<String>,
    /// Show only changes of this kind: app, instance, document, ring, lock, election, shard, worker,
    /// handover, alarm or key; can be repeated. Use 'shard' to see shards being created or deleted, and
    /// 'worker' to see them being assigned or revoked. Use 'alarm' to see when the cluster's
    /// protection against mass evictions starts or stops
    #[arg(long, value_name = "KIND")]
    kind: Vec<String>,
    /// Show only instances that match this label selector, such as 'zone=a,version in
    /// (1,2),!canary'. Keys: app, id, ip, port, hostname, version, zone, weight, state, tag, and
    /// any metadata key. An instance that stops matching is shown as deleted. Implies --kind
    /// instance
    #[arg(long, value_name = "SELECTOR")]
    filter: Option<String>,
    /// Skip the current state and show every change after this revision (the number in the REVISION
    /// column); fails if some of these changes are no longer stored
    #[arg(long, value_name = "REVISION")]
    from: Option<Revision>,
    #[command(flatten)]
    target: Target,
}

impl Watch {
    pub async fn run(self) -> Result<(), CommandError> {
        let output = self.target.output;
        let style = self.target.style();
        if output.is_table() && style.headers {
            print(HEADER)?;
        }
        shutdown::until_signal(Box::pin(self.target.read(async |client| {
            let mut watch = client.watch(self.request());
            loop {
                let item = watch.next().await?;
                show(&item, output, style.colours)?;
                report(&item);
            }
        })))
        .await
    }

    /// Builds the watch request. By default, the watch restarts from the current state if changes
    /// that it needs are no longer stored. With `--from`, the watch fails instead, because the user
    /// has asked for every change.
    fn request(&self) -> WatchRequest {
        WatchRequest {
            apps: self.app.clone(),
            locks: self.lock.clone(),
            elections: self.election.clone(),
            kinds: self.kind.clone(),
            filter: self.filter.clone(),
            restart: self.from.is_none(),
            from: self.from,
            ..WatchRequest::default()
        }
    }
}

/// Prints a watch item to standard output if it is a change or a marker, such as the end of the
/// initial state. Items about the connection status are printed by [`report`] instead.
fn show(item: &Item, output: Output, coloured: bool) -> Result<(), CommandError> {
    match (output, item) {
        (
            Output::Json,
            Item::InitialStateBegin { line, .. }
            | Item::InitialStateEnd { line, .. }
            | Item::Bookmark { line, .. }
            | Item::Compacted { line: Some(line), .. },
        ) => print_json(line),
        (Output::Json, Item::Listed(event) | Item::Changed(event)) => print_json(&event.line),
        (Output::Json, _) => Ok(()),
        (_, Item::Bookmark { .. }) if output_closed() => Err(CommandError::OutputClosed),
        (Output::Name, Item::Listed(event) | Item::Changed(event)) => print_name(&name(event)),
        (Output::Name, _) => Ok(()),
        (_, Item::InitialStateBegin { revision, .. }) => {
            print(&format!("# state at revision {revision}"))
        }
        (_, Item::Listed(event)) => print(&row(event, true, coloured)),
        (_, Item::InitialStateEnd { revision, .. }) => {
            print(&format!("# changes after revision {revision}"))
        }
        (_, Item::Changed(event)) => print(&row(event, false, coloured)),
        _ => Ok(()),
    }
}

fn report(item: &Item) {
    match item {
        Item::Compacted { detail, .. } => {
            note(&format!(
                "some changes were skipped ({detail}); restarting from the current state"
            ));
        }
        Item::Interrupted { endpoint, why } => {
            note(&format!("{endpoint}: {why}; reconnecting"));
        }
        Item::Resumed { endpoint, from: Some(from) } => {
            note(&format!("resumed at {endpoint} after revision {from}"));
        }
        Item::Resumed { endpoint, from: None } => {
            note(&format!("resumed at {endpoint} from the current state"));
        }
        _ => {}
    }
}
