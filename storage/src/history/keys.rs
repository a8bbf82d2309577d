//! The records that the history stores in sled. All records are in one tree, and numbers are big
//! endian. The first byte of a key identifies the kind of record, so records of one kind are
//! adjacent and sorted by revision. On disk, each key also has a prefix that identifies the history
//! it belongs to (see `section.rs`).
//!
//! | record | key | value |
//! |---|---|---|
//! | a part of a block | `B`, first revision u64, part u32 | up to [`super::Sizes::value_bytes`] bytes of the encoded block (see `block.rs`) |
//! | a block's metadata, which can be read without loading the block | `R`, first revision u64 | [`Row`] |
//! | the reason for a gap | `G`, first revision u64 | [`GapRecord`] |
//!
//! A metadata record contains: format (u8), last revision (u64), number of parts (u32), size in
//! bytes (u64), oldest and newest wall-clock time (u64 each), number of hashes (u32), the hashes of
//! the app and lock names in the block (u32 each, see [`Mark`]), and checksum (u64).
//!
//! A gap record contains: format (u8), last revision (u64), reason (u8), and checksum (u64). In
//! both kinds of record, the checksum is the XXH64 of the key and the preceding fields.

use std::ops::RangeInclusive;

use twox_hash::XxHash64;

use super::GapReason;
use roster_registry::events::Event;
use roster_registry::names::{AppName, LockKey, LockKind, Revision};

/// The format version of everything that the history stores: blocks of changes, their [`Row`]s and
/// [`GapRecord`]s. Increase it whenever one of these formats changes. A binary rejects versions
/// that it does not know.
pub(super) const FORMAT: u8 = 1;

/// The prefix byte of each kind of key. These values are stored on disk and must never change.
mod kind {
    pub const PART: u8 = b'B';
    pub const GAP_RECORD: u8 = b'G';
    pub const ROW: u8 = b'R';
}

/// The key of a record in the sled database. Each record describes either a block of stored changes
/// or a gap (a range of missing revisions). `first` is the first revision of that block or gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Part { first: Revision, part: u32 },
    Row { first: Revision },
    GapRecord { first: Revision },
}

impl Key {
    pub fn bytes(self) -> Vec<u8> {
        let (kind, first) = match self {
            Self::Part { first, .. } => (kind::PART, first),
            Self::Row { first } => (kind::ROW, first),
            Self::GapRecord { first } => (kind::GAP_RECORD, first),
        };
        let mut bytes = vec![kind];
        bytes.extend(first.0.to_be_bytes());
        if let Self::Part { part, .. } = self {
            bytes.extend(part.to_be_bytes());
        }
        bytes
    }

    /// Parses a key. `None` if the bytes are not a valid one.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = bytes.split_first()?;
        let (first, rest) = rest.split_first_chunk()?;
        let first = Revision(u64::from_be_bytes(*first));
        match (*kind, rest) {
            (kind::PART, rest) => {
                Some(Self::Part { first, part: u32::from_be_bytes(rest.try_into().ok()?) })
            }
            (kind::ROW, []) => Some(Self::Row { first }),
            (kind::GAP_RECORD, []) => Some(Self::GapRecord { first }),
            (_unknown, _) => None,
        }
    }

    /// Returns the range of sled keys that store the data for a range of blocks. Each block is
    /// identified by its first revision, and `first` is the range of these revisions.
    pub fn parts(first: RangeInclusive<Revision>) -> RangeInclusive<Vec<u8>> {
        let (start, end) = first.into_inner();
        Self::Part { first: start, part: 0 }.bytes()
            ..=Self::Part { first: end, part: u32::MAX }.bytes()
    }

    pub fn all_rows() -> [u8; 1] {
        [kind::ROW]
    }

    pub fn all_gap_records() -> [u8; 1] {
        [kind::GAP_RECORD]
    }
}

/// The number of possible hash values ([`Mark`]s) for lock names. This number is part of the
/// on-disk format, because readers must compute the same hashes as the writer.
const LOCK_MARKS: u32 = 512;

