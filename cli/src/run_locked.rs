//! Runs a command while a lock or leadership is held, and ends the command before another process
//! can get the lock.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use roster_client::HeldLock;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;
use tokio::time::{Instant, sleep_until};

use crate::child_guard::{Guard, adopt_orphans, descendants, kill_descendants, killed_with_parent};
use crate::output::{CONFLICT, CommandError, note};
use crate::program::NOT_RUN;
use crate::shutdown::{SIGNAL_OFFSET, Signals};

/// When the lock may be lost, the command gets SIGTERM, and SIGKILL a tenth of the TTL later. That
/// is before another process can get the lock, because a disconnected client reports the loss a
/// fifth of the TTL before its session can expire.
const TTL_FRACTION_TO_END: u32 = 10;

/// A command to run under a lock or leadership, with the details of that lock or election.
pub(super) struct LockedCommand<'a> {
    /// Description for messages, such as `lock "db"`.
    pub what: String,
    /// Name and value of the environment variable that tells the command its lock or election, such
    /// as `("ROSTER_LOCK_NAME", "db")`.
    pub name: (&'a str, &'a str),
    pub command: &'a [OsString],
    /// The session's TTL.
    pub ttl: Duration,
}

impl LockedCommand<'_> {
    /// Runs the command until it ends, releases the lock and returns the command's exit code.
    pub async fn run(self, mut held: HeldLock, signals: &mut Signals) -> Result<(), CommandError> {
        let ran = self.run_until_lost(&mut held, signals).await;
        if let Err(error) = held.release().await {
            note(&format!("cannot release {}, it expires with its TTL: {error}", self.what));
        }
        ran
    }

    async fn run_until_lost(
        &self,
        held: &mut HeldLock,
        signals: &mut Signals,
    ) -> Result<(), CommandError> {
        let mut process = self.started(held).await?;
        let mut killed_at = None::<Instant>;
        let status = loop {
            tokio::select! {
                status = process.child.wait() => break status.map_err(CommandError::Waiting)?,
                loss = held.lost(), if killed_at.is_none() => {
                    note(&format!("{} may be lost ({loss}); ending the command", self.what));
                    adopt_orphans();
                    process.signal_all(Signal::TERM);
                    killed_at = Some(Instant::now() + self.ttl / TTL_FRACTION_TO_END);
                }
                () = until(killed_at) => {
                    process.signal_all(Signal::KILL);
                    break process.child.wait().await.map_err(CommandError::Waiting)?;
                }
                signal = signals.next() => process.pass_on(signal),
            }
        };
        if killed_at.is_some() {
            // The lock may be lost, so also kill the processes that the command left behind.
            process.signal_all(Signal::KILL);
            kill_descendants().await;
            return Err(CommandError::Code(CONFLICT));
        }
        process.dismiss_guard();
        match code_of(status) {
            0 => Ok(()),
            code => Err(CommandError::Code(code)),
        }
    }

    async fn started(&self, held: &HeldLock) -> Result<Process, CommandError> {
        self.start(held).await.map_err(|e| {
            let program = self.command.first().map(OsString::as_os_str).unwrap_or_default();
            note(&format!("cannot run {}: {e}", program.display()));
            CommandError::Code(NOT_RUN)
        })
    }

    async fn start(&self, held: &HeldLock) -> io::Result<Process> {
        // The command normally runs in a separate process group, led by the guard process. At a
        // terminal it stays in ours, because only the foreground group can read input.
        let guard = if io::stdin().is_terminal() { None } else { Some(Guard::start().await?) };
        let mut command = killed_with_parent(self.command)?;
        command.env(self.name.0, self.name.1);
        command.env("ROSTER_FENCING_TOKEN", held.fencing_token().to_string()).kill_on_drop(true);
        if let Some(guard) = &guard {
            command.process_group(guard.group());
        }
        let child = command.spawn()?;
        Ok(Process { pid: pid_of(&child), child, guard })
    }
}

async fn until(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}

fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(child.id()?).ok()?)
}

fn code_of(status: ExitStatus) -> u8 {
    let of_signal = || Some(i32::from(SIGNAL_OFFSET) + status.signal()?);
    let code = status.code().or_else(of_signal).unwrap_or(i32::from(NOT_RUN));
    u8::try_from(code).unwrap_or(NOT_RUN)
}

/// The running command.
struct Process {
    child: Child,
    pid: Option<Pid>,
    /// The helper process that leads the command's process group; signals go to that whole group.
    /// `None` at a terminal, where the command has no group of its own.
    guard: Option<Guard>,
}

impl Process {
    /// Passes a signal on to the command. At a terminal, skips SIGINT and SIGQUIT, because the
    /// terminal already sends these (Ctrl-C, Ctrl-\) to the command.
    fn pass_on(&self, signal: Signal) {
        let from_keyboard =
            self.guard.is_none() && (signal == Signal::INT || signal == Signal::QUIT);
        if !from_keyboard {
            self.signal(signal);
        }
    }

    fn signal(&self, signal: Signal) {
        // Errors are ignored: sending a signal fails only if the process has ended.
        match (&self.guard, self.pid) {
            (Some(guard), _) => guard.signal(signal),
            (None, Some(pid)) if self.child.id().is_some() => drop(kill_process(pid, signal)),
            (None, Some(_) | None) => {}
        }
    }

    /// Signals the command and everything it started, even without a process group.
    fn signal_all(&self, signal: Signal) {
        let started = match (&self.guard, self.pid) {
            (None, Some(pid)) if self.child.id().is_some() => descendants(pid),
            (None, Some(_) | None) | (Some(_), _) => Vec::new(),
        };
        self.signal(signal);
        for pid in started {
            let _ = kill_process(pid, signal);
        }
    }

    fn dismiss_guard(&mut self) {
        if let Some(guard) = &mut self.guard {
            guard.dismiss();
        }
    }
}
