//! Watches that survive broken connections.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt, unfold};
use http::header::CONTENT_TYPE;
use roster_types::names::Revision;
use roster_wire::error::Code;
use roster_wire::query::{EventFilterParams, Restart, SubscriberParams, WatchParams};
use roster_wire::scalar::Millis;
use roster_wire::subscriber::{BOOKMARK_EVERY, SILENCE_MAX};
use tokio::time::{Instant, sleep};

use crate::backoff::Backoff;
use crate::error::{Error, Outcome};
use crate::event::{Event, Message};
use crate::failures::Failures;
use crate::line_stream::{LineStream, StreamEnd};
use crate::request::{Call, HEALTHY_CONNECTION_MIN, event_filter, name};
use crate::timeouts::{RetryTimeout, Timeouts};
use crate::watch_state::{Next, Rejected, WatchState};
use crate::{Client, Options};

const NDJSON: &str = "application/x-ndjson";

/// How long a resumed watch waits by default for a lagging node to catch up with the watch's
/// revision.
const WAIT: Duration = Duration::from_secs(5);

/// Maximum number of [`Item::Interrupted`] items per outage. Each combination of endpoint and
/// reason is reported once. Beyond this limit, the watch keeps retrying silently.
const REASONS_REPORTED_MAX: usize = 16;

/// Selects the objects to watch. By default, a watch covers all objects. It delivers their initial
/// state first, and then every change.
#[derive(Clone, Debug, Default)]
pub struct WatchRequest {
    /// The apps to watch. If the list is empty, the watch is not filtered by app.
    pub apps: Vec<String>,
    /// The names of the locks to watch.
    ///
    /// If you set `locks` or `elections`, the watch reports only the locks and elections that you
    /// list. To watch other kinds of objects as well, also set `apps` or `kinds`.
    ///
    /// If you leave both fields empty, the names in `apps` are also used to filter locks and
    /// elections.
    pub locks: Vec<String>,
    /// The elections to watch. See the `locks` field for how the two filters work together.
    pub elections: Vec<String>,
    /// The kinds of objects to watch: `app`, `instance`, `shard`, `document`, `ring`, `worker`,
    /// `handover`, `lock` or `election`. If the list is empty, all kinds are watched.
    pub kinds: Vec<String>,
    /// A key of the key-value store to watch. Keys are watched only with this field, `key_prefix` or the
    /// kind `key`.
    pub key: Option<String>,
    /// The prefix of the keys to watch. Cannot be combined with `key`.
    pub key_prefix: Option<String>,
    /// Only the instance, document or worker with this id.
    pub id: Option<String>,
    /// Only instances that match this label selector, such as `zone=a,!canary`.
    pub filter: Option<String>,
    /// The revision after which the watch starts. With `None`, the initial state comes first.
    pub from: Option<Revision>,
    /// How long to wait for a lagging node to reach the watch's start revision. Defaults to 5 s.
    pub wait: Option<Duration>,
    /// Whether to restart from the initial state when the watch cannot continue. That happens if
    /// the changes it needs have been compacted, or if one revision has more than 64 MiB of
    /// changes.
    ///
    /// If this is false, the watch ends with an error instead. A watch that is still reading its
    /// initial state always restarts.
    pub restart: bool,
    /// Take the initial state from the node's own memory, which may be stale, without asking the
    /// leader.
    pub stale: bool,
    /// Registers this watch as a subscriber, which is a client that acknowledges changes. Create
    /// the id with [`new_subscriber_id`](crate::new_subscriber_id).
    ///
    /// When a watched instance is drained (taken out of service), the drain waits until the caller
    /// responds to [`Item::AckRequested`].
    ///
    /// If the connected node sends nothing for 2 s, the watch switches to another node. The watch
    /// also reconnects if the caller stops reading for 5 s.
    pub subscriber: Option<String>,
    /// The app that the subscriber belongs to. Defaults to [`Options::app`].
    pub subscriber_app: Option<String>,
}

