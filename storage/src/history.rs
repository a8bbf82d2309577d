//! The event history: the changes that clients can watch, retained on disk for longer than in
//! memory.
//!
//! It is derived from this node's Raft log and stored in blocks of consecutive changes
//! (`block.rs`), in sled. Each block has a *row*, an index record (`keys.rs`). The covered revisions
//! are a list of ranges (`ranges.rs`).
//! **Loss is never silent**: a reader gets every change of a range, or an error that names the
//! missing revisions and the reason.
//!
//! A node has several histories, each with its own limits, in one database (`section.rs`). They are
//! opened, disabled and set aside together.
//!
//! # How this is ensured
//!
//! - Each block states the range of revisions that it covers, and has a checksum. It begins where
//!   the previous one ended, or there is a gap. A block that turns out to be unreadable is
//!   immediately removed from the covered ranges, whatever its row says.
//! - A reader skips a block only if the block's row lists none of the apps and locks that the
//!   reader wants. The same row says which revisions are covered, so losing the row causes a
//!   visible gap. A separate index of apps could lose an entry without anybody noticing.
//! - Only synced changes are covered: [`History::append`] buffers changes in memory,
//!   [`History::sync`] writes them. After that they survive a crash. A power failure can leave
//!   sled's file unreadable; the history is then set aside, and the loss is reported.
//! - Changes that were never appended leave a gap, since the next block begins later. The reason
//!   for the gap is stored, so that readers and operators learn it.
//!
//! # Failures
//!
//! If the directory cannot be opened, sled panicked in it, or [`OPENINGS_MAX`] attempts in a row to
//! open it did not finish, it is renamed to `<directory>.damaged-<n>` and a new history begins. The
//! newest [`SET_ASIDE_MAX`] damaged directories are retained. An error at run time disables the
//! history until the next restart. It never stops the node, whose state does not depend on the
//! history.
//!
//! # Limitations
//!
//! A damaged block is not fetched from another node. If the changes of one log entry take more than
//! 64 MiB, they are omitted, which leaves a gap.

mod block;
mod dir;
mod keys;
mod ranges;
mod section;
mod sled_store;
mod store;

use std::collections::VecDeque;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use roster_probes::{limit, sometimes};

use crate::volume::Volume;
use block::{Block, Builder, Checked};
use dir::Contents;
use keys::{GapRecord, Key, Mark, Row, after, before};
use ranges::{Coverage, Lookup};
use roster_registry::binary::OtherVersion;
use roster_registry::events::{Change, EventFilter, Kinds};
use roster_registry::names::Revision;
use section::Section;

pub use dir::{OPENINGS_MAX, SET_ASIDE_MAX};
pub(crate) use sled_store::Sled;
pub use store::{Batch, Pairs, Store, StoreError};

/// Maximum plausible clock skew in milliseconds. If a change's timestamp is further than this ahead
/// of the node's clock, the timestamp is assumed to be wrong. Searches by time and the retention
/// limits ignore such timestamps. Otherwise a single change dated next year would disrupt both for
/// a year.
const AHEAD_MS_MAX: u64 = 3_600_000;

/// A search that converts a wall-clock time to a revision. Every change made after that time has a
/// higher revision than the result. Call [`Self::observe`] for every change, oldest first.
///
/// A change gets its timestamp from the leader that proposed it, and the clocks of two leaders may
/// differ by minutes. If the timestamps go backwards at some change, the real time of that change
/// is unknown. The search never returns the revision of such a change.
#[derive(Clone, Copy, Debug)]
pub struct Since {
    wall_ms: u64,
    /// The latest plausible timestamp. Later timestamps are ignored, see [`AHEAD_MS_MAX`].
    plausible_ms: u64,
    /// The highest timestamp seen so far that is at or before `wall_ms`, the time being searched
    /// for.
    latest_ms: u64,
    after: Revision,
    found: bool,
}

impl Since {
    /// Starts a search for the changes made after the time `wall_ms`. `now_ms` is the current time
    /// on this node. Both are in milliseconds since 1970.
    pub fn new(wall_ms: u64, now_ms: u64) -> Self {
        let plausible_ms = now_ms.max(wall_ms).saturating_add(AHEAD_MS_MAX);
        Self { wall_ms, plausible_ms, latest_ms: 0, after: Revision(0), found: false }
    }

    pub fn observe(&mut self, change: &Change) {
        let at = change.at;
        if at.stamp.wall_ms > self.plausible_ms {
            return;
        }
        self.found |= at.stamp.wall_ms > self.wall_ms;
        if !self.found && at.stamp.wall_ms >= self.latest_ms {
            self.latest_ms = at.stamp.wall_ms;
            self.after = at.revision;
        }
    }

    /// Returns whether the search is complete, so that the caller can stop calling
    /// [`Self::observe`].
    pub fn is_done(&self) -> bool {
        self.found
    }

    /// Returns the revision that was found for the requested time. Every change made after that
    /// time has a higher revision.
    pub fn after(&self) -> Revision {
        self.after
    }
}

