//! Name watches, whose set of names changes while they are open.

use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use futures::poll;
use http::Request;
use serde_json::{Value, json};
use tokio::task::yield_now;
use tokio::time::Instant;
use tokio::time::sleep;

use crate::access::{digest, secured};
use crate::support::{Server, Stream};

const WATCH: &str = "/v1/subscribers/s/watch";

pub async fn open(server: &Server, token: &str, body: Value) -> Stream {
    let request = Request::post(WATCH).header("content-type", "application/json");
    let request = request.header("authorization", format!("Bearer {token}"));
    let stream = server.open(request.body(Body::from(body.to_string())).expect("a request")).await;
    assert_eq!(stream.status, 200);
    stream
}

async fn change(server: &Server, body: Value) -> u16 {
    server.call(&format!("PATCH {WATCH}"), &body.to_string()).await.status.as_u16()
}

async fn register(server: &Server, app: &str, id: &str) {
    server.as_admin(&format!("PUT /v1/apps/{app}/instances/{id}"), json!({})).await;
}

/// Reads up to the end of the next initial state. Returns the instances that were sent, with `|` at
/// the beginning of the state, and the last line.
async fn until_loaded(stream: &mut Stream) -> (String, Value) {
    let mut seen = Vec::new();
    loop {
        let line: Value =
            serde_json::from_str(&stream.line().await.expect("a line")).expect("JSON");
        let text = |field: &str| line[field].as_str().unwrap_or_default();
        match text("event") {
            "initial-state-begin" => seen.push("|".to_owned()),
            "initial-state-end" => return (seen.join(" "), line),
            _ if text("kind") == "instance" => seen.push(format!("{}/{}", text("app"), text("id"))),
            _ => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn added_names_get_their_state_after_the_earlier_changes_and_then_their_own_changes() {
    let server = Server::new();
    register(&server, "pay", "a").await;
    let mut stream = open(&server, "", json!({"sequence": 1, "add": ["pay", "orders"]})).await;
    assert_eq!(until_loaded(&mut stream).await.0, "| pay/a");

    assert_eq!(change(&server, json!({"sequence": 2, "add": ["CART"]})).await, 200);
    for (app, id) in [("cart", "a"), ("Orders", "a"), ("other", "a")] {
        register(&server, app, id).await;
    }
    let (seen, end) = until_loaded(&mut stream).await;
    assert_eq!((seen.as_str(), &end["names"]["sequence"]), ("Orders/a | cart/a", &json!(2)));

    assert_eq!(change(&server, json!({"sequence": 3, "remove": ["pay"]})).await, 200);
    until_loaded(&mut stream).await;
    register(&server, "pay", "b").await;
    register(&server, "cart", "b").await;
    change(&server, json!({"sequence": 4})).await;
    assert_eq!(until_loaded(&mut stream).await.0, "cart/b |");
}

#[tokio::test(start_paused = true)]
async fn a_change_needs_an_open_watch_and_the_next_number_and_may_be_retried() {
    let server = Server::new();
    assert_eq!(change(&server, json!({"sequence": 1})).await, 404);
    let mut stream = open(&server, "", json!({"sequence": 5})).await;
    until_loaded(&mut stream).await;
    for (sequence, status) in [(7, 404), (6, 200), (6, 200), (5, 404)] {
        assert_eq!(change(&server, json!({"sequence": sequence})).await, status, "{sequence}");
    }
    assert_eq!(until_loaded(&mut stream).await.1["names"]["sequence"], 6);
    let too_many = Vec::from_iter((0..12_001).map(|number| number.to_string()));
    assert_eq!(change(&server, json!({"sequence": 7, "add": too_many})).await, 400);
    drop(stream);
    assert_eq!(change(&server, json!({"sequence": 7})).await, 404);
}

#[tokio::test(start_paused = true)]
async fn a_change_beyond_the_limit_or_the_quota_adds_no_names_and_the_watch_goes_on() {
    let names = |range: std::ops::Range<u32>| Vec::from_iter(range.map(|it| it.to_string()));
    for (quota, more, why) in [(2, 200..400, "quota watches=2"), (999, 200..12_001, "12000")] {
        let server = secured();
        let token = server.token("host", "secret", &["read *"]).await;
        let body =
            json!({"grants": ["read *"], "quotas": {"watches": quota}, "sha256": digest(&token)});
        server.as_admin("PUT /v1/tokens/host", body).await;
        let mut stream = open(&server, &token, json!({"sequence": 1, "add": names(0..200)})).await;
        until_loaded(&mut stream).await;
        let mut change = async |body: Value| {
            server.call_as(&token, &format!("PATCH {WATCH}"), &body.to_string()).await;
            let (seen, end) = until_loaded(&mut stream).await;
            (seen, end["names"]["rejected"].as_str().map(String::from))
        };

        register(&server, "200", "a").await;
        let (seen, rejected) = change(json!({"sequence": 2, "add": names(more)})).await;
        assert!(
            seen == "|" && rejected.as_ref().is_some_and(|it| it.contains(why)),
            "{rejected:?}"
        );
        register(&server, "0", "a").await;
        register(&server, "200", "b").await;
        let fitting = change(json!({"sequence": 3, "add": ["200"]})).await;
        assert_eq!(fitting, ("0/a | 200/a 200/b".into(), None));
    }
}

#[tokio::test(start_paused = true)]
async fn a_name_finds_its_app_in_any_case_whatever_other_apps_exist() {
    let server = secured();
    register(&server, "PaymentService", "a").await;
    for similar in ["PAYM", "PAYm", "PAyM", "PAym"] {
        for end in ["ENT-other", "ENt-other", "Ent-other"] {
            register(&server, &format!("{similar}{end}"), "a").await;
        }
    }
    let token = server.token("host", "secret", &["read Payment*", "read NewApp"]).await;
    let body = json!({"sequence": 1, "add": ["PaymentService", "newapp", "pay"]});
    let (seen, end) = until_loaded(&mut open(&server, &token, body).await).await;
    assert_eq!((seen.as_str(), &end["names"]["denied"]), ("| PaymentService/a", &json!(["pay"])));
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_unless_the_grants_have_changed() {
    let server = secured();
    register(&server, "pay", "a").await;
    register(&server, "cart", "a").await;
    let token = server.token("host", "secret", &["read pay"]).await;
    let mut first = open(&server, &token, json!({"sequence": 1, "add": ["pay", "cart"]})).await;
    let (seen, end) = until_loaded(&mut first).await;
    assert_eq!((seen.as_str(), &end["names"]["denied"]), ("| pay/a", &json!(["cart"])));

    register(&server, "pay", "b").await;
    register(&server, "cart", "b").await;
    let fingerprint = &end["names"]["fingerprint"];
    let resume =
        json!({"from": end["revision"], "fingerprint": fingerprint, "names": ["pay", "cart"]});
    let body = json!({"sequence": 2, "resume": resume});
    let (seen, resumed) = until_loaded(&mut open(&server, &token, body.clone()).await).await;
    assert_eq!((seen.as_str(), &resumed["names"]["reloaded"]), ("pay/b |", &json!(false)));

    server.token("host", "secret", &["read cart"]).await;
    assert!(first.rest().await.contains(r#""event":"forbidden""#));
    let (seen, reloaded) = until_loaded(&mut open(&server, &token, body).await).await;
    assert_eq!((seen.as_str(), &reloaded["names"]["reloaded"]), ("| cart/a cart/b", &json!(true)));
}

#[tokio::test(start_paused = true)]
async fn a_name_makes_its_watch_a_subscriber_of_the_apps_that_it_matches() {
    let server = Server::new();
    let mut stream = open(&server, "", json!({"sequence": 1, "add": ["none"]})).await;
    until_loaded(&mut stream).await;
    change(&server, json!({"sequence": 2, "add": ["pay"]})).await;
    until_loaded(&mut stream).await;
    register(&server, "PAY", "a").await;
    sleep(Duration::from_secs(5)).await;
    let drain =
        server.call("PUT /v1/apps/PAY/instances/a/override?wait=1s", r#"{"state":"draining"}"#);
    assert_eq!(drain.await.json()["drain"]["lagging"][0]["id"], "s");
    let graph = server.get("/v1/dependencies").await.json();
    assert_eq!(graph["dependencies"], json!([{"from": null, "to": "PAY", "subscribers": 1}]));
}

#[tokio::test(start_paused = true)]
async fn a_late_acknowledgement_does_not_overwrite_a_newer_one() {
    let server = Server::new();
    register(&server, "pay", "a").await;
    let _stream = open(&server, "", json!({"sequence": 1, "add": ["pay"]})).await;
    for (sequence, id, listed) in [(2, "new", "new"), (1, "late", "new"), (3, "next", "next")] {
        let caller = json!({"watched_app": "pay", "id": id, "protocol": "xds", "connected": true, "stalled": false});
        let ack = json!({"revision": 1, "sequence": sequence, "callers": [caller]});
        server.call("PUT /v1/subscribers/s", &ack.to_string()).await;
        let subscribers = server.get("/v1/apps/pay/subscribers").await.json();
        assert_eq!(subscribers["subscribers"][0]["id"], listed);
    }
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_is_far_behind_makes_the_node_scan_no_history() {
    let server = secured();
    let token = server.token("host", "secret", &["join *"]).await;
    register(&server, "pay", "a").await;
    let opened = server.call_as(&token, "POST /v1/sessions", "{}").await.json();
    let mut first = open(&server, &token, json!({"sequence": 1, "add": ["pay"]})).await;
    let (_, end) = until_loaded(&mut first).await;
    let (from, fingerprint) = (&end["revision"], &end["names"]["fingerprint"]);
    let is_reloaded = async |names: Vec<String>| {
        let resume = json!({"from": from, "fingerprint": fingerprint, "names": names});
        let mut watch = open(&server, &token, json!({"sequence": 2, "resume": resume})).await;
        until_loaded(&mut watch).await.1["names"]["reloaded"] == true
    };
    let names = |count| Vec::from_iter((0..count).map(|it| format!("app-{it}")));
    for _ in 0..1_001 {
        server.as_admin("PUT /v1/apps/busy", json!({})).await;
    }
    assert!(is_reloaded(names(100)).await);
    assert!(!is_reloaded(names(101)).await, "more names cost more to load");

    let began = Instant::now();
    let session = opened["session"].as_str().expect("an id");
    let poll = format!("GET /v1/sessions/{session}?index={from}&wait=1m");
    assert_eq!(server.call_as(&token, &poll, "").await.status, 200);
    assert!(began.elapsed().as_secs() == 0, "the poll has waited");
}

#[tokio::test(start_paused = true)]
async fn a_watch_queues_behind_its_tokens_other_requests_only_once_unless_it_has_many_names() {
    let server = secured();
    let token = server.token("host", "secret", &["read *"]).await;
    let turns_of_others = async |names: u32| {
        let add = Vec::from_iter((0..names).map(|it| format!("app-{it}")));
        let mut opening = pin!(open(&server, &token, json!({"sequence": names, "add": add})));
        let mut turns = 0;
        while poll!(&mut opening).is_pending() {
            turns += 1;
            yield_now().await;
        }
        turns
    };
    let for_one = turns_of_others(1).await;
    assert_eq!(turns_of_others(50).await, for_one);
    assert!(turns_of_others(2_000).await >= for_one + 10);
}
