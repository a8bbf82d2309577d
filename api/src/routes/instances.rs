//! Handlers for `/v1/apps/{app}/instances` and `/v1/instances`.

use std::sync::Arc;

use roster_probes::limit;
use roster_registry::access::Level;
use roster_registry::catalog::{App as AppEntry, Catalog, Instance};
use roster_registry::command::{Condition, Deregister, MetadataPatch, Patch, Rejection};
use roster_registry::events::Kind;
use roster_registry::health::Health;
use roster_registry::names::{AppName, Incarnation, InstanceKey, Revision};
use roster_registry::version::Version;
use roster_wire::instance::{ChangedView, InstanceBody, InstanceView, PatchBody};
use roster_wire::list::InstanceList;
use roster_wire::query::{
    AfterParams, DeregisterParams, DrainWaitParams, IncarnationParams, PageParams, PollParams,
    ReadParams, RegisterParams, SearchParams, SubscriberParams,
};

use crate::convert::instance::{self, RegisterHow, registered_view, with_last_heartbeat};
use crate::convert::scalar::reason;
use crate::error::{ApiError, decided_with_session};
use crate::http::extract::{App, Content, Key, LINEARIZABLE_READ, Precondition, Unconditional};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::background::{INLINE_BYTES_MAX, INLINE_ITEMS_MAX};
use crate::reads::drain::Drain;
use crate::reads::filter::InstanceFilter;
use crate::reads::lists::{ListId, Matches, Page, Paging, cursor_of_key, list_body};
use crate::reads::long_poll::{Poll, in_app, instance_changed, members_changed};
use crate::reads::shared_responses::{Compression, ListRequest};
use crate::registry::{Consistency, LastHeartbeat};
use crate::route::{Routes, routes};
use crate::state::Api;
use crate::subscribers::Protocol;

#[cfg(feature = "openapi")]
use {
    crate::openapi::rejections::{
        BODY, INSTANCE_EXISTS, LIST, PRECONDITION_FAILED, READ, Rejected, STALE_INCARNATION,
        UNKNOWN_APP, UNKNOWN_INSTANCE, UNKNOWN_SESSION, WRITE,
    },
    roster_wire::instance::{HealthBody, RegisteredView},
    roster_wire::schemas::Tag,
};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/apps/{app}/instances" => list [is_frequent];
        PUT "/v1/apps/{app}/instances/{id}" => register [has_reserve, is_frequent];
        GET "/v1/apps/{app}/instances/{id}" => read [has_reserve, is_frequent];
        PATCH "/v1/apps/{app}/instances/{id}" => patch [is_frequent];
        DELETE "/v1/apps/{app}/instances/{id}" => deregister [is_priority, is_frequent];
        PUT "/v1/apps/{app}/instances/{id}/health" => put_health [has_reserve, is_frequent];
        GET "/v1/instances" => search;
    }
}

/// Registers an instance, or updates it.
///
/// If the request has no `session`, an existing instance is updated in place and keeps its session.
/// A new instance gets a private session, which ends when the instance is removed.
///
/// If the request has `takeover=true` or a different `session`, an existing instance is replaced.
/// The old registration ends, and a new one begins with a new incarnation number. A process should
/// register this way at startup. Otherwise two processes with the same id could keep overwriting
/// each other's record without noticing.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/apps/{app}/instances/{id}",
    operation_id = "registerInstance",
    tag = "instances",
    params(Key, Precondition, RegisterParams),
    request_body = InstanceBody,
    responses(
        (
            status = 200,
            description = "The live instance was updated in place.",
            body = RegisteredView,
            headers(("ETag" = Tag)),
        ),
        (
            status = 201,
            description = "A new incarnation was registered.",
            body = RegisteredView,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{
            WRITE | BODY | UNKNOWN_APP | UNKNOWN_SESSION | INSTANCE_EXISTS
            | PRECONDITION_FAILED
        }>,
    ),
))]
async fn register(
    api: Api,
    Key(key): Key,
    Precondition(condition): Precondition,
    Query(RegisterParams { create_app, takeover }): Query<RegisterParams>,
    content: Content,
) -> HandlerResult {
    let how = RegisterHow { create_app: create_app.unwrap_or(true), takeover, condition };
    propose(&api, key, content.json()?, how).await
}

