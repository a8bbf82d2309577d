//! Evicts expired sessions during one leadership. [`EvictionPolicy`] chooses the sessions, and
//! slows evictions down while many sessions expire at once (self-preservation). Evictions are only
//! proposed in the term of this leadership (invariant S5).
//!
//! An expired session can still be renewed until the policy chooses it. Only then is its lease
//! marked for eviction, and the lease table checks the deadline once more when it sets the mark.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::ClientWriteError;
use roster_registry::catalog::Catalog;
use roster_registry::command::{
    Command, Evict, SelfPreservationChange, SelfPreservationEnd, SetSelfPreservation, Suspect,
};
use roster_registry::events::Reason;
use roster_registry::eviction::Scope;
use roster_registry::limits::{EVICTION_INSTANCES_MAX, EVICTION_SESSIONS_MAX, SUSPECT_CHANGES_MAX};
use roster_registry::names::{AppName, NodeId, Revision, SessionId};
use roster_storage::version::Version;
use tokio::task::{JoinSet, yield_now};
use tokio::time::Instant;

use super::expired::{ExpiryIntake, PIECE, expected, missing};
use super::{Leader, Submitted};
use crate::leases::clock::Ticks;
use crate::leases::eviction_policy::{EvictionPolicy, Loss, SelfPreservationSettings, Transition};
use crate::leases::{Due, Ended, LateCount, LeaseState, LeaseTable, Leases};

/// Number of expired sessions checked for renewal per turn of the leader's loop.
const LOOKS_PER_TURN: usize = 4_096;

/// Number of leases checked for missed heartbeats per turn of the leader's loop.
const COUNTED_PER_TURN: usize = 100_000;

/// Interval between counts of missed heartbeats while a member is unreachable.
const COUNT_EVERY: Duration = Duration::from_millis(500);

/// Number of sessions whose suspect marks one call of [`Evictor::compare_marks`] rechecks. The
/// limit applies separately to the suspects in the replicated state and to the expired sessions.
const COMPARED_PER_TURN: usize = 1_024;

/// Interval between updates of the self-preservation status in the state.
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// Growth of a loss at which the self-preservation status in the replicated state is rewritten: the
/// peak number of lost instances must reach this percentage of the stored number. Smaller changes
/// are not worth a log entry.
const REPORT_GROWTH_PERCENT: u64 = 110;

pub struct Evictor {
    leader: Arc<Leader>,
    table: Arc<LeaseTable>,
    self_preservation: EvictionPolicy,
    taking: ExpiryIntake,
    rng: Rng,
    answers: JoinSet<ProposalOutcome>,
    /// Numbers of sessions that missed a heartbeat, by node. They come from the last complete
    /// count, or from the count in progress where that is already higher.
    late: LateCount,
    /// Unfinished count of the sessions that missed a heartbeat.
    counting: LateCount,
    counted_at: Instant,
    /// Members that were unreachable in the last turn.
    down: BTreeSet<NodeId>,
    /// Cursor of `check_renewals`: the last expired session that it checked.
    renewals_checked_to: Option<SessionId>,
    /// Cursor of `compare_marks` in the suspects of the replicated state.
    suspects_checked_to: Option<SessionId>,
    /// Cursor of `compare_marks` in the expired sessions.
    marks_checked_to: Option<SessionId>,
    /// True while a command that marks sessions as suspect, or removes such marks, is in progress.
    /// The next such command waits for its end.
    marking: bool,
    /// Reasons why self-preservation ended, by scope: all instances, an app, or a node's clients.
    /// Each is kept until the replicated state shows the end.
    left: BTreeMap<Scope, SelfPreservationEnd>,
    reported_at: Instant,
    since: Instant,
}

/// Outcome of a proposal.
enum ProposalOutcome {
    /// The evictions were applied, or their outcome is unknown: the sessions stay marked for
    /// eviction.
    Ended(Vec<SessionId>),
    /// The evictions were certainly not appended to the log.
    NotAppended(Vec<Due>),
    /// The command that marks sessions as suspect, or removes such marks, has ended. The state
    /// shows whether the command was applied.
    Marked,
}

