//! The names of the HTTP headers that the API defines.

use http::HeaderName;

/// The revision of the state that a response reflects. It never decreases from one request to the
/// next. Present in every response.
pub const REVISION: HeaderName = HeaderName::from_static("roster-revision");

/// The consistency of a read: `linearizable` or `stale`. Present in responses to reads.
pub const CONSISTENCY: HeaderName = HeaderName::from_static("roster-consistency");

/// The id of the node that served the request. Present in every response.
pub const NODE: HeaderName = HeaderName::from_static("roster-node");

/// The Raft term in which the node served the request. Present in every response.
pub const TERM: HeaderName = HeaderName::from_static("roster-term");

/// The id of the request. Present in every response; a client may choose the id by sending this
/// header.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("request-id");

/// A request header that makes a `POST` take effect only once, no matter how often it is retried
/// with the same key.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
