//! Registers and deregisters single instances, or many from a file.

use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::ProgressBar;
use roster_client::{
    ApiResponse, Call, Client, Code, Ended, Error, Incarnation, Instance, Outcome, Registered,
    Registration, SessionHandle, SessionSettings, Status, session_number,
};
use roster_registry::duration::Span;
use roster_registry::names::{AppName, InstanceId};
use roster_wire::batch::{BatchBody, BatchView, ItemBody, ItemFailed, ItemView, Op};
use roster_wire::instance::ChangedView;
use roster_wire::query::DeregisterParams;
use roster_wire::scalar::Integer;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use tokio::fs::File;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, BufReader};

use crate::commands::instance::{InstanceRef, key_and_value};
use crate::commands::session::report_heartbeats;
use crate::commands::target::{Target, read_optional};
use crate::show::escape::escaped;
use crate::show::output::{
    CONFLICT, CommandError, Output, confirm, json_line, note, print, print_json, print_name,
    print_response, qualified,
};
use crate::show::progress;
use crate::supervise::shutdown;

/// Maximum number of instances per `POST /v1/instances:batch`. The nodes reject larger batches.
const ITEMS_MAX: usize = 5_000;

/// Maximum size of a batch in bytes. It is lower than the default request size limit of the nodes.
const BYTES_MAX: usize = 2 << 20;

/// Maximum number of rejected `--file` lines to report individually. Any further rejections are
/// only counted.
const REJECTIONS_SHOWN_MAX: u64 = 20;

/// Default TTL of the session that `register --file --keep-alive` opens for its instances.
const KEEP_ALIVE_TTL: Duration = Duration::from_secs(15);

/// The options that describe a single instance, and therefore conflict with `--file`.
const SINGLE_INSTANCE_OPTIONS: [&str; 12] = [
    "app",
    "id",
    "ip",
    "port",
    "hostname",
    "version",
    "zone",
    "weight",
    "metadata",
    "tags",
    "create_only",
    "replace",
];