impl Evictor {
    /// Starts the evictions of a new leader. Continues with the self-preservation status and the
    /// suspects that earlier leaders stored in the replicated state.
    pub async fn resume(
        leader: &Arc<Leader>,
        table: &Arc<LeaseTable>,
        settings: SelfPreservationSettings,
        now: u64,
    ) -> Self {
        let version = leader.published.load();
        let mut self_preservation = EvictionPolicy::new(settings, now);
        for (scope, on) in version.catalog.preserved_scopes() {
            let loss = Loss { missing: on.missing, peak: on.missing, of: on.of };
            self_preservation.resume(scope.clone(), loss, now);
        }
        for (count, session) in version.catalog.suspects().enumerate() {
            if let Some(missing) = expected(table, &version.catalog, session, now) {
                self_preservation.expect(missing, now);
            }
            if count % PIECE == PIECE - 1 {
                yield_now().await;
            }
        }
        let seed = fastrand::u64(..);
        tracing::debug!(seed, "chose a random seed for the order of evictions");
        Self {
            leader: leader.clone(),
            table: table.clone(),
            self_preservation,
            taking: ExpiryIntake::default(),
            rng: Rng::with_seed(seed),
            answers: JoinSet::new(),
            late: LateCount::default(),
            counting: LateCount::default(),
            counted_at: Instant::now(),
            down: BTreeSet::new(),
            renewals_checked_to: None,
            suspects_checked_to: None,
            marks_checked_to: None,
            marking: false,
            left: BTreeMap::new(),
            reported_at: Instant::now(),
            since: Instant::now(),
        }
    }

    /// Runs one turn (iteration) of the leader's expiry loop. Reads the clock before each step, so
    /// that the later steps of a long turn do not use a stale time.
    pub async fn turn(&mut self, clock: &mut Ticks<'_>) {
        self.take_answers();
        // Load the state only after `take_answers`, so that it contains the effects of the
        // proposals whose outcomes were just processed.
        let version = self.leader.published.load();
        self.update_overrides(&version);
        self.update_unreachable(clock.tick());
        self.take_overdue(&version, clock);
        self.check_renewals(clock.tick());
        let turns = self.self_preservation.judge(&version.catalog, clock.tick());
        self.tell(&version, turns).await;
        self.evict(&version, clock).await;
        self.mark(&version).await;
        self.leader.leases.set_suspended_evictions(self.self_preservation.len());
    }

    /// Returns whether all sessions are alive and no proposal is in progress, as far as is known.
    pub fn is_idle(&self) -> bool {
        let policy = &self.self_preservation;
        self.answers.is_empty()
            && self.down.is_empty()
            && policy.len() == 0
            && policy.are_marks_checked()
            && policy.scopes().next().is_none()
    }

    fn take_answers(&mut self) {
        while let Some(answer) = self.answers.try_join_next() {
            match answer.unwrap_or_else(|e| resume_unwind(e.into_panic())) {
                ProposalOutcome::Ended(sessions) => {
                    sessions.into_iter().for_each(|session| self.self_preservation.gone(session));
                }
                ProposalOutcome::NotAppended(due) => {
                    for due in &due {
                        self.self_preservation.not_proposed(due.session);
                    }
                    self.table.unmark(due, self.leader.leases.clock.now());
                }
                ProposalOutcome::Marked => self.marking = false,
            }
        }
    }

    fn update_overrides(&mut self, version: &Version) {
        let overrides = version.catalog.eviction_overrides();
        self.self_preservation
            .set_overrides(overrides.map(|(scope, given)| (scope.clone(), given.state)).collect());
    }

    // Methods for unreachable members.

