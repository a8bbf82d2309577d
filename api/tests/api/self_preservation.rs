//! Self-preservation over HTTP: its status, its alarms, and how operators suspend evictions.

use crate::support::Server;
use roster_api::registry::Store;
use roster_registry::command::{
    Command, SelfPreservationChange, SelfPreservationEnd, SetSelfPreservation,
};
use roster_registry::eviction::Scope;
use roster_registry::names::AppName;
use serde_json::Value;

const SELF_PRESERVATION: &str = "/v1/cluster/evictions";

async fn ok(server: &Server, line: &str, body: &str) -> Value {
    let reply = server.call(line, body).await;
    assert!(reply.status.is_success(), "{line}: {}", reply.text());
    reply.json()
}

#[tokio::test(start_paused = true)]
async fn self_preservation_appears_in_its_status_and_as_an_alarm() {
    let server = Server::new();
    ok(&server, "PUT /v1/apps/pay/instances/a", "{}").await;
    let idle = ok(&server, "GET /v1/cluster", "").await;
    assert!(idle["self_preservation"].is_null(), "{idle}");
    let scope = Scope::App(AppName::new("pay").expect("a name"));
    let set = |change| {
        Command::SetSelfPreservation(SetSelfPreservation { term: 1, scope: scope.clone(), change })
    };
    let on = set(SelfPreservationChange::On { missing: 90, of: 100 });
    server.registry.propose(on, None).await.expect("decided");
    let status = ok(&server, &format!("GET {SELF_PRESERVATION}"), "").await;
    assert_eq!(status["scopes"][0]["app"], "pay", "{status}");
    assert_eq!(status["scopes"][0]["evictions_per_minute"], 6.0, "{status}");
    assert_eq!(status["settings"]["evict_within"], "15m");
    let cluster = ok(&server, "GET /v1/cluster", "").await;
    assert_eq!(cluster["alarms"][1]["code"], "self-preservation", "{cluster}");
    assert_eq!(cluster["self_preservation"]["scopes"][0]["app"], "pay", "{cluster}");
    let off = set(SelfPreservationChange::Off { because: SelfPreservationEnd::Evicted });
    server.registry.propose(off, None).await.expect("decided");
    let status = ok(&server, &format!("GET {SELF_PRESERVATION}"), "").await;
    assert_eq!(status["scopes"].as_array().map(Vec::len), Some(0));
}

