//! The table and the retries of a router.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roster_client::{AttemptError, CallError, KeyRouter, Owner, TimeoutCause};
use serde_json::{Value, json};
use simulator::{apply, simulated};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use scripted_node::{Action, Scripted, Then, client, problem};

use crate::instance_cache::up;

const WATCHES: &str = "GET /v1/watch";

/// A key of shard 17 of 64.
const KEY: &str = "abc";

fn set() -> Action {
    let counts = json!({"shards": 64, "assigned": 1, "pending": 0, "unassigned": 63, "suspect": 0,
        "deleted": 0, "workers": 2, "available_workers": 2, "suspect_workers": 0});
    let view = json!({"set": "rooms", "workers": "pay", "apps": [], "shards": 64, "copies": 1,
        "metadata": {}, "route_keys": true, "counts": counts, "imbalance": 0, "epoch": 4,
        "revision": 4});
    Action::ApiResponse(200, view)
}

fn instance(id: &str) -> Value {
    json!({"event": "put", "kind": "instance", "app": "pay", "id": id, "value": up(id)})
}

fn assigned(set: &str, worker: &str, fencing_token: u64) -> Value {
    let value = json!({"set": set, "worker": worker, "shard": "17", "fencing_token": fencing_token,
        "revoking": false, "key_shards": 64});
    json!({"event": "put", "kind": "worker", "app": "pay", "id": worker, "set": set, "shard": "17",
        "value": value})
}

/// Builds a watch that sends the lines of one revision, and ends.
fn stream(revision: u64, lines: Vec<Value>) -> Action {
    let count = lines.len();
    let lines = lines.into_iter().enumerate().map(|(index, mut line)| {
        line["revision"] = revision.into();
        line["more"] = (index + 1 < count).into();
        format!("{line}\n")
    });
    Action::Stream(lines.collect(), Then::Close)
}

/// Starts a router whose table has the workers `a` and `b`, of which `a` owns [`KEY`].
async fn router() -> (Scripted, KeyRouter) {
    let initial_state = vec![
        json!({"event": "initial-state-begin"}),
        instance("a"),
        instance("b"),
        assigned("rooms", "a", 3),
        assigned("other", "b", 4),
        json!({"event": "initial-state-end", "began_after": 0}),
    ];
    let node = Scripted::on([
        ("GET /v1/shard-sets/rooms", vec![set()]),
        (WATCHES, vec![stream(10, initial_state)]),
    ])
    .await;
    let router = client(&[&node]).route_keys("rooms").await.expect("a router");
    (node, router)
}

#[apply(simulated)]
async fn retries_at_one_owner_back_off_up_to_a_second_and_end_with_the_timeout() {
    let (_node, router) = router().await;
    let began = Instant::now();
    let mut attempts = Vec::new();
    let reject = |_| {
        attempts.push(began.elapsed().as_millis() / 50 * 50);
        async { Err::<(), _>(AttemptError::<io::Error>::NotOwner) }
    };
    let result = router.call(KEY, Duration::from_secs(4), reject).await;
    assert_eq!(attempts, [0, 50, 150, 350, 750, 1_550, 2_550, 3_550]);
    let Err(CallError::TimedOut(timeout)) = result else { panic!("{result:?}") };
    assert_eq!(timeout.shard, 17);
    assert!(matches!(timeout.cause, TimeoutCause::Rejected { owner } if owner == "a"));
}

#[apply(simulated)]
async fn a_move_ends_the_backoff_and_a_later_deletion_of_the_former_holder_changes_nothing() {
    let (node, router) = router().await;
    let deleted = json!({"event": "delete", "kind": "worker", "app": "pay", "id": "a",
        "set": "rooms", "shard": "17", "fencing_token": 3});
    let moved = Box::new(stream(11, vec![assigned("rooms", "b", 11), deleted]));
    let may_move = Arc::new(Notify::new());
    node.then(WATCHES, Action::After(may_move.clone(), moved));

    let attempts = Mutex::new(Vec::new());
    let attempt = async |owner: Owner| {
        let mut attempts = attempts.lock();
        attempts.push(Instant::now());
        if attempts.len() == 5 {
            may_move.notify_one();
        }
        if owner.id == "b" { Ok(()) } else { Err(AttemptError::<io::Error>::NotOwner) }
    };
    router.call(KEY, Duration::MAX, attempt).await.expect("the next owner accepts it");
    let attempts = attempts.lock();
    assert_eq!(attempts.len(), 6);
    assert!(attempts[5] - attempts[4] < Duration::from_millis(50), "{attempts:?}");
}

#[apply(simulated)]
async fn a_router_whose_watch_is_rejected_keeps_its_table_and_resumes() {
    let (node, router) = router().await;
    let owner = async || router.owner(KEY, Duration::ZERO).await.expect("an owner").id.clone();
    node.then(WATCHES, problem(403, "forbidden", "none"));
    node.wait_for_requests_with("from=10", 2).await;
    assert!(router.error().is_some_and(|error| error.is_access_denied()));
    assert_eq!(owner().await, "a");

    node.then(WATCHES, stream(11, vec![assigned("rooms", "b", 11)]));
    sleep(Duration::from_secs(1)).await;
    assert!(router.error().is_none());
    assert_eq!(owner().await, "b");
}
