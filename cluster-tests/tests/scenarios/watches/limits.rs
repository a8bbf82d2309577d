//! The limit on the number of watchers, and the delivery of very large changes to watchers.

use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::metrics::Metrics;
use cluster_tests::wait::until;
use cluster_tests::watch::{Form, Interest, Listener, Stream, WatchHistory};
use cluster_tests::{apply, simulated};
use reqwest::Method;
use serde_json::json;
use tokio::task::JoinSet;

use super::{listen_up_to, next, register, watch_from_snapshot};
use crate::three_nodes;

/// Number of instances on one session, which are removed in one log entry.
const REMOVED_INSTANCES: usize = 2_000;

/// Bytes of metadata per instance. Chosen so that the metadata of all `REMOVED_INSTANCES` instances
/// exceeds the buffers of a connection.
const BYTES: usize = 1_700;

/// Number of registrations that run concurrently with the removal of the `REMOVED_INSTANCES`
/// instances.
const CONCURRENT_WRITES: usize = 100;

#[apply(simulated)]
async fn watches_above_the_limit_are_rejected_until_others_end() {
    let cluster = three_nodes().set("--max-watchers", 2).start().await;
    let client = cluster.client();
    let revision = register(&client, 1, "pay", "a").await;
    let at = client.at(1);
    let mut first = Stream::open(&at, "", Form::Lines).await.expect("a stream");
    next(&mut first).await;
    let waiting = {
        let client = client.clone();
        let path = format!("/v1/apps/pay/instances?index={revision}&wait=5m");
        tokio::spawn(async move { client.at(1).get(&path).await })
    };
    // The node accepts two watchers, and the stream above is the first. Wait until the long poll
    // counts as the second. Probing with another watch could take that slot itself.
    until("both places are taken", Duration::from_secs(10), async || {
        let open = Metrics::of(&at).await.expect("metrics").value("roster_watchers", &[]);
        if open == 2.0 { Ok(()) } else { Err(open) }
    })
    .await;

    let rejected = at.response(at.request(Method::GET, "/v1/watch")).await.expect("a response");
    assert_eq!(rejected.status(), 503);
    let retry_after = rejected.headers().get("retry-after").expect("Retry-After");
    let seconds: u64 = retry_after.to_str().expect("a string").parse().expect("seconds");
    assert!((1..=60).contains(&seconds), "{seconds}");
    let problem: serde_json::Value = rejected.json().await.expect("a problem");
    assert_eq!((&problem["code"], &problem["outcome"]), (&json!("overloaded"), &json!("none")));
    let poll = at.get(&format!("/v1/apps/pay?index={revision}&wait=1s")).await;
    assert_eq!(poll.expect_err("no room").code(), "overloaded");
    // Other nodes accept watches, and this node serves other requests.
    Stream::open(&client.at(2), "", Form::Lines).await.expect("a stream");
    at.list("pay").await.expect("listed");

    drop(first);
    has_capacity(&client).await;
    register(&client, 2, "pay", "b").await;
    waiting.await.expect("no panic").expect("the long poll returned");
    let mut both = Vec::new();
    until("both places are free", Duration::from_secs(10), async || {
        both.push(Stream::open(&at, "", Form::Lines).await.map_err(|e| e.to_string())?);
        if both.len() == 2 { Ok(()) } else { Err(format!("{} so far", both.len())) }
    })
    .await;
}

async fn has_capacity(client: &Client) {
    until("there is room again", Duration::from_secs(10), async || {
        Stream::open(&client.at(1), "", Form::Lines).await.map(drop).map_err(|e| e.to_string())
    })
    .await;
}

#[apply(simulated)]
async fn a_mass_removal_reaches_watchers_with_tiny_queues_in_full() {
    // A watcher's queue holds a sixteenth of the cache, which is less than the removal.
    let cluster = three_nodes().set("--watch-cache-mib", 16).start().await;
    let client = cluster.client();
    let (writer, _) = cluster.leader_and_followers().await;
    let at = client.at(writer);
    let session = at.post_once("/v1/sessions", "s", &json!({"ttl": "10m"})).await;
    let session = session.expect("opened").json()["session"].as_str().expect("a string").to_owned();
    let padding = "x".repeat(BYTES);
    let items: Vec<_> = (0..REMOVED_INSTANCES)
        .map(|i| {
            json!({"op": "register", "app": "pay", "id": format!("i{i}"), "ip": "192.0.2.1",
                   "port": 1, "session": session, "metadata": {"text": padding}})
        })
        .collect();
    at.post_once("/v1/instances:batch", "b", &json!({"items": items})).await.expect("put");

    let watch_history = WatchHistory::new();
    let mut watches = Vec::new();
    for node in cluster.ids() {
        watches.push(watch_from_snapshot(&client, node).await);
        // This client does not read yet, so the following events do not fit into the queue that the
        // node keeps for it.
        let stream = Stream::open_small(cluster.api(node), "").await;
        watches.push((stream, Listener::new(format!("node {node}"), Interest::all(), None)));
    }
    // Concurrent writes make the nodes apply several log entries at once. The events of these
    // entries are more than a watcher's queue holds.
    let mut writes = JoinSet::new();
    for i in 0..CONCURRENT_WRITES {
        let client = client.clone();
        writes.spawn(async move { register(&client, writer, "orders", &format!("i{i}")).await });
    }
    at.delete(&format!("/v1/sessions/{session}")).await.expect("closed");
    writes.join_all().await;
    let last = register(&client, writer, "orders", "last").await;
    // All streams are read at the same time, because a node ends a stream that stays unread.
    let readers = watches.into_iter().map(|(mut stream, mut listener)| async move {
        assert!(listen_up_to(&mut stream, &mut listener, last).await, "the node ended the stream");
        listener
    });
    for listener in readers.collect::<JoinSet<_>>().join_all().await {
        let largest = listener.run().revisions.values().map(Vec::len).max();
        assert_eq!(
            largest,
            Some(2 * REMOVED_INSTANCES),
            "each instance with its shard, in one revision"
        );
        watch_history.record(listener);
    }
    watch_history.check();
}
