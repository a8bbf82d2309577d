//! The entry point for requests: the router with its middleware.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::middleware::from_fn_with_state;
use tower::util::MapRequest;

use crate::compat::foreign_paths::with_routed_path;
use crate::http::conventions::{self, Conventions};
use crate::options::ApiOptions;
use crate::registry::Registry;
use crate::routes;
use crate::state::ApiState;

/// The service for the whole API: a router, behind a step that rewrites the paths of foreign
/// clients. A layer of the router itself would run too late for that. Clones share all state.
///
/// The server adds two extensions to each request: the
/// [`ClientConnection`](crate::ClientConnection) and its [`InUse`](crate::InUse) mark.
pub type ApiService = MapRequest<Router, fn(Request) -> Request>;

/// Creates the service for the whole API, to be served on any listener. The `Host` header is only
/// validated if [`ApiOptions::host_names`] is set. Otherwise any host name is accepted, because
/// Sentinel's clients send whatever name their DNS resolver returns for the node.
pub fn service(registry: Arc<dyn Registry>, options: ApiOptions) -> ApiService {
    let conventions = Arc::new(Conventions::new(registry.clone(), &options));
    let router = Router::from(routes::router())
        .fallback(routes::unknown)
        .method_not_allowed_fallback(routes::unknown_method)
        .with_state(Arc::new(ApiState::new(registry, options)))
        .layer(from_fn_with_state(conventions, conventions::apply));
    MapRequest::new(router, with_routed_path)
}
