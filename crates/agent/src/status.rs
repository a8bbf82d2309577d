//! Serves `/metrics` and `/readyz`. These reveal only counts of services, so they are safe to
//! expose to other hosts.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::get;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use roster_client::{Code, HealthStatus};
use roster_util::limit_use::{LimitUse, one_per_limit};

use crate::agent::{Agent, TenantAgents};
use crate::cache::{Stats, Unknown};
use crate::connections::{accept, serve_http};
use crate::datacenters::{Datacenters, HOME};
use crate::error::AgentError;
use crate::metrics::{Label, Metrics};
use crate::publish::UNACKNOWLEDGED;
use crate::registrar::Registrar;
use crate::store::Store;

const CONNECTIONS_MAX: u64 = 64;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The state that the status routes report on.
struct Status {
    host_name: String,
    registrar: Arc<Registrar>,
    datacenters: Arc<Datacenters>,
    metrics: Metrics,
    tenants: TenantAgents,
    store: Arc<Store>,
}

impl Status {
    fn of(agent: &Agent) -> Self {
        Self {
            host_name: agent.settings().name.clone(),
            registrar: agent.registrar().clone(),
            datacenters: agent.datacenters().clone(),
            metrics: agent.metrics().clone(),
            tenants: agent.tenants().clone(),
            store: agent.store().clone(),
        }
    }

    /// Returns why the nodes reject the agent's token, if they do.
    fn rejection(&self) -> Option<String> {
        match self.datacenters.home_cache().stats().failure {
            Some(Unknown::Rejected(why)) => Some(why),
            // An agent that has had no query has no watch.
            _ => {
                self.datacenters[HOME].client.is_token_rejected().then(|| "it is not valid".into())
            }
        }
    }

    /// Returns the files that the agent or its tenants cannot write, each with the cause.
    fn unwritten(&self) -> Vec<String> {
        let tenants = self.tenants.lock();
        let stores = [&self.store].into_iter().chain(tenants.values().map(Agent::store));
        stores.flat_map(|store| store.unwritten()).collect()
    }
}

/// Serves `/metrics` and `/readyz` on `address` until the agent stops, and returns the bound
/// address. Port 0 selects a free port.
///
/// # Errors
/// Fails if the address cannot be bound.
pub fn serve(agent: &Agent, address: SocketAddr) -> Result<SocketAddr, AgentError> {
    let failed = |source| AgentError::Listen { callers: "metrics", address, source };
    let listener = roster_world::listen(address).map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let router = router(agent);
    accept(
        agent.tasks(),
        agent.metrics(),
        listener,
        ("metrics_connections", CONNECTIONS_MAX),
        move |socket, it| serve_http(socket, it, router.clone()),
    );
    Ok(address)
}

/// Returns the reason if the agent is not ready, as `/readyz` does.
pub(crate) fn readiness(agent: &Agent) -> Result<(), String> {
    check_ready(&Status::of(agent))
}

pub(crate) fn router(agent: &Agent) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/readyz", get(ready))
        .with_state(Arc::new(Status::of(agent)))
}

/// Checks that the agent can register its services and that its cache is up to date. The error
/// string is used as the body of the `/readyz` response.
fn check_ready(status: &Status) -> Result<(), String> {
    let Stats { stale_apps, failure, .. } = status.datacenters.home_cache().stats();
    if let Some(why) = status.rejection() {
        return Err(format!(
            "the nodes reject the agent's token, so it serves the last known data: {why}"
        ));
    }
    if let Some(file) = status.unwritten().first() {
        return Err(format!(
            "cannot write {file}; the agent works from memory, so free space in its data \
             directory or repair the disk before a restart"
        ));
    }
    let has_services = !status.registrar.host.wanted().instances.is_empty();
    let progress = status.registrar.progress.borrow();
    match (&progress.failure, &progress.lease) {
        // A host without services does not need a session.
        (Some(why), _) if why.is(Code::Forbidden) && !has_services => {}
        (Some(why), _) => return Err(format!("cannot register: {why}")),
        (None, None) => return Err("no node has responded yet".into()),
        (None, Some(lease)) if !lease.is_safe() => {
            return Err(UNACKNOWLEDGED.into());
        }
        (None, Some(_)) => {}
    }
    if stale_apps > 0 {
        let why = failure.map(|why| format!(": {why}")).unwrap_or_default();
        Err(format!("the cached instance lists of {stale_apps} apps are stale{why}"))
    } else {
        Ok(())
    }
}

