//! The user's command that `roster run`, `lock run` and `election campaign` start. It does not
//! outlive this process.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;

use crate::show::output::{CommandError, note};
use crate::supervise::child_guard::{Guard, descendants, killed_with_parent};
use crate::supervise::program::NOT_RUN;
use crate::supervise::shutdown::SIGNAL_OFFSET;

fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(child.id()?).ok()?)
}

/// Ends this command with the exit code of the one that it has run.
pub(crate) fn exit_with(status: ExitStatus) -> Result<(), CommandError> {
    let of_signal = || Some(i32::from(SIGNAL_OFFSET) + status.signal()?);
    let code = status.code().or_else(of_signal).unwrap_or(i32::from(NOT_RUN));
    match u8::try_from(code).unwrap_or(NOT_RUN) {
        0 => Ok(()),
        code => Err(CommandError::Code(code)),
    }
}

/// The running command.
pub(crate) struct Process {
    child: Child,
    pid: Option<Pid>,
    /// The helper process that leads the command's process group; signals go to that whole group.
    /// `None` at a terminal, where the command has no group of its own.
    guard: Option<Guard>,
}

impl Process {
    /// Starts a command with these additional environment variables. Call it on the main thread.
    pub async fn start(
        command: &[OsString],
        variables: &[(&str, &str)],
    ) -> Result<Self, CommandError> {
        Self::spawn(command, variables).await.map_err(|e| {
            let program = command.first().map(OsString::as_os_str).unwrap_or_default();
            note(&format!("cannot run {}: {e}", program.display()));
            CommandError::Code(NOT_RUN)
        })
    }

    async fn spawn(command: &[OsString], variables: &[(&str, &str)]) -> io::Result<Self> {
        // The command normally runs in a separate process group, led by the guard process. At a
        // terminal it stays in ours, because only the foreground group can read input.
        let guard = if io::stdin().is_terminal() { None } else { Some(Guard::start().await?) };
        let mut command = killed_with_parent(command)?;
        command.envs(variables.iter().copied()).kill_on_drop(true);
        if let Some(guard) = &guard {
            command.process_group(guard.group());
        }
        let child = command.spawn()?;
        Ok(Self { pid: pid_of(&child), child, guard })
    }

    /// Waits until the command has ended. Cancel safe.
    pub async fn wait(&mut self) -> Result<ExitStatus, CommandError> {
        self.child.wait().await.map_err(CommandError::Waiting)
    }

    /// Passes a signal on to the command. At a terminal, skips SIGINT and SIGQUIT, because the
    /// terminal already sends these (Ctrl-C, Ctrl-\) to the command.
    pub fn pass_on(&self, signal: Signal) {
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
    pub fn signal_all(&self, signal: Signal) {
        let started = match (&self.guard, self.pid) {
            (None, Some(pid)) if self.child.id().is_some() => descendants(pid),
            (None, Some(_) | None) | (Some(_), _) => Vec::new(),
        };
        self.signal(signal);
        for pid in started {
            let _ = kill_process(pid, signal);
        }
    }

    pub fn dismiss_guard(&mut self) {
        if let Some(guard) = &mut self.guard {
            guard.dismiss();
        }
    }
}
