//! Tests of the log after crashes and damage: either all acknowledged data is still there, or the
//! node refuses to start.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;

use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use proptest::prelude::*;
use raft_log::codeq::config::{CodeqConfig, Crc32fast};
use roster_registry::command::{Command, EncodedCommand, OpenSession, Proposal, Stamp};
use roster_storage::disk::{DiskError, LogOptions, LogStore, Repair};
use roster_storage::raft_types::{Entry, EntryPayload, LogId, TypeConfig, Vote};
use roster_storage::volume::FileSystem;
use tempfile::TempDir;

/// Options with small chunks (the files of the log), so that a test's log has several.
const SMALL: LogOptions = LogOptions { chunk_bytes: 4096, cache_bytes: 1024 };

/// The maximum number of times that a test checks whether a background thread has truncated a file.
/// All checks together take a few seconds.
const CHECKS_MAX: u32 = 10_000_000;

fn id(index: u64) -> LogId {
    LogId::new_term_index(1, index)
}

/// Returns an entry whose command is padded with `padding_bytes` non-zero bytes.
fn entry(index: u64, padding_bytes: usize) -> Entry {
    let name = "x".repeat(padding_bytes).into();
    let command = Command::OpenSession(OpenSession { name, ..OpenSession::default() });
    let command = EncodedCommand::new(&command).expect("it is small");
    let stamp = Stamp { cluster_ms: index, wall_ms: 2 * index };
    Entry { log_id: id(index), payload: EntryPayload::Normal(Proposal { stamp, command }) }
}

fn open(dir: &Path, options: LogOptions) -> Result<(LogStore, Vec<Repair>), DiskError> {
    LogStore::open(&FileSystem, dir, options)
}

async fn append(
    log: &mut LogStore,
    entries: impl IntoIterator<Item = Entry, IntoIter: Send> + Send,
) {
    let (sender, written) = TypeConfig::oneshot();
    log.append(entries, IOFlushed::signal(sender)).await.expect("it is appended");
    written.await.expect("a response").expect("it is durable");
}

/// Writes a new log with entries 0 to `last`, each acknowledged, and closes it.
async fn written(last: u64, options: LogOptions) -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut log, _) = open(dir.path(), options).expect("it opens");
    log.save_vote(&Vote::new(1, 7)).await.expect("it is saved");
    for index in 0..=last {
        append(&mut log, [entry(index, 100)]).await;
    }
    dir
}

async fn last_index(log: &mut LogStore) -> Option<u64> {
    log.get_log_state().await.expect("a state").last_log_id.map(|id| id.index)
}

fn chunks(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).expect("a directory");
    let mut paths: Vec<_> = entries.map(|e| e.expect("an entry").path()).collect();
    paths.retain(|path| path.extension().is_some_and(|e| e == "wal"));
    paths.sort();
    paths
}

fn newest(dir: &Path) -> PathBuf {
    chunks(dir).pop().expect("a chunk")
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).expect("a file");
    bytes[at] ^= 0x04;
    fs::write(path, bytes).expect("it is written");
}

/// Appends `tail` to a file, to simulate the remains of a write that was never acknowledged.
fn leave(path: &Path, tail: &[u8]) -> u64 {
    let mut bytes = fs::read(path).expect("a file");
    let before = bytes.len() as u64;
    bytes.extend_from_slice(tail);
    fs::write(path, bytes).expect("it is written");
    before
}

#[tokio::test]
async fn entries_dropped_from_the_cache_are_read_from_disk() {
    let dir = TempDir::new().expect("a directory");
    let options = LogOptions { cache_bytes: 1, ..SMALL };
    let (mut log, _) = open(dir.path(), options).expect("it opens");
    append(&mut log, (0..=200).map(|index| entry(index, 100)).collect::<Vec<_>>()).await;
    log.wait_until_written().expect("it is written");
    // The next entry drops all entries of the synced files from the cache.
    append(&mut log, vec![entry(201, 100)]).await;
    let all = log.try_get_log_entries(0..=200).await.expect("they can be read");
    assert_eq!(all, (0..=200).map(|index| entry(index, 100)).collect::<Vec<_>>());
}

