//! Starts test clusters as processes on this machine. Nodes are stopped, killed and paused by their
//! pid, so that a signal cannot hit other processes.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use roster_wire::cluster::{NodeView, Role};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use rustls::RootCertStore;
use serde_json::json;
use tempfile::TempDir;

use crate::client::{Client, Credentials, tls_config};
use crate::faults::{slow_syncs, stall_file, stalls};
use crate::network::{self, Network};
use crate::ports;
use crate::wait::until;

/// Time limit for a cluster to become ready, on a busy machine with a debug build.
pub const READY_WITHIN: Duration = Duration::from_secs(60);

/// Time limit for a node to exit after SIGTERM.
const STOPS_WITHIN: Duration = Duration::from_secs(15);

/// Number of log lines per node shown when a test fails.
const LINES_SHOWN: usize = 40;

/// The admin token that [`Cluster::create_token`] creates. `TOKEN_SHA256` is its hash.
pub const TOKEN: &str = "rst_ops_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
const TOKEN_SHA256: &str = "92836b13d3175b4ca5d263ddea55e475aa9c355b16a1ecdf3852441617087994";

/// Maximum number of attempts to start a cluster. Each attempt picks new ports, because another
/// process can take a free port before the node binds it.
const START_TRIES: usize = 5;

/// Settings of a cluster to start.
#[derive(Clone, Debug)]
pub struct Plan {
    binary: PathBuf,
    nodes: u64,
    settings: Vec<String>,
    own_settings: BTreeMap<u64, Vec<String>>,
    data_under: BTreeMap<u64, PathBuf>,
    slow_syncs: Option<Duration>,
    may_stall: bool,
    round_trip: Option<Duration>,
}

impl Plan {
    /// Plans three nodes with the default settings.
    pub fn new(binary: impl Into<PathBuf>) -> Self {
        Self {
            binary: binary.into(),
            nodes: 3,
            settings: Vec::new(),
            own_settings: BTreeMap::new(),
            data_under: BTreeMap::new(),
            slow_syncs: None,
            may_stall: false,
            round_trip: None,
        }
    }

    #[must_use]
    pub fn nodes(mut self, count: u64) -> Self {
        self.nodes = count;
        self
    }

    #[must_use]
    pub fn set(mut self, flag: &str, value: impl ToString) -> Self {
        self.settings.extend([flag.to_owned(), value.to_string()]);
        self
    }

    #[must_use]
    pub fn set_at(mut self, node: u64, flag: &str, value: impl ToString) -> Self {
        let own = self.own_settings.entry(node).or_default();
        own.extend([flag.to_owned(), value.to_string()]);
        self
    }

    /// Makes nodes write a snapshot after every `entries` log entries. They keep a fifth as many in
    /// the log.
    #[must_use]
    pub fn snapshot_every(self, entries: u64) -> Self {
        self.set("--snapshot-every", entries)
    }

    /// Places the data directory of a node under `path`.
    #[must_use]
    pub fn data_under(mut self, node: u64, path: &Path) -> Self {
        self.data_under.insert(node, path.to_owned());
        self
    }

    /// Prepares the nodes for [`Cluster::stall_clients`].
    #[must_use]
    pub fn may_stall(mut self) -> Self {
        self.may_stall = true;
        self
    }

    /// Delays every fsync of the nodes by this duration, to simulate a slow disk.
    #[must_use]
    pub fn slow_syncs(mut self, by: Duration) -> Self {
        self.slow_syncs = Some(by);
        self
    }

    /// Puts a [`Network`] with this round-trip time between the nodes.
    #[must_use]
    pub fn apart(mut self, round_trip: Duration) -> Self {
        self.round_trip = Some(round_trip);
        self
    }

    /// Creates folders and picks addresses, but starts no node.
    pub fn prepare(self) -> Cluster {
        let folder = TempDir::with_prefix("roster-test-").expect("a folder");
        let count = self.nodes as usize;
        let addresses = ports::free(ports::own_host(), count * 2);
        let network = self.round_trip.map(Network::new);
        let nodes = (1..=self.nodes)
            .zip(addresses.chunks(2))
            .map(|(id, pair)| Node {
                id,
                api: pair[0],
                peer: network.as_ref().map_or(pair[1], |network| network.connect(id, pair[1])),
                peer_listen: pair[1],
                data: self.data_under.get(&id).map_or(folder.path(), PathBuf::as_path).join(
                    format!(
                        "{}-node-{id}",
                        folder.path().file_name().and_then(|n| n.to_str()).unwrap_or_default()
                    ),
                ),
                joins: None,
                logs: Vec::new(),
                process: None,
            })
            .collect();
        let slowed = self.slow_syncs.map(|by| slow_syncs(folder.path(), by));
        let apart = network.as_ref().map(|_| network::preloaded(folder.path()));
        let stalling = self.may_stall.then(|| stalls(folder.path()));
        let environment = slowed.into_iter().chain(stalling).flatten().chain(apart).collect();
        Cluster { plan: self, folder, environment, nodes, network, credentials: None }
    }

