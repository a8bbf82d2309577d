//! The cache of app instances from which the agent serves DNS, xDS and Consul reads. The first
//! query for a name triggers a lookup, after which the matching apps are loaded and watched. Names
//! that are no longer queried are evicted.
//!
//! This file holds the cached state and the logic by which readers wait for it. `updater` talks to
//! the nodes, and `listing` builds the snapshots that readers receive.
//!
//! A *round* is one batch of name lookups. Rounds are numbered, and only one runs at a time.

mod listing;
mod updater;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use listing::{Instances, LocalOverlay, Policy};
pub(crate) use listing::{Listed, Listing};
use parking_lot::Mutex;
use roster_client::Revision;
use roster_registry::limits::CASE_INSENSITIVE_BYTES_MAX;
use roster_registry::names::AppName;
use roster_wire::subscriber::LEASE;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};
pub(crate) use updater::CacheUpdater;

use crate::downstreams::EntryVersion;
use crate::host::DesiredState;
use crate::publish::Progress;

/// How long a name stays cached after its last query. The limit does not apply while an entry is
/// stale, so that cached data remains available during an outage.
const IDLE_MAX: Duration = Duration::from_secs(10 * 60);

/// TTL of the negative cache: how long to remember that no app matches a name.
const ABSENT_FOR: Duration = Duration::from_secs(1);

/// Maximum time that a reader waits for the first lookup of a name. This leaves enough time to try
/// a second node if the first node does not respond.
const FIRST_WAIT: Duration = Duration::from_secs(3);
/// Maximum time that a reader waits for a cached name to be refreshed.
const REFRESH_WAIT: Duration = Duration::from_millis(500);

/// How long the datacenter name is cached before a query triggers a new lookup.
const DATACENTER_FOR: Duration = Duration::from_secs(60);

/// Maximum number of cached apps. The least recently queried are evicted first.
const APPS_MAX: usize = 10_000;
/// Maximum number of negative cache entries (names that match no app).
const ABSENT_MAX: usize = 1_000;

pub(crate) struct Cache {
    /// The name of the remote datacenter, or `None` for the agent's own cluster.
    pub remote: Option<String>,
    state: Mutex<State>,
    /// Notified when a name needs a lookup.
    wants: Notify,
    /// Notified when the set of cached apps changes, so that the watches are restarted.
    regrouped: Notify,
    /// Notified when the cache has changes to persist.
    pub changed: Arc<Notify>,
    /// Notified when a watch disconnects from its node. Long-poll requests to the nodes restart on
    /// this signal, instead of waiting until they detect the failure themselves.
    pub moved: Notify,
    /// The cluster's datacenter name. The nodes include this name in every lookup response.
    datacenter: watch::Sender<Result<String, Unknown>>,
    wanted: watch::Receiver<Arc<DesiredState>>,
    progress: watch::Receiver<Progress>,
}

#[derive(Default)]
struct State {
    /// The cache entries, keyed by [`key_of`].
    entries: BTreeMap<String, Entry>,
    /// The number of the most recently started round.
    round: u64,
    /// When the current round started, or `None` if no round is running.
    round_began_at: Option<Instant>,
    round_ended_at: Option<Instant>,
    /// The error from the last round, or `None` if that round succeeded.
    failure: Option<Unknown>,
    /// The number of the oldest round that is still fresh enough for a read with
    /// [`Freshness::Ordered`]. Such a read does not use results from older rounds. See
    /// [`Cache::invalidate`].
    floor: u64,
    /// Set while new apps are being loaded. The loaded data will be at this revision or a later
    /// revision.
    loading: Option<Revision>,
    /// The oldest and newest revisions for which a node has requested an acknowledgement that the
    /// agent has not sent yet.
    owed: Option<(Revision, Revision)>,
    began_after: Revision,
    /// When a lookup last succeeded.
    looked_up_at: Option<Instant>,
    /// True if the cache needs the datacenter name. That name is part of every lookup response, so
    /// the cache then sends a lookup request even if it has no apps to look up.
    wants_datacenter: bool,
}

/// The cache entry for one name. It holds all apps that match the name case-insensitively.
struct Entry {
    apps: BTreeMap<AppName, App>,
    /// Whether the token may read this name, according to the last lookup that got a response.
    is_readable: bool,
    is_pinned: bool,
    queried_at: Instant,
    /// When a client last waited for changes to this entry.
    awaited_at: Option<Instant>,
    /// When a lookup was requested. Cleared once a lookup succeeds.
    wanted_at: Option<Instant>,
    /// The number of the last round that succeeded for this name, or 0 if there is none yet.
    verified: u64,
    last_round: Option<Round>,
    /// The revision of the entry's last change.
    changed: Revision,
    /// A counter that is incremented on every change.
    changes: u64,
    listing: Option<Arc<Listing>>,
    /// The parameters that were used to merge this host's own services into `listing`. Reset to
    /// `None` when the cached apps change.
    made_with: Option<LocalOverlay>,
    updates: watch::Sender<()>,
}

