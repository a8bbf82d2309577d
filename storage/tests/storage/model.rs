//! The model for tests of the event history: computes a made-up change from each revision number.
//! Also has readers that compare a stored history with these changes.
#![allow(dead_code, reason = "each test file uses only part of this module")]

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use roster_registry::catalog::{At, Instance, State};
use roster_registry::command::{AppPolicy, Profile, Stamp};
use roster_registry::events::{Change, Event, EventFilter, InstanceState, Kinds, Reason};
use roster_registry::lock::{LockOwner, LockRequest, Mode};
use roster_registry::names::{
    AppName, Incarnation, InstanceId, InstanceKey, LockKey, LockKind, LockName, Revision, SessionId,
};
use roster_storage::history::{Gap, GapReason, History, HistoryError, HistoryLimits, Sizes};
use roster_storage::volume::FileSystem;

pub const UNLIMITED: HistoryLimits = HistoryLimits { bytes_max: u64::MAX, age_max_ms: u64::MAX };

/// Small size limits for the history's storage, so that a few changes already fill many blocks and
/// many pages and segments of its database (sled).
pub const SMALL: Sizes =
    Sizes { block_bytes: 2_000, growing_bytes: 600, value_bytes: 300, segment_bytes: 32 * 1024 };

pub fn app(n: u64) -> AppName {
    AppName::new(format!("app-{n}")).expect("a name")
}

pub fn interest(apps: Option<&[u64]>) -> EventFilter {
    let apps = apps.map(|apps| apps.iter().map(|n| app(*n)).collect::<BTreeSet<_>>());
    EventFilter { apps, kinds: Kinds::by_default(), ..EventFilter::default() }
}

fn seen(revision: u64) -> InstanceState {
    let profile = Profile {
        ip: "10.0.0.1".into(),
        port: 8719,
        hostname: noise(revision, 40).into(),
        weight: 1,
        metadata: Arc::new(BTreeMap::from([("build".into(), noise(revision + 1, 60).into())])),
        ..Profile::default()
    };
    let instance = Instance {
        profile: profile.into(),
        session: SessionId(revision),
        incarnation: Incarnation(revision),
        revision: Revision(revision),
        registered_at_ms: revision,
    };
    InstanceState { instance: Arc::new(instance), state: State::Up }
}

/// Returns a lock for an even `n`, and an election for an odd one. They are named like the apps
/// (`app-0`, `app-1`, …), so that equal names of different kinds occur.
pub fn lock(n: u64) -> LockKey {
    let kind = if n.is_multiple_of(2) { LockKind::Lock } else { LockKind::Election };
    LockKey::new(kind, LockName::new(format!("app-{}", n / 2)).expect("a name"))
}

fn lock_request(revision: u64) -> Event {
    let lock = lock(revision % 21);
    let lock_request = Arc::new(LockRequest {
        by: LockOwner { session: SessionId(revision), owner: "x".into() },
        mode: Mode::Exclusive,
        value: noise(revision, 30).into(),
        since: Revision(revision),
        fencing_token: revision.is_multiple_of(4).then_some(Revision(revision)),
        last_request: revision,
        is_retried: false,
    });
    if revision.is_multiple_of(7) {
        Event::LockRequestEnded { lock, lock_request, reason: Reason::LockReleased }
    } else {
        Event::LockRequestPut { lock, lock_request }
    }
}

/// Returns the filters for reading the history: all apps and locks, some of them, or only locks.
fn interests() -> [EventFilter; 5] {
    let locks = |numbers: &[u64]| Some(numbers.iter().map(|n| lock(*n)).collect());
    let only_locks = Kinds::locks();
    [
        interest(None),
        EventFilter { locks: locks(&[3]), ..interest(Some(&[3])) },
        interest(Some(&[0, 99])),
        EventFilter { locks: locks(&[99]), ..interest(Some(&[99])) },
        EventFilter { locks: locks(&[0, 6, 99]), kinds: only_locks, ..interest(None) },
    ]
}

/// Returns an incompressible string that depends only on `seed` and `length`.
fn noise(mut seed: u64, length: usize) -> String {
    let mut next = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        char::from(b'a' + (seed >> 33) as u8 % 26)
    };
    (0..length).map(|_| next()).collect()
}

