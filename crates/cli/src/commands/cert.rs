//! `roster cert`: creates and shows TLS certificates, for clusters without an existing PKI.

mod show;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
};
use roster_registry::names::NodeId;
use rustix::process::geteuid;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use crate::files::{PRIVATE, create_dir, rename_to_old, write};
use crate::show::output::{CommandError, print};

/// The DNS name that nodes expect in each other's certificates, regardless of their addresses.
pub const NODE_NAME: &str = "node.roster";

/// Host names and addresses included in every node certificate, so that clients on the node's
/// machine can connect over the loopback interface.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Unix permissions of files that contain no secrets.
const PUBLIC: u32 = 0o644;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Lifetime of a new CA certificate: 10 years.
const CA_LIFETIME: Duration = DAY.saturating_mul(3_652);
/// Lifetime of a new node certificate: 5 years.
const NODE_LIFETIME: Duration = DAY.saturating_mul(1_826);

/// Time by which new certificates are backdated, so that a machine whose clock is behind accepts
/// them immediately.
const CLOCK_SKEW: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, clap::Args)]
pub struct Cert {
    #[command(subcommand)]
    what: CertCommand,
}

#[derive(Debug, clap::Subcommand)]
enum CertCommand {
    /// Create a TLS certificate for each node, and a certificate authority (CA) if there is none
    ///
    /// Writes the CA's files (ca.crt and ca.key) into DIR, and creates one subdirectory per node,
    /// such as DIR/1. Pass a node's subdirectory to `roster serve --certs`. The CA is valid for 10
    /// years, and node certificates for 5 years.
    ///
    /// Store ca.key where no node can read it. To issue more certificates from the same CA later,
    /// both ca.crt and ca.key must be in DIR.
    #[command(
        after_help = "Example: roster cert create certs 1=a.example 2=b.example 3=c.example,10.0.0.3"
    )]
    Create(Create),
    /// Show the names, expiry date and issuer of certificates
    #[command(after_help = "Example: roster cert show certs/1\n\
                            roster cert show a.example:7400")]
    Show(show::Show),
}

#[derive(Debug, clap::Args)]
struct Create {
    /// Directory for the CA and the nodes' certificates; created if missing
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// A node's id and the host names or IP addresses that clients use to reach that node. Pass one
    /// argument per node. You can omit addresses that are used only between nodes
    #[arg(required = true, value_name = "ID=HOST,…")]
    nodes: Vec<NodeHosts>,
    /// Overwrite the existing certificates and keys of these nodes; the CA is not changed
    #[arg(long)]
    replace: bool,
}

impl Cert {
    pub fn run(self) -> Result<(), CommandError> {
        match self.what {
            CertCommand::Create(Create { dir, nodes, replace }) => {
                create(&dir, &nodes, replace)?.iter().try_for_each(|message| print(message))
            }
            CertCommand::Show(show) => show.run(),
        }
    }
}

/// A node's id and the hosts to put in its certificate, parsed from `ID=HOST,…`. Each host is a DNS
/// name, a wildcard name such as `*.example.com`, or an IP address.
#[derive(Clone, Debug)]
pub struct NodeHosts {
    id: NodeId,
    hosts: Vec<SanType>,
}

impl FromStr for NodeHosts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (id, hosts) = text.split_once('=').ok_or("expected ID=HOST, such as 1=a.example")?;
        let id = id.parse().map_err(|_| format!("{id:?} is not a node id; expected a number"))?;
        let hosts = hosts.split(',').map(host).collect::<Result<_, _>>()?;
        Ok(Self { id, hosts })
    }
}

fn host(text: &str) -> Result<SanType, String> {
    let wrong = || format!("{text:?} is not a host name or an IP address (without a port)");
    match ServerName::try_from(text.strip_prefix("*.").unwrap_or(text)).map_err(|_| wrong())? {
        ServerName::IpAddress(address) if !text.starts_with('*') => {
            Ok(SanType::IpAddress(std::net::IpAddr::from(address)))
        }
        ServerName::DnsName(_) => {
            Ok(SanType::DnsName(Ia5String::try_from(text).map_err(|_| wrong())?))
        }
        _ => Err(wrong()),
    }
}