#[tokio::test(start_paused = true)]
async fn the_status_shows_the_worst_scopes_and_counts_the_others() {
    let server = Server::new();
    for missing in 1..=150 {
        let app = format!("app-{missing}");
        ok(&server, &format!("PUT /v1/apps/{app}"), "{}").await;
        let scope = Scope::App(AppName::new(app).expect("a name"));
        let change = SelfPreservationChange::On { missing, of: 200 };
        let on = Command::SetSelfPreservation(SetSelfPreservation { term: 1, scope, change });
        server.registry.propose(on, None).await.expect("decided");
    }
    let status = ok(&server, &format!("GET {SELF_PRESERVATION}"), "").await;
    let missing =
        |self_preservation: &Value| self_preservation["missing"].as_u64().expect("a number");
    let shown: Vec<_> = status["scopes"].as_array().expect("a list").iter().map(missing).collect();
    assert_eq!(shown, (51..=150).rev().collect::<Vec<_>>());
    assert_eq!(status["more"], 50, "{status}");
    let cluster = ok(&server, "GET /v1/cluster", "").await;
    let alarms = cluster["alarms"].as_array().expect("a list");
    let of_preserved_scopes = alarms.iter().filter(|alarm| alarm["code"] == "self-preservation");
    assert_eq!(of_preserved_scopes.count(), 101, "{cluster}");
    let last = alarms.last().expect("some")["detail"].as_str().expect("a string");
    assert!(last.starts_with("50 other"), "{last}");

    ok(
        &server,
        &format!("PUT {SELF_PRESERVATION}"),
        r#"{"scope":"app","app":"app-150","mode":"suspend"}"#,
    )
    .await;
    let rates = async || {
        let status = ok(&server, &format!("GET {SELF_PRESERVATION}"), "").await;
        let rate = |at: usize| status["scopes"][at]["evictions_per_minute"].as_f64();
        (rate(0).expect("a number"), rate(1).expect("a number"))
    };
    let (held, other) = rates().await;
    assert!(held == 0.0 && other > 0.0, "{held} {other}");
    let cluster = ok(&server, "GET /v1/cluster", "").await;
    let alarms = cluster["alarms"].as_array().expect("a list").iter();
    let details = alarms.filter_map(|alarm| alarm["detail"].as_str());
    let suspended: Vec<_> =
        details.filter(|text| text.contains("until the override expires")).collect();
    assert!(matches!(suspended[..], [one] if one.contains("app-150")), "{suspended:?}");
    ok(&server, &format!("PUT {SELF_PRESERVATION}"), r#"{"scope":"all","mode":"suspend"}"#).await;
    assert_eq!(rates().await, (0.0, 0.0));
}

/// A watch that starts while an alarm is active must get the alarm in its initial state, because no
/// later event reports it again.
#[tokio::test(start_paused = true)]
async fn the_initial_state_of_a_watch_contains_active_alarms() {
    let server = Server::new();
    ok(&server, "PUT /v1/apps/pay/instances/a", "{}").await;
    for scope in [Scope::All, Scope::App(AppName::new("pay").expect("a name"))] {
        let change = SelfPreservationChange::On { missing: 90, of: 100 };
        let on = Command::SetSelfPreservation(SetSelfPreservation { term: 1, scope, change });
        server.registry.propose(on, None).await.expect("decided");
    }
    for (query, apps) in [
        ("kind=alarm", vec![None, Some("pay")]),
        ("kind=alarm&app=pay", vec![Some("pay")]),
        ("kind=alarm&app=cart", vec![]),
        ("kind=lock", vec![]),
    ] {
        let mut stream = server.lines(&format!("/v1/watch?{query}")).await;
        let lines = stream.some(2 + apps.len()).await;
        let events: Vec<Value> =
            lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
        let shown: Vec<_> =
            events[1..=apps.len()].iter().map(|e| (e["id"].as_str(), e["app"].as_str())).collect();
        let wanted: Vec<_> = apps.into_iter().map(|app| (Some("self-preservation"), app)).collect();
        assert_eq!(shown, wanted, "{query}: {lines}");
        assert_eq!(events.last().expect("lines")["event"], "initial-state-end", "{query}: {lines}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_operator_can_suspend_evictions_and_clear_the_override() {
    let server = Server::new();
    ok(&server, "PUT /v1/apps/pay/instances/a", "{}").await;
    let hold = r#"{"scope":"app","app":"pay","mode":"suspend","reason":"work","expires":"2h"}"#;
    let response = ok(&server, &format!("PUT {SELF_PRESERVATION}"), hold).await;
    assert_eq!(
        (response["app"].as_str(), response["mode"].as_str()),
        (Some("pay"), Some("suspend"))
    );
    let status = ok(&server, &format!("GET {SELF_PRESERVATION}"), "").await;
    assert_eq!(status["overrides"][0]["reason"], "work", "{status}");
    assert!(status["overrides"][0]["expires"].is_string(), "{status}");
    for _ in 0..2 {
        ok(&server, &format!("DELETE {SELF_PRESERVATION}?scope=app&app=pay"), "").await;
    }
    let status = ok(&server, &format!("GET {SELF_PRESERVATION}"), "").await;
    assert_eq!(status["overrides"].as_array().map(Vec::len), Some(0));
}

#[tokio::test(start_paused = true)]
async fn an_invalid_override_is_rejected_with_the_name_of_the_field() {
    let server = Server::new();
    let put = format!("PUT {SELF_PRESERVATION}");
    for (line, body, status, code) in [
        (put.as_str(), r#"{"scope":"app","mode":"suspend"}"#, 400, "invalid-app"),
        (&put, r#"{"scope":"all","app":"pay","mode":"suspend"}"#, 400, "invalid-app"),
        (&put, r#"{"scope":"node","mode":"suspend"}"#, 400, "invalid-scope"),
        (&put, r#"{"scope":"all","mode":"wait"}"#, 400, "invalid-mode"),
        (&put, r#"{"scope":"all","mode":"suspend","expires":"0s"}"#, 400, "invalid-expires"),
        (&put, r#"{"scope":"app","app":"none","mode":"suspend"}"#, 404, "unknown-app"),
        (&format!("DELETE {SELF_PRESERVATION}?scope=node"), "", 400, "invalid-scope"),
    ] {
        let rejected = server.call(line, body).await.problem();
        assert_eq!(rejected, (status, code.to_owned()), "{line} {body}");
    }
}