    /// Tells the eviction policy which members are unreachable, and how many sessions that use each
    /// of them have missed a heartbeat.
    fn update_unreachable(&mut self, now: u64) {
        let down = self.unreachable_members();
        if !down.is_empty() {
            self.count_late(down != self.down, now);
        }
        let late = |node: &NodeId| self.late.by(*node);
        self.self_preservation.reach(&down.iter().map(|node| (*node, late(node))).collect(), now);
        self.down = down;
    }

    /// Returns the members that have not acknowledged the leader for the duration of its lease.
    fn unreachable_members(&self) -> BTreeSet<NodeId> {
        let patience = self.leader.lease;
        let own = *self.leader.raft.node_id();
        let metrics = self.leader.data.borrow_watched();
        let mut silent = BTreeSet::new();
        for (node, acked) in metrics.heartbeat.iter().flatten() {
            let for_long = acked.as_ref().map_or(self.since.elapsed(), |at| at.elapsed());
            if *node != own && for_long > patience {
                silent.insert(*node);
            }
        }
        silent
    }

    /// Continues counting sessions that missed a heartbeat, or starts again if `anew`.
    fn count_late(&mut self, anew: bool, now: u64) {
        if anew {
            self.counting = LateCount::default();
            self.late = LateCount::default();
        } else if self.counted_at.elapsed() < COUNT_EVERY {
            return;
        }
        if self.table.count_late(&mut self.counting, now, COUNTED_PER_TURN) {
            self.late = std::mem::take(&mut self.counting);
            self.counted_at = Instant::now();
        } else {
            self.late.raise_to(&self.counting);
        }
    }

    // Methods for expired sessions.

    fn take_overdue(&mut self, version: &Version, clock: &mut Ticks<'_>) {
        let Self { table, self_preservation, taking, .. } = self;
        let missing = |overdue| missing(table, &version.catalog, overdue);
        taking.take_expired(table, self_preservation, || clock.tick(), missing);
    }

    /// Checks whether expired sessions were renewed. Each call checks up to [`LOOKS_PER_TURN`]
    /// sessions, continuing where the last call stopped.
    fn check_renewals(&mut self, now: u64) {
        let held: Vec<_> = self
            .self_preservation
            .held_after(self.renewals_checked_to)
            .take(LOOKS_PER_TURN)
            .collect();
        self.renewals_checked_to =
            if held.len() == LOOKS_PER_TURN { held.last().copied() } else { None };
        for session in held {
            let was_heard = match self.self_preservation.is_overdue(session) {
                true => match self.table.look(session, now) {
                    LeaseState::Expired(_) => Some(false),
                    LeaseState::Lives => Some(true),
                    LeaseState::Gone => None,
                },
                // An earlier leader marked the session as suspect, but this leader gave it a fresh
                // TTL. So its deadline says nothing; only a heartbeat or registration since then
                // shows that it is alive.
                false => self.table.was_heard(session),
            };
            match was_heard {
                Some(true) => self.self_preservation.heard(session),
                Some(false) => {}
                None => self.self_preservation.gone(session),
            }
        }
    }

    // Methods for the status of self-preservation, for evictions and for suspect marks.

    /// Logs for which scopes (all instances, an app, or a node's clients) self-preservation began
    /// or ended, and updates their status in the replicated state.
    async fn tell(&mut self, version: &Version, turns: Vec<Transition>) {
        let changed = !turns.is_empty();
        for turn in turns {
            self.log(&turn, version.revision());
            if let Transition::Left(scope, reason) = turn {
                self.left.insert(scope, reason);
            }
        }
        if changed || self.reported_at.elapsed() >= REPORT_EVERY {
            self.reported_at = Instant::now();
            self.compare_marks(&version.catalog);
            for (scope, change) in self.outdated_status(&version.catalog) {
                let command = Command::SetSelfPreservation(SetSelfPreservation {
                    term: self.table.term(),
                    scope,
                    change,
                });
                // The outcome is not awaited. If the command is lost, the next call of
                // `outdated_status` finds the same difference, and the command is proposed again.
                drop(self.submit(&command).await);
            }
        }
    }

