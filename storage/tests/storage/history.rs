//! Tests of the event history on disk against a model. The history must return the correct changes,
//! and report missing changes as gaps.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use proptest::collection::vec;
use proptest::prelude::*;
use roster_registry::events::{Change, Event, EventFilter, Reason};
use roster_registry::names::{LockKey, Revision};
use roster_storage::history::{Gap, GapReason, History, HistoryError, HistoryLimits, Sizes};
use roster_storage::volume::FileSystem;

use crate::model::{
    SMALL, UNLIMITED, assert_right, at, changes, covered, interest, open, open_all, wall_ms,
};

fn append(history: &History, from: u64, upto: u64) {
    history.append(Revision(from), Revision(upto), &changes(from, upto));
}

fn gap(after: u64, upto: u64, reason: GapReason) -> Gap {
    Gap { after: Revision(after), upto: Revision(upto), reason }
}

#[test]
fn only_synced_changes_survive_a_restart() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path().join("history");
    let history = open(&dir, UNLIMITED, Sizes::default());
    append(&history, 10, 100);
    assert_eq!(covered(&history), []);
    history.sync(0).expect("it works");
    append(&history, 100, 200);
    assert_eq!(assert_right(&history, 300, 7), [(10, 100)]);
    drop(history);
    let history = open(&dir, UNLIMITED, Sizes::default());
    assert_eq!(assert_right(&history, 300, 7), [(10, 100)]);
    assert_eq!(history.appended(), Some(Revision(100)));
    assert_eq!(history.take_log_messages(), Vec::<String>::new());
}

#[test]
fn revisions_that_were_never_appended_are_a_gap_with_a_reason() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path().join("history");
    let history = open(&dir, UNLIMITED, SMALL);
    append(&history, 0, 50);
    append(&history, 70, 90);
    history.note_gap(Revision(95), GapReason::SnapshotInstalled);
    append(&history, 95, 100);
    // This append overlaps the revisions up to 100, which the history already has.
    append(&history, 80, 105);
    history.sync(0).expect("it works");
    let expected = [gap(50, 70, GapReason::Overflow), gap(90, 95, GapReason::SnapshotInstalled)];
    assert_eq!(history.gaps(), expected);
    drop(history);
    let history = open(&dir, UNLIMITED, SMALL);
    assert_eq!(history.gaps(), expected);
    assert_eq!(assert_right(&history, 105, 3), [(0, 50), (70, 90), (95, 105)]);
    let all = interest(None);
    assert_eq!(history.after(Revision(50), &all, 9), Err(expected[0]));
    assert_eq!(history.before(Revision(60), &all, 9), Err(gap(50, 59, GapReason::Overflow)));
}

#[test]
fn a_small_block_grows_with_the_next_changes() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path().join("history");
    let history = open(&dir, UNLIMITED, Sizes::default());
    for revision in 0..40 {
        append(&history, revision, revision + 1);
        history.sync(0).expect("it works");
        assert_eq!(assert_right(&history, 40, 50), [(0, revision + 1)]);
    }
    let grown = history.retained_bytes();
    drop(history);
    let at_once = open(&temp_dir.path().join("other"), UNLIMITED, Sizes::default());
    append(&at_once, 0, 40);
    at_once.sync(0).expect("it works");
    assert_eq!(grown, at_once.retained_bytes());
}

#[test]
fn a_revision_with_20_000_events_is_read_back_completely() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path().join("history");
    let history = open(&dir, UNLIMITED, Sizes::default());
    let events: Vec<Event> = changes(0, 20_000).iter().flat_map(|c| c.events.clone()).collect();
    let large = Arc::new(Change::new(at(11), events.into_iter().cycle().take(20_000).collect()));
    append(&history, 0, 10);
    history.append(Revision(10), Revision(11), std::slice::from_ref(&large));
    append(&history, 11, 20);
    history.sync(0).expect("it works");
    drop(history);
    let history = open(&dir, UNLIMITED, Sizes::default());
    let (visible, upto) = history.after(Revision(10), &interest(None), 1).expect("covered");
    assert_eq!(upto, Revision(11));
    let expected: Vec<Event> = large.visible().cloned().collect();
    assert_eq!(visible[0].events, expected);
    assert!(history.retained_bytes() > 10 * Sizes::default().value_bytes as u64, "it is large");
    let (rest, _) = history.after(Revision(11), &interest(None), 100).expect("covered");
    assert_eq!(rest, crate::model::visible(11, 20, &interest(None)));
    let blobs = std::fs::read_dir(dir.join("blobs")).expect("it is there");
    assert_eq!(blobs.count(), 0, "nothing is in files that are not synced");
}

