//! Runs a command while a lock or leadership is held, and ends the command before another process
//! can get the lock.

use std::ffi::OsString;
use std::time::Duration;

use roster_client::HeldLock;
use rustix::process::Signal;
use tokio::time::{Instant, sleep_until};

use crate::show::output::{CONFLICT, CommandError, note};
use crate::supervise::child_guard::{adopt_orphans, kill_descendants};
use crate::supervise::process::{Process, exit_with};
use crate::supervise::shutdown::Signals;

/// When the lock may be lost, the command gets SIGTERM, and SIGKILL a tenth of the TTL later. That
/// is before another process can get the lock, because a disconnected client reports the loss a
/// fifth of the TTL before its session can expire.
const TTL_FRACTION_TO_END: u32 = 10;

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
        let mut process = Process::start(self.command, &variables).await?;
        let mut killed_at = None::<Instant>;
        let status = loop {
            tokio::select! {
                status = process.wait() => break status?,
                loss = held.lost(), if killed_at.is_none() => {
                    note(&format!("{} may be lost ({loss}); ending the command", self.what));
                    adopt_orphans();
                    process.signal_all(Signal::TERM);
                    killed_at = Some(Instant::now() + self.ttl / TTL_FRACTION_TO_END);
                }
                () = until(killed_at) => {
                    process.signal_all(Signal::KILL);
                    break process.wait().await?;
                }
                signal = signals.next() => process.pass_on(signal),
            }
        };
        if killed_at.is_some() {
            // The lock may be lost, so also kill the processes that the command left behind.
            process.signal_all(Signal::KILL);
            kill_descendants().await;
            return Err(CommandError::Code(CONFLICT));
        }
        process.dismiss_guard();
        exit_with(status)
    }
}

async fn until(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}
