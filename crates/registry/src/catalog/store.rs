//! The low-level writes to the catalogue's maps. Each write keeps the state hash (a checksum over
//! all records), the indexes and the counts consistent with the records. Also converts the state to
//! the records of a snapshot.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::dependencies::index_key;
use super::{
    App, AppRecord, CachedResponse, Catalog, Counts, Document, HostRecord, Instance, Override,
    Record, Session, ShardSet, ShardSetRecord, StateHash, Timer,
};
use crate::access::{Access, SessionKey, Token};
use crate::command::ShardSetConfig;
use crate::eviction::{EvictionMode, Scope, SelfPreservation};
use crate::instance_profile::Shapes;
use crate::lock::{LockQueue, LockRequest};
use crate::names::{
    AppName, DocumentName, HostName, IdempotencyKey, InstanceKey, LockKey, Revision, SessionId,
    ShardId, ShardSetName, TokenName,
};
use crate::quota::Usage;
use crate::records::kind;
use crate::ring::Ring;
use crate::shards::scaling;
use crate::shards::{Shard, ShardTable};

/// The error for records that do not form a valid state, such as an instance of an unknown app.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the records contradict each other: {0}")]
pub struct Inconsistent(pub(super) String);

impl Catalog {
    pub(super) fn insert_app(&mut self, name: AppName, record: AppRecord) {
        self.hash.change_app(&name, None, Some(&record));
        self.charge(record.token.as_ref(), Usage::default(), Usage::of_app(&name, &record.policy));
        let instances = OrdMap::new();
        let documents = OrdMap::new();
        let app = App {
            name: Arc::new(name.clone()),
            record,
            instances,
            documents,
            document_bytes: 0,
            instance_bytes: 0,
            ring_usage: Usage::default(),
            ring: None,
            worker_sets: 0,
            counts: Counts::default(),
            shapes: Shapes::default(),
        };
        self.move_timer(None, empty_app_timer(&app), || Timer::EmptyApp(name.clone()));
        self.folded_names.insert((name.folded(), name.clone()));
        self.apps.insert(name, Arc::new(app));
    }

    /// Removes an app, which must have no instance, document or ring.
    pub(super) fn remove_app(&mut self, name: &AppName) {
        let Some(app) = self.apps.remove(name) else { return };
        debug_assert!(app.instances.is_empty(), "instances are removed before their app");
        debug_assert!(app.documents.is_empty(), "documents are removed before their app");
        debug_assert!(app.ring.is_none(), "the ring is removed before its app");
        self.folded_names.remove(&(name.folded(), name.clone()));
        self.hash.change_app(name, Some(&app.record), None);
        let usage = Usage::of_app(name, &app.record.policy);
        self.charge(app.record.token.as_ref(), usage, Usage::default());
        self.move_timer(empty_app_timer(&app), None, || Timer::EmptyApp(name.clone()));
    }

    /// Reschedules a timer. `before` is the old deadline and `now` is the new deadline, both in
    /// [cluster time](super::Clock::cluster_ms). A deadline of `None` means that the timer is not
    /// set.
    pub(super) fn move_timer(
        &mut self,
        before: Option<u64>,
        now: Option<u64>,
        timer: impl Fn() -> Timer,
    ) {
        if before != now {
            before.map(|when| self.due.remove(&(when, timer())));
            now.map(|when| self.due.insert((when, timer())));
        }
    }

    pub(super) fn change_app(&mut self, name: &AppName, change: impl FnOnce(&mut AppRecord)) {
        self.within_app(name, |app, hash, _| change_record(app, hash, change));
    }

    /// Calls the `change` closure on an app and returns its result, or `None` if the app does not
    /// exist. Also updates the timer that deletes the app if it stays empty for too long.
    fn within_app<T>(
        &mut self,
        name: &AppName,
        change: impl FnOnce(&mut App, &mut StateHash, &OrdSet<SessionId>) -> T,
    ) -> Option<T> {
        let app = Arc::make_mut(self.apps.get_mut(name)?);
        let due_before = empty_app_timer(app);
        let changed = change(app, &mut self.hash, &self.suspects);
        let due_after = empty_app_timer(app);
        self.move_timer(due_before, due_after, || Timer::EmptyApp(name.clone()));
        Some(changed)
    }

