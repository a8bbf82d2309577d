//! Builders for successful responses.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, HeaderName, HeaderValue, IF_NONE_MATCH};
use http::{HeaderMap, StatusCode};
use roster_registry::names::Revision;
use roster_wire::headers::{CONSISTENCY, REVISION};
use serde::Serialize;

use crate::error::ApiError;
use crate::registry::{Consistency, Encoding};

pub type HandlerResult = Result<ApiResponse, ApiError>;

pub struct ApiResponse(Response);

const JSON: HeaderValue = HeaderValue::from_static("application/json");
const MSGPACK: HeaderValue = HeaderValue::from_static("application/msgpack");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// Initial capacity of the header map, large enough that most responses need no reallocation.
const HEADERS: usize = 8;

impl ApiResponse {
    fn new(content_type: HeaderValue, body: Body) -> Self {
        let mut response = Response::new(body);
        response.headers_mut().reserve(HEADERS);
        response.headers_mut().insert(CONTENT_TYPE, content_type);
        Self(response)
    }

    /// Creates a 200 response with a JSON body. Ignores encoding errors, because this crate's types
    /// cannot cause any.
    pub fn json(value: &impl Serialize) -> Self {
        Self::json_body(Body::from(serde_json::to_vec(value).unwrap_or_default()))
    }

    pub fn json_body(body: Body) -> Self {
        Self::new(JSON, body)
    }

    /// Creates a 200 response in the requested encoding.
    pub fn encoded(encoding: Encoding, value: &impl Serialize) -> Self {
        let body = encoding.write(value).into();
        match encoding {
            Encoding::Json => Self::new(JSON, body),
            Encoding::Msgpack => Self::new(MSGPACK, body),
        }
    }

    /// Creates a streaming 200 response, with headers that tell proxies not to cache or buffer it.
    pub fn stream(content_type: &'static str, body: Body) -> Self {
        let mut response = Self::new(HeaderValue::from_static(content_type), body);
        let headers = response.0.headers_mut();
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
        response
    }

    pub fn xml(body: Body) -> Self {
        Self::new(HeaderValue::from_static("application/xml"), body)
    }

    /// Creates a 200 response without a body.
    pub fn empty() -> Self {
        Self(Response::default())
    }

    /// Creates a 204 response.
    pub fn no_content() -> Self {
        Self(StatusCode::NO_CONTENT.into_response())
    }

    pub fn text(text: impl Into<Body>) -> Self {
        Self::new(TEXT, text.into())
    }

    /// Creates a 200 response with a binary file as its body.
    pub fn file(body: Body) -> Self {
        Self::new(HeaderValue::from_static("application/octet-stream"), body)
    }

    /// Changes the status to 201 if an object was created.
    pub fn created(mut self, created: bool) -> Self {
        if created {
            *self.0.status_mut() = StatusCode::CREATED;
        }
        self
    }

    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.0.headers_mut().insert(name, value);
        self
    }

    /// Sets the header `Roster-Revision`.
    pub fn at(mut self, revision: Revision) -> Self {
        self.0.headers_mut().insert(REVISION, revision.0.into());
        self
    }

    /// Sets the header `Roster-Consistency`.
    pub fn read(mut self, consistency: Consistency) -> Self {
        let value = HeaderValue::from_static(consistency.as_str());
        self.0.headers_mut().insert(CONSISTENCY, value);
        self
    }

    /// Sets the `ETag` to the revision of the object's last change. Clients send it back in
    /// `If-Match`.
    pub fn etag(mut self, revision: Revision) -> Self {
        if let Ok(tag) = HeaderValue::try_from(format!("\"r{revision}\"")) {
            self.0.headers_mut().insert(ETAG, tag);
        }
        self
    }
}

impl From<Response> for ApiResponse {
    fn from(response: Response) -> Self {
        Self(response)
    }
}

impl IntoResponse for ApiResponse {
    fn into_response(self) -> Response {
        self.0
    }
}

/// Returns 200 with a file, or 304 if the client's copy is current. `no-cache` makes browsers
/// revalidate on every use, so they see a new version immediately; the ETag avoids sending an
/// unchanged file again.
pub(crate) fn cacheable(
    request_headers: &HeaderMap,
    tag: &str,
    content_type: &'static str,
    file: Bytes,
) -> Response {
    let tags =
        request_headers.get_all(IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok());
    let mut tags = tags.flat_map(|tags| tags.split(',')).map(str::trim);
    // Proxies that compress responses make the `ETag` weak by adding the prefix `W/`.
    let is_current = tags.any(|known| known == "*" || known.trim_start_matches("W/") == tag);
    let mut response =
        if is_current { StatusCode::NOT_MODIFIED.into_response() } else { file.into_response() };
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    if let Ok(tag) = HeaderValue::try_from(tag) {
        headers.insert(ETAG, tag);
    }
    response
}
