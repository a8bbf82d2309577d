//! Lease of one session on the leader: the time of the last heartbeat, the node that received it,
//! and whether the session is being evicted.
//!
//! These three values share one atomic word. A heartbeat updates the word with a compare-exchange,
//! which fails if the session is marked for eviction. So no heartbeat is acknowledged once the
//! session's eviction may have been proposed (invariant S5). The eviction mark is also set with a
//! compare-exchange. If a heartbeat has changed the word since the deadline was checked, that
//! compare-exchange fails and the session is not marked.
//!
//! A session is also renewed by a registration, an update or a lock request. Such a write is called
//! a *touch*. Touches are rarer than heartbeats. Besides updating the atomic word, a touch stores
//! its revision in the lease, and the eviction command includes that revision. Because a touch
//! changes more than one value, a mutex prevents it from running concurrently with a deadline
//! check:
//!
//! - If the touch comes first, the check uses the new deadline, and an eviction carries the
//!   revision of this touch.
//! - If the check comes first, the touch removes the eviction mark. The eviction carries the
//!   revision of an older touch, so the state machine ignores it.
//!
//! A heartbeat never takes the mutex.

#[cfg(test)]
mod interleavings;

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use parking_lot::Mutex;
use roster_registry::command::Eviction;
use roster_registry::names::{Revision, SessionId};

use super::sync::{Atomic, Lock};

/// The bit of [`Word`] that marks a session for eviction. While the bit is set, a command to evict
/// the session may already have been proposed to Raft. The other bits still describe the last
/// heartbeat.
const ENDING: u64 = 1 << 63;

/// Bit offset of a node id within the packed [`Word`]. This id (a [`Via`]) identifies the node that
/// received the last heartbeat.
const VIA_SHIFT: u32 = 56;

/// Mask for the bits of [`Word`] that hold the time of the last heartbeat, in milliseconds. 56 bits
/// are enough for two million years.
const HEARD: u64 = (1 << VIA_SHIFT) - 1;

/// Value of `Lease::scheduled` while the lease is not in the timer wheel.
const UNSCHEDULED: u64 = u64::MAX;

/// Value of `Lease::heartbeat_version` until the client sends a version number with a heartbeat.
const NO_HEARTBEAT_VERSION: i64 = i64::MIN;

/// A compact id for the node that received a heartbeat, assigned by the lease table. 0 means no
/// node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Via(u8);

impl Via {
    pub const NONE: Self = Self(0);

    /// Maximum number of different nodes that a `Via` can identify.
    pub const COUNT: u8 = 127;

    /// Creates a compact node id from `number`, the node's index in the lease table's list of
    /// nodes. Returns [`Via::NONE`] if the index is [`Via::COUNT`] or higher.
    pub fn numbered(number: usize) -> Self {
        match u8::try_from(number) {
            Ok(number) if number < Self::COUNT => Self(number + 1),
            Ok(_) | Err(_) => Self::NONE,
        }
    }

    /// Returns the node's index in the lease table's list of nodes, or `None` for [`Via::NONE`].
    pub fn number(self) -> Option<usize> {
        self.0.checked_sub(1).map(usize::from)
    }
}

/// Lease state that is packed into 64 bits so that it can be updated atomically. The fields, from
/// the highest bit down, are:
///
/// - whether the session is marked for eviction (1 bit),
/// - the node that received the last heartbeat (7 bits),
/// - the time of that heartbeat (56 bits).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Word(u64);

impl Word {
    fn is_ending(self) -> bool {
        self.0 & ENDING != 0
    }

    fn heard(self) -> u64 {
        self.0 & HEARD
    }

    fn via(self) -> Via {
        Via(((self.0 & !ENDING) >> VIA_SHIFT) as u8)
    }

    fn ending(self) -> Self {
        Self(self.0 | ENDING)
    }

    /// Removes the eviction mark and records a heartbeat at `now`. The time of the last heartbeat
    /// never goes back.
    fn heard_at(self, now: u64) -> Self {
        Self((self.0 & !(ENDING | HEARD)) | self.heard().max(now).min(HEARD))
    }

    fn by(self, via: Via) -> Self {
        Self((self.0 & (ENDING | HEARD)) | (u64::from(via.0) << VIA_SHIFT))
    }
}

