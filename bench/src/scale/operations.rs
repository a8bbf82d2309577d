//! Measures operator tasks: a backup under load, its restore, and the replacement of a disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use roster_wire::cluster::ClusterView;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::MANY;
use crate::connection::{Endpoint, Request};
use crate::load::{Clients, Load};
use crate::scale::idle::wait_until_idle;
use crate::scale::outage::{wait_for_fleet, write};
use crate::servers::{NODES, Servers};

/// Timeout for a backup, and for a node with a new disk to become a voter.
const TIME_MAX: Duration = Duration::from_secs(600);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A backup, and the write rate while it was taken.
pub struct Backup {
    pub file: PathBuf,
    pub bytes: u64,
    pub seconds: f64,
    pub writes_per_second: f64,
    /// The mean of the write rates before and after the backup.
    pub usual_writes_per_second: f64,
}

/// Runs `roster backup` while [`MANY`] clients write. The clients also write for `duration` before
/// and after the backup, to provide a baseline.
///
/// First restarts the nodes with periodic snapshots turned off. A snapshot slows writes more than a
/// backup does, so it would distort the write rate measured before, during or after the backup.
pub async fn back_up(servers: &mut Servers, duration: Duration) -> Result<Backup, String> {
    for node in servers.cluster.ids() {
        servers.cluster.kill(node);
        servers.cluster.start(node, &["--snapshot-every", "10000000"]);
    }
    servers.ensure_up().await;
    wait_until_idle(servers).await;
    let ((), before) = write_during(servers, sleep(duration)).await?;
    let begun = Instant::now();
    let (file, writes_per_second) = write_during(servers, run_backup(servers)).await?;
    let file = file?;
    let seconds = begun.elapsed().as_secs_f64();
    let ((), after) = write_during(servers, sleep(duration)).await?;
    let bytes = fs::metadata(&file).map_err(|e| format!("{}: {e}", file.display()))?.len();
    let usual_writes_per_second = before.midpoint(after);
    Ok(Backup { file, bytes, seconds, writes_per_second, usual_writes_per_second })
}

/// Returns the result of `work`, and the writes per second that [`MANY`] clients achieved while it
/// ran.
async fn write_during<T>(
    servers: &Servers,
    work: impl Future<Output = T>,
) -> Result<(T, f64), String> {
    let load = Load::new("writes", MANY, Arc::new(|worker, call| write(call * MANY + worker)));
    let mut clients = Clients::connect(&servers.nodes, &load).await?;
    let stop = CancellationToken::new();
    let work = async {
        let _stops_the_load = stop.drop_guard_ref();
        work.await
    };
    let (result, written) = tokio::join!(work, clients.run(TIME_MAX, &stop));
    written.map(|written| (result, written.operations as f64 / written.seconds))
}

/// Runs `roster backup` and returns the path of the file that it wrote.
async fn run_backup(servers: &Servers) -> Result<PathBuf, String> {
    let made = servers.cluster.run(&["backup", &servers.cluster.dir().to_string_lossy()]).await;
    match String::from_utf8_lossy(&made.stdout).lines().next() {
        Some(file) if made.status.success() => Ok(file.into()),
        _ => Err(format!("`roster backup` failed: {}", String::from_utf8_lossy(&made.stderr))),
    }
}

/// Wipes all disks and restores a backup. Returns the restore time in seconds, measured from
/// starting the nodes until a linearizable read finds all instances.
pub async fn restore(servers: &mut Servers, backup: &Path, fleet: usize) -> Result<f64, String> {
    servers.cluster.kill_all();
    servers.cluster.ids().into_iter().for_each(|node| servers.cluster.wipe(node));
    let begun = Instant::now();
    for node in servers.cluster.ids() {
        servers.cluster.start(node, &["--restore", &backup.to_string_lossy()]);
    }
    wait_for_fleet(servers, 1, fleet).await?;
    Ok(begun.elapsed().as_secs_f64())
}

/// Empties a follower's disk and starts the node again. Returns the seconds from that start until
/// the node is a voter again.
pub async fn replace_disk(servers: &mut Servers) -> Result<f64, String> {
    servers.ensure_up().await;
    wait_until_idle(servers).await;
    let node = servers.follower().await;
    servers.cluster.kill(node);
    servers.cluster.wipe(node);
    let begun = Instant::now();
    servers.cluster.start(node, &["--replace-disk"]);
    let voting = async {
        while !is_ready_and_all_vote(servers.node(node)).await {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(TIME_MAX, voting).await.map_err(|_| "the node has not become a voter")?;
    Ok(begun.elapsed().as_secs_f64())
}

async fn is_ready_and_all_vote(node: Endpoint) -> bool {
    if node.send(Request::get("/readyz")).await.is_err() {
        return false;
    }
    let cluster = node.send(Request::get("/v1/cluster")).await.and_then(|it| it.json());
    cluster.is_ok_and(|ClusterView { nodes, .. }| {
        nodes.iter().filter(|node| node.votes).count() == NODES
    })
}
