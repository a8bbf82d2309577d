//! Runs a command once for each shard of a worker, for `roster run --shard-set`.
//!
//! Each command has a process group of its own, led by a [`Guard`]. The guard kills the group when
//! the worker's lease runs out, even if this process is frozen or dead by then.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use roster_client::{Lease, PrepareError, ShardToken, ShardWork};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Child;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::supervise::child_guard::{Guard, killed_with_parent};
use crate::supervise::family::{POLL_INTERVAL, has_members};

/// Bounds of the pause before a command that has exited is started again.
const RESTART_PAUSE_MIN: Duration = Duration::from_millis(500);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(30);

/// A command that has run for this long starts again without backoff.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// A shard is given up after its command has failed this often without becoming stable.
const FAILURES_MAX: u32 = 3;

/// Interval at which a guard is told how long the lease lasts.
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
    /// Gets the shards whose command keeps failing, with the error.
    pub failures: mpsc::UnboundedSender<(ShardToken, String)>,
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
        // If the task has panicked, the guard kills the processes, because its pipe is closed.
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
            if failures == FAILURES_MAX {
                tracing::error!(shard = name, failures, "{outcome}; giving the shard up");
                drop(self.failures.send((shard, outcome)));
                return;
            }
            tracing::warn!(shard = name, ?pause, "{outcome}; starting it again");
            stop.run_until_cancelled(sleep(pause)).await;
            pause = RESTART_PAUSE_MAX.min(pause * 2);
        }
        tracing::info!(shard = name, "the command has stopped");
    }

    /// Runs a command until it exits or `stop` is cancelled, and then ends its whole process group.
    async fn run(
        &self,
        command: &[OsString],
        shard: &ShardToken,
        stop: &CancellationToken,
    ) -> io::Result<ExitStatus> {
        let incarnation = self.lease.incarnation();
        let mut guard = Guard::start_with_deadline().await?;
        guard.set_deadline(self.time_to_kill()).await;
        let mut child = killed_with_parent(command)?
            .env("ROSTER_SHARD_SET", &self.set)
            .env("ROSTER_SHARD", &shard.shard)
            .env("ROSTER_FENCING_TOKEN", shard.fencing_token.to_string())
            .stdin(Stdio::null())
            .process_group(guard.group().as_raw_nonzero().get())
            .kill_on_drop(true)
            .spawn()?;
        let group = guard.group();
        let ended = async {
            stop.run_until_cancelled(child.wait()).await;
            signal_group(group, Signal::TERM);
            if timeout(self.stop_timeout, wait_for_group(&mut child, group)).await.is_err() {
                tracing::warn!(shard = shard.shard, timeout = ?self.stop_timeout, "killing the command, which has not stopped");
                signal_group(group, Signal::KILL);
                wait_for_group(&mut child, group).await;
            }
            child.wait().await
        };
        let renew = async {
            let mut is_leased = true;
            loop {
                sleep(RENEW_EVERY).await;
                // The last deadline stands once the registration has lost its lease, even if a new
                // registration has one.
                is_leased &= self.lease.is_safe() && self.lease.incarnation() == incarnation;
                if is_leased {
                    guard.set_deadline(self.time_to_kill()).await;
                }
            }
        };
        tokio::select! {
            status = ended => status,
            never = renew => never,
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

/// Waits until the command, and everything else in its group except the guard, has exited.
async fn wait_for_group(child: &mut Child, group: Pid) {
    drop(child.wait().await);
    let mut pause = POLL_INTERVAL;
    while has_members(group) {
        sleep(pause).await;
        pause = RENEW_EVERY.min(pause * 2);
    }
}

fn signal_group(group: Pid, signal: Signal) {
    // An error means that all processes of the group have exited.
    let _ = kill_process_group(group, signal);
}
