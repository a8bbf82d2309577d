//! The machine's interface for readers: what a read returns, and how long it waits.

use std::time::Duration;

use roster_client::Revision;
use roster_registry::names::AppName;
use roster_wire::subscriber::LEASE;
use tokio::time::Instant;

use super::interface::{Effect, FIRST_WAIT, Freshness, RETRY_AFTER, Unknown};
use super::state::{Machine, Watch, size};
use crate::cache::entry::{Entry, State};

/// Maximum time that a reader waits for a read barrier if the cache has data.
const REFRESH_WAIT: Duration = Duration::from_millis(500);

/// A read that may have to wait.
#[derive(Clone, Copy)]
pub(crate) struct Query {
    freshness: Freshness,
    /// The number of the request whose response makes the cache fresh enough.
    sequence: u64,
    began_at: Instant,
}

pub(crate) enum Read<'a> {
    Ready(Found<'a>),
    Failed(Unknown),
    /// Try again after the next step, or at this time.
    Wait(Instant),
}

pub(crate) struct Found<'a> {
    pub entry: &'a mut Entry,
    /// See [`Machine::stale_for`].
    pub stale_for: Option<Duration>,
    /// True if a node has confirmed the entry since the agent started.
    pub was_confirmed: bool,
    /// The entry has all changes up to this revision.
    pub as_of: Revision,
    pub began_after: Revision,
}

#[derive(Default)]
pub(crate) struct Stats {
    pub apps: usize,
    pub instances: usize,
    /// The number of instances that are listed only because of their grace period.
    pub retained: usize,
    pub stale_apps: usize,
    /// The number of requests that have added names.
    pub lookups: u64,
    /// The number of queried names that the token may not read.
    pub denied_names: usize,
    /// Why the watch cannot be opened, if its last attempt failed.
    pub failure: Option<Unknown>,
}

impl Machine {
    /// Begins a read. Pass the result to [`Self::read`] until the read is complete.
    pub fn query(&self, freshness: Freshness, now: Instant) -> Query {
        let sequence = match freshness {
            // Persisted data is served only after the nodes have been tried.
            Freshness::Cached => self.first_sequence,
            Freshness::Ordered => self.ordered,
            Freshness::Consistent => self.sent + 1,
        };
        Query { freshness, sequence, began_at: now }
    }

    /// Makes later reads with [`Freshness::Ordered`] wait for a read barrier.
    pub fn invalidate(&mut self) {
        self.ordered = self.sent + 1;
    }

    /// Returns whether the cache is fresh enough for `query`. If not, requests a read barrier.
    pub fn is_fresh_for(&mut self, query: Query, now: Instant) -> bool {
        if self.responded < query.sequence {
            self.needed = self.needed.max(query.sequence);
            self.waiting_since.get_or_insert(now);
        }
        self.responded >= query.sequence
    }

    /// Adds a name to the cache, unless it is there, and returns its entry.
    pub fn request(&mut self, name: &AppName, now: Instant) -> &mut Entry {
        if !self.entries.contains_key(name) {
            self.version += 1;
            self.has_new_names = true;
            self.wants_stale_read = true;
            let to = Some(State::Requested.as_str());
            self.effects.push(Effect::NameTransition { name: name.clone(), from: None, to });
        }
        self.entries.entry(name.clone()).or_insert_with(|| Entry::new(self.version, now))
    }

    pub fn entry(&self, name: &AppName) -> Option<&Entry> {
        self.entries.get(name)
    }

    pub fn entries_mut(&mut self) -> impl Iterator<Item = &mut Entry> {
        self.entries.values_mut()
    }

