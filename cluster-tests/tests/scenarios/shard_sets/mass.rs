//! A shard set with 2,000 shards and 20 workers.

use cluster_tests::client::{NodeClient, instance};
use cluster_tests::sets::{put_set, shards};
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{PLANNED_WITHIN, are_balanced, by_id, loads, wait_until_assigned};
use crate::three_nodes;

const SET: &str = "poll";
const WORKERS: usize = 20;
const TRANSPORTS: usize = 2_000;

/// Number of registrations in one call.
const BATCH: usize = 500;

#[apply(simulated)]
async fn only_the_shards_of_a_leaving_worker_move() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let at = client.at(followers[0]);
    for worker in 0..WORKERS {
        at.register("fetchers", &format!("f{worker}"), "10m").await.expect("registered");
    }
    put_set(&at, SET, "fetchers", &["pay"]).await;
    register_transports(&at).await;
    wait_until_assigned(&at, SET, TRANSPORTS, WORKERS).await;
    let before = by_id(&at, SET).await;
    let held: Vec<_> = before.values().cloned().collect();
    assert!(are_balanced(&held, WORKERS), "{:?}", loads(&held));

    at.delete(&instance("fetchers", "f7")).await.expect("it leaves");
    let removed = Instant::now();
    let reader = client.at(leader);
    until("its shards have new holders", PLANNED_WITHIN, async || {
        let now = shards(&reader, SET).await.map_err(|e| e.to_string())?;
        let left = now.iter().filter(|s| s.holder.as_deref().is_none_or(|by| by == "f7")).count();
        if left == 0 { Ok(()) } else { Err(format!("{left} have none")) }
    })
    .await;
    println!(
        "all shards have new holders {} ms after the worker left",
        removed.elapsed().as_millis()
    );

    wait_until_assigned(&at, SET, TRANSPORTS, WORKERS - 1).await;
    let mut moved = 0;
    for node in cluster.ids() {
        let after = by_id(&client.at(node), SET).await;
        assert_eq!(after.len(), TRANSPORTS, "node {node}");
        for (id, was) in &before {
            let is = &after[id];
            if was.holder.as_deref() == Some("f7") {
                assert!(
                    is.fencing_token > was.fencing_token,
                    "{id} has a new holder, but no newer fencing token: {is:?}"
                );
                moved += 1;
            } else {
                assert_eq!(is, was, "node {node}: a shard of another worker changed");
            }
        }
        let held: Vec<_> = after.into_values().collect();
        assert!(are_balanced(&held, WORKERS - 1), "{:?}", loads(&held));
    }
    assert_eq!(moved, TRANSPORTS / WORKERS * cluster.ids().len());
}

/// Registers the instances that become the set's shards, in batches and on one shared session.
async fn register_transports(at: &NodeClient<'_>) {
    let session = at.post_once("/v1/sessions", "transports", &json!({"ttl": "10m"})).await;
    let session = session.expect("opened").json()["session"].clone();
    for first in (0..TRANSPORTS).step_by(BATCH) {
        let items: Vec<Value> = (first..first + BATCH)
            .map(|i| {
                json!({"op": "register", "app": "pay", "id": format!("t{i}"), "ip": "192.0.2.2",
                       "port": 8719, "session": session})
            })
            .collect();
        let key = format!("b{first}");
        let body = json!({"items": items});
        at.post_once("/v1/instances:batch", &key, &body).await.expect("registered");
    }
}
