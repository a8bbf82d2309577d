//! Handlers for `/v1/shard-sets/{set}/shards`, `…/owner` and `…/workers`. Clients use these routes
//! to see which worker holds each shard, and a worker to read its own. The
//! routes that change them are in [`super::shard_actions`].

use std::cmp::Reverse;

use http::Uri;
use roster_registry::catalog::{App, Catalog, ShardSet};
use roster_registry::command::{CoveredApps, Rejection};
use roster_registry::events::Kind;
use roster_registry::names::{
    AppName, Incarnation, InstanceId, InstanceKey, Revision, ShardId, ShardSetName,
};
use roster_registry::shards::{Cost, ShardTable, shard_of_key};
use roster_registry::version::Version;
use roster_wire::assignment::{KeyOwnerView, SetShardView, ShardState, WorkerLine, WorkerView};
use roster_wire::keys::KeyView;
use roster_wire::list::{SetShardList, WorkerList};
use roster_wire::query::{
    IncarnationParams, KeyParams, ListAssignmentsParams, LongPageParams, PageParams, PollParams,
    ReadParams,
};
use roster_wire::ring::OwnerView;

use super::rings::key_in_query;
use super::shard_sets::find_shard_set;
use crate::error::{ApiError, Code, Invalid};
use crate::http::extract::{Set, SetWorker};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::background::YieldTimer;
use crate::reads::lists::{ListId, Page, Paging};
use crate::reads::long_poll::{Poll, changes_worker, in_app, worker_changed};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use crate::openapi::rejections::{
    LIST, READ, Rejected, SETTING_REQUIRED, STALE_INCARNATION, TOO_LARGE, UNKNOWN_INSTANCE,
    UNKNOWN_SHARD_SET,
};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/shard-sets/{set}/shards" => shards;
        GET "/v1/shard-sets/{set}/owner" => owner;
        GET "/v1/shard-sets/{set}/workers" => workers;
        GET "/v1/shard-sets/{set}/workers/{id}" => worker;
    }
}

/// Lists the shards of a set with their holders, in the order of their ids.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/shard-sets/{set}/shards",
    operation_id = "listAssignments",
    tag = "shard sets",
    params(Set, ReadParams, PageParams, ListAssignmentsParams),
    responses(
        (status = 200, description = "A page of shards.", body = SetShardList),
        Rejected::<{ LIST | TOO_LARGE | UNKNOWN_SHARD_SET | UNKNOWN_INSTANCE }>,
    ),
))]
async fn shards(
    api: Api,
    Set(name): Set,
    Query((reading, paging, params)): Query<(ReadParams, PageParams, ListAssignmentsParams)>,
) -> HandlerResult {
    let ListAssignmentsParams { after, app, worker, shard, deleted, standbys, state, heaviest } =
        params;
    if heaviest && (after.is_some() || paging.cursor.is_some()) {
        return Err(Invalid::new("heaviest", "has only one page; raise `limit` instead").into());
    }
    // A deleted shard is in one of these states.
    let deleted = deleted || matches!(state, Some(ShardState::Deleted | ShardState::Overdue));
    let mut paging = Paging::new(paging)?;
    paging.start_after(after.map(|shard| shard.as_str().to_owned()))?;
    let listed = ListId {
        set: Some(name.clone()),
        worker,
        shard,
        deleted,
        shard_state: state,
        ..ListId::new("work", app)
    };
    let page = api.page(listed, reading, paging).await?;
    api.run_in_background(async move { render_shards(&page, &name, standbys, heaviest).await })
        .await?
}

async fn render_shards(
    page: &Page,
    name: &ShardSetName,
    with_standbys: bool,
    is_by_cost: bool,
) -> HandlerResult {
    let set = find_shard_set(&page.version, name)?;
    if let Some(worker) = &page.listed.worker {
        is_worker(page.catalog(), set, worker)?;
    }
    let after = page.after(ShardId::new)?;
    let is_in_state =
        |record| page.listed.shard_state.is_none_or(|it| it == ShardState::of(&set.table, record));
    let records = ids(page.catalog(), set, &page.listed, after.as_ref())
        .filter_map(|id| Some((set.table.shard(&id).filter(|record| is_in_state(record))?, id)));
    let (found, next_cursor) = if is_by_cost {
        let mut all = Vec::from_iter(records);
        let default_cost = set.table.default_cost();
        all.sort_by_key(|(record, _)| Reverse(record.cost.map_or(default_cost, Cost::thousandths)));
        all.truncate(page.limit);
        (all, None)
    } else {
        page.take(records, |(_, id)| id.as_str())
    };
    let views = found.iter().map(|(record, id)| SetShardView::new(page.catalog(), set, id, record));
    let mut views = Vec::from_iter(views);
    if with_standbys {
        let standbys = standbys(&set.table, found.iter().map(|(_, shard)| shard)).await?;
        for (view, standbys) in views.iter_mut().zip(standbys) {
            view.standbys = Some(standbys);
        }
    }
    Ok(page.respond(SetShardList::new, views, next_cursor))
}