/// An item that [`Watch::next`] returns: an object, a change, or a status update of the watch
/// itself.
#[derive(Clone, Debug)]
pub enum Item {
    /// Marks the start of the initial state, whose objects follow as [`Item::Listed`] items. The
    /// caller must discard all previously received data, including any partially received initial
    /// state.
    InitialStateBegin {
        /// The revision of the initial state.
        revision: Revision,
        /// The raw line of the watch stream from which this item was parsed.
        line: Box<str>,
    },
    /// An object that is part of the watch's initial state.
    Listed(Event),
    /// The initial state is complete.
    InitialStateEnd {
        /// The revision of the initial state. The watch continues with the changes after this
        /// revision.
        revision: Revision,
        /// The revision at which the cluster was created or restored. Objects from a backup have
        /// this revision until they change.
        began_after: Revision,
        /// The raw line of the watch stream from which this item was parsed.
        line: Box<str>,
    },
    /// A change. Changes are delivered in revision order, and each change is delivered once.
    Changed(Event),
    /// Everything up to this revision has been delivered.
    Bookmark {
        /// The revision up to which all changes have been delivered.
        revision: Revision,
        /// The raw line of the watch stream from which this item was parsed.
        line: Box<str>,
    },
    /// The watch starts over and sends the initial state again, because the changes that it needs
    /// have been compacted or are too large to buffer. This happens only if
    /// [`WatchRequest::restart`] is set, or if the watch was still receiving the initial state.
    Compacted {
        /// The lowest revision that the new initial state can have.
        restart_from: Revision,
        /// A human-readable explanation of why the changes are unavailable.
        detail: String,
        /// The `compacted` event as the node sent it. This is `None` if the node responded with an
        /// HTTP error instead. It is also `None` if the events of one revision were too large for
        /// this client to buffer.
        line: Option<Box<str>>,
    },
    /// The stream was interrupted. The watch will reconnect automatically. If the same node fails
    /// repeatedly for the same reason during one outage, only the first failure is reported.
    Interrupted {
        /// The node that ended the stream or cannot be reached.
        endpoint: String,
        /// A human-readable reason for the interruption.
        why: String,
    },
    /// The access token was replaced, or its permissions have changed. This item is delivered after
    /// an [`Item::Interrupted`].
    ///
    /// If the watch has no app filter, the set of apps that it can see may have changed. Start a
    /// new watch to get the initial state of the apps that are now visible.
    AccessChanged,
    /// The watch has reconnected.
    Resumed {
        /// The node to which the watch is connected.
        endpoint: String,
        /// The revision after which the watch continues; `None` if the initial state comes first.
        from: Option<Revision>,
    },
    /// A drain is waiting for the caller to call [`Client::acknowledge`]. Only delivered if
    /// [`WatchRequest::subscriber`] is set.
    AckRequested {
        /// The subscriber id of this watch.
        subscriber: String,
        /// The revision up to which all changes have been delivered.
        revision: Revision,
    },
}

/// A stream of changes, each delivered once and in order. It reconnects and resumes automatically,
/// and stops when it is dropped. The stream is read only while [`Watch::next`] is awaited. If the
/// caller is too slow, the node closes the stream, and the watch resumes it as after any other
/// interruption.
pub struct Watch {
    items: BoxStream<'static, Result<Item, Error>>,
    position: Option<Revision>,
    ended: Option<Error>,
}

impl Client {
    /// Creates a watch. Sends nothing before [`Watch::next`] is called.
    pub fn watch(&self, request: WatchRequest) -> Watch {
        self.watch_as(request, false)
    }

    /// Creates a watch. If `started` is true, the watch acts as if it had already connected once,
    /// so it keeps retrying instead of failing when no node responds.
    pub(super) fn watch_as(&self, request: WatchRequest, started: bool) -> Watch {
        let position = request.from;
        let mut connection = WatchConnection::new(self.clone(), request);
        connection.started = started;
        let items = unfold(Some(connection), |connection| async {
            let mut connection = connection?;
            let item = connection.next().await;
            let rest = item.is_ok().then_some(connection);
            Some((item, rest))
        });
        Watch { items: items.boxed(), position, ended: None }
    }
}

impl Watch {
    /// Creates a watch that yields the items of the given stream.
    #[cfg(test)]
    pub(super) fn of(
        items: impl futures::Stream<Item = Result<Item, Error>> + Send + 'static,
    ) -> Self {
        Self { items: items.boxed(), position: None, ended: None }
    }

