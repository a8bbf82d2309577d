//! Tests of the commands that print lists: paging, `--limit`, and output as tables, names or JSON.

use axum::response::Response;
use serde_json::{Value, json};

use crate::responses;
use crate::run::{Running, ended, out};
use scripted_node::{Action, Scripted, Then, endpoints, stream, unused_address};

fn instance(id: &str, state: &str) -> Value {
    responses::instance(
        json!({"app": "a/b", "id": id, "state": state, "metadata": {"build": "47"}}),
    )
}

fn page(ids: &[(&str, &str)], next: Option<&str>) -> Action {
    let instances: Vec<Value> = ids.iter().map(|(id, state)| instance(id, state)).collect();
    Action::ApiResponse(200, json!({"instances": instances, "next_cursor": next, "revision": 9}))
}

fn two_pages() -> [Action; 2] {
    [page(&[("x", "up"), ("a-longer-id", "suspect")], Some("c1")), page(&[("z", "up")], None)]
}

const HEADER: &str = "APP  ID           ADDRESS        STATE    ZONE  VERSION  WEIGHT";

#[tokio::test]
async fn all_pages_form_one_table() {
    let node = Scripted::start(two_pages()).await;
    let table = out(&["instance", "list", "a/b"], &endpoints(&[&node])).await;
    let lines = [
        HEADER,
        "a/b  x            10.0.0.1:8719  up       -     1.0           1",
        "a/b  a-longer-id  10.0.0.1:8719  suspect  -     1.0           1",
        "a/b  z            10.0.0.1:8719  up       -     1.0           1",
    ];
    assert_eq!(table.lines().collect::<Vec<_>>(), lines);
    let path = "GET /v1/apps/a%2Fb/instances?limit=10000";
    assert_eq!(node.lines(), [path.to_owned(), format!("{path}&cursor=c1")]);
}

#[tokio::test]
async fn an_ipv6_address_has_brackets_before_its_port() {
    let mut instance = instance("x", "up");
    instance["ip"] = json!("fd00::1");
    let event = json!({"event": "put", "kind": "instance", "revision": 7, "app": "a/b", "id": "x",
        "incarnation": 7, "value": instance});
    let shard = json!({"shard": "a/x", "app": "a", "instance": "x", "ip": "fd00::1", "port": 8719,
        "holder": null, "fencing_token": 0, "next": null, "deleted": false});
    for (command, list, item) in [
        (&["instance", "list"][..], "instances", instance),
        (&["shards", "list", "polling"], "shards", shard),
        (&["events"], "events", event),
    ] {
        let page = json!({list: [item], "next_cursor": null, "revision": 9, "covered": [[1, 9]],
            "first_revision": 1});
        let node = Scripted::start([Action::ApiResponse(200, page)]).await;
        let shown = out(command, &endpoints(&[&node])).await;
        assert!(shown.contains(" [fd00::1]:8719 "), "{command:?}: {shown}");
    }
}

#[tokio::test]
async fn names_are_accepted_by_other_commands() {
    let node = Scripted::start(two_pages()).await;
    let names = out(&["instance", "list", "-o", "name"], &endpoints(&[&node])).await;
    assert_eq!(names, "a%2Fb/x\na%2Fb/a-longer-id\na%2Fb/z\n");
    let renewed = json!({"ttl": "30s", "heartbeat_interval": "10s", "revision": 9});
    let node = Scripted::start([Action::ApiResponse(200, renewed)]).await;
    out(&["instance", "heartbeat", "a%2Fb/x"], &endpoints(&[&node])).await;
    assert_eq!(node.lines(), ["PUT /v1/apps/a%2Fb/instances/x/heartbeat"]);
}

#[tokio::test]
async fn json_output_has_the_pages_as_the_node_sent_them() {
    let node = Scripted::start(two_pages()).await;
    let output = out(&["instance", "list", "-o", "json"], &endpoints(&[&node])).await;
    let pages: Vec<Value> =
        output.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!(pages.len(), 2);
    assert_eq!(pages[0]["instances"][1]["id"], "a-longer-id");
    assert_eq!(pages[0]["next_cursor"], "c1");
}

#[tokio::test]
async fn a_limit_ends_the_list_and_is_passed_to_the_node() {
    let node = Scripted::start(two_pages()).await;
    let arguments = ["instance", "list", "--limit", "3", "-o", "name", "--filter", "weight!=0"];
    let names = out(&arguments, &endpoints(&[&node])).await;
    assert_eq!(names.lines().count(), 3);
    let path = "GET /v1/instances?filter=weight%21%3D0&limit=";
    assert_eq!(node.lines(), [format!("{path}3"), format!("{path}1&cursor=c1")]);
}

