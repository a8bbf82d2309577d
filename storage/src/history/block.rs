//! The binary format of a block: consecutive changes of the event history, compressed together.
//! Numbers are big endian.
//!
//! ```text
//! header:   format u8 | from u64 | upto u64 | parts u32 | uncompressed length of the body u32
//! body:     the changes, each encoded by `Change::write_at_most`, compressed together in the
//!           LZ4 block format
//! checksum: XXH64 of the header and the body, u64
//! ```
//!
//! A block is split into parts, and each part is stored as one sled value.
//!
//! The header states the range of revisions that the block covers. This range includes revisions
//! that produced no client-visible change. A reader can therefore tell from the block alone that no
//! change in the range is missing.

use std::collections::BTreeSet;
use std::sync::Arc;

use twox_hash::XxHash64;

use super::Sizes;
use super::keys::{FORMAT, Key, Mark, Rest, Row, Unreadable};
use roster_registry::events::Change;
use roster_registry::names::Revision;

/// The maximum encoded size of one log entry's changes. This also bounds the uncompressed size of a
/// block. Larger changes are not stored (see [`super::GapReason::TooLarge`]).
pub(super) const CHANGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The highest compression ratio that the LZ4 format can reach.
const EXPANSION_MAX: usize = 255;

/// The maximum capacity that a [`Builder`]'s buffer keeps for the next block. Enough for all but
/// unusually large blocks.
const RETAINED_CAPACITY_BYTES: usize = 1024 * 1024;

/// A block that is being filled.
#[derive(Debug)]
pub(super) struct Builder {
    from: Revision,
    upto: Revision,
    raw: Vec<u8>,
    marks: BTreeSet<Mark>,
    /// The lowest and highest wall time of the block's changes, in milliseconds since 1970.
    walls: Option<(u64, u64)>,
}

impl Builder {
    pub fn starting_after(from: Revision) -> Self {
        Self { from, upto: from, raw: Vec::new(), marks: BTreeSet::new(), walls: None }
    }

    /// Resets the builder to start the next block. The existing buffer is reused.
    pub fn start_after(&mut self, from: Revision) {
        let mut raw = std::mem::take(&mut self.raw);
        raw.clear();
        raw.shrink_to(RETAINED_CAPACITY_BYTES);
        *self = Self { raw, ..Self::starting_after(from) };
    }

    pub fn upto(&self) -> Revision {
        self.upto
    }

    /// Returns whether the block covers no revision.
    pub fn is_empty(&self) -> bool {
        self.upto == self.from
    }

    /// The size of the block's changes, uncompressed.
    pub fn raw_bytes(&self) -> usize {
        self.raw.len()
    }

    /// Adds the next change to the block. `encoded` is the serialized form of that change.
    pub fn push(&mut self, change: &Change, encoded: &[u8]) {
        self.raw.extend_from_slice(encoded);
        self.upto = change.at.revision;
        self.marks.extend(change.visible().map(Mark::of_event));
        let wall = change.at.stamp.wall_ms;
        let (oldest, newest) = self.walls.unwrap_or((wall, wall));
        self.walls = Some((oldest.min(wall), newest.max(wall)));
    }

    /// Extends the block's range of revisions to `upto`, without adding any change.
    pub fn advance_to(&mut self, upto: Revision) {
        self.upto = self.upto.max(upto);
    }

    /// Compresses the block into its stored form.
    pub fn finish(&self, sizes: &Sizes) -> Block {
        let body = lz4_flex::block::compress(&self.raw);
        let length = HEAD_BYTES + body.len() + SUM_BYTES;
        let parts = length.div_ceil(sizes.value_bytes) as u32;
        let mut bytes = Vec::with_capacity(length);
        bytes.push(FORMAT);
        bytes.extend(self.from.0.to_be_bytes());
        bytes.extend(self.upto.0.to_be_bytes());
        bytes.extend(parts.to_be_bytes());
        bytes.extend((self.raw.len() as u32).to_be_bytes());
        bytes.extend(body);
        bytes.extend(XxHash64::oneshot(0, &bytes).to_be_bytes());
        let (oldest_ms, newest_ms) = self.walls.unwrap_or_default();
        let row = Row {
            from: self.from,
            upto: self.upto,
            parts,
            bytes: length as u64,
            oldest_ms,
            newest_ms,
            marks: self.marks.iter().copied().collect(),
        };
        Block { row, bytes, value_bytes: sizes.value_bytes }
    }
}

