//! Calls over plain HTTP. Unlike the Rust client, they hide nothing that a node does: they are not
//! repeated, and no response is dropped.

use std::time::Duration;

use reqwest::Method;
use roster_api::registry::HeartbeatError;
use serde_json::Value;
use simulator::log;

use super::{PATIENCE, Program};
use crate::client::{ApiResponse, CallError, CallResult, Client};
use crate::fuzzer::any;
use crate::fuzzer::setup::{self, token_text};

/// Longer than any `--request-timeout`, so that a node's own errors arrive.
pub const FULL_PATIENCE: Duration = Duration::from_secs(8);

/// The codes with which a well-formed request can get the status 400.
const DEPEND_ON_STATE: [&str; 2] = ["invalid-owner", "invalid-observed"];

#[derive(Clone, Debug)]
pub struct Request {
    pub method: Method,
    pub path: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: Option<Value>,
    pub token: Option<&'static str>,
    pub patience: Duration,
    /// `None` for any.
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
    pub fn patient(self) -> Self {
        Self { patience: FULL_PATIENCE, ..self }
    }

    #[must_use]
    pub fn at(self, node: u64) -> Self {
        Self { node: Some(node), ..self }
    }

    /// Returns the revision of a response that tells something about the state.
    pub fn revision_of(&self, result: &CallResult) -> Option<u64> {
        // Without its grants, a token is told of no session, and gets a rejection for each item of a batch.
        let may_lack_grants = self.token == Some(setup::FICKLE);
        match result {
            Ok(response) if may_lack_grants && response.text.contains(r#""code":"forbidden""#) => {
                None
            }
            Ok(response) => Some(response.revision),
            Err(error) if may_lack_grants && error.code() == "unknown-session" => None,
            Err(error) if matches!(error.status(), Some(404 | 409 | 412)) => {
                error.problem().body["revision"].as_u64()
            }
            Err(_) => None,
        }
    }
}

impl Program {
    /// Returns a request with a token that is never revoked, if the cluster has tokens.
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
        self.plain.with_token(token.map(token_text))
    }

    pub(super) fn any_node_id(&self) -> u64 {
        *fastrand::choice(&*self.shared.nodes.lock()).expect("a node")
    }

    /// Sends a request, and puts it into the trace.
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

    /// Checks that only a fault makes a node say that it cannot work (L5).
    pub(super) fn check_cause(&self, request: &str, sent: Duration, error: &CallError) {
        // A heartbeat also gets `not-ready` while its session is being evicted.
        let meets_eviction = error.to_string().contains(&HeartbeatError::Ending.to_string());
        let is_down = ["no-leader", "read-only", "timeout", "not-ready"].contains(&error.code());
        let has_cause = meets_eviction || !(is_down && self.checker.is_calm_since(sent));
        assert!(has_cause && error.status() != Some(500), "L5: {request} at {sent:?} got {error}");
    }

    /// Like [`Self::call`], for a request whose response must be as new as all earlier ones (S2).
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
