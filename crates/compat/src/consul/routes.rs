//! Reads of Consul's catalogue and health checks, at the paths that its clients expect.
//!
//! A parameter that narrows a list is honoured or rejected, because ignoring it would return
//! instances that the client wants to exclude. Every list has an `X-Consul-Index` above 0, even if
//! the request is not a blocking query, because several clients discard a list without an index.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::{AUTHORIZATION, HeaderName};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode, Uri};
use roster_api::error::{ApiError, Invalid};
use roster_api::http::access::Subject;
use roster_api::http::extract::{App, Host, LINEARIZABLE_READ, STALE_READ};
use roster_api::http::query::{counted_query, form_pairs};
use roster_api::http::response::{ApiResponse, HandlerResult};
use roster_api::reads::background::YieldTimer;
use roster_api::reads::lists::ListCache;
use roster_api::reads::long_poll::Poll;
use roster_api::reads::shared_responses::{Compression, Question};
use roster_api::route::{Routes, routes};
use roster_api::state::{Api, ApiState};
use roster_api::subscribers::Protocol;
use roster_registry::catalog::{App as AppEntry, Catalog, Instance};
use roster_registry::events::{Event, EventFilter, Kind};
use roster_registry::names::{AppName, HostName, InstanceId, InstanceKey, Revision};
use roster_registry::version::Version;
use roster_wire::consul::{
    AgentSelf, CheckEntry, Form, INDEX, Indexes, KNOWN_LEADER, LAST_CONTACT, Query, SETTLES_IN,
    Selection, Service, ServiceEntry, check_datacenter, status,
};
use roster_world::wall_ms;
use serde::Serialize;
use tokio::time::{Instant, sleep_until};

use super::nodes::{Node, encode_members, encode_nodes, may_be_on};
use crate::discovery::{Apps, array, cached_lists, instance_count, object, push_item};

#[cfg(feature = "openapi")]
use {
    crate::consul::parameters::{CheckStatus, ConsulPoll, Passing, WhichServices},
    roster_api::openapi::rejections::{
        FORBIDDEN, INVALID, NOT_READY, OVERLOADED, READ, Rejected, UNAUTHENTICATED,
    },
    roster_wire::consul::{CatalogEntry, MemberEntry, NodeEntry, NodeServices},
};

/// The header in which Consul's clients send a token.
const TOKEN: HeaderName = HeaderName::from_static("x-consul-token");

/// The first path segments after `/v1/` in Consul's API. None of Roster's own paths starts with one
/// of them.
const CONSUL_ONLY: [&str; 17] = [
    "acl",
    "agent",
    "catalog",
    "config",
    "connect",
    "coordinate",
    "discovery-chain",
    "event",
    "health",
    "internal",
    "kv",
    "operator",
    "query",
    "session",
    "snapshot",
    "status",
    "txn",
];

const PROTOCOL: Protocol = Protocol::waiting("consul", SETTLES_IN);

/// Minimum duration of a blocking query over all apps. Its response can be tens of megabytes, so a
/// client must not get a new one after every change.
const PAUSE: Duration = Duration::from_secs(1);

pub(crate) fn routes() -> Routes {
    let routes = routes! {
        GET "/v1/health/service/{app}" => health_service;
        GET "/v1/health/state/{state}" => checks;
        GET "/v1/health/checks/{app}" => checks_of_service;
        GET "/v1/catalog/services" => services;
        GET "/v1/catalog/service/{app}" => catalog_service;
        GET "/v1/catalog/nodes" => nodes;
        GET "/v1/catalog/node/{host}" => node;
        GET "/v1/health/node/{host}" => checks_of_node;
        GET "/v1/agent/members" => members;
        GET "/v1/catalog/datacenters" => datacenters;
        GET "/v1/agent/self" => agent;
        GET "/v1/status/leader" => leader;
        GET "/v1/status/peers" => peers;
    };
    routes.or_else(is_consul_path, rejection).reading_tokens(token)
}

/// Caches of each app's encoded JSON, one for each kind of Consul list.
struct ConsulLists {
    services: ListCache,
    checks: ListCache,
    tags: ListCache,
}

