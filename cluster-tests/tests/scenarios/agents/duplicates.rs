//! Agents obey the rules for incarnations, and all other rules that apply to clients.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::client::instance;
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use reqwest::Method;
use roster_agent::{Service, Settings};
use roster_wire::subscriber::LEASE;
use serde_json::{Value, json};
use simulator::MAIN_HOST;
use simulator::network::address;
use tokio::time::sleep;

use super::{
    AUDITS_WITHIN, Host, RECOVERS_WITHIN, lasting, node_with_tokens, put_token, service, settings,
    until_listed,
};
use crate::three_nodes;

const AT_ONCE: Duration = Duration::from_secs(1);

/// Returns a service that is either healthy or still waiting for its first health report.
fn pay(id: &str, is_healthy: bool) -> Service {
    let check = json!({"ttl": "1h", "starts_healthy": is_healthy});
    service(json!({"name": "pay", "id": id, "port": 80, "check": [check]}))
}

/// Returns a service with a health check on its port, which runs rarely once it has passed.
fn probed(port: SocketAddr) -> Service {
    let check = json!({"tcp": port.to_string(), "interval": "1h", "jitter": "10ms"});
    service(json!({"name": "pay", "port": 80, "check": [check]}))
}

/// Starts an agent named `host-1` at the address of host number `at`.
fn duplicate(cluster: &Cluster, at: usize, is_healthy: bool) -> Host {
    let settings = Settings { name: "host-1".into(), ..settings(at) };
    Host::with(&cluster.endpoints(0), None, settings, vec![pay("pay", is_healthy)])
}

async fn until_up_at(cluster: &Cluster, limit: Duration, at: usize) {
    until("the instance is up", limit, async || {
        let live = cluster.client().at(1).get(&instance("pay", "pay@host-1")).await;
        let live = live.map_err(|e| e.to_string())?.json();
        let is_there = live["state"] == "up" && live["ip"] == format!("10.0.0.{at}");
        if is_there { Ok(()) } else { Err(live.to_string()) }
    })
    .await;
}

async fn changes(cluster: &Cluster) -> usize {
    sleep(AT_ONCE).await;
    cluster.client().at(1).events("app=pay&kind=instance").await.expect("events").len()
}

#[apply(simulated)]
async fn a_duplicate_that_is_unhealthy_or_exits_right_away_leaves_the_healthy_agent_alone() {
    let cluster = three_nodes().nodes(1).start().await;
    let _first = duplicate(&cluster, 1, true);
    until_up_at(&cluster, AT_ONCE, 1).await;
    let before = changes(&cluster).await;
    // The second duplicate is healthy only because its check reaches the original service.
    for (at, is_healthy, runs_for) in [(2, false, AUDITS_WITHIN), (1, true, 5 * AT_ONCE)] {
        let new_host = duplicate(&cluster, at, is_healthy);
        sleep(runs_for).await;
        new_host.agent.drain("pay", "pay", LEASE).await.expect("there is nothing to wait for");
        new_host.agent.stop().await;
        assert_eq!(changes(&cluster).await, before);
    }
}

#[apply(simulated)]
async fn an_old_process_that_drains_and_stops_leaves_its_successor_alone() {
    let cluster = three_nodes().nodes(1).start().await;
    let old = duplicate(&cluster, 1, true);
    until_up_at(&cluster, AT_ONCE, 1).await;
    let new = duplicate(&cluster, 2, false);
    new.put("check/pass/service:pay", Value::Null).await;
    until_up_at(&cluster, AT_ONCE, 2).await;
    let before = changes(&cluster).await;
    assert!(old.agent.drain("pay", "pay", LEASE).await.expect("a response").complete);
    old.agent.stop().await;
    assert_eq!(changes(&cluster).await, before);
}

#[apply(simulated)]
async fn a_new_agent_does_not_mistake_the_responses_of_a_stopping_process_for_its_own() {
    let cluster = three_nodes().nodes(1).start().await;
    let old_process = roster_world::listen(address(MAIN_HOST, 0)).expect("a port");
    let port = old_process.local_addr().expect("an address");
    let start = || Host::with(&cluster.endpoints(0), None, settings(1), vec![probed(port)]);
    let old = start();
    until_listed(&cluster, AT_ONCE, &["pay@host-1 up"]).await;
    let _new = start();
    sleep(2 * AT_ONCE).await;
    old.agent.drain("pay", "pay", 2 * LEASE).await.expect("drained");
    sleep(2 * LEASE).await;
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 draining"]).await;
    drop(old_process);
    old.agent.stop().await;
    until_listed(&cluster, AT_ONCE, &["pay@host-1 starting"]).await;
    let _new_process = roster_world::listen(port).expect("the port is free");
    until_listed(&cluster, 2 * AT_ONCE, &["pay@host-1 up"]).await;
}

#[apply(simulated)]
async fn an_agent_trusts_no_passed_check_from_before_it_left_or_the_host_rebooted() {
    let cluster = three_nodes().nodes(1).start().await;
    let process = roster_world::listen(address(MAIN_HOST, 0)).expect("a port");
    let file = vec![probed(process.local_addr().expect("an address")), pay("ttl", false)];
    let start = || Host::with(&cluster.endpoints(0), None, lasting(1), file.clone());
    let host = start();
    host.put("check/pass/service:ttl", Value::Null).await;
    until_listed(&cluster, AT_ONCE, &["pay@host-1 up", "ttl@host-1 up"]).await;
    host.agent.stop().await;
    drop(process);
    let host = start();
    until_listed(&cluster, AT_ONCE, &["pay@host-1 starting", "ttl@host-1 up"]).await;

    host.agent.stop_for_restart().await;
    let Ok(boot) = fs::read("/proc/sys/kernel/random/boot_id") else { return };
    let path = simulator::dir().join("host-1/state.msgpack");
    let mut state = fs::read(&path).expect("a file");
    let at = state.windows(boot.len()).position(|it| it == boot).expect("it names the boot");
    state[at] = b'x';
    fs::write(&path, state).expect("written");
    let _host = start();
    until_listed(&cluster, AT_ONCE, &["pay@host-1 starting", "ttl@host-1 starting"]).await;
}

