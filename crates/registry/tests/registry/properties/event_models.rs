//! Compares the state that a watcher reconstructs from events with the real one.
//!
//! The events must result in the same state after every entry. So a watcher can start with the
//! state at any revision and follow the events from there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use roster_registry::catalog::{At, Catalog, Document};
use roster_registry::events::{Address, Event, InstanceState, Reason};
use roster_registry::eviction::{Scope, SelfPreservation};
use roster_registry::lock::{LockQueue, LockRequest, Mode};
use roster_registry::names::{
    AppName, DocumentName, Incarnation, InstanceId, InstanceKey, LockKey, LockKind, Revision,
    ShardId, ShardSetName,
};
use roster_registry::ring::Ring;
use roster_registry::shards::{Incoming, Shard};

/// The documents, reconstructed from events.
pub type Documents = BTreeMap<(AppName, DocumentName), Arc<Document>>;

pub fn documents_of(catalog: &Catalog) -> Documents {
    let each = |(app, name, document): (&AppName, &DocumentName, &Arc<Document>)| {
        ((app.clone(), name.clone()), document.clone())
    };
    catalog
        .apps_after(None)
        .flat_map(|(app, known)| known.documents_after(None).map(move |(n, d)| (app, n, d)))
        .map(each)
        .collect()
}

pub fn apply_document_events(documents: &mut Documents, events: &[Event]) {
    for event in events {
        match event {
            Event::DocumentPut { app, name, document } => {
                documents.insert((app.clone(), name.clone()), document.clone());
            }
            Event::DocumentDeleted { app, name, .. } => {
                let deleted = documents.remove(&(app.clone(), name.clone()));
                assert!(deleted.is_some(), "{app}/{name} was deleted twice");
            }
            Event::AppDeleted { app, .. } => {
                assert!(
                    documents.keys().all(|(of, _)| of != app),
                    "{app} went before its documents"
                );
            }
            _ => {}
        }
    }
}

/// The instances, reconstructed from events.
#[derive(Default)]
pub struct Instances {
    incarnations: BTreeMap<InstanceKey, Incarnation>,
    last: BTreeMap<InstanceKey, InstanceState>,
    alarms: BTreeMap<Scope, SelfPreservation>,
    begun: BTreeSet<(InstanceKey, Incarnation)>,
}

impl Instances {
    pub fn apply_events(&mut self, events: &[Event]) {
        let mut shards_gone = Vec::new();
        let mut deleted = Vec::new();
        for event in events {
            match event {
                Event::InstancePut { key, now, before, .. } => {
                    assert_eq!(before.as_ref(), self.last.get(key), "{key} as in its last event");
                    let instance = &now.instance;
                    let incarnation =
                        *self.incarnations.entry(key.clone()).or_insert(instance.incarnation);
                    assert_eq!(
                        incarnation, instance.incarnation,
                        "{key} was replaced without an end"
                    );
                    self.last.insert(key.clone(), now.clone());
                    if event.puts_shard() {
                        // After a change of address, the registration is already in `begun`.
                        self.begun.insert((key.clone(), incarnation));
                    }
                }
                Event::InstanceDeleted { key, last, .. } => {
                    let incarnation = &last.instance.incarnation;
                    assert_eq!(
                        self.incarnations.remove(key),
                        Some(*incarnation),
                        "{key} ended twice"
                    );
                    assert_eq!(
                        self.last.remove(key).as_ref(),
                        Some(last),
                        "{key} as in its last event"
                    );
                    deleted.push((key, incarnation));
                }
                Event::AlarmPut { scope, self_preservation } => {
                    let known = self.alarms.insert(scope.clone(), self_preservation.clone());
                    assert_ne!(
                        known.as_ref(),
                        Some(self_preservation),
                        "duplicate event for {scope:?}"
                    );
                }
                Event::AlarmEnded { scope, self_preservation, .. } => {
                    assert_eq!(self.alarms.remove(scope).as_ref(), Some(self_preservation));
                }
                Event::ShardDeleted { key, incarnation, .. } => {
                    shards_gone.push((key, incarnation));
                }
                _ => {}
            }
        }
        assert_eq!(deleted, shards_gone, "instances and shards go together");
    }