#[tokio::test]
async fn wide_tables_have_more_columns_and_headers_can_be_omitted() {
    let node = Scripted::start([page(&[("x", "up")], None)]).await;
    let wide = out(&["instance", "list", "-o", "wide"], &endpoints(&[&node])).await;
    assert!(wide.contains("LAST HEARTBEAT") && wide.contains("build=47"), "{wide}");
    assert_eq!(node.lines(), ["GET /v1/instances?heartbeats=true&limit=10000"]);
    let node = Scripted::start([page(&[("x", "up")], None)]).await;
    let bare = out(&["instance", "list", "--no-headers"], &endpoints(&[&node])).await;
    assert_eq!(bare.lines().count(), 1, "{bare}");
    let node = Scripted::start([page(&[], None)]).await;
    assert_eq!(out(&["instance", "list", "--no-headers"], &endpoints(&[&node])).await, "");
}

#[tokio::test]
async fn states_are_coloured_only_on_request() {
    for (flags, is_coloured) in [(&[][..], false), (&["--color", "always"], true)] {
        let node = Scripted::start([page(&[("x", "suspect")], None)]).await;
        let table = [&["instance", "list"], flags].concat();
        let table = out(&table, &endpoints(&[&node])).await;
        assert_eq!(table.contains("\x1b[31msuspect\x1b[0m"), is_coloured, "{table:?}");
    }
}

#[tokio::test]
async fn omitted_self_preservation_scopes_are_counted() {
    let status = json!({
        "settings": {"threshold_percent": 25, "app_threshold_percent": 50, "window": "1m",
                     "min_sessions": 10, "min_sessions_of_all": 30, "evict_within": "15m",
                     "eviction_rate": 10_000},
        "scopes": [{"scope": "all", "since": "2026-11-21T20:36:19.350Z", "missing": 9, "of": 10,
                    "evictions_per_minute": 1.0, "revision": 7}],
        "more": 41, "overrides": [], "suspect": 9, "revision": 9,
    });
    let node = Scripted::start([Action::ApiResponse(200, status)]).await;
    let shown = out(&["cluster", "evictions", "show"], &endpoints(&[&node])).await;
    assert!(shown.contains("and 41 more with fewer expired instances"), "{shown}");
}

#[tokio::test]
async fn deleting_an_app_with_instances_needs_yes_without_a_terminal() {
    let counts = json!({"up": 3, "suspect": 0, "starting": 0, "unhealthy": 0, "draining": 2, "maintenance": 0});
    let app = json!({"app": "pay", "kind": 0, "metrics": false, "counts": counts, "revision": 5});
    let empty = |list: &str| Action::ApiResponse(200, json!({list: [], "revision": 5}));
    let no_ring = scripted_node::problem(404, "no-ring", "none");
    let responses =
        [Action::ApiResponse(200, app), empty("documents"), empty("overrides"), no_ring];
    let node = Scripted::start(responses).await;
    let rejected = ended(&["app", "delete", "pay", "--cascade"], &endpoints(&[&node])).await;
    assert_eq!(rejected.code, Some(2), "{rejected:?}");
    assert!(
        rejected.error.contains("5 instances") && rejected.error.contains("--yes"),
        "{rejected:?}"
    );
    assert!(node.lines().iter().all(|line| line.starts_with("GET ")), "something was deleted");
    let deleted = json!({"app": "pay", "instances": 5, "revision": 6});
    let node = Scripted::start([Action::ApiResponse(200, deleted)]).await;
    out(&["app", "delete", "pay", "--cascade", "--yes"], &endpoints(&[&node])).await;
    assert_eq!(node.lines(), ["DELETE /v1/apps/pay?cascade=true"]);
}

/// Starts a scripted node that is ready and responds to `/v1/cluster` and `/v1/node` with the given
/// bodies.
async fn serving(cluster: Value, node: Value) -> Scripted {
    Scripted::on([
        ("/v1/cluster", vec![Action::ApiResponse(200, cluster)]),
        ("/v1/node", vec![Action::ApiResponse(200, node)]),
        ("/readyz", vec![Action::ApiResponse(200, json!("ok"))]),
    ])
    .await
}

