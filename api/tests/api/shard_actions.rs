//! What workers, operators and Prometheus servers do with the shards of a set.

use std::pin::pin;

use futures::poll;
use roster_api::registry::Store;
use roster_registry::command::{Command, RaiseClusterVersion, SHARD_SETTINGS_SINCE};
use serde_json::{Value, json};

use crate::access::secured;
use crate::support::Server;

const SET: &str = "/v1/shard-sets/main";

/// Creates a set with further `settings`, whose worker `f1` holds the shards `pay/s1` and `pay/s2`.
async fn create_set(server: &Server, mut settings: Value) {
    let raise = RaiseClusterVersion { cluster_version: SHARD_SETTINGS_SINCE };
    server.registry.propose(Command::RaiseClusterVersion(raise), None).await.expect("a response");
    for (app, id) in [("fetchers", "f1"), ("pay", "s1"), ("pay", "s2")] {
        register(server, app, id).await;
    }
    settings["workers"] = "fetchers".into();
    settings["apps"] = json!(["pay"]);
    server.as_admin(&format!("PUT {SET}"), settings).await;
    server.registry.rebalance("main").await;
}

async fn register(server: &Server, app: &str, id: &str) {
    let body = json!({"ip": "10.0.0.1", "port": 8719, "ttl": "1h"});
    server.as_admin(&format!("PUT /v1/apps/{app}/instances/{id}"), body).await;
}

async fn add_second_worker(server: &Server) {
    register(server, "fetchers", "f2").await;
    server.registry.rebalance("main").await;
}

/// Returns the state and holder of each shard, sorted.
async fn states(server: &Server) -> Vec<String> {
    let list = server.as_admin(&format!("GET {SET}/shards"), Value::Null).await.json();
    let describe = |it: &Value| format!("{} {}", it["state"], it["holder"]).replace('"', "");
    let mut states =
        Vec::from_iter(list["shards"].as_array().expect("shards").iter().map(describe));
    states.sort();
    states
}

/// Returns a body that names the shards in one list of a worker's view, with their fencing tokens.
async fn listed(server: &Server, worker: &str, list: &str) -> Value {
    let view = server.get(&format!("{SET}/workers/{worker}")).await.json();
    let token = |it: &Value| json!({"shard": it["shard"], "fencing_token": it["fencing_token"]});
    json!({"shards": Vec::from_iter(view[list].as_array().into_iter().flatten().map(token))})
}

