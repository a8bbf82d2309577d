//! Requests for locks and elections.

use std::time::Duration;

use roster_wire::lock::{AcquireBody, AcquiredView, CheckView, ReleaseBody, ResignBody};
use roster_wire::scalar::Integer;
use roster_wire::session::{SessionBody, SessionOpened};
use serde::Serialize;
use serde_json::Value;

use crate::client::{CallError, CallResult, Client, NodeClient, millis};
use crate::cluster::Cluster;
use crate::wait::until;

/// How long to wait for a lock request to appear in a lock's queue, or for an event to appear in
/// the event history.
const SEEN_WITHIN: Duration = Duration::from_secs(20);

/// Opens a session and returns its id. Sends no heartbeats, so the session expires after `ttl`.
pub async fn session(at: &NodeClient<'_>, name: &str, ttl: &str) -> String {
    let body =
        SessionBody { name: Some(name.into()), ttl: Some(millis(ttl)), ..Default::default() };
    let opened = at.post_once("/v1/sessions", &format!("session {name}"), &body).await;
    opened.unwrap_or_else(|e| panic!("{name}: {e}")).parse::<SessionOpened>().session
}

async fn post(at: &NodeClient<'_>, path: &str, body: &impl Serialize) -> CallResult {
    at.send(at.request(reqwest::Method::POST, path).json(body)).await
}

/// Acquires a lock; returns its fencing token.
pub async fn acquire(
    at: &NodeClient<'_>,
    lock: &str,
    session: &str,
    wait: &str,
) -> Result<u64, CallError> {
    let body =
        AcquireBody { session: session.into(), owner: None, mode: None, wait: Some(millis(wait)) };
    let response = post(at, &format!("/v1/locks/{lock}/acquire"), &body).await?;
    Ok(response.parse::<AcquiredView>().fencing_token.0)
}

/// Releases the lock held under a fencing token.
pub async fn release(at: &NodeClient<'_>, lock: &str, fencing_token: u64) -> CallResult {
    let body =
        ReleaseBody { fencing_token: Some(Integer(fencing_token)), session: None, owner: None };
    post(at, &format!("/v1/locks/{lock}/release"), &body).await
}

/// Resigns from an election. The fencing token identifies the leader that is resigning.
pub async fn resign(at: &NodeClient<'_>, election: &str, fencing_token: u64) -> CallResult {
    let body = ResignBody { fencing_token: Some(Integer(fencing_token)), session: None };
    post(at, &format!("/v1/elections/{election}/resign"), &body).await
}

/// Returns whether a lock is held under a fencing token.
pub async fn holds(at: &NodeClient<'_>, lock: &str, fencing_token: u64) -> Result<bool, CallError> {
    let response = at.get(&format!("/v1/locks/{lock}/check?fencing_token={fencing_token}")).await?;
    Ok(response.parse::<CheckView>().holds)
}

/// Waits until `count` clients are queued for the lock or election at `path`.
pub async fn wait_for_queue_length(at: &NodeClient<'_>, path: &str, count: u64) {
    until(&format!("{count} are waiting"), SEEN_WITHIN, async || {
        let lock = at.get(path).await.map_err(|e| e.to_string())?.json();
        if lock["waiting"] == count { Ok(()) } else { Err(lock.to_string()) }
    })
    .await;
}

/// Returns the number before the dot in a session id. Events and list responses show only this
/// part.
pub fn session_number(id: &str) -> &str {
    id.split_once('.').map_or(id, |(number, _)| number)
}

/// A change to one lock request or election candidacy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueEvent {
    pub revision: u64,
    /// The string `put` for a put event, or the reason (such as `expired`) for a delete event.
    pub what: String,
    pub session: String,
    pub fencing_token: Option<u64>,
}

impl QueueEvent {
    /// Parses an event about a lock or an election.
    pub fn of(event: &Value) -> Self {
        let string = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let deleted = event["event"] == "delete";
        Self {
            revision: event["revision"].as_u64().expect("a revision"),
            what: string(&event[if deleted { "reason" } else { "event" }]),
            session: string(&event["value"]["session"]),
            fencing_token: event["value"]["fencing_token"].as_u64(),
        }
    }
}

/// Waits until the event history satisfies the predicate `is_enough`, and returns the events,
/// oldest first. `query` is `lock=NAME` or `election=NAME`.
pub async fn queue_events(
    at: &NodeClient<'_>,
    query: &str,
    is_enough: impl Fn(&[QueueEvent]) -> bool,
) -> Vec<QueueEvent> {
    until("the history has the events", SEEN_WITHIN, async || {
        let events = at.events(query).await.map_err(|e| e.to_string())?;
        let queue_events: Vec<_> = events.iter().map(QueueEvent::of).collect();
        if is_enough(&queue_events) { Ok(queue_events) } else { Err(format!("{queue_events:?}")) }
    })
    .await
}

/// Checks that all nodes have the same state hash, and that they report the same events for the
/// lock or election that `query` selects.
pub async fn all_nodes_agree(cluster: &Cluster, client: &Client, query: &str) {
    let statuses = cluster.converged().await;
    let hashes: Vec<_> = statuses.iter().map(|status| &status.state_hash).collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "the states differ: {hashes:?}");
    let newest = statuses[0].applied;
    let mut first = None;
    for node in cluster.ids() {
        let until_now = format!("{query}&until={newest}");
        let events = queue_events(&client.at(node), &until_now, |queue_events| {
            first.as_ref().is_none_or(|first: &Vec<QueueEvent>| first.len() <= queue_events.len())
        })
        .await;
        let first = first.get_or_insert_with(|| events.clone());
        assert_eq!(events, *first, "node {node} has different events");
    }
}
