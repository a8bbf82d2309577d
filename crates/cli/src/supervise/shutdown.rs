//! Handles the signals that ask a process to stop: Ctrl-C, SIGTERM, and SIGHUP when the terminal
//! closes. A second signal ends the process without further waiting.

use std::fs::File;
use std::io;

use rustix::process::{Signal, getpid};
use signal_hook::iterator::backend::SignalDelivery;
use signal_hook::iterator::exfiltrator::WithOrigin;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

use crate::show::output::{CommandError, CommandFuture};
use crate::supervise::family::ignores;

/// The number that shells add to a signal's number to form the exit code of a command killed by
/// that signal.
pub(crate) const SIGNAL_OFFSET: u8 = 128;

/// Stop signals that arrive within this interval count as a single request to stop. Duplicates are
/// common. For example, the `timeout` command signals both a process and its group, and a closing
/// terminal and its shell both send SIGHUP. A user may also press Ctrl-C twice by accident.
pub(crate) const DEBOUNCE: Duration = Duration::from_secs(1);

/// The signals that ask a command to stop.
pub(crate) const STOPS: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::QUIT];

/// The signals that are never forwarded, because they cannot be caught or they concern only this
/// process.
const NOT_FORWARDED: [Signal; 10] = [
    Signal::KILL,
    Signal::STOP,
    Signal::CHILD,
    Signal::PIPE,
    Signal::SEGV,
    Signal::BUS,
    Signal::ILL,
    Signal::FPE,
    Signal::TRAP,
    Signal::SYS,
];

/// The highest signal number.
const SIGNAL_MAX: i32 = 64;

/// Returns all signals that can be forwarded to a command, including real-time signals.
pub(crate) fn for_commands() -> impl Iterator<Item = Signal> {
    (1..=SIGNAL_MAX).filter_map(with_number).filter(|signal| !NOT_FORWARDED.contains(signal))
}

fn with_number(number: i32) -> Option<Signal> {
    #[cfg(target_os = "linux")]
    return rustix_libc_wrappers::process::SignalExt::from_raw(number);
    #[cfg(not(target_os = "linux"))]
    Signal::from_named_raw(number)
}

/// Returns a token that is cancelled by the first stop signal. Another signal more than a second
/// later terminates the process immediately.
pub fn on_signal() -> io::Result<CancellationToken> {
    let StopSignals { stop, force } = on_signals()?;
    tokio::spawn(async move {
        force.cancelled().await;
        roster_logging::flush();
        std::process::exit(130);
    });
    Ok(stop)
}

/// Runs `work` until it completes or a stop signal arrives. A signal counts as success.
pub(crate) async fn until_signal(work: CommandFuture<'_>) -> Result<(), CommandError> {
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
    /// Cancelled when another signal arrives, provided that more than one second has passed since
    /// the first signal. The process must then skip slow steps, such as a graceful shutdown, but
    /// still clean up.
    pub force: CancellationToken,
}

/// Catches the stop signals and returns the cancellation tokens that report them. Unlike
/// [`on_signal`], never exits the process, so that the caller can always clean up.
///
/// # Errors
/// Fails if the signal handlers cannot be installed.
pub fn on_signals() -> io::Result<StopSignals> {
    let stop_signals = StopSignals::default();
    let mut signals = Signals::to_stop()?;
    let tokens = stop_signals.clone();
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
    Ok(stop_signals)
}

/// A signal that this process has received.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReceivedSignal {
    pub signal: Signal,
    /// Whether the signal came from the terminal, as with Ctrl-C. If so, the whole process group
    /// has received it.
    pub is_from_terminal: bool,
}

/// A stream of the signals that this process catches. A caught signal no longer terminates the
/// process.
pub(crate) struct Signals(SignalDelivery<UnixStream, WithOrigin>);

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

    /// Catches all signals that can be forwarded to a command. Under a terminal's job control,
    /// Ctrl-Z and the other job control signals are not caught, because the shell expects them to
    /// suspend this process.
    pub fn all() -> Result<Self, CommandError> {
        let is_job = !getpid().is_init() && File::open("/dev/tty").is_ok();
        let suspends =
            |one: &Signal| is_job && [Signal::TSTP, Signal::TTIN, Signal::TTOU].contains(one);
        let all: Vec<_> = for_commands().filter(|one| !suspends(one)).collect();
        Self::catch(&all).map_err(CommandError::Signals)
    }

    /// Catches the signals that stop a daemon. Also catches SIGHUP, which tells the daemon to
    /// reload its configuration file. SIGHUP is caught even if the process runs under `nohup`.
    pub fn to_stop_or_reload() -> Result<Self, CommandError> {
        Self::catch_all(&[Signal::HUP, Signal::INT, Signal::TERM]).map_err(CommandError::Signals)
    }

    /// Catches the given signals. SIGHUP is left ignored if the process runs under `nohup`.
    fn catch(signals: &[Signal]) -> io::Result<Self> {
        let ignores_hangups = ignores(getpid(), Signal::HUP);
        Self::catch_all(signals.iter().filter(|one| **one != Signal::HUP || !ignores_hangups))
    }

    fn catch_all<'a>(signals: impl IntoIterator<Item = &'a Signal>) -> io::Result<Self> {
        let (read, write) = UnixStream::pair()?;
        let numbers = signals.into_iter().map(|one| one.as_raw());
        SignalDelivery::with_pipe(read, write.into_std()?, WithOrigin::default(), numbers).map(Self)
    }

    pub async fn next(&mut self) -> Signal {
        self.caught().await.signal
    }

    /// Waits for a signal. Cancel safe.
    pub async fn caught(&mut self) -> ReceivedSignal {
        let of_terminals = [Signal::INT, Signal::QUIT, Signal::TSTP, Signal::WINCH];
        loop {
            let arrived =
                self.0.pending().find_map(|one| Some((with_number(one.signal)?, one.process)));
            if let Some((signal, sender)) = arrived {
                let is_from_terminal = sender.is_none() && of_terminals.contains(&signal);
                return ReceivedSignal { signal, is_from_terminal };
            }
            // The signal handler writes a byte to this socket for each signal.
            drop(self.0.get_read_mut().read_u8().await);
        }
    }

    /// Waits for a signal, then returns an error whose exit code is 128 plus the signal's number.
    /// Use this while there is no child process to forward signals to.
    pub async fn ended(&mut self) -> CommandError {
        let signal = u8::try_from(self.next().await.as_raw()).unwrap_or(0);
        CommandError::Code(SIGNAL_OFFSET.saturating_add(signal))
    }
}
