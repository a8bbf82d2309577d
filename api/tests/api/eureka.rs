//! Tests of the Eureka-compatible API. Responses must be exact, because Eureka clients reject a
//! whole list of instances if it contains a single unexpected value.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::support::{Reply, Server};
use roster_api::ApiOptions;
use roster_api::registry::Unavailable;

const APPS: &str = "/eureka/apps";

fn server() -> Server {
    Server::with_eureka(ApiOptions::default())
}

/// Returns a registration as Netflix's client sends it.
fn instance(id: &str, status: &str) -> Value {
    json!({"instance": {
        "instanceId": id, "app": "PAY", "hostName": "host-1", "ipAddr": "10.0.0.1", "status": status,
        "overriddenStatus": "UNKNOWN", "sid": "na", "countryId": 1,
        "port": {"$": 8080, "@enabled": "true"}, "securePort": {"$": 443, "@enabled": "false"},
        "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
        "leaseInfo": {"renewalIntervalInSecs": 30, "durationInSecs": 90, "registrationTimestamp": 0},
        "metadata": {"@class": "java.util.Collections$EmptyMap"},
        "healthCheckUrl": "http://host-1:8080/actuator/health", "vipAddress": "pay",
        "isCoordinatingDiscoveryServer": "false", "lastUpdatedTimestamp": "1", "lastDirtyTimestamp": "1",
    }})
}

/// Returns a registration of the instance `a` with status `UP`, with the given fields replaced.
fn instance_with(fields: Value) -> Value {
    let mut body = instance("a", "UP");
    for (name, value) in fields.as_object().expect("fields") {
        body["instance"][name] = value.clone();
    }
    body
}

/// Sends a request without a body to a path below the app `PAY`, and returns the response's status.
async fn send(server: &Server, method: &str, path: &str) -> u16 {
    server.call(&format!("{method} {APPS}/PAY/{path}"), "").await.status.as_u16()
}

async fn register(server: &Server, app: &str, body: &Value) {
    let reply = server.call(&format!("POST {APPS}/{app}"), &body.to_string()).await;
    // The status must be 204: on any other status, Eureka clients retry the registration.
    assert_eq!((reply.status.as_u16(), reply.text().as_str()), (204, ""));
}

async fn read(server: &Server, path: &str) -> Reply {
    let accept = [("accept", "application/json, application/*+json")];
    server.call_with(&format!("GET {path}"), &accept, "").await
}

/// Reads a Eureka list of apps. Returns the list's version, its hash, and one string per instance
/// with its id, status and action, such as `a UP ADDED`.
async fn listed(server: &Server, path: &str) -> (String, String, Vec<String>) {
    let all = read(server, path).await.json()["applications"].take();
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let apps = all["application"].as_array().expect("a list").iter();
    let instances = apps.flat_map(|app| app["instance"].as_array().expect("a list")).map(|info| {
        format!(
            "{} {} {}",
            text(&info["instanceId"]),
            text(&info["status"]),
            text(&info["actionType"])
        )
    });
    (text(&all["versions__delta"]), text(&all["apps__hashcode"]), instances.collect())
}

