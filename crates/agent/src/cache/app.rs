//! The cached instances of one app.
//!
//! When the agent reaches the nodes again after an outage, other hosts may have had the same outage.
//! Their instances were evicted, or are missing from a restored backup, although they are healthy.
//! So each instance gets a *grace period* of one TTL in which to register again. If it disappears in
//! that time without a known reason, the cache *retains* it (invariant L7).

use std::collections::BTreeMap;
use std::time::Duration;

use roster_client::Revision;
use roster_registry::names::{AppName, InstanceId};
use roster_wire::subscriber::LEASE;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::listing::{Instances, Listed, Policy};

/// The apps that match one name.
pub(super) type Apps = BTreeMap<AppName, App>;

/// A change to an app, from a watch event.
pub(super) struct Change {
    pub app: AppName,
    pub kind: ChangeKind,
}

pub(super) enum ChangeKind {
    /// The app was created, or its policy was set. `None` if the policy cannot be parsed.
    PutApp(Option<Policy>),
    DeleteApp(Cause),
    PutInstance(InstanceId, Listed),
    DeleteInstance(InstanceId, Cause),
}

/// The reason why an app or an instance was deleted.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Cause {
    /// A client or an operator requested it.
    Request,
    /// The cluster deleted it after a timeout.
    Expiry,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct App {
    pub policy: Policy,
    /// The instances as the cluster has them.
    instances: Instances,
    /// The instances that the cluster has lost during their grace period. They take precedence over
    /// `instances`.
    retained: Instances,
    /// True if the cluster no longer has the app, which is cached only for `retained`.
    is_deleted: bool,
    /// The end of each instance's grace period, if it has one.
    #[serde(skip)]
    grace: BTreeMap<InstanceId, Instant>,
}

/// Applies a change to the apps of one name.
pub(super) fn apply(apps: &mut Apps, Change { app: name, kind }: Change) {
    if matches!(kind, ChangeKind::PutApp(_)) {
        apps.entry(name.clone()).or_default();
    }
    // A name can have more case variants than the node reports. Ignore the others.
    let Some(app) = apps.get_mut(&name) else { return };
    match kind {
        ChangeKind::PutApp(policy) => {
            app.policy = policy.unwrap_or(app.policy);
            app.is_deleted = false;
        }
        ChangeKind::DeleteApp(Cause::Expiry) if !app.retained.is_empty() => app.is_deleted = true,
        ChangeKind::DeleteApp(_) => drop(apps.remove(&name)),
        ChangeKind::PutInstance(id, listed) => app.put(id, listed),
        ChangeKind::DeleteInstance(id, cause) => app.delete(&id, cause),
    }
}

/// Carries the state of `before` over into `apps`, which were loaded anew. `began_after` is the
/// revision at which the cluster was created or restored.
pub(super) fn reload(apps: &mut Apps, before: Apps, began_after: Revision) {
    for (name, old) in before {
        let deleted = App { policy: old.policy, is_deleted: true, ..App::default() };
        let new = apps.entry(name).or_insert(deleted);
        for (id, listed) in old.listed() {
            // A record from the backup is older than the one in the cache.
            match new.instances.get_mut(id).filter(|it| !it.is_from_backup(began_after)) {
                Some(current) => current.keep_warm_up_of(listed),
                None if old.grace.contains_key(id) && listed.state.is_in_service() => {
                    new.retained.insert(id.clone(), listed.clone());
                }
                None => {}
            }
        }
        new.grace = old.grace;
    }
    apps.retain(|_, app| app.exists());
}

impl App {
    /// Returns the instances that readers see. Each id occurs once.
    pub fn listed(&self) -> impl Iterator<Item = (&InstanceId, &Listed)> {
        self.instances
            .iter()
            .filter(|(id, _)| !self.retained.contains_key(*id))
            .chain(&self.retained)
    }

    pub fn retained_count(&self) -> usize {
        self.retained.len()
    }

    /// Returns false if the app should leave the cache.
    pub fn exists(&self) -> bool {
        !self.is_deleted || !self.retained.is_empty()
    }

    fn put(&mut self, id: InstanceId, mut listed: Listed) {
        if let Some(retained) = self.retained.remove(&id) {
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
            self.retained.entry(id.clone()).or_insert(deleted);
        }
    }

    /// Begins a grace period for each instance whose host may have missed too many heartbeats, had
    /// it shared the agent's outage of length `gap`. Persistent instances have no TTL, and get none.
    pub fn begin_grace(&mut self, gap: Duration, now: Instant) {
        let grace = |(id, listed): (&InstanceId, &Listed)| {
            let ttl = Duration::from_millis(listed.ttl_ms?);
            (gap > LEASE.min(ttl / 2)).then(|| (id.clone(), now + ttl))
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
