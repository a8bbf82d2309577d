//! Clusters without a quorum: two of three nodes are down.

use std::fs;
use std::time::Duration;

use cluster_tests::client::{CallError, CallResult};
use cluster_tests::cluster::Cluster;
use cluster_tests::metrics::Metrics;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use roster_client::Incarnation;
use roster_storage::disk::{LOG_DIR, SNAPSHOTS_DIR};
use serde_json::json;

use crate::three_nodes;

/// How long a node may take to notice that it has lost or regained its quorum.
const WITHIN: Duration = Duration::from_secs(20);

#[apply(simulated)]
async fn a_leader_alone_serves_only_reads_that_may_be_stale() {
    let mut cluster = three_nodes().set("--request-timeout", "1s").start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    client.at(leader).register("pay", "a", "1m").await.expect("registered");
    followers.into_iter().for_each(|id| cluster.kill(id));
    // The leader has usually not noticed the loss of its followers yet, so it accepts this write
    // and waits in vain for a majority.
    let write = client.at(leader).register("mail", "a", "1m").await.expect_err("no majority");
    let detail = &write.problem().detail;
    assert!(!detail.contains(" ms"), "it names a time other than the client's wait: {detail}");
    wait_for_no_leader(&cluster, leader, "candidate").await;
    serves_only_stale_reads(&mut cluster, leader).await;
}

#[apply(simulated)]
async fn a_follower_alone_serves_only_reads_that_may_be_stale() {
    let mut cluster = three_nodes().set("--request-timeout", "1s").start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    client.at(leader).register("pay", "a", "1m").await.expect("registered");
    // This read waits until the node has the registration, which the stale read below needs.
    client.at(followers[1]).list("pay").await.expect("listed");
    cluster.kill(followers[0]);
    cluster.kill(leader);
    wait_for_no_leader(&cluster, followers[1], "follower").await;
    serves_only_stale_reads(&mut cluster, followers[1]).await;
}

#[apply(simulated)]
async fn a_lone_leader_reports_a_leader_again_once_another_node_is_back() {
    let mut cluster = three_nodes().set("--request-timeout", "1s").start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    followers.iter().for_each(|id| cluster.kill(*id));
    wait_for_no_leader(&cluster, leader, "candidate").await;
    cluster.start(followers[0], &[]);
    cluster.ready().await;
    cluster.leader().await;
    let at = client.at(leader);
    until("the alarm is over", WITHIN, async || {
        let view = at.get("/v1/cluster").await.map_err(|e| e.to_string())?.json();
        let alarms = view["alarms"].as_array().into_iter().flatten().map(|alarm| &alarm["code"]);
        let healthy = view["leader"].is_string() && alarms.eq([&json!("quorum-at-risk")]);
        if healthy { Ok(()) } else { Err(format!("{} {}", view["leader"], view["alarms"])) }
    })
    .await;
    at.register("pay", "b", "1m").await.expect("registered");
}

#[apply(simulated)]
async fn a_node_that_has_not_got_the_state_yet_gives_readers_no_empty_lists() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    client.at(1).register("pay", "a", "1m").await.expect("registered");
    cluster.kill_all();
    // Put node 2 into the state of a node that has joined, but lost its leader before the state
    // arrived.
    let dir = cluster.data_dir(2);
    for part in [LOG_DIR, SNAPSHOTS_DIR, "history"] {
        fs::remove_dir_all(dir.join(part)).expect("it is removed");
    }
    cluster.change_identity(2, |identity| identity.log_begun = false).await;
    cluster.start(2, &[]);
    until("Raft runs", WITHIN, async || {
        let log = cluster.last_log(2);
        if log.contains("Raft started") { Ok(()) } else { Err(log) }
    })
    .await;
    for path in [
        "/v1/health/service/pay",
        "/v1/prometheus/targets",
        "/v1/instances?consistency=stale",
        "/readyz?stale",
    ] {
        let rejected = client.at(2).get(path).await.expect_err(path);
        assert_eq!((rejected.status(), rejected.code()), (Some(503), "not-ready"), "{path}");
    }
}

