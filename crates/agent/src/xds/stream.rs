//! Serves one `StreamAggregatedResources` call.
//!
//! Clusters are generated from their names alone, so they are sent immediately. A listener carries
//! its app's retries and timeout, and the routes to shards, so it is sent once the app is known, and
//! whenever they change.
//! Endpoint lists (`ClusterLoadAssignment`) are sent one at a time: the agent waits for the client's
//! response before sending the next list. Otherwise the agent could not match
//! responses to lists, because a NACK does not name a resource, and a lagging client responds only
//! to the last message that it received. But each acknowledgement repeats all names, so lists of which
//! many are due at once are sent together: those of shards, and the first ones of a proxy.
//!
//! The agent goes on reading requests while a response is unread. gRPC for Go reads no response while
//! it is blocked in sending a request, so each side would otherwise wait for the other.
//!
//! Each version string starts with the client's id. A reconnecting client sends the last version
//! string that it received, which lets the agent recognize the client and its [`Groups`].

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures::FutureExt;
use futures::future::select_all;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, Response};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;
use roster_util::limit_use::LimitUse;
use roster_util::log_limiter::{LogLimiter, LogLimits};
use roster_wire::subscriber::STALLED_AFTER;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::clients::{Groups, Library};
use super::feed::{Feed, FeedUpdate, Feeds, ListStatus};
use super::messages::{
    ASSIGNMENT, CLUSTER, CallPolicy, Cluster, DiscoveryRequest, LISTENER, Listener, METHOD,
    PREFIX_BYTES, Resources,
};
use super::target;
use crate::checks::short;
use crate::downstreams::{DownstreamIdentity, Downstreams, LISTS_MAX, Presence};
use crate::metrics::{GaugeGuard, Metrics};
use crate::yield_queue::YieldQueue;

/// Timeout for the HTTP/2 handshake of a connection, and for the first request of a stream.
pub(super) const BEGINS_WITHIN: Duration = Duration::from_secs(10);

/// Maximum size of a request. It is large because Envoy lists all of its extensions and
/// clusters in every request.
const REQUEST_BYTES_MAX: usize = 512 * 1024;

/// If a request is larger than this, the stream waits in a queue before decoding it, so that other
/// tasks can run first.
const SMALL_REQUEST_BYTES: usize = 1024;

/// How long a client has to ACK or NACK an assignment before its stream is closed.
const RESPONSES_WITHIN: Duration = Duration::from_secs(60);

/// Rate limit for log lines about NACKs, which a client may repeat indefinitely.
pub(super) const NACK_LOG_LIMITS: LogLimits =
    LogLimits { lines_max: 10, period: Duration::from_secs(60), keys_max: 1 };

const SPREAD_CALLERS: &str = "Beyond it, streams are rejected. Spread the callers over more agents";

/// The characters that must be percent-encoded in a `grpc-message` trailer.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// State shared by all streams of an xDS server.
pub(super) struct Streams {
    pub feeds: Feeds,
    pub downstreams: Arc<Downstreams>,
    /// The availability zone of clients that do not name their own.
    pub host_zone: String,
    pub metrics: Metrics,
    /// Limits the number of open streams to `streams_max`.
    pub permits: Semaphore,
    pub streams_max: usize,
    /// Limits the subscriptions to listeners, as [`Downstreams`] limits those to assignments.
    pub listener_permits: Semaphore,
    pub nack_log: LogLimiter<()>,
}

impl Streams {
    pub fn use_of_streams(&self) -> LimitUse {
        LimitUse {
            name: "xds_streams",
            subject: "xDS streams".into(),
            used: (self.streams_max - self.permits.available_permits()) as u64,
            max: self.streams_max as u64,
            remedy: SPREAD_CALLERS.into(),
        }
    }

    pub fn use_of_subscriptions(&self) -> LimitUse {
        let listeners = LISTS_MAX - self.listener_permits.available_permits();
        LimitUse {
            name: "xds_subscriptions",
            subject: "xDS subscriptions".into(),
            used: listeners.max(self.downstreams.subscriptions()) as u64,
            max: LISTS_MAX as u64,
            remedy: SPREAD_CALLERS.into(),
        }
    }
}