/// The retention limits. If either is exceeded, the oldest blocks are removed; the newest block
/// always stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryLimits {
    /// The maximum total size of the stored blocks of changes, after compression. The directory
    /// uses about twice this much disk space, because sled reuses a segment of its file only once
    /// half of the segment is outdated. sled's file does not shrink when blocks are removed.
    pub bytes_max: u64,
    /// The maximum age of a stored change, in milliseconds. The age is based on the change's
    /// wall-clock timestamp.
    pub age_max_ms: u64,
}

/// Size limits for the blocks in which the history stores changes on disk. Only tests change the
/// defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The maximum size of a block, uncompressed.
    pub block_bytes: usize,
    /// A block that is smaller than this (uncompressed) keeps accepting changes after it has been
    /// synced. The next sync rewrites the block with the added changes. This prevents a slow
    /// trickle of changes from creating one block per change.
    pub growing_bytes: usize,
    /// The maximum size of a value in sled. A larger block is split into several values.
    pub value_bytes: usize,
    /// sled's segment size. It must be more than four times the maximum size of a sled page. A page
    /// holds up to 17 values of `value_bytes` each. If the segments were smaller, sled would write
    /// large pages to separate files, which it never syncs.
    pub segment_bytes: usize,
}

impl Default for Sizes {
    fn default() -> Self {
        Self {
            block_bytes: 256 * 1024,
            growing_bytes: 32 * 1024,
            // Measured: raising `value_bytes` to 32 KiB and `segment_bytes` to 4 MiB saved no CPU
            // time and took 50 % more disk space.
            value_bytes: 7 * 1024,
            segment_bytes: 512 * 1024,
        }
    }
}

/// The maximum number of blocks that one read decodes. Bounds the duration of a read whose filter
/// matches few changes or none.
const BLOCKS_PER_READ_MAX: usize = 32;

/// The maximum number of blocks that one sync removes to enforce the retention limits. The next
/// sync removes the rest.
const TRIM_BLOCKS_MAX: usize = 256;

/// Maximum number of bytes by which one sync may shrink the history (bytes removed minus bytes
/// added). Large deletions are expensive, because sled rewrites every affected page and frees
/// nothing until the batch ends. In one test, removing 56 MiB in a single batch used 160 MiB of
/// memory and grew sled's file by 79 MiB.
const TRIM_BYTES_MAX: u64 = 1024 * 1024;

/// The number of newest blocks that are checked for damage when the history is opened.
const CHECKED_AT_OPEN: usize = 16;

/// The number of recently read blocks that are cached in decoded form, so that several readers of
/// the same revisions decode them only once.
const DECODED_MAX: usize = 4;

/// The maximum number of messages waiting to be logged. Further ones are dropped.
const NOTES_MAX: usize = 64;

/// The reason for missing revisions. The discriminants are stored on disk: never change them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapReason {
    /// The history writer fell behind: the node dropped the changes from its in-memory cache of
    /// recent changes (the watch cache) before they were written.
    Overflow = 1,
    /// The state was replaced by a snapshot from the leader.
    SnapshotInstalled = 2,
    /// The changes were written, but cannot be read any more.
    Damaged = 3,
    /// The event history was not running, or had been disabled by an error.
    Failed = 4,
    /// The changes of one log entry were too large to store.
    TooLarge = 5,
    /// The revisions are beyond the retention limits.
    BeyondRetention = 6,
    /// The revisions are newer than the last written one.
    NotYet = 7,
    /// The changes are intact, but this version of Roster cannot read them. This reason is never
    /// written to disk.
    OtherVersion = 8,
}

impl GapReason {
    pub const ALL: [Self; 8] = [
        Self::Overflow,
        Self::SnapshotInstalled,
        Self::Damaged,
        Self::Failed,
        Self::TooLarge,
        Self::BeyondRetention,
        Self::NotYet,
        Self::OtherVersion,
    ];

    /// Returns a human-readable description, for error and log messages.
    pub fn description(self) -> &'static str {
        match self {
            Self::Overflow => "the history writer fell behind",
            Self::SnapshotInstalled => "a snapshot was installed",
            Self::Damaged => "damaged on disk",
            Self::Failed => "history recording had failed or was not running",
            Self::TooLarge => "too large to store",
            Self::BeyondRetention => "older than the retention limits",
            Self::NotYet => "not written yet",
            Self::OtherVersion => "written by another version of Roster",
        }
    }
}

/// A range of revisions, from `after` (exclusive) to `upto` (inclusive), in which some or all
/// changes are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the changes after revision {after} up to {upto} are missing: {}", reason.description())]
pub struct Gap {
    pub after: Revision,
    pub upto: Revision,
    pub reason: GapReason,
}

/// The reason why the history cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// Another process still has the directory locked. The caller may retry.
    #[error("the history in {} is in use: {why}", dir.display())]
    Busy { dir: PathBuf, why: String },
    #[error(
        "the history in {} is disabled until the next restart: {why}. The registry keeps running; \
         changes made until then will be missing from this node's history", dir.display()
    )]
    Failed { dir: PathBuf, why: String },
    #[error(transparent)]
    OtherVersion(OtherVersion),
}

impl HistoryError {
    fn of(dir: &Path, error: StoreError) -> Self {
        match error {
            StoreError::OtherVersion(why) => {
                let why = format!(
                    "{why}. Alternatively, delete the directory to discard this node's past events"
                );
                Self::OtherVersion(OtherVersion::new(dir.display(), why))
            }
            other => Self::Failed { dir: dir.to_owned(), why: other.to_string() },
        }
    }
}

