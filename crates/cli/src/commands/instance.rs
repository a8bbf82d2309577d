//! `roster instance`: shows, registers and updates instances, takes them out of service (drain,
//! maintenance), and returns them to service.

mod register;

use std::collections::BTreeMap;
use std::fmt::Display;

use roster_client::{
    Action, Call, Client, Code, Error, Event, EventsRequest, HealthStatus, Incarnation, Item,
    WatchRequest, path,
};
use roster_registry::catalog::State;
use roster_registry::command::OverrideState;
use roster_wire::check::CheckBody;
use roster_wire::heartbeat::RenewedView;
use roster_wire::instance::{
    ChangedView, HealthBody, InstanceView, OutOfServiceState, OverrideBody, OverrideChanged,
    OverrideView, PatchBody,
};
use roster_wire::list::{InstanceList, OverrideList};
use roster_wire::query::{ClearOverrideParams, HeartbeatParams, SearchParams};
use roster_wire::scalar::Integer;
use serde_json::{Value, json};

use crate::commands::drain::{DrainOptions, IN_MAINTENANCE, Subject};
use crate::commands::lists::{Paging, Source, WatchOption, print_next};
use crate::commands::target::Target;
use crate::show::escape::escaped;
use crate::show::event_lines::cause;
use crate::show::output::{
    CommandError, Output, note, output_closed, print, print_json, print_name, qualified,
};
use crate::show::table::{Table, address, dash_if_empty, or_dash};
use crate::supervise::shutdown;

#[derive(Debug, clap::Args)]
pub struct Instance {
    #[command(subcommand)]
    what: InstanceCommand,
}

#[derive(Debug, clap::Subcommand)]
enum InstanceCommand {
    /// Show the instances of one app or of all apps
    #[command(after_help = "Example: roster instance list pay --filter zone=a --watch")]
    List(List),
    /// Show an instance's state and metadata. If the instance has been removed, show when and why
    #[command(
        visible_alias = "get",
        after_help = "Example: roster instance show pay 10.0.0.1:8719"
    )]
    Show(Show),
    /// Register or update an instance, or many from a file
    ///
    /// The app is created if it does not exist. If the id is already registered, only the fields
    /// that you give are changed, and a persistent instance stays persistent. An instance that
    /// sends no heartbeat within its TTL (time to live) is removed; --keep-alive sends the
    /// heartbeats for you.
    ///
    /// The --file input has one JSON object per line, such as
    /// {"app":"pay","id":"a","ip":"10.0.0.1","port":8080,"ttl":"30s"}. Only app and id are
    /// required. The other fields are hostname, version, zone, weight, metadata, tags and session.
    /// A line replaces all fields of an instance that is already registered, except its TTL.
    /// If some lines are rejected, their line numbers are reported and the exit code is 4; the
    /// remaining lines are still registered.
    #[command(
        after_help = "Example: roster instance register pay a --ip 10.0.0.1 --port 8080 --keep-alive\n\
                      roster instance register --file instances.ndjson"
    )]
    Register(register::Register),
    /// Deregister an instance, or many from a file
    ///
    /// A process that is still running usually registers again. To keep it out of service, use
    /// `roster instance maintenance`.
    #[command(
        visible_alias = "delete",
        after_help = "Example: roster instance deregister pay 10.0.0.1:8719 --reason 'moved'"
    )]
    Deregister(register::Deregister),
    /// Send one heartbeat, which restarts an instance's TTL; fails if it is not registered
    #[command(after_help = "Example: roster instance heartbeat pay 10.0.0.1:8719")]
    Heartbeat(Heartbeat),
    /// Change the weight, metadata or tags of an instance
    #[command(after_help = "Example: roster instance update pay a --weight 2 --metadata build=48")]
    Update(Update),
    /// Set an instance's health status, as a health check would
    ///
    /// Only healthy instances receive requests and are assigned hash ring keys and shards. The
    /// status is discarded when the instance is removed. The grant `join` is enough to set the
    /// status. `roster run` and `roster agent` report health automatically.
    #[command(
        after_help = "Example: roster instance health pay/a --status unhealthy --detail 'disk full'"
    )]
    Health(Report),
    /// Take an instance out of service, for example before you stop it
    ///
    /// The instance stays registered with the state `draining`, and must keep sending heartbeats.
    /// Clients that ask for available instances no longer see it, and its hash ring keys and shards
    /// move to other instances. The drain applies only to the current registration, so the next
    /// process that registers this id starts in service. If the instance is in maintenance, the
    /// drain replaces that state. Undo with `roster instance resume`.
    ///
    /// The command fails with exit code 6 if it would leave the app with fewer healthy instances
    /// than its --min-available.
    #[command(
        after_help = "Example: roster instance drain pay 10.0.0.1:8719 --wait 30s --expires 2h"
    )]
    Drain(Override),
    /// Take an instance out of service for maintenance
    ///
    /// The instance stays registered with the state `maintenance`, and must keep sending
    /// heartbeats. Clients that ask for available instances no longer see it, and its hash ring
    /// keys and shards move to other instances. Unlike a drain, maintenance continues if the
    /// instance restarts. Undo with `roster instance resume`.
    ///
    /// Consul's API lists the instance as critical, so a Consul client that ignores health keeps
    /// calling it. A drain also stops such clients.
    ///
    /// The command fails with exit code 6 if it would leave the app with fewer healthy instances
    /// than its --min-available.
    #[command(after_help = "Example: roster instance maintenance pay a --reason 'new disk'")]
    Maintenance(Override),
    /// List the instances that operators have drained or put into maintenance, including ids that
    /// are not currently registered
    #[command(after_help = "Example: roster instance overrides")]
    Overrides(Overrides),
    /// Return an instance to service after `drain` or `maintenance`
    #[command(
        visible_alias = "undrain",
        after_help = "Example: roster instance resume pay 10.0.0.1:8719"
    )]
    Resume(Resume),
}

