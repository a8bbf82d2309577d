//! The user's command that `roster run`, `lock run` and `election campaign` start. It does not
//! outlive this process.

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
use crate::supervise::family::{
    adopt_orphans, descendants, group_of, ignores, kill_descendants, own_children, reap,
    through_shells, traps_term, with_descendants,
};
use crate::supervise::program::NOT_RUN;
use crate::supervise::shutdown::{Caught, SIGNAL_OFFSET, STOPS, Signals};

/// Ends this command with the exit code of the one that it has run.
pub(crate) fn exit_with(status: ExitStatus) -> Result<(), CommandError> {
    let of_signal = || Some(i32::from(SIGNAL_OFFSET) + status.signal()?);
    let code = status.code().or_else(of_signal).unwrap_or(i32::from(NOT_RUN));
    match u8::try_from(code).unwrap_or(NOT_RUN) {
        0 => Ok(()),
        code => Err(CommandError::Code(code)),
    }
}

/// Who gets a signal that is passed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// The command alone, so that a server can stop its workers in its own way. What a shell runs also
    /// gets SIGINT and SIGQUIT: a shell expects these to come from a terminal, and only waits. One with a
    /// trap for SIGTERM is trusted to stop its commands itself.
    Command,
    /// The command and what its shells run.
    Script,
    /// The command and everything that it started.
    All,
}

/// The running command. Use it only on the main thread, whose children it reaps.
pub(crate) struct Process {
    pid: Pid,
    /// `None` until the command is reaped. After that, `pid` may belong to another process.
    status: Option<ExitStatus>,
    /// The helper process that leads the command's process group.
    /// `None` at a terminal, where the command has no group of its own.
    guard: Option<Guard>,
    reach: Reach,
    /// SIGCHLD.
    endings: Stream,
    /// The last stop signal that the command was given.
    stop: Option<Signal>,
    /// Who has got which stop signal. Many programs take a second one as an order to hurry.
    told: HashSet<(Pid, i32)>,
}

impl Process {
    /// Starts a command with these additional environment variables. Call it on the main thread.
    pub async fn start(
        command: &[OsString],
        variables: &[(&str, &str)],
        reach: Reach,
    ) -> Result<Self, CommandError> {
        Self::spawn(command, variables, reach).await.map_err(|e| {
            let program = command.first().map(OsString::as_os_str).unwrap_or_default();
            note(&format!("cannot run {}: {e}", program.display()));
            CommandError::Code(NOT_RUN)
        })
    }

    async fn spawn(
        command: &[OsString],
        variables: &[(&str, &str)],
        reach: Reach,
    ) -> io::Result<Self> {
        adopt_orphans();
        let endings = signal(SignalKind::child())?;
        // The command normally runs in a separate process group, led by the guard process. At a
        // terminal it stays in ours, because only the foreground group can read input.
        let guard = if io::stdin().is_terminal() { None } else { Some(Guard::start().await?) };
        let mut command = killed_with_parent(command)?.into_std();
        command.envs(variables.iter().copied());
        if let Some(guard) = &guard {
            command.process_group(guard.group().as_raw_nonzero().get());
        }
        let pid = Pid::from_child(&command.spawn()?);
        Ok(Self { pid, status: None, guard, reach, endings, stop: None, told: HashSet::new() })
    }

    /// Waits until the command has ended, and reaps orphans meanwhile. Cancel safe.
    pub async fn wait(&mut self) -> ExitStatus {
        loop {
            self.reap();
            if let Some(status) = self.status {
                return status;
            }
            self.endings.recv().await;
        }
    }

    fn reap(&mut self) {
        while let Some((pid, status)) = reap(self.pid) {
            if pid == self.pid {
                self.status.get_or_insert(ExitStatus::from_raw(status.as_raw()));
            }
            // If somebody has killed the guard, the group's id is no longer reserved.
            self.guard.take_if(|guard| guard.group() == pid);
        }
    }

    /// Passes a signal on to the command or, after its end, to the processes that it left behind.
    /// Skips those that the terminal has already sent it to (Ctrl-C, Ctrl-\).
    pub fn pass_on(&mut self, Caught { signal, is_from_terminal }: Caught) {
        let heads = if self.status.is_none() { vec![self.pid] } else { self.children() };
        if is_from_terminal {
            self.send_outside(group_of(getpid()), self.reached(heads, signal), signal);
        } else if self.reach == Reach::All {
            self.signal_all(signal);
        } else {
            self.send_outside(None, self.reached(heads, signal), signal);
        }
    }

