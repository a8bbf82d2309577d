//! The writes of `/v1/agent/…`: the services and checks of this host. An id may have slashes, which clients do
//! not escape.

use axum::extract::{Path, State};
use axum::routing::put;
use axum::{Extension, Router};
use bytes::Bytes;
use http::{StatusCode, Uri};
use roster_client::{Error, Health, HealthStatus};
use roster_registry::access::{Grants, Level};

use super::messages::{self, Fields, passes};
use super::{Rejection, bad_request, detached, forbidden, parameter, unknown};
use crate::connections::Caller;
use crate::host::{Host, Limits, Origin};
use crate::store::STATE;
use crate::{Agent, Check, Service};

pub(super) fn router(agent: &Agent) -> Router {
    Router::new()
        .route("/v1/agent/service/register", put(register))
        .route("/v1/agent/service/deregister/{*id}", put(deregister))
        .route("/v1/agent/service/maintenance/{*id}", put(maintenance))
        .route("/v1/agent/check/register", put(register_check))
        .route("/v1/agent/check/deregister/{*id}", put(deregister_check))
        .with_state(agent.clone())
}

/// Returns the routes by which services report for their TTL checks.
pub(super) fn reports(agent: &Agent) -> Router {
    let report = |passes| {
        put(move |State(agent), Path(id): Path<String>, uri: Uri| async move {
            report(&agent, &id, passes, &parameter(&uri, "note").unwrap_or_default()).await
        })
    };
    Router::new()
        .route("/v1/agent/check/update/{*id}", put(update))
        .route("/v1/agent/check/pass/{*id}", report(true))
        .route("/v1/agent/check/warn/{*id}", report(true))
        .route("/v1/agent/check/fail/{*id}", report(false))
        .with_state(agent.clone())
}

/// Returns a service that a client may change, with an id in each of its checks.
fn changeable(host: &Host, id: &str) -> Result<Option<Service>, Rejection> {
    let Some(entry) = host.services.get(id) else { return Ok(None) };
    if entry.origin == Origin::File {
        let why = format!(
            "the service {id:?} is in the agent's file; change it there, or use another id\n"
        );
        return Err((StatusCode::FORBIDDEN, why));
    }
    Ok(Some(with_check_ids(entry.service.clone())))
}

/// Without this, the ids of checks would change with their number.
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
    let Limits { services, checks, .. } = host.limits;
    let others = || host.services.values().filter(|it| it.service.id() != service.id());
    let other_checks: usize = others().map(|it| it.monitors.len()).sum();
    for (what, count, limit) in [
        ("services", others().count() + 1, services),
        ("checks", other_checks + service.checks.len(), checks),
    ] {
        if count > limit {
            let why = format!("this agent takes at most {limit} {what}; deregister some first\n");
            return Err((StatusCode::TOO_MANY_REQUESTS, why));
        }
    }
    host.put(Origin::Port, service);
    Ok(())
}

/// Stores a change, and waits a moment for the cluster, so that the client's next read sees it.
async fn settle(agent: &Agent, id: &str) -> Result<Option<Error>, Rejection> {
    let (saved, rejection) = tokio::join!(agent.save(), agent.flush(id));
    saved.map_err(|why| (StatusCode::INTERNAL_SERVER_ERROR, format!("{why}\n")))?;
    Ok(rejection)
}

async fn register(
    State(agent): State<Agent>,
    Extension(caller): Extension<Caller>,
    grants: Option<Extension<Grants>>,
    uri: Uri,
    body: Bytes,
) -> Result<(), Rejection> {
    let mut service =
        with_check_ids(Fields::parse(&body).and_then(messages::service).map_err(bad_request)?);
    service.checks.iter_mut().for_each(|check| check.avoids_loopback = !caller.0.is_loopback());
    let id = service.id().to_owned();
    let replaces_checks =
        parameter(&uri, "replace-existing-checks").is_some_and(|it| it != "false");
    // Its checks would run before the cluster has rejected it.
    if let Some(Extension(grants)) = grants {
        let rejected = |why| forbidden(format!("the token may not register the service: {why}"));
        grants.require(Level::Join, &service.name).map_err(rejected)?;
    }
    let turn = agent.0.changes.take(id.clone()).await;
    let before = agent.change(|host| {
        let before = changeable(host, &id)?;
        // As in Consul, a check stays unless the new registration has one with its id.
        let old = before.iter().flat_map(|before| &before.checks).filter(|_| !replaces_checks);
        let kept: Vec<_> =
            old.filter(|old| service.checks.iter().all(|new| new.id != old.id)).cloned().collect();
        service.checks.extend(kept);
        put_service(host, service).map(|()| before)
    })?;
    detached(&agent.clone(), async move {
        let _turn = turn;
        keep_or_undo(&agent, &id, before).await
    })
    .await
}

