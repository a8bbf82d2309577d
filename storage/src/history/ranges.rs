//! An in-memory index of the revisions that the event history has on disk.
//!
//! The history stores consecutive changes in blocks. The index holds each block's metadata (a
//! [`Row`]), sorted by revision. If revisions are missing between two blocks, the index also
//! records why they are missing.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::keys::{GapRecord, Row, after, before};
use super::{Gap, GapReason};
use roster_registry::names::Revision;

#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// The metadata of the history's blocks (runs of consecutive changes), keyed by the revision
    /// just before each block. Blocks never overlap.
    rows: BTreeMap<Revision, Arc<Row>>,
    /// The reason for each gap in the history, keyed by the gap's first revision.
    gap_records: BTreeMap<Revision, GapRecord>,
    /// The total size of all blocks in bytes, compressed.
    bytes: u64,
}

/// The result of looking up a revision in the event history: the block that stores it, or the gap
/// in which it lies.
#[derive(Debug)]
pub(super) enum Lookup {
    Covered(Arc<Row>),
    Missing(Gap),
    /// The revision is newer than everything written so far.
    End,
}

impl Coverage {
    /// Adds a block's metadata (its row), replacing any row that begins at the same revision. If
    /// the new row overlaps another row, it is not added and is returned as the error.
    pub fn insert(&mut self, row: Row) -> Result<(), Row> {
        let before = self.rows.range(..row.from).next_back();
        let next = self.rows.range(after(row.from)..).next();
        let overlaps = before.is_some_and(|(_, other)| other.upto > row.from)
            || next.is_some_and(|(from, _)| *from < row.upto);
        if overlaps || row.upto <= row.from {
            return Err(row);
        }
        self.remove(row.from);
        self.bytes += row.bytes;
        self.rows.insert(row.from, Arc::new(row));
        Ok(())
    }

    pub fn remove(&mut self, from: Revision) -> Option<Arc<Row>> {
        let row = self.rows.remove(&from)?;
        self.bytes -= row.bytes;
        Some(row)
    }

    /// Records the reason for a gap that begins at `first`.
    pub fn insert_gap_record(&mut self, first: Revision, record: GapRecord) {
        self.gap_records.insert(first, record);
    }

    /// Removes the records that explain why ranges of revisions are missing from the history.
    /// `firsts` contains the first revision of each range.
    pub fn remove_gap_records(&mut self, firsts: &[Revision]) {
        for first in firsts {
            self.gap_records.remove(first);
        }
    }

    /// Finds the recorded gaps (ranges of missing revisions) that end at or before the revision
    /// `floor`. Returns the first revision of each gap.
    pub fn gap_records_before(&self, floor: Revision) -> Vec<Revision> {
        self.gap_records
            .iter()
            .filter(|(_, record)| record.upto <= floor)
            .map(|(first, _)| *first)
            .collect()
    }

    /// Returns the metadata of the block that begins directly after revision `from`.
    pub fn at(&self, from: Revision) -> Option<&Arc<Row>> {
        self.rows.get(&from)
    }

    /// The size of all blocks in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the metadata of all blocks, oldest first.
    pub fn rows(&self) -> impl DoubleEndedIterator<Item = &Arc<Row>> + ExactSizeIterator {
        self.rows.values()
    }

    /// Returns the last revision of the newest block.
    pub fn end(&self) -> Option<Revision> {
        self.rows().next_back().map(|row| row.upto)
    }

    /// Returns the block or gap that contains `revision + 1`.
    pub fn following(&self, revision: Revision) -> Lookup {
        match self.rows.range(..=revision).next_back() {
            Some((_, row)) if row.upto > revision => Lookup::Covered(row.clone()),
            Some(_) | None => match self.rows.range(revision..).next() {
                Some((from, _)) => Lookup::Missing(self.gap(revision, *from)),
                None => match self.gap_record_at(after(revision)) {
                    Some(record) => Lookup::Missing(self.gap(revision, record.upto)),
                    None => Lookup::End,
                },
            },
        }
    }

    /// Looks up `revision` for a backward read of the history. Returns the block of changes that
    /// contains the revision. If the revision is not stored, returns the range of missing revisions
    /// that ends with it.
    pub fn leading_to(&self, revision: Revision) -> Lookup {
        match self.rows.range(..revision).next_back() {
            Some((_, row)) if row.upto >= revision => Lookup::Covered(row.clone()),
            Some((_, row)) => Lookup::Missing(self.gap(row.upto, revision)),
            None => Lookup::Missing(self.gap(Revision(0), revision)),
        }
    }

    /// Returns the contiguous ranges of revisions stored in the history, oldest first. Each range
    /// is an inclusive `(first, last)` pair.
    pub fn ranges(&self) -> Vec<(Revision, Revision)> {
        let mut ranges: Vec<(Revision, Revision)> = Vec::new();
        for row in self.rows() {
            match ranges.last_mut() {
                Some((_, last)) if *last == row.from => *last = row.upto,
                Some(_) | None => ranges.push((row.first(), row.upto)),
            }
        }
        ranges
    }

    /// The gaps between the covered ranges.
    pub fn gaps(&self) -> Vec<Gap> {
        let ranges = self.ranges();
        let between = ranges.windows(2).filter_map(|pair| Some((pair[0].1, before(pair[1].0)?)));
        between.map(|(after, upto)| self.gap(after, upto)).collect()
    }

