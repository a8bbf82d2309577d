//! The `/v1/cluster/evictions` routes. They report the state of self-preservation, which slows down
//! evictions when many instances expire together. They also let operators override
//! self-preservation.

use roster_registry::command::ClearEvictionOverride;
use roster_wire::query::{ReadParams, ScopeParams};
use roster_wire::self_preservation::{EvictionOverrideBody, EvictionOverrideChanged};

use crate::convert::self_preservation::{put_eviction_override, scope_named, status};
use crate::http::access::Subject;
use crate::http::extract::{Content, Unconditional};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::rejections::{BODY, READ, Rejected, UNKNOWN_APP, WRITE},
    roster_wire::self_preservation::SelfPreservationStatus,
};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/cluster/evictions" => read;
        PUT "/v1/cluster/evictions" => put;
        DELETE "/v1/cluster/evictions" => clear;
    }
}

/// Reads the state of self-preservation, which slows evictions when many instances expire at once.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/cluster/evictions",
    operation_id = "readSelfPreservation",
    tag = "cluster",
    params(ReadParams),
    responses(
        (status = 200, description = "The state and its thresholds.", body = SelfPreservationStatus),
        Rejected::<{ READ }>,
    ),
))]
async fn read(api: Api, Query(reading): Query<ReadParams>) -> HandlerResult {
    let version = api.read(Subject::Everything, reading).await?;
    let settings = api.registry.self_preservation_settings();
    let status = status(&version.catalog, settings, version.revision());
    Ok(ApiResponse::json(&status))
}

/// Overrides self-preservation for all apps or for one.
///
/// `allow` evicts expired instances at the normal rate; `suspend` evicts none.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/cluster/evictions",
    operation_id = "putEvictionOverride",
    tag = "cluster",
    request_body = EvictionOverrideBody,
    responses(
        (status = 200, description = "The override is set.", body = EvictionOverrideChanged),
        Rejected::<{ WRITE | BODY | UNKNOWN_APP }>,
    ),
))]
async fn put(api: Api, _: Unconditional, _: Query<()>, content: Content) -> HandlerResult {
    let command = put_eviction_override(content.json::<EvictionOverrideBody>()?)?;
    let scope = command.scope.clone();
    let mode = command.mode;
    let (revision, ()) = api.propose(command).await?;
    let view = EvictionOverrideChanged::new(&scope, Some(mode), revision);
    Ok(ApiResponse::json(&view).at(revision))
}

/// Removes an operator's override that allows or suspends evictions.
///
/// The request also succeeds if no override is set.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/cluster/evictions",
    operation_id = "clearEvictionOverride",
    tag = "cluster",
    params(ScopeParams),
    responses(
        (status = 200, description = "There is no override any more.", body = EvictionOverrideChanged),
        Rejected::<{ WRITE | UNKNOWN_APP }>,
    ),
))]
async fn clear(api: Api, _: Unconditional, Query(params): Query<ScopeParams>) -> HandlerResult {
    let scope = scope_named(params)?;
    let command = ClearEvictionOverride { scope: scope.clone() };
    let (revision, _) = api.propose(command).await?;
    let view = EvictionOverrideChanged::new(&scope, None, revision);
    Ok(ApiResponse::json(&view).at(revision))
}
