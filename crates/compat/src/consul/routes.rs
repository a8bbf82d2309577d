//! Read-only endpoints for Consul's catalogue and health checks, at the paths Consul clients
//! expect.
//!
//! A filter parameter is either honoured or rejected, because ignoring it would return instances
//! that the client wants to exclude. Every list response has an `X-Consul-Index` header greater
//! than 0, even if the request is not a blocking query, because several clients discard a response
//! without an index.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::{AUTHORIZATION, HeaderName};
use http::{HeaderMap, StatusCode, Uri};
use roster_api::http::access::Subject;
use roster_api::http::extract::{App, Host};
use roster_api::http::response::{ApiResponse, HandlerResult};
use roster_api::reads::background::YieldTimer;
use roster_api::reads::lists::ListCache;
use roster_api::reads::shared_responses::ListRequest;
use roster_api::route::{Routes, routes};
use roster_api::state::Api;
use roster_api::subscribers::Protocol;
use roster_registry::catalog::{App as AppEntry, Catalog, Instance};
use roster_registry::events::{Event, EventFilter, Kind};
use roster_registry::health::CheckStatus;
use roster_registry::names::{AppName, HostName, InstanceId, InstanceKey, Revision};
use roster_registry::version::Version;
use roster_wire::consul::{AgentSelf, Form, Indexes, SETTLES_IN, Selection, Service};
use tokio::time::{Instant, sleep_until};

use super::nodes::{Node, encode_host_checks, encode_members, encode_nodes, may_be_on};
use super::query::{ConsulQuery, indexed, with_staleness_headers};
use super::{keys, sessions, transactions};
use crate::discovery::{Apps, array, cached_lists, instance_count, object, push_item};

#[cfg(feature = "openapi")]
use {
    crate::consul::parameters::{ConsulPoll, Passing, WhichChecks, WhichServices},
    roster_api::openapi::rejections::{
        FORBIDDEN, INVALID, NOT_READY, OVERLOADED, READ, Rejected, UNAUTHENTICATED,
    },
    roster_wire::consul::{
        CatalogEntry, CheckEntry, MemberEntry, NodeEntry, NodeServices, ServiceEntry,
    },
};

/// The header in which Consul's clients send a token.
const TOKEN: HeaderName = HeaderName::from_static("x-consul-token");

/// The path segments that follow `/v1/` in Consul's API and identify a request as a Consul request.
/// Roster's own API uses none of them in that position.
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

/// Minimum time before a blocking query for all apps returns. The response can be tens of
/// megabytes, so this delay keeps clients from downloading it again after every change.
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
    let routes =
        Routes::from_iter([routes, keys::routes(), sessions::routes(), transactions::routes()]);
    routes.or_else(is_consul_path, rejection).reading_tokens(token)
}

/// Caches the encoded JSON for each app. There is one cache for each kind of Consul list response.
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
            services: cache(|services| list(services, Form::Health)),
            checks: cache(|services| list(services, Form::Checks)),
            tags: cache(encode_tags),
        })
    }
}

/// The state from which Consul responses are built.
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

/// Encodes instances as a fragment of a JSON array. Use the [`array()`] function to join the
/// fragments into a response body.
fn list<'a>(services: impl Iterator<Item = Service<'a>>, form: Form) -> Bytes {
    let selection = Selection::default().of(form);
    let mut list = Vec::new();
    for service in services.filter(|service| selection.matches(&service.member, true)) {
        form.push(&mut list, service);
    }
    list.into()
}

/// Encodes an app's entry in Consul's service list as `"app":[tags]`, where the tags are collected
/// from all of the app's instances. [`object`] joins these entries. Returns an empty buffer for an
/// app without instances, because Consul does not list such services.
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

/// Returns the apps that make up the Consul service `name`. Apps that the caller may not read are
/// omitted.
///
/// Consul service names are case-insensitive, so several apps can match. The result also includes
/// `name` as given, in upper case and in lower case, even if these apps do not exist yet.
fn apps_of_service(api: &Api, name: &AppName) -> BTreeSet<AppName> {
    let mut names = api.registry.newest().catalog.case_variants(name);
    names.retain(|name| api.registry.authorize(Subject::from(name)).is_ok());
    names
}

/// Returns the latest revision at which an instance changed in any of the given apps, or `None` if
/// none of the apps exists.
fn last_change(catalog: &Catalog, names: &BTreeSet<AppName>) -> Option<Revision> {
    names.iter().filter_map(|name| Some(catalog.app(name)?.record.members_changed)).max()
}