/// The lease of a session. It stores the TTL, the time of the last heartbeat, and whether the
/// session is being evicted. The module documentation explains how concurrent updates work.
///
/// Times are measured with a clock that pauses while the leader is stalled ([`super::clock`]). The
/// type parameters exist only for tests; see [`super::sync`].
#[derive(Debug)]
pub struct Lease<A = AtomicU64, L = Mutex<Revision>> {
    word: A,
    /// The registered TTL.
    ttl_ms: A,
    /// The revision of the session's last registration or update, as reported by the state machine.
    ///
    /// The mutex is also held while the lease's deadline is checked and while a pending eviction is
    /// cancelled. This keeps both operations from racing with a registration.
    touched: L,
    /// An opaque number that a client may attach to its heartbeats. Holds the last number received,
    /// or [`NO_HEARTBEAT_VERSION`] if the client has not sent one.
    heartbeat_version: AtomicI64,
    /// Slot of the timer wheel in which the deadline is checked next, or [`UNSCHEDULED`].
    scheduled: AtomicU64,
}

/// Result of comparing a lease's deadline with the current time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeadlineCheck {
    Alive {
        deadline: u64,
    },
    /// The deadline has passed.
    Expired {
        touched: Revision,
        heard: u64,
        via: Via,
    },
    /// The session is marked for eviction.
    Marked,
}

/// Outcome of marking a lease for eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseMarkOutcome {
    /// This call marked the session for eviction.
    Marked(MarkedSession),
    /// The session was not marked for eviction, because a heartbeat, registration or update moved
    /// its deadline.
    Alive { deadline: u64 },
    /// An earlier call had already marked the session for eviction.
    AlreadyMarked,
}

/// Session marked for eviction, with the values that go into the `Evict` command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkedSession {
    pub session: SessionId,
    pub touched: Revision,
    pub silent_ms: u64,
    /// The state of the lease before the session was marked for eviction, including the time of the
    /// last heartbeat. [`Lease::unmark`] restores this state if the `Evict` command did not reach
    /// the Raft log.
    unmarked: Word,
}

impl MarkedSession {
    /// Returns the time of the last heartbeat.
    #[cfg(test)]
    pub fn heard(&self) -> u64 {
        self.unmarked.heard()
    }
}

impl From<MarkedSession> for Eviction {
    fn from(marked: MarkedSession) -> Self {
        Self { session: marked.session, touched: marked.touched, silent_ms: marked.silent_ms }
    }
}

impl<A: Atomic, L: Lock<Revision>> Lease<A, L> {
    /// Returns a lease that is not in the timer wheel yet.
    pub fn new(ttl_ms: u64, touched: Revision, heard: u64) -> Self {
        Self {
            word: A::new(Word(0).heard_at(heard).0),
            ttl_ms: A::new(ttl_ms),
            touched: L::new(touched),
            heartbeat_version: AtomicI64::new(NO_HEARTBEAT_VERSION),
            scheduled: AtomicU64::new(UNSCHEDULED),
        }
    }

    fn word(&self) -> Word {
        Word(self.word.load(Ordering::Acquire))
    }

    fn deadline_of(&self, word: Word) -> u64 {
        self.deadline_after(word.heard())
    }

    /// Returns the deadline that the lease would have if its last heartbeat had arrived at time
    /// `heard`.
    pub fn deadline_after(&self, heard: u64) -> u64 {
        heard + self.ttl_ms.load(Ordering::Acquire)
    }

    pub fn deadline(&self) -> u64 {
        self.deadline_of(self.word())
    }

    /// Renews the lease unless it is marked for eviction. Returns the registered TTL.
    pub fn renew(&self, heartbeat_version: Option<i64>, via: Via, now: u64) -> Option<u64> {
        let heartbeat = |word| {
            let word = Word(word);
            (!word.is_ending()).then(|| word.heard_at(now).by(via).0)
        };
        self.word.try_update(Ordering::AcqRel, Ordering::Acquire, heartbeat).ok()?;
        if let Some(heartbeat_version) = heartbeat_version {
            self.heartbeat_version.store(heartbeat_version, Ordering::Relaxed);
        }
        Some(self.ttl_ms.load(Ordering::Relaxed))
    }

    /// Renews the lease for a heartbeat that another process sent on behalf of the session's
    /// client. Unlike [`Lease::renew`], leaves [`Lease::via`] unchanged. Returns the registered
    /// TTL, and the time of the previous heartbeat.
    pub fn renew_observed(&self, now: u64) -> Option<(u64, u64)> {
        let heartbeat = |word| {
            let word = Word(word);
            (!word.is_ending()).then(|| word.heard_at(now).0)
        };
        let before = self.word.try_update(Ordering::AcqRel, Ordering::Acquire, heartbeat).ok()?;
        Some((self.ttl_ms.load(Ordering::Relaxed), Word(before).heard()))
    }

