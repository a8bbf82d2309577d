//! Tracks hosts. A host is listed as long as an agent on the host has an open session.
//! `host_owners.rs` describes what is remembered after that.
//!
//! An operator can drain a host to take its instances out of service. The drain is stored, so that
//! it survives a reboot of the host. It is also copied to each instance on the host, where it
//! overrides the instance's reported state.
//!
//! The instances on a host are those of its agents, and the *self-registered* ones: instances
//! without an agent that give the host's name or address as their own.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};

use imbl::OrdSet;
use roster_probes::sometimes;

use super::availability::check_budgets;
use super::{ApplyResult, At, Catalog, Instance, Override, Session};
use crate::command::{DrainHost, OpenSession, OverrideState, Rejection, ResumeHost};
use crate::events::Event;
use crate::instance_profile::PackedProfile;
use crate::limits::HOSTS_PER_ADDRESS_MAX;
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

    /// Returns the instances that a drain of the host applies to: those of its agents, followed by
    /// the self-registered ones. Scans all instances.
    pub fn instances_to_drain(&self, host: &HostName) -> Vec<InstanceKey> {
        let mut keys = Vec::from_iter(self.instances_on(host));
        if !self.has_safeguards() {
            return keys;
        }
        let address = machine_address(self.host_address(host));
        for (name, app) in &self.apps {
            for (id, live) in &app.instances {
                let gives_host = names_in(&live.profile)
                    .any(|name| name.eq_ignore_ascii_case(host.as_str()))
                    || (address.is_some() && machine_address(live.profile.ip()) == address);
                if gives_host && !self.is_of_agent(live.session) {
                    keys.push(InstanceKey::new(name.clone(), id.clone()));
                }
            }
        }
        keys
    }

    fn is_of_agent(&self, session: SessionId) -> bool {
        self.session(session).is_some_and(|it| it.host().is_some())
    }

    pub fn host_drain(&self, host: &HostName) -> Option<&Override> {
        self.host_drains.get(host)
    }

    /// Checks that the host exists: an agent on it has an open session, an operator has drained it,
    /// or its owner is still remembered.
    pub fn known_host(&self, host: &HostName) -> Result<(), Rejection> {
        let is_known = self.host_drains.contains_key(host)
            || self.agents_on(host).next().is_some()
            || self.host_records.get(host).is_some_and(|record| record.name == *host);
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
        let name = self.stored_host_name(&host.name);
        let is_match = |(_, session): &(SessionId, &Session)| {
            (session.name(), session.token.as_ref()) == (&c.name, author)
                && session
                    .host()
                    .is_some_and(|it| (&it.name, &it.address) == (&name, &host.address))
        };
        let earlier = c.resumes.and_then(|id| Some((id, self.session(id)?)));
        let oldest = self.agents_on(&name).take(RESTORED_AGENTS_MAX);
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
        let mut keys = self.instances_to_drain(&c.host);
        let disruptions = self.disruption_of_host(&keys);
        if !c.force {
            check_budgets(&disruptions)?;
        }
        disruptions.iter().for_each(|it| self.remember_size(&it.app));
        self.remember_host(&c.host);
        let value = self.new_override(at, OverrideState::Draining, &c.reason, None);
        let on_host = BTreeSet::from_iter(keys.iter().cloned());
        for key in self.instances_drained_with(&c.host) {
            self.insert_override(key.clone(), value.clone());
            // The host may have had another address at the earlier drain.
            if !on_host.contains(&key) {
                keys.push(key);
            }
        }
        for key in keys {
            let before = self.state_of(&key);
            if self.override_of(&key).is_none() {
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
        let drained = self.instances_drained_with(&c.host);
        self.set_host_drain(&c.host, None);
        for key in drained {
            let before = self.state_of(&key);
            self.remove_override(&key);
            // Another drained host may have the same address.
            self.inherit_drain_of_live(&key);
            self.override_changed(at, &key, before, "", events);
        }
        Ok(())
    }

    /// Returns the instances whose override is a copy of the host's drain. Self-registered ones are
    /// found by that copy, because the host's address may have changed since the drain.
    fn instances_drained_with(&self, host: &HostName) -> Vec<InstanceKey> {
        let Some(drain) = self.host_drain(host) else { return Vec::new() };
        let of_agents = self.instances_on(host).filter(|key| self.override_of(key) == Some(drain));
        let is_self_registered = |key: &&InstanceKey| {
            self.has_safeguards()
                && self.instance(key).is_some_and(|live| !self.is_of_agent(live.session))
        };
        let copies = self.overrides.iter().filter(|(_, it)| *it == drain).map(|(key, _)| key);
        of_agents.chain(copies.filter(is_self_registered).cloned()).collect()
    }

    /// Drains an instance if its host is drained. Does nothing if the instance already has an
    /// override (a state set by an operator).
    pub(super) fn inherit_drain(
        &mut self,
        key: &InstanceKey,
        session: SessionId,
        profile: &PackedProfile,
    ) {
        if let Some(drain) = self.drain_of_host_of(session, profile).cloned()
            && self.override_of(key).is_none()
        {
            sometimes!("an instance inherited the drain of its host");
            self.insert_override(key.clone(), drain);
        }
    }

    /// Returns whether an update to `profile` may put a self-registered instance on another host.
    pub(super) fn is_move(&self, live: &Instance, profile: &PackedProfile) -> bool {
        (live.profile.ip() != profile.ip() || live.profile.hostname() != profile.hostname())
            && self.has_safeguards()
            && !self.is_of_agent(live.session)
    }

    /// Exchanges the drain of an instance's old host for that of the host that `profile` gives.
    pub(super) fn move_drain(
        &mut self,
        key: &InstanceKey,
        session: SessionId,
        profile: &PackedProfile,
    ) {
        if self.has_drain_of_host(key) {
            self.remove_override(key);
        }
        self.inherit_drain(key, session, profile);
    }

    /// Like [`Self::inherit_drain`], for an instance that is already stored.
    pub(super) fn inherit_drain_of_live(&mut self, key: &InstanceKey) {
        if let Some(live) = self.instance(key).cloned() {
            self.inherit_drain(key, live.session, &live.profile);
        }
    }

    /// Returns whether an instance is draining (being taken out of service) because its whole host
    /// is being drained.
    pub fn has_drain_of_host(&self, key: &InstanceKey) -> bool {
        self.override_of(key).is_some_and(|own| self.host_drains.values().any(|drain| drain == own))
    }

    /// Returns the drain of the host on which the instance with this session and profile runs.
    fn drain_of_host_of(&self, session: SessionId, profile: &PackedProfile) -> Option<&Override> {
        if self.host_drains.is_empty() {
            return None;
        }
        if let Some(host) = self.session(session)?.host() {
            return self.host_drain(&host.name);
        }
        if !self.has_safeguards() {
            return None;
        }
        let mut named = names_in(profile).filter_map(|name| HostName::new(name).ok());
        named.find_map(|name| self.host_drain(&self.stored_host_name(&name))).or_else(|| {
            let at_address = self.host_records.drained_at(machine_address(profile.ip())?);
            let mut hosts = at_address.take(HOSTS_PER_ADDRESS_MAX).map(|record| &record.name);
            // The address of a host that is gone, but still drained, may have been reused.
            self.host_drain(hosts.find(|host| !names_other_machine(profile, host))?)
        })
    }

    pub(super) fn recomputed_agents(&self) -> OrdSet<(HostName, SessionId)> {
        self.sessions().filter_map(|(id, it)| Some((it.host()?.name.clone(), id))).collect()
    }
}

/// Parses an IP address, so that different notations of it are equal. Returns `None` unless it
/// identifies one machine: every machine has a loopback address.
pub(super) fn machine_address(text: &str) -> Option<IpAddr> {
    let address = text.parse::<IpAddr>().ok()?.to_canonical();
    (!address.is_loopback() && !address.is_unspecified()).then_some(address)
}

/// Returns the fields in which an instance can give the name of its host.
fn names_in(profile: &PackedProfile) -> impl Iterator<Item = &str> {
    let name_as_address = Some(profile.ip()).filter(|text| text.parse::<IpAddr>().is_err());
    [profile.hostname()].into_iter().chain(name_as_address)
}

/// Returns whether an instance gives a host name that is neither its own address, nor the name of
/// `host` with or without a domain.
fn names_other_machine(profile: &PackedProfile, host: &HostName) -> bool {
    let name = profile.hostname();
    let [given, own] = [name, host.as_str()].map(|it| it.split('.').next().unwrap_or(it));
    !name.is_empty() && name != profile.ip() && !given.eq_ignore_ascii_case(own)
}