impl ConsulLists {
    fn of(api: &Api) -> Arc<Self> {
        let cache = |encode: fn(&mut dyn Iterator<Item = Service<'_>>) -> Bytes| {
            let datacenter = api.options.datacenter.clone();
            ListCache::new(move |catalog, name, app| {
                encode(&mut Cluster { catalog, datacenter: &datacenter }.services_of(name, app))
            })
        };
        api.cache_with(|| Self {
            services: cache(|services| list::<ServiceEntry<'_>>(services)),
            checks: cache(|services| list::<CheckEntry<'_>>(services)),
            tags: cache(encode_tags),
        })
    }
}

/// All that a response is made from.
#[derive(Clone, Copy)]
pub(super) struct Cluster<'a> {
    pub catalog: &'a Catalog,
    pub datacenter: &'a str,
}

impl<'a> Cluster<'a> {
    fn new(api: &'a Api, catalog: &'a Catalog) -> Self {
        Self { catalog, datacenter: &api.options.datacenter }
    }

    pub fn service(
        self,
        (name, id): (&'a AppName, &'a InstanceId),
        instance: &'a Instance,
    ) -> Option<Service<'a>> {
        let state = self.catalog.state_of(&InstanceKey::new(name.clone(), id.clone()));
        Service::of((name, id), instance, state, Indexes::of(self.catalog), self.datacenter)
    }

    pub fn services_of(
        self,
        name: &'a AppName,
        app: &'a AppEntry,
    ) -> impl Iterator<Item = Service<'a>> {
        app.instances.iter().filter_map(move |(id, instance)| self.service((name, id), instance))
    }
}

/// Encodes instances as a fragment of a JSON array. `array` joins such fragments into a body.
pub(super) fn list<'a, T: Serialize + From<Service<'a>>>(
    services: impl Iterator<Item = Service<'a>>,
) -> Bytes {
    let mut list = Vec::new();
    services.for_each(|service| push_item(&mut list, &T::from(service)));
    list.into()
}

/// Encodes `"app":[tags]` with the Consul tags of all the app's instances. [`object`] joins these
/// fragments. Returns no bytes for an app without instances, since Consul omits those.
fn encode_tags(services: &mut dyn Iterator<Item = Service<'_>>) -> Bytes {
    let mut members = services.map(|service| service.member).peekable();
    let Some(name) = members.peek().map(|member| member.app) else { return Bytes::new() };
    let tags: BTreeSet<_> = members.flat_map(|m| m.instance.profile.tags()).collect();
    let mut list = Vec::new();
    push_item(&mut list, &name.as_str());
    list.push(b':');
    let _ = serde_json::to_writer(&mut list, &tags);
    list.into()
}

/// A request's [`Query`], and the compression that it accepts.
pub(crate) struct ConsulQuery {
    params: Query,
    compression: Compression,
}

impl FromRequestParts<Arc<ApiState>> for ConsulQuery {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        state: &Arc<ApiState>,
    ) -> Result<Self, ApiError> {
        let Ok(compression) = Compression::from_request_parts(parts, state).await;
        let invalid = |(name, why)| Invalid::new(name, why);
        let params = Query::parse(form_pairs(counted_query(parts)?.as_bytes())).map_err(invalid)?;
        check_datacenter(params.datacenter.as_deref(), &state.options.datacenter)
            .map_err(invalid)?;
        Ok(Self { params, compression })
    }
}

impl ConsulQuery {
    async fn read(&self, api: &Api, subject: Subject<'_>) -> Result<Arc<Version>, ApiError> {
        match (self.params.is_consistent, self.params.is_stale) {
            (true, _) => api.read(subject, LINEARIZABLE_READ).await,
            (false, true) => api.read(subject, STALE_READ).await,
            (false, false) => api.read_even_without_leader(subject).await,
        }
    }

    /// Returns what a blocking query waits for. Returns `None` if the query does not block, or if
    /// its index is one of another cluster: the client then needs this cluster's list at once.
    async fn poll(&self, api: &Api, subject: Subject<'_>) -> Result<Option<Poll>, ApiError> {
        if self.params.index == 0 {
            return Ok(None);
        }
        let reached = |version: &Version| {
            let revision = Indexes::of(&version.catalog).revision(self.params.index);
            revision.filter(|revision| *revision <= version.revision())
        };
        let revision = match reached(&api.registry.newest()) {
            Some(revision) => Some(revision),
            // The index may come from a node that is ahead of this one.
            None => reached(&*api.read_even_without_leader(subject).await?),
        };
        let reading = if self.params.is_stale { STALE_READ } else { LINEARIZABLE_READ };
        Ok(revision.map(|revision| Poll::new(revision, self.params.wait, reading.consistency)))
    }
}

