//! The HTTP API.
//!
//! A handler parses a request into domain types, calls the node once through
//! [`registry::Registry`], and renders the result. Invalid requests are rejected here, with a status
//! of 4xx. This crate has no access to Raft, disks or other nodes.
//!
//! [`router`] is the entry point. The modules have no dependency cycles:
//!
//! - `routes` contains the handlers, one file per resource.
//! - `openapi` completes the OpenAPI description of the handlers.
//! - `reads` implements lists, filters, long polls and watches.
//! - `convert` turns the messages in `roster_wire` into commands, and the node's results into
//!   responses.
//! - `route` builds a router from tables of handlers, and `state` holds their shared state.
//! - `http` contains the middleware and the extractors.
//! - `error` maps errors to status codes.
//! - `subscribers` tracks which clients subscribe to which apps.
//!
//! Many items are public only because `roster-compat` needs them to implement the protocols of
//! other systems.

pub mod convert;
pub mod error;
pub mod http;
#[cfg(feature = "openapi")]
pub mod openapi;
pub mod reads;
pub mod registry;
pub mod route;
mod routes;
pub mod state;
pub mod subscribers;

use std::sync::Arc;

use axum::Router;
pub use http::budget::Accounts;
pub use http::extract::{ClientConnection, ConnectionKind};
pub use http::failure_log::AUDIT;
pub use http::in_use::InUse;
pub use http::node_limits::NodeLimits;
pub use http::options::{ApiOptions, Authentication};
pub use http::traffic::AccessIssue;
pub use http::yield_budget::YieldBudget;
pub use http::{token_expiry, traffic};
pub use routes::routes;

use http::conventions::Conventions;
use http::retry_after::RetryAfter;
use registry::{Health, Registry};
use route::Routes;
use state::ApiState;

/// Creates a router that serves the given route table, usually the one from [`routes()`]. The
/// router works with any listener, and its clones share all state.
///
/// The server must add two extensions to each request: its [`ClientConnection`] and the
/// connection's [`InUse`] flag.
pub fn router(registry: Arc<dyn Registry>, options: ApiOptions, routes: Routes) -> Router {
    let conventions = Conventions::new(registry.clone(), &options);
    routes.into_router(ApiState::new(registry, options), conventions)
}

/// Returns a function that renders the raw HTTP/1 `overloaded` response for connections beyond the
/// connection `limit`. The server sends this response and then closes the connection. `Retry-After`
/// varies between responses, so that the clients do not all reconnect at the same time.
pub fn too_many_connections(node: Arc<dyn Health>, limit: usize) -> impl Fn() -> Vec<u8> {
    let retry_after = RetryAfter::new();
    move || http::conventions::too_many_connections(&*node, limit, &retry_after)
}
