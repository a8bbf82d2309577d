//! `roster host`: the machines on which agents run.

use roster_client::{Call, Error, path};
use roster_registry::duration::Span;
use roster_registry::names::TokenName;
use roster_wire::app::CountsView;
use roster_wire::host::{HostChanged, HostDrainBody, HostLine, HostOwnerBody, HostView};
use roster_wire::instance::SetOverrideView;
use roster_wire::list::HostList;

use crate::commands::drain::{DrainOptions, Subject};
use crate::commands::instance::check_table;
use crate::commands::lists::{List, Source, changes_of};
use crate::commands::target::{Target, read_optional};
use crate::show::escape::escaped;
use crate::show::output::{CommandError, confirm, note, print_response};
use crate::show::table::{Table, dash_if_empty, or_dash};

const COLUMNS: &[&str] =
    &["HOST", "STATE", "ADDRESS", "ZONE", "VERSION", "+OWNER", "+>AGENTS", "INSTANCES"];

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
    /// Show a host with its agents, checks and instances
    #[command(visible_alias = "get", after_help = "Example: roster host show web-1")]
    Show(HostRef),
    /// Take all instances on a host out of service, until the host is resumed
    ///
    /// The drain also applies to instances that register later, and persists across reboots. It
    /// includes instances without an agent that give the host's name or address.
    ///
    /// The command fails with exit code 6 if it would leave an app with fewer healthy instances than
    /// its --min-available, or with none if that is not set. So it is safe to drain many hosts in
    /// parallel with --wait: each one waits for its turn.
    #[command(after_help = "Example: roster host drain web-1 --reason 'new kernel' --wait")]
    Drain(Drain),
    /// Return a drained host to service
    #[command(after_help = "Example: roster host resume web-1 --wait")]
    Resume(Resume),
    /// Make another token the owner of a host
    ///
    /// Any token can run an agent on a host, but only the owner's agents determine the host's
    /// address, for example in DNS. The first token that uses a host name owns it, until it has not
    /// used it for 3 days. After a transfer, the host has no address until an agent of the new
    /// owner runs there, so the command asks if none does.
    #[command(after_help = "Example: roster host transfer web-1 --to team-b")]
    Transfer(Transfer),
    /// Forget a host whose agent has failed, or that was registered without an agent
    ///
    /// Consul's API lists such a host as a node until then, a failed one for at most 3 days. The
    /// host's drain and its external services stay.
    #[command(after_help = "Example: roster host forget web-1")]
    Forget(HostRef),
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
    /// Reason, shown to other operators. If the host is already drained for another reason, the
    /// command asks first
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    reason: String,
    #[command(flatten)]
    options: DrainOptions,
}

#[derive(Debug, clap::Args)]
struct Resume {
    #[command(flatten)]
    which: HostRef,
    /// Fail with exit code 4 if the host is drained for another reason than this one
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// First wait up to this long until each instance on the host has sent a new heartbeat or has
    /// been removed. Use this after a reboot, which may have left dead instances behind [without a
    /// value: 10m, the maximum]
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "10m")]
    wait: Option<Span>,
}

#[derive(Debug, clap::Args)]
struct Transfer {
    #[command(flatten)]
    which: HostRef,
    /// Name of the token that is to own the host
    #[arg(long, value_name = "TOKEN")]
    to: TokenName,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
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
            HostCommand::Transfer(transfer) => transfer.run().await,
            HostCommand::Forget(which) => {
                let text = |HostChanged { host, revision, .. }| {
                    format!("host {} was forgotten at revision {revision}", escaped(&host))
                };
                which.target.send(Call::delete(which.path(&[])?), &which.host, text).await
            }
            HostCommand::Resume(resume) => resume.run().await,
        }
    }
}

impl HostRef {
    fn path(&self, more: &[&str]) -> Result<String, Error> {
        path(&[&["v1", "hosts", &self.host], more].concat())
    }

    async fn read_drain(&self) -> Result<Option<SetOverrideView>, CommandError> {
        let response = self.target.client()?.send(Call::get(self.path(&[])?)).await?;
        Ok(response.json::<HostView>()?.line.drained)
    }

    fn describe_drain(&self, drain: &SetOverrideView) -> String {
        escaped(&format!("host {} has been {}", self.host, drained_since(drain)))
    }
}

