//! Reads of Consul's catalogue and health checks, at the paths that its clients expect.
//!
//! Parameters that mean nothing to Roster (`dc`, `ns`, `near`, `cached`) are ignored. Only `filter`
//! is refused, because ignoring it would return instances that the client wants to exclude. Every
//! list has an `X-Consul-Index` above 0, even if the request is not a blocking query, because
//! several clients discard a list without an index.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::HeaderName;
use http::{HeaderValue, StatusCode, Uri};
use roster_registry::catalog::{App as AppEntry, Catalog};
use roster_registry::events::{Event, EventFilter, Kind};
use roster_registry::names::{AppName, Revision};
use roster_storage::version::Version;
use serde::Serialize;
use tokio::time::{Instant, sleep_until};

use crate::access::Subject;
use crate::answer::{Answer, HandlerResult};
use crate::discovery::{Endpoint, Member, array, cached_lists, object, push_item};
use crate::error::{ApiError, Invalid};
use crate::extract::{App, LINEARIZABLE_READ, STALE_READ, form_pairs};
use crate::filter::Wanted;
use crate::foreign_paths::is_consul_path;
use crate::lists::ListCache;
use crate::long_poll::{Poll, changes_list, in_app, members_changed};
use crate::openapi::parameters::{ConsulPoll, WhichServices};
use crate::openapi::refusals::{FORBIDDEN, NOT_READY, OVERLOADED, READ, Refused, UNAUTHENTICATED};
use crate::state::Api;
use crate::wire::consul::{
    AgentSelf, CatalogEntry, CheckEntry, DATACENTER, ServiceEntry, is_passing, tag,
};
use crate::wire::scalar::{Millis, parse_millis};

const INDEX: HeaderName = HeaderName::from_static("x-consul-index");
const KNOWN_LEADER: HeaderName = HeaderName::from_static("x-consul-knownleader");
const LAST_CONTACT: HeaderName = HeaderName::from_static("x-consul-lastcontact");

/// Default and maximum wait of a blocking query.
const WAIT: Millis = Millis(5 * 60 * 1000);
const WAIT_MAX: Millis = Millis(10 * 60 * 1000);

/// Minimum duration of a blocking query over all apps. Its answer can be tens of megabytes, so a
/// client must not get a new one after every change.
const PAUSE: Duration = Duration::from_secs(1);

/// Caches of each app's encoded JSON, one for each kind of Consul list.
struct ConsulLists {
    services: ListCache,
    checks: ListCache,
    tags: ListCache,
}

impl Default for ConsulLists {
    fn default() -> Self {
        Self {
            services: ListCache::new(|catalog, name, app| {
                list::<ServiceEntry<'_>>(members(catalog, name, app))
            }),
            checks: ListCache::new(|catalog, name, app| {
                list::<CheckEntry<'_>>(members(catalog, name, app))
            }),
            tags: ListCache::new(encode_tags),
        }
    }
}

fn members<'a>(
    catalog: &'a Catalog,
    name: &'a AppName,
    app: &'a AppEntry,
) -> impl Iterator<Item = Member<'a>> {
    let instances = app.instances.iter();
    instances.filter_map(move |(id, instance)| Member::of(catalog, name, id, instance))
}

/// Encodes instances as a fragment of a JSON array. `array` joins such fragments into a body.
fn list<'a, T: Serialize + From<Member<'a>>>(members: impl Iterator<Item = Member<'a>>) -> Bytes {
    let mut list = Vec::new();
    members.for_each(|member| push_item(&mut list, &T::from(member)));
    list.into()
}

/// Encodes `"app":[tags]` with the Consul tags of all the app's instances. [`object`] joins these
/// fragments. Returns no bytes for an app without instances, since Consul omits those.
fn encode_tags(catalog: &Catalog, name: &AppName, app: &AppEntry) -> Bytes {
    let mut members = members(catalog, name, app).peekable();
    if members.peek().is_none() {
        return Bytes::new();
    }
    let tags: BTreeSet<_> = members.flat_map(|m| m.instance.profile.metadata()).map(tag).collect();
    let mut list = Vec::new();
    push_item(&mut list, &name.as_str());
    list.push(b':');
    let _ = serde_json::to_writer(&mut list, &tags);
    list.into()
}

/// The parameters of a query.
#[derive(Default)]
pub(super) struct Query {
    poll: Option<Poll>,
    /// An instance must have all of these tags.
    tags: Vec<String>,
    passing: bool,
    is_stale: bool,
    is_consistent: bool,
}

