//! Workers of a shard set.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use parking_lot::Mutex;
use roster_client::{
    AdmitError, Client, Options, Registration, ShardToken, ShardWork, ShardWorker,
    ShardWorkerSettings,
};
use serde_json::{Value, json};
use simulator::{apply, simulated};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use scripted_node::{Action, Scripted, Then, endpoints, fast_options, problem, within};

const HEARTBEATS: &str = "heartbeat";
const REGISTRATIONS: &str = "PUT /v1/apps/fetchers/instances/f1";
const DEREGISTRATIONS: &str = "DELETE /v1/apps/fetchers/instances/f1";
const RELEASES: &str = "POST /v1/shard-sets/polling/workers/f1/release";
const WATCHES: &str = "GET /v1/watch";
const READS: &str = "GET /v1/shard-sets/polling/workers/f1";

fn registered(incarnation: u64, ttl: &str) -> Action {
    Action::ApiResponse(
        201,
        json!({"app": "fetchers", "id": "f1", "incarnation": incarnation, "session": "1",
            "ttl": ttl, "heartbeat_interval": "50ms", "revision": incarnation}),
    )
}

fn renewed() -> Action {
    let body = json!({"ttl": "60s", "heartbeat_interval": "50ms", "revision": 9});
    Action::ApiResponse(200, body)
}

/// Builds a node's response that lists the worker's shards with their fencing tokens. A `!` marks a
/// shard that is being revoked.
fn view(epoch: u64, shards: &[(&str, u64)]) -> Action {
    let shards: Vec<Value> = shards
        .iter()
        .map(|(shard, fencing_token)| {
            let release = shard.ends_with('!');
            json!({"shard": shard.trim_end_matches('!'), "fencing_token": fencing_token, "revoking": release})
        })
        .collect();
    Action::ApiResponse(200, json!({"epoch": epoch, "worker": "f1", "shards": shards}))
}

/// Builds a watch that sends the changes of one revision, and ends. A `!` marks a shard that is
/// being revoked, and a `-` one that the worker has lost.
fn changes(revision: u64, shards: &[(&str, u64)]) -> Action {
    let events = shards.iter().map(|(name, fencing_token)| {
        let shard = name.trim_matches(['!', '-']);
        let mut event =
            json!({"event": "delete", "kind": "worker", "set": "polling", "shard": shard});
        if !name.starts_with('-') {
            event["event"] = "put".into();
            event["value"] = json!({"set": "polling", "worker": "f1", "shard": shard,
                "fencing_token": fencing_token, "revoking": name.ends_with('!')});
        }
        event
    });
    events_at(revision, events.collect())
}

fn events_at(revision: u64, events: Vec<Value>) -> Action {
    let count = events.len();
    let lines = events.into_iter().enumerate().map(|(index, mut event)| {
        event["revision"] = revision.into();
        event["app"] = "fetchers".into();
        event["id"] = "f1".into();
        event["more"] = (index + 1 < count).into();
        format!("{event}\n")
    });
    Action::Stream(lines.collect(), Then::Close)
}

/// Records the calls of `start` and `stop`. For some shards, `stop` returns only when the test
/// permits it.
struct Work {
    calls: Mutex<Vec<String>>,
    new_call: Notify,
    stops_wait: fn(&str) -> bool,
    may_return: Semaphore,
}

/// A `stops_wait` predicate: `stop` returns immediately for every shard.
fn none(_shard: &str) -> bool {
    false
}

/// A `stops_wait` predicate: `stop` waits for the test's permission for every shard.
fn all(_shard: &str) -> bool {
    true
}

impl Work {
    fn new(stops_wait: fn(&str) -> bool) -> Arc<Self> {
        let may_return = Semaphore::new(0);
        Arc::new(Self { calls: Mutex::default(), new_call: Notify::new(), stops_wait, may_return })
    }

    fn record(&self, what: &str, ShardToken { shard, fencing_token }: &ShardToken) {
        self.calls.lock().push(format!("{what} {shard} {fencing_token}"));
        self.new_call.notify_waiters();
    }

    /// Waits for a total of `count` calls and returns all of them.
    async fn calls(&self, count: usize) -> Vec<String> {
        let enough = async {
            loop {
                let new_call = self.new_call.notified();
                let calls = self.calls.lock().clone();
                if calls.len() >= count {
                    return calls;
                }
                new_call.await;
            }
        };
        within(&format!("{count} starts and stops"), enough).await
    }
}

