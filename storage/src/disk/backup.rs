//! Backups: the state of a cluster in one file. A backup has the format of a snapshot, but is
//! compressed, contains no secrets, and is not tied to a node.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use roster_registry::catalog::{Catalog, Restore};
use roster_registry::names::Revision;
use roster_registry::version::Version;
use tokio::sync::mpsc;

use super::snapshot_format::{self as format, FileChecksum};
use super::{Disk, DiskError, LogOptions, Summary};
use crate::raft_types::{LogId, StoredMembership};
use crate::version::AppliedState;
use crate::volume::FileSystem;

/// The reason why a file cannot be used as a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{} is damaged at byte {offset}: {what}. Use another backup", path.display())]
    Damaged { path: PathBuf, offset: u64, what: String },
    #[error(transparent)]
    Unreadable(DiskError),
}

impl From<DiskError> for BackupError {
    fn from(e: DiskError) -> Self {
        match e {
            DiskError::Damaged { path, offset, what } => Self::Damaged { path, offset, what },
            other => Self::Unreadable(other),
        }
    }
}

/// Writes a compressed backup of the state in `version`. Leaves out the state's only secret, the
/// key that signs session ids.
pub fn write_backup(out: impl Write, version: &Version) -> io::Result<()> {
    format::write(out, &backup_state(version), true).map(drop)
}

/// Like [`write_backup`], but streams the file to a channel in pieces. Applies backpressure: a
/// piece is encoded only after the channel has accepted the previous one.
///
/// # Errors
/// [`io::ErrorKind::BrokenPipe`] if the receiver is gone.
pub async fn send_backup(out: mpsc::Sender<Bytes>, version: &Version) -> io::Result<()> {
    let state = backup_state(version);
    let mut encoder = format::Encoder::new(Vec::new(), &state, true)?;
    let mut records = state.version.catalog.records();
    loop {
        let ended = encoder.write_block(&mut records)?;
        let piece = std::mem::take(encoder.file());
        out.send(piece.into()).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
        if ended.is_some() {
            return Ok(());
        }
    }
}

fn backup_state(version: &Version) -> AppliedState {
    // A restore needs neither the term of the last entry nor the members.
    let applied = Some(LogId::new_term_index(0, version.revision().0));
    AppliedState::new(version.catalog.for_backup(), applied, StoredMembership::default())
}

/// A backup file whose checksums have been verified.
#[derive(Debug)]
pub struct Backup {
    path: PathBuf,
    file: File,
    pub summary: Summary,
}

impl Backup {
    /// Opens a backup and verifies its checksums, which takes little time and memory.
    pub fn open(path: &Path) -> Result<Self, BackupError> {
        let file = File::open(path).map_err(DiskError::io("open", path))?;
        Ok(Self { summary: format::verify(path, &file)?, path: path.into(), file })
    }

    /// Verifies the checksums of a backup, and returns its summary. Unlike [`Self::open`], this
    /// also accepts backups written by a later version.
    pub fn verify(path: &Path) -> Result<Summary, BackupError> {
        match Self::open(path) {
            Err(BackupError::Unreadable(DiskError::OtherVersion(_))) => Self::summary_of(path),
            opened => Ok(opened?.summary),
        }
    }

    /// Returns the summary of a backup written by any version. Reads only the file's header.
    pub fn summary_of(path: &Path) -> Result<Summary, BackupError> {
        let file = File::open(path).map_err(DiskError::io("open", path))?;
        Ok(format::summary(path, &file)?)
    }

    /// Decodes the state, and verifies that its records are consistent with each other.
    pub fn read(&self) -> Result<Version, BackupError> {
        let (state, _) = format::read(&self.path, &self.file, &|_| {})?;
        Ok(Arc::unwrap_or_clone(state.version))
    }

    /// Like [`Self::read`], but converts the records into the initial state of a new cluster, with
    /// new revisions, session ids and fencing tokens.
    pub fn restore(&self, restore: Restore) -> Result<Catalog, BackupError> {
        Ok(format::restore(&self.path, &self.file, restore)?)
    }

    /// Writes the first snapshot of a restored cluster. `state` must hold the catalog that
    /// [`Self::restore`] returned for the same `restore` parameters.
    pub(super) fn write_snapshot(
        &self,
        out: impl Write,
        state: &AppliedState,
        restore: Restore,
    ) -> io::Result<FileChecksum> {
        format::write_restored(out, state, (&self.path, &self.file), restore)
    }
}

/// Reads the state from a stopped node's disk by loading the newest snapshot and replaying the log.
/// The result may include the effects of log entries that were never committed. If the `before`
/// argument is set, replay stops just before that revision.
pub fn read_stopped_node(dir: &Path, before: Option<Revision>) -> Result<Version, DiskError> {
    let disk = Disk::open(&FileSystem, dir, LogOptions::default(), Arc::new(()), None)?;
    let applied = disk.state_machine.published().load().revision();
    let entries = match before.unwrap_or(Revision(u64::MAX)) {
        end if end > applied => disk.log.read(applied.0 + 1, end.0, usize::MAX),
        _ => Err(io::Error::other(format!(
            "its snapshot is already at revision {applied}; pass a later revision to --before"
        ))),
    };
    let entries = entries.map_err(DiskError::io("apply the log in", dir))?;
    let state = disk.state_machine.replay(entries)?;
    Ok(Arc::unwrap_or_clone(state.version))
}
