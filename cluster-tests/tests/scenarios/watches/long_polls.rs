//! Tests that a long poll returns when the object or list that it reads has changed, and not when
//! something else changes.

use std::time::Duration;

use cluster_tests::client::{CallResult, Client, instance};
use cluster_tests::wait::holds_throughout;
use cluster_tests::{apply, simulated};
use serde_json::json;
use tokio::task::JoinHandle;

use super::{deregister, register};
use crate::three_nodes;

/// Time for which a long poll must not return while other objects change.
const UNMOVED_FOR: Duration = Duration::from_millis(300);

/// Starts a long poll. Its `wait` is longer than the client's timeout, so it succeeds only if its
/// result changes.
fn poll(client: &Client, node: u64, path: &str, index: u64) -> JoinHandle<CallResult> {
    let client = client.clone();
    let path = format!("{path}?index={index}&wait=5m");
    tokio::spawn(async move { client.at(node).get(&path).await })
}

async fn result_of(poll: JoinHandle<CallResult>) -> CallResult {
    poll.await.expect("it did not panic")
}

/// Checks that the long poll does not return while `change` changes other objects.
async fn sleeps_through(poll: &JoinHandle<CallResult>, change: impl AsyncFn(usize)) {
    let mut round = 0;
    holds_throughout("the long poll ignores other changes", UNMOVED_FOR, async || {
        change(round).await;
        round += 1;
        if poll.is_finished() { Err("it has returned") } else { Ok(()) }
    })
    .await;
}

#[apply(simulated)]
async fn a_long_poll_returns_only_when_its_own_result_changes() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (writer, followers) = cluster.leader_and_followers().await;
    let other_change = async |round: usize| {
        register(&client, writer, "orders", &format!("i{}", round % 3)).await;
    };
    register(&client, writer, "pay", "a").await;
    register(&client, writer, "pay", "b").await;
    let list = "/v1/apps/pay/instances";
    let one = instance("pay", "a");
    for (round, node) in [followers[0], writer].into_iter().enumerate() {
        let index = client.at(node).get(list).await.expect("listed").revision;
        let listing = poll(&client, node, list, index);
        let reading = poll(&client, node, &one, index);
        sleeps_through(&listing, other_change).await;

        // A change of instance `b` ends the long poll on the list, but not the one on instance `a`.
        let changed = register(&client, writer, "pay", "b").await;
        let listed = result_of(listing).await.expect("listed");
        assert!(listed.revision >= changed, "the list is of {} < {changed}", listed.revision);
        sleeps_through(&reading, async |_| {
            register(&client, writer, "pay", "b").await;
        })
        .await;

        let port = 2_000 + round;
        let body = json!({"ip": "192.0.2.1", "port": port, "ttl": "10m"});
        client.at(writer).put(&one, &body).await.expect("updated");
        assert_eq!(result_of(reading).await.expect("read").json()["port"], port, "node {node}");

        // A long poll also returns when an operator sets the state of the instance.
        let index = client.at(node).get(&one).await.expect("read").revision;
        let reading = poll(&client, node, &one, index);
        let state = if round == 0 { "draining" } else { "maintenance" };
        let path = format!("{one}/override");
        client.at(writer).put(&path, &json!({"state": state})).await.expect("put");
        assert_eq!(result_of(reading).await.expect("read").json()["state"], state);
    }
}

#[apply(simulated)]
async fn a_long_poll_returns_when_its_object_is_deleted() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (writer, followers) = cluster.leader_and_followers().await;
    let list = "/v1/apps/pay/instances";
    let one = instance("pay", "a");
    register(&client, writer, "pay", "b").await;
    for node in [followers[0], writer] {
        let index = register(&client, writer, "pay", "a").await;
        let listing = poll(&client, node, list, index);
        let reading = poll(&client, node, &one, index);
        deregister(&client, writer, "pay", "a").await;
        let left = result_of(listing).await.expect("listed").json();
        assert_eq!(left["instances"].as_array().map(Vec::len), Some(1), "node {node}: {left}");
        let gone = result_of(reading).await.expect_err("it is gone");
        assert_eq!((gone.status(), gone.code()), (Some(404), "unknown-instance"));
    }
    let index = client.at(followers[0]).get(list).await.expect("listed").revision;
    let listing = poll(&client, followers[0], list, index);
    client.at(writer).delete("/v1/apps/pay?cascade=true").await.expect("deleted");
    let gone = result_of(listing).await.expect_err("it is gone");
    assert_eq!((gone.status(), gone.code()), (Some(404), "unknown-app"));
}

#[apply(simulated)]
async fn a_long_poll_that_times_out_returns_the_current_result() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (writer, followers) = cluster.leader_and_followers().await;
    register(&client, writer, "pay", "a").await;
    for node in [followers[0], writer] {
        for path in ["/v1/apps/pay/instances", "/v1/apps/pay"] {
            let before = client.at(node).get(path).await.expect("read");
            let poll = format!("{path}?index={}&wait=200ms", before.revision);
            let after = client.at(node).get(&poll).await.expect("read");
            assert_eq!(after.status, 200);
            let before = before.json();
            let after = after.json();
            assert_eq!(after["instances"], before["instances"], "node {node}");
            assert_eq!(after["counts"], before["counts"], "node {node}");
        }
    }
    // A long poll returns immediately if its result has already changed since `index`.
    let old = register(&client, writer, "pay", "a").await;
    let new = register(&client, writer, "pay", "c").await;
    let listed = result_of(poll(&client, followers[0], "/v1/apps/pay/instances", old)).await;
    assert!(listed.expect("listed").revision >= new);
}