#[async_trait::async_trait]
impl ShardWork for Work {
    fn start(&self, shard: &ShardToken) {
        self.record("start", shard);
    }

    async fn stop(&self, shard: &ShardToken) {
        self.record("stop", shard);
        if (self.stops_wait)(&shard.shard) {
            self.may_return.acquire().await.expect("open").forget();
        }
    }
}

async fn worker<W: ShardWork>(node: &Scripted, work: &Arc<W>) -> ShardWorker {
    let settings = ShardWorkerSettings {
        set: "polling".into(),
        app: "fetchers".into(),
        id: "f1".into(),
        registration: Registration::default(),
    };
    let options = Options { heartbeat_timeout_min: Duration::from_millis(100), ..fast_options() };
    let client = Client::with(&endpoints(&[node]), options).expect("a client");
    client.work_on_shards(settings, work.clone()).await.expect("registered")
}

/// Starts a fake node that acknowledges all heartbeats. It responds to the first read of the
/// worker's shards with `first`, watches with `watches`, and releases with `releases`.
async fn node(first: Action, watches: Vec<Action>, releases: Vec<Action>) -> Scripted {
    Scripted::on([
        (HEARTBEATS, vec![Action::Always(Box::new(renewed))]),
        (REGISTRATIONS, vec![registered(7, "60s")]),
        (DEREGISTRATIONS, vec![Action::ApiResponse(200, json!({}))]),
        (RELEASES, releases),
        (WATCHES, watches),
        (READS, vec![first]),
    ])
    .await
}

fn body(node: &Scripted, request: usize) -> Value {
    serde_json::from_str(&node.received_with(RELEASES)[request].body).expect("JSON")
}

#[apply(simulated)]
async fn revoked_shards_are_released_in_one_call_and_a_stale_fencing_token_counts_as_released() {
    let released = json!({"results": [
        {"shard": "pay/a"},
        {"shard": "pay/b", "code": "stale-fencing-token", "detail": "", "outcome": "none"},
    ], "revision": 12});
    let node = node(
        view(10, &[("pay/a", 3), ("pay/b", 4), ("pay/c", 5)]),
        vec![changes(11, &[("pay/a!", 3), ("pay/b!", 4)])],
        vec![Action::ApiResponse(200, released)],
    )
    .await;
    let work = Work::new(none);
    let worker = worker(&node, &work).await;
    let mut calls = work.calls(5).await;
    calls.sort();
    let expected =
        ["start pay/a 3", "start pay/b 4", "start pay/c 5", "stop pay/a 3", "stop pay/b 4"];
    assert_eq!(calls, expected);
    node.wait_for_requests_with(RELEASES, 1).await;
    let expected = [
        json!({"shard": "pay/a", "fencing_token": 3}),
        json!({"shard": "pay/b", "fencing_token": 4}),
    ];
    assert_eq!(body(&node, 0), json!({"shards": expected}));

    // The node lags behind, so it has not reported the release yet.
    node.then(WATCHES, changes(12, &[("pay/d", 12)]));
    assert_eq!(work.calls(6).await[5], "start pay/d 12");
    node.then(WATCHES, changes(13, &[("-pay/a", 3), ("pay/b", 13)]));
    assert_eq!(work.calls(7).await[6], "start pay/b 13");
    assert_eq!(node.received_with(RELEASES).len(), 1, "{:?}", node.lines());
    assert!(worker.running().iter().any(|held| held.shard == "pay/c"), "it was never touched");
}

#[apply(simulated)]
async fn a_shard_whose_revocation_is_cancelled_while_it_stops_is_started_again() {
    let watches = vec![changes(11, &[("pay/a!", 3)])];
    let node = node(view(10, &[("pay/a", 3)]), watches, vec![]).await;
    let work = Work::new(all);
    let worker = worker(&node, &work).await;
    assert_eq!(work.calls(2).await, ["start pay/a 3", "stop pay/a 3"]);
    node.then(WATCHES, changes(12, &[("pay/a", 3)]));
    node.wait_for_requests_with("from=12", 1).await;
    work.may_return.add_permits(1);
    assert_eq!(work.calls(3).await[2], "start pay/a 3");
    assert!(node.received_with(RELEASES).is_empty(), "{:?}", node.lines());
    drop(worker);
}