/// Returns the sorted ids of the set's shards that match the filters in `listed`, starting after
/// the id `after`.
fn ids<'a>(
    catalog: &'a Catalog,
    set: &'a ShardSet,
    listed: &'a ListId,
    after: Option<&'a ShardId>,
) -> Box<dyn Iterator<Item = ShardId> + 'a> {
    let of_app = |id: &&ShardId| {
        listed.app.as_ref().is_none_or(|app| id.key().is_some_and(|key| key.app == *app))
    };
    let beyond = move |id: &&ShardId| after.is_none_or(|after| *id > after);
    let is_gone = |id: &ShardId| set.table.shard(id).is_some_and(|record| record.deleted);
    if let Some(shard) = &listed.shard {
        let record = set.table.shard(shard);
        let held_by = |worker| record.is_some_and(|record| record.holder.as_ref() == Some(worker));
        let there = record.is_some() && listed.worker.as_ref().is_none_or(held_by);
        let shown = there && (listed.deleted || !is_gone(shard));
        return Box::new(shown.then_some(shard).filter(beyond).filter(of_app).cloned().into_iter());
    }
    if let Some(worker) = &listed.worker {
        let held = set.table.of_worker(worker).into_iter();
        let held = held.filter(beyond).filter(of_app);
        return Box::new(held.filter(move |id| listed.deleted || !is_gone(id)).cloned());
    }
    let of_no_app = set.record.config.static_shards().take_while(|_| listed.app.is_none());
    let of_no_app = of_no_app.skip_while(move |id| !beyond(&id));
    let live = live(catalog, set, listed.app.as_ref(), after).chain(of_no_app);
    if !listed.deleted {
        return Box::new(live);
    }
    let deleted = set.table.deleted().filter(beyond).filter(of_app);
    Box::new(merged(live, deleted.cloned()))
}

/// Returns the ids of the shards in `set` that represent registered instances, in ascending order.
/// If `after` is given, returns only ids greater than `after`.
///
/// All shard ids of one app share a prefix. If that prefix shows that all of the ids precede
/// `after`, the app is skipped without visiting its instances. If the set selects instances by
/// metadata, each instance is checked individually.
fn live<'a>(
    catalog: &'a Catalog,
    set: &'a ShardSet,
    app: Option<&AppName>,
    after: Option<&ShardId>,
) -> impl Iterator<Item = ShardId> + use<'a> {
    let mut apps: Vec<_> = covered(catalog, set)
        .into_iter()
        .filter(|(name, _)| app.is_none_or(|app| app == *name))
        .filter_map(|(name, app)| Some((shard_prefix(name, app)?, name, app)))
        .filter_map(|(prefix, name, app)| {
            let from = match after.map(|after| after.as_str()) {
                Some(after) if after.starts_with(&prefix) => match &after[prefix.len()..] {
                    "" => None,
                    id => Some(InstanceId::new(id).ok()?),
                },
                Some(after) if *prefix < *after => return None,
                Some(_) | None => None,
            };
            Some((prefix, name, app, from))
        })
        .collect();
    apps.sort_unstable_by(|(one, ..), (other, ..)| one.cmp(other));
    apps.into_iter().flat_map(|(_, name, app, from)| {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = from.as_ref().map_or(Unbounded, Excluded);
        let instances = app.instances.range::<_, InstanceId>((from, Unbounded));
        let instances = instances.filter(|(_, live)| set.record.config.selects(&live.profile));
        instances.map(|(id, _)| ShardId::from(&InstanceKey::new(name.clone(), id.clone())))
    })
}

/// Returns the existing apps that a shard set covers. The set creates its shards from the instances
/// of these apps.
fn covered<'a>(catalog: &'a Catalog, set: &ShardSet) -> Vec<(&'a AppName, &'a App)> {
    let config = &set.record.config;
    match &config.apps {
        CoveredApps::All => catalog
            .apps_after(None)
            .filter(|(name, _)| config.covers(name))
            .map(|(name, app)| (name, &**app))
            .collect(),
        CoveredApps::Apps(apps) => apps
            .iter()
            .filter_map(|name| catalog.app_entry(name))
            .map(|(name, app)| (name, &**app))
            .collect(),
    }
}