    /// Tries to serve a read of a name that has been passed to [`Self::request`].
    pub fn read(&mut self, name: &AppName, query: Query, now: Instant) -> Read<'_> {
        let is_fresh = self.is_fresh_for(query, now);
        let stale_for = self.stale_for(now);
        let no_data_until = query.began_at + FIRST_WAIT;
        let wait_or_fail = |why: Option<&Unknown>| match why {
            Some(why) => Read::Failed(why.clone()),
            None if now < no_data_until => Read::Wait(no_data_until),
            None => Read::Failed(Unknown::late()),
        };
        let failure = self.failure.as_ref().map(|(why, _)| why);
        let rejection = failure.filter(|why| matches!(why, Unknown::Rejected(_)));
        let Some(entry) = self.entries.get_mut(name) else { return Read::Wait(now) };
        entry.queried_at = now;
        match entry.state {
            State::Unavailable if now < entry.updated_at + RETRY_AFTER => {
                return wait_or_fail(failure.or(self.no_room.as_ref()));
            }
            State::Requested | State::Unavailable => {
                // The node had no room for the name, so try again.
                self.has_new_names |=
                    matches!((&entry.state, &self.watch), (State::Unavailable, Watch::Current));
                self.wants_stale_read = true;
                return wait_or_fail(rejection);
            }
            // An app may have been created since the last confirmation.
            State::Absent if failure.is_some() || stale_for.is_some() => {
                return wait_or_fail(failure);
            }
            State::Unconfirmed(_) | State::Present(_) | State::Absent | State::Denied => {}
        }
        if !is_fresh && query.freshness == Freshness::Consistent {
            // A failure from before the read may be over by now.
            let own = self.failure.as_ref().filter(|(_, sequence)| *sequence >= query.sequence);
            return wait_or_fail(own.map(|(why, _)| why).or(rejection));
        }
        if !is_fresh && failure.is_none() {
            let since = self.waiting_since.map_or(query.began_at, |it| it.min(query.began_at));
            let until = since + if self.confirmed_at.is_some() { REFRESH_WAIT } else { FIRST_WAIT };
            if now < until {
                return Read::Wait(until);
            }
        }
        if matches!(entry.state, State::Denied) {
            return Read::Failed(Unknown::Rejected(format!(
                "the token needs the grant \"read {name}\""
            )));
        }
        let is_watched = entry.state.is_watched();
        Read::Ready(Found {
            entry,
            stale_for: if is_watched { stale_for } else { stale_for.or(Some(LEASE)) },
            was_confirmed: is_watched && self.confirmed_at.is_some(),
            as_of: if is_watched { self.cluster.position } else { Revision(0) },
            began_after: self.cluster.began_after,
        })
    }

    /// Returns the name of the cluster's datacenter, and makes sure that the watch keeps it current.
    /// Returns `None` if the name is still being fetched.
    pub fn datacenter(&mut self) -> Option<Result<String, Unknown>> {
        self.needed = self.needed.max(self.first_sequence);
        let is_fetching = self.stale_read.is_some() || self.may_read_stale();
        let failure = self.failure().filter(|_| !is_fetching).cloned();
        self.cluster.datacenter.clone().map(Ok).or(failure.map(Err))
    }

    pub fn known_datacenter(&self) -> Option<&String> {
        self.cluster.datacenter.as_ref()
    }

    /// Returns why the last attempt to open the watch failed, unless the watch works again.
    pub fn failure(&self) -> Option<&Unknown> {
        self.failure.as_ref().map(|(why, _)| why)
    }

    /// Returns an error if the nodes are unlikely to respond soon.
    pub fn outage(&self, now: Instant) -> Option<Unknown> {
        match self.failure() {
            Some(Unknown::Rejected(_)) => None,
            Some(why) => Some(why.clone()),
            None => {
                let silent_since = self.confirmed_at.unwrap_or(self.started_at);
                (silent_since + FIRST_WAIT <= now).then(Unknown::late)
            }
        }
    }

    /// If the cache is stale, returns the time since a node last confirmed it, or [`LEASE`] if that
    /// is unknown. The cache is stale after a lease without a confirmation, and while the token is
    /// rejected.
    pub(super) fn stale_for(&self, now: Instant) -> Option<Duration> {
        let Some(confirmed_at) = self.confirmed_at else { return Some(LEASE) };
        let is_rejected = matches!(self.failure(), Some(Unknown::Rejected(_)));
        Some(now - confirmed_at).filter(|age| *age > LEASE || is_rejected)
    }

    /// Returns the names whose instances are in a grace period, or may be once the watch works again.
    pub fn names_in_grace(&self) -> Vec<AppName> {
        let is_in_grace = |entry: &Entry| {
            let mut apps = entry.state.apps().filter(|_| entry.state.is_watched());
            apps.any(|(_, app)| app.is_in_grace() || !self.watch.is_current())
        };
        self.entries
            .iter()
            .filter(|(_, it)| is_in_grace(it))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Returns whether the machine has ever tried to open its watch.
    pub fn has_subscribed(&self) -> bool {
        !matches!(self.watch, Watch::Idle)
    }

    /// Returns how much of [`CACHED_MAX`](super::CACHED_MAX) is in use.
    pub fn size(&self) -> usize {
        self.entries.keys().map(size).sum()
    }

    pub fn stats(&self, now: Instant) -> Stats {
        let apps = || self.entries.values().flat_map(|it| it.state.apps()).map(|(_, app)| app);
        let apps = || apps().filter(|app| app.exists());
        let denied = self.entries.values().filter(|it| matches!(it.state, State::Denied));
        Stats {
            apps: apps().count(),
            instances: apps().map(|app| app.listed().count()).sum(),
            retained: apps().map(|app| app.retained_count()).sum(),
            stale_apps: if self.stale_for(now).is_some() { apps().count() } else { 0 },
            lookups: self.lookups,
            denied_names: denied.count(),
            failure: self.failure().cloned(),
        }
    }
}