/// Returns whether an event changes a service's instance list. Registering an instance again with
/// identical data does not count as a change.
fn changes_instances(event: &Event) -> bool {
    match event {
        Event::InstancePut { now, before: Some(before), .. } => {
            now.state != before.state || now.instance.profile != before.instance.profile
        }
        Event::AppPut { .. } => false,
        _ => true,
    }
}

/// Responds with a list of a service's instances. The `X-Consul-Index` reflects the last change to
/// these instances, so changes to other apps do not wake a blocking query.
async fn of_service(api: Api, name: AppName, query: ConsulQuery, form: Form) -> HandlerResult {
    api.registry.budget.yield_to_others().await;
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
    let cache_key = format!("consul {form:?} {names:?} {selection:?}");
    let response = move |api: Api, version: Arc<Version>| async move {
        let lists = encode_service(&api, &version.catalog, &names, &selection, form).await;
        // The state does not record when an app was deleted, so use the newest revision as the
        // index if the app does not exist.
        let changed = last_change(&version.catalog, &names).unwrap_or(version.revision());
        Ok(indexed(&version, changed, array(lists)))
    };
    let shared_request = ListRequest::about(count, cache_key, query.compression);
    let revision = version.revision();
    let response = api.shared_response(shared_request, version, response).await?;
    subscription.into_iter().for_each(|it| it.finish_at(revision));
    Ok(with_staleness_headers(&api, response))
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
            // This list is not cached, so yield: a client can make the node encode it over and
            // over.
            let _ = timer.maybe_yield().await;
            if selection.matches(&service.member, is_whole) {
                form.push(&mut list, service);
            }
        }
        lists.push(list.into());
    }
    lists
}

/// Lists an app's instances with their health checks, in Consul's format.
///
/// Returns an empty list if the app does not exist.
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

/// Lists an app's instances without their health checks, in Consul's format.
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

/// Lists the health checks for an app's instances, in Consul's format.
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

/// The kinds of Consul list responses that are built from all apps, rather than from a single app.
#[derive(Debug)]
enum GlobalList {
    Services,
    Nodes,
    AllChecks,
    /// The health checks that have this status.
    Checks(String),
    Members,
    /// The services on one Consul node. For the node's health checks, see `NodeChecks`.
    Node(HostName),
    NodeChecks(HostName),
}

impl GlobalList {
    /// Returns whether `event` may change this list, and so should wake a blocking query.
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

/// Handles a Consul query that needs data from all apps. Examples are the queries that list all
/// services or all nodes.
async fn of_all(api: Api, query: ConsulQuery, global_list: GlobalList) -> HandlerResult {
    let readable = api.registry.readable()?;
    let apps = Apps::Readable(readable.clone());
    let mut subscription = None;
    if let Some(mut poll) = query.poll(&api, apps.subject()).await? {
        let earliest = Instant::now() + PAUSE;
        let kinds = [Kind::App, Kind::Instance].into_iter().collect();
        let interest = EventFilter { kinds, readable, ..EventFilter::default() };
        // Only the lists of checks show which instances may receive requests.
        if matches!(global_list, GlobalList::AllChecks | GlobalList::Checks(_)) {
            subscription = poll.subscribe(&api, PROTOCOL, &interest, None);
        }
        api.await_change(poll, interest, |event| global_list.is_changed_by(event), |_, _| None)
            .await?;
        sleep_until(earliest).await;
    }
    let version = query.read(&api, apps.subject()).await?;
    let shared_request =
        ListRequest::long(format!("consul {global_list:?} {apps:?}"), query.compression);
    let response = move |api: Api, version: Arc<Version>| async move {
        let cache = ConsulLists::of(&api);
        let catalog = &version.catalog;
        let cluster = Cluster::new(&api, catalog);
        let body = match global_list {
            GlobalList::Services => object(cached_lists(&cache.tags, catalog, &apps).await),
            GlobalList::AllChecks => {
                let mut lists = vec![encode_host_checks(catalog, &apps, |_| true).await];
                lists.extend(cached_lists(&cache.checks, catalog, &apps).await);
                array(lists)
            }
            GlobalList::Checks(wanted) => array(encode_checks(cluster, &apps, &wanted).await),
            GlobalList::Nodes => array(encode_nodes(cluster, &apps).await),
            GlobalList::Members => array(vec![encode_members(cluster, &apps).await]),
            GlobalList::Node(name) => Node::find(cluster, &apps, &name).await.encode().into(),
            GlobalList::NodeChecks(name) => {
                array(vec![Node::find(cluster, &apps, &name).await.encode_checks()])
            }
        };
        Ok(indexed(&version, version.revision(), body))
    };
    let revision = version.revision();
    let response = api.shared_response(shared_request, version, response).await?;
    subscription.into_iter().for_each(|it| it.finish_at(revision));
    Ok(with_staleness_headers(&api, response))
}

async fn encode_checks(cluster: Cluster<'_>, apps: &Apps, wanted: &str) -> Vec<Bytes> {
    let mut timer = YieldTimer::within(Duration::MAX);
    let is_wanted = |status: CheckStatus| status.as_str() == wanted;
    let mut lists = vec![encode_host_checks(cluster.catalog, apps, is_wanted).await];
    for (name, app) in apps.of(cluster.catalog) {
        let _ = timer.maybe_yield().await;
        let mut list = Vec::new();
        let checks = cluster.services_of(name, app).flat_map(Service::own_checks);
        checks.filter(|it| is_wanted(it.status)).for_each(|check| push_item(&mut list, &check));
        lists.push(list.into());
    }
    lists
}

/// Lists all apps, each with the tags that its instances use, in Consul's format.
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
    of_all(api, query, GlobalList::Services).await
}