#[apply(simulated)]
async fn a_release_without_a_response_is_retried_and_the_shard_not_started_under_the_same_fencing_token()
 {
    let released = json!({"results": [{"shard": "pay/a"}], "revision": 12});
    let gate = Arc::new(Notify::new());
    let late = Action::After(gate.clone(), Box::new(Action::ApiResponse(200, released)));
    let watches = vec![changes(11, &[("pay/a!", 3)])];
    let node = node(view(10, &[("pay/a", 3)]), watches, vec![Action::Broken, late]).await;
    let work = Work::new(none);
    let worker = worker(&node, &work).await;
    node.wait_for_requests_with(RELEASES, 2).await;
    // The next response cancels the revocation of `pay/a`. But the release whose connection broke may
    // still take effect, so the worker must not start the shard again.
    node.then(WATCHES, changes(12, &[("pay/a", 3)]));
    node.then(WATCHES, changes(13, &[("pay/b", 13)]));
    assert_eq!(work.calls(3).await[2], "start pay/b 13");
    gate.notify_one();
    node.then(WATCHES, changes(14, &[("pay/a", 14)]));
    assert_eq!(work.calls(4).await[3], "start pay/a 14");
    drop(worker);
}

#[apply(simulated)]
async fn a_worker_without_acknowledged_heartbeats_stops_and_restarts_with_new_fencing_tokens() {
    let phase = Arc::new(AtomicUsize::new(0));
    let heartbeats = Action::Always(Box::new({
        let phase = phase.clone();
        move || match phase.load(Ordering::SeqCst) {
            0 => Action::Silence,
            1 => problem(404, "unknown-instance", "none"),
            _ => renewed(),
        }
    }));
    let node = Scripted::on([
        (HEARTBEATS, vec![heartbeats]),
        (REGISTRATIONS, vec![registered(7, "1s"), registered(20, "60s")]),
        (WATCHES, vec![]),
        (READS, vec![view(10, &[("pay/a", 3), ("pay/b", 4)]), view(22, &[("pay/a", 21)])]),
    ])
    .await;
    let work = Work::new(none);
    let worker = worker(&node, &work).await;
    let mut calls = work.calls(4).await;
    calls.sort();
    assert_eq!(calls, ["start pay/a 3", "start pay/b 4", "stop pay/a 3", "stop pay/b 4"]);
    assert!(!worker.is_safe(), "no heartbeat was acknowledged");
    assert_eq!(node.received_with("/v1/apps").len(), node.received_with(HEARTBEATS).len() + 1);
    phase.store(1, Ordering::SeqCst);
    node.wait_for_requests_with(REGISTRATIONS, node.received_with(HEARTBEATS).len() + 2).await;
    phase.store(2, Ordering::SeqCst);
    assert_eq!(work.calls(5).await[4], "start pay/a 21");
    assert!(worker.is_safe());
}

#[apply(simulated)]
async fn a_worker_that_was_evicted_or_replaced_stops_all_work() {
    for (status, code) in [(404, "unknown-instance"), (409, "stale-incarnation")] {
        // The assignment after the deletion belongs to the process that has taken the id.
        let deleted = json!({"event": "delete", "kind": "instance"});
        let of_other = json!({"event": "put", "kind": "worker", "set": "polling", "shard": "pay/b",
            "value": {"set": "polling", "worker": "f1", "shard": "pay/b", "fencing_token": 11, "revoking": false}});
        let watches = vec![events_at(11, vec![deleted, of_other])];
        let node = node(view(10, &[("pay/a", 3)]), watches, vec![]).await;
        node.then(READS, problem(status, code, "none"));
        let work = Work::new(none);
        let worker = worker(&node, &work).await;
        assert_eq!(work.calls(2).await, ["start pay/a 3", "stop pay/a 3"], "{code}");
        node.then(READS, view(12, &[("pay/a", 12)]));
        assert_eq!(work.calls(3).await[2], "start pay/a 12", "{code}");
        // The requests name the worker's registration (incarnation), so it never gets the shards of
        // another process with the same id.
        let asked = node.received_with(READS);
        assert!(asked.iter().all(|one| one.line.contains("incarnation=7")), "{asked:?}");
        drop(worker);
    }
}

