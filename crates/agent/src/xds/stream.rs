//! One call of `StreamAggregatedResources`. Listeners and clusters follow from their names alone, and are
//! answered at once. Assignments are sent one at a time, each after the response to the one before: a rejection
//! names no resource, and a client that is behind answers only the last that it got.
//!
//! Each version begins with the caller's id. A client names its last one when it connects again, and is
//! recognized by that.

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
use roster_wire::subscriber::STALLED_AFTER;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::feed::{Feed, Offer, Standing};
use super::messages::{
    ASSIGNMENT, CLUSTER, Cluster, DiscoveryRequest, LISTENER, Listener, METHOD, PREFIX_BYTES,
    Resources,
};
use super::{BEGINS_WITHIN, FEEDS_MAX, Server};
use crate::callers::{LISTS_MAX, Presence, Who};
use crate::checks::short;
use crate::connections::Turns;

/// Maximum size of a request. Envoy lists all its extensions in each.
const REQUEST_BYTES_MAX: usize = 256 * 1024;

/// A larger request waits for its turn.
const SMALL_REQUEST_BYTES: usize = 1024;

/// Maximum number of names in a request, and their size together with that of their type.
const NAMES_MAX: usize = 1_000;
const NAMES_BYTES_MAX: usize = 64 * 1024;

/// Time after which a stream is ended that has not answered an assignment.
const RESPONSES_WITHIN: Duration = Duration::from_secs(60);

/// The characters that gRPC wants escaped in the text of a status.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// The other end of a connection.
pub(super) struct Peer {
    pub address: IpAddr,
    pub shows_all: bool,
    /// Those of its streams.
    pub turns: Turns,
}

/// The codes of gRPC with which the server ends a stream.
#[derive(Clone, Copy)]
enum Code {
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    ResourceExhausted = 8,
    Unimplemented = 12,
}

enum End {
    /// The client has closed the stream. It asks again before it makes another call.
    Left,
    /// The connection has ended.
    Lost,
    /// The client takes no more data, and so no status either.
    Unread,
    Rejected(Code, String),
}

impl From<h2::Error> for End {
    fn from(why: h2::Error) -> Self {
        if why.is_reset() && why.is_remote() { Self::Left } else { Self::Lost }
    }
}

pub(super) async fn serve(
    server: &Server,
    peer: &Peer,
    (request, mut respond): (Request<RecvStream>, SendResponse<Bytes>),
) {
    let mut head = Response::new(());
    head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let Ok(output) = respond.send_response(head, false) else { return };
    let (request, input) = request.into_parts();
    let mut call = Call { input, unparsed: BytesMut::new(), output };
    let counters = &server.0.agent.0.counters;
    let end = match server.0.streams.try_acquire() {
        _ if request.uri.path() != METHOD => {
            let why = format!("Roster's agent serves only {METHOD}; in Envoy, set api_type: GRPC");
            End::Rejected(Code::Unimplemented, why)
        }
        Ok(_place) => converse(server, peer, &mut call).await,
        Err(_) => too_many(server.0.streams_max, "streams"),
    };
    match end {
        End::Left => drop(call.output.send_trailers(status(0, ""))),
        End::Lost => {}
        End::Unread => {
            counters.xds_streams_rejected.inc();
            call.output.send_reset(Reason::ENHANCE_YOUR_CALM);
        }
        End::Rejected(code, why) => {
            counters.xds_streams_rejected.inc();
            drop(call.output.send_trailers(status(code as u16, &why)));
        }
    }
}

fn too_many(limit: usize, what: &str) -> End {
    End::Rejected(Code::ResourceExhausted, format!("Roster's agent serves at most {limit} {what}"))
}

fn status(code: u16, text: &str) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", code.into());
    if let Ok(text) = utf8_percent_encode(text, ESCAPED).to_string().try_into() {
        trailers.insert("grpc-message", text);
    }
    trailers
}

async fn converse(server: &Server, peer: &Peer, call: &mut Call) -> End {
    let mut first = match timeout(BEGINS_WITHIN, call.receive(&peer.turns)).await {
        Ok(Ok(request)) => request,
        Ok(Err(end)) => return end,
        Err(_) => {
            return End::Rejected(
                Code::DeadlineExceeded,
                format!("no request within {BEGINS_WITHIN:?}"),
            );
        }
    };
    let agent = &server.0.agent.0;
    let node = first.node.take().unwrap_or_default();
    let who = Who {
        app: Some(short(&node.cluster)).filter(|app| !app.is_empty()),
        protocol: "xds".into(),
        address: Some(peer.address).filter(|address| !address.is_loopback()),
    };
    let zone = node.locality.map(|it| it.zone).filter(|zone| !zone.is_empty());
    let mut stream = Stream {
        server,
        peer,
        presence: agent.callers.enter(&short(&node.id), who),
        zone: zone.unwrap_or_else(|| agent.settings.zone.clone()),
        is_java: node.user_agent_name.contains("Java"),
        listeners: None,
        clusters: None,
        assignments: None,
        unanswered: None,
        responses: 0,
    };
    let Err(end) = stream.run(call, first).await;
    if matches!(end, End::Left) {
        stream.presence.leave();
    }
    end
}

