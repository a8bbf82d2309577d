//! Nodes that load a large state at startup.

use std::time::Duration;

use cluster_tests::client::{Answer, NodeClient};
use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::wait::until;
use serde_json::{Value, json};

use crate::{newest_snapshot, three_nodes};

/// Number of instances. A debug build needs at least a second to load them.
const INSTANCES: usize = 20_000;
const BATCH: usize = 500;

/// Maximum number of restarts to catch the node while it is loading. On a fast machine, loading may
/// be over before the first request.
const STARTS_MAX: usize = 10;

/// Time limit for a snapshot. Nodes write it at low priority, which is very slow on a busy machine.
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(300);

/// TTL of the instance and of the session whose heartbeats go to the loading node.
const TTL: &str = "5s";

/// A client may know the address of only one node, so a node has to accept heartbeats even while it
/// loads its state.
#[tokio::test]
async fn a_loading_node_accepts_heartbeats_and_refuses_other_requests() {
    let mut cluster = three_nodes().snapshot_every(20).start().await;
    let client = cluster.client();
    let (leader, others) = cluster.leader_and_followers().await;
    register_many(&client.at(leader)).await;
    let (at_leader, loads) = (client.at(leader), others[0]);
    until("the node has a recent snapshot", SNAPSHOT_WITHIN, async || {
        let index = newest_snapshot(&cluster.data_dir(loads).join("snapshots"));
        let applied = at_leader.node().await.map_err(|e| e.to_string())?.applied;
        let lag = applied - index.unwrap_or_default();
        if lag < 25 { Ok(()) } else { Err(format!("{lag} entries behind")) }
    })
    .await;
    let one = at_leader.register("pay", "one", TTL).await.expect("registered");
    let session = at_leader.post_once("/v1/sessions", "s", &json!({"ttl": TTL})).await;
    let session = session.expect("opened").json()["session"].as_str().expect("an id").to_owned();

    let at = client.at(loads);
    let heartbeat = format!("/v1/sessions/{session}/heartbeat");
    let mut taken = 0;
    for _ in 0..STARTS_MAX {
        let before_it_loads = last_heard(&at_leader).await;
        cluster.kill(loads);
        cluster.start(loads, &[]);
        until("the node is ready", READY_WITHIN, async || {
            let Some(before) = loading_step(&at).await else {
                return at.ready().await.map_err(|e| e.to_string());
            };
            let responses = [
                at.heartbeat("pay", "one", one.incarnation).await,
                at.put(&heartbeat, &json!({})).await,
                at.post_once("/v1/heartbeats", "", &json!({"sessions": [session]})).await,
            ];
            let listed = at.get("/v1/apps/pay/instances?limit=1").await;
            let Some(after) = loading_step(&at).await else { return Err(before) };
            for response in &responses {
                assert!(response.is_ok(), "between {before:?} and {after:?}: {response:?}");
            }
            let renewed = responses.last().and_then(|many| many.as_ref().ok()).map(Answer::json);
            assert_eq!(renewed.expect("an answer")["renewed"], 1);
            // Timestamps of the same format sort as text.
            let heard = last_heard(&at_leader).await;
            assert!(
                heard > before_it_loads,
                "S4: acknowledged, but the leader did not receive it: {heard}"
            );
            let refused = listed.expect_err("the list is not available yet");
            assert_eq!((refused.status(), refused.code()), (Some(503), "not-ready"), "{refused}");
            taken += 1;
            Err(after)
        })
        .await;
        at.heartbeat("pay", "one", one.incarnation).await.expect("S4: still registered");
        at.put(&heartbeat, &json!({})).await.expect("S4: still registered");
        if taken > 0 {
            break;
        }
    }
    println!("{taken} rounds of heartbeats accepted while loading");
    at.get(&format!("/v1/sessions/{session}")).await.expect("S4: still registered");
    same_everywhere(&cluster).await;
}

/// Returns the time of the instance's last heartbeat, as the leader reports it.
async fn last_heard(leader: &NodeClient<'_>) -> String {
    let seen = leader.get("/v1/apps/pay/instances/one").await.expect("S4: still registered").json();
    seen["last_heartbeat"].as_str().unwrap_or_default().to_owned()
}

/// Returns the node's loading step, or `None` if it is not loading or does not answer yet.
async fn loading_step(at: &NodeClient<'_>) -> Option<String> {
    let node = at.get("/v1/node").await.ok()?.json();
    node["loading"].as_str().map(str::to_owned)
}

async fn same_everywhere(cluster: &Cluster) {
    let nodes = cluster.converged().await;
    let hashes: Vec<_> = nodes.iter().map(|node| (node.applied, &node.state_hash)).collect();
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "S9: {hashes:?}");
}

async fn register_many(at: &NodeClient<'_>) {
    let with_timeout = Duration::from_secs(60);
    for first in (0..INSTANCES).step_by(BATCH) {
        let items: Vec<Value> = (first..first + BATCH)
            .map(|i| {
                json!({"op": "register", "app": "pay", "id": format!("i{i}"), "ip": "192.0.2.2",
                       "port": 8719, "ttl": "30m", "metadata": {"build": "0123456789abcdef"}})
            })
            .collect();
        let (key, body) = (format!("b{first}"), json!({"items": items}));
        until("a batch is registered", with_timeout, async || {
            at.post_once("/v1/instances:batch", &key, &body).await.map(drop)
        })
        .await;
    }
}
