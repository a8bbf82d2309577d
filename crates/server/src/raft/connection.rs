//! An open connection to a peer, using either HTTP/2 or the framed protocol.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use roster_world::Socket;
use tokio::sync::watch;
use tokio::time::timeout;

use super::dns::Lookups;
use crate::listen::frames::{Frames, Stream};
use crate::listen::{KEEP_ALIVE_EVERY, KEEP_ALIVE_TIMEOUT, UNSENT_BYTES_MAX};
use crate::tls::{self, Encryption};

pub type Body = BoxBody<Bytes, io::Error>;

/// Timeout for opening a TCP connection to a peer. If a call with a shorter timeout gives up, the
/// attempt continues in the background.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for the TLS handshake that follows. The peer has just responded, and on a distant or
/// congested link, starting again would only repeat the delay.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why a connection to a peer was not opened.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error(transparent)]
    Lookup(#[from] Arc<io::Error>),
    #[error(transparent)]
    Tcp(#[from] io::Error),
    #[error(transparent)]
    Tls(#[from] tls::HandshakeError),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    #[error("it closed the connection immediately")]
    Closed,
}

impl ConnectError {
    pub fn is_timeout(&self) -> bool {
        matches!(self, Self::TimedOut(_))
            || matches!(self, Self::Tcp(e) if e.kind() == io::ErrorKind::TimedOut)
    }
}

/// An open connection for sending RPCs to a peer. It uses either HTTP/2 or Roster's own framed
/// protocol. With either protocol, a peer that shuts down reports which calls it did not process,
/// so these calls can be retried safely.
pub trait Connection: Debug + Send + Sized + 'static {
    /// The ALPN id of the protocol, for the TLS handshake.
    const ALPN: &[u8];

    fn over(
        stream: impl Stream,
        disconnects: watch::Sender<u64>,
    ) -> impl Future<Output = hyper::Result<Self>> + Send;

    /// Returns the connection stored in `cached` for use in a call, if it is still open.
    fn take(cached: &mut Option<Self>) -> Option<Self>;
}

/// A framed connection uses less CPU than HTTP/2, but carries only one call at a time. Each call
/// therefore takes the connection out of the cache.
impl Connection for Frames {
    const ALPN: &[u8] = tls::FRAMES;

    async fn over(stream: impl Stream, _: watch::Sender<u64>) -> hyper::Result<Self> {
        Ok(Self::new(stream))
    }

    fn take(cached: &mut Option<Self>) -> Option<Self> {
        cached.take().and_then(|mut frames| frames.is_quiet().then_some(frames))
    }
}

/// An HTTP/2 connection, which carries any number of concurrent calls. When the connection closes,
/// the task that drives it increments the `disconnects` counter.
pub type Http2 = http2::SendRequest<Body>;

impl Connection for Http2 {
    const ALPN: &[u8] = tls::HTTP2;

    async fn over(stream: impl Stream, disconnects: watch::Sender<u64>) -> hyper::Result<Self> {
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEP_ALIVE_EVERY)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(8 << 20)
            .max_frame_size(256 << 10)
            // A larger buffer would go on sending a snapshot that has been paused.
            .max_send_buf_size(UNSENT_BYTES_MAX)
            // h2 would remember a cancelled call for a second of real time, which a simulation
            // cannot reproduce. With that disabled, h2 resets each late response, and must not
            // count these resets against the peer.
            .max_concurrent_reset_streams(0)
            .max_local_error_reset_streams(None)
            .handshake(TokioIo::new(stream))
            .await?;
        tokio::spawn(async move {
            // A connection error can be ignored here, since the calls in progress fail with it.
            drop(connection.await);
            disconnects.send_modify(|count| *count += 1);
        });
        Ok(sender)
    }

    fn take(cached: &mut Option<Self>) -> Option<Self> {
        cached.take_if(|sender| sender.is_closed());
        cached.clone()
    }
}

pub async fn open<C: Connection>(
    peer: String,
    lookups: Arc<Lookups>,
    encryption: Encryption,
    disconnects: watch::Sender<u64>,
) -> Result<C, ConnectError> {
    let open_socket = async || within(CONNECT_TIMEOUT, connect(&peer, &lookups)).await?;
    if let Some(certificates) = encryption.certificates() {
        let handshake = certificates.connect(open_socket().await?, C::ALPN);
        match within(HANDSHAKE_TIMEOUT, handshake).await? {
            Ok(stream) => return Ok(C::over(stream, disconnects).await?),
            Err(why) if matches!(encryption, Encryption::Required(_)) => return Err(why.into()),
            Err(why) => tracing::info!("the connection to {peer} is not encrypted, because {why}"),
        }
    }
    Ok(C::over(open_socket().await?, disconnects).await?)
}

/// Runs one step of opening a connection, with a timeout.
pub async fn within<T>(limit: Duration, step: impl Future<Output = T>) -> Result<T, ConnectError> {
    timeout(limit, step).await.map_err(|_| ConnectError::TimedOut(limit))
}

/// Opens a TCP connection with keep-alive enabled. Nodes keep idle connections open to avoid slow
/// DNS lookups, so keep-alive probes are needed to detect a peer that has died.
async fn connect(peer: &str, lookups: &Arc<Lookups>) -> Result<Box<dyn Socket>, ConnectError> {
    let addresses = lookups.addresses(peer).await?;
    let stream = roster_world::connect(&addresses, CONNECT_TIMEOUT).await?;
    stream.keep_alive(KEEP_ALIVE_EVERY, KEEP_ALIVE_TIMEOUT)?;
    stream.limit_unsent(UNSENT_BYTES_MAX);
    Ok(stream)
}
