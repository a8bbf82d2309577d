//! Checks drains and maintenance against the apps' disruption budgets. The check is part of applying
//! the command, so two concurrent drains cannot both take the last instance that an app can spare.

use std::collections::BTreeMap;

use roster_probes::sometimes;

use super::{ApplyResult, Catalog, State};
use crate::availability::{Disruption, Shortfall};
use crate::command::Rejection;
use crate::limits::RECENT_SIZE_MS;
use crate::names::{AppName, InstanceKey};
use crate::records::RecentSize;

/// The budget of an app without `min_available`, when a host is drained. The operator has not named
/// the app, and may not know that its last instance runs on that host.
const MIN_AVAILABLE_FOR_HOST: u64 = 1;

impl Catalog {
    /// Returns the effect of taking one instance out of service.
    pub fn disruption_of_instance(&self, key: &InstanceKey) -> Vec<Disruption> {
        self.disruptions(std::slice::from_ref(key), 0)
    }

    /// Returns the effect of draining a host that has these instances, for each of their apps.
    pub fn disruption_of_host(&self, instances: &[InstanceKey]) -> Vec<Disruption> {
        self.disruptions(instances, MIN_AVAILABLE_FOR_HOST)
    }

    fn disruptions(&self, instances: &[InstanceKey], default_min: u64) -> Vec<Disruption> {
        let mut by_app = BTreeMap::new();
        for key in instances {
            let Some(live) = self.instance(key) else { continue };
            let disruption =
                by_app.entry(&key.app).or_insert_with(|| self.undisrupted(&key.app, default_min));
            let state = self.state_of_live(key, live);
            disruption.taken += u64::from(state.is_in_service());
            disruption.left -= u64::from(state == State::Up);
            disruption.left_at_best -= 1;
        }
        by_app.into_values().collect()
    }

    /// Returns the figures of an app from which no instance is taken.
    fn undisrupted(&self, app: &AppName, default_min: u64) -> Disruption {
        let of_policy = self.app(app).and_then(|app| app.record.policy.min_available);
        let default_min = if self.has_safeguards() { default_min } else { 0 };
        Disruption {
            app: app.clone(),
            taken: 0,
            left: self.counts(app)[State::Up],
            left_at_best: self.expected_size(app),
            min_available: of_policy.map_or(default_min, u64::from),
        }
    }

    /// Returns the number of an app's instances, including those that have left since a recent
    /// drain. They are probably restarting, so other drains should wait for them.
    fn expected_size(&self, app: &AppName) -> u64 {
        let Some(app) = self.app(app) else { return 0 };
        let recent = app.record.recent_size.filter(|it| self.clock.cluster_ms < it.until_ms);
        recent.map_or(0, |it| it.instances).max(app.instances.len() as u64)
    }

    /// Remembers an app's size, because an operator has taken some of its instances out of service.
    pub(super) fn remember_size(&mut self, app: &AppName) {
        if self.has_safeguards() {
            let instances = self.expected_size(app);
            let until_ms = self.clock.cluster_ms.saturating_add(RECENT_SIZE_MS);
            let size = RecentSize { instances, until_ms };
            self.change_app(app, |record| record.recent_size = Some(size));
        }
    }
}

/// Fails unless the budgets of all apps allow their disruptions.
pub(super) fn check_budgets(disruptions: &[Disruption]) -> ApplyResult<()> {
    let Some(shortfall) = Shortfall::of(disruptions) else { return Ok(()) };
    sometimes!("a drain would have left too few healthy instances");
    Err(Rejection::BelowMinAvailable(shortfall))
}
