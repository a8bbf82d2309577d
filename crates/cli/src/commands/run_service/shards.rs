//! `roster run --shard-set`: makes the service a worker that runs the command for each shard.

use std::sync::Arc;
use std::time::Duration;

use roster_agent::{Agent, Service};
use roster_client::{Call, Code, Error, ShardRunner, path};
use roster_registry::duration::Span;
use roster_registry::limits::SHARD_DELAY_MS_MAX;
use roster_wire::assignment::ReleaseBody;
use roster_wire::scalar::Millis;
use roster_wire::shard_set::ShardSetView;
use rustix::process::Signal;
use tokio::sync::{broadcast, mpsc};
use tokio::time::{sleep, timeout};

use super::RunService;
use crate::show::output::CommandError;
use crate::supervise::family::reaping;
use crate::supervise::shard_processes::{Failure, ShardCommand, ShardProcesses};
use crate::supervise::shutdown::{DEBOUNCE, STOPS, Signals};

/// How long a worker that stops waits for the set's configuration. Without it, the defaults apply.
const READ_SET_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which a worker that starts checks whether its set exists.
const CHECK_SET_EVERY: Duration = Duration::from_secs(1);

/// The number of signals that may wait to be passed on to a command.
const SIGNALS_QUEUED_MAX: usize = 16;

/// Interval at which the worker's last error is logged if it has changed.
const LOG_ERRORS_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Shards")]
pub(super) struct ShardOptions {
    /// Work on the shards of this set, whose workers must be APP: run the command once for each
    /// shard, with ROSTER_SHARD and ROSTER_FENCING_TOKEN in its environment. It is started again
    /// when it exits, and gets SIGTERM when the shard moves. After three failures in a row, the
    /// shard goes to another worker
    #[arg(long, value_name = "SET", requires = "command", conflicts_with = "signal_all")]
    pub shard_set: Option<String>,
    /// Shell command that loads a shard before the command starts. In a set with --handover
    /// prepare, the previous worker goes on until it has finished
    #[arg(long, value_name = "COMMAND", requires = "shard_set")]
    prepare: Option<String>,
    /// In a set with --handover overlap, how long the previous worker goes on after the command has
    /// started here
    #[arg(long, default_value = "3s", value_name = "DURATION", requires = "shard_set", value_parser = parse_overlap)]
    overlap: Span,
}

fn parse_overlap(text: &str) -> Result<Span, String> {
    let overlap: Span = text.parse().map_err(|why| format!("{why}"))?;
    if overlap.0 > Duration::from_millis(SHARD_DELAY_MS_MAX) {
        return Err(format!("is over the limit of {}", Millis(SHARD_DELAY_MS_MAX)));
    }
    Ok(overlap)
}

impl RunService {
    /// Runs the command for each shard until a stop signal, and then hands the shards over.
    pub(super) async fn supervise_shards(
        &self,
        set: &str,
        agent: &Agent,
        service: Service,
        signals: &mut Signals,
    ) -> Result<(), CommandError> {
        let (to_commands, _) = broadcast::channel(SIGNALS_QUEUED_MAX);
        // A registered instance gets the shards of all sets of its app, so it must be able to work.
        let view = tokio::select! {
            view = wait_for_set(agent, set, service.id()) => view?,
            () = pass_on_until_stop(signals, &to_commands) => return Ok(()),
        };
        if view.workers != self.app {
            return Err(CommandError::usage(format!(
                "the workers of shard set {set:?} are the instances of app {:?}, not of {:?}",
                view.workers, self.app
            )));
        }
        let id = service.id().to_owned();
        agent.set_services(vec![service]);
        if let Some(rejection) = agent.flush(&id).await {
            return Err(rejection.into());
        }
        let (failures, mut failed) = mpsc::unbounded_channel();
        let runner = agent.work_on_shards(set, &self.app, &id, |lease| {
            Arc::new(ShardProcesses::new(ShardCommand {
                set: set.to_owned(),
                command: self.command.clone(),
                prepare: self.shards.prepare.clone(),
                overlap: self.shards.overlap.0,
                stop_timeout: self.stop_timeout.0,
                lease,
                signals: to_commands.clone(),
                failures,
            }))
        });
        let until_handed_over = async {
            pass_on_until_stop(signals, &to_commands).await;
            let second_stop = async {
                // A signal to a process group can arrive twice.
                let repeated = async {
                    loop {
                        pass_on_until_stop(signals, &to_commands).await;
                    }
                };
                let _ = timeout(DEBOUNCE, repeated).await;
                pass_on_until_stop(signals, &to_commands).await;
            };
            tokio::select! {
                () = self.hand_over(set, agent, &id) => {}
                () = second_stop => {}
            }
        };
        tokio::select! {
            () = until_handed_over => {}
            () = report_trouble(&runner, &mut failed) => {}
        }
        Ok(runner.stop().await?)
    }

    /// Drains the worker, unless the set has a delay in which the shards wait for its return.
    async fn hand_over(&self, set: &str, agent: &Agent, id: &str) {
        let view = timeout(READ_SET_TIMEOUT, read_set(agent, set)).await;
        if !matches!(view, Ok(Ok(view)) if view.rebalance_delay.is_some()) {
            self.drain(agent, id).await;
        }
    }
}

/// Passes signals on to the commands, until one asks this process to stop.
async fn pass_on_until_stop(signals: &mut Signals, to_commands: &broadcast::Sender<Signal>) {
    loop {
        let signal = reaping(signals.next()).await;
        if STOPS.contains(&signal) {
            return;
        }
        // An error means that no command is running.
        let _ = to_commands.send(signal);
    }
}

/// Returns a set once it exists and a node responds. Fails if the token may not work on it.
async fn wait_for_set(agent: &Agent, set: &str, id: &str) -> Result<ShardSetView, Error> {
    // Only a write shows whether the token has the grant `join`.
    let release = Call::post(path(&["v1", "shard-sets", set, "workers", id, "release"])?);
    let release = release.json(&ReleaseBody { shards: Vec::new() })?;
    let mut logged = None;
    loop {
        let view = async {
            let view = read_set(agent, set).await?;
            agent.client().send(release.clone()).await.map(|_| view)
        };
        match view.await {
            Err(error) if !error.is(Code::Forbidden) => {
                if logged.as_ref().is_none_or(|logged: &Error| logged.code() != error.code()) {
                    tracing::warn!(set, %error, "waiting for the shard set before registering");
                }
                logged = Some(error);
            }
            result => return result,
        }
        sleep(CHECK_SET_EVERY).await;
    }
}

async fn read_set(agent: &Agent, set: &str) -> Result<ShardSetView, Error> {
    agent.client().send(Call::get(path(&["v1", "shard-sets", set])?)).await?.json()
}

/// Gives up the shards whose command fails, and logs the worker's errors. Never returns.
async fn report_trouble(runner: &ShardRunner, failed: &mut mpsc::UnboundedReceiver<Failure>) {
    let mut logged = None;
    loop {
        tokio::select! {
            Some(Failure { shard, error, is_final }) = failed.recv() => {
                // Otherwise the holder would stop for a command that has already failed.
                if is_final || runner.is_incoming(&shard) {
                    runner.fail(&shard, error);
                }
            }
            () = sleep(LOG_ERRORS_EVERY) => {}
        }
        let error = runner.error().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != logged) {
            tracing::warn!(error, "the running shards may differ from the assigned ones");
        }
        logged = error;
    }
}