/// Waits until the only running node reports in its status, alarms and metrics that there is no
/// leader. `role` is the role that the node has to report.
async fn wait_for_no_leader(cluster: &Cluster, alone: u64, role: &str) {
    let client = cluster.client();
    let at = client.at(alone);
    until("the node reports no leader", WITHIN, async || {
        let node = at.node().await.map_err(|e| e.to_string())?;
        if (node.leader.as_deref(), node.role.as_str()) != (None, role) {
            return Err(format!("role {}, leader {:?}", node.role.as_str(), node.leader));
        }
        let view = at.get("/v1/cluster").await.map_err(|e| e.to_string())?.json();
        if !view["leader"].is_null() || view["alarms"][0]["code"] != "no-quorum" {
            return Err(format!("{} {}", view["leader"], view["alarms"]));
        }
        let detail = view["alarms"][0]["detail"].as_str().unwrap_or_default();
        assert!(detail.contains("can reach only 1 of 3 voters"), "{detail}");
        let metrics = Metrics::of(&at).await.map_err(|e| e.to_string())?;
        let flags = ["roster_raft_is_leader", "roster_raft_has_leader"];
        let values = flags.map(|flag| metrics.value(flag, &[]));
        if values == [0.0, 0.0] { Ok(()) } else { Err(format!("{flags:?} = {values:?}")) }
    })
    .await;
}

async fn serves_only_stale_reads(cluster: &mut Cluster, alone: u64) {
    let client = cluster.client();
    let at = client.at(alone);

    let write = at.register("pay", "b", "1m").await.expect_err("there is no majority");
    match write.status() {
        Some(503) => assert!(!write.is_unknown() && write.code() == "no-leader", "{write}"),
        Some(504) => assert!(write.is_unknown() && write.code() == "timeout", "{write}"),
        _ => panic!("{write}"),
    }
    let heartbeat = at
        .heartbeat("pay", "a", Incarnation(0))
        .await
        .expect_err("the leadership cannot be confirmed");
    assert_eq!((heartbeat.status(), heartbeat.code()), (Some(503), "no-leader"), "{heartbeat}");
    let read = at.list("pay").await.expect_err("the leadership cannot be confirmed");
    assert_eq!((read.status(), read.code()), (Some(503), "no-leader"), "{read}");

    for failed in [&write, &heartbeat, &read] {
        let detail = &failed.problem().detail;
        assert!(
            !detail.contains(['{', '[', '_']),
            "the detail is not a readable sentence: {detail}"
        );
        assert!(failed.problem().body["leader"].is_null(), "{failed}");
    }

    let stale: CallResult = at.get("/v1/apps/pay/instances?consistency=stale").await;
    let stale = stale.expect("a stale read is served");
    assert_eq!(stale.consistency.as_deref(), Some("stale"), "the response is marked as stale");
    assert_eq!(stale.json()["instances"][0]["id"], "a");
    assert!(stale.revision > 0, "the response has its revision");
    at.get("/livez").await.expect("the process is alive");
    until("it is not ready", Duration::from_secs(5), async || match at.ready().await {
        Ok(()) => Err("it is ready"),
        Err(_) => Ok(()),
    })
    .await;
    at.get("/readyz?stale").await.expect("it is ready for readers");

    // With a quorum, the node works again. If the failed write was reported to have no effect, its
    // instance must not appear now.
    for id in cluster.ids() {
        if !cluster.runs(id) {
            cluster.start(id, &[]);
        }
    }
    cluster.ready().await;
    let (_, listed) = at.list("pay").await.expect("listed");
    assert!(listed.iter().any(|instance| instance.id == "a"));
    if matches!(write, CallError::NotApplied(_)) {
        assert!(
            listed.iter().all(|instance| instance.id != "b"),
            "a write that was reported to have no effect took effect"
        );
    }
    at.register("pay", "c", "1m").await.expect("registered");
}
