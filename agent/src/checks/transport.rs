//! The connections of checks. Each run opens a new one, so that it notices a closed port.

use std::fmt;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, LazyLock};

use http::uri::Authority;
use roster_world::Socket;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use super::{Check, TIMEOUT};

type Stream = Either<Box<dyn Socket>, Box<TlsStream<Box<dyn Socket>>>>;

pub(super) struct Address {
    /// `HOST:PORT`.
    authority: String,
    tls: Option<Tls>,
    /// The addresses of a name share this time.
    timeout: std::time::Duration,
}

struct Tls {
    name: ServerName<'static>,
    skips_verify: bool,
}

impl Address {
    /// Parses `HOST:PORT`.
    pub fn parse(text: &str, check: &Check) -> Result<Self, String> {
        let wrong = || format!("{text:?} is not HOST:PORT");
        let authority: Authority = text.parse().map_err(|_| wrong())?;
        Self::new(authority.host(), authority.port_u16().ok_or_else(wrong)?, check.tls, check)
    }

    /// An IPv6 `host` is in brackets. An empty one is this host, as in Consul.
    pub fn new(host: &str, port: u16, is_tls: bool, check: &Check) -> Result<Self, String> {
        let host = if host.is_empty() { "localhost" } else { host };
        let tls = || {
            let name = check.tls_server_name.as_deref().unwrap_or(host.trim_matches(['[', ']']));
            let wrong = |_| format!("{name:?} cannot be the name in a certificate");
            let name = name.to_owned().try_into().map_err(wrong)?;
            Ok::<_, String>(Tls { name, skips_verify: check.tls_skip_verify })
        };
        let timeout = check.timeout.map_or(TIMEOUT, |timeout| timeout.0);
        Ok(Self {
            authority: format!("{host}:{port}"),
            tls: is_tls.then(tls).transpose()?,
            timeout,
        })
    }

    pub fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Connects, and with TLS offers these application protocols (ALPN).
    pub async fn connect(&self, protocols: &[&str]) -> Result<Stream, String> {
        let addresses = match self.authority.parse::<SocketAddr>() {
            Ok(address) => vec![address],
            Err(_) => {
                roster_world::look_up(self.authority.clone()).await.map_err(|e| e.to_string())?
            }
        };
        let socket = roster_world::connect(&addresses, self.timeout).await.map_err(|e| match e
            .raw_os_error()
        {
            Some(_) => e.kind().to_string(),
            None => e.to_string(),
        })?;
        let Some(tls) = &self.tls else { return Ok(Either::Left(socket)) };
        let protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        let connector = TlsConnector::from(tls.config()?);
        let stream = connector.with_alpn(protocols).connect(tls.name.clone(), socket).await;
        Ok(Either::Right(Box::new(stream.map_err(|e| format!("TLS: {e}"))?)))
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

impl Tls {
    fn config(&self) -> Result<Arc<ClientConfig>, String> {
        type Config = LazyLock<Result<Arc<ClientConfig>, String>>;
        static VERIFYING: Config = LazyLock::new(|| {
            roster_client::tls_config(None).map(Arc::new).map_err(|e| e.to_string())
        });
        static TRUSTING: Config =
            LazyLock::new(|| tls_without_verification().map_err(|e| e.to_string()));
        if self.skips_verify { TRUSTING.clone() } else { VERIFYING.clone() }
    }
}

/// Returns TLS settings that accept every certificate, as for `tls_skip_verify`.
///
/// # Errors
/// The cryptography supports no safe version of TLS.
pub fn tls_without_verification() -> Result<Arc<ClientConfig>, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
    let builder = builder.with_safe_default_protocol_versions()?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate));
    Ok(Arc::new(builder.with_no_client_auth()))
}

#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}
