//! Apps and their policies.

use std::collections::BTreeMap;

use roster_types::health::State;
use roster_types::names::Revision;
use serde::{Deserialize, Serialize};

use crate::scalar::{Integer, Millis};

#[cfg(feature = "openapi")]
use crate::schemas::AppKind;

/// The policy of an app. Fields that are left out get their default values.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(examples(json!({
    "kind": 0, "ttl": "15s", "ttl_min": "5s", "ttl_max": "1m", "remove_when_empty_after": "1h",
}))))]
pub struct PolicyBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<AppKind>))]
    pub kind: Option<Integer<i32>>,
    /// Default TTL of the app's instances.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Millis>,
    /// Minimum TTL that an instance may choose.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_min: Option<Millis>,
    /// Maximum TTL that an instance may choose.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_max: Option<Millis>,
    /// Time without instances after which the app is deleted; never if left out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remove_when_empty_after: Option<Millis>,
    /// Makes every node export the app's instance counts as the metric `roster_app_instances`. At
    /// most 200 apps can enable this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<bool>,
    /// Whether evictions of the app's instances slow down when many expire at once. If left out,
    /// they do, except for workers of shard sets and for instances whose session holds or waits for
    /// a lock or an election.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub self_preservation: Option<bool>,
    /// Time in which clients raise the weight of an instance that has come into service, from a tenth
    /// to the whole; at most 1h.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warm_up: Option<Millis>,
    /// Time that a drain gives subscribers which cannot acknowledge to act on it; at most 10m. If left
    /// out, 4s for clients of Consul, 1s for long polls, 250ms for xDS, and none for others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settle: Option<Millis>,
    /// Callers use only their own zone while at least this many instances are up there, and otherwise
    /// all zones. If left out or 0, zones do not count.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u16>, maximum = 65535))]
    pub own_zone_first: Option<Integer<u16>>,
    /// Whether agents turn to their other datacentres, in DNS and xDS, while no instance is up here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<bool>,
}

/// An app with its policy and the number of its instances.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppView {
    pub app: String,
    /// The first label of the app's name in DNS. Null if the app's name cannot be one.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub dns_label: Option<String>,
    pub kind: i32,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub ttl: Option<Millis>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub ttl_min: Option<Millis>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub ttl_max: Option<Millis>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub remove_when_empty_after: Option<Millis>,
    pub metrics: bool,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub self_preservation: Option<bool>,
    /// Absent if the app's instances need no warm-up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warm_up: Option<Millis>,
    /// Absent if each protocol's own settling time applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settle: Option<Millis>,
    /// Absent if zones do not count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub own_zone_first: Option<u16>,
    /// Absent if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failover: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counts: Option<CountsView>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// Number of live instances by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CountsView {
    pub up: u64,
    pub suspect: u64,
    pub starting: u64,
    pub unhealthy: u64,
    pub draining: u64,
    pub maintenance: u64,
}

impl CountsView {
    /// Returns each state with its number, in the order of [`State::ALL`].
    pub fn by_state(self) -> [(State, u64); State::ALL.len()] {
        State::ALL.map(|state| {
            let count = match state {
                State::Up => self.up,
                State::Suspect => self.suspect,
                State::Starting => self.starting,
                State::Unhealthy => self.unhealthy,
                State::Draining => self.draining,
                State::Maintenance => self.maintenance,
            };
            (state, count)
        })
    }

    /// Returns the number of instances in all states.
    pub fn total(self) -> u64 {
        self.by_state().into_iter().fold(0, |sum, (_, count)| sum.saturating_add(count))
    }
}

/// Returns the label by which agents answer for an app in DNS: its name in lower case. Returns
/// `None` unless the name has 1 to 63 ASCII letters, digits, `-` and `_`, and begins and ends with a
/// letter or a digit.
pub fn dns_label(app: &str) -> Option<String> {
    let is_edge = |c: char| c.is_ascii_alphanumeric();
    let is_label = app.len() <= 63
        && app.starts_with(is_edge)
        && app.ends_with(is_edge)
        && app.chars().all(|c| is_edge(c) || matches!(c, '-' | '_'));
    is_label.then(|| app.to_ascii_lowercase())
}

/// The apps that some names stand for, if the case of letters does not count.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppLookup {
    /// For each name, the apps that the caller may read, with the revisions at which their instances last
    /// changed. A name is left out if the caller may not know whether it has any.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, BTreeMap<String, u64>>))]
    pub names: BTreeMap<String, BTreeMap<String, Revision>>,
    /// The revision after which the cluster was created or restored.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub began_after: Revision,
    /// The name of the cluster's datacentre.
    pub datacenter: String,
}

/// An app in a list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppLine {
    pub app: String,
    pub kind: i32,
    pub counts: CountsView,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The response to the deletion of an app.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppDeleted {
    pub app: String,
    /// Number of instances that were deleted with the app.
    pub instances: u64,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}
