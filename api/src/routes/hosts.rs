//! Handlers for `/v1/hosts`. A host can run instances of any app, so most of these routes require a
//! wildcard grant such as `read *`.

use std::time::Duration;

use roster_registry::access::{Level, Missing};
use roster_registry::catalog::ExternalHost;
use roster_registry::command::{
    DrainHost, ForgetHost, Put, RegisterHost, ResumeHost, TransferHost,
};
use roster_registry::names::{HostName, Revision};
use roster_wire::host::{
    ExternalHostBody, ExternalServices, HostChanged, HostDrainBody, HostLine, HostOwnerBody,
    HostView,
};
use roster_wire::instance::InstanceView;
use roster_wire::list::HostList;
use roster_wire::query::{
    DrainWaitParams, DryRunParams, ForceParams, PageParams, ReadParams, ResumeWaitParams,
};

use crate::convert::instance::payload_within;
use crate::convert::scalar::{reason, short_text};
use crate::convert::session::host_checks;
use crate::error::Invalid;
use crate::http::access::Subject;
use crate::http::extract::{Content, Host, Unconditional};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::background::YieldTimer;
use crate::reads::drain::Drain;
use crate::reads::lists::{ListId, Paging};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use crate::openapi::rejections::{
    BODY, DISRUPTION, HOST_HAS_AGENT, LIST, NEEDS_UPGRADE, NO_HEARTBEAT, OVERRIDE_CHANGED, READ,
    Rejected, UNKNOWN_HOST, UNKNOWN_TOKEN, WRITE,
};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/hosts" => list;
        GET "/v1/hosts/{host}" => read;
        PUT "/v1/hosts/{host}" => register;
        DELETE "/v1/hosts/{host}" => forget;
        GET "/v1/hosts/{host}/external-services" => external_services;
        PUT "/v1/hosts/{host}/drain" => drain [has_reserve];
        DELETE "/v1/hosts/{host}/drain" => resume [has_reserve];
        PUT "/v1/hosts/{host}/owner" => transfer;
    }
}

/// Lists the hosts that have an agent or are drained, in the order of their names.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/hosts",
    operation_id = "listHosts",
    tag = "hosts",
    params(ReadParams, PageParams),
    responses(
        (status = 200, description = "A page of hosts.", body = HostList),
        Rejected::<{ LIST }>,
    ),
))]
async fn list(
    api: Api,
    Query((reading, paging)): Query<(ReadParams, PageParams)>,
) -> HandlerResult {
    let page = api.page(ListId::new("hosts", None), reading, Paging::new(paging)?).await?;
    if !page.listed.readable.is_all() {
        return Err(api.registry.forbidden(&Missing::ForAll(Level::Read)));
    }
    let after = page.after.as_deref().map(HostName::new).transpose();
    let after = after.map_err(|_| Invalid::new("cursor", "is not a cursor returned by Roster"))?;
    let response = async move {
        let names = page.catalog().hosts_after(after.as_ref());
        let (names, next_cursor) = page.take(names, |name| name.as_str());
        let mut timer = YieldTimer::within(Duration::MAX);
        let mut hosts = Vec::new();
        for name in names {
            // `maybe_yield` cannot fail here, since this timer has no timeout.
            drop(timer.maybe_yield().await);
            hosts.push(HostLine::new(page.catalog(), name));
        }
        page.respond(HostList::new, hosts, next_cursor)
    };
    api.run_in_background(response).await
}

/// Reads a host with its agents and instances.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/hosts/{host}",
    operation_id = "readHost",
    tag = "hosts",
    params(Host, ReadParams),
    responses(
        (status = 200, description = "The host.", body = HostView),
        Rejected::<{ READ | UNKNOWN_HOST }>,
    ),
))]
async fn read(api: Api, Host(host): Host, Query(reading): Query<ReadParams>) -> HandlerResult {
    let version = api.read(Subject::Everything, reading).await?;
    let host = version.catalog.stored_host_name(&host);
    version.catalog.known_host(&host)?;
    let response = async move { ApiResponse::json(&HostView::new(&version.catalog, &host)) };
    api.run_in_background(response).await
}

