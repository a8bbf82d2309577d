//! A watch: the initial state if requested, then the changes, produced as chunks of a response
//! body. A name watch has a further initial state for each change of its names, inserted between
//! the changes at its revision.
//!
//! A chunk is produced only when the connection can take it, so nothing piles up for slow readers.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::mem::replace;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, pending};
use futures::stream::unfold;
use roster_probes::{limit, may_stall, sometimes};
use roster_registry::events::Change;
use roster_registry::names::Revision;
use roster_registry::version::Version;
use roster_wire::name_watch::{NameChangeBody, ResumeBody};
use roster_wire::query::Consistency;
use roster_wire::subscriber;
use tokio::time::Instant;

use crate::convert::event::{Format, Frames, Mark, MatchedEvent};
use crate::error::ApiError;
use crate::http::in_flight::holding;
use crate::http::response::ApiResponse;
use crate::reads::background::{INLINE_ITEMS_MAX, YieldTimer};
use crate::reads::event_filter::filter_event;
use crate::reads::initial_state::{CHUNK_BYTES, InitialState};
use crate::reads::name_watch::{NameWatch, may_resume};
use crate::reads::watch_options::WatchOptions;
use crate::registry::{Feed, FeedItem, SubscribeError};
use crate::state::Api;
use crate::subscribers::{Protocol, Subscription};

/// Maximum interval between bookmarks, for watchers that do not acknowledge changes. A bookmark is
/// a line in the stream that tells the watcher that it has received all changes up to a given
/// revision.
const BOOKMARK_EVERY: Duration = Duration::from_secs(8);

/// Jitter for bookmarks: each watch shortens its first interval by a random fraction up to this value.
/// Otherwise thousands of watchers that reconnected together would all get their bookmarks at the
/// same time.
const BOOKMARK_JITTER: f64 = 0.2;

/// Granularity of bookmark deadlines in milliseconds. Aligning the deadlines lets one wakeup serve
/// many watches, since waking a thread costs more than writing a bookmark.
const BOOKMARK_STEP_MS: u64 = 50;

/// Chunks of at least this many bytes take long enough to write that they could delay heartbeats.
const COSTLY_CHUNK_BYTES: usize = 8 * 1024;

/// Interval at which a watch checks whether the dispatcher has reached the revision of a pending
/// initial state. The node has already applied that revision, so the wait is short.
const DISPATCH_POLL: Duration = Duration::from_millis(1);

pub(crate) struct WatchStream {
    api: Api,
    options: Arc<WatchOptions>,
    frames: Frames,
    changes: ChangeStream,
    /// An initial state to send as soon as the changes up to its revision are written.
    initial_state: Option<InitialState>,
    has_ended: bool,
    bookmark_every: Duration,
    bookmark_due: Instant,
    /// The last revision that the watcher was asked to acknowledge.
    ack_requested: Revision,
    /// Resolves when this node has been out of contact with the leader for too long to serve
    /// watches. Never resolves if the watch accepts stale data.
    lease_lost: BoxFuture<'static, ()>,
    subscription: Option<Subscription>,
    names: Option<NameWatch>,
}

/// The changes that a watch begins with, and its initial state, if it has one.
type Start = (ChangeStream, Option<InitialState>);

struct ChangeStream {
    feed: Box<dyn Feed>,
    /// Selects the events to send. It excludes names whose initial state has not been sent yet.
    options: Arc<WatchOptions>,
    /// Changes received from the feed that have not been filtered and sent yet.
    changes: VecDeque<Arc<Change>>,
    /// The change whose events are being sent.
    current: Option<FilteredChange>,
    /// Number of events of `current` that are already written.
    sent: usize,
    /// The revision up to which all changes are written.
    written: Revision,
}

/// A change, together with the subset of its events that passed one watcher's filter.
struct FilteredChange {
    change: Arc<Change>,
    events: Vec<MatchedEvent>,
}

