//! The replicated state: apps, instances, sessions and everything else that commands change. Its
//! maps are persistent data structures (clones share memory), so a clone is cheap, and readers and
//! snapshots can use one without blocking writers.
//!
//! [`Catalog::apply`] is the only way to change the state. It is a pure function of the state, the
//! entry's position and the command: no clock, no randomness, no map whose order differs between
//! processes.

mod apps;
mod audit;
mod availability;
mod builder;
mod dependencies;
mod documents;
mod evictions;
mod host_owners;
mod hosts;
mod instances;
mod keys;
mod locks;
mod requests;
mod restore;
mod rings;
mod sessions;
mod shard_events;
mod shard_set_index;
mod shard_sets;
mod store;
mod tokens;
mod usage;
mod verify;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet, Vector};

pub use builder::{CatalogBuilder, HashedRecords};
pub use restore::{Restore, Restorer};
pub use store::Inconsistent;
pub use tokens::Revocation;

use roster_probes::limit;

use crate::access::{Access, Author, LOCAL, SessionKey};
use crate::command::{Command, FLEET_LIMITS_SINCE, Outcome, Rejection, Reply, SAFEGUARDS_SINCE};
use crate::events::{Address, Event};
use crate::eviction::{EvictionMode, Scope, SelfPreservation};
use crate::limits::{
    CASE_VARIANTS_MAX, STATE_HASH_EVERY, STATE_HASHES_RETAINED, TIMERS_PER_ENTRY_MAX,
};
use crate::lock::{LockOwner, LockQueue};
use crate::names::{
    AppName, HostName, IdempotencyKey, InstanceId, InstanceKey, KeyName, LockKey, Revision,
    SessionId, ShardSetName, TokenName,
};
use crate::quota::StateLimits;
pub use crate::records::{
    App, AppRecord, At, CachedResponse, Clock, Counts, Document, ExternalHost, Host, HostRecord,
    Instance, Override, Record, Session, ShardSet, ShardSetRecord, State, StateHash,
    recomputed_hash,
};

/// The replicated state. Cloning is cheap and gives an independent version.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    clock: Clock,
    apps: OrdMap<AppName, Arc<App>>,
    sessions: OrdMap<SessionId, Session>,
    overrides: OrdMap<InstanceKey, Override>,
    shard_sets: OrdMap<ShardSetName, Arc<ShardSet>>,
    locks: OrdMap<LockKey, Arc<LockQueue>>,
    cached_responses: OrdMap<(IdempotencyKey, u32), Arc<CachedResponse>>,
    preserved_scopes: OrdMap<Scope, SelfPreservation>,
    eviction_overrides: OrdMap<Scope, Override<EvictionMode>>,
    host_drains: OrdMap<HostName, Override>,
    host_records: host_owners::HostRecords,
    keys: keys::Keys,
    /// The clients' tokens, and the key that signs session ids. Every change replaces the whole
    /// value, so readers notice a change by comparing pointers.
    access: Arc<Access>,
    /// Hash of the records in the maps above. `clock` changes with every command, so it is left out
    /// here and added by [`Self::state_hash`].
    hash: StateHash,
    /// Recent state hashes as (log index, hash), oldest first. They are published so that nodes can
    /// be compared.
    hash_marks: Vector<(u64, u64)>,
    // The following fields are derived from the maps above, and rebuilt when a snapshot is loaded.
    /// The name of each app, after its [`AppName::folded`] form.
    folded_names: OrdSet<(AppName, AppName)>,
    sets_by_app: shard_set_index::ShardSetIndex,
    /// Instances attached to each shared session. Private sessions are not listed: each has a
    /// single instance, which is stored in its [`Session`].
    held: OrdSet<(SessionId, InstanceKey)>,
    /// The agents' sessions, indexed by host name.
    agents: OrdSet<(HostName, SessionId)>,
    /// The sessions of agents and of external services, indexed by [`HostName::folded`] name.
    host_users: OrdSet<(HostName, SessionId)>,
    /// The sessions that have options, indexed by their token and host.
    sessions_with_options: OrdSet<(dependencies::Place, SessionId)>,
    /// Sessions that are suspect: their TTL has passed without a heartbeat, but they are not
    /// evicted yet.
    suspects: OrdSet<SessionId>,
    /// An index into the lock queues. Maps an owner and a lock (or election) to the revision at
    /// which the owner joined that lock's queue. That revision is the key of the owner's request in
    /// the queue.
    lock_requests: OrdMap<(LockOwner, LockKey), Revision>,
    /// Timers, sorted by the time at which they fire. That time is in milliseconds of cluster time,
    /// a clock that advances only while there is a leader.
    due: OrdSet<(u64, Timer)>,
    /// The storage used by each token, for enforcing quotas.
    ledger: usage::Ledger,
    /// See [`Self::freed_bytes`].
    freed_bytes: u64,
    /// Number of live instances across all apps.
    instances: u64,
    /// Objects that the log entry being applied has changed. Their events are emitted at the end of
    /// the entry, so this is empty between entries.
    touched: PendingChanges,
}

