//! Injects a series of faults into real nodes, with real files, threads and sockets, while clients
//! are active. The fuzzer covers far more faults, but only in the simulation.

use std::time::Duration;

use cluster_tests::cluster::READY_WITHIN;
use cluster_tests::history::History;
use cluster_tests::load::{Load, Shape};
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;

use crate::three_nodes;

/// Number of writes that have to be acknowledged during and after each fault.
const WRITES: usize = 20;

#[tokio::test]
async fn killed_paused_and_stopped_nodes_lose_no_write_and_grant_no_lock_twice() {
    let mut cluster = three_nodes().snapshot_every(50).start().await;
    let history = History::new();
    let shape = Shape {
        app: "pay".into(),
        writers: 2,
        readers: 1,
        renewers: 3,
        renewer_ttl: Duration::from_secs(20),
        lockers: 2,
    };
    let load =
        Load::start(&cluster.client(), &history, &shape, &mut Seed::from_env("mixed_faults"));
    wait_for_writes(&history).await;

    let killed = cluster.leader().await;
    cluster.kill(killed);
    wait_for_writes(&history).await;
    cluster.start(killed, &[]);
    cluster.ready().await;

    let paused = cluster.leader().await;
    cluster.pause(paused);
    wait_for_writes(&history).await;
    cluster.resume_node(paused);

    let stopped = cluster.leader().await;
    cluster.stop(stopped).await;
    wait_for_writes(&history).await;

    cluster.kill_all();
    cluster.start_all();
    cluster.ready().await;
    wait_for_writes(&history).await;

    load.stop().await;
    history.check(&cluster).await;
}

async fn wait_for_writes(history: &History) {
    let wanted = history.acknowledged() + WRITES;
    until("further writes are acknowledged", READY_WITHIN, async || match history.acknowledged() {
        writes if writes >= wanted => Ok(()),
        writes => Err(format!("{writes} of {wanted}")),
    })
    .await;
}