/// Proposes a registration. The heartbeat handler also calls this, to register an unknown instance
/// whose heartbeat includes its full record.
pub(super) async fn propose(
    api: &Api,
    key: InstanceKey,
    body: InstanceBody,
    how: RegisterHow,
) -> HandlerResult {
    let command = instance::register(body, key.clone(), how, api.registry.session_ids())?;
    let outcome = api.registry.propose(command).await?;
    let newest = api.registry.newest();
    let decided = decided_with_session(outcome, &newest.catalog);
    let (revision, registered) =
        decided.map_err(|rejected| rejected.with_current_owner(&newest.catalog, &key))?;
    let session_ids = api.registry.session_ids();
    let catalog = &newest.catalog;
    let view = registered_view(&key, registered, revision, session_ids, catalog);
    Ok(ApiResponse::json(&view).created(registered.created).at(revision).etag(revision))
}

/// Reads an instance.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/apps/{app}/instances/{id}",
    operation_id = "readInstance",
    tag = "instances",
    params(Key, ReadParams, PollParams),
    responses(
        (
            status = 200,
            description = "The instance.",
            body = InstanceView,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{ READ | UNKNOWN_APP | UNKNOWN_INSTANCE }>,
    ),
))]
async fn read(
    api: Api,
    Key(key): Key,
    Query((reading, poll)): Query<(ReadParams, PollParams)>,
) -> HandlerResult {
    if let Some(poll) = Poll::from_params(poll, reading)? {
        let last_change = |version: &Version, index| instance_changed(version, &key, index);
        let interest = in_app(&key.app, [Kind::Instance], Some(key.id.as_str()));
        api.await_change(poll, interest, |_| true, last_change).await?;
    }
    let version = api.read(&key, reading).await?;
    let instance = live(&version.catalog, &key)?;
    // Only the leader knows the time of the last heartbeat. Stale reads must work without a leader,
    // so they do not ask for it.
    let heard = match reading.consistency {
        Consistency::Stale => None,
        Consistency::Linearizable => {
            fetch_last_heartbeats(&api, [instance].into_iter()).await?.pop().flatten()
        }
    };
    let view = InstanceView::new(&version.catalog, &key.app, &key.id, instance);
    Ok(ApiResponse::json(&with_last_heartbeat(view, heard)).etag(instance.revision))
}

fn live<'a>(catalog: &'a Catalog, key: &InstanceKey) -> Result<&'a Arc<Instance>, Rejection> {
    let InstanceKey { app, id } = key;
    let entry = catalog.app(app).ok_or_else(|| Rejection::UnknownApp(app.clone()))?;
    let unknown = || Rejection::UnknownInstance { app: app.clone(), id: id.clone() };
    entry.instances.get(id).ok_or_else(unknown)
}

/// Asks the leader for the last heartbeat of each instance. The results are in the same order.
async fn fetch_last_heartbeats(
    api: &Api,
    instances: impl Iterator<Item = &Arc<Instance>>,
) -> Result<Vec<Option<LastHeartbeat>>, ApiError> {
    let sessions = instances.map(|instance| instance.session).collect();
    api.registry.last_heard(sessions).await.map_err(ApiError::of_read)
}

/// Updates an instance's metadata, tags, weight or payload with a JSON merge patch. Does not count
/// as a heartbeat.
#[cfg_attr(feature = "openapi", utoipa::path(
    patch,
    path = "/v1/apps/{app}/instances/{id}",
    operation_id = "patchInstance",
    tag = "instances",
    params(Key, Precondition, IncarnationParams),
    request_body = PatchBody,
    responses(
        (
            status = 200,
            description = "The instance was changed.",
            body = ChangedView,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{
            WRITE | BODY | UNKNOWN_APP | UNKNOWN_INSTANCE | STALE_INCARNATION
            | INSTANCE_EXISTS | PRECONDITION_FAILED
        }>,
    ),
))]
async fn patch(
    api: Api,
    Key(key): Key,
    Precondition(condition): Precondition,
    Query(IncarnationParams { incarnation }): Query<IncarnationParams>,
    content: Content,
) -> HandlerResult {
    let body: PatchBody = content.json()?;
    let command = instance::patch(body, key.clone(), incarnation, condition)?;
    let (revision, incarnation) = api.propose(command).await?;
    let view = ChangedView::new(&key, incarnation, revision);
    Ok(ApiResponse::json(&view).at(revision).etag(revision))
}

