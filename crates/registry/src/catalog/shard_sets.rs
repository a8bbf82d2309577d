//! Keeps each shard set in sync with the live instances (invariants S6 and S11 in ARCHITECTURE.md).
//! A set either has static shards, or has one shard per instance of the apps that it selects. The
//! set's workers are the non-persistent instances of its `workers` app. [`crate::shards`] assigns
//! the shards to the workers.
//!
//! [`Catalog::finish_shard_set_changes`] updates the state hash and emits the events once, at the
//! end of each log entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use roster_probes::sometimes;

use super::apps::check;
use super::{ApplyResult, At, Catalog, Instance, Session, ShardSet, ShardSetRecord, State};
use crate::command::{
    CoveredApps, DeleteShardSet, Each, Put, PutShardSet, Rebalance, Rebalanced, Rejection, Release,
    ReleasedBy, ShardSetConfig,
};
use crate::events::{Address, Event, Reason, ShardHolder};
use crate::instance_profile::PackedProfile;
use crate::limits::SHARD_SETS_MAX;
use crate::names::{AppName, InstanceId, InstanceKey, Revision, ShardId, ShardSetName};
use crate::shards::scaling;
use crate::shards::{Changed, Shard, ShardTable, Surplus, Worker};

/// Seed for hashing shard and worker ids. All shard sets use the same seed.
const SEED: u64 = 0;

impl Catalog {
    pub(super) fn put_shard_set(&mut self, at: At, c: &PutShardSet) -> ApplyResult<Put> {
        let existing = self.shard_sets.get(&c.set);
        check(c.condition, existing.map(|set| set.record.revision), || {
            Rejection::ShardSetExists(c.set.clone())
        })?;
        self.known_app(&c.config.workers)?;
        let created = existing.is_none();
        let config = Arc::new(c.config.clone());
        if created && self.shard_sets.len() >= SHARD_SETS_MAX {
            return Err(Rejection::TooManyShardSets { limit: SHARD_SETS_MAX as u64 });
        }
        if created {
            let record = ShardSetRecord {
                config: config.clone(),
                revision: at.revision,
                // The epoch is the revision of the last change of the assignments. It does not
                // begin at 0: an earlier set may have had this name, and clients must not see
                // epochs go back.
                epoch: at.revision,
                scaling: None,
                without_workers_since_ms: None,
                token: self.touched.author.clone(),
            };
            let table = self.new_shard_table(&record);
            self.insert_shard_set(c.set.clone(), record, table);
        }
        let old = self.shard_sets.get(&c.set).map(|set| set.record.config.clone());
        let old = old.filter(|_| !created);
        if let Some(old) = &old {
            self.configure_shard_set(&c.set, config, at.revision);
            self.reconfigure(at, &c.set, old, &c.config);
        }
        self.cover(&c.set, old.as_deref(), &c.config);
        self.touch_shard_set(&c.set);
        Ok(Put { created })
    }

    pub(super) fn delete_shard_set(
        &mut self,
        c: &DeleteShardSet,
        events: &mut Vec<Event>,
    ) -> ApplyResult<()> {
        let revision = self.known_shard_set(&c.set)?.record.revision;
        check(c.condition, Some(revision), || Rejection::ShardSetExists(c.set.clone()))?;
        self.touched.shard_sets.remove(&c.set);
        // `remove_shard_set` subtracts each shard's current hash from the state hash. Changed
        // shards are rehashed only at the end of a log entry, so this is correct only because this
        // entry has not changed any shard.
        let Some(deleted) = self.remove_shard_set(&c.set) else {
            return Ok(());
        };
        for (shard, value) in deleted.table.shards() {
            if let Some(worker) = &value.holder {
                events.push(Event::AssignmentEnded {
                    set: c.set.clone(),
                    app: deleted.record.config.workers.clone(),
                    worker: worker.clone(),
                    shard: shard.clone(),
                    fencing_token: value.fencing_token,
                    reason: Reason::Operator,
                });
            }
        }
        Ok(())
    }

