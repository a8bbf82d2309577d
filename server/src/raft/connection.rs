//! An open connection to a peer, over HTTP/1.1 or HTTP/2.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::combinators::BoxBody;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use roster_world::Socket;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use super::dns::Lookups;
use crate::listen::{KEEP_ALIVE_EVERY, KEEP_ALIVE_TIMEOUT};
use crate::tls::{self, Encryption};

pub type Body = BoxBody<Bytes, io::Error>;

/// Time limit for opening a connection to a peer. If a call with a shorter time limit gives up, the
/// attempt continues in the background.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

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
    #[error("no answer within {CONNECT_TIMEOUT:?}")]
    TimedOut,
}

/// Concurrency of calls over a connection, which decides the HTTP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Any number of concurrent calls, over HTTP/2. A peer that shuts down reports which calls it
    /// did not process; those can be repeated safely.
    Http2,
    /// One call at a time, over HTTP/1.1. Takes about 10 % less CPU time per heartbeat than HTTP/2.
    /// If the connection closes during a call, the call's outcome is unknown, so this is only for
    /// calls that are safe to repeat.
    Http1,
}

impl Protocol {
    /// Returns the protocol's ALPN id for the TLS handshake.
    fn alpn(self) -> &'static [u8] {
        match self {
            Self::Http2 => tls::HTTP2,
            Self::Http1 => tls::HTTP1,
        }
    }
}

/// Open connection for sending calls.
#[derive(Debug)]
pub enum Connection {
    Http2(http2::SendRequest<Body>),
    Http1(http1::SendRequest<Body>),
}

impl Connection {
    /// Opens a connection and spawns its task, which increments `disconnects` when it closes.
    pub async fn open(
        protocol: Protocol,
        peer: String,
        lookups: Arc<Lookups>,
        encryption: Encryption,
        disconnects: watch::Sender<u64>,
    ) -> Result<Self, ConnectError> {
        let addresses = lookups.addresses(&peer).await?;
        if let Some(certificates) = encryption.certificates() {
            let stream = connect(&addresses).await?;
            match certificates.connect(stream, protocol.alpn()).await {
                Ok(stream) => return Self::over(stream, protocol, disconnects).await,
                Err(why) if matches!(encryption, Encryption::Required(_)) => return Err(why.into()),
                Err(why) => {
                    tracing::info!("the connection to {peer} is not encrypted, because {why}");
                }
            }
        }
        Self::over(connect(&addresses).await?, protocol, disconnects).await
    }

    async fn over(
        stream: impl Stream,
        protocol: Protocol,
        disconnects: watch::Sender<u64>,
    ) -> Result<Self, ConnectError> {
        match protocol {
            Protocol::Http2 => Self::http2(stream, disconnects).await,
            Protocol::Http1 => Self::http1(stream, disconnects).await,
        }
        .map_err(ConnectError::Http)
    }

    async fn http2(stream: impl Stream, disconnects: watch::Sender<u64>) -> hyper::Result<Self> {
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEP_ALIVE_EVERY)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(8 << 20)
            .max_frame_size(256 << 10)
            // h2 would remember a cancelled call for a second of real time, which a simulation cannot
            // repeat. So it resets each late answer, and must not count that against the peer.
            .max_concurrent_reset_streams(0)
            .max_local_error_reset_streams(None)
            .handshake(TokioIo::new(stream))
            .await?;
        serve(connection, disconnects);
        Ok(Self::Http2(sender))
    }

    async fn http1(stream: impl Stream, disconnects: watch::Sender<u64>) -> hyper::Result<Self> {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        serve(connection, disconnects);
        Ok(Self::Http1(sender))
    }

    /// Returns the connection stored in `kept` for use in a call, if it is still open. An HTTP/1.1
    /// connection is moved out of `kept`. An HTTP/2 connection is shared, so it also stays there.
    pub async fn take(kept: &mut Option<Self>) -> Option<Self> {
        match kept.take()? {
            Self::Http2(sender) if !sender.is_closed() => {
                *kept = Some(Self::Http2(sender.clone()));
                Some(Self::Http2(sender))
            }
            Self::Http2(_) => None,
            Self::Http1(mut sender) => {
                // This wait is short: it lasts only until hyper notices that the previous response
                // was read.
                sender.ready().await.ok()?;
                Some(Self::Http1(sender))
            }
        }
    }

    /// Sends one call and returns when its response begins. The URI of `request` must name the
    /// peer.
    pub async fn send(
        &mut self,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, TrySendError<Request<Body>>> {
        match self {
            Self::Http2(sender) => sender.try_send_request(request).await,
            Self::Http1(sender) => sender.try_send_request(request).await,
        }
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// Nodes keep idle connections open, to avoid slow DNS lookups. TCP's probes detect a peer that dies
/// meanwhile.
async fn connect(addresses: &[SocketAddr]) -> io::Result<Box<dyn Socket>> {
    let stream = roster_world::connect(addresses, CONNECT_TIMEOUT).await?;
    stream.keep_alive(KEEP_ALIVE_EVERY, KEEP_ALIVE_TIMEOUT)?;
    Ok(stream)
}

fn serve(
    connection: impl Future<Output = hyper::Result<()>> + Send + 'static,
    disconnects: watch::Sender<u64>,
) {
    tokio::spawn(async move {
        // A connection error can be ignored here, since the calls in progress fail with it.
        drop(connection.await);
        disconnects.send_modify(|count| *count += 1);
    });
}
