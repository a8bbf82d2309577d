//! Tests of `RingFollower`, which keeps a copy of an app's hash ring up to date, and of
//! `RingMember`, a worker on such a ring.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use parking_lot::Mutex;
use roster_client::{
    Client, Error, Options, Registration, Revision, RingDescription, RingFollower, RingMember,
    RingView, RingWork,
};
use serde_json::{Value, json};
use simulator::{apply, simulated};
use tokio::sync::{Notify, Semaphore};
use tokio::time::sleep;

use scripted_node::{Action, Scripted, client, endpoints, fast_options, problem, within};

/// Text by which the fake node recognizes long polls for a ring. List it before [`READS`] in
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
        "workers": [["me", 1], ["other", 1]], "slots": slots, "stable_epoch": 0,
    })
}

fn answer(ring: Value) -> Action {
    Action::Answer(200, ring)
}

#[apply(simulated)]
async fn a_ring_is_read_as_messagepack_or_json() {
    let description: RingDescription = serde_json::from_value(ring(7, [0, 1])).expect("a ring");
    let msgpack = rmp_serde::to_vec_named(&description).expect("MessagePack");
    let msgpack = Response::builder()
        .header("content-type", "application/msgpack")
        .body(Body::from(msgpack))
        .expect("a response");
    let node = Scripted::start([Action::Raw(msgpack), answer(ring(7, [0, 1]))]).await;
    let client = client(&[&node]);
    for _ in 0..2 {
        let view = client.ring("pay").await.expect("a ring");
        assert_eq!((view.epoch(), view.workers().len()), (Revision(7), 2));
    }
    assert_eq!(node.received()[0].headers["accept"], "application/msgpack");
}

#[apply(simulated)]
async fn a_malformed_ring_is_refused() {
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
        let node = Scripted::start([answer(description.clone())]).await;
        let error = client(&[&node]).ring("pay").await.expect_err("malformed");
        assert!(matches!(error, Error::NotRoster { .. }), "{description}: {error}");
    }
}

#[apply(simulated)]
async fn a_follower_takes_newer_rings_and_never_goes_back() {
    let gates = [(); 2].map(|()| Arc::new(Notify::new()));
    let later = |gate: usize, action: Action| Action::After(gates[gate].clone(), Box::new(action));
    let malformed = later(0, answer(json!({"v": 9})));
    let polls = vec![answer(ring(3, [1, 0])), malformed, later(1, answer(ring(9, [0, 1])))];
    let node = Scripted::on([(POLLS, polls), (READS, vec![answer(ring(5, [0, 1]))])]).await;
    let mut follower = client(&[&node]).follow_ring("pay").await.expect("a ring");
    let error = |follower: &RingFollower| follower.error().expect("an error").to_string();
    node.wait_for_requests_with(POLLS, 2).await;
    assert_eq!(follower.view().epoch(), Revision(5));
    assert!(
        error(&follower).contains("ring epoch 3 is older than epoch 5"),
        "{}",
        error(&follower)
    );
    gates[0].notify_one();
    node.wait_for_requests_with(POLLS, 3).await;
    assert_eq!(follower.view().epoch(), Revision(5));
    assert!(error(&follower).contains("missing field"), "{}", error(&follower));
    gates[1].notify_one();
    assert_eq!(within("a newer ring", follower.changed()).await.epoch(), Revision(9));
    node.wait_for_requests_with(POLLS, 4).await;
    assert!(follower.error().is_none(), "{:?}", follower.error());
    let received =
        node.received_with(POLLS).into_iter().map(|received| received.line).collect::<Vec<_>>();
    let poll = |epoch| format!("{READS}?index={epoch}&wait=10s");
    assert_eq!(received, [poll(5), poll(5), poll(5), poll(9)]);
}

/// Counts the calls of `stop_lost` and `stop_all`. `stop_lost` returns only when the test permits
/// it.
struct Work {
    lost: AtomicUsize,
    all: AtomicUsize,
    called: Notify,
    may_return: Semaphore,
    epochs: Mutex<Vec<(u64, u64)>>,
}

impl Work {
    fn new(returns: usize) -> Arc<Self> {
        Arc::new(Self {
            lost: AtomicUsize::new(0),
            all: AtomicUsize::new(0),
            called: Notify::new(),
            may_return: Semaphore::new(returns),
            epochs: Mutex::default(),
        })
    }

    async fn wait_for_call(&self, counter: &AtomicUsize) {
        let called = async {
            loop {
                let called = self.called.notified();
                if counter.load(Ordering::SeqCst) > 0 {
                    return;
                }
                called.await;
            }
        };
        within("a call to stop", called).await;
    }
}

