//! The CAs that a client trusts, and the token with which it authenticates itself.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption};
use http::HeaderValue;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use rustls_platform_verifier::BuilderVerifierExt;

use crate::error::Error;

/// The token that a client sends with every call. Its debug output does not show the secret.
#[derive(Clone, PartialEq, Eq)]
pub enum Token {
    /// The token itself, `rst_…`.
    Text(String),
    /// A file with the token. It is read again whenever a node rejects the token, so that tokens
    /// can be replaced without a restart.
    File(PathBuf),
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("Text(…)"),
            Self::File(path) if is_token(path) => f.write_str("File(…)"),
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
        }
    }
}

impl Token {
    /// Returns the value of the `Authorization` header, for applications that send their own
    /// requests.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the file cannot be read or the token is malformed.
    pub fn header(&self) -> Result<HeaderValue, Error> {
        let (text, from) = match self {
            Self::Text(text) => (text.clone(), "the token".to_owned()),
            Self::File(path) if is_token(path) => {
                return Err(Error::Invalid(
                    "the token file setting needs a path, but its value is a token; write the \
                     token to a file and specify the path of that file"
                        .into(),
                ));
            }
            Self::File(path) => {
                let from = format!("the token file {}", path.display());
                let text = std::fs::read_to_string(path)
                    .map_err(|e| Error::Invalid(format!("cannot read {from}: {e}")))?;
                (text, from)
            }
        };
        let text = text.trim();
        let is_well_formed = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
        let header =
            HeaderValue::try_from(format!("Bearer {text}")).ok().filter(|_| is_well_formed);
        let mut header = header.ok_or_else(|| {
            Error::Invalid(format!("{from} must be a single word that begins with rst_"))
        })?;
        header.set_sensitive(true);
        Ok(header)
    }
}

/// Returns true if the user gave a token by mistake where a path was expected. Such a "path" is a
/// secret and must not be printed.
fn is_token(path: &Path) -> bool {
    path.to_string_lossy().trim_start().starts_with(roster_wire::token::PREFIX) && !path.exists()
}

/// The `Authorization` header in use. If the token comes from a file, the file is read again when a
/// node rejects the token.
#[derive(Debug)]
pub(super) struct Authorization {
    token: Option<Token>,
    header: ArcSwapOption<HeaderValue>,
    /// Fallback headers to try when a node rejects `header`.
    spares: ArcSwap<Vec<HeaderValue>>,
    /// True from when a node rejects the token until a node that is current with the leader accepts
    /// it.
    is_rejected: AtomicBool,
}

impl Authorization {
    pub fn new(token: Option<Token>) -> Result<Self, Error> {
        let header = token.as_ref().map(Token::header).transpose()?;
        Ok(Self {
            token,
            header: ArcSwapOption::from_pointee(header),
            spares: ArcSwap::default(),
            is_rejected: AtomicBool::new(false),
        })
    }

    pub fn is_rejected(&self) -> bool {
        self.is_rejected.load(Ordering::Relaxed)
    }

    pub fn set_rejected(&self, is_rejected: bool) {
        self.is_rejected.store(is_rejected, Ordering::Relaxed);
    }

    pub fn header(&self) -> Option<HeaderValue> {
        self.header.load().as_deref().cloned()
    }

    pub fn set_spares(&self, tokens: &[Token]) -> Result<(), Error> {
        // A client without a token may have learned addresses that must not receive one.
        self.token.as_ref().ok_or_else(|| Error::Invalid("the client has no token".into()))?;
        self.spares.store(Arc::new(tokens.iter().map(Token::header).collect::<Result<_, _>>()?));
        Ok(())
    }

    /// Reloads the token file after a node rejected a request. `sent` is the `Authorization` header
    /// of that request. Returns true if the client now has a different token, so that a retry may
    /// succeed.
    pub fn read_again(&self, sent: Option<&HeaderValue>) -> bool {
        // The last token stays in use if the file cannot be read, for example while it is being
        // replaced.
        if let Some(token @ Token::File(_)) = &self.token
            && let Ok(header) = token.header()
        {
            self.header.store(Some(Arc::new(header)));
        }
        if let Some(spare) = self.spares.load().iter().rfind(|spare| Some(*spare) != sent) {
            self.header.store(Some(Arc::new(spare.clone())));
        }
        self.header.load().as_deref() != sent
    }
}

/// Returns the TLS configuration, for applications that open their own connections. Without a CA
/// file, the system's CAs are trusted.
///
/// # Errors
/// [`Error::Invalid`] if the CAs cannot be read.
pub fn tls_config(ca_file: Option<&Path>) -> Result<ClientConfig, Error> {
    trusting(ca_file.map(read_cas).transpose()?)
}

/// Returns TLS settings that trust `cas`, or the system's CAs if `cas` is `None`.
pub(super) fn trusting(cas: Option<RootCertStore>) -> Result<ClientConfig, Error> {
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(unusable)?;
    let builder = match cas {
        Some(cas) => builder.with_root_certificates(cas),
        None => builder.with_platform_verifier().map_err(unusable)?,
    };
    Ok(builder.with_no_client_auth())
}

fn unusable(e: rustls::Error) -> Error {
    Error::Invalid(format!("cannot use TLS: {e}"))
}

pub(super) fn read_cas(file: &Path) -> Result<RootCertStore, Error> {
    let invalid = |why: &dyn fmt::Display| {
        Error::Invalid(format!("cannot use the CA file {}: {why}", file.display()))
    };
    let pem = std::fs::read(file).map_err(|e| invalid(&e))?;
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        roots.add(certificate.map_err(|e| invalid(&e))?).map_err(|e| invalid(&e))?;
    }
    if roots.is_empty() { Err(invalid(&"it has no certificate in PEM format")) } else { Ok(roots) }
}
