//! Evicts expired sessions. An evictor belongs to one Raft term, and proposes evictions only during
//! that term (invariant S5).
//!
//! [`EvictionPolicy`] chooses the sessions to evict. It slows down evictions when many sessions
//! expire together, which is called self-preservation.
//!
//! A heartbeat can still renew an expired session until the policy has chosen the session and the
//! lease table has marked it for eviction. The table rechecks the deadline when it sets the mark.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::ClientWriteError;
use roster_probes::{limit, sometimes};
use roster_registry::catalog::Catalog;
use roster_registry::command::{
    Command, Evict, SelfPreservationChange, SelfPreservationEnd, SetSelfPreservation, Suspect,
};
use roster_registry::events::Reason;
use roster_registry::eviction::Scope;
use roster_registry::limits::{EVICTION_INSTANCES_MAX, EVICTION_SESSIONS_MAX, SUSPECT_CHANGES_MAX};
use roster_registry::names::{AppName, NodeId, Revision, SessionId};
use roster_registry::version::Version;
use tokio::task::{JoinSet, yield_now};
use tokio::time::Instant;

use super::expired::{ExpiryCollector, LEASES_PER_BATCH, describe_expired, describe_suspect};
use super::{Leader, Submitted};
use crate::leases::clock::Ticks;
use crate::leases::eviction_policy::{EvictionPolicy, Loss, SelfPreservationSettings, Transition};
use crate::leases::{LateCount, LeaseState, LeaseTable, Leases, MarkOutcome, MarkedSession};

/// Limits the work of checking expired sessions for renewals in one iteration of the leader's
/// expiry loop.
///
/// Each session costs one unit of work. A session that has not been renewed costs one more unit for
/// each attached object, such as an instance or a lock.
const RENEWAL_CHECKS_PER_ITERATION: usize = 1_024;

/// Number of sessions checked for missed heartbeats per iteration of the leader's expiry loop.
const LATE_CHECKS_PER_ITERATION: usize = 100_000;

/// Interval at which the leader counts the sessions that missed a heartbeat. It counts them only
/// while another node is unreachable, to estimate how many sessions the outage affects.
const COUNT_EVERY: Duration = Duration::from_millis(500);

/// Batch size for [`Evictor::reconcile_suspects`]. Each call checks up to this many sessions that
/// are marked as suspect in the replicated state, and up to this many sessions that this leader has
/// found expired.
const SUSPECT_CHECKS_PER_ITERATION: usize = 1_024;

/// Interval between updates of the self-preservation status in the replicated state.
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// How much the peak number of expired instances must grow before the leader records it again. A
/// value of 110 means that the new peak must be at least 110 % of the recorded peak. Skipping
/// smaller changes saves Raft log entries.
///
/// The peak is recorded in the replicated state during self-preservation, which slows down mass
/// evictions.
const REPORT_GROWTH_PERCENT: u64 = 110;

pub struct Evictor {
    leader: Arc<Leader>,
    table: Arc<LeaseTable>,
    self_preservation: EvictionPolicy,
    collector: ExpiryCollector,
    rng: Rng,
    responses: JoinSet<ProposalOutcome>,
    /// Number of sessions that have missed a heartbeat, grouped by the node that received their
    /// last heartbeat. Each count comes from the last complete scan of the lease table, or from the
    /// scan in progress (`counting`) if that count is already higher.
    late: LateCount,
    /// The number of sessions with a missed heartbeat that the current scan of the lease table has
    /// found so far.
    counting: LateCount,
    counted_at: Instant,
    /// Nodes that were unreachable in the last iteration of the expiry loop.
    down: BTreeSet<NodeId>,
    /// Cursor of `check_renewals`: the last expired session that it checked.
    renewals_checked_to: Option<SessionId>,
    /// The last suspect (expired but not yet evicted) session that `reconcile_suspects` checked.
    /// The next call continues after this session.
    suspects_checked_to: Option<SessionId>,
    /// The last expired session that `reconcile_suspects` checked. The next call continues after
    /// this session.
    pending_checked_to: Option<SessionId>,
    /// True while a command is in flight that changes which sessions are suspect (expired but not
    /// evicted yet). Only one such command is proposed at a time.
    updating_suspects: bool,
    /// Maps each scope to the reason why self-preservation ended there. An entry is retained until
    /// the replicated state also shows that self-preservation has ended.
    ///
    /// Self-preservation slows down mass evictions. Its scope is one app, the clients of one node,
    /// or all instances.
    left: BTreeMap<Scope, SelfPreservationEnd>,
    reported_at: Instant,
    since: Instant,
}

