//! External services: they have no agent, and Consul's clients register them in the catalogue.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::{apply, simulated};
use futures::future::join_all;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Host, dns, node_with_tokens, put_secret, settings, status, until_listed};
use crate::three_nodes;

impl Host {
    async fn catalog(&self, verb: &str, body: Value) -> u16 {
        status(self.port.at(0).put(&format!("/v1/catalog/{verb}"), &body).await)
    }

    /// Returns the services of the node `rds`, each as `ID ADDRESS STATUS`.
    async fn outside(&self) -> Vec<String> {
        let read = async |path: &str| {
            self.port.at(0).get(&format!("/v1/{path}")).await.expect("a response").json()
        };
        let node = read("catalog/node/rds").await;
        let services = Vec::from_iter(node["Services"].as_object().into_iter().flatten());
        let mut lines = Vec::new();
        for (id, service) in services {
            let list = read(&format!(
                "health/service/{}?consistent",
                service["Service"].as_str().expect("a name")
            ))
            .await;
            let entry = list.as_array().into_iter().flatten().find(|it| it["Service"]["ID"] == *id);
            let mut checks =
                entry.expect("it is listed")["Checks"].as_array().into_iter().flatten();
            let status =
                if checks.any(|it| it["Status"] == "critical") { "critical" } else { "passing" };
            lines.push(format!("{id} {} {status}", service["Address"]).replace('"', ""));
        }
        lines.sort();
        lines
    }
}

fn on_rds(address: &str, service: Value) -> Value {
    json!({"Node": "rds", "Address": address, "Service": service})
}

#[apply(simulated)]
async fn an_outside_service_is_found_immediately_and_outlasts_its_agent() {
    let cluster = three_nodes().start().await;
    let host = Host::start(&cluster, 1).await;
    let mut body = on_rds("10.0.0.9", json!({"Service": "pay", "Port": 80, "Tags": ["primary"]}));
    body["NodeMeta"] = json!({"external-node": "true"});
    // py-consul also sends the metadata in the query string.
    assert_eq!(host.catalog("register?node-meta=external-node:true", body).await, 200);
    assert_eq!(host.passing().await[0]["Node"]["Meta"]["external-node"], "true");
    assert_eq!(host.resolve("primary.pay").await, "10.0.0.9");

    host.agent.stop().await;
    sleep(Duration::from_secs(300)).await;
    until_listed(&cluster, Duration::ZERO, &["pay@rds up"]).await;
}

#[apply(simulated)]
async fn the_services_of_a_node_share_its_address_and_its_checks() {
    let cluster = three_nodes().start().await;
    let host = Host::start(&cluster, 1).await;
    let own = json!({"Service": "db", "ID": "own", "Address": "10.0.0.8"});
    let check = |check: Value| json!({"Node": "RDS", "SkipNodeUpdate": true, "Check": check});
    for (verb, body, expected) in [
        ("register", on_rds("10.0.0.8", own), "own 10.0.0.8 passing"),
        (
            "register",
            on_rds("10.0.0.8", json!({"Service": "db"})),
            "db 10.0.0.8 passing, own 10.0.0.8 passing",
        ),
        ("register", on_rds("10.0.0.9", Value::Null), "db 10.0.0.9 passing, own 10.0.0.8 passing"),
        ("register", check(json!({"Name": "ping"})), "db 10.0.0.9 critical, own 10.0.0.8 critical"),
        // Registering the same id under another name replaces the service, but keeps the checks.
        (
            "register",
            on_rds("10.0.0.9", json!({"Service": "pay", "ID": "db"})),
            "db 10.0.0.9 critical, own 10.0.0.8 critical",
        ),
        (
            "register",
            check(json!({"Name": "ping", "Status": "unknown"})),
            "db 10.0.0.9 passing, own 10.0.0.8 passing",
        ),
        (
            "register",
            check(json!({"CheckID": "a", "ServiceID": "own"})),
            "db 10.0.0.9 passing, own 10.0.0.8 critical",
        ),
        (
            "deregister",
            json!({"Node": "rds", "ServiceID": "", "CheckID": "a"}),
            "db 10.0.0.9 passing, own 10.0.0.8 passing",
        ),
        ("deregister", json!({"Node": "rds", "ServiceID": "db"}), "own 10.0.0.8 passing"),
        ("deregister", json!({"Node": "rds", "ServiceID": "db"}), "own 10.0.0.8 passing"),
        ("deregister", json!({"Node": "rds"}), ""),
    ] {
        assert_eq!(host.catalog(verb, body.clone()).await, 200, "{body}");
        assert_eq!(host.outside().await.join(", "), expected, "{body}");
    }
}

#[apply(simulated)]
async fn a_wrong_request_to_the_catalogue_changes_nothing() {
    let cluster = three_nodes().start().await;
    let host = Host::with_pay(&cluster, 1).await;
    let db = || json!({"Service": "db"});
    assert_eq!(host.catalog("register", on_rds("10.0.0.9", db())).await, 200);
    for (verb, body) in [
        ("deregister", json!({"Node": "rds", "ServiceID": ""})),
        ("deregister", json!({"Node": "rds", "serviceid": null, "CheckID": ""})),
        ("deregister", json!({"Node": "rds", "ServiceName": "db"})),
        ("deregister", json!({"Node": "rds", "Datacenter": "dc2"})),
        ("deregister?dc=dc2", json!({"Node": "rds"})),
        ("register", on_rds("10.0.0.7", json!({"Name": "db"}))),
        ("register", on_rds("10.0.0.7:5432", db())),
        ("register", json!({"Node": "rds", "Service": db()})),
        (
            "register",
            json!({"Node": "rds", "Address": "10.0.0.7", "Check": {"Name": "a", "ServiceID": "x"}}),
        ),
        ("register", json!({"Node": "host-1", "Address": "10.0.0.7"})),
        (
            "register",
            json!({"Node": "host-1", "Address": "10.0.0.7", "Service": {"Service": "pay"}}),
        ),
    ] {
        assert_eq!(host.catalog(verb, body.clone()).await, 400, "{verb} {body}");
    }
    // An agent's own services cannot be changed through the catalogue.
    assert_eq!(host.catalog("deregister", json!({"Node": "host-1"})).await, 200);
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 up"]).await;
    assert_eq!(host.outside().await, ["db 10.0.0.9 passing"]);
}

