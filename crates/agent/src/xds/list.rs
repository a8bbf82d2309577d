//! The endpoint list of one xDS name, and its encoding for a client.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;

use parking_lot::Mutex;
use roster_registry::catalog::State;
use roster_wire::zones::stays_in;

use super::clients::{Groups, Library, Member, placeholder};
use super::messages::{
    ASSIGNMENT, ClusterLoadAssignment, LbEndpoint, Locality, LocalityLbEndpoints, Resources,
};
use crate::cache::Listed;

/// Maximum number of endpoints in a list, and of further ones in its fallback. These limits and
/// `ZONE_BYTES_MAX` keep a list below gRPC's 4 MiB message limit. `WEIGHT_MAX` ensures that the sum
/// of the weights of one priority fits in 32 bits.
const ENDPOINTS_MAX: usize = 10_000;
const FALLBACK_ENDPOINTS_MAX: usize = 1_000;
const WEIGHT_MAX: u32 = u32::MAX / ENDPOINTS_MAX as u32;
const ZONE_BYTES_MAX: usize = 128;

pub(super) struct List {
    pub version: u64,
    pub content: Content,
    /// A cache of the responses that do not depend on the client's earlier ones. The key is the
    /// availability zone whose endpoints the client should prefer, or `None` if no zone is preferred.
    encoded: Mutex<BTreeMap<Option<String>, Resources>>,
}

#[derive(Default, PartialEq)]
pub(super) struct Content {
    endpoints: Endpoints,
    /// The endpoints of another datacenter, for clients that cannot connect to any of `endpoints`.
    fallback: Endpoints,
    own_zone_first: Option<u16>,
    /// Why the name has no list, if that is a mistake in the configuration.
    problem: Option<String>,
}

/// Endpoints by their addresses, because gRPC rejects lists with duplicate addresses.
#[derive(Default, PartialEq)]
pub(super) struct Endpoints(BTreeMap<SocketAddr, Endpoint>);

#[derive(Default, PartialEq)]
struct Endpoint {
    zone: String,
    weight: u32,
    /// The number of instances at this address that are up.
    up: usize,
    /// The newest incarnation at this address.
    incarnation: u64,
}

impl Endpoints {
    /// Adds an instance, whose weight is multiplied by `warmth`.
    pub fn add(&mut self, address: SocketAddr, listed: &Listed, warmth: u32) {
        let profile = &listed.instance.profile;
        let new = || Endpoint { zone: profile.zone().into(), ..Endpoint::default() };
        let endpoint = self.0.entry(address).or_insert_with(new);
        endpoint.weight =
            (endpoint.weight + u32::from(profile.weight()) * warmth).clamp(1, WEIGHT_MAX);
        endpoint.up += usize::from(listed.state == State::Up);
        endpoint.incarnation = endpoint.incarnation.max(listed.instance.incarnation.0);
    }

    /// Keeps at most `limit` endpoints. Each host keeps a different subset, which stays mostly the
    /// same when the list changes.
    fn shorten(&mut self, limit: usize, host: &str) {
        if self.0.len() > limit {
            let rank = |address: &SocketAddr| {
                BuildHasherDefault::<DefaultHasher>::new().hash_one((host, address))
            };
            let mut ranks = Vec::from_iter(self.0.keys().map(rank));
            let first_beyond = *ranks.select_nth_unstable(limit).1;
            self.0.retain(|address, _| rank(address) < first_beyond);
        }
    }
}

impl Content {
    /// Returns the content for the agent on `host`.
    pub fn new(
        mut endpoints: Endpoints,
        mut fallback: Endpoints,
        own_zone_first: Option<u16>,
        host: &str,
    ) -> Self {
        endpoints.shorten(ENDPOINTS_MAX, host);
        fallback.0.retain(|address, _| !endpoints.0.contains_key(address));
        fallback.shorten(FALLBACK_ENDPOINTS_MAX, host);
        Self { endpoints, fallback, own_zone_first, problem: None }
    }

    /// Returns an empty list, with a reason that gRPC puts into the error of each call.
    pub fn failing(problem: String) -> Self {
        Self { problem: Some(problem), ..Self::default() }
    }

    fn is_empty(&self) -> bool {
        self.endpoints.0.is_empty() && self.fallback.0.is_empty()
    }

    /// Returns each endpoint with its zone. Those in the zone `near` have the first priority, the
    /// others the second, and the fallback the third. gRPC allows no gaps, so an empty priority is
    /// skipped.
    fn members(&self, near: Option<&str>) -> Vec<(Member, &str)> {
        let (own_zone, other_zones): (Vec<_>, Vec<_>) =
            self.endpoints.0.iter().partition(|(_, it)| near == Some(it.zone.as_str()));
        let tiers = [own_zone, other_zones, self.fallback.0.iter().collect()];
        let mut members = Vec::new();
        for (priority, tier) in (0..).zip(tiers.into_iter().filter(|it| !it.is_empty())) {
            for (&address, &Endpoint { ref zone, weight, incarnation, .. }) in tier {
                members.push((Member { address, priority, weight, incarnation }, zone.as_str()));
            }
        }
        members
    }
}

impl List {
    pub fn new(version: u64, content: Content) -> Self {
        Self { version, content, encoded: Mutex::default() }
    }

    /// Returns the encoded `ClusterLoadAssignment` called `name` for a client in `zone` that has
    /// `groups`, and the groups that it has afterwards.
    pub fn respond(
        &self,
        name: &str,
        zone: &str,
        library: Library,
        groups: &Groups,
    ) -> (Resources, Groups) {
        let content = &self.content;
        let encode = |assignment: ClusterLoadAssignment| Resources::new(ASSIGNMENT, [assignment]);
        let drops_all =
            |why| encode(ClusterLoadAssignment::dropping_all(name, placeholder(0), why));
        if let Some(problem) = content.problem.as_deref().filter(|_| library.is_grpc()) {
            return (drops_all(problem), Groups::default());
        }
        if content.is_empty() && library.ignores_empty_lists() {
            return (drops_all("the app has no instance in service"), Groups::default());
        }

        let endpoints = content.endpoints.0.values();
        let up = endpoints.flat_map(|it| std::iter::repeat_n(it.zone.as_str(), it.up));
        let near = stays_in(zone, content.own_zone_first, up).then_some(zone);
        if library.needs_groups() {
            let members = Vec::from_iter(content.members(near).into_iter().map(|(it, _)| it));
            let (localities, groups) = groups.update(library, &members);
            return (encode(ClusterLoadAssignment::new(name, localities)), groups);
        }
        let mut encoded = self.encoded.lock();
        let shared = encoded.entry(near.map(Into::into)).or_insert_with(|| {
            let localities = content.members(near).into_iter().map(locality_of_one);
            encode(ClusterLoadAssignment::new(name, localities.collect()))
        });
        (shared.clone(), Groups::default())
    }
}

/// Returns a locality for a single endpoint. Its name changes when the instance restarts, so that
/// the client connects at once instead of continuing its backoff.
fn locality_of_one((member, zone): (Member, &str)) -> LocalityLbEndpoints {
    let Member { address, priority, weight, incarnation } = member;
    let locality = Locality {
        zone: zone[..zone.floor_char_boundary(ZONE_BYTES_MAX)].into(),
        sub_zone: format!("{address}/{incarnation:x}"),
    };
    LocalityLbEndpoints::new(locality, priority, vec![LbEndpoint::new(address, weight)])
}
