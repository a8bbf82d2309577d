//! Consul-compatible catalogue and health queries, which both nodes and agents serve.

mod checks;
mod extras;
mod members;
mod messages;

use std::time::Duration;

pub use checks::{AGENT_CHECK, CheckEntry, MAINTENANCE, status};
pub use extras::{Extras, OutsideNode, TaggedAddress, Weights};
use http::HeaderName;
pub use members::{AgentSelf, MemberEntry};
pub use messages::*;
use roster_registry::catalog::State;
use roster_registry::health::CheckStatus;

use crate::app::dns_label;
use crate::discovery::{Member, push_item};
use crate::scalar::{InvalidMillis, Millis, parse_millis};

pub const INDEX: HeaderName = HeaderName::from_static("x-consul-index");
pub const KNOWN_LEADER: HeaderName = HeaderName::from_static("x-consul-knownleader");
pub const LAST_CONTACT: HeaderName = HeaderName::from_static("x-consul-lastcontact");

/// The time that Consul clients are given to act on a change. Some clients are slow: Traefik waits
/// at least 2 s between configuration updates, and consul-template has to reload a proxy.
pub const SETTLES_IN: Duration = Duration::from_secs(4);

/// Default wait time for a blocking query.
const WAIT: Millis = Millis(5 * 60 * 1000);

/// Maximum wait time for a blocking query.
const WAIT_MAX: Millis = Millis(10 * 60 * 1000);

/// Maximum number of tags in a query. The limit bounds the cost of filtering, because every queried
/// tag is compared with all tags of every instance.
const TAGS_MAX: usize = 16;

/// The metadata key that identifies instances registered by Sentinel's transport module.
const SENTINEL_TRANSPORT_KEY: &str = "app_type";

/// DNS labels that have a special meaning in the agent's zone, and so cannot name a datacenter.
const RESERVED_LABELS: [&str; 6] = ["addr", "leader", "node", "query", "service", "shards"];

/// The reason why a string cannot be the name of a datacenter.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDatacenter {
    #[error("{0:?} is reserved in DNS names; choose another name")]
    Reserved(String),
    #[error(
        "{0:?} must be 1 to 63 letters, digits, - and _, and begin and end with a letter or a digit"
    )]
    NotDnsLabel(String),
}

/// Validates a datacenter name and returns it in lower case, as it appears in responses.
///
/// # Errors
/// Fails if the name is not a valid DNS label, or is a reserved one.
pub fn datacenter_name(text: &str) -> Result<String, InvalidDatacenter> {
    match dns_label(text) {
        Some(name) if RESERVED_LABELS.contains(&name.as_str()) => {
            Err(InvalidDatacenter::Reserved(name))
        }
        Some(name) => Ok(name),
        None => Err(InvalidDatacenter::NotDnsLabel(text.into())),
    }
}

/// Fails if a client requested a datacenter other than `own`, the cluster's datacenter.
pub fn check_datacenter(requested: Option<&str>, own: &str) -> Result<(), Invalid> {
    match requested {
        Some(requested) if requested != own => Err((
            "dc",
            format!("must be {own}, the only datacenter that these nodes serve (--datacenter)"),
        )),
        Some(_) | None => Ok(()),
    }
}

/// The query parameters of a Consul request, parsed by Consul's rules: most unknown and empty
/// parameters are ignored, and the last of several values wins.
#[derive(Debug)]
pub struct Query {
    /// The index of the client's previous response, or 0 if this is not a blocking query.
    pub index: u64,
    pub wait: Duration,
    pub selection: Selection,
    /// See [`check_datacenter`].
    pub datacenter: Option<String>,
    pub is_stale: bool,
    pub is_consistent: bool,
}

