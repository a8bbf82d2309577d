//! Keeps each shard set in sync with the live instances (invariants S6 and S11 in ARCHITECTURE.md).
//! A set either has static shards, or has one shard per instance of the apps that it selects. The
//! set's workers are the non-persistent instances of its `workers` app. [`crate::shards`] assigns
//! the shards to the workers.
//!
//! [`Catalog::finish_shard_set_changes`] updates the state hash and emits the events once, at the
//! end of each log entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use roster_probes::sometimes;
use smol_str::SmolStr;

use super::apps::check;
use super::shard_events::{EventContext, add_moved};
use super::{ApplyResult, At, Catalog, Instance, Session, ShardSet, ShardSetRecord, State};
use crate::command::{
    CoveredApps, DeleteShardSet, Each, MoveShards, Put, PutShardSet, ReadyShards, Rebalance,
    Rebalanced, Rejection, Release, ReleasedBy, Retried, RetryShards, SHARD_SETTINGS_SINCE,
    SetCosts, ShardSetConfig,
};
use crate::events::{Address, Event, Reason, ShardHolder};
use crate::instance_profile::PackedProfile;
use crate::names::{AppName, InstanceId, InstanceKey, ShardId, ShardSetName};
use crate::shards::scaling;
use crate::shards::{
    Changed, Cost, CostSource, Departure, MoveError, Shard, ShardTable, Surplus, Traits, Worker,
};

/// Seed for hashing shard and worker ids. All shard sets use the same seed.
const SEED: u64 = 0;