/// A hash of an app or lock name. Each block's index record ([`Row`]) contains these hashes for all
/// changes in the block. Readers use them to skip blocks that have nothing about the app or lock
/// they are looking for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mark(pub u32);

impl Mark {
    /// The mark of all events that belong to neither an app nor a lock, such as those of keys.
    pub const UNNAMED: Self = Self(LOCK_MARKS);

    pub fn of(app: &AppName) -> Self {
        Self(XxHash64::oneshot(0, app.as_str().as_bytes()) as u32)
    }

    /// Hashes a lock's name to a number below [`LOCK_MARKS`].
    ///
    /// The index record of each history block stores the hashes of all locks in the block. Having
    /// few possible hashes keeps that record small, even if one log entry releases 10,000 locks.
    pub fn of_lock(lock: &LockKey) -> Self {
        let seed = match lock.kind {
            LockKind::Lock => 1,
            LockKind::Election => 2,
        };
        Self(XxHash64::oneshot(seed, lock.name.as_str().as_bytes()) as u32 % LOCK_MARKS)
    }

    /// Returns a hash of the name of the app or lock that the event is about. All other events,
    /// such as token changes, share one fixed hash. Every event needs a hash, because a history
    /// block with no hashes is treated as having no events.
    pub fn of_event(event: &Event) -> Self {
        let named = event.lock().map(Self::of_lock).or_else(|| event.app().map(Self::of));
        named.unwrap_or(Self::UNNAMED)
    }
}

/// The index record of one block of consecutive changes in the history. It is stored in sled, so
/// that readers get the block's metadata without reading the block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    /// The exclusive start of the block's revision range. The block begins at revision `from + 1`.
    pub from: Revision,
    /// The last revision that the block covers.
    pub upto: Revision,
    /// The number of sled values that hold the block.
    pub parts: u32,
    /// The size of the block in bytes.
    pub bytes: u64,
    /// The earliest wall-clock timestamp among the block's changes, or 0 if the block has no
    /// changes.
    pub oldest_ms: u64,
    /// The latest wall-clock timestamp among the block's changes, or 0 if the block has no changes.
    pub newest_ms: u64,
    /// Identifies the apps and locks that are affected by the changes in this block. Each element
    /// is the hash of a name. The hashes are sorted in ascending order.
    pub marks: Box<[Mark]>,
}

impl Row {
    pub fn first(&self) -> Revision {
        after(self.from)
    }

    pub fn key(&self) -> Vec<u8> {
        Key::Row { first: self.first() }.bytes()
    }

    pub fn value(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT];
        bytes.extend(self.upto.0.to_be_bytes());
        bytes.extend(self.parts.to_be_bytes());
        bytes.extend(self.bytes.to_be_bytes());
        bytes.extend(self.oldest_ms.to_be_bytes());
        bytes.extend(self.newest_ms.to_be_bytes());
        bytes.extend((self.marks.len() as u32).to_be_bytes());
        bytes.extend(self.marks.iter().flat_map(|mark| mark.0.to_be_bytes()));
        with_checksum(&self.key(), bytes)
    }

    /// Parses a row.
    pub fn read(key: &[u8], value: &[u8]) -> Result<Self, Unreadable> {
        let Some(Key::Row { first }) = Key::read(key) else {
            return Err(Unreadable::Key);
        };
        let mut rest = without_checksum(key, value)?;
        let mut row = Self {
            from: before(first).ok_or(Unreadable::Key)?,
            upto: Revision(rest.u64()?),
            parts: rest.u32()?,
            bytes: rest.u64()?,
            oldest_ms: rest.u64()?,
            newest_ms: rest.u64()?,
            marks: Box::default(),
        };
        let count = rest.u32()?;
        row.marks = (0..count).map(|_| rest.u32().map(Mark)).collect::<Result<_, _>>()?;
        rest.end()?;
        let Self { from, upto, .. } = row;
        if upto < from { Err(Unreadable::Range { from, upto }) } else { Ok(row) }
    }
}

