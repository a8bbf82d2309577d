//! Snapshot files. A snapshot stores the whole state in one file. The same file is sent to
//! followers.
//!
//! A file gets its final name only when it is complete and synced.
//!
//! The previous snapshot's file is kept as a spare, and the next snapshot overwrites it. This
//! avoids freeing and allocating hundreds of megabytes, which would delay syncs of the log by a
//! quarter of a second.
//!
//! If the spare is still being sent to a follower, it is deleted rather than overwritten. The
//! sender continues reading through its open file handle.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use roster_registry::catalog::Restore;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

use super::snapshot_format::{self as format, Checksummed, FileChecksum};
use super::{Backup, DiskError, fsync_dir};
use crate::raft_types::SnapshotMeta;
use crate::version::{AppliedState, LoadProgress};

const PREFIX: &str = "snapshot-";
const SUFFIX: &str = ".roster";
const UNFINISHED: &str = ".tmp";

/// The name of the [`Spare`] file. This is an old snapshot file that is kept so that the next
/// snapshot can overwrite it.
const SPARE: &str = "snapshot.spare";

/// The buffer size for copying a file.
const COPY_BYTES: usize = 1024 * 1024;

/// The number of bytes of a snapshot to write between two syncs. A disk writes this much in a few
/// milliseconds, so a snapshot never delays the Raft log's syncs for long.
const PIECE_BYTES: usize = 2 * 1024 * 1024;

/// The alignment for direct I/O, in memory and in the file. Disks have blocks of 512 bytes or 4
/// KiB.
const BLOCK_BYTES: usize = 4096;

/// Returns the file name of the snapshot at a log index. The names sort in the order of their
/// indexes.
pub(super) fn file_name(index: u64) -> String {
    format!("{PREFIX}{index:020}{SUFFIX}")
}

/// A snapshot that can be read and sent. Clones share the file.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    pub meta: SnapshotMeta,
    /// The path of the file. May be invalid once a newer snapshot has replaced this one.
    pub path: PathBuf,
    pub bytes: u64,
    /// XXH64 of all bytes of the file.
    pub checksum: u64,
    pub file: Arc<File>,
    /// Deletes the file if the snapshot is dropped before it is installed.
    unfinished: Option<Arc<TempFile>>,
    /// True once [`Self::read`] or [`Outgoing::read`] has failed.
    is_damaged: Arc<AtomicBool>,
}

impl SnapshotFile {
    /// Writes the first snapshot of a restored cluster. Does not use direct I/O: the file is sent
    /// to the waiting nodes right away, so it should stay in the page cache.
    pub(super) fn write_restored(
        dir: &Path,
        state: &AppliedState,
        (backup, restore): (&Backup, Restore),
    ) -> Result<Self, DiskError> {
        let temp_file = TempFile::create(dir)?;
        let written = backup.write_snapshot(BufWriter::new(&*temp_file.file), state, restore);
        Self::finish(dir, state, temp_file, written)
    }

    /// Writes a snapshot of `state`. If `spare` (the file of an old snapshot) is given, overwrites
    /// that file instead of allocating a new one. Afterwards, the file of the previously current
    /// snapshot is kept as the next spare.
    pub(super) fn write_into(
        dir: &Path,
        state: &AppliedState,
        spare: Option<Spare>,
    ) -> Result<Self, DiskError> {
        let temp_file = match spare {
            Some(Spare(reused)) => reused,
            None => TempFile::create(dir)?,
        };
        let written = format::write(SyncedPieces::direct_io(temp_file.file.clone()), state, false);
        Self::finish(dir, state, temp_file, written)
    }

    /// Makes a written snapshot durable under its final name.
    fn finish(
        dir: &Path,
        state: &AppliedState,
        temp_file: TempFile,
        written: io::Result<FileChecksum>,
    ) -> Result<Self, DiskError> {
        let sum = written.map_err(temp_file.failed("write"))?;
        temp_file.file.set_len(sum.bytes).map_err(temp_file.failed("truncate"))?;
        temp_file.file.sync_all().map_err(temp_file.failed("sync"))?;
        Self::of(state.snapshot_meta(), temp_file, sum).install(dir)
    }

