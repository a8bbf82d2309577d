//! `roster dev`: runs a local cluster for trying out Roster. Each node is a separate `roster serve`
//! process, so that individual nodes can be killed.

mod agent;
mod ports;

use std::ffi::OsString;
use std::fs::{DirEntry, File};
use std::io::{self, IsTerminal};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use futures::future::join_all;
pub use ports::free_ports;
use roster_client::{Call, Error, Token};
use roster_logging::LogFormat;
use roster_registry::names::NodeId;
use roster_registry::quota::Quotas;
use roster_wire::cluster::NodeView;
use rustix::process::{Signal, geteuid, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::Child;
use tokio::time::{Duration, Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::commands::cert;
use crate::commands::token::{new_token, sha256, token_body};
use crate::connect::connection::{Connection, url};
use crate::connect::nodes::client_without_retries;
use crate::dev::agent::DevAgent;
use crate::dev::ports::Ports;
use crate::files::{self, PRIVATE};
use crate::show::output::{CommandError, note, start_logging, write_line};
use crate::supervise::child_guard::{kill_and_wait, killed_with_parent};
use crate::supervise::shutdown;

/// Default API port of node 1. Each further node uses the next higher port.
const API_PORT: u16 = 7401;

/// Default distance between a node's API port and its peer port, which carries traffic between
/// nodes. `--peer-port` overrides it.
const TO_PEER_PORT: u16 = 100;

const NODES_MAX: u16 = 9;

/// Prefix of the names of temporary data directories.
const TEMPORARY: &str = "roster-dev-";

/// Name of the lock file in a temporary data directory. `roster dev` holds a lock on this file as
/// long as it uses the directory.
const LOCK: &str = "lock";

/// Names of the certificate directory and the token file in the data directory of a `--secure`
/// cluster.
const CERTS: &str = "certs";
const TOKEN_FILE: &str = "token";

/// Exit code used when a second stop signal, such as Ctrl-C, interrupts the cleanup.
pub(crate) const INTERRUPTED: u8 = 130;

/// Timeout for a new cluster to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for a node to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// The warning that a node logs at startup if it was built without optimizations.
pub const DEBUG_BUILD_WARNING: &str = "this is an unoptimized debug build, which is much \
    slower than a release build; for production and benchmarks, use `cargo build --release`";
/// The log target of [`DEBUG_BUILD_WARNING`].
pub const DEBUG_BUILD_TARGET: &str = "roster::debug_build";

/// ANSI colour codes that tell the nodes' log lines apart, indexed by node.
const COLOURS: [u8; 6] = [36, 33, 35, 32, 34, 31];

#[derive(Debug, clap::Args)]
pub struct Dev {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=NODES_MAX as i64))]
    nodes: u16,
    /// Require TLS and an access token. The certificates and the token are created for you, and
    /// instructions for using them are printed
    #[arg(long)]
    secure: bool,
    /// Do not start a Roster agent. Without the agent, DNS and the Consul agent API are unavailable
    #[arg(long)]
    no_agent: bool,
    /// Directory for the nodes' data [default: a temporary directory that is deleted on exit]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Log level or filter for the nodes and the agent, such as warn or roster_agent=debug
    #[arg(long, env = "ROSTER_LOG", default_value = "info", value_name = "FILTER")]
    log: String,
    /// HTTP API port for node 1. Each further node uses the next higher port. Use 0 to pick free
    /// ports
    #[arg(long, default_value_t = API_PORT, value_name = "PORT")]
    api_port: u16,
    /// Port that node 1 uses for traffic between nodes. Each further node uses the next higher
    /// port. Use 0 to pick free ports [default: --api-port plus 100, or 0 with --api-port 0]
    #[arg(long, value_name = "PORT")]
    peer_port: Option<u16>,
}

