//! Responses in the format of Consul's catalogue and health checks.

use std::collections::BTreeMap;

use roster_registry::catalog::{Catalog, HostRecord, Instance, State};
use roster_registry::instance_profile::Metadata;
use roster_registry::names::{AppName, InstanceId, Revision};
use serde::Serialize;
use smol_str::SmolStr;

use super::{CheckEntry, Extras, OutsideNode, TaggedAddress, Weights};
use crate::discovery::{Endpoint, Member};
use crate::host::HostLine;
use crate::instance::service_id;

#[cfg(feature = "openapi")]
use crate::schemas::MetadataText;

/// Converts between revisions and Consul's indexes.
///
/// Revisions have 16 digits, because they start at the cluster's creation time in microseconds.
/// That is too many for clients written in Lua, which prints numbers of 10^14 and above in
/// scientific notation and loses digits.
///
/// Indexes are therefore made small enough for Lua. A cluster's first index is its starting
/// revision divided by 100, and each later revision adds one. Despite the division, a cluster
/// restored from a backup has higher indexes than the original cluster.
#[derive(Clone, Copy)]
pub struct Indexes {
    began_after: u64,
}

impl Indexes {
    pub fn of(catalog: &Catalog) -> Self {
        Self::new(catalog.clock().began_after)
    }

    /// Creates a converter between Roster revisions and Consul indexes. `began_after` is the
    /// revision at which the cluster was created or restored.
    pub fn new(began_after: Revision) -> Self {
        Self { began_after: began_after.0 }
    }

    /// Converts a revision to a Consul index. Never returns 0, which clients treat as a missing
    /// index.
    pub fn index(self, revision: Revision) -> u64 {
        (self.began_after / 100 + revision.0.saturating_sub(self.began_after)).max(1)
    }

    /// Converts a Consul index to a revision. Returns `None` if the index is lower than this
    /// cluster's first index, which means that it came from an earlier cluster.
    pub fn revision(self, index: u64) -> Option<Revision> {
        index.checked_sub(self.began_after / 100)?.checked_add(self.began_after).map(Revision)
    }
}

/// An instance as Consul lists it.
#[derive(Clone, Copy)]
pub struct Service<'a> {
    pub member: Member<'a>,
    /// The Consul node name. This is the name of the instance's agent, or the instance id if the
    /// instance has no agent.
    pub node: &'a str,
    /// The service id on the instance's agent, or the instance id if the instance has no agent.
    pub id: &'a str,
    datacenter: &'a str,
    pub(super) create_index: u64,
    pub(super) modify_index: u64,
}

impl<'a> Service<'a> {
    /// Converts an instance to a Consul service. Returns `None` if the instance has no address, or
    /// if a required port is missing. As in Consul, the port is optional for instances that were
    /// registered by an agent. All other instances require a port.
    pub fn of(
        (app, id): (&'a AppName, &'a InstanceId),
        instance: &'a Instance,
        state: State,
        indexes: Indexes,
        datacenter: &'a str,
    ) -> Option<Self> {
        let host = instance.profile.ip();
        let hostname = instance.profile.hostname();
        let on_host = service_id(id.as_str(), hostname);
        let portless = on_host.filter(|_| !host.is_empty()).map(|_| Endpoint { host, port: 0 });
        let endpoint = Endpoint::of(instance).or(portless)?;
        Some(Self {
            member: Member { app, id, instance, state, endpoint },
            node: on_host.map_or(id.as_str(), |_| hostname),
            id: on_host.unwrap_or(id.as_str()),
            datacenter,
            create_index: indexes.index(Revision(instance.incarnation.0)),
            modify_index: indexes.index(instance.revision),
        })
    }

    fn entries(self) -> (NodeEntry<'a>, ServiceDetail<'a>) {
        let Self {
            member: Member { app, instance, endpoint, .. }, create_index, modify_index, ..
        } = self;
        let extras = Extras::of(instance.profile.payload());
        let weights = extras.weights_at(instance.profile.weight());
        let OutsideNode { id, meta, tagged_addresses, .. } = extras.node;
        let node = NodeEntry {
            id,
            node: self.node,
            address: extras.node_address.as_deref().unwrap_or(endpoint.host).into(),
            datacenter: self.datacenter,
            tagged_addresses: Some(tagged_addresses).filter(|it| !it.is_empty()),
            meta,
            create_index,
            modify_index,
        };
        let service = ServiceDetail {
            id: self.id,
            service: app.as_str(),
            address: endpoint.host,
            port: endpoint.port,
            tags: instance.profile.tags(),
            meta: instance.profile.metadata(),
            weights,
            tagged_addresses: extras.tagged_addresses,
            enable_tag_override: extras.enable_tag_override,
            proxy: ProxySettings::default(),
            connect: Unset {},
            create_index,
            modify_index,
        };
        (node, service)
    }
}

/// An empty JSON object, used for Consul settings that Roster does not support.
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

