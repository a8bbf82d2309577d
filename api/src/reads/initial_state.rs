//! The initial state of a watch: the objects that exist at one revision, written in chunks.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use roster_probes::limit;
use roster_registry::catalog::{App, Catalog, Instance, ShardSet};
use roster_registry::events::{Address, Event, InstanceState, Kind, Kinds};
use roster_registry::eviction::Scope;
use roster_registry::names::{
    AppName, DocumentName, InstanceId, InstanceKey, KeyName, LockKey, Revision, ShardId,
    ShardSetName, TokenName,
};
use roster_registry::shards::Incoming;
use roster_registry::version::Version;
use roster_wire::name_watch::NamesView;
use smol_str::SmolStr;
use tokio::time::Instant;

use crate::convert::event::{Frames, Mark};
use crate::error::ApiError;
use crate::http::budget::{Budget, Claim, Resource};
use crate::reads::background::{INLINE_BYTES_MAX, INLINE_ITEMS_MAX, YieldTimer};
use crate::reads::pinned_versions::PinnedVersion;
use crate::reads::watch_options::WatchOptions;
use crate::state::Api;

/// Size in bytes at which buffered events are sent as one chunk of the response body.
pub(crate) const CHUNK_BYTES: usize = 32 * 1024;

/// Maximum time to spend on one chunk of the initial state, even if the chunk is still small.
const CHUNK_TIME: Duration = Duration::from_millis(50);

/// Maximum number of instances to write between two checks of the time. They share one lookup.
const INSTANCES_PER_STEP: usize = 32;

/// How many times larger than other responses a name watch's initial state may be before it is
/// written on the low-priority threads. Those get no CPU time while a whole fleet reconnects, and agents
/// whose watch does not load would keep reconnecting.
const NAME_WATCH_INLINE_FACTOR: u8 = 8;

/// An initial state that a watch has not finished sending.
pub(crate) struct InitialState {
    pub revision: Revision,
    /// Selects the objects.
    options: Arc<WatchOptions>,
    version: Arc<PinnedVersion>,
    /// True if the state is so small that it is not worth a switch to the background threads.
    is_small: bool,
    /// `None` until the first marker is written.
    position: Option<Box<Position>>,
    /// The description that a name watch sends with the last marker.
    names: Option<Box<NamesView>>,
}

impl InitialState {
    pub fn new(
        api: &Api,
        options: Arc<WatchOptions>,
        version: &Arc<Version>,
        names: Option<NamesView>,
    ) -> Self {
        Self {
            revision: version.revision(),
            is_small: is_small(&options, &version.catalog),
            options,
            version: api.pinned_versions().keep(version),
            position: None,
            names: names.map(Box::new),
        }
    }

    /// Writes the next chunk to `frames`, which must be empty. Returns what remains to be written.
    ///
    /// Large states are written on the low-priority threads, since thousands of watchers may
    /// request them at the same time.
    ///
    /// # Errors
    /// Fails if the node is overloaded, or if the state has changed too much to retain this
    /// version.
    pub async fn write(mut self, api: &Api, frames: &mut Frames) -> Result<Option<Self>, ApiError> {
        let mut chunk = Frames::new(self.options.format);
        if self.position.is_none() {
            self.position = Some(Box::default());
            chunk.mark(&Mark::InitialStateBegin(self.revision));
        }
        let is_small = self.is_small;
        let write = self.write_objects(chunk, api.registry.budget.clone());
        let (chunk, rest) = if is_small { write.await } else { api.run_when_free(write).await? }?;
        *frames = chunk;
        Ok(rest)
    }

    async fn write_objects(
        mut self,
        frames: Frames,
        budget: Budget,
    ) -> Result<(Frames, Option<Self>), ApiError> {
        let version = self.version.get().ok_or_else(|| {
            ApiError::overloaded("too much has changed since the initial state began")
        })?;
        let position = self.position.take().unwrap_or_default();
        let mut writer =
            Writer { options: &self.options, catalog: &version.catalog, position, frames };
        let is_complete = writer.write_chunk().await;
        let Writer { mut position, mut frames, .. } = writer;
        if is_complete {
            frames.mark(&Mark::InitialStateEnd {
                at: self.revision,
                began_after: version.catalog.clock().began_after,
                names: self.names,
            });
            return Ok((frames, None));
        }
        position.work.claim(&budget)?;
        self.position = Some(position);
        Ok((frames, Some(self)))
    }
}