/// A new leader may replace uncommitted entries with entries from an earlier term (figure 8 of the
/// Raft paper). Their ids are then lower than the last id in the previous file.
#[tokio::test]
async fn entries_that_replace_those_of_a_later_term_stay_readable() {
    const BYTES: usize = 100_000;
    let dir = TempDir::new().expect("a directory");
    let options = LogOptions::default();
    let (mut log, _) = open(dir.path(), options).expect("it opens");
    let per_chunk = (options.chunk_bytes / BYTES) as u64;
    let of_term =
        |term, index| Entry { log_id: LogId::new_term_index(term, index), ..entry(index, BYTES) };
    append(&mut log, vec![of_term(1, 0)]).await;
    append(&mut log, (1..per_chunk + 2).map(|index| of_term(5, index)).collect::<Vec<_>>()).await;
    log.truncate_after(Some(LogId::new_term_index(1, 0))).await.expect("they are removed");
    for index in 1..=per_chunk {
        append(&mut log, vec![of_term(4, index)]).await;
        let first = log.try_get_log_entries(1..=1).await.expect("it can be read");
        assert_eq!(first, [of_term(4, 1)]);
    }
}

/// Returns the bytes that these entries occupy in a log file.
async fn encoded(indexes: std::ops::RangeInclusive<u64>, padding_bytes: usize) -> Vec<u8> {
    let dir = written(indexes.start() - 1, LogOptions::default()).await;
    let before = fs::read(newest(dir.path())).expect("a file").len();
    let (mut log, _) = open(dir.path(), LogOptions::default()).expect("it opens");
    append(&mut log, indexes.map(|index| entry(index, padding_bytes)).collect::<Vec<_>>()).await;
    drop(log);
    fs::read(newest(dir.path())).expect("a file").split_off(before)
}

/// Opens a log with a torn tail after entry 10. Checks that the repair keeps all acknowledged
/// entries and saves the tail in a separate file, and that the log accepts new entries.
async fn assert_repaired(dir: &TempDir, cut_at: u64, tail: &[u8]) {
    let (mut log, repairs) = open(dir.path(), LogOptions::default()).expect("it opens");
    let [repair] = &repairs[..] else { panic!("{repairs:?}") };
    assert_eq!(repair.offset, cut_at);
    assert_eq!(repair.bytes, tail.len() as u64);
    assert_eq!(fs::read(&repair.saved_as).expect("it is there"), tail);
    assert_eq!(last_index(&mut log).await, Some(10));
    append(&mut log, [entry(11, 50)]).await;
    drop(log);
    let (mut log, repairs) = open(dir.path(), LogOptions::default()).expect("it opens again");
    assert!(repairs.is_empty(), "{repairs:?}");
    let all = log.try_get_log_entries(0..=11).await.expect("they can be read");
    let expected: Vec<_> = (0..=10).map(|i| entry(i, 100)).chain([entry(11, 50)]).collect();
    assert_eq!(all, expected);
}

fn is_unverified(dir: &Path) -> bool {
    open(dir, LogOptions::default()).expect("it opens").0.is_unverified()
}

fn assert_rejected(dir: &Path) -> DiskError {
    let before = chunks(dir);
    let error = open(dir, LogOptions::default()).err().expect("it must not open");
    assert!(matches!(error, DiskError::Damaged { .. } | DiskError::Missing { .. }), "{error}");
    assert_eq!(chunks(dir), before, "nothing was changed");
    error
}

#[tokio::test]
async fn entries_vote_and_committed_index_survive_a_restart() {
    let dir = written(10, LogOptions::default()).await;
    {
        let (mut log, _) = open(dir.path(), LogOptions::default()).expect("it opens");
        log.save_committed(Some(id(9))).await.expect("it is saved");
    }
    let (mut log, _) = open(dir.path(), LogOptions::default()).expect("it opens");
    assert_eq!(log.read_vote().await.expect("a vote"), Some(Vote::new(1, 7)));
    assert_eq!(log.read_committed().await.expect("a pointer"), Some(id(9)));
    let all = log.try_get_log_entries(..).await.expect("they can be read");
    assert_eq!(all, (0..=10).map(|i| entry(i, 100)).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_written_committed_index_survives_a_killed_process() {
    let dir = written(10, LogOptions::default()).await;
    let (mut log, _) = open(dir.path(), LogOptions::default()).expect("it opens");
    log.save_committed(Some(id(9))).await.expect("it is saved");
    log.write_committed().expect("it is handed to the writer");
    log.wait_until_written().expect("it is written");
    // A killed process leaves the files as they are while the log is still open.
    let left = TempDir::new().expect("a directory");
    for file in fs::read_dir(dir.path()).expect("it is listed") {
        let file = file.expect("a file");
        fs::copy(file.path(), left.path().join(file.file_name())).expect("it is copied");
    }
    let (mut log, _) = open(left.path(), LogOptions::default()).expect("it opens");
    assert_eq!(log.read_committed().await.expect("a pointer"), Some(id(9)));
}

#[tokio::test]
async fn a_committed_index_beyond_the_log_is_ignored() {
    let dir = written(3, LogOptions::default()).await;
    let (mut log, _) = open(dir.path(), LogOptions::default()).expect("it opens");
    log.save_committed(Some(id(8))).await.expect("it is ignored");
    assert_eq!(log.read_committed().await.expect("none"), None);
}

#[tokio::test]
async fn a_read_for_replication_is_bounded_by_bytes_but_never_empty() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut log, _) = open(dir.path(), LogOptions::default()).expect("it opens");
    append(&mut log, (0..8).map(|i| entry(i, 250_000)).collect::<Vec<_>>()).await;
    let some = log.limited_get_log_entries(0, 8).await.expect("they can be read");
    assert_eq!(some.len(), 4);
    assert_eq!(log.limited_get_log_entries(7, 8).await.expect("one").len(), 1);
}

