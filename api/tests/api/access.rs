//! Tests of a node that requires tokens: which requests it serves, and what the responses reveal.

use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use crate::support::document::Document;
use crate::support::{Reply, Server};
use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Request;
use roster_api::registry::Store;
use roster_api::{AccessIssue, ApiOptions, Authentication, ClientConnection, ConnectionKind};
use roster_registry::access::Author;
use roster_registry::command::{AppPolicy, Command, Condition, PutApp};
use roster_world::wall_time;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use simulator::{apply, simulated};
use tokio::time::{sleep, timeout};

/// Operations that anybody may call.
const PUBLIC: [&str; 7] =
    ["root", "livez", "readyz", "readOpenApi", "dashboardDirectory", "dashboard", "dashboardFile"];

pub fn secured() -> Server {
    Server::with(ApiOptions { authentication: Authentication::Required, ..ApiOptions::default() })
}

fn secured_with_eureka() -> Server {
    let authentication = Authentication::Required;
    Server::with_eureka(ApiOptions { authentication, ..ApiOptions::default() })
}

/// Returns a Eureka registration body with the given VIP addresses.
fn with_vips(id: &str, vips: &str) -> String {
    json!({"instance": {"hostName": id, "ipAddr": "10.0.0.1", "port": 1, "vipAddress": vips}})
        .to_string()
}

pub fn token_string(name: &str, secret: &str) -> String {
    format!("rst_{name}_{secret}")
}

