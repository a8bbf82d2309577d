//! One call of `StreamAggregatedResources`. Listeners and clusters follow from their names alone, and are
//! answered at once. Assignments are sent one at a time, each after the answer to the one before: a refusal
//! names no resource, and a client that is behind answers only the last that it got.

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
    ASSIGNMENT, CLUSTER, Cluster, DiscoveryRequest, DiscoveryResponse, LISTENER, Listener, METHOD,
    PREFIX_BYTES,
};
use super::{BEGINS_WITHIN, FEEDS_MAX, Server};
use crate::callers::{LISTS_MAX, Presence, Who};
use crate::checks::short;
use crate::connections::Turns;

/// Maximum size of a request. Envoy lists all its extensions in each.
const REQUEST_BYTES_MAX: usize = 512 * 1024;

/// A larger request waits for its turn.
const SMALL_REQUEST_BYTES: usize = 1024;

/// Maximum number of names in a request.
const NAMES_MAX: usize = 1_000;

/// Time after which a stream is ended that has not answered an assignment.
const ANSWERS_WITHIN: Duration = Duration::from_secs(60);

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
    Refused(Code, String),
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
    let (mut call, counters) =
        (Call { input, unparsed: BytesMut::new(), output }, &server.0.agent.0.counters);
    let end = match server.0.streams.try_acquire() {
        _ if request.uri.path() != METHOD => {
            let why = format!("Roster's agent serves only {METHOD}; in Envoy, set api_type: GRPC");
            End::Refused(Code::Unimplemented, why)
        }
        Ok(_place) => converse(server, peer, &mut call).await,
        Err(_) => too_many(server.0.streams_max, "streams"),
    };
    match end {
        End::Left => drop(call.output.send_trailers(status(0, ""))),
        End::Lost => {}
        End::Unread => {
            counters.xds_streams_refused.inc();
            call.output.send_reset(Reason::ENHANCE_YOUR_CALM);
        }
        End::Refused(code, why) => {
            counters.xds_streams_refused.inc();
            drop(call.output.send_trailers(status(code as u16, &why)));
        }
    }
}

fn too_many(limit: usize, what: &str) -> End {
    End::Refused(Code::ResourceExhausted, format!("Roster's agent serves at most {limit} {what}"))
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
            return End::Refused(
                Code::DeadlineExceeded,
                format!("no request within {BEGINS_WITHIN:?}"),
            );
        }
    };
    let (agent, node) = (&server.0.agent.0, first.node.take().unwrap_or_default());
    let who = Who {
        name: short(&node.id),
        app: Some(short(&node.cluster)).filter(|app| !app.is_empty()),
        protocol: "xds".into(),
        address: Some(peer.address).filter(|address| !address.is_loopback()),
    };
    let zone = node.locality.map(|it| it.zone).filter(|zone| !zone.is_empty());
    let mut stream = Stream {
        server,
        peer,
        presence: agent.callers.enter(who),
        zone: zone.unwrap_or_else(|| agent.settings.zone.clone()),
        is_java: node.user_agent_name.contains("Java"),
        listeners: None,
        clusters: None,
        assignments: None,
        unanswered: None,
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
                    return Err(End::Refused(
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
                    self.unparsed.advance(PREFIX_BYTES);
                    let invalid = |why| {
                        End::Refused(
                            Code::InvalidArgument,
                            format!("not a DiscoveryRequest: {why}"),
                        )
                    };
                    return DiscoveryRequest::decode(self.unparsed.split_to(length))
                        .map_err(invalid);
                }
            }
            let data = self.input.data().await.ok_or(End::Left)??;
            self.input.flow_control().release_capacity(data.len())?;
            self.unparsed.extend_from_slice(&data);
        }
    }

    /// Waits until the client takes more, so that at most one message lies in memory for it.
    async fn send(&mut self, message: Bytes) -> Result<(), End> {
        self.output.reserve_capacity(1);
        while self.output.capacity() == 0 {
            let room =
                timeout(STALLED_AFTER, poll_fn(|context| self.output.poll_capacity(context)));
            if room.await.map_err(|_| End::Unread)?.is_none() {
                return Err(self.end());
            }
        }
        self.output.send_data(message, false).map_err(|_| self.end())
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
}

struct Subscription {
    _feed: Arc<Feed>,
    offers: watch::Receiver<Option<Offer>>,
    /// True if the client has a list from an earlier stream.
    came_with_one: bool,
    /// The version of the last list that it was sent.
    sent: Option<u64>,
}

struct Sent {
    name: String,
    version: String,
    at: Instant,
}

impl Subscription {
    /// Returns the offer that the client should get now.
    fn due(&mut self) -> Option<Offer> {
        let offer = self.offers.borrow_and_update().clone()?;
        let is_better = match offer.standing {
            Standing::Confirmed => true,
            Standing::Old => self.sent.is_some() || !self.came_with_one,
            Standing::Withheld => self.sent.is_none() && !self.came_with_one,
        };
        (is_better && self.sent != Some(offer.list.version)).then_some(offer)
    }
}

