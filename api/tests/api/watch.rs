//! Watches, long polls and the event history over HTTP.

use std::future::Future;

use crate::support::{Server, Stream};
use futures::future::{join, select};
use serde_json::Value;

const BODY: &str = r#"{"ip":"10.0.0.1","port":8719,"zone":"a","ttl":"30s"}"#;

async fn register(server: &Server, app: &str, id: &str, body: &str) {
    let response = server.call(&format!("PUT /v1/apps/{app}/instances/{id}"), body).await;
    assert!(response.status.is_success(), "{}", response.text());
}

/// Returns short forms of the next events: event, kind, id and revision.
async fn short_events(stream: &mut Stream, count: usize) -> Vec<String> {
    let mut short_events = Vec::new();
    for _ in 0..count {
        let line = stream.line().await.expect("a line");
        let event: Value = serde_json::from_str(&line).expect("JSON");
        let text = |name: &str| event[name].as_str().unwrap_or("-").to_owned();
        let revision = event["revision"].as_u64().unwrap_or(0);
        let more = if event["more"] == true { " more" } else { "" };
        short_events.push(format!(
            "{} {} {} r{revision}{more}",
            text("event"),
            text("kind"),
            text("id")
        ));
    }
    short_events
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_the_initial_state_and_then_changes() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    register(&server, "cart", "b", BODY).await;
    let mut stream = server.lines("/v1/watch?app=pay").await;
    assert_eq!(stream.headers["content-type"], "application/x-ndjson");
    assert_eq!(stream.headers["roster-revision"], "2");
    assert_eq!(stream.headers["roster-consistency"], "linearizable");
    insta::assert_snapshot!(stream.some(5).await, @r#"
    {"event":"initial-state-begin","revision":2}
    {"event":"put","kind":"app","revision":1,"app":"pay","id":"pay","value":{"app":"pay","dns_label":"pay","kind":0,"ttl":null,"ttl_min":null,"ttl_max":null,"remove_when_empty_after":null,"metrics":false,"self_preservation":null,"revision":1}}
    {"event":"put","kind":"instance","revision":1,"app":"pay","id":"a","incarnation":1,"value":{"app":"pay","id":"a","incarnation":1,"ip":"10.0.0.1","port":8719,"hostname":"","version":"","zone":"a","weight":1,"metadata":{},"payload":"","state":"up","ttl":"30s","session":"1","registered_at":"2026-11-21T20:36:17.351Z","revision":1}}
    {"event":"put","kind":"shard","revision":1,"app":"pay","id":"pay/a","incarnation":1,"value":{"shard":"pay/a","app":"pay","instance":"a","ip":"10.0.0.1","port":8719,"revision":1}}
    {"event":"initial-state-end","revision":2,"began_after":0}
    "#);
    register(&server, "cart", "c", BODY).await;
    server.call("DELETE /v1/apps/pay/instances/a", "").await;
    insta::assert_snapshot!(stream.some(2).await, @r#"
    {"event":"delete","kind":"instance","revision":4,"time":"2026-11-21T20:36:17.354Z","app":"pay","id":"a","incarnation":1,"reason":"deregistered","detail":"deregistered itself","more":true}
    {"event":"delete","kind":"shard","revision":4,"time":"2026-11-21T20:36:17.354Z","app":"pay","id":"pay/a","incarnation":1,"reason":"deregistered","detail":"deregistered itself"}
    "#);
}

#[tokio::test(start_paused = true)]
async fn only_the_last_event_of_a_revision_has_an_id_to_resume_from() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    let mut stream = server.stream("/v1/watch?from=0&kind=instance,shard", &[]).await;
    assert_eq!(stream.headers["content-type"], "text/event-stream");
    let lines = stream.some(7).await;
    let names: Vec<_> =
        lines.lines().map(|line| line.split("{").next().expect("a string")).collect();
    assert_eq!(names, ["event: put", "data: ", "", "event: put", "id: 1", "data: ", ""]);
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_an_unknown_app_is_empty_until_the_app_exists() {
    let server = Server::new();
    let mut stream = server.lines("/v1/watch?app=pay&app=cart&kind=instance").await;
    assert_eq!(
        short_events(&mut stream, 2).await,
        ["initial-state-begin - - r0", "initial-state-end - - r0"]
    );
    register(&server, "other", "x", BODY).await;
    register(&server, "cart", "a", BODY).await;
    assert_eq!(short_events(&mut stream, 1).await, ["put instance a r2"]);
}

/// A shard has its own events only when it appears, disappears or changes its address.
#[tokio::test(start_paused = true)]
async fn a_shard_has_an_event_when_the_address_of_its_instance_changes() {
    let server = Server::new();
    let mut stream = server.lines("/v1/watch?app=pay&kind=shard").await;
    assert_eq!(
        short_events(&mut stream, 2).await,
        ["initial-state-begin - - r0", "initial-state-end - - r0"]
    );
    register(&server, "pay", "a", r#"{"ip":"10.0.0.1","port":1,"zone":"a"}"#).await;
    register(&server, "pay", "a", r#"{"ip":"10.0.0.1","port":1,"zone":"b"}"#).await;
    server.call("PATCH /v1/apps/pay/instances/a", r#"{"weight":7}"#).await;
    server.call("PUT /v1/apps/pay/instances/a/override", r#"{"state":"draining"}"#).await;
    register(&server, "pay", "a", r#"{"ip":"10.0.0.1","port":2,"zone":"b"}"#).await;
    register(&server, "pay", "a", r#"{"ip":"10.0.0.2","port":2,"zone":"b"}"#).await;
    server.call("DELETE /v1/apps/pay/instances/a", "").await;
    assert_eq!(
        short_events(&mut stream, 4).await,
        ["put shard pay/a r1", "put shard pay/a r5", "put shard pay/a r6", "delete shard pay/a r7"]
    );
    let changed = async |after: u64| {
        let reply = server.get(&format!("/v1/changes?kind=shard&index={after}&wait=0s")).await;
        reply.json()["changed"].as_array().map_or(0, Vec::len)
    };
    assert_eq!((changed(4).await, changed(7).await), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn an_instance_that_no_longer_matches_the_filter_is_reported_as_deleted() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    register(&server, "pay", "b", r#"{"zone":"b"}"#).await;
    let mut stream = server.lines("/v1/watch?app=pay&filter=zone=a,state=up").await;
    assert_eq!(
        short_events(&mut stream, 3).await,
        ["initial-state-begin - - r2", "put instance a r1", "initial-state-end - - r2"]
    );
    register(&server, "pay", "b", r#"{"zone":"a"}"#).await;
    register(&server, "pay", "a", r#"{"zone":"b"}"#).await;
    register(&server, "pay", "a", r#"{"zone":"c"}"#).await;
    server.call("PUT /v1/apps/pay/instances/b/override", r#"{"state":"draining"}"#).await;
    server.call("DELETE /v1/apps/pay/instances/b", "").await;
    register(&server, "pay", "c", BODY).await;
    server.call("DELETE /v1/apps/pay/instances/c", "").await;
    assert_eq!(
        short_events(&mut stream, 5).await,
        [
            "put instance b r3",
            "delete instance a r4",
            "delete instance b r6",
            "put instance c r8",
            "delete instance c r9"
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn a_reconnecting_event_source_resumes_after_its_last_event() {
    let server = Server::new();
    for id in ["a", "b", "c"] {
        register(&server, "pay", id, BODY).await;
    }
    let headers = [("last-event-id", "2"), ("accept", "application/x-ndjson")];
    let mut stream = server.stream("/v1/watch?from=1&kind=instance", &headers).await;
    assert_eq!(short_events(&mut stream, 1).await, ["put instance c r3"]);
}

#[tokio::test(start_paused = true)]
async fn a_watch_from_a_compacted_revision_is_rejected_or_gets_the_initial_state() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    server.registry.log.forget();
    let rejected = server.get("/v1/watch?from=0").await;
    assert_eq!(rejected.problem(), (410, "compacted".into()));
    assert_eq!(rejected.json()["restart_from"], 1);
    let mut stream = server.lines("/v1/watch?from=0&kind=instance&restart=initial-state").await;
    assert_eq!(
        short_events(&mut stream, 4).await,
        [
            "compacted - - r0",
            "initial-state-begin - - r1",
            "put instance a r1",
            "initial-state-end - - r1"
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn a_running_watch_ends_or_restarts_when_its_next_events_are_compacted() {
    let server = Server::new();
    let mut ends = server.lines("/v1/watch?from=0&kind=instance").await;
    let mut restarts = server.lines("/v1/watch?from=0&kind=instance&restart=initial-state").await;
    register(&server, "pay", "a", BODY).await;
    server.registry.log.forget();
    let line: Value = serde_json::from_str(&ends.rest().await).expect("one line");
    assert_eq!((&line["event"], &line["restart_from"]), (&"compacted".into(), &1.into()));
    assert_eq!(
        short_events(&mut restarts, 4).await,
        [
            "compacted - - r0",
            "initial-state-begin - - r1",
            "put instance a r1",
            "initial-state-end - - r1"
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_ends_a_watch_with_its_last_revision() {
    let server = Server::new();
    let mut stream = server.lines("/v1/watch?from=0&kind=instance").await;
    register(&server, "pay", "a", BODY).await;
    assert_eq!(short_events(&mut stream, 1).await, ["put instance a r1"]);
    server.registry.log.stop();
    insta::assert_snapshot!(stream.rest().await, @r#"{"event":"bye","revision":1,"detail":"this node is shutting down, has a full disk or cannot reach the leader; resume on another node"}"#);
}

#[tokio::test(start_paused = true)]
async fn an_invalid_watch_is_rejected_with_the_name_of_the_field() {
    let server = Server::new();
    for (query, code) in [
        ("from=-1", "invalid-from"),
        ("from=x", "invalid-from"),
        ("kind=instances", "invalid-kind"),
        ("kind=session", "invalid-kind"),
        ("kind=instance,", "invalid-kind"),
        ("app=", "invalid-app"),
        ("restart=list", "invalid-restart"),
        ("wait=11m", "invalid-wait"),
        ("wait=5", "invalid-wait"),
        ("filter=zone+in", "invalid-filter"),
        ("filter=zone=a&kind=app", "invalid-filter"),
        ("consistency=maybe", "invalid-consistency"),
        ("form=1", "unknown-field"),
    ] {
        let rejected = server.get(&format!("/v1/watch?{query}")).await;
        assert_eq!(rejected.problem(), (400, code.into()), "{query}");
    }
    let many: String = (0..1_001).map(|app| format!("app=a{app}&")).collect();
    for path in [format!("/v1/watch?{many}"), format!("/v1/changes?{many}index=0")] {
        assert_eq!(server.get(&path).await.problem(), (400, "invalid-app".into()));
    }
    let header = server.call_with("GET /v1/watch", &[("last-event-id", "a")], "").await;
    assert_eq!(header.problem(), (400, "invalid-last-event-id".into()));
    let ahead = server.get("/v1/watch?from=7&wait=1ms").await;
    assert_eq!(ahead.problem(), (504, "timeout".into()));
    assert_eq!(ahead.json()["revision"], 0);
    *server.registry.fail.lock() = Some(roster_api::registry::Unavailable::Overloaded("x".into()));
    let full = server.get("/v1/watch?from=0").await;
    assert_eq!((full.problem(), full.header("retry-after")), ((503, "overloaded".into()), "1"));
}

/// Runs a long poll of `path`, and returns its status and revision. The changes made by `unrelated`
/// must not end the poll; those made by `write` must.
async fn polled<F: Future<Output = ()>>(
    server: &Server,
    path: &str,
    unrelated: F,
    write: impl Future<Output = ()>,
) -> (u16, u64) {
    let mut poll = Box::pin(server.get(path));
    let mut unrelated = Box::pin(unrelated);
    // Start the long poll first, then make the unrelated changes.
    match select(&mut poll, &mut unrelated).await {
        futures::future::Either::Left((response, _)) => panic!("woken: {}", response.text()),
        futures::future::Either::Right(((), _)) => {}
    }
    let (response, ()) = join(poll, write).await;
    let revision = response.header("roster-revision").parse().expect("a revision");
    (response.status.as_u16(), revision)
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_returns_only_when_its_own_result_changes() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    register(&server, "pay", "b", r#"{"zone":"b"}"#).await;
    let cases = [
        ("pay/instances/a", "cart/instances/x", "pay/instances/a"),
        ("pay/instances/a", "pay/instances/b", "pay/instances/a/override"),
        ("pay/instances", "cart/instances/x", "pay/instances/b"),
        ("pay", "pay/instances/b", "pay/instances/c"),
        ("pay", "cart/instances/x", "pay/instances/c/override"),
        ("cart", "pay/instances/b", "cart/instances/y"),
        ("cart/instances", "cart", "cart/instances/z"),
        ("empty/instances", "pay", "empty"),
        ("pay/documents/flow", "pay/documents/other", "pay/documents/flow"),
        ("pay/documents", "pay/instances/b", "pay/documents/other"),
        ("new/documents", "pay/documents/other", "new/documents/flow"),
        ("none", "pay/instances/b", "none"),
    ];
    for (path, unrelated, own) in cases {
        let index = server.registry.version().revision().0;
        let put = |what: &'static str| {
            let body = if what.ends_with("override") { r#"{"state":"draining"}"# } else { "{}" };
            let server = &server;
            async move {
                server.call(&format!("PUT /v1/apps/{what}"), body).await;
            }
        };
        let path = format!("/v1/apps/{path}?index={index}");
        let polled = polled(&server, &path, put(unrelated), put(own)).await;
        assert_eq!(polled, (200, index + 2), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_with_a_filter_ignores_instances_that_never_match() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    register(&server, "pay", "b", r#"{"zone":"b"}"#).await;
    let path = "/v1/apps/pay/instances?filter=zone=a&index=2";
    let unrelated = async { register(&server, "pay", "b", r#"{"zone":"c"}"#).await };
    let own = async { register(&server, "pay", "a", r#"{"zone":"b"}"#).await };
    assert_eq!(polled(&server, path, unrelated, own).await, (200, 4));
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_returns_immediately_for_an_earlier_deletion() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    server.call("DELETE /v1/apps/pay/instances/a", "").await;
    register(&server, "cart", "b", BODY).await;
    let gone = server.get("/v1/apps/pay/instances/a?index=1").await;
    assert_eq!(gone.problem(), (404, "unknown-instance".into()));
    // Without the old events, the server cannot tell whether the instance has changed, so the long
    // poll returns immediately.
    server.registry.log.forget();
    assert_eq!(server.get("/v1/apps/pay/instances/a?index=1").await.status.as_u16(), 404);
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_of_a_session_returns_when_an_instance_changes_or_leaves_or_it_ends() {
    let server = Server::new();
    server.call("POST /v1/sessions", r#"{"ttl":"30s"}"#).await;
    register(&server, "pay", "a", r#"{"session":"1"}"#).await;
    let other = async |id| register(&server, "pay", id, BODY).await;
    let change = async { register(&server, "pay", "a", r#"{"session":"1","zone":"b"}"#).await };
    assert_eq!(polled(&server, "/v1/sessions/1?index=2", other("b"), change).await, (200, 4));
    let leave = async {
        server.call("DELETE /v1/apps/pay/instances/a", "").await;
    };
    assert_eq!(polled(&server, "/v1/sessions/1?index=4", other("c"), leave).await, (200, 6));
    let end = async {
        server.call("DELETE /v1/sessions/1", "").await;
    };
    assert_eq!(polled(&server, "/v1/sessions/1?index=6", other("d"), end).await, (404, 8));
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_of_an_ended_session_returns_immediately() {
    let server = Server::new();
    server.call("POST /v1/sessions", r#"{"ttl":"30s"}"#).await;
    server.call("DELETE /v1/sessions/1", "").await;
    let gone = server.get("/v1/sessions/1?index=2").await;
    assert_eq!(gone.problem(), (404, "unknown-session".into()));
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_from_a_future_revision_never_returns_an_older_state() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    let ahead = server.get("/v1/apps/pay/instances/a?index=7&wait=1ms&consistency=stale").await;
    assert_eq!(ahead.problem(), (504, "timeout".into()));
    assert_eq!(ahead.json()["revision"], 1);
}

#[tokio::test(start_paused = true)]
async fn an_event_source_interrupted_in_the_initial_state_restarts_it() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    server.registry.log.forget();
    let mut stream =
        server.stream("/v1/watch?kind=instance&from=0&restart=initial-state", &[]).await;
    let text = stream.some(15).await;
    let lines: Vec<_> = text.lines().filter(|line| !line.starts_with("data")).collect();
    assert_eq!(
        lines,
        [
            "event: compacted",
            "id:",
            "",
            "event: initial-state-begin",
            "id:",
            "",
            "event: put",
            "",
            "event: initial-state-end",
            "id: 1",
            ""
        ]
    );
    let mut again = server.stream("/v1/watch?kind=instance", &[("last-event-id", "")]).await;
    assert_eq!(again.some(1).await, "event: initial-state-begin\n");
}

#[tokio::test(start_paused = true)]
async fn cursors_of_the_history_count_only_visible_events() {
    let server = Server::new();
    // This creates an app, a session, an instance and a shard.
    register(&server, "pay", "a", BODY).await;
    let page = server.get("/v1/events?order=asc&limit=1").await.json();
    // The first page has the app's event. The session's event is hidden from clients and does not
    // count, so the cursor points to the second visible event, the instance's.
    let second = base64::Engine::encode(&base64::prelude::BASE64_URL_SAFE_NO_PAD, "a/1/1");
    assert_eq!(page["next_cursor"], second);
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_that_times_out_returns_the_current_state() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    let same = server.get("/v1/apps/pay/instances/a?index=1&wait=20ms").await;
    assert_eq!((same.status.as_u16(), same.header("etag")), (200, "\"r1\""));
    for (query, code) in [
        ("wait=1s", "invalid-wait"),
        ("index=1&wait=11m", "invalid-wait"),
        ("index=a", "invalid-index"),
    ] {
        let rejected = server.get(&format!("/v1/apps/pay/instances?{query}")).await;
        assert_eq!(rejected.problem(), (400, code.into()), "{query}");
    }
    let search = server.get("/v1/instances?index=1&wait=1s").await;
    assert_eq!(search.problem(), (400, "unknown-field".into()));
}

#[tokio::test(start_paused = true)]
async fn changes_of_many_apps_fit_in_one_small_response() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    register(&server, "cart", "b", BODY).await;
    register(&server, "other", "c", BODY).await;
    server.call("DELETE /v1/apps/pay/instances/a", "").await;
    let changes = server.get("/v1/changes?app=pay&app=cart&kind=instance&index=1").await;
    insta::assert_snapshot!(changes.text(), @r#"{"revision":4,"changed":[{"kind":"instance","app":"cart","id":"b"},{"kind":"instance","app":"pay","id":"a"}]}"#);
    let none = server.get("/v1/changes?app=pay&index=4").await;
    insta::assert_snapshot!(none.text(), @r#"{"revision":4,"changed":[]}"#);
    let path = "/v1/changes?app=pay&kind=instance,shard&index=4&wait=10s";
    let unrelated = async { register(&server, "cart", "b", BODY).await };
    let own = async { register(&server, "pay", "a", BODY).await };
    assert_eq!(polled(&server, path, unrelated, own).await, (200, 6));
    assert_eq!(server.get("/v1/changes").await.problem(), (400, "invalid-index".into()));
    server.registry.log.forget();
    assert_eq!(server.get("/v1/changes?index=4").await.problem(), (410, "compacted".into()));
}

#[tokio::test(start_paused = true)]
async fn the_event_of_an_override_names_the_operator_as_its_reason() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    let mut stream = server.lines("/v1/watch?from=1&kind=instance").await;
    server.call("PUT /v1/apps/pay/instances/a/override", r#"{"state":"draining"}"#).await;
    register(&server, "pay", "a", BODY).await;
    let by_operator: Value =
        serde_json::from_str(&stream.line().await.expect("a line")).expect("JSON");
    assert_eq!(
        (&by_operator["reason"], &by_operator["detail"]),
        (&"operator".into(), &"draining, was up".into())
    );
    let by_itself: Value =
        serde_json::from_str(&stream.line().await.expect("a line")).expect("JSON");
    assert_eq!((&by_itself["value"]["state"], by_itself.get("reason")), (&"draining".into(), None));
}

#[tokio::test(start_paused = true)]
async fn watches_include_documents() {
    let server = Server::new();
    server.call("PUT /v1/apps/pay/documents/flow?by=ann", "{ \"qps\" : [ 1.50,\n 2 ] }").await;
    let mut stream = server.lines("/v1/watch?app=pay&kind=document").await;
    server.call("DELETE /v1/apps/pay/documents/flow?by=bob", "").await;
    insta::assert_snapshot!(stream.some(4).await, @r#"
    {"event":"initial-state-begin","revision":1}
    {"event":"put","kind":"document","revision":1,"app":"pay","id":"flow","value":{"app":"pay","name":"flow","value":{"qps":[1.50,2]},"by":"ann","changed_at":"2026-11-21T20:36:17.351Z","revision":1}}
    {"event":"initial-state-end","revision":1,"began_after":0}
    {"event":"delete","kind":"document","revision":2,"time":"2026-11-21T20:36:17.352Z","app":"pay","id":"flow","reason":"operator","detail":"removed by an operator","by":"bob"}
    "#);
}

/// Returns the event, id and revision of each entry in a page of the history.
fn page(reply: &crate::support::Reply) -> Vec<String> {
    let json = reply.json();
    let events = json["events"].as_array().expect("events");
    events.iter().map(|e| format!("{} {} r{}", e["event"], e["id"], e["revision"])).collect()
}

#[tokio::test(start_paused = true)]
async fn the_history_is_paged_in_both_orders_and_can_be_filtered() {
    let server = Server::new();
    register(&server, "pay", "a", BODY).await;
    register(&server, "cart", "b", BODY).await;
    server.call("DELETE /v1/apps/pay/instances/a", "").await;
    let all = server.get("/v1/events?kind=instance,app,shard&order=asc").await;
    let short_events = [
        r#""put" "pay" r1"#,
        r#""put" "a" r1"#,
        r#""put" "pay/a" r1"#,
        r#""put" "cart" r2"#,
        r#""put" "b" r2"#,
        r#""put" "cart/b" r2"#,
        r#""delete" "a" r3"#,
        r#""delete" "pay/a" r3"#,
    ];
    assert_eq!(page(&all), short_events);
    assert_eq!(all.json()["covered"], serde_json::json!([[1, 3]]));
    for (order, backwards) in [("asc", false), ("desc", true)] {
        for limit in 1..=short_events.len() {
            let mut pages = Vec::new();
            let mut cursor = String::new();
            loop {
                let path = format!(
                    "/v1/events?kind=instance,app,shard&order={order}&limit={limit}{cursor}"
                );
                let reply = server.get(&path).await;
                assert!(page(&reply).len() <= limit);
                pages.extend(page(&reply));
                match reply.json()["next_cursor"].as_str() {
                    Some(next) => cursor = format!("&cursor={next}"),
                    None => break,
                }
            }
            if backwards {
                pages.reverse();
            }
            assert_eq!(pages, short_events, "{order} by {limit}");
        }
    }
    let of = async |query: &str| {
        server.get(&format!("/v1/events?order=asc&kind=instance&{query}")).await
    };
    for query in [
        "instance=a",
        "app=pay",
        "since=2026-11-21T20:36:17.350Z&until=2026-11-21T20:36:17.353Z&app=pay",
    ] {
        assert_eq!(page(&of(query).await), [short_events[1], short_events[6]], "{query}");
    }
    assert_eq!(page(&of("reason=expired,deregistered").await), [short_events[6]]);
    for query in ["since=1&until=2", "until=2026-11-21T20:36:17.352Z&since=1"] {
        assert_eq!(page(&of(query).await), [short_events[4]], "{query}");
    }
    for (query, code) in [
        ("since=yesterday", "invalid-since"),
        ("until=-1", "invalid-until"),
        ("reason=boredom", "invalid-reason"),
        ("order=up", "invalid-order"),
        ("cursor=x", "invalid-cursor"),
        ("instance=", "invalid-instance"),
        ("instance=a&kind=app", "invalid-kind"),
        ("limit=0", "invalid-limit"),
    ] {
        assert_eq!(server.get(&format!("/v1/events?{query}")).await.problem(), (400, code.into()));
    }
}
