//! An open connection to a peer, for HTTP/2 or for frames.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use roster_world::Socket;
use tokio::sync::watch;

use super::dns::Lookups;
use crate::listen::frames::{Frames, Stream};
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

/// With either, a peer that shuts down reports which calls it did not process; those can be repeated
/// safely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Any number of concurrent calls.
    Http2,
    /// One call at a time, for less CPU time.
    Frames,
}

impl Protocol {
    /// Returns the protocol's ALPN id for the TLS handshake.
    fn alpn(self) -> &'static [u8] {
        match self {
            Self::Http2 => tls::HTTP2,
            Self::Frames => tls::FRAMES,
        }
    }
}

/// Open connection for sending calls.
#[derive(Debug)]
pub enum Connection {
    Http2(http2::SendRequest<Body>),
    Frames(Frames),
}

impl Connection {
    /// Opens a connection. One for HTTP/2 has a task, which increments `disconnects` when it closes.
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
            Protocol::Frames => Ok(Self::Frames(Frames::new(stream))),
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
        tokio::spawn(async move {
            // A connection error can be ignored here, since the calls in progress fail with it.
            drop(connection.await);
            disconnects.send_modify(|count| *count += 1);
        });
        Ok(Self::Http2(sender))
    }

    /// Returns the connection stored in `kept` for use in a call, if it is still open. One for frames
    /// is moved out of `kept`. An HTTP/2 connection is shared, so it also stays there.
    pub fn take(kept: &mut Option<Self>) -> Option<Self> {
        match kept.take()? {
            Self::Http2(sender) if !sender.is_closed() => {
                *kept = Some(Self::Http2(sender.clone()));
                Some(Self::Http2(sender))
            }
            Self::Http2(_) => None,
            Self::Frames(mut frames) => frames.is_quiet().then_some(Self::Frames(frames)),
        }
    }
}

/// Nodes keep idle connections open, to avoid slow DNS lookups. TCP's probes detect a peer that dies
/// meanwhile.
async fn connect(addresses: &[SocketAddr]) -> io::Result<Box<dyn Socket>> {
    let stream = roster_world::connect(addresses, CONNECT_TIMEOUT).await?;
    stream.keep_alive(KEEP_ALIVE_EVERY, KEEP_ALIVE_TIMEOUT)?;
    Ok(stream)
}
