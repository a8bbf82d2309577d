//! TLS for a node's API port and peer port, using the certificates in `--certs`.
//!
//! Clients verify a node's certificate against the node's address. Nodes verify each other's
//! certificates against the name [`NODE_NAME`], which the CA must issue to nodes only.

mod dir;
mod key_exchanges;
mod reload;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use roster_api::registry::Alarm;
use roster_registry::names::NodeId;
use roster_util::log_limiter::LogLimiter;
use roster_world::Socket;
use roster_world::wall_ms;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, Error, PeerIncompatible};
use tokio::time::sleep;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, client, server};
use webpki::EndEntityCert;

use self::dir::{CertificateSet, Unusable};
use self::key_exchanges::KeyExchanges;
use crate::config::{ConfigError, Security};

/// The DNS name that identifies a node certificate. The CA must not issue certificates with this
/// name to anything but nodes.
pub const NODE_NAME: &str = "node.roster";

/// ALPN protocol ids.
pub const HTTP1: &[u8] = b"http/1.1";
pub const HTTP2: &[u8] = b"h2";
pub const FRAMES: &[u8] = b"roster-frames";

/// First byte of a TLS connection. No HTTP request starts with it, so it distinguishes TLS from
/// plain HTTP on the same port.
pub const FIRST_BYTE: u8 = 0x16;

/// Interval at which the certificate files are polled for changes.
const READ_EVERY: Duration = Duration::from_secs(1);

/// Whether and how a node uses TLS for connections from clients and between nodes.
#[derive(Clone, Debug, Default)]
pub enum Encryption {
    #[default]
    Off,
    /// The API port and the peer port accept connections with and without TLS. Calls to other nodes
    /// use TLS if those nodes accept it.
    Optional(Arc<Certificates>),
    Required(Arc<Certificates>),
}

impl Encryption {
    /// Loads the certificates if there are any.
    pub async fn load(security: &Security) -> Result<Self, ConfigError> {
        let load = async |certs: &Path| Certificates::load(certs).await.map(Arc::new);
        Ok(match security {
            Security::Open => Self::Off,
            Security::Transition { certs } => Self::Optional(load(certs).await?),
            Security::Secured { certs } => Self::Required(load(certs).await?),
        })
    }

    pub fn certificates(&self) -> Option<&Arc<Certificates>> {
        match self {
            Self::Off => None,
            Self::Optional(certificates) | Self::Required(certificates) => Some(certificates),
        }
    }

    /// Returns whether clients connect faster than this node completes their handshakes.
    pub fn is_overloaded(&self) -> bool {
        self.certificates().is_some_and(|it| it.client_key_exchanges.is_overloaded())
    }
}

/// A node's certificates, which are reloaded when their files change.
#[derive(Debug)]
pub struct Certificates {
    dir: PathBuf,
    current: ArcSwap<CertificateSet>,
    /// Set while the certificate directory contains new files that failed validation. The node
    /// keeps using its previous certificates in the meantime. Holds the details for an alarm: the
    /// time of the first failure (in milliseconds since 1970) and the latest error.
    unused: Mutex<Option<(u64, String)>>,
    /// Limits the number of concurrent TLS key exchanges with clients. Key exchanges with other
    /// nodes have a separate limit, so that they are never queued behind those of clients.
    client_key_exchanges: KeyExchanges,
    peer_key_exchanges: KeyExchanges,
}

impl Certificates {
    /// Reads and validates the directory. Waits while a certificate is not valid yet, because the
    /// issuer's clock may be ahead, or this machine's clock may not be set yet.
    async fn load(dir: &Path) -> Result<Self, ConfigError> {
        let setting = format!("--certs {}", dir.display());
        let warnings = LogLimiter::default();
        let set = loop {
            match CertificateSet::read(dir) {
                Ok(set) => break set,
                Err(Unusable::Wrong(problem)) => return Err(ConfigError { setting, problem }),
                Err(why @ Unusable::NotValidYet { .. }) => {
                    warnings.warn(format!("{setting}: waiting to start: {why}"));
                }
            }
            sleep(READ_EVERY).await;
        };
        Ok(Self {
            dir: dir.to_owned(),
            current: ArcSwap::from_pointee(set),
            unused: Mutex::default(),
            client_key_exchanges: KeyExchanges::default(),
            peer_key_exchanges: KeyExchanges::default(),
        })
    }

    /// Returns the active certificate alarms for this node.
    pub fn alarms(&self, node: NodeId) -> impl Iterator<Item = Alarm> {
        [self.expiry_alarm(node), self.unused_alarm(node)].into_iter().flatten()
    }

    /// Returns the earliest expiry time of the certificates in use, in seconds since 1970.
    pub fn expires_at(&self) -> u64 {
        self.current.load().expires_at()
    }

    /// Returns the time at which the `certificate-expires` alarm is raised, in seconds since 1970.
    pub fn alarm_at(&self) -> Option<u64> {
        Some(self.current.load().first_due()?.alarm_at())
    }