/// An instance in the format of a Consul service, with its node and its health checks.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct ServiceEntry<'a> {
    node: NodeEntry<'a>,
    service: ServiceDetail<'a>,
    /// The health checks of the node, followed by those of the service.
    checks: Vec<CheckEntry<'a>>,
}

/// A Consul node, derived from a host or an instance.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct NodeEntry<'a> {
    #[serde(rename = "ID")]
    id: String,
    node: &'a str,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    address: SmolStr,
    datacenter: &'a str,
    /// The node's tagged addresses. If there are none, this is null rather than an empty object,
    /// because Java clients fail to parse an object that has no `wan` key.
    tagged_addresses: Option<BTreeMap<String, String>>,
    meta: BTreeMap<String, String>,
    create_index: u64,
    modify_index: u64,
}

/// A Consul node with its services, keyed by service id.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct NodeServices<'a> {
    node: NodeEntry<'a>,
    services: BTreeMap<&'a str, ServiceDetail<'a>>,
}

impl<'a> NodeServices<'a> {
    pub fn new(node: NodeEntry<'a>, services: &[Service<'a>]) -> Self {
        Self { node, services: services.iter().map(|it| (it.id, it.entries().1)).collect() }
    }
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
struct ServiceDetail<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    address: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    tagged_addresses: BTreeMap<String, TaggedAddress>,
    port: u16,
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    tags: &'a [SmolStr],
    #[cfg_attr(feature = "openapi", schema(value_type = MetadataText))]
    meta: Metadata<'a>,
    weights: Weights,
    enable_tag_override: bool,
    proxy: ProxySettings,
    connect: Unset,
    create_index: u64,
    modify_index: u64,
}

/// An instance as Consul's `/v1/catalog/service` lists it, without health checks.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct CatalogEntry<'a> {
    #[serde(rename = "ID")]
    id: String,
    node: &'a str,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    address: SmolStr,
    datacenter: &'a str,
    /// The node's tagged addresses. Null if there are none, because Java clients cannot parse an
    /// object without `wan`.
    tagged_addresses: Option<BTreeMap<String, String>>,
    node_meta: BTreeMap<String, String>,
    service_kind: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_address: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    service_tagged_addresses: BTreeMap<String, TaggedAddress>,
    service_port: u16,
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    service_tags: &'a [SmolStr],
    #[cfg_attr(feature = "openapi", schema(value_type = MetadataText))]
    service_meta: Metadata<'a>,
    service_weights: Weights,
    service_enable_tag_override: bool,
    service_proxy: ProxySettings,
    service_connect: Unset,
    create_index: u64,
    modify_index: u64,
}

impl<'a> NodeEntry<'a> {
    /// Describes a host as a Consul node that last changed at `index`.
    pub fn of_host(host: &'a HostLine, index: u64, datacenter: &'a str) -> Self {
        Self {
            node: &host.host,
            address: host.address.as_str().into(),
            datacenter,
            create_index: index,
            modify_index: index,
            ..Self::default()
        }
    }

    /// Describes a host that was registered without an agent, or returns `None` for any other host.
    pub fn of_external_host(
        record: &'a HostRecord,
        index: u64,
        datacenter: &'a str,
    ) -> Option<Self> {
        let OutsideNode { id, meta, tagged_addresses, .. } =
            Extras::of(&record.external.as_ref()?.payload).node;
        Some(Self {
            id,
            node: record.name.as_str(),
            address: record.address.clone(),
            datacenter,
            tagged_addresses: Some(tagged_addresses).filter(|it| !it.is_empty()),
            meta,
            create_index: index,
            modify_index: index,
        })
    }

    /// Returns the node of a service with the given address, and without any of the details that
    /// the service claims for it.
    pub fn without_details(service: Service<'a>, address: &str) -> Self {
        let Service { node, datacenter, create_index, modify_index, .. } = service;
        let address = address.into();
        Self { node, address, datacenter, create_index, modify_index, ..Self::default() }
    }
}

impl<'a> From<Service<'a>> for NodeEntry<'a> {
    fn from(service: Service<'a>) -> Self {
        service.entries().0
    }
}

impl<'a> From<Service<'a>> for ServiceEntry<'a> {
    fn from(listed: Service<'a>) -> Self {
        let (node, service) = listed.entries();
        Self { node, service, checks: listed.all_checks() }
    }
}

impl<'a> From<Service<'a>> for CatalogEntry<'a> {
    fn from(service: Service<'a>) -> Self {
        let (node, service) = service.entries();
        Self {
            id: node.id,
            node: node.node,
            address: node.address,
            datacenter: node.datacenter,
            tagged_addresses: node.tagged_addresses,
            node_meta: node.meta,
            service_kind: "",
            service_id: service.id,
            service_name: service.service,
            service_address: service.address,
            service_tagged_addresses: service.tagged_addresses,
            service_port: service.port,
            service_tags: service.tags,
            service_meta: service.meta,
            service_weights: service.weights,
            service_enable_tag_override: service.enable_tag_override,
            service_proxy: service.proxy,
            service_connect: service.connect,
            create_index: service.create_index,
            modify_index: service.modify_index,
        }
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
