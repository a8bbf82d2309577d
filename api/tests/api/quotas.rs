//! Tests of quotas. A token cannot exceed its quotas, but it can always renew and delete the
//! objects that it already owns.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt, StreamExt, stream};
use http::{HeaderValue, Request, Response, Version};
use roster_api::registry::IfBusy;
use roster_api::{
    Accounts, ApiOptions, Authentication, ClientConnection, ConnectionKind, InUse, NodeLimits,
};
use serde_json::{Value, json};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};
use tower::ServiceExt;

use crate::access::{digest, secured, token_string};
use crate::support::{Reply, Server};

const INSTANCE: &str = "/v1/apps/a-pay/instances/one";

impl Server {
    /// Creates a token that may operate on all names prefixed with its own name, and returns the
    /// token string.
    async fn team(&self, name: &str, quotas: Value) -> String {
        self.registry.sign_session_ids();
        let token = token_string(name, "secret");
        let grants = [format!("operate {name}-*")];
        let body = json!({"grants": grants, "quotas": quotas, "sha256": digest(&token)});
        self.as_admin(&format!("PUT /v1/tokens/{name}"), body).await;
        token
    }

    /// Sends a request over the connection identified by `in_use`, and returns the status.
    async fn status_on(&self, in_use: &InUse, token: &str, line: &str) -> http::StatusCode {
        let from = ClientConnection { address: [127, 0, 0, 1].into(), kind: ConnectionKind::Tls };
        let mut request = request(token, line, Body::empty());
        request.extensions_mut().insert(from);
        request.extensions_mut().insert(in_use.clone());
        self.service.clone().oneshot(request).await.expect("infallible").status()
    }

    async fn succeeds(&self, token: &str, line: &str, body: &str) -> Value {
        let reply = self.call_as(token, line, body).await;
        assert!(reply.status.is_success(), "{line}: {}", reply.text());
        reply.json()
    }

    /// Returns a response whose body has not been read yet, to simulate a slow client.
    async fn unread(&self, token: &str, path: &str) -> Response<Body> {
        let request = request(token, &format!("GET {path}"), Body::empty());
        self.service.clone().oneshot(request).await.expect("infallible")
    }

    async fn used(&self, token: &str, quota: &str) -> Value {
        let whoami = self.succeeds(token, "GET /v1/whoami", "").await;
        let mut usage = whoami["usage"].as_array().expect("a list").iter();
        usage.find(|usage| usage["quota"] == quota).expect("it is listed")["used"].clone()
    }

    /// Registers instances of `a-big` with 10 KB each.
    async fn register_large(&self, token: &str, count: usize) {
        let record = json!({"ip": "10.0.0.1", "port": 80, "metadata": {"k": "v".repeat(10_000)}});
        for id in 0..count {
            let line = format!("PUT /v1/apps/a-big/instances/{id}");
            self.succeeds(token, &line, &record.to_string()).await;
        }
    }
}

fn request(token: &str, line: &str, body: Body) -> Request<Body> {
    let (method, path) = line.split_once(' ').expect("a method and a path");
    let request = Request::builder().method(method).uri(path);
    request.header("authorization", format!("Bearer {token}")).body(body).expect("a request")
}

/// Drives a call until it blocks, and returns whether it is still pending.
async fn is_waiting(call: &mut (impl Future + Unpin)) -> bool {
    for _ in 0..10 {
        if (&mut *call).now_or_never().is_some() {
            return false;
        }
        yield_now().await;
    }
    true
}

fn pending_body() -> Body {
    Body::from_stream(stream::pending::<Result<Bytes, Infallible>>())
}

#[track_caller]
fn assert_over(reply: &Reply, quota: &str) {
    assert_eq!(reply.problem(), (429, "rate-limited".into()), "{}", reply.text());
    assert!(reply.text().contains(&format!("its quota {quota}=")), "{}", reply.text());
}

