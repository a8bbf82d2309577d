//! TLS for checks, and texts that name the way out when it fails.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::{fs, io};

use roster_client::tls_config;
use roster_world::Socket;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, InconsistentKeys,
    InvalidMessage, SignatureScheme,
};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::{Check, transport};

const NOTHING_IN_COMMON: &str = "the server may have only CBC ciphers, RSA key exchange or TLS \
    before 1.2, which Roster lacks; enable ECDHE with AES-GCM there, or check with a command";

pub(super) const WANTS_CERTIFICATE: &str =
    "the server asks for a client certificate; set cert_file and key_file to one that it trusts";

#[derive(Clone)]
pub(super) struct Tls {
    name: ServerName<'static>,
    skips_verify: bool,
    ca_file: Option<PathBuf>,
    cert_and_key_file: Option<(PathBuf, PathBuf)>,
    /// The server of the last connection has asked for a client certificate.
    is_asked: Arc<AtomicBool>,
}

impl Tls {
    /// An IPv6 `host` is in brackets.
    pub fn new(host: &str, check: &Check) -> Result<Self, String> {
        let name = check.tls_server_name.as_deref().unwrap_or(host.trim_matches(['[', ']']));
        let wrong = |_| "tls_server_name or the host cannot be the name in a certificate";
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

    /// Offers these application protocols (ALPN). Reads the files anew, so that renewed ones count.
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
        // A resumed session would pass with a certificate that has expired since.
        config.resumption = Resumption::disabled();
        let stream = TlsConnector::from(Arc::new(config)).connect(self.name.clone(), socket).await;
        stream.map_err(|e| explain_handshake(&e, self.is_asked_for_certificate()))
    }

    fn trust(&self) -> Result<ClientConfig, String> {
        static OF_SYSTEM: LazyLock<Result<ClientConfig, String>> =
            LazyLock::new(|| tls_config(None).map_err(|e| e.to_string()));
        match &self.ca_file {
            Some(file) => tls_config(Some(file)).map_err(|e| e.to_string()),
            None if self.skips_verify => {
                tls_without_verification().map(Arc::unwrap_or_clone).map_err(|e| e.to_string())
            }
            None => OF_SYSTEM.clone(),
        }
    }

    /// The errors have nothing of the files' content.
    fn key(&self) -> Result<Option<Arc<CertifiedKey>>, String> {
        let Some((cert_file, key_file)) = &self.cert_and_key_file else { return Ok(None) };
        let unusable = |file: &Path, why: &str| format!("cannot use {}: {why}", file.display());
        let read = |file| fs::read(file).map_err(|e| unusable(file, &e.to_string()));
        let chain =
            CertificateDer::pem_slice_iter(&read(cert_file)?).collect::<Result<Vec<_>, _>>();
        let chain = chain.ok().filter(|chain| !chain.is_empty());
        let chain =
            chain.ok_or_else(|| unusable(cert_file, "it has no certificate in PEM format"))?;
        let key = PrivateKeyDer::from_pem_slice(&read(key_file)?)
            .map_err(|_| unusable(key_file, "it has no unencrypted key in PEM format"))?;
        let key = default_provider().key_provider.load_private_key(key);
        let key = CertifiedKey::new(chain, key.map_err(|e| unusable(key_file, &e.to_string()))?);
        // Any other fault of the certificate is for the server to judge.
        if key.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
            return Err(unusable(key_file, "it is not the key of cert_file"));
        }
        Ok(Some(Arc::new(key)))
    }
}

/// The client certificate of one connection, if there is one.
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

/// A server rejects the ciphers and the lack of a certificate with the same alert, or just closes.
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
            format!("{}; {why}", explain(error))
        }
        Some(error) => explain(error),
        None => format!("TLS: {}; {why}", transport::explain(error)),
    }
}

pub(super) fn explain(error: &rustls::Error) -> String {
    let why = match error {
        rustls::Error::InvalidCertificate(fault) => explain_certificate(fault),
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the server does not use it at this port".into()
        }
        other => other.to_string(),
    };
    format!("TLS: {why}")
}

fn explain_certificate(fault: &CertificateError) -> String {
    let (what, mend) = match fault {
        CertificateError::UnknownIssuer => {
            ("is from an unknown CA".into(), "name that in ca_file or trust it on this system")
        }
        CertificateError::NotValidForNameContext { expected, .. } => (
            format!("lacks {} in its subjectAltName", expected.to_str()),
            "set tls_server_name to a name that is there",
        ),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            ("has expired".into(), "renew it")
        }
        CertificateError::BadSignature => (
            "has an RSA key below 2,048 bits, or is from another CA of a trusted name".into(),
            "issue another",
        ),
        CertificateError::Other(other) => match other.0.downcast_ref() {
            Some(webpki::Error::CaUsedAsEndEntity) => (
                "is also a CA, which Roster rejects even if that is trusted".into(),
                "issue one with basicConstraints=CA:FALSE",
            ),
            Some(webpki::Error::UnsupportedCertVersion) => {
                ("is of X.509 version 1".into(), "issue one with a subjectAltName")
            }
            _ => (format!("is rejected: {other}"), "issue another"),
        },
        other => (format!("is rejected: {other}"), "issue another"),
    };
    format!("the server's certificate {what}; {mend}, or set tls_skip_verify")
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
