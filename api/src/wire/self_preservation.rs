//! Self-preservation: its state, alarms and overrides.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use roster_registry::catalog::{Catalog, Override};
use roster_registry::command::PutEvictionOverride;
use roster_registry::events::SELF_PRESERVATION;
use roster_registry::eviction::{EvictionMode, Scope, SelfPreservation};
use roster_registry::names::AppName;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use utoipa::ToSchema;

use super::instance::expires_in;
use super::scalar::{Millis, Moment, reason};
use crate::error::Invalid;
use crate::openapi::schemas::{EvictionScope, Expires, Name, ReasonText};
use crate::registry::{Alarm, SelfPreservationSettings};

/// An alarm that self-preservation is active for all instances, one app, or one node's clients.
#[derive(Serialize, ToSchema)]
#[schema(as = SelfPreservationAlarm)]
pub(crate) struct AlarmView {
    #[schema(value_type = EvictionScope)]
    scope: &'static str,
    /// The node to which the expired instances sent their heartbeats. Only present with scope
    /// `node`.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
    since: Moment,
    /// Number of instances that had expired or been evicted when this alarm was last updated.
    missing: u64,
    /// Number of instances that `scope` had before they began to expire.
    of: u64,
}

impl AlarmView {
    pub fn new(scope: &Scope, self_preservation: &SelfPreservation) -> Self {
        Self {
            scope: scope.kind_name(),
            node: scope.node().map(|node| node.to_string()),
            since: Moment(self_preservation.since_ms),
            missing: self_preservation.missing,
            of: self_preservation.of,
        }
    }
}

/// A scope in which self-preservation is active: all instances, one app, or one node's clients.
#[derive(Serialize, ToSchema)]
struct PreservedScopeView<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    app: Option<&'a str>,
    #[serde(flatten)]
    alarm: AlarmView,
    /// Instances evicted per minute; 0 while an operator has suspended evictions.
    evictions_per_minute: f64,
    revision: u64,
}

/// An operator's override of self-preservation, which allows or suspends evictions.
#[derive(Serialize, ToSchema)]
pub(crate) struct EvictionOverrideView<'a> {
    #[schema(value_type = ScopeKind)]
    scope: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    app: Option<&'a str>,
    #[schema(value_type = OverrideMode)]
    mode: &'static str,
    reason: &'a str,
    since: Moment,
    #[schema(required)]
    expires: Option<Moment>,
    revision: u64,
}

/// Maximum length of the lists of overrides and of scopes (apps, nodes, or all) in
/// self-preservation. Further entries are only counted. The limit is needed because after a large
/// outage, every app may be in self-preservation.
const SHOWN_MAX: usize = 100;

/// The scopes (apps, nodes, or all) in which self-preservation is active, and the overrides with
/// which operators allow or suspend evictions.
#[derive(Serialize, ToSchema)]
pub(crate) struct SelfPreservationView<'a> {
    /// Scopes (apps, nodes, or all) in self-preservation, those with the most expired instances
    /// first.
    scopes: Vec<PreservedScopeView<'a>>,
    /// Number of further scopes in self-preservation, left out of `scopes` to limit its length.
    #[serde(skip_serializing_if = "is_none")]
    more: usize,
    overrides: Vec<EvictionOverrideView<'a>>,
    /// Number of further overrides, left out of `overrides` to limit its length.
    #[serde(skip_serializing_if = "is_none")]
    more_overrides: usize,
}

fn is_none(count: &usize) -> bool {
    *count == 0
}

/// Returns the [`SHOWN_MAX`] scopes (apps, nodes, or all) in self-preservation that have the most
/// expired instances, and the number of scopes left out.
fn worst(catalog: &Catalog) -> (Vec<(&Scope, &SelfPreservation)>, usize) {
    let mut preserved_scopes: Vec<_> = catalog.preserved_scopes().collect();
    let more = preserved_scopes.len().saturating_sub(SHOWN_MAX);
    preserved_scopes.sort_by_key(|(_, self_preservation)| Reverse(self_preservation.missing));
    preserved_scopes.truncate(SHOWN_MAX);
    (preserved_scopes, more)
}

