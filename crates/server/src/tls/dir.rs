//! Reads and validates the certificate directory (`--certs`).

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{CipherSuite, ClientConfig, RootCertStore, ServerConfig};
use webpki::{EndEntityCert, Error, KeyUsage};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use x509_parser::time::ASN1Time;

use super::{FRAMES, HTTP1, HTTP2, NODE_NAME, node_name};

/// The `certificate-expires` alarm is raised when 1/`ALARM_PARTS` of a certificate's lifetime
/// remains. Automatic renewal tools normally act before that. For example, cert-manager renews a
/// certificate when a third of its lifetime remains.
const ALARM_PARTS: u64 = 10;

/// Maximum lead time for the `certificate-expires` alarm. Even for a long-lived certificate, there
/// is no need to warn months before it expires.
const ALARM_BEFORE_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The reason why the certificate files cannot be used, and how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// The certificate is not valid yet. The error goes away when the certificate's validity period
    /// begins.
    #[error(
        "{name}.crt is not valid until {}; if that time has already passed, correct this \
         machine's clock",
        date(*from)
    )]
    NotValidYet { name: &'static str, from: u64 },
    #[error("{0}")]
    Wrong(String),
}

impl From<String> for Unusable {
    fn from(why: String) -> Self {
        Self::Wrong(why)
    }
}

/// The validity period of a certificate, in seconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct Lifetime {
    from: u64,
    pub until: u64,
}

impl Lifetime {
    fn of(certificate: &CertificateDer<'_>) -> Result<Self, String> {
        let (_, parsed) =
            X509Certificate::from_der(certificate).map_err(|e| format!("is damaged: {e}"))?;
        let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        let validity = parsed.validity();
        Ok(Self { from: seconds(validity.not_before), until: seconds(validity.not_after) })
    }

    /// Returns the time at which the `certificate-expires` alarm is raised for this certificate.
    pub fn alarm_at(self) -> u64 {
        let part = self.until.saturating_sub(self.from) / ALARM_PARTS;
        self.until - part.min(ALARM_BEFORE_MAX.as_secs())
    }
}

/// Content of the files in the certificate directory (`--certs`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// Content of `ca.crt`: the certificates of one or more CAs, in PEM.
    ca: Vec<u8>,
    node: Identity,
    /// Optional certificate for the API port. If set, it is presented to clients instead of the
    /// node certificate.
    api: Option<Identity>,
}

/// A certificate chain (leaf first) and its private key, in PEM.
#[derive(Clone, PartialEq, Eq)]
struct Identity {
    /// Common base name of the `.crt` and `.key` files.
    name: &'static str,
    certificates: Vec<u8>,
    key: Vec<u8>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Leaves out the key, which is secret.
        f.write_str(self.name)
    }
}

impl Files {
    /// Reads the files without parsing them. An error message includes the path of the file.
    pub fn read(dir: &Path) -> Result<Self, Unusable> {
        let has_api = ["api.crt", "api.key"].iter().any(|name| dir.join(name).exists());
        Ok(Self {
            ca: read(&dir.join("ca.crt"), false)?,
            node: Identity::read(dir, "tls")?,
            api: has_api.then(|| Identity::read(dir, "api")).transpose()?,
        })
    }
}