/// An instance reference on the command line, written as `APP ID` or `APP/ID`.
#[derive(Clone, Debug, clap::Args)]
struct InstanceRef {
    /// Name of the instance's app. You can also pass APP/ID, as printed by `-o name`, and omit the
    /// separate id
    #[arg(value_name = "APP")]
    app: String,
    /// Instance id; required unless the first argument has the form APP/ID
    #[arg(value_name = "ID")]
    id: Option<String>,
}

impl InstanceRef {
    fn key(&self) -> Result<(String, String), Error> {
        if let Some(id) = &self.id {
            return Ok((self.app.clone(), id.clone()));
        }
        let (app, id) = self.app.split_once('/').ok_or_else(|| {
            Error::Invalid(format!(
                "the id is missing: {:?} names only an app; use APP ID or APP/ID",
                self.app
            ))
        })?;
        Ok((app.replace("%2F", "/").replace("%25", "%"), id.to_owned()))
    }

    fn path(&self, more: &[&str]) -> Result<String, Error> {
        let (app, id) = self.key()?;
        path(&[&["v1", "apps", &app, "instances", &id], more].concat())
    }

    fn name(&self) -> Result<String, Error> {
        let (app, id) = self.key()?;
        Ok(qualified(&app, &id))
    }
}

#[derive(Debug, clap::Args)]
struct List {
    /// App whose instances to list [default: all apps]
    app: Option<String>,
    /// Show only instances that match this label selector, such as 'zone=a,version in
    /// (1,2),!canary'. Keys: app, id, ip, port, hostname, version, zone, weight, state, tag, and
    /// any metadata key
    #[arg(long, value_name = "SELECTOR")]
    filter: Option<String>,
    /// Show only instances whose id, address, metadata or tags contain this string
    #[arg(short, long = "search", value_name = "TEXT")]
    q: Option<String>,
    /// Show only instances in these states, separated by commas: up, starting, unhealthy, draining,
    /// maintenance or suspect (heartbeats have stopped, but removal is delayed)
    #[arg(long, value_name = "STATES")]
    state: Option<String>,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Show {
    #[command(flatten)]
    which: InstanceRef,
    #[command(flatten)]
    follow: WatchOption,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Heartbeat {
    #[command(flatten)]
    which: InstanceRef,
    /// Fail unless the instance has this incarnation number. The number distinguishes successive
    /// registrations of the same id, and is shown by `roster instance show -o wide`
    #[arg(long, value_name = "NUMBER")]
    incarnation: Option<Incarnation>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
#[group(id = "changes", required = true, multiple = true, args = ["weight", "metadata", "remove_metadata", "tags", "no_tags"])]
struct Update {
    #[command(flatten)]
    which: InstanceRef,
    /// Weight from 1 to 1,024. Instances get hash ring keys and shards in proportion to their
    /// weights
    #[arg(long, value_name = "NUMBER")]
    weight: Option<u16>,
    /// Add or replace a metadata entry; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_and_value)]
    metadata: Vec<(String, String)>,
    /// Remove a metadata entry; can be repeated
    #[arg(long, value_name = "KEY")]
    remove_metadata: Vec<String>,
    /// Replace all existing tags with this tag; repeat the option to set several tags
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Remove all tags
    #[arg(long, conflicts_with = "tags")]
    no_tags: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Report {
    #[command(flatten)]
    which: InstanceRef,
    /// Health status: healthy, starting, unhealthy, draining or maintenance
    #[arg(long, value_name = "STATUS", value_parser = health_status)]
    status: HealthStatus,
    /// Output of the health check, at most 256 bytes
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    detail: String,
    #[command(flatten)]
    target: Target,
}

fn health_status(word: &str) -> Result<HealthStatus, String> {
    let parsed = HealthStatus::ALL.into_iter().find(|status| status.as_str() == word);
    parsed.ok_or_else(|| {
        format!("must be one of {}", HealthStatus::ALL.map(HealthStatus::as_str).join(", "))
    })
}

#[derive(Debug, clap::Args)]
struct Override {
    #[command(flatten)]
    which: InstanceRef,
    /// Reason, shown to other operators. If the instance is already in this state for another reason,
    /// the command asks first
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    reason: String,
    /// Return the instance to service after this duration (2h) or at this time
    /// (2026-11-21T20:00:00Z) [default: never]
    #[arg(long, value_name = "DURATION|TIME")]
    expires: Option<String>,
    #[command(flatten)]
    options: DrainOptions,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Overrides {
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Resume {
    #[command(flatten)]
    which: InstanceRef,
    /// Reason, shown to other operators
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    reason: String,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn key_and_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.into(), value.into())),
        Some(_) | None => Err("must be KEY=VALUE".into()),
    }
}

impl Instance {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            InstanceCommand::List(list) => list.run().await,
            InstanceCommand::Show(show) => show.run().await,
            InstanceCommand::Register(register) => register.run().await,
            InstanceCommand::Deregister(deregister) => deregister.run().await,
            InstanceCommand::Heartbeat(heartbeat) => heartbeat.run().await,
            InstanceCommand::Update(update) => update.run().await,
            InstanceCommand::Health(report) => report.run().await,
            InstanceCommand::Drain(args) => args.set_override(OutOfServiceState::Draining).await,
            InstanceCommand::Maintenance(args) => {
                args.set_override(OutOfServiceState::Maintenance).await
            }
            InstanceCommand::Overrides(overrides) => overrides.run().await,
            InstanceCommand::Resume(resume) => resume.run().await,
        }
    }
}

/// Number of table rows that `instance list --watch` buffers before printing them, while it
/// receives the initial state.
const ROWS_MAX: usize = 1_000;

const COLUMNS: [&str; 14] = [
    "APP",
    "ID",
    "ADDRESS",
    "STATE",
    "ZONE",
    "VERSION",
    ">WEIGHT",
    "+HOSTNAME",
    "+TTL",
    "+SESSION",
    "+>INCARNATION",
    "+REGISTERED AT",
    "+LAST HEARTBEAT",
    "+METADATA",
];

fn row(table: &mut Table, instance: &InstanceView) {
    let metadata = instance.metadata.iter().map(|(key, value)| format!("{key}={value}"));
    let metadata = metadata.collect::<Vec<_>>().join(",");
    table.row(&[
        &instance.app,
        &instance.id,
        &address(&instance.ip, instance.port),
        &instance.state,
        &dash_if_empty(&instance.zone),
        &dash_if_empty(&instance.version),
        &instance.weight,
        &dash_if_empty(&instance.hostname),
        if instance.persistent { &"persistent" } else { &instance.ttl },
        &instance.session,
        &instance.incarnation,
        &instance.registered_at,
        &or_dash(instance.last_heartbeat.flatten()),
        &dash_if_empty(&metadata),
    ]);
}

pub(super) fn name(instance: &InstanceView) -> String {
    qualified(&instance.app, &instance.id)
}

fn source(target: &Target, call: Call) -> Source<'_, InstanceView> {
    Source { target, call, columns: &COLUMNS, row, name }
}