/// Reading a page of events must not decode all the batches near it.
#[test]
fn a_read_ends_with_the_block_in_which_it_has_found_enough_events() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let history = open(&temp_dir.path().join("history"), UNLIMITED, SMALL);
    let events = changes(0, 200).into_iter().flat_map(|change| change.events.clone());
    let batch: Vec<Event> = events.filter(Event::is_visible).take(100).collect();
    // Each batch is larger than a block, so each gets a block of its own.
    let batches = (1..=20).map(|revision| Arc::new(Change::new(at(revision), batch.clone())));
    history.append(Revision(0), Revision(20), &batches.collect::<Vec<_>>());
    history.sync(0).expect("it works");
    let (_, upto) = history.after(Revision(0), &interest(None), 150).expect("covered");
    assert_eq!(upto, Revision(2));
    let (_, downto) = history.before(Revision(21), &interest(None), 150).expect("covered");
    assert_eq!(downto, Revision(18));
}

#[test]
fn the_oldest_blocks_are_removed_by_age_and_size_and_the_newest_stays() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path().join("history");
    let limits = HistoryLimits { bytes_max: u64::MAX, age_max_ms: 1_000 };
    let history = open(&dir, limits, SMALL);
    append(&history, 0, 500);
    history.sync(wall_ms(1)).expect("it works");
    assert_eq!(assert_right(&history, 500, 9), [(0, 500)]);
    assert!(history.has_expired_blocks(wall_ms(400)));
    history.sync(wall_ms(400)).expect("it works");
    let [(floor, 500)] = assert_right(&history, 500, 9)[..] else { panic!("one range") };
    assert!((250..=300).contains(&floor), "100 revisions per second: {floor}");
    let missing = history.after(Revision(0), &interest(None), 1);
    assert_eq!(missing, Err(gap(0, floor, GapReason::BeyondRetention)));
    history.sync(u64::MAX).expect("it works");
    let [(floor, 500)] = assert_right(&history, 500, 9)[..] else { panic!("one range") };
    assert!(floor > 480, "{floor}");
    drop(history);
    let limits = HistoryLimits { bytes_max: 10_000, age_max_ms: u64::MAX };
    let history = open(&dir, limits, SMALL);
    append(&history, 500, 2_000);
    history.sync(0).expect("it works");
    assert!(history.has_expired_blocks(0), "the next sync removes the new blocks");
    history.sync(0).expect("it works");
    let [(_, 2_000)] = assert_right(&history, 2_000, 9)[..] else { panic!("one range") };
    assert!((5_000..=10_000).contains(&history.retained_bytes()), "{}", history.retained_bytes());
}

/// A large deletion in one batch would use a lot of memory and grow sled's file.
#[test]
fn a_lower_limit_is_reached_in_several_syncs() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path().join("history");
    let history = open(&dir, UNLIMITED, Sizes::default());
    let mut newest = 0;
    while history.retained_bytes() < 2 << 20 {
        append(&history, newest, newest + 2_000);
        history.sync(0).expect("it works");
        newest += 2_000;
    }
    drop(history);
    let history = open(&dir, HistoryLimits { bytes_max: 1, ..UNLIMITED }, Sizes::default());
    history.sync(0).expect("it works");
    assert!(history.has_expired_blocks(0), "one sync left {} bytes", history.retained_bytes());
    history.sync(0).expect("it works");
    history.sync(0).expect("it works");
    assert!(!history.has_expired_blocks(0), "three syncs left {} bytes", history.retained_bytes());
}

