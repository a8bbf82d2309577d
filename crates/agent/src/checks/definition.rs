//! The settings of a health check, and the result of running it once.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use roster_registry::duration::Span;
use serde::{Deserialize, Serialize};

/// The default timeout of a check.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

/// A health check, with exactly one of `http`, `tcp`, `grpc`, `command` and `ttl`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Check {
    /// The check's id, unique within the agent. By default it is derived from the service id.
    pub id: Option<String>,
    /// The name that prefixes this check's output in the instance's health detail. Defaults to the
    /// check's id.
    pub name: Option<String>,
    /// Free-form notes, which are returned to Consul clients.
    pub notes: String,
    /// A URL that must respond with an expected status. It may include `USER:PASSWORD@`.
    pub http: Option<String>,
    /// Whether to follow up to 10 redirects and evaluate the final response.
    pub follow_redirects: bool,
    /// The HTTP method. Defaults to `GET`.
    pub method: Option<String>,
    pub headers: BTreeMap<String, String>,
    pub body: String,
    /// The HTTP status codes that count as a pass. If empty, any 2xx status passes.
    pub status: Vec<u16>,
    /// A string that must appear in the first 4 MiB of the response body.
    pub contains: Option<String>,
    /// A `HOST:PORT` address that must accept a TCP connection.
    pub tcp: Option<String>,
    /// A `HOST:PORT` or `HOST:PORT/SERVICE` target that must report `SERVING` over
    /// `grpc.health.v1`.
    pub grpc: Option<String>,
    /// Whether a `tcp` or `grpc` check uses TLS.
    pub tls: bool,
    /// Whether to accept any server certificate.
    pub tls_skip_verify: bool,
    /// The name to verify the server certificate against. Defaults to the target's host name.
    pub tls_server_name: Option<String>,
    /// A file with the CA certificates to trust instead of the system's. Like `cert_file` and
    /// `key_file`, it is in PEM format and is read again for each run.
    pub ca_file: Option<PathBuf>,
    /// A client certificate, with its chain.
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// A command and its arguments. The check passes if the command exits with status 0.
    pub command: Vec<String>,
    /// Makes this a TTL check: the service reports its own status to the agent, and the check fails
    /// if no report arrives for this long.
    pub ttl: Option<Span>,
    /// The time between the starts of consecutive runs. Defaults to 5 s.
    pub interval: Option<Span>,
    /// The timeout for one complete run. Defaults to 2 s.
    pub timeout: Option<Span>,
    /// The maximum random delay added to each interval. Defaults to a tenth of the interval.
    pub jitter: Option<Span>,
    /// The number of consecutive passes that make the service healthy. Defaults to 1.
    pub healthy_after: Option<u32>,
    /// The number of consecutive failures that make a healthy service unhealthy. Defaults to 2.
    pub unhealthy_after: Option<u32>,
    /// Whether the check counts as passing until its first result.
    pub starts_healthy: bool,
    /// Whether that first status is `warning`. A restart resumes from the last result instead, so this
    /// is not stored.
    #[serde(skip)]
    pub starts_with_warning: bool,
    /// Whether the exit status 1 and the HTTP status 429 count as a warning, as in Nagios and Consul.
    /// It is not stored, because only the checks of Consul's clients are, and all of them have it.
    #[serde(skip_serializing)]
    pub warnings: bool,
    /// Deregisters the service once the check has been failing for this long. Values below one
    /// minute are treated as one minute.
    pub deregister_after: Option<Span>,
    /// Forbids connections to loopback addresses. Set for checks registered by remote clients,
    /// which could not reach those addresses themselves.
    pub avoids_loopback: bool,
}

/// The result of one run of a check. A failure has a human-readable message.
pub(super) type Outcome = Result<Pass, String>;

/// A run that keeps the service in service.
pub(super) struct Pass {
    pub message: String,
    pub is_warning: bool,
}

impl Pass {
    pub fn warning(message: String) -> Self {
        Self { message, is_warning: true }
    }

    pub fn map(self, change: impl FnOnce(String) -> String) -> Self {
        Self { message: change(self.message), ..self }
    }
}

impl From<String> for Pass {
    fn from(message: String) -> Self {
        Self { message, is_warning: false }
    }
}
