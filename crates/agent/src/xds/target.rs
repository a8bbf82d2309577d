//! Parses the name in a target such as `xds:///pay`, and selects the instances that it refers to.

use std::net::{IpAddr, SocketAddr};

use hickory_proto::rr::Name;
use roster_registry::names::{AppName, ShardSetName};

use crate::cache::{Leader, Listed, Listing};
use crate::datacenters::{Datacenters, HOME, Scope};
use crate::dns::{Node, matches_any};

/// Maximum length of a resource name.
pub(super) const NAME_BYTES_MAX: usize = 255;

/// The metadata in which grpc-spring registers the port of its gRPC server. The instance's own port
/// is then that of its web server.
const GRPC_PORT: &str = "gRPC_port";

/// What a client asks for. Clients with equal requests share a feed.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Request {
    pub name: String,
    pub is_grpc: bool,
    /// True if the client may see the app, whatever `--xds-app` says.
    pub is_trusted: bool,
}

pub(super) enum ParseError {
    /// The name may end with that of the home datacenter, which the agent has yet to learn.
    HomeUnknown,
    /// The name has no list. The text says why, and what to do.
    Invalid(String),
}

/// What a name selects.
pub(super) enum Selector {
    /// The instances of the app that are in service, and have the tag if there is one.
    Instances { tag: Option<String> },
    /// A set that routes keys. Its listener passes each call on to the name of a shard.
    Set(ShardSetName),
    /// The holder of one shard of such a set.
    Shard(ShardSetName, u32),
    /// The leader of the election that has the app's name.
    Leader,
}

/// The instances that a name refers to.
pub(super) struct Target {
    pub app: AppName,
    pub selector: Selector,
    pub scope: Scope,
    /// True for a DNS name, in which the case of the app does not matter.
    ignores_case: bool,
    /// The port in the name. It applies to instances that have none.
    port: Option<u16>,
    is_grpc: bool,
    /// The patterns of the apps that the client may see.
    exposed: Vec<String>,
}

impl Target {
    /// Parses `APP`, `APP.DATACENTER` or a name in the DNS zone `origin`. Each may be followed by
    /// `:PORT`, and the name of a set then by `/SHARD`. `exposed` has the values of `--xds-app`.
    pub fn parse(
        request: &Request,
        origin: &Name,
        exposed: &[String],
        datacenters: &Datacenters,
    ) -> Result<Self, ParseError> {
        let invalid = || {
            ParseError::Invalid(format!(
                "the name must have the form APP, APP.DATACENTER, \
                 [TAG.]APP.service[.DATACENTER].{origin}, [SET.]APP.shards[.DATACENTER].{origin} \
                 or ELECTION.leader[.DATACENTER].{origin} and at most {NAME_BYTES_MAX} bytes"
            ))
        };
        if request.name.len() > NAME_BYTES_MAX {
            return Err(invalid());
        }
        let (name, shard) = split_shard(&request.name, origin);
        let (host, port) = split_port(name);
        // An owner in another datacenter is never a substitute.
        let only = |datacenter: Option<String>| {
            datacenter.map_or(Ok(HOME), |it| existing(&it, datacenters)).map(Scope::Only)
        };
        let all = Selector::Instances { tag: None };
        let (app, selector, scope, ignores_case) = match node_of(host, origin) {
            Some((Node::App { label, tag, .. }, datacenter)) => {
                let only = datacenter.map(|it| existing(&it, datacenters)).transpose()?;
                (
                    label,
                    Selector::Instances { tag },
                    only.map_or(Scope::ByPolicy, Scope::Only),
                    true,
                )
            }
            Some((Node::Query { label, .. }, datacenter)) => {
                let first = datacenter.map(|it| existing(&it, datacenters)).transpose()?;
                (label, all, Scope::Preferably(first.unwrap_or(HOME)), true)
            }
            Some((Node::Leader { label, .. }, datacenter)) => {
                (label, Selector::Leader, only(datacenter)?, true)
            }
            Some((Node::Shards { label, set }, datacenter)) => {
                let set = ShardSetName::new(set).map_err(|_| invalid())?;
                let selector = match shard {
                    Some(shard) => Selector::Shard(set, shard),
                    None => Selector::Set(set),
                };
                (label, selector, only(datacenter)?, true)
            }
            Some(_) | None => {
                let (app, scope) = split_datacenter(host, datacenters)?;
                (app.into(), all, scope, false)
            }
        };
        let app = AppName::new(app).map_err(|_| invalid())?;

        let is_exposed = request.is_trusted || exposed.iter().any(|it| it == name);
        let exposed = if is_exposed { vec!["*".into()] } else { exposed.to_vec() };
        let equals = if ignores_case { str::eq_ignore_ascii_case } else { <str as PartialEq>::eq };
        if !matches_any(&exposed, app.as_str(), equals) {
            return Err(ParseError::Invalid(format!(
                "other hosts and containers may not see this app; give the agent --xds-app {app}"
            )));
        }
        Ok(Self { app, selector, scope, ignores_case, port, is_grpc: request.is_grpc, exposed })
    }

