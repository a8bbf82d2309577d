//! `roster cert show`: prints certificates from files or from a running node.

use std::fs;
use std::net::{IpAddr, TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use roster_agent::tls_without_verification;
use rustls::ClientConnection;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

use crate::show::output::{CommandError, print};
use crate::show::table::Table;

/// Timeout for connecting, and for each read and write of the TLS handshake.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(super) struct Show {
    /// Certificate file, directory that contains certificates, or a node's address as HOST:PORT
    #[arg(value_name = "DIR|FILE|HOST:PORT")]
    from: String,
}

impl Show {
    pub fn run(self) -> Result<(), CommandError> {
        let path = Path::new(&self.from);
        let mut table = Table::new(&["CERTIFICATE", "NAMES", "VALID UNTIL", "SIGNED BY"]);
        if path.exists() {
            for file in certificate_files(path)? {
                let name = file.display().to_string();
                let pem = fs::read(&file).map_err(|e| format!("{name}: {e}"))?;
                let all = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>();
                add(&mut table, &name, &all.map_err(|e| format!("{name}: {e}"))?)?;
            }
        } else {
            let address = self.from.strip_prefix("https://").unwrap_or(&self.from);
            let address = address.trim_end_matches('/');
            let Some((host, _)) = address.rsplit_once(':') else {
                return Err(
                    format!("{address}: not an existing file or a HOST:PORT address").into()
                );
            };
            let chain = fetch_chain(address, host).map_err(|e| format!("{address}: {e}"))?;
            add(&mut table, address, &chain)?;
        }
        print(&table.text())
    }
}

/// Returns the certificate files to show. If `path` is a file, returns just that file. If it is a
/// directory, returns the certificate files in it and in its subdirectories.
fn certificate_files(path: &Path) -> Result<Vec<PathBuf>, String> {
    if path.is_file() {
        return Ok(vec![path.to_owned()]);
    }
    let list = |dir: &Path| {
        let entries = fs::read_dir(dir).and_then(|entries| {
            entries.map(|entry| entry.map(|entry| entry.path())).collect::<Result<Vec<_>, _>>()
        });
        let mut entries = entries.map_err(|e| format!("{}: {e}", dir.display()))?;
        entries.sort();
        Ok::<_, String>(entries)
    };
    let mut files = Vec::new();
    let is_certificate = |file: &PathBuf| file.extension().is_some_and(|end| end == "crt");
    for entry in list(path)? {
        if entry.is_dir() {
            files.extend(list(&entry)?.into_iter().filter(is_certificate));
        } else {
            files.extend(Some(entry).filter(is_certificate));
        }
    }
    if files.is_empty() {
        Err(format!("{}: no certificates (*.crt) found", path.display()))
    } else {
        Ok(files)
    }
}

fn add(table: &mut Table, from: &str, chain: &[CertificateDer<'_>]) -> Result<(), String> {
    if chain.is_empty() {
        return Err(format!("{from}: no certificate found"));
    }
    for der in chain {
        let (_, certificate) =
            X509Certificate::from_der(der).map_err(|e| format!("{from}: {e}"))?;
        let hosts = certificate.subject_alternative_name().ok().flatten();
        let hosts = hosts.map_or_else(Vec::new, |hosts| hosts.value.general_names.clone());
        let names = if hosts.is_empty() {
            certificate.subject().to_string()
        } else {
            hosts.iter().map(host).collect::<Vec<_>>().join(",")
        };
        let validity = certificate.validity();
        let now = OffsetDateTime::now_utc();
        let begin = validity.not_before.to_datetime();
        let end = validity.not_after.to_datetime();
        let until = if end < now {
            format!("{} (expired)", format_to_minute(end))
        } else if now < begin {
            format!("{} (not before {})", format_to_minute(end), format_to_minute(begin))
        } else {
            format_to_minute(end)
        };
        table.row(&[&from, &names, &until, certificate.issuer()]);
    }
    Ok(())
}

/// Formats a time in UTC, down to the minute. The date alone would not be enough, because some
/// certificates are valid for only a few hours.
fn format_to_minute(time: OffsetDateTime) -> String {
    format!("{}T{:02}:{:02}Z", time.date(), time.hour(), time.minute())
}

pub(super) fn host(name: &GeneralName<'_>) -> String {
    match name {
        GeneralName::DNSName(name) => (*name).to_owned(),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            address.map_or_else(|_| name.to_string(), |address| address.to_string())
        }
        other => other.to_string(),
    }
}

/// Returns the certificates that a server presents, without verifying them.
fn fetch_chain(address: &str, host: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    let name = ServerName::try_from(host).map_err(|e| e.to_string())?;
    // Safe here: the certificate is only printed, and nothing secret is sent to the server.
    let config = tls_without_verification().map_err(|e| e.to_string())?;
    let mut tls = ClientConnection::new(config, name).map_err(|e| e.to_string())?;
    let mut stream = connect(address).map_err(|e| format!("cannot connect: {e}"))?;
    while tls.is_handshaking() {
        tls.complete_io(&mut stream).map_err(|e| format!("TLS handshake failed: {e}"))?;
    }
    Ok(tls.peer_certificates().unwrap_or_default().to_vec())
}

fn connect(address: &str) -> std::io::Result<TcpStream> {
    let mut result = Err(std::io::ErrorKind::NotFound.into());
    for address in address.to_socket_addrs()? {
        result = TcpStream::connect_timeout(&address, TIMEOUT);
        if result.is_ok() {
            break;
        }
    }
    let stream = result?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}