/// The messages of a call of gRPC.
struct Call {
    input: RecvStream,
    unparsed: BytesMut,
    output: SendStream<Bytes>,
}

impl Call {
    /// Cancel safe.
    async fn receive(&mut self, turns: &Turns) -> Result<DiscoveryRequest, End> {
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
                        turns.take().await;
                    }
                    let request =
                        DiscoveryRequest::decode(&self.unparsed[PREFIX_BYTES..][..length]);
                    self.unparsed.advance(PREFIX_BYTES + length);
                    if self.unparsed.is_empty() {
                        // Its memory would stay with the stream.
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

    /// Returns when the client would take more, so that little lies in memory for it, and not for long.
    async fn send(&mut self, message: [Bytes; 2]) -> Result<(), End> {
        for part in message {
            self.output.send_data(part, false).map_err(|_| self.end())?;
        }
        self.output.reserve_capacity(1);
        while self.output.capacity() == 0 {
            let room =
                timeout(STALLED_AFTER, poll_fn(|context| self.output.poll_capacity(context)));
            if room.await.map_err(|_| End::Unread)?.is_none() {
                return Err(self.end());
            }
        }
        Ok(())
    }

    /// Returns why nothing can be sent any more.
    fn end(&mut self) -> End {
        match poll_fn(|context| self.output.poll_reset(context)).now_or_never() {
            Some(Ok(_)) => End::Left,
            Some(Err(_)) | None => End::Lost,
        }
    }
}

struct Stream<'a> {
    server: &'a Server,
    peer: &'a Peer,
    presence: Presence,
    zone: String,
    is_java: bool,
    /// What it wants of each type; `None` before its first request for that.
    listeners: Option<BTreeSet<String>>,
    clusters: Option<BTreeSet<String>>,
    assignments: Option<BTreeMap<String, Subscription>>,
    unanswered: Option<Sent>,
    /// The number of answers so far.
    responses: u64,
}

struct Subscription {
    _feed: Arc<Feed>,
    offers: watch::Receiver<Option<Offer>>,
    /// True if the client may have a list from an earlier stream.
    came_with_one: bool,
    /// The version of the last list that it was sent; 0 if it is to get that again.
    sent: Option<u64>,
    /// The number of that answer.
    sent_as: u64,
}

struct Sent {
    name: String,
    version: String,
    at: Instant,
}

impl Subscription {
    /// Returns the offer that the client should get now.
    fn due(&mut self, is_at_home: impl FnOnce() -> bool) -> Option<Offer> {
        let offer = self.offers.borrow_and_update().clone()?;
        let has_no_newer = self.sent.is_some() || !self.came_with_one;
        let is_better = match offer.standing {
            Standing::Confirmed => true,
            Standing::Unconfirmed => has_no_newer,
            Standing::LeavesHome => has_no_newer || is_at_home(),
            Standing::Withheld => self.sent.is_none() && !self.came_with_one,
        };
        (is_better && self.sent != Some(offer.list.version)).then_some(offer)
    }
}

