//! Runs a command for no longer than a lease lasts, even if the lease's holder is frozen or dead.
//!
//! The holder starts a helper process, which starts the command and adopts its orphans. So the helper
//! finds all processes of the command, also those that have left its process group, and exits only
//! after the last one. The holder writes the lease's deadlines to the helper's standard input. The
//! helper kills the processes when the latest deadline has passed, or its input is closed.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use roster_registry::duration::Span;
use roster_world::boot_time;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, wait};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::show::output::CommandError;
use crate::supervise::child_guard::{current_binary, killed_with_parent};
use crate::supervise::family::{adopt_orphans, descendants, group_of, kill_descendants};
use crate::supervise::process::exit_with;
use crate::supervise::shutdown::{STOPS, Signals};

/// Longest sleep of the helper. Its timer stops while the machine is suspended.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The holder's handle to a command. Dropping it kills the command's processes.
pub(crate) struct LeasedCommand {
    helper: Child,
    /// The helper's process id, which is also the id of its and the command's process group.
    pid: Pid,
    deadlines: ChildStdin,
}

impl LeasedCommand {
    /// Starts the helper, which runs the command after the first call of [`Self::set_deadline`].
    /// The command's processes have `stop_timeout` to exit after SIGTERM.
    pub async fn start(
        command: &[OsString],
        environment: &[(&str, &str)],
        stop_timeout: Duration,
    ) -> io::Result<Self> {
        let mut helper = current_binary()?;
        helper.args(["run-leased", &String::from(Span(stop_timeout)), "--"]).args(command);
        helper.envs(environment.iter().copied()).stdin(Stdio::piped()).process_group(0);
        // Starting hundreds of processes on the runtime's thread would delay the heartbeats.
        let mut helper = spawn_blocking(move || helper.spawn()).await??;
        match pid_of(&helper).zip(helper.stdin.take()) {
            Some((pid, deadlines)) => Ok(Self { helper, pid, deadlines }),
            None => Err(io::Error::other("the command's helper process exited unexpectedly")),
        }
    }

    /// Has the command's processes killed after `left`, unless a later call says otherwise.
    pub async fn set_deadline(&mut self, left: Duration) {
        let line = format!("{}\n", (boot_time() + left).as_millis());
        // An error means that the helper has exited.
        drop(self.deadlines.write_all(line.as_bytes()).await);
    }

    /// Sends a signal to the command. A signal that asks it to stop reaches all its processes.
    pub fn signal(&self, signal: Signal) {
        // An error means that the helper has exited.
        let _ = kill_process(self.pid, signal);
    }

    /// Waits until all processes of the command have exited, and returns its status. Cancel safe.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.helper.wait().await;
        // Processes are left only if somebody has killed the helper.
        let _ = kill_process_group(self.pid, Signal::KILL);
        status
    }
}

fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(child.id()?.try_into().ok()?)
}

/// The helper process.
#[derive(Debug, clap::Args)]
pub struct RunLeased {
    /// How long the command's processes may take to exit after SIGTERM
    stop_timeout: Span,
    /// Command to run
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl RunLeased {
    /// Exits with the command's status, or kills itself if it has to kill the command.
    pub async fn run(self) -> Result<(), CommandError> {
        adopt_orphans();
        let mut deadlines = read_deadlines();
        if deadlines.changed().await.is_ok() {
            tokio::select! {
                biased;
                () = expired(deadlines) => {}
                status = self.supervise() => if let Some(status) = status? {
                    return exit_with(status);
                },
            }
        }
        kill_descendants().await;
        // This covers systems on which the descendants cannot be listed.
        kill_process_group(getpid(), Signal::KILL).map_err(|e| CommandError::Waiting(e.into()))
    }

    /// Runs the command until it exits or is asked to stop, and then stops all its processes.
    /// Returns `None` if some are left after the timeout.
    async fn supervise(&self) -> Result<Option<ExitStatus>, CommandError> {
        let mut signals = Signals::all()?;
        let mut exits = signal(SignalKind::child()).map_err(CommandError::Signals)?;
        let mut command = killed_with_parent(&self.command).map_err(CommandError::Waiting)?;
        let child = command.stdin(Stdio::null()).spawn().map_err(CommandError::Waiting)?;
        let mut children = Children { command: pid_of(&child), status: None };
        while children.reap() && children.status.is_none() {
            tokio::select! {
                _ = exits.recv() => {}
                signal = signals.next() => match children.command {
                    Some(pid) if !STOPS.contains(&signal) => drop(kill_process(pid, signal)),
                    _ => break,
                },
            }
        }
        terminate_all();
        let all_exited = async {
            while children.reap() {
                exits.recv().await;
            }
        };
        let result = timeout(self.stop_timeout.0, all_exited).await;
        Ok(children.status.filter(|_| result.is_ok()))
    }
}

/// The helper's children: the command, and the orphans among its descendants.
struct Children {
    command: Option<Pid>,
    /// The command's status, once it has exited.
    status: Option<ExitStatus>,
}

impl Children {
    /// Reaps the children that have exited. Returns true if any are left.
    fn reap(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if Some(pid) == self.command => {
                    self.status = Some(ExitStatus::from_raw(status.as_raw()));
                }
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }
}

/// Sends SIGTERM once to each descendant. The helper gets it too, and catches it.
fn terminate_all() {
    let own = getpid();
    let has_left_group = |pid: &Pid| group_of(*pid) != Some(own.as_raw_nonzero().get());
    // An error means that a process has exited.
    for pid in descendants(own).into_iter().filter(has_left_group) {
        let _ = kill_process(pid, Signal::TERM);
    }
    let _ = kill_process_group(own, Signal::TERM);
}

/// Reads deadlines from standard input. They are in milliseconds of [`boot_time`], which goes on
/// while the machine is suspended.
fn read_deadlines() -> watch::Receiver<Duration> {
    let (sender, deadlines) = watch::channel(Duration::ZERO);
    std::thread::spawn(move || {
        let mut lines = io::stdin().lines().map_while(|line| line.ok()?.parse().ok());
        lines.try_for_each(|ms| sender.send(Duration::from_millis(ms)))
    });
    deadlines
}

/// Returns when the latest deadline has passed, or no further one can come.
async fn expired(mut deadlines: watch::Receiver<Duration>) {
    loop {
        let left = deadlines.borrow_and_update().saturating_sub(boot_time());
        if left.is_zero() {
            return;
        }
        if let Ok(Err(_)) = timeout(left.min(DEADLINE_CHECK_INTERVAL), deadlines.changed()).await {
            return;
        }
    }
}
