//! The health check that runs a command.

use std::process::Stdio;

use roster_registry::limits::HEALTH_DETAIL_BYTES_MAX;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt, copy, sink};
use tokio::process::Command;

use super::definition::{Outcome, Pass};

/// A guard that kills the check's process group when the check finishes or times out.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        // An error means that no process is left.
        let _ = self.0.map(|group| kill_process_group(group, Signal::KILL));
    }
}

/// Runs a command, which passes if it exits with status 0. The resulting message includes the start
/// of the command's output. With `warnings`, the status 1 is a warning.
pub(super) async fn run(command: &[String], warnings: bool) -> Outcome {
    let mut child = Command::new(&command[0])
        .args(&command[1..])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| format!("cannot run it: {e}"))?;
    let group = Group(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
    let out = read_prefix(child.stdout.take());
    let err = read_prefix(child.stderr.take());
    let ended = async {
        let status = child.wait().await;
        // Kill leftover child processes, which would keep the pipes open.
        drop(group);
        status
    };
    let (status, out, err) = tokio::join!(ended, out, err);
    let status = status.map_err(|e| e.to_string())?;
    let output = [out, err].into_iter().find(|text| !text.trim().is_empty());
    let text = output.map_or_else(|| status.to_string(), |output| format!("{status}: {output}"));
    match status.code() {
        Some(0) => Ok(text.into()),
        Some(1) if warnings => Ok(Pass::warning(text)),
        Some(_) | None => Err(text),
    }
}

/// Reads a pipe to the end, and returns the prefix that fits into an instance's health detail.
async fn read_prefix(pipe: Option<impl AsyncRead + Unpin>) -> String {
    let Some(mut pipe) = pipe else { return String::new() };
    let mut bytes = Vec::new();
    drop((&mut pipe).take(HEALTH_DETAIL_BYTES_MAX as u64).read_to_end(&mut bytes).await);
    drop(copy(&mut pipe, &mut sink()).await);
    String::from_utf8_lossy(&bytes).into_owned()
}
