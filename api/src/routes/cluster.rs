//! Handlers for the status of the cluster and of this node, and for health checks.

use std::fmt::Write as _;
use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use roster_registry::access::Level;
use roster_registry::binary::Binary;
use roster_registry::command::RaiseClusterVersion;
use roster_registry::names::Revision;
use roster_wire::cluster::{DiagnosticsView, NodeView, SampleView, SamplesView, UpgradedView};
use roster_wire::query::{ReadParams, ReadinessParams};
use roster_wire::scalar::Moment;
use roster_world::wall_ms;

use crate::convert::cluster::{cluster_view, hide_names};
use crate::error::ApiError;
use crate::http::access::Subject;
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::http::token_expiry;
use crate::registry::{Check, CheckName, ClusterNode, Consistency};
use crate::route::{Routes, routes};
use crate::state::{Api, ApiState};

#[cfg(feature = "openapi")]
use {
    crate::error::ProblemDocument,
    crate::openapi::rejections::{
        ANY, INVALID, NEEDS_UPGRADE, OVERLOADED, Rejected, UNKNOWN_FIELD, WRITE,
    },
    roster_wire::cluster::ClusterView,
};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/cluster" => cluster;
        GET "/v1/cluster/samples" => samples;
        POST "/v1/cluster/upgrade" => upgrade;
        GET "/v1/node" => node;
        GET "/v1/node/diagnostics" => diagnostics;
        GET "/livez" => livez [is_health_check];
        GET "/readyz" => readyz [is_health_check];
    }
}

/// Reads the status of the cluster as seen by this node. Works without a leader.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/cluster",
    operation_id = "readCluster",
    tag = "cluster",
    responses(
        (
            status = 200,
            description = "The cluster.",
            body = ClusterView,
            headers(("Roster-Consistency" = String)),
        ),
        Rejected::<{ ANY }>,
    ),
))]
async fn cluster(api: Api, _: Query<()>) -> HandlerResult {
    let mut status = api.registry.cluster().await;
    let reading = ReadParams { consistency: Consistency::Stale, min_revision: None };
    let version = api.read(Subject::Node, reading).await.ok();
    let catalog = version.as_ref().map(|version| &version.catalog);
    if let Some(catalog) = catalog {
        let may_list = api.registry.authorize(Subject::Tokens).is_ok();
        status.alarms.extend(token_expiry::alarm(catalog.access(), wall_ms(), may_list));
    }
    let mut view = cluster_view(status, catalog, api.registry.self_preservation_settings());
    if api.registry.authorize(Subject::Everything).is_err() {
        hide_names(&mut view);
    }
    Ok(ApiResponse::json(&view).read(Consistency::Stale))
}

/// Reads the cluster's load over the last 24 hours, for charts. Each node takes its own samples and
/// loses them when it restarts.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/cluster/samples",
    operation_id = "readSamples",
    tag = "cluster",
    responses(
        (
            status = 200,
            description = "The samples.",
            body = SamplesView,
            headers(("Roster-Consistency" = String)),
        ),
        Rejected::<{ ANY }>,
    ),
))]
async fn samples(api: Api, _: Query<()>) -> HandlerResult {
    let samples = api.registry.samples().into_iter().map(SampleView::from).collect();
    Ok(ApiResponse::json(&SamplesView { samples }).read(Consistency::Stale))
}

/// Raises the cluster version to the highest version that the nodes support. The cluster version
/// determines the format of commands and records.
///
/// Upgrade the binary on all nodes first. Afterwards, nodes with older binaries cannot be members
/// of the cluster.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/cluster/upgrade",
    operation_id = "upgradeCluster",
    tag = "cluster",
    responses(
        (status = 200, description = "The cluster version that is now in effect.", body = UpgradedView),
        Rejected::<{ WRITE | NEEDS_UPGRADE }>,
    ),
))]
async fn upgrade(api: Api, _: Query<()>) -> HandlerResult {
    api.registry.check_grants(|grants| grants.require_for_all(Level::Admin))?;
    let status = api.current_cluster().await?;
    // This node itself may not be upgraded yet, so consider the versions of all nodes.
    let responses = status.nodes.iter().filter_map(|node| node.response.as_ref());
    let cluster_version = responses
        .map(|response| response.cluster_version)
        .fold(Binary::this().cluster_version, u32::max);
    let outdated: Vec<_> =
        status.nodes.iter().filter_map(|node| outdated(node, cluster_version)).collect();
    if !outdated.is_empty() {
        let detail = format!(
            "the cluster version stays at {} because {}; every node must run a binary that supports \
             cluster version {cluster_version}",
            status.cluster_version,
            outdated.join(" and "),
        );
        return Err(ApiError::needs_upgrade(detail));
    }
    let (revision, cluster_version) = api.propose(RaiseClusterVersion { cluster_version }).await?;
    Ok(ApiResponse::json(&UpgradedView { cluster_version, revision }).at(revision))
}

