//! The instance addresses that DNS returns for an app.

use std::net::IpAddr;

use roster_registry::instance_profile::PackedProfile;
use roster_wire::consul::Extras;

use crate::service::is_host_name;

/// The address, port and weight of an instance that can receive calls.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub host: Host,
    /// The port, or 0 if the instance has none.
    pub port: u16,
    pub weight: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Host {
    Ip(IpAddr),
    Name(String),
}

impl Target {
    pub fn of(profile: &PackedProfile) -> Option<Self> {
        let weight = Extras::of(profile.payload()).weights_at(profile.weight()).passing;
        Some(Self {
            host: Host::of(profile.ip())?,
            port: profile.port().try_into().unwrap_or(0),
            weight,
        })
    }
}

impl Host {
    /// Parses an IP address or host name. Returns `None` if it is invalid or unspecified, such as
    /// `0.0.0.0`.
    pub fn of(address: &str) -> Option<Self> {
        match address.parse::<IpAddr>() {
            Ok(ip) => (!ip.is_unspecified()).then(|| Self::Ip(ip.to_canonical())),
            Err(_) => is_host_name(address).then(|| Self::Name(address.to_ascii_lowercase())),
        }
    }
}
