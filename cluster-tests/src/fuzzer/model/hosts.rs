//! Models agent sessions and host drains.

use roster_wire::error::Code;

use super::{Key, Model, Override, Payer, retain};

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

    fn host_of(&self, session: u64) -> Option<&String> {
        self.sessions[&session].host.as_ref().map(|host| &host.name)
    }

    /// Drains a host (takes its instances out of service). The stored drain record counts against
    /// the quota of the access token `payer`. If `payer` is `None`, returns the host to service
    /// instead.
    ///
    /// Assumes that no operator has set the state of the host's instances individually. The fuzzer
    /// never does that.
    pub(super) fn set_host_drain(
        &mut self,
        host: &String,
        payer: Option<Payer>,
    ) -> Result<(), Code> {
        let has_agent = self.sessions.keys().any(|it| self.host_of(*it) == Some(host));
        if !has_agent && !self.host_drains.contains_key(host) {
            return Err(Code::UnknownHost);
        }
        let on_it = self.instances.iter().filter(|(_, it)| self.host_of(it.session) == Some(host));
        let on_it = Vec::from_iter(on_it.map(|(key, _)| key.clone()));
        retain(&mut self.overrides, |key, _| !on_it.contains(key));
        self.host_drains.remove(host);
        self.host_drains.extend(payer.map(|payer| (host.clone(), payer)));
        on_it.iter().for_each(|key| self.inherit_drain(key));
        Ok(())
    }

    pub(super) fn inherit_drain(&mut self, key: &Key) {
        let host = self.host_of(self.instances[key].session);
        if let Some(payer) = host.and_then(|host| self.host_drains.get(host)).cloned() {
            self.overrides
                .insert(key.clone(), Override { state: "draining", until_ms: None, payer });
        }
    }
}
