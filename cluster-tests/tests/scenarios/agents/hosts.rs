//! A host is listed, drained and evicted as a unit.

use std::time::Duration;

use cluster_tests::client::instance;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use hickory_proto::rr::RecordType;
use roster_agent::Settings;
use roster_wire::subscriber::LEASE;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;
use tokio::time::sleep;

use super::dns::query;
use super::{Host, RECOVERS_WITHIN, lasting, service, settings, until_listed};
use crate::{connect, three_nodes};

#[apply(simulated)]
async fn a_drain_of_a_host_waits_for_all_its_apps_and_outlasts_a_reboot() {
    let cluster = three_nodes().start().await;
    let file = || ["pay", "cart"].map(|name| service(json!({"name": name}))).to_vec();
    let boot = || {
        Host::with(
            &cluster.endpoints(0),
            None,
            Settings { zone: "a".into(), ..settings(1) },
            file(),
        )
    };
    let host = boot();
    let caller = Host::start(&cluster, 2).await;
    caller.until_resolves_to(&[1]).await;
    assert_eq!(caller.resolve("cart").await, "10.0.0.1");
    let client = cluster.client().with_timeout(RECOVERS_WITHIN);
    let hosts = async || {
        let list = client.at(2).get("/v1/hosts").await.expect("a list").json();
        let describe = |it: &Value| {
            ["host", "state", "address", "zone"]
                .map(|field| it[field].as_str().expect("a string"))
                .join(" ")
        };
        Vec::from_iter(list["hosts"].as_array().expect("a list").iter().map(describe))
    };
    assert_eq!(hosts().await, ["host-1 up 10.0.0.1 a", "host-2 up 10.0.0.2 "]);

    let drained = client
        .at(3)
        .put("/v1/hosts/host-1/drain?wait=15s&force=true", &json!({"reason": "disk"}))
        .await;
    assert_eq!(drained.expect("drained").json()["drain"]["complete"], true);
    assert_eq!([caller.resolve("pay").await, caller.resolve("cart").await], ["NXDOMAIN"; 2]);
    host.agent.stop().await;
    assert_eq!(hosts().await[0], "host-1 absent 10.0.0.1 ");
    let _host = boot();
    until_listed(&cluster, LEASE, &["pay@host-1 draining"]).await;

    client.at(1).delete("/v1/hosts/host-1/drain").await.expect("resumed");
    caller.until_resolves_to(&[1]).await;
    let unknown = client.at(1).put("/v1/hosts/host-3/drain", &json!({})).await;
    assert_eq!(unknown.expect_err("it is rejected").code(), "unknown-host");
}

#[apply(simulated)]
async fn a_dead_host_with_many_services_is_evicted_after_its_ttl() {
    let cluster = three_nodes().nodes(1).start().await;
    let file = (0..50).map(|id| service(json!({"name": "pay", "id": id.to_string()})));
    let host = Host::with(&cluster.endpoints(0), None, lasting(1), file.collect());
    assert!(host.agent.flush("0").await.is_none());
    host.agent.stop_for_restart().await;
    assert_eq!(cluster.client().at(1).list("pay").await.expect("a list").1.len(), 50);
    until_listed(&cluster, RECOVERS_WITHIN, &[]).await;
}

#[apply(simulated)]
async fn an_instance_names_each_check_that_fails() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = Host::start(&cluster, 1).await;
    let checks = ["disk", "queue", "web"]
        .map(|name| json!({"Name": name, "TTL": "1h", "Status": "passing"}));
    host.put("service/register", json!({"Name": "pay", "Checks": checks})).await;
    host.put("check/fail/service:pay:1?note=full", Value::Null).await;
    host.put("check/fail/service:pay:3?note=slow", Value::Null).await;
    until("both are named", LEASE, async || {
        let live =
            cluster.client().at(1).get(&instance("pay", "pay@host-1")).await.expect("it is there");
        let detail = &live.json()["health"]["detail"];
        if detail == "disk: full; web: slow" { Ok(()) } else { Err(detail.to_string()) }
    })
    .await;
}

#[apply(simulated)]
async fn idle_connections_are_closed_for_new_ones_but_a_blocking_query_is_not() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = Host::with_pay(&cluster, 1).await;
    let address = host.address;
    let path = "/v1/health/service/pay";
    let index = host.port.at(0).get(path).await.expect("a list").consul_index.expect("an index");
    let send = async |path: String| {
        let mut socket = connect(address).await.expect("connected");
        socket.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.expect("sent");
        socket
    };
    let blocked = send(format!("{path}?index={index}&wait=20s")).await;
    sleep(Duration::from_secs(1)).await;
    let mut silent = Vec::new();
    for _ in 0..host.metric(r#"limit_max{limit="consul_connections"}"#).await + 60 {
        silent.push(connect(address).await.expect("connected"));
    }
    for mut socket in [send(path.into()).await, blocked] {
        let mut response = String::new();
        socket.read_to_string(&mut response).await.expect("a response");
        assert!(response.starts_with("HTTP/1.0 200"), "{response}");
    }
    assert!(host.metric("connections_closed_total").await > 50);
}

/// Uses real sockets, because the simulation has no UDP.
#[tokio::test]
async fn dns_responds_from_the_queried_address_and_despite_idle_connections() {
    let nowhere = roster_client::Client::new("127.0.0.1:1").expect("a client");
    let agent = roster_agent::Agent::start(nowhere, settings(1), Vec::new()).expect("it starts");
    let all = roster_agent::dns::Settings::of(vec!["*".into()]);
    let zone = roster_agent::dns::Zone::new(&agent, all).expect("a zone");
    let served = roster_agent::dns::serve(&agent, ([0, 0, 0, 0], 0).into(), zone).await;
    let server = std::net::SocketAddr::from(([127, 0, 0, 2], served.expect("it listens").port()));
    let query = query("roster", RecordType::SOA, None);
    let mut response = [0; 512];
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    socket.send_to(&query, server).await.expect("sent");
    assert_eq!(socket.recv_from(&mut response).await.expect("a response").1, server);

    let mut silent = Vec::new();
    for _ in 0..300 {
        silent.push(connect(server).await.expect("connected"));
    }
    let mut socket = connect(server).await.expect("connected");
    socket.write_u16(query.len() as u16).await.expect("sent");
    socket.write_all(&query).await.expect("sent");
    socket.read_u16().await.expect("a response");
    // The agent responded without waiting for the idle connections to time out.
    let newest = silent.last().expect("a connection");
    assert!(!newest.is_closed_by_peer());
    agent.stop().await;
}