impl WatchStream {
    /// Starts a watch. Errors that occur here, before the stream begins, become ordinary error
    /// responses.
    pub async fn begin(api: Api, options: WatchOptions) -> Result<Self, ApiError> {
        let options = Arc::new(options);
        let subscription = subscribe(&api, &options);
        api.check_connection()?;
        let mut frames = Frames::new(options.format);
        // An `EventSource` knows no other node and never reconnects after an error response, so
        // start the stream anyway and end it with `bye`.
        let is_event_source = options.format == Format::Sse && options.from.is_some();
        let consistency = options.reading.consistency;
        let start = start(&api, &options, &mut frames).boxed();
        let start = if is_event_source {
            start.await
        } else {
            api.while_lease_held(consistency, start).await
        }?;
        Ok(Self { frames, ..Self::new(api, options, subscription, start) })
    }

    /// Starts a name watch. `options` must select all names, including those in `resume`.
    pub async fn begin_for_names(
        api: Api,
        options: WatchOptions,
        sequence: u64,
        resume: Option<ResumeBody>,
    ) -> Result<Self, ApiError> {
        let options = Arc::new(options);
        let consistency = options.reading.consistency;
        // A drain cannot rely on a node without a lease, so it must not wait for a stale watch.
        let is_current = consistency == Consistency::Linearizable;
        let subscription = is_current.then(|| subscribe(&api, &options)).flatten();
        api.check_connection()?;
        let names = NameWatch::new(&api, &options, sequence, subscription.as_ref())?;
        let start = start_for_names(&api, &options, &names, resume).boxed();
        let start = api.while_lease_held(consistency, start).await?;
        Ok(Self { names: Some(names), ..Self::new(api, options, subscription, start) })
    }

    fn new(
        api: Api,
        options: Arc<WatchOptions>,
        subscription: Option<Subscription>,
        (changes, initial_state): Start,
    ) -> Self {
        let lease_lost = match options.reading.consistency {
            Consistency::Linearizable => api.options.subscribers.wait_for_lease(false).boxed(),
            Consistency::Stale => pending().boxed(),
        };
        let is_named = options.subscriber.is_some();
        let bookmark_every = if is_named { subscriber::BOOKMARK_EVERY } else { BOOKMARK_EVERY };
        let first = bookmark_every.mul_f64(1.0 - fastrand::f64() * BOOKMARK_JITTER);
        // A subscriber that resumes on this node gets a bookmark immediately, which confirms that
        // its list is no longer stale.
        let is_due = is_named && options.from.is_some();
        Self {
            bookmark_due: step_within(&api, if is_due { Duration::ZERO } else { first }),
            frames: Frames::new(options.format),
            api,
            options,
            changes,
            initial_state,
            has_ended: false,
            bookmark_every,
            ack_requested: Revision(0),
            lease_lost,
            subscription,
            names: None,
        }
    }

    /// Returns the streaming response. Its revision is the one after which the changes begin.
    pub fn into_response(self) -> ApiResponse {
        let content_type = self.options.format.content_type();
        let revision = self.changes.written;
        let chunks = unfold(self, |mut watch| async move {
            Some((Ok::<_, Infallible>(watch.next_chunk().await?), watch))
        });
        ApiResponse::stream(content_type, Body::from_stream(chunks)).at(revision)
    }

