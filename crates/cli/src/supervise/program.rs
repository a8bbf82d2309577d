//! Finds the program that a command line names, and explains why a program cannot run.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{Access, access};

use crate::show::output::{CommandError, note};

/// The exit codes that shells use for a command that does not exist, and one that cannot be run.
const NOT_FOUND: u8 = 127;
pub(crate) const NOT_RUN: u8 = 126;

/// The search path if PATH is not set.
const PATH: &str = "/bin:/usr/bin";

/// Checks that the command exists and is executable, so that `lock run` and `election campaign`
/// report a typo before they wait for their turn.
pub(crate) fn check_command(command: &[OsString]) -> Result<(), CommandError> {
    let Some(program) = command.first() else { return Ok(()) };
    find(program).map_err(|e| {
        note(&run_error_text(program, &e));
        CommandError::Code(run_error_code(&e))
    })
}

/// Searches PATH as exec does.
fn find(program: &OsStr) -> io::Result<()> {
    if program.as_bytes().contains(&b'/') {
        return check(Path::new(program));
    }
    let path = env::var_os("PATH").unwrap_or_else(|| PATH.into());
    let mut problem = io::Error::from(io::ErrorKind::NotFound);
    for dir in env::split_paths(&path) {
        match check(&dir.join(program)) {
            Ok(()) => return Ok(()),
            Err(e) if is_missing(&e) => {}
            Err(e) => problem = e,
        }
    }
    Err(problem)
}

fn check(program: &Path) -> io::Result<()> {
    if program.metadata()?.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    Ok(access(program, Access::EXEC_OK)?)
}

fn is_missing(e: &io::Error) -> bool {
    matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Returns the exit code for a command that could not be run.
pub(crate) fn run_error_code(e: &io::Error) -> u8 {
    if is_missing(e) { NOT_FOUND } else { NOT_RUN }
}

/// Returns an error message for a command that could not be run.
pub(crate) fn run_error_text(program: &OsStr, e: &io::Error) -> String {
    let name = program.display();
    match (is_missing(e), program.as_bytes().contains(&b'/')) {
        (true, true) => format!("{name}: no such file"),
        (true, false) => format!("{name}: command not found"),
        (false, _) => format!("cannot run {name}: {e}"),
    }
}