#[tokio::test]
async fn a_purge_unlinks_the_chunks_it_frees() {
    let dir = written(100, SMALL).await;
    let before = chunks(dir.path());
    assert!(before.len() > 4, "{before:?}");
    let oldest = File::open(&before[0]).expect("it is there");
    let (mut log, _) = open(dir.path(), SMALL).expect("it opens");
    log.purge(id(90)).await.expect("it is purged");
    log.wait_until_written().expect("it is written");
    assert!(chunks(dir.path()).len() < before.len() / 2);
    // The oldest chunk is unlinked, but this test holds it open, so it still uses disk space. Wait
    // until the log's background thread frees that space by truncating the file.
    let is_freed = |_| {
        thread::yield_now();
        oldest.metadata().expect("it is open").len() == 0
    };
    assert!((0..CHECKS_MAX).any(is_freed), "its space is not freed");
    drop(log);
    let (mut log, _) = open(dir.path(), SMALL).expect("it opens");
    let state = log.get_log_state().await.expect("a state");
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(id(90)), Some(id(100))));
    assert_eq!(log.try_get_log_entries(..).await.expect("they can be read").len(), 10);
}

#[tokio::test]
async fn a_log_can_be_purged_beyond_its_end_and_continues_there() {
    let dir = written(5, LogOptions::default()).await;
    let (mut log, _) = open(dir.path(), LogOptions::default()).expect("it opens");
    log.purge(id(50)).await.expect("it is purged");
    append(&mut log, [entry(51, 10)]).await;
    drop(log);
    let (mut log, _) = open(dir.path(), LogOptions::default()).expect("it opens");
    assert_eq!(log.try_get_log_entries(..).await.expect("one"), [entry(51, 10)]);
}

#[tokio::test]
async fn truncated_entries_stay_gone_after_they_are_replaced() {
    let dir = written(10, LogOptions::default()).await;
    let (mut log, _) = open(dir.path(), LogOptions::default()).expect("it opens");
    log.truncate_after(Some(id(4))).await.expect("it is truncated");
    append(&mut log, [entry(5, 33)]).await;
    drop(log);
    let (mut log, _) = open(dir.path(), LogOptions::default()).expect("it opens");
    assert_eq!(last_index(&mut log).await, Some(5));
    assert_eq!(log.try_get_log_entries(5..).await.expect("one"), [entry(5, 33)]);
}

#[tokio::test]
async fn a_truncated_record_is_set_aside() {
    let record = encoded(11..=11, 700).await;
    for cut in [1, 4, 24, 300, record.len() - 1] {
        let dir = written(10, LogOptions::default()).await;
        let at = leave(&newest(dir.path()), &record[..cut]);
        assert_repaired(&dir, at, &record[..cut]).await;
        assert!(!is_unverified(dir.path()), "it is cut short, so it was never synced");
    }
}

#[tokio::test]
async fn zeros_from_a_record_boundary_on_are_set_aside() {
    for zeros in [1, 12, 29, 100, 512, 5000] {
        let dir = written(10, LogOptions::default()).await;
        let tail = vec![0; zeros];
        let at = leave(&newest(dir.path()), &tail);
        assert_repaired(&dir, at, &tail).await;
    }
}

