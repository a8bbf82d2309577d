//! The HTTP clients that open connections to nodes. They are replaced when the CAs change.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Uri};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::client::legacy::{Client, ResponseFuture};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use roster_world::Socket;
use rustls::RootCertStore;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::admin_socket;
use crate::credentials::{read_cas, trusting};
use crate::error::Error;
use crate::handshakes::Handshakes;
use crate::periodic::Periodic;

/// Timeout for opening a connection. The timeout is short because the nodes are expected to be on
/// the same network as the client.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Interval of TCP keep-alive probes. The probes keep firewalls from dropping idle connections. A
/// connection is closed if its probes go unacknowledged for [`TCP_KEEP_ALIVE_TIMEOUT`].
const TCP_KEEP_ALIVE: Duration = Duration::from_secs(15);
const TCP_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(45);

/// Interval of TCP keep-alive probes on connections that carry a long poll. It is short because
/// only a probe reveals that the node's machine has rebooted.
const LONG_POLL_TCP_KEEP_ALIVE: Duration = Duration::from_secs(2);

/// Minimum interval between two reads of the system's CAs.
const SYSTEM_CAS_INTERVAL: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(2);

pub(super) type Response = http::Response<Incoming>;

/// Returns the next chunk of a response body, or `None` at the end.
pub(super) async fn next_chunk(response: &mut Response) -> hyper::Result<Option<Bytes>> {
    while let Some(frame) = response.body_mut().frame().await {
        if let Ok(data) = frame?.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

/// Which connection a request uses. An idle one may have died silently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pooling {
    /// An idle connection if there is one.
    Pooled,
    /// A new connection, which replaces the idle ones to its node.
    NewPool,
    /// A new connection for this request only.
    Unpooled,
}

type HttpClient = Client<Connector, Full<Bytes>>;
type TlsHandshakes = Handshakes<TlsStream<Box<dyn Socket>>>;

/// HTTP clients that trust the same CAs.
#[derive(Debug)]
pub(super) struct HttpClients {
    connector: Connector,
    /// The HTTP clients, keyed by address and keep-alive interval. Each client has its own
    /// connection pool. A single client for all addresses would close its connections in hash map
    /// order, which would make simulations nondeterministic.
    ///
    /// A connection can break while it is in a pool. This is not detected until a request on that
    /// connection gets no response.
    pooled: Mutex<BTreeMap<(String, Duration), HttpClient>>,
    /// The trusted CAs; `None` for those of the system.
    cas: Option<RootCertStore>,
}

impl HttpClients {
    fn new(
        cas: Option<RootCertStore>,
        socket: Option<&Path>,
        handshakes: Arc<TlsHandshakes>,
    ) -> Result<Self, Error> {
        let tls = Arc::new(trusting(cas.clone())?);
        let connector = Connector {
            tls,
            socket: socket.map(Arc::from),
            keep_alive: TCP_KEEP_ALIVE,
            handshakes,
        };
        Ok(Self { connector, pooled: Mutex::default(), cas })
    }

    /// Sends a request. Set `is_long_poll` if the node may hold it open for a long time.
    pub fn send(
        &self,
        request: Request<Full<Bytes>>,
        pooling: Pooling,
        is_long_poll: bool,
    ) -> ResponseFuture {
        let keep_alive = if is_long_poll { LONG_POLL_TCP_KEEP_ALIVE } else { TCP_KEEP_ALIVE };
        let new = |idle_max| Connector { keep_alive, ..self.connector.clone() }.client(idle_max);
        let Some(address) = request.uri().authority().filter(|_| pooling != Pooling::Unpooled)
        else {
            return new(0).request(request);
        };
        let mut pooled = self.pooled.lock();
        let key = (address.to_string(), keep_alive);
        if pooling == Pooling::NewPool {
            pooled.remove(&key);
        }
        pooled.entry(key).or_insert_with(|| new(usize::MAX)).request(request)
    }

    /// See [`Handshakes::patience`].
    pub fn patience(&self) -> Duration {
        self.connector.handshakes.patience()
    }

    /// See [`Handshakes::record_response`].
    pub fn record_response(&self, took: Duration) {
        self.connector.handshakes.record_response(took);
    }

    fn trusts(&self, cas: &RootCertStore) -> bool {
        self.cas.as_ref().is_some_and(|trusted| trusted.roots == cas.roots)
    }
}

/// Opens TCP connections using the [`roster_world`] crate. If `socket` is set, connects to that
/// Unix socket instead.
#[derive(Clone, Debug)]
struct Connector {
    tls: Arc<rustls::ClientConfig>,
    socket: Option<Arc<Path>>,
    keep_alive: Duration,
    handshakes: Arc<TlsHandshakes>,
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

impl Connection for Box<dyn Stream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Connector {
    fn client(self, idle_connections_max: usize) -> HttpClient {
        Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_max_idle_per_host(idle_connections_max)
            .build(self)
    }

    async fn connect(self, uri: Uri) -> io::Result<Box<dyn Stream>> {
        if let Some(path) = &self.socket {
            return Ok(Box::new(admin_socket::connect(path).await?));
        }
        let address = uri.authority().ok_or(io::ErrorKind::InvalidInput)?;
        let open = async {
            let addresses = roster_world::look_up(address.to_string()).await?;
            roster_world::connect(&addresses, CONNECT_TIMEOUT).await
        };
        let keep_alive =
            |socket: &dyn Socket| socket.keep_alive(self.keep_alive, TCP_KEEP_ALIVE_TIMEOUT);
        if uri.scheme_str() != Some("https") {
            let socket = open.await?;
            keep_alive(&*socket)?;
            return Ok(Box::new(socket));
        }
        let host = address.host().trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let open = async { Ok(TlsConnector::from(self.tls).connect(name, open.await?)) };
        let stream = self.handshakes.connect(address, open).await?;
        keep_alive(&**stream.get_ref().0)?;
        Ok(Box::new(stream))
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let limit = CONNECT_TIMEOUT.max(self.handshakes.patience());
        let late = move |_| io::Error::other(format!("no response within {limit:.1?}"));
        let connecting = timeout(limit, self.clone().connect(uri));
        Box::pin(async move { connecting.await.map_err(late)?.map(TokioIo::new) })
    }
}

/// The HTTP clients in use. The CAs are read again when a node's certificate fails verification, so
/// that they can be replaced without a restart.
#[derive(Debug)]
pub(super) struct Connections {
    ca_file: Option<PathBuf>,
    http: ArcSwap<HttpClients>,
    /// Limits how often the system's CAs are read, which takes some milliseconds.
    system_cas: Periodic,
}

impl Connections {
    /// Creates clients that trust the CAs in `ca_file`, or the system's CAs if it is `None`.
    pub fn with_tls(ca_file: Option<&Path>, has_one_address: bool) -> Result<Self, Error> {
        let handshakes = Arc::new(Handshakes::new(has_one_address));
        let http = HttpClients::new(ca_file.map(read_cas).transpose()?, None, handshakes)?;
        Ok(Self::new(ca_file, http))
    }

    /// Creates clients for plain HTTP. They trust no CA, which avoids loading the system's CAs.
    pub fn without_tls(socket: Option<&Path>) -> Result<Self, Error> {
        let http = HttpClients::new(
            Some(RootCertStore::empty()),
            socket,
            Arc::new(Handshakes::new(false)),
        )?;
        Ok(Self::new(None, http))
    }

    fn new(ca_file: Option<&Path>, http: HttpClients) -> Self {
        Self {
            ca_file: ca_file.map(Path::to_owned),
            http: ArcSwap::from_pointee(http),
            system_cas: Periodic::new(SYSTEM_CAS_INTERVAL),
        }
    }

    /// Returns clients that trust the same CAs, but share no connection or TLS session with these.
    pub fn unshared(&self) -> Result<Self, Error> {
        let HttpClients { cas, connector, .. } = &*self.http();
        let handshakes = Arc::new(Handshakes::new(true));
        let http = HttpClients::new(cas.clone(), connector.socket.as_deref(), handshakes)?;
        Ok(Self::new(self.ca_file.as_deref(), http))
    }

    pub fn http(&self) -> Arc<HttpClients> {
        self.http.load_full()
    }

    /// Reloads the CAs after a node's certificate failed verification. `used` is the set of HTTP
    /// clients that sent the failed request. Returns true if the trusted CAs may have changed
    /// since then, so that a retry may succeed.
    pub fn read_again(&self, used: &Arc<HttpClients>) -> bool {
        // The last CAs stay in use if the file cannot be read, for example while it is being
        // replaced.
        let renewed = match &self.ca_file {
            Some(file) => read_cas(file).ok().filter(|cas| !self.http.load().trusts(cas)).map(Some),
            None => self.system_cas.claim_if_due().then_some(None),
        };
        if let Some(cas) = renewed
            && let Ok(http) = HttpClients::new(cas, None, used.connector.handshakes.clone())
        {
            self.http.store(Arc::new(http));
        }
        !Arc::ptr_eq(&self.http.load(), used)
    }
}
