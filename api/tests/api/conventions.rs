//! Rules for all requests: conditions, headers, errors, lists and idempotency.

use std::sync::atomic::Ordering;

use crate::support::Server;
use axum::body::Body;
use roster_api::ApiOptions;
use roster_api::registry::Unavailable;
use roster_api::traffic::{RequestOutcome, Traffic};

const INSTANCE: &str = "/v1/apps/pay/instances/a";
const JSON: (&str, &str) = ("content-type", "application/json");

#[tokio::test(start_paused = true)]
async fn invalid_input_names_the_field_and_writes_nothing() {
    let server = Server::with(ApiOptions { body_bytes_max: 200_000, ..ApiOptions::default() });
    let put = format!("PUT {INSTANCE}");
    let long = "x".repeat(1025);
    let record = |field: &str, value: &str| format!("{{\"{field}\":{value}}}");
    let payload = format!("\"{}\"", "A".repeat(100_000));
    let metadata = format!("{{\"k\":\"{}\"}}", "v".repeat(17_000));
    let text = format!("\"{long}\"");
    let document = "PUT /v1/apps/pay/documents/flow";
    for (line, body, status, code) in [
        (put.as_str(), "{".to_owned(), 400, "malformed"),
        (&put, "".into(), 400, "malformed"),
        (&put, "{} {}".into(), 400, "malformed"),
        (&put, "[]".into(), 400, "invalid-body"),
        (&put, record("colour", "1"), 400, "unknown-field"),
        (&put, record("ttl", "15"), 400, "invalid-ttl"),
        (&put, record("ttl", "\"soon\""), 400, "invalid-ttl"),
        (&put, record("ttl", "\"999ms\""), 400, "invalid-ttl"),
        (&put, record("ttl", "\"25h\""), 400, "invalid-ttl"),
        (&put, record("payload", "\"%%\""), 400, "invalid-payload"),
        (&put, record("payload", &payload), 400, "invalid-payload"),
        (&put, record("weight", "0"), 400, "invalid-weight"),
        (&put, record("weight", "1025"), 400, "invalid-weight"),
        (&put, record("weight", "-1"), 400, "invalid-weight"),
        (&put, record("port", "65536"), 400, "invalid-port"),
        (&put, record("port", "\"80\""), 400, "invalid-port"),
        (&put, record("port", "80.5"), 400, "invalid-port"),
        (&put, record("ip", &text), 400, "invalid-ip"),
        (&put, record("ip", "\"999\""), 400, "invalid-ip"),
        (&put, record("ip", "\"10.0.0.1:80\""), 400, "invalid-ip"),
        (&put, record("hostname", "\"a\\nb\""), 400, "invalid-hostname"),
        (&put, record("metadata", &metadata), 400, "invalid-metadata"),
        (&put, record("metadata", "{\"a\":1}"), 400, "invalid-metadata"),
        (&put, record("session", "\"x\""), 400, "invalid-session"),
        (&put, "{\"session\":\"1\",\"ttl\":\"10s\"}".into(), 400, "invalid-ttl"),
        (&put, record("zone", &format!("\"{}\"", "z".repeat(200_000))), 413, "too-large"),
        ("PUT /v1/subscribers/s", record("settling", r#"{"":""}"#), 400, "invalid-settling"),
        ("PUT /v1/subscribers/s", record("settling", r#"{"pay":""}"#), 400, "invalid-settling"),
        ("PUT /v1/tokens/t", record("quotas", r#"{"":1}"#), 400, "invalid-quotas"),
        ("PUT /v1/apps/%FF/instances/a", "{}".into(), 400, "invalid-app"),
        ("PUT /v1/apps/pay/instances/%FF", "{}".into(), 400, "invalid-id"),
        ("PUT /v1/apps/a%00b", "{}".into(), 400, "invalid-app"),
        ("PUT /v1/apps/pay/instances/a%0Ab", "{}".into(), 400, "invalid-id"),
        (&format!("PUT /v1/apps/{long}"), "{}".into(), 400, "invalid-app"),
        (&format!("PUT /v1/apps/pay/instances/{long}"), "{}".into(), 400, "invalid-id"),
        (
            "PUT /v1/apps/pay",
            "{\"ttl_min\":\"9s\",\"ttl_max\":\"8s\"}".into(),
            400,
            "invalid-ttl_min",
        ),
        ("PUT /v1/apps/pay", "{\"ttl\":\"9s\",\"ttl_max\":\"8s\"}".into(), 400, "invalid-ttl"),
        ("PUT /v1/apps/pay?casade=true", "{}".into(), 400, "unknown-field"),
        ("DELETE /v1/apps/pay?cascade=yes", "".into(), 400, "invalid-cascade"),
        (
            "PUT /v1/apps/pay/instances/a/override",
            "{\"state\":\"up\"}".into(),
            400,
            "invalid-state",
        ),
        ("PUT /v1/apps/pay/instances/a/override", "{}".into(), 400, "invalid-state"),
        (
            "PUT /v1/apps/pay/instances/a/override",
            "{\"state\":\"draining\",\"expires\":\"1999-01-01T00:00:00Z\"}".into(),
            400,
            "invalid-expires",
        ),
        ("POST /v1/sessions", "{\"ttl\":\"1ms\"}".into(), 400, "invalid-ttl"),
        ("PUT /v1/sessions/x/heartbeat", "".into(), 400, "invalid-session"),
        ("POST /v1/instances:batch", "{}".into(), 400, "invalid-items"),
        (document, "".into(), 400, "malformed"),
        (document, "{\"a\":}".into(), 400, "malformed"),
        (document, "1 2".into(), 400, "malformed"),
        (document, "\"\\ud800\"".into(), 400, "malformed"),
        (document, "[".repeat(101) + &"]".repeat(101), 400, "invalid-value"),
        (document, format!("\"{}\"", "x".repeat(128 * 1024 - 1)), 413, "too-large"),
        (document, "1".to_owned() + &" ".repeat(128 * 1024), 413, "too-large"),
        ("PUT /v1/apps/pay/documents/flow?by=", "1".into(), 400, "invalid-by"),
        ("PUT /v1/apps/pay/documents/flow?by=a%0Ab", "1".into(), 400, "invalid-by"),
        (&format!("DELETE /v1/apps/pay/documents/flow?by={long}"), "".into(), 400, "invalid-by"),
        ("PUT /v1/apps/pay/documents/flow?who=me", "1".into(), 400, "unknown-field"),
        ("PUT /v1/apps/pay/documents/a%0Ab", "1".into(), 400, "invalid-name"),
        ("PUT /v1/apps/pay/documents/%FF", "1".into(), 400, "invalid-name"),
        (&format!("GET /v1/apps/pay/documents/{long}"), "".into(), 400, "invalid-name"),
        ("GET /v1/apps/a%00b/documents", "".into(), 400, "invalid-app"),
        ("PATCH /v1/apps/pay/documents/flow", "1".into(), 405, "method-not-allowed"),
        ("GET /v1/apps?limit=0", "".into(), 400, "invalid-limit"),
        ("GET /v1/apps?limit=10001", "".into(), 400, "invalid-limit"),
        ("GET /v1/apps?cursor=x", "".into(), 400, "invalid-cursor"),
        ("GET /v1/apps?consistency=maybe", "".into(), 400, "invalid-consistency"),
        ("GET /v1/apps?min_revision=x", "".into(), 400, "invalid-min_revision"),
        ("GET /v1/instances?filter=zone%20in", "".into(), 400, "invalid-filter"),
        ("GET /v1/instances?q=%FF", "".into(), 400, "invalid-q"),
        ("GET /v1/instances?q=a&q=b", "".into(), 400, "invalid-q"),
        ("GET /v2/apps", "".into(), 404, "unknown-route"),
        ("GET /v1/apps/", "".into(), 404, "unknown-route"),
        ("POST /v1/apps/pay", "{}".into(), 405, "method-not-allowed"),
    ] {
        let reply = server.call(line, &body).await;
        assert_eq!(reply.problem(), (status, code.to_owned()), "{line} {:.80}", body);
        let json = reply.json();
        assert_eq!(json["outcome"], "none");
        if let Some(field) = code.strip_prefix("invalid-") {
            assert_eq!(json["errors"][0]["field"], field, "{json}");
        }
    }
    assert_eq!(server.registry.written(), 0);
}

/// Many libraries write null for a field without a value.
#[tokio::test(start_paused = true)]
async fn a_null_is_the_same_as_an_absent_field() {
    let server = Server::new();
    let fields =
        ["ip", "port", "hostname", "version", "zone", "weight", "payload", "ttl", "session"];
    let nulls: Vec<_> = fields.iter().map(|field| format!("\"{field}\":null")).collect();
    let record = format!("{{{},\"metadata\":{{\"a\":null,\"b\":\"c\"}}}}", nulls.join(","));
    let item = record.replacen('{', r#"{"op":"register","app":"pay","id":"c","takeover":null,"#, 1);
    for (line, body) in [
        ("PUT /v1/apps/pay/instances/a", r#"{"metadata":{"b":"c"}}"#.to_owned()),
        ("PUT /v1/apps/pay/instances/b", record),
        ("POST /v1/instances:batch", format!("{{\"items\":[{item}]}}")),
    ] {
        let reply = server.call(line, &body).await;
        assert!(reply.status.is_success(), "{line} {body}: {}", reply.text());
    }
    let list = server.get("/v1/apps/pay/instances").await.json();
    let mut instances = list["instances"].as_array().expect("instances").clone();
    for instance in &mut instances {
        let own = ["id", "incarnation", "session", "registered_at", "revision"];
        instance.as_object_mut().expect("a record").retain(|name, _| !own.contains(&&**name));
    }
    assert_eq!(instances.len(), 3);
    assert!(instances.iter().all(|instance| *instance == instances[0]), "{instances:?}");
}

#[tokio::test(start_paused = true)]
async fn times_with_an_offset_are_accepted() {
    let server = Server::new();
    server.call(&format!("PUT {INSTANCE}"), "{}").await;
    let override_body = r#"{"state":"draining","expires":"9999-12-31T23:59:59+08:00"}"#;
    let put = server.call(&format!("PUT {INSTANCE}/override"), override_body).await;
    assert_eq!(put.status, 200, "{}", put.text());
    // `since` is 1 ms before the time that the test server's fixed clock gave the override.
    for since in ["2026-11-22T04:36:17.351%2B08:00", "2026-11-22T04:36:17.351+08:00"] {
        let reply = server.get(&format!("/v1/events?since={since}&order=asc")).await;
        assert_eq!(reply.status, 200, "{}", reply.text());
        assert_eq!(reply.json()["events"][0]["revision"], 2, "{}", reply.text());
    }
}

#[tokio::test(start_paused = true)]
async fn errors_about_malformed_json_name_the_position() {
    let reply = Server::new().call("PUT /v1/apps/pay", "{\n  \"kind\": ?}").await;
    let detail = reply.json()["detail"].to_string();
    assert!(detail.contains("line 2 column 11"), "{detail}");
}

#[tokio::test(start_paused = true)]
async fn other_content_types_are_rejected_with_415() {
    let server = Server::new();
    for kind in ["text/html", "application/msgpack"] {
        let line = format!("PUT {INSTANCE}");
        let reply = server.call_with(&line, &[("content-type", kind)], "{}").await;
        assert_eq!(reply.problem(), (415, "invalid-content-type".into()), "{kind}");
    }
    let merge = [("content-type", "application/merge-patch+json; charset=utf-8")];
    let reply = server.call_with(&format!("PATCH {INSTANCE}"), &merge, "{}").await;
    assert_eq!(reply.problem(), (404, "unknown-app".into()));
}

#[tokio::test(start_paused = true)]
async fn json_may_have_the_default_content_type_of_fetch_unless_a_page_sent_it() {
    let server = Server::new();
    let put = format!("PUT {INSTANCE}");
    let body = r#"{"ip":"10.0.0.1"}"#;
    let text = ("content-type", "text/plain;charset=UTF-8");
    let mode = ("sec-fetch-mode", "cors");
    let of_page = [text, mode, ("host", "roster:7400"), ("origin", "http://roster:7400")];
    let rejected = server.call_with(&put, &of_page, body).await;
    assert_eq!(rejected.problem(), (415, "invalid-content-type".into()));
    let reply = server.call_with(&put, &[text, mode], body).await;
    assert_eq!(reply.status, 201, "{}", reply.text());
}

#[tokio::test(start_paused = true)]
async fn no_instance_gets_the_wildcard_address() {
    let server = Server::new();
    for ip in ["0.0.0.0", "::", "0:0:0:0:0:0:0:0", "::ffff:0.0.0.0", "::%eth0"] {
        let reply = server.call(&format!("PUT {INSTANCE}"), &format!(r#"{{"ip":"{ip}"}}"#)).await;
        assert_eq!(reply.problem(), (400, "invalid-ip".into()), "{ip}");
        assert!(reply.text().contains("at which clients can reach"), "{}", reply.text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_eureka_client_that_registers_the_wildcard_address_is_reached_by_host_name() {
    let server = Server::with_eureka(ApiOptions::default());
    let body = r#"{"instance":{"instanceId":"a","app":"PAY","hostName":"host-1","ipAddr":"0.0.0.0",
        "port":{"$":8080,"@enabled":"true"},"dataCenterInfo":{"name":"MyOwn"}}}"#;
    assert_eq!(server.call("POST /eureka/apps/PAY", body).await.status, 204);
    let listed = server.get("/v1/instances").await.text();
    assert!(listed.contains(r#""ip":"host-1""#), "{listed}");
}

#[tokio::test(start_paused = true)]
async fn json_may_have_the_default_content_type_of_curl() {
    let server = Server::new();
    let form = [("content-type", "application/x-www-form-urlencoded")];
    for (line, body, status) in [
        (format!("PUT {INSTANCE}"), r#"{"ip":"10.0.0.1"}"#, 201),
        ("PUT /v1/apps/pay/documents/flow".into(), "[1]", 201),
        ("POST /v1/instances:batch".into(), r#"{"items":[]}"#, 200),
    ] {
        let reply = server.call_with(&line, &form, body).await;
        assert_eq!(reply.status, status, "{line}: {}", reply.text());
    }
    assert_eq!(server.get(INSTANCE).await.json()["ip"], "10.0.0.1");
    let reply = server.call_with(&format!("PUT {INSTANCE}"), &form, "ip=10.0.0.1").await;
    assert_eq!(reply.problem(), (400, "malformed".into()));
}

#[tokio::test(start_paused = true)]
async fn a_percent_encoded_slash_stays_in_its_segment() {
    let server = Server::new();
    let path = "/v1/apps/a%2Fb/instances/c%2Fd%25";
    assert_eq!(server.call(&format!("PUT {path}"), "{}").await.status.as_u16(), 201);
    let json = server.get(path).await.json();
    assert_eq!((&json["app"], &json["id"]), (&"a/b".into(), &"c/d%".into()));
    let lines = server.lines("/v1/watch?app=a/b&kind=shard").await.some(2).await;
    assert!(lines.contains(r#""shard":"a%2Fb/c/d%""#), "{lines}");
}

#[tokio::test(start_paused = true)]
async fn every_response_names_its_node_and_revision() {
    let server = Server::new();
    server.call(&format!("PUT {INSTANCE}"), "{}").await;
    for (path, consistency) in [
        ("/v1/apps", "linearizable"),
        ("/v1/apps?consistency=stale", "stale"),
        ("/v1/apps/pay/instances?consistency=stale", "stale"),
        ("/v1/nowhere", ""),
    ] {
        let reply = server.get(path).await;
        assert_eq!(reply.header("roster-revision"), "1");
        assert_eq!(reply.header("roster-node"), "1");
        assert_eq!(reply.header("roster-term"), "1");
        assert_eq!(reply.header("roster-consistency"), consistency);
        assert!(!reply.header("request-id").is_empty());
    }
    let a = server.get("/livez").await;
    let b = server.get("/livez").await;
    assert_ne!(a.header("request-id"), b.header("request-id"));
    for (sent, echoed) in [("mine", true), ("a b", false), (&"x".repeat(129), false)] {
        let reply = server.call_with("GET /livez", &[("request-id", sent)], "").await;
        assert_eq!(reply.header("request-id") == sent, echoed, "{sent}");
    }
}

#[tokio::test(start_paused = true)]
async fn conditions_guard_writes() {
    let server = Server::new();
    let put = format!("PUT {INSTANCE}");
    let create = [JSON, ("if-none-match", "*")];
    assert_eq!(server.call_with(&put, &create, "{}").await.status.as_u16(), 201);
    let reply = server.call_with(&put, &create, "{}").await;
    assert_eq!(reply.problem(), (412, "instance-exists".into()));
    let reply = server.call_with(&put, &[JSON, ("if-match", "\"r9\"")], "{}").await;
    assert_eq!(reply.problem(), (412, "precondition-failed".into()));
    assert_eq!(reply.header("roster-revision"), "3");
    let tag = server.get(INSTANCE).await.header("etag").to_owned();
    let reply = server.call_with(&put, &[JSON, ("if-match", &tag)], "{}").await;
    assert_eq!((reply.status.as_u16(), reply.header("etag")), (200, "\"r4\""));
    for (name, value) in [("if-match", "r4"), ("if-match", "*"), ("if-none-match", "\"r4\"")] {
        let reply = server.call_with(&put, &[JSON, (name, value)], "{}").await;
        assert_eq!(reply.problem(), (400, format!("invalid-{name}")));
    }
    let reply = server.call_with("PUT /v1/apps/pay", &create, "{}").await;
    assert_eq!(reply.problem(), (412, "app-exists".into()));
    let path = format!("PUT {INSTANCE}/override");
    let headers = [JSON, ("if-match", "\"r4\"")];
    let reply = server.call_with(&path, &headers, "{\"state\":\"draining\"}").await;
    assert_eq!(reply.problem(), (400, "invalid-if-match".into()));
}

#[tokio::test(start_paused = true)]
async fn an_old_incarnation_is_rejected_with_the_current_one() {
    let server = Server::new();
    server.call(&format!("PUT {INSTANCE}"), "{}").await;
    server.call(&format!("PUT {INSTANCE}?takeover=true"), "{}").await;
    for line in [
        format!("PUT {INSTANCE}/heartbeat?incarnation=1"),
        format!("DELETE {INSTANCE}?incarnation=1"),
    ] {
        let reply = server.call(&line, "").await;
        assert_eq!(reply.problem(), (409, "stale-incarnation".into()));
        assert_eq!(reply.json()["incarnation"], 2);
    }
}

#[tokio::test(start_paused = true)]
async fn an_id_conflict_names_the_other_process() {
    let server = Server::new();
    server.call(&format!("PUT {INSTANCE}"), "{}").await;
    let other = r#"{"ip":"2001:db8::7","port":8719,"hostname":"web-1"}"#;
    server.call(&format!("PUT {INSTANCE}?takeover=true"), other).await;
    let create = [JSON, ("if-none-match", "*")];
    let rejected = server.call_with(&format!("PUT {INSTANCE}"), &create, "{}").await;
    let replaced = server.call(&format!("PUT {INSTANCE}/heartbeat?incarnation=1"), "").await;
    for (reply, code) in [(rejected, "instance-exists"), (replaced, "stale-incarnation")] {
        let problem = reply.json();
        assert_eq!((&problem["code"], &problem["incarnation"]), (&code.into(), &2.into()));
        let detail = problem["detail"].as_str().expect("a detail");
        assert!(detail.contains("2 at [2001:db8::7]:8719 on host web-1"), "{detail}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_registers_an_unknown_instance_only_with_its_record() {
    let server = Server::new();
    let heartbeat = format!("PUT {INSTANCE}/heartbeat");
    assert_eq!(server.call(&heartbeat, "").await.status.as_u16(), 404);
    assert_eq!(server.call(&heartbeat, "{\"ttl\":\"30s\"}").await.status.as_u16(), 201);
    let reply = server.call(&heartbeat, "{\"ttl\":\"30s\"}").await;
    assert_eq!((reply.status.as_u16(), server.registry.written()), (200, 1));
    let unknown = "PUT /v1/apps/new/instances/a/heartbeat?create_app=false";
    assert_eq!(server.call(unknown, "{}").await.problem(), (404, "unknown-app".into()));
}

#[tokio::test(start_paused = true)]
async fn errors_say_whether_a_write_may_have_taken_effect() {
    let server = Server::new();
    let timeout = std::time::Duration::from_secs(1);
    for (why, status, code, outcome) in [
        (Unavailable::NoLeader("x".into()), 503, "no-leader", "none"),
        (Unavailable::NotReady("x".into()), 503, "not-ready", "none"),
        (Unavailable::Overloaded("x".into()), 503, "overloaded", "none"),
        (Unavailable::ReadOnly("x".into()), 503, "read-only", "none"),
        (Unavailable::Unknown("x".into()), 504, "timeout", "unknown"),
        (Unavailable::Timeout(timeout), 504, "timeout", "unknown"),
    ] {
        *server.registry.fail.lock() = Some(why);
        let write = server.call(&format!("PUT {INSTANCE}"), "{}").await;
        assert_eq!(write.problem(), (status, code.into()));
        assert_eq!(
            (write.json()["outcome"].as_str(), write.json()["retryable"].as_bool()),
            (Some(outcome), Some(true))
        );
        // `Retry-After` grows with the number of recently rejected clients. Here there are hardly
        // any, so it is 1 or 2 s.
        assert_eq!(["1", "2"].contains(&write.header("retry-after")), status == 503);
        let read = server.get("/v1/apps").await;
        assert_eq!((read.problem().0, read.json()["outcome"].as_str()), (status, Some("none")));
    }
    assert_eq!(server.get("/v1/apps?consistency=stale").await.status.as_u16(), 200);
}

#[tokio::test(start_paused = true)]
async fn a_post_with_an_idempotency_key_takes_effect_once() {
    let server = Server::new();
    let headers = [JSON, ("idempotency-key", "k1")];
    let open = "POST /v1/sessions";
    let first = server.call_with(open, &headers, "{\"ttl\":\"9s\"}").await;
    let again = server.call_with(open, &headers, "{\"ttl\":\"9s\"}").await;
    assert_eq!((first.status.as_u16(), first.text()), (201, again.text()));
    let other = server.call_with(open, &headers, "{\"ttl\":\"8s\"}").await;
    assert_eq!(other.problem(), (422, "key-reused".into()));
    let bad = server.call_with(open, &[JSON, ("idempotency-key", "")], "{}").await;
    assert_eq!(bad.problem(), (400, "invalid-idempotency-key".into()));
    let headers = [JSON, ("idempotency-key", "k2")];
    let batch = "{\"items\":[{\"op\":\"register\",\"app\":\"a\",\"id\":\"1\"},
        {\"op\":\"register\",\"app\":\"a\",\"id\":\"1\",\"takeover\":true}]}";
    let first = server.call_with("POST /v1/instances:batch", &headers, batch).await;
    let again = server.call_with("POST /v1/instances:batch", &headers, batch).await;
    assert_eq!(first.text(), again.text());
    let results = first.json()["results"].take();
    assert_ne!(results[0]["incarnation"], results[1]["incarnation"]);
}

#[tokio::test(start_paused = true)]
async fn a_large_batch_is_split_and_a_failure_is_reported_for_each_item() {
    let server = Server::new();
    let payload = "A".repeat(40_000);
    let item = |id| {
        format!("{{\"op\":\"register\",\"app\":\"a\",\"id\":\"{id}\",\"payload\":\"{payload}\"}}")
    };
    let items = |ids: std::ops::Range<u32>| {
        format!("{{\"items\":[{}]}}", ids.map(item).collect::<Vec<_>>().join(","))
    };
    let reply = server.call("POST /v1/instances:batch", &items(0..20)).await;
    assert_eq!(reply.json()["results"].as_array().map(Vec::len), Some(20));
    assert_eq!(server.registry.written(), 3);
    assert_eq!(reply.json()["revision"], 3);
    *server.registry.fail.lock() = Some(Unavailable::Unknown("broken".into()));
    server.registry.fail_after.store(4, Ordering::Relaxed);
    let json = server.call("POST /v1/instances:batch", &items(20..50)).await.json();
    let outcome = |at: usize| json["results"][at]["outcome"].as_str();
    assert_eq!((outcome(0), outcome(8), outcome(29)), (None, Some("unknown"), Some("none")));
}

#[tokio::test(start_paused = true)]
async fn a_cursor_pins_its_revision() {
    let server = Server::new();
    for id in ["a", "b", "c", "d", "e"] {
        server.call(&format!("PUT /v1/apps/pay/instances/{id}"), "{\"zone\":\"z\"}").await;
        server.call(&format!("PUT /v1/apps/shop/instances/{id}"), "{}").await;
        server.call(&format!("PUT /v1/apps/pay/documents/{id}"), "{}").await;
    }
    for (path, lines, wanted) in [
        ("/v1/apps/pay/instances?limit=2", "instances", 5),
        ("/v1/instances?limit=3", "instances", 10),
        ("/v1/instances?limit=2&filter=zone=z", "instances", 5),
        ("/v1/instances?limit=2&q=SHOP", "instances", 5),
        ("/v1/apps?limit=1", "apps", 2),
        ("/v1/apps/pay/documents?limit=2", "documents", 5),
    ] {
        let mut page = server.get(path).await.json();
        let revision = page["revision"].clone();
        server.call("PUT /v1/apps/pay/instances/zz", "{\"zone\":\"z\"}").await;
        server.call("PUT /v1/apps/pay/documents/zz", "{}").await;
        let mut seen = page[lines].as_array().expect("lines").len();
        while let Some(cursor) = page["next_cursor"].as_str() {
            page = server.get(&format!("{path}&cursor={cursor}")).await.json();
            assert_eq!(page["revision"], revision, "{page}");
            seen += page[lines].as_array().expect("lines").len();
        }
        assert_eq!(seen, wanted, "{path}");
        server.call("DELETE /v1/apps/pay/instances/zz", "").await;
        server.call("DELETE /v1/apps/pay/documents/zz", "").await;
    }
    let page = server.get("/v1/instances?limit=1").await.json();
    let cursor = page["next_cursor"].as_str().expect("a cursor");
    let other = server.get(&format!("/v1/apps?cursor={cursor}")).await;
    assert_eq!(other.problem(), (400, "invalid-cursor".into()));
}

#[tokio::test(start_paused = true)]
async fn a_cursor_from_before_a_restart_is_compacted() {
    // A cursor identifies the server process by its start time in milliseconds, so the two servers
    // must start in different milliseconds.
    let millisecond = roster_world::wall_ms;
    let first = Server::new();
    let begun = millisecond();
    while millisecond() == begun {
        tokio::task::yield_now().await;
    }
    let second = Server::new();
    for id in ["a", "b"] {
        first.call(&format!("PUT /v1/apps/pay/instances/{id}"), "{}").await;
    }
    let page = first.get("/v1/instances?limit=1").await.json();
    let cursor = page["next_cursor"].as_str().expect("a cursor");
    let reply = second.get(&format!("/v1/instances?cursor={cursor}")).await;
    assert_eq!(reply.problem(), (410, "compacted".into()));
    assert_eq!(reply.json()["restart_from"], 0);
}

#[tokio::test(start_paused = true)]
async fn a_cached_list_is_never_stale() {
    let server = Server::new();
    let list = "/v1/apps/pay/instances";
    let path = format!("PUT {INSTANCE}");
    server.call(&path, "{}").await;
    let mut before = server.get(list).await.text();
    for line in [
        path.as_str(),
        "PUT /v1/apps/pay/instances/c",
        "DELETE /v1/apps/pay/instances/a",
        "PUT /v1/apps/pay/instances/b",
    ] {
        if line.ends_with("/b") {
            server.call("DELETE /v1/apps/pay?cascade=true", "").await;
        }
        server.call(line, "{}").await;
        let reply = server.get(list).await;
        assert_ne!(reply.text(), before, "{line}");
        assert_eq!(reply.header("content-length"), reply.body.len().to_string());
        assert_eq!(reply.text(), server.get(list).await.text());
        before = reply.text();
    }
    server.call("PUT /v1/apps/pay/instances/b/override", "{\"state\":\"maintenance\"}").await;
    assert_eq!(server.get(list).await.json()["instances"][0]["state"], "maintenance");
}

#[tokio::test(start_paused = true)]
async fn every_heartbeat_response_has_the_leaders_revision() {
    let server = Server::new();
    server.call(&format!("PUT {INSTANCE}"), "{}").await;
    server.registry.ahead.store(100, Ordering::Relaxed);
    let here = server.registry.version().revision().0;
    let sentinel = "POST /registry/machine?app=pay&ip=10.0.0.1&port=8719";
    for (request, status) in [
        (format!("PUT {INSTANCE}/heartbeat"), 200),
        (format!("PUT {INSTANCE}/heartbeat?incarnation=77"), 409),
        ("PUT /v1/apps/pay/instances/none/heartbeat".into(), 404),
        ("PUT /v1/sessions/1/heartbeat".into(), 200),
        ("PUT /v1/sessions/99/heartbeat".into(), 404),
    ] {
        let reply = server.call(&request, "").await;
        assert_eq!(reply.status.as_u16(), status, "{request}");
        assert_eq!(reply.header("roster-revision"), (here + 100).to_string(), "{request}");
    }

    let registered = server.call(sentinel, "").await;
    assert_eq!(registered.header("roster-revision"), (here + 1).to_string());
    let renewed = server.call(sentinel, "").await;
    assert_eq!(renewed.header("roster-revision"), (here + 101).to_string());
}

#[tokio::test(start_paused = true)]
async fn heartbeats_are_counted_by_their_route_and_outcome() {
    let traffic = Traffic::default();
    let server = Server::with(ApiOptions { traffic: traffic.clone(), ..ApiOptions::default() });
    server.call(&format!("PUT {INSTANCE}"), "{}").await;
    server.call("POST /v1/sessions", "{}").await;
    for (target, status) in [
        (INSTANCE, 200),
        ("/v1/apps/pay/instances/none", 404),
        ("/v1/apps/none/instances/a", 404),
        ("/v1/apps/pay/instances/%61", 200),
        ("/v1/apps/pay/instances/a/instances/a", 404),
        ("/v1/sessions/2", 200),
        ("/v1/sessions/99", 404),
        ("/v1/sessions/x", 400),
        ("/v1/sessions/2/", 404),
    ] {
        let line = format!("PUT {target}/heartbeat");
        assert_eq!(server.call(&line, "").await.status.as_u16(), status, "{line}");
    }
    let counted = |route: &str| {
        let of_route = traffic.requests().into_iter().filter(|r| r.route == route);
        of_route.map(|r| (r.method, r.outcomes)).collect::<Vec<_>>()
    };
    let responded = |served, rejected| {
        vec![(
            "PUT",
            vec![(RequestOutcome::Success, served), (RequestOutcome::ClientError, rejected)],
        )]
    };
    assert_eq!(counted("/v1/apps/{app}/instances/{id}/heartbeat"), responded(2, 2));
    assert_eq!(counted("/v1/sessions/{session}/heartbeat"), responded(1, 2));
}

#[tokio::test(start_paused = true)]
async fn broken_bodies_are_rejected_in_both_encodings() {
    let server = Server::new();
    server.call(&format!("PUT {INSTANCE}"), "{}").await;
    server.call("PUT /v1/apps/pay/ring", "{}").await;
    let owners = "POST /v1/apps/pay/ring/owners";
    let json = "application/json";
    let msgpack = "application/msgpack";
    for (kind, body, problem) in [
        (json, b"".to_vec(), (400, "malformed")),
        (json, b"\x00".repeat(1_000_000), (400, "malformed")),
        (json, b" [".repeat(1_000_000), (400, "invalid-body")),
        (json, b"\"keys\"".to_vec(), (400, "invalid-body")),
        (json, b"{no JSON".to_vec(), (400, "malformed")),
        (json, b"{\"keys\":[\"a\"]} x".to_vec(), (400, "malformed")),
        (msgpack, b"\x81\xa4keys\x91\xa1a\x93".to_vec(), (400, "malformed")),
        (msgpack, b"\x81\xa4more\x01".to_vec(), (400, "unknown-field")),
        (msgpack, b"\x00".repeat(1_000_000), (400, "invalid-body")),
        (msgpack, b"\xc1".to_vec(), (400, "malformed")),
        (msgpack, b"\x92\xc0\xc0".to_vec(), (400, "invalid-body")),
    ] {
        let begin = body[..body.len().min(12)].to_vec();
        let headers = [("content-type", kind)];
        let reply = server.call_with(owners, &headers, Body::from(body)).await;
        let (status, code) = reply.problem();
        assert_eq!((status, code.as_str()), problem, "{begin:?}: {}", reply.text());
    }
    let reply = server.call(owners, " {\"keys\":[\"a\"]}").await;
    assert_eq!(reply.status.as_u16(), 200, "{}", reply.text());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_not_ready_is_still_live() {
    let server = Server::new();
    assert_eq!(server.get("/readyz").await.text(), "ok\n");
    server.registry.not_ready.store(true, Ordering::Relaxed);
    assert_eq!(server.get("/readyz").await.problem(), (503, "not-ready".into()));
    let verbose = server.get("/readyz?verbose").await;
    assert_eq!(verbose.status.as_u16(), 503);
    assert!(verbose.text().contains("[-] leader: no leader is known"), "{}", verbose.text());
    assert_eq!(server.get("/livez").await.text(), "ok\n");
}

#[tokio::test(start_paused = true)]
async fn a_list_can_begin_after_any_entry() {
    let server = Server::new();
    for id in ["a", "b", "c", "d"] {
        server.call(&format!("PUT /v1/apps/pay/instances/{id}"), "{}").await;
        server.call(&format!("PUT /v1/apps/{id}"), "{}").await;
    }
    let ids = async |path: &str, list: &str, id: &str| -> Vec<String> {
        let json = server.get(path).await.json();
        let lines = json[list].as_array().unwrap_or_else(|| panic!("{json}")).iter();
        lines.map(|line| line[id].as_str().expect("a string").to_owned()).collect()
    };
    let page = "/v1/apps/pay/instances?limit=2&after=b";
    assert_eq!(ids(page, "instances", "id").await, ["c", "d"]);
    // `after` may name a deleted instance, and the page includes instances that were registered in
    // the meantime.
    server.call("DELETE /v1/apps/pay/instances/b", "").await;
    server.call("PUT /v1/apps/pay/instances/bb", "{}").await;
    assert_eq!(ids(page, "instances", "id").await, ["bb", "c"]);
    let filtered = "/v1/apps/pay/instances?after=bb&filter=id!=c";
    assert_eq!(ids(filtered, "instances", "id").await, ["d"]);
    assert_eq!(ids("/v1/apps?after=b&limit=2", "apps", "app").await, ["c", "d"]);
    let first = server.get("/v1/apps?limit=1").await.json();
    let cursor = first["next_cursor"].as_str().expect("more");
    let both = server.get(&format!("/v1/apps?cursor={cursor}&after=b")).await;
    assert_eq!(both.problem(), (400, "invalid-after".into()));
    let polled = server.get("/v1/apps/pay/instances?after=b&index=1&wait=1s").await;
    assert_eq!(polled.problem(), (400, "invalid-index".into()));
}

#[tokio::test(start_paused = true)]
async fn apps_can_be_filtered_by_name_and_state_of_their_instances() {
    let server = Server::new();
    for app in ["Pay", "payments", "cart"] {
        server.call(&format!("PUT /v1/apps/{app}/instances/a"), "{}").await;
    }
    let override_body = r#"{"state":"draining"}"#;
    server.call("PUT /v1/apps/payments/instances/a/override", override_body).await;
    let apps = async |query: &str| -> Vec<String> {
        let json = server.get(&format!("/v1/apps?{query}")).await.json();
        let lines = json["apps"].as_array().unwrap_or_else(|| panic!("{json}")).iter();
        lines.map(|line| line["app"].as_str().expect("a string").to_owned()).collect()
    };
    assert_eq!(apps("q=PAY").await, ["Pay", "payments"]);
    assert_eq!(apps("q=pay&limit=1").await, ["Pay"]);
    assert_eq!(apps("state=draining").await, ["payments"]);
    assert_eq!(apps("q=cart&state=draining").await, [""; 0]);
    assert_eq!(apps("q=pay&state=up,draining").await, ["Pay", "payments"]);
    let first = server.get("/v1/apps?q=pay&limit=1").await.json();
    let cursor = first["next_cursor"].as_str().expect("more").to_owned();
    assert_eq!(apps(&format!("q=pay&cursor={cursor}")).await, ["payments"]);
    let other = server.get(&format!("/v1/apps?q=cart&cursor={cursor}")).await;
    assert_eq!(other.problem(), (400, "invalid-cursor".into()));
    assert_eq!(server.get("/v1/apps?state=gone").await.problem(), (400, "invalid-state".into()));
}

#[tokio::test(start_paused = true)]
async fn instances_can_be_filtered_by_state() {
    let server = Server::new();
    for id in ["a", "b", "c"] {
        server.call(&format!("PUT /v1/apps/pay/instances/{id}"), "{}").await;
    }
    let override_body = r#"{"state":"draining"}"#;
    server.call("PUT /v1/apps/pay/instances/b/override", override_body).await;
    let ids = async |path: &str| -> Vec<String> {
        let json = server.get(path).await.json();
        let lines = json["instances"].as_array().unwrap_or_else(|| panic!("{json}")).iter();
        lines.map(|line| line["id"].as_str().expect("a string").to_owned()).collect()
    };
    for path in ["/v1/apps/pay/instances", "/v1/instances"] {
        assert_eq!(ids(&format!("{path}?state=up")).await, ["a", "c"]);
        assert_eq!(ids(&format!("{path}?state=up&limit=1")).await, ["a"]);
        assert_eq!(ids(&format!("{path}?state=up,draining")).await, ["a", "b", "c"]);
        assert_eq!(ids(&format!("{path}?state=suspect")).await, [""; 0]);
        for wrong in ["", "gone", "up,"] {
            let reply = server.get(&format!("{path}?state={wrong}")).await;
            assert_eq!(reply.problem(), (400, "invalid-state".into()), "{wrong}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn events_contain_the_reason_given_for_a_removal() {
    let server = Server::new();
    for (query, reason, detail) in [
        ("", "deregistered", "deregistered itself"),
        ("?reason=host%20retired", "operator", "removed by an operator: host retired"),
        ("?reason=", "operator", "removed by an operator"),
    ] {
        server.call(&format!("PUT {INSTANCE}"), "{}").await;
        let gone = server.call(&format!("DELETE {INSTANCE}{query}"), "").await;
        assert_eq!(gone.status, 200, "{}", gone.text());
        let json = server.get("/v1/events?kind=instance&limit=1").await.json();
        let event = &json["events"][0];
        assert_eq!(
            (event["event"].as_str(), event["reason"].as_str()),
            (Some("delete"), Some(reason))
        );
        assert_eq!(event["detail"], detail);
    }
    let long = "x".repeat(1025);
    let rejected = server.call(&format!("DELETE {INSTANCE}?reason={long}"), "").await;
    assert_eq!(rejected.problem(), (400, "invalid-reason".into()));
}

#[tokio::test(start_paused = true)]
async fn the_error_for_an_invalid_parameter_names_it_and_says_why() {
    let server = Server::new();
    let many = format!("GET /v1/events?{}", "app=a&".repeat(1_001));
    for (line, detail) in [
        ("GET /v1/apps?limit=many", "limit is not valid: invalid digit found in string"),
        ("GET /v1/apps?limit=", "limit is not valid: cannot parse integer from empty string"),
        ("GET /v1/apps?limit=1&limit=1", "limit is given more than once"),
        ("GET /v1/apps?after=", "after is not valid: must not be empty"),
        ("GET /v1/apps?q=%FF", "q is not UTF-8"),
        ("GET /v1/apps?%FF=1", "query is not UTF-8"),
        (
            "GET /v1/apps?consistency=maybe",
            "consistency is not valid: unknown variant `maybe`, expected `linearizable` or `stale`",
        ),
        (
            "GET /v1/watch?restart=never",
            "restart is not valid: unknown variant `never`, expected `initial-state`",
        ),
        ("GET /v1/events?app=a&app=", "app is not valid: must not be empty"),
        (&many, "app is given more than 1000 times"),
        ("GET /v1/locks/a/check", "fencing_token is missing"),
        (
            "DELETE /v1/apps/a?cascade=yes",
            r#"cascade is not valid: invalid value: string "yes", expected "true", "on" or "false""#,
        ),
    ] {
        let reply = server.call(line, "").await;
        let (field, _) = detail.split_once(' ').expect("a sentence");
        assert_eq!(reply.problem(), (400, format!("invalid-{field}")), "{line}");
        assert_eq!(reply.json()["detail"], detail, "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn error_codes_never_contain_unknown_parameter_names() {
    let server = Server::new();
    for query in ["=1&=2", "%C3%97%20x=1&%C3%97%20x=2", "nothing=1&nothing=2"] {
        let reply = server.get(&format!("/v1/apps?{query}")).await;
        assert_eq!(reply.problem(), (400, "unknown-field".into()), "{query}");
    }
    for query in ["=%FF", "%C3%97=%FF"] {
        let reply = server.get(&format!("/v1/apps?{query}")).await;
        assert_eq!(reply.problem(), (400, "invalid-query".into()), "{query}");
    }
    let twice = server.get("/v1/apps?limit=1&limit=2").await;
    assert_eq!(twice.problem(), (400, "invalid-limit".into()));
}

#[tokio::test(start_paused = true)]
async fn events_contain_the_reason_given_for_an_override() {
    let server = Server::new();
    server.call(&format!("PUT {INSTANCE}"), "{}").await;
    let path = format!("{INSTANCE}/override");
    let override_body =
        |state: &str, reason: &str| format!("{{\"state\":\"{state}\",\"reason\":\"{reason}\"}}");
    for (call, body, reason, detail) in [
        ("PUT", override_body("draining", "rack 7"), Some("operator"), "draining, was up: rack 7"),
        ("PUT", override_body("draining", "all of it"), Some("operator"), "draining: all of it"),
        ("PUT", override_body("maintenance", ""), Some("operator"), "maintenance, was draining"),
        ("PUT", override_body("maintenance", ""), None, ""),
        ("DELETE", String::new(), Some("operator"), "up, was maintenance"),
    ] {
        let reply = server.call(&format!("{call} {path}"), &body).await;
        assert_eq!(reply.status, 200, "{}", reply.text());
        let json = server.get("/v1/events?kind=instance&limit=1").await.json();
        let event = &json["events"][0];
        assert_eq!(event["reason"].as_str(), reason, "{event}");
        assert_eq!(event["detail"].as_str().unwrap_or_default(), detail);
    }
    server.call(&format!("PUT {path}"), &override_body("draining", "rack 7")).await;
    let listed = server.get("/v1/instances").await.json()["instances"][0]["override"].clone();
    assert_eq!(listed["reason"], "rack 7");
    assert!(listed["since"].is_string() && listed["expires"].is_null(), "{listed}");
    server.call(&format!("DELETE {path}?reason=fixed"), "").await;
    let json = server.get("/v1/events?kind=instance&limit=1").await.json();
    assert_eq!(json["events"][0]["detail"], "up, was draining: fixed");
    let long = "x".repeat(1025);
    let rejected = server.call(&format!("DELETE {path}?reason={long}"), "").await;
    assert_eq!(rejected.problem(), (400, "invalid-reason".into()));
}

#[tokio::test(start_paused = true)]
async fn errors_name_the_instance_that_owns_a_private_session() {
    let server = Server::new();
    server.call(&format!("PUT {INSTANCE}"), "{}").await;
    let other = "PUT /v1/apps/pay/instances/b";
    let item = r#"{"items":[{"op":"register","app":"pay","id":"b","session":"1"}]}"#;
    for (call, body) in [
        (other, r#"{"session":"1"}"#),
        ("POST /v1/locks/backup/acquire", r#"{"session":"1","owner":"o","mode":"exclusive"}"#),
        ("POST /v1/elections/lead/campaign", r#"{"session":"1"}"#),
    ] {
        let rejected = server.call(call, body).await;
        assert_eq!(rejected.problem(), (404, "unknown-session".into()), "{call}");
        let detail = rejected.json()["detail"].clone();
        assert!(names_owner(&detail), "{call}: {detail}");
    }
    let json = server.call("POST /v1/instances:batch", item).await.json();
    assert_eq!(json["results"][0]["code"], "unknown-session");
    assert!(names_owner(&json["results"][0]["detail"]), "{json}");
    let none = server.call(other, r#"{"session":"99"}"#).await.json();
    assert_eq!(none["detail"], "there is no session 99; it ended or was never opened");
}

fn names_owner(detail: &serde_json::Value) -> bool {
    detail.as_str().is_some_and(|text| text.starts_with("session 1 is private to instance pay/a"))
}
