//! An in-memory disk that holds the Raft log and the history of a simulated node.
//!
//! Each log and each history still has a directory on the real file system. The directory contains
//! only one file, which stores a reference (an index) to the in-memory data. Moving or removing the
//! directory therefore acts as if the data had been moved or removed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{RangeBounds, RangeInclusive};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;
use roster_storage::disk::{Ack, DiskError, Log, LogMarks, LogOptions, Repair};
use roster_storage::history::{Batch, Pairs, Store, StoreError};
use roster_storage::raft_types::{Entry, EntryPayload, LogId, StoredMembership, Vote};
use roster_storage::volume::Volume;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// The free space that a disk reports when it is not full.
const FREE_BYTES: u64 = 1 << 40;

/// The free space that a full disk reports. This is half of the space that a node keeps in reserve
/// by default.
const FULL_FREE_BYTES: u64 = 128 << 20;

/// The size of a log entry, excluding its command.
const FRAME_BYTES: u64 = 50;

/// The maximum duration of a sync in milliseconds, unless the disk is slowed down. The actual
/// duration is random.
const SYNC_MS_MAX: u64 = 2;

/// A handle to a simulated node's disk. The disk outlives the processes that use it.
#[derive(Clone, Debug, Default)]
pub struct Disk(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    logs: Vec<Arc<Mutex<LogState>>>,
    stores: Vec<StoreContents>,
    slowness: Duration,
    is_full: bool,
    is_failing: bool,
    rejects_log: bool,
    rejects_history: Arc<AtomicBool>,
    /// True if a write or a sync has failed since the log was opened.
    has_failed: bool,
    votes: u64,
}

impl Disk {
    /// Adds this delay to each sync of the log.
    pub fn slow_down(&self, by: Duration) {
        self.0.lock().slowness = by;
    }

    /// Sets whether the disk reports less free space than the node keeps in reserve. Writes still
    /// succeed.
    pub fn set_full(&self, is_full: bool) {
        self.0.lock().is_full = is_full;
    }

    /// Sets whether syncs of the log fail.
    pub fn set_failing(&self, is_failing: bool) {
        self.0.lock().is_failing = is_failing;
    }

    /// Sets whether writes to the log fail with "storage full". This simulates a completely full
    /// disk, where even the space that the node keeps in reserve is gone.
    pub fn reject_log(&self, rejects: bool) {
        self.0.lock().rejects_log = rejects;
    }

    /// Sets whether writes to the history fail.
    pub fn reject_history(&self, rejects: bool) {
        self.0.lock().rejects_history.store(rejects, Ordering::Relaxed);
    }

    /// Returns whether this vote, or a later one, would survive a power failure.
    pub fn has_vote(&self, vote: Vote) -> bool {
        let stored = self.with_log(|log| log.durable.vote);
        stored.is_some_and(|it| {
            it.leader_id == vote.leader_id
                || it.leader_id.term >= vote.leader_id.term + u64::from(!it.committed)
        })
    }

    /// Returns whether the log contains this entry but would lose it in a power failure.
    pub fn has_unsynced(&self, id: LogId) -> bool {
        self.with_log(|log| log.current.contains(id) && !log.durable.contains(id))
    }

    /// Returns whether this entry was ever synced, even if it has been lost since.
    pub fn has_ever_synced(&self, id: LogId) -> bool {
        self.0.lock().logs.iter().any(|log| log.lock().ever_synced.contains(&id))
    }

    /// Returns the disk ids of the voters in all membership entries of the log.
    pub fn voting_disks(&self) -> Vec<String> {
        self.with_log(|log| log.current.memberships(..).flat_map(|it| voting_disks(&it)).collect())
    }

    /// Returns the memberships that follow this entry in the log, committed or not. The result is
    /// empty if the log does not contain the entry.
    pub fn memberships_after(&self, id: LogId) -> Vec<StoredMembership> {
        let Some(log) = self.0.lock().logs.last().cloned() else { return Vec::new() };
        let log = &log.lock().current;
        if log.contains(id) { log.memberships(id.index + 1..).collect() } else { Vec::new() }
    }

    fn with_log<T>(&self, act: impl FnOnce(&mut LogState) -> T) -> T {
        act(&mut self.0.lock().logs.last().expect("the node has a log").lock())
    }

