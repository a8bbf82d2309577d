//! `roster lock`: shows, acquires and releases locks, and runs commands under a lock.

use std::ffi::OsString;

use roster_client::{
    AcquiredLock, Call, Client, Error, LockMode, LockSettings, Revision, SessionSettings,
    WatchRequest, new_idempotency_key, path,
};
use roster_registry::duration::Span;
use roster_wire::list::LockList;
use roster_wire::lock::{BrokenView, LockChanged, LockView, ReleaseBody};
use roster_wire::query::BreakParams;
use roster_wire::scalar::Integer;
use serde::Serialize;
use serde_json::json;

use crate::commands::lists::{List, Source, WatchOption, changes_of};
use crate::commands::target::Target;
use crate::show::escape::escaped;
use crate::show::output::{CommandError, Output, confirm, print, print_json, print_name};
use crate::show::table::{Table, or_dash};
use crate::supervise::executable::check_command;
use crate::supervise::run_locked::LockedCommand;
use crate::supervise::shutdown::Signals;

#[derive(Debug, clap::Args)]
pub struct Lock {
    #[command(subcommand)]
    what: LockCommand,
}

#[derive(Debug, clap::Subcommand)]
enum LockCommand {
    /// Show all held locks and their holders
    #[command(after_help = "Example: roster lock list")]
    List(List),
    /// Show the holders of a lock
    #[command(
        name = "show",
        visible_alias = "get",
        after_help = "Example: roster lock show backup/db1"
    )]
    Get(LockRef),
    /// Acquire a lock and print its fencing token
    ///
    /// The lock stays held after this command exits. Without --session, it is held until you
    /// release it or --ttl expires. With --session, it is held until you release it or the session
    /// ends. The fencing token is a number that increases with each new holder; pass it to
    /// `roster lock release`.
    #[command(after_help = "Example: roster lock acquire backup/db1 --ttl 10m --wait 30s")]
    Acquire(Acquire),
    /// Release a lock that you hold
    ///
    /// Requires --fencing-token or --session. To take a lock away from somebody else, use
    /// `roster lock break`.
    #[command(after_help = "Example: roster lock release backup/db1 --fencing-token 813")]
    Release(Release),
    /// Forcibly release a lock, even if its holder is still working; the next waiter gets the lock
    ///
    /// Without --fencing-token, all holders of a shared lock lose it.
    #[command(
        name = "break",
        after_help = "Example: roster lock break backup/db1 --fencing-token 813 --reason 'hangs'"
    )]
    Break(Break),
    /// Run a command while holding a lock
    ///
    /// The command receives the environment variables ROSTER_LOCK_NAME and ROSTER_FENCING_TOKEN (a
    /// number that increases with each new holder). Signals are forwarded to the command. If the
    /// command runs a shell, they are also forwarded to the processes that the shell has started.
    /// After a stop signal, roster holds the lock until all of the command's processes have exited.
    /// It kills any that are still running 30 s after the command itself has exited.
    ///
    /// The lock is lost if no node can be reached for 80 % of --ttl, or if an operator breaks it.
    /// The command and its children then receive SIGTERM. Any that are still running after another
    /// 10 % of --ttl receive SIGKILL.
    ///
    /// If roster itself is killed, the command and its children are killed too. Daemons and
    /// processes that switch to another user (sudo) are not killed. The command's children also
    /// keep running if standard input is a terminal.
    ///
    /// If roster is only suspended (SIGSTOP), the command keeps running.
    ///
    /// Roster normally exits with the command's exit code. It exits with 3 if its session (its
    /// lease in the cluster) is closed while it waits for the lock. It exits with 4 if the lock is
    /// lost or does not become free within --wait, and with 5 if the cluster becomes unavailable
    /// during the wait.
    #[command(
        after_help = "Example: roster lock run backup/db1 --wait 30s -- pg_dump -f db1.sql db1"
    )]
    Run(Run),
}