    /// Starts all nodes and waits until they are ready.
    pub async fn start(self) -> Cluster {
        for _ in 0..START_TRIES {
            let mut cluster = self.clone().prepare();
            cluster.start_all();
            match cluster.wait_ready().await {
                Ok(()) => return cluster,
                Err(lost) => println!("port in use, trying others: {lost}"),
            }
        }
        panic!("no free ports in {START_TRIES} tries");
    }
}

/// Nodes with their folders and processes. Dropping it kills the processes and removes the folders.
pub struct Cluster {
    plan: Plan,
    folder: TempDir,
    environment: Vec<(&'static str, OsString)>,
    nodes: Vec<Node>,
    network: Option<Network>,
    /// Credentials of the clients; `None` if the nodes require neither TLS nor a token.
    credentials: Option<Credentials>,
}

struct Node {
    id: u64,
    api: SocketAddr,
    /// Address at which the other nodes reach this node. With a [`Network`] between the nodes, it
    /// is the address of the node's proxy. Otherwise it equals `peer_listen`.
    peer: SocketAddr,
    peer_listen: SocketAddr,
    data: PathBuf,
    /// Value of `--join`, for a node that is not on the `--cluster` list.
    joins: Option<String>,
    /// Log files, one per process started for this node.
    logs: Vec<PathBuf>,
    process: Option<Child>,
}

impl Cluster {
    pub fn ids(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    pub fn client(&self) -> Client {
        let endpoints = self.nodes.iter().map(|node| (node.id, node.api)).collect();
        Client::with(endpoints, self.credentials.clone())
    }

    /// Returns a client whose requests pass the [`Network`], as those of [`network::CLIENTS`].
    pub fn client_through_network(&self) -> Client {
        let proxy = |node: &Node| (node.id, self.network().connect(node.id, node.api));
        Client::with(self.nodes.iter().map(proxy).collect(), self.credentials.clone())
    }

    /// Makes the clients of this cluster use TLS and a token.
    pub fn use_credentials(&mut self, credentials: Credentials) {
        self.credentials = Some(credentials);
    }

    /// Creates certificates for all nodes with `roster cert create`, in a folder with this name.
    /// `more` are further arguments.
    pub fn create_certificates(&self, name: &str, more: &[&str]) -> PathBuf {
        let folder = self.folder.path().join(name);
        let hosts = self.nodes.iter().map(|node| format!("{}={}", node.id, node.api.ip()));
        let mut command = Command::new(&self.plan.binary);
        command.args(["cert", "create"]).arg(&folder).args(hosts).args(more);
        let made = command.output().expect("the binary starts");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        folder
    }

    /// Runs a `roster` command against this cluster.
    pub async fn run(&self, arguments: &[&str]) -> Output {
        let mut command = tokio::process::Command::new(&self.plan.binary);
        let command = command.args(arguments).env("ROSTER_ENDPOINT", self.endpoints(0));
        command.output().await.expect("the binary starts")
    }

    /// Creates [`TOKEN`], which has all rights. Uses the admin socket of a node.
    pub async fn create_token(&self, id: u64) {
        let socket = reqwest::Client::builder()
            .tls_backend_preconfigured(tls_config(RootCertStore::empty()))
            .unix_socket(self.node(id).data.join("admin.sock"))
            .build()
            .expect("a client");
        let body = json!({"grants": ["admin *"], "sha256": TOKEN_SHA256});
        let request = socket.put("http://localhost/v1/tokens/ops").json(&body);
        let response = request.send().await.expect("an answer");
        assert!(response.status().is_success(), "{:?}", response.text().await);
    }

    pub fn api(&self, id: u64) -> SocketAddr {
        self.node(id).api
    }

    /// Returns the nodes' addresses as a list for the client, beginning with the node at index
    /// `first`.
    pub fn endpoints(&self, first: usize) -> String {
        let mut addresses: Vec<_> = self.nodes.iter().map(|node| node.api.to_string()).collect();
        let count = addresses.len();
        addresses.rotate_left(first % count);
        addresses.join(",")
    }

    /// Returns the network of a cluster planned with [`Plan::apart`].
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("the nodes are apart")
    }

