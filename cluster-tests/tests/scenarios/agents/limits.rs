//! Limits that growth can reach are measured, documented, and reported before they are reached.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::client::NodeClient;
use cluster_tests::metrics::Metrics;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use roster_agent::{dns, status, xds};
use serde_json::json;

use super::{Host, node_with_tokens, put_token, service, settings};

/// How long a node may take to measure its limits again.
const MEASURES_WITHIN: Duration = Duration::from_secs(15);

/// Returns the names in the first column of a section of the reference page.
fn documented(heading: &str) -> BTreeSet<String> {
    let page = include_str!("../../../../docs/reference/limits.md");
    let section = page.split("\n## ").find(|it| it.starts_with(heading)).expect(heading);
    let names = section.lines().filter_map(|row| row.strip_prefix("| `")?.split('`').next());
    names.map(str::to_owned).collect()
}

async fn measured(at: NodeClient<'_>, metric: &str) -> BTreeSet<String> {
    let samples = Metrics::of(&at).await.expect("metrics").samples.into_iter();
    samples.filter(|it| it.name == metric).map(|it| it.labels["limit"].clone()).collect()
}

#[apply(simulated)]
async fn the_reference_page_lists_the_limits_that_nodes_and_agents_measure() {
    let cluster = node_with_tokens().await;
    let host = Host::with_pay(&cluster, 1).await;
    let any = simulator::network::address(simulator::MAIN_HOST, 0);
    host.server.listen_with_tokens(any).expect("it listens");
    status::serve(&host.agent, any).expect("it listens");
    dns::serve(&host.agent, any, host.zone.clone()).await.expect("it listens");
    let xds = xds::Server::new(&host.agent, xds::Settings::of(vec!["pay".into()]));
    xds.expect("a server").listen(any).expect("it listens");

    let of_node = measured(cluster.client().at(1), "roster_limit_max").await;
    assert_eq!(of_node, documented("Measured limits of a node"));
    let of_agent = measured(host.port.at(0), "roster_agent_limit_max").await;
    assert_eq!(of_agent, documented("Measured limits of an agent"));
}

#[apply(simulated)]
async fn an_alarm_names_the_setting_while_80_percent_of_a_quota_are_in_use() {
    let cluster = node_with_tokens().await;
    let token = put_token(&cluster, json!({"grants": ["join *"], "quotas": {"objects": 10}})).await;
    // With the session and the app, these are eight objects.
    let services = (1..=6).map(|id| service(json!({"name": "pay", "id": id.to_string()})));
    let _host = Host::with(&cluster.endpoints(0), token, settings(1), services.collect());
    let client = cluster.client();
    let alarm = async || {
        let view = client.at(1).get("/v1/cluster").await.expect("a response").json();
        let mut alarms = view["alarms"].as_array().expect("a list").iter();
        let near = alarms.find(|alarm| alarm["code"] == "limit-near");
        near.map(|alarm| alarm["detail"].to_string())
    };
    let detail =
        until("the alarm is raised", MEASURES_WITHIN, async || alarm().await.ok_or("no alarm"))
            .await;
    assert!(detail.contains("8 of 10") && detail.contains("--quota objects="), "{detail}");

    put_token(&cluster, json!({"grants": ["join *"], "quotas": {"objects": 11}})).await;
    until("the alarm ends", MEASURES_WITHIN, async || alarm().await.map_or(Ok(()), Err)).await;
}
