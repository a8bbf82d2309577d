//! Fills the cache and keeps it up to date, using one watch per 1,000 apps.
//!
//! A new app is *loaded* from the initial state of a short-lived watch. The long-lived watches are
//! then restarted to include the app.
//!
//! Draining an instance (taking it out of service) waits until every subscriber that watches the
//! app has acknowledged the change. All of the agent's watches use the same subscriber id, so the
//! agent counts as a subscriber as soon as it starts loading an app. The agent acknowledges a
//! revision only when every app is up to date with that revision, including apps that are still
//! loading. See invariant S20 in ARCHITECTURE.md.

mod acks;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::pending;
use std::mem::{discriminant, take};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use acks::Reported;
use futures::FutureExt;
use futures::future::select_all;
use parking_lot::Mutex;
use roster_client::{
    Action, Call, Client, Error, Event, Instance, Item, Revision, Watch, WatchRequest,
};
use roster_registry::names::{AppName, InstanceId};
use roster_util::leaky_bucket::LeakyBucket;
use roster_wire::app::{AppLookup, AppView};
use roster_wire::query::VALUES_MAX;
use roster_world::wall_ms;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::listing::{Listed, Policy};
use super::{App, Cache, DATACENTER_FOR, Entry, Round, Stage, State, Unknown, key_of};
use crate::downstreams::Downstreams;
use crate::tasks::FLUSH_TIMEOUT;

/// Maximum number of app names that the agent looks up in one request.
const NAMES_AT_ONCE: usize = 400;

/// Maximum total size of the app names in one URL query string.
const QUERY_BYTES_MAX: usize = 56 * 1024;

/// Maximum length of a DNS label, in bytes. App names that exceed this length are looked up with a
/// lower priority, because long names quickly fill up a lookup request.
const LABEL_BYTES_MAX: usize = 63;

/// How many lookup requests for unknown apps may be sent in a burst. After the burst, one such
/// request is allowed per [`MISS_EVERY`]. This rate limit bounds the load that queries for random
/// names put on the nodes.
const MISSES_AT_ONCE: u32 = 10;
const MISS_EVERY: Duration = Duration::from_millis(100);

/// Range of the random interval, in milliseconds, at which all cached app names are resolved again.
/// A new app may have the same name as a cached app except for letter case, and watches would not
/// report that new app.
const LOOK_UP_EVERY_MS: Range<u64> = 30_000..60_000;

/// How long the client keeps retrying a failed request during a round.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for loading the instances of new apps.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before retrying a failed round or watch.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Debounce interval for restarting the watches after the set of apps changes.
const REGROUP_AFTER: Duration = Duration::from_millis(50);

const SHRINK_EVERY: Duration = Duration::from_secs(1);

/// How often to check whether a failing remote cluster has recovered.
const PROBE_AFTER: Duration = Duration::from_secs(5);

pub(crate) struct CacheUpdater {
    cache: Arc<Cache>,
    client: Client,
    subscriber: String,
    downstreams: Arc<Downstreams>,
    acks: Mutex<JoinSet<Result<(), Error>>>,
    reported: Mutex<Reported>,
}

/// An update from a watch, with its events grouped into complete revisions.
enum Update {
    InitialState(Revision, Vec<Event>),
    Changes(Revision, Vec<Event>),
    Bookmark(Revision),
    AckRequested(Revision),
    Interrupted { endpoint: String, why: String },
}

impl CacheUpdater {
    pub fn new(cache: Arc<Cache>, client: Client, downstreams: Arc<Downstreams>) -> Self {
        // A remote may point at the local cluster. Use a distinct id, because two subscribers with
        // the same id would acknowledge on each other's behalf.
        let subscriber = match &cache.remote {
            Some(remote) => format!("{}-{remote}", downstreams.subscriber),
            None => downstreams.subscriber.clone(),
        };
        Self {
            cache,
            client,
            subscriber,
            downstreams,
            acks: Mutex::default(),
            reported: Mutex::default(),
        }
    }

