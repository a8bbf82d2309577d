//! Checks and repairs the log's directory before the log is opened.
//!
//! A crash can leave the last write incomplete. Such a torn write is moved to a separate file. Any
//! other unreadable record is reported as damage.
//!
//! By default, the `raft-log` crate truncates any incomplete record, even an acknowledged one. It
//! also removes the last log file if that file's first record is incomplete. Roster disables this
//! behaviour and uses [`prepare`] to check the end of the log instead.
//!
//! Normally, only the newest log file (chunk) can contain a torn write, because each file is synced
//! before the next one is written to. However, if the newest file has no complete record, that sync
//! may not have happened. The previous file can then contain a torn write too.
//!
//! [`Synced`] stores the position up to which the log is durable. Data before that position is
//! never removed. An unreadable record after that position is removed. If that record was not
//! simply cut short, the cause could be damage rather than a torn write. In that case, the marker
//! file `UNVERIFIED` is created. The marker stays until the node has confirmed that no entries are
//! missing from its log.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use roster_registry::binary::OtherVersion;
use rustix::fs::{Advice, fadvise};

use super::log_scan::{self, Failure};
use super::synced::Synced;
use super::{DiskError, fsync_dir};

/// The name of an empty file that exists while the log may have lost acknowledged data.
pub(super) const UNVERIFIED: &str = "UNVERIFIED";

/// A torn tail (the incomplete last write before a crash) that was moved from the log to a separate
/// file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    pub file: PathBuf,
    /// The offset at which the file was truncated. 0 means that the whole file was torn and has
    /// been removed.
    pub offset: u64,
    /// The number of bytes removed.
    pub bytes: u64,
    /// The file in which the removed bytes were saved. The file can be deleted.
    pub saved_as: PathBuf,
}

/// Moves an incomplete last write from the log to a separate file. Fails without changing anything
/// if it finds other damage. The directory must be locked.
pub(super) fn prepare(dir: &Path) -> Result<Vec<Repair>, DiskError> {
    let mut chunks = chunks(dir)?;
    let mut torn = Vec::new();
    let mut end = 0;
    while let Some(chunk) = chunks.pop() {
        let bytes = read_from_disk(&chunk).map_err(DiskError::io("read", &chunk))?;
        let tail = torn_tail(&bytes);
        tail.as_ref().map_or(Ok(()), |tail| ensure_own_version(&chunk, tail))?;
        let whole = tail.as_ref().map_or(bytes.len(), |tail| tail.offset);
        let begin = position_of(&chunk).unwrap_or(0);
        torn.extend(tail.map(|tail| (chunk, bytes, tail)));
        if whole > 0 {
            end = begin + whole as u64;
            break;
        }
    }
    let synced = Synced::read(dir)?;
    if end < synced {
        let lost = format!("{} bytes that were synced", synced - end);
        return Err(match torn.last() {
            Some((chunk, _, Failure { offset, error, .. })) => {
                let what = format!("{lost} cannot be read ({error})");
                DiskError::damaged(chunk, *offset as u64, what)
            }
            None => DiskError::missing(dir, format!("the last {lost}")),
        });
    }
    if torn.iter().any(|(.., tail)| !tail.is_cut_short) {
        write_synced(&dir.join(UNVERIFIED), &[], OpenOptions::new().create(true).truncate(true))?;
    }
    torn.iter().map(|(chunk, bytes, tail)| set_aside(dir, chunk, bytes, tail.offset)).collect()
}