/// Returns a list with the `X-Consul-Index` of the revision `changed`.
fn indexed(version: &Version, changed: Revision, body: Body) -> ApiResponse {
    ApiResponse::json_body(body).header(INDEX, Indexes::of(&version.catalog).index(changed).into())
}

/// Adds the headers that tell how old a list may be. Without a leader, the last contact is taken to
/// be the last change that this node has.
fn dated(api: &Api, response: ApiResponse) -> ApiResponse {
    let has_leader = api.registry.leader().is_some();
    let known_leader = HeaderValue::from_static(if has_leader { "true" } else { "false" });
    let age_ms = || wall_ms().saturating_sub(api.registry.newest().catalog.clock().wall_ms).max(1);
    let last_contact_ms = if has_leader { 0 } else { age_ms() };
    response.header(KNOWN_LEADER, known_leader).header(LAST_CONTACT, last_contact_ms.into())
}

/// Returns the apps that make up the service `name` for this caller: those with this name in any
/// case that it may read. The usual spellings are included even if no such app exists yet.
fn apps_of_service(api: &Api, name: &AppName) -> BTreeSet<AppName> {
    let mut names = api.registry.newest().catalog.case_variants(name);
    names.retain(|name| api.registry.authorize(Subject::from(name)).is_ok());
    names
}

/// Returns the revision of the last change to the instances of some apps; `None` if none exists.
fn last_change(catalog: &Catalog, names: &BTreeSet<AppName>) -> Option<Revision> {
    names.iter().filter_map(|name| Some(catalog.app(name)?.record.members_changed)).max()
}

/// Returns whether an event changes a list of instances. A registration that repeats what is known
/// does not.
fn changes_instances(event: &Event) -> bool {
    match event {
        Event::InstancePut { now, before: Some(before), .. } => {
            now.state != before.state || now.instance.profile != before.instance.profile
        }
        Event::AppPut { .. } => false,
        _ => true,
    }
}

/// Answers with a list of a service's instances. The `X-Consul-Index` is that of the last change to
/// these instances, so changes to other apps do not wake a blocking query.
async fn of_service(api: Api, name: AppName, query: ConsulQuery, form: Form) -> HandlerResult {
    api.registry.budget.take_turn().await;
    let names = apps_of_service(&api, &name);
    let readable = names.first().unwrap_or(&name).clone();
    api.registry.authorize(Subject::from(&readable))?;
    let mut subscription = None;
    if let Some(mut poll) = query.poll(&api, Subject::from(&readable)).await? {
        let known = |version: &Version, index| {
            last_change(&version.catalog, &names).filter(|changed| *changed <= index)
        };
        let kinds = [Kind::App, Kind::Instance].into_iter().collect();
        let interest = EventFilter { apps: Some(names.clone()), kinds, ..EventFilter::default() };
        subscription = poll.subscribe(&api, PROTOCOL, &interest, None);
        api.await_change(poll, interest, changes_instances, known).await?;
    }
    let version = query.read(&api, Subject::from(&readable)).await?;
    let names = apps_of_service(&api, &name);
    let selection = query.params.selection.of(form);
    let count = names.iter().map(|name| instance_count(&version.catalog, name)).sum();
    let text = format!("consul {form:?} {names:?} {selection:?}");
    let response = move |api: Api, version: Arc<Version>| async move {
        let lists = encode_service(&api, &version.catalog, &names, &selection, form).await;
        // The state does not record when an app was deleted, so for a missing app, the index is
        // that of the newest revision.
        let changed = last_change(&version.catalog, &names).unwrap_or(version.revision());
        Ok(indexed(&version, changed, array(lists)))
    };
    let question = Question::about(count, text, query.compression);
    let revision = version.revision();
    let response = api.shared_response(question, version, response).await?;
    subscription.into_iter().for_each(|it| it.responded(revision));
    Ok(dated(&api, response))
}

