//! The Raft storage of a node: the log with the vote, and snapshots of the state. Implements
//! openraft's storage traits; the logic of the registry is elsewhere.
//!
//! # Durability
//!
//! - **Entries and votes** ([`LogStore`]) are written to the newest chunk (file) of the log and
//!   fsynced before they are acknowledged. openraft can read entries before the fsync. The
//!   directory entry of a new chunk is fsynced before the chunk is written.
//! - **The committed index** is written with the next entry or by [`LogStore::write_committed`],
//!   and synced with the next entry. If it is lost, a restarted node lags behind until the leader
//!   sends the index again.
//! - **Snapshots** ([`SnapshotFile`]) are written under a `.tmp` name, fsynced and renamed, then
//!   the directory is fsynced. The older snapshot is retired after that, and openraft purges the
//!   log up to the new snapshot later still. The retired file is renamed and becomes the *spare*,
//!   whose disk space the next snapshot reuses.
//! - **The state** is in memory. It is rebuilt from a snapshot and the entries after it. A snapshot
//!   from the leader is acknowledged once its file is durable, and is loaded afterwards.
//!
//! # Crash recovery
//!
//! | crash | next start |
//! |---|---|
//! | while entries are written | a torn tail: set aside and reported, see [`LogStore::is_unverified`] |
//! | after a sync, before the response | the entry exists; the client does not know, and retries |
//! | between creating a chunk and its first record | an empty last chunk: set aside |
//! | while a snapshot is written | a `.tmp` file, which is removed; the old snapshot is intact |
//! | between renaming the new and the older snapshot | two snapshots; the newer one is used |
//! | before the log was purged up to the snapshot | more log than needed |
//! | between the purge and the unlinking of its chunks | chunks that the next sync unlinks |
//!
//! # Damage
//!
//! Any damage that is not in the table above prevents the disk from being opened: a flipped byte, a
//! missing chunk or snapshot, a log that begins after its snapshot or ends before what was synced.
//! Opening it anyway could lose acknowledged writes or votes, or serve an empty registry (invariant
//! S8 in ARCHITECTURE.md). Refusing to start is safe, since the other nodes still have the data.
//!
//! Data that matches its checksums is never treated as damaged. If it cannot be read, another
//! version of Roster wrote it, and the node stops with [`DiskError::OtherVersion`] (invariant S24).
//!
//! A failed write or fsync stops the node and is never retried, since the content of the disk is
//! then unknown.

mod applying;
mod backup;
mod codec;
mod decoding;
mod freeing;
mod log_files;
mod log_scan;
mod log_store;
mod measures;
mod repair;
mod snapshot;
mod snapshot_format;
mod state_machine;
mod synced;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use roster_registry::binary::OtherVersion;
use roster_registry::catalog::Restore;

pub use applying::Applied;
pub use backup::{Backup, BackupError, read_stopped_node, send_backup, write_backup};
pub use codec::Ack;
pub(crate) use log_files::LogFiles;
pub use log_files::LogOptions;
pub use log_store::{Log, LogMarks, LogStore};
pub use measures::{ApplyMeasures, SnapshotMeasures};
pub use repair::Repair;
pub use snapshot::{Incoming, Outgoing, SnapshotFile};
pub use snapshot_format::Summary;
pub use state_machine::{SnapshotBuilder, SnapshotStore, StateMachine};

use crate::version::{AppliedState, Observer};
use crate::volume::Volume;

/// The subdirectory that holds the Raft log and the vote.
pub const LOG_DIR: &str = "log";

/// The subdirectory that holds the snapshots.
pub const SNAPSHOTS_DIR: &str = "snapshots";

/// A storage error. If it occurs while a snapshot is being sent or received, only that transfer
/// fails. Any other storage error stops the node.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("cannot {doing} {}: {source}", path.display())]
    Io { doing: &'static str, path: PathBuf, source: io::Error },
    #[error("{} is damaged at byte {offset}: {what}", path.display())]
    Damaged { path: PathBuf, offset: u64, what: String },
    #[error("{} is missing: {what}", path.display())]
    Missing { path: PathBuf, what: String },
    #[error(transparent)]
    OtherVersion(#[from] OtherVersion),
    #[error("{} was damaged in transfer: {what}; it was deleted", path.display())]
    Transfer { path: PathBuf, what: String },
}

impl DiskError {
    /// Wraps an I/O error with the operation and the path.
    pub(crate) fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { doing, path: path.to_owned(), source }
    }

    pub(crate) fn damaged(path: &Path, offset: u64, what: impl ToString) -> Self {
        Self::Damaged { path: path.to_owned(), offset, what: what.to_string() }
    }

    pub(crate) fn missing(path: &Path, what: impl ToString) -> Self {
        Self::Missing { path: path.to_owned(), what: what.to_string() }
    }
}

