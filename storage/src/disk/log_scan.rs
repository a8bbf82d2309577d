//! Scans a chunk (one file of the Raft log) for the first unreadable record, and determines whether
//! that record can safely be treated as a torn write.
//!
//! A power failure can leave a torn write at the end of the newest chunk. There are three cases:
//!
//! - The file ends in the middle of the record. The record was never acknowledged, because an
//!   fsync would also have made the file's length durable.
//! - The record matches its checksum. It is intact, but was written by another version of Roster.
//! - In any other case, the cause is unknown. A sector that was never written looks the same as a
//!   sector that was lost by a failing disk.

use std::hash::Hasher;
use std::io;

use raft_log::RaftLogRecord;
use raft_log::codeq::Decode;
use raft_log::codeq::config::{CodeqConfig, Crc32fast};

use super::codec::LogTypes;

/// The size of the fields before an entry's body: type, log id, payload kind and payload length.
const ENTRY_HEAD_BYTES: usize = 4 + 16 + 5;

/// The size of a record's checksum: a u64 with the CRC in its lower half.
const CHECKSUM_BYTES: usize = 8;

/// The record type for appending a log entry.
const APPEND: u8 = 1;

/// The highest valid record type. Types are numbered from 0.
const TYPE_MAX: u8 = 5;

/// The first unreadable record of a log file.
#[derive(Debug)]
pub(super) struct Failure {
    /// The offset of the record in the file, in bytes.
    pub offset: usize,
    /// True if the file ends within the record.
    pub is_cut_short: bool,
    /// True if the record matches its checksum.
    pub is_intact: bool,
    pub error: io::Error,
}

/// Reads all records and returns the first unreadable one.
pub(super) fn scan(bytes: &[u8]) -> Option<Failure> {
    let mut offset = 0;
    while offset < bytes.len() {
        let mut rest = &bytes[offset..];
        match read_record(&mut rest) {
            Ok(()) => offset = bytes.len() - rest.len(),
            Err(error) => {
                let is_cut_short =
                    error.kind() == io::ErrorKind::UnexpectedEof && is_cut_short(&bytes[offset..]);
                let is_intact = is_intact(&bytes[offset..]);
                return Some(Failure { offset, is_cut_short, is_intact, error });
            }
        }
    }
    None
}

/// Reads one record and advances `rest` past the bytes read, even if it fails.
fn read_record(rest: &mut &[u8]) -> io::Result<()> {
    RaftLogRecord::<LogTypes>::decode(rest).map(|_| ())
}

/// Returns whether the bytes in `rest` start with a record that matches its checksum.
///
/// The checksum follows the record. If the record is a log entry, its length field determines where
/// the checksum must be. Searching for the checksum would be unsafe, because a client could embed a
/// matching checksum in the entry's content. For other kinds of record, a matching checksum is
/// accepted at any position.
///
/// A checksum of zero never counts as a match, since a torn write may contain millions of zeros.
fn is_intact(rest: &[u8]) -> bool {
    let entry_bytes = match rest.first_chunk::<ENTRY_HEAD_BYTES>() {
        Some(&[0, 0, 0, APPEND, .., a, b, c, d]) => {
            Some(ENTRY_HEAD_BYTES + u32::from_be_bytes([a, b, c, d]) as usize)
        }
        _ => None,
    };
    let mut hasher = <Crc32fast as CodeqConfig>::Hasher::default();
    let mut hashed = 0;
    let stored = rest.array_windows().map(|bytes| u64::from_be_bytes(*bytes));
    stored.enumerate().filter(|(_, sum)| (1..=u32::MAX.into()).contains(sum)).any(|(end, sum)| {
        hasher.write(&rest[hashed..end]);
        hashed = end;
        hasher.finish() == sum && entry_bytes.is_none_or(|bytes| bytes == end)
    })
}

/// Returns whether `rest`, the end of a file, is really one truncated record. A flipped bit in the
/// length or type can make a complete record look truncated. So this returns false if another valid
/// record follows, or if correcting the length or type makes the checksum match.
fn is_cut_short(rest: &[u8]) -> bool {
    let another = (1..rest.len()).any(|at| record_begins(&rest[at..]));
    !another && !is_complete_with_damaged_header(rest)
}

fn record_begins(mut bytes: &[u8]) -> bool {
    let plausible = matches!(bytes, [0, 0, 0, kind, ..] if *kind <= TYPE_MAX);
    plausible && read_record(&mut bytes).is_ok()
}

/// Returns whether the bytes are a complete record with a damaged type or length field. To find
/// out, tries each plausible value for these fields and tests whether the checksum then matches.
fn is_complete_with_damaged_header(record: &[u8]) -> bool {
    let Some((body, stored)) = record.split_last_chunk::<CHECKSUM_BYTES>() else { return false };
    let stored = u64::from_be_bytes(*stored);
    let matches = |candidate: &[u8]| Crc32fast::hash(candidate) == stored;
    heads(body).any(|candidate| matches(&candidate))
}

/// Returns candidate repairs for a record whose header may be damaged. Each candidate is a copy of
/// the record with a guessed header.
///
/// The first candidates try every possible record type. The remaining candidates assume that the
/// record is a log entry. They try every possible payload type, and set the length field to the
/// payload's actual length.
fn heads(body: &[u8]) -> impl Iterator<Item = Vec<u8>> + '_ {
    let typed = (0..=TYPE_MAX).filter(|_| body.len() >= 4).map(|kind| {
        let mut candidate = body.to_vec();
        candidate[..4].copy_from_slice(&[0, 0, 0, kind]);
        candidate
    });
    let framed = (0..=u8::MAX).take(3).filter_map(|kind| {
        let length = u32::try_from(body.len().checked_sub(ENTRY_HEAD_BYTES)?).ok()?;
        let mut candidate = body.to_vec();
        candidate[..4].copy_from_slice(&[0, 0, 0, APPEND]);
        candidate[ENTRY_HEAD_BYTES - 5] = kind;
        candidate[ENTRY_HEAD_BYTES - 4..ENTRY_HEAD_BYTES].copy_from_slice(&length.to_be_bytes());
        Some(candidate)
    });
    typed.chain(framed)
}