#[tokio::test(start_paused = true)]
async fn a_token_at_its_object_quota_can_renew_and_remove_objects_but_not_add_any() {
    let server = secured();
    let a = server.team("a", json!({"objects": 3})).await;
    let b = server.team("b", json!({})).await;
    server.succeeds(&a, &format!("PUT {INSTANCE}"), "{}").await;
    let session = server.succeeds(&a, "POST /v1/sessions", "{}").await["session"].take();
    let on_session = json!({"session": session}).to_string();
    for (line, body) in [
        ("PUT /v1/apps/a-other", "{}"),
        ("PUT /v1/apps/a-pay/instances/two", "{}"),
        ("PUT /v1/apps/a-pay/instances/two/heartbeat", "{}"),
        ("PUT /v1/apps/a-pay/instances/two/override", r#"{"state":"draining"}"#),
        ("PUT /v1/apps/a-pay/documents/rules", "{}"),
        ("PUT /v1/shard-sets/a-set", r#"{"apps":["a-pay"],"workers":"a-pay"}"#),
        ("POST /v1/sessions", "{}"),
        ("POST /v1/locks/a-lock/acquire", on_session.as_str()),
    ] {
        assert_over(&server.call_as(&a, line, body).await, "objects");
    }
    server.succeeds(&b, "PUT /v1/apps/b-pay/instances/one", "{}").await;

    server.succeeds(&a, &format!("PUT {INSTANCE}/heartbeat"), "").await;
    server.succeeds(&a, &format!("PUT {INSTANCE}?takeover=true"), "{}").await;
    let item = |op, id| json!({"op": op, "app": "a-pay", "id": id});
    let items = [item("register", "two"), item("deregister", "one"), item("register", "three")];
    let batch = json!({"items": items}).to_string();
    let results = server.succeeds(&a, "POST /v1/instances:batch", &batch).await["results"].take();
    let codes: Vec<_> = (0..3).map(|at| results[at]["code"].as_str()).collect();
    assert_eq!(codes, [Some("rate-limited"), None, None]);
    assert_eq!(server.used(&a, "objects").await, 3);
}

#[tokio::test(start_paused = true)]
async fn a_token_at_its_byte_quota_can_only_shrink_objects() {
    let server = secured();
    let a = server.team("a", json!({"bytes": 20_000})).await;
    server.register_large(&a, 2).await;
    let patch = "PATCH /v1/apps/a-big/instances/0";
    assert_over(&server.call_as(&a, patch, r#"{"metadata":{"more":""}}"#).await, "bytes");
    assert_over(&server.call_as(&a, "PUT /v1/apps/a-big/ring", "{}").await, "bytes");
    server.succeeds(&a, patch, r#"{"metadata":{"k":"short"}}"#).await;
    server.succeeds(&a, patch, r#"{"metadata":{"more":""}}"#).await;
}

#[tokio::test(start_paused = true)]
async fn a_full_node_stores_no_more_even_without_tokens() {
    let limits = NodeLimits { state_bytes: 1, ..NodeLimits::default() };
    let server = Server::with(ApiOptions {
        accounts: Accounts::new(limits).into(),
        ..ApiOptions::default()
    });
    let put = format!("PUT {INSTANCE}");
    assert_eq!(server.call(&put, "{}").await.status, 201);
    let rejected = server.call("PUT /v1/apps/a-pay/instances/two", "{}").await;
    assert_eq!(rejected.status, 429);
    assert!(rejected.text().contains("--max-state-mib"), "{}", rejected.text());
    assert_eq!(server.call(&put, "{}").await.status, 200);
    assert_eq!(server.call(&format!("DELETE {INSTANCE}"), "").await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn a_token_at_its_watch_quota_does_not_affect_other_tokens() {
    let server = secured();
    let a = server.team("a", json!({"watches": 2})).await;
    let b = server.team("b", json!({})).await;
    let watch = "/v1/watch?app=a-pay";
    let open = [server.unread(&a, watch).await, server.unread(&a, watch).await];
    assert_eq!(server.used(&a, "watches").await, 2);
    assert_eq!(server.unread(&a, watch).await.status(), 429);
    let poll = "GET /v1/apps/a-pay/instances?index=2&wait=1ms";
    assert_over(&server.call_as(&a, poll, "").await, "watches");
    assert_eq!(server.unread(&b, "/v1/watch?app=b-pay").await.status(), 200);
    drop(open);
    assert_eq!(server.unread(&a, watch).await.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn an_idle_watch_of_many_apps_counts_as_several_watches_and_has_no_bytes_in_flight() {
    let server = secured();
    let a = server.team("a", json!({"watches": 3})).await;
    let apps: String = (0..200).map(|number| format!("app=a-{number}&")).collect();
    let watch = format!("/v1/watch?{apps}kind=instance");
    let _open = server.unread(&a, &watch).await;
    assert_eq!(server.used(&a, "bytes_in_flight").await, 0);
    assert_eq!(server.used(&a, "watches").await, 2);
    assert_eq!(server.unread(&a, &watch).await.status(), 429);
}

#[tokio::test(start_paused = true)]
async fn unfinished_bodies_do_not_keep_changes_from_watches() {
    let server = secured();
    let a = server.team("a", json!({"bytes_in_flight": 100_000})).await;
    let body = stream::iter([Ok(Bytes::from(vec![b' '; 200_000]))]).chain(stream::pending());
    let body = Body::from_stream::<stream::BoxStream<Result<_, Infallible>>>(body.boxed());
    let mut unfinished = server.send(request(&a, "POST /v1/instances:batch", body)).boxed_local();
    assert!(is_waiting(&mut unfinished).await);
    assert_over(&server.call_as(&a, "GET /v1/apps/a-pay", "").await, "bytes_in_flight");

    let mut plain = request(&a, "GET /v1/watch?app=a-pay&subscriber=p", Body::empty());
    plain.headers_mut().insert("accept", "application/x-ndjson".parse().expect("a header"));
    let names = request(&a, "POST /v1/subscribers/n/watch", r#"{"sequence":1}"#.into());
    let mut streams = [server.open(plain).await, server.open(names).await];
    streams[1].some(2).await;
    server.succeeds(&a, "PATCH /v1/subscribers/n/watch", r#"{"sequence":2,"add":["a-pay"]}"#).await;
    for stream in &mut streams {
        stream.some(2).await;
    }
    let large = json!({"payload": "QUFB".repeat(20_000)});
    server.as_admin(&format!("PUT {INSTANCE}"), large).await;
    for stream in &mut streams {
        let lines = stream.some(2).await;
        assert!(lines.contains(r#""id":"one""#), "{lines}");
    }
}

#[tokio::test(start_paused = true)]
async fn unfinished_bodies_block_neither_heartbeats_nor_health_nor_other_tokens() {
    let server = secured();
    let a = server.team("a", json!({"bytes_in_flight": 100_000})).await;
    let b = server.team("b", json!({})).await;
    server.succeeds(&a, &format!("PUT {INSTANCE}"), "{}").await;
    let begun = stream::iter([Ok::<_, Infallible>(Bytes::from(vec![b' '; 100_000]))]);
    let body = Body::from_stream(begun.chain(stream::pending()));
    let mut unfinished = server.send(request(&a, "POST /v1/instances:batch", body)).boxed_local();
    assert!(is_waiting(&mut unfinished).await);

    assert_over(&server.call_as(&a, "GET /v1/apps/a-pay", "").await, "bytes_in_flight");
    server.succeeds(&b, "PUT /v1/apps/b-pay/instances/one", "{}").await;
    server.succeeds(&a, &format!("PUT {INSTANCE}/heartbeat"), "{}").await;
    server.succeeds(&a, &format!("GET {INSTANCE}"), "").await;
    let poll = format!("GET {INSTANCE}?index=100&wait=1s");
    assert_over(&server.call_as(&a, &poll, "").await, "bytes_in_flight");
    server.succeeds(&a, &format!("PUT {INSTANCE}"), r#"{"health":{"status":"unhealthy"}}"#).await;
    server.succeeds(&a, &format!("PUT {INSTANCE}/health"), r#"{"status":"draining"}"#).await;
    server.succeeds(&a, "PUT /v1/subscribers/s", r#"{"revision":1}"#).await;
    server.succeeds(&a, &format!("DELETE {INSTANCE}"), "").await;
    drop(unfinished);
    assert_eq!(server.used(&a, "bytes_in_flight").await, 0);
}

#[tokio::test(start_paused = true)]
async fn responses_count_until_they_are_read_and_a_cached_list_counts_once() {
    let server = secured();
    let a = server.team("a", json!({"bytes_in_flight": 250_000})).await;
    server.register_large(&a, 10).await;
    let mut slow = Vec::new();
    for _ in 0..20 {
        slow.push(server.unread(&a, "/v1/apps/a-big/instances").await);
    }
    assert!(slow.iter().all(|response| response.status() == 200));
    let not_cached = "/v1/apps/a-big/instances?state=up";
    slow.push(server.unread(&a, not_cached).await);
    assert_over(&server.call_as(&a, &format!("GET {not_cached}"), "").await, "bytes_in_flight");
    drop(slow);
    assert_eq!(server.used(&a, "bytes_in_flight").await, 0);
}

#[tokio::test(start_paused = true)]
async fn small_responses_count_only_on_multiplexed_connections() {
    let server = secured();
    let a = server.team("a", json!({})).await;
    server.succeeds(&a, "PUT /v1/apps/a-pay", "{}").await;
    for (version, counts) in [(Version::HTTP_11, false), (Version::HTTP_2, true)] {
        let mut request = request(&a, "GET /v1/apps/a-pay", Body::empty());
        *request.version_mut() = version;
        let _unread = server.service.clone().oneshot(request).await;
        assert_eq!(server.used(&a, "bytes_in_flight").await != 0, counts, "{version:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_node_still_serves_small_requests_of_other_tokens_and_its_admin_socket() {
    let limits = NodeLimits { bytes_in_flight: 50_000, ..NodeLimits::default() };
    let authentication = Authentication::Required;
    let server = Server::with(ApiOptions {
        accounts: Accounts::new(limits).into(),
        authentication,
        ..ApiOptions::default()
    });
    let a = server.team("a", json!({"bytes_in_flight": 1_000_000})).await;
    let b = server.team("b", json!({})).await;
    server.register_large(&a, 10).await;
    let _slow = server.unread(&a, "/v1/apps/a-big/instances").await;
    let rejected = server.call_as(&a, "GET /v1/apps/a-big", "").await;
    assert_eq!(rejected.problem(), (503, "overloaded".into()));
    server.succeeds(&b, "PUT /v1/apps/b-pay/instances/one", "{}").await;
    server.as_admin("DELETE /v1/tokens/a", Value::Null).await;
}

#[tokio::test(start_paused = true)]
async fn a_response_larger_than_the_quota_is_rejected() {
    let server = secured();
    let a = server.team("a", json!({"bytes_in_flight": 50_000})).await;
    server.register_large(&a, 10).await;
    assert_over(&server.call_as(&a, "GET /v1/apps/a-big/instances", "").await, "bytes_in_flight");
    server.succeeds(&a, "GET /v1/apps/a-big/instances?limit=2", "").await;
}

#[tokio::test(start_paused = true)]
async fn small_requests_count_with_the_memory_that_they_will_take() {
    let server = secured();
    let a = server.team("a", json!({"bytes_in_flight": 100_000})).await;
    server.registry.responds_slowly.store(true, Ordering::Relaxed);
    let mut items = vec![json!(0); 999];
    items.push(json!({"op": "register", "app": "a-pay", "id": "one"}));
    let batch = Body::from(json!({"items": items}).to_string());
    let long_query = format!("GET /v1/events?{}", "app=a-pay&".repeat(1_000));
    let _held = server.registry.background_gate.lock().await;
    for (line, body) in [("POST /v1/instances:batch", batch), (&long_query, Body::empty())] {
        let mut running = server.send(request(&a, line, body)).boxed_local();
        assert!((&mut running).now_or_never().is_none());
        assert_over(&server.call_as(&a, "GET /v1/apps/a-pay", "").await, "bytes_in_flight");
    }
}

#[tokio::test(start_paused = true)]
async fn unread_rejections_on_http_2_lose_their_bodies_when_they_become_too_many() {
    let server = secured();
    let mut unread = Vec::new();
    for _ in 0..5_000 {
        let mut request = request("unknown", "GET /v1/apps", Body::empty());
        *request.version_mut() = Version::HTTP_2;
        unread.push(server.service.clone().oneshot(request).await.expect("infallible"));
    }
    let told = |at: usize| (unread[at].status().as_u16(), !unread[at].body().is_end_stream());
    assert_eq!([told(0), told(4_999)], [(401, true), (401, false)]);

    let a = server.team("a", json!({})).await;
    let mut request = request(&a, &format!("GET {INSTANCE}"), Body::empty());
    *request.version_mut() = Version::HTTP_2;
    assert_eq!(server.send(request).await.problem(), (404, "unknown-app".into()));
}

#[tokio::test(start_paused = true)]
async fn a_token_is_charged_for_the_names_and_workers_in_its_shard_sets() {
    let server = secured();
    let a = server.team("a", json!({})).await;
    let long = format!("PUT /v1/apps/a-pay/instances/{}", "x".repeat(1_000));
    server.succeeds(&a, &long, "{}").await;
    let before = server.used(&a, "bytes").await.as_u64().expect("a number");
    let set = r#"{"apps":["a-pay"],"workers":"a-pay"}"#;
    for number in 0..16 {
        server.succeeds(&a, &format!("PUT /v1/shard-sets/a-{number}"), set).await;
    }
    assert!(server.used(&a, "bytes").await.as_u64() > Some(before + 16 * 3_000));
}

#[tokio::test(start_paused = true)]
async fn a_token_at_its_shard_set_quota_does_not_affect_other_tokens() {
    let server = secured();
    let a = server.team("a", json!({"shard_sets": 1})).await;
    let b = server.team("b", json!({})).await;
    for (token, team) in [(&a, "a"), (&b, "b"), (&a, "a")] {
        server.succeeds(token, &format!("PUT /v1/apps/{team}-pay"), "{}").await;
        let set = json!({"apps": [format!("{team}-pay")], "workers": format!("{team}-pay")});
        server.succeeds(token, &format!("PUT /v1/shard-sets/{team}-1"), &set.to_string()).await;
    }
    let set = r#"{"apps":["a-pay"],"workers":"a-pay"}"#;
    assert_over(&server.call_as(&a, "PUT /v1/shard-sets/a-2", set).await, "shard_sets");
}

#[tokio::test(start_paused = true)]
async fn a_full_shard_set_stops_the_registrations_of_its_own_team_only() {
    let server = secured();
    let b = server.team("b", json!({})).await;
    let second = server.token("second", "secret", &["operate a-*"]).await;
    let a = token_string("a", "secret");
    let grants = ["operate a-*", "read b-*"];
    let token = json!({"grants": grants, "quotas": {"bytes": 1}, "sha256": digest(&a)});
    server.as_admin("PUT /v1/tokens/a", token).await;
    server.succeeds(&second, "PUT /v1/apps/a-workers", "{}").await;
    let set = r#"{"apps":["a-pay","b-pay"],"workers":"a-workers"}"#;
    server.succeeds(&second, &format!("PUT {INSTANCE}"), "{}").await;
    server.succeeds(&a, "PUT /v1/shard-sets/a-set", set).await;
    server.succeeds(&b, "PUT /v1/apps/b-pay/instances/one", "{}").await;
    for app in ["a-pay", "a-workers"] {
        let line = format!("PUT /v1/apps/{app}/instances/two");
        assert_over(&server.call_as(&second, &line, "{}").await, "bytes");
    }
    server.succeeds(&second, &format!("PUT {INSTANCE}"), "{}").await;
}

#[tokio::test(start_paused = true)]
async fn departed_ring_workers_count_against_the_quota_and_block_new_workers() {
    let server = secured();
    let a = server.team("a", json!({"bytes": 100_000})).await;
    let second = server.token("second", "secret", &["operate a-*"]).await;
    server.succeeds(&a, "PUT /v1/apps/a-own", "{}").await;
    server.as_admin("PUT /v1/apps/a-given", json!({})).await;
    for (app, joiner) in [("a-given", &a), ("a-own", &second)] {
        server.succeeds(&second, &format!("PUT /v1/apps/{app}/ring"), "{}").await;
        let batch = |op: &str| {
            let items =
                (0..100).map(|id| json!({"op": op, "app": app, "id": format!("{id:01000}")}));
            json!({"items": Vec::from_iter(items)}).to_string()
        };
        for op in ["register", "deregister"] {
            server.succeeds(&second, "POST /v1/instances:batch", &batch(op)).await;
        }
        let join = format!("PUT /v1/apps/{app}/instances/new");
        assert_over(&server.call_as(joiner, &join, "{}").await, "bytes");
        server.succeeds(&second, &format!("POST /v1/apps/{app}/ring/compact"), "").await;
        server.succeeds(joiner, &join, "{}").await;
    }
    assert_eq!(server.registry.version().catalog.verify(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_lookup_with_many_replicas_runs_in_the_background_and_has_a_limit() {
    let server = Server::new();
    for id in 0..16 {
        server.call(&format!("PUT /v1/apps/work/instances/{id:01000}"), "{}").await;
    }
    server.call("PUT /v1/apps/work/ring", r#"{"replicas":16}"#).await;
    for (keys, status, in_background) in [(16, 200, 0), (17, 200, 1), (1_000, 413, 2)] {
        let body = json!({"keys": vec![""; keys]}).to_string();
        assert_eq!(server.call("POST /v1/apps/work/ring/owners", &body).await.status, status);
        assert_eq!(server.registry.background_calls.lock().len(), in_background, "{keys} keys");
    }
}

#[tokio::test(start_paused = true)]
async fn queued_lists_pin_at_most_the_state_size_limit_in_old_versions() {
    let limits = NodeLimits { state_bytes: 150_000, ..NodeLimits::default() };
    let authentication = Authentication::Required;
    let server = Server::with(ApiOptions {
        accounts: Accounts::new(limits).into(),
        authentication,
        ..ApiOptions::default()
    });
    let a = server.team("a", json!({})).await;
    let busy = server.registry.background_gate.lock().await;
    let mut lists = Vec::new();
    let mut read = Vec::new();
    for _ in 0..3 {
        server.register_large(&a, 10).await;
        read.push(Arc::downgrade(&server.registry.version()));
        let mut list = server.call_as(&a, "GET /v1/health/service/a-big", "").boxed_local();
        assert!(is_waiting(&mut list).await);
        lists.push(list);
    }
    assert_eq!(read[0].strong_count(), 0);
    drop(busy);
    assert!(join_all(lists).await.iter().all(|list| list.status == 200));
}

#[tokio::test(start_paused = true)]
async fn a_stalled_watch_pins_no_lock_queue_and_is_charged_for_the_shards_it_pins() {
    let server = secured();
    let a = server.team("a", json!({})).await;
    let session = server.succeeds(&a, "POST /v1/sessions", "{}").await["session"].take();
    for owner in 0..100 {
        let owner = format!("{owner:01000}");
        let shared = json!({"session": session, "owner": owner, "mode": "shared"});
        server.succeeds(&a, "POST /v1/locks/a-lock/acquire", &shared.to_string()).await;
    }
    let item = |id| json!({"op": "register", "app": "a-big", "id": format!("{id:0500}")});
    let batch = json!({"items": Vec::from_iter((0..400).map(item))}).to_string();
    server.succeeds(&a, "POST /v1/instances:batch", &batch).await;
    server.succeeds(&a, &format!("PUT {INSTANCE}"), "{}").await;
    server
        .succeeds(&a, "PUT /v1/shard-sets/a-set", r#"{"apps":["a-big"],"workers":"a-pay"}"#)
        .await;
    server.registry.rebalance("a-set").await;
    let stalled = async |query: &str| {
        let response = server.unread(&a, &format!("/v1/watch?{query}")).await;
        let mut chunks = response.into_body().into_data_stream();
        for _ in 0..2 {
            chunks.next().await.expect("a chunk").expect("no error");
        }
        chunks
    };

    let version = server.registry.version();
    let lock = version.catalog.all_locks_after(None).next().expect("a lock");
    let last = version.catalog.lock(lock).and_then(|it| it.lock_requests().last()).expect("held");
    let before = Arc::strong_count(last);
    let _of_lock = stalled("lock=a-lock").await;
    assert_eq!(Arc::strong_count(last), before);
    let _of_shards = stalled("app=a-pay&kind=worker").await;
    assert!(server.used(&a, "bytes_in_flight").await.as_u64() > Some(150_000));
}

#[tokio::test(start_paused = true)]
async fn http_2_headers_and_consul_tags_count_against_the_quota_and_tags_are_limited() {
    let server = secured();
    let a = server.team("a", json!({"bytes_in_flight": 30_000})).await;
    let mut many_headers = request(&a, "POST /v1/sessions", pending_body());
    *many_headers.version_mut() = Version::HTTP_2;
    for _ in 0..400 {
        many_headers.headers_mut().append("a", HeaderValue::from_static(""));
    }
    let long_tag = format!("GET /v1/health/service/a-pay?tag={}", "t".repeat(30_000));
    let _busy = server.registry.background_gate.lock().await;
    for request in [many_headers, request(&a, &long_tag, Body::empty())] {
        let mut running = server.send(request).boxed_local();
        assert!(is_waiting(&mut running).await);
        assert_over(&server.call_as(&a, "GET /v1/apps/a-pay", "").await, "bytes_in_flight");
    }
    let many_tags = format!("GET /v1/health/service/a-pay?{}", "tag=t&".repeat(17));
    assert_eq!(server.call_as(&a, &many_tags, "").await.status, 400);
}

#[tokio::test(start_paused = true)]
async fn a_connection_counts_for_its_token_and_is_in_use_only_while_the_token_is_valid() {
    let server = secured();
    let a = server.team("a", json!({"connections": 1})).await;
    server.succeeds(&a, &format!("PUT {INSTANCE}"), "{}").await;
    let status = async |in_use: &InUse, line: &str| server.status_on(in_use, &a, line).await;
    let first = InUse::default();
    let second = InUse::default();
    let read = "GET /v1/apps/a-pay";
    assert_eq!(status(&first, read).await, 200);
    assert_eq!(status(&first, read).await, 200);
    assert_eq!(status(&second, read).await, 429);
    assert_eq!(status(&second, "GET /v1/watch?app=a-pay&subscriber=s").await, 429);
    let subscribers = server.as_admin("GET /v1/apps/a-pay/subscribers", Value::Null).await.json();
    assert_eq!(subscribers["subscribers"][0]["id"], "s", "a drain waits for the rejected watch");
    assert_eq!(status(&second, &format!("GET {INSTANCE}")).await, 200);
    assert_eq!(status(&second, &format!("PUT {INSTANCE}/heartbeat")).await, 200);
    assert_eq!((first.is_set(), second.is_set()), (true, false));
    server.as_admin("DELETE /v1/tokens/a", Value::Null).await;
    assert!(!first.is_set());
}

#[tokio::test(start_paused = true)]
async fn a_flood_exhausts_only_the_yield_budget_of_its_own_token() {
    let server = secured();
    let a = server.team("a", json!({})).await;
    let b = server.team("b", json!({})).await;
    let of_port = Arc::default();
    let [flood, own, other, new] = [(); 4].map(|()| InUse::new(Arc::clone(&of_port)));
    for (in_use, token) in [(&flood, &a), (&own, &a), (&other, &b)] {
        server.status_on(in_use, token, "GET /v1/apps").await;
    }
    (0..100).for_each(|_| flood.count_request());
    let is_served =
        |it: &InUse| it.drive_cooperatively(std::future::ready(())).now_or_never().is_some();
    assert_eq!([&own, &other, &new].map(is_served), [false, true, true]);
    own.drive_cooperatively(std::future::ready(())).await;
    assert!(is_served(&flood));
}

#[tokio::test(start_paused = true)]
async fn searches_are_serialized_per_token() {
    let server = secured();
    let a = server.team("a", json!({})).await;
    let b = server.team("b", json!({})).await;
    server.succeeds(&a, &format!("PUT {INSTANCE}"), "{}").await;
    server.succeeds(&b, "PUT /v1/apps/b-pay/instances/one", "{}").await;
    let search = "GET /v1/apps/a-pay/instances?q=one";
    let held = server.registry.background_gate.lock().await;
    let mut running = server.call_as(&a, search, "").boxed_local();
    assert!(is_waiting(&mut running).await);
    assert_over(&server.call_as(&a, search, "").await, "work_percent");
    assert_eq!(*server.registry.background_calls.lock(), [IfBusy::Reject]);
    drop(held);
    running.await;
    server.succeeds(&b, "GET /v1/apps/b-pay/instances?q=one", "").await;
}

#[tokio::test(start_paused = true)]
async fn large_writes_get_a_quarter_of_the_time_and_hold_up_no_other_write() {
    let server = secured();
    let a = server.team("a", json!({})).await;
    let b = server.team("b", json!({})).await;
    server.succeeds(&a, &format!("PUT {INSTANCE}"), "{}").await;
    server.succeeds(&b, "PUT /v1/apps/b-pay/instances/one", "{}").await;
    let seconds_for = async |token: &str, line: &str| {
        let began = Instant::now();
        server.succeeds(token, line, "{}").await;
        began.elapsed().as_secs()
    };
    let have_taken =
        |seconds| server.registry.apply_times.lock().insert("a", Duration::from_secs(seconds));
    let large = "PUT /v1/apps/a-pay/ring";
    assert_eq!(seconds_for(&a, large).await, 0);
    have_taken(1);
    assert_eq!(seconds_for(&a, large).await, 3);

    have_taken(5);
    assert_over(&server.call_as(&a, large, "{}").await, "work_percent");
    assert_eq!(seconds_for(&b, "PUT /v1/apps/b-pay/ring").await, 0);
    assert_eq!(seconds_for(&a, &format!("PUT {INSTANCE}")).await, 0);
}

#[tokio::test(start_paused = true)]
async fn records_in_flight_are_limited_per_token_and_removals_queue_behind_them() {
    let server = secured();
    let a = server.team("a", json!({})).await;
    let b = server.team("b", json!({})).await;
    server.succeeds(&a, &format!("PUT {INSTANCE}"), "{}").await;
    let session = server.succeeds(&a, "POST /v1/sessions", "{}").await["session"].take();
    let acquire = async |owner: &str| {
        let body = json!({"session": session, "owner": owner, "wait": "1m"}).to_string();
        server.succeeds(&a, "POST /v1/locks/a-lock/acquire", &body).await
    };
    acquire("holder").await;
    let mut waiter = acquire("waiter").boxed_local();
    assert!(is_waiting(&mut waiter).await);
    let item = |id: u32| json!({"op": "register", "app": "a-many", "id": id.to_string()});
    let batch = json!({"items": Vec::from_iter((0..512).map(item))}).to_string();
    let mut in_flight = Vec::new();
    for _ in 0..8 {
        server.registry.delays_next_write.store(true, Ordering::Relaxed);
        let mut write = server.succeeds(&a, "POST /v1/instances:batch", &batch).boxed_local();
        assert!(is_waiting(&mut write).await);
        in_flight.push(write);
    }
    drop(waiter);
    sleep(Duration::from_secs(10)).await;
    let line = format!("DELETE {INSTANCE}");
    let mut own = server.succeeds(&a, &line, "").boxed_local();
    assert!(is_waiting(&mut own).await);
    let mut other = server.succeeds(&b, "PUT /v1/apps/b-pay/instances/one", "{}").boxed_local();
    assert!(!is_waiting(&mut other).await);
    let waiting = async || server.succeeds(&a, "GET /v1/locks/a-lock", "").await["waiting"].take();
    assert_eq!(waiting().await, 1);
    join_all(in_flight.into_iter().chain([own])).await;
    yield_now().await;
    assert_eq!(waiting().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_large_write_whose_client_has_gone_delays_the_next_one() {
    let server = secured();
    let a = server.team("a", json!({})).await;
    server.succeeds(&a, &format!("PUT {INSTANCE}"), "{}").await;
    let write = || server.succeeds(&a, "PUT /v1/apps/a-pay/ring", "{}").boxed_local();
    server.registry.delays_next_write.store(true, Ordering::Relaxed);
    assert!(is_waiting(&mut write()).await);
    let began = Instant::now();
    write().await;
    assert_eq!(began.elapsed().as_secs(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_search_stops_waiting_once_it_would_pin_a_whole_old_state() {
    let limits = NodeLimits { state_bytes: 150_000, ..NodeLimits::default() };
    let authentication = Authentication::Required;
    let server = Server::with(ApiOptions {
        accounts: Accounts::new(limits).into(),
        authentication,
        ..ApiOptions::default()
    });
    let a = server.team("a", json!({})).await;
    server.register_large(&a, 10).await;
    let _busy = server.registry.background_gate.lock().await;
    let search = || server.call_as(&a, "GET /v1/apps/a-big/instances?q=1", "").boxed_local();
    let mut running = search();
    let mut waiting = search();
    assert!(is_waiting(&mut running).await && is_waiting(&mut waiting).await);
    server.register_large(&a, 10).await;
    server.register_large(&a, 10).await;
    assert_eq!(waiting.await.problem(), (503, "overloaded".into()));
}

#[tokio::test(start_paused = true)]
async fn filters_run_only_in_the_background() {
    let server = Server::new();
    server.call(&format!("PUT {INSTANCE}"), "{}").await;
    let filter = "filter=weight==2";
    let mut watch = server.lines(&format!("/v1/watch?from=1&{filter}")).await;
    let poll = format!("/v1/apps/a-pay/instances?index=1&{filter}");
    let mut poll = server.get(&poll).boxed_local();
    assert!(is_waiting(&mut poll).await);
    server.call(&format!("PATCH {INSTANCE}"), r#"{"weight":2}"#).await;
    server.registry.background_calls.lock().clear();
    watch.line().await;
    poll.await;
    // The watch and the long poll each evaluate the change, and then the list is filtered.
    let calls = server.registry.background_calls.lock().clone();
    assert_eq!(calls, [IfBusy::Wait, IfBusy::Wait, IfBusy::Reject]);
}

#[tokio::test(start_paused = true)]
async fn the_cursors_of_one_token_do_not_evict_the_cursors_of_another() {
    let server = secured();
    let a = server.team("a", json!({})).await;
    let b = server.team("b", json!({})).await;
    for (token, team) in [(&a, "a"), (&b, "b")] {
        for id in 0..2 {
            server.succeeds(token, &format!("PUT /v1/apps/{team}-x/instances/{id}"), "{}").await;
        }
    }
    let list = "GET /v1/apps/b-x/instances?limit=1";
    let cursor = server.succeeds(&b, list, "").await["next_cursor"].take();
    for _ in 0..300 {
        server.unread(&a, "/v1/apps/a-x/instances?limit=1").await;
    }
    server.succeeds(&b, &format!("{list}&cursor={}", cursor.as_str().expect("a string")), "").await;
}

#[tokio::test(start_paused = true)]
async fn cursors_pin_at_most_the_state_size_limit_in_old_versions() {
    let limits = NodeLimits { state_bytes: 150_000, ..NodeLimits::default() };
    let authentication = Authentication::Required;
    let server = Server::with(ApiOptions {
        accounts: Accounts::new(limits).into(),
        authentication,
        ..ApiOptions::default()
    });
    let a = server.team("a", json!({})).await;
    let list = "GET /v1/apps/a-big/instances?limit=1";
    let mut next_pages = Vec::new();
    for _ in 0..3 {
        server.register_large(&a, 10).await;
        let cursor = server.succeeds(&a, list, "").await["next_cursor"].take();
        next_pages.push(format!("{list}&cursor={}", cursor.as_str().expect("a string")));
    }
    for (line, status) in next_pages.iter().zip([410, 200, 200]) {
        assert_eq!(server.call_as(&a, line, "").await.status, status);
    }
}

#[tokio::test(start_paused = true)]
async fn sessions_end_with_their_token_but_outlast_its_rotation() {
    let server = secured();
    let a = server.team("a", json!({})).await;
    let session = server.succeeds(&a, "POST /v1/sessions", "{}").await["session"].take();
    let on_session = json!({"session": session}).to_string();
    server.succeeds(&a, "POST /v1/locks/a-lock/acquire", &on_session).await;
    server.succeeds(&a, &format!("PUT {INSTANCE}"), "{}").await;
    let sessions = || server.registry.version().catalog.session_count();
    server.token("a", "rotated", &["operate a-*"]).await;
    assert_eq!(sessions(), 2);
    server.as_admin("DELETE /v1/tokens/a", Value::Null).await;
    assert_eq!(sessions(), 0);
    let events = server.as_admin("GET /v1/events?kind=lock", Value::Null).await.json();
    assert_eq!(events["events"][0]["reason"], "revoked");
    assert_eq!(events["events"][0]["detail"], "token a was revoked");
}

#[tokio::test(start_paused = true)]
async fn the_history_names_the_creator_of_a_shard_set_even_if_the_client_disconnected() {
    let server = secured();
    let a = server.team("a", json!({})).await;
    server.succeeds(&a, &format!("PUT {INSTANCE}"), "{}").await;
    server.registry.responds_slowly.store(true, Ordering::Relaxed);
    let set = r#"{"apps":["a-pay"],"workers":"a-pay"}"#;
    let mut write = server.call_as(&a, "PUT /v1/shard-sets/a-set", set).boxed_local();
    // The write yields once after its cost is estimated, and once before its response.
    assert!((0..2).all(|_| (&mut write).now_or_never().is_none()));
    drop(write);
    let events = server.as_admin("GET /v1/events?kind=audit", Value::Null).await.json();
    let [id, detail, by] = ["id", "detail", "by"].map(|field| &events["events"][0][field]);
    assert_eq!(json!([id, detail, by]), json!(["a-set", "set this shard set", "a"]));
    assert_eq!(server.call_as(&a, "GET /v1/events?kind=audit&app=a-pay", "").await.status, 403);
}

#[tokio::test(start_paused = true)]
async fn a_token_at_its_quotas_can_shrink_a_shard_set_and_drain_an_instance() {
    let server = secured();
    server.registry.upgrade().await;
    let a = server.team("a", json!({})).await;
    let set = |count: u32| json!({"shards": count, "workers": "a-pay"}).to_string();
    server.succeeds(&a, &format!("PUT {INSTANCE}"), "{}").await;
    server.succeeds(&a, "PUT /v1/shard-sets/a-jobs", &set(400)).await;
    let full = json!({"grants": ["operate a-*"], "quotas": {"bytes": 1_000, "objects": 3}});
    server.as_admin("PUT /v1/tokens/a", full).await;

    assert_over(&server.call_as(&a, "PUT /v1/shard-sets/a-jobs", &set(401)).await, "bytes");
    let before = server.used(&a, "bytes").await.as_u64();
    server.succeeds(&a, "PUT /v1/shard-sets/a-jobs", &set(10)).await;
    assert!(server.used(&a, "bytes").await.as_u64() < before);
    let drain = format!("PUT {INSTANCE}/override?force=true");
    server.succeeds(&a, &drain, r#"{"state":"draining"}"#).await;
    assert_over(&server.call_as(&a, &drain, r#"{"state":"maintenance"}"#).await, "objects");
}