/// Returns whether a watch selects only a few apps and instances. A name watch may also select a few
/// owners of keys, but no election, whose queue can be long.
fn is_small(options: &WatchOptions, catalog: &Catalog) -> bool {
    let interest = &options.interest;
    let is_plain = match interest.names {
        Some(_) => interest.locks.as_ref().is_some_and(BTreeSet::is_empty),
        None => interest.kinds == Kinds::from_iter([Kind::App, Kind::Instance]),
    };
    let Some(names) = interest.apps.as_ref().filter(|_| is_plain && options.wanted.is_all()) else {
        return false;
    };
    let mut items = names.len();
    let mut bytes = 0;
    for (name, app) in names.iter().filter_map(|name| catalog.app_entry(name)) {
        items += app.instances.len();
        bytes += app.instance_bytes;
        if app.worker_sets > 0 && interest.kinds.has(Kind::Worker) {
            let sets = catalog.shard_sets().filter(|(_, set)| has_assignments(options, set, name));
            items += sets.map(|(_, set)| set.table.shard_count()).sum::<usize>();
        }
    }
    let factor = if interest.names.is_some() { NAME_WATCH_INLINE_FACTOR } else { 1 };
    items <= limit!(INLINE_ITEMS_MAX) * usize::from(factor)
        && bytes <= INLINE_BYTES_MAX * u64::from(factor)
}

/// Returns whether the assignments of `set` are among the objects of `app`. A name watch gets them
/// only if the set routes keys.
fn has_assignments(options: &WatchOptions, set: &ShardSet, app: &AppName) -> bool {
    let config = &set.record.config;
    config.workers == *app && (options.interest.names.is_none() || config.settings.route_keys)
}

/// A watch's progress in sending the initial state: the current app, and the last instance and
/// document of that app that were sent.
#[derive(Default)]
struct Position {
    app: Option<AppName>,
    ring: bool,
    id: Option<InstanceId>,
    document: Option<DocumentName>,
    work: Work,
    /// Tracks which locks and elections have been sent. They are sent after the apps in the initial
    /// state.
    locks: Locks,
    /// The scope of the last alarm that was sent: all instances, an app or a node. An alarm reports
    /// that the cluster is slowing down evictions. When a watch sends its initial state, it sends
    /// locks before alarms, and alarms before tokens.
    alarm: Option<Scope>,
    token: Option<TokenName>,
    key: Option<KeyName>,
}

/// A watch's progress in sending the locks and elections of the initial state.
#[derive(Default)]
enum Locks {
    #[default]
    NotBegun,
    /// The queue of `lock` is being sent to the client, one entry at a time. `last` is the revision
    /// at which the most recently sent entry joined the queue.
    Sending {
        lock: LockKey,
        last: Option<Revision>,
    },
    Done,
}

/// Tracks a watch's progress while it sends an app's shard assignments as part of the initial
/// state. Holds the current shard set and worker, and the workers and shards still to be sent.
#[derive(Default)]
struct Work {
    set: Option<ShardSetName>,
    /// Workers of `set` whose assignments are still to be sent, excluding the current `worker`.
    workers: VecDeque<InstanceId>,
    worker: Option<InstanceId>,
    /// Shards assigned to `worker` and not sent yet.
    shards: VecDeque<ShardId>,
    /// Counts the memory used by the `workers` and `shards` queues against the caller's limit. The
    /// memory is counted while the watch waits for the client to read.
    claim: Option<Claim>,
}

/// A writer for a watch's initial state. It continues writing from `position`.
struct Writer<'a> {
    options: &'a WatchOptions,
    catalog: &'a Catalog,
    position: Box<Position>,
    frames: Frames,
}

impl<'a> Writer<'a> {
    /// Writes about [`CHUNK_BYTES`] of the initial state; returns true if nothing is left to write.
    async fn write_chunk(&mut self) -> bool {
        let began = Instant::now();
        let mut timer = YieldTimer::within(Duration::MAX);
        // A selective filter may take long to fill a chunk. The time bound lets the token's other
        // work run between chunks.
        while !self.is_full() && began.elapsed() < CHUNK_TIME {
            let _ = timer.maybe_yield().await;
            let written = self.write_next_ring()
                || self.write_next_instances()
                || self.write_next_document()
                || self.write_next_assignment()
                || self.write_next_app()
                || self.write_next_lock_request()
                || self.write_next_alarm()
                || self.write_next_token()
                || self.write_next_key();
            if !written {
                return true;
            }
        }
        false
    }