impl Stream<'_> {
    async fn run(&mut self, call: &mut Call, first: DiscoveryRequest) -> Result<Infallible, End> {
        let _counted = self.server.0.agent.0.counters.xds_streams.clone();
        let mut request = Some(first);
        let turns = &self.peer.turns;
        loop {
            if let Some(response) = request.take().map(|it| self.take(it)).transpose()?.flatten() {
                call.send(response.framed(&self.next_version())).await?;
            }
            if let Some(assignment) = self.next_assignment() {
                call.send(assignment).await?;
            }
            tokio::select! {
                biased;
                next = call.receive(turns) => request = Some(next?),
                news = self.news() => news?,
            }
        }
    }

    fn next_version(&mut self) -> String {
        self.responses += 1;
        format!("{}/{}", self.presence.id, self.responses)
    }

    /// Waits until there may be something to send.
    async fn news(&mut self) -> Result<(), End> {
        if let Some(Sent { name, at, .. }) = &self.unanswered {
            sleep_until(*at + RESPONSES_WITHIN).await;
            let why =
                format!("the assignment {name:?} was not answered within {RESPONSES_WITHIN:?}");
            return Err(End::Rejected(Code::DeadlineExceeded, why));
        }
        let Some(all) = self.assignments.as_mut().filter(|it| !it.is_empty()) else {
            return pending().await;
        };
        let changes = all.values_mut().map(|it| it.offers.changed().boxed());
        select_all(changes).await.0.map_err(|_| End::Lost)
    }

    /// Takes a request, and returns the response that is due at once.
    fn take(&mut self, mut request: DiscoveryRequest) -> Result<Option<Resources>, End> {
        if request.resource_names.len() > NAMES_MAX {
            return Err(too_many(NAMES_MAX, "names in a request"));
        }
        if request.resource_names.iter().chain([&request.type_url]).map(String::len).sum::<usize>()
            > NAMES_BYTES_MAX
        {
            return Err(too_many(NAMES_BYTES_MAX, "bytes of names in a request"));
        }
        let mut names = BTreeSet::from_iter(std::mem::take(&mut request.resource_names));
        let server = self.server;
        let kind = request.type_url.as_str();
        let rejection = request.error_detail.as_ref().map(|it| short(&it.message));
        Ok(match kind {
            LISTENER | CLUSTER => {
                let known = if kind == LISTENER { &mut self.listeners } else { &mut self.clusters };
                // No names mean all only until the client has given some.
                if names.is_empty() && known.as_ref().is_none_or(|it| it.contains("*")) {
                    names.insert("*".into());
                }
                if known.replace(names.clone()).as_ref() == Some(&names) {
                    self.note(kind, rejection.as_deref());
                    return Ok(None);
                }
                let wants_all = names.remove("*");
                if kind == LISTENER {
                    let listeners = names.iter().map(|name| Listener::new(name));
                    return Ok(Some(Resources::new(kind, listeners)));
                }
                if wants_all {
                    names.extend(server.0.named.iter().cloned());
                    // Envoy uses a cluster that has changed only after another assignment.
                    for (_, subscription) in self.assignments.iter_mut().flatten() {
                        subscription.sent = subscription.sent.and(Some(0));
                    }
                }
                let clusters = names.iter().map(|name| Cluster::new(name));
                Some(Resources::new(kind, clusters))
            }
            ASSIGNMENT => {
                let is_response = |sent: &mut Sent| {
                    request.response_nonce == sent.version
                        && (rejection.is_some() || request.version_info == sent.version)
                };
                if let Some(Sent { name, .. }) = self.unanswered.take_if(is_response) {
                    self.note(&name, rejection.as_deref());
                    self.presence.responses(&name, rejection);
                }
                self.subscribe(names, &request.version_info)?;
                None
            }
            _ if request.response_nonce.is_empty() => Some(Resources::new::<()>(kind, [])),
            _ => None,
        })
    }

    fn note(&self, resource: &str, rejection: Option<&str>) {
        let Some(why) = rejection else { return };
        let before = self.server.0.agent.0.counters.xds_rejections.inc();
        // A client may repeat it without end.
        if before < 100 || before.is_power_of_two() {
            tracing::warn!(
                caller = self.presence.id,
                resource,
                why,
                "a client of xDS rejects a response"
            );
        }
    }

    fn subscribe(&mut self, names: BTreeSet<String>, version: &str) -> Result<(), End> {
        let earlier = Some(version).filter(|it| !it.is_empty() && self.assignments.is_none());
        let came_with_one = earlier.is_some();
        let former = earlier.and_then(|it| Some(it.rsplit_once('/')?.0));
        let all = self.assignments.get_or_insert_default();
        for (name, _) in all.extract_if(.., |name, _| !names.contains(name)) {
            self.presence.unfollow(&name);
            // Clients do not answer what they no longer want.
            if self.unanswered.take_if(|sent| sent.name == name).is_some() {
                self.presence.responses(&name, None);
            }
        }
        for name in names {
            if all.contains_key(&name) {
                continue;
            }
            let feed = self.server.feed(&name, self.peer.shows_all);
            let feed = feed.ok_or_else(|| too_many(FEEDS_MAX, "different names"))?;
            if !self.presence.follow(&name, feed.newest.clone(), former) {
                return Err(too_many(LISTS_MAX, "subscriptions"));
            }
            let offers = feed.offers.clone();
            all.insert(
                name,
                Subscription { _feed: feed, offers, came_with_one, sent: None, sent_as: 0 },
            );
        }
        if came_with_one {
            self.presence.is_back(former);
        }
        Ok(())
    }

    /// Returns the due assignment whose last one is longest ago, unless one is unanswered.
    fn next_assignment(&mut self) -> Option<[Bytes; 2]> {
        let all = self.assignments.as_mut().filter(|_| self.unanswered.is_none())?;
        let due = all
            .iter_mut()
            .filter_map(|(name, it)| Some((it.due(|| self.presence.is_at_home(name))?, name, it)));
        let (offer, name, subscription) = due.min_by_key(|(.., it)| it.sent_as)?;
        (subscription.sent, subscription.sent_as) = (Some(offer.list.version), self.responses + 1);
        self.presence.gets(name, offer.basis);
        let resources = offer.list.respond(name, &self.zone, self.is_java);
        let name = name.clone();
        let sent = Sent { name, version: self.next_version(), at: Instant::now() };
        Some(resources.framed(&self.unanswered.insert(sent).version))
    }
}
