//! Rate-limited logging of failed and rejected requests.

use std::time::Duration;

use roster_util::log_limiter::{LogLimiter, LogLimits};

use crate::error::ApiError;
use crate::registry::ResponseHeader;

/// The `tracing` target for the audit log. This log records requests that were rejected for a
/// missing token or grant, and operator actions that do not appear in the event history.
pub const AUDIT: &str = "roster::audit";

/// Maximum number of log lines per second about failed requests. Without a limit, a cluster that
/// has no leader would log thousands of rejected heartbeats per second.
const LINES_PER_SECOND_MAX: u64 = 10;

/// Logs failed or rejected requests, at most [`LINES_PER_SECOND_MAX`] lines per second. After lines
/// have been suppressed, the next logged line reports their number.
pub(crate) struct FailureLog(LogLimiter<()>);

impl Default for FailureLog {
    fn default() -> Self {
        let lines_max = LINES_PER_SECOND_MAX;
        let period = Duration::from_secs(1);
        Self(LogLimiter::new(LogLimits { lines_max, period, keys_max: 1 }))
    }
}

impl FailureLog {
    pub fn log(&self, error: &ApiError, request_id: &str, route: &str, header: &ResponseHeader) {
        if !error.status().is_server_error() {
            return;
        }
        let Some(suppressed_lines) = self.0.admit(()) else { return };
        let suppressed_lines = Some(suppressed_lines).filter(|count| *count > 0);
        let status = error.status().as_u16();
        let code = error.code().as_str();
        let detail = error.detail();
        let outcome = error.outcome().as_str();
        let term = header.term;
        let revision = header.applied.0;
        tracing::warn!(
            request_id,
            route,
            status,
            code,
            outcome,
            term,
            revision,
            suppressed_lines,
            "request failed: {detail}"
        );
    }

    /// Logs a request that was rejected for a missing token or grant.
    pub fn log_denial(
        &self,
        error: &ApiError,
        request_id: Option<&str>,
        (method, route): (&str, &str),
    ) {
        let Some(suppressed_lines) = self.0.admit(()) else { return };
        let suppressed_lines = Some(suppressed_lines).filter(|count| *count > 0);
        let client = error.client().map(tracing::field::display);
        let code = error.code().as_str();
        tracing::warn!(
            target: AUDIT,
            audit = true,
            request_id,
            client,
            method,
            route,
            code,
            suppressed_lines,
            "request rejected: {}",
            error.detail()
        );
    }
}