    pub async fn run(self, stop: CancellationToken) {
        let all = async {
            tokio::join!(self.look_up(), self.watch(), self.tidy(), self.announce(), self.release())
        };
        let stopped = async {
            stop.cancelled().await;
            // Report while the watch is still open, so that the nodes wait for these xDS clients
            // to reconnect.
            self.report_changes();
            let acks = take(&mut *self.acks.lock());
            if !self.downstreams.is_empty() {
                drop(timeout(FLUSH_TIMEOUT, acks.join_all()).await);
            }
        };
        tokio::select! {
            _ = all => {}
            () = stopped => {}
        }
        if self.cache.stats().apps > 0 && self.downstreams.is_empty() {
            // Otherwise drains would wait a full lease for this agent to reconnect.
            drop(timeout(FLUSH_TIMEOUT, self.client.unsubscribe(&self.subscriber)).await);
        }
    }

    async fn tidy(&self) {
        let mut own_app = self.own_app();
        let mut was_rejected = false;
        let mut stale_apps = BTreeSet::new();
        loop {
            let until = Instant::now() + Duration::from_millis(fastrand::u64(LOOK_UP_EVERY_MS));
            while Instant::now() < until {
                if let Some(datacenter) = &self.cache.remote {
                    self.probe(datacenter, &mut was_rejected);
                }
                sleep(SHRINK_EVERY).await;
                self.cache.shrink();
                self.log_staleness(&mut stale_apps);
                if std::mem::replace(&mut own_app, self.own_app()) != own_app {
                    self.cache.regrouped.notify_one();
                }
                self.downstreams.count_down();
                self.report_changes();
            }
            self.want_all();
            self.report_again();
        }
    }

    /// Logs the apps that have become stale or fresh since `previous` was last updated.
    fn log_staleness(&self, previous: &mut BTreeSet<AppName>) {
        if !tracing::enabled!(tracing::Level::DEBUG) {
            return;
        }
        let now = Instant::now();
        let state = self.cache.state.lock();
        let apps = state.entries.values().flat_map(|entry| &entry.apps);
        let stale = apps.filter(|(_, app)| app.stale_for(now).is_some());
        let stale = BTreeSet::from_iter(stale.map(|(name, _)| name.clone()));
        let datacenter = self.cache.remote.as_deref();
        for app in stale.difference(previous) {
            tracing::debug!(
                datacenter,
                app = app.as_str(),
                "the app's cached data is stale: no node has recently confirmed that it is current"
            );
        }
        for app in previous.difference(&stale) {
            tracing::debug!(datacenter, app = app.as_str(), "cached app is no longer stale");
        }
        *previous = stale;
    }

    /// Periodically checks a remote cluster and its token, so that problems show up before a
    /// failover.
    fn probe(&self, datacenter: &str, was_rejected: &mut bool) {
        let names = self.cache.stats().rejected_names;
        if !std::mem::replace(was_rejected, names > 0) && names > 0 {
            tracing::warn!(datacenter, names, "the token cannot read some of the requested apps");
        }
        let mut state = self.cache.state.lock();
        let pause = if state.failure.is_some() { PROBE_AFTER } else { DATACENTER_FOR };
        if state.round_began_at.is_none()
            && state.round_ended_at.is_none_or(|at| at.elapsed() >= pause)
        {
            state.wants_datacenter = true;
            self.cache.wants.notify_one();
        }
    }

    fn want_all(&self) {
        for entry in self.cache.state.lock().entries.values_mut() {
            if entry.is_pinned || !entry.apps.is_empty() {
                entry.wanted_at.get_or_insert_with(Instant::now);
            }
        }
        self.cache.wants.notify_one();
    }

    /// Waits for names that need a lookup, and looks them up in rounds. Only one round runs at a
    /// time.
    async fn look_up(&self) {
        let client = self.client.retrying_for(RETRY_TIMEOUT);
        let mut misses = LeakyBucket::new(Instant::now());
        let datacenter = self.cache.remote.as_deref();
        loop {
            let Some((number, keys)) = self.cache.state.lock().begin_round() else {
                self.cache.wants.notified().await;
                continue;
            };
            let failure = self.round(&client, &keys, true).await.err();
            let is_outage = failure.as_ref().is_some_and(|why| !why.is_access_denied());
            let unknown = self.cache.state.lock().unknown_of(&keys);
            if is_outage && (!unknown.is_empty() || self.cache.datacenter.borrow().is_err()) {
                // Without a leader, a stale read from a node is better than no data.
                drop(self.round(&client.stale(), &unknown, false).await);
            }
            let failure = failure.map(|why| {
                let unknown = if is_outage { Unknown::Unreachable } else { Unknown::Rejected };
                unknown(why.to_string())
            });
            let before = self.cache.state.lock().failure.as_ref().map(discriminant);
            let has_missed = self.end_round(number, &keys, failure.clone());
            self.acknowledge(&mut self.cache.state.lock());
            match &failure {
                same if same.as_ref().map(discriminant) == before => {}
                Some(Unknown::Rejected(why) | Unknown::Unreachable(why)) => {
                    tracing::warn!(datacenter, error = %why, "cannot update the cache; retrying");
                }
                None => tracing::info!(datacenter, "the cache is receiving updates again"),
            }
            if failure.is_some() {
                sleep(RETRY_AFTER).await;
            } else if has_missed {
                misses.charge(Instant::now(), MISS_EVERY);
                sleep_until(misses.ready_at(MISS_EVERY * MISSES_AT_ONCE)).await;
            }
        }
    }

