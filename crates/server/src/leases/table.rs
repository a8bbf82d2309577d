//! The leader's lease table, which records each session's last heartbeat and finds expired
//! sessions. The table never reads a clock. Instead, callers pass the time as `now`, in
//! milliseconds on the lease clock (see [`super::clock`]).
//!
//! The leases ([`super::lease`]) are split by session id into [`PARTS`] partitions. Each partition
//! is a hash map with its own lock. A heartbeat takes the partition's read lock and updates one
//! atomic word. Opening or ending a session takes the write lock.
//!
//! Deadlines are stored in a timer wheel, which heartbeats do not update. Instead, a lease is
//! examined at its last known deadline, or after [`SCHEDULED_AHEAD_MS`] if that is earlier. If the
//! lease was renewed in the meantime, it is scheduled again. If it has expired, it is removed from
//! the wheel and returned as an [`ExpiredLease`]. An expired lease can still be renewed. The caller
//! decides when to call [`LeaseTable::mark_for_eviction`], which checks the deadline once more.
//!
//! A new leader loads the existing sessions into its table incrementally. Heartbeats and applied
//! log entries can change the table during that time. Until loading is complete, each partition
//! remembers which sessions have ended, so that they are not loaded again by mistake. Session ids
//! are never reused.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::OnceLock;

use parking_lot::{Mutex, RwLock};
use roster_probes::sometimes;
use roster_registry::names::{NodeId, Revision, SessionId};

pub use super::lease::MarkedSession;
use super::lease::{DeadlineCheck, Lease, LeaseMarkOutcome, Via};

/// Number of partitions in the lease table. Resizing or scanning a partition blocks only the
/// sessions in that partition, and only briefly, even with a million sessions.
const PARTS: u64 = 256;

/// Width of a timer wheel slot, in milliseconds. An expired deadline is detected with at most this
/// much delay.
pub const SLOT_MS: u64 = 20;

/// How far ahead a lease may be scheduled in the timer wheel, in milliseconds. A lease with a later
/// deadline is examined after this time and scheduled again. The limit ensures that the entries of
/// ended sessions leave the wheel soon, even if their TTLs are long.
const SCHEDULED_AHEAD_MS: u64 = 60_000;

/// A session whose deadline has passed, but which can still be renewed.
///
/// The session's lease has been removed from the timer wheel. It returns to the wheel if the caller
/// calls [`LeaseTable::put_back`], if the session is registered or updated, or if
/// [`LeaseTable::mark_for_eviction`] or [`LeaseTable::recheck`] finds that it was renewed. After
/// that, the table can report the same session as expired again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiredLease {
    pub session: SessionId,
    /// Revision of the session's last registration or update, as far as this leader knows.
    pub touched: Revision,
    /// Time of the last heartbeat, in milliseconds of the leader's monotonic clock
    /// ([`super::clock`]).
    pub heard: u64,
    /// The node that received the last heartbeat, or `None` if this leader has not seen a heartbeat
    /// for the session yet.
    pub via: Option<NodeId>,
}

/// Outcome of marking a session for eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkOutcome {
    /// The session is now marked for eviction, and heartbeats no longer renew it. The caller must
    /// propose the eviction.
    Marked(MarkedSession),
    /// The session was not marked, because a heartbeat, registration or update has renewed it. Its
    /// lease is in the timer wheel again.
    Alive,
    /// The session is unknown, or was already marked for eviction.
    Gone,
}

/// The current state of a session that was previously reported as expired by
/// [`LeaseTable::take_due`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// The session has not been renewed since it expired.
    Expired(ExpiredLease),
    /// The session was renewed by a heartbeat, registration or update. Its expiry is scheduled in
    /// the timer wheel again.
    Alive,
    /// The session is unknown, or marked for eviction.
    Gone,
}

/// The reason why a session's lease was not renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotRenewed {
    Unknown,
    Ending,
}

/// Last heartbeat from a session's own client. Heartbeats that other processes send on its behalf
/// do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastHeard {
    /// Milliseconds since the last heartbeat from the client that owns the session. If this leader
    /// has not received such a heartbeat, this is the time since the leader's lease table was
    /// opened.
    pub ago_ms: u64,
    pub heartbeat_version: Option<i64>,
    /// True if the session is kept alive only by heartbeats from third parties. The session's owner
    /// has sent no heartbeat within the TTL, or this leader has not received any from the owner.
    pub is_observed: bool,
}

/// Records the last heartbeat that a third party sent on behalf of a session (with
/// `observed=true`). A [`Lease`] stores only the time of the last heartbeat, not its sender. This
/// record is needed to tell third-party heartbeats from those of the session's own client.
#[derive(Clone, Copy, Debug)]
struct ObservedHeartbeat {
    at: u64,
    /// The time of the last heartbeat from the session's owner, as known when this record was
    /// created. It is `None` if this leader had not received a heartbeat from the owner.
    own: Option<u64>,
}

impl ObservedHeartbeat {
    /// Returns whether this heartbeat, which a third party sent for the session, is still the
    /// latest one.
    ///
    /// `heard` is the time of the latest heartbeat from any sender. This time alone is not enough,
    /// because a newly elected leader gives all heartbeats the same timestamp (see
    /// `LeaseTable::heard_at_least`). The check therefore also uses `via`, the node that last
    /// received a heartbeat from the session's owner.
    fn is_last(&self, heard: u64, via: Via) -> bool {
        self.at == heard && (self.own.is_some() || via == Via::NONE)
    }
}

/// Counts of sessions that missed a heartbeat, by the node that received their last heartbeat.
#[derive(Debug, Default)]
pub struct LateCount {
    /// Number of partitions of the lease table that have been counted so far.
    parts: usize,
    by_node: BTreeMap<NodeId, u64>,
    /// Number of overdue sessions that have not sent any heartbeat to this leader yet. The leader
    /// does not know which node these sessions use, so this number is added to every node's count.
    by_nobody: u64,
}

