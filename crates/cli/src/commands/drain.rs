//! What `roster host drain`, `roster instance drain` and `roster instance maintenance` share: their
//! options, the dry run, and waiting.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use roster_client::{ApiResponse, Call, Client, Code, Error};
use roster_registry::duration::Span;
use roster_wire::app::DisruptionView;
use roster_wire::host::DrainPreview;
use roster_wire::instance::SetOverrideView;
use roster_wire::query::ForceParams;
use roster_wire::scalar::WAIT_MAX;
use roster_wire::subscriber::DrainView;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use crate::commands::target::{Target, dry_run};
use crate::show::escape::escaped;
use crate::show::output::{
    BELOW_MIN_AVAILABLE, CommandError, confirm, counted, counted_names, note, print_response,
    with_flag,
};

/// Time after which a command that is still waiting tells the user which apps it waits for.
const EXPLAIN_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
pub(super) struct DrainOptions {
    /// Wait up to this long, first until enough other instances are healthy, then until all clients
    /// that watch the apps have seen the change. If the time ends in the first step, nothing is
    /// changed and the exit code is 6; in the second, it is 5 [without a value: 1m]
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "1m")]
    wait: Option<Span>,
    /// Proceed even if an app is left with too few healthy instances (see `roster app put
    /// --min-available`)
    #[arg(long)]
    force: bool,
    /// Do not ask before replacing a drain or maintenance that has another reason, or would last longer
    #[arg(short, long)]
    yes: bool,
    /// Only show how many healthy instances each app would have left. The exit code is 6 if that is
    /// too few
    #[arg(long)]
    dry_run: bool,
}

/// The fields that the responses for hosts and instances have in common.
#[derive(Deserialize)]
struct Changed {
    revision: u64,
    drain: Option<DrainView>,
}

/// The host or instance that a command takes out of service.
pub(super) struct Subject<'a> {
    /// `host` or `instance`.
    pub kind: &'a str,
    pub name: &'a str,
    /// Its state afterwards, such as `draining`.
    pub state: &'a str,
}

impl DrainOptions {
    /// Asks for confirmation before the command replaces `earlier`, which is described by `what`.
    pub fn confirm_replacement(
        &self,
        what: &str,
        earlier: &SetOverrideView,
    ) -> Result<(), CommandError> {
        let SetOverrideView { reason, since, .. } = earlier;
        let reason = if reason.is_empty() { "no reason was given" } else { reason };
        let action = escaped(&format!("replace {what} from {since} ({reason})"));
        confirm(self.yes || self.dry_run, &action)
    }

    /// Sends `call`, which takes `subject` out of service, and prints the result.
    pub async fn run(
        &self,
        target: &Target,
        call: Call,
        subject: Subject<'_>,
    ) -> Result<(), CommandError> {
        let client = target.client()?;
        if self.dry_run {
            return self.show_preview(target, &client, call, subject.name).await;
        }
        let overruled = if self.force { blocking_apps(&client, &call).await } else { Vec::new() };
        let call = call.params(&ForceParams { force: self.force })?;
        let response = match self.wait {
            Some(Span(wait)) => tokio::select! {
                response = send_and_wait(&client, &call, wait) => response,
                never = explain_wait(&client, &call), if !self.force => match never {},
            },
            None => client.send(call).await,
        };
        let response = response.map_err(|error| with_flag(error, "force"))?;
        for DisruptionView { app, left, min_available, .. } in overruled {
            let left = counted(left as usize, "healthy instance");
            note(&format!("app {app} has {left} left, but needs {min_available}"));
        }
        let Changed { revision, drain } = response.json()?;
        let Subject { kind, name, state } = subject;
        print_response(target.output, &response, name, || {
            let subscribers = drain_summary(drain.as_ref());
            Ok(format!(
                "{kind} {} is {state} as of revision {revision}{subscribers}",
                escaped(name)
            ))
        })?;
        if drain.is_some() && state == IN_MAINTENANCE {
            note(
                "Consul clients that ignore health still call an instance in maintenance; a drain stops them too",
            );
        }
        require_complete(drain, kind)
    }

