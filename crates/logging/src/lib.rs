//! Logging for nodes and agents: lines of text or JSON on standard error. Logging never
//! blocks: a thread writes the lines from a bounded queue.

mod queue;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal, Write};
use std::panic::{self, PanicHookInfo};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{OnceLock, mpsc};
use std::{fmt, thread};

use serde::{Deserialize, Serialize};
use tracing::level_filters::LevelFilter;
use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter, format};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};

use crate::queue::Queue;

/// The target of the node's audit log lines.
pub const AUDIT: &str = "roster::audit";

/// The target of a command's own messages, such as the error that it exits with. A filter cannot
/// disable this target.
pub const COMMAND: &str = "roster::command";

static IS_JSON: AtomicBool = AtomicBool::new(false);

/// The lines that wait for standard error. Set once logging has started.
static QUEUE: OnceLock<Queue> = OnceLock::new();

/// Filters for noisy dependencies.
///
/// - openraft logs every vote and timeout, so only its errors are shown. Its `heartbeat` and
///   `raft_inner` modules are disabled, because they log errors whenever a node stops. Roster also
///   receives the errors of `raft_inner` as return values.
/// - chunked_wal would warn at each start about a file that Roster stores in the log directory.
/// - h2 would warn about each client that it disconnects, which would let anyone flood the log.
const QUIET: &str = "openraft=error,openraft::core::heartbeat=off,openraft::raft::raft_inner=off,raft_log=warn,chunked_wal=error,h2=error,hyper=warn";

/// The values of `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    // An empty ROSTER_LOG_FORMAT selects the default.
    #[value(alias = "")]
    Text,
    Json,
}

/// An error that prevents logging from starting.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error(
        "{0:?} is not a log filter; expected a level (off, error, warn, info, debug or trace) or \
         TARGET=LEVEL, such as roster=debug"
    )]
    Filter(String),
    #[error(transparent)]
    Started(#[from] TryInitError),
    #[error("cannot start the thread that writes the log: {0}")]
    Thread(io::Error),
}

/// Parses a log filter: a comma-separated list of directives. Spaces and empty directives are
/// ignored.
///
/// The default level is `info`, so a mistyped target does not silence the log. Audit lines stay
/// enabled unless the filter explicitly names their target.
///
/// # Errors
/// Fails if a directive is neither a level nor `target=level`.
pub fn filter(filter: &str) -> Result<Targets, LogError> {
    let all = format!("info,{QUIET},{AUDIT}=info,{filter},{COMMAND}=info");
    let mut targets = Targets::new();
    // The parser of `Targets` reads a mistyped level as a target, and an empty level as `error`.
    for directive in all.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
        let parse_level = |level: &str| {
            let parsed = level.trim().parse::<LevelFilter>().ok().filter(|_| !level.is_empty());
            parsed.ok_or_else(|| LogError::Filter(directive.into()))
        };
        targets = match directive.split_once('=') {
            Some((target, level)) => targets.with_target(target.trim(), parse_level(level)?),
            None => targets.with_default(parse_level(directive)?),
        };
    }
    Ok(targets)
}

/// Starts logging to standard error. Each line is also written to `copy`; pass [`io::sink`] to
/// discard it. Call this once per process, and [`flush`] before the process exits.
///
/// # Errors
/// Fails if `directives` is not a valid filter, or if logging has already been started.
pub fn start(
    directives: &str,
    format: LogFormat,
    copy: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
) -> Result<(), LogError> {
    let has_colours = io::stderr().is_terminal();
    let filter = filter(directives)?;
    let writer = thread::Builder::new().name("log".into());
    writer
        .spawn(|| QUEUE.wait().write_forever(io::stderr(), report_dropped))
        .map_err(LogError::Thread)?;
    let queue = QUEUE.get_or_init(Queue::default);
    subscriber(filter, format, (move || queue).and(copy), has_colours).try_init()?;
    IS_JSON.store(format == LogFormat::Json, Ordering::Relaxed);
    panic::set_hook(Box::new(report_panic));
    Ok(())
}

fn report_dropped(lines: u64) {
    tracing::warn!(
        target: COMMAND,
        lines,
        "dropped log lines, because standard error did not accept them; check the process or disk \
         that receives the log"
    );
}

/// Reports a panic like the default hook, which would block on a full pipe.
fn report_panic(panic: &PanicHookInfo<'_>) {
    write_line(&format!("thread '{}' {panic}", thread::current().name().unwrap_or("<unnamed>")));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        write_line(&format!("stack backtrace:\n{backtrace}"));
    }
    // The process may be about to end.
    flush();
}

