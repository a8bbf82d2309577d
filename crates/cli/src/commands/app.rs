//! `roster app`: apps, their policies and their documents.

use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use roster_client::{ApiResponse, Call, Client, Code, Error, Revision, WatchRequest, path};
use roster_registry::duration::Span;
use roster_wire::app::{AppDeleted, AppLine, AppView, CountsView, PolicyBody, dns_label};
use roster_wire::document::{DocumentChanged, DocumentView};
use roster_wire::instance::{OutOfServiceState, OverrideView};
use roster_wire::list::{AppList, DocumentList, OverrideList};
use roster_wire::query::{AuthorParams, DeleteAppParams, ListAppsParams};
use roster_wire::scalar::Integer;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::commands::lists::{Paging, Source, WatchOption, changes_of, each_page};
use crate::commands::split::{self, Split};
use crate::commands::subscribers::Subscribers;
use crate::commands::target::{Target, read_optional};
use crate::show::escape::{escaped, escaped_json};
use crate::show::output::{
    CommandError, confirm, counted, counted_names, print_response, qualified, with_flag,
};
use crate::show::table::{Table, or_dash};

#[derive(Debug, clap::Args)]
pub struct App {
    #[command(subcommand)]
    what: AppCommand,
}

#[derive(Debug, clap::Subcommand)]
enum AppCommand {
    /// List all apps, and how many instances each app has in each state
    #[command(after_help = "Example: roster app list --state suspect --watch")]
    List(List),
    /// Show an app's policy (settings such as TTLs) and how many of its instances are in each state
    #[command(visible_alias = "get", after_help = "Example: roster app show pay -o wide")]
    Show(Show),
    /// Create an app or change its policy (its settings); omitted options keep their values
    #[command(
        visible_alias = "create",
        after_help = "Example: roster app put pay --ttl 30s --remove-when-empty-after 1h"
    )]
    Put(Put),
    /// Divide an app's calls among the versions of its instances, or show how they are divided
    ///
    /// The percentages must add up to 100. A version without an instance in service gives its share
    /// to the others. A version at 0, or one that is not named, gets calls only if no other is in
    /// service.
    #[command(after_help = "Example: roster app split pay v1=90 v2=10")]
    Split(Split),
    /// Delete an app. Without --cascade, this fails if the app has instances or documents
    ///
    /// The command asks before it deletes anything but the app itself: instances, documents, a hash
    /// ring, or the maintenance of instances that are not registered.
    ///
    /// An app whose instances are the workers of a shard set cannot be deleted.
    #[command(after_help = "Example: roster app delete pay --cascade --yes")]
    Delete(Delete),
    /// List an app's subscribers (the clients that watch its instances)
    ///
    /// When you drain an instance (take it out of service), you can wait until these clients have
    /// seen the change.
    #[command(after_help = "Example: roster app subscribers pay --graph")]
    Subscribers(Subscribers),
    /// List the documents (named JSON values) of an app
    #[command(after_help = "Example: roster app documents pay")]
    Documents(Documents),
    /// Show, write or delete one document (a named JSON value) of an app
    #[command(visible_alias = "doc")]
    Document(Document),
}

