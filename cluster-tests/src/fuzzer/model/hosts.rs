//! Models agent sessions, host drains and the owners of hosts (invariant S27). In the fuzzer, all host
//! names are in lower case, and instances without an agent may have the address of a host, but not
//! its name.

use roster_wire::error::Code;

use super::{Instance, Key, Model, Override, Payer, Session};

/// The host information in a request to open a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OnHost {
    pub name: String,
    pub address: String,
    pub resumes: Option<u64>,
}

impl Model {
    /// Returns the existing session that a request to open a session would resume. Returns `None`
    /// if the request would create a new session.
    pub(super) fn resumed(&self, name: &str, host: Option<&OnHost>, author: &Payer) -> Option<u64> {
        let host = host?;
        let alike = self.sessions.iter().filter(|(_, it)| {
            (it.name.as_deref(), &it.payer) == (Some(name), author)
                && it
                    .host
                    .as_ref()
                    .is_some_and(|it| (&it.name, &it.address) == (&host.name, &host.address))
        });
        let is_earlier = |number: &u64| host.resumes == Some(*number);
        let free =
            alike.filter(|(number, it)| is_earlier(number) || it.touched == self.began_after);
        free.map(|(number, _)| *number).min_by_key(|number| !is_earlier(number))
    }

    pub(super) fn host_of(&self, session: u64) -> Option<&String> {
        self.sessions[&session].host.as_ref().map(|host| &host.name)
    }

    /// Returns the sessions of a host's agents, oldest first.
    pub(super) fn agents_on(&self, host: &str) -> impl Iterator<Item = (&Session, &OnHost)> {
        let agents = self.sessions.values().filter_map(|it| Some((it, it.host.as_ref()?)));
        agents.filter(move |(_, on)| on.name == host)
    }

    pub(super) fn owner_of(&self, host: &str) -> Payer {
        let recorded = self.host_owners.get(host).and_then(|(owner, _)| owner.clone());
        let recorded = recorded.filter(|owner| {
            self.tokens.contains_key(owner)
                || self.agents_on(host).any(|(it, _)| it.payer.as_ref() == Some(owner))
        });
        recorded.or_else(|| self.agents_on(host).next()?.0.payer.clone())
    }

    /// Returns the address that the owner's oldest agent reports.
    fn reported_address(&self, host: &str) -> Option<String> {
        let owner = self.owner_of(host);
        self.agents_on(host).find(|(it, _)| it.payer == owner).map(|(_, on)| on.address.clone())
    }

    pub(super) fn address_of(&self, host: &str) -> String {
        let recorded = || self.host_owners.get(host).map(|(_, address)| address.clone());
        self.reported_address(host).or_else(recorded).unwrap_or_default()
    }

    /// Stores the owner and the address of a host. A drained host keeps its stored address.
    pub(super) fn remember_host(&mut self, host: &str) {
        if let Some(reported) = self.reported_address(host) {
            let kept = self.host_owners.get(host).filter(|_| self.host_drains.contains_key(host));
            let address = kept.map_or(reported, |(_, address)| address.clone());
            self.host_owners.insert(host.into(), (self.owner_of(host), address));
        }
    }

    /// Remembers the host of a session that is about to end, if the session is its owner's.
    pub(super) fn remember_host_of(&mut self, session: u64) {
        if let Some(host) = self.host_of(session).cloned()
            && self.owner_of(&host) == self.sessions[&session].payer
        {
            self.remember_host(&host);
        }
    }

    pub(super) fn transfer_host(&mut self, host: &str, owner: &str) -> Result<(), Code> {
        self.tokens.get(owner).ok_or(Code::UnknownToken)?;
        let owner = Some(owner.to_owned());
        let address = if self.owner_of(host) == owner { self.address_of(host) } else { "".into() };
        self.host_owners.insert(host.into(), (owner, address));
        self.remember_host(host);
        Ok(())
    }

    fn runs_on(&self, instance: &Instance, host: &String, address: &str) -> bool {
        match self.host_of(instance.session) {
            Some(of_agent) => of_agent == host,
            None => instance.ip.is_some_and(|ip| !ip.is_loopback() && ip.to_string() == address),
        }
    }

    fn instances_on(&self, host: &String) -> Result<Vec<Key>, Code> {
        let is_known = self.agents_on(host).next().is_some()
            || self.host_drains.contains_key(host)
            || self.host_owners.contains_key(host);
        let address = self.address_of(host);
        let on_it = self.instances.iter().filter(|(_, it)| self.runs_on(it, host, &address));
        if is_known {
            Ok(on_it.map(|(key, _)| key.clone()).collect())
        } else {
            Err(Code::UnknownHost)
        }
    }

    /// Drains a host. The drain counts against the quota of the token `payer`.
    pub(super) fn drain_host(
        &mut self,
        host: &String,
        payer: Payer,
        force: bool,
    ) -> Result<(), Code> {
        let on_it = self.instances_on(host)?;
        self.take_out_of_service(&on_it, 1, force)?;
        self.remember_host(host);
        self.host_drains.insert(host.clone(), payer);
        let drain = self.drain_of(host);
        for (key, it) in self.overrides.clone() {
            if it.host == drain.host {
                self.overrides.insert(key, drain.clone());
            }
        }
        for key in on_it {
            self.overrides.entry(key).or_insert(drain.clone());
        }
        Ok(())
    }

    fn drain_of(&self, host: &String) -> Override {
        let payer = self.host_drains[host].clone();
        Override { state: "draining", until_ms: None, payer, host: Some(host.clone()) }
    }

    pub(super) fn resume_host(&mut self, host: &String) -> Result<(), Code> {
        self.instances_on(host)?;
        self.host_drains.remove(host);
        for (key, it) in self.overrides.clone() {
            if it.host.as_ref() == Some(host) {
                self.overrides.remove(&key);
                self.inherit_drain(&key);
            }
        }
        Ok(())
    }

    /// Removes an instance's override. Unless that was its host's drain, the latter applies now.
    pub(super) fn end_override(&mut self, key: &Key) {
        if self.overrides.remove(key).is_some_and(|it| it.host.is_none()) {
            self.inherit_drain(key);
        }
    }

    pub(super) fn inherit_drain(&mut self, key: &Key) {
        let Some(live) = self.instances.get(key) else { return };
        // An instance without an agent is matched with the address that was last remembered.
        let stored = |host| self.host_owners.get(host).map_or("", |(_, address)| address.as_str());
        let host = self.host_drains.keys().find(|host| self.runs_on(live, host, stored(*host)));
        if let Some(drain) = host.map(|host| self.drain_of(host)) {
            self.overrides.entry(key.clone()).or_insert(drain);
        }
    }
}