#[test]
fn histories_in_one_directory_have_their_own_changes_and_limits() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path().join("history");
    let limits = [UNLIMITED, HistoryLimits { bytes_max: 20_000, ..UNLIMITED }, UNLIMITED];
    let all = open_all(&dir, &limits, SMALL);
    for (history, upto) in all.iter().zip([300, 600, 100]) {
        for from in (0..upto).step_by(20) {
            append(history, from, from + 20);
            history.sync(0).expect("it works");
        }
    }
    drop(all);
    let all = open_all(&dir, &limits, SMALL);
    assert_eq!(assert_right(&all[0], 300, 50), [(0, 300)]);
    assert!(matches!(assert_right(&all[1], 600, 50)[..], [(1.., 600)]), "it is trimmed");
    assert_eq!(assert_right(&all[2], 100, 50), [(0, 100)]);
}

/// sled's background thread, which would reclaim space, is off, so the writes must reclaim it.
#[test]
fn the_space_of_removed_blocks_is_reused() {
    const BYTES_MAX: u64 = 200_000;
    let temp_dir = tempfile::tempdir().expect("a directory");
    let limits = HistoryLimits { bytes_max: BYTES_MAX, age_max_ms: u64::MAX };
    let history = open(&temp_dir.path().join("history"), limits, SMALL);
    let mut written = 0;
    let mut largest = 0;
    for from in (0..).step_by(100) {
        append(&history, from, from + 100);
        written += history.pending_bytes() as u64;
        history.sync(0).expect("it works");
        largest = largest.max(history.bytes_on_disk().expect("it works"));
        if written > 20 * BYTES_MAX {
            break;
        }
    }
    assert!(largest < 8 * BYTES_MAX, "{largest}");
}

#[test]
fn a_wall_time_finds_the_last_revision_before_it() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let history = open(&temp_dir.path().join("history"), UNLIMITED, SMALL);
    append(&history, 0, 300);
    history.sync(0).expect("it works");
    let all = crate::model::visible(0, 300, &interest(None));
    for wall in (wall_ms(1)..wall_ms(300) + 100).step_by(7) {
        let expected = all.iter().rev().find(|change| change.at.stamp.wall_ms < wall);
        assert_eq!(
            history.last_revision_before(wall),
            expected.map(|change| change.at.revision),
            "{wall}"
        );
    }
    assert_eq!(history.last_revision_before(0), None);
}

/// The clocks of successive leaders may be minutes apart, so wall times can go back. A search for
/// the changes since a time must still include every change with a later time.
#[test]
fn no_change_since_a_wall_time_is_left_out() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let history = open(&temp_dir.path().join("history"), UNLIMITED, SMALL);
    append(&history, 0, 300);
    history.sync(0).expect("it works");
    let all = crate::model::visible(0, 300, &interest(None));
    let first = &all[0].at;
    let last = &all[all.len() - 1].at;
    assert!(last.stamp.wall_ms < wall_ms(last.revision.0 - 1), "the clock went back at the end");
    for change in &all {
        let wall = change.at.stamp.wall_ms;
        let revision = change.at.revision;
        let after = history.since(wall, wall_ms(300)).after();
        assert!(after <= revision, "{after} leaves out changes after {revision}");
        let later = all.iter().find(|later| later.at.stamp.wall_ms > wall);
        let later = later.map_or(Revision(u64::MAX), |later| later.at.revision);
        assert!(after < later, "{after} leaves out {later}, which has a later time");
        assert!(history.since(u64::MAX, wall_ms(300)).after() >= after);
    }
    assert_eq!(history.since(first.stamp.wall_ms - 1, wall_ms(300)).after(), Revision(0));
}

/// Returns a history of 500 revisions. The leader's clock was a year ahead for those in `ahead`.
fn with_wrong_times(dir: &Path, ahead: RangeInclusive<u64>) -> History {
    let history = open(dir, HistoryLimits { bytes_max: u64::MAX, age_max_ms: 1_000 }, SMALL);
    let stamped = |change: Arc<Change>| {
        let mut at = change.at;
        if ahead.contains(&at.revision.0) {
            at.stamp.wall_ms += 365 * 24 * 3_600_000;
        }
        Arc::new(Change::new(at, change.events.to_vec()))
    };
    let changes: Vec<_> = changes(0, 500).into_iter().map(stamped).collect();
    history.append(Revision(0), Revision(500), &changes);
    history.sync(wall_ms(1)).expect("it works");
    history
}