impl<'a> SelfPreservationView<'a> {
    pub fn new(catalog: &'a Catalog, settings: SelfPreservationSettings) -> Self {
        let (worst, more) = worst(catalog);
        let held = SuspendedScopes::by_operators(catalog);
        let preserved_scopes =
            worst.into_iter().map(|(scope, self_preservation)| PreservedScopeView {
                app: scope.app().map(AppName::as_str),
                alarm: AlarmView::new(scope, self_preservation),
                evictions_per_minute: if held.has(scope) {
                    0.0
                } else {
                    per_minute(settings, self_preservation)
                },
                revision: self_preservation.since.0,
            });
        let overrides = catalog.eviction_overrides().map(|(scope, entry)| EvictionOverrideView {
            scope: scope.kind_name(),
            app: scope.app().map(AppName::as_str),
            mode: entry.state.as_str(),
            reason: &entry.reason,
            since: Moment(entry.since_ms),
            expires: entry.expires_wall_ms.map(Moment),
            revision: entry.revision.0,
        });
        let more_overrides = catalog.eviction_overrides().count().saturating_sub(SHOWN_MAX);
        let overrides = overrides.take(SHOWN_MAX).collect();
        Self { scopes: preserved_scopes.collect(), more, overrides, more_overrides }
    }

    /// Returns `None` if self-preservation is not active anywhere and no operator has overridden
    /// it.
    pub fn unless_idle(self) -> Option<Self> {
        (!self.scopes.is_empty() || !self.overrides.is_empty()).then_some(self)
    }
}

/// The scopes (all instances, or single apps) in which an operator has suspended evictions.
struct SuspendedScopes<'a>(BTreeSet<&'a Scope>);

impl<'a> SuspendedScopes<'a> {
    fn by_operators(catalog: &'a Catalog) -> Self {
        let is_suspension = |entry: &Override<EvictionMode>| entry.state == EvictionMode::Suspend;
        Self(
            catalog
                .eviction_overrides()
                .filter(|(_, entry)| is_suspension(entry))
                .map(|(of, _)| of)
                .collect(),
        )
    }

    fn has(&self, scope: &Scope) -> bool {
        self.0.contains(scope) || self.0.contains(&Scope::All)
    }
}

fn per_minute(settings: SelfPreservationSettings, self_preservation: &SelfPreservation) -> f64 {
    let per_minute = self_preservation.missing as f64 * 60_000.0 / settings.evict_within_ms as f64;
    (per_minute * 10.0).round() / 10.0
}

/// The state of self-preservation.
#[derive(Serialize, ToSchema)]
pub(crate) struct SelfPreservationStatus<'a> {
    settings: SettingsView,
    #[serde(flatten)]
    preserved_scopes: SelfPreservationView<'a>,
    /// Number of instances that have expired and are not evicted yet.
    suspect: u64,
    revision: u64,
}

impl<'a> SelfPreservationStatus<'a> {
    pub fn new(catalog: &'a Catalog, settings: SelfPreservationSettings, revision: u64) -> Self {
        Self {
            settings: SettingsView::from(settings),
            preserved_scopes: SelfPreservationView::new(catalog, settings),
            suspect: catalog.total_counts().suspect,
            revision,
        }
    }
}

/// The self-preservation settings of the node that answers.
#[derive(Serialize, ToSchema)]
struct SettingsView {
    /// Percentage of all instances that may expire within `window` before self-preservation starts.
    threshold_percent: u64,
    /// Percentage of one app's instances that may expire within `window` before self-preservation
    /// starts for that app.
    app_threshold_percent: u64,
    window: Millis,
    /// Number of one app's instances that may expire within `window` without starting
    /// self-preservation, even if they exceed `app_threshold_percent`.
    min_instances: u64,
    /// Number of instances of all apps together that may expire within `window` without starting
    /// self-preservation, even if they exceed `threshold_percent`.
    min_instances_of_all: u64,
    evict_within: Millis,
    /// Maximum number of evictions per second outside self-preservation.
    eviction_rate: u64,
}

impl From<SelfPreservationSettings> for SettingsView {
    fn from(settings: SelfPreservationSettings) -> Self {
        Self {
            threshold_percent: settings.threshold_percent,
            app_threshold_percent: settings.app_threshold_percent,
            window: Millis(settings.window_ms),
            min_instances: settings.min_instances,
            min_instances_of_all: settings.min_instances_of_all(),
            evict_within: Millis(settings.evict_within_ms),
            eviction_rate: settings.rate,
        }
    }
}

/// Returns a cluster alarm for each scope (an app, a node, or all) that is in self-preservation. If
/// there are too many, the last alarm says how many are left out.
pub(crate) fn alarms(catalog: &Catalog) -> Vec<Alarm> {
    let (worst, more) = worst(catalog);
    let held = SuspendedScopes::by_operators(catalog);
    let mut alarms: Vec<_> =
        worst.into_iter().map(|(scope, on)| alarm(catalog, scope, on, held.has(scope))).collect();
    if more > 0 {
        let since_ms =
            catalog.preserved_scopes().map(|(_, on)| on.since_ms).min().unwrap_or_default();
        let detail = format!(
            "{more} more apps or nodes with fewer expired instances are in self-preservation (`roster \
             top` shows which apps have suspect instances)"
        );
        alarms.push(Alarm::new(SELF_PRESERVATION, since_ms, detail));
    }
    alarms
}

