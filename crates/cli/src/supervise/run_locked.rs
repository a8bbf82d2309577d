//! Runs a command while this process holds a lock or is the leader of an election. If the lock or
//! leadership is lost, terminates the command before another process can take over.

use std::ffi::OsString;
use std::process::ExitStatus;
use std::time::Duration;

use roster_client::HeldLock;
use rustix::process::Signal;
use tokio::time::{Instant, timeout_at};

use crate::show::output::{CONFLICT, CommandError, note};
use crate::supervise::process::{Process, SignalTarget, exit_with};
use crate::supervise::shutdown::Signals;

/// The session's TTL is divided by this number to get the grace period between SIGTERM and SIGKILL.
/// These signals stop the command when its lock may have been lost.
///
/// The command must be killed before the session expires, because another process can then acquire
/// the lock. A disconnected client reports the lock as lost while 20% of the TTL still remains, so
/// a grace period of 10% ends in time.
const GRACE_PERIOD_DIVISOR: u32 = 10;

/// How long to wait for a command's remaining child processes to exit after the command itself has
/// been stopped.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// A command to run while holding a lock or leading an election, together with the details of that
/// lock or election.
pub(crate) struct LockedCommand<'a> {
    /// How messages refer to the lock or election, such as `lock "db"`.
    pub what: String,
    /// The environment variable that passes the name of the lock or election to the command, such
    /// as `("ROSTER_LOCK_NAME", "db")`.
    pub name: (&'a str, &'a str),
    pub command: &'a [OsString],
    /// The session's TTL.
    pub ttl: Duration,
}

impl LockedCommand<'_> {
    /// Runs the command until it exits, releases the lock, and returns the command's exit code.
    pub async fn run(self, mut held: HeldLock, signals: &mut Signals) -> Result<(), CommandError> {
        let ran = self.run_until_lost(&mut held, signals).await;
        if let Err(error) = held.release().await {
            note(&format!(
                "cannot release {}, so it will expire after its TTL: {error}",
                self.what
            ));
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
        let mut process = Process::start(self.command, &variables, SignalTarget::Script).await?;
        let loss = tokio::select! {
            status = wait_for_exit(&mut process, signals) => {
                process.dismiss_guard();
                return exit_with(status);
            }
            loss = held.lost() => loss,
        };
        note(&format!("{} may have been lost ({loss}); stopping the command", self.what));
        let killed_at = Instant::now() + self.ttl / GRACE_PERIOD_DIVISOR;
        process.signal_all(Signal::TERM);
        let _ = timeout_at(killed_at, wait_for_exit(&mut process, signals)).await;
        // The lock may be lost, so also kill the processes that the command left behind.
        process.kill().await;
        Err(CommandError::Code(CONFLICT))
    }
}

/// Forwards signals to the command until it exits. If a signal stopped the command, also waits for
/// its descendants to exit. This matters for shells, which exit immediately even if their child is
/// still finishing its work.
async fn wait_for_exit(process: &mut Process, signals: &mut Signals) -> ExitStatus {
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