/// A stored record of a gap: a range of revisions that is missing from the history. The gap's first
/// revision is in the record's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GapRecord {
    /// The last missing revision.
    pub upto: Revision,
    pub reason: GapReason,
}

impl GapRecord {
    pub fn value(self, key: &[u8]) -> Vec<u8> {
        let mut bytes = vec![FORMAT];
        bytes.extend(self.upto.0.to_be_bytes());
        bytes.push(self.reason as u8);
        with_checksum(key, bytes)
    }

    pub fn read(key: &[u8], value: &[u8]) -> Result<(Revision, Self), Unreadable> {
        let Some(Key::GapRecord { first }) = Key::read(key) else {
            return Err(Unreadable::Key);
        };
        let mut rest = without_checksum(key, value)?;
        let upto = Revision(rest.u64()?);
        let number = rest.u8()?;
        rest.end()?;
        let reason = GapReason::ALL.into_iter().find(|reason| *reason as u8 == number);
        let reason = reason.ok_or(Unreadable::Reason(number))?;
        Ok((first, Self { upto, reason }))
    }
}

/// The next revision.
pub(super) fn after(revision: Revision) -> Revision {
    Revision(revision.0.saturating_add(1))
}

/// Returns the previous revision, or `None` if `revision` is 0.
pub(super) fn before(revision: Revision) -> Option<Revision> {
    revision.0.checked_sub(1).map(Revision)
}

fn with_checksum(key: &[u8], mut value: Vec<u8>) -> Vec<u8> {
    let sum = checksum(key, &value);
    value.extend(sum.to_be_bytes());
    value
}

fn without_checksum<'a>(key: &[u8], value: &'a [u8]) -> Result<Rest<'a>, Unreadable> {
    let (value, sum) = value.split_last_chunk().ok_or(Unreadable::Short)?;
    if checksum(key, value) != u64::from_be_bytes(*sum) {
        return Err(Unreadable::Checksum);
    }
    let mut rest = Rest(value);
    match rest.u8()? {
        FORMAT => Ok(rest),
        other => Err(Unreadable::Format(other)),
    }
}

fn checksum(key: &[u8], value: &[u8]) -> u64 {
    use std::hash::Hasher;
    let mut hash = XxHash64::with_seed(0);
    hash.write(key);
    hash.write(value);
    hash.finish()
}

/// The reason why a record or a block cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unreadable {
    #[error("unsupported format version {0} (expected {FORMAT})")]
    Format(u8),
    #[error("its checksum is wrong")]
    Checksum,
    #[error("it is cut short")]
    Short,
    #[error("it has trailing bytes")]
    Long,
    #[error("its key belongs to a different kind of record")]
    Key,
    #[error("it has an unexpected revision range: after {from}, up to {upto}")]
    Range { from: Revision, upto: Revision },
    #[error("it has an unknown gap reason code: {0}")]
    Reason(u8),
    #[error("its uncompressed size of {0} bytes is implausible")]
    Size(usize),
    #[error("it cannot be decompressed: {0}")]
    Compression(#[from] lz4_flex::block::DecompressError),
    #[error("a change cannot be read: {0}")]
    Change(#[from] rmp_serde::decode::Error),
    #[error("revision {0} is out of order or outside the block's range")]
    Order(Revision),
    /// The data could not be read from the store.
    #[error("{0}")]
    Lost(String),
}

impl Unreadable {
    /// Returns whether this error means that another version of Roster wrote the data, as opposed
    /// to the data being damaged. Such errors occur only for data whose checksum is valid.
    pub fn is_of_other_version(&self) -> bool {
        matches!(self, Self::Format(_) | Self::Change(_))
    }
}

/// The unread remainder of a value.
pub(super) struct Rest<'a>(pub &'a [u8]);

impl<'a> Rest<'a> {
    pub fn u8(&mut self) -> Result<u8, Unreadable> {
        self.array().map(|[byte]| byte)
    }

