//! The key-value store, through the native API and through Consul's.

use std::time::Duration;

use roster_api::registry::Unavailable;
use roster_registry::limits::VALUE_BYTES_MAX;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::access::{digest, secured, token_string};
use crate::support::{Reply, Server};

async fn upgraded(server: Server) -> Server {
    server.registry.upgrade().await;
    server
}

fn names(list: &Value, field: &str) -> Vec<String> {
    let all = list.as_array().expect("a list").iter();
    all.map(|it| it[field].as_str().expect("a name").to_owned()).collect()
}

fn status(reply: &Reply) -> u16 {
    reply.status.as_u16()
}

#[tokio::test(start_paused = true)]
async fn a_value_is_any_bytes_and_its_revision_guards_it() {
    let server = upgraded(Server::new()).await;
    let put = "PUT /v1/keys/pay/limits?flags=18446744073709551615";
    let create = [("if-none-match", "*")];
    let created = server.call_with(put, &create, vec![0, 255, 10]).await;
    assert_eq!(status(&created), 201);
    assert_eq!(server.call_with(put, &create, "").await.problem(), (412, "key-exists".into()));
    let view = server.get("/v1/keys/pay%2Flimits").await.json();
    assert_eq!([&view["value"], &view["flags"]], ["AP8K", "18446744073709551615"]);

    let unchanged = [("if-match", created.header("etag"))];
    assert_eq!(status(&server.call_with(put, &unchanged, "two").await), 200);
    for line in [put, "DELETE /v1/keys/pay/limits"] {
        let reply = server.call_with(line, &unchanged, "").await;
        assert_eq!(reply.problem(), (412, "precondition-failed".into()), "{line}");
    }
    assert_eq!(server.get("/v1/keys/pay/limits?raw=true").await.text(), "two");
    assert_eq!(server.plain("DELETE /v1/keys?prefix=pay/").await.json()["deleted"], 1);
    assert_eq!(server.get("/v1/keys/pay/limits").await.problem(), (404, "unknown-key".into()));
}

#[tokio::test(start_paused = true)]
async fn bad_writes_are_rejected_and_change_nothing() {
    let server = upgraded(Server::new()).await;
    let largest = "x".repeat(VALUE_BYTES_MAX);
    let too_large = format!("{largest}x");
    for route in ["keys", "kv"] {
        let put = async |key: &str, value: &str| {
            server.call(&format!("PUT /v1/{route}/{key}"), value).await
        };
        assert_eq!(put("a", &too_large).await.problem(), (413, "too-large".into()));
        for key in ["a%00", "%FF", "%2E%2E", &"k".repeat(1_025)] {
            assert_eq!(put(key, "1").await.problem(), (400, "invalid-key".into()), "{key}");
        }
        assert!(put("large", &largest).await.status.is_success());
    }
    assert_eq!(server.plain("DELETE /v1/keys").await.problem(), (400, "invalid-prefix".into()));
    assert_eq!(names(&server.get("/v1/keys").await.json()["keys"], "key"), ["large"]);
}

#[tokio::test(start_paused = true)]
async fn a_list_that_is_too_long_for_one_response_is_rejected_for_good() {
    let server = upgraded(Server::new()).await;
    let largest = "x".repeat(VALUE_BYTES_MAX);
    for number in 0..73 {
        server.call(&format!("PUT /v1/kv/a/{number}"), largest.as_str()).await;
    }
    assert_eq!(server.get("/v1/kv/a/?recurse").await.problem(), (413, "too-large".into()));
    assert_eq!(status(&server.get("/v1/kv/a/?keys").await), 200);
}

