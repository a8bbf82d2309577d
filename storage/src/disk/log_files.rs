//! A file-based [`Log`], implemented with the `raft-log` crate.
//!
//! Entries, votes, the committed index and purges are appended to a single sequence of records, in
//! call order. The writer thread of `raft-log` writes and fsyncs the records, and [`Ack`] then
//! notifies openraft. If a write fails, the writer thread exits. All pending writes and later calls
//! then fail, and openraft stops the node.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::chunked_wal::ChunkedWal;
use raft_log::codeq::Span;
use raft_log::{RaftLog, RaftWalTypes, Segment, Types};

use super::codec::{Ack, LogTypes, StoredLogId, StoredPayload, StoredVote, WriterCallback};
use super::freeing::OpenFiles;
use super::repair::{self, Repair};
use super::synced::Synced;
use super::{DiskError, Log, LogMarks, ensure_dir};
use crate::raft_types::{Entry, LogId, Vote};
use roster_registry::binary::OtherVersion;
use roster_registry::limits::TRANSACTION_BYTES_MAX;

/// The size of the buffer for reading the log's files at startup.
const READ_BUFFER_BYTES: usize = 1024 * 1024;

/// The maximum number of cached log entries. Far above the default of `raft-log`, so that only
/// [`LogOptions::cache_bytes`] limits the cache.
const CACHE_ENTRIES_MAX: usize = 1 << 22;

/// The time for which the writer thread collects queued writes before it syncs them together. With
/// zero it would sync each write separately. A few microseconds are enough, since openraft already
/// sends batches.
const BATCH_WAIT: Duration = Duration::from_micros(2);

/// The size limits of the log's files and of its cache.
#[derive(Clone, Copy, Debug)]
pub struct LogOptions {
    /// The size at which a chunk (a file of the log) is closed and the next one begins. A purge
    /// removes whole chunks only; each new chunk costs a sync of the directory.
    pub chunk_bytes: usize,
    /// The total size of the commands in the in-memory cache of log entries. Older entries are read
    /// from their files.
    ///
    /// The cache must be larger than one chunk (log file) plus one command. This ensures that the
    /// newest chunk is always cached, which is necessary because the `raft-log` crate cannot read
    /// that chunk from disk.
    ///
    /// The size matters when log entries are overwritten by entries with a lower term. A smaller
    /// cache could then evict the new entries, even though they are in the newest chunk.
    pub cache_bytes: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        let chunk_bytes = 4 * 1024 * 1024;
        Self { chunk_bytes, cache_bytes: chunk_bytes + 2 * TRANSACTION_BYTES_MAX }
    }
}

pub(crate) struct LogFiles {
    dir: PathBuf,
    log: RwLock<RaftLog<LogTypes>>,
    /// The log position just after the most recent entry, vote or truncation record.
    end: AtomicU64,
    synced: Arc<Synced>,
}

impl LogFiles {
    /// Opens the log, creating it if it does not exist. Also returns the repairs made: writes that
    /// a crash left incomplete are moved from the end of the log to separate files.
    pub fn open(dir: &Path, options: LogOptions) -> Result<(Self, Vec<Repair>), DiskError> {
        ensure_dir(dir)?;
        let config = config(dir, options)?;
        let repairs = {
            let _lock = ChunkedWal::<RaftWalTypes<LogTypes>>::acquire_lock(&config.wal)
                .map_err(DiskError::io("lock", dir))?;
            repair::prepare(dir)?
        };
        let log = RaftLog::open(Arc::new(config)).map_err(|e| explain_open_error(dir, e))?;
        ensure_no_hole(dir, &log)?;
        let end = repair::sync_newest(dir)?;
        let synced = Arc::new(Synced::open(dir, end)?);
        Ok((Self { dir: dir.into(), log: RwLock::new(log), end: end.into(), synced }, repairs))
    }

    fn added(&self, record: Segment) {
        self.end.store(record.end().0, Ordering::Relaxed);
    }
}

impl Log for LogFiles {
    fn marks(&self) -> LogMarks {
        let log = self.log.read();
        let state = log.log_state();
        LogMarks {
            vote: state.vote().map(|vote| vote.0),
            purged: state.purged().map(|id| id.0),
            committed: state.committed().map(|id| id.0),
            last: state.last().map(|id| id.0),
        }
    }

    fn read(&self, from: u64, to: u64, take: &mut dyn FnMut(Entry) -> bool) -> io::Result<()> {
        for record in self.log.read().read(from, to) {
            let (id, payload) = record?;
            if !take(Entry { log_id: id.0, payload: payload.0 }) {
                break;
            }
        }
        Ok(())
    }