#[apply(simulated)]
async fn assignments_in_other_sets_are_ignored() {
    let elsewhere = json!({"event": "delete", "kind": "worker", "set": "other", "shard": "pay/a"});
    let watches = vec![events_at(11, vec![elsewhere]), changes(12, &[("pay/b", 11)])];
    let node = node(view(10, &[("pay/a", 3)]), watches, vec![]).await;
    let work = Work::new(none);
    let worker = worker(&node, &work).await;
    assert_eq!(work.calls(2).await, ["start pay/a 3", "start pay/b 11"]);
    drop(worker);
}

#[apply(simulated)]
async fn leaving_stops_all_work_before_it_deregisters() {
    let node = node(view(10, &[("pay/a", 3)]), vec![], vec![]).await;
    let work = Work::new(all);
    let worker = worker(&node, &work).await;
    work.calls(1).await;
    let leaving = tokio::spawn(worker.leave());
    assert_eq!(work.calls(2).await[1], "stop pay/a 3");
    node.wait_for_requests_with(HEARTBEATS, node.received_with(HEARTBEATS).len() + 2).await;
    assert!(node.received_with(DEREGISTRATIONS).is_empty(), "work goes on");
    work.may_return.add_permits(1);
    within("the departure", leaving).await.expect("no panic").expect("left");
    assert_eq!(node.received_with(DEREGISTRATIONS).len(), 1);
}

#[apply(simulated)]
async fn leaving_does_not_wait_for_a_heartbeat_in_flight() {
    let node = Scripted::on([
        (HEARTBEATS, vec![Action::Silence]),
        (REGISTRATIONS, vec![registered(7, "60s")]),
        (DEREGISTRATIONS, vec![Action::ApiResponse(200, json!({}))]),
        (WATCHES, vec![]),
        (READS, vec![view(10, &[("pay/a", 3)])]),
    ])
    .await;
    let worker = worker(&node, &Work::new(none)).await;
    node.wait_for_requests_with(HEARTBEATS, 1).await;
    let began = Instant::now();
    worker.leave().await.expect("left");
    assert!(began.elapsed() < Duration::from_millis(25), "{:?}", began.elapsed());
}

/// Builds the list of a worker that holds shard 17 of 64, to which the key `abc` belongs.
fn view_with_key() -> Action {
    let shard = json!({"shard": "17", "fencing_token": 3, "revoking": false, "key_shards": 64});
    Action::ApiResponse(200, json!({"epoch": 10, "worker": "f1", "shards": [shard]}))
}

#[apply(simulated)]
async fn a_leaving_worker_finishes_its_requests_and_rejects_new_ones_once_it_is_deregistered() {
    let confirm = Arc::new(Notify::new());
    let deregistered = Box::new(Action::ApiResponse(200, json!({})));
    let node = Scripted::on([
        (HEARTBEATS, vec![Action::Always(Box::new(renewed))]),
        (REGISTRATIONS, vec![registered(7, "60s")]),
        (DEREGISTRATIONS, vec![Action::After(confirm.clone(), deregistered)]),
        (WATCHES, vec![]),
        (READS, vec![view_with_key()]),
    ])
    .await;
    let work = Work::new(none);
    let worker = worker(&node, &work).await;
    work.calls(1).await;
    let guard = worker.guard();
    let permit = guard.admit("abc").await.expect("the shard runs");

    let leaving = tokio::spawn(worker.leave());
    within("the stop", permit.stopping()).await;
    let late = tokio::spawn(async move { guard.admit("abc").await });
    sleep(Duration::from_secs(1)).await;
    assert_eq!(work.calls(1).await, ["start 17 3"]);

    drop(permit);
    node.wait_for_requests_with(DEREGISTRATIONS, 1).await;
    assert_eq!(work.calls(2).await[1], "stop 17 3");
    assert!(!late.is_finished(), "its caller cannot learn the next owner yet");
    confirm.notify_one();
    leaving.await.expect("no panic").expect("left");
    let rejection = timeout(Duration::from_millis(10), late).await.expect("at once");
    let expected = AdmitError::NotOwner { set: "polling".into(), shard: Some(17) };
    assert_eq!(rejection.expect("no panic").err(), Some(expected));
}

