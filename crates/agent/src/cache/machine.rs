//! The cache as a pure state machine. [`Machine::step`] takes an event and the time, and returns the
//! effects that the driver must perform. Reads only record what they need; the next step acts on it.
//!
//! The machine has one watch, and sends it one numbered request at a time. The node responds to each
//! request with the initial state of the added names, after all changes that precede it. So all
//! watched names are at the same revision, the machine's `position`, and a response is also a read
//! barrier for the names that were watched before.
//!
//! All names in this module are [`AppName::folded`].

mod outages;
mod periodic;
mod reads;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{replace, take};
use std::time::Duration;

use roster_client::Revision;
use roster_registry::names::AppName;
use roster_util::leaky_bucket::LeakyBucket;
use roster_wire::name_watch::{NameChangeBody, NameWatchBody, NamesView};
use roster_wire::subscriber::{AckBody, BOOKMARK_EVERY, CallerBody, SILENCE_MAX};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::acks::{Acks, Report};
use super::app::Change;
use super::entry::{Entry, State};
#[cfg(test)]
pub(super) use reads::Found;
pub(crate) use reads::Stats;
pub(super) use reads::{Query, Read};

/// Maximum time that a reader waits if the cache has no data that it could serve instead. This
/// leaves enough time to try a second node if the first one does not respond.
pub(super) const FIRST_WAIT: Duration = SILENCE_MAX.saturating_add(BOOKMARK_EVERY);

/// Minimum interval between two attempts to open the watch, or to load a name during an outage.
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The rate limit on requests that add a name without an app: a burst of `MISSES_AT_ONCE`, and then
/// one per `MISS_EVERY`. It bounds the load that queries for random names put on the nodes.
const MISS_EVERY: Duration = Duration::from_millis(100);
const MISSES_AT_ONCE: u32 = 10;

/// Maximum total [`size`] of the cached names. The least recently queried are evicted first.
pub(super) const CACHED_MAX: usize = 10_000;

/// The freshness that a read requires.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Freshness {
    /// The read accepts the data that is currently in the cache, even if it is out of date.
    Cached,
    /// The result must not be older than any data that this host has already written or read.
    Ordered,
    /// Fully up to date with the cluster. The read fails if that cannot be confirmed.
    Consistent,
}

/// The reason why the cache cannot return a result for a name.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Unknown {
    #[error("read access was denied: {0}")]
    Rejected(String),
    /// The nodes do not respond, or cannot serve the watch.
    #[error("{0}")]
    Unreachable(String),
}

impl Unknown {
    pub(super) fn late() -> Self {
        Self::Unreachable(format!("no Roster node is responding: timed out after {FIRST_WAIT:?}"))
    }
}

pub(super) enum Event {
    /// [`Machine::deadline`] has passed.
    Tick,
    /// A node has accepted the watch.
    Connected,
    /// No node has accepted the watch.
    ConnectFailed(Unknown),
    /// The watch has ended, or can no longer be changed.
    Disconnected,
    InitialState(InitialState),
    /// All changes of one revision.
    Changes(Revision, Vec<Change>),
    Bookmark(Revision),
    AckRequested(Revision),
    /// The result of [`Effect::ReadStale`], or `None` if no node responded.
    StaleRead(Option<InitialState>),
    /// The app to which all of this host's services belong has changed.
    OwnApp(Option<AppName>),
    /// A caller was sent instances from this datacenter for the first time.
    CallerArrived,
    /// A caller has acknowledged a list, or has left.
    CallerResponded,
    /// The result of [`Effect::CollectCallers`].
    Callers(Vec<CallerBody>),
    /// The agent is about to stop.
    Stopping,
}

pub(super) struct InitialState {
    pub revision: Revision,
    /// The revision at which the cluster was created or restored.
    pub began_after: Revision,
    pub names: NamesView,
    pub changes: Vec<Change>,
}

pub(super) enum Effect {
    /// Open the watch, and close the previous one.
    Connect {
        body: NameWatchBody,
        own_app: Option<AppName>,
        load_timeout: Duration,
    },
    /// Close the watch.
    Disconnect,
    /// Send this change until the watch has it.
    ChangeNames(NameChangeBody),
    /// Read these names once, from any node, even if it has no leader.
    ReadStale(Vec<AppName>),
    /// Respond with [`Event::Callers`], before any other event.
    CollectCallers,
    Acknowledge(AckBody),
    /// The name's entry has changed: wake its readers, and persist the cache.
    Updated(AppName),
    /// The name has another state. `None` stands for a name that is not cached.
    NameTransition {
        name: AppName,
        from: Option<&'static str>,
        to: Option<&'static str>,
    },
    WatchTransition {
        from: &'static str,
        to: &'static str,
    },
    /// This many names with apps were evicted to stay within [`CACHED_MAX`].
    Overflowed(usize),
    /// The node has begun to reject new names, for this reason.
    NoRoom(String),
}

