use roster_registry::eviction::{EvictionMode, Scope, SelfPreservation};
use roster_types::names::Revision;

use crate::scalar::Moment;
use crate::self_preservation::{AlarmView, EvictionOverrideChanged, OverrideMode, ScopeKind};

impl AlarmView {
    pub fn new(scope: &Scope, self_preservation: &SelfPreservation) -> Self {
        Self {
            scope: scope.kind_name().into(),
            node: scope.node().map(|node| node.to_string()),
            since: Moment(self_preservation.since_ms),
            missing: self_preservation.missing,
            of: self_preservation.of,
        }
    }
}

impl ScopeKind {
    /// Returns whether an eviction override applies to all apps or to one app. Overrides cannot be
    /// scoped to a node.
    pub fn of(scope: &Scope) -> Self {
        if scope.app().is_some() { Self::App } else { Self::All }
    }
}

impl From<EvictionMode> for OverrideMode {
    fn from(value: EvictionMode) -> Self {
        match value {
            EvictionMode::Allow => Self::Allow,
            EvictionMode::Suspend => Self::Suspend,
        }
    }
}

impl From<OverrideMode> for EvictionMode {
    fn from(value: OverrideMode) -> Self {
        match value {
            OverrideMode::Allow => Self::Allow,
            OverrideMode::Suspend => Self::Suspend,
        }
    }
}

impl EvictionOverrideChanged {
    pub fn new(scope: &Scope, mode: Option<EvictionMode>, revision: Revision) -> Self {
        let app = scope.app().map(ToString::to_string);
        Self { scope: ScopeKind::of(scope), app, mode: mode.map(Into::into), revision }
    }
}
