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

use crate::show::output::{CommandError, Running};
use crate::supervise::family::ignores;

/// Offset for exit codes: shells report a command that was killed by a signal as 128 plus the
/// signal's number.
pub(crate) const SIGNAL_OFFSET: u8 = 128;

/// Time within which repeated signals count as one. A single stop request often arrives twice. The
/// `timeout` command signals both the process and its group. A closing terminal and its shell both
/// send SIGHUP. Ctrl-C may be pressed twice by accident.
pub(crate) const DEBOUNCE: Duration = Duration::from_secs(1);

/// The signals that ask a command to stop.
pub(crate) const STOPS: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::QUIT];

/// The signals that cannot be caught, or that report on this process itself.
const OWN: [Signal; 10] = [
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

/// The highest number of a signal.
const SIGNAL_MAX: i32 = 64;

/// Returns all signals that can be meant for a command, with the real-time signals.
pub(crate) fn for_commands() -> impl Iterator<Item = Signal> {
    (1..=SIGNAL_MAX).filter_map(with_number).filter(|signal| !OWN.contains(signal))
}

fn with_number(number: i32) -> Option<Signal> {
    #[cfg(target_os = "linux")]
    return rustix_libc_wrappers::process::SignalExt::from_raw(number);
    #[cfg(not(target_os = "linux"))]
    Signal::from_named_raw(number)
}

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

/// A signal that has arrived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caught {
    pub signal: Signal,
    /// Whether the terminal has sent it, as for Ctrl-C. The whole process group has got it then.
    pub is_from_terminal: bool,
}

/// Streams of the signals that this process catches. A caught signal no longer ends the process.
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

    /// Catches all signals that can be meant for a command. Under a terminal's job control, Ctrl-Z
    /// and the like still suspend this process, which the shell waits for.
    pub fn all() -> Result<Self, CommandError> {
        let is_job = !getpid().is_init() && File::open("/dev/tty").is_ok();
        let suspends =
            |one: &Signal| is_job && [Signal::TSTP, Signal::TTIN, Signal::TTOU].contains(one);
        let all: Vec<_> = for_commands().filter(|one| !suspends(one)).collect();
        Self::catch(&all).map_err(CommandError::Signals)
    }

    /// Catches the signals that stop a daemon, and SIGHUP, with which it reads its file again. That
    /// is also wanted under `nohup`.
    pub fn to_stop_or_reload() -> Result<Self, CommandError> {
        Self::catch_all(&[Signal::HUP, Signal::INT, Signal::TERM]).map_err(CommandError::Signals)
    }

    /// Catches these signals, except SIGHUP under `nohup`.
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
    pub async fn caught(&mut self) -> Caught {
        let of_terminals = [Signal::INT, Signal::QUIT, Signal::TSTP, Signal::WINCH];
        loop {
            let arrived =
                self.0.pending().find_map(|one| Some((with_number(one.signal)?, one.process)));
            if let Some((signal, sender)) = arrived {
                let is_from_terminal = sender.is_none() && of_terminals.contains(&signal);
                return Caught { signal, is_from_terminal };
            }
            // Each signal writes a byte.
            drop(self.0.get_read_mut().read_u8().await);
        }
    }

    /// Waits for a signal and returns an error with the exit code 128 plus the signal's number.
    /// Used while no child command is running that could receive the signal.
    pub async fn ended(&mut self) -> CommandError {
        let signal = u8::try_from(self.next().await.as_raw()).unwrap_or(0);
        CommandError::Code(SIGNAL_OFFSET.saturating_add(signal))
    }
}
