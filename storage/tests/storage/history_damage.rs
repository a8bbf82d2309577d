//! Tests of the event history on disk after damage and power failures. The history must never
//! return a wrong change, and must report every loss.

use std::fs;
use std::iter::repeat_with;
use std::path::{Path, PathBuf};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use roster_registry::events::EventFilter;
use roster_registry::names::Revision;
use roster_storage::history::{
    GapReason, History, HistoryError, HistoryLimits, OPENINGS_MAX, SET_ASIDE_MAX,
};
use roster_storage::volume::FileSystem;
use tempfile::TempDir;

use crate::model::{SMALL, UNLIMITED, assert_right, changes, covered, open};

fn append(history: &History, from: u64, upto: u64) {
    history.append(Revision(from), Revision(upto), &changes(from, upto));
}

fn history_dir() -> (TempDir, PathBuf) {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path().join("history");
    (temp_dir, dir)
}

/// Writes 600 revisions to a history and closes it. A size limit trims the oldest revisions.
/// Returns the range that is left.
fn filled(dir: &Path) -> (u64, u64) {
    let limits = HistoryLimits { bytes_max: 40_000, ..UNLIMITED };
    for run in 0..2 {
        let history = open(dir, limits, SMALL);
        for from in (run * 300..(run + 1) * 300).step_by(20) {
            append(&history, from, from + 20);
            history.sync(0).expect("it works");
        }
    }
    let history = open(dir, limits, SMALL);
    let [range] = covered(&history)[..] else { panic!("one range") };
    range
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("it is there");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).expect("it is copied");
        }
    }
}

/// Ranges of revisions whose changes the history has. A range `(from, upto)` excludes `from` and
/// includes `upto`.
type Ranges = Vec<(u64, u64)>;

/// Opens a damaged directory, appends more changes, and reopens it to check that lost revisions are
/// still reported as gaps. Returns the covered ranges after the first and after the second opening.
fn check_recovery(dir: &Path, newest: u64) -> (Ranges, Ranges) {
    let history = open(dir, UNLIMITED, SMALL);
    read_all(&history, newest);
    if history.check_enabled().is_err() {
        drop(history);
        let history = open(dir, UNLIMITED, SMALL);
        assert_eq!(covered(&history), [], "it was set aside");
        return Default::default();
    }
    let ranges = assert_right(&history, newest, 50);
    let end = history.appended().map_or(newest, |end| end.0);
    append(&history, end.max(newest), newest + 100);
    // The damage may make this sync fail. Whatever it has written is checked below.
    let _ = history.sync(0);
    drop(history);
    let history = open(dir, UNLIMITED, SMALL);
    read_all(&history, newest + 100);
    if history.check_enabled().is_err() {
        return (ranges, Vec::new());
    }
    (ranges, assert_right(&history, newest + 100, 50))
}

/// Reads everything, so that all damage is found.
fn read_all(history: &History, newest: u64) {
    let all = crate::model::interest(None);
    crate::model::read_forwards(history, newest, &all, 50);
}

/// Opens a history's database directly. Waits until the previous user of the directory has closed it.
fn open_sled(dir: &Path) -> sled::Db {
    loop {
        match sled::Config::new().path(dir).segment_size(SMALL.segment_bytes).open() {
            Ok(sled) => return sled,
            Err(e) if e.to_string().contains("could not acquire lock") => std::thread::yield_now(),
            Err(e) => panic!("{e}"),
        }
    }
}

/// Returns the content of sled's file `db`, which has all data of a history.
fn db(dir: &Path) -> Vec<u8> {
    fs::read(dir.join("db")).expect("it is there")
}

/// A history directory that tests copy, but never change.
struct Original {
    _temp_dir: TempDir,
    dir: PathBuf,
    range: (u64, u64),
    db: Vec<u8>,
}

