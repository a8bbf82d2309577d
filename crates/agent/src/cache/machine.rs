//! The cache as a pure state machine. [`Machine::step`] takes an event and the time, and returns the
//! effects that the driver must perform. Reads only record what they need; the next step acts on it.
//!
//! The machine has one watch, and sends it one numbered request at a time. The node responds to each
//! request with the initial state of the added names, after all changes that precede it. So all
//! watched names are at the same revision, the machine's `position`, and a response is also a read
//! barrier for the names that were watched before.
//!
//! All names in this module are [`AppName::folded`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::{replace, take};
use std::time::Duration;

use roster_client::Revision;
use roster_registry::names::AppName;
use roster_util::leaky_bucket::LeakyBucket;
use roster_wire::consul::SETTLES_IN;
use roster_wire::name_watch::{NAMES_MAX, NameChangeBody, NameWatchBody, NamesView, ResumeBody};
use roster_wire::query::VALUES_MAX;
use roster_wire::scalar::{Integer, Millis};
use roster_wire::subscriber::{AckBody, BOOKMARK_EVERY, CallerBody, LEASE, SILENCE_MAX};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::acks::{Acks, Report, apps_of};
use super::app::{self, Apps, Change};
use super::entry::{Entry, State};

/// How long a name stays cached after its last query. Apps are not evicted while they are stale, so
/// that they remain available during an outage.
const IDLE_MAX: Duration = Duration::from_secs(10 * 60);

/// Maximum time that a reader waits if the cache has no data that it could serve instead. This
/// leaves enough time to try a second node if the first one does not respond.
pub(super) const FIRST_WAIT: Duration = SILENCE_MAX.saturating_add(BOOKMARK_EVERY);

/// Maximum time that a reader waits for a read barrier if the cache has data.
const REFRESH_WAIT: Duration = Duration::from_millis(500);

/// Minimum interval between two attempts to open the watch, or to load a name during an outage.
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The rate limit on requests that add a name without an app: a burst of `MISSES_AT_ONCE`, and then
/// one per `MISS_EVERY`. It bounds the load that queries for random names put on the nodes.
const MISS_EVERY: Duration = Duration::from_millis(100);
const MISSES_AT_ONCE: u32 = 10;

/// How long an xDS client may keep using the previous instance list for new calls after it has
/// acknowledged a new list. With gRPC for Java on a busy machine, the measured delay was 60 ms.
const CALLERS_SETTLE_IN: Millis = Millis(250);

/// Maximum total [`size`] of the names that one request adds.
const NAMES_AT_ONCE: usize = 400;

/// Maximum total [`size`] of the cached names. The least recently queried are evicted first.
pub(super) const CACHED_MAX: usize = 10_000;

/// Maximum number of cached names without an app, not counting those that clients wait for.
const ABSENT_MAX: usize = 100;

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

/// A read that may have to wait.
#[derive(Clone, Copy)]
pub(super) struct Query {
    freshness: Freshness,
    /// The number of the request whose response makes the cache fresh enough.
    sequence: u64,
    began_at: Instant,
}

pub(super) enum Read<'a> {
    Ready(Found<'a>),
    Failed(Unknown),
    /// Try again after the next step, or at this time.
    Wait(Instant),
}

pub(super) struct Found<'a> {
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

/// The interface for readers.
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
                return wait_or_fail(failure);
            }
            State::Requested | State::Unavailable => {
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
    fn stale_for(&self, now: Instant) -> Option<Duration> {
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

    pub fn stats(&self, now: Instant) -> Stats {
        let apps = || self.entries.values().flat_map(|it| it.state.apps()).map(|(_, app)| app);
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

/// The interface for the driver.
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

/// The watch.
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

    fn connect(&mut self, now: Instant) {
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

    fn connected(&mut self, now: Instant) {
        let adding = self.take_adding();
        self.set_watch(Watch::CatchingUp { adding });
        self.begin_grace(self.gap(now), now);
    }

    fn connect_failed(&mut self, why: Unknown, now: Instant) {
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

    fn reconnect(&mut self) {
        let before = self.set_watch(Watch::Waiting { until: self.connect_began_at + RETRY_AFTER });
        self.slow_loads += u32::from(matches!(before, Watch::CatchingUp { .. }));
        self.effects.push(Effect::Disconnect);
    }

    fn change_names(&mut self) {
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
    fn names_to_add(&self) -> Vec<AppName> {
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
    fn load(&mut self, state: InitialState, now: Instant) {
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
        let added = BTreeSet::from_iter(if is_response { self.take_adding() } else { Vec::new() });
        let watched = self.entries.iter().filter(|(_, it)| names.reloaded && it.state.is_watched());
        let covered = Vec::from_iter(watched.map(|(name, _)| name).chain(&added).cloned());
        let denied = BTreeSet::from_iter(names.denied);
        let mut loaded = group(changes, now);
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
    fn apply(&mut self, revision: Revision, changes: Vec<Change>, now: Instant) {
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

    fn confirm(&mut self, revision: Revision, now: Instant) {
        if self.watch.is_current() {
            self.cluster.position = revision;
            self.confirmed_at = Some(now);
            self.end_grace(now);
        }
    }

    fn set_state(&mut self, name: &AppName, state: State, revision: Revision, now: Instant) {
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

/// Outages.
impl Machine {
    fn read_stale(&mut self, now: Instant) {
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

    fn load_stale(&mut self, state: Option<InitialState>, now: Instant) {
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
            loaded = group(state.changes, now);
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
    fn gap(&self, now: Instant) -> Duration {
        self.confirmed_at.map_or(Duration::MAX, |at| now - at)
    }

    fn begin_grace(&mut self, gap: Duration, now: Instant) {
        let paused = now - replace(&mut self.grace_ran_at, now);
        let apps = self.entries.values_mut().flat_map(|entry| entry.state.watched_apps());
        apps.for_each(|app| app.begin_grace(gap, paused, now));
    }

    /// Ends the grace periods that are over. Only a confirmation does this, so that no period runs
    /// out during another outage, or while the agent is frozen.
    fn end_grace(&mut self, now: Instant) {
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
            apps.retain(|_, app| app.exists());
            self.set_state(&name, State::of(apps), self.cluster.position, now);
        }
    }
}

/// Periodic work, and acknowledgements.
impl Machine {
    fn tidy(&mut self, now: Instant) {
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

    fn report(&mut self, mut callers: Vec<CallerBody>, now: Instant) {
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

/// Builds the apps of each name from the changes in an initial state.
fn group(changes: Vec<Change>, now: Instant) -> BTreeMap<AppName, Apps> {
    let mut names = BTreeMap::new();
    for change in changes {
        app::apply(names.entry(change.app.folded()).or_default(), change, now);
    }
    names
}