#[test]
fn changes_from_next_year_do_not_disturb_searches_by_time() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let right = with_wrong_times(&temp_dir.path().join("right"), 0..=0);
    for last in [51, 150] {
        let wrong = with_wrong_times(&temp_dir.path().join(last.to_string()), 50..=last);
        for revision in (1..45).chain(last + 15..500) {
            let after = |history: &History| history.since(wall_ms(revision), wall_ms(500)).after();
            assert_eq!(after(&wrong), after(&right), "since the time of revision {revision}");
        }
    }
}

#[test]
fn changes_from_next_year_expire_with_the_changes_after_them() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let history = with_wrong_times(&temp_dir.path().join("history"), 50..=150);
    history.sync(wall_ms(200)).expect("it works");
    let [(..50, 500)] = covered(&history)[..] else { panic!("{:?}", covered(&history)) };
    history.sync(wall_ms(400)).expect("it works");
    let [(250..=300, 500)] = covered(&history)[..] else { panic!("{:?}", covered(&history)) };
}

#[test]
fn revisions_without_changes_expire_only_with_the_changes_after_them() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path().join("history");
    let age_max_ms = wall_ms(1_000) - wall_ms(0);
    for (from, changes) in [(0, Vec::new()), (10, changes(10, 20)), (20, Vec::new())] {
        let history = open(&dir, HistoryLimits { age_max_ms, ..UNLIMITED }, SMALL);
        history.append(Revision(from), Revision(from + 10), &changes);
        history.sync(wall_ms(30)).expect("it works");
        assert_eq!(covered(&history), [(0, from + 10)]);
    }
}

/// Readers skip a stored block of changes unless its index lists an app or lock that they want.
/// Lock events belong to no app, so a block with only such events must be found by its locks.
#[test]
fn a_block_with_lock_events_only_is_found_by_its_locks() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let history = open(&temp_dir.path().join("history"), UNLIMITED, SMALL);
    let lock_requests: Vec<_> =
        changes(0, 100).into_iter().filter(|change| lock_of(change).is_some()).collect();
    let lock_requests: Vec<_> =
        lock_requests.into_iter().filter(|change| change.events.len() == 1).collect();
    history.append(Revision(0), Revision(100), &lock_requests);
    history.sync(0).expect("it works");
    let visible =
        |interest: &EventFilter| history.after(Revision(0), interest, 1_000).expect("covered").0;
    let nobodys = interest(Some(&[99]));
    assert_eq!(visible(&nobodys), lock_requests, "locks belong to no app");
    let last = lock_requests.last().expect("some");
    let only = EventFilter { locks: Some(lock_of(last).into_iter().collect()), ..nobodys };
    assert!(visible(&only).contains(last));
    assert!(visible(&only).iter().all(|change| lock_of(change) == lock_of(last)));
    let newest = last.at;
    assert_eq!(history.last_revision_before(newest.stamp.wall_ms + 1), Some(newest.revision));
}

/// The index record (row) of a block of changes is a single value in the sled database. It must
/// stay small, however many locks the block mentions: sled would write a page with large values to
/// a file in `blobs`, which is never synced.
#[test]
fn sessions_that_end_with_10_000_lock_requests_each_have_small_rows() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path().join("history");
    let history = open(&dir, UNLIMITED, Sizes::default());
    let mut events = changes(0, 10).into_iter().flat_map(|change| change.events.clone());
    let first = events.find(|event| event.lock().is_some());
    let Some(Event::LockRequestPut { lock_request, .. }) = first else { panic!("{first:?}") };
    let ended = |n| Event::LockRequestEnded {
        lock: crate::model::lock(n),
        lock_request: lock_request.clone(),
        reason: Reason::SessionClosed,
    };
    let all: Vec<_> = (0..10_000).map(ended).collect();
    for revision in 1..=6 {
        let change = Arc::new(Change::new(at(revision), all.clone()));
        history.append(Revision(revision - 1), Revision(revision), &[change]);
        history.sync(0).expect("it works");
    }
    let one = EventFilter { locks: Some([crate::model::lock(4_321)].into()), ..interest(None) };
    let (visible, _) = history.after(Revision(5), &one, 1).expect("covered");
    assert_eq!(visible[0].events, all);
    let blobs = std::fs::read_dir(dir.join("blobs")).expect("it is there");
    assert_eq!(blobs.count(), 0, "nothing is in files that are not synced");
}

