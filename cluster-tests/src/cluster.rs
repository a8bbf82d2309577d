//! Starts test clusters: in the simulation if the test runs in one, or else as processes on this
//! machine.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};
use std::time::Duration;

use roster_server::disk::identity::{DataDir, Identity};
use roster_wire::cluster::{NodeView, Role};
use rustls::RootCertStore;
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempDir};

use crate::client::{Client, Credentials, tls_config};
use crate::faults::{stall_file, stalls};
use crate::ports;
use crate::process::NodeProcess;
use crate::simulation::{self, Disk, Network};
use crate::wait::until;

/// Timeout for a cluster to become ready. It allows for a debug build on a busy machine.
pub const READY_WITHIN: Duration = Duration::from_secs(60);

/// Timeout for a node to exit after SIGTERM.
const STOPS_WITHIN: Duration = Duration::from_secs(15);

/// The log filter for test nodes. It makes them log every eviction and deregistration on its own
/// line, even if there are many at the same time. The checks in the `history` module read these
/// lines.
pub(crate) const LOG_FILTER: &str = "info,roster_server::logging::eviction_log=debug";

/// Number of log lines per node shown when a test fails.
const LINES_SHOWN: usize = 40;

/// The admin token that [`Cluster::create_token`] creates.
pub const TOKEN: &str = "rst_ops_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// Returns the request body that creates [`TOKEN`].
fn token_body() -> Value {
    let sha256 = "92836b13d3175b4ca5d263ddea55e475aa9c355b16a1ecdf3852441617087994";
    json!({"grants": ["admin *"], "sha256": sha256})
}

/// Maximum number of attempts to start a cluster. Each attempt picks new ports, because another
/// process can take a free port before the node binds it.
const START_TRIES: usize = 5;

/// Settings of a cluster to start.
#[derive(Clone, Debug)]
pub struct Plan {
    binary: PathBuf,
    nodes: u64,
    first_id: u64,
    settings: Vec<String>,
    own_settings: BTreeMap<u64, Vec<String>>,
    slow_syncs: Duration,
    may_stall: bool,
    round_trip: Duration,
}

impl Plan {
    /// Creates a plan for three nodes with the default settings. `binary` is ignored in a
    /// simulation.
    pub fn new(binary: impl Into<PathBuf>) -> Self {
        Self {
            binary: binary.into(),
            nodes: 3,
            first_id: 1,
            settings: Vec::new(),
            own_settings: BTreeMap::new(),
            slow_syncs: Duration::ZERO,
            may_stall: false,
            round_trip: Duration::ZERO,
        }
    }

    #[must_use]
    pub fn nodes(mut self, count: u64) -> Self {
        self.nodes = count;
        self
    }

