//! The handle through which the agent's servers read the cache, and wait for it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roster_registry::names::AppName;
use roster_util::limit_use::LimitUse;
use roster_util::weak_map::WeakMap;
use roster_wire::subscriber::{BOOKMARK_EVERY, LEASE};
use roster_world::wall_ms;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use super::listing::{Listing, LocalServices};
use super::machine::{
    CACHED_MAX, FIRST_WAIT, Freshness, Machine, PersistedCache, Query, Read, Stats, Unknown,
};
use crate::downstreams::EntryVersion;
use crate::host::DesiredState;
use crate::publish::Progress;

/// Says whose token an agent uses, and so what happens when the nodes reject it.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Owner {
    /// The token is the host's. Callers keep getting the last known data, marked as stale.
    Host,
    /// The token is the callers' own, so they are denied (invariant S22).
    Tenant,
}

pub(crate) struct Cache {
    /// The name of the remote datacenter, or `None` for the agent's own cluster.
    pub remote: Option<String>,
    pub owner: Owner,
    /// Notified when the cache has changes to persist.
    pub changed: Arc<Notify>,
    /// Notified when the watch loses its node. Long polls to the nodes restart on this signal,
    /// instead of waiting until they detect the failure themselves.
    pub moved: Notify,
    pub(super) machine: Mutex<Machine>,
    /// Notified when a read has made the machine's deadline earlier.
    pub(super) demand: Notify,
    /// Notified after each step that may complete a waiting read.
    pub(super) stepped: Notify,
    /// For each name that a client is waiting on: notified when its entry changes.
    pub(super) updates: WeakMap<AppName, Notify>,
    pub(super) wanted: watch::Receiver<Arc<DesiredState>>,
    progress: watch::Receiver<Progress>,
}

#[derive(Clone)]
pub(crate) struct View {
    pub listing: Arc<Listing>,
    /// Set if the listing is stale: no node has confirmed it within [`LEASE`], or the nodes reject
    /// the token. The value is the time since the last confirmation, or [`LEASE`] if that is
    /// unknown.
    pub stale_for: Option<Duration>,
    /// True if, at any time since this agent started, a node has confirmed that the cached instance
    /// list is up to date.
    pub was_confirmed: bool,
    pub stamp: EntryVersion,
}

impl Cache {
    pub fn new(
        remote: Option<String>,
        owner: Owner,
        persisted: PersistedCache,
        wanted: watch::Receiver<Arc<DesiredState>>,
        progress: watch::Receiver<Progress>,
    ) -> Self {
        // A restarted agent may reuse its subscriber id, so its numbers must not start over.
        let first_sequence = wall_ms() * 1_000 + 1;
        let mut machine = Machine::new(persisted, first_sequence, Instant::now());
        if remote.is_some() {
            // Open the watch now, so that a problem with the remote shows up before a failover.
            machine.datacenter();
        }
        Self {
            remote,
            owner,
            changed: Arc::default(),
            moved: Notify::new(),
            machine: Mutex::new(machine),
            demand: Notify::new(),
            stepped: Notify::new(),
            updates: WeakMap::default(),
            wanted,
            progress,
        }
    }

    pub fn to_persisted(&self) -> PersistedCache {
        self.machine.lock().to_persisted()
    }

    pub fn stats(&self) -> Stats {
        self.machine.lock().stats(Instant::now())
    }

    pub fn limit_use(&self) -> LimitUse {
        LimitUse {
            name: "cached_names",
            subject: "cached names".into(),
            used: self.machine.lock().size() as u64,
            max: CACHED_MAX as u64,
            remedy:
                "Beyond it, the least recently queried are evicted. Spread the callers over more \
                 agents"
                    .into(),
        }
    }

    /// See [`Machine::names_in_grace`].
    pub fn names_in_grace(&self) -> Vec<AppName> {
        self.machine.lock().names_in_grace()
    }

    /// Returns an error if the nodes are unlikely to respond soon.
    pub fn outage(&self) -> Option<Unknown> {
        self.machine.lock().outage(Instant::now())
    }

    /// Runs `access` on the machine, and wakes the driver if there is new work for it.
    fn access<T>(&self, access: impl FnOnce(&mut Machine, Instant) -> T) -> T {
        let now = Instant::now();
        let mut machine = self.machine.lock();
        let deadline = machine.deadline(now);
        let result = access(&mut machine, now);
        if machine.deadline(now) < deadline {
            drop(machine);
            self.demand.notify_one();
        }
        result
    }

    /// Repeats `attempt` after each step of the machine, until it returns `Ok`. An `Err` holds the
    /// time at which to try again at the latest.
    async fn retry<T>(
        &self,
        mut attempt: impl FnMut(&mut Machine, Instant) -> Result<T, Instant>,
    ) -> T {
        loop {
            let stepped = self.stepped.notified();
            match self.access(&mut attempt) {
                Ok(result) => return result,
                Err(until) => drop(timeout_at(until, stepped).await),
            }
        }
    }

    /// Returns the cluster's datacenter name if it is known, without waiting.
    pub fn try_datacenter(&self) -> Option<String> {
        self.access(|machine, _| machine.datacenter())?.ok()
    }