/// The other end of a connection.
pub(super) struct Peer {
    pub address: IpAddr,
    pub shows_all: bool,
    /// A queue in which this connection's streams take turns, so that other tasks can run in
    /// between.
    pub queue: YieldQueue,
}

/// The gRPC status codes with which the server closes a stream.
#[derive(Clone, Copy)]
enum Code {
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    ResourceExhausted = 8,
    Unimplemented = 12,
}

enum End {
    /// The client closed the stream deliberately. It is assumed not to call any instances until it
    /// has subscribed again.
    Left,
    /// The connection was lost.
    Lost,
    /// The client has stopped reading from the stream, so the server cannot send it a final gRPC
    /// status.
    Unread,
    Rejected(Code, String),
}

impl From<h2::Error> for End {
    fn from(why: h2::Error) -> Self {
        if why.is_reset() && why.is_remote() { Self::Left } else { Self::Lost }
    }
}

pub(super) async fn serve(
    shared: &Streams,
    peer: &Peer,
    (request, mut respond): (Request<RecvStream>, SendResponse<Bytes>),
) {
    let mut head = Response::new(());
    head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let Ok(output) = respond.send_response(head, false) else { return };
    let (request, input) = request.into_parts();
    let mut requests = Requests { input, unparsed: BytesMut::new() };
    let mut responses = Responses { output, unread_since: None };
    let counters = &shared.metrics;
    let end = match shared.permits.try_acquire() {
        _ if request.uri.path() != METHOD => {
            let why = format!("Roster's agent serves only {METHOD}; in Envoy, set api_type: GRPC");
            End::Rejected(Code::Unimplemented, why)
        }
        Ok(_permit) => converse(shared, peer, &mut requests, &mut responses).await,
        Err(_) => too_many(shared.streams_max, "streams"),
    };
    match end {
        End::Left => drop(responses.output.send_trailers(status(0, ""))),
        End::Lost => {}
        End::Unread => {
            counters.xds_streams_rejected.inc();
            responses.output.send_reset(Reason::ENHANCE_YOUR_CALM);
        }
        End::Rejected(code, why) => {
            counters.xds_streams_rejected.inc();
            if matches!(code, Code::ResourceExhausted) {
                shared.feeds.warn(format!("an xDS stream was rejected: {why}"));
            }
            drop(responses.output.send_trailers(status(code as u16, &why)));
        }
    }
}

fn too_many(limit: usize, what: &str) -> End {
    End::Rejected(Code::ResourceExhausted, format!("Roster's agent serves at most {limit} {what}"))
}

fn status(code: u16, message: &str) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", code.into());
    if let Ok(message) = utf8_percent_encode(message, ESCAPED).to_string().try_into() {
        trailers.insert("grpc-message", message);
    }
    trailers
}

async fn converse(
    shared: &Streams,
    peer: &Peer,
    requests: &mut Requests,
    responses: &mut Responses,
) -> End {
    let mut first = match timeout(BEGINS_WITHIN, requests.receive(&peer.queue)).await {
        Ok(Ok(request)) => request,
        Ok(Err(end)) => return end,
        Err(_) => {
            return End::Rejected(
                Code::DeadlineExceeded,
                format!("no request within {BEGINS_WITHIN:?}"),
            );
        }
    };
    let node = first.node.take().unwrap_or_default();
    let who = DownstreamIdentity {
        app: Some(short(&node.cluster)).filter(|app| !app.is_empty()),
        protocol: "xds".into(),
        address: Some(peer.address).filter(|address| !address.is_loopback()),
    };
    let zone = node.locality.map(|it| it.zone).filter(|zone| !zone.is_empty());
    let mut stream = Stream {
        shared,
        peer,
        presence: shared.downstreams.enter(&short(&node.id), who),
        zone: zone.unwrap_or_else(|| shared.host_zone.clone()),
        library: Library::of(&node.user_agent_name),
        listeners: None,
        clusters: None,
        are_clusters_due: false,
        empty_response: None,
        assignments: None,
        unacknowledged: None,
        responses: 0,
    };
    let Err(end) = stream.run(requests, responses, first).await;
    if matches!(end, End::Left) {
        stream.presence.leave();
    }
    end
}

/// The incoming messages of one gRPC call.
struct Requests {
    input: RecvStream,
    unparsed: BytesMut,
}

