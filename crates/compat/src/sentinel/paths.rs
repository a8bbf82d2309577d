//! The paths to which Sentinel's clients send their heartbeats.

use axum::extract::Request;
use http::HeaderValue;
use http::header::AUTHORIZATION;
use roster_wire::token::PREFIX;

/// The default path to which Sentinel clients send heartbeats.
const MACHINE: &str = "/registry/machine";

/// Returns the standard heartbeat path if the request is a Sentinel heartbeat sent to a custom
/// path. Users configure such a path with `csp.sentinel.heartbeat.api.path`.
///
/// A custom path may have a prefix, if the client was set up for a dashboard under a servlet
/// context path. It may also end with an access token, because Sentinel clients cannot be
/// configured to send headers. This function moves such a token to the `Authorization` header.
pub(crate) fn routed_path(request: &mut Request) -> Option<String> {
    let path = request.uri().path();
    let (path, token) = match path.rsplit_once('/') {
        Some((before, token)) if token.starts_with(PREFIX) => (before, Some(token)),
        Some(_) | None => (path, None),
    };
    let context = path.strip_suffix(MACHINE)?;
    if path.starts_with("/v1/") || (context.is_empty() && token.is_none()) {
        return None;
    }
    if let Some(token) = token {
        let header = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
        request.headers_mut().insert(AUTHORIZATION, header);
    }
    Some(MACHINE.to_owned())
}
