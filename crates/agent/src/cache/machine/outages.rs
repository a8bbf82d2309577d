//! Stale reads during an outage, and the grace periods after it.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::time::Duration;

use roster_client::Revision;
use tokio::time::Instant;

use super::interface::{Effect, InitialState, RETRY_AFTER};
use super::state::{MISS_EVERY, Machine};
use crate::cache::app;
use crate::cache::entry::State;

impl Machine {
    pub(super) fn read_stale(&mut self, now: Instant) {
        self.wants_stale_read = false;
        let mut names = self.names_to_add();
        names.retain(|name| {
            let entry = &self.entries[name];
            match entry.state {
                State::Requested => true,
                State::Unavailable => entry.updated_at + RETRY_AFTER <= entry.queried_at,
                State::Unconfirmed(_) | State::Present(_) | State::Absent | State::Denied => false,
            }
        });
        if names.is_empty() && self.cluster.datacenter.is_some() {
            return;
        }
        self.misses.charge(now, MISS_EVERY);
        self.stale_read = Some(names.clone());
        self.effects.push(Effect::ReadStale(names));
    }

    pub(super) fn load_stale(&mut self, state: Option<InitialState>, now: Instant) {
        let names = self.stale_read.take().unwrap_or_default();
        if self.failure.is_none() {
            return;
        }
        let mut loaded = BTreeMap::new();
        let mut revision = Revision(0);
        if let Some(state) = state {
            if self.cluster.datacenter.is_none() {
                self.cluster.datacenter = Some(state.names.datacenter);
                self.cluster.began_after = state.began_after;
            }
            loaded = app::group(state.changes, now);
            revision = state.revision;
        }
        for name in names {
            if self.entries.get(&name).is_some_and(|it| !it.state.is_watched()) {
                // A stale node may not know an app yet, so it cannot prove that a name is absent.
                let state = loaded.remove(&name).map_or(State::Unavailable, State::Unconfirmed);
                self.set_state(&name, state, revision, now);
            }
        }
    }

    /// Returns how long the cache has been without a confirmation. After a restart, this is unknown.
    pub(super) fn gap(&self, now: Instant) -> Duration {
        self.confirmed_at.map_or(Duration::MAX, |at| now - at)
    }

    pub(super) fn begin_grace(&mut self, gap: Duration, now: Instant) {
        let paused = now - replace(&mut self.grace_ran_at, now);
        let apps = self.entries.values_mut().flat_map(|entry| entry.state.watched_apps());
        apps.for_each(|app| app.begin_grace(gap, paused, now));
    }

    /// Ends the grace periods that are over. Only a confirmation does this, so that no period runs
    /// out during another outage, or while the agent is frozen.
    pub(super) fn end_grace(&mut self, now: Instant) {
        self.grace_ran_at = now;
        let mut shrunk = BTreeSet::new();
        for (name, entry) in &mut self.entries {
            for app in entry.state.watched_apps() {
                shrunk.extend(app.end_grace(now).then(|| name.clone()));
            }
        }
        for name in shrunk {
            let Some(entry) = self.entries.get_mut(&name) else { continue };
            let mut apps = entry.state.take_apps();
            apps.retain(|_, app| app.is_cached());
            self.set_state(&name, State::of(apps), self.cluster.position, now);
        }
    }
}
