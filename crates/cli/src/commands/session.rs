//! `roster session`: manages sessions. A session is a lease that keeps several instances, locks and
//! election candidates alive with a single heartbeat.

use roster_client::{
    Call, Error, HeartbeatStatus, Revision, SessionSettings, path, session_number,
};
use roster_registry::duration::Span;
use roster_wire::heartbeat::RenewedView;
use roster_wire::list::SessionList;
use roster_wire::session::{SessionClosed, SessionView};
use serde_json::json;
use tokio::time::{Duration, Instant, sleep_until};

use crate::commands::lists::{List, Source, WatchOption, changes_of};
use crate::commands::target::Target;
use crate::show::escape::escaped;
use crate::show::output::{
    CommandError, Output, confirm, counted, counted_names, note, print, print_json, print_name,
    print_response, qualified,
};
use crate::show::table::{Table, or_dash};
use crate::supervise::shutdown;

#[derive(Debug, clap::Args)]
pub struct Session {
    #[command(subcommand)]
    what: SessionCommand,
}

#[derive(Debug, clap::Subcommand)]
enum SessionCommand {
    /// Open a session (a lease for instances and locks) and print its id
    ///
    /// The session expires after its TTL, unless you renew it with `roster session keep-alive ID`.
    #[command(after_help = "Example: id=$(roster session create --ttl 1m -o name)")]
    Create(Create),
    /// List sessions, except those created automatically for a single instance
    #[command(after_help = "Example: roster session list")]
    List(List),
    /// Show a session and the instances, locks and elections that depend on it
    #[command(visible_alias = "get", after_help = "Example: roster session show 17")]
    Show(Show),
    /// Renew a session with heartbeats until Ctrl-C. If no session id is given, open a new session
    /// and close it on exit
    #[command(after_help = "Example: roster session keep-alive --ttl 10s --name worker-1")]
    KeepAlive(KeepAlive),
    /// Close a session: deregister its instances, release its locks and withdraw it from elections
    ///
    /// If the session has any of these, the command asks first, unless you give the session's full
    /// id, which only its owner has.
    #[command(visible_alias = "revoke", after_help = "Example: roster session destroy 17")]
    Destroy(Destroy),
}

