//! Counts the memory of requests, answers and watches towards the caller's [`Budget`], until it is
//! freed: for a response, that is when the client has taken its last byte.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{FutureExt, TryStreamExt};
use http::header::CONTENT_LENGTH;
use http::{Request, StatusCode, Version};
use http_body::Body as _;
use parking_lot::Mutex;
use roster_registry::events::{Change, EventFilter};
use roster_registry::names::Revision;

use crate::error::ApiError;
use crate::http::budget::{Budget, Claim, Resource};
use crate::http::class::Class;
use crate::http::frames::Frames;
use crate::registry::{Feed, FeedItem};

/// Memory of a request without its body, in bytes.
const REQUEST_BYTES: usize = 4 * 1024;

/// Size in bytes from which a response, or a watch's next changes, are counted. Smaller ones are a
/// part of what each connection and each watch may take, except with HTTP/2, where a connection has
/// many answers at once.
const COUNTED_BYTES_MIN: usize = 16 * 1024;

/// Memory for each buffer of a response, in bytes. Smaller buffers are not worth sharing.
const FRAME_BYTES: usize = 64;

/// Memory for each header of a request without its texts, in bytes.
const HEADER_BYTES: usize = 128;

/// Memory for each app and lock that a watch names, in bytes.
const WATCHED_NAME_BYTES: usize = 512;

/// The claims of one request. The middleware puts it into the request's extensions, and it begins
/// to count once the caller is known.
#[derive(Clone)]
pub(crate) struct InFlight {
    resource: Resource,
    is_read: bool,
    /// With HTTP/2, the size of the request's head, which is not in a buffer of the connection.
    stream_bytes: Option<usize>,
    admitted: Arc<Mutex<Option<Admitted>>>,
}

type Admitted = (Budget, Vec<Claim>);

impl InFlight {
    pub fn new(request: &Request<Body>, class: Class) -> Self {
        let stream_bytes = (request.version() == Version::HTTP_2).then(|| {
            let target = request.uri().path_and_query().map_or(0, |it| it.as_str().len());
            let headers = request.headers().iter();
            target
                + headers
                    .map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len())
                    .sum::<usize>()
        });
        let resource = if class.is_priority { Resource::Priority } else { Resource::Traffic };
        let is_read = class.only_reads || (request.method().is_safe() && !class.writes_on_get);
        Self { resource, is_read, stream_bytes, admitted: Arc::default() }
    }

    pub fn is_priority(&self) -> bool {
        self.resource == Resource::Priority
    }

    /// Begins to count the request, unless its caller has too much in flight.
    pub fn admit(&self, budget: &Budget) -> Result<(), ApiError> {
        let claim = budget.claim(self.resource, REQUEST_BYTES + self.stream_bytes.unwrap_or(0))?;
        *self.admitted.lock() = Some((budget.clone(), vec![claim]));
        Ok(())
    }

    /// Counts more bytes until the request is answered, unless its caller has too much in flight.
    pub fn grow(&self, bytes: usize) -> Result<(), ApiError> {
        if let Some((budget, claims)) = &mut *self.admitted.lock() {
            claims.push(budget.claim(self.resource, bytes)?);
        }
        Ok(())
    }

    /// See [`Budget::take_turn`].
    pub async fn take_turn(&self) {
        let budget = self.admitted.lock().as_ref().map(|(budget, _)| budget.clone());
        if let Some(budget) = budget {
            budget.take_turn().await;
        }
    }

    /// Ends the request's claims, and counts its response instead. A response that the caller has no
    /// room for is replaced by an error, unless it tells the outcome of a write. Returns whether the
    /// answer is counted.
    pub fn respond(&self, response: &mut Response) -> bool {
        // The body of an error is written later.
        if response.extensions().get::<ApiError>().is_some() {
            return false;
        }
        let Some(budget) = self.end() else { return false };
        match self.count(response, &budget, self.resource) {
            Err(full) if self.is_read => {
                *response = full.into_response();
                false
            }
            Ok(()) | Err(_) => true,
        }
    }

    /// Ends the request's claims, and returns the budget that they were made on.
    fn end(&self) -> Option<Budget> {
        self.admitted.lock().take().map(|(budget, _)| budget)
    }

    /// Counts an error, or a response that needs no token. If the caller is unknown or has no room,
    /// it counts towards a budget that all callers share, and loses its body if that is full.
    pub fn respond_otherwise(&self, response: &mut Response, shared: &Budget) {
        let own = self.end().filter(|own| own.check_room(self.resource, 0).is_ok());
        let (budget, resource) =
            own.as_ref().map_or((shared, Resource::Traffic), |own| (own, self.resource));
        if self.count(response, budget, resource).is_err() && self.stream_bytes.is_some() {
            *response.body_mut() = Body::empty();
            response.headers_mut().remove(CONTENT_LENGTH);
            if response.status().is_success() {
                *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            }
        }
    }

    /// Counts a response until it is sent, and tells whether there was room for it.
    fn count(
        &self,
        response: &mut Response,
        budget: &Budget,
        resource: Resource,
    ) -> Result<(), ApiError> {
        let bytes = response.body().size_hint().exact().unwrap_or(0) as usize;
        if bytes == 0 || (bytes < COUNTED_BYTES_MIN && self.stream_bytes.is_none()) {
            return Ok(());
        }
        // A body of known size is in memory, so reading it neither waits nor fails.
        let frames = std::mem::take(response.body_mut()).into_data_stream().try_collect();
        let mut frames: Vec<Bytes> = frames.now_or_never().and_then(Result::ok).unwrap_or_default();
        let room = budget.check_room(resource, bytes);
        let own = budget.claim_anyway(resource, REQUEST_BYTES + frames.len() * FRAME_BYTES);
        let shared = budget.claim_shared(resource, address_of(&frames), bytes);
        let last = frames.pop().map(|last| holding(last, (own, shared)));
        frames.extend(last);
        *response.body_mut() = Body::new(Frames::new(frames));
        room.and(budget.check_quota(resource))
    }
}