/// The result of a read: the matching changes, and the revision that the read has reached. The list
/// contains every matching change from the start of the read up to that revision.
pub type ChangesRead = Result<(Vec<Arc<Change>>, Revision), Gap>;

/// A node's event history. One thread appends and syncs changes, and any number of threads can read
/// them.
pub struct History {
    dir: PathBuf,
    limits: HistoryLimits,
    sizes: Sizes,
    store: Section,
    /// The changes that the next sync writes. A sync holds this lock while it writes. Readers take
    /// it only after a failed read. Lock order: `pending`, then `coverage`.
    pending: Mutex<Pending>,
    coverage: RwLock<Coverage>,
    decoded: Mutex<VecDeque<Decoded>>,
    notes: Mutex<Vec<String>>,
}

/// The state that is not on disk yet.
#[derive(Debug, Default)]
struct Pending {
    closed: Vec<Block>,
    /// The block that the next change will be added to. `None` before the first change.
    filling: Option<Builder>,
    /// True if the `filling` block has grown since the last sync, so the next sync must write it.
    filling_grew: bool,
    /// Newly found gaps (ranges of revisions missing from the history) whose cause is known. Each
    /// gap is paired with its first missing revision.
    gap_records: Vec<(Revision, GapRecord)>,
    /// The blocks that became unreadable, each identified by its first revision. The next sync
    /// deletes them.
    lost: Vec<Revision>,
    /// A scratch buffer for encoding one change at a time.
    scratch: Vec<u8>,
}

/// A block that was read recently.
struct Decoded {
    from: Revision,
    upto: Revision,
    changes: Arc<[Arc<Change>]>,
}

impl History {
    /// Opens or creates the event histories in `dir`. This can take a long time.
    ///
    /// One directory can hold several histories, and each element of `limits` configures one of
    /// them. The element's index identifies the history on disk.
    ///
    /// If the directory is damaged, it is renamed and the histories start empty. Call
    /// [`Self::take_log_messages`] on the first history to get a message about the damage.
    ///
    /// For an existing directory, `sizes` must be the same as when the directory was created.
    pub fn open(
        volume: &dyn Volume,
        dir: &Path,
        limits: &[HistoryLimits],
        sizes: Sizes,
    ) -> Result<Vec<Self>, HistoryError> {
        let open = || {
            let mut notes = Vec::new();
            let all = dir::open(volume, dir, sizes, limits.len(), &mut notes)?;
            let opened = |(contents, limits): (_, &_)| {
                Self::opened(dir, contents, *limits, sizes, std::mem::take(&mut notes))
            };
            all.into_iter().zip(limits).map(opened).collect()
        };
        match open() {
            // The first attempt found damage and marked the directory; the second one sets the directory
            // aside and starts an empty history.
            Err(HistoryError::Failed { .. }) if dir::is_marked_broken(dir) => open(),
            opened => opened,
        }
    }

    fn opened(
        dir: &Path,
        Contents { store, rows, gap_records, lost }: Contents,
        limits: HistoryLimits,
        sizes: Sizes,
        mut notes: Vec<String>,
    ) -> Result<Self, HistoryError> {
        let mut pending = Pending { lost, ..Pending::default() };
        let mut coverage = Coverage::default();
        for row in rows {
            if let Err(row) = coverage.insert(row) {
                let from = row.from;
                let dir = dir.display();
                notes.push(format!(
                    "the history in {dir} has two blocks with changes after revision {from}: \
                     one is ignored"
                ));
                pending.lost.push(row.first());
            }
        }
        gap_records
            .into_iter()
            .for_each(|(first, record)| coverage.insert_gap_record(first, record));
        let history = Self {
            dir: dir.to_owned(),
            limits,
            sizes,
            store,
            pending: Mutex::new(pending),
            coverage: RwLock::new(coverage),
            decoded: Mutex::default(),
            notes: Mutex::new(notes),
        };
        history.check_newest();
        history.check_enabled()?;
        let end = history.newest();
        history.pending.lock().filling = end.map(Builder::starting_after);
        Ok(history)
    }

    /// Checks the newest blocks for damage, and marks damaged ones as missing. The history writer
    /// then resumes after the last intact block. If the node still has the lost changes in memory,
    /// the writer stores them again.
    fn check_newest(&self) {
        let rows: Vec<_> =
            self.coverage.read().rows().rev().take(CHECKED_AT_OPEN).cloned().collect();
        for row in rows {
            // A failed read marks the block as a gap, which readers then see. But the writer must
            // not overwrite blocks that another version wrote.
            if let Err(gap @ Gap { reason: GapReason::OtherVersion, .. }) = self.changes(&row) {
                self.fail(StoreError::OtherVersion(gap.to_string()));
            }
        }
    }

    // Methods that write.

    /// Returns the newest appended revision, whether or not it has been synced. Returns `None` if
    /// nothing has been appended yet.
    pub fn appended(&self) -> Option<Revision> {
        self.pending.lock().filling.as_ref().map(Builder::upto)
    }

    /// Returns the latest wall-clock timestamp in the newest block, in milliseconds since 1970, or
    /// 0 if that block has no changes.
    pub fn newest_ms(&self) -> Option<u64> {
        self.coverage.read().rows().next_back().map(|row| row.newest_ms)
    }

