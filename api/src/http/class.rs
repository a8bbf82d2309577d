//! Per-route properties that the middleware needs to know.

use http::{Extensions, HeaderMap};

/// A function that extracts the token from a request's headers, for protocols that do not use
/// `Authorization: Bearer`.
pub type TokenReader = fn(&HeaderMap) -> Option<String>;

/// The properties of a route that affect how the middleware treats its requests. They are declared
/// in the route table, and the middleware stores them in each request's extensions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Class {
    /// The request has priority and is admitted even if the token has exhausted its quotas. This
    /// applies to heartbeats, to requests that free resources (such as deregistrations and lock
    /// releases), and to requests needed for troubleshooting.
    pub is_priority: bool,
    /// The request reports or delivers an instance's health, or lets a drain complete. If the token
    /// has used up its quotas, the request is admitted from a reserve, which is separate from that
    /// of the priority requests.
    pub has_reserve: bool,
    /// The route has a high request rate. Its request ids are logged only if debug logging is
    /// enabled.
    pub is_frequent: bool,
    /// The request is a health check. It needs no token, and its 5xx responses are not logged as
    /// failures.
    pub is_health_check: bool,
    /// The request is read-only even though its method is `POST`.
    pub only_reads: bool,
    /// The route changes the state even on a `GET`.
    pub writes_on_get: bool,
    /// Skips the check of the `Host` header, unless the client is a browser. Some clients need this
    /// because they look up the server's IP address in reverse DNS and send the resulting name as
    /// `Host`.
    pub takes_any_host: bool,
    /// Sends status 500 for every temporary failure, because the route's clients retry no other
    /// status. The problem document is unchanged.
    pub fails_with_500: bool,
    /// Extracts the token for clients that cannot send it as `Authorization: Bearer`.
    pub token: Option<TokenReader>,
}

impl Class {
    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get().copied().unwrap_or_default()
    }
}
