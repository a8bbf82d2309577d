//! Passes expired sessions from the lease table to [`EvictionPolicy`], which decides when they are
//! evicted. The table's timer wheel reports each expiry only once. So a session that the policy
//! cannot accept yet is put back into the wheel, or it would never be evicted.

use roster_probes::limit;
use roster_registry::catalog::Catalog;
use roster_registry::names::{AppName, SessionId};

use crate::leases::eviction_policy::{EvictionPolicy, ExpiredSession, InstanceCounts, LastContact};
use crate::leases::{ExpiredLease, LeaseTable};

/// Number of leases processed per clock reading. Rereading the clock after each batch keeps the
/// timestamp from becoming stale during a long scan.
pub const LEASES_PER_BATCH: usize = 1_024;

/// Maximum number of batches of [`LEASES_PER_BATCH`] leases examined per iteration of the leader's
/// expiry loop. If more sessions expire together, they reach the eviction policy over several
/// iterations.
const BATCHES_PER_ITERATION: usize = 4;

/// Maximum time in milliseconds to postpone evictions while expired sessions are still being
/// collected. The delay lets the eviction policy see how many sessions expired together. This limit
/// is long enough to collect 400,000 sessions.
const BEHIND_MS_MAX: u64 = 2_000;

/// Passes expired sessions from the lease table to the eviction policy, a limited number per
/// iteration of the leader's expiry loop.
#[derive(Debug, Default)]
pub struct ExpiryCollector {
    /// When the current backlog of expired sessions began, or `None` if the last iteration left no
    /// backlog.
    behind_since: Option<u64>,
}

impl ExpiryCollector {
    /// Passes up to [`BATCHES_PER_ITERATION`] batches of expired sessions to the eviction policy.
    ///
    /// The `tick` callback returns the current time, and is called before each batch.
    ///
    /// The `describe` callback returns the details of a session, or `None` if the session has
    /// already ended. This can happen because the lease table lags slightly behind the replicated
    /// state.
    pub fn take_expired(
        &mut self,
        table: &LeaseTable,
        self_preservation: &mut EvictionPolicy,
        mut tick: impl FnMut() -> u64,
        describe: impl Fn(ExpiredLease) -> Option<ExpiredSession>,
    ) {
        let mut now = 0;
        for _ in 0..limit!(BATCHES_PER_ITERATION) {
            now = tick();
            let Some(batch) = table.take_due(now, limit!(LEASES_PER_BATCH)) else {
                self.behind_since = None;
                return;
            };
            for overdue in batch {
                if let Some(expired) = describe(overdue)
                    && !self_preservation.add_expired(expired, now)
                {
                    table.put_back(overdue.session, now);
                }
            }
        }
        self.behind_since.get_or_insert(now);
    }

    /// Returns whether evictions may begin.
    ///
    /// When many sessions expire together, they are collected in several batches. Evictions are
    /// delayed until the last batch has been collected, but for at most [`BEHIND_MS_MAX`]. Without
    /// the delay, the first batch could look too small to trigger self-preservation, which slows
    /// down mass evictions.
    pub fn is_complete(&self, now: u64) -> bool {
        self.behind_since.is_none_or(|since| now >= since + BEHIND_MS_MAX)
    }
}

/// Collects the information that the eviction policy needs about an expired session. Returns `None`
/// if the session no longer exists.
pub fn describe_expired(
    table: &LeaseTable,
    catalog: &Catalog,
    overdue: ExpiredLease,
) -> Option<ExpiredSession> {
    let session = catalog.session(overdue.session)?;
    let by = match overdue.via {
        Some(node) => LastContact::Node(node),
        None if table.is_initial_time(overdue.heard)
            || table.was_only_observed(overdue.session, overdue.heard) =>
        {
            LastContact::NoneYet
        }
        None => LastContact::Registration,
    };
    Some(ExpiredSession {
        session: overdue.session,
        touched: overdue.touched,
        ttl_ms: session.ttl_ms(),
        heard: overdue.heard,
        by,
        machine: session.host().map(|host| (host.name.clone(), host.address.to_string()).into()),
        instances_by_app: count_by_app(catalog, overdue.session),
        may_preserve: catalog.may_preserve(overdue.session),
    })
}

/// Collects the information that the eviction policy needs about a suspect session (one that has
/// expired but is not evicted yet).
///
/// An earlier leader marked the session as suspect in the replicated state. Each leader tracks the
/// session's TTL separately, and the TTL has not run out yet on the current leader.
pub fn describe_suspect(
    table: &LeaseTable,
    catalog: &Catalog,
    session: SessionId,
    now: u64,
) -> Option<ExpiredSession> {
    let touched = catalog.session(session)?.touched;
    let expired =
        describe_expired(table, catalog, ExpiredLease { session, touched, heard: now, via: None });
    expired.map(|expired| ExpiredSession { by: LastContact::NoneYet, ..expired })
}