impl List {
    async fn run(self) -> Result<(), CommandError> {
        let call = match &self.app {
            Some(app) => Call::get(path(&["v1", "apps", app, "instances"])?),
            None => Call::get("/v1/instances".into()),
        };
        let call = call.params(&SearchParams {
            filter: self.filter.clone(),
            q: self.q.clone(),
            state: self.state.clone(),
            // Only `-o wide` shows the time of the last heartbeat. Omit it with `--watch`, where
            // every heartbeat would print the row again.
            heartbeats: self.target.output == Output::Wide && !self.paging.follow.watch,
        })?;
        let request = WatchRequest {
            apps: self.app.clone().into_iter().collect(),
            kinds: vec!["instance".into()],
            filter: self.filter.clone(),
            restart: true,
            ..WatchRequest::default()
        };
        // For `--watch`, it is cheapest to print the watch's events directly. But the API cannot
        // filter a watch by `-q` or `--state`, so with these, read the whole list again after each
        // change.
        if self.paging.follow.watch && self.q.is_none() && self.state.is_none() {
            self.target.read(async |client| self.print_watch(client, request.clone()).await).await
        } else {
            source(&self.target, call).show_list::<InstanceList>(self.paging, request).await
        }
    }

    /// Prints the initial state and all later changes directly from a watch. Memory use stays low
    /// regardless of the number of instances.
    async fn print_watch(
        &self,
        client: &Client,
        request: WatchRequest,
    ) -> Result<(), CommandError> {
        let mut watch = client.watch(request);
        let mut table = self.target.table(&COLUMNS);
        shutdown::until_signal(Box::pin(async {
            loop {
                match watch.next().await? {
                    Item::Listed(event) => {
                        self.show_event(&mut table, &event)?;
                        if table.rows() >= ROWS_MAX {
                            self.show_rows(&mut table)?;
                        }
                    }
                    Item::Changed(event) => {
                        self.show_event(&mut table, &event)?;
                        self.show_rows(&mut table)?;
                    }
                    Item::InitialStateEnd { .. } => self.show_rows(&mut table)?,
                    Item::Bookmark { .. } if output_closed() => {
                        return Err(CommandError::OutputClosed);
                    }
                    Item::Interrupted { endpoint, why } => {
                        note(&format!("{endpoint}: {why}; reconnecting"));
                    }
                    Item::Compacted { detail, .. } => {
                        note(&format!(
                            "{detail}; listing all instances again. Instances that are missing from the \
                             new list have been deleted"
                        ));
                    }
                    _ => {}
                }
            }
        }))
        .await
    }