    /// Returns the peer address of a node.
    pub fn peer(&self, id: u64) -> SocketAddr {
        self.node(id).peer
    }

    pub fn data_dir(&self, id: u64) -> &Path {
        &self.node(id).data
    }

    /// Returns the value of `--cluster`.
    pub fn list(&self) -> String {
        let listed = self.nodes.iter().filter(|node| node.joins.is_none());
        let entries: Vec<_> = listed.map(|node| format!("{}={}", node.id, node.peer)).collect();
        entries.join(",")
    }

    /// Starts an additional node, which joins the cluster through the address of the node
    /// `through`. Returns its id.
    pub fn join(&mut self, through: u64) -> u64 {
        let id = self.add_node(through);
        self.start(id, &[]);
        id
    }

    /// Picks addresses for an additional node, which will join the cluster through the node
    /// `through`. Returns its id.
    pub fn add_node(&mut self, through: u64) -> u64 {
        let id = self.nodes.iter().map(|node| node.id).max().unwrap_or(0) + 1;
        let free = ports::free(ports::own_host(), 2);
        let joins = Some(self.peer(through).to_string());
        let name = format!("joined-node-{id}");
        self.nodes.push(Node {
            id,
            api: free[0],
            peer: self.network.as_ref().map_or(free[1], |network| network.connect(id, free[1])),
            peer_listen: free[1],
            data: self.folder.path().join(name),
            joins,
            logs: Vec::new(),
            process: None,
        });
        id
    }

    /// Empties the disk of a stopped node, and starts the node. It joins the cluster through the
    /// node `through`.
    pub fn replace_disk(&mut self, id: u64, through: u64) {
        self.wipe(id);
        self.node_mut(id).joins = Some(self.peer(through).to_string());
        self.start(id, &["--replace-disk"]);
    }

    fn node(&self, id: u64) -> &Node {
        self.nodes.iter().find(|node| node.id == id).expect("a node of this cluster")
    }

    fn node_mut(&mut self, id: u64) -> &mut Node {
        self.nodes.iter_mut().find(|node| node.id == id).expect("a node of this cluster")
    }

    pub fn start_all(&mut self) {
        for id in self.ids() {
            self.start(id, &[]);
        }
    }

    /// Starts a node that is not running, with `more` arguments for this process only.
    pub fn start(&mut self, id: u64, more: &[&str]) {
        self.start_with(id, &self.usual(id), more);
    }

    /// Makes nodes that start after this call run `binary`, another version of Roster.
    pub fn use_binary(&mut self, binary: &Path) {
        self.plan.binary = binary.to_owned();
    }

    /// Starts a node, and overrides one of the flags that every node gets, such as `--data-dir`.
    pub fn start_with_setting(&mut self, id: u64, flag: &str, value: &str) {
        let mut settings = self.usual(id);
        let usual = settings.iter_mut().find(|(known, _)| *known == flag);
        usual.expect("a usual setting").1 = value.to_owned();
        self.start_with(id, &settings, &[]);
    }

    /// Returns the settings that every process of a node is started with.
    fn usual(&self, id: u64) -> Vec<(&'static str, String)> {
        let node = self.node(id);
        let mut settings = vec![
            ("--node-id", id.to_string()),
            ("--data-dir", node.data.display().to_string()),
            ("--listen", node.api.to_string()),
            ("--peer-listen", node.peer_listen.to_string()),
            ("--log-format", "json".into()),
            // At this log level, nodes log every eviction and deregistration on its own line, even
            // if there are many at the same time. The checks in `history` read these lines.
            ("--log", "info,roster_server::logging::eviction_log=debug".into()),
        ];
        match &node.joins {
            Some(through) => settings
                .extend([("--join", through.clone()), ("--advertise-peer", node.peer.to_string())]),
            None => settings.push(("--cluster", self.list())),
        }
        settings
    }

