//! Recognizes the paths of Consul, Eureka and Sentinel, whose clients send tokens and write paths
//! in their own ways.

use axum::extract::{MatchedPath, Request};
use http::header::AUTHORIZATION;
use http::{Extensions, HeaderValue, Uri};

use crate::http::access::PREFIX;

/// The first path segments after `/v1/` in Consul's API. None of Roster's own paths starts with one
/// of them.
const CONSUL_ONLY: [&str; 17] = [
    "acl",
    "agent",
    "catalog",
    "config",
    "connect",
    "coordinate",
    "discovery-chain",
    "event",
    "health",
    "internal",
    "kv",
    "operator",
    "query",
    "session",
    "snapshot",
    "status",
    "txn",
];

/// Returns whether a request is for a path of Consul.
pub(crate) fn is_consul_request(extensions: &Extensions) -> bool {
    extensions.get::<MatchedPath>().is_some_and(|route| is_consul_path(route.as_str()))
        || extensions.get::<UnservedConsulPath>().is_some()
}

/// A request extension that marks a path of Consul's API that Roster does not implement.
#[derive(Clone)]
pub(crate) struct UnservedConsulPath;

/// Returns whether a path is one of Consul's.
pub(crate) fn is_consul_path(path: &str) -> bool {
    let first = path.strip_prefix("/v1/").and_then(|rest| rest.split('/').next());
    first.is_some_and(|first| CONSUL_ONLY.contains(&first))
}

/// Returns whether a route is one of Eureka's.
pub(crate) fn is_eureka_route(route: &MatchedPath) -> bool {
    route.as_str().starts_with(EUREKA_PATHS)
}

/// The common prefix of all paths of Eureka's API.
const EUREKA_PATHS: &str = "/eureka/";

/// The path of Sentinel's heartbeats.
pub(crate) const MACHINE: &str = "/registry/machine";

/// Returns whether a `GET` of this route changes the state, as in Sentinel's dashboard.
pub(crate) fn is_changed_by_get(route: &str) -> bool {
    [MACHINE, "/app/{app}/machine/remove.json"].contains(&route)
}

/// Rewrites the path of a request from a client of Sentinel or Eureka to the one that has a route.
pub(crate) fn with_routed_path(mut request: Request) -> Request {
    take_token_from_path(&mut request);
    let uri = without_context_path(request.uri()).or_else(|| plain_eureka_path(request.uri()));
    if let Some(uri) = uri {
        *request.uri_mut() = uri;
    }
    request
}

/// Moves the token of a Sentinel heartbeat from the end of its path to the `Authorization` header.
/// Sentinel's clients cannot be configured to send headers, so users append the token to the path
/// (`csp.sentinel.heartbeat.api.path`).
fn take_token_from_path(request: &mut Request) {
    let Some((before, token)) = request.uri().path().rsplit_once('/') else { return };
    if !before.ends_with(MACHINE) || !token.starts_with(PREFIX) {
        return;
    }
    let header = HeaderValue::try_from(format!("Bearer {token}"));
    if let (Ok(header), Some(uri)) = (header, with_path(request.uri(), before)) {
        *request.uri_mut() = uri;
        request.headers_mut().insert(AUTHORIZATION, header);
    }
}

/// Strips the `v2/` and the trailing slash that some Eureka clients add to their paths. Returns
/// `None` if the URI is not one of Eureka's or has neither.
fn plain_eureka_path(uri: &Uri) -> Option<Uri> {
    let given = uri.path().strip_prefix(EUREKA_PATHS)?;
    let plain = given.strip_prefix("v2/").unwrap_or(given);
    let plain = plain.strip_suffix('/').unwrap_or(plain);
    (plain != given).then(|| with_path(uri, &format!("{EUREKA_PATHS}{plain}")))?
}

/// Returns a URI with another path and the same query.
fn with_path(uri: &Uri, path: &str) -> Option<Uri> {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("{path}{query}").parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// Strips any path prefix before [`MACHINE`] from the URI of a Sentinel heartbeat; returns `None`
/// if there is no prefix. Sentinel's clients send a prefix if they were configured for a dashboard
/// under a servlet context path (`csp.sentinel.heartbeat.api.path`).
fn without_context_path(uri: &Uri) -> Option<Uri> {
    let context = uri.path().strip_suffix(MACHINE)?;
    if context.is_empty() || uri.path().starts_with("/v1/") {
        return None;
    }
    with_path(uri, MACHINE)
}
