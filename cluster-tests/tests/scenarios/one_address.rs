//! Clients that know the cluster by a single address, that of a load balancer or of one node.

use std::future::pending;
use std::process::Stdio;
use std::time::Duration;

use cluster_tests::balancer::{Balancer, Silent};
use cluster_tests::cluster::Cluster;
use cluster_tests::locks::{
    QueueEvent, acquire, queue_events, release, resign, session, session_number,
    wait_for_queue_length,
};
use cluster_tests::metrics::Metrics;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use roster_client::{AcquiredLock, Call, Client, Error, LockMode, Registration, SessionSettings};
use serde_json::json;
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::three_nodes;

const LOCK: &str = "db";
const PATH: &str = "/v1/locks/db";

/// Longest wait for a lock.
const WAIT: Duration = Duration::from_secs(600);
/// Timeout for a command, a response or another expected change. Allows for a busy machine.
const ENDS_WITHIN: Duration = Duration::from_secs(60);

async fn balancer(cluster: &Cluster, silence: Duration, then: Silent) -> (Balancer, Client) {
    let nodes = cluster.ids().into_iter().map(|id| cluster.api(id)).collect();
    let balancer = Balancer::start(nodes, silence, then).await;
    let client = Client::new(&balancer.address.to_string()).expect("a client");
    (balancer, client)
}

async fn wait_until_silenced(balancer: &Balancer, count: usize) {
    until(&format!("{count} silent connections have ended"), ENDS_WITHIN, async || {
        let silenced = balancer.silenced();
        if silenced >= count { Ok(()) } else { Err(silenced) }
    })
    .await;
}

#[tokio::test]
async fn waits_outlast_a_load_balancer_that_ends_silent_connections() {
    let cluster = three_nodes().start().await;
    let nodes = cluster.client();
    let at = nodes.at(1);
    let (balancer, client) = balancer(&cluster, Duration::from_secs(3), Silent::Closed).await;
    let ring = Call::put("/v1/apps/pay/ring".into()).json(&json!({})).expect("JSON");
    client.register("pay", "a", &instance()).await.expect("registered");
    client.send(ring).await.expect("a ring");
    let follower = client.watch_ring("pay").await.expect("a ring");

    let holder = session(&at, "holder", "10m").await;
    let fencing_token = acquire(&at, LOCK, &holder, "0s").await.expect("it is free");
    let mut first = Command::new(env!("CARGO_BIN_EXE_roster-under-test"))
        .args(["lock", "run", LOCK, "--endpoint", &balancer.address.to_string(), "--", "true"])
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .expect("it starts");
    wait_for_queue_length(&at, PATH, 1).await;
    let second = session(&at, "second", "10m").await;
    let waits = waits_for_lock(client, second.clone());
    wait_for_queue_length(&at, PATH, 2).await;
    // Three requests are waiting: two for the lock and one for a change of the ring. The load
    // balancer closes their connections whenever they have been silent for 3 s. Wait for nine more
    // such closings, so that each request is interrupted at least twice.
    wait_until_silenced(&balancer, balancer.silenced() + 9).await;
    assert!(follower.error().is_none(), "{:?}", follower.error());
    release(&at, LOCK, fencing_token).await.expect("released");
    let status = timeout(ENDS_WITHIN, first.wait()).await.expect("it ends in time");
    assert!(status.expect("a status").success());
    assert!(fencing_token_of(waits).await > fencing_token);

    let won = |one: &&QueueEvent| one.what == "put" && one.fencing_token.is_some();
    let events =
        queue_events(&at, "lock=db", |events| events.iter().filter(won).count() == 3).await;
    let puts = |of_holders: bool| {
        let puts =
            events.iter().filter(|one| one.what == "put" && one.session != session_number(&holder));
        let puts = puts.filter(move |one| one.fencing_token.is_some() == of_holders);
        puts.map(|one| one.session.as_str()).collect::<Vec<_>>()
    };
    let queued = puts(false);
    let won = puts(true);
    assert_eq!(
        (queued.len(), won[1]),
        (2, session_number(&second)),
        "a place was lost: {events:?}"
    );
    assert_eq!(queued, won);
}