/// Returns whether an event may change Consul's service list, which contains the apps and their
/// tags. This is true for events that add or remove an instance, or that change an instance's tags
/// or address.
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

/// Lists the health checks that have the given status, or all health checks, in Consul's format.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/health/state/{state}",
    operation_id = "consulChecks",
    tag = "consul",
    params(WhichChecks, ConsulPoll),
    responses(
        (status = 200, description = "The checks.", body = Vec<CheckEntry>),
        Rejected::<{ READ }>,
    ),
))]
async fn checks(api: Api, uri: Uri, query: ConsulQuery) -> HandlerResult {
    let global_list = match uri.path().rsplit('/').next().unwrap_or_default() {
        "any" => GlobalList::AllChecks,
        status => GlobalList::Checks(status.to_lowercase()),
    };
    of_all(api, query, global_list).await
}

/// Lists the Consul nodes. Each Roster host is listed as a node. An instance that does not belong
/// to a host is listed as a separate node, named after the instance id.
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
    of_all(api, query, GlobalList::Nodes).await
}

/// Returns a node and its services, in Consul's format. The node name is case-insensitive.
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
    of_all(api, query, GlobalList::Node(name)).await
}

/// Lists the health checks for a node and its services, in Consul's format.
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
    of_all(api, query, GlobalList::NodeChecks(name)).await
}

/// Lists Roster's hosts in the format that Consul uses for cluster members.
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
    of_all(api, query, GlobalList::Members).await
}

/// Describes the Consul agent. Clients read the name of their datacenter from it.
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

/// Lists the datacenters. The list contains only the cluster's own datacenter.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/catalog/datacenters",
    operation_id = "consulDatacenters",
    tag = "consul",
    responses(
        (status = 200, description = "The datacenters.", body = Vec<String>),
        Rejected::<{ UNAUTHENTICATED | FORBIDDEN | NOT_READY | OVERLOADED }>,
    ),
))]
async fn datacenters(api: Api) -> ApiResponse {
    ApiResponse::json(&[&api.options.datacenter])
}

/// Returns the leader's peer address, or an empty string if there is no leader.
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

/// Lists the peer addresses of the voters.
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

/// Returns the token in the `X-Consul-Token` header, unless the request also has an `Authorization`
/// header.
fn token(headers: &HeaderMap) -> Option<String> {
    let header = headers.get(TOKEN).filter(|_| !headers.contains_key(AUTHORIZATION))?;
    Some(header.to_str().unwrap_or_default().to_owned())
}

/// Returns whether a path belongs to Consul's API.
fn is_consul_path(path: &str) -> bool {
    let first = path.strip_prefix("/v1/").and_then(|rest| rest.split('/').next());
    first.is_some_and(|first| CONSUL_ONLY.contains(&first))
}

/// Rejects a request for a Consul endpoint that Roster does not implement. Responds with status 500
/// instead of 404, because Consul clients log the response body only for a 500, and some clients
/// retry a 404 in a tight loop.
async fn rejection(_: Api, uri: Uri) -> Response {
    let message = format!(
        "This is Roster, not Consul, and it does not serve {}. It supports keys, sessions, and reads \
         of Consul's catalogue and health checks, and `roster agent` accepts registrations: see \
         /usr/share/doc/roster/docs/guides/from-consul.md.\n",
        uri.path()
    );
    (StatusCode::INTERNAL_SERVER_ERROR, ApiResponse::text(message)).into_response()
}
