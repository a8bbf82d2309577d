//! The cached instances of one app.
//!
//! When the agent reaches the nodes again after an outage, other hosts may have had the same outage.
//! Their instances were evicted, or are missing from a restored backup, although they are healthy.
//! So each instance gets a *grace period* of one TTL in which to register again. If it disappears in
//! that time without a known reason, the cache *retains* it (invariant L7).
//!
//! A backup is older than the cache, so its records count only after the grace period. Otherwise it
//! would bring back instances that have failed or left since.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use roster_client::Revision;
use roster_registry::names::{AppName, InstanceId, ShardSetName};
use roster_wire::subscriber::LEASE;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::listing::{Instances, Listed, Policy};
use super::owners::{KeyRoutes, Leader};

/// The apps that match one name.
pub(crate) type Apps = BTreeMap<AppName, App>;

/// A change to an app, or to the election with its name, from a watch event.
pub(crate) struct Change {
    pub app: AppName,
    pub kind: ChangeKind,
}

pub(crate) enum ChangeKind {
    /// The app was created, or its policy was set. `None` if the policy cannot be parsed.
    PutApp(Option<Policy>),
    DeleteApp(Cause),
    PutInstance(InstanceId, Listed),
    DeleteInstance(InstanceId, Cause),
    /// An instance holds a shard of a set that routes keys to `count` shards.
    Assign {
        set: ShardSetName,
        count: NonZeroU32,
        shard: u32,
        worker: InstanceId,
    },
    Unassign {
        set: ShardSetName,
        shard: u32,
    },
    SetLeader(Option<Leader>),
}

/// The reason why an app or an instance was deleted.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Cause {
    /// A client or an operator requested it.
    Request,
    /// The cluster deleted it after a timeout, or with its token. It may still be healthy.
    Loss,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct App {
    pub policy: Policy,
    /// The instances as the cluster has them.
    instances: Instances,
    /// What the cache knew about the instances that the cluster has lost or restored during their
    /// grace period. This takes precedence over `instances`. `None` hides a restored instance.
    retained: BTreeMap<InstanceId, Option<Listed>>,
    /// True if the cluster does not have the app, which is cached only for `retained` or `leader`.
    is_deleted: bool,
    #[serde(default)]
    pub key_routes: KeyRoutes,
    /// The leader of the election that has the app's name.
    #[serde(default)]
    pub leader: Option<Leader>,
    /// The end of each instance's grace period, if it has one.
    #[serde(skip)]
    grace: BTreeMap<InstanceId, Instant>,
}

/// Applies a change to the apps of one name.
pub(super) fn apply(apps: &mut Apps, Change { app: name, kind }: Change, now: Instant) {
    if matches!(kind, ChangeKind::PutApp(_) | ChangeKind::SetLeader(_)) {
        apps.entry(name.clone()).or_insert_with(App::deleted);
    }
    // A name can have more case variants than the node reports. Ignore the others.
    let Some(app) = apps.get_mut(&name) else { return };
    match kind {
        ChangeKind::PutApp(policy) => {
            if let Some(policy) = policy {
                app.policy = policy;
            }
            app.is_deleted = false;
        }
        ChangeKind::DeleteApp(Cause::Loss) if !app.retained.is_empty() => app.is_deleted = true,
        ChangeKind::DeleteApp(_) => *app = App { leader: app.leader.take(), ..App::deleted() },
        ChangeKind::PutInstance(id, listed) => app.put(id, listed, now),
        ChangeKind::DeleteInstance(id, cause) => app.delete(&id, cause),
        ChangeKind::Assign { set, count, shard, worker } => {
            app.key_routes.assign(set, count, shard, worker);
        }
        ChangeKind::Unassign { set, shard } => app.key_routes.unassign(&set, shard),
        ChangeKind::SetLeader(leader) => app.leader = leader,
    }
    if !app.is_cached() {
        apps.remove(&name);
    }
}

/// Builds the apps of each name from the changes in an initial state.
pub(super) fn group(changes: Vec<Change>, now: Instant) -> BTreeMap<AppName, Apps> {
    let mut names = BTreeMap::new();
    for change in changes {
        apply(names.entry(change.app.folded()).or_default(), change, now);
    }
    names
}

