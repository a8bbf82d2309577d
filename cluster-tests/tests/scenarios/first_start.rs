//! The first start of a cluster, with failures in between.

use std::fs;
use std::time::{Duration, Instant};

use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::faults::files_in;
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use serde_json::Value;

use crate::three_nodes;

/// Number of times that all three nodes are killed during the first start, before they are left to
/// complete it.
const KILLS: usize = 8;

/// Maximum number of milliseconds from starting the nodes to killing them. Creating the cluster
/// takes less than this, so a kill can come before, during or just after the creation.
const KILLED_WITHIN_MS: usize = 900;

#[tokio::test]
async fn nodes_killed_repeatedly_during_their_first_start_form_one_cluster() {
    let mut seed = Seed::from_env("killed_at_first_start");
    let mut cluster = three_nodes().prepare();
    for _ in 0..KILLS {
        cluster.start_all();
        let after = Duration::from_millis(seed.below(KILLED_WITHIN_MS) as u64);
        tokio::time::sleep(after).await;
        println!("killed after {after:?}; cluster ids: {:?}", cluster_ids(&cluster));
        cluster.kill_all();
    }
    cluster.start_all();
    cluster.ready().await;
    let ids = cluster_ids(&cluster);
    assert!(ids[0].is_some() && ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    cluster.client().at(2).register("pay", "i1", "1m").await.expect("the cluster accepts writes");
}

/// A node refuses to start if `identity.json` says `log_begun` but the Raft log is missing. So the
/// node must set `log_begun` only after the log exists on disk.
#[tokio::test]
async fn a_node_killed_right_after_it_created_its_log_starts_again() {
    for _ in 0..5 {
        let mut cluster = three_nodes().nodes(1).prepare();
        cluster.start(1, &[]);
        let begun = Instant::now();
        while identity(&cluster, 1).is_none_or(|identity| identity["log_begun"] != true) {
            assert!(begun.elapsed() < READY_WITHIN, "no log:\n{}", cluster.last_log(1));
        }
        cluster.kill(1);
        let log = cluster.data_dir(1).join("log");
        assert!(log.is_dir() && !files_in(&log).is_empty(), "the node has no log");
        cluster.start(1, &[]);
        cluster.ready().await;
    }
}

/// Only node 1, which has the lowest id, may initialize the cluster. If it loses its disk halfway
/// through, no other node takes over. So node 1 must tell the operator what to do, instead of
/// waiting silently.
#[apply(simulated)]
async fn a_bootstrap_node_that_lost_its_disk_before_the_first_entry_reports_what_to_do() {
    let mut cluster = three_nodes().start().await;
    cluster.kill_all();
    cluster.wipe(1);
    for id in [2, 3] {
        without_log(&cluster, id).await;
    }
    for id in [2, 3] {
        cluster.start(id, &[]);
    }
    cluster.start(1, &["--replace-disk"]);
    let client = cluster.client();
    until("the node reports what to do", READY_WITHIN, async || {
        let not_ready = client.at(1).ready().await.expect_err("it is not ready");
        let detail = &not_ready.problem().detail;
        if detail.contains("move their data directories away") {
            Ok(())
        } else {
            Err(detail.clone())
        }
    })
    .await;
    cluster.kill_all();
    for id in cluster.ids() {
        cluster.wipe(id);
    }
    cluster.start_all();
    cluster.ready().await;
}

/// Resets a node's data directory to the moment when the node had recorded the cluster id but had no
/// log entry yet.
async fn without_log(cluster: &Cluster, id: u64) {
    cluster.change_identity(id, |identity| identity.log_begun = false).await;
    let dir = cluster.data_dir(id);
    for part in ["log", "snapshots"] {
        fs::remove_dir_all(dir.join(part)).expect("it goes");
    }
}

fn identity(cluster: &Cluster, id: u64) -> Option<Value> {
    let bytes = fs::read(cluster.data_dir(id).join("identity.json")).ok()?;
    Some(serde_json::from_slice(&bytes).expect("an identity is whole or not there"))
}

fn cluster_ids(cluster: &Cluster) -> Vec<Option<String>> {
    let id = |node| Some(identity(cluster, node)?["cluster"]["id"].as_str()?.to_owned());
    cluster.ids().into_iter().map(id).collect()
}
