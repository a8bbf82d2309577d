//! Logs each DNS query at debug level. If the response is empty or negative, the log line gives the
//! reason.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::RecordType;
use roster_registry::catalog::State;
use roster_wire::balancing::{Split, has_share};

use super::addresses::LookupError;
use super::target::{Host, Target};
use crate::cache::{Listed, Unknown};

/// Returns whether queries are logged. If not, nothing in this module is ever constructed.
pub(super) fn is_enabled() -> bool {
    tracing::enabled!(tracing::Level::DEBUG)
}

/// The fields of the log line for one query.
pub(super) struct QueryLog {
    pub client: IpAddr,
    pub is_tcp: bool,
    /// `None` if the query could not be parsed.
    pub query: Option<Query>,
    pub answers: usize,
    /// The instances of the queried app, including those that are not in the response.
    pub instances: Option<StateCounts>,
    /// Why instances that are in service are not in the response. See [`explain_omitted`].
    pub omitted: Option<String>,
    /// Whether records were omitted for lack of space, even if the response has no TC flag.
    pub truncated: bool,
    pub reason: Option<Reason>,
}

impl QueryLog {
    pub fn write(&self, code: ResponseCode) {
        let query = self.query.as_ref();
        tracing::debug!(
            name = query.map(|it| it.name.to_ascii()),
            qtype = query.map(|it| it.query_type.to_string()),
            rcode = format!("{code:?}").to_uppercase(),
            answers = self.answers,
            instances = self.instances.as_ref().map(StateCounts::to_string),
            omitted = self.omitted,
            reason = self.reason.as_ref().map(Reason::to_string),
            truncated = self.truncated.then_some(true),
            client = %self.client,
            transport = if self.is_tcp { "tcp" } else { "udp" },
            "DNS query"
        );
    }
}

/// The number of instances in each state. States without instances are omitted.
pub(super) struct StateCounts(Vec<(State, usize)>);

impl StateCounts {
    pub fn of<'a>(instances: impl Iterator<Item = &'a Listed> + Clone) -> Self {
        let count = |state| (state, instances.clone().filter(|it| it.state == state).count());
        Self(State::ALL.into_iter().map(count).filter(|(_, count)| *count > 0).collect())
    }
}

impl fmt::Display for StateCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("none");
        }
        let counts = self.0.iter().map(|(state, count)| format!("{count} {}", state.as_str()));
        f.write_str(&Vec::from_iter(counts).join(", "))
    }
}