    pub(super) fn release(&mut self, at: At, c: &Release) -> ApplyResult<Each<()>> {
        self.known_shard_set(&c.set)?;
        let mut each = Vec::with_capacity(c.shards.len());
        let worker = match &c.by {
            ReleasedBy::Worker(worker) => Some(worker),
            ReleasedBy::Operator => None,
        };
        self.update_shard_table(&c.set, |table| {
            for (shard, fencing_token) in &c.shards {
                let released = table.release(at.revision, worker, shard, *fencing_token);
                sometimes!(released.is_err(), "a shard was released with an outdated token");
                each.push(released.map_err(|current| Rejection::StaleToken {
                    current: current.fencing_token,
                    holder: current.holder,
                }));
            }
        });
        Ok(each)
    }

    pub(super) fn rebalance(&mut self, at: At, c: &Rebalance) -> Rebalanced {
        let mut changed = 0;
        if self.clock.grace_until_ms.is_some() {
            sometimes!("a rebalance came in the grace period");
            return changed;
        }
        let mut by_workers = BTreeMap::new();
        for set in &c.sets {
            let Some(existing) = self.shard_sets.get(set) else { continue };
            let surplus = by_workers.entry(existing.record.config.workers.clone());
            let surplus = surplus.or_insert_with_key(|workers| self.surplus_of(workers));
            self.update_shard_table(set, |table| {
                surplus.subtract(table);
                changed += u64::from(table.rebalance(at.revision, surplus));
                surplus.add(table);
            });
        }
        changed
    }

    /// Returns the [`Surplus`] of an app's workers, summed over all shard sets that they work for.
    pub fn surplus_of(&self, workers: &AppName) -> Surplus {
        let mut surplus = Surplus::default();
        let sets = self.shard_sets.values().filter(|set| set.record.config.workers == *workers);
        sets.for_each(|set| surplus.add(&set.table));
        surplus
    }

    /// Updates the shard sets after a new instance has registered.
    ///
    /// Some sets have one shard for each instance that matches their selector, for example to
    /// divide up the work of polling the instances. Those sets get a new shard if the instance
    /// matches. If a set uses the instance's app for its workers, the instance joins that set as a
    /// worker.
    pub(super) fn add_to_shard_sets(&mut self, key: &InstanceKey, profile: &PackedProfile) {
        for set in self.sets_that(|config| config.covers(&key.app) && config.selects(profile)) {
            self.update_shard_table(&set, |table| table.add(&ShardId::from(key)));
        }
        self.update_in_shard_sets(key);
    }

    /// Updates the shard sets after an instance's profile (address, metadata and so on) has
    /// changed. This affects sets that have one shard for each instance that matches their
    /// selector. If the metadata changed, the instance may start or stop matching, so its shard is
    /// added or removed. If the address changed, the worker that holds the shard is notified.
    pub(super) fn change_shard(
        &mut self,
        key: &InstanceKey,
        before: &PackedProfile,
        now: &PackedProfile,
    ) {
        let has_moved = (before.ip(), before.port()) != (now.ip(), now.port());
        let differs =
            |config: &ShardSetConfig| has_moved || config.selects(before) != config.selects(now);
        let sets = self.sets_that(|config| config.covers(&key.app) && differs(config));
        for set in sets {
            let shard = ShardId::from(key);
            let is_selected = |set: &Arc<ShardSet>| set.record.config.selects(now);
            let is_selected = self.shard_sets.get(&set).is_some_and(is_selected);
            self.update_shard_table(&set, |table| {
                if is_selected {
                    table.add(&shard);
                    table.readdress(&shard);
                } else {
                    table.delete(&shard);
                }
            });
            self.remember_address(key, before);
        }
    }

    /// Remembers the address that an instance had before this log entry, so that
    /// [`Self::take_moved`] can tell whether the address changed.
    fn remember_address(&mut self, key: &InstanceKey, profile: &PackedProfile) {
        let addresses = &mut self.touched.addresses;
        addresses.entry(key.clone()).or_insert_with(|| Address::of(profile));
    }

