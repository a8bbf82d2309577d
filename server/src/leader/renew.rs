//! Renews the sessions of heartbeats. The caller must have confirmed this node's leadership after
//! the heartbeats arrived.
//!
//! Sessions are looked up in the fastest place that is reliable: first in the cache of heartbeat
//! batches ([`crate::leases::batch_cache`]), then in the index of instance names
//! (`crate::leases::name_index`), then in the catalogue, which is the replicated state. Only the
//! catalogue decides which heartbeats are refused.

use std::sync::Arc;

use roster_api::heartbeat_batch::{
    Batch, BodyAnswer, HeartbeatBatchBody, InstanceHeartbeat, SessionIds, Summary,
};
use roster_api::machine_process;
use roster_api::registry::{Heartbeat, HeartbeatError, HeartbeatTarget, Renewed};
use roster_registry::access::{Grants, Level};
use roster_registry::names::{AppName, Incarnation, NodeId, Revision, SessionId};
use roster_storage::version::Version;

use crate::leases::batch_cache::{CachedBatch, Digest};
use crate::leases::{LeasePosition, LeaseTable, Leases, NotRenewed, RenewedByName};
use crate::wall_ms;

/// Renews the sessions of a group of heartbeats. The leader creates a `Renewer` after it has
/// confirmed that it still leads. Use it only for heartbeats that arrived before that confirmation
/// (invariant S4).
pub struct Renewer<'a> {
    pub leases: &'a Leases,
    pub table: Arc<LeaseTable>,
    pub version: Arc<Version>,
    /// Node that received the heartbeats.
    pub via: NodeId,
    /// Current time in milliseconds on the lease clock, the monotonic clock by which sessions
    /// expire.
    pub now: u64,
}