    /// Loads and verifies the newest snapshot in the directory, and reports the progress to
    /// `on_progress`. Removes unfinished files that a crash left behind.
    pub fn open_newest(
        dir: &Path,
        on_progress: impl Fn(LoadProgress),
    ) -> Result<Option<(Self, AppliedState)>, DiskError> {
        let names = list(dir)?;
        for name in names.iter().filter(|name| name.ends_with(UNFINISHED)) {
            remove(&dir.join(name))?;
        }
        let newest = names.iter().filter(|name| index_of(name).is_some()).max();
        let Some(name) = newest else { return Ok(None) };
        let path = dir.join(name);
        let file = File::open(&path).map_err(DiskError::io("open", &path))?;
        let (state, sum) = format::read(&path, &file, &on_progress)?;
        if index_of(name) != Some(state.version.revision().0) {
            return Err(DiskError::damaged(&path, 0, "its index does not match its file name"));
        }
        retire_older(dir, name)?;
        let snapshot = Self {
            meta: state.snapshot_meta(),
            path,
            bytes: sum.bytes,
            checksum: sum.checksum,
            file: Arc::new(file),
            unfinished: None,
            is_damaged: Arc::default(),
        };
        Ok(Some((snapshot, state)))
    }

    /// Reads and verifies the state in the file.
    pub fn read(&self) -> Result<AppliedState, DiskError> {
        let read = format::read(&self.path, &self.file, &|_| {});
        let (state, sum) = read.map_err(|e| self.mark_damaged(e))?;
        if sum != (FileChecksum { bytes: self.bytes, checksum: self.checksum })
            || state.snapshot_meta() != self.meta
        {
            let changed = DiskError::damaged(&self.path, 0, "it has changed since it was opened");
            return Err(self.mark_damaged(changed));
        }
        Ok(state)
    }

    /// Reads `length` bytes starting at `offset`. Returns fewer bytes if the file ends first, and
    /// no bytes if `offset` is past the end of the file.
    pub fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>, DiskError> {
        let left = usize::try_from(self.bytes.saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; length.min(left)];
        self.file.read_exact_at(&mut bytes, offset).map_err(DiskError::io("read", &self.path))?;
        Ok(bytes)
    }

    /// Starts reading the file in order to send it to another node.
    pub fn outgoing(self) -> Outgoing {
        Outgoing { snapshot: self, sent: Checksummed::new(()) }
    }

    fn mark_damaged(&self, e: DiskError) -> DiskError {
        self.is_damaged.store(true, Ordering::Relaxed);
        e
    }

    /// Returns whether reading or sending the snapshot file has failed.
    ///
    /// The node should replace a damaged file by writing a new snapshot from its in-memory state.
    /// However, if the file came from the leader and could not be loaded, the in-memory state is
    /// outdated and cannot replace the file. In that case, the node stops.
    pub fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    /// The index of the last log entry that the snapshot includes.
    pub fn index(&self) -> u64 {
        self.meta.last_log_id.map_or(0, |id| id.index)
    }

    /// Moves a newly written or received snapshot file to its final name in `dir`, copying it if it
    /// is in another directory. The previous snapshot's file is kept as the [`Spare`].
    pub(super) fn install(self, dir: &Path) -> Result<Self, DiskError> {
        let name = file_name(self.index());
        let path = dir.join(&name);
        if self.path == path {
            return Ok(self);
        }
        let here = self.unfinished.is_some() && self.path.parent() == Some(dir);
        let source = if here { self } else { self.copy_to(dir)? };
        std::fs::rename(&source.path, &path).map_err(DiskError::io("rename", &source.path))?;
        fsync_dir(dir)?;
        retire_older(dir, &name)?;
        Ok(Self { path, unfinished: None, ..source })
    }

    fn copy_to(&self, dir: &Path) -> Result<Self, DiskError> {
        let mut copy = Incoming::create(dir)?;
        let mut offset = 0;
        while offset < self.bytes {
            let piece = self.read_at(offset, COPY_BYTES)?;
            copy.write(&piece)?;
            offset += piece.len() as u64;
        }
        copy.finish(self.bytes, self.checksum)
    }