/// Runs until Ctrl-C, or until all nodes have exited.
pub async fn run(dev: Dev) -> Result<(), CommandError> {
    start_logging(&dev.log, LogFormat::Text)?;
    let signals = shutdown::on_signals().map_err(|e| format!("cannot listen for signals: {e}"))?;
    let mut cluster = LocalCluster::launch(dev)?;
    let ready = tokio::select! {
        ready = cluster.wait_ready() => ready.map(|()| true),
        () = signals.stop.cancelled() => Ok(false),
    };
    let ready = match ready {
        Ok(true) if cluster.dev.secure => cluster.create_token().await.map(|()| true),
        ready => ready,
    };
    let result = match ready {
        Ok(true) => {
            let agent = if cluster.dev.no_agent {
                None
            } else {
                let started = cluster.start_agent().await;
                started.inspect_err(|why| note(&format!("cannot start the agent: {why}"))).ok()
            };
            print_welcome(&cluster, agent.as_ref());
            let result = tokio::select! {
                () = signals.stop.cancelled() => Ok(()),
                () = wait_for_all_exits(&mut cluster.nodes) => {
                    Err(CommandError::Failed("all nodes have exited".into()))
                }
            };
            if let Some(agent) = agent {
                signals.force.run_until_cancelled(agent.stop()).await;
            }
            result
        }
        Ok(false) => Ok(()),
        Err(end) => Err(end),
    };
    let was_graceful = cluster.stop(&signals.force).await;
    match (result, was_graceful) {
        (Ok(()), false) => Err(CommandError::Code(INTERRUPTED)),
        (result, _) => result,
    }
}

/// A cluster of node processes on this machine. Dropping this value kills the nodes. Use
/// [`LocalCluster::stop`] to stop them gracefully.
pub struct LocalCluster {
    dev: Dev,
    nodes: Vec<DevNode>,
    dir: Directory,
}

impl LocalCluster {
    /// Starts a temporary cluster on free ports, for use by another command such as `roster demo`,
    /// and waits until the cluster is ready. The nodes log only errors.
    pub async fn start() -> Result<Self, CommandError> {
        const NODES: u16 = 3;
        let log = "error".into();
        let dev = Dev {
            nodes: NODES,
            secure: false,
            no_agent: true,
            data_dir: None,
            log,
            api_port: 0,
            peer_port: None,
        };
        let mut cluster = Self::launch(dev)?;
        cluster.wait_ready().await?;
        Ok(cluster)
    }

    /// Starts the nodes without waiting until they are ready.
    fn launch(mut dev: Dev) -> Result<Self, CommandError> {
        let peer = dev.peer_port.unwrap_or(match dev.api_port {
            0 => 0,
            api => api.saturating_add(TO_PEER_PORT),
        });
        let requested = Ports { api: dev.api_port, peer };
        if let Some(dir) = dev.data_dir.as_deref().filter(|dir| has_cluster(dir)) {
            requested.require_fixed(dir)?;
        }
        let ports = Ports::choose(requested, dev.nodes)?;
        dev.api_port = ports.api;
        let dir = Directory::new(dev.data_dir.as_deref())?;
        let mut cluster = Self { dev, nodes: Vec::new(), dir };
        if cluster.dev.secure {
            cluster.create_certificates()?;
        }
        for id in 1..=cluster.dev.nodes {
            let node = start_node(&cluster.dev, id, ports.peer, cluster.dir.path())?;
            cluster.nodes.push(node);
        }
        Ok(cluster)
    }