#[tokio::test(start_paused = true)]
async fn a_report_with_an_invalid_cost_or_with_the_shard_of_another_worker_changes_nothing() {
    let server = Server::new();
    create_set(&server, json!({"cost": "reported"})).await;
    add_second_worker(&server).await;
    for (worker, costs, status, code) in [
        ("f1", r#""pay/s1":1,"pay/s2":-1"#, 400, "invalid-costs"),
        ("f1", r#""pay/s1":1,"pay/s2":1000001"#, 400, "invalid-costs"),
        ("f1", r#""pay/s1":"NaN""#, 400, "invalid-costs"),
        ("f1", r#""pay/s1":null"#, 400, "invalid-costs"),
        ("f1", r#""pay/s1":1,"pay/s3":1"#, 409, "not-holder"),
        ("f2", r#""pay/s1":1"#, 409, "not-holder"),
        ("f3", r#""pay/s1":1"#, 404, "unknown-instance"),
    ] {
        let line = format!("POST {SET}/workers/{worker}/costs");
        let reply = server.call(&line, &format!(r#"{{"costs":{{{costs}}}}}"#)).await;
        assert_eq!(reply.problem(), (status, code.into()), "{costs}: {}", reply.text());
    }
    let line = format!("POST {SET}/workers/f1/costs");
    assert_eq!(server.call(&line, r#"{"costs":{"pay/s1":1e999}}"#).await.status.as_u16(), 400);
    assert_eq!(server.registry.reported_costs.lock().len(), 0);

    let accepted = server.call(&line, r#"{"costs":{"pay/s1":0,"pay/s2":2.5}}"#).await;
    assert_eq!(accepted.json(), json!({"reported": 2}));
    assert_eq!(server.registry.reported_costs.lock().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_cost_of_a_shard_that_a_worker_only_prepares_is_ignored() {
    let server = Server::new();
    create_set(&server, json!({"cost": "reported", "handover": "prepare"})).await;
    add_second_worker(&server).await;
    let incoming = listed(&server, "f2", "incoming").await;
    let body = format!(r#"{{"costs":{{{}:9}}}}"#, incoming["shards"][0]["shard"]);
    let reply = server.call(&format!("POST {SET}/workers/f2/costs"), &body).await;
    assert_eq!(reply.json(), json!({"reported": 0}));
    assert_eq!(server.registry.reported_costs.lock().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_report_to_a_set_that_does_not_use_it_names_the_setting() {
    let server = Server::new();
    create_set(&server, json!({})).await;
    let reply = server.call(&format!("POST {SET}/workers/f1/costs"), r#"{"costs":{}}"#).await;
    assert_eq!(reply.problem(), (409, "setting-required".into()));
}

#[tokio::test(start_paused = true)]
async fn invalid_settings_name_their_field() {
    let server = Server::new();
    create_set(&server, json!({})).await;
    for (settings, field) in [
        (json!({"cost": "cheap"}), "cost"),
        (json!({"weights": {"0": 2}}), "weights"),
        (json!({"cost": "weight", "weights": {"2": 2}}), "weights"),
        (json!({"cost": "weight", "weights": {"0": -2}}), "weights"),
        (json!({"max_per_worker": 0}), "max_per_worker"),
        (json!({"zone_affinity": true}), "zone_affinity"),
        (json!({"handover": "later"}), "handover"),
        (json!({"prepare_timeout": "1ms"}), "prepare_timeout"),
        (json!({"release_timeout": "25h"}), "release_timeout"),
        (json!({"rebalance_delay": "0s"}), "rebalance_delay"),
        (json!({"scaling": {"load_per_worker": 0, "max": 2}}), "scaling"),
    ] {
        let mut body = settings.clone();
        body["workers"] = "fetchers".into();
        body["shards"] = 2.into();
        let reply = server.call(&format!("PUT {SET}"), &body.to_string()).await;
        assert_eq!(reply.problem(), (400, format!("invalid-{field}")), "{settings}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_until_the_next_worker_is_ready_and_the_holder_has_released() {
    let server = Server::new();
    create_set(&server, json!({"handover": "prepare"})).await;
    register(&server, "fetchers", "f2").await;
    let line = "PUT /v1/apps/fetchers/instances/f1/override?wait=";
    let timed_out = server.call(&format!("{line}1s"), r#"{"state":"draining"}"#).await.json();
    assert_eq!(timed_out["drain"]["complete"], false);
    assert_eq!(timed_out["drain"]["workers"][0]["shards"], 2, "{timed_out}");

    let line = format!("{line}1m");
    let mut drain = pin!(server.call(&line, r#"{"state":"draining"}"#));
    server.registry.rebalance("main").await;
    assert_eq!(states(&server).await, ["preparing f1", "preparing f1"]);
    let incoming = listed(&server, "f2", "incoming").await;
    server.call(&format!("POST {SET}/workers/f2/ready"), &incoming.to_string()).await;
    assert_eq!(states(&server).await, ["moving f1", "moving f1"]);
    assert!(poll!(drain.as_mut()).is_pending());

    let held = listed(&server, "f1", "shards").await;
    server.call(&format!("POST {SET}/workers/f1/release"), &held.to_string()).await;
    assert_eq!(drain.await.json()["drain"]["complete"], true);
    assert_eq!(listed(&server, "f2", "shards").await, incoming, "the fencing tokens stay");
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_is_released_with_an_error_goes_elsewhere_and_raises_an_alarm() {
    let server = Server::new();
    create_set(&server, json!({})).await;
    register(&server, "fetchers", "f2").await;
    let mut failed = listed(&server, "f1", "shards").await;
    for shard in failed["shards"].as_array_mut().expect("shards") {
        shard["error"] = "no space\nleft".into();
    }
    server.call(&format!("POST {SET}/workers/f1/release"), &failed.to_string()).await;
    server.registry.rebalance("main").await;
    assert_eq!(states(&server).await, ["held f2", "held f2"]);
    let workers = server.get(&format!("{SET}/workers")).await.json();
    assert_eq!(workers["workers"][0]["error"], "shard pay/s1: no space left");
    assert!(server.get("/v1/cluster").await.text().contains("shards-failing"));

    server.call(&format!("POST {SET}/retry"), "").await;
    assert!(!server.get("/v1/cluster").await.text().contains("shards-failing"));
}

#[tokio::test(start_paused = true)]
async fn a_move_changes_all_of_its_shards_or_none() {
    let server = Server::new();
    create_set(&server, json!({})).await;
    register(&server, "fetchers", "f2").await;
    let line = format!("POST {SET}/move");
    for (body, status, code) in [
        (r#"{"shards":["pay/s1","pay/s3"],"to":"f2"}"#, 404, "unknown-shard"),
        (r#"{"shards":["pay/s1"],"to":"f3"}"#, 409, "worker-unavailable"),
        (r#"{"shards":["pay/s1"]}"#, 400, "invalid-to"),
    ] {
        assert_eq!(server.call(&line, body).await.problem(), (status, code.into()), "{body}");
    }
    assert_eq!(states(&server).await, ["held f1", "held f1"]);
    server.call(&line, r#"{"shards":["pay/s1","pay/s2"],"to":"f2"}"#).await;
    server.registry.rebalance("main").await;
    assert_eq!(states(&server).await, ["moving f1", "moving f1"]);
}

#[tokio::test(start_paused = true)]
async fn the_heaviest_shards_are_listed_first() {
    let server = Server::new();
    create_set(&server, json!({"cost": "weight"})).await;
    server.call("PATCH /v1/apps/pay/instances/s2", r#"{"weight":7}"#).await;
    let list = server.get(&format!("{SET}/shards?heaviest=true&limit=1")).await.json();
    let shard = &list["shards"][0];
    assert_eq!((&shard["shard"], &shard["cost"]), (&json!("pay/s2"), &json!(7.0)));
}

#[tokio::test(start_paused = true)]
async fn a_list_of_prometheus_targets_is_an_acknowledgement_only_with_a_join_grant() {
    let server = secured();
    create_set(&server, json!({"handover": "overlap"})).await;
    add_second_worker(&server).await;
    let reader = server.token("reader", "s", &["read *"]).await;
    let joiner = server.token("joiner", "s", &["read *", "join main"]).await;
    let targets = async |token, worker| {
        let line = format!("GET /v1/prometheus/targets?set=main&worker={worker}");
        let reply = server.call_as(token, &line, "").await;
        reply.json().as_array().unwrap_or_else(|| panic!("{}", reply.text())).len()
    };
    let shards = async || server.as_admin(&format!("GET {SET}/shards"), Value::Null).await.text();

    assert_eq!((targets(&reader, "f1").await, targets(&reader, "f2").await), (2, 1));
    server.call_as(&joiner, "HEAD /v1/prometheus/targets?set=main&worker=f2", "").await;
    assert!(shards().await.contains("waits for f2 to become ready"));
    assert_eq!(targets(&joiner, "f2").await, 1);
    assert!(shards().await.contains("runs on both f1 and f2"));
}

#[tokio::test(start_paused = true)]
async fn prometheus_servers_share_only_a_set_with_overlap() {
    let server = Server::new();
    create_set(&server, json!({})).await;
    let reply = server.get("/v1/prometheus/targets?set=main&worker=f1").await;
    assert_eq!(reply.problem(), (409, "setting-required".into()));
}