#[apply(simulated)]
async fn the_guard_of_a_dropped_worker_rejects_requests_although_its_lease_is_valid() {
    let node = node(view_with_key(), vec![], vec![]).await;
    let work = Work::new(none);
    let worker = worker(&node, &work).await;
    work.calls(1).await;
    let guard = worker.guard();
    let permit = guard.admit("abc").await.expect("the shard runs");
    drop(worker);
    assert!(permit.is_safe() && permit.is_stopping());
    let rejection = timeout(Duration::from_millis(10), guard.admit("abc")).await.expect("at once");
    assert!(matches!(rejection, Err(AdmitError::NotOwner { .. })), "{rejection:?}");
}

/// Waits until the worker has an error that contains `text`, and returns the error. Checks after
/// each heartbeat.
async fn error_with(worker: &ShardWorker, node: &Scripted, text: &str) -> String {
    loop {
        if let Some(error) = worker.error().map(|it| it.to_string()).filter(|it| it.contains(text))
        {
            return error;
        }
        node.wait_for_requests_with(HEARTBEATS, node.received_with(HEARTBEATS).len() + 1).await;
    }
}

#[apply(simulated)]
async fn a_hanging_stop_delays_only_its_own_shard_and_is_reported() {
    let renewed = || {
        let body = json!({"ttl": "2s", "heartbeat_interval": "20ms", "revision": 9});
        Action::ApiResponse(200, body)
    };
    let released = |shard: &str| {
        Action::ApiResponse(200, json!({"results": [{"shard": shard}], "revision": 12}))
    };
    let node = Scripted::on([
        (HEARTBEATS, vec![Action::Always(Box::new(renewed))]),
        (REGISTRATIONS, vec![registered(7, "2s")]),
        (RELEASES, vec![released("pay/b"), released("pay/a")]),
        (WATCHES, vec![changes(11, &[("pay/a!", 3), ("pay/b!", 4), ("pay/c", 11)])]),
        (READS, vec![view(10, &[("pay/a", 3), ("pay/b", 4)])]),
    ])
    .await;
    let work = Work::new(|shard| shard == "pay/a");
    let worker = worker(&node, &work).await;
    let mut calls = work.calls(5).await;
    calls.sort();
    let expected =
        ["start pay/a 3", "start pay/b 4", "start pay/c 11", "stop pay/a 3", "stop pay/b 4"];
    assert_eq!(calls, expected);
    node.wait_for_requests_with(RELEASES, 1).await;
    assert_eq!(body(&node, 0), json!({"shards": [{"shard": "pay/b", "fencing_token": 4}]}));
    let error = within("an error", error_with(&worker, &node, "has not stopped")).await;
    assert!(error.contains("pay/a"), "{error}");

    node.then(WATCHES, changes(12, &[("-pay/b", 4), ("pay/d", 12)]));
    assert_eq!(work.calls(6).await[5], "start pay/d 12");
    assert_eq!(node.received_with(RELEASES).len(), 1, "work on it goes on");
    work.may_return.add_permits(1);
    node.wait_for_requests_with(RELEASES, 2).await;
    assert_eq!(body(&node, 1), json!({"shards": [{"shard": "pay/a", "fencing_token": 3}]}));
    let is_late = || worker.error().is_some_and(|error| error.to_string().contains("not stopped"));
    assert!(!is_late());
    assert_eq!(work.calls(6).await.len(), 6, "stopped once");
}

#[apply(simulated)]
async fn work_that_hangs_at_the_end_of_a_lease_is_not_restarted_before_it_has_stopped() {
    let deleted = Arc::new(AtomicUsize::new(0));
    let heartbeats = Action::Always(Box::new({
        let deleted = deleted.clone();
        move || match deleted.compare_exchange(1, 2, Ordering::SeqCst, Ordering::SeqCst) {
            Ok(_) => problem(404, "unknown-instance", "none"),
            Err(_) => renewed(),
        }
    }));
    let node = Scripted::on([
        (HEARTBEATS, vec![heartbeats]),
        (REGISTRATIONS, vec![registered(7, "60s"), registered(20, "60s")]),
        (WATCHES, vec![changes(11, &[("pay/a!", 3)])]),
        (
            READS,
            vec![
                view(10, &[("pay/a", 3), ("pay/b", 4)]),
                view(22, &[("pay/a", 21), ("pay/b", 21), ("pay/c", 22)]),
            ],
        ),
    ])
    .await;
    let work = Work::new(|shard| shard == "pay/a");
    let worker = worker(&node, &work).await;
    assert_eq!(work.calls(3).await[2], "stop pay/a 3");
    deleted.store(1, Ordering::SeqCst);
    let mut calls = work.calls(6).await.split_off(3);
    assert_eq!(calls[0], "stop pay/b 4", "pay/a was stopped before");
    calls[1..].sort();
    assert_eq!(calls[1..], ["start pay/b 21", "start pay/c 22"]);
    work.may_return.add_permits(1);
    assert_eq!(work.calls(7).await[6], "start pay/a 21");
    drop(worker);
}