    /// Inserts or replaces an instance, and calls the `change` closure on the app's record. Returns
    /// `None` if the app does not exist. For a new instance that uses a shared session, the caller
    /// must also call [`Self::attach_to_session`].
    pub(super) fn insert_instance(
        &mut self,
        key: &InstanceKey,
        mut instance: Instance,
        change: impl FnOnce(&mut AppRecord),
    ) -> Option<Inserted> {
        let session = instance.session;
        let size = Usage::of_instance(&key.id, &instance);
        let mut old_size = Usage::default();
        let (old, inserted) = self.within_app(&key.app, |app, hash, suspects| {
            app.shapes.share(&mut instance.profile);
            let instance = Arc::new(instance);
            hash.add_instance(key, &instance);
            app.counts[instance.own_state(suspects)] += 1;
            let old = app.instances.insert(key.id.clone(), instance.clone());
            if let Some(old) = &old {
                app.counts[old.own_state(suspects)] -= 1;
                hash.subtract_instance(key, old);
                old_size = Usage::of_instance(&key.id, old);
            }
            app.instance_bytes = app.instance_bytes + size.bytes - old_size.bytes;
            app.shapes.keep_newest(app.instances.len());
            change_record(app, hash, change);
            (old, Inserted { instance, has_ring: app.ring.is_some() })
        })?;
        debug_assert!(
            old.as_ref().is_none_or(|old| old.session == session),
            "an incarnation keeps its session"
        );
        self.instances += u64::from(old.is_none());
        if let Some(user) = old.and_then(|old| self.external_service_key(&key.id, &old)) {
            self.host_users.remove(&user);
        }
        self.host_users.extend(self.external_service_key(&key.id, &inserted.instance));
        self.charge_session(session, old_size, size);
        self.touch_dependents_of(session);
        Some(inserted)
    }

    /// Attaches an instance to a shared session.
    pub(super) fn attach_to_session(&mut self, session: SessionId, key: &InstanceKey) {
        self.held.insert((session, key.clone()));
    }

    pub(super) fn remove_instance(&mut self, key: &InstanceKey) -> Option<Arc<Instance>> {
        let app = Arc::make_mut(self.apps.get_mut(&key.app)?);
        let old = app.instances.remove(&key.id)?;
        app.counts[old.own_state(&self.suspects)] -= 1;
        let size = Usage::of_instance(&key.id, &old);
        app.instance_bytes -= size.bytes;
        app.shapes.keep_newest(app.instances.len());
        self.charge_session(old.session, size, Usage::default());
        self.hash.subtract_instance(key, &old);
        self.held.remove(&(old.session, key.clone()));
        if let Some(user) = self.external_service_key(&key.id, &old) {
            self.host_users.remove(&user);
        }
        self.instances -= 1;
        self.touch_dependents_of(old.session);
        Some(old)
    }

    /// Inserts or replaces a document. Returns `None` if the app does not exist.
    pub(super) fn insert_document(
        &mut self,
        app: &AppName,
        name: DocumentName,
        document: Arc<Document>,
    ) -> Option<()> {
        let token = document.token.clone();
        let size = Usage::of_document(&name, &document);
        self.remove_document(app, &name);
        self.within_app(app, |entry, hash, _| {
            hash.add(kind::DOCUMENT, &(app, &name), &*document);
            entry.document_bytes += document.counted();
            entry.documents.insert(name, document);
        })?;
        self.charge(token.as_ref(), Usage::default(), size);
        Some(())
    }

    pub(super) fn remove_document(&mut self, app: &AppName, name: &DocumentName) {
        let removed = self.within_app(app, |entry, hash, _| {
            let old = entry.documents.remove(name)?;
            hash.subtract(kind::DOCUMENT, &(app, name), &*old);
            entry.document_bytes -= old.counted();
            Some(old)
        });
        if let Some(old) = removed.flatten() {
            self.charge(old.token.as_ref(), Usage::of_document(name, &old), Usage::default());
        }
    }

    /// Sets or removes the ring of an app, which must exist.
    pub(super) fn set_ring(&mut self, app: &AppName, ring: Option<Arc<Ring>>) {
        let counted = self.touched.rings.remove(app);
        self.within_app(app, |entry, hash, _| {
            let before = entry.ring.as_deref().map(|old| counted.unwrap_or_else(|| hashed(old)));
            hash.change(kind::RING, app, before, ring.as_deref().map(hashed));
            entry.ring = ring;
        });
        self.charge_ring(app);
    }

