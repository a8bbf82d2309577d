//! Heartbeats, sent to any node.

use std::time::Duration;

use cluster_tests::{apply, simulated};
use futures::future::join_all;
use reqwest::Method;
use tokio::time::sleep;

use crate::three_nodes;

#[apply(simulated)]
async fn heartbeats_that_share_a_batch_get_their_own_responses_at_every_node() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let at = client.at(cluster.leader().await);
    let registered = at.register("pay", "a", "30s").await.expect("registers");
    at.register("pay", "b", "10m").await.expect("registers");
    let stale = registered.incarnation.0 + 1;
    let (paths, expected): (Vec<_>, Vec<_>) = [
        (format!("sessions/{}/heartbeat", registered.session), "30s"),
        ("sessions/77/heartbeat".into(), "unknown-session"),
        ("apps/pay/instances/a/heartbeat".into(), "30s"),
        ("apps/pay/instances/b/heartbeat".into(), "10m"),
        (format!("apps/pay/instances/a/heartbeat?incarnation={stale}"), "stale-incarnation"),
        ("apps/pay/instances/z/heartbeat".into(), "unknown-instance"),
        ("apps/none/instances/z/heartbeat".into(), "unknown-app"),
    ]
    .into_iter()
    .unzip();
    for node in cluster.ids() {
        let at = client.at(node);
        let responses = paths.iter().map(async |path| {
            match at.send(at.request(Method::PUT, &format!("/v1/{path}"))).await {
                Ok(renewed) => renewed.json()["ttl"].as_str().expect("a TTL").to_owned(),
                Err(rejected) => rejected.code().to_owned(),
            }
        });
        assert_eq!(join_all(responses).await, expected, "node {node}");
    }
}

#[apply(simulated)]
async fn a_heartbeat_sent_to_any_node_renews_the_lease() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let at = client.at(cluster.leader().await);
    let registered = at.register("pay", "a", "10m").await.expect("registers");
    let last_heartbeat = async || {
        let seen = at.get("/v1/apps/pay/instances/a").await.expect("is there");
        seen.json()["last_heartbeat"].as_str().expect("a time").to_owned()
    };
    for node in cluster.ids() {
        sleep(Duration::from_secs(2)).await;
        let before = last_heartbeat().await;
        client.at(node).heartbeat("pay", "a", registered.incarnation).await.expect("renewed");
        // Timestamps in the same format can be compared as strings. Their milliseconds depend on
        // rounding.
        let second = |time: &str| time[.."2026-11-21T20:36:17".len()].to_owned();
        assert!(second(&last_heartbeat().await) > second(&before), "node {node}");
    }
}