    async fn wait_ready(&mut self) -> Result<(), CommandError> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let is_ready = self.is_ready().await;
            // Look for exited nodes after the readiness check, not before. If a node has exited,
            // the "ready" response may have come from another process on its port.
            for node in &mut self.nodes {
                if let Ok(Some(status)) = node.process.try_wait() {
                    let why = format!("node {} exited ({status}); see its log above", node.id);
                    return Err(CommandError::Failed(why));
                }
            }
            if is_ready {
                return Ok(());
            }
            if Instant::now() > deadline {
                let why = "the cluster did not become ready in time; see the logs above";
                return Err(CommandError::TimedOut(why.into()));
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn is_ready(&self) -> bool {
        for (index, node) in self.nodes.iter().enumerate() {
            let dir = node_dir(self.dir.path(), node.id);
            // The readiness check asks the node for its id. With `--secure`, that request needs a
            // token, which may not exist yet, so use the admin socket, which needs none.
            let connection = if self.dev.secure {
                admin_socket(&dir)
            } else {
                Connection::open(address(&self.dev, index))
            };
            if !is_ready(&connection, &dir).await {
                return false;
            }
        }
        true
    }

    /// Creates a TLS certificate for each node that does not have one yet.
    fn create_certificates(&self) -> Result<(), CommandError> {
        let certs = self.dir.path().join(CERTS);
        let ids = (1..=self.dev.nodes).filter(|id| !certs.join(id.to_string()).exists());
        let nodes =
            ids.map(|id| format!("{id}=127.0.0.1").parse()).collect::<Result<Vec<_>, _>>()?;
        cert::create(&certs, &nodes, false).map(drop)
    }

    /// Creates the cluster's admin token, unless a token file from an earlier run exists.
    async fn create_token(&self) -> Result<(), CommandError> {
        let file = self.dir.path().join(TOKEN_FILE);
        if file.exists() {
            return Ok(());
        }
        let name = "dev".parse().map_err(|e| format!("{e}"))?;
        let token = new_token(&name)?;
        let mut body = token_body(&["admin *".into()], Quotas::new(), None);
        body.sha256 = Some(sha256(&token).into());
        let call = Call::put("/v1/tokens/dev".into()).json(&body)?;
        admin_socket(&node_dir(self.dir.path(), 1_u16.into())).client()?.send(call).await?;
        Ok(files::write(&file, PRIVATE, &format!("{token}\n"), false)?)
    }

    /// Starts the local agent. If the cluster uses the default API port, the agent tries to listen
    /// on its own default ports. Otherwise, the agent picks free ports.
    async fn start_agent(&self) -> Result<DevAgent, Box<dyn std::error::Error>> {
        let mut connection = self.connection();
        if self.dev.secure {
            connection.ca_file = Some(self.dir.path().join(CERTS).join("ca.crt"));
            connection.token = Some(Token::File(self.dir.path().join(TOKEN_FILE)));
        }
        let has_usual_ports = self.dev.api_port == API_PORT;
        Ok(DevAgent::start(connection.client()?, self.dev.secure, has_usual_ports).await?)
    }

    /// Returns connection settings that contain the addresses of all nodes.
    pub fn connection(&self) -> Connection {
        let all = (0..self.nodes.len()).map(|index| address(&self.dev, index));
        Connection::open(all.collect::<Vec<_>>().join(","))
    }

    /// Stops all nodes and deletes the temporary directory. Kills nodes that do not stop in time.
    /// If `force` is cancelled, kills all nodes immediately and returns false.
    pub async fn stop(mut self, force: &CancellationToken) -> bool {
        let was_graceful = tokio::select! {
            () = stop_all(&mut self.nodes) => true,
            () = force.cancelled() => false,
        };
        if !was_graceful {
            kill_all(&mut self.nodes).await;
            let remains = self.dir.describe_cleanup();
            note(&format!("received a second signal, so the nodes were killed; {remains}"));
        }
        was_graceful
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        kill_and_wait(self.nodes.iter_mut().map(|node| &mut node.process));
    }
}

/// The directory for the nodes' data.
enum Directory {
    Persistent(PathBuf),
    /// A directory that is deleted on drop, and its lock file. The lock tells other `roster dev`
    /// processes that the directory is still in use.
    Temporary(TempDir, #[expect(dead_code, reason = "holds the lock")] File),
}

impl Directory {
    fn new(data_dir: Option<&Path>) -> Result<Self, String> {
        match data_dir {
            Some(path) => std::fs::create_dir_all(path)
                .map(|()| Self::Persistent(path.to_owned()))
                .map_err(|e| format!("--data-dir {}: {e}", path.display())),
            None => {
                delete_abandoned(&std::env::temp_dir());
                Self::temporary().map_err(|e| format!("cannot create a temporary directory: {e}"))
            }
        }
    }

    fn temporary() -> io::Result<Self> {
        let dir = tempfile::Builder::new().prefix(TEMPORARY).tempdir()?;
        // Lock the file under a temporary name, then rename it. If an unlocked file had the final
        // name, `delete_abandoned` in another process could delete the directory.
        let new = dir.path().join("new-lock");
        let named = dir.path().join(LOCK);
        let lock = File::create(&new)?;
        lock.lock()?;
        std::fs::rename(new, named)?;
        Ok(Self::Temporary(dir, lock))
    }