    /// Waits for the next item and returns it. This method is cancel safe, so it can be used in
    /// `select!`.
    ///
    /// # Errors
    /// Returns the errors that the watch cannot recover from:
    ///
    /// - [`Error::Compacted`], if none of the nodes still has the requested changes.
    /// - [`Error::TooLarge`].
    /// - A rejection of the request, for example because of an unknown event kind.
    /// - The error of the last attempt, if the watch could not start within
    ///   [`Options::retry_timeout`](super::Options::retry_timeout).
    ///
    /// An error ends the watch, and later calls return the same error.
    pub async fn next(&mut self) -> Result<Item, Error> {
        if let Some(ended) = &self.ended {
            return Err(ended.clone());
        }
        let over = || Err(Error::Background("the watch has ended".into()));
        let item = self.items.next().await.unwrap_or_else(over);
        match &item {
            Ok(item) => self.advance(item),
            Err(error) => self.ended = Some(error.clone()),
        }
        item
    }

    /// Returns the revision up to which everything has been delivered, or `None` until the initial
    /// state is complete. A new watch that starts from this revision continues without gaps or
    /// duplicates.
    pub fn position(&self) -> Option<Revision> {
        self.position
    }

    fn advance(&mut self, item: &Item) {
        match item {
            Item::InitialStateBegin { .. } | Item::Compacted { .. } => self.position = None,
            Item::InitialStateEnd { revision, .. } | Item::Bookmark { revision, .. } => {
                self.position = Some(*revision);
            }
            Item::Changed(event) if !event.more => self.position = Some(event.revision),
            _ => {}
        }
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("position", &self.position).finish_non_exhaustive()
    }
}

/// Converts a wait duration to the API's format. Rounds up to whole milliseconds, because 0 would
/// mean not waiting at all.
pub(super) fn wait_millis(wait: Duration) -> Millis {
    Millis(u64::try_from(wait.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX))
}

/// The state of a watch across connections.
struct WatchConnection {
    client: Client,
    request: WatchRequest,
    /// The index of the node that the watch is connected to. While the watch is disconnected, this
    /// is the node to try next.
    at: usize,
    /// See [`Client::should_move_watch`].
    returns: usize,
    stream: Option<LineStream>,
    /// The time at which the last stream began.
    connected: Option<Instant>,
    state: WatchState,
    ready: VecDeque<Item>,
    backoff: Backoff,
    /// How long a stream may be silent before the watch reconnects.
    idle_timeout: Duration,
    /// True once the current stream has delivered the whole initial state, all events of a
    /// revision, or a bookmark.
    has_advanced: bool,
    /// Pause before the next attempt.
    pause: Duration,
    /// True once any node has responded with a stream.
    started: bool,
    /// The timeout for starting the watch. It begins with the first connection attempt.
    start_timeout: Option<RetryTimeout>,
    /// The errors from all attempts to connect this watch to a node.
    failures: Failures,
    compaction: Option<Compaction>,
    /// True if a node ended the last stream because the caller's token was revoked or lost its
    /// grant.
    is_forbidden: bool,
    /// The failure reasons that have already been reported to the caller in an
    /// [`Item::Interrupted`]. Covers only the current interruption, and is `None` while the watch
    /// is connected.
    reported: Option<BTreeSet<String>>,
}

/// Tracks the attempts to resume a watch after a node reports that it has compacted the required
/// changes. The client tries the other nodes, since they may still have those changes.
struct Compaction {
    restart_from: Revision,
    detail: String,
    /// Number of nodes still to ask, including the current one.
    others: usize,
}

impl Compaction {
    fn to_error(&self) -> Error {
        Error::Compacted { restart_from: self.restart_from, detail: self.detail.clone() }
    }
}

fn usual_idle_timeout(client: &Client, request: &WatchRequest) -> Duration {
    let longest = client.options.idle_timeout;
    if request.subscriber.is_some() { longest.min(SILENCE_MAX) } else { longest }
}