/// The rings, shard sets and locks that the current log entry has changed so far. An entry may
/// change the same object several times. Only one event is emitted per object, after the whole
/// entry has been applied.
#[derive(Clone, Debug, Default)]
struct PendingChanges {
    /// The token that sent the entry's command. New objects count against its quotas.
    author: Option<TokenName>,
    /// The changed rings, each with the hash that it had before this log entry. At the end of the
    /// entry, the state hash is updated by replacing that old hash with the new one.
    rings: BTreeMap<AppName, store::RingHash>,
    /// Apps in which this log entry freed slots on a nearly full hash ring (see `RING_SLOTS_MAX`).
    /// Some of their instances may have been omitted from the ring for lack of space. The last step
    /// of applying the entry adds those instances to the ring.
    rings_with_free_slots: BTreeSet<AppName>,
    shard_sets: BTreeSet<ShardSetName>,
    /// Workers that left a shard set in this log entry, even if they then registered again. Their
    /// assignments end with the reason `WorkerLeft`.
    ended: BTreeSet<(ShardSetName, InstanceId)>,
    /// The previous address of each instance that this log entry removed or changed. Used to find
    /// the shards whose address has changed.
    addresses: BTreeMap<InstanceKey, Address>,
    /// Locks and elections that lost a holder or a waiter, so that the next waiter may now acquire
    /// them.
    locks: BTreeSet<LockKey>,
    /// The shard sets that this log entry switched to workers from a different app. Each value is
    /// the app that provided the workers before the switch.
    previous_workers: BTreeMap<ShardSetName, AppName>,
    /// The hosts whose agents or instances have changed, so that sessions there may have to end.
    places: BTreeSet<dependencies::Place>,
}

/// The action that a timer triggers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    CachedResponse(IdempotencyKey, u32),
    Override(InstanceKey),
    EmptyApp(AppName),
    Scaling(ShardSetName),
    EvictionOverride(Scope),
    /// Removes the expired secrets of an access token.
    Token(TokenName),
    /// Removes or extends the record of a host, given by its [`HostName::folded`] name.
    Host(HostName),
    LockDelay(KeyName),
}

impl Timer {
    fn has_events(&self) -> bool {
        matches!(self, Self::Override(_) | Self::EmptyApp(_))
    }
}

/// The result of one command. A rejected command changes nothing and emits no events. Applying a
/// log entry also fires any timers that are due, and those take effect even if the command is
/// rejected.
type ApplyResult<R = Reply> = Result<R, Rejection>;

impl Catalog {
    /// Returns the state of a new cluster, whose revisions begin after `began_after`.
    ///
    /// Pass the highest [cluster version](crate::command::CLUSTER_VERSION) that all members
    /// support.
    pub fn of_new_cluster(
        began_after: Revision,
        cluster_version: u32,
        session_key: SessionKey,
    ) -> Self {
        let clock =
            Clock { last_session: began_after.0, began_after, cluster_version, ..Clock::default() };
        let mut catalog = Self { clock, ..Self::default() };
        catalog.set_session_key(session_key);
        catalog
    }