    fn of(meta: SnapshotMeta, temp_file: TempFile, sum: FileChecksum) -> Self {
        Self {
            meta,
            path: temp_file.path.clone(),
            bytes: sum.bytes,
            checksum: sum.checksum,
            file: temp_file.file.clone(),
            unfinished: Some(Arc::new(temp_file)),
            is_damaged: Arc::default(),
        }
    }
}

/// A snapshot that is being sent.
pub struct Outgoing {
    snapshot: SnapshotFile,
    sent: Checksummed<()>,
}

impl Outgoing {
    /// Reads the next piece of the file, up to `length` bytes. Returns `None` at the end of the
    /// file. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not match its checksum. In both cases, the file is
    /// marked as damaged (see [`SnapshotFile::is_damaged`]).
    pub fn read(&mut self, length: usize) -> Result<Option<Vec<u8>>, DiskError> {
        let Self { snapshot, sent } = self;
        if sent.sum().bytes < snapshot.bytes {
            let piece = snapshot.read_at(sent.sum().bytes, length);
            let piece = piece.map_err(|e| snapshot.mark_damaged(e))?;
            sent.count(&piece);
            return Ok(Some(piece));
        }
        if sent.sum().checksum != snapshot.checksum {
            let changed = io::Error::other("it has changed since it was written");
            return Err(snapshot.mark_damaged(DiskError::io("read", &snapshot.path)(changed)));
        }
        Ok(None)
    }
}

/// A snapshot that is being received. Dropping it before the transfer is complete removes its file.
/// All methods block on disk I/O.
pub struct Incoming {
    out: Checksummed<SyncedPieces>,
    temp_file: TempFile,
}

impl Incoming {
    pub fn create(dir: &Path) -> Result<Self, DiskError> {
        let temp_file = TempFile::create(dir)?;
        Ok(Self {
            out: Checksummed::new(SyncedPieces::buffered(temp_file.file.clone())),
            temp_file,
        })
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<(), DiskError> {
        self.out.write_all(bytes).map_err(self.temp_file.failed("write"))
    }

    /// Checks that everything was received correctly, and syncs the file. The file keeps its
    /// temporary name until openraft installs it. Dropping the returned snapshot before then
    /// removes the file.
    pub fn finish(mut self, bytes: u64, checksum: u64) -> Result<SnapshotFile, DiskError> {
        self.out.flush().map_err(self.temp_file.failed("write"))?;
        let sum = self.out.sum();
        if sum != (FileChecksum { bytes, checksum }) {
            let what = format!(
                "received {} bytes with checksum {:016x} instead of {bytes} with {checksum:016x}",
                sum.bytes, sum.checksum
            );
            return Err(DiskError::Transfer { path: self.temp_file.path.clone(), what });
        }
        self.out.inner().file.sync_all().map_err(self.temp_file.failed("sync"))?;
        let meta = format::read_meta(&self.temp_file.path, &self.temp_file.file)?;
        Ok(SnapshotFile::of(meta, self.temp_file, sum))
    }
}

/// A writer that syncs its file after every [`PIECE_BYTES`], because one large sync would delay the
/// log's syncs on the same disk. [`Write::flush`] writes the last, partial piece.
///
/// Can bypass the page cache with direct I/O, since copying a snapshot into the cache takes longer
/// than encoding it.
struct SyncedPieces {
    file: Arc<File>,
    direct_io: bool,
    /// The number of bytes written to the file.
    written: u64,
    /// Holds the unwritten data, at `buffer[begin..begin + filled]`. The offset `begin` is chosen
    /// so that the data has the memory alignment that direct I/O requires.
    buffer: Vec<u8>,
    begin: usize,
    filled: usize,
}

impl SyncedPieces {
    /// Creates a writer that uses the page cache, for data that is read again soon.
    fn buffered(file: Arc<File>) -> Self {
        let buffer = vec![0; PIECE_BYTES];
        Self { file, direct_io: false, written: 0, buffer, begin: 0, filled: 0 }
    }

