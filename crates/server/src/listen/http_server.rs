//! HTTP server: accepts connections and serves them until the node stops.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use roster_api::{ClientConnection, ConnectionKind, InUse, YieldBudget};
use roster_compat::ApiService;
use roster_probes::sometimes;
use roster_util::log_limiter::LogLimiter;
use roster_world::{Listener, Socket, wall_ms};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::runtime::Handle;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};
use tokio_io_timeout::TimeoutStream;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::Service;

use super::frames::{self, Frames};
use super::http1::Http1;
use super::rejections::Rejections;
use super::{FROM, KEEP_ALIVE_EVERY, KEEP_ALIVE_TIMEOUT};
use crate::config::ConfigError;
use crate::tls::{self, Certificates, Encryption};

/// Timeout for a client to send the head of a request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which the server checks that a connection's access token is still valid.
const TOKEN_CHECK_EVERY: Duration = Duration::from_secs(10);

/// Timeout for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of connections on the peer port. Each other node needs about eight.
const PEER_CONNECTIONS_MAX: usize = 256;

/// The response to a plaintext request on a port that requires TLS.
const NEEDS_HTTPS: &str = concat!(
    "HTTP/1.1 400 Bad Request\r\ncontent-type: application/problem+json\r\nconnection: close\r\n\r\n",
    r#"{"type":"urn:roster:problem:needs-https","title":"needs https","status":400,"#,
    r#""code":"needs-https","outcome":"none","retryable":false,"#,
    r#""detail":"this port requires TLS: use https:// instead of http://"}"#,
    "\n"
);

/// Time that in-flight requests get to finish when the node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after which a client is disconnected if it has stopped reading its response or
/// acknowledging TCP segments.
const STALLED: Duration = Duration::from_secs(60);

/// HTTP/2 flow control window for a client connection.
const CLIENT_WINDOW_BYTES: u32 = 128 * 1024;

/// Size of the send buffer for each HTTP/2 response to a client.
const CLIENT_STREAM_BUFFER_BYTES: usize = 64 * 1024;

/// Maximum number of concurrent requests on a client's HTTP/2 connection. RFC 9113 recommends at
/// least 100.
const CLIENT_STREAMS_MAX: u32 = 100;

/// How many times the server tries to free a slot for a new connection when it is at the connection
/// limit. If all attempts fail, the new connection is rejected. Each attempt closes connections
/// that have not had a request accepted yet, and then yields so that their tasks can exit.
const YIELDS_AT_LIMIT: usize = 64;

/// Grace period for a new connection to complete the TLS handshake and have its first request
/// accepted (see [`InUse`]). If the connection is still unused after this time, the server can
/// close it to free a slot for another connection.
const UNUSED_MAX: Duration = Duration::from_secs(1);

/// How long the server waits for the current response to finish when it closes an unauthenticated
/// connection. A connection is unauthenticated until one of its requests passes authentication (see
/// [`InUse`]).
const LAST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of connections that one call of [`Opening::close_oldest`] examines when freeing
/// slots at the connection limit.
const CHECKED_AT_ONCE: usize = 64;

/// Maximum number of excess connections to which the server sends an error response concurrently.
/// Any further connections over the connection limit are closed without a response.
const REJECTED_AT_ONCE: usize = 128;

/// Timeout for sending the error response on a rejected connection.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of request bytes that are read and discarded before a rejected connection is
/// closed.
const REJECTED_BYTES_MAX: u64 = 64 * 1024;

/// Delay after `accept` fails. If the process has run out of file descriptors, an immediate retry
/// would only spin.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Binds a port on `runtime`, which will serve its connections. `setting` is the name of the
/// setting that gave the address, for the error message.
pub fn bind(
    setting: &str,
    address: SocketAddr,
    runtime: &Handle,
) -> Result<Box<dyn Listener>, ConfigError> {
    // A socket belongs to the runtime that is entered while the socket is created.
    let _runtime_guard = runtime.enter();
    roster_world::listen(address).map_err(|e| ConfigError {
        setting: setting.into(),
        problem: format!(
            "cannot listen on {address}: {e}; stop the process that uses it or choose another \
             address"
        ),
    })
}