    /// Looks up the apps whose names match `keys`, and loads any that are not cached yet.
    /// `is_current` must be false if `client` is configured to accept stale reads.
    async fn round(&self, client: &Client, keys: &[String], is_current: bool) -> Result<(), Error> {
        let call =
            keys.iter().fold(Call::get("/v1/app-lookup".into()), |it, key| it.query("app", key));
        let response = client.send(call).await?;
        let AppLookup { mut names, began_after, datacenter } = response.json()?;
        let before = self.cache.datacenter.send_replace(Ok(datacenter.clone()));
        if before.ok().as_ref() != Some(&datacenter) {
            if let Some(name) = self.cache.remote.as_ref().filter(|name| **name != datacenter) {
                tracing::warn!(
                    configured = name,
                    reported = datacenter,
                    "the cluster given with --remote reports a different datacenter name than the \
                     configured one; check the node addresses in that option"
                );
            }
            self.cache.changed.notify_one();
        }
        let mut new = Vec::new();
        {
            let mut state = self.cache.state.lock();
            state.looked_up_at = Some(Instant::now());
            state.wants_datacenter = false;
            for (key, apps) in &mut names {
                apps.retain(|app, _| key_of(app) == *key);
                let is_new =
                    |app: &&String| state.app(app).is_none_or(|it| it.stage == Stage::Restored);
                new.extend(apps.keys().filter(is_new).cloned());
            }
            let at_least = response.revision.filter(|_| is_current).unwrap_or_default();
            state.loading = (!new.is_empty()).then_some(at_least);
        }
        let loaded = self.load(client, &new).await;
        let mut state = self.cache.state.lock();
        state.loading = None;
        let mut loaded = loaded?;
        if std::mem::replace(&mut state.began_after, began_after) != began_after {
            state.entries.values_mut().for_each(|entry| entry.touch(began_after));
        }
        for key in keys {
            let Some(entry) = state.entries.get_mut(key) else { continue };
            let found = names.remove(key);
            entry.is_readable = found.is_some();
            let count = entry.apps.len();
            let found = found.unwrap_or_default();
            entry.apps.retain(|app, _| found.contains_key(app.as_str()));
            let mut has_changed = entry.apps.len() != count;
            for (name, expected) in &found {
                let Ok(name) = AppName::new(name) else { continue };
                if let Some(app) = loaded.remove(name.as_str()) {
                    let confirmed = is_current.then(Instant::now);
                    entry.apps.insert(name.clone(), App { stage: Stage::Loaded, confirmed, ..app });
                    has_changed = true;
                }
                entry.apps.entry(name).and_modify(|app| app.expected = *expected);
            }
            if has_changed {
                entry.touch(found.into_values().max().unwrap_or_default());
                self.cache.regroup();
            }
        }
        Ok(())
    }