    /// Queues the next few suspects of the replicated state, and the next few expired sessions, for
    /// a check of their suspect marks. A `Suspect` command may have been lost. Without this check,
    /// a live session could stay suspect forever, or an expired one could never be marked.
    fn compare_marks(&mut self, catalog: &Catalog) {
        let gate = &mut self.self_preservation;
        if gate.are_marks_checked() {
            let suspects = catalog.suspects_after(self.suspects_checked_to);
            let suspects: Vec<_> = suspects.take(COMPARED_PER_TURN).collect();
            self.suspects_checked_to = next_piece_start(&suspects);
            let held = gate.held_after(self.marks_checked_to);
            let held: Vec<_> = held.take(COMPARED_PER_TURN).collect();
            self.marks_checked_to = next_piece_start(&held);
            gate.check_marks(suspects.into_iter().chain(held));
        }
    }

    /// Returns the scopes whose self-preservation status in the replicated state is outdated.
    fn outdated_status(&mut self, catalog: &Catalog) -> Vec<(Scope, SelfPreservationChange)> {
        let mut changes = Vec::new();
        for scope in self.self_preservation.scopes().filter(|scope| is_there(catalog, scope)) {
            let loss = self.self_preservation.loss(scope, catalog);
            let stored = catalog.self_preservation(scope).map(|on| on.missing);
            if stored.is_none_or(|stored| {
                loss.peak * 100 >= stored * REPORT_GROWTH_PERCENT && loss.peak > stored
            }) {
                let change = SelfPreservationChange::On { missing: loss.peak, of: loss.of };
                changes.push((scope.clone(), change));
            }
        }
        let preserved_scopes: BTreeSet<_> = self.self_preservation.scopes().collect();
        let over = catalog
            .preserved_scopes()
            .map(|(scope, _)| scope)
            .filter(|scope| !preserved_scopes.contains(scope));
        let because =
            |scope: &Scope| self.left.get(scope).copied().unwrap_or(SelfPreservationEnd::Recovered);
        changes
            .extend(over.map(|s| (s.clone(), SelfPreservationChange::Off { because: because(s) })));
        self.left.retain(|scope, _| catalog.self_preservation(scope).is_some());
        changes
    }

    fn log(&self, turn: &Transition, revision: Revision) {
        let term = self.table.term();
        match turn {
            Transition::Entered(scope, Loss { missing, of, .. }) => tracing::warn!(
                scope = scope.word(),
                app = scope.app().map(AppName::as_str),
                by_node = scope.node(),
                expired = missing,
                of,
                term,
                revision = revision.0,
                "self-preservation started: many instances stopped sending heartbeats at once, \
                 probably because the network or a node failed. They stay registered as suspect \
                 and are evicted slowly. Check the nodes and the network; if the instances are \
                 really gone, run `roster cluster evictions allow{}`",
                scope.app().map(|app| format!(" --app {app}")).unwrap_or_default()
            ),
            Transition::Left(scope, reason) => tracing::info!(
                scope = scope.word(),
                app = scope.app().map(AppName::as_str),
                by_node = scope.node(),
                reason = Reason::from(*reason).word(),
                term,
                revision = revision.0,
                "self-preservation ended; evictions continue at the ordinary rate"
            ),
        }
    }

    async fn evict(&mut self, version: &Version, clock: &mut Ticks<'_>) {
        let now = clock.tick();
        // Choose no sessions while expired ones are still being collected, since a mass loss could
        // look small. Choose none while full disks block writes either, since each choice would
        // have to be undone.
        if !self.taking.is_complete(now) || !self.leader.may_propose() {
            self.self_preservation.wait(now);
            return;
        }
        let released = self.self_preservation.release(&mut self.rng, now);
        let things_of = |session| {
            version.catalog.session(session).map_or(0, |known| known.attachments as usize)
        };
        let mut ending = end(&self.table, released, clock.tick(), things_of);
        let mut entries = std::mem::take(&mut ending.entries).into_iter();
        let mut not_proposed = Vec::new();
        while let Some(due) = entries.next() {
            if let Some(due) = self.propose(due, version).await {
                // The other entries would fail for the same reason; the next turn tries again.
                for due in std::iter::once(due).chain(entries) {
                    not_proposed.extend(due.iter().map(|due| due.session));
                    self.table.unmark(due, clock.tick());
                }
                break;
            }
        }
        ending.gone.into_iter().for_each(|session| self.self_preservation.gone(session));
        ending.heard.into_iter().for_each(|session| self.self_preservation.heard_in_time(session));
        not_proposed.into_iter().for_each(|session| self.self_preservation.not_proposed(session));
    }