/// Reads a file from the disk instead of the page cache. After a failed fsync, Linux keeps the data
/// in the cache as if it had been written, so a restarted node could otherwise read records that
/// are not durable.
fn read_from_disk(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    fadvise(&file, 0, None, Advice::DontNeed)?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the first unreadable record of a log file. An empty file is treated as truncated,
/// because it means that the node crashed before writing the first record.
fn torn_tail(bytes: &[u8]) -> Option<Failure> {
    let error = io::Error::other("it is empty");
    let empty = || Failure { offset: 0, is_cut_short: true, is_intact: false, error };
    log_scan::scan(bytes).or_else(|| bytes.is_empty().then(empty))
}

fn ensure_own_version(chunk: &Path, failure: &Failure) -> Result<(), OtherVersion> {
    let Failure { offset, is_intact: true, error, .. } = failure else { return Ok(()) };
    Err(OtherVersion::new(chunk.display(), format!("at byte {offset}, {error}")))
}

/// Finds the first unreadable record in any log file, to explain why the log cannot be opened.
pub(super) fn find_damage(dir: &Path) -> Result<(), DiskError> {
    for chunk in chunks(dir)? {
        let bytes = std::fs::read(&chunk).map_err(DiskError::io("read", &chunk))?;
        if let Some(failure) = log_scan::scan(&bytes) {
            ensure_own_version(&chunk, &failure)?;
            return Err(DiskError::damaged(&chunk, failure.offset as u64, failure.error));
        }
    }
    Ok(())
}

/// Syncs the newest log file, and returns the position of its end. Called after the log is opened.
pub(super) fn sync_newest(dir: &Path) -> Result<u64, DiskError> {
    let Some(newest) = chunks(dir)?.pop() else { return Ok(0) };
    let synced =
        File::open(&newest).and_then(|file| file.sync_all().and_then(|()| file.metadata()));
    let length = synced.map_err(DiskError::io("sync", &newest))?.len();
    Ok(position_of(&newest).unwrap_or(0) + length)
}

/// Lists the chunks (files) of the log, oldest first. Their names sort by their position in the
/// log.
pub(super) fn chunks(dir: &Path) -> Result<Vec<PathBuf>, DiskError> {
    let list = || -> io::Result<Vec<PathBuf>> {
        std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
    };
    let mut files = list().map_err(DiskError::io("list", dir))?;
    files.retain(|path| position_of(path).is_some());
    files.sort();
    Ok(files)
}

fn file_name(path: &Path) -> String {
    path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// Returns the position in the log at which a chunk begins, or `None` if the file is not a chunk.
fn position_of(chunk: &Path) -> Option<u64> {
    raft_log::chunked_wal::Config::parse_chunk_file_name(&file_name(chunk)).ok()
}

/// Truncates the log file `chunk` at `offset`. The bytes that are cut off are first saved durably
/// to a separate file. If `offset` is 0, the log file is removed.
fn set_aside(dir: &Path, chunk: &Path, bytes: &[u8], offset: usize) -> Result<Repair, DiskError> {
    let saved_as = free_name(chunk, offset);
    write_synced(&saved_as, &bytes[offset..], OpenOptions::new().create_new(true))?;
    fsync_dir(dir)?;
    if offset == 0 {
        std::fs::remove_file(chunk).map_err(DiskError::io("remove", chunk))?;
        fsync_dir(dir)?;
    } else {
        cut(chunk, offset as u64).map_err(DiskError::io("truncate", chunk))?;
    }
    Ok(Repair {
        file: chunk.to_owned(),
        offset: offset as u64,
        bytes: (bytes.len() - offset) as u64,
        saved_as,
    })
}

/// Returns an unused path for saving the bytes that are cut off a log file. The name is chosen so
/// that it cannot be mistaken for a log file.
fn free_name(chunk: &Path, offset: usize) -> PathBuf {
    let name = |n: u32| chunk.with_file_name(format!("{}.torn-{offset}-{n}", file_name(chunk)));
    (0..).map(name).find(|path| !path.exists()).expect("some number is free")
}

fn cut(chunk: &Path, length: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(chunk)?;
    file.set_len(length)?;
    file.sync_all()
}

fn write_synced(path: &Path, bytes: &[u8], how: &mut OpenOptions) -> Result<(), DiskError> {
    let mut write = || -> io::Result<()> {
        let mut file = how.write(true).open(path)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().map_err(DiskError::io("write", path))
}
