//! Opens the watch, changes its names, and applies what it delivers.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{replace, take};
use std::time::Duration;

use roster_client::Revision;
use roster_registry::names::AppName;
use roster_wire::name_watch::{NAMES_MAX, NameChangeBody, NameWatchBody, ResumeBody};
use roster_wire::scalar::Integer;
use roster_wire::subscriber::{LEASE, SILENCE_MAX};
use tokio::time::Instant;

use super::interface::{Effect, InitialState, RETRY_AFTER, Unknown};
use super::state::{Cluster, MISS_EVERY, Machine, Watch, size};
use crate::cache::acks::Report;
use crate::cache::app::{self, Change};
use crate::cache::entry::State;

/// Maximum total [`size`] of the names that one request adds.
const NAMES_AT_ONCE: usize = 400;

impl Machine {
    fn set_watch(&mut self, watch: Watch) -> Watch {
        let from = self.watch.as_str();
        self.effects.push(Effect::WatchTransition { from, to: watch.as_str() });
        replace(&mut self.watch, watch)
    }

    /// Takes the names that the request in flight adds.
    fn take_adding(&mut self) -> Vec<AppName> {
        match &mut self.watch {
            Watch::Connecting { adding }
            | Watch::CatchingUp { adding }
            | Watch::Changing { adding } => take(adding),
            Watch::Idle | Watch::Waiting { .. } | Watch::Current => Vec::new(),
        }
    }

    pub(super) fn connect(&mut self, now: Instant) {
        let add = self.names_to_add();
        let watched = self.entries.iter().filter(|(_, entry)| entry.state.is_watched());
        let names = Vec::from_iter(watched.map(|(name, _)| name.clone()));
        let resume = (!names.is_empty()).then(|| ResumeBody {
            from: Integer(self.cluster.position.0),
            fingerprint: self.cluster.fingerprint.clone(),
            names,
        });
        self.evicted.clear();
        self.sent += 1;
        self.lookups += u64::from(!add.is_empty());
        self.connect_began_at = now;
        self.set_watch(Watch::Connecting { adding: add.clone() });
        self.effects.push(Effect::Connect {
            body: NameWatchBody { sequence: Integer(self.sent), add, resume },
            own_app: self.own_app.clone(),
            // A busy node may need longer for a large initial state.
            load_timeout: SILENCE_MAX * (1 << self.slow_loads.min(4)),
        });
    }

    pub(super) fn connected(&mut self, now: Instant) {
        let adding = self.take_adding();
        self.set_watch(Watch::CatchingUp { adding });
        self.begin_grace(self.gap(now), now);
    }

    pub(super) fn connect_failed(&mut self, why: Unknown, now: Instant) {
        let mut until = self.connect_began_at + RETRY_AFTER;
        match (&self.failure, &why) {
            // A token that stays rejected needs an operator, so there is no hurry.
            (Some((Unknown::Rejected(_), _)), Unknown::Rejected(_)) => until = now + LEASE,
            // A rejection stands until a node accepts the token.
            (Some((Unknown::Rejected(_), _)), Unknown::Unreachable(_)) => {}
            _ => self.failure = Some((why, self.sent)),
        }
        self.wants_stale_read |= self.cluster.datacenter.is_none();
        self.set_watch(Watch::Waiting { until });
    }

    pub(super) fn reconnect(&mut self) {
        let before = self.set_watch(Watch::Waiting { until: self.connect_began_at + RETRY_AFTER });
        self.slow_loads += u32::from(matches!(before, Watch::CatchingUp { .. }));
        self.effects.push(Effect::Disconnect);
    }

    pub(super) fn change_names(&mut self) {
        let add = self.names_to_add();
        let remove = Vec::from_iter(take(&mut self.evicted));
        self.has_new_names = false;
        if add.is_empty() && remove.is_empty() && self.needed <= self.sent {
            return;
        }
        self.sent += 1;
        self.lookups += u64::from(!add.is_empty());
        self.set_watch(Watch::Changing { adding: add.clone() });
        let sequence = Integer(self.sent);
        self.effects.push(Effect::ChangeNames(NameChangeBody { sequence, add, remove }));
    }

    /// Chooses the next names to load. The order keeps a flood of random names, however long they
    /// are, from starving the other names.
    pub(super) fn names_to_add(&self) -> Vec<AppName> {
        let (watched, mut others): (Vec<_>, Vec<_>) =
            self.entries.iter().partition(|(_, entry)| entry.state.is_watched());
        others.sort_by_key(|(name, entry)| {
            (!entry.is_pinned && !entry.state.has_apps(), size(name), entry.version)
        });
        let used: usize = watched.iter().map(|(name, _)| size(name)).sum();
        let mut room = NAMES_AT_ONCE.min(NAMES_MAX.saturating_sub(used));
        let fitting = others.into_iter().map_while(|(name, _)| {
            room = room.checked_sub(size(name))?;
            Some(name.clone())
        });
        fitting.collect()
    }