    fn start_with(&mut self, id: u64, usual: &[(&str, String)], more: &[&str]) {
        let plan = self.plan.clone();
        let own = plan.own_settings.get(&id).cloned().unwrap_or_default();
        let log_dir = self.folder.path().to_owned();
        let environment = self.environment.clone();
        let node = self.node_mut(id);
        assert!(node.process.is_none(), "node {id} runs already");
        let log = log_dir.join(format!("node-{id}-life-{}.log", node.logs.len() + 1));
        let file = File::create(&log).expect("a log file");
        let process = Command::new(&plan.binary)
            .arg("serve")
            .args(usual.iter().flat_map(|(flag, value)| [flag, value.as_str()]))
            .args(plan.settings.iter().chain(&own))
            .args(more)
            .envs(environment)
            .env("ROSTER_TEST_ADDRESS", network::caller_address(id).to_string())
            .stdin(Stdio::null())
            .stdout(file.try_clone().expect("the log file again"))
            .stderr(file)
            .spawn()
            .expect("the binary starts");
        node.process = Some(process);
        node.logs.push(log);
    }

    pub fn runs(&self, id: u64) -> bool {
        self.node(id).process.is_some()
    }

    /// Waits until all running nodes are ready; returns an error if one lost its port to another
    /// process.
    async fn wait_ready(&mut self) -> Result<(), String> {
        let client = self.client();
        let ids: Vec<_> = self.ids().into_iter().filter(|id| self.runs(*id)).collect();
        until("all nodes are ready", READY_WITHIN, async || {
            for id in &ids {
                if let Some(status) = self.ended(*id) {
                    let log = self.last_log(*id);
                    assert!(
                        log.contains("cannot listen on"),
                        "node {id} ended with {status}:\n{log}"
                    );
                    return Ok(Err(log));
                }
            }
            for id in &ids {
                client.at(*id).ready().await.map_err(|e| format!("node {id}: {e}"))?;
            }
            Ok::<_, String>(Ok(()))
        })
        .await
    }

    /// Waits until every running node is ready, and has answered a linearizable read.
    pub async fn ready(&mut self) {
        if let Err(lost) = self.wait_ready().await {
            panic!("port in use: {lost}");
        }
        let client = self.client();
        for id in self.ids().into_iter().filter(|id| self.runs(*id)) {
            until(&format!("node {id} answers a read"), READY_WITHIN, async || {
                match client.at(id).get("/v1/apps?limit=1").await {
                    // A secured cluster may have no token yet.
                    Err(refused) if refused.code() == "unauthenticated" => Ok(()),
                    read => read.map(drop),
                }
            })
            .await;
        }
    }

    /// Returns the exit status of a node's process if it has ended.
    fn ended(&mut self, id: u64) -> Option<ExitStatus> {
        let process = self.node_mut(id).process.as_mut()?;
        process.try_wait().expect("the state of a child")
    }

    /// Waits until a node exits by itself; returns its exit status and its log.
    pub async fn ends(&mut self, id: u64, limit: Duration) -> (ExitStatus, String) {
        let status = until(&format!("node {id} ends"), limit, async || {
            self.ended(id).ok_or("it still runs")
        })
        .await;
        self.node_mut(id).process = None;
        (status, self.last_log(id))
    }

    /// Returns the log of a node's latest process.
    pub fn last_log(&self, id: u64) -> String {
        let log = self.node(id).logs.last().expect("it was started");
        String::from_utf8_lossy(&fs::read(log).expect("its log")).into_owned()
    }

    /// Returns the logs of all processes of a node, the oldest first.
    pub fn logs(&self, id: u64) -> Vec<String> {
        let read = |log| String::from_utf8_lossy(&fs::read(log).expect("its log")).into_owned();
        self.node(id).logs.iter().map(read).collect()
    }

    fn signal(&self, id: u64, signal: Signal) {
        let process = self.node(id).process.as_ref().expect("it runs");
        let pid = Pid::from_child(process);
        kill_process(pid, signal).unwrap_or_else(|e| panic!("cannot signal node {id}: {e}"));
    }

    /// Kills a node (SIGKILL).
    pub fn kill(&mut self, id: u64) {
        let mut process = self.node_mut(id).process.take().expect("it runs");
        process.kill().expect("it can be killed");
        process.wait().expect("it is gone");
    }

    pub fn kill_all(&mut self) {
        let running: Vec<_> = self.ids().into_iter().filter(|id| self.runs(*id)).collect();
        // Signal all nodes first, so that they die at the same time.
        for id in &running {
            self.signal(*id, Signal::KILL);
        }
        for id in running {
            self.kill(id);
        }
    }