    /// Sets the desired number of Raft voters.
    pub fn set_voters(&mut self, count: u32) {
        self.clock.voters = count;
    }

    /// Applies one log entry and returns its outcome and events. Entries must be applied in log
    /// order, exactly once.
    pub fn apply(&mut self, at: At, command: Command) -> (Outcome, Vec<Event>) {
        self.apply_by(at, command, None)
    }

    /// Like [`Self::apply`], but first checks that `author`, the token of the client that sent the
    /// command, has not been revoked or restricted in the meantime.
    pub fn apply_by(
        &mut self,
        at: At,
        command: Command,
        author: Option<&Author>,
    ) -> (Outcome, Vec<Event>) {
        let mut events = Vec::new();
        self.advance(at, author.is_none(), &mut events);
        let release_reason = shard_events::release_reason(&command);
        let request = command.request().map(|it| (it.clone(), requests::cached_for_ms(&command)));
        let audited = author.and_then(|_| self.audit_event(&command));
        self.touched.author = author.map(|by| by.name.clone()).filter(|by| by.as_str() != LOCAL);
        // Check the token before the idempotency key. Otherwise a rejection of the token would be
        // stored for the key, and a retry with a valid token would get it again.
        let outcome = match author.map_or(Ok(()), |author| self.access.confirm(author)) {
            Ok(()) => {
                self.at_most_once(at, request, |catalog| catalog.decide(at, command, &mut events))
            }
            Err(rejection) => Outcome { revision: at.revision, result: Err(rejection) },
        };
        self.touched.author = None;
        events.extend(audited.filter(|_| outcome.result.is_ok()));
        self.end_failed_dependents(at, &mut events);
        self.grant_freed_locks(at, &mut events);
        self.finish_ring_changes(at, &mut events);
        self.finish_shard_set_changes(at, &release_reason, &mut events);
        (outcome, events)
    }

