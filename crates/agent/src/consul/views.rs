//! The reads of `/v1/agent/…`, which tell what this agent knows of its own services.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use http::header::ACCEPT;
use http::{HeaderMap, StatusCode, Uri};
use roster_client::HealthStatus;
use roster_wire::consul::{AgentSelf, MAINTENANCE};
use serde_json::{Map, Value, json};
use tokio::time::{Instant, timeout_at};

use super::reads::{datacenter, query};
use super::{Rejection, bad_request, parameter, unknown};
use crate::host::Entry;
use crate::{Agent, Check, Service};

pub(super) fn router(agent: &Agent) -> Router {
    Router::new()
        .route("/v1/agent/self", get(describe))
        .route("/v1/agent/services", get(services))
        .route("/v1/agent/service/{*id}", get(service))
        .route("/v1/agent/checks", get(checks))
        .route("/v1/agent/health/service/id/{*id}", get(health_by_id))
        .route("/v1/agent/health/service/name/{*name}", get(health_by_name))
        .with_state(agent.clone())
}

async fn describe(State(agent): State<Agent>) -> Result<Response, Rejection> {
    let host = &agent.0.settings;
    let datacenter = datacenter(&agent).await?;
    Ok(Json(AgentSelf::new(&host.name, &host.ip, &datacenter)).into_response())
}

/// Ignoring a filter would list what the client wants left out, and perhaps then removes.
fn reject_filter(uri: &Uri) -> Result<(), Rejection> {
    let filter = parameter(uri, "filter").filter(|filter| !filter.is_empty());
    filter.map_or(Ok(()), |_| Err(bad_request("filter is not supported")))
}

async fn services(
    State(agent): State<Agent>,
    uri: Uri,
) -> Result<Json<Map<String, Value>>, Rejection> {
    reject_filter(&uri)?;
    // VictoriaMetrics skips a service without the datacentre that it has from `agent/self`.
    let datacenter = agent.0.cache.datacenter_at_once();
    let entry = |(id, entry): (&String, &Entry)| {
        let mut view = service_view(&entry.service);
        datacenter.iter().for_each(|name| view["Datacenter"] = name.as_str().into());
        (id.clone(), view)
    };
    Ok(Json(agent.0.host.lock().services.iter().map(entry).collect()))
}

/// With `?hash=`, it blocks while the service has that hash.
async fn service(
    State(agent): State<Agent>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<Response, Rejection> {
    let known = parameter(&uri, "hash");
    let until = Instant::now() + query(&agent, &uri).await?.0.wait;
    let mut changes = agent.0.wanted.subscribe();
    loop {
        let view = agent.0.host.lock().services.get(&id).map(|it| service_view(&it.service));
        let mut view = view.ok_or_else(|| unknown("service", &id))?;
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(view.to_string());
        let hash = format!("{hash:016x}");
        if known.as_ref() != Some(&hash) || timeout_at(until, changes.changed()).await.is_err() {
            view["ContentHash"] = hash.clone().into();
            return Ok(([("x-consul-contenthash", hash)], Json(view)).into_response());
        }
    }
}

async fn checks(
    State(agent): State<Agent>,
    uri: Uri,
) -> Result<Json<Map<String, Value>>, Rejection> {
    reject_filter(&uri)?;
    let host = agent.0.host.lock();
    Ok(Json(host.services.values().flat_map(|it| check_views(it, &agent)).collect()))
}

/// The status of a service with all its checks. Of several services, the last of these counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Status {
    Passing,
    Maintenance,
    Critical,
}

impl Status {
    fn of(entry: &Entry) -> Self {
        match (&entry.forced, entry.monitors.values().any(|it| it.failing_since().is_some())) {
            (Some(_), _) => Self::Maintenance,
            (None, true) => Self::Critical,
            (None, false) => Self::Passing,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Critical => "critical",
            Self::Maintenance => "maintenance",
        }
    }
}

