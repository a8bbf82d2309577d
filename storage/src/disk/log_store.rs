//! Implements openraft's log storage on top of a [`Log`]. It stores the Raft log and the node's
//! vote. This module decides which writes are synced to disk, and which calls wait for the sync.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use roster_probes::limit;

use super::codec::Ack;
use super::measures::log_times;
use super::{DiskError, LogOptions, Repair};
use crate::raft_types::{Entry, EntryPayload, LogId, TypeConfig, Vote};
use crate::volume::Volume;
use roster_registry::histogram::Histogram;

/// The maximum total size of the commands returned by one read for replication. It keeps each
/// message to a lagging follower small enough to be sent within one Raft heartbeat interval.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// The approximate size of a log entry, excluding its command. This overhead is added for each
/// entry when a read is checked against [`READ_BYTES_MAX`].
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// A write-ahead log. Reads see each change immediately. Changes become durable in the order of the
/// calls, at the latest with the next [`Log::sync`]. After a failed write, all later writes fail.
pub trait Log: Send + Sync {
    fn marks(&self) -> LogMarks;

    /// Calls the `take` callback for each entry in the index range `from..to`. Stops early if the
    /// callback returns false.
    fn read(&self, from: u64, to: u64, take: &mut dyn FnMut(Entry) -> bool) -> io::Result<()>;

    fn append(&self, entries: Vec<Entry>) -> io::Result<()>;

    fn save_vote(&self, vote: Vote) -> io::Result<()>;

    fn commit(&self, committed: LogId) -> io::Result<()>;

    /// Removes the entry at index `from` and all later entries.
    fn truncate(&self, from: u64) -> io::Result<()>;

    /// Removes the entries up to `upto`, and frees their space.
    fn purge(&self, upto: LogId) -> io::Result<()>;

    /// Starts syncing all changes to disk, and completes `ack` once they are durable.
    fn sync(&self, ack: Ack) -> io::Result<()>;

    /// Starts writing all changes to the file, without syncing them.
    fn write(&self) -> io::Result<()>;

    /// Blocks until all pending writes and syncs have completed.
    fn wait_until_written(&self) -> io::Result<()>;

    /// The size of the log on disk, in bytes.
    fn bytes(&self) -> u64;

    /// See [`LogStore::is_unverified`].
    fn is_unverified(&self) -> bool;

    fn mark_verified(&self) -> io::Result<()>;
}

/// The vote stored in a [`Log`], and the ids of its last purged, committed and appended entries.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogMarks {
    pub vote: Option<Vote>,
    pub purged: Option<LogId>,
    pub committed: Option<LogId>,
    pub last: Option<LogId>,
}

/// The Raft log of this node. Clones share it.
#[derive(Clone)]
pub struct LogStore {
    log: Arc<dyn Log>,
    /// True if the committed index has changed since the last [`Self::write_committed`].
    has_unwritten_commit: Arc<AtomicBool>,
    times: Arc<Histogram>,
}

impl LogStore {
    /// See [`Volume::open_log`].
    pub fn open(
        volume: &dyn Volume,
        dir: &Path,
        options: LogOptions,
    ) -> Result<(Self, Vec<Repair>), DiskError> {
        let (log, repairs) = volume.open_log(dir, options)?;
        let times = Arc::new(log_times());
        Ok((Self { log: log.into(), has_unwritten_commit: Arc::default(), times }, repairs))
    }

    /// Returns whether the log is unverified, meaning that it may have lost acknowledged data. The
    /// log becomes unverified when the node removes an unreadable tail at startup but cannot prove
    /// that the tail was an incomplete write. This status persists across restarts.
    pub fn is_unverified(&self) -> bool {
        self.log.is_unverified()
    }

    /// Marks the log as verified. A verified log contains every entry that the node may have
    /// acknowledged before it restarted.
    ///
    /// Waits for queued writes first, since they may restore entries that were lost.
    pub fn mark_verified(&self) -> io::Result<()> {
        self.wait_until_written()?;
        self.log.mark_verified()
    }

    /// Waits until all changes are durable.
    async fn sync(&self) -> io::Result<()> {
        let (sender, written) = TypeConfig::oneshot();
        self.log.sync(Ack::new(IOFlushed::signal(sender), &self.times))?;
        written.await.map_err(io::Error::other)?
    }

    /// The last entry that was purged.
    pub fn purged(&self) -> Option<LogId> {
        self.log.marks().purged
    }

    /// The size of the log on disk, in bytes.
    pub fn bytes(&self) -> u64 {
        self.log.bytes()
    }

    /// Returns a histogram of the nanoseconds that each append and vote took to become durable.
    pub fn times(&self) -> &Histogram {
        &self.times
    }

    /// Reads the entries with the indexes `from..to`, up to a total size of `bytes_max`. The first
    /// entry is returned even if it is larger.
    pub(super) fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        self.log.read(from, to.max(from), &mut |entry| {
            bytes += ENTRY_OVERHEAD_BYTES;
            if let EntryPayload::Normal(proposal) = &entry.payload {
                bytes += proposal.command.len();
            }
            let fits = bytes <= bytes_max || entries.is_empty();
            entries.extend(fits.then_some(entry));
            fits
        })?;
        Ok(entries)
    }

    /// Writes the committed index to the log's file without a sync, if it has changed since the
    /// last call. A restarted node applies the log up to that index without waiting for a leader.
    pub fn write_committed(&self) -> io::Result<()> {
        if self.has_unwritten_commit.swap(false, Ordering::Relaxed) {
            self.log.write()
        } else {
            Ok(())
        }
    }

    /// Waits until the writer has finished everything queued so far. For tests and a clean
    /// shutdown.
    pub fn wait_until_written(&self) -> io::Result<()> {
        self.log.wait_until_written()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (from, to) = half_open(&range);
        self.read(from, to, usize::MAX)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.log.marks().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, limit!(READ_BYTES_MAX))
    }
}

/// Converts a range to `from..to`.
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
    (from, to)
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let LogMarks { purged, last, .. } = self.log.marks();
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.log.save_vote(*vote)?;
        self.sync().await
    }

    /// Buffers the committed index. It is written to the file together with the next entry, or by
    /// [`Self::write_committed`]. Writing it separately would wake the writer thread twice per
    /// entry. If the index is lost in a crash, the restarted node waits for the leader to send it
    /// again.
    ///
    /// Skips an index beyond the end of the log. That occurs after a snapshot was installed, and
    /// the snapshot contains all entries up to that index.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        if let Some(committed) = committed.filter(|_| committed <= self.log.marks().last) {
            self.log.commit(committed)?;
            self.has_unwritten_commit.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.log.marks().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        self.log.append(entries.into_iter().collect())?;
        self.log.sync(Ack::new(callback, &self.times))
    }

    /// Removes the entries after `last`, and waits until that is durable. The wait is needed
    /// because openraft may next install a snapshot that is older than the removed entries. If a
    /// crash then brought these entries back, openraft would refuse to start with this log.
    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        if last >= self.log.marks().last {
            return Ok(());
        }
        self.log.truncate(last.map_or(0, |id| id.index + 1))?;
        self.sync().await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.log.purge(upto)
    }
}
