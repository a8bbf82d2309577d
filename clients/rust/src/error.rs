//! Error types, grouped by how the caller can handle them.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use http::StatusCode;
use hyper_util::client::legacy;
use roster_types::names::{Incarnation, Revision};
pub(super) use roster_wire::error::Outcome;
use roster_wire::error::{CheckName, Code, ProblemDocument};
use roster_wire::scalar::Moment;
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError};

use crate::admin_socket::WrongPeer;

/// An error of the HTTP client.
type Cause = dyn std::error::Error + 'static;

/// The failure of a call or a watch.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The request is malformed and was never sent.
    #[error("{0}")]
    Invalid(String),
    /// A background task, such as stopping the work on a shard, has failed or is taking too long.
    #[error("{0}")]
    Background(String),
    /// A node rejected the call.
    #[error("{0}")]
    Rejected(Box<Problem>),
    /// No response: the connection failed or broke, or the node took too long.
    #[error("{endpoint}: {detail}")]
    NoResponse {
        /// The node's address, or the addresses of several nodes that failed with this error.
        endpoint: String,
        /// The cause of the last failure.
        detail: String,
        /// True if the node refused the connection or closed it without a response.
        is_closed: bool,
        /// Whether the call may have taken effect; [`Outcome::Nothing`] if it never connected.
        outcome: Outcome,
    },
    /// The TLS handshake failed: the node's certificate is not trusted, or the node does not use
    /// TLS.
    #[error("{endpoint}: {detail}")]
    Untrusted {
        /// The node's address, or the addresses of several nodes that failed with this error.
        endpoint: String,
        /// A description of the problem and how to fix it.
        detail: String,
        /// True if no CA file is set and the certificate was not issued by one of the system's CAs.
        needs_ca_file: bool,
    },
    /// The response is not what a Roster node would send. Another application is probably listening
    /// on this address.
    #[error("{endpoint} does not respond like a Roster node: {detail}")]
    NotRoster {
        /// The address that the request was sent to.
        endpoint: String,
        /// What is wrong with the response.
        detail: String,
        /// Whether the call may have taken effect.
        outcome: Outcome,
    },
    /// No heartbeat was acknowledged for most of the session's TTL. The session may have expired,
    /// along with its locks, candidacies and instances.
    #[error(
        "no heartbeat of session {session} was acknowledged in time, so the session and its locks \
         may have expired; retry when the cluster is reachable"
    )]
    Unacknowledged {
        /// The session's id without its secret: the first part of `<number>.<secret>`.
        session: String,
    },
    /// All nodes have compacted (discarded) changes that follow the requested revision.
    #[error(
        "the requested changes have been compacted ({detail}); list again and watch \
         from revision {restart_from}"
    )]
    Compacted {
        /// The minimum revision to restart from: list the objects again at this revision or a later
        /// one, then watch from the revision of that list.
        restart_from: Revision,
        /// The explanation from the node.
        detail: String,
    },
    /// The changes of one revision do not fit in the watch's buffer. A watch must buffer a whole
    /// revision before it delivers any of the changes.
    #[error(
        "the changes of revision {revision} exceed the {bytes_max} bytes that a watch can \
         buffer; watch fewer apps or kinds, or list again and watch from a later revision"
    )]
    TooLarge {
        /// The revision that was not delivered. All earlier ones were.
        revision: Revision,
        /// The size of the watch's buffer, in bytes as received from the node.
        bytes_max: usize,
    },
}