/// Limits the number of open client connections, and provides the error response for connections
/// over the limit. Clones share the same counter, so a single limit can apply to several ports.
#[derive(Clone)]
pub struct ConnectionLimit {
    connections: usize,
    /// Tracks the open connections.
    open: TaskTracker,
    /// Builds the raw HTTP/1 error response for a connection beyond the limit.
    rejection: Arc<dyn Fn() -> Vec<u8> + Send + Sync>,
    opening: Arc<Opening>,
    /// When a new connection last found no free slot.
    reached_at: Arc<Mutex<Option<Instant>>>,
}

impl ConnectionLimit {
    pub fn new(
        connections: usize,
        open: TaskTracker,
        rejection: impl Fn() -> Vec<u8> + Send + Sync + 'static,
    ) -> Self {
        let opening = Arc::new(Opening::new(connections.div_ceil(2)));
        let rejection = Arc::new(rejection);
        Self { connections, open, rejection, opening, reached_at: Arc::default() }
    }

    /// Returns whether new connections are being rejected, or are displacing other new ones.
    pub fn is_reached(&self) -> bool {
        self.reached_at.lock().is_some_and(|at| at.elapsed() < UNUSED_MAX)
    }
}

/// Whether a port serves clients or other nodes.
#[derive(Clone)]
pub enum PortRole {
    Clients(ConnectionLimit),
    /// The port serves other nodes, and keeps their idle connections open. Nodes send either HTTP
    /// requests or length-prefixed frames. The frames are passed to the `frames::Handler`.
    ///
    /// If TLS is required, a connection without a node certificate is rejected. The reason is
    /// recorded in the [`Rejections`].
    Nodes(Arc<Rejections>, Arc<dyn frames::Handler>),
}

/// A request handler that the server may call without `poll_ready`.
pub trait HttpService:
    Service<Request, Response = Response, Error = Infallible, Future: Send + 'static>
    + Clone
    + Unpin
    + Send
    + Sync
    + 'static
{
}

impl HttpService for ApiService {}

/// The routes of the peer port.
impl HttpService for Router {}

/// Serves until `stop` is cancelled, then lets in-flight requests finish. Connections beyond the
/// limit are rejected immediately instead of being left to wait, so that the client can try another
/// node.
pub async fn serve(
    listener: Box<dyn Listener>,
    handler: impl HttpService,
    role: PortRole,
    encryption: Encryption,
    stop: CancellationToken,
) {
    let limit = match &role {
        PortRole::Clients(limit) => limit.clone(),
        PortRole::Nodes(..) => {
            ConnectionLimit::new(PEER_CONNECTIONS_MAX, TaskTracker::new(), Vec::new)
        }
    };
    let connections = limit.open.clone();
    let opening = limit.opening.clone();
    let yield_budgets = Default::default();
    let port =
        Arc::new(Port { handler, role, encryption, opening, yield_budgets, stop: stop.clone() });
    let rejected = TaskTracker::new();
    let warnings = LogLimiter::default();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = stop.cancelled() => break,
        };
        for _ in 0..YIELDS_AT_LIMIT {
            if connections.len() < limit.connections {
                break;
            }
            *limit.reached_at.lock() = Some(Instant::now());
            // At the connection limit: closes unused connections, then yields so that their tasks
            // can end and free their slots.
            port.opening.close_oldest();
            yield_now().await;
        }
        match accepted {
            Ok((stream, from)) if connections.len() < limit.connections => {
                connections.spawn(connection(stream, from.ip(), port.clone()));
            }
            Ok((stream, _)) => {
                // The connection is over the limit. It is closed without an error response if the
                // port requires TLS or is for nodes, or if `REJECTED_AT_ONCE` other connections are
                // being rejected already.
                let is_plain = !matches!(port.encryption, Encryption::Required(_));
                let is_client = matches!(port.role, PortRole::Clients(_));
                if is_plain && is_client && rejected.len() < REJECTED_AT_ONCE {
                    rejected.spawn(reject(stream, (limit.rejection)()));
                }
            }
            Err(e) => {
                warnings.warn(format!("cannot accept connections: {e}"));
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    drop(listener);
    connections.close();
    if timeout(DRAIN_TIMEOUT, connections.wait()).await.is_err() {
        tracing::warn!(
            connections = connections.len(),
            "stopping: some requests did not finish within {DRAIN_TIMEOUT:?}; closing their \
             connections"
        );
    }
}

/// A port and the settings of its connections.
struct Port<H> {
    handler: H,
    role: PortRole,
    encryption: Encryption,
    opening: Arc<Opening>,
    /// The yield budgets (limits on the work done before yielding to other tasks) that all
    /// unauthenticated clients share. HTTP/1 and HTTP/2 have separate budgets, because a single
    /// HTTP/2 connection can exhaust a budget and would then delay new HTTP/1 connections.
    yield_budgets: [Arc<YieldBudget>; 2],
    stop: CancellationToken,
}

/// Tracks new connections. When the server reaches its connection limit, closes unused connections
/// so that unauthenticated clients cannot take up all slots.
///
/// A client's connection counts as unused until the API accepts one of its requests (see
/// [`InUse`]). A peer's connection counts as unused until a request identifies the sending node.
struct Opening {
    /// The arrival time and cancellation token of each open connection, oldest first. Cancelling
    /// the token closes an unused connection, but has no effect on a connection that is [`InUse`].
    newest: Mutex<BTreeMap<u64, (Instant, CancellationToken)>>,
    arrivals: AtomicU64,
    /// Number of connections that are protected from being closed early. The most recent
    /// `protected` connections always get the full [`UNUSED_MAX`] grace period, even when the
    /// server is at its connection limit.
    protected: usize,
}

/// A guard that removes a connection from [`Opening`] when dropped.
struct Arrival<'a> {
    opening: &'a Opening,
    number: u64,
}

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        self.opening.newest.lock().remove(&self.number);
    }
}

