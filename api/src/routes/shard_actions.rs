//! What workers and operators do with the shards of a set: release them, report them ready, report
//! their costs, move them and retry them.

use roster_registry::access::Level;
use roster_registry::catalog::ShardSet;
use roster_registry::command::{MoveShards, Rejection, ReleasedBy, RetryShards};
use roster_registry::limits::{RELEASES_MAX, SHARD_DELAY_MS_MAX};
use roster_registry::names::{InstanceId, Revision, ShardId, ShardSetName};
use roster_registry::shards::{Cost, CostSource};
use roster_registry::version::Version;
use roster_wire::assignment::{
    CostsBody, CostsView, MoveBody, ReadyBody, ReleaseBody, ReleaseView, RetryBody, RetryView,
};
use roster_wire::query::ReadParams;
use roster_wire::scalar::Millis;
use roster_wire::shard_set::ShardSetChanged;

use super::assignments::is_worker;
use super::batch::{ItemResult, propose_sequentially};
use super::shard_sets::find_shard_set;
use crate::convert::assignment::{ready_commands, release_commands, released_view};
use crate::convert::shard_set::costs;
use crate::error::{ApiError, Code, Invalid};
use crate::http::extract::{Content, Set, SetWorker};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use crate::openapi::rejections::{
    BODY, NEEDS_UPGRADE, NOT_HOLDER, READ, Rejected, SETTING_REQUIRED, UNKNOWN_INSTANCE,
    UNKNOWN_SHARD, UNKNOWN_SHARD_SET, WORKER_UNAVAILABLE, WRITE,
};

pub(super) fn routes() -> Routes {
    routes! {
        POST "/v1/shard-sets/{set}/workers/{id}/release" => release_by_worker [is_priority];
        POST "/v1/shard-sets/{set}/workers/{id}/ready" => ready [has_reserve];
        POST "/v1/shard-sets/{set}/workers/{id}/costs" => report_costs [is_frequent, only_reads];
        POST "/v1/shard-sets/{set}/release" => release_by_operator;
        POST "/v1/shard-sets/{set}/move" => move_shards;
        POST "/v1/shard-sets/{set}/retry" => retry;
    }
}

/// Releases up to 10,000 shards that a worker holds, or that are being handed over to it.
///
/// A shard that is released with an `error` goes to another worker, and this worker gets no shards
/// for a while.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/shard-sets/{set}/workers/{id}/release",
    operation_id = "releaseByWorker",
    tag = "shard sets",
    params(SetWorker),
    request_body = ReleaseBody,
    responses(
        (
            status = 200,
            description = "The result for each shard, in order.",
            body = ReleaseView,
        ),
        Rejected::<{ WRITE | BODY | UNKNOWN_SHARD_SET }>,
    ),
))]
async fn release_by_worker(
    api: Api,
    SetWorker { set, worker }: SetWorker,
    _: Query<()>,
    content: Content,
) -> HandlerResult {
    release(&api, set, ReleasedBy::Worker(worker), content.json()?).await
}

/// Takes shards away from their holders, at the request of an operator.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/shard-sets/{set}/release",
    operation_id = "releaseByOperator",
    tag = "shard sets",
    params(Set),
    request_body = ReleaseBody,
    responses(
        (
            status = 200,
            description = "The result for each shard, in order.",
            body = ReleaseView,
        ),
        Rejected::<{ WRITE | BODY | UNKNOWN_SHARD_SET }>,
    ),
))]
async fn release_by_operator(
    api: Api,
    Set(set): Set,
    _: Query<()>,
    content: Content,
) -> HandlerResult {
    release(&api, set, ReleasedBy::Operator, content.json()?).await
}

async fn release(api: &Api, set: ShardSetName, by: ReleasedBy, body: ReleaseBody) -> HandlerResult {
    check_count(body.shards.len())?;
    if by == ReleasedBy::Operator && body.shards.iter().any(|item| item.error.is_some()) {
        return Err(Invalid::new("error", "can only be reported by a worker").into());
    }
    let shards = Vec::from_iter(body.shards.iter().map(|item| item.shard.clone()));
    let cluster_version = api.registry.newest().catalog.clock().cluster_version;
    let commands = release_commands(&set, &by, body.shards, cluster_version);
    let commands = commands.into_iter().map(|command| (command.shards.len(), command));
    let (revision, results) = propose_sequentially(api, commands.collect()).await?;
    Ok(respond_for_each(&shards, revision, results))
}

/// Reports that a worker is ready for up to 10,000 shards that are being handed over to it.
///
/// Their holders are then told to stop. Retrying the request is safe.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/shard-sets/{set}/workers/{id}/ready",
    operation_id = "reportReady",
    tag = "shard sets",
    params(SetWorker),
    request_body = ReadyBody,
    responses(
        (status = 200, description = "The result for each shard, in order.", body = ReleaseView),
        Rejected::<{ WRITE | BODY | UNKNOWN_SHARD_SET | NEEDS_UPGRADE }>,
    ),
))]
async fn ready(
    api: Api,
    SetWorker { set, worker }: SetWorker,
    _: Query<()>,
    content: Content,
) -> HandlerResult {
    let ReadyBody { shards: items, delay } = content.json()?;
    let Millis(delay_ms) = delay.unwrap_or(Millis(0));
    if delay_ms > SHARD_DELAY_MS_MAX {
        let why = format!("is over the limit of {}", Millis(SHARD_DELAY_MS_MAX));
        return Err(Invalid::new("delay", why).into());
    }
    check_count(items.len())?;
    let shards = Vec::from_iter(items.iter().map(|item| item.shard.clone()));
    let items = items.into_iter().map(|item| (item.shard, Revision(item.fencing_token.0)));
    let commands = ready_commands(&set, &worker, items.collect(), delay_ms);
    let commands = commands.into_iter().map(|command| (command.shards.len(), command));
    let (revision, results) = propose_sequentially(&api, commands.collect()).await?;
    Ok(respond_for_each(&shards, revision, results))
}