    async fn show_preview(
        &self,
        target: &Target,
        client: &Client,
        call: Call,
        name: &str,
    ) -> Result<(), CommandError> {
        let (response, preview) = dry_run::<DrainPreview>(client, call).await?;
        print_response(target.output, &response, name, || Ok(preview_text(target, &preview)))?;
        if self.force || preview.apps.iter().all(|app| app.allowed) {
            return Ok(());
        }
        note("too few healthy instances would be left, so this would be rejected without --force");
        Err(CommandError::Code(BELOW_MIN_AVAILABLE))
    }
}

/// The [`Subject::state`] of maintenance.
pub(super) const IN_MAINTENANCE: &str = "in maintenance";

/// Returns the apps that do not allow `call` now. They only explain what happens, so a failure to
/// find them is ignored.
async fn blocking_apps(client: &Client, call: &Call) -> Vec<DisruptionView> {
    let Ok((_, preview)) = dry_run::<DrainPreview>(client, call.clone()).await else {
        return Vec::new();
    };
    preview.apps.into_iter().filter(|app| !app.allowed).collect()
}

/// Sends `call` and waits for up to `wait`. A node waits for at most [`WAIT_MAX`], so a longer wait
/// takes several requests.
async fn send_and_wait(client: &Client, call: &Call, wait: Duration) -> Result<ApiResponse, Error> {
    let began = Instant::now();
    let mut left = wait;
    loop {
        let result = client.send_drain(call.clone(), left.min(WAIT_MAX.duration())).await;
        let is_unfinished = match &result {
            Ok(response) => response.json::<Changed>()?.drain.is_some_and(|it| !it.complete),
            Err(error) => error.is(Code::BelowMinAvailable),
        };
        if !is_unfinished || left <= WAIT_MAX.duration() {
            return result;
        }
        left = wait.saturating_sub(began.elapsed());
    }
}

async fn explain_wait(client: &Client, call: &Call) -> Infallible {
    sleep(EXPLAIN_AFTER).await;
    let apps = Vec::from_iter(blocking_apps(client, call).await.into_iter().map(|it| it.app));
    if let Some(apps) = counted_names(apps.len(), "app", &apps) {
        note(&format!("waiting for more healthy instances of {apps}"));
    }
    pending().await
}

fn preview_text(target: &Target, preview: &DrainPreview) -> String {
    let mut table = target.table(&["APP", ">TAKEN", ">LEFT", ">MIN AVAILABLE", "ALLOWED"]);
    for app in &preview.apps {
        let allowed = match app {
            DisruptionView { allowed: true, .. } => "yes",
            DisruptionView { too_few_instances: true, .. } => "no, too few instances",
            _ => "not until more are healthy",
        };
        table.row(&[&app.app, &app.taken, &app.left, &app.min_available, &allowed]);
    }
    let names = &preview.self_registered;
    match counted_names(names.len(), "instance", names) {
        Some(instances) => {
            format!("{}\n\nThis includes {instances} without an agent.", table.text())
        }
        None => table.text(),
    }
}

/// Returns the text to append to the success message of a drain. It either says that all
/// subscribers have seen the drain, or names the subscribers that were not waited for. Returns an
/// empty string if the command did not wait or the wait timed out.
fn drain_summary(drain: Option<&DrainView>) -> String {
    match drain.filter(|it| it.complete).map(DrainView::describe) {
        None => String::new(),
        Some(others) if others.is_empty() => ", and all subscribers have seen the change".into(),
        Some(others) => format!("; did not wait for these subscribers: {}", escaped(&others)),
    }
}

/// Returns a timeout error if some subscribers (clients that watch the app) have not yet learned
/// that the instance or host is out of service. `kind` says which of the two it is.
fn require_complete(drain: Option<DrainView>, kind: &str) -> Result<(), CommandError> {
    match drain.filter(|drain| !drain.complete) {
        None => Ok(()),
        Some(ref drain) if let Some(worker) = drain.workers.first() => {
            Err(CommandError::TimedOut(format!(
                "timed out waiting for {}. If you stop the {kind} now, these shards are unserved \
                 until they are reassigned. Run the command again to keep waiting, or check them \
                 with `roster shards list {} --worker {}`",
                drain.describe(),
                escaped(&worker.set),
                escaped(&worker.id),
            )))
        }
        Some(drain) => Err(CommandError::TimedOut(format!(
            "timed out waiting for subscribers to see the change. These subscribers may still send \
             requests to the {kind}: {}. Run the command again to keep waiting, or check them with \
             `roster app subscribers`",
            drain.describe()
        ))),
    }
}
