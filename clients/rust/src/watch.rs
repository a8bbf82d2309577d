//! Watches that survive broken connections.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt, unfold};
use http::header::CONTENT_TYPE;
use roster_types::names::Revision;
use roster_wire::error::Code;
use roster_wire::query::{Restart, SubscriberParams, WatchParams};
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

/// Default time that a lagging node gets to catch up with the revision that a watch resumes from.
const WAIT: Duration = Duration::from_secs(5);

/// Maximum number of [`Item::Interrupted`] items per outage. Each pair of endpoint and reason is
/// reported once; beyond this limit, the watch keeps retrying silently.
const REASONS_REPORTED_MAX: usize = 16;

/// Selects the objects to watch. The default is everything: the initial state, then every change.
#[derive(Clone, Debug, Default)]
pub struct WatchRequest {
    /// Only these apps; all if empty.
    pub apps: Vec<String>,
    /// Only these locks.
    ///
    /// If `locks` or `elections` is set, the watch gets only the named locks and elections, plus
    /// the other kinds of objects that `apps` or `kinds` asks for.
    ///
    /// If both are empty, `apps` also filters locks and elections, by their names.
    pub locks: Vec<String>,
    /// Only these elections; see `locks`.
    pub elections: Vec<String>,
    /// Only these kinds (`app`, `instance`, `shard`, `document`, `ring`, `worker`, `lock`,
    /// `election`); all if empty.
    pub kinds: Vec<String>,
    /// Only instances that match this label selector, such as `zone=a,!canary`.
    pub filter: Option<String>,
    /// The revision after which the watch starts. With `None`, the initial state comes first.
    pub from: Option<Revision>,
    /// Time that a lagging node gets to catch up with the revision to start from; default 5 s.
    pub wait: Option<Duration>,
    /// Start over with the initial state if the next changes have been compacted, or if one
    /// revision has more than 64 MiB of changes. Without this option, the watch ends with an error
    /// in these cases, unless it is still reading its initial state.
    pub restart: bool,
    /// Take the initial state from the node's own memory, which may be stale, without asking the
    /// leader.
    pub stale: bool,
    /// Makes drains of the watched instances wait until the caller answers [`Item::AckRequested`]. The
    /// name comes from [`new_subscriber_id`](crate::new_subscriber_id). Such a watch leaves a node
    /// that is silent for 2 s, and reconnects if it was not read for 5 s.
    pub subscriber: Option<String>,
    /// The app that the subscriber belongs to, if not [`Options::app`].
    pub subscriber_app: Option<String>,
}

/// An item that [`Watch::next`] returns: an object, a change, or news about the watch itself.
#[derive(Clone, Debug)]
pub enum Item {
    /// The initial state follows, as [`Item::Listed`]. Drop everything known from before, including
    /// an initial state that was not completed.
    InitialStateBegin {
        /// The revision of the initial state.
        revision: Revision,
        /// The line as the node sent it.
        line: Box<str>,
    },
    /// An object of the initial state.
    Listed(Event),
    /// The initial state is complete.
    InitialStateEnd {
        /// Changes after this revision follow.
        revision: Revision,
        /// The line as the node sent it.
        line: Box<str>,
    },
    /// A change. Each one is delivered once, by ascending revision.
    Changed(Event),
    /// Everything up to this revision has been delivered.
    Bookmark {
        /// The revision up to which all changes have been delivered.
        revision: Revision,
        /// The line as the node sent it.
        line: Box<str>,
    },
    /// The next changes are compacted or too large to buffer, so the initial state follows. Happens
    /// only with [`WatchRequest::restart`], or during an initial state.
    Compacted {
        /// The initial state will have this revision or a later one.
        restart_from: Revision,
        /// The reason why the changes are unavailable, as text for people.
        detail: String,
        /// The event's JSON text as the node sent it. `None` if there was no such event: the node
        /// answered with an HTTP error, or a revision was too large for this client.
        line: Option<Box<str>>,
    },
    /// The stream ended, and the watch reconnects by itself. Each node and reason is reported once
    /// per outage.
    Interrupted {
        /// The node that ended the stream or cannot be reached.
        endpoint: String,
        /// The reason for the interruption, as text for people.
        why: String,
    },
    /// Follows an interruption because the token was replaced or its grants have changed. A watch that
    /// names no apps may be of other ones from now on; only a new watch has their initial state.
    AccessChanged,
    /// The watch has reconnected.
    Resumed {
        /// The node to which the watch is connected.
        endpoint: String,
        /// The revision after which the watch continues; `None` if the initial state comes first.
        from: Option<Revision>,
    },
    /// A drain waits for [`Client::acknowledge`]. Happens only with [`WatchRequest::subscriber`].
    AckRequested {
        /// The name of this watch.
        subscriber: String,
        /// The revision up to which all changes have been delivered.
        revision: Revision,
    },
}

