//! Compatibility with other systems' protocols, built on `roster-api`. Each protocol has its own
//! directory.
//!
//! [`service`] is the entry point: it serves Roster's own API together with these protocols. The
//! rest of the node only knows about them through their [`Settings`].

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

/// The HTTP service for the whole API. It consists of the router, wrapped in middleware that
/// rewrites the paths sent by Sentinel and Eureka clients. The middleware cannot be a layer on the
/// router, because such layers run after routing. Clones share all state.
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

/// Returns the routes for Roster's own API and for all compatibility protocols.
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
        (name = "consul", description = "Consul's keys and sessions, and read-only access to its catalogue and health checks."),
        (name = "eureka", description = "Eureka's REST API. Only served by nodes started with `--eureka`."),
        (name = "sentinel", description = "The API of Sentinel's dashboard, as used by Sentinel clients (transports)."),
    ))]
    struct Tags;

    let described = routes().descriptions.into_iter().map(|describe| describe());
    roster_api::openapi::document(described.chain([<Tags as utoipa::OpenApi>::openapi()]))
}

/// Rewrites the path of a request from a Sentinel or Eureka client to the canonical path that the
/// router knows.
fn with_routed_path(mut request: Request) -> Request {
    let path = sentinel::paths::routed_path(&mut request)
        .or_else(|| eureka::routes::routed_path(request.uri().path()));
    if let Some(uri) = path.and_then(|path| with_path(request.uri(), &path)) {
        *request.uri_mut() = uri;
    }
    request
}

/// Returns `uri` with its path replaced by `path`, keeping the query.
fn with_path(uri: &Uri, path: &str) -> Option<Uri> {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("{path}{query}").parse().ok()?);
    Uri::from_parts(parts).ok()
}