/// Outcome of a proposal.
enum ProposalOutcome {
    /// The evictions were applied or may have been applied. In both cases, the sessions stay marked
    /// for eviction.
    Ended(Vec<SessionId>),
    /// The evictions were definitely not appended to the log.
    NotAppended(Vec<MarkedSession>),
    /// The leader is no longer waiting for its proposal to update which sessions are suspect
    /// (expired but not evicted yet). The proposal may have failed; only the replicated state shows
    /// whether it took effect.
    SuspectsUpdated,
}

impl Evictor {
    /// Creates the evictor for a newly elected leader. Restores the self-preservation status and
    /// the suspect sessions (expired but not evicted yet) from the replicated state.
    pub async fn resume(
        leader: &Arc<Leader>,
        table: &Arc<LeaseTable>,
        settings: SelfPreservationSettings,
        now: u64,
    ) -> Self {
        let version = leader.published.load();
        let mut self_preservation = EvictionPolicy::new(settings, now);
        for (scope, on) in version.catalog.preserved_scopes() {
            let loss = Loss { expired: on.missing, peak: on.missing, total: on.of };
            self_preservation.resume(scope.clone(), loss, now);
        }
        for (count, session) in version.catalog.suspects().enumerate() {
            if let Some(suspect) = describe_suspect(table, &version.catalog, session, now) {
                sometimes!("a new leader found suspects");
                self_preservation.add_inherited_suspect(suspect, now);
            }
            if count % limit!(LEASES_PER_BATCH) == limit!(LEASES_PER_BATCH) - 1 {
                yield_now().await;
            }
        }
        let seed = fastrand::u64(..);
        tracing::debug!(seed, "chose a random seed for the order of evictions");
        Self {
            leader: leader.clone(),
            table: table.clone(),
            self_preservation,
            collector: ExpiryCollector::default(),
            rng: Rng::with_seed(seed),
            responses: JoinSet::new(),
            late: LateCount::default(),
            counting: LateCount::default(),
            counted_at: Instant::now(),
            down: BTreeSet::new(),
            renewals_checked_to: None,
            suspects_checked_to: None,
            pending_checked_to: None,
            updating_suspects: false,
            left: BTreeMap::new(),
            reported_at: Instant::now(),
            since: Instant::now(),
        }
    }

    /// Runs one iteration of the leader's expiry loop. Reads the clock before each step, so that
    /// the later steps of a long iteration do not use a stale time.
    pub async fn run_once(&mut self, clock: &mut Ticks<'_>) {
        self.process_outcomes();
        // Load the state only after `process_outcomes`, so that it contains the effects of the
        // proposals whose outcomes were just processed.
        let version = self.leader.published.load();
        self.update_overrides(&version);
        self.update_unreachable(clock.tick());
        self.take_overdue(&version, clock);
        self.check_renewals(&version.catalog, clock.tick());
        let transitions = self.self_preservation.update_scopes(&version.catalog, clock.tick());
        self.report_status(&version, transitions).await;
        self.evict(&version, clock).await;
        self.update_suspects(&version).await;
        self.leader.leases.set_suspended_evictions(self.self_preservation.len());
    }

    /// Returns true if there is no pending work: no expired sessions, no unreachable nodes and no
    /// proposals in flight.
    pub fn is_idle(&self) -> bool {
        let policy = &self.self_preservation;
        self.responses.is_empty()
            && self.down.is_empty()
            && policy.len() == 0
            && policy.are_suspects_checked()
            && policy.scopes().next().is_none()
    }

    fn process_outcomes(&mut self) {
        while let Some(response) = self.responses.try_join_next() {
            match response.unwrap_or_else(|e| resume_unwind(e.into_panic())) {
                ProposalOutcome::Ended(sessions) => {
                    sessions
                        .into_iter()
                        .for_each(|session| self.self_preservation.on_ended(session));
                }
                ProposalOutcome::NotAppended(marked) => {
                    sometimes!(
                        "an eviction was not appended, and its session could be renewed again"
                    );
                    for marked in &marked {
                        self.self_preservation.on_not_proposed(marked.session);
                    }
                    self.table.unmark(marked, self.leader.leases.clock.now());
                }
                ProposalOutcome::SuspectsUpdated => self.updating_suspects = false,
            }
        }
    }

