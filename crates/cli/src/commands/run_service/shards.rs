//! `roster run --shard-set`: makes the service a worker that runs the command for each shard.

use std::sync::Arc;
use std::time::Duration;

use roster_agent::{Agent, Service};
use roster_client::{Call, Code, Error, ShardRunner, ShardToken, path};
use roster_registry::duration::Span;
use roster_wire::shard_set::ShardSetView;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::{RunService, wait_for_stop};
use crate::show::output::CommandError;
use crate::supervise::shard_processes::{ShardCommand, ShardProcesses};
use crate::supervise::shutdown::{DEBOUNCE, Signals};

/// How long to wait for the set's configuration. Without it, the defaults apply.
const READ_SET_TIMEOUT: Duration = Duration::from_secs(1);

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
    #[arg(long, default_value = "3s", value_name = "DURATION", requires = "shard_set")]
    overlap: Span,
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
        if let Some(other) = read_set(agent, set).await?.filter(|it| it.workers != self.app) {
            return Err(CommandError::usage(format!(
                "the workers of shard set {set:?} are the instances of app {:?}, not of {:?}",
                other.workers, self.app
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
                failures,
            }))
        });
        tokio::select! {
            () = self.until_handed_over(set, agent, &id, signals) => {}
            () = report_trouble(&runner, &mut failed) => {}
        }
        Ok(runner.stop().await?)
    }

    /// Waits for a stop signal, and then for the drain or for a second signal.
    async fn until_handed_over(&self, set: &str, agent: &Agent, id: &str, signals: &mut Signals) {
        wait_for_stop(signals).await;
        let drain = async {
            // With a delay, the shards are meant to wait for this worker's return.
            if !matches!(read_set(agent, set).await, Ok(Some(it)) if it.rebalance_delay.is_some()) {
                self.drain(agent, id).await;
            }
        };
        let second_signal = async {
            // A signal to a process group can arrive twice.
            let _ = timeout(DEBOUNCE, async {
                loop {
                    signals.next().await;
                }
            })
            .await;
            signals.next().await;
        };
        tokio::select! {
            () = drain => {}
            () = second_signal => {}
        }
    }
}

/// Reads a set. Returns `None` if it does not exist yet, or if no node responds in time.
async fn read_set(agent: &Agent, set: &str) -> Result<Option<ShardSetView>, Error> {
    let call = Call::get(path(&["v1", "shard-sets", set])?);
    match timeout(READ_SET_TIMEOUT, agent.client().send(call)).await {
        Ok(Ok(response)) => response.json().map(Some),
        Ok(Err(error)) if error.is(Code::Forbidden) => Err(error),
        Ok(Err(_)) | Err(_) => Ok(None),
    }
}

/// Gives up the shards whose command keeps failing, and logs the worker's errors. Never returns.
async fn report_trouble(
    runner: &ShardRunner,
    failed: &mut mpsc::UnboundedReceiver<(ShardToken, String)>,
) {
    let mut logged = None;
    loop {
        tokio::select! {
            Some((shard, error)) = failed.recv() => runner.fail(&shard, error),
            () = sleep(LOG_ERRORS_EVERY) => {}
        }
        let error = runner.error().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != logged) {
            tracing::warn!(error, "the running shards may differ from the assigned ones");
        }
        logged = error;
    }
}
