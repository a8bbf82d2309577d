//! Three nodes that are secured as in docs/operating/security.md, and what they report.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::{self, Permissions};
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::client::{Client, Credentials, instance};
use cluster_tests::cluster::{Plan, TOKEN};
use cluster_tests::metrics::Metrics;
use cluster_tests::wait::until;
use serde_json::json;
use tokio::process::Command;
use tokio::time::sleep;

use crate::servers::Servers;

/// Interval at which the metrics are read during a wait.
const METRICS_EVERY: Duration = Duration::from_millis(400);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// What an agent needs to use the cluster.
pub struct Access {
    pub binary: PathBuf,
    pub endpoints: String,
    pub ca_file: PathBuf,
    pub token_file: PathBuf,
}

pub struct Nodes {
    pub access: Arc<Access>,
    servers: Servers,
    certificates: PathBuf,
    /// The number of evictions that have been reported.
    evictions: usize,
    /// For each limit, its highest use on any node after any step, and its value.
    limits: BTreeMap<String, (f64, f64)>,
}

/// Writes a script to `dir` that runs `binary` with a low priority, and returns its path.
///
/// In a real fleet, each agent has a CPU to itself. At equal priority, busy nodes would leave the agents
/// in this process so little of it that their timeouts would pass before they read a response.
fn with_low_priority(binary: &Path, dir: &Path) -> io::Result<PathBuf> {
    let script = dir.join("nice");
    symlink(binary.canonicalize()?, dir.join("roster"))?;
    fs::write(&script, "#!/bin/sh\nexec nice -n 10 \"${0%/*}/roster\" \"$@\"\n")?;
    fs::set_permissions(&script, Permissions::from_mode(0o700))?;
    Ok(script)
}

impl Nodes {
    pub async fn start(binary: PathBuf, has_low_priority: bool) -> Result<Self, String> {
        let mut cluster = Plan::new(&binary).prepare();
        let certificates = cluster.create_certificates("certs", &[]);
        if has_low_priority {
            let script = with_low_priority(&binary, cluster.dir())
                .map_err(|e| format!("cannot write the script that starts the nodes: {e}"))?;
            cluster.use_binary(&script);
        }
        let ca_file = certificates.join("ca.crt");
        cluster.use_credentials(Credentials { ca_file: ca_file.clone(), token: TOKEN.into() });
        let token_file = cluster.dir().join("agents.token");
        let access =
            Arc::new(Access { binary, endpoints: cluster.endpoints(0), ca_file, token_file });
        let servers = Servers::of(cluster);
        let mut nodes =
            Self { access, servers, certificates, evictions: 0, limits: BTreeMap::new() };
        nodes.start_all();
        nodes.servers.cluster.ready().await;
        nodes.servers.cluster.create_token(1).await;
        nodes.create_agents_token().await?;
        Ok(nodes)
    }