#[derive(Debug, clap::Args)]
struct LockRef {
    /// Name of the lock
    name: String,
    #[command(flatten)]
    follow: WatchOption,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Acquire {
    /// Name of the lock
    name: String,
    /// Existing session that will hold the lock; keep it alive separately, for example with
    /// `roster session keep-alive`
    #[arg(long, value_name = "ID")]
    session: Option<String>,
    /// Name that identifies the lock holder; needed only if several holders share one session
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    owner: String,
    /// Time after which the lock is released automatically; not allowed with --session
    #[arg(long, default_value = "15s", value_name = "DURATION", conflicts_with = "session")]
    ttl: Span,
    /// Maximum time to wait for the lock, at most 10m. If the lock is not acquired in time, the
    /// command exits with code 4
    #[arg(long, default_value = "0s", value_name = "DURATION")]
    wait: Span,
    /// Acquire the lock in shared mode, together with other shared holders
    #[arg(long)]
    shared: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Release {
    /// Name of the lock
    name: String,
    /// Fencing token printed by `roster lock acquire`
    #[arg(long, value_name = "NUMBER", required_unless_present = "session")]
    fencing_token: Option<Revision>,
    /// Session that holds the lock or is waiting for it. To remove a waiting session from the
    /// lock's queue, use this option without --fencing-token
    #[arg(long, value_name = "ID")]
    session: Option<String>,
    /// Owner name that was passed to `roster lock acquire`
    #[arg(long, value_name = "TEXT", requires = "session")]
    owner: Option<String>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Break {
    /// Name of the lock
    name: String,
    /// Fail unless the holder has this fencing token (the number in `roster lock show`), so that a
    /// newer holder is not removed by mistake
    #[arg(long, value_name = "NUMBER")]
    fencing_token: Option<Revision>,
    /// Reason, shown to other operators
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Do not ask before taking a shared lock from several holders
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Run {
    /// Name of the lock
    name: String,
    /// Maximum time to wait for the lock, at most 10m
    #[arg(long, default_value = "10m", value_name = "DURATION")]
    wait: Span,
    /// Time after which the lock is released if this process dies or loses its connection
    #[arg(long, default_value = "15s", value_name = "DURATION")]
    ttl: Span,
    /// Acquire the lock in shared mode, together with other shared holders
    #[arg(long)]
    shared: bool,
    #[command(flatten)]
    target: Target,
    /// Command to run
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Lock {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            LockCommand::List(List { paging, target }) => {
                let source = source(&target, Call::get("/v1/locks".into()));
                source.show_list::<LockList>(paging, changes_of(&["lock"])).await
            }
            LockCommand::Get(named) => named.get().await,
            LockCommand::Acquire(acquire) => acquire.run().await,
            LockCommand::Release(release) => release.run().await,
            LockCommand::Break(it) => it.run().await,
            LockCommand::Run(run) => run.run().await,
        }
    }
}

const COLUMNS: [&str; 6] = ["LOCK", "MODE", ">TOKEN", "SESSION", "OWNER", ">WAITING"];

/// Adds a row for each holder.
fn rows(table: &mut Table, lock: &LockView) {
    for holder in &lock.holders {
        table.row(&[
            &lock.name,
            &or_dash(holder.mode.map(|mode| mode.as_str())),
            &or_dash(holder.fencing_token),
            &holder.session,
            &or_dash(holder.owner.as_ref()),
            &lock.waiting,
        ]);
    }
}

fn mode(shared: bool) -> LockMode {
    if shared { LockMode::Shared } else { LockMode::Exclusive }
}

impl LockRef {
    async fn get(self) -> Result<(), CommandError> {
        let call = Call::get(path(&["v1", "locks", &self.name])?);
        let request = WatchRequest { locks: vec![self.name], ..WatchRequest::default() };
        source(&self.target, call).show_object(self.follow, request).await
    }
}

fn source(target: &Target, call: Call) -> Source<'_, LockView> {
    Source { target, call, columns: &COLUMNS, row: rows, name: |lock| lock.name.clone() }
}

impl Acquire {
    async fn run(self) -> Result<(), CommandError> {
        let client = self.target.client()?;
        let (session, acquired) = match &self.session {
            Some(session) => (session.clone(), self.acquire(&client, session).await?),
            None => self.acquire_in_new_session(&client).await?,
        };
        let AcquiredLock { fencing_token, revision, mode, .. } = acquired;
        match self.target.output {
            Output::Json => {
                let name = &self.name;
                let object = json!({
                    "name": name, "fencing_token": fencing_token, "mode": mode, "session": session,
                    "revision": revision,
                });
                print_json(&object.to_string())
            }
            Output::Name => print_name(&self.name),
            Output::Table | Output::Wide => {
                let name = escaped(&self.name);
                let session = escaped(&session);
                print(&format!(
                    "lock {name} is held by session {session} with fencing token {fencing_token}"
                ))
            }
        }
    }

    async fn acquire(&self, client: &Client, session: &str) -> Result<AcquiredLock, Error> {
        let mode = mode(self.shared);
        let Span(wait) = self.wait;
        client.acquire_lock(&self.name, session, &self.owner, mode, wait).await
    }

    /// Opens a new session and acquires the lock in it. The session is renewed only while this
    /// function waits for the lock, so the lock expires about one TTL after the function returns.
    async fn acquire_in_new_session(
        &self,
        client: &Client,
    ) -> Result<(String, AcquiredLock), CommandError> {
        let settings = session_settings("roster lock acquire", self.ttl);
        let mut signals = Signals::to_pass_on()?;
        let acquire = async |session: &str| self.acquire(client, session).await;
        let (session, acquired) =
            client.keep_session_for(&settings, signals.ended(), acquire).await?;
        Ok((session.id().to_owned(), acquired))
    }
}

/// Returns the settings for a session that a CLI command opens for its own use. `name` is the name
/// of that command.
pub(super) fn session_settings(name: &str, Span(ttl): Span) -> SessionSettings {
    SessionSettings {
        name: format!("{name}, pid {}", std::process::id()),
        ttl: Some(ttl),
        ..Default::default()
    }
}

/// Releases a lock or withdraws from an election by sending `body` in a POST request to `path`. On
/// success, prints the message in `done`, followed by the revision.
pub(super) async fn release(
    target: &Target,
    path: String,
    name: &str,
    body: &impl Serialize,
    done: String,
) -> Result<(), CommandError> {
    let call = Call::post(path).json(body)?.idempotency_key(&new_idempotency_key())?;
    let text = |LockChanged { revision, .. }| format!("{done} at revision {revision}");
    target.send(call, name, text).await
}

/// Forcibly releases a lock, or forces an election's leader to step down. Without a fencing token,
/// the request is not retried, because a second attempt could remove the next holder as well.
///
/// `what` is the first part of the success message: "lock" or "leadership of".
pub(super) async fn force_release(
    target: &Target,
    path: String,
    name: &str,
    fencing_token: Option<Revision>,
    reason: Option<&String>,
    what: &str,
) -> Result<(), CommandError> {
    let call =
        Call::delete(path).params(&BreakParams { fencing_token, reason: reason.cloned() })?;
    let call = if fencing_token.is_some() { call } else { call.not_idempotent() };
    target
        .send(call, name, |BrokenView { broken, revision, .. }| {
            let sessions: Vec<_> = broken.iter().map(|holder| holder.session.to_string()).collect();
            let name = escaped(name);
            let sessions = sessions.join(", ");
            format!("{what} {name} was taken from session {sessions} at revision {revision}")
        })
        .await
}

impl Release {
    async fn run(self) -> Result<(), CommandError> {
        let body = ReleaseBody {
            fencing_token: self.fencing_token.map(|Revision(number)| Integer(number)),
            owner: self.session.is_some().then(|| self.owner.unwrap_or_default().into()),
            session: self.session.map(Into::into),
        };
        let path = path(&["v1", "locks", &self.name, "release"])?;
        let done = format!("lock {} was released", escaped(&self.name));
        release(&self.target, path, &self.name, &body, done).await
    }
}

impl Break {
    async fn run(self) -> Result<(), CommandError> {
        let path = path(&["v1", "locks", &self.name])?;
        let Self { name, fencing_token, reason, yes, target } = &self;
        if !yes && fencing_token.is_none() {
            let lock: LockView = target.client()?.send(Call::get(path.clone())).await?.json()?;
            if lock.holders.len() > 1 {
                let holders = lock.holders.len();
                confirm(false, &format!("take lock {} from all {holders} holders", escaped(name)))?;
            }
        }
        force_release(target, path, name, *fencing_token, reason.as_ref(), "lock").await
    }
}

impl Run {
    async fn run(self) -> Result<(), CommandError> {
        check_command(&self.command)?;
        let mut signals = Signals::to_pass_on()?;
        let client = self.target.connection()?.long_lived_client()?;
        let session = session_settings("roster lock run", self.ttl);
        let settings = LockSettings { session, mode: mode(self.shared), wait: self.wait.0 };
        let held = client.lock_unless(&self.name, &settings, signals.ended()).await?;
        let command = LockedCommand {
            what: format!("lock {:?}", self.name),
            name: ("ROSTER_LOCK_NAME", &self.name),
            command: &self.command,
            ttl: self.ttl.0,
        };
        command.run(held, &mut signals).await
    }
}