/// Returns a number that is the same for answers that consist of the same buffers in memory.
fn address_of(frames: &[Bytes]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for frame in frames.iter().filter(|frame| frame.len() > FRAME_BYTES) {
        (frame.as_ptr(), frame.len()).hash(&mut hasher);
    }
    hasher.finish()
}

/// Returns the same bytes, which drop `claims` once they are sent.
pub(crate) fn holding(bytes: Bytes, claims: impl Send + 'static) -> Bytes {
    struct Holding<C>(Bytes, C);

    impl<C> AsRef<[u8]> for Holding<C> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    Bytes::from_owner(Holding(bytes, claims))
}

/// The claims for a subscription to changes.
pub(crate) struct WatchClaims {
    budget: Budget,
    _watch: Claim,
    _names: Option<Claim>,
    /// For the changes that the reader got last. They may have left the watch cache by now.
    changes: Vec<Arc<Claim>>,
}

impl WatchClaims {
    /// Fails if the caller has too many watches.
    pub fn new(budget: &Budget, interest: &EventFilter) -> Result<Self, ApiError> {
        let names =
            interest.apps.iter().flatten().count() + interest.locks.iter().flatten().count();
        let bytes = Some(names * WATCHED_NAME_BYTES).filter(|bytes| *bytes >= COUNTED_BYTES_MIN);
        Ok(Self {
            budget: budget.clone(),
            _watch: budget.claim(Resource::Watches, 1)?,
            _names: bytes.map(|bytes| budget.claim(Resource::Traffic, bytes)).transpose()?,
            changes: Vec::new(),
        })
    }

    /// Returns the feed with these claims attached. It ends as lagging if it has changes for a
    /// caller with too much in flight.
    pub fn attach(self, feed: Box<dyn Feed>) -> Box<dyn Feed> {
        Box::new(CountedFeed { feed, claims: self })
    }
}

struct CountedFeed {
    feed: Box<dyn Feed>,
    claims: WatchClaims,
}

#[async_trait]
impl Feed for CountedFeed {
    async fn next(&mut self, max_wait: Duration) -> FeedItem {
        let WatchClaims { budget, changes: held, .. } = &mut self.claims;
        *held = Vec::new();
        let item = self.feed.next(max_wait).await;
        let bytes = |change: &Arc<Change>| change.bytes() as usize;
        if let FeedItem::Changes(changes) = &item
            && let total @ COUNTED_BYTES_MIN.. = changes.iter().map(bytes).sum()
        {
            if budget.check_room(Resource::Traffic, total).is_err() {
                return FeedItem::Lagging(Revision(changes[0].at.revision.0 - 1));
            }
            let claim = |change| {
                budget.claim_shared(Resource::Traffic, Arc::as_ptr(change) as u64, bytes(change))
            };
            *held = changes.iter().map(claim).collect();
        }
        item
    }
}
