//! The `/v1/agent/…` routes that modify this host's services and checks. Ids may contain slashes,
//! which clients do not escape.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::routing::put;
use axum::{Extension, Router};
use bytes::Bytes;
use http::{StatusCode, Uri};
use roster_client::{CheckStatus, Error, Health, HealthStatus};
use roster_registry::access::{Grants, Level};
use roster_util::weak_map::WeakMap;
use roster_wire::consul::AGENT_CHECK;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::rejection::{Rejection, bad_request, forbidden, unknown};
use super::request::{detached, parameter};
use crate::checks::{Check, short};
use crate::connections::ClientAddr;
use crate::consul_schema::{self, Fields};
use crate::error::ValidationError;
use crate::host::{Host, Limits, Origin};
use crate::registrar::Registrar;
use crate::service::{HOST_CHECKS_MAX, Service};
use crate::tasks::Tasks;

/// Shared state for the HTTP handlers that modify services.
struct Writes {
    registrar: Arc<Registrar>,
    /// One lock per service id. It ensures that rolling back a rejected registration cannot
    /// overwrite a concurrent change to the same service.
    locks: WeakMap<String, Mutex<()>>,
    tasks: Tasks,
}

impl Writes {
    async fn lock(&self, id: &str) -> OwnedMutexGuard<()> {
        self.locks.get_or_insert_with(id.into(), Mutex::default).lock_owned().await
    }
}

pub(super) fn router(registrar: Arc<Registrar>, tasks: Tasks) -> Router {
    Router::new()
        .route("/v1/agent/service/register", put(register))
        .route("/v1/agent/service/deregister/{*id}", put(deregister))
        .route("/v1/agent/service/maintenance/{*id}", put(maintenance))
        .route("/v1/agent/check/register", put(register_check))
        .route("/v1/agent/check/deregister/{*id}", put(deregister_check))
        .with_state(Arc::new(Writes { registrar, locks: WeakMap::default(), tasks }))
}

/// Returns the routes through which services report the status of their TTL checks.
pub(super) fn reports(registrar: Arc<Registrar>) -> Router {
    let report = |status| {
        put(
            move |State(registrar): State<Arc<Registrar>>, Path(id): Path<String>, uri: Uri| async move {
                report(&registrar, &id, status, &parameter(&uri, "note").unwrap_or_default()).await
            },
        )
    };
    Router::new()
        .route("/v1/agent/check/update/{*id}", put(update))
        .route("/v1/agent/check/pass/{*id}", report(CheckStatus::Passing))
        .route("/v1/agent/check/warn/{*id}", report(CheckStatus::Warning))
        .route("/v1/agent/check/fail/{*id}", report(CheckStatus::Critical))
        .with_state(registrar)
}

/// Returns a copy of the service `id`, if it exists. In the copy, every check has an explicit id.
/// Fails if the service is defined in a file, because clients may not change such services.
fn changeable(host: &Host, id: &str) -> Result<Option<Service>, Rejection> {
    let Some(entry) = host.services.get(id) else { return Ok(None) };
    if entry.origin == Origin::File {
        let why = format!(
            "the service {id:?} is defined in one of the agent's service files; edit that file, \
             or use a different id\n"
        );
        return Err((StatusCode::FORBIDDEN, why));
    }
    Ok(Some(with_check_ids(entry.service.clone())))
}

/// Gives every check an explicit id. Default ids depend on the number of checks, so they would
/// change when one is added or removed.
fn with_check_ids(service: Service) -> Service {
    let checks = service.named_checks().map(|(id, check)| Check { id: Some(id), ..check.clone() });
    Service { checks: checks.collect(), ..service }
}

fn put_service(host: &mut Host, service: Service) -> Result<(), Rejection> {
    service.validate().map_err(bad_request)?;
    for (id, _) in service.named_checks() {
        if host.host_checks.contains_key(&id) {
            return Err(bad_request(format!("the check {id:?} belongs to the host")));
        }
        if let Some(owner) =
            host.owner_of(&id).map(|it| it.service.id()).filter(|it| *it != service.id())
        {
            return Err(bad_request(format!("the check {id:?} belongs to the service {owner:?}")));
        }
    }
    let Limits { per, services, checks, .. } = host.limits;
    let others = || host.services.values().filter(|it| it.service.id() != service.id());
    let other_checks: usize = others().map(|it| it.monitors.len()).sum();
    for (what, count, limit) in [
        ("services", others().count() + 1, services),
        ("checks", other_checks + service.checks.len(), checks),
    ] {
        if count > limit {
            let why = format!(
                "this agent accepts at most {limit} {what} per {per}; deregister some first\n"
            );
            return Err((StatusCode::TOO_MANY_REQUESTS, why));
        }
    }
    host.put(Origin::Port, service);
    Ok(())
}