impl Original {
    /// Flips bytes in a copy of the directory.
    fn flip(&self, dir: &Path, flips: &[(Index, u8)]) {
        let mut db = self.db.clone();
        for (offset, mask) in flips {
            *offset.get_mut(&mut db) ^= mask;
        }
        fs::write(dir.join("db"), db).expect("written");
    }
}

fn original() -> &'static Original {
    static ORIGINAL: std::sync::OnceLock<Original> = std::sync::OnceLock::new();
    ORIGINAL.get_or_init(|| {
        let (temp_dir, dir) = history_dir();
        let range = filled(&dir);
        let db = db(&dir);
        Original { _temp_dir: temp_dir, dir, range, db }
    })
}

#[test]
fn a_missing_directory_is_replaced_by_an_empty_history() {
    let (_temp_dir, dir) = history_dir();
    filled(&dir);
    fs::remove_dir_all(&dir).expect("it was there");
    let history = open(&dir, UNLIMITED, SMALL);
    assert_eq!(history.take_log_messages(), Vec::<String>::new());
    assert_eq!(covered(&history), []);
    append(&history, 600, 700);
    history.sync(0).expect("it works");
    assert_eq!(assert_right(&history, 700, 50), [(600, 700)]);
}

#[test]
fn an_invalid_directory_is_set_aside_and_only_the_newest_are_retained() {
    let (temp_dir, dir) = history_dir();
    for round in 1..=SET_ASIDE_MAX + 2 {
        fs::create_dir(&dir).expect("it is not there");
        fs::write(dir.join("conf"), format!("nothing of ours, {round}")).expect("written");
        let history = open(&dir, UNLIMITED, SMALL);
        let notes = history.take_log_messages().join(" ");
        assert!(notes.contains(&format!("history.damaged-{round}")), "{notes}");
        append(&history, 0, 10);
        history.sync(0).expect("it works");
        drop(history);
        assert_eq!(covered(&open(&dir, UNLIMITED, SMALL)), [(0, 10)]);
        fs::remove_dir_all(&dir).expect("it was there");
    }
    let aside = |n: usize| temp_dir.path().join(format!("history.damaged-{n}")).exists();
    let retained: Vec<_> = (1..=SET_ASIDE_MAX + 2).filter(|n| aside(*n)).collect();
    assert_eq!(retained, [SET_ASIDE_MAX + 1, SET_ASIDE_MAX + 2]);
}

/// A history directory in an unknown format is renamed but not changed, so that the Roster version
/// that wrote it can still read it.
#[test]
fn a_history_with_another_format_is_rejected_and_left_alone() {
    let (temp_dir, dir) = history_dir();
    let sled = open_sled(&dir);
    let key = [b"R".as_slice(), &7_u64.to_be_bytes()].concat();
    let format = [3];
    let sum = twox_hash::XxHash64::oneshot(0, &[key.as_slice(), &format].concat());
    sled.insert([&[0], &key[..]].concat(), [&format[..], &sum.to_be_bytes()].concat())
        .expect("it works");
    sled.flush().expect("it works");
    drop(sled);
    let rejected = try_open(&dir);
    assert!(matches!(rejected, Some(HistoryError::OtherVersion(_))), "{rejected:?}");
    assert_eq!(fs::read_dir(temp_dir.path()).expect("a directory").count(), 1);
}

/// Rewrites the block at this position with an unknown format and a valid checksum.
fn reformat_block(dir: &Path, position: impl Fn(usize) -> usize) {
    let sled = open_sled(dir);
    let rows: Vec<_> = sled.scan_prefix(b"\0R").keys().map(|key| key.expect("a key")).collect();
    let prefix = [b"\0B", &rows[position(rows.len())][2..]].concat();
    let parts: Vec<_> = sled.scan_prefix(prefix).map(|part| part.expect("a part")).collect();
    let mut bytes: Vec<u8> = parts.iter().flat_map(|(_, part)| part.to_vec()).collect();
    let (content, sum) = bytes.split_last_chunk_mut::<8>().expect("a block");
    content[0] += 1;
    *sum = twox_hash::XxHash64::oneshot(0, content).to_be_bytes();
    for (key, old) in parts {
        sled.insert(key, Vec::from_iter(bytes.drain(..old.len()))).expect("it works");
    }
    sled.flush().expect("it works");
}

