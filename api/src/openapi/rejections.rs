//! The errors of an operation. A handler's OpenAPI annotation declares them as a bit set of error
//! codes, next to its successful responses.

use std::collections::BTreeMap;

pub use roster_wire::error::sets::*;
use utoipa::IntoResponses;
use utoipa::openapi::{Ref, RefOr, Response};

use crate::error::Code;

/// The error responses of an operation, for use in `responses(...)` of `#[utoipa::path]`. `CODES`
/// is a bit set of error codes; codes with the same HTTP status share one response.
pub enum Rejected<const CODES: u64> {}

/// Errors that any authenticated operation can return: a missing or invalid token, invalid
/// parameters, an exhausted quota, and too many connections.
pub const ANY: u64 =
    UNAUTHENTICATED | FORBIDDEN | UNKNOWN_FIELD | INVALID | RATE_LIMITED | OVERLOADED;

/// Errors that reads can return: all of [`ANY`], plus the errors of a temporarily unavailable node.
pub const READ: u64 = ANY | NO_LEADER | NOT_READY | READ_ONLY | TIMEOUT;

/// Errors that paginated lists can return.
pub const LIST: u64 = READ | COMPACTED;

/// Errors that writes to the Raft log can return.
pub const WRITE: u64 = READ | TOO_LARGE;

/// Errors of operations that an app's `min_available` can prevent.
pub const DISRUPTION: u64 =
    BELOW_MIN_AVAILABLE | TOO_FEW_INSTANCES | OVERRIDE_CHANGED | NEEDS_UPGRADE;

/// Errors of operations with a request body.
pub const BODY: u64 = MALFORMED | CONTENT_TYPE | TOO_LARGE;

/// Errors of operations that accept an idempotency key.
pub const ONCE: u64 = KEY_REUSED;

impl<const CODES: u64> IntoResponses for Rejected<CODES> {
    fn responses() -> BTreeMap<String, RefOr<Response>> {
        responses(CODES)
    }
}

fn responses(codes: u64) -> BTreeMap<String, RefOr<Response>> {
    let mut of_status: BTreeMap<u16, Vec<&str>> = BTreeMap::new();
    for (_, code) in Code::ALL.iter().enumerate().filter(|(at, _)| codes & (1 << at) != 0) {
        of_status.entry(code.status().as_u16()).or_default().push(name(code));
    }
    let named = |(status, codes): (u16, Vec<&str>)| {
        let name = Ref::from_response_name(codes.join("."));
        (status.to_string(), RefOr::Ref(name))
    };
    of_status.into_iter().map(named).collect()
}

/// Returns the name of an error code in the OpenAPI document. Each error response is named after
/// its codes, joined by dots, as in `no-leader.not-ready`.
fn name(code: &Code) -> &str {
    match code {
        Code::Invalid(_) => "invalid",
        named => named.as_str(),
    }
}

/// Extracts the error codes from the name of an error response. [`Rejected`] builds these names by
/// joining the codes with dots, as in `no-leader.not-ready`.
pub(super) fn codes_of(response: &str) -> impl Iterator<Item = Code> {
    response.split('.').filter_map(|word| Code::ALL.iter().find(|code| name(code) == word).cloned())
}
