//! Apps and their policies.

use std::collections::BTreeMap;

use roster_types::health::State;
use roster_types::names::Revision;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::balancing::Split;
use crate::scalar::{Integer, Millis};

#[cfg(feature = "openapi")]
use crate::schemas::{AppKind, Retries, VersionSplit};

/// The policy of an app. Omitted fields get their default values.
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
    /// Deletes the app after it has had no instances for this long. If omitted, the app is never
    /// deleted automatically.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remove_when_empty_after: Option<Millis>,
    /// Makes every node export the app's instance counts as the metric `roster_app_instances`. At
    /// most 10,000 apps can enable this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<bool>,
    /// Whether self-preservation applies to this app, slowing down evictions when many instances
    /// expire at once. By default it applies, with two exceptions: shard set workers, and instances
    /// whose session holds or waits for a lock or takes part in an election.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub self_preservation: Option<bool>,
    /// Slow-start period, at most 1h. After an instance comes into service, clients ramp its weight
    /// up from 10% to 100% over this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warm_up: Option<Millis>,
    /// How long to wait after an instance is drained (taken out of service), so that clients have
    /// time to react. Applies only to clients that watch the app but cannot acknowledge changes.
    /// The maximum is 10m. The default is 4s for Consul clients, 1s for long polls, 250ms for xDS,
    /// and zero for other clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settle: Option<Millis>,
    /// Enables zone-aware routing. A client uses only the instances in its own zone as long as at
    /// least this many are up in that zone. Otherwise it uses all zones. If omitted or 0, zones are
    /// ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u16>, maximum = 65535))]
    pub own_zone_first: Option<Integer<u16>>,
    /// Whether agents direct DNS and xDS clients to other datacenters when none of the app's
    /// instances is up in the local datacenter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<bool>,
    /// The number of healthy instances that an operator's drain or maintenance must leave. If
    /// omitted, only a host drain is checked, and must leave one. Use 0 to switch that off.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, maximum = 4294967295_u32))]
    pub min_available: Option<Integer<u32>>,
    /// Divides the app's calls among the versions of its instances, as in `{"v1":90,"v2":10}`. A
    /// version at 0, or one that is not named, gets calls only if no other is in service.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<VersionSplit>))]
    pub split: Option<BTreeMap<SmolStr, Integer<u64>>>,
    /// How often gRPC clients with xDS repeat a call that has failed with `UNAVAILABLE`
    /// [default: 0].
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Retries>))]
    pub retries: Option<Integer<u64>>,
    /// The deadline that gRPC clients with xDS give each call, including its retries: 1ms to 24h.
    /// It also ends streaming calls. If omitted, there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub call_timeout: Option<Millis>,
}

impl From<&AppView> for PolicyBody {
    /// Returns the body that leaves an app's policy as it is.
    fn from(app: &AppView) -> Self {
        let split = app.split.iter().map(|(version, it)| (version.clone(), Integer((*it).into())));
        Self {
            kind: Some(Integer(app.kind)),
            ttl: app.ttl,
            ttl_min: app.ttl_min,
            ttl_max: app.ttl_max,
            remove_when_empty_after: app.remove_when_empty_after,
            metrics: Some(app.metrics),
            self_preservation: app.self_preservation,
            warm_up: app.warm_up,
            settle: app.settle,
            own_zone_first: app.own_zone_first.map(Integer),
            failover: Some(app.failover),
            min_available: app.min_available.map(Integer),
            split: (!app.split.is_empty()).then(|| split.collect()),
            retries: app.retries.map(|it| Integer(it.into())),
            call_timeout: app.call_timeout,
        }
    }
}

/// An app with its policy and the number of its instances.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppView {
    pub app: String,
    /// The app's name as a DNS label. Null if the name is not a valid label.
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
    /// The value that applies instead of `remove_when_empty_after` because nobody has configured the
    /// app. Absent for other apps, and in events.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_remove_when_empty_after: Option<Millis>,
    pub metrics: bool,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub self_preservation: Option<bool>,
    /// The slow-start period for new instances. Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warm_up: Option<Millis>,
    /// How long a drain (taking an instance out of service) waits for watching clients that cannot
    /// acknowledge changes. If absent, the wait depends on the protocol that each client uses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settle: Option<Millis>,
    /// The threshold for zone-aware routing. Clients use only the instances in their own zone as
    /// long as at least this many instances are up there. Absent if zones are ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub own_zone_first: Option<u16>,
    /// Whether agents fail over to other datacenters. Absent if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failover: bool,
    /// The number of healthy instances that an operator's drain or maintenance must leave. Absent
    /// if it is not set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_available: Option<u32>,
    /// The percentage of the calls that each version gets. Absent if versions do not count.
    #[serde(default, skip_serializing_if = "Split::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = VersionSplit))]
    pub split: Split,
    /// How often gRPC clients with xDS repeat a call. Absent if they do not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<u8>,
    /// The deadline that gRPC clients with xDS give each call. Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub call_timeout: Option<Millis>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counts: Option<CountsView>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The effect that a drain or maintenance would have on one app.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DisruptionView {
    pub app: String,
    /// The number of instances that are in service now, and would no longer be.
    pub taken: u64,
    /// The number of healthy instances that would be left.
    pub left: u64,
    /// The number of healthy instances that must be left.
    pub min_available: u64,
    /// False if the request would be rejected because of this app, unless it has `force=true`.
    pub allowed: bool,
    /// True if the app has too few instances ever to allow the request, so waiting does not help.
    pub too_few_instances: bool,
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
    /// Returns each state with its instance count, in the order of [`State::ALL`].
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

/// Returns the DNS label under which agents serve an app, which is its name in lower case. Returns
/// `None` unless the name consists of 1 to 63 ASCII letters, digits, `-` and `_`, and begins and
/// ends with a letter or a digit.
pub fn dns_label(app: &str) -> Option<String> {
    let is_edge = |c: char| c.is_ascii_alphanumeric();
    let is_label = app.len() <= 63
        && app.starts_with(is_edge)
        && app.ends_with(is_edge)
        && app.chars().all(|c| is_edge(c) || matches!(c, '-' | '_'));
    is_label.then(|| app.to_ascii_lowercase())
}

/// The summary of an app in a list of apps.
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
