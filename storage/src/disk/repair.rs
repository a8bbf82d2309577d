//! Prepares the log's folder for opening. A torn tail (the incomplete last write before a crash) is
//! moved to a separate file; any other unreadable record is reported as damage.
//!
//! By default, the `raft-log` crate truncates any incomplete record, acknowledged or not, and
//! removes a last chunk (log file) whose first record is incomplete. Roster disables this
//! behaviour, and [`prepare`] checks the end of the log before the crate opens it. Normally only
//! the newest chunk can be torn, since each chunk is synced before the first record of the next one
//! is written. But if the newest chunk has no complete first record, that sync may not have
//! happened, so the chunk before it can be torn, too.
//!
//! The file `NEWEST` contains the name of the newest chunk at the last start, so that the loss of
//! the last chunks is noticed.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise};

use super::log_scan::{self, Failure, Verdict};
use super::{DiskError, fsync_dir};

/// The name of a marker file that records which log file was the newest at the last start, so that
/// the next start notices if that log file is lost.
const NEWEST: &str = "NEWEST";

/// A torn tail (the incomplete last write before a crash) that was moved from the log to a separate
/// file. None of its entries had been acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    pub file: PathBuf,
    /// The offset at which the file was truncated. 0 means that the whole file was torn and has
    /// been removed.
    pub offset: u64,
    /// The number of bytes removed.
    pub bytes: u64,
    /// The file that these bytes were saved to. It can be deleted.
    pub saved_as: PathBuf,
}

/// Moves an incomplete last write from the log to a separate file. Fails without changing anything
/// if it finds other damage. The folder must be locked.
pub(super) fn prepare(folder: &Path) -> Result<Vec<Repair>, DiskError> {
    let mut chunks = chunks(folder)?;
    let recorded = recorded_newest(folder)?;
    ensure_newest_is_there(folder, &chunks, recorded.as_deref())?;
    let mut repairs = Vec::new();
    while let Some(chunk) = chunks.pop() {
        let bytes = read_from_disk(&chunk).map_err(DiskError::io("read", &chunk))?;
        let Some(end) = torn_tail_offset(&chunk, &bytes)? else { break };
        if end == 0 && recorded.as_deref().is_some_and(|recorded| *file_name(&chunk) <= *recorded) {
            return Err(DiskError::damaged(&chunk, 0, "its first record is missing"));
        }
        repairs.push(set_aside(folder, &chunk, &bytes, end)?);
        if end > 0 {
            break;
        }
    }
    Ok(repairs)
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

/// Returns the offset of the incomplete write at the end of a log file, or `None` if there is none.
fn torn_tail_offset(chunk: &Path, bytes: &[u8]) -> Result<Option<usize>, DiskError> {
    match log_scan::scan(bytes) {
        // No record is broken. But an empty file counts as torn: the node crashed before it wrote
        // the first record.
        None => Ok(bytes.is_empty().then_some(0)),
        Some(Failure { verdict: Verdict::Torn, offset, .. }) => Ok(Some(offset)),
        Some(Failure { verdict: Verdict::Damaged, offset, error }) => {
            Err(DiskError::damaged(chunk, offset as u64, error))
        }
    }
}

/// Finds the first unreadable record in any log file, to explain why the log cannot be opened.
pub(super) fn find_damage(folder: &Path) -> Result<(), DiskError> {
    for chunk in chunks(folder)? {
        let bytes = std::fs::read(&chunk).map_err(DiskError::io("read", &chunk))?;
        if let Some(failure) = log_scan::scan(&bytes) {
            return Err(DiskError::damaged(&chunk, failure.offset as u64, failure.error));
        }
    }
    Ok(())
}

/// Syncs the newest log file and stores its name in [`NEWEST`], so that the next start notices if
/// that log file is lost. Called after the log is opened.
pub(super) fn record_newest(folder: &Path) -> Result<(), DiskError> {
    let Some(newest) = chunks(folder)?.pop() else { return Ok(()) };
    File::open(&newest).and_then(|f| f.sync_all()).map_err(DiskError::io("sync", &newest))?;
    let name = file_name(&newest);
    if recorded_newest(folder)?.as_ref() == Some(&name) {
        return Ok(());
    }
    let temp_path = folder.join(format!("{NEWEST}.tmp"));
    write_synced(&temp_path, name.as_bytes(), OpenOptions::new().create(true).truncate(true))?;
    std::fs::rename(&temp_path, folder.join(NEWEST))
        .map_err(DiskError::io("rename", &temp_path))?;
    fsync_dir(folder)
}

/// Lists the chunks (files) of the log, oldest first. Their names sort by their position in the
/// log.
pub(super) fn chunks(folder: &Path) -> Result<Vec<PathBuf>, DiskError> {
    let list = || -> io::Result<Vec<PathBuf>> {
        std::fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect()
    };
    let mut files = list().map_err(DiskError::io("list", folder))?;
    files.retain(|path| {
        raft_log::chunked_wal::Config::parse_chunk_file_name(&file_name(path)).is_ok()
    });
    files.sort();
    Ok(files)
}

fn file_name(path: &Path) -> String {
    path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

fn recorded_newest(folder: &Path) -> Result<Option<String>, DiskError> {
    let path = folder.join(NEWEST);
    match std::fs::read_to_string(&path) {
        Ok(name) => Ok(Some(name)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(DiskError::io("read", &path)(e)),
    }
}

/// Checks that no chunk (file) is missing at the end of the log: the newest chunk must be at least
/// as new as the one `recorded` at the last start.
fn ensure_newest_is_there(
    folder: &Path,
    chunks: &[PathBuf],
    recorded: Option<&str>,
) -> Result<(), DiskError> {
    match recorded {
        Some(recorded) if chunks.last().is_none_or(|newest| *file_name(newest) < *recorded) => {
            Err(DiskError::missing(&folder.join(recorded), "it was the newest file of the log"))
        }
        Some(_) | None => Ok(()),
    }
}

/// Truncates the log file `chunk` at `offset`, after saving the bytes from there on durably in a
/// separate file. Removes `chunk` if `offset` is 0.
fn set_aside(
    folder: &Path,
    chunk: &Path,
    bytes: &[u8],
    offset: usize,
) -> Result<Repair, DiskError> {
    let saved_as = free_name(chunk, offset);
    write_synced(&saved_as, &bytes[offset..], OpenOptions::new().create_new(true))?;
    fsync_dir(folder)?;
    if offset == 0 {
        std::fs::remove_file(chunk).map_err(DiskError::io("remove", chunk))?;
        fsync_dir(folder)?;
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

/// Returns an unused path for the bytes cut off `chunk`. The log does not mistake that name for one
/// of its own files.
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