/// Writes a line of plain text to standard error, and ignores errors. Once logging has started, the
/// line goes through the log's queue, so this does not block.
pub fn write_line(text: &str) {
    let line = format!("{text}\n");
    match QUEUE.get() {
        Some(queue) => queue.push(line.as_bytes()),
        None => drop(io::stderr().write_all(line.as_bytes())),
    }
}

/// Waits up to a second until all queued lines are written to standard error.
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush();
    }
}

/// Returns the number of lines that this process has dropped, because standard error did not accept
/// them.
pub fn dropped_lines() -> u64 {
    QUEUE.get().map_or(0, Queue::dropped)
}

/// Returns true if this process logs JSON. If so, it must not write plain text to standard error.
pub fn is_json() -> bool {
    IS_JSON.load(Ordering::Relaxed)
}

/// Returns the lines that `run` logs on this thread at level `info` and above. For use in tests.
pub fn capture(format: LogFormat, run: impl FnOnce()) -> Vec<String> {
    let (sender, receiver) = mpsc::channel();
    let filter = Targets::new().with_default(LevelFilter::INFO);
    let subscriber = subscriber(filter, format, move || ChannelWriter(sender.clone()), false);
    tracing::dispatcher::with_default(&subscriber, run);
    let bytes = Vec::from_iter(receiver.try_iter().flatten());
    String::from_utf8_lossy(&bytes).lines().map(Into::into).collect()
}

struct ChannelWriter(mpsc::Sender<Vec<u8>>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.send(bytes.into()).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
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
        // These errors would be written directly to standard error, which may block or panic.
        .log_internal_errors(false)
        .with_target(false);
    match format {
        LogFormat::Text => lines.fmt_fields(Text).event_format(Text).finish().with(filter).into(),
        LogFormat::Json => {
            lines.json().flatten_event(true).with_span_list(false).finish().with(filter).into()
        }
    }
}

/// The plain-text log format. In audit lines, the message is prefixed with the log target
/// `roster::audit`. A client cannot forge an audit line, because control characters in messages and
/// fields are escaped.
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
    use serde_json::{Value, json};
    use tracing::Level;

    use super::*;

    #[test]
    fn a_json_line_has_its_fields_at_the_top_and_text_from_clients_stays_within_them() {
        let forged = "\"}\n{\"level\":\"ERROR\"";
        let lines = capture(LogFormat::Json, || {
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
        let lines = capture(LogFormat::Text, || {
            tracing::info!(target: AUDIT, "drained");
            tracing::info!(instance = %AUDIT, "removed");
        });
        let texts = Vec::from_iter(lines.iter().filter_map(|line| line.split(" INFO ").nth(1)));
        assert_eq!(texts, ["roster::audit: drained", "removed instance=roster::audit"]);
    }

    #[test]
    fn text_from_clients_begins_no_line_and_moves_no_cursor() {
        let forged = "a\nb\rc\u{1b}[2K";
        let lines = capture(LogFormat::Text, || {
            let _entered = tracing::info_span!("request", id = %forged).entered();
            tracing::warn!(why = %forged, "it failed: {forged}");
        });
        let [line] = &lines[..] else { panic!("{lines:?}") };
        assert!(!line.contains(char::is_control), "{line:?}");
        assert!(line.ends_with(r"why=a\nb\rc\u{1b}[2K"), "{line}");
    }

    #[test]
    fn a_directive_must_be_a_level_or_a_target_with_a_level() {
        for directives in ["degub", "roster", "info,roster_agent::dns", "roster=loud", "roster="] {
            assert!(matches!(filter(directives), Err(LogError::Filter(..))), "{directives}");
        }
    }

    #[test]
    fn the_default_level_is_info_unless_a_directive_sets_it() {
        for (directives, level) in [
            ("", LevelFilter::INFO),
            ("roster_agent::dns=debug", LevelFilter::INFO),
            ("debug,", LevelFilter::DEBUG),
            ("WARN", LevelFilter::WARN),
        ] {
            let targets = filter(directives).expect("a filter");
            assert_eq!(targets.default_level(), Some(level), "{directives}");
        }
    }

    #[test]
    fn spaces_are_ignored() {
        let targets = filter("warn, roster = debug").expect("a filter");
        assert!(targets.would_enable("roster", &Level::DEBUG));
    }

    #[test]
    fn audit_lines_are_dropped_only_by_a_filter_that_names_them() {
        let keeps =
            |directives| filter(directives).expect("a filter").would_enable(AUDIT, &Level::INFO);
        assert!(keeps("warn") && keeps("roster=error"));
        assert!(!keeps("info,roster::audit=off"));
    }
}
