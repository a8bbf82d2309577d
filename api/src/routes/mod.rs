//! Handlers, one file per resource. Each parses a request, calls the node and renders the answer.

mod apps;
mod assignments;
mod backup;
mod batch;
mod changes;
mod cluster;
mod documents;
mod events;
pub(crate) mod heartbeats;
mod instances;
mod lock_queue;
mod locks;
mod metrics;
mod nodes;
mod openapi;
mod overrides;
mod rings;
mod self_preservation;
mod sessions;
mod shard_sets;
mod shards;
mod tokens;
mod ui;
mod watch;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use utoipa::{OpenApi, Path};

use crate::compat::consul::routes as consul;
use crate::compat::eureka::routes as eureka;
use crate::compat::foreign_paths::UnservedConsulPath;
use crate::compat::prometheus::routes as prometheus;
use crate::compat::sentinel::routes as sentinel;
use crate::error::ApiError;
use crate::http::dyn_handler::DynHandler;
use crate::state::{Api, ApiState};

/// Defines the router (`described_routes`) and its OpenAPI description (`Descriptions`) from one
/// list of handlers, so that no route is left undocumented. A route's path and methods come from
/// the type `__path_HANDLER`, which the handler's `utoipa::path` attribute generates.
macro_rules! routes {
    ($($module:ident::$handler:ident,)*) => {
        /// The descriptions of all routes.
        #[derive(OpenApi)]
        #[openapi(paths($($module::$handler),*))]
        pub(crate) struct Descriptions;

        fn described_routes() -> Router<Arc<ApiState>> {
            let router = Router::new();
            $(
                let router = DynHandler::new($module::$handler)
                    .add_to::<pastey::paste!($module::[<__path_ $handler>])>(router);
            )*
            router
        }
    };
}

routes! {
    apps::list, apps::read, apps::put, apps::delete,
    instances::list, instances::register, instances::read, instances::patch, instances::deregister,
    heartbeats::one,
    overrides::read, overrides::put, overrides::clear,
    documents::list, documents::read, documents::put, documents::delete,
    rings::read, rings::put, rings::delete, rings::compact, rings::owners, rings::owners_of_many,
    rings::simulate,
    instances::search,
    batch::batch,
    heartbeats::many,
    sessions::list, sessions::open, sessions::read, sessions::close,
    heartbeats::session,
    shards::list,
    shard_sets::list, shard_sets::read, shard_sets::put, shard_sets::delete, shard_sets::scaling,
    shard_sets::plan,
    assignments::release_by_operator, assignments::shards, assignments::workers,
    assignments::worker, assignments::release_by_worker,
    locks::list_locks, locks::read_lock, locks::break_lock, locks::acquire, locks::release,
    locks::check_lock, locks::list_elections, locks::read_election, locks::step_down,
    locks::campaign, locks::resign, locks::check_election,
    events::events,
    changes::changes,
    watch::watch,
    tokens::list, tokens::read, tokens::put, tokens::delete, tokens::whoami,
    cluster::cluster, cluster::samples, cluster::upgrade,
    nodes::set_voters, nodes::remove, nodes::lead, nodes::drain, nodes::resume,
    backup::read,
    self_preservation::read, self_preservation::put, self_preservation::clear,
    cluster::node, cluster::diagnostics, cluster::livez, cluster::readyz,
    metrics::metrics,
    prometheus::targets,
    consul::health_service, consul::checks, consul::services, consul::catalog_service,
    consul::checks_of_service, consul::nodes, consul::datacenters, consul::agent, consul::leader,
    consul::peers,
    eureka::list, eureka::delta, eureka::vip, eureka::app, eureka::register, eureka::read,
    eureka::heartbeat, eureka::deregister, eureka::override_status, eureka::clear_override,
    eureka::secure_vip, eureka::find, eureka::put_metadata,
    sentinel::heartbeat, sentinel::remove, sentinel::names, sentinel::briefs, sentinel::machines,
    sentinel::version,
    ui::root, ui::redirect, ui::index, ui::file,
    openapi::document,
}

pub(crate) fn router() -> Router<Arc<ApiState>> {
    // Accept every method on these two paths, as Sentinel's dashboard does. The OpenAPI document
    // only describes the methods that clients use.
    described_routes()
        .route(&sentinel::__path_heartbeat::path(), any(DynHandler::new(sentinel::heartbeat)))
        .route(&sentinel::__path_remove::path(), any(DynHandler::new(sentinel::remove)))
        .fallback(DynHandler::new(unknown))
        .method_not_allowed_fallback(DynHandler::new(unknown_method))
}

/// Answers requests for a path that no route matches. Callers without a valid token get 401, as on
/// all other paths.
async fn unknown(State(state): State<Arc<ApiState>>, mut request: Request) -> Response {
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
async fn unknown_method(_: Api) -> ApiError {
    ApiError::method_not_allowed()
}
