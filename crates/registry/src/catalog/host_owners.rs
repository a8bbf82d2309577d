//! Decides whose word counts for the address of a host (invariant S27).
//!
//! Any token may run an agent under any host name, and register services there. But only the agents
//! and external services of the host's *owner* determine the address that `HOST.node` resolves to.
//! Names are compared without regard to case, as in DNS.
//!
//! The owner is the token that used the name first, for an agent or for an external service. A
//! [`HostRecord`] keeps the owner and the address, so that no other token can take the name during a
//! reboot. A name that has been in use since before cluster version 2 may have no record yet; it
//! belongs to the token of its oldest session.
//!
//! The record also says whether the host's agent has failed, and has the details of a host that was
//! registered without an agent.

use std::net::IpAddr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use smol_str::SmolStr;

use super::hosts::machine_address;
use super::{ApplyResult, Catalog, Host, HostRecord, Instance, Session};
use crate::command::{ForgetHost, Put, Register, RegisterHost, Rejection, TransferHost};
use crate::health::CheckResult;
use crate::limits::{HOST_OWNED_MS, HOST_RECORDS_PER_TOKEN_MAX, TTL_MS_PERSISTENT};
use crate::names::{HostName, InstanceId, SessionId, TokenName, service_id};

/// The records of all hosts, with their indexes. All keys are [`HostName::folded`] names.
#[derive(Clone, Debug, Default)]
pub(super) struct HostRecords {
    by_name: OrdMap<HostName, HostRecord>,
    /// The addresses of the drained hosts.
    drained_by_address: OrdSet<(IpAddr, HostName)>,
    /// The hosts of each owner, sorted by the time at which their records expire.
    by_owner: OrdMap<Option<TokenName>, OrdSet<(u64, HostName)>>,
}

impl HostRecords {
    /// Returns the record of a host, whose name may be in any case.
    pub fn get(&self, host: &HostName) -> Option<&HostRecord> {
        self.by_name.get(&host.folded())
    }

    pub fn all(&self) -> impl Iterator<Item = &HostRecord> {
        self.by_name.values()
    }

    /// Returns the records of the drained hosts that have this address.
    pub fn drained_at(&self, address: IpAddr) -> impl Iterator<Item = &HostRecord> {
        let later = self.drained_by_address.range((address, HostName::lowest())..);
        let names = later.take_while(move |(it, _)| *it == address);
        names.filter_map(|(_, name)| self.by_name.get(name))
    }

    /// Inserts a record. The host must not have one.
    pub fn insert(&mut self, record: HostRecord, is_drained: bool) {
        let name = record.name.folded();
        if is_drained && let Some(address) = machine_address(&record.address) {
            self.drained_by_address.insert((address, name.clone()));
        }
        let owned = self.by_owner.entry(record.owner.clone()).or_default();
        owned.insert((record.expires_at_ms, name.clone()));
        self.by_name.insert(name, record);
    }

    pub fn remove(&mut self, host: &HostName) -> Option<HostRecord> {
        let name = host.folded();
        let record = self.by_name.remove(&name)?;
        if let Some(address) = machine_address(&record.address) {
            self.drained_by_address.remove(&(address, name.clone()));
        }
        if let Some(owned) = self.by_owner.get_mut(&record.owner) {
            owned.remove(&(record.expires_at_ms, name));
            if owned.is_empty() {
                self.by_owner.remove(&record.owner);
            }
        }
        Some(record)
    }

    /// If `owner` has too many records, returns them all in the order in which they expire.
    fn surplus_of(&self, owner: &Option<TokenName>) -> impl Iterator<Item = &HostRecord> {
        let owned = self.by_owner.get(owner).filter(|it| it.len() > HOST_RECORDS_PER_TOKEN_MAX);
        owned.into_iter().flatten().filter_map(|(_, name)| self.by_name.get(name))
    }
}

impl Catalog {
    /// Returns each token that owns hosts, with the number of hosts that are remembered for it.
    pub fn host_record_counts(&self) -> impl Iterator<Item = (Option<&TokenName>, usize)> {
        self.host_records.by_owner.iter().map(|(owner, hosts)| (owner.as_ref(), hosts.len()))
    }