    fn update_overrides(&mut self, version: &Version) {
        let overrides = version.catalog.eviction_overrides();
        self.self_preservation
            .set_overrides(overrides.map(|(scope, entry)| (scope.clone(), entry.state)).collect());
    }

    // Methods for unreachable nodes.

    /// Tells the eviction policy which nodes are unreachable, and how many sessions each outage may
    /// affect. A session counts as affected if its next heartbeat is overdue and its last heartbeat
    /// arrived through the unreachable node.
    fn update_unreachable(&mut self, now: u64) {
        let down = self.unreachable_members();
        if !down.is_empty() {
            self.count_late(down != self.down, now);
        }
        let late = |node: &NodeId| self.late.by(*node);
        self.self_preservation
            .set_unreachable(&down.iter().map(|node| (*node, late(node))).collect(), now);
        self.down = down;
    }

    /// Returns the nodes that have not responded to this leader's Raft heartbeats for longer than
    /// the leader lease.
    fn unreachable_members(&self) -> BTreeSet<NodeId> {
        let lease = self.leader.lease;
        let own_id = *self.leader.raft.node_id();
        let metrics = self.leader.data.borrow_watched();
        let mut silent = BTreeSet::new();
        for (node, acked) in metrics.heartbeat.iter().flatten() {
            let silent_for = acked.as_ref().map_or(self.since.elapsed(), |at| at.elapsed());
            if *node != own_id && silent_for > lease {
                silent.insert(*node);
            }
        }
        silent
    }

    /// Continues the incremental scan that counts the sessions that have missed a heartbeat. Each
    /// call checks at most one batch of sessions. If `restart` is true, the previous results are
    /// discarded and the scan starts over.
    fn count_late(&mut self, restart: bool, now: u64) {
        if restart {
            self.counting = LateCount::default();
            self.late = LateCount::default();
        } else if self.counted_at.elapsed() < COUNT_EVERY {
            return;
        }
        if self.table.count_late(&mut self.counting, now, limit!(LATE_CHECKS_PER_ITERATION)) {
            self.late = std::mem::take(&mut self.counting);
            self.counted_at = Instant::now();
        } else {
            self.late.raise_to(&self.counting);
        }
    }

    // Methods for expired sessions.

    fn take_overdue(&mut self, version: &Version, clock: &mut Ticks<'_>) {
        let Self { table, self_preservation, collector, .. } = self;
        let describe = |overdue| describe_expired(table, &version.catalog, overdue);
        collector.take_expired(table, self_preservation, || clock.tick(), describe);
    }

    /// Checks whether expired sessions have been renewed. If a session is still expired, also
    /// rechecks whether it is eligible for self-preservation, which slows down mass evictions.
    ///
    /// Each call checks up to [`RENEWAL_CHECKS_PER_ITERATION`] sessions, continuing where the last
    /// call stopped.
    fn check_renewals(&mut self, catalog: &Catalog, now: u64) {
        let pending = self.self_preservation.pending_after(self.renewals_checked_to.take());
        let pending = Vec::from_iter(pending.take(limit!(RENEWAL_CHECKS_PER_ITERATION)));
        let mut checks = 0;
        for session in pending {
            let was_heard = if self.self_preservation.is_overdue(session) {
                match self.table.recheck(session, now) {
                    LeaseState::Expired(_) => Some(false),
                    LeaseState::Alive => Some(true),
                    LeaseState::Gone => None,
                }
            } else {
                // An earlier leader marked the session as suspect, but this leader gave it a fresh
                // TTL, so its deadline is meaningless. Only a heartbeat or registration since then
                // shows that it is alive.
                self.table.was_heard(session)
            };
            match was_heard {
                Some(true) => self.self_preservation.on_renewed(session),
                Some(false) => {
                    self.self_preservation.set_may_preserve(session, catalog.may_preserve(session));
                    checks += attachments_of(catalog, session);
                }
                None => self.self_preservation.on_ended(session),
            }
            checks += 1;
            if checks >= limit!(RENEWAL_CHECKS_PER_ITERATION) {
                self.renewals_checked_to = Some(session);
                return;
            }
        }
    }