#[derive(Debug, clap::Args)]
struct List {
    /// Show only apps whose names contain this string
    #[arg(short, long = "search", value_name = "TEXT")]
    q: Option<String>,
    /// Show only apps that have an instance in this state: up, draining, maintenance or suspect
    /// (heartbeats have stopped, but removal is delayed)
    #[arg(long, value_name = "STATE")]
    state: Option<String>,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Show {
    /// Name of the app
    app: String,
    #[command(flatten)]
    follow: WatchOption,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Put {
    /// Name of the app
    app: String,
    /// App type number that Alibaba Sentinel clients report, such as 1 for a gateway. Used only
    /// with Sentinel [default: 0]
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    kind: Option<i32>,
    /// Default TTL (time to live) for the app's instances. An instance is removed if it sends no
    /// heartbeat for this long [default: 15s]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<Span>,
    /// Reject registrations with a shorter TTL than this [default: 1s]
    #[arg(long, value_name = "DURATION")]
    ttl_min: Option<Span>,
    /// Reject registrations with a longer TTL than this [default: 24h]
    #[arg(long, value_name = "DURATION")]
    ttl_max: Option<Span>,
    /// Delete the app once it has had no instances for this long. The app is not deleted if it has
    /// documents or a hash ring, or if a shard set uses it for its workers [default: never, but 72h
    /// for an app that a registration has created and nobody has configured]
    #[arg(long, value_name = "DURATION")]
    remove_when_empty_after: Option<Span>,
    /// Export the app's instance count in /metrics on every node, for use in alerts
    #[arg(long)]
    metrics: bool,
    /// Whether to slow down the removal of instances when many expire at the same time [default:
    /// true, but false for shard set workers, lock holders and instances waiting for a lock]
    #[arg(long, value_name = "BOOL")]
    self_preservation: Option<bool>,
    /// Warm-up period for instances that enter service. During this period, clients gradually raise
    /// the instance's weight from 10 % to 100 % [default: none]
    #[arg(long, value_name = "DURATION")]
    warm_up: Option<Span>,
    /// How long to wait for clients to stop using an instance that is being drained (taken out of
    /// service). Applies only to clients whose protocol has no acknowledgements [default: 4s for
    /// Consul clients, 1s for long polls, 250ms for xDS]
    #[arg(long, value_name = "DURATION")]
    settle: Option<Span>,
    /// Send callers only to instances in the caller's own zone, as long as at least this many
    /// instances are up in that zone [default: zones are ignored]
    #[arg(long, value_name = "COUNT")]
    own_zone_first: Option<u16>,
    /// When no instance of this app is up, let agents direct DNS and xDS clients to the other
    /// datacenters that the agent is configured with
    #[arg(long)]
    failover: bool,
    /// Reject a drain or maintenance that would leave fewer healthy instances than this. With 0,
    /// even the last instance can be drained with its host [default: 1 for host drains, else 0]
    #[arg(long, value_name = "COUNT")]
    min_available: Option<u32>,
    /// How often gRPC clients with xDS repeat a call that has failed with UNAVAILABLE, at most 4
    /// [default: 0]
    #[arg(long, value_name = "COUNT")]
    retries: Option<u64>,
    /// Deadline that gRPC clients with xDS give each call, including its retries. It also ends
    /// streaming calls [default: none]
    #[arg(long, value_name = "DURATION")]
    call_timeout: Option<Span>,
    /// Reset these options to their defaults
    #[arg(long, value_name = "OPTION,…", value_delimiter = ',')]
    reset: Vec<PolicyOption>,
    /// Reset all options that are not given to their defaults, and remove the split
    #[arg(long, conflicts_with = "reset")]
    replace: bool,
    /// Fail if the app already exists
    #[arg(long, conflicts_with = "if_revision")]
    create_only: bool,
    /// Fail unless the policy was last changed at this revision, as shown by
    /// `roster app show -o wide`
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<Revision>,
    #[command(flatten)]
    target: Target,
}

/// The options of `roster app put` that `--reset` accepts.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum PolicyOption {
    Kind,
    Ttl,
    TtlMin,
    TtlMax,
    RemoveWhenEmptyAfter,
    Metrics,
    SelfPreservation,
    WarmUp,
    Settle,
    OwnZoneFirst,
    Failover,
    MinAvailable,
    Retries,
    CallTimeout,
}

impl PolicyOption {
    fn reset(self, policy: &mut PolicyBody) {
        match self {
            Self::Kind => policy.kind = None,
            Self::Ttl => policy.ttl = None,
            Self::TtlMin => policy.ttl_min = None,
            Self::TtlMax => policy.ttl_max = None,
            Self::RemoveWhenEmptyAfter => policy.remove_when_empty_after = None,
            Self::Metrics => policy.metrics = None,
            Self::SelfPreservation => policy.self_preservation = None,
            Self::WarmUp => policy.warm_up = None,
            Self::Settle => policy.settle = None,
            Self::OwnZoneFirst => policy.own_zone_first = None,
            Self::Failover => policy.failover = None,
            Self::MinAvailable => policy.min_available = None,
            Self::Retries => policy.retries = None,
            Self::CallTimeout => policy.call_timeout = None,
        }
    }
}

#[derive(Debug, clap::Args)]
struct Delete {
    /// Name of the app
    app: String,
    /// Also delete the app's instances and documents
    #[arg(long)]
    cascade: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Documents {
    /// Name of the app
    app: String,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Document {
    #[command(subcommand)]
    what: DocumentCommand,
}

#[derive(Debug, clap::Subcommand)]
enum DocumentCommand {
    /// Print a document
    #[command(visible_alias = "get", after_help = "Example: roster app document show pay flow")]
    Show(DocumentName),
    /// Write a document from a file or from standard input
    #[command(after_help = "Example: echo '{\"qps\":10}' | roster app document put pay flow -")]
    Put(DocumentPut),
    /// Delete a document
    #[command(after_help = "Example: roster app document delete pay flow")]
    Delete(DocumentDelete),
}

#[derive(Debug, clap::Args)]
struct DocumentName {
    /// Name of the app
    app: String,
    /// Name of the document
    name: String,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct DocumentPut {
    #[command(flatten)]
    of: DocumentName,
    /// JSON file of at most 128 KiB, or - for standard input
    file: PathBuf,
    /// Fail if the document already exists
    #[arg(long, conflicts_with = "if_revision")]
    create_only: bool,
    /// Fail unless the document was last changed at this revision, as shown by
    /// `roster app documents`
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<Revision>,
    /// Author of the change, shown by `roster app documents`
    #[arg(long, value_name = "TEXT")]
    by: Option<String>,
}

#[derive(Debug, clap::Args)]
struct DocumentDelete {
    #[command(flatten)]
    of: DocumentName,
    /// Fail unless the document was last changed at this revision, as shown by
    /// `roster app documents`
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<Revision>,
}

impl App {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            AppCommand::List(list) => list.run().await,
            AppCommand::Show(show) => show.run().await,
            AppCommand::Put(put) => put.run().await,
            AppCommand::Split(split) => split.run().await,
            AppCommand::Delete(delete) => delete.run().await,
            AppCommand::Subscribers(subscribers) => subscribers.run().await,
            AppCommand::Documents(documents) => documents.run().await,
            AppCommand::Document(document) => match document.what {
                DocumentCommand::Show(name) => name.show().await,
                DocumentCommand::Put(put) => put.run().await,
                DocumentCommand::Delete(delete) => delete.run().await,
            },
        }
    }
}

const COLUMNS: [&str; 25] = [
    "APP",
    ">INSTANCES",
    ">UP",
    ">SUSPECT",
    ">STARTING",
    ">UNHEALTHY",
    ">DRAINING",
    ">MAINTENANCE",
    "DNS LABEL",
    "+>KIND",
    "+TTL",
    "+TTL MIN",
    "+TTL MAX",
    "+REMOVE WHEN EMPTY AFTER",
    "+METRICS",
    "+SELF-PRESERVATION",
    "+WARM-UP",
    "+SETTLE",
    "+>OWN ZONE FIRST",
    "+FAILOVER",
    "+>MIN AVAILABLE",
    "+SPLIT",
    "+>RETRIES",
    "+CALL TIMEOUT",
    "+>REVISION",
];

/// Columns of `roster app list`. There are no columns for policy settings such as the TTL, because
/// the API does not return the policy when it lists apps.
const LIST_COLUMNS: [&str; 11] = [
    "APP",
    ">INSTANCES",
    ">UP",
    ">SUSPECT",
    ">STARTING",
    ">UNHEALTHY",
    ">DRAINING",
    ">MAINTENANCE",
    "+DNS LABEL",
    "+>KIND",
    "+>REVISION",
];

/// Placeholder shown in the DNS LABEL column if an app's name is not a valid DNS label.
const NO_LABEL: &str = "(not-a-label)";

fn listed_row(table: &mut Table, line: &AppLine) {
    let AppLine { app, kind, counts, revision } = line;
    let CountsView { up, suspect, starting, unhealthy, draining, maintenance } = counts;
    let all = counts.total();
    let label = dns_label(app).unwrap_or_else(|| NO_LABEL.into());
    table.row(&[
        app,
        &all,
        up,
        suspect,
        starting,
        unhealthy,
        draining,
        maintenance,
        &label,
        kind,
        revision,
    ]);
}

fn row(table: &mut Table, app: &AppView) {
    let counts = app.counts.unwrap_or_default();
    table.row(&[
        &app.app,
        &counts.total(),
        &counts.up,
        &counts.suspect,
        &counts.starting,
        &counts.unhealthy,
        &counts.draining,
        &counts.maintenance,
        &app.dns_label.as_deref().unwrap_or(NO_LABEL),
        &app.kind,
        &or_dash(app.ttl),
        &or_dash(app.ttl_min),
        &or_dash(app.ttl_max),
        &or_dash(app.remove_when_empty_after.or(app.default_remove_when_empty_after)),
        &app.metrics,
        &or_dash(app.self_preservation),
        &or_dash(app.warm_up),
        &or_dash(app.settle),
        &or_dash(app.own_zone_first),
        &app.failover,
        &or_dash(app.min_available),
        &or_dash((!app.split.is_empty()).then(|| split::describe(&app.split))),
        &or_dash(app.retries),
        &or_dash(app.call_timeout),
        &app.revision,
    ]);
}

/// Returns a watch request for the given apps and their instances. Instance changes are included
/// because an app's row shows instance counts.
fn watch_apps(apps: Vec<String>) -> WatchRequest {
    WatchRequest { apps, ..changes_of(&["app", "instance"]) }
}

impl List {
    async fn run(self) -> Result<(), CommandError> {
        let params = ListAppsParams { q: self.q, state: self.state, after: None };
        let call = Call::get("/v1/apps".into()).params(&params)?;
        let name = |app: &AppLine| app.app.clone();
        let source =
            Source { target: &self.target, call, columns: &LIST_COLUMNS, row: listed_row, name };
        source.show_list::<AppList>(self.paging, watch_apps(Vec::new())).await
    }
}

fn app_path(app: &str, more: &[&str]) -> Result<String, Error> {
    path(&[&["v1", "apps", app], more].concat())
}

impl Show {
    async fn run(self) -> Result<(), CommandError> {
        let call = Call::get(app_path(&self.app, &[])?);
        let name = |app: &AppView| app.app.clone();
        let source = Source { target: &self.target, call, columns: &COLUMNS, row, name };
        source.show_object(self.follow, watch_apps(vec![self.app])).await
    }
}

/// Adds a precondition to a write request. With `create_only`, the object must not exist yet. With
/// `if_revision`, the object must not have changed since that revision.
pub(super) fn conditional(call: Call, create_only: bool, if_revision: Option<Revision>) -> Call {
    match (create_only, if_revision) {
        (true, _) => call.if_absent(),
        (false, Some(revision)) => call.if_unchanged_since(revision),
        (false, None) => call,
    }
}

impl Put {
    async fn run(self) -> Result<(), CommandError> {
        let response = self.put(&self.target.client()?).await?;
        print_response(self.target.output, &response, &self.app, || {
            let was = if response.status == 201 { "created" } else { "updated" };
            let AppView { revision, .. } = response.json()?;
            Ok(format!("app {} was {was} at revision {revision}", escaped(&self.app)))
        })
    }