    /// Returns the shards whose instances changed their address in the current log entry.
    fn take_moved(&mut self) -> BTreeSet<ShardId> {
        let addresses = std::mem::take(&mut self.touched.addresses);
        let has_moved = |(key, before): &(InstanceKey, Address)| {
            self.instance(key).is_some_and(|live| Address::of(&live.profile) != *before)
        };
        addresses.into_iter().filter(has_moved).map(|(key, _)| ShardId::from(&key)).collect()
    }

    /// Updates the weight, zone and availability of the worker `key`. The update applies to every
    /// shard set that uses the instances of this app as workers. If the instance is not yet a
    /// worker in such a set, it is added.
    pub(super) fn update_in_shard_sets(&mut self, key: &InstanceKey) {
        let sets = self.sets_that(|config| config.workers == key.app);
        if sets.is_empty() {
            return;
        }
        let Some(worker) = self.instance(key).and_then(|it| self.worker(key, it)) else { return };
        for set in sets {
            self.update_shard_table(&set, |table| table.put_worker(&key.id, worker.clone()));
        }
    }

    /// Removes an instance from all shard sets, both as a shard and as a worker. Returns each set
    /// in which it was a shard, with the worker that held that shard.
    pub(super) fn remove_from_shard_sets(
        &mut self,
        at: At,
        key: &InstanceKey,
        profile: &PackedProfile,
    ) -> Vec<ShardHolder> {
        let shard = ShardId::from(key);
        let mut held = Vec::new();
        for set in self.sets_that(|config| config.covers(&key.app) && config.selects(profile)) {
            self.remember_address(key, profile);
            let existing = self.shard_sets.get(&set).and_then(|set| set.table.shard(&shard));
            held.push(ShardHolder {
                set: set.clone(),
                holder: existing.and_then(|existing| existing.holder.clone()),
            });
            self.update_shard_table(&set, |table| table.delete(&shard));
        }
        for set in self.sets_that(|config| config.workers == key.app) {
            self.update_shard_table(&set, |table| table.remove_worker(at.revision, &key.id));
            self.touched.ended.insert((set, key.id.clone()));
        }
        held
    }

    /// Called at the end of a log entry to process the shard sets that the entry changed. Compares
    /// each changed shard with its previous state, and emits events for the differences. Also
    /// updates each set's epoch, which is the revision at which its assignments last changed.
    pub(super) fn finish_shard_set_changes(
        &mut self,
        at: At,
        by_operator: bool,
        events: &mut Vec<Event>,
    ) {
        let ended = std::mem::take(&mut self.touched.ended);
        let previous_workers = std::mem::take(&mut self.touched.previous_workers);
        let moved = self.take_moved();
        for name in std::mem::take(&mut self.touched.shard_sets) {
            let Some(set) = self.shard_sets.get_mut(&name) else { continue };
            let set = Arc::make_mut(set);
            let mut changes = set.table.finish(at.revision);
            add_moved(&mut changes, &moved, &set.table);
            let epoch = set.table.epoch();
            let counts = set.table.counts();
            let has_no_workers =
                counts.suspect > 0 || (counts.unassigned > 0 && counts.available_workers == 0);
            let workers = set.record.config.workers.clone();
            for Changed { shard, before, now } in &changes {
                self.rehash_shard(&name, shard, before.as_ref(), now.as_ref());
            }
            let by_operator = by_operator || previous_workers.contains_key(&name);
            sometimes!(counts.suspect > 0, "the holder of a shard was suspect");
            sometimes!(counts.pending > 0, "a shard waited for its holder's release");
            let why = |worker: &InstanceId| {
                if ended.contains(&(name.clone(), worker.clone())) {
                    Reason::WorkerLeft
                } else if by_operator {
                    Reason::Operator
                } else {
                    Reason::Released
                }
            };
            let before = previous_workers.get(&name).unwrap_or(&workers);
            for change in changes {
                let address = self.address_of(&change);
                let has_moved = moved.contains(&change.shard);
                let apps = (before, &workers);
                emit_assignment_changes(&name, apps, change, address, has_moved, why, events);
            }
            let scaling = self.scaled(&name);
            let now_ms = self.clock.wall_ms;
            self.change_shard_set(&name, |record| {
                record.epoch = epoch;
                record.scaling = scaling;
                let since_ms = record.without_workers_since_ms.unwrap_or(now_ms);
                record.without_workers_since_ms = has_no_workers.then_some(since_ms);
            });
        }
    }

