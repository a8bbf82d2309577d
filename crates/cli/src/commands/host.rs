//! `roster host`: the machines on which agents run.

use roster_client::{Call, Error, path};
use roster_registry::duration::Span;
use roster_wire::app::CountsView;
use roster_wire::host::{HostChanged, HostDrainBody, HostLine, HostView};
use roster_wire::list::HostList;

use crate::commands::instance::{drain_summary, require_complete};
use crate::commands::lists::{List, Source, changes_of};
use crate::commands::target::Target;
use crate::show::escape::escaped;
use crate::show::output::{CommandError, note, print_response};
use crate::show::table::{Table, dash_if_empty};

const COLUMNS: &[&str] = &["HOST", "STATE", "ADDRESS", "ZONE", "VERSION", "+>AGENTS", "INSTANCES"];

#[derive(Debug, clap::Args)]
pub struct Host {
    #[command(subcommand)]
    what: HostCommand,
}

#[derive(Debug, clap::Subcommand)]
enum HostCommand {
    /// List the hosts that run an agent or are drained
    #[command(after_help = "Example: roster host list")]
    List(List),
    /// Show a host with its agents and instances
    #[command(visible_alias = "get", after_help = "Example: roster host show web-1")]
    Show(HostRef),
    /// Take all instances on a host out of service, until the host is resumed
    ///
    /// The drain also applies to instances that register later, and persists across reboots.
    #[command(after_help = "Example: roster host drain web-1 --reason 'new kernel' --wait")]
    Drain(Drain),
    /// Return a drained host to service
    #[command(after_help = "Example: roster host resume web-1")]
    Resume(HostRef),
}

#[derive(Debug, clap::Args)]
struct HostRef {
    /// Name of the host
    host: String,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Drain {
    #[command(flatten)]
    which: HostRef,
    /// Reason, shown to other operators
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    reason: String,
    /// Wait up to this long until all clients that watch the apps on this host have seen the drain
    /// [without a value: 1m]
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "1m")]
    wait: Option<Span>,
}

impl Host {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            HostCommand::List(List { paging, target }) => {
                let call = Call::get("/v1/hosts".into());
                let name = |line: &HostLine| line.host.clone();
                let source = Source { target: &target, call, columns: COLUMNS, row, name };
                source.show_list::<HostList>(paging, changes_of(&["instance"])).await
            }
            HostCommand::Show(which) => {
                let text = |view| describe(&which.target, view);
                which.target.show(Call::get(which.path(&[])?), &which.host, text).await
            }
            HostCommand::Drain(drain) => drain.run().await,
            HostCommand::Resume(which) => {
                let text = |HostChanged { host, revision, .. }| {
                    format!("host {} is in service as of revision {revision}", escaped(&host))
                };
                which.target.send(Call::delete(which.path(&["drain"])?), &which.host, text).await
            }
        }
    }
}

impl HostRef {
    fn path(&self, more: &[&str]) -> Result<String, Error> {
        path(&[&["v1", "hosts", &self.host], more].concat())
    }
}

impl Drain {
    async fn run(self) -> Result<(), CommandError> {
        let body = HostDrainBody { reason: Some(self.reason.into()) };
        let call = Call::put(self.which.path(&["drain"])?).json(&body)?;
        let client = self.which.target.client()?;
        let response = match self.wait {
            Some(Span(wait)) => client.send_drain(call, wait).await?,
            None => client.send(call).await?,
        };
        let HostChanged { host, revision, drain } = response.json()?;
        print_response(self.which.target.output, &response, &host, || {
            let subscribers = drain_summary(drain.as_ref());
            Ok(format!(
                "host {} is draining as of revision {revision}{subscribers}",
                escaped(&host)
            ))
        })?;
        require_complete(drain, "the host")
    }
}

fn row(table: &mut Table, line: &HostLine) {
    let HostLine { host, state, address, zone, version, agent_count, counts, .. } = line;
    if line.is_ambiguous {
        note(&format!(
            "several machines with different addresses use the host name {}",
            escaped(host)
        ));
    }
    let [address, zone, version] = [address, zone, version].map(|text| dash_if_empty(text));
    table.row(&[host, state, &address, &zone, &version, agent_count, &format_counts(*counts)]);
}

/// Formats instance counts by state, such as `3 up, 1 unhealthy`.
fn format_counts(counts: CountsView) -> String {
    let parts = counts.by_state().into_iter().filter(|(_, count)| *count > 0);
    let parts = Vec::from_iter(parts.map(|(state, count)| format!("{count} {}", state.as_str())));
    if parts.is_empty() { "-".into() } else { parts.join(", ") }
}

fn describe(target: &Target, HostView { line, agents, instances }: HostView) -> String {
    let mut host_table = target.table(COLUMNS);
    row(&mut host_table, &line);
    let drained = line.drained.map(|it| {
        let reason = if it.reason.is_empty() { String::new() } else { format!(": {}", it.reason) };
        escaped(&format!("drained since {}{reason}", it.since))
    });
    let mut agent_table =
        target.table(&["AGENT", "SESSION", "TOKEN", "ADDRESS", "VERSION", "TTL", "STATE"]);
    for it in &agents {
        let state = if it.suspect { "suspect" } else { "up" };
        let token = dash_if_empty(it.token.as_deref().unwrap_or_default());
        agent_table.row(&[
            &it.name,
            &it.session,
            &token,
            &it.address,
            &it.version,
            &it.ttl,
            &state,
        ]);
    }
    let mut instance_table = target.table(&["APP", "ID", ">PORT", "STATE", "HEALTH"]);
    for it in &instances {
        let detail = it.health.as_ref().and_then(|health| health.detail.as_deref());
        let detail = dash_if_empty(detail.unwrap_or_default());
        instance_table.row(&[&it.app, &it.id, &it.port, &it.state, &detail]);
    }
    let parts = [
        Some(host_table.text()),
        drained,
        (!agents.is_empty()).then(|| agent_table.text()),
        (!instances.is_empty()).then(|| instance_table.text()),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join("\n\n")
}