async fn encode_service(
    api: &Api,
    catalog: &Catalog,
    names: &BTreeSet<AppName>,
    selection: &Selection,
    form: Form,
) -> Vec<Bytes> {
    let found = names.iter().filter_map(|name| catalog.app_entry(name));
    let found: Vec<_> = found.filter(|(_, app)| !app.instances.is_empty()).collect();
    let is_whole = found.len() == 1;
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut lists = Vec::new();
    for (name, app) in found {
        if form == Form::Health && is_whole && *selection == Selection::default() {
            lists.push(ConsulLists::of(api).services.encoded(catalog, name, app));
            continue;
        }
        let mut list = Vec::new();
        for service in Cluster::new(api, catalog).services_of(name, app) {
            // No cache has this list, so a client can ask for it again and again.
            let _ = timer.maybe_yield().await;
            if selection.matches(&service.member, is_whole) {
                form.push(&mut list, service);
            }
        }
        lists.push(list.into());
    }
    lists
}

/// Lists the instances of an app with their checks, in the format of Consul.
///
/// An app that does not exist has no instances.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/health/service/{app}",
    operation_id = "consulHealthService",
    tag = "consul",
    params(App, ConsulPoll, WhichServices, Passing),
    responses(
        (status = 200, description = "The instances.", body = Vec<ServiceEntry>),
        Rejected::<{ READ }>,
    ),
))]
async fn health_service(api: Api, App(name): App, query: ConsulQuery) -> HandlerResult {
    of_service(api, name, query, Form::Health).await
}

/// Lists the instances of an app without their checks, in the format of Consul.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/catalog/service/{app}",
    operation_id = "consulCatalogService",
    tag = "consul",
    params(App, ConsulPoll, WhichServices),
    responses(
        (status = 200, description = "The instances.", body = Vec<CatalogEntry>),
        Rejected::<{ READ }>,
    ),
))]
async fn catalog_service(api: Api, App(name): App, query: ConsulQuery) -> HandlerResult {
    of_service(api, name, query, Form::Catalog).await
}

/// Lists the checks of an app's instances, in the format of Consul.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/health/checks/{app}",
    operation_id = "consulServiceChecks",
    tag = "consul",
    params(App, ConsulPoll),
    responses(
        (status = 200, description = "The checks.", body = Vec<CheckEntry>),
        Rejected::<{ READ }>,
    ),
))]
async fn checks_of_service(api: Api, App(name): App, query: ConsulQuery) -> HandlerResult {
    of_service(api, name, query, Form::Checks).await
}

/// The lists that cover all apps.
#[derive(Debug)]
enum Whole {
    Services,
    Nodes,
    AllChecks,
    /// The checks with this status.
    Checks(String),
    Members,
    /// The services, or the checks, of one node.
    Node(HostName),
    NodeChecks(HostName),
}

impl Whole {
    /// Returns whether an event ends a blocking query.
    fn is_changed_by(&self, event: &Event) -> bool {
        match self {
            Self::Services => changes_tags(event),
            Self::Node(name) | Self::NodeChecks(name) => {
                may_be_on(event, name) && changes_instances(event)
            }
            Self::Nodes | Self::AllChecks | Self::Checks(_) | Self::Members => {
                changes_instances(event)
            }
        }
    }
}

/// Answers a query over all apps.
async fn of_all(api: Api, query: ConsulQuery, whole: Whole) -> HandlerResult {
    let readable = api.registry.readable()?;
    let apps = Apps::Readable(readable.clone());
    let mut subscription = None;
    if let Some(mut poll) = query.poll(&api, apps.subject()).await? {
        let earliest = Instant::now() + PAUSE;
        let kinds = [Kind::App, Kind::Instance].into_iter().collect();
        let interest = EventFilter { kinds, readable, ..EventFilter::default() };
        // The other lists do not say which instances may be called.
        if matches!(whole, Whole::AllChecks | Whole::Checks(_)) {
            subscription = poll.subscribe(&api, PROTOCOL, &interest, None);
        }
        api.await_change(poll, interest, |event| whole.is_changed_by(event), |_, _| None).await?;
        sleep_until(earliest).await;
    }
    let version = query.read(&api, apps.subject()).await?;
    let question = Question::long(format!("consul {whole:?} {apps:?}"), query.compression);
    let response = move |api: Api, version: Arc<Version>| async move {
        let cache = ConsulLists::of(&api);
        let catalog = &version.catalog;
        let cluster = Cluster::new(&api, catalog);
        let body = match whole {
            Whole::Services => object(cached_lists(&cache.tags, catalog, &apps).await),
            Whole::AllChecks => array(cached_lists(&cache.checks, catalog, &apps).await),
            Whole::Checks(wanted) => array(encode_checks(cluster, &apps, &wanted).await),
            Whole::Nodes => array(encode_nodes(cluster, &apps).await),
            Whole::Members => array(vec![encode_members(cluster, &apps).await]),
            Whole::Node(name) => Node::find(cluster, &apps, &name).await.encode().into(),
            Whole::NodeChecks(name) => {
                array(vec![Node::find(cluster, &apps, &name).await.encode_checks()])
            }
        };
        Ok(indexed(&version, version.revision(), body))
    };
    let revision = version.revision();
    let response = api.shared_response(question, version, response).await?;
    subscription.into_iter().for_each(|it| it.responded(revision));
    Ok(dated(&api, response))
}

