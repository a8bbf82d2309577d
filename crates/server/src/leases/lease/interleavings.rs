//! Explores every interleaving of operations on one lease. The tests use the real lease code, with
//! the atomics and the lock of the loom model checker.

use std::thread::Result;

use loom::model::Builder;
use loom::sync::atomic::AtomicU64;
use loom::sync::{Arc, Mutex};
use loom::thread::{JoinHandle, spawn};
use roster_registry::names::{Revision, SessionId};

use super::{DeadlineCheck, LeaseMarkOutcome, MarkedSession, Via};

type Lease = super::Lease<AtomicU64, Mutex<Revision>>;

const SESSION: SessionId = SessionId(1);
const TTL: u64 = 100;
/// The current time in the tests. A lease from `lease()` has already expired at this time.
const NOW: u64 = 150;
const FIRST: Revision = Revision(1);
const SECOND: Revision = Revision(2);

fn lease() -> Arc<Lease> {
    Arc::new(Lease::new(TTL, FIRST, 0))
}

/// Sends a heartbeat. Returns whether it was acknowledged.
fn heartbeats(lease: &Arc<Lease>) -> JoinHandle<bool> {
    let lease = lease.clone();
    spawn(move || lease.renew(None, Via::numbered(0), NOW).is_some())
}

fn touches(lease: &Arc<Lease>) -> JoinHandle<u64> {
    let lease = lease.clone();
    spawn(move || lease.touch(TTL, SECOND, NOW))
}

/// Marks the lease for eviction. Returns the eviction to propose, if any.
fn evict(lease: &Arc<Lease>) -> JoinHandle<Option<MarkedSession>> {
    let lease = lease.clone();
    spawn(move || marked_session(lease.mark_for_eviction(SESSION, NOW)))
}

fn marked_session(outcome: LeaseMarkOutcome) -> Option<MarkedSession> {
    match outcome {
        LeaseMarkOutcome::Marked(marked) => Some(marked),
        LeaseMarkOutcome::Alive { .. } | LeaseMarkOutcome::AlreadyMarked => None,
    }
}

fn result<T>(thread: JoinHandle<T>) -> T {
    let result: Result<T> = thread.join();
    result.expect("it ran")
}

/// Returns true if the lease's deadline is `NOW + TTL` and it is not marked for eviction.
fn is_alive(lease: &Lease) -> bool {
    lease.check_deadline(NOW) == DeadlineCheck::Alive { deadline: NOW + TTL }
}

/// Runs a scenario that spawns three threads. Such a scenario has too many interleavings to explore
/// them all, so loom explores only those with at most three preemptions, which finds most bugs.
fn check_bounded(scenario: impl Fn() + Sync + Send + 'static) {
    let mut model = Builder::new();
    model.preemption_bound = Some(3);
    model.check(scenario);
}

#[test]
fn a_session_with_an_acknowledged_heartbeat_is_not_proposed_for_eviction() {
    loom::model(|| {
        let lease = lease();
        let heartbeats = heartbeats(&lease);
        let evict = evict(&lease);
        let acknowledged = result(heartbeats);
        let proposed = result(evict).is_some();
        assert_ne!(acknowledged, proposed, "one of them, and not both");
        assert_eq!(acknowledged, is_alive(&lease));
    });
}

#[test]
fn only_one_of_two_evictions_is_proposed() {
    check_bounded(|| {
        let lease = lease();
        let one = evict(&lease);
        let other = evict(&lease);
        let heartbeats = heartbeats(&lease);
        let proposed = [result(one), result(other)].iter().flatten().count();
        assert_eq!(proposed + usize::from(result(heartbeats)), 1);
    });
}

#[test]
fn a_concurrent_touch_leaves_the_session_alive_and_unmarked() {
    loom::model(|| {
        let lease = lease();
        let touches = touches(&lease);
        let evict = evict(&lease);
        let deadline = result(touches);
        let proposed = result(evict);
        assert_eq!(deadline, NOW + TTL);
        if let Some(marked) = proposed {
            assert_eq!(marked.touched, FIRST, "it would remove what was just registered");
        }
        assert!(is_alive(&lease));
        assert!(lease.renew(None, Via::NONE, NOW).is_some(), "the mark is left behind");
    });
}

#[test]
fn an_old_touch_is_named_by_the_eviction_or_removes_its_mark() {
    loom::model(|| {
        let lease = lease();
        let touched = lease.clone();
        let evict = evict(&lease);
        // Record an update of the session's instance (a "touch"). Its timestamp 0 is too old to
        // extend the lease, so the lease stays expired.
        touched.touch(TTL, SECOND, 0);
        let proposed = result(evict).expect("it is late all the time");
        let marked = lease.check_deadline(NOW) == DeadlineCheck::Marked;
        assert_eq!(proposed.touched == SECOND, marked, "apply drops what names the first touch");
    });
}

#[test]
fn concurrent_touches_and_heartbeats_both_take_effect() {
    check_bounded(|| {
        let lease = lease();
        let later = lease.clone();
        let heartbeats = spawn(move || later.renew(None, Via::NONE, NOW + 50).is_some());
        let touches = touches(&lease);
        let evict = evict(&lease);
        let acknowledged = result(heartbeats);
        let proposed = result(evict);
        result(touches);
        let heard = if acknowledged { NOW + 50 } else { NOW };
        assert_eq!(lease.last_heard().0, heard);
        assert!(proposed.is_none_or(|marked| marked.touched == FIRST));
        assert_eq!(lease.check_deadline(NOW), DeadlineCheck::Alive { deadline: heard + TTL });
    });
}

#[test]
fn unmarking_a_dropped_eviction_keeps_the_mark_of_a_later_one() {
    loom::model(|| {
        let lease = lease();
        let dropped = marked_session(lease.mark_for_eviction(SESSION, NOW)).expect("it is late");
        let other = lease.clone();
        let again = spawn(move || {
            // Update the session, which clears the first eviction mark, and mark it again. The
            // timestamp 0 keeps the last heartbeat time, so the two marks differ only in revision.
            other.touch(TTL, SECOND, 0);
            marked_session(other.mark_for_eviction(SESSION, NOW))
        });
        let spared = lease.unmark(&dropped).is_some();
        let proposed = result(again);
        assert!(proposed.is_some_and(|marked| marked.touched == SECOND));
        assert_eq!(lease.check_deadline(NOW), DeadlineCheck::Marked, "spared before: {spared}");
        assert!(lease.renew(None, Via::NONE, NOW).is_none());
    });
}
