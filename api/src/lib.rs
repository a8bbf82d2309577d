//! The HTTP API.
//!
//! A handler parses a request into domain types, calls the node once through
//! [`registry::Registry`], and renders the result. Invalid requests are refused here, with a status
//! of 4xx. This crate has no access to Raft, disks or other nodes.
//!
//! `service` is the entry point. `wire` holds the JSON types, `routes` the handlers, one file per
//! resource, and `state` the state that the handlers share. `error` maps errors to status codes,
//! and `conventions` adds the common headers to every answer and the body to every error.

mod access;
mod answer;
mod background;
mod budget;
mod conventions;
mod discovery;
mod dyn_handler;
mod error;
mod extract;
mod filter;
mod foreign_paths;
pub mod heartbeat_batch;
mod in_flight;
mod in_use;
mod kept_versions;
mod lists;
mod long_poll;
mod machine_refusals;
mod openapi;
pub mod options;
mod rare_heartbeats;
pub mod registry;
mod retry_after;
mod reused_addresses;
mod routes;
mod service;
mod shared_answers;
mod state;
pub mod token_expiry;
pub mod traffic;
mod watch_stream;
mod weak_map;
mod wire;

use std::sync::Arc;

pub use conventions::AUDIT;
pub use dyn_handler::DynHandler;
pub use extract::{ClientConnection, ConnectionKind};
pub use in_use::InUse;
pub use machine_refusals::MachineRefusal;
pub use options::{ApiOptions, Authentication, NodeLimits, SentinelSettings};
pub use service::ApiService;
pub use traffic::AccessIssue;
pub use wire::sentinel::machine_process;

use registry::Registry;
use retry_after::RetryAfter;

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
    move || conventions::too_many_connections(&*registry, limit, &retry_after)
}