pub fn digest(token: &str) -> String {
    Sha256::digest(token).iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Server {
    fn set_leaders_clock(&self, time: SystemTime) {
        let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).expect("after 1970");
        *self.registry.started_ms.lock() = Some(since_1970.as_millis() as u64);
    }

    /// Sends a request through the admin socket.
    pub async fn as_admin(&self, line: &str, body: Value) -> Reply {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", "application/json")
            .extension(ClientConnection {
                address: [127, 0, 0, 1].into(),
                kind: ConnectionKind::AdminSocket,
            });
        let body = if body.is_null() { Body::empty() } else { body.to_string().into() };
        let reply = self.send(request.body(body).expect("a request")).await;
        assert!(reply.status.is_success(), "{line}: {}", reply.text());
        reply
    }

    /// Creates a token, or replaces its secret, and returns the token string.
    pub async fn token(&self, name: &str, secret: &str, grants: &[&str]) -> String {
        let token = token_string(name, secret);
        let body = json!({"grants": grants, "sha256": digest(&token)});
        self.as_admin(&format!("PUT /v1/tokens/{name}"), body).await;
        token
    }

    pub async fn call_as(&self, token: &str, line: &str, body: &str) -> Reply {
        let authorization = format!("Bearer {token}");
        let headers =
            [("authorization", authorization.as_str()), ("content-type", "application/json")];
        self.call_with(line, &headers, body.to_owned()).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_queued_for_a_shared_list_sees_no_state_newer_than_its_revocation() {
    let server = secured();
    let stays = server.token("stays", "s", &["read *"]).await;
    let goes = server.token("goes", "s", &["read *"]).await;
    let gate = server.registry.background_gate.lock().await;
    let list = async |token, after_ms| {
        sleep(Duration::from_millis(after_ms)).await;
        server.call_as(token, "GET /v1/catalog/services", "").await.status.as_u16()
    };
    let meanwhile = async {
        for line in ["PUT /v1/apps/earlier", "DELETE /v1/tokens/goes", "PUT /v1/apps/later"] {
            sleep(Duration::from_millis(10)).await;
            server
                .as_admin(line, if line.starts_with("PUT") { json!({}) } else { Value::Null })
                .await;
        }
        drop(gate);
    };
    let (first, second, ()) = tokio::join!(list(&stays, 0), list(&goes, 15), meanwhile);
    assert_eq!((first, second), (200, 401));
}

#[tokio::test(start_paused = true)]
async fn every_operation_rejects_callers_without_a_valid_token() {
    let server = secured();
    server.token("ci", "right", &["admin *"]).await;
    let wrong = [
        ("authorization", "Bearer rst_ci_wrong"),
        ("authorization", "Bearer rst_nobody_right"),
        ("authorization", "Bearer rst_local_x"),
        ("authorization", "Bearer"),
        ("authorization", "Basic cm9vdDpyb290"),
        ("x-consul-token", "rst_ci_right"),
        ("x-forwarded-user", "admin"),
        ("user-agent", "Nacos-Server"),
    ];
    for operation in Document::get().operations() {
        if PUBLIC.contains(&operation.id()) {
            continue;
        }
        let method = operation.method.to_uppercase();
        let path = operation.path.replace(['{', '}'], "");
        // Skip `x-consul-token` on Consul's paths, where it is a valid way to send a token.
        let is_right = |(name, _): &(&str, &str)| {
            *name == "x-consul-token" && operation.described["tags"][0] == "consul"
        };
        let wrong = wrong.into_iter().filter(|header| !is_right(header));
        for header in std::iter::once(None).chain(wrong.map(Some)) {
            let headers: Vec<_> = header.into_iter().collect();
            let reply = server.call_with(&format!("{method} {path}"), &headers, "").await;
            let context = format!("{method} {path} with {header:?}: {}", reply.text());
            assert_eq!(reply.status, 401, "{context}");
            assert_eq!(reply.header("www-authenticate"), "Bearer", "{context}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_other_method_or_path_variant_bypasses_authentication() {
    let server = secured();
    for operation in Document::get().operations() {
        if PUBLIC.contains(&operation.id()) {
            continue;
        }
        let method = operation.method.to_uppercase();
        let path = operation.path.replace(['{', '}'], "");
        let encoded = operation.path.replace('{', "%61").replace('}', "%2F..");
        // These path variants still match the operation's route, so they must require a token.
        for path in [encoded, format!("{path}?next=/readyz"), format!("http://localhost{path}")] {
            let reply = server.plain(&format!("{method} {path}")).await;
            assert_eq!(reply.status, 401, "{method} {path}: {}", reply.text());
        }
        let other_methods =
            ["HEAD", "OPTIONS", "TRACE", "get"].map(|other| format!("{other} {path}"));
        let other_paths = [
            format!("{path}/"),
            format!("/{path}"),
            format!("{path};/readyz"),
            format!("/readyz/..{path}"),
            format!("/ui/..{path}"),
            path.to_uppercase(),
        ];
        for line in
            other_paths.map(|other| format!("{method} {other}")).iter().chain(&other_methods)
        {
            let reply = server.plain(line).await;
            // Paths below `/ui/` are public, so a missing file there gives 404 instead of 401.
            let is_missing_file = line.contains(" /ui/") && reply.status == 404;
            assert!(reply.status == 401 || is_missing_file, "{line}: {}", reply.status);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_authenticated_consul_client_learns_that_a_path_is_unsupported() {
    let server = secured();
    let token = server.token("ci", "right", &[]).await;
    let request = Request::get("/v1/query").header("x-consul-token", token);
    let reply = server.send_unchecked(request.body(Body::empty()).expect("a request")).await;
    assert!(reply.text().starts_with("This is Roster, not Consul"), "{}", reply.text());
}

/// Consul, Eureka and Sentinel clients cannot send a bearer token in the usual header.
#[tokio::test(start_paused = true)]
async fn clients_of_other_registries_send_their_token_in_their_own_way() {
    let server = secured_with_eureka();
    let token = server.token("ci", "1", &["read pay"]).await;
    let consul = ("x-consul-token", token.clone());
    let basic = |token: &str| format!("Basic {}", STANDARD.encode(format!("any:{token}")));
    let eureka = ("authorization", basic(&token));
    for ((name, value), path, status) in [
        (&consul, "/v1/health/service/pay", 200),
        (&consul, "/v1/health/service/cart", 403),
        (&consul, "/v1/catalog/services", 200),
        (&consul, "/v1/apps/pay", 401),
        (&eureka, "/eureka/apps/pay", 403),
        (&eureka, "/v1/apps/pay", 401),
        (&("authorization", basic("rst_ci_2")), "/eureka/apps/pay", 401),
    ] {
        let reply = server.call_with(&format!("GET {path}"), &[(*name, value.as_str())], "").await;
        assert_eq!(reply.status, status, "{name} {path}: {}", reply.text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_eureka_client_sets_its_own_status_and_finds_by_vip_only_what_it_may_read() {
    let server = secured_with_eureka();
    let service = server.token("service", "1", &["join PAY", "join CART"]).await;
    let reader = server.token("reader", "2", &["read PAY"]).await;
    let body = json!({"instance": {"hostName": "a", "ipAddr": "10.0.0.1", "port": 1, "vipAddress": "pay"}});
    for (token, line, status) in [
        (&service, "POST /eureka/apps/PAY", 204),
        (&service, "POST /eureka/apps/CART", 204),
        (&service, "PUT /eureka/apps/PAY/a/status?value=DOWN", 200),
        (&reader, "PUT /eureka/apps/PAY/a/status?value=DOWN", 403),
        (&reader, "PUT /eureka/apps/PAY/a/metadata?a=b", 403),
        (&service, "DELETE /eureka/apps/PAY/a", 200),
        (&reader, "GET /eureka/instances/a", 404),
        (&service, "GET /eureka/instances/a", 200),
        (&service, "POST /eureka/apps/PAY", 204),
        (&reader, "GET /eureka/vips/cart", 403),
    ] {
        let reply = server.call_as(token, line, &body.to_string()).await;
        assert_eq!(reply.status, status, "{line}: {}", reply.text());
    }
    let found = server.call_as(&reader, "GET /eureka/vips/pay", "").await.text();
    assert!(found.contains("PAY") && !found.contains("CART"), "{found}");
}

#[tokio::test(start_paused = true)]
async fn every_eureka_alias_of_an_instance_needs_a_grant() {
    let server = secured_with_eureka();
    let cart = server.token("cart", "1", &["join CART*", "join cart"]).await;
    let spring = server.token("spring", "1", &["join CART"]).await;
    let record = |field: &str, names: &str| {
        json!({"instance": {"hostName": "a", "ipAddr": "10.0.0.1", "port": 1, field: names}})
            .to_string()
    };
    let register = "POST /eureka/apps/CART";
    for field in ["vipAddress", "secureVipAddress"] {
        assert_eq!(server.call_as(&spring, register, &record(field, "cart")).await.status, 204);
        for names in ["pay", "PAY", "cart,pay", "cart, Pay"] {
            let reply = server.call_as(&cart, register, &record(field, names)).await;
            assert_eq!(reply.problem(), (403, "forbidden".into()), "{field} {names}");
            assert!(reply.text().contains("join PAY"), "{}", reply.text());
        }
    }

    // Roster's own API creates no aliases, so neither a payload nor an app name becomes a VIP
    // address.
    let payload = STANDARD.encode(r#"{"vipAddress":"pay","secureVipAddress":"pay"}"#);
    let native = json!({"ip": "10.0.0.2", "port": 1, "payload": payload});
    for (line, body) in [
        ("PUT /v1/apps/CART/instances/b", native),
        ("PATCH /v1/apps/CART/instances/a", json!({"payload": payload})),
        ("PUT /v1/apps/CART,PAY/instances/c", json!({"ip": "10.0.0.3", "port": 1})),
    ] {
        let reply = server.call_as(&cart, line, &body.to_string()).await;
        assert!(reply.status.is_success(), "{line}: {}", reply.text());
    }
    let reader = server.token("reader", "1", &["read *"]).await;
    let all = server.call_as(&reader, "GET /eureka/apps", "").await.text();
    assert_eq!(all.matches("<instance>").count(), 3, "{all}");
    assert!(!all.contains("pay"), "{all}");
    for line in ["GET /eureka/vips/pay", "GET /eureka/svips/pay"] {
        let found = server.call_as(&reader, line, "").await.text();
        assert!(found.starts_with("<applications>") && !found.contains("CART"), "{found}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_name_and_a_wrong_secret_get_the_same_response() {
    let server = secured();
    server.token("ci", "right", &["read *"]).await;
    let detail = async |token: &str| {
        server.call_as(token, "GET /v1/apps", "").await.json()["detail"].clone()
    };
    assert_eq!(detail("rst_ci_wrong").await, detail("rst_nobody_right").await);
}

#[tokio::test(start_paused = true)]
async fn a_foreign_web_page_cannot_use_a_browser_to_reach_an_open_node() {
    let server = Server::with(ApiOptions {
        host_names: Some(vec!["roster".into()]),
        ..ApiOptions::default()
    });
    let status = async |headers: &[(&str, &str)]| {
        server.call_with("GET /v1/apps", headers, "").await.status.as_u16()
    };
    for host in ["localhost:7400", "127.0.0.1:7400", "[::1]:7400", "app.localhost", "roster:7400"] {
        assert_eq!(status(&[("host", host)]).await, 200, "{host}");
    }
    let own = [("host", "localhost:7400"), ("origin", "http://localhost:7400")];
    assert_eq!(status(&own).await, 200);
    for foreign in [
        [("host", "rebound.example:7400"), ("accept", "*/*")],
        [("host", "localhost:7400"), ("origin", "http://evil.example")],
        [("host", "localhost:7400"), ("origin", "null")],
        [("host", "localhost:7400"), ("sec-fetch-site", "cross-site")],
    ] {
        assert_eq!(status(&foreign).await, 403, "{foreign:?}");
    }
    let machine = "POST /registry/machine?app=a&ip=10.0.0.1&port=8719";
    let reply = server.call_with(machine, &[("host", "desk")], "").await;
    assert_eq!(reply.status, 200, "{}", reply.text());
}

#[tokio::test(start_paused = true)]
async fn an_image_on_a_web_page_neither_registers_nor_removes_a_machine() {
    let server = Server::with(ApiOptions { host_names: Some(Vec::new()), ..ApiOptions::default() });
    let register = "GET /registry/machine?app=a&ip=10.0.0.1&port=8719";
    let remove = "GET /app/a/machine/remove.json?ip=10.0.0.1&port=8719";
    // Over plain HTTP and without a referrer, no header identifies the page.
    let image = |host: &'static str| {
        vec![("host", host), ("user-agent", "Mozilla/5.0 (X11)"), ("accept", "image/*")]
    };
    let mut of_own_name = image("rebound.example:7400");
    of_own_name.push(("referer", "http://rebound.example:7400/"));
    let script = vec![("host", "rebound.example:7400"), ("accept", "*/*")];
    let prefetch = vec![("host", "localhost:7400"), ("sec-fetch-site", "none")];
    let images = [image("0.0.0.0:7400"), image("[::ffff:7f00:1]:7400"), of_own_name];
    for headers in images.into_iter().chain([script, prefetch]) {
        for line in [register, remove] {
            let reply = server.call_with(line, &headers, "").await;
            assert_eq!(reply.status, 403, "{line} {headers:?}");
        }
    }
    assert_eq!(server.registry.written(), 0);

    let transport = [("host", "desk:7400"), ("user-agent", "Apache-HttpClient/4.5.3 (Java/17)")];
    assert_eq!(server.call_with(register, &transport, "").await.status, 200);
    let mut own_page = image("10.0.0.9:7400");
    assert_eq!(server.call_with("GET /v1/apps", &own_page, "").await.status, 200);
    own_page.push(("referer", "http://10.0.0.9:7400/"));
    assert_eq!(server.call_with(remove, &own_page, "").await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn only_the_holder_of_a_session_can_use_it() {
    let server = secured();
    server.registry.sign_session_ids();
    let owner = server.token("owner", "1", &["join pay"]).await;
    let other = server.token("other", "1", &["join pay"]).await;
    let opened = server.call_as(&owner, "POST /v1/sessions", "{}").await.json();
    let session = opened["session"].as_str().expect("an id");
    let (number, _) = session.split_once('.').expect("a number and a code");
    for guessed in [number.to_owned(), format!("{number}.{:016x}", 0)] {
        for line in
            ["PUT /v1/sessions/{}/heartbeat", "DELETE /v1/sessions/{}", "GET /v1/sessions/{}"]
        {
            let reply = server.call_as(&other, &line.replace("{}", &guessed), "").await;
            assert_eq!(reply.problem(), (404, "unknown-session".into()), "{line} {guessed}");
        }
        let lock = json!({"session": guessed}).to_string();
        let reply = server.call_as(&other, "POST /v1/locks/pay/acquire", &lock).await;
        assert_eq!(reply.problem(), (404, "unknown-session".into()), "{guessed}");
    }
    let renewed =
        server.call_as(&owner, &format!("PUT /v1/sessions/{session}/heartbeat"), "").await;
    assert_eq!(renewed.status, 200);
}

#[tokio::test(start_paused = true)]
async fn a_watch_ends_when_its_token_is_revoked() {
    let server = secured();
    let token = server.token("ci", "1", &["read pay"]).await;
    let headers = [
        ("authorization", format!("Bearer {token}")),
        ("accept", "application/x-ndjson".to_owned()),
    ];
    let headers = headers.each_ref().map(|(name, value)| (*name, value.as_str()));
    let mut watch = server.stream("/v1/watch?app=pay", &headers).await;
    watch.some(2).await;
    server.as_admin("PUT /v1/apps/pay", json!({})).await;
    assert!(watch.line().await.expect("an event").contains(r#""by":"local""#));
    server.as_admin("DELETE /v1/tokens/ci", Value::Null).await;
    server.as_admin("PUT /v1/apps/pay/instances/late", json!({"ttl": "1h"})).await;
    let rest = watch.rest().await;
    assert!(rest.starts_with(r#"{"event":"forbidden","#), "{rest}");
    assert_eq!(server.call_as(&token, "GET /v1/apps/pay", "").await.status, 401);
}

#[apply(simulated)]
async fn a_watch_ends_when_its_secret_expires_by_the_wall_clock() {
    let server = secured();
    server.set_leaders_clock(wall_time());
    let token = token_string("ci", "1");
    let body = json!({"grants": ["read pay"], "sha256": digest(&token), "expires": "3s"});
    server.as_admin("PUT /v1/tokens/ci", body).await;
    let authorization = format!("Bearer {token}");
    let headers = [("authorization", authorization.as_str()), ("accept", "application/x-ndjson")];
    let mut watch = server.stream("/v1/watch?app=pay", &headers).await;
    sleep(Duration::from_secs(4)).await;
    assert_eq!(server.call_as(&token, "GET /v1/whoami", "").await.status, 401);
    server.as_admin("PUT /v1/apps/pay", json!({})).await;
    let line = watch.line().await.expect("a line");
    assert!(line.starts_with(r#"{"event":"forbidden","#), "{line}");
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_is_rejected_if_its_secret_is_replaced_while_it_arrives() {
    let server = secured();
    let token = server.token("ci", "1", &["join pay"]).await;
    let (send, body) = tokio::sync::oneshot::channel::<&str>();
    let request = Request::put("/v1/apps/pay/instances/a/heartbeat")
        .header("authorization", format!("Bearer {token}"))
        .body(Body::from_stream(futures::stream::once(body)));
    let mut reply = std::pin::pin!(server.send(request.expect("a request")));
    assert!(futures::poll!(&mut reply).is_pending(), "the token is accepted");
    server.token("ci", "2", &["join pay"]).await;
    send.send("{}").expect("the node waits for the body");
    assert_eq!(reply.await.status, 401);
}

#[tokio::test(start_paused = true)]
async fn both_secrets_of_a_token_are_valid_during_a_rotation() {
    let server = secured();
    server.set_leaders_clock(wall_time());
    let first = server.token("ci", "1", &["read *"]).await;
    let second = token_string("ci", "2");
    let rotated = json!({"grants": ["read *"], "sha256": digest(&second), "overlap": "1h"});
    server.as_admin("PUT /v1/tokens/ci", rotated).await;
    for token in [&first, &second] {
        assert_eq!(server.call_as(token, "GET /v1/apps", "").await.status, 200, "{token}");
    }
    let third = server.token("ci", "3", &["read *"]).await;
    for (token, status) in [(&first, 401), (&second, 401), (&third, 200)] {
        assert_eq!(server.call_as(token, "GET /v1/apps", "").await.status, status, "{token}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_rotation_ends_the_overlap_of_an_earlier_one() {
    let server = secured();
    server.set_leaders_clock(wall_time());
    server.registry.upgrade().await;
    let admin = server.token("admin", "s", &["admin *"]).await;
    let mut secrets = vec![server.token("ci", "0", &["read *"]).await];
    let rejected = loop {
        let secret = token_string("ci", &secrets.len().to_string());
        let body = json!({"grants": ["read *"], "sha256": digest(&secret), "overlap": "1h"});
        let reply = server.call_as(&admin, "PUT /v1/tokens/ci", &body.to_string()).await;
        if reply.status != 200 || secrets.len() > 8 {
            break reply;
        }
        secrets.push(secret);
    };
    assert!(rejected.text().contains("has 8 valid secrets"), "{}", rejected.text());
    for secret in &secrets {
        assert_eq!(server.call_as(secret, "GET /v1/apps", "").await.status, 200, "{secret}");
    }
    // A leaked secret can always be replaced.
    server.token("ci", "new", &["read *"]).await;
    assert_eq!(server.call_as(&secrets[0], "GET /v1/apps", "").await.status, 401);
}

/// Cluster time, the replicated clock, advances only while there is a leader. It pauses during an
/// outage, and between a backup and its restore, so secrets must also expire by the wall clock.
#[tokio::test(start_paused = true)]
async fn a_secret_expires_even_if_cluster_time_is_paused() {
    let server = secured();
    server.set_leaders_clock(wall_time() - Duration::from_secs(2 * 3_600));
    for (name, expires, status) in [("ci", "1h", 401), ("ops", "3h", 200)] {
        let token = token_string(name, "1");
        let body = json!({"grants": ["read *"], "sha256": digest(&token), "expires": expires});
        server.as_admin(&format!("PUT /v1/tokens/{name}"), body).await;
        assert_eq!(server.call_as(&token, "GET /v1/apps", "").await.status, status, "{name}");
    }

    // A rotation keeps the old secret valid for the `overlap`, but must not revive an expired one.
    server.set_leaders_clock(wall_time());
    let rotated = json!({"grants": ["read *"], "sha256": digest("new"), "overlap": "10m"});
    server.as_admin("PUT /v1/tokens/ci", rotated).await;
    assert_eq!(server.call_as(&token_string("ci", "1"), "GET /v1/apps", "").await.status, 401);
}

#[tokio::test(start_paused = true)]
async fn an_alarm_warns_of_an_expiring_token_and_names_it_only_to_administrators() {
    let server = secured();
    server.set_leaders_clock(wall_time() - Duration::from_secs(95 * 3_600));
    let admin = server.token("admin", "1", &["admin *"]).await;
    let reader = server.token("reader", "1", &["read *"]).await;
    let put = async |name: &str, secret: &str, expires: &str| {
        let body = json!({"grants": [], "sha256": digest(secret), "expires": expires});
        server.as_admin(&format!("PUT /v1/tokens/{name}"), body).await;
    };
    let alarm = async |token: &str| {
        let status = server.call_as(token, "GET /v1/cluster", "").await.json();
        let alarms = status["alarms"].as_array().expect("a list");
        let found = alarms.iter().find(|alarm| alarm["code"] == "token-expires");
        found.map(|alarm| alarm["detail"].to_string())
    };
    put("fresh", "1", "200h").await;
    put("forgotten", "1", "1h").await;
    assert_eq!(alarm(&admin).await, None);
    put("ending", "1", "100h").await;
    put("ended", "1", "90h").await;
    let detail = alarm(&admin).await.expect("an alarm");
    assert!(detail.contains("ending expires") && detail.contains("ended expired"), "{detail}");
    let detail = alarm(&reader).await.expect("an alarm");
    assert!(!detail.contains("ending") && !detail.contains("ended"), "{detail}");
    put("ending", "2", "200h").await;
    server.as_admin("DELETE /v1/tokens/ended", Value::Null).await;
    assert_eq!(alarm(&admin).await, None);
}

#[tokio::test(start_paused = true)]
async fn only_a_caller_with_the_right_secret_learns_that_it_has_expired() {
    let server = secured();
    server.set_leaders_clock(wall_time() - Duration::from_secs(3_600));
    let token = token_string("ci", "right");
    let body = json!({"grants": ["read *"], "sha256": digest(&token), "expires": "1s"});
    server.as_admin("PUT /v1/tokens/ci", body).await;
    let detail = async |token: &str| {
        let reply = server.call_as(token, "GET /v1/apps", "").await;
        assert_eq!(reply.status, 401);
        reply.json()["detail"].as_str().expect("a string").to_owned()
    };
    let by_wall_clock = detail(&token).await;
    assert!(by_wall_clock.contains("token \"ci\" has expired"), "{by_wall_clock}");

    // Each entry advances the cluster time of this server by 10 ms.
    for _ in 0..200 {
        server.registry.propose(Command::Tick, None).await.expect("a response");
    }
    let version = server.registry.version();
    assert!(version.catalog.access().tokens.values().all(|token| token.secrets.is_empty()));
    assert_eq!(detail(&token).await, by_wall_clock);
    assert_eq!(detail("rst_ci_wrong").await, detail("rst_nobody_right").await);
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_of_a_session_is_rejected_once_the_grants_have_shrunk() {
    let server = secured();
    let token = server.token("ci", "1", &["read *"]).await;
    let opened = server.as_admin("POST /v1/sessions", json!({})).await.json();
    let session = opened["session"].as_str().expect("an id");
    let number = session.split('.').next().expect("a number");
    let poll = format!("GET /v1/sessions/{number}?index={}&wait=1m", opened["revision"]);
    let change = async {
        server.token("ci", "1", &["read a-*"]).await;
        server.as_admin("PUT /v1/apps/b-pay/instances/one", json!({"session": session})).await
    };
    let (polled, _) = tokio::join!(biased; server.call_as(&token, &poll, ""), change);
    assert_eq!(polled.problem(), (404, "unknown-session".into()));
}

#[tokio::test(start_paused = true)]
async fn the_response_to_an_unauthenticated_caller_is_always_short() {
    let reply = secured().get(&format!("/readyz?{}", "x".repeat(4_000))).await;
    assert_eq!(reply.status, 400);
    assert!(reply.body.len() < 1_000, "{}", reply.text());
}

#[tokio::test(start_paused = true)]
async fn callers_without_a_token_get_the_grants_of_anonymous() {
    let server = secured();
    assert_eq!(server.get("/v1/apps/legacy").await.problem(), (401, "unauthenticated".into()));
    server.as_admin("PUT /v1/tokens/anonymous", json!({"grants": ["join legacy"]})).await;
    let body = r#"{"ttl":"1h"}"#;
    assert_eq!(server.call("PUT /v1/apps/legacy/instances/a", body).await.status, 201);
    assert_eq!(server.get("/v1/apps/pay").await.problem(), (403, "forbidden".into()));
    // A page from another site, opened in a browser inside the network, must not be able to use the
    // grants of `anonymous`.
    let foreign = [("host", "a:7400"), ("origin", "https://evil.example")];
    let reply = server.call_with("PUT /v1/apps/legacy/instances/b", &foreign, body).await;
    assert_eq!(reply.problem(), (403, "forbidden".into()));
}

#[tokio::test(start_paused = true)]
async fn a_page_whose_name_resolves_to_the_node_does_not_get_the_grants_of_anonymous() {
    let authentication = Authentication::Required;
    let host_names = Some(vec!["roster".into()]);
    let server = Server::with(ApiOptions { authentication, host_names, ..ApiOptions::default() });
    server.as_admin("PUT /v1/tokens/anonymous", json!({"grants": ["join legacy"]})).await;
    for (host, status) in [("rebound.example", 403), ("roster", 201)] {
        let line = "PUT /v1/apps/legacy/instances/a";
        assert_eq!(server.call_with(line, &[("host", host)], "{}").await.status, status, "{host}");
    }
}

#[tokio::test(start_paused = true)]
async fn removing_a_grant_removes_only_the_objects_that_depended_on_it() {
    let server = secured_with_eureka();
    server.registry.sign_session_ids();
    let cart = server.token("cart", "1", &["join CART", "join PAY"]).await;
    let other = server.token("other", "1", &["join PAY"]).await;
    let session = server.call_as(&cart, "POST /v1/sessions", "{}").await.json()["session"].take();
    let on_session = json!({"session": session}).to_string();
    let as_pay = with_vips("vip", "cart,pay");
    for (token, line, body) in [
        (&cart, "PUT /v1/apps/CART/instances/stays", on_session.as_str()),
        (&cart, "POST /eureka/apps/CART", &as_pay),
        (&cart, "PUT /v1/apps/PAY/instances/own", &on_session),
        (&other, "PUT /v1/apps/PAY/instances/of-other", "{}"),
        (&cart, "POST /v1/locks/CART/acquire", &on_session),
        (&cart, "POST /v1/locks/PAY/acquire", &on_session),
    ] {
        assert!(server.call_as(token, line, body).await.status.is_success(), "{line}");
    }
    server.token("cart", "1", &["join CART"]).await;
    let catalog = &server.registry.version().catalog;
    let instances = catalog.apps_after(None).flat_map(|(_, app)| app.instances.keys());
    assert_eq!(Vec::from_iter(instances.map(|id| id.as_str())), ["stays", "of-other"]);
    assert_eq!(Vec::from_iter(catalog.all_locks_after(None).map(|it| it.name.as_str())), ["CART"]);
    assert_eq!(catalog.verify(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn nothing_outlives_its_token_on_another_tokens_session() {
    let server = secured_with_eureka();
    server.registry.sign_session_ids();
    let side = server.token("side", "1", &["join pay"]).await;
    let leaked = server.token("leaked", "1", &["join pay"]).await;
    let session = server.call_as(&side, "POST /v1/sessions", "{}").await.json()["session"].take();
    let on_session = json!({"session": session}).to_string();
    let put = "PUT /v1/apps/pay/instances";
    for line in [&format!("{put}/a"), "POST /v1/locks/pay/acquire"] {
        let reply = server.call_as(&leaked, line, &on_session).await;
        assert_eq!(reply.problem(), (403, "forbidden".into()), "{line}");
    }

    let cart = server.token("cart", "1", &["join CART"]).await;
    let both = server.token("both", "1", &["join CART", "join PAY"]).await;
    let session = server.call_as(&cart, "POST /v1/sessions", "{}").await.json()["session"].take();
    let on_session = json!({"session": session}).to_string();
    server.call_as(&cart, "PUT /v1/apps/CART/instances/a", &on_session).await;
    let reply = server.call_as(&both, "POST /eureka/apps/CART", &with_vips("a", "pay")).await;
    assert_eq!(reply.problem(), (403, "forbidden".into()));

    // An instance with a private session belongs to the token that registered it last.
    for (token, id) in [(&side, "a"), (&leaked, "a"), (&leaked, "b"), (&side, "b")] {
        assert!(server.call_as(token, &format!("{put}/{id}"), "{}").await.status.is_success());
    }
    server.as_admin("DELETE /v1/tokens/leaked", Value::Null).await;
    for (id, status) in [("a", 404), ("b", 200)] {
        let line = format!("GET /v1/apps/pay/instances/{id}");
        assert_eq!(server.call_as(&side, &line, "").await.status, status, "{id}");
    }
}

#[tokio::test(start_paused = true)]
async fn administrative_events_are_not_read_from_the_history_that_anybody_can_flood() {
    let server = secured();
    let admin = server.token("ops", "1", &["admin *"]).await;
    for (kinds, status) in [("token", 200), ("token,audit", 400), ("audit,instance", 400)] {
        let reply = server.call_as(&admin, &format!("GET /v1/events?kind={kinds}"), "").await;
        assert_eq!(reply.status, status, "{kinds}");
    }
}

#[tokio::test(start_paused = true)]
async fn changes_of_documents_are_among_the_audit_events() {
    let server = secured();
    let admin = server.token("ops", "1", &["admin *"]).await;
    for (line, body) in [
        ("PUT /v1/apps/pay/documents/rules", "{}"),
        ("DELETE /v1/apps/pay/documents/rules", ""),
        ("PUT /v1/apps/pay/documents/limits", "[1]"),
        ("DELETE /v1/apps/pay?cascade=true", ""),
    ] {
        assert!(server.call_as(&admin, line, body).await.status.is_success(), "{line}");
    }
    let events = server.call_as(&admin, "GET /v1/events?kind=audit", "").await.json();
    let told = |it: &Value| format!("{} {} {}", it["by"], it["id"], it["detail"]).replace('"', "");
    let mut told = Vec::from_iter(events["events"].as_array().expect("a list").iter().map(told));
    told.sort();
    assert_eq!(
        told,
        [
            "ops pay deleted this app with its documents",
            "ops pay/limits wrote this document, 3 bytes",
            "ops pay/rules deleted this document",
            "ops pay/rules wrote this document, 2 bytes",
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn settings_and_log_lines_are_for_administrators() {
    let server = secured();
    let reader = server.token("reader", "1", &["operate *"]).await;
    let rejected = server.call_as(&reader, "GET /v1/node/diagnostics", "").await;
    assert_eq!(rejected.problem(), (403, "forbidden".into()));
    let admin = server.token("admin", "1", &["admin *"]).await;
    let response = server.call_as(&admin, "GET /v1/node/diagnostics", "").await.json();
    assert_eq!((&response["settings"], &response["log"]), (&json!({}), &json!([])));
}

#[tokio::test(start_paused = true)]
async fn each_token_has_its_own_idempotency_keys() {
    let server = secured();
    let one = server.token("one", "1", &["join *"]).await;
    let two = server.token("two", "1", &["join *"]).await;
    let open = async |token: &str| {
        let authorization = format!("Bearer {token}");
        let headers = [
            ("authorization", authorization.as_str()),
            ("content-type", "application/json"),
            ("idempotency-key", "k"),
        ];
        server.call_with("POST /v1/sessions", &headers, "{}").await
    };
    let first = open(&one).await;
    assert_eq!(first.status, 201);
    let other = open(&two).await;
    assert_eq!(other.status, 201);
    assert_ne!(other.json()["session"], first.json()["session"]);
    assert_eq!(open(&one).await.json()["session"], first.json()["session"]);
}

#[tokio::test(start_paused = true)]
async fn health_checks_need_no_token_and_give_no_reasons_without_one() {
    let server = secured();
    let token = server.token("ci", "1", &[]).await;
    server.registry.not_ready.store(true, Ordering::Relaxed);
    for path in ["/readyz", "/readyz?verbose"] {
        let anybody = server.get(path).await;
        let known = server.call_as(&token, &format!("GET {path}"), "").await;
        assert!([anybody.status, known.status].iter().all(|status| *status == 503), "{path}");
        let reason = "no leader is known";
        assert!(anybody.text().contains("leader: ") && !anybody.text().contains(reason), "{path}");
        assert!(known.text().contains(reason), "{path}: {}", known.text());
    }
}

#[tokio::test(start_paused = true)]
async fn permission_to_change_an_instance_does_not_reveal_its_shared_session() {
    let server = secured();
    server.registry.sign_session_ids();
    let owner = server.token("owner", "1", &["join *"]).await;
    let other = server.token("other", "1", &["join a"]).await;
    let session = server.call_as(&owner, "POST /v1/sessions", "{}").await.json()["session"].clone();
    let on_session = json!({ "session": session }).to_string();
    let made = server.call_as(&owner, "PUT /v1/apps/a/instances/x", &on_session).await.json();
    assert_eq!(made["session"], session);
    let batch = json!({"items": [{"op": "register", "app": "a", "id": "x", "zone": "b"}]});
    for (line, body) in [
        ("PUT /v1/apps/a/instances/x", r#"{"zone":"a"}"#.to_owned()),
        ("POST /v1/instances:batch", batch.to_string()),
    ] {
        let reply = server.call_as(&other, line, &body).await;
        assert!(
            reply.status.is_success() && !reply.text().contains('.'),
            "{line}: {}",
            reply.text()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_observer_without_a_grant_learns_nothing() {
    let server = secured();
    let address = json!({"ip": "10.0.0.1", "port": 80, "ttl": "1h"});
    server.as_admin("PUT /v1/apps/a/instances/x", address.clone()).await;
    server.as_admin("PUT /v1/apps/hidden/instances/y", address).await;
    let token = server.token("a", "1", &["join a"]).await;
    let observe = async |app: &str, id: &str| {
        let line = format!("PUT /v1/apps/{app}/instances/{id}/heartbeat?observed=true");
        server.call_as(&token, &line, "").await
    };
    assert_eq!(observe("hidden", "y").await.problem(), (403, "forbidden".into()));
    let reused = observe("a", "x").await;
    assert_eq!(reused.problem(), (409, "address-reused".into()));
    assert!(!reused.text().contains("hidden"), "{}", reused.text());
}

/// A node may not yet know that a token was revoked, so the token is checked again when the write
/// is applied.
#[tokio::test(start_paused = true)]
async fn a_write_authorized_before_a_revocation_has_no_effect_after_it() {
    let server = secured();
    let author = |known_at| Author { name: "ci".parse().expect("a name"), known_at };
    let put = || {
        let app = "pay".parse().expect("a name");
        Command::PutApp(PutApp { app, policy: AppPolicy::default(), condition: Condition::Any })
    };
    let propose = async |known_at| {
        let outcome = server.registry.propose(put(), Some(author(known_at))).await;
        outcome.expect("a response").result.is_ok()
    };
    server.token("ci", "1", &["operate pay"]).await;
    let created = server.registry.version().revision();
    assert!(propose(created).await);
    server.as_admin("PUT /v1/tokens/ci", json!({"grants": ["operate pay"], "note": "new"})).await;
    assert!(propose(created).await, "it has lost nothing");
    server.as_admin("PUT /v1/tokens/ci", json!({"grants": ["read pay"]})).await;
    assert!(!propose(created).await);
    server.as_admin("DELETE /v1/tokens/ci", Value::Null).await;
    assert!(!propose(server.registry.version().revision()).await);
}

#[tokio::test(start_paused = true)]
async fn an_operator_that_loses_its_grant_can_no_longer_close_sessions_by_number() {
    let server = secured();
    server.registry.sign_session_ids();
    let operator = server.token("operator", "1", &["operate *"]).await;
    let opened = server.as_admin("POST /v1/sessions", json!({})).await.json();
    let (number, _) = opened["session"].as_str().and_then(|it| it.split_once('.')).expect("an id");
    let close = format!("DELETE /v1/sessions/{number}");

    server.registry.delays_next_write.store(true, Ordering::Relaxed);
    let restrict = async {
        sleep(Duration::from_millis(10)).await;
        server.token("operator", "1", &["read *"]).await
    };
    let (closed, _) = tokio::join!(server.call_as(&operator, &close, ""), restrict);
    assert_eq!(closed.problem(), (403, "forbidden".into()));
    server.as_admin(&format!("GET /v1/sessions/{number}"), Value::Null).await;
}

#[tokio::test(start_paused = true)]
async fn each_item_of_a_batch_is_authorized() {
    let server = secured();
    let token = server.token("a", "1", &["join a-*"]).await;
    let batch = json!({"items": [
        {"op": "register", "app": "a-app", "id": "x", "ttl": "1h"},
        {"op": "register", "app": "b-app", "id": "x", "ttl": "1h"},
    ]});
    let reply = server.call_as(&token, "POST /v1/instances:batch", &batch.to_string()).await.json();
    assert_eq!(reply["results"][0]["app"], "a-app", "{reply}");
    assert_eq!(reply["results"][1]["code"], "forbidden", "{reply}");
}

#[tokio::test(start_paused = true)]
async fn a_wrong_token_is_counted_on_a_node_that_is_not_ready() {
    let options = ApiOptions { authentication: Authentication::Required, ..ApiOptions::default() };
    let traffic = options.traffic.clone();
    let server = Server::with(options);
    server.registry.not_ready.store(true, Ordering::Relaxed);
    for line in ["GET /v1/apps", "PUT /v1/apps/pay/instances/a/heartbeat", "GET /readyz"] {
        assert_eq!(server.call_as("rst_ci_wrong", line, "").await.status, 503, "{line}");
    }
    let counts: Vec<_> = traffic.access_issues().collect();
    assert!(counts.contains(&(AccessIssue::Unauthenticated, 2)), "{counts:?}");
}

/// A marker that all objects named `b-…` contain. It must not appear in responses to a token that
/// has no grant for these objects.
const CANARY: &str = "c4nary";

/// Fills in the parameters of a path.
fn path(template: &str, name: &str, id: &str) -> String {
    let names = [("{app}", name), ("{set}", name), ("{name}", name), ("{id}", id)];
    names.iter().fold(template.replace("{vip}", name), |path, (from, to)| path.replace(from, to))
}

async fn plant(server: &Server) {
    let instance = json!({
        "ip": "10.9.9.9", "port": 1, "version": CANARY, "zone": CANARY, "ttl": "1h",
        "metadata": {"secret": CANARY},
    });
    server.as_admin("PUT /v1/apps/b-app/instances/i", instance.clone()).await;
    server.as_admin("PUT /v1/apps/b-set/instances/w", instance.clone()).await;
    server.as_admin("PUT /v1/apps/a-app/instances/x", json!({"ttl": "1h"})).await;
    server.as_admin("PUT /v1/apps/b-app/documents/b-app", json!({"secret": CANARY})).await;
    server.as_admin("PUT /v1/apps/b-app/ring", json!({})).await;
    let drain = json!({"state": "draining", "reason": CANARY});
    server.as_admin("PUT /v1/apps/b-app/instances/i/override", drain).await;
    let set = json!({"workers": "b-set", "apps": ["b-app"]});
    server.as_admin("PUT /v1/shard-sets/b-app", set).await;
    server.registry.rebalance("b-app").await;
    let session = server.as_admin("POST /v1/sessions", json!({"ttl": "1h"})).await;
    let session = &session.json()["session"];
    let by = json!({"session": session, "owner": "o"});
    server.as_admin("POST /v1/locks/b-app/acquire", by).await;
    let by = json!({"session": session, "value": CANARY});
    server.as_admin("POST /v1/elections/b-app/campaign", by).await;
}

/// Returns request bodies that refer to the forbidden `b-…` objects, or to all objects.
fn bodies() -> Vec<Value> {
    let sessions = ["1", "2", "4", "4.0000000000000000"];
    let key = json!({"app": "b-app", "id": "i"});
    vec![
        Value::Null,
        json!({}),
        json!({"ttl": "1h"}),
        json!({"state": "maintenance"}),
        json!({"secret": "x"}),
        json!({"workers": "a-app", "apps": ["b-app"]}),
        json!({"workers": "a-app", "apps": ["*"]}),
        json!({"workers": "b-set", "apps": ["a-app"]}),
        json!({"items": [{"op": "deregister", "app": "b-app", "id": "i"}]}),
        json!({"items": [{"op": "register", "app": "b-app", "id": "new", "ttl": "1h"}]}),
        json!({"sessions": sessions, "instances": [key]}),
        json!({"session": "4", "owner": "o"}),
        json!({"session": "4", "owner": "o", "fencing_token": 1}),
        json!({"keys": ["k"]}),
        json!({"add": ["x"], "remove": ["i"]}),
        json!({"shards": [{"shard": "b-app/i", "fencing_token": 1}]}),
        json!({"grants": ["admin *"]}),
        json!({"scope": "app", "app": "b-app", "mode": "allow"}),
    ]
}

fn queries() -> Vec<String> {
    let names = ["app", "lock", "election", "set", "worker", "instance", "id", "session", "owner"];
    let mut queries = vec![String::new(), "q=b".into(), "filter=version".into()];
    queries.extend(names.map(|name| format!("{name}=b-app")));
    queries.extend(names.map(|name| format!("{name}=i")));
    queries.extend(
        ["app=a-app&app=b-app", "lock=a-app&app=b-app", "session=4", "key=k"].map(Into::into),
    );
    let kinds = ["app", "instance", "shard", "document", "ring", "worker", "lock", "election"];
    queries.extend(kinds.map(|kind| format!("kind={kind}")));
    queries.extend(
        ["kind=alarm", "kind=token", "by=local", "index=0&wait=1ms", "from=1", "since=1"]
            .map(Into::into),
    );
    queries.extend(["app=b-app&index=0&wait=1ms", "session=4&fencing_token=1"].map(Into::into));
    queries
}

/// Sends a request with a token, and returns the status and body. A watch never ends, so its
/// response is read only briefly.
async fn seen_by(server: &Server, token: &str, line: &str, body: &Value) -> (u16, String) {
    let (method, path) = line.split_once(' ').expect("a method and a path");
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("authorization", format!("Bearer {token}"))
        .header("content-type", "application/json");
    let body = if body.is_null() { Body::empty() } else { body.to_string().into() };
    let mut stream = server.open(request.body(body).expect("a request")).await;
    let mut text = String::new();
    while let Ok(Some(line)) = timeout(Duration::from_millis(20), stream.next()).await {
        text += &line;
    }
    (stream.status.as_u16(), text)
}

#[tokio::test(start_paused = true)]
async fn a_token_limited_to_some_names_can_neither_read_nor_change_other_objects() {
    let server = secured();
    plant(&server).await;
    let state = |server: &Server| {
        let version = server.registry.version();
        let app = |name: &str| format!("{:?}", version.catalog.app(&name.parse().expect("a name")));
        let locks = version.catalog.all_locks_after(None);
        let locks: Vec<_> = locks.map(|key| version.catalog.lock(key)).collect();
        format!("{}{}{locks:?}", app("b-app"), app("b-set"))
    };
    let before = state(&server);
    let mut responded = 0;
    let token = server.token("a", "secret", &["operate a-*"]).await;
    for operation in Document::get().operations() {
        let method = operation.method.to_uppercase();
        let takes_body = operation.described["requestBody"].is_object();
        let bodies = if takes_body { bodies() } else { vec![Value::Null] };
        for (name, id) in [("b-app", "i"), ("b-app", "4"), ("a-app", "i"), ("a-app", "x")] {
            let path = path(operation.path, name, id).replace("{session}", id);
            let without_body = queries().into_iter().map(|query| (query, Value::Null));
            let without_query = bodies.iter().map(|body| (String::new(), body.clone()));
            for (query, body) in without_body.chain(without_query) {
                let line = format!("{method} {path}?{query}");
                let (status, text) = seen_by(&server, &token, &line, &body).await;
                responded += u32::from(status < 300);
                assert!(status < 500, "{line} {body}: {status} {text}");
                // An error may echo a string from the request, which reveals nothing.
                let in_request = line.contains(CANARY) || body.to_string().contains(CANARY);
                let secrets = text.matches(CANARY).count();
                assert!(secrets == 0 || (in_request && status >= 400), "{line} {body}: {text}");
                assert!(!text.contains("10.9.9.9"), "{line} {body}: {text}");
            }
        }
    }
    assert_eq!(state(&server), before);
    assert!(responded > 100, "too few requests succeeded with this token");
}

#[tokio::test(start_paused = true)]
async fn a_cluster_in_transition_counts_the_requests_without_tls() {
    let options = ApiOptions { authentication: Authentication::Optional, ..ApiOptions::default() };
    let traffic = options.traffic.clone();
    let server = Server::with(options);
    for kind in [ConnectionKind::PlaintextOnTlsPort, ConnectionKind::Tls, ConnectionKind::Plaintext]
    {
        for path in ["/v1/apps/pay/instances/a", "/v1/apps/pay/instances/a/heartbeat"] {
            let connection = ClientConnection { address: [192, 0, 2, 1].into(), kind };
            let body = if path.ends_with("heartbeat") { Body::empty() } else { "{}".into() };
            let request = Request::put(path).extension(connection).body(body);
            let reply = server.send(request.expect("a request")).await;
            assert!(reply.status.is_success(), "{path}: {}", reply.text());
        }
    }
    let counts: Vec<_> = traffic.access_issues().collect();
    assert!(counts.contains(&(AccessIssue::Plain, 2)), "{counts:?}");
}