/// The state of the watch. `adding` holds the names that the request in flight adds.
enum Watch {
    /// Nothing has been read yet, so there is no need for a watch.
    Idle,
    Waiting {
        until: Instant,
    },
    Connecting {
        adding: Vec<AppName>,
    },
    /// A node sends the changes that the cache has missed. Its first initial state ends this state.
    CatchingUp {
        adding: Vec<AppName>,
    },
    Current,
    /// Like `Current`, but a change of names is in flight.
    Changing {
        adding: Vec<AppName>,
    },
}

impl Watch {
    fn as_str(&self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Waiting { .. } => "waiting",
            Self::Connecting { .. } => "connecting",
            Self::CatchingUp { .. } => "catching up",
            Self::Current => "current",
            Self::Changing { .. } => "changing",
        }
    }

    fn is_current(&self) -> bool {
        matches!(self, Self::Current | Self::Changing { .. })
    }
}

/// What the cache knows about the cluster.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Cluster {
    datacenter: Option<String>,
    began_after: Revision,
    /// All watched names have the changes up to this revision.
    position: Revision,
    /// The node's value for resuming at `position`.
    fingerprint: String,
}

/// The cache as it is stored in the data directory.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct PersistedCache {
    cluster: Cluster,
    /// The names that have apps, each with the revision of its last change.
    entries: BTreeMap<AppName, (Revision, State)>,
}

pub(super) struct Machine {
    entries: BTreeMap<AppName, Entry>,
    /// The last [`Entry::version`] that was assigned.
    version: u64,
    /// The evicted names that the watch still has.
    evicted: BTreeSet<AppName>,
    cluster: Cluster,
    own_app: Option<AppName>,

    watch: Watch,
    /// When the last attempt to open the watch began, or when the machine was created.
    connect_began_at: Instant,
    /// The number of watches in a row that ended while they were catching up.
    slow_loads: u32,
    /// Why the watch could not be opened, and the number of that request. Cleared once it works.
    failure: Option<(Unknown, u64)>,
    /// Why the node has rejected the last names that were added.
    no_room: Option<Unknown>,
    /// When a node last confirmed that the cache is up to date.
    confirmed_at: Option<Instant>,
    started_at: Instant,
    /// The time up to which the grace periods have run, or were extended for an outage.
    grace_ran_at: Instant,

    /// The numbers of the first request, of the last one sent, and of the last one with a response.
    first_sequence: u64,
    sent: u64,
    responded: u64,
    /// The number of the request that reads with [`Freshness::Ordered`] wait for.
    ordered: u64,
    /// The highest request number that a reader needs a response to.
    needed: u64,
    /// When a reader first waited for the next response. All readers share this wait, so that an
    /// outage delays only the first ones.
    waiting_since: Option<Instant>,
    /// True if there may be names to add or to remove.
    has_new_names: bool,
    misses: LeakyBucket,
    lookups: u64,

    /// The names of the stale read in flight.
    stale_read: Option<Vec<AppName>>,
    /// True if a stale read may find something that readers need.
    wants_stale_read: bool,

    acks: Acks,
    /// When to evict names next.
    tidy_at: Instant,
    effects: Vec<Effect>,
}

/// Returns how much a name counts towards limits. A long name counts as several, so that a request
/// with all names stays within the node's limit on request bodies.
fn size(name: &AppName) -> usize {
    1 + name.as_str().len() / 128
}

impl Machine {
    /// Creates the machine. `first_sequence` must exceed the numbers that earlier agents with the
    /// same subscriber id have used.
    pub fn new(persisted: PersistedCache, first_sequence: u64, now: Instant) -> Self {
        let mut entries = BTreeMap::new();
        for (version, (name, (changed, state))) in (1..).zip(persisted.entries) {
            let mut entry = Entry::new(version, now);
            entry.state = state;
            entry.changed = changed;
            entries.insert(name, entry);
        }
        Self {
            version: entries.len() as u64,
            watch: if entries.is_empty() { Watch::Idle } else { Watch::Waiting { until: now } },
            entries,
            evicted: BTreeSet::new(),
            cluster: persisted.cluster,
            own_app: None,
            connect_began_at: now,
            slow_loads: 0,
            failure: None,
            no_room: None,
            confirmed_at: None,
            started_at: now,
            grace_ran_at: now,
            first_sequence,
            sent: first_sequence - 1,
            responded: 0,
            ordered: first_sequence,
            needed: 0,
            waiting_since: None,
            has_new_names: false,
            misses: LeakyBucket::new(now),
            lookups: 0,
            stale_read: None,
            wants_stale_read: false,
            acks: Acks::new(first_sequence - 1, now),
            tidy_at: now + BOOKMARK_EVERY,
            effects: Vec::new(),
        }
    }

    pub fn to_persisted(&self) -> PersistedCache {
        let with_apps = self.entries.iter().filter(|(_, entry)| entry.state.has_apps());
        let entries = with_apps.map(|(name, it)| (name.clone(), (it.changed, it.state.clone())));
        PersistedCache { cluster: self.cluster.clone(), entries: entries.collect() }
    }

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
    fn may_read_stale(&self) -> bool {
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
