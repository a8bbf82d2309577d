//! A connection to one peer, dedicated to one kind of traffic. The connection is opened on demand
//! and dropped on the first error, because reusing a dead connection is a known cause of endless
//! Raft elections.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::TrySendError;
use roster_registry::names::NodeId;
use roster_storage::raft_types::PeerNode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::connection::{self, CONNECT_TIMEOUT, ConnectError, Connection};
pub use super::connection::{Body, Http2};
use super::dns::Lookups;
use super::pacing::Pacer;
use super::peer_timing::PeerTiming;
use super::removal::{Dismissal, Removal};
use super::rpc::{CallerIdentity, Path, ResponseHead, Times};
use crate::disk::identity::Identity;
use crate::listen::CALL_BYTES_MAX;
use crate::listen::frames::{self, Frame, Frames};
use crate::listen::rejections::Rejections;
use crate::tls::Encryption;

/// Reason why a call failed. The variant tells the caller whether the request may have been
/// executed, and so whether a retry is safe.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// The peer did not get the request; it can be sent again safely.
    #[error("cannot connect to {0}")]
    NotSent(String),
    /// The peer rejected the whole request and did nothing.
    #[error("{0}")]
    Rejected(String),
    /// The connection broke or the response was late; the request may have been executed.
    #[error("no response from {0}")]
    NoResponse(String),
    /// The peer has received the request, but has not finished executing it in time.
    #[error("{0}")]
    Unfinished(String),
}

/// State shared by all of this node's links to its peers. The `rejections` field records when a
/// peer rejects a call from this node. The `removal` field records when a peer reports that this
/// node was removed from the cluster.
#[derive(Debug)]
pub struct LinkContext {
    identity: watch::Receiver<Identity>,
    encryption: Encryption,
    rejections: Arc<Rejections>,
    removal: Arc<Removal>,
    lookups: Arc<Lookups>,
    pub(super) timing: Arc<PeerTiming>,
}

impl LinkContext {
    pub fn new(
        identity: watch::Receiver<Identity>,
        encryption: Encryption,
        rejections: Arc<Rejections>,
        removal: Arc<Removal>,
        lookups: Arc<Lookups>,
        timing: Arc<PeerTiming>,
    ) -> Self {
        Self { identity, encryption, rejections, removal, lookups, timing }
    }

    /// Creates the context of a node that has an empty data directory and no cluster yet.
    #[cfg(test)]
    pub fn of_new_disk(rejections: Arc<Rejections>) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let data = crate::disk::identity::DataDir::open(dir.path()).expect("opens");
        let identity = data.identity(1).expect("is made");
        let identity = watch::Sender::new(identity).subscribe();
        let timing = Arc::new(PeerTiming::new(Duration::from_secs(1)));
        Self::new(identity, Encryption::Off, rejections, Arc::default(), Arc::default(), timing)
    }
}

#[derive(Debug)]
pub struct Link<C = Http2> {
    pub target: NodeId,
    node: PeerNode,
    link_context: Arc<LinkContext>,
    /// Runtime on which the link was created. It drives the connection, even if a task on another
    /// runtime opens it.
    runtime: Handle,
    connection: Mutex<CachedConnection<C>>,
    /// Number of times that this link's connection has closed. Tasks subscribe to this counter to
    /// detect a lost connection immediately.
    disconnects: watch::Sender<u64>,
}

/// A connection that is cached between calls.
#[derive(Debug)]
struct CachedConnection<C> {
    open: Option<C>,
    /// The connection attempt in progress. The attempt continues if its caller gives up, and the
    /// next call reuses it. Otherwise, a peer would never be reached if connecting took longer than
    /// the call timeout.
    opening: Option<AbortOnDropHandle<Result<C, ConnectError>>>,
}

impl<C: Connection> Link<C> {
    /// Creates a link without connecting yet. The current runtime will drive its connections.
    pub fn new(target: NodeId, node: PeerNode, link_context: Arc<LinkContext>) -> Self {
        Self {
            target,
            node,
            link_context,
            runtime: Handle::current(),
            connection: Mutex::new(CachedConnection { open: None, opening: None }),
            disconnects: watch::Sender::new(0),
        }
    }

    pub fn node(&self) -> &PeerNode {
        &self.node
    }

