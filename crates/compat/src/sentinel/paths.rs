//! The paths to which Sentinel's clients send their heartbeats.

use axum::extract::Request;
use http::HeaderValue;
use http::header::AUTHORIZATION;
use roster_wire::token::PREFIX;

/// The path of Sentinel's heartbeats.
const MACHINE: &str = "/registry/machine";

/// Returns the path that has a route, if the request is a heartbeat with another one. Users set that
/// with `csp.sentinel.heartbeat.api.path`. It has a prefix if the client was configured for a
/// dashboard under a servlet context path. It may end with a token, since Sentinel's clients cannot
/// be configured to send headers; this moves the token to the `Authorization` header.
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
