//! Output helpers, error types and exit codes for the CLI commands.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use clap::ValueEnum;
use futures::future::LocalBoxFuture;
use roster_client::{ApiResponse, Code, Error};
use roster_logging::LogFormat;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;

use crate::files::FileError;
use crate::show::escape::{escaped, escaped_json};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable table
    Table,
    /// Table with all columns
    Wide,
    /// JSON as the node sent it, one object per line
    Json,
    /// Names only, one per line, in the form that other commands accept
    Name,
}

impl Output {
    pub fn is_table(self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }
}

/// The reasons why a command exits early.
#[derive(Debug)]
pub enum CommandError {
    /// Standard output was closed by its reader, as with `| head`. This is not a failure.
    OutputClosed,
    Client(Error),
    /// A client error that was already printed, and now only determines the exit code.
    AlreadyPrinted(Error),
    /// A general failure. The message is printed, and the exit code is 1.
    Failed(String),
    /// A timeout. The message is printed, and the exit code is 5.
    TimedOut(String),
    /// An invalid setting or argument. The message may span several lines.
    Usage(String),
    /// The cluster rejected some of the requested changes, or the user declined a confirmation. The
    /// message is printed, and the exit code is 4.
    PartlyRejected(&'static str),
    Output(io::Error),
    Signals(io::Error),
    /// A child process cannot be started. The exit code is 126 or 127, as in a shell.
    CannotRun {
        code: u8,
        message: String,
    },
    /// Reading the exit status of a child process failed.
    Waiting(io::Error),
    /// An exit code to return without printing anything more, such as that of a child process.
    Code(u8),
}

/// The boxed future of a command or part of a command. Shared helpers use this type instead of
/// generics, so that they are compiled only once.
pub(crate) type CommandFuture<'a> = LocalBoxFuture<'a, Result<(), CommandError>>;

impl CommandError {
    pub fn failed(why: impl ToString) -> Self {
        Self::Failed(why.to_string())
    }

    pub fn usage(why: impl ToString) -> Self {
        Self::Usage(why.to_string())
    }
}

impl From<FileError> for CommandError {
    fn from(error: FileError) -> Self {
        Self::failed(error)
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        Self::Client(error)
    }
}

impl From<String> for CommandError {
    fn from(why: String) -> Self {
        Self::Failed(why)
    }
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::OutputClosed,
            _ => Self::Output(error),
        }
    }
}

/// Prints the error, if any, and returns the exit code.
pub fn exit(result: Result<(), CommandError>) -> ExitCode {
    match result {
        Ok(()) | Err(CommandError::OutputClosed) => ExitCode::SUCCESS,
        Err(CommandError::Client(error)) => {
            let code = fail(code_of(&error), &escaped(&error.to_string()));
            advice(&error).into_iter().for_each(note);
            code
        }
        Err(CommandError::AlreadyPrinted(error)) => {
            advice(&error).into_iter().for_each(note);
            ExitCode::from(code_of(&error))
        }
        Err(CommandError::Failed(why)) => fail(FAILED, &escaped(&why)),
        Err(CommandError::TimedOut(why)) => fail(UNAVAILABLE, &escaped(&why)),
        Err(CommandError::CannotRun { code, message }) => fail(code, &escaped(&message)),
        Err(CommandError::Code(code)) => ExitCode::from(code),
        // The message may span several lines, for example to quote a settings file, so keep its
        // line breaks.
        Err(CommandError::Usage(why)) => fail(USAGE, &escaped_by_line(&why)),
        Err(CommandError::PartlyRejected(what)) => fail(CONFLICT, &what),
        Err(CommandError::Output(e)) => fail(FAILED, &format!("cannot write the output: {e}")),
        Err(CommandError::Waiting(e)) => {
            fail(FAILED, &format!("cannot read the exit status of the command: {e}"))
        }
        Err(CommandError::Signals(e)) => fail(FAILED, &format!("cannot listen for signals: {e}")),
    }
}

/// Returns advice on what the user can do about an error, if there is any.
fn advice(error: &Error) -> Option<&'static str> {
    match error {
        Error::Rejected(problem) if problem.status == 401 => Some(
            "set ROSTER_TOKEN_FILE to a file that contains a token, or run `roster login`. An \
             administrator can create tokens with `roster token create`; on a node's machine, that \
             command needs no token if ROSTER_DATA_DIR is set to the node's data directory",
        ),
        Error::Rejected(problem) if problem.code == Code::TokenExists => Some(
            "use `roster token rotate` to change a token's secret, or `roster token update` to \
             change its grants",
        ),
        Error::NoResponse { endpoint, .. } if endpoint.contains("127.0.0.1:7401") => Some(
            "run `roster dev` to start a cluster at these addresses. For another cluster, pass \
             --endpoint or run `roster login`; on a node's machine, root can set \
             ROSTER_DATA_DIR=/var/lib/roster instead",
        ),
        Error::Untrusted { needs_ca_file: true, .. } => {
            Some("specify the CA file with --ca-file or ROSTER_CA_FILE")
        }
        _ => None,
    }
}

