//! Helpers that nodes and agents share to build responses in other registries' protocols.

use std::fmt;
use std::net::Ipv6Addr;

use roster_registry::catalog::{Catalog, Instance, State};
use roster_registry::names::{AppName, InstanceId, InstanceKey};

/// An instance as listed for the clients of other registries, such as Consul and Eureka. Instances
/// without `ip` or `port` are omitted, since clients could not connect to them.
#[derive(Clone, Copy)]
pub struct Member<'a> {
    pub app: &'a AppName,
    pub id: &'a InstanceId,
    pub instance: &'a Instance,
    pub state: State,
    pub endpoint: Endpoint<'a>,
}

impl<'a> Member<'a> {
    pub fn of(
        catalog: &Catalog,
        app: &'a AppName,
        id: &'a InstanceId,
        instance: &'a Instance,
    ) -> Option<Self> {
        let endpoint = Endpoint::of(instance)?;
        let state = catalog.state_of(&InstanceKey::new(app.clone(), id.clone()));
        Some(Self { app, id, instance, state, endpoint })
    }
}

/// The address of an instance. `Display` writes `host:port`, with brackets around IPv6 addresses.
#[derive(Clone, Copy)]
pub struct Endpoint<'a> {
    pub host: &'a str,
    pub port: u16,
}

impl<'a> Endpoint<'a> {
    pub fn of(instance: &'a Instance) -> Option<Self> {
        let host = instance.profile.ip();
        let port = instance.profile.port();
        let port = u16::try_from(port).ok().filter(|port| *port > 0)?;
        (!host.is_empty()).then_some(Self { host, port })
    }
}

impl fmt::Display for Endpoint<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        let without_interface = host.split('%').next().unwrap_or_default();
        match without_interface.parse::<Ipv6Addr>() {
            Ok(_) => write!(f, "[{host}]:{port}"),
            Err(_) => write!(f, "{host}:{port}"),
        }
    }
}

/// Appends `item` as JSON to `list`, a buffer of comma-separated JSON values without brackets.
pub fn push_item(list: &mut Vec<u8>, item: &impl serde::Serialize) {
    if !list.is_empty() {
        list.push(b',');
    }
    // Encoding cannot fail: the writer is a vector, and all keys are strings.
    let _ = serde_json::to_writer(list, item);
}