#[test]
fn a_block_of_another_version_is_retained_and_prevents_opening_only_if_recent() {
    let (_temp_dir, dir) = history_dir();
    let (floor, newest) = filled(&dir);
    reformat_block(&dir, |_| 0);
    let history = open(&dir, UNLIMITED, SMALL);
    let gap = history.after(Revision(floor), &EventFilter::all(), 1).expect_err("it is unknown");
    assert_eq!(gap.reason, GapReason::OtherVersion);
    append(&history, newest, newest + 200);
    history.sync(0).expect("it goes on");
    drop(history);
    assert_eq!(covered(&open(&dir, UNLIMITED, SMALL)), [(floor, newest + 200)]);

    reformat_block(&dir, |count| count - 1);
    let rejected = try_open(&dir);
    assert!(matches!(rejected, Some(HistoryError::OtherVersion(_))), "{rejected:?}");
}

/// Returns the error with which a history is rejected, once its last user has released it.
fn try_open(dir: &Path) -> Option<HistoryError> {
    let mut errors = repeat_with(|| History::open(&FileSystem, dir, &[UNLIMITED], SMALL).err());
    errors.find(|error| !matches!(error, Some(HistoryError::Busy { .. })))?
}

/// Only the revisions in the block are lost, and the block's other parts are deleted from the disk.
#[test]
fn a_block_with_a_missing_part_becomes_a_gap_and_the_next_sync_deletes_it() {
    let (_temp_dir, dir) = history_dir();
    let (floor, newest) = filled(&dir);
    let sled = open_sled(&dir);
    let rows: Vec<_> = sled.scan_prefix(b"\0R").keys().map(|key| key.expect("a key")).collect();
    let parts = [b"\0B", &rows[rows.len() / 2][2..]].concat();
    let first_part = sled.remove([&parts[..], &[0; 4]].concat()).expect("it works");
    assert!(first_part.is_some() && sled.scan_prefix(&parts).count() > 0);
    sled.flush().expect("it works");
    drop(sled);

    let history = open(&dir, UNLIMITED, SMALL);
    read_all(&history, newest);
    let [gap] = history.gaps()[..] else { panic!("{:?}", history.gaps()) };
    assert_eq!(gap.reason, GapReason::Damaged);
    assert_eq!(assert_right(&history, newest, 50), [(floor, gap.after.0), (gap.upto.0, newest)]);
    let notes = history.take_log_messages().join(" ");
    assert!(notes.contains("part 0 of it is missing"), "{notes}");
    history.sync(0).expect("it works");
    drop(history);
    assert_eq!(open_sled(&dir).scan_prefix(&parts).count(), 0);
}

#[test]
fn a_directory_that_crashes_every_start_is_set_aside() {
    let (temp_dir, dir) = history_dir();
    filled(&dir);
    let opening = temp_dir.path().join("history.opening");
    fs::write(&opening, (OPENINGS_MAX - 1).to_string()).expect("written");
    assert_ne!(covered(&open(&dir, UNLIMITED, SMALL)), [], "one more try");
    assert!(!opening.exists());
    fs::write(&opening, OPENINGS_MAX.to_string()).expect("written");
    let history = open(&dir, UNLIMITED, SMALL);
    assert_eq!(covered(&history), []);
    assert!(temp_dir.path().join("history.damaged-1").exists());
    assert!(!opening.exists());
}