/// Registers a host that runs no agent, or replaces its details.
///
/// The caller's token becomes the host's owner. The host stays until it is forgotten, or until an
/// agent of that token starts on it.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/hosts/{host}",
    operation_id = "registerHost",
    tag = "hosts",
    params(Host),
    request_body = ExternalHostBody,
    responses(
        (status = 200, description = "The host's details were replaced.", body = HostChanged),
        (status = 201, description = "The host was registered.", body = HostChanged),
        Rejected::<{ WRITE | BODY | NEEDS_UPGRADE | HOST_HAS_AGENT }>,
    ),
))]
async fn register(
    api: Api,
    Host(host): Host,
    _: Unconditional,
    _: Query<()>,
    content: Content,
) -> HandlerResult {
    let body: ExternalHostBody = content.json()?;
    let payload = payload_within(body.payload.0)?.into();
    let external = ExternalHost { payload, checks: host_checks(body.checks)? };
    let address = short_text("address", body.address)?;
    let command = RegisterHost { host: host.clone(), address, external };
    let (revision, Put { created }) = api.propose(command).await?;
    Ok(ApiResponse::json(&changed(&host, revision)).created(created).at(revision))
}

/// Forgets a host that was registered without an agent, or whose agent has failed.
///
/// The caller must own the host, or have the grant `operate *`. The host's external services and its
/// drain stay, and its name stays reserved for its owner for up to 3 days.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/hosts/{host}",
    operation_id = "forgetHost",
    tag = "hosts",
    params(Host),
    responses(
        (status = 200, description = "The host was forgotten.", body = HostChanged),
        Rejected::<{ WRITE | NEEDS_UPGRADE | UNKNOWN_HOST | HOST_HAS_AGENT }>,
    ),
))]
async fn forget(api: Api, Host(host): Host, _: Unconditional, _: Query<()>) -> HandlerResult {
    let by_operator =
        api.registry.check_grants(|it| Ok(it.require_for_all(Level::Operate).is_ok()))?;
    let (revision, ()) = api.propose(ForgetHost { host: host.clone(), by_operator }).await?;
    Ok(ApiResponse::json(&changed(&host, revision)).at(revision))
}

/// Lists the external services of a host, whose name may be in any case. The list is empty for an
/// unknown host.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/hosts/{host}/external-services",
    operation_id = "listExternalServices",
    tag = "hosts",
    params(Host, ReadParams),
    responses(
        (status = 200, description = "The services.", body = ExternalServices),
        Rejected::<{ READ }>,
    ),
))]
async fn external_services(
    api: Api,
    Host(host): Host,
    Query(reading): Query<ReadParams>,
) -> HandlerResult {
    let readable = api.registry.readable()?;
    let version = api.read(Subject::Node, reading).await?;
    let response = async move {
        let catalog = &version.catalog;
        let mut view = ExternalServices {
            host: ExternalHostBody::of(catalog, &host),
            owner: catalog.host_owner(&host).map(ToString::to_string),
            ..ExternalServices::default()
        };
        let mut timer = YieldTimer::within(Duration::MAX);
        for (id, session) in catalog.users_of_host(&host) {
            drop(timer.maybe_yield().await);
            let keys = catalog.instances_of_session(id);
            let mut keys = keys.filter(|key| readable.covers(key.app.as_str()));
            if session.host().is_some() {
                view.has_agent |= readable.is_all() || keys.next().is_some();
            } else if let Some(key) = keys.next()
                && let Some(instance) = catalog.instance(&key)
            {
                view.instances.push(InstanceView::new(catalog, &key.app, &key.id, instance));
            }
        }
        ApiResponse::json(&view)
    };
    api.run_in_background(response).await
}

