//! The grace period that a cache gives instances after a gap in its watch.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use futures::FutureExt;
use futures::stream::unfold;
use parking_lot::Mutex;
use roster_client::{Client, InstanceCache};
use serde_json::{Value, json};
use simulator::{apply, simulated};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::sleep;

use scripted_node::{Action, Scripted, endpoints, problem};

/// The first revision of a cluster that has replaced the original one.
const NEW_CLUSTER: u64 = 100;

/// Returns the record of an instance that is up and has a TTL of 20 s, with these fields changed.
fn record(id: &str, fields: Value) -> Value {
    let mut record = json!({
        "app": "pay", "id": id, "incarnation": 1, "revision": 1, "ip": "127.0.0.1", "port": 80,
        "hostname": "", "version": "", "zone": "", "weight": 1, "metadata": {}, "payload": "",
        "state": "up", "ttl": "20s", "session": "1", "registered_at": "2001-01-01T00:00:00.000Z",
    });
    for (name, value) in fields.as_object().expect("an object") {
        record[name] = value.clone();
    }
    record
}

pub fn up(id: &str) -> Value {
    record(id, json!({}))
}

fn put(record: Value) -> Value {
    json!({"event": "put", "kind": "instance", "app": "pay", "id": record["id"], "value": record})
}

fn delete(id: &str, reason: &str) -> Value {
    json!({"event": "delete", "kind": "instance", "app": "pay", "id": id, "reason": reason})
}

fn ids(cache: &InstanceCache) -> String {
    Vec::from_iter(cache.instances().iter().map(|it| it.id.to_string())).join(" ")
}

/// A node whose watch stream is written by the test.
struct Node {
    /// The stream for the next watch request. Without one, the node is unavailable.
    offered: Arc<Mutex<Option<Body>>>,
    lines: UnboundedSender<String>,
    revision: u64,
    began_after: u64,
}

impl Node {
    async fn with_cache(records: &[Value]) -> (Self, InstanceCache) {
        let mut node = Self {
            offered: Arc::default(),
            lines: unbounded_channel().0,
            revision: 1,
            began_after: 0,
        };
        let offered = node.offered.clone();
        let respond = move || match offered.lock().take() {
            Some(body) => {
                let response = Response::builder().header("content-type", "application/x-ndjson");
                Action::Raw(response.body(body).expect("a response"))
            }
            None => problem(503, "no-leader", "none"),
        };
        let server = Scripted::on([("/v1/watch", vec![Action::Always(Box::new(respond))])]).await;
        let client = Client::new(&endpoints(&[&server])).expect("a client");
        node.offer_stream();
        node.send_state(records).await;
        (node, client.watch_instances("pay").await.expect("a cache"))
    }

    fn offer_stream(&mut self) {
        let (lines, receiver) = unbounded_channel();
        self.lines = lines;
        let stream = unfold(receiver, |mut receiver| async {
            Some((Ok::<_, Infallible>(receiver.recv().await?), receiver))
        });
        *self.offered.lock() = Some(Body::from_stream(stream));
    }

