//! Supervises the user's command for `roster run`, `lock run` and `election campaign`, and ensures
//! that it does not outlive this process.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process};
use tokio::signal::unix::{Signal as Stream, SignalKind, signal};
use tokio::time::timeout;

use crate::show::output::{CommandError, note};
use crate::supervise::child_guard::{Guard, killed_with_parent};
use crate::supervise::executable::NOT_RUN;
use crate::supervise::family::{
    adopt_orphans, descendants, group_of, ignores, kill_descendants, own_children, reap,
    through_shells, traps_term, with_descendants,
};
use crate::supervise::shutdown::{ReceivedSignal, SIGNAL_OFFSET, STOPS, Signals};

/// Converts a child's exit status to a result that makes `roster` exit with the same code.
pub(crate) fn exit_with(status: ExitStatus) -> Result<(), CommandError> {
    let of_signal = || Some(i32::from(SIGNAL_OFFSET) + status.signal()?);
    let code = status.code().or_else(of_signal).unwrap_or(i32::from(NOT_RUN));
    match u8::try_from(code).unwrap_or(NOT_RUN) {
        0 => Ok(()),
        code => Err(CommandError::Code(code)),
    }
}

/// Which processes receive a forwarded signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignalTarget {
    /// Signal only the command itself, so that a server can shut down its own worker processes.
    ///
    /// If the command is or starts a shell, SIGINT and SIGQUIT are also sent to the shell's
    /// children. Shells do not forward these two signals, because they assume that the terminal has
    /// already delivered them.
    ///
    /// A shell that traps SIGTERM is expected to stop its own children, so those children are not
    /// signalled.
    Command,
    /// Signal the command. If the command is a shell or has started shells, also signal the child
    /// processes of those shells.
    Script,
    /// Signal the command and all its descendants.
    All,
}

/// A handle to the user's running command. The handle reaps child processes of the main thread, so
/// it must only be used on the main thread.
pub(crate) struct Process {
    pid: Pid,
    /// The command's exit status, or `None` until the command is reaped. Once it is reaped, the OS
    /// may reuse `pid` for another process.
    status: Option<ExitStatus>,
    /// The helper process that leads the command's process group. `None` when running in a
    /// terminal, where the command does not get its own process group.
    guard: Option<Guard>,
    target: SignalTarget,
    /// The stream of SIGCHLD signals.
    sigchld: Stream,
    /// The last stop signal that was sent to the command.
    stop: Option<Signal>,
    /// The stop signals already sent, as `(pid, signal)` pairs. Tracked to avoid duplicates,
    /// because many applications treat a second signal as a request to exit immediately.
    signalled: HashSet<(Pid, i32)>,
}

impl Process {
    /// Starts a command with these additional environment variables. Call it on the main thread.
    pub async fn start(
        command: &[OsString],
        variables: &[(&str, &str)],
        target: SignalTarget,
    ) -> Result<Self, CommandError> {
        Self::spawn(command, variables, target).await.map_err(|e| {
            let executable = command.first().map(OsString::as_os_str).unwrap_or_default();
            let message = format!("cannot run {}: {e}", executable.display());
            CommandError::CannotRun { code: NOT_RUN, message }
        })
    }

    async fn spawn(
        command: &[OsString],
        variables: &[(&str, &str)],
        target: SignalTarget,
    ) -> io::Result<Self> {
        adopt_orphans();
        let sigchld = signal(SignalKind::child())?;
        // The command normally runs in a separate process group, led by the guard process. At a
        // terminal it stays in ours, because only the foreground group can read input.
        let guard = if io::stdin().is_terminal() { None } else { Some(Guard::start().await?) };
        let mut command = killed_with_parent(command)?.into_std();
        command.envs(variables.iter().copied());
        if let Some(guard) = &guard {
            command.process_group(guard.group().as_raw_nonzero().get());
        }
        let pid = Pid::from_child(&command.spawn()?);
        Ok(Self {
            pid,
            status: None,
            guard,
            target,
            sigchld,
            stop: None,
            signalled: HashSet::new(),
        })
    }

    /// Waits for the command to exit, reaping orphans in the meantime. Cancel safe.
    pub async fn wait(&mut self) -> ExitStatus {
        loop {
            self.reap();
            if let Some(status) = self.status {
                return status;
            }
            self.sigchld.recv().await;
        }
    }

    fn reap(&mut self) {
        while let Some((pid, status)) = reap(self.pid) {
            if pid == self.pid {
                self.status.get_or_insert(ExitStatus::from_raw(status.as_raw()));
            }
            // If the guard has been killed, the process group id is no longer reserved.
            self.guard.take_if(|guard| guard.group() == pid);
        }
    }

    /// Forwards a signal to the command or, if it has exited, to the processes that it left behind.
    /// Skips processes that already received the signal from the terminal (Ctrl-C, Ctrl-\).
    pub fn pass_on(&mut self, ReceivedSignal { signal, is_from_terminal }: ReceivedSignal) {
        let roots = if self.status.is_none() { vec![self.pid] } else { self.children() };
        if is_from_terminal {
            self.send_outside(group_of(getpid()), self.recipients(roots, signal), signal);
        } else if self.target == SignalTarget::All {
            self.signal_all(signal);
        } else {
            self.send_outside(None, self.recipients(roots, signal), signal);
        }
    }