/// Counts the instances that are in service but have no record of the `wanted` type, by cause, as
/// in "2 in another zone, 1 without a port". Returns `None` if there are none.
///
/// `selected` has the targets that remain after filtering by tag, version and zone.
pub(super) fn explain_omitted<'a>(
    instances: impl Iterator<Item = &'a Listed>,
    tag: Option<&str>,
    split: &Split,
    selected: &[(Target, f64)],
    wanted: RecordType,
) -> Option<String> {
    use RecordType::{A, AAAA, SRV};
    // A host name needs a CNAME record, which cannot be combined with address records.
    let has_ips = selected.iter().any(|(target, _)| matches!(target.host, Host::Ip(_)));
    let selected = BTreeSet::from_iter(selected.iter().map(|(target, _)| target));
    let mut counts = BTreeMap::<&str, usize>::new();
    for listed in instances.filter(|it| it.state.is_in_service()) {
        let cause = match Target::of(&listed.instance.profile) {
            _ if !listed.has_tag(tag) => "without the tag",
            None => "without a usable address",
            Some(target) if !selected.contains(&target) => {
                let is_in_split = has_share(split, listed.instance.profile.version());
                if is_in_split { "in another zone" } else { "without a share in the split" }
            }
            Some(target) => match (wanted, &target.host) {
                (SRV, _) if target.port == 0 => "without a port",
                (A, Host::Ip(IpAddr::V6(_))) => "with an IPv6 address",
                (AAAA, Host::Ip(IpAddr::V4(_))) => "with an IPv4 address",
                (A | AAAA, Host::Name(_)) if has_ips => "with a host name instead of an IP address",
                _ => continue,
            },
        };
        *counts.entry(cause).or_default() += 1;
    }
    let parts = Vec::from_iter(counts.iter().map(|(cause, count)| format!("{count} {cause}")));
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// Why a response is empty or negative.
pub(super) enum Reason {
    UnsupportedQuery,
    /// The name is outside the zone. Holds the configured zone.
    WrongZone(String),
    UnknownName,
    /// The name's datacenter label matches neither the local nor a remote datacenter. Holds the
    /// local datacenter's name.
    WrongDatacenter(String),
    /// The response needs data that has not been fetched yet.
    NoDataYet,
    /// The query could not wait for uncached data, because too many queries are already waiting.
    TooManyWaiting,
    LookupFailed(Unknown),
    AddressLookup(LookupError),
    InvalidLabel,
    NotAllowed,
    UnknownApp,
    /// No instance is in service. Holds the number of instances in each state.
    NoInstanceUp(StateCounts),
    /// The inner reason is based on a cached instance list that may be outdated, because the
    /// cluster has not confirmed the list recently.
    Stale(Box<Self>),
    NoInstanceWithTag(String),
    NoUsableAddress,
    NoLeader,
    LeaderWithoutAddress,
    UnknownHost,
    NoRecordOfType(RecordType),
}

impl Reason {
    /// Explains why an app with these instances has no records.
    pub fn no_records<'a>(
        instances: impl Iterator<Item = &'a Listed> + Clone,
        tag: Option<&str>,
    ) -> Self {
        let mut serving = instances.clone().filter(|it| it.state.is_in_service());
        if serving.clone().next().is_none() {
            return Self::NoInstanceUp(StateCounts::of(instances));
        }
        match tag {
            Some(tag) if !serving.any(|it| it.has_tag(Some(tag))) => {
                Self::NoInstanceWithTag(tag.into())
            }
            _ => Self::NoUsableAddress,
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnsupportedQuery => f.write_str("malformed or unsupported query"),
            Self::WrongZone(zone) => write!(f, "the name is outside the zone {zone} (--dns-zone)"),
            Self::UnknownName => {
                f.write_str("the name does not match a form such as APP.service.ZONE")
            }
            Self::WrongDatacenter(local) => {
                write!(f, "unknown datacenter; expected {local} or one configured with --remote")
            }
            Self::NoDataYet => f.write_str("no data from the cluster yet"),
            Self::LookupFailed(error) => write!(f, "no data from the cluster: {error}"),
            Self::TooManyWaiting => f.write_str("too many queries are waiting for uncached data"),
            Self::AddressLookup(error) => write!(f, "{error}"),
            Self::InvalidLabel => f.write_str("the app name is not a valid DNS label"),
            Self::NotAllowed => f.write_str("the app is not allowed by --dns-app"),
            Self::UnknownApp => f.write_str("unknown app"),
            Self::NoInstanceUp(counts) if counts.0.is_empty() => {
                f.write_str("the app has no instances")
            }
            Self::NoInstanceUp(counts) => write!(f, "no instance is up: {counts}"),
            Self::Stale(reason) => write!(f, "{reason} (based on stale cached data)"),
            Self::NoInstanceWithTag(tag) => write!(f, "no instance that is up has the tag {tag}"),
            Self::NoUsableAddress => f.write_str("no instance that is up has a usable address"),
            Self::NoLeader => f.write_str("no election with this name in lower case has a leader"),
            Self::LeaderWithoutAddress => {
                f.write_str("the value of the election's leader is not HOST or HOST:PORT")
            }
            Self::UnknownHost => {
                f.write_str("the host is unknown, or none of its apps is allowed by --dns-app")
            }
            Self::NoRecordOfType(kind @ (RecordType::A | RecordType::AAAA)) => {
                write!(f, "the name has no address of type {kind}")
            }
            Self::NoRecordOfType(RecordType::SRV) => {
                f.write_str("the name has no SRV records; only instances with a port have them")
            }
            Self::NoRecordOfType(kind) => write!(f, "the name has no records of type {kind}"),
        }
    }
}
