//! Rebuilds a catalogue from the records of a snapshot. The records arrive sorted by key. The
//! threads that decode the records also compute their hashes.

use std::sync::Arc;

use imbl::OrdSet;

use super::{App, Catalog, Clock, Inconsistent, Instance, Record, Session, StateHash};
use crate::names::{AppName, InstanceId, InstanceKey, SessionId};
use crate::quota::Usage;

/// A batch of records with the sum of their hashes. Batches can be hashed in parallel.
#[derive(Debug, Default)]
pub struct HashedRecords {
    pub(super) records: Vec<Record>,
    pub(super) hash: StateHash,
}

impl HashedRecords {
    pub fn new(records: Vec<Record>) -> Self {
        let mut hash = StateHash::default();
        records.iter().for_each(|record| hash.add_record(record));
        Self { records, hash }
    }

    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }
}

/// Builds a catalogue from the records of a snapshot.
#[derive(Debug, Default)]
pub struct CatalogBuilder {
    /// The catalogue so far. Sessions and instances are inserted later, all together.
    catalog: Catalog,
    /// Hash of the records added so far.
    hash: StateHash,
    /// Sessions added so far, in order.
    sessions: Vec<(SessionId, Session)>,
    /// True once all session records have been read. Session records must be consecutive, so any
    /// later session record is an error.
    has_all_sessions: bool,
    /// The app from the most recent app record. Instance records that follow belong to this app.
    app: Option<Arc<AppName>>,
    /// The instances of `app` read so far. They are inserted in bulk once the app's instance
    /// records end.
    instances: Vec<(InstanceId, Arc<Instance>)>,
    /// The session of each instance, in the order of the records. [`Self::finish`] uses this list
    /// to attach the instances to their sessions.
    held: Vec<(SessionId, Arc<AppName>, InstanceId)>,
}

impl CatalogBuilder {
    /// Adds the next record. Fails if the record is a duplicate, is out of order, or refers to a
    /// record that has not been added. This method does not check that an instance's session
    /// exists; [`Catalog::verify_records`] does.
    pub fn add(&mut self, record: Record) -> Result<(), Inconsistent> {
        self.add_all(HashedRecords::new(vec![record]))
    }

    /// Adds a batch of records that have already been hashed. Fails in the same cases as
    /// [`Self::add`].
    pub fn add_all(&mut self, hashed: HashedRecords) -> Result<(), Inconsistent> {
        for record in hashed.records {
            if !self.insert_record(record) {
                let why = "a record is duplicated, is out of order, or refers to a missing record";
                return Err(Inconsistent(why.into()));
            }
        }
        self.hash.add_hash(hashed.hash);
        Ok(())
    }

    /// Adds a record. Returns false if it is a duplicate, is out of order, or refers to a missing
    /// record.
    fn insert_record(&mut self, record: Record) -> bool {
        if !matches!(record, Record::Session { .. } | Record::Instance { .. }) {
            self.finish_block();
        }
        let catalog = &mut self.catalog;
        match record {
            Record::Session { id, value } => self.place_session(id, value),
            Record::Instance { key, value } => self.place_instance(key, value),
            Record::Clock(clock) => {
                let is_first = catalog.clock == Clock::default();
                catalog.clock = clock;
                is_first
            }
            Record::App { app, value } => {
                let is_new = !catalog.apps.contains_key(&app);
                if is_new {
                    catalog.insert_app(app.clone(), value);
                    self.app = catalog.apps.get(&app).map(|app| app.name.clone());
                }
                is_new
            }
            Record::Document { app, name, value } => {
                catalog.document(&app, &name).is_none()
                    && catalog.insert_document(&app, name, value).is_some()
            }
            Record::Override { key, value } => {
                catalog.apps.contains_key(&key.app) && catalog.insert_override(key, value).is_none()
            }
            Record::Ring { app, value } => {
                let is_new = catalog.apps.get(&app).is_some_and(|entry| entry.ring.is_none());
                catalog.set_ring(&app, Some(value));
                is_new
            }
            Record::ShardSet { set, value } => {
                let is_new = !catalog.shard_sets.contains_key(&set)
                    && catalog.apps.contains_key(&value.config.workers);
                if is_new {
                    let table = catalog.new_shard_table(&value);
                    catalog.insert_shard_set(set, value, table);
                }
                is_new
            }
            Record::Shard { set, shard, value } => catalog.restore_shard(&set, shard, value),
            Record::LockQueue { lock, revision } => {
                let is_new = !catalog.locks.contains_key(&lock);
                if is_new {
                    catalog.insert_lock(lock, revision);
                }
                is_new
            }
            Record::LockRequest { lock, value } => {
                let queue = catalog.locks.get(&lock);
                let is_new = queue.is_some_and(|queue| queue.lock_request(value.since).is_none())
                    && catalog.lock_request_of(&value.by, &lock).is_none()
                    && self.sessions.binary_search_by_key(&value.by.session, |(id, _)| *id).is_ok();
                catalog.insert_lock_request(&lock, value);
                is_new
            }
            Record::SelfPreservation { scope, value } => {
                catalog.has_scope(&scope)
                    && catalog.insert_self_preservation(scope, value).is_none()
            }
            Record::EvictionOverride { scope, value } => {
                catalog.has_scope(&scope)
                    && catalog.insert_eviction_override(scope, value).is_none()
            }
            Record::HostDrain { host, value } => {
                catalog.set_host_drain(&host, Some(value)).is_none()
            }
            Record::Host(value) => catalog.insert_host_record(value).is_none(),
            Record::Key { key, value } => catalog.set_key(&key, Some(value)).is_none(),
            Record::Tombstone { key, revision } => {
                catalog.set_tombstone(&key, Some(revision)).is_none()
            }
            Record::KeysCompacted(revision) => catalog.set_keys_compacted(revision).is_none(),
            Record::LockDelay { key, value } => catalog.set_lock_delay(&key, Some(value)).is_none(),
            Record::CachedResponse { key, part, value } => {
                catalog.insert_cached_response(key, part, value).is_none()
            }
            Record::Token { name, value } => catalog.set_token(&name, Some(value)).is_none(),
            Record::SessionKey(key) => {
                let is_new = catalog.access.session_key.is_none();
                catalog.set_session_key(key);
                is_new
            }
            Record::HashMark { index, hash } => {
                let rises = catalog.hash_marks.last().is_none_or(|(last, _)| *last < index);
                catalog.hash_marks.push_back((index, hash));
                rises
            }
        }
    }

