//! The API for Sentinel's transports and its dashboard.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::support::{Reply, Server};
use roster_api::ApiOptions;
use roster_api::registry::Unavailable;
use roster_compat::{Counters, SentinelSettings, Settings};
use tokio::time::{sleep, timeout};

const FORM: &str = "application/x-www-form-urlencoded; charset=UTF-8";
/// A heartbeat captured from the simple-http transport.
const HEARTBEAT: &str = "app=%E5%BA%94%E7%94%A8+a%2Fb%26c&hostname=vm&app_type=1&port=8720&v=1.8.9&ip=192.0.2.2&version=1795293377350";
const SUCCESS: &str = r#"{"success":true,"code":0,"msg":"success","data":null}"#;

async fn heartbeat(server: &Server, form: &str) -> Reply {
    let headers = [("content-type", FORM), ("host", "svc-1.my_net")];
    server.call_with("POST /registry/machine", &headers, form.to_owned()).await
}

async fn machine(server: &Server, app: &str, port: u16) {
    let form = format!("app={app}&ip=10.0.0.9&port={port}&v=1.8.9&hostname=h&version=7");
    assert_eq!(heartbeat(server, &form).await.text(), SUCCESS);
}

#[tokio::test(start_paused = true)]
async fn a_captured_heartbeat_registers_once_and_then_writes_no_log_entry() {
    let server = Server::new();
    for _ in 0..3 {
        let reply = heartbeat(&server, HEARTBEAT).await;
        assert_eq!((reply.status.as_u16(), reply.text().as_str()), (200, SUCCESS));
        assert_eq!(reply.header("content-length"), SUCCESS.len().to_string());
        assert_eq!(reply.header("content-type"), "application/json");
    }
    assert_eq!(server.registry.written(), 1);
    let path = "/v1/apps/%E5%BA%94%E7%94%A8%20a%2Fb%26c/instances/192.0.2.2:8720";
    let instance = server.get(path).await.json();
    assert_eq!(instance["ttl"], "1m");
    assert_eq!(instance["metadata"]["app_type"], "1");
    insta::assert_snapshot!(server.get("/app/briefinfos.json").await.text(), @r#"{"success":true,"code":0,"msg":"success","data":[{"app":"应用 a/b&c","appType":1,"machines":[{"app":"应用 a/b&c","appType":1,"hostname":"vm","ip":"192.0.2.2","port":8720,"lastHeartbeat":1795293377850,"heartbeatVersion":1795293377350,"version":"1.8.9","healthy":true,"dead":false}],"shown":true,"dead":false}]}"#);
    let path = "/app/%E5%BA%94%E7%94%A8%20a%2Fb%26c/machines.json";
    insta::assert_snapshot!(server.get(path).await.text(), @r#"{"success":true,"code":0,"msg":"success","data":[{"app":"应用 a/b&c","hostname":"vm","ip":"192.0.2.2","port":8720,"lastHeartbeat":1795293377850,"heartbeatVersion":1795293377350,"version":"1.8.9","healthy":true}]}"#);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_can_use_the_query_which_overrides_the_form() {
    let server = Server::new();
    let query = "GET /registry/machine?app=a&app_type=0&v=1.8.9&version=5&hostname=h&ip=10.0.0.1&port=8719&pid=7";
    assert_eq!(server.call_with(query, &[], "").await.text(), SUCCESS);
    let both = "POST /registry/machine?app=b";
    let form = "app=c&ip=10.0.0.1&port=1";
    assert_eq!(server.call_with(both, &[("content-type", FORM)], form).await.text(), SUCCESS);
    assert_eq!(server.get("/app/names.json").await.json()["data"], serde_json::json!(["a", "b"]));
}

#[tokio::test(start_paused = true)]
async fn transports_may_send_the_context_path_of_their_former_dashboard() {
    let server = Server::new();
    for (port, context) in ["/sentinel", "/a/b%20c", "/registry/machine", "//"].iter().enumerate() {
        let query = format!("GET {context}/registry/machine?app=a&ip=10.0.0.1&port={port}");
        assert_eq!(server.call(&query, "").await.text(), SUCCESS, "{context}");
        let post = format!("POST {context}/registry/machine");
        let form = format!("app=b&ip=10.0.0.1&port=1{port}");
        assert_eq!(server.call_with(&post, &[("content-type", FORM)], form).await.text(), SUCCESS);
    }
    assert_eq!(
        server.registry.version().catalog.total_counts()[roster_registry::catalog::State::Up],
        8
    );
    for path in ["/v1/registry/machine", "/sentinel/registry/machines", "/sentinelregistry/machine"]
    {
        assert_eq!(server.get(path).await.problem(), (404, "unknown-route".into()), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_heartbeats_are_counted_by_reason() {
    let counters = Counters::default();
    let server =
        Server::with_protocols(ApiOptions::default(), Settings::default(), counters.clone());
    machine(&server, "a", 1).await;
    for form in ["app=a&ip=host&port=1", "app=a&ip=fe80::1%251&port=1", "app=a&ip=1.1.1.1&port=x"] {
        heartbeat(&server, form).await;
    }
    let rejected = counters.read().into_iter().flat_map(|counter| counter.counts);
    let rejected: Vec<_> = rejected.filter(|(_, count)| *count > 0).collect();
    assert_eq!(rejected, [("invalid-ip", 2), ("not-a-number", 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_changed_profile_is_written_once_and_keeps_other_fields() {
    let server = Server::new();
    machine(&server, "a", 1).await;
    let path = "/v1/apps/a/instances/10.0.0.9:1";
    server.call(&format!("PATCH {path}"), r#"{"metadata":{"k":"v"}}"#).await;
    for _ in 0..2 {
        heartbeat(&server, "app=a&ip=10.0.0.9&port=1&v=1.9.0&hostname=h2&app_type=11").await;
    }
    assert_eq!(server.registry.written(), 3);
    let instance = server.get(path).await.json();
    assert_eq!(instance["hostname"], "h2");
    assert_eq!(instance["version"], "1.9.0");
    assert_eq!(instance["incarnation"], 1);
    assert_eq!(instance["metadata"], serde_json::json!({"app_type": "11", "k": "v"}));
    // The app keeps the type that its first machine reported.
    assert_eq!(server.get("/app/briefinfos.json").await.json()["data"][0]["appType"], 0);
}

#[tokio::test(start_paused = true)]
async fn rejections_match_the_order_and_wording_of_sentinels_dashboard() {
    let server = Server::new();
    let long_app = "a".repeat(257);
    let long_ip = "1".repeat(129);
    let long_host = "h".repeat(257);
    for (form, msg) in [
        ("".to_owned(), "invalid appName".to_owned()),
        ("app=+".into(), "invalid appName".into()),
        (format!("app={long_app}&ip=1.1.1.1&port=1"), "invalid appName".into()),
        ("app=a%07&ip=1.1.1.1&port=1".into(), "invalid appName".into()),
        ("app=a".into(), "invalid ip: null".into()),
        ("app=a&ip=".into(), "invalid ip: ".into()),
        (format!("app=a&ip={long_ip}"), format!("invalid ip: {long_ip}")),
        ("app=a&ip=localhost".into(), "invalid ip: localhost".into()),
        ("app=a&ip=[::1]".into(), "invalid ip: [::1]".into()),
        ("app=a&ip=1.2.3".into(), "invalid ip: 1.2.3".into()),
        ("app=a&ip=0.0.0.0&port=1".into(), "invalid ip: 0.0.0.0".into()),
        ("app=a&ip=::&port=1".into(), "invalid ip: ::".into()),
        ("app=a&ip=1.1.1.1".into(), "invalid port".into()),
        ("app=a&ip=1.1.1.1&port=-2".into(), "invalid port".into()),
        (format!("app=a&ip=1.1.1.1&port=-1&hostname={long_host}"), "hostname too long".into()),
        ("app=a&ip=1.1.1.1&port=-1".into(), "your port not set yet".into()),
    ] {
        let reply = heartbeat(&server, &form).await;
        let expected = serde_json::json!({"success": false, "code": -1, "msg": msg, "data": null});
        assert_eq!((reply.status.as_u16(), reply.json()), (200, expected), "{form}");
    }
    assert_eq!(server.registry.written(), 0);
    for form in ["app=a&ip=1.1.1.1&port=0", "app=a&ip=::1&port=70000"] {
        assert_eq!(heartbeat(&server, form).await.text(), SUCCESS, "{form}");
    }
    assert_eq!(server.get("/v1/apps/a/instances/%5B::1%5D:70000").await.status.as_u16(), 200);
}

#[tokio::test(start_paused = true)]
async fn invalid_numbers_get_a_400_in_the_format_of_spring() {
    let server = Server::new();
    for form in ["port=x", "port=99999999999", "version=x", "app_type=x"] {
        let reply = heartbeat(&server, &format!("app=a&ip=1.1.1.1&{form}")).await;
        assert_eq!(reply.status.as_u16(), 400, "{form}");
        let mut json = reply.json();
        assert!(json["timestamp"].take().is_string());
        insta::allow_duplicates! {
            insta::assert_snapshot!(json, @r#"{"error":"Bad Request","path":"/registry/machine","status":400,"timestamp":null}"#);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_heartbeats_and_pages_get_a_503() {
    let server = Server::new();
    machine(&server, "a", 1).await;
    *server.registry.fail.lock() = Some(Unavailable::NoLeader("election".into()));
    let reply = heartbeat(&server, HEARTBEAT).await;
    assert_eq!(reply.problem(), (503, "no-leader".into()));
    assert_eq!(reply.header("retry-after"), "1");
    for path in ["/app/names.json", "/app/briefinfos.json", "/app/a/machines.json"] {
        assert_eq!(server.get(path).await.problem(), (503, "no-leader".into()), "{path}");
    }
    assert_eq!(server.get("/version").await.status.as_u16(), 200);
}

#[tokio::test(start_paused = true)]
async fn machines_are_sorted_by_ip_as_string_then_port_as_number() {
    let server = Server::new();
    for (ip, port) in [("10.0.0.9", 9), ("10.0.0.10", 80), ("10.0.0.9", 10), ("::1", 1)] {
        assert_eq!(heartbeat(&server, &format!("app=a&ip={ip}&port={port}")).await.text(), SUCCESS);
    }
    let data = server.get("/app/a/machines.json").await.json()["data"].take();
    let order: Vec<_> = data
        .as_array()
        .expect("an array")
        .iter()
        .map(|m| (m["ip"].as_str().expect("ip").to_owned(), m["port"].as_u64().expect("port")))
        .collect();
    let expected = [("10.0.0.10", 80), ("10.0.0.9", 9), ("10.0.0.9", 10), ("::1", 1)];
    assert_eq!(order, expected.map(|(ip, port)| (ip.to_owned(), port)));
    assert!(data[0]["hostname"].is_null());
    assert_eq!(data[0]["version"], "unknown");
}

#[tokio::test(start_paused = true)]
async fn instances_that_are_not_machines_are_not_shown() {
    let server = Server::new();
    machine(&server, "a", 1).await;
    let body = r#"{"ip":"10.0.0.9","port":7}"#;
    for app in ["a", "other"] {
        let path = format!("PUT /v1/apps/{app}/instances/x");
        assert_eq!(server.call(&path, body).await.status.as_u16(), 201);
    }
    assert_eq!(server.get("/app/names.json").await.json()["data"], serde_json::json!(["a"]));
    let infos = server.get("/app/briefinfos.json").await.json()["data"].take();
    assert_eq!(infos.as_array().map(Vec::len), Some(1), "{infos}");
    let listed = server.get("/app/a/machines.json").await.json()["data"].take();
    for machines in [&infos[0]["machines"], &listed] {
        assert_eq!(machines.as_array().map(Vec::len), Some(1), "{machines}");
        assert_eq!(machines[0]["port"], 1);
    }
    let remove = "GET /app/a/machine/remove.json?ip=10.0.0.9&port=7";
    assert_eq!(server.call(remove, "").await.json()["msg"], "remove failed");
}

/// Returns the reason and detail of each deletion of an instance in an app, newest first.
async fn ends(server: &Server, app: &str) -> Vec<(String, String)> {
    let events = server.get(&format!("/v1/events?app={app}&kind=instance")).await.json();
    let events = events["events"].as_array().expect("events").iter();
    let text = |value: &serde_json::Value| value.as_str().expect("a string").to_owned();
    let ended = events.filter(|event| event["event"] == "delete");
    ended.map(|event| (text(&event["reason"]), text(&event["detail"]))).collect()
}

#[tokio::test(start_paused = true)]
async fn a_process_that_restarts_at_the_same_address_gets_a_new_incarnation() {
    let server = Server::new();
    let incarnation = async |process: &str| {
        let form = format!("app=a&ip=10.0.0.9&port=1&v=1.8.9&hostname=h&version=7{process}");
        assert_eq!(heartbeat(&server, &form).await.text(), SUCCESS);
        let instance = server.get("/v1/apps/a/instances/10.0.0.9:1").await.json();
        assert_eq!(instance["ttl"], "1m");
        instance["incarnation"].as_u64().expect("a number")
    };
    let first = incarnation("").await;
    // The first heartbeat that has a process id only adds that id to the instance. It does not
    // count as a restart, so the incarnation number stays the same.
    assert_eq!(incarnation("&pid=10").await, first);
    assert_eq!(incarnation("&pid=10&start_time=500").await, first);
    let written = server.registry.written();
    for same in ["", "&pid=10", "&start_time=500", "&pid=?"] {
        assert_eq!(incarnation(same).await, first, "{same}");
    }
    assert_eq!(server.registry.written(), written);
    let second = incarnation("&pid=11&start_time=900").await;
    assert!(second > first);
    let third = incarnation("&pid=11&start_time=901").await;
    assert!(third > second);
    assert_eq!(incarnation("").await, third);
    let replaced = |by: u64| ("replaced".to_owned(), format!("replaced by incarnation {by}"));
    assert_eq!(ends(&server, "a").await, [replaced(third), replaced(second)]);
    let machine = server.get("/app/a/machines.json").await.json()["data"][0].take();
    assert_eq!(machine["heartbeatVersion"], 7);
}

#[tokio::test(start_paused = true)]
async fn a_machine_gets_the_default_ttl_of_an_app_that_does_not_allow_its_own() {
    let server = Server::new();
    server.call("PUT /v1/apps/a", r#"{"ttl_max":"20s","ttl":"15s"}"#).await;
    machine(&server, "a", 1).await;
    let machine = server.get("/v1/apps/a/instances/10.0.0.9:1").await.json();
    assert_eq!(machine["ttl"], "15s", "{machine}");
}

#[tokio::test(start_paused = true)]
async fn a_machine_replaces_another_apps_machine_at_the_same_address() {
    let server = Server::new();
    machine(&server, "a", 1).await;
    machine(&server, "a", 2).await;
    server.call("PUT /v1/apps/rest/instances/10.0.0.9:1", r#"{"ip":"10.0.0.9","port":1}"#).await;
    machine(&server, "b", 1).await;
    let detail = "an instance of another app took over this instance's address";
    assert_eq!(ends(&server, "a").await, [("replaced".into(), detail.into())]);
    assert_eq!(ends(&server, "rest").await, []);
    let names = server.get("/app/names.json").await.json();
    assert_eq!(names["data"], serde_json::json!(["a", "b"]));

    // The machine of app `a` was removed above, but sends heartbeats again. So both machines are
    // alive and share the address, as behind a NAT. Neither may remove the other again.
    let written = server.registry.written();
    for _ in 0..3 {
        machine(&server, "a", 1).await;
        machine(&server, "b", 1).await;
    }
    assert_eq!(server.registry.written(), written + 1);
    assert_eq!((ends(&server, "a").await.len(), ends(&server, "b").await.len()), (1, 0));
}

/// Resends a heartbeat until it is rejected. That may take a while, because the server checks only
/// periodically for addresses that several apps share.
async fn rejected(server: &Server, heartbeat: &str) -> Reply {
    let resending = async {
        loop {
            let reply = server.call(heartbeat, "").await;
            if !reply.status.is_success() {
                return reply;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(10), resending).await.expect("it is rejected")
}

#[tokio::test(start_paused = true)]
async fn observed_heartbeats_are_distinguished_and_rejected_if_two_apps_share_the_address() {
    let server = Server::new();
    machine(&server, "a", 1).await;
    let path = "/v1/apps/a/instances/10.0.0.9:1";
    assert_eq!(server.get(path).await.json()["observed"], false);
    let observe = format!("PUT {path}/heartbeat?incarnation=1&observed=true");
    assert_eq!(server.call(&observe, "").await.status.as_u16(), 200);
    assert_eq!(server.get(path).await.json()["observed"], true);
    for (query, body) in [("observed=maybe", ""), ("observed=true", "{}")] {
        let reply = server.call(&format!("PUT {path}/heartbeat?{query}"), body).await;
        assert_eq!(reply.problem(), (400, "invalid-observed".into()), "{query}");
    }
    let stale = observe.replace("incarnation=1", "incarnation=9");
    assert_eq!(server.call(&stale, "").await.problem(), (409, "stale-incarnation".into()));

    // A heartbeat on behalf of a machine (`observed=true`) is rejected only if an instance of
    // another app has the same IP address and port: here at port 3, but not at port 1. The conflict
    // at port 3 is registered last, so its rejection shows that the server has seen all
    // registrations.
    machine(&server, "a", 3).await;
    for (other, port) in [("a", 1), ("b", 2), ("b", 3)] {
        let body = format!(r#"{{"ip":"10.0.0.9","port":{port}}}"#);
        server.call(&format!("PUT /v1/apps/{other}/instances/x{port}"), &body).await;
    }
    rejected(&server, "PUT /v1/apps/a/instances/10.0.0.9:3/heartbeat?observed=true").await;
    assert_eq!(server.call(&observe, "").await.status.as_u16(), 200);

    server.call("PUT /v1/apps/b/instances/y", r#"{"ip":"10.0.0.9","port":1}"#).await;
    let rejected = rejected(&server, &observe).await;
    assert_eq!(rejected.problem(), (409, "address-reused".into()));
    insta::assert_snapshot!(rejected.json()["detail"], @r#""instance \"y\" of app \"b\" has the same address as instance \"10.0.0.9:1\" of app \"a\", so an observer cannot tell which of the two it reached; the instance must send its own heartbeats""#);
    assert_eq!(server.call(&format!("PUT {path}/heartbeat"), "").await.status.as_u16(), 200);

    let session = server.call("POST /v1/sessions", "{}").await.json()["session"].take();
    let body = serde_json::json!({"session": session}).to_string();
    server.call("PUT /v1/apps/c/instances/z", &body).await;
    let reply = server.call("PUT /v1/apps/c/instances/z/heartbeat?observed=true", "").await;
    assert_eq!(reply.problem(), (400, "invalid-observed".into()));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_app_is_a_success_without_data() {
    let server = Server::new();
    assert_eq!(server.get("/app/nobody/machines.json").await.text(), SUCCESS);
    let remove = "POST /app/nobody/machine/remove.json?ip=1.1.1.1&port=1";
    assert_eq!(server.call_with(remove, &[], "").await.text(), SUCCESS);
}

#[tokio::test(start_paused = true)]
async fn a_machine_is_removed_by_form_and_by_query() {
    let server = Server::new();
    machine(&server, "a", 1).await;
    machine(&server, "a", 2).await;
    let path = "/app/a/machine/remove.json";
    let headers = [("content-type", FORM)];
    let post = format!("POST {path}");
    assert_eq!(server.call_with(&post, &headers, "ip=10.0.0.9&port=1").await.text(), SUCCESS);
    let get = format!("GET {path}?ip=10.0.0.9&port=2");
    assert_eq!(server.call_with(&get, &[], "").await.text(), SUCCESS);
    insta::assert_snapshot!(server.call_with(&get, &[], "").await.text(), @r#"{"success":false,"code":1,"msg":"remove failed","data":null}"#);
    for wrong in ["ip=10.0.0.9", "port=1", "ip=10.0.0.9&port=x"] {
        let reply = server.call_with(&post, &headers, wrong).await;
        assert_eq!((reply.status.as_u16(), &reply.json()["error"]), (400, &"Bad Request".into()));
    }
    insta::assert_snapshot!(server.get("/app/briefinfos.json").await.text(), @r#"{"success":true,"code":0,"msg":"success","data":[{"app":"a","appType":0,"machines":[],"shown":false,"dead":true}]}"#);
}

#[tokio::test(start_paused = true)]
async fn health_follows_the_settings() {
    let sentinel = SentinelSettings::new(30_000, 300_000, 60_000, 120_000);
    let settings = Settings { sentinel, ..Settings::default() };
    let server = Server::with_protocols(ApiOptions::default(), settings, Counters::default());
    machine(&server, "a", 1).await;
    let mut seen = Vec::new();
    for ago_ms in [0, 29_999, 30_000, 60_000, 120_000, 300_001] {
        server.registry.ago_ms.store(ago_ms, Ordering::Relaxed);
        let info = server.get("/app/briefinfos.json").await.json()["data"][0].take();
        let machine = &info["machines"][0];
        let words = [&machine["healthy"], &machine["dead"], &info["shown"], &info["dead"]];
        seen.push(words.map(|word| word.as_bool().expect("a bool")));
    }
    assert_eq!(
        seen,
        [
            [true, false, true, false],
            [true, false, true, false],
            [false, false, true, false],
            [false, false, false, false],
            [false, false, false, true],
            [false, true, false, true],
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn the_version_is_cut_at_its_first_dash() {
    let server = Server::with(ApiOptions { version: "1.2.3-dev".into(), ..ApiOptions::default() });
    assert_eq!(server.get("/version").await.json()["data"], "1.2.3");
    let server = Server::with(ApiOptions { version: String::new(), ..ApiOptions::default() });
    assert_eq!(server.get("/version").await.json()["code"], 1);
}