#[apply(simulated)]
async fn checks_that_several_agents_add_concurrently_are_all_retained() {
    let cluster = three_nodes().start().await;
    let hosts = join_all((1..=3).map(|number| Host::start(&cluster, number))).await;
    let add = async |(host, name): (&Host, &str)| {
        let mut body = on_rds("10.0.0.9", json!({"Service": "db"}));
        body["Check"] = json!({"Name": name, "ServiceID": "db"});
        host.catalog("register", body).await
    };
    assert_eq!(join_all(hosts.iter().zip(["a", "b", "c"]).map(add)).await, [200; 3]);
    let checks = cluster.client().at(1).get("/v1/health/checks/db").await.expect("a list").json();
    let ids = checks.as_array().expect("a list").iter().filter_map(|it| it["CheckID"].as_str());
    assert_eq!(BTreeSet::from_iter(ids), ["a", "b", "c"].into());
}

/// The calls of Terraform's `consul_node`, whose client always sends `ServiceID`.
#[apply(simulated)]
async fn a_node_without_services_stays_until_it_is_deregistered() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = Host::start(&cluster, 1).await;
    let address = async || {
        host.port.at(0).get("/v1/catalog/node/rds").await.expect("a response").json()["Node"]["Address"].clone()
    };
    assert_eq!(host.catalog("register", on_rds("10.0.0.9", Value::Null)).await, 200);
    assert_eq!(host.catalog("register", on_rds("10.0.0.9", json!({"Service": "db"}))).await, 200);
    assert_eq!(host.catalog("deregister", json!({"Node": "rds", "ServiceID": "db"})).await, 200);
    assert_eq!(address().await, "10.0.0.9");
    assert_eq!(host.catalog("deregister", json!({"Node": "rds", "ServiceID": ""})).await, 200);
    assert_eq!(address().await, Value::Null);
}

#[apply(simulated)]
async fn a_service_gets_the_check_that_its_node_gets_at_the_same_time() {
    let cluster = three_nodes().start().await;
    let one = Host::start(&cluster, 1).await;
    let two = Host::start(&cluster, 2).await;
    let add = |id: usize| on_rds("10.0.0.9", json!({"Service": "db", "ID": id.to_string()}));
    assert_eq!(join_all((0..32).map(|id| one.catalog("register", add(id)))).await, [200; 32]);
    for (id, status) in (32..40).zip(["critical", "passing"].into_iter().cycle()) {
        let check = json!({"Node": "rds", "SkipNodeUpdate": true, "Check": {"Name": "ping", "Status": status}});
        assert_eq!(
            tokio::join!(one.catalog("register", check), two.catalog("register", add(id))),
            (200, 200)
        );
        let services = one.outside().await;
        assert!(services.iter().all(|it| it.ends_with(status)), "{services:?}");
    }
}

#[apply(simulated)]
async fn a_token_neither_changes_nor_inherits_what_another_team_has_on_a_node() {
    let cluster = node_with_tokens().await;
    let team = async |app: &str, number| {
        let grants = json!({"grants": [format!("join {app}"), "read *"]});
        let token = put_secret(&cluster, app, "A", grants).await;
        Host::with(&format!("http://{}", cluster.api(1)), Some(token), settings(number), Vec::new())
    };
    let one = team("cart", 1).await;
    let other = team("db", 2).await;
    let mut failing = on_rds("10.0.0.6", json!({"Service": "cart"}));
    failing["Check"] = json!({"Name": "ping"});
    let mut modest = on_rds("10.0.0.9", json!({"Service": "db"}));
    modest["SkipNodeUpdate"] = true.into();
    assert_eq!(one.catalog("register", failing.clone()).await, 200);
    assert_eq!(other.catalog("register", modest.clone()).await, 200);
    assert_eq!(one.catalog("register", failing).await, 200);
    assert_eq!(one.catalog("register", modest).await, 403);
    assert_eq!(one.catalog("deregister", json!({"Node": "rds", "ServiceID": "db"})).await, 403);
    assert_eq!(one.outside().await, ["cart 10.0.0.6 critical", "db 10.0.0.9 passing"]);
    assert_eq!(one.catalog("deregister", json!({"Node": "rds"})).await, 200);
    assert_eq!(one.catalog("register", on_rds("10.0.0.6", json!({"Service": "cart"}))).await, 200);
    // The other team's service is now the oldest, but the node still belongs to the first team.
    assert_eq!(dns::ask(&other.zone, "rds.node.roster", RecordType::A).await, "10.0.0.6");
    assert_eq!(one.catalog("deregister", json!({"Node": "rds"})).await, 200);
    // Without a service of its owner, the node has no address, but keeps the other services.
    assert_eq!(one.outside().await, ["db 10.0.0.9 passing"]);
    let nodes = one.port.at(0).get("/v1/catalog/nodes").await.expect("a list").json();
    let rds = nodes.as_array().expect("a list").iter().find(|node| node["Node"] == "rds");
    assert_eq!(rds.expect("it is listed")["Address"], "");
}
