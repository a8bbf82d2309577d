//! Heartbeats of Alibaba Sentinel's clients, sent over a raw socket exactly as real clients send
//! them. Sentinel calls an instance a machine.

use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::cluster::Cluster;
use cluster_tests::history::wait_for_removals;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use reqwest::Method;
use roster_world::Socket;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use crate::{connect, three_nodes};

/// Longest time that a real Sentinel client waits for the response to a heartbeat.
const SENDER_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a recorded heartbeat of Sentinel's simple-http transport, with another app and port.
fn simple_http(app: &str, port: u16) -> String {
    let body = format!(
        "app={app}&hostname=vm&app_type=1&port={port}&v=1.8.9&ip=192.0.2.2&version=1795293377350"
    );
    format!(
        "POST /registry/machine HTTP/1.1\r\n\
         Content-Type: application/x-www-form-urlencoded; charset=UTF-8\r\n\
         Host: svc-1.my_net\r\n\
         Content-Length: {}\r\n\
         \r\n\
         {body}",
        body.len()
    )
}

/// Returns a heartbeat of Sentinel's netty-http transport, as Apache HttpClient sends it.
fn netty_http(app: &str, port: u16) -> String {
    format!(
        "GET /registry/machine?app={app}&app_type=0&v=1.8.9&version=1795293377351&hostname=vm_2\
         &ip=192.0.2.3&port={port}&pid=4711 HTTP/1.1\r\n\
         Host: roster_api:8080\r\n\
         Connection: Keep-Alive\r\n\
         User-Agent: Apache-HttpClient/4.5.3 (Java/17.0.2)\r\n\
         Accept-Encoding: gzip,deflate\r\n\
         \r\n"
    )
}

/// Sends a heartbeat as a real Sentinel client does: on a new connection, closed after the response.
/// Parses the response by that client's rules: the status is the second word, and lines are short and
/// end in CRLF.
async fn send(to: SocketAddr, request: &str) -> String {
    let exchange = async {
        let mut stream = connect(to).await.expect("it connects");
        stream.write_all(request.as_bytes()).await.expect("it is sent");
        let mut reader = BufReader::new(stream);
        let status = line(&mut reader).await;
        assert_eq!(status.split(' ').nth(1), Some("200"), "{status}");
        let mut length = None;
        loop {
            let header = line(&mut reader).await;
            let Some((name, value)) = header.split_once(':') else { break };
            if name.eq_ignore_ascii_case("content-length") {
                length = Some(value.trim().parse::<usize>().expect("a number"));
            }
        }
        let mut body = vec![0; length.expect("an exact content-length")];
        reader.read_exact(&mut body).await.expect("the whole body");
        String::from_utf8(body).expect("UTF-8")
    };
    timeout(SENDER_TIMEOUT, exchange).await.expect("a response in time")
}

async fn line(reader: &mut BufReader<Box<dyn Socket>>) -> String {
    let mut line = String::new();
    reader.read_line(&mut line).await.expect("a line");
    assert!(line.len() < 4_096, "{line}");
    line.strip_suffix("\r\n").expect("CRLF").to_owned()
}

/// Returns the machines of all apps in `briefinfos.json`: app, ip, port, healthy.
async fn machines(client: &Client, node: u64) -> Vec<(String, String, u64, bool)> {
    let response = client.at(node).get("/app/briefinfos.json").await.expect("a response").json();
    assert_eq!((&response["success"], &response["code"]), (&Value::Bool(true), &Value::from(0)));
    let apps = response["data"].as_array().expect("apps");
    let of_app = |app: &Value| app["machines"].as_array().expect("machines").clone();
    let summarize = |machine: &Value| {
        (
            machine["app"].as_str().expect("app").to_owned(),
            machine["ip"].as_str().expect("ip").to_owned(),
            machine["port"].as_u64().expect("port"),
            machine["healthy"].as_bool().expect("healthy"),
        )
    };
    apps.iter().flat_map(of_app).map(|machine| summarize(&machine)).collect()
}

const TTL: Duration = Duration::from_secs(2);
const ACCEPTED: &str = r#"{"success":true,"code":0,"msg":"success","data":null}"#;

/// App of the recorded heartbeat, with a slash, an ampersand and two Chinese letters.
const APP: &str = "应用 a/b&c";
const APP_ON_THE_WIRE: &str = "%E5%BA%94%E7%94%A8+a%2Fb%26c";

async fn heartbeat_everywhere(cluster: &Cluster) {
    for node in cluster.ids() {
        let to = cluster.api(node);
        let posted = send(to, &simple_http(APP_ON_THE_WIRE, 8719 + node as u16)).await;
        assert_eq!(posted, ACCEPTED, "node {node}");
        let got = send(to, &netty_http("gateway", 8719 + node as u16)).await;
        assert_eq!(got, ACCEPTED, "node {node}");
    }
}

