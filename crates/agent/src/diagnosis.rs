//! Serves the findings that `roster diagnose` prints about this host. The agent makes the checks
//! itself, because only it has its own addresses, CAs and token.
//!
//! Both routes respond with a JSON list of [`Finding`]s, and exist only on loopback ports.

mod app;
mod finding;
mod host;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::header::CONTENT_TYPE;

pub use self::finding::{CLUSTER, Finding, Severity};
use crate::agent::Agent;

/// The route that checks the agent, and its path to each node.
pub const HOST_PATH: &str = "/diagnosis";

/// The route that explains the instances of an app. The app's name follows as another segment.
pub const APPS_PATH: &str = "/diagnosis/apps";

pub(crate) fn router(agent: &Agent) -> Router {
    let of_host = async |State(agent)| respond(&host::check(&agent).await);
    let of_app =
        async |State(agent), Path::<String>(app)| respond(&app::explain(&agent, &app).await);
    Router::new()
        .route(HOST_PATH, get(of_host))
        .route(&format!("{APPS_PATH}/{{app}}"), get(of_app))
        .with_state::<()>(agent.clone())
}

fn respond(findings: &[Finding]) -> Response {
    let body = serde_json::to_string(findings).unwrap_or_default();
    ([(CONTENT_TYPE, "application/json")], body).into_response()
}