fn read(path: &Path, is_secret: bool) -> Result<Vec<u8>, String> {
    let problem = |e: std::io::Error| match e.kind() {
        ErrorKind::NotFound => format!(
            "{} is missing; `roster cert create` creates a directory with all required files",
            path.display()
        ),
        ErrorKind::PermissionDenied => format!(
            "the user that runs the node has no permission to read {}; under systemd, grant \
             access through a group \
             (/usr/share/doc/roster/docs/operating/deploy.md#2-start-the-nodes)",
            path.display()
        ),
        _ => format!("cannot read {}: {e}", path.display()),
    };
    let mut file = File::open(path).map_err(problem)?;
    let mode = file.metadata().map_err(problem)?.permissions().mode();
    if is_secret && mode & 0o007 != 0 {
        return Err(format!(
            "every user of this machine can read {}; run chmod 640 on it, or set defaultMode: 0440 \
             for a Kubernetes secret",
            path.display()
        ));
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(problem)?;
    Ok(bytes)
}

impl Identity {
    fn read(dir: &Path, name: &'static str) -> Result<Self, String> {
        Ok(Self {
            name,
            certificates: read(&dir.join(format!("{name}.crt")), false)?,
            key: read(&dir.join(format!("{name}.key")), true)?,
        })
    }

    /// Checks the certificate chain and its key. Returns both, and the lifetimes of the chain's
    /// certificates.
    fn check(
        &self,
        provider: &CryptoProvider,
    ) -> Result<(Arc<CertifiedKey>, Vec<Lifetime>), Unusable> {
        let name = self.name;
        let chain = certificates(&self.certificates).map_err(|e| format!("{name}.crt {e}"))?;
        let lifetimes: Result<Vec<_>, _> = chain.iter().map(Lifetime::of).collect();
        let lifetimes = lifetimes.map_err(|e| format!("{name}.crt {e}"))?;
        let now = UnixTime::now().as_secs();
        for &Lifetime { from, until } in &lifetimes {
            if until <= now {
                let date = date(until);
                let why =
                    format!("{name}.crt expired on {date}; replace it with a new certificate");
                return Err(why.into());
            }
            if now < from {
                return Err(Unusable::NotValidYet { name, from });
            }
        }
        let key = PrivateKeyDer::from_pem_slice(&self.key)
            .map_err(|e| format!("{name}.key has no private key in PEM format: {e}"))?;
        let certified = CertifiedKey::from_der(chain, key, provider)
            .map_err(|e| format!("{name}.key does not match {name}.crt: {e}"))?;
        Ok((Arc::new(certified), lifetimes))
    }
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err("has no certificate in PEM format".into()),
        Err(e) => Err(format!("is damaged: {e}")),
    }
}

/// Validated certificate files, and the TLS configurations built from them.
#[derive(Debug)]
pub struct CertificateSet {
    pub files: Files,
    /// TLS configuration for incoming connections from clients.
    pub api_server: Arc<ServerConfig>,
    /// TLS configuration for incoming connections from other nodes.
    pub peer_server: Arc<ServerConfig>,
    /// TLS configuration for outgoing connections to other nodes.
    pub peer_client: Arc<ClientConfig>,
    /// Lifetimes of the node's certificates and of the CA that signed `tls.crt`.
    lifetimes: Vec<Lifetime>,
}

impl CertificateSet {
    /// Loads the TLS certificates and keys from `dir`, and validates them.
    pub fn read(dir: &Path) -> Result<Self, Unusable> {
        Self::new(Files::read(dir)?)
    }

    /// Returns the earliest expiry time of the certificates, in seconds since 1970.
    pub fn expires_at(&self) -> u64 {
        self.lifetimes.iter().map(|lifetime| lifetime.until).min().unwrap_or_default()
    }

    /// Finds the certificate that will be the first to trigger an expiry alarm, and returns its
    /// validity period.
    pub fn first_due(&self) -> Option<Lifetime> {
        self.lifetimes.iter().copied().min_by_key(|lifetime| lifetime.alarm_at())
    }

