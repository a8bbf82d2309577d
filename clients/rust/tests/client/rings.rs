//! Tests of `RingWatcher`, which keeps a copy of an app's hash ring up to date.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use roster_client::{Client, Error, Options, Registration, Revision, RingDescription, RingWatcher};
use serde_json::{Value, json};
use simulator::{apply, simulated};
use tokio::sync::Notify;
use tokio::time::sleep;

use scripted_node::{Action, Scripted, client, endpoints, fast_options, within};

/// Pattern by which the fake node recognizes long polls for a ring. List it before [`READS`] in
/// `Scripted::on`: the first match wins, and `READS` matches long polls too.
const POLLS: &str = "ring?index=";
const READS: &str = "GET /v1/apps/pay/ring";
const HEARTBEATS: &str = "heartbeat";
const REGISTRATIONS: &str = "PUT /v1/apps/pay/instances/me";

/// Builds a ring of the workers `me` and `other`. Keys are hashed to two slots, and `slots` gives
/// the holder of each: 0 for `me`, 1 for `other`, -1 for nobody.
fn ring(epoch: u64, slots: [i64; 2]) -> Value {
    json!({
        "v": 1, "kind": "jump-probe-1", "group": "pay", "epoch": epoch, "seed": 0, "replicas": 1,
        "workers": [["me", 1], ["other", 1]], "slots": slots,
    })
}

fn respond(ring: Value) -> Action {
    Action::ApiResponse(200, ring)
}

#[apply(simulated)]
async fn a_ring_is_read_as_messagepack_or_json() {
    let description: RingDescription = serde_json::from_value(ring(7, [0, 1])).expect("a ring");
    let msgpack = rmp_serde::to_vec_named(&description).expect("MessagePack");
    let msgpack = Response::builder()
        .header("content-type", "application/msgpack")
        .body(Body::from(msgpack))
        .expect("a response");
    let node = Scripted::start([Action::Raw(msgpack), respond(ring(7, [0, 1]))]).await;
    let client = client(&[&node]);
    for _ in 0..2 {
        let view = client.ring("pay").await.expect("a ring");
        assert_eq!((view.epoch(), view.workers().len()), (Revision(7), 2));
    }
    assert_eq!(node.received()[0].headers["accept"], "application/msgpack");
}

#[apply(simulated)]
async fn a_malformed_ring_is_rejected() {
    let with = |field: &str, value: Value| {
        let mut ring = ring(7, [0, 1]);
        ring[field] = value;
        ring
    };
    let malformed = [
        with("v", json!(2)),
        with("kind", json!("ketama")),
        with("group", json!("another")),
        with("slots", json!([0, 0])),
        with("slots", json!([0, 2])),
        with("workers", json!([["other", 1], ["me", 1]])),
        json!({"v": 1}),
    ];
    for description in malformed {
        let node = Scripted::start([respond(description.clone())]).await;
        let error = client(&[&node]).ring("pay").await.expect_err("malformed");
        assert!(matches!(error, Error::NotRoster { .. }), "{description}: {error}");
    }
}

#[apply(simulated)]
async fn a_watcher_takes_newer_rings_and_never_goes_back() {
    let gates = [(); 2].map(|()| Arc::new(Notify::new()));
    let later = |gate: usize, action: Action| Action::After(gates[gate].clone(), Box::new(action));
    let malformed = later(0, respond(json!({"v": 9})));
    let polls = vec![respond(ring(3, [1, 0])), malformed, later(1, respond(ring(9, [0, 1])))];
    let node = Scripted::on([(POLLS, polls), (READS, vec![respond(ring(5, [0, 1]))])]).await;
    let mut watcher = client(&[&node]).watch_ring("pay").await.expect("a ring");
    let error = |watcher: &RingWatcher| watcher.error().expect("an error").to_string();
    node.wait_for_requests_with(POLLS, 2).await;
    assert_eq!(watcher.view().epoch(), Revision(5));
    assert!(error(&watcher).contains("ring epoch 3 is older than epoch 5"), "{}", error(&watcher));
    gates[0].notify_one();
    node.wait_for_requests_with(POLLS, 3).await;
    assert_eq!(watcher.view().epoch(), Revision(5));
    assert!(error(&watcher).contains("missing field"), "{}", error(&watcher));
    gates[1].notify_one();
    assert_eq!(within("a newer ring", watcher.changed()).await.epoch(), Revision(9));
    node.wait_for_requests_with(POLLS, 4).await;
    assert!(watcher.error().is_none(), "{:?}", watcher.error());
    let received =
        node.received_with(POLLS).into_iter().map(|received| received.line).collect::<Vec<_>>();
    let poll = |epoch| format!("{READS}?index={epoch}&wait=10s");
    assert_eq!(received, [poll(5), poll(5), poll(5), poll(9)]);
}

#[apply(simulated)]
async fn a_lease_starts_when_the_heartbeat_was_sent_not_when_it_was_acknowledged() {
    let gate = Arc::new(Notify::new());
    let late = json!({"ttl": "500ms", "heartbeat_interval": "10ms", "revision": 9});
    let late = Action::After(gate.clone(), Box::new(Action::ApiResponse(200, late)));
    let registered = json!({"app": "pay", "id": "me", "incarnation": 4, "session": "1",
        "ttl": "500ms", "heartbeat_interval": "50ms", "revision": 4});
    let topics =
        [(HEARTBEATS, vec![late]), (REGISTRATIONS, vec![Action::ApiResponse(201, registered)])];
    let node = Scripted::on(topics).await;
    let options = Options { heartbeat_timeout_min: Duration::from_secs(20), ..fast_options() };
    let client = Client::with(&endpoints(&[&node]), options).expect("a client");
    let alive = client.keep_alive("pay", "me", Registration::default()).await.expect("registered");
    node.wait_for_requests_with(HEARTBEATS, 1).await;
    // The lease is the time for which the client can be sure that it is registered. Hold back the
    // response to the first heartbeat until the registration's lease has run out. That heartbeat
    // was sent right after the registration, so the lease that it grants is almost over as well.
    sleep(alive.lease().left()).await;
    assert!(!alive.lease().is_safe());
    gate.notify_one();
    node.wait_for_requests_with(HEARTBEATS, 2).await;
    assert!(alive.lease().left() < Duration::from_millis(200), "it counts from the response");
}
