//! Commands for apps, their policies, and overrides. An operator sets an override to put an
//! instance into the `draining` or `maintenance` state. A drain ends when the instance is removed
//! or restarts. Maintenance is tied to the instance id, so it survives restarts.

use std::sync::Arc;

use roster_probes::sometimes;

use super::availability::check_budgets;
use super::{App, AppRecord, ApplyResult, At, Catalog, State};
use crate::command::{
    AppPolicy, ClearOverride, Condition, DeleteApp, OverrideState, Put, PutApp, PutOverride,
    Rejection, Removed,
};
use crate::events::{Event, InstanceState, Reason};
use crate::eviction::Scope;
use crate::names::{AppName, InstanceKey, Revision};
use crate::quota::Usage;

impl Catalog {
    pub(super) fn put_app(
        &mut self,
        at: At,
        c: &PutApp,
        events: &mut Vec<Event>,
    ) -> ApplyResult<Put> {
        let current = self.apps.get(&c.app).map(|app| app.record.revision);
        check(c.condition, current, || Rejection::AppExists(c.app.clone()))?;
        let others = || self.apps_with_metrics().filter(|(name, _)| **name != c.app).count();
        let limit = self.limits().apps_with_metrics;
        if c.policy.metrics && others() >= limit {
            return Err(Rejection::TooManyAppsWithMetrics { limit: limit as u64 });
        }
        match self.apps.get(&c.app) {
            Some(old) => {
                let payer = old.record.token.clone();
                let before = Usage::of_app(&c.app, &old.record.policy);
                self.charge(payer.as_ref(), before, Usage::of_app(&c.app, &c.policy));
                self.change_app(&c.app, |record| {
                    record.policy = c.policy.clone();
                    record.revision = at.revision;
                    record.is_implicit = false;
                });
            }
            None => self.make_app(at, &c.app, c.policy.clone(), false),
        }
        let created = current.is_none();
        events.push(Event::AppPut { app: c.app.clone(), policy: c.policy.clone(), created });
        Ok(Put { created })
    }

    /// Returns the apps that have per-app metrics enabled, see [`AppPolicy::metrics`].
    pub fn apps_with_metrics(&self) -> impl Iterator<Item = (&AppName, &Arc<App>)> {
        self.apps_after(None).filter(|(_, app)| app.record.policy.metrics)
    }

    /// Creates an app without instances. See [`AppRecord::is_implicit`].
    pub(super) fn make_app(
        &mut self,
        at: At,
        name: &AppName,
        policy: AppPolicy,
        is_implicit: bool,
    ) {
        let record = AppRecord {
            is_implicit: is_implicit && self.has_fleet_limits(),
            policy,
            revision: at.revision,
            members_changed: at.revision,
            empty_since_ms: Some(self.clock.cluster_ms),
            documents_changed: Revision(0),
            token: self.touched.author.clone(),
            recent_size: None,
        };
        self.insert_app(name.clone(), record);
    }

    pub(super) fn delete_app(
        &mut self,
        at: At,
        c: &DeleteApp,
        events: &mut Vec<Event>,
    ) -> ApplyResult<Removed> {
        let app = self.known_app(&c.app)?;
        check(c.condition, Some(app.record.revision), || Rejection::AppExists(c.app.clone()))?;
        if let Some((set, _)) = self.sets_with_workers(&c.app).next() {
            return Err(Rejection::AppInUse { app: c.app.clone(), set: set.clone() });
        }
        let instances = app.instances.len() as u64;
        let documents = app.documents.len() as u64;
        if instances + documents > 0 && !c.cascade {
            return Err(Rejection::AppNotEmpty { app: c.app.clone(), instances, documents });
        }
        let ids: Vec<_> = app.instances.keys().cloned().collect();
        // Drop the ring first, otherwise each instance would be removed from it one by one.
        self.drop_ring(&c.app, &Reason::Operator, events);
        for id in ids {
            let key = InstanceKey::new(c.app.clone(), id);
            self.end_instance(at, &key, &Reason::Operator, events);
        }
        self.drop_documents(at, &c.app, events);
        self.forget_overrides(&c.app);
        self.forget_self_preservation(&c.app, &Reason::Operator, events);
        self.remove_app(&c.app);
        events.push(Event::AppDeleted { app: c.app.clone(), reason: Reason::Operator });
        Ok(Removed { instances })
    }

    /// Deletes an app that has had no instances for too long; see `empty_app_timer`.
    ///
    /// Nobody has asked for the deletion of an implicit app, so it must not end an operator's
    /// overrides. While the app has any, its time begins anew instead.
    pub(super) fn end_empty_app(&mut self, name: &AppName, events: &mut Vec<Event>) {
        let has_overrides = self.overrides_of(name).next().is_some()
            || self.eviction_overrides.contains_key(&Scope::App(name.clone()));
        if has_overrides && self.app(name).is_some_and(|app| app.record.is_implicit) {
            let now_ms = self.clock.cluster_ms;
            return self.change_app(name, |record| record.empty_since_ms = Some(now_ms));
        }
        self.forget_overrides(name);
        self.forget_self_preservation(name, &Reason::Empty, events);
        self.remove_app(name);
        events.push(Event::AppDeleted { app: name.clone(), reason: Reason::Empty });
    }

