//! Commands that control evictions: they mark sessions as suspect, and turn self-preservation on or
//! off. The leader makes these decisions and replicates them, so that watchers and the next leader
//! see them. Operators can override self-preservation.

use roster_probes::sometimes;
use smol_str::SmolStr;

use super::{ApplyResult, At, Catalog, Override, State};
use crate::command::{
    Effect, PutEvictionOverride, SelfPreservationChange, SelfPreservationEnd, SessionsChanged,
    SetSelfPreservation, Suspect,
};
use crate::events::{Event, Reason};
use crate::eviction::{Scope, SelfPreservation};
use crate::names::SessionId;

impl Catalog {
    /// Marks sessions as suspect, or clears that mark. A suspect session keeps its locks, and its
    /// instances keep their shards and places on rings.
    pub(super) fn suspect(
        &mut self,
        at: At,
        c: &Suspect,
        events: &mut Vec<Event>,
    ) -> SessionsChanged {
        let mut changed = 0;
        let mut dropped = 0;
        for suspicion in &c.sessions {
            let existing = self.sessions.get(&suspicion.session).cloned();
            match existing.filter(|s| c.term == at.term && s.touched == suspicion.touched) {
                Some(mut session) if session.suspect != suspicion.suspect => {
                    sometimes!(suspicion.suspect, "a session became suspect");
                    sometimes!(!suspicion.suspect, "a suspect session recovered");
                    session.suspect = suspicion.suspect;
                    self.insert_session(suspicion.session, session);
                    let was = if suspicion.suspect { State::Up } else { State::Suspect };
                    self.suspect_changed(at, suspicion.session, was, events);
                    changed += 1;
                }
                Some(_) => {}
                None => dropped += 1,
            }
        }
        SessionsChanged { changed, dropped }
    }

    /// Handles a session that became suspect or is no longer suspect: updates the shard sets, and
    /// emits an event for each of the session's instances. Out-of-service instances, such as
    /// `draining` ones, get no event, because their visible state does not change.
    pub(super) fn suspect_changed(
        &mut self,
        at: At,
        session: SessionId,
        was: State,
        events: &mut Vec<Event>,
    ) {
        let keys: Vec<_> = self.instances_of_session(session).collect();
        for key in keys {
            self.update_in_shard_sets(&key);
            if self.state_of(&key).is_in_service() {
                self.emit_state_change(at, &key, was, "", events);
            }
        }
    }

    /// Returns whether self-preservation, which slows down mass evictions, may delay the eviction
    /// of a session.
    ///
    /// This depends on the policies of the apps that the session's instances belong to. The result
    /// is false if any of these policies disables self-preservation. Otherwise, it is true if any
    /// of them enables self-preservation.
    ///
    /// If no policy is set, the result is true except for shard set workers and for sessions that
    /// hold a key, or hold or wait for a lock or an election. Such clients stop working when their
    /// heartbeats fail, so delaying their eviction would only prevent other clients from taking over.
    pub fn may_preserve(&self, session: SessionId) -> bool {
        let mut is_on = false;
        let mut is_worker = false;
        for app in self.instances_of_session(session).filter_map(|key| self.apps.get(&key.app)) {
            match app.record.policy.self_preservation {
                Some(false) => return false,
                Some(true) => is_on = true,
                None => is_worker |= app.worker_sets > 0,
            }
        }
        let is_for_locks = || {
            self.lock_requests_of(session).next().is_some()
                || self.keys_held_by(session).next().is_some()
                || self.session(session).is_some_and(|it| it.options().is_some())
        };
        is_on || !(is_worker || is_for_locks())
    }

    /// Starts, updates or ends self-preservation for a scope: all instances, one app, or the
    /// sessions whose heartbeats arrive through one node. Does nothing if the Raft term has changed
    /// since the command was proposed, or if the app no longer exists.
    pub(super) fn set_self_preservation(
        &mut self,
        at: At,
        c: &SetSelfPreservation,
        events: &mut Vec<Event>,
    ) -> Effect {
        if c.term != at.term || !self.has_scope(&c.scope) {
            return Effect::Unchanged;
        }
        match c.change {
            SelfPreservationChange::On { missing, of } => {
                let fresh = SelfPreservation {
                    since: at.revision,
                    since_ms: self.clock.wall_ms,
                    missing,
                    of,
                };
                let current = self.preserved_scopes.get(&c.scope).cloned().unwrap_or(fresh);
                let self_preservation = SelfPreservation { missing, of, ..current };
                if self.preserved_scopes.get(&c.scope) == Some(&self_preservation) {
                    return Effect::Unchanged;
                }
                sometimes!("self-preservation began");
                self.insert_self_preservation(c.scope.clone(), self_preservation.clone());
                events.push(Event::AlarmPut { scope: c.scope.clone(), self_preservation });
            }
            SelfPreservationChange::Off { because } => {
                if !self.end_self_preservation(&c.scope, &because.into(), events) {
                    return Effect::Unchanged;
                }
            }
        }
        Effect::Changed
    }

    /// Ends self-preservation for the instances in `scope`. Returns true if it was active.
    pub(super) fn end_self_preservation(
        &mut self,
        scope: &Scope,
        reason: &Reason,
        events: &mut Vec<Event>,
    ) -> bool {
        let Some(self_preservation) = self.remove_self_preservation(scope) else { return false };
        sometimes!("self-preservation ended");
        events.push(Event::AlarmEnded {
            scope: scope.clone(),
            self_preservation,
            reason: reason.clone(),
        });
        true
    }

    pub(super) fn put_eviction_override(
        &mut self,
        at: At,
        c: &PutEvictionOverride,
    ) -> ApplyResult<()> {
        if let Some(app) = c.scope.app() {
            self.known_app(app)?;
        }
        let value = self.new_override(at, c.mode, &c.reason, c.expires_in_ms);
        self.insert_eviction_override(c.scope.clone(), value);
        Ok(())
    }

    /// Builds the record of an override (a manual setting by an operator) that starts now. `state`
    /// is the value to set: an instance state such as `draining`, or an eviction mode.
    pub(super) fn new_override<S>(
        &self,
        at: At,
        state: S,
        reason: &SmolStr,
        expires_in_ms: Option<u64>,
    ) -> Override<S> {
        Override {
            state,
            reason: reason.clone(),
            expires_at_ms: expires_in_ms.map(|ms| self.clock.cluster_ms.saturating_add(ms)),
            expires_wall_ms: expires_in_ms.map(|ms| self.clock.wall_ms.saturating_add(ms)),
            since_ms: self.clock.wall_ms,
            revision: at.revision,
            token: self.touched.author.clone(),
        }
    }

    pub(super) fn clear_eviction_override(&mut self, scope: &Scope) -> Effect {
        match self.remove_eviction_override(scope) {
            Some(_) => Effect::Changed,
            None => Effect::Unchanged,
        }
    }

    /// Returns false if `scope` names an app that does not exist. Node ids are not checked, since
    /// the `Catalog` does not know the cluster's members.
    pub(super) fn has_scope(&self, scope: &Scope) -> bool {
        scope.app().is_none_or(|app| self.apps.contains_key(app))
    }
}

impl From<SelfPreservationEnd> for Reason {
    fn from(end: SelfPreservationEnd) -> Self {
        match end {
            SelfPreservationEnd::Recovered => Self::Recovered,
            SelfPreservationEnd::Evicted => Self::Evicted,
            SelfPreservationEnd::Released => Self::Operator,
        }
    }
}