    fn as_caller<T>(&self, read: impl FnOnce(CallerIdentity<'_>) -> T) -> T {
        let identity = self.link_context.identity.borrow();
        let cluster = identity.cluster.as_ref();
        read(CallerIdentity {
            cluster: cluster.map_or("", |cluster| &cluster.id),
            from: Some(identity.node_id),
            from_disk: &identity.disk_id,
            to_disk: &self.node.disk_id,
            joined_at: cluster.map(|cluster| cluster.joined_at),
            date_ms: self.link_context.timing.date(self.target),
        })
    }

    fn accept(
        &self,
        status: StatusCode,
        times: Option<Times>,
        body: Bytes,
    ) -> Result<Bytes, CallError> {
        if let Some(times) = times {
            self.link_context.timing.record(self.target, times);
        }
        if status.is_success() { Ok(body) } else { Err(self.status_error(status, &body)) }
    }

    fn decode<A: DeserializeOwned>(&self, path: &str, response: &[u8]) -> Result<A, CallError> {
        rmp_serde::from_slice(response).map_err(|e| {
            CallError::NoResponse(format!("{self}: cannot decode its response to {path}: {e}"))
        })
    }

    fn late(&self) -> CallError {
        CallError::NoResponse(format!("{self} in time"))
    }

    fn closing(&self) -> CallError {
        CallError::Rejected(format!(
            "{self} is closing its connections, probably because it is shutting down"
        ))
    }

    fn connection_lost(&self, e: &dyn std::error::Error) -> CallError {
        tracing::debug!("the connection to {self} broke: {e:?}");
        CallError::NoResponse(format!("{self}: the connection closed during the call"))
    }

    fn status_error(&self, status: StatusCode, bytes: &[u8]) -> CallError {
        let why = String::from_utf8_lossy(bytes);
        match status {
            StatusCode::FORBIDDEN => {
                self.link_context.rejections.record(format!("{self} rejects this node: {why}"));
            }
            StatusCode::GONE => {
                self.link_context.removal.report(Dismissal::Removed(why.to_string()));
            }
            _ => {}
        }
        if is_rejection(status) {
            CallError::Rejected(format!("{self}: {why}"))
        } else if status == StatusCode::GATEWAY_TIMEOUT {
            CallError::Unfinished(format!("{self}: {why}"))
        } else {
            CallError::NoResponse(format!("{self} failed with HTTP status {status}: {why}"))
        }
    }

    /// Drops the connection, so that the next call opens a new one.
    pub async fn disconnect(&self) {
        self.connection.lock().await.open = None;
    }

    async fn take_within(&self, limit: Duration) -> Result<C, CallError> {
        let taken = timeout(limit.min(CONNECT_TIMEOUT), self.take()).await;
        taken.map_err(|_| CallError::NotSent(self.to_string()))?.map_err(|e| self.not_connected(&e))
    }

    fn not_connected(&self, e: &ConnectError) -> CallError {
        CallError::NotSent(format!("{self}: {e}"))
    }

    /// Returns a connection to use for one call. Opens a new connection if the cached one is
    /// missing or unusable.
    async fn take(&self) -> Result<C, ConnectError> {
        let mut cached = self.connection.lock().await;
        if let Some(opened) = cached.opening.take_if(|opening| opening.is_finished()) {
            cached.open = opened.await.ok().and_then(Result::ok);
        }
        if let Some(connection) = C::take(&mut cached.open) {
            return Ok(connection);
        }
        let opened = cached.opening.get_or_insert_with(|| self.open()).await;
        cached.opening = None;
        let opened = opened.unwrap_or_else(|stopped| Err(ConnectError::Tcp(stopped.into())));
        cached.open = Some(opened?);
        C::take(&mut cached.open).ok_or(ConnectError::Closed)
    }

    fn open(&self) -> AbortOnDropHandle<Result<C, ConnectError>> {
        let LinkContext { encryption, lookups, .. } = &*self.link_context;
        let peer = self.node.peer.clone();
        let disconnects = self.disconnects.clone();
        let opening = connection::open(peer, lookups.clone(), encryption.clone(), disconnects);
        AbortOnDropHandle::new(self.runtime.spawn(opening))
    }
}

impl Link<Http2> {
    /// Returns a receiver that changes whenever a connection of this link closes.
    pub fn subscribe_disconnects(&self) -> watch::Receiver<u64> {
        self.disconnects.subscribe()
    }

