//! Reads of Consul's catalogue and health checks, which both the nodes and an agent answer.

mod extras;
mod members;
mod messages;

use std::time::Duration;

pub use extras::{Extras, OutsideNode, TaggedAddress, Weights};
use http::HeaderName;
pub use members::{AgentSelf, MemberEntry};
pub use messages::*;

use crate::app::dns_label;
use crate::discovery::{Member, push_item};
use crate::scalar::{Millis, parse_millis};

pub const INDEX: HeaderName = HeaderName::from_static("x-consul-index");
pub const KNOWN_LEADER: HeaderName = HeaderName::from_static("x-consul-knownleader");
pub const LAST_CONTACT: HeaderName = HeaderName::from_static("x-consul-lastcontact");

/// The time that Consul's clients need to act on a change. Traefik passes one on 2 s after the one
/// before, and consul-template reloads a proxy.
pub const SETTLES_IN: Duration = Duration::from_secs(4);

/// Default and maximum wait of a blocking query.
const WAIT: Millis = Millis(5 * 60 * 1000);
const WAIT_MAX: Millis = Millis(10 * 60 * 1000);

/// Maximum number of tags in a query. Each is compared with all tags of each instance.
const TAGS_MAX: usize = 16;

/// The metadata key of the instances of Sentinel's transports.
const OF_TRANSPORTS: &str = "app_type";

/// Labels that have another meaning in the names of DNS.
const NO_DATACENTERS: [&str; 4] = ["addr", "node", "query", "service"];

/// Returns the name of a datacentre as answers have it, which is in lower case.
///
/// # Errors
/// It could not be a part of the names in DNS.
pub fn datacenter_name(text: &str) -> Result<String, String> {
    match dns_label(text) {
        Some(name) if NO_DATACENTERS.contains(&name.as_str()) => {
            Err(format!("{name:?} has another meaning in the names of DNS; choose another name"))
        }
        Some(name) => Ok(name),
        None => Err(format!(
            "{text:?} must be 1 to 63 letters, digits, - and _, and begin and end with a letter or a digit"
        )),
    }
}

/// Fails if a client has asked for another datacentre than the cluster's `own`.
pub fn check_datacenter(asked: Option<&str>, own: &str) -> Result<(), Invalid> {
    match asked {
        Some(asked) if asked != own => {
            Err(("dc", format!("must be {own}, the --datacenter of the nodes: there is no other")))
        }
        Some(_) | None => Ok(()),
    }
}

/// The parameters of a query, read by Consul's rules: most unknown and empty ones are ignored, and
/// the last of several values counts.
#[derive(Debug)]
pub struct Query {
    /// The index of the response that the client has, or 0 if the query does not block.
    pub index: u64,
    pub wait: Duration,
    pub selection: Selection,
    /// See [`check_datacenter`].
    pub datacenter: Option<String>,
    pub is_stale: bool,
    pub is_consistent: bool,
}

/// The name of a parameter, and what is wrong with it.
pub type Invalid = (&'static str, String);

impl Query {
    /// Reads the decoded names and values of a query.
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
                // Only a linearizable read is sure to be new enough.
                ("max_stale", _) => is_consistent = true,
                ("index", value) => {
                    index = value.parse().map_err(|_| ("index", "is not a number".into()))?;
                }
                ("wait", value) => wait = parse_millis(value).map_err(|why| ("wait", why))?,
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
                    let why = format!("has `{name}`, which Roster does not know; select by tag=");
                    return Err(("query", why));
                }
                _ => {}
            }
        }
        let wait = Duration::from_millis(wait.0.min(WAIT_MAX.0));
        Ok(Self { index, wait, selection, datacenter, is_stale, is_consistent })
    }
}

/// Parses a flag as Go does. A flag without a value, such as `?passing`, counts as true.
fn flag(name: &'static str, value: &str) -> Result<bool, Invalid> {
    match value {
        "" | "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
        _ => Err((name, "must be true or false".into())),
    }
}

/// The instances of a service that a client wants.
#[derive(Debug, Default, PartialEq)]
pub struct Selection {
    /// An instance must have all of these tags, which are in lower case.
    tags: Vec<String>,
    passing: bool,
}

impl Selection {
    /// Returns the part that counts in a form. Consul's catalogue knows nothing of health.
    #[must_use]
    pub fn of(self, form: Form) -> Self {
        match form {
            Form::Health => self,
            Form::Catalog => Self { passing: false, ..self },
            Form::Checks => Self::default(),
        }
    }

    /// `is_whole` says that the service is one app. Otherwise it may be `pay` for Sentinel and `PAY`
    /// for Eureka, and only the latter takes its calls.
    pub fn matches(&self, member: &Member<'_>, is_whole: bool) -> bool {
        let profile = &member.instance.profile;
        let has = |wanted: &String| profile.tags().iter().any(|own| own.to_lowercase() == *wanted);
        (!self.passing || status(member) == "passing")
            && (is_whole || profile.metadata().get(OF_TRANSPORTS).is_none())
            && self.tags.iter().all(has)
    }
}

/// The forms in which the instances of a service are listed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Form {
    Health,
    Catalog,
    Checks,
}

impl Form {
    /// Appends an instance in this form, like [`push_item`].
    pub fn push(self, list: &mut Vec<u8>, service: Service<'_>) {
        match self {
            Self::Health => push_item(list, &ServiceEntry::from(service)),
            Self::Catalog => push_item(list, &CatalogEntry::from(service)),
            Self::Checks => push_item(list, &CheckEntry::from(service)),
        }
    }
}