    /// Returns the address of the instance that a changed shard refers to.
    ///
    /// A shard (a unit of work) can refer to a registered instance. The shard's worker is sent this
    /// address so that it can, for example, poll the instance. Returns `None` if the shard is
    /// unassigned or deleted.
    fn address_of(&self, change: &Changed) -> Option<Arc<Address>> {
        change.now.as_ref().filter(|shard| shard.holder.is_some() && !shard.deleted)?;
        let instance = self.instance(&change.shard.key()?)?;
        Some(Arc::new(Address::of(&instance.profile)))
    }

    /// Returns the recommended number of workers.
    fn scaled(&self, set: &ShardSetName) -> Option<scaling::ScalingState> {
        let set = self.shard_sets.get(set)?;
        let policy = set.record.config.scaling.as_ref()?;
        let shards = set.table.counts().shards as u64;
        Some(scaling::next(policy, set.record.scaling.as_ref(), shards, self.clock.cluster_ms))
    }

    /// Makes [`Self::finish_shard_set_changes`] process the set at the end of the current log
    /// entry.
    pub(super) fn touch_shard_set(&mut self, set: &ShardSetName) {
        self.touched.shard_sets.insert(set.clone());
    }

    /// Applies a changed configuration to the set's shard table: the number of workers per shard
    /// (`copies`), and the app that provides the workers.
    fn reconfigure(
        &mut self,
        at: At,
        set: &ShardSetName,
        old: &ShardSetConfig,
        new: &ShardSetConfig,
    ) {
        self.update_shard_table(set, |table| table.set_copies(new.copies));
        if old.workers == new.workers {
            return;
        }
        let workers = self.workers_in(&new.workers);
        self.update_shard_table(set, |table| {
            let previous_workers: Vec<_> = table.workers().map(|(id, _)| id.clone()).collect();
            previous_workers.iter().for_each(|id| table.remove_worker(at.revision, id));
            workers.iter().for_each(|(id, worker)| table.put_worker(id, worker.clone()));
        });
        self.touched.previous_workers.insert(set.clone(), old.workers.clone());
    }

    /// Adds the shards that the new configuration selects, and deletes those that it no longer
    /// selects.
    fn cover(&mut self, set: &ShardSetName, old: Option<&ShardSetConfig>, new: &ShardSetConfig) {
        let mut apps: Vec<_> = self.covered_by(new);
        let mut left = old.map_or_else(Vec::new, |old| self.covered_by(old));
        // Skip the apps that both configurations cover: unless the metadata filter changed, their
        // shards stay the same.
        if let Some(old) = old.filter(|old| old.metadata == new.metadata) {
            left.retain(|app| !new.covers(app));
            apps.retain(|app| !old.covers(app));
        }
        let is_in = |key: &InstanceKey, instance: &Instance| {
            new.covers(&key.app) && new.selects(&instance.profile)
        };
        let mut added = self.shards_in(&apps, is_in);
        let mut deleted = self.shards_in(&left, |key, instance| !is_in(key, instance));
        let before: BTreeSet<_> = old.into_iter().flat_map(ShardSetConfig::static_shards).collect();
        let now: BTreeSet<_> = new.static_shards().collect();
        added.extend(now.difference(&before).cloned());
        deleted.extend(before.difference(&now).cloned());
        self.update_shard_table(set, |table| {
            deleted.iter().for_each(|shard| table.delete(shard));
            added.iter().for_each(|shard| table.add(shard));
        });
    }

    fn covered_by(&self, config: &ShardSetConfig) -> Vec<AppName> {
        match &config.apps {
            CoveredApps::All => {
                self.apps.keys().filter(|app| config.covers(app)).cloned().collect()
            }
            CoveredApps::Apps(apps) => apps.iter().cloned().collect(),
        }
    }

