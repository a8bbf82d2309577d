//! `/v1/shard-sets`: configuration of shard sets, dry runs, and the desired number of workers.

use std::sync::Arc;

use roster_registry::catalog::ShardSet;
use roster_registry::command::{DeleteShardSet, Put, Rejection};
use roster_registry::names::{Revision, ShardSetName};
use roster_registry::shards::scaling;
use roster_registry::version::Version;
use roster_wire::list::ShardSetList;
use roster_wire::query::{PageParams, ReadParams};
use roster_wire::shard_set::{PlanBody, PlanView, ShardSetBody, ShardSetChanged, ShardSetView};

use crate::convert::shard_set::{put_shard_set, scaling_view, simulate};
use crate::error::ApiError;
use crate::http::extract::{Content, Precondition, Set};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::lists::{ListId, Paging};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::rejections::{
        BODY, LIST, NO_SCALING, PRECONDITION_FAILED, READ, Rejected, SHARD_SET_EXISTS, UNKNOWN_APP,
        UNKNOWN_SHARD_SET, WRITE,
    },
    roster_wire::schemas::Tag,
    roster_wire::shard_set::ScalingView,
};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/shard-sets" => list;
        GET "/v1/shard-sets/{set}" => read;
        PUT "/v1/shard-sets/{set}" => put;
        DELETE "/v1/shard-sets/{set}" => delete;
        GET "/v1/shard-sets/{set}/scaling" => scaling;
        POST "/v1/shard-sets/{set}/plan" => plan [only_reads];
    }
}

/// Lists shard sets in the order of their names.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/shard-sets",
    operation_id = "listShardSets",
    tag = "shard sets",
    params(ReadParams, PageParams),
    responses(
        (status = 200, description = "A page of shard sets.", body = ShardSetList),
        Rejected::<{ LIST }>,
    ),
))]
async fn list(
    api: Api,
    Query((reading, paging)): Query<(ReadParams, PageParams)>,
) -> HandlerResult {
    let paging = Paging::new(paging)?;
    let page = api.page(ListId::new("shard-sets", None), reading, paging).await?;
    let after = page.after(ShardSetName::new)?;
    let sets = page.catalog().shard_sets();
    let sets = sets.filter(|(name, _)| after.as_ref().is_none_or(|after| *name > after));
    let sets = sets.filter(|(name, _)| page.shows(name.as_str()));
    let (sets, next_cursor) = page.take(sets, |(name, _)| name.as_str());
    let sets = sets.into_iter().map(|(name, set)| ShardSetView::new(name, set));
    Ok(page.respond(ShardSetList::new, sets, next_cursor))
}

/// Returns a shard set, including statistics on how its shards are distributed among the workers.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/shard-sets/{set}",
    operation_id = "readShardSet",
    tag = "shard sets",
    params(Set, ReadParams),
    responses(
        (
            status = 200,
            description = "The shard set.",
            body = ShardSetView,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{ READ | UNKNOWN_SHARD_SET }>,
    ),
))]
async fn read(api: Api, Set(name): Set, Query(reading): Query<ReadParams>) -> HandlerResult {
    let version = api.read(&name, reading).await?;
    let set = find_shard_set(&version, &name)?;
    Ok(ApiResponse::json(&ShardSetView::new(&name, set)).etag(set.record.revision))
}

pub(super) fn find_shard_set<'a>(
    version: &'a Version,
    name: &ShardSetName,
) -> Result<&'a Arc<ShardSet>, Rejection> {
    version.catalog.shard_set(name).ok_or_else(|| Rejection::UnknownShardSet(name.clone()))
}

/// Creates a shard set or replaces its configuration. Omitted fields get their default values.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/shard-sets/{set}",
    operation_id = "putShardSet",
    tag = "shard sets",
    params(Set, Precondition),
    request_body = ShardSetBody,
    responses(
        (
            status = 200,
            description = "The configuration was replaced.",
            body = ShardSetChanged,
            headers(("ETag" = Tag)),
        ),
        (
            status = 201,
            description = "The shard set was created.",
            body = ShardSetChanged,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{
            WRITE | BODY | UNKNOWN_APP | SHARD_SET_EXISTS | PRECONDITION_FAILED
        }>,
    ),
))]
async fn put(
    api: Api,
    Set(set): Set,
    Precondition(condition): Precondition,
    _: Query<()>,
    content: Content,
) -> HandlerResult {
    let body: ShardSetBody = content.json()?;
    let command = put_shard_set(body, set.clone(), condition)?;
    let (revision, Put { created }) = api.propose(command).await?;
    Ok(changed(&set, revision).created(created).etag(revision))
}

/// Deletes a shard set with all its assignments.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/shard-sets/{set}",
    operation_id = "deleteShardSet",
    tag = "shard sets",
    params(Set, Precondition),
    responses(
        (status = 200, description = "The shard set was deleted.", body = ShardSetChanged),
        Rejected::<{ WRITE | UNKNOWN_SHARD_SET | SHARD_SET_EXISTS | PRECONDITION_FAILED }>,
    ),
))]
async fn delete(
    api: Api,
    Set(set): Set,
    Precondition(condition): Precondition,
    _: Query<()>,
) -> HandlerResult {
    let command = DeleteShardSet { set: set.clone(), condition };
    let (revision, ()) = api.propose(command).await?;
    Ok(changed(&set, revision))
}

fn changed(set: &ShardSetName, revision: Revision) -> ApiResponse {
    ApiResponse::json(&ShardSetChanged { set: set.to_string(), revision }).at(revision)
}

/// Reads the desired number of workers, for autoscalers.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/shard-sets/{set}/scaling",
    operation_id = "readScaling",
    tag = "shard sets",
    params(Set, ReadParams),
    responses(
        (status = 200, description = "The desired number of workers, and the reason for it.", body = ScalingView),
        Rejected::<{ READ | UNKNOWN_SHARD_SET | NO_SCALING }>,
    ),
))]
async fn scaling(api: Api, Set(name): Set, Query(reading): Query<ReadParams>) -> HandlerResult {
    let version = api.read(&name, reading).await?;
    let ShardSet { record, table } = &**find_shard_set(&version, &name)?;
    let policy = record.config.scaling.as_ref().ok_or_else(|| ApiError::no_scaling(&name))?;
    let now_ms = version.catalog.clock().cluster_ms;
    let demand = policy.demand(table);
    let state = record.scaling.unwrap_or_else(|| scaling::next(policy, None, demand, now_ms));
    let history = api.registry.desired_workers(&name);
    Ok(ApiResponse::json(&scaling_view(table, policy, &state, now_ms, history)))
}

/// Simulates workers joining and leaving, and lists the shards that would move. Changes nothing.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/shard-sets/{set}/plan",
    operation_id = "planShards",
    tag = "shard sets",
    params(Set, ReadParams),
    request_body = Option<PlanBody>,
    responses(
        (status = 200, description = "The shards that would move.", body = PlanView),
        Rejected::<{ READ | BODY | UNKNOWN_SHARD_SET }>,
    ),
))]
async fn plan(
    api: Api,
    Set(name): Set,
    Query(reading): Query<ReadParams>,
    content: Content,
) -> HandlerResult {
    let body: PlanBody = content.json_or_default()?;
    let version = api.read(&name, reading).await?;
    let response = async move {
        let set = find_shard_set(&version, &name)?;
        let simulation = simulate(body, set, &version.catalog)?;
        Ok(ApiResponse::json(&PlanView::new(set.table.epoch(), &simulation)))
    };
    api.run_in_background(response).await?
}