/// A shard handler whose `start` blocks its thread for `shard` until the test lets it continue.
struct Blocking {
    shard: &'static str,
    begun: Notify,
    resume: Mutex<mpsc::Receiver<()>>,
    started: Mutex<Vec<String>>,
}

#[async_trait::async_trait]
impl ShardWork for Blocking {
    fn start(&self, ShardToken { shard, fencing_token }: &ShardToken) {
        self.started.lock().push(format!("{shard} {fencing_token}"));
        if shard == self.shard {
            self.begun.notify_one();
            // Blocks until the test sends a message or drops the sender.
            let _ = self.resume.lock().recv();
        }
    }

    async fn stop(&self, _shard: &ShardToken) {}
}

/// A worker whose task is blocked in `start`.
struct Blocked {
    node: Scripted,
    worker: ShardWorker,
    work: Arc<Blocking>,
    resume: mpsc::Sender<()>,
    is_evicted: Arc<AtomicBool>,
}

impl Blocked {
    /// Starts a worker that reads `views`, and returns when it is starting `shard`.
    async fn starting(shard: &'static str, views: Vec<Action>) -> Self {
        let is_evicted = Arc::new(AtomicBool::new(false));
        let heartbeats = Action::Always(Box::new({
            let is_evicted = is_evicted.clone();
            move || {
                if is_evicted.swap(false, Ordering::SeqCst) {
                    problem(404, "unknown-instance", "none")
                } else {
                    renewed()
                }
            }
        }));
        let node = Scripted::on([
            (HEARTBEATS, vec![heartbeats]),
            (REGISTRATIONS, vec![registered(7, "60s"), registered(20, "60s")]),
            (WATCHES, vec![]),
            (READS, views),
        ])
        .await;
        let (resume, waiting) = mpsc::channel();
        let work = Arc::new(Blocking {
            shard,
            begun: Notify::new(),
            resume: Mutex::new(waiting),
            started: Mutex::default(),
        });
        let worker = worker(&node, &work).await;
        within("the start", work.begun.notified()).await;
        Self { node, worker, work, resume, is_evicted }
    }

    /// Evicts the worker, and waits until it has registered again.
    async fn evict(&self) {
        self.is_evicted.store(true, Ordering::SeqCst);
        self.node.wait_for_requests_with("incarnation=20", 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_guard_of_a_blocked_worker_rejects_requests_after_its_lease() {
    let shards = ["17", "18"].map(
        |shard| json!({"shard": shard, "fencing_token": 3, "revoking": false, "key_shards": 64}),
    );
    let view = Action::ApiResponse(200, json!({"epoch": 10, "worker": "f1", "shards": shards}));
    let blocked = Blocked::starting("18", vec![view]).await;
    let guard = blocked.worker.guard();
    drop(guard.admit("abc").await.expect("shard 17 runs"));
    blocked.evict().await;
    let rejection = guard.admit("abc").await;
    assert!(matches!(rejection, Err(AdmitError::NotOwner { .. })), "{rejection:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_worker_that_blocked_beyond_its_lease_is_not_safe_until_it_serves_the_next_one() {
    let views = vec![view(10, &[("pay/a", 3), ("pay/b", 4)]), view(22, &[("pay/b", 21)])];
    let blocked = Blocked::starting("pay/a", views).await;
    let Blocked { node, worker, work, resume, .. } = &blocked;
    assert!(worker.is_safe());
    blocked.evict().await;
    assert!(!worker.is_safe(), "what it works on was given to others");
    resume.send(()).expect("it waits");
    let restarted = async {
        while !worker.is_safe() {
            node.wait_for_requests_with(HEARTBEATS, node.received_with(HEARTBEATS).len() + 1).await;
        }
    };
    within("the next lease", restarted).await;
    node.wait_for_requests_with(WATCHES, 1).await;
    let started = work.started.lock().clone();
    assert!(!started.contains(&"pay/b 4".to_owned()), "of the lease before: {started:?}");
}
