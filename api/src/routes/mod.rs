//! Handlers, one file per resource. Each parses a request, calls the node and renders the answer.

mod apps;
mod assignments;
mod backup;
mod batch;
mod changes;
mod cluster;
pub(crate) mod consul;
mod documents;
pub(crate) mod eureka;
mod events;
pub(crate) mod heartbeats;
mod instances;
mod lock_queue;
mod locks;
mod metrics;
mod nodes;
mod overrides;
pub(crate) mod prometheus;
mod rings;
mod self_preservation;
mod sentinel;
mod sessions;
mod shard_sets;
mod shards;
mod tokens;
mod ui;
mod watch;

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::response::{IntoResponse, Response};
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};
use utoipa_axum::routes;

use crate::error::ApiError;
use crate::foreign_paths::UnservedConsulPath;
use crate::state::{Api, ApiState};

/// Makes a route accept every HTTP method, by sending the undeclared ones to `handler`. The OpenAPI
/// document still lists only the declared methods.
fn any_method<H, T>(
    (schemas, paths, methods): UtoipaMethodRouter<Arc<ApiState>>,
    handler: H,
) -> UtoipaMethodRouter<Arc<ApiState>>
where
    H: Handler<T, Arc<ApiState>>,
    T: 'static,
{
    (schemas, paths, methods.fallback(handler))
}

/// Answers requests for a path that no route matches. Callers without a valid token get 401, as on
/// all other paths.
pub(crate) async fn unknown(State(state): State<Arc<ApiState>>, mut request: Request) -> Response {
    let of_consul = consul::refusal(request.uri().path());
    if of_consul.is_some() {
        request.extensions_mut().insert(UnservedConsulPath);
    }
    match state.on_behalf_of(request.headers(), request.extensions()) {
        Ok(_) => of_consul.unwrap_or_else(|| ApiError::unknown_route().into_response()),
        Err(why) => why.into_response(),
    }
}

/// Answers 405 to a method that the path does not support. The `Api` extractor checks the token
/// first.
pub(crate) async fn unknown_method(_: Api) -> ApiError {
    ApiError::method_not_allowed()
}

/// Returns the router of all paths. Each route is registered together with its OpenAPI description.
pub(crate) fn all() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new()
        .routes(routes!(apps::list))
        .routes(routes!(apps::read, apps::put, apps::delete))
        .routes(routes!(instances::list))
        .routes(routes!(
            instances::register,
            instances::read,
            instances::patch,
            instances::deregister
        ))
        .routes(routes!(heartbeats::one))
        .routes(routes!(overrides::read, overrides::put, overrides::clear))
        .routes(routes!(documents::list))
        .routes(routes!(documents::read, documents::put, documents::delete))
        .routes(routes!(rings::read, rings::put, rings::delete))
        .routes(routes!(rings::compact))
        .routes(routes!(rings::owners, rings::owners_of_many))
        .routes(routes!(rings::simulate))
        .routes(routes!(instances::search))
        .routes(routes!(batch::batch))
        .routes(routes!(heartbeats::many))
        .routes(routes!(sessions::list, sessions::open))
        .routes(routes!(sessions::read, sessions::close))
        .routes(routes!(heartbeats::session))
        .routes(routes!(shards::list))
        .routes(routes!(shard_sets::list))
        .routes(routes!(shard_sets::read, shard_sets::put, shard_sets::delete))
        .routes(routes!(shard_sets::scaling))
        .routes(routes!(shard_sets::plan))
        .routes(routes!(assignments::release_by_operator))
        .routes(routes!(assignments::shards))
        .routes(routes!(assignments::workers))
        .routes(routes!(assignments::worker))
        .routes(routes!(assignments::release_by_worker))
        .routes(routes!(locks::list_locks))
        .routes(routes!(locks::read_lock, locks::break_lock))
        .routes(routes!(locks::acquire))
        .routes(routes!(locks::release))
        .routes(routes!(locks::check_lock))
        .routes(routes!(locks::list_elections))
        .routes(routes!(locks::read_election, locks::step_down))
        .routes(routes!(locks::campaign))
        .routes(routes!(locks::resign))
        .routes(routes!(locks::check_election))
        .routes(routes!(events::events))
        .routes(routes!(changes::changes))
        .routes(routes!(watch::watch))
        .routes(routes!(tokens::list))
        .routes(routes!(tokens::read, tokens::put, tokens::delete))
        .routes(routes!(tokens::whoami))
        .routes(routes!(cluster::cluster))
        .routes(routes!(cluster::samples))
        .routes(routes!(cluster::upgrade))
        .routes(routes!(nodes::set_voters))
        .routes(routes!(nodes::remove))
        .routes(routes!(nodes::lead))
        .routes(routes!(nodes::drain))
        .routes(routes!(nodes::resume))
        .routes(routes!(backup::read))
        .routes(routes!(self_preservation::read, self_preservation::put, self_preservation::clear))
        .routes(routes!(cluster::node))
        .routes(routes!(cluster::diagnostics))
        .routes(routes!(cluster::livez))
        .routes(routes!(cluster::readyz))
        .routes(routes!(metrics::metrics))
        .routes(routes!(prometheus::targets))
        .routes(routes!(consul::health_service))
        .routes(routes!(consul::checks))
        .routes(routes!(consul::services))
        .routes(routes!(consul::catalog_service))
        .routes(routes!(consul::datacenters))
        .routes(routes!(consul::agent))
        .routes(routes!(consul::leader))
        .routes(routes!(eureka::list))
        .routes(routes!(eureka::delta))
        .routes(routes!(eureka::vip))
        .routes(routes!(eureka::app, eureka::register))
        .routes(routes!(eureka::read, eureka::heartbeat, eureka::deregister))
        .routes(routes!(eureka::override_status, eureka::clear_override))
        .routes(any_method(routes!(sentinel::heartbeat), sentinel::heartbeat))
        .routes(any_method(routes!(sentinel::remove), sentinel::remove))
        .routes(routes!(sentinel::names))
        .routes(routes!(sentinel::briefs))
        .routes(routes!(sentinel::machines))
        .routes(routes!(sentinel::version))
        .routes(routes!(ui::root))
        .routes(routes!(ui::redirect))
        .routes(routes!(ui::index))
        .routes(routes!(ui::file))
}
