//! Tracks hosts. A host is not stored as a record. It exists as long as an agent on the host has an
//! open session.
//!
//! An operator can drain a host to take its instances out of service. The drain is stored, so that
//! it survives a reboot of the host. It is also copied to each instance on the host, where it
//! overrides the instance's reported state.

use std::ops::Bound::{Excluded, Unbounded};

use imbl::OrdSet;
use roster_probes::sometimes;

use super::{ApplyResult, At, Catalog, Override, Session};
use crate::command::{DrainHost, OpenSession, OverrideState, Rejection, ResumeHost};
use crate::events::Event;
use crate::names::{HostName, InstanceKey, SessionId, TokenName};

/// Maximum number of sessions to search on one host. The search happens when an agent tries to
/// resume its session after the cluster was restored from a backup. The lowest ids are searched
/// first, because they belong to the restored sessions.
const RESTORED_AGENTS_MAX: usize = 1_000;

impl Catalog {
    /// Returns the names of the hosts that run an agent or are drained (taken out of service). The
    /// names are sorted, and start after `after`.
    pub fn hosts_after<'a>(
        &'a self,
        after: Option<&HostName>,
    ) -> impl Iterator<Item = &'a HostName> + use<'a> {
        let next = |after: Option<&HostName>| {
            let last = after.map_or(Unbounded, |it| Excluded((it.clone(), SessionId(u64::MAX))));
            let with_agent = self.agents.range((last, Unbounded)).next().map(|(host, _)| host);
            let last = after.map_or(Unbounded, Excluded);
            let drained = self.host_drains.range::<_, HostName>((last, Unbounded)).next();
            with_agent.into_iter().chain(drained.map(|(host, _)| host)).min()
        };
        std::iter::successors(next(after), move |host| next(Some(host)))
    }

    /// Returns the sessions of a host's agents, in the order in which they were opened.
    pub fn agents_on<'a>(
        &'a self,
        host: &HostName,
    ) -> impl Iterator<Item = (SessionId, &'a Session)> + use<'a> {
        let range = (host.clone(), SessionId(0))..=(host.clone(), SessionId(u64::MAX));
        self.agents.range(range).filter_map(|(_, id)| Some((*id, self.session(*id)?)))
    }

    /// Returns the instances that the agents of a host have registered.
    pub fn instances_on<'a>(
        &'a self,
        host: &HostName,
    ) -> impl Iterator<Item = InstanceKey> + use<'a> {
        self.agents_on(host).flat_map(|(session, _)| self.instances_of_session(session))
    }

    pub fn host_drain(&self, host: &HostName) -> Option<&Override> {
        self.host_drains.get(host)
    }

    /// Checks that the host exists. A host exists if an agent on it has an open session, or if an
    /// operator has drained the host (taken it out of service).
    pub fn known_host(&self, host: &HostName) -> Result<(), Rejection> {
        let is_known = self.host_drains.contains_key(host) || self.agents_on(host).next().is_some();
        if is_known { Ok(()) } else { Err(Rejection::UnknownHost(host.clone())) }
    }

    /// Returns the existing session that an agent should resume instead of opening a new one. The
    /// session must have the same name, token, host and address as the request.
    ///
    /// Normally the agent resumes the session of its previous process. Restoring a backup gives
    /// that session a new id, which the agent does not know. This method therefore also searches
    /// the restored sessions.
    pub fn resumed_by(&self, c: &OpenSession, author: Option<&TokenName>) -> Option<SessionId> {
        let host = c.host.as_deref()?;
        let is_match = |(_, session): &(SessionId, &Session)| {
            (session.name(), session.token.as_ref()) == (&c.name, author)
                && session
                    .host()
                    .is_some_and(|it| (&it.name, &it.address) == (&host.name, &host.address))
        };
        let earlier = c.resumes.and_then(|id| Some((id, self.session(id)?)));
        let oldest = self.agents_on(&host.name).take(RESTORED_AGENTS_MAX);
        let restored = oldest.filter(|(_, session)| session.touched == self.clock.began_after);
        earlier.into_iter().chain(restored).find(is_match).map(|(id, _)| id)
    }

    /// Drains (takes out of service) all instances on a host. If an operator has already overridden
    /// the state of an individual instance, that override stays in place.
    ///
    /// Emits an event for every instance, even if its state does not change. This lets the clients
    /// that watch any of the host's apps acknowledge the drain at the same revision.
    pub(super) fn drain_host(
        &mut self,
        at: At,
        c: &DrainHost,
        events: &mut Vec<Event>,
    ) -> ApplyResult<()> {
        self.known_host(&c.host)?;
        let value = self.new_override(at, OverrideState::Draining, &c.reason, None);
        for key in Vec::from_iter(self.instances_on(&c.host)) {
            let before = self.state_of(&key);
            if self.override_of(&key).is_none() || self.has_drain_of_host(&key) {
                self.insert_override(key.clone(), value.clone());
            }
            self.override_changed(at, &key, before, &c.reason, events);
        }
        self.set_host_drain(&c.host, Some(value));
        Ok(())
    }

    pub(super) fn resume_host(
        &mut self,
        at: At,
        c: &ResumeHost,
        events: &mut Vec<Event>,
    ) -> ApplyResult<()> {
        self.known_host(&c.host)?;
        let drained = self.instances_on(&c.host).filter(|key| self.has_drain_of_host(key));
        for key in Vec::from_iter(drained) {
            let before = self.state_of(&key);
            self.remove_override(&key);
            self.override_changed(at, &key, before, "", events);
        }
        self.set_host_drain(&c.host, None);
        Ok(())
    }

    /// Drains the instance (takes it out of service) if `session` belongs to a host that is being
    /// drained. Does nothing if the instance already has an override (a state set by an operator).
    pub(super) fn inherit_drain(&mut self, key: &InstanceKey, session: SessionId) {
        if let Some(drain) = self.drain_of_session(session).cloned()
            && self.override_of(key).is_none()
        {
            sometimes!("an instance inherited the drain of its host");
            self.insert_override(key.clone(), drain);
        }
    }

    /// Returns whether an instance is draining (being taken out of service) because its whole host
    /// is being drained.
    pub(super) fn has_drain_of_host(&self, key: &InstanceKey) -> bool {
        let drain = self.instance(key).and_then(|live| self.drain_of_session(live.session));
        drain.is_some() && drain == self.override_of(key)
    }

    fn drain_of_session(&self, session: SessionId) -> Option<&Override> {
        if self.host_drains.is_empty() {
            return None;
        }
        self.host_drain(&self.session(session)?.host()?.name)
    }

    pub(super) fn recomputed_agents(&self) -> OrdSet<(HostName, SessionId)> {
        self.sessions().filter_map(|(id, it)| Some((it.host()?.name.clone(), id))).collect()
    }
}
