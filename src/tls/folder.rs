//! Reads and checks the folder of `--certs`.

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

use super::{HTTP1, HTTP2, NODE_NAME, node_name};

/// Content of the files in the certificate folder (`--certs`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// Content of `ca.crt`: the certificates of one or more CAs, in PEM.
    ca: Vec<u8>,
    node: Identity,
    /// Optional certificate for the API port, presented to clients instead of `node`.
    api: Option<Identity>,
}

/// A certificate, followed by intermediate ones, and its private key, in PEM.
#[derive(Clone, PartialEq, Eq)]
struct Identity {
    /// Name of the two files without their extensions, `.crt` and `.key`.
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
    pub fn read(folder: &Path) -> Result<Self, String> {
        let has_api = ["api.crt", "api.key"].iter().any(|name| folder.join(name).exists());
        Ok(Self {
            ca: read(&folder.join("ca.crt"), false)?,
            node: Identity::read(folder, "tls")?,
            api: has_api.then(|| Identity::read(folder, "api")).transpose()?,
        })
    }
}

fn read(path: &Path, is_secret: bool) -> Result<Vec<u8>, String> {
    let problem = |e: std::io::Error| match e.kind() {
        ErrorKind::NotFound => format!(
            "{} is missing; `roster cert create` makes a folder with all files",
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
    fn read(folder: &Path, name: &'static str) -> Result<Self, String> {
        Ok(Self {
            name,
            certificates: read(&folder.join(format!("{name}.crt")), false)?,
            key: read(&folder.join(format!("{name}.key")), true)?,
        })
    }

    /// Checks the certificate chain and its key. Returns both, and the earliest expiry time in the
    /// chain, in seconds since 1970.
    fn check(&self, provider: &CryptoProvider) -> Result<(Arc<CertifiedKey>, u64), String> {
        let name = self.name;
        let chain = certificates(&self.certificates).map_err(|e| format!("{name}.crt {e}"))?;
        let expires_at = chain.iter().map(expiry).min().unwrap_or_default();
        if expires_at <= UnixTime::now().as_secs() {
            let date = date(expires_at);
            return Err(format!("{name}.crt expired on {date}; replace it by a new certificate"));
        }
        let key = PrivateKeyDer::from_pem_slice(&self.key)
            .map_err(|e| format!("{name}.key has no private key in PEM format: {e}"))?;
        let certified = CertifiedKey::from_der(chain, key, provider)
            .map_err(|e| format!("{name}.key does not fit {name}.crt: {e}"))?;
        Ok((Arc::new(certified), expires_at))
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

/// Returns the time at which a certificate expires, in seconds since 1970. The certificate itself
/// is not checked.
fn expiry(certificate: &CertificateDer<'_>) -> u64 {
    // webpki exposes the expiry date only in its error for an expired certificate. So this verifies
    // the certificate for a time at which every certificate has expired.
    let end = UnixTime::since_unix_epoch(Duration::from_secs(u64::MAX));
    let refused = EndEntityCert::try_from(certificate).and_then(|certificate| {
        certificate
            .verify_for_usage(&[], &[], &[], end, KeyUsage::server_auth(), None, None)
            .map(drop)
    });
    match refused {
        Err(Error::CertExpired { not_after, .. }) => not_after.as_secs(),
        Err(_) | Ok(()) => u64::MAX,
    }
}

/// Validated certificate files, and the TLS configurations built from them.
#[derive(Debug)]
pub struct CertificateSet {
    pub files: Files,
    /// For connections from clients.
    pub api_server: Arc<ServerConfig>,
    /// For connections from other nodes.
    pub peer_server: Arc<ServerConfig>,
    /// For connections to other nodes.
    pub peer_client: Arc<ClientConfig>,
    /// Earliest expiry time of the node's certificates and of the CA that signed `tls.crt`, in
    /// seconds since 1970.
    pub expires_at: u64,
}

impl CertificateSet {
    /// Checks the files. Errors name the file and say what to do.
    pub fn new(files: Files) -> Result<Self, String> {
        let provider = Arc::new(provider());
        let cas = certificates(&files.ca).map_err(|e| format!("ca.crt {e}"))?;
        let mut roots = RootCertStore::empty();
        for ca in &cas {
            roots
                .add(ca.clone())
                .map_err(|e| format!("ca.crt has an unusable certificate: {e}"))?;
        }
        let (node, mut expires_at) = files.node.check(&provider)?;
        let issuer = check_node_certificate(&node.cert, &roots, &provider)?;
        expires_at = expires_at.min(expiry(&cas[issuer]));
        let mut of_api = node.clone();
        if let Some(api) = &files.api {
            let (certified, first) = api.check(&provider)?;
            (of_api, expires_at) = (certified, expires_at.min(first));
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
        let (roots, node) = (Arc::new(roots), Arc::new(SingleCertAndKey::from(node)));
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let mut peers = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(unusable)?
            .with_client_cert_verifier(verifier.map_err(|e| format!("ca.crt: {e}"))?)
            .with_cert_resolver(node.clone());
        peers.alpn_protocols = vec![HTTP2.into(), HTTP1.into()];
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
            expires_at,
        })
    }
}

/// Returns the cryptography for TLS. Prefers AES-128 with SHA-256: many processors have
/// instructions for SHA-256, but not for the SHA-384 that comes with AES-256.
fn provider() -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    let preferred = CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider.cipher_suites.sort_by_key(|known| known.suite() != preferred);
    provider
}

/// Checks that other nodes will accept this node's certificate, both when this node calls them and
/// when they call it. Returns the position in `roots` of the CA that has signed it.
fn check_node_certificate(
    chain: &[CertificateDer<'_>],
    roots: &RootCertStore,
    provider: &CryptoProvider,
) -> Result<usize, String> {
    let certificate = EndEntityCert::try_from(&chain[0]).map_err(|e| format!("tls.crt: {e}"))?;
    certificate.verify_is_valid_for_subject_name(&node_name()).map_err(|_| {
        format!(
            "tls.crt lacks the name {NODE_NAME}, by which nodes know each other; `roster cert \
             create` adds it"
        )
    })?;
    let (algorithms, now) = (provider.signature_verification_algorithms.all, UnixTime::now());
    let mut issuer = 0;
    for usage in [KeyUsage::server_auth(), KeyUsage::client_auth()] {
        let path = certificate
            .verify_for_usage(algorithms, &roots.roots, &chain[1..], now, usage, None, None)
            .map_err(|e| match e {
                Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => {
                    "no CA in ca.crt has signed tls.crt".into()
                }
                Error::CertNotValidYet { .. } => {
                    "tls.crt is not valid yet; check the clock of this machine".into()
                }
                Error::RequiredEkuNotFoundContext(_) => {
                    "tls.crt must be for servers and clients (extended key usage serverAuth and \
                     clientAuth), because nodes call each other"
                        .into()
                }
                e => format!("tls.crt is not valid: {e}"),
            })?;
        issuer = roots.roots.iter().position(|root| root == path.anchor()).unwrap_or_default();
    }
    Ok(issuer)
}

/// Returns a time, given in seconds since 1970, as text.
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

        /// Returns a folder with a node certificate signed by this CA. `change` edits the
        /// certificate's parameters before it is signed.
        fn folder(&self, change: impl FnOnce(&mut CertificateParams)) -> TempDir {
            let mut params = CertificateParams::new(vec![NODE_NAME.to_owned()]).expect("a name");
            params.extended_key_usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            params.not_after = date_time_ymd(2100, 1, 1);
            change(&mut params);
            let key = KeyPair::generate().expect("a key");
            let certificate = params.signed_by(&key, &self.issuer).expect("it is signed");
            let folder = tempfile::tempdir().expect("a folder");
            write(&folder, "ca.crt", &self.pem);
            write(&folder, "tls.crt", &certificate.pem());
            write(&folder, "tls.key", &key.serialize_pem());
            folder
        }
    }

    fn write(folder: &TempDir, name: &str, text: &str) {
        let path = folder.path().join(name);
        fs::write(&path, text).expect("it is written");
        fs::set_permissions(&path, Permissions::from_mode(0o640)).expect("it is private");
    }

    fn load(folder: &TempDir) -> Result<CertificateSet, String> {
        Files::read(folder.path()).and_then(CertificateSet::new)
    }

    #[test]
    fn unusable_files_are_refused_with_what_to_do() {
        let ca = Ca::new();
        let good = || ca.folder(|_| {});
        let with = |name: &str, text: &str| {
            let folder = good();
            write(&folder, name, text);
            folder
        };
        let without = |name: &str| {
            let folder = good();
            fs::remove_file(folder.path().join(name)).expect("it was there");
            folder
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
            (with("tls.key", &other_key), "tls.key does not fit tls.crt"),
            (with("api.crt", "x"), "api.key is missing"),
            (
                ca.folder(|of| of.not_after = date_time_ymd(2020, 1, 1)),
                "expired on 2020-01-01T00:00:00Z",
            ),
            (ca.folder(|of| of.not_before = date_time_ymd(2099, 1, 1)), "tls.crt is not valid yet"),
            (ca.folder(|of| of.subject_alt_names.clear()), "tls.crt lacks the name node.roster"),
            (ca.folder(for_servers), "tls.crt must be for servers and clients"),
        ];
        for (folder, why) in cases {
            let error = load(&folder).expect_err(why);
            assert!(error.contains(why), "{error}");
        }
        let expires_at = load(&good()).expect("it is sound").expires_at;
        assert_eq!(date(expires_at), "2100-01-01T00:00:00Z");
    }
}