#[apply(simulated)]
async fn two_hosts_with_the_same_name_switch_over_only_when_the_active_one_fails() {
    let cluster = three_nodes().nodes(1).start().await;
    let first = duplicate(&cluster, 1, true);
    until_up_at(&cluster, AT_ONCE, 1).await;
    let second = duplicate(&cluster, 2, true);
    until_up_at(&cluster, AT_ONCE, 2).await;
    let before = changes(&cluster).await;
    sleep(2 * AUDITS_WITHIN).await;
    assert_eq!((changes(&cluster).await, first.metric("services_replaced").await), (before, 1));
    let host = cluster.client().at(1).get("/v1/hosts/host-1").await.expect("a host").json();
    assert_eq!(host["is_ambiguous"], true);

    second.put("check/fail/service:pay", Value::Null).await;
    until_up_at(&cluster, AT_ONCE, 1).await;
    second.put("check/pass/service:pay", Value::Null).await;
    first.agent.stop().await;
    until_up_at(&cluster, AT_ONCE, 2).await;
}

#[apply(simulated)]
async fn a_restart_of_an_agent_changes_no_instance() {
    let cluster = three_nodes().nodes(1).start().await;
    let start = |file| Host::with(&cluster.endpoints(0), None, lasting(1), file);
    let host = start(vec![pay("failed", true), pay("passed", false)]);
    host.put("check/fail/service:failed", Value::Null).await;
    host.put("check/pass/service:passed", Value::Null).await;
    host.put("service/register", json!({"Name": "pay"})).await;
    let before = changes(&cluster).await;
    host.agent.stop_for_restart().await;
    sleep(LEASE).await;
    let host = start(vec![pay("failed", true), pay("passed", false)]);
    sleep(AUDITS_WITHIN).await;
    assert_eq!(changes(&cluster).await, before);

    host.agent.stop_for_restart().await;
    let _host = start(vec![pay("passed", false)]);
    until_listed(&cluster, AT_ONCE, &["passed@host-1 up", "pay@host-1 up"]).await;
}

#[apply(simulated)]
async fn health_gets_through_while_a_quota_keeps_the_record_out() {
    let cluster = node_with_tokens().await;
    let token = put_token(&cluster, json!({"grants": ["join pay"]})).await;
    let endpoint = format!("http://{}", cluster.api(1));
    let host = Host::with(&endpoint, token, settings(1), vec![pay("pay", true)]);
    until_listed(&cluster, AT_ONCE, &["pay@host-1 up"]).await;
    put_token(&cluster, json!({"grants": ["join pay"], "quotas": {"bytes": 1}})).await;
    let larger = Service { version: "a longer name".into(), ..pay("pay", true) };
    host.agent.set_services(vec![larger.clone()]);
    assert!(host.agent.flush("pay").await.is_some(), "it is rejected");
    for (report, state) in [("fail", "unhealthy"), ("pass", "up")] {
        host.put(&format!("check/{report}/service:pay"), Value::Null).await;
        until_listed(&cluster, AT_ONCE, &[&format!("pay@host-1 {state}")]).await;
    }
    // The address that is registered in the cluster is no longer checked.
    host.agent.set_services(vec![Service { port: 81, ..larger }]);
    until_listed(&cluster, AT_ONCE, &["pay@host-1 unhealthy"]).await;
    put_token(&cluster, json!({"grants": ["join pay"]})).await;
    until_listed(&cluster, AUDITS_WITHIN, &["pay@host-1 up"]).await;
}

#[apply(simulated)]
async fn a_restored_cluster_drops_what_an_agent_removed_and_protects_the_rest_from_a_duplicate() {
    let mut cluster = three_nodes().nodes(1).start().await;
    let settings = Settings { ttl: Some(Duration::from_secs(3_600)), ..settings(1) };
    let host =
        Host::with(&cluster.endpoints(0), None, settings, vec![pay("old", true), pay("pay", true)]);
    until_listed(&cluster, AT_ONCE, &["old@host-1 up", "pay@host-1 up"]).await;
    let client = cluster.client();
    let backup = simulator::dir().join("backup");
    let download = client.at(1).begin(client.at(1).request(Method::GET, "/v1/backup")).await;
    fs::write(&backup, download.expect("it begins").bytes().await.expect("it ends"))
        .expect("written");
    host.agent.set_services(vec![pay("pay", true)]);
    until_listed(&cluster, AT_ONCE, &["pay@host-1 up"]).await;
    cluster.kill_all();
    cluster.wipe(1);
    cluster.start(1, &["--restore", &backup.display().to_string()]);
    cluster.ready().await;
    until_listed(&cluster, RECOVERS_WITHIN, &["pay@host-1 up"]).await;
    let before = changes(&cluster).await;
    let _duplicate = duplicate(&cluster, 2, false);
    assert_eq!(changes(&cluster).await, before);
}