impl Query {
    fn of(uri: &Uri) -> Result<Self, Invalid> {
        let (mut query, mut index, mut wait) = (Self::default(), 0, WAIT);
        for (name, value) in form_pairs(uri.query().unwrap_or_default().as_bytes()) {
            // A flag without a value, such as `?passing`, counts as true.
            let is_set = !["false", "0"].contains(&value.as_str());
            match name.as_str() {
                "index" => {
                    index = value.parse().map_err(|_| Invalid::new("index", "is not a number"))?;
                }
                "wait" => wait = parse_millis(&value).map_err(|why| Invalid::new("wait", why))?,
                "tag" if !value.is_empty() => query.tags.push(value),
                "passing" => query.passing = is_set,
                "stale" => query.is_stale = is_set,
                "consistent" => query.is_consistent = is_set,
                "filter" => {
                    let why = "is not supported here; GET /v1/instances?filter= has one in CEL";
                    return Err(Invalid::new("filter", why));
                }
                _ => {}
            }
        }
        let wait = Duration::from_millis(wait.0.min(WAIT_MAX.0));
        query.poll = (index > 0).then(|| Poll::new(Revision(index), wait));
        Ok(query)
    }

    fn matches(&self, member: &Member<'_>) -> bool {
        let has =
            |wanted: &String| member.instance.profile.metadata().any(|own| tag(own) == *wanted);
        (!self.passing || is_passing(member)) && self.tags.iter().all(has)
    }

    fn is_all(&self) -> bool {
        !self.passing && self.tags.is_empty()
    }

    async fn read(&self, api: &Api, subject: Subject<'_>) -> Result<Arc<Version>, ApiError> {
        match (self.is_consistent, self.is_stale) {
            (true, _) => api.read(subject, LINEARIZABLE_READ).await,
            (false, true) => api.read(subject, STALE_READ).await,
            (false, false) => api.read_even_without_leader(subject).await,
        }
    }
}

fn answer(api: &Api, index: Revision, body: Body) -> Answer {
    let has_leader = api.registry.leader().is_some();
    let known_leader = HeaderValue::from_static(if has_leader { "true" } else { "false" });
    Answer::json_body(body)
        .header(INDEX, index.0.max(1).into())
        .header(KNOWN_LEADER, known_leader)
        .header(LAST_CONTACT, HeaderValue::from_static("0"))
}

/// Answers with a list of an app's instances. The `X-Consul-Index` is the revision of the last
/// change to these instances, so changes to other apps do not wake a blocking query.
async fn of_app(
    api: Api,
    name: AppName,
    uri: &Uri,
    encode: fn(&Api, &Catalog, &AppName, &AppEntry, &Query) -> Bytes,
) -> HandlerResult {
    let query = Query::of(uri)?;
    if let Some(poll) = query.poll {
        let all = Wanted::default();
        let known = |version: &Version, index| members_changed(version, &name, &all, index);
        let interest = in_app(&name, [Kind::App, Kind::Instance], None);
        api.await_change(poll, interest, |event| changes_list(event, &all), known).await?;
    }
    let version = query.read(&api, Subject::from(&name)).await?;
    // The state does not record when an app was deleted, so for a missing app, `X-Consul-Index` is
    // the newest revision.
    let changed = version.catalog.app(&name).map(|app| app.record.members_changed);
    let (index, here) = (changed.unwrap_or(version.revision()), api.clone());
    let list = api.run_in_background(async move {
        let app = version.catalog.app(&name);
        app.map(|app| encode(&here, &version.catalog, &name, app, &query)).unwrap_or_default()
    });
    Ok(answer(&api, index, array(vec![list.await?])))
}

/// Lists the instances of an app with their checks, in the format of Consul.
///
/// An app that does not exist has no instances.
#[utoipa::path(
    get,
    path = "/v1/health/service/{app}",
    operation_id = "consulHealthService",
    tag = "consul",
    params(App, ConsulPoll, WhichServices),
    responses(
        (status = 200, description = "The instances.", body = Vec<ServiceEntry>),
        Refused::<{ READ }>,
    ),
)]
pub(super) async fn health_service(api: Api, App(name): App, uri: Uri) -> HandlerResult {
    of_app(api, name, &uri, |api, catalog, name, app, query| match query.is_all() {
        true => api.cache::<ConsulLists>().services.encoded(catalog, name, app),
        false => {
            let members = members(catalog, name, app);
            list::<ServiceEntry<'_>>(members.filter(|member| query.matches(member)))
        }
    })
    .await
}

/// Lists the instances of an app without their checks, in the format of Consul.
#[utoipa::path(
    get,
    path = "/v1/catalog/service/{app}",
    operation_id = "consulCatalogService",
    tag = "consul",
    params(App, ConsulPoll, WhichServices),
    responses(
        (status = 200, description = "The instances.", body = Vec<CatalogEntry>),
        Refused::<{ READ }>,
    ),
)]
pub(super) async fn catalog_service(api: Api, App(name): App, uri: Uri) -> HandlerResult {
    of_app(api, name, &uri, |_, catalog, name, app, query| {
        let members = members(catalog, name, app);
        list::<CatalogEntry<'_>>(members.filter(|member| query.matches(member)))
    })
    .await
}