    pub fn u32(&mut self) -> Result<u32, Unreadable> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Result<u64, Unreadable> {
        self.array().map(u64::from_be_bytes)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Unreadable> {
        let (array, rest) = self.0.split_first_chunk().ok_or(Unreadable::Short)?;
        self.0 = rest;
        Ok(*array)
    }

    fn end(&self) -> Result<(), Unreadable> {
        if self.0.is_empty() { Ok(()) } else { Err(Unreadable::Long) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn row() -> Row {
        Row {
            from: Revision(0x0a),
            upto: Revision(0x0b),
            parts: 2,
            bytes: 3,
            oldest_ms: 4,
            newest_ms: 5,
            marks: [Mark(6), Mark(7)].into(),
        }
    }

    #[test]
    fn the_format_on_disk_does_not_change() {
        let part = Key::Part { first: Revision(0x0a), part: 1 };
        assert_eq!(part.bytes(), b"B\0\0\0\0\0\0\0\x0a\0\0\0\x01");
        assert_eq!(row().key(), b"R\0\0\0\0\0\0\0\x0b");
        let expected = b"\x01\0\0\0\0\0\0\0\x0b\0\0\0\x02\
            \0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\
            \0\0\0\0\0\0\0\x05\0\0\0\x02\0\0\0\x06\0\0\0\x07";
        assert_eq!(row().value().split_last_chunk::<8>().expect("a sum").0, expected);
        let record = GapRecord { upto: Revision(9), reason: GapReason::Damaged };
        let key = Key::GapRecord { first: Revision(8) }.bytes();
        assert_eq!(key, b"G\0\0\0\0\0\0\0\x08");
        let value = record.value(&key);
        assert_eq!(value.split_last_chunk::<8>().expect("a sum").0, b"\x01\0\0\0\0\0\0\0\x09\x03");
        assert_eq!(Mark::of(&AppName::new("pay").expect("a name")), Mark(0xda4c_b113));
        let lock = |kind| LockKey::new(kind, "pay".parse().expect("a name"));
        assert_eq!(Mark::of_lock(&lock(LockKind::Lock)), Mark(378));
        assert_eq!(Mark::of_lock(&lock(LockKind::Election)), Mark(496));
    }

    #[test]
    fn every_stored_reason_can_be_read_back() {
        for reason in GapReason::ALL {
            let key = Key::GapRecord { first: Revision(8) }.bytes();
            let record = GapRecord { upto: Revision(9), reason };
            let read = GapRecord::read(&key, &record.value(&key));
            assert_eq!(read.expect("it is whole"), (Revision(8), record));
        }
    }

    proptest! {
        #[test]
        fn a_row_can_be_read_back_and_damage_is_detected(
            from in 0..u64::MAX / 2, covers in 0..1000_u64, parts: u32, bytes: u64,
            oldest_ms: u64, newest_ms: u64, marks in vec(any::<u32>().prop_map(Mark), 0..9),
            flip: prop::sample::Index,
        ) {
            let row = Row {
                from: Revision(from), upto: Revision(from + covers), parts, bytes, oldest_ms,
                newest_ms, marks: marks.into(),
            };
            let key = row.key();
            let mut value = row.value();
            prop_assert_eq!(Row::read(&key, &value)?, row);
            value[flip.index(key.len())] ^= 1;
            prop_assert!(Row::read(&key, &value).is_err());
        }

        #[test]
        fn keys_can_be_read_back_and_sort_like_revisions(a: u64, b: u64, part: u32) {
            let keys = [
                Key::Part { first: Revision(a), part },
                Key::Row { first: Revision(a) },
                Key::GapRecord { first: Revision(a) },
            ];
            for key in keys {
                prop_assert_eq!(Key::read(&key.bytes()), Some(key));
            }
            let row = |first| Key::Row { first: Revision(first) }.bytes();
            prop_assert_eq!(a.cmp(&b), row(a).cmp(&row(b)));
        }
    }
}
