//! The HTTP API.
//!
//! A handler parses a request into domain types, calls the node once through
//! [`registry::Registry`], and renders the result. Invalid requests are refused here, with a status
//! of 4xx. This crate has no access to Raft, disks or other nodes.
//!
//! `service` is the entry point. `wire` holds the JSON types, `routes` the handlers, one file per
//! resource, and `state` the state that the handlers share. `error` maps errors to status codes,
//! and `conventions` adds the common headers to every answer and the body to every error.

mod compat;
mod error;
pub mod heartbeat_batch;
mod http;
mod openapi;
pub mod options;
mod reads;
pub mod registry;
mod routes;
mod state;
mod wire;

use std::sync::Arc;

pub use compat::sentinel::machine_refusals::MachineRefusal;
pub use compat::sentinel::messages::machine_process;
pub use http::conventions::AUDIT;
pub use http::dyn_handler::DynHandler;
pub use http::extract::{ClientConnection, ConnectionKind};
pub use http::in_use::InUse;
pub use http::service::ApiService;
pub use http::traffic::AccessIssue;
pub use http::{token_expiry, traffic};
pub use options::{ApiOptions, Authentication, NodeLimits, SentinelSettings};

use http::retry_after::RetryAfter;
use registry::Registry;

/// Creates the service for the whole API, to be served on any listener. The `Host` header is only
/// validated if [`ApiOptions::host_names`] is set. Otherwise any host name is accepted, because
/// Sentinel's clients send whatever name their DNS resolver returns for the node.
pub fn service(registry: Arc<dyn Registry>, options: ApiOptions) -> ApiService {
    ApiService::new(registry, options)
}

/// Returns a function that renders the raw HTTP/1 response, an `overloaded` error, for a connection
/// that exceeds `limit`. The caller then closes the connection. `Retry-After` varies between
/// responses, so that the clients do not all reconnect at the same time.
pub fn too_many_connections(registry: Arc<dyn Registry>, limit: usize) -> impl Fn() -> Vec<u8> {
    let retry_after = RetryAfter::new();
    move || http::conventions::too_many_connections(&*registry, limit, &retry_after)
}