    /// Signals the command and everything it started, even without a process group.
    pub fn signal_all(&mut self, signal: Signal) {
        let group = self
            .guard
            .as_ref()
            .inspect(|guard| guard.signal(signal))
            .map(|guard| guard.group().as_raw_nonzero().get());
        self.send_outside(group, with_descendants(self.children(), |_, _| true), signal);
    }

    /// Returns whether the command was given a stop signal, or a signal has ended it.
    pub fn was_stopped(&self) -> bool {
        self.stop.is_some() || self.status.is_some_and(|status| status.signal().is_some())
    }

    /// Returns whether somebody else has sent a stop signal to all processes, as systemd does by default.
    pub async fn was_stopped_by_others(&mut self) -> bool {
        match &mut self.guard {
            Some(guard) if self.stop.is_none() => guard.has_got_stop().await,
            _ => false,
        }
    }

    /// Stops what the command has left behind, such as the server of a start script or the workers of a
    /// crashed master. Each process gets the stop signal, or else SIGTERM, when its parent has ended.
    /// What still runs after `limit` is killed.
    pub async fn stop_rest(&mut self, signals: &mut Signals, limit: Duration) {
        let stopped = async {
            while self.tell_orphans() {
                tokio::select! {
                    _ = self.endings.recv() => {}
                    caught = signals.caught() => self.pass_on(caught),
                }
            }
        };
        if timeout(limit, stopped).await.is_err() {
            note(&format!(
                "killing what the command has left behind: it still runs after {limit:?}"
            ));
        }
        self.kill().await;
    }

    /// Asks the orphans to stop that have not been asked yet. Returns false if none is left.
    fn tell_orphans(&mut self) -> bool {
        self.reap();
        let mut orphans = self.children();
        let stop = self.stop.unwrap_or(Signal::TERM);
        let are_left = !orphans.is_empty();
        // What a shell starts with `&` ignores SIGINT and SIGQUIT.
        let signal_for = |pid| if ignores(pid, stop) { Signal::TERM } else { stop };
        // What an orphan starts after it was asked is part of its cleaning up.
        orphans.retain(|pid| !self.told.contains(&(*pid, signal_for(*pid).as_raw())));
        for pid in self.reached(orphans, stop) {
            let signal = signal_for(pid);
            if self.told.insert((pid, signal.as_raw())) {
                let _ = kill_process(pid, signal);
            }
        }
        are_left
    }

    /// Kills the command and everything it started, and waits for their end.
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

    /// Returns the command, if it runs, and the orphans.
    fn children(&self) -> Vec<Pid> {
        let command = self.status.is_none().then_some(self.pid);
        let guard = self.guard.as_ref().map(Guard::group);
        let orphans =
            own_children().into_iter().filter(|pid| ![command, guard].contains(&Some(*pid)));
        orphans.chain(command).collect()
    }

    /// Returns who gets a signal that is meant for these processes.
    fn reached(&self, heads: Vec<Pid>, signal: Signal) -> Vec<Pid> {
        match self.reach {
            Reach::Command if signal != Signal::INT && signal != Signal::QUIT => heads,
            Reach::Command => through_shells(heads, traps_term),
            Reach::Script => through_shells(heads, |_| false),
            Reach::All => with_descendants(heads, |_, _| true),
        }
    }

    /// Sends a signal to these processes, except to the members of `group`, which have all got it.
    fn send_outside(&mut self, group: Option<i32>, mut pids: Vec<Pid>, signal: Signal) {
        let has_it = |pid: &Pid| group.is_some() && group_of(*pid) == group;
        for pid in pids.iter().filter(|pid| !has_it(pid)) {
            // Errors are ignored: sending a signal fails only if the process has ended.
            let _ = kill_process(*pid, signal);
        }
        if STOPS.contains(&signal) {
            self.stop = Some(signal);
            pids.extend(descendants(getpid()).into_iter().filter(has_it));
            self.told.extend(pids.into_iter().map(|pid| (pid, signal.as_raw())));
        }
    }
}