    fn decide(&mut self, at: At, command: Command, events: &mut Vec<Event>) -> ApplyResult {
        self.check_quotas(&command)?;
        match command {
            Command::PutApp(c) => self.put_app(at, &c, events).map(Reply::PutApp),
            Command::DeleteApp(c) => self.delete_app(at, &c, events).map(Reply::DeleteApp),
            Command::Register(c) => self.register(at, c, events).map(Reply::Register),
            Command::Patch(c) => self.patch(at, &c, events).map(Reply::Patch),
            Command::Deregister(c) => self.deregister(at, &c, events).map(Reply::Deregister),
            Command::PutOverride(c) => self.put_override(at, &c, events).map(Reply::PutOverride),
            Command::ClearOverride(c) => {
                self.clear_override(at, &c, events).map(Reply::ClearOverride)
            }
            Command::PutDocument(c) => self.put_document(at, &c, events).map(Reply::PutDocument),
            Command::DeleteDocument(c) => {
                self.delete_document(at, &c, events).map(Reply::DeleteDocument)
            }
            Command::PutRing(c) => self.put_ring(at, &c).map(Reply::PutRing),
            Command::DeleteRing(c) => self.delete_ring(&c, events).map(Reply::DeleteRing),
            Command::CompactRing(c) => self.compact_ring(at, &c).map(Reply::CompactRing),
            Command::PutShardSet(c) => self.put_shard_set(at, &c).map(Reply::PutShardSet),
            Command::DeleteShardSet(c) => {
                self.delete_shard_set(&c, events).map(Reply::DeleteShardSet)
            }
            Command::Release(c) => self.release(at, &c).map(Reply::Release),
            Command::Rebalance(c) => Ok(Reply::Rebalance(self.rebalance(at, &c))),
            Command::ReadyShards(c) => self.ready_shards(&c).map(Reply::ReadyShards),
            Command::MoveShards(c) => self.move_shards(at, &c).map(Reply::MoveShards),
            Command::RetryShards(c) => self.retry_shards(&c).map(Reply::RetryShards),
            Command::SetCosts(c) => {
                self.set_costs(&c);
                Ok(Reply::SetCosts(()))
            }
            Command::OpenSession(c) => self.open_session(at, &c, events).map(Reply::OpenSession),
            Command::CloseSession(c) => self.close_session(at, &c, events).map(Reply::CloseSession),
            Command::AcquireLock(c) => self.acquire_lock(at, &c, events).map(Reply::AcquireLock),
            Command::LeaveQueue(c) => self.leave_queue(at, &c, events).map(Reply::LeaveQueue),
            Command::ReleaseLock(c) => self.release_lock(at, &c, events).map(Reply::ReleaseLock),
            Command::BreakLock(c) => self.break_lock(at, &c, events).map(Reply::BreakLock),
            Command::Batch(c) => Ok(Reply::Batch(self.batch(at, c.items, events))),
            Command::Evict(c) => Ok(Reply::Evict(self.evict(at, &c, events))),
            Command::Tick => Ok(self.end_grace_if_over()),
            Command::Suspect(c) => Ok(Reply::Suspect(self.suspect(at, &c, events))),
            Command::SetSelfPreservation(c) => {
                Ok(Reply::SetSelfPreservation(self.set_self_preservation(at, &c, events)))
            }
            Command::PutEvictionOverride(c) => {
                self.put_eviction_override(at, &c).map(Reply::PutEvictionOverride)
            }
            Command::ClearEvictionOverride(c) => {
                Ok(Reply::ClearEvictionOverride(self.clear_eviction_override(&c.scope)))
            }
            Command::PutToken(c) => self.put_token(at, c, events).map(Reply::PutToken),
            Command::DeleteToken(c) => self.delete_token(at, &c, events).map(Reply::DeleteToken),
            Command::RaiseClusterVersion(c) => {
                Ok(Reply::RaiseClusterVersion(self.raise_cluster_version(&c)))
            }
            Command::DrainHost(c) => self.drain_host(at, &c, events).map(Reply::DrainHost),
            Command::ResumeHost(c) => self.resume_host(at, &c, events).map(Reply::ResumeHost),
            Command::TransferHost(c) => self.transfer_host(c).map(Reply::TransferHost),
            Command::RegisterHost(c) => self.register_host(c).map(Reply::RegisterHost),
            Command::ForgetHost(c) => self.forget_host(&c).map(Reply::ForgetHost),
            Command::Transact(c) => self.transact(at, c, events).map(Reply::Transact),
            Command::SetVoters(c) => {
                self.set_voters(c.count);
                Ok(Reply::SetVoters(()))
            }
        }
    }

    /// Records that the log entry `index` was applied, and publishes the state hash every
    /// `STATE_HASH_EVERY` entries, so that the states of nodes can be compared. Must be called
    /// after every entry, including those that Raft itself writes.
    pub fn mark_applied(&mut self, index: u64) {
        if index.is_multiple_of(STATE_HASH_EVERY) {
            self.hash_marks.push_back((index, self.state_hash()));
            while self.hash_marks.len() > STATE_HASHES_RETAINED {
                self.hash_marks.pop_front();
            }
        }
    }

    /// Advances cluster time to the log entry's time, and fires the timers that are due. Cluster
    /// time is a clock that runs only while there is a leader, and never goes back.
    ///
    /// If `with_events` is false, this function stops at the first timer that would emit events,
    /// without firing it. The leader proposes a [`Command::Tick`] soon afterwards to fire the
    /// remaining timers.
    ///
    /// Pass false if the command came from a client with an access token. Otherwise, the event
    /// history would wrongly show that client as the cause of the timer events.
    fn advance(&mut self, at: At, with_events: bool, events: &mut Vec<Event>) {
        self.clock.cluster_ms = self.clock.cluster_ms.max(at.stamp.cluster_ms);
        self.clock.wall_ms = at.stamp.wall_ms;
        for _ in 0..limit!(TIMERS_PER_ENTRY_MAX) {
            match self.due.get_min() {
                Some((when, timer))
                    if *when <= self.clock.cluster_ms && (with_events || !timer.has_events()) => {}
                _ => break,
            }
            let Some((_, due)) = self.due.remove_min() else { break };
            match due {
                Timer::CachedResponse(key, part) => self.remove_cached_response(&key, part),
                Timer::Override(key) => self.end_override(at, &key, events),
                Timer::EmptyApp(app) => self.end_empty_app(&app, events),
                Timer::Scaling(set) => self.touch_shard_set(&set),
                Timer::EvictionOverride(scope) => drop(self.remove_eviction_override(&scope)),
                Timer::Token(name) => self.end_secrets(&name),
                Timer::Host(name) => self.expire_host(&name),
                Timer::LockDelay(key) => drop(self.set_lock_delay(&key, None)),
            }
        }
    }