impl LateCount {
    /// Returns the number of sessions that have an overdue heartbeat and may be connected to
    /// `node`. Their heartbeats may be missing only because `node` cannot reach the leader.
    pub fn by(&self, node: NodeId) -> u64 {
        self.by_node.get(&node).copied().unwrap_or(0) + self.by_nobody
    }

    /// Sets each counter to the maximum of its own value and its value in `other`. Counters never
    /// decrease, so `other` may hold partial counts from an unfinished scan of the lease table.
    pub fn raise_to(&mut self, other: &Self) {
        for (node, late) in &other.by_node {
            let count = self.by_node.entry(*node).or_default();
            *count = (*count).max(*late);
        }
        self.by_nobody = self.by_nobody.max(other.by_nobody);
    }
}

/// The leases of all sessions, which the leader keeps in memory for one Raft term.
#[derive(Debug)]
pub struct LeaseTable {
    term: u64,
    /// The lower bound for all heartbeat times in the table. A new leader uses this value as the
    /// last heartbeat time of the sessions that it inherits from earlier leaders. See
    /// [`LeaseTable::start_filling`].
    heard_at_least: u64,
    parts: Vec<RwLock<Part>>,
    receiving_nodes: ReceivingNodes,
    wheel: Mutex<Wheel>,
}

/// One partition of the lease table.
#[derive(Debug, Default)]
struct Part {
    leases: HashMap<SessionId, Lease>,
    /// Sessions on whose behalf other processes sent heartbeats. Usually there are few or none.
    observed: Mutex<HashMap<SessionId, ObservedHeartbeat>>,
    /// Tombstones for sessions that ended while a new leader is still filling the table, so that
    /// they are not added again. `None` once the table is complete.
    ended: Option<HashSet<SessionId>>,
}

/// Maps the ids of the nodes that received heartbeats to small numbers ([`Via`]), because a lease
/// has no space for a whole node id.
#[derive(Debug)]
struct ReceivingNodes([OnceLock<NodeId>; Via::COUNT as usize]);

impl Default for ReceivingNodes {
    fn default() -> Self {
        Self([const { OnceLock::new() }; Via::COUNT as usize])
    }
}

impl ReceivingNodes {
    /// Returns the compact number that represents a node id in leases, assigning a new number on
    /// first use. Returns [`Via::NONE`] if all [`Via::COUNT`] numbers are taken. In practice, a
    /// cluster never has that many members within one term.
    fn number(&self, node: NodeId) -> Via {
        let matches = |slot: &OnceLock<NodeId>| *slot.get_or_init(|| node) == node;
        self.0.iter().position(matches).map_or(Via::NONE, Via::numbered)
    }

    fn node(&self, via: Via) -> Option<NodeId> {
        self.0.get(via.number()?)?.get().copied()
    }
}

/// A timer wheel that schedules expiry checks for session leases. Each lease is checked no later
/// than the time slot in which it would expire. If the check finds that the lease was renewed, a
/// new check is scheduled.
///
/// A lease can have entries in several slots, but only the entry in the slot stored in
/// [`Lease::scheduled`] is valid. Stale entries, including those for ended sessions, are dropped
/// when their slot comes due.
#[derive(Debug, Default)]
struct Wheel {
    slots: BTreeMap<u64, Vec<SessionId>>,
}

/// Returns the timer wheel slot in which to examine a lease with this deadline. The slot is always
/// later than the current one.
fn slot_of(deadline: u64, now: u64) -> u64 {
    deadline.clamp(now, now + SCHEDULED_AHEAD_MS) / SLOT_MS + 1
}

impl Wheel {
    fn put(&mut self, slot: u64, session: SessionId) {
        self.slots.entry(slot).or_default().push(session);
    }

    /// Takes up to `limit` sessions out of the wheel's earliest slot. Returns `None` if no
    /// slot is due.
    fn take(&mut self, now: u64, limit: usize) -> Option<(u64, Vec<SessionId>)> {
        let mut first = self.slots.first_entry().filter(|first| *first.key() <= now / SLOT_MS)?;
        let slot = *first.key();
        let sessions = first.get_mut();
        if sessions.len() <= limit {
            return Some((slot, first.remove()));
        }
        let taken = sessions.split_off(sessions.len() - limit);
        // A large slot of the wheel is emptied over several calls. Free its memory as it shrinks.
        if sessions.len() * 2 < sessions.capacity() {
            sessions.shrink_to_fit();
        }
        Some((slot, taken))
    }
}

impl LeaseTable {
    /// Returns an empty lease table for the given Raft term. The table inherits no sessions from
    /// earlier leaders.
    pub fn new(term: u64) -> Self {
        Self {
            term,
            heard_at_least: 0,
            parts: (0..PARTS).map(|_| RwLock::default()).collect(),
            receiving_nodes: ReceivingNodes::default(),
            wheel: Mutex::default(),
        }
    }