struct Round {
    number: u64,
    ended_at: Instant,
    failure: Option<Unknown>,
}

#[derive(Default)]
struct App {
    instances: Instances,
    policy: Policy,
    stage: Stage,
    /// The cached app includes all changes up to this revision.
    as_of: Revision,
    /// The revision at which the app last changed, as reported by the most recent lookup.
    expected: Revision,
    /// When a node last confirmed that the cached app is up to date.
    confirmed: Option<Instant>,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Stage {
    /// The app was restored from the data directory.
    #[default]
    Restored,
    Loaded,
    /// The app is included in one of the running watches.
    Watched,
}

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

#[derive(Clone)]
pub(crate) struct View {
    pub listing: Arc<Listing>,
    /// Set if the listing is stale, which means that no node has confirmed within [`LEASE`] that it
    /// is up to date. The value is the time since the last confirmation, or [`LEASE`] if that time
    /// is unknown.
    pub stale_for: Option<Duration>,
    /// True if, at any time since this agent started, a node has confirmed that the cached instance
    /// list is up to date.
    pub was_confirmed: bool,
    pub stamp: EntryVersion,
}

/// The reason why the cache cannot return a result for a name.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Unknown {
    #[error("read access was denied: {0}")]
    Rejected(String),
    #[error("no Roster node is responding: {0}")]
    Unreachable(String),
}

impl Unknown {
    fn late() -> Self {
        Self::Unreachable(format!("timed out after {FIRST_WAIT:?}"))
    }
}

/// A read that may have to wait for a lookup. The first field is the time at which the read
/// started. The second field is the number of the oldest round whose results the read accepts.
#[derive(Clone, Copy)]
struct PendingRead(Instant, u64);

/// The cache as it is stored in the data directory.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct PersistedCache {
    began_after: Revision,
    datacenter: Option<String>,
    names: BTreeMap<String, (Revision, BTreeMap<AppName, Instances>)>,
    #[serde(default)]
    policies: BTreeMap<AppName, Policy>,
}

#[derive(Default)]
pub(crate) struct Stats {
    pub apps: usize,
    pub stale_apps: usize,
    pub instances: usize,
    pub rounds: u64,
    /// The number of queried names that the token may not read.
    pub rejected_names: usize,
    /// The error from the last round, or `None` if that round succeeded.
    pub failure: Option<Unknown>,
}

/// Returns the cache key for a name. Case variants of a name share one key, unless the name is too
/// long for case-insensitive lookup.
pub(crate) fn key_of(name: &str) -> String {
    if name.len() <= CASE_INSENSITIVE_BYTES_MAX { name.to_ascii_lowercase() } else { name.into() }
}

impl Cache {
    pub fn new(
        remote: Option<String>,
        persisted: PersistedCache,
        wanted: watch::Receiver<Arc<DesiredState>>,
        progress: watch::Receiver<Progress>,
    ) -> Self {
        let entry = |(key, (changed, apps)): (String, (_, BTreeMap<_, _>))| {
            let app = |(name, instances)| {
                let policy = persisted.policies.get(&name).copied().unwrap_or_default();
                (name, App { instances, policy, ..App::default() })
            };
            let apps = apps.into_iter().map(app).collect();
            (key, Entry { apps, wanted_at: Some(Instant::now()), changed, ..Entry::new() })
        };
        let valid = persisted.names.into_iter().filter(|(key, _)| AppName::check(key).is_ok());
        let entries = valid.map(entry).collect();
        let began_after = persisted.began_after;
        let state = Mutex::new(State { entries, began_after, floor: 1, ..State::default() });
        let datacenter = watch::Sender::new(persisted.datacenter.ok_or_else(Unknown::late));
        Self {
            remote,
            state,
            wants: Notify::new(),
            regrouped: Notify::new(),
            changed: Arc::default(),
            moved: Notify::new(),
            datacenter,
            wanted,
            progress,
        }
    }

    pub fn to_persisted(&self) -> PersistedCache {
        let state = self.state.lock();
        let known = state.entries.iter().filter(|(_, entry)| !entry.apps.is_empty());
        let names = known.map(|(key, entry)| (key.clone(), (entry.changed, entry.instances())));
        let datacenter = self.datacenter.borrow().clone().ok();
        let policies = state.entries.values().flat_map(Entry::policies).collect();
        PersistedCache {
            began_after: state.began_after,
            datacenter,
            names: names.collect(),
            policies,
        }
    }

