//! Sends requests directly over HTTP, because the Rust client would hide some of a node's
//! behaviour. This module never retries a request and never discards a response.

use std::time::Duration;

use reqwest::Method;
use roster_api::registry::HeartbeatError;
use serde_json::Value;
use simulator::log;

use super::{FuzzClient, PATIENCE};
use crate::client::{ApiResponse, CallError, CallResult, Client};
use crate::fuzzer::any;
use crate::fuzzer::model::Condition;
use crate::fuzzer::setup::{self, token_secret};

/// A client timeout that is longer than any node's `--request-timeout`. The node therefore times
/// out first, and the client receives the node's error response.
pub const FULL_PATIENCE: Duration = Duration::from_secs(8);

/// The error codes with status 400 that even a well-formed request can receive, depending on the
/// cluster's state.
const DEPEND_ON_STATE: [&str; 2] = ["invalid-owner", "invalid-observed"];

/// The paths of Consul's routes for keys and sessions, on which a temporary failure has the status 500.
const FAIL_WITH_500: [&str; 3] = ["/v1/kv/", "/v1/txn", "/v1/session/"];

#[derive(Clone, Debug)]
pub struct Request {
    pub method: Method,
    pub path: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: Option<Value>,
    pub token: Option<&'static str>,
    pub patience: Duration,
    /// The node to send the request to, or `None` for a random node.
    pub node: Option<u64>,
}

impl Request {
    #[must_use]
    pub fn json(self, body: Value) -> Self {
        Self { body: Some(body), ..self }
    }

    /// Adds a query parameter if it has a value.
    #[must_use]
    pub fn query(mut self, name: &str, value: Option<impl ToString>) -> Self {
        let separator = if self.path.contains('?') { '&' } else { '?' };
        self.path.extend(value.map(|value| format!("{separator}{name}={}", value.to_string())));
        self
    }

    #[must_use]
    pub fn header(mut self, name: &'static str, value: impl ToString) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    #[must_use]
    pub fn condition(self, condition: Condition) -> Self {
        match condition {
            Condition::Any => self,
            Condition::Absent => self.header("if-none-match", "*"),
            Condition::At(revision) => self.header("if-match", format!("\"r{revision}\"")),
        }
    }

    #[must_use]
    pub fn patient(self) -> Self {
        Self { patience: FULL_PATIENCE, ..self }
    }

    #[must_use]
    pub fn at(self, node: u64) -> Self {
        Self { node: Some(node), ..self }
    }

    /// Returns the revision of a response. Returns `None` if the response does not depend on the
    /// registry's data, for example after a timeout.
    pub fn revision_of(&self, result: &CallResult) -> Option<u64> {
        // If a token has lost its grants, session lists are empty and every item in a batch is
        // rejected.
        let may_lose_grants = self.token == Some(setup::FICKLE);
        match result {
            Ok(response) if may_lose_grants && response.text.contains(r#""code":"forbidden""#) => {
                None
            }
            Ok(response) => Some(response.revision),
            Err(error) if may_lose_grants && error.code() == "unknown-session" => None,
            Err(error) if matches!(error.status(), Some(404 | 409 | 412)) => {
                error.problem().revision.map(u64::from)
            }
            Err(_) => None,
        }
    }
}

impl FuzzClient {
    /// Creates a request. If the cluster uses access tokens, the request carries a token that the
    /// fuzzer never revokes.
    pub(super) fn request(&self, method: Method, path: impl ToString) -> Request {
        let token = self.token(setup::PLAIN);
        let patience = any([PATIENCE, PATIENCE, FULL_PATIENCE]);
        Request {
            method,
            path: path.to_string(),
            headers: Vec::new(),
            body: None,
            token,
            patience,
            node: None,
        }
    }

    pub(super) fn token(&self, name: &'static str) -> Option<&'static str> {
        self.shared.token_file.as_ref().map(|_| name)
    }

    pub(super) fn any_token(&self) -> Option<&'static str> {
        use setup::{FICKLE, PLAIN, SMALL};
        self.token(any([PLAIN, PLAIN, PLAIN, SMALL, SMALL, FICKLE]))
    }

    pub(super) fn plain_client(&self, token: Option<&str>) -> Client {
        self.plain.with_token(token.map(token_secret))
    }

    pub(super) fn any_node_id(&self) -> u64 {
        let avoided = self.shared.avoided.lock();
        let mut nodes = self.shared.nodes.lock().clone();
        nodes.retain(|node| !avoided.contains(node));
        fastrand::choice(nodes).expect("a node")
    }

    /// Sends a request, and logs it to the trace.
    pub(super) async fn call(&self, request: &Request) -> CallResult {
        let Request { method, path, headers, body, token, patience, node } = request;
        let node = node.unwrap_or_else(|| self.any_node_id());
        let client = self.plain_client(*token).with_timeout(*patience);
        let at = client.at(node);
        let built = headers
            .iter()
            .fold(at.request(method.clone(), path), |it, (name, value)| it.header(*name, value));
        let sent = simulator::now();
        let result = at.send(body.iter().fold(built, |it, body| it.json(body))).await;
        let response = match &result {
            Ok(ApiResponse { status, revision, .. }) => format!("{status} at {revision}"),
            Err(error) => format!("{error} at {}", error.problem().body["revision"]),
        };
        let body = body.as_ref().map(Value::to_string).unwrap_or_default();
        log(format!(
            "{method} {path} {headers:?} {body:.200} to node {node} at {sent:?}: {response}"
        ));
        let is_understood = result
            .as_ref()
            .err()
            .is_none_or(|it| it.status() != Some(400) || DEPEND_ON_STATE.contains(&it.code()));
        assert!(is_understood, "the fuzzer's request {method} {path} {body} got {response}");
        result.inspect_err(|error| {
            self.check_cause(&format!("{method} {path} to node {node}"), sent, error);
        })
    }

    /// Checks that a node reports being unavailable only if the fuzzer has injected a fault
    /// (invariant L5 in ARCHITECTURE.md).
    pub(super) fn check_cause(&self, request: &str, sent: Duration, error: &CallError) {
        // A heartbeat also gets `not-ready` while its session is being evicted.
        let meets_eviction = error.to_string().contains(&HeartbeatError::Ending.to_string());
        let is_down = ["no-leader", "read-only", "timeout", "not-ready"].contains(&error.code());
        let has_cause = meets_eviction || !(is_down && self.checker.is_calm_since(sent));
        let is_wrong_status = if FAIL_WITH_500.iter().any(|path| request.contains(path)) {
            matches!(error.status(), Some(429 | 503 | 504))
        } else {
            error.status() == Some(500)
        };
        assert!(has_cause && !is_wrong_status, "L5: {request} at {sent:?} got {error}");
    }

    /// Like [`Self::call`], but also checks that the response's revision is not older than that of
    /// any earlier response (invariant S2).
    pub(super) async fn call_in_order(&self, request: &Request) -> CallResult {
        let known = self.checker.newest();
        let result = self.call(request).await;
        if let Some(revision) = request.revision_of(&result) {
            self.checker.responded(
                &format!("{} {}", request.method, request.path),
                known,
                revision,
            );
        }
        result
    }
}
