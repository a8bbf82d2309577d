//! The `/v1/agent/…` routes that modify this host's services and checks. Ids may contain slashes,
//! which clients do not escape.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::routing::put;
use axum::{Extension, Router};
use bytes::Bytes;
use http::{StatusCode, Uri};
use roster_client::{Error, Health, HealthStatus};
use roster_registry::access::{Grants, Level};
use roster_util::weak_map::WeakMap;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::rejection::{Rejection, bad_request, forbidden, unknown};
use super::request::{detached, parameter};
use crate::checks::{Check, short};
use crate::connections::ClientAddr;
use crate::consul_schema::{self, Fields, passes};
use crate::error::ValidationError;
use crate::host::{Host, Limits, Origin};
use crate::registrar::Registrar;
use crate::service::Service;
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
    let report = |passes| {
        put(
            move |State(registrar): State<Arc<Registrar>>, Path(id): Path<String>, uri: Uri| async move {
                report(&registrar, &id, passes, &parameter(&uri, "note").unwrap_or_default()).await
            },
        )
    };
    Router::new()
        .route("/v1/agent/check/update/{*id}", put(update))
        .route("/v1/agent/check/pass/{*id}", report(true))
        .route("/v1/agent/check/warn/{*id}", report(true))
        .route("/v1/agent/check/fail/{*id}", report(false))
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
        service.checks.extend(retained);
        put_service(host, service).map(|()| before)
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
    body: Bytes,
) -> Result<(), Rejection> {
    let (id, check) =
        Fields::parse(&body).and_then(consul_schema::check_of_service).map_err(bad_request)?;
    let _guard = writes.lock(&id).await;
    writes.registrar.host.change(|host| {
        let mut service = changeable(host, &id)?.ok_or_else(|| unknown("service", &id))?;
        service.checks.retain(|old| old.id != check.id);
        service.checks.push(Check { avoids_loopback: !client.0.is_loopback(), ..check });
        put_service(host, service)
    })?;
    settle(&writes.registrar, &id).await;
    Ok(())
}

async fn deregister_check(
    State(writes): State<Arc<Writes>>,
    Path(check): Path<String>,
) -> Result<(), Rejection> {
    let id = writes.registrar.host.change(|host| {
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
        let is_passing = passes(&fields.take::<String>("Status")?.unwrap_or_default())?;
        Ok::<_, ValidationError>((is_passing, fields.take::<String>("Output")?.unwrap_or_default()))
    };
    let (is_passing, output) = parse().map_err(bad_request)?;
    report(&registrar, &id, is_passing, &output).await
}

/// Records a status report for a TTL check. If the status changes, waits briefly for the cluster to
/// receive the new status.
async fn report(
    registrar: &Registrar,
    check: &str,
    passes: bool,
    output: &str,
) -> Result<(), Rejection> {
    let changed = {
        let mut host = registrar.host.lock();
        let entry = host.owner_of(check).ok_or_else(|| unknown("check", check))?;
        let monitor = &entry.monitors[check];
        if monitor.check.ttl.is_none() {
            return Err(bad_request(format!(
                "the check {check:?} is not a TTL check, so it accepts no reports"
            )));
        }
        let before = monitor.health().status;
        monitor.report(passes, output);
        let changed = (monitor.health().status != before).then(|| entry.service.id().to_owned());
        changed.inspect(|_| registrar.host.update_wanted(&mut host))
    };
    if let Some(id) = changed {
        drop(tokio::join!(registrar.save_restart_state(), registrar.flush(&id)));
    }
    Ok(())
}
