//! The errors that keep a node from starting, or stop it.

use roster_storage::disk::DiskError;

use super::identity::IdentityError;
use crate::config::ConfigError;
use crate::raft::bootstrap::BootstrapError;

/// Reason why a node did not start or stopped by itself. The exit code is never 0.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A listen address is not available. Unlike a `Config` error, this may be temporary, so a
    /// restart can help: the process that holds the address may exit, or the network interface may
    /// come up later.
    #[error(transparent)]
    Listen(ConfigError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(
        "{0}: the Raft log of this node is missing. Restore it, or move the data folder away and \
         start with an empty one and --replace-disk: the other nodes have the data"
    )]
    LogGone(String),
    /// The node was removed from the cluster, and can return only as a new node.
    #[error(
        "{0}. To add this node again, move its data folder away and start it with an empty one and \
         --replace-disk"
    )]
    Removed(String),
    #[error("cannot write to the data folder: {0}")]
    Io(#[from] std::io::Error),
    #[error("Raft stopped this node: {0}")]
    Raft(String),
}
