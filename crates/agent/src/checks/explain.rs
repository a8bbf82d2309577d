//! Turns connection and TLS errors into messages that say how to fix them.

use std::error::Error;
use std::io;

use rustls::{CertificateError, InvalidMessage};

/// Describes the root cause of an error, because hyper reports most errors only as "connection
/// error".
pub(super) fn explain(error: &(dyn Error + 'static)) -> String {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return match (error.kind(), error.get_ref()) {
            (io::ErrorKind::UnexpectedEof, _) => "the server has closed the connection".into(),
            (_, Some(inner)) => explain(inner),
            (kind, None) => kind.to_string(),
        };
    }
    if let Some(error) = error.downcast_ref() {
        return explain_tls(error);
    }
    if error.downcast_ref().is_some_and(hyper::Error::is_parse) {
        return format!("the response is not valid HTTP/1: {error}");
    }
    error.source().map_or_else(|| error.to_string(), explain)
}

pub(super) fn explain_tls(error: &rustls::Error) -> String {
    let why = match error {
        rustls::Error::InvalidCertificate(fault) => explain_certificate(fault),
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the server does not speak TLS on this port".into()
        }
        other => other.to_string(),
    };
    format!("TLS: {why}")
}

fn explain_certificate(fault: &CertificateError) -> String {
    let (what, fix) = match fault {
        CertificateError::UnknownIssuer => {
            ("is from an unknown CA".into(), "add the CA to ca_file or to the system trust store")
        }
        CertificateError::NotValidForNameContext { expected, .. } => (
            format!("does not list {} in its subjectAltName", expected.to_str()),
            "set tls_server_name to one of the listed names",
        ),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            ("has expired".into(), "renew it")
        }
        CertificateError::BadSignature => (
            "has an RSA key below 2,048 bits, or is signed by a different CA with the same name as a trusted one".into(),
            "issue a new certificate",
        ),
        CertificateError::Other(other) => match other.0.downcast_ref() {
            Some(webpki::Error::CaUsedAsEndEntity) => (
                "is a CA certificate, which Roster rejects even if the CA is trusted".into(),
                "issue a new certificate with basicConstraints=CA:FALSE",
            ),
            Some(webpki::Error::UnsupportedCertVersion) => {
                ("uses X.509 version 1".into(), "issue a new certificate with a subjectAltName")
            }
            _ => (format!("is rejected: {other}"), "issue a new certificate"),
        },
        other => (format!("is rejected: {other}"), "issue a new certificate"),
    };
    format!("the server's certificate {what}; {fix}, or set tls_skip_verify")
}
