//! Tests of the target list for Prometheus. A single unexpected value would make Prometheus reject
//! the whole list.

use serde_json::{Value, json};

use crate::support::Server;
use roster_api::registry::Unavailable;

const TARGETS: &str = "/v1/prometheus/targets";

async fn targets(server: &Server, query: &str) -> Vec<String> {
    let reply = server.get(&format!("{TARGETS}{query}")).await;
    assert_eq!(reply.status.as_u16(), 200, "{}", reply.text());
    assert_eq!(reply.header("content-type"), "application/json");
    let groups = reply.json();
    let groups = groups.as_array().expect("a list").iter();
    groups.map(|group| group["targets"][0].as_str().expect("a string").to_owned()).collect()
}

#[tokio::test(start_paused = true)]
async fn an_instance_is_a_target_with_labels_that_are_all_strings() {
    let server = Server::new();
    let record = r#"{"ip":"10.0.0.1","port":8080,"hostname":"h","version":"2","zone":"a","metadata":{"build":"47"}}"#;
    server.call("PUT /v1/apps/pay/instances/a", record).await;
    insta::assert_snapshot!(server.get(TARGETS).await.text(), @r#"[{"targets":["10.0.0.1:8080"],"labels":{"__meta_roster_app":"pay","__meta_roster_id":"a","__meta_roster_ip":"10.0.0.1","__meta_roster_port":"8080","__meta_roster_hostname":"h","__meta_roster_version":"2","__meta_roster_zone":"a","__meta_roster_state":"up","__meta_roster_metadata_build":"47"}}]"#);
}

/// Prometheus 2 would reject all targets if the name of a single label had characters such as `-`
/// or `.`.
#[tokio::test(start_paused = true)]
async fn metadata_keys_are_sanitized_for_use_as_labels() {
    let server = Server::new();
    let metadata = json!({"a-b": "1", "a.b": "2", "größe": "3", "": "4", "Up_9": "5"});
    let record = json!({"ip": "10.0.0.1", "port": 1, "metadata": metadata});
    server.call("PUT /v1/apps/pay/instances/a", &record.to_string()).await;
    let groups = server.get(TARGETS).await;
    let labels = groups.json()[0]["labels"].take();
    let own = labels.as_object().expect("labels").iter().filter_map(|(name, value)| {
        Some((name.strip_prefix("__meta_roster_metadata_")?.to_owned(), value.clone()))
    });
    let expected = json!({"": "4", "Up_9": "5", "a_b": "2", "gr__e": "3"});
    assert_eq!(Value::Object(own.collect()), expected);
    assert_eq!(groups.text().matches("metadata_a_b").count(), 1, "each name is there once");
}

#[tokio::test(start_paused = true)]
async fn instances_that_cannot_be_reached_are_left_out_and_ipv6_has_brackets() {
    let server = Server::new();
    for (id, record) in [
        ("a", r#"{"ip":"fd00::1","port":8080}"#),
        ("b", r#"{"ip":"fe80::1%eth0","port":8080}"#),
        ("c", r#"{"ip":"host-1","port":65535}"#),
        ("no-port", r#"{"ip":"10.0.0.1"}"#),
        ("no-ip", r#"{"port":8080}"#),
        ("neither", "{}"),
    ] {
        server.call(&format!("PUT /v1/apps/pay/instances/{id}"), record).await;
    }
    // Sentinel's heartbeats may have port numbers above 65,535. Such instances are not targets.
    server.call("POST /registry/machine?app=pay&ip=10.0.0.2&port=70000", "").await;
    let reachable = ["[fd00::1]:8080", "[fe80::1%eth0]:8080", "host-1:65535"];
    assert_eq!(targets(&server, "").await, reachable);
}

/// The response must be an empty list: after an error, Prometheus would keep its old targets.
#[tokio::test(start_paused = true)]
async fn an_unknown_app_and_an_empty_cluster_have_no_targets() {
    let server = Server::new();
    for query in ["", "?app=pay", "?app=pay&filter=id"] {
        assert_eq!(server.get(&format!("{TARGETS}{query}")).await.text(), "[]", "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn targets_can_be_selected_by_app_and_filter_and_are_never_paged() {
    let server = Server::new();
    let items: Vec<_> = (0..700)
        .map(|n| {
            let app = ["cart", "pay"][n % 2];
            let zone = ["x", "y"][n / 2 % 2];
            json!({"op": "register", "app": app, "id": format!("i{n:03}"), "ip": "10.0.0.1", "port": n + 1, "zone": zone})
        })
        .collect();
    server.call("POST /v1/instances:batch", &json!({"items": items}).to_string()).await;
    for (query, count) in [
        ("", 700),
        ("?app=pay", 350),
        ("?filter=zone=x", 350),
        ("?app=pay&filter=zone=x", 175),
        ("?filter=state!=up", 0),
    ] {
        assert_eq!(targets(&server, query).await.len(), count, "{query}");
    }
    let wrong = server.get(&format!("{TARGETS}?filter=zone%20in")).await;
    assert_eq!(wrong.problem(), (400, "invalid-filter".into()));
}

/// The node caches the list of targets, so every kind of change must invalidate that cache.
#[tokio::test(start_paused = true)]
async fn every_change_of_an_instance_is_in_the_next_response() {
    let server = Server::new();
    let path = "/v1/apps/pay/instances/a";
    for (line, body, expected) in [
        (format!("PUT {path}"), r#"{"ip":"10.0.0.1","port":1}"#, "10.0.0.1:1 up"),
        (format!("PUT {path}"), r#"{"ip":"10.0.0.1","port":2}"#, "10.0.0.1:2 up"),
        (format!("PUT {path}/override"), r#"{"state":"draining"}"#, "10.0.0.1:2 draining"),
        (format!("DELETE {path}/override"), "", "10.0.0.1:2 up"),
        (format!("DELETE {path}"), "", ""),
    ] {
        server.call(&line, body).await;
        let groups = server.get(TARGETS).await.json();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let group = &groups[0];
        let state = text(&group["labels"]["__meta_roster_state"]);
        assert_eq!(format!("{} {state}", text(&group["targets"][0])).trim(), expected, "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_targets_come_from_memory_and_are_marked_stale() {
    let server = Server::new();
    server.call("PUT /v1/apps/pay/instances/a", r#"{"ip":"10.0.0.1","port":1}"#).await;
    assert_eq!(server.get(TARGETS).await.header("roster-consistency"), "linearizable");
    *server.registry.fail.lock() = Some(Unavailable::NoLeader("election".into()));
    assert_eq!(targets(&server, "").await, ["10.0.0.1:1"]);
    assert_eq!(server.get(TARGETS).await.header("roster-consistency"), "stale");
}