    fn show_rows(&self, table: &mut Table) -> Result<(), CommandError> {
        if self.target.output.is_table() { print_next(table) } else { Ok(()) }
    }

    fn show_event(&self, table: &mut Table, event: &Event) -> Result<(), CommandError> {
        if event.action == Action::Delete {
            return self.show_gone(table, event);
        }
        match self.target.output {
            Output::Json => print_json(&event.value_as::<Value>().unwrap_or_default().to_string()),
            Output::Name => {
                print_name(&qualified(event.app.as_deref().unwrap_or_default(), &event.id))
            }
            Output::Table | Output::Wide => {
                let unreadable =
                    || format!("the event at revision {} contains no instance", event.revision);
                row(table, &event.value_as().ok_or_else(unreadable)?);
                Ok(())
            }
        }
    }

    /// Prints a placeholder entry for an instance that was deleted or no longer matches the filter.
    /// The entry's state includes the reason from the event.
    fn show_gone(&self, table: &mut Table, event: &Event) -> Result<(), CommandError> {
        let app = event.app.as_deref().unwrap_or_default();
        let id = &event.id;
        let incarnation = event.incarnation;
        let reason = &event.reason;
        let state = format!("deleted, {}", reason.as_deref().unwrap_or("deleted"));
        match self.target.output {
            Output::Json => {
                let gone = json!({
                    "app": app, "id": id, "incarnation": incarnation, "state": state,
                    "deleted": true,
                });
                print_json(&gone.to_string())
            }
            Output::Name => Ok(()),
            Output::Table | Output::Wide => {
                let incarnation = or_dash(incarnation);
                let cells = COLUMNS.map(|column| -> &dyn Display {
                    match column {
                        "APP" => &app,
                        "ID" => id,
                        "STATE" => &state,
                        "+>INCARNATION" => &incarnation,
                        _ => &"-",
                    }
                });
                table.row(&cells);
                Ok(())
            }
        }
    }
}