/// Returns the number of a session's instances in each app, sorted by app.
fn count_by_app(catalog: &Catalog, session: SessionId) -> Vec<(AppName, u64)> {
    let mut count_by_app: Vec<(AppName, u64)> = Vec::new();
    for key in catalog.instances_of_session(session) {
        match count_by_app.last_mut() {
            Some((app, count)) if *app == key.app => *count += 1,
            Some(_) | None => count_by_app.push((key.app, 1)),
        }
    }
    count_by_app
}

impl InstanceCounts for Catalog {
    fn instances(&self) -> u64 {
        self.instance_count()
    }

    fn instances_of(&self, app: &AppName) -> u64 {
        self.app(app).map_or(0, |app| app.instances.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, VecDeque};

    use fastrand::Rng;
    use proptest::prelude::{ProptestConfig, Strategy, prop, prop_oneof, proptest};
    use roster_api::registry::SelfPreservationSettings;
    use roster_registry::catalog::At;
    use roster_registry::command::{Command, OpenSession, Stamp, Suspect, SuspectChange};
    use roster_registry::names::{NodeId, Revision};

    use super::*;
    use crate::leases::{LeaseState, MarkOutcome, MarkedSession, SLOT_MS};

    const TTL: u64 = 100;
    const S: SessionId = SessionId(1);

    /// Stub that reports this number of instances, both in total and for any app.
    struct Size(u64);

    impl InstanceCounts for Size {
        fn instances(&self) -> u64 {
            self.0
        }

        fn instances_of(&self, _: &AppName) -> u64 {
            self.0
        }
    }

    /// A simulated leader with its sessions. Each session has one instance, all of the same app.
    struct World {
        table: LeaseTable,
        self_preservation: EvictionPolicy,
        collector: ExpiryCollector,
        rng: Rng,
        now: u64,
        revision: u64,
        /// Sessions in the state, with the revision of their last registration.
        live: BTreeMap<SessionId, Revision>,
        /// Proposed evictions without an outcome, in log order.
        proposed: VecDeque<MarkedSession>,
        /// Number of sessions chosen for eviction.
        chosen: u64,
    }

    impl World {
        fn new() -> Self {
            Self {
                table: LeaseTable::new(1),
                // With these settings, every expired session is evicted immediately.
                self_preservation: EvictionPolicy::new(
                    SelfPreservationSettings {
                        min_sessions: 1_000,
                        ..SelfPreservationSettings::default()
                    },
                    0,
                ),
                collector: ExpiryCollector::default(),
                rng: Rng::with_seed(7),
                now: 0,
                revision: 0,
                live: BTreeMap::new(),
                proposed: VecDeque::new(),
                chosen: 0,
            }
        }

        /// Applies a registration.
        fn touch(&mut self, session: SessionId) {
            self.revision += 1;
            let touched = Revision(self.revision);
            self.live.insert(session, touched);
            self.table.touch(session, TTL, touched, self.now);
        }

        fn heartbeat(&mut self, session: SessionId) {
            // Ignore the error: renewing is expected to fail while the session is being evicted.
            self.table.renew(session, None, 3, self.now).ok();
        }

        fn run_once(&mut self) {
            self.now += SLOT_MS;
            let now = self.now;
            let live = &self.live;
            let app = AppName::new("pay").expect("a name");
            self.collector.take_expired(
                &self.table,
                &mut self.self_preservation,
                || now,
                |overdue| {
                    live.get(&overdue.session).map(|_| ExpiredSession {
                        session: overdue.session,
                        touched: overdue.touched,
                        ttl_ms: TTL,
                        heard: overdue.heard,
                        by: LastContact::Registration,
                        machine: None,
                        instances_by_app: vec![(app.clone(), 1)],
                        may_preserve: true,
                    })
                },
            );
            let pending: Vec<_> = self.self_preservation.pending_after(None).take(100).collect();
            for session in pending {
                match self.table.recheck(session, now) {
                    LeaseState::Expired(_) => {}
                    LeaseState::Alive => self.self_preservation.on_renewed(session),
                    LeaseState::Gone => self.self_preservation.on_ended(session),
                }
            }
            self.self_preservation.update_scopes(&Size(self.live.len() as u64), now);
            if self.collector.is_complete(now) {
                self.evict();
            }
        }

        fn evict(&mut self) {
            for session in self.self_preservation.choose_evictions(&mut self.rng, self.now) {
                self.chosen += 1;
                match self.table.mark_for_eviction(session, self.now) {
                    MarkOutcome::Marked(marked) => self.proposed.push_back(marked),
                    MarkOutcome::Alive => {
                        self.self_preservation.on_renewed_before_proposal(session);
                    }
                    MarkOutcome::Gone => self.self_preservation.on_ended(session),
                }
            }
        }

        fn pass(&mut self, ms: u64) {
            (0..ms.div_ceil(SLOT_MS)).for_each(|_| self.run_once());
        }

        /// Completes the oldest proposed eviction. If `appended`, the eviction is applied.
        /// Otherwise it fails without having reached the log.
        fn respond(&mut self, appended: bool) {
            let Some(marked) = self.proposed.pop_front() else { return };
            if !appended {
                self.self_preservation.on_not_proposed(marked.session);
                self.table.unmark([marked], self.now);
                return;
            }
            if self.live.get(&marked.session) == Some(&marked.touched) {
                self.live.remove(&marked.session);
                self.table.forget(marked.session);
            }
            self.self_preservation.on_ended(marked.session);
        }
    }

    #[test]
    fn a_session_that_registers_during_its_eviction_can_expire_again() {
        for appended in [true, false] {
            let mut world = World::new();
            world.touch(S);
            world.pass(2 * TTL);
            assert_eq!(world.proposed.len(), 1);
            world.touch(S);
            world.pass(2 * TTL);
            world.respond(appended);
            assert!(world.live.contains_key(&S), "its removal named an older registration");
            world.pass(2 * SLOT_MS);
            world.respond(true);
            assert!(!world.live.contains_key(&S), "it was lost between wheel and eviction");
        }
    }

    #[test]
    fn a_session_renewed_only_by_other_processes_may_belong_to_an_unreachable_node() {
        let mut catalog = Catalog::default();
        let at = At { revision: Revision(1), term: 1, stamp: Stamp::default() };
        let open = OpenSession::default();
        catalog.apply(at, Command::OpenSession(open));
        let table = LeaseTable::start_filling(2, 500);
        assert!(table.fill(S, TTL, Revision(1)));
        table.finish_filling();
        let last_contact = |heard| {
            let overdue = ExpiredLease { session: S, touched: Revision(1), heard, via: None };
            describe_expired(&table, &catalog, overdue).expect("it is there").by
        };
        assert_eq!(last_contact(500), LastContact::NoneYet);
        assert_eq!(table.renew_observed(S, 1_000), Ok(TTL));
        assert_eq!(last_contact(1_000), LastContact::NoneYet);
        table.touch(S, TTL, Revision(2), 2_000);
        assert_eq!(last_contact(2_000), LastContact::Registration);
    }

    #[test]
    fn evictions_wait_until_a_mass_loss_is_fully_known() {
        let mut world = World::new();
        let settings = SelfPreservationSettings {
            app_threshold_percent: 100,
            ..SelfPreservationSettings::default()
        };
        world.self_preservation = EvictionPolicy::new(settings, 0);
        let per_iteration = (LEASES_PER_BATCH * BATCHES_PER_ITERATION) as u64;
        let all = 6 * per_iteration;
        (0..all).for_each(|session| world.touch(SessionId(session)));
        while world.self_preservation.scopes().next().is_none() {
            world.run_once();
            let few = world.chosen + world.self_preservation.len() as u64 <= all / 4;
            assert!(
                few || world.self_preservation.scopes().next().is_some(),
                "the loss was not seen"
            );
        }
        assert_eq!(world.chosen, 0, "evicted before the whole loss was known");
    }

    #[test]
    fn evictions_do_not_wait_forever_while_sessions_keep_expiring() {
        let table = LeaseTable::new(1);
        let mut self_preservation = EvictionPolicy::new(SelfPreservationSettings::default(), 0);
        let mut collector = ExpiryCollector::default();
        let per_iteration = (LEASES_PER_BATCH * BATCHES_PER_ITERATION) as u64;
        (0..2 * per_iteration).for_each(|s| table.touch(SessionId(s), TTL, Revision(1), 0));
        let begin = 2 * TTL;
        collector.take_expired(&table, &mut self_preservation, || begin, |_| None);
        assert!(!collector.is_complete(begin));
        assert!(!collector.is_complete(begin + BEHIND_MS_MAX - 1));
        assert!(collector.is_complete(begin + BEHIND_MS_MAX));
        for iteration in 1..=2 {
            collector.take_expired(
                &table,
                &mut self_preservation,
                || begin + iteration * SLOT_MS,
                |_| None,
            );
        }
        assert!(collector.is_complete(begin + 2 * SLOT_MS));
    }

    /// Returns a lease table and a state with 20 sessions, and their TTL in ms.
    fn twenty_sessions() -> (LeaseTable, Catalog, u64) {
        let mut catalog = Catalog::default();
        let table = LeaseTable::new(1);
        let mut revision = 0;
        let mut apply = |command: Command| {
            revision += 1;
            let at = At { revision: Revision(revision), term: 1, stamp: Stamp::default() };
            catalog.apply(at, command).0.result.expect("not rejected");
        };
        for _ in 0..20 {
            let open =
                OpenSession { ttl_ms: Some(15_000), name: "one".into(), ..OpenSession::default() };
            apply(Command::OpenSession(open));
        }
        let mut ttl_ms = 0;
        let sessions: Vec<_> =
            catalog.sessions().map(|(id, s)| (id, s.ttl_ms(), s.touched)).collect();
        for (session, ttl, touched) in sessions {
            table.touch(session, ttl, touched, 0);
            ttl_ms = ttl;
        }
        (table, catalog, ttl_ms)
    }

    #[test]
    fn sessions_of_a_node_that_is_back_get_their_whole_ttl() {
        const NODE: NodeId = 2;
        for is_inherited in [false, true] {
            let (table, catalog, ttl_ms) = twenty_sessions();
            let mut self_preservation = EvictionPolicy::new(SelfPreservationSettings::default(), 0);
            let down = [(NODE, 100)].into();
            for (session, _) in catalog.sessions() {
                table.renew(session, None, NODE, 0).expect("it lives");
            }
            let mut now = 2 * ttl_ms;
            self_preservation.set_unreachable(&down, now);
            if is_inherited {
                for (session, _) in catalog.sessions() {
                    self_preservation.add_inherited_suspect(
                        describe_suspect(&table, &catalog, session, now).expect("it is there"),
                        now,
                    );
                }
            } else {
                let tick = now;
                let describe = |overdue| describe_expired(&table, &catalog, overdue);
                ExpiryCollector::default().take_expired(
                    &table,
                    &mut self_preservation,
                    || tick,
                    describe,
                );
            }
            self_preservation.update_scopes(&catalog, now);
            let back = now + 1;
            while now < back + ttl_ms - SLOT_MS {
                now += SLOT_MS;
                self_preservation.set_unreachable(&BTreeMap::new(), now);
                self_preservation.update_scopes(&catalog, now);
                let is_its_fault =
                    self_preservation.scopes().any(|scope| scope.node() == Some(NODE));
                assert!(is_its_fault, "no longer blamed {} ms after its return", now - back);
            }
            self_preservation.set_unreachable(&BTreeMap::new(), back + ttl_ms + SLOT_MS);
            self_preservation.update_scopes(&catalog, back + ttl_ms + 1_000);
            assert!(
                self_preservation.scopes().all(|scope| scope.node().is_none()),
                "the node stays blamed"
            );
        }
    }

    #[test]
    fn suspects_are_listed_in_batches_without_duplicates() {
        let (_, mut catalog, _) = twenty_sessions();
        let suspicion = |(session, record): (SessionId, &roster_registry::catalog::Session)| {
            SuspectChange { session, touched: record.touched, suspect: true }
        };
        let sessions: Vec<_> = catalog.sessions().map(suspicion).collect();
        let all: Vec<_> = sessions.iter().map(|suspicion| suspicion.session).collect();
        let at = At { revision: Revision(100), term: 1, stamp: Stamp::default() };
        catalog.apply(at, Command::Suspect(Suspect { term: 1, sessions }));
        let mut walked = Vec::new();
        let mut after = None;
        loop {
            let batch: Vec<_> = catalog.suspects_after(after).take(7).collect();
            let Some(last) = batch.last() else { break };
            after = Some(*last);
            walked.extend(batch);
        }
        assert_eq!(walked, all);
    }

    #[derive(Clone, Copy, Debug)]
    enum Action {
        Touch(u64),
        Heartbeat(u64),
        Respond(bool),
        Pass(u64),
    }

    fn action() -> impl Strategy<Value = Action> {
        prop_oneof![
            2 => (0..4_u64).prop_map(Action::Touch),
            1 => (0..4_u64).prop_map(Action::Heartbeat),
            1 => prop::bool::weighted(0.8).prop_map(Action::Respond),
            2 => (1..3 * TTL).prop_map(Action::Pass),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

        #[test]
        fn silent_sessions_are_always_evicted(
            actions in prop::collection::vec(action(), 1..60),
        ) {
            let mut world = World::new();
            for action in actions {
                match action {
                    Action::Touch(session) => world.touch(SessionId(session)),
                    Action::Heartbeat(session) => world.heartbeat(SessionId(session)),
                    Action::Respond(appended) => world.respond(appended),
                    Action::Pass(ms) => world.pass(ms),
                }
            }
            for _ in 0..3 {
                world.pass(2 * TTL);
                while !world.proposed.is_empty() {
                    world.respond(true);
                }
            }
            assert!(world.live.is_empty(), "{:?} are never removed", world.live);
        }
    }
}