impl Catalog {
    pub(super) fn put_shard_set(&mut self, at: At, c: &PutShardSet) -> ApplyResult<Put> {
        let existing = self.shard_sets.get(&c.set);
        check(c.condition, existing.map(|set| set.record.revision), || {
            Rejection::ShardSetExists(c.set.clone())
        })?;
        self.known_app(&c.config.workers)?;
        if let Some(existing) = existing {
            check_key_routing(&c.set, &existing.record.config, &c.config)?;
        }
        let created = existing.is_none();
        let config = Arc::new(c.config.clone());
        let limit = self.limits().shard_sets;
        if created && self.shard_sets.len() >= limit {
            return Err(Rejection::TooManyShardSets { limit: limit as u64 });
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
                failing_workers: OrdMap::new(),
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
        let app = &deleted.record.config.workers;
        let context = EventContext {
            set: &c.set,
            key_shards: deleted.record.config.key_shards(),
            app_before: app,
            app,
            why: &|_| Reason::Operator,
        };
        for (shard, value) in deleted.table.shards() {
            let change = Changed { shard: shard.clone(), before: Some(value.clone()), now: None };
            context.emit(&change, None, false, events);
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
                let error = c.errors.get(shard).map(SmolStr::as_str);
                let released = table.release(at.revision, worker, shard, *fencing_token, error);
                sometimes!(released.is_err(), "a shard was released with an outdated token");
                each.push(released.map_err(|current| stale_token(*current)));
            }
        });
        Ok(each)
    }

    pub(super) fn ready_shards(&mut self, c: &ReadyShards) -> ApplyResult<Each<()>> {
        self.known_shard_set(&c.set)?;
        let mut each = Vec::with_capacity(c.shards.len());
        self.update_shard_table(&c.set, |table| {
            for (shard, fencing_token) in &c.shards {
                let ready = table.ready(&c.worker, shard, *fencing_token, c.delay_ms);
                each.push(ready.map_err(|current| stale_token(*current)));
            }
        });
        Ok(each)
    }

    pub(super) fn move_shards(&mut self, at: At, c: &MoveShards) -> ApplyResult<()> {
        let table = self.table_with(&c.set, &c.shards)?;
        let Some(worker) = &c.to else {
            self.update_shard_table(&c.set, |table| c.shards.iter().for_each(|it| table.unpin(it)));
            return Ok(());
        };
        if let Some(left_ms) = self.grace_left_ms() {
            return Err(Rejection::ShardsInGracePeriod { left_ms });
        }
        table.check_pins(c.shards.iter(), worker).map_err(|why| match why {
            MoveError::Unavailable => Rejection::WorkerUnavailable { worker: worker.clone() },
            MoveError::Full { limit } => Rejection::WorkerFull { worker: worker.clone(), limit },
        })?;
        self.update_shard_table(&c.set, |table| {
            c.shards.iter().for_each(|shard| table.pin(at.revision, shard, worker));
        });
        Ok(())
    }

    pub(super) fn retry_shards(&mut self, c: &RetryShards) -> ApplyResult<Retried> {
        self.table_with(&c.set, c.shards.iter().flatten())?;
        let mut retried = 0;
        self.update_shard_table(&c.set, |table| {
            retried = match &c.shards {
                Some(shards) => shards.iter().filter(|shard| table.retry(shard)).count(),
                None => table.retry_all(),
            };
        });
        Ok(retried as u64)
    }

    pub(super) fn set_costs(&mut self, c: &SetCosts) {
        self.update_shard_table(&c.set, |table| {
            c.costs.iter().for_each(|(shard, cost)| table.set_cost(shard, *cost));
        });
    }

    /// Returns the table of a set, after checking that it has all of `shards`.
    fn table_with<'a>(
        &self,
        set: &ShardSetName,
        shards: impl IntoIterator<Item = &'a ShardId>,
    ) -> ApplyResult<&ShardTable> {
        let table = &self.known_shard_set(set)?.table;
        match shards.into_iter().find(|id| table.shard(id).is_none_or(|shard| shard.deleted)) {
            Some(shard) => Err(Rejection::UnknownShard { set: set.clone(), shard: shard.clone() }),
            None => Ok(table),
        }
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
        self.sets_with_workers(workers).for_each(|(_, set)| surplus.add(&set.table));
        surplus
    }

    /// Updates the shard sets after a new instance has registered.
    ///
    /// Some sets have one shard for each instance that matches their selector, for example to
    /// divide up the work of polling the instances. Those sets get a new shard if the instance
    /// matches. If a set uses the instance's app for its workers, the instance joins that set as a
    /// worker.
    pub(super) fn add_to_shard_sets(&mut self, key: &InstanceKey, profile: &PackedProfile) {
        for set in
            self.sets_that(&key.app, |config| config.covers(&key.app) && config.selects(profile))
        {
            self.add_instance_shard(&set, &ShardId::from(key), profile);
        }
        self.update_in_shard_sets(key);
    }

    /// Adds the shard of an instance to a set, or updates its weight and zone.
    fn add_instance_shard(&mut self, set: &ShardSetName, shard: &ShardId, profile: &PackedProfile) {
        let Some(existing) = self.shard_sets.get(set) else { return };
        let traits = instance_traits(&existing.record.config, profile);
        self.update_shard_table(set, |table| table.add(shard, traits));
    }

    /// Returns the weight and the zone that a shard has in a set with the given configuration.
    pub(super) fn traits_of(&self, config: &ShardSetConfig, shard: &ShardId) -> Traits {
        if config.settings.balances_counts() {
            return Traits::default();
        }
        if let Some(instance) = shard.key().and_then(|key| self.instance(&key)) {
            return instance_traits(config, &instance.profile);
        }
        let weight = config.weights.get(shard).copied().unwrap_or(Cost::saturating(Cost::UNIT));
        let weight = (config.settings.cost == CostSource::Weight).then_some(weight);
        Traits { weight, zone: SmolStr::default() }
    }

    /// Updates the shard sets after an instance's profile (address, metadata and so on) has
    /// changed. This affects sets that have one shard for each instance that matches their
    /// selector. If the metadata changed, the instance may start or stop matching, so its shard is
    /// added or removed. If the address changed, the worker that holds the shard is notified. A new
    /// weight or zone may move the shard.
    pub(super) fn change_shard(
        &mut self,
        key: &InstanceKey,
        before: &PackedProfile,
        now: &PackedProfile,
    ) {
        let has_moved = (before.ip(), before.port()) != (now.ip(), now.port());
        let differs = |config: &ShardSetConfig| {
            has_moved
                || config.selects(before) != config.selects(now)
                || instance_traits(config, before) != instance_traits(config, now)
        };
        let sets = self.sets_that(&key.app, |config| config.covers(&key.app) && differs(config));
        for set in sets {
            let shard = ShardId::from(key);
            let is_selected = |set: &Arc<ShardSet>| set.record.config.selects(now);
            let is_selected = self.shard_sets.get(&set).is_some_and(is_selected);
            if is_selected {
                self.add_instance_shard(&set, &shard, now);
                self.update_shard_table(&set, |table| table.readdress(&shard));
            } else {
                self.update_shard_table(&set, |table| table.delete(&shard));
            }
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
        let sets = self.sets_that(&key.app, |config| config.workers == key.app);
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
        reason: &Reason,
    ) -> Vec<ShardHolder> {
        let shard = ShardId::from(key);
        let mut held = Vec::new();
        for set in
            self.sets_that(&key.app, |config| config.covers(&key.app) && config.selects(profile))
        {
            self.remember_address(key, profile);
            let existing = self.shard_sets.get(&set).and_then(|set| set.table.shard(&shard));
            held.push(ShardHolder {
                set: set.clone(),
                holder: existing.and_then(|existing| existing.holder.clone()),
            });
            self.update_shard_table(&set, |table| table.delete(&shard));
        }
        let departure = match reason {
            Reason::Expired { silent_ms } => Departure::Crashed { silent_ms: *silent_ms },
            Reason::Replaced { .. } => Departure::Crashed { silent_ms: 0 },
            _ => Departure::Left,
        };
        for set in self.sets_that(&key.app, |config| config.workers == key.app) {
            self.update_shard_table(&set, |table| {
                table.remove_worker(at.revision, &key.id, departure);
            });
            self.touched.ended.insert((set, key.id.clone()));
        }
        held
    }

    /// Called at the end of a log entry to process the shard sets that the entry changed. Compares
    /// each changed shard with its previous state, and emits events for the differences. Also
    /// updates each set's epoch, which is the revision at which its assignments last changed.
    /// `release_reason` is the reason why a worker that stays in its set has lost a shard.
    pub(super) fn finish_shard_set_changes(
        &mut self,
        at: At,
        release_reason: &Reason,
        events: &mut Vec<Event>,
    ) {
        let ended = std::mem::take(&mut self.touched.ended);
        let previous_workers = std::mem::take(&mut self.touched.previous_workers);
        let moved = self.take_moved();
        for name in std::mem::take(&mut self.touched.shard_sets) {
            let Some(set) = self.shard_sets.get_mut(&name) else { continue };
            let set = Arc::make_mut(set);
            let mut changes = self.ledger.tracking(set, |table| table.finish(at.revision));
            add_moved(&mut changes, &moved, &set.table);
            let epoch = set.table.epoch();
            let counts = set.table.counts();
            let has_no_workers = counts.suspect > 0
                || counts.over_limit > 0
                || (set.table.assignable() > 0 && counts.available_workers == 0);
            let failing_workers = set.table.worker_failures().clone();
            let workers = set.record.config.workers.clone();
            let key_shards = set.record.config.key_shards();
            for Changed { shard, before, now } in &changes {
                self.rehash_shard(&name, shard, before.as_ref(), now.as_ref());
            }
            let app_before = previous_workers.get(&name);
            sometimes!(counts.suspect > 0, "the holder of a shard was suspect");
            sometimes!(counts.pending > 0, "a shard waited for its holder's release");
            let why = |worker: &InstanceId| {
                if ended.contains(&(name.clone(), worker.clone())) {
                    Reason::WorkerLeft
                } else if app_before.is_some() {
                    Reason::Operator
                } else {
                    release_reason.clone()
                }
            };
            let app_before = app_before.unwrap_or(&workers);
            let context =
                EventContext { set: &name, key_shards, app_before, app: &workers, why: &why };
            for change in &changes {
                context.emit(
                    change,
                    self.address_of(change),
                    moved.contains(&change.shard),
                    events,
                );
            }
            let scaling = self.scaled(&name);
            let now_ms = self.clock.wall_ms;
            self.change_shard_set(&name, |record| {
                record.epoch = epoch;
                record.scaling = scaling;
                record.failing_workers = failing_workers;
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
        let demand = policy.demand(&set.table);
        Some(scaling::next(policy, set.record.scaling.as_ref(), demand, self.clock.cluster_ms))
    }

    /// Makes [`Self::finish_shard_set_changes`] process the set at the end of the current log
    /// entry.
    pub(super) fn touch_shard_set(&mut self, set: &ShardSetName) {
        self.touched.shard_sets.insert(set.clone());
    }

    /// Applies a changed configuration to the set's shard table: its settings, the number of
    /// workers per shard (`copies`), and the app that provides the workers.
    fn reconfigure(
        &mut self,
        at: At,
        set: &ShardSetName,
        old: &ShardSetConfig,
        new: &ShardSetConfig,
    ) {
        self.update_shard_table(set, |table| {
            table.set_copies(new.copies);
            table.set_settings(new.settings);
        });
        if old.workers == new.workers {
            return;
        }
        let workers = self.workers_in(&new.workers);
        self.update_shard_table(set, |table| {
            let previous_workers: Vec<_> = table.workers().map(|(id, _)| id.clone()).collect();
            previous_workers
                .iter()
                .for_each(|id| table.remove_worker(at.revision, id, Departure::Left));
            workers.iter().for_each(|(id, worker)| table.put_worker(id, worker.clone()));
        });
        self.touched.previous_workers.insert(set.clone(), old.workers.clone());
    }

    /// Adds the shards that the new configuration selects, and deletes those that it no longer
    /// selects.
    fn cover(&mut self, set: &ShardSetName, old: Option<&ShardSetConfig>, new: &ShardSetConfig) {
        let mut apps: Vec<_> = self.covered_by(new);
        let mut left = old.map_or_else(Vec::new, |old| self.covered_by(old));
        let has_same_traits = old.is_some_and(|old| {
            old.settings.cost == new.settings.cost
                && old.settings.zone_affinity == new.settings.zone_affinity
                && old.weights == new.weights
        });
        // Skip the apps that both configurations cover: unless the metadata filter changed, their
        // shards stay the same.
        if let Some(old) = old.filter(|old| old.metadata == new.metadata && has_same_traits) {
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
        added.extend(now.iter().filter(|it| !has_same_traits || !before.contains(*it)).cloned());
        deleted.extend(before.difference(&now).cloned());
        let added = Vec::from_iter(added.iter().map(|shard| (shard, self.traits_of(new, shard))));
        self.update_shard_table(set, |table| {
            deleted.iter().for_each(|shard| table.delete(shard));
            added.into_iter().for_each(|(shard, traits)| table.add(shard, traits));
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
            registered_at_ms: instance.registered_at_ms,
        })
    }

    /// Creates a shard table that contains the set's workers but no shards yet.
    pub(super) fn new_shard_table(&self, record: &ShardSetRecord) -> ShardTable {
        let mut table = ShardTable::new(SEED, record.config.copies);
        for (id, worker) in self.workers_in(&record.config.workers) {
            table.put_worker(&id, worker);
        }
        table.set_settings(record.config.settings);
        table.set_worker_failures(record.failing_workers.clone());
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
                Arc::make_mut(&mut set).table.forget_worker(&id);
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
            self.ledger.tracking(Arc::make_mut(existing), |table| {
                if self.clock.cluster_version >= SHARD_SETTINGS_SINCE {
                    table.set_time(self.clock.cluster_ms, self.clock.wall_ms);
                }
                change(table);
            });
            self.touch_shard_set(set);
        }
    }

    /// Returns the sets that cover `app` or use its instances as workers, in name order.
    pub(super) fn sets_of(
        &self,
        app: &AppName,
    ) -> impl Iterator<Item = (&ShardSetName, &Arc<ShardSet>)> + use<'_> {
        let names = self.sets_by_app.sets_of(app).into_iter();
        names.filter_map(|name| self.shard_sets.get_key_value(name))
    }

    /// Returns the names of those of [`Self::sets_of`] whose configuration is `wanted`.
    pub(super) fn sets_that(
        &self,
        app: &AppName,
        wanted: impl Fn(&ShardSetConfig) -> bool,
    ) -> Vec<ShardSetName> {
        let sets = self.sets_of(app).filter(|(_, set)| wanted(&set.record.config));
        sets.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the sets that use the instances of `app` as workers, in name order.
    pub fn sets_with_workers<'a>(
        &'a self,
        app: &'a AppName,
    ) -> impl Iterator<Item = (&'a ShardSetName, &'a Arc<ShardSet>)> {
        self.sets_of(app).filter(move |(_, set)| set.record.config.workers == *app)
    }

    fn known_shard_set(&self, set: &ShardSetName) -> Result<&Arc<ShardSet>, Rejection> {
        self.shard_sets.get(set).ok_or_else(|| Rejection::UnknownShardSet(set.clone()))
    }

    pub fn shard_set(&self, set: &ShardSetName) -> Option<&Arc<ShardSet>> {
        self.shard_sets.get(set)
    }

    pub fn shard_set_count(&self) -> usize {
        self.shard_sets.len()
    }

    /// Returns all shard sets in name order.
    pub fn shard_sets(&self) -> impl Iterator<Item = (&ShardSetName, &Arc<ShardSet>)> {
        self.shard_sets.iter()
    }
}

/// Rejects a change of a set's configuration that would give keys to other shards, or shards to
/// other workers without a handover (invariant S29).
fn check_key_routing(
    set: &ShardSetName,
    old: &ShardSetConfig,
    new: &ShardSetConfig,
) -> ApplyResult<()> {
    match old.key_shards() {
        Some(shards) if new.key_shards() != Some(shards) || new.workers != old.workers => {
            let workers = old.workers.clone();
            Err(Rejection::KeyRoutingFixed { set: set.clone(), shards, workers })
        }
        None if new.settings.route_keys => Err(Rejection::KeyRoutingOff(set.clone())),
        Some(_) | None => Ok(()),
    }
}

fn instance_traits(config: &ShardSetConfig, profile: &PackedProfile) -> Traits {
    let is_weighted = config.settings.cost == CostSource::Weight;
    let weight = is_weighted.then(|| Cost::saturating(u64::from(profile.weight()) * Cost::UNIT));
    let zone = if config.settings.zone_affinity { profile.zone() } else { "" };
    Traits { weight, zone: zone.into() }
}

fn stale_token(current: Shard) -> Rejection {
    Rejection::StaleToken { current: current.fencing_token, holder: current.holder }
}