fn check_count(shards: usize) -> Result<(), ApiError> {
    if shards > RELEASES_MAX {
        let detail = format!("the request has {shards} shards; the limit is {RELEASES_MAX}");
        return Err(ApiError::too_large(detail));
    }
    Ok(())
}

fn respond_for_each(
    shards: &[ShardId],
    revision: Option<Revision>,
    results: Vec<ItemResult<Result<(), Rejection>>>,
) -> ApiResponse {
    // A request without shards proposes nothing, and so has no revision.
    let revision = revision.unwrap_or_default();
    let results = shards.iter().zip(results);
    let results = results.map(|(shard, result)| released_view(shard, result.map(|(_, it)| it)));
    ApiResponse::json(&ReleaseView { results: results.collect(), revision }).at(revision)
}

/// Reports the current costs of up to 10,000 shards that a worker holds.
///
/// The set must have `"cost":"reported"`. Report about every 10 s: the leader averages the reports
/// over 2 minutes. If the request is rejected, all of its costs are ignored. So are those of shards
/// that are still being handed over to the worker.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/shard-sets/{set}/workers/{id}/costs",
    operation_id = "reportCosts",
    tag = "shard sets",
    params(SetWorker),
    request_body = CostsBody,
    responses(
        (status = 200, description = "The leader has the report.", body = CostsView),
        Rejected::<{ READ | BODY | UNKNOWN_SHARD_SET | UNKNOWN_INSTANCE | NOT_HOLDER | SETTING_REQUIRED }>,
    ),
))]
async fn report_costs(
    api: Api,
    SetWorker { set, worker }: SetWorker,
    _: Query<()>,
    content: Content,
) -> HandlerResult {
    api.registry.check_grants(|grants| grants.require(Level::Join, set.as_str()))?;
    let CostsBody { costs: given } = content.json()?;
    check_count(given.len())?;
    let costs: Vec<_> = costs("costs", given)?;
    // A report is only a sample, so this node's state is recent enough to accept it.
    let checked = held_costs(&api.registry.newest(), &set, &worker, &costs);
    let costs = match checked {
        Ok(costs) => costs,
        Err(_) => {
            let version = api.read(&set, ReadParams::default()).await?;
            held_costs(&version, &set, &worker, &costs)?
        }
    };
    let view = CostsView { reported: costs.len() };
    api.registry.report_costs(set, costs).await?;
    Ok(ApiResponse::json(&view))
}

/// Checks a report, and returns its costs except those of incoming shards.
fn held_costs(
    version: &Version,
    name: &ShardSetName,
    worker: &InstanceId,
    costs: &[(ShardId, Cost)],
) -> Result<Vec<(ShardId, Cost)>, ApiError> {
    let set: &ShardSet = find_shard_set(version, name)?;
    is_worker(&version.catalog, set, worker)?;
    if set.table.settings().cost != CostSource::Reported {
        let detail = format!("shard set {name} does not use reports; set its `cost` to `reported`");
        return Err(ApiError::new(Code::SettingRequired, detail));
    }
    let mut held = Vec::new();
    for (id, cost) in costs {
        let shard = set.table.shard(id);
        if shard.is_some_and(|it| it.holder.as_ref() == Some(worker)) {
            held.push((id.clone(), *cost));
        } else if shard.and_then(|it| it.incoming()).is_none_or(|(next, _)| next != worker) {
            let detail =
                format!("worker {worker:?} does not hold shard {id:?}; report only its own shards");
            return Err(ApiError::new(Code::NotHolder, detail));
        }
    }
    Ok(held)
}

/// Moves shards to a worker with the set's usual handover, and pins them there.
///
/// Plans leave a pinned shard alone for as long as its worker is up. With `"to":null`, they may move
/// it again. The request changes all shards or none.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/shard-sets/{set}/move",
    operation_id = "moveShards",
    tag = "shard sets",
    params(Set),
    request_body = MoveBody,
    responses(
        (status = 200, description = "The moves have begun.", body = ShardSetChanged),
        Rejected::<{ WRITE | BODY | UNKNOWN_SHARD_SET | UNKNOWN_SHARD | WORKER_UNAVAILABLE | NEEDS_UPGRADE }>,
    ),
))]
async fn move_shards(api: Api, Set(set): Set, _: Query<()>, content: Content) -> HandlerResult {
    let MoveBody { shards, to } = content.json()?;
    check_count(shards.len())?;
    let (revision, ()) = api.propose(MoveShards { set: set.clone(), shards, to }).await?;
    Ok(ApiResponse::json(&ShardSetChanged { set: set.to_string(), revision }).at(revision))
}

/// Tries quarantined or failed shards again, without waiting for the end of their backoff.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/shard-sets/{set}/retry",
    operation_id = "retryShards",
    tag = "shard sets",
    params(Set),
    request_body = Option<RetryBody>,
    responses(
        (status = 200, description = "The shards are assigned with the next plan.", body = RetryView),
        Rejected::<{ WRITE | BODY | UNKNOWN_SHARD_SET | UNKNOWN_SHARD | NEEDS_UPGRADE }>,
    ),
))]
async fn retry(api: Api, Set(set): Set, _: Query<()>, content: Content) -> HandlerResult {
    let RetryBody { shards } = content.json_or_default()?;
    check_count(shards.as_ref().map_or(0, |shards| shards.len()))?;
    let (revision, retried) = api.propose(RetryShards { set, shards }).await?;
    Ok(ApiResponse::json(&RetryView { retried, revision }).at(revision))
}
