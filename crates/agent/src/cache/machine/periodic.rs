//! Periodic work: evicting names, and reporting callers in acknowledgements.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use roster_registry::names::AppName;
use roster_wire::consul::SETTLES_IN;
use roster_wire::query::VALUES_MAX;
use roster_wire::scalar::Millis;
use roster_wire::subscriber::{BOOKMARK_EVERY, CallerBody, LEASE};
use tokio::time::Instant;

use super::interface::{CACHED_MAX, Effect, FIRST_WAIT};
use super::state::{MISS_EVERY, Machine, size};
use crate::cache::acks::{Report, apps_of};
use crate::cache::entry::{Entry, State};

/// How long a name stays cached after its last query. Apps are not evicted while they are stale, so
/// that they remain available during an outage.
const IDLE_MAX: Duration = Duration::from_secs(10 * 60);

/// Maximum number of cached names without an app, not counting those that clients wait for.
const ABSENT_MAX: usize = 100;

/// How long an xDS client may keep using the previous instance list for new calls after it has
/// acknowledged a new list. With gRPC for Java on a busy machine, the measured delay was 60 ms.
const CALLERS_SETTLE_IN: Millis = Millis(250);

impl Machine {
    pub(super) fn tidy(&mut self, now: Instant) {
        self.tidy_at = now + BOOKMARK_EVERY;
        self.evict(now);
        self.acks.schedule(now, Report::IfChanged);
    }

    fn evict(&mut self, now: Instant) {
        let is_stale = self.stale_for(now).is_some();
        let is_awaited = |entry: &Entry| entry.awaited_at.is_some_and(|at| now < at + LEASE);
        let mut ranked = Vec::from_iter(&self.entries);
        ranked.sort_by_key(|(_, it)| {
            Reverse((it.is_pinned, it.state.has_apps() || is_awaited(it), it.queried_at))
        });
        let mut total = 0;
        let mut absent = 0;
        let mut overflowed = 0;
        let mut evicted = Vec::new();
        for (name, entry) in ranked {
            let unused = now - entry.queried_at;
            total += size(name);
            let is_evicted = match entry.state {
                State::Requested | State::Unavailable => unused > FIRST_WAIT,
                State::Unconfirmed(_) | State::Present(_) => {
                    overflowed += usize::from(total > CACHED_MAX);
                    total > CACHED_MAX || (unused >= IDLE_MAX && !is_stale)
                }
                State::Absent | State::Denied => {
                    absent += usize::from(!is_awaited(entry));
                    // The readers that waited for this result may not have read it yet.
                    let is_new = now < entry.updated_at + MISS_EVERY;
                    !is_new && (absent > ABSENT_MAX || total > CACHED_MAX || unused >= IDLE_MAX)
                }
            };
            evicted.extend((is_evicted && !entry.is_pinned).then(|| name.clone()));
        }
        self.effects.extend((overflowed > 0).then_some(Effect::Overflowed(overflowed)));
        for name in evicted {
            let Some(Entry { state, .. }) = self.entries.remove(&name) else { continue };
            if state.is_watched() {
                self.evicted.insert(name.clone());
                self.has_new_names = true;
            }
            let from = Some(state.as_str());
            self.effects.push(Effect::NameTransition { name: name.clone(), from, to: None });
            self.effects.push(Effect::Updated(name));
        }
    }

    pub(super) fn report(&mut self, mut callers: Vec<CallerBody>, now: Instant) {
        // No drain can concern the callers of an app that does not exist.
        callers.retain(|CallerBody { watched_app, .. }| {
            let entry =
                AppName::new(watched_app).ok().and_then(|it| self.entries.get(&it.folded()));
            let state = entry.map(|it| &it.state).filter(|it| it.is_watched());
            state.is_none_or(|it| it.apps().any(|(app, _)| app.as_str() == watched_app))
        });
        if self.acks.collected(&callers, now) {
            let settling = self.settling(&callers, now);
            let ack = self.acks.send(self.cluster.position, settling, callers, now);
            self.effects.push(Effect::Acknowledge(ack));
        }
    }

    /// Returns how long the agent's clients may need to act on a change, for each app that has xDS
    /// clients or blocking Consul queries. If there are too many, keeps the most recently changed.
    fn settling(&self, callers: &[CallerBody], now: Instant) -> BTreeMap<String, Option<Millis>> {
        let called = apps_of(callers);
        let mut all = Vec::new();
        for entry in self.entries.values() {
            let polled = entry.polled_at.filter(|at| now < *at + LEASE).map(|_| SETTLES_IN.into());
            for (app, _) in entry.state.apps() {
                let time = polled.or(called.contains(app.as_str()).then_some(CALLERS_SETTLE_IN));
                all.extend(time.map(|time| (entry.changed, app, time)));
            }
        }
        all.sort_by_key(|(changed, ..)| Reverse(*changed));
        all.truncate(VALUES_MAX);
        all.into_iter().map(|(_, app, time)| (app.to_string(), Some(time))).collect()
    }
}