#[tokio::test]
async fn a_page_of_zeros_in_the_last_batch_is_set_aside_with_the_rest() {
    let dir = written(10, LogOptions::default()).await;
    let path = newest(dir.path());
    let mut tail = encoded(11..=40, 400).await;
    let before = fs::metadata(&path).expect("a file").len() as usize;
    let page = 8192 - before;
    tail[page..page + 4096].fill(0);
    leave(&path, &tail);
    let (mut log, repairs) = open(dir.path(), LogOptions::default()).expect("it opens");
    let [repair] = &repairs[..] else { panic!("{repairs:?}") };
    assert!(repair.offset <= 8192 && repair.offset > 8192 - 600, "{repair:?}");
    let last = last_index(&mut log).await.expect("entries");
    assert!((10..40).contains(&last), "{last}");
    let all = log.try_get_log_entries(0..=10).await.expect("they can be read");
    assert_eq!(all.len(), 11, "what was acknowledged is there");
}

/// Returns a copy of the file's bytes with one sector zeroed, starting at offset `at`.
fn with_zeroed_sector(whole: &[u8], at: usize) -> Vec<u8> {
    let mut bytes = whole.to_vec();
    bytes[at..whole.len().min(at + 512)].fill(0);
    bytes
}

#[tokio::test]
async fn zeros_or_truncation_anywhere_in_synced_data_are_rejected() {
    let dir = written(20, LogOptions::default()).await;
    let path = newest(dir.path());
    let whole = fs::read(&path).expect("a file");
    let zeroed = (0..whole.len()).step_by(512).map(|at| with_zeroed_sector(&whole, at));
    for bytes in zeroed.chain((0..whole.len()).map(|length| whole[..length].to_vec())) {
        fs::write(&path, &bytes).expect("it is written");
        assert_rejected(dir.path());
        assert_eq!(fs::read(&path).expect("a file"), bytes, "nothing was changed");
    }
}

/// After a power failure, the log may not know how far it was synced.
#[tokio::test]
async fn a_log_that_loses_zeroed_records_stays_unverified_until_marked_verified() {
    let dir = written(20, LogOptions::default()).await;
    let path = newest(dir.path());
    let zeroed = with_zeroed_sector(&fs::read(&path).expect("a file"), 1024);
    fs::write(&path, zeroed).expect("it is written");
    fs::remove_file(dir.path().join("SYNCED")).expect("it is removed");
    assert!(is_unverified(dir.path()));
    let (log, repairs) = open(dir.path(), LogOptions::default()).expect("it opens");
    assert!(repairs.is_empty() && log.is_unverified(), "a restart proves nothing");
    log.mark_verified().expect("it is recorded");
    drop(log);
    assert!(!is_unverified(dir.path()));
}

#[tokio::test]
async fn an_empty_last_chunk_is_set_aside_and_the_one_before_may_be_torn() {
    let dir = written(10, LogOptions::default()).await;
    let path = newest(dir.path());
    let record = encoded(11..=11, 700).await;
    let end = leave(&path, &record[..200]) + record.len() as u64;
    let digits = format!("{end:026}");
    let name = path.file_name().expect("a name").to_string_lossy().into_owned();
    let grouped = regroup(&digits, &name);
    fs::write(dir.path().join(grouped), []).expect("it is written");
    assert_eq!(chunks(dir.path()).len(), 2);
    let (mut log, repairs) = open(dir.path(), LogOptions::default()).expect("it opens");
    assert_eq!(repairs.len(), 2);
    assert_eq!(last_index(&mut log).await, Some(10));
}

/// Returns the chunk file name `example` with its digits replaced by `digits`.
fn regroup(digits: &str, example: &str) -> String {
    let mut digits = digits.chars().rev();
    let name = example.chars().rev().map(|c| match c {
        '0'..='9' => digits.next().expect("as many digits"),
        other => other,
    });
    name.collect::<Vec<_>>().into_iter().rev().collect()
}

#[tokio::test]
async fn a_flipped_bit_anywhere_in_the_newest_chunk_is_rejected() {
    let dir = written(3, LogOptions::default()).await;
    let path = newest(dir.path());
    let whole = fs::read(&path).expect("a file");
    for at in 0..whole.len() {
        for bit in [0x01, 0x04, 0x80] {
            let mut bytes = whole.clone();
            bytes[at] ^= bit;
            fs::write(&path, &bytes).expect("it is written");
            let error = assert_rejected(dir.path());
            let DiskError::Damaged { path: named, .. } = &error else { panic!("{error}") };
            assert_eq!(*named, path);
            assert_eq!(fs::read(&path).expect("a file"), bytes, "byte {at}: nothing was changed");
        }
    }
}