#[test]
fn a_missing_file_is_never_a_silent_loss() {
    for file in ["db", "conf", "snap"] {
        let (_temp_dir, dir) = history_dir();
        let (_, newest) = filled(&dir);
        for entry in fs::read_dir(&dir).expect("a directory") {
            let path = entry.expect("it is there").path();
            if path.file_name().is_some_and(|n| n.to_string_lossy().starts_with(file)) {
                fs::remove_file(path).expect("it was there");
            }
        }
        check_recovery(&dir, newest);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, max_shrink_iters: 0, ..ProptestConfig::default() })]

    /// A damaged sled file can even lose changes that are written after the damage. So the test
    /// writes more changes and reopens the history, which must report any loss as a gap.
    #[test]
    fn flipped_bytes_never_cause_a_wrong_result_or_a_silent_loss(
        flips in vec((any::<Index>(), 1..=255_u8), 1..4)
    ) {
        let original = original();
        let (_temp_dir, dir) = history_dir();
        copy(&original.dir, &dir);
        original.flip(&dir, &flips);
        check_recovery(&dir, original.range.1);
    }

    #[test]
    fn bytes_flipped_at_run_time_never_cause_a_wrong_result(
        flips in vec((any::<Index>(), 1..=255_u8), 1..40)
    ) {
        let original = original();
        let (_temp_dir, dir) = history_dir();
        copy(&original.dir, &dir);
        let history = open(&dir, UNLIMITED, SMALL);
        original.flip(&dir, &flips);
        read_all(&history, original.range.1);
        if history.check_enabled().is_ok() {
            assert_right(&history, original.range.1, 50);
        }
    }

    #[test]
    fn a_truncated_file_never_causes_a_wrong_result_or_a_silent_loss(length: Index) {
        let original = original();
        let (_temp_dir, dir) = history_dir();
        copy(&original.dir, &dir);
        let length = length.index(original.db.len());
        fs::write(dir.join("db"), &original.db[..length]).expect("written");
        check_recovery(&dir, original.range.1);
    }
}

/// The state of a page that was written since the last sync, after a power failure.
#[derive(Clone, Copy, Debug)]
enum PageState {
    Old,
    New,
    /// Only the first bytes of the page are new.
    Torn(usize),
}

fn left() -> impl Strategy<Value = PageState> {
    prop_oneof![
        3 => Just(PageState::Old),
        3 => Just(PageState::New),
        1 => (0..8_usize).prop_map(|sectors| PageState::Torn(sectors * 512)),
    ]
}

const PAGE: usize = 4_096;

/// Mixes the old and new pages of a file as a power failure may leave them. A hole reads as zeros.
fn mixed(synced: &[u8], later: &[u8], left: &[PageState], cut: bool) -> Vec<u8> {
    let length = if cut { synced.len() } else { synced.len().max(later.len()) };
    let mut bytes = synced.to_vec();
    bytes.resize(length, 0);
    for (n, page) in bytes.chunks_mut(PAGE).enumerate() {
        let Some(newer) = later.get(n * PAGE..) else { break };
        let newer = &newer[..newer.len().min(page.len())];
        let new_bytes = match left[n % left.len()] {
            PageState::Old => 0,
            PageState::New => newer.len(),
            PageState::Torn(bytes) => bytes.min(newer.len()),
        };
        page[..new_bytes].copy_from_slice(&newer[..new_bytes]);
    }
    bytes
}

#[derive(Clone, Debug)]
struct PowerCut {
    left: Vec<PageState>,
    /// True if the file still has the length that it had at the last sync.
    cut: bool,
    /// The number of syncs that complete before the power fails.
    before: u64,
    /// The number of revisions per sync.
    step: u64,
    bytes_max: u64,
}

prop_compose! {
    fn any_power_cut()(
        left in vec(left(), 1..40),
        cut: bool,
        before in 0..16_u64,
        step in prop_oneof![1..60_u64, 100..300_u64],
        bytes_max in prop_oneof![Just(u64::MAX), 5_000..40_000_u64],
    ) -> PowerCut {
        PowerCut { left, cut, before, step, bytes_max }
    }
}