    /// Returns the next chunk; `None` at the end.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        if self.has_ended {
            return None;
        }
        // Check the watcher's permissions after each wait, so that it gets no change made after its
        // token was revoked.
        while self.api.registry.may_still_watch(&self.options.interest) {
            if !self.frames.is_empty() {
                return self.take_chunk().await;
            }
            if self.has_ended {
                return None;
            }
            let written = self.changes.written;
            let continued = match self.initial_state.take_if(|it| it.revision <= written) {
                Some(initial_state) => self.continue_initial_state(initial_state).await,
                None => self.continue_changes().await,
            };
            // The stream ends without a marker, so the client resumes from what it has received
            // completely. If the cause persists, the client gets it as an error response.
            self.has_ended |= continued.is_err();
        }
        sometimes!("a watch ended with its token's grant");
        self.frames = Frames::new(self.options.format);
        self.end(&Mark::Forbidden);
        Some(self.frames.take())
    }

    /// Takes the buffered events and markers as the next chunk of the response body. Returns `None`
    /// if the chunk is very large and the caller has no room for it.
    async fn take_chunk(&mut self) -> Option<Bytes> {
        if self.frames.len() < COSTLY_CHUNK_BYTES {
            return Some(self.frames.take());
        }
        let budget = &self.api.registry.budget;
        let mut chunk = replace(&mut self.frames, Frames::new(self.options.format)).take();
        if chunk.len() > 2 * CHUNK_BYTES {
            let resource = budget.resource_for_watch(chunk.len())?;
            let claim = budget.claim_anyway(resource, chunk.len());
            chunk = holding(chunk, claim);
        }
        budget.yield_to_others().await;
        Some(chunk)
    }

    async fn continue_initial_state(&mut self, state: InitialState) -> Result<(), ApiError> {
        self.initial_state = state.write(&self.api, &mut self.frames).await?;
        if self.initial_state.is_none() {
            self.changes.options = self.options.clone();
        }
        Ok(())
    }

    /// Writes the next changes, or waits for them.
    async fn continue_changes(&mut self) -> Result<(), ApiError> {
        // The connection only asks for another chunk after it has accepted everything written so
        // far.
        let progress = self.subscription.as_ref().map(|it| &it.progress);
        progress.inspect(|progress| progress.reach(self.changes.written));
        let stop_at = self.initial_state.as_ref().map(|it| it.revision);
        self.changes.send(&self.api, stop_at, &mut self.frames).await?;
        if !self.frames.is_empty() || stop_at.is_some_and(|it| it <= self.changes.written) {
            return Ok(());
        }
        let max_wait = self.bookmark_due.saturating_duration_since(Instant::now());
        let ack_needed = async {
            match progress.filter(|_| self.options.subscriber.is_some()) {
                Some(progress) => progress.ack_needed.notified().await,
                None => pending().await,
            }
        };
        let name_change = async {
            match self.names.as_mut().filter(|_| stop_at.is_none()) {
                Some(names) => names.next_change().await,
                None => pending().await,
            }
        };
        let next = tokio::select! {
            biased;
            () = &mut self.lease_lost => {
                sometimes!("a node that lost its lease closed a watch");
                FeedItem::Stopping(self.changes.written)
            }
            () = ack_needed => {
                if self.ack_requested < self.changes.written {
                    self.request_ack();
                }
                return Ok(());
            }
            change = name_change => return self.change_names(change).boxed().await,
            next = self.changes.next(stop_at, max_wait) => next,
        };
        match next {
            FeedItem::Changes(changes) => {
                self.changes.changes.extend(changes);
                self.changes.send(&self.api, stop_at, &mut self.frames).await?;
                if self.changes.all_sent() && self.bookmark_due <= Instant::now() {
                    self.bookmark();
                }
            }
            FeedItem::UpTo(revision) => {
                self.changes.written = stop_at.map_or(revision, |it| it.min(revision));
                if stop_at.is_none() || self.bookmark_due <= Instant::now() {
                    self.bookmark();
                }
            }
            // Nothing to do: `next_chunk` checks the watcher's permissions after each wait.
            FeedItem::TokensChanged => {}
            FeedItem::Lagging(revision) => self.end(&Mark::Lagging(revision)),
            FeedItem::Stopping(revision) => self.end(&Mark::Bye(revision)),
            FeedItem::Compacted { restart_from } => {
                self.frames.mark(&Mark::Compacted { restart_from });
                self.has_ended = !self.options.restart;
                if self.options.restart {
                    let restart = start_over(&self.api, &self.options, self.names.as_ref());
                    (self.changes, self.initial_state) = restart.boxed().await?;
                }
            }
        }
        Ok(())
    }

    /// Applies a change to the names of a name watch, and prepares the added names' initial state.
    async fn change_names(&mut self, change: NameChangeBody) -> Result<(), ApiError> {
        let Some(watch) = &mut self.names else { return Ok(()) };
        let (names, added) = watch.apply(&self.api.registry.budget, change);
        // As at the start of a watch, subscribe before reading.
        self.subscription.iter().for_each(|it| it.set_names(names.clone()));
        self.changes.feed.set_names(names.clone());
        Arc::make_mut(&mut self.options).interest.names = Some(names);
        let version = self.api.read(&self.options.interest, self.options.reading).await?;
        self.initial_state =
            Some(watch.load(&self.api, &self.options, &version, Some(&added)).await);
        Ok(())
    }

    /// Writes a bookmark, and requests an acknowledgement again if one is still outstanding.
    fn bookmark(&mut self) {
        self.frames.mark(&Mark::Bookmark(self.changes.written));
        if self.subscription.as_ref().is_some_and(|it| it.progress.is_ack_due()) {
            self.request_ack();
        }
        self.bookmark_due = step_within(&self.api, self.bookmark_every);
    }

    fn request_ack(&mut self) {
        self.ack_requested = self.changes.written;
        self.frames.mark(&Mark::AckRequest(self.ack_requested));
    }

    fn end(&mut self, mark: &Mark) {
        self.frames.mark(mark);
        self.has_ended = true;
    }
}