/// A watch: every change once and in order. It reconnects and resumes by itself, and ends when it
/// is dropped. The stream is read only while [`Watch::next`] is awaited. If the caller is too slow,
/// the node closes the stream, and the watch resumes it as after any other interruption.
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

    /// A watch that counts as `started` never gives up for lack of a response.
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
    /// Creates a watch that delivers these items.
    #[cfg(test)]
    pub(super) fn of(
        items: impl futures::Stream<Item = Result<Item, Error>> + Send + 'static,
    ) -> Self {
        Self { items: items.boxed(), position: None, ended: None }
    }

    /// Waits for the next item and returns it. Cancel safe, as in `select!`.
    ///
    /// # Errors
    /// Errors that the watch cannot recover from: [`Error::Compacted`] after every node was asked,
    /// [`Error::TooLarge`], a rejection such as an unknown kind, or the last failure if the watch
    /// could not start within [`Options::retry_timeout`](super::Options::retry_timeout). An error
    /// ends the watch, and later calls return the same error.
    pub async fn next(&mut self) -> Result<Item, Error> {
        if let Some(ended) = &self.ended {
            return Err(ended.clone());
        }
        let over = || Err(Error::Background("the watch has ended".into()));
        let item = self.items.next().await.unwrap_or_else(over);
        match &item {
            Ok(item) => self.follow(item),
            Err(error) => self.ended = Some(error.clone()),
        }
        item
    }

    /// Returns the revision up to which everything has been delivered. A new watch `from` this
    /// revision misses nothing and repeats nothing. `None` before the initial state is complete.
    pub fn position(&self) -> Option<Revision> {
        self.position
    }

    fn follow(&mut self, item: &Item) {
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

/// Converts a time to wait for the API. Rounds up to whole milliseconds, since 0 would mean no wait
/// at all.
pub(super) fn wait_millis(wait: Duration) -> Millis {
    Millis(u64::try_from(wait.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX))
}

/// The state of a watch across connections.
struct WatchConnection {
    client: Client,
    request: WatchRequest,
    /// Index of the node that is connected or tried next.
    at: usize,
    stream: Option<LineStream>,
    /// The time at which the last stream began.
    connected: Option<Instant>,
    state: WatchState,
    ready: VecDeque<Item>,
    backoff: Backoff,
    /// The silence after which a stream is given up.
    idle_timeout: Duration,
    /// True once the present stream has completed a revision, or sent a bookmark.
    has_advanced: bool,
    /// Pause before the next attempt.
    pause: Duration,
    /// True once any node has answered with a stream.
    started: bool,
    /// Time left to start the watch, set at the first attempt.
    start_timeout: Option<RetryTimeout>,
    /// Failures since the first attempt.
    failures: Failures,
    compaction: Option<Compaction>,
    /// True if a node ended the last stream because the caller's token was revoked or lost its
    /// grant.
    is_forbidden: bool,
    /// Reasons already reported as [`Item::Interrupted`] since the stream ended; `None` while
    /// connected.
    reported: Option<BTreeSet<String>>,
}

/// The search for a node that still has the next changes, after one node has compacted them.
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
            // Drains expect it back within its lease, also if it has to try several nodes.
            options.backoff_max = options.backoff_max.min(BOOKMARK_EVERY).max(options.backoff_min);
        }
        Self {
            idle_timeout: usual_idle_timeout(&client, &request),
            at: client.endpoints.current(),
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
                        // A busy node must get the time to send one initial state or large revision.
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
                (self.stream, self.has_advanced) = (Some(lines), false);
                self.connected = Some(Instant::now());
                self.started = true;
                self.client.responded();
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
            Err(error) if self.may_retry() || !error.is_retryable() => self.failed(error),
            Err(error) => {
                self.failures.record(self.at, &error);
                let reported = || self.failures.most_informative(&self.client.endpoints, error);
                Err(self.compaction.as_ref().map_or_else(reported, Compaction::to_error))
            }
        }
    }

    /// Returns the timeout for the next node to begin its stream.
    ///
    /// When a watch resumes, the timeout includes `wait`, the time for a lagging node to catch up. A
    /// subscriber has no time for that.
    ///
    /// When a watch first starts, trying another node is better than waiting for a lagging one. The
    /// timeout then includes `wait` only if the request sets `wait` explicitly, or if no other node
    /// will be asked.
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
                detail: format!("unexpected content type {} of a watch", kind.unwrap_or("unknown")),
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
        let call = call.params(&event_filter(apps, kinds, locks, elections)?)?.params(&options)?;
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
                (self.is_forbidden, self.has_advanced) = (false, true);
                self.idle_timeout = usual_idle_timeout(&self.client, &self.request);
                self.stream.iter_mut().for_each(|lines| lines.idle_timeout = self.idle_timeout);
                self.backoff.reset();
                self.compaction = None;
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

    /// Handles a node's message that the token was revoked or lost its grant. The watch reconnects
    /// once, since the token file may contain a new token by now. A second such message in a row
    /// ends the watch.
    fn forbidden(&mut self, detail: &str) -> Result<(), Error> {
        if std::mem::replace(&mut self.is_forbidden, true) {
            return Err(Error::forbidden(detail));
        }
        let authorization = &self.client.authorization;
        authorization.read_again(authorization.header().as_ref());
        self.interrupted(self.endpoint(), "the token has lost its access".into());
        self.ready.push_back(Item::AccessChanged);
        Ok(())
    }

    /// Handles a node's report that it no longer has the next changes. If the request sets
    /// `restart`, or the initial state is not complete yet, the watch starts over with the initial
    /// state. Otherwise it asks the other nodes, which may still have the changes.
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
            self.client.endpoints.responded();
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

    /// Moves on to the next node after a pause, unless the error is final.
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
        let asked = error.retry_after().filter(|_| self.request.subscriber.is_none());
        self.pause = self.backoff.next(asked);
        Ok(())
    }

    /// Fails with [`Error::Compacted`] once every node was asked for the compacted changes.
    fn ask_next_for_compacted(&mut self) -> Result<(), Error> {
        let Some(compaction) = &mut self.compaction else { return Ok(()) };
        compaction.others = compaction.others.saturating_sub(1);
        if compaction.others > 0 {
            return Ok(());
        }
        Err(compaction.to_error())
    }

    /// Drops the stream, and reports the reason if it is a new one.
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
