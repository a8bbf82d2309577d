//! The node's logging. Filters and formats are in `roster_logging`, which the agent also uses.

pub mod eviction_log;
pub mod recent;

pub use roster_logging::{LogError, LogFormat, filter};

/// Starts logging to standard error and to the buffer of [`recent`] lines. Call it once per process.
///
/// # Errors
/// Fails if `directives` is not a valid filter, or if logging has already been started.
pub fn start(directives: &str, format: LogFormat) -> Result<(), LogError> {
    roster_logging::start(directives, format, || recent::Recent)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_api_writes_audit_lines_to_the_target_that_the_filter_keeps() {
        assert_eq!(roster_api::AUDIT, roster_logging::AUDIT);
    }
}
