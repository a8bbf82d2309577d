//! The instance addresses that DNS returns for an app.

use std::net::IpAddr;

use roster_registry::catalog::State;
use roster_registry::instance_profile::PackedProfile;
use roster_wire::balancing::{Candidate, Rules};
use roster_wire::consul::Extras;

use crate::cache::{Leader, Listed};
use crate::service::is_host_name;

/// The address and port of an instance that can receive calls.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub host: Host,
    /// The port, or 0 if the instance has none.
    pub port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Host {
    Ip(IpAddr),
    Name(String),
}

impl Target {
    pub fn of(profile: &PackedProfile) -> Option<Self> {
        Some(Self { host: Host::of(profile.ip())?, port: profile.port().try_into().unwrap_or(0) })
    }

    /// Returns the address that a leader has published, or `None` if its value is no address.
    pub fn of_leader(leader: &Leader) -> Option<Self> {
        let (host, port) = leader.host_and_port();
        Some(Self { host: Host::of(&host)?, port: port.unwrap_or(0) })
    }
}

/// Targets with the weights that their SRV records are proportional to.
pub(super) type Weighted = Vec<(Target, f64)>;

/// Returns the targets that get a share of the calls under `rules`. DNS has no warm-up.
pub(super) fn weighted(rules: Rules, serving: Vec<(Target, &Listed)>) -> Weighted {
    let candidates = Vec::from_iter(serving.iter().map(|(_, listed)| {
        let profile = &listed.instance.profile;
        let weights = Extras::of(profile.payload()).weights_at(profile.weight());
        Candidate {
            version: profile.version(),
            zone: profile.zone(),
            is_up: listed.state == State::Up,
            weight: if profile.has_warning() { weights.warning } else { weights.passing }.max(1),
            warmth: 1.0,
        }
    }));
    let weights = rules.weights(&candidates);
    let targets = serving.into_iter().map(|(target, _)| target);
    targets.zip(weights).filter(|(_, weight)| *weight > 0.0).collect()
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
