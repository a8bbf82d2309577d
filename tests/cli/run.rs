//! Test helpers that run `roster` commands and start clusters with `roster dev`.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStderr, ChildStdout, Command};

/// Timeout of each step. Generous, because the machine may be busy with other tests.
pub const LIMIT: Duration = Duration::from_secs(90);

pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    let late = |_| panic!("waited {LIMIT:?} in vain for {what}");
    tokio::time::timeout(LIMIT, future).await.unwrap_or_else(late)
}

/// Returns a `roster` command with these arguments that ignores the user's own settings.
pub fn roster(arguments: &[&str], endpoints: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_roster"));
    command
        .args(arguments)
        .env("ROSTER_ENDPOINT", endpoints)
        .env("ROSTER_SHUFFLE_ENDPOINTS", "false")
        .env("XDG_CONFIG_HOME", "/nowhere")
        .env_remove("ROSTER_CA_FILE")
        .env_remove("ROSTER_DATA_DIR")
        .env_remove("ROSTER_LOG")
        .env_remove("ROSTER_LOG_FORMAT")
        .env_remove("ROSTER_TOKEN")
        .env_remove("ROSTER_TOKEN_FILE")
        .env_remove("NO_COLOR")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

/// The exit code and output of a finished command.
#[derive(Debug)]
pub struct Ended {
    pub code: Option<i32>,
    pub out: String,
    pub error: String,
}

pub async fn ended(arguments: &[&str], endpoints: &str) -> Ended {
    let output = within("its end", roster(arguments, endpoints).output()).await.expect("it runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    Ended { code: output.status.code(), out: text(output.stdout), error: text(output.stderr) }
}

/// Runs a command that must succeed, and returns its output.
pub async fn out(arguments: &[&str], endpoints: &str) -> String {
    let ended = ended(arguments, endpoints).await;
    assert_eq!(ended.code, Some(0), "{arguments:?}: {ended:?}");
    ended.out
}

async fn next_with(lines: &mut Lines<impl AsyncBufRead + Unpin>, text: &str) -> String {
    let found = async {
        while let Some(line) = lines.next_line().await.expect("text") {
            if line.contains(text) {
                return line;
            }
        }
        panic!("the output ended before {text:?}");
    };
    within(text, found).await
}

/// A running command, whose output is read line by line.
pub struct Running {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    errors: Lines<BufReader<ChildStderr>>,
}

impl Running {
    pub fn start(arguments: &[&str], endpoints: &str) -> Self {
        Self::of(&mut roster(arguments, endpoints))
    }

    pub fn of(command: &mut Command) -> Self {
        let mut process = command.spawn().expect("it starts");
        let lines = BufReader::new(process.stdout.take().expect("its output")).lines();
        let errors = BufReader::new(process.stderr.take().expect("its notes")).lines();
        Self { process, lines, errors }
    }

    /// Returns the next output line that contains `text`.
    pub async fn line_with(&mut self, text: &str) -> String {
        next_with(&mut self.lines, text).await
    }

    /// Returns the next line on standard error that contains `text`.
    pub async fn error_with(&mut self, text: &str) -> String {
        next_with(&mut self.errors, text).await
    }

    pub fn send(&self, signal: Signal) {
        let pid = Pid::from_raw(self.process.id().expect("it runs") as i32).expect("a pid");
        kill_process(pid, signal).expect("it gets the signal");
    }

    /// Sends a signal and returns the exit code.
    pub async fn signal(self, signal: Signal) -> Option<i32> {
        self.send(signal);
        self.code().await
    }

    /// Waits until the process has exited and returns the exit code.
    pub async fn code(mut self) -> Option<i32> {
        within("its end", self.process.wait()).await.expect("a status").code()
    }
}

/// A `roster dev` process, stopped on drop. Its nodes exit with it, even if it is killed.
pub struct Cluster {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    /// API addresses of the nodes.
    pub nodes: Vec<String>,
    pids: Vec<Pid>,
    pub welcome: Vec<String>,
}

impl Cluster {
    /// Starts a cluster and waits until it is ready.
    pub async fn start(nodes: u16) -> Self {
        for _ in 0..5 {
            if let Some(cluster) = Self::try_start(nodes).await {
                return cluster;
            }
        }
        panic!("no free ports in five tries");
    }

    /// Starts a cluster on free ports. Returns `None` if another process took one of them first.
    async fn try_start(nodes: u16) -> Option<Self> {
        let api = free_ports(nodes);
        let peer = free_ports(nodes);
        let count = nodes.to_string();
        let api_port = api.to_string();
        let peer_port = peer.to_string();
        let ports = ["--api-port", &api_port, "--peer-port", &peer_port];
        let few = ["dev", "--nodes", &count, "--log", "error"];
        let mut command = roster(&[few.as_slice(), &ports].concat(), "");
        let mut process = command.stderr(Stdio::null()).spawn().expect("it starts");
        let lines = BufReader::new(process.stdout.take().expect("its output")).lines();
        let nodes = (api..api + nodes).map(|port| format!("127.0.0.1:{port}")).collect();
        let pids = Vec::new();
        let welcome = Vec::new();
        let mut cluster = Self { process, lines, nodes, pids, welcome };
        within("a ready cluster", cluster.read_welcome()).await.then_some(cluster)
    }

    async fn read_welcome(&mut self) -> bool {
        while let Ok(Some(line)) = self.lines.next_line().await {
            if let Some((_, pid)) = line.split_once("(pid ") {
                let pid = pid.trim_end_matches(')').parse().expect("a pid");
                self.pids.push(Pid::from_raw(pid).expect("a pid"));
            }
            let is_last = line.contains("Stop with Ctrl-C");
            self.welcome.push(line);
            if is_last {
                return true;
            }
        }
        false
    }

    pub fn endpoints(&self) -> String {
        self.nodes.join(",")
    }

    /// Kills the node with this index, counted from 0.
    pub fn kill(&self, node: usize) {
        kill_process(self.pids[node], Signal::KILL).expect("it runs");
    }

    /// Kills `roster dev` itself, and waits until its nodes have exited.
    #[cfg(target_os = "linux")]
    pub async fn kill_all_at_once(mut self) {
        use rustix::event::{PollFd, PollFlags, Timespec, poll};
        use rustix::process::{PidfdFlags, pidfd_open};

        // A pidfd becomes readable when its process has exited.
        let opened = |pid: &Pid| pidfd_open(*pid, PidfdFlags::empty()).expect("it runs");
        let nodes: Vec<_> = self.pids.iter().map(opened).collect();
        self.process.kill().await.expect("it ends");
        let ended = tokio::task::spawn_blocking(move || {
            let limit = Timespec { tv_sec: LIMIT.as_secs() as i64, tv_nsec: 0 };
            nodes.iter().all(|node| {
                let mut fds = [PollFd::new(node, PollFlags::IN)];
                poll(&mut fds, Some(&limit)).expect("a descriptor") == 1
            })
        });
        assert!(ended.await.expect("no panic"), "a node goes on");
    }

    pub async fn stop(mut self) {
        self.request_stop();
        within("its end", self.process.wait()).await.expect("a status");
    }

    fn request_stop(&self) {
        if let Some(pid) = self.process.id().and_then(|pid| Pid::from_raw(pid as i32)) {
            let _ = kill_process(pid, Signal::TERM);
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.request_stop();
    }
}

/// Returns the first of `count` consecutive free ports.
fn free_ports(count: u16) -> u16 {
    let bound = |port| std::net::TcpListener::bind(("127.0.0.1", port));
    loop {
        let first = bound(0).and_then(|it| it.local_addr()).expect("a port").port();
        if first < u16::MAX - count && (first..first + count).all(|port| bound(port).is_ok()) {
            return first;
        }
    }
}
