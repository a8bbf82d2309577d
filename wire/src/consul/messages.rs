//! Answers in the format of Consul's catalogue and health checks.

use std::borrow::Cow;

use roster_registry::catalog::{Catalog, State};
use roster_registry::instance_profile::Metadata;
use roster_registry::names::Revision;
use serde::{Serialize, Serializer};
use smol_str::{SmolStr, format_smolstr};

use crate::discovery::Member;
use crate::instance::service_id;

#[cfg(feature = "openapi")]
use crate::schemas::MetadataText;

/// The name of the only Consul datacentre that Roster reports.
pub const DATACENTER: &str = "dc1";

/// Converts between revisions and Consul's indexes.
///
/// Lua writes numbers from 10^14 on with an exponent and loses digits, and revisions have 16 digits
/// because they begin at the cluster's creation in microseconds. Indexes begin at a hundredth of
/// that, so that those of a restored cluster still exceed the earlier ones.
#[derive(Clone, Copy)]
pub struct Indexes {
    began_after: u64,
}

impl Indexes {
    pub fn of(catalog: &Catalog) -> Self {
        Self::new(catalog.clock().began_after)
    }

    /// Returns the indexes of the cluster that began after this revision.
    pub fn new(began_after: Revision) -> Self {
        Self { began_after: began_after.0 }
    }

    /// Returns the index of a revision; never 0, which clients take for a missing index.
    pub fn index(self, revision: Revision) -> u64 {
        (self.began_after / 100 + revision.0.saturating_sub(self.began_after)).max(1)
    }

    /// Returns the revision of an index; `None` if the index is older than this cluster.
    pub fn revision(self, index: u64) -> Option<Revision> {
        index.checked_sub(self.began_after / 100)?.checked_add(self.began_after).map(Revision)
    }
}

/// An instance as Consul lists it.
#[derive(Clone, Copy)]
pub struct Service<'a> {
    pub member: Member<'a>,
    /// The name of the instance's agent, and its id there. Without an agent, both are its id.
    pub node: &'a str,
    id: &'a str,
    create_index: u64,
    modify_index: u64,
}

impl<'a> Service<'a> {
    pub fn new(member: Member<'a>, indexes: Indexes) -> Self {
        let create_index = indexes.index(Revision(member.instance.incarnation.0));
        let modify_index = indexes.index(member.instance.revision);
        let (id, hostname) = (member.id.as_str(), member.instance.profile.hostname());
        let (node, id) = service_id(id, hostname).map_or((id, id), |id| (hostname, id));
        Self { member, node, id, create_index, modify_index }
    }
}

/// An empty object, for the settings of Consul that Roster does not have.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Unset {}

#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
struct ProxySettings {
    mesh_gateway: Unset,
    expose: Unset,
}

/// Returns a metadata entry as a Consul tag: `key=value`, or the key alone if the value is empty.
pub fn tag<'a>((key, value): (&'a str, &'a str)) -> Cow<'a, str> {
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
pub fn status(member: &Member<'_>) -> &'static str {
    if member.state.is_in_service() { "passing" } else { "critical" }
}

/// An instance as a service of Consul, with the node on which it runs and its check.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct ServiceEntry<'a> {
    node: NodeEntry<'a>,
    service: ServiceDetail<'a>,
    /// Always one check, because some clients consider an instance without checks dead.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<CheckEntry>))]
    checks: [CheckEntry<'a>; 1],
}

/// An instance as a node of Consul.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct NodeEntry<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: Unset,
    meta: Unset,
    create_index: u64,
    modify_index: u64,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
struct ServiceDetail<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    address: &'a str,
    port: u16,
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    tags: Tags<'a>,
    #[cfg_attr(feature = "openapi", schema(value_type = MetadataText))]
    meta: Metadata<'a>,
    weights: Weights,
    enable_tag_override: bool,
    proxy: ProxySettings,
    connect: Unset,
    create_index: u64,
    modify_index: u64,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
struct Weights {
    passing: u16,
    warning: u16,
}

/// The health check of an instance, which tells clients whether to send it requests.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct CheckEntry<'a> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    check_id: SmolStr,
    name: &'a str,
    status: &'a str,
    notes: &'a str,
    /// The text of the instance's health, or else its state in Roster.
    output: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    service_tags: Tags<'a>,
    #[serde(rename = "Type")]
    kind: &'a str,
    definition: Unset,
    create_index: u64,
    modify_index: u64,
}

/// An instance as Consul's `/v1/catalog/service` lists it, without health checks.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct CatalogEntry<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: Unset,
    node_meta: Unset,
    service_kind: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_address: &'a str,
    service_port: u16,
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    service_tags: Tags<'a>,
    #[cfg_attr(feature = "openapi", schema(value_type = MetadataText))]
    service_meta: Metadata<'a>,
    service_weights: Weights,
    service_enable_tag_override: bool,
    service_proxy: ProxySettings,
    service_connect: Unset,
    create_index: u64,
    modify_index: u64,
}