/// Restarts the TTL of a service's check. As in Consul, registering a check again counts as a report.
fn renew(host: &Host, service: &str, check: &str) {
    host.services.get(service).and_then(|it| it.monitors.get(check)).inspect(|it| it.renew());
}

fn put_host_check(host: &mut Host, id: &str, check: &Check) -> Result<(), Rejection> {
    if let Some(owner) = host.owner_of(id).map(|it| it.service.id()) {
        return Err(bad_request(format!("the check {id:?} belongs to the service {owner:?}")));
    }
    require_changeable_host_check(host, id)?;
    if !host.host_checks.contains_key(id) && host.host_checks.len() >= HOST_CHECKS_MAX {
        let why =
            format!("a host may have at most {HOST_CHECKS_MAX} checks; deregister some first\n");
        return Err((StatusCode::TOO_MANY_REQUESTS, why));
    }
    host.put_host_check(Origin::Port, check);
    host.host_checks[id].monitor.renew();
    Ok(())
}

fn require_changeable_host_check(host: &Host, id: &str) -> Result<(), Rejection> {
    if [AGENT_CHECK, "_node_maintenance"].contains(&id) {
        return Err(bad_request(format!("the check id {id:?} is reserved; use another one")));
    }
    if host.host_checks.get(id).is_some_and(|check| check.origin == Origin::File) {
        return Err(forbidden(format!(
            "the check {id:?} is defined in one of the agent's service files; edit that file, or use \
             a different id"
        )));
    }
    Ok(())
}

/// Persists a change and waits briefly for the cluster to receive it, so that the client's next
/// read sees it.
async fn settle(registrar: &Registrar, id: &str) -> Option<Error> {
    let ((), rejection) = tokio::join!(registrar.save(), registrar.flush(id));
    rejection
}

async fn register(
    State(writes): State<Arc<Writes>>,
    Extension(client): Extension<ClientAddr>,
    grants: Option<Extension<Grants>>,
    uri: Uri,
    body: Bytes,
) -> Result<(), Rejection> {
    let service = Fields::parse(&body).and_then(consul_schema::service).map_err(|error| {
        // Do not log the message: it may quote values from the body, which can be secrets.
        tracing::debug!(
            client = %client.0,
            field = error.field.as_deref().map(short),
            "rejected an invalid registration from a Consul client"
        );
        bad_request(error)
    })?;
    try_register(&writes, client, grants, uri, service).await.inspect_err(|(status, error)| {
        tracing::debug!(
            client = %client.0,
            status = status.as_u16(),
            error = short(error),
            "rejected a registration from a Consul client"
        );
    })
}

async fn try_register(
    writes: &Writes,
    client: ClientAddr,
    grants: Option<Extension<Grants>>,
    uri: Uri,
    service: Service,
) -> Result<(), Rejection> {
    let mut service = with_check_ids(service);
    service.checks.iter_mut().for_each(|check| check.avoids_loopback = !client.0.is_loopback());
    let id = service.id().to_owned();
    let replaces_checks =
        parameter(&uri, "replace-existing-checks").is_some_and(|it| it != "false");
    // Check the grant here, or the service's checks would run before the cluster rejects it.
    if let Some(Extension(grants)) = grants {
        let rejected = |why| forbidden(format!("the token may not register the service: {why}"));
        grants.require(Level::Join, &service.name).map_err(rejected)?;
    }
    let guard = writes.lock(&id).await;
    let before = writes.registrar.host.change(|host| {
        let before = changeable(host, &id)?;
        // As in Consul, a check stays unless the new registration has one with its id.
        let old = before.iter().flat_map(|before| &before.checks).filter(|_| !replaces_checks);
        let retained: Vec<_> =
            old.filter(|old| service.checks.iter().all(|new| new.id != old.id)).cloned().collect();
        let registered = Vec::from_iter(service.checks.iter().filter_map(|check| check.id.clone()));
        service.checks.extend(retained);
        put_service(host, service)?;
        registered.iter().for_each(|check| renew(host, &id, check));
        Ok::<_, Rejection>(before)
    })?;
    let registrar = writes.registrar.clone();
    detached(&writes.tasks, async move {
        let _guard = guard;
        keep_or_undo(&registrar, &id, before).await
    })
    .await
}

/// Persists a registration. If the cluster rejects it, rolls back to the previous definition,
/// `before`.
async fn keep_or_undo(
    registrar: &Registrar,
    id: &str,
    before: Option<Service>,
) -> Result<(), Rejection> {
    let rejection = settle(registrar, id).await.filter(|why| !registrar.is_outage(why));
    let Some(Error::Rejected(problem)) = rejection else { return Ok(()) };
    registrar.host.change(|host| match before {
        Some(before) => host.put(Origin::Port, before),
        None => host.remove(id),
    });
    settle(registrar, id).await;
    Err((StatusCode::FORBIDDEN, format!("the cluster rejected the service: {}\n", problem.detail)))
}

