//! Limits that growth can reach are measured, documented, and reported before they are reached.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::client::{Client, NodeClient};
use cluster_tests::cluster::Cluster;
use cluster_tests::metrics::Metrics;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use reqwest::Method;
use roster_agent::diagnosis::HOST_PATH;
use roster_agent::{Agent, consul, dns, status, xds};
use serde_json::json;
use tokio::time::sleep;

use super::{Host, node_with_tokens, put_secret, put_token, service, settings};
use crate::three_nodes;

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

/// Starts an agent with a token and this many instances of `pay`.
fn host_with_token(cluster: &Cluster, token: Option<String>, instances: u32) -> Host {
    let services = (1..=instances).map(|id| service(json!({"name": "pay", "id": id.to_string()})));
    Host::with(&format!("http://{}", cluster.api(1)), token, settings(1), services.collect())
}

#[apply(simulated)]
async fn the_reference_page_lists_the_limits_that_a_node_measures() {
    let cluster = node_with_tokens().await;
    let token = put_token(&cluster, json!({"grants": ["join *"]})).await;
    let _host = host_with_token(&cluster, token, 1);
    let client = cluster.client();
    let at = client.at(1);
    at.put("/v1/apps/workers", &json!({})).await.expect("an app");
    at.put("/v1/apps/workers/ring", &json!({})).await.expect("a ring");
    let opened = at.post_once("/v1/sessions", "open", &json!({"ttl": "1h"})).await;
    let holder = json!({"session": opened.expect("a session").json()["session"]});
    let acquire = at.request(Method::POST, "/v1/locks/backup/acquire").json(&holder);
    at.send(acquire).await.expect("a lock");
    sleep(MEASURES_WITHIN).await;
    assert_eq!(measured(at, "roster_limit_max").await, documented("Measured limits of a node"));
}

/// Uses real sockets, because the simulation has no UDP.
#[tokio::test]
async fn the_reference_page_lists_the_limits_that_an_agent_measures() {
    let nowhere = roster_client::Client::new("127.0.0.1:1").expect("a client");
    let agent = Agent::start(nowhere, settings(1), Vec::new()).expect("it starts");
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let consul = consul::Server::new(&agent);
    consul.listen(any).and_then(|_| consul.listen_with_tokens(any)).expect("it listens");
    let zone = dns::Zone::new(&agent, dns::Settings::of(vec!["*".into()])).expect("a zone");
    dns::serve(&agent, any, zone).await.expect("it listens");
    let xds = xds::Server::new(&agent, xds::Settings::of(Vec::new())).expect("a server");
    xds.listen(any).expect("it listens");
    let port = Client::new([(0, status::serve(&agent, any).expect("it listens"))].into());

    let names = measured(port.at(0), "roster_agent_limit_max").await;
    assert_eq!(names, documented("Measured limits of an agent"));
}

#[apply(simulated)]
async fn an_alarm_names_the_setting_while_80_percent_of_a_quota_are_in_use() {
    let cluster = node_with_tokens().await;
    let token = put_token(&cluster, json!({"grants": ["join *"], "quotas": {"objects": 10}})).await;
    // With the session and the app, these are eight objects.
    let _host = host_with_token(&cluster, token, 6);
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

#[apply(simulated)]
async fn a_token_that_is_always_full_does_not_hide_the_next_one() {
    let cluster = node_with_tokens().await;
    let client = cluster.client();
    let endpoint = format!("http://{}", cluster.api(1));
    let mut hosts = Vec::new();
    // The session, the app and six instances are eight objects.
    for (number, name, quota) in [(1, "full", 8), (2, "growing", 10), (3, "small", 100)] {
        let body = json!({"grants": ["join *"], "quotas": {"objects": quota}});
        let token = put_secret(&cluster, name, "A", body).await;
        let services = (1..=6).map(|id| service(json!({"name": name, "id": id.to_string()})));
        hosts.push(Host::with(&endpoint, Some(token), settings(number), services.collect()));
    }
    sleep(MEASURES_WITHIN).await;

    let view = client.at(1).get("/v1/cluster").await.expect("a response").json();
    let alarms = view["alarms"].to_string();
    assert!(alarms.contains("8 of 8 objects of token full"), "{alarms}");
    assert!(alarms.contains("8 of 10 objects of token growing"), "{alarms}");
    assert!(!alarms.contains("token small"), "{alarms}");
    let metrics = Metrics::of(&client.at(1)).await.expect("metrics");
    assert_eq!(metrics.value("roster_limit_max", &[("limit", "token_objects")]), 8.0);
}

#[apply(simulated)]
async fn an_agent_diagnoses_the_nodes_that_it_has_learned_from_the_cluster() {
    let mut cluster = three_nodes().start().await;
    let host = Host::with(&cluster.api(1).to_string(), None, settings(1), Vec::new());
    sleep(Duration::from_secs(10)).await;
    cluster.kill(1);
    sleep(Duration::from_secs(10)).await;

    let findings = host.port.at(0).get(HOST_PATH).await.expect("findings").text;
    for expected in [
        format!(r#"{}","detail":"unreachable"#, cluster.api(1)),
        format!(r#"{} (learned)","detail":"node 2 is ready"#, cluster.api(2)),
        format!(r#"{} (learned)","detail":"node 3 is ready"#, cluster.api(3)),
        "2 of 3 addresses are ready".into(),
    ] {
        assert!(findings.contains(&expected), "{expected} is not in {findings}");
    }
}

#[apply(simulated)]
async fn agents_return_to_their_nodes_after_a_rolling_restart() {
    let mut cluster = three_nodes().start().await;
    let mut hosts = Vec::new();
    for number in 1..=3 {
        hosts.push(Host::with_pay(&cluster, number).await);
    }
    for host in &hosts {
        host.until_resolves_to(&[1, 2, 3]).await;
    }
    let client = cluster.client();
    let watchers = async || {
        let mut counts = Vec::new();
        for node in 1..=3 {
            let metrics = Metrics::of(&client.at(node)).await.expect("metrics");
            counts.push(metrics.value("roster_watchers", &[]));
        }
        counts
    };
    sleep(Duration::from_secs(5)).await;
    let even = watchers().await;
    assert!(even.iter().all(|count| *count > 0.0), "{even:?}");

    for node in cluster.ids() {
        cluster.stop(node).await;
        cluster.start(node, &[]);
        cluster.ready().await;
    }
    assert_ne!(watchers().await, even);
    holds_throughout("callers get all instances", Duration::from_mins(3), async || {
        for host in &hosts {
            host.resolves_to(&[1, 2, 3]).await?;
        }
        Ok::<_, String>(())
    })
    .await;
    assert_eq!(watchers().await, even);
}

#[apply(simulated)]
async fn the_hosts_that_were_queried_last_are_served_in_an_outage() {
    let mut cluster = three_nodes().nodes(1).start().await;
    let host = Host::start(&cluster, 1).await;
    let port = host.port.with_timeout(Duration::from_secs(60));
    let query = async |number| port.at(0).get(&format!("/v1/catalog/node/n{number}")).await;
    for number in 0..300 {
        query(number).await.expect("a response");
        sleep(Duration::from_millis(1)).await;
    }
    cluster.kill(1);
    assert!(query(299).await.is_ok() && query(0).await.is_err());
}