/// Invariant S33.
#[tokio::test(start_paused = true)]
async fn only_a_grant_for_keys_reveals_a_key() {
    let server = upgraded(secured()).await;
    let agent = server.token("agent", "s", &["operate *"]).await;
    let reader = server.token("reader", "s", &["read *", "read-keys pay/*"]).await;
    let from =
        server.as_admin("PUT /v1/apps/pay", json!({})).await.header("roster-revision").to_owned();
    for key in ["pay/url", "vault/seal"] {
        server.as_admin(&format!("PUT /v1/keys/{key}"), json!("secret")).await;
    }
    let get_tree = json!([{"KV": {"Verb": "get-tree", "Key": ""}}]).to_string();
    for (line, body) in [
        ("GET /v1/keys", ""),
        ("GET /v1/keys/pay/url", ""),
        ("GET /v1/kv/?recurse", ""),
        ("GET /v1/kv/pay/url?raw", ""),
        ("GET /v1/watch?kind=key", ""),
        ("GET /v1/events?kind=key", ""),
        ("PUT /v1/txn", &get_tree),
        ("PUT /v1/kv/pay/url", "1"),
        ("DELETE /v1/kv/?recurse", ""),
    ] {
        assert_eq!(status(&server.call_as(&agent, line, body).await), 403, "{line}");
    }
    let events = async |token, query| {
        let reply = server.call_as(token, &format!("GET /v1/events?since={from}{query}"), "").await;
        let events = reply.json()["events"].as_array().expect("events").clone();
        names(&events.into_iter().filter(|it| it["kind"] == "key").collect(), "id")
    };
    assert_eq!(events(&agent, "").await, [""; 0]);
    assert_eq!(events(&reader, "&kind=key").await, ["pay/url"]);

    let read = async |line| server.call_as(&reader, line, "").await;
    assert_eq!(names(&read("GET /v1/keys").await.json()["keys"], "key"), ["pay/url"]);
    assert_eq!(read("GET /v1/kv/?keys").await.json(), json!(["pay/url"]));
    for line in ["GET /v1/keys/vault/seal", "GET /v1/kv/vault/?keys", "DELETE /v1/keys/pay/url"] {
        assert_eq!(status(&read(line).await), 403, "{line}");
    }
    assert_eq!(status(&server.call_as(&reader, "PUT /v1/txn", &get_tree).await), 403);
}