/// Returns the prefix that all shard ids in this app start with. Returns `None` if the app has no
/// instances.
fn shard_prefix(name: &AppName, app: &App) -> Option<String> {
    let first = app.instances.keys().next()?;
    let mut shard = InstanceKey::new(name.clone(), first.clone()).shard_id();
    shard.truncate(shard.len() - first.as_str().len());
    Some(shard)
}

/// Merges two sorted iterators.
fn merged(
    one: impl Iterator<Item = ShardId>,
    other: impl Iterator<Item = ShardId>,
) -> impl Iterator<Item = ShardId> {
    let mut one = one.peekable();
    let mut other = other.peekable();
    std::iter::from_fn(move || match (one.peek(), other.peek()) {
        (Some(next), Some(rival)) if rival < next => other.next(),
        (Some(_), _) => one.next(),
        (None, _) => other.next(),
    })
}

async fn standbys(
    table: &ShardTable,
    shards: impl Iterator<Item = &ShardId>,
) -> Result<Vec<Vec<InstanceId>>, ApiError> {
    if table.copies() <= 1 {
        return Ok(shards.map(|_| Vec::new()).collect());
    }
    let ranking = table.standby_ranking();
    let mut timer = YieldTimer::default();
    let mut standbys = Vec::new();
    for shard in shards {
        standbys.push(ranking.standbys(shard));
        if timer.maybe_yield().await.is_err() {
            let detail = "computing standbys for this many shards takes too long; lower `limit`";
            return Err(ApiError::too_large(detail));
        }
    }
    Ok(standbys)
}

/// Looks up the shard of a key and its holder, in a set that routes keys.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/shard-sets/{set}/owner",
    operation_id = "ownerOfKey",
    tag = "shard sets",
    params(Set, ReadParams, KeyParams),
    responses(
        (status = 200, description = "The key's shard and owner.", body = KeyOwnerView),
        Rejected::<{ READ | UNKNOWN_SHARD_SET | SETTING_REQUIRED }>,
    ),
))]
async fn owner(
    api: Api,
    Set(name): Set,
    uri: Uri,
    Query((reading, _)): Query<(ReadParams, KeyParams)>,
) -> HandlerResult {
    let key = key_in_query(&uri)?;
    let version = api.read(&name, reading).await?;
    let set = find_shard_set(&version, &name)?;
    let Some(key_shards) = set.record.config.key_shards() else {
        let detail = format!(
            "shard set \"{name}\" does not route keys; create a set with \"route_keys\":true \
             (--route-keys)"
        );
        return Err(ApiError::new(Code::SettingRequired, detail));
    };
    let shard = ShardId::from(shard_of_key(&key, key_shards));
    let record = set.table.shard(&shard).cloned().unwrap_or_default();
    let workers = version.catalog.app(&set.record.config.workers);
    let owner = |id| Some(OwnerView::new(id, workers?.instances.get(id)?));
    Ok(ApiResponse::json(&KeyOwnerView {
        set: name.to_string(),
        key: KeyView::new(&key),
        shard: shard.to_string(),
        key_shards,
        state: ShardState::of(&set.table, &record),
        owner: record.holder.as_ref().and_then(owner),
        fencing_token: record.fencing_token,
        epoch: set.table.epoch(),
    }))
}

/// Lists the workers in a shard set, with the number of shards that each one holds.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/shard-sets/{set}/workers",
    operation_id = "listWorkers",
    tag = "shard sets",
    params(Set, ReadParams, LongPageParams),
    responses(
        (status = 200, description = "A page of workers.", body = WorkerList),
        Rejected::<{ LIST | UNKNOWN_SHARD_SET }>,
    ),
))]
async fn workers(
    api: Api,
    Set(name): Set,
    Query((reading, paging)): Query<(ReadParams, LongPageParams)>,
) -> HandlerResult {
    let paging = Paging::long(paging)?;
    let listed = ListId { set: Some(name.clone()), ..ListId::new("workers", None) };
    let page = api.page(listed, reading, paging).await?;
    api.run_in_background(async move { render_workers(&page, &name) }).await?
}

fn render_workers(page: &Page, name: &ShardSetName) -> HandlerResult {
    let set = find_shard_set(&page.version, name)?;
    let after = page.after(InstanceId::new)?;
    let ids = set.table.workers().map(|(id, _)| id);
    let ids = ids.filter(|id| after.as_ref().is_none_or(|after| *id > after));
    let (ids, next_cursor) = page.take(ids, |id| id.as_str());
    let workers = ids.into_iter().filter_map(|id| worker_line(page.catalog(), set, id));
    Ok(page.respond(WorkerList::new, workers, next_cursor))
}

