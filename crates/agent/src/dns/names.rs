//! Parses the domain names in DNS queries. The leftmost part of a name can be a tag or a host name
//! that itself contains dots. To allow this, the parser reads the labels from right to left.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::rr::Name;
use hickory_proto::rr::RecordType::{self, A, AAAA, SRV};
use roster_wire::app::dns_label;
use roster_wire::consul::datacenter_name;

use crate::error::AgentError;
use crate::service::is_host_name;

/// Maximum length of the zone name, so that all names under it stay within the DNS length limit.
const ZONE_BYTES_MAX: usize = 128;

/// Parses the name of the agent's DNS zone.
pub(crate) fn origin_of(zone: &str) -> Result<Name, AgentError> {
    let zone = zone.trim_matches('.');
    let origin = Name::from_ascii(format!("{zone}.")).ok();
    origin
        .filter(|_| is_host_name(zone) && zone.len() <= ZONE_BYTES_MAX)
        .ok_or_else(|| AgentError::Invalid(format!("the DNS zone {zone:?} is not a domain name")))
}

/// The meaning of a queried DNS name. All strings are in lower case.
pub(crate) enum Node {
    Apex,
    /// A name that exists only because there are names below it.
    Empty,
    Address(IpAddr),
    /// The instances of an app, optionally filtered by tag. `types` lists the record types that
    /// this form of the name supports.
    App {
        label: String,
        tag: Option<String>,
        types: &'static [RecordType],
    },
    /// A query for an app's instances with datacenter failover, like a Consul prepared query. The
    /// answer comes from the first datacenter in which the app has instances.
    Query {
        label: String,
        types: &'static [RecordType],
    },
    /// The leader of an election.
    Leader {
        label: String,
        types: &'static [RecordType],
    },
    /// The owners of keys in a shard set whose workers are the instances of an app. Only xDS can
    /// route to them.
    Shards {
        label: String,
        set: String,
    },
    Host(String),
    /// A name in another zone.
    Foreign(String),
}

impl Node {
    /// Parses a DNS name. Returns the object that the name refers to, and the name's optional
    /// datacenter label. Returns `None` if the name is under `origin` but matches no known pattern.
    pub fn of(name: &Name, origin: &Name) -> Option<(Self, Option<String>)> {
        if !origin.zone_of(name) {
            let name = name.to_lowercase().to_ascii();
            return Some((Self::Foreign(name.trim_end_matches('.').into()), None));
        }
        let labels = name.iter().take(name.iter().len() - origin.iter().len());
        let labels = labels.map(|label| String::from_utf8(label.to_ascii_lowercase()).ok());
        let labels: Vec<_> = labels.collect::<Option<_>>()?;
        let mut labels: Vec<_> = labels.iter().map(String::as_str).collect();
        let datacenter = labels.pop_if(|last| datacenter_name(last).is_ok());
        let app = |label: &str, tag, types| Self::App { label: label.into(), tag, types };
        let node = match &labels[..] {
            [] if datacenter.is_none() => Self::Apex,
            []
            | ["service" | "query" | "addr" | "node" | "leader" | "_tcp"]
            | ["_tcp", "service" | "query" | "leader"] => Self::Empty,
            [label, "query"] => Self::Query { label: (*label).into(), types: &[A, AAAA, SRV] },
            [label, "_tcp", "query"] => {
                Self::Query { label: label.strip_prefix('_')?.into(), types: &[SRV] }
            }
            [label, "leader"] => Self::Leader { label: (*label).into(), types: &[A, AAAA, SRV] },
            [label, "_tcp", "leader"] => {
                Self::Leader { label: label.strip_prefix('_')?.into(), types: &[SRV] }
            }
            [set @ label, "shards"] | [set, label, "shards"] => {
                Self::Shards { label: (*label).into(), set: (*set).into() }
            }
            [hex, "addr"] => Self::Address(address_of(hex)?),
            [host @ .., "node"] if host.iter().all(|it| dns_label(it).is_some()) => {
                Self::Host(host.join("."))
            }
            [label, "service"] => app(label, None, &[A, AAAA, SRV]),
            [label, tag] | [label, tag, "service"]
                if label.starts_with('_') && tag.starts_with('_') =>
            {
                app(&label[1..], (*tag != "_tcp").then(|| tag[1..].into()), &[SRV])
            }
            ["_tcp", label, "service"] => app(label, None, &[]),
            [port, "_tcp", label, "service"] if port.starts_with('_') => app(label, None, &[SRV]),
            [tag @ .., label, "service"] => app(label, Some(tag.join(".")), &[A, AAAA, SRV]),
            _ => return None,
        };
        Some((node, datacenter.map(Into::into)))
    }
}

fn address_of(hex: &str) -> Option<IpAddr> {
    let bits = u128::from_str_radix(hex, 16).ok().filter(|_| !hex.starts_with('+'))?;
    match hex.len() {
        8 => Some(Ipv4Addr::from_bits(bits.try_into().ok()?).into()),
        32 => Some(Ipv6Addr::from_bits(bits).into()),
        _ => None,
    }
}