    /// Checks the files. Errors name the file and say what to do.
    pub fn new(files: Files) -> Result<Self, Unusable> {
        let provider = Arc::new(provider());
        let cas = certificates(&files.ca).map_err(|e| format!("ca.crt {e}"))?;
        let mut roots = RootCertStore::empty();
        for ca in &cas {
            roots
                .add(ca.clone())
                .map_err(|e| format!("ca.crt has an unusable certificate: {e}"))?;
        }
        let (node, mut lifetimes) = files.node.check(&provider)?;
        let issuer = check_node_certificate(&node.cert, &roots, &provider)?;
        lifetimes.push(Lifetime::of(&cas[issuer]).map_err(|e| format!("ca.crt {e}"))?);
        let mut of_api = node.clone();
        if let Some(api) = &files.api {
            let (certified, more) = api.check(&provider)?;
            of_api = certified;
            lifetimes.extend(more);
        }
        let unusable = |e: rustls::Error| format!("the certificates cannot be used: {e}");
        let mut api = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13, &TLS12])
            .map_err(unusable)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(of_api)));
        api.alpn_protocols = vec![HTTP2.into(), HTTP1.into()];
        api.ignore_client_order = true;
        // One session ticket per connection is enough: clients rarely reconnect, and each new
        // connection gives them another ticket.
        api.send_tls13_tickets = 1;
        let roots = Arc::new(roots);
        let node = Arc::new(SingleCertAndKey::from(node));
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let mut peers = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(unusable)?
            .with_client_cert_verifier(verifier.map_err(|e| format!("ca.crt: {e}"))?)
            .with_cert_resolver(node.clone());
        peers.alpn_protocols = vec![FRAMES.into(), HTTP2.into(), HTTP1.into()];
        // Session resumption is disabled between nodes, because a caller that resumes a session
        // does not present its certificate again.
        peers.session_storage = Arc::new(NoServerSessionStorage {});
        peers.send_tls13_tickets = 0;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(unusable)?
            .with_root_certificates(roots)
            .with_client_cert_resolver(node);
        client.resumption = Resumption::disabled();
        Ok(Self {
            files,
            api_server: Arc::new(api),
            peer_server: Arc::new(peers),
            peer_client: Arc::new(client),
            lifetimes,
        })
    }
}

/// Returns the crypto provider for TLS. Prefers AES-128 with SHA-256: many processors have
/// instructions for SHA-256, but not for the SHA-384 that comes with AES-256.
fn provider() -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    let preferred = CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider.cipher_suites.sort_by_key(|supported| supported.suite() != preferred);
    provider
}

