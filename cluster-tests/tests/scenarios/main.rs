//! Scenarios with whole clusters, of three nodes unless a test says otherwise. Tests marked
//! `#[apply(simulated)]` run in simulated time and behave the same on every machine. The others
//! start real processes to cover what the simulation cannot: files, signals, threads, TLS, ports
//! and the command line. A failed test prints the last lines of its nodes' logs.

mod advice;
mod agents;
mod backups;
mod clocks;
mod damaged_disks;
mod distance;
mod documents;
mod drains;
mod evictions;
mod failing_disks;
mod first_start;
mod full_disks;
mod fuzzer;
mod gray_failures;
mod heartbeats;
mod late_requests;
mod leader_leases;
mod loading;
mod locks;
mod logs;
mod members;
mod metrics;
mod minorities;
mod mixed_faults;
mod new_clusters;
mod one_address;
mod partitions;
mod pauses;
mod priorities;
mod reads;
mod releases;
mod replaced_disks;
mod restarts;
mod rings;
mod secured;
mod self_preservation;
mod sentinel;
mod shard_sets;
mod snapshots;
mod stalls;
mod start_up;
mod storms;
mod takeovers;
mod upgrades;
mod watches;
mod wrong_disks;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use cluster_tests::client::Client;
use cluster_tests::cluster::{Plan, READY_WITHIN};
use cluster_tests::faults::files_in;
use cluster_tests::wait::until;
use reqwest::Method;
use roster_world::Socket;
use serde_json::Value;

/// Returns the configuration of a three-node cluster with default settings.
fn three_nodes() -> Plan {
    Plan::new(env!("CARGO_BIN_EXE_roster-under-test"))
}

/// Opens a connection, either simulated or real.
async fn connect(address: SocketAddr) -> io::Result<Box<dyn Socket>> {
    roster_world::connect(&[address], READY_WITHIN).await
}

/// Waits until node `observer` reports node `id` as a voter.
async fn wait_until_voter(client: &Client, observer: u64, id: u64) {
    until("the node is a voter", READY_WITHIN, async || {
        let seen = role(client, observer, id).await;
        match seen.as_deref() {
            Some("follower" | "leader") => Ok(()),
            _ => Err(format!("{seen:?}")),
        }
    })
    .await;
}

async fn role(client: &Client, observer: u64, of: u64) -> Option<String> {
    let cluster = client.at(observer).get("/v1/cluster").await.ok()?.json();
    let nodes: &Vec<Value> = cluster["nodes"].as_array()?;
    let node = nodes.iter().find(|node| node["id"] == of.to_string().as_str())?;
    node["role"].as_str().map(str::to_owned)
}

/// Waits until the reason why a node is not ready contains all of these phrases.
async fn wait_for_reason(client: &Client, node: u64, phrases: &[&str]) {
    until("the node reports why it is not ready", READY_WITHIN, async || {
        match client.at(node).ready().await {
            Ok(()) => Err("it is ready".to_owned()),
            Err(e) if e.status().is_none() => Err(e.to_string()),
            Err(e) => {
                let detail = &e.problem().detail;
                let missing = phrases.iter().find(|phrase| !detail.contains(**phrase));
                missing.map_or(Ok(()), |phrase| Err(format!("{phrase:?} is not in: {detail}")))
            }
        }
    })
    .await;
}

/// Asks the cluster to `drain`, `resume` or `lead` a node, and retries until that succeeds.
async fn operate(client: &Client, node: u64, action: &str) {
    let at = client.at(node);
    let path = format!("/v1/cluster/nodes/{node}/{action}");
    until(&path, READY_WITHIN, async || at.send(at.request(Method::POST, &path)).await).await;
}

/// Returns the log index of the newest complete snapshot.
fn newest_snapshot(dir: &Path) -> Option<u64> {
    index_of_whole(&newest_snapshot_file(dir)?)
}

/// Returns the newest complete snapshot. Ignores unfinished ones, and `snapshot.spare`, an old file
/// that the next snapshot overwrites.
fn newest_snapshot_file(dir: &Path) -> Option<PathBuf> {
    let files = if dir.exists() { files_in(dir) } else { Vec::new() };
    files.into_iter().rfind(|file| index_of_whole(file).is_some())
}

fn index_of_whole(file: &Path) -> Option<u64> {
    let name = file.file_name()?.to_str()?;
    name.strip_prefix("snapshot-")?.strip_suffix(".roster")?.parse().ok()
}
