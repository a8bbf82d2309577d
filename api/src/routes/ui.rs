//! `/ui/`: serves the dashboard's files from the directory `ui`. The dashboard uses the public API
//! like any other client.

use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::{
    ACCEPT, CONTENT_SECURITY_POLICY, HeaderValue, LOCATION, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, StatusCode};
use include_dir::{Dir, include_dir};
use twox_hash::XxHash64;

use crate::error::ApiError;
use crate::http::response::cacheable;
use crate::route::{Routes, routes};

#[cfg(feature = "openapi")]
use {
    crate::openapi::parameters::{Cached, DashboardFile},
    crate::openapi::rejections::{INVALID, OVERLOADED, Rejected, UNKNOWN_ROUTE},
};

/// The content security policy. Instance names are arbitrary client input. If a bug renders a name
/// as HTML, this policy keeps it from running scripts or contacting other sites.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
     connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
);

/// All files of the dashboard, embedded in the binary. Requests are served only from these, so no
/// path can reach the file system.
static FILES: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/ui");

pub(super) fn routes() -> Routes {
    routes! {
        GET "/" => root;
        GET "/ui" => redirect;
        GET "/ui/" => index;
        GET "/ui/{*file}" => file;
    }
}

/// Redirects browsers to the dashboard; other clients get 404.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/",
    operation_id = "root",
    tag = "dashboard",
    responses(
        (status = 307, description = "The dashboard is at `ui/`."),
        Rejected::<{ UNKNOWN_ROUTE | OVERLOADED }>,
    ),
))]
async fn root(headers: HeaderMap) -> Result<Response, ApiError> {
    let html = |accept: &HeaderValue| accept.to_str().is_ok_and(|text| text.contains("text/html"));
    if headers.get_all(ACCEPT).iter().any(html) {
        Ok(redirect().await)
    } else {
        Err(ApiError::unknown_route())
    }
}

/// Redirects to `/ui/`.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/ui",
    operation_id = "dashboardDirectory",
    tag = "dashboard",
    responses(
        (status = 307, description = "The dashboard is at `ui/`."),
        Rejected::<{ OVERLOADED }>,
    ),
))]
async fn redirect() -> Response {
    let to = [(LOCATION, HeaderValue::from_static("ui/"))];
    (StatusCode::TEMPORARY_REDIRECT, to).into_response()
}

/// Serves the dashboard.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/ui/",
    operation_id = "dashboard",
    tag = "dashboard",
    params(Cached),
    responses(
        (
            status = 200,
            description = "The dashboard's page.",
            body = String,
            content_type = "text/html",
            headers(("ETag" = String)),
        ),
        (status = 304, description = "The client's copy is current.", headers(("ETag" = String))),
        Rejected::<{ OVERLOADED }>,
    ),
))]
async fn index(headers: HeaderMap) -> Result<Response, ApiError> {
    serve("index.html", &headers)
}

/// Serves a file of the dashboard.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/ui/{*file}",
    operation_id = "dashboardFile",
    tag = "dashboard",
    params(DashboardFile, Cached),
    responses(
        (
            status = 200,
            description = "The file.",
            content((String = "text/html"), (String = "text/css"), (String = "text/javascript"), (String = "image/svg+xml")),
            headers(("ETag" = String)),
        ),
        (status = 304, description = "The client's copy is current.", headers(("ETag" = String))),
        Rejected::<{ INVALID | UNKNOWN_ROUTE | OVERLOADED }>,
    ),
))]
async fn file(Path(name): Path<String>, headers: HeaderMap) -> Result<Response, ApiError> {
    serve(&name, &headers)
}

fn serve(name: &str, request_headers: &HeaderMap) -> Result<Response, ApiError> {
    // `get_file` also accepts non-canonical paths, such as `pages//app.js`, so require an exact
    // match.
    let file = FILES.get_file(name).filter(|file| file.path().as_os_str() == name);
    let (file, content_type) = file.zip(content_type(name)).ok_or_else(ApiError::unknown_route)?;
    let tag = format!("\"{:016x}\"", XxHash64::oneshot(0, file.contents()));
    let mut response =
        cacheable(request_headers, &tag, content_type, Bytes::from_static(file.contents()));
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, POLICY);
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    Ok(response)
}

fn content_type(name: &str) -> Option<&'static str> {
    match name.rsplit_once('.')?.1 {
        "html" => Some("text/html; charset=utf-8"),
        "css" => Some("text/css; charset=utf-8"),
        "js" => Some("text/javascript; charset=utf-8"),
        "svg" => Some("image/svg+xml"),
        _ => None,
    }
}