impl Renewer<'_> {
    /// Renews the session of one heartbeat. Does not update the heartbeat counter, so that callers
    /// can add many heartbeats in one step.
    pub fn renew(&self, heartbeat: &Heartbeat) -> Result<Renewed, HeartbeatError> {
        let (session, ttl_ms) = match &heartbeat.target {
            HeartbeatTarget::Session(session) => {
                (*session, self.renew_session(*session, heartbeat.heartbeat_version)?)
            }
            HeartbeatTarget::Observed { key, incarnation } => {
                let session = self.session_of(key.app.as_str(), key.id.as_str(), *incarnation)?;
                let renew = || self.table.renew_observed(session, self.now);
                (session, self.renew_by(session, renew)?)
            }
            HeartbeatTarget::Instance { key, incarnation } => {
                let name = (key.app.as_str(), key.id.as_str());
                let renewed = self.renew_named(name, *incarnation, heartbeat.heartbeat_version)?;
                (renewed.session, renewed.ttl_ms)
            }
        };
        Ok(Renewed {
            session,
            ttl_ms,
            stable_epochs: self.ack_epoch(heartbeat, session),
            is_shared: self.is_shared(heartbeat, ttl_ms),
        })
    }

    /// Records the process that sent a heartbeat. Returns whether other processes send heartbeats
    /// for the same instance.
    fn is_shared(&self, heartbeat: &Heartbeat, ttl_ms: u64) -> bool {
        let (HeartbeatTarget::Instance { key, .. }, Some(sender)) =
            (&heartbeat.target, &heartbeat.sender)
        else {
            return false;
        };
        self.version.catalog.instance(key).is_some_and(|live| {
            let recorded = machine_process(&live.profile);
            self.leases.shared_ids.heard(key, sender, &recorded, ttl_ms, self.now, wall_ms)
        })
    }

    /// Renews the session of a live instance. Fails if `incarnation` is given and is not that of
    /// the instance's current registration. Returns the TTL for the response, and the lease's
    /// position in the lease table if the lookup found that too.
    fn renew_named(
        &self,
        (app, id): (&str, &str),
        incarnation: Option<Incarnation>,
        heartbeat_version: Option<i64>,
    ) -> Result<RenewedByName, HeartbeatError> {
        let Self { table, version, via, now, .. } = self;
        // The lease table may already have sessions that were opened after `version`, the state
        // from which this heartbeat is answered. The answer must not name such a session, so in
        // that case fall back to the catalogue lookup below.
        let is_there =
            |found: &RenewedByName| found.session.0 <= version.catalog.clock().last_session;
        if self.is_table_current()
            && let Some(found) =
                table.renew_named((app, id), incarnation, heartbeat_version, *via, *now)
            && is_there(&found)
        {
            return Ok(RenewedByName { ttl_ms: self.leases.advertised_ttl(found.ttl_ms), ..found });
        }
        let session = self.session_of(app, id, incarnation)?;
        let ttl_ms = self.renew_session(session, heartbeat_version)?;
        incarnation.inspect(|sent| table.record_incarnation((app, id), session, *sent));
        Ok(RenewedByName { session, ttl_ms, position: None })
    }

    fn ack_epoch(&self, heartbeat: &Heartbeat, session: SessionId) -> Vec<(AppName, Revision)> {
        if heartbeat.acked_epochs.is_empty() {
            return Vec::new();
        }
        self.leases.ack_epoch(&self.version.catalog, heartbeat, session)
    }

    /// Renews all sessions that a batch names, and encodes the answer.
    pub fn renew_body(&self, body: &HeartbeatBatchBody) -> BodyAnswer {
        let caller = self.caller(body);
        let digest = self.table.batch_cache.digest(body, caller.granted_at);
        let as_before = digest.filter(|_| self.is_table_current());
        if let Some(summary) = as_before.and_then(|digest| self.renew_cached(digest)) {
            return summary.write(body.encoding);
        }
        let Some(batch) = Batch::read(body) else { return BodyAnswer::NotRead };
        self.leases.count_heartbeats(batch.len() as u64);
        let mut renewal = BatchRenewal::new(digest.map(|_| batch.len()));
        for given in batch.sessions() {
            let session = caller.session_ids.check(given);
            let session = session.ok_or(HeartbeatError::UnknownSession(given.id));
            match session.and_then(|session| Ok((session, self.renew_session(session, None)?))) {
                Ok((session, ttl_ms)) => {
                    renewal.summary.renewed(ttl_ms);
                    renewal.found(self.table.position(session));
                }
                Err(why) => {
                    renewal.summary.session_failed(given, why);
                    renewal.found(None);
                }
            }
        }
        for heartbeat in batch.instances() {
            self.renew_instance(heartbeat, &caller, &mut renewal);
        }
        if let (Some(digest), Some(positions)) = (digest, renewal.positions) {
            let found =
                CachedBatch { revision: self.version.revision(), positions: positions.into() };
            self.table.batch_cache.remember(digest, found);
        }
        renewal.summary.write(body.encoding)
    }

    /// Returns the client that sent a batch, with the current grants of its token. The client has
    /// no grants if its token was revoked after the receiving node checked it.
    fn caller(&self, body: &HeartbeatBatchBody) -> BatchCaller {
        let access = self.version.catalog.access();
        let token = body.caller.as_ref().map(|name| access.tokens.get(name).cloned());
        let granted_at = token.iter().flatten().map(|token| token.revision).next();
        let grants = token.map(|token| token.map(|it| it.grants.clone()).unwrap_or_default());
        BatchCaller {
            granted_at: granted_at.unwrap_or_default(),
            session_ids: SessionIds::of(access, grants.as_ref()),
            grants,
        }
    }

    /// Renews the sessions of a cached batch. Returns `None` if the batch is not cached, or if any
    /// of its sessions must be looked up again. The caller then renews all sessions, some for a
    /// second time, which is harmless.
    fn renew_cached(&self, digest: Digest) -> Option<Summary> {
        let batch_cache = &self.table.batch_cache;
        let found = batch_cache.find(digest)?;
        let renewed = self.renew_cached_positions(&found);
        if renewed.is_none() {
            batch_cache.forget(digest);
        }
        renewed
    }

    fn renew_cached_positions(&self, found: &CachedBatch) -> Option<Summary> {
        let mut summary = Summary::default();
        for position in &found.positions {
            let ttl_ms = self.table.renew_at(*position, found.revision, self.via, self.now)?;
            summary.renewed(self.leases.advertised_ttl(ttl_ms));
        }
        self.leases.count_heartbeats(found.positions.len() as u64);
        Some(summary)
    }

    fn renew_instance(
        &self,
        heartbeat: &InstanceHeartbeat<'_>,
        caller: &BatchCaller,
        renewal: &mut BatchRenewal,
    ) {
        let renewed = caller.may_join(&heartbeat.app).and_then(|()| {
            self.renew_named((&heartbeat.app, &heartbeat.id), heartbeat.incarnation, None)
        });
        match renewed {
            Ok(RenewedByName { session, ttl_ms, position }) => {
                renewal.summary.renewed(ttl_ms);
                renewal.summary.add_stable_epochs(self.ack_own_epoch(heartbeat, session));
                if renewal.positions.is_some() {
                    let position = position.or_else(|| self.private_position(session));
                    renewal.found(position.filter(|_| heartbeat.acked_epoch.is_none()));
                }
            }
            Err(why) => {
                renewal.summary.instance_failed(&heartbeat.app, &heartbeat.id, why);
                renewal.found(None);
            }
        }
    }

    /// Returns the position of a session's lease in the lease table, for the batch cache. Returns
    /// `None` unless the session is private, which means that it belongs to a single instance. An
    /// instance can leave a shared session without any change to the lease, so a cached batch would
    /// keep reporting that instance as renewed.
    fn private_position(&self, session: SessionId) -> Option<LeasePosition> {
        let known = self.version.catalog.session(session)?;
        known.is_private().then(|| self.table.position(session)).flatten()
    }

    /// Records the ring version (epoch) that an instance acknowledges with its heartbeat in a
    /// batch. Returns the newest epoch that all workers of that ring have acknowledged.
    fn ack_own_epoch(
        &self,
        heartbeat: &InstanceHeartbeat<'_>,
        session: SessionId,
    ) -> Vec<(AppName, Revision)> {
        let (Some(epoch), Some(key)) = (heartbeat.acked_epoch, heartbeat.key()) else {
            return Vec::new();
        };
        let acked_epochs = vec![(key.app.clone(), epoch)];
        let target = HeartbeatTarget::Instance { key, incarnation: heartbeat.incarnation };
        self.ack_epoch(&Heartbeat { acked_epochs, ..Heartbeat::of(target) }, session)
    }

    /// Returns the session of a live instance. Fails if `incarnation` is given and is not that of
    /// the instance's current registration.
    fn session_of(
        &self,
        app: &str,
        id: &str,
        incarnation: Option<Incarnation>,
    ) -> Result<SessionId, HeartbeatError> {
        let known = self.version.catalog.app_named(app);
        let known = known.ok_or_else(|| HeartbeatError::UnknownApp(app.to_owned()))?;
        let live = known.instances.get(id).ok_or(HeartbeatError::UnknownInstance)?;
        match incarnation {
            Some(wanted) if wanted == live.incarnation => Ok(live.session),
            // The record comes from a backup, and the process may have another address by now. Only
            // a sender that has read the restored record knows its new incarnation (registration
            // number). `UnknownInstance` makes all others register again; `StaleIncarnation` would
            // stop them for good.
            _ if self.version.catalog.is_restored(live) => Err(HeartbeatError::UnknownInstance),
            None => Ok(live.session),
            Some(_) => Err(HeartbeatError::StaleIncarnation { current: live.incarnation }),
        }
    }

    /// Returns whether the lease table has caught up with `self.version`. The state machine
    /// publishes a version before it updates the table, so the table may briefly keep leases of
    /// ended sessions.
    fn is_table_current(&self) -> bool {
        self.table.has_applied(self.version.revision())
    }

    /// Renews a session. Returns the TTL to tell the client, which is lengthened under heavy load.
    fn renew_session(
        &self,
        session: SessionId,
        heartbeat_version: Option<i64>,
    ) -> Result<u64, HeartbeatError> {
        self.renew_by(session, || self.table.renew(session, heartbeat_version, self.via, self.now))
    }

    /// Renews a session by calling `renew`, and creates its lease if that is missing. Returns the
    /// TTL to tell the client, which is lengthened under heavy load.
    fn renew_by(
        &self,
        session: SessionId,
        renew: impl Fn() -> Result<u64, NotRenewed>,
    ) -> Result<u64, HeartbeatError> {
        let Self { table, version, .. } = self;
        if !self.is_table_current() && version.catalog.session(session).is_none() {
            return Err(HeartbeatError::UnknownSession(session));
        }
        let mut renewed = renew();
        if renewed == Err(NotRenewed::Unknown) {
            let Some(known) = version.catalog.session(session) else {
                return Err(HeartbeatError::UnknownSession(session));
            };
            // The session exists but has no lease yet, so add one. This happens while a new leader
            // fills its lease table, or just after the session was opened.
            if table.fill(session, known.ttl_ms(), known.touched) {
                renewed = renew();
            }
        }
        match renewed {
            Ok(ttl_ms) => Ok(self.leases.advertised_ttl(ttl_ms)),
            Err(NotRenewed::Ending | NotRenewed::Unknown) => Err(HeartbeatError::Ending),
        }
    }
}