/// Returns the made-up change at a revision, which depends only on the revision. `None` for
/// revisions without any event.
pub fn change(revision: u64) -> Option<Arc<Change>> {
    thread_local! { // a cache: tests request the same changes many times
        static MADE: RefCell<BTreeMap<u64, Option<Arc<Change>>>> = RefCell::default();
    }
    MADE.with_borrow_mut(|made| made.entry(revision).or_insert_with(|| make(revision)).clone())
}

fn make(revision: u64) -> Option<Arc<Change>> {
    let key = |app: AppName| {
        let id = InstanceId::new(format!("i{}", revision % 17)).expect("an id");
        InstanceKey::new(app, id)
    };
    let one = app(revision % 7);
    let incarnation = Incarnation(revision);
    let silent = Event::SessionEnded { session: SessionId(revision), reason: Reason::Operator };
    let put = Event::InstancePut {
        key: key(one.clone()),
        now: seen(revision),
        ttl_ms: 15_000,
        before: revision.is_multiple_of(2).then(|| seen(revision - 1)),
        override_reason: if revision.is_multiple_of(3) { "rack 7".into() } else { "".into() },
    };
    let reason = Reason::Expired { silent_ms: revision };
    let events = match revision % 5 {
        0 if revision.is_multiple_of(10) => vec![lock_request(revision)],
        0 => return None,
        1 => vec![silent],
        2 => vec![
            put,
            Event::AppPut { app: app(revision % 3), policy: AppPolicy::default(), created: true },
        ],
        3 => vec![
            Event::InstanceDeleted {
                key: key(one.clone()),
                last: seen(revision),
                reason: reason.clone(),
            },
            silent,
            Event::ShardDeleted { key: key(one), incarnation, reason, held: Vec::new() },
        ],
        _ if revision.is_multiple_of(3) => vec![put, lock_request(revision)],
        _ => vec![put],
    };
    Some(Arc::new(Change::new(at(revision), events)))
}

pub fn at(revision: u64) -> At {
    let stamp = Stamp { cluster_ms: revision, wall_ms: wall_ms(revision) };
    At { revision: Revision(revision), term: 1 + revision / 100, stamp }
}

/// Returns the wall time of a revision: 10 ms per revision, with a clock that sometimes goes back.
pub fn wall_ms(revision: u64) -> u64 {
    1_000_000 + revision * 10 - (revision % 11) * 15
}

/// Returns all changes after `from` up to `upto`.
pub fn changes(from: u64, upto: u64) -> Vec<Arc<Change>> {
    (from + 1..=upto).filter_map(change).collect()
}

/// Returns the changes after `from` up to `upto` that match `interest`, without the session events,
/// which clients cannot see.
pub fn visible(from: u64, upto: u64, interest: &EventFilter) -> Vec<Arc<Change>> {
    static MADE: Mutex<Vec<Option<Arc<Change>>>> = Mutex::new(Vec::new());
    let mut made = MADE.lock();
    for revision in made.len() as u64 + 1..=upto {
        let visible = |all: Arc<Change>| Change::new(all.at, all.visible().cloned().collect());
        made.push(change(revision).map(visible).map(Arc::new));
    }
    let asked = made[from as usize..upto as usize].iter().flatten();
    asked.filter(|change| interest.matches_change(change)).cloned().collect()
}

/// Opens a history. Waits until the previous user of the directory has closed it.
pub fn open(dir: &Path, limits: HistoryLimits, sizes: Sizes) -> History {
    open_all(dir, &[limits], sizes).remove(0)
}

/// Like [`open`], for several histories in one directory.
pub fn open_all(dir: &Path, limits: &[HistoryLimits], sizes: Sizes) -> Vec<History> {
    loop {
        match History::open(&FileSystem, dir, limits, sizes) {
            Ok(histories) => return histories,
            Err(HistoryError::Busy { .. }) => std::thread::yield_now(),
            Err(e) => panic!("{e}"),
        }
    }
}

