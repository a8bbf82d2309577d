//! Tests of the routes that imitate Consul's catalogue and health checks.

use std::future::Future;

use futures::FutureExt;
use futures::future::{join, select};
use serde_json::{Value, json};

use crate::support::{Reply, Server};
use roster_api::registry::{Store, Unavailable};
use roster_registry::command::{Command, Suspect, SuspectChange};

const HEALTH: &str = "/v1/health/service/pay";
const SERVICES: &str = "/v1/catalog/services";
const CHECKS: &str = "/v1/health/state/any";

/// The paths of all Consul lists that are derived from apps.
const LISTS: [&str; 6] = [
    HEALTH,
    "/v1/catalog/service/pay",
    "/v1/health/checks/pay",
    "/v1/health/state/passing",
    SERVICES,
    CHECKS,
];

async fn put(server: &Server, path: &str, body: &str) {
    let reply = server.call(&format!("PUT /v1/apps/{path}"), body).await;
    assert!(reply.status.is_success(), "{path}: {}", reply.text());
}

async fn register(server: &Server, path: &str) {
    put(server, path, r#"{"ip":"10.0.0.1","port":8080}"#).await;
}

fn index(reply: &Reply) -> u64 {
    reply.header("x-consul-index").parse().expect("an index")
}

/// Queries Consul's health endpoint. Returns one string per instance: its id, the status of its
/// first check, and that check's id up to the colon.
async fn checked(server: &Server, query: &str) -> Vec<String> {
    let entries = server.get(&format!("{HEALTH}{query}")).await.json();
    let entries = entries.as_array().expect("a list").iter();
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    entries
        .map(|entry| {
            let check = &entry["Checks"][0];
            let id = text(&check["CheckID"]);
            let kind = id.split(':').next().unwrap_or_default();
            format!("{} {} {kind}", text(&entry["Service"]["ID"]), text(&check["Status"]))
        })
        .collect()
}

#[tokio::test(start_paused = true)]
async fn an_instance_is_a_service_with_its_tags_and_metadata() {
    let server = Server::new();
    let record = r#"{"ip":"10.0.0.1","port":8080,"weight":3,"metadata":{"build":"47"},"tags":["blue","traefik.http.routers.pay.rule=Host(`pay.example`)"]}"#;
    put(&server, "pay/instances/a", record).await;
    insta::assert_snapshot!(server.get(HEALTH).await.text(), @r#"[{"Node":{"ID":"","Node":"a","Address":"10.0.0.1","Datacenter":"dc1","TaggedAddresses":null,"Meta":{},"CreateIndex":1,"ModifyIndex":1},"Service":{"ID":"a","Service":"pay","Address":"10.0.0.1","Port":8080,"Tags":["blue","traefik.http.routers.pay.rule=Host(`pay.example`)"],"Meta":{"build":"47"},"Weights":{"Passing":3,"Warning":3},"EnableTagOverride":false,"Proxy":{"MeshGateway":{},"Expose":{}},"Connect":{},"CreateIndex":1,"ModifyIndex":1},"Checks":[{"Node":"a","CheckID":"service:a","Name":"heartbeat","Status":"passing","Notes":"","Output":"up","ServiceID":"a","ServiceName":"pay","ServiceTags":["blue","traefik.http.routers.pay.rule=Host(`pay.example`)"],"Type":"ttl","Definition":{},"CreateIndex":1,"ModifyIndex":1}]}]"#);
    insta::assert_snapshot!(server.get("/v1/catalog/service/pay").await.text(), @r#"[{"ID":"","Node":"a","Address":"10.0.0.1","Datacenter":"dc1","TaggedAddresses":null,"NodeMeta":{},"ServiceKind":"","ServiceID":"a","ServiceName":"pay","ServiceAddress":"10.0.0.1","ServicePort":8080,"ServiceTags":["blue","traefik.http.routers.pay.rule=Host(`pay.example`)"],"ServiceMeta":{"build":"47"},"ServiceWeights":{"Passing":3,"Warning":3},"ServiceEnableTagOverride":false,"ServiceProxy":{"MeshGateway":{},"Expose":{}},"ServiceConnect":{},"CreateIndex":1,"ModifyIndex":1}]"#);
    insta::assert_snapshot!(server.get(SERVICES).await.text(), @r#"{"pay":["blue","traefik.http.routers.pay.rule=Host(`pay.example`)"]}"#);
    insta::assert_snapshot!(server.get(CHECKS).await.text(), @r#"[{"Node":"a","CheckID":"service:a","Name":"heartbeat","Status":"passing","Notes":"","Output":"up","ServiceID":"a","ServiceName":"pay","ServiceTags":["blue","traefik.http.routers.pay.rule=Host(`pay.example`)"],"Type":"ttl","Definition":{},"CreateIndex":1,"ModifyIndex":1}]"#);
    insta::assert_snapshot!(server.get("/v1/agent/self").await.text(), @r#"{"Config":{"Datacenter":"dc1","NodeName":"","NodeID":"","Revision":"roster","Server":true,"Version":"1.20.0"},"DebugConfig":{"ConnectEnabled":false,"GRPCPort":-1,"GRPCTLSPort":-1,"DNSPort":-1,"DNSAddrs":[]},"Member":{"Name":"","Addr":"","Port":0,"Tags":{"build":"1.20.0:roster","dc":"dc1","role":"node","segment":""},"Status":1,"ProtocolMin":0,"ProtocolMax":0,"ProtocolCur":0,"DelegateMin":0,"DelegateMax":0,"DelegateCur":0},"Meta":{}}"#);
    insta::assert_snapshot!(server.get("/v1/catalog/datacenters").await.text(), @r#"["dc1"]"#);
    insta::assert_snapshot!(server.get("/v1/status/peers").await.text(), @r#"["127.0.0.1:7501","127.0.0.1:7502"]"#);
    insta::assert_snapshot!(server.get("/v1/status/leader").await.text(), @r#""127.0.0.1:7501""#);
}

#[tokio::test(start_paused = true)]
async fn the_check_of_an_instance_says_whether_it_may_be_called() {
    let server = Server::new();
    for id in ["draining", "maintenance", "suspect", "up"] {
        register(&server, &format!("pay/instances/{id}")).await;
    }
    for state in ["draining", "maintenance"] {
        let body = json!({"state": state}).to_string();
        put(&server, &format!("pay/instances/{state}/override"), &body).await;
    }
    suspect(&server, "suspect").await;
    // The draining instance is not listed, because some clients ignore health.
    let all = [
        "maintenance critical _service_maintenance",
        // A suspect instance (expired, but not evicted yet) counts as `passing`. Otherwise, when
        // many instances are suspect, clients would skip them and overload the few that remain.
        "suspect passing service",
        "up passing service",
    ];
    // Spring always sends the parameter `passing`, with `false` to select all instances.
    for query in [
        "",
        "?passing=false",
        "?passing=False",
        "?filter=&index=&wait=",
        "?dc=dc1&ns=&near=_agent&cached&token=x",
    ] {
        assert_eq!(checked(&server, query).await, all, "{query}");
    }
    for query in ["?passing", "?passing=1", "?passing=true&stale"] {
        assert_eq!(checked(&server, query).await, all[1..], "{query}");
    }
    for (path, count) in [
        ("catalog/service/pay?passing", 3),
        ("catalog/nodes", 4),
        ("health/checks/pay", 4),
        ("health/state/passing", 2),
        ("health/state/critical", 2),
        ("health/state/warning", 0),
    ] {
        let found = server.get(&format!("/v1/{path}")).await.json();
        assert_eq!(found.as_array().map(Vec::len), Some(count), "{path}");
    }
}

async fn suspect(server: &Server, id: &str) {
    let version = server.registry.version();
    let app = version.catalog.app_named("pay").expect("an app");
    let live = app.instances.get(id).expect("an instance");
    let change = SuspectChange { session: live.session, touched: live.revision, suspect: true };
    let command = Command::Suspect(Suspect { term: 1, sessions: vec![change] });
    let outcome = server.registry.propose(command, None).await;
    outcome.expect("a response").result.expect("it is suspect");
}

#[tokio::test(start_paused = true)]
async fn lists_can_be_restricted_to_instances_that_have_all_given_tags() {
    let server = Server::new();
    for (id, tags) in [("a", r#"["blue","zone=x"]"#), ("b", r#"["blue"]"#)] {
        let record = format!(r#"{{"ip":"10.0.0.1","port":1,"tags":{tags}}}"#);
        put(&server, &format!("pay/instances/{id}"), &record).await;
    }
    for (query, count) in
        [("tag=", 2), ("tag=BLUE", 2), ("tag=blue&tag=zone%3Dx", 1), ("tag=zone", 0)]
    {
        for path in &LISTS[..2] {
            let found = server.get(&format!("{path}?{query}")).await.json();
            assert_eq!(found.as_array().map(Vec::len), Some(count), "{path} {query}");
        }
    }
    // Ignoring the filter would return instances that the client wants to exclude.
    let reply = server.get(&format!("{HEALTH}?filter=Service.Port==1")).await;
    assert_eq!(reply.problem(), (400, "invalid-filter".into()));
}

#[tokio::test(start_paused = true)]
async fn an_unsupported_filter_parameter_is_rejected() {
    let server = Server::new();
    for path in LISTS.into_iter().chain(["/v1/catalog/nodes", "/v1/status/peers"]) {
        for query in ["dc=dc2", "node-meta=rack:1", "ns=team", "partition=a", "peer=b"] {
            assert_eq!(server.get(&format!("{path}?{query}")).await.status, 400, "{path} {query}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn service_lookup_is_case_insensitive_and_omits_sentinel_command_ports() {
    let server = Server::new();
    for path in ["PAY/instances/a", "Pay/instances/b", "PAYROLL/instances/c", "PA/instances/d"] {
        register(&server, path).await;
    }
    server.call("POST /registry/machine?app=pay&ip=10.0.0.2&port=8719", "").await;
    assert_eq!(checked(&server, "").await, ["a passing service", "b passing service"]);
    let path = format!("{HEALTH}?index={}", index(&server.get(HEALTH).await));
    let other = register(&server, "PAYROLL/instances/e");
    let reply = blocked(&server, &path, other, register(&server, "PAY/instances/f")).await;
    assert_eq!(reply.json().as_array().map(Vec::len), Some(3));
}

#[tokio::test(start_paused = true)]
async fn an_index_from_another_cluster_returns_the_current_list() {
    let server = Server::new();
    register(&server, "pay/instances/a").await;
    let reply = server.get(&format!("{HEALTH}?index=99999999999999")).await;
    assert_eq!(index(&reply), index(&server.get(HEALTH).await));
}

#[tokio::test(start_paused = true)]
async fn a_long_list_is_compressed_for_a_client_that_accepts_it() {
    let server = Server::new();
    for id in 0..10 {
        register(&server, &format!("pay/instances/{id}")).await;
    }
    let plain = server.get(HEALTH).await.text();
    let ask = |accepted| {
        let request = http::Request::get(HEALTH).header("accept-encoding", accepted);
        server.send_unchecked(request.body(Default::default()).expect("a request"))
    };
    let reply = ask("br, gzip;q=0.5").await;
    assert_eq!(reply.header("content-encoding"), "gzip");
    let unpacked = std::io::read_to_string(flate2::read::GzDecoder::new(&reply.body[..]));
    assert_eq!(unpacked.expect("gzip"), plain);
    assert_eq!(ask("gzip;q=0").await.text(), plain);
}

/// Several clients ignore a response without `X-Consul-Index`, even for a non-blocking query.
#[tokio::test(start_paused = true)]
async fn every_list_has_an_index_and_is_empty_instead_of_missing() {
    let server = Server::new();
    for is_app in [false, true] {
        for path in LISTS {
            let reply = server.get(path).await;
            let empty = if path == SERVICES { "{}" } else { "[]" };
            assert_eq!(reply.text(), empty, "{path}");
            assert!(index(&reply) > 0, "{path}");
            assert_eq!(reply.header("x-consul-knownleader"), "true", "{path}");
            assert_eq!(reply.header("x-consul-lastcontact"), "0", "{path}");
        }
        if !is_app {
            // An instance without an address appears in no list.
            put(&server, "pay/instances/a", r#"{"port":1}"#).await;
        }
    }
}

/// Starts a blocking query, makes changes that must not wake it, then applies `change` and returns
/// the response.
async fn blocked(
    server: &Server,
    path: &str,
    unrelated: impl Future<Output = ()>,
    change: impl Future<Output = ()>,
) -> Reply {
    let query = Box::pin(server.get(path));
    let query = match select(query, Box::pin(unrelated)).await {
        futures::future::Either::Left((response, _)) => panic!("woken: {}", response.text()),
        futures::future::Either::Right(((), query)) => query,
    };
    join(query, change).await.0
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_for_an_app_returns_only_when_its_instances_change() {
    let server = Server::new();
    register(&server, "pay/instances/a").await;
    let before = index(&server.get(HEALTH).await);
    let others = async {
        register(&server, "cart/instances/a").await;
        put(&server, "pay", r#"{"ttl":"20s"}"#).await;
        // Registering again with identical data does not count as a change.
        register(&server, "pay/instances/a").await;
    };
    let path = format!("{HEALTH}?index={before}&wait=60s");
    let reply = blocked(&server, &path, others, register(&server, "pay/instances/b")).await;
    assert_eq!(reply.json().as_array().map(Vec::len), Some(2));
    let after = index(&reply);
    assert!(after > before);
    // Changes to other apps do not advance the index.
    register(&server, "cart/instances/b").await;
    assert_eq!(index(&server.get(HEALTH).await), after);
    // A query with an outdated index returns immediately. A query with the current index returns
    // when its wait times out.
    for (old, wait) in [(before, "10m"), (before, "120000ms"), (after, "1ms"), (after, "0s")] {
        let reply = server.get(&format!("{HEALTH}?index={old}&wait={wait}")).await;
        assert_eq!(index(&reply), after, "{old} {wait}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_notices_that_an_app_comes_and_goes() {
    let server = Server::new();
    register(&server, "cart/instances/a").await;
    let missing = server.get(HEALTH).await;
    let path = format!("{HEALTH}?index={}", index(&missing));
    let other = register(&server, "cart/instances/b");
    let there = blocked(&server, &path, other, register(&server, "pay/instances/a")).await;
    assert!(index(&there) > index(&missing));
    let path = format!("{HEALTH}?index={}", index(&there));
    let delete = server.call("DELETE /v1/apps/pay?cascade=true", "").map(drop);
    let gone = blocked(&server, &path, async {}, delete).await;
    assert_eq!(gone.text(), "[]");
    assert!(index(&gone) > index(&there));
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_for_all_apps_notices_changes_to_its_list() {
    let server = Server::new();
    register(&server, "pay/instances/a").await;
    let draining = r#"{"state":"draining"}"#;
    let path = format!("{SERVICES}?index={}", index(&server.get(SERVICES).await));
    let states = async {
        put(&server, "pay/instances/a/override", draining).await;
        register(&server, "pay/instances/a").await;
    };
    let reply = blocked(&server, &path, states, register(&server, "cart/instances/a")).await;
    assert_eq!(reply.json(), json!({"cart": [], "pay": []}));
    let path = format!("{CHECKS}?index={}", index(&server.get(CHECKS).await));
    let policy = put(&server, "pay", r#"{"ttl":"20s"}"#);
    let change = put(&server, "cart/instances/a/override", draining);
    let reply = blocked(&server, &path, policy, change).await;
    assert_eq!(reply.json()[0]["Status"], "critical");
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_lists_come_from_memory_unless_the_client_wants_the_latest() {
    let server = Server::new();
    register(&server, "pay/instances/a").await;
    *server.registry.fail.lock() = Some(Unavailable::NoLeader("election".into()));
    for path in LISTS {
        let reply = server.get(path).await;
        assert!(reply.text().contains("pay") && reply.status.is_success(), "{}", reply.text());
        assert_eq!(reply.header("x-consul-knownleader"), "false", "{path}");
        assert_ne!(reply.header("x-consul-lastcontact"), "0", "{path}");
        assert_eq!(reply.header("roster-consistency"), "stale", "{path}");
        let rejection = server.get(&format!("{path}?consistent")).await;
        assert_eq!(rejection.problem(), (503, "no-leader".into()), "{path}");
        // The client's next connection may reach a node that has a leader.
        assert_eq!([reply.header("connection"), rejection.header("connection")], ["close"; 2]);
        assert!(!server.get(&format!("{path}?stale")).await.headers.contains_key("connection"));
    }
}

/// Opens an agent session and registers one service per app on it, without a port.
async fn add_host(server: &Server, name: &str, apps: &[&str]) {
    let body = json!({"ttl": "1h", "host": {"name": name, "address": "10.0.0.7"}});
    let session =
        server.call("POST /v1/sessions", &body.to_string()).await.json()["session"].clone();
    for app in apps {
        let record = json!({"ip": "10.0.0.8", "hostname": name, "session": session});
        put(server, &format!("{app}/instances/{app}-1@{name}"), &record.to_string()).await;
    }
}

/// Fetches a list and returns the given field of each item.
async fn each(server: &Server, path: &str, field: &str) -> Value {
    let list = server.get(path).await.json();
    list.as_array().expect("a list").iter().map(|item| item[field].clone()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_host_is_a_node_and_a_member_and_another_instance_only_a_node() {
    let server = Server::new();
    add_host(&server, "Busy.example", &["pay"]).await;
    add_host(&server, "idle", &[]).await;
    register(&server, "pay/instances/a").await;
    assert_eq!(
        each(&server, "/v1/catalog/nodes", "Node").await,
        json!(["Busy.example", "idle", "a"])
    );
    assert_eq!(each(&server, "/v1/agent/members", "Name").await, json!(["Busy.example", "idle"]));

    let busy = server.get("/v1/catalog/node/busy.EXAMPLE").await.json();
    let service = &busy["Services"]["pay-1"];
    assert_eq!(
        json!([busy["Node"]["Address"], service["Address"], service["Port"]]),
        json!(["10.0.0.7", "10.0.0.8", 0])
    );
    assert_eq!(server.get("/v1/catalog/node/idle").await.json()["Services"], json!({}));
    assert_eq!(server.get("/v1/catalog/node/A").await.json()["Services"]["a"]["Port"], 8080);
    assert_eq!(server.get("/v1/catalog/node/none").await.text(), "null");
    assert_eq!(server.get("/v1/health/node/none").await.text(), "[]");

    let checks = "/v1/health/node/busy.example";
    assert_eq!(each(&server, checks, "CheckID").await, json!(["serfHealth", "service:pay-1"]));
    let path = format!("{checks}?index={}", index(&server.get(checks).await));
    let drain = server.call("PUT /v1/hosts/Busy.example/drain", "").map(drop);
    blocked(&server, &path, register(&server, "pay/instances/b"), drain).await;
    assert_eq!(each(&server, checks, "Status").await, json!(["critical", "passing", "critical"]));
}

#[tokio::test(start_paused = true)]
async fn tags_keep_their_order_and_a_patch_replaces_them() {
    let server = Server::new();
    let path = "/v1/apps/pay/instances/a";
    let tags = async || server.get(path).await.json()["tags"].clone();
    put(&server, "pay/instances/a", r#"{"ip":"10.0.0.1","port":1,"tags":["b","","A","b"]}"#).await;
    server.call(&format!("PATCH {path}"), r#"{"weight":2}"#).await;
    assert_eq!(tags().await, json!(["b", "", "A", "b"]));

    let poll = format!("{SERVICES}?index={}", index(&server.get(SERVICES).await));
    let line = format!("PATCH {path}");
    let patch = server.call(&line, r#"{"tags":["c"]}"#).map(drop);
    assert_eq!(blocked(&server, &poll, async {}, patch).await.json(), json!({"pay": ["c"]}));

    for too_much in [json!(vec!["a"; 257]), json!(["a".repeat(64 * 1024 + 1)])] {
        for method in ["PUT", "PATCH"] {
            let body = json!({"tags": too_much}).to_string();
            let reply = server.call(&format!("{method} {path}"), &body).await;
            assert_eq!(reply.problem(), (400, "invalid-tags".into()));
        }
    }
    server.call(&line, r#"{"tags":null}"#).await;
    assert_eq!(tags().await, Value::Null);
}

/// Unsupported paths return 500, not 404: Consul clients log the response body only for status 500,
/// and some retry a 404 without a delay.
#[tokio::test(start_paused = true)]
async fn unsupported_consul_paths_explain_what_is_supported() {
    let server = Server::new();
    for line in [
        "PUT /v1/agent/service/register",
        "GET /v1/agent/services",
        "GET /v1/health/connect/a",
        "GET /v1/query",
    ] {
        let (method, path) = line.split_once(' ').expect("a method");
        let request = http::Request::builder().method(method).uri(path);
        let mut reply = server.open(request.body(Default::default()).expect("a request")).await;
        assert_eq!(reply.status, 500, "{line}");
        let text = reply.next().await.expect("a body");
        assert!(
            text.starts_with("This is Roster") && text.contains("docs/guides/from-consul.md"),
            "{text}"
        );
    }
    assert_eq!(server.get("/v1/querying").await.problem(), (404, "unknown-route".into()));
}