    async fn create_agents_token(&self) -> Result<(), String> {
        let Access { binary, endpoints, ca_file, token_file } = &*self.access;
        let mut command = Command::new(binary);
        command.env_clear().env("ROSTER_CA_FILE", ca_file).env("ROSTER_TOKEN", TOKEN);
        command.args(["token", "create", "agents", "--endpoint", endpoints]);
        command.args(["--grant", "join *", "--out"]).arg(token_file);
        let output = command.output().await.map_err(|e| e.to_string())?;
        if output.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into())
        }
    }

    /// Returns a directory that is removed with the nodes.
    pub fn dir(&self) -> &Path {
        self.servers.cluster.dir()
    }

    pub fn cpu_seconds(&self) -> f64 {
        self.servers.cpu_seconds()
    }

    fn spawn(&mut self, id: u64) {
        let own = self.certificates.join(id.to_string());
        self.servers.cluster.start(id, &["--certs", &own.to_string_lossy()]);
    }

    /// Starts all nodes, and does not wait for them.
    pub fn start_all(&mut self) {
        self.servers.cluster.ids().into_iter().for_each(|id| self.spawn(id));
    }

    pub async fn start_node(&mut self, id: u64) {
        self.spawn(id);
        self.servers.cluster.ready().await;
    }

    /// Kills the leader, and returns its id.
    pub async fn kill_leader(&mut self) -> u64 {
        let leader = self.servers.cluster.leader().await;
        self.servers.cluster.kill(leader);
        leader
    }

    pub fn kill_all(&mut self) {
        self.servers.cluster.kill_all();
    }

    pub async fn restart_in_turn(&mut self) {
        for id in self.servers.cluster.ids() {
            self.servers.cluster.stop(id).await;
            self.start_node(id).await;
        }
    }

    fn running(&self) -> Vec<u64> {
        let cluster = &self.servers.cluster;
        cluster.ids().into_iter().filter(|id| cluster.runs(*id)).collect()
    }

    /// Returns a client with the administrator's token, and a running node.
    fn client(&self) -> (Client, u64) {
        (self.servers.cluster.client().with_timeout(REQUEST_TIMEOUT), self.running()[0])
    }

    /// Waits until at least this many instances are up.
    pub async fn until_up(&self, count: usize, limit: Duration) {
        let (client, node) = self.client();
        until("all instances are up", limit, async || {
            let view = client.at(node).get("/v1/cluster").await.map_err(|e| e.to_string())?.json();
            let is_enough = view["counts"]["up"].as_u64() >= Some(count as u64);
            if is_enough { Ok(()) } else { Err(view.to_string()) }
        })
        .await;
    }

    /// Waits until the running nodes have at least this many watches.
    pub async fn until_watched_by(&self, count: usize, limit: Duration) {
        let (client, _) = self.client();
        until("all agents watch", limit, async || {
            sleep(METRICS_EVERY).await;
            let mut watches = 0.0;
            for node in self.running() {
                let metrics = Metrics::of(&client.at(node)).await.map_err(|e| e.to_string())?;
                watches += metrics.sum("roster_watchers", &[]).unwrap_or(0.0);
            }
            if watches >= count as f64 { Ok(()) } else { Err(format!("{watches} watches")) }
        })
        .await;
    }

    /// Gives an app one persistent instance with this address.
    pub async fn put_instance(&self, app: &str, ip: Ipv4Addr, limit: Duration) {
        let (client, node) = self.client();
        let path = instance(app, "only") + "?takeover=true";
        let record = json!({"ip": ip, "port": 80, "persistent": true});
        until("a write succeeds", limit, async || client.at(node).put(&path, &record).await).await;
    }

    /// Returns the number of instances that were evicted since the last call.
    pub async fn count_new_evictions(&mut self) -> Result<usize, String> {
        let (client, node) = self.client();
        let events = client.at(node).events("kind=instance&reason=expired").await;
        let total = events.map_err(|e| format!("cannot read the history: {e}"))?.len();
        Ok(total.saturating_sub(std::mem::replace(&mut self.evictions, total)))
    }

    /// Returns a line for each running node and for each alarm. Also records the use of the limits.
    pub async fn describe(&mut self) -> Result<String, String> {
        let (client, any) = self.client();
        let mut lines = Vec::new();
        for (node, memory) in self.running().into_iter().zip(self.servers.memory()) {
            let metrics = Metrics::of(&client.at(node)).await.map_err(|e| e.to_string())?;
            self.record_limits(&metrics);
            let used = |limit| metrics.value("roster_limit_used", &[("limit", limit)]);
            lines.push(format!(
                "  node {node}: {} connections, {} MiB of memory, {:.0} MiB on disk",
                used("connections"),
                memory >> 20,
                used("disk_bytes") / f64::from(1 << 20)
            ));
        }
        let view = client.at(any).get("/v1/cluster").await.map_err(|e| e.to_string())?.json();
        let alarms = view["alarms"].as_array().into_iter().flatten();
        lines.extend(alarms.map(|it| format!("  alarm {}: {}", it["code"], it["detail"])));
        Ok(lines.join("\n"))
    }

    fn record_limits(&mut self, metrics: &Metrics) {
        for sample in metrics.samples.iter().filter(|it| it.name == "roster_limit_used") {
            let name = &sample.labels["limit"];
            let (used, max) = self.limits.entry(name.clone()).or_default();
            *used = used.max(sample.value);
            *max = metrics.value("roster_limit_max", &[("limit", name)]);
        }
    }

    pub fn describe_limits(&self) -> String {
        let mut text = "\nHighest use of the nodes' limits after any step:".to_owned();
        for (name, (used, max)) in self.limits.iter().filter(|(_, (used, _))| *used > 0.0) {
            let _ = write!(text, "\n  {name}: {used} of {max}, {:.0} %", used / max * 100.0);
        }
        text
    }
}