/// A block of consecutive changes, compressed and ready to be stored, with its index record.
#[derive(Debug)]
pub(super) struct Block {
    pub row: Row,
    bytes: Vec<u8>,
    value_bytes: usize,
}

impl Block {
    /// Splits the block into parts of at most `value_bytes`, and returns the sled key and value of
    /// each.
    pub fn parts(&self) -> impl Iterator<Item = (Vec<u8>, &[u8])> {
        let first = self.row.first();
        (0..self.row.parts)
            .zip(self.bytes.chunks(self.value_bytes))
            .map(move |(part, value)| (Key::Part { first, part }.bytes(), value))
    }
}

const HEAD_BYTES: usize = 1 + 8 + 8 + 4 + 4;
const SUM_BYTES: usize = 8;

/// Checks a stored block: its checksum must be right, and its header must match `row`, the block's
/// index record.
pub(super) fn check<'a>(row: &Row, bytes: &'a [u8]) -> Result<Checked<'a>, Unreadable> {
    let (content, sum) = bytes.split_last_chunk().ok_or(Unreadable::Short)?;
    if XxHash64::oneshot(0, content) != u64::from_be_bytes(*sum) {
        return Err(Unreadable::Checksum);
    }
    let mut rest = Rest(content);
    let format = rest.u8()?;
    if format != FORMAT {
        return Err(Unreadable::Format(format));
    }
    let from = Revision(rest.u64()?);
    let upto = Revision(rest.u64()?);
    if (from, upto, rest.u32()?) != (row.from, row.upto, row.parts) {
        return Err(Unreadable::Range { from, upto });
    }
    let raw_bytes = rest.u32()? as usize;
    Ok(Checked { from, upto, raw_bytes, body: rest.0 })
}

/// The bytes of a block with a valid checksum.
pub(super) struct Checked<'a> {
    from: Revision,
    upto: Revision,
    raw_bytes: usize,
    body: &'a [u8],
}

impl Checked<'_> {
    /// The changes of the block, oldest first.
    pub fn changes(&self) -> Result<Vec<Arc<Change>>, Unreadable> {
        if self.raw_bytes > self.body.len().saturating_mul(EXPANSION_MAX).min(2 * CHANGE_BYTES_MAX)
        {
            return Err(Unreadable::Size(self.raw_bytes));
        }
        let raw = lz4_flex::block::decompress(self.body, self.raw_bytes)?;
        let changes = Change::read_all(&raw)?;
        let mut last = self.from;
        for revision in changes.iter().map(|change| change.at.revision) {
            if revision <= last || revision > self.upto {
                return Err(Unreadable::Order(revision));
            }
            last = revision;
        }
        Ok(changes.into_iter().map(Arc::new).collect())
    }
}