    /// Counts the current size of an app's ring against the quota of the token that owns the app.
    pub(super) fn charge_ring(&mut self, name: &AppName) {
        let Some(app) = self.apps.get_mut(name).map(Arc::make_mut) else { return };
        let token = app.record.token.clone();
        let now = Usage::of_ring(app);
        let before = std::mem::replace(&mut app.ring_usage, now);
        self.charge(token.as_ref(), before, now);
    }

    /// Changes an app's ring, if it has one. Returns true if anything changed. Does not update the
    /// state hash or emit an event. `finish_ring_changes` does both once the current log entry has
    /// made all its changes.
    pub(super) fn change_ring(
        &mut self,
        name: &AppName,
        change: impl FnOnce(&mut Ring) -> bool,
    ) -> bool {
        let Some(app) = self.apps.get_mut(name) else { return false };
        let Some(ring) = &mut Arc::make_mut(app).ring else { return false };
        let before = hashed(ring);
        let changed = change(Arc::make_mut(ring));
        if changed {
            self.touched.rings.entry(name.clone()).or_insert(before);
        }
        changed
    }

    /// Updates the state hash after a ring has changed, by replacing the ring's old hash (`before`)
    /// with its new one.
    pub(super) fn rehash_ring(&mut self, app: &AppName, before: RingHash, ring: &Ring) {
        self.hash.change(kind::RING, app, Some(before), Some(hashed(ring)));
    }

    /// Inserts a shard set and all of its shards. `table` contains the shards.
    pub(super) fn insert_shard_set(
        &mut self,
        set: ShardSetName,
        record: ShardSetRecord,
        table: ShardTable,
    ) {
        self.hash.change_shard_set(&set, None, Some(&record));
        for (shard, value) in table.shards() {
            self.hash.add(kind::SHARD, &(&set, shard), value);
        }
        self.count_worker_sets(&record.config.workers, 1);
        self.move_timer(None, scaling_timer(&record), || Timer::Scaling(set.clone()));
        self.sets_by_app.insert(&set, &record.config);
        let new = ShardSet { record, table };
        self.charge(new.record.token.as_ref(), Usage::default(), Usage::of_shard_set(&new));
        self.shard_sets.insert(set, Arc::new(new));
    }

    /// Removes a shard set with all its shards.
    pub(super) fn remove_shard_set(&mut self, set: &ShardSetName) -> Option<Arc<ShardSet>> {
        let old = self.shard_sets.remove(set)?;
        self.hash.change_shard_set(set, Some(&old.record), None);
        for (shard, value) in old.table.shards() {
            self.hash.subtract(kind::SHARD, &(set, shard), value);
        }
        self.count_worker_sets(&old.record.config.workers, -1);
        self.sets_by_app.remove(set, &old.record.config);
        self.charge(old.record.token.as_ref(), Usage::of_shard_set(&old), Usage::default());
        self.move_timer(scaling_timer(&old.record), None, || Timer::Scaling(set.clone()));
        Some(old)
    }

    /// Replaces the configuration of a shard set.
    pub(super) fn configure_shard_set(
        &mut self,
        set: &ShardSetName,
        config: Arc<ShardSetConfig>,
        revision: Revision,
    ) {
        let Some(entry) = self.shard_sets.get(set) else { return };
        let old = entry.record.config.clone();
        self.change_shard_set(set, |record| {
            record.config = config.clone();
            record.revision = revision;
        });
        self.sets_by_app.remove(set, &old);
        self.sets_by_app.insert(set, &config);
        if old.workers != config.workers {
            self.count_worker_sets(&old.workers, -1);
            self.count_worker_sets(&config.workers, 1);
        }
    }

    pub(super) fn change_shard_set(
        &mut self,
        set: &ShardSetName,
        change: impl FnOnce(&mut ShardSetRecord),
    ) {
        let Some(entry) = self.shard_sets.get_mut(set) else { return };
        let record = &mut Arc::make_mut(entry).record;
        let old = record.clone();
        change(record);
        let due_before = scaling_timer(&old);
        let due_after = scaling_timer(record);
        self.hash.change_shard_set(set, Some(&old), Some(record));
        self.move_timer(due_before, due_after, || Timer::Scaling(set.clone()));
    }