impl Opening {
    fn new(protected: usize) -> Self {
        Self { newest: Mutex::default(), arrivals: AtomicU64::new(0), protected }
    }

    /// Closes the oldest connections that are still unused.
    fn close_oldest(&self) {
        let mut newest = self.newest.lock();
        for _ in 0..CHECKED_AT_ONCE {
            let is_flooded = newest.len() > self.protected;
            let oldest = newest.first_entry();
            match oldest.filter(|oldest| is_flooded || oldest.get().0.elapsed() >= UNUSED_MAX) {
                Some(oldest) => oldest.remove().1.cancel(),
                None => return,
            }
        }
    }

    /// Starts tracking a new connection, and returns a cancellation token for it. The token is
    /// cancelled when the server needs to make room for another connection. Cancellation closes the
    /// tracked connection only if it is not [`InUse`] yet.
    fn begin(&self, stop: &CancellationToken) -> (CancellationToken, Arrival<'_>) {
        let token = stop.child_token();
        let number = self.arrivals.fetch_add(1, Ordering::Relaxed);
        self.newest.lock().insert(number, (Instant::now(), token.clone()));
        (token, Arrival { opening: self, number })
    }
}

/// Rejects a connection by sending `response` without parsing the request. Afterwards, briefly
/// reads and discards the request. Closing a socket with unread data would reset the connection,
/// and the client might lose the response.
async fn reject(mut stream: Box<dyn Socket>, response: Vec<u8>) {
    let respond = async {
        stream.write_all(&response).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(REJECTED_BYTES_MAX), &mut tokio::io::sink()).await
    };
    // A client that does not read the response is disconnected.
    drop(timeout(REJECTION_TIMEOUT, respond).await);
}

/// First bytes of an HTTP/2 connection. No HTTP/1 method begins with them.
const HTTP2: &[u8; 4] = b"PRI ";

/// First bytes of an HTTP/1 GET request, which is treated as read-only.
const GET: &[u8; 4] = b"GET ";

/// Delay before [`detect`] peeks again when only part of the [`HTTP2`] prefix has arrived.
const PEEK_PAUSE: Duration = Duration::from_millis(5);

/// Protocol of a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Http1,
    Http2,
    Frames,
    Tls,
}

/// Detects the protocol without consuming bytes. This replaces hyper's own detection, which would
/// cost each HTTP/1 connection a second read buffer.
///
/// A client may send a write while this node is stalled, and then give up and close the connection.
/// The abandoned write must not be executed (invariant S19). This function therefore fails if the
/// connection is already closed and the request is not a GET.
///
/// This check cannot be left to hyper. tokio reads from a new connection without waiting for
/// readiness events, so hyper would get the request before it noticed the closed connection.
async fn detect(stream: &dyn Socket) -> std::io::Result<Protocol> {
    let mut begin = [0; HTTP2.len()];
    loop {
        match poll_fn(|cx| stream.poll_peek(cx, &mut ReadBuf::new(&mut begin))).await? {
            0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
            _ if begin != *GET && stream.is_closed_by_peer() => {
                sometimes!("a write was not read because its client had gone");
                return Err(std::io::ErrorKind::ConnectionAborted.into());
            }
            _ if begin[0] == tls::FIRST_BYTE => return Ok(Protocol::Tls),
            _ if frames::begin_with(begin[0]) => return Ok(Protocol::Frames),
            length if begin[..length] != HTTP2[..length] => return Ok(Protocol::Http1),
            length if length == HTTP2.len() => return Ok(Protocol::Http2),
            _ => sleep(PEEK_PAUSE).await,
        }
    }
}