/// Answers a query over all apps. `changes` selects the events that end a blocking query, `lists`
/// selects the cache of per-app lists, and `joined` combines these lists into the body.
async fn of_all(
    api: Api,
    uri: &Uri,
    changes: fn(&Event) -> bool,
    lists: fn(&ConsulLists) -> &ListCache,
    joined: fn(Vec<Bytes>) -> Body,
) -> HandlerResult {
    let query = Query::of(uri)?;
    if let Some(poll) = query.poll {
        let earliest = Instant::now() + PAUSE;
        let kinds = [Kind::App, Kind::Instance].into_iter().collect();
        let interest = EventFilter { kinds, ..EventFilter::default() };
        api.await_change(poll, interest, changes, |_, _| None).await?;
        sleep_until(earliest).await;
    }
    let version = query.read(&api, Subject::Everything).await?;
    let (index, here) = (version.revision(), api.clone());
    let found = api.run_in_background(async move {
        cached_lists(lists(&here.cache()), &version.catalog, None).await
    });
    Ok(answer(&api, index, joined(found.await?)))
}

/// Lists the apps with the tags of all their instances, in the format of Consul.
#[utoipa::path(
    get,
    path = "/v1/catalog/services",
    operation_id = "consulServices",
    tag = "consul",
    params(ConsulPoll),
    responses(
        (status = 200, description = "The apps.", body = BTreeMap<String, Vec<String>>),
        Refused::<{ READ }>,
    ),
)]
pub(super) async fn services(api: Api, uri: Uri) -> HandlerResult {
    of_all(api, &uri, changes_tags, |lists| &lists.tags, object).await
}

/// Returns whether an event may change the list of apps with their tags. This is the case if an
/// instance appears or disappears, or if its metadata changes.
fn changes_tags(event: &Event) -> bool {
    match event {
        Event::InstancePut { now, before: Some(before), .. } => {
            let [now, before] = [now, before].map(|seen| &seen.instance);
            !now.profile.metadata().eq(before.profile.metadata())
                || Endpoint::of(now).is_some() != Endpoint::of(before).is_some()
        }
        Event::InstancePut { .. } | Event::InstanceDeleted { .. } => true,
        _ => false,
    }
}

/// Lists the checks of all instances, in the format of Consul.
#[utoipa::path(
    get,
    path = "/v1/health/state/any",
    operation_id = "consulChecks",
    tag = "consul",
    params(ConsulPoll),
    responses(
        (status = 200, description = "The checks.", body = Vec<CheckEntry>),
        Refused::<{ READ }>,
    ),
)]
pub(super) async fn checks(api: Api, uri: Uri) -> HandlerResult {
    let changes = |event: &Event| !matches!(event, Event::AppPut { .. });
    of_all(api, &uri, changes, |lists| &lists.checks, array).await
}

/// Describes the Consul agent. Clients read the name of their datacentre from it.
#[utoipa::path(
    get,
    path = "/v1/agent/self",
    operation_id = "consulAgent",
    tag = "consul",
    responses(
        (status = 200, description = "The agent.", body = AgentSelf),
        Refused::<{ UNAUTHENTICATED | FORBIDDEN | NOT_READY | OVERLOADED }>,
    ),
)]
pub(super) async fn agent(_: Api) -> Answer {
    Answer::json(&AgentSelf::new())
}

/// Lists the datacentres. There is always one, `dc1`.
#[utoipa::path(
    get,
    path = "/v1/catalog/datacenters",
    operation_id = "consulDatacenters",
    tag = "consul",
    responses(
        (status = 200, description = "The datacentres.", body = Vec<String>),
        Refused::<{ UNAUTHENTICATED | FORBIDDEN | NOT_READY | OVERLOADED }>,
    ),
)]
pub(super) async fn datacenters(_: Api) -> Answer {
    Answer::json(&[DATACENTER])
}

/// Returns the address at which other nodes reach the leader; empty if there is no leader.
#[utoipa::path(
    get,
    path = "/v1/status/leader",
    operation_id = "consulLeader",
    tag = "consul",
    responses(
        (status = 200, description = "The address.", body = String, content_type = "application/json"),
        Refused::<{ UNAUTHENTICATED | FORBIDDEN | NOT_READY | OVERLOADED }>,
    ),
)]
pub(super) async fn leader(api: Api) -> Answer {
    let status = api.registry.cluster().await;
    let leader = status.nodes.iter().find(|node| Some(node.id) == status.leader);
    Answer::json(&leader.map_or("", |node| &node.peer))
}

/// Returns the error response for a Consul path that Roster does not serve, or `None` for any other
/// path. The status is 500 because Consul clients log the response body only for that status, and
/// some of them retry a 404 in a tight loop.
pub(super) fn refusal(path: &str) -> Option<Response> {
    is_consul_path(path).then(|| {
        let text = format!(
            "This is Roster, not Consul, and has no {path}. It answers reads of Consul's catalogue and \
             health checks: see docs/discovery/consul.md, also for what to use instead.\n"
        );
        (StatusCode::INTERNAL_SERVER_ERROR, Answer::text(text)).into_response()
    })
}
