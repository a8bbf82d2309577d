//! Clusters with long round-trip times between their nodes.

use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::cluster::{Plan, READY_WITHIN};
use cluster_tests::metrics::Metrics;
use cluster_tests::simulation::certificates;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use serde_json::{Value, json};

use crate::three_nodes;

/// Longest usual round-trip time between regions of one continent.
const REGIONS: Duration = Duration::from_millis(75);

/// Longest usual round-trip time between neighbouring continents.
const CONTINENTS: Duration = Duration::from_millis(150);

/// A longer round-trip time than between any two places on Earth.
const TOO_FAR: Duration = Duration::from_millis(400);

#[apply(simulated)]
async fn three_regions_are_served_with_the_default_settings() {
    serves_and_replaces_its_leader(three_nodes().apart(REGIONS)).await;
}

#[apply(simulated)]
async fn three_continents_are_served_with_a_longer_election_timeout() {
    let plan = three_nodes().apart(CONTINENTS).set("--election-timeout", "500ms");
    serves_and_replaces_its_leader(plan).await;
}

/// Without lease reads, the leader waits for a majority to confirm its leadership before each check
/// for expired sessions. It must not mistake this wait for a stall of its own process. Stalls do
/// not count towards TTLs, so sessions would expire far too late.
#[apply(simulated)]
async fn distance_does_not_lengthen_ttls() {
    let plan = three_nodes().apart(CONTINENTS).set("--election-timeout", "1s");
    let cluster = plan.set("--lease-reads", false).start().await;
    let client = cluster.client();
    let leader = cluster.leader().await;
    let at = client.at(leader);
    let paused = async || {
        let metrics = Metrics::of(&at).await.expect("metrics");
        metrics.value("roster_lease_clock_paused_seconds_total", &[])
    };
    let before = paused().await;
    at.register("pay", "a", "1s").await.expect("registered");
    until("it is evicted", READY_WITHIN, async || {
        let gone = at.get("/v1/apps/pay/instances/a").await.err();
        gone.filter(|e| e.status() == Some(404)).ok_or("it is there")
    })
    .await;
    assert_eq!(paused().await, before, "the clock of the leases was paused");
}

async fn serves_and_replaces_its_leader(plan: Plan) {
    let mut cluster = plan.start().await;
    let client = cluster.client();
    let term = client.at(cluster.leader().await).node().await.expect("responds").term;
    for i in 0..10 {
        for node in cluster.ids() {
            let at = client.at(node);
            at.register("pay", &format!("{node}-{i}"), "1m").await.expect("registered");
        }
    }
    let leader = cluster.leader().await;
    wait_without_alarms(&client, leader).await;
    assert_eq!(
        client.at(leader).node().await.expect("responds").term,
        term,
        "the leader has changed"
    );

    cluster.kill(leader);
    let next = cluster.leader().await;
    client.at(next).register("pay", "after", "1m").await.expect("registered");
}

#[apply(simulated)]
async fn nodes_too_far_apart_raise_an_alarm_whose_advice_helps() {
    let mut cluster = three_nodes().apart(TOO_FAR).prepare();
    cluster.start_all();
    let client = cluster.client();
    let detail = until("there is an alarm", READY_WITHIN, async || {
        let status = client.at(1).get("/v1/cluster").await.map_err(|e| e.to_string())?.json();
        let alarms: &Vec<Value> = status["alarms"].as_array().expect("a list");
        let alarm = alarms.iter().find(|alarm| alarm["code"] == "slow-network");
        alarm
            .and_then(|alarm| alarm["detail"].as_str())
            .map(str::to_owned)
            .ok_or(status.to_string())
    })
    .await;
    const ADVICE: &str = "Set --election-timeout to at least ";
    assert!(cluster.last_log(1).contains(ADVICE), "the log does not say it: {detail}");
    let advice = detail.split(ADVICE).nth(1).expect("an advice");
    let timeout = advice.split(' ').next().expect("a duration");

    drop(cluster);
    let cluster = three_nodes().apart(TOO_FAR).set("--election-timeout", timeout).start().await;
    let client = cluster.client();
    for node in cluster.ids() {
        client.at(node).register("pay", &node.to_string(), "1m").await.expect("registered");
    }
    wait_without_alarms(&client, 1).await;
}

#[apply(simulated)]
async fn distant_nodes_have_time_for_a_tls_handshake() {
    let plan = three_nodes().apart(TOO_FAR).set("--election-timeout", "2s");
    let plan = plan.set("--certs", certificates()).set("--allow-unauthenticated", true);
    let cluster = plan.start().await;
    cluster.client().at(2).register("pay", "a", "1m").await.expect("registered");
}

/// Waits until there are no alarms.
async fn wait_without_alarms(client: &Client, node: u64) {
    until("there are no alarms", READY_WITHIN, async || {
        let status = client.at(node).get("/v1/cluster").await.map_err(|e| e.to_string())?.json();
        if status["alarms"] == json!([]) { Ok(()) } else { Err(status["alarms"].to_string()) }
    })
    .await;
}
