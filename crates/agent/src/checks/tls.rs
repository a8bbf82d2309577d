//! TLS for health checks, with error messages that explain how to fix a failed handshake.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;
use roster_client::tls_config;
use roster_world::Socket;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{
    AlertDescription, ClientConfig, DigitallySignedStruct, InconsistentKeys, SignatureScheme,
};
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::definition::Check;
use super::explain::{explain, explain_tls};
use crate::error::ValidationError;

const NOTHING_IN_COMMON: &str = "the server may support only CBC ciphers, RSA key exchange or TLS \
    before 1.2, which Roster does not; enable ECDHE with AES-GCM on the server, or use a \
    command check";

pub(super) const WANTS_CERTIFICATE: &str =
    "the server asks for a client certificate; set cert_file and key_file to one that it trusts";

/// How long all checks share the system's CAs before these are read again.
const SYSTEM_CAS_KEPT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct Tls {
    name: ServerName<'static>,
    skips_verify: bool,
    ca_file: Option<PathBuf>,
    cert_and_key_file: Option<(PathBuf, PathBuf)>,
    /// Whether the server requested a client certificate on the last connection.
    is_asked: Arc<AtomicBool>,
}

impl Tls {
    /// Creates the TLS settings for a check. An IPv6 `host` is given in brackets.
    pub fn new(host: &str, check: &Check) -> Result<Self, ValidationError> {
        let name = check.tls_server_name.as_deref().unwrap_or(host.trim_matches(['[', ']']));
        let wrong = |_| {
            let message = "the TLS server name is not valid; it is taken from tls_server_name, \
                           which defaults to the host that the check connects to";
            ValidationError::in_field("tls_server_name", message.into())
        };
        Ok(Self {
            name: name.to_owned().try_into().map_err(wrong)?,
            skips_verify: check.tls_skip_verify,
            ca_file: check.ca_file.clone(),
            cert_and_key_file: check.cert_file.clone().zip(check.key_file.clone()),
            is_asked: Arc::default(),
        })
    }

    pub fn is_asked_for_certificate(&self) -> bool {
        self.is_asked.load(Ordering::Relaxed)
    }

    /// Performs the TLS handshake, offering `protocols` through ALPN. The certificate files are
    /// read on every call, so renewed certificates take effect.
    pub async fn connect(
        &self,
        socket: Box<dyn Socket>,
        protocols: &[&str],
    ) -> Result<TlsStream<Box<dyn Socket>>, String> {
        let tls = self.clone();
        let read = roster_world::blocking(move || Ok::<_, String>((tls.trust()?, tls.key()?)));
        let (mut config, key) = read.await.map_err(|e| e.to_string())??;
        self.is_asked.store(false, Ordering::Relaxed);
        config.client_auth_cert_resolver =
            Arc::new(Identity { key, is_asked_for: self.is_asked.clone() });
        config.alpn_protocols = protocols.iter().map(|it| it.as_bytes().to_vec()).collect();
        // With session resumption, the check would keep passing after the certificate has expired.
        config.resumption = Resumption::disabled();
        let stream = TlsConnector::from(Arc::new(config)).connect(self.name.clone(), socket).await;
        stream.map_err(|e| explain_handshake(&e, self.is_asked_for_certificate()))
    }

    fn trust(&self) -> Result<ClientConfig, String> {
        match &self.ca_file {
            Some(file) => tls_config(Some(file)).map_err(|e| e.to_string()),
            None if self.skips_verify => {
                tls_without_verification().map(Arc::unwrap_or_clone).map_err(|e| e.to_string())
            }
            None => trusting_system_cas(),
        }
    }

    /// Loads the client certificate and key, if configured. Error messages never include file
    /// contents.
    fn key(&self) -> Result<Option<Arc<CertifiedKey>>, String> {
        let Some((cert_file, key_file)) = &self.cert_and_key_file else { return Ok(None) };
        let unusable = |file: &Path, why: &str| format!("cannot use {}: {why}", file.display());
        let read = |file| fs::read(file).map_err(|e| unusable(file, &e.to_string()));
        let chain =
            CertificateDer::pem_slice_iter(&read(cert_file)?).collect::<Result<Vec<_>, _>>();
        let chain = chain.ok().filter(|chain| !chain.is_empty());
        let chain = chain
            .ok_or_else(|| unusable(cert_file, "the file contains no certificate in PEM format"))?;
        let key = PrivateKeyDer::from_pem_slice(&read(key_file)?).map_err(|_| {
            unusable(key_file, "the file contains no unencrypted key in PEM format")
        })?;
        let key = default_provider().key_provider.load_private_key(key);
        let key = CertifiedKey::new(chain, key.map_err(|e| unusable(key_file, &e.to_string()))?);
        // Leave all other validation of the certificate to the server.
        if key.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
            return Err(unusable(key_file, "the key does not match the certificate in cert_file"));
        }
        Ok(Some(Arc::new(key)))
    }
}

/// Returns settings that trust the system's CAs. The last CAs stay in use while the new ones cannot be
/// read.
fn trusting_system_cas() -> Result<ClientConfig, String> {
    static LAST: Mutex<Option<(Instant, ClientConfig)>> = Mutex::new(None);
    let mut last = LAST.lock();
    if let Some((_, config)) = last.as_ref().filter(|(at, _)| at.elapsed() < SYSTEM_CAS_KEPT) {
        return Ok(config.clone());
    }
    let config = match (tls_config(None), last.take()) {
        (Ok(config), _) | (Err(_), Some((_, config))) => config,
        (Err(e), None) => return Err(e.to_string()),
    };
    *last = Some((Instant::now(), config.clone()));
    Ok(config)
}

/// Supplies the optional client certificate for one TLS connection.
#[derive(Debug)]
struct Identity {
    key: Option<Arc<CertifiedKey>>,
    is_asked_for: Arc<AtomicBool>,
}

impl ResolvesClientCert for Identity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.is_asked_for.store(true, Ordering::Relaxed);
        self.key.clone()
    }

    fn has_certs(&self) -> bool {
        self.key.is_some()
    }
}

/// Explains a failed TLS handshake. Servers send the same alert, or just close the connection, for
/// both unsupported ciphers and a missing client certificate. `has_asked_for_certificate`
/// distinguishes the two cases.
fn explain_handshake(error: &io::Error, has_asked_for_certificate: bool) -> String {
    use AlertDescription::{HandshakeFailure, InsufficientSecurity, ProtocolVersion};
    use rustls::Error::{AlertReceived, PeerIncompatible};
    let why = if has_asked_for_certificate { WANTS_CERTIFICATE } else { NOTHING_IN_COMMON };
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(
            AlertReceived(HandshakeFailure | InsufficientSecurity | ProtocolVersion)
            | PeerIncompatible(_),
        ) => format!("TLS: {why}"),
        Some(error @ AlertReceived(_)) if has_asked_for_certificate => {
            format!("{}; {why}", explain_tls(error))
        }
        Some(error) => explain_tls(error),
        None => format!("TLS: {}; {why}", explain(error)),
    }
}

/// Returns TLS settings that accept every certificate, as for `tls_skip_verify`.
///
/// # Errors
/// Fails if the crypto provider supports no safe TLS version.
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