    /// Records the result of a round and wakes the readers. Returns true if any of the names
    /// matched no app.
    fn end_round(&self, number: u64, keys: &[String], failure: Option<Unknown>) -> bool {
        if let Some(why) = failure.clone().filter(|_| self.cache.datacenter.borrow().is_err()) {
            self.cache.datacenter.send_modify(|it| *it = Err(why));
        }
        let mut state = self.cache.state.lock();
        let mut has_missed = false;
        state.round_began_at = None;
        state.round_ended_at = Some(Instant::now());
        state.failure.clone_from(&failure);
        for key in keys {
            let Some(entry) = state.entries.get_mut(key) else { continue };
            let unreadable =
                || Unknown::Rejected(format!("the token needs the grant \"read {key}\""));
            let failure = failure.clone().or_else(|| (!entry.is_readable).then(unreadable));
            match &failure {
                None => {
                    entry.verified = number;
                    entry.wanted_at = None;
                }
                // Drop the apps, because drains do not wait for an agent that may not watch them.
                Some(Unknown::Rejected(_)) => {
                    if !take(&mut entry.apps).is_empty() {
                        self.cache.regroup();
                    }
                    entry.verified = 0;
                    entry.wanted_at = None;
                    entry.made_with = None;
                }
                Some(Unknown::Unreachable(_)) if !entry.apps.is_empty() || entry.is_pinned => {}
                Some(Unknown::Unreachable(_)) => entry.wanted_at = None,
            }
            tracing::debug!(
                datacenter = self.cache.remote.as_deref(),
                name = key,
                round = number,
                apps = entry.apps.len(),
                instances = entry.apps.values().map(|app| app.instances.len()).sum::<usize>(),
                error = failure.as_ref().map(tracing::field::display),
                "cache lookup finished"
            );
            has_missed |= entry.apps.is_empty();
            entry.last_round = Some(Round { number, ended_at: Instant::now(), failure });
            entry.updates.send_replace(());
        }
        has_missed
    }

    fn request(&self, apps: &[String], from: Option<Revision>) -> WatchRequest {
        let kinds = vec!["app".into(), "instance".into()];
        let subscriber = Some(self.subscriber.clone());
        let subscriber_app = self.own_app();
        WatchRequest {
            apps: apps.into(),
            kinds,
            from,
            restart: true,
            subscriber,
            subscriber_app,
            ..WatchRequest::default()
        }
    }

    /// Returns the app that this host's services belong to, if they all belong to the same one.
    /// Otherwise the agent cannot tell which app is making the queries.
    fn own_app(&self) -> Option<String> {
        let wanted = self.cache.wanted.borrow();
        let ((first, _), (last, _)) =
            wanted.instances.keys().next().zip(wanted.instances.keys().next_back())?;
        (first == last).then(|| first.clone())
    }

    /// Fetches the current instances and policies of `apps`.
    async fn load(&self, client: &Client, apps: &[String]) -> Result<BTreeMap<String, App>, Error> {
        let load = async {
            let mut loaded = BTreeMap::new();
            for apps in in_queries(apps) {
                let mut watch = client.watch(self.request(apps, None));
                let (revision, events) = loop {
                    if let Update::InitialState(at, events) = next_update(&mut watch).await? {
                        break (at, events);
                    }
                };
                loaded.extend(by_app(apps, revision, &events));
            }
            Ok(loaded)
        };
        let late = |_| Error::Background(format!("no list of instances within {LOAD_TIMEOUT:?}"));
        timeout(LOAD_TIMEOUT, load).await.map_err(late)?
    }

    /// Watches the loaded apps, and restarts the watches whenever the set of apps changes.
    async fn watch(&self) {
        loop {
            let watch_all = async {
                let apps = self.cache.state.lock().begin_watches();
                if apps.is_empty() {
                    return pending().await;
                }
                let watches = in_queries(&apps).map(|apps| self.watch_apps(apps).boxed());
                let Err(why) = select_all(watches).await.0;
                let datacenter = self.cache.remote.as_deref();
                tracing::debug!(datacenter, error = %why, "cache subscription failed; retrying");
                if !why.is_retryable() {
                    // A lookup will show which apps the token can no longer read.
                    self.want_all();
                }
                sleep(RETRY_AFTER).await;
            };
            let regrouped = async {
                self.cache.regrouped.notified().await;
                sleep(REGROUP_AFTER).await;
                // The next watch already includes any apps that were added during the delay.
                self.cache.regrouped.notified().now_or_never();
            };
            tokio::select! {
                () = watch_all => {}
                () = regrouped => {}
            }
        }
    }

