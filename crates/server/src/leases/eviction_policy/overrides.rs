//! Eviction overrides, with which an operator allows or suspends evictions for one app or for all
//! apps. They take precedence over automatic self-preservation.

use std::collections::BTreeMap;

use roster_registry::eviction::{EvictionMode, Scope};
use roster_registry::names::AppName;

use super::{EvictionPolicy, Unit};

impl EvictionPolicy {
    /// Replaces all eviction overrides. An operator sets an override to allow or suspend evictions
    /// manually.
    pub fn set_overrides(&mut self, overrides: BTreeMap<Scope, EvictionMode>) {
        if self.overrides != overrides {
            self.overrides = overrides;
            self.apps_to_check.extend(self.of_apps.keys().flatten().cloned());
        }
    }

    /// Returns the operator's override (allow or suspend evictions) that applies to `app`, if any.
    /// `app` is `None` for sessions without instances. An app's own override takes precedence over
    /// the registry-wide one.
    pub(super) fn override_mode(&self, app: Option<&AppName>) -> Option<EvictionMode> {
        if self.overrides.is_empty() {
            return None;
        }
        let of_app = app.and_then(|app| self.overrides.get(&Scope::App(app.clone())));
        of_app.or_else(|| self.overrides.get(&Scope::All)).copied()
    }

    pub(super) fn is_eviction_allowed(&self, scope: &Scope) -> bool {
        let override_mode = match scope {
            Scope::All | Scope::Node(_) => self.override_mode(None),
            Scope::App(app) => self.override_mode(Some(app)),
        };
        override_mode == Some(EvictionMode::Allow)
    }

    /// Returns the number of expired instances or sessions, depending on `unit`. Includes only apps
    /// for which an operator has explicitly allowed evictions.
    ///
    /// Self-preservation, which slows down mass evictions, ignores these expirations when it checks
    /// its registry-wide threshold.
    pub(super) fn expired_and_allowed(&self, unit: Unit) -> u64 {
        let allowed = self.overrides.iter().filter(|(_, mode)| **mode == EvictionMode::Allow);
        let tallies = allowed.filter_map(|(scope, _)| self.losses(scope.app()?));
        tallies.map(|lost| lost.get(unit, |losses| losses.overdue)).sum()
    }
}
