//! Logging: lines of text or JSON on standard error.

pub mod eviction_log;
mod json;
pub mod recent;
pub mod repeated_problem;

use std::io::IsTerminal;

use roster_api::AUDIT;
use serde::{Deserialize, Serialize};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::JsonFields;
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Filters for noisy dependencies. openraft logs every vote and timeout, so only its errors are
/// kept. Two of its modules are off entirely, because they log errors whenever a node stops:
/// `heartbeat`, and `raft_inner`, whose errors Roster also gets as return values. chunked_wal would
/// warn at each start about a file that Roster keeps in the log folder.
const QUIET: &str = "openraft=error,openraft::core::heartbeat=off,openraft::raft::raft_inner=off,raft_log=warn,chunked_wal=error,h2=warn,hyper=warn";

/// The values of `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    Text,
    Json,
}

/// Builds the log filter from a setting. The audit lines are kept unless the setting names them.
///
/// # Errors
/// Fails if the text is not a valid filter.
pub fn filter(filter: &str) -> Result<Targets, String> {
    format!("{QUIET},{AUDIT}=info,{filter}").parse().map_err(|e| {
        let example = "write a level such as info, or roster=debug";
        format!("{filter:?} is not a log filter: {e}; {example}")
    })
}

/// Starts logging. Call it once per process.
pub fn start(given: &str, format: LogFormat) -> Result<(), String> {
    let filter = filter(given)?;
    let lines = tracing_subscriber::fmt()
        .with_max_level(LevelFilter::TRACE)
        .with_writer(std::io::stderr.and(|| recent::Recent))
        .with_ansi(std::io::stderr().is_terminal())
        // Otherwise a failed write to standard error would be reported on standard error, which
        // panics if standard error is closed.
        .log_internal_errors(false)
        .with_target(false);
    let started = match format {
        LogFormat::Text => lines.finish().with(filter).try_init(),
        LogFormat::Json => {
            let lines = lines.fmt_fields(JsonFields::new()).event_format(json::JsonLines);
            lines.finish().with(filter).try_init()
        }
    };
    started.map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn audit_lines_are_dropped_only_by_a_filter_that_names_them() {
        let keeps = |given| filter(given).expect("a filter").would_enable(AUDIT, &Level::INFO);
        assert!(keeps("warn") && keeps("roster=error"));
        assert!(!keeps("info,roster::audit=off"));
    }
}