/// Needed because openraft's storage traits return only `io::Error`.
impl From<DiskError> for io::Error {
    fn from(e: DiskError) -> Self {
        Self::other(e)
    }
}

/// The Raft log and the state machine of a node. [`Disk::open`] checks that no entries are missing
/// between the loaded state and the start of the log.
pub struct Disk {
    pub log: LogStore,
    pub state_machine: StateMachine,
    /// The incomplete records that were found at the end of the log and moved to separate files.
    /// The caller logs them.
    pub repairs: Vec<Repair>,
}

/// The initial state of a new cluster, and its snapshot on disk.
pub struct FirstState(SnapshotFile, AppliedState);

impl Disk {
    /// Writes the initial state of a new cluster as a snapshot. Returns the state and the snapshot,
    /// which the caller passes to [`Disk::open`].
    ///
    /// The Raft log starts after this snapshot. If an earlier attempt crashed and left a snapshot
    /// behind, that snapshot is replaced. Set `source` if the state was produced by
    /// [`Backup::restore`].
    pub fn create(
        dir: &Path,
        state: AppliedState,
        source: Option<(&Backup, Restore)>,
    ) -> Result<FirstState, DiskError> {
        let snapshots = dir.join(SNAPSHOTS_DIR);
        match std::fs::remove_dir_all(&snapshots) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                return Err(DiskError::io("remove", &snapshots)(e));
            }
            Ok(()) | Err(_) => {}
        }
        ensure_dir(&snapshots)?;
        let snapshot = match source {
            Some(source) => SnapshotFile::write_restored(&snapshots, &state, source)?,
            None => SnapshotFile::write_into(&snapshots, &state, None)?,
        };
        Ok(FirstState(snapshot, state))
    }

    /// Opens the log and the snapshots, creating their directories if necessary.
    ///
    /// For a new cluster, set `first` to the initial state that [`Disk::create`] returned. This
    /// avoids reading that state back from its snapshot file.
    pub fn open(
        volume: &dyn Volume,
        dir: &Path,
        options: LogOptions,
        observer: Arc<dyn Observer>,
        first: Option<FirstState>,
    ) -> Result<Self, DiskError> {
        let (log, repairs) = LogStore::open(volume, &dir.join(LOG_DIR), options)?;
        let snapshots = dir.join(SNAPSHOTS_DIR);
        let state_machine = match first {
            Some(FirstState(snapshot, state)) => {
                StateMachine::begin(&snapshots, observer, Some((snapshot, state)))
            }
            None => StateMachine::open(&snapshots, observer)?,
        };
        ensure_no_gap(&log, &state_machine, &snapshots)?;
        Ok(Self { log, state_machine, repairs })
    }
}

/// Checks that no snapshot is missing. Entries are purged only after a snapshot contains them. So
/// if the log begins after the loaded state, a snapshot was lost, and the node would serve an empty
/// or outdated registry.
fn ensure_no_gap(
    log: &LogStore,
    state_machine: &StateMachine,
    snapshots: &Path,
) -> Result<(), DiskError> {
    let applied = state_machine.published().state().applied;
    match log.purged() {
        Some(purged) if applied.is_none_or(|applied| applied.index < purged.index) => {
            let path = snapshots.join(snapshot::file_name(purged.index));
            Err(DiskError::missing(
                &path,
                "this snapshot or a newer one is required, because the log entries that it covers \
                 have been purged",
            ))
        }
        Some(_) | None => Ok(()),
    }
}

/// Makes changes to a directory durable: files that were created, renamed or removed.
pub fn fsync_dir(dir: &Path) -> Result<(), DiskError> {
    File::open(dir).and_then(|f| f.sync_all()).map_err(DiskError::io("sync the directory", dir))
}

/// Creates a directory and its parents durably, unless it exists.
pub(crate) fn ensure_dir(dir: &Path) -> Result<(), DiskError> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = dir.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    ensure_dir(parent)?;
    match std::fs::create_dir(dir) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => {
            Err(DiskError::io("create the directory", dir)(e))
        }
        Ok(()) | Err(_) => fsync_dir(parent),
    }
}