#[tokio::test]
async fn a_flipped_bit_in_an_earlier_chunk_is_rejected_with_its_name_and_offset() {
    let dir = written(100, SMALL).await;
    let path = chunks(dir.path()).remove(1);
    flip(&path, 2000);
    let error = assert_rejected(dir.path());
    let DiskError::Damaged { path: named, offset, .. } = &error else { panic!("{error}") };
    assert_eq!(*named, path);
    assert!((1500..=2000).contains(offset), "{offset}");
}

#[tokio::test]
async fn a_truncated_earlier_chunk_is_rejected() {
    let dir = written(100, SMALL).await;
    let path = chunks(dir.path()).remove(1);
    let bytes = fs::read(&path).expect("a file");
    fs::write(&path, &bytes[..bytes.len() - 10]).expect("it is written");
    assert_rejected(dir.path());
}

#[tokio::test]
async fn a_missing_chunk_is_rejected_wherever_it_was() {
    let count = chunks(written(100, SMALL).await.path()).len();
    for missing in [0, 1, count - 1] {
        let dir = written(100, SMALL).await;
        drop(open(dir.path(), SMALL).expect("it opens"));
        let path = chunks(dir.path()).remove(missing);
        fs::remove_file(&path).expect("it is removed");
        let error = assert_rejected(dir.path());
        assert!(matches!(error, DiskError::Missing { .. }), "{error}");
    }
}

#[tokio::test]
async fn a_log_without_any_chunk_left_is_rejected() {
    let dir = written(10, LogOptions::default()).await;
    fs::remove_file(newest(dir.path())).expect("it is removed");
    assert_rejected(dir.path());
}

#[tokio::test]
async fn a_newest_chunk_that_lost_its_first_record_is_rejected() {
    let dir = written(10, LogOptions::default()).await;
    fs::write(newest(dir.path()), []).expect("it is written");
    assert_rejected(dir.path());
}

#[tokio::test]
async fn a_second_process_does_not_touch_the_log() {
    let dir = written(10, LogOptions::default()).await;
    let (_log, _) = open(dir.path(), LogOptions::default()).expect("it opens");
    leave(&newest(dir.path()), &[0; 100]);
    let error = open(dir.path(), LogOptions::default()).err().expect("it is locked");
    assert!(matches!(error, DiskError::Io { doing: "lock", .. }), "{error}");
    assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 3, "LOCK, SYNCED, a chunk");
}

proptest! {
    /// A damaged entry results in an error or another entry, never in a panic.
    #[test]
    fn a_damaged_entry_does_not_panic(at in any::<prop::sample::Index>(), byte in any::<u8>(), cut in any::<bool>()) {
        let mut bytes = rmp_serde::to_vec_named(&entry(7, 12)).expect("an entry encodes");
        let at = at.index(bytes.len());
        bytes[at] = byte;
        if cut {
            bytes.truncate(at);
        }
        let _ = rmp_serde::from_slice::<Entry>(&bytes);
    }
}

#[tokio::test]
async fn an_unknown_record_with_a_valid_checksum_is_neither_damage_nor_a_torn_write() {
    let entry_of_new_kind = [&[0, 0, 0, 1][..], &[7; 16], &[9, 0, 0, 0, 1, 7]].concat();
    let record_of_new_type = vec![0, 0, 0, 9, 7, 7];
    let file = async |last| {
        fs::read(newest(written(last, LogOptions::default()).await.path())).expect("a file")
    };
    let shorter = file(2).await;
    let longer = file(3).await;
    let duplicate_entry = longer[shorter.len()..longer.len() - 8].to_vec();
    for record in [entry_of_new_kind, record_of_new_type, duplicate_entry] {
        let dir = written(3, LogOptions::default()).await;
        let chunk = newest(dir.path());
        let checksum = Crc32fast::hash(&record).to_be_bytes();
        let bytes = [fs::read(&chunk).expect("a file"), record, checksum.into()].concat();
        fs::write(&chunk, &bytes).expect("it is written");
        let error = open(dir.path(), LogOptions::default()).err();
        assert!(matches!(error, Some(DiskError::OtherVersion(_))), "{error:?}");
        assert_eq!(fs::read(&chunk).expect("it stays"), bytes);
    }
}