impl Stream<'_> {
    async fn run(&mut self, call: &mut Call, first: DiscoveryRequest) -> Result<Infallible, End> {
        let _counted = self.server.0.agent.0.counters.xds_streams.clone();
        let (mut request, turns) = (Some(first), &self.peer.turns);
        loop {
            let answer = request.take().map(|it| self.take(it)).transpose()?.flatten();
            for message in answer.into_iter().chain(self.next_assignment()) {
                call.send(message).await?;
            }
            tokio::select! {
                biased;
                next = call.receive(turns) => request = Some(next?),
                news = self.news() => news?,
            }
        }
    }

    /// Waits until there may be something to send.
    async fn news(&mut self) -> Result<(), End> {
        if let Some(Sent { name, at, .. }) = &self.unanswered {
            sleep_until(*at + ANSWERS_WITHIN).await;
            let why = format!("the assignment {name:?} was not answered within {ANSWERS_WITHIN:?}");
            return Err(End::Refused(Code::DeadlineExceeded, why));
        }
        let Some(all) = self.assignments.as_mut().filter(|it| !it.is_empty()) else {
            return pending().await;
        };
        let changes = all.values_mut().map(|it| it.offers.changed().boxed());
        select_all(changes).await.0.map_err(|_| End::Lost)
    }

    /// Takes a request, and returns the answer that is due at once.
    fn take(&mut self, mut request: DiscoveryRequest) -> Result<Option<Bytes>, End> {
        if request.resource_names.len() > NAMES_MAX {
            return Err(too_many(NAMES_MAX, "names in a request"));
        }
        let mut names = BTreeSet::from_iter(std::mem::take(&mut request.resource_names));
        let (server, kind) = (self.server, request.type_url.as_str());
        let refusal = request.error_detail.as_ref().map(|it| short(&it.message));
        Ok(match kind {
            LISTENER | CLUSTER => {
                let known = if kind == LISTENER { &mut self.listeners } else { &mut self.clusters };
                // No names mean all only until the client has given some.
                if names.is_empty() && known.as_ref().is_none_or(|it| it.contains("*")) {
                    names.insert("*".into());
                }
                if known.replace(names.clone()).as_ref() == Some(&names) {
                    self.note(kind, refusal.as_deref());
                    return Ok(None);
                }
                let wants_all = names.remove("*");
                if kind == LISTENER {
                    let listeners = names.iter().map(|name| Listener::new(name));
                    return Ok(Some(DiscoveryResponse::framed(
                        kind,
                        server.new_version(),
                        listeners,
                    )));
                }
                if wants_all {
                    names.extend(server.0.named.iter().cloned());
                    // Envoy uses a cluster that has changed only after another assignment.
                    self.assignments
                        .iter_mut()
                        .flatten()
                        .for_each(|(_, it)| it.sent = it.sent.and(Some(0)));
                }
                let clusters = names.iter().map(|name| Cluster::new(name));
                Some(DiscoveryResponse::framed(kind, server.new_version(), clusters))
            }
            ASSIGNMENT => {
                let is_answer = |sent: &mut Sent| {
                    request.response_nonce == sent.version
                        && (refusal.is_some() || request.version_info == sent.version)
                };
                if let Some(Sent { name, .. }) = self.unanswered.take_if(is_answer) {
                    self.note(&name, refusal.as_deref());
                    self.presence.answers(&name, refusal);
                }
                self.subscribe(names, !request.version_info.is_empty())?;
                None
            }
            _ if request.response_nonce.is_empty() => {
                Some(DiscoveryResponse::framed::<()>(kind, server.new_version(), []))
            }
            _ => None,
        })
    }

    fn note(&self, resource: &str, refusal: Option<&str>) {
        let Some(why) = refusal else { return };
        let before = self.server.0.agent.0.counters.xds_refusals.inc();
        // A client may repeat it without end.
        if before < 100 || before.is_power_of_two() {
            tracing::warn!(
                caller = self.presence.id,
                resource,
                "a client of xDS refuses an answer: {why}"
            );
        }
    }

    fn subscribe(&mut self, names: BTreeSet<String>, names_a_version: bool) -> Result<(), End> {
        let came_with_one = names_a_version && self.assignments.is_none();
        let all = self.assignments.get_or_insert_default();
        for (name, _) in all.extract_if(.., |name, _| !names.contains(name)) {
            self.presence.unfollow(&name);
            // Clients do not answer what they no longer want.
            if self.unanswered.take_if(|sent| sent.name == name).is_some() {
                self.presence.answers(&name, None);
            }
        }
        for name in names {
            if all.contains_key(&name) {
                continue;
            }
            let feed = self.server.feed(&name, self.peer.shows_all);
            let feed = feed.ok_or_else(|| too_many(FEEDS_MAX, "different names"))?;
            if !self.presence.follow(&name, feed.newest.clone(), came_with_one) {
                return Err(too_many(LISTS_MAX, "subscriptions"));
            }
            all.insert(
                name,
                Subscription {
                    offers: feed.offers.clone(),
                    _feed: feed,
                    came_with_one,
                    sent: None,
                },
            );
        }
        Ok(())
    }

    /// Returns the assignment that has been due for longest, unless one is unanswered.
    fn next_assignment(&mut self) -> Option<Bytes> {
        let all = self.assignments.as_mut().filter(|_| self.unanswered.is_none())?;
        let due = all.iter_mut().filter_map(|(name, it)| Some((it.due()?, name, it)));
        let (Offer { list, basis, .. }, name, subscription) =
            due.min_by_key(|(_, _, it)| it.sent)?;
        subscription.sent = Some(list.version);
        self.presence.gets(name, basis);
        let (version, at) = (list.version.to_string(), Instant::now());
        self.unanswered = Some(Sent { name: name.clone(), version, at });
        Some(list.answer(name, &self.zone, self.is_java))
    }
}