impl Show {
    async fn run(self) -> Result<(), CommandError> {
        match self.show().await {
            Err(CommandError::Client(error))
                if error.code().is_some_and(Code::is_unknown_object) =>
            {
                Err(self.explain(error).await?)
            }
            result => result,
        }
    }

    /// Handles an instance that was not found: if it was registered earlier, prints when and why it
    /// was removed. Returns the error that the command should exit with.
    async fn explain(&self, error: Error) -> Result<CommandError, Error> {
        let (app, id) = self.which.key()?;
        let request = EventsRequest {
            app: Some(app),
            instance: Some(id),
            kinds: vec!["instance".into()],
            limit: Some(1),
            ..EventsRequest::default()
        };
        let mut pages = self.target.client()?.events(request);
        // Skip empty pages: later pages may still have events.
        while let Ok(Some(page)) = pages.next_page().await {
            let Some(event) = page.events.first() else { continue };
            if event.action == Action::Delete {
                let name = self.which.name()?;
                let time = event.time.map_or_else(|| "an unknown time".into(), |at| at.to_string());
                note(&format!("instance {name} was removed at {time} ({})", cause(event)));
                return Ok(CommandError::AlreadyPrinted(error));
            }
            break;
        }
        Ok(CommandError::Client(error))
    }

    async fn show(&self) -> Result<(), CommandError> {
        let call = Call::get(self.which.path(&[])?);
        if self.target.output.is_table() && !self.follow.watch {
            return self
                .target
                .read(async |client| self.describe(client, call.clone()).await)
                .await;
        }
        let (app, _) = self.which.key()?;
        let kinds = vec!["instance".into()];
        let request = WatchRequest { apps: vec![app], kinds, ..WatchRequest::default() };
        source(&self.target, call).show_object(self.follow, request).await
    }