impl WatchConnection {
    fn new(client: Client, request: WatchRequest) -> Self {
        let mut options = Options::clone(&client.options);
        if request.subscriber.is_some() {
            // Drains expect a subscriber to reconnect within its lease, even if it has to try
            // several nodes.
            options.backoff_max = options.backoff_max.min(BOOKMARK_EVERY).max(options.backoff_min);
        }
        Self {
            idle_timeout: usual_idle_timeout(&client, &request),
            at: client.endpoints.current(),
            returns: 0,
            state: WatchState::new(request.from),
            backoff: Backoff::new(client.endpoints.node_count(), &options),
            has_advanced: false,
            started: false,
            start_timeout: None,
            failures: Failures::new(client.endpoints.count()),
            pause: Duration::ZERO,
            stream: None,
            connected: None,
            ready: VecDeque::new(),
            compaction: None,
            is_forbidden: false,
            reported: None,
            client,
            request,
        }
    }

    async fn next(&mut self) -> Result<Item, Error> {
        loop {
            if let Some(item) = self.ready.pop_front() {
                return Ok(item);
            }
            match &mut self.stream {
                None => self.connect().await?,
                Some(lines) => match lines.next().await {
                    Ok(line) => self.take(line)?,
                    Err(why) => {
                        // Raise the timeout: a busy node may need longer to send an initial state
                        // or a large revision.
                        if matches!(why, StreamEnd::Silent(_) | StreamEnd::Unread(_))
                            && !self.has_advanced
                        {
                            self.idle_timeout =
                                self.client.options.idle_timeout.min(self.idle_timeout * 2);
                        }
                        self.broke(&why)?;
                    }
                },
            }
        }
    }

    async fn connect(&mut self) -> Result<(), Error> {
        sleep(std::mem::take(&mut self.pause)).await;
        let limit = self.limit();
        match self.open(limit).await {
            Ok(lines) => {
                self.stream = Some(lines);
                self.returns = self.client.endpoints.returns();
                self.has_advanced = false;
                self.connected = Some(Instant::now());
                self.started = true;
                self.client.record_response();
                if self.reported.take().is_some() {
                    let endpoint = self.endpoint();
                    let from = self.state.position();
                    self.ready.push_back(Item::Resumed { endpoint, from });
                }
                Ok(())
            }
            Err(Error::Rejected(problem)) if problem.code == Code::Compacted => {
                let restart_from = problem.restart_from.unwrap_or_default();
                self.compacted(restart_from, problem.detail, None)
            }
            Err(error) if error.is(Code::Unauthenticated) => {
                self.at = self.client.overrule(self.at, limit).await.ok_or(error)?;
                self.pause = self.backoff.next(None);
                Ok(())
            }
            Err(error) if self.may_retry() || !error.is_retryable() => self.failed(error),
            Err(error) => {
                self.failures.record(self.at, &error);
                let reported = || self.failures.most_informative(&self.client.endpoints, error);
                Err(self.compaction.as_ref().map_or_else(reported, Compaction::to_error))
            }
        }
    }

    /// Returns how long the next connection attempt waits for the node to start streaming.
    ///
    /// A lagging node may need up to the request's `wait` time to catch up. Whether the timeout
    /// includes this extra time depends on the watch:
    ///
    /// - A resuming watch normally gets the extra time.
    /// - A resuming watch that is registered as a subscriber does not. A subscriber holds a lease,
    ///   and must reconnect before the lease expires.
    /// - A new watch should try another node instead of waiting. It gets the extra time only if the
    ///   request sets `wait` explicitly, or if no other node will be tried.
    fn limit(&mut self) -> Duration {
        let wait = self.wait();
        let nodes = self.client.endpoints.count();
        let Timeouts { failover, attempt, total } = self.client.timeouts();
        if self.started && self.request.subscriber.is_some() {
            return SILENCE_MAX * if self.backoff.in_first_round() { 1 } else { 2 };
        }
        if self.started {
            return wait + if self.backoff.in_first_round() { failover } else { attempt };
        }
        let failover = failover + self.request.wait.unwrap_or_default();
        let timeouts = Timeouts { failover, attempt: wait + attempt, total };
        let now = Instant::now();
        let is_alone = self.failures.is_alone(self.at);
        self.start_timeout
            .get_or_insert_with(|| RetryTimeout::new(nodes, timeouts, now))
            .begin_attempt(now, is_alone)
    }

    fn may_retry(&self) -> bool {
        let over = |retry_timeout: &RetryTimeout| retry_timeout.is_over(Instant::now());
        let is_over =
            self.start_timeout.as_ref().is_some_and(over) || self.failures.are_all_untrusted();
        self.started || !is_over
    }

