//! Consul-compatible responses that describe agents and cluster members.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::host::HostLine;

/// The Consul version that Roster reports. Clients use it to decide which API calls to make, and
/// Nomad places no service on a host with a version below 1.8.
const VERSION: &str = "1.20.0";

/// The version with a revision, as members announce it.
const BUILD: &str = "1.20.0:roster";

/// How Consul reports a port that is switched off.
const NO_PORT: i32 = -1;

/// Consul's status codes for a gossip member.
const ALIVE: u8 = 1;
const FAILED: u8 = 4;

/// The description of a Consul agent. Clients read the names of their node and datacenter from it.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct AgentSelf<'a> {
    config: AgentConfig<'a>,
    debug_config: DebugConfig,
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

/// The settings from which Nomad derives the attributes of its client. All say that a feature is off.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct DebugConfig {
    #[serde(rename = "ConnectEnabled")]
    connect_enabled: bool,
    #[serde(rename = "GRPCPort")]
    grpc_port: i32,
    #[serde(rename = "GRPCTLSPort")]
    grpc_tls_port: i32,
    #[serde(rename = "DNSPort")]
    dns_port: i32,
    #[serde(rename = "DNSAddrs")]
    dns_addrs: Vec<String>,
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
        let debug_config = DebugConfig {
            connect_enabled: false,
            grpc_port: NO_PORT,
            grpc_tls_port: NO_PORT,
            dns_port: NO_PORT,
            dns_addrs: Vec::new(),
        };
        Self { config, debug_config, member, meta: BTreeMap::new() }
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
        let status = if host.state == "suspect" || host.has_failed { FAILED } else { ALIVE };
        Self::new(&host.host, &host.address, datacenter, status)
    }

    fn new(name: &'a str, addr: &'a str, datacenter: &'a str, status: u8) -> Self {
        let tags = [("build", BUILD), ("dc", datacenter), ("role", "node"), ("segment", "")].into();
        Self { name, addr, tags, status, ..Self::default() }
    }
}
