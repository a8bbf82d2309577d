//! `/metrics` and `/readyz`. They tell nothing about the services but their numbers, so they may be
//! served to other hosts.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::get;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use roster_client::{Code, HealthStatus};

use crate::cache::{Stats, Unknown};
use crate::connections::{accept, serve_http};
use crate::publish::UNACKNOWLEDGED;
use crate::{Agent, AgentError};

const CONNECTIONS_MAX: u64 = 64;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

type Label = [(&'static str, &'static str); 1];

#[derive(Default)]
pub(crate) struct Counters {
    /// By the code of the response.
    pub dns_responses: Family<Label, Counter>,
    pub closed_connections: Counter,
    /// Each open stream has a clone.
    pub xds_streams: Arc<()>,
    pub xds_streams_rejected: Counter,
    pub xds_rejections: Counter,
    pub xds_left_out: Gauge,
}

/// Answers at `address` until the agent stops, and returns that address with its port, which is a
/// free one for 0.
///
/// # Errors
/// The port is not available.
pub fn serve(agent: &Agent, address: SocketAddr) -> Result<SocketAddr, AgentError> {
    let failed = |source| AgentError::Listen { callers: "metrics", address, source };
    let listener = roster_world::listen(address).map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let router = router(agent);
    accept(agent, listener, CONNECTIONS_MAX, move |socket, it| {
        serve_http(socket, it, router.clone())
    });
    Ok(address)
}

pub(crate) fn router(agent: &Agent) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/readyz", get(ready))
        .with_state(agent.clone())
}

/// Fails with the reason why the cluster may lack this host's news, or this host the cluster's.
fn in_touch(agent: &Agent) -> Result<(), String> {
    let old_apps = agent.0.cache.stats().old_apps;
    let has_services = !agent.0.wanted.borrow().instances.is_empty();
    let progress = agent.0.progress.borrow();
    match (&progress.failure, &progress.lease) {
        // A host that only asks needs no session.
        (Some(why), _) if why.is(Code::Forbidden) && !has_services => {}
        (Some(why), _) => return Err(format!("cannot register: {why}")),
        (None, None) => return Err("no node has answered yet".into()),
        (None, Some(lease)) if !lease.is_safe() => {
            return Err(UNACKNOWLEDGED.into());
        }
        (None, Some(_)) => {}
    }
    if old_apps > 0 {
        Err(format!("no node confirms the lists of {old_apps} apps"))
    } else {
        Ok(())
    }
}

async fn ready(State(agent): State<Agent>) -> (StatusCode, String) {
    match in_touch(&agent) {
        Ok(()) => (StatusCode::OK, "ready\n".into()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

async fn metrics(State(agent): State<Agent>) -> impl IntoResponse {
    let mut registry = Registry::with_prefix("roster_agent");
    let tenants =
        Vec::from_iter(agent.0.tenants.lock().values().map(|tenant| tenant.agent.clone()));
    let all = || tenants.iter().chain([&agent]).map(|agent| &agent.0);
    let caches =
        Vec::from_iter(all().flat_map(|it| it.datacenters.iter()).map(|it| it.cache.stats()));
    let gauge = |count: usize| ConstGauge::new(count as i64);
    let host = agent.0.settings.name.replace('\\', "\\\\").replace('"', "\\\"");
    let info = Info::new([("host", host), ("version", env!("CARGO_PKG_VERSION").into())]);
    registry.register("build", "The host, and the version of its agent", info);
    let is_in_touch = gauge(in_touch(&agent).is_ok().into());
    registry.register("ready", "1 while the agent is in touch with the cluster", is_in_touch);
    let services = Family::<Label, Gauge>::default();
    let wanted = Vec::from_iter(all().map(|it| it.wanted.borrow().clone()));
    for status in HealthStatus::ALL {
        let instances = wanted.iter().flat_map(|it| it.instances.values());
        let count = instances.filter(|it| it.health.status == status).count();
        services.get_or_create(&[("health", status.as_str())]).set(count as i64);
    }
    registry.register("services", "Services of this host", services);
    let rejected = gauge(all().map(|it| it.progress.borrow().rejections.len()).sum());
    let replaced = gauge(all().map(|it| it.progress.borrow().replaced.len()).sum());
    registry.register("services_rejected", "Services that the cluster rejects", rejected);
    registry.register("services_replaced", "Services whose id another process has", replaced);
    let apps = gauge(caches.iter().map(|it| it.apps).sum());
    registry.register("cache_apps", "Apps that the agent follows", apps);
    let instances = gauge(caches.iter().map(|it| it.instances).sum());
    registry.register("cache_instances", "Instances of these apps", instances);
    let look_ups = ConstCounter::new(caches.iter().map(|it| it.rounds).sum::<u64>());
    registry.register("cache_look_ups", "Requests to the nodes for the apps of names", look_ups);
    register_remotes(&mut registry, &agent);
    let counters = &agent.0.counters;
    registry.register("dns_answers", "Answers of DNS", counters.dns_responses.clone());
    let help = "Connections that were closed to make room for others";
    registry.register("connections_closed", help, counters.closed_connections.clone());
    let streams = gauge(Arc::strong_count(&counters.xds_streams) - 1);
    registry.register("xds_streams", "Open streams of xDS", streams);
    let help = "Streams of xDS that were ended for a mistake or a limit";
    registry.register("xds_streams_rejected", help, counters.xds_streams_rejected.clone());
    registry.register(
        "xds_nacks",
        "Answers that clients of xDS have rejected",
        counters.xds_rejections.clone(),
    );
    let help = "Instances in service that xDS cannot carry";
    registry.register("xds_instances_left_out", help, counters.xds_left_out.clone());
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = encode(&mut text, &registry);
    ([(CONTENT_TYPE, OPEN_METRICS)], text)
}

fn register_remotes(registry: &mut Registry, agent: &Agent) {
    let [up, rejected, names] = [(); 3].map(|()| Family::<[(&str, String); 1], Gauge>::default());
    for (name, remote) in agent.0.datacenters.remotes() {
        let Stats { failure, rejected_names, old_apps, .. } = remote.cache.stats();
        let label = [("datacenter", name.to_owned())];
        up.get_or_create(&label).set((remote.cache.outage().is_none() && old_apps == 0).into());
        rejected.get_or_create(&label).set(matches!(failure, Some(Unknown::Rejected(_))).into());
        names.get_or_create(&label).set(rejected_names as i64);
    }
    registry.register("remote_up", "1 while the cluster of another datacentre answers", up);
    registry.register("remote_rejected", "1 while it rejects the token", rejected);
    let help = "Names that callers have asked for, and that the token may not read there";
    registry.register("remote_names_rejected", help, names);
}
