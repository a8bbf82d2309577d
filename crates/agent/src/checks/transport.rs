//! The connections of checks. Each run opens a new one, so that it notices a closed port.

use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::{fmt, io};

use http::uri::Authority;
use roster_world::Socket;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use super::tls::{self, Tls};
use super::{Check, Resolver, TIMEOUT};

type Stream = Either<Box<dyn Socket>, Box<TlsStream<Box<dyn Socket>>>>;

pub(super) struct Address {
    /// `HOST:PORT`.
    authority: String,
    tls: Option<Tls>,
    /// The addresses of a name share this time.
    timeout: std::time::Duration,
    avoids_loopback: bool,
}

impl Address {
    /// Parses `HOST:PORT`.
    pub fn parse(text: &str, check: &Check) -> Result<Self, String> {
        let wrong = || format!("{:?} is not HOST:PORT", without_password(text));
        let authority: Authority = text.parse().map_err(|_| wrong())?;
        Self::new(authority.host(), authority.port_u16().ok_or_else(wrong)?, check.tls, check)
    }

    /// An IPv6 `host` is in brackets. An empty one is this host, as in Consul.
    pub fn new(host: &str, port: u16, is_tls: bool, check: &Check) -> Result<Self, String> {
        let host = if host.is_empty() { "localhost" } else { host };
        let timeout = check.timeout.map_or(TIMEOUT, |timeout| timeout.0);
        Ok(Self {
            authority: format!("{host}:{port}"),
            tls: is_tls.then(|| Tls::new(host, check)).transpose()?,
            timeout,
            avoids_loopback: check.avoids_loopback,
        })
    }

    pub fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Explains why a connection has brought no response. With TLS 1.3, a server rejects a client only
    /// after the handshake, and some do so by closing.
    pub fn explain(&self, error: &hyper::Error) -> String {
        let why = explain(error);
        if self.tls.as_ref().is_some_and(Tls::is_asked_for_certificate) && !error.is_parse() {
            return format!("{why}; {}", tls::WANTS_CERTIFICATE);
        }
        why
    }

    /// Connects, and with TLS offers these application protocols (ALPN).
    pub async fn connect(&self, resolver: &Resolver, protocols: &[&str]) -> Result<Stream, String> {
        let mut addresses = match self.authority.parse::<SocketAddr>() {
            Ok(address) => vec![address],
            Err(_) => resolver.look_up(&self.authority).await?,
        };
        if self.avoids_loopback {
            let is_here = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified();
            addresses.retain(|address| !is_here(address.ip().to_canonical()));
            if addresses.is_empty() {
                let why = "a check from another address may not call the loopback addresses of the \
                           agent's host; give it the address of its service";
                return Err(why.into());
            }
        }
        let socket = roster_world::connect(&addresses, self.timeout).await;
        let socket = socket.map_err(|e| explain(&e))?;
        let Some(tls) = &self.tls else { return Ok(Either::Left(socket)) };
        Ok(Either::Right(Box::new(tls.connect(socket, protocols).await?)))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.authority)
    }
}

/// Runs `exchange` while it drives hyper's `connection`, so that both end with the check.
pub(super) async fn over<T>(connection: impl Future, exchange: impl Future<Output = T>) -> T {
    let mut exchange = pin!(exchange);
    tokio::select! {
        result = &mut exchange => return result,
        _ = connection => {}
    }
    exchange.await
}

/// Returns the first cause of an error, since hyper calls most of them "connection error".
pub(super) fn explain(error: &(dyn Error + 'static)) -> String {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return match (error.kind(), error.get_ref()) {
            (io::ErrorKind::UnexpectedEof, _) => "the server has closed the connection".into(),
            (_, Some(inner)) => explain(inner),
            (kind, None) => kind.to_string(),
        };
    }
    if let Some(error) = error.downcast_ref() {
        return tls::explain(error);
    }
    if error.downcast_ref().is_some_and(hyper::Error::is_parse) {
        return format!("the response is not valid HTTP/1: {error}");
    }
    error.source().map_or_else(|| error.to_string(), explain)
}

/// Returns a text that cannot be parsed without all that may be a user and a password.
pub(super) fn without_password(text: &str) -> String {
    text.rsplit_once('@').map_or_else(|| text.into(), |(_, rest)| format!("…@{rest}"))
}