    // Read-only methods.

    /// Returns the cluster's timestamps, counters and settings as of the last applied command.
    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// Returns whether the cluster version is at least [`SAFEGUARDS_SINCE`].
    pub fn has_safeguards(&self) -> bool {
        self.clock.cluster_version >= SAFEGUARDS_SINCE
    }

    /// Returns whether the cluster version is at least [`FLEET_LIMITS_SINCE`].
    fn has_fleet_limits(&self) -> bool {
        self.clock.cluster_version >= FLEET_LIMITS_SINCE
    }

    pub fn limits(&self) -> StateLimits {
        StateLimits::of(self.clock.cluster_version)
    }

    /// Returns the hash of all replicated records. Nodes that have applied the same log index have
    /// the same hash.
    pub fn state_hash(&self) -> u64 {
        self.hash.with_clock(&self.clock)
    }

    /// Returns the recently published state hashes as (log index, hash), oldest first. One is
    /// published every `STATE_HASH_EVERY` entries.
    pub fn hash_marks(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.hash_marks.iter().copied()
    }

    /// Returns the time at which the next timer fires, in cluster time ([`Clock::cluster_ms`]).
    pub fn next_due_ms(&self) -> Option<u64> {
        let timer = self.due.get_min().map(|(when, _)| *when);
        timer.into_iter().chain(self.clock.grace_until_ms).min()
    }

    /// Like [`Catalog::app`], for a name that has not been validated.
    pub fn app_named(&self, name: &str) -> Option<&Arc<App>> {
        self.apps.get(name)
    }

    pub fn app(&self, app: &AppName) -> Option<&Arc<App>> {
        self.apps.get(app)
    }

