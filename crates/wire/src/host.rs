//! Hosts: the machines on which agents run.

use roster_types::names::{Revision, SessionId};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::app::CountsView;
use crate::instance::{InstanceView, SetOverrideView};
use crate::scalar::{Millis, Text};
use crate::subscriber::DrainView;

#[cfg(feature = "openapi")]
use crate::schemas::{Name, ReasonText, SessionText, ShortText};

/// Maximum number of agents, and of instances, that the view of a host shows.
pub const SHOWN_MAX: usize = 1_000;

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

/// The drain of a host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HostDrainBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ReasonText>))]
    pub reason: Option<SmolStr>,
}

/// The response to draining or resuming a host.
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