/// The sender of a batch.
struct BatchCaller {
    /// Grants of the sender's token; `None` if the sender may do everything.
    grants: Option<Grants>,
    /// Revision at which the sender's token last changed.
    granted_at: Revision,
    session_ids: SessionIds,
}

impl BatchCaller {
    fn may_join(&self, app: &str) -> Result<(), HeartbeatError> {
        let allowed = self.grants.as_ref().map_or(Ok(()), |it| it.require(Level::Join, app));
        allowed.map_err(|missing| HeartbeatError::Forbidden(missing.to_string()))
    }
}

/// Results collected while the heartbeats of a batch are renewed one by one.
struct BatchRenewal {
    summary: Summary,
    /// Positions of the leases renewed so far; `None` if the batch is not worth caching or cannot
    /// be cached.
    positions: Option<Vec<LeasePosition>>,
}

impl BatchRenewal {
    /// Creates empty results. To collect lease positions for the batch cache, pass the number of
    /// heartbeats as `remember`.
    fn new(remember: Option<usize>) -> Self {
        Self { summary: Summary::default(), positions: remember.map(Vec::with_capacity) }
    }

    fn found(&mut self, position: Option<LeasePosition>) {
        match (&mut self.positions, position) {
            (Some(positions), Some(position)) => positions.push(position),
            (positions, _) => *positions = None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use roster_api::heartbeat_batch::Encoding;
    use roster_registry::catalog::{At, Catalog};
    use roster_registry::command::{
        CloseSession, Command, Condition, Deregister, OpenSession, Profile, Refusal, Register,
        Stamp,
    };
    use roster_registry::events::Change;
    use roster_registry::names::InstanceKey;
    use roster_storage::raft_types::LogId;
    use roster_storage::version::{Observer, Published};
    use serde_json::{Value, json};

    use super::*;
    use crate::leases::{PARTS, fill};

    /// Number of heartbeats that makes a batch worth caching.
    const HEARTBEATS: usize = 32;

    #[test]
    fn a_published_session_without_a_lease_is_not_reported_as_unknown() {
        let mut catalog = Catalog::default();
        let at = At { revision: Revision(1), term: 1, stamp: Stamp { cluster_ms: 0, wall_ms: 0 } };
        catalog.apply(at, open_named());
        let table = Arc::new(LeaseTable::new(1));
        let heartbeat = |session| Heartbeat::of(HeartbeatTarget::Session(session));
        let (published, none) = (SessionId(1), SessionId(2));
        let version = Arc::new(Version { catalog, ..Version::default() });
        let leases = Leases::new();
        let renewer = Renewer { leases: &leases, table: table.clone(), version, via: 1, now: 0 };
        let renewed = |session| renewer.renew(&heartbeat(session));
        assert_eq!(renewed(published), Err(HeartbeatError::Ending));
        assert_eq!(renewed(none), Err(HeartbeatError::UnknownSession(none)));
        table.touch(published, 1_000, Revision(1), 0);
        assert_eq!(
            renewed(published),
            Ok(Renewed {
                session: published,
                ttl_ms: 1_000,
                stable_epochs: Vec::new(),
                is_shared: false
            })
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
            let change = self.publish(command).expect("not refused");
            self.notify_leases(change);
        }

        /// Runs the first step of apply, which changes the catalogue. The second step,
        /// [`Self::notify_leases`], reports the change to the leases.
        fn publish(&mut self, command: &Command) -> Result<Change, Refusal> {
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
            let (table, version) = (self.table.clone(), self.version());
            Renewer { leases: &self.leases, table, version, via: 1, now }
        }

        fn version(&self) -> Arc<Version> {
            let applied = Some(LogId::new_term_index(1, self.revision));
            Arc::new(Version { catalog: self.catalog.clone(), applied, ..Version::default() })
        }

        fn register(&mut self, id: &str, session: Option<SessionId>) {
            self.apply(&register(id, session, false));
        }

        fn deregister(&mut self, id: &str) {
            self.apply(&deregister(id));
        }

        /// Sends a batch of heartbeats. Returns the answer, and true if the leader parsed the batch
        /// instead of renewing it from the batch cache.
        fn heartbeat(&self, body: &HeartbeatBatchBody, now: u64) -> (Value, bool) {
            let batch_cache = &self.table.batch_cache;
            let digest = batch_cache.digest(body, Revision(0)).expect("it is long enough");
            let before = batch_cache.find(digest);
            let answer = self.renewer(now).renew_body(body);
            let BodyAnswer::Renewed { answer, .. } = answer else { panic!("not read") };
            let after = batch_cache.find(digest);
            let same =
                before.zip(after).is_some_and(|(before, after)| Arc::ptr_eq(&before, &after));
            (serde_json::from_slice(&answer).expect("JSON"), !same)
        }

        fn heard(&self, id: &str) -> u64 {
            let session = self.catalog.instance(&key(id)).expect("it lives").session;
            1_000 - self.table.last_heard(session, 1_000).expect("it has a lease").ago_ms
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
        Command::OpenSession(OpenSession { ttl_ms: None, name: "s".into(), request: None })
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

    fn body_of(ids: impl Iterator<Item = String>) -> HeartbeatBatchBody {
        let instances: Vec<_> = ids.map(|id| json!({"app": "pay", "id": id})).collect();
        let bytes = json!({ "instances": instances }).to_string().into();
        HeartbeatBatchBody { encoding: Encoding::Json, bytes, caller: None }
    }

    fn ids() -> impl Iterator<Item = String> {
        (0..HEARTBEATS).map(|number| format!("i{number}"))
    }

    /// Registers all instances, each on a session of its own. Returns a batch that names them.
    fn with_all() -> (Leader, HeartbeatBatchBody) {
        let mut leader = Leader::new();
        ids().for_each(|id| leader.register(&id, None));
        (leader, body_of(ids()))
    }

    #[test]
    fn a_repeated_batch_is_renewed_without_parsing() {
        let (leader, body) = with_all();
        let (first, read) = leader.heartbeat(&body, 100);
        assert!(read);
        assert_eq!(first["renewed"], HEARTBEATS);
        let (again, read) = leader.heartbeat(&body, 200);
        assert_eq!((again, read), (first, false));
        ids().for_each(|id| assert_eq!(leader.heard(&id), 200, "{id}"));
    }

    #[test]
    fn a_cached_batch_renews_neither_ended_sessions_nor_others_at_their_position() {
        let (mut leader, body) = with_all();
        leader.heartbeat(&body, 100);
        leader.deregister("i3");
        let (answer, _) = leader.heartbeat(&body, 200);
        assert_eq!(answer["failed"][0]["id"], "i3", "{answer}");
        assert_eq!(answer["renewed"], HEARTBEATS - 1);

        leader.register("i3", None);
        leader.heartbeat(&body, 300);
        leader.deregister("i3");
        // The lease table is partitioned by session id. Register one instance per partition, so
        // that one of the new leases reuses the table position of the ended session.
        let others = PARTS as usize;
        (0..others).for_each(|number| leader.register(&format!("other{number}"), None));
        let (answer, _) = leader.heartbeat(&body, 400);
        assert_eq!(answer["renewed"], HEARTBEATS - 1, "{answer}");
        (0..others).for_each(|number| assert!(leader.heard(&format!("other{number}")) < 400));
    }

    /// While a new leader fills its lease table, an added session may take the table position of
    /// one that ended. A cached batch would then renew the wrong session.
    #[test]
    fn no_batch_is_cached_while_the_table_is_being_filled() {
        let mut leader = Leader::new();
        leader.leases = Leases::new();
        leader.table = leader.leases.begin_table(1, &Published::default(), 0).0;
        ids().for_each(|id| leader.register(&id, None));
        let body = body_of(ids());
        assert_eq!((leader.heartbeat(&body, 100).1, leader.heartbeat(&body, 200).1), (true, true));
        leader.table.finish_filling();
        assert_eq!((leader.heartbeat(&body, 300).1, leader.heartbeat(&body, 400).1), (true, false));
    }

    #[test]
    fn heartbeats_follow_an_instance_to_another_session() {
        let (mut leader, body) = with_all();
        leader.heartbeat(&body, 100);
        leader.apply(&open_named());
        let session = SessionId(HEARTBEATS as u64 + 1);
        leader.register("i3", Some(session));
        let (answer, read) = leader.heartbeat(&body, 200);
        assert_eq!((answer["renewed"].as_u64(), read), (Some(HEARTBEATS as u64), true));
        assert_eq!(leader.heard("i3"), 200);
        // "i3" is on a shared session, whose lease does not change when "i3" leaves. So the batch
        // must not have been cached: the cache would still report "i3" as renewed.
        leader.deregister("i3");
        let (answer, _) = leader.heartbeat(&body, 300);
        assert_eq!(answer["failed"][0]["id"], "i3", "{answer}");
        assert_eq!(answer["renewed"], HEARTBEATS - 1);
    }

    #[test]
    fn ended_sessions_are_not_renewed_before_the_leases_know_of_their_end() {
        let (mut leader, body) = with_all();
        leader.heartbeat(&body, 100);
        assert!(!leader.heartbeat(&body, 200).1, "it is remembered");
        let gone = leader.publish(&deregister("i3")).expect("it lives");
        let (answer, _) = leader.heartbeat(&body, 300);
        assert_eq!(answer["failed"][0]["id"], "i3", "{answer}");
        leader.notify_leases(gone);

        leader.apply(&open_named());
        let session = SessionId(HEARTBEATS as u64 + 1);
        let heartbeat = Heartbeat::of(HeartbeatTarget::Session(session));
        assert!(leader.renewer(400).renew(&heartbeat).is_ok());
        let gone = leader.publish(&Command::CloseSession(CloseSession { session }));
        let renewed = leader.renewer(500).renew(&heartbeat);
        assert_eq!(renewed, Err(HeartbeatError::UnknownSession(session)));
        leader.notify_leases(gone.expect("it is there"));
        assert_eq!(leader.renewer(600).renew(&heartbeat), renewed);
    }

    /// The test asks the lease table's index of instance names directly. A heartbeat would not
    /// reveal a missing index entry, because it falls back to the replicated state.
    #[test]
    fn an_instance_on_a_private_session_is_found_by_its_name() {
        let mut leader = Leader::new();
        leader.register("a", None);
        leader.apply(&open_named());
        leader.register("b", Some(SessionId(2)));
        let live = leader.catalog.instance(&key("a")).expect("it lives").clone();
        let found = |leader: &Leader, id, sent| {
            let found = leader.table.renew_named(("pay", id), sent, None, 1, 0);
            found.map(|found| found.session)
        };
        assert_eq!(found(&leader, "a", None), Some(live.session));
        assert_eq!(found(&leader, "a", Some(live.incarnation)), Some(live.session));
        assert_eq!(found(&leader, "b", None), None, "its session may outlive it");
        // A new leader's lease table learns the instance's incarnation (registration number) only
        // from the first heartbeat that carries it.
        leader.leases = Leases::new();
        leader.table = leader.leases.begin_table(1, &Published::default(), 0).0;
        fill(&leader.table, &leader.catalog, leader.catalog.sessions());
        leader.table.finish_filling();
        leader.table.set_revision(leader.version().revision());
        assert_eq!(found(&leader, "a", None), Some(live.session));
        assert_eq!(found(&leader, "a", Some(live.incarnation)), None);
        let (key, incarnation) = (key("a"), Some(live.incarnation));
        let heartbeat = Heartbeat::of(HeartbeatTarget::Instance { key, incarnation });
        assert!(leader.renewer(10).renew(&heartbeat).is_ok());
        assert_eq!(found(&leader, "a", incarnation), Some(live.session));
        // A lease stores the incarnation only until the instance is updated. After that, only a
        // lookup without the incarnation finds the lease.
        leader.register("a", None);
        assert!(leader.renewer(20).renew(&heartbeat).is_ok());
        assert_eq!(found(&leader, "a", None), Some(live.session));
        assert_eq!(found(&leader, "a", incarnation), None);
    }

    const NAMES: [&str; 3] = ["a", "b", "c"];

    /// The value that a heartbeat sends as its incarnation, the number that identifies one
    /// registration of an instance.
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
            let known = self.catalog.app_named("pay");
            let known = known.ok_or_else(|| HeartbeatError::UnknownApp("pay".into()))?;
            let live = known.instances.get(NAMES[name]).ok_or(HeartbeatError::UnknownInstance)?;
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

        /// Sends a heartbeat, alone and in a batch, and checks which session it renewed.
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
            let named =
                json!({"app": "pay", "id": NAMES[name], "incarnation": sent.map(|sent| sent.0)});
            let bytes = json!({ "instances": [named] }).to_string().into();
            let body = renewer.renew_body(&HeartbeatBatchBody {
                encoding: Encoding::Json,
                bytes,
                caller: None,
            });
            let BodyAnswer::Renewed { answer, .. } = body else { panic!("not read") };
            let answer: Value = serde_json::from_slice(&answer).expect("JSON");
            prop_assert_eq!(&answer["renewed"], u64::from(expected.is_ok()), "{}", answer);
            let renewed = heard.iter_mut().filter(|(id, _)| Ok(*id) == expected);
            renewed.for_each(|(_, heard)| *heard = Some(now));
            prop_assert_eq!(self.heard_all(now), heard);
            Ok(())
        }
    }

    proptest! {
        /// A heartbeat renews the instance that has its name in the replicated state. This holds
        /// even while the lease table lags behind that state, or a new leader is still filling it.
        #[test]
        fn a_heartbeat_renews_only_the_session_of_the_live_instance(
            actions in prop::collection::vec(action(), 1..60),
        ) {
            let mut leader = Leader::new();
            let (mut named, mut to_fill) = (None, Vec::new());
            // The heartbeat times are this large so that they are later than all registrations,
            // which take their times from the real clock.
            for (now, action) in (1..).map(|turn| turn * 1_000_000).zip(actions) {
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
                        leader.table.set_revision(leader.version().revision());
                        let sessions = leader.catalog.sessions();
                        to_fill = sessions.map(|(id, known)| (id, known.clone())).collect();
                        continue;
                    }
                    Action::Fill(count) => {
                        let some = to_fill.drain(..count.min(to_fill.len()));
                        let some: Vec<_> = some.collect();
                        let some = some.iter().map(|(id, known)| (*id, known));
                        fill(&leader.table, &leader.catalog, some);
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
                if to_fill.is_empty() {
                    let own = leader.catalog.sessions().filter(|(_, known)| known.is_private());
                    prop_assert_eq!(leader.table.named_len(), own.count());
                }
            }
        }
    }
}