    /// Returns a [`Gap`] that describes the missing revisions in `(after, upto]`, including the
    /// reason why they are missing.
    pub fn gap(&self, after: Revision, upto: Revision) -> Gap {
        let reason = if self.rows.first_key_value().is_some_and(|(floor, _)| upto <= *floor) {
            GapReason::BeyondRetention
        } else if self.end().is_none_or(|end| after >= end) {
            // The range lies after the newest block. If a recorded gap contains it, it is missing
            // for good; otherwise it may still be written.
            let never = self.gap_record_at(upto).filter(|_| self.end().is_some());
            never.map_or(GapReason::NotYet, |record| record.reason)
        } else {
            self.reason_within(after, upto)
        };
        Gap { after, upto, reason }
    }

    /// The recorded gap that contains this revision.
    fn gap_record_at(&self, revision: Revision) -> Option<&GapRecord> {
        let (_, record) = self.gap_records.range(..=revision).next_back()?;
        (record.upto >= revision).then_some(record)
    }

    /// Returns the recorded reason for a gap between two blocks. Returns [`GapReason::Damaged`] if
    /// no reason was recorded, because a block must then have been lost.
    fn reason_within(&self, after: Revision, upto: Revision) -> GapReason {
        let mut gap_records = self.gap_records.range(..=upto).rev();
        let found = gap_records.find(|(_, record)| record.upto > after);
        found.map_or(GapReason::Damaged, |(_, record)| record.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(from: u64, upto: u64) -> Row {
        Row {
            from: Revision(from),
            upto: Revision(upto),
            parts: 1,
            bytes: 10,
            oldest_ms: 0,
            newest_ms: 0,
            marks: Box::default(),
        }
    }

    fn coverage(rows: &[(u64, u64)]) -> Coverage {
        let mut coverage = Coverage::default();
        for (from, upto) in rows {
            coverage.insert(row(*from, *upto)).expect("it fits");
        }
        coverage
    }

    #[test]
    fn adjacent_blocks_are_one_range_and_others_leave_a_gap() {
        let mut coverage = coverage(&[(5, 10), (10, 12), (20, 30)]);
        let ranges: Vec<_> = coverage.ranges().iter().map(|(a, b)| (a.0, b.0)).collect();
        assert_eq!(ranges, [(6, 12), (21, 30)]);
        let gap = |reason| Gap { after: Revision(12), upto: Revision(20), reason };
        assert_eq!(coverage.gaps(), [gap(GapReason::Damaged)]);
        coverage.insert_gap_record(
            Revision(13),
            GapRecord { upto: Revision(20), reason: GapReason::Overflow },
        );
        assert_eq!(coverage.gaps(), [gap(GapReason::Overflow)]);
    }

    #[test]
    fn a_gap_after_all_rows_is_reported_and_later_revisions_may_follow() {
        let mut coverage = coverage(&[(5, 10)]);
        coverage.insert_gap_record(
            Revision(11),
            GapRecord { upto: Revision(20), reason: GapReason::Overflow },
        );
        let gap =
            |after, upto, reason| Gap { after: Revision(after), upto: Revision(upto), reason };
        let visible = |lookup| match lookup {
            Lookup::Missing(gap) => Some(gap),
            Lookup::Covered(_) | Lookup::End => None,
        };
        let overflow = GapReason::Overflow;
        assert_eq!(visible(coverage.following(Revision(10))), Some(gap(10, 20, overflow)));
        assert_eq!(visible(coverage.following(Revision(15))), Some(gap(15, 20, overflow)));
        assert!(matches!(coverage.following(Revision(20)), Lookup::End));
        assert_eq!(visible(coverage.leading_to(Revision(20))), Some(gap(10, 20, overflow)));
        assert_eq!(
            visible(coverage.leading_to(Revision(21))),
            Some(gap(10, 21, GapReason::NotYet))
        );
    }

    #[test]
    fn an_overlapping_row_is_rejected_and_a_later_version_replaces_a_row() {
        let mut coverage = coverage(&[(5, 10), (20, 30)]);
        for (from, upto) in [(4, 6), (9, 12), (15, 21), (21, 22), (5, 21), (12, 12)] {
            assert_eq!(coverage.insert(row(from, upto)), Err(row(from, upto)));
        }
        assert_eq!(coverage.insert(row(5, 20)), Ok(()));
        assert_eq!(coverage.bytes(), 20);
    }

    #[test]
    fn gaps_before_between_and_after_the_rows_have_different_reasons() {
        let coverage = coverage(&[(5, 10), (20, 30)]);
        let reason = |lookup| match lookup {
            Lookup::Missing(gap) => Some(gap.reason),
            Lookup::Covered(_) | Lookup::End => None,
        };
        assert_eq!(reason(coverage.following(Revision(3))), Some(GapReason::BeyondRetention));
        assert_eq!(reason(coverage.following(Revision(10))), Some(GapReason::Damaged));
        assert!(matches!(coverage.following(Revision(5)), Lookup::Covered(_)));
        assert!(matches!(coverage.following(Revision(30)), Lookup::End));
        assert_eq!(reason(coverage.leading_to(Revision(31))), Some(GapReason::NotYet));
        assert_eq!(reason(coverage.leading_to(Revision(20))), Some(GapReason::Damaged));
        assert_eq!(reason(coverage.leading_to(Revision(5))), Some(GapReason::BeyondRetention));
        assert!(matches!(coverage.leading_to(Revision(6)), Lookup::Covered(_)));
    }
}