    /// Renews the lease because the session was registered or updated, and returns the new
    /// deadline. `touched` is the revision of that write.
    ///
    /// If the session is marked for eviction, this removes the mark. An `Evict` command that was
    /// already proposed carries an older revision, so the state machine ignores it.
    pub fn touch(&self, ttl_ms: u64, touched: Revision, now: u64) -> u64 {
        let mut last_touched = self.touched.lock();
        *last_touched = touched;
        self.ttl_ms.store(ttl_ms, Ordering::Release);
        let touch = |word| Some(Word(word).heard_at(now).0);
        match self.word.try_update(Ordering::AcqRel, Ordering::Acquire, touch) {
            Ok(word) | Err(word) => Word(word).heard_at(now).heard() + ttl_ms,
        }
    }

    /// Compares the deadline with `now`. Changes nothing, so a heartbeat can still renew a lease
    /// that this call reports as expired.
    pub fn check_deadline(&self, now: u64) -> DeadlineCheck {
        let touched = self.touched.lock();
        let word = self.word();
        let deadline = self.deadline_of(word);
        if word.is_ending() {
            DeadlineCheck::Marked
        } else if deadline <= now {
            DeadlineCheck::Expired { touched: *touched, heard: word.heard(), via: word.via() }
        } else {
            DeadlineCheck::Alive { deadline }
        }
    }

    /// Marks the lease for eviction if its deadline has passed. `session` is the session that owns
    /// the lease.
    pub fn mark_for_eviction(&self, session: SessionId, now: u64) -> LeaseMarkOutcome {
        let touched = self.touched.lock();
        let unmarked = self.word();
        if unmarked.is_ending() {
            return LeaseMarkOutcome::AlreadyMarked;
        }
        let deadline = self.deadline_of(unmarked);
        if now < deadline {
            return LeaseMarkOutcome::Alive { deadline };
        }
        let marked = self.word.compare_exchange(
            unmarked.0,
            unmarked.ending().0,
            Ordering::AcqRel,
            Ordering::Acquire,
        );
        match marked {
            Ok(_) => {
                let silent_ms = now.saturating_sub(unmarked.heard());
                LeaseMarkOutcome::Marked(MarkedSession {
                    session,
                    touched: *touched,
                    silent_ms,
                    unmarked,
                })
            }
            // Only a heartbeat can have changed `self.word`, because all other changes wait for the
            // lock that this function holds.
            Err(renewed) => LeaseMarkOutcome::Alive { deadline: self.deadline_of(Word(renewed)) },
        }
    }

    /// Removes the eviction mark that [`Lease::mark_for_eviction`] set, and returns the lease's
    /// deadline. `marked` is the result of that earlier call. Does nothing and returns `None` if
    /// the mark was already removed or has been replaced by a newer mark.
    pub fn unmark(&self, marked: &MarkedSession) -> Option<u64> {
        let touched = self.touched.lock();
        if *touched != marked.touched {
            return None;
        }
        let marked_word = marked.unmarked.ending().0;
        self.word
            .compare_exchange(marked_word, marked.unmarked.0, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
            .then(|| self.deadline_of(marked.unmarked))
    }

    /// Returns the time of the last heartbeat, and the last version number that the client sent
    /// with a heartbeat, if any.
    pub fn last_heard(&self) -> (u64, Option<i64>) {
        let heartbeat_version = self.heartbeat_version.load(Ordering::Relaxed);
        (
            self.word().heard(),
            (heartbeat_version != NO_HEARTBEAT_VERSION).then_some(heartbeat_version),
        )
    }

    /// Returns the node that received the last heartbeat.
    pub fn via(&self) -> Via {
        self.word().via()
    }

    /// Returns the node that received the session's latest heartbeat, but only if the next
    /// heartbeat is overdue. A heartbeat is overdue after half of the TTL, because a healthy client
    /// sends heartbeats more often than that.
    pub fn late(&self, now: u64) -> Option<Via> {
        let word = self.word();
        let silent_ms = now.saturating_sub(word.heard());
        let ttl_ms = self.ttl_ms.load(Ordering::Relaxed);
        (silent_ms > ttl_ms / 2).then(|| word.via())
    }

    /// Schedules the lease for the given slot of the timer wheel, unless the lease is already
    /// scheduled for an earlier slot. Returns true if the caller must add the lease to the wheel.
    pub fn schedule(&self, slot: u64) -> bool {
        slot < self.scheduled.fetch_min(slot, Ordering::AcqRel)
    }

    /// Removes the lease from `slot` of the timer wheel. Returns false if the lease is not
    /// scheduled for `slot`, which means that the wheel's entry is stale.
    pub fn take_out(&self, slot: u64) -> bool {
        self.scheduled
            .compare_exchange(slot, UNSCHEDULED, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }
}