    /// Buffers changes in memory until the next sync. The caller must pass all changes in the
    /// revision range `(from, upto]`. Changes that the history already has are skipped. If the
    /// history ends before the start of this range, the revisions in between are recorded as a gap.
    pub fn append(&self, from: Revision, upto: Revision, changes: &[Arc<Change>]) {
        self.note_gap(from, GapReason::Overflow);
        let mut pending = self.pending.lock();
        let Pending { closed, filling, filling_grew, gap_records, scratch, .. } = &mut *pending;
        let filling = filling.get_or_insert_with(|| Builder::starting_after(from));
        for change in changes.iter().filter(|change| change.visible().next().is_some()) {
            let revision = change.at.revision;
            if revision <= filling.upto() {
                continue;
            }
            scratch.clear();
            if block::encode(change, scratch).is_none() {
                filling.advance_to(before(revision).unwrap_or_default());
                close(filling, closed, revision, self.sizes);
                gap_records
                    .push((revision, GapRecord { upto: revision, reason: GapReason::TooLarge }));
                self.note(format!(
                    "the changes of revision {revision} take more than {} MiB and are left out of \
                     the history",
                    block::CHANGE_BYTES_MAX >> 20
                ));
                continue;
            }
            if filling.raw_bytes() + scratch.len() > limit!(self.sizes.block_bytes)
                && filling.raw_bytes() > 0
            {
                let end = filling.upto();
                close(filling, closed, end, self.sizes);
            }
            filling.push(change, scratch);
            *filling_grew = true;
        }
        if upto > filling.upto() {
            filling.advance_to(upto);
            *filling_grew = true;
        }
    }

    /// Records a gap, with its reason, from the last appended revision up to `upto`. Does nothing
    /// in a new history to which nothing has been appended yet.
    pub fn note_gap(&self, upto: Revision, reason: GapReason) {
        let mut pending = self.pending.lock();
        let Pending { closed, filling: Some(filling), filling_grew, gap_records, .. } =
            &mut *pending
        else {
            return;
        };
        let end = filling.upto();
        if upto <= end {
            return;
        }
        close(filling, closed, upto, self.sizes);
        *filling_grew = false;
        let record = GapRecord { upto, reason };
        gap_records.push((after(end), record));
        // Readers need the reason now; the next sync, which writes it to disk, may come much later.
        self.coverage.write().insert_gap_record(after(end), record);
        let gap = Gap { after: end, upto, reason };
        self.note(format!("the history has a gap: {gap}"));
    }

    /// The approximate number of bytes that the next sync writes.
    pub fn pending_bytes(&self) -> usize {
        let pending = self.pending.lock();
        let closed: u64 = pending.closed.iter().map(|block| block.row.bytes).sum();
        let filling = pending.filling.as_ref().filter(|_| pending.filling_grew);
        closed as usize + filling.map_or(0, Builder::raw_bytes)
    }

    /// Writes all appended changes; they are on disk when this returns. Also removes the
    /// oldest blocks beyond the retention limits. `now_ms` is the wall time.
    pub fn sync(&self, now_ms: u64) -> Result<(), HistoryError> {
        let mut pending = self.pending.lock();
        self.check_enabled()?;
        let mut blocks = std::mem::take(&mut pending.closed);
        if pending.filling_grew {
            let filling = pending.filling.as_ref().filter(|filling| !filling.is_empty());
            blocks.extend(filling.map(|filling| filling.finish(&self.sizes)));
        }
        let removed = self.beyond_limits(&blocks, now_ms);
        if blocks.is_empty() && removed.is_empty() && pending.lost.is_empty() {
            return Ok(());
        }
        let written = self.write(&pending, &blocks, &removed);
        let expired_gaps = written.map_err(|e| self.fail(e))?;
        self.publish(&pending.gap_records, blocks, &removed, &expired_gaps);
        pending.gap_records.clear();
        pending.lost.clear();
        pending.filling_grew = false;
        if let Some(filling) = &mut pending.filling
            && filling.raw_bytes() >= limit!(self.sizes.growing_bytes)
        {
            filling.start_after(filling.upto());
        }
        Ok(())
    }

    /// Returns whether any stored blocks exceed the retention limits. If so, [`Self::sync`] would
    /// remove them even if nothing new has been appended.
    pub fn has_expired_blocks(&self, now_ms: u64) -> bool {
        !self.beyond_limits(&[], now_ms).is_empty()
    }

