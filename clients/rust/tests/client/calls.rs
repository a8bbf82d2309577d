//! Failover and retries of calls, and their errors.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use roster_client::{
    Call, Client, Code, Error, Incarnation, LockMode, Options, Outcome, Registration, Revision,
    WatchRequest,
};
use serde_json::json;
use simulator::network::{Impairment, address, impair};
use simulator::{apply, simulated};
use tokio::io::{AsyncReadExt, ReadBuf};
use tokio::sync::Notify;

use scripted_node::{
    Action, HungServer, Scripted, client, endpoints, fast_options, listen, problem, unused_address,
    within,
};

fn done() -> Action {
    Action::ApiResponse(200, json!({}))
}

fn put() -> Call {
    Call::put("/v1/apps/pay".into()).json(&json!({"kind": 1})).expect("JSON")
}

#[apply(simulated)]
async fn a_put_of_unknown_outcome_is_sent_to_the_next_node() {
    let first = Scripted::start([Action::Broken]).await;
    let second = Scripted::start([problem(504, "timeout", "unknown")]).await;
    let third = Scripted::start([done()]).await;
    client(&[&first, &second, &third]).send(put()).await.expect("the third takes it");
    for node in [first, second, third] {
        assert_eq!(node.lines(), ["PUT /v1/apps/pay"]);
        assert_eq!(node.received()[0].body, r#"{"kind":1}"#);
    }
}

#[apply(simulated)]
async fn a_lock_request_leaves_a_host_that_ignores_connection_attempts() {
    let dead = address(9, 7400);
    let _cut = impair(Impairment::Cut, |_, to| to == 9);
    let acquired = json!({"name": "db", "fencing_token": 5, "mode": "exclusive", "revision": 5});
    let node = Scripted::start([Action::ApiResponse(200, acquired)]).await;
    let client = Client::with(
        &format!("{dead},{}", node.address),
        Options { shuffle_endpoints: false, ..Options::default() },
    )
    .expect("a client");
    let wait = Duration::from_secs(600);
    let acquiring = client.acquire_lock("db", "4", "", LockMode::Exclusive, wait);
    within("the other node", acquiring).await.expect("acquired");
}

#[apply(simulated)]
async fn a_call_that_is_not_idempotent_is_not_retried_after_an_unknown_outcome() {
    let takeover = Registration { takeover: true, ..Registration::default() };
    for case in ["if-match", "if-none-match", "post", "takeover"] {
        let first = Scripted::start([Action::Broken]).await;
        let second = Scripted::start([done()]).await;
        let client = client(&[&first, &second]);
        let result = match case {
            "if-match" => client.send(put().if_unchanged_since(Revision(7))).await.map(drop),
            "if-none-match" => client.send(put().if_absent()).await.map(drop),
            "post" => client.send(Call::post("/v1/sessions".into())).await.map(drop),
            _ => client.register("pay", "a", &takeover).await.map(drop),
        };
        assert_eq!(result.expect_err(case).outcome(), Outcome::Unknown, "{case}");
        assert_eq!(first.lines().len(), 1, "{case}");
        assert!(second.lines().is_empty(), "{case}");
    }
}

#[apply(simulated)]
async fn any_call_is_retried_if_it_has_not_taken_effect() {
    let first = Scripted::start([problem(503, "no-leader", "none")]).await;
    let second = Scripted::start([done()]).await;
    let list = format!("{},{}", unused_address(), endpoints(&[&first, &second]));
    let client = Client::with(&list, fast_options()).expect("a client");
    client.send(put().if_unchanged_since(Revision(7))).await.expect("the last takes it");
    assert_eq!(second.received()[0].headers["if-match"], "\"r7\"");
}

#[apply(simulated)]
async fn a_post_with_an_idempotency_key_is_retried_with_the_same_key() {
    let first = Scripted::start([Action::Broken]).await;
    let second = Scripted::start([done()]).await;
    let call = Call::post("/v1/sessions".into()).idempotency_key("k-1").expect("a key");
    client(&[&first, &second]).send(call).await.expect("the second takes it");
    for node in [first, second] {
        assert_eq!(node.received()[0].headers["idempotency-key"], "k-1");
    }
}

#[apply(simulated)]
async fn a_rejection_after_an_attempt_of_unknown_outcome_has_an_unknown_outcome() {
    let first = Scripted::start([Action::Broken]).await;
    let second = Scripted::start([problem(409, "app-not-empty", "none")]).await;
    let error = client(&[&first, &second]).send(put()).await.expect_err("a rejection");
    assert_eq!((error.code(), error.outcome()), (Some(&Code::AppNotEmpty), Outcome::Unknown));
}

#[apply(simulated)]
async fn a_deregistration_succeeds_if_an_earlier_attempt_may_have_done_it() {
    let first = Scripted::start([Action::Broken]).await;
    let second = Scripted::start([problem(404, "unknown-instance", "none")]).await;
    let client_of_both = client(&[&first, &second]);
    client_of_both.deregister("pay", "a/b", Some(Incarnation(7))).await.expect("deregistered");
    assert_eq!(second.lines(), ["DELETE /v1/apps/pay/instances/a%2Fb?incarnation=7"]);

    let node = Scripted::start([problem(404, "unknown-instance", "none")]).await;
    let error = client(&[&node]).deregister("pay", "a", None).await.expect_err("it never was");
    assert_eq!((error.code(), error.outcome()), (Some(&Code::UnknownInstance), Outcome::Nothing));
}

#[apply(simulated)]
async fn a_call_fails_over_from_a_node_that_does_not_respond_in_time() {
    let first = Scripted::start([Action::Silence]).await;
    let second = Scripted::start([done(), done()]).await;
    let options = Options { call_timeout: Duration::from_secs(1), ..fast_options() };
    let client = Client::with(&endpoints(&[&first, &second]), options).expect("a client");
    client.send(put()).await.expect("the second takes it");
    client.send(put()).await.expect("and is preferred from now on");
    assert_eq!((first.lines().len(), second.lines().len()), (1, 2));
}

#[apply(simulated)]
async fn a_hanging_node_leaves_time_for_the_others() {
    let hung = HungServer::start().await;
    let second = Scripted::start([problem(503, "no-leader", "none")]).await;
    let third = Scripted::start([done()]).await;
    let no_retries = Options { retry_timeout: Duration::ZERO, ..fast_options() };
    let client = Client::with(&hung.before(&[&second, &third]), no_retries).expect("a client");
    within("a response", client.send(put())).await.expect("the third takes it");
    assert_eq!((second.lines().len(), third.lines().len()), (1, 1));
}

#[apply(simulated)]
async fn after_a_failure_that_cannot_be_retried_the_next_call_asks_another_node() {
    let hung = HungServer::start().await;
    let second = Scripted::start([done()]).await;
    let options = Options { call_timeout: Duration::from_secs(1), ..fast_options() };
    let client = Client::with(&hung.before(&[&second]), options).expect("a client");
    let error = client.send(put().if_absent()).await.expect_err("the outcome is unknown");
    assert_eq!(error.outcome(), Outcome::Unknown);
    client.send(put().if_absent()).await.expect("the second takes it");
}

#[apply(simulated)]
async fn without_a_response_a_write_has_an_unknown_outcome_and_a_read_has_no_effect() {
    let hung = HungServer::start().await;
    let rejections = [problem(503, "no-leader", "none"), problem(503, "no-leader", "none")];
    let second = Scripted::start(rejections).await;
    let list = hung.before(&[&second]);
    let error = async |call| {
        let call_timeout = Duration::from_millis(200);
        let no_retries = Options { call_timeout, retry_timeout: Duration::ZERO, ..fast_options() };
        let client = Client::with(&list, no_retries).expect("a client");
        client.send(call).await.expect_err("one hangs, and the other knows no leader")
    };
    let wrote = error(put()).await;
    let read = error(Call::get("/v1/apps".into())).await;
    assert_eq!((wrote.outcome(), read.outcome()), (Outcome::Unknown, Outcome::Nothing));
    let note = "(it may have taken effect)";
    assert!(wrote.to_string().contains(note), "{wrote}");
    assert!(!read.to_string().contains(note), "{read}");
}

#[apply(simulated)]
async fn when_every_node_fails_a_rejection_is_reported_before_unreachable_nodes() {
    let node = Scripted::start([]).await;
    let first = unused_address();
    let last = unused_address();
    let list = format!("{first},{},{last}", node.address);
    let no_retries = Options { retry_timeout: Duration::ZERO, ..fast_options() };
    let client = Client::with(&list, no_retries).expect("a client");
    let error = client.send(Call::get("/v1/apps".into())).await.expect_err("no node serves");
    assert_eq!((error.code(), error.is_retryable()), (Some(&Code::NotReady), true));
    let expected = format!(
        "not-ready: {}: said not-ready; not reached: {first}, {last} (connection refused or \
         closed)",
        node.address
    );
    assert_eq!(error.to_string(), expected);
    let watched = client.watch(WatchRequest::default()).next().await.expect_err("nor a watch");
    assert_eq!(watched.to_string(), expected);
}

/// Starts a node that behaves as if it died during a request: it closes connections without a
/// response. If `reads` is false, it leaves the request unread, so the client gets a TCP reset.
fn dying_node(reads: bool) -> SocketAddr {
    let (listener, address) = listen();
    tokio::spawn(async move {
        while let Ok((mut connection, _)) = listener.accept().await {
            let arrives = poll_fn(|cx| connection.poll_peek(cx, &mut ReadBuf::new(&mut [0])));
            arrives.await.expect("a request");
            if reads {
                let length = connection.read(&mut [0; 4096]).await.expect("a request");
                assert!(length > 0, "the connection was closed");
            }
        }
    });
    address
}

#[apply(simulated)]
async fn a_dead_node_is_not_reached_whether_it_refuses_or_closes_connections() {
    let node = Scripted::start([]).await;
    let dead = [unused_address(), dying_node(false), dying_node(true)];
    let dead = dead.map(|address| address.to_string());
    let list = format!("{},{}", dead.join(","), node.address);
    let no_retries = Options { retry_timeout: Duration::ZERO, ..fast_options() };
    let client = Client::with(&list, no_retries).expect("a client");
    let error = client.send(Call::get("/v1/apps".into())).await.expect_err("no node serves");
    let expected = format!(
        "not-ready: {}: said not-ready; not reached: {} (connection refused or closed)",
        node.address,
        dead.join(", ")
    );
    assert_eq!(error.to_string(), expected);
}

#[apply(simulated)]
async fn a_node_that_is_not_reached_costs_no_connection_to_another() {
    let script = [problem(503, "no-leader", "none"), Action::ApiResponse(200, json!({}))];
    let node = Scripted::start(script).await;
    let list = format!("{},{}", node.address, unused_address());
    let client = Client::with(&list, fast_options()).expect("a client");
    client.send(Call::get("/v1/apps".into())).await.expect("the second round succeeds");
    let received = node.received();
    assert_eq!(received[0].from, received[1].from);
}

#[apply(simulated)]
async fn the_client_for_a_single_node_does_not_reuse_an_open_connection() {
    let node = Scripted::start([(); 2].map(|()| Action::ApiResponse(200, json!({})))).await;
    let client = Client::with(&node.address.to_string(), fast_options()).expect("a client");
    client.send(Call::get("/v1/apps".into())).await.expect("a response");
    let single = client.each_node(Duration::from_secs(1)).expect("clients").remove(0).client;
    single.send(Call::get("/v1/apps".into())).await.expect("a response");
    let received = node.received();
    assert_ne!(received[0].from, received[1].from);
}

/// A node without a leader reports that only after its own timeout, which is longer than the
/// client's failover timeout.
#[apply(simulated)]
async fn the_only_node_that_is_left_gets_the_time_to_say_why_it_fails() {
    // With the shorter timeout, the call's deadline passes before the other nodes have been tried.
    for retry_timeout in [Options::default().retry_timeout, Duration::from_secs(1)] {
        let timed_out = Arc::new(Notify::new());
        let rejection =
            Action::After(timed_out.clone(), Box::new(problem(503, "no-leader", "none")));
        let node = Scripted::start([Action::Silence, rejection]).await;
        let list = format!("{},{},{}", node.address, unused_address(), unused_address());
        let options = Options { retry_timeout, shuffle_endpoints: false, ..Options::default() };
        let client = Client::with(&list, options).expect("a client");
        let (sent, ()) = tokio::join!(client.send(put()), async {
            tokio::time::sleep(Duration::from_secs(8)).await;
            timed_out.notify_one();
        });
        assert_eq!(
            sent.expect_err("there is no leader").code(),
            Some(&Code::NoLeader),
            "{retry_timeout:?}"
        );
    }
}

#[apply(simulated)]
async fn a_final_rejection_does_not_mention_unreachable_nodes() {
    let node = Scripted::start([problem(404, "unknown-app", "none")]).await;
    let list = format!("{},{},{}", unused_address(), unused_address(), node.address);
    let client = Client::with(&list, fast_options()).expect("a client");
    let error = client.send(Call::get("/v1/apps/pay".into())).await.expect_err("there is none");
    assert_eq!(error.to_string(), "unknown-app: said unknown-app");
}

#[apply(simulated)]
async fn a_response_from_another_application_is_reported_as_such() {
    let moved = Response::builder().status(302).header("location", "http://127.0.0.1:1/");
    let node = Scripted::start([Action::Raw(moved.body(Body::empty()).expect("a response"))]).await;
    let options = Options { retry_timeout: Duration::ZERO, ..fast_options() };
    let client = Client::with(&endpoints(&[&node]), options).expect("a client");
    let error = client.send(Call::get("/v1/apps".into())).await.expect_err("a redirection");
    assert!(matches!(error, Error::NotRoster { .. }), "{error}");

    let node = Scripted::start([done()]).await;
    let result = scripted_node::client(&[&node]).register("a", "b", &Registration::default()).await;
    let error = result.expect_err("a response of another shape");
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
}