impl Error {
    /// Returns whether the call may have taken effect.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Invalid(_)
            | Self::Untrusted { .. }
            | Self::Compacted { .. }
            | Self::TooLarge { .. } => Outcome::Nothing,
            Self::Rejected(problem) => problem.outcome,
            Self::NoResponse { outcome, .. } | Self::NotRoster { outcome, .. } => *outcome,
            Self::Unacknowledged { .. } | Self::Background(_) => Outcome::Unknown,
        }
    }

    /// Returns the API error code, if the error has one.
    pub fn code(&self) -> Option<&Code> {
        match self {
            Self::Rejected(problem) => Some(&problem.code),
            Self::Compacted { .. } => Some(&Code::Compacted),
            _ => None,
        }
    }

    /// Returns whether the error has this code.
    pub fn is(&self, code: Code) -> bool {
        self.code() == Some(&code)
    }

    /// Returns whether the call may succeed on another node or later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Invalid(_)
            | Self::Background(_)
            | Self::Compacted { .. }
            | Self::TooLarge { .. } => false,
            Self::Rejected(problem) => problem.retryable,
            Self::NoResponse { .. }
            | Self::Untrusted { .. }
            | Self::NotRoster { .. }
            | Self::Unacknowledged { .. } => true,
        }
    }

    /// Returns whether the token is invalid or is missing a grant. A later attempt may succeed if
    /// the token file is updated or an administrator adds the grant.
    pub fn is_access_denied(&self) -> bool {
        matches!(self, Self::Rejected(problem) if [401, 403].contains(&problem.status))
    }

    /// Returns the delay that the node asked for with `Retry-After`.
    pub(super) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Rejected(problem) => problem.retry_after,
            _ => None,
        }
    }

    /// Sets the outcome. Callers use [`Outcome::Unknown`] if an earlier attempt may have taken
    /// effect, and [`Outcome::Nothing`] for calls that only read.
    pub(super) fn with_outcome(mut self, is: Outcome) -> Self {
        match &mut self {
            Self::Rejected(problem) => problem.outcome = is,
            Self::NoResponse { outcome, .. } | Self::NotRoster { outcome, .. } => *outcome = is,
            _ => {}
        }
        self
    }

    /// Creates the error for a watch that a node closed because the token lost access.
    pub(super) fn forbidden(detail: &str) -> Self {
        let problem = Problem::of_status(StatusCode::FORBIDDEN, detail.into());
        Self::Rejected(Box::new(Problem { code: Code::Forbidden, ..problem }))
    }

    pub(super) fn no_response(endpoint: &dyn std::fmt::Display, e: &Cause) -> Self {
        let cause = innermost(e).downcast_ref().and_then(io::Error::get_ref);
        if let Some(wrong) = cause.and_then(|cause| cause.downcast_ref::<WrongPeer>()) {
            return Self::Invalid(format!("{endpoint}: {wrong}"));
        }
        let is_unsent = e.downcast_ref().is_some_and(legacy::Error::is_connect);
        let outcome = if is_unsent { Outcome::Nothing } else { Outcome::Unknown };
        let is_closed = has_no_connection(e);
        let detail = if is_closed { NO_CONNECTION.into() } else { root_cause(e) };
        Self::NoResponse { endpoint: endpoint.to_string(), detail, is_closed, outcome }
    }
}

/// The error message for a node that refuses connections or closes them without a response. A node
/// that is going down can do either, depending on timing, so both cases share one message.
pub(super) const NO_CONNECTION: &str = "connection refused or closed";

/// Describes a connection error that occurred while reading a response body.
pub(super) fn broken_connection(e: &Cause) -> String {
    if has_no_connection(e) {
        "the connection broke".into()
    } else {
        format!("the connection broke: {}", root_cause(e))
    }
}

fn has_no_connection(e: &Cause) -> bool {
    let cause = innermost(e);
    match cause.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(kind) => [
            ErrorKind::ConnectionRefused,
            ErrorKind::ConnectionReset,
            ErrorKind::ConnectionAborted,
            ErrorKind::BrokenPipe,
            // A node that dies closes its TLS connections without sending `close_notify`.
            ErrorKind::UnexpectedEof,
        ]
        .contains(&kind),
        // hyper has no type for this error, so it is recognized by its message.
        None => cause.to_string() == "connection closed before message completed",
    }
}

/// Explains a failed TLS handshake and says what to change; `None` for other errors.
pub(super) fn tls_problem(
    endpoint: &dyn std::fmt::Display,
    e: &Cause,
    ca_file: Option<&Path>,
) -> Option<Error> {
    let mut cause = innermost(e);
    // `source()` of an I/O error skips the error that it wraps, which is the one from rustls.
    while let Some(inner) = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        cause = inner;
    }
    let mut needs_ca_file = false;
    let detail = match cause.downcast_ref::<rustls::Error>()? {
        // rustls reports a bad signature if the client trusts another CA with the same name.
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => match ca_file {
            Some(file) => {
                let file = file.display();
                format!(
                    "the node's certificate was not issued by any CA in {file}; use the ca.crt of \
                     its cluster"
                )
            }
            None => {
                needs_ca_file = true;
                "the node's certificate was not issued by a CA that this system trusts; set the CA \
                 file to the ca.crt of the cluster"
                    .into()
            }
        },
        rustls::Error::InvalidMessage(_) => {
            "the node does not use TLS; check the address and the port, or use http:// if no token \
             is needed"
                .into()
        }
        rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { time, not_after }) => {
            format!(
                "the node's certificate expired at {}, and this host's clock says {}; renew the \
                 certificate, or correct the clock",
                moment(*not_after),
                moment(*time)
            )
        }
        rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext {
            time,
            not_before,
        }) => format!(
            "the node's certificate is valid from {}, but this host's clock says {}; synchronize \
             the clock with NTP",
            moment(*not_before),
            moment(*time)
        ),
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "the port requires a client certificate, as a node's peer port does; use its API port"
                .into()
        }
        rustls::Error::InvalidCertificate(why) => {
            format!("the node's certificate is not valid: {why}")
        }
        other => format!("the TLS handshake failed: {other}"),
    };
    Some(Error::Untrusted { endpoint: endpoint.to_string(), detail, needs_ca_file })
}