fn alarm(
    catalog: &Catalog,
    scope: &Scope,
    self_preservation: &SelfPreservation,
    is_suspended: bool,
) -> Alarm {
    let SelfPreservation { missing, of, .. } = self_preservation;
    let whose = match scope {
        Scope::All => String::new(),
        Scope::App(app) => format!(" of app {app}"),
        Scope::Node(node) => format!(" that sent their heartbeats to node {node}"),
    };
    let only = if scope.app().is_some() { " --app APP" } else { "" };
    let command = "roster cluster evictions";
    let suspects = match scope {
        Scope::App(app) => catalog.counts(app).suspect,
        Scope::All | Scope::Node(_) => catalog.suspect_count() as u64,
    };
    let then = match is_suspended {
        true => format!(
            "The override `suspend` keeps them registered as suspect until it expires or is cleared; \
             `{command} show` lists the overrides"
        ),
        false if suspects == 0 => {
            "All of them are back or evicted, and this alarm ends by itself soon".to_owned()
        }
        false => format!(
            "The network may have failed, so they stay registered as suspect and are evicted slowly: \
             see `roster instance list --state suspect`. If they are really gone, run `{command} \
             allow{only}`. To keep them until the network is repaired, run `{command} suspend{only}`"
        ),
    };
    let detail = format!(
        "{missing} of {of} instances{whose} stopped sending heartbeats within a short time. {then}"
    );
    Alarm::new(SELF_PRESERVATION, self_preservation.since_ms, detail)
}

/// An operator's override of self-preservation, which allows or suspends evictions for all apps or
/// for one.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct EvictionOverrideBody {
    scope: ScopeKind,
    #[schema(value_type = Option<Name>)]
    app: Option<SmolStr>,
    mode: OverrideMode,
    #[schema(value_type = Option<ReasonText>)]
    reason: Option<SmolStr>,
    /// The end of the override: a duration from now (`"2h"`), or an RFC 3339 time.
    #[schema(value_type = Option<Expires>)]
    expires: Option<SmolStr>,
}

#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ScopeKind {
    All,
    App,
}

/// `allow` evicts expired instances at the normal rate; `suspend` evicts none.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = EvictionMode)]
enum OverrideMode {
    Allow,
    Suspend,
}

impl EvictionOverrideBody {
    pub fn into_override(self) -> Result<PutEvictionOverride, Invalid> {
        Ok(PutEvictionOverride {
            scope: scope_of(self.scope, self.app)?,
            mode: match self.mode {
                OverrideMode::Allow => EvictionMode::Allow,
                OverrideMode::Suspend => EvictionMode::Suspend,
            },
            reason: reason(self.reason.unwrap_or_default())?,
            expires_in_ms: self.expires.as_deref().map(expires_in).transpose()?,
        })
    }
}

/// Parses a query's `scope` and `app` parameters, which select one app or all apps.
pub(crate) fn scope_named(scope: Option<&str>, app: Option<String>) -> Result<Scope, Invalid> {
    let kind = match scope {
        Some("all") => ScopeKind::All,
        Some("app") => ScopeKind::App,
        Some(_) => return Err(Invalid::new("scope", "must be all or app")),
        None if app.is_some() => ScopeKind::App,
        None => ScopeKind::All,
    };
    scope_of(kind, app.map(SmolStr::from))
}

fn scope_of(kind: ScopeKind, app: Option<SmolStr>) -> Result<Scope, Invalid> {
    match (kind, app) {
        (ScopeKind::All, None) => Ok(Scope::All),
        (ScopeKind::All, Some(_)) => {
            Err(Invalid::new("app", "is only possible with scope app, not with scope all"))
        }
        (ScopeKind::App, Some(app)) => {
            let app = AppName::new(app).map_err(|e| Invalid::new("app", e.to_string()))?;
            Ok(Scope::App(app))
        }
        (ScopeKind::App, None) => Err(Invalid::new("app", "is missing; scope app needs one")),
    }
}

/// The answer to setting or removing an override, with which an operator allows or suspends
/// evictions.
#[derive(Serialize, ToSchema)]
pub(crate) struct EvictionOverrideChanged<'a> {
    #[schema(value_type = ScopeKind)]
    scope: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    app: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<OverrideMode>)]
    mode: Option<&'static str>,
    revision: u64,
}

impl<'a> EvictionOverrideChanged<'a> {
    pub fn new(scope: &'a Scope, mode: Option<EvictionMode>, revision: u64) -> Self {
        let app = scope.app().map(AppName::as_str);
        Self { scope: scope.kind_name(), app, mode: mode.map(EvictionMode::as_str), revision }
    }
}