/// Drains all instances on a host, including any that register there later, until the host is
/// resumed.
///
/// The drain persists when the host's agents stop, so it survives a reboot. It includes instances
/// without an agent that give the host's name or address. It is rejected if it would leave an app
/// with fewer healthy instances than its `min_available`, or with none. With `wait`, the response is
/// delayed until the drain is allowed, and every subscriber of the host's apps has received it.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/hosts/{host}/drain",
    operation_id = "drainHost",
    tag = "hosts",
    params(Host, DrainWaitParams, ForceParams, DryRunParams),
    request_body = Option<HostDrainBody>,
    responses(
        (status = 200, description = "The host is draining.", body = HostChanged),
        Rejected::<{ WRITE | BODY | UNKNOWN_HOST | DISRUPTION }>,
    ),
))]
async fn drain(
    api: Api,
    Host(host): Host,
    _: Unconditional,
    Query((waiting, ForceParams { force }, DryRunParams { dry_run })): Query<(
        DrainWaitParams,
        ForceParams,
        DryRunParams,
    )>,
    content: Content,
) -> HandlerResult {
    let reason = reason(content.json_or_default::<HostDrainBody>()?.reason.unwrap_or_default())?;
    let host = api.registry.newest().catalog.stored_host_name(&host);
    let command = DrainHost { host: host.clone(), reason, force };
    if dry_run {
        let (revision, preview) = api.preview(command).await?;
        let view = HostChanged { dry_run: Some(preview), ..changed(&host, revision) };
        return Ok(ApiResponse::json(&view));
    }
    let drain = Drain::from_params(&api, waiting)?;
    let revision = api.propose_when_allowed(command, drain.as_ref()).await?;
    let mut view = changed(&host, revision);
    if let Some(drain) = drain {
        let version = api.read(Subject::Everything, Drain::reading(revision)).await?;
        let instances = api.run_when_free(async move { version.catalog.instances_to_drain(&host) });
        let instances = Vec::from_iter(instances.await?);
        view.drain = Some(drain.wait(&api, &instances, revision).await);
    }
    Ok(ApiResponse::json(&view).at(revision))
}

/// Ends the drain of a host. Overrides of individual instances remain in effect.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/hosts/{host}/drain",
    operation_id = "resumeHost",
    tag = "hosts",
    params(Host, ResumeWaitParams),
    responses(
        (status = 200, description = "The host is not drained.", body = HostChanged),
        Rejected::<{ WRITE | UNKNOWN_HOST | NO_HEARTBEAT | OVERRIDE_CHANGED }>,
    ),
))]
async fn resume(
    api: Api,
    Host(host): Host,
    _: Unconditional,
    Query(ResumeWaitParams { wait }): Query<ResumeWaitParams>,
) -> HandlerResult {
    let host = api.registry.newest().catalog.stored_host_name(&host);
    if let Some(drain) = Drain::from_params(&api, DrainWaitParams { wait })? {
        api.wait_for_heartbeats(ResumeHost { host: host.clone() }, &drain).await?;
    }
    let (revision, ()) = api.propose(ResumeHost { host: host.clone() }).await?;
    Ok(ApiResponse::json(&changed(&host, revision)).at(revision))
}

/// Makes a token the owner of a host. Only the owner's agents determine the host's address.
///
/// The host need not exist yet. It has no address until an agent of the new owner runs there.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/hosts/{host}/owner",
    operation_id = "transferHost",
    tag = "hosts",
    params(Host),
    request_body = HostOwnerBody,
    responses(
        (status = 200, description = "The token owns the host.", body = HostChanged),
        Rejected::<{ WRITE | BODY | UNKNOWN_TOKEN | NEEDS_UPGRADE }>,
    ),
))]
async fn transfer(
    api: Api,
    Host(host): Host,
    _: Unconditional,
    _: Query<()>,
    content: Content,
) -> HandlerResult {
    let owner = content.json::<HostOwnerBody>()?.token;
    let (revision, ()) = api.propose(TransferHost { host: host.clone(), owner }).await?;
    Ok(ApiResponse::json(&changed(&host, revision)).at(revision))
}

fn changed(host: &HostName, revision: Revision) -> HostChanged {
    HostChanged { host: host.to_string(), revision, drain: None, dry_run: None }
}
