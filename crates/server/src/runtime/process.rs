//! Operating system state of this process: its resource usage, its open file limit and its umask.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use rustix::fs::Mode;

/// Sets the umask so that only this user can read new files. The node's state contains token
/// digests and the secret key for session ids.
pub fn make_files_private() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// CPU time and memory of this process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    pub cpu_seconds: f64,
    pub memory_bytes: u64,
}

/// Returns the CPU time and resident memory of this process. Values that the kernel does not report
/// are zero.
pub fn usage() -> Usage {
    let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Usage {
        cpu_seconds: cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
        memory_bytes: resident_bytes().unwrap_or(0),
    }
}

fn resident_bytes() -> Option<u64> {
    bytes_in(&own_status()?, "VmRSS:")
}

/// Virtual memory size and thread count of this process, from `/proc/self/status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    pub virtual_bytes: u64,
    pub threads: u64,
}

/// Returns the virtual memory size and thread count of this process, or `None` if the kernel does
/// not report them.
pub fn status() -> Option<Status> {
    let status = own_status()?;
    Some(Status {
        virtual_bytes: bytes_in(&status, "VmSize:")?,
        threads: field(&status, "Threads:")?.parse().ok()?,
    })
}

fn own_status() -> Option<String> {
    fs::read_to_string("/proc/self/status").ok()
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// Returns the field `name` of `/proc/self/status` in bytes. The file gives sizes in kB.
fn bytes_in(status: &str, name: &str) -> Option<u64> {
    let kib: u64 = field(status, name)?.strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

/// Returns the number of open files and sockets; `None` if the kernel does not report it.
pub fn open_files() -> Option<u64> {
    // One of the open files is the directory that is being read here.
    let open = fs::read_dir("/proc/self/fd").ok()?.count() as u64;
    Some(open.saturating_sub(1))
}

/// Returns the start time of this process in seconds since the Unix epoch, or `None` if the kernel
/// does not report it.
pub fn started_at_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The command name is in parentheses and may itself contain spaces and parentheses, so fields
    // are counted from the last `)`.
    let after_name = stat.rsplit_once(')')?.1;
    let ticks: f64 = after_name.split_whitespace().nth(STARTED_AFTER_NAME)?.parse().ok()?;
    let system = fs::read_to_string("/proc/stat").ok()?;
    let booted: f64 = field(&system, "btime ")?.parse().ok()?;
    Some(booted + ticks / rustix::param::clock_ticks_per_second() as f64)
}

/// Index of the start time among the fields of `/proc/self/stat` that follow the command name.
const STARTED_AFTER_NAME: usize = 19;

/// Returns the maximum number of open files; `None` if there is no limit.
pub fn file_limit() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

/// Raises the limit of open files to the maximum that the system allows, since each connection
/// needs a file descriptor.
pub fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(e) = setrlimit(Resource::Nofile, limit) {
        tracing::debug!("cannot raise the limit of open files: {e}");
    }
}

/// Re-executes the current binary in place, with the same process id, arguments and environment.
/// Returns only if that fails.
pub fn restart() -> std::io::Error {
    roster_logging::flush();
    let exec = |binary: PathBuf| {
        let mut arguments = std::env::args_os();
        Command::new(binary).arg0(arguments.next().unwrap_or_default()).args(arguments).exec()
    };
    match std::env::current_exe().map(exec) {
        // The file was replaced, for example by a new package. This link still leads to the old one.
        // It is not the first choice, because it changes the name of the process to `exe`.
        Ok(e) if e.kind() == std::io::ErrorKind::NotFound => exec("/proc/self/exe".into()),
        Ok(e) | Err(e) => e,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_of_this_process_is_reported() {
        assert!(usage().memory_bytes > 0);
        assert!(status().is_some_and(|status| status.threads > 0 && status.virtual_bytes > 0));
        assert!(open_files().is_some_and(|open| open > 0));
        let now = roster_world::wall_ms() as f64 / 1e3;
        let started = started_at_seconds().expect("it started");
        let day = 86_400.0;
        assert!((now - day..now + 10.0).contains(&started), "{started}");
    }
}