    /// Proposes one log entry that evicts the sessions `due`. Gives the sessions back if it is
    /// known immediately that nothing was appended. Otherwise a task waits for the outcome.
    async fn propose(&mut self, due: Vec<Due>, version: &Version) -> Option<Vec<Due>> {
        let late_ms: Vec<_> = due.iter().map(|due| self.late_ms(due, version)).collect();
        let sessions = due.iter().map(|due| (*due).into()).collect();
        let command = Command::Evict(Evict { term: self.table.term(), sessions });
        match self.submit(&command).await {
            Some(answer) => {
                let removed = EvictionDelays { leases: self.leader.leases.clone(), late_ms };
                self.answers.spawn(expired(answer, due, removed));
                None
            }
            None => Some(due),
        }
    }

    /// Returns the time since the deadline of a session, in milliseconds.
    fn late_ms(&self, due: &Due, version: &Version) -> u64 {
        let ttl_ms = version.catalog.session(due.session).map_or(0, |known| known.ttl_ms());
        due.silent_ms.saturating_sub(self.table.counted(ttl_ms))
    }

    /// Proposes a `Suspect` command that sets or removes suspect marks in the replicated state.
    /// Only one such command is in flight at a time.
    async fn mark(&mut self, version: &Version) {
        if self.marking || !self.leader.may_propose() {
            return;
        }
        let known = |session| version.catalog.session(session);
        let mark_of = |session| known(session).map(|known| (known.touched, known.suspect));
        let mut sessions = self.self_preservation.marks(SUSPECT_CHANGES_MAX, mark_of);
        let things = sessions.iter().scan(0, |things, change| {
            *things += known(change.session).map_or(0, |known| known.attachments as usize);
            Some(*things)
        });
        let fitting = things.take_while(|things| *things <= EVICTION_INSTANCES_MAX).count();
        let others = sessions.split_off(fitting.max(1).min(sessions.len()));
        self.self_preservation.check_marks(others.iter().map(|change| change.session));
        if sessions.is_empty() {
            return;
        }
        let command = Command::Suspect(Suspect { term: self.table.term(), sessions });
        if let Some(answer) = self.submit(&command).await {
            self.marking = true;
            self.answers.spawn(async move {
                drop(answer.await);
                ProposalOutcome::Marked
            });
        }
    }

    async fn submit(&mut self, command: &Command) -> Option<Submitted> {
        self.leader.submit(self.table.term(), command).await
    }
}

/// Records the delay of evictions once they are applied.
struct EvictionDelays {
    leases: Arc<Leases>,
    /// Milliseconds between the deadline of each session and the proposal of its eviction.
    late_ms: Vec<u64>,
}

impl EvictionDelays {
    fn count(self, since: Instant) {
        let more = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
        let late = self.late_ms.into_iter().map(|late| late.saturating_add(more));
        late.for_each(|late| self.leases.eviction_delays.add(late));
    }
}

async fn expired(answer: Submitted, due: Vec<Due>, removed: EvictionDelays) -> ProposalOutcome {
    let since = Instant::now();
    let answered = answer.await;
    if let Ok(Ok(_)) = &answered {
        removed.count(since);
    }
    match answered {
        Ok(Err(ClientWriteError::ForwardToLeader(_))) => ProposalOutcome::NotAppended(due),
        Ok(Err(e)) => {
            tracing::warn!(error = %e, "it is unknown whether a proposed eviction was applied");
            ProposalOutcome::Ended(due.iter().map(|due| due.session).collect())
        }
        Ok(Ok(_)) | Err(_) => ProposalOutcome::Ended(due.iter().map(|due| due.session).collect()),
    }
}