    /// Stores the policy. The API resets omitted fields, so the current policy is read first, and
    /// the write is repeated if another client has changed the policy in between.
    async fn put(&self, client: &Client) -> Result<ApiResponse, Error> {
        let path = app_path(&self.app, &[])?;
        let put = |current| Call::put(path.clone()).json(&self.applied_to(current));
        if self.replace || self.create_only {
            let call = put(PolicyBody::default())?;
            return client.send(conditional(call, self.create_only, self.if_revision)).await;
        }
        loop {
            let current: Option<AppView> = read_optional(client, Call::get(path.clone())).await?;
            let call = put(current.as_ref().map(PolicyBody::from).unwrap_or_default())?;
            if let Some(revision) = self.if_revision {
                return client.send(call.if_unchanged_since(revision)).await;
            }
            let call = conditional(call, current.is_none(), current.map(|app| app.revision));
            match client.send(call.idempotent()).await {
                Err(error) if error.is(Code::AppExists) || error.is(Code::PreconditionFailed) => {}
                result => return result,
            }
        }
    }

    /// Returns the `current` policy with the changes that the options ask for.
    fn applied_to(&self, mut current: PolicyBody) -> PolicyBody {
        self.reset.iter().for_each(|option| option.reset(&mut current));
        let millis = |span: Option<Span>| span.map(|Span(span)| span.into());
        PolicyBody {
            kind: self.kind.map(Integer).or(current.kind),
            ttl: millis(self.ttl).or(current.ttl),
            ttl_min: millis(self.ttl_min).or(current.ttl_min),
            ttl_max: millis(self.ttl_max).or(current.ttl_max),
            remove_when_empty_after: millis(self.remove_when_empty_after)
                .or(current.remove_when_empty_after),
            metrics: self.metrics.then_some(true).or(current.metrics),
            self_preservation: self.self_preservation.or(current.self_preservation),
            warm_up: millis(self.warm_up).or(current.warm_up),
            settle: millis(self.settle).or(current.settle),
            own_zone_first: self.own_zone_first.map(Integer).or(current.own_zone_first),
            failover: self.failover.then_some(true).or(current.failover),
            min_available: self.min_available.map(Integer).or(current.min_available),
            split: current.split,
            retries: self.retries.map(Integer).or(current.retries),
            call_timeout: millis(self.call_timeout).or(current.call_timeout),
        }
    }
}

impl Delete {
    async fn run(self) -> Result<(), CommandError> {
        let client = self.target.client()?;
        let app = escaped(&self.app);
        if !self.yes {
            let contents = self.contents(&client).await?;
            if !contents.is_empty() {
                confirm(false, &format!("delete app {app} with {}", contents.join(", ")))?;
            }
        }
        let params = DeleteAppParams { cascade: self.cascade };
        let call = Call::delete(app_path(&self.app, &[])?).params(&params)?;
        let response = client.send(call).await.map_err(|error| with_flag(error, "cascade"))?;
        print_response(self.target.output, &response, &self.app, || {
            let AppDeleted { instances, revision, .. } = response.json()?;
            Ok(format!("app {app} and {instances} instances were deleted at revision {revision}"))
        })
    }

