//! Targets with a single owner: shards in xDS, and leaders in xDS and DNS.

use std::time::Duration;

use cluster_tests::cluster::Cluster;
use cluster_tests::sets::{release, view};
use cluster_tests::xds::{GO, NODE};
use cluster_tests::{apply, simulated};
use hickory_proto::rr::RecordType;
use roster_agent::xds::messages::{ASSIGNMENT, CLUSTER, CallPolicy, LISTENER, Listener};
use roster_wire::subscriber::LEASE;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::traffic::listeners;
use super::xds::{A_MOMENT, XdsCaller, drain, put, register};
use super::{Host, dns, lasting, settings};
use crate::three_nodes;

/// The set `rooms`, whose workers are the instances of `pay`, and its only shard.
const SET: &str = "rooms.pay.shards.roster";
const SHARD: &str = "rooms.pay.shards.roster/0";

/// Returns a cluster in which worker 1 holds the shard, and worker 2 is idle.
async fn cluster_with_set() -> Cluster {
    let cluster = three_nodes().start().await;
    register(&cluster, "pay", 1, json!({})).await;
    put(&cluster, "shard-sets/rooms", json!({"workers": "pay", "shards": 1, "route_keys": true}))
        .await;
    sleep(LEASE).await;
    register(&cluster, "pay", 2, json!({})).await;
    cluster
}

async fn post(cluster: &Cluster, path: &str, body: Value) -> Value {
    let client = cluster.client();
    let at = client.at(cluster.ids()[0]);
    let request = at.request(reqwest::Method::POST, &format!("/v1/{path}")).json(&body);
    at.send(request).await.expect(path).json()
}

#[apply(simulated)]
async fn the_drain_of_a_worker_waits_until_callers_know_the_next_owner() {
    let cluster = cluster_with_set().await;
    let host = Host::start(&cluster, 1).await;
    let mut caller = XdsCaller::of(host.serve_xds(), SHARD).await;
    assert_eq!(caller.takes().await, [1]);
    sleep(LEASE).await;

    let handover = async {
        // The holder stays listed while it is draining, and while the shard is being revoked.
        caller.gets_nothing_for(3 * A_MOMENT).await;
        let client = cluster.client();
        let held = view(&client.at(1), "rooms", "1").await.expect("a worker").shards.remove(0);
        assert!(held.revoking);
        release(&client.at(1), "rooms", "1", &[("0", held.fencing_token)]).await.expect("results");
        sleep(4 * A_MOMENT).await;
        assert_eq!(caller.takes().await, [2]);
    };
    let ((drain, took), ()) = tokio::join!(drain(&cluster, "pay", 1, 10 * LEASE), handover);
    assert!(drain.complete && (7..9).contains(&took.as_secs()), "{drain:?} after {took:?}");
}

#[apply(simulated)]
async fn a_restarted_agent_knows_the_owners_without_any_node() {
    let cluster = cluster_with_set().await;
    let host = Host::with(&cluster.endpoints(0), None, lasting(1), Vec::new());
    assert_eq!(XdsCaller::of(host.serve_xds(), SHARD).await.takes().await, [1]);
    host.agent.stop_for_restart().await;

    cluster.ids().into_iter().for_each(|node| cluster.pause(node));
    let host = Host::with(&cluster.endpoints(0), None, lasting(1), Vec::new());
    assert_eq!(XdsCaller::of(host.serve_xds(), SHARD).await.takes().await, [1]);
}

#[apply(simulated)]
async fn a_caller_keeps_its_routes_while_no_shard_has_a_holder() {
    let cluster = cluster_with_set().await;
    let host = Host::with(&cluster.endpoints(0), None, lasting(1), Vec::new());
    let port = host.serve_xds();
    let mut channel = XdsCaller::using(GO, port).await;
    channel.ask(LISTENER, &[SET]);
    let calls = CallPolicy { shards: Some(1), has_only_shards: true, ..CallPolicy::default() };
    assert_eq!(listeners(&mut channel).await, [Listener::new(SET, calls)]);

    let mut shard = XdsCaller::of(port, SHARD).await;
    assert_eq!(shard.takes().await, [1]);
    for worker in [2, 1] {
        let path = format!("/v1/apps/pay/instances/{worker}");
        cluster.client().at(1).delete(&path).await.expect("it leaves");
    }
    assert!(shard.takes().await.is_empty());
    assert!(timeout(LEASE, channel.response()).await.is_err());

    host.agent.stop_for_restart().await;
    let host = Host::with(&cluster.endpoints(0), None, lasting(1), Vec::new());
    let port = host.serve_xds();
    let mut shard = XdsCaller::of(port, SHARD).await;
    assert!(shard.takes().await.is_empty());
    sleep(LEASE).await;
    let mut channel = XdsCaller::using(GO, port).await;
    channel.ask(LISTENER, &[SET]);
    assert_eq!(listeners(&mut channel).await, [Listener::new(SET, calls)]);
    register(&cluster, "pay", 3, json!({})).await;
    assert_eq!(shard.takes().await, [3]);
}