impl Requests {
    /// Receives and decodes the next request. Cancel safe.
    async fn receive(&mut self, queue: &YieldQueue) -> Result<DiscoveryRequest, End> {
        loop {
            if let Some(&[is_compressed, a, b, c, d]) = self.unparsed.first_chunk::<PREFIX_BYTES>()
            {
                let length = u32::from_be_bytes([a, b, c, d]) as usize;
                if is_compressed != 0 {
                    return Err(End::Rejected(
                        Code::Unimplemented,
                        "requests must not be compressed".into(),
                    ));
                }
                if length > REQUEST_BYTES_MAX {
                    return Err(too_many(REQUEST_BYTES_MAX, "bytes in a request"));
                }
                if self.unparsed.len() >= PREFIX_BYTES + length {
                    if self.unparsed.len() > SMALL_REQUEST_BYTES {
                        queue.wait().await;
                    }
                    let request =
                        DiscoveryRequest::decode(&self.unparsed[PREFIX_BYTES..][..length]);
                    self.unparsed.advance(PREFIX_BYTES + length);
                    if self.unparsed.is_empty() {
                        // Release the buffer, which would otherwise stay allocated for the life of
                        // the stream.
                        self.unparsed = BytesMut::new();
                    }
                    let invalid = |why| format!("not a DiscoveryRequest: {why}");
                    return request
                        .map_err(|why| End::Rejected(Code::InvalidArgument, invalid(why)));
                }
            }
            let data = self.input.data().await.ok_or(End::Left)??;
            self.input.flow_control().release_capacity(data.len())?;
            self.unparsed.extend_from_slice(&data);
        }
    }
}

/// The outgoing messages of one gRPC call.
struct Responses {
    output: SendStream<Bytes>,
    /// Set while flow control allows no further message. Sending none then bounds how much data is
    /// buffered for a slow client.
    unread_since: Option<Instant>,
}

impl Responses {
    fn is_ready(&self) -> bool {
        self.unread_since.is_none()
    }

    fn send(&mut self, message: [Bytes; 2]) -> Result<(), End> {
        for part in message {
            self.output.send_data(part, false).map_err(|_| self.end())?;
        }
        self.output.reserve_capacity(1);
        self.unread_since = (self.output.capacity() == 0).then(Instant::now);
        Ok(())
    }

    /// Waits until flow control allows the next message. Cancel safe.
    async fn wait_until_ready(&mut self) -> Result<(), End> {
        while let Some(since) = self.unread_since.filter(|_| self.output.capacity() == 0) {
            let capacity = poll_fn(|context| self.output.poll_capacity(context));
            if timeout_at(since + STALLED_AFTER, capacity).await.map_err(|_| End::Unread)?.is_none()
            {
                return Err(self.end());
            }
        }
        self.unread_since = None;
        Ok(())
    }

    /// Determines why the stream can no longer send.
    fn end(&mut self) -> End {
        match poll_fn(|context| self.output.poll_reset(context)).now_or_never() {
            Some(Ok(_)) => End::Left,
            Some(Err(_)) | None => End::Lost,
        }
    }
}

struct Stream<'a> {
    shared: &'a Streams,
    peer: &'a Peer,
    presence: Presence,
    zone: String,
    library: Library,
    /// The listeners that the client subscribes to, or `None` before its first request for that
    /// type. The next two fields do the same for clusters and assignments.
    listeners: Option<BTreeMap<String, ListenerSubscription<'a>>>,
    clusters: Option<BTreeSet<String>>,
    assignments: Option<BTreeMap<String, Subscription>>,
    /// True if `clusters` has changed since they were last sent.
    are_clusters_due: bool,
    /// The response to the last request, if that was for resources which the agent does not have.
    empty_response: Option<Resources>,
    unacknowledged: Option<Sent>,
    /// The number of responses sent so far.
    responses: u64,
}

struct ListenerSubscription<'a> {
    _permit: SemaphorePermit<'a>,
    feed: Arc<Feed>,
    updates: watch::Receiver<Option<FeedUpdate>>,
    /// True if the client may still have this listener from a previous xDS stream.
    came_with_one: bool,
    sent: Option<CallPolicy>,
}

