//! Workarounds for single gRPC libraries. docs/guides/xds.md lists what happens without each.
//!
//! Envoy, Go and Java get a locality for each instance, which carries its weight exactly and is
//! unaffected by changes to other instances. The libraries below need something else.
//!
//! - **The C core** (grpcio 1.86.1; also C++, Ruby and PHP) needs time that is quadratic in the
//!   number of localities, so instances are grouped. It calls a removed instance for as long as
//!   another one in its locality is connecting, so a group gets a new name whenever its members
//!   change. It also ends a route's timeout 1 to 2 s early (grpc issue 34547), so it gets 2 s more.
//! - **Node** (grpc-js-xds 1.14.1) never frees a locality, so it gets few, with fixed names. It
//!   ends its backoff only if the list changes, so each endpoint carries its incarnation.
//! - **Both** keep dialing the addresses of a locality that has left the list, and resume it with
//!   the backoff that has grown meanwhile. So a locality is *retired*: it is sent once more, with a
//!   placeholder instead of its instances.
//! - **Java** (grpc-java 1.85.1) ignores an empty list, so it is told to drop all calls instead. For
//!   a shard or an election without an owner, it gets a placeholder, so that calls can wait.
//! - **Go** (grpc-go 1.86.0) drops calls only while it has a connection, so a call that is
//!   wait-for-ready and names no valid shard would wait forever. It gets no route for such calls.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::messages::{CallPolicy, LbEndpoint, Locality, LocalityLbEndpoints};

/// The number of groups into which the C core's instances of one priority and weight are divided.
/// A change reconnects the other members of its group.
const GROUPS: u32 = 32;

/// The most by which the C core ends a timeout early.
const CORE_TIMEOUT_ERROR: Duration = Duration::from_secs(2);

/// The port of a placeholder, on which nothing is expected to listen.
const PLACEHOLDER_PORT: u16 = 1;

/// Maximum size of the localities' names in a version. Those beyond it cannot be retired after the
/// client has reconnected.
const IN_VERSION_BYTES_MAX: usize = 16 * 1024;

/// The xDS implementation of a client.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Library {
    Core,
    Node,
    Java,
    OtherGrpc,
    /// Envoy, or anything else that is not gRPC.
    Proxy,
}

impl Library {
    pub fn of(user_agent: &str) -> Self {
        match user_agent.strip_prefix("gRPC ") {
            Some(name) if name.starts_with("C-core") => Self::Core,
            Some(name) if name.starts_with("Node") => Self::Node,
            Some(name) if name.starts_with("Java") => Self::Java,
            Some(_) => Self::OtherGrpc,
            None => Self::Proxy,
        }
    }

    pub fn is_grpc(self) -> bool {
        self != Self::Proxy
    }

    pub fn ignores_empty_lists(self) -> bool {
        self == Self::Java
    }

    /// Returns the policy to send, so that this library follows `calls`.
    pub fn adjusted(self, calls: CallPolicy) -> CallPolicy {
        let error = if self == Self::Core { CORE_TIMEOUT_ERROR } else { Duration::ZERO };
        CallPolicy {
            timeout: calls.timeout.map(|it| it + error),
            has_only_shards: self == Self::OtherGrpc && calls.shards.is_some(),
            ..calls
        }
    }

    /// Returns true if this library's lists must be built by [`Groups::update`].
    pub fn needs_groups(self) -> bool {
        matches!(self, Self::Core | Self::Node)
    }
}

/// An endpoint of a list, as one client should use it.
pub(super) struct Member {
    pub address: SocketAddr,
    pub priority: u32,
    pub weight: u32,
    /// Changes when an instance restarts at the same address.
    pub incarnation: u64,
}

impl Member {
    fn endpoint_for(&self, library: Library) -> LbEndpoint {
        let mut endpoint = LbEndpoint::new(self.address, self.weight);
        if library == Library::Node {
            endpoint.endpoint.hostname = format!("{:x}", self.incarnation);
        }
        endpoint
    }
}

/// The names of the localities in which a client has instances. Each begins with its priority and a
/// hyphen.
#[derive(Clone, Default)]
pub(super) struct Groups(BTreeSet<String>);

