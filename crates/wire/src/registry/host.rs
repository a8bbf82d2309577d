use roster_registry::catalog::{Catalog, Counts, Session};
use roster_types::names::{HostName, SessionId};

use crate::check::CheckBody;
use crate::host::{AgentView, ExternalHostBody, HostLine, HostView, SHOWN_MAX};
use crate::instance::{InstanceView, SetOverrideView};
use crate::scalar::{Base64, Millis, Text};

impl HostLine {
    pub fn new(catalog: &Catalog, name: &HostName) -> Self {
        let agents = || catalog.agents_on(name).map(|(_, session)| session);
        let details = catalog.host_details(name);
        let address = catalog.host_address(name);
        let states = catalog.instances_on(name).map(|key| (catalog.state_of(&key), 1));
        Self {
            host: name.to_string(),
            state: Self::state_of(catalog, name).into(),
            owner: catalog.host_owner(name).map(ToString::to_string),
            address: address.into(),
            version: details.map(|it| it.version.to_string()).unwrap_or_default(),
            zone: details.map(|it| it.zone.to_string()).unwrap_or_default(),
            agent_count: agents().count(),
            is_ambiguous: agents().filter_map(Session::host).any(|it| it.address != address),
            counts: Counts::from_iter(states).into(),
            drained: catalog.host_drain(name).map(SetOverrideView::from),
            checks: CheckBody::all(catalog.host_checks(name)),
            has_failed: catalog.host_record(name).is_some_and(|record| record.has_failed),
        }
    }

    fn state_of(catalog: &Catalog, name: &HostName) -> &'static str {
        match catalog.agents_on(name).map(|(_, session)| session.suspect).min() {
            None => "absent",
            Some(true) => "suspect",
            Some(false) if catalog.host_drain(name).is_some() => "draining",
            Some(false) => "up",
        }
    }
}

impl HostView {
    pub fn new(catalog: &Catalog, name: &HostName) -> Self {
        let agents = catalog.agents_on(name).filter_map(|(id, it)| AgentView::new(id, it));
        let instances = catalog.instances_on(name).filter_map(|key| {
            Some(InstanceView::new(catalog, &key.app, &key.id, catalog.instance(&key)?))
        });
        Self {
            line: HostLine::new(catalog, name),
            agents: agents.take(SHOWN_MAX).collect(),
            instances: instances.take(SHOWN_MAX).collect(),
        }
    }
}

impl ExternalHostBody {
    /// Returns the details of a host, if it was registered without an agent.
    pub fn of(catalog: &Catalog, name: &HostName) -> Option<Self> {
        let record = catalog.host_record(name)?;
        let external = record.external.as_ref()?;
        Some(Self {
            address: record.address.clone(),
            payload: Base64(external.payload.to_vec()),
            checks: CheckBody::all(&external.checks),
        })
    }
}

impl AgentView {
    fn new(id: SessionId, session: &Session) -> Option<Self> {
        let host = session.host()?;
        Some(Self {
            session: Text(id),
            name: session.name().into(),
            token: session.token.as_ref().map(ToString::to_string),
            address: host.address.to_string(),
            version: host.version.to_string(),
            zone: host.zone.to_string(),
            ttl: Millis(session.ttl_ms()),
            suspect: session.suspect,
        })
    }
}
