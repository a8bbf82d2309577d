//! One answer for all requests that ask the same question at the same time.
//!
//! A change wakes every blocking query of its app at once, and there may be thousands. They queue
//! here and not for the background threads, so that a question occupies at most one place there.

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
use tokio::time::Instant;

use crate::error::ApiError;
use crate::http::frames::Frames;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::http::weak_map::WeakMap;
use crate::reads::background::{self, INLINE_ITEMS_MAX, YieldTimer};
use crate::registry::IfBusy;
use crate::state::Api;

/// Size from which a body is compressed. A shorter one fits into a single packet anyway.
const COMPRESSED_BYTES_MIN: usize = 1_400;

/// Number of bytes that are compressed without yielding to other tasks.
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

/// A request for a list.
pub struct Question {
    /// Names the route, and everything but the state on which the response depends.
    text: String,
    compression: Compression,
    if_busy: IfBusy,
}

impl Question {
    /// Returns a question that is rejected if too much long work waits.
    pub fn long(text: String, compression: Compression) -> Self {
        Self { text, compression, if_busy: IfBusy::Reject }
    }

    /// Returns a question about a number of instances. One about few is never rejected, since a
    /// single client may ask about each of a thousand apps at once.
    pub fn about(instances: usize, text: String, compression: Compression) -> Self {
        let if_busy = if instances <= INLINE_ITEMS_MAX { IfBusy::Wait } else { IfBusy::Reject };
        Self { text, compression, if_busy }
    }
}

/// The last response to a question, or the last error.
struct LastResponse {
    revision: Revision,
    ended: Instant,
    result: Result<Response<Vec<Bytes>>, ApiError>,
}

/// The requests with one question take this lock in turn.
type Queue = tokio::sync::Mutex<Option<LastResponse>>;

/// The questions that requests are asking. A response is freed with the last of its requests.
type Questions = WeakMap<(String, Compression), Queue>;

/// Makes a response. It is boxed, so that the code that shares answers is compiled only once.
type Render = dyn FnOnce(Api, Arc<Version>) -> BoxFuture<'static, HandlerResult> + Send;

impl Api {
    /// Runs `response` in the background, unless another request with the same question has a response
    /// that is at least as new as `read`, the state that this request was permitted to read.
    ///
    /// `response` may get a newer state than `read`. It must not depend on the caller, and must not
    /// wait for the leader or for a change.
    pub fn shared_response<F: Future<Output = HandlerResult> + Send + 'static>(
        &self,
        question: Question,
        read: Arc<Version>,
        respond: impl FnOnce(Api, Arc<Version>) -> F + Send + 'static,
    ) -> BoxFuture<'_, HandlerResult> {
        self.share(question, read, Box::new(|api, version| respond(api, version).boxed())).boxed()
    }

    async fn share(
        &self,
        Question { text, compression, if_busy }: Question,
        read: Arc<Version>,
        respond: Box<Render>,
    ) -> HandlerResult {
        let asked = Instant::now();
        let wanted = read.revision();
        let access = read.catalog.access().clone();
        // A request may wait long, and must not keep all that changes meanwhile.
        let kept = self.pinned_versions().keep(&read);
        drop(read);
        let queue = self.cache::<Questions>().get_or_make((text, compression), Queue::default);
        // This comes first, so that other tokens do not wait behind one that has used up its share.
        let _seat = self.registry.budget.seat(if_busy.into()).await?;
        let mut last = queue.lock().await;
        let is_good = |last: &&LastResponse| {
            last.revision >= wanted && (last.result.is_ok() || last.ended > asked)
        };
        let result = if let Some(last) = last.as_ref().filter(is_good) {
            last.result.clone()
        } else {
            // Where requests queue, only the newest state is new enough for all of them.
            let api = self.clone();
            let kept = last.is_none().then_some(kept);
            let work = async move {
                let version = kept.and_then(|kept| kept.get());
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

/// Returns a response in a form that can be sent many times, compressed if that is worth it.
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