    /// Returns an empty table for a new leader. The leader must add the existing sessions and then
    /// call [`LeaseTable::finish_filling`]. The `heard` argument is the time at which the TTLs of
    /// these sessions start.
    pub fn start_filling(term: u64, heard: u64) -> Self {
        let parts = (0..PARTS)
            .map(|_| RwLock::new(Part { ended: Some(HashSet::new()), ..Part::default() }));
        Self { heard_at_least: heard, parts: parts.collect(), ..Self::new(term) }
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    fn part(&self, session: SessionId) -> &RwLock<Part> {
        &self.parts[(session.0 % PARTS) as usize]
    }

    /// Adds a session that existed when this node became the leader, unless it is already in the
    /// table or has ended. Returns whether it is in the table now. Does nothing after
    /// [`LeaseTable::finish_filling`].
    pub fn fill(&self, session: SessionId, ttl_ms: u64, touched: Revision) -> bool {
        let mut part = self.part(session).write();
        if part.leases.contains_key(&session) {
            return true;
        }
        if part.ended.as_ref().is_none_or(|ended| ended.contains(&session)) {
            sometimes!("a session ended while a new leader filled its leases");
            return false;
        }
        self.insert(&mut part, session, ttl_ms, touched, self.heard_at_least);
        true
    }

    /// Marks the table as complete: every session inherited from earlier leaders has been added
    /// with [`LeaseTable::fill`], or has ended.
    pub fn finish_filling(&self) {
        self.parts.iter().for_each(|part| part.write().ended = None);
    }

    fn insert(
        &self,
        part: &mut Part,
        session: SessionId,
        ttl_ms: u64,
        touched: Revision,
        heard: u64,
    ) {
        let lease: Lease = Lease::new(ttl_ms, touched, heard);
        self.schedule(session, &lease, lease.deadline(), heard);
        part.leases.insert(session, lease);
    }

    fn schedule(&self, session: SessionId, lease: &Lease, deadline: u64, now: u64) {
        let slot = slot_of(deadline, now);
        if lease.schedule(slot) {
            self.wheel.lock().put(slot, session);
        }
    }

    /// Renews a session because it was opened, or because one of its instances was registered or
    /// updated. `touched` is the revision of that write, and `heard` is the time at which the TTL
    /// restarts.
    pub fn touch(&self, session: SessionId, ttl_ms: u64, touched: Revision, heard: u64) {
        let touch_existing = |part: &Part| {
            let Some(lease) = part.leases.get(&session) else { return false };
            let deadline = lease.touch(ttl_ms, touched, heard);
            self.schedule(session, lease, deadline, heard);
            true
        };
        if touch_existing(&self.part(session).read()) {
            return;
        }
        let mut part = self.part(session).write();
        // Another thread may have added the session between the read lock and the write lock.
        if !touch_existing(&part) {
            let heard = heard.max(self.heard_at_least);
            self.insert(&mut part, session, ttl_ms, touched, heard);
        }
    }

    /// Removes a session that ended.
    pub fn forget(&self, session: SessionId) {
        let mut part = self.part(session).write();
        part.leases.remove(&session);
        part.observed.get_mut().remove(&session);
        if let Some(ended) = &mut part.ended {
            ended.insert(session);
        }
    }

    /// Handles a heartbeat by renewing the session, and returns the session's TTL. `via` is the
    /// node that received the heartbeat from the client. The caller must have confirmed this node's
    /// leadership after the heartbeat arrived.
    pub fn renew(
        &self,
        session: SessionId,
        heartbeat_version: Option<i64>,
        via: NodeId,
        now: u64,
    ) -> Result<u64, NotRenewed> {
        let via = self.receiving_nodes.number(via);
        let part = self.part(session).read();
        let lease = part.leases.get(&session).ok_or(NotRenewed::Unknown)?;
        lease.renew(heartbeat_version, via, now).ok_or(NotRenewed::Ending)
    }

    /// Renews a session as [`LeaseTable::renew`] does, for a heartbeat that another process sent on
    /// the session's behalf.
    pub fn renew_observed(&self, session: SessionId, now: u64) -> Result<u64, NotRenewed> {
        let part = self.part(session).read();
        let lease = part.leases.get(&session).ok_or(NotRenewed::Unknown)?;
        let mut observed = part.observed.lock();
        let (ttl_ms, before) = lease.renew_observed(now).ok_or(NotRenewed::Ending)?;
        let own = match observed.get(&session) {
            Some(last) if last.is_last(before, lease.via()) => last.own,
            _ if lease.via() == Via::NONE && self.is_initial_time(before) => None,
            Some(_) | None => Some(before),
        };
        observed.insert(session, ObservedHeartbeat { at: before.max(now), own });
        Ok(ttl_ms)
    }

    pub fn last_heard(&self, session: SessionId, now: u64) -> Option<LastHeard> {
        let part = self.part(session).read();
        let lease = part.leases.get(&session)?;
        let (heard, heartbeat_version) = lease.last_heard();
        let observed = part.observed.lock().get(&session).copied();
        let observed = observed.filter(|last| last.is_last(heard, lease.via()));
        let own = observed.map_or(heard, |last| last.own.unwrap_or(self.heard_at_least));
        let is_observed = observed
            .is_some_and(|last| last.own.is_none_or(|own| lease.deadline_after(own) <= now));
        Some(LastHeard { ago_ms: now.saturating_sub(own), heartbeat_version, is_observed })
    }

    /// Takes up to `limit` leases out of the timer wheel's earliest slot that is due at `now`, and
    /// reschedules those that were renewed. Returns the expired ones (see [`ExpiredLease`]), or
    /// `None` if no slot is due. Call repeatedly until the result is `None`, and read the clock
    /// before each call so that `now` does not go stale.
    pub fn take_due(&self, now: u64, limit: usize) -> Option<Vec<ExpiredLease>> {
        let (slot, sessions) = self.wheel.lock().take(now, limit)?;
        let mut overdue = Vec::new();
        let mut renewed = Vec::new();
        for session in sessions {
            let part = self.part(session).read();
            let Some(lease) = part.leases.get(&session) else { continue };
            if !lease.take_out(slot) {
                continue;
            }
            match lease.check_deadline(now) {
                DeadlineCheck::Alive { deadline } => {
                    let slot = slot_of(deadline, now);
                    if lease.schedule(slot) {
                        renewed.push((slot, session));
                    }
                }
                DeadlineCheck::Expired { touched, heard, via } => {
                    overdue.push(self.overdue(session, touched, heard, via));
                }
                DeadlineCheck::Marked => {}
            }
        }
        let mut wheel = self.wheel.lock();
        renewed.into_iter().for_each(|(slot, session)| wheel.put(slot, session));
        Some(overdue)
    }

    /// Returns when the earliest slot in the timer wheel is due, or `None` if the wheel is empty.
    /// Call [`LeaseTable::take_due`] at that time.
    pub fn next_due(&self) -> Option<u64> {
        self.wheel.lock().slots.first_key_value().map(|(slot, _)| slot * SLOT_MS)
    }

    fn overdue(&self, session: SessionId, touched: Revision, heard: u64, via: Via) -> ExpiredLease {
        ExpiredLease { session, touched, heard, via: self.receiving_nodes.node(via) }
    }

    /// Rechecks the deadline of a session that [`LeaseTable::take_due`] reported as expired, and
    /// puts it back into the timer wheel if it was renewed.
    pub fn recheck(&self, session: SessionId, now: u64) -> LeaseState {
        let part = self.part(session).read();
        let Some(lease) = part.leases.get(&session) else { return LeaseState::Gone };
        match lease.check_deadline(now) {
            DeadlineCheck::Alive { deadline } => {
                self.schedule(session, lease, deadline, now);
                sometimes!("an expired session was renewed");
                LeaseState::Alive
            }
            DeadlineCheck::Expired { touched, heard, via } => {
                LeaseState::Expired(self.overdue(session, touched, heard, via))
            }
            DeadlineCheck::Marked => LeaseState::Gone,
        }
    }

    /// Marks an expired session for eviction, unless it was renewed after [`LeaseTable::take_due`]
    /// reported it.
    pub fn mark_for_eviction(&self, session: SessionId, now: u64) -> MarkOutcome {
        let part = self.part(session).read();
        let Some(lease) = part.leases.get(&session) else { return MarkOutcome::Gone };
        match lease.mark_for_eviction(session, now) {
            LeaseMarkOutcome::Marked(marked) => MarkOutcome::Marked(marked),
            LeaseMarkOutcome::Alive { deadline } => {
                self.schedule(session, lease, deadline, now);
                sometimes!("a session was renewed between its choice and its eviction");
                MarkOutcome::Alive
            }
            LeaseMarkOutcome::AlreadyMarked => MarkOutcome::Gone,
        }
    }

    /// Returns whether a heartbeat, registration or update has renewed the session since this node
    /// became the leader. Returns `None` if the session has ended.
    pub fn was_heard(&self, session: SessionId) -> Option<bool> {
        let part = self.part(session).read();
        let lease = part.leases.get(&session)?;
        let (heard, _) = lease.last_heard();
        Some(lease.via() != Via::NONE || !self.is_initial_time(heard))
    }

    /// Returns whether the timestamp `heard` is only a placeholder rather than a real heartbeat
    /// time. A new leader assigns this placeholder to every session that it inherits.
    pub fn is_initial_time(&self, heard: u64) -> bool {
        heard == self.heard_at_least && heard > 0
    }

    /// Returns true if this leader has received only indirect heartbeats for the session, and the
    /// latest one arrived at the time `heard`. A heartbeat is indirect if another process sent it
    /// on behalf of the session's client.
    ///
    /// Indirect heartbeats do not tell the leader which node the client itself uses. The client may
    /// be sending heartbeats to a node that the leader cannot reach.
    pub fn was_only_observed(&self, session: SessionId, heard: u64) -> bool {
        let part = self.part(session).read();
        let observed = part.observed.lock();
        observed.get(&session).is_some_and(|last| last.at == heard && last.own.is_none())
    }

    /// Continues counting the sessions that missed a heartbeat, one partition of the table at a
    /// time, until at least `limit` sessions have been examined. Returns whether the count is
    /// complete.
    pub fn count_late(&self, count: &mut LateCount, now: u64, limit: usize) -> bool {
        let mut looked_at = 0;
        while let Some(part) = self.parts.get(count.parts) {
            let part = part.read();
            for lease in part.leases.values() {
                if let Some(via) = lease.late(now) {
                    let (heard, _) = lease.last_heard();
                    match self.receiving_nodes.node(via) {
                        Some(node) => *count.by_node.entry(node).or_default() += 1,
                        None if self.is_initial_time(heard) => count.by_nobody += 1,
                        None => {}
                    }
                }
            }
            count.parts += 1;
            looked_at += part.leases.len();
            if looked_at >= limit {
                break;
            }
        }
        count.parts == self.parts.len()
    }

    /// Puts an expired session back into the timer wheel, so that [`LeaseTable::take_due`] examines
    /// it again in the wheel's next time slot.
    pub fn put_back(&self, session: SessionId, now: u64) {
        let part = self.part(session).read();
        if let Some(lease) = part.leases.get(&session) {
            self.schedule(session, lease, now, now);
        }
    }

    /// Removes the eviction marks from the given sessions, so that heartbeats can renew them again.
    /// Call this only if their eviction was definitely not appended to the Raft log. The sessions
    /// are put back on the timer wheel, and their deadlines are checked again on its next tick.
    pub fn unmark(&self, sessions: impl IntoIterator<Item = MarkedSession>, now: u64) {
        for marked in sessions {
            let part = self.part(marked.session).read();
            let Some(lease) = part.leases.get(&marked.session) else { continue };
            if let Some(deadline) = lease.unmark(&marked) {
                self.schedule(marked.session, lease, deadline, now);
            }
        }
    }

    pub fn len(&self) -> usize {
        self.parts.iter().map(|part| part.read().leases.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    use std::sync::mpsc;

    use proptest::prelude::*;

    use super::*;

    const S: SessionId = SessionId(1);

    /// Node that receives the heartbeats.
    const VIA: NodeId = 3;

    fn mark_expired(table: &LeaseTable, now: u64) -> Vec<MarkedSession> {
        let overdue = std::iter::from_fn(|| table.take_due(now, 3)).flatten();
        let end = |overdue: ExpiredLease| match table.mark_for_eviction(overdue.session, now) {
            MarkOutcome::Marked(marked) => Some(marked),
            MarkOutcome::Alive | MarkOutcome::Gone => None,
        };
        overdue.filter_map(end).collect()
    }

    fn heard(table: &LeaseTable, now: u64) -> (u64, Option<i64>, bool) {
        let LastHeard { ago_ms, heartbeat_version, is_observed } =
            table.last_heard(S, now).expect("a lease");
        (now - ago_ms, heartbeat_version, is_observed)
    }

    #[test]
    fn heartbeats_by_others_keep_a_session_alive_but_do_not_count_as_its_own() {
        let table = LeaseTable::new(1);
        table.touch(S, 1_000, Revision(1), 0);
        assert_eq!(table.renew(S, Some(7), VIA, 100), Ok(1_000));
        for now in [900, 1_050] {
            assert_eq!(table.renew_observed(S, now), Ok(1_000));
            assert_eq!(
                heard(&table, now),
                (100, Some(7), false),
                "it may send another one in time"
            );
        }
        assert_eq!(mark_expired(&table, 2_000), []);
        assert_eq!(heard(&table, 2_000), (100, Some(7), true));
        assert_eq!(table.renew(S, None, VIA, 2_010), Ok(1_000));
        assert_eq!(heard(&table, 2_020), (2_010, Some(7), false));
        assert_eq!(table.renew_observed(S, 2_500), Ok(1_000));
        assert_eq!(heard(&table, 2_600), (2_010, Some(7), false));
        assert_eq!(mark_expired(&table, 3_600).len(), 1);
        assert_eq!(table.renew_observed(S, 3_601), Err(NotRenewed::Ending));
        table.forget(S);
        assert!(table.part(S).read().observed.lock().is_empty());
    }

    #[test]
    fn a_new_leader_immediately_recognises_heartbeats_from_other_processes() {
        let table = LeaseTable::start_filling(2, 500);
        assert!(table.fill(S, 1_000, Revision(1)));
        table.finish_filling();
        assert_eq!(heard(&table, 550), (500, None, false));
        for now in [600, 700] {
            assert_eq!(table.renew_observed(S, now), Ok(1_000));
            assert_eq!(heard(&table, now), (500, None, true));
            assert!(table.was_only_observed(S, now));
        }
        assert_eq!(table.renew(S, Some(8), VIA, 800), Ok(1_000));
        assert_eq!(table.renew_observed(S, 900), Ok(1_000));
        assert_eq!(heard(&table, 1_000), (800, Some(8), false));
    }

    #[test]
    fn a_new_leader_knows_a_sessions_own_heartbeat_before_the_end_of_its_first_lease() {
        let table = LeaseTable::start_filling(2, 500);
        assert!(table.fill(S, 1_000, Revision(1)));
        let is_observed = |now| heard(&table, now).2;
        assert_eq!(table.renew_observed(S, 100), Ok(1_000));
        assert!(is_observed(100));
        assert_eq!(table.renew(S, None, VIA, 200), Ok(1_000));
        assert!(!is_observed(200));
        assert_eq!(table.renew_observed(S, 300), Ok(1_000));
        assert!(!is_observed(300));
        assert_eq!(table.renew_observed(S, 1_400), Ok(1_000));
        assert_eq!((is_observed(1_400), is_observed(1_500)), (false, true));
    }

    #[test]
    fn a_lease_takes_at_most_48_bytes() {
        assert!(size_of::<Lease>() <= 48, "{} bytes", size_of::<Lease>());
    }

    #[test]
    fn a_session_lives_for_a_full_ttl_after_its_last_heartbeat() {
        let table = LeaseTable::new(1);
        table.touch(S, 1_000, Revision(1), 0);
        assert_eq!(mark_expired(&table, 999), []);
        assert_eq!(table.renew(S, None, VIA, 990), Ok(1_000));
        assert_eq!(mark_expired(&table, 1_989), []);
        let marked = mark_expired(&table, 1_990 + 2 * SLOT_MS);
        assert_eq!(marked.len(), 1);
        assert_eq!(marked[0].session, S);
    }

    #[test]
    fn a_heartbeat_is_not_acknowledged_once_the_eviction_may_have_been_proposed() {
        let table = LeaseTable::new(1);
        table.touch(S, 1_000, Revision(1), 0);
        let marked = mark_expired(&table, 2_000);
        assert_eq!(table.renew(S, None, VIA, 2_000), Err(NotRenewed::Ending));
        table.unmark(marked, 2_000);
        assert_eq!(table.renew(S, None, VIA, 2_001), Ok(1_000));
        assert_eq!(mark_expired(&table, 3_000), []);
    }

    #[test]
    fn a_registration_saves_a_session_whose_eviction_names_an_older_touch() {
        let table = LeaseTable::new(1);
        table.touch(S, 1_000, Revision(1), 0);
        let marked = mark_expired(&table, 2_000);
        assert_eq!(marked[0].touched, Revision(1));
        table.touch(S, 1_000, Revision(7), 2_000);
        assert_eq!(table.renew(S, None, VIA, 2_001), Ok(1_000));
        assert_eq!(mark_expired(&table, 2_990), []);
        let again = mark_expired(&table, 4_000);
        assert_eq!(again[0].touched, Revision(7));
    }

    #[test]
    fn an_unmarked_session_is_examined_again_in_the_next_slot_and_not_before() {
        let table = LeaseTable::new(1);
        table.touch(S, 1_000, Revision(1), 0);
        let marked = mark_expired(&table, 2_000);
        assert_eq!(marked.len(), 1);
        table.unmark(marked, 2_000);
        assert_eq!(table.take_due(2_000, 1), None);
        assert_eq!(mark_expired(&table, 2_000 + SLOT_MS).len(), 1);
    }

    #[test]
    fn unmarking_a_dropped_eviction_keeps_the_mark_of_a_later_one() {
        let table = LeaseTable::new(1);
        table.touch(S, 1_000, Revision(1), 0);
        let dropped = mark_expired(&table, 2_000);
        // This update has the same time as the first registration, so the eviction marks before and
        // after it differ only in their revision.
        table.touch(S, 1_000, Revision(2), 0);
        assert_eq!(mark_expired(&table, 2_000 + SLOT_MS)[0].touched, Revision(2));
        table.unmark(dropped, 2_100);
        assert_eq!(table.renew(S, None, VIA, 2_100), Err(NotRenewed::Ending));
    }

    #[test]
    fn a_touch_does_not_undo_a_later_heartbeat() {
        let table = LeaseTable::new(1);
        table.touch(S, 1_000, Revision(1), 0);
        assert_eq!(table.renew(S, None, VIA, 900), Ok(1_000));
        table.touch(S, 1_000, Revision(2), 500);
        assert_eq!(mark_expired(&table, 1_899), []);
    }

    #[test]
    fn ended_sessions_leave_the_wheel_long_before_their_deadline() {
        let table = LeaseTable::new(1);
        let day = 24 * 3_600_000;
        for id in 0..1_000 {
            table.touch(SessionId(id), day, Revision(1), 0);
            table.forget(SessionId(id));
        }
        table.touch(S, day, Revision(2), 0);
        assert_eq!(mark_expired(&table, SCHEDULED_AHEAD_MS + SLOT_MS), []);
        assert_eq!(scheduled(&table), 1);
        assert_eq!(mark_expired(&table, day - 1), []);
        assert_eq!(mark_expired(&table, day + SLOT_MS).len(), 1);
    }

    #[test]
    fn a_ttl_that_goes_up_and_down_leaves_one_copy_in_the_wheel() {
        let table = LeaseTable::new(1);
        let mut now = 0;
        for revision in 0..1_000 {
            let ttl = if revision % 2 == 0 { 50_000 } else { 1_000 };
            table.touch(S, ttl, Revision(revision), now);
            now += 900;
            assert_eq!(mark_expired(&table, now), []);
            assert!(scheduled(&table) <= 60, "{} copies", scheduled(&table));
        }
        table.touch(S, 50_000, Revision(1_000), now);
        assert_eq!(mark_expired(&table, now + 50_000 - 1), []);
        assert_eq!(scheduled(&table), 1);
    }

    fn taken(table: &LeaseTable, now: u64) -> Vec<ExpiredLease> {
        std::iter::from_fn(|| table.take_due(now, 3)).flatten().collect()
    }

    #[test]
    fn an_expired_session_can_be_renewed_until_it_is_marked_for_eviction() {
        let table = LeaseTable::new(1);
        table.touch(S, 1_000, Revision(7), 0);
        let overdue = ExpiredLease { session: S, touched: Revision(7), heard: 0, via: None };
        assert_eq!(taken(&table, 2_000), [overdue]);
        assert_eq!(table.recheck(S, 2_000), LeaseState::Expired(overdue));
        assert_eq!(table.renew(S, None, VIA, 2_000), Ok(1_000));
        assert_eq!(table.mark_for_eviction(S, 2_010), MarkOutcome::Alive);
        let again = taken(&table, 3_000 + 2 * SLOT_MS);
        assert_eq!(again, [ExpiredLease { heard: 2_000, via: Some(VIA), ..overdue }]);
        assert!(
            matches!(table.mark_for_eviction(S, 3_100), MarkOutcome::Marked(marked) if marked.silent_ms == 1_100)
        );
        assert_eq!(table.renew(S, None, VIA, 3_100), Err(NotRenewed::Ending));
        assert_eq!(
            (table.recheck(S, 3_100), table.mark_for_eviction(S, 3_100)),
            (LeaseState::Gone, MarkOutcome::Gone)
        );
    }

    #[test]
    fn an_expired_session_is_out_of_the_wheel_until_it_is_put_back() {
        let table = LeaseTable::new(1);
        let gives_back: [fn(&LeaseTable); 3] = [
            |table| table.put_back(S, 2_100),
            |table| table.touch(S, 1_000, Revision(2), 2_100),
            |table| {
                assert!(table.renew(S, None, VIA, 2_100).is_ok());
                assert_eq!(table.recheck(S, 2_100), LeaseState::Alive);
            },
        ];
        for give_back in gives_back {
            table.forget(S);
            table.touch(S, 1_000, Revision(1), 0);
            assert_eq!(taken(&table, 2_000).len(), 1);
            assert_eq!(taken(&table, 90_000), [], "returned twice");
            give_back(&table);
            assert_eq!(taken(&table, 90_000).len(), 1);
        }
    }

    #[test]
    fn an_expired_session_names_the_node_that_received_its_last_heartbeat() {
        let table = LeaseTable::new(1);
        for via in [9, 4, 9, 5] {
            table.touch(S, 1_000, Revision(via), 0);
            assert_eq!(table.renew(S, None, via, 0), Ok(1_000));
            table.touch(S, 1_000, Revision(via), 10);
            assert_eq!(taken(&table, 5_000)[0].via, Some(via));
        }
    }

    #[test]
    fn a_heartbeat_counts_as_missed_after_half_of_the_ttl() {
        let table = LeaseTable::new(1);
        table.touch(S, 15_000, Revision(1), 0);
        assert_eq!(table.renew(S, None, VIA, 0), Ok(15_000));
        let late = |now| {
            let mut count = LateCount::default();
            assert!(table.count_late(&mut count, now, 1_000));
            count.by(VIA)
        };
        assert_eq!(late(15_000 / 3), 0, "its next heartbeat is due only now");
        assert_eq!(late(15_000 / 2), 0);
        assert_eq!(late(15_000 / 2 + 1), 1);
    }

    #[test]
    fn a_table_takes_heartbeats_and_changes_while_it_is_being_filled() {
        let begun = 10_000;
        let lease = 500;
        let table = LeaseTable::start_filling(1, begun + lease);
        let [quiet, touched, ended, fresh] = [1, 2, 3, 4].map(SessionId);
        assert_eq!(table.renew(quiet, None, VIA, begun), Err(NotRenewed::Unknown));
        table.touch(touched, 2_000, Revision(9), begun);
        table.touch(fresh, 2_000, Revision(8), begun);
        table.forget(ended);
        for session in [quiet, touched, ended] {
            assert_eq!(table.fill(session, 1_000, Revision(1)), session != ended);
        }
        table.finish_filling();
        assert_eq!(table.renew(quiet, None, VIA, begun), Ok(1_000));
        assert_eq!(table.renew(touched, None, VIA, begun), Ok(2_000), "the TTL of the update");
        assert_eq!(table.renew(ended, None, VIA, begun), Err(NotRenewed::Unknown));
        assert!(!table.fill(ended, 1_000, Revision(1)), "it may have ended before it was opened");
        assert_eq!(table.len(), 3);
        // The TTLs start only at `begun + lease`: the old leader may have acknowledged heartbeats
        // until its Raft leader lease ran out.
        assert_eq!(taken(&table, begun + lease + 999), []);
        assert_eq!(taken(&table, begun + lease + 1_000 + SLOT_MS).len(), 1);
        assert_eq!(taken(&table, begun + lease + 1_999), []);
        assert_eq!(taken(&table, begun + lease + 2_000 + SLOT_MS).len(), 2);
    }

    fn scheduled(table: &LeaseTable) -> usize {
        table.wheel.lock().slots.values().map(Vec::len).sum()
    }

    #[test]
    fn an_ended_session_is_neither_renewed_nor_expired() {
        let table = LeaseTable::new(1);
        table.touch(S, 1_000, Revision(1), 0);
        table.forget(S);
        assert_eq!(table.renew(S, None, VIA, 1), Err(NotRenewed::Unknown));
        assert_eq!(mark_expired(&table, 10_000), []);
    }

    #[test]
    fn a_shortened_ttl_expires_at_its_new_deadline() {
        let table = LeaseTable::new(1);
        table.touch(S, 60_000, Revision(1), 0);
        table.touch(S, 1_000, Revision(2), 100);
        assert_eq!(mark_expired(&table, 1_100 + 2 * SLOT_MS).len(), 1);
    }

    /// State shared by three threads that concurrently update, renew and evict the same session.
    struct Race {
        table: LeaseTable,
        now: AtomicU64,
        /// Time of the latest acknowledged heartbeat.
        acknowledged: AtomicU64,
        over: AtomicBool,
    }

    impl Race {
        const TTL: u64 = 20;

        fn judge(&self, proposals: &mpsc::Sender<MarkedSession>) {
            while !self.over.load(Ordering::Acquire) {
                for marked in mark_expired(&self.table, self.now.load(Ordering::Acquire)) {
                    proposals.send(marked).expect("apply takes them");
                }
            }
        }

        fn heartbeat(&self) {
            while !self.over.load(Ordering::Acquire) {
                let now = self.now.load(Ordering::Acquire);
                // Heartbeats are only sent at some times, or the session would never expire.
                if now.is_multiple_of(8) && self.table.renew(S, None, VIA, now).is_ok() {
                    self.acknowledged.fetch_max(now, Ordering::AcqRel);
                }
            }
        }

        /// Applies an eviction, unless the session has registered again since it was marked.
        /// Returns whether the session was removed.
        fn expire(&self, marked: MarkedSession, touched: Revision, registered: u64) -> bool {
            if marked.touched != touched {
                return false;
            }
            assert!(marked.heard() >= registered, "evicted, and its registration was not judged");
            let acknowledged = self.acknowledged.load(Ordering::Acquire);
            assert!(
                marked.heard() >= acknowledged,
                "evicted, and a heartbeat at {acknowledged} was not judged"
            );
            self.table.forget(S);
            true
        }

        /// Simulates applying log entries. Each round applies the proposed evictions, then a
        /// registration that renews the session. Returns the revision and the time of the last
        /// registration.
        fn apply(&self, rounds: u64, proposals: &mpsc::Receiver<MarkedSession>) -> (Revision, u64) {
            let mut touched = Revision(0);
            let mut registered = 0;
            for round in 1..=rounds {
                let stale = self.now.load(Ordering::Acquire);
                let due_now = Self::TTL + SLOT_MS + round % SLOT_MS;
                let now = self.now.fetch_add(due_now, Ordering::AcqRel) + due_now;
                (0..round % 256).for_each(|_| std::hint::spin_loop());
                for marked in proposals.try_iter() {
                    self.expire(marked, touched, registered);
                }
                touched = Revision(round);
                registered = if round.is_multiple_of(3) { stale } else { now };
                self.table.touch(S, Self::TTL, touched, registered);
            }
            (touched, registered)
        }
    }

    /// Guard that stops the other threads when it is dropped, even if `Race::apply` panics.
    struct Ends<'a>(&'a AtomicBool);

    impl Drop for Ends<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Release);
        }
    }

    #[test]
    fn touches_heartbeats_and_evictions_may_run_at_the_same_time() {
        // Runs many short races, because a lease that fell out of the timer wheel is only detected
        // at the end of a race.
        for rounds in (1..=40).cycle().take(2_000) {
            let race = Race {
                table: LeaseTable::new(1),
                now: AtomicU64::new(0),
                acknowledged: AtomicU64::new(0),
                over: AtomicBool::new(false),
            };
            let (proposals, proposed) = mpsc::channel();
            let (touched, registered) = std::thread::scope(|scope| {
                scope.spawn(|| race.judge(&proposals));
                scope.spawn(|| race.heartbeat());
                let _ends = Ends(&race.over);
                race.apply(rounds, &proposed)
            });
            // All threads have stopped, so nothing renews the session. It must be evicted once its
            // TTL has passed, however the race went.
            let end = race.now.load(Ordering::Acquire) + Race::TTL + 2 * SLOT_MS;
            let mut expire = |marked| race.expire(marked, touched, registered);
            let gone = proposed.try_iter().any(&mut expire)
                || mark_expired(&race.table, end).into_iter().any(expire);
            assert!(gone, "the session is in no slot, or still marked for a dropped eviction");
        }
    }

    #[derive(Clone, Debug)]
    enum Action {
        Touch(u64, u64),
        Renew(u64),
        Forget(u64),
        End(u64),
        PutBack(u64),
        Recheck(u64),
        Unmark(u64),
        Pass(u64),
    }

    fn action() -> impl Strategy<Value = Action> {
        // Some sessions share a partition of the table.
        let session = || (0..3u64, 0..2u64).prop_map(|(part, round)| part + round * PARTS);
        // Some TTLs exceed `SCHEDULED_AHEAD_MS`, so their leases are scheduled more than once.
        let ttl = || prop_oneof![9 => 20..400u64, 1 => SCHEDULED_AHEAD_MS..SCHEDULED_AHEAD_MS * 3];
        prop_oneof![
            2 => (session(), ttl()).prop_map(|(s, ttl)| Action::Touch(s, ttl)),
            3 => session().prop_map(Action::Renew),
            1 => session().prop_map(Action::Forget),
            2 => session().prop_map(Action::End),
            1 => session().prop_map(Action::PutBack),
            1 => session().prop_map(Action::Recheck),
            1 => session().prop_map(Action::Unmark),
            4 => prop_oneof![9 => 1..200u64, 1 => 1..SCHEDULED_AHEAD_MS * 2].prop_map(Action::Pass),
        ]
    }

    /// A session in the reference model, which is a plain map of deadlines.
    #[derive(Clone, Copy, Debug)]
    struct Modelled {
        heard: u64,
        ttl: u64,
        touched: Revision,
        state: ModelState,
    }

    impl Modelled {
        fn deadline(&self) -> u64 {
            self.heard + self.ttl
        }
    }

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum ModelState {
        /// The session is in the timer wheel. The table reports it as expired once both its
        /// deadline and the time `from` have passed.
        Scheduled {
            from: u64,
        },
        /// The table has returned the session as expired, and it was not put back.
        Held,
        Ending(MarkedSession),
    }

    #[derive(Debug, Default)]
    struct Model {
        sessions: BTreeMap<u64, Modelled>,
        now: u64,
    }

    impl Model {
        fn schedule(&mut self, s: u64, from: u64) {
            let schedule = |session: &mut Modelled| session.state = ModelState::Scheduled { from };
            self.sessions.entry(s).and_modify(schedule);
        }

        /// Returns whether the deadline passed, or `None` if there is no such session or it is
        /// being evicted.
        fn is_late(&self, s: u64) -> Option<bool> {
            let session = self.sessions.get(&s)?;
            (!matches!(session.state, ModelState::Ending(_)))
                .then(|| session.deadline() <= self.now)
        }

        fn apply(&mut self, table: &LeaseTable, action: &Action, touched: Revision) {
            let now = self.now;
            match *action {
                Action::Touch(s, ttl) => {
                    table.touch(SessionId(s), ttl, touched, now);
                    let state = ModelState::Scheduled { from: 0 };
                    self.sessions.insert(s, Modelled { heard: now, ttl, touched, state });
                }
                Action::Renew(s) => {
                    let late = self.is_late(s);
                    let expected = match self.sessions.get_mut(&s) {
                        None => Err(NotRenewed::Unknown),
                        Some(_) if late.is_none() => Err(NotRenewed::Ending),
                        Some(session) => {
                            session.heard = now;
                            Ok(session.ttl)
                        }
                    };
                    assert_eq!(table.renew(SessionId(s), None, VIA, now), expected);
                }
                Action::Forget(s) => {
                    table.forget(SessionId(s));
                    self.sessions.remove(&s);
                }
                Action::End(s) => {
                    match (table.mark_for_eviction(SessionId(s), now), self.is_late(s)) {
                        (MarkOutcome::Marked(marked), Some(true)) => {
                            let session = self.sessions.get_mut(&s).expect("it is late");
                            assert_eq!(
                                (marked.touched, marked.heard()),
                                (session.touched, session.heard)
                            );
                            session.state = ModelState::Ending(marked);
                        }
                        (MarkOutcome::Alive, Some(false)) => self.schedule(s, 0),
                        (MarkOutcome::Gone, None) => {}
                        other => panic!("{other:?}"),
                    }
                }
                Action::PutBack(s) => {
                    table.put_back(SessionId(s), now);
                    if self.is_late(s).is_some() {
                        self.schedule(s, now);
                    }
                }
                Action::Recheck(s) => match (table.recheck(SessionId(s), now), self.is_late(s)) {
                    (LeaseState::Alive, Some(false)) => self.schedule(s, 0),
                    (LeaseState::Expired(_), Some(true)) | (LeaseState::Gone, None) => {}
                    other => panic!("{other:?}"),
                },
                Action::Unmark(s) => {
                    if let Some(Modelled { state: ModelState::Ending(marked), .. }) =
                        self.sessions.get(&s)
                    {
                        table.unmark([*marked], now);
                        self.schedule(s, now);
                    }
                }
                Action::Pass(ms) => self.now += ms,
            }
        }

        fn notice(&mut self, overdue: &ExpiredLease) {
            let session = self.sessions[&overdue.session.0];
            assert!(session.deadline() <= self.now, "returned before its deadline");
            assert!(matches!(session.state, ModelState::Scheduled { .. }), "returned twice");
            assert_eq!((overdue.touched, overdue.heard), (session.touched, session.heard));
            let held = Modelled { state: ModelState::Held, ..session };
            self.sessions.insert(overdue.session.0, held);
        }

        fn overlooked(&self) -> Option<u64> {
            let overlooked = |session: &Modelled| match session.state {
                ModelState::Scheduled { from } => {
                    session.deadline().max(from) + 2 * SLOT_MS <= self.now
                }
                ModelState::Held | ModelState::Ending(_) => false,
            };
            self.sessions.iter().find(|(_, session)| overlooked(session)).map(|(s, _)| *s)
        }
    }

    proptest! {
        /// Compares the table with a plain map of deadlines that is searched completely at each
        /// step.
        #[test]
        fn the_wheel_finds_the_same_expired_sessions_as_a_full_search(
            actions in proptest::collection::vec(action(), 1..120),
        ) {
            let table = LeaseTable::new(1);
            let mut model = Model::default();
            for (action, revision) in actions.iter().zip(1..) {
                model.apply(&table, action, Revision(revision));
                for overdue in taken(&table, model.now) {
                    model.notice(&overdue);
                }
                prop_assert_eq!(model.overlooked(), None);
            }
        }
    }
}