/// Sets the health of an instance, or drains it. Does not count as a heartbeat.
///
/// Nothing is written if the health is unchanged, so it is fine to call this after every health
/// check. The health is reset when a new registration replaces the instance (a new incarnation).
///
/// The caller needs only the `join` grant. With `wait`, the response is delayed until all clients
/// that watch the app have received the change.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/apps/{app}/instances/{id}/health",
    operation_id = "putHealth",
    tag = "instances",
    params(Key, IncarnationParams, DrainWaitParams),
    request_body = HealthBody,
    responses(
        (status = 200, description = "The instance's health is set.", body = ChangedView),
        Rejected::<{ READ | WRITE | BODY | UNKNOWN_APP | UNKNOWN_INSTANCE | STALE_INCARNATION }>,
    ),
))]
async fn put_health(
    api: Api,
    Key(key): Key,
    _: Unconditional,
    Query((IncarnationParams { incarnation }, params)): Query<(IncarnationParams, DrainWaitParams)>,
    content: Content,
) -> HandlerResult {
    let health = instance::health(content.json()?)?;
    api.registry.check_grants(|grants| grants.require(Level::Join, key.app.as_str()))?;
    let drain = Drain::from_params(&api, params)?;
    let (mut view, revision) = set_health(&api, &key, incarnation, health).await?;
    if let Some(drain) = drain {
        view.drain = Some(drain.wait(&api, &[key], revision).await);
    }
    Ok(ApiResponse::json(&view).at(revision))
}

/// Sets an instance's health. Writes nothing if the instance already has that health. Returns the
/// response body and the revision of the write, or the revision that was read if nothing was
/// written.
async fn set_health(
    api: &Api,
    key: &InstanceKey,
    incarnation: Option<Incarnation>,
    health: Health,
) -> Result<(ChangedView, Revision), ApiError> {
    let version = api.registry.read(key, LINEARIZABLE_READ).await?;
    let unchanged = version.catalog.instance(key).filter(|live| {
        *live.profile.health() == health && incarnation.is_none_or(|it| it == live.incarnation)
    });
    if let Some(live) = unchanged {
        return Ok((ChangedView::new(key, live.incarnation, live.revision), version.revision()));
    }
    drop(version);
    let patch = Patch {
        key: key.clone(),
        incarnation,
        metadata: MetadataPatch::default(),
        weight: None,
        payload: None,
        tags: None,
        health: Some(health),
        condition: Condition::Any,
    };
    let (revision, incarnation) = api.propose(patch).await?;
    Ok((ChangedView::new(key, incarnation, revision), revision))
}

/// Deregisters an instance. If a shard was created for the instance, that shard is deleted too.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/apps/{app}/instances/{id}",
    operation_id = "deregisterInstance",
    tag = "instances",
    params(Key, Precondition, DeregisterParams),
    responses(
        (status = 200, description = "The instance was deregistered.", body = ChangedView),
        Rejected::<{
            WRITE | UNKNOWN_APP | UNKNOWN_INSTANCE | STALE_INCARNATION | INSTANCE_EXISTS
            | PRECONDITION_FAILED
        }>,
    ),
))]
async fn deregister(
    api: Api,
    Key(key): Key,
    Precondition(condition): Precondition,
    Query(params): Query<DeregisterParams>,
) -> HandlerResult {
    let incarnation = params.incarnation;
    // A `reason` marks this as a removal by an operator, not by the instance itself.
    let given_reason = params.reason.map(reason).transpose()?;
    let by_operator = given_reason.is_some();
    let reason = given_reason.unwrap_or_default();
    let command = Deregister { key: key.clone(), incarnation, by_operator, reason, condition };
    let (revision, incarnation) = api.propose(command).await?;
    Ok(ApiResponse::json(&ChangedView::new(&key, incarnation, revision)).at(revision))
}