async fn health_by_id(
    State(agent): State<Agent>,
    Path(id): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let host = agent.0.host.lock();
    let entry = host.services.get(&id);
    let missing = || json!({"AggregatedStatus": "critical", "Service": null, "Checks": null});
    let view = entry.map_or_else(missing, |it| health_view(it, &agent));
    health(entry.map(Status::of), view, &uri, &headers)
}

async fn health_by_name(
    State(agent): State<Agent>,
    Path(name): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let host = agent.0.host.lock();
    let entries = host.services.values().filter(|it| it.service.name == name);
    let views = entries.clone().map(|it| health_view(it, &agent)).collect();
    health(entries.map(Status::of).max(), views, &uri, &headers)
}

/// Load balancers read only the status of this answer. `worst` is `None` if there is no such service.
fn health(worst: Option<Status>, view: Value, uri: &Uri, headers: &HeaderMap) -> Response {
    let code = match worst {
        Some(Status::Passing) => StatusCode::OK,
        Some(Status::Critical | Status::Maintenance) => StatusCode::SERVICE_UNAVAILABLE,
        None => StatusCode::NOT_FOUND,
    };
    let accepts_text =
        || headers.get(ACCEPT).is_some_and(|it| it.as_bytes().starts_with(b"text/plain"));
    if parameter(uri, "format").map_or_else(accepts_text, |format| format == "text") {
        (code, worst.map_or("this agent has no such service", Status::as_str)).into_response()
    } else {
        (code, Json(view)).into_response()
    }
}

fn health_view(entry: &Entry, agent: &Agent) -> Value {
    json!({
        "AggregatedStatus": Status::of(entry).as_str(),
        "Service": service_view(&entry.service),
        "Checks": Vec::from_iter(check_views(entry, agent).map(|(_, view)| view)),
    })
}

fn service_view(service: &Service) -> Value {
    let mut view = json!({
        "ID": service.id(),
        "Service": service.name,
        "Address": service.ip.as_deref().unwrap_or_default(),
        "Port": service.port,
        "Tags": service.tags,
        "Meta": service.metadata,
        "Weights": service.consul.weights_at(service.weight.unwrap_or(1)),
        "EnableTagOverride": service.consul.enable_tag_override,
    });
    if !service.consul.tagged_addresses.is_empty() {
        view["TaggedAddresses"] = json!(service.consul.tagged_addresses);
    }
    view
}

/// Returns the checks of a service with their ids.
fn check_views(entry: &Entry, agent: &Agent) -> impl Iterator<Item = (String, Value)> {
    let Entry { service, monitors, forced, .. } = entry;
    let view = move |id: String, [name, kind, status, notes, output]: [&str; 5]| {
        let view = json!({
            "Node": agent.0.settings.name,
            "CheckID": id,
            "Name": name,
            "Status": status,
            "Notes": notes,
            "Output": output,
            "ServiceID": service.id(),
            "ServiceName": service.name,
            "ServiceTags": service.tags,
            "Type": kind,
            "Definition": {},
            "CreateIndex": 0,
            "ModifyIndex": 0,
        });
        (id, view)
    };
    let checks = monitors.iter().map(move |(id, monitor)| {
        let check = &monitor.check;
        let health = monitor.health();
        let name =
            check.name.clone().unwrap_or_else(|| format!("Service '{}' check", service.name));
        let status = if health.status == HealthStatus::Healthy { "passing" } else { "critical" };
        view(id.clone(), [&name, kind(check), status, &check.notes, &health.detail])
    });
    checks.chain(forced.iter().map(move |forced| {
        let id = format!("_service_maintenance:{}", service.id());
        view(id, [MAINTENANCE, "maintenance", "critical", &forced.detail, ""])
    }))
}

fn kind(check: &Check) -> &'static str {
    match check {
        Check { http: Some(_), .. } => "http",
        Check { tcp: Some(_), .. } => "tcp",
        Check { grpc: Some(_), .. } => "grpc",
        Check { ttl: Some(_), .. } => "ttl",
        _ => "script",
    }
}