#[derive(Debug, clap::Args)]
struct Create {
    #[command(flatten)]
    options: SessionOptions,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct SessionOptions {
    /// Time to live, from 1s to 24h. The new session expires if it gets no heartbeat for this long
    #[arg(long, default_value = "15s", value_name = "DURATION")]
    ttl: Span,
    /// Name of the new session, shown to operators
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    name: String,
}

impl SessionOptions {
    fn settings(&self) -> SessionSettings {
        let Span(ttl) = self.ttl;
        SessionSettings { name: self.name.clone(), ttl: Some(ttl), ..Default::default() }
    }
}

#[derive(Debug, clap::Args)]
struct Show {
    /// Id of the session
    session: String,
    #[command(flatten)]
    follow: WatchOption,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct KeepAlive {
    /// Id of an existing session to renew. The session stays open when this command exits
    #[arg(conflicts_with_all = ["ttl", "name"])]
    session: Option<String>,
    /// Send a single heartbeat and exit; requires SESSION
    #[arg(long, requires = "session")]
    once: bool,
    #[command(flatten)]
    options: SessionOptions,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Destroy {
    /// Id of the session
    session: String,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

impl Session {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            SessionCommand::Create(create) => create.run().await,
            SessionCommand::List(list) => list_sessions(list).await,
            SessionCommand::Show(show) => show.run().await,
            SessionCommand::KeepAlive(keep) => keep.run().await,
            SessionCommand::Destroy(destroy) => destroy.run().await,
        }
    }
}

async fn list_sessions(List { paging, target }: List) -> Result<(), CommandError> {
    let source = Source {
        target: &target,
        call: Call::get("/v1/sessions".into()),
        columns: &["SESSION", "NAME", "TTL", "KEEPS"],
        row: |table, session: &SessionView| {
            table.row(&[&session.session, &session.name, &session.ttl, &owned_text(session)]);
        },
        name: |session| session.session.to_string(),
    };
    source.show_list::<SessionList>(paging, changes_of(&["instance", "lock", "election"])).await
}

/// Formats the instances, locks and elections that belong to a session as a single line.
fn owned_text(session: &SessionView) -> String {
    let instances = session.instances.iter().map(|held| qualified(&held.app, &held.id));
    let locks = session.locks.iter().map(|lock| format!("lock {}", lock.name));
    let elections = session.elections.iter().map(|election| format!("election {}", election.name));
    let mut parts: Vec<String> = instances.chain(locks).chain(elections).collect();
    parts.extend(held_keys(session));
    if let Some(omitted @ 1..) = session.omitted {
        parts.push(format!("{omitted} more"));
    }
    if parts.is_empty() { "-".into() } else { parts.join(", ") }
}

fn held_keys(session: &SessionView) -> Option<String> {
    session.held_keys.map(|count| counted(count, "key"))
}

fn session_path(session: &str, more: &[&str]) -> Result<String, Error> {
    path(&[&["v1", "sessions", session], more].concat())
}

fn print_opened(output: Output, id: &str, ttl: Duration, more: &str) -> Result<(), CommandError> {
    match output {
        Output::Json => {
            print_json(&json!({"session": id, "ttl": String::from(Span(ttl))}).to_string())
        }
        Output::Name => print_name(id),
        Output::Table | Output::Wide => {
            let ttl = humantime::format_duration(ttl);
            print(&format!("session {} opened, TTL {ttl}{more}", escaped(id)))
        }
    }
}

impl Create {
    async fn run(self) -> Result<(), CommandError> {
        let opened = self.target.client()?.open_session(&self.options.settings()).await?;
        print_opened(self.target.output, &opened.session, opened.ttl.duration(), "")
    }
}

impl Show {
    async fn run(self) -> Result<(), CommandError> {
        let source = Source {
            target: &self.target,
            call: Call::get(session_path(&self.session, &[])?),
            columns: &["SESSION", "NAME", "TTL", "TYPE", "OBJECT", "+>FENCING TOKEN"],
            row: rows,
            name: |session| session.session.to_string(),
        };
        source.show_object(self.follow, changes_of(&["instance", "lock", "election"])).await
    }
}

/// Adds a table row for each instance, lock and election that depends on the session. If there are
/// none, adds a single row for the session itself.
fn rows(table: &mut Table, session: &SessionView) {
    let SessionView { session: id, name, ttl, instances, locks, elections, .. } = session;
    let mut row = |kind: &str, what: &str, fencing_token: Option<Revision>| {
        table.row(&[id, name, ttl, &kind, &what, &or_dash(fencing_token)]);
    };
    for instance in instances {
        row("instance", &qualified(&instance.app, &instance.id), None);
    }
    for lock in locks {
        let kind = if lock.fencing_token.is_some() { "lock" } else { "lock, waiting" };
        row(kind, &lock.name, lock.fencing_token);
    }
    for election in elections {
        let leads = election.fencing_token.is_some();
        let kind = if leads { "election, leader" } else { "election, candidate" };
        row(kind, &election.name, election.fencing_token);
    }
    if let Some(keys) = held_keys(session) {
        row("key", &keys, None);
    } else if instances.is_empty() && locks.is_empty() && elections.is_empty() {
        row("-", "-", None);
    }
}

impl KeepAlive {
    async fn run(self) -> Result<(), CommandError> {
        match self.session.clone() {
            Some(session) => self.keep_existing(&session).await,
            None => self.keep_new().await,
        }
    }

