//! `roster session keep-alive` during an outage of the cluster.

use rustix::process::Signal;
use serde_json::json;

use crate::commands::{Running, output};
use scripted_node::{Action, Scripted, problem};

const OPEN: &str = "POST /v1/sessions";
const HEARTBEAT: &str = "PUT /v1/sessions/4/heartbeat";
const CLOSE: &str = "DELETE /v1/sessions/4";

/// Returns the scripted response to opening a session. The TTL is only three heartbeat intervals.
fn opened() -> Action {
    let session =
        json!({"session": "4", "ttl": "30ms", "heartbeat_interval": "10ms", "revision": 4});
    Action::ApiResponse(201, session)
}

fn acknowledged() -> Action {
    Action::ApiResponse(200, json!({"ttl": "30ms", "heartbeat_interval": "10ms", "revision": 4}))
}

/// Starts a scripted node with one session. `heartbeats` has its responses to heartbeats, in order.
async fn node(heartbeats: Vec<Action>) -> Scripted {
    let closed = Action::ApiResponse(200, json!({"instances": 0, "revision": 9}));
    Scripted::on([(HEARTBEAT, heartbeats), (OPEN, vec![opened()]), (CLOSE, vec![closed])]).await
}

/// Returns enough 503 responses to make heartbeats fail for longer than the session's TTL.
fn outage() -> impl Iterator<Item = Action> {
    (0..20).map(|_| problem(503, "no-leader", "none"))
}

#[tokio::test]
async fn a_session_that_survives_an_outage_longer_than_its_ttl_stays_alive() {
    let always = vec![Action::Always(Box::new(acknowledged))];
    let node = node(outage().chain(always).collect()).await;
    let mut keep = Running::start(&["session", "keep-alive", "-o", "name"], &[&node]);
    assert_eq!(keep.line().await, "4");
    node.wait_for_requests_with(HEARTBEAT, 30).await;
    let (code, error) = keep.signal(Signal::INT).await;
    assert_eq!(code, Some(0), "{error}");
    assert!(
        error.contains("heartbeats of session 4 are not being acknowledged; retrying"),
        "{error}"
    );
    assert!(error.contains("heartbeats of session 4 are acknowledged again"), "{error}");
    assert_eq!(node.received_with(CLOSE).len(), 1, "Ctrl-C ends it");
}

#[tokio::test]
async fn a_session_that_expired_in_an_outage_makes_the_command_exit_with_3() {
    let deleted = [problem(404, "unknown-session", "none")];
    let node = node(outage().chain(deleted).collect()).await;
    let (code, _, error) = output(&["session", "keep-alive"], &[&node]).await;
    assert_eq!(code, Some(3), "{error}");
    assert!(error.contains("unknown-session: said unknown-session"), "{error}");
}