    /// Returns the cluster's datacenter name if it is cached, without waiting. Schedules a lookup
    /// if the name is missing or due for a refresh.
    pub fn try_datacenter(&self) -> Option<String> {
        let mut state = self.state.lock();
        if state.looked_up_at.is_none_or(|at| at.elapsed() > DATACENTER_FOR) {
            state.wants_datacenter = true;
            self.wants.notify_one();
        }
        self.datacenter.borrow().clone().ok()
    }

    /// Returns the cluster's datacenter name, waiting at most [`FIRST_WAIT`]. Fails if the name is
    /// still unknown. A default name would be harmful, because clients keep using the first name
    /// that they receive.
    pub async fn datacenter(&self) -> Result<String, Unknown> {
        let mut updates = self.datacenter.subscribe();
        if self.try_datacenter().is_none() {
            drop(timeout(FIRST_WAIT, updates.changed()).await);
        }
        updates.borrow().clone()
    }

    /// Keeps `name` cached and watched from now on, even if it is never queried. The name must be
    /// valid.
    pub fn pin(&self, name: &str) {
        let mut state = self.state.lock();
        let entry = state.entries.entry(key_of(name)).or_insert_with(Entry::new);
        entry.is_pinned = true;
        self.want(entry);
    }

    /// Schedules a lookup of a cache key (see [`key_of`]) without waiting for the result.
    pub fn look_up(&self, key: &str) {
        self.want(self.state.lock().entries.entry(key.into()).or_insert_with(Entry::new));
    }

    /// Returns an error if a lookup is unlikely to succeed soon. This is the case if the last
    /// lookup request could not reach any node, or if the current request is taking too long.
    pub fn outage(&self) -> Option<Unknown> {
        let state = self.state.lock();
        let is_late = state.round_began_at.is_some_and(|at| at.elapsed() >= FIRST_WAIT);
        let failure = state.failure.clone().filter(|it| matches!(it, Unknown::Unreachable(_)));
        failure.or_else(|| is_late.then(Unknown::late))
    }

    /// Waits until the entry for `key` changes. Returns immediately if the entry is missing or has
    /// already changed after version `since`. Spurious wakeups are possible.
    pub async fn wait_for_update(&self, key: &str, since: EntryVersion) {
        let is_same = |entry: &&Entry| entry.changes == since.changes;
        let updates =
            self.state.lock().entries.get(key).filter(is_same).map(|it| it.updates.subscribe());
        if let Some(mut updates) = updates {
            drop(updates.changed().await);
        }
    }

    /// Schedules a lookup for an entry.
    fn want(&self, entry: &mut Entry) {
        entry.wanted_at.get_or_insert_with(Instant::now);
        self.wants.notify_one();
    }

    /// Invalidates the cache for reads that use [`Freshness::Ordered`]. Each such read then waits
    /// until the requested name has been fetched from the cluster again.
    ///
    /// Call this method when the host has written or read data that the cache may not have received
    /// yet.
    pub fn invalidate(&self) {
        let mut state = self.state.lock();
        state.floor = state.round + 1;
        let datacenter = self.remote.as_deref();
        tracing::debug!(
            datacenter,
            round = state.floor,
            "cache invalidated; ordered reads will wait for the next lookup in the cluster"
        );
    }

    /// Waits until all cached apps include the changes made before the last call to
    /// [`Self::invalidate`]. Call this when a client is about to read the apps. Returns false if
    /// the wait takes longer than [`LEASE`].
    pub async fn catch_up(&self) -> bool {
        let now = Instant::now();
        let mut keys = Vec::new();
        let round = {
            let mut state = self.state.lock();
            for (key, entry) in state.entries.iter_mut().filter(|(_, it)| !it.apps.is_empty()) {
                entry.awaited_at = Some(now);
                self.want(entry);
                keys.push(key.clone());
            }
            state.floor
        };
        let subscribe_if_lagging = |key| {
            let mut state = self.state.lock();
            let entry = state.entries.get_mut(key).filter(|it| !it.apps.is_empty())?;
            // A round that started before the invalidation clears the lookup request, so renew it.
            if entry.verified < round {
                self.want(entry);
            }
            (entry.verified < round || entry.is_behind()).then(|| entry.updates.subscribe())
        };
        for key in &keys {
            while let Some(mut updates) = subscribe_if_lagging(key) {
                if timeout_at(now + LEASE, updates.changed()).await.is_err() {
                    return false;
                }
            }
        }
        true
    }

