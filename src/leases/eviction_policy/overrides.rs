//! Overrides by operators, and their effect on evictions.

use std::collections::BTreeMap;

use roster_registry::eviction::{EvictionMode, Scope};
use roster_registry::names::AppName;

use super::EvictionPolicy;

impl EvictionPolicy {
    /// Replaces all overrides.
    pub fn set_overrides(&mut self, overrides: BTreeMap<Scope, EvictionMode>) {
        if self.overrides != overrides {
            self.overrides = overrides;
            self.apps_to_check.extend(self.of_apps.keys().flatten().cloned());
        }
    }

    /// Returns the override that applies to an app, or to sessions without instances (`None`). An
    /// app's own override takes precedence over the registry-wide one.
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

    /// Returns the number of expired instances whose eviction an operator allowed. They do not
    /// count as a loss of the whole registry.
    pub(super) fn expired_and_allowed(&self) -> u64 {
        let allowed = self.overrides.iter().filter(|(_, mode)| **mode == EvictionMode::Allow);
        let tallies = allowed.filter_map(|(scope, _)| self.losses(scope.app()?));
        tallies.map(|losses| losses.overdue).sum()
    }
}