impl ListenerSubscription<'_> {
    /// Takes the feed's latest policy for the next response, and returns true if one is needed.
    fn update(&mut self) -> bool {
        let Some(update) = &*self.updates.borrow_and_update() else { return false };
        update.status.may_be_sent(self.sent.is_some(), self.came_with_one)
            && self.sent.replace(update.calls) != Some(update.calls)
    }

    /// Returns the policy to put into a response, or `None` if the client should go on waiting. A
    /// listener that the client has must be in every response, or the client deletes it.
    fn policy(&self) -> Option<CallPolicy> {
        let latest = || self.updates.borrow().as_ref().map(|it| it.calls).unwrap_or_default();
        self.sent.or_else(|| self.came_with_one.then(latest))
    }

    /// Returns true if the client has routes to shards that a response would now take from it.
    fn has_unknown_routes(&self) -> bool {
        // A name that is invalid stays so, and must not hold up the client's other listeners.
        let is_known = |it: &FeedUpdate| it.status != ListStatus::Withheld || it.list.is_failing();
        self.feed.is_of_set
            && self.came_with_one
            && self.sent.is_none()
            && !self.updates.borrow().as_ref().is_some_and(is_known)
    }
}

struct Subscription {
    feed: Arc<Feed>,
    updates: watch::Receiver<Option<FeedUpdate>>,
    /// True if the client may still have an endpoint list that it received on a previous xDS
    /// stream.
    came_with_one: bool,
    /// The version of the last endpoint list sent to the client. It is `None` if no list has been
    /// sent yet, and `Some(0)` if the list must be sent again.
    sent: Option<u64>,
    /// The sequence number of the last response that carried an endpoint list for this
    /// subscription.
    sent_as: u64,
    /// The groups in the last endpoint list that the client accepted.
    groups: Groups,
}

/// A response with assignments.
struct Sent {
    /// The names of the assignments, each with the groups that it has.
    groups: BTreeMap<String, Groups>,
    version: String,
    at: Instant,
}

impl Subscription {
    /// Returns the endpoint list that should be sent to the client now, if any.
    fn due(&mut self) -> Option<FeedUpdate> {
        let update = self.updates.borrow_and_update().clone()?;
        let is_better = update.status.may_be_sent(self.sent.is_some(), self.came_with_one);
        (is_better && self.sent != Some(update.list.version)).then_some(update)
    }
}