    async fn open(&self, limit: Duration) -> Result<LineStream, Error> {
        let endpoint = self.client.endpoints.get(self.at);
        let response = self.client.open_within(limit, self.at, &self.call()?).await?;
        let kind = response.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        if !kind.is_some_and(|kind| kind.starts_with(NDJSON)) {
            return Err(Error::NotRoster {
                endpoint: endpoint.to_string(),
                detail: format!(
                    "unexpected content type {} in the watch response",
                    kind.unwrap_or("unknown")
                ),
                outcome: Outcome::Nothing,
            });
        }
        let mut lines = LineStream::of(response, self.idle_timeout);
        lines.read_at = self.request.subscriber.is_some().then(Instant::now);
        Ok(lines)
    }

    fn call(&self) -> Result<Call, Error> {
        let WatchRequest { apps, kinds, locks, elections, filter, restart, stale, .. } =
            &self.request;
        let from = self.state.position();
        let options = WatchParams {
            id: self.request.id.as_ref().map(|id| name("id", id)).transpose()?,
            filter: filter.clone(),
            from,
            wait: from.map(|_| wait_millis(self.wait())),
            restart: restart.then_some(Restart::InitialState),
            subscriber: self
                .request
                .subscriber
                .as_ref()
                .map(|id| name("subscriber", id))
                .transpose()?,
            ..WatchParams::default()
        };
        let own_app = self.request.subscriber_app.as_ref().or(self.client.options.app.as_ref());
        let own_app = own_app.map(|app| name("subscriber_app", app));
        let subscriber = SubscriberParams { subscriber_app: own_app.transpose()? };
        let call = Call::get("/v1/watch".into()).accept(NDJSON).on_new_connection();
        let filter = EventFilterParams {
            key: self.request.key.as_ref().map(|key| name("key", key)).transpose()?,
            prefix: self.request.key_prefix.as_ref().map(Into::into),
            ..event_filter(apps, kinds, locks, elections)?
        };
        let call = call.params(&filter)?.params(&options)?;
        let call = call.params(&subscriber)?;
        if *stale || self.client.is_stale { call.stale() } else { Ok(call) }
    }

    fn wait(&self) -> Duration {
        self.request.wait.unwrap_or(WAIT)
    }

    fn take(&mut self, line: String) -> Result<(), Error> {
        let message = match Message::parse(line) {
            Ok(message) => message,
            Err(why) => return self.broke(&why),
        };
        match self.state.take(message, &mut self.ready) {
            Ok(Next::Continue) => Ok(()),
            Ok(Next::Complete) => {
                self.is_forbidden = false;
                self.has_advanced = true;
                self.idle_timeout = usual_idle_timeout(&self.client, &self.request);
                self.stream.iter_mut().for_each(|lines| lines.idle_timeout = self.idle_timeout);
                self.backoff.reset();
                self.compaction = None;
                if matches!(self.ready.back(), Some(Item::Bookmark { .. }))
                    && self.client.should_move_watch(self.at, self.returns)
                {
                    self.stream = None;
                    self.at = self.client.endpoints.current();
                }
                Ok(())
            }
            Ok(Next::Lagging(detail)) => {
                // This client read too slowly. The node is not at fault, so reconnect to it.
                self.interrupted(self.endpoint(), format!("lagging: {detail}"));
                self.pause = self.backoff.next(None);
                Ok(())
            }
            Ok(Next::AckRequest(revision)) => {
                let request = |subscriber| Item::AckRequested { subscriber, revision };
                self.ready.extend(self.request.subscriber.clone().map(request));
                Ok(())
            }
            Ok(Next::Bye(detail)) => self.broke(&format!("bye: {detail}")),
            Ok(Next::Compacted { restart_from, detail, line }) => {
                self.compacted(restart_from, detail, Some(line))
            }
            Ok(Next::Forbidden(detail)) => self.forbidden(&detail),
            Err(Rejected::OutOfOrder(why)) => self.broke(&why),
            Err(Rejected::TooLarge { revision, .. }) if self.request.restart => {
                self.stream = None;
                self.compacted(revision, format!("revision {revision} has too many changes"), None)
            }
            Err(Rejected::TooLarge { revision, bytes_max }) => {
                Err(Error::TooLarge { revision, bytes_max })
            }
        }
    }

