//! Messages about self-preservation, which slows down mass evictions. They describe its state, its
//! alarms, and the overrides that operators have set.

use roster_types::names::Revision;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::scalar::{Millis, Moment};

#[cfg(feature = "openapi")]
use crate::schemas::{EvictionScope, Expires, Name, ReasonText};

/// An alarm that is raised while self-preservation is slowing down mass evictions. The alarm
/// applies to all instances, to one app, or to the clients of one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = SelfPreservationAlarm))]
pub struct AlarmView {
    #[cfg_attr(feature = "openapi", schema(value_type = EvictionScope))]
    pub scope: String,
    /// The node to which the expired instances sent their heartbeats. Only present with scope
    /// `node`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    pub since: Moment,
    /// Number of instances that had expired or been evicted when this alarm was last updated.
    pub missing: u64,
    /// Total number of instances that this alarm covers, as counted before the mass expiry began.
    pub of: u64,
}

/// A group of instances whose evictions are being slowed down by self-preservation. The group
/// consists of all instances, the instances of one app, or the instances that send their heartbeats
/// to one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PreservedScopeView {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    #[serde(flatten)]
    pub alarm: AlarmView,
    /// Instances evicted per minute; 0 while an operator has suspended evictions.
    pub evictions_per_minute: f64,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// An operator's override of self-preservation, which allows or suspends evictions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EvictionOverrideView {
    pub scope: ScopeKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    pub mode: OverrideMode,
    pub reason: String,
    pub since: Moment,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub expires: Option<Moment>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The status of self-preservation, which slows down mass evictions. Shows whether it is active for
/// individual apps, for nodes or for the whole cluster. Also lists the operator overrides that
/// allow or suspend evictions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SelfPreservationView {
    /// The scopes (such as apps or nodes) in which self-preservation is active. Scopes with the
    /// most expired instances come first.
    pub scopes: Vec<PreservedScopeView>,
    /// Number of additional scopes in self-preservation, omitted from `scopes` to limit its length.
    #[serde(default, skip_serializing_if = "is_none")]
    pub more: usize,
    pub overrides: Vec<EvictionOverrideView>,
    /// Number of additional overrides, omitted from `overrides` to limit its length.
    #[serde(default, skip_serializing_if = "is_none")]
    pub more_overrides: usize,
}

impl SelfPreservationView {
    /// Returns `None` if self-preservation is not active anywhere and no operator has overridden
    /// it.
    pub fn unless_idle(self) -> Option<Self> {
        (!self.scopes.is_empty() || !self.overrides.is_empty()).then_some(self)
    }
}

fn is_none(count: &usize) -> bool {
    *count == 0
}

/// The state of self-preservation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SelfPreservationStatus {
    pub settings: SettingsView,
    #[serde(flatten)]
    pub preserved_scopes: SelfPreservationView,
    /// Number of instances that have expired and are not evicted yet.
    pub suspect: u64,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The self-preservation settings of the responding node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SettingsView {
    /// Percentage of all instances that may expire within `window` before self-preservation starts.
    pub threshold_percent: u64,
    /// Percentage of one app's instances that may expire within `window` before self-preservation
    /// starts for that app.
    pub app_threshold_percent: u64,
    pub window: Millis,
    /// Number of sessions per app that can always expire within `window` without triggering
    /// self-preservation, which slows down mass evictions. This setting takes precedence over
    /// `app_threshold_percent`.
    pub min_sessions: u64,
    /// Number of sessions that may always expire cluster-wide within `window`. Up to this number,
    /// self-preservation does not slow down evictions, regardless of `threshold_percent`.
    pub min_sessions_of_all: u64,
    pub evict_within: Millis,
    /// Maximum number of evictions per second outside self-preservation.
    pub eviction_rate: u64,
}

/// An operator's override of self-preservation, which allows or suspends evictions for all apps or
/// for one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct EvictionOverrideBody {
    pub scope: ScopeKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Name>))]
    pub app: Option<SmolStr>,
    pub mode: OverrideMode,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ReasonText>))]
    pub reason: Option<SmolStr>,
    /// The end of the override: a duration from now (`"2h"`), or an RFC 3339 time.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Expires>))]
    pub expires: Option<SmolStr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ScopeKind {
    All,
    App,
}

/// The effect of an eviction override: `allow` evicts expired instances at the normal rate, and
/// `suspend` evicts none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", schema(as = EvictionMode))]
pub enum OverrideMode {
    Allow,
    Suspend,
}

impl OverrideMode {
    /// Returns the mode's name as used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Suspend => "suspend",
        }
    }
}

/// The response to setting or removing an eviction override, which allows or suspends evictions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EvictionOverrideChanged {
    pub scope: ScopeKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<OverrideMode>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}
