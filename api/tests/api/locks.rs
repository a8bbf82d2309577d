//! Locks and elections over HTTP: acquiring, waiting, and requests that end early.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::support::{Reply, Server, Stream};
use futures::future::join;
use futures::poll;
use roster_api::registry::{Store, Unavailable};
use roster_registry::command::{AcquireLock, Command};
use roster_registry::limits::LOCK_REQUESTS_MAX;
use roster_registry::lock::{LockOwner, Mode};
use roster_registry::names::{LockKey, LockKind, LockName, SessionId};
use serde_json::{Value, json};
use tokio::task::yield_now;
use tokio::time::sleep;

/// Test timeout, far longer than any step takes.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a server with the sessions `1` to `count`. Session `n` was opened at revision `n`.
async fn with_sessions(count: usize) -> Server {
    let server = Server::new();
    for _ in 0..count {
        let opened = server.call("POST /v1/sessions", r#"{"ttl":"30s"}"#).await;
        assert_eq!(opened.status.as_u16(), 201, "{}", opened.text());
    }
    server
}

async fn acquire(server: &Server, lock: &str, body: Value) -> Reply {
    server.call(&format!("POST /v1/locks/{lock}/acquire"), &body.to_string()).await
}

async fn release(server: &Server, lock: &str, body: Value) -> Reply {
    server.call(&format!("POST /v1/locks/{lock}/release"), &body.to_string()).await
}

async fn campaign(server: &Server, election: &str, body: Value) -> Reply {
    server.call(&format!("POST /v1/elections/{election}/campaign"), &body.to_string()).await
}

async fn resign(server: &Server, election: &str, body: Value) -> Reply {
    server.call(&format!("POST /v1/elections/{election}/resign"), &body.to_string()).await
}

/// Returns the fencing token after a successful request for a lock or an election.
fn acquired_token(reply: &Reply) -> u64 {
    assert_eq!(reply.status.as_u16(), 200, "{}", reply.text());
    reply.json()["fencing_token"].as_u64().expect("a fencing_token")
}

fn assert_ok(reply: &Reply) {
    assert_eq!(reply.status.as_u16(), 200, "{}", reply.text());
}

fn key(kind: LockKind, name: &str) -> LockKey {
    LockKey::new(kind, LockName::new(name).expect("a name"))
}

/// Returns the numbers of holders and waiters.
fn queue(server: &Server, lock: &str) -> (usize, usize) {
    let version = server.registry.version();
    let lock = version.catalog.lock(&key(LockKind::Lock, lock)).cloned();
    lock.map_or((0, 0), |lock| (lock.holding(), lock.waiting()))
}

type Request<'a> = Pin<Box<dyn Future<Output = Reply> + 'a>>;

/// Starts a request for a lock and drives it until it waits in the queue.
async fn queued<'a>(server: &'a Server, lock: &'a str, body: Value) -> Request<'a> {
    let mut request: Request<'a> = Box::pin(acquire(server, lock, body));
    let before = server.registry.written();
    while server.registry.written() == before {
        assert!(poll!(&mut request).is_pending(), "it returned too early");
        yield_now().await;
    }
    assert!(poll!(&mut request).is_pending(), "it returned too early");
    request
}

/// Runs background tasks until the condition holds.
async fn eventually(holds: impl Fn() -> bool) {
    let polling = async {
        while !holds() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, polling).await.expect("the condition holds in time");
}

async fn await_response(request: Request<'_>) -> Reply {
    tokio::time::timeout(TIMEOUT, request).await.expect("a response in time")
}

#[tokio::test(start_paused = true)]
async fn a_free_lock_is_acquired_immediately_and_released() {
    let server = with_sessions(2).await;
    let written = server.registry.written();
    let first = acquire(&server, "backup", json!({"session": "1", "owner": "w"})).await;
    assert_eq!(server.registry.written(), written + 1, "one log entry");
    let response =
        json!({"name": "backup", "fencing_token": 3, "mode": "exclusive", "revision": 3});
    assert_eq!((first.json(), first.header("roster-revision")), (response, "3"));
    let again = acquire(&server, "backup", json!({"session": "1", "owner": "w"})).await;
    assert_eq!((acquired_token(&again), again.header("roster-revision")), (3, "4"));

    let other = acquire(&server, "backup", json!({"session": "2"})).await;
    assert_eq!(other.problem(), (409, "lock-held".into()));
    assert_eq!(
        other.json()["detail"],
        r#"lock "backup" is held by "w" of session 1 with fencing token 3; waiters: 0"#
    );
    assert_eq!((&other.json()["outcome"], &other.json()["revision"]), (&"none".into(), &5.into()));
    assert_eq!(other.json()["fencing_token"], 3, "the holder's fencing token");

    let held = server.get("/v1/locks/backup").await;
    assert_eq!(held.header("etag"), "\"r3\"");
    let holder = json!({"session": "1", "owner": "w", "mode": "exclusive", "fencing_token": 3});
    let lock = json!({
        "name": "backup", "holders": [holder], "holding": 1, "waiting": 0, "revision": 3
    });
    assert_eq!(held.json(), lock);

    let released = release(&server, "backup", json!({"fencing_token": 3})).await;
    assert_eq!(released.json(), json!({"name": "backup", "revision": 6}));
    let twice = release(&server, "backup", json!({"fencing_token": 3})).await;
    assert_eq!(twice.problem(), (409, "stale-fencing-token".into()));
    assert_eq!(server.get("/v1/locks/backup").await.problem(), (404, "unknown-lock".into()));
    let next = acquire(&server, "backup", json!({"session": "2"})).await;
    assert!(acquired_token(&next) > 3, "fencing tokens grow");
    let stale = release(&server, "backup", json!({"fencing_token": 3})).await;
    assert_eq!(stale.problem(), (409, "stale-fencing-token".into()));
    assert_eq!(queue(&server, "backup"), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn shared_holders_coexist_but_never_overtake_a_waiter() {
    let server = with_sessions(4).await;
    let shared = |session: &str| json!({"session": session, "mode": "shared"});
    let first = acquired_token(&acquire(&server, "table", shared("1")).await);
    let second = acquired_token(&acquire(&server, "table", shared("2")).await);
    let other_mode = acquire(&server, "table", json!({"session": "1"})).await;
    assert_eq!(other_mode.problem(), (409, "lock-held".into()));
    let writer = queued(&server, "table", json!({"session": "3", "wait": "1m"})).await;
    let late = acquire(&server, "table", shared("4")).await;
    assert_eq!(late.problem(), (409, "lock-held".into()));
    assert_ok(&release(&server, "table", json!({"fencing_token": first})).await);
    assert_eq!(queue(&server, "table"), (1, 1));
    assert_ok(&release(&server, "table", json!({"fencing_token": second})).await);
    let written = writer.await;
    assert_eq!(acquired_token(&written), written.json()["revision"].as_u64().expect("a revision"));
}

#[tokio::test(start_paused = true)]
async fn a_release_must_name_the_holder_if_several_share_the_fencing_token() {
    let server = with_sessions(3).await;
    let held = acquired_token(&acquire(&server, "table", json!({"session": "1"})).await);
    let share = |session: &str, owner: &str| json!({"session": session, "owner": owner, "mode": "shared", "wait": "1m"});
    let a = queued(&server, "table", share("2", "a")).await;
    let b = queued(&server, "table", share("3", "")).await;
    assert_ok(&release(&server, "table", json!({"fencing_token": held})).await);
    let (a, b) = join(a, b).await;
    assert_eq!(acquired_token(&a), acquired_token(&b));
    let fencing_token = acquired_token(&a);
    let whose = release(&server, "table", json!({"fencing_token": fencing_token})).await;
    assert_eq!(whose.problem(), (400, "invalid-owner".into()));
    assert_eq!(whose.json()["errors"][0]["field"], "owner");
    let nobody =
        release(&server, "table", json!({"fencing_token": fencing_token, "session": "2"})).await;
    assert_eq!(nobody.problem(), (409, "stale-fencing-token".into()));
    for (query, holds) in
        [("", true), ("&session=2&owner=a", true), ("&session=2", false), ("&session=3", true)]
    {
        let path = format!("/v1/locks/table/check?fencing_token={fencing_token}{query}");
        assert_eq!(server.get(&path).await.json()["holds"], holds, "{path}");
    }
    let own = release(
        &server,
        "table",
        json!({"fencing_token": fencing_token, "session": "2", "owner": "a"}),
    )
    .await;
    assert_ok(&own);
    assert_ok(&release(&server, "table", json!({"fencing_token": fencing_token})).await);
    assert_eq!(queue(&server, "table"), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn an_owner_can_release_a_lock_without_knowing_its_fencing_token() {
    let server = with_sessions(2).await;
    acquired_token(&acquire(&server, "backup", json!({"session": "1", "owner": "w"})).await);
    assert_ok(&release(&server, "backup", json!({"session": "1", "owner": "w"})).await);
    for body in [json!({"session": "1", "owner": "w"}), json!({"session": "2"})] {
        let nothing = release(&server, "backup", body).await;
        assert_eq!(nothing.problem(), (409, "stale-fencing-token".into()));
    }
    let unknown = release(&server, "backup", json!({"session": "9"})).await;
    assert_eq!(unknown.problem(), (404, "unknown-session".into()));
}

#[tokio::test(start_paused = true)]
async fn a_release_with_an_idempotency_key_takes_effect_once() {
    let server = with_sessions(1).await;
    let fencing_token = acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let headers = [("content-type", "application/json"), ("idempotency-key", "k")];
    let body = json!({"fencing_token": fencing_token}).to_string();
    let first = server.call_with("POST /v1/locks/backup/release", &headers, body.clone()).await;
    let again = server.call_with("POST /v1/locks/backup/release", &headers, body).await;
    assert_ok(&first);
    assert_eq!(first.json(), again.json());
    // A release that names only the session could also release a later acquisition when it is
    // retried. An idempotency key prevents that.
    acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let all = |key| {
        let headers = [("content-type", "application/json"), ("idempotency-key", key)];
        let body = json!({"session": "1"}).to_string();
        let server = &server;
        async move { server.call_with("POST /v1/locks/backup/release", &headers, body).await }
    };
    assert_ok(&all("all").await);
    acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    assert_ok(&all("all").await);
    assert_eq!(queue(&server, "backup"), (1, 0), "the later acquisition is still held");
}

#[tokio::test(start_paused = true)]
async fn an_idempotency_key_is_rejected_where_retries_are_harmless() {
    let server = with_sessions(1).await;
    let headers = [("content-type", "application/json"), ("idempotency-key", "k")];
    for call in ["POST /v1/locks/backup/acquire", "POST /v1/elections/main/campaign"] {
        let body = json!({"session": "1"}).to_string();
        let rejected = server.call_with(call, &headers, body).await;
        assert_eq!(rejected.problem(), (400, "invalid-idempotency-key".into()), "{call}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_gets_the_lock_in_the_revision_of_the_release() {
    let server = with_sessions(2).await;
    let held = acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let waiting = queued(&server, "backup", json!({"session": "2", "wait": "1m"})).await;
    assert_eq!(server.get("/v1/locks/backup").await.json()["waiting"], 1);
    let (next, released) =
        join(waiting, release(&server, "backup", json!({"fencing_token": held}))).await;
    let revision = released.json()["revision"].clone();
    assert_eq!((&next.json()["fencing_token"], &next.json()["revision"]), (&revision, &revision));
}

#[tokio::test(start_paused = true)]
async fn a_waiter_gets_the_lock_in_the_revision_in_which_the_holders_session_ends() {
    let server = with_sessions(2).await;
    acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let waiting = queued(&server, "backup", json!({"session": "2", "wait": "1m"})).await;
    let (next, closed) = join(waiting, server.call("DELETE /v1/sessions/1", "")).await;
    assert_eq!(next.json()["fencing_token"], closed.json()["revision"]);
}

#[tokio::test(start_paused = true)]
async fn two_owners_of_one_session_make_separate_requests() {
    let server = with_sessions(2).await;
    let held = acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let of = |owner: &str| json!({"session": "2", "owner": owner, "wait": "1m"});
    let a = queued(&server, "backup", of("a")).await;
    let mut b = queued(&server, "backup", of("b")).await;
    assert_ok(&release(&server, "backup", json!({"fencing_token": held})).await);
    let fencing_token = acquired_token(&a.await);
    assert!(poll!(&mut b).is_pending(), "it got the response of the other owner");
    assert_ok(&release(&server, "backup", json!({"fencing_token": fencing_token})).await);
    assert!(acquired_token(&b.await) > fencing_token);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_leaves_the_queue_when_its_wait_times_out() {
    let server = with_sessions(2).await;
    acquired_token(&acquire(&server, "backup", json!({"session": "1", "owner": "w"})).await);
    let late = acquire(&server, "backup", json!({"session": "2", "wait": "20ms"})).await;
    assert_eq!(late.problem(), (409, "lock-held".into()));
    assert!(late.text().contains("of session 1"), "{}", late.text());
    assert_eq!(late.json()["outcome"], "none");
    assert_eq!(queue(&server, "backup"), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_with_its_session() {
    let server = with_sessions(2).await;
    let gone = acquire(&server, "backup", json!({"session": "9", "wait": "1m"})).await;
    assert_eq!(gone.problem(), (404, "unknown-session".into()));
    acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let waiting = queued(&server, "backup", json!({"session": "2", "wait": "1m"})).await;
    let (ended, closed) = join(waiting, server.call("DELETE /v1/sessions/2", "")).await;
    assert_eq!(ended.problem(), (404, "unknown-session".into()));
    assert_eq!(ended.json()["revision"], closed.json()["revision"]);
}

#[tokio::test(start_paused = true)]
async fn the_private_session_of_an_instance_cannot_request_locks() {
    let server = Server::new();
    server.call("PUT /v1/apps/pay/instances/a", r#"{"ttl":"30s"}"#).await;
    let private = acquire(&server, "backup", json!({"session": "1"})).await;
    assert_eq!(private.problem(), (404, "unknown-session".into()));
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_when_its_owner_releases_the_lock_by_another_request() {
    let server = with_sessions(2).await;
    acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let body = json!({"session": "2", "owner": "w", "wait": "1m"});
    let waiting = queued(&server, "backup", body).await;
    assert_ok(&release(&server, "backup", json!({"session": "2", "owner": "w"})).await);
    let ended = waiting.await;
    assert_eq!(ended.problem(), (409, "lock-held".into()));
    assert!(ended.text().contains("removed that owner from the queue"), "{}", ended.text());
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_disconnects_leaves_the_queue() {
    let server = with_sessions(3).await;
    let held = acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let second = queued(&server, "backup", json!({"session": "2", "wait": "1m"})).await;
    let third = queued(&server, "backup", json!({"session": "3", "wait": "1m"})).await;
    drop(second);
    eventually(|| queue(&server, "backup") == (1, 1)).await;
    assert_ok(&release(&server, "backup", json!({"fencing_token": held})).await);
    acquired_token(&third.await);
}

/// A closed connection does not prove that the client gave up: a proxy may have closed it.
#[tokio::test(start_paused = true)]
async fn a_waiter_that_disconnects_keeps_its_place_if_it_retries_soon() {
    let server = with_sessions(3).await;
    let held = acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let body = json!({"session": "2", "wait": "1m"});
    let second = queued(&server, "backup", body.clone()).await;
    let mut third = queued(&server, "backup", json!({"session": "3", "wait": "1m"})).await;
    drop(second);
    // Let all background tasks run.
    for _ in 0..100 {
        yield_now().await;
    }
    let written = server.registry.written();
    let second = queued(&server, "backup", body).await;
    eventually(|| server.registry.written() == written + 2).await;
    assert_eq!(queue(&server, "backup"), (1, 2), "the closed request has removed the waiter");
    assert_ok(&release(&server, "backup", json!({"fencing_token": held})).await);
    acquired_token(&await_response(second).await);
    assert!(poll!(&mut third).is_pending(), "it was behind the second one");
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_released_if_the_client_disconnects_before_the_response() {
    let server = with_sessions(2).await;
    let held = acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let waiting = queued(&server, "backup", json!({"session": "2", "wait": "1m"})).await;
    assert_ok(&release(&server, "backup", json!({"fencing_token": held})).await);
    assert_eq!(queue(&server, "backup"), (1, 0));
    drop(waiting);
    eventually(|| queue(&server, "backup") == (0, 0)).await;
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_released_if_the_client_disconnects_while_it_is_requested() {
    let server = with_sessions(1).await;
    server.registry.responds_slowly.store(true, Ordering::Relaxed);
    let mut acquiring = Box::pin(acquire(&server, "backup", json!({"session": "1"})));
    assert!(poll!(&mut acquiring).is_pending());
    assert_eq!(queue(&server, "backup"), (1, 0), "it holds the lock, but has no response yet");
    drop(acquiring);
    // The three writes are the session, the lock request and the end of the lock request.
    eventually(|| server.registry.written() == 3).await;
    assert_eq!(queue(&server, "backup"), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_lock_request_that_arrives_after_its_client_has_left_is_withdrawn() {
    let server = with_sessions(1).await;
    server.registry.responds_slowly.store(true, Ordering::Relaxed);
    server.registry.delay_next.store(true, Ordering::Relaxed);
    let mut acquiring = Box::pin(acquire(&server, "backup", json!({"session": "1"})));
    assert!(poll!(&mut acquiring).is_pending());
    drop(acquiring);
    eventually(|| server.registry.written() == 2).await;
    let late = server.registry.delayed.lock().take().expect("the lock request");
    server.registry.propose(late, None).await.expect("a response").result.expect("it is free");
    assert_eq!(queue(&server, "backup"), (1, 0));
    eventually(|| queue(&server, "backup") == (0, 0)).await;
}

#[tokio::test(start_paused = true)]
async fn a_retried_request_that_disconnects_does_not_release_the_owners_lock() {
    let server = with_sessions(1).await;
    acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    server.registry.responds_slowly.store(true, Ordering::Relaxed);
    let mut again = Box::pin(acquire(&server, "backup", json!({"session": "1", "wait": "1m"})));
    assert!(poll!(&mut again).is_pending());
    drop(again);
    // The four writes are the session, both requests, and the withdrawal of the second one.
    eventually(|| server.registry.written() == 4).await;
    assert_eq!(queue(&server, "backup"), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn retried_requests_of_an_owner_share_one_place_which_the_last_one_controls() {
    let server = with_sessions(2).await;
    let held = acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let body = json!({"session": "2", "wait": "1m"});
    let first = queued(&server, "backup", body.clone()).await;
    let second = queued(&server, "backup", body.clone()).await;
    let disconnected = queued(&server, "backup", body.clone()).await;
    let last = queued(&server, "backup", body).await;
    assert_eq!(queue(&server, "backup"), (1, 1));
    let written = server.registry.written();
    drop(disconnected);
    eventually(|| server.registry.written() == written + 1).await;
    assert_eq!(queue(&server, "backup"), (1, 1), "the last request still waits");
    assert_ok(&release(&server, "backup", json!({"fencing_token": held})).await);
    let (first, (second, last)) = join(first, join(second, last)).await;
    let fencing_token = acquired_token(&last);
    assert_eq!((acquired_token(&first), acquired_token(&second)), (fencing_token, fencing_token));
}

/// This happens after a node crashes: its waiting clients retry on another node with the remaining
/// wait time, which may be zero.
#[tokio::test(start_paused = true)]
async fn a_retried_request_without_a_wait_leaves_the_queue() {
    let server = with_sessions(2).await;
    acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let waiting = queued(&server, "backup", json!({"session": "2", "wait": "1m"})).await;
    let last = acquire(&server, "backup", json!({"session": "2"})).await;
    assert_eq!(
        (last.problem(), &last.json()["outcome"]),
        ((409, "lock-held".into()), &"none".into())
    );
    assert_eq!(queue(&server, "backup"), (1, 0));
    assert_eq!(waiting.await.problem(), (409, "lock-held".into()));
}

#[tokio::test(start_paused = true)]
async fn an_older_request_that_times_out_keeps_the_place_of_the_newer_one() {
    let server = with_sessions(2).await;
    let held = acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let older = queued(&server, "backup", json!({"session": "2", "wait": "200ms"})).await;
    let newer = queued(&server, "backup", json!({"session": "2", "wait": "1m"})).await;
    let older = older.await;
    assert_eq!(older.problem(), (409, "lock-held".into()));
    assert_eq!(older.json()["outcome"], "unknown", "its owner still waits");
    assert_eq!(queue(&server, "backup"), (1, 1));
    assert_ok(&release(&server, "backup", json!({"fencing_token": held})).await);
    acquired_token(&newer.await);
}

#[tokio::test(start_paused = true)]
async fn a_lock_acquired_in_a_compacted_revision_is_found() {
    let server = with_sessions(3).await;
    let held = acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let waiting = queued(&server, "backup", json!({"session": "2", "wait": "10m"})).await;
    let mut third = queued(&server, "backup", json!({"session": "3", "wait": "10m"})).await;
    assert_ok(&release(&server, "backup", json!({"fencing_token": held})).await);
    server.registry.log.forget();
    let fencing_token = acquired_token(&await_response(waiting).await);
    // The request of session 3 also missed the events that `forget` dropped. It rereads the lock,
    // finds itself still queued, and keeps waiting.
    assert!(poll!(&mut third).is_pending());
    let release = release(&server, "backup", json!({"fencing_token": fencing_token}));
    let (third, released) = join(await_response(third), release).await;
    assert_eq!(third.json()["fencing_token"], released.json()["revision"]);
}

#[tokio::test(start_paused = true)]
async fn a_session_that_ended_in_a_compacted_revision_is_noticed() {
    let server = with_sessions(2).await;
    acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let waiting = queued(&server, "backup", json!({"session": "2", "wait": "10m"})).await;
    assert_ok(&server.call("DELETE /v1/sessions/2", "").await);
    server.registry.log.forget();
    let ended = await_response(waiting).await;
    assert_eq!(ended.problem(), (404, "unknown-session".into()));
}

#[tokio::test(start_paused = true)]
async fn waiters_at_a_stopping_node_keep_their_places() {
    let server = with_sessions(2).await;
    acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let waiting = queued(&server, "backup", json!({"session": "2", "wait": "1m"})).await;
    server.registry.log.stop();
    let stopped = waiting.await;
    assert_eq!(stopped.problem(), (503, "not-ready".into()));
    assert_eq!(stopped.json()["outcome"], "unknown");
    assert_eq!(queue(&server, "backup"), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_cannot_leave_the_queue_is_removed_later() {
    let server = with_sessions(2).await;
    acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let waiting = queued(&server, "backup", json!({"session": "2", "wait": "50ms"})).await;
    *server.registry.fail.lock() = Some(Unavailable::NoLeader("an election".into()));
    let failed = waiting.await;
    assert_eq!(failed.problem(), (503, "no-leader".into()));
    assert_eq!(failed.json()["outcome"], "unknown");
    // Leaving the queue is retried until there is a leader again.
    let tried = || server.registry.failed.load(Ordering::Relaxed);
    eventually(|| tried() >= 4).await;
    *server.registry.fail.lock() = None;
    eventually(|| queue(&server, "backup") == (1, 0)).await;
}

#[tokio::test(start_paused = true)]
async fn a_lock_request_leaves_the_queue_if_the_node_cannot_wait_for_it() {
    let server = with_sessions(2).await;
    acquired_token(&acquire(&server, "backup", json!({"session": "1"})).await);
    let full = Unavailable::Overloaded("too many wait".into());
    let written = server.registry.written() as u64;
    // Make subscribing to events fail, so that the request cannot wait for the lock. Allow two more
    // writes, with which the request joins the queue and leaves it.
    server.registry.fail_after.store(written + 2, Ordering::Relaxed);
    *server.registry.fail.lock() = Some(full);
    let rejected = acquire(&server, "backup", json!({"session": "2", "wait": "1m"})).await;
    assert_eq!(rejected.problem(), (503, "overloaded".into()));
    assert_eq!(rejected.json()["outcome"], "none");
    assert_eq!(queue(&server, "backup"), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_candidate_stays_in_the_queue_if_the_node_cannot_wait_for_it() {
    let server = with_sessions(2).await;
    acquired_token(&campaign(&server, "main", json!({"session": "1"})).await);
    let written = server.registry.written() as u64;
    server.registry.fail_after.store(written + 1, Ordering::Relaxed);
    *server.registry.fail.lock() = Some(Unavailable::Overloaded("too many wait".into()));
    let rejected = campaign(&server, "main", json!({"session": "2", "wait": "1m"})).await;
    *server.registry.fail.lock() = None;
    assert_eq!(rejected.problem(), (503, "overloaded".into()));
    assert_eq!(rejected.json()["outcome"], "unknown");
    assert_eq!(server.get("/v1/elections/main").await.json()["waiting"], 1);
}

#[tokio::test(start_paused = true)]
async fn candidates_are_queued_in_order_and_publish_a_value() {
    let server = with_sessions(3).await;
    let first = campaign(&server, "main", json!({"session": "1", "value": "10.0.0.1:80"})).await;
    assert_eq!(
        first.json(),
        json!({"name": "main", "leader": true, "fencing_token": 4, "revision": 4})
    );
    let second = campaign(&server, "main", json!({"session": "2", "value": "b", "wait": "20ms"}));
    let waits = json!({"name": "main", "leader": false, "fencing_token": null, "revision": 5});
    assert_eq!(second.await.json(), waits);
    campaign(&server, "main", json!({"session": "3"})).await;
    let leads = json!({
        "name": "main", "leader": "1", "value": "10.0.0.1:80", "fencing_token": 4,
        "candidates": [{"session": "2", "value": "b"}, {"session": "3", "value": ""}],
        "waiting": 2, "revision": 6,
    });
    let seen = server.get("/v1/elections/main").await;
    assert_eq!((seen.json(), seen.header("etag")), (leads, "\"r6\""));
    assert_eq!(server.get("/v1/locks/main").await.problem(), (404, "unknown-lock".into()));

    // A candidate that changes its value keeps its fencing token or its place in the queue.
    let other = campaign(&server, "main", json!({"session": "1", "value": "10.0.0.1:81"})).await;
    assert_eq!(acquired_token(&other), 4);
    campaign(&server, "main", json!({"session": "2", "value": "c"})).await;
    let seen = server.get("/v1/elections/main").await.json();
    assert_eq!(
        (&seen["value"], &seen["candidates"][0]["value"]),
        (&json!("10.0.0.1:81"), &json!("c"))
    );

    assert_ok(&resign(&server, "main", json!({"fencing_token": 4})).await);
    let seen = server.get("/v1/elections/main").await.json();
    assert_eq!(
        (&seen["leader"], &seen["value"], &seen["waiting"]),
        (&json!("2"), &json!("c"), &json!(1))
    );
    // A resignation can name the session of a candidate or of the leader.
    assert_ok(&resign(&server, "main", json!({"session": "3"})).await);
    assert_ok(&resign(&server, "main", json!({"session": "2"})).await);
    assert_eq!(server.get("/v1/elections/main").await.problem(), (404, "unknown-election".into()));
    for body in [json!({"fencing_token": 4}), json!({"session": "2"})] {
        assert_eq!(
            resign(&server, "main", body).await.problem(),
            (409, "stale-fencing-token".into())
        );
    }
    let unknown = campaign(&server, "main", json!({"session": "9"})).await;
    assert_eq!(unknown.problem(), (404, "unknown-session".into()));
}

#[tokio::test(start_paused = true)]
async fn a_candidate_that_disconnects_stays_in_the_queue_until_its_session_ends() {
    let server = with_sessions(2).await;
    acquired_token(&campaign(&server, "main", json!({"session": "1"})).await);
    let mut waiting = Box::pin(campaign(&server, "main", json!({"session": "2", "wait": "1m"})));
    assert!(poll!(&mut waiting).is_pending());
    eventually(|| server.registry.written() == 4).await;
    drop(waiting);
    server.registry.responds_slowly.store(true, Ordering::Relaxed);
    let mut on_its_way = Box::pin(campaign(&server, "main", json!({"session": "2", "value": "b"})));
    assert!(poll!(&mut on_its_way).is_pending());
    drop(on_its_way);
    eventually(|| server.registry.written() == 5).await;
    assert_ok(&server.call("DELETE /v1/sessions/1", "").await);
    let seen = server.get("/v1/elections/main").await.json();
    assert_eq!((&seen["leader"], &seen["value"]), (&json!("2"), &json!("b")));
    assert_ok(&server.call("DELETE /v1/sessions/2", "").await);
    assert_eq!(server.get("/v1/elections/main").await.problem(), (404, "unknown-election".into()));
}

#[tokio::test(start_paused = true)]
async fn a_waiting_candidate_is_notified_of_its_election() {
    let server = with_sessions(2).await;
    acquired_token(&campaign(&server, "main", json!({"session": "1"})).await);
    let mut waiting = Box::pin(campaign(&server, "main", json!({"session": "2", "wait": "1m"})));
    assert!(poll!(&mut waiting).is_pending());
    eventually(|| server.registry.written() == 4).await;
    assert!(poll!(&mut waiting).is_pending());
    let stepped_down = server.call("DELETE /v1/elections/main", "").await;
    let broken = json!([{"session": "1", "value": "", "fencing_token": 3}]);
    assert_eq!(stepped_down.json(), json!({"name": "main", "broken": broken, "revision": 5}));
    assert_eq!(waiting.await.json()["fencing_token"], 5);
    let check = async |fencing_token| {
        server.get(&format!("/v1/elections/main/check?fencing_token={fencing_token}")).await.json()
            ["holds"]
            .clone()
    };
    assert_eq!((check(3).await, check(5).await), (false.into(), true.into()));
}

#[tokio::test(start_paused = true)]
async fn the_first_hundred_candidates_are_shown_and_all_are_counted() {
    let server = with_sessions(102).await;
    for session in 1..=102 {
        campaign(&server, "main", json!({"session": session.to_string()})).await;
    }
    let seen = server.get("/v1/elections/main").await.json();
    assert_eq!(seen["candidates"].as_array().map(Vec::len), Some(100));
    assert_eq!(
        (&seen["candidates"][99]["session"], &seen["waiting"]),
        (&json!("101"), &json!(101))
    );
    let listed = server.get("/v1/elections").await.json()["elections"][0].clone();
    assert_eq!((&listed["candidates"], &listed["waiting"]), (&json!([]), &json!(101)));
}

#[tokio::test(start_paused = true)]
async fn a_fencing_token_can_be_checked_for_any_lock() {
    let server = with_sessions(1).await;
    let never = server.get("/v1/locks/backup/check?fencing_token=3").await;
    assert_eq!(never.json(), json!({"holds": false, "revision": 1}));
    assert_eq!(never.header("roster-consistency"), "linearizable");
    acquired_token(&acquire(&server, "backup", json!({"session": "1", "owner": "w"})).await);
    for (query, holds) in [
        ("fencing_token=2", true),
        ("fencing_token=1", false),
        ("fencing_token=2&session=1&owner=w", true),
        ("fencing_token=2&session=1", false),
        ("fencing_token=2&session=2&owner=w", false),
    ] {
        let path = format!("/v1/locks/backup/check?{query}");
        assert_eq!(server.get(&path).await.json()["holds"], holds, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_operator_breaks_a_lock_for_all_holders_or_one_fencing_token() {
    let server = with_sessions(4).await;
    let shared = |session: &str| json!({"session": session, "mode": "shared"});
    let first = acquired_token(&acquire(&server, "table", shared("1")).await);
    acquired_token(&acquire(&server, "table", shared("2")).await);
    let waiting = queued(&server, "table", json!({"session": "3", "wait": "1m"})).await;
    let stale = server.call("DELETE /v1/locks/table?fencing_token=1", "").await;
    assert_eq!(stale.problem(), (409, "stale-fencing-token".into()));
    let one = server.call(&format!("DELETE /v1/locks/table?fencing_token={first}"), "").await;
    let broken = json!([{"session": "1", "owner": "", "mode": "shared", "fencing_token": first}]);
    assert_eq!((&one.json()["broken"], &one.json()["name"]), (&broken, &json!("table")));
    assert_eq!(queue(&server, "table"), (1, 1));
    let all = server.call("DELETE /v1/locks/table", "").await;
    assert_eq!(all.json()["broken"][0]["session"], "2");
    assert_eq!(
        acquired_token(&waiting.await),
        all.json()["revision"].as_u64().expect("a revision")
    );
    let lost = release(&server, "table", json!({"fencing_token": first})).await;
    assert_eq!(lost.problem(), (409, "stale-fencing-token".into()));
    assert_ok(&server.call("DELETE /v1/locks/table?reason=it%20hangs", "").await);
    let last = &server.get("/v1/events?lock=table&limit=1").await.json()["events"][0];
    assert_eq!(last["detail"], "removed by an operator: it hangs");
    let nobody = server.call("DELETE /v1/locks/table", "").await;
    assert_eq!(nobody.problem(), (404, "unknown-lock".into()));
}

#[tokio::test(start_paused = true)]
async fn breaking_a_lock_rejects_conditions() {
    let server = with_sessions(1).await;
    acquired_token(&acquire(&server, "a", json!({"session": "1"})).await);
    acquired_token(&campaign(&server, "a", json!({"session": "1"})).await);
    for lock in ["locks", "elections"] {
        let line = format!("DELETE /v1/{lock}/a");
        let rejected = server.call_with(&line, &[("if-match", "\"r2\"")], "").await;
        assert_eq!(rejected.problem(), (400, "invalid-if-match".into()));
    }
    assert_eq!(queue(&server, "a"), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn locks_and_elections_are_listed_in_pages() {
    let server = with_sessions(1).await;
    for name in ["c", "b%2Fx", "a"] {
        acquired_token(&acquire(&server, name, json!({"session": "1"})).await);
        acquired_token(&campaign(&server, name, json!({"session": "1"})).await);
    }
    for list in ["locks", "elections"] {
        let mut names = Vec::new();
        let mut cursor = String::new();
        loop {
            let page = server.get(&format!("/v1/{list}?limit=2{cursor}")).await.json();
            assert_eq!(page["revision"], 7);
            let shown = page[list].as_array().expect("a list");
            names.extend(shown.iter().map(|lock| lock["name"].clone()));
            match page["next_cursor"].as_str() {
                Some(next) => cursor = format!("&cursor={next}"),
                None => break,
            }
        }
        assert_eq!(names, ["a", "b/x", "c"], "{list}");
        let one = server.get(&format!("/v1/{list}/b%2Fx")).await.json();
        assert_eq!(server.get(&format!("/v1/{list}")).await.json()[list][1], one);
        let wrong = server.get(&format!("/v1/{list}?cursor=x")).await;
        assert_eq!(wrong.problem(), (400, "invalid-cursor".into()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_lists_its_locks_and_elections() {
    let server = with_sessions(2).await;
    acquired_token(&acquire(&server, "backup", json!({"session": "1", "owner": "w"})).await);
    acquired_token(&campaign(&server, "main", json!({"session": "2", "value": "v"})).await);
    campaign(&server, "main", json!({"session": "1", "value": "mine"})).await;
    let session = server.get("/v1/sessions/1").await.json();
    let lock = json!({"name": "backup", "owner": "w", "mode": "exclusive", "fencing_token": 3});
    assert_eq!(session["locks"], json!([lock]));
    let candidate = json!({"name": "main", "value": "mine", "fencing_token": null});
    assert_eq!(session["elections"], json!([candidate]));
    assert_ok(&resign(&server, "main", json!({"session": "2"})).await);
    assert_eq!(server.get("/v1/sessions/1").await.json()["elections"][0]["fencing_token"], 6);
}

#[tokio::test(start_paused = true)]
async fn sessions_are_listed_in_pages_with_what_belongs_to_them() {
    let server = with_sessions(3).await;
    // This instance names no session, so it gets a private one of its own.
    server.call("PUT /v1/apps/pay/instances/a", "{}").await;
    server.call("PUT /v1/apps/pay/instances/b", r#"{"session":"2"}"#).await;
    for lock in 0..12 {
        acquired_token(&acquire(&server, &format!("{lock}"), json!({"session": "2"})).await);
    }
    let first = server.get("/v1/sessions?limit=2").await.json();
    let second = &first["sessions"][1];
    assert_eq!((&second["session"], &second["instances"][0]["id"]), (&json!("2"), &json!("b")));
    assert_eq!(second["locks"].as_array().map(Vec::len), Some(10));
    assert_eq!((&first["sessions"][0]["omitted"], &second["omitted"]), (&json!(0), &json!(2)));
    let cursor = first["next_cursor"].as_str().expect("there is more");
    let last = server.get(&format!("/v1/sessions?limit=2&cursor={cursor}")).await.json();
    assert_eq!(last["sessions"].as_array().map(Vec::len), Some(1), "{last}");
    assert_eq!(
        (&last["sessions"][0]["session"], &last["next_cursor"]),
        (&json!("3"), &json!(null))
    );
}

/// Returns short forms of the next events: event, kind, name, session, token, reason and revision.
async fn short_events(stream: &mut Stream, count: usize) -> Vec<String> {
    let mut short_events = Vec::new();
    for _ in 0..count {
        let line = stream.line().await.expect("a line");
        short_events.push(short(&serde_json::from_str(&line).expect("JSON")));
    }
    short_events
}

fn short(event: &Value) -> String {
    let text = |value: &Value| match value {
        Value::String(text) => text.clone(),
        Value::Null => "-".to_owned(),
        other => other.to_string(),
    };
    let value = &event["value"];
    let parts = [
        &event["event"],
        &event["kind"],
        &event["id"],
        &value["session"],
        &value["fencing_token"],
        &event["reason"],
        &event["revision"],
    ];
    let more = if event["more"] == true { " more" } else { "" };
    parts.map(text).join(" ") + more
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_all_holders_and_waiters_and_their_changes() {
    let server = with_sessions(3).await;
    acquired_token(&campaign(&server, "main", json!({"session": "1", "value": "v"})).await);
    acquired_token(&acquire(&server, "pay", json!({"session": "1", "owner": "w"})).await);
    campaign(&server, "main", json!({"session": "2"})).await;
    acquired_token(&acquire(&server, "other", json!({"session": "1"})).await);
    let mut all = server.lines("/v1/watch?kind=lock,election").await;
    assert_eq!(
        short_events(&mut all, 6).await,
        [
            "initial-state-begin - - - - - 7",
            "put lock other 1 7 - 7",
            "put lock pay 1 5 - 5",
            "put election main 1 4 - 4",
            "put election main 2 - - 6",
            "initial-state-end - - - - - 7",
        ]
    );
    let mut two = server.lines("/v1/watch?lock=pay&lock=none&election=main").await;
    insta::assert_snapshot!(two.some(5).await, @r#"
    {"event":"initial-state-begin","revision":7}
    {"event":"put","kind":"lock","revision":5,"id":"pay","value":{"session":"1","owner":"w","mode":"exclusive","fencing_token":5}}
    {"event":"put","kind":"election","revision":4,"id":"main","value":{"session":"1","value":"v","fencing_token":4}}
    {"event":"put","kind":"election","revision":6,"id":"main","value":{"session":"2","value":"","fencing_token":null}}
    {"event":"initial-state-end","revision":7,"began_after":0}
    "#);
    assert_ok(&release(&server, "other", json!({"session": "1"})).await);
    campaign(&server, "main", json!({"session": "2", "value": "b"})).await;
    assert_ok(&server.call("DELETE /v1/sessions/1", "").await);
    assert_eq!(
        short_events(&mut two, 4).await,
        [
            "put election main 2 - - 9",
            "delete election main 1 4 deregistered 10 more",
            "delete lock pay 1 5 deregistered 10 more",
            "put election main 2 10 - 10",
        ]
    );
    acquired_token(&acquire(&server, "none", json!({"session": "2"})).await);
    assert_ok(&server.call("DELETE /v1/locks/none", "").await);
    assert_ok(&resign(&server, "main", json!({"session": "2"})).await);
    assert_eq!(
        short_events(&mut two, 3).await,
        [
            "put lock none 2 11 - 11",
            "delete lock none 2 11 operator 12",
            "delete election main 2 10 released 13",
        ]
    );
    // A watch that resumes from an earlier revision filters the events in the same way.
    let mut past = server.lines("/v1/watch?election=main&from=9").await;
    assert_eq!(
        short_events(&mut past, 3).await,
        [
            "delete election main 1 4 deregistered 10 more",
            "put election main 2 10 - 10",
            "delete election main 2 10 released 13",
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn a_filter_by_app_includes_locks_and_elections_of_the_same_name() {
    let server = with_sessions(1).await;
    server.call("PUT /v1/apps/pay", "{}").await;
    for lock in ["pay", "other"] {
        acquired_token(&acquire(&server, lock, json!({"session": "1"})).await);
    }
    acquired_token(&campaign(&server, "pay", json!({"session": "1"})).await);
    let changed = async |query: &str| {
        let json = server.get(&format!("/v1/changes?index=0&{query}")).await.json();
        let changed = json["changed"].as_array().expect("changes").clone();
        let text = |value: &Value| value.as_str().unwrap_or("-").to_owned();
        let line = |c: &Value| format!("{} {}", text(&c["kind"]), text(&c["id"]));
        changed.iter().map(line).collect::<Vec<_>>()
    };
    let app = "app pay";
    let lock = "lock pay";
    let other = "lock other";
    let election = "election pay";
    assert_eq!(changed("").await, [app, election, other, lock]);
    assert_eq!(changed("app=pay").await, [app, election, lock]);
    assert_eq!(changed("app=pay&lock=other").await, [app, other]);
    assert_eq!(changed("app=pay&kind=app").await, [app]);
    assert_eq!(changed("app=none").await, [""; 0]);
    assert_eq!(changed("lock=pay").await, [lock]);
    assert_eq!(changed("lock=other&election=pay").await, [election, other]);
    assert_eq!(changed("lock=pay&kind=lock,app").await, [app, lock]);
    let named = server.get("/v1/changes?index=0&election=pay").await;
    assert_eq!(named.json()["changed"], json!([{"kind": "election", "id": "pay"}]));
    let events = server.get("/v1/events?order=asc&lock=pay&election=pay").await.json();
    let events: Vec<_> = events["events"].as_array().expect("events").iter().map(short).collect();
    assert_eq!(events, ["put lock pay 1 3 - 3", "put election pay 1 5 - 5"]);
    let of_app = server.get("/v1/events?order=asc&app=pay&kind=lock,election").await.json();
    assert_eq!(of_app["events"].as_array().map(Vec::len), Some(2));
    let mut app_watch = server.lines("/v1/watch?app=pay").await;
    assert_eq!(
        short_events(&mut app_watch, 5).await,
        [
            "initial-state-begin - - - - - 5",
            "put app pay - - - 2",
            "put lock pay 1 3 - 3",
            "put election pay 1 5 - 5",
            "initial-state-end - - - - - 5",
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn changes_wait_for_the_named_locks_only() {
    let server = with_sessions(1).await;
    let mut waiting = Box::pin(server.get("/v1/changes?lock=a&index=1&wait=1m"));
    assert!(poll!(&mut waiting).is_pending());
    acquired_token(&acquire(&server, "b", json!({"session": "1"})).await);
    acquired_token(&campaign(&server, "a", json!({"session": "1"})).await);
    assert!(poll!(&mut waiting).is_pending());
    acquired_token(&acquire(&server, "a", json!({"session": "1"})).await);
    let changed = waiting.await.json();
    assert_eq!(changed["changed"], json!([{"kind": "lock", "id": "a"}]));
    assert_eq!(changed["revision"], 4);
}

#[tokio::test(start_paused = true)]
async fn an_invalid_watch_of_locks_is_rejected() {
    let server = Server::new();
    for (query, code) in [
        ("lock=", "invalid-lock"),
        ("election=%01", "invalid-election"),
        ("lock=a&kind=instance", "invalid-kind"),
        ("lock=a&set=main", "invalid-set"),
        ("lock=a&filter=zone", "invalid-filter"),
        ("lock=a&id=b", "invalid-id"),
        ("queue=a", "unknown-field"),
    ] {
        let rejected = server.get(&format!("/v1/watch?{query}")).await;
        assert_eq!(rejected.problem(), (400, code.into()), "{query}");
    }
    let many: String = (0..1_001).map(|lock| format!("lock=a{lock}&")).collect();
    let rejected = server.get(&format!("/v1/changes?{many}index=0")).await;
    assert_eq!(rejected.problem(), (400, "invalid-lock".into()));
}

/// Starts a long poll of `path`, then sends two writes. The poll must keep waiting after the write
/// `unrelated`, and return after the write `own`.
async fn polled(
    server: &Server,
    path: &str,
    unrelated: impl Future<Output = Reply>,
    own: impl Future<Output = Reply>,
) -> Reply {
    let mut waiting: Request<'_> = Box::pin(server.get(path));
    assert!(poll!(&mut waiting).is_pending(), "{path}");
    assert_ok(&unrelated.await);
    assert!(poll!(&mut waiting).is_pending(), "{path} returned too early");
    let (response, written) = join(await_response(waiting), own).await;
    assert_eq!(response.header("roster-revision"), written.header("roster-revision"), "{path}");
    response
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_of_a_lock_or_election_ignores_other_changes() {
    let server = with_sessions(2).await;
    let one = json!({"session": "1"});
    // The lock does not exist yet.
    let won_it = polled(
        &server,
        "/v1/locks/a?index=2&wait=1m",
        campaign(&server, "a", one.clone()),
        acquire(&server, "a", one.clone()),
    )
    .await;
    assert_eq!(won_it.json()["holders"][0]["fencing_token"], 4);
    let gone = polled(
        &server,
        "/v1/locks/a?index=4&wait=1m",
        acquire(&server, "b", one.clone()),
        release(&server, "a", json!({"fencing_token": 4})),
    )
    .await;
    assert_eq!(gone.problem(), (404, "unknown-lock".into()));
    let joined = polled(
        &server,
        "/v1/elections/a?index=6&wait=1m",
        acquire(&server, "a", one.clone()),
        campaign(&server, "a", json!({"session": "2"})),
    )
    .await;
    assert_eq!(joined.json()["waiting"], 1);
    // The first long poll times out, because nothing has changed after its index. The second one
    // returns immediately, because the election has changed after its index.
    let same = server.get("/v1/elections/a?index=8&wait=20ms").await;
    assert_eq!((same.status.as_u16(), same.header("etag")), (200, "\"r8\""));
    assert_eq!(server.get("/v1/elections/a?index=7&wait=1m").await.json()["waiting"], 1);
    let absent = server.get("/v1/locks/none?index=8&wait=20ms").await;
    assert_eq!(absent.problem(), (404, "unknown-lock".into()));
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_of_a_session_returns_when_its_locks_or_elections_change() {
    let server = with_sessions(2).await;
    let took = polled(
        &server,
        "/v1/sessions/1?index=2&wait=1m",
        acquire(&server, "a", json!({"session": "2"})),
        campaign(&server, "main", json!({"session": "1"})),
    )
    .await;
    assert_eq!(took.json()["elections"][0]["name"], "main");
    let lost = polled(
        &server,
        "/v1/sessions/1?index=4&wait=1m",
        release(&server, "a", json!({"fencing_token": 3})),
        server.call("DELETE /v1/elections/main", ""),
    )
    .await;
    assert_eq!(lost.json()["elections"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn invalid_input_names_the_field() {
    let server = with_sessions(1).await;
    let long = "x".repeat(1_025);
    let value = "x".repeat(4_097);
    let acquire = "POST /v1/locks/a/acquire";
    let release = "POST /v1/locks/a/release";
    let campaign = "POST /v1/elections/a/campaign";
    let resign = "POST /v1/elections/a/resign";
    for (line, body, code) in [
        (acquire, "{}".to_owned(), "invalid-session"),
        (acquire, "".to_owned(), "malformed"),
        (acquire, r#"{"session":1}"#.to_owned(), "invalid-session"),
        (acquire, r#"{"session":"one"}"#.to_owned(), "invalid-session"),
        (acquire, r#"{"session":"-1"}"#.to_owned(), "invalid-session"),
        (acquire, r#"{"session":"1","mode":"share"}"#.to_owned(), "invalid-mode"),
        (acquire, r#"{"session":"1","wait":"11m"}"#.to_owned(), "invalid-wait"),
        (acquire, r#"{"session":"1","wait":5}"#.to_owned(), "invalid-wait"),
        (acquire, r#"{"session":"1","value":"v"}"#.to_owned(), "unknown-field"),
        (acquire, r#"{"session":"1","ownr":"v"}"#.to_owned(), "unknown-field"),
        (acquire, format!(r#"{{"session":"1","owner":"{long}"}}"#), "invalid-owner"),
        (release, "{}".to_owned(), "invalid-fencing_token"),
        (release, r#"{"owner":"a"}"#.to_owned(), "invalid-owner"),
        (release, r#"{"fencing_token":2,"owner":"a"}"#.to_owned(), "invalid-owner"),
        (release, r#"{"fencing_token":"2"}"#.to_owned(), "invalid-fencing_token"),
        (release, r#"{"fencing_token":-2}"#.to_owned(), "invalid-fencing_token"),
        (release, r#"{"session":"x"}"#.to_owned(), "invalid-session"),
        (campaign, "{}".to_owned(), "invalid-session"),
        (campaign, format!(r#"{{"session":"1","value":"{value}"}}"#), "invalid-value"),
        (campaign, r#"{"session":"1","wait":"1h"}"#.to_owned(), "invalid-wait"),
        (campaign, r#"{"session":"1","owner":"a"}"#.to_owned(), "unknown-field"),
        (campaign, r#"{"session":"1","mode":"shared"}"#.to_owned(), "unknown-field"),
        (resign, "{}".to_owned(), "invalid-fencing_token"),
        (resign, r#"{"session":"1","owner":"a"}"#.to_owned(), "unknown-field"),
        ("POST /v1/locks/a/acquire?wait=1s", r#"{"session":"1"}"#.to_owned(), "unknown-field"),
        ("GET /v1/locks/a/check", String::new(), "invalid-fencing_token"),
        ("GET /v1/locks/a/check?fencing_token=x", String::new(), "invalid-fencing_token"),
        ("GET /v1/locks/a/check?fencing_token=1&owner=a", String::new(), "invalid-owner"),
        ("GET /v1/locks/a/check?fencing_token=1&session=a", String::new(), "invalid-session"),
        ("GET /v1/elections/a/check?tokn=1", String::new(), "invalid-fencing_token"),
        ("GET /v1/elections/a/check?fencing_token=1&tokn=1", String::new(), "unknown-field"),
        ("GET /v1/locks/a?wait=1s", String::new(), "invalid-wait"),
        ("GET /v1/locks/%01", String::new(), "invalid-name"),
        ("GET /v1/elections/%FF", String::new(), "invalid-name"),
        ("DELETE /v1/locks/a?fencing_token=x", String::new(), "invalid-fencing_token"),
        ("DELETE /v1/elections/a?why=x", String::new(), "unknown-field"),
    ] {
        let rejected = server.call(line, &body).await;
        assert_eq!(rejected.problem(), (400, code.into()), "{line} {body}");
    }
    let name = server.get(&format!("/v1/locks/{long}")).await;
    assert_eq!(name.problem(), (400, "invalid-name".into()));
    let text = [("content-type", "text/html")];
    let rejected = server.call_with(acquire, &text, "session=1").await;
    assert_eq!(rejected.problem(), (415, "invalid-content-type".into()));
    assert_eq!(server.registry.written(), 1, "no entry was written");
    let longest = json!({"session": "1", "owner": "x".repeat(1_024), "wait": "10m"}).to_string();
    let name = "%2F".repeat(1_024);
    acquired_token(&server.call(&format!("POST /v1/locks/{name}/acquire"), &longest).await);
}

#[tokio::test(start_paused = true)]
async fn the_queue_of_a_lock_and_the_requests_of_a_session_are_limited() {
    let server = with_sessions(2).await;
    for owner in 0..LOCK_REQUESTS_MAX {
        let lock_request = AcquireLock {
            lock: key(LockKind::Lock, "table"),
            by: LockOwner { session: SessionId(1), owner: owner.to_string().into() },
            mode: Mode::Shared,
            value: "".into(),
            waits: false,
            request_id: 1,
        };
        let outcome = server.registry.propose(Command::AcquireLock(lock_request), None).await;
        outcome.expect("a response").result.expect("a claim");
    }
    let lock = acquire(&server, "table", json!({"session": "2", "mode": "shared"})).await;
    assert_eq!((lock.problem(), lock.header("retry-after")), ((429, "rate-limited".into()), "1"));
    assert!(lock.text().contains("has 10000 holders and waiters"), "{}", lock.text());
    let session = acquire(&server, "other", json!({"session": "1"})).await;
    assert_eq!(session.problem(), (429, "rate-limited".into()));
    let known = acquire(&server, "table", json!({"session": "1", "owner": "7", "mode": "shared"}));
    acquired_token(&known.await);
}