/// Returns the deadline for the next bookmark: `span` from now, rounded down to a multiple of
/// [`BOOKMARK_STEP_MS`].
fn step_within(api: &Api, span: Duration) -> Instant {
    let ms = (api.started.elapsed() + span).as_millis() as u64;
    api.started + Duration::from_millis(ms - ms % BOOKMARK_STEP_MS)
}

/// Registers the watcher as a subscriber. Call this before reading the initial state, so that a
/// drain at a later revision cannot miss the watcher. Call it before checking quotas too, so that a
/// drain waits for a watcher that was rejected.
fn subscribe(api: &Api, options: &WatchOptions) -> Option<Subscription> {
    let id = options.subscriber.clone();
    api.subscribe(Protocol::WATCH, &options.interest, id, options.subscriber_app.clone())
}

/// Begins a watch after the revision `from`, or with the initial state.
async fn start(
    api: &Api,
    options: &Arc<WatchOptions>,
    frames: &mut Frames,
) -> Result<Start, ApiError> {
    let Some(from) = options.from else { return start_over(api, options, None).await };
    match api.registry.watch(options.interest.clone(), from, options.max_wait).await? {
        Ok(feed) => Ok((ChangeStream::new(feed, options.clone(), from), None)),
        Err(SubscribeError::Compacted { restart_from }) if options.restart => {
            frames.mark(&Mark::Compacted { restart_from });
            start_over(api, options, None).await
        }
        Err(why) => Err(ApiError::of_subscription(why, from)),
    }
}

/// Begins a name watch with the changes that the names in `resume` are missing, followed by the
/// initial state of the other names. If that is not possible, all names get an initial state.
async fn start_for_names(
    api: &Api,
    options: &Arc<WatchOptions>,
    watch: &NameWatch,
    resume: Option<ResumeBody>,
) -> Result<Start, ApiError> {
    let Some(resume) = resume else { return start_over(api, options, Some(watch)).await };
    let version = api.read(&options.interest, options.reading).await?;
    let from = Revision(resume.from.0);
    if may_resume(&resume, options, &version)
        && let Ok(feed) =
            api.registry.watch(options.interest.clone(), from, options.max_wait).await?
    {
        let (resumed, added) = watch.split(&resume.names);
        let initial_state = watch.load(api, options, &version, Some(&added)).await;
        let mut options = WatchOptions::clone(options);
        options.interest.names = Some(resumed);
        return Ok((ChangeStream::new(feed, Arc::new(options), from), Some(initial_state)));
    }
    sometimes!("a name watch was reloaded");
    start_at(api, options, Some(watch), version).await
}

/// Begins a watch with the initial state of everything that it selects.
async fn start_over(
    api: &Api,
    options: &Arc<WatchOptions>,
    names: Option<&NameWatch>,
) -> Result<Start, ApiError> {
    let version = api.read(&options.interest, options.reading).await?;
    start_at(api, options, names, version).await
}

