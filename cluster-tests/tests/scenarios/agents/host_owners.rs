//! Only the token that owns a host determines what `HOST.node` resolves to (invariant S27).

use cluster_tests::cluster::Cluster;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use hickory_proto::rr::RecordType;
use roster_agent::Settings;
use serde_json::json;

use super::{Host, RECOVERS_WITHIN, dns, node_with_tokens, put_secret};

/// Starts an agent of a team, with the team's service `TEAM-app`.
async fn agent(cluster: &Cluster, team: &str, name: &str, ip: &str) -> Host {
    let grants = json!({"grants": [format!("join {team}-*")]});
    let token = put_secret(cluster, team, "A", grants).await;
    let endpoint = format!("http://{}", cluster.api(1));
    let host = Host::with(&endpoint, Some(token), Settings::new(name, ip), Vec::new());
    host.put("service/register", json!({"Name": format!("{team}-app")})).await;
    host
}

/// Resolves `NAME.node` with an agent that has nothing cached, and may read all apps.
async fn resolve(cluster: &Cluster, name: &str) -> String {
    let endpoint = format!("http://{}", cluster.api(1));
    let caller = Host::with(&endpoint, None, Settings::new("caller", "10.0.9.9"), Vec::new());
    let found = dns::ask(&caller.zone, &format!("{name}.node.roster"), RecordType::A).await;
    caller.agent.stop().await;
    found
}

#[apply(simulated)]
async fn another_team_can_run_services_on_a_rebooting_host_but_not_take_its_name() {
    let cluster = node_with_tokens().await;
    agent(&cluster, "b", "Web-1", "10.0.0.1").await.agent.stop().await;
    assert_eq!(resolve(&cluster, "web-1").await, "NXDOMAIN");
    let record = json!({"ip": "10.6.6.6", "port": 1, "ttl": "1h"});
    cluster.client().at(1).put("/v1/apps/a-app/instances/web-1", &record).await.expect("it is set");
    assert_eq!(resolve(&cluster, "web-1").await, "NXDOMAIN");

    let intruder = agent(&cluster, "a", "web-1", "10.6.6.6").await;
    assert_eq!(resolve(&cluster, "web-1").await, "10.0.0.1");
    assert!(intruder.resolve("a-app").await.contains("10.6.6.6"));
    let _owner = agent(&cluster, "b", "Web-1", "10.0.0.2").await;
    assert_eq!(resolve(&cluster, "web-1").await, "10.0.0.2");
    let host = cluster.client().at(1).get("/v1/hosts/web-1").await.expect("a host").json();
    let fields = ["host", "owner", "is_ambiguous", "agent_count"].map(|field| &host[field]);
    assert_eq!(json!(fields), json!(["Web-1", "b", true, 2]));

    cluster.client().at(1).put("/v1/hosts/web-1/owner", &json!({"token": "a"})).await.expect("set");
    assert_eq!(resolve(&cluster, "web-1").await, "10.6.6.6");
}

#[apply(simulated)]
async fn an_agent_cannot_take_the_name_of_an_external_node() {
    let cluster = node_with_tokens().await;
    let owner = agent(&cluster, "b", "web-1", "10.0.0.1").await;
    let external = json!({"Node": "db-1", "Address": "10.0.0.7", "Service": {"Service": "b-db"}});
    owner.port.at(0).put("/v1/catalog/register", &external).await.expect("it is registered");
    let _intruder = agent(&cluster, "a", "DB-1", "10.6.6.6").await;
    assert_eq!(resolve(&cluster, "db-1").await, "10.0.0.7");
    let nodes = cluster.client().at(1).get("/v1/catalog/nodes").await.expect("a list").text;
    assert!(nodes.contains("10.0.0.7") && !nodes.contains("10.6.6.6"), "{nodes}");

    // The owner can still move its node.
    let moved = json!({"Node": "db-1", "Address": "10.0.0.8"});
    owner.port.at(0).put("/v1/catalog/register", &moved).await.expect("it is changed");
    until("the node has moved", RECOVERS_WITHIN, async || match resolve(&cluster, "db-1").await {
        found if found == "10.0.0.8" => Ok(()),
        found => Err(found),
    })
    .await;
}

#[apply(simulated)]
async fn an_external_node_keeps_its_address_if_another_token_updates_its_service() {
    let cluster = node_with_tokens().await;
    let owner = agent(&cluster, "b", "web-1", "10.0.0.1").await;
    let mut external =
        json!({"Node": "db-1", "Address": "10.0.0.7", "Service": {"Service": "b-db"}});
    owner.port.at(0).put("/v1/catalog/register", &external).await.expect("it is registered");

    let token = put_secret(&cluster, "ops", "A", json!({"grants": ["operate *"]})).await;
    let endpoint = format!("http://{}", cluster.api(1));
    let ops = Host::with(&endpoint, Some(token), Settings::new("ops", "10.0.0.2"), Vec::new());
    external["Address"] = "10.0.0.8".into();
    ops.port.at(0).put("/v1/catalog/register", &external).await.expect("it is changed");

    assert_eq!(resolve(&cluster, "db-1").await, "10.0.0.8");
    let host = cluster.client().at(1).get("/v1/hosts/db-1").await.expect("a host").json();
    assert_eq!(host["owner"], "b");
}
