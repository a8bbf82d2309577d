//! Ensures that a command does not outlive the process that holds a lock for it.
//!
//! If the lock holder is killed with SIGKILL, for example by the OOM killer, it has no chance to
//! stop its command. To handle this case, the lock holder starts two helper processes in advance.
//!
//! The [`RunFor`] helper sets its parent-death signal to SIGKILL, and then execs the command. The
//! kernel therefore kills the command when the lock holder dies.
//!
//! The [`Guard`] helper is the leader of the command's process group. It reads from a pipe that the
//! lock holder keeps open. When the lock holder dies, the pipe closes, and the guard kills the
//! whole group.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, getpgrp, getpid, getppid, kill_process_group};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::show::output::{CommandError, print};
use crate::show::output::{FAILED, USAGE, fail};
use crate::supervise::executable::{run_error_code, run_error_message};
use crate::supervise::family::POLL_INTERVAL;
use crate::supervise::shutdown::{STOPS, for_commands};

/// How long to wait for a reply from the guard process. A timeout is needed because the guard
/// cannot reply while its process group is suspended.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of times that `kill_and_wait` checks whether the killed processes have exited.
/// The limit is high because a server that uses a lot of memory is slow to exit.
const KILL_POLLS_MAX: u32 = 1_000;

#[derive(Debug, clap::Args)]
pub struct RunFor {
    /// Process id of the expected parent
    parent: u32,
    /// Command to run
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl RunFor {
    /// Asks the kernel to send this process SIGKILL when its parent dies, then execs the command.
    /// Returns only on failure. The parent-death signal stays in effect after the exec, unless the
    /// command switches to another user, as `sudo` does.
    pub fn run(self) -> ExitCode {
        #[cfg(target_os = "linux")]
        if let Err(e) = rustix::process::set_parent_process_death_signal(Some(Signal::KILL)) {
            return fail(
                FAILED,
                &format!("cannot set the parent-death signal (PR_SET_PDEATHSIG): {e}"),
            );
        }
        // The kernel sends no signal if the parent died before the request above, so check that the
        // parent is still there.
        if getppid().map(pid_number) != Some(self.parent) {
            return fail(FAILED, &"the parent process is gone");
        }
        let [executable, arguments @ ..] = &self.command[..] else { return ExitCode::from(USAGE) };
        let e = std::process::Command::new(executable).args(arguments).exec();
        fail(run_error_code(&e), &run_error_message(executable, &e))
    }
}

fn pid_number(pid: Pid) -> u32 {
    pid.as_raw_nonzero().get().unsigned_abs()
}

/// Builds a `Command` whose process is killed when its parent exits. The kernel ties this to the
/// thread that spawns the process, so spawn it from the main thread, which lives as long as the
/// parent process.
pub fn killed_with_parent(command: &[OsString]) -> io::Result<Command> {
    let mut wrapper = current_binary()?;
    wrapper.args(["run-for", &std::process::id().to_string(), "--"]).args(command);
    Ok(wrapper)
}

/// Returns a command that runs the current binary, even if its file has been replaced on disk.
pub(crate) fn current_binary() -> io::Result<Command> {
    let binary =
        if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { std::env::current_exe()? };
    let mut command = Command::new(binary);
    command.arg0("roster");
    Ok(command)
}

#[derive(Debug, clap::Args)]
pub struct GuardGroup {}

impl GuardGroup {
    /// Runs the guard process, which kills its own process group when standard input is closed. For
    /// each line of input, the guard prints `true` if it has received a stop signal since the
    /// previous line, and `false` otherwise.
    ///
    /// The process must be single-threaded, so that a signal is handled before any later line is
    /// read.
    pub fn run(self) -> Result<(), CommandError> {
        // This guard process shares its process group with the user's command, and signals meant
        // for the command go to the whole group. Catch them, so that they do not end the guard.
        let mut caught = signal_hook::iterator::Signals::new(for_commands().map(Signal::as_raw))
            .map_err(CommandError::Signals)?;
        let group = getpgrp();
        if group != getpid() {
            return Err(CommandError::Code(USAGE));
        }
        print("ready")?;
        for _ in io::stdin().lines().map_while(Result::ok) {
            let has_stop = caught.pending().any(|one| STOPS.map(Signal::as_raw).contains(&one));
            drop(print(&has_stop.to_string()));
        }
        kill_process_group(group, Signal::KILL).map_err(|e| CommandError::Waiting(e.into()))
    }
}

/// A handle to the guard, a child process that kills its own process group when its parent (the
/// lock holder) dies. While this handle exists, the OS cannot reuse the process group id.
#[derive(Debug)]
pub struct Guard {
    /// The guard process, including the pipe to its standard input. If the current process dies,
    /// the kernel closes the pipe. The guard then kills its own process group.
    process: Child,
    group: Pid,
}

impl Guard {
    pub async fn start() -> io::Result<Self> {
        let mut command = current_binary()?;
        command.arg("guard-group").process_group(0).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = command.spawn()?;
        let is_ready = next_line(&mut process).await.is_some();
        let number = process.id().and_then(|id| i32::try_from(id).ok());
        match number.and_then(Pid::from_raw) {
            Some(group) if is_ready => Ok(Self { process, group }),
            _ => Err(io::Error::other("the command's guard process exited unexpectedly")),
        }
    }

    /// Returns the process group id.
    pub fn group(&self) -> Pid {
        self.group
    }

    /// Returns whether the guard has received a stop signal since the last call. The guard receives
    /// the signals that are sent to the whole process group or cgroup.
    pub async fn received_stop_signal(&mut self) -> bool {
        let response = async {
            self.process.stdin.as_mut()?.write_all(b"\n").await.ok()?;
            next_line(&mut self.process).await?.parse().ok()
        };
        timeout(RESPONSE_TIMEOUT, response).await == Ok(Some(true))
    }

    /// Sends a signal to every process in the guard's process group.
    pub fn signal(&self, signal: Signal) {
        // Ignore the error: it means that all processes of the group have already exited.
        let _ = kill_process_group(self.group, signal);
    }

    /// Kills only the guard process, not the rest of its process group. Call this after the user's
    /// command has finished, so that the command's background processes survive.
    pub fn dismiss(&mut self) {
        drop(self.process.start_kill());
    }
}

async fn next_line(process: &mut Child) -> Option<String> {
    BufReader::new(process.stdout.as_mut()?).lines().next_line().await.ok()?
}

/// Kills the given child processes and waits until they have exited. Waiting ensures that they no
/// longer write files when the caller deletes their data directory.
pub fn kill_and_wait<'a>(processes: impl Iterator<Item = &'a mut Child>) {
    let mut processes: Vec<_> = processes.collect();
    for process in &mut processes {
        // Ignore the error: it means that the process has already exited.
        drop(process.start_kill());
    }
    for _ in 0..KILL_POLLS_MAX {
        processes.retain_mut(|process| matches!(process.try_wait(), Ok(None)));
        if processes.is_empty() {
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
