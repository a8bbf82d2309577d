//! Charges the memory of requests, responses and watches to the caller's [`Budget`] until that
//! memory is freed. A response is charged until the client has read its last byte.

use std::collections::BTreeSet;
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
use roster_registry::names::{AppName, Revision};

use crate::error::ApiError;
use crate::http::budget::{Budget, Claim, Resource, WATCH_BYTES};
use crate::http::class::Class;
use crate::http::frames::Frames;
use crate::registry::{Feed, FeedItem};

/// Estimated memory usage of a request in bytes, excluding its body.
const REQUEST_BYTES: usize = 4 * 1024;

/// Minimum size in bytes at which a response, or a batch of changes for a watch, counts against the
/// caller's memory quota. Smaller ones are not tracked, because each connection and each watch has
/// a fixed memory allowance.
///
/// HTTP/2 responses count regardless of size, because one connection can carry many at once.
const COUNTED_BYTES_MIN: usize = 16 * 1024;

/// Estimated memory overhead of each buffer in a response body, in bytes. Buffers up to this size
/// are ignored when checking whether two responses share the same memory.
const FRAME_BYTES: usize = 64;

/// Estimated overhead per request header, excluding its name and value, in bytes.
const HEADER_BYTES: usize = 128;

/// Estimated memory per app or lock in a watch's filter, in bytes, excluding its name.
const WATCHED_NAME_BYTES: usize = 400;

/// Tracks the memory charged to the caller for one request. The middleware stores it in the
/// request's extensions, and charging starts once the caller is authenticated.
#[derive(Clone)]
pub(crate) struct InFlight {
    class: Class,
    is_read: bool,
    /// For HTTP/2, the size of the request's URI and headers, which are stored outside the
    /// connection's buffer. `None` for HTTP/1.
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
        let is_read = class.only_reads || (request.method().is_safe() && !class.writes_on_get);
        Self { class, is_read, stream_bytes, admitted: Arc::default() }
    }

    /// Returns whether the request is admitted even if the caller has used up its quotas.
    pub fn bypasses_quotas(&self) -> bool {
        self.class.is_priority || self.class.has_reserve
    }

    /// Returns the resource to which the request's next `bytes` are charged.
    fn resource(&self, budget: &Budget, bytes: usize) -> Resource {
        if self.class.is_priority {
            Resource::Priority
        } else if self.class.has_reserve && !budget.has_capacity(Resource::Traffic, bytes) {
            Resource::Reserve
        } else {
            Resource::Traffic
        }
    }

    /// Starts charging the request to `budget`. Fails if the caller has too many bytes in flight.
    pub fn admit(&self, budget: &Budget) -> Result<(), ApiError> {
        let bytes = REQUEST_BYTES + self.stream_bytes.unwrap_or(0);
        let claim = budget.claim(self.resource(budget, bytes), bytes)?;
        *self.admitted.lock() = Some((budget.clone(), vec![claim]));
        Ok(())
    }

    /// Charges `bytes` more to the caller for this request. The charge lasts until the response is
    /// ready. Fails if the caller has too many bytes in flight.
    pub fn grow(&self, bytes: usize) -> Result<(), ApiError> {
        if let Some((budget, claims)) = &mut *self.admitted.lock() {
            claims.push(budget.claim(self.resource(budget, bytes), bytes)?);
        }
        Ok(())
    }

    /// See [`Budget::yield_to_others`].
    pub async fn yield_to_others(&self) {
        let budget = self.admitted.lock().as_ref().map(|(budget, _)| budget.clone());
        if let Some(budget) = budget {
            budget.yield_to_others().await;
        }
    }

    /// Stops charging the caller for the request's memory, and charges it for the response instead.
    /// Returns whether the response was charged.
    ///
    /// If the response to a read exceeds the caller's quota, it is replaced by an error. The
    /// response to a write is always sent, because the client needs to know the outcome.
    pub fn respond(&self, response: &mut Response) -> bool {
        // The body of an error is written later.
        if response.extensions().get::<ApiError>().is_some() {
            return false;
        }
        let Some(budget) = self.end() else { return false };
        match self.count(response, &budget, self.resource(&budget, 0)) {
            Err(full) if self.is_read => {
                *response = full.into_response();
                false
            }
            Ok(()) | Err(_) => true,
        }
    }

    /// Releases the resources reserved for the request. Returns the `Budget` from which they were
    /// reserved.
    fn end(&self) -> Option<Budget> {
        self.admitted.lock().take().map(|(budget, _)| budget)
    }

    /// Charges the memory of a response to a budget. Used for error responses, and for requests
    /// that need no token.
    ///
    /// The caller's own budget is charged if possible. If the caller is unknown or over its quota,
    /// the `shared` budget is charged instead. If that budget is exhausted too and the request uses
    /// HTTP/2, the response is sent without its body.
    pub fn respond_otherwise(&self, response: &mut Response, shared: &Budget) {
        let own = self.end().filter(|own| own.has_capacity(self.resource(own, 0), 0));
        let (budget, resource) =
            own.as_ref().map_or((shared, Resource::Traffic), |own| (own, self.resource(own, 0)));
        if self.count(response, budget, resource).is_err() && self.stream_bytes.is_some() {
            *response.body_mut() = Body::empty();
            response.headers_mut().remove(CONTENT_LENGTH);
            if response.status().is_success() {
                *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            }
        }
    }

    /// Charges a response to `budget` until it is sent. Returns an error if this exceeds a limit,
    /// but charges the response either way.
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
        let capacity = budget.check_capacity(resource, bytes);
        let own = budget.claim_anyway(resource, REQUEST_BYTES + frames.len() * FRAME_BYTES);
        let shared = budget.claim_shared(resource, address_of(&frames), bytes);
        let last = frames.pop().map(|last| holding(last, (own, shared)));
        frames.extend(last);
        *response.body_mut() = Body::new(Frames::new(frames));
        capacity.and(budget.check_quota(resource))
    }
}

