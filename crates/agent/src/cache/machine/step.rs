//! Dispatches events, and starts the work that is due.

use std::mem::{replace, take};

use tokio::time::Instant;

use super::interface::{Effect, Event, Unknown};
use super::state::{MISS_EVERY, MISSES_AT_ONCE, Machine, Watch};
use crate::cache::acks::Report;

impl Machine {
    pub fn step(&mut self, event: Event, now: Instant) -> Vec<Effect> {
        match event {
            Event::Tick => {}
            Event::Connected => self.connected(now),
            Event::ConnectFailed(why) => self.connect_failed(why, now),
            Event::Disconnected => self.reconnect(),
            Event::InitialState(state) => self.load(state, now),
            Event::Changes(revision, changes) => self.apply(revision, changes, now),
            Event::Bookmark(revision) => self.confirm(revision, now),
            Event::AckRequested(revision) => {
                self.confirm(revision, now);
                self.acks.requested(revision, now);
            }
            Event::StaleRead(state) => self.load_stale(state, now),
            Event::OwnApp(app) => {
                // The app is a parameter of the watch.
                if replace(&mut self.own_app, app) != self.own_app && self.is_watching() {
                    self.connect(now);
                }
            }
            Event::CallerArrived => self.acks.caller_arrived(now),
            Event::CallerResponded => self.acks.caller_responded(now),
            Event::Callers(callers) => self.report(callers, now),
            Event::Stopping => self.acks.schedule(now, Report::IfChanged),
        }
        let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        if self.tidy_at <= now {
            self.tidy(now);
        }
        if is_due(self.request_at(now)) {
            if matches!(self.watch, Watch::Current) {
                self.change_names();
            } else {
                self.connect(now);
            }
        }
        if is_due(self.stale_read_at()) {
            self.read_stale(now);
        }
        if is_due(self.collect_at()) {
            self.effects.push(Effect::CollectCallers);
        }
        take(&mut self.effects)
    }

    /// Returns the time at which the machine needs [`Event::Tick`]. Reads can bring it forward.
    pub fn deadline(&self, now: Instant) -> Instant {
        let times = [self.request_at(now), self.stale_read_at(), self.collect_at()];
        times.into_iter().flatten().fold(self.tidy_at, Instant::min)
    }

    /// Returns the time at which to send the watch's next request.
    fn request_at(&self, now: Instant) -> Option<Instant> {
        let is_needed = self.has_new_names || self.needed > self.sent;
        match self.watch {
            Watch::Idle => is_needed.then_some(now),
            Watch::Waiting { until } => Some(until),
            Watch::Current => is_needed.then(|| self.next_miss_at()),
            Watch::Connecting { .. } | Watch::CatchingUp { .. } | Watch::Changing { .. } => None,
        }
    }

    fn stale_read_at(&self) -> Option<Instant> {
        (self.may_read_stale() && self.stale_read.is_none()).then(|| self.next_miss_at())
    }

    /// Without a leader, a stale read from a node is better than no data.
    pub(super) fn may_read_stale(&self) -> bool {
        self.wants_stale_read && matches!(self.failure(), Some(Unknown::Unreachable(_)))
    }

    fn next_miss_at(&self) -> Instant {
        self.misses.ready_at(MISS_EVERY * (MISSES_AT_ONCE - 1))
    }

    /// Until the watch is current, the cache may hold apps that are older than `position`. So it
    /// must not acknowledge anything.
    fn collect_at(&self) -> Option<Instant> {
        self.acks.collect_at().filter(|_| self.watch.is_current())
    }

    fn is_watching(&self) -> bool {
        !matches!(self.watch, Watch::Idle | Watch::Waiting { .. })
    }
}