#[apply(simulated)]
async fn candidates_keep_their_places_behind_a_load_balancer_that_ends_silent_connections() {
    let cluster = three_nodes().start().await;
    let nodes = cluster.client();
    let at = nodes.at(1);
    let (balancer, client) = balancer(&cluster, Duration::from_secs(3), Silent::Closed).await;
    let campaign = || {
        let client = client.clone();
        let session = SessionSettings { ttl: Some(WAIT), ..SessionSettings::default() };
        let won = tokio::spawn(async move {
            client.lead_unless("main", &session, "", pending::<Error>()).await
        });
        async { timeout(ENDS_WITHIN, won).await.expect("in time").expect("no panic") }
    };
    let mut leader = campaign().await.expect("it is elected");
    let second = campaign();
    wait_for_queue_length(&at, "/v1/elections/main", 1).await;
    let third = campaign();
    wait_for_queue_length(&at, "/v1/elections/main", 2).await;
    wait_until_silenced(&balancer, balancer.silenced() + 9).await;
    for next in [second, third] {
        resign(&at, "main", leader.fencing_token().0).await.expect("resigned");
        leader = next.await.expect("it is elected");
    }
    let last = Some(leader.fencing_token().0);
    let is_complete = |events: &[QueueEvent]| events.iter().any(|one| one.fencing_token == last);
    let events = queue_events(&at, "election=main", is_complete).await;
    let queued = events.iter().filter(|one| one.what == "put" && one.fencing_token.is_none());
    assert_eq!(queued.count(), 2, "a place was lost: {events:?}");
}

#[apply(simulated)]
async fn calls_and_waits_outlast_connections_that_a_firewall_drops_without_notice() {
    let cluster = three_nodes().start().await;
    let firewall = async || balancer(&cluster, Duration::from_secs(1), Silent::Dropped).await;
    let (balancer, client) = firewall().await;
    client.register("pay", "a", &instance()).await.expect("registered");
    wait_until_silenced(&balancer, 1).await;
    // A takeover replaces the live instance with the same id, so it is not idempotent and cannot be
    // retried. The client must therefore not send it on a connection that may be dead.
    let takeover = Registration { takeover: true, ..instance() };
    client.register("pay", "a", &takeover).await.expect("registered");
    client.send(Call::get("/v1/apps/pay/instances".into())).await.expect("a list");

    let (balancer, client) = firewall().await;
    let nodes = cluster.client();
    let at = nodes.at(1);
    let [holder, waiter] = ["holder", "waiter"].map(|name| session(&at, name, "10m"));
    let holder = holder.await;
    let waiter = waiter.await;
    let fencing_token = acquire(&at, LOCK, &holder, "0s").await.expect("it is free");
    let waits = waits_for_lock(client, waiter);
    wait_for_queue_length(&at, PATH, 1).await;
    wait_until_silenced(&balancer, 1).await;
    release(&at, LOCK, fencing_token).await.expect("released");
    assert!(fencing_token_of(waits).await > fencing_token);
}

#[apply(simulated)]
async fn a_client_with_the_address_of_one_node_learns_the_others_and_outlives_it() {
    let mut cluster = three_nodes().start().await;
    let client = Client::new(&cluster.api(1).to_string()).expect("a client");
    let nodes = cluster.client();
    until("the client has contacted the others", ENDS_WITHIN, async || {
        client.register("pay", "a", &instance()).await.map_err(|e| e.to_string())?;
        for id in [2, 3] {
            let metrics = Metrics::of(&nodes.at(id)).await.map_err(|e| e.to_string())?;
            let requests = metrics.sum("roster_http_requests_total", &[("route", "/v1/node")]);
            requests.ok_or(format!("not node {id}"))?;
        }
        Ok::<_, String>(())
    })
    .await;
    cluster.kill(1);
    client.register("pay", "b", &instance()).await.expect("registered at another node");
}

type Waits = JoinHandle<Result<AcquiredLock, Error>>;

fn waits_for_lock(client: Client, session: String) -> Waits {
    tokio::spawn(
        async move { client.acquire_lock(LOCK, &session, "", LockMode::Exclusive, WAIT).await },
    )
}

async fn fencing_token_of(waits: Waits) -> u64 {
    let acquired = timeout(ENDS_WITHIN, waits).await.expect("a response in time");
    acquired.expect("no panic").expect("the lock").fencing_token.0
}

fn instance() -> Registration {
    Registration {
        ip: "192.0.2.1".into(),
        port: 1,
        ttl: Some(Duration::from_secs(600)),
        ..Registration::default()
    }
}