    /// Returns the apps in name order, starting after the given name.
    pub fn apps_after<'a>(
        &'a self,
        after: Option<&AppName>,
    ) -> impl Iterator<Item = (&'a AppName, &'a Arc<App>)> + 'a {
        self.apps.range::<_, AppName>((after.map_or(Unbounded, Excluded), Unbounded))
    }

    /// Returns an app together with its stored name, like `get_key_value` on a map. Use
    /// [`Self::app`] to get only the app.
    pub fn app_entry(&self, app: &AppName) -> Option<(&AppName, &Arc<App>)> {
        self.apps.get_key_value(app)
    }

    /// Returns case variants of `name`: names that have the same [`AppName::folded`] form.
    ///
    /// The result always includes `name` itself and its upper-case and lower-case forms, whether or
    /// not those apps exist. It also includes up to [`CASE_VARIANTS_MAX`] names of existing apps
    /// that match `name` when case is ignored.
    pub fn case_variants(&self, name: &AppName) -> BTreeSet<AppName> {
        let folded = name.folded();
        // Upper case sorts first, so this is the lowest possible variant.
        let upper = name.upper_case();
        let later = self.folded_names.range((folded.clone(), upper.clone())..);
        let existing = later.take_while(|(it, _)| *it == folded).take(CASE_VARIANTS_MAX);
        let existing = existing.map(|(_, app)| app.clone());
        existing.chain([name.clone(), upper, folded.clone()]).collect()
    }

    pub fn app_count(&self) -> usize {
        self.apps.len()
    }

    pub fn instance(&self, key: &InstanceKey) -> Option<&Arc<Instance>> {
        self.apps.get(&key.app)?.instances.get(&key.id)
    }

    pub fn instance_count(&self) -> u64 {
        self.instances
    }

    pub fn session(&self, session: SessionId) -> Option<&Session> {
        self.sessions.get(&session)
    }

    /// Returns all sessions in the order in which they were opened. Includes private sessions,
    /// which are created for instances that register without a session.
    pub fn sessions(&self) -> impl Iterator<Item = (SessionId, &Session)> {
        self.sessions.iter().map(|(id, s)| (*id, s))
    }

    /// Returns the sessions that were opened after `session`, oldest first.
    pub fn sessions_after(
        &self,
        session: Option<SessionId>,
    ) -> impl Iterator<Item = (SessionId, &Session)> {
        let from = session.map_or(Unbounded, Excluded);
        self.sessions.range((from, Unbounded)).map(|(id, s)| (*id, s))
    }

    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the instances attached to a session, in order.
    pub fn instances_of_session(&self, session: SessionId) -> impl Iterator<Item = InstanceKey> {
        self.instance_of(session).into_iter().chain(
            self.attached_from(session, InstanceKey::new(AppName::lowest(), InstanceId::lowest())),
        )
    }

    /// Returns the instance for which a private session was created; `None` for a shared session.
    fn instance_of(&self, session: SessionId) -> Option<InstanceKey> {
        let (app, id) = self.sessions.get(&session)?.instance()?;
        Some(InstanceKey::new(app.clone(), id.clone()))
    }

    fn attached_from(
        &self,
        session: SessionId,
        from: InstanceKey,
    ) -> impl Iterator<Item = InstanceKey> {
        let held = self.held.range((session, from)..);
        let held = held.take_while(move |(s, _)| *s == session);
        held.map(|(_, key)| key.clone())
    }

    /// Returns the suspect sessions (expired, but not evicted yet), in id order.
    pub fn suspects(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.suspects.iter().copied()
    }

    /// Returns the suspect sessions (expired, but not evicted yet) whose ids are greater than
    /// `session`. Seeks to that id instead of scanning from the start.
    pub fn suspects_after(
        &self,
        session: Option<SessionId>,
    ) -> impl Iterator<Item = SessionId> + '_ {
        self.suspects.range((session.map_or(Unbounded, Excluded), Unbounded)).copied()
    }

    pub fn suspect_count(&self) -> usize {
        self.suspects.len()
    }

    /// Returns the groups of instances ([`Scope`]) in which self-preservation is active.
    pub fn preserved_scopes(&self) -> impl Iterator<Item = (&Scope, &SelfPreservation)> {
        self.preserved_scopes.iter()
    }

    /// Returns each [`Scope`] (group of instances) in which self-preservation is slowing down
    /// evictions. The scopes are sorted, and the iterator starts after `scope`.
    pub fn preserved_scopes_after<'a>(
        &'a self,
        scope: Option<&Scope>,
    ) -> impl Iterator<Item = (&'a Scope, &'a SelfPreservation)> + use<'a> {
        self.preserved_scopes.range::<_, Scope>((scope.map_or(Unbounded, Excluded), Unbounded))
    }

    pub fn self_preservation(&self, scope: &Scope) -> Option<&SelfPreservation> {
        self.preserved_scopes.get(scope)
    }

    /// Returns the operators' overrides of self-preservation, which allow or suspend evictions.
    pub fn eviction_overrides(&self) -> impl Iterator<Item = (&Scope, &Override<EvictionMode>)> {
        self.eviction_overrides.iter()
    }

    /// Returns the tokens and the key that signs session ids. Every change replaces the `Arc`, so
    /// callers can detect changes with `Arc::ptr_eq`.
    pub fn access(&self) -> &Arc<Access> {
        &self.access
    }

    /// Returns the override (`draining` or `maintenance`) that an operator has set for an instance
    /// id. A `maintenance` override can exist even if no instance with that id is registered.
    pub fn override_of(&self, key: &InstanceKey) -> Option<&Override> {
        self.overrides.get(key)
    }

    pub fn override_count(&self) -> usize {
        self.overrides.len()
    }

    /// Returns the state overrides (`draining` or `maintenance`) for one app, sorted by instance
    /// id. An override is included even if its instance is not currently registered.
    pub fn overrides_of<'a>(
        &'a self,
        app: &'a AppName,
    ) -> impl Iterator<Item = (&'a InstanceKey, &'a Override)> + 'a {
        self.overrides
            .range(InstanceKey::new(app.clone(), InstanceId::lowest())..)
            .take_while(move |(key, _)| key.app == *app)
    }

    /// Returns the overrides of all apps in key order, starting after `after`.
    pub fn overrides_after(
        &self,
        after: Option<&InstanceKey>,
    ) -> impl Iterator<Item = (&InstanceKey, &Override)> {
        let from = after.map_or(Unbounded, |key| Excluded(key.clone()));
        self.overrides.range::<_, InstanceKey>((from, Unbounded))
    }

    /// Returns the state of an instance as clients see it. An operator's override has the highest
    /// priority, then any health status other than healthy. If neither applies, the state is
    /// `suspect` or `up`. An unknown instance without an override counts as `up`.
    pub fn state_of(&self, key: &InstanceKey) -> State {
        match self.overrides.get(key) {
            Some(value) => value.state.into(),
            None => self.instance(key).map_or(State::Up, |live| live.own_state(&self.suspects)),
        }
    }

    /// Like [`Self::state_of`], for a caller that already has the instance `live` of `key`.
    pub fn state_of_live(&self, key: &InstanceKey, live: &Instance) -> State {
        self.overrides.get(key).map_or_else(|| live.own_state(&self.suspects), |it| it.state.into())
    }

    fn is_suspect(&self, key: &InstanceKey) -> bool {
        let session = |live: &Arc<Instance>| self.suspects.contains(&live.session);
        !self.suspects.is_empty() && self.instance(key).is_some_and(session)
    }

    /// Counts an app's live instances by state.
    pub fn counts(&self, name: &AppName) -> Counts {
        let base = self.apps.get(name).map(|app| app.counts).unwrap_or_default();
        self.overridden(base, self.overrides_of(name))
    }

    /// Counts the live instances of all apps by state.
    pub fn total_counts(&self) -> Counts {
        let base = self.apps.values().flat_map(|app| State::ALL.map(|it| (it, app.counts[it])));
        self.overridden(base.collect(), self.overrides.iter())
    }

    /// Adjusts `counts` for overrides: each live instance that an operator has set to `draining` or
    /// `maintenance` is counted under that state instead of its own.
    fn overridden<'a>(
        &self,
        mut counts: Counts,
        overrides: impl Iterator<Item = (&'a InstanceKey, &'a Override)>,
    ) -> Counts {
        for (key, value) in overrides {
            if let Some(live) = self.instance(key) {
                counts[live.own_state(&self.suspects)] -= 1;
                counts[value.state.into()] += 1;
            }
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{AppPolicy, Condition, PutApp, Stamp};

    /// Timers must not emit events in a log entry that a client sent with a token. The event
    /// history attributes all events in an entry to that token, and would wrongly include the
    /// timers' events.
    #[test]
    fn an_entry_with_an_author_emits_no_timer_events() {
        let at = |index| At {
            revision: Revision(index),
            term: 1,
            stamp: Stamp { cluster_ms: index * 1_000, wall_ms: 0 },
        };
        let put = |name: &str, remove_when_empty_after_ms| {
            let policy = AppPolicy { remove_when_empty_after_ms, ..AppPolicy::default() };
            let app = name.parse().expect("a name");
            Command::PutApp(PutApp { app, policy, condition: Condition::Any })
        };
        let mut catalog = Catalog::default();
        catalog.apply(at(1), put("empty", Some(1_000)));
        let local = Author { name: LOCAL.parse().expect("a name"), known_at: Revision(1) };
        let (_, events) = catalog.apply_by(at(3), put("other", None), Some(&local));
        assert_eq!(events.len(), 1, "{events:?}");
        let (_, events) = catalog.apply(at(4), Command::Tick);
        assert_eq!(events.len(), 1, "{events:?}");
        assert_eq!(catalog.app_count(), 1);
    }
}
