//! Errors that prevent a node from starting or cause a running node to stop.

use roster_registry::binary::OtherVersion;
use roster_storage::disk::DiskError;

use crate::config::ConfigError;
use crate::disk::identity::IdentityError;
use crate::raft::bootstrap::{BootstrapError, RESTORE_ADVICE};

/// The reason why a node failed to start, or stopped on its own. The exit code is never 0.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A listen address is not available. Unlike a `Config` error, this may be temporary, so a
    /// restart can help: the process that holds the address may exit, or the network interface may
    /// come up later.
    #[error(transparent)]
    Listen(ConfigError),
    /// A file specified in the settings cannot be used. This may be temporary: the volume may not
    /// be mounted yet, or a tool may be about to write or renew the certificates.
    #[error(transparent)]
    File(ConfigError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    Disk(DiskError),
    /// The data on disk is damaged or outdated. [`super::start::run`] returns this error only if
    /// automatic recovery failed. To retry the recovery, restart the node after the other nodes
    /// have elected a leader.
    #[error(
        "{0}. The node cannot run with this disk, and its data was left unchanged. Start the \
         other nodes, then restart this node: it will heal itself once they have a leader. If too \
         few nodes are left to elect a leader, {RESTORE_ADVICE}"
    )]
    Unfit(String),
    /// The node was removed from the cluster. To rejoin, the node needs an empty data directory. It
    /// also needs `--replace-disk` unless `joins` is true, which means that the node was started
    /// with `--join`.
    #[error(
        "{why}. To add this node again, move its data directory away and start it with an empty one{}",
        if *joins { "" } else { " and --replace-disk" }
    )]
    Removed { why: String, joins: bool },
    #[error(transparent)]
    OtherVersion(OtherVersion),
    #[error("cannot write to the data directory: {0}")]
    Io(#[from] std::io::Error),
    #[error(
        "Raft stopped this node: {0}. Restart the node. If a file is damaged, the node will then \
         heal itself"
    )]
    Raft(String),
}

impl StartError {
    /// Returns whether a restart would fail in the same way.
    pub fn outlasts_restart(&self) -> bool {
        matches!(
            self,
            Self::Config(_)
                | Self::Removed { .. }
                | Self::OtherVersion(_)
                | Self::Identity(IdentityError::OtherVersion(_))
        )
    }
}

impl From<DiskError> for StartError {
    fn from(error: DiskError) -> Self {
        match error {
            DiskError::Damaged { .. } | DiskError::Missing { .. } => Self::Unfit(error.to_string()),
            DiskError::OtherVersion(data) => Self::OtherVersion(data),
            other => Self::Disk(other),
        }
    }
}