#[tokio::test(start_paused = true)]
async fn a_registered_instance_is_listed_with_the_fields_that_clients_know_and_no_others() {
    let server = server();
    register(&server, "PAY", &instance("host-1:pay:8080", "UP")).await;
    let all = read(&server, APPS).await;
    insta::assert_snapshot!(all.text(), @r#"{"applications":{"versions__delta":"1","apps__hashcode":"UP_1_","application":[{"instance":[{"actionType":"ADDED","app":"PAY","countryId":1,"dataCenterInfo":{"@class":"com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo","name":"MyOwn"},"healthCheckUrl":"http://host-1:8080/actuator/health","hostName":"host-1","instanceId":"host-1:pay:8080","ipAddr":"10.0.0.1","isCoordinatingDiscoveryServer":"false","lastDirtyTimestamp":"1","lastUpdatedTimestamp":"1795293377351","leaseInfo":{"durationInSecs":90,"evictionTimestamp":0,"lastRenewalTimestamp":1795293377351,"registrationTimestamp":1795293377351,"renewalIntervalInSecs":30,"serviceUpTimestamp":1795293377351},"metadata":{},"overriddenStatus":"UNKNOWN","port":{"$":8080,"@enabled":"true"},"securePort":{"$":443,"@enabled":"false"},"status":"UP","vipAddress":"pay"}],"name":"PAY"}]}}"#);
    let xml = server.get(APPS).await;
    assert_eq!(xml.header("content-type"), "application/xml");
    insta::assert_snapshot!(xml.text(), @r#"<applications><versions__delta>1</versions__delta><apps__hashcode>UP_1_</apps__hashcode><application><instance><actionType>ADDED</actionType><app>PAY</app><countryId>1</countryId><dataCenterInfo class="com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"><name>MyOwn</name></dataCenterInfo><healthCheckUrl>http://host-1:8080/actuator/health</healthCheckUrl><hostName>host-1</hostName><instanceId>host-1:pay:8080</instanceId><ipAddr>10.0.0.1</ipAddr><isCoordinatingDiscoveryServer>false</isCoordinatingDiscoveryServer><lastDirtyTimestamp>1</lastDirtyTimestamp><lastUpdatedTimestamp>1795293377351</lastUpdatedTimestamp><leaseInfo><durationInSecs>90</durationInSecs><evictionTimestamp>0</evictionTimestamp><lastRenewalTimestamp>1795293377351</lastRenewalTimestamp><registrationTimestamp>1795293377351</registrationTimestamp><renewalIntervalInSecs>30</renewalIntervalInSecs><serviceUpTimestamp>1795293377351</serviceUpTimestamp></leaseInfo><metadata></metadata><overriddenstatus>UNKNOWN</overriddenstatus><port enabled="true">8080</port><securePort enabled="false">443</securePort><status>UP</status><vipAddress>pay</vipAddress></instance><name>PAY</name></application></applications>"#);
    // Some clients end the path with a slash.
    assert_eq!(server.stream(&format!("{APPS}/"), &[]).await.status, 200);
    let known = instance("", "");
    let known: BTreeSet<_> = known["instance"].as_object().expect("fields").keys().collect();
    let described = read(&server, &format!("{APPS}/PAY/host-1:pay:8080")).await.json();
    let fields = described["instance"].as_object().expect("fields").keys();
    let others: Vec<_> = fields.filter(|name| !known.contains(name)).collect();
    assert_eq!(others, ["actionType"]);
    let app = read(&server, &format!("{APPS}/pay")).await.json();
    assert_eq!(app["application"]["instance"][0], described["instance"]);
}

#[tokio::test(start_paused = true)]
async fn an_empty_list_has_empty_lists_instead_of_missing_ones() {
    let server = server();
    assert_eq!(read(&server, APPS).await.json()["applications"]["application"], json!([]));
    assert_eq!(listed(&server, "/eureka/apps/delta").await.2, [""; 0]);
}

/// An unknown VIP gives an empty list, because after an error clients would keep their last list.
#[tokio::test(start_paused = true)]
async fn a_client_finds_instances_of_any_app_by_their_vip_address_or_id() {
    let server = server();
    register(&server, "PAY", &instance("a", "UP")).await;
    let other = json!({"instanceId": "b", "vipAddress": "old", "secureVipAddress": "pay"});
    register(&server, "PAY", &instance_with(other)).await;
    let cart =
        json!({"instanceId": "c", "app": "CART", "vipAddress": "cart,pay", "status": "DOWN"});
    register(&server, "CART", &instance_with(cart)).await;
    let (_, hash, instances) = listed(&server, "/eureka/vips/pay").await;
    assert_eq!(hash, "DOWN_1_UP_1_");
    assert_eq!(instances, ["c DOWN ADDED", "a UP ADDED"]);
    assert_eq!(listed(&server, "/eureka/v2/svips/pay/").await.2, ["b UP ADDED"]);
    assert_eq!(listed(&server, "/eureka/vips/search").await.2, [""; 0]);
    assert_eq!(read(&server, "/eureka/instances/c").await.json()["instance"]["app"], "CART");
    let unknown = read(&server, "/eureka/instances/d").await;
    assert_eq!(unknown.problem(), (404, "unknown-instance".into()));
}

#[tokio::test(start_paused = true)]
async fn an_instance_lives_until_it_leaves_and_then_has_to_register_again() {
    let server = server();
    let path = format!("{APPS}/PAY/a");
    let heartbeat = format!("PUT {path}?status=UP&lastDirtyTimestamp=1");
    assert_eq!(server.call(&heartbeat, "").await.status.as_u16(), 404);
    register(&server, "pay", &instance("a", "UP")).await;
    assert_eq!(server.call(&heartbeat, "").await.status.as_u16(), 200);
    assert_eq!(server.get("/v1/apps/PAY/instances/a").await.json()["ttl"], "1m30s");
    assert_eq!(server.call(&format!("DELETE {path}"), "").await.status.as_u16(), 200);
    assert_eq!(server.call(&heartbeat, "").await.status.as_u16(), 404);
}

#[tokio::test(start_paused = true)]
async fn an_instance_that_reports_itself_as_not_up_is_shown_that_way_everywhere() {
    let server = server();
    for (id, status) in [("a", "STARTING"), ("b", "DOWN"), ("c", "UP"), ("d", "strange")] {
        register(&server, "PAY", &instance(id, status)).await;
    }
    let (_, hash, instances) = listed(&server, APPS).await;
    assert_eq!(instances, ["a STARTING ADDED", "b DOWN ADDED", "c UP ADDED", "d UNKNOWN ADDED"]);
    assert_eq!(hash, "DOWN_1_STARTING_1_UNKNOWN_1_UP_1_");
    let passing = server.get("/v1/health/service/PAY?passing").await.json();
    assert_eq!(passing.as_array().map(Vec::len), Some(1));
    let label = &server.get("/v1/prometheus/targets").await.json()[0]["labels"];
    assert_eq!(label["__meta_roster_state"], "starting");
    register(&server, "PAY", &instance("a", "UP")).await;
    assert_eq!(listed(&server, APPS).await.2[0], "a UP ADDED");
}

#[tokio::test(start_paused = true)]
async fn an_override_takes_an_instance_out_of_service_until_it_ends() {
    let server = server();
    register(&server, "PAY", &instance("a", "UP")).await;
    let path = format!("{APPS}/PAY/a/status");
    for (line, status) in [
        (format!("PUT {path}?value=OUT_OF_SERVICE"), "a OUT_OF_SERVICE ADDED"),
        (format!("PUT {path}?value=UP"), "a UP ADDED"),
        (format!("PUT {path}?value=OUT_OF_SERVICE&lastDirtyTimestamp=1"), "a OUT_OF_SERVICE ADDED"),
        (format!("DELETE {path}?value=UP&lastDirtyTimestamp=1"), "a UP ADDED"),
        (format!("PUT {path}?value=DOWN"), "a DOWN ADDED"),
    ] {
        assert_eq!(server.call(&line, "").await.status.as_u16(), 200, "{line}");
        assert_eq!(listed(&server, APPS).await.2, [status], "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_override_outlasts_registrations_and_clearing_it_forces_a_new_registration() {
    let server = server();
    assert_eq!(send(&server, "PUT", "a/status?value=DOWN").await, 404);
    register(&server, "PAY", &instance("a", "STARTING")).await;
    assert_eq!(send(&server, "PUT", "b/status?value=OUT_OF_SERVICE").await, 404);
    assert_eq!(send(&server, "DELETE", "b/status").await, 404);
    assert_eq!(send(&server, "PUT", "a/status?value=UP").await, 200);
    assert_eq!(listed(&server, APPS).await.2, ["a UP ADDED"]);
    assert_eq!(send(&server, "PUT", "a/status?value=DOWN").await, 200);
    register(&server, "PAY", &instance("a", "UP")).await;
    assert_eq!(listed(&server, APPS).await.2, ["a DOWN ADDED"]);
    assert_eq!(send(&server, "DELETE", "a/status").await, 200);
    assert_eq!(send(&server, "PUT", "a").await, 404);
    register(&server, "PAY", &instance("a", "UP")).await;
    assert_eq!(send(&server, "PUT", "a").await, 200);
    assert_eq!(listed(&server, APPS).await.2, ["a UP ADDED"]);
}

/// Micronaut sets its status to `UP` at every start.
#[tokio::test(start_paused = true)]
async fn a_eureka_client_cannot_clear_or_replace_maintenance_set_by_an_operator() {
    let server = server();
    register(&server, "PAY", &instance("a", "STARTING")).await;
    let set =
        server.call("PUT /v1/apps/PAY/instances/a/override", r#"{"state":"maintenance"}"#).await;
    assert!(set.status.is_success(), "{}", set.text());
    for (method, path) in [
        ("PUT", "a/status?value=UP"),
        ("PUT", "a/status?value=OUT_OF_SERVICE"),
        ("DELETE", "a/status?value=UP"),
        ("DELETE", "a"),
    ] {
        assert_eq!(send(&server, method, path).await, 200, "{method} {path}");
        register(&server, "PAY", &instance("a", "UP")).await;
        assert_eq!(server.get("/v1/apps/PAY/instances/a").await.json()["state"], "maintenance");
        assert_eq!(listed(&server, APPS).await.2, ["a OUT_OF_SERVICE ADDED"]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_newest_record_of_a_client_wins_regardless_of_arrival_order() {
    let server = server();
    let at = |ms: u64, status| instance_with(json!({"lastDirtyTimestamp": ms, "status": status}));
    register(&server, "PAY", &at(20, "UP")).await;
    register(&server, "PAY", &at(10, "STARTING")).await;
    assert_eq!(listed(&server, APPS).await.2, ["a UP ADDED"]);
    for (ms, status) in [(10, 200), (20, 200), (30, 404)] {
        assert_eq!(send(&server, "PUT", &format!("a?lastDirtyTimestamp={ms}")).await, status);
    }
    register(&server, "PAY", &at(30, "DOWN")).await;
    assert_eq!(send(&server, "PUT", "a?lastDirtyTimestamp=30").await, 200);
    assert_eq!(send(&server, "PUT", "a?lastDirtyTimestamp=").await, 400);
    assert_eq!(listed(&server, APPS).await.2, ["a DOWN ADDED"]);
}

#[tokio::test(start_paused = true)]
async fn a_client_on_amazon_registers_in_xml_without_id_and_lease_and_adds_metadata() {
    let server = server();
    let body = r#"<?xml version="1.0"?>
        <instance>
          <hostName>host-1</hostName><app>PAY</app><ipAddr>10.0.0.1</ipAddr>
          <port enabled="true">8080</port><leaseInfo><durationInSecs>0</durationInSecs></leaseInfo>
          <dataCenterInfo><name>Amazon</name><metadata><instance-id>i-1</instance-id></metadata></dataCenterInfo>
          <metadata><build__id>a&amp;b</build__id></metadata>
        </instance>"#;
    let post = format!("POST {APPS}/PAY");
    let xml = [("content-type", "application/xml")];
    assert_eq!(server.call_with(&post, &xml, body).await.status, 204);
    assert_eq!(send(&server, "PUT", "i-1").await, 200);
    assert_eq!(send(&server, "PUT", "i-1/metadata?color=dark+red").await, 200);
    let record = server.get("/v1/apps/PAY/instances/i-1").await.json();
    assert_eq!((&record["ttl"], &record["port"]), (&json!("1m30s"), &json!(8080)));
    assert_eq!(record["metadata"], json!({"build_id": "a&b", "color": "dark red"}));
    for (body, status) in [
        ("<!DOCTYPE a [<!ENTITY b 'c'>]><instance>&b;</instance>".to_owned(), 400),
        ("<instance>".to_owned(), 400),
        (format!("<instance>{}</instance>", "<a/>".repeat(500)), 413),
    ] {
        assert_eq!(server.call_with(&post, &xml, body.clone()).await.status, status, "{body:.60}");
    }
}

#[tokio::test(start_paused = true)]
async fn parameters_that_cannot_be_honoured_are_rejected() {
    let server = server();
    register(&server, "PAY", &instance("a", "UP")).await;
    assert_eq!(listed(&server, "/eureka/apps?regions=&_=1").await.2, ["a UP ADDED"]);
    for (line, code) in [
        ("GET /eureka/apps?regions=us-east-1", "invalid-regions"),
        ("GET /eureka/apps/delta?regions=us-east-1", "invalid-regions"),
        ("GET /eureka/vips/pay?regions=us-east-1", "invalid-regions"),
        ("PUT /eureka/apps/PAY/a?lastDirtyTimestamp=now", "invalid-lastDirtyTimestamp"),
        ("PUT /eureka/apps/PAY/a/status?value=SLEEPY", "invalid-value"),
        ("PUT /eureka/apps/PAY/a/metadata?eureka.override=UP", "invalid-metadata"),
    ] {
        assert_eq!(server.call(line, "").await.problem(), (400, code.into()), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_override_ends_with_its_instance() {
    let server = server();
    for leaves in [true, false] {
        register(&server, "PAY", &instance("a", "UP")).await;
        assert_eq!(listed(&server, APPS).await.2, ["a UP ADDED"]);
        server.call(&format!("PUT {APPS}/PAY/a/status?value=OUT_OF_SERVICE"), "").await;
        // If `leaves` is false, simulate an expiry: remove the instance through Roster's own API,
        // without a request from its Eureka client.
        let path = if leaves { format!("{APPS}/PAY/a") } else { "/v1/apps/PAY/instances/a".into() };
        assert_eq!(server.call(&format!("DELETE {path}"), "").await.status.as_u16(), 200);
    }
    register(&server, "PAY", &instance("a", "UP")).await;
    assert_eq!(listed(&server, APPS).await.2, ["a UP ADDED"]);
}

/// Eureka's clients fetch a delta (the recent changes) and check their updated list against a hash.
/// The hash only counts instances by status, so it stays the same when one instance replaces
/// another. Clients would not notice if such a change were missing, so the delta must list both.
#[tokio::test(start_paused = true)]
async fn a_delta_lists_all_added_and_removed_instances() {
    let server = server();
    for id in ["a", "b"] {
        register(&server, "PAY", &instance(id, "UP")).await;
    }
    let (version, hash, _) = listed(&server, APPS).await;
    server.call(&format!("DELETE {APPS}/PAY/a"), "").await;
    register(&server, "PAY", &instance("c", "UP")).await;
    let delta = listed(&server, "/eureka/apps/delta").await;
    assert_eq!(delta.2, ["a UP DELETED", "b UP ADDED", "c UP ADDED"]);
    assert_eq!(delta.1, hash);
    // The version must change: py-eureka-client ignores a delta if version and hash are unchanged.
    assert_ne!(delta.0, version);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_does_not_know_all_changes_makes_clients_fetch_the_whole_list() {
    let server = server();
    register(&server, "PAY", &instance("a", "UP")).await;
    server.registry.log.forget();
    let (_, hash, instances) = listed(&server, "/eureka/apps/delta").await;
    assert_eq!((hash.as_str(), instances.len()), ("INCOMPLETE", 0));
}

#[tokio::test(start_paused = true)]
async fn one_unusual_instance_does_not_break_the_list_for_clients() {
    let server = server();
    register(&server, "PAY", &instance("a", "UP")).await;
    let metadata =
        json!({"@class": "java.lang.Runtime", "1 <b>": "\u{1}<&\">", "eureka.override": "strange"});
    let payload = r#"{"securePort":"x","vipAddress":7,"other":{},"homePageUrl":"http://x/"}"#;
    let payload = STANDARD.encode(payload);
    let record = json!({"ip": "fd00::1", "port": 1, "metadata": metadata, "payload": payload});
    for (path, record) in [
        ("PAY/instances/strange", &record),
        ("PAY/instances/no-address", &json!({})),
        // Eureka's clients write app names in upper case and would confuse this app with `PAY`, so
        // it must be hidden from them.
        ("pay/instances/x", &json!({"ip": "10.0.0.1", "port": 1})),
    ] {
        let reply = server.call(&format!("PUT /v1/apps/{path}"), &record.to_string()).await;
        assert_eq!(reply.status.as_u16(), 201, "{}", reply.text());
    }
    server.call("POST /registry/machine?app=PAY&ip=10.0.0.2&port=8719", "").await;
    assert_eq!(listed(&server, APPS).await.2, ["a UP ADDED", "strange UP ADDED"]);
    let unusual = read(&server, &format!("{APPS}/PAY/strange")).await.json();
    assert_eq!(unusual["instance"]["metadata"], json!({"1 <b>": "\u{1}<&\">"}));
    assert_eq!(unusual["instance"]["vipAddress"], "pay");
    assert_eq!(unusual["instance"]["securePort"], json!({"$": 7002, "@enabled": "false"}));
    assert!(unusual["instance"]["other"].is_null());
    let xml = server.get(&format!("{APPS}/PAY/strange")).await.text();
    assert!(xml.contains("<metadata><_1__b_>&lt;&amp;&quot;&gt;</_1__b_></metadata>"), "{xml}");
    // A Eureka record that is rewritten through Roster's API keeps only its app name.
    let payload = STANDARD.encode(r#"{"vipAddress":"other","lastDirtyTimestamp":1}"#);
    let record = json!({"ip": "10.0.0.1", "port": 1, "payload": payload});
    server.call("PUT /v1/apps/PAY/instances/copy", &record.to_string()).await;
    let copy = read(&server, &format!("{APPS}/PAY/copy")).await.json();
    assert_eq!(copy["instance"]["vipAddress"], "pay");
}

#[tokio::test(start_paused = true)]
async fn invalid_registrations_are_rejected_with_the_field() {
    let server = server();
    for (name, value, code) in [
        ("instanceId", json!("a\u{7}"), "invalid-instanceId"),
        ("app", json!("CART"), "invalid-app"),
        ("ipAddr", json!(""), "invalid-ip"),
        ("ipAddr", json!("10.0.0.1:80"), "invalid-ip"),
        ("port", json!({"$": "many", "@enabled": true}), "invalid-port"),
        ("homePageUrl", json!("x".repeat(70_000)), "invalid-instance"),
    ] {
        let mut body = instance("a", "UP");
        body["instance"][name] = value;
        let reply = server.call(&format!("POST {APPS}/PAY"), &body.to_string()).await;
        assert_eq!(reply.problem(), (400, code.into()));
    }
    let reply = server.call(&format!("POST {APPS}/PAY"), "{}").await;
    assert_eq!(reply.problem(), (400, "invalid-instanceId".into()));
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_clients_still_find_each_other() {
    let server = server();
    register(&server, "PAY", &instance("a", "UP")).await;
    *server.registry.fail.lock() = Some(Unavailable::NoLeader("election".into()));
    for path in [APPS, "/eureka/apps/delta"] {
        assert_eq!(listed(&server, path).await.2, ["a UP ADDED"], "{path}");
    }
    let heartbeat = server.call(&format!("PUT {APPS}/PAY/a"), "").await;
    // The response must not be 404, which would make all clients register again at the same time.
    assert_eq!(heartbeat.problem(), (503, "no-leader".into()));
}

#[tokio::test(start_paused = true)]
async fn eureka_clients_are_served_only_if_enabled() {
    let server = Server::new();
    let reply = server.get(APPS).await;
    assert_eq!(reply.problem(), (404, "unknown-route".into()));
    assert!(reply.text().contains("--eureka"), "{}", reply.text());
}