#[async_trait::async_trait]
impl RingWork for Work {
    async fn stop_lost(&self, old: &RingView, new: &RingView) {
        self.epochs.lock().push((old.epoch().0, new.epoch().0));
        self.lost.fetch_add(1, Ordering::SeqCst);
        self.called.notify_waiters();
        self.may_return.acquire().await.expect("open").forget();
    }

    async fn stop_all(&self) {
        self.all.fetch_add(1, Ordering::SeqCst);
        self.called.notify_waiters();
    }
}

fn registered(ttl: &str) -> Action {
    registered_as(4, ttl)
}

fn registered_as(incarnation: u64, ttl: &str) -> Action {
    Action::Answer(
        201,
        json!({"app": "pay", "id": "me", "incarnation": incarnation, "session": "1", "ttl": ttl,
            "heartbeat_interval": "50ms", "revision": incarnation}),
    )
}

/// Answers every heartbeat with success. The answer reports the current value of `stable_epoch` as
/// the newest ring version that all workers have acknowledged.
fn renewed(stable_epoch: &Arc<AtomicU64>) -> Action {
    let stable_epoch = stable_epoch.clone();
    Action::Always(Box::new(move || {
        let stable_epoch = stable_epoch.load(Ordering::SeqCst);
        Action::Answer(
            200,
            json!({"ttl": "60s", "heartbeat_interval": "50ms", "revision": 9,
                "stable_epochs": {"pay": stable_epoch}}),
        )
    }))
}

/// Returns a key that worker `me` owns and a key that worker `other` owns.
fn keys() -> (String, String) {
    let description: RingDescription = serde_json::from_value(ring(1, [0, 1])).expect("a ring");
    let view = RingView::try_from(description).expect("a ring");
    let key = |owner: &str| {
        let owned = |key: &String| view.owner(key.as_bytes()) == Some(owner);
        (0..).map(|n| format!("key-{n}")).find(owned).expect("a key")
    };
    (key("me"), key("other"))
}

async fn until_it_may_start(member: &mut RingMember, key: &str) {
    let allowed = async {
        while !member.may_start(key.as_bytes()) {
            member.changed().await;
        }
    };
    within("a key that may be started", allowed).await;
}

#[apply(simulated)]
async fn a_member_acks_an_epoch_after_stopping_lost_keys_and_starts_new_keys_once_it_is_stable() {
    let (first, second) = keys();
    let stable_epoch = Arc::new(AtomicU64::new(0));
    let both = vec![answer(ring(5, [0, 1])), answer(ring(5, [0, 1]))];
    let topics = [
        (HEARTBEATS, vec![renewed(&stable_epoch)]),
        (POLLS, vec![]),
        (READS, both),
        (REGISTRATIONS, vec![registered("60s")]),
    ];
    let node = Scripted::on(topics).await;
    let work = Work::new(0);
    let client = client(&[&node]);
    let joining = client.join_ring("pay", "me", Registration::default(), work.clone());
    let mut member = joining.await.expect("a member");
    node.wait_for_requests_with("acked_epoch=5", 2).await;
    assert!(!member.may_start(first.as_bytes()), "epoch 5 is not stable");
    stable_epoch.store(5, Ordering::SeqCst);
    until_it_may_start(&mut member, &first).await;
    assert!(!member.may_start(second.as_bytes()), "another worker owns it");

    node.then(POLLS, answer(ring(9, [1, 0])));
    work.wait_for_call(&work.lost).await;
    node.wait_for_requests_with(HEARTBEATS, node.received_with(HEARTBEATS).len() + 2).await;
    assert!(node.received_with("acked_epoch=9").is_empty(), "work on lost keys goes on");
    assert!(!member.may_start(first.as_bytes()), "the new ring takes it away");
    work.may_return.add_permits(1);
    node.wait_for_requests_with("acked_epoch=9", 2).await;
    assert!(!member.may_start(second.as_bytes()), "the other worker may still be busy with it");
    stable_epoch.store(9, Ordering::SeqCst);
    until_it_may_start(&mut member, &second).await;
    assert_eq!(*work.epochs.lock(), [(5, 9)]);
}