    /// Describes what would be deleted with the app. Returns nothing if the deletion is going to be
    /// rejected for the lack of `--cascade`.
    async fn contents(&self, client: &Client) -> Result<Vec<String>, CommandError> {
        let get = |more: &[&str]| app_path(&self.app, more).map(Call::get);
        let app: AppView = client.send(get(&[])?).await?.json()?;
        let instances = app.counts.unwrap_or_default().total() as usize;
        let mut documents = Vec::new();
        let name = |document: &DocumentView| document.name.clone();
        each_page::<DocumentList>(client, &get(&["documents"])?, name, None, |_, page| {
            documents.extend(page.iter().map(name));
        })
        .await?;
        if !self.cascade && instances + documents.len() > 0 {
            return Ok(Vec::new());
        }
        let mut in_maintenance = Vec::new();
        let overrides = Call::get("/v1/overrides".into());
        let name = |it: &OverrideView| qualified(&it.app, &it.id);
        each_page::<OverrideList>(client, &overrides, name, None, |_, page| {
            let of_app = page.into_iter().filter(|it| it.app == self.app);
            let kept = of_app.filter(|it| it.state == OutOfServiceState::Maintenance);
            in_maintenance.extend(kept.map(|it| it.id));
        })
        .await?;
        let ring: Option<IgnoredAny> = read_optional(client, get(&["ring"])?).await?;
        let parts = [
            (instances > 0).then(|| counted(instances, "instance")),
            counted_names(documents.len(), "document", &documents),
            ring.map(|_| "its hash ring".into()),
            counted_names(in_maintenance.len(), "maintenance override", &in_maintenance),
        ];
        Ok(parts.into_iter().flatten().collect())
    }
}

impl Documents {
    async fn run(self) -> Result<(), CommandError> {
        let source = Source {
            target: &self.target,
            call: Call::get(app_path(&self.app, &["documents"])?),
            columns: &["DOCUMENT", ">BYTES", "CHANGED AT", "CHANGED BY", ">REVISION"],
            row: document_row,
            name: |document| document.name.clone(),
        };
        let request = WatchRequest { apps: vec![self.app], ..changes_of(&["document"]) };
        source.show_list::<DocumentList>(self.paging, request).await
    }
}

fn document_row(table: &mut Table, document: &DocumentView) {
    let DocumentView { name, value, changed_at, by, revision, .. } = document;
    table.row(&[name, &value.get().len(), changed_at, by, revision]);
}

impl DocumentName {
    fn path(&self) -> Result<String, Error> {
        app_path(&self.app, &["documents", &self.name])
    }

