//! Request coalescing (single-flight): concurrent identical list requests share one response.
//!
//! A change wakes all long polls on its app at the same time, and there may be thousands. They wait
//! here instead of in the background threads' queue, so that each distinct request takes at most
//! one slot in that queue.

use std::convert::Infallible;
use std::future::Future;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::response::IntoResponse;
use bytes::Bytes;
use flate2::write::GzEncoder;
use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, VARY};
use http::request::Parts;
use http::{HeaderValue, Response};
use roster_registry::names::Revision;
use roster_registry::version::Version;
use roster_util::weak_map::WeakMap;
use tokio::time::Instant;

use crate::error::ApiError;
use crate::http::frames::Frames;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::background::{self, INLINE_ITEMS_MAX, YieldTimer};
use crate::registry::IfBusy;
use crate::state::Api;

/// Minimum size in bytes of a body that is compressed. A smaller body fits into a single packet
/// anyway.
const COMPRESSED_BYTES_MIN: usize = 1_400;

/// Number of bytes to compress between checks of whether to yield to other tasks.
const STEP_BYTES: usize = 64 * 1024;

/// The compression that a client accepts (`Accept-Encoding`).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Compression {
    None,
    Gzip,
}

impl<S: Send + Sync> FromRequestParts<S> for Compression {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let values = parts.headers.get_all(ACCEPT_ENCODING).iter();
        let mut codings = values.filter_map(|value| value.to_str().ok()).flat_map(|v| v.split(','));
        let accepts_gzip = codings.any(|coding| {
            let (name, weight) = coding.split_once(';').unwrap_or((coding, "q=1"));
            let weight = weight.trim().strip_prefix("q=").and_then(|q| q.parse::<f32>().ok());
            name.trim().eq_ignore_ascii_case("gzip") && weight.is_some_and(|weight| weight > 0.0)
        });
        Ok(if accepts_gzip { Self::Gzip } else { Self::None })
    }
}

/// A request for a list, whose response is shared with concurrent identical requests.
pub struct ListRequest {
    /// Identifies the response. The key must include the route and all inputs that affect the
    /// response, except for the replicated state.
    key: String,
    compression: Compression,
    if_busy: IfBusy,
}

impl ListRequest {
    /// Creates a request for a list with many items. Background threads build these lists, and the
    /// request is rejected if their queue is full.
    pub fn long(key: String, compression: Compression) -> Self {
        Self { key, compression, if_busy: IfBusy::Reject }
    }

    /// Creates a list request. `instances` is the length of the list.
    ///
    /// The length determines what happens if the threads that render lists are overloaded. A
    /// request for a long list is rejected, but a request for a short list waits. This allows a
    /// client to request the instance lists of a thousand apps at once.
    pub fn about(instances: usize, key: String, compression: Compression) -> Self {
        let if_busy = if instances <= INLINE_ITEMS_MAX { IfBusy::Wait } else { IfBusy::Reject };
        Self { key, compression, if_busy }
    }
}

/// The most recent result of a [`ListRequest`], which may be an error.
struct LastResponse {
    revision: Revision,
    ended: Instant,
    result: Result<Response<Vec<Bytes>>, ApiError>,
}

/// A mutex around the last response. Identical requests take it one at a time, and either reuse the
/// response or render a new one.
type Queue = tokio::sync::Mutex<Option<LastResponse>>;

/// The list requests that are in progress. Identical requests share a queue, which caches their
/// latest response. That response is freed when the last request in the queue ends.
type PendingRequests = WeakMap<(String, Compression), Queue>;

/// A function that renders a response. It is boxed so that the coalescing code is compiled only
/// once.
type Render = dyn FnOnce(Api, Arc<Version>) -> BoxFuture<'static, HandlerResult> + Send;