    // Methods for the status of self-preservation, for evictions and for suspect marks.

    /// Logs each start and end of self-preservation, and updates the self-preservation status in
    /// the replicated state.
    async fn report_status(&mut self, version: &Version, transitions: Vec<Transition>) {
        let changed = !transitions.is_empty();
        for transition in transitions {
            self.log(&transition, version.revision());
            if let Transition::Left(scope, reason) = transition {
                self.left.insert(scope, reason);
            }
        }
        if changed || self.reported_at.elapsed() >= REPORT_EVERY {
            self.reported_at = Instant::now();
            self.reconcile_suspects(&version.catalog);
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

    /// Corrects the replicated list of suspect sessions. A session is suspect if it has expired but
    /// has not been evicted yet.
    ///
    /// If a `Suspect` command is lost, a live session could stay on the list forever, or an expired
    /// session could be missing from the list. To catch both cases, each call schedules a recheck
    /// for one batch of listed sessions and one batch of expired sessions.
    fn reconcile_suspects(&mut self, catalog: &Catalog) {
        let policy = &mut self.self_preservation;
        if policy.are_suspects_checked() {
            let suspects = catalog.suspects_after(self.suspects_checked_to);
            let suspects: Vec<_> = suspects.take(limit!(SUSPECT_CHECKS_PER_ITERATION)).collect();
            self.suspects_checked_to = next_cursor(&suspects);
            let pending = policy.pending_after(self.pending_checked_to);
            let pending: Vec<_> = pending.take(limit!(SUSPECT_CHECKS_PER_ITERATION)).collect();
            self.pending_checked_to = next_cursor(&pending);
            policy.recheck_suspects(suspects.into_iter().chain(pending));
        }
    }

    /// Returns the updates that bring the replicated self-preservation status up to date.
    ///
    /// Self-preservation slows down mass evictions. Each update applies to one [`Scope`]: all
    /// instances, the instances of one app, or the instances that send their heartbeats to one
    /// node.
    fn outdated_status(&mut self, catalog: &Catalog) -> Vec<(Scope, SelfPreservationChange)> {
        let mut changes = Vec::new();
        for scope in self.self_preservation.scopes().filter(|scope| scope_exists(catalog, scope)) {
            let loss = self.self_preservation.loss(scope, catalog);
            let stored = catalog.self_preservation(scope).map(|on| on.missing);
            if stored.is_none_or(|stored| {
                loss.peak * 100 >= stored * REPORT_GROWTH_PERCENT && loss.peak > stored
            }) {
                let change = SelfPreservationChange::On { missing: loss.peak, of: loss.total };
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

    fn log(&self, transition: &Transition, revision: Revision) {
        let term = self.table.term();
        match transition {
            Transition::Entered(scope, Loss { expired, total, .. }) => tracing::warn!(
                scope = scope.kind_name(),
                app = scope.app().map(AppName::as_str),
                by_node = scope.node(),
                expired,
                total,
                term,
                revision = revision.0,
                "self-preservation started: many instances stopped sending heartbeats together, \
                 probably because the network or a node failed. They stay registered as suspect \
                 and are evicted slowly. Check the nodes and the network; if the instances are \
                 really gone, run `roster cluster evictions allow{}`",
                scope.app().map(|app| format!(" --app {app}")).unwrap_or_default()
            ),
            Transition::Left(scope, reason) => tracing::info!(
                scope = scope.kind_name(),
                app = scope.app().map(AppName::as_str),
                by_node = scope.node(),
                reason = Reason::from(*reason).code(),
                term,
                revision = revision.0,
                "self-preservation ended; evictions continue at the ordinary rate"
            ),
        }
    }

    async fn evict(&mut self, version: &Version, clock: &mut Ticks<'_>) {
        let now = clock.tick();
        // Evict nothing until all expired sessions are collected, or a mass expiry could look too
        // small to trigger self-preservation. Also wait while full disks block writes.
        if !self.collector.is_complete(now) || !self.leader.may_propose() {
            sometimes!("evictions waited until all expired sessions were known");
            self.self_preservation.skip_refill(now);
            return;
        }
        let chosen = self.self_preservation.choose_evictions(&mut self.rng, now);
        let attachments = |session| attachments_of(&version.catalog, session);
        let mut results = mark_for_eviction(&self.table, chosen, clock.tick(), attachments);
        let mut entries = std::mem::take(&mut results.entries).into_iter();
        let mut not_proposed = Vec::new();
        while let Some(marked) = entries.next() {
            if let Some(marked) = self.propose(marked, version).await {
                // This log entry was not appended, and the remaining ones would fail for the same
                // reason. Unmark all their sessions, so that a later iteration tries again.
                for marked in std::iter::once(marked).chain(entries) {
                    not_proposed.extend(marked.iter().map(|marked| marked.session));
                    self.table.unmark(marked, clock.tick());
                }
                break;
            }
        }
        results.gone.into_iter().for_each(|session| self.self_preservation.on_ended(session));
        results
            .renewed
            .into_iter()
            .for_each(|session| self.self_preservation.on_renewed_before_proposal(session));
        not_proposed
            .into_iter()
            .for_each(|session| self.self_preservation.on_not_proposed(session));
    }

    /// Proposes one log entry that evicts the given sessions, and spawns a task that awaits the
    /// outcome. If the proposal is rejected immediately, returns the sessions to the caller.
    async fn propose(
        &mut self,
        marked: Vec<MarkedSession>,
        version: &Version,
    ) -> Option<Vec<MarkedSession>> {
        let late_ms: Vec<_> = marked.iter().map(|marked| self.late_ms(marked, version)).collect();
        let sessions = marked.iter().map(|marked| (*marked).into()).collect();
        let command = Command::Evict(Evict { term: self.table.term(), sessions });
        match self.submit(&command).await {
            Some(response) => {
                let removed = EvictionDelays { leases: self.leader.leases.clone(), late_ms };
                self.responses.spawn(await_eviction(response, marked, removed));
                None
            }
            None => Some(marked),
        }
    }

    /// Returns the time since the deadline of a session, in milliseconds.
    fn late_ms(&self, marked: &MarkedSession, version: &Version) -> u64 {
        let ttl_ms = version.catalog.session(marked.session).map_or(0, |record| record.ttl_ms());
        marked.silent_ms.saturating_sub(ttl_ms)
    }

    /// Proposes a `Suspect` command that marks sessions as suspect in the replicated state, or
    /// removes such marks. Only one such command is in flight at a time.
    async fn update_suspects(&mut self, version: &Version) {
        if self.updating_suspects || !self.leader.may_propose() {
            return;
        }
        let suspect_state =
            |session| version.catalog.session(session).map(|it| (it.touched, it.suspect));
        let mut sessions =
            self.self_preservation.suspect_changes(limit!(SUSPECT_CHANGES_MAX), suspect_state);
        let attachments = sessions.iter().scan(0, |attachments, change| {
            *attachments += attachments_of(&version.catalog, change.session);
            Some(*attachments)
        });
        let fitting = attachments
            .take_while(|attachments| *attachments <= limit!(EVICTION_INSTANCES_MAX))
            .count();
        let others = sessions.split_off(fitting.max(1).min(sessions.len()));
        self.self_preservation.recheck_suspects(others.iter().map(|change| change.session));
        if sessions.is_empty() {
            return;
        }
        let command = Command::Suspect(Suspect { term: self.table.term(), sessions });
        if let Some(response) = self.submit(&command).await {
            self.updating_suspects = true;
            self.responses.spawn(async move {
                drop(response.await);
                ProposalOutcome::SuspectsUpdated
            });
        }
    }

    async fn submit(&mut self, command: &Command) -> Option<Submitted> {
        self.leader.submit(self.table.term(), command).await
    }
}

fn attachments_of(catalog: &Catalog, session: SessionId) -> usize {
    catalog.session(session).map_or(0, |record| record.attachments as usize)
}

/// Measures the delay between each session's deadline and its eviction. The delays are recorded
/// after the evictions have been applied.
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

async fn await_eviction(
    response: Submitted,
    marked: Vec<MarkedSession>,
    removed: EvictionDelays,
) -> ProposalOutcome {
    let since = Instant::now();
    let result = response.await;
    if let Ok(Ok(_)) = &result {
        removed.count(since);
    }
    match result {
        Ok(Err(ClientWriteError::ForwardToLeader(_))) => ProposalOutcome::NotAppended(marked),
        Ok(Err(e)) => {
            sometimes!("the outcome of an eviction was unknown");
            tracing::warn!(error = %e, "it is unknown whether a proposed eviction was applied");
            ProposalOutcome::Ended(marked.iter().map(|marked| marked.session).collect())
        }
        Ok(Ok(_)) | Err(_) => {
            ProposalOutcome::Ended(marked.iter().map(|marked| marked.session).collect())
        }
    }
}

/// Returns the cursor for the next call of [`Evictor::reconcile_suspects`]: the last session of
/// `batch`, or `None` to start over if `batch` reached the end of its list.
fn next_cursor(batch: &[SessionId]) -> Option<SessionId> {
    batch.last().copied().filter(|_| batch.len() == limit!(SUSPECT_CHECKS_PER_ITERATION))
}

/// Returns false if `scope` refers to a deleted app. The state machine does not record whether a
/// deleted app is in self-preservation (the mode that slows down mass evictions).
fn scope_exists(catalog: &Catalog, scope: &Scope) -> bool {
    scope.app().is_none_or(|app| catalog.app(app).is_some())
}

/// Outcome of marking the chosen sessions for eviction.
#[derive(Debug, Default)]
struct MarkResults {
    /// The sessions that were marked for eviction, split into batches. Each batch becomes one log
    /// entry.
    entries: Vec<Vec<MarkedSession>>,
    /// Sessions that had ended already.
    gone: Vec<SessionId>,
    /// Sessions that were renewed in time, and are in the timer wheel again.
    renewed: Vec<SessionId>,
}

/// Marks sessions for eviction, and groups them into log entries of limited size.
fn mark_for_eviction(
    table: &LeaseTable,
    sessions: Vec<SessionId>,
    now: u64,
    attachments_of: impl Fn(SessionId) -> usize,
) -> MarkResults {
    let mut results = MarkResults::default();
    let mut entry = Vec::new();
    let mut attachments = 0;
    for session in sessions {
        match table.mark_for_eviction(session, now) {
            MarkOutcome::Marked(marked) => {
                let more = attachments_of(session);
                let is_full = entry.len() == limit!(EVICTION_SESSIONS_MAX)
                    || attachments + more > limit!(EVICTION_INSTANCES_MAX);
                if is_full && !entry.is_empty() {
                    sometimes!("evictions were split into several entries");
                    results.entries.push(std::mem::take(&mut entry));
                    attachments = 0;
                }
                attachments += more;
                entry.push(marked);
            }
            MarkOutcome::Alive => results.renewed.push(session),
            MarkOutcome::Gone => results.gone.push(session),
        }
    }
    if !entry.is_empty() {
        results.entries.push(entry);
    }
    results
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
        let batches = std::iter::from_fn(|| table.take_due(5_000, LEASES_PER_BATCH));
        batches.flatten().map(|overdue| overdue.session).collect()
    }

    #[test]
    fn evictions_are_proposed_in_entries_of_limited_size() {
        let table = LeaseTable::new(1);
        let overdue = overdue(&table);
        let sizes = |attachments: usize| {
            let table = LeaseTable::new(1);
            let results = mark_for_eviction(&table, self::overdue(&table), 5_000, |_| attachments);
            assert!(results.renewed.is_empty() && results.gone.is_empty());
            results.entries.iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(overdue.len() as u64, SESSIONS);
        assert_eq!(sizes(1), [EVICTION_SESSIONS_MAX, EVICTION_SESSIONS_MAX, 1]);
        assert!(sizes(100).iter().all(|size| size * 100 <= EVICTION_INSTANCES_MAX));
        assert!(
            sizes(2 * EVICTION_INSTANCES_MAX).iter().all(|size| *size == 1),
            "a session is never split"
        );
    }

    #[test]
    fn a_session_renewed_before_it_is_marked_is_not_evicted() {
        let table = LeaseTable::new(1);
        let overdue = overdue(&table);
        table.renew(SessionId(7), None, 1, 4_999).expect("it can still be renewed");
        let results = mark_for_eviction(&table, overdue, 5_000, |_| 1);
        assert_eq!(results.renewed, [SessionId(7)]);
        assert_eq!(table.renew(SessionId(7), None, 1, 5_001), Ok(1_000));
    }
}