    /// Returns the index rows of the oldest blocks, which must be removed to stay within the
    /// retention limits. `coming` lists the new blocks that are about to be written, which also
    /// count towards those limits.
    fn beyond_limits(&self, coming: &[Block], now_ms: u64) -> Vec<Arc<Row>> {
        let coverage = self.coverage.read();
        let cutoff_ms = now_ms.saturating_sub(self.limits.age_max_ms);
        let coming_from = coming.first().map(|block| block.row.from);
        // Never remove the newest block or any block in `coming`. The first block in `coming` may
        // be a longer version of the newest stored block.
        let stays = coming_from.or(coverage.rows().next_back().map(|row| row.from));
        let coming_bytes: u64 = coming.iter().map(|block| block.row.bytes).sum();
        let mut bytes = coverage.bytes() + coming_bytes;
        let least_bytes = coverage.bytes().saturating_sub(limit!(TRIM_BYTES_MAX));
        let oldest = || coverage.rows().take_while(|row| Some(row.from) != stays);
        // A block with an implausible timestamp, or without changes, expires together with the next
        // block that has a plausible timestamp.
        let times = 1..=now_ms.saturating_add(AHEAD_MS_MAX);
        let plausible = oldest().filter(|row| times.contains(&row.newest_ms));
        let expired =
            plausible.take_while(|row| row.newest_ms < cutoff_ms).take(limit!(TRIM_BLOCKS_MAX));
        let last_expired = expired.last().map(|row| row.from);
        let removable = oldest().take_while(|row| {
            let is_beyond = bytes > self.limits.bytes_max || Some(row.from) <= last_expired;
            let is_removable = is_beyond && bytes > least_bytes;
            bytes -= if is_removable { row.bytes } else { 0 };
            is_removable
        });
        removable.take(limit!(TRIM_BLOCKS_MAX)).cloned().collect()
    }

    /// Writes the blocks, their index rows and all deletions in a single sled batch
    /// (`sled_store.rs` explains why). Also deletes the gap records that are older than all
    /// remaining blocks, and returns the first revision of each deleted gap.
    fn write(
        &self,
        pending: &Pending,
        blocks: &[Block],
        removed: &[Arc<Row>],
    ) -> Result<Vec<Revision>, StoreError> {
        let mut batch = Batch::default();
        for first in &pending.lost {
            self.remove(&mut batch, *first..=*first)?;
            batch.remove(Key::Row { first: *first }.bytes());
        }
        let mut expired_gaps = Vec::new();
        if let Some(last) = removed.last() {
            sometimes!("old blocks left the history");
            // Starts at revision 0, so that it also removes leftover data of older blocks that have
            // lost their index row.
            self.remove(&mut batch, Revision(0)..=last.first())?;
            removed.iter().for_each(|row| batch.remove(row.key()));
            expired_gaps = self.coverage.read().gap_records_before(last.upto);
        }
        for first in &expired_gaps {
            batch.remove(Key::GapRecord { first: *first }.bytes());
        }
        for (first, record) in &pending.gap_records {
            let key = Key::GapRecord { first: *first }.bytes();
            let value = record.value(&key);
            batch.insert(key, value);
        }
        for block in blocks {
            self.insert(&mut batch, block);
        }
        self.store.write(batch)?;
        Ok(expired_gaps)
    }

    fn insert(&self, batch: &mut Batch, block: &Block) {
        let row = &block.row;
        let earlier = self.coverage.read().at(row.from).map_or(0, |earlier| earlier.parts);
        for part in row.parts..earlier {
            batch.remove(Key::Part { first: row.first(), part }.bytes());
        }
        for (key, value) in block.parts() {
            batch.insert(key, value);
        }
        batch.insert(row.key(), row.value());
    }

    /// Adds deletions to `batch` for the data of every block whose first revision is in the given
    /// range. Does not delete the blocks' index rows.
    fn remove(
        &self,
        batch: &mut Batch,
        first: std::ops::RangeInclusive<Revision>,
    ) -> Result<(), StoreError> {
        let keys = self.store.keys(Key::parts(first))?;
        keys.into_iter().for_each(|key| batch.remove(key));
        Ok(())
    }

    /// Makes the written changes visible to readers.
    fn publish(
        &self,
        gap_records: &[(Revision, GapRecord)],
        blocks: Vec<Block>,
        removed: &[Arc<Row>],
        expired_gaps: &[Revision],
    ) {
        let mut coverage = self.coverage.write();
        for row in removed {
            coverage.remove(row.from);
        }
        coverage.remove_gap_records(expired_gaps);
        gap_records.iter().for_each(|(first, record)| coverage.insert_gap_record(*first, *record));
        for block in blocks {
            if let Err(row) = coverage.insert(block.row) {
                self.note(format!(
                    "the history block after revision {} overlaps another one and is ignored",
                    row.from
                ));
            }
        }
    }

    // Read-only methods.

    /// Returns the newest revision that has been synced to disk.
    pub fn newest(&self) -> Option<Revision> {
        self.coverage.read().end()
    }

    /// Returns the ranges of revisions that are stored on disk, oldest first, as pairs of first and
    /// last revision. Empty if an error disabled the history, since nothing can be read then.
    pub fn covered_ranges(&self) -> Vec<(Revision, Revision)> {
        if self.has_failed() { Vec::new() } else { self.coverage.read().ranges() }
    }

    /// Returns whether the history has all revisions in the range `(after, upto]`, or will have
    /// them once the newest changes are written. May block while a sync writes to disk.
    pub fn covers_or_will(&self, after: Revision, upto: Revision) -> bool {
        let covered = self.covered_ranges();
        let end = covered.last().map(|range| range.1);
        let Some(range) = covered.iter().find(|range| range.0.0 <= after.0 + 1 && after <= range.1)
        else {
            // Revision `after` is not on disk. The history will still cover the range if that
            // revision was appended, only awaits a sync, and no gap follows it.
            return end.is_some_and(|end| after > end)
                && self.appended() >= Some(after)
                && self.may_continue(after);
        };
        range.1 >= upto || (end == Some(range.1) && self.may_continue(range.1))
    }