/// Like [`start_over`], with a `version` that has just been read.
async fn start_at(
    api: &Api,
    options: &Arc<WatchOptions>,
    names: Option<&NameWatch>,
    version: Arc<Version>,
) -> Result<Start, ApiError> {
    let revision = version.revision();
    // The subscription begins before the initial state is sent, so no change is lost, however long
    // the sending takes.
    let feed = api.registry.watch(options.interest.clone(), revision, options.max_wait).await?;
    let feed = feed.map_err(|why| ApiError::of_subscription(why, revision))?;
    may_stall!("a watch stalled before its initial state");
    let initial_state = match names {
        Some(names) => names.load(api, options, &version, None).await,
        None => InitialState::new(api, options.clone(), &version, None),
    };
    Ok((ChangeStream::new(feed, options.clone(), revision), Some(initial_state)))
}

impl ChangeStream {
    fn new(feed: Box<dyn Feed>, options: Arc<WatchOptions>, after: Revision) -> Self {
        Self { feed, options, changes: VecDeque::new(), current: None, sent: 0, written: after }
    }

    /// Waits up to `max_wait` for the feed's next item. With `stop_at`, waits only until the feed
    /// has reached that revision. Cancel safe.
    async fn next(&mut self, stop_at: Option<Revision>, max_wait: Duration) -> FeedItem {
        let Some(stop_at) = stop_at else { return self.feed.next(max_wait).await };
        match self.feed.next(Duration::ZERO).await {
            FeedItem::UpTo(revision) if revision < stop_at => self.feed.next(DISPATCH_POLL).await,
            item => item,
        }
    }

    fn all_sent(&self) -> bool {
        self.changes.is_empty() && self.current.is_none()
    }

    /// Writes the already received changes to `frames`. Stops when no changes are left, when the
    /// buffer has reached [`CHUNK_BYTES`], or after the revision `stop_at`.
    async fn send(
        &mut self,
        api: &Api,
        stop_at: Option<Revision>,
        frames: &mut Frames,
    ) -> Result<(), ApiError> {
        while frames.len() < limit!(CHUNK_BYTES) {
            if self.current.is_none() {
                let Some(change) = self.changes.pop_front() else { break };
                if let Some(stop_at) = stop_at.filter(|it| *it < change.at.revision) {
                    self.changes.push_front(change);
                    self.written = stop_at;
                    break;
                }
                let is_costly = self.options.wanted.is_costly()
                    || change.events.len() > limit!(INLINE_ITEMS_MAX);
                let filtered = filter_change(change, self.options.clone());
                let filtered =
                    if is_costly { api.run_when_free(filtered).await? } else { filtered.await };
                self.current = Some(filtered);
                self.sent = 0;
            }
            if self.send_current(frames)
                && let Some(sent) = self.current.take()
            {
                self.written = sent.change.at.revision;
            }
        }
        Ok(())
    }

    /// Writes events of the current change until `frames` holds [`CHUNK_BYTES`]; returns true if
    /// all of its events are written.
    fn send_current(&mut self, frames: &mut Frames) -> bool {
        let Some(FilteredChange { change, events }) = &self.current else { return true };
        while let Some(matched) = events.get(self.sent) {
            self.sent += 1;
            let last = self.sent == events.len();
            frames.event(change, matched, last);
            if frames.len() >= limit!(CHUNK_BYTES) {
                return last;
            }
        }
        true
    }
}

/// Returns the events in `change` that match the watch's filters. Periodically yields to other
/// tasks if the filters are expensive.
async fn filter_change(change: Arc<Change>, options: Arc<WatchOptions>) -> FilteredChange {
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut events = Vec::new();
    for notification in change.notifications() {
        if options.interest.wants(notification) && options.is_of_set(notification.event) {
            events.extend(filter_event(notification, &options.wanted));
            if options.wanted.is_costly() {
                let _ = timer.maybe_yield().await;
            }
        }
    }
    FilteredChange { change, events }
}