    fn is_full(&self) -> bool {
        self.frames.len() >= limit!(CHUNK_BYTES)
    }

    fn wants(&self, kind: Kind) -> bool {
        self.options.interest.kinds.has(kind)
    }

    /// Returns the app whose objects are currently being written to the watch stream.
    fn app(&self) -> Option<(&'a AppName, &'a Arc<App>)> {
        self.catalog.app_entry(self.position.app.as_ref()?)
    }

    fn next_app(&self) -> Option<(&'a AppName, &'a Arc<App>)> {
        let after = self.position.app.as_ref();
        let Some(apps) = &self.options.interest.apps else {
            let readable = &self.options.interest.readable;
            return self.catalog.apps_after(after).find(|(name, _)| readable.covers(name.as_str()));
        };
        let from = after.map_or(Unbounded, Excluded);
        // Apps of the filter that do not exist are skipped.
        apps.range::<AppName, _>((from, Unbounded)).find_map(|name| self.catalog.app_entry(name))
    }

    /// Moves to the next app and writes its `AppPut` event if the watch includes app events;
    /// returns false if there is no next app.
    fn write_next_app(&mut self) -> bool {
        if !self.options.interest.kinds.has_app_scoped() {
            return false;
        }
        let Some((name, app)) = self.next_app() else { return false };
        if self.wants(Kind::App) {
            let policy = app.record.policy.clone();
            let created = false;
            let put = Event::AppPut { app: name.clone(), policy, created };
            self.frames.initial_event(app.record.revision, Kind::App, &put);
        }
        *self.position = Position { app: Some(name.clone()), ..Position::default() };
        true
    }

    /// Writes the app's hash ring to the watch stream. Returns false if the app has no ring, if the
    /// watch excludes rings, or if the ring has already been written.
    fn write_next_ring(&mut self) -> bool {
        if self.position.ring || !self.wants(Kind::Ring) {
            return false;
        }
        let Some((name, app)) = self.app() else { return false };
        let Some(ring) = &app.ring else { return false };
        let put = Event::RingPut { app: name.clone(), ring: ring.clone() };
        self.frames.initial_event(ring.epoch(), Kind::Ring, &put);
        self.position.ring = true;
        true
    }

    /// Writes the app's next instances, at most [`INSTANCES_PER_STEP`]. Returns false if no
    /// instances are left.
    fn write_next_instances(&mut self) -> bool {
        if !self.wants(Kind::Instance) && !self.wants(Kind::Shard) {
            return false;
        }
        let Some((name, app)) = self.app() else { return false };
        let after = self.position.id.as_ref();
        if let Some(id) = &self.options.interest.id {
            let only = app.instances.get_key_value(id.as_str()).filter(|_| after.is_none());
            return only.map(|(id, instance)| self.write_instance(name, id, instance)).is_some();
        }
        let count = if self.options.wanted.is_costly() { 1 } else { INSTANCES_PER_STEP };
        let from = after.map_or(Unbounded, Excluded);
        let mut has_written = false;
        for (id, instance) in app.instances.range::<_, InstanceId>((from, Unbounded)).take(count) {
            self.write_instance(name, id, instance);
            has_written = true;
            if self.is_full() {
                break;
            }
        }
        has_written
    }

    /// Writes an instance, and the shard that represents it, as far as the watch selects them.
    fn write_instance(&mut self, app: &AppName, id: &InstanceId, instance: &Arc<Instance>) {
        let key = InstanceKey::new(app.clone(), id.clone());
        let state = self.catalog.state_of_live(&key, instance);
        let wanted = &self.options.wanted;
        let matches = wanted.is_all() || wanted.matches(app, id, instance, state.as_str());
        let ttl_ms = self.catalog.session(instance.session).map_or(0, |session| session.ttl_ms());
        let now = InstanceState { instance: instance.clone(), state };
        let put = Event::InstancePut {
            key,
            now,
            ttl_ms,
            before: None,
            override_reason: SmolStr::default(),
        };
        if self.wants(Kind::Instance) && matches {
            self.frames.initial_event(instance.revision, Kind::Instance, &put);
        }
        if self.wants(Kind::Shard) {
            self.frames.initial_event(Revision(instance.incarnation.0), Kind::Shard, &put);
        }
        self.position.id = Some(id.clone());
    }