/// Returns the cursor for the next call of [`Evictor::compare_marks`]: the last session of `piece`,
/// or `None` to start over if `piece` reached the end of its list.
fn next_piece_start(piece: &[SessionId]) -> Option<SessionId> {
    piece.last().copied().filter(|_| piece.len() == COMPARED_PER_TURN)
}

/// Returns whether the scope still exists; the state accepts no status for a deleted app.
fn is_there(catalog: &Catalog, scope: &Scope) -> bool {
    scope.app().is_none_or(|app| catalog.app(app).is_some())
}

/// Outcome of marking the chosen sessions for eviction.
#[derive(Debug, Default)]
struct Ending {
    /// Marked sessions, in groups to propose together.
    entries: Vec<Vec<Due>>,
    /// Sessions that had ended already.
    gone: Vec<SessionId>,
    /// Sessions that were renewed in time, and are in the timer wheel again.
    heard: Vec<SessionId>,
}

/// Marks sessions for eviction, and groups them into log entries of limited size.
fn end(
    table: &LeaseTable,
    sessions: Vec<SessionId>,
    now: u64,
    things_of: impl Fn(SessionId) -> usize,
) -> Ending {
    let mut ending = Ending::default();
    let (mut entry, mut things) = (Vec::new(), 0);
    for session in sessions {
        match table.end(session, now) {
            Ended::Due(due) => {
                let more = things_of(session);
                let is_full =
                    entry.len() == EVICTION_SESSIONS_MAX || things + more > EVICTION_INSTANCES_MAX;
                if is_full && !entry.is_empty() {
                    ending.entries.push(std::mem::take(&mut entry));
                    things = 0;
                }
                things += more;
                entry.push(due);
            }
            Ended::Lives => ending.heard.push(session),
            Ended::Gone => ending.gone.push(session),
        }
    }
    if !entry.is_empty() {
        ending.entries.push(entry);
    }
    ending
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSIONS: u64 = 2 * EVICTION_SESSIONS_MAX as u64 + 1;

    /// Returns sessions that are all expired at 5,000 ms and have left the timer wheel.
    fn overdue(table: &LeaseTable) -> Vec<SessionId> {
        for session in 0..SESSIONS {
            table.touch(SessionId(session), 1_000, Revision(1), 0);
        }
        let pieces = std::iter::from_fn(|| table.take_due(5_000, PIECE));
        pieces.flatten().map(|overdue| overdue.session).collect()
    }

    #[test]
    fn evictions_are_proposed_in_entries_of_limited_size() {
        let table = LeaseTable::new(1);
        let overdue = overdue(&table);
        let sizes = |things: usize| {
            let table = LeaseTable::new(1);
            let ending = end(&table, self::overdue(&table), 5_000, |_| things);
            assert!(ending.heard.is_empty() && ending.gone.is_empty());
            ending.entries.iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(overdue.len() as u64, SESSIONS);
        assert_eq!(sizes(1), [EVICTION_SESSIONS_MAX, EVICTION_SESSIONS_MAX, 1]);
        assert!(sizes(100).iter().all(|size| size * 100 <= EVICTION_INSTANCES_MAX));
        assert!(
            sizes(2 * EVICTION_INSTANCES_MAX).iter().all(|size| *size == 1),
            "one is never cut"
        );
    }

    #[test]
    fn a_session_renewed_before_it_is_marked_is_not_evicted() {
        let table = LeaseTable::new(1);
        let overdue = overdue(&table);
        table.renew(SessionId(7), None, 1, 4_999).expect("it can still be renewed");
        let ending = end(&table, overdue, 5_000, |_| 1);
        assert_eq!(ending.heard, [SessionId(7)]);
        assert_eq!(table.renew(SessionId(7), None, 1, 5_001), Ok(1_000));
    }
}