fn moment(time: UnixTime) -> Moment {
    Moment(time.as_secs().saturating_mul(1_000))
}

/// Returns the innermost cause; the outer ones only say that a request failed.
fn innermost(mut cause: &Cause) -> &Cause {
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause
}

/// Returns the message of the innermost cause, without the OS error number.
fn root_cause(e: &Cause) -> String {
    let text = innermost(e).to_string();
    match text.split_once(" (os error ") {
        Some((message, _)) => message.to_owned(),
        None => text,
    }
}

/// A rejection by a node, read from its problem document (RFC 9457).
#[derive(Clone, Debug, thiserror::Error)]
#[error("{code}: {detail}{}", unknown_note(*outcome))]
pub struct Problem {
    /// The HTTP status.
    pub status: u16,
    /// The stable error code, such as `unknown-instance`; `http-<status>` if the response had none.
    pub code: Code,
    /// A human-readable explanation.
    pub detail: String,
    /// Whether this call, or an earlier attempt of it, may have taken effect.
    pub outcome: Outcome,
    /// True if the call may succeed on another node or later.
    pub retryable: bool,
    /// The node's revision when it rejected the call.
    pub revision: Option<Revision>,
    /// The incarnation of the instance's newer registration. Set only for the code
    /// `stale-incarnation`, which means that the instance has been registered again.
    pub incarnation: Option<Incarnation>,
    /// For the code `compacted`: the minimum revision at which to list the objects again.
    pub restart_from: Option<Revision>,
    /// For `/readyz`: the checks that have failed.
    pub failed_checks: Vec<CheckName>,
    /// The `Retry-After` header.
    pub retry_after: Option<Duration>,
}

fn unknown_note(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Nothing => "",
        Outcome::Unknown => " (it may have taken effect)",
    }
}

/// Maximum number of characters to quote from a response body that is not a problem document.
const EXCERPT_CHARS_MAX: usize = 200;

impl Problem {
    pub(super) fn parse(status: StatusCode, retry_after: Option<Duration>, body: &[u8]) -> Self {
        let Ok(document) = serde_json::from_slice::<ProblemDocument>(body) else {
            let excerpt = String::from_utf8_lossy(body).chars().take(EXCERPT_CHARS_MAX).collect();
            return Self { retry_after, ..Self::of_status(status, excerpt) };
        };
        Self {
            status: status.as_u16(),
            code: document.code,
            detail: document.detail,
            outcome: document.outcome,
            retryable: document.retryable,
            revision: Some(document.revision),
            incarnation: document.incarnation,
            restart_from: document.restart_from,
            failed_checks: document.failed_checks,
            retry_after,
        }
    }

    /// Builds a [`Problem`] from the HTTP status alone. Used for error responses that have no
    /// problem document, such as those from a proxy.
    fn of_status(status: StatusCode, detail: String) -> Self {
        Self {
            status: status.as_u16(),
            code: Code::Other(format!("http-{}", status.as_u16()).into()),
            detail,
            outcome: if status.is_client_error() { Outcome::Nothing } else { Outcome::Unknown },
            retryable: [429, 502, 503, 504].contains(&status.as_u16()),
            revision: None,
            incarnation: None,
            restart_from: None,
            failed_checks: Vec::new(),
            retry_after: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_missing_in_a_problem_document_follow_from_the_http_status() {
        let read = |status: u16, body: &str| {
            let status = StatusCode::from_u16(status).expect("a status");
            let p = Problem::parse(status, None, body.as_bytes());
            (p.code, p.outcome, p.retryable)
        };
        let document = r#"{"code":"timeout","outcome":"none","retryable":true,"new":[1]}"#;
        assert_eq!(read(504, document), (Code::Timeout, Outcome::Nothing, true));
        assert_eq!(read(502, "<html>"), (Code::Other("http-502".into()), Outcome::Unknown, true));
        assert_eq!(read(404, ""), (Code::Other("http-404".into()), Outcome::Nothing, false));
        assert_eq!(read(500, "[]"), (Code::Other("http-500".into()), Outcome::Unknown, false));
    }
}