/// Encodes a change and appends it to `out`. Returns `None` and appends nothing if the encoding
/// exceeds [`CHANGE_BYTES_MAX`].
pub(super) fn encode(change: &Change, out: &mut Vec<u8>) -> Option<()> {
    let start = out.len();
    change.write_at_most(CHANGE_BYTES_MAX, out).map_err(|_full| out.truncate(start)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use roster_registry::catalog::At;
    use roster_registry::command::{AppPolicy, Stamp, TrafficPolicy};
    use roster_registry::events::{Event, Reason};
    use roster_registry::names::{AppName, SessionId};

    fn change(revision: u64) -> Change {
        let app = AppName::new("pay").expect("a name");
        let stamp = Stamp { cluster_ms: 2, wall_ms: 100 - revision };
        let at = At { revision: Revision(revision), term: 1, stamp };
        let put = Event::AppPut { app: app.clone(), policy: AppPolicy::default(), created: true };
        let ended = Event::SessionEnded { session: SessionId(7), reason: Reason::Operator };
        let deleted = Event::AppDeleted { app, reason: Reason::Expired { silent_ms: 300 } };
        Change::new(at, vec![put, ended, deleted])
    }

    fn block(changes: &[Change]) -> Block {
        let sizes = Sizes { value_bytes: 32, ..Sizes::default() };
        let mut builder = Builder::starting_after(Revision(3));
        for change in changes {
            let mut encoded = Vec::new();
            encode(change, &mut encoded).expect("it is small");
            builder.push(change, &encoded);
        }
        builder.advance_to(Revision(9));
        builder.finish(&sizes)
    }

    fn joined(block: &Block) -> Vec<u8> {
        block.parts().flat_map(|(_, value)| value.to_vec()).collect()
    }

    #[test]
    fn the_format_on_disk_does_not_change() {
        let mut encoded = Vec::new();
        encode(&change(5), &mut encoded).expect("it is small");
        let expected = b"\x95\x05\x01\x02\x5f\x92\
            \x81\xa6AppPut\x93\xa3pay\x9b\0\xc0\xc0\xc0\xc0\xc2\xc0\xc0\xc0\xc0\xc2\xc3\
            \x81\xaaAppDeleted\x92\xa3pay\x81\xa7Expired\x91\xcd\x01\x2c";
        assert_eq!(encoded, expected);
        let bytes = joined(&block(&[change(5)]));
        let head = b"\x01\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x09\0\0\0\x03\0\0\0\x3e";
        assert_eq!(&bytes[..HEAD_BYTES], head);
    }

    #[test]
    fn a_block_returns_its_visible_changes_and_its_range() {
        let block = block(&[change(5), change(7)]);
        let row = &block.row;
        assert_eq!((row.from, row.upto), (Revision(3), Revision(9)));
        assert_eq!((row.oldest_ms, row.newest_ms), (93, 95));
        assert_eq!(block.parts().count(), row.parts as usize);
        let bytes = joined(&block);
        let changes = check(row, &bytes).and_then(|b| b.changes()).expect("it is whole");
        let visible: Vec<_> = changes[1].events.iter().collect();
        let expected = change(7);
        assert_eq!(visible, expected.visible().collect::<Vec<_>>());
        assert_eq!(changes.iter().map(|c| c.at).collect::<Vec<_>>(), [change(5).at, change(7).at]);
    }

    #[test]
    fn a_policy_is_read_back_with_any_of_its_optional_fields() {
        let traffic = Box::new(TrafficPolicy { retries: 2, ..TrafficPolicy::default() });
        for min_available in [None, Some(1)] {
            for traffic in [None, Some(traffic.clone())] {
                let policy = AppPolicy { min_available, traffic, ..AppPolicy::default() };
                let app = AppName::new("pay").expect("a name");
                let events = vec![Event::AppPut { app, policy, created: true }];
                let block = block(&[Change::new(change(5).at, events.clone())]);
                let bytes = joined(&block);
                let read = check(&block.row, &bytes).and_then(|it| it.changes());
                assert_eq!(read.expect("it is whole")[0].events, events);
            }
        }
    }

    #[test]
    fn any_flipped_bit_or_truncation_is_detected() {
        let block = block(&[change(5)]);
        let bytes = joined(&block);
        for offset in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[offset] ^= 0x10;
            assert!(check(&block.row, &flipped).is_err(), "flipped at {offset}");
            assert!(check(&block.row, &bytes[..offset]).is_err(), "cut at {offset}");
        }
    }

    #[test]
    fn a_length_that_the_body_cannot_hold_is_rejected_before_memory_is_allocated() {
        let block = block(&[change(5)]);
        let bytes = joined(&block);
        let checked = check(&block.row, &bytes).expect("it is whole");
        let forged = Checked { raw_bytes: 1_000_000, ..checked };
        assert!(matches!(forged.changes(), Err(Unreadable::Size(1_000_000))));
    }
}