    /// Prints the document. With `-o table` or `-o wide`, prints only its JSON value, as it was
    /// written.
    async fn show(self) -> Result<(), CommandError> {
        let text = |DocumentView { value, .. }| {
            if io::stdout().is_terminal() {
                escaped_json(value.get())
            } else {
                value.get().to_owned()
            }
        };
        self.target.show(Call::get(self.path()?), &self.name, text).await
    }
}

/// Size limit of a document. The nodes enforce the same limit; checking it here avoids sending a
/// document that they would reject.
const DOCUMENT_BYTES_MAX: u64 = 128 * 1024;

/// Reads a document from a file, or from standard input for `-`.
fn read_document(file: &Path) -> Result<Box<RawValue>, Error> {
    let problem = |why: &dyn std::fmt::Display| {
        Error::Invalid(format!("cannot read the document from {}: {why}", file.display()))
    };
    let mut text = String::new();
    let read_limit = DOCUMENT_BYTES_MAX + 1;
    let read = if file.as_os_str() == "-" {
        io::stdin().lock().take(read_limit).read_to_string(&mut text)
    } else {
        std::fs::File::open(file)
            .and_then(|opened| opened.take(read_limit).read_to_string(&mut text))
    };
    read.map_err(|e| problem(&e))?;
    if text.len() as u64 > DOCUMENT_BYTES_MAX {
        return Err(problem(&format!("it exceeds the limit of {DOCUMENT_BYTES_MAX} bytes")));
    }
    serde_json::from_str(&text).map_err(|e| problem(&format!("it is not valid JSON: {e}")))
}

impl DocumentPut {
    async fn run(self) -> Result<(), CommandError> {
        let document = read_document(&self.file)?;
        let author = AuthorParams { by: self.by.map(Into::into) };
        let call = Call::put(self.of.path()?).params(&author)?.json(&document)?;
        let call = conditional(call, self.create_only, self.if_revision);
        let response = self.of.target.client()?.send(call).await?;
        print_response(self.of.target.output, &response, &self.of.name, || {
            let was = if response.status == 201 { "created" } else { "replaced" };
            let DocumentChanged { revision, .. } = response.json()?;
            Ok(format!("document {} was {was} at revision {revision}", escaped(&self.of.name)))
        })
    }
}

impl DocumentDelete {
    async fn run(self) -> Result<(), CommandError> {
        let call = conditional(Call::delete(self.of.path()?), false, self.if_revision);
        let DocumentName { name, target, .. } = &self.of;
        let text = |DocumentChanged { revision, .. }| {
            format!("document {} was deleted at revision {revision}", escaped(name))
        };
        target.send(call, name, text).await
    }
}
