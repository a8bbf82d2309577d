//! The settings of an agent.

use std::path::PathBuf;
use std::time::Duration;

use roster_client::Client;

use crate::checks::Check;

/// The settings of an agent, which mostly describe its host.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The name of the host, which must be unique in the cluster. A service with the id `ID` is
    /// registered with the instance id `ID@NAME`.
    pub name: String,
    /// The default address for services that do not specify one.
    pub ip: String,
    /// The default availability zone for services that do not specify one. May be empty.
    pub zone: String,
    /// A label that distinguishes this agent from others on the same host, such as `agent`. The
    /// `roster run` command uses `run` followed by the service id.
    pub role: String,
    /// The time after which the services of a dead host are evicted, 1 s to 24 h. `None` for the
    /// cluster's default.
    pub ttl: Option<Duration>,
    /// The directory in which registrations, check results, the session and the cache are persisted
    /// across restarts.
    pub data_dir: Option<PathBuf>,
    /// The clusters in other datacenters, in failover order. Their names must be unique.
    pub remotes: Vec<Remote>,
    /// The checks of the host itself, each with an id. They count for every service of the agent.
    pub checks: Vec<Check>,
}

impl Settings {
    /// Returns the defaults for a host with this name and address.
    pub fn new(name: impl Into<String>, ip: impl Into<String>) -> Self {
        let name = name.into();
        let ip = ip.into();
        let role = "agent".into();
        Self {
            name,
            ip,
            zone: String::new(),
            role,
            ttl: None,
            data_dir: None,
            remotes: Vec::new(),
            checks: Vec::new(),
        }
    }
}

/// A cluster in another datacenter.
#[derive(Clone, Debug)]
pub struct Remote {
    /// The datacenter name that clients use in queries. It must be a lower-case DNS label.
    pub name: String,
    pub client: Client,
}