#[derive(Debug, clap::Args)]
pub(super) struct Register {
    /// Name of the instance's app. You can also pass APP/ID and omit the separate id
    #[arg(value_name = "APP", required_unless_present = "file")]
    app: Option<String>,
    /// Id of the instance, unique within its app; required unless you give APP/ID or --file
    #[arg(value_name = "ID")]
    id: Option<String>,
    /// File with instances to register, one JSON object per line; - for standard input. Each line
    /// replaces the instance with that id as a whole, even a persistent one
    #[arg(long, value_name = "FILE", conflicts_with_all = SINGLE_INSTANCE_OPTIONS)]
    file: Option<PathBuf>,
    /// IP address or host name at which clients can reach the instance [default: none]
    #[arg(long, value_name = "ADDRESS")]
    ip: Option<String>,
    /// Port on which the instance serves; 0 for none [default: 0]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Name of the machine on which the instance runs
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Version of the software that the instance runs
    #[arg(long, value_name = "TEXT")]
    version: Option<String>,
    /// Zone or datacenter in which the instance runs
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// Weight from 1 to 1,024. Instances get hash ring keys and shards in proportion to their
    /// weights [default: 1]
    #[arg(long, value_name = "NUMBER")]
    weight: Option<u16>,
    /// Metadata entry; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_and_value)]
    metadata: Vec<(String, String)>,
    /// Tag that DNS and Consul clients can filter by; can be repeated. Replaces all current tags
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Remove the instance if it sends no heartbeat for this long. Must be between 1s and 24h, and
    /// within the app's own limits. Cannot be combined with --session [default: the app's TTL]
    #[arg(long, value_name = "DURATION", conflicts_with = "session")]
    ttl: Option<Span>,
    /// Attach the instance to this existing session (see `roster session`). The session's
    /// heartbeats then keep the instance registered [default: a new session for this instance]
    #[arg(long, value_name = "ID")]
    session: Option<String>,
    /// Register an instance that needs no heartbeats and stays until it is deregistered, such as a
    /// database or an external service
    #[arg(long, conflicts_with_all = ["ttl", "session", "keep_alive", "file"])]
    persistent: bool,
    /// If the id is already registered, reset the fields that are not given
    #[arg(long, conflicts_with_all = ["create_only", "takeover", "keep_alive"])]
    replace: bool,
    /// If the id is already registered, end that registration and start a new one with only the
    /// given fields. The process that made the old registration is told to stop. Needed to change
    /// the session, or whether the instance is persistent
    #[arg(long, conflicts_with = "create_only")]
    takeover: bool,
    /// Fail if the instance already exists
    #[arg(long)]
    create_only: bool,
    /// Fail if the app does not exist, instead of creating it
    #[arg(long)]
    no_create_app: bool,
    /// Send heartbeats until Ctrl-C, then deregister the instance. Implies --takeover unless
    /// --create-only is set or the instance is persistent. When registering a single instance, the command exits with code 4 if
    /// another process takes over the id. Do not restart the command after that, or the two
    /// processes will keep replacing each other
    #[arg(long)]
    keep_alive: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
pub(super) struct Deregister {
    /// Name of the instance's app. You can also pass APP/ID, as printed by `-o name`, and omit the
    /// separate id
    #[arg(value_name = "APP", required_unless_present = "file")]
    app: Option<String>,
    /// Id of the instance, unique within its app; required unless you give APP/ID or --file
    #[arg(value_name = "ID")]
    id: Option<String>,
    /// File with instances to deregister, one JSON object with `app` and `id` per line; - for
    /// standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["app", "id", "reason", "incarnation"])]
    file: Option<PathBuf>,
    /// Fail unless the instance has this incarnation number. The number distinguishes successive
    /// registrations of the same id, and is shown by `roster instance show -o wide`
    #[arg(long, value_name = "NUMBER")]
    incarnation: Option<Incarnation>,
    /// Reason for the removal. If set, `roster events` attributes the removal to an operator;
    /// otherwise it shows that the instance deregistered itself
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// With --file, do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

impl Register {
    pub async fn run(self) -> Result<(), CommandError> {
        match (&self.file, self.keep_alive) {
            (Some(file), false) => self.register_all(file, None).await,
            (Some(_), true) if self.session.is_some() => {
                let problem = "--keep-alive with --file creates its own session; omit --session";
                Err(Error::Invalid(problem.into()).into())
            }
            (Some(file), true) => self.keep_all(file).await,
            (None, false) => self.register().await,
            (None, true) => self.keep_one().await,
        }
    }

    fn which(&self) -> InstanceRef {
        InstanceRef { app: self.app.clone().unwrap_or_default(), id: self.id.clone() }
    }

    /// Returns the registration of a new instance.
    fn registration(&self) -> Registration {
        self.applied_to(Registration::default())
    }

    /// Returns the `current` registration with the changes that the options ask for.
    fn applied_to(&self, mut current: Registration) -> Registration {
        current.metadata.extend(self.metadata.iter().cloned());
        Registration {
            ip: self.ip.clone().unwrap_or(current.ip),
            port: self.port.unwrap_or(current.port),
            hostname: self.hostname.clone().unwrap_or(current.hostname),
            version: self.version.clone().unwrap_or(current.version),
            zone: self.zone.clone().unwrap_or(current.zone),
            weight: self.weight.or(current.weight),
            tags: if self.tags.is_empty() { current.tags } else { self.tags.clone() },
            ttl: self.ttl.map(|Span(ttl)| ttl),
            session: self.session.clone(),
            persistent: self.persistent || current.persistent,
            takeover: self.takeover,
            only_if_absent: self.create_only,
            only_in_known_app: self.no_create_app,
            ..current
        }
    }