/// An invalid parameter: its name, and a description of the problem.
pub type Invalid = (&'static str, String);

impl Query {
    /// Parses a query from its decoded name-value pairs.
    pub fn parse(pairs: impl Iterator<Item = (String, String)>) -> Result<Self, Invalid> {
        let mut index = 0;
        let mut wait = WAIT;
        let mut selection = Selection::default();
        let mut datacenter = None;
        let mut is_stale = false;
        let mut is_consistent = false;
        for (name, value) in pairs {
            match (name.as_str(), value.as_str()) {
                ("passing", value) => selection.passing = flag("passing", value)?,
                ("stale", value) => is_stale = flag("stale", value)?,
                ("consistent", value) => is_consistent = flag("consistent", value)?,
                (_, "") | ("ns" | "partition", "default") => {}
                // Only a linearizable read is guaranteed to satisfy any staleness bound.
                ("max_stale", _) => is_consistent = true,
                ("index", value) => {
                    index = value.parse().map_err(|_| ("index", "is not a number".into()))?;
                }
                ("wait", value) => {
                    let asked = parse_duration(value).map_err(|why| ("wait", why.to_string()))?;
                    wait = if asked.0 == 0 { WAIT } else { asked };
                }
                ("tag", _) if selection.tags.len() == TAGS_MAX => {
                    return Err(("tag", format!("must not be given more than {TAGS_MAX} times")));
                }
                ("tag", value) => selection.tags.push(value.to_lowercase()),
                ("dc" | "datacenter", value) => datacenter = Some(value.into()),
                ("filter", _) => {
                    let why =
                        "is not supported here; GET /v1/instances?filter= takes a label selector";
                    return Err(("filter", why.into()));
                }
                ("node-meta" | "ns" | "partition" | "peer" | "sameness-group", _) => {
                    let why = format!(
                        "contains the parameter `{name}`, which Roster does not support; filter with `tag` instead"
                    );
                    return Err(("query", why));
                }
                _ => {}
            }
        }
        let wait = Duration::from_millis(wait.0.min(WAIT_MAX.0));
        Ok(Self { index, wait, selection, datacenter, is_stale, is_consistent })
    }
}

/// Parses a duration as Go does, to the millisecond. Python clients send `9.9876543210987654s`.
///
/// # Errors
/// Fails if the string is not a duration.
pub fn parse_duration(text: &str) -> Result<Millis, InvalidMillis> {
    const DECIMALS: usize = 3;
    let Some((whole, rest)) = text.split_once('.') else { return parse_millis(text) };
    let unit = rest.trim_start_matches(|c: char| c.is_ascii_digit());
    let decimals = &rest[..DECIMALS.min(rest.len() - unit.len())];
    parse_millis(&format!("{whole}.{decimals}{unit}"))
}

/// Parses a flag as Go does. A flag without a value, such as `?passing`, counts as true.
fn flag(name: &'static str, value: &str) -> Result<bool, Invalid> {
    match value {
        "" | "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
        _ => Err((name, "must be true or false".into())),
    }
}

/// A filter that selects a service's instances by tags and health.
#[derive(Debug, Default, PartialEq)]
pub struct Selection {
    /// An instance must have all of these tags, which are in lower case.
    tags: Vec<String>,
    passing: bool,
    /// True if draining instances are listed. Consul has no such state, and some of its clients call
    /// every listed instance whatever its checks say, so a drain could not stop them (invariant S20).
    includes_draining: bool,
}

impl Selection {
    /// Returns a copy of this filter without the conditions that do not apply to the response
    /// format `form`. For example, [`Form::Catalog`] drops the health condition, because Consul's
    /// catalogue endpoints ignore health.
    #[must_use]
    pub fn of(self, form: Form) -> Self {
        match form {
            Form::Health => self,
            Form::Catalog => Self { passing: false, ..self },
            Form::Checks => Self { includes_draining: true, ..Self::default() },
        }
    }

    /// Returns whether `member` passes this filter.
    ///
    /// `is_whole` is true if the Consul service maps to a single app.
    ///
    /// If the service maps to several apps, one process may appear twice. For example, Sentinel may
    /// register the process as `pay` while Eureka registers it as `PAY`. Only the Eureka
    /// registration has the address that serves application requests. Instances registered by
    /// Sentinel are therefore excluded when `is_whole` is false.
    pub fn matches(&self, member: &Member<'_>, is_whole: bool) -> bool {
        let profile = &member.instance.profile;
        let has = |wanted: &String| profile.tags().iter().any(|own| own.to_lowercase() == *wanted);
        (!self.passing || status(member) == CheckStatus::Passing)
            && (self.includes_draining || member.state != State::Draining)
            && (is_whole || profile.metadata().get(SENTINEL_TRANSPORT_KEY).is_none())
            && self.tags.iter().all(has)
    }
}

/// The formats in which Consul's endpoints list the instances of a service.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Form {
    Health,
    Catalog,
    Checks,
}

impl Form {
    /// Appends an instance to an encoded JSON list, in this format. See [`push_item`].
    pub fn push(self, list: &mut Vec<u8>, service: Service<'_>) {
        match self {
            Self::Health => push_item(list, &ServiceEntry::from(service)),
            Self::Catalog => push_item(list, &CatalogEntry::from(service)),
            Self::Checks => service.own_checks().iter().for_each(|check| push_item(list, check)),
        }
    }
}
