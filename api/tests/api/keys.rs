//! Shard sets that route keys.

use roster_api::registry::Store;
use roster_registry::command::{Command, RaiseClusterVersion, SHARD_SETTINGS_SINCE};
use serde_json::{Value, json};

use crate::name_watch::open;
use crate::support::{Server, Stream};

const SET: &str = "/v1/shard-sets/rooms";

/// Creates the sets `rooms`, which routes keys, and `jobs`, which does not. The worker `w1` of the
/// app `game` gets their shards in the next rebalance.
async fn server_with_sets(shards: u32) -> Server {
    let server = Server::new();
    let raise = RaiseClusterVersion { cluster_version: SHARD_SETTINGS_SINCE };
    server.registry.propose(Command::RaiseClusterVersion(raise), None).await.expect("a response");
    let worker = json!({"ip": "10.0.0.1", "port": 9000, "ttl": "1h"});
    server.as_admin("PUT /v1/apps/game/instances/w1", worker).await;
    server.as_admin("PUT /v1/apps/other", json!({})).await;
    let set = json!({"workers": "game", "shards": shards, "route_keys": true});
    server.as_admin(&format!("PUT {SET}"), set).await;
    server.as_admin("PUT /v1/shard-sets/jobs", json!({"workers": "game", "shards": 1})).await;
    server
}

#[tokio::test(start_paused = true)]
async fn a_lookup_has_the_shard_of_a_key_and_its_holder() {
    let server = server_with_sets(64).await;
    let found = server.get(&format!("{SET}/owner?key=abc")).await.json();
    assert_eq!((&found["state"], &found["owner"]), (&json!("unassigned"), &Value::Null));

    server.registry.rebalance("rooms").await;
    for (key, shard) in [("abc", "17"), ("", "59"), ("%00%FF%80", "16"), ("room/7+east", "18")] {
        let found = server.get(&format!("{SET}/owner?key={key}")).await.json();
        assert_eq!((&found["shard"], &found["owner"]["port"]), (&json!(shard), &json!(9000)));
    }
    assert_eq!(
        server.get(&format!("{SET}/workers/w1")).await.json()["shards"][0]["key_shards"],
        64
    );
    for (path, status, code) in [
        ("rooms/owner", 400, "invalid-key"),
        ("jobs/owner?key=abc", 409, "setting-required"),
        ("none/owner?key=abc", 404, "unknown-shard-set"),
    ] {
        let reply = server.call(&format!("GET /v1/shard-sets/{path}"), "").await;
        assert_eq!(reply.problem(), (status, code.into()), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_setting_can_give_a_key_two_owners() {
    let server = server_with_sets(64).await;
    for (set, fields, code) in [
        ("rooms", r#""workers":"game","shards":65,"route_keys":true"#, "invalid-route_keys"),
        ("rooms", r#""workers":"game","shards":64"#, "invalid-route_keys"),
        ("rooms", r#""workers":"other","shards":64,"route_keys":true"#, "invalid-route_keys"),
        ("jobs", r#""workers":"game","shards":1,"route_keys":true"#, "invalid-route_keys"),
        ("new", r#""workers":"game","shards":0,"route_keys":true"#, "invalid-route_keys"),
        ("new", r#""workers":"game","shards":["0"],"route_keys":true"#, "invalid-route_keys"),
        ("new", r#""workers":"game","apps":["other"],"route_keys":true"#, "invalid-route_keys"),
        (
            "new",
            r#""workers":"game","shards":1,"route_keys":true,"handover":"overlap""#,
            "invalid-handover",
        ),
    ] {
        let reply =
            server.call(&format!("PUT /v1/shard-sets/{set}"), &format!("{{{fields}}}")).await;
        assert_eq!(reply.problem(), (400, code.into()), "{fields}");
    }
    let other_settings =
        json!({"workers": "game", "shards": 64, "route_keys": true, "handover": "prepare"});
    server.as_admin(&format!("PUT {SET}"), other_settings).await;
    assert_eq!(server.get(SET).await.json()["handover"], "prepare");
}

/// Returns the assignments and elections that come before the marker `end`.
async fn owners_before(stream: &mut Stream, end: &str) -> Vec<String> {
    let mut seen = Vec::new();
    loop {
        let line: Value =
            serde_json::from_str(&stream.line().await.expect("a line")).expect("JSON");
        let text = |field: &str| line[field].as_str().unwrap_or_default();
        match text("kind") {
            "worker" => seen.push(format!("shard {} of {}", text("shard"), text("set"))),
            "election" => seen.push(format!("election {}", text("id"))),
            _ if text("event") == end => return seen,
            _ => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_name_watch_has_only_the_owners_of_keys_and_the_election_of_its_names() {
    let server = server_with_sets(1).await;
    let mut before = open(&server, "", json!({"sequence": 1, "add": ["game"]})).await;
    assert!(owners_before(&mut before, "initial-state-end").await.is_empty());

    server.registry.rebalance("rooms").await;
    server.registry.rebalance("jobs").await;
    let session = server.as_admin("POST /v1/sessions", json!({"ttl": "1h"})).await.json();
    for name in ["game", "Game", "other"] {
        let body = json!({"session": session["session"], "wait": "0s"});
        server.as_admin(&format!("POST /v1/elections/{name}/campaign"), body).await;
    }
    let expected = ["shard 0 of rooms", "election game"];
    assert_eq!(owners_before(&mut before, "bookmark").await, expected);
    let mut after = open(&server, "", json!({"sequence": 2, "add": ["GAME"]})).await;
    assert_eq!(owners_before(&mut after, "initial-state-end").await, expected);
}
