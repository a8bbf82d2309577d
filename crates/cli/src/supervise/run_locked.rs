//! Runs a command while a lock or leadership is held, and ends the command before another process
//! can get the lock.

use std::ffi::OsString;
use std::process::ExitStatus;
use std::time::Duration;

use roster_client::HeldLock;
use rustix::process::Signal;
use tokio::time::{Instant, timeout_at};

use crate::show::output::{CONFLICT, CommandError, note};
use crate::supervise::process::{Process, Reach, exit_with};
use crate::supervise::shutdown::Signals;

/// When the lock may be lost, the command gets SIGTERM, and SIGKILL a tenth of the TTL later. That
/// is before another process can get the lock, because a disconnected client reports the loss a
/// fifth of the TTL before its session can expire.
const TTL_FRACTION_TO_END: u32 = 10;

/// How long the processes that a stopped command has left behind may take to end.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// A command to run under a lock or leadership, with the details of that lock or election.
pub(crate) struct LockedCommand<'a> {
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
        let token = held.fencing_token().to_string();
        let variables = [self.name, ("ROSTER_FENCING_TOKEN", &token)];
        let mut process = Process::start(self.command, &variables, Reach::Script).await?;
        let loss = tokio::select! {
            status = until_end(&mut process, signals) => {
                process.dismiss_guard();
                return exit_with(status);
            }
            loss = held.lost() => loss,
        };
        note(&format!("{} may be lost ({loss}); ending the command", self.what));
        let killed_at = Instant::now() + self.ttl / TTL_FRACTION_TO_END;
        process.signal_all(Signal::TERM);
        let _ = timeout_at(killed_at, until_end(&mut process, signals)).await;
        // The lock may be lost, so also kill the processes that the command left behind.
        process.kill().await;
        Err(CommandError::Code(CONFLICT))
    }
}

/// Passes signals on until the command has ended. If it was stopped, also waits for what it started: a
/// shell ends at once, while its program still finishes its work.
async fn until_end(process: &mut Process, signals: &mut Signals) -> ExitStatus {
    let status = loop {
        tokio::select! {
            biased;
            caught = signals.caught() => process.pass_on(caught),
            status = process.wait() => break status,
        }
    };
    if process.was_stopped() {
        process.stop_rest(signals, STOP_TIMEOUT).await;
    }
    status
}