    /// Updates the state hash (the checksum over all records) after a shard has changed in its
    /// set's `ShardTable`.
    pub(super) fn rehash_shard(
        &mut self,
        set: &ShardSetName,
        shard: &ShardId,
        before: Option<&Shard>,
        now: Option<&Shard>,
    ) {
        self.hash.change(kind::SHARD, &(set, shard), before, now);
    }

    fn count_worker_sets(&mut self, workers: &AppName, by: i32) {
        self.within_app(workers, |app, _, _| {
            app.worker_sets = app.worker_sets.saturating_add_signed(by);
        });
    }

    pub(super) fn insert_session(&mut self, id: SessionId, session: Session) {
        self.hash.add_session(id, &session);
        let suspect = session.suspect;
        let size = Usage::of_session(&session);
        let host = session.host().map(|host| host.name.clone());
        self.sessions_with_options.extend(index_key(id, &session));
        let old = self.sessions.insert(id, session);
        self.touch_dependents_of(id);
        if let Some(old) = &old {
            self.hash.subtract_session(id, old);
        } else if let Some(host) = host {
            self.host_users.insert((host.folded(), id));
            self.agents.insert((host, id));
        }
        let old_size = old.as_ref().map(Usage::of_session).unwrap_or_default();
        if old_size != size {
            self.charge_session(id, old_size, size);
        }
        if suspect != old.is_some_and(|old| old.suspect) {
            self.count_suspect(id, suspect);
        }
    }

    fn count_suspect(&mut self, id: SessionId, suspect: bool) {
        if suspect {
            self.suspects.insert(id)
        } else {
            self.suspects.remove(&id)
        };
        let keys: Vec<_> = self.instances_of_session(id).collect();
        for key in keys {
            let Some(app) = self.apps.get_mut(&key.app).map(Arc::make_mut) else { continue };
            let Some(live) = app.instances.get(&key.id) else { continue };
            let status = live.profile.health().status;
            app.counts[status.state(!suspect)] -= 1;
            app.counts[status.state(suspect)] += 1;
        }
    }

    pub(super) fn remove_session(&mut self, id: SessionId) -> Option<Session> {
        self.touch_dependents_of(id);
        let old = self.sessions.remove(&id)?;
        if let Some(key) = index_key(id, &old) {
            self.sessions_with_options.remove(&key);
        }
        self.hash.subtract_session(id, &old);
        self.charge(old.token.as_ref(), Usage::of_session(&old), Usage::default());
        if let Some(host) = old.host() {
            self.agents.remove(&(host.name.clone(), id));
            self.host_users.remove(&(host.name.folded(), id));
        }
        if old.suspect {
            self.count_suspect(id, false);
        }
        Some(old)
    }

    /// Stores an operator's override of an instance's state, such as `draining`. Returns the
    /// override that it replaces.
    pub(super) fn insert_override(
        &mut self,
        key: InstanceKey,
        value: Override,
    ) -> Option<Override> {
        let old = self.remove_override(&key);
        self.hash.add(kind::OVERRIDE, &key, &value);
        self.charge(value.token.as_ref(), Usage::default(), Usage::of_override(&key, &value));
        self.move_timer(None, value.expires_at_ms, || Timer::Override(key.clone()));
        self.overrides.insert(key, value);
        old
    }

    pub(super) fn remove_override(&mut self, key: &InstanceKey) -> Option<Override> {
        let old = self.overrides.remove(key)?;
        self.hash.subtract(kind::OVERRIDE, key, &old);
        self.charge(old.token.as_ref(), Usage::of_override(key, &old), Usage::default());
        self.move_timer(old.expires_at_ms, None, || Timer::Override(key.clone()));
        Some(old)
    }

    /// Marks a host as drained (out of service), or clears the mark if `value` is `None`. Returns
    /// the previous value.
    pub(super) fn set_host_drain(
        &mut self,
        host: &HostName,
        value: Option<Override>,
    ) -> Option<Override> {
        let old = self.host_drains.remove(host);
        self.hash.change(kind::HOST_DRAIN, host, old.as_ref(), value.as_ref());
        if let Some(old) = &old {
            self.charge(old.token.as_ref(), Usage::of_host_drain(host, old), Usage::default());
        }
        if let Some(value) = value {
            self.charge(value.token.as_ref(), Usage::default(), Usage::of_host_drain(host, &value));
            self.host_drains.insert(host.clone(), value);
        }
        // The index of addresses has only the drained hosts.
        if let Some(record) = self.host_records.get(host).cloned() {
            self.insert_host_record(record);
        }
        old
    }