/// Simulates a power failure at any moment after a sync completed: any part of the data that the
/// next sync wrote may be on the disk. Returns whether the history had to be set aside.
fn power_cut(cut: PowerCut) -> bool {
    let PowerCut { left, cut, before, step, bytes_max } = cut;
    let (_temp_dir, dir) = history_dir();
    let limits = HistoryLimits { bytes_max, ..UNLIMITED };
    let mut history = open(&dir, limits, SMALL);
    for n in 0..before {
        if n == before / 2 {
            drop(history);
            history = open(&dir, limits, SMALL);
        }
        append(&history, n * step, (n + 1) * step);
        history.sync(0).expect("it works");
    }
    let synced = db(&dir);
    let promised = covered(&history);
    append(&history, before * step, (before + 1) * step);
    history.sync(0).expect("it works");
    // Revisions up to `floor` may be missing after the power failure: the last sync deletes them to
    // limit the history's size, and that deletion may be on disk once sled has begun to write.
    let floor = covered(&history).first().map_or(0, |(from, _)| *from);
    let (_other_temp_dir, other) = history_dir();
    copy(&dir, &other);
    fs::write(other.join("db"), mixed(&synced, &db(&dir), &left, cut)).expect("written");
    let newest = (before + 1) * step;
    let mut history = open(&other, limits, SMALL);
    read_all(&history, newest);
    let mut notes = history.take_log_messages();
    if history.check_enabled().is_err() {
        // sled failed while reading: the history is disabled and reports it.
        assert_eq!(covered(&history), [], "none of it is readable");
        assert!(
            notes.iter().any(|note| note.contains("will be set aside at the next start")),
            "{notes:?}"
        );
        drop(history);
        history = open(&other, limits, SMALL);
        notes = history.take_log_messages();
    }
    let visible = assert_right(&history, newest, 50);
    let was_reset = notes.iter().any(|note| note.contains("an empty history was created"));
    assert!(!was_reset || visible.is_empty(), "set aside: {notes:?}, {visible:?}");
    assert!(was_reset || notes.is_empty(), "{notes:?}");
    for (from, upto) in promised.into_iter().filter(|_| !was_reset) {
        let from = from.max(floor);
        assert!(
            visible.iter().any(|(first, last)| *first <= from && upto <= *last),
            "({from}, {upto}] was promised, and there is {visible:?}"
        );
    }
    drop(history);
    let (_, after_more) = check_recovery(&other, newest);
    assert_eq!(after_more.last().map(|(_, upto)| *upto), Some(newest + 100), "it goes on");
    was_reset
}

/// Only a mix of old and new pages can cause the history to be lost. A crash between two syncs
/// leaves no such mix.
#[test]
fn synced_changes_survive_if_the_disk_has_all_or_nothing_of_the_next_sync() {
    for (left, cut) in [(PageState::Old, true), (PageState::Old, false), (PageState::New, false)] {
        let cut = PowerCut { left: vec![left], cut, before: 12, step: 100, bytes_max: 20_000 };
        assert!(!power_cut(cut.clone()), "{cut:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, max_shrink_iters: 20, ..ProptestConfig::default() })]

    /// A power failure leaves a mix of old and new pages in sled's file, and sled cannot open every
    /// such mix. The history must then rename the directory, start empty and report that.
    #[test]
    fn synced_changes_survive_a_power_failure_or_their_loss_is_reported(
        cut in any_power_cut()
    ) {
        power_cut(cut);
    }
}

#[test]
fn changes_during_a_disabled_history_are_a_gap() {
    let (_temp_dir, dir) = history_dir();
    let history = open(&dir, UNLIMITED, SMALL);
    append(&history, 0, 50);
    history.sync(0).expect("it works");
    history.note_gap(Revision(60), GapReason::Failed);
    append(&history, 60, 70);
    history.sync(0).expect("it works");
    assert_eq!(assert_right(&history, 70, 50), [(0, 50), (60, 70)]);
}