/// Returns a hash of the buffers' addresses, which is equal for responses that share the same
/// memory.
fn address_of(frames: &[Bytes]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for frame in frames.iter().filter(|frame| frame.len() > FRAME_BYTES) {
        (frame.as_ptr(), frame.len()).hash(&mut hasher);
    }
    hasher.finish()
}

/// Wraps `bytes` so that `claims` are dropped when the bytes have been sent and freed.
pub(crate) fn holding(bytes: Bytes, claims: impl Send + 'static) -> Bytes {
    struct Holding<C>(Bytes, C);

    impl<C> AsRef<[u8]> for Holding<C> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    Bytes::from_owner(Holding(bytes, claims))
}

/// Holds the share of the caller's quotas that one watch uses: one of the allowed watches, and the
/// watch's memory.
pub(crate) struct WatchClaims {
    budget: Budget,
    _watch: Claim,
    _filter: Claim,
    /// Counts the watch's latest batch of changes against the caller's memory budget. The watch
    /// keeps these changes in memory even after they are evicted from the watch cache.
    changes: Vec<Arc<Claim>>,
}

impl WatchClaims {
    /// Charges a new watch to `budget`. Fails if the caller has too many watches.
    ///
    /// [`EventFilter::names`] can change, so the owner of the feed charges them with
    /// [`claim_filter`].
    pub fn new(budget: &Budget, interest: &EventFilter) -> Result<Self, ApiError> {
        let apps = interest.apps.iter().flatten().map(AppName::as_str);
        let locks = interest.locks.iter().flatten().map(|lock| lock.name.as_str());
        Ok(Self {
            budget: budget.clone(),
            _watch: budget.claim(Resource::Watches, 1)?,
            _filter: claim_filter(budget, apps.chain(locks))?,
            changes: Vec::new(),
        })
    }

    /// Wraps `feed` so that each batch of changes counts against the caller's limit on bytes in
    /// flight. If a batch would exceed the limit, the feed ends with [`FeedItem::Lagging`]. The
    /// watch's resources stay reserved until the returned feed is dropped.
    pub fn attach(self, feed: Box<dyn Feed>) -> Box<dyn Feed> {
        Box::new(CountedFeed { feed, claims: self })
    }
}

/// Charges the names in a watch's filter to the caller's quota of watches. They do not count as
/// bytes in flight, because idle watches would then block the caller's other requests.
pub(crate) fn claim_filter<'a>(
    budget: &Budget,
    names: impl Iterator<Item = &'a str>,
) -> Result<Claim, ApiError> {
    budget.claim_extra_watches(extra_watches(names))
}

/// Returns how many further watches a watch with these names in its filter counts as.
pub(crate) fn extra_watches<'a>(names: impl Iterator<Item = &'a str>) -> usize {
    names.map(|name| WATCHED_NAME_BYTES + name.len()).sum::<usize>() / WATCH_BYTES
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
            let Some(resource) = budget.resource_for_watch(total) else {
                return FeedItem::Lagging(Revision(changes[0].at.revision.0 - 1));
            };
            let claim =
                |change| budget.claim_shared(resource, Arc::as_ptr(change) as u64, bytes(change));
            *held = changes.iter().map(claim).collect();
        }
        item
    }

    fn set_names(&mut self, names: Arc<BTreeSet<AppName>>) {
        self.feed.set_names(names);
    }
}