/// Escapes control characters but keeps line breaks.
pub(crate) fn escaped_by_line(text: &str) -> String {
    let lines: Vec<_> = text.lines().map(escaped).collect();
    lines.join("\n")
}

/// Starts logging to standard error, with the value of `--log` as the filter.
pub(crate) fn start_logging(filter: &str, format: LogFormat) -> Result<(), CommandError> {
    roster_logging::start(filter, format, io::sink)
        .map_err(|error| CommandError::Usage(format!("--log: {error}")))
}

/// Prints an error and returns the exit code.
pub fn fail(code: u8, problem: &dyn std::fmt::Display) -> ExitCode {
    if roster_logging::is_json() {
        tracing::error!(target: roster_logging::COMMAND, "{problem}");
    } else {
        // If stderr is closed, the exit code still reports the failure.
        roster_logging::write_line(&format!("roster: {problem}"));
    }
    ExitCode::from(code)
}

/// Exit code for failures that have no more specific code.
pub const FAILED: u8 = 1;

/// Exit code for invalid arguments and settings.
pub const USAGE: u8 = 2;

/// Exit code: an object does not exist.
const NOT_FOUND: u8 = 3;

/// Exit code: the change conflicts with the cluster's state, or a held lock may have been lost.
pub(crate) const CONFLICT: u8 = 4;

/// Exit code used when the cluster has no leader or is overloaded, or a request times out. Retrying
/// later may help.
const UNAVAILABLE: u8 = 5;

/// Exit code: a drain or maintenance would leave an app with too few healthy instances, and was not
/// applied.
pub(crate) const BELOW_MIN_AVAILABLE: u8 = 6;

/// Returns whether `error` means that the cluster is temporarily unavailable, for example because
/// it has no leader.
pub(crate) fn is_unavailable(error: &Error) -> bool {
    error.is_retryable() && code_of(error) == UNAVAILABLE
}

fn code_of(error: &Error) -> u8 {
    match error {
        Error::Invalid(_) => USAGE,
        Error::NoResponse { .. } | Error::Unacknowledged { .. } => UNAVAILABLE,
        Error::Background(_)
        | Error::Untrusted { .. }
        | Error::NotRoster { .. }
        | Error::Compacted { .. }
        | Error::TooLarge { .. } => FAILED,
        _ if error.is(Code::BelowMinAvailable) || error.is(Code::TooFewInstances) => {
            BELOW_MIN_AVAILABLE
        }
        Error::Rejected(problem) => match problem.status {
            400 => USAGE,
            404 => NOT_FOUND,
            409 | 412 => CONFLICT,
            503 | 504 => UNAVAILABLE,
            _ => FAILED,
        },
    }
}

/// Prints a line to standard output and flushes it. On a terminal, the control characters U+0080 to
/// U+009F are escaped first. They can occur in JSON from the server, because JSON does not require
/// them to be escaped.
pub fn print(line: &str) -> Result<(), CommandError> {
    let is_c1 = |c: char| c.is_control() && !c.is_ascii();
    if line.contains(is_c1) && io::stdout().is_terminal() {
        let safe = |c: char| if is_c1(c) { c.escape_debug().to_string() } else { c.to_string() };
        return Ok(write_line(&line.chars().map(safe).collect::<String>())?);
    }
    Ok(write_line(line)?)
}

/// Prints a line to standard output and flushes it. Unlike `println!`, returns an error instead of
/// panicking if the output is closed.
pub fn write_line(line: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    writeln!(out, "{line}")?;
    out.flush()
}

/// Prints a response in the selected output format. `-o json` prints the response unchanged, and
/// `-o name` prints the `name` argument. The table formats print the result of the `text` closure.
pub(crate) fn print_response(
    output: Output,
    response: &ApiResponse,
    name: &str,
    text: impl FnOnce() -> Result<String, Error>,
) -> Result<(), CommandError> {
    match output {
        Output::Json => print_json(&String::from_utf8_lossy(&response.body)),
        Output::Name => print_name(name),
        Output::Table | Output::Wide => print(&text()?),
    }
}

