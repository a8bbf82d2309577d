//! The machine's state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use roster_client::Revision;
use roster_registry::names::AppName;
use roster_util::leaky_bucket::LeakyBucket;
use roster_wire::subscriber::BOOKMARK_EVERY;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::interface::{Effect, Unknown};
use crate::cache::acks::Acks;
use crate::cache::entry::{Entry, State};

/// The rate limit on requests that add a name without an app: a burst of `MISSES_AT_ONCE`, and then
/// one per `MISS_EVERY`. It bounds the load that queries for random names put on the nodes.
pub(super) const MISS_EVERY: Duration = Duration::from_millis(100);
pub(super) const MISSES_AT_ONCE: u32 = 10;

/// The state of the watch. `adding` holds the names that the request in flight adds.
pub(super) enum Watch {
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
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Waiting { .. } => "waiting",
            Self::Connecting { .. } => "connecting",
            Self::CatchingUp { .. } => "catching up",
            Self::Current => "current",
            Self::Changing { .. } => "changing",
        }
    }

    pub fn is_current(&self) -> bool {
        matches!(self, Self::Current | Self::Changing { .. })
    }
}

/// What the cache knows about the cluster.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Cluster {
    pub datacenter: Option<String>,
    pub began_after: Revision,
    /// All watched names have the changes up to this revision.
    pub position: Revision,
    /// The node's value for resuming at `position`.
    pub fingerprint: String,
}

/// Raise this when the cache begins to keep a further field of apps or instances.
const CACHE_FORMAT: u32 = 3;

/// The cache as it is stored in the data directory.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct PersistedCache {
    #[serde(default)]
    pub format: u32,
    cluster: Cluster,
    /// The names that have apps, each with the revision of its last change.
    entries: BTreeMap<AppName, (Revision, State)>,
}

pub(crate) struct Machine {
    pub(super) entries: BTreeMap<AppName, Entry>,
    /// The last [`Entry::version`] that was assigned.
    pub(super) version: u64,
    /// The evicted names that the watch still has.
    pub(super) evicted: BTreeSet<AppName>,
    pub(super) cluster: Cluster,
    pub(super) own_app: Option<AppName>,

    pub(super) watch: Watch,
    /// When the last attempt to open the watch began, or when the machine was created.
    pub(super) connect_began_at: Instant,
    /// The number of watches in a row that ended while they were catching up.
    pub(super) slow_loads: u32,
    /// Why the watch could not be opened, and the number of that request. Cleared once it works.
    pub(super) failure: Option<(Unknown, u64)>,
    /// Why the node has rejected the last names that were added.
    pub(super) no_room: Option<Unknown>,
    /// When a node last confirmed that the cache is up to date.
    pub(super) confirmed_at: Option<Instant>,
    pub(super) started_at: Instant,
    /// The time up to which the grace periods have run, or were extended for an outage.
    pub(super) grace_ran_at: Instant,

    /// The numbers of the first request, of the last one sent, and of the last one with a response.
    pub(super) first_sequence: u64,
    pub(super) sent: u64,
    pub(super) responded: u64,
    /// The number of the request that [ordered](super::interface::Freshness::Ordered) reads wait for.
    pub(super) ordered: u64,
    /// The highest request number that a reader needs a response to.
    pub(super) needed: u64,
    /// When a reader first waited for the next response. All readers share this wait, so that an
    /// outage delays only the first ones.
    pub(super) waiting_since: Option<Instant>,
    /// True if there may be names to add or to remove.
    pub(super) has_new_names: bool,
    pub(super) misses: LeakyBucket,
    pub(super) lookups: u64,

    /// The names of the stale read in flight.
    pub(super) stale_read: Option<Vec<AppName>>,
    /// True if a stale read may find something that readers need.
    pub(super) wants_stale_read: bool,

    pub(super) acks: Acks,
    /// When to evict names next.
    pub(super) tidy_at: Instant,
    pub(super) effects: Vec<Effect>,
}

/// Returns how much a name counts towards limits. A long name counts as several, so that a request
/// with all names stays within the node's limit on request bodies.
pub(super) fn size(name: &AppName) -> usize {
    1 + name.as_str().len() / 128
}

impl Machine {
    /// Creates the machine. `first_sequence` must exceed the numbers that earlier agents with the
    /// same subscriber id have used.
    pub fn new(mut persisted: PersistedCache, first_sequence: u64, now: Instant) -> Self {
        if persisted.format != CACHE_FORMAT {
            // Its records may lack fields. Without a fingerprint, the node sends them all again.
            persisted.cluster.fingerprint.clear();
        }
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
        PersistedCache {
            format: CACHE_FORMAT,
            cluster: self.cluster.clone(),
            entries: entries.collect(),
        }
    }
}
