//! Recognizes the paths of Consul, Eureka and Sentinel, whose clients send tokens in their own ways.

use axum::extract::MatchedPath;
use http::Extensions;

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
pub(crate) const EUREKA_PATHS: &str = "/eureka/";

/// The path of Sentinel's heartbeats.
pub(crate) const MACHINE: &str = "/registry/machine";

/// Returns whether a `GET` of this route changes the state, as in Sentinel's dashboard.
pub(crate) fn is_changed_by_get(route: &str) -> bool {
    [MACHINE, "/app/{app}/machine/remove.json"].contains(&route)
}