    /// Handles the response to a request. A node that has lost the changes which the watch needs
    /// also sends an initial state unrequested.
    pub(super) fn load(&mut self, state: InitialState, now: Instant) {
        let InitialState { revision, began_after, names, changes } = state;
        let is_first = !self.watch.is_current();
        let is_response = self.responded < names.sequence;
        let is_new_cluster = began_after != self.cluster.began_after;
        if is_first {
            self.begin_grace(if is_new_cluster { Duration::MAX } else { self.gap(now) }, now);
        }
        self.cluster = Cluster {
            datacenter: Some(names.datacenter),
            began_after,
            position: revision,
            fingerprint: names.fingerprint,
        };
        let added =
            if is_response { self.take_added(names.rejected, now) } else { BTreeSet::new() };
        let watched = self.entries.iter().filter(|(_, it)| names.reloaded && it.state.is_watched());
        let covered = Vec::from_iter(watched.map(|(name, _)| name).chain(&added).cloned());
        let denied = BTreeSet::from_iter(names.denied);
        let mut loaded = app::group(changes, now);
        let mut has_missed = false;
        for name in covered {
            let Some(entry) = self.entries.get_mut(&name) else {
                self.evicted.insert(name);
                continue;
            };
            self.evicted.remove(&name);
            let mut apps = loaded.remove(&name).unwrap_or_default();
            has_missed |= apps.is_empty() && added.contains(&name);
            let state = if denied.contains(&name) {
                State::Denied
            } else {
                let is_restore = is_new_cluster && entry.state.is_watched();
                app::reload(&mut apps, entry.state.take_apps(), began_after);
                if is_restore {
                    apps.values_mut().for_each(|app| app.hide_restored(began_after, now));
                }
                State::of(apps)
            };
            self.set_state(&name, state, revision, now);
        }
        if has_missed {
            self.misses.charge(now, MISS_EVERY);
        }
        if is_response {
            self.responded = names.sequence;
            self.waiting_since = None;
            // More names may be waiting than fit into one request.
            self.has_new_names |= is_first || !added.is_empty();
            self.set_watch(Watch::Current);
        }
        if is_first {
            self.caught_up(now);
        }
        self.confirm(revision, now);
    }

    /// Takes the names of the request that the node has responded to, unless it has `rejected` them.
    /// Readers then fail for a while, and the next one requests its name again.
    fn take_added(&mut self, rejected: Option<String>, now: Instant) -> BTreeSet<AppName> {
        let names = self.take_adding();
        let Some(why) = rejected else {
            self.no_room.take_if(|_| !names.is_empty());
            return BTreeSet::from_iter(names);
        };
        let error = Unknown::Unreachable(format!("the watch has no room for more names: {why}"));
        if self.no_room.replace(error).is_none() {
            self.effects.push(Effect::NoRoom(why));
        }
        self.misses.charge(now, MISS_EVERY);
        for name in names {
            self.set_state(&name, State::Unavailable, Revision(0), now);
        }
        BTreeSet::new()
    }

    fn caught_up(&mut self, now: Instant) {
        self.failure = None;
        self.slow_loads = 0;
        // The node has not heard of this agent's callers, and a drain may be waiting.
        self.acks.schedule(now, Report::Always);
        for name in Vec::from_iter(self.entries.keys().cloned()) {
            // Drains do not wait for a name that the watch does not have, so do not serve it.
            if matches!(self.entries[&name].state, State::Unconfirmed(_)) {
                self.set_state(&name, State::Requested, Revision(0), now);
            } else {
                self.effects.push(Effect::Updated(name));
            }
        }
    }

    /// Applies the changes of one revision together. A restarting instance is deleted and added in
    /// one revision, and no reader may see the gap.
    pub(super) fn apply(&mut self, revision: Revision, changes: Vec<Change>, now: Instant) {
        self.cluster.position = revision;
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for change in changes {
            by_name.entry(change.app.folded()).or_default().push(change);
        }
        for (name, changes) in by_name {
            let entry = self.entries.get_mut(&name).filter(|it| it.state.is_watched());
            let Some(entry) = entry else { continue };
            let mut apps = entry.state.take_apps();
            changes.into_iter().for_each(|change| app::apply(&mut apps, change, now));
            self.set_state(&name, State::of(apps), revision, now);
        }
    }

    pub(super) fn confirm(&mut self, revision: Revision, now: Instant) {
        if self.watch.is_current() {
            self.cluster.position = revision;
            self.confirmed_at = Some(now);
            self.end_grace(now);
        }
    }

    pub(super) fn set_state(
        &mut self,
        name: &AppName,
        state: State,
        revision: Revision,
        now: Instant,
    ) {
        let Some(entry) = self.entries.get_mut(name) else { return };
        let from = entry.state.as_str();
        let to = state.as_str();
        self.version += 1;
        entry.state = state;
        entry.version = self.version;
        entry.changed = revision;
        entry.updated_at = now;
        if from != to {
            let name = name.clone();
            self.effects.push(Effect::NameTransition { name, from: Some(from), to: Some(to) });
        }
        self.effects.push(Effect::Updated(name.clone()));
    }
}
