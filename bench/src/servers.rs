//! Starts, kills and restarts three server processes on this machine, and deletes their data at the
//! end.
//!
//! The servers are killed when [`Servers`] is dropped. If this process dies first, the kernel kills
//! them. The kernel also does so when the thread that started them ends, so they must be started
//! from the main thread.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use roster_cli::child_guard::kill_and_wait;
use roster_cli::connection::Connection as ClusterConnection;
use roster_cli::dev::free_ports;
use roster_client::Token;
use roster_wire::cluster::{NodeView, Role};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use crate::connection::{Endpoint, Request};

/// Nodes per cluster.
pub const NODES: usize = 3;

/// Maximum time until all servers are ready, including loading a million instances.
const READY_TIMEOUT: Duration = Duration::from_secs(180);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Number of lines from the end of a server's log that are shown when the server fails.
const LINES_SHOWN: usize = 5;

/// The settings of the suites that start their own nodes.
#[derive(Debug, clap::Args)]
#[group(id = "servers")]
pub struct Options {
    /// Measure this `roster` binary [default: the one beside this program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Folder for the nodes' temporary data [default: the system's temporary folder]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

impl Options {
    /// Returns the binary that the nodes run.
    pub fn program(&self) -> Result<PathBuf, String> {
        let program = match &self.program {
            Some(program) => program.clone(),
            None => std::env::current_exe().map_err(|e| e.to_string())?.with_file_name("roster"),
        };
        program.canonicalize().map_err(|e| {
            format!(
                "cannot find {}: {e}; build it with `cargo build --release --workspace`, or name \
                 another with --program",
                program.display()
            )
        })
    }

    pub fn folder(&self) -> Result<PathBuf, String> {
        let folder = self.data_dir.clone().unwrap_or_else(std::env::temp_dir);
        if !folder.is_dir() {
            return Err(format!("--data-dir {}: no such directory", folder.display()));
        }
        Ok(folder)
    }
}

/// How a cluster is secured, and what its clients send.
#[derive(Clone, Copy, PartialEq)]
pub enum Security {
    /// No certificates, no tokens.
    Open,
    /// The nodes have certificates, but also serve clients without TLS and without a token, as
    /// while a cluster is being secured. The clients use no TLS.
    InTransition { with_token: bool },
    /// Everything uses TLS, and clients need a token.
    Secured,
}

pub struct Servers {
    /// The API of each node.
    pub nodes: Vec<Endpoint>,
    program: PathBuf,
    security: Security,
    /// The API port of the first node. Those of the other nodes follow, then the peer ports.
    first_port: u16,
    /// The current process of each node; `None` while it is not running.
    processes: Vec<Option<Child>>,
    /// Deleted on drop, after the processes have ended.
    folder: TempDir,
}

impl Servers {
    /// Starts a new cluster with default settings, and waits until all nodes are ready. Its data
    /// goes into a temporary folder inside `under`.
    pub async fn start(program: &Path, under: &Path, security: Security) -> Result<Self, String> {
        let folder =
            tempfile::Builder::new().prefix("roster-bench-").tempdir_in(under).map_err(|e| {
                format!("cannot make a temporary folder under {}: {e}", under.display())
            })?;
        let first_port = free_ports(2 * NODES as u16)?;
        let processes = (0..NODES).map(|_| None).collect();
        let (nodes, program) = (Vec::new(), program.to_owned());
        let mut servers = Self { nodes, program, security, first_port, processes, folder };
        if security != Security::Open {
            let hosts = ["1=127.0.0.1", "2=127.0.0.1", "3=127.0.0.1"];
            output_of(servers.roster().args(["cert", "create"]).arg(servers.certs()).args(hosts))
                .await?;
        }
        servers.nodes = servers.endpoints(None)?;
        servers.ensure_up().await?;
        if matches!(security, Security::Secured | Security::InTransition { with_token: true }) {
            let mut command = servers.roster();
            command.args(["token", "create", "bench", "--grant", "admin *"]);
            let token = output_of(command.env("ROSTER_DATA_DIR", servers.data(0))).await?;
            servers.nodes = servers.endpoints(Some(Token::Text(token)))?;
        }
        Ok(servers)
    }

    fn endpoints(&self, token: Option<Token>) -> Result<Vec<Endpoint>, String> {
        let scheme = if self.security == Security::Secured { "https" } else { "http" };
        let urls: Vec<_> = (0..NODES).map(|n| format!("{scheme}://{}", self.address(n))).collect();
        let ca_file = Some(self.certs().join("ca.crt"));
        let cluster =
            ClusterConnection { ca_file, token, ..ClusterConnection::open(urls.join(",")) };
        Endpoint::all_of(&cluster).map_err(|e| e.to_string())
    }

