//! Hosts: the machines on which agents run.

use roster_registry::catalog::{Catalog, Counts, Session};
use roster_registry::names::{HostName, Revision, SessionId};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::app::CountsView;
use crate::instance::{InstanceView, SetOverrideView};
use crate::scalar::{Millis, Text};
use crate::subscriber::DrainView;

#[cfg(feature = "openapi")]
use crate::schemas::{Name, ReasonText, SessionText, ShortText};

/// Maximum number of agents, and of instances, that the view of a host shows.
const SHOWN_MAX: usize = 1_000;

/// The machine of an agent. All sessions that give one name are one host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HostBody {
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub name: SmolStr,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ShortText>))]
    pub address: Option<SmolStr>,
    /// The version of the agent.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ShortText>))]
    pub version: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ShortText>))]
    pub zone: Option<SmolStr>,
}

/// A host in a list. Its address, version and zone are those of its oldest agent, and empty without one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostLine {
    pub host: String,
    /// The first that applies of `absent` (it is drained and has no agent), `suspect` (all its agents
    /// miss their heartbeats), `draining` and `up`.
    pub state: String,
    pub address: String,
    pub version: String,
    pub zone: String,
    /// Number of its agents. Each `roster run` is one.
    pub agent_count: usize,
    /// True if its agents have different addresses, so that several machines seem to use the name.
    pub is_ambiguous: bool,
    pub counts: CountsView,
    /// Present from a drain of the host until it is resumed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drained: Option<SetOverrideView>,
}

impl HostLine {
    pub fn new(catalog: &Catalog, name: &HostName) -> Self {
        let agents = || catalog.agents_on(name).map(|(_, session)| session);
        let oldest = agents().find_map(Session::host);
        let addresses = agents().filter_map(Session::host).map(|host| &host.address);
        let states = catalog.instances_on(name).map(|key| (catalog.state_of(&key), 1));
        Self {
            host: name.to_string(),
            state: Self::state_of(catalog, name).into(),
            address: oldest.map(|it| it.address.to_string()).unwrap_or_default(),
            version: oldest.map(|it| it.version.to_string()).unwrap_or_default(),
            zone: oldest.map(|it| it.zone.to_string()).unwrap_or_default(),
            agent_count: agents().count(),
            is_ambiguous: oldest.is_some_and(|it| addresses.into_iter().any(|a| *a != it.address)),
            counts: Counts::from_iter(states).into(),
            drained: catalog.host_drain(name).map(SetOverrideView::from),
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

/// A host with its agents and instances.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostView {
    #[serde(flatten)]
    pub line: HostLine,
    /// The oldest 1,000.
    pub agents: Vec<AgentView>,
    /// The first 1,000, by agent, app and id.
    pub instances: Vec<InstanceView>,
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

/// An agent, as its session describes it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AgentView {
    #[cfg_attr(feature = "openapi", schema(value_type = SessionText))]
    pub session: Text<SessionId>,
    /// The name of its session.
    pub name: String,
    /// The token that opened its session. Any that may register can name any host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    pub address: String,
    pub version: String,
    pub zone: String,
    pub ttl: Millis,
    /// True while it misses its heartbeats, and self-preservation delays its eviction.
    pub suspect: bool,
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

/// The drain of a host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HostDrainBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ReasonText>))]
    pub reason: Option<SmolStr>,
}

/// The answer to draining or resuming a host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostChanged {
    pub host: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
    /// The end of the wait for the subscribers of its apps, if the request had `wait`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainView>,
}