    /// Writes the app's next document; returns false if there is none.
    fn write_next_document(&mut self) -> bool {
        if !self.wants(Kind::Document) {
            return false;
        }
        let Some((app_name, app)) = self.app() else { return false };
        let after = self.position.document.as_ref();
        let next = match &self.options.interest.id {
            None => app.documents_after(after).next(),
            Some(id) => app.documents.get_key_value(id.as_str()).filter(|_| after.is_none()),
        };
        let Some((name, document)) = next else { return false };
        let app = app_name.clone();
        let name = name.clone();
        let document = document.clone();
        self.position.document = Some(name.clone());
        let revision = document.revision;
        let put = Event::DocumentPut { app, name, document };
        self.frames.initial_event(revision, Kind::Document, &put);
        true
    }

    /// Writes the next holder or waiter of a lock or election. Returns false if none are left. In
    /// the initial state, locks and elections are written after all apps.
    fn write_next_lock_request(&mut self) -> bool {
        if !self.options.interest.kinds.intersects(Kinds::locks()) {
            return false;
        }
        loop {
            let finished = match &mut self.position.locks {
                Locks::NotBegun => None,
                Locks::Sending { lock, last } => {
                    let queue = self.catalog.lock(lock);
                    let next = queue.and_then(|queue| queue.lock_requests_after(*last).next());
                    if let Some(lock_request) = next.cloned() {
                        *last = Some(lock_request.since);
                        // The event's revision is the request's last change: when its owner acquired
                        // the lock or, for a waiter, when it joined the queue.
                        let revision = lock_request.fencing_token.unwrap_or(lock_request.since);
                        let put = Event::LockRequestPut { lock: lock.clone(), lock_request };
                        self.frames.initial_event(revision, lock.kind.into(), &put);
                        return true;
                    }
                    Some(lock.clone())
                }
                Locks::Done => return false,
            };
            self.position.locks = match self.next_lock(finished.as_ref()) {
                Some(lock) => Locks::Sending { lock, last: None },
                None => Locks::Done,
            };
        }
    }

    fn next_lock(&self, after: Option<&LockKey>) -> Option<LockKey> {
        let interest = &self.options.interest;
        let found = |key: &LockKey| {
            let wanted = interest.kinds.has(key.kind.into())
                && interest.readable.covers(key.name.as_str())
                && interest.id.as_ref().is_none_or(|id| *id == key.name.as_str());
            (wanted && self.catalog.lock(key).is_some()).then(|| key.clone())
        };
        match &interest.locks {
            Some(locks) => {
                let from = after.map_or(Unbounded, Excluded);
                locks.range::<LockKey, _>((from, Unbounded)).find_map(found)
            }
            None => self.catalog.all_locks_after(after).find_map(found),
        }
    }

    /// Writes the next key; returns false if there is none. Keys are the last part of the initial
    /// state.
    fn write_next_key(&mut self) -> bool {
        let Some(keys) = &self.options.interest.keys else { return false };
        let after = self.position.key.clone();
        let Some((key, entry)) = self.catalog.keys_after(keys, after.as_ref()).next() else {
            return false;
        };
        let put = Event::KeyPut { key: key.clone(), entry: entry.clone() };
        self.frames.initial_event(entry.revision, Kind::Key, &put);
        self.position.key = Some(key.clone());
        true
    }

    /// Writes the next access token; returns false if there is none.
    fn write_next_token(&mut self) -> bool {
        if !self.wants(Kind::Token) {
            return false;
        }
        let from = self.position.token.as_ref().map_or(Unbounded, Excluded);
        let tokens = self.catalog.access().tokens.range::<_, TokenName>((from, Unbounded));
        let mut tokens = tokens.map(|(name, token)| {
            (name, token, Event::TokenPut { name: name.clone(), grants: token.grants.clone() })
        });
        let interest = &self.options.interest;
        let Some((name, token, put)) = tokens.find(|(.., put)| interest.matches_event(put)) else {
            return false;
        };
        self.frames.initial_event(token.revision, Kind::Token, &put);
        self.position.token = Some(name.clone());
        true
    }

    /// Writes the next self-preservation alarm (a warning that many instances have expired at
    /// once). Returns false if no alarms are left. In the initial state, alarms are written after
    /// locks and elections.
    fn write_next_alarm(&mut self) -> bool {
        let scopes = self.catalog.preserved_scopes_after(self.position.alarm.as_ref());
        let mut alarms = scopes.map(|(scope, self_preservation)| {
            let scope = scope.clone();
            let self_preservation = self_preservation.clone();
            (scope.clone(), self_preservation.since, Event::AlarmPut { scope, self_preservation })
        });
        let next = alarms.find(|(.., put)| self.options.interest.matches_event(put));
        let Some((scope, since, put)) = next else { return false };
        self.frames.initial_event(since, Kind::Alarm, &put);
        self.position.alarm = Some(scope);
        true
    }