    fn expiry_alarm(&self, node: NodeId) -> Option<Alarm> {
        let due = self.current.load().first_due()?;
        let since_ms = due.alarm_at().saturating_mul(1_000);
        (since_ms <= wall_ms()).then(|| {
            let expires = if due.until < wall_ms() / 1_000 { "expired" } else { "expires" };
            let detail = format!(
                "a certificate used by node {node} {expires} on {}; replace the files in {} on that \
                 node",
                dir::date(due.until),
                self.dir.display()
            );
            Alarm::new("certificate-expires", since_ms, detail)
        })
    }

    /// Performs the TLS handshake with a client, or with another node if `is_peer` is set.
    pub async fn accept(
        &self,
        stream: Box<dyn Socket>,
        is_peer: bool,
    ) -> Result<server::TlsStream<Box<dyn Socket>>, HandshakeError> {
        let hello = LazyConfigAcceptor::new(Default::default(), stream).await?;
        let set = self.current.load_full();
        let (config, key_exchanges) = if is_peer {
            (&set.peer_server, &self.peer_key_exchanges)
        } else {
            (&set.api_server, &self.client_key_exchanges)
        };
        let accepting = {
            let _permit = key_exchanges.acquire().await;
            // Clients that give up waiting come back at once, so a backlog would never shrink.
            if hello.io.is_closed_by_peer() {
                return Err(HandshakeError::Closed(io::ErrorKind::ConnectionAborted.into()));
            }
            hello.into_stream(config.clone())
        };
        let stream = accepting.await?;
        // rustls has checked the CA and the dates of the caller's certificate, but not its name.
        let is_node = |stream: &server::TlsStream<_>| {
            let certificate = stream.get_ref().1.peer_certificates()?.first()?;
            EndEntityCert::try_from(certificate)
                .ok()?
                .verify_is_valid_for_subject_name(&node_name())
                .ok()
        };
        if is_peer && is_node(&stream).is_none() { Err(HandshakeError::NoNode) } else { Ok(stream) }
    }

    /// Performs the client side of the TLS handshake with another node. `protocol` is the ALPN id.
    pub async fn connect(
        &self,
        stream: Box<dyn Socket>,
        protocol: &[u8],
    ) -> Result<client::TlsStream<Box<dyn Socket>>, HandshakeError> {
        let connector = TlsConnector::from(self.current.load().peer_client.clone());
        let connector = connector.with_alpn(vec![protocol.to_owned()]);
        Ok(connector.connect(node_name(), stream).await?)
    }
}

fn node_name() -> ServerName<'static> {
    // Cannot fail: the tests check that this constant is a DNS name.
    ServerName::try_from(NODE_NAME).expect("it is a DNS name")
}

/// The reason for a failed TLS handshake. The message contains no timestamps or other details that
/// change with each attempt, so that duplicate log lines can be suppressed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("it closed the connection: {0}")]
    Closed(io::Error),
    #[error("it has not finished the TLS handshake in time")]
    TimedOut,
    #[error("it has no certificate")]
    NoCertificate,
    #[error("its certificate is not signed by a CA in ca.crt")]
    UnknownIssuer,
    #[error("its certificate has expired")]
    Expired,
    #[error("its certificate is not valid yet; check the clocks")]
    NotValidYet,
    #[error("its certificate is not for a node: it does not contain the name {NODE_NAME}")]
    NoNode,
    #[error("it does not support TLS 1.3")]
    OldVersion,
    #[error("it does not use TLS")]
    NoTls,
    #[error(transparent)]
    Other(Error),
}

impl HandshakeError {
    /// Returns whether the handshake ended without either side having rejected the other.
    pub fn is_interruption(&self) -> bool {
        matches!(self, Self::Closed(_) | Self::TimedOut)
    }
}

impl From<io::Error> for HandshakeError {
    fn from(e: io::Error) -> Self {
        use CertificateError as Why;
        let Some(reason) = e.get_ref().and_then(|e| e.downcast_ref::<Error>()) else {
            return Self::Closed(e);
        };
        match reason {
            Error::NoCertificatesPresented => Self::NoCertificate,
            Error::InvalidCertificate(why) => match why {
                // `BadSignature` means that the certificate comes from another CA with the same name.
                Why::UnknownIssuer | Why::BadSignature => Self::UnknownIssuer,
                Why::Expired | Why::ExpiredContext { .. } => Self::Expired,
                Why::NotValidYet | Why::NotValidYetContext { .. } => Self::NotValidYet,
                Why::NotValidForName | Why::NotValidForNameContext { .. } => Self::NoNode,
                _ => Self::Other(reason.clone()),
            },
            Error::PeerIncompatible(PeerIncompatible::Tls12NotOfferedOrEnabled) => Self::OldVersion,
            Error::InvalidMessage(_) => Self::NoTls,
            other => Self::Other(other.clone()),
        }
    }
}
