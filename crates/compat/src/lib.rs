//! The protocols of other systems, one directory for each, on top of `roster-api`.
//!
//! [`service`] is the entry point: Roster's own API together with these protocols. The rest of the
//! node knows none of them, except by their [`Settings`].

mod consul;
mod context;
mod discovery;
mod eureka;
mod prometheus;
mod sentinel;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
pub use context::{Counter, Counters, Settings};
use http::Uri;
use roster_api::ApiOptions;
use roster_api::registry::Registry;
use roster_api::route::Routes;
pub use sentinel::settings::SentinelSettings;
use tower::util::MapRequest;

/// The service for the whole API: a router, behind a step that rewrites the paths of foreign
/// clients. A layer of the router itself would run too late for that. Clones share all state.
pub type ApiService = MapRequest<Router, fn(Request) -> Request>;

/// Creates the service for the whole API. See [`roster_api::router`].
pub fn service(
    registry: Arc<dyn Registry>,
    mut options: ApiOptions,
    settings: Settings,
    counters: Counters,
) -> ApiService {
    let rejections = counters.machine_rejections;
    options
        .extensions
        .insert(sentinel::routes::Context { settings: settings.sentinel, rejections });
    if settings.eureka {
        options.extensions.insert(eureka::routes::SwitchedOn);
    }
    MapRequest::new(roster_api::router(registry, options, routes()), with_routed_path)
}

/// Returns the routes of Roster's own API and of all these protocols.
pub fn routes() -> Routes {
    Routes::from_iter([
        roster_api::routes(),
        consul::routes::routes(),
        eureka::routes::routes(),
        prometheus::routes::routes(),
        sentinel::routes::routes(),
    ])
}

/// Returns the OpenAPI document of all [`routes`].
#[cfg(feature = "openapi")]
pub fn openapi_document() -> serde_json::Value {
    #[derive(utoipa::OpenApi)]
    #[openapi(tags(
        (name = "prometheus", description = "Targets for Prometheus."),
        (name = "consul", description = "Reads of Consul's catalogue and health checks."),
        (name = "eureka", description = "Paths of Eureka, for its clients. Only nodes with `--eureka` serve them."),
        (name = "sentinel", description = "Paths of Sentinel's dashboard, for its transports."),
    ))]
    struct Tags;

    let described = routes().descriptions.into_iter().map(|describe| describe());
    roster_api::openapi::document(described.chain([<Tags as utoipa::OpenApi>::openapi()]))
}

/// Rewrites the path of a request from a client of Sentinel or Eureka to the one that has a route.
fn with_routed_path(mut request: Request) -> Request {
    let path = sentinel::paths::routed_path(&mut request)
        .or_else(|| eureka::routes::routed_path(request.uri().path()));
    if let Some(uri) = path.and_then(|path| with_path(request.uri(), &path)) {
        *request.uri_mut() = uri;
    }
    request
}

/// Returns a URI with another path and the same query.
fn with_path(uri: &Uri, path: &str) -> Option<Uri> {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("{path}{query}").parse().ok()?);
    Uri::from_parts(parts).ok()
}