#[apply(simulated)]
async fn a_sentinel_machine_appears_on_all_nodes_and_is_evicted_when_its_heartbeats_stop() {
    let cluster = three_nodes().set("--sentinel-ttl", "2s").start().await;
    let client = cluster.client();
    // Each node, leader or not, receives the heartbeats of its own machines.
    heartbeat_everywhere(&cluster).await;
    let mut expected: Vec<_> = cluster
        .ids()
        .into_iter()
        .flat_map(|node| {
            [(APP, "192.0.2.2"), ("gateway", "192.0.2.3")]
                .map(|(app, ip)| (app.to_owned(), ip.to_owned(), 8719 + node, true))
        })
        .collect();
    expected.sort();
    for node in cluster.ids() {
        let mut listed = machines(&client, node).await;
        listed.sort();
        assert_eq!(listed, expected, "node {node}");
    }
    let (_, shards) = client.at(1).shards("gateway").await.expect("shards");
    assert_eq!(shards.len(), 3);

    // Heartbeats at any node keep all machines alive, and write no log entries.
    let before = client.at(1).node().await.expect("status").applied;
    holds_throughout("heartbeats keep all machines registered", TTL + TTL / 2, async || {
        heartbeat_everywhere(&cluster).await;
        let listed = machines(&client, 2).await;
        if listed.len() == expected.len() { Ok(()) } else { Err(format!("{listed:?}")) }
    })
    .await;
    let after = client.at(1).node().await.expect("status").applied;
    assert_eq!(before, after, "plain heartbeats wrote log entries");

    // All heartbeats stop.
    for node in cluster.ids() {
        until("all machines are evicted", TTL + Duration::from_secs(1), async || {
            let listed = machines(&client, node).await;
            if listed.is_empty() { Ok(()) } else { Err(format!("{listed:?}")) }
        })
        .await;
    }
    for node in cluster.ids() {
        let (_, shards) = client.at(node).shards("gateway").await.expect("shards");
        assert!(shards.is_empty(), "node {node}: {shards:?}");
    }
    cluster.converged().await;
    let removals = wait_for_removals(&cluster, expected.len() * 3).await;
    assert_eq!(removals.len(), expected.len() * 3, "once per node: {removals:?}");

    // The next heartbeat registers the machine again.
    assert_eq!(send(cluster.api(2), &netty_http("gateway", 8720)).await, ACCEPTED);
    assert_eq!(machines(&client, 3).await.len(), 1);
}

/// Returns the heartbeat of a container whose own address is the same on every Docker host.
fn container(hostname: &str) -> String {
    format!(
        "GET /registry/machine?app=pay&v=1.8.9&version=1795293377351&hostname={hostname}\
         &ip=172.17.0.2&port=8719 HTTP/1.1\r\n\
         Host: roster\r\n\
         \r\n"
    )
}

/// Sends one heartbeat per container hostname, rotating through the nodes.
async fn send_container_heartbeats(cluster: &Cluster, hostnames: &[&str]) {
    for (hostname, node) in hostnames.iter().zip(cluster.ids().into_iter().cycle()) {
        assert_eq!(send(cluster.api(node), &container(hostname)).await, ACCEPTED, "{hostname}");
    }
}

/// Returns the messages of the alarms about several processes that use the same instance id.
async fn shared_ids(client: &Client, node: u64) -> Vec<String> {
    let cluster = client.at(node).get("/v1/cluster").await.expect("a response").json();
    let alarms = cluster["alarms"].as_array().expect("alarms").iter();
    let shared = alarms.filter(|alarm| alarm["code"] == "shared-id");
    shared.map(|alarm| alarm["detail"].as_str().expect("a detail").to_owned()).collect()
}

#[apply(simulated)]
async fn machines_that_send_the_same_address_are_named_in_an_alarm_and_write_no_log_entries() {
    let ttl = Duration::from_secs(6);
    let cluster = three_nodes().set("--sentinel-ttl", "6s").start().await;
    let client = cluster.client();
    let hostnames = ["3f2a9c1b77aa", "77b1d0e2c4f5", "a90c12de3f4b", "e4d5f60718a9"];
    // All machines report the same address, and so have the same instance id. They overwrite each
    // other's record until the leader notices the conflict, which takes a second heartbeat from one
    // of them.
    send_container_heartbeats(&cluster, &hostnames).await;
    send_container_heartbeats(&cluster, &hostnames).await;
    let before = client.at(1).node().await.expect("status").applied;
    for _ in 0..5 {
        send_container_heartbeats(&cluster, &hostnames).await;
    }
    let after = client.at(1).node().await.expect("status").applied;
    assert_eq!(before, after, "heartbeats wrote log entries");
    for node in cluster.ids() {
        let shared = shared_ids(&client, node).await;
        let [detail] = shared.as_slice() else { panic!("node {node}: {shared:?}") };
        for named in hostnames.iter().chain(&["172.17.0.2:8719", "127.0.1.0", "its own address"]) {
            assert!(detail.contains(named), "{named}: {detail}");
        }
    }

    // Once only one machine still sends heartbeats, the instance has to show that machine's
    // hostname, and the alarm about the shared instance id has to end.
    until("one machine is left", ttl * 3, async || {
        send_container_heartbeats(&cluster, &hostnames[2..3]).await;
        let record = client.at(1).get("/v1/apps/pay/instances/172.17.0.2:8719").await;
        let hostname = record.map_err(|e| e.to_string())?.json()["hostname"].clone();
        let shared = shared_ids(&client, 2).await;
        if hostname == hostnames[2] && shared.is_empty() {
            Ok(())
        } else {
            Err(format!("{hostname} {shared:?}"))
        }
    })
    .await;
}