/// Checks that other nodes will accept this node's certificate, both as a client certificate and as
/// a server certificate. Returns the index in `roots` of the CA that signed the certificate.
fn check_node_certificate(
    chain: &[CertificateDer<'_>],
    roots: &RootCertStore,
    provider: &CryptoProvider,
) -> Result<usize, String> {
    let certificate = EndEntityCert::try_from(&chain[0]).map_err(|e| format!("tls.crt: {e}"))?;
    certificate.verify_is_valid_for_subject_name(&node_name()).map_err(|_| {
        format!(
            "tls.crt does not contain the name {NODE_NAME}, which identifies nodes to each other; \
             `roster cert create` adds it"
        )
    })?;
    let algorithms = provider.signature_verification_algorithms.all;
    let now = UnixTime::now();
    let mut issuer = 0;
    for usage in [KeyUsage::server_auth(), KeyUsage::client_auth()] {
        let path = certificate
            .verify_for_usage(algorithms, &roots.roots, &chain[1..], now, usage, None, None)
            .map_err(|e| match e {
                Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => {
                    "no CA in ca.crt has signed tls.crt".into()
                }
                Error::RequiredEkuNotFoundContext(_) => {
                    "tls.crt must be valid for both server and client authentication (extended \
                     key usage serverAuth and clientAuth), because nodes call each other"
                        .into()
                }
                e => format!("tls.crt is not valid: {e}"),
            })?;
        issuer = roots.roots.iter().position(|root| root == path.anchor()).unwrap_or_default();
    }
    Ok(issuer)
}

/// Formats a time, given in seconds since 1970, as an RFC 3339 timestamp.
pub fn date(seconds: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};

    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
        date_time_ymd,
    };
    use tempfile::TempDir;

    use super::*;

    struct Ca {
        issuer: Issuer<'static, KeyPair>,
        pem: String,
    }

    impl Ca {
        fn new() -> Self {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let key = KeyPair::generate().expect("a key");
            let pem = params.self_signed(&key).expect("it is signed").pem();
            Self { issuer: Issuer::new(params, key), pem }
        }

        /// Returns a directory with a node certificate signed by this CA. `change` edits the
        /// certificate's parameters before it is signed.
        fn dir(&self, change: impl FnOnce(&mut CertificateParams)) -> TempDir {
            let mut params = CertificateParams::new(vec![NODE_NAME.to_owned()]).expect("a name");
            params.extended_key_usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            params.not_after = date_time_ymd(2100, 1, 1);
            change(&mut params);
            let key = KeyPair::generate().expect("a key");
            let certificate = params.signed_by(&key, &self.issuer).expect("it is signed");
            let dir = tempfile::tempdir().expect("a directory");
            write(&dir, "ca.crt", &self.pem);
            write(&dir, "tls.crt", &certificate.pem());
            write(&dir, "tls.key", &key.serialize_pem());
            dir
        }
    }

    fn write(dir: &TempDir, name: &str, contents: &str) {
        let path = dir.path().join(name);
        fs::write(&path, contents).expect("it is written");
        fs::set_permissions(&path, Permissions::from_mode(0o640)).expect("it is private");
    }

    fn load(dir: &TempDir) -> Result<CertificateSet, String> {
        CertificateSet::read(dir.path()).map_err(|why| why.to_string())
    }

    #[test]
    fn unusable_files_are_rejected_with_what_to_do() {
        let ca = Ca::new();
        let good = || ca.dir(|_| {});
        let with = |name: &str, contents: &str| {
            let dir = good();
            write(&dir, name, contents);
            dir
        };
        let without = |name: &str| {
            let dir = good();
            fs::remove_file(dir.path().join(name)).expect("it was there");
            dir
        };
        let open = good();
        let key = open.path().join("tls.key");
        fs::set_permissions(&key, Permissions::from_mode(0o644)).expect("it is opened");
        let other_key = KeyPair::generate().expect("a key").serialize_pem();
        let for_servers = |params: &mut CertificateParams| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        };
        let cases = [
            (without("ca.crt"), "ca.crt is missing; `roster cert create`"),
            (without("tls.key"), "tls.key is missing"),
            (open, "run chmod 640"),
            (with("ca.crt", ""), "ca.crt has no certificate in PEM format"),
            (with("ca.crt", &Ca::new().pem), "no CA in ca.crt has signed tls.crt"),
            (with("tls.crt", "x"), "tls.crt has no certificate in PEM format"),
            (with("tls.key", "x"), "tls.key has no private key in PEM format"),
            (with("tls.key", &other_key), "tls.key does not match tls.crt"),
            (with("api.crt", "x"), "api.key is missing"),
            (
                ca.dir(|of| of.not_after = date_time_ymd(2020, 1, 1)),
                "expired on 2020-01-01T00:00:00Z",
            ),
            (ca.dir(|of| of.not_before = date_time_ymd(2099, 1, 1)), "tls.crt is not valid until"),
            (
                ca.dir(|of| of.subject_alt_names.clear()),
                "tls.crt does not contain the name node.roster",
            ),
            (ca.dir(for_servers), "tls.crt must be valid for both server and client"),
        ];
        for (dir, why) in cases {
            let error = load(&dir).expect_err(why);
            assert!(error.contains(why), "{error}");
        }
        let expires_at = load(&good()).expect("it is sound").expires_at();
        assert_eq!(date(expires_at), "2100-01-01T00:00:00Z");
    }

    #[test]
    fn a_certificate_for_clients_is_not_used_before_it_is_valid() {
        let ca = Ca::new();
        let dir = ca.dir(|_| {});
        let early = ca.dir(|of| of.not_before = date_time_ymd(2099, 1, 1));
        for (from, to) in [("tls.crt", "api.crt"), ("tls.key", "api.key")] {
            fs::copy(early.path().join(from), dir.path().join(to)).expect("it is copied");
        }
        let error = load(&dir).expect_err("clients would reject it");
        assert!(error.contains("api.crt is not valid until 2099-01-01"), "{error}");
    }

    #[test]
    fn the_alarm_begins_in_the_last_tenth_of_a_lifetime_and_at_most_30_days_before_its_end() {
        let hour = 3_600;
        let day = 86_400;
        for (lasts, before) in [(hour, 360), (90 * day, 9 * day), (3_650 * day, 30 * day)] {
            let lifetime = Lifetime { from: 1_800_000_000, until: 1_800_000_000 + lasts };
            assert_eq!(lifetime.until - lifetime.alarm_at(), before, "of {lasts} s");
        }
    }
}