    /// Numbers the nodes starting from `id`. In a simulation, a node's id determines which host it
    /// runs on. Give two simulated clusters different ids to keep them on separate hosts.
    #[must_use]
    pub fn first_id(mut self, id: u64) -> Self {
        self.first_id = id;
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

    /// Sets the number of log entries between snapshots. After writing a snapshot, a node retains
    /// `entries / 5` entries in its log.
    #[must_use]
    pub fn snapshot_every(self, entries: u64) -> Self {
        self.set("--snapshot-every", entries)
    }

    /// Prepares the nodes for [`Cluster::stall_clients`] and [`Cluster::stall_loading`].
    #[must_use]
    pub fn may_stall(mut self) -> Self {
        self.may_stall = true;
        self
    }

    /// Delays every sync of the simulated nodes' logs by this duration.
    #[must_use]
    pub fn slow_syncs(mut self, by: Duration) -> Self {
        assert!(simulator::is_running(), "only a simulated disk can be slowed down");
        self.slow_syncs = by;
        self
    }

    /// Adds this latency to each round trip between the simulated nodes.
    #[must_use]
    pub fn apart(mut self, round_trip: Duration) -> Self {
        assert!(simulator::is_running(), "only a simulated network can be slowed down");
        self.round_trip = round_trip;
        self
    }

    /// Creates directories and picks addresses, but starts no node.
    pub fn prepare(self) -> Cluster {
        let network = simulator::is_running().then(|| Network::new(self.round_trip));
        let parent = if network.is_some() { simulator::dir() } else { std::env::temp_dir() };
        let dir = TempDir::with_prefix_in("roster-test-", parent).expect("a directory");
        let environment = self.may_stall.then(|| stalls(dir.path())).into_iter().flatten();
        let mut cluster = Cluster {
            environment: environment.collect(),
            plan: self,
            dir,
            nodes: Vec::new(),
            network,
            credentials: None,
            token: None,
        };
        for _ in 0..cluster.plan.nodes {
            cluster.prepare_node(None);
        }
        cluster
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

/// A test cluster: its nodes with their directories and processes. Dropping it kills the processes
/// and removes the directories.
pub struct Cluster {
    plan: Plan,
    dir: TempDir,
    environment: Vec<(&'static str, OsString)>,
    nodes: Vec<Node>,
    /// The simulated network, or `None` if the nodes are real processes.
    network: Option<Network>,
    /// The credentials that clients use. `None` if the nodes require neither TLS nor a token.
    credentials: Option<Credentials>,
    /// The access token for clients in a simulation. Simulated clients need only a token, because
    /// they do not use TLS.
    token: Option<String>,
}

/// A `roster` command running in the background. Dropping it kills the process.
pub struct BackgroundProcess(NodeProcess);

impl BackgroundProcess {
    pub fn log(&self) -> String {
        self.0.log()
    }
}

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        self.0.kill();
        self.0.wait();
    }
}

struct Node {
    id: u64,
    api: SocketAddr,
    peer: SocketAddr,
    data: PathBuf,
    /// Value of `--join`, for a node that is not on the `--cluster` list.
    joins: Option<String>,
    /// The disk that holds the log and the history of a simulated node.
    disk: Disk,
    /// All processes that were started for this node, the oldest first.
    processes: Vec<NodeProcess>,
    is_running: bool,
}

impl Node {
    fn wait_for_end(&mut self) {
        self.processes.last_mut().expect("it was started").wait();
        self.is_running = false;
    }
}

impl Cluster {
    pub fn ids(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    pub fn client(&self) -> Client {
        let endpoints = self.nodes.iter().map(|node| (node.id, node.api)).collect();
        Client::with(endpoints, self.credentials.clone()).with_token(self.token.clone())
    }

    /// Makes the clients of this cluster use TLS and a token.
    pub fn use_credentials(&mut self, credentials: Credentials) {
        self.credentials = Some(credentials);
    }

    /// Creates certificates for all nodes with `roster cert create`, in a directory called `name`.
    /// The arguments in `more` are appended to the command.
    pub fn create_certificates(&self, name: &str, more: &[&str]) -> PathBuf {
        let dir = self.dir.path().join(name);
        let hosts = self.nodes.iter().map(|node| format!("{}={}", node.id, node.api.ip()));
        let mut command = self.command();
        command.args(["cert", "create"]).arg(&dir).args(hosts).args(more);
        let made = command.output().expect("the binary starts");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        dir
    }

    /// Builds a `roster` command that ignores the current user's configuration. A process spawned
    /// from this command exits when the calling thread exits.
    fn command(&self) -> Command {
        let mut command = Command::new(&self.plan.binary);
        command.args(["run-for", &std::process::id().to_string(), "--"]).arg(&self.plan.binary);
        let variables = std::env::vars_os().map(|(name, _)| name);
        for name in variables.filter(|name| name.as_encoded_bytes().starts_with(b"ROSTER_")) {
            command.env_remove(name);
        }
        command.env("XDG_CONFIG_HOME", self.dir());
        command
    }

    /// Returns the temporary directory that contains the nodes' data directories and logs.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs a `roster` command against this cluster.
    pub async fn run(&self, arguments: &[&str]) -> Output {
        let mut command = tokio::process::Command::from(self.command());
        let command = command.args(arguments).env("ROSTER_ENDPOINT", self.endpoints(0));
        command.output().await.expect("the binary starts")
    }

    /// Starts a `roster` command, such as an agent, in the background against this cluster.
    pub fn spawn(&self, arguments: &[&str]) -> BackgroundProcess {
        let mut command = self.command();
        command.args(arguments).env("ROSTER_ENDPOINT", self.endpoints(0));
        command.env("ROSTER_SHUFFLE_ENDPOINTS", "false");
        if let Some(Credentials { ca_file, token }) = &self.credentials {
            command.env("ROSTER_CA_FILE", ca_file).env("ROSTER_TOKEN", token);
        }
        let log = NamedTempFile::new_in(self.dir()).and_then(|file| Ok(file.keep()?.1));
        BackgroundProcess(NodeProcess::spawn(command, log.expect("a file")))
    }

    /// Creates the admin token [`TOKEN`] through the admin socket of node `id`.
    pub async fn create_token(&self, id: u64) {
        let socket = reqwest::Client::builder()
            .tls_backend_preconfigured(tls_config(RootCertStore::empty()))
            .unix_socket(self.node(id).data.join("admin.sock"))
            .build()
            .expect("a client");
        let request = socket.put("http://localhost/v1/tokens/ops").json(&token_body());
        let response = request.send().await.expect("a response");
        assert!(response.status().is_success(), "{:?}", response.text().await);
    }

    /// Creates [`TOKEN`] in a simulated cluster, and makes the cluster's clients send it. Call this
    /// while the nodes still accept unauthenticated requests.
    pub async fn use_token(&mut self) {
        self.client().at(1).put("/v1/tokens/ops", &token_body()).await.expect("created");
        self.converged().await;
        self.token = Some(TOKEN.into());
    }

    pub fn api(&self, id: u64) -> SocketAddr {
        self.node(id).api
    }

    /// Returns the nodes' API addresses as a comma-separated endpoint list, starting with the node
    /// at index `first`.
    pub fn endpoints(&self, first: usize) -> String {
        let mut addresses: Vec<_> = self.nodes.iter().map(|node| node.api.to_string()).collect();
        let count = addresses.len();
        addresses.rotate_left(first % count);
        addresses.join(",")
    }

    /// Returns the network of a simulated cluster.
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("the test is simulated")
    }

    /// Returns the disk of a simulated node.
    pub fn disk(&self, id: u64) -> &Disk {
        assert!(self.network.is_some(), "the test is not simulated");
        &self.node(id).disk
    }

    /// Returns the peer address of a node.
    pub fn peer(&self, id: u64) -> SocketAddr {
        self.node(id).peer
    }

    pub fn data_dir(&self, id: u64) -> &Path {
        &self.node(id).data
    }

    /// Changes the `identity.json` of a node that is not running.
    pub async fn change_identity(&self, id: u64, change: impl FnOnce(&mut Identity)) {
        let open = async || DataDir::open(self.data_dir(id));
        let dir = until("its process is gone", STOPS_WITHIN, open).await;
        let mut identity = dir.identity(id).expect("it has one");
        change(&mut identity);
        dir.save(&identity).expect("it is written");
    }

    /// Returns the value of `--cluster`.
    pub fn list(&self) -> String {
        let listed = self.nodes.iter().filter(|node| node.joins.is_none());
        let entries: Vec<_> = listed.map(|node| format!("{}={}", node.id, node.peer)).collect();
        entries.join(",")
    }

    /// Starts an additional node and returns its id. The new node joins the cluster by contacting
    /// the node whose id is `through`.
    pub fn join(&mut self, through: u64) -> u64 {
        let id = self.add_node(through);
        self.start(id, &[]);
        id
    }

    /// Picks addresses for an additional node and returns its id, but does not start it. Once
    /// started, the new node joins the cluster by contacting the node whose id is `through`.
    pub fn add_node(&mut self, through: u64) -> u64 {
        self.prepare_node(Some(self.peer(through).to_string()))
    }

    fn prepare_node(&mut self, joins: Option<String>) -> u64 {
        let id = self.plan.first_id + self.nodes.len() as u64;
        let addresses = match self.network {
            Some(_) => simulation::addresses(id).into(),
            None => {
                let host = self.nodes.first().map_or_else(ports::own_host, |node| node.api.ip());
                ports::free(host, 2)
            }
        };
        let disk = Disk::default();
        disk.slow_down(self.plan.slow_syncs);
        self.nodes.push(Node {
            id,
            api: addresses[0],
            peer: addresses[1],
            data: self.dir.path().join(format!("node-{id}")),
            joins,
            disk,
            processes: Vec::new(),
            is_running: false,
        });
        id
    }

    /// Empties a stopped node's disk and starts the node again. It rejoins the cluster by
    /// contacting the node whose id is `through`.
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

    /// Starts a node that is not running. The additional arguments in `more` apply to this start
    /// only.
    pub fn start(&mut self, id: u64, more: &[&str]) {
        self.start_with(id, &self.usual(id), more);
    }

    /// Switches to a different Roster binary. This affects only nodes that are started after this
    /// call.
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

    /// Returns the flags that are passed to a node on every start.
    fn usual(&self, id: u64) -> Vec<(&'static str, String)> {
        let node = self.node(id);
        let mut settings = vec![
            ("--node-id", id.to_string()),
            ("--data-dir", node.data.display().to_string()),
            ("--listen", node.api.to_string()),
            ("--peer-listen", node.peer.to_string()),
            ("--log-format", "json".into()),
            ("--log", LOG_FILTER.into()),
        ];
        match &node.joins {
            Some(through) => settings
                .extend([("--join", through.clone()), ("--advertise-peer", node.peer.to_string())]),
            None => settings.push(("--cluster", self.list())),
        }
        settings
    }

    fn start_with(&mut self, id: u64, usual: &[(&str, String)], more: &[&str]) {
        let plan = &self.plan;
        let node = self.node(id);
        assert!(!node.is_running, "node {id} is already running");
        let usual = usual.iter().flat_map(|(flag, value)| [*flag, value]);
        let planned = plan.settings.iter().chain(plan.own_settings.get(&id).into_iter().flatten());
        let arguments = usual.chain(planned.map(String::as_str)).chain(more.iter().copied());
        let process = if self.network.is_some() {
            NodeProcess::simulate(id, arguments.map(String::from).collect(), node.disk.clone())
        } else {
            let log = format!("node-{id}-life-{}.log", node.processes.len() + 1);
            let mut command = self.command();
            command.arg("serve").args(arguments).envs(self.environment.clone());
            NodeProcess::spawn(command, self.dir.path().join(log))
        };
        let node = self.node_mut(id);
        node.processes.push(process);
        node.is_running = true;
    }

    pub fn runs(&self, id: u64) -> bool {
        self.node(id).is_running
    }

    /// Returns the process id of a real node.
    pub fn pid(&self, id: u64) -> u32 {
        self.process(id).id()
    }

    fn process(&self, id: u64) -> &NodeProcess {
        self.node(id).processes.last().filter(|_| self.runs(id)).expect("it runs")
    }

    /// Waits until all running nodes are ready. Returns an error if a node could not bind its port
    /// because another process took it.
    async fn wait_ready(&mut self) -> Result<(), String> {
        let client = self.client();
        let ids: Vec<_> = self.ids().into_iter().filter(|id| self.runs(*id)).collect();
        until("all nodes are ready", READY_WITHIN, async || {
            for id in &ids {
                if let Some(status) = self.ended(*id) {
                    let log = self.last_log(*id);
                    assert!(
                        log.contains("cannot listen on"),
                        "node {id} exited with {status}:\n{log}"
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

    /// Waits until every running node is ready and has served a linearizable read.
    pub async fn ready(&mut self) {
        if let Err(lost) = self.wait_ready().await {
            panic!("port in use: {lost}");
        }
        let client = self.client();
        for id in self.ids().into_iter().filter(|id| self.runs(*id)) {
            until(&format!("node {id} serves a read"), READY_WITHIN, async || {
                match client.at(id).get("/v1/apps?limit=1").await {
                    // A secured cluster may have no token yet.
                    Err(rejected) if rejected.code() == "unauthenticated" => Ok(()),
                    read => read.map(drop),
                }
            })
            .await;
        }
    }

    /// Returns the exit status of a node's process if it has exited since the last call. The node
    /// can then be started again.
    pub fn ended(&mut self, id: u64) -> Option<ExitStatus> {
        let node = self.node_mut(id);
        let status = node.processes.last_mut().filter(|_| node.is_running)?.exit_status()?;
        node.is_running = false;
        Some(status)
    }

    /// Waits until a node exits on its own, and returns its exit status and its log.
    pub async fn ends(&mut self, id: u64, limit: Duration) -> (ExitStatus, String) {
        let status = until(&format!("node {id} exits"), limit, async || {
            self.ended(id).ok_or("it is still running")
        })
        .await;
        (status, self.last_log(id))
    }

    /// Returns the log of a node's latest process.
    pub fn last_log(&self, id: u64) -> String {
        self.node(id).processes.last().expect("it was started").log()
    }

    /// Returns a node's logs, one for each time it was started, oldest first.
    pub fn logs(&self, id: u64) -> Vec<String> {
        self.node(id).processes.iter().map(NodeProcess::log).collect()
    }

    /// Kills a node (SIGKILL). A simulated node also loses some of its unsynced writes.
    pub fn kill(&mut self, id: u64) {
        self.process(id).kill();
        self.node_mut(id).wait_for_end();
    }

    pub fn kill_all(&mut self) {
        let running: Vec<_> = self.ids().into_iter().filter(|id| self.runs(*id)).collect();
        // Signal all nodes first, so that they die at the same time.
        running.iter().for_each(|id| self.process(*id).kill());
        running.iter().for_each(|id| self.node_mut(*id).wait_for_end());
    }

    /// Kills a simulated node and powers off its host, so that its peers still see their
    /// connections as open.
    pub fn cut_power(&mut self, id: u64) {
        self.process(id).cut_power();
        self.node_mut(id).wait_for_end();
    }

    /// Sends SIGTERM.
    pub fn terminate(&self, id: u64) {
        self.process(id).terminate();
    }

    /// Sends SIGTERM and waits for a clean exit.
    pub async fn stop(&mut self, id: u64) {
        self.terminate(id);
        let (status, log) = self.ends(id, STOPS_WITHIN).await;
        assert!(status.success(), "node {id} exited with {status}:\n{log}");
    }

    /// Pauses a node (SIGSTOP), and waits until all its threads have stopped.
    pub fn pause(&self, id: u64) {
        self.process(id).pause();
    }

    /// Stalls or resumes the threads that serve a node's clients. The node's other threads keep
    /// running. Requires [`Plan::may_stall`].
    pub fn stall_clients(&self, id: u64, is_stalled: bool) {
        self.stall(self.pid(id), is_stalled);
    }

    /// Stalls or resumes snapshot loading on all nodes. Loading stalls only after part of the
    /// snapshot has been read, so the test needs a snapshot of at least several megabytes. Requires
    /// [`Plan::may_stall`].
    pub fn stall_loading(&self, is_stalled: bool) {
        self.stall("snapshots", is_stalled);
    }

    fn stall(&self, part: impl Display, is_stalled: bool) {
        let file = stall_file(self.dir.path(), part);
        let changed = if is_stalled { fs::write(file, "") } else { fs::remove_file(file) };
        changed.expect("the file is made or removed");
    }

    /// Resumes a paused node (SIGCONT).
    pub fn resume_node(&self, id: u64) {
        self.process(id).resume();
    }

    /// Removes the data of a node that is not running.
    pub fn wipe(&self, id: u64) {
        assert!(!self.runs(id), "node {id} is still running");
        fs::remove_dir_all(&self.node(id).data).expect("its data is removed");
    }

    /// Waits until all running nodes other than those in `except` agree on the leader, and returns
    /// the leader's id.
    pub async fn leader_except(&self, except: &[u64]) -> u64 {
        let client = self.client().with_timeout(Duration::from_secs(1));
        let nodes: Vec<_> =
            self.ids().into_iter().filter(|id| self.runs(*id) && !except.contains(id)).collect();
        until("all nodes agree on a leader", READY_WITHIN, async || {
            let mut reports = Vec::new();
            for id in &nodes {
                let status = client.at(*id).node().await.map_err(|e| e.to_string())?;
                reports.push((status.leader.clone(), status.role, status.id));
            }
            let leader = reports.first().and_then(|(leader, ..)| leader.clone());
            let leads = reports
                .iter()
                .any(|(_, role, id)| *role == Role::Leader && Some(id) == leader.as_ref());
            match leader.and_then(|id| id.parse().ok()) {
                Some(id) if leads && reports.iter().all(|(l, ..)| *l == reports[0].0) => Ok(id),
                _ => Err(format!("{reports:?}")),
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
            for (life, log) in (1..).zip(self.logs(node.id)) {
                let lines: Vec<_> = log.lines().collect();
                let from = lines.len().saturating_sub(LINES_SHOWN);
                println!("--- node {}, run {life} (the last of {} lines)", node.id, lines.len());
                lines[from..].iter().for_each(|line| println!("{line}"));
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill_all();
        // A failed simulation prints the lines of all processes itself.
        if std::thread::panicking() && self.network.is_none() {
            self.show_logs();
        }
    }
}
