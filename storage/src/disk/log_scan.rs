//! Reads a chunk (one file of the Raft log) record by record, and decides whether the first
//! unreadable record is certainly a torn write.
//!
//! A power failure can tear the end of the newest chunk. If the file is cut short, the record was
//! never acknowledged, since an fsync makes the file's length durable, too. Any other unreadable
//! record proves nothing: a sector that was never written looks like one that a failing disk lost.
//! But one that matches its checksum is neither: another version has written it.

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

/// The type of a record that appends an entry.
const APPEND: u8 = 1;

/// The highest type of a record. Types begin at 0.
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

/// Returns whether `rest` begins with a record that matches its checksum. An entry must have the length
/// that it names, since clients choose much of its content. Other records may have any. Zeros do not
/// count as a checksum, since a torn write may have millions of them.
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
    !another && !is_whole_but_for_its_head(rest)
}

fn record_begins(mut bytes: &[u8]) -> bool {
    let plausible = matches!(bytes, [0, 0, 0, kind, ..] if *kind <= TYPE_MAX);
    plausible && read_record(&mut bytes).is_ok()
}

/// Returns whether the bytes are a complete record with a damaged type or length field: some
/// correction of these fields makes the checksum match.
fn is_whole_but_for_its_head(record: &[u8]) -> bool {
    let Some((body, stored)) = record.split_last_chunk::<CHECKSUM_BYTES>() else { return false };
    let stored = u64::from_be_bytes(*stored);
    let matches = |candidate: &[u8]| Crc32fast::hash(candidate) == stored;
    heads(body).any(|candidate| matches(&candidate))
}

/// Returns copies of a record with every plausible correction of its header. Some copies try each
/// record type. The others treat the record as a log entry, try each payload kind, and set the
/// length field to the actual length.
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