async fn connection(stream: Box<dyn Socket>, from: IpAddr, port: Arc<Port<impl HttpService>>) {
    let is_peer = matches!(port.role, PortRole::Nodes(..));
    if is_peer && let Err(e) = stream.keep_alive(KEEP_ALIVE_EVERY, KEEP_ALIVE_TIMEOUT) {
        return tracing::debug!("connection closed: cannot enable keep-alive: {e}");
    }
    let limit = match port.encryption {
        Encryption::Required(_) => HANDSHAKE_TIMEOUT,
        Encryption::Optional(_) | Encryption::Off => HEAD_TIMEOUT,
    };
    let (closed, _arrival) = port.opening.begin(&port.stop);
    let protocol = tokio::select! {
        detected = timeout(limit, detect(&*stream)) => detected,
        () = closed.cancelled() => return,
    };
    let protocol = match protocol {
        Ok(Ok(protocol)) => protocol,
        Ok(Err(e)) => return tracing::debug!("connection closed before a request: {e}"),
        Err(_) => return tracing::debug!("connection closed: no request in time"),
    };
    stream.limit_stalls(STALLED);
    let kind = match port.encryption {
        Encryption::Off => ConnectionKind::Plaintext,
        Encryption::Optional(_) | Encryption::Required(_) => ConnectionKind::PlaintextOnTlsPort,
    };
    let remote = RemoteEnd { connection: ClientConnection { address: from, kind }, is_peer };
    match (&port.encryption, protocol) {
        (
            Encryption::Optional(certificates) | Encryption::Required(certificates),
            Protocol::Tls,
        ) => {
            // Boxed, so that the connection does not keep the memory of the handshake.
            let accepting = Box::pin(accept_tls(stream, certificates, remote, &port.role, &closed));
            let Some((stream, protocol)) = accepting.await else { return };
            let connection = ClientConnection { address: from, kind: ConnectionKind::Tls };
            serve_protocol(stream, protocol, RemoteEnd { connection, is_peer }, &port, closed)
                .await;
        }
        (Encryption::Required(_), Protocol::Http1 | Protocol::Http2 | Protocol::Frames) => {
            match &port.role {
                PortRole::Clients(_) => reject(stream, NEEDS_HTTPS.into()).await,
                PortRole::Nodes(rejections, _) => {
                    rejections.record(rejected_caller(from, "it does not use TLS"));
                }
            }
        }
        (Encryption::Off | Encryption::Optional(_), protocol) => {
            serve_protocol(stream, protocol, remote, &port, closed).await;
        }
    }
}

async fn serve_protocol(
    stream: impl frames::Stream,
    protocol: Protocol,
    remote: RemoteEnd,
    port: &Port<impl HttpService>,
    closed: CancellationToken,
) {
    if let (Protocol::Frames, PortRole::Nodes(_, handler)) = (protocol, &port.role) {
        if let Err(e) = Frames::new(stream).serve(&**handler, &port.stop).await {
            tracing::debug!("connection closed: {e}");
        }
    } else {
        let http2 = protocol == Protocol::Http2;
        let yield_budget =
            (!remote.is_peer).then(|| port.yield_budgets[usize::from(http2)].clone());
        let in_use = InUse::new(yield_budget.unwrap_or_default());
        serve_http(stream, http2, remote, in_use, &port.handler, &port.stop, closed).await;
    }
}