    /// Creates a writer that uses direct I/O where supported. Use this for data that will not be
    /// read again soon.
    fn direct_io(file: Arc<File>) -> Self {
        let buffer = vec![0; PIECE_BYTES + BLOCK_BYTES];
        match buffer.as_ptr().align_offset(BLOCK_BYTES) {
            begin @ 0..BLOCK_BYTES => {
                Self { file, direct_io: true, written: 0, buffer, begin, filled: 0 }
            }
            _ => Self::buffered(file),
        }
    }

    fn write_piece(&mut self) -> io::Result<()> {
        let piece = &self.buffer[self.begin..self.begin + self.filled];
        // The last piece may end with an incomplete block, which direct I/O does not support.
        if self.direct_io && piece.len().is_multiple_of(BLOCK_BYTES) {
            match write_direct(&self.file, piece, self.written) {
                // Some file systems and disks do not support direct I/O with this block size.
                Err(e) if is_unsupported(&e) => self.direct_io = false,
                done => return done.and_then(|()| self.wrote()),
            }
        }
        self.file.write_all_at(piece, self.written)?;
        self.wrote()
    }

    fn wrote(&mut self) -> io::Result<()> {
        self.written += self.filled as u64;
        self.filled = 0;
        self.file.sync_data()
    }
}

impl Write for SyncedPieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.filled == PIECE_BYTES {
            self.write_piece()?;
        }
        let taken = bytes.len().min(PIECE_BYTES - self.filled);
        let at = self.begin + self.filled;
        self.buffer[at..at + taken].copy_from_slice(&bytes[..taken]);
        self.filled += taken;
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.filled > 0 { self.write_piece() } else { Ok(()) }
    }
}

fn is_unsupported(e: &io::Error) -> bool {
    matches!(e.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported)
}

/// Writes `piece` using direct I/O. Direct I/O is switched off afterwards, because readers of the
/// file use unaligned buffers.
fn write_direct(file: &File, piece: &[u8], at: u64) -> io::Result<()> {
    let flags = fcntl_getfl(file)?;
    fcntl_setfl(file, flags | OFlags::DIRECT)?;
    let written = file.write_all_at(piece, at);
    fcntl_setfl(file, flags)?;
    written
}

/// A temporary file that is deleted when this value is dropped, unless the file has been renamed.
#[derive(Debug)]
struct TempFile {
    path: PathBuf,
    file: Arc<File>,
}

impl TempFile {
    fn create(dir: &Path) -> Result<Self, DiskError> {
        let path = Self::name_in(dir);
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path);
        Ok(Self { file: Arc::new(file.map_err(DiskError::io("create", &path))?), path })
    }

    fn name_in(dir: &Path) -> PathBuf {
        static COUNTER: AtomicU64 = AtomicU64::new(0);
        let number = COUNTER.fetch_add(1, Ordering::Relaxed);
        dir.join(format!("{PREFIX}{number}{UNFINISHED}"))
    }

    fn failed(&self, doing: &'static str) -> impl FnOnce(io::Error) -> DiskError + use<> {
        let path = self.path.clone();
        move |source| DiskError::Io { doing, path, source }
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // The file may have been renamed or removed already. If the removal fails for another
        // reason, the next start removes the file.
        let _ = std::fs::remove_file(&self.path);
    }
}

fn list(dir: &Path) -> Result<Vec<String>, DiskError> {
    let list = || -> io::Result<Vec<String>> {
        std::fs::read_dir(dir)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    };
    list().map_err(DiskError::io("list", dir))
}

fn index_of(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok()
}

/// An old snapshot file that is reused for the next snapshot. Overwriting the file avoids the cost
/// of freeing disk space and allocating it again. The file has a temporary name and no longer has
/// any readers.
pub(super) struct Spare(TempFile);

