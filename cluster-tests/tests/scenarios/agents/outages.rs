//! An agent that was frozen or killed neither registers a dead service as healthy, nor takes a
//! healthy one out of service (S21).

use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::client_in_order;
use cluster_tests::cluster::Cluster;
use cluster_tests::{apply, simulated};
use roster_agent::{Agent, Service, Settings, consul};
use serde_json::{Value, json};
use simulator::clocks::set_offset;
use simulator::network::{Impairment, address, hold_request, impair};
use simulator::{Host, MAIN_HOST, Process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::{RECOVERS_WITHIN, lasting, service, until_listed};
use crate::three_nodes;

const AGENT_HOST: Host = 101;
const SESSION_TTL: Duration = Duration::from_secs(8);

fn agent_port() -> SocketAddr {
    address(AGENT_HOST, 8500)
}

/// Starts the agent `host-1` in a process of its own.
fn spawn_agent(cluster: &Cluster, file: &[Service]) -> Process {
    let endpoints = cluster.endpoints(0);
    let file = file.to_vec();
    simulator::spawn(AGENT_HOST, "agent", move || {
        let client = client_in_order(&endpoints);
        let settings = Settings { ttl: Some(SESSION_TTL), ..lasting(1) };
        let agent = Agent::start(client, settings, file.clone()).expect("it starts");
        async move {
            consul::Server::new(&agent).listen(agent_port()).expect("it listens");
            pending().await
        }
    })
}

fn pay(id: &str, check: Value) -> Service {
    service(json!({"name": "pay", "id": id, "check": [check]}))
}

/// Opens a port, and returns it with a service that is healthy while the port is open.
fn probed(id: &str) -> (Box<dyn roster_world::Listener>, Service) {
    let port = roster_world::listen(address(MAIN_HOST, 0)).expect("a port");
    let check = json!({"tcp": port.local_addr().expect("an address").to_string()});
    (port, pay(id, check))
}

/// Reports every 2 s that the TTL check of the service `id` passes.
async fn keep_reporting(id: &str) {
    let client = Client::new([(0, agent_port())].into()).with_timeout(Duration::from_secs(1));
    loop {
        drop(client.at(0).put(&format!("/v1/agent/check/pass/service:{id}"), &()).await);
        sleep(Duration::from_secs(2)).await;
    }
}

/// Returns the states that the instance of the service `id` has had since it was first up.
async fn history(cluster: &Cluster, id: &str) -> Vec<String> {
    let events = cluster.client().at(1).events("app=pay&kind=instance").await.expect("events");
    let events = events.iter().filter(|event| event["id"] == format!("{id}@host-1"));
    let states = events.map(|event| match event["event"].as_str() {
        Some("delete") => "removed",
        _ => event["value"]["state"].as_str().expect("a state"),
    });
    let mut states = Vec::from_iter(states.skip_while(|state| *state != "up").map(String::from));
    states.dedup();
    states
}

/// Lets two of four services die while their agent is away for longer than its session lasts.
async fn only_living_services_return_after(
    outage: impl AsyncFnOnce(&Cluster, Process, &[Service]),
) {
    let cluster = three_nodes().nodes(1).start().await;
    let (_port, alive) = probed("alive");
    let (dying_port, dead) = probed("dead");
    let ttl = json!({"ttl": "5s"});
    let file = [alive, dead, pay("reporting", ttl.clone()), pay("silent", ttl)];
    let agent = spawn_agent(&cluster, &file);
    spawn_local(keep_reporting("reporting"));
    let dying_reports = spawn_local(keep_reporting("silent"));
    let all = ["alive@host-1 up", "dead@host-1 up", "reporting@host-1 up", "silent@host-1 up"];
    until_listed(&cluster, RECOVERS_WITHIN, &all).await;
    sleep(SESSION_TTL).await;

    let die = async {
        sleep(Duration::from_secs(3)).await;
        drop(dying_port);
        dying_reports.abort();
    };
    tokio::join!(outage(&cluster, agent, &file), die);
    sleep(RECOVERS_WITHIN).await;
    let mut histories = Vec::new();
    for id in ["alive", "reporting", "dead", "silent"] {
        histories.push(history(&cluster, id).await.join(" "));
    }
    let living = "up removed up";
    let dead = "up removed unhealthy";
    assert_eq!(histories, [living, living, dead, dead]);
}

#[apply(simulated)]
async fn an_agent_that_wakes_from_a_freeze_registers_only_living_services_as_healthy() {
    only_living_services_return_after(async |cluster, agent, _| {
        agent.pause();
        until_listed(cluster, RECOVERS_WITHIN, &[]).await;
        sleep(Duration::from_secs(3)).await;
        agent.resume();
    })
    .await;
}

#[apply(simulated)]
async fn an_agent_that_restarts_too_late_registers_only_living_services_as_healthy() {
    only_living_services_return_after(async |cluster, agent, file| {
        agent.kill();
        until_listed(cluster, RECOVERS_WITHIN, &[]).await;
        spawn_agent(cluster, file);
    })
    .await;
}

#[apply(simulated)]
async fn a_short_freeze_fails_neither_a_running_check_nor_a_ttl_check() {
    let cluster = three_nodes().nodes(1).start().await;
    let port = roster_world::listen(address(MAIN_HOST, 0)).expect("a port");
    let url = format!("http://{}/health", port.local_addr().expect("an address"));
    spawn_local(async move {
        let mut open = Vec::new();
        while let Ok((mut socket, _)) = port.accept().await {
            drop(socket.read(&mut [0; 1_024]).await);
            drop(socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await);
            open.push(socket);
        }
    });
    let http = json!({"http": url, "interval": "1s", "jitter": "0s", "unhealthy_after": 1});
    let file = [pay("probed", http), pay("reporting", json!({"ttl": "3s"}))];
    let agent = spawn_agent(&cluster, &file);
    spawn_local(keep_reporting("reporting"));
    until_listed(&cluster, RECOVERS_WITHIN, &["probed@host-1 up", "reporting@host-1 up"]).await;

    // The agent freezes while the check is still connecting.
    let slow = Impairment::Delay(Duration::from_millis(400));
    let slow = impair(slow, |from, to| (from, to) == (MAIN_HOST, AGENT_HOST));
    let request = hold_request(AGENT_HOST, MAIN_HOST, "GET /health");
    request.caught().await;
    drop(request);
    sleep(Duration::from_millis(800)).await;
    agent.pause();
    drop(slow);
    sleep(Duration::from_secs(4)).await;
    agent.resume();
    sleep(RECOVERS_WITHIN).await;
    assert_eq!(
        [history(&cluster, "probed").await, history(&cluster, "reporting").await],
        [["up"]; 2]
    );
}

#[apply(simulated)]
async fn a_successor_whose_state_file_lacks_the_latest_results_changes_no_instance() {
    let cluster = three_nodes().nodes(1).start().await;
    let (_port, alive) = probed("alive");
    let (dying_port, dead) = probed("dead");
    let (late_port, late) = probed("late");
    let late_address = late_port.local_addr().expect("an address");
    drop(late_port);
    let file = [alive, dead, late, pay("reporting", json!({"ttl": "1m"}))];
    let agent = spawn_agent(&cluster, &file);
    let before =
        ["alive@host-1 up", "dead@host-1 up", "late@host-1 starting", "reporting@host-1 starting"];
    until_listed(&cluster, RECOVERS_WITHIN, &before).await;
    sleep(Duration::from_secs(1)).await;
    let path = simulator::dir().join("host-1/state.msgpack");
    let outdated = std::fs::read(&path).expect("a file");

    drop(dying_port);
    let _late_port = roster_world::listen(late_address).expect("the port is free");
    spawn_local(keep_reporting("reporting"));
    let after =
        ["alive@host-1 up", "dead@host-1 unhealthy", "late@host-1 up", "reporting@host-1 up"];
    until_listed(&cluster, RECOVERS_WITHIN, &after).await;
    // The agent is killed before it has written these results.
    agent.kill();
    std::fs::write(&path, outdated).expect("written");
    spawn_agent(&cluster, &file);
    sleep(RECOVERS_WITHIN).await;
    let mut histories = Vec::new();
    for id in ["alive", "dead", "late", "reporting"] {
        histories.push(history(&cluster, id).await.join(" "));
    }
    assert_eq!(histories, ["up", "up unhealthy", "up", "up"]);
}

#[apply(simulated)]
async fn a_clock_that_jumps_before_a_restart_fails_no_check() {
    let cluster = three_nodes().nodes(1).start().await;
    let (_port, alive) = probed("alive");
    let file = [alive, pay("reporting", json!({"ttl": "5s"}))];
    let agent = spawn_agent(&cluster, &file);
    spawn_local(keep_reporting("reporting"));
    until_listed(&cluster, RECOVERS_WITHIN, &["alive@host-1 up", "reporting@host-1 up"]).await;
    sleep(Duration::from_millis(500)).await;

    agent.kill();
    set_offset(AGENT_HOST, 2 * 60 * 60 * 1000);
    spawn_agent(&cluster, &file);
    sleep(RECOVERS_WITHIN).await;
    assert_eq!(
        [history(&cluster, "alive").await, history(&cluster, "reporting").await],
        [["up"]; 2]
    );
}

#[apply(simulated)]
async fn a_session_lasts_while_a_restarted_agent_waits_for_a_node_that_has_lost_its_power() {
    let mut cluster = three_nodes().start().await;
    let file = [service(json!({"name": "pay"}))];
    let agent = spawn_agent(&cluster, &file);
    until_listed(&cluster, RECOVERS_WITHIN, &["pay@host-1 up"]).await;
    sleep(Duration::from_secs(1)).await;

    // Two nodes are slow to resume the session. The last one gets the whole timeout of a call.
    agent.kill();
    let requests = [1, 2, 3].map(|node| hold_request(AGENT_HOST, node, "POST /v1/sessions"));
    spawn_agent(&cluster, &file);
    requests[2].caught().await;
    cluster.cut_power(3);
    sleep(2 * RECOVERS_WITHIN).await;
    assert_eq!(history(&cluster, "pay").await, ["up"]);
}
