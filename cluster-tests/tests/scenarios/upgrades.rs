//! Nodes of two versions in one cluster. Run this test before each release, with a build of the
//! previous release's tag or commit:
//!
//! ```text
//! git worktree add /tmp/last-release TAG && cargo build --manifest-path /tmp/last-release/Cargo.toml
//! ROSTER_OLD_BINARY=/tmp/last-release/target/debug/roster cargo xtask upgrade
//! ```

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster_tests::cluster::{Cluster, Plan};
use cluster_tests::history::History;
use cluster_tests::load::{Load, Shape};
use cluster_tests::seed::Seed;
use roster_client::{Call, Client, Error, LockSettings, Registration};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs another version: ROSTER_OLD_BINARY=target/debug/roster of the last release"]
async fn nodes_are_upgraded_and_downgraded_one_by_one_without_a_failed_call() {
    let old = std::env::var("ROSTER_OLD_BINARY").expect("ROSTER_OLD_BINARY is a program");
    let (old, new) = (Path::new(&old), Path::new(env!("CARGO_BIN_EXE_roster-under-test")));
    let mut cluster = Plan::new(old).start().await;
    let history = History::new();
    let shape = Shape {
        app: "pay".into(),
        writers: 2,
        readers: 2,
        renewers: 10,
        renewer_ttl: Duration::from_secs(3),
        lockers: 2,
    };
    let seed = &mut Seed::from_env("upgrades");
    let load = Load::start(&cluster.client(), &history, &shape, seed);
    let ends = AtomicBool::new(false);
    let calls = calls(Client::new(&cluster.endpoints(0)).expect("a client"), &ends);
    let rolls = async {
        for binary in [new, old, new] {
            roll(&mut cluster, binary, &history).await;
        }
        ends.store(true, Ordering::Relaxed);
    };
    let (calls, ()) = tokio::join!(calls, rolls);
    println!("{} calls succeeded", calls.expect("no call fails"));
    load.stop().await;

    let before = cluster.client().at(1).get("/v1/cluster").await.expect("answered").json();
    let upgraded = cluster.run(&["cluster", "upgrade"]).await;
    assert!(upgraded.status.success(), "{upgraded:?}");
    let after = cluster.client().at(1).get("/v1/cluster").await.expect("answered").json();
    assert!(after["level"].as_u64() >= before["level"].as_u64() && after["can_upgrade"] == false);
    history.check(&cluster).await;
}

/// Restarts all nodes with another version, one after the other, the leader last.
async fn roll(cluster: &mut Cluster, binary: &Path, history: &History) {
    cluster.use_binary(binary);
    let (leader, mut nodes) = cluster.leader_and_followers().await;
    nodes.push(leader);
    for id in nodes {
        cluster.stop(id).await;
        cluster.start(id, &[]);
        cluster.ready().await;
        for status in cluster.converged().await {
            history.saw_state(&status);
        }
    }
}

/// Sends calls of several kinds until `ends` is set or a call fails. Returns how many it sent.
async fn calls(client: Client, ends: &AtomicBool) -> Result<usize, Error> {
    let instance = Registration { ip: "192.0.2.1".into(), port: 1, ..Registration::default() };
    let mut count = 0;
    while !ends.load(Ordering::Relaxed) {
        client.register("orders", &format!("i{}", count % 10), &instance).await?;
        client.send(Call::get("/v1/apps/orders/instances".into())).await?;
        let rules = Call::put("/v1/apps/orders/documents/rules".into());
        client.send(rules.json(&json!({ "count": count }))?).await?;
        client.lock("db", &LockSettings::default()).await?.release().await?;
        count += 5;
    }
    Ok(count)
}
