//! Log lines of nodes that serve requests.

use cluster_tests::client::NodeClient;
use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use reqwest::Method;
use serde_json::{Value, json};

use crate::three_nodes;

fn lines(cluster: &Cluster, node: u64) -> Vec<Value> {
    let log = cluster.last_log(node);
    let line = |line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"));
    // Leave out the last line, which the node may still be writing.
    let whole = log.rfind('\n').map_or("", |end| &log[..end]);
    whole.lines().map(line).collect()
}

fn of_request<'a>(lines: &'a [Value], id: &str) -> Vec<&'a Value> {
    let has_id = |line: &&Value| line["request_id"] == id || line["span"]["request_id"] == id;
    lines.iter().filter(has_id).collect()
}

/// Sends a request with the given request id and ignores the result.
async fn send(at: &NodeClient<'_>, method: Method, path: &str, id: &str) {
    drop(at.send(at.request(method, path).header("request-id", id)).await);
}

#[apply(simulated)]
async fn failed_requests_are_logged_once_with_their_id_and_ordinary_ones_are_not() {
    let mut cluster = three_nodes().set("--request-timeout", "1s").start().await;
    let client = cluster.client();
    let at = client.at(1);
    send(&at, Method::GET, "/v1/apps", "ordinary").await;
    send(&at, Method::GET, "/v1/apps/none", "rejected").await;
    cluster.kill(2);
    cluster.kill(3);
    until("no leader is known", READY_WITHIN, async || match at.ready().await {
        Err(e) if e.problem().detail.contains("leader") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    send(&at, Method::GET, "/v1/apps", "failed").await;
    let lines = lines(&cluster, 1);
    let failed = of_request(&lines, "failed");
    assert_eq!(failed.len(), 1, "{failed:?}");
    let line = failed[0];
    assert_eq!((&line["level"], &line["route"]), (&json!("WARN"), &json!("/v1/apps")));
    assert_eq!((&line["code"], &line["status"]), (&json!("no-leader"), &json!(503)));
    assert!(line["revision"].as_u64().is_some_and(|revision| revision > 0), "{line}");
    assert!(of_request(&lines, "ordinary").is_empty() && of_request(&lines, "rejected").is_empty());
    let probes = lines.iter().filter(|line| line["route"] == "/readyz");
    assert_eq!(probes.count(), 0, "a failed probe is not logged");
}

#[tokio::test]
async fn the_access_log_has_a_line_for_each_request() {
    let mut cluster = three_nodes().nodes(1).prepare();
    cluster.start_with_setting(1, "--log", "info,roster::access=debug");
    cluster.ready().await;
    let client = cluster.client();
    let at = client.at(1);
    let registered = at.register("pay", "a", "1h").await.expect("registered");
    let heartbeat = "/v1/apps/pay/instances/a/heartbeat";
    send(&at, Method::PUT, heartbeat, "heartbeat").await;
    send(&at, Method::GET, "/nowhere", "nowhere").await;
    let lines = until("the last request is logged", READY_WITHIN, async || {
        let lines = lines(&cluster, 1);
        if of_request(&lines, "nowhere").is_empty() { Err("not yet") } else { Ok(lines) }
    })
    .await;
    let heartbeat = of_request(&lines, "heartbeat");
    assert_eq!(heartbeat.len(), 1, "{heartbeat:?}");
    assert_eq!(heartbeat[0]["route"], "/v1/apps/{app}/instances/{id}/heartbeat");
    assert_eq!((&heartbeat[0]["method"], &heartbeat[0]["status"]), (&json!("PUT"), &json!(200)));
    assert!(heartbeat[0]["seconds"].as_f64().is_some_and(|seconds| seconds > 0.0));
    assert!(heartbeat[0]["revision"].as_u64() >= Some(registered.incarnation.0));
    assert_eq!(of_request(&lines, "nowhere")[0]["route"], "unmatched");
}

#[apply(simulated)]
async fn cluster_events_are_logged_with_term_and_index() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let leader = cluster.leader().await;
    client.at(leader).register("pay", "a", "1h").await.expect("registered");
    cluster.stop(leader).await;
    let next = cluster.leader().await;
    // Poll the log, because a node may respond as the leader before it has logged its election.
    let wait_for_line = async |node: u64, message: &str| {
        until(&format!("node {node} logs: {message}"), READY_WITHIN, async || {
            let lines = lines(&cluster, node);
            let found = lines.iter().rev().find(|line| line["message"] == message).cloned();
            found.ok_or("not yet")
        })
        .await
    };
    for (node, message) in [
        (leader, "stopping"),
        (leader, "transferring leadership"),
        (leader, "leader elected"),
        (next, "leader elected"),
        (next, "this node is now the leader and accepts heartbeats"),
        (next, "state loaded, Raft started"),
    ] {
        let line = wait_for_line(node, message).await;
        assert!(line["term"].is_u64() && line["revision"].is_u64(), "{line}");
    }
    assert_eq!(wait_for_line(next, "leader elected").await["leader"], next);
    assert_eq!(
        wait_for_line(next, "a node is not responding to the leader; check whether it is running")
            .await["node"],
        leader
    );
    assert!(wait_for_line(leader, "stopped").await["revision"].as_u64() > Some(0));
}

#[tokio::test]
async fn a_node_of_a_debug_build_warns_about_it_once() {
    let cluster = three_nodes().nodes(1).start().await;
    let warnings = cluster.last_log(1).matches("use `cargo build --release`").count();
    assert_eq!(warnings, usize::from(cfg!(debug_assertions)));
}