    /// Looks up the apps that are cached under `key` (see [`key_of`]), without waiting. Returns
    /// `None` if the lookup fails or the result is not available yet.
    pub fn try_get(&self, key: &str) -> Option<View> {
        self.read(&mut self.state.lock(), key, Freshness::Cached, &mut None).ok()?.ok()
    }

    /// Returns the apps that match `name`, which must be valid. Waits at most [`FIRST_WAIT`].
    pub async fn get(&self, name: &str, freshness: Freshness) -> Result<View, Unknown> {
        let key = key_of(name);
        let mut pending = None;
        loop {
            let (mut updates, until) = {
                let mut state = self.state.lock();
                let updates =
                    state.entries.entry(key.clone()).or_insert_with(Entry::new).updates.subscribe();
                match self.read(&mut state, &key, freshness, &mut pending) {
                    Ok(response) => return response,
                    Err(until) => (updates, until),
                }
            };
            drop(timeout_at(until, updates.changed()).await);
        }
    }

    /// Waits until the cached instance list for the app name `name` changes, or until the deadline
    /// `until`. The name must be valid.
    ///
    /// The `has` callback receives the current list, and must return true if the client already has
    /// that list. The wait ends as soon as `has` returns false.
    pub async fn wait(
        &self,
        name: &str,
        mut freshness: Freshness,
        has: impl Fn(&Listing) -> bool,
        until: Instant,
    ) -> Result<View, Unknown> {
        loop {
            let mut updates = {
                let mut state = self.state.lock();
                let entry = state.entries.entry(key_of(name)).or_insert_with(Entry::new);
                entry.awaited_at = Some(Instant::now());
                entry.updates.subscribe()
            };
            let view = self.get(name, freshness).await?;
            if !has(&view.listing) || until <= Instant::now() {
                return Ok(view);
            }
            freshness = Freshness::Cached;
            // Poll as well, because no event announces a new app, or a local change during an
            // outage.
            drop(timeout_at(until.min(Instant::now() + ABSENT_FOR), updates.changed()).await);
        }
    }

    /// Tries to serve a read from the cache. Returns `Ok` with the result of the read, or
    /// `Err(deadline)` if the reader must wait for an update. The reader should try again after the
    /// update or at the deadline.
    fn read(
        &self,
        state: &mut State,
        key: &str,
        freshness: Freshness,
        pending: &mut Option<PendingRead>,
    ) -> Result<Result<View, Unknown>, Instant> {
        let now = Instant::now();
        let entry = state.entries.get_mut(key).ok_or(now)?;
        entry.queried_at = now;
        let last = entry.last_round.as_ref();
        let is_absence_expired =
            entry.apps.is_empty() && last.is_none_or(|it| it.ended_at + ABSENT_FOR <= now);
        let PendingRead(queried_at, round) = *pending.get_or_insert(PendingRead(
            now,
            match freshness {
                _ if is_absence_expired => state.round + 1,
                Freshness::Consistent => state.round + 1,
                Freshness::Ordered => state.floor,
                Freshness::Cached => 1,
            },
        ));
        // An expired negative result must not be served: the app may exist by now.
        let may_be_stale = !entry.apps.is_empty() && freshness != Freshness::Consistent;
        let failure = last.filter(|it| it.number >= round).and_then(|it| it.failure.as_ref());
        if let Some(why) = failure.filter(|_| !may_be_stale) {
            return Ok(Err(why.clone()));
        }
        let is_verified = entry.verified >= round;
        if !is_verified && entry.wanted_at.is_none() {
            let datacenter = self.remote.as_deref();
            tracing::debug!(datacenter, name = key, "cache miss; scheduling a lookup");
            entry.wanted_at = Some(now);
            self.wants.notify_one();
        }
        if !is_verified || (entry.is_behind() && freshness != Freshness::Cached) {
            // All readers share the wait for a refresh, so that an outage delays only the first.
            let since = entry.wanted_at.or(last.map(|it| it.ended_at)).unwrap_or(now);
            let wait = if last.is_some() { REFRESH_WAIT } else { FIRST_WAIT };
            let until = if may_be_stale { since + wait } else { queried_at + FIRST_WAIT };
            if now < until && failure.is_none() {
                return Err(until);
            }
            if !may_be_stale {
                return Ok(Err(Unknown::late()));
            }
        }
        let stale_for = entry.apps.values().filter_map(|app| app.stale_for(now)).max();
        let wanted = self.wanted.borrow();
        let progress = self.progress.borrow();
        let overlay = LocalOverlay {
            number: wanted.number,
            session: progress.session_number().filter(|_| self.remote.is_none()),
            is_stale: stale_for.is_some(),
        };
        let listing = match entry.listing.take() {
            Some(listing) if entry.made_with == Some(overlay) => listing,
            before => {
                let mut apps = entry.instances();
                overlay.apply(&mut apps, &wanted, &progress);
                let mut policies = BTreeMap::from_iter(entry.policies());
                if self.remote.is_some() {
                    // A zone in another datacenter is never local, even if it has the same name.
                    policies.values_mut().for_each(|it| it.own_zone_first = None);
                }
                Listing::after(before, apps, policies, entry.changed, state.began_after)
            }
        };
        entry.listing = Some(listing.clone());
        entry.made_with = Some(overlay);
        let as_of = entry.apps.values().map(|app| app.as_of).min().unwrap_or_default();
        let was_confirmed = entry.apps.values().all(|app| app.confirmed.is_some());
        Ok(Ok(View {
            listing,
            stale_for,
            was_confirmed,
            stamp: EntryVersion { changes: entry.changes, as_of },
        }))
    }

