//! A local three-node cluster with default settings, and its CPU and memory usage.

use std::fs;
use std::path::{Path, PathBuf};

use cluster_tests::cluster::{Cluster, Plan};

use crate::connection::Endpoint;

/// Nodes per cluster.
pub const NODES: usize = 3;

/// Returns the binary that the nodes run: `path` if it is set, or else the `roster` next to this
/// executable.
pub fn binary(path: Option<&Path>) -> Result<PathBuf, String> {
    let binary = match path {
        Some(binary) => binary.to_owned(),
        None => std::env::current_exe().map_err(|e| e.to_string())?.with_file_name("roster"),
    };
    binary.canonicalize().map_err(|e| {
        format!("cannot find {}: {e}; build it with `cargo build --release`", binary.display())
    })
}

/// A running cluster. Dropping it kills the nodes and deletes their data.
pub struct Servers {
    pub cluster: Cluster,
    /// The API endpoints of the nodes, ordered by node id.
    pub nodes: Vec<Endpoint>,
}

impl Servers {
    /// Starts a new cluster, and waits until all nodes are ready.
    pub async fn start(binary: &Path) -> Self {
        Self::of(Plan::new(binary).start().await)
    }

    pub fn of(cluster: Cluster) -> Self {
        let nodes = cluster.ids().into_iter().map(|id| Endpoint(cluster.api(id))).collect();
        Self { cluster, nodes }
    }

    pub fn node(&self, id: u64) -> Endpoint {
        Endpoint(self.cluster.api(id))
    }

    /// Starts all nodes that are not running, and waits until all are ready.
    pub async fn ensure_up(&mut self) {
        for id in self.cluster.ids() {
            if !self.cluster.runs(id) {
                self.cluster.start(id, &[]);
            }
        }
        self.cluster.ready().await;
    }

    /// Returns the id of a follower. Picks the next id after the leader's, wrapping around to 1.
    pub async fn follower(&self) -> u64 {
        self.cluster.leader().await % NODES as u64 + 1
    }

    /// Returns the CPU time of all running nodes, as counted by the kernel.
    pub fn cpu_seconds(&self) -> f64 {
        self.running().filter_map(cpu_seconds).sum()
    }

    /// Returns the resident memory of each running node in bytes.
    pub fn memory(&self) -> Vec<u64> {
        self.running().filter_map(memory).collect()
    }

    fn running(&self) -> impl Iterator<Item = u32> {
        let running = self.cluster.ids().into_iter().filter(|id| self.cluster.runs(*id));
        running.map(|id| self.cluster.pid(id))
    }
}

/// Returns the user and system time of a process.
fn cpu_seconds(pid: u32) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name is in parentheses and may contain anything. utime and stime are the 12th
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
