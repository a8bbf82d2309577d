//! Scenarios with real node processes, three unless a test says otherwise. Each test has a cluster
//! of its own, so tests run in parallel. A failed test prints the last lines of its nodes' logs.

mod backups;
mod distance;
mod documents;
mod evictions;
mod first_start;
mod full_disks;
mod heartbeats;
mod leader_death;
mod loading;
mod locks;
mod logs;
mod members;
mod metrics;
mod minorities;
mod new_clusters;
mod one_address;
mod partitions;
mod pauses;
mod priorities;
mod reads;
mod replaced_disks;
mod restarts;
mod rings;
mod secured;
mod self_preservation;
mod sentinel;
mod shard_sets;
mod snapshots;
mod soak;
mod start_up;
mod storms;
mod takeovers;
mod upgrades;
mod watches;
mod wrong_disks;

use std::path::{Path, PathBuf};

use cluster_tests::client::Client;
use cluster_tests::cluster::{Plan, READY_WITHIN};
use cluster_tests::faults::files_in;
use cluster_tests::wait::until;
use serde_json::Value;

/// Returns the configuration of a three-node cluster with default settings.
fn three_nodes() -> Plan {
    Plan::new(env!("CARGO_BIN_EXE_roster-under-test"))
}

/// Waits until node `asked` reports node `id` as a voter.
async fn wait_until_voter(client: &Client, asked: u64, id: u64) {
    until("the node is a voter", READY_WITHIN, async || {
        let seen = role(client, asked, id).await;
        match seen.as_deref() {
            Some("follower" | "leader") => Ok(()),
            _ => Err(format!("{seen:?}")),
        }
    })
    .await;
}

async fn role(client: &Client, asked: u64, of: u64) -> Option<String> {
    let cluster = client.at(asked).get("/v1/cluster").await.ok()?.json();
    let nodes: &Vec<Value> = cluster["nodes"].as_array()?;
    let node = nodes.iter().find(|node| node["id"] == of.to_string().as_str())?;
    node["role"].as_str().map(str::to_owned)
}

/// Returns the log index of the newest complete snapshot.
fn newest_snapshot(folder: &Path) -> Option<u64> {
    index_of_whole(&newest_snapshot_file(folder)?)
}

/// Returns the newest complete snapshot. Ignores unfinished ones, and `snapshot.spare`, an old file
/// that the next snapshot overwrites.
fn newest_snapshot_file(folder: &Path) -> Option<PathBuf> {
    let files = if folder.exists() { files_in(folder) } else { Vec::new() };
    files.into_iter().rfind(|file| index_of_whole(file).is_some())
}

fn index_of_whole(file: &Path) -> Option<u64> {
    let name = file.file_name()?.to_str()?;
    name.strip_prefix("snapshot-")?.strip_suffix(".roster")?.parse().ok()
}
