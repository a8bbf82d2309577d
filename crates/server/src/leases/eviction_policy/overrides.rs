//! Eviction overrides: an operator's orders to allow or suspend the evictions of one app or of all
//! apps. They take precedence over automatic self-preservation.

use std::collections::BTreeMap;

use roster_registry::eviction::{EvictionMode, Scope};
use roster_registry::names::AppName;

use super::{EvictionPolicy, Unit};

impl EvictionPolicy {
    /// Replaces all overrides, the operators' orders to allow or suspend evictions.
    pub fn set_overrides(&mut self, overrides: BTreeMap<Scope, EvictionMode>) {
        if self.overrides != overrides {
            self.overrides = overrides;
            self.apps_to_check.extend(self.of_apps.keys().flatten().cloned());
        }
    }

    /// Returns the operator's order to allow or suspend the evictions of `app`, if there is one.
    /// `app` is `None` for sessions without instances. An app's own override takes precedence over
    /// the registry-wide one.
    pub(super) fn override_mode(&self, app: Option<&AppName>) -> Option<EvictionMode> {
        if self.overrides.is_empty() {
            return None;
        }
        let own = app.and_then(|app| self.overrides.get(&Scope::App(app.clone())));
        own.or_else(|| self.overrides.get(&Scope::All)).copied()
    }

    pub(super) fn is_eviction_allowed(&self, scope: &Scope) -> bool {
        let override_mode = match scope {
            Scope::All | Scope::Node(_) => self.override_mode(None),
            Scope::App(app) => self.override_mode(Some(app)),
        };
        override_mode == Some(EvictionMode::Allow)
    }

    /// Returns how much has expired, in a `unit`, in apps whose evictions an operator allowed. These
    /// losses do not count towards the threshold for registry-wide self-preservation.
    pub(super) fn expired_and_allowed(&self, unit: Unit) -> u64 {
        let allowed = self.overrides.iter().filter(|(_, mode)| **mode == EvictionMode::Allow);
        let tallies = allowed.filter_map(|(scope, _)| self.losses(scope.app()?));
        tallies.map(|lost| lost.get(unit, |losses| losses.overdue)).sum()
    }
}