    async fn register(&self) -> Result<(), CommandError> {
        let response = self.put(&self.target.client()?).await?;
        print_response(self.target.output, &response, &self.which().name()?, || {
            let was = if response.status == 201 { "registered" } else { "updated" };
            Ok(description(&response.json()?, was))
        })
    }

    /// Registers or updates the instance. The API resets omitted fields, so an update reads the
    /// instance first, and is repeated if another client has changed the instance in between.
    async fn put(&self, client: &Client) -> Result<ApiResponse, CommandError> {
        let (app, id) = self.which().key()?;
        let create = self.registration().call(&app, &id)?;
        if self.create_only {
            return Ok(client.send(create).await?);
        }
        loop {
            let current = read_optional(client, Call::get(self.which().path(&[])?)).await?;
            let call = match current {
                None => create.clone().if_absent(),
                Some(current) => self.update_of(current, &app, &id)?,
            };
            let call = if self.takeover { call } else { call.idempotent() };
            match client.send(call).await {
                Err(e) if e.is(Code::InstanceExists) || e.is(Code::PreconditionFailed) => {}
                result => return Ok(result?),
            }
        }
    }

    /// Returns the request that changes the registered instance `current`. Fails if that would end
    /// its registration without `--takeover`.
    fn update_of(&self, current: Instance, app: &str, id: &str) -> Result<Call, CommandError> {
        let gets_ttl = self.ttl.is_some() || self.session.is_some();
        let own_session = current.session.to_string();
        let has_other_session =
            self.session.as_deref().is_some_and(|it| session_number(it) != own_session);
        let conflict = match current.persistent {
            true if gets_ttl => Some("is persistent; to make it expire, add --takeover"),
            false if self.persistent => Some("has a TTL; to make it persistent, add --takeover"),
            _ if has_other_session => Some("has another session; to move it, add --takeover"),
            _ => None,
        };
        if let Some(conflict) = conflict.filter(|_| !self.takeover) {
            note(&format!("instance {} {conflict}", qualified(app, id)));
            return Err(CommandError::Code(CONFLICT));
        }
        let revision = current.revision;
        let persistent = current.persistent && !gets_ttl;
        let mut kept = Registration { persistent, ..Registration::default() };
        if !self.replace && !self.takeover {
            kept.update(current);
        }
        Ok(self.applied_to(kept).call(app, id)?.if_unchanged_since(revision))
    }

    async fn keep_one(&self) -> Result<(), CommandError> {
        let stop = shutdown::on_signal().map_err(CommandError::Signals)?;
        let (app, id) = self.which().key()?;
        let client = self.target.connection()?.long_lived_client()?;
        if !self.takeover && !self.create_only {
            let read = Call::get(self.which().path(&[])?);
            if read_optional(&client, read).await?.is_some_and(|it: Instance| it.persistent) {
                let name = qualified(&app, &id);
                note(&format!("instance {name} is persistent; to make it expire, add --takeover"));
                return Err(CommandError::Code(CONFLICT));
            }
        }
        let mut keep = client.keep_alive(&app, &id, self.registration()).await?;
        let mut result = Ok(());
        if let Status::Alive(registered) = keep.status() {
            result = self.print_registered(&registered);
        }
        while result.is_ok() {
            let status = tokio::select! {
                () = stop.cancelled() => break,
                status = keep.changed() => status,
            };
            match status {
                Status::Alive(_) => {}
                Status::Unacknowledged { why, .. } => {
                    note(&format!("heartbeat failed, retrying: {why}"));
                }
                Status::Ended(Ended::Left) => break,
                Status::Ended(Ended::Rejected(error)) => result = Err(error.into()),
                Status::Ended(Ended::Replaced { detail, .. }) => {
                    let name = qualified(&app, &id);
                    note(&format!("another process took over {name}: {detail}"));
                    result = Err(CommandError::Code(CONFLICT));
                }
            }
        }
        match (result, keep.leave().await) {
            (Ok(()), Err(error)) => Err(error.into()),
            (result, _) => result,
        }
    }

