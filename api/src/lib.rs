//! The HTTP API.
//!
//! A handler parses a request into domain types, calls the node once through
//! [`registry::Registry`], and renders the result. Invalid requests are rejected here, with a status
//! of 4xx. This crate has no access to Raft, disks or other nodes.
//!
//! [`router`] is the entry point. The modules depend one way. `routes` holds the handlers, one file
//! per resource, and `openapi` completes their description. `reads` has the lists, filters, long
//! polls and watches. `convert` makes commands of the messages in `roster_wire`, and answers of what
//! the node reports. `route` makes a router of tables of handlers, and `state` is what they share.
//! `http` has the middleware and the extractors, `error` maps errors to status codes, and
//! `subscribers` knows who follows which app.
//!
//! `roster-compat` adds the protocols of other systems, and is the reason why so much is public.

pub mod convert;
pub mod error;
pub mod http;
pub mod log_limiter;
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
pub use http::extract::{ClientConnection, ConnectionKind};
pub use http::failure_log::AUDIT;
pub use http::in_use::InUse;
pub use http::options::{ApiOptions, Authentication, NodeLimits};
pub use http::traffic::AccessIssue;
pub use http::turns::Turns;
pub use http::{token_expiry, traffic};
pub use routes::routes;

use http::conventions::Conventions;
use http::retry_after::RetryAfter;
use registry::{Health, Registry};
use route::Routes;
use state::ApiState;

/// Creates the router that serves `routes`, such as those of [`routes()`], on any listener. Clones
/// share all state.
///
/// The server adds two extensions to each request: the [`ClientConnection`] and its [`InUse`] mark.
pub fn router(registry: Arc<dyn Registry>, options: ApiOptions, routes: Routes) -> Router {
    let conventions = Conventions::new(registry.clone(), &options);
    routes.into_router(ApiState::new(registry, options), conventions)
}

/// Returns a function that renders the raw HTTP/1 response, an `overloaded` error, for a connection
/// that exceeds `limit`. The caller then closes the connection. `Retry-After` varies between
/// responses, so that the clients do not all reconnect at the same time.
pub fn too_many_connections(node: Arc<dyn Health>, limit: usize) -> impl Fn() -> Vec<u8> {
    let retry_after = RetryAfter::new();
    move || http::conventions::too_many_connections(&*node, limit, &retry_after)
}
