//! Real nodes, with their files, threads and sockets, get one fault after the other while clients
//! work. The fuzzer does far more of this, but in the simulation.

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
    writes_go_on(&history).await;

    let killed = cluster.leader().await;
    cluster.kill(killed);
    writes_go_on(&history).await;
    cluster.start(killed, &[]);
    cluster.ready().await;

    let paused = cluster.leader().await;
    cluster.pause(paused);
    writes_go_on(&history).await;
    cluster.resume_node(paused);

    let stopped = cluster.leader().await;
    cluster.stop(stopped).await;
    writes_go_on(&history).await;

    cluster.kill_all();
    cluster.start_all();
    cluster.ready().await;
    writes_go_on(&history).await;

    load.stop().await;
    history.check(&cluster).await;
}

async fn writes_go_on(history: &History) {
    let wanted = history.acknowledged() + WRITES;
    until("further writes are acknowledged", READY_WITHIN, async || match history.acknowledged() {
        writes if writes >= wanted => Ok(()),
        writes => Err(format!("{writes} of {wanted}")),
    })
    .await;
}
