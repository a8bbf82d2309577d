//! The Raft log and the vote: openraft's log storage, implemented with the `raft-log` crate.
//!
//! Entries, votes, the committed index and purges are written to one sequence of records, in the
//! order of the calls. A writer thread of the crate writes and fsyncs them, and [`Ack`] notifies
//! openraft. After a failed write that thread ends: pending writes and all later calls fail, and
//! openraft stops the node.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use parking_lot::RwLock;
use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::chunked_wal::ChunkedWal;
use raft_log::codeq::Span;
use raft_log::{RaftLog, RaftWalTypes, Segment, Types};

use super::codec::{Ack, LogTypes, StoredLogId, StoredPayload, StoredVote, WriterCallback};
use super::freeing::OpenFiles;
use super::measures::log_times;
use super::repair::{self, Repair};
use super::synced::Synced;
use super::{DiskError, ensure_dir};
use crate::raft_types::{Entry, LogId, TypeConfig, Vote};
use roster_registry::histogram::Histogram;
use roster_registry::limits::COMMAND_BYTES_MAX;

/// The maximum size of the commands in one read for replication, so that a lagging follower gets
/// pieces that can be sent within one Raft heartbeat interval.
const READ_BYTES_MAX: u64 = 1024 * 1024;

/// The approximate size of an entry without its command, which counts towards [`READ_BYTES_MAX`].
const ENTRY_OVERHEAD_BYTES: u64 = 128;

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
    /// removes whole chunks only; each new chunk costs a sync of the folder.
    pub chunk_bytes: usize,
    /// The total size of the commands in the in-memory cache of log entries. Older entries are read
    /// from their files.
    ///
    /// The cache must be larger than a chunk and one command. `raft-log` cannot read the newest
    /// chunk, and yet may drop that chunk's entries from the cache if they replace entries of a
    /// later term.
    pub cache_bytes: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        let chunk_bytes = 4 * 1024 * 1024;
        Self { chunk_bytes, cache_bytes: chunk_bytes + 2 * COMMAND_BYTES_MAX }
    }
}

/// The Raft log of this node. Clones share it.
#[derive(Clone)]
pub struct LogStore {
    folder: Arc<Path>,
    log: Arc<RwLock<RaftLog<LogTypes>>>,
    /// True if the committed index has changed since the last [`Self::write_committed`].
    has_unwritten_commit: Arc<AtomicBool>,
    synced: Arc<Synced>,
    times: Arc<Histogram>,
}

impl LogStore {
    /// Opens the log, creating it if it does not exist. Also returns the repairs made: writes that
    /// a crash left incomplete are moved from the end of the log to separate files.
    pub fn open(folder: &Path, options: LogOptions) -> Result<(Self, Vec<Repair>), DiskError> {
        ensure_dir(folder)?;
        let config = config(folder, options)?;
        let repairs = {
            let _lock = ChunkedWal::<RaftWalTypes<LogTypes>>::acquire_lock(&config.wal)
                .map_err(DiskError::io("lock", folder))?;
            repair::prepare(folder)?
        };
        let log = RaftLog::open(Arc::new(config)).map_err(|e| explain_open_error(folder, e))?;
        ensure_no_hole(folder, &log)?;
        let synced = Arc::new(Synced::open(folder, repair::sync_newest(folder)?)?);
        let times = Arc::new(log_times());
        let (log, has_unwritten_commit) = (Arc::new(RwLock::new(log)), Arc::default());
        Ok((Self { folder: folder.into(), log, has_unwritten_commit, synced, times }, repairs))
    }

    /// Returns whether the log may have lost acknowledged data: this start or an earlier one removed
    /// a part of it that cannot be proved to be an incomplete write.
    pub fn is_in_doubt(&self) -> bool {
        self.folder.join(repair::IN_DOUBT).exists()
    }

    /// Records that the log lacks nothing that the node may have acknowledged before its start.
    /// Waits for queued writes first, since they may be what it lacked.
    pub fn end_doubt(&self) -> io::Result<()> {
        self.wait_until_written()?;
        std::fs::remove_file(self.folder.join(repair::IN_DOUBT))
    }

    /// Syncs the log, whose last record is `last`, and then notifies `flushed`.
    fn sync(
        &self,
        log: &mut RaftLog<LogTypes>,
        last: Segment,
        flushed: IOFlushed<TypeConfig>,
    ) -> io::Result<()> {
        let ack = Ack::new(flushed, &self.times);
        log.flush(true, Some(WriterCallback::Answer(self.synced.clone(), last.end().0, ack)))
    }

    /// The last entry that was purged.
    pub fn purged(&self) -> Option<LogId> {
        self.log.read().log_state().purged().map(|id| id.0)
    }

    /// The size of the log on disk, in bytes.
    pub fn bytes(&self) -> u64 {
        self.log.read().on_disk_size()
    }

    /// Returns a histogram of the nanoseconds that each append and vote took to become durable.
    pub fn times(&self) -> &Histogram {
        &self.times
    }

    /// Reads the entries with the indexes `from..to`.
    pub(super) fn read(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        self.log.read().read(from, to).map(entry).collect()
    }

