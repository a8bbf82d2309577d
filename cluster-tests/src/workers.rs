//! Worker processes of a shard set: starts, stops, kills, freezes and resumes them.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::exclusive_work::now_us;
use crate::work_log::{Entry, ProcessLog};

/// TTL of a worker's registration and session.
pub const TTL: Duration = Duration::from_secs(2);

/// Settings shared by the workers of one shard set.
#[derive(Clone, Debug)]
pub struct WorkerSettings {
    pub binary: PathBuf,
    /// Addresses of the nodes, separated by commas.
    pub nodes: String,
    pub set: String,
    /// App that the workers register under.
    pub app: String,
    /// Folder of the lock files that detect two workers on one shard.
    pub locks: PathBuf,
    /// Folder of the workers' logs.
    pub logs: PathBuf,
}

/// A worker process. Dropping it kills the process.
pub struct Worker {
    pub id: String,
    process: Child,
    log: PathBuf,
    ended: Option<ExitStatus>,
    killed_us: Option<u64>,
    frozen_us: Option<u64>,
    frozen: Vec<(u64, u64)>,
}

impl WorkerSettings {
    /// Starts a worker. `incarnation` is part of the names of its log files, and keeps apart the
    /// logs of processes with the same id.
    pub fn start(&self, id: &str, zone: &str, incarnation: usize) -> Worker {
        let log = self.logs.join(format!("{id}-life-{incarnation}.log"));
        let output = File::create(self.logs.join(format!("{id}-life-{incarnation}.output")))
            .expect("a file");
        let process = Command::new(&self.binary)
            .args([&self.nodes, &self.set, &self.app, id, zone])
            .args([&self.locks, &log])
            .stdin(Stdio::null())
            .stdout(output.try_clone().expect("the file again"))
            .stderr(output)
            .spawn()
            .expect("the worker starts");
        Worker {
            id: id.into(),
            process,
            log,
            ended: None,
            killed_us: None,
            frozen_us: None,
            frozen: Vec::new(),
        }
    }
}

impl Worker {
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.process);
        kill_process(pid, signal).unwrap_or_else(|e| panic!("cannot signal {}: {e}", self.id));
    }

    /// Kills the process (SIGKILL).
    pub fn kill(&mut self) {
        self.process.kill().expect("it can be killed");
        self.ended = Some(self.process.wait().expect("it is gone"));
        self.killed_us = Some(now_us());
    }

    /// Sends SIGTERM: the worker stops its work, deregisters and exits.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGSTOP and waits until the process has stopped.
    pub fn freeze(&mut self) {
        self.signal(Signal::STOP);
        let pid = Pid::from_child(&self.process);
        let waited = waitpid(Some(pid), WaitOptions::UNTRACED).expect("the state of a child");
        assert!(
            waited.is_some_and(|(_, status)| status.stopped()),
            "{} ended: {waited:?}",
            self.id
        );
        self.frozen_us = Some(now_us());
    }

    /// Resumes the process (SIGCONT).
    pub fn resume(&mut self) {
        let since = self.frozen_us.take().expect("it is frozen");
        self.frozen.push((since, now_us()));
        self.signal(Signal::CONT);
    }

    /// Returns the exit status if the process has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        if self.ended.is_none() {
            self.ended = self.process.try_wait().expect("the state of a child");
        }
        self.ended
    }

    /// Returns the entries of the worker's log.
    pub fn entries(&self) -> Vec<Entry> {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        text.split_inclusive('\n').filter_map(Entry::parse).collect()
    }

    /// Returns the worker's log together with the times at which it was killed or frozen.
    pub fn process_log(&self) -> ProcessLog {
        let name = self.log.file_stem().and_then(|name| name.to_str()).unwrap_or_default();
        ProcessLog {
            who: name.to_owned(),
            entries: self.entries(),
            killed_us: self.killed_us,
            frozen: self.frozen.clone(),
        }
    }

    /// Returns the output of the process.
    pub fn output(&self) -> String {
        fs::read_to_string(output_file(&self.log)).unwrap_or_default()
    }
}

fn output_file(log: &Path) -> PathBuf {
    log.with_extension("output")
}

impl Drop for Worker {
    fn drop(&mut self) {
        // The process may have ended already. SIGKILL also ends a frozen one.
        drop(self.process.kill());
        drop(self.process.wait());
        if std::thread::panicking() {
            println!("--- {}:\n{}", self.id, self.output());
        }
    }
}