    fn path(&self) -> &Path {
        match self {
            Self::Persistent(path) => path,
            Self::Temporary(dir, _) => dir.path(),
        }
    }

    /// Returns a message that tells the user whether the nodes' data is kept or deleted on exit.
    fn describe_cleanup(&self) -> String {
        match self {
            Self::Persistent(path) => format!("their data is kept in {}", path.display()),
            Self::Temporary(..) => "the nodes' temporary data will be deleted".into(),
        }
    }
}

impl std::fmt::Display for Directory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Persistent(path) => path.display().fmt(f),
            Self::Temporary(dir, _) => write!(f, "{} (temporary)", dir.path().display()),
        }
    }
}

/// Deletes the temporary data directories left behind by `roster dev` processes that were killed.
fn delete_abandoned(temporary: &Path) {
    let entries = std::fs::read_dir(temporary).into_iter().flatten().flatten();
    let is_own = |entry: &DirEntry| {
        let name = entry.file_name();
        // Other users can write to the system's temporary directory too. Skip their directories,
        // and skip symlinks, which could point to this user's files.
        name.to_string_lossy().starts_with(TEMPORARY)
            && entry.metadata().is_ok_and(|it| it.is_dir() && it.uid() == geteuid().as_raw())
    };
    for entry in entries.filter(is_own) {
        let lock = File::open(entry.path().join(LOCK));
        if lock.is_ok_and(|lock| lock.try_lock().is_ok()) {
            // Ignore errors: deleting can fail if a killed node is still exiting and writes a file.
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

/// The part of a node's `identity.json` that identifies the node and its cluster.
#[derive(serde::Deserialize)]
struct Identity {
    node_id: NodeId,
    /// The cluster that the node belongs to, or `None` if the node is not part of a cluster yet.
    cluster: Option<ClusterIdentity>,
}

#[derive(serde::Deserialize)]
struct ClusterIdentity {
    id: String,
}

impl Identity {
    /// Reads `identity.json` from a node's data directory. Returns `None` if the file is missing or
    /// unreadable.
    fn read(dir: &Path) -> Option<Self> {
        let json = std::fs::read(dir.join("identity.json")).ok()?;
        serde_json::from_slice(&json).ok()
    }
}

/// Returns true if the nodes whose data is in `dir` have already formed a cluster. If so, they have
/// stored each other's addresses.
fn has_cluster(dir: &Path) -> bool {
    Identity::read(&node_dir(dir, 1)).is_some_and(|node| node.cluster.is_some())
}

struct DevNode {
    id: NodeId,
    process: Child,
    /// The shell command line that starts this node.
    command: String,
}

fn start_node(dev: &Dev, id: u16, peer_port: u16, dir: &Path) -> Result<DevNode, String> {
    let binary =
        std::env::current_exe().map_err(|e| format!("cannot find the roster binary: {e}"))?;
    let list: Vec<_> =
        (1..=dev.nodes).map(|n| format!("{n}=127.0.0.1:{}", peer_port + n - 1)).collect();
    let listen = format!("127.0.0.1:{}", dev.api_port + id - 1);
    let peer_listen = format!("127.0.0.1:{}", peer_port + id - 1);
    let mut command: Vec<OsString> = vec![binary.into(), "serve".into()];
    for (flag, value) in [
        ("--node-id", id.to_string()),
        ("--listen", listen),
        ("--peer-listen", peer_listen),
        ("--cluster", list.join(",")),
        // Silence each node's debug build warning, because the welcome message already includes it.
        ("--log", format!("{},{DEBUG_BUILD_TARGET}=off", dev.log)),
    ] {
        command.extend([flag.into(), value.into()]);
    }
    command.extend(["--data-dir".into(), node_dir(dir, id.into()).into()]);
    if dev.secure {
        command.extend(["--certs".into(), dir.join(CERTS).join(id.to_string()).into()]);
    }
    // The kernel kills the nodes when this process dies. Otherwise they would keep
    // their ports in use.
    let mut process = killed_with_parent(&command)
        .map_err(|e| format!("cannot find the roster binary: {e}"))?
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        // Ctrl-C signals the whole foreground process group. Give each node its own group, so that
        // only `roster dev` decides when and how the nodes stop.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| format!("cannot start node {id}: {e}"))?;
    if let (Some(out), Some(err)) = (process.stdout.take(), process.stderr.take()) {
        tokio::spawn(forward_logs(id, out));
        tokio::spawn(forward_logs(id, err));
    }
    let words: Vec<_> = command.iter().map(|word| shell_word(&word.to_string_lossy())).collect();
    Ok(DevNode { id: id.into(), process, command: words.join(" ") })
}

/// Copies a node's log lines to standard error, prefixed with the node's id. The prefix is coloured
/// on a terminal.
async fn forward_logs(id: u16, stream: impl AsyncRead + Unpin) {
    let mut lines = BufReader::new(stream).lines();
    let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let coloured = io::stderr().is_terminal() && !no_color;
    while let Ok(Some(line)) = lines.next_line().await {
        if coloured {
            let colour = COLOURS[usize::from(id - 1) % COLOURS.len()];
            roster_logging::write_line(&format!("\x1b[{colour}mnode {id} |\x1b[0m {line}"));
        } else {
            roster_logging::write_line(&format!("node {id} | {line}"));
        }
    }
}

fn node_dir(dir: &Path, id: NodeId) -> PathBuf {
    dir.join(format!("node-{id}"))
}

/// Returns the API address of a node, with `https://` if the cluster is secured.
fn address(dev: &Dev, index: usize) -> String {
    let scheme = if dev.secure { "https://" } else { "" };
    format!("{scheme}127.0.0.1:{}", usize::from(dev.api_port) + index)
}

/// Returns a connection to the admin socket in a node's data directory.
fn admin_socket(dir: &Path) -> Connection {
    Connection::to_socket(&dir.join("admin.sock"))
}

/// Returns true if the node at `connection` is ready and is the expected node. A node from another
/// cluster could be listening at the same address, so the node's identity is compared with the one
/// stored in `dir`.
async fn is_ready(connection: &Connection, dir: &Path) -> bool {
    let request = async {
        let client = client_without_retries(connection)?;
        client.send(Call::get("/readyz".into())).await?;
        client.send(Call::get("/v1/node".into())).await?.json::<NodeView>()
    };
    let (Ok::<_, Error>(response), Some(identity)) = (request.await, Identity::read(dir)) else {
        return false;
    };
    let cluster = identity.cluster.map(|cluster| cluster.id);
    response.id == identity.node_id.to_string()
        && cluster.is_some()
        && response.cluster_id == cluster
}

fn print_welcome(LocalCluster { dev, nodes, dir }: &LocalCluster, agent: Option<&DevAgent>) {
    let addresses: Vec<_> = (0..nodes.len()).map(|index| address(dev, index)).collect();
    let first = url(&addresses[0]);
    let last = url(&addresses[nodes.len() - 1]);
    let endpoints = addresses.join(",");
    let binary = invocation(std::env::var_os("CARGO").is_some());
    // Add `--endpoint` to the example commands printed below, since a stored login or
    // ROSTER_ENDPOINT could point to another cluster. With `--secure`, the printed `export` line
    // sets the addresses instead.
    let at = if dev.secure { "".into() } else { format!(" --endpoint {endpoints}") };
    let mut text = String::new();
    if cfg!(debug_assertions) {
        text += &format!("Note: {DEBUG_BUILD_WARNING}\n");
    }
    text += "\nRoster is ready.\n\n";
    let mut curl = "curl";
    if dev.secure {
        // Other terminals may have another working directory.
        let dir = std::path::absolute(dir.path()).unwrap_or_else(|_| dir.path().into());
        let path = |name: &str| shell_word(&dir.join(name).display().to_string());
        let ca = path(&format!("{CERTS}/ca.crt"));
        let token = path(TOKEN_FILE);
        text += &format!(
            "It requires TLS and a token. Paste this line into each terminal that should use it:\n\n  \
             export ROSTER_ENDPOINT={endpoints} ROSTER_CA_FILE={ca} ROSTER_TOKEN_FILE={token}\n\n"
        );
        curl = "curl --cacert \"$ROSTER_CA_FILE\" -H \"authorization: Bearer $(cat \"$ROSTER_TOKEN_FILE\")\"";
    }
    text += &format!(
        "  Dashboard  {first}/ui/\n\n\
         To see live activity on the dashboard, run this in a second terminal:\n\n  \
         {binary} demo{at}\n\n\
         To watch the changes in a terminal, run this in a third one:\n\n  \
         {binary} watch{at}\n\n"
    );
    for (node, address) in nodes.iter().zip(&addresses) {
        let pid = node.process.id().unwrap_or_default();
        text += &format!("  node {}  {}   (pid {pid})\n", node.id, url(address));
    }
    text.extend(agent.map(DevAgent::ports_text));
    let dig = agent.map(DevAgent::dig_text).unwrap_or_default();
    text += &format!(
        "\nRegister an instance on one node and read it from another:\n\n  \
         {curl} -X PUT {first}/v1/apps/pay/instances/a \
         -d '{{\"ip\":\"10.0.0.1\",\"port\":8080,\"ttl\":\"30s\"}}'\n  \
         {curl} {last}/v1/apps/pay/instances\n{dig}\n\
         Data: {dir}. Stop with Ctrl-C.\n"
    );
    // Keep the cluster running even if standard output is closed.
    let _ = write_line(&text);
}

/// Returns the shell command with which the user can run `roster` in another terminal. This is a
/// `cargo run` command if this process was started by Cargo, and the path of the binary otherwise.
fn invocation(by_cargo: bool) -> String {
    let binary = std::env::current_exe().ok();
    let binary = binary.as_deref().unwrap_or_else(|| Path::new("roster"));
    let is_release = binary.parent().is_some_and(|dir| dir.ends_with("release"));
    match (by_cargo, is_release) {
        (true, true) => "cargo run --release --".into(),
        (true, false) => "cargo run --".into(),
        (false, _) => shell_word(&binary.display().to_string()),
    }
}

/// Quotes a word for the shell if necessary.
fn shell_word(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:@%,=".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        text.into()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Waits until all nodes have exited, and reports each exit.
async fn wait_for_all_exits(nodes: &mut [DevNode]) {
    let ends = nodes.iter_mut().map(async |node| {
        if let Ok(status) = node.process.wait().await {
            let DevNode { id, command, .. } = node;
            note(&format!("node {id} exited: {status}; start it again with: {command}"));
        }
    });
    join_all(ends).await;
}

/// Stops all nodes, and kills those that do not stop in time.
async fn stop_all(nodes: &mut [DevNode]) {
    for node in &*nodes {
        let pid = node.process.id().and_then(|pid| rustix::process::Pid::from_raw(pid as i32));
        if let Some(Err(e)) = pid.map(|pid| kill_process(pid, Signal::TERM)) {
            note(&format!("node {}: {e}", node.id));
        }
    }
    for node in nodes {
        if timeout(STOP_TIMEOUT, node.process.wait()).await.is_err() {
            note(&format!("node {} did not stop in time; killing it", node.id));
            if let Err(e) = node.process.kill().await {
                note(&format!("node {}: {e}", node.id));
            }
        }
    }
}

/// Kills all nodes and waits until they have exited, so that nothing writes to the data directory
/// afterwards.
async fn kill_all(nodes: &mut [DevNode]) {
    for node in nodes {
        if let Err(e) = node.process.kill().await {
            note(&format!("node {}: {e}", node.id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_printed_commands_can_be_pasted_into_a_shell() {
        assert_eq!(shell_word("/opt/roster-1.0/roster"), "/opt/roster-1.0/roster");
        assert_eq!(shell_word("/home/a b/it's"), r"'/home/a b/it'\''s'");
        assert_eq!(invocation(true), "cargo run --", "this test does not run in a release build");
        let binary = std::env::current_exe().expect("a path").display().to_string();
        assert_eq!(invocation(false), shell_word(&binary));
    }
}