    /// Prints the instance's row, metadata, tags, health and checks, and any operator override (drain or
    /// maintenance).
    async fn describe(&self, client: &Client, call: Call) -> Result<(), CommandError> {
        let instance: InstanceView = client.send(call).await?.json()?;
        let mut table = self.target.table(&COLUMNS);
        row(&mut table, &instance);
        let mut text = table.text();
        if instance.metadata.iter().next().is_some() {
            let mut table = self.target.table(&["METADATA", "VALUE"]);
            instance.metadata.iter().for_each(|(key, value)| table.row(&[&key, &value]));
            text += &format!("\n\n{}", table.text());
        }
        if !instance.tags.is_empty() {
            let mut table = self.target.table(&["TAG"]);
            instance.tags.iter().for_each(|tag| table.row(&[tag]));
            text += &format!("\n\n{}", table.text());
        }
        if let Some(health) = instance.health.clone().map(roster_client::Health::from) {
            let mut table = self.target.table(&["HEALTH", "DETAIL"]);
            table.row(&[&health.status.as_str(), &dash_if_empty(&health.detail)]);
            text += &format!("\n\n{}", table.text());
        }
        if let Some(checks) =
            check_table(&self.target, instance.checks.as_deref().unwrap_or_default())
        {
            text += &format!("\n\n{checks}");
        }
        if let Some(set) = &instance.overridden {
            let mut table = self.target.table(&["OVERRIDE", "SINCE", "EXPIRES", "REASON"]);
            let expires = or_dash(set.expires);
            let reason = dash_if_empty(&set.reason);
            table.row(&[&instance.state, &set.since, &expires, &reason]);
            text += &format!("\n\n{}", table.text());
        }
        print(&text)
    }
}

/// Formats the checks of an instance or a host; `None` if there are none.
pub(super) fn check_table(target: &Target, checks: &[CheckBody]) -> Option<String> {
    let mut table = target.table(&["CHECK", "RESULT", "OF", "KIND", "+NAME", "+NOTES", "OUTPUT"]);
    for check in checks {
        let of = if check.is_of_host { "host" } else { "instance" };
        let [kind, name, notes, output] =
            [&check.kind, &check.name, &check.notes, &check.output].map(|it| dash_if_empty(it));
        table.row(&[&check.id, &check.status.as_str(), &of, &kind, &name, &notes, &output]);
    }
    (!checks.is_empty()).then(|| table.text())
}

impl Heartbeat {
    async fn run(self) -> Result<(), CommandError> {
        let params =
            HeartbeatParams { incarnation: self.incarnation, ..HeartbeatParams::default() };
        let call = Call::put(self.which.path(&["heartbeat"])?).params(&params)?;
        let name = self.which.name()?;
        let text = |RenewedView { ttl, heartbeat_interval: every, .. }| {
            let name = escaped(&name);
            format!("heartbeat for instance {name} accepted; TTL {ttl}, heartbeat interval {every}")
        };
        self.target.send(call, &name, text).await
    }
}

impl Update {
    async fn run(self) -> Result<(), CommandError> {
        let added = self.metadata.iter().map(|(key, value)| (key.into(), Some(value.into())));
        let removed = self.remove_metadata.iter().map(|key| (key.into(), None));
        let metadata: BTreeMap<_, _> = added.chain(removed).collect();
        let patch = PatchBody {
            metadata: (!metadata.is_empty()).then_some(Some(metadata)),
            weight: self.weight.map(|weight| Some(Integer(weight.into()))),
            tags: (self.no_tags || !self.tags.is_empty())
                .then(|| Some(self.tags.iter().map(Into::into).collect())),
            payload: None,
        };
        let call = Call::patch(self.which.path(&[])?).json(&patch)?;
        let name = self.which.name()?;
        let text = |ChangedView { revision, .. }| {
            format!("instance {} was updated at revision {revision}", escaped(&name))
        };
        self.target.send(call, &name, text).await
    }
}

