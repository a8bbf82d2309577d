//! Hosts: the machines on which agents run.

use roster_types::names::{Revision, SessionId, TokenName};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::app::{CountsView, DisruptionView};
use crate::check::CheckBody;
use crate::instance::{InstanceView, SetOverrideView};
use crate::scalar::{Base64, Millis, Text, null_as_default};
use crate::subscriber::DrainView;

#[cfg(feature = "openapi")]
use crate::schemas::{Address, Name, Payload, ReasonText, SessionText, ShortText, TokenText};

/// Maximum number of agents, and of instances, that a [`HostView`] lists.
pub const SHOWN_MAX: usize = 1_000;

/// The machine that an agent runs on. All sessions with the same host name belong to one host.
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
    /// The results of the host's own checks, at most 64.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 64, nullable))]
    pub checks: Vec<CheckBody>,
}

/// The details of a host that runs no agent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ExternalHostBody {
    #[cfg_attr(feature = "openapi", schema(value_type = Address))]
    pub address: SmolStr,
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Payload>))]
    pub payload: Base64,
    /// The results of the host's checks, at most 64.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(max_items = 64, nullable))]
    pub checks: Vec<CheckBody>,
}

/// The summary of a host. The address, version and zone are those reported by the oldest agent of
/// the host's owner. Without such an agent, only the last address is known.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostLine {
    pub host: String,
    /// The host's state, which is the first of these that applies: `absent` (without an
    /// agent), `suspect` (all of its agents have stopped sending heartbeats), `draining`, `up`.
    pub state: String,
    /// The token whose agents determine the address. Absent if the agents use no token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    pub address: String,
    pub version: String,
    pub zone: String,
    /// Number of agents on the host. Each `roster run` process counts as one agent.
    pub agent_count: usize,
    /// True if an agent reports another address than `address`, which suggests that several
    /// machines use the same name.
    pub is_ambiguous: bool,
    pub counts: CountsView,
    /// Details of the drain, if an operator has drained the host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drained: Option<SetOverrideView>,
    /// The results of the host's own checks, as its owner reports them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<CheckBody>,
    /// True if the owner's last agent was evicted instead of being stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
}

/// A host with its agents and instances.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostView {
    #[serde(flatten)]
    pub line: HostLine,
    /// The host's agents, limited to the oldest 1,000.
    pub agents: Vec<AgentView>,
    /// The host's instances, sorted by agent, app and id, and limited to the first 1,000.
    pub instances: Vec<InstanceView>,
}

/// An agent that runs on a host. The details are taken from the agent's session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AgentView {
    #[cfg_attr(feature = "openapi", schema(value_type = SessionText))]
    pub session: Text<SessionId>,
    /// The name of the agent's session.
    pub name: String,
    /// The token that opened the agent's session. Any token that may register instances can run
    /// an agent under any host name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    pub address: String,
    pub version: String,
    pub zone: String,
    pub ttl: Millis,
    /// True if the agent has stopped sending heartbeats, but self-preservation is delaying its
    /// eviction.
    pub suspect: bool,
}

/// The external services of a host: persistent instances with the id `SERVICE@HOST`, as Consul's
/// `catalog/register` creates them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ExternalServices {
    /// The services that the caller may read, oldest first.
    pub instances: Vec<InstanceView>,
    /// True if an agent uses the host's name, too. Without the grant `read *`, only agents with an
    /// instance that the caller may read count.
    pub has_agent: bool,
    /// The host itself, if it was registered with `PUT /v1/hosts/{host}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<ExternalHostBody>,
    /// The token that owns the host's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// A request to drain a host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HostDrainBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ReasonText>))]
    pub reason: Option<SmolStr>,
}

/// A request to give a host to another token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HostOwnerBody {
    /// The name of the token.
    #[cfg_attr(feature = "openapi", schema(value_type = TokenText))]
    pub token: TokenName,
}

/// What a drain or maintenance would do.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainPreview {
    /// The effect on each app, beginning with the apps that do not allow it; at most 1,000.
    pub apps: Vec<DisruptionView>,
    /// The instances that have no agent, but are drained with the host because they give its name
    /// or its address. Each is written as `APP/ID`; at most 1,000.
    pub self_registered: Vec<String>,
}

/// The response to draining, resuming or transferring a host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostChanged {
    pub host: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
    /// Reports whether the clients that watch the host's apps have seen this change to the host.
    /// Only present if the request had the `wait` parameter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainView>,
    /// Only present if the request had the `dry_run` parameter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<DrainPreview>,
}
