//! The endpoint list of one xDS name, and its encoding for a client.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;

use parking_lot::Mutex;
use roster_registry::catalog::State;
use roster_wire::balancing::{Candidate, Rules, Split};

use super::clients::{Groups, Library, Member, placeholder};
use super::messages::{
    ASSIGNMENT, ClusterLoadAssignment, LbEndpoint, Locality, LocalityLbEndpoints, Resources,
};
use crate::cache::{Listed, Policy};

/// Maximum number of endpoints in a list, and of further ones in its fallback. These limits and
/// `ZONE_BYTES_MAX` keep a list below gRPC's 4 MiB message limit. They also keep the sum of the
/// weights of one priority within 31 bits.
const ENDPOINTS_MAX: usize = 10_000;
const FALLBACK_ENDPOINTS_MAX: usize = 1_000;
const ZONE_BYTES_MAX: usize = 128;

/// The factor by which weights are multiplied before they are rounded, so that the steps of a warm-up
/// are whole numbers.
const WEIGHT_SCALE: f64 = 10.0;

pub(super) struct List {
    pub version: u64,
    pub content: Content,
    /// A cache of the responses that do not depend on the client's earlier ones. The key is the
    /// client's zone, or an empty string if that makes no difference.
    encoded: Mutex<BTreeMap<String, Resources>>,
}

#[derive(Default, PartialEq)]
pub(super) struct Content {
    endpoints: Endpoints,
    /// The endpoints of another datacenter, for clients that cannot connect to any of `endpoints`.
    fallback: Endpoints,
    /// Why the name has no list, if that is a mistake in the configuration.
    problem: Option<String>,
    /// True if the name has a single owner. Calls that are wait-for-ready then wait while it has none.
    is_owned: bool,
}

/// The instances of an app in one datacenter, with the parts of its policy that decide their shares.
#[derive(Default, PartialEq)]
pub(super) struct Endpoints {
    instances: Vec<Endpoint>,
    split: Split,
    own_zone_first: Option<u16>,
}

#[derive(PartialEq)]
struct Endpoint {
    address: SocketAddr,
    version: String,
    zone: String,
    is_up: bool,
    weight: u16,
    warmth: f64,
    incarnation: u64,
}

impl Endpoints {
    pub fn new(policy: &Policy) -> Self {
        let split = policy.traffic.split.clone();
        Self { instances: Vec::new(), split, own_zone_first: policy.own_zone_first }
    }

    pub fn add(&mut self, address: SocketAddr, listed: &Listed, warmth: f64) {
        let profile = &listed.instance.profile;
        self.instances.push(Endpoint {
            address,
            version: profile.version().into(),
            zone: profile.zone().into(),
            is_up: listed.state == State::Up,
            weight: profile.weight(),
            warmth,
            incarnation: listed.instance.incarnation.0,
        });
    }

    /// Returns the instances that get calls from a client in `zone` under `split`, with their
    /// weights.
    fn weighted(&self, split: &Split, zone: &str) -> Vec<(&Endpoint, f64)> {
        let candidates = Vec::from_iter(self.instances.iter().map(|it| Candidate {
            version: &it.version,
            zone: &it.zone,
            is_up: it.is_up,
            weight: it.weight,
            warmth: it.warmth,
        }));
        let rules = Rules { split, own_zone_first: self.own_zone_first, zone };
        let all = self.instances.iter().zip(rules.weights(&candidates));
        all.filter(|(_, weight)| *weight > 0.0).collect()
    }

    /// Keeps at most `limit` endpoints. Each host keeps a different subset, which stays mostly the
    /// same when the list changes.
    fn shorten(&mut self, limit: usize, host: &str) {
        if self.instances.len() > limit {
            let hasher = BuildHasherDefault::<DefaultHasher>::new();
            self.instances.sort_by_cached_key(|it| hasher.hash_one((host, it.address)));
            self.instances.truncate(limit);
        }
    }
}