    /// Returns whether a write or a sync has failed since the log was last opened.
    pub fn has_failed(&self) -> bool {
        self.0.lock().has_failed
    }

    /// Returns how many times a vote has been saved.
    pub fn votes(&self) -> u64 {
        self.0.lock().votes
    }

    /// Removes the given number of entries from the end of a stopped node's log, even though they
    /// were synced. If `leaves_trace` is true, the loss looks like a torn write after a power
    /// failure, so the node can detect it. Otherwise the log looks as if an older copy of the
    /// directory had been restored.
    pub fn lose_entries(&self, entries: u64, leaves_trace: bool) {
        self.with_log(|log| {
            log.unsynced.clear();
            let end = log.durable.last().map_or(0, |last| last.index + 1);
            log.durable.remove(end.saturating_sub(entries)..);
            log.durable.committed = log.durable.committed.min(log.durable.last());
            log.is_unverified |= leaves_trace;
        });
    }

    /// Returns whether the log is flagged as unverified, meaning that it may have lost entries.
    /// After a restart, the node must not rely on an unverified log when it votes in an election
    /// (invariant S18).
    pub fn has_unverified_log(&self) -> bool {
        self.0.lock().logs.last().is_some_and(|log| log.lock().is_unverified)
    }

    /// Records that the node must never open its current log again (invariant S18).
    pub fn condemn_log(&self) {
        self.0.lock().logs.last().inspect(|log| log.lock().is_condemned = true);
    }
}

pub fn voting_disks(stored: &StoredMembership) -> Vec<String> {
    let members = stored.membership();
    members.voter_ids().filter_map(|id| Some(members.get_node(&id)?.disk_id.clone())).collect()
}

/// Returns the element of `items` that simulates the log or history stored in `dir`. A file in
/// `dir` contains the element's index. If that file does not exist yet, creates the file and
/// appends a new element.
fn item_of<T: Clone + Default>(dir: &Path, items: &mut Vec<T>) -> T {
    let file = dir.join("simulated");
    if !file.exists() {
        fs::create_dir_all(dir).expect("a directory");
        fs::write(&file, items.len().to_string()).expect("a file");
        items.push(T::default());
    }
    let number: usize = fs::read_to_string(file).expect("a file").parse().expect("a number");
    items[number].clone()
}

impl Volume for Disk {
    fn open_log(
        &self,
        dir: &Path,
        _: LogOptions,
    ) -> Result<(Box<dyn Log>, Vec<Repair>), DiskError> {
        let mut disk = self.0.lock();
        disk.has_failed = false;
        let state = item_of(dir, &mut disk.logs);
        assert!(!state.lock().is_condemned, "S18: a node opens a log that it knew to be outdated");
        state.lock().recover();
        let (syncs, requested) = mpsc::unbounded_channel();
        tokio::spawn(write(self.clone(), state.clone(), requested));
        Ok((Box::new(MemoryLog { disk: self.clone(), state, syncs }), Vec::new()))
    }

    fn open_store(&self, dir: &Path, _: usize) -> Result<Box<dyn Store>, StoreError> {
        let mut disk = self.0.lock();
        Ok(Box::new(MemoryStore(item_of(dir, &mut disk.stores), disk.rejects_history.clone())))
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        Ok(if self.0.lock().is_full { FULL_FREE_BYTES } else { FREE_BYTES })
    }
}

#[derive(Clone, Debug)]
enum Change {
    Append(Entry),
    Vote(Vote),
    Commit(LogId),
    Truncate(u64),
    Purge(LogId),
}

#[derive(Clone, Debug, Default)]
struct Contents {
    entries: BTreeMap<u64, Entry>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    /// The total size of the entries, in bytes.
    bytes: u64,
}

fn size_of(entry: &Entry) -> u64 {
    match &entry.payload {
        EntryPayload::Normal(proposal) => FRAME_BYTES + proposal.command.len() as u64,
        EntryPayload::Blank | EntryPayload::Membership(_) => FRAME_BYTES,
    }
}

impl Contents {
    fn last(&self) -> Option<LogId> {
        self.entries.values().next_back().map(|entry| entry.log_id).or(self.purged)
    }