/// Returns the reason why `node` blocks an upgrade to `cluster_version`, or `None` if the node
/// supports that version.
fn outdated(node: &ClusterNode, cluster_version: u32) -> Option<String> {
    let ClusterNode { id, response, .. } = node;
    match response {
        None => Some(format!("node {id} does not respond")),
        Some(response) if response.cluster_version < cluster_version => Some(format!(
            "node {id} runs Roster {} (cluster version {})",
            response.version, response.cluster_version
        )),
        Some(_) => None,
    }
}

/// Reads the status of this node. Works without a leader.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/node",
    operation_id = "readNode",
    tag = "cluster",
    responses(
        (
            status = 200,
            description = "The node.",
            body = NodeView,
            headers(("Roster-Consistency" = String)),
        ),
        Rejected::<{ ANY }>,
    ),
))]
async fn node(api: Api, _: Query<()>) -> HandlerResult {
    let status = api.registry.node();
    let applied = Revision(status.applied);
    Ok(ApiResponse::json(&NodeView::from(status)).at(applied).read(Consistency::Stale))
}

/// Returns this node's settings and the last lines of its log, for troubleshooting. Works without a
/// leader.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/node/diagnostics",
    operation_id = "readDiagnostics",
    tag = "cluster",
    responses(
        (status = 200, description = "Settings and log lines.", body = DiagnosticsView),
        Rejected::<{ ANY }>,
    ),
))]
async fn diagnostics(api: Api, _: Query<()>) -> HandlerResult {
    api.registry.check_grants(|grants| grants.require_for_all(Level::Admin))?;
    let settings = api.options.settings.clone();
    let log = (api.options.log)();
    Ok(ApiResponse::json(&DiagnosticsView { time: Moment(wall_ms()), settings, log }))
}

/// Liveness check: succeeds as long as the process is running.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/livez",
    operation_id = "livez",
    tag = "health",
    responses(
        (
            status = 200,
            description = "The process is running.",
            body = String,
            content_type = "text/plain",
        ),
        Rejected::<{ OVERLOADED }>,
    ),
))]
async fn livez(_counted_as_unsecured: Result<Api, ApiError>) -> ApiResponse {
    ApiResponse::text("ok\n")
}

/// Readiness check: succeeds if this node can serve requests.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/readyz",
    operation_id = "readyz",
    tag = "health",
    params(ReadinessParams),
    responses(
        (status = 200, description = "The node is ready.", body = String, content_type = "text/plain"),
        (
            status = 503,
            description = "The node is not ready, or has too many connections. With `verbose`, the list of checks as text.",
            content((ProblemDocument = "application/problem+json"), (String = "text/plain")),
        ),
        Rejected::<{ UNKNOWN_FIELD | INVALID }>,
    ),
))]
async fn readyz(
    State(state): State<Arc<ApiState>>,
    caller: Result<Api, ApiError>,
    Query(params): Query<ReadinessParams>,
) -> Result<Response, ApiError> {
    let verbose = params.verbose.is_some();
    let stale = params.stale.is_some();
    let mut status = state.node().node();
    if stale {
        status.checks.retain(|check| check.name == CheckName::InService);
        status.checks.insert(0, state.check_stale_reads().await);
    }
    if caller.is_err() {
        let reasons = status.checks.iter_mut().filter_map(|check| check.result.as_mut().err());
        reasons.for_each(|reason| "send a valid token to see the reason".clone_into(reason));
    }
    let listing = listing(&status.checks);
    match (status.is_ready(), verbose) {
        (true, true) => Ok(ApiResponse::text(listing).into_response()),
        (true, false) => Ok(ApiResponse::text("ok\n").into_response()),
        (false, true) => {
            let not_ready = ApiError::not_ready("").status();
            Ok((not_ready, ApiResponse::text(listing)).into_response())
        }
        (false, false) => Err(ApiError::failed(&status.checks)),
    }
}

fn listing(checks: &[Check]) -> String {
    checks.iter().fold(String::new(), |mut text, check| {
        // Writing to a string cannot fail.
        let _ = match &check.result {
            Ok(()) => writeln!(text, "[+] {} ok", check.name.as_str()),
            Err(why) => writeln!(text, "[-] {}: {why}", check.name.as_str()),
        };
        text
    })
}