    fn address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.first_port + node as u16)
    }

    /// Returns the temporary folder, which has the nodes' data folders and logs.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    fn data(&self, node: usize) -> PathBuf {
        self.folder().join(format!("node-{}", node + 1))
    }

    fn certs(&self) -> PathBuf {
        self.folder().join("certs")
    }

    /// Returns a `roster` command that has no settings of this user, and ends with this process.
    pub fn roster(&self) -> Command {
        self.command(&self.program)
    }

    /// Like [`Self::roster`], for any program.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["run-for", &std::process::id().to_string(), "--"]).arg(program);
        let variables = std::env::vars_os().map(|(name, _)| name);
        for name in variables.filter(|name| name.as_encoded_bytes().starts_with(b"ROSTER_")) {
            command.env_remove(name);
        }
        command.env("XDG_CONFIG_HOME", self.folder()).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Returns the command that runs a node.
    fn serve(&self, node: usize) -> Command {
        let peer = |node| self.address(NODES + node);
        let list: Vec<_> = (0..NODES).map(|node| format!("{}={}", node + 1, peer(node))).collect();
        let mut command = self.roster();
        command.arg("serve").arg("--data-dir").arg(self.data(node));
        for (flag, value) in [
            ("--node-id", (node + 1).to_string()),
            ("--listen", self.address(node)),
            ("--peer-listen", peer(node)),
            ("--cluster", list.join(",")),
        ] {
            command.args([flag, &value]);
        }
        if self.security != Security::Open {
            command.arg("--certs").arg(self.certs().join((node + 1).to_string()));
        }
        if matches!(self.security, Security::InTransition { .. }) {
            command.arg("--allow-unauthenticated");
        }
        command
    }

    /// Starts all nodes that are not running, and waits until all are ready.
    pub async fn ensure_up(&mut self) -> Result<(), String> {
        for node in 0..NODES {
            if self.has_ended(node) {
                self.start_node(node, &[])?;
            }
        }
        let deadline = Instant::now() + READY_TIMEOUT;
        for node in 0..NODES {
            while !self.is_ready(node).await {
                if self.has_ended(node) {
                    return Err(self.failure(node, "has ended"));
                }
                if Instant::now() > deadline {
                    return Err(self.failure(node, "is not ready"));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    pub async fn is_ready(&self, node: usize) -> bool {
        self.nodes[node].send(Request::get("/readyz")).await.is_ok()
    }

    fn has_ended(&mut self, node: usize) -> bool {
        match &mut self.processes[node] {
            Some(process) => !matches!(process.try_wait(), Ok(None)),
            None => true,
        }
    }

    /// Starts a node with the extra arguments in `more`. Does not wait until it is ready.
    pub fn start_node(&mut self, node: usize, more: &[&OsStr]) -> Result<(), String> {
        let error_text = |e: io::Error| format!("cannot start node {}: {e}", node + 1);
        let log = self.log(node);
        let log = File::options().create(true).append(true).open(log).map_err(error_text)?;
        let mut command = self.serve(node);
        command.args(more).stdout(log.try_clone().map_err(error_text)?).stderr(log);
        // Ctrl-C sends a signal to this program's whole process group. Each server gets its own
        // group, so that it does not receive that signal and this program decides when it ends.
        let process = command.process_group(0).spawn().map_err(error_text)?;
        self.processes[node] = Some(process);
        Ok(())
    }

    /// Kills a node with SIGKILL and waits until its process has ended.
    pub async fn kill(&mut self, node: usize) -> Result<(), String> {
        let Some(mut process) = self.processes[node].take() else { return Ok(()) };
        process.kill().await.map_err(|e| format!("cannot kill node {}: {e}", node + 1))
    }

    /// Kills a node and deletes its data.
    pub async fn wipe(&mut self, node: usize) -> Result<(), String> {
        self.kill(node).await?;
        let data = self.data(node);
        fs::remove_dir_all(&data).map_err(|e| format!("cannot delete {}: {e}", data.display()))
    }

    /// Returns the node that is the leader.
    pub async fn leader(&self) -> Result<usize, String> {
        for node in 0..NODES {
            let status: NodeView = self.nodes[node].send(Request::get("/v1/node")).await?.json()?;
            if status.role == Role::Leader {
                return Ok(node);
            }
        }
        Err("there is no leader".into())
    }

    /// Returns the CPU time of all running nodes, as counted by the kernel.
    pub fn cpu_seconds(&self) -> f64 {
        self.running().map(|pid| cpu_seconds(pid).unwrap_or(0.0)).sum()
    }

    /// Returns the resident memory of each node in bytes; 0 for nodes that are not running.
    pub fn memory(&self) -> Vec<u64> {
        let of = |process: &Option<Child>| process.as_ref().and_then(Child::id).and_then(memory);
        self.processes.iter().map(|process| of(process).unwrap_or(0)).collect()
    }

    fn running(&self) -> impl Iterator<Item = u32> {
        self.processes.iter().flatten().filter_map(Child::id)
    }

    fn log(&self, node: usize) -> PathBuf {
        self.folder.path().join(format!("node-{}.log", node + 1))
    }

    fn failure(&self, node: usize, what: &str) -> String {
        let log = fs::read_to_string(self.log(node)).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let last = &lines[lines.len().saturating_sub(LINES_SHOWN)..];
        format!("node {} {what}; last lines of its log:\n{}", node + 1, last.join("\n"))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        kill_and_wait(self.processes.iter_mut().flatten());
    }
}

/// Runs a command that must succeed, and returns the first line that it prints.
pub async fn output_of(command: &mut Command) -> Result<String, String> {
    let output = command.output().await.map_err(|e| format!("cannot run `roster`: {e}"))?;
    if !output.status.success() {
        return Err(format!("`roster` failed: {}", String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
}

/// Returns the user and system time of a process.
pub fn cpu_seconds(pid: u32) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The program's name is in parentheses and may contain anything. utime and stime are the 12th
    // and 13th fields after it.
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks: Vec<u64> =
        fields.split_whitespace().skip(11).take(2).filter_map(|field| field.parse().ok()).collect();
    Some(ticks.iter().sum::<u64>() as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Returns the resident memory of a process in bytes.
pub fn memory(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}