    async fn keep_new(self) -> Result<(), CommandError> {
        let stop = shutdown::on_signal().map_err(CommandError::Signals)?;
        let settings = self.options.settings();
        let ttl = settings.ttl.unwrap_or_default();
        let session =
            self.target.connection()?.long_lived_client()?.keep_session(&settings).await?;
        let printed = print_opened(self.target.output, session.id(), ttl, "; Ctrl-C closes it");
        let result = match printed {
            Ok(()) => tokio::select! {
                () = stop.cancelled() => Ok(()),
                error = session.wait_until_ended(|status| report_heartbeats(session.id(), status)) => Err(error.into()),
            },
            Err(end) => Err(end),
        };
        session.try_close().await;
        result
    }

    async fn keep_existing(&self, session: &str) -> Result<(), CommandError> {
        let stop = shutdown::on_signal().map_err(CommandError::Signals)?;
        let client = self.target.connection()?.long_lived_client()?;
        let mut is_first = true;
        let mut is_failing = false;
        loop {
            let begun = Instant::now();
            let call = Call::put(session_path(session, &["heartbeat"])?);
            let next = match client.send(call).await {
                Ok(response) => {
                    if std::mem::take(&mut is_failing) {
                        report_heartbeats(session, HeartbeatStatus::Acknowledged);
                    }
                    if std::mem::take(&mut is_first) {
                        let id = escaped(session);
                        let text = || Ok(format!("session {id} renewed"));
                        print_response(self.target.output, &response, session, text)?;
                    }
                    response.json::<RenewedView>()?.heartbeat_interval.duration()
                }
                Err(error) if error.is_retryable() && !is_first && !self.once => {
                    note(&format!("heartbeat failed, retrying: {error}"));
                    is_failing = true;
                    RETRY_DELAY
                }
                Err(error) => return Err(error.into()),
            };
            if self.once {
                return Ok(());
            }
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = sleep_until(begun + next) => {}
            }
        }
    }
}

/// Tells the user that heartbeats have started to fail or have recovered.
pub(super) fn report_heartbeats(session: &str, status: HeartbeatStatus) {
    let session = session_number(session);
    note(&match status {
        HeartbeatStatus::Unacknowledged => {
            format!("heartbeats of session {session} are not being acknowledged; retrying")
        }
        HeartbeatStatus::Acknowledged => {
            format!("heartbeats of session {session} are acknowledged again")
        }
    });
}

/// Time between a failed heartbeat and the next attempt.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Destroy {
    async fn run(self) -> Result<(), CommandError> {
        let path = session_path(&self.session, &[])?;
        if !self.yes && session_number(&self.session) == self.session {
            let session = self.target.client()?.send(Call::get(path.clone())).await?.json()?;
            if let Some(attached) = describe_attached(&session) {
                confirm(
                    false,
                    &format!("close session {}, and remove {attached}", session.session),
                )?;
            }
        }
        let call = Call::delete(path);
        let text = |SessionClosed { instances, revision, .. }| {
            let id = escaped(&self.session);
            format!(
                "session {id} was closed, {instances} instances deregistered at revision {revision}"
            )
        };
        self.target.send(call, &self.session, text).await
    }
}

/// Describes the instances, lock requests, candidacies and keys of a session; `None` if it has none.
fn describe_attached(session: &SessionView) -> Option<String> {
    let instances = session.instances.iter().map(|it| qualified(&it.app, &it.id)).collect();
    let locks = session.locks.iter().map(|it| it.name.clone()).collect();
    let elections = session.elections.iter().map(|it| it.name.clone()).collect();
    let kinds: [(&str, Vec<_>); 3] =
        [("instance", instances), ("lock request", locks), ("election campaign", elections)];
    let parts = kinds.iter().filter_map(|(noun, names)| counted_names(names.len(), noun, names));
    let parts = parts.chain(held_keys(session).map(|keys| format!("its hold on {keys}")));
    Some(Vec::from_iter(parts).join(", ")).filter(|text| !text.is_empty())
}
