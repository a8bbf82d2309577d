//! Ensures that a command does not outlive the process that holds a lock for it.
//!
//! The lock holder cannot stop its command if it gets SIGKILL itself, for example from the OOM
//! killer. So it starts two helper processes in advance. [`RunFor`] asks the kernel for a SIGKILL
//! when its parent dies, and then execs the command. [`Guard`] leads the command's process group
//! and reads a pipe from the lock holder. When the holder dies, the pipe closes, and the guard
//! kills the whole group.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, getpgrp, getpid, getppid, kill_process, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use crate::show::output::{CommandError, print};
use crate::show::output::{FAILED, USAGE, fail};
use crate::supervise::program::{run_error_code, run_error_text};
use crate::supervise::shutdown::Signals;

/// Maximum number of rounds in which `kill_descendants` kills the remaining descendants, and the
/// pause between rounds. A killed process usually exits immediately, but may be stuck in a system
/// call for a while.
const POLLS_MAX: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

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
    pub async fn run(self) -> Result<(), CommandError> {
        // This guard process shares its process group with the user's command, and signals meant
        // for the command go to the whole group. Catch them, so that they do not end the guard.
        let _caught = Signals::to_pass_on()?;
        let group = getpgrp();
        if group != getpid() {
            return Err(CommandError::Code(USAGE));
        }
        print("ready")?;
        drop(io::copy(&mut io::stdin().lock(), &mut io::sink()));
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
        let mut ready = [0];
        if let Some(out) = &mut process.stdout {
            out.read_exact(&mut ready).await?;
        }
        let number = process.id().and_then(|id| i32::try_from(id).ok());
        match number.and_then(Pid::from_raw) {
            Some(group) => Ok(Self { process, group }),
            None => Err(io::Error::other("the guard of the command has ended")),
        }
    }

    /// Returns the process group id.
    pub fn group(&self) -> i32 {
        self.group.as_raw_nonzero().get()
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

/// Makes this process the parent of all descendants whose own parent ends, so that [`descendants`]
/// finds them.
pub(crate) fn adopt_orphans() {
    // `set_child_subreaper` exists only on Linux. Without /proc, as on macOS, `descendants` finds
    // no process anyway.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// Kills all descendants of this process.
pub(crate) async fn kill_descendants() {
    for _ in 0..POLLS_MAX {
        let left = descendants(getpid());
        if left.is_empty() {
            return;
        }
        for pid in left {
            let _ = kill_process(pid, Signal::KILL);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns all running descendants of a process, or an empty list on systems without /proc.
pub(crate) fn descendants(of: Pid) -> Vec<Pid> {
    let all = processes();
    let mut found = vec![of];
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        found.extend(all.iter().filter(|one| one.1 == parent).map(|one| one.0));
        next += 1;
    }
    found.split_off(1)
}

/// Returns `(pid, parent pid)` for every running process.
fn processes() -> Vec<(Pid, Pid)> {
    let Ok(folders) = fs::read_dir("/proc") else { return Vec::new() };
    let stat = |folder: fs::DirEntry| {
        let pid = folder.file_name().to_str()?.parse().ok().and_then(Pid::from_raw)?;
        Some((pid, parent_in(&fs::read_to_string(folder.path().join("stat")).ok()?)?))
    };
    folders.flatten().filter_map(stat).collect()
}

/// Returns the parent's id from the contents of `/proc/<pid>/stat`, or `None` if the process has
/// exited. The format is `pid (name) state parent …`, and the name may itself contain `)`.
fn parent_in(stat: &str) -> Option<Pid> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut words = rest.split_whitespace();
    let has_ended = ["Z", "X"].contains(&words.next()?);
    let parent = words.next()?.parse().ok().and_then(Pid::from_raw)?;
    (!has_ended).then_some(parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parent_is_parsed_for_any_program_name() {
        let parent = |stat| parent_in(stat).map(pid_number);
        assert_eq!(parent("7 (sh) S 4 7 7 0 -1"), Some(4));
        assert_eq!(parent("7 (a) Z 1 (b) R 5 7"), Some(5));
        assert_eq!(parent("7 (sh) Z 4 7 7"), None, "it has ended");
        assert_eq!(parent("7 (kthreadd) S 0 0"), None);
        assert_eq!(parent(""), None);
    }
}
