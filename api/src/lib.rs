//! The HTTP API.
//!
//! A handler parses a request into domain types, calls the node once through
//! [`registry::Registry`], and renders the result. Invalid requests are refused here, with a status
//! of 4xx. This crate has no access to Raft, disks or other nodes.
//!
//! [`service`] is the entry point. `routes` holds the handlers, one file per resource, and `compat`
//! those for the protocols of other systems. `http` has the middleware and the extractors, `reads`
//! the lists, filters, long polls and watches, and `openapi` completes the API's description.
//! `convert` makes commands of the messages in `roster_wire`, and answers of what the node reports.
//! `state` is what the handlers share, `subscribers` knows who follows which app, and `error` maps
//! errors to status codes.

mod compat;
mod convert;
mod error;
mod http;
pub mod log_limiter;
mod openapi;
pub mod options;
mod reads;
pub mod registry;
mod routes;
mod state;
pub mod subscribers;

use std::sync::Arc;

pub use compat::sentinel::machine_refusals::MachineRefusal;
pub use compat::sentinel::messages::machine_process;
pub use http::conventions::AUDIT;
pub use http::extract::{ClientConnection, ConnectionKind};
pub use http::in_use::InUse;
pub use http::service::{ApiService, service};
pub use http::traffic::AccessIssue;
pub use http::{token_expiry, traffic};
pub use options::{ApiOptions, Authentication, NodeLimits, SentinelSettings};

use http::retry_after::RetryAfter;
use registry::Health;

/// Returns a function that renders the raw HTTP/1 response, an `overloaded` error, for a connection
/// that exceeds `limit`. The caller then closes the connection. `Retry-After` varies between
/// responses, so that the clients do not all reconnect at the same time.
pub fn too_many_connections(node: Arc<dyn Health>, limit: usize) -> impl Fn() -> Vec<u8> {
    let retry_after = RetryAfter::new();
    move || http::conventions::too_many_connections(&*node, limit, &retry_after)
}