    /// Sends SIGTERM and waits for a clean exit.
    pub async fn stop(&mut self, id: u64) {
        self.signal(id, Signal::TERM);
        let (status, log) = self.ends(id, STOPS_WITHIN).await;
        assert!(status.success(), "node {id} ended with {status}:\n{log}");
    }

    /// Pauses a node (SIGSTOP), and waits until all its threads stand still.
    pub fn pause(&self, id: u64) {
        self.signal(id, Signal::STOP);
        let pid = Pid::from_child(self.node(id).process.as_ref().expect("it runs"));
        waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED | WaitIdOptions::NOWAIT).expect("it stops");
    }

    /// Makes the threads that serve a node's clients stand still, or lets them go on. Its other
    /// threads run meanwhile. Needs [`Plan::may_stall`].
    pub fn stall_clients(&self, id: u64, is_stalled: bool) {
        let process = self.node(id).process.as_ref().expect("it runs").id();
        let file = stall_file(self.folder.path(), process);
        let changed = if is_stalled { fs::write(file, "") } else { fs::remove_file(file) };
        changed.expect("the file is made or removed");
    }

    /// Resumes a paused node (SIGCONT).
    pub fn resume_node(&self, id: u64) {
        self.signal(id, Signal::CONT);
    }

    /// Removes the data of a node that is not running.
    pub fn wipe(&self, id: u64) {
        assert!(!self.runs(id), "node {id} still runs");
        fs::remove_dir_all(&self.node(id).data).expect("its data is removed");
    }

    /// Waits until all running nodes outside `except` agree on the leader; returns its id.
    pub async fn leader_except(&self, except: &[u64]) -> u64 {
        let client = self.client().with_timeout(Duration::from_secs(1));
        let asked: Vec<_> =
            self.ids().into_iter().filter(|id| self.runs(*id) && !except.contains(id)).collect();
        until("all nodes agree on a leader", READY_WITHIN, async || {
            let mut known = Vec::new();
            for id in &asked {
                let status = client.at(*id).node().await.map_err(|e| e.to_string())?;
                known.push((status.leader.clone(), status.role, status.id));
            }
            let leader = known.first().and_then(|(leader, ..)| leader.clone());
            let leads = known
                .iter()
                .any(|(_, role, id)| *role == Role::Leader && Some(id) == leader.as_ref());
            match leader.and_then(|id| id.parse().ok()) {
                Some(id) if leads && known.iter().all(|(l, ..)| *l == known[0].0) => Ok(id),
                _ => Err(format!("{known:?}")),
            }
        })
        .await
    }

    pub async fn leader(&self) -> u64 {
        self.leader_except(&[]).await
    }

    /// Returns the leader and the running followers.
    pub async fn leader_and_followers(&self) -> (u64, Vec<u64>) {
        let leader = self.leader().await;
        (leader, self.ids().into_iter().filter(|id| *id != leader && self.runs(*id)).collect())
    }

    /// Waits until all running nodes have applied the same index; returns their statuses.
    pub async fn converged(&self) -> Vec<NodeView> {
        let client = self.client();
        let running: Vec<_> = self.ids().into_iter().filter(|id| self.runs(*id)).collect();
        until("all nodes have applied the same index", READY_WITHIN, async || {
            let mut statuses = Vec::new();
            for id in &running {
                statuses.push(client.at(*id).node().await.map_err(|e| e.to_string())?);
            }
            let same = statuses.iter().all(|s| s.applied == statuses[0].applied);
            let applied: Vec<_> = statuses.iter().map(|s| s.applied).collect();
            if same { Ok(statuses) } else { Err(format!("{applied:?}")) }
        })
        .await
    }

    fn show_logs(&self) {
        for node in &self.nodes {
            for log in &node.logs {
                let text = fs::read_to_string(log).unwrap_or_default();
                let lines: Vec<_> = text.lines().collect();
                let from = lines.len().saturating_sub(LINES_SHOWN);
                println!("--- {} (the last of {} lines)", log.display(), lines.len());
                lines[from..].iter().for_each(|line| println!("{line}"));
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in self.nodes.iter_mut().filter_map(|node| node.process.as_mut()) {
            // The process may have ended already. SIGKILL also ends a paused one.
            drop(process.kill());
            drop(process.wait());
        }
        if std::thread::panicking() {
            self.show_logs();
        }
        for node in self.nodes.iter().filter(|node| !node.data.starts_with(self.folder.path())) {
            drop(fs::remove_dir_all(&node.data));
        }
    }
}
