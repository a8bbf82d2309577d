//! Finds, adopts, reaps and kills the descendants of this process.

use std::ffi::OsStr;
use std::fs;
use std::time::Duration;

use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, WaitStatus, getpid, kill_process, waitid,
    waitpid,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

/// Maximum number of attempts that `kill_descendants` makes to kill all descendant processes. The
/// attempts are `POLL_INTERVAL` apart. A killed process usually exits immediately, but may be stuck
/// in a system call for a while.
const POLLS_MAX: u32 = 100;
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Linux's `__WNOTHREAD` flag, which makes `waitpid` consider only the children of the calling
/// thread.
///
/// With this flag, the main thread reaps the user's command and any adopted orphans, which are its
/// children. It does not reap health check commands, which other threads start, so tokio can still
/// collect their exit status.
const OF_THIS_THREAD: u32 = 0x2000_0000;

const SHELLS: [&str; 7] = ["sh", "ash", "bash", "busybox", "dash", "ksh", "zsh"];

/// Reaps one exited child of the calling thread, without blocking. On systems other than Linux,
/// this process never adopts orphans, so only the process with the pid `command` is checked.
pub(crate) fn reap(command: Pid) -> Option<(Pid, WaitStatus)> {
    let reaped = if cfg!(target_os = "linux") {
        rustix::process::wait(WaitOptions::NOHANG | WaitOptions::from_bits_retain(OF_THIS_THREAD))
    } else {
        waitpid(Some(command), WaitOptions::NOHANG)
    };
    // An error means that there is no child.
    reaped.ok().flatten()
}

/// Awaits the future `work`. If this process is PID 1, it meanwhile reaps any orphaned processes
/// that health checks leave behind. Must be called on the main thread.
pub(crate) async fn reaping<T>(work: impl Future<Output = T>) -> T {
    let reap_all = async {
        let mut sigchld = getpid().is_init().then(|| signal(SignalKind::child()))?.ok()?;
        loop {
            while reap(getpid()).is_some() {}
            sigchld.recv().await?;
        }
    };
    tokio::select! {
        done = work => done,
        Some(never) = reap_all => never,
    }
}

/// Returns the calling thread's children that have not been reaped yet. Returns an empty list on
/// systems without /proc.
pub(crate) fn own_children() -> Vec<Pid> {
    let look = WaitIdOptions::EXITED
        | WaitIdOptions::NOHANG
        | WaitIdOptions::NOWAIT
        | WaitIdOptions::from_bits_retain(OF_THIS_THREAD);
    pids().filter(|pid| waitid(WaitId::Pid(*pid), look).is_ok()).collect()
}

/// Returns `pids` and the descendants that can be reached through shells, such as the shell that
/// npm starts.
///
/// The search walks down the process tree from `pids`. It includes a child if the child or its
/// parent is a shell. If `is_trusted` returns true for a shell, that shell's children are skipped.
pub(crate) fn through_shells(pids: Vec<Pid>, is_trusted: fn(Pid) -> bool) -> Vec<Pid> {
    let is_shell = |pid: Pid| {
        let executable = fs::read_link(format!("/proc/{}/exe", pid.as_raw_nonzero()));
        executable.is_ok_and(|executable| SHELLS.iter().any(|shell| executable.ends_with(shell)))
    };
    with_descendants(
        pids,
        |parent, child| if is_shell(parent) { !is_trusted(parent) } else { is_shell(child) },
    )
}

/// Returns whether a shell has set a trap for SIGTERM.
///
/// Checking that the shell catches SIGTERM is not enough, because bash catches every fatal signal
/// when an `EXIT` trap is set. So if the shell also catches SIGALRM, this function assumes an
/// `EXIT` trap and returns false.
pub(crate) fn traps_term(shell: Pid) -> bool {
    is_in_mask(shell, "SigCgt:", Signal::TERM) && !is_in_mask(shell, "SigCgt:", Signal::ALARM)
}

/// Returns a process's group id, or `None` if the process has exited. The id is 0 if the group was
/// created outside this PID namespace, a case that `rustix::process::getpgid` does not handle.
pub(crate) fn group_of(pid: Pid) -> Option<i32> {
    if cfg!(target_os = "linux") {
        stat(pid)?.rsplit_once(')')?.1.split_whitespace().nth(2)?.parse().ok()
    } else {
        rustix::process::getpgid(Some(pid)).ok().map(|group| group.as_raw_nonzero().get())
    }
}

/// Returns whether a process ignores `signal`, such as SIGHUP under `nohup`. Returns false on
/// systems without /proc.
pub(crate) fn ignores(pid: Pid, signal: Signal) -> bool {
    is_in_mask(pid, "SigIgn:", signal)
}

fn is_in_mask(pid: Pid, field: &str, signal: Signal) -> bool {
    let status =
        fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix(field));
    // The mask is hexadecimal, and its lowest bit is signal 1 (SIGHUP).
    let mask = mask.and_then(|all| u64::from_str_radix(all.trim(), 16).ok());
    mask.is_some_and(|all| (all >> (signal.as_raw() - 1)) & 1 == 1)
}

/// Makes this process a subreaper, so that it adopts orphaned descendants and [`descendants`] still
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
    with_descendants(vec![of], |_, _| true).split_off(1)
}

/// Returns the processes in `found`, followed by their running descendants. If
/// `adds(parent, child)` returns false, that child and its descendants are skipped.
pub(crate) fn with_descendants(mut found: Vec<Pid>, adds: impl Fn(Pid, Pid) -> bool) -> Vec<Pid> {
    let all = processes();
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        found.extend(
            all.iter().filter(|one| one.1 == parent && adds(parent, one.0)).map(|one| one.0),
        );
        next += 1;
    }
    found
}

/// Returns `(pid, parent pid)` for every running process.
fn processes() -> Vec<(Pid, Pid)> {
    pids().filter_map(|pid| Some((pid, parent_in(&stat(pid)?)?))).collect()
}

fn stat(pid: Pid) -> Option<String> {
    fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()
}

/// Returns the pids of all processes. Returns no pids if /proc belongs to another PID namespace,
/// because the pids listed there would not be valid in this one.
fn pids() -> impl Iterator<Item = Pid> {
    let parse = |name: &OsStr| Pid::from_raw(name.to_str()?.parse().ok()?);
    let self_pid = fs::read_link("/proc/self").ok().and_then(|link| parse(link.as_os_str()));
    let dirs = fs::read_dir("/proc").ok().filter(|_| self_pid == Some(getpid()));
    dirs.into_iter().flatten().flatten().filter_map(move |dir| parse(&dir.file_name()))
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
    fn the_parent_is_parsed_for_any_process_name() {
        let parent = |stat| parent_in(stat).map(|pid| pid.as_raw_nonzero().get());
        assert_eq!(parent("7 (sh) S 4 7 7 0 -1"), Some(4));
        assert_eq!(parent("7 (a) Z 1 (b) R 5 7"), Some(5));
        assert_eq!(parent("7 (sh) Z 4 7 7"), None, "the process has exited");
        assert_eq!(parent("7 (kthreadd) S 0 0"), None);
        assert_eq!(parent(""), None);
    }
}