    fn contains(&self, id: LogId) -> bool {
        self.entries.get(&id.index).is_some_and(|entry| entry.log_id == id)
    }

    fn memberships(
        &self,
        indexes: impl RangeBounds<u64>,
    ) -> impl Iterator<Item = StoredMembership> {
        self.entries.range(indexes).filter_map(|(_, entry)| match &entry.payload {
            EntryPayload::Membership(it) => Some(StoredMembership::new(None, it.clone())),
            EntryPayload::Normal(_) | EntryPayload::Blank => None,
        })
    }

    fn remove(&mut self, indexes: impl RangeBounds<u64>) {
        let removed = self.entries.extract_if(indexes, |_, _| true);
        self.bytes -= removed.map(|(_, entry)| size_of(&entry)).sum::<u64>();
    }

    fn apply(&mut self, change: Change) {
        match change {
            Change::Append(entry) => {
                let is_next = self.last().is_none_or(|last| last.index + 1 == entry.log_id.index);
                assert!(is_next, "S8: {} is appended after {:?}", entry.log_id, self.last());
                self.bytes += size_of(&entry);
                self.entries.insert(entry.log_id.index, entry);
            }
            Change::Vote(vote) => self.vote = Some(vote),
            Change::Commit(id) => self.committed = Some(id),
            Change::Truncate(from) => self.remove(from..),
            Change::Purge(upto) => {
                self.remove(..=upto.index);
                self.purged = self.purged.max(Some(upto));
            }
        }
    }
}

#[derive(Debug, Default)]
struct LogState {
    /// The contents visible to reads.
    current: Contents,
    /// The contents that survive a power failure.
    durable: Contents,
    /// The unsynced changes. Applying them to the `durable` contents gives the `current` contents.
    unsynced: VecDeque<Change>,
    /// The number of changes that have become durable.
    synced: usize,
    ever_synced: BTreeSet<LogId>,
    is_unverified: bool,
    is_condemned: bool,
}

impl LogState {
    fn change_count(&self) -> usize {
        self.synced + self.unsynced.len()
    }

    /// Syncs the first `count` changes to the simulated disk. `count` includes the changes that are
    /// already synced.
    fn sync(&mut self, count: usize) {
        for change in self.unsynced.drain(..count.saturating_sub(self.synced)) {
            if let Change::Append(entry) = &change {
                self.ever_synced.insert(entry.log_id);
            }
            self.durable.apply(change);
            self.synced += 1;
        }
    }

    /// Simulates crash recovery: a random prefix of the unsynced changes survives, and the rest is
    /// lost.
    fn recover(&mut self) {
        let surviving = if fastrand::bool() { 0 } else { fastrand::usize(..=self.unsynced.len()) };
        self.sync(self.synced + surviving);
        self.unsynced.clear();
        self.current = self.durable.clone();
    }
}

/// A request to sync the log. The first field is the total number of changes to the log that must
/// be durable afterwards. The second is an optional acknowledgement to send when the sync is done.
type SyncRequest = (usize, Option<Ack>);

/// Runs the log's writer task. A single sync completes all pending requests (group commit).
async fn write(
    disk: Disk,
    log: Arc<Mutex<LogState>>,
    mut requested: mpsc::UnboundedReceiver<SyncRequest>,
) {
    let mut requests = Vec::new();
    while requested.recv_many(&mut requests, usize::MAX).await > 0 {
        let slowness = disk.0.lock().slowness;
        sleep(slowness + Duration::from_millis(fastrand::u64(1..=SYNC_MS_MAX))).await;
        let has_failed = {
            let mut disk = disk.0.lock();
            disk.has_failed |= disk.is_failing;
            disk.has_failed
        };
        for (count, ack) in requests.drain(..) {
            let result = if has_failed { Err(io::Error::other("the sync failed")) } else { Ok(()) };
            let result = result.map(|()| log.lock().sync(count));
            if let Some(ack) = ack {
                ack.respond(result);
            }
        }
    }
}

struct MemoryLog {
    disk: Disk,
    state: Arc<Mutex<LogState>>,
    syncs: mpsc::UnboundedSender<SyncRequest>,
}

