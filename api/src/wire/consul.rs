//! Answers in the format of Consul's catalogue and health checks.

use std::borrow::Cow;
use std::collections::BTreeMap;

use roster_registry::catalog::State;
use roster_registry::instance_profile::Metadata;
use serde::{Serialize, Serializer};
use smol_str::{SmolStr, format_smolstr};
use utoipa::ToSchema;

use crate::discovery::Member;
use crate::openapi::schemas::MetadataText;

/// The name of the only Consul datacentre that Roster reports.
pub(crate) const DATACENTER: &str = "dc1";

/// Returns a metadata entry as a Consul tag: `key=value`, or the key alone if the value is empty.
pub(crate) fn tag<'a>((key, value): (&'a str, &'a str)) -> Cow<'a, str> {
    if value.is_empty() { key.into() } else { format!("{key}={value}").into() }
}

/// The tags of an instance.
struct Tags<'a>(Metadata<'a>);

impl Serialize for Tags<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.map(tag))
    }
}

/// Returns the status of an instance's Consul health check.
///
/// A suspect instance (its TTL has passed, but it is not evicted yet) counts as `passing`, not as
/// `warning`. Instances stay suspect when many miss their heartbeats together, which often means
/// that the network failed and they are still alive. Most Consul clients skip instances with
/// `warning`, and would overload the few that remain.
fn status(member: &Member<'_>) -> &'static str {
    match member.state {
        State::Up | State::Suspect if member.own_status().is_none() => "passing",
        _ => "critical",
    }
}

/// Returns whether an instance's check passes, which means that clients may send it requests.
pub(crate) fn is_passing(member: &Member<'_>) -> bool {
    status(member) == "passing"
}

/// An instance as a service of Consul, with the node on which it runs and its check.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ServiceEntry<'a> {
    node: NodeEntry<'a>,
    service: ServiceDetail<'a>,
    /// Always one check, because some clients consider an instance without checks dead.
    #[schema(value_type = Vec<CheckEntry>)]
    checks: [CheckEntry<'a>; 1],
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
struct NodeEntry<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    meta: BTreeMap<String, String>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
struct ServiceDetail<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    address: &'a str,
    port: u16,
    #[schema(value_type = Vec<String>)]
    tags: Tags<'a>,
    #[schema(value_type = MetadataText)]
    meta: Metadata<'a>,
    weights: Weights,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
struct Weights {
    passing: u16,
    warning: u16,
}

/// The health check of an instance, which tells clients whether to send it requests.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CheckEntry<'a> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    #[schema(value_type = String)]
    check_id: SmolStr,
    name: &'a str,
    status: &'a str,
    /// The state of the instance in Roster.
    output: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    #[schema(value_type = Vec<String>)]
    service_tags: Tags<'a>,
}

/// An instance as Consul's `/v1/catalog/service` lists it, without health checks.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CatalogEntry<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_address: &'a str,
    service_port: u16,
    #[schema(value_type = Vec<String>)]
    service_tags: Tags<'a>,
    #[schema(value_type = MetadataText)]
    service_meta: Metadata<'a>,
}

impl<'a> From<Member<'a>> for ServiceEntry<'a> {
    fn from(member: Member<'a>) -> Self {
        let Member { app, id, instance, endpoint, .. } = member;
        let (metadata, weight) = (instance.profile.metadata(), instance.profile.weight());
        Self {
            node: NodeEntry {
                id: "",
                node: id.as_str(),
                address: endpoint.host,
                datacenter: DATACENTER,
                meta: BTreeMap::new(),
            },
            service: ServiceDetail {
                id: id.as_str(),
                service: app.as_str(),
                address: endpoint.host,
                port: endpoint.port,
                tags: Tags(metadata),
                meta: metadata,
                weights: Weights { passing: weight, warning: weight },
            },
            checks: [member.into()],
        }
    }
}

impl<'a> From<Member<'a>> for CheckEntry<'a> {
    fn from(member: Member<'a>) -> Self {
        let Member { app, id, instance, state, .. } = member;
        // Clients recognize maintenance only by this prefix of the check's id.
        let kind = if state == State::Maintenance { "_service_maintenance" } else { "service" };
        Self {
            node: id.as_str(),
            check_id: format_smolstr!("{kind}:{id}"),
            name: "heartbeat",
            status: status(&member),
            output: member.own_status().unwrap_or(state.as_str()),
            service_id: id.as_str(),
            service_name: app.as_str(),
            service_tags: Tags(instance.profile.metadata()),
        }
    }
}

impl<'a> From<Member<'a>> for CatalogEntry<'a> {
    fn from(Member { app, id, instance, endpoint, .. }: Member<'a>) -> Self {
        let metadata = instance.profile.metadata();
        Self {
            id: "",
            node: id.as_str(),
            address: endpoint.host,
            datacenter: DATACENTER,
            service_id: id.as_str(),
            service_name: app.as_str(),
            service_address: endpoint.host,
            service_port: endpoint.port,
            service_tags: Tags(metadata),
            service_meta: metadata,
        }
    }
}

/// The description of a Consul agent. Clients read the name of their datacentre from it.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AgentSelf {
    config: AgentConfig,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
struct AgentConfig {
    datacenter: &'static str,
}

impl AgentSelf {
    pub fn new() -> Self {
        Self { config: AgentConfig { datacenter: DATACENTER } }
    }
}
