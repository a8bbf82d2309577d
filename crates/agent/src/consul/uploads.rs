//! Reads the bodies of requests, and limits the memory and the time that this takes.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use http_body_util::BodyExt;
use roster_registry::limits::VALUE_BYTES_MAX;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::rejection::{Rejection, bad_request};

/// Maximum size of a request's body on any route. It has room for the largest value in base64.
const UPLOAD_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;

/// Maximum total size of the bodies that are being read or handled for one token. Further requests wait.
const UPLOADS_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Bodies up to this size never wait, so that large ones cannot delay a lock or a check's report.
const SMALL_BYTES: usize = 16 * 1024;

/// Maximum time until a body is complete, including the wait for memory.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(60);

/// Size up to which a rejected body is still read. A client that cannot finish sending reports a
/// broken connection instead of the rejection.
const DISCARDED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The memory for the bodies of one token's requests.
pub(super) struct Uploads(Semaphore);

impl Uploads {
    pub fn new() -> Arc<Self> {
        Arc::new(Self(Semaphore::new(UPLOADS_BYTES_MAX)))
    }
}

/// Middleware that reads the whole body before it passes the request on.
pub(super) async fn buffer(
    State(uploads): State<Arc<Uploads>>,
    request: Request,
    next: Next,
) -> Result<Response, Rejection> {
    if request.body().is_end_stream() {
        return Ok(next.run(request).await);
    }
    let (parts, body) = request.into_parts();
    let size = body.size_hint().upper().unwrap_or(u64::MAX).min(UPLOAD_BYTES_MAX as u64) as usize;
    let reserved = if size <= SMALL_BYTES { 0 } else { size as u32 };
    let upload = async { (uploads.0.acquire_many(reserved).await, read(body).await) };
    let (_permit, bytes) = timeout(UPLOAD_TIME_MAX, upload).await.map_err(|_| {
        let why = format!("the body was not read within {UPLOAD_TIME_MAX:?}; send fewer large requests at once, and retry\n");
        (StatusCode::INTERNAL_SERVER_ERROR, why)
    })?;
    Ok(next.run(Request::from_parts(parts, bytes?.into())).await)
}

async fn read(mut body: Body) -> Result<Bytes, Rejection> {
    let mut bytes = Vec::new();
    let mut total = 0;
    while total <= DISCARDED_BYTES_MAX
        && let Some(frame) = body.frame().await
    {
        let frame = frame.map_err(|why| bad_request(format!("the body is incomplete: {why}")))?;
        let data = frame.into_data().unwrap_or_default();
        total += data.len();
        if total <= UPLOAD_BYTES_MAX {
            bytes.extend_from_slice(&data);
        }
    }
    if total > UPLOAD_BYTES_MAX {
        // OpenTofu looks for the words "too large", and then splits its state.
        let why = format!(
            "the body is too large: a value or a registration may have at most {VALUE_BYTES_MAX} bytes\n"
        );
        return Err((StatusCode::PAYLOAD_TOO_LARGE, why));
    }
    Ok(bytes.into())
}
