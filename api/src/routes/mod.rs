//! Handlers, one file per resource. Each parses a request, calls the node and renders the answer.

mod apps;
mod assignments;
mod backup;
mod batch;
mod changes;
mod cluster;
mod documents;
mod events;
mod heartbeats;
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
mod subscribers;
mod tokens;
mod ui;
mod watch;

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};

use crate::compat;
use crate::compat::consul::routes as consul;
use crate::compat::foreign_paths::UnservedConsulPath;
use crate::error::ApiError;
use crate::state::{Api, ApiRouter, ApiState};

/// Returns all routes, each with its description for the OpenAPI document.
pub(crate) fn router() -> ApiRouter {
    ApiRouter::new()
        .merge(apps::router())
        .merge(instances::router())
        .merge(heartbeats::router())
        .merge(overrides::router())
        .merge(documents::router())
        .merge(rings::router())
        .merge(batch::router())
        .merge(sessions::router())
        .merge(shard_sets::router())
        .merge(assignments::router())
        .merge(locks::router())
        .merge(events::router())
        .merge(changes::router())
        .merge(watch::router())
        .merge(subscribers::router())
        .merge(tokens::router())
        .merge(cluster::router())
        .merge(nodes::router())
        .merge(backup::router())
        .merge(self_preservation::router())
        .merge(metrics::router())
        .merge(ui::router())
        .merge(openapi::router())
        .merge(compat::router())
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