/// Performs the TLS handshake, and logs why it has failed. The stream is boxed, because each future
/// that passes it on would otherwise have room for a copy.
async fn accept_tls(
    stream: Box<dyn Socket>,
    certificates: &Certificates,
    remote: RemoteEnd,
    role: &PortRole,
    closed: &CancellationToken,
) -> Option<(Box<TlsStream<Box<dyn Socket>>>, Protocol)> {
    let accepted = tokio::select! {
        accepted = timeout(HANDSHAKE_TIMEOUT, certificates.accept(stream, remote.is_peer)) => {
            accepted.unwrap_or(Err(tls::HandshakeError::TimedOut))
        }
        () = closed.cancelled() => return None,
    };
    match (accepted, role) {
        (Ok(stream), _) => {
            let protocol = match stream.get_ref().1.alpn_protocol() {
                Some(tls::HTTP2) => Protocol::Http2,
                Some(tls::FRAMES) => Protocol::Frames,
                _ => Protocol::Http1,
            };
            return Some((Box::new(stream), protocol));
        }
        // A handshake that was broken off says nothing about certificates.
        (Err(why), PortRole::Nodes(rejections, _)) if !why.is_interruption() => {
            rejections.record(rejected_caller(remote.connection.address, &why.to_string()));
        }
        (Err(why), _) => {
            tracing::debug!(client = %remote.connection.address, "TLS connection rejected: {why}");
        }
    }
    None
}

fn rejected_caller(from: IpAddr, why: &str) -> String {
    format!("this node rejected a connection from {from} to its peer port: {why}")
}

/// Describes the remote end of an accepted connection.
#[derive(Clone, Copy, Debug)]
pub struct RemoteEnd {
    pub connection: ClientConnection,
    /// True for another node, false for a client.
    pub is_peer: bool,
}

/// Serves HTTP requests on a connection until it closes. The server closes the connection in these
/// cases:
///
/// - `stop` is cancelled. Current requests finish, but no new ones are accepted.
/// - The client has not sent a request that passes authentication (see [`InUse`]) within
///   [`HEAD_TIMEOUT`].
/// - `closed` is cancelled before the client has sent such a request. The server uses this to free
///   a connection slot.
/// - The client's access token has expired or was revoked.
pub async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Send + 'static,
    http2: bool,
    remote: RemoteEnd,
    in_use: InUse,
    handler: &impl HttpService,
    stop: &CancellationToken,
    closed: CancellationToken,
) {
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(STALLED));
    let stream = Box::pin(stream);
    let RemoteEnd { connection, is_peer } = remote;
    let handler = RefCell::new(handler.clone());
    let mark = in_use.clone();
    let call = move |mut request: Request| {
        if is_peer && request.headers().contains_key(FROM) {
            mark.set();
        }
        mark.count_request();
        request.extensions_mut().insert(connection);
        request.extensions_mut().insert(mark.clone());
        handler.borrow_mut().call(request)
    };
    let unused = pin!(until_unused(|| in_use.is_set(), &closed, stop));
    if http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEP_ALIVE_EVERY)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
        if is_peer {
            builder
                .auto_date_header(false)
                .initial_stream_window_size(4 << 20)
                .initial_connection_window_size(8 << 20)
                .max_frame_size(256 << 10)
        } else {
            builder
                .initial_stream_window_size(CLIENT_WINDOW_BYTES)
                .initial_connection_window_size(CLIENT_WINDOW_BYTES)
                .max_concurrent_streams(CLIENT_STREAMS_MAX)
                .max_send_buf_size(CLIENT_STREAM_BUFFER_BYTES)
        };
        // Boxed, so that the large HTTP/2 future does not enlarge the task of every HTTP/1
        // connection.
        let service = service_fn(move |request: Request<Incoming>| call(request.map(Body::new)));
        let mut served = Box::pin(builder.serve_connection(TokioIo::new(stream), service));
        run_connection(
            served.as_mut(),
            http2::Connection::graceful_shutdown,
            &in_use,
            unused,
            stop,
        )
        .await;
    } else {
        let served = pin!(Http1::new(stream, (!is_peer).then_some(HEAD_TIMEOUT), call));
        run_connection(
            served,
            |served| served.get_mut().graceful_shutdown(),
            &in_use,
            unused,
            stop,
        )
        .await;
    }
}

/// Waits until a connection should be closed. This happens if the client takes too long to send an
/// authenticated request, or if its access token is no longer valid.
async fn until_unused(
    is_in_use: impl Fn() -> bool,
    closed: &CancellationToken,
    stop: &CancellationToken,
) -> Closing {
    let needs_slot = tokio::select! {
        () = closed.cancelled() => !stop.is_cancelled(),
        () = sleep(HEAD_TIMEOUT) => false,
    };
    if needs_slot && !is_in_use() {
        return Closing::Immediately;
    }
    while is_in_use() {
        // Align wake-ups to whole seconds, so that thousands of connections rarely wake the thread.
        sleep(TOKEN_CHECK_EVERY - Duration::from_millis(wall_ms() % 1_000)).await;
    }
    Closing::AfterResponse
}