/// The parameters for listing instances.
struct ListQuery {
    paging: Paging,
    heartbeats: bool,
    listed: ListId,
    wanted: Arc<InstanceFilter>,
}

fn query(
    paging: PageParams,
    params: SearchParams,
    app: Option<AppName>,
) -> Result<ListQuery, ApiError> {
    let paging = Paging::new(paging)?;
    let SearchParams { filter, q: search, state, heartbeats } = params;
    let wanted = InstanceFilter::new(filter.as_deref(), search.as_deref())?;
    let wanted = Arc::new(wanted.in_states(state.as_deref())?);
    let listed = ListId { filter, search, state, ..ListId::new("instances", app) };
    Ok(ListQuery { paging, heartbeats, listed, wanted })
}

/// Lists the instances of an app in the order of their ids.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/apps/{app}/instances",
    operation_id = "listInstances",
    tag = "instances",
    params(App, ReadParams, PollParams, PageParams, AfterParams, SearchParams, SubscriberParams),
    responses(
        (status = 200, description = "A page of instances.", body = InstanceList),
        Rejected::<{ LIST | UNKNOWN_APP }>,
    ),
))]
async fn list(
    api: Api,
    App(name): App,
    Query((reading, poll, paging, start, params, of)): Query<(
        ReadParams,
        PollParams,
        PageParams,
        AfterParams,
        SearchParams,
        SubscriberParams,
    )>,
) -> HandlerResult {
    let poll = Poll::from_params(poll, reading)?;
    let mut query = query(paging, params, Some(name.clone()))?;
    let after = start.after.map(|id| cursor_of_key(&InstanceKey::new(name.clone(), id)));
    query.paging.start_after(after)?;
    let mut subscription = None;
    if let Some(mut poll) = poll {
        query.paging.require_first_page()?;
        let wanted = &query.wanted;
        let last_change = |version: &Version, index| members_changed(version, &name, wanted, index);
        let interest = in_app(&name, [Kind::App, Kind::Instance], None);
        subscription = poll.subscribe(&api, Protocol::LONG_POLL, &interest, of.subscriber_app);
        api.await_wanted(poll, interest, wanted, last_change).await?;
    }
    let ListQuery { paging, heartbeats, listed, wanted } = query;
    let page = api.page(listed, reading, paging).await?;
    let revision = page.version.revision();
    let response = render_app(api, name, page, wanted, heartbeats).await?;
    subscription.into_iter().for_each(|it| it.finish_at(revision));
    Ok(response)
}

async fn render_app(
    api: Api,
    name: AppName,
    page: Page,
    wanted: Arc<InstanceFilter>,
    heartbeats: bool,
) -> HandlerResult {
    let app = page.catalog().app(&name).ok_or_else(|| Rejection::UnknownApp(name.clone()))?;
    let count = app.instances.len();
    let all = wanted.is_all();
    if page.after.is_none() && count <= page.limit && all && !heartbeats {
        return whole(&api, name, page).await;
    }
    if wanted.is_costly() || !is_small(app) {
        return render_in_background(&api, page, wanted, heartbeats).await;
    }
    let matches = page.matches(&wanted).await?;
    let heard = if heartbeats { Some(last_heard(&api, &page, &matches).await?) } else { None };
    Ok(render(&page, &matches, heard))
}

/// Returns whether an app is small enough to be listed on the request's thread without delaying
/// heartbeats.
fn is_small(app: &AppEntry) -> bool {
    app.instances.len() <= limit!(INLINE_ITEMS_MAX)
        && app.instance_bytes <= limit!(INLINE_BYTES_MAX)
}

