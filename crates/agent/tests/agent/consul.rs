//! Tests of the Consul agent API, using the request bodies that Consul clients send.

use std::time::Duration;

use roster_agent::{AgentError, Settings};
use serde_json::json;
use simulator::{apply, simulated};
use tokio::time::sleep;

use crate::{Local, service, settings};

#[apply(simulated)]
async fn a_ttl_check_is_critical_before_its_first_report_and_after_expiry_but_stays() {
    let local = Local::start();
    let body = r#"{"name":"pay","ID":"pay:80","port":80,"Checks":null,"check":{"ttl":"15.0s","Notes":null}}"#;
    local.put("service/register", body).await;
    assert_eq!(local.check("service:pay:80").await, "critical ");
    local.put("check/pass/service%3Apay%3A80?note=fine", "").await;
    local.put("service/register", body).await;
    assert_eq!(local.check("service:pay:80").await, "passing fine", "it keeps its status");
    for _ in 0..3 {
        sleep(Duration::from_secs(10)).await;
        local.put("check/update/service:pay:80", r#"{"Status":"warning","Output":"slow"}"#).await;
    }
    sleep(Duration::from_secs(14)).await;
    assert_eq!(local.check("service:pay:80").await, "warning slow");
    sleep(Duration::from_secs(600)).await;
    assert_eq!(local.check("service:pay:80").await, "critical no report within 15s");
    local.put("check/pass/service:pay:80", "").await;
    assert_eq!(local.check("service:pay:80").await, "passing ");
    assert_eq!(local.call("PUT /v1/agent/check/pass/other", "").await.0, 404);
}

#[apply(simulated)]
async fn a_critical_service_is_removed_if_so_configured_but_not_within_a_minute() {
    let local = Local::start();
    let check = json!({"TTL": "10s", "Status": "passing", "DeregisterCriticalServiceAfter": "5s"});
    local.put("service/register", &json!({"Name": "pay", "Check": check}).to_string()).await;
    sleep(Duration::from_secs(65)).await;
    assert!(local.get("services").await["pay"].is_object());
    sleep(Duration::from_secs(10)).await;
    assert_eq!(local.get("services").await, json!({}));
}

#[apply(simulated)]
async fn checks_stay_until_they_are_removed_and_an_id_may_have_a_slash() {
    let local = Local::start();
    let ids = async || {
        Vec::from_iter(local.get("checks").await.as_object().expect("a map").keys().cloned())
    };
    local.put("service/deregister/db/one", "").await;
    let body = r#"{"Name":"db","ID":"db/one","Checks":[{"TTL":"1m"},{"TTL":"1m"}],"enabletagoverride":true}"#;
    local.put("service/register", body).await;
    local
        .put("check/register", r#"{"ID":"sealed","Name":"Sealed","ServiceID":"db/one","TTL":"5s"}"#)
        .await;
    local.put("service/register", r#"{"Name":"other","ID":"db/one"}"#).await;
    assert_eq!(local.get("service/db/one").await["Service"], "other");
    local.put("check/deregister/service:db/one:1", "").await;
    local.put("service/maintenance/db/one?enable=true&reason=disk", "").await;
    assert_eq!(ids().await, ["_service_maintenance:db/one", "sealed", "service:db/one:2"]);
    local.put("service/maintenance/db/one?enable=false", "").await;
    local.put("service/register?replace-existing-checks", r#"{"Name":"db","ID":"db/one"}"#).await;
    assert!(ids().await.is_empty());
    local.put("service/deregister/db/one", "").await;
    assert_eq!(local.get("services").await, json!({}));
}

#[apply(simulated)]
async fn the_services_of_clients_count_against_a_reload_of_the_files() {
    let local = Local::start();
    let of_file = |number: u32| service(json!({"name": "pay", "id": number.to_string()}));
    let full = Vec::from_iter((0..10_000).map(of_file));
    local.agent.check_room_for(&full).expect("that is the limit");
    local.put("service/register", r#"{"Name":"db"}"#).await;
    let error = local.agent.check_room_for(&full).expect_err("that is one more").to_string();
    assert!(error.contains("10001 services"), "{error}");
}

#[apply(simulated)]
async fn invalid_requests_are_rejected_with_a_reason_and_change_nothing() {
    let local = Local::start();
    local.agent.set_services(vec![service(json!({"name": "filed"}))]);
    let register = "PUT /v1/agent/service/register";
    for (line, body, status, message) in [
        (register, "[", 400, "not a JSON object"),
        (register, "{}", 400, "Name is missing"),
        (register, r#"{"Name":"a","Prot":1}"#, 400, "unknown field \"Prot\""),
        (register, r#"{"Name":"a","Port":65536}"#, 400, "Port"),
        (register, r#"{"Name":"a","Address":"0.0.0.0"}"#, 400, "wildcard address"),
        (register, r#"{"Name":"a","Check":{"TTL":"soon"}}"#, 400, "TTL"),
        (register, r#"{"Name":"a","Check":{"HTTP":"a","Interval":"1s"}}"#, 400, "not a URL"),
        (
            register,
            r#"{"Name":"a","Check":{"Args":["true"],"Interval":"1s"}}"#,
            400,
            "must be defined in a service file",
        ),
        (
            register,
            r#"{"Name":"a","Check":{"command":["true"]}}"#,
            400,
            "unknown field \"command\"",
        ),
        (
            register,
            r#"{"Name":"a","Check":{"HTTP":"https://db","ca_file":"/a"}}"#,
            400,
            "unknown field \"ca_file\"",
        ),
        (register, r#"{"Name":"a","Kind":"connect-proxy"}"#, 400, "no service mesh"),
        (register, r#"{"Name":"a","Connect":{"Native":true}}"#, 400, "no service mesh"),
        (register, r#"{"Name":"a","Weights":{"Passing":65536}}"#, 400, "Passing"),
        (register, r#"{"Name":"filed"}"#, 403, "the agent's service files"),
        ("PUT /v1/agent/service/deregister/filed", "", 403, "the agent's service files"),
        ("PUT /v1/agent/service/maintenance/a?enable=true", "", 404, "Unknown service"),
        ("GET /v1/kv/config?recurse", "", 500, "no Roster node is responding"),
        ("PUT /v1/kv/", "", 400, "the key must not be empty"),
        ("GET /v1/tokens", "", 500, "does not serve this"),
        ("GET /v1/health/service/pay", "", 500, "no Roster node is responding"),
    ] {
        let response = local.call(line, body).await;
        assert!(
            response.0 == status && response.1.contains(message),
            "{line} {body}: {response:?}"
        );
    }
    assert_eq!(local.get("services").await.as_object().map(|all| all.len()), Some(1));
}

#[apply(simulated)]
async fn a_read_with_the_hash_of_a_service_waits_for_its_change() {
    let local = Local::start();
    local.put("service/register", r#"{"Name":"pay"}"#).await;
    let hash = local.get("service/pay").await["ContentHash"].clone();
    let path = format!("service/pay?hash={}", hash.as_str().expect("a string"));
    assert_eq!(local.get(&format!("{path}&wait=1s")).await["ContentHash"], hash);
    let changes = async {
        sleep(Duration::from_secs(1)).await;
        local.put("service/register", r#"{"Name":"cart"}"#).await;
        local.put("service/register", r#"{"Name":"pay","Port":80}"#).await;
    };
    assert_eq!(tokio::join!(local.get(&path), changes).0["Port"], 80);
}

#[apply(simulated)]
async fn the_port_serves_only_processes_on_this_host() {
    let local = Local::start();
    for (headers, status) in [
        ("host: 127.0.0.1:8500", 200),
        ("host: [::1]:8500", 200),
        ("host: other.example:8500", 403),
        ("host: localhost\r\norigin: http://other.example", 403),
        ("host: localhost\r\nsec-fetch-site: cross-site", 403),
    ] {
        assert_eq!(
            local.call_with("GET /v1/agent/services", headers, "").await.0,
            status,
            "{headers}"
        );
    }
}

#[apply(simulated)]
async fn registrations_and_their_maintenance_outlast_a_restart() {
    let settings = Settings { data_dir: Some(simulator::dir().join("agent")), ..settings() };
    let local = Local::with(settings.clone(), Vec::new());
    local.put("service/register", r#"{"Name":"pay","Tags":["blue"],"Check":{"TTL":"1m"}}"#).await;
    local.put("service/maintenance/pay?enable=true&reason=disk", "").await;
    let before = (local.get("services").await, local.get("checks").await);
    local.agent.stop().await;
    let local = Local::with(settings, Vec::new());
    assert_eq!((local.get("services").await, local.get("checks").await), before);
}

fn with_data_dir() -> Settings {
    Settings { data_dir: Some(simulator::dir().join("agent")), ..settings() }
}

#[apply(simulated)]
async fn ttl_check_results_survive_a_restart_but_a_pass_only_briefly() {
    let filed = || vec![service(json!({"name": "filed", "check": [{"ttl": "10s"}]}))];
    let local = Local::with(with_data_dir(), filed());
    local
        .put("service/register", r#"{"Name":"pay","Check":{"TTL":"1m","Status":"passing"}}"#)
        .await;
    local.put("check/fail/service:pay?note=broken", "").await;
    local.put("service/maintenance/filed?enable=true&reason=disk", "").await;
    local.put("check/pass/service:filed?note=fine", "").await;
    local.agent.stop_for_restart().await;

    let local = Local::with(with_data_dir(), filed());
    assert_eq!(local.check("service:pay").await, "critical broken");
    assert_eq!(local.check("service:filed").await, "passing fine");
    assert_eq!(local.get("checks").await["_service_maintenance:filed"]["Notes"], "disk");
    local.agent.stop_for_restart().await;

    sleep(Duration::from_secs(60)).await;
    let local = Local::with(with_data_dir(), filed());
    assert!(local.check("service:filed").await.starts_with("critical"));
}

#[apply(simulated)]
async fn registering_again_restarts_the_removal_timeout() {
    let local = Local::start();
    let check = json!({"TTL": "10s", "DeregisterCriticalServiceAfter": "1m"});
    let body = json!({"Name": "pay", "Check": check}).to_string();
    for _ in 0..2 {
        local.put("service/register", &body).await;
        sleep(Duration::from_secs(55)).await;
        assert!(local.get("services").await["pay"].is_object());
    }
}

#[apply(simulated)]
async fn the_data_directory_is_exclusive_and_cannot_supply_commands_or_files() {
    let dir = with_data_dir().data_dir.expect("a directory");
    std::fs::create_dir_all(&dir).expect("created");
    let stored = json!([
        {"service": {"name": "planted", "check": [{"command": ["true"]}]}},
        {"service": {"name": "reading", "check": [{"http": "https://db", "ca_file": "/a"}]}},
        {"service": {"name": "pay"}},
    ]);
    let stored = json!({"format": 1, "services": stored});
    std::fs::write(dir.join("services.json"), stored.to_string()).expect("written");
    std::fs::write(dir.join("cache.msgpack"), "damaged").expect("written");
    let local = Local::with(with_data_dir(), Vec::new());
    let services = local.get("services").await;
    assert_eq!(Vec::from_iter(services.as_object().expect("a map").keys()), ["pay"]);
    let client = roster_client::Client::new("127.0.0.1:1").expect("a client");
    let second = roster_agent::Agent::start(client, with_data_dir(), Vec::new());
    assert!(matches!(second, Err(AgentError::InUse { .. })));
}

#[apply(simulated)]
async fn an_agent_without_nodes_is_not_ready_and_says_why() {
    let local = Local::start();
    local.put("service/register", r#"{"Name":"pay"}"#).await;
    sleep(Duration::from_secs(10)).await;
    let (status, why) = local.call("GET /readyz", "").await;
    assert!(status == 503 && why.starts_with("cannot register: "), "{why}");
    let metrics = local.call("GET /metrics", "").await.1;
    for line in ["roster_agent_ready 0", r#"roster_agent_services{health="healthy"} 1"#] {
        assert!(metrics.lines().any(|it| it == line), "{metrics}");
    }
    let docs = include_str!("../../../../docs/guides/agent.md");
    for name in metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        assert!(docs.contains(&format!("`{name}")), "docs/guides/agent.md does not mention {name}");
    }
}

#[apply(simulated)]
async fn a_data_directory_with_a_wrong_path_is_an_error() {
    let file = simulator::dir().join("file");
    std::fs::write(&file, "").expect("written");
    let settings = Settings { data_dir: Some(file.join("agent")), ..settings() };
    let client = roster_client::Client::new("127.0.0.1:1").expect("a client");
    let started = roster_agent::Agent::start(client, settings, Vec::new());
    assert!(matches!(started, Err(AgentError::Io { action: "create", .. })));
}