    /// Returns the token that owns a host. Returns `None` if the name is not in use, or is used
    /// without a token.
    pub fn host_owner(&self, host: &HostName) -> Option<&TokenName> {
        let recorded = self.host_records.get(host).and_then(|record| record.owner.as_ref());
        // The hosts of a revoked token pass to the next token that uses them, except those on which
        // it has left external services.
        let recorded = recorded.filter(|&owner| {
            self.access.tokens.contains_key(owner)
                || self.users_of_host(host).any(|(_, it)| it.token.as_ref() == Some(owner))
        });
        recorded.or_else(|| self.users_of_host(host).next()?.1.token.as_ref())
    }

    /// Returns the sessions of the agents and external services that use a host name in any case,
    /// oldest first.
    pub fn users_of_host<'a>(
        &'a self,
        host: &HostName,
    ) -> impl Iterator<Item = (SessionId, &'a Session)> + use<'a> {
        let name = host.folded();
        let range = (name.clone(), SessionId(0))..=(name, SessionId(u64::MAX));
        self.host_users.range(range).filter_map(|(_, id)| Some((*id, self.session(*id)?)))
    }

    /// Returns the oldest session that the owner of a host has there.
    pub fn session_of_owner(&self, host: &HostName) -> Option<(SessionId, &Session)> {
        let owner = self.host_owner(host);
        self.users_of_host(host).find(|(_, session)| session.token.as_ref() == owner)
    }

    /// Returns the details that the owner's oldest agent reports about a host.
    pub fn host_details(&self, host: &HostName) -> Option<&Host> {
        let owner = self.host_owner(host);
        let sessions = self.users_of_host(host).map(|(_, session)| session);
        sessions.filter(|session| session.token.as_ref() == owner).find_map(Session::host)
    }

    /// Returns the address of a host: the one that its owner's agent reports, or last reported.
    /// Empty if there is none.
    pub fn host_address(&self, host: &HostName) -> &str {
        let reported = self.host_details(host).map(|details| details.address.as_str());
        let recorded = || self.host_records.get(host).map(|record| record.address.as_str());
        reported.or_else(recorded).unwrap_or_default()
    }

    /// Returns the name under which a host is stored. That is `host` itself, unless the name is
    /// already in use in another case.
    pub fn stored_host_name(&self, host: &HostName) -> HostName {
        if !self.has_safeguards() || self.known_host(host).is_ok() {
            return host.clone();
        }
        let recorded = self.host_records.get(host).map(|record| &record.name);
        let of_agent = || self.users_of_host(host).find_map(|(_, it)| Some(&it.host()?.name));
        recorded.or_else(of_agent).unwrap_or(host).clone()
    }

    /// Returns whether a host with this name, in any case, is in use or remembered.
    pub fn is_name_in_use(&self, host: &HostName) -> bool {
        self.host_records.get(host).is_some() || self.users_of_host(host).next().is_some()
    }

    /// Stores the owner and the address of a host, if its owner uses the name.
    ///
    /// The stored address does not change while the host is drained. Otherwise the owner could
    /// point the drain at the instances of another machine.
    pub(super) fn remember_host(&mut self, host: &HostName) {
        if !self.has_safeguards() || self.session_of_owner(host).is_none() {
            return;
        }
        let name = self.stored_host_name(host);
        let address = match self.host_records.get(host) {
            Some(record) if self.host_drains.contains_key(&name) => record.address.clone(),
            _ => self.host_address(host).into(),
        };
        self.put_host_record(name, self.host_owner(host).cloned(), address);
    }

    /// Returns whether `c` updates an external service of its node's owner. Such a service stays with
    /// that token, whoever sends the update. Otherwise the node would lose its address.
    pub(super) fn updates_service_of_owner(&self, c: &Register, live: &Instance) -> bool {
        let is_of_owner = |(node, session): (HostName, SessionId)| {
            self.token_of(session).is_some_and(|token| self.host_owner(&node) == Some(token))
        };
        self.has_safeguards()
            && c.ttl_ms.is_none_or(|ttl_ms| ttl_ms == TTL_MS_PERSISTENT)
            && self.external_service_key(&c.key.id, live).is_some_and(is_of_owner)
    }

    /// Remembers the node of an instance, if the instance is an external service.
    pub(super) fn remember_node_of(&mut self, id: &InstanceId, instance: &Instance) {
        if self.external_service_key(id, instance).is_some()
            && let Ok(node) = HostName::new(instance.profile.hostname())
        {
            self.remember_host(&node);
        }
    }

    /// Remembers the host of a session that is about to end, if the session belongs to an agent of
    /// the host's owner.
    pub(super) fn remember_host_of(&mut self, session: SessionId) {
        if let Some(host) = self.host_owned_by(session) {
            self.remember_host(&host);
        }
    }

    /// Returns the host of a session that belongs to an agent of the host's owner.
    pub(super) fn host_owned_by(&self, session: SessionId) -> Option<HostName> {
        let session = self.session(session)?;
        let host = &session.host()?.name;
        (self.host_owner(host) == session.token.as_ref()).then(|| host.clone())
    }

    /// Returns what is remembered about a host, whose name may be in any case.
    pub fn host_record(&self, host: &HostName) -> Option<&HostRecord> {
        self.host_records.get(host)
    }

    /// Returns the checks of a host itself, as its owner reports them: in the session of an agent, in
    /// the record of an external host, or in an external service.
    pub fn host_checks(&self, host: &HostName) -> Vec<&CheckResult> {
        let owner = self.host_owner(host);
        let of_owner = || self.users_of_host(host).filter(|(_, it)| it.token.as_ref() == owner);
        if self.host_details(host).is_some() {
            return of_owner().filter_map(|(_, it)| it.host()).flat_map(|it| &it.checks).collect();
        }
        if let Some(external) = self.host_record(host).and_then(|it| it.external.as_ref()) {
            return external.checks.iter().collect();
        }
        let service = of_owner().find_map(|(id, _)| self.instance(&self.instance_of(id)?));
        let checks = service.and_then(|live| live.profile.checks()).unwrap_or_default();
        checks.iter().filter(|check| check.is_of_host).collect()
    }

    /// Returns the records of all hosts, sorted by their names in lower case.
    pub fn host_records(&self) -> impl Iterator<Item = &HostRecord> {
        self.host_records.all()
    }

    /// Marks a host as failed after the eviction of its owner's agent, unless another one is left.
    pub(super) fn record_agent_failure(&mut self, host: &HostName) {
        if self.host_details(host).is_none() {
            self.change_host_record(host, |record| record.has_failed = true);
        }
    }

    /// If `session` belongs to the owner of its host, the host is no longer failed or external.
    pub(super) fn record_agent_start(&mut self, host: &HostName, session: SessionId) {
        if self.host_owned_by(session).is_some() {
            self.change_host_record(host, HostRecord::forget_status);
        }
    }

    fn change_host_record(&mut self, host: &HostName, change: impl FnOnce(&mut HostRecord)) {
        if let Some(mut record) = self.host_records.get(host).cloned() {
            change(&mut record);
            self.insert_host_record(record);
        }
    }

    pub(super) fn register_host(&mut self, c: RegisterHost) -> ApplyResult<Put> {
        self.check_host_owner(&c.host)?;
        if self.host_details(&c.host).is_some() {
            return Err(Rejection::HostHasAgent(c.host));
        }
        let name = self.stored_host_name(&c.host);
        let old = self.host_records.get(&name);
        let created = old.is_none_or(|record| record.external.is_none());
        // See `remember_host` for why a drain fixes the address.
        let fixed = old.filter(|_| self.host_drains.contains_key(&name));
        let address = fixed.map_or(c.address, |record| record.address.clone());
        let owner = self.host_owner(&name).or(self.touched.author.as_ref()).cloned();
        self.put_host_record(name, owner, address);
        self.change_host_record(&c.host, |record| {
            record.has_failed = false;
            record.external = Some(Arc::new(c.external));
        });
        Ok(Put { created })
    }

    /// The owner is still remembered afterwards, as if its agent had stopped.
    pub(super) fn forget_host(&mut self, c: &ForgetHost) -> ApplyResult<()> {
        if !self.is_name_in_use(&c.host) {
            return Err(Rejection::UnknownHost(c.host.clone()));
        }
        if !c.by_operator {
            self.check_host_owner(&c.host)?;
        }
        if self.host_details(&c.host).is_some() {
            return Err(Rejection::HostHasAgent(c.host.clone()));
        }
        self.change_host_record(&c.host, HostRecord::forget_status);
        Ok(())
    }

    /// Fails if a host belongs to a token other than that of the current command.
    fn check_host_owner(&self, host: &HostName) -> ApplyResult<()> {
        match (self.host_owner(host), &self.touched.author) {
            (Some(owner), Some(author)) if owner != author => {
                Err(Rejection::HostOfOtherToken { host: host.clone(), owner: owner.clone() })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn transfer_host(&mut self, c: TransferHost) -> ApplyResult<()> {
        if !self.access.tokens.contains_key(&c.owner) {
            return Err(Rejection::UnknownToken(c.owner));
        }
        // The address of another owner is not kept: it may be the reason for the transfer.
        let is_owner = self.host_owner(&c.host) == Some(&c.owner);
        let address = if is_owner { self.host_address(&c.host).into() } else { SmolStr::default() };
        self.put_host_record(self.stored_host_name(&c.host), Some(c.owner), address);
        self.remember_host(&c.host);
        Ok(())
    }

    /// Removes an expired record, or extends it if the host is drained or external, or its owner uses
    /// it.
    pub(super) fn expire_host(&mut self, host: &HostName) {
        let Some(record) = self.host_records.get(host).cloned() else { return };
        if self.must_keep(&record) || self.session_of_owner(host).is_some() {
            self.put_host_record(record.name, self.host_owner(host).cloned(), record.address);
        } else {
            self.remove_host_record(host);
        }
    }

    fn put_host_record(&mut self, name: HostName, owner: Option<TokenName>, address: SmolStr) {
        let expires_at_ms = self.clock.cluster_ms.saturating_add(HOST_OWNED_MS);
        let old = self.host_records.get(&name).filter(|old| old.owner == owner);
        let has_failed = old.is_some_and(|old| old.has_failed);
        let external = old.and_then(|old| old.external.clone());
        self.insert_host_record(HostRecord {
            name: name.clone(),
            owner: owner.clone(),
            address,
            expires_at_ms,
            has_failed,
            external,
        });
        let is_spare = |record: &&HostRecord| record.name != name && !self.must_keep(record);
        let surplus = self.host_records.surplus_of(&owner).find(is_spare);
        let surplus = surplus.map(|record| record.name.clone());
        if let Some(surplus) = surplus {
            self.remove_host_record(&surplus);
        }
    }

    /// Returns whether a record has to stay: a drain needs the address in it, and an external host
    /// exists only there. Both count against a quota.
    fn must_keep(&self, record: &HostRecord) -> bool {
        record.external.is_some() || self.host_drains.contains_key(&record.name)
    }

    /// Returns the key of an external service in the index `host_users`, or `None` for any other
    /// instance. An external service is a persistent instance with the id `SERVICE@HOST`.
    pub(super) fn external_service_key(
        &self,
        id: &InstanceId,
        instance: &Instance,
    ) -> Option<(HostName, SessionId)> {
        let hostname = instance.profile.hostname();
        service_id(id.as_str(), hostname)?;
        self.session(instance.session).filter(|session| session.is_persistent())?;
        Some((HostName::new(hostname).ok()?.folded(), instance.session))
    }

    pub(super) fn recomputed_host_users(&self) -> OrdSet<(HostName, SessionId)> {
        let agents = self.agents.iter().map(|(host, session)| (host.folded(), *session));
        let persistent = self.sessions.values().filter(|session| session.is_persistent());
        let external = persistent.filter_map(|session| {
            let (app, id) = session.instance()?;
            self.external_service_key(id, self.app(app)?.instances.get(id)?)
        });
        agents.chain(external).collect()
    }
}