async fn ready(State(status): State<Arc<Status>>) -> (StatusCode, String) {
    match check_ready(&status) {
        Ok(()) => (StatusCode::OK, "ready\n".into()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

async fn metrics(State(status): State<Arc<Status>>) -> impl IntoResponse {
    let mut registry = Registry::with_prefix("roster_agent");
    let tenants = Vec::from_iter(status.tenants.lock().values().cloned());
    let all = || tenants.iter().map(Agent::registrar).chain([&status.registrar]);
    let datacenters = tenants.iter().map(Agent::datacenters).chain([&status.datacenters]);
    let caches = Vec::from_iter(datacenters.flat_map(|it| it.iter()).map(|it| it.cache.stats()));
    let gauge = |count: usize| ConstGauge::new(count as i64);
    let host = status.host_name.replace('\\', "\\\\").replace('"', "\\\"");
    let info = Info::new([("host", host), ("version", env!("CARGO_PKG_VERSION").into())]);
    registry.register("build", "Host name and agent version", info);
    let is_ready = gauge(check_ready(&status).is_ok().into());
    registry.register("ready", "1 while the agent is in sync with the cluster", is_ready);
    let services = Family::<Label, Gauge>::default();
    let wanted = Vec::from_iter(all().map(|it| it.host.wanted()));
    for status in HealthStatus::ALL {
        let instances = wanted.iter().flat_map(|it| it.instances.values());
        let count = instances.filter(|it| it.health.status == status).count();
        services.get_or_create(&[("health", status.as_str())]).set(count as i64);
    }
    registry.register("services", "Services of this host", services);
    let rejected = gauge(all().map(|it| it.progress.borrow().rejections.len()).sum());
    let replaced = gauge(all().map(|it| it.progress.borrow().replaced.len()).sum());
    registry.register("services_rejected", "Services that the cluster rejects", rejected);
    registry.register(
        "services_replaced",
        "Services whose id is registered by another process",
        replaced,
    );
    let orphaned = gauge(all().map(|it| it.host.lock().orphans().count()).sum());
    let help = "Services that were lost in a restart and have not registered again";
    registry.register("services_orphaned", help, orphaned);
    let help = "Files in the data directory whose latest write has failed";
    registry.register("files_unwritten", help, gauge(status.unwritten().len()));
    let apps = gauge(caches.iter().map(|it| it.apps).sum());
    registry.register("cache_apps", "Apps that the agent watches", apps);
    let instances = gauge(caches.iter().map(|it| it.instances).sum());
    registry.register("cache_instances", "Instances of the cached apps", instances);
    let retained = gauge(caches.iter().map(|it| it.retained).sum());
    let help = "Instances that the cluster has lost in an outage, and that are still listed";
    registry.register("cache_retained_instances", help, retained);
    let stale = gauge(caches.iter().map(|it| it.stale_apps).sum());
    registry.register("cache_stale_apps", "Apps that are served from stale data", stale);
    let is_rejected = gauge(status.rejection().is_some().into());
    registry.register("token_rejected", "1 while the nodes reject the agent's token", is_rejected);
    let lookups = ConstCounter::new(caches.iter().map(|it| it.lookups).sum::<u64>());
    registry.register(
        "cache_lookups",
        "Requests to the nodes that added names to the cache",
        lookups,
    );
    register_remotes(&mut registry, &status.datacenters);
    let counters = &status.metrics;
    registry.register(
        "dns_responses",
        "DNS responses by response code",
        counters.dns_responses.clone(),
    );
    let help = "Connections that were closed to stay within the connection limit";
    registry.register("connections_closed", help, counters.closed_connections.clone());
    let help = "Log lines that were dropped because standard error did not accept them";
    let dropped = ConstCounter::new(roster_logging::dropped_lines());
    registry.register("log_lines_dropped", help, dropped);
    registry.register("xds_streams", "Open xDS streams", counters.xds_streams.clone());
    let help = "xDS streams closed because of a client error or a limit";
    registry.register("xds_streams_rejected", help, counters.xds_streams_rejected.clone());
    registry.register(
        "xds_nacks",
        "Responses that xDS clients have rejected (NACKs)",
        counters.xds_rejections.clone(),
    );
    let help = "Instances in service that xDS cannot represent";
    registry.register("xds_instances_omitted", help, counters.xds_omitted.clone());
    register_limits(&mut registry, &one_per_limit(counters.limits.measure()));
    let mut body = String::new();
    // Writing to a string cannot fail.
    let _ = encode(&mut body, &registry);
    ([(CONTENT_TYPE, OPEN_METRICS)], body)
}

fn register_limits(registry: &mut Registry, limits: &[LimitUse]) {
    let used = Family::<Label, Gauge>::default();
    let max = Family::<Label, Gauge>::default();
    for limit in limits {
        used.get_or_create(&[("limit", limit.name)]).set(limit.used as i64);
        max.get_or_create(&[("limit", limit.name)]).set(limit.max as i64);
    }
    registry.register("limit_used", "Use of each limit that growth can reach", used);
    registry.register("limit_max", "The value of each limit", max);
}

fn register_remotes(registry: &mut Registry, datacenters: &Datacenters) {
    let [up, rejected, names] = [(); 3].map(|()| Family::<[(&str, String); 1], Gauge>::default());
    for (name, remote) in datacenters.remotes() {
        let Stats { failure, denied_names, stale_apps, .. } = remote.cache.stats();
        let label = [("datacenter", name.to_owned())];
        up.get_or_create(&label).set((remote.cache.outage().is_none() && stale_apps == 0).into());
        rejected.get_or_create(&label).set(matches!(failure, Some(Unknown::Rejected(_))).into());
        names.get_or_create(&label).set(denied_names as i64);
    }
    registry.register("remote_up", "1 while the remote cluster is responding", up);
    registry.register("remote_rejected", "1 while the remote cluster rejects the token", rejected);
    let help = "Requested app names that the token may not read in the remote cluster";
    registry.register("remote_names_rejected", help, names);
}