    /// Checks that the instances reconstructed from events match the catalogue.
    pub fn assert_matches(&self, catalog: &Catalog) {
        let mut count = 0;
        for (name, app) in catalog.apps_after(None) {
            for (id, instance) in &app.instances {
                let key = InstanceKey::new(name.clone(), id.clone());
                assert_eq!(self.incarnations.get(&key), Some(&instance.incarnation), "{key}");
                let seen =
                    InstanceState { instance: instance.clone(), state: catalog.state_of(&key) };
                assert_eq!(self.last.get(&key), Some(&seen), "{key}");
                assert!(self.begun.contains(&(key, instance.incarnation)), "a life without begin");
                count += 1;
            }
        }
        assert_eq!(self.incarnations.len(), count, "an instance without an end event");
        let on: BTreeMap<_, _> = catalog
            .preserved_scopes()
            .map(|(scope, self_preservation)| (scope.clone(), self_preservation.clone()))
            .collect();
        assert_eq!(self.alarms, on);
    }
}

/// The rings, reconstructed from events.
#[derive(Default)]
pub struct Rings {
    rings: BTreeMap<AppName, Arc<Ring>>,
    /// The revision of the last change (the epoch) of each app's ring. Retained after the ring is
    /// deleted.
    epochs: BTreeMap<AppName, Revision>,
}

impl Rings {
    /// Updates the model with the events of one log entry, `at`.
    pub fn apply_events(&mut self, at: At, events: &[Event]) {
        for event in events {
            match event {
                Event::RingPut { app, ring } => {
                    assert_eq!(ring.epoch(), at.revision, "{app}");
                    let last = self.epochs.insert(app.clone(), ring.epoch());
                    assert!(last < Some(ring.epoch()), "duplicate event for the ring of {app}");
                    self.rings.insert(app.clone(), ring.clone());
                }
                Event::RingDeleted { app, .. } => {
                    assert!(self.rings.remove(app).is_some(), "{app} had no ring");
                }
                Event::AppDeleted { app, .. } => {
                    assert!(!self.rings.contains_key(app), "{app} went before its ring");
                }
                _ => {}
            }
        }
    }

    /// Checks that the rings reconstructed from events match the catalogue.
    pub fn assert_matches(&self, catalog: &Catalog) {
        let apps = catalog.apps_after(None);
        let rings: BTreeMap<_, _> =
            apps.filter_map(|(name, app)| Some((name.clone(), app.ring.clone()?))).collect();
        assert_eq!(self.rings, rings);
    }
}

/// A shard as its holder knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Task {
    /// The app whose instances are the shard set's workers.
    app: AppName,
    worker: InstanceId,
    fencing_token: Revision,
    revoking: bool,
    address: Option<Address>,
}

/// The shard sets, reconstructed from events, with the fencing tokens and assignments seen so far.
#[derive(Default)]
pub struct Work {
    tasks: BTreeMap<(ShardSetName, ShardId), Task>,
    /// The shards that their next workers have been told of.
    incoming: BTreeMap<(ShardSetName, ShardId), Task>,
    /// The last fencing token of each shard. Retained after the assignment ends.
    fencing_tokens: BTreeMap<(ShardSetName, ShardId), Revision>,
    /// The last epoch (version) of each shard set, and its shards at that epoch. Retained after the
    /// set is deleted.
    assigned: BTreeMap<ShardSetName, (Revision, Vec<(ShardId, Shard)>)>,
}

