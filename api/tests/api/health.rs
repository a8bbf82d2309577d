//! The health of instances, persistent instances, and lists for a token that may read some apps.

use serde_json::{Value, json};

use crate::access::secured;
use crate::support::Server;

const INSTANCE: &str = "/v1/apps/pay/instances/a";

async fn report(server: &Server, status: &str, detail: &str) {
    let body = json!({"status": status, "detail": detail}).to_string();
    let reply = server.call(&format!("PUT {INSTANCE}/health"), &body).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
}

#[tokio::test(start_paused = true)]
async fn only_changes_of_health_are_written_and_each_is_an_event_with_its_reason() {
    let server = Server::new();
    let record = r#"{"ip":"10.0.0.1","port":80,"health":{"status":"starting"}}"#;
    server.call(&format!("PUT {INSTANCE}"), record).await;
    let from = server.registry.version().revision();
    for (status, detail) in [("healthy", "200 OK"), ("unhealthy", "503"), ("draining", "")] {
        report(&server, status, detail).await;
        let written = server.registry.written();
        report(&server, status, detail).await;
        assert_eq!(server.registry.written(), written, "{status} was written twice");
    }
    let mut watch = server.lines(&format!("/v1/watch?kind=instance&from={from}")).await;
    for detail in ["up, was starting: 200 OK", "unhealthy, was up: 503", "draining, was unhealthy"]
    {
        let event: Value =
            serde_json::from_str(&watch.line().await.expect("a line")).expect("JSON");
        assert_eq!([&event["reason"], &event["detail"]], ["health", detail]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_start_and_the_end_of_a_warning_are_events_about_health() {
    let server = Server::new();
    let register = async |status: &str| {
        let record = json!({"ip": "10.0.0.1", "checks": [{"id": "disk", "status": status}]});
        server.call(&format!("PUT {INSTANCE}"), &record.to_string()).await;
    };
    register("passing").await;
    let from = server.registry.version().revision();
    let mut watch = server.lines(&format!("/v1/watch?kind=instance&from={from}")).await;
    for (status, detail) in [("warning", "warning"), ("passing", "healthy")] {
        register(status).await;
        let event: Value =
            serde_json::from_str(&watch.line().await.expect("a line")).expect("JSON");
        assert_eq!([&event["reason"], &event["detail"]], ["health", detail]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unhealthy_instance_stays_listed_but_not_for_callers() {
    let server = Server::new();
    server.call(&format!("PUT {INSTANCE}"), r#"{"ip":"10.0.0.1","port":80}"#).await;
    report(&server, "unhealthy", "disk full").await;
    let listed = &server.get("/v1/apps/pay/instances").await.json()["instances"][0];
    assert_eq!([&listed["state"], &listed["health"]["detail"]], ["unhealthy", "disk full"]);
    assert_eq!(server.get("/v1/apps/pay").await.json()["counts"]["unhealthy"], 1);
    assert_eq!(
        server.get("/v1/apps/pay/instances?state=up,suspect").await.json()["instances"],
        json!([])
    );
    assert_eq!(server.get("/v1/health/service/pay?passing").await.json(), json!([]));
    let check = &server.get("/v1/health/checks/pay").await.json()[0];
    assert_eq!([&check["Status"], &check["Output"]], ["critical", "disk full"]);

    let long = json!({"status": "unhealthy", "detail": "x".repeat(257)}).to_string();
    let rejected = server.call(&format!("PUT {INSTANCE}/health"), &long).await;
    assert_eq!(rejected.problem(), (400, "invalid-health".into()));
}

#[tokio::test(start_paused = true)]
async fn a_token_that_may_join_may_drain_even_with_a_full_quota() {
    let server = secured();
    let token = server.token("pay", "x", &["join pay"]).await;
    server.call_as(&token, &format!("PUT {INSTANCE}"), "{}").await;
    server
        .as_admin("PUT /v1/tokens/pay", json!({"grants": ["join pay"], "quotas": {"bytes": 1}}))
        .await;
    let line = format!("PUT {INSTANCE}/health");
    let body = r#"{"status":"draining","detail":"stops"}"#;
    assert_eq!(server.call_as(&token, &line, body).await.status, 200);
    let reader = server.token("reader", "x", &["read *"]).await;
    assert_eq!(server.call_as(&reader, &line, body).await.status, 403);
}

#[tokio::test(start_paused = true)]
async fn a_persistent_instance_has_no_ttl() {
    let server = Server::new();
    let line = format!("PUT {INSTANCE}");
    let registered = server.call(&line, r#"{"persistent":true}"#).await.json();
    assert_eq!([&registered["ttl"], &registered["heartbeat_interval"]], ["0s", "8h"]);
    assert_eq!(server.get(INSTANCE).await.json()["persistent"], true);
    assert_eq!(server.call(&line, r#"{"persistent":true,"ttl":"5s"}"#).await.status, 400);
    assert_eq!(server.call(&line, r#"{"ttl":"0s"}"#).await.status, 400);
    assert_eq!(server.call(&line, "{}").await.status, 201, "another kind is another incarnation");
    assert_eq!(server.get(INSTANCE).await.json()["ttl"], "15s");
    server.call("PUT /v1/apps/pay", r#"{"ttl_max":"1m"}"#).await;
    assert_eq!(server.call(&line, r#"{"persistent":true}"#).await.status, 400);
}

#[tokio::test(start_paused = true)]
async fn lists_and_watches_show_what_the_token_may_read() {
    let server = Server::with_eureka(roster_api::ApiOptions {
        authentication: roster_api::Authentication::Required,
        ..Default::default()
    });
    let root = server.token("root", "x", &["admin *"]).await;
    let team = server.token("team", "x", &["join OURS*"]).await;
    let from = server.registry.version().revision();
    let session = server.as_admin("POST /v1/sessions", json!({})).await.json()["session"].take();
    for name in ["OTHERS", "OURS"] {
        let record = json!({"ip": "10.0.0.1", "port": 80});
        server.as_admin(&format!("PUT /v1/apps/{name}/instances/{name}-1"), record).await;
        let host = json!({"host": {"name": format!("HOST-{name}")}});
        let agent = server.as_admin("POST /v1/sessions", host).await.json()["session"].take();
        let record =
            json!({"ip": "10.0.0.1", "hostname": format!("HOST-{name}"), "session": agent});
        for app in ["OTHERS", name] {
            server
                .as_admin(
                    &format!("PUT /v1/apps/{app}/instances/{app}@HOST-{name}"),
                    record.clone(),
                )
                .await;
        }
        server.as_admin(&format!("PUT /v1/apps/{name}-EMPTY"), json!({})).await;
        let set = json!({"workers": name, "apps": [format!("{name}-EMPTY")]});
        server.as_admin(&format!("PUT /v1/shard-sets/{name}"), set).await;
        server
            .as_admin(&format!("POST /v1/locks/{name}/acquire"), json!({"session": session}))
            .await;
        server
            .as_admin(&format!("POST /v1/elections/{name}/campaign"), json!({"session": session}))
            .await;
    }
    let changes = format!("/v1/changes?index={from}");
    let lists = "/v1/apps /v1/instances /v1/shard-sets /v1/locks /v1/elections /v1/events \
                 /v1/catalog/services /v1/catalog/nodes /v1/health/state/any /v1/health/state/passing \
                 /v1/agent/members /v1/catalog/node/HOST-OURS /v1/health/node/HOST-OURS \
                 /v1/prometheus/targets /eureka/apps /app/names.json /app/briefinfos.json";
    for path in lists.split_whitespace().chain([changes.as_str()]) {
        // Request the unfiltered response first, so that a faulty cache would serve it to the
        // restricted token.
        let line = format!("GET {path}");
        assert!(server.call_as(&root, &line, "").await.text().contains("OTHERS"), "{path}");
        let own = server.call_as(&team, &line, "").await.text();
        assert!(own.contains("OURS") && !own.contains("OTHERS"), "{path}: {own}");
    }
    assert_eq!(server.call_as(&team, "GET /v1/catalog/node/HOST-OTHERS", "").await.text(), "null");
    assert!(!server.call_as(&team, "GET /eureka/apps/delta", "").await.text().contains("OTHERS"));
    assert_eq!(server.call_as(&team, "GET /eureka/instances/OTHERS-1", "").await.status, 404);
    assert_eq!(server.call_as(&team, "GET /v1/sessions", "").await.status, 403);

    let authorization = format!("Bearer {team}");
    let headers = [("authorization", authorization.as_str()), ("accept", "application/x-ndjson")];
    let mut watch = server.stream("/v1/watch", &headers).await;
    for name in ["OTHERS", "OURS"] {
        server.as_admin(&format!("PUT /v1/apps/{name}/instances/later"), json!({})).await;
    }
    let mut seen = String::new();
    while !seen.contains("later") {
        seen += &watch.line().await.expect("a line");
    }
    // After a change of grants, the watch would be missing objects.
    server.as_admin("PUT /v1/tokens/team", json!({"grants": ["join OURS*", "read new"]})).await;
    seen += &watch.rest().await;
    assert!(
        seen.contains("OURS-1") && seen.contains("forbidden") && !seen.contains("OTHERS"),
        "{seen}"
    );
}