impl Report {
    async fn run(self) -> Result<(), CommandError> {
        let body = HealthBody { status: self.status, detail: Some(self.detail.into()) };
        let call = Call::put(self.which.path(&["health"])?).json(&body)?;
        let name = self.which.name()?;
        let status = self.status.as_str();
        let text = |ChangedView { revision, .. }| {
            format!("instance {} is {status} as of revision {revision}", escaped(&name))
        };
        self.target.send(call, &name, text).await
    }
}

impl Override {
    async fn set_override(self, state: OutOfServiceState) -> Result<(), CommandError> {
        // Check first that the instance exists. The API accepts maintenance for any id, but on the
        // command line an unknown id is most likely a typo.
        let read = Call::get(self.which.path(&[])?);
        let current: InstanceView = self.target.client()?.send(read).await?.json()?;
        let name = self.which.name()?;
        let mut reason = self.reason;
        if let Some(earlier) = current.overridden {
            let was_maintenance = current.state == State::Maintenance.as_str();
            let is_same_state = was_maintenance == (state == OutOfServiceState::Maintenance);
            if is_same_state && reason.is_empty() {
                reason.clone_from(&earlier.reason);
            }
            // Unlike maintenance, a drain ends when the instance restarts.
            let ends_sooner = (was_maintenance && !is_same_state)
                || (self.expires.is_some() && earlier.expires.is_none());
            if ends_sooner || (is_same_state && reason != earlier.reason) {
                let kind = if was_maintenance { "maintenance" } else { "drain" };
                self.options.confirm_replacement(&format!("the {kind} of {name}"), &earlier)?;
            }
        }
        let expires = self.expires.map(Into::into);
        let body = OverrideBody { state, reason: Some(reason.into()), expires };
        let call = Call::put(self.which.path(&["override"])?).json(&body)?;
        let state = match state {
            OutOfServiceState::Draining => "draining",
            OutOfServiceState::Maintenance => IN_MAINTENANCE,
        };
        self.options.run(&self.target, call, Subject { kind: "instance", name: &name, state }).await
    }
}

impl Overrides {
    async fn run(self) -> Result<(), CommandError> {
        let source = Source::<OverrideView> {
            target: &self.target,
            call: Call::get("/v1/overrides".into()),
            columns: &["APP", "ID", "STATE", "SINCE", "EXPIRES", "REASON"],
            row: |table, OverrideView { app, id, state, set, .. }| {
                let state = State::from(OverrideState::from(*state)).as_str();
                let expires = or_dash(set.expires);
                let reason = dash_if_empty(&set.reason);
                table.row(&[app, id, &state, &set.since, &expires, &reason]);
            },
            name: |it| qualified(&it.app, &it.id),
        };
        // This list cannot be watched, because setting an override for an id that is not registered
        // produces no event.
        source.show_list::<OverrideList>(Paging::default(), WatchRequest::default()).await
    }
}

impl Resume {
    async fn run(self) -> Result<(), CommandError> {
        let reason = Some(self.reason).filter(|reason| !reason.is_empty());
        let call = Call::delete(self.which.path(&["override"])?)
            .params(&ClearOverrideParams { reason })?;
        let name = self.which.name()?;
        let text = |_: OverrideChanged| format!("override of instance {} removed", escaped(&name));
        self.target.send(call, &name, text).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn app_and_id_can_be_given_as_one_argument() {
        for (app, id) in [("pay", "10.0.0.1:8719"), ("a/b%2F", "c/d"), ("x", "y")] {
            let which = InstanceRef { app: qualified(app, id), id: None };
            assert_eq!(which.key().expect("a key"), (app.to_owned(), id.to_owned()));
        }
        let two = InstanceRef { app: "a/b".into(), id: Some("c".into()) };
        assert_eq!(two.key().expect("a key"), ("a/b".to_owned(), "c".to_owned()));
        let alone = InstanceRef { app: "pay".into(), id: None };
        assert!(alone.key().expect_err("no id").to_string().contains("the id is missing"));
    }
}
