//! Handles the signals that ask a process to stop: Ctrl-C, SIGTERM, and SIGHUP when the terminal
//! closes. A second signal ends the process without further waiting.

use std::future::poll_fn;
use std::task::Poll;
use std::{fs, io};

use rustix::process::Signal;
use tokio::signal::unix::{Signal as Stream, SignalKind, signal};
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

use crate::show::output::{CommandError, Running};

/// Offset for exit codes: shells report a command that was killed by a signal as 128 plus the
/// signal's number.
pub(crate) const SIGNAL_OFFSET: u8 = 128;

/// Time within which repeated signals count as one. A single stop request often arrives twice. The
/// `timeout` command signals both the process and its group. A closing terminal and its shell both
/// send SIGHUP. Ctrl-C may be pressed twice by accident.
const DEBOUNCE: Duration = Duration::from_secs(1);

/// Returns a token that the first signal cancels. Another signal more than a second later ends the
/// process immediately.
pub fn on_signal() -> io::Result<CancellationToken> {
    let StopSignals { stop, force } = on_signals()?;
    tokio::spawn(async move {
        force.cancelled().await;
        std::process::exit(130);
    });
    Ok(stop)
}

/// Runs `work` until its end or the first signal. A signal counts as success.
pub(crate) async fn until_signal(work: Running<'_>) -> Result<(), CommandError> {
    let stop = on_signal().map_err(CommandError::Signals)?;
    tokio::select! {
        () = stop.cancelled() => Ok(()),
        end = work => end,
    }
}

/// Cancellation tokens that report stop signals to a process that must clean up before it exits.
#[derive(Clone, Debug, Default)]
pub struct StopSignals {
    /// Cancelled by the first signal.
    pub stop: CancellationToken,
    /// Cancelled by another signal more than a second after the first one. The process must then
    /// skip slow steps, such as a graceful shutdown, but still clean up.
    pub force: CancellationToken,
}

/// Catches the stop signals and returns the cancellation tokens that report them. Unlike
/// [`on_signal`], never exits the process, so that the caller can always clean up.
///
/// # Errors
/// If the signal handlers cannot be installed.
pub fn on_signals() -> io::Result<StopSignals> {
    let asked = StopSignals::default();
    let mut signals = Signals::to_stop()?;
    let tokens = asked.clone();
    tokio::spawn(async move {
        signals.next().await;
        let first = Instant::now();
        tokens.stop.cancel();
        loop {
            signals.next().await;
            if first.elapsed() >= DEBOUNCE {
                tokens.force.cancel();
            }
        }
    });
    Ok(asked)
}

/// Streams of the signals that this process catches. A caught signal no longer ends the process.
pub(crate) struct Signals(Vec<(Signal, Stream)>);

impl Signals {
    /// Catches the signals that ask a process to stop.
    fn to_stop() -> io::Result<Self> {
        Self::catch(&[Signal::HUP, Signal::INT, Signal::TERM])
    }

    /// Catches the signals that commands such as `roster lock run` forward to their child process.
    pub fn to_pass_on() -> Result<Self, CommandError> {
        let all =
            [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];
        Self::catch(&all).map_err(CommandError::Signals)
    }

    /// Catches the signals that stop a daemon, and SIGHUP, with which it reads its file again. That
    /// is also wanted under `nohup`.
    pub fn to_stop_or_reload() -> Result<Self, CommandError> {
        Self::catch_all(&[Signal::HUP, Signal::INT, Signal::TERM]).map_err(CommandError::Signals)
    }

    /// Catches these signals, except SIGHUP under `nohup`.
    fn catch(signals: &[Signal]) -> io::Result<Self> {
        let ignores_hangups = ignores_hangups();
        Self::catch_all(signals.iter().filter(|one| **one != Signal::HUP || !ignores_hangups))
    }

    fn catch_all<'a>(signals: impl IntoIterator<Item = &'a Signal>) -> io::Result<Self> {
        let catch = |one: &Signal| Ok((*one, signal(SignalKind::from_raw(one.as_raw()))?));
        signals.into_iter().map(catch).collect::<io::Result<_>>().map(Self)
    }

    pub async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut arrived = self.0.iter_mut();
            let arrived = arrived
                .find_map(|(signal, all)| all.poll_recv(context).is_ready().then_some(*signal));
            arrived.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Waits for a signal and returns an error with the exit code 128 plus the signal's number.
    /// Used while no child command is running that could receive the signal.
    pub async fn ended(&mut self) -> CommandError {
        let signal = u8::try_from(self.next().await.as_raw()).unwrap_or(0);
        CommandError::Code(SIGNAL_OFFSET.saturating_add(signal))
    }
}

/// Returns true if this process was started with SIGHUP ignored, as `nohup` does. False where there
/// is no /proc.
fn ignores_hangups() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // `SigIgn` is a hexadecimal bit mask. Its lowest bit stands for signal 1, SIGHUP.
    ignored.and_then(|all| u64::from_str_radix(all.trim(), 16).ok()).is_some_and(|all| all & 1 == 1)
}