    /// Writes the next shard assigned to one of the app's workers; returns false if there is none.
    fn write_next_assignment(&mut self) -> bool {
        let wants_held = self.wants(Kind::Worker);
        let wants_incoming = self.wants(Kind::Handover);
        if !wants_held && !wants_incoming {
            return false;
        }
        let Some(app) = &self.position.app else { return false };
        let work = &mut self.position.work;
        loop {
            let set =
                work.set.as_ref().and_then(|name| Some((name, self.catalog.shard_set(name)?)));
            if let (Some((name, set)), Some(worker), Some(shard)) =
                (set, &work.worker, work.shards.pop_front())
            {
                let Some(value) = set.table.shard(&shard) else { continue };
                let live = shard.key().filter(|_| !value.deleted);
                let live = live.and_then(|key| self.catalog.instance(&key));
                let address = live.map(|live| Arc::new(Address::of(&live.profile)));
                let key_shards = set.record.config.key_shards();
                let set = name.clone();
                let app = app.clone();
                let incoming = value.incoming().filter(|(next, _)| *next == worker);
                let worker = worker.clone();
                match incoming {
                    Some((_, Incoming { mode, fencing_token })) if wants_incoming => {
                        let put = Event::HandoverPut {
                            set,
                            app,
                            worker,
                            shard,
                            fencing_token,
                            mode,
                            address,
                        };
                        self.frames.initial_event(fencing_token, Kind::Handover, &put);
                    }
                    None if wants_held => {
                        let fencing_token = value.fencing_token;
                        let revoking = value.is_revoking();
                        let put = Event::AssignmentPut {
                            set,
                            app,
                            worker,
                            shard,
                            fencing_token,
                            revoking,
                            address,
                            key_shards,
                        };
                        self.frames.initial_event(fencing_token, Kind::Worker, &put);
                    }
                    Some(_) | None => continue,
                }
                return true;
            }
            if !work.advance(self.options, self.catalog, app) {
                return false;
            }
        }
    }
}

impl Work {
    /// Charges the caller's memory quota for the worker ids and shard ids that the watch has yet to
    /// send. The ids come from a snapshot of the state, but may stay in memory after that snapshot
    /// is dropped.
    fn claim(&mut self, budget: &Budget) -> Result<(), ApiError> {
        if self.claim.is_none() && self.workers.len() + self.shards.len() > limit!(INLINE_ITEMS_MAX)
        {
            let workers = self.workers.iter().map(InstanceId::as_str);
            let ids = workers.chain(self.shards.iter().map(ShardId::as_str));
            let bytes = ids.map(|id| size_of::<ShardId>() + id.len()).sum();
            self.claim = Some(budget.claim(Resource::Traffic, bytes)?);
        }
        Ok(())
    }

    /// Selects the next worker whose assignments are to be sent. If the current shard set has no
    /// workers left, selects the next shard set instead. Returns false if no shard sets are left.
    fn advance(&mut self, options: &WatchOptions, catalog: &Catalog, app: &AppName) -> bool {
        self.claim = None;
        let set = self.set.as_ref().and_then(|name| catalog.shard_set(name));
        if let (Some(set), Some(worker)) = (set, self.workers.pop_front()) {
            let held = set.table.of_worker(&worker).into_iter();
            self.shards = held.chain(set.table.incoming_of(&worker)).cloned().collect();
            self.worker = Some(worker);
            return true;
        }
        let wanted = |name: &ShardSetName| {
            options.set.as_ref().is_none_or(|set| set == name)
                && self.set.as_ref().is_none_or(|last| name > last)
        };
        let mut sets = catalog.shard_sets();
        let next = sets.find(|(name, set)| has_assignments(options, set, app) && wanted(name));
        let Some((name, set)) = next else { return false };
        let is_requested = |worker: &&InstanceId| {
            options.interest.id.as_ref().is_none_or(|id| *id == worker.as_str())
        };
        let workers = set.table.workers().map(|(worker, _)| worker);
        self.workers = workers.filter(is_requested).cloned().collect();
        self.set = Some(name.clone());
        true
    }
}
