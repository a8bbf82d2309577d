//! Nodes that load a large state at startup.

use cluster_tests::client::NodeClient;
use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::wait::until;
use serde_json::{Value, json};

use crate::{newest_snapshot, three_nodes};

/// Number of instances in the state, with one kilobyte each.
const INSTANCES: usize = 3_000;
const BATCH: usize = 100;

/// A loading node counts as down. It rejects heartbeats (invariant S4) immediately, so that clients
/// switch to another node.
#[tokio::test]
async fn a_loading_node_serves_only_health_checks_and_metrics() {
    let mut cluster = three_nodes().snapshot_every(10).may_stall().start().await;
    let client = cluster.client();
    let (leader, others) = cluster.leader_and_followers().await;
    register_many(&client.at(leader)).await;
    let at_leader = client.at(leader);
    let loads = others[0];
    until("the node has a recent snapshot", READY_WITHIN, async || {
        let index = newest_snapshot(&cluster.data_dir(loads).join("snapshots"));
        let applied = at_leader.node().await.map_err(|e| e.to_string())?.applied;
        let lag = applied - index.unwrap_or_default();
        if lag < 15 { Ok(()) } else { Err(format!("{lag} entries behind")) }
    })
    .await;
    let one = at_leader.register("pay", "one", "10m").await.expect("registered");

    cluster.kill(loads);
    cluster.stall_loading(true);
    cluster.start(loads, &[]);
    let at = client.at(loads);
    until("the node is loading", READY_WITHIN, async || {
        let node = at.get("/v1/node").await.map_err(|e| e.to_string())?.json();
        if node["loading"].is_string() { Ok(()) } else { Err(node.to_string()) }
    })
    .await;
    at.get("/livez").await.expect("it is live");
    at.get("/metrics").await.expect("it has metrics");
    for rejected in [
        at.heartbeat("pay", "one", one.incarnation).await.expect_err("it is down"),
        at.get("/v1/apps/pay/instances?limit=1").await.expect_err("there is no list yet"),
        at.get("/readyz").await.expect_err("it is not ready"),
    ] {
        assert_eq!((rejected.status(), rejected.code()), (Some(503), "not-ready"), "{rejected}");
    }
    at_leader.heartbeat("pay", "one", one.incarnation).await.expect("the others serve");

    cluster.stall_loading(false);
    cluster.ready().await;
    at.heartbeat("pay", "one", one.incarnation).await.expect("renewed");
    same_everywhere(&cluster).await;
}

async fn same_everywhere(cluster: &Cluster) {
    let nodes = cluster.converged().await;
    let hashes: Vec<_> = nodes.iter().map(|node| (node.applied, &node.state_hash)).collect();
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "S9: {hashes:?}");
}

async fn register_many(at: &NodeClient<'_>) {
    for first in (0..INSTANCES).step_by(BATCH) {
        let items: Vec<Value> = (first..first + BATCH)
            .map(|i| {
                json!({"op": "register", "app": "pay", "id": format!("i{i}"), "ip": "192.0.2.2",
                       "port": 8719, "ttl": "30m", "metadata": {"build": format!("{i:01000}")}})
            })
            .collect();
        let key = format!("b{first}");
        let body = json!({"items": items});
        until("a batch is registered", READY_WITHIN, async || {
            at.post_once("/v1/instances:batch", &key, &body).await.map(drop)
        })
        .await;
    }
}
