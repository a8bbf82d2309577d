//! Conversions for self-preservation, the mode that slows down evictions while many instances
//! expire at once. Builds its status response and alarms, and validates operators' requests to
//! override it.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use roster_registry::catalog::{Catalog, Override, State};
use roster_registry::command::PutEvictionOverride;
use roster_registry::events::SELF_PRESERVATION;
use roster_registry::eviction::{EvictionMode, Scope, SelfPreservation};
use roster_registry::names::{AppName, Revision};
use roster_wire::query::ScopeParams;
use roster_wire::scalar::{Millis, Moment};
use roster_wire::self_preservation::{
    AlarmView, EvictionOverrideBody, EvictionOverrideView, PreservedScopeView, ScopeKind,
    SelfPreservationStatus, SelfPreservationView, SettingsView,
};
use smol_str::SmolStr;

use super::instance::expires_in;
use super::scalar::reason;
use crate::error::Invalid;
use crate::registry::{Alarm, SelfPreservationSettings};

/// Maximum number of entries in each list of the self-preservation status. Further entries are
/// counted but not listed.
///
/// Self-preservation slows down mass evictions. Its status lists the affected scopes (such as apps
/// or nodes) and the eviction overrides that operators have set. After a large outage, every app
/// may be affected, so the lists need a limit.
const SHOWN_MAX: usize = 100;

/// Returns the scopes (such as apps or nodes) in which self-preservation is slowing down evictions.
/// The scopes with the most expired instances come first. Returns at most [`SHOWN_MAX`] scopes,
/// along with the number of scopes left out.
fn worst(catalog: &Catalog) -> (Vec<(&Scope, &SelfPreservation)>, usize) {
    let mut preserved_scopes: Vec<_> = catalog.preserved_scopes().collect();
    let more = preserved_scopes.len().saturating_sub(SHOWN_MAX);
    preserved_scopes.sort_by_key(|(_, self_preservation)| Reverse(self_preservation.missing));
    preserved_scopes.truncate(SHOWN_MAX);
    (preserved_scopes, more)
}

pub(crate) fn view(catalog: &Catalog, settings: SelfPreservationSettings) -> SelfPreservationView {
    let (worst, more) = worst(catalog);
    let held = SuspendedScopes::by_operators(catalog);
    let preserved_scopes = worst.into_iter().map(|(scope, self_preservation)| PreservedScopeView {
        app: scope.app().map(ToString::to_string),
        alarm: AlarmView::new(scope, self_preservation),
        evictions_per_minute: if held.has(scope) {
            0.0
        } else {
            per_minute(settings, self_preservation)
        },
        revision: self_preservation.since,
    });
    let overrides = catalog.eviction_overrides().map(|(scope, entry)| EvictionOverrideView {
        scope: ScopeKind::of(scope),
        app: scope.app().map(ToString::to_string),
        mode: entry.state.into(),
        reason: entry.reason.as_str().into(),
        since: Moment(entry.since_ms),
        expires: entry.expires_wall_ms.map(Moment),
        revision: entry.revision,
    });
    let more_overrides = catalog.eviction_overrides().count().saturating_sub(SHOWN_MAX);
    let overrides = overrides.take(SHOWN_MAX).collect();
    SelfPreservationView { scopes: preserved_scopes.collect(), more, overrides, more_overrides }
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

pub(crate) fn status(
    catalog: &Catalog,
    settings: SelfPreservationSettings,
    revision: Revision,
) -> SelfPreservationStatus {
    SelfPreservationStatus {
        settings: SettingsView::from(settings),
        preserved_scopes: view(catalog, settings),
        suspect: catalog.total_counts()[State::Suspect],
        revision,
    }
}

impl From<SelfPreservationSettings> for SettingsView {
    fn from(settings: SelfPreservationSettings) -> Self {
        Self {
            threshold_percent: settings.threshold_percent,
            app_threshold_percent: settings.app_threshold_percent,
            window: Millis(settings.window_ms),
            min_sessions: settings.min_sessions,
            min_sessions_of_all: settings.min_sessions_of_all(),
            evict_within: Millis(settings.evict_within_ms),
            eviction_rate: settings.rate,
        }
    }
}

/// Returns a cluster alarm for each scope (an app, a node, or the whole cluster) that is in
/// self-preservation. If there are too many scopes to list, the last alarm says how many were left
/// out.
pub(crate) fn alarms(catalog: &Catalog) -> Vec<Alarm> {
    let (worst, more) = worst(catalog);
    let held = SuspendedScopes::by_operators(catalog);
    let mut alarms: Vec<_> =
        worst.into_iter().map(|(scope, on)| alarm(catalog, scope, on, held.has(scope))).collect();
    if more > 0 {
        let since_ms =
            catalog.preserved_scopes().map(|(_, on)| on.since_ms).min().unwrap_or_default();
        let detail = format!(
            "{more} other apps or nodes are also in self-preservation, which slows down mass \
             evictions. Only those with the most expired instances have their own alarm. `roster \
             app list` shows which apps have suspect instances"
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
        Scope::App(app) => catalog.counts(app)[State::Suspect],
        Scope::All | Scope::Node(_) => catalog.suspect_count() as u64,
    };
    let then = if is_suspended {
        format!(
            "An operator has suspended evictions with an override. The instances stay registered as \
             suspect until the override expires or is cleared. `{command} show` lists the overrides"
        )
    } else if suspects == 0 {
        "All of them have recovered or been evicted, so this alarm will clear soon".to_owned()
    } else {
        format!(
            "The network may have failed, so they stay registered as suspect and are evicted slowly: \
             see `roster instance list --state suspect`. If they are really gone, run `{command} \
             allow{only}`. To keep them until the network is repaired, run `{command} suspend{only}`"
        )
    };
    let detail = format!(
        "{missing} of {of} instances{whose} stopped sending heartbeats within a short time. {then}"
    );
    Alarm::new(SELF_PRESERVATION, self_preservation.since_ms, detail)
}

pub(crate) fn put_eviction_override(
    body: EvictionOverrideBody,
) -> Result<PutEvictionOverride, Invalid> {
    Ok(PutEvictionOverride {
        scope: scope_of(body.scope, body.app)?,
        mode: body.mode.into(),
        reason: reason(body.reason.unwrap_or_default())?,
        expires_in_ms: body.expires.as_deref().map(expires_in).transpose()?,
    })
}

/// Parses a query's `scope` and `app` parameters, which select one app or all apps.
pub(crate) fn scope_named(ScopeParams { scope, app }: ScopeParams) -> Result<Scope, Invalid> {
    let implied = if app.is_some() { ScopeKind::App } else { ScopeKind::All };
    scope_of(scope.unwrap_or(implied), app)
}

fn scope_of(kind: ScopeKind, app: Option<SmolStr>) -> Result<Scope, Invalid> {
    match (kind, app) {
        (ScopeKind::All, None) => Ok(Scope::All),
        (ScopeKind::All, Some(_)) => {
            Err(Invalid::new("app", "must be omitted when scope is \"all\""))
        }
        (ScopeKind::App, Some(app)) => {
            let app = AppName::new(app).map_err(|e| Invalid::new("app", e.to_string()))?;
            Ok(Scope::App(app))
        }
        (ScopeKind::App, None) => Err(Invalid::new("app", "is required when scope is \"app\"")),
    }
}