impl MemoryLog {
    fn change(&self, change: Change) -> io::Result<()> {
        let mut disk = self.disk.0.lock();
        if disk.has_failed {
            return Err(io::Error::other("an earlier sync failed"));
        }
        if disk.rejects_log {
            disk.has_failed = true;
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut state = self.state.lock();
        state.current.apply(change.clone());
        state.unsynced.push_back(change);
        Ok(())
    }

    fn begin_sync(&self, ack: Option<Ack>) -> io::Result<()> {
        let count = self.state.lock().change_count();
        self.syncs.send((count, ack)).map_err(|_| io::Error::other("the log writer has stopped"))
    }
}

impl Log for MemoryLog {
    fn marks(&self) -> LogMarks {
        let log = &self.state.lock().current;
        LogMarks { vote: log.vote, purged: log.purged, committed: log.committed, last: log.last() }
    }

    fn read(&self, from: u64, to: u64, take: &mut dyn FnMut(Entry) -> bool) -> io::Result<()> {
        self.state.lock().current.entries.range(from..to).all(|(_, entry)| take(entry.clone()));
        Ok(())
    }

    fn append(&self, entries: Vec<Entry>) -> io::Result<()> {
        entries.into_iter().try_for_each(|entry| self.change(Change::Append(entry)))
    }

    fn save_vote(&self, vote: Vote) -> io::Result<()> {
        self.disk.0.lock().votes += 1;
        self.change(Change::Vote(vote))
    }

    fn commit(&self, committed: LogId) -> io::Result<()> {
        self.change(Change::Commit(committed))
    }

    fn truncate(&self, from: u64) -> io::Result<()> {
        self.change(Change::Truncate(from))
    }

    fn purge(&self, upto: LogId) -> io::Result<()> {
        self.change(Change::Purge(upto))?;
        self.begin_sync(None)
    }

    fn sync(&self, ack: Ack) -> io::Result<()> {
        self.begin_sync(Some(ack))
    }

    fn write(&self) -> io::Result<()> {
        Ok(())
    }

    /// Completes all pending writes immediately, because blocking is not allowed in a simulation.
    fn wait_until_written(&self) -> io::Result<()> {
        if self.disk.has_failed() {
            return Err(io::Error::other("an earlier sync failed"));
        }
        let mut state = self.state.lock();
        let count = state.change_count();
        state.sync(count);
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.state.lock().current.bytes
    }

    fn is_unverified(&self) -> bool {
        self.state.lock().is_unverified
    }

    fn mark_verified(&self) -> io::Result<()> {
        self.state.lock().is_unverified = false;
        Ok(())
    }
}

type StoreContents = Arc<Mutex<BTreeMap<Vec<u8>, Vec<u8>>>>;

/// An in-memory store whose writes are immediately durable. Writes fail while the `AtomicBool` is
/// set.
#[derive(Debug)]
struct MemoryStore(StoreContents, Arc<AtomicBool>);

impl Store for MemoryStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.0.lock().get(key).cloned())
    }

    fn all(&self, prefix: &[u8]) -> Result<Pairs, StoreError> {
        let pairs = self.0.lock();
        let found = pairs.range(prefix.to_vec()..).take_while(|(key, _)| key.starts_with(prefix));
        Ok(found.map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn keys(&self, range: RangeInclusive<Vec<u8>>) -> Result<Vec<Vec<u8>>, StoreError> {
        Ok(self.0.lock().keys().filter(|key| range.contains(*key)).cloned().collect())
    }

    fn write(&self, batch: Batch) -> Result<(), StoreError> {
        if self.1.load(Ordering::Relaxed) {
            return Err(StoreError::Io("no space is left on the disk".into()));
        }
        let mut pairs = self.0.lock();
        for (key, value) in batch.0 {
            match value {
                Some(value) => pairs.insert(key, value),
                None => pairs.remove(&key),
            };
        }
        Ok(())
    }

    fn bytes_on_disk(&self) -> Result<u64, StoreError> {
        Ok(self.0.lock().iter().map(|(key, value)| (key.len() + value.len()) as u64).sum())
    }

    fn close(self: Box<Self>) -> Result<(), StoreError> {
        Ok(())
    }
}
