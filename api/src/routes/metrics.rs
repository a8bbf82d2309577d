//! Handler for `/metrics`, which Prometheus scrapes.

use axum::response::{IntoResponse, Response};
use http::HeaderMap;
use http::header::{ACCEPT, CONTENT_TYPE};

use crate::error::ApiError;
use crate::http::query::Query;
use crate::registry::Exposition;
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use crate::openapi::rejections::{ANY, NOT_READY, Rejected, TIMEOUT};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/metrics" => metrics [is_priority];
    }
}

/// Returns all metrics of this node for Prometheus. Works without a leader and while the node is
/// loading.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/metrics",
    operation_id = "readMetrics",
    tag = "health",
    responses(
        (
            status = 200,
            description = "All metrics: as OpenMetrics, or in the older text format if the client accepts only that.",
            content(
                (String = "application/openmetrics-text; version=1.0.0; charset=utf-8"),
                (String = "text/plain; version=0.0.4; charset=utf-8"),
            ),
        ),
        Rejected::<{ ANY | NOT_READY | TIMEOUT }>,
    ),
))]
// Renders the metrics on a background thread, since that is expensive.
async fn metrics(api: Api, headers: HeaderMap, _: Query<()>) -> Result<Response, ApiError> {
    let form = wanted(&headers);
    let registry = api.registry.clone();
    let render = async move { registry.metrics(form) };
    let text = api.run_when_free(render).await?;
    Ok(([(CONTENT_TYPE, form.content_type())], text).into_response())
}

/// Chooses OpenMetrics unless the client accepts only the older text format.
fn wanted(headers: &HeaderMap) -> Exposition {
    let accepts = |word: &str| {
        let accepted = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
        accepted.into_iter().any(|value| value.contains(word))
    };
    if accepts("text/plain") && !accepts("application/openmetrics-text") {
        Exposition::Text
    } else {
        Exposition::OpenMetrics
    }
}
