//! Ensures that a command does not outlive the process that holds a lock for it.
//!
//! The lock holder cannot stop its command if it gets SIGKILL itself, for example from the OOM
//! killer. So it starts two helper processes in advance. [`RunFor`] asks the kernel for a SIGKILL
//! when its parent dies, and then execs the command. [`Guard`] leads the command's process group
//! and reads a pipe from the lock holder. When the holder dies, the pipe closes, and the guard
//! kills the whole group.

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
use crate::supervise::family::POLL_INTERVAL;
use crate::supervise::program::{run_error_code, run_error_text};
use crate::supervise::shutdown::{STOPS, for_commands};

/// How long the guard may take to answer. It does not while its group is suspended.
const RESPONSE_TIME: Duration = Duration::from_secs(1);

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
    /// Returns only on failure. The request survives the exec, unless the command changes its user,
    /// as `sudo` does.
    pub fn run(self) -> ExitCode {
        #[cfg(target_os = "linux")]
        if let Err(e) = rustix::process::set_parent_process_death_signal(Some(Signal::KILL)) {
            return fail(FAILED, &format!("cannot request a signal for the parent's death: {e}"));
        }
        // The kernel sends no signal if the parent died before the request above, so check that the
        // parent is still there.
        if getppid().map(pid_number) != Some(self.parent) {
            return fail(FAILED, &"the parent process is gone");
        }
        let [program, arguments @ ..] = &self.command[..] else { return ExitCode::from(USAGE) };
        let e = std::process::Command::new(program).args(arguments).exec();
        fail(run_error_code(&e), &run_error_text(program, &e))
    }
}

fn pid_number(pid: Pid) -> u32 {
    pid.as_raw_nonzero().get().unsigned_abs()
}

/// Returns a command that the kernel kills when the thread that spawns it ends. Spawn it on the
/// main thread, which lives as long as the process.
pub fn killed_with_parent(command: &[OsString]) -> io::Result<Command> {
    let mut wrapper = this_program()?;
    wrapper.args(["run-for", &std::process::id().to_string(), "--"]).args(command);
    Ok(wrapper)
}

/// Returns a command that starts this same program, even if its file was replaced on disk.
fn this_program() -> io::Result<Command> {
    let program =
        if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { std::env::current_exe()? };
    let mut command = Command::new(program);
    command.arg0("roster");
    Ok(command)
}

#[derive(Debug, clap::Args)]
pub struct GuardGroup {}

impl GuardGroup {
    /// Answers each line of its input with whether a stop signal has arrived. Call it in a process
    /// with one thread, which handles a signal before it reads a later line.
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

/// Handle of the guard, a child process that kills its own process group when its parent (the lock
/// holder) dies. While this handle exists, the system cannot reuse the group's id.
#[derive(Debug)]
pub struct Guard {
    /// The guard process. This handle owns the pipe to the guard's standard input. When the lock
    /// holder dies, the kernel closes the pipe, which tells the guard to kill its group.
    process: Child,
    group: Pid,
}

impl Guard {
    pub async fn start() -> io::Result<Self> {
        let mut command = this_program()?;
        command.arg("guard-group").process_group(0).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = command.spawn()?;
        let is_ready = next_line(&mut process).await.is_some();
        let number = process.id().and_then(|id| i32::try_from(id).ok());
        match number.and_then(Pid::from_raw) {
            Some(group) if is_ready => Ok(Self { process, group }),
            _ => Err(io::Error::other("the guard of the command has ended")),
        }
    }

    /// Returns the process group id.
    pub fn group(&self) -> Pid {
        self.group
    }

    /// Returns whether the guard has got a stop signal since the last call. It gets those that are sent
    /// to the whole process group or control group.
    pub async fn has_got_stop(&mut self) -> bool {
        let response = async {
            self.process.stdin.as_mut()?.write_all(b"\n").await.ok()?;
            next_line(&mut self.process).await?.parse().ok()
        };
        timeout(RESPONSE_TIME, response).await == Ok(Some(true))
    }

    /// Sends a signal to the whole group.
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

/// Kills processes and waits until they have exited, since they could otherwise still write into a
/// directory that is about to be deleted.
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