impl Content {
    /// Returns the content for the agent on `host`.
    pub fn new(mut endpoints: Endpoints, mut fallback: Endpoints, host: &str) -> Self {
        endpoints.shorten(ENDPOINTS_MAX, host);
        fallback.shorten(FALLBACK_ENDPOINTS_MAX, host);
        Self { endpoints, fallback, ..Self::default() }
    }

    /// Returns the list of a shard or an election. `owner` has the address of its owner, and a number
    /// that changes when the owner restarts.
    pub fn owned_by(owner: Option<(SocketAddr, u64)>) -> Self {
        let instances = Vec::from_iter(owner.map(|(address, incarnation)| Endpoint {
            address,
            version: String::new(),
            zone: String::new(),
            is_up: true,
            weight: 1,
            warmth: 1.0,
            incarnation,
        }));
        let endpoints = Endpoints { instances, ..Endpoints::default() };
        Self { endpoints, is_owned: true, ..Self::default() }
    }

    /// Returns an empty list, with a reason that gRPC puts into the error of each call.
    pub fn failing(problem: String) -> Self {
        Self { problem: Some(problem), ..Self::default() }
    }

    fn is_empty(&self) -> bool {
        self.endpoints.instances.is_empty() && self.fallback.instances.is_empty()
    }

    /// Returns the members for a client in `zone`, each with its own zone. Their priorities are:
    ///
    /// 1. the instances that get calls
    /// 2. those that get none only because they are in another zone
    /// 3. the fallback
    /// 4. the versions without a share in the split
    ///
    /// gRPC allows no gaps, so an empty priority is skipped. It also rejects a list that has an
    /// address twice, so the instances at one address are merged.
    fn members(&self, zone: &str) -> Vec<(Member, &str)> {
        let Self { endpoints, fallback, .. } = self;
        let tiers = [
            endpoints.weighted(&endpoints.split, zone),
            endpoints.weighted(&endpoints.split, ""),
            fallback.weighted(&fallback.split, ""),
            endpoints.weighted(&Split::new(), ""),
        ];
        let mut members = BTreeMap::new();
        let mut priority = 0;
        for tier in tiers {
            let count_before = members.len();
            for (&Endpoint { address, ref zone, incarnation, .. }, weight) in tier {
                let new = Member { address, priority, weight: 0, incarnation };
                let (member, _) = members.entry(address).or_insert((new, zone.as_str()));
                if member.priority == priority {
                    member.weight += (weight * WEIGHT_SCALE).round().max(1.0) as u32;
                }
                member.incarnation = member.incarnation.max(incarnation);
            }
            priority += u32::from(members.len() > count_before);
        }
        members.into_values().collect()
    }
}

impl List {
    pub fn new(version: u64, content: Content) -> Self {
        Self { version, content, encoded: Mutex::default() }
    }

    /// Returns true if the list fails all calls because of a mistake in the configuration.
    pub fn is_failing(&self) -> bool {
        self.content.problem.is_some()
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
            let resources = if content.is_owned {
                encode(ClusterLoadAssignment::unreachable(name, placeholder(0)))
            } else {
                drops_all("the app has no instance in service")
            };
            return (resources, Groups::default());
        }

        if library.needs_groups() {
            let members = Vec::from_iter(content.members(zone).into_iter().map(|(it, _)| it));
            let (localities, groups) = groups.update(library, &members);
            return (encode(ClusterLoadAssignment::new(name, localities)), groups);
        }
        let Endpoints { instances, own_zone_first, .. } = &content.endpoints;
        let zone_counts = own_zone_first.is_some() && instances.iter().any(|it| it.zone == zone);
        let zone = if zone_counts { zone } else { "" };
        let mut encoded = self.encoded.lock();
        let shared = encoded.entry(zone.into()).or_insert_with(|| {
            let localities = content.members(zone).into_iter().map(locality_of_one);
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
