//! Long-running requests run in the background pool, light ones do not.

use std::mem::take;

use crate::support::Server;
use http::StatusCode;
use roster_api::registry::{IfBusy, Unavailable};
use serde_json::{Value, json};

/// An instance count that is large enough for an app's lists to be rendered in the background.
const MANY: usize = 300;

async fn register(server: &Server, app: &str, count: usize) {
    let item = |id| json!({"op": "register", "app": app, "id": format!("i{id:04}"), "ttl": "30s"});
    let items: Vec<Value> = (0..count).map(item).collect();
    let reply = server.call("POST /v1/instances:batch", &json!({"items": items}).to_string()).await;
    assert_eq!(reply.status, StatusCode::OK, "{}", reply.text());
}

/// Returns the [`IfBusy`] mode of each background job submitted since the last call.
fn background_jobs(server: &Server) -> Vec<IfBusy> {
    take(&mut *server.registry.background_calls.lock())
}

#[tokio::test(start_paused = true)]
async fn only_long_requests_run_in_the_background() {
    let server = Server::new();
    register(&server, "few", 100).await;
    register(&server, "many", MANY).await;
    for light in
        ["/v1/apps", "/v1/apps/few", "/v1/apps/few/instances", "/v1/apps/few/instances/i0001"]
    {
        assert_eq!(server.get(light).await.status, StatusCode::OK, "{light}");
        assert_eq!(background_jobs(&server), [], "{light}");
    }
    for long in [
        "/v1/apps/many/instances",
        "/v1/apps/many/instances?limit=100",
        "/v1/apps/few/instances?q=z",
        "/v1/instances?q=nowhere",
        "/v1/events",
        "/app/names.json",
    ] {
        assert_eq!(server.get(long).await.status, StatusCode::OK, "{long}");
        assert_eq!(background_jobs(&server), [IfBusy::Reject], "{long}");
    }
    // A filter is run in the background, even for a short list.
    assert_eq!(server.get("/v1/apps/few/instances?filter=zone=z").await.status, StatusCode::OK);
    assert_eq!(background_jobs(&server), [IfBusy::Reject]);
    // These requests take two jobs: one finds the instances, and the other renders them once the
    // leader has sent the times of their last heartbeats.
    for path in [
        "/v1/apps/many/instances?heartbeats=true",
        "/app/briefinfos.json",
        "/app/many/machines.json",
    ] {
        assert_eq!(server.get(path).await.status, StatusCode::OK, "{path}");
        assert_eq!(background_jobs(&server), [IfBusy::Reject; 2], "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_leader_blocks_no_stale_search() {
    let server = Server::new();
    register(&server, "many", MANY).await;
    *server.registry.fail.lock() = Some(Unavailable::NoLeader("no node has won".into()));
    for waits in [
        "/v1/apps/many/instances",
        "/v1/instances?q=i0001",
        "/v1/events",
        "/app/names.json",
        "/app/briefinfos.json",
        "/app/many/machines.json",
    ] {
        assert_eq!(server.get(waits).await.status, StatusCode::SERVICE_UNAVAILABLE, "{waits}");
        assert_eq!(background_jobs(&server), [], "{waits}");
    }
    let stale = server.get("/v1/instances?q=i0001&consistency=stale").await;
    assert_eq!(stale.status, StatusCode::OK, "{}", stale.text());
    assert_eq!(background_jobs(&server), [IfBusy::Reject]);
}

#[tokio::test(start_paused = true)]
async fn a_long_list_is_cached_until_it_changes() {
    let server = Server::new();
    register(&server, "many", MANY).await;
    let first = server.get("/v1/apps/many/instances").await.json();
    assert_eq!(first["instances"].as_array().map(Vec::len), Some(MANY));
    assert_eq!(background_jobs(&server).len(), 1);
    assert_eq!(server.get("/v1/apps/many/instances").await.json(), first);
    assert_eq!(background_jobs(&server), []);
    server.call("PUT /v1/apps/many/instances/new", "{}").await;
    let next = server.get("/v1/apps/many/instances").await.json();
    assert_eq!(next["instances"].as_array().map(Vec::len), Some(MANY + 1));
    assert_eq!(background_jobs(&server).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_node_busy_with_searches_rejects_more_but_serves_light_requests() {
    let server = Server::new();
    register(&server, "few", 100).await;
    register(&server, "many", MANY).await;
    *server.registry.busy.lock() = Some(Unavailable::Overloaded("searches wait".into()));
    for long in ["/v1/instances?q=nowhere", "/v1/apps/many/instances", "/v1/events"] {
        let reply = server.get(long).await;
        assert_eq!(reply.problem(), (503, "overloaded".into()), "{long}");
        assert_eq!(reply.json()["outcome"], "none");
        let seconds: u32 = reply.header("retry-after").parse().expect("seconds");
        assert!(seconds > 0);
    }
    assert_eq!(server.get("/v1/apps/few/instances").await.status, StatusCode::OK);
    let heartbeat = server.call("PUT /v1/apps/many/instances/i0001/heartbeat", "").await;
    assert_eq!(heartbeat.status, StatusCode::OK, "{}", heartbeat.text());
}

#[tokio::test(start_paused = true)]
async fn the_watch_of_an_agent_needs_the_background_threads_only_for_thousands_of_instances() {
    let server = Server::new();
    let apps = ["a", "b", "c", "d", "e", "f", "g"];
    for app in apps {
        register(&server, app, MANY).await;
    }
    for (count, is_in_background) in [(6, false), (7, true)] {
        let body = json!({"sequence": count, "add": apps[..count]});
        let mut stream = crate::name_watch::open(&server, "", body).await;
        stream.some(count * MANY).await;
        assert_eq!(!background_jobs(&server).is_empty(), is_in_background, "{count} apps");
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_is_sending_its_initial_state_waits_when_the_node_is_busy() {
    let server = Server::new();
    register(&server, "many", MANY).await;
    *server.registry.busy.lock() = Some(Unavailable::Overloaded("searches wait".into()));
    let mut stream = server.lines("/v1/watch?app=many&kind=instance").await;
    let lines = stream.some(MANY + 2).await;
    assert!(
        lines.trim_end().ends_with(r#"{"event":"initial-state-end","revision":1,"began_after":0}"#),
        "{lines:.200}"
    );
    let pieces = background_jobs(&server);
    assert!(!pieces.is_empty() && pieces.iter().all(|one| *one == IfBusy::Wait), "{pieces:?}");
}
