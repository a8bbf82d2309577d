//! Consul-compatible responses that describe agents and cluster members.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::host::HostLine;

/// The Consul version that Roster reports. Clients use it to decide which API calls to make.
const VERSION: &str = "1.7.3";

/// Consul's status codes for a gossip member.
const ALIVE: u8 = 1;
const FAILED: u8 = 4;

/// The description of a Consul agent. Clients read the names of their node and datacenter from it.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct AgentSelf<'a> {
    config: AgentConfig<'a>,
    member: MemberEntry<'a>,
    meta: BTreeMap<&'a str, &'a str>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
struct AgentConfig<'a> {
    datacenter: &'a str,
    node_name: &'a str,
    #[serde(rename = "NodeID")]
    node_id: &'a str,
    revision: &'a str,
    server: bool,
    version: &'a str,
}

impl<'a> AgentSelf<'a> {
    /// Creates the description of the agent on a host. When a Roster server node responds instead
    /// of an agent, `name` and `address` are empty.
    pub fn new(name: &'a str, address: &'a str, datacenter: &'a str) -> Self {
        let config = AgentConfig {
            datacenter,
            node_name: name,
            node_id: "",
            revision: "roster",
            server: name.is_empty(),
            version: VERSION,
        };
        let member = MemberEntry::new(name, address, datacenter, ALIVE);
        Self { config, member, meta: BTreeMap::new() }
    }
}

/// A host, described as a member of Consul's gossip pool. Roster has no gossip, so the port and
/// protocol versions are 0. They are included because statically typed clients require them.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct MemberEntry<'a> {
    name: &'a str,
    addr: &'a str,
    port: u16,
    tags: BTreeMap<&'a str, &'a str>,
    /// 1 if the member is alive, 4 if it has stopped sending heartbeats.
    status: u8,
    protocol_min: u8,
    protocol_max: u8,
    protocol_cur: u8,
    delegate_min: u8,
    delegate_max: u8,
    delegate_cur: u8,
}

impl<'a> MemberEntry<'a> {
    pub fn of_host(host: &'a HostLine, datacenter: &'a str) -> Self {
        let status = if host.state == "suspect" { FAILED } else { ALIVE };
        Self::new(&host.host, &host.address, datacenter, status)
    }

    fn new(name: &'a str, addr: &'a str, datacenter: &'a str, status: u8) -> Self {
        let tags = [("dc", datacenter), ("role", "node")].into();
        Self { name, addr, tags, status, ..Self::default() }
    }
}
