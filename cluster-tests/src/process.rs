//! A node's process, which is either real or simulated. Signals are sent to real processes by pid,
//! so that they cannot hit any other process.

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use simulator::Process;
use tokio_util::sync::CancellationToken;

use crate::simulation::{Disk, serve};

pub(crate) enum NodeProcess {
    Real { child: Child, log: PathBuf },
    Simulated { process: Process, stop: CancellationToken },
}

impl NodeProcess {
    /// Starts a real process, whose output goes to the file `log`.
    pub fn spawn(mut command: Command, log: PathBuf) -> Self {
        let file = File::create(&log).expect("a log file");
        command.stdin(Stdio::null()).stdout(file.try_clone().expect("the log file again"));
        Self::Real { child: command.stderr(file).spawn().expect("the binary starts"), log }
    }

    /// Starts `roster serve` with these arguments on the simulated host `id`.
    pub fn simulate(id: u64, arguments: Vec<String>, disk: Disk) -> Self {
        let stop = CancellationToken::new();
        let signal = stop.clone();
        let main = move || serve(arguments.clone(), disk.clone(), signal.clone());
        Self::Simulated { process: simulator::spawn(id, &format!("node {id}"), main), stop }
    }

    /// Returns the operating system's process id. Panics if the process is simulated.
    pub fn id(&self) -> u32 {
        let Self::Real { child, .. } = self else { panic!("the process is simulated") };
        child.id()
    }

    pub fn log(&self) -> String {
        match self {
            Self::Real { log, .. } => {
                String::from_utf8_lossy(&fs::read(log).expect("its log")).into()
            }
            Self::Simulated { process, .. } => process.output(),
        }
    }

    pub fn kill(&self) {
        match self {
            Self::Real { child, .. } => signal(child, Signal::KILL),
            Self::Simulated { process, .. } => process.kill(),
        }
    }

    pub fn cut_power(&self) {
        let Self::Simulated { process, .. } = self else { panic!("the process is real") };
        process.cut_power();
    }

    pub fn terminate(&self) {
        match self {
            Self::Real { child, .. } => signal(child, Signal::TERM),
            Self::Simulated { stop, .. } => stop.cancel(),
        }
    }

    /// Pauses the process, and returns once all its threads have stopped.
    pub fn pause(&self) {
        match self {
            Self::Real { child, .. } => {
                signal(child, Signal::STOP);
                let stopped = WaitIdOptions::STOPPED | WaitIdOptions::NOWAIT;
                waitid(WaitId::Pid(Pid::from_child(child)), stopped).expect("it stops");
            }
            Self::Simulated { process, .. } => process.pause(),
        }
    }

    pub fn resume(&self) {
        match self {
            Self::Real { child, .. } => signal(child, Signal::CONT),
            Self::Simulated { process, .. } => process.resume(),
        }
    }

    /// Waits until a killed process has exited.
    pub fn wait(&mut self) {
        if let Self::Real { child, .. } = self {
            child.wait().expect("it is gone");
        }
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        match self {
            Self::Real { child, .. } => child.try_wait().expect("the state of a child"),
            // A wait status has the exit code in its second byte.
            Self::Simulated { process, .. } => {
                process.exit_code().map(|code| ExitStatus::from_raw(i32::from(code) << 8))
            }
        }
    }
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).expect("a child can be signalled");
}