    /// Evicts cache entries that have not been queried for a while. If the cache exceeds a size
    /// limit, also evicts the least recently queried entries.
    fn shrink(&self) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let mut ranked = Vec::from_iter(&state.entries);
        ranked.sort_by_key(|(_, entry)| Reverse((entry.is_pinned, entry.queried_at)));
        let mut apps = 0;
        let mut absent = 0;
        let mut dropped = Vec::new();
        for (key, entry) in ranked {
            apps += entry.apps.len();
            absent += usize::from(entry.apps.is_empty());
            let is_too_much = if entry.apps.is_empty() {
                absent > ABSENT_MAX && !entry.is_awaited()
            } else {
                apps > APPS_MAX
            };
            let is_idle = !entry.is_pinned
                && entry.queried_at + IDLE_MAX <= now
                && entry.apps.values().all(|app| app.stale_for(now).is_none());
            dropped.extend((is_too_much || is_idle).then(|| key.clone()));
        }
        for key in dropped {
            if state.entries.remove(&key).is_some_and(|entry| !entry.apps.is_empty()) {
                let datacenter = self.remote.as_deref();
                tracing::debug!(datacenter, name = key, "evicted from the cache");
                self.regroup();
            }
        }
    }

    fn regroup(&self) {
        self.regrouped.notify_one();
        self.changed.notify_one();
    }

    pub fn stats(&self) -> Stats {
        let state = self.state.lock();
        let now = Instant::now();
        let apps = || state.entries.values().flat_map(|entry| entry.apps.values());
        let failures =
            state.entries.values().filter_map(|it| it.last_round.as_ref()?.failure.as_ref());
        Stats {
            rejected_names: failures.filter(|it| matches!(it, Unknown::Rejected(_))).count(),
            failure: state.failure.clone(),
            apps: apps().count(),
            stale_apps: apps().filter(|app| app.stale_for(now).is_some()).count(),
            instances: apps().map(|app| app.instances.len()).sum(),
            rounds: state.round,
        }
    }
}

impl Entry {
    fn new() -> Self {
        Self {
            apps: BTreeMap::new(),
            is_readable: false,
            is_pinned: false,
            queried_at: Instant::now(),
            awaited_at: None,
            wanted_at: None,
            verified: 0,
            last_round: None,
            changed: Revision(0),
            changes: 1,
            listing: None,
            made_with: None,
            updates: watch::Sender::new(()),
        }
    }

    fn is_behind(&self) -> bool {
        self.apps.values().any(|app| app.as_of < app.expected)
    }

    fn is_awaited(&self) -> bool {
        self.updates.receiver_count() > 0
    }

    fn instances(&self) -> BTreeMap<AppName, Instances> {
        self.apps.iter().map(|(name, app)| (name.clone(), app.instances.clone())).collect()
    }

    fn policies(&self) -> impl Iterator<Item = (AppName, Policy)> {
        self.apps.iter().map(|(name, app)| (name.clone(), app.policy))
    }

    /// Records that the entry's apps changed at `revision`, and wakes waiting readers.
    fn touch(&mut self, revision: Revision) {
        self.changes += 1;
        self.changed = self.changed.max(revision);
        self.made_with = None;
        self.updates.send_replace(());
    }
}

impl App {
    fn stale_for(&self, now: Instant) -> Option<Duration> {
        self.confirmed.map_or(Some(LEASE), |at| Some(now - at).filter(|age| *age > LEASE))
    }
}