/// Issues a certificate for each node, and writes ca.crt, tls.crt and tls.key to the node's
/// subdirectory of `dir`. The certificates are signed by the CA in `dir`. If there is no CA yet,
/// one is created first. Returns one message for the user per new certificate.
///
/// # Errors
/// Fails without writing anything if a node already has a certificate and `replace` is false. Also
/// fails if the CA cannot be used or a file cannot be written.
pub fn create(dir: &Path, nodes: &[NodeHosts], replace: bool) -> Result<Vec<String>, CommandError> {
    for (index, node) in nodes.iter().enumerate() {
        if nodes[..index].iter().any(|earlier| earlier.id == node.id) {
            return Err(format!(
                "node {} is listed twice; list it once, with its hosts separated by commas",
                node.id
            )
            .into());
        }
        let node_dir = dir.join(node.id.to_string());
        let existing = ["ca.crt", "tls.crt", "tls.key"].map(|name| node_dir.join(name));
        if let Some(file) = existing.iter().find(|file| !replace && file.exists()) {
            let file = file.display();
            return Err(
                format!("{file} exists; to replace the node's certificate, add --replace").into()
            );
        }
    }
    create_dir(dir)?;
    let mut messages = Vec::new();
    let ca = match Ca::read(dir)? {
        Some(ca) => ca,
        None if nodes.iter().any(|node| dir.join(node.id.to_string()).join("tls.crt").exists()) => {
            return Err(format!(
                "{} has certificates, but not their CA. Put ca.crt and ca.key there, or use \
                 another directory for a new CA",
                dir.display()
            )
            .into());
        }
        None => {
            let ca = Ca::create(dir)?;
            let file = dir.join("ca.crt");
            messages.push(format!("{}: new CA, valid until {}", file.display(), ca.end.date()));
            ca
        }
    };
    for node in nodes {
        messages.push(ca.issue(dir, node)?);
    }
    Ok(messages)
}

/// A certificate authority: the certificate and key in `ca.crt` and `ca.key`.
struct Ca {
    issuer: Issuer<'static, KeyPair>,
    /// The contents of `ca.crt`, which may also contain certificates of other CAs.
    pem: String,
    end: OffsetDateTime,
}

impl Ca {
    /// Reads the CA from `dir`. Returns `None` if the directory contains no CA.
    fn read(dir: &Path) -> Result<Option<Self>, String> {
        let [crt, key] = ["ca.crt", "ca.key"].map(|name| dir.join(name));
        if !crt.exists() && !key.exists() {
            return Ok(None);
        }
        let pem = read_ca_file(dir, &crt)?;
        let key_pem = read_ca_file(dir, &key)?;
        let crt = crt.display();
        let key_file = key.display();
        let key = KeyPair::from_pem(&key_pem).map_err(|e| format!("{key_file}: {e}"))?;
        for der in CertificateDer::pem_slice_iter(pem.as_bytes()) {
            let der = der.map_err(|e| format!("{crt}: {e}"))?;
            let (_, certificate) =
                X509Certificate::from_der(&der).map_err(|e| format!("{crt}: {e}"))?;
            if certificate.public_key().raw != key.subject_public_key_info() {
                continue;
            }
            let end = certificate.validity().not_after.to_datetime();
            if end < OffsetDateTime::now_utc() {
                let date = end.date();
                return Err(format!(
                    "the CA in {crt} expired on {date}; create a new CA in another directory"
                ));
            }
            let issuer = Issuer::from_ca_cert_der(&der, key).map_err(|e| format!("{crt}: {e}"))?;
            return Ok(Some(Self { issuer, pem, end }));
        }
        Err(format!("{key_file} does not match any certificate in {crt}"))
    }

    fn create(dir: &Path) -> Result<Self, CommandError> {
        // Each CA has a unique name. If names were equal, a client with the CA of another cluster
        // would report a bad signature instead of an unknown issuer.
        let name = format!("Roster CA {:08x}", fastrand::u32(..));
        let mut params = certificate_params(&name);
        let key = new_key()?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.not_after = OffsetDateTime::now_utc() + CA_LIFETIME;
        let pem = params
            .self_signed(&key)
            .map_err(|e| format!("cannot sign the CA certificate: {e}"))?
            .pem();
        // Write the key first, so that a failed second write cannot leave a certificate without its
        // key.
        write(&dir.join("ca.key"), PRIVATE, &key.serialize_pem(), false)?;
        write(&dir.join("ca.crt"), PUBLIC, &pem, false)?;
        let end = params.not_after;
        Ok(Self { issuer: Issuer::new(params, key), pem, end })
    }

