//! The class of a route: all that the middleware knows of it.

use http::{Extensions, HeaderMap};

/// Returns the text of the token in a request's headers, if they have one in a way of their own.
pub type TokenReader = fn(&HeaderMap) -> Option<String>;

/// The ways in which a route's requests differ from ordinary ones. The route declares them in its
/// table, and the middleware puts them into the request's extensions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Class {
    /// The request keeps something alive or gives it up, or shows what is wrong. It passes whatever
    /// the quotas say.
    pub is_priority: bool,
    /// The route gets far more requests than most, so their log lines have the request id only at
    /// debug level.
    pub is_frequent: bool,
    /// The request is a health check. It needs no token, and its 5xx answers are not logged as
    /// failures.
    pub is_health_check: bool,
    /// The request changes nothing, although its method is `POST`.
    pub only_reads: bool,
    /// Even a `GET` changes the state.
    pub writes_on_get: bool,
    /// The route's clients send a name from a reverse DNS lookup as `Host`, even when they were
    /// given an IP address. Only browsers must use one of the node's names.
    pub takes_any_host: bool,
    /// Finds the token of clients that cannot send it as `Authorization: Bearer`.
    pub token: Option<TokenReader>,
}

impl Class {
    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get().copied().unwrap_or_default()
    }
}