    fn print_registered(&self, registered: &Registered) -> Result<(), CommandError> {
        let Registered { app, id, incarnation, session, ttl, revision, .. } = registered;
        match self.target.output {
            Output::Name => print_name(&qualified(app, id)),
            Output::Json => {
                let ttl = String::from(Span(ttl.duration()));
                let description = json!({
                    "app": app, "id": id, "incarnation": incarnation, "session": session,
                    "ttl": ttl, "revision": revision,
                });
                print_json(&description.to_string())
            }
            Output::Table | Output::Wide => {
                print(&format!("{}; Ctrl-C deregisters it", description(registered, "registered")))
            }
        }
    }

    async fn register_all(&self, file: &Path, session: Option<&str>) -> Result<(), CommandError> {
        let client = self.target.client()?;
        let session = self.session.as_deref().or(session);
        let item_of = |mut line: Line| {
            line.insert("op".into(), json!(Op::Register));
            let mut item: ItemBody = parse(line)?;
            if let Some(session) = session {
                item.session = Some(session.into());
                item.ttl = None;
            } else {
                item.ttl = item.ttl.or(self.ttl.map(|Span(ttl)| ttl.into()));
            }
            if self.takeover {
                item.takeover = Some(true);
            }
            if self.no_create_app {
                item.create_app = Some(false);
            }
            Ok(item)
        };
        let batches = Batches::new(&client, self.target.output, "registered");
        batches.send_file(file, item_of).await
    }

    /// Registers all instances from the file under one new session, and keeps that session alive
    /// until Ctrl-C.
    async fn keep_all(&self, file: &Path) -> Result<(), CommandError> {
        let stop = shutdown::on_signal().map_err(CommandError::Signals)?;
        let ttl = self.ttl.map_or(KEEP_ALIVE_TTL, |Span(ttl)| ttl);
        let name = format!("roster instance register, pid {}", std::process::id());
        let settings = SessionSettings { name, ttl: Some(ttl), ..Default::default() };
        let session =
            self.target.connection()?.long_lived_client()?.keep_session(&settings).await?;
        let mut result = tokio::select! {
            registered = self.register_all(file, Some(session.id())) => registered,
            () = stop.cancelled() => Ok(()),
        };
        // Even if some lines of the file were rejected, keep the other instances registered.
        if matches!(result, Ok(()) | Err(CommandError::PartlyRejected(_))) && !stop.is_cancelled() {
            tokio::select! {
                lost = Self::wait_until_lost(&session) => result = lost,
                () = stop.cancelled() => {}
            }
        }
        session.try_close().await;
        result
    }

    /// Waits until the session is lost, reporting failed heartbeats meanwhile. Always returns an
    /// error.
    async fn wait_until_lost(session: &SessionHandle) -> Result<(), CommandError> {
        note("the instances stay registered until Ctrl-C");
        Err(session.wait_until_ended(|status| report_heartbeats(session.id(), status)).await.into())
    }
}

fn description(registered: &Registered, was: &str) -> String {
    let Registered { app, id, incarnation, session, ttl, .. } = registered;
    let name = escaped(&qualified(app, id));
    if ttl.duration().is_zero() {
        return format!("instance {name} is {was}: incarnation {incarnation}, persistent");
    }
    let ttl = humantime::format_duration(ttl.duration());
    let session = escaped(session);
    format!("instance {name} is {was}: incarnation {incarnation}, session {session}, TTL {ttl}")
}

impl Deregister {
    pub async fn run(self) -> Result<(), CommandError> {
        match &self.file {
            Some(file) => self.deregister_all(file).await,
            None => self.deregister().await,
        }
    }

    async fn deregister(&self) -> Result<(), CommandError> {
        let which = InstanceRef { app: self.app.clone().unwrap_or_default(), id: self.id.clone() };
        let params =
            DeregisterParams { incarnation: self.incarnation, reason: self.reason.clone() };
        let call = Call::delete(which.path(&[])?).params(&params)?;
        let name = which.name()?;
        let text = |ChangedView { revision, .. }| {
            format!("instance {} was deregistered at revision {revision}", escaped(&name))
        };
        self.target.send(call, &name, text).await
    }