    /// Issues a certificate for a node and writes it to the node's directory. Returns a message for
    /// the user.
    fn issue(&self, dir: &Path, node: &NodeHosts) -> Result<String, CommandError> {
        let mut params = certificate_params(&format!("Roster node {}", node.id));
        params.not_after = self.end.min(OffsetDateTime::now_utc() + NODE_LIFETIME);
        let fixed = [NODE_NAME].into_iter().chain(LOCAL_NAMES).map(host);
        params.subject_alt_names = fixed.collect::<Result<_, _>>()?;
        for host in &node.hosts {
            if !params.subject_alt_names.contains(host) {
                params.subject_alt_names.push(host.clone());
            }
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = new_key()?;
        let signed = params
            .signed_by(&key, &self.issuer)
            .map_err(|e| format!("cannot sign the node certificate: {e}"))?;

        let node_dir = dir.join(node.id.to_string());
        create_dir(&node_dir)?;
        let what = if node_dir.join("tls.crt").exists() { "replaced" } else { "new" };
        let mut dropped = names_in(&node_dir.join("tls.crt"));
        let old_ca = self.install_in(&node_dir.join("ca.crt"))?;
        write(&node_dir.join("tls.key"), PRIVATE, &key.serialize_pem(), true)?;
        write(&node_dir.join("tls.crt"), PUBLIC, &signed.pem(), true)?;
        let end = params.not_after.date();
        let mut message = format!("{}: {what} certificate, valid until {end}", node_dir.display());
        let names = names_in(&node_dir.join("tls.crt"));
        dropped.retain(|name| !names.contains(name));
        if !dropped.is_empty() {
            message += &format!("; no longer valid for {}", dropped.join(", "));
        }
        if let Some(old_ca) = old_ca {
            message += &format!("; its previous ca.crt is now {}", old_ca.display());
        }
        Ok(message)
    }

    /// Makes sure that a node's CA file contains this CA. During the rotation of a CA, the file may
    /// have further CAs. If an existing file has to be replaced, returns the name it is kept under.
    fn install_in(&self, file: &Path) -> Result<Option<PathBuf>, CommandError> {
        if fs::read_to_string(file).is_ok_and(|trusted| trusted.contains(self.pem.trim())) {
            return Ok(None);
        }
        let old = rename_to_old(file);
        write(file, PUBLIC, &self.pem, false)?;
        Ok(old)
    }
}

/// Returns the host names and addresses of the certificate in `file`; none if it cannot be read.
fn names_in(file: &Path) -> Vec<String> {
    let names = || {
        let der = CertificateDer::from_pem_file(file).ok()?;
        let (_, certificate) = X509Certificate::from_der(&der).ok()?;
        let names = certificate.subject_alternative_name().ok()??;
        Some(names.value.general_names.iter().map(show::host).collect())
    };
    names().unwrap_or_default()
}

/// Reads the CA's certificate or key file. The file must be owned by the current user or by root.
/// Otherwise, an attacker could plant a file and make the nodes trust the attacker's CA.
fn read_ca_file(dir: &Path, path: &Path) -> Result<String, String> {
    let name = path.display();
    let dir = dir.display();
    let unreadable =
        |e: io::Error| format!("cannot read {name}, which is needed to add nodes to {dir}: {e}");
    let file = File::open(path).map_err(unreadable)?;
    let owner = file.metadata().map_err(unreadable)?.uid();
    if owner != 0 && owner != geteuid().as_raw() {
        return Err(format!(
            "{name} belongs to another user (uid {owner}). If that is you, run the command \
             without sudo; otherwise use another directory, or chown the file if you trust it"
        ));
    }
    io::read_to_string(file).map_err(unreadable)
}

fn new_key() -> Result<KeyPair, String> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|e| format!("cannot create a key: {e}"))
}

/// Returns the parameters for a certificate with the common name `name`, valid from an hour ago.
fn certificate_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = OffsetDateTime::now_utc() - CLOCK_SKEW;
    params
}