#[tokio::test]
async fn the_cluster_is_shown_by_a_node_that_belongs_to_it() {
    let cluster = |id: Option<&str>, nodes: Value| {
        let status = json!({"cluster_id": id, "leader": id.map(|_| "3"), "nodes": nodes});
        let node = json!({"cluster_id": id, "leader": "3"});
        serving(responses::cluster(status), responses::node("3", node))
    };
    let member = json!([responses::member("3", json!({}))]);
    let new_disks = [cluster(None, json!([])).await, cluster(None, json!([])).await];
    let node = cluster(Some("01J"), member).await;
    let all = endpoints(&[&new_disks[0], &new_disks[1], &node]);
    let text = out(&["cluster", "show"], &all).await;
    let begin = "cluster 01J; node 3 is the leader in term 7\nwrites succeed\n";
    assert!(text.starts_with(begin), "{text}");
    assert!(text.contains("10.0.0.3:7400"), "{text}");
}

#[tokio::test]
async fn differences_between_nodes_are_shown() {
    let member = |id: &str, role: Option<&str>, version| {
        responses::member(id, json!({"role": role, "version": version}))
    };
    let node = async |id: &str, leader: Option<&str>, of_second: Option<&str>, hash: &str| {
        let nodes = json!([member("1", Some("leader"), "0.1.0"), member("2", of_second, "0.2.0")]);
        let cluster = responses::cluster(json!({"leader": leader, "nodes": nodes}));
        let node = json!({"leader": leader, "state_hashes": [[1024, "ab"], [2048, hash]]});
        serving(cluster, responses::node(id, node)).await
    };
    let first = node("1", Some("1"), None, "cd").await;
    let second = node("2", None, Some("follower"), "ef").await;
    let text = out(&["cluster", "show"], &endpoints(&[&first, &second])).await;
    for part in [
        "the state of node 1 and node 2 has diverged at or before revision 2048",
        "node 2 is reachable from this machine, but not from node 1. ",
        "nobody (according to node 2), node 1 (according to node 1)",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[tokio::test]
async fn writes_succeed_through_a_drained_node_unless_another_check_fails() {
    for (failed, code, text) in [
        (json!(["in_service"]), 0, "\nwrites succeed\n"),
        (json!(["disk", "in_service"]), 5, "\nwrites fail: the reasons"),
    ] {
        let cluster = responses::cluster(json!({}));
        let rejection = json!({
            "code": "not-ready", "detail": "the reasons", "failed_checks": failed,
            "outcome": "none", "retryable": true,
        });
        let node = Scripted::on([
            ("/v1/cluster", vec![Action::ApiResponse(200, cluster)]),
            ("/v1/node", vec![Action::ApiResponse(200, responses::node("3", json!({})))]),
            ("/readyz", vec![Action::ApiResponse(503, rejection)]),
        ])
        .await;
        let shown = ended(&["cluster", "show"], &endpoints(&[&node])).await;
        assert!(shown.code == Some(code) && shown.out.contains(text), "{failed}: {shown:?}");
    }
}

#[tokio::test]
async fn writes_fail_through_a_ready_node_that_reaches_neither_a_majority_nor_another_leader() {
    for (leader, code, text) in [
        ("1", 0, "\nwrites succeed\n"),
        ("3", 5, "\nwrites fail: node 3 does not reach a majority"),
    ] {
        let members = ["1", "2", "3", "4", "5"].map(|id| {
            let role =
                if id == leader { Some("leader") } else { (id == "3").then_some("follower") };
            responses::member(id, json!({"role": role, "api": unused_address()}))
        });
        let cluster = responses::cluster(json!({"leader": leader, "nodes": members}));
        let node = serving(cluster, responses::node("3", json!({"leader": leader}))).await;
        let shown = ended(&["cluster", "show"], &endpoints(&[&node])).await;
        assert!(shown.code == Some(code) && shown.out.contains(text), "{leader}: {shown:?}");
    }
}

#[tokio::test]
async fn a_watched_list_also_shows_changes_without_an_event() {
    let page = |names: &[&str]| {
        let session = |(id, name): (usize, &&str)| {
            responses::session(json!({"session": id.to_string(), "name": name}))
        };
        let sessions: Vec<_> = names.iter().enumerate().map(session).collect();
        json!({"sessions": sessions, "next_cursor": null, "revision": 9})
    };
    let first = Response::builder().status(200).header("roster-revision", "9");
    let first = first.body(page(&["old"]).to_string().into()).expect("a response");
    let bookmark = r#"{"event":"bookmark","revision":9}"#;
    let node = Scripted::on([
        ("/v1/watch", vec![stream(&[bookmark], Then::Stay)]),
        ("/v1/sessions", vec![Action::Raw(first), Action::ApiResponse(200, page(&["old", "new"]))]),
    ])
    .await;
    let mut sessions = Running::start(&["session", "list", "--watch"], &endpoints(&[&node]));
    sessions.line_with("old").await;
    sessions.line_with("new").await;
}
