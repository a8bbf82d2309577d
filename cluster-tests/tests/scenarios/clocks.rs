//! The alarm for nodes whose wall clocks differ.

use std::time::Duration;

use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::metrics::Metrics;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use simulator::clocks::set_offset;

use crate::three_nodes;

const TWO_HOURS_MS: i64 = 2 * 60 * 60 * 1000;

/// Checks that a node reports one `clock-skew` alarm for each of these message prefixes.
async fn has_alarms(cluster: &Cluster, node: u64, prefixes: &[&str]) -> Result<(), String> {
    let status = cluster.client().at(node).get("/v1/cluster").await.expect("a response").json();
    let alarms = status["alarms"].as_array().expect("a list").iter();
    let alarms = alarms.filter(|alarm| alarm["code"] == "clock-skew");
    let details = Vec::from_iter(alarms.filter_map(|alarm| alarm["detail"].as_str()));
    let are_expected = details.len() == prefixes.len()
        && details.iter().zip(prefixes).all(|(detail, prefix)| detail.starts_with(prefix));
    if are_expected { Ok(()) } else { Err(format!("{details:?}")) }
}

/// Waits until all nodes report these alarms.
async fn until_alarms(cluster: &Cluster, prefixes: &[&str]) {
    for node in cluster.ids() {
        until("the alarms match", READY_WITHIN, async || has_alarms(cluster, node, prefixes).await)
            .await;
    }
}

/// Returns the skew of a node in the leader's metrics, in whole seconds.
async fn skew_seconds(cluster: &Cluster, node: u64) -> f64 {
    let leader = cluster.leader().await;
    let metrics = Metrics::of(&cluster.client().at(leader)).await.expect("metrics");
    metrics.value("roster_clock_skew_seconds", &[("node", &node.to_string())]).round()
}

#[apply(simulated)]
async fn a_follower_whose_clock_is_ahead_raises_an_alarm_until_it_is_corrected() {
    let cluster = three_nodes().start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let skewed = followers[0];

    set_offset(skewed, TWO_HOURS_MS);
    let message = format!("the clock of node {skewed} is 2h ahead of");
    until_alarms(&cluster, &[&message]).await;
    assert_eq!(skew_seconds(&cluster, skewed).await, 7200.0);
    assert_eq!(cluster.last_log(leader).matches(&message).count(), 1);

    set_offset(skewed, 0);
    until_alarms(&cluster, &[]).await;
    assert_eq!(skew_seconds(&cluster, skewed).await, 0.0);
}

#[apply(simulated)]
async fn the_alarm_names_the_leader_if_its_clock_is_the_one_that_differs() {
    let cluster = three_nodes().start().await;
    let leader = cluster.leader().await;
    set_offset(leader, -90_000);
    until_alarms(&cluster, &[&format!("the clock of node {leader} is 1m 30s behind")]).await;
    assert_eq!(skew_seconds(&cluster, leader).await, -90.0);
}

#[apply(simulated)]
async fn the_round_trip_between_distant_nodes_does_not_count_as_skew() {
    let plan = three_nodes().apart(Duration::from_millis(400)).set("--election-timeout", "2s");
    let cluster = plan.start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    // When a response reaches the leader, the time in it is more than a second in the past.
    set_offset(followers[0], -900);
    set_offset(followers[1], 300);
    holds_throughout("there is no alarm", Duration::from_secs(10), async || {
        has_alarms(&cluster, leader, &[]).await
    })
    .await;
}
