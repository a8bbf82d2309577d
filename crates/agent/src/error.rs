//! Errors that prevent an agent from starting.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

/// An agent error. Its message says how to fix the problem.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// A setting is not valid.
    #[error("{0}")]
    Invalid(String),
    /// A service file is invalid. Line numbers start at 1.
    #[error("{}:{line}: {problem}", path.display())]
    InFile { path: PathBuf, line: usize, problem: String },
    #[error("cannot {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    /// The registrations in the data directory have a format that this version does not know.
    #[error(
        "{} was written by a Roster version newer than {}, in format {format}. Run the newer version, or \
         remove the file and register the services again",
        path.display(),
        env!("CARGO_PKG_VERSION")
    )]
    Newer { path: PathBuf, format: u32 },
    #[error("another agent uses {}; stop that one, or give this one another --data-dir", path.display())]
    InUse { path: PathBuf },
    /// A service file has insecure permissions: another user could modify it. This is an error only
    /// if the file defines a check that runs a command or reads a file. `open` is the insecure
    /// path, which is either the service file or its directory.
    #[error(
        "{}:{line}: a check runs a command or reads a file, so {} must belong to root or the agent's \
         user, and must not be world-writable; see chown and chmod",
        path.display(),
        open.display()
    )]
    Untrusted { path: PathBuf, line: usize, open: PathBuf },
    #[error("cannot listen for {callers} on {address}: {source}")]
    Listen { callers: &'static str, address: SocketAddr, source: io::Error },
}

impl AgentError {
    /// Returns whether listening failed because the port is in use or the address does not exist
    /// yet.
    pub fn is_port_unavailable(&self) -> bool {
        let kinds = [io::ErrorKind::AddrInUse, io::ErrorKind::AddrNotAvailable];
        matches!(self, Self::Listen { source, .. } if kinds.contains(&source.kind()))
    }

    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { action, path: path.into(), source }
    }
}

/// An error in the definition of a service or a check.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ValidationError {
    /// The invalid field, if known. It is used to find the line in a service file.
    pub field: Option<String>,
    /// The complete message, including the name of the field.
    pub message: String,
}

impl ValidationError {
    pub(crate) fn in_field(field: &str, message: String) -> Self {
        Self { field: Some(field.into()), message }
    }
}

impl From<String> for ValidationError {
    fn from(message: String) -> Self {
        Self { field: None, message }
    }
}

impl From<&str> for ValidationError {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}