/// A sled page holds up to 17 values. sled writes an oversized page to a separate file in `blobs`,
/// which is never synced, so even a page of the largest values must stay below that size.
#[test]
fn pages_with_the_largest_values_stay_in_the_synced_file() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path().join("history");
    let history = open(&dir, UNLIMITED, Sizes::default());
    for from in (0..8_000).step_by(1_000) {
        append(&history, from, from + 1_000);
        history.sync(0).expect("it works");
    }
    assert!(
        history.retained_bytes() > 40 * 2 * Sizes::default().value_bytes as u64,
        "several values each"
    );
    let blobs = std::fs::read_dir(dir.join("blobs")).expect("it is there");
    assert_eq!(blobs.count(), 0, "nothing is in files that are not synced");
}

fn lock_of(change: &Change) -> Option<LockKey> {
    change.events.iter().find_map(|event| event.lock().cloned())
}

#[test]
fn a_directory_in_use_is_not_mistaken_for_a_damaged_one() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path().join("history");
    let history = open(&dir, UNLIMITED, SMALL);
    append(&history, 0, 10);
    history.sync(0).expect("it works");
    let second = History::open(&FileSystem, &dir, &[UNLIMITED], SMALL).expect_err("it is in use");
    assert!(matches!(second, HistoryError::Busy { .. }), "{second}");
    drop(history);
    assert_eq!(covered(&open(&dir, UNLIMITED, SMALL)), [(0, 10)]);
}

/// The history stores changes in blocks. It may rewrite or remove a block after a reader has found
/// the block in the index, but before the reader has read its bytes.
#[test]
fn readers_get_correct_changes_during_writing_and_trimming() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let limits = HistoryLimits { bytes_max: 20_000, age_max_ms: u64::MAX };
    let history = open(&temp_dir.path().join("history"), limits, SMALL);
    append(&history, 0, 100);
    history.sync(0).expect("it works");
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for back in [0, 40, 200] {
            let history = &history;
            let done = &done;
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    let newest = history.newest().expect("there is one").0;
                    let from = newest.saturating_sub(back);
                    match history.after(Revision(from), &interest(None), 500) {
                        Ok((visible, upto)) => {
                            let expected = crate::model::visible(from, upto.0, &interest(None));
                            assert_eq!(visible, expected);
                        }
                        Err(gap) => assert_eq!(gap.reason, GapReason::BeyondRetention, "{gap}"),
                    }
                    match history.before(Revision(from + 1), &interest(None), 500) {
                        Ok((mut visible, downto)) => {
                            visible.reverse();
                            let expected = crate::model::visible(downto.0, from, &interest(None));
                            assert_eq!(visible, expected);
                        }
                        Err(gap) => assert_eq!(gap.reason, GapReason::BeyondRetention, "{gap}"),
                    }
                }
            });
        }
        for revision in 100..600 {
            append(&history, revision, revision + 1);
            history.sync(0).expect("it works");
        }
        done.store(true, Ordering::Relaxed);
    });
    assert_eq!(history.take_log_messages(), Vec::<String>::new());
    assert_eq!(history.covered_ranges().len(), 1);
}