#[apply(simulated)]
async fn a_member_without_acknowledged_heartbeats_stops_all_work() {
    let (first, _) = keys();
    let heartbeats = Action::Always(Box::new(|| Action::Silence));
    let both = vec![answer(ring(5, [0, 1])), answer(ring(5, [0, 1]))];
    let topics = [
        (HEARTBEATS, vec![heartbeats]),
        (POLLS, vec![]),
        (READS, both),
        (REGISTRATIONS, vec![registered("1s")]),
    ];
    let node = Scripted::on(topics).await;
    let work = Work::new(0);
    let client = client(&[&node]);
    let joining = client.join_ring("pay", "me", Registration::default(), work.clone());
    let member = joining.await.expect("a member");
    work.wait_for_call(&work.all).await;
    assert!(!member.is_safe() && !member.may_start(first.as_bytes()));
    assert!(member.current().is_none());
}

/// Blocks its thread in `stop_lost` until the test permits it to go on.
struct Blocking {
    begun: Notify,
    resume: Mutex<mpsc::Receiver<()>>,
}

#[async_trait::async_trait]
impl RingWork for Blocking {
    async fn stop_lost(&self, _old: &RingView, _new: &RingView) {
        self.begun.notify_one();
        // Blocks until the test sends a message or drops the sender.
        let _ = self.resume.lock().recv();
    }

    async fn stop_all(&self) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_member_that_blocked_beyond_its_lease_starts_no_work_under_an_outdated_ring() {
    let (first, _) = keys();
    let gone = Arc::new(AtomicUsize::new(0));
    let heartbeats = Action::Always(Box::new({
        let gone = gone.clone();
        move || match gone.compare_exchange(1, 2, Ordering::SeqCst, Ordering::SeqCst) {
            Ok(_) => problem(404, "unknown-instance", "none"),
            Err(_) => Action::Answer(
                200,
                json!({"ttl": "60s", "heartbeat_interval": "50ms", "revision": 9,
                    "stable_epochs": {"pay": 5}}),
            ),
        }
    }));
    let both = vec![answer(ring(5, [0, 1])), answer(ring(5, [0, 1]))];
    let topics = [
        (HEARTBEATS, vec![heartbeats]),
        (POLLS, vec![]),
        (READS, both),
        (REGISTRATIONS, vec![registered("60s"), registered_as(20, "60s")]),
    ];
    let node = Scripted::on(topics).await;
    let (resume, waiting) = mpsc::channel();
    let work = Arc::new(Blocking { begun: Notify::new(), resume: Mutex::new(waiting) });
    let client = client(&[&node]);
    let joining = client.join_ring("pay", "me", Registration::default(), work.clone());
    let mut member = joining.await.expect("a member");
    until_it_may_start(&mut member, &first).await;
    node.then(POLLS, answer(ring(9, [0, 1])));
    within("its task to be held up", work.begun.notified()).await;
    assert!(member.may_start(first.as_bytes()), "it kept the key");
    gone.store(1, Ordering::SeqCst);
    node.wait_for_requests_with("incarnation=20", 1).await;
    assert!(!member.may_start(first.as_bytes()), "the state of the earlier incarnation is invalid");
    assert!(member.current().is_none() && !member.is_safe());
    drop(resume);
    node.then(READS, answer(ring(12, [0, 1])));
    let restarted = async {
        while member.current().is_none_or(|view| view.epoch() < Revision(12)) {
            member.changed().await;
        }
    };
    within("the ring under its new lease", restarted).await;
    assert!(!member.may_start(first.as_bytes()), "epoch 12 is not stable");
}

#[apply(simulated)]
async fn a_lease_starts_when_the_heartbeat_was_sent_not_when_it_was_answered() {
    let gate = Arc::new(Notify::new());
    let late = json!({"ttl": "500ms", "heartbeat_interval": "10ms", "revision": 9});
    let late = Action::After(gate.clone(), Box::new(Action::Answer(200, late)));
    let topics = [(HEARTBEATS, vec![late]), (REGISTRATIONS, vec![registered("500ms")])];
    let node = Scripted::on(topics).await;
    let options = Options { heartbeat_timeout_min: Duration::from_secs(20), ..fast_options() };
    let client = Client::with(&endpoints(&[&node]), options).expect("a client");
    let kept = client.keep_alive("pay", "me", Registration::default()).await.expect("registered");
    node.wait_for_requests_with(HEARTBEATS, 1).await;
    // The lease is the time for which the client can be sure that it is registered. Hold back the
    // answer to the first heartbeat until the registration's lease has run out. That heartbeat was
    // sent right after the registration, so the lease that it grants is almost over as well.
    sleep(kept.lease().left()).await;
    assert!(!kept.lease().is_safe());
    gate.notify_one();
    node.wait_for_requests_with(HEARTBEATS, 2).await;
    assert!(kept.lease().left() < Duration::from_millis(200), "it counts from the answer");
}