impl<'a> From<Service<'a>> for NodeEntry<'a> {
    fn from(Service { member, node, create_index, modify_index, .. }: Service<'a>) -> Self {
        Self {
            id: "",
            node,
            address: member.endpoint.host,
            datacenter: DATACENTER,
            tagged_addresses: Unset {},
            meta: Unset {},
            create_index,
            modify_index,
        }
    }
}

impl<'a> From<Service<'a>> for ServiceEntry<'a> {
    fn from(service: Service<'a>) -> Self {
        let Member { app, instance, endpoint, .. } = service.member;
        let (metadata, weight) = (instance.profile.metadata(), instance.profile.weight());
        Self {
            node: service.into(),
            service: ServiceDetail {
                id: service.id,
                service: app.as_str(),
                address: endpoint.host,
                port: endpoint.port,
                tags: Tags(metadata),
                meta: metadata,
                weights: Weights { passing: weight, warning: weight },
                enable_tag_override: false,
                proxy: ProxySettings::default(),
                connect: Unset {},
                create_index: service.create_index,
                modify_index: service.modify_index,
            },
            checks: [service.into()],
        }
    }
}

impl<'a> From<Service<'a>> for CheckEntry<'a> {
    fn from(Service { member, node, id, create_index, modify_index }: Service<'a>) -> Self {
        let Member { app, instance, state, .. } = member;
        // Clients recognize maintenance only by this prefix of the check's id.
        let kind = if state == State::Maintenance { "_service_maintenance" } else { "service" };
        let detail = instance.profile.health().detail.as_str();
        Self {
            node,
            check_id: format_smolstr!("{kind}:{id}"),
            name: "heartbeat",
            status: status(&member),
            notes: "",
            output: if detail.is_empty() { state.as_str() } else { detail },
            service_id: id,
            service_name: app.as_str(),
            service_tags: Tags(instance.profile.metadata()),
            kind: "ttl",
            definition: Unset {},
            create_index,
            modify_index,
        }
    }
}

impl<'a> From<Service<'a>> for CatalogEntry<'a> {
    fn from(Service { member, node, id, create_index, modify_index }: Service<'a>) -> Self {
        let Member { app, instance, endpoint, .. } = member;
        let (metadata, weight) = (instance.profile.metadata(), instance.profile.weight());
        Self {
            id: "",
            node,
            address: endpoint.host,
            datacenter: DATACENTER,
            tagged_addresses: Unset {},
            node_meta: Unset {},
            service_kind: "",
            service_id: id,
            service_name: app.as_str(),
            service_address: endpoint.host,
            service_port: endpoint.port,
            service_tags: Tags(metadata),
            service_meta: metadata,
            service_weights: Weights { passing: weight, warning: weight },
            service_enable_tag_override: false,
            service_proxy: ProxySettings::default(),
            service_connect: Unset {},
            create_index,
            modify_index,
        }
    }
}

/// The description of a Consul agent. Clients read the name of their datacentre from it.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct AgentSelf {
    config: AgentConfig,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
struct AgentConfig {
    datacenter: &'static str,
}

impl Default for AgentSelf {
    fn default() -> Self {
        Self { config: AgentConfig { datacenter: DATACENTER } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_have_14_digits_and_exceed_those_of_an_earlier_cluster() {
        let earlier = Indexes { began_after: 1_795_293_377_350_000 };
        let revision = Revision(earlier.began_after + 500_000);
        let index = earlier.index(revision);
        assert!(index < 10_u64.pow(14));
        assert_eq!(earlier.revision(index), Some(revision));
        let a_minute_later = Indexes { began_after: earlier.began_after + 60_000_000 };
        assert_eq!(a_minute_later.revision(index), None);
        assert_eq!(earlier.revision(u64::MAX), None);
    }
}