async fn encode_checks(cluster: Cluster<'_>, apps: &Apps, wanted: &str) -> Vec<Bytes> {
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut lists = Vec::new();
    for (name, app) in apps.of(cluster.catalog) {
        let _ = timer.maybe_yield().await;
        let found = cluster.services_of(name, app).filter(|one| status(&one.member) == wanted);
        lists.push(list::<CheckEntry<'_>>(found));
    }
    lists
}

/// Lists the apps with the tags of all their instances, in the format of Consul.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/catalog/services",
    operation_id = "consulServices",
    tag = "consul",
    params(ConsulPoll),
    responses(
        (status = 200, description = "The apps.", body = BTreeMap<String, Vec<String>>),
        Rejected::<{ READ }>,
    ),
))]
async fn services(api: Api, query: ConsulQuery) -> HandlerResult {
    of_all(api, query, Whole::Services).await
}

/// Returns whether an event may change the list of apps with their tags. This is the case if an
/// instance appears or disappears, or if its tags or its address change.
fn changes_tags(event: &Event) -> bool {
    match event {
        Event::InstancePut { now, before: Some(before), .. } => {
            let [now, before] = [now, before].map(|seen| {
                let profile = &seen.instance.profile;
                (profile.tags(), profile.ip(), profile.port(), profile.hostname())
            });
            now != before
        }
        Event::InstancePut { .. } | Event::InstanceDeleted { .. } => true,
        _ => false,
    }
}

/// Lists the checks with a status, or all checks, in the format of Consul.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/health/state/{state}",
    operation_id = "consulChecks",
    tag = "consul",
    params(CheckStatus, ConsulPoll),
    responses(
        (status = 200, description = "The checks.", body = Vec<CheckEntry>),
        Rejected::<{ READ }>,
    ),
))]
async fn checks(api: Api, uri: Uri, query: ConsulQuery) -> HandlerResult {
    let whole = match uri.path().rsplit('/').next().unwrap_or_default() {
        "any" => Whole::AllChecks,
        status => Whole::Checks(status.to_lowercase()),
    };
    of_all(api, query, whole).await
}

/// Lists the hosts, and the ids of instances without one, as nodes, in the format of Consul.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/catalog/nodes",
    operation_id = "consulNodes",
    tag = "consul",
    params(ConsulPoll),
    responses(
        (status = 200, description = "The nodes.", body = Vec<NodeEntry>),
        Rejected::<{ READ }>,
    ),
))]
async fn nodes(api: Api, query: ConsulQuery) -> HandlerResult {
    of_all(api, query, Whole::Nodes).await
}

/// Reads a node, named in any case, with its services, in the format of Consul.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/catalog/node/{host}",
    operation_id = "consulNode",
    tag = "consul",
    params(Host, ConsulPoll),
    responses(
        (status = 200, description = "The node; null if it is unknown.", body = Option<NodeServices>),
        Rejected::<{ READ }>,
    ),
))]
async fn node(api: Api, Host(name): Host, query: ConsulQuery) -> HandlerResult {
    of_all(api, query, Whole::Node(name)).await
}