    /// Sends a signal to the command and all its descendants. This works even if the command has no
    /// process group of its own.
    pub fn signal_all(&mut self, signal: Signal) {
        let group = self
            .guard
            .as_ref()
            .inspect(|guard| guard.signal(signal))
            .map(|guard| guard.group().as_raw_nonzero().get());
        self.send_outside(group, with_descendants(self.children(), |_, _| true), signal);
    }

    /// Returns whether the command was sent a stop signal or was terminated by a signal.
    pub fn was_stopped(&self) -> bool {
        self.stop.is_some() || self.status.is_some_and(|status| status.signal().is_some())
    }

    /// Returns whether another process has sent a stop signal to the whole process group or cgroup,
    /// as systemd does by default.
    pub async fn was_stopped_by_others(&mut self) -> bool {
        match &mut self.guard {
            Some(guard) if self.stop.is_none() => guard.received_stop_signal().await,
            _ => false,
        }
    }

    /// Stops the processes that are still running after the command has exited, such as a server
    /// launched by a start script or the workers of a crashed master process.
    ///
    /// Each process is signalled once its parent has exited. It gets the same stop signal as the
    /// command did, or SIGTERM if the command got none. Processes that are still running after the
    /// timeout `limit` are killed.
    pub async fn stop_rest(&mut self, signals: &mut Signals, limit: Duration) {
        let stopped = async {
            while self.signal_orphans() {
                tokio::select! {
                    _ = self.sigchld.recv() => {}
                    caught = signals.caught() => self.pass_on(caught),
                }
            }
        };
        if timeout(limit, stopped).await.is_err() {
            note(&format!(
                "killing the processes that the command left behind: still running after {limit:?}"
            ));
        }
        self.kill().await;
    }

    /// Sends a stop signal to each orphan that has not received one yet. Returns false if no
    /// orphans remain.
    fn signal_orphans(&mut self) -> bool {
        self.reap();
        let mut orphans = self.children();
        let stop = self.stop.unwrap_or(Signal::TERM);
        let are_left = !orphans.is_empty();
        // Background jobs that a shell starts with `&` ignore SIGINT and SIGQUIT.
        let signal_for = |pid| if ignores(pid, stop) { Signal::TERM } else { stop };
        // Processes that an orphan starts after being signalled are part of its cleanup, so leave
        // them alone.
        orphans.retain(|pid| !self.signalled.contains(&(*pid, signal_for(*pid).as_raw())));
        for pid in self.recipients(orphans, stop) {
            let signal = signal_for(pid);
            if self.signalled.insert((pid, signal.as_raw())) {
                let _ = kill_process(pid, signal);
            }
        }
        are_left
    }

    /// Kills the command and all its descendants, and waits for them to exit.
    pub async fn kill(&mut self) {
        self.signal_all(Signal::KILL);
        kill_descendants().await;
        self.wait().await;
    }

    pub fn dismiss_guard(&mut self) {
        if let Some(guard) = &mut self.guard {
            guard.dismiss();
        }
    }

    /// Returns the pids of the adopted orphans, and of the command if it is still running.
    fn children(&self) -> Vec<Pid> {
        let command = self.status.is_none().then_some(self.pid);
        let guard = self.guard.as_ref().map(Guard::group);
        let orphans =
            own_children().into_iter().filter(|pid| ![command, guard].contains(&Some(*pid)));
        orphans.chain(command).collect()
    }

    /// Returns the processes to which `signal` should be sent: the processes in `roots`, plus any
    /// descendants that the [`SignalTarget`] setting includes.
    fn recipients(&self, roots: Vec<Pid>, signal: Signal) -> Vec<Pid> {
        match self.target {
            SignalTarget::Command if signal != Signal::INT && signal != Signal::QUIT => roots,
            SignalTarget::Command => through_shells(roots, traps_term),
            SignalTarget::Script => through_shells(roots, |_| false),
            SignalTarget::All => with_descendants(roots, |_, _| true),
        }
    }

    /// Sends a signal to the processes in `pids`. Members of the process group `group` are skipped,
    /// because they have already received the signal.
    fn send_outside(&mut self, group: Option<i32>, mut pids: Vec<Pid>, signal: Signal) {
        let has_it = |pid: &Pid| group.is_some() && group_of(*pid) == group;
        for pid in pids.iter().filter(|pid| !has_it(pid)) {
            // Ignore errors: sending a signal fails only if the process has exited.
            let _ = kill_process(*pid, signal);
        }
        if STOPS.contains(&signal) {
            self.stop = Some(signal);
            pids.extend(descendants(getpid()).into_iter().filter(has_it));
            self.signalled.extend(pids.into_iter().map(|pid| (pid, signal.as_raw())));
        }
    }
}