impl Api {
    /// Renders a response by running `respond` in the background, or reuses the response of a
    /// concurrent identical request.
    ///
    /// The `read` argument is the version of the state against which this request was authorized. A
    /// response is reused only if it is at least as new as that version. `respond` may also receive
    /// a newer version.
    ///
    /// The result of `respond` must be the same for all clients. `respond` must not wait for the
    /// leader or for a change.
    pub fn shared_response<F: Future<Output = HandlerResult> + Send + 'static>(
        &self,
        request: ListRequest,
        read: Arc<Version>,
        respond: impl FnOnce(Api, Arc<Version>) -> F + Send + 'static,
    ) -> BoxFuture<'_, HandlerResult> {
        self.share(request, read, Box::new(|api, version| respond(api, version).boxed())).boxed()
    }

    async fn share(
        &self,
        ListRequest { key, compression, if_busy }: ListRequest,
        read: Arc<Version>,
        respond: Box<Render>,
    ) -> HandlerResult {
        let requested_at = Instant::now();
        let wanted = read.revision();
        let access = read.catalog.access().clone();
        // The request may wait for a long time, so hold the version only through an evictable pin.
        let pinned = self.pinned_versions().keep(&read);
        drop(read);
        let queue =
            self.cache::<PendingRequests>().get_or_insert_with((key, compression), Queue::default);
        // Acquire the seat before the lock, so that other tokens do not queue behind a token that
        // has used up its share.
        let _seat = self.registry.budget.seat(if_busy.into()).await?;
        let mut last = queue.lock().await;
        let is_good = |last: &&LastResponse| {
            last.revision >= wanted && (last.result.is_ok() || last.ended > requested_at)
        };
        let result = if let Some(last) = last.as_ref().filter(is_good) {
            last.result.clone()
        } else {
            // If requests are queueing, render the newest state, which is recent enough for all of
            // them.
            let api = self.clone();
            let pinned = last.is_none().then_some(pinned);
            let work = async move {
                let version = pinned.and_then(|pinned| pinned.get());
                let version = version.unwrap_or_else(|| api.registry.newest());
                let revision = version.revision();
                let result = match respond(api, version).await {
                    Ok(response) => Ok(buffered(response.at(revision), compression).await),
                    Err(rejected) => Err(rejected),
                };
                (revision, result)
            };
            let (revision, result) = background::run(&*self.registry, work, if_busy)
                .await
                .unwrap_or_else(|busy| (self.registry.newest().revision(), Err(busy)));
            *last = Some(LastResponse { revision, ended: Instant::now(), result: result.clone() });
            result
        };
        if last.as_ref().is_some_and(|last| last.revision > wanted) {
            self.registry.require_same_grants(&access)?;
        }
        Ok(ApiResponse::from(result?.map(|frames| Body::new(Frames::new(frames)))))
    }
}

/// Buffers a response so that it can be sent many times, and compresses it if it is large enough.
async fn buffered(response: ApiResponse, compression: Compression) -> Response<Vec<Bytes>> {
    let (mut parts, body) = response.into_response().into_parts();
    // The bodies of lists are in memory, so reading them cannot fail.
    let mut frames: Vec<Bytes> = body.into_data_stream().try_collect().await.unwrap_or_default();
    let bytes: usize = frames.iter().map(Bytes::len).sum();
    if compression == Compression::Gzip
        && bytes >= COMPRESSED_BYTES_MIN
        && let Ok(compressed) = gzip(&frames).await
    {
        frames = vec![compressed];
        parts.headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        parts.headers.insert(VARY, ACCEPT_ENCODING.into());
    }
    Response::from_parts(parts, frames)
}

async fn gzip(frames: &[Bytes]) -> std::io::Result<Bytes> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    let mut timer = YieldTimer::within(Duration::MAX);
    for frame in frames {
        for step in frame.chunks(STEP_BYTES) {
            let _ = timer.maybe_yield().await;
            encoder.write_all(step)?;
        }
    }
    encoder.finish().map(Bytes::from)
}