#[tokio::test(start_paused = true)]
async fn a_watch_gets_the_keys_with_its_prefix_and_then_their_changes() {
    let server = upgraded(Server::new()).await;
    for key in ["a/1", "b"] {
        server.call(&format!("PUT /v1/keys/{key}"), "1").await;
    }
    let mut watch = server.lines("/v1/watch?prefix=a/").await;
    for line in ["PUT /v1/keys/b", "PUT /v1/apps/pay", "PUT /v1/keys/a/2", "DELETE /v1/keys/a/1"] {
        server.call(line, if line.starts_with("PUT") { "{}" } else { "" }).await;
    }
    let mut seen = Vec::new();
    while seen.len() < 3 {
        let event: Value =
            serde_json::from_str(&watch.line().await.expect("a line")).expect("JSON");
        seen.extend(
            event["id"]
                .as_str()
                .map(|id| format!("{} {id}", event["event"].as_str().expect("a word"))),
        );
    }
    assert_eq!(seen, ["put a/1", "put a/2", "delete a/1"]);
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_returns_when_its_own_keys_change() {
    let server = upgraded(Server::new()).await;
    for (query, change) in [
        ("a/x?", "PUT /v1/kv/a/x"),
        ("a/?recurse&", "PUT /v1/kv/a/y"),
        ("a/?keys&", "DELETE /v1/kv/a/y"),
        ("a/x?", "DELETE /v1/kv/a/x"),
    ] {
        let before = server.get(&format!("/v1/kv/{query}")).await;
        let index = before.header("x-consul-index");
        let blocking = format!("/v1/kv/{query}index={index}&wait=1m");
        let began = Instant::now();
        let changes = async {
            for line in ["PUT /v1/kv/b", change] {
                sleep(Duration::from_secs(5)).await;
                server.call(line, "").await;
            }
        };
        let (after, ()) = tokio::join!(server.get(&blocking), changes);
        assert_eq!(began.elapsed().as_secs(), 10, "{query} {change}");
        assert!(after.header("x-consul-index").parse::<u64>().ok() > index.parse().ok());
    }
}

/// Invariant S34.
#[tokio::test(start_paused = true)]
async fn a_reader_of_a_held_key_cannot_use_its_session() {
    let server = upgraded(secured()).await;
    server.registry.sign_session_ids();
    let holder = server.token("holder", "s", &["write-keys db/*"]).await;
    let other = server.token("other", "s", &["write-keys db/*", "join *"]).await;
    let created =
        server.call_as(&holder, "PUT /v1/session/create", r#"{"TTL": "15s"}"#).await.json();
    let id = created["ID"].as_str().expect("an id");
    assert_eq!(
        server.call_as(&holder, &format!("PUT /v1/kv/db/leader?acquire={id}"), "a").await.json(),
        true
    );

    assert_eq!(server.call_as(&other, "GET /v1/kv/db/leader", "").await.json()[0]["Session"], id);
    for line in [
        "PUT /v1/session/renew/",
        "PUT /v1/session/destroy/",
        "PUT /v1/kv/db/leader?release=",
        "PUT /v1/kv/db/x?acquire=",
    ] {
        assert_eq!(
            status(&server.call_as(&other, &format!("{line}{id}"), "").await),
            403,
            "{line}"
        );
    }
    let view = server.call_as(&other, "GET /v1/keys/db/leader", "").await.json();
    let number = view["session"].as_str().expect("a session");
    for line in [
        format!("DELETE /v1/sessions/{number}"),
        format!("PUT /v1/keys/db/leader?release={number}"),
    ] {
        assert!(server.call_as(&other, &line, "").await.status.is_client_error(), "{line}");
    }
    let renewed = server.call_as(&holder, &format!("PUT /v1/session/renew/{id}"), "").await.json();
    assert_eq!(renewed[0]["TTL"], "15s");
    assert_eq!(server.call_as(&holder, "GET /v1/kv/db/leader", "").await.json()[0]["Session"], id);
}

#[tokio::test(start_paused = true)]
async fn a_failed_transaction_names_its_operation() {
    let server = upgraded(Server::new()).await;
    let operations = json!([
        {"KV": {"Verb": "set", "Key": "a", "Value": "MQ=="}},
        {"KV": {"Verb": "check-index", "Key": "b", "Index": 1}},
    ]);
    let reply = server.call("PUT /v1/txn", &operations.to_string()).await;
    assert_eq!((status(&reply), &reply.json()["Errors"][0]["OpIndex"]), (409, &json!(1)));
    assert_eq!(status(&server.get("/v1/kv/a").await), 404);
}

#[tokio::test(start_paused = true)]
async fn a_temporary_failure_is_500_on_the_routes_of_consul_only() {
    let server = upgraded(secured()).await;
    let token = token_string("small", "s");
    let body =
        json!({"grants": ["write-keys *"], "quotas": {"objects": 1}, "sha256": digest(&token)});
    server.as_admin("PUT /v1/tokens/small", body).await;
    let statuses = async || {
        let mut all = Vec::new();
        for (line, body) in [
            ("PUT /v1/keys/b", ""),
            ("PUT /v1/kv/b", ""),
            ("PUT /v1/session/create", ""),
            ("PUT /v1/txn", r#"[{"KV": {"Verb": "set", "Key": "b"}}]"#),
        ] {
            let reply = server.call_as(&token, line, body).await;
            assert_eq!(reply.json()["status"], status(&reply), "{line}");
            all.push(status(&reply));
        }
        all
    };
    assert_eq!(status(&server.call_as(&token, "PUT /v1/keys/a", "").await), 201);
    assert_eq!(statuses().await, [429, 500, 500, 500]);
    server.call_as(&token, "DELETE /v1/keys/a", "").await;
    *server.registry.fail.lock() = Some(Unavailable::NoLeader("an election".into()));
    assert_eq!(statuses().await, [503, 500, 500, 500]);
}

#[tokio::test(start_paused = true)]
async fn lock_delays_count_against_the_quota_of_their_token() {
    let server = upgraded(secured()).await;
    let token = token_string("small", "s");
    let body =
        json!({"grants": ["write-keys *"], "quotas": {"bytes": 20_000}, "sha256": digest(&token)});
    server.as_admin("PUT /v1/tokens/small", body).await;
    for number in 0..20 {
        let options = r#"{"Behavior": "delete", "LockDelay": "60s"}"#;
        let created = server.call_as(&token, "PUT /v1/session/create", options).await.json();
        let id = created["ID"].as_str().expect("a session");
        let acquire = format!("PUT /v1/kv/{number:01000}?acquire={id}");
        let acquired = server.call_as(&token, &acquire, "").await.json();
        if acquired != true {
            return assert_eq!(acquired["code"], "rate-limited");
        }
        server.call_as(&token, &format!("PUT /v1/session/destroy/{id}"), "").await;
    }
    panic!("the token has left 20 keys of 1 KB in their lock delay");
}
