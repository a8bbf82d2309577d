//! `GET /openapi.json`: the description of the API.

use std::sync::LazyLock;

use axum::response::Response;
use bytes::Bytes;
use http::HeaderMap;
use twox_hash::XxHash64;
use utoipa_axum::routes;

use crate::http::answer::cacheable;
use crate::openapi::parameters::Cached;
use crate::openapi::refusals::{OVERLOADED, Refused};
use crate::state::ApiRouter;

/// The encoded document and its ETag, built on first use.
static DOCUMENT: LazyLock<(Bytes, String)> = LazyLock::new(|| {
    let json = crate::openapi::encode(super::router().into_openapi());
    let tag = format!("\"{:016x}\"", XxHash64::oneshot(0, &json));
    (json.into(), tag)
});

pub(super) fn router() -> ApiRouter {
    ApiRouter::new().routes(routes!(document))
}

/// Returns this OpenAPI document.
#[utoipa::path(
    get,
    path = "/openapi.json",
    operation_id = "readOpenApi",
    tag = "cluster",
    params(Cached),
    responses(
        (status = 200, description = "The document.", body = Value, headers(("ETag" = String))),
        (status = 304, description = "The client's copy is current.", headers(("ETag" = String))),
        Refused::<{ OVERLOADED }>,
    ),
)]
async fn document(headers: HeaderMap) -> Response {
    let (json, tag) = &*DOCUMENT;
    cacheable(&headers, tag, "application/json", json.clone())
}
