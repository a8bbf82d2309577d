//! What keeps an agent from starting, or from storing its services.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

/// An error of an agent. Its text says what to change.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// A setting is not valid.
    #[error("{0}")]
    Invalid(String),
    /// The file with the services has a mistake. Lines count from 1.
    #[error("{}:{line}: {problem}", path.display())]
    InFile { path: PathBuf, line: usize, problem: String },
    #[error("cannot {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    /// The registrations in the data directory cannot be parsed.
    #[error(
        "{} is damaged, or a version after {} wrote it: {source}. Start that version; or remove the \
         file, and let its services register again", path.display(), env!("CARGO_PKG_VERSION")
    )]
    Damaged { path: PathBuf, source: serde_json::Error },
    #[error("another agent uses {}; stop that one, or give this one another --data-dir", path.display())]
    InUse { path: PathBuf },
    /// Somebody else could choose what the agent runs or where it uses its keys, by changing `open`: the
    /// file or its directory.
    #[error(
        "{}:{line}: a check runs a command or reads a file, so {} must belong to root or the agent's \
         user, and not be writable for all; see chown and chmod",
        path.display(),
        open.display()
    )]
    Untrusted { path: PathBuf, line: usize, open: PathBuf },
    #[error("cannot listen for {callers} on {address}: {source}")]
    Listen { callers: &'static str, address: SocketAddr, source: io::Error },
}

impl AgentError {
    /// Returns whether another program has a port, or its address does not exist yet.
    pub fn is_port_unavailable(&self) -> bool {
        let kinds = [io::ErrorKind::AddrInUse, io::ErrorKind::AddrNotAvailable];
        matches!(self, Self::Listen { source, .. } if kinds.contains(&source.kind()))
    }

    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { action, path: path.into(), source }
    }
}