    /// Stores the record of a host, and returns the record that it replaces.
    pub(super) fn insert_host_record(&mut self, record: HostRecord) -> Option<HostRecord> {
        let old = self.remove_host_record(&record.name);
        self.hash.add(kind::HOST, &(), &record);
        self.charge(record.payer(), Usage::default(), Usage::of_host_record(&record));
        self.due.insert((record.expires_at_ms, Timer::Host(record.name.folded())));
        let is_drained = self.host_drains.contains_key(&record.name);
        self.host_records.insert(record, is_drained);
        old
    }

    pub(super) fn remove_host_record(&mut self, host: &HostName) -> Option<HostRecord> {
        let old = self.host_records.remove(host)?;
        self.hash.subtract(kind::HOST, &(), &old);
        self.charge(old.payer(), Usage::of_host_record(&old), Usage::default());
        self.due.remove(&(old.expires_at_ms, Timer::Host(old.name.folded())));
        Some(old)
    }

    /// Stores an operator's decision to allow or suspend evictions, for all apps or for a single
    /// app. Returns the previous decision for that scope.
    pub(super) fn insert_eviction_override(
        &mut self,
        scope: Scope,
        value: Override<EvictionMode>,
    ) -> Option<Override<EvictionMode>> {
        let old = self.remove_eviction_override(&scope);
        self.hash.add(kind::EVICTION_OVERRIDE, &scope, &value);
        self.move_timer(None, value.expires_at_ms, || Timer::EvictionOverride(scope.clone()));
        self.eviction_overrides.insert(scope, value);
        old
    }

    pub(super) fn remove_eviction_override(
        &mut self,
        scope: &Scope,
    ) -> Option<Override<EvictionMode>> {
        let old = self.eviction_overrides.remove(scope)?;
        self.hash.subtract(kind::EVICTION_OVERRIDE, scope, &old);
        self.move_timer(old.expires_at_ms, None, || Timer::EvictionOverride(scope.clone()));
        Some(old)
    }

    /// Inserts or replaces a lock request. Creates the lock or election if it does not exist yet.
    pub(super) fn insert_lock_request(&mut self, key: &LockKey, lock_request: Arc<LockRequest>) {
        if !self.locks.contains_key(key) {
            self.insert_lock(key.clone(), Revision(0));
        }
        let Some(lock) = self.locks.get_mut(key) else { return };
        let session = lock_request.by.session;
        let size = Usage::of_lock_request(key, &lock_request);
        let mut old_size = Usage::default();
        if let Some(old) = lock.lock_request(lock_request.since) {
            self.hash.subtract(kind::LOCK_REQUEST, key, old);
            old_size = Usage::of_lock_request(key, old);
        }
        self.hash.add(kind::LOCK_REQUEST, key, &lock_request);
        self.lock_requests.insert((lock_request.by.clone(), key.clone()), lock_request.since);
        Arc::make_mut(lock).insert(lock_request);
        self.charge_session(session, old_size, size);
    }

    pub(super) fn remove_lock_request(&mut self, key: &LockKey, lock_request: &LockRequest) {
        let Some(lock) = self.locks.get_mut(key) else { return };
        let Some(old) = Arc::make_mut(lock).remove(lock_request.since) else { return };
        self.hash.subtract(kind::LOCK_REQUEST, key, &old);
        self.charge_session(old.by.session, Usage::of_lock_request(key, &old), Usage::default());
        self.lock_requests.remove(&(old.by.clone(), key.clone()));
    }

    /// Inserts a lock or an election with an empty queue.
    pub(super) fn insert_lock(&mut self, key: LockKey, revision: Revision) {
        self.hash.add(kind::LOCK, &key, &revision);
        self.locks.insert(key, Arc::new(LockQueue::last_changed_at(revision)));
    }

    pub(super) fn set_lock_revision(&mut self, key: &LockKey, revision: Revision) {
        let Some(lock) = self.locks.get_mut(key) else { return };
        self.hash.change(kind::LOCK, key, Some(lock.revision), Some(revision));
        Arc::make_mut(lock).revision = revision;
    }

    /// Removes a lock or an election. Its queue must be empty.
    pub(super) fn remove_lock(&mut self, key: &LockKey) {
        let Some(lock) = self.locks.remove(key) else { return };
        debug_assert!(lock.is_empty(), "requests are removed before their lock");
        self.hash.subtract(kind::LOCK, key, &lock.revision);
    }

