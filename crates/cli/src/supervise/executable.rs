//! Looks up a command's executable, and produces the error message and exit code if the command
//! cannot be run.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{Access, access};

use crate::show::output::CommandError;

/// The exit codes that shells use for a command that is not found (127) or cannot be executed
/// (126).
const NOT_FOUND: u8 = 127;
pub(crate) const NOT_RUN: u8 = 126;

/// The search path if PATH is not set.
const PATH: &str = "/bin:/usr/bin";

/// Checks that the command exists and is executable, so that `lock run` and `election campaign`
/// report a typo before waiting for the lock or for leadership.
pub(crate) fn check_command(command: &[OsString]) -> Result<(), CommandError> {
    let Some(executable) = command.first() else { return Ok(()) };
    find(executable).map_err(|e| CommandError::CannotRun {
        code: run_error_code(&e),
        message: run_error_message(executable, &e),
    })
}

/// Searches for an executable in the directories of `PATH`, in the same way as `execvp`.
fn find(executable: &OsStr) -> io::Result<()> {
    if executable.as_bytes().contains(&b'/') {
        return check(Path::new(executable));
    }
    let path = env::var_os("PATH").unwrap_or_else(|| PATH.into());
    let mut problem = io::Error::from(io::ErrorKind::NotFound);
    for dir in env::split_paths(&path) {
        match check(&dir.join(executable)) {
            Ok(()) => return Ok(()),
            Err(e) if is_missing(&e) => {}
            Err(e) => problem = e,
        }
    }
    Err(problem)
}

fn check(executable: &Path) -> io::Result<()> {
    if executable.metadata()?.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    Ok(access(executable, Access::EXEC_OK)?)
}

fn is_missing(e: &io::Error) -> bool {
    matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Returns the exit code for a command that could not be run.
pub(crate) fn run_error_code(e: &io::Error) -> u8 {
    if is_missing(e) { NOT_FOUND } else { NOT_RUN }
}

/// Returns an error message for a command that could not be run.
pub(crate) fn run_error_message(executable: &OsStr, e: &io::Error) -> String {
    let name = executable.display();
    match (is_missing(e), executable.as_bytes().contains(&b'/')) {
        (true, true) => format!("{name}: no such file"),
        (true, false) => format!("{name}: command not found"),
        (false, _) => format!("cannot run {name}: {e}"),
    }
}