fn worker_line(catalog: &Catalog, set: &ShardSet, id: &InstanceId) -> Option<WorkerLine> {
    let app = catalog.app(&set.record.config.workers)?;
    let (id, instance) = app.instances.get_key_value(id)?;
    let key = InstanceKey::new(set.record.config.workers.clone(), id.clone());
    Some(WorkerLine::new(id, instance, catalog.state_of(&key), &set.table))
}

/// Reads the shards assigned to a worker, including those that it has to release.
///
/// To wait for the next change (a long poll), pass the response's `epoch` as the parameter `index`.
///
/// A worker should send the `incarnation` of its registration. If another process has taken over
/// its id, the worker then gets an error instead of that process's shards.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/shard-sets/{set}/workers/{id}",
    operation_id = "readAssignments",
    tag = "shard sets",
    params(SetWorker, ReadParams, PollParams, IncarnationParams),
    responses(
        (status = 200, description = "The worker's shards.", body = WorkerView),
        Rejected::<{ READ | UNKNOWN_SHARD_SET | UNKNOWN_INSTANCE | STALE_INCARNATION }>,
    ),
))]
async fn worker(
    api: Api,
    SetWorker { set: name, worker }: SetWorker,
    Query((reading, poll, params)): Query<(ReadParams, PollParams, IncarnationParams)>,
) -> HandlerResult {
    let poll = Poll::from_params(poll, reading)?;
    let incarnation = params.incarnation;
    if let Some(poll) = poll {
        let version = api.read(&name, reading).await?;
        let set = find_shard_set(&version, &name)?;
        is_current(&version.catalog, set, &worker, incarnation)?;
        let app = set.record.config.workers.clone();
        // The epoch does not change when an out-of-service worker is replaced by another
        // out-of-service worker, so check the incarnation as well.
        let last_change = |version: &Version, index| {
            let is_replaced = is_current(&version.catalog, set, &worker, incarnation).is_err();
            is_replaced
                .then_some(Revision(u64::MAX))
                .or(worker_changed(version, &name, &worker, index))
        };
        let matters = |event: &_| changes_worker(event, &name);
        let interest =
            in_app(&app, [Kind::Worker, Kind::Handover, Kind::Instance], Some(worker.as_str()));
        api.await_change(poll, interest, matters, last_change).await?;
    }
    let version = api.read(&name, reading).await?;
    let set = find_shard_set(&version, &name)?;
    is_current(&version.catalog, set, &worker, incarnation)?;
    is_worker(&version.catalog, set, &worker)?;
    Ok(ApiResponse::json(&WorkerView::new(&worker, set, &version.catalog)))
}

pub(super) fn is_worker(
    catalog: &Catalog,
    set: &ShardSet,
    id: &InstanceId,
) -> Result<(), ApiError> {
    let key = InstanceKey::new(set.record.config.workers.clone(), id.clone());
    match (set.table.worker(id), catalog.instance(&key)) {
        (Some(_), _) => Ok(()),
        (None, None) => Err(Rejection::UnknownInstance { app: key.app, id: key.id }.into()),
        (None, Some(_)) => {
            let why = "a persistent instance cannot be a worker; register it with a TTL";
            Err(ApiError::new(Code::UnknownInstance, why))
        }
    }
}

/// Checks that `incarnation` is still the worker's current one, which means that no other process
/// has taken over its id. Always succeeds if `incarnation` is `None`.
fn is_current(
    catalog: &Catalog,
    set: &ShardSet,
    id: &InstanceId,
    incarnation: Option<Incarnation>,
) -> Result<(), ApiError> {
    let key = InstanceKey::new(set.record.config.workers.clone(), id.clone());
    match (catalog.instance(&key), incarnation) {
        (Some(live), Some(expected)) if live.incarnation != expected => {
            // Restoring a backup gives every instance a new incarnation, so here the mismatch does
            // not mean that another process took over. `stale-incarnation` would make the worker
            // stop. Return `unknown-instance` instead, which makes it register again.
            if catalog.is_restored(live) {
                return Err(Rejection::UnknownInstance { app: key.app, id: key.id }.into());
            }
            let rejected =
                ApiError::from(Rejection::StaleIncarnation { current: live.incarnation });
            Err(rejected.with_current_owner(catalog, &key))
        }
        _ => Ok(()),
    }
}