#[apply(simulated)]
async fn an_agent_that_cannot_load_a_set_does_not_take_its_routes_from_a_caller() {
    let cluster = cluster_with_set().await;
    let host = Host::start(&cluster, 1).await;
    let mut caller = XdsCaller::using(NODE, host.serve_xds()).await;
    caller.ask(LISTENER, &[SET]);
    let before = listeners(&mut caller).await;

    let next = Host::with(&cluster.endpoints(0), None, settings(2), Vec::new());
    let port = next.serve_xds();
    register(&cluster, "cart", 1, json!({})).await;
    assert_eq!(XdsCaller::of(port, "cart").await.takes().await, [1]);
    cluster.ids().into_iter().for_each(|node| cluster.pause(node));
    let mut returned = XdsCaller::using(NODE, port).await;
    returned.memory = caller.memory.clone();
    // Node has one stream for all its targets, and a response must have all their listeners.
    returned.ask(LISTENER, &[SET, "cart", "unexposed.shards.roster"]);
    assert!(timeout(2 * LEASE, returned.response()).await.is_err());
    cluster.ids().into_iter().for_each(|node| cluster.resume_node(node));
    assert!(listeners(&mut returned).await.contains(&before[0]));
}

#[apply(simulated)]
async fn a_caller_can_ask_for_clusters_one_by_one_before_it_reads_any() {
    let cluster = cluster_with_set().await;
    let host = Host::start(&cluster, 1).await;
    let mut caller = XdsCaller::using(GO, host.serve_xds()).await;
    let names = Vec::from_iter((0..256).map(|shard| format!("{SET}/{shard}")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    for count in 1..=names.len() {
        caller.ask(CLUSTER, &names[..count]);
    }
    caller.output.reserve_capacity(1);
    sleep(LEASE).await;
    assert!(caller.output.capacity() > 0, "the agent has stopped reading");
    while caller.response().await.expect("clusters").resources.len() < names.len() {}
}

#[apply(simulated)]
async fn dns_and_xds_have_the_address_that_the_leader_publishes() {
    let cluster = three_nodes().start().await;
    let mut sessions = Vec::new();
    for _ in 0..2 {
        sessions.push(post(&cluster, "sessions", json!({"ttl": "1h"})).await["session"].take());
    }
    let campaign = async |candidate: usize, value: &str| {
        let body = json!({"session": sessions[candidate], "value": value, "wait": "0s"});
        post(&cluster, "elections/pay/campaign", body).await;
        sleep(A_MOMENT).await;
    };
    campaign(0, "10.0.0.1:80").await;
    campaign(1, "10.0.0.2:80").await;
    let host = Host::start(&cluster, 1).await;
    let leader = async |kind| dns::ask(&host.zone, "pay.leader.roster", kind).await;
    let mut caller = XdsCaller::using(GO, host.serve_xds()).await;
    caller.ask(ASSIGNMENT, &["pay.leader.roster"]);
    assert_eq!(caller.takes().await, [1]);
    assert_eq!(leader(RecordType::SRV).await, "1 65535 80 0a000001.addr.roster.");

    // An app with the same name is independent of the election.
    assert_eq!(host.resolve("pay").await, "NXDOMAIN");
    put(&cluster, "apps/pay", json!({})).await;
    cluster.client().at(1).delete("/v1/apps/pay").await.expect("it is deleted");
    caller.gets_nothing_for(Duration::from_secs(3)).await;

    post(&cluster, "elections/pay/resign", json!({"session": sessions[0]})).await;
    assert_eq!(caller.takes().await, [2]);
    assert_eq!(leader(RecordType::A).await, "10.0.0.2");
    campaign(1, "[2001:db8::1]:80").await;
    assert_eq!(leader(RecordType::AAAA).await, "2001:db8::1");
    campaign(1, "not an address").await;
    assert_eq!(leader(RecordType::A).await, "NXDOMAIN");
    campaign(1, "10.0.0.3").await;
    assert_eq!(leader(RecordType::A).await, "10.0.0.3");
    post(&cluster, "elections/pay/resign", json!({"session": sessions[1]})).await;
    sleep(A_MOMENT).await;
    assert_eq!(leader(RecordType::A).await, "NXDOMAIN");
}