impl Work {
    /// Updates the model with the events of one log entry, `at`.
    pub fn apply_events(&mut self, at: At, events: &[Event]) {
        // The fencing tokens of the handovers that this entry completes.
        let mut granted = BTreeMap::new();
        for event in events {
            match event {
                Event::HandoverPut { set, app, worker, shard, fencing_token, address, .. } => {
                    let task = Task {
                        app: app.clone(),
                        worker: worker.clone(),
                        fencing_token: *fencing_token,
                        revoking: false,
                        address: address.as_deref().cloned(),
                    };
                    let known = self.incoming.insert((set.clone(), shard.clone()), task);
                    assert_eq!(
                        known.map_or(at.revision, |it| it.fencing_token),
                        *fencing_token,
                        "{shard}"
                    );
                }
                Event::HandoverEnded { set, worker, shard, fencing_token, reason, .. } => {
                    let known = self.incoming.remove(&(set.clone(), shard.clone()));
                    let known = known.unwrap_or_else(|| panic!("no handover of {shard} of {set}"));
                    assert_eq!((&known.worker, &known.fencing_token), (worker, fencing_token));
                    if *reason == Reason::HandedOver {
                        granted.insert((set, shard, worker), *fencing_token);
                    }
                }
                Event::AssignmentPut {
                    set,
                    app,
                    worker,
                    shard,
                    fencing_token,
                    revoking,
                    address,
                    ..
                } => {
                    let task = Task {
                        app: app.clone(),
                        worker: worker.clone(),
                        fencing_token: *fencing_token,
                        revoking: *revoking,
                        address: address.as_deref().cloned(),
                    };
                    let new_token = granted.remove(&(set, shard, worker)).unwrap_or(at.revision);
                    self.put(new_token, (set.clone(), shard.clone()), task);
                }
                Event::AssignmentEnded { set, app, worker, shard, fencing_token, .. } => {
                    let known = self.tasks.remove(&(set.clone(), shard.clone()));
                    let known = known.unwrap_or_else(|| panic!("{shard} of {set} ended twice"));
                    let ended = (app, worker, fencing_token);
                    assert_eq!((&known.app, &known.worker, &known.fencing_token), ended, "{shard}");
                }
                _ => {}
            }
        }
        assert!(granted.is_empty(), "completed without an assignment: {granted:?}");
    }

    /// Records an assignment. Checks that a shard has one holder at a time, and that each new
    /// holder gets a higher fencing token, which is `new_token`.
    fn put(&mut self, new_token: Revision, key: (ShardSetName, ShardId), task: Task) {
        let known = self.tasks.get(&key);
        assert_ne!(known, Some(&task), "duplicate event for {key:?}");
        if let Some(known) = known {
            assert_eq!((&known.app, &known.worker), (&task.app, &task.worker), "{key:?}");
        }
        if known.is_none_or(|known| known.fencing_token != task.fencing_token) {
            assert_eq!(task.fencing_token, new_token, "the token of {key:?}");
            let last = self.fencing_tokens.insert(key.clone(), task.fencing_token);
            assert!(last < Some(task.fencing_token), "the grant of {key:?} did not rise");
        }
        self.tasks.insert(key, task);
    }

    /// Checks that the assignments reconstructed from events match the catalogue after the log
    /// entry `at`, and that holders are alive. Also checks that every change of a set's assignments
    /// raises the set's version (epoch).
    pub fn assert_matches(&mut self, at: At, catalog: &Catalog) {
        let mut tasks = BTreeMap::new();
        let mut incoming = BTreeMap::new();
        for (name, set) in catalog.shard_sets() {
            let app = &set.record.config.workers;
            for (shard, value) in set.table.shards() {
                let Some(worker) = &value.holder else { continue };
                let key = InstanceKey::new(app.clone(), worker.clone());
                assert!(catalog.instance(&key).is_some(), "{key} holds {shard} of {name}");
                let revoking = value.is_revoking();
                let app = app.clone();
                let worker = worker.clone();
                let fencing_token = value.fencing_token;
                let live = shard.key().filter(|_| !value.deleted);
                let live = live.and_then(|key| catalog.instance(&key));
                let address = live.map(|live| Address::of(&live.profile));
                let task = Task { app, worker, fencing_token, revoking, address };
                if let Some((next, Incoming { fencing_token, .. })) = value.incoming() {
                    let task = Task {
                        worker: next.clone(),
                        fencing_token,
                        revoking: false,
                        ..task.clone()
                    };
                    incoming.insert((name.clone(), shard.clone()), task);
                }
                tasks.insert((name.clone(), shard.clone()), task);
            }
            let shards = set.table.shards().map(|(id, shard)| (id.clone(), shard.clone()));
            self.assigned(at, name, (set.record.epoch, shards.collect()));
        }
        assert_eq!(self.tasks, tasks);
        assert_eq!(self.incoming, incoming);
    }

    fn assigned(&mut self, at: At, set: &ShardSetName, now: (Revision, Vec<(ShardId, Shard)>)) {
        let epoch = now.0;
        let Some(before) = self.assigned.insert(set.clone(), now.clone()) else { return };
        assert!(before.0 <= epoch, "the epoch of {set} went back to {epoch}");
        assert!(before == now || epoch == at.revision, "{set} changed within its epoch {epoch}");
    }
}