/// Carries the state of `before` over into `apps`, which were loaded anew. `began_after` is the
/// revision at which the cluster was created or restored.
pub(super) fn reload(apps: &mut Apps, before: Apps, began_after: Revision) {
    for (name, old) in before {
        let deleted = App { policy: old.policy.clone(), ..App::deleted() };
        let new = apps.entry(name).or_insert(deleted);
        let hidden = old.retained.iter().filter(|(_, it)| it.is_none()).map(|(id, _)| (id, None));
        for (id, known) in old.listed().map(|(id, listed)| (id, Some(listed))).chain(hidden) {
            let is_retained = match new.instances.get_mut(id) {
                Some(current) if !current.is_from_backup(began_after) => {
                    known.inspect(|known| current.keep_warm_up_of(known));
                    false
                }
                Some(_) => true,
                None => known.is_some_and(|it| it.state.is_in_service()),
            };
            if is_retained && old.grace.contains_key(id) {
                new.retained.insert(id.clone(), known.cloned());
            }
        }
        new.key_routes.keep_sets_of(&old.key_routes);
        new.grace = old.grace;
    }
    apps.retain(|_, app| app.is_cached());
}

impl App {
    fn deleted() -> Self {
        Self { is_deleted: true, ..Self::default() }
    }

    /// Hides the records of a backup that the cache did not have, for a grace period. Call this
    /// after [`reload`], when the cache first sees the cluster that was restored at `began_after`.
    pub fn hide_restored(&mut self, began_after: Revision, now: Instant) {
        for (id, listed) in self.instances.iter().filter(|(_, it)| it.is_from_backup(began_after)) {
            if let Some(ttl) = listed.ttl() {
                self.retained.entry(id.clone()).or_default();
                self.grace.insert(id.clone(), now + ttl);
            }
        }
    }

    /// Returns the instances that readers see. Each id occurs once.
    pub fn listed(&self) -> impl Iterator<Item = (&InstanceId, &Listed)> {
        self.instances
            .iter()
            .filter(|(id, _)| !self.retained.contains_key(*id))
            .chain(self.retained.iter().filter_map(|(id, it)| Some((id, it.as_ref()?))))
    }

    pub fn retained_count(&self) -> usize {
        self.retained.values().flatten().count()
    }

    pub fn is_in_grace(&self) -> bool {
        !self.grace.is_empty()
    }

    /// Returns true if readers see the app.
    pub fn exists(&self) -> bool {
        !self.is_deleted || !self.retained.is_empty()
    }

    /// Returns false if the app should leave the cache.
    pub fn is_cached(&self) -> bool {
        self.exists() || self.leader.is_some()
    }

    fn put(&mut self, id: InstanceId, mut listed: Listed, now: Instant) {
        if let Some(Some(retained)) = self.retained.remove(&id) {
            // If this event is from the gap, the instance may have been lost again since.
            self.grace.extend(listed.ttl().map(|ttl| (id.clone(), now + ttl)));
            // The instance has been serving all along, although this is a new registration.
            listed.serving_since_ms = retained.serving_since_ms;
        } else if let Some(before) = self.instances.get(&id) {
            listed.keep_warm_up_of(before);
        }
        self.instances.insert(id, listed);
    }

    fn delete(&mut self, id: &InstanceId, cause: Cause) {
        let deleted = self.instances.remove(id).filter(|it| it.state.is_in_service());
        if cause == Cause::Request {
            self.retained.remove(id);
        } else if let Some(deleted) = deleted.filter(|_| self.grace.contains_key(id)) {
            self.retained.entry(id.clone()).or_insert(Some(deleted));
        }
    }

    /// Begins a grace period for each instance whose host may have missed too many heartbeats, had
    /// it shared the agent's outage of length `gap`. Persistent instances have no TTL, and get none.
    ///
    /// The period of an instance that the cluster has lost only pauses, for the time `paused`.
    /// Otherwise a link that fails again and again would keep a dead instance listed. A `gap` of
    /// [`Duration::MAX`] renews all periods.
    pub fn begin_grace(&mut self, gap: Duration, paused: Duration, now: Instant) {
        let grace = |(id, listed): (&InstanceId, &Listed)| {
            let ttl = listed.ttl().filter(|ttl| gap > LEASE.min(*ttl / 2))?;
            let is_paused = !self.instances.contains_key(id) && gap < Duration::MAX;
            let before = self.grace.get(id).filter(|_| is_paused);
            let end = before.map_or(now + ttl, |end| (*end + paused).min(now + ttl));
            Some((id.clone(), end))
        };
        let begun = Vec::from_iter(self.listed().filter_map(grace));
        self.grace.extend(begun);
    }

    /// Ends the grace periods that are over. Returns whether an instance is no longer retained.
    pub fn end_grace(&mut self, now: Instant) -> bool {
        self.grace.retain(|_, until| now < *until);
        self.retained.extract_if(.., |id, _| !self.grace.contains_key(id)).count() > 0
    }
}