    /// Stores the state of self-preservation for `scope`: all instances, one app, or the sessions
    /// whose heartbeats arrive through one node. Returns the previous state.
    pub(super) fn insert_self_preservation(
        &mut self,
        scope: Scope,
        self_preservation: SelfPreservation,
    ) -> Option<SelfPreservation> {
        let old = self.remove_self_preservation(&scope);
        self.hash.add(kind::SELF_PRESERVATION, &scope, &self_preservation);
        self.preserved_scopes.insert(scope, self_preservation);
        old
    }

    pub(super) fn remove_self_preservation(&mut self, scope: &Scope) -> Option<SelfPreservation> {
        let old = self.preserved_scopes.remove(scope)?;
        self.hash.subtract(kind::SELF_PRESERVATION, scope, &old);
        Some(old)
    }

    /// Sets or removes a token. Returns the previous token of that name.
    pub(super) fn set_token(
        &mut self,
        name: &TokenName,
        token: Option<Arc<Token>>,
    ) -> Option<Arc<Token>> {
        let due_ms = |token: &Option<Arc<Token>>| token.as_ref().and_then(|token| token.due_ms());
        let mut access = Access::clone(&self.access);
        let due_after = due_ms(&token);
        let old = match token {
            Some(token) => {
                self.hash.add(kind::TOKEN, name, &token);
                access.tokens.insert(name.clone(), token)
            }
            None => access.tokens.remove(name),
        };
        old.iter().for_each(|old| self.hash.subtract(kind::TOKEN, name, old));
        self.move_timer(due_ms(&old), due_after, || Timer::Token(name.clone()));
        self.access = Arc::new(access);
        old
    }

    /// Sets the key that signs session ids. A cluster sets its key only once.
    pub(super) fn set_session_key(&mut self, key: SessionKey) {
        self.hash.add(kind::SESSION_KEY, &(), &key);
        self.access = Arc::new(Access { session_key: Some(key), ..Access::clone(&self.access) });
    }

    pub(super) fn remove_session_key(&mut self) {
        if let Some(key) = self.access.session_key {
            self.hash.subtract(kind::SESSION_KEY, &(), &key);
            self.access = Arc::new(Access { session_key: None, ..Access::clone(&self.access) });
        }
    }

    /// Caches a response for an idempotency key and sets the timer that removes it. Returns the
    /// response that was cached before, if any.
    pub(super) fn insert_cached_response(
        &mut self,
        key: IdempotencyKey,
        part: u32,
        cached: CachedResponse,
    ) -> Option<Arc<CachedResponse>> {
        self.hash.add(kind::CACHED_RESPONSE, &(&key, part), &cached);
        self.due.insert((cached.until_ms, Timer::CachedResponse(key.clone(), part)));
        self.charge(cached.token.as_ref(), Usage::default(), Usage::of_response(&cached));
        self.cached_responses.insert((key, part), Arc::new(cached))
    }

    pub(super) fn remove_cached_response(&mut self, key: &IdempotencyKey, part: u32) {
        let Some(old) = self.cached_responses.remove(&(key.clone(), part)) else { return };
        self.hash.subtract(kind::CACHED_RESPONSE, &(key, part), &*old);
        self.due.remove(&(old.until_ms, Timer::CachedResponse(key.clone(), part)));
        self.charge(old.token.as_ref(), Usage::of_response(&old), Usage::default());
    }

