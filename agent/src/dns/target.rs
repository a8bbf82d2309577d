//! The addresses that DNS gives for an app.

use std::net::IpAddr;

use roster_registry::instance_profile::PackedProfile;

use crate::service::is_host_name;

/// The address of an instance that may be called.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub host: Host,
    /// 0 for none.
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
        let ip = profile.ip();
        let host = match ip.parse::<IpAddr>() {
            Ok(ip) if ip.is_unspecified() => return None,
            Ok(ip) => Host::Ip(ip.to_canonical()),
            Err(_) if is_host_name(ip) => Host::Name(ip.to_ascii_lowercase()),
            Err(_) => return None,
        };
        Some(Self { host, port: profile.port().try_into().unwrap_or(0), weight: profile.weight() })
    }
}