    /// Finds the app among those whose names differ only in case. It is the one that DNS chooses.
    pub fn app_in<'a>(&self, listing: &'a Listing) -> Option<&'a AppName> {
        let apps = listing.apps.keys().filter(|app| self.ignores_case || **app == self.app);
        apps.filter(|app| matches_any(&self.exposed, app.as_str(), <str as PartialEq>::eq))
            .min_by_key(|app| **app != self.app)
    }

    /// Returns the address at which to call an instance, or `None` if it has no IP address or no
    /// port. A host name will not do, because gRPC rejects the whole list if any endpoint has one.
    pub fn address_of(&self, listed: &Listed) -> Option<SocketAddr> {
        let profile = &listed.instance.profile;
        let ip = profile.ip().parse::<IpAddr>().ok()?.to_canonical();
        let port = match profile.metadata().get(GRPC_PORT).filter(|_| self.is_grpc) {
            Some(port) => port.parse().ok()?,
            None if profile.port() == 0 => self.port?,
            None => u16::try_from(profile.port()).ok()?,
        };
        usable_address(ip, port)
    }

    /// Returns the address at which to call a leader, or `None` if its value is no such address.
    pub fn address_of_leader(&self, leader: &Leader) -> Option<SocketAddr> {
        let (host, port) = leader.host_and_port();
        usable_address(host.parse::<IpAddr>().ok()?.to_canonical(), port.or(self.port)?)
    }
}

fn usable_address(ip: IpAddr, port: u16) -> Option<SocketAddr> {
    (port > 0 && !ip.is_unspecified()).then(|| (ip, port).into())
}

fn node_of(host: &str, origin: &Name) -> Option<(Node, Option<String>)> {
    Node::of(&Name::from_ascii(host).ok()?, origin)
}

/// Returns true if `name` is that of a shard set, or of one of its shards.
pub(super) fn is_of_set(name: &str, origin: &Name) -> bool {
    is_shard_set(split_shard(name, origin).0, origin)
}

fn is_shard_set(name: &str, origin: &Name) -> bool {
    matches!(node_of(split_port(name).0, origin), Some((Node::Shards { .. }, _)))
}

/// Splits a `/SHARD` suffix off the name of a set.
fn split_shard<'a>(name: &'a str, origin: &Name) -> (&'a str, Option<u32>) {
    match name.rsplit_once('/') {
        Some((set, shard))
            if is_shard_set(set, origin)
                && let Ok(shard) = shard.parse() =>
        {
            (set, Some(shard))
        }
        Some(_) | None => (name, None),
    }
}

fn split_port(name: &str) -> (&str, Option<u16>) {
    let split = name.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    split.map_or((name, None), |(host, port)| (host, Some(port)))
}

/// Splits off a `.DATACENTER` suffix, if that is the name of a datacenter.
fn split_datacenter<'a>(
    name: &'a str,
    datacenters: &Datacenters,
) -> Result<(&'a str, Scope), ParseError> {
    let Some((app, last)) = name.rsplit_once('.').filter(|(app, _)| !app.is_empty()) else {
        return Ok((name, Scope::ByPolicy));
    };
    let index = index_of(last, datacenters)?;
    Ok(index.map_or((name, Scope::ByPolicy), |index| (app, Scope::Only(index))))
}

fn existing(datacenter: &str, datacenters: &Datacenters) -> Result<usize, ParseError> {
    index_of(datacenter, datacenters)?.ok_or_else(|| {
        ParseError::Invalid(format!(
            "there is no datacenter {datacenter}; correct it, or give the agent a --remote for it"
        ))
    })
}

fn index_of(datacenter: &str, datacenters: &Datacenters) -> Result<Option<usize>, ParseError> {
    if let Some(index) = datacenters.index_of_remote(datacenter) {
        return Ok(Some(index));
    }
    let home = datacenters.home_cache().try_datacenter().ok_or(ParseError::HomeUnknown)?;
    Ok((home == datacenter).then_some(HOME))
}