    async fn deregister_all(&self, file: &Path) -> Result<(), CommandError> {
        confirm(self.yes, &format!("deregister all instances in {}", file.display()))?;
        let client = self.target.client()?;
        let item_of = |line| {
            let InstanceKey { app, id, incarnation } = parse(line)?;
            Ok(ItemBody { incarnation, ..ItemBody::new(Op::Deregister, app, id) })
        };
        let batches = Batches::new(&client, self.target.output, "deregistered");
        batches.send_file(file, item_of).await
    }
}

/// A line of the input file.
type Line = Map<String, Value>;

/// The fields of an input line that identify an instance. Deregistration ignores all other fields,
/// so the same file can be used to register and to deregister.
#[derive(Deserialize)]
struct InstanceKey {
    app: AppName,
    id: InstanceId,
    incarnation: Option<Integer<u64>>,
}

/// Sends the instances from an input file to the cluster in batches.
struct Batches<'a> {
    client: &'a Client,
    output: Output,
    /// The verb to use in messages about the result: "registered" or "deregistered".
    done: &'static str,
    progress: ProgressBar,
    items: Vec<Item>,
    bytes: usize,
    succeeded: u64,
    failed: u64,
}

/// A parsed line of the input file: one instance to send in a batch.
struct Item {
    line: u64,
    name: String,
    body: ItemBody,
}

impl<'a> Batches<'a> {
    fn new(client: &'a Client, output: Output, done: &'static str) -> Self {
        let progress = progress::counter(done);
        let items = Vec::new();
        Self { client, output, done, progress, items, bytes: 0, succeeded: 0, failed: 0 }
    }

    async fn send_file(
        self,
        file: &Path,
        item_of: impl Fn(Line) -> Result<ItemBody, String>,
    ) -> Result<(), CommandError> {
        let opened = if file.as_os_str() == "-" {
            // Opening /dev/stdin would fail if standard input is a socket, as under ssh.
            io::stdin().as_fd().try_clone_to_owned().map(|input| File::from_std(input.into()))
        } else {
            File::open(file).await
        };
        let opened = opened.map_err(|e| unreadable(file, &e))?;
        self.send_lines(file, BufReader::new(opened), item_of).await
    }

    async fn send_lines(
        mut self,
        file: &Path,
        input: impl AsyncBufRead + Unpin,
        item_of: impl Fn(Line) -> Result<ItemBody, String>,
    ) -> Result<(), CommandError> {
        let mut lines = input.lines();
        let mut number = 0;
        loop {
            number += 1;
            let read = lines.next_line().await;
            let read = read.inspect_err(|_| {
                self.report_stop(self.first_unsent_line(number), Outcome::Nothing);
            });
            let Some(text) = read.map_err(|e| unreadable(file, &e))? else { break };
            if text.trim().is_empty() {
                continue;
            }
            let line = serde_json::from_str(&text).map_err(|e| format!("not a JSON object: {e}"));
            match line.and_then(&item_of) {
                Ok(body) => {
                    if self.items.len() == ITEMS_MAX || self.bytes + text.len() > BYTES_MAX {
                        self.send().await?;
                    }
                    self.bytes += text.len();
                    let name = qualified(body.app.as_str(), body.id.as_str());
                    self.items.push(Item { line: number, name, body });
                }
                Err(problem) => self.invalid(number, problem).await?,
            }
        }
        self.send().await?;
        self.end()
    }