    /// Handles a message from the node saying that the access token was revoked or no longer has
    /// the required permission. The watch reconnects once, because the token file may contain a new
    /// token by now, or another node may overrule this one. If the same message arrives twice in a
    /// row, the watch ends.
    fn forbidden(&mut self, detail: &str) -> Result<(), Error> {
        if std::mem::replace(&mut self.is_forbidden, true) {
            return Err(Error::forbidden(detail));
        }
        let authorization = &self.client.authorization;
        authorization.set_rejected(true);
        authorization.read_again(authorization.header().as_ref());
        self.interrupted(
            self.endpoint(),
            "the token was revoked or no longer permits this watch".into(),
        );
        self.ready.push_back(Item::AccessChanged);
        Ok(())
    }

    /// Handles a node's report that it has compacted the changes that the watch needs next.
    ///
    /// If the request sets `restart`, or the initial state is not complete yet, the watch starts
    /// over with the initial state. Otherwise, the watch tries the other nodes, which may still
    /// have the changes.
    fn compacted(
        &mut self,
        restart_from: Revision,
        detail: String,
        line: Option<Box<str>>,
    ) -> Result<(), Error> {
        if self.request.restart || self.state.position().is_none() {
            self.state.start_over();
            self.ready.push_back(Item::Compacted { restart_from, detail, line });
            if self.stream.is_none() {
                self.pause = self.backoff.next(None);
            }
            return Ok(());
        }
        let others = match &self.compaction {
            Some(compaction) => compaction.others,
            None => self.client.endpoints.node_count(),
        };
        self.compaction = Some(Compaction { restart_from, detail: detail.clone(), others });
        self.broke(&format!("compacted: {detail}"))
    }

    /// Handles the end of a stream. The watch will reconnect.
    fn broke(&mut self, why: &dyn fmt::Display) -> Result<(), Error> {
        if self.connected.take().is_some_and(|since| since.elapsed() > HEALTHY_CONNECTION_MIN) {
            // The connection worked for a while, so its end does not count as a repeated failure.
            // Proxies routinely close idle connections.
            self.backoff.reset();
            self.client.endpoints.record_response();
        }
        let endpoint = self.endpoint();
        let outcome = Outcome::Nothing;
        self.failed(Error::NoResponse {
            endpoint,
            detail: why.to_string(),
            is_closed: false,
            outcome,
        })
    }

    /// Handles a failed request. If the error is retryable, switches to the next node and sets a
    /// backoff delay. Otherwise, returns the error.
    fn failed(&mut self, error: Error) -> Result<(), Error> {
        if !error.is_retryable() {
            return Err(error);
        }
        self.failures.record(self.at, &error);
        self.ask_next_for_compacted()?;
        let (endpoint, why) = match &error {
            Error::NoResponse { endpoint, detail, .. } => (endpoint.clone(), detail.clone()),
            _ => (self.endpoint(), error.to_string()),
        };
        if self.started {
            self.interrupted(endpoint, why);
        }
        self.client.failed(self.at, &error, self.request.subscriber.is_some());
        self.client.endpoints.fail_over_from(self.at);
        self.at = self.client.endpoints.after(self.at);
        let retry_after = error.retry_after().filter(|_| self.request.subscriber.is_none());
        self.pause = self.backoff.next(retry_after);
        Ok(())
    }

    /// Records that another node has failed to provide the compacted changes that the watch needs.
    /// Fails with [`Error::Compacted`] if there are no more nodes to ask.
    fn ask_next_for_compacted(&mut self) -> Result<(), Error> {
        let Some(compaction) = &mut self.compaction else { return Ok(()) };
        compaction.others = compaction.others.saturating_sub(1);
        if compaction.others > 0 {
            return Ok(());
        }
        Err(compaction.to_error())
    }

    /// Drops the stream. Reports the reason to the caller, unless it has already been reported
    /// during this outage.
    fn interrupted(&mut self, endpoint: String, why: String) {
        self.stream = None;
        self.state.broken();
        let reported = self.reported.get_or_insert_default();
        if reported.len() < REASONS_REPORTED_MAX && reported.insert(format!("{endpoint}: {why}")) {
            self.ready.push_back(Item::Interrupted { endpoint, why });
        }
    }

    fn endpoint(&self) -> String {
        self.client.endpoints.get(self.at).to_string()
    }
}