    async fn watch_apps(&self, apps: &[String]) -> Result<Infallible, Error> {
        let from = self.cache.state.lock().oldest_of(apps);
        let mut watch = self.client.watch(self.request(apps, from));
        let datacenter = self.cache.remote.as_deref();
        tracing::debug!(datacenter, ?apps, from = from.map(|it| it.0), "cache subscribing to apps");
        let mut is_new = true;
        loop {
            let update = next_update(&mut watch).await?;
            let mut state = self.cache.state.lock();
            match update {
                Update::InitialState(revision, events) => {
                    for (name, App { instances, policy, .. }) in by_app(apps, revision, &events) {
                        tracing::debug!(
                            datacenter,
                            app = name,
                            instances = instances.len(),
                            revision = revision.0,
                            "the cache received the app's full instance list"
                        );
                        state.change(&name, revision, |it| {
                            it.instances = instances;
                            it.policy = policy;
                        });
                    }
                    state.confirm(apps, revision);
                    drop(state);
                    self.cache.changed.notify_one();
                    // The watch may have connected to a different cluster, so look up all names
                    // again.
                    self.want_all();
                }
                // A restarting instance is deleted and re-added in one revision. Apply both events
                // together, so that no query sees the gap.
                Update::Changes(revision, events) => {
                    for event in &events {
                        tracing::debug!(
                            datacenter,
                            app = event.app,
                            kind = event.kind,
                            id = event.id,
                            action = ?event.action,
                            state = event.value_as::<Instance>().map(|it| it.state.to_string()),
                            revision = revision.0,
                            "cache received an update"
                        );
                    }
                    for app in BTreeSet::from_iter(events.iter().filter_map(|it| it.app.as_ref())) {
                        let own = events.iter().filter(|event| event.app.as_ref() == Some(app));
                        state.change(app, revision, |known| {
                            own.for_each(|it| known.apply(it, true));
                        });
                    }
                    self.cache.changed.notify_one();
                }
                Update::Interrupted { endpoint, why } => {
                    tracing::debug!(
                        datacenter,
                        endpoint,
                        error = why,
                        "cache subscription interrupted; reconnecting"
                    );
                    is_new = true;
                    self.cache.moved.notify_waiters();
                }
                Update::Bookmark(revision) => {
                    state.confirm(apps, revision);
                    self.acknowledge(&mut state);
                    drop(state);
                    // The node that serves a new watch does not know this agent's xDS clients yet.
                    if take(&mut is_new) {
                        self.report_again();
                    }
                }
                Update::AckRequested(revision) => {
                    state.confirm(apps, revision);
                    let (oldest, newest) = state.owed.unwrap_or((revision, revision));
                    state.owed = Some((oldest.min(revision), newest.max(revision)));
                    self.acknowledge(&mut state);
                }
            }
        }
    }
}

impl State {
    fn app(&self, name: &str) -> Option<&App> {
        self.entries.get(&key_of(name))?.apps.get(name)
    }

    /// Starts a round. Returns its number and the names to look up, or `None` if no lookup is
    /// needed. The round also includes names that will need a lookup soon.
    fn begin_round(&mut self) -> Option<(u64, Vec<String>)> {
        if !take(&mut self.wants_datacenter) {
            self.entries.values().find(|entry| entry.wanted_at.is_some())?;
        }
        let is_due = |entry: &Entry| {
            entry.wanted_at.is_some()
                || if entry.apps.is_empty() {
                    entry.is_awaited()
                } else {
                    entry.verified < self.floor
                }
        };
        let mut due = Vec::from_iter(self.entries.iter().filter(|(_, entry)| is_due(entry)));
        due.sort_by_key(|(key, it)| {
            let low_priority = (!it.is_pinned && !it.is_awaited(), key.len() > LABEL_BYTES_MAX);
            let as_new = it.apps.is_empty().then_some(low_priority);
            let last = it.last_round.as_ref().map(|round| round.number);
            (it.wanted_at.is_none(), as_new, last, it.wanted_at)
        });
        let keys = Vec::from_iter(due.into_iter().take(NAMES_AT_ONCE).map(|(key, _)| key.clone()));
        let keys = in_queries(&keys).next().unwrap_or_default().into();
        self.round += 1;
        self.round_began_at = Some(Instant::now());
        Some((self.round, keys))
    }

    fn unknown_of(&self, keys: &[String]) -> Vec<String> {
        let is_unknown =
            |key: &&String| self.entries.get(*key).is_some_and(|it| it.apps.is_empty());
        keys.iter().filter(is_unknown).cloned().collect()
    }

    /// Marks all loaded apps as watched, and returns their names.
    fn begin_watches(&mut self) -> Vec<String> {
        let all = self.entries.values_mut().flat_map(|entry| &mut entry.apps);
        let watch = |(name, app): (&AppName, &mut App)| {
            app.stage = Stage::Watched;
            name.to_string()
        };
        all.filter(|(_, app)| app.stage != Stage::Restored).map(watch).collect()
    }