    /// Returns whether new changes can be appended directly after `revision`. This is true if the
    /// history has no entry for any later revision, neither a block of changes nor a recorded gap.
    fn may_continue(&self, revision: Revision) -> bool {
        matches!(self.following(revision), Lookup::End)
    }

    /// Returns the ranges of revisions that are missing between the oldest and the newest stored
    /// one.
    pub fn gaps(&self) -> Vec<Gap> {
        self.coverage.read().gaps()
    }

    /// Returns the changes after `revision` that match the `interest` filter, oldest first. Also
    /// returns the revision that the read has reached.
    ///
    /// Returns at most `count` changes, and may return fewer. Changes are read one block at a time,
    /// and one change can contain many events. To limit the size of the result, reading also stops
    /// after the block that brings the total number of events to `count` or more.
    ///
    /// An empty result does not mean that there are no more changes. Fails if the revisions
    /// directly after `revision` are missing.
    pub fn after(&self, revision: Revision, interest: &EventFilter, count: usize) -> ChangesRead {
        let marks = marks(interest);
        let mut visible = Vec::new();
        let mut upto = revision;
        let mut looked_at = 0;
        while events_in(&visible) < count.max(1) && looked_at < limit!(BLOCKS_PER_READ_MAX) {
            let row = match self.following(upto) {
                Lookup::Covered(row) => row,
                Lookup::End => break,
                Lookup::Missing(_) if upto > revision => {
                    sometimes!("a read of the history stopped before a gap");
                    break;
                }
                Lookup::Missing(gap) => return Err(gap),
            };
            if may_touch(&marks, &row) {
                looked_at += 1;
                let changes = match self.changes(&row) {
                    Ok(changes) => changes,
                    Err(_) if upto > revision => break,
                    Err(gap) => return Err(Gap { after: upto, ..gap }),
                };
                let newer = changes.iter().filter(|change| change.at.revision > upto);
                let mut wanted = newer.filter(|change| interest.matches_change(change));
                let remaining = count.max(1) - visible.len();
                visible.extend(wanted.by_ref().take(remaining).cloned());
                if wanted.next().is_some() {
                    sometimes!("a read of the history ended within a block");
                    upto = visible.last().map_or(upto, |last| last.at.revision);
                    return Ok((visible, upto));
                }
            }
            sometimes!(!may_touch(&marks, &row), "a read of the history skipped a block");
            upto = row.upto;
        }
        Ok((visible, upto))
    }

    /// Returns the changes before `revision` that match the `interest` filter, newest first. Also
    /// returns the revision at which the next read should continue, or 0 if there is nothing older
    /// to read.
    ///
    /// Returns at most `count` changes. It may return fewer, or none, even if more changes exist
    /// (see [`Self::after`]). Fails if the revisions directly before `revision` are missing.
    pub fn before(&self, revision: Revision, interest: &EventFilter, count: usize) -> ChangesRead {
        let marks = marks(interest);
        let start = before(revision).unwrap_or_default();
        let mut visible = Vec::new();
        let mut downto = start;
        let mut looked_at = 0;
        while events_in(&visible) < count.max(1)
            && looked_at < limit!(BLOCKS_PER_READ_MAX)
            && downto > Revision(0)
        {
            let row = match self.leading_to(downto) {
                Lookup::Covered(row) => row,
                Lookup::End => break,
                Lookup::Missing(_) if downto < start => break,
                Lookup::Missing(gap) => return Err(gap),
            };
            if may_touch(&marks, &row) {
                looked_at += 1;
                let changes = match self.changes(&row) {
                    Ok(changes) => changes,
                    Err(_) if downto < start => break,
                    Err(gap) => return Err(Gap { upto: downto, ..gap }),
                };
                let older = changes.iter().rev().filter(|change| change.at.revision <= downto);
                let mut wanted = older.filter(|change| interest.matches_change(change));
                let remaining = count.max(1) - visible.len();
                visible.extend(wanted.by_ref().take(remaining).cloned());
                if wanted.next().is_some() {
                    let last = visible.last().and_then(|last| before(last.at.revision));
                    return Ok((visible, last.unwrap_or(downto)));
                }
            }
            downto = row.from;
        }
        Ok((visible, downto))
    }

    /// Starts searching for the revision that corresponds to `wall_ms`, a Unix time in
    /// milliseconds. This method only searches the changes on disk. To finish the search, pass each
    /// newer change to [`Since::observe`].
    pub fn since(&self, wall_ms: u64, now_ms: u64) -> Since {
        let mut since = Since::new(wall_ms, now_ms);
        let plausible_ms = since.plausible_ms;
        let rows: Vec<_> = {
            let coverage = self.coverage.read();
            let rows = coverage.rows().filter(|row| row.oldest_ms <= plausible_ms);
            rows.filter(|row| !row.marks.is_empty()).cloned().collect()
        };
        let has_wrong_times = |row: &Row| row.newest_ms > plausible_ms;
        let is_later = |row: &Arc<Row>| row.newest_ms > wall_ms && !has_wrong_times(row);
        let later = rows.iter().position(is_later).unwrap_or(rows.len());
        // The result lies in one of two blocks: the first block with a change after `wall_ms`, or
        // the preceding block that has the latest timestamp. Decode only these, and the blocks
        // whose index rows say too little because some of their times are wrong.
        let earlier = || rows[..later].iter();
        let newest = earlier().filter(|row| !has_wrong_times(row)).max_by_key(|row| row.newest_ms);
        let newest = newest.map(|row| row.from);
        let decoded = earlier().filter(|row| has_wrong_times(row) || Some(row.from) == newest);
        for row in decoded.chain(rows.get(later)) {
            let changes = self.changes(row);
            changes.iter().flat_map(|changes| &**changes).for_each(|change| since.observe(change));
        }
        // If a block's index row shows a change after `wall_ms`, the search is over, even if the
        // block itself is unreadable.
        since.found |= later < rows.len();
        since
    }