impl Spare {
    /// Takes the spare file: an old snapshot file that the next snapshot can overwrite.
    ///
    /// The spare must not be overwritten while it is being sent to another node. To check this, the
    /// caller passes `retired`, a handle to the previous snapshot's file. If `retired` is the only
    /// remaining handle to the spare, the spare is safe to reuse. Otherwise, this function deletes
    /// the spare and returns `None`.
    ///
    /// The spare is renamed before it is opened, to avoid races with other threads. Another thread
    /// may replace the spare when it installs a snapshot, or delete the spare when the disk is
    /// full.
    pub fn take(dir: &Path, retired: Option<Arc<File>>) -> Result<Option<Self>, DiskError> {
        let path = TempFile::name_in(dir);
        match std::fs::rename(dir.join(SPARE), &path) {
            Ok(()) => {}
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(DiskError::io("rename", &dir.join(SPARE))(e)),
        }
        let opened = OpenOptions::new().read(true).write(true).open(&path);
        let file = Arc::new(opened.map_err(DiskError::io("open", &path))?);
        let spare = TempFile { path, file };
        let inode = |file: &File| {
            let metadata =
                file.metadata().map_err(DiskError::io("read the metadata of", &spare.path))?;
            Ok::<_, DiskError>((metadata.dev(), metadata.ino()))
        };
        let is_free = match retired.and_then(|file| Arc::try_unwrap(file).ok()) {
            Some(retired) => inode(&retired)? == inode(&spare.file)?,
            None => false,
        };
        // If the file is not reused, dropping `spare` deletes it.
        Ok(is_free.then_some(Self(spare)))
    }

    /// Opens the spare file (an old snapshot) left by a previous node process, if there is one. The
    /// current process has not sent that file to any node, so it is safe to overwrite.
    pub fn left_behind(dir: &Path) -> Option<Arc<File>> {
        File::open(dir.join(SPARE)).ok().map(Arc::new)
    }

    pub fn remove(dir: &Path) -> Result<(), DiskError> {
        remove(&dir.join(SPARE))
    }

    /// Returns the size in bytes of the old snapshot that is retained for reuse, or 0 if there is
    /// none.
    pub fn bytes(dir: &Path) -> u64 {
        std::fs::metadata(dir.join(SPARE)).map_or(0, |metadata| metadata.len())
    }
}

/// Removes the snapshots that are older than `newest`, but keeps one file for the next snapshot to
/// overwrite. Each old snapshot is renamed to [`SPARE`], so only the last one renamed remains. If a
/// crash interrupts this function, it runs again at the next startup.
fn retire_older(dir: &Path, newest: &str) -> Result<(), DiskError> {
    let names = list(dir)?;
    let older = names.iter().filter(|name| index_of(name).is_some() && name.as_str() < newest);
    for name in older {
        let path = dir.join(name);
        match std::fs::rename(&path, dir.join(SPARE)) {
            // Another thread may have renamed the file already: the node can write its own snapshot
            // while it installs one from the leader.
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                return Err(DiskError::io("rename", &path)(e));
            }
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

fn remove(path: &Path) -> Result<(), DiskError> {
    match std::fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(DiskError::io("remove", path)(e)),
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_written_completely_with_direct_and_buffered_io() {
        let dir = tempfile::tempdir().expect("a directory");
        for direct_io in [true, false] {
            for length in [0, 1, BLOCK_BYTES, PIECE_BYTES, PIECE_BYTES + 1, 2 * PIECE_BYTES + 777] {
                let bytes: Vec<u8> = (0..length).map(|at| ((at * 31) >> 3) as u8).collect();
                let temp_file = TempFile::create(dir.path()).expect("a file");
                let file = temp_file.file.clone();
                let mut out = if direct_io {
                    SyncedPieces::direct_io(file)
                } else {
                    SyncedPieces::buffered(file)
                };
                bytes.chunks(60_001).for_each(|some| out.write_all(some).expect("written"));
                out.flush().expect("written");
                assert!(std::fs::read(&temp_file.path).expect("read") == bytes, "{length} bytes");
                let flags = fcntl_getfl(&*temp_file.file).expect("its flags");
                assert!(!flags.contains(OFlags::DIRECT));
            }
        }
    }
}