/// Path of the machine of `gateway` at port 8719.
const MACHINE: &str = "/v1/apps/gateway/instances/192.0.2.3:8719";

/// Sends a heartbeat on the machine's behalf (`observed=true`), as a Sentinel dashboard does after
/// it has reached the machine.
async fn observe(client: &Client, node: u64) -> Result<u16, String> {
    let observed = client.at(node);
    let request = observed.request(Method::PUT, &format!("{MACHINE}/heartbeat?observed=true"));
    match observed.send(request).await {
        Ok(_) => Ok(200),
        Err(why) => why.status().ok_or_else(|| why.to_string()),
    }
}

/// Returns the timestamp in milliseconds of the last heartbeat that the machine sent itself. Also
/// returns whether the machine stays registered only because others send heartbeats on its behalf,
/// with `observed=true`.
async fn last_heartbeat(client: &Client, node: u64) -> Result<(u64, bool), String> {
    let machine = client.at(node).get(MACHINE).await.map_err(|e| e.to_string())?.json();
    let listed = client.at(node).get("/app/gateway/machines.json").await;
    let listed = listed.map_err(|e| e.to_string())?.json();
    let at = listed["data"][0]["lastHeartbeat"].as_u64().ok_or("unknown to the leader")?;
    Ok((at, machine["observed"] == true))
}

#[apply(simulated)]
async fn heartbeats_by_others_keep_a_machine_registered_and_are_distinguished_by_every_leader() {
    let mut cluster = three_nodes().set("--sentinel-ttl", "2s").start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    assert_eq!(send(cluster.api(leader), &netty_http("gateway", 8719)).await, ACCEPTED);
    let registered = last_heartbeat(&client, followers[0]).await.expect("it is registered");
    assert!(!registered.1);
    let observed_by = async |nodes: &[u64]| {
        for node in nodes {
            assert_eq!(observe(&client, *node).await, Ok(200), "node {node}");
        }
    };
    holds_throughout("others keep the machine registered", TTL * 2, async || {
        observed_by(&[leader, followers[0], followers[1]]).await;
        last_heartbeat(&client, followers[1]).await.map(|_| ())
    })
    .await;
    let (at, is_observed) = last_heartbeat(&client, followers[0]).await.expect("it is registered");
    // The machine has sent no heartbeat itself, so its last heartbeat time should be unchanged.
    // Allow a small difference: if the leader changed meanwhile, the new leader reports the time of
    // its election instead.
    let moved = at.saturating_sub(registered.0);
    assert!(is_observed && moved < TTL.as_millis() as u64, "{moved} ms after its registration");

    cluster.kill(leader);
    until("the new leader takes heartbeats by others", Duration::from_secs(20), async || {
        match observe(&client, followers[0]).await {
            Ok(200) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert!(last_heartbeat(&client, followers[1]).await.expect("it is registered").1);
    assert_eq!(send(cluster.api(followers[1]), &netty_http("gateway", 8719)).await, ACCEPTED);
    observed_by(&followers).await;
    assert!(!last_heartbeat(&client, followers[0]).await.expect("it is registered").1);

    // Another app registers the same address. A Sentinel dashboard cannot tell which of the two
    // instances responds there, so its heartbeats on the machine's behalf must be rejected.
    let duplicate = serde_json::json!({"ip": "192.0.2.3", "port": 8719, "ttl": "1h"});
    let registered = client.at(followers[0]).put("/v1/apps/new/instances/x", &duplicate).await;
    registered.expect("registered");
    until("heartbeats by others are rejected", TTL, async || {
        match observe(&client, followers[0]).await {
            Ok(409) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    until("the machine is evicted", TTL * 3, async || match observe(&client, followers[1]).await {
        Ok(404) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[apply(simulated)]
async fn a_machine_with_rare_heartbeats_gets_a_longer_ttl() {
    let interval = TTL + Duration::from_secs(1);
    let cluster = three_nodes().set("--sentinel-ttl", "2s").start().await;
    let client = cluster.client();
    let mut ticker = tokio::time::interval(interval);
    for registration in 1..=3 {
        ticker.tick().await;
        assert!(client.at(2).get(MACHINE).await.is_err(), "it lives before {registration}");
        assert_eq!(send(cluster.api(1), &netty_http("gateway", 8719)).await, ACCEPTED);
    }
    holds_throughout("the machine stays registered", interval * 2, async || {
        client.at(2).get(MACHINE).await.map(|_| ()).map_err(|e| e.to_string())
    })
    .await;
}