/// Reads the whole history forwards, `count` changes at a time, and compares it with the model.
/// Returns the readable ranges and the gaps. A range `(from, upto)` excludes `from`.
pub fn read_forwards(
    history: &History,
    newest: u64,
    interest: &EventFilter,
    count: usize,
) -> (Vec<(u64, u64)>, Vec<Gap>) {
    let mut ranges = Vec::new();
    let mut gaps = Vec::new();
    let mut from = 0;
    while from < newest {
        match history.after(Revision(from), interest, count) {
            Ok((changes, upto)) => {
                assert_eq!(changes, visible(from, upto.0, interest), "({from}, {upto}]");
                assert!(changes.len() <= count, "{} of {count}", changes.len());
                if upto.0 == from {
                    break;
                }
                join(&mut ranges, (from, upto.0));
                from = upto.0;
            }
            Err(gap) => {
                assert_eq!(gap.after, Revision(from));
                assert!(gap.upto.0 > from, "{gap}");
                gaps.push(gap);
                from = gap.upto.0;
            }
        }
    }
    (ranges, gaps)
}

/// Reads the whole history backwards, and compares it with the model. Returns the readable ranges
/// of revisions, newest first, and the gaps.
pub fn read_backwards(
    history: &History,
    newest: u64,
    interest: &EventFilter,
    count: usize,
) -> (Vec<(u64, u64)>, Vec<Gap>) {
    let mut ranges = Vec::new();
    let mut gaps = Vec::new();
    let mut upto = newest;
    while upto > 0 {
        match history.before(Revision(upto + 1), interest, count) {
            Ok((mut changes, downto)) => {
                changes.reverse();
                assert_eq!(changes, visible(downto.0, upto, interest), "({downto}, {upto}]");
                assert!(changes.len() <= count, "{} of {count}", changes.len());
                assert!(downto.0 < upto, "it comes on");
                join_down(&mut ranges, (downto.0, upto));
                upto = downto.0;
            }
            Err(gap) => {
                assert_eq!(gap.upto, Revision(upto));
                assert!(gap.after.0 < upto, "{gap}");
                gaps.push(gap);
                upto = gap.after.0;
            }
        }
    }
    (ranges, gaps)
}

fn join(ranges: &mut Vec<(u64, u64)>, (from, upto): (u64, u64)) {
    match ranges.last_mut() {
        Some((_, last)) if *last == from => *last = upto,
        Some(_) | None => ranges.push((from, upto)),
    }
}

fn join_down(ranges: &mut Vec<(u64, u64)>, (from, upto): (u64, u64)) {
    match ranges.last_mut() {
        Some((first, _)) if *first == upto => *first = from,
        Some(_) | None => ranges.push((from, upto)),
    }
}

/// Returns the ranges of revisions that the history has, as `(from, upto)` with `from` excluded.
pub fn covered(history: &History) -> Vec<(u64, u64)> {
    history.covered_ranges().iter().map(|(first, last)| (first.0 - 1, last.0)).collect()
}

/// Reads the whole history in both directions, with several filters. Checks that all changes match
/// the model, and that exactly the revisions in [`History::covered_ranges`] are readable. Returns
/// those ranges.
pub fn assert_right(history: &History, newest: u64, count: usize) -> Vec<(u64, u64)> {
    let all = interest(None);
    let (ranges, gaps) = read_forwards(history, newest, &all, count);
    assert_eq!(
        ranges,
        covered(history),
        "the ranges read must be the covered ones; gaps: {gaps:?}"
    );
    for interest in interests() {
        let (forwards, _) = read_forwards(history, newest, &interest, count);
        assert_eq!(forwards, ranges);
        let (mut backwards, _) = read_backwards(history, newest, &interest, count);
        backwards.reverse();
        assert_eq!(backwards, ranges);
    }
    let between = ranges.windows(2).map(|pair| (pair[0].1, pair[1].0));
    let named = history.gaps();
    let visible: Vec<_> = named.iter().map(|gap| (gap.after.0, gap.upto.0)).collect();
    assert_eq!(visible, between.collect::<Vec<_>>());
    let hidden = |gap: &Gap| matches!(gap.reason, GapReason::BeyondRetention | GapReason::NotYet);
    assert!(!named.iter().any(hidden), "{named:?}");
    ranges
}
