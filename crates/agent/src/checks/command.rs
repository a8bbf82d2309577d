//! The check that runs a program.

use std::process::Stdio;

use roster_registry::limits::HEALTH_DETAIL_BYTES_MAX;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt, copy, sink};
use tokio::process::Command;

use super::Outcome;

/// Kills all that a check has started when the check ends, also by its timeout.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        // An error means that no process is left.
        let _ = self.0.map(|group| kill_process_group(group, Signal::KILL));
    }
}

/// Runs a program, which passes by exiting with 0. The text has the beginning of its output.
pub(super) async fn run(command: &[String]) -> Outcome {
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
    let out = beginning(child.stdout.take());
    let err = beginning(child.stderr.take());
    let ended = async {
        let status = child.wait().await;
        // A process that it has left behind would keep the pipes open.
        drop(group);
        status
    };
    let (status, out, err) = tokio::join!(ended, out, err);
    let status = status.map_err(|e| e.to_string())?;
    let output = [out, err].into_iter().find(|text| !text.trim().is_empty());
    let text = output.map_or_else(|| status.to_string(), |output| format!("{status}: {output}"));
    if status.success() { Ok(text) } else { Err(text) }
}

/// Reads a pipe to its end, and returns as much as an instance's health has room for.
async fn beginning(pipe: Option<impl AsyncRead + Unpin>) -> String {
    let (Some(mut pipe), mut bytes) = (pipe, Vec::new()) else { return String::new() };
    drop((&mut pipe).take(HEALTH_DETAIL_BYTES_MAX as u64).read_to_end(&mut bytes).await);
    drop(copy(&mut pipe, &mut sink()).await);
    String::from_utf8_lossy(&bytes).into_owned()
}