    /// Ends the stream, and returns once the cache has reconnected after this many seconds.
    async fn outage(&mut self, seconds: u64) {
        self.lines = unbounded_channel().0;
        sleep(Duration::from_secs(seconds)).await;
        self.offer_stream();
        while self.offered.lock().is_some() {
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn write(&self, mut line: Value) {
        line["revision"] = self.revision.into();
        self.lines.send(format!("{line}\n")).expect("the stream is open");
        sleep(Duration::from_millis(50)).await;
    }

    async fn send(&mut self, event: Value) {
        self.revision += 1;
        self.write(event).await;
    }

    async fn send_state(&self, records: &[Value]) {
        self.write(json!({"event": "initial-state-begin"})).await;
        for record in records {
            self.write(put(record.clone())).await;
        }
        self.write(json!({"event": "initial-state-end", "began_after": self.began_after})).await;
    }

    /// Sends a bookmark every second.
    async fn idle(&self, seconds: u64) {
        for _ in 0..seconds {
            sleep(Duration::from_millis(950)).await;
            self.write(json!({"event": "bookmark"})).await;
        }
    }
}

#[apply(simulated)]
async fn after_a_gap_only_an_expiry_is_held_back_and_only_for_one_ttl() {
    let (mut node, mut cache) = Node::with_cache(&["back", "dead", "left", "sick"].map(up)).await;
    node.outage(30).await;
    node.send(delete("left", "deregistered")).await;
    for id in ["back", "dead", "sick"] {
        node.send(delete(id, "expired")).await;
    }
    assert_eq!(ids(&cache), "back dead sick");

    node.send(put(record("back", json!({"incarnation": 9})))).await;
    node.send(put(record("sick", json!({"incarnation": 10, "state": "unhealthy"})))).await;
    node.idle(18).await;
    assert_eq!(ids(&cache), "back dead");
    cache.changed().await;
    node.idle(3).await;
    assert_eq!(ids(&cache), "back");
    assert!(cache.changed().now_or_never().is_some());

    node.send(delete("back", "expired")).await;
    assert_eq!(ids(&cache), "");
}

#[apply(simulated)]
async fn a_short_gap_counts_only_for_a_short_ttl() {
    let with_ttl = |ttl| record(ttl, json!({"ttl": ttl}));
    let (mut node, cache) = Node::with_cache(&["1s", "20s", "4s"].map(with_ttl)).await;
    // The time between two bookmarks is no gap.
    node.idle(2).await;
    node.send(delete("1s", "expired")).await;
    assert_eq!(ids(&cache), "20s 4s");

    node.outage(3).await;
    node.send(delete("20s", "expired")).await;
    node.send(delete("4s", "expired")).await;
    assert_eq!(ids(&cache), "4s");

    // The grace period does not run out during another outage.
    node.outage(10).await;
    node.idle(2).await;
    assert_eq!(ids(&cache), "4s");
    node.send(json!({"event": "delete", "kind": "app", "id": "pay", "reason": "operator"})).await;
    assert_eq!(ids(&cache), "");
}

#[apply(simulated)]
async fn cached_records_outlast_those_of_a_backup() {
    let persistent = record("persistent", json!({"persistent": true, "ttl": "0s"}));
    let records = [up("drained"), up("failed"), up("lost"), up("moved"), persistent, up("started")];
    let (mut node, cache) = Node::with_cache(&records).await;
    node.outage(0).await;
    node.began_after = NEW_CLUSTER;
    node.revision = NEW_CLUSTER + 1;
    let restored = |id, state, revision| {
        let fields =
            json!({"incarnation": NEW_CLUSTER, "revision": revision, "state": state, "port": 81});
        record(id, fields)
    };
    node.send_state(&[
        restored("drained", "draining", NEW_CLUSTER),
        restored("failed", "unhealthy", NEW_CLUSTER + 1),
        restored("left", "up", NEW_CLUSTER),
        restored("moved", "up", NEW_CLUSTER),
        restored("started", "starting", NEW_CLUSTER),
    ])
    .await;
    assert_eq!(ids(&cache), "lost moved started");
    assert_eq!(cache.instances()[1].port, 80);
    node.idle(21).await;
    assert_eq!(ids(&cache), "left moved");
    assert_eq!(cache.instances()[1].port, 81);
}

#[apply(simulated)]
async fn another_gap_only_pauses_the_grace_period_of_a_retained_instance() {
    let (mut node, cache) = Node::with_cache(&["back", "dead"].map(up)).await;
    node.outage(30).await;
    node.send(delete("back", "revoked")).await;
    node.send(delete("dead", "expired")).await;
    node.idle(15).await;
    node.outage(30).await;
    node.send(put(up("back"))).await;
    node.send(delete("back", "expired")).await;
    node.idle(3).await;
    assert_eq!(ids(&cache), "back dead");
    node.idle(4).await;
    assert_eq!(ids(&cache), "back");
}

#[apply(simulated)]
async fn a_retained_instance_does_not_warm_up_again() {
    let (mut node, cache) = Node::with_cache(&["back", "steady"].map(up)).await;
    let policy = json!({"app": "pay", "kind": 0, "metrics": false, "warm_up": "1h", "revision": 2});
    node.send(json!({"event": "put", "kind": "app", "id": "pay", "value": policy})).await;
    node.outage(30).await;
    node.send(delete("back", "expired")).await;
    node.send(put(record("back", json!({"incarnation": 9})))).await;
    let chosen = (0..1_000).filter(|_| cache.choose().is_some_and(|it| it.id == "back")).count();
    assert!(chosen > 400, "it was chosen {chosen} times of 1,000");
}
