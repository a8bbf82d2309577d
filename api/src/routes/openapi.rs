//! Handler for `GET /openapi.json`, the description of the API.

use std::sync::LazyLock;

use axum::response::Response;
use bytes::Bytes;
use http::HeaderMap;
use twox_hash::XxHash64;

use crate::http::response::cacheable;
use crate::route::{Routes, routes};

#[cfg(feature = "openapi")]
use {
    crate::openapi::parameters::Cached,
    crate::openapi::rejections::{OVERLOADED, Rejected},
};

/// The OpenAPI document, which `crate::openapi` generates and a test keeps up to date.
const DOCUMENT: &[u8] = include_bytes!("../../openapi.json");

pub(super) fn routes() -> Routes {
    routes! {
        GET "/openapi.json" => document;
    }
}

/// Returns this OpenAPI document.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/openapi.json",
    operation_id = "readOpenApi",
    tag = "cluster",
    params(Cached),
    responses(
        (status = 200, description = "The document.", body = Value, headers(("ETag" = String))),
        (status = 304, description = "The client's copy is current.", headers(("ETag" = String))),
        Rejected::<{ OVERLOADED }>,
    ),
))]
async fn document(headers: HeaderMap) -> Response {
    static TAG: LazyLock<String> =
        LazyLock::new(|| format!("\"{:016x}\"", XxHash64::oneshot(0, DOCUMENT)));
    cacheable(&headers, &TAG, "application/json", Bytes::from_static(DOCUMENT))
}