async fn deregister(
    State(writes): State<Arc<Writes>>,
    Path(id): Path<String>,
) -> Result<(), Rejection> {
    let _guard = writes.lock(&id).await;
    writes.registrar.host.change(|host| changeable(host, &id).map(|_| host.remove(&id)))?;
    settle(&writes.registrar, &id).await;
    Ok(())
}

async fn maintenance(
    State(writes): State<Arc<Writes>>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<(), Rejection> {
    let reason = parameter(&uri, "reason").unwrap_or_default();
    let health = match parameter(&uri, "enable").unwrap_or_default().to_lowercase().as_str() {
        "true" | "t" | "1" => Some(Health::new(HealthStatus::Maintenance, reason)),
        "false" | "f" | "0" => None,
        _ => return Err(bad_request("enable must be true or false")),
    };
    if !writes.registrar.host.change(|host| host.force(&id, health)) {
        return Err(unknown("service", &id));
    }
    settle(&writes.registrar, &id).await;
    Ok(())
}

async fn register_check(
    State(writes): State<Arc<Writes>>,
    Extension(client): Extension<ClientAddr>,
    grants: Option<Extension<Grants>>,
    body: Bytes,
) -> Result<(), Rejection> {
    let (service, check) =
        Fields::parse(&body).and_then(consul_schema::standalone_check).map_err(bad_request)?;
    let check = Check { avoids_loopback: !client.0.is_loopback(), ..check };
    let check_id = check.id.clone().unwrap_or_default();
    let Some(id) = service else {
        // Otherwise a token that can only read could make the agent connect to any address.
        if let Some(Extension(grants)) = grants {
            let rejected = |why| forbidden(format!("the token may not register a check: {why}"));
            grants.require_for_some(Level::Join).map_err(rejected)?;
        }
        writes.registrar.host.change(|host| put_host_check(host, &check_id, &check))?;
        settle(&writes.registrar, "").await;
        return Ok(());
    };
    let _guard = writes.lock(&id).await;
    writes.registrar.host.change(|host| {
        let mut service = changeable(host, &id)?.ok_or_else(|| unknown("service", &id))?;
        service.checks.retain(|old| old.id != check.id);
        service.checks.push(check);
        put_service(host, service).map(|()| renew(host, &id, &check_id))
    })?;
    settle(&writes.registrar, &id).await;
    Ok(())
}

async fn deregister_check(
    State(writes): State<Arc<Writes>>,
    Path(check): Path<String>,
) -> Result<(), Rejection> {
    let id = writes.registrar.host.change(|host| {
        require_changeable_host_check(host, &check)?;
        if host.host_checks.remove(&check).is_some() {
            return Ok(String::new());
        }
        let id =
            host.owner_of(&check).ok_or_else(|| unknown("check", &check))?.service.id().to_owned();
        let mut service = changeable(host, &id)?.ok_or_else(|| unknown("service", &id))?;
        service.checks.retain(|old| old.id.as_ref() != Some(&check));
        put_service(host, service).map(|()| id)
    })?;
    settle(&writes.registrar, &id).await;
    Ok(())
}

async fn update(
    State(registrar): State<Arc<Registrar>>,
    Path(id): Path<String>,
    body: Bytes,
) -> Result<(), Rejection> {
    let parse = || {
        let mut fields = Fields::parse(&body)?;
        let status = consul_schema::status(&fields.take::<String>("Status")?.unwrap_or_default())?;
        Ok::<_, ValidationError>((status, fields.take::<String>("Output")?.unwrap_or_default()))
    };
    let (status, output) = parse().map_err(bad_request)?;
    report(&registrar, &id, status, &output).await
}

/// Records a status report for a TTL check. If the status changes, waits briefly for the cluster to
/// receive the new status.
async fn report(
    registrar: &Registrar,
    check: &str,
    status: CheckStatus,
    output: &str,
) -> Result<(), Rejection> {
    let has_changed = {
        let mut host = registrar.host.lock();
        let monitor = host.monitor(check).ok_or_else(|| unknown("check", check))?;
        if monitor.is_probe() {
            return Err(bad_request(format!(
                "the check {check:?} is not a TTL check, so it accepts no reports"
            )));
        }
        let has_changed = monitor.report(status, output);
        if has_changed {
            registrar.host.update_wanted(&mut host);
        }
        has_changed
    };
    if has_changed {
        drop(tokio::join!(registrar.save_restart_state(), registrar.flush("")));
    }
    Ok(())
}
