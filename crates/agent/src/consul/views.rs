//! The `/v1/agent/…` routes that report on this agent's own services and checks.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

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
use super::rejection::{Rejection, bad_request, unknown};
use super::request::parameter;
use crate::checks::Check;
use crate::datacenters::Datacenters;
use crate::host::{Entry, SharedHost};
use crate::service::Service;
use crate::settings::Settings;

/// The state shared by the read-only `/v1/agent/…` handlers.
struct Views {
    settings: Arc<Settings>,
    host: Arc<SharedHost>,
    datacenters: Arc<Datacenters>,
}

pub(super) fn router(
    settings: Arc<Settings>,
    host: Arc<SharedHost>,
    datacenters: Arc<Datacenters>,
) -> Router {
    Router::new()
        .route("/v1/agent/self", get(describe))
        .route("/v1/agent/services", get(services))
        .route("/v1/agent/service/{*id}", get(service))
        .route("/v1/agent/checks", get(checks))
        .route("/v1/agent/health/service/id/{*id}", get(health_by_id))
        .route("/v1/agent/health/service/name/{*name}", get(health_by_name))
        .with_state(Arc::new(Views { settings, host, datacenters }))
}

async fn describe(State(views): State<Arc<Views>>) -> Result<Response, Rejection> {
    let host = &views.settings;
    let datacenter = datacenter(views.datacenters.home_cache()).await?;
    Ok(Json(AgentSelf::new(&host.name, &host.ip, &datacenter)).into_response())
}

/// Rejects requests with a `filter` parameter. If the filter were ignored, the response would
/// contain entries that the client meant to exclude. The client might then deregister those
/// entries.
fn reject_filter(uri: &Uri) -> Result<(), Rejection> {
    let filter = parameter(uri, "filter").filter(|filter| !filter.is_empty());
    filter.map_or(Ok(()), |_| Err(bad_request("filter is not supported")))
}

async fn services(
    State(views): State<Arc<Views>>,
    uri: Uri,
) -> Result<Json<Map<String, Value>>, Rejection> {
    reject_filter(&uri)?;
    // VictoriaMetrics skips services whose datacenter differs from the one in `agent/self`.
    let datacenter = views.datacenters.home_cache().try_datacenter();
    let entry = |(id, entry): (&String, &Entry)| {
        let mut view = service_view(&entry.service);
        datacenter.iter().for_each(|name| view["Datacenter"] = name.as_str().into());
        (id.clone(), view)
    };
    Ok(Json(views.host.lock().services.iter().map(entry).collect()))
}

/// Returns one local service. With `?hash=`, blocks until the service's content hash differs from
/// the given one.
async fn service(
    State(views): State<Arc<Views>>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<Response, Rejection> {
    let known = parameter(&uri, "hash");
    let until = Instant::now() + query(&views.datacenters, &uri).await?.0.wait;
    let mut changes = views.host.subscribe();
    loop {
        let view = views.host.lock().services.get(&id).map(|it| service_view(&it.service));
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
    State(views): State<Arc<Views>>,
    uri: Uri,
) -> Result<Json<Map<String, Value>>, Rejection> {
    reject_filter(&uri)?;
    let host = views.host.lock();
    Ok(Json(host.services.values().flat_map(|it| check_views(it, &views.settings.name)).collect()))
}

/// The aggregated status of a service's checks. Variants are ordered from best to worst, and a
/// group of services reports the worst.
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
    State(views): State<Arc<Views>>,
    Path(id): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let host = views.host.lock();
    let entry = host.services.get(&id);
    let missing = || json!({"AggregatedStatus": "critical", "Service": null, "Checks": null});
    let view = entry.map_or_else(missing, |it| health_view(it, &views.settings.name));
    health(entry.map(Status::of), view, &uri, &headers)
}

async fn health_by_name(
    State(views): State<Arc<Views>>,
    Path(name): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let host = views.host.lock();
    let entries = host.services.values().filter(|it| it.service.name == name);
    let list = entries.clone().map(|it| health_view(it, &views.settings.name)).collect();
    health(entries.map(Status::of).max(), list, &uri, &headers)
}

/// Builds a health response whose HTTP status reflects `worst`, because load balancers read only
/// the status code. `worst` is `None` if the service does not exist.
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

fn health_view(entry: &Entry, node: &str) -> Value {
    json!({
        "AggregatedStatus": Status::of(entry).as_str(),
        "Service": service_view(&entry.service),
        "Checks": Vec::from_iter(check_views(entry, node).map(|(_, view)| view)),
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
fn check_views(entry: &Entry, node: &str) -> impl Iterator<Item = (String, Value)> {
    let Entry { service, monitors, forced, .. } = entry;
    let view = move |id: String, [name, kind, status, notes, output]: [&str; 5]| {
        let view = json!({
            "Node": node,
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