    fn append(&self, entries: Vec<Entry>) -> io::Result<()> {
        let records =
            entries.into_iter().map(|e| (StoredLogId(e.log_id), StoredPayload(e.payload)));
        self.log.write().append(records).map(|last| self.added(last))
    }

    fn save_vote(&self, vote: Vote) -> io::Result<()> {
        self.log.write().save_vote(StoredVote(vote)).map(|record| self.added(record))
    }

    fn commit(&self, committed: LogId) -> io::Result<()> {
        self.log.write().commit(StoredLogId(committed)).map(drop)
    }

    fn truncate(&self, from: u64) -> io::Result<()> {
        self.log.write().truncate(from).map(|record| self.added(record))
    }

    /// Purges old entries and requests a sync, because `raft-log` removes old log files only after
    /// the purge is durable. A separate thread frees the files' disk space.
    fn purge(&self, upto: LogId) -> io::Result<()> {
        // Holds the log's files open during the purge, so that removing them does not free their
        // disk space yet, which would delay writes. If listing them fails, accepts that delay.
        let held = OpenFiles::open(repair::chunks(&self.dir).unwrap_or_default());
        let mut log = self.log.write();
        log.purge(StoredLogId(upto))?;
        log.flush(true, None)?;
        log.flush(false, Some(WriterCallback::Free(held)))
    }

    fn sync(&self, ack: Ack) -> io::Result<()> {
        let end = self.end.load(Ordering::Relaxed);
        self.log
            .write()
            .flush(true, Some(WriterCallback::Acknowledge(self.synced.clone(), end, ack)))
    }

    fn write(&self) -> io::Result<()> {
        self.log.write().flush(false, None)
    }

    fn wait_until_written(&self) -> io::Result<()> {
        self.log.read().wait_worker_idle()
    }

    fn bytes(&self) -> u64 {
        self.log.read().on_disk_size()
    }

    fn is_unverified(&self) -> bool {
        self.dir.join(repair::UNVERIFIED).exists()
    }

    fn mark_verified(&self) -> io::Result<()> {
        std::fs::remove_file(self.dir.join(repair::UNVERIFIED))
    }
}

fn config(dir: &Path, options: LogOptions) -> Result<raft_log::Config, DiskError> {
    let path = dir.to_str().ok_or_else(|| {
        DiskError::io("use", dir)(io::Error::other("the path of the data directory must be UTF-8"))
    })?;
    let mut config = raft_log::Config::new(path);
    config.log_cache_max_items = Some(CACHE_ENTRIES_MAX);
    config.log_cache_capacity = Some(options.cache_bytes);
    config.wal.read_buffer_size = Some(READ_BUFFER_BYTES);
    config.wal.chunk_max_size = Some(options.chunk_bytes);
    // `raft-log` must not truncate the log: `repair::prepare` has already removed incomplete
    // writes, so any further truncation would lose acknowledged data.
    config.wal.truncate_incomplete_record = Some(false);
    config.wal.flush_batch_wait = Some(BATCH_WAIT);
    Ok(config)
}

/// Returns an error that explains why the log cannot be opened. Errors from the `raft-log` crate do
/// not say which file is damaged or at what offset, so this function scans the log to find out.
fn explain_open_error(dir: &Path, error: io::Error) -> DiskError {
    match repair::find_damage(dir) {
        Err(damage) => damage,
        Ok(()) if error.kind() == io::ErrorKind::InvalidData => {
            DiskError::missing(dir, format!("one of the Raft log files ({error})"))
        }
        // All records match their checksums, and raft-log rejects their order.
        Ok(()) if error.kind() == io::ErrorKind::Other => {
            OtherVersion::new(dir.display(), error).into()
        }
        Ok(()) => DiskError::io("open the log in", dir)(error),
    }
}

/// Checks that the first stored entry directly follows the last purged entry. A gap means that the
/// oldest log file is missing.
fn ensure_no_hole(dir: &Path, log: &RaftLog<LogTypes>) -> Result<(), DiskError> {
    let state = log.log_state();
    let first = LogTypes::next_log_index(state.purged());
    let expected = LogTypes::next_log_index(state.last()).saturating_sub(first);
    let found = log.read(first, first.saturating_add(expected)).count() as u64;
    if found == expected {
        return Ok(());
    }
    let what =
        format!("{} of the {expected} log entries that start at index {first}", expected - found);
    Err(DiskError::missing(dir, what))
}