    /// Returns the highest revision whose timestamp is earlier than `wall_ms` (Unix time), or
    /// `None` if no stored change is that old. A higher revision can have an earlier timestamp,
    /// because wall clocks can jump backwards.
    pub fn last_revision_before(&self, wall_ms: u64) -> Option<Revision> {
        let rows: Vec<_> = {
            let coverage = self.coverage.read();
            let rows = coverage.rows().rev();
            rows.filter(|row| !row.marks.is_empty() && row.oldest_ms < wall_ms).cloned().collect()
        };
        rows.iter().find_map(|row| {
            let changes = self.changes(row).ok()?;
            let earlier = changes.iter().rev().find(|change| change.at.stamp.wall_ms < wall_ms);
            earlier.map(|change| change.at.revision)
        })
    }

    /// Verifies up to `count` blocks, starting with the first block after `revision`. Returns the
    /// revision to pass to the next call, or `None` if there are no more blocks.
    pub fn check(&self, revision: Revision, count: usize) -> Option<Revision> {
        let rows: Vec<_> = {
            let coverage = self.coverage.read();
            let rows = coverage.rows().filter(|row| row.from >= revision);
            rows.take(count).cloned().collect()
        };
        for row in &rows {
            if self.load(row, |_| Ok(())).is_err() {
                // Ignore the result: a failed read marks the block as a gap, which readers see.
                let _ = self.read_again(row);
            }
        }
        rows.last().map(|row| row.upto)
    }

    /// Returns the total size of the database files in bytes. A node stores several event histories
    /// in one database, and this size covers all of them.
    pub fn bytes_on_disk(&self) -> Result<u64, HistoryError> {
        self.check_enabled()?;
        self.store.bytes_on_disk().map_err(|e| self.fail(e))
    }

    /// Returns the total compressed size of this history's blocks in bytes.
    pub fn retained_bytes(&self) -> u64 {
        self.coverage.read().bytes()
    }

    /// Takes the log messages that accumulated since the last call.
    pub fn take_log_messages(&self) -> Vec<String> {
        std::mem::take(&mut self.notes.lock())
    }

    /// Returns the changes stored in a block, oldest first. If the block cannot be read, marks its
    /// revisions as missing from the history and returns them as a [`Gap`].
    fn changes(&self, row: &Arc<Row>) -> Result<Arc<[Arc<Change>]>, Gap> {
        if let Some(changes) = self.decoded(row) {
            return Ok(changes);
        }
        let changes = match self.load(row, |block| block.changes()) {
            Ok(changes) => changes,
            Err(_) => self.read_again(row)?,
        };
        let changes: Arc<[_]> = changes.into();
        let mut decoded = self.decoded.lock();
        decoded.truncate(limit!(DECODED_MAX) - 1);
        let from = row.from;
        let upto = row.upto;
        decoded.push_front(Decoded { from, upto, changes: changes.clone() });
        Ok(changes)
    }

    fn decoded(&self, row: &Row) -> Option<Arc<[Arc<Change>]>> {
        let decoded = self.decoded.lock();
        let found = decoded.iter().find(|d| (d.from, d.upto) == (row.from, row.upto));
        found.map(|decoded| decoded.changes.clone())
    }

    /// Retries a failed read of a block while holding the writer's lock. The first read may have
    /// failed because a concurrent sync removed or rewrote the block. If the block is still
    /// unreadable, its revisions are recorded as missing.
    fn read_again(&self, row: &Row) -> Result<Vec<Arc<Change>>, Gap> {
        let mut pending = self.pending.lock();
        let current = self.coverage.read().at(row.from).cloned().filter(|r| r.upto >= row.upto);
        let current = current.ok_or_else(|| self.gap(row.from, row.upto))?;
        match self.load(&current, |block| block.changes()) {
            Ok(mut changes) => {
                changes.retain(|change| change.at.revision <= row.upto);
                Ok(changes)
            }
            Err(why) => Err(self.mark_unreadable(&mut pending, &current, &why)),
        }
    }