/// The locks, reconstructed from events, and the largest fencing tokens seen.
#[derive(Default)]
pub struct Locks {
    lock_requests: BTreeMap<(LockKey, Revision), LockRequest>,
    /// The highest fencing token of each lock. Retained after the lock is deleted, because a lock
    /// with the same name may be created later.
    newest: BTreeMap<LockKey, Revision>,
}

impl Locks {
    /// Updates the model with the events of one log entry, `at`.
    pub fn apply_events(&mut self, at: At, events: &[Event]) {
        for event in events {
            match event {
                Event::LockRequestPut { lock, lock_request } => self.put(at, lock, lock_request),
                Event::LockRequestEnded { lock, lock_request, .. } => {
                    let known = self.lock_requests.remove(&(lock.clone(), lock_request.since));
                    assert_eq!(
                        known,
                        Some(without_retry_fields(lock_request)),
                        "{lock}: end of an unknown request"
                    );
                }
                _ => {}
            }
        }
    }

    /// Records a lock request. Checks that a new holder's fencing token is higher than all earlier
    /// ones; only in shared mode may it equal the latest.
    fn put(&mut self, at: At, lock: &LockKey, lock_request: &LockRequest) {
        let reported = without_retry_fields(lock_request);
        let known = self.lock_requests.insert((lock.clone(), lock_request.since), reported.clone());
        assert_ne!(known.as_ref(), Some(&reported), "duplicate event for {lock}");
        let held = known.as_ref().and_then(|known| known.fencing_token);
        if let Some(known) = &known {
            assert_eq!((&known.by, known.mode), (&lock_request.by, lock_request.mode), "{lock}");
            assert!(
                held.is_none() || held == lock_request.fencing_token,
                "{lock} lost a fencing_token: {lock_request:?}"
            );
        } else {
            assert_eq!(lock_request.since, at.revision, "{lock} began late: {lock_request:?}");
        }
        let Some(fencing_token) = lock_request.fencing_token.filter(|_| held.is_none()) else {
            return;
        };
        assert_eq!(fencing_token, at.revision, "the token of {lock} is its revision");
        let newest = self.newest.insert(lock.clone(), fencing_token);
        let grew = newest < Some(fencing_token);
        assert!(
            grew || newest == Some(fencing_token) && lock_request.mode == Mode::Shared,
            "{lock}: {lock_request:?}"
        );
    }

    /// Checks that the locks reconstructed from events match the catalogue. Also checks that
    /// holders come before waiters, that several holders all hold in shared mode, and that no
    /// request waits although it could hold the lock.
    pub fn assert_matches(&self, catalog: &Catalog) {
        let mut lock_requests = BTreeMap::new();
        for (key, lock) in locks_of(catalog) {
            let each: Vec<_> = lock.lock_requests().collect();
            lock_requests
                .extend(each.iter().map(|c| ((key.clone(), c.since), without_retry_fields(c))));
            let holding =
                each.iter().take_while(|lock_request| lock_request.fencing_token.is_some()).count();
            let (holders, waiters) = each.split_at(holding);
            assert!(
                waiters.iter().all(|lock_request| lock_request.fencing_token.is_none()),
                "{key} was passed on"
            );
            let shared = holders.iter().all(|lock_request| lock_request.mode == Mode::Shared);
            assert!(holding == 1 || holding > 1 && shared, "{holding} hold {key}");
            if let Some(first) = waiters.first() {
                assert!(!(shared && first.mode == Mode::Shared), "{key}: {first:?} could hold");
            }
        }
        assert_eq!(self.lock_requests, lock_requests);
    }
}

/// Returns a copy with `last_request` and `is_retried` cleared for comparisons, because a retried
/// request changes these fields without an event.
fn without_retry_fields(lock_request: &LockRequest) -> LockRequest {
    LockRequest { last_request: 0, is_retried: false, ..lock_request.clone() }
}

/// Returns all locks with their keys.
pub fn locks_of(catalog: &Catalog) -> impl Iterator<Item = (LockKey, &Arc<LockQueue>)> {
    [LockKind::Lock, LockKind::Election].into_iter().flat_map(move |kind| {
        let locks = catalog.locks_after(kind, None);
        locks.map(move |(name, lock)| (LockKey::new(kind, name.clone()), lock))
    })
}