/// How to close an unused connection.
enum Closing {
    Immediately,
    AfterResponse,
}

/// Drives a connection until it ends or is no longer in use. The future passed as `unused` resolves
/// when the connection is no longer in use, and its output determines how the connection is closed.
/// Once the `stop` token is cancelled, the connection finishes its current requests and accepts no
/// new ones.
async fn run_connection<C: Future<Output = hyper::Result<()>>>(
    mut served: Pin<&mut C>,
    graceful_shutdown: fn(Pin<&mut C>),
    in_use: &InUse,
    unused: Pin<&mut impl Future<Output = Closing>>,
    stop: &CancellationToken,
) {
    // The `FuturesUnordered` wrapper is an optimization: it polls the inner future only when that
    // future was woken. A bare `select!` would poll it for every request, and each poll locks the
    // cancellation tokens.
    let mut interrupted = FuturesUnordered::from_iter([stop.run_until_cancelled(unused)]);
    let ended = tokio::select! {
        ended = in_use.drive_cooperatively(&mut served) => ended,
        Some(closing) = interrupted.next() => {
            graceful_shutdown(served.as_mut());
            match closing {
                None => served.await,
                Some(Closing::AfterResponse) => {
                    timeout(LAST_RESPONSE_TIMEOUT, served).await.unwrap_or(Ok(()))
                }
                Some(Closing::Immediately) => {
                    return tracing::debug!("unused connection closed to free a slot");
                }
            }
        }
    };
    if let Err(e) = ended {
        tracing::debug!("connection closed: {e}");
    }
}

#[cfg(test)]
mod tests {
    use axum::Extension;
    use futures::future::select_all;
    use simulator::{apply, simulated};

    use super::*;

    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: roster\r\n\r\n";

    /// Returns a service that accepts every request.
    fn accepting() -> Router {
        Router::new().fallback(async |Extension(in_use): Extension<InUse>| in_use.set())
    }