    /// Connects to the peer if there is no open connection yet. Waits for at most
    /// [`CONNECT_TIMEOUT`]; a slow TLS handshake continues in the background.
    pub async fn connect(&self) -> Result<(), ConnectError> {
        connection::within(CONNECT_TIMEOUT, self.take()).await?.map(drop)
    }

    /// Sends a request and returns the response; both are encoded as MessagePack.
    pub async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        path: Path<Q, A>,
        request: &Q,
        limit: Duration,
    ) -> Result<A, CallError> {
        let body = Full::new(encode(request)?).map_err(|never| match never {}).boxed();
        self.decode(path.route, &Box::pin(self.send(path.route, body, limit)).await?)
    }

    /// Like [`Self::call`], for a link that is not used again. `limit` does not include the time to
    /// connect, because no later call could use a connection that took longer.
    pub async fn call_once<Q: Serialize, A: DeserializeOwned>(
        self,
        path: Path<Q, A>,
        request: &Q,
        limit: Duration,
    ) -> Result<A, CallError> {
        self.take().await.map_err(|e| self.not_connected(&e))?;
        self.call(path, request, limit).await
    }

    /// Sends a body, and returns the bytes of the response.
    pub async fn send(&self, path: &str, body: Body, limit: Duration) -> Result<Bytes, CallError> {
        let request = http::Request::post(format!("http://{}{path}", self.node.peer));
        let request = self.as_caller(|caller| caller.add_to(request)).body(body);
        let request = request.map_err(|e| CallError::NotSent(format!("{self}: {e}")))?;
        let sender = self.take_within(limit).await?;
        let response = timeout(limit, self.exchange(sender, request)).await;
        match response.unwrap_or_else(|_| Err(self.late())) {
            Ok((status, times, body)) => self.accept(status, times, body),
            Err(e) => {
                self.disconnect().await;
                Err(e)
            }
        }
    }

    async fn exchange(
        &self,
        mut sender: Http2,
        request: http::Request<Body>,
    ) -> Result<(StatusCode, Option<Times>, Bytes), CallError> {
        let response = sender.try_send_request(request).await.map_err(|e| self.call_error(&e))?;
        let status = response.status();
        let times = Times::of(response.headers());
        let body = http_body_util::Limited::new(response.into_body(), CALL_BYTES_MAX);
        let body = body.collect().await.map_err(|e| self.connection_lost(&*e))?;
        Ok((status, times, body.to_bytes()))
    }

    fn call_error(&self, e: &TrySendError<http::Request<Body>>) -> CallError {
        // `e.message()` holds the request if hyper never sent it.
        if e.message().is_some() || was_not_processed(e.error()) {
            tracing::debug!("{self} did not process a call: {:?}", e.error());
            return self.closing();
        }
        self.connection_lost(e.error())
    }
}

