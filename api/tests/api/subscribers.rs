//! Tests of how a drain confirms that each kind of subscriber has seen a change, and of who may
//! list subscribers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join, join_all};
use roster_api::ApiOptions;
use roster_api::subscribers::{ABSENT_BYTES_MAX, SubscriberQuery};
use roster_registry::access::Readable;
use roster_registry::catalog::Catalog;
use roster_wire::subscriber::LEASE;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::access::secured;
use crate::support::Server;

/// Returns a server that has been up for 5 s, with the instances `a` in zone 1 and `b` in zone 2.
async fn with_instances(app: &str) -> Server {
    let server = Server::with_eureka(ApiOptions::default());
    for (id, zone) in [("a", "1"), ("b", "2")] {
        let body = json!({"ip": "10.0.0.1", "port": 80, "zone": zone}).to_string();
        server.call(&format!("PUT /v1/apps/{app}/instances/{id}"), &body).await;
    }
    sleep(Duration::from_secs(5)).await;
    server
}

/// Drains the instance `a`. Returns the drain's result and how long it took, in tenths of a second.
async fn drain(server: &Server, app: &str) -> (Value, u128) {
    sleep(Duration::from_millis(1)).await;
    let began = Instant::now();
    let line = format!("PUT /v1/apps/{app}/instances/a/override?wait=1m");
    let drain = server.call(&line, r#"{"state":"draining"}"#).await.json()["drain"].take();
    (drain, began.elapsed().as_millis() / 100)
}

fn complete() -> Value {
    json!({"complete": true, "lagging": [], "omitted": 0, "unresponsive_nodes": []})
}

#[tokio::test(start_paused = true)]
async fn a_watch_counts_as_updated_once_the_change_is_written_to_its_connection() {
    let server = with_instances("pay").await;
    let mut stream = server.lines("/v1/watch?app=pay&kind=instance").await;
    let read_late = async {
        sleep(Duration::from_millis(2_010)).await;
        stream.rest().await
    };
    tokio::select! {
        drained = drain(&server, "pay") => assert_eq!(drained, (complete(), 20)),
        rest = read_late => panic!("the watch has ended: {rest}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_named_watch_gets_ack_requests_only_from_a_drain_and_must_acknowledge() {
    let server = with_instances("pay").await;
    let mut stream = server.lines("/v1/watch?app=pay&kind=instance&from=2&subscriber=s").await;
    server.call("DELETE /v1/apps/pay/instances/b", "").await;
    let subscriber = async {
        while !stream.some(1).await.contains(r#""state":"draining""#) {}
        // The request is resent until the subscriber responds, and acknowledging an earlier
        // revision is not enough.
        for revision in [3, 4] {
            while stream.some(1).await.trim() != r#"{"event":"ack-request","revision":4}"# {}
            server.call("PUT /v1/subscribers/s", &json!({"revision": revision}).to_string()).await;
        }
    };
    let ((drained, tenths), ()) = join(drain(&server, "pay"), subscriber).await;
    assert!(drained == complete() && (7..=10).contains(&tenths), "{drained} after {tenths}");
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_is_asked_to_acknowledge_even_if_the_drain_ends_before_it_gets_the_change() {
    let server = with_instances("pay").await;
    let mut stream = server.lines("/v1/watch?app=pay&kind=instance&from=2&subscriber=s").await;
    server.call("PUT /v1/apps/pay/instances/a/override?wait=1ms", r#"{"state":"draining"}"#).await;
    assert!(stream.some(5).await.contains(r#"{"event":"ack-request","revision":3}"#));
}

#[tokio::test(start_paused = true)]
async fn an_acknowledgement_sets_the_settling_times_of_a_limited_number_of_watches() {
    let wide: String = (0..1_000).map(|it| format!("&app=a-{it}")).collect();
    for (newer, seconds) in [(3, 9), (4, 0)] {
        let server = with_instances("pay").await;
        let mut watches = vec![server.lines("/v1/watch?subscriber=s&app=pay").await];
        for _ in 0..newer {
            watches.push(server.lines(&format!("/v1/watch?subscriber=s{wide}")).await);
        }
        let ack = json!({"revision": 3, "settling": {"pay": "9s"}}).to_string();
        let acknowledge = async {
            sleep(Duration::from_millis(10)).await;
            server.call("PUT /v1/subscribers/s", &ack).await
        };
        let ((drained, tenths), _) = join(drain(&server, "pay"), acknowledge).await;
        assert_eq!((drained, tenths / 10), (complete(), seconds));
    }
}

#[tokio::test(start_paused = true)]
async fn a_poll_gets_the_settling_time_of_its_protocol_or_app_after_its_response() {
    let polls = [
        ("/v1/apps/pay/instances?wait=1m&index=", 10),
        ("/v1/changes?app=pay&wait=1m&index=", 10),
        ("/v1/health/service/pay?index=", 40),
        ("/v1/health/state/any?index=", 40),
    ];
    for (poll, usual) in polls {
        for (policy, tenths) in [("{}", usual), (r#"{"settle":"2s"}"#, 20)] {
            let server = with_instances("pay").await;
            server.call("PUT /v1/apps/pay", policy).await;
            let index = |reply: crate::support::Reply| {
                let of_consul = reply.headers.contains_key("x-consul-index");
                reply
                    .header(if of_consul { "x-consul-index" } else { "roster-revision" })
                    .to_owned()
            };
            let is_consul = poll.starts_with("/v1/health");
            let first =
                if is_consul { index(server.get(&format!("{poll}0")).await) } else { "3".into() };
            let client = async {
                let next = index(server.get(&format!("{poll}{first}")).await);
                server.get(&format!("{poll}{next}")).await
            };
            // A query for all apps returns after one second at the earliest.
            let drain_later = async {
                sleep(Duration::from_secs(2)).await;
                drain(&server, "pay").await
            };
            tokio::select! {
                drained = drain_later => assert_eq!(drained, (complete(), tenths), "{poll}"),
                _ = client => panic!("{poll} returned twice"),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_that_times_out_reports_the_remaining_settling_time() {
    let server = with_instances("pay").await;
    server.call("PUT /v1/apps/pay", r#"{"settle":"1m"}"#).await;
    let drain = async {
        sleep(Duration::from_millis(1)).await;
        server.call("PUT /v1/apps/pay/instances/a/health?wait=1s", r#"{"status":"draining"}"#).await
    };
    let (_, drained) = join(server.get("/v1/apps/pay/instances?index=3"), drain).await;
    let drain = drained.json()["drain"].take();
    let left = drain["settling"].as_str().expect("a time");
    assert!(drain["complete"] == false && left.starts_with("59"), "{drain}");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_read_the_policy_treats_no_subscriber_as_settled() {
    let server = with_instances("pay").await;
    server.call("PUT /v1/apps/pay", r#"{"settle":"2m"}"#).await;
    let drain_at_a_lagging_node = async {
        sleep(Duration::from_millis(1)).await;
        server.registry.state_unavailable.store(true, Ordering::Relaxed);
        drain(&server, "pay").await
    };
    let poll = server.get("/v1/apps/pay/instances?index=3");
    let (_, (drained, tenths)) = join(poll, drain_at_a_lagging_node).await;
    assert!(drained["complete"] == false && tenths == 600, "{drained} after {tenths}");
}

#[tokio::test(start_paused = true)]
async fn a_drain_does_not_wait_for_unaffected_subscribers() {
    let server = with_instances("pay").await;
    server.call("PUT /v1/apps/pay", r#"{"settle":"0s"}"#).await;
    let _of_others = server.lines("/v1/watch?app=cart&subscriber=s").await;
    let _of_documents = server.lines("/v1/watch?app=pay&kind=document&subscriber=t").await;
    server.get("/eureka/apps").await;
    tokio::select! {
        drained = drain(&server, "pay") => assert_eq!(drained, (complete(), 0)),
        _ = server.get("/v1/apps/pay/instances?index=3&filter=zone=2") => panic!("the long poll returned"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_eureka_client_is_updated_by_its_next_list_and_forgotten_after_45_seconds() {
    let server = with_instances("PAY").await;
    server.get("/eureka/apps").await;
    let next_poll = async {
        sleep(Duration::from_millis(30_010)).await;
        server.get("/eureka/apps").await
    };
    assert_eq!(join(drain(&server, "PAY"), next_poll).await.0, (complete(), 300));
    server.call("DELETE /v1/apps/PAY/instances/a/override", "").await;
    let (drained, tenths) = drain(&server, "PAY").await;
    assert_eq!((drained, (tenths + 5) / 10), (complete(), 45));
}

#[tokio::test(start_paused = true)]
async fn a_token_sees_the_subscribers_of_its_own_apps_and_acknowledges_only_for_itself() {
    let server = secured();
    let pay = server.token("pay", "s", &["join pay"]).await;
    let shop = server.token("shop", "s", &["read pay", "read cart"]).await;
    let authorization = format!("Bearer {shop}");
    let path = "/v1/watch?app=pay&app=cart&subscriber=%3Cs%3E&subscriber_app=shop";
    let _watch = server.stream(path, &[("authorization", &authorization)]).await;
    // A token that may not read an app does not become a subscriber of it.
    server.call_as(&pay, "GET /v1/watch?app=cart&subscriber_app=pay", "").await;
    server.call_as(&pay, "DELETE /v1/subscribers/%3Cs%3E", "").await;
    sleep(Duration::from_secs(1)).await;

    let listed = server.call_as(&pay, "GET /v1/apps/pay/subscribers", "").await;
    insta::assert_snapshot!(listed.text(), @r#"{"subscribers":[{"app":"shop","id":"<s>","token":"shop","address":null,"protocol":"watch","node":"1","connected":true,"stalled":false,"revision":null,"behind":null}],"omitted":0,"unresponsive_nodes":["1"]}"#);
    assert_eq!(server.call_as(&pay, "GET /v1/apps/cart/subscribers", "").await.status, 403);
    let edge = |to| json!({"from": "shop", "to": to, "subscribers": 1});
    for (token, edges) in
        [(&pay, json!([edge("pay")])), (&shop, json!([edge("cart"), edge("pay")]))]
    {
        assert_eq!(
            server.call_as(token, "GET /v1/dependencies", "").await.json()["dependencies"],
            edges
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_of_all_apps_is_waited_for_but_shown_only_to_tokens_that_read_all() {
    let server = secured();
    let pay = server.token("pay", "s", &["join pay"]).await;
    let audit = server.token("audit", "s", &["read *"]).await;
    server.call_as(&pay, "PUT /v1/apps/pay/instances/a", "{}").await;
    let mut watches = Vec::new();
    for token in [&pay, &audit] {
        let authorization = format!("Bearer {token}");
        watches.push(
            server.stream("/v1/watch?subscriber=s", &[("authorization", &authorization)]).await,
        );
    }
    let shown = |list: &Value, key: &str| {
        let tokens = list[key].as_array().expect("a list").iter().map(|it| it["token"].clone());
        json!([Vec::from_iter(tokens), list["omitted"]])
    };
    for (token, expected) in [(&pay, json!([["pay"], 1])), (&audit, json!([["audit", "pay"], 0]))] {
        let listed = server.call_as(token, "GET /v1/apps/pay/subscribers", "").await.json();
        assert_eq!(shown(&listed, "subscribers"), expected);
    }
    let line = "PUT /v1/apps/pay/instances/a/health?wait=0s";
    let drained = server.call_as(&pay, line, r#"{"status":"draining"}"#).await.json();
    assert_eq!(shown(&drained["drain"], "lagging"), json!([["pay"], 1]));
    let graph = server.call_as(&pay, "GET /v1/dependencies", "").await.json();
    assert_eq!(graph["dependencies"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn a_token_with_too_many_edges_evicts_only_its_own_from_the_graph() {
    let server = secured();
    let wide = server.token("wide", "s", &["read a-*"]).await;
    let shop = server.token("shop", "s", &["read pay"]).await;
    let all = server.token("all", "s", &["read *"]).await;
    let apps: String = (0..1_000).map(|it| format!("app=a-{it}&")).collect();
    let queries = (0..11).map(|it| (&wide, format!("{apps}subscriber_app=w{it}")));
    let mut watches = Vec::new();
    for (token, query) in queries.chain([(&shop, "app=pay&subscriber_app=shop".into())]) {
        let path = format!("/v1/watch?{query}");
        let authorization = format!("Bearer {token}");
        watches.push(server.stream(&path, &[("authorization", &authorization)]).await);
    }
    for (token, count) in [(&shop, 1), (&all, 10_000)] {
        let graph = server.call_as(token, "GET /v1/dependencies", "").await.json();
        let edges = graph["dependencies"].as_array().expect("a list");
        assert_eq!(edges.len(), count);
        assert_eq!(edges.last(), Some(&json!({"from": "shop", "to": "pay", "subscribers": 1})));
    }
}

#[tokio::test(start_paused = true)]
async fn a_report_on_many_subscribers_lets_other_tasks_run_and_misses_none() {
    let server = Server::new();
    let mut watches = Vec::new();
    for _ in 0..1_100 {
        watches.push(server.lines("/v1/watch?app=pay").await);
    }
    let query = SubscriberQuery::Dependencies(Readable::default());
    let catalog = Catalog::default();
    assert!(server.registry.subscribers.report(1, &catalog, &query).now_or_never().is_none());
    let graph = server.get("/v1/dependencies").await.json();
    assert_eq!(graph["dependencies"][0]["subscribers"], 1_100);
}

#[tokio::test(start_paused = true)]
async fn the_drains_and_lists_of_one_token_query_the_nodes_one_at_a_time() {
    let server = secured();
    let pay = server.token("pay", "s", &["join pay"]).await;
    server.call_as(&pay, "PUT /v1/apps/pay/instances/a", r#"{"ip":"10.0.0.1","port":80}"#).await;
    let calls = [
        ("PUT /v1/apps/pay/instances/a/health?wait=1m", r#"{"status":"draining"}"#),
        ("GET /v1/apps/pay/subscribers", ""),
        ("GET /v1/dependencies", ""),
    ];
    let calls = calls.repeat(5).into_iter().map(|(line, body)| server.call_as(&pay, line, body));
    assert!(join_all(calls).await.iter().all(|reply| reply.status == 200));
    assert_eq!(server.registry.max_queries_in_flight.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_drain_counts_the_subscribers_that_a_node_does_not_name() {
    let server = with_instances("pay").await;
    let mut streams = Vec::new();
    for id in 0..40 {
        streams.push(server.lines(&format!("/v1/watch?app=pay&subscriber={id}")).await);
    }
    let line = "PUT /v1/apps/pay/instances/a/health?wait=0s";
    let drain = server.call(line, r#"{"status":"draining"}"#).await.json()["drain"].take();
    assert_eq!((&drain["complete"], &drain["omitted"]), (&json!(false), &json!(8)));
}

#[tokio::test(start_paused = true)]
async fn bad_names_and_waits_are_rejected_before_anything_is_written() {
    let server = with_instances("pay").await;
    let long = format!("GET /v1/watch?subscriber={}", "s".repeat(1_025));
    let cases = [
        (long.as_str(), "", "invalid-subscriber"),
        ("GET /v1/watch?subscriber_app=a%1B", "", "invalid-subscriber_app"),
        ("PUT /v1/apps/pay/instances/a/health?wait=1h", r#"{"status":"draining"}"#, "invalid-wait"),
        ("PUT /v1/apps/pay", r#"{"warm_up":"2h"}"#, "invalid-warm_up"),
        ("PUT /v1/apps/pay", r#"{"settle":"1h"}"#, "invalid-settle"),
        ("PUT /v1/apps/pay", r#"{"split":{"v2":10}}"#, "invalid-split"),
        ("PUT /v1/apps/pay", r#"{"split":{"v1":356}}"#, "invalid-split"),
        ("PUT /v1/apps/pay", r#"{"split":{"v1":18446744073709551615,"v2":101}}"#, "invalid-split"),
        ("PUT /v1/apps/pay", r#"{"split":{"v\n":100}}"#, "invalid-split"),
        ("PUT /v1/apps/pay", r#"{"retries":5}"#, "invalid-retries"),
        ("PUT /v1/apps/pay", r#"{"retries":256}"#, "invalid-retries"),
        ("PUT /v1/apps/pay", r#"{"call_timeout":"0s"}"#, "invalid-call_timeout"),
        ("PUT /v1/apps/pay", r#"{"call_timeout":"25h"}"#, "invalid-call_timeout"),
    ];
    for (line, body, code) in cases {
        let (status, actual) = server.call(line, body).await.problem();
        assert_eq!((status, actual.replace('_', "-")), (400, code.replace('_', "-")));
    }
    assert_eq!(server.registry.written(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_for_a_disconnected_subscriber_that_there_was_no_memory_for() {
    let server = with_instances("pay").await;
    let others: String = (0..60).map(|it| format!("app={it:x<1000}&")).collect();
    for id in 0.. {
        if server.registry.subscribers.most_absent_bytes().1 >= ABSENT_BYTES_MAX {
            break;
        }
        drop(server.lines(&format!("/v1/watch?{others}subscriber={id}")).await);
    }
    drop(server.lines("/v1/watch?app=pay&subscriber=shop").await);

    let line = "PUT /v1/apps/pay/instances/a/health?wait=1s";
    let drain = async || server.call(line, r#"{"status":"draining"}"#).await.json()["drain"].take();
    let early = drain().await;
    assert_eq!((&early["complete"], &early["omitted"]), (&json!(false), &json!(1)));
    sleep(LEASE).await;
    assert_eq!(drain().await, complete());
}

/// An acknowledgement has room for 1,000 callers and settling times, so a full one may omit some.
#[tokio::test(start_paused = true)]
async fn a_drain_assumes_that_a_full_acknowledgement_has_omitted_its_app() {
    let caller = |id: u32| {
        json!({
            "watched_app": "cart", "id": id.to_string(), "protocol": "xds", "connected": true,
            "stalled": false,
        })
    };
    for (callers, outlasts_lease) in [(999, false), (1_000, true)] {
        let server = with_instances("pay").await;
        let watch = server.lines("/v1/watch?app=pay&app=cart&subscriber=s").await;
        let ack = json!({"revision": 2, "callers": Vec::from_iter((0..callers).map(caller))});
        assert_eq!(server.call("PUT /v1/subscribers/s", &ack.to_string()).await.status, 200);
        drop(watch);
        let (_, tenths) = drain(&server, "pay").await;
        assert_eq!(tenths > 2 * LEASE.as_millis() / 100, outlasts_lease, "{callers}: {tenths}");
    }
    for (apps, seconds) in [(999, 0), (1_000, 9)] {
        let server = with_instances("pay").await;
        let _watch = server.lines("/v1/watch?app=pay&subscriber=s").await;
        let settling =
            serde_json::Map::from_iter((0..apps).map(|it| (format!("a-{it}"), json!("9s"))));
        let ack = json!({"revision": 3, "settling": settling}).to_string();
        let acknowledge = async {
            sleep(Duration::from_millis(10)).await;
            server.call("PUT /v1/subscribers/s", &ack).await
        };
        let ((drained, tenths), _) = join(drain(&server, "pay"), acknowledge).await;
        assert_eq!((drained, tenths / 10), (complete(), seconds));
    }
}