impl Drain {
    async fn run(self) -> Result<(), CommandError> {
        let mut reason = self.reason;
        // Whoever drains a host will resume it, which would also end somebody else's drain.
        if let Some(earlier) = self.which.read_drain().await? {
            if reason.is_empty() {
                note(&self.which.describe_drain(&earlier));
                reason = earlier.reason;
            } else if reason != earlier.reason {
                let what = format!("the drain of host {}", self.which.host);
                self.options.confirm_replacement(&what, &earlier)?;
            }
        }
        let body = HostDrainBody { reason: Some(reason.into()) };
        let call = Call::put(self.which.path(&["drain"])?).json(&body)?;
        let subject = Subject { kind: "host", name: &self.which.host, state: "draining" };
        self.options.run(&self.which.target, call, subject).await
    }
}

impl Resume {
    async fn run(self) -> Result<(), CommandError> {
        let Self { which, reason, wait } = &self;
        if let Some(reason) = reason
            && let Some(drain) = which.read_drain().await?
            && drain.reason != *reason
        {
            note(&which.describe_drain(&drain));
            return Err(CommandError::PartlyRejected(
                "the host was not resumed, because its drain has another reason. Omit --reason to \
                 resume it anyway",
            ));
        }
        let client = which.target.client()?;
        let call = Call::delete(which.path(&["drain"])?);
        let response = match wait {
            Some(Span(wait)) => client.send_drain(call, *wait).await?,
            None => client.send(call).await?,
        };
        print_response(which.target.output, &response, &which.host, || {
            let HostChanged { host, revision, .. } = response.json()?;
            Ok(format!("host {} is in service as of revision {revision}", escaped(&host)))
        })
    }
}

impl Transfer {
    async fn run(self) -> Result<(), CommandError> {
        let Self { which, to, yes } = &self;
        let read = Call::get(which.path(&[])?);
        let current: Option<HostView> = read_optional(&which.target.client()?, read).await?;
        let is_new_owner = |token: &Option<String>| token.as_deref() == Some(to.as_str());
        if let Some(HostView { line, agents, .. }) = current
            && !is_new_owner(&line.owner)
            && !agents.iter().any(|agent| is_new_owner(&agent.token))
        {
            let host = escaped(&line.host);
            let action = format!("leave host {host} without an address until token {to} uses it");
            confirm(*yes, &action)?;
        }
        let call = Call::put(which.path(&["owner"])?).json(&HostOwnerBody { token: to.clone() })?;
        let text = |HostChanged { host, revision, .. }| {
            format!("host {} belongs to token {to} as of revision {revision}", escaped(&host))
        };
        which.target.send(call, &which.host, text).await
    }
}

fn row(table: &mut Table, line: &HostLine) {
    let HostLine { host, state, address, zone, version, agent_count, counts, .. } = line;
    if line.is_ambiguous {
        let of_owner = line.owner.as_ref().map(|owner| {
            format!("; only the address from token {owner} counts (see `roster host transfer`)")
        });
        note(&format!(
            "several machines with different addresses use the host name {}{}",
            escaped(host),
            of_owner.unwrap_or_default()
        ));
    }
    let [address, zone, version] = [address, zone, version].map(|text| dash_if_empty(text));
    let owner = or_dash(line.owner.as_ref());
    let instances = format_counts(*counts);
    table.row(&[host, state, &address, &zone, &version, &owner, agent_count, &instances]);
}

/// Formats instance counts by state, such as `3 up, 1 unhealthy`.
fn format_counts(counts: CountsView) -> String {
    let parts = counts.by_state().into_iter().filter(|(_, count)| *count > 0);
    let parts = Vec::from_iter(parts.map(|(state, count)| format!("{count} {}", state.as_str())));
    if parts.is_empty() { "-".into() } else { parts.join(", ") }
}

fn drained_since(SetOverrideView { reason, since, .. }: &SetOverrideView) -> String {
    let separator = if reason.is_empty() { "" } else { ": " };
    format!("drained since {since}{separator}{reason}")
}

fn describe(target: &Target, HostView { line, agents, instances }: HostView) -> String {
    let mut host_table = target.table(COLUMNS);
    row(&mut host_table, &line);
    let drained = line.drained.map(|it| escaped(&drained_since(&it)));
    let owner = line.owner.map(|owner| format!("owned by token {}", escaped(&owner)));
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
        owner,
        drained,
        line.has_failed.then(|| "its agent has failed; `roster host forget` clears that".into()),
        check_table(target, &line.checks),
        (!agents.is_empty()).then(|| agent_table.text()),
        (!instances.is_empty()).then(|| instance_table.text()),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join("\n\n")
}