impl Link<Frames> {
    /// Sends a request and returns the response; both are encoded as MessagePack.
    pub async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        path: Path<Q, A>,
        request: &Q,
        limit: Duration,
    ) -> Result<A, CallError> {
        self.call_encoded(path, &encode(request)?, limit).await
    }

    /// Like [`Self::call`], with a request that is already encoded.
    pub async fn call_encoded<Q: ?Sized, A: DeserializeOwned>(
        &self,
        Path { route: path, .. }: Path<Q, A>,
        request: &[u8],
        limit: Duration,
    ) -> Result<A, CallError> {
        let call = self.frame(path, request);
        let exchange = async |frames: &mut Frames| {
            frames.write(&call).await?;
            frames.read().await
        };
        self.decode(path, &self.read_response(&self.with_frames(limit, exchange).await?).await?)
    }

    /// Like [`Self::call`], but for a request that may be large. The call fails only if it makes no
    /// progress for `stall_limit`, however long it takes as a whole.
    pub async fn transfer<Q: Serialize, A: DeserializeOwned>(
        &self,
        Path { route: path, .. }: Path<Q, A>,
        request: &Q,
        stall_limit: Duration,
        mut pacer: Pacer,
    ) -> Result<A, CallError> {
        let call = self.frame(path, &encode(request)?);
        let exchange = async |frames: &mut Frames| {
            for (number, piece) in call.pieces().enumerate() {
                if number > 0 {
                    pacer.wait_for_next_piece().await;
                }
                timeout(stall_limit, frames.write_piece(piece)).await??;
            }
            timeout(stall_limit, frames.read()).await?
        };
        let response = self.with_frames(Duration::MAX, exchange).await?;
        self.decode(path, &self.read_response(&response).await?)
    }

    /// Sends a one-way frame, to which the peer does not respond.
    pub async fn notify<Q: Serialize>(
        &self,
        path: Path<Q, ()>,
        message: &Q,
        limit: Duration,
    ) -> Result<(), CallError> {
        let frame = self.frame(path.route, &encode(message)?);
        self.with_frames(limit, async |frames| frames.write(&frame).await).await
    }

    fn frame(&self, path: &str, body: &[u8]) -> Frame {
        self.as_caller(|caller| Frame::new(&(path, caller), body))
    }

    /// Runs the `work` callback on the connection. If the callback does not succeed, closes the
    /// connection, so that a later call cannot receive this call's response.
    async fn with_frames<T>(
        &self,
        limit: Duration,
        work: impl AsyncFnOnce(&mut Frames) -> std::io::Result<T>,
    ) -> Result<T, CallError> {
        let mut frames = self.take_within(limit).await?;
        let done = timeout(limit, work(&mut frames)).await.map_err(|_| self.late())?;
        let done = done.map_err(|e| match e.kind() {
            std::io::ErrorKind::TimedOut => self.late(),
            _ => self.connection_lost(&e),
        })?;
        self.connection.lock().await.open = Some(frames);
        Ok(done)
    }

    async fn read_response(&self, frame: &[u8]) -> Result<Bytes, CallError> {
        if frame.is_empty() {
            self.disconnect().await;
            return Err(self.closing());
        }
        let response = frames::split::<ResponseHead>(frame).and_then(|((status, times), body)| {
            Some((StatusCode::from_u16(status).ok()?, times, body))
        });
        let (status, times, body) = response
            .ok_or_else(|| CallError::NoResponse(format!("{self}: cannot decode its response")))?;
        self.accept(status, times, Bytes::copy_from_slice(body))
    }
}

fn encode(message: &impl Serialize) -> Result<Bytes, CallError> {
    let bytes = rmp_serde::to_vec_named(message);
    bytes
        .map(Bytes::from)
        .map_err(|e| CallError::Rejected(format!("cannot encode the request: {e}")))
}

/// Returns whether the peer reported that it did not process the call. The peer does so either by
/// refusing the call's HTTP/2 stream, or by sending a GOAWAY whose last stream id is lower than the
/// call's.
fn was_not_processed(e: &hyper::Error) -> bool {
    let h2_error = e.source().and_then(|source| source.downcast_ref::<h2::Error>());
    h2_error.filter(|h2_error| h2_error.is_remote()).is_some_and(|h2_error| {
        match h2_error.reason() {
            // A graceful GOAWAY fails only the calls that the peer has not processed.
            Some(h2::Reason::NO_ERROR) => h2_error.is_go_away(),
            reason => h2_error.is_reset() && reason == Some(h2::Reason::REFUSED_STREAM),
        }
    })
}

/// Returns whether an HTTP status guarantees that the peer did not execute the call. With any other
/// error status, the call may have been executed.
fn is_rejection(status: StatusCode) -> bool {
    status.is_client_error()
        || matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::INSUFFICIENT_STORAGE)
}