/// Responds with all instances of an app, using the cache of encoded lists.
async fn whole(api: &Api, name: AppName, page: Page) -> HandlerResult {
    let revision = page.version.revision();
    let app = page.catalog().app(&name).ok_or_else(|| Rejection::UnknownApp(name.clone()))?;
    let encoded = match api.lists().get(&name, app) {
        Some(cached) => cached,
        None if is_small(app) => api.lists().encoded(page.catalog(), &name, app),
        None => {
            let limit = page.limit;
            let read = page.version.clone();
            drop(page);
            let request =
                ListRequest::long(format!("instances {name:?} {limit}"), Compression::None);
            let response = move |api: Api, version: Arc<Version>| async move {
                let app = version.catalog.app(&name);
                let app = app.ok_or_else(|| Rejection::UnknownApp(name.clone()))?;
                if app.instances.len() > limit {
                    return Err(ApiError::overloaded(
                        "the list grew beyond the page limit while this request was queued; try again",
                    ));
                }
                let encoded = api.lists().encoded(&version.catalog, &name, app);
                Ok(ApiResponse::json_body(list_body(encoded, version.revision())))
            };
            return api.shared_response(request, read, response).await;
        }
    };
    Ok(ApiResponse::json_body(list_body(encoded, revision)))
}

/// Searches the instances of all apps. Each request searches for at most a second, so a page may
/// have fewer items than the limit even if more pages follow.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/instances",
    operation_id = "searchInstances",
    tag = "instances",
    params(ReadParams, PageParams, SearchParams),
    responses(
        (status = 200, description = "A page of instances.", body = InstanceList),
        Rejected::<{ LIST }>,
    ),
))]
async fn search(
    api: Api,
    Query((reading, paging, params)): Query<(ReadParams, PageParams, SearchParams)>,
) -> HandlerResult {
    let ListQuery { paging, heartbeats, listed, wanted } = query(paging, params, None)?;
    let page = api.page(listed, reading, paging).await?;
    render_in_background(&api, page, wanted, heartbeats).await
}

/// Renders a page of instances on a background thread.
///
/// If `heartbeats` is true, the instances' last heartbeats are needed from the leader, and
/// background threads must not wait for the leader. The work is then split into three steps: find
/// the instances in the background, fetch their heartbeats in this task, and render the page in the
/// background.
async fn render_in_background(
    api: &Api,
    page: Page,
    wanted: Arc<InstanceFilter>,
    heartbeats: bool,
) -> HandlerResult {
    if !heartbeats {
        let render = async move { Ok(render(&page, &page.matches(&wanted).await?, None)) };
        return api.run_in_background(render).await?;
    }
    let find = async move {
        let matches = page.matches(&wanted).await;
        (page, matches)
    };
    let (page, matches) = api.run_in_background(find).await?;
    let matches = matches?;
    let heard = last_heard(api, &page, &matches).await?;
    api.run_in_background(async move { render(&page, &matches, Some(heard)) }).await
}

/// Renders a page of instances. If the client asked for heartbeat times, `heard` holds the last
/// heartbeat of each instance, in the same order as [`found`] returns the instances.
fn render(
    page: &Page,
    matches: &Matches,
    heard: Option<Vec<Option<LastHeartbeat>>>,
) -> ApiResponse {
    let mut heard = heard.into_iter().flatten();
    let instances = found(page, matches).map(|(key, instance)| {
        let view = InstanceView::new(page.catalog(), &key.app, &key.id, instance);
        match heard.next() {
            Some(last) => with_last_heartbeat(view, last),
            None => view,
        }
    });
    page.respond(InstanceList::new, instances, page.cursor_after(matches))
}

fn found<'a>(
    page: &'a Page,
    matches: &'a Matches,
) -> impl Iterator<Item = (&'a InstanceKey, &'a Arc<Instance>)> {
    matches.keys.iter().filter_map(|key| Some((key, page.catalog().instance(key)?)))
}

/// Asks the leader for the last heartbeat of each instance on the page. The results are in the
/// order in which [`found`] returns the instances.
async fn last_heard(
    api: &Api,
    page: &Page,
    matches: &Matches,
) -> Result<Vec<Option<LastHeartbeat>>, ApiError> {
    fetch_last_heartbeats(api, found(page, matches).map(|(_, instance)| instance)).await
}
