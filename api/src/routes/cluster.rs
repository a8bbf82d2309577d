//! The status of the cluster and of this node, and health checks.

use std::fmt::Write as _;
use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use roster_registry::access::Level;
use roster_registry::binary::Binary;
use roster_registry::command::RaiseLevel;
use roster_registry::names::Revision;
use roster_wire::cluster::{DiagnosticsView, NodeView, SampleView, SamplesView, UpgradedView};
use roster_wire::query::{ReadParams, ReadinessParams};
use roster_wire::scalar::Moment;
use roster_world::wall_ms;

use crate::convert::cluster::{cluster_view, hide_names};
use crate::error::ApiError;
use crate::http::access::Subject;
use crate::http::answer::{Answer, HandlerResult};
use crate::http::query::Query;
use crate::http::token_expiry;
use crate::registry::{Check, CheckName, ClusterNode, Consistency};
use crate::route::{Routes, routes};
use crate::state::{Api, ApiState};

#[cfg(feature = "openapi")]
use {
    crate::error::ProblemDocument,
    crate::openapi::refusals::{
        ANY, INVALID, NEEDS_UPGRADE, OVERLOADED, Refused, UNKNOWN_FIELD, WRITE,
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
        Refused::<{ ANY }>,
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
    Ok(Answer::json(&view).read(Consistency::Stale))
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
        Refused::<{ ANY }>,
    ),
))]
async fn samples(api: Api, _: Query<()>) -> HandlerResult {
    let samples = api.registry.samples().into_iter().map(SampleView::from).collect();
    Ok(Answer::json(&SamplesView { samples }).read(Consistency::Stale))
}

/// Raises the cluster's level (the version of its commands and records) to the highest one that
/// this binary supports. Upgrade all nodes first: older binaries cannot be members afterwards.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/cluster/upgrade",
    operation_id = "upgradeCluster",
    tag = "cluster",
    responses(
        (status = 200, description = "The cluster has this level.", body = UpgradedView),
        Refused::<{ WRITE | NEEDS_UPGRADE }>,
    ),
))]
async fn upgrade(api: Api, _: Query<()>) -> HandlerResult {
    api.registry.check_grants(|grants| grants.require_for_all(Level::Admin))?;
    let status = api.current_cluster().await?;
    // This node may itself be among those that are not upgraded yet.
    let answers = status.nodes.iter().filter_map(|node| node.answer.as_ref());
    let level = answers.map(|answer| answer.level).fold(Binary::this().level, u32::max);
    let outdated: Vec<_> = status.nodes.iter().filter_map(|node| outdated(node, level)).collect();
    if !outdated.is_empty() {
        let detail = format!(
            "the cluster stays at level {}, because {}; start a version of level {level} there",
            status.level,
            outdated.join(" and "),
        );
        return Err(ApiError::needs_upgrade(detail));
    }
    let (revision, level) = api.propose(RaiseLevel { level }).await?;
    Ok(Answer::json(&UpgradedView { level, revision }).at(revision))
}

/// Returns why `node` blocks an upgrade of the cluster to `level`, or `None` if it supports that.
fn outdated(node: &ClusterNode, level: u32) -> Option<String> {
    let ClusterNode { id, answer, .. } = node;
    match answer {
        None => Some(format!("node {id} does not answer")),
        Some(answer) if answer.level < level => {
            Some(format!("node {id} runs version {} of level {}", answer.version, answer.level))
        }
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
        Refused::<{ ANY }>,
    ),
))]
async fn node(api: Api, _: Query<()>) -> HandlerResult {
    let status = api.registry.node();
    let applied = Revision(status.applied);
    Ok(Answer::json(&NodeView::from(status)).at(applied).read(Consistency::Stale))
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
        Refused::<{ ANY }>,
    ),
))]
async fn diagnostics(api: Api, _: Query<()>) -> HandlerResult {
    api.registry.check_grants(|grants| grants.require_for_all(Level::Admin))?;
    let settings = api.options.settings.clone();
    let log = (api.options.log)();
    Ok(Answer::json(&DiagnosticsView { time: Moment(wall_ms()), settings, log }))
}

/// Liveness check: answers as long as the process runs.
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
        Refused::<{ OVERLOADED }>,
    ),
))]
async fn livez(_counted_as_unsecured: Result<Api, ApiError>) -> Answer {
    Answer::text("ok\n")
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
        Refused::<{ UNKNOWN_FIELD | INVALID }>,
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
        reasons.for_each(|reason| "the reason is shown only with a token".clone_into(reason));
    }
    let listing = listing(&status.checks);
    match (status.is_ready(), verbose) {
        (true, true) => Ok(Answer::text(listing).into_response()),
        (true, false) => Ok(Answer::text("ok\n").into_response()),
        (false, true) => {
            let not_ready = ApiError::not_ready("").status();
            Ok((not_ready, Answer::text(listing)).into_response())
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
