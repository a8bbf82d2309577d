//! Logging: lines of text or JSON on standard error.

pub mod eviction_log;
pub mod recent;

use std::fmt;
use std::io::IsTerminal;

use roster_api::AUDIT;
use serde::{Deserialize, Serialize};
use tracing::level_filters::LevelFilter;
use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{ParseError, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter, format};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};

/// Filters for noisy dependencies. openraft logs every vote and timeout, so only its errors are
/// kept. Two of its modules are off entirely, because they log errors whenever a node stops:
/// `heartbeat`, and `raft_inner`, whose errors Roster also gets as return values. chunked_wal would
/// warn at each start about a file that Roster keeps in the log directory, and h2 about each client that
/// it disconnects, which lets anybody flood the log.
const QUIET: &str = "openraft=error,openraft::core::heartbeat=off,openraft::raft::raft_inner=off,raft_log=warn,chunked_wal=error,h2=error,hyper=warn";

/// The values of `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    Text,
    Json,
}

/// The reason why the log cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("{0:?} is not a log filter: {1}; write a level such as info, or roster=debug")]
    Filter(String, ParseError),
    #[error(transparent)]
    Started(#[from] TryInitError),
}

/// Builds the log filter from a setting. The audit lines are kept unless the setting names them.
///
/// # Errors
/// Fails if the text is not a valid filter.
pub fn filter(filter: &str) -> Result<Targets, LogError> {
    format!("{QUIET},{AUDIT}=info,{filter}").parse().map_err(|e| LogError::Filter(filter.into(), e))
}

/// Starts logging. Call it once per process.
pub fn start(given: &str, format: LogFormat) -> Result<(), LogError> {
    let writer = std::io::stderr.and(|| recent::Recent);
    let has_colours = std::io::stderr().is_terminal();
    Ok(subscriber(filter(given)?, format, writer, has_colours).try_init()?)
}

fn subscriber(
    filter: Targets,
    format: LogFormat,
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
    has_colours: bool,
) -> Dispatch {
    let lines = tracing_subscriber::fmt()
        .with_max_level(LevelFilter::TRACE)
        .with_writer(writer)
        .with_ansi(has_colours)
        // Otherwise a failed write to standard error would be reported on standard error, which
        // panics if standard error is closed.
        .log_internal_errors(false)
        .with_target(false);
    match format {
        LogFormat::Text => lines.fmt_fields(Text).event_format(Text).finish().with(filter).into(),
        LogFormat::Json => {
            lines.json().flatten_event(true).with_span_list(false).finish().with(filter).into()
        }
    }
}

/// Lines of text. Audit lines name their target before the message, where no client's text can be:
/// control characters in messages and fields are escaped.
struct Text;

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, Self> for Text {
    fn format_event(
        &self,
        context: &FmtContext<'_, S, Self>,
        line: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        format().with_target(event.metadata().target() == AUDIT).format_event(context, line, event)
    }
}

impl FormatFields<'_> for Text {
    fn format_fields<R: RecordFields>(&self, mut line: Writer<'_>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        text.chars().try_for_each(|c| {
            if c.is_control() { write!(line, "{}", c.escape_debug()) } else { line.write_char(c) }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::sync::Arc;

    use parking_lot::Mutex;
    use serde_json::{Value, json};
    use tracing::Level;

    use super::*;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Returns the lines that `run` logs at `info` and above.
    pub(super) fn logged_by(format: LogFormat, run: impl FnOnce()) -> Vec<String> {
        let lines = Lines::default();
        let writer = lines.clone();
        let filter = filter("info").expect("a filter");
        let subscriber = subscriber(filter, format, move || writer.clone(), false);
        tracing::dispatcher::with_default(&subscriber, run);
        let text = String::from_utf8(lines.0.lock().clone()).expect("text");
        text.lines().map(Into::into).collect()
    }

    #[test]
    fn a_json_line_has_its_fields_at_the_top_and_text_from_clients_stays_within_them() {
        let forged = "\"}\n{\"level\":\"ERROR\"";
        let lines = logged_by(LogFormat::Json, || {
            let _entered = tracing::info_span!("request", request_id = forged).entered();
            tracing::warn!(term = 3_u64, why = forged, "it failed: {forged}");
        });
        let [line] = &lines[..] else { panic!("{lines:?}") };
        let line: Value = serde_json::from_str(line).expect("JSON");
        let expected = json!({
            "timestamp": line["timestamp"].as_str().expect("a time"),
            "level": "WARN",
            "message": format!("it failed: {forged}"),
            "term": 3,
            "why": forged,
            "span": { "name": "request", "request_id": forged },
        });
        assert_eq!(line, expected);
    }

    #[test]
    fn only_audit_lines_of_text_begin_with_their_target() {
        let lines = logged_by(LogFormat::Text, || {
            tracing::info!(target: AUDIT, "drained");
            tracing::info!(instance = %AUDIT, "removed");
        });
        let texts = Vec::from_iter(lines.iter().filter_map(|line| line.split(" INFO ").nth(1)));
        assert_eq!(texts, ["roster::audit: drained", "removed instance=roster::audit"]);
    }

    #[test]
    fn text_from_clients_begins_no_line_and_moves_no_cursor() {
        let forged = "a\nb\rc\u{1b}[2K";
        let lines = logged_by(LogFormat::Text, || {
            let _entered = tracing::info_span!("request", id = %forged).entered();
            tracing::warn!(why = %forged, "it failed: {forged}");
        });
        let [line] = &lines[..] else { panic!("{lines:?}") };
        assert!(!line.contains(char::is_control), "{line:?}");
        assert!(line.ends_with(r"why=a\nb\rc\u{1b}[2K"), "{line}");
    }

    #[test]
    fn audit_lines_are_dropped_only_by_a_filter_that_names_them() {
        let keeps = |given| filter(given).expect("a filter").would_enable(AUDIT, &Level::INFO);
        assert!(keeps("warn") && keeps("roster=error"));
        assert!(!keeps("info,roster::audit=off"));
    }
}