    /// Returns all records, in an order that [`super::CatalogBuilder`] accepts.
    pub fn records(&self) -> impl Iterator<Item = Record> + '_ {
        let clock = std::iter::once(Record::Clock(self.clock));
        let sessions =
            self.sessions.iter().map(|(id, s)| Record::Session { id: *id, value: s.clone() });
        let apps = self.apps.iter().flat_map(|(name, app)| {
            let record = Record::App { app: name.clone(), value: app.record.clone() };
            let instances = app.instances.iter().map(|(id, instance)| Record::Instance {
                key: InstanceKey::new(name.clone(), id.clone()),
                value: instance.clone(),
            });
            let documents = app.documents.iter().map(|(document, value)| Record::Document {
                app: name.clone(),
                name: document.clone(),
                value: value.clone(),
            });
            let ring =
                app.ring.iter().map(|ring| Record::Ring { app: name.clone(), value: ring.clone() });
            std::iter::once(record).chain(ring).chain(instances).chain(documents)
        });
        let overrides = self
            .overrides
            .iter()
            .map(|(key, value)| Record::Override { key: key.clone(), value: value.clone() });
        let sets = self.shard_sets.iter().flat_map(|(name, set)| {
            let record = Record::ShardSet { set: name.clone(), value: set.record.clone() };
            let shards = set.table.shards().map(|(shard, value)| Record::Shard {
                set: name.clone(),
                shard: shard.clone(),
                value: value.clone(),
            });
            std::iter::once(record).chain(shards)
        });
        let locks = self.locks.iter().flat_map(|(key, lock)| {
            let record = Record::LockQueue { lock: key.clone(), revision: lock.revision };
            let lock_requests = lock.lock_requests().map(|lock_request| Record::LockRequest {
                lock: key.clone(),
                value: lock_request.clone(),
            });
            std::iter::once(record).chain(lock_requests)
        });
        let cached =
            self.cached_responses.iter().map(|((key, part), cached)| Record::CachedResponse {
                key: key.clone(),
                part: *part,
                value: CachedResponse::clone(cached),
            });
        let preserved_scopes = self.preserved_scopes.iter().map(|(scope, self_preservation)| {
            Record::SelfPreservation { scope: scope.clone(), value: self_preservation.clone() }
        });
        let eviction_overrides = self.eviction_overrides.iter().map(|(scope, value)| {
            Record::EvictionOverride { scope: scope.clone(), value: value.clone() }
        });
        let host_drains = self
            .host_drains
            .iter()
            .map(|(host, value)| Record::HostDrain { host: host.clone(), value: value.clone() });
        let tokens = self
            .access
            .tokens
            .iter()
            .map(|(name, value)| Record::Token { name: name.clone(), value: value.clone() });
        let session_key = self.access.session_key.into_iter().map(Record::SessionKey);
        let marks = self.hash_marks.iter().map(|&(index, hash)| Record::HashMark { index, hash });
        clock
            .chain(sessions)
            .chain(apps)
            .chain(overrides)
            .chain(sets)
            .chain(locks)
            .chain(preserved_scopes)
            .chain(eviction_overrides)
            .chain(host_drains)
            .chain(self.host_records.all().cloned().map(Record::Host))
            .chain(self.keys.records())
            .chain(cached)
            .chain(tokens)
            .chain(session_key)
            .chain(marks)
    }
}

/// The result of [`Catalog::insert_instance`]: the stored instance, and whether its app has a ring
/// to update.
pub(super) struct Inserted {
    pub instance: Arc<Instance>,
    pub has_ring: bool,
}

fn change_record(app: &mut App, hash: &mut StateHash, change: impl FnOnce(&mut AppRecord)) {
    let before = app.record.clone();
    change(&mut app.record);
    hash.change_app(&app.name, Some(&before), Some(&app.record));
}

/// The data of a hash ring that is included in the state hash. The first value is the ring's epoch
/// (the revision of its last change). The second is a fingerprint of the rest of the ring.
pub(super) type RingHash = (Revision, u64);

fn hashed(ring: &Ring) -> RingHash {
    (ring.epoch(), ring.fingerprint())
}

/// Returns the [cluster time](super::Clock::cluster_ms) at which a shard set may scale down. If the
/// load stays low until then, the recommended number of workers is reduced.
pub(super) fn scaling_timer(record: &ShardSetRecord) -> Option<u64> {
    scaling::due_ms(record.config.scaling.as_ref()?, record.scaling.as_ref()?)
}

/// Returns the [cluster time](super::Clock::cluster_ms) at which an app without instances will be
/// deleted, if it is implicit or its policy says so. Returns `None` while the app has documents or
/// a ring, or provides the workers of a shard set.
pub(super) fn empty_app_timer(app: &App) -> Option<u64> {
    if !app.documents.is_empty() || app.ring.is_some() || app.worker_sets > 0 {
        return None;
    }
    let AppRecord { empty_since_ms, policy, .. } = &app.record;
    let delay_ms = policy.remove_when_empty_after_ms.or(app.record.default_removal_ms());
    Some(empty_since_ms.as_ref()?.saturating_add(delay_ms?))
}

impl PartialEq for Catalog {
    /// Compares only the records, since all other data is derived from them.
    fn eq(&self, other: &Self) -> bool {
        self.records().eq(other.records())
    }
}
