//! Shard sets over HTTP: assignments, handovers, plans and scaling.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::support::Server;
use futures::future::join;
use futures::poll;
use roster_api::registry::{Store, Unavailable};
use roster_registry::command::{Command, EncodedCommand, Suspect, SuspectChange};
use roster_registry::names::InstanceKey;
use serde_json::{Value, json};
use tokio::time::Instant;

const SET: &str = "/v1/shard-sets/main";
const JSON: (&str, &str) = ("content-type", "application/json");

async fn register(server: &Server, app: &str, id: &str) {
    let body = r#"{"ip":"10.0.0.1","port":8719,"zone":"z","ttl":"30s"}"#;
    let app = app.replace('%', "%25").replace('/', "%2F");
    let response = server.call(&format!("PUT /v1/apps/{app}/instances/{id}"), body).await;
    assert!(response.status.is_success(), "{}", response.text());
}

/// Returns a server with workers `f1`, `f2`, … and assigned shards `pay/s1`, `pay/s2`, ….
async fn set_of(workers: usize, shards: usize) -> Server {
    let server = Server::new();
    server.call("PUT /v1/apps/fetchers", "{}").await;
    for n in 1..=workers {
        register(&server, "fetchers", &format!("f{n}")).await;
    }
    for n in 1..=shards {
        register(&server, "pay", &format!("s{n}")).await;
    }
    put_set(&server, r#"{"workers":"fetchers","apps":["pay"]}"#).await;
    server.registry.rebalance("main").await;
    server
}

async fn put_set(server: &Server, body: &str) {
    let response = server.call(&format!("PUT {SET}"), body).await;
    assert!(response.status.is_success(), "{}", response.text());
}

/// Returns a worker's shards with their fencing tokens, and whether each is being revoked.
async fn held(server: &Server, worker: &str) -> Vec<(String, u64, bool)> {
    let view = server.get(&format!("{SET}/workers/{worker}")).await.json();
    let shards = view["shards"].as_array().expect("shards").iter();
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let held = |shard: &Value| {
        let fencing_token = shard["fencing_token"].as_u64().expect("a grant");
        (text(&shard["shard"]), fencing_token, shard["revoking"].as_bool().expect("a flag"))
    };
    shards.map(held).collect()
}

fn releases(held: &[(String, u64, bool)]) -> String {
    let shards = held
        .iter()
        .map(|(shard, fencing_token, _)| json!({"shard": shard, "fencing_token": fencing_token}));
    json!({"shards": shards.collect::<Vec<_>>()}).to_string()
}

async fn listed(server: &Server, query: &str) -> Vec<String> {
    let list = server.get(&format!("{SET}/shards{query}")).await.json();
    let shards = list["shards"].as_array().unwrap_or_else(|| panic!("{list}")).iter();
    shards.map(|shard| shard["shard"].as_str().expect("an id").to_owned()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_shard_set_is_created_read_changed_and_deleted() {
    let server = Server::new();
    let body = r#"{"workers":"fetchers","apps":["*"],"copies":2,
        "scaling":{"shards_per_worker":4,"max":9}}"#;
    let rejected = server.call(&format!("PUT {SET}"), body).await;
    assert_eq!(rejected.problem(), (404, "unknown-app".into()));
    register(&server, "fetchers", "f1").await;
    register(&server, "pay", "a").await;
    let made = server.call(&format!("PUT {SET}"), body).await;
    insta::assert_snapshot!(made.text(), @r#"{"set":"main","revision":4}"#);
    assert_eq!((made.status.as_u16(), made.header("etag")), (201, "\"r4\""));
    server.registry.rebalance("main").await;
    let read = server.get(SET).await;
    insta::assert_snapshot!(read.text(), @r#"{"set":"main","workers":"fetchers","apps":["*"],"copies":2,"scaling":{"shards_per_worker":4,"min":1,"max":9,"cooldown":"5m"},"metadata":{},"cost":"equal","zone_affinity":false,"handover":"stop-first","counts":{"shards":1,"assigned":1,"pending":0,"unassigned":0,"suspect":0,"deleted":0,"quarantined":0,"failed":0,"reserved":0,"overdue":0,"workers":1,"available_workers":1,"suspect_workers":0,"failing_workers":0},"imbalance":0,"total_cost":1.0,"peak_to_mean":1.0,"epoch":5,"revision":4}"#);
    assert_eq!(read.header("etag"), "\"r4\"", "changes of its shards do not change the etag");
    let list = server.get("/v1/shard-sets").await;
    insta::assert_snapshot!(list.text(), @r#"{"shard_sets":[{"set":"main","workers":"fetchers","apps":["*"],"copies":2,"scaling":{"shards_per_worker":4,"min":1,"max":9,"cooldown":"5m"},"metadata":{},"cost":"equal","zone_affinity":false,"handover":"stop-first","counts":{"shards":1,"assigned":1,"pending":0,"unassigned":0,"suspect":0,"deleted":0,"quarantined":0,"failed":0,"reserved":0,"overdue":0,"workers":1,"available_workers":1,"suspect_workers":0,"failing_workers":0},"imbalance":0,"total_cost":1.0,"peak_to_mean":1.0,"epoch":5,"revision":4}],"next_cursor":null,"revision":5}"#);
    let body = r#"{"workers":"fetchers","apps":["pay","cart"]}"#;
    let changed = server.call(&format!("PUT {SET}"), body).await;
    assert_eq!((changed.status.as_u16(), changed.header("etag")), (200, "\"r6\""));
    let read = server.get(SET).await.json();
    assert_eq!((&read["apps"], &read["scaling"]), (&json!(["cart", "pay"]), &Value::Null));
    insta::assert_snapshot!(server.call(&format!("DELETE {SET}"), "").await.text(), @r#"{"set":"main","revision":7}"#);
    for line in [
        format!("GET {SET}"),
        format!("DELETE {SET}"),
        format!("GET {SET}/shards"),
        format!("GET {SET}/workers"),
        format!("GET {SET}/workers/f1"),
        format!("GET {SET}/workers/f1?index=1&wait=10m"),
        format!("GET {SET}/scaling"),
        format!("POST {SET}/plan"),
    ] {
        let reply = server.call(&line, "").await;
        assert_eq!(reply.problem(), (404, "unknown-shard-set".into()), "{line}");
    }
    for line in [format!("POST {SET}/release"), format!("POST {SET}/workers/f1/release")] {
        let reply = server.call(&line, r#"{"shards":[]}"#).await;
        assert_eq!(reply.problem(), (404, "unknown-shard-set".into()), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_set_takes_only_instances_with_its_metadata() {
    let server = Server::new();
    register(&server, "fetchers", "f1").await;
    for (id, metadata) in [("a", r#"{"app_type":"0"}"#), ("b", r#"{"app_type":"1"}"#), ("c", "{}")]
    {
        let body = format!(r#"{{"ip":"10.0.0.1","port":1,"metadata":{metadata}}}"#);
        server.call(&format!("PUT /v1/apps/pay/instances/{id}"), &body).await;
    }
    let body = r#"{"workers":"fetchers","apps":["*"],"metadata":{"app_type":null}}"#;
    put_set(&server, body).await;
    assert_eq!(listed(&server, "").await, ["pay/a", "pay/b"]);
    assert_eq!(server.get(SET).await.json()["metadata"], json!({"app_type": null}));
    put_set(&server, &body.replace("null", r#""1""#)).await;
    assert_eq!(listed(&server, "").await, ["pay/b"]);
    server.call("PATCH /v1/apps/pay/instances/c", r#"{"metadata":{"app_type":"1"}}"#).await;
    assert_eq!(listed(&server, "").await, ["pay/b", "pay/c"]);
    assert_eq!(listed(&server, "?limit=1&after=pay%2Fb").await, ["pay/c"]);
}

#[tokio::test(start_paused = true)]
async fn a_worker_reads_the_addresses_of_its_shards() {
    let server = set_of(1, 2).await;
    server.call("DELETE /v1/apps/pay/instances/s1", "").await;
    let view = server.get(&format!("{SET}/workers/f1")).await;
    insta::assert_snapshot!(view.text(), @r#"{"epoch":7,"worker":"f1","shards":[{"shard":"pay/s1","app":"pay","instance":"s1","ip":null,"port":null,"fencing_token":6,"revoking":true},{"shard":"pay/s2","app":"pay","instance":"s2","ip":"10.0.0.1","port":8719,"fencing_token":6,"revoking":false}],"prepare_timeout":"5m"}"#);
    let watched = "GET /v1/events?app=fetchers&kind=worker&order=desc&limit=2";
    let events = server.call(watched, "").await.json()["events"].take();
    let shards = events.as_array().expect("events").iter().map(|event| {
        let value = &event["value"];
        ["shard", "app", "instance", "ip", "port"].map(|field| value[field].clone())
    });
    let shards: Vec<_> = shards.collect();
    assert_eq!(
        shards,
        [
            [json!("pay/s1"), json!("pay"), json!("s1"), Value::Null, Value::Null],
            [json!("pay/s2"), json!("pay"), json!("s2"), json!("10.0.0.1"), json!(8719)],
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn conditions_guard_sets() {
    let server = set_of(1, 1).await;
    let body = r#"{"workers":"fetchers","apps":["pay"]}"#;
    let create = [JSON, ("if-none-match", "*")];
    let reply = server.call_with(&format!("PUT {SET}"), &create, body).await;
    assert_eq!(reply.problem(), (412, "shard-set-exists".into()));
    for line in [format!("PUT {SET}"), format!("DELETE {SET}")] {
        let reply = server.call_with(&line, &[JSON, ("if-match", "\"r1\"")], body).await;
        assert_eq!(reply.problem(), (412, "precondition-failed".into()), "{line}");
    }
    let tag = server.get(SET).await.header("etag").to_owned();
    let reply = server.call_with(&format!("DELETE {SET}"), &[("if-match", &tag)], "").await;
    assert_eq!(reply.status.as_u16(), 200);
}

#[tokio::test(start_paused = true)]
async fn invalid_input_names_the_field_and_writes_nothing() {
    let server = set_of(1, 1).await;
    let written = server.registry.written();
    let set = |rest: &str| format!(r#"{{"workers":"fetchers",{rest}}}"#);
    let scaling = |policy: &str| set(&format!(r#""apps":["pay"],"scaling":{{{policy}}}"#));
    let apps: Vec<_> = (0..1001).map(|n| format!("a{n}")).collect();
    let many_apps = set(&format!(r#""apps":{}"#, json!(apps)));
    let long = "x".repeat(roster_registry::limits::METADATA_BYTES_MAX);
    let shard = r#"{"shard":"pay/s1","fencing_token":1}"#;
    let many = format!(r#"{{"shards":[{}{shard}]}}"#, format!("{shard},").repeat(10_000));
    let too_many = format!(r#"{{"leave":[{}"a"]}}"#, r#""a","#.repeat(10_000));
    let put = format!("PUT {SET}");
    let plan = format!("POST {SET}/plan");
    let release = format!("POST {SET}/workers/f1/release");
    for (line, body, status, code) in [
        (put.as_str(), r#"{"apps":["pay"]}"#.to_owned(), 400, "invalid-workers"),
        (&put, r#"{"workers":"","apps":["pay"]}"#.into(), 400, "invalid-workers"),
        (&put, r#"{"workers":"fetchers"}"#.into(), 400, "invalid-apps"),
        (&put, set(r#""apps":[]"#), 400, "invalid-apps"),
        (&put, set(r#""apps":["*","pay"]"#), 400, "invalid-apps"),
        (&put, set(r#""apps":["pay",""]"#), 400, "invalid-apps"),
        (&put, set(r#""apps":["pay",7]"#), 400, "invalid-apps"),
        (&put, many_apps, 400, "invalid-apps"),
        (&put, set(r#""apps":["pay"],"metadata":["a"]"#), 400, "invalid-metadata"),
        (
            &put,
            set(&format!(r#""apps":["pay"],"metadata":{{"a":"{long}"}}"#)),
            400,
            "invalid-metadata",
        ),
        (&put, set(r#""apps":["pay"],"copies":0"#), 400, "invalid-copies"),
        (&put, set(r#""apps":["pay"],"copies":17"#), 400, "invalid-copies"),
        (&put, set(r#""apps":["pay"],"copies":300"#), 400, "invalid-copies"),
        (&put, set(r#""apps":["pay"],"standbys":2"#), 400, "unknown-field"),
        (&put, scaling(""), 400, "invalid-scaling"),
        (&put, scaling(r#""shards_per_worker":1"#), 400, "invalid-scaling"),
        (&put, scaling(r#""max":1"#), 400, "invalid-scaling"),
        (&put, scaling(r#""shards_per_worker":0,"max":1"#), 400, "invalid-scaling"),
        (&put, scaling(r#""shards_per_worker":1,"max":0,"min":0"#), 400, "invalid-scaling"),
        (&put, scaling(r#""shards_per_worker":1,"max":2,"min":3"#), 400, "invalid-scaling"),
        (&put, scaling(r#""shards_per_worker":1,"max":-2"#), 400, "invalid-scaling"),
        (&put, scaling(r#""shards_per_worker":1,"max":2,"cooldown":5"#), 400, "invalid-scaling"),
        (&put, scaling(r#""shards_per_worker":1,"max":2,"cool":"5s""#), 400, "unknown-field"),
        ("PUT /v1/shard-sets/%FF", set(r#""apps":["pay"]"#), 400, "invalid-set"),
        ("PUT /v1/shard-sets/a%00", set(r#""apps":["pay"]"#), 400, "invalid-set"),
        (&format!("GET {SET}/workers/%00"), String::new(), 400, "invalid-id"),
        (&format!("GET {SET}/workers/f2"), String::new(), 404, "unknown-instance"),
        (&format!("GET {SET}/shards?worker=f2"), String::new(), 404, "unknown-instance"),
        (&format!("GET {SET}/shards?limit=0"), String::new(), 400, "invalid-limit"),
        (&format!("GET {SET}/shards?cursor=x"), String::new(), 400, "invalid-cursor"),
        (&format!("GET {SET}/shards?deleted=maybe"), String::new(), 400, "invalid-deleted"),
        (&release, "{}".into(), 400, "invalid-shards"),
        (&release, r#"{"shards":[{"shard":"pay/s1"}]}"#.into(), 400, "invalid-fencing_token"),
        (&release, r#"{"shards":[{"shard":"","fencing_token":1}]}"#.into(), 400, "invalid-shard"),
        (&release, many, 413, "too-large"),
        (&plan, r#"{"leave":["f2"]}"#.into(), 400, "invalid-leave"),
        (&plan, r#"{"join":[{"id":"f2","weight":1025}]}"#.into(), 400, "invalid-weight"),
        (&plan, r#"{"join":[{"id":"f2","zone":"a\nb"}]}"#.into(), 400, "invalid-zone"),
        (&plan, too_many, 413, "too-large"),
    ] {
        let reply = server.call(line, &body).await;
        assert_eq!(reply.problem(), (status, code.into()), "{line}: {}", reply.text());
    }
    assert_eq!(server.registry.written(), written);
}

#[tokio::test(start_paused = true)]
async fn a_shard_moves_to_its_next_worker_when_its_holder_releases_it() {
    let server = set_of(1, 4).await;
    register(&server, "fetchers", "f2").await;
    server.registry.rebalance("main").await;
    let of_one = held(&server, "f1").await;
    let leaving: Vec<_> = of_one.iter().filter(|(_, _, release)| *release).cloned().collect();
    assert_eq!((of_one.len(), leaving.len()), (4, 2), "{of_one:?}");
    assert_eq!(held(&server, "f2").await, []);
    let workers = server.get(&format!("{SET}/workers")).await.text();
    insta::assert_snapshot!(workers, @r#"{"workers":[{"id":"f1","ip":"10.0.0.1","port":8719,"weight":1,"zone":"z","state":"up","held":4,"incoming":0,"revoking":2,"load":2,"total_cost":2.0},{"id":"f2","ip":"10.0.0.1","port":8719,"weight":1,"zone":"z","state":"up","held":0,"incoming":2,"revoking":0,"load":2,"total_cost":2.0}],"next_cursor":null,"revision":10}"#);

    let (shard, fencing_token, _) = leaving[0].clone();
    let stale = format!(
        r#"{{"shard":"pay/none","fencing_token":{fencing_token}}},{{"shard":"{shard}","fencing_token":1}}"#
    );
    let body = releases(&leaving).replace("]}", &format!(",{stale}]}}"));
    let response = server.call(&format!("POST {SET}/workers/f1/release"), &body).await;
    insta::assert_snapshot!(response.text(), @r#"{"results":[{"shard":"pay/s1"},{"shard":"pay/s4"},{"shard":"pay/none","code":"stale-fencing-token","detail":"no worker holds the shard with this fencing token","outcome":"none","holder":null,"fencing_token":0},{"shard":"pay/s1","code":"stale-fencing-token","detail":"\"f2\" holds the shard with fencing token 11","outcome":"none","holder":"f2","fencing_token":11}],"revision":11}"#);
    let got: Vec<_> = held(&server, "f2").await;
    let revision = response.json()["revision"].as_u64().expect("a revision");
    let expected: Vec<_> =
        leaving.into_iter().map(|(shard, _, _)| (shard, revision, false)).collect();
    assert_eq!(got, expected, "the new fencing tokens equal the revision of the release");
}

#[tokio::test(start_paused = true)]
async fn only_the_holder_or_an_operator_can_release_a_shard() {
    let server = set_of(2, 2).await;
    let of_one = held(&server, "f1").await;
    let body = releases(&of_one);
    let other = server.call(&format!("POST {SET}/workers/f2/release"), &body).await.json();
    assert_eq!(other["results"][0]["code"], "stale-fencing-token");
    assert_eq!(other["results"][0]["holder"], "f1");
    assert_eq!(other["results"][0]["fencing_token"], of_one[0].1);
    assert_eq!(held(&server, "f1").await, of_one);
    let operator = server.call(&format!("POST {SET}/release"), &body).await.json();
    assert_eq!(operator["results"], json!([{"shard": of_one[0].0}]));
    assert_eq!(held(&server, "f1").await, []);
    let again = server.call(&format!("POST {SET}/release"), &body).await.json();
    assert_eq!(again["results"][0]["code"], "stale-fencing-token", "the fencing token is outdated");
}

#[tokio::test(start_paused = true)]
async fn a_deleted_shard_is_listed_until_its_holder_releases_it() {
    let server = set_of(1, 2).await;
    server.call("DELETE /v1/apps/pay/instances/s1", "").await;
    assert_eq!(listed(&server, "").await, ["pay/s2"]);
    let deleted = server.get(&format!("{SET}/shards?deleted=true")).await;
    insta::assert_snapshot!(deleted.text(), @r#"{"shards":[{"shard":"pay/s1","app":"pay","instance":"s1","ip":null,"port":null,"holder":"f1","fencing_token":6,"next":null,"deleted":true,"state":"deleted","detail":"waits for f1 to release it","cost":1.0},{"shard":"pay/s2","app":"pay","instance":"s2","ip":"10.0.0.1","port":8719,"holder":"f1","fencing_token":6,"next":null,"deleted":false,"state":"held","cost":1.0}],"next_cursor":null,"revision":7}"#);
    assert_eq!(listed(&server, "?worker=f1").await, ["pay/s2"]);
    assert_eq!(listed(&server, "?worker=f1&deleted=true").await, ["pay/s1", "pay/s2"]);
    let of_one = held(&server, "f1").await;
    assert_eq!(of_one.iter().map(|(_, _, release)| *release).collect::<Vec<_>>(), [true, false]);
    server.call(&format!("POST {SET}/workers/f1/release"), &releases(&of_one[..1])).await;
    assert_eq!(listed(&server, "?deleted=true").await, ["pay/s2"]);
}

#[tokio::test(start_paused = true)]
async fn shards_are_sorted_by_id_for_any_app_name() {
    let server = Server::new();
    register(&server, "fetchers", "f1").await;
    // A shard id is the percent-encoded app name, "/" and the instance id. So the shards of these
    // apps sort differently from the app names: `a-b/x` comes before `a/x`.
    for app in ["a", "a-b", "a/b", "a%", "a0", "b"] {
        for id in ["x", "y", "z"] {
            register(&server, app, id).await;
        }
    }
    put_set(&server, r#"{"workers":"fetchers","apps":["*"]}"#).await;
    server.registry.rebalance("main").await;
    for app in ["a-b", "a%25", "b"] {
        server.call(&format!("DELETE /v1/apps/{app}/instances/y"), "").await;
    }
    let all = listed(&server, "?deleted=true").await;
    let mut sorted = all.clone();
    sorted.sort();
    assert_eq!((all.len(), &all), (18, &sorted));
    for (query, expected) in [
        ("?deleted=true", all.clone()),
        ("?app=a%25&deleted=true", vec!["a%25/x".into(), "a%25/y".into(), "a%25/z".into()]),
        ("?app=a%2Fb", vec!["a%2Fb/x".into(), "a%2Fb/y".into(), "a%2Fb/z".into()]),
        ("?app=fetchers", vec![]),
        ("?app=nobody", vec![]),
        ("?worker=f1&deleted=true", all.clone()),
        ("?", all.iter().filter(|id| !is_gone(id)).cloned().collect()),
    ] {
        assert_eq!(in_pages_of_one(&server, query).await, expected, "{query}");
    }
}

fn is_gone(id: &str) -> bool {
    ["a-b/y", "a%25/y", "b/y"].contains(&id)
}

async fn in_pages_of_one(server: &Server, query: &str) -> Vec<String> {
    let mut all = Vec::new();
    let mut cursor = String::new();
    loop {
        let path = format!("{SET}/shards{query}&limit=1{cursor}");
        let page = server.get(&path).await.json();
        let shards = page["shards"].as_array().unwrap_or_else(|| panic!("{path}: {page}"));
        all.extend(shards.iter().map(|shard| shard["shard"].as_str().expect("an id").to_owned()));
        let Some(next) = page["next_cursor"].as_str() else { return all };
        assert_eq!(shards.len(), 1);
        cursor = format!("&cursor={next}");
    }
}

#[tokio::test(start_paused = true)]
async fn cursors_of_sets_and_workers_continue_after_the_page() {
    let server = set_of(3, 0).await;
    server.call("PUT /v1/shard-sets/second", r#"{"workers":"fetchers","apps":["pay"]}"#).await;
    for (path, list, member, expected) in [
        ("/v1/shard-sets", "shard_sets", "set", vec!["main", "second"]),
        ("/v1/shard-sets/main/workers", "workers", "id", vec!["f1", "f2", "f3"]),
    ] {
        let mut all = Vec::new();
        let mut cursor = String::new();
        loop {
            let page = server.get(&format!("{path}?limit=1{cursor}")).await.json();
            all.push(page[list][0][member].as_str().expect("a name").to_owned());
            let Some(next) = page["next_cursor"].as_str() else { break };
            let other = server.get(&format!("/v1/apps?cursor={next}")).await;
            assert_eq!(other.problem(), (400, "invalid-cursor".into()));
            cursor = format!("&cursor={next}");
        }
        assert_eq!(all, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn standbys_are_other_workers_and_listed_on_request() {
    let server = set_of(4, 6).await;
    let shards = |query: &'static str| {
        let server = &server;
        async move { server.get(&format!("{SET}/shards{query}")).await.json()["shards"].clone() }
    };
    assert_eq!(shards("").await[0].get("standbys"), None);
    assert_eq!(shards("?standbys=true").await[0]["standbys"], json!([]));
    put_set(&server, r#"{"workers":"fetchers","apps":["pay"],"copies":3}"#).await;
    let shards = shards("?standbys=true").await;
    for shard in shards.as_array().expect("shards") {
        let standbys = shard["standbys"].as_array().expect("standbys");
        assert_eq!(standbys.len(), 2);
        assert!(!standbys.contains(&shard["holder"]) && standbys[0] != standbys[1], "{shard}");
    }
}

/// Returns the shards that the worker `f1` holds in a set.
async fn listed_of(set: &str, server: &Server) -> Vec<String> {
    let view = server.get(&format!("/v1/shard-sets/{set}/workers/f1")).await.json();
    let shards = view["shards"].as_array().expect("shards").iter();
    shards.map(|shard| shard["shard"].as_str().expect("an id").to_owned()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_of_a_worker_waits_for_its_assignments() {
    let server = set_of(2, 2).await;
    let body = r#"{"workers":"fetchers","apps":["cart"]}"#;
    server.call("PUT /v1/shard-sets/other", body).await;
    let view = server.get(&format!("{SET}/workers/f1")).await.json();
    let path = format!("{SET}/workers/f1?index={}&wait=10m", view["epoch"]);
    let mut poll = pin!(server.get(&path));
    assert!(poll!(&mut poll).is_pending());
    register(&server, "cart", "x").await;
    server.registry.rebalance("other").await;
    assert_eq!(listed_of("other", &server).await, ["cart/x"], "its shards in the other set");
    let of_two = held(&server, "f2").await;
    server.call(&format!("POST {SET}/release"), &releases(&of_two)).await;
    register(&server, "fetchers", "f1").await;
    assert!(poll!(&mut poll).is_pending(), "none of this changes its shards in this set");
    let of_one = held(&server, "f1").await;
    server.call(&format!("DELETE /v1/apps/pay/instances/{}", &of_one[0].0[4..]), "").await;
    let response = poll.await;
    assert_eq!(response.json()["shards"][0]["revoking"], true, "{}", response.text());
    assert_eq!(
        server.get(&path).await.text(),
        response.text(),
        "returns immediately, because the assignment has already changed"
    );
    let epoch = response.json()["epoch"].clone();
    let unchanged = server.get(&format!("{SET}/workers/f1?index={epoch}&wait=20ms")).await;
    assert_eq!(unchanged.text(), response.text());
    let path = format!("{SET}/workers/f2?index={epoch}&wait=10m");
    let leaves = server.call("DELETE /v1/apps/fetchers/instances/f2", "");
    let (deleted, _) = join(server.get(&path), leaves).await;
    assert_eq!(deleted.problem(), (404, "unknown-instance".into()), "the worker has left");
}

/// Returns the `no-workers` alarm, if it is raised.
async fn alarm(server: &Server) -> Option<Value> {
    let cluster = server.get("/v1/cluster").await.json();
    let alarms = cluster["alarms"].as_array().expect("a list");
    alarms.iter().find(|alarm| alarm["code"] == "no-workers").cloned()
}

#[tokio::test(start_paused = true)]
async fn shards_without_any_worker_raise_an_alarm_until_one_is_in_service() {
    let server = set_of(2, 3).await;
    server.call("DELETE /v1/apps/fetchers/instances/f1", "").await;
    assert_eq!(alarm(&server).await, None, "another worker takes over");
    server.call("DELETE /v1/apps/fetchers/instances/f2", "").await;
    let raised = alarm(&server).await.expect("nobody takes over");
    let detail = raised["detail"].as_str().expect("a string");
    assert!(detail.contains("shard set main") && detail.contains("app fetchers"), "{detail}");
    register(&server, "pay", "s4").await;
    let later = alarm(&server).await.expect("it stays");
    assert_eq!(later["since"], raised["since"]);
    assert!(later["detail"].as_str().is_some_and(|detail| detail.contains("unassigned: 4")));
    register(&server, "fetchers", "f3").await;
    assert_eq!(alarm(&server).await, None);
}

/// Marks a worker as suspect or removes the mark, as the leader does.
async fn set_suspect(server: &Server, worker: &str, suspect: bool) {
    let catalog = &server.registry.version().catalog;
    let key = InstanceKey::new("fetchers".parse().expect("a name"), worker.parse().expect("an id"));
    let session = catalog.instance(&key).expect("it is registered").session;
    let touched = catalog.session(session).expect("it is open").touched;
    let sessions = vec![SuspectChange { session, touched, suspect }];
    let command = Command::Suspect(Suspect { term: 1, sessions });
    server.registry.propose(command, None).await.expect("a response");
}

#[tokio::test(start_paused = true)]
async fn shards_of_suspect_workers_are_counted_and_raise_an_alarm() {
    let server = set_of(2, 6).await;
    let counts = async || {
        let counts = server.get(SET).await.json()["counts"].take();
        ["suspect", "unassigned", "suspect_workers", "available_workers"]
            .map(|name| counts[name].clone())
    };
    let detail = async || alarm(&server).await.expect("it is raised")["detail"].to_string();
    set_suspect(&server, "f1", true).await;
    assert_eq!(counts().await, [3, 0, 1, 1]);
    let one = detail().await;
    assert!(one.contains("suspect: 3") && one.contains("evictions allow --app fetchers"), "{one}");

    set_suspect(&server, "f2", true).await;
    register(&server, "pay", "s7").await;
    server.registry.rebalance("main").await;
    assert_eq!(counts().await, [6, 1, 2, 0]);
    let both = detail().await;
    assert!(both.contains("suspect: 6") && both.contains("unassigned: 1"), "{both}");

    set_suspect(&server, "f1", false).await;
    set_suspect(&server, "f2", false).await;
    server.registry.rebalance("main").await;
    assert_eq!(counts().await, [0, 0, 0, 2]);
    assert_eq!(alarm(&server).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_predicts_the_plan_and_changes_nothing() {
    let server = set_of(3, 9).await;
    let before = server.get(SET).await.text();
    let written = server.registry.written();
    let body = r#"{"leave":["f1"],"join":[{"id":"f4","weight":2,"zone":"b"}]}"#;
    let plan = server.call(&format!("POST {SET}/plan"), body).await.json();
    assert_eq!((server.get(SET).await.text(), server.registry.written()), (before, written));
    let nothing = server.call(&format!("POST {SET}/plan"), "").await;
    insta::assert_snapshot!(nothing.text(), @r#"{"epoch":15,"moves":[],"moves_omitted":0,"voluntary":0,"fewest":0,"loads":[{"worker":"f1","before":3,"after":3,"cost_before":3.0,"cost_after":3.0},{"worker":"f2","before":3,"after":3,"cost_before":3.0,"cost_after":3.0},{"worker":"f3","before":3,"after":3,"cost_before":3.0,"cost_after":3.0}]}"#);

    let planned = |list: &Value| -> Vec<(Value, Value)> {
        let shards = list["shards"].as_array().expect("shards").iter();
        let planned = |shard: &Value| match &shard["next"] {
            Value::Null => shard["holder"].clone(),
            next => next.clone(),
        };
        shards.map(|shard| (shard["shard"].clone(), planned(shard))).collect()
    };
    let path = format!("{SET}/shards");
    let before = planned(&server.get(&path).await.json());
    server.call("DELETE /v1/apps/fetchers/instances/f1", "").await;
    server.call("PUT /v1/apps/fetchers/instances/f4", r#"{"weight":2,"zone":"b"}"#).await;
    server.registry.rebalance("main").await;
    let after = planned(&server.get(&path).await.json());
    let moved = before.iter().zip(&after).filter(|(before, after)| before != after);
    let moved: Vec<_> =
        moved.map(|((s, from), (_, to))| json!({"shard": s, "from": from, "to": to})).collect();
    assert!(!moved.is_empty());
    assert_eq!(plan["moves"], json!(moved));
    assert_eq!((&plan["moves_omitted"], &plan["voluntary"]), (&json!(0), &plan["fewest"]));
    let load = |moved: &[(Value, Value)], id: &str| moved.iter().filter(|(_, w)| w == id).count();
    for (n, id) in ["f1", "f2", "f3", "f4"].iter().enumerate() {
        let before = load(&before, id);
        let after = load(&after, id);
        let expected = json!({"worker": id, "before": before, "after": after,
            "cost_before": before as f64, "cost_after": after as f64});
        assert_eq!(plan["loads"][n], expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_release_is_split_into_entries_and_its_results_keep_their_order() {
    let server = set_of(1, 3).await;
    let held = held(&server, "f1").await;
    let unknown = |n| json!({"shard": format!("pay/{n:0>250}"), "fencing_token": 1});
    let mut shards: Vec<_> = (0..3_000).map(unknown).collect();
    for (n, (shard, fencing_token, _)) in held.iter().enumerate() {
        shards.insert(n * 1_400, json!({"shard": shard, "fencing_token": fencing_token}));
    }
    let body = json!({"shards": shards}).to_string();
    let line = format!("POST {SET}/workers/f1/release");
    let before = server.registry.written();
    let response = server.call(&line, &body).await.json();
    let results = response["results"].as_array().expect("results");
    assert_eq!(results.len(), shards.len());
    for (shard, result) in shards.iter().zip(results) {
        assert_eq!(shard["shard"], result["shard"]);
        let is_held = held.iter().any(|(held, _, _)| shard["shard"] == **held);
        assert_eq!(result.get("code").is_none(), is_held, "{result}");
    }
    let commands = server.registry.commands.lock();
    let entries = &commands[before..];
    assert!(entries.len() > 2, "{}", entries.len());
    for command in entries {
        assert!(EncodedCommand::new(command).is_ok() && matches!(command, Command::Release(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_partly_failed_release_reports_the_outcome_of_each_shard() {
    let server = set_of(1, 1).await;
    let shard = |n| json!({"shard": format!("pay/{n:0>1000}"), "fencing_token": 1});
    let shards: Vec<_> = (0..600).map(shard).collect();
    let body = json!({"shards": shards}).to_string();
    let written = server.registry.written() as u64;
    server.registry.fail_after.store(written + 1, Ordering::Relaxed);
    *server.registry.fail.lock() = Some(Unavailable::Unknown("cut off".into()));
    let response = server.call(&format!("POST {SET}/release"), &body).await;
    let response = response.json();
    let mut results: Vec<_> = response["results"].as_array().expect("results").iter().collect();
    assert_eq!(results.len(), 600);
    results.dedup_by_key(|result| (result["code"].clone(), result["outcome"].clone()));
    let results: Vec<_> = results.iter().map(|r| (&r["code"], &r["outcome"])).collect();
    let expected = [("stale-fencing-token", "none"), ("timeout", "unknown"), ("timeout", "none")];
    assert_eq!(results.len(), 3, "{results:?}");
    for ((code, outcome), expected) in results.iter().zip(expected) {
        assert_eq!((code.as_str(), outcome.as_str()), (Some(expected.0), Some(expected.1)));
    }
    server.registry.fail_after.store(0, Ordering::Relaxed);
    let rejected = server.call(&format!("POST {SET}/release"), &body).await;
    assert_eq!(rejected.problem(), (504, "timeout".into()), "no entry was written");
}

#[tokio::test(start_paused = true)]
async fn scaling_returns_the_number_of_workers_and_which_to_stop() {
    let server = set_of(4, 6).await;
    let path = format!("{SET}/scaling");
    let off = server.get(&path).await;
    assert_eq!(off.problem(), (404, "no-scaling".into()));
    assert!(off.text().contains("PUT /v1/shard-sets"), "{}", off.text());
    let body = r#"{"workers":"fetchers","apps":["pay"],
        "scaling":{"shards_per_worker":2,"min":1,"max":5,"cooldown":"0s"}}"#;
    put_set(&server, body).await;
    insta::assert_snapshot!(server.get(&path).await.text(), @r#"{"desired":3,"current":4,"min":1,"max":5,"reason":"the number of workers needed for 6 shards at 2 per worker is 3; within the limits","victims":["f3"],"shards":6,"history":[{"since":"2026-11-21T20:36:17.350Z","desired":2}]}"#);
    // A draining worker does not count in `current`, and is not among the workers to stop
    // (`victims`).
    let drained = "PUT /v1/apps/fetchers/instances/f1/override";
    server.call(drained, r#"{"state":"draining"}"#).await;
    let three = server.get(&path).await.json();
    assert_eq!((&three["current"], &three["victims"]), (&json!(3), &json!([])));
    for n in 3..=6 {
        server.call(&format!("DELETE /v1/apps/pay/instances/s{n}"), "").await;
    }
    let fewer = server.get(&path).await.json();
    assert_eq!(fewer["current"], 3);
    let victims = fewer["victims"].as_array().expect("ids");
    let desired = fewer["desired"].as_u64().expect("a plain number");
    assert_eq!(victims.len() as u64, 3 - desired);
    assert!(!victims.contains(&json!("f1")), "{fewer}");
}

#[tokio::test(start_paused = true)]
async fn the_app_of_a_sets_workers_cannot_be_deleted() {
    let server = set_of(1, 1).await;
    let reply = server.call("DELETE /v1/apps/fetchers?cascade=true", "").await;
    assert_eq!(reply.problem(), (409, "app-in-use".into()));
    assert!(reply.json()["detail"].to_string().contains("main"), "{}", reply.text());
    let covered = server.call("DELETE /v1/apps/pay?cascade=true", "").await;
    assert_eq!(covered.status.as_u16(), 200);
}

#[tokio::test(start_paused = true)]
async fn the_number_of_shard_sets_is_limited() {
    let server = set_of(0, 0).await;
    let body = r#"{"workers":"fetchers","apps":["pay"]}"#;
    for n in 1..64 {
        let reply = server.call(&format!("PUT /v1/shard-sets/s{n}"), body).await;
        assert_eq!(reply.status.as_u16(), 201);
    }
    let reply = server.call("PUT /v1/shard-sets/s64", body).await;
    assert_eq!(reply.problem(), (429, "rate-limited".into()));
    assert_eq!(server.call("PUT /v1/shard-sets/s63", body).await.status.as_u16(), 200);
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_a_worker_reports_its_shards_and_their_changes() {
    let server = set_of(2, 3).await;
    server.call("PUT /v1/shard-sets/other", r#"{"workers":"fetchers","apps":["pay"]}"#).await;
    server.registry.rebalance("other").await;
    let of_one = held(&server, "f1").await;
    let path = "/v1/watch?app=fetchers&kind=worker&id=f1&set=main";
    let mut stream = server.lines(path).await;
    insta::assert_snapshot!(stream.some(of_one.len() + 2).await, @r#"
    {"event":"initial-state-begin","revision":10}
    {"event":"put","kind":"worker","revision":8,"app":"fetchers","id":"f1","set":"main","shard":"pay/s2","value":{"set":"main","worker":"f1","shard":"pay/s2","app":"pay","instance":"s2","ip":"10.0.0.1","port":8719,"fencing_token":8,"revoking":false}}
    {"event":"put","kind":"worker","revision":8,"app":"fetchers","id":"f1","set":"main","shard":"pay/s3","value":{"set":"main","worker":"f1","shard":"pay/s3","app":"pay","instance":"s3","ip":"10.0.0.1","port":8719,"fencing_token":8,"revoking":false}}
    {"event":"initial-state-end","revision":10,"began_after":0}
    "#);
    let (shard, fencing_token, _) = &of_one[0];
    let release = json!({"shards": [{"shard": shard, "fencing_token": fencing_token}]}).to_string();
    let other = "/v1/shard-sets/other/workers";
    let unseen = server.get(&format!("{other}/f1")).await.json()["shards"].clone();
    let unseen = [&unseen[0]["shard"], &unseen[0]["fencing_token"]];
    let unseen = json!({"shards": [{"shard": unseen[0], "fencing_token": unseen[1]}]}).to_string();
    let let_go = server.call(&format!("POST {other}/f1/release"), &unseen).await.json();
    assert_eq!(let_go["results"][0].get("code"), None, "the other set changes too");
    let of_two = held(&server, "f2").await;
    server.call(&format!("POST {SET}/release"), &releases(&of_two)).await;
    server.call(&format!("POST {SET}/workers/f1/release"), &release).await;
    server.registry.rebalance("main").await;
    server.call("DELETE /v1/apps/fetchers/instances/f1", "").await;
    insta::assert_snapshot!(stream.some(4).await, @r#"
    {"event":"delete","kind":"worker","revision":13,"time":"2026-11-21T20:36:17.363Z","app":"fetchers","id":"f1","set":"main","shard":"pay/s2","fencing_token":8,"reason":"released","detail":"released by its worker"}
    {"event":"put","kind":"worker","revision":14,"time":"2026-11-21T20:36:17.364Z","app":"fetchers","id":"f1","set":"main","shard":"pay/s2","value":{"set":"main","worker":"f1","shard":"pay/s2","app":"pay","instance":"s2","ip":"10.0.0.1","port":8719,"fencing_token":14,"revoking":false}}
    {"event":"delete","kind":"worker","revision":15,"time":"2026-11-21T20:36:17.365Z","app":"fetchers","id":"f1","set":"main","shard":"pay/s2","fencing_token":14,"reason":"worker-left","detail":"its worker left","more":true}
    {"event":"delete","kind":"worker","revision":15,"time":"2026-11-21T20:36:17.365Z","app":"fetchers","id":"f1","set":"main","shard":"pay/s3","fencing_token":8,"reason":"worker-left","detail":"its worker left"}
    "#);
}

#[tokio::test(start_paused = true)]
async fn the_initial_state_contains_each_assigned_shard_once() {
    let server = set_of(3, 40).await;
    server.call("PUT /v1/shard-sets/other", r#"{"workers":"fetchers","apps":["pay"]}"#).await;
    server.registry.rebalance("other").await;
    server.call("PUT /v1/shard-sets/empty", r#"{"workers":"fetchers","apps":["cart"]}"#).await;
    let mut stream = server.lines("/v1/watch?kind=worker").await;
    let mut reported = Vec::new();
    for line in stream.some(82).await.lines().filter(|line| line.contains("\"put\"")) {
        let event: Value = serde_json::from_str(line).expect("JSON");
        let set = event["set"].as_str().expect("a set").to_owned();
        let worker = event["id"].as_str().expect("a worker").to_owned();
        reported.push((set, worker, event["shard"].as_str().expect("a shard").to_owned()));
    }
    let mut expected = Vec::new();
    for set in ["main", "other"] {
        for worker in ["f1", "f2", "f3"] {
            let view = server.get(&format!("/v1/shard-sets/{set}/workers/{worker}")).await.json();
            for held in view["shards"].as_array().expect("shards") {
                let shard = held["shard"].as_str().expect("an id").to_owned();
                expected.push((set.to_owned(), worker.to_owned(), shard));
            }
        }
    }
    assert_eq!(reported.len(), 80);
    assert_eq!(reported, expected);
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_one_id_reports_nothing_else() {
    let server = set_of(1, 2).await;
    server.call("PUT /v1/apps/pay/documents/s1", "1").await;
    server.call("PUT /v1/apps/pay/documents/s2", "2").await;
    server.call("PUT /v1/apps/pay/ring", "").await;
    let mut stream = server.lines("/v1/watch?app=pay&id=s1").await;
    let kinds = |lines: String| -> Vec<String> {
        let event = |line| serde_json::from_str::<Value>(line).expect("JSON");
        let short = |event: Value| format!("{} {} {}", event["event"], event["kind"], event["id"]);
        lines.lines().map(|line| short(event(line)).replace('"', "")).collect()
    };
    let begin = kinds(stream.some(5).await);
    let puts = ["put instance s1", "put shard pay/s1", "put document s1"];
    assert_eq!(begin[1..4], puts);
    server.call("DELETE /v1/apps/pay/instances/s2", "").await;
    server.call("PUT /v1/apps/pay/documents/s2", "3").await;
    server.call("PUT /v1/apps/pay/documents/s1", "3").await;
    server.call("DELETE /v1/apps/pay/instances/s1", "").await;
    let changes = kinds(stream.some(3).await);
    assert_eq!(changes, ["put document s1", "delete instance s1", "delete shard pay/s1"]);
    for (query, code) in [
        ("kind=ring,app&id=a", "invalid-id"),
        ("id=", "invalid-id"),
        ("kind=ring&set=main", "invalid-set"),
        ("set=", "invalid-set"),
        ("set=main&filter=zone", "invalid-set"),
    ] {
        let reply = server.get(&format!("/v1/watch?{query}")).await;
        assert_eq!(reply.problem(), (400, code.into()), "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn changes_and_the_history_include_rings_and_assignments() {
    let server = set_of(1, 1).await;
    server.call("PUT /v1/apps/fetchers/ring", "").await;
    let path = "/v1/changes?app=fetchers&kind=ring,worker&index=0";
    let changed = server.get(path).await.json()["changed"].clone();
    let expected = json!([
        {"kind": "ring", "app": "fetchers", "id": "fetchers"},
        {"kind": "worker", "app": "fetchers", "id": "f1"},
    ]);
    assert_eq!(changed, expected);
    let events = server.get("/v1/events?kind=ring,worker&order=asc").await.json()["events"].clone();
    let kinds: Vec<_> = events.as_array().expect("events").iter().map(|e| &e["kind"]).collect();
    assert_eq!(kinds, ["worker", "ring"]);
}

#[tokio::test(start_paused = true)]
async fn a_shard_is_found_by_its_id_in_combination_with_filters() {
    let server = set_of(2, 3).await;
    assert_eq!(listed(&server, "?shard=pay/s2").await, ["pay/s2"]);
    assert_eq!(listed(&server, "?shard=pay/s9").await, [""; 0]);
    assert_eq!(listed(&server, "?shard=pay/s2&app=cart").await, [""; 0]);
    let all = server.get(&format!("{SET}/shards?shard=pay/s2")).await.json();
    let holder = all["shards"][0]["holder"].as_str().expect("a holder").to_owned();
    let other = if holder == "f1" { "f2" } else { "f1" };
    assert_eq!(listed(&server, &format!("?shard=pay/s2&worker={holder}")).await, ["pay/s2"]);
    assert_eq!(listed(&server, &format!("?shard=pay/s2&worker={other}")).await, [""; 0]);
    // This deletes the shard `pay/s2`, which its holder has not released yet.
    server.call("DELETE /v1/apps/pay/instances/s2", "").await;
    assert_eq!(listed(&server, "?shard=pay/s2").await, [""; 0]);
    assert_eq!(listed(&server, "?shard=pay/s2&deleted=true").await, ["pay/s2"]);
    assert_eq!(listed(&server, "?after=pay/s1&deleted=true").await, ["pay/s2", "pay/s3"]);
}

#[tokio::test(start_paused = true)]
async fn a_worker_whose_id_was_taken_over_sees_no_shards_of_its_successor() {
    let server = set_of(1, 2).await;
    let worker = server.get("/v1/apps/fetchers/instances/f1").await.json();
    let view = format!("{SET}/workers/f1?incarnation={}", worker["incarnation"]);
    let now = server.get(&view).await;
    assert_eq!(now.json()["shards"].as_array().map(Vec::len), Some(2));
    let poll = format!("{view}&wait=10m&index={}", now.header("roster-revision"));
    let mut polling = pin!(server.get(&poll));
    assert!(poll!(polling.as_mut()).is_pending());
    server.call("PUT /v1/apps/fetchers/instances/f1?takeover=true", "{}").await;
    for reply in [polling.await, server.get(&view).await, server.get(&poll).await] {
        assert_eq!(reply.problem(), (409, "stale-incarnation".into()));
    }
}

#[tokio::test(start_paused = true)]
async fn the_poll_of_a_replaced_worker_returns_immediately_even_if_it_was_out_of_service() {
    let server = set_of(1, 2).await;
    let register = "PUT /v1/apps/fetchers/instances/f2?takeover=true";
    let starting = r#"{"health":{"status":"starting"}}"#;
    let first = server.call(register, starting).await.json()["incarnation"].clone();
    let poll = |index| format!("{SET}/workers/f2?incarnation={first}&wait=10m&index={index}");
    let began = Instant::now();

    // The worker is replaced after the poll's first read, but before the poll starts waiting.
    let takeover = server.registry.commands.lock().last().cloned();
    *server.registry.after_next_read.lock() = takeover;
    assert_eq!(server.get(&poll(&first)).await.problem(), (409, "stale-incarnation".into()));

    let ahead = json!(server.registry.version().revision().0 + 1);
    assert_eq!(server.get(&poll(&ahead)).await.problem(), (409, "stale-incarnation".into()));
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn static_shards_are_listed_in_pages_in_the_order_of_their_ids() {
    let server = set_of(2, 0).await;
    for count in [0, 1, 2, 10, 11, 20, 64, 101, 1_234] {
        put_set(&server, &json!({"workers": "fetchers", "shards": count}).to_string()).await;
        let mut listed = Vec::new();
        let mut after = String::new();
        while let page = server.get(&format!("{SET}/shards?limit=100{after}")).await.json()
            && let Some(shards @ [.., last]) = page["shards"].as_array().map(Vec::as_slice)
        {
            listed.extend(shards.iter().map(|shard| shard["shard"].clone()));
            after = format!("&after={}", last["shard"].as_str().expect("an id"));
        }
        let mut expected = Vec::from_iter((0..count).map(|number| number.to_string()));
        expected.sort();
        assert_eq!(listed, expected);
    }
    put_set(&server, r#"{"workers":"fetchers","shards":["eu","us"]}"#).await;
    server.registry.rebalance("main").await;
    assert_eq!(server.get(SET).await.json()["shards"], json!(["eu", "us"]));
    let held = server.get(&format!("{SET}/workers/f1")).await.json()["shards"].take();
    assert_eq!((held.as_array().map(Vec::len), &held[0]["app"]), (Some(1), &Value::Null));
}

#[tokio::test(start_paused = true)]
async fn static_shards_that_are_too_many_or_named_twice_are_rejected() {
    let server = set_of(1, 0).await;
    let too_many = Vec::from_iter((0..100_001).map(|number| number.to_string()));
    let cases = [
        (json!({"shards": 100_001}), "the limit is 100000"),
        (json!({"shards": too_many}), "the limit is 100000"),
        (json!({"shards": ["a", "b", "a"]}), r#""a" twice"#),
        (json!({"shards": ["pay/a"]}), "static shard names must not contain"),
        (json!({"shards": [""]}), "empty"),
        (json!({"shards": 1, "apps": ["pay"]}), "cannot be combined"),
    ];
    for (mut body, why) in cases {
        body["workers"] = "fetchers".into();
        let rejected = server.call(&format!("PUT {SET}"), &body.to_string()).await;
        assert_eq!(rejected.problem(), (400, "invalid-shards".into()));
        assert!(
            rejected.json()["detail"].as_str().is_some_and(|it| it.contains(why)),
            "{}",
            rejected.text()
        );
    }
}
