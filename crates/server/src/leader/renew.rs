//! Processes heartbeats by renewing their sessions. The caller must have confirmed this node's
//! leadership after the heartbeats arrived.
//!
//! The catalogue (the replicated state) determines which session a heartbeat belongs to, or why it
//! is rejected. The lease table then renews that session's lease.

use std::sync::Arc;

use roster_api::registry::{Heartbeat, HeartbeatError, HeartbeatTarget, Renewed};
use roster_probes::sometimes;
use roster_registry::names::{Incarnation, InstanceKey, NodeId, SessionId};
use roster_registry::version::Version;
use roster_world::wall_ms;

use crate::leases::{LeaseTable, Leases, NotRenewed};

/// Processes a group of heartbeats by renewing their sessions. The leader creates a `Renewer` after
/// confirming its leadership. Use it only for heartbeats that arrived before that confirmation
/// (invariant S4).
pub struct Renewer<'a> {
    pub leases: &'a Leases,
    pub table: Arc<LeaseTable>,
    pub version: Arc<Version>,
    /// Node that received the heartbeats.
    pub via: NodeId,
    /// The current time in milliseconds, read from the clock that the leader uses to expire
    /// sessions.
    pub now: u64,
}

impl Renewer<'_> {
    /// Renews the session that a heartbeat is for. Does not update the heartbeat counter, so that
    /// the caller can count a whole batch at once.
    pub fn renew(&self, heartbeat: &Heartbeat) -> Result<Renewed, HeartbeatError> {
        let session = self.session_of(&heartbeat.target)?;
        let ttl_ms = self.renew_lease(session, heartbeat)?;
        Ok(Renewed { session, ttl_ms, is_shared: self.is_shared(heartbeat, ttl_ms) })
    }

    /// Looks up the session that a heartbeat is for. The lookup uses the catalogue rather than the
    /// lease table, because the table is updated slightly later and may not have a new session yet.
    fn session_of(&self, target: &HeartbeatTarget) -> Result<SessionId, HeartbeatError> {
        match target {
            HeartbeatTarget::Session(session) => match self.version.catalog.session(*session) {
                Some(_) => Ok(*session),
                None => Err(HeartbeatError::UnknownSession(*session)),
            },
            HeartbeatTarget::Instance { key, incarnation }
            | HeartbeatTarget::Observed { key, incarnation } => {
                self.session_of_instance(key, *incarnation)
            }
        }
    }

    /// Returns the session of a live instance. Fails if `incarnation` is given and does not match
    /// the instance's current registration.
    fn session_of_instance(
        &self,
        key: &InstanceKey,
        incarnation: Option<Incarnation>,
    ) -> Result<SessionId, HeartbeatError> {
        let app = self.version.catalog.app(&key.app);
        let app = app.ok_or_else(|| HeartbeatError::UnknownApp(key.app.to_string()))?;
        let live = app.instances.get(&key.id).ok_or(HeartbeatError::UnknownInstance)?;
        sometimes!(
            incarnation.is_some_and(|it| it != live.incarnation),
            "a heartbeat named an ended incarnation"
        );
        match incarnation {
            Some(wanted) if wanted == live.incarnation => Ok(live.session),
            // The record was restored from a backup, and the process may have a different address
            // by now. Only a sender that has read the restored record knows its new incarnation.
            // `UnknownInstance` makes all other senders register again; `StaleIncarnation` would
            // stop them permanently.
            _ if self.version.catalog.is_restored(live) => Err(HeartbeatError::UnknownInstance),
            None => Ok(live.session),
            Some(_) => Err(HeartbeatError::StaleIncarnation { current: live.incarnation }),
        }
    }

    /// Renews the lease of a session that is in the catalogue, and returns its registered TTL.
    fn renew_lease(
        &self,
        session: SessionId,
        heartbeat: &Heartbeat,
    ) -> Result<u64, HeartbeatError> {
        let Self { table, version, via, now, .. } = self;
        let renew = || match heartbeat.target {
            HeartbeatTarget::Observed { .. } => table.renew_observed(session, *now),
            HeartbeatTarget::Session(_) | HeartbeatTarget::Instance { .. } => {
                table.renew(session, heartbeat.heartbeat_version, *via, *now)
            }
        };
        let mut renewed = renew();
        // The session has no lease yet, so add one. This happens while a new leader fills its lease
        // table, or just after the session was opened.
        if renewed == Err(NotRenewed::Unknown)
            && let Some(record) = version.catalog.session(session)
        {
            if record.is_persistent() {
                return Ok(record.ttl_ms());
            }
            sometimes!("a heartbeat came before its session had a lease");
            if table.fill(session, record.ttl_ms(), record.touched) {
                renewed = renew();
            }
        }
        sometimes!(
            renewed == Err(NotRenewed::Ending),
            "a heartbeat came after its eviction was proposed"
        );
        renewed.map_err(|(NotRenewed::Ending | NotRenewed::Unknown)| HeartbeatError::Ending)
    }

    /// Records the process that sent a heartbeat. Returns whether other processes send heartbeats
    /// for the same instance.
    fn is_shared(&self, heartbeat: &Heartbeat, ttl_ms: u64) -> bool {
        let (HeartbeatTarget::Instance { key, .. }, Some(sender)) =
            (&heartbeat.target, &heartbeat.sender)
        else {
            return false;
        };
        self.leases.shared_ids.heard(key, sender, ttl_ms, self.now, wall_ms)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use roster_registry::catalog::{At, Catalog};
    use roster_registry::command::{
        CloseSession, Command, Condition, Deregister, OpenSession, Profile, Register, Rejection,
        Stamp,
    };
    use roster_registry::events::Change;
    use roster_registry::names::Revision;
    use roster_storage::version::{Observer, Published};

    use super::*;
    use crate::leases::fill;

    /// A time after all registrations, which take their times from the real clock.
    const LATER: u64 = 1_000_000;

    #[test]
    fn a_published_session_without_a_lease_is_not_reported_as_unknown() {
        let mut catalog = Catalog::default();
        let at = At { revision: Revision(1), term: 1, stamp: Stamp { cluster_ms: 0, wall_ms: 0 } };
        catalog.apply(at, open_named());
        let table = Arc::new(LeaseTable::new(1));
        let heartbeat = |session| Heartbeat::of(HeartbeatTarget::Session(session));
        let published = SessionId(1);
        let none = SessionId(2);
        let version = Arc::new(Version::new(catalog, Revision(0)));
        let leases = Leases::new();
        let renewer = Renewer { leases: &leases, table: table.clone(), version, via: 1, now: 0 };
        let renewed = |session| renewer.renew(&heartbeat(session));
        assert_eq!(renewed(published), Err(HeartbeatError::Ending));
        assert_eq!(renewed(none), Err(HeartbeatError::UnknownSession(none)));
        table.touch(published, 1_000, Revision(1), 0);
        assert_eq!(
            renewed(published),
            Ok(Renewed { session: published, ttl_ms: 1_000, is_shared: false })
        );
    }

    /// Catalogue and leases of a leader, which the tests update in the same order as apply does.
    struct Leader {
        catalog: Catalog,
        revision: u64,
        leases: Leases,
        table: Arc<LeaseTable>,
    }

    impl Leader {
        fn new() -> Self {
            let leases = Leases::new();
            let (table, _) = leases.begin_table(1, &Published::default(), 0);
            table.finish_filling();
            Self { catalog: Catalog::default(), revision: 0, leases, table }
        }

        fn apply(&mut self, command: &Command) {
            let change = self.publish(command).expect("not rejected");
            self.notify_leases(change);
        }

        /// Runs the first step of apply, which changes the catalogue. The second step,
        /// [`Self::notify_leases`], reports the change to the leases.
        fn publish(&mut self, command: &Command) -> Result<Change, Rejection> {
            self.revision += 1;
            let stamp = Stamp { cluster_ms: 0, wall_ms: 0 };
            let at = At { revision: Revision(self.revision), term: 1, stamp };
            let (outcome, events) = self.catalog.apply(at, command.clone());
            outcome.result.map(|_| Change::new(at, events))
        }

        fn notify_leases(&self, change: Change) {
            Observer::applied(&self.leases, &self.version(), &[Arc::new(change)]);
        }

        fn renewer(&self, now: u64) -> Renewer<'_> {
            let table = self.table.clone();
            let version = self.version();
            Renewer { leases: &self.leases, table, version, via: 1, now }
        }

        fn version(&self) -> Arc<Version> {
            Arc::new(Version::new(self.catalog.clone(), Revision(self.revision)))
        }

        fn register(&mut self, id: &str, session: Option<SessionId>) {
            self.apply(&register(id, session, false));
        }

        fn deregister(&mut self, id: &str) {
            self.apply(&deregister(id));
        }

        /// Sends a heartbeat for an instance, and returns the session that it renewed.
        fn heartbeat(&self, id: &str, now: u64) -> Result<SessionId, HeartbeatError> {
            let target = HeartbeatTarget::Instance { key: key(id), incarnation: None };
            self.renewer(now).renew(&Heartbeat::of(target)).map(|renewed| renewed.session)
        }

        fn heard(&self, id: &str) -> u64 {
            let session = self.catalog.instance(&key(id)).expect("it lives").session;
            LATER - self.table.last_heard(session, LATER).expect("it has a lease").ago_ms
        }
    }

    fn register(id: &str, session: Option<SessionId>, takeover: bool) -> Command {
        Command::Register(Register {
            key: key(id),
            profile: Profile::default().into(),
            session,
            ttl_ms: None,
            takeover,
            create_app: Some(0),
            condition: Condition::Any,
        })
    }

    fn open_named() -> Command {
        Command::OpenSession(OpenSession { name: "s".into(), ..OpenSession::default() })
    }

    fn deregister(id: &str) -> Command {
        Command::Deregister(Deregister {
            key: key(id),
            incarnation: None,
            by_operator: false,
            condition: Condition::Any,
            reason: Default::default(),
        })
    }

    fn key(id: &str) -> InstanceKey {
        InstanceKey::new("pay".parse().expect("a name"), id.parse().expect("an id"))
    }

    #[test]
    fn heartbeats_follow_an_instance_to_another_session() {
        let mut leader = Leader::new();
        leader.register("a", None);
        assert_eq!(leader.heartbeat("a", 100), Ok(SessionId(1)));
        leader.apply(&open_named());
        leader.register("a", Some(SessionId(2)));
        assert_eq!(leader.heartbeat("a", LATER), Ok(SessionId(2)));
        assert_eq!(leader.heard("a"), LATER);
        // The lease of a shared session does not change when an instance leaves it.
        leader.deregister("a");
        assert_eq!(leader.heartbeat("a", LATER), Err(HeartbeatError::UnknownInstance));
    }

    #[test]
    fn ended_sessions_are_not_renewed_before_the_leases_know_of_their_end() {
        let mut leader = Leader::new();
        leader.register("a", None);
        assert!(leader.heartbeat("a", 200).is_ok());
        let gone = leader.publish(&deregister("a")).expect("it lives");
        assert_eq!(leader.heartbeat("a", 300), Err(HeartbeatError::UnknownInstance));
        leader.notify_leases(gone);

        leader.apply(&open_named());
        let session = SessionId(2);
        let heartbeat = Heartbeat::of(HeartbeatTarget::Session(session));
        assert!(leader.renewer(400).renew(&heartbeat).is_ok());
        let gone = leader.publish(&Command::CloseSession(CloseSession { session }));
        let renewed = leader.renewer(500).renew(&heartbeat);
        assert_eq!(renewed, Err(HeartbeatError::UnknownSession(session)));
        leader.notify_leases(gone.expect("it is there"));
        assert_eq!(leader.renewer(600).renew(&heartbeat), renewed);
    }

    const NAMES: [&str; 3] = ["a", "b", "c"];

    /// The value that a heartbeat sends as its incarnation.
    #[derive(Clone, Copy, Debug)]
    enum SentIncarnation {
        Any,
        Live,
        /// The revision of the instance's last update, which clients may mistake for the
        /// incarnation.
        LastUpdate,
        At(u64),
    }

    #[derive(Clone, Debug)]
    enum Action {
        /// Registers an instance on a session of its own or, with `on_named`, on the shared session
        /// that `OpenNamed` opened last.
        Register {
            name: usize,
            on_named: bool,
            takeover: bool,
        },
        Deregister(usize),
        OpenNamed,
        CloseNamed,
        Heartbeat {
            name: usize,
            sent: SentIncarnation,
        },
        /// Simulates a new leader, which starts with an empty lease table.
        Lead,
        /// Adds this many of the existing sessions to the new lease table, and marks the table as
        /// complete once it has all of them.
        Fill(usize),
    }

    fn action() -> impl Strategy<Value = Action> {
        let name = || 0..NAMES.len();
        let write = (name(), any::<bool>(), any::<bool>());
        let sent = prop_oneof![
            Just(SentIncarnation::Any),
            Just(SentIncarnation::Live),
            Just(SentIncarnation::LastUpdate),
            (0..40_u64).prop_map(SentIncarnation::At),
        ];
        prop_oneof![
            4 => write.prop_map(|(name, on_named, takeover)| Action::Register { name, on_named, takeover }),
            2 => name().prop_map(Action::Deregister),
            1 => Just(Action::OpenNamed),
            1 => Just(Action::CloseNamed),
            8 => (name(), sent).prop_map(|(name, sent)| Action::Heartbeat { name, sent }),
            1 => Just(Action::Lead),
            1 => (1..4_usize).prop_map(Action::Fill),
        ]
    }

    impl Leader {
        /// Returns the session that a heartbeat should renew, or its error, according to the
        /// catalogue.
        fn expected(
            &self,
            name: usize,
            sent: Option<Incarnation>,
        ) -> Result<SessionId, HeartbeatError> {
            let app = self.catalog.app(&key(NAMES[name]).app);
            let app = app.ok_or_else(|| HeartbeatError::UnknownApp("pay".into()))?;
            let live = app.instances.get(NAMES[name]).ok_or(HeartbeatError::UnknownInstance)?;
            match sent {
                Some(sent) if sent != live.incarnation => {
                    Err(HeartbeatError::StaleIncarnation { current: live.incarnation })
                }
                Some(_) | None => Ok(live.session),
            }
        }

        /// Returns the time of each session's last heartbeat; `None` if the session has no lease.
        fn heard_all(&self, now: u64) -> Vec<(SessionId, Option<u64>)> {
            let heard = |id| Some(now - self.table.last_heard(id, now)?.ago_ms);
            self.catalog.sessions().map(|(id, _)| (id, heard(id))).collect()
        }

        /// Sends a heartbeat, and checks which session it renewed.
        /// `table_is_current` is false if the last change is in the catalogue but not yet in the
        /// lease table. A new session may then have no lease yet.
        fn heartbeats_as_expected(
            &self,
            name: usize,
            sent: SentIncarnation,
            table_is_current: bool,
            now: u64,
        ) -> Result<(), TestCaseError> {
            let live = self.catalog.instance(&key(NAMES[name]));
            let sent = match sent {
                SentIncarnation::Any => None,
                SentIncarnation::Live => live.map(|live| live.incarnation),
                SentIncarnation::LastUpdate => live.map(|live| Incarnation::from(live.revision)),
                SentIncarnation::At(revision) => Some(Incarnation(revision)),
            };
            let mut expected = self.expected(name, sent);
            let mut heard = self.heard_all(now);
            let target = HeartbeatTarget::Instance { key: key(NAMES[name]), incarnation: sent };
            let renewer = self.renewer(now);
            let renewed = renewer.renew(&Heartbeat::of(target)).map(|renewed| renewed.session);
            if !table_is_current && expected.is_ok() && renewed == Err(HeartbeatError::Ending) {
                expected = Err(HeartbeatError::Ending);
            }
            prop_assert_eq!(&renewed, &expected);
            let renewed = heard.iter_mut().filter(|(id, _)| Ok(*id) == expected);
            renewed.for_each(|(_, heard)| *heard = Some(now));
            prop_assert_eq!(self.heard_all(now), heard);
            Ok(())
        }
    }

    proptest! {
        /// Checks that a heartbeat renews the session that the named instance has in the replicated
        /// state. This must hold even while the lease table lags behind that state, or while a new
        /// leader is still filling the table.
        #[test]
        fn a_heartbeat_renews_only_the_session_of_the_live_instance(
            actions in prop::collection::vec(action(), 1..60),
        ) {
            let mut leader = Leader::new();
            let mut named = None;
            let mut to_fill = Vec::new();
            // The heartbeat times are this large so that they are later than all registrations,
            // which take their times from the real clock.
            for (now, action) in (1..).map(|step| step * 1_000_000).zip(actions) {
                let command = match action {
                    Action::Register { name, on_named, takeover } => {
                        register(NAMES[name], named.filter(|_| on_named), takeover)
                    }
                    Action::Deregister(name) => deregister(NAMES[name]),
                    Action::OpenNamed => open_named(),
                    Action::CloseNamed => match named.take() {
                        Some(session) => Command::CloseSession(CloseSession { session }),
                        None => continue,
                    },
                    Action::Heartbeat { name, sent } => {
                        leader.heartbeats_as_expected(name, sent, true, now)?;
                        continue;
                    }
                    Action::Lead => {
                        leader.leases = Leases::new();
                        leader.table = leader.leases.begin_table(1, &Published::default(), 0).0;
                        let sessions = leader.catalog.sessions();
                        to_fill = sessions.map(|(id, record)| (id, record.clone())).collect();
                        continue;
                    }
                    Action::Fill(count) => {
                        let batch = to_fill.drain(..count.min(to_fill.len()));
                        let batch: Vec<_> = batch.collect();
                        let batch = batch.iter().map(|(id, record)| (*id, record));
                        fill(&leader.table, batch);
                        if to_fill.is_empty() {
                            leader.table.finish_filling();
                        }
                        continue;
                    }
                };
                let Ok(change) = leader.publish(&command) else { continue };
                if let Command::OpenSession(_) = command {
                    named = leader.catalog.sessions().map(|(id, _)| id).last();
                }
                for name in 0..NAMES.len() {
                    leader.heartbeats_as_expected(name, SentIncarnation::Any, false, now + name as u64)?;
                }
                leader.notify_leases(change);
            }
        }
    }
}