    /// Writes the committed index to the log's file without a sync, if it has changed since the
    /// last call. A restarted node applies the log up to that index without waiting for a leader.
    pub fn write_committed(&self) -> io::Result<()> {
        if self.has_unwritten_commit.swap(false, Ordering::Relaxed) {
            self.log.write().flush(false, None)
        } else {
            Ok(())
        }
    }

    /// Waits until the writer has finished everything queued so far. For tests and a clean
    /// shutdown.
    pub fn wait_until_written(&self) -> io::Result<()> {
        self.log.read().wait_worker_idle()
    }
}

fn config(folder: &Path, options: LogOptions) -> Result<raft_log::Config, DiskError> {
    let text = folder.to_str().ok_or_else(|| {
        DiskError::io("use", folder)(io::Error::other("the path of the data folder must be UTF-8"))
    })?;
    let mut config = raft_log::Config::new(text);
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

/// Explains why the log cannot be opened. Scans for the damaged file and offset, which the crate's
/// errors do not include.
fn explain_open_error(folder: &Path, error: io::Error) -> DiskError {
    match repair::find_damage(folder) {
        Err(damage) => damage,
        Ok(()) if error.kind() == io::ErrorKind::InvalidData => {
            DiskError::missing(folder, format!("a file of the log ({error})"))
        }
        Ok(()) => DiskError::io("open the log in", folder)(error),
    }
}

/// Checks that the entries begin right after the purged ones. They do not if the oldest file is
/// missing.
fn ensure_no_hole(folder: &Path, log: &RaftLog<LogTypes>) -> Result<(), DiskError> {
    let state = log.log_state();
    let first = LogTypes::next_log_index(state.purged());
    let expected = LogTypes::next_log_index(state.last()).saturating_sub(first);
    let found = log.read(first, first.saturating_add(expected)).count() as u64;
    if found == expected {
        return Ok(());
    }
    let what = format!("{} of the {expected} entries from {first} on", expected - found);
    Err(DiskError::missing(folder, what))
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (from, to) = half_open(&range);
        self.read(from, to)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.log.read().log_state().vote().map(|vote| vote.0))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let log = self.log.read();
        let mut entries = Vec::new();
        let mut bytes = 0;
        for record in log.read(start, end.max(start)) {
            bytes += record
                .as_ref()
                .map_or(0, |(_, payload)| ENTRY_OVERHEAD_BYTES + payload.command_bytes());
            if bytes > READ_BYTES_MAX && !entries.is_empty() {
                break;
            }
            entries.push(entry(record)?);
        }
        Ok(entries)
    }
}

fn entry(record: io::Result<(StoredLogId, StoredPayload)>) -> io::Result<Entry> {
    record.map(|(id, payload)| Entry { log_id: id.0, payload: payload.0 })
}

/// Converts a range to `from..to`, with `to` not below `from`.
fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to.max(from))
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let log = self.log.read();
        let state = log.log_state();
        Ok(LogState {
            last_purged_log_id: state.purged().map(|id| id.0),
            last_log_id: state.last().map(|id| id.0),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (sender, written) = TypeConfig::oneshot();
        {
            let mut log = self.log.write();
            let last = log.save_vote(StoredVote(*vote))?;
            self.sync(&mut log, last, IOFlushed::signal(sender))?;
        }
        written.await.map_err(io::Error::other)?
    }

    /// Buffers the committed index, which reaches the file with the next entry or with
    /// [`Self::write_committed`]. A write of its own would wake the writer thread twice per entry.
    /// If a crash loses the index, the restarted node waits for the leader to send it again.
    ///
    /// Skips an index beyond the end of the log. That occurs after a snapshot was installed, and
    /// the snapshot contains all entries up to that index.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut log = self.log.write();
        match committed.map(StoredLogId) {
            Some(id) if Some(&id) <= log.log_state().last() => {
                log.commit(id)?;
                self.has_unwritten_commit.store(true, Ordering::Relaxed);
                Ok(())
            }
            Some(_) | None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.log.read().log_state().committed().map(|id| id.0))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let records =
            entries.into_iter().map(|e| (StoredLogId(e.log_id), StoredPayload(e.payload)));
        let mut log = self.log.write();
        let last = log.append(records)?;
        self.sync(&mut log, last, callback)
    }

    /// Removes the entries after `last`, and waits until that is durable. The wait is needed
    /// because openraft may next install a snapshot that is older than the removed entries. If a
    /// crash then brought these entries back, openraft would refuse to start with this log.
    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let (sender, written) = TypeConfig::oneshot();
        {
            let mut log = self.log.write();
            if last >= log.log_state().last().map(|id| id.0) {
                return Ok(());
            }
            let truncation = log.truncate(last.map_or(0, |id| id.index + 1))?;
            self.sync(&mut log, truncation, IOFlushed::signal(sender))?;
        }
        written.await.map_err(io::Error::other)?
    }

    /// Purges the entries up to `upto`. Also requests a sync, because `raft-log` removes old log
    /// files only after the purge is durable. A separate thread frees the files' disk space.
    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        // Holds the log's files open during the purge, so that removing them does not free their
        // disk space yet, which would delay writes. If listing them fails, accepts that delay.
        let held = OpenFiles::open(repair::chunks(&self.folder).unwrap_or_default());
        let mut log = self.log.write();
        log.purge(StoredLogId(upto))?;
        log.flush(true, None)?;
        log.flush(false, Some(WriterCallback::Free(held)))
    }
}
