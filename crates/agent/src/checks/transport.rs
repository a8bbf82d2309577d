//! Connections for health checks. Each run opens a new connection, so that it notices a closed
//! port.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;

use http::uri::Authority;
use roster_world::Socket;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use super::definition::{Check, TIMEOUT};
use super::explain::explain;
use super::resolver::Resolver;
use super::tls::{self, Tls};
use crate::error::ValidationError;

type Stream = Either<Box<dyn Socket>, Box<TlsStream<Box<dyn Socket>>>>;

pub(super) struct Address {
    /// `HOST:PORT`.
    authority: String,
    tls: Option<Tls>,
    /// The total connect timeout, shared by all addresses that the host name resolves to.
    timeout: std::time::Duration,
    avoids_loopback: bool,
}

impl Address {
    /// Parses `HOST:PORT`.
    pub fn parse(text: &str, check: &Check) -> Result<Self, ValidationError> {
        let wrong = || format!("{:?} is not HOST:PORT", redact(text));
        let authority: Authority = text.parse().map_err(|_| wrong())?;
        Self::new(authority.host(), authority.port_u16().ok_or_else(wrong)?, check.tls, check)
    }

    /// Creates the address of a check. An IPv6 `host` is given in brackets. An empty `host` means
    /// `localhost`, as in Consul.
    pub fn new(
        host: &str,
        port: u16,
        is_tls: bool,
        check: &Check,
    ) -> Result<Self, ValidationError> {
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

    /// Explains why no response arrived on a connection. With TLS 1.3, a server rejects a client
    /// certificate only after the handshake, and some servers do so by closing the connection.
    pub fn explain(&self, error: &hyper::Error) -> String {
        let why = explain(error);
        if self.tls.as_ref().is_some_and(Tls::is_asked_for_certificate) && !error.is_parse() {
            return format!("{why}; {}", tls::WANTS_CERTIFICATE);
        }
        why
    }

    /// Opens a connection. If it uses TLS, `protocols` are offered through ALPN.
    pub async fn connect(&self, resolver: &Resolver, protocols: &[&str]) -> Result<Stream, String> {
        let mut addresses = match self.authority.parse::<SocketAddr>() {
            Ok(address) => vec![address],
            Err(_) => resolver.look_up(&self.authority).await?,
        };
        if self.avoids_loopback {
            let is_here = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified();
            addresses.retain(|address| !is_here(address.ip().to_canonical()));
            if addresses.is_empty() {
                let why = "a check registered by a remote client may not use a loopback address of the \
                           agent's host; use the service's own address";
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

/// Runs `exchange` while driving hyper's `connection` in the same task, so that cancelling the
/// check stops both.
pub(super) async fn over<T>(connection: impl Future, exchange: impl Future<Output = T>) -> T {
    let mut exchange = pin!(exchange);
    tokio::select! {
        result = &mut exchange => return result,
        _ = connection => {}
    }
    exchange.await
}

/// Redacts the parts of an unparsable address or URL that may contain secrets: everything before
/// the last `@` (a password), and everything after the first `?` (a query string).
pub(super) fn redact(address: &str) -> String {
    match (address.rfind('@'), address.find('?')) {
        (None, None) => address.into(),
        (Some(at), None) => format!("…{}", &address[at..]),
        (None, Some(query)) => format!("{}?…", &address[..query]),
        (Some(at), Some(query)) if at < query => format!("…{}?…", &address[at..query]),
        (Some(_), Some(_)) => "…".into(),
    }
}
