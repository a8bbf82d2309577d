//! The names of the API's own headers.

use http::HeaderName;

/// In every response: its revision, which never decreases between consecutive requests of a client.
pub const REVISION: HeaderName = HeaderName::from_static("roster-revision");

/// In the response to a read: `linearizable` or `stale`.
pub const CONSISTENCY: HeaderName = HeaderName::from_static("roster-consistency");

/// In every response: the node that answered.
pub const NODE: HeaderName = HeaderName::from_static("roster-node");

/// In every response: the Raft term in which the node answered.
pub const TERM: HeaderName = HeaderName::from_static("roster-term");

/// In every response: the id of the request, which the client may choose by sending this header.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("request-id");

/// In a `POST`: a key with which the request takes effect only once, however often it is repeated.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
