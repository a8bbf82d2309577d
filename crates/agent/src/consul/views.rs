//! The `/v1/agent/…` routes that report on this agent's own services and checks.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use http::header::ACCEPT;
use http::{HeaderMap, StatusCode, Uri};
use roster_client::{CheckResult, CheckStatus};
use roster_wire::consul::{AgentSelf, MAINTENANCE};
use serde_json::{Map, Value, json};
use tokio::time::{Instant, timeout_at};

use super::reads::{datacenter, query};
use super::rejection::{Rejection, bad_request, unknown};
use super::request::parameter;
use crate::checks::Reading;
use crate::datacenters::Datacenters;
use crate::host::{Entry, Host, SharedHost};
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
    let node = &views.settings.name;
    let of_host = host.report().results();
    let of_host = of_host.iter().map(|check| check_view(check, None, node));
    let of_services = host.services.values().flat_map(|entry| check_views(entry, &[], node));
    Ok(Json(of_host.chain(of_services).collect()))
}

/// The aggregated status of a service's checks. Variants are ordered from best to worst, and a
/// group of services reports the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Status {
    Passing,
    Warning,
    Maintenance,
    Critical,
}

impl Status {
    fn of(host: &Host, entry: &Entry) -> Self {
        let checks = entry.report(&host.readings_for_services()).checks;
        match checks.iter().map(|check| check.result.status).max() {
            _ if entry.forced.is_some() => Self::Maintenance,
            Some(CheckStatus::Critical) => Self::Critical,
            Some(CheckStatus::Warning) => Self::Warning,
            Some(CheckStatus::Passing) | None => Self::Passing,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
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
    let view = entry.map_or_else(missing, |it| health_view(&host, it, &views.settings.name));
    health(entry.map(|it| Status::of(&host, it)), view, &uri, &headers)
}

async fn health_by_name(
    State(views): State<Arc<Views>>,
    Path(name): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let host = views.host.lock();
    let entries = host.services.values().filter(|it| it.service.name == name);
    let list = entries.clone().map(|it| health_view(&host, it, &views.settings.name)).collect();
    health(entries.map(|it| Status::of(&host, it)).max(), list, &uri, &headers)
}

/// Builds a health response whose HTTP status reflects `worst`, because load balancers read only
/// the status code. `worst` is `None` if the service does not exist.
fn health(worst: Option<Status>, view: Value, uri: &Uri, headers: &HeaderMap) -> Response {
    let code = match worst {
        Some(Status::Passing) => StatusCode::OK,
        Some(Status::Warning) => StatusCode::TOO_MANY_REQUESTS,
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

fn health_view(host: &Host, entry: &Entry, node: &str) -> Value {
    let checks = check_views(entry, &host.readings_for_services(), node);
    json!({
        "AggregatedStatus": Status::of(host, entry).as_str(),
        "Service": service_view(&entry.service),
        "Checks": Vec::from_iter(checks.into_iter().map(|(_, view)| view)),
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

/// Returns the checks of a service, and those in `of_host`, with their ids.
fn check_views(entry: &Entry, of_host: &[Reading], node: &str) -> Vec<(String, Value)> {
    let maintenance = entry.forced.as_ref().map(|forced| CheckResult {
        id: format!("_service_maintenance:{}", entry.service.id()).into(),
        name: MAINTENANCE.into(),
        kind: "maintenance".into(),
        status: CheckStatus::Critical,
        notes: forced.detail.clone(),
        ..CheckResult::default()
    });
    let checks = entry.report(of_host).results().into_iter().chain(maintenance);
    checks.map(|it| check_view(&it, (!it.is_of_host).then_some(&entry.service), node)).collect()
}

fn check_view(check: &CheckResult, service: Option<&Service>, node: &str) -> (String, Value) {
    let view = json!({
        "Node": node,
        "CheckID": check.id,
        "Name": check.name,
        "Status": check.status,
        "Notes": check.notes,
        "Output": check.output,
        "ServiceID": service.map_or("", Service::id),
        "ServiceName": service.map_or("", |it| &it.name),
        "ServiceTags": service.map_or(&[][..], |it| &it.tags),
        "Type": check.kind,
        "Definition": {},
        "CreateIndex": 0,
        "ModifyIndex": 0,
    });
    (check.id.to_string(), view)
}