/// Stores a registration, or goes back to what was `before` it if the cluster rejects it.
async fn keep_or_undo(agent: &Agent, id: &str, before: Option<Service>) -> Result<(), Rejection> {
    let Some(Error::Rejected(problem)) = settle(agent, id).await? else { return Ok(()) };
    agent.change(|host| match before {
        Some(before) => host.put(Origin::Port, before),
        None => drop(host.services.remove(id)),
    });
    settle(agent, id).await?;
    Err((StatusCode::FORBIDDEN, format!("the cluster rejects the service: {}\n", problem.detail)))
}

async fn deregister(State(agent): State<Agent>, Path(id): Path<String>) -> Result<(), Rejection> {
    let _turn = agent.0.changes.take(id.clone()).await;
    agent.change(|host| changeable(host, &id).map(|_| drop(host.services.remove(&id))))?;
    settle(&agent, &id).await.map(drop)
}

async fn maintenance(
    State(agent): State<Agent>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<(), Rejection> {
    let reason = parameter(&uri, "reason").unwrap_or_default();
    let health = match parameter(&uri, "enable").unwrap_or_default().to_lowercase().as_str() {
        "true" | "t" | "1" => Some(Health::new(HealthStatus::Maintenance, reason)),
        "false" | "f" | "0" => None,
        _ => return Err(bad_request("enable must be true or false")),
    };
    if !agent.change(|host| host.force(&id, health)) {
        return Err(unknown("service", &id));
    }
    settle(&agent, &id).await.map(drop)
}

async fn register_check(
    State(agent): State<Agent>,
    Extension(caller): Extension<Caller>,
    body: Bytes,
) -> Result<(), Rejection> {
    let (id, check) =
        Fields::parse(&body).and_then(messages::check_of_service).map_err(bad_request)?;
    let _turn = agent.0.changes.take(id.clone()).await;
    agent.change(|host| {
        let mut service = changeable(host, &id)?.ok_or_else(|| unknown("service", &id))?;
        service.checks.retain(|old| old.id != check.id);
        service.checks.push(Check { avoids_loopback: !caller.0.is_loopback(), ..check });
        put_service(host, service)
    })?;
    settle(&agent, &id).await.map(drop)
}

async fn deregister_check(
    State(agent): State<Agent>,
    Path(check): Path<String>,
) -> Result<(), Rejection> {
    let id = agent.change(|host| {
        let id =
            host.owner_of(&check).ok_or_else(|| unknown("check", &check))?.service.id().to_owned();
        let mut service = changeable(host, &id)?.ok_or_else(|| unknown("service", &id))?;
        service.checks.retain(|old| old.id.as_ref() != Some(&check));
        put_service(host, service).map(|()| id)
    })?;
    settle(&agent, &id).await.map(drop)
}

async fn update(
    State(agent): State<Agent>,
    Path(id): Path<String>,
    body: Bytes,
) -> Result<(), Rejection> {
    let parse = || {
        let mut fields = Fields::parse(&body)?;
        let is_passing = passes(&fields.take::<String>("Status")?.unwrap_or_default())?;
        Ok::<_, String>((is_passing, fields.take::<String>("Output")?.unwrap_or_default()))
    };
    let (is_passing, output) = parse().map_err(bad_request)?;
    report(&agent, &id, is_passing, &output).await
}

/// Takes a report for a TTL check. Only one that changes its status waits for the cluster.
async fn report(agent: &Agent, check: &str, passes: bool, text: &str) -> Result<(), Rejection> {
    let changed = {
        let mut host = agent.0.host.lock();
        let entry = host.owner_of(check).ok_or_else(|| unknown("check", check))?;
        let monitor = &entry.monitors[check];
        if monitor.check.ttl.is_none() {
            return Err(bad_request(format!("the check {check:?} has no TTL: the agent runs it")));
        }
        let before = monitor.health().status;
        monitor.report(passes, text);
        let changed = (monitor.health().status != before).then(|| entry.service.id().to_owned());
        changed.inspect(|_| agent.pass_on(&mut host))
    };
    if let Some(id) = changed {
        // The agent's own task tells of a data directory that cannot be written.
        let noted = async { agent.0.store.note(&STATE, || agent.state()).await };
        drop(tokio::join!(noted, agent.flush(&id)));
    }
    Ok(())
}