    fn forget_self_preservation(
        &mut self,
        name: &AppName,
        reason: &Reason,
        events: &mut Vec<Event>,
    ) {
        let scope = Scope::App(name.clone());
        self.end_self_preservation(&scope, reason, events);
        self.remove_eviction_override(&scope);
    }

    fn forget_overrides(&mut self, name: &AppName) {
        let keys: Vec<_> = self.overrides_of(name).map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.remove_override(&key);
        }
    }

    /// Checks that the app of an override exists. A drain also needs a live instance.
    pub fn check_override_target(&self, c: &PutOverride) -> Result<(), Rejection> {
        match c.state {
            OverrideState::Draining => self.live(&c.key, None).map(drop),
            OverrideState::Maintenance => self.known_app(&c.key.app).map(drop),
        }
    }

    pub(super) fn put_override(
        &mut self,
        at: At,
        c: &PutOverride,
        events: &mut Vec<Event>,
    ) -> ApplyResult<()> {
        self.check_override_target(c)?;
        let has_budget = self.known_app(&c.key.app)?.record.policy.min_available.is_some();
        if has_budget && !c.force {
            check_budgets(&self.disruption_of_instance(&c.key))?;
        }
        self.remember_size(&c.key.app);
        let before = self.state_of(&c.key);
        let value = self.new_override(at, c.state, &c.reason, c.expires_in_ms);
        self.insert_override(c.key.clone(), value);
        self.override_changed(at, &c.key, before, &c.reason, events);
        Ok(())
    }

    pub(super) fn clear_override(
        &mut self,
        at: At,
        c: &ClearOverride,
        events: &mut Vec<Event>,
    ) -> ApplyResult<()> {
        self.known_app(&c.key.app)?;
        let before = self.state_of(&c.key);
        // An operator may put one instance of a drained host back into service.
        let ends_drain_of_host = self.has_drain_of_host(&c.key);
        if self.remove_override(&c.key).is_some() {
            if !ends_drain_of_host {
                self.inherit_drain_of_live(&c.key);
            }
            self.override_changed(at, &c.key, before, &c.reason, events);
        }
        Ok(())
    }

    /// Removes an expired override.
    pub(super) fn end_override(&mut self, at: At, key: &InstanceKey, events: &mut Vec<Event>) {
        let before = self.state_of(key);
        sometimes!("an override expired");
        self.remove_override(key);
        self.inherit_drain_of_live(key);
        self.override_changed(at, key, before, "", events);
    }

    /// Updates the ring and the shard sets after an instance's override (`draining` or
    /// `maintenance`) was set or removed, and emits the event. `before` is the instance's previous
    /// state.
    pub(super) fn override_changed(
        &mut self,
        at: At,
        key: &InstanceKey,
        before: State,
        reason: &str,
        events: &mut Vec<Event>,
    ) {
        self.update_ring_member(key);
        self.update_in_shard_sets(key);
        self.emit_state_change(at, key, before, reason, events);
    }

    /// Emits an event for an instance's state change, if the instance is live. `reason` is the
    /// operator's explanation for setting the instance to `draining` or `maintenance`, and may be
    /// empty.
    pub(super) fn emit_state_change(
        &mut self,
        at: At,
        key: &InstanceKey,
        before: State,
        reason: &str,
        events: &mut Vec<Event>,
    ) {
        let Some(instance) = self.instance(key).cloned() else { return };
        self.change_app(&key.app, |record| record.members_changed = at.revision);
        events.push(Event::InstancePut {
            key: key.clone(),
            ttl_ms: self.session(instance.session).map_or(0, |session| session.ttl_ms()),
            now: InstanceState { instance: instance.clone(), state: self.state_of(key) },
            before: Some(InstanceState { instance, state: before }),
            override_reason: reason.into(),
        });
    }

    pub(super) fn known_app(&self, name: &AppName) -> Result<&App, Rejection> {
        match self.apps.get(name) {
            Some(app) => Ok(app),
            None => Err(Rejection::UnknownApp(name.clone())),
        }
    }
}

/// Checks a precondition. `current` is the revision of the object's last change, `None` if the
/// object does not exist.
pub(super) fn check(
    condition: Condition,
    current: Option<Revision>,
    exists: impl FnOnce() -> Rejection,
) -> Result<(), Rejection> {
    match (condition, current) {
        (Condition::Any, _) | (Condition::Absent, None) => Ok(()),
        (Condition::Absent, Some(_)) => Err(exists()),
        (Condition::Unchanged(wanted), Some(current)) if wanted == current => Ok(()),
        (Condition::Unchanged(_), current) => {
            Err(Rejection::PreconditionFailed { current: current.unwrap_or_default() })
        }
    }
}