    /// Marks an unreadable block as a gap. A damaged block is deleted by the next sync, whereas a
    /// block written by another version stays on disk.
    fn mark_unreadable(&self, pending: &mut Pending, row: &Row, why: &keys::Unreadable) -> Gap {
        let mut coverage = self.coverage.write();
        let is_intact = why.is_of_other_version();
        let reason = if is_intact { GapReason::OtherVersion } else { GapReason::Damaged };
        let record = GapRecord { upto: row.upto, reason };
        coverage.remove(row.from);
        coverage.insert_gap_record(row.first(), record);
        drop(coverage);
        let dir = self.dir.display();
        if is_intact {
            let gap = Gap { after: row.from, upto: row.upto, reason };
            self.note(format!("in the history in {dir}, {gap}; {why}"));
            return gap;
        }
        let gap = self.gap(row.from, row.upto);
        if !self.has_failed() {
            pending.lost.push(row.first());
            pending.gap_records.push((row.first(), record));
            self.note(format!("the history in {dir} is damaged: {gap}; {why}"));
        }
        gap
    }

    /// Reads and checks the bytes of a block.
    fn load<T>(
        &self,
        row: &Row,
        read: impl FnOnce(&Checked<'_>) -> Result<T, keys::Unreadable>,
    ) -> Result<T, keys::Unreadable> {
        let bytes = self.bytes(row).map_err(|e| match e {
            StoreError::Damaged(why) => keys::Unreadable::Lost(why),
            other => keys::Unreadable::Lost(self.fail(other).to_string()),
        })?;
        block::check(row, &bytes).and_then(|block| read(&block))
    }

    fn bytes(&self, row: &Row) -> Result<Vec<u8>, StoreError> {
        let mut bytes = Vec::new();
        for part in 0..row.parts {
            let key = Key::Part { first: row.first(), part }.bytes();
            let missing = || StoreError::Damaged(format!("part {part} of it is missing"));
            bytes.extend_from_slice(&self.store.get(&key)?.ok_or_else(missing)?);
        }
        Ok(bytes)
    }

    // Error handling.

    /// Fails if an error disabled the history.
    pub fn check_enabled(&self) -> Result<(), HistoryError> {
        self.store.failed().get().cloned().map_or(Ok(()), Err)
    }

    fn has_failed(&self) -> bool {
        self.store.failed().get().is_some()
    }

    /// Disables this history after a storage error, along with the other histories that share its
    /// database. If this is called more than once, only the first error is recorded.
    fn fail(&self, error: StoreError) -> HistoryError {
        let first = self.store.failed().get_or_init(|| {
            let error = if dir::is_damage(&error) {
                let mut why = format!("{error}; the directory will be set aside at the next start");
                if let Err(e) = dir::mark_broken(&self.dir, &error.to_string()) {
                    why += &format!(", but recording that failed: {e}");
                }
                HistoryError::Failed { dir: self.dir.clone(), why }
            } else {
                HistoryError::of(&self.dir, error)
            };
            self.note(error.to_string());
            error
        });
        first.clone()
    }

    fn following(&self, revision: Revision) -> Lookup {
        if self.has_failed() {
            return Lookup::Missing(self.gap(revision, Revision(u64::MAX)));
        }
        self.coverage.read().following(revision)
    }

    fn leading_to(&self, revision: Revision) -> Lookup {
        if self.has_failed() {
            return Lookup::Missing(self.gap(Revision(0), revision));
        }
        self.coverage.read().leading_to(revision)
    }

    fn gap(&self, after: Revision, upto: Revision) -> Gap {
        if self.has_failed() {
            return Gap { after, upto, reason: GapReason::Failed };
        }
        self.coverage.read().gap(after, upto)
    }

    fn note(&self, note: String) {
        let mut notes = self.notes.lock();
        if notes.len() < NOTES_MAX {
            notes.push(note);
        }
    }
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("History")
            .field("directory", &self.dir)
            .field("covered", &self.covered_ranges())
            .finish_non_exhaustive()
    }
}

/// Finishes the block that is being filled and adds it to the `closed` list, unless it is empty.
/// Then starts a new block that begins after the revision `next`.
fn close(filling: &mut Builder, closed: &mut Vec<Block>, next: Revision, sizes: Sizes) {
    if !filling.is_empty() {
        closed.push(filling.finish(&sizes));
    }
    filling.start_after(next);
}

/// Returns the name hashes ([`Mark`]s) of the apps and locks that a filter selects. A read can skip
/// blocks that contain none of these hashes. Returns `None` if the filter matches all apps or all
/// locks, in which case no block can be skipped.
fn marks(interest: &EventFilter) -> Option<Vec<Mark>> {
    let EventFilter {
        apps,
        kinds,
        locks,
        names: _,
        id: _,
        session: _,
        lock_request: _,
        readable: _,
        keys,
    } = interest;
    let of_apps = kinds.has_app_scoped();
    let of_locks = kinds.intersects(Kinds::locks());
    let mut marks = Vec::new();
    if of_apps {
        marks.extend(apps.as_ref()?.iter().map(Mark::of));
    }
    if of_locks {
        marks.extend(locks.as_ref()?.iter().map(Mark::of_lock));
    }
    marks.extend(keys.as_ref().map(|_| Mark::UNNAMED));
    Some(marks)
}

/// Counts the events in `changes`. A single batch request can produce thousands.
fn events_in(changes: &[Arc<Change>]) -> usize {
    changes.iter().map(|change| change.events.len()).sum()
}

fn may_touch(marks: &Option<Vec<Mark>>, row: &Row) -> bool {
    marks.as_ref().is_none_or(|marks| marks.iter().any(|m| row.marks.binary_search(m).is_ok()))
}