    /// Returns the revision from which a watch must resume so that none of `apps` misses a change.
    fn oldest_of(&self, apps: &[String]) -> Option<Revision> {
        apps.iter().filter_map(|name| Some(self.app(name)?.as_of)).min()
    }

    /// Applies the change at `revision` to a watched app, unless the app has already reached that
    /// revision.
    fn change(&mut self, name: &str, revision: Revision, change: impl FnOnce(&mut App)) {
        let Some(entry) = self.entries.get_mut(&key_of(name)) else { return };
        let is_lagging = |app: &&mut App| app.stage == Stage::Watched && app.as_of < revision;
        let Some(app) = entry.apps.get_mut(name).filter(is_lagging) else { return };
        change(app);
        app.as_of = revision;
        entry.touch(revision);
    }

    /// Records that the watch has delivered all changes to `apps` up to `revision`.
    fn confirm(&mut self, apps: &[String], revision: Revision) {
        let now = Instant::now();
        for name in apps {
            let Some(entry) = self.entries.get_mut(&key_of(name)) else { continue };
            let app = entry.apps.get_mut(name.as_str());
            let Some(app) = app.filter(|app| app.stage == Stage::Watched) else { continue };
            if app.as_of < app.expected {
                entry.updates.send_replace(());
            }
            app.as_of = app.as_of.max(revision);
            app.confirmed = Some(now);
        }
    }
}

/// Splits `names` into chunks that each fit into one URL query string.
fn in_queries(mut names: &[String]) -> impl Iterator<Item = &[String]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = names.iter().take(VALUES_MAX).take_while(|name| {
            let encoded = form_urlencoded::byte_serialize(name.as_bytes());
            bytes += "&app=".len() + encoded.map(str::len).sum::<usize>();
            bytes <= QUERY_BYTES_MAX
        });
        let count = fitting.count();
        names.split_off(..count).filter(|part| !part.is_empty())
    })
}

/// Reads the next complete update from a watch. Not cancel safe.
async fn next_update(watch: &mut Watch) -> Result<Update, Error> {
    let mut events = Vec::new();
    loop {
        return Ok(match watch.next().await? {
            Item::InitialStateBegin { .. } => {
                events.clear();
                continue;
            }
            Item::InitialStateEnd { revision, .. } => Update::InitialState(revision, events),
            Item::Changed(event) if !event.more => {
                let revision = event.revision;
                events.push(event);
                Update::Changes(revision, events)
            }
            Item::Listed(event) | Item::Changed(event) => {
                events.push(event);
                continue;
            }
            Item::Bookmark { revision, .. } => Update::Bookmark(revision),
            Item::AckRequested { revision, .. } => Update::AckRequested(revision),
            Item::Interrupted { endpoint, why, .. } => Update::Interrupted { endpoint, why },
            _ => continue,
        });
    }
}

/// Builds the cached state of each app from a watch's initial state.
fn by_app(apps: &[String], as_of: Revision, events: &[Event]) -> BTreeMap<String, App> {
    let mut apps =
        BTreeMap::from_iter(apps.iter().map(|app| (app.clone(), App { as_of, ..App::default() })));
    for event in events {
        if let Some(app) = event.app.as_ref().and_then(|app| apps.get_mut(app)) {
            app.apply(event, false);
        }
    }
    apps
}

impl App {
    /// Applies a watch event. `is_change` is false if the event is part of an initial state.
    fn apply(&mut self, event: &Event, is_change: bool) {
        if event.kind == "app" {
            match event.value_as::<AppView>() {
                Some(app) => self.policy = app.into(),
                None if event.action == Action::Delete => self.policy = Policy::default(),
                None => tracing::warn!(
                    app = event.app,
                    "cannot parse the app's new policy, so it is ignored; upgrade this agent"
                ),
            }
            return;
        }
        let before = self.instances.remove(event.id.as_str());
        let put = event.value_as::<Instance>().filter(|_| event.action == Action::Put);
        let Some((instance, id)) = put.zip(InstanceId::new(&event.id).ok()) else { return };
        let mut listed = Listed::from(instance);
        if is_change {
            let incarnation = listed.instance.incarnation;
            let served = before
                .filter(|it| it.state.is_in_service() && it.instance.incarnation == incarnation);
            listed.serving_since_ms = served.map_or_else(wall_ms, |it| it.serving_since_ms);
        }
        self.instances.insert(id, listed);
    }
}