    /// Sends a request and returns the start of the response; empty if the connection was closed.
    async fn send_request(client: &mut Box<dyn Socket>) -> String {
        client.write_all(REQUEST).await.expect("it is sent");
        let mut begin = [0; 12];
        let length = client.read(&mut begin).await.expect("a response");
        String::from_utf8_lossy(&begin[..length]).into_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn other_tasks_do_not_wait_for_all_requests_of_a_flood() {
        let begun = Arc::new(AtomicU64::new(0));
        let yield_budget = Arc::<YieldBudget>::default();
        let count = begun.clone();
        let routes =
            Router::new().fallback(async move || _ = count.fetch_add(1, Ordering::Relaxed));
        let address = [127, 0, 0, 1].into();
        let kind = ConnectionKind::Plaintext;
        let remote = RemoteEnd { connection: ClientConnection { address, kind }, is_peer: false };
        let mut clients = Vec::new();
        let mut servers = Vec::new();
        for _ in 0..1_000 {
            let (mut client, server) = tokio::io::duplex(1_024);
            client.write_all(REQUEST).await.expect("it is sent");
            clients.push(client);
            servers.push(server);
        }
        for server in servers {
            let routes = routes.clone();
            let in_use = InUse::new(yield_budget.clone());
            tokio::spawn(async move {
                let stop = CancellationToken::new();
                serve_http(server, false, remote, in_use, &routes, &stop, stop.clone()).await;
            });
        }
        let other = begun.clone();
        let other = tokio::spawn(async move { other.load(Ordering::Relaxed) });
        assert!((1..100).contains(&other.await.expect("it ran")));
        for mut client in clients {
            assert_eq!(client.read_u8().await.expect("a response"), b'H');
        }
    }

    #[apply(simulated)]
    async fn a_connection_beyond_the_limit_is_rejected_until_another_one_ends() {
        let any_port = ([127, 0, 0, 1], 0).into();
        let listener = bind("--listen", any_port, &Handle::current()).expect("a port");
        let address = listener.local_addr().expect("its address");
        let router = accepting();
        let rejection = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n".to_vec();
        let limit = ConnectionLimit::new(1, TaskTracker::new(), move || rejection.clone());
        let stop = CancellationToken::new();
        let _stopped = stop.clone().drop_guard();
        tokio::spawn(serve(listener, router, PortRole::Clients(limit), Encryption::Off, stop));

        let connect =
            async || roster_world::connect(&[address], HEAD_TIMEOUT).await.expect("it is open");
        let mut first = connect().await;
        assert_eq!(send_request(&mut first).await, "HTTP/1.1 200");
        assert_eq!(send_request(&mut connect().await).await, "HTTP/1.1 503");
        drop(first);
        let ended_is_seen =
            async { while send_request(&mut connect().await).await != "HTTP/1.1 200" {} };
        timeout(Duration::from_secs(60), ended_is_seen).await.expect("it is seen that one ended");
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_is_not_in_use_is_closed_however_busy_it_is() {
        let (mut client, server) = tokio::io::duplex(1 << 16);
        let connection =
            ClientConnection { address: [127, 0, 0, 1].into(), kind: ConnectionKind::Tls };
        let remote = RemoteEnd { connection, is_peer: true };
        let stop = CancellationToken::new();
        let routes = Router::new();
        let served =
            serve_http(server, false, remote, InUse::default(), &routes, &stop, stop.clone());
        let stranger = async {
            while client.write_all(REQUEST).await.is_ok() {
                sleep(Duration::from_secs(1)).await;
            }
        };
        timeout(2 * HEAD_TIMEOUT, async { tokio::join!(served, stranger) }).await.expect("closed");
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_closed_soon_after_its_token_ends_however_late_that_is() {
        let revoked_at = Instant::now() + 10 * HEAD_TIMEOUT;
        let never = CancellationToken::new();
        until_unused(|| Instant::now() < revoked_at, &never, &never).await;
        assert!((revoked_at..=revoked_at + TOKEN_CHECK_EVERY).contains(&Instant::now()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_connection_is_closed_only_for_a_slot_and_closed_connections_do_not_count() {
        let opening = Opening::new(2);
        let stop = CancellationToken::new();
        let (closed, _slow) = opening.begin(&stop);
        let burst: Vec<_> = (0..10).map(|_| opening.begin(&stop)).collect();
        drop(burst);
        opening.close_oldest();
        assert!(!closed.is_cancelled());
        sleep(UNUSED_MAX).await;
        opening.close_oldest();
        assert!(closed.is_cancelled());
    }

    #[apply(simulated)]
    async fn unused_connections_free_their_slots_on_all_ports_that_share_a_limit() {
        let limit = ConnectionLimit::new(4, TaskTracker::new(), Vec::new);
        let stop = CancellationToken::new();
        let _stopped = stop.clone().drop_guard();
        let ports = [(); 2].map(|()| {
            let any_port = ([127, 0, 0, 1], 0).into();
            let listener = bind("--listen", any_port, &Handle::current()).expect("a port");
            let address = listener.local_addr().expect("its address");
            let router = accepting();
            let role = PortRole::Clients(limit.clone());
            tokio::spawn(serve(listener, router, role, Encryption::Off, stop.clone()));
            address
        });
        let connect = async |port: usize| {
            roster_world::connect(&[ports[port]], HEAD_TIMEOUT).await.expect("it is open")
        };
        // Wait less than `HEAD_TIMEOUT`, which would close the idle connections anyway.
        let soon = HEAD_TIMEOUT / 2;
        let mut unused = Vec::new();
        for port in [0, 0, 0, 0, 1] {
            assert!(!limit.is_reached());
            unused.push(connect(port).await);
        }
        let ends = unused.iter_mut().map(|it| Box::pin(async { it.read(&mut [0]).await }));
        let (closed, ..) = timeout(soon, select_all(ends)).await.expect("a newer one replaces one");
        assert_eq!(closed.expect("it is closed"), 0);
        assert!(limit.is_reached());
        sleep(UNUSED_MAX).await;
        assert!(!limit.is_reached());

        let mut used = Vec::new();
        let room = async {
            while used.len() < 4 {
                let mut client = connect(0).await;
                match send_request(&mut client).await.as_str() {
                    "HTTP/1.1 200" => used.push(client),
                    _ => sleep(Duration::from_millis(10)).await,
                }
            }
        };
        timeout(soon, room).await.expect("the unused connections make room");
    }
}