impl Groups {
    /// Returns the localities that replace these groups with `members`, and the groups that the
    /// client has once it has accepted them.
    pub fn update(&self, library: Library, members: &[Member]) -> (Vec<LocalityLbEndpoints>, Self) {
        let mut groups = BTreeMap::<_, Vec<&Member>>::new();
        for member in members {
            let part = if library == Library::Core { hash(&member.address) % GROUPS } else { 0 };
            groups.entry((member.priority, Reverse(member.weight), part)).or_default().push(member);
        }

        let mut retired = self.0.clone();
        let mut localities = Vec::<LocalityLbEndpoints>::new();
        for ((priority, ..), members) in groups {
            let name = if library == Library::Core {
                name_by_members(priority, &members, &retired)
            } else {
                let rank = localities.iter().filter(|it| it.priority == priority).count();
                format!("{priority}-{rank}")
            };
            retired.remove(&name);
            let endpoints = members.iter().map(|it| it.endpoint_for(library));
            localities.push(LocalityLbEndpoints::new(named(name), priority, endpoints.collect()));
        }
        let updated = Self(localities.iter().map(|it| it.locality.sub_zone.clone()).collect());

        // gRPC rejects a list that has an address twice.
        let in_use = BTreeSet::from_iter(members.iter().map(|it| it.address));
        let placeholders = (0..).map(placeholder).filter(|it| !in_use.contains(it));
        for (name, address) in retired.into_iter().zip(placeholders) {
            let Some(priority) = priority_of(&name) else { continue };
            let endpoints = vec![LbEndpoint::new(address, 1)];
            localities.push(LocalityLbEndpoints::new(named(name), priority, endpoints));
        }
        (localities, updated)
    }

    /// Encodes the groups of all of a stream's resources, as ` KEY=NAME,NAME` for each.
    ///
    /// The text is appended to the version of each assignment. A client that reconnects reports the
    /// last version that it accepted, so any agent can retire its localities without stored state.
    pub fn to_version<'a>(all: impl Iterator<Item = (&'a str, &'a Self)>) -> String {
        let mut text = String::new();
        for (resource, groups) in all.filter(|(_, groups)| !groups.0.is_empty()) {
            let names = Vec::from_iter(groups.0.iter().map(String::as_str)).join(",");
            let entry = format!(" {}{names}", key_of(resource));
            if text.len() + entry.len() <= IN_VERSION_BYTES_MAX {
                text.push_str(&entry);
            }
        }
        text
    }

    /// Finds the groups of `resource` in a text that ends with the result of [`Self::to_version`].
    pub fn from_version(text: &str, resource: &str) -> Self {
        let key = key_of(resource);
        let entries = text.split_once(' ').map_or("", |(_, entries)| entries);
        let entries = &entries[..entries.floor_char_boundary(IN_VERSION_BYTES_MAX)];
        let names = entries.split(' ').find_map(|entry| entry.strip_prefix(&key));
        Self(names.into_iter().flat_map(|it| it.split(',')).map(Into::into).collect())
    }
}

/// Returns the name in `known` that was made for the same members, or else a new name.
///
/// The members alone would not do as a name. If it returned after its retirement, the locality
/// would count as failed until it has connected, and so might fail calls.
fn name_by_members(priority: u32, members: &[&Member], known: &BTreeSet<String>) -> String {
    let identities = Vec::from_iter(members.iter().map(|it| (it.address, it.incarnation)));
    let prefix = format!("{priority}-{:08x}-", hash(&identities));
    let same = known.range(prefix.clone()..).next().filter(|name| name.starts_with(&prefix));
    same.cloned().unwrap_or_else(|| format!("{prefix}{:08x}", fastrand::u32(..)))
}

fn priority_of(name: &str) -> Option<u32> {
    name.split_once('-')?.0.parse().ok()
}

fn named(name: String) -> Locality {
    Locality { zone: String::new(), sub_zone: name }
}

fn key_of(resource: &str) -> String {
    format!("{:08x}=", hash(&resource))
}

/// Returns the `number`th loopback address that refuses connections.
pub(super) fn placeholder(number: u32) -> SocketAddr {
    (Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + number), PLACEHOLDER_PORT).into()
}

fn hash(value: &impl Hash) -> u32 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value) as u32
}