impl<C> std::fmt::Display for Link<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "node {} at {}", self.target, self.node.peer)
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::post;
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::listen::http_server::{PortRole, bind, serve};

    const LIMIT: Duration = Duration::from_secs(5);
    const CALL: Path<(), ()> = Path::new("/call");

    #[derive(Clone, Copy)]
    enum Protocol {
        Http2,
        Frames,
    }

    fn link_to<C: Connection>(peer: String, rejections: Arc<Rejections>) -> Link<C> {
        let link_context = LinkContext::of_new_disk(rejections);
        Link::new(2, PeerNode { peer, ..PeerNode::default() }, Arc::new(link_context))
    }

    fn respond(status: StatusCode, body: &[u8]) -> Frame {
        Frame::new(&(status.as_u16(), None::<Times>), body)
    }

    /// Returns the error of a call to which the peer responds with `status`.
    async fn failure(
        status: StatusCode,
        rejections: Arc<Rejections>,
        protocol: Protocol,
    ) -> CallError {
        let any_port = ([127, 0, 0, 1], 0).into();
        let here = Handle::current();
        let listener = bind("--peer-listen", any_port, &here).expect("a port");
        let peer = listener.local_addr().expect("its address").to_string();
        let router = Router::new().route("/call", post(async move || (status, "because")));
        let handler = move |_| async move { Some(respond(status, b"because")) }.boxed();
        let stop = CancellationToken::new();
        let _stopped = stop.clone().drop_guard();
        tokio::spawn(serve(
            listener,
            router,
            PortRole::Nodes(Arc::default(), Arc::new(handler)),
            Encryption::Off,
            stop,
        ));
        let called: Result<(), _> = match protocol {
            Protocol::Http2 => link_to::<Http2>(peer, rejections).call(CALL, &(), LIMIT).await,
            Protocol::Frames => link_to::<Frames>(peer, rejections).call(CALL, &(), LIMIT).await,
        };
        called.expect_err("it is no success")
    }

    #[tokio::test]
    async fn only_a_rejected_call_is_guaranteed_to_have_done_nothing() {
        for protocol in [Protocol::Http2, Protocol::Frames] {
            for status in [400, 403, 409, 503, 507] {
                let status = StatusCode::from_u16(status).expect("a status");
                let failed = failure(status, Arc::default(), protocol).await;
                assert!(matches!(failed, CallError::Rejected(_)), "{status}: {failed:?}");
            }
            for status in [500, 502] {
                let status = StatusCode::from_u16(status).expect("a status");
                let failed = failure(status, Arc::default(), protocol).await;
                assert!(matches!(failed, CallError::NoResponse(_)), "{status}: {failed:?}");
            }
            let failed = failure(StatusCode::GATEWAY_TIMEOUT, Arc::default(), protocol).await;
            assert!(matches!(failed, CallError::Unfinished(_)), "{failed:?}");
        }
    }

    /// Makes a call to a fake peer and returns the call's error. The peer reads the request, sends
    /// the HTTP/2 frame `frame`, and closes the connection.
    async fn failure_after_frame(frame: &'static [u8]) -> CallError {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let peer = listener.local_addr().expect("its address").to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a caller");
            stream.write_all(SETTINGS).await.expect("it is sent");
            let mut read = Vec::new();
            while !has_call(&read) {
                assert!(stream.read_buf(&mut read).await.expect("it sends") > 0, "it sends a call");
            }
            stream.write_all(frame).await.expect("it is sent");
        });
        let link = link_to::<Http2>(peer, Arc::default());
        link.call(CALL, &(), LIMIT).await.expect_err("it is no success")
    }

    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    const HEADERS: u8 = 1;

    /// Returns whether the headers of the first call have arrived after the HTTP/2 preface.
    fn has_call(bytes: &[u8]) -> bool {
        let mut rest = bytes.get(24..).unwrap_or_default();
        while let [a, b, c, kind, _, _, _, _, _, behind @ ..] = rest {
            let length = u32::from_be_bytes([0, *a, *b, *c]) as usize;
            let Some(next) = behind.get(length..) else { return false };
            if *kind == HEADERS {
                return true;
            }
            rest = next;
        }
        false
    }

    #[tokio::test]
    async fn only_a_call_that_the_peer_did_not_process_may_be_retried() {
        // GOAWAY frames. The first says that the call (stream 1) was not processed, the second that
        // it may have been. The third is like the first, but with INTERNAL_ERROR.
        let stops: &[u8] = &[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let stops_after_it: &[u8] = &[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0];
        let is_lost: &[u8] = &[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2];
        // RST_STREAM frames for the call's stream, with REFUSED_STREAM and with INTERNAL_ERROR.
        let rejects: &[u8] = &[0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 7];
        let breaks_off: &[u8] = &[0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 2];
        for frame in [stops, rejects] {
            let failed = failure_after_frame(frame).await;
            assert!(matches!(failed, CallError::Rejected(_)), "{frame:?}: {failed:?}");
        }
        for frame in [stops_after_it, is_lost, breaks_off, &[]] {
            let failed = failure_after_frame(frame).await;
            assert!(matches!(failed, CallError::NoResponse(_)), "{frame:?}: {failed:?}");
        }
    }

    #[tokio::test]
    async fn the_reason_of_a_rejection_is_recorded() {
        let rejections = Arc::new(Rejections::default());
        failure(StatusCode::SERVICE_UNAVAILABLE, rejections.clone(), Protocol::Http2).await;
        assert_eq!(rejections.recent(), None);
        failure(StatusCode::FORBIDDEN, rejections.clone(), Protocol::Http2).await;
        let why = rejections.recent().expect("it was rejected");
        assert!(why.starts_with("node 2 at ") && why.ends_with("rejects this node: because"));
    }

    /// A fake peer that accepts framed connections, and a link to it.
    struct OneByOne {
        peer: TcpListener,
        link: Link<Frames>,
    }

    impl OneByOne {
        async fn start() -> Self {
            let peer = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = peer.local_addr().expect("its address").to_string();
            Self { peer, link: link_to(address, Arc::default()) }
        }

        /// Accepts the next connection.
        async fn accept(&self) -> Frames {
            let accepted = timeout(LIMIT, self.peer.accept()).await;
            Frames::new(accepted.expect("a connection is opened").expect("a caller").0)
        }

        async fn accept_and_respond(&self) -> Frames {
            let mut stream = self.accept().await;
            handle_one(&mut stream).await;
            stream
        }

        async fn call(&self) -> Result<(), CallError> {
            self.link.call(CALL, &(), LIMIT).await
        }
    }

    async fn handle_one(stream: &mut Frames) {
        stream.read().await.expect("a call");
        let nothing = encode(&()).expect("it is small");
        stream.write(&respond(StatusCode::OK, &nothing)).await.expect("it is taken");
    }

    /// Waits until the link can see that its connection is no longer usable.
    async fn until_noticed(link: &Link<Frames>) {
        let mut cached = link.connection.lock().await;
        let Some(frames) = &mut cached.open else { panic!("it has none") };
        while frames.is_quiet() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_call_to_a_stopping_peer_may_be_retried() {
        let two = OneByOne::start().await;
        let stop = CancellationToken::new();
        let handler = |_| -> futures::future::BoxFuture<'static, _> { panic!("it began the call") };
        stop.cancel();
        let stopping = async {
            let mut stream = two.accept().await;
            stream.read().await.expect("a call");
            stream.serve(&handler, &stop).await
        };
        let (called, _) = tokio::join!(two.call(), stopping);
        assert!(matches!(called, Err(CallError::Rejected(_))), "{called:?}");

        let dying = async { two.accept().await.read().await };
        let (called, _) = tokio::join!(two.call(), dying);
        assert!(matches!(called, Err(CallError::NoResponse(_))), "{called:?}");
    }

    #[tokio::test]
    async fn consecutive_calls_share_a_connection_until_it_closes() {
        let two = OneByOne::start().await;
        let (called, mut first) = tokio::join!(two.call(), two.accept_and_respond());
        called.expect("a response");
        let (called, ()) = tokio::join!(two.call(), handle_one(&mut first));
        called.expect("a response over the same one");

        drop(first);
        until_noticed(&two.link).await;
        let (called, _second) = tokio::join!(two.call(), two.accept_and_respond());
        called.expect("a response over another one");
    }

    #[tokio::test]
    async fn a_connection_that_opens_too_late_for_a_call_serves_the_next_one() {
        let two = OneByOne::start().await;
        tokio::select! {
            biased;
            early = two.call() => panic!("it did not wait for the connection: {early:?}"),
            () = async {} => {}
        }
        let mut stream = two.accept().await;
        let (called, ()) = tokio::join!(two.call(), handle_one(&mut stream));
        called.expect("a response");
    }

    #[tokio::test]
    async fn an_abandoned_call_closes_its_connection_so_that_no_other_gets_its_response() {
        let two = OneByOne::start().await;
        let taken_up = async {
            let mut stream = two.accept().await;
            stream.read().await.expect("a call");
            stream
        };
        let mut stream = tokio::select! {
            called = two.call() => panic!("it got a response: {called:?}"),
            stream = taken_up => stream,
        };
        stream.read().await.expect_err("it is closed");
        let (called, _other) = tokio::join!(two.call(), two.accept_and_respond());
        called.expect("a response");
    }
}
