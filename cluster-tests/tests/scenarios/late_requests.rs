//! Requests that arrive long after their clients have given up on them (invariants S16 and S19).

use std::time::Duration;

use cluster_tests::client::{Client, NodeClient, instance};
use cluster_tests::cluster::READY_WITHIN;
use cluster_tests::locks::{acquire, holds, release, session, wait_for_queue_length};
use cluster_tests::simulation::CLIENTS;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use futures::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};

use crate::three_nodes;

/// How long an impatient client waits before it gives up on a node.
const PATIENCE: Duration = Duration::from_secs(1);

/// Long enough for a late request to take effect, and for its node to withdraw it.
const EFFECT_WITHIN: Duration = Duration::from_secs(4);

async fn stays_unregistered(client: &Client, at: u64, id: &str) {
    holds_throughout("the instance is not registered", EFFECT_WITHIN, async || {
        client.at(at).get(&instance("pay", id)).await.err().map(drop).ok_or("it is")
    })
    .await;
}

#[apply(simulated)]
async fn a_late_request_does_not_take_a_lock_from_its_holder() {
    let cluster = three_nodes().start().await;
    let client = cluster.client().with_timeout(READY_WITHIN);
    let at = client.at(1);
    let impatient = cluster.client().with_timeout(PATIENCE);
    let first = session(&at, "first", "10m").await;
    let waiter = session(&at, "waiter", "10m").await;
    let first_token = acquire(&at, "db", &first, "0s").await.expect("it is free");
    let touched = async || at.get(&format!("/v1/sessions/{waiter}")).await.expect("open").etag;

    let late = cluster.network().hold_request(CLIENTS, 2, &waiter);
    acquire(&impatient.at(2), "db", &waiter, "5m").await.expect_err("it gives up");
    let (token, _) = tokio::join!(acquire(&at, "db", &waiter, "5m"), async {
        wait_for_queue_length(&at, "/v1/locks/db", 1).await;
        let before = touched().await;
        late.deliver();
        until("the late request is in the log", READY_WITHIN, async || {
            if touched().await == before { Err("it is not") } else { Ok(()) }
        })
        .await;
        // Node 2 now sees the closed connection, and withdraws the late request 2 s later.
        drop(late);
        release(&at, "db", first_token).await.expect("released")
    });
    let token = token.expect("it is granted");
    holds_throughout("the lock stays held", EFFECT_WITHIN, async || {
        holds(&at, "db", token).await.expect("a response").then_some(()).ok_or("it was released")
    })
    .await;
}

#[apply(simulated)]
async fn a_node_that_was_paused_drops_the_writes_whose_clients_have_gone() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let at = client.at(leader);
    at.register("pay", "stays", "10m").await.expect("registered");
    let holder = session(&at, "holder", "10m").await;
    acquire(&at, "db", &holder, "0s").await.expect("it is free");
    let stays = instance("pay", "stays");
    let by = json!({"session": holder});
    let writes = [
        (Method::PUT, instance("pay", "gone"), json!({"ttl": "10m"})),
        (Method::DELETE, stays.clone(), Value::Null),
        (Method::PUT, format!("{stays}/override"), json!({"state": "maintenance"})),
        (Method::POST, "/v1/locks/db/release".into(), by.clone()),
        (Method::POST, "/v1/locks/other/acquire".into(), by.clone()),
        (Method::POST, "/v1/elections/boss/campaign".into(), by),
    ];
    let send = async |at: &NodeClient<'_>, (method, path, body): &(Method, String, Value)| {
        let request = at.request(method.clone(), path);
        at.send(if body.is_null() { request } else { request.json(body) }).await
    };

    cluster.pause(followers[0]);
    let impatient = client.with_timeout(PATIENCE);
    let hanging = impatient.at(followers[0]);
    let responses = join_all(writes.iter().map(|write| send(&hanging, write))).await;
    assert!(responses.iter().all(Result::is_err));
    let events = async || at.events("").await.expect("a history");
    let before = events().await;
    cluster.resume_node(followers[0]);
    cluster.ready().await;
    holds_throughout("nothing changes", EFFECT_WITHIN, async || {
        let now = events().await;
        if now == before { Ok(()) } else { Err(Value::from(now)) }
    })
    .await;

    for write in &writes {
        send(&at, write).await.expect("the write itself is valid");
    }
}

#[apply(simulated)]
async fn a_leader_drops_a_write_that_was_held_up_on_its_way_from_a_follower() {
    let plan = three_nodes().set("--election-timeout", "1s");
    let cluster = plan.set("--request-timeout", "3s").start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let late = cluster.network().hold_request(followers[0], leader, "held-up");
    let failed = client.at(followers[0]).register("pay", "held-up", "10m").await;
    assert!(failed.expect_err("it has not arrived").is_unknown());
    late.deliver();
    stays_unregistered(&client, leader, "held-up").await;
}

#[apply(simulated)]
async fn a_node_that_waits_for_a_leader_drops_the_writes_whose_clients_have_gone() {
    let mut cluster = three_nodes().set("--request-timeout", "1m").start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    cluster.kill(followers[1]);
    cluster.kill(leader);
    until("the node has no leader", READY_WITHIN, async || {
        client.at(followers[0]).ready().await.err().ok_or("it is ready")
    })
    .await;
    let impatient = client.with_timeout(PATIENCE);
    impatient.at(followers[0]).register("pay", "gone", "10m").await.expect_err("it gives up");
    cluster.start(followers[1], &[]);
    cluster.ready().await;
    stays_unregistered(&client, followers[0], "gone").await;
}
