//! Runs a command once for each shard of a worker, for `roster run --shard-set`.
//!
//! Each is a [`LeasedCommand`], so it is killed when the worker's lease runs out, even if this process
//! is frozen or dead by then.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use roster_client::{Lease, PrepareError, ShardToken, ShardWork};
use rustix::process::Signal;
use tokio::sync::{broadcast, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::supervise::leased_command::LeasedCommand;

/// Bounds of the pause before a command that has exited is started again.
const RESTART_PAUSE_MIN: Duration = Duration::from_millis(500);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(30);

/// A command that has run for this long starts again without backoff.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// A shard is given up after its command has failed this often without becoming stable.
const FAILURES_MAX: u32 = 3;

/// Interval at which a command's helper is told how long the lease lasts.
const RENEW_EVERY: Duration = Duration::from_millis(200);

/// What to run for each shard.
pub(crate) struct ShardCommand {
    pub set: String,
    pub command: Vec<OsString>,
    /// A shell command that runs to its end before `command` starts.
    pub prepare: Option<String>,
    /// How long `command` runs beside that of the previous worker, in a set with overlap.
    pub overlap: Duration,
    /// How long a command may take to exit after SIGTERM.
    pub stop_timeout: Duration,
    pub lease: Lease,
    /// The signals to pass on to all commands.
    pub signals: broadcast::Sender<Signal>,
    pub failures: mpsc::UnboundedSender<Failure>,
}

/// A failure of a shard's command.
pub(crate) struct Failure {
    pub shard: ShardToken,
    pub error: String,
    /// True if the command is not started again.
    pub is_final: bool,
}

pub(crate) struct ShardProcesses {
    command: Arc<ShardCommand>,
    running: Mutex<BTreeMap<ShardToken, (CancellationToken, JoinHandle<()>)>>,
}

impl ShardProcesses {
    pub fn new(command: ShardCommand) -> Self {
        Self { command: Arc::new(command), running: Mutex::default() }
    }
}

#[async_trait]
impl ShardWork for ShardProcesses {
    async fn prepare(&self, shard: &ShardToken) -> Result<(), PrepareError> {
        let Some(line) = &self.command.prepare else { return Ok(()) };
        let command = ["sh", "-c", line].map(OsString::from);
        let status = self.command.run(&command, shard, &CancellationToken::new()).await?;
        if status.success() { Ok(()) } else { Err(format!("--prepare exited, {status}").into()) }
    }

    fn start(&self, shard: &ShardToken) {
        let stop = CancellationToken::new();
        let task = tokio::spawn(self.command.clone().keep_running(shard.clone(), stop.clone()));
        self.running.lock().insert(shard.clone(), (stop, task));
    }

    async fn stop(&self, shard: &ShardToken) {
        let Some((stop, task)) = self.running.lock().remove(shard) else { return };
        stop.cancel();
        // If the task has panicked, it has dropped its command, which kills the processes.
        drop(task.await);
    }

    fn overlap(&self) -> Duration {
        self.command.overlap
    }
}

impl ShardCommand {
    /// Runs the command of a shard, and starts it again when it exits, until `stop` is cancelled.
    async fn keep_running(self: Arc<Self>, shard: ShardToken, stop: CancellationToken) {
        let name = shard.shard.as_str();
        let mut pause = RESTART_PAUSE_MIN;
        let mut failures = 0;
        while !stop.is_cancelled() {
            tracing::info!(
                shard = name,
                fencing_token = shard.fencing_token.0,
                "starting the command"
            );
            let started = Instant::now();
            let ended = self.run(&self.command, &shard, &stop).await;
            if stop.is_cancelled() {
                if ended.is_ok_and(|status| status.signal() == Some(Signal::KILL.as_raw())) {
                    tracing::warn!(
                        shard = name,
                        "the command did not stop in time, and was killed"
                    );
                }
                break;
            }
            if started.elapsed() >= STABLE_AFTER {
                pause = RESTART_PAUSE_MIN;
                failures = 0;
            }
            failures = if ended.as_ref().is_ok_and(ExitStatus::success) { 0 } else { failures + 1 };
            let outcome = match ended {
                Ok(status) => format!("the command exited, {status}"),
                Err(error) => format!("the command could not be started: {error}"),
            };
            let is_final = failures == FAILURES_MAX;
            if failures > 0 {
                let failure = Failure { shard: shard.clone(), error: outcome.clone(), is_final };
                drop(self.failures.send(failure));
            }
            if is_final {
                tracing::error!(shard = name, failures, "{outcome}; giving the shard up");
                return;
            }
            tracing::warn!(shard = name, ?pause, "{outcome}; starting it again");
            stop.run_until_cancelled(sleep(pause)).await;
            pause = RESTART_PAUSE_MAX.min(pause * 2);
        }
        tracing::info!(shard = name, "the command has stopped");
    }

    /// Runs a command until it exits or `stop` is cancelled, and then ends all its processes.
    async fn run(
        &self,
        command: &[OsString],
        shard: &ShardToken,
        stop: &CancellationToken,
    ) -> io::Result<ExitStatus> {
        let incarnation = self.lease.incarnation();
        let fencing_token = shard.fencing_token.to_string();
        let environment = [
            ("ROSTER_SHARD_SET", self.set.as_str()),
            ("ROSTER_SHARD", &shard.shard),
            ("ROSTER_FENCING_TOKEN", &fencing_token),
        ];
        let mut process = LeasedCommand::start(command, &environment, self.stop_timeout).await?;
        process.set_deadline(self.time_to_kill()).await;
        let mut signals = self.signals.subscribe();
        let mut renewals = interval(RENEW_EVERY);
        let mut is_stopping = false;
        let mut is_leased = true;
        loop {
            tokio::select! {
                status = process.wait() => return status,
                Ok(signal) = signals.recv() => process.signal(signal),
                () = stop.cancelled(), if !is_stopping => {
                    is_stopping = true;
                    process.signal(Signal::TERM);
                }
                _ = renewals.tick() => {
                    // The last deadline stands once the registration has lost its lease, even if a
                    // new registration has one.
                    is_leased &= self.lease.is_safe() && self.lease.incarnation() == incarnation;
                    if is_leased {
                        process.set_deadline(self.time_to_kill()).await;
                    }
                }
            }
        }
    }

    /// Returns the time until a command must be dead. It gets SIGTERM when the lease ends, and half
    /// of the lease's safety margin to exit.
    fn time_to_kill(&self) -> Duration {
        match self.lease.left() {
            Duration::ZERO => Duration::ZERO,
            left => left + self.lease.margin() / 2,
        }
    }
}