/// An operation on a history.
#[derive(Clone, Debug)]
enum Action {
    /// Appends this many revisions.
    Append(u64),
    /// `(gap, count)`: skips `gap` revisions, then appends `count` revisions.
    AppendLater(u64, u64),
    /// `(back, count)`: goes back by `back` revisions, then appends `count` revisions, so that the
    /// history gets some revisions twice.
    AppendAgain(u64, u64),
    Sync,
    /// Restarts without a sync: unsynced changes are lost.
    Restart,
    Jump(u64),
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        4 => (1..60_u64).prop_map(Action::Append),
        1 => (1..9_u64, 1..30_u64).prop_map(|(gap, more)| Action::AppendLater(gap, more)),
        1 => (0..30_u64, 1..30_u64).prop_map(|(back, more)| Action::AppendAgain(back, more)),
        3 => Just(Action::Sync),
        1 => Just(Action::Restart),
        1 => (1..9_u64).prop_map(Action::Jump),
    ]
}

/// The model of a history: the ranges `(from, upto)` of revisions that were appended, and those
/// that were also synced. The history must have the synced ones, unless its size limit trims them.
#[derive(Default)]
struct Expected {
    synced: Vec<(u64, u64)>,
    appended: Vec<(u64, u64)>,
}

impl Expected {
    fn end(&self) -> Option<u64> {
        self.appended.last().map(|(_, upto)| *upto)
    }

    fn append(&mut self, from: u64, upto: u64) {
        match self.appended.last_mut() {
            Some((_, last)) if *last >= from => *last = upto.max(*last),
            Some(_) | None => self.appended.push((from, upto)),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn the_history_matches_the_model_or_reports_a_gap(
        actions in vec(action(), 1..30),
        start in 0..40_u64,
        count in 1..80_usize,
        block_bytes in 300..6_000_usize,
        growing_bytes in 0..2_000_usize,
        value_bytes in 60..400_usize,
        bytes_max in prop_oneof![Just(u64::MAX), 2_000..20_000_u64],
    ) {
        let sizes = Sizes { block_bytes, growing_bytes, value_bytes, ..SMALL };
        let limits = HistoryLimits { bytes_max, age_max_ms: u64::MAX };
        let temp_dir = tempfile::tempdir().expect("a directory");
        let dir = temp_dir.path().join("history");
        let mut history = open(&dir, limits, sizes);
        let mut expected = Expected::default();
        for action in actions {
            let end = expected.end().unwrap_or(start);
            let mut appended = |from: u64, upto: u64| {
                append(&history, from, upto);
                expected.append(from, upto);
            };
            match action {
                Action::Append(more) => appended(end, end + more),
                Action::AppendLater(gap, more) => appended(end + gap, end + gap + more),
                Action::AppendAgain(back, more) => {
                    // Go back no further than the first appended revision.
                    let first = expected.appended.first().map_or(end, |(from, _)| *from);
                    let from = end.saturating_sub(back).max(first);
                    append(&history, from, from + more);
                    let held = expected.end().is_some_and(|end| from + more <= end);
                    if !held {
                        expected.append(end, from + more);
                    }
                }
                Action::Sync => {
                    history.sync(0).expect("it works");
                    expected.synced = expected.appended.clone();
                }
                Action::Restart => {
                    drop(history);
                    history = open(&dir, limits, sizes);
                    expected.appended = expected.synced.clone();
                }
                Action::Jump(over) => {
                    history.note_gap(Revision(end + over), GapReason::SnapshotInstalled);
                }
            }
            // `Jump` moves the history's end forward without appending anything. Record that end in
            // the model as an empty range, so that the next append starts there.
            let end = history.appended().map_or(0, |end| end.0);
            if let Some((_, last)) = expected.appended.last() && *last < end {
                expected.appended.push((end, end));
            }
            expected.appended.retain(|(from, upto)| from < upto || *upto == end);
            let visible = assert_right(&history, end + 5, count);
            let synced: Vec<_> =
                expected.synced.iter().copied().filter(|(from, upto)| from < upto).collect();
            if bytes_max == u64::MAX {
                prop_assert_eq!(visible, synced);
            } else {
                // The size limit removes only the oldest changes. So all synced revisions from the
                // oldest remaining one (`floor`) on must still be there.
                let floor = visible.first().map_or(u64::MAX, |(from, _)| *from);
                let retained = synced.iter().filter(|(_, upto)| *upto > floor);
                let retained: Vec<_> = retained.map(|(from, upto)| (floor.max(*from), *upto)).collect();
                prop_assert_eq!(visible, retained);
            }
        }
    }
}