    /// Adds a session record. Returns false if the record is out of order. Session records must be
    /// consecutive and sorted by id.
    fn place_session(&mut self, id: SessionId, value: Session) -> bool {
        let is_next =
            !self.has_all_sessions && self.sessions.last().is_none_or(|(last, _)| *last < id);
        if is_next {
            self.sessions.push((id, value.without_derived()));
        }
        is_next
    }

    /// Adds an instance record to the builder. Returns false if the record is out of order. An
    /// app's instance records must be consecutive and sorted by id, and must follow the records of
    /// the app and its ring.
    fn place_instance(&mut self, key: InstanceKey, value: Arc<Instance>) -> bool {
        let Some(app) = self.app.as_ref().filter(|app| ***app == key.app) else { return false };
        let is_next = match self.instances.last() {
            Some((last, _)) => *last < key.id,
            None => self.catalog.apps.get(&key.app).is_some_and(|app| app.instances.is_empty()),
        };
        if is_next {
            self.held.push((value.session, app.clone(), key.id.clone()));
            self.instances.push((key.id, value));
        }
        is_next
    }

    /// Adds the data collected from consecutive session or instance records to the catalogue.
    /// Builds the set of suspect sessions (expired but not evicted yet), and inserts the collected
    /// instances into their app.
    fn finish_block(&mut self) {
        let catalog = &mut self.catalog;
        if !self.has_all_sessions && !self.sessions.is_empty() {
            self.has_all_sessions = true;
            let suspects = self.sessions.iter().filter(|(_, session)| session.suspect);
            catalog.suspects = suspects.map(|(id, _)| *id).collect();
        }
        let mut instances = std::mem::take(&mut self.instances);
        let app = self.app.as_ref().and_then(|name| catalog.apps.get_mut(&**name));
        if let Some(app) = app.filter(|_| !instances.is_empty()) {
            let app = Arc::make_mut(app);
            instances.iter_mut().for_each(|(_, instance)| share(app, instance));
            let states = instances.iter().map(|(_, live)| (live.own_state(&catalog.suspects), 1));
            app.counts = states.collect();
            let bytes = instances.iter().map(|(id, live)| Usage::of_instance(id, live).bytes);
            app.instance_bytes = bytes.sum();
            catalog.instances += instances.len() as u64;
            app.instances = instances.into_iter().collect();
        }
    }

    /// Returns the catalogue, even if records are missing. The caller can detect references to
    /// missing records with [`Catalog::verify_records`].
    pub fn finish(mut self) -> Catalog {
        self.finish_block();
        self.held.sort_unstable();
        let mut sessions = self.sessions.iter_mut().peekable();
        let mut held = OrdSet::new();
        for (id, app, instance) in self.held {
            while sessions.next_if(|(other, _)| *other < id).is_some() {}
            let session = sessions.peek_mut().filter(|(other, _)| *other == id);
            let is_private =
                session.is_some_and(|(_, stored)| stored.set_instance(&app, &instance));
            if !is_private {
                held.insert((id, InstanceKey::new(AppName::clone(&app), instance)));
            }
        }
        let mut catalog = Catalog {
            sessions: self.sessions.into_iter().collect(),
            held,
            hash: self.hash,
            ..self.catalog
        };
        catalog.remove_persistent_workers();
        catalog.agents = catalog.recomputed_agents();
        catalog.host_users = catalog.recomputed_host_users();
        catalog.sessions_with_options = catalog.recomputed_sessions_with_options();
        catalog.ledger = catalog.recomputed_ledger();
        catalog
    }
}

/// Deduplicates the instance's version, zone and metadata keys with those of the app's other
/// instances, to save memory.
fn share(app: &mut App, instance: &mut Arc<Instance>) {
    // The instance was just decoded and is not shared yet, so this does not copy it.
    app.shapes.share(&mut Arc::make_mut(instance).profile);
}