    /// Returns the cluster's datacenter name, waiting at most [`FIRST_WAIT`]. Fails if the name is
    /// still unknown. A default name would be harmful, because clients keep using the first name
    /// that they receive.
    pub async fn datacenter(&self) -> Result<String, Unknown> {
        let until = Instant::now() + FIRST_WAIT;
        self.retry(|machine, now| {
            machine.datacenter().or((until <= now).then(|| Err(Unknown::late()))).ok_or(until)
        })
        .await
    }

    /// Keeps `name` cached and watched from now on, even if it is never queried.
    pub fn pin(&self, name: &AppName) {
        self.access(|machine, now| machine.request(&name.folded(), now).is_pinned = true);
    }

    /// Starts loading `name`, without waiting for the result.
    pub fn request(&self, name: &AppName) {
        self.access(|machine, now| machine.request(&name.folded(), now).queried_at = now);
    }

    /// Makes later reads with [`Freshness::Ordered`] wait until the cache has caught up with the
    /// cluster. Call this when the host has written or read data that the cache may not have
    /// received yet.
    pub fn invalidate(&self) {
        self.machine.lock().invalidate();
    }

    /// Waits until all cached apps include the changes made before the last call to
    /// [`Self::invalidate`]. Call this when a client is about to read the apps. Returns false if the
    /// wait takes longer than [`LEASE`].
    pub async fn catch_up(&self) -> bool {
        let until = Instant::now() + LEASE;
        let query = self.access(|machine, now| {
            let mut has_apps = false;
            for entry in machine.entries_mut().filter(|entry| entry.state.has_apps()) {
                entry.polled_at = Some(now);
                has_apps = true;
            }
            has_apps.then(|| machine.query(Freshness::Ordered, now))
        });
        let Some(query) = query else { return true };
        self.retry(|machine, now| {
            let is_fresh = machine.is_fresh_for(query, now);
            if is_fresh || until <= now { Ok(is_fresh) } else { Err(until) }
        })
        .await
    }

    /// Returns the apps that match `name` without waiting, or `None` if the cache cannot serve them
    /// now.
    pub fn try_get(&self, name: &AppName) -> Option<View> {
        let name = name.folded();
        self.access(|machine, now| {
            let query = machine.query(Freshness::Cached, now);
            self.read(machine, &name, query, now).ok()?.ok()
        })
    }

    /// Returns the apps that match `name`. Waits at most [`FIRST_WAIT`].
    pub async fn get(&self, name: &AppName, freshness: Freshness) -> Result<View, Unknown> {
        let name = name.folded();
        let mut query = None;
        self.retry(|machine, now| {
            let query = *query.get_or_insert_with(|| machine.query(freshness, now));
            machine.request(&name, now);
            self.read(machine, &name, query, now)
        })
        .await
    }

    /// Serves a blocking query: waits until `has` returns false for the listing of `name`, or until
    /// the deadline `until`. `has` says whether the client already has that listing.
    pub async fn wait(
        &self,
        name: &AppName,
        mut freshness: Freshness,
        has: impl Fn(&Listing) -> bool,
        until: Instant,
    ) -> Result<View, Unknown> {
        let name = name.folded();
        let updates = self.updates.get_or_insert_with(name.clone(), Notify::new);
        loop {
            let updated = updates.notified();
            self.access(|machine, now| {
                let entry = machine.request(&name, now);
                entry.awaited_at = Some(now);
                entry.polled_at = Some(now);
            });
            let view = self.get(&name, freshness).await?;
            if !has(&view.listing) || until <= Instant::now() {
                return Ok(view);
            }
            freshness = Freshness::Cached;
            // Read again regularly. That keeps the entry in use, and picks up the changes to this
            // host's own services during an outage.
            drop(timeout_at(until.min(Instant::now() + BOOKMARK_EVERY), updated).await);
        }
    }

    /// Waits until the entry for `name` changes. Returns immediately if the entry is missing or has
    /// already changed after version `since`. Spurious wakeups are possible.
    pub async fn wait_for_update(&self, name: &AppName, since: EntryVersion) {
        let name = name.folded();
        let updates = self.updates.get_or_insert_with(name.clone(), Notify::new);
        let updated = updates.notified();
        let is_same = self.access(|machine, now| {
            let is_same = machine.entry(&name).is_some_and(|it| it.version == since.changes);
            if is_same {
                machine.request(&name, now).awaited_at = Some(now);
            }
            is_same
        });
        if is_same {
            updated.await;
        }
    }

    /// Tries to serve a read. An `Err` holds the time until which the reader should wait.
    fn read(
        &self,
        machine: &mut Machine,
        name: &AppName,
        query: Query,
        now: Instant,
    ) -> Result<Result<View, Unknown>, Instant> {
        if let (Owner::Tenant, Some(why @ Unknown::Rejected(_))) = (self.owner, machine.failure()) {
            return Ok(Err(why.clone()));
        }
        let found = match machine.read(name, query, now) {
            Read::Ready(found) => found,
            Read::Failed(why) => return Ok(Err(why)),
            Read::Wait(until) => return Err(until),
        };
        let wanted = self.wanted.borrow();
        let progress = self.progress.borrow();
        let is_remote = self.remote.is_some();
        let local = LocalServices::new(&wanted, &progress, is_remote, found.stale_for.is_some());
        Ok(Ok(View {
            listing: found.entry.listing(&local, found.began_after),
            stale_for: found.stale_for,
            was_confirmed: found.was_confirmed,
            stamp: EntryVersion { changes: found.entry.version, as_of: found.as_of },
        }))
    }
}