    fn shards_in(
        &self,
        apps: &[AppName],
        wanted: impl Fn(&InstanceKey, &Instance) -> bool,
    ) -> Vec<ShardId> {
        let existing = apps.iter().filter_map(|name| Some((name, self.apps.get(name)?)));
        let instances = existing.flat_map(|(name, app)| {
            let key = |id: &InstanceId| InstanceKey::new(name.clone(), id.clone());
            app.instances.iter().map(move |(id, instance)| (key(id), instance))
        });
        let wanted = instances.filter(|(key, instance)| wanted(key, instance));
        wanted.map(|(key, _)| ShardId::from(&key)).collect()
    }

    fn workers_in(&self, app: &AppName) -> Vec<(InstanceId, Worker)> {
        let instances = self.apps.get(app).into_iter().flat_map(|existing| &existing.instances);
        instances
            .filter_map(|(id, instance)| {
                Some((
                    id.clone(),
                    self.worker(&InstanceKey::new(app.clone(), id.clone()), instance)?,
                ))
            })
            .collect()
    }

    /// Builds the [`Worker`] that represents an instance when shards are assigned. Returns `None`
    /// for a persistent instance. Such an instance sends no heartbeats, so the cluster could not
    /// detect its failure.
    fn worker(&self, key: &InstanceKey, instance: &Instance) -> Option<Worker> {
        let profile = &instance.profile;
        let is_persistent = self.session(instance.session).is_some_and(Session::is_persistent);
        (!is_persistent).then(|| Worker {
            weight: profile.weight(),
            zone: profile.zone().into(),
            available: self.state_of(key) == State::Up,
            // An override hides the state `suspect`, but the worker has still stopped.
            suspect: self.is_suspect(key),
        })
    }

    /// Creates a shard table that contains the set's workers but no shards yet.
    pub(super) fn new_shard_table(&self, record: &ShardSetRecord) -> ShardTable {
        let mut table = ShardTable::new(SEED, record.config.copies);
        for (id, worker) in self.workers_in(&record.config.workers) {
            table.put_worker(&id, worker);
        }
        table.set_epoch(record.epoch);
        table
    }

    /// Removes persistent instances from the worker lists of all shard sets, since they cannot be
    /// workers.
    ///
    /// Call this only after a snapshot is fully loaded. An instance's session determines whether
    /// the instance is persistent, and the sessions are loaded last.
    pub(super) fn remove_persistent_workers(&mut self) {
        for (name, mut set) in self.shard_sets.clone() {
            let workers = BTreeMap::from_iter(self.workers_in(&set.record.config.workers));
            let others =
                set.table.workers().map(|(id, _)| id).filter(|id| !workers.contains_key(*id));
            for id in Vec::from_iter(others.cloned()) {
                let table = &mut Arc::make_mut(&mut set).table;
                table.remove_worker(table.epoch(), &id);
            }
            self.shard_sets.insert(name, set);
        }
    }

    /// Restores a shard from a snapshot. Returns false if the set is missing or already contains
    /// the shard.
    pub(super) fn restore_shard(
        &mut self,
        set: &ShardSetName,
        shard: ShardId,
        value: Shard,
    ) -> bool {
        self.rehash_shard(set, &shard, None, Some(&value));
        let existing = self.shard_sets.get_mut(set);
        existing.is_some_and(|existing| {
            Arc::make_mut(existing).table.insert_record(shard, value).is_none()
        })
    }

    fn update_shard_table(&mut self, set: &ShardSetName, change: impl FnOnce(&mut ShardTable)) {
        if let Some(existing) = self.shard_sets.get_mut(set) {
            change(&mut Arc::make_mut(existing).table);
            self.touch_shard_set(set);
        }
    }

