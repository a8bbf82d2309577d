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

/// Errors of every operation that needs a token: missing or wrong tokens, invalid parameters, a
/// quota that is reached, and too many connections.
pub const ANY: u64 =
    UNAUTHENTICATED | FORBIDDEN | UNKNOWN_FIELD | INVALID | RATE_LIMITED | OVERLOADED;

/// Errors of reads: those in [`ANY`], and those of a node that cannot serve at the moment.
pub const READ: u64 = ANY | NO_LEADER | NOT_READY | READ_ONLY | TIMEOUT;

/// Errors of lists with cursors.
pub const LIST: u64 = READ | COMPACTED;

/// Errors of commands that go through the log.
pub const WRITE: u64 = READ | TOO_LARGE;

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

/// Returns an error code as it appears in the name of an OpenAPI response component. Such a name
/// lists the response's codes, as in `no-leader.not-ready`.
fn name(code: &Code) -> &str {
    match code {
        Code::Invalid(_) => "invalid",
        named => named.as_str(),
    }
}

/// Parses the name that [`Rejected`] gave to an error response back into its codes.
pub(super) fn codes_of(response: &str) -> impl Iterator<Item = Code> {
    response.split('.').filter_map(|word| Code::ALL.iter().find(|code| name(code) == word).cloned())
}