/// Prints JSON. On a terminal, control characters are replaced with JSON escape sequences, so the
/// output still parses to the same value.
pub(crate) fn print_json(json: &str) -> Result<(), CommandError> {
    if io::stdout().is_terminal() { print(&escaped_json(json)) } else { print(json) }
}

/// Serializes a message as one line of JSON, with its fields in alphabetical order.
pub(crate) fn json_line(message: &impl Serialize) -> Result<String, Error> {
    let value = serde_json::to_value(message).map(|value| value.to_string());
    value.map_err(|e| Error::Invalid(format!("cannot print the response: {e}")))
}

/// Prints an object's name in the form that other commands accept. On a terminal, control
/// characters are escaped.
pub(crate) fn print_name(name: &str) -> Result<(), CommandError> {
    if io::stdout().is_terminal() { print(&escaped(name)) } else { print(name) }
}

/// Joins an app name and an instance id into `app/id`, the format of shard names. In the app name,
/// `%` is escaped as `%25` and `/` as `%2F`.
pub(crate) fn qualified(app: &str, id: &str) -> String {
    let app = if app.contains(['%', '/']) {
        Cow::Owned(app.replace('%', "%25").replace('/', "%2F"))
    } else {
        Cow::Borrowed(app)
    };
    format!("{app}/{id}")
}

/// Asks the user to confirm an action, unless the `yes` flag is set. `what` describes the action,
/// such as "delete app pay". Fails if the user declines, or if standard input is not a terminal.
pub(crate) fn confirm(yes: bool, what: &str) -> Result<(), CommandError> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        let problem = format!("{what}: standard input is not a terminal; confirm with --yes");
        return Err(Error::Invalid(problem).into());
    }
    eprint!("{what}? [y/N] ");
    let mut response = String::new();
    io::stdin().read_line(&mut response)?;
    match response.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CommandError::PartlyRejected("cancelled; nothing was changed")),
    }
}

/// Rewrites a query parameter in the API's error message, such as `?force=true`, to the flag that
/// the user has to type.
pub(crate) fn with_flag(mut error: Error, parameter: &str) -> Error {
    if let Error::Rejected(problem) = &mut error {
        let flag = format!("--{parameter}");
        problem.detail = problem.detail.replace(&format!("?{parameter}=true"), &flag);
    }
    error
}

/// Formats a number of objects, such as `1 instance` or `3 instances`.
pub(crate) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a number of objects with the first few of their names, such as `2 instances (pay/a,
/// pay/b)`. Returns `None` if there are none.
pub(crate) fn counted_names(count: usize, noun: &str, names: &[String]) -> Option<String> {
    const NAMES_MAX: usize = 10;
    let shown = &names[..names.len().min(NAMES_MAX)];
    let more = if count > shown.len() { ", …" } else { "" };
    (count > 0).then(|| format!("{} ({}{more})", counted(count, noun), escaped(&shown.join(", "))))
}

/// Prints a message for the user to standard error. A closed stderr is ignored.
pub fn note(text: &str) {
    if roster_logging::is_json() {
        tracing::warn!(target: roster_logging::COMMAND, "{text}");
    } else {
        roster_logging::write_line(&format!("roster: {}", escaped(text)));
    }
}

/// Returns true if the reader of standard output has closed it. Commands with infrequent output
/// poll this function, since they would otherwise notice only at their next write.
pub(crate) fn output_closed() -> bool {
    let out = io::stdout();
    let mut fds = [PollFd::new(&out, PollFlags::empty())];
    let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
    match poll(&mut fds, Some(&no_wait)) {
        Ok(_) => fds[0].revents().contains(PollFlags::ERR),
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use roster_client::{Outcome, Problem};

    use super::*;

    #[test]
    fn each_kind_of_failure_has_its_exit_code() {
        let rejected = |status| {
            let problem = Problem {
                status,
                code: Code::Other("new".into()),
                detail: String::new(),
                outcome: Outcome::Nothing,
                retryable: false,
                revision: None,
                incarnation: None,
                restart_from: None,
                failed_checks: Vec::new(),
                retry_after: None,
            };
            code_of(&Error::Rejected(Box::new(problem)))
        };
        let codes = [400, 403, 404, 409, 412, 429, 500, 503, 504].map(rejected);
        assert_eq!(codes, [2, 1, 3, 4, 4, 1, 1, 5, 5]);
        let endpoint = String::new();
        let detail = String::new();
        assert_eq!(
            code_of(&Error::NoResponse {
                endpoint,
                detail,
                is_closed: true,
                outcome: Outcome::Nothing
            }),
            5
        );
        assert_eq!(code_of(&Error::Unacknowledged { session: "4".into() }), 5);
        assert_eq!(code_of(&Error::Background("a task failed".into())), 1);
    }
}