    pub(super) fn sets_that(&self, wanted: impl Fn(&ShardSetConfig) -> bool) -> Vec<ShardSetName> {
        // This function is called for every registration, and most clusters have no shard sets.
        // Creating an iterator takes longer than this check.
        if self.shard_sets.is_empty() {
            return Vec::new();
        }
        let sets = self.shard_sets.iter().filter(|(_, set)| wanted(&set.record.config));
        sets.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the name of a shard set that uses the app's instances as workers. If there are
    /// several such sets, returns the name that sorts first.
    pub(super) fn set_with_workers(&self, app: &AppName) -> Option<&ShardSetName> {
        let mut sets = self.shard_sets.iter();
        sets.find(|(_, set)| set.record.config.workers == *app).map(|(name, _)| name)
    }

    fn known_shard_set(&self, set: &ShardSetName) -> Result<&Arc<ShardSet>, Rejection> {
        self.shard_sets.get(set).ok_or_else(|| Rejection::UnknownShardSet(set.clone()))
    }

    pub fn shard_set(&self, set: &ShardSetName) -> Option<&Arc<ShardSet>> {
        self.shard_sets.get(set)
    }

    /// Returns all shard sets in name order.
    pub fn shard_sets(&self) -> impl Iterator<Item = (&ShardSetName, &Arc<ShardSet>)> {
        self.shard_sets.iter()
    }
}

/// Returns a shard's current assignment, or `None` if the shard is unassigned. The tuple contains:
///
/// - the worker that holds the shard,
/// - the fencing token,
/// - whether the shard is being revoked,
/// - whether the shard has lost its address. A shard that was created for an instance loses the
///   instance's address when the shard is deleted.
fn assignment<'a>(
    id: &ShardId,
    shard: Option<&'a Shard>,
) -> Option<(&'a InstanceId, Revision, bool, bool)> {
    let shard = shard?;
    let revoking = shard.next.is_some() || shard.deleted;
    // A static shard has no address to lose.
    let has_lost_address = shard.deleted && id.key().is_some();
    Some((shard.holder.as_ref()?, shard.fencing_token, revoking, has_lost_address))
}

/// Extends `changes` with the shards whose instances have a new address, so that the workers
/// holding those shards are notified. Skips shards that are already in `changes`, which must be
/// sorted by shard id.
fn add_moved(changes: &mut Vec<Changed>, moved: &BTreeSet<ShardId>, table: &ShardTable) {
    let is_unchanged =
        |shard: &&ShardId| changes.binary_search_by(|change| change.shard.cmp(shard)).is_err();
    let moved = moved.iter().filter(is_unchanged).filter_map(|shard| {
        let record = table.shard(shard).filter(|record| !record.deleted)?;
        let before = Some(record.clone());
        let now = Some(record.clone());
        Some(Changed { shard: shard.clone(), before, now })
    });
    let moved: Vec<_> = moved.collect();
    changes.extend(moved);
}

/// Emits events for the workers that lose or gain a shard when the shard's record changes.
///
/// A set's workers are the instances of one app. `app_before` provided the workers before this log
/// entry, and `app` provides them now. The two differ only if the entry switched the set to another
/// app.
fn emit_assignment_changes(
    set: &ShardSetName,
    (app_before, app): (&AppName, &AppName),
    change: Changed,
    address: Option<Arc<Address>>,
    has_moved: bool,
    why: impl Fn(&InstanceId) -> Reason,
    events: &mut Vec<Event>,
) {
    let Changed { shard, before, now } = change;
    let [before, now] = [&before, &now].map(|record| assignment(&shard, record.as_ref()));
    if before == now && !has_moved {
        return;
    }
    if let Some((worker, fencing_token, ..)) = before
        && now.is_none_or(|(holder, ..)| holder != worker)
    {
        events.push(Event::AssignmentEnded {
            set: set.clone(),
            app: app_before.clone(),
            worker: worker.clone(),
            shard: shard.clone(),
            fencing_token,
            reason: why(worker),
        });
    }
    if let Some((worker, fencing_token, revoking, _)) = now {
        events.push(Event::AssignmentPut {
            set: set.clone(),
            app: app.clone(),
            worker: worker.clone(),
            shard,
            fencing_token,
            revoking,
            address,
        });
    }
}
