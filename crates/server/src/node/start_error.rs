//! The errors that keep a node from starting, or stop it.

use roster_registry::binary::OtherVersion;
use roster_storage::disk::DiskError;

use crate::config::ConfigError;
use crate::disk::identity::IdentityError;
use crate::raft::bootstrap::{BootstrapError, RESTORE_ADVICE};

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
    /// A file that a setting names cannot be used. This may be temporary, too: its volume may be
    /// mounted later, or the program that issues certificates may be about to write or renew them.
    #[error(transparent)]
    File(ConfigError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    Disk(DiskError),
    /// The disk is damaged or outdated. [`super::start::run`] returns this only if the node could not
    /// heal itself. A restart helps once the other nodes have a leader.
    #[error(
        "{0}. The node takes no part with this disk, and its data was left as it is. Start the other \
         nodes, then this one again: it heals itself once they have a leader. If too few of them \
         are left for that, {RESTORE_ADVICE}"
    )]
    Unfit(String),
    /// The node was removed from the cluster, and can return only as a new node. One that `joins` by
    /// `--join` needs no flag for that.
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
        "Raft stopped this node: {0}. Start it again; if a file is damaged, it then heals itself"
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