/// Lists the checks of a node and of its services, in the format of Consul.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/health/node/{host}",
    operation_id = "consulNodeChecks",
    tag = "consul",
    params(Host, ConsulPoll),
    responses(
        (status = 200, description = "The checks.", body = Vec<CheckEntry>),
        Rejected::<{ READ }>,
    ),
))]
async fn checks_of_node(api: Api, Host(name): Host, query: ConsulQuery) -> HandlerResult {
    of_all(api, query, Whole::NodeChecks(name)).await
}

/// Lists the hosts as the members of Consul's cluster.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/agent/members",
    operation_id = "consulMembers",
    tag = "consul",
    params(ConsulPoll),
    responses(
        (status = 200, description = "The members.", body = Vec<MemberEntry>),
        Rejected::<{ READ }>,
    ),
))]
async fn members(api: Api, query: ConsulQuery) -> HandlerResult {
    of_all(api, query, Whole::Members).await
}

/// Describes the Consul agent. Clients read the name of their datacentre from it.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/agent/self",
    operation_id = "consulAgent",
    tag = "consul",
    responses(
        (status = 200, description = "The agent.", body = AgentSelf),
        Rejected::<{ UNAUTHENTICATED | FORBIDDEN | NOT_READY | OVERLOADED }>,
    ),
))]
async fn agent(api: Api) -> ApiResponse {
    ApiResponse::json(&AgentSelf::new("", "", &api.options.datacenter))
}

/// Lists the datacentres. There is only that of the cluster.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/catalog/datacenters",
    operation_id = "consulDatacenters",
    tag = "consul",
    responses(
        (status = 200, description = "The datacentres.", body = Vec<String>),
        Rejected::<{ UNAUTHENTICATED | FORBIDDEN | NOT_READY | OVERLOADED }>,
    ),
))]
async fn datacenters(api: Api) -> ApiResponse {
    ApiResponse::json(&[&api.options.datacenter])
}

/// Returns the address at which other nodes reach the leader; empty if there is no leader.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/status/leader",
    operation_id = "consulLeader",
    tag = "consul",
    responses(
        (status = 200, description = "The address.", body = String, content_type = "application/json"),
        Rejected::<{ UNAUTHENTICATED | FORBIDDEN | INVALID | NOT_READY | OVERLOADED }>,
    ),
))]
async fn leader(api: Api, _: ConsulQuery) -> ApiResponse {
    let status = api.registry.cluster().await;
    let leader = status.nodes.iter().find(|node| Some(node.id) == status.leader);
    ApiResponse::json(&leader.map_or("", |node| &node.peer))
}

/// Lists the addresses at which the voters reach each other.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/status/peers",
    operation_id = "consulPeers",
    tag = "consul",
    responses(
        (status = 200, description = "The addresses.", body = Vec<String>),
        Rejected::<{ UNAUTHENTICATED | FORBIDDEN | INVALID | NOT_READY | OVERLOADED }>,
    ),
))]
async fn peers(api: Api, _: ConsulQuery) -> ApiResponse {
    let status = api.registry.cluster().await;
    let voters = status.nodes.iter().filter(|node| node.votes);
    ApiResponse::json(&voters.map(|node| &node.peer).collect::<Vec<_>>())
}

/// Returns the token that a client sends in Consul's own header, unless it has the usual one, too.
fn token(headers: &HeaderMap) -> Option<String> {
    let header = headers.get(TOKEN).filter(|_| !headers.contains_key(AUTHORIZATION))?;
    Some(header.to_str().unwrap_or_default().to_owned())
}

/// Returns whether a path is one of Consul's.
fn is_consul_path(path: &str) -> bool {
    let first = path.strip_prefix("/v1/").and_then(|rest| rest.split('/').next());
    first.is_some_and(|first| CONSUL_ONLY.contains(&first))
}

/// Rejects a Consul path that Roster does not serve. The status is 500 because Consul clients log
/// the response body only for that status, and some of them retry a 404 in a tight loop.
async fn rejection(_: Api, uri: Uri) -> Response {
    let text = format!(
        "This is Roster, not Consul, and has no {}. It answers reads of Consul's catalogue and \
         health checks, and `roster agent` takes registrations: see \
         /usr/share/doc/roster/docs/guides/from-consul.md.\n",
        uri.path()
    );
    (StatusCode::INTERNAL_SERVER_ERROR, ApiResponse::text(text)).into_response()
}