impl Stream<'_> {
    async fn run(
        &mut self,
        requests: &mut Requests,
        responses: &mut Responses,
        first: DiscoveryRequest,
    ) -> Result<Infallible, End> {
        let _counted = GaugeGuard::new(&self.shared.metrics.xds_streams);
        let queue = &self.peer.queue;
        self.take(first)?;
        loop {
            while responses.is_ready()
                && let Some(response) = self.next_response()
            {
                responses.send(response)?;
            }
            let is_ready = responses.is_ready();
            tokio::select! {
                biased;
                result = responses.wait_until_ready(), if !is_ready => result?,
                next = requests.receive(queue), if self.empty_response.is_none() => self.take(next?)?,
                result = self.wait_for_update(), if is_ready => result?,
            }
        }
    }

    fn next_response(&mut self) -> Option<[Bytes; 2]> {
        let resources = self.empty_response.take();
        match resources.or_else(|| self.changed_clusters()).or_else(|| self.changed_listeners()) {
            Some(resources) => Some(resources.framed(&self.next_version())),
            None => self.next_assignments(),
        }
    }

    fn next_version(&mut self) -> String {
        self.responses += 1;
        format!("{}/{}", self.presence.id, self.responses)
    }

    /// Waits until there may be something to send.
    async fn wait_for_update(&mut self) -> Result<(), End> {
        if let Some(Sent { groups, at, .. }) = &self.unacknowledged {
            sleep_until(*at + RESPONSES_WITHIN).await;
            let name = groups.keys().next().map_or("", String::as_str);
            let why =
                format!("the assignment {name:?} was not acknowledged within {RESPONSES_WITHIN:?}");
            return Err(End::Rejected(Code::DeadlineExceeded, why));
        }
        let listeners = self.listeners.iter_mut().flatten().map(|(_, it)| &mut it.updates);
        let assignments = self.assignments.iter_mut().flatten().map(|(_, it)| &mut it.updates);
        let changes = Vec::from_iter(listeners.chain(assignments).map(|it| it.changed().boxed()));
        if changes.is_empty() {
            return pending().await;
        }
        select_all(changes).await.0.map_err(|_| End::Lost)
    }

    /// Handles a request.
    fn take(&mut self, mut request: DiscoveryRequest) -> Result<(), End> {
        if request.resource_names.len() > LISTS_MAX {
            return Err(too_many(LISTS_MAX, "subscriptions"));
        }
        let mut names = BTreeSet::from_iter(std::mem::take(&mut request.resource_names));
        let kind = request.type_url.as_str();
        let rejection = request.error_detail.as_ref().map(|it| short(&it.message));
        match kind {
            LISTENER => {
                self.note(kind, rejection.as_deref());
                // There are no listeners for a wildcard, which Envoy may ask for.
                names.remove("*");
                let is_wildcard = names.is_empty() && self.listeners.is_none();
                self.subscribe_to_listeners(names, &request.version_info)?;
                self.empty_response = is_wildcard.then(|| Resources::new::<()>(kind, []));
            }
            CLUSTER => {
                let known = &mut self.clusters;
                // An empty list is a wildcard only until the client has subscribed to specific
                // names.
                if names.is_empty() && known.as_ref().is_none_or(|it| it.contains("*")) {
                    names.insert("*".into());
                }
                if known.as_ref() == Some(&names) {
                    self.note(kind, rejection.as_deref());
                } else {
                    *known = Some(names);
                    self.are_clusters_due = true;
                }
            }
            ASSIGNMENT => {
                let is_response = |sent: &mut Sent| {
                    request.response_nonce == sent.version
                        && (rejection.is_some() || request.version_info == sent.version)
                };
                let sent = self.unacknowledged.take_if(is_response);
                for (name, groups) in sent.into_iter().flat_map(|sent| sent.groups) {
                    let subscription = self.assignments.as_mut().and_then(|it| it.get_mut(&name));
                    if let Some(subscription) = subscription.filter(|_| rejection.is_none()) {
                        subscription.groups = groups;
                    }
                    self.note(&name, rejection.as_deref());
                    self.presence.record_response(&name, rejection.clone());
                }
                self.subscribe(names, &request.version_info)?;
            }
            _ if request.response_nonce.is_empty() => {
                self.empty_response = Some(Resources::new::<()>(kind, []));
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns all clusters, if the client has changed its subscription.
    fn changed_clusters(&mut self) -> Option<Resources> {
        if !std::mem::take(&mut self.are_clusters_due) {
            return None;
        }
        let mut names = self.clusters.clone()?;
        if names.remove("*") {
            names.extend(self.shared.feeds.named().cloned());
            // Resend the assignments, because Envoy activates an updated cluster only after it
            // receives one.
            for (_, subscription) in self.assignments.iter_mut().flatten() {
                subscription.sent = subscription.sent.and(Some(0));
            }
        }
        Some(Resources::new(CLUSTER, names.iter().map(|name| Cluster::new(name))))
    }

    fn note(&self, resource: &str, rejection: Option<&str>) {
        let Some(why) = rejection else { return };
        self.shared.metrics.xds_rejections.inc();
        if let Some(suppressed) = self.shared.nack_log.admit(()) {
            tracing::warn!(
                caller = self.presence.id,
                resource,
                error = why,
                suppressed_lines = (suppressed > 0).then_some(suppressed),
                "an xDS client rejected a response (NACK)"
            );
        }
    }

    fn feed(&self, name: &str) -> Arc<Feed> {
        self.shared.feeds.get(&target::Request {
            name: name.into(),
            is_grpc: self.library.is_grpc(),
            is_trusted: self.peer.shows_all,
        })
    }

    fn subscribe_to_listeners(
        &mut self,
        names: BTreeSet<String>,
        version: &str,
    ) -> Result<(), End> {
        let came_with_one = self.listeners.is_none() && !version.is_empty();
        let mut all = self.listeners.take().unwrap_or_default();
        all.retain(|name, _| names.contains(name));
        for name in names {
            if all.contains_key(&name) {
                continue;
            }
            let permit = self.shared.listener_permits.try_acquire();
            let feed = self.feed(&name);
            let subscription = ListenerSubscription {
                _permit: permit.map_err(|_| too_many(LISTS_MAX, "subscriptions"))?,
                updates: feed.updates.clone(),
                feed,
                came_with_one,
                sent: None,
            };
            all.insert(name, subscription);
        }
        self.listeners = Some(all);
        Ok(())
    }

    /// Returns all listeners, if one of them is new to the client or has changed.
    fn changed_listeners(&mut self) -> Option<Resources> {
        let all = self.listeners.as_mut()?;
        if all.values().any(ListenerSubscription::has_unknown_routes) {
            return None;
        }
        let mut has_changed = false;
        for subscription in all.values_mut() {
            has_changed |= subscription.update();
        }
        let listeners = all.iter().filter_map(|(name, subscription)| {
            Some(Listener::new(name, self.library.adjusted(subscription.policy()?)))
        });
        has_changed.then(|| Resources::new(LISTENER, listeners))
    }

    fn subscribe(&mut self, mut names: BTreeSet<String>, version: &str) -> Result<(), End> {
        let earlier = Some(version).filter(|it| !it.is_empty() && self.assignments.is_none());
        let came_with_one = earlier.is_some();
        let (former, after_id) = earlier.and_then(|it| it.rsplit_once('/')).unzip();
        let mut all = self.assignments.take().unwrap_or_default();
        for (name, _) in all.extract_if(.., |name, _| !names.contains(name)) {
            self.presence.unsubscribe(&name);
            // Clients do not acknowledge resources from which they have unsubscribed.
            let has_only_this =
                |sent: &mut Sent| sent.groups.remove(&name).is_some() && sent.groups.is_empty();
            if self.unacknowledged.take_if(has_only_this).is_some() {
                self.presence.record_response(&name, None);
            }
        }
        names.retain(|name| !all.contains_key(name));
        // A request gets all of its names or none, so a rejected one takes no room from others.
        if !names.is_empty()
            && let Some((limit, what)) = self.shared.downstreams.exceeded_limit(names.len())
        {
            return Err(too_many(limit, what));
        }
        for name in names {
            let feed = self.feed(&name);
            self.presence.subscribe(&name, feed.newest.clone(), former);
            let subscription = Subscription {
                updates: feed.updates.clone(),
                feed,
                came_with_one,
                sent: None,
                sent_as: 0,
                groups: Groups::from_version(after_id.unwrap_or_default(), &name),
            };
            all.insert(name, subscription);
        }
        self.assignments = Some(all);
        if came_with_one {
            self.presence.finish_reconnect(former);
        }
        Ok(())
    }

    /// Returns the next assignment to send, choosing the subscription that was updated least
    /// recently. If that is a shard, or the first list of a proxy's cluster, all such lists that are
    /// due come with it. Returns `None` while an earlier assignment is unacknowledged.
    fn next_assignments(&mut self) -> Option<[Bytes; 2]> {
        let all = self.assignments.as_mut().filter(|_| self.unacknowledged.is_none())?;
        let mut due =
            Vec::from_iter(all.iter_mut().filter_map(|(name, it)| Some((it.due()?, name, it))));
        let (_, oldest, first) = due.iter().min_by_key(|(.., it)| it.sent_as)?;
        let oldest = *oldest;
        let is_proxy = !self.library.is_grpc();
        let is_batched =
            |it: &Subscription| it.feed.is_of_set || (is_proxy && it.sent.unwrap_or(0) == 0);
        let is_batch = is_batched(first);
        due.retain(|(_, name, it)| *name == oldest || (is_batch && is_batched(it)));

        let mut lists = Vec::new();
        let mut groups = BTreeMap::new();
        for (update, name, subscription) in due {
            subscription.sent = Some(update.list.version);
            subscription.sent_as = self.responses + 1;
            self.presence.record_sent(name, update.sources);
            let (list, new_groups) =
                update.list.respond(name, &self.zone, self.library, &subscription.groups);
            lists.push(list);
            groups.insert(name.clone(), new_groups);
        }
        let all_groups = Groups::to_version(all.iter().map(|(name, subscription)| {
            (name.as_str(), groups.get(name).unwrap_or(&subscription.groups))
        }));
        let version = self.next_version() + &all_groups;
        let sent = Sent { groups, version, at: Instant::now() };
        Some(Resources::merged(lists).framed(&self.unacknowledged.insert(sent).version))
    }
}