    async fn send(&mut self) -> Result<(), CommandError> {
        if self.items.is_empty() {
            return Ok(());
        }
        let items = std::mem::take(&mut self.items);
        self.bytes = 0;
        let body = BatchBody { items: items.iter().map(|item| &item.body).collect::<Vec<_>>() };
        let call = Call::post("/v1/instances:batch".into()).json(&body)?;
        let call = call.idempotency_key(&roster_client::new_idempotency_key())?;
        let first = items.first().map_or(0, |item| item.line);
        let sent = self.client.send(call).await;
        let response = sent.inspect_err(|why| self.report_stop(first, why.outcome()))?;
        let BatchView { results, .. } = response.json()?;
        for (item, result) in items.iter().zip(&results) {
            self.take(item, result)?;
        }
        for item in items.iter().skip(results.len()) {
            self.rejected(item.line, &format!("{}: no result in the response", item.name));
        }
        self.progress.set_position(self.succeeded + self.failed);
        Ok(())
    }

    /// Returns the number of the first input line that has not been sent to the cluster. If no
    /// lines are queued, this is the current line, whose number the caller passes as `read`.
    fn first_unsent_line(&self, read: u64) -> u64 {
        self.items.first().map_or(read, |item| item.line)
    }

    /// Reports how far the file was processed, so that the user can continue from there.
    fn report_stop(&self, line: u64, outcome: Outcome) {
        self.progress.finish_and_clear();
        let done = self.succeeded;
        let what = self.done;
        let rest = match outcome {
            Outcome::Nothing => format!("No instances from line {line} onward were {what}"),
            Outcome::Unknown => {
                format!("Some instances from line {line} onward may also have been {what}")
            }
        };
        note(&format!("{done} instances were {what}. {rest}; continue from that line"));
    }

    fn take(&mut self, item: &Item, result: &ItemView) -> Result<(), CommandError> {
        if let ItemView::Failed(ItemFailed { code, detail, .. }) = result {
            self.rejected(item.line, &format!("{}: {code}: {detail}", item.name));
        } else {
            self.succeeded += 1;
        }
        match (self.output, result) {
            (Output::Json, _) => self.progress.suspend(|| print_json(&json_line(result)?)),
            (Output::Table | Output::Wide, _) | (Output::Name, ItemView::Failed(_)) => Ok(()),
            (Output::Name, _) => self.progress.suspend(|| print_name(&item.name)),
        }
    }

    /// Reports an invalid input line. With `-o json`, also prints an error result for it, keeping
    /// the results in input order.
    async fn invalid(&mut self, line: u64, detail: String) -> Result<(), CommandError> {
        self.rejected(line, &detail);
        if !matches!(self.output, Output::Json) {
            return Ok(());
        }
        self.send().await?;
        let failed = ItemFailed { code: Code::invalid("item"), detail, outcome: Outcome::Nothing };
        self.progress.suspend(|| print_json(&json_line(&failed)?))
    }

    fn rejected(&mut self, line: u64, problem: &str) {
        self.failed += 1;
        if self.failed <= REJECTIONS_SHOWN_MAX {
            self.progress.suspend(|| note(&format!("line {line}: {problem}")));
        }
    }

    fn end(self) -> Result<(), CommandError> {
        let Self { succeeded, failed, done, output, progress, .. } = self;
        drop(progress);
        if failed > REJECTIONS_SHOWN_MAX {
            note(&format!("{} more lines were rejected", failed - REJECTIONS_SHOWN_MAX));
        }
        match output {
            Output::Table | Output::Wide => print(&format!("{succeeded} instances were {done}"))?,
            Output::Json | Output::Name => {}
        }
        match failed {
            0 => Ok(()),
            _ => Err(CommandError::PartlyRejected(
                "some lines were rejected; all others were processed",
            )),
        }
    }
}

fn unreadable(file: &Path, e: &io::Error) -> Error {
    Error::Invalid(format!("cannot read {}: {e}", file.display()))
}

/// Parses the fields of a line. The error names the field that is invalid.
fn parse<T: DeserializeOwned>(line: Line) -> Result<T, String> {
    serde_path_to_error::deserialize(Value::Object(line)).map_err(|e| e.to_string())
}
