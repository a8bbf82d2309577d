//! Fills the cache, and keeps it up to date by one watch for every 1,000 apps.
//!
//! A new app is *loaded* by the initial state of a short watch, and then the lasting ones begin again
//! with all apps. All are the same subscriber, so drains wait for this agent from the first moment. It
//! acknowledges a revision only when every app has it, also those that are being loaded (invariant S20).

mod acks;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::pending;
use std::mem::{discriminant, take};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use acks::Told;
use futures::FutureExt;
use futures::future::select_all;
use parking_lot::Mutex;
use roster_client::{
    Action, Call, Client, Error, Event, Instance, Item, Revision, Watch, WatchRequest,
};
use roster_registry::names::{AppName, InstanceId};
use roster_wire::app::{AppLookup, AppView};
use roster_wire::query::VALUES_MAX;
use roster_world::wall_ms;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::listing::{Listed, Policy};
use super::{App, Cache, DATACENTER_FOR, Entry, Round, Stage, State, Unknown, key_of};
use crate::FLUSH_TIMEOUT;
use crate::callers::Callers;

/// Maximum number of names in a round.
const NAMES_AT_ONCE: usize = 400;

/// Maximum size of the names in a query.
const QUERY_BYTES_MAX: usize = 56 * 1024;

/// Longer names are no DNS labels, and wait behind the others in a flood: few fit into a query.
const LABEL_BYTES_MAX: usize = 63;

/// This many rounds with a name that has no app may come in quick succession, and from then on one per
/// [`MISS_EVERY`]. That bounds what random names cost the nodes.
const MISSES_AT_ONCE: u32 = 10;
const MISS_EVERY: Duration = Duration::from_millis(100);

/// Time after which all names are looked up again, in milliseconds, since no watch tells of a new app
/// with another spelling.
const LOOK_UP_EVERY_MS: Range<u64> = 30_000..60_000;

/// Time for which a round tries the nodes, the limit of a load, and the pause after a failure.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Time for which further new apps are awaited before the watch begins again.
const REGROUP_AFTER: Duration = Duration::from_millis(50);

const SHRINK_EVERY: Duration = Duration::from_secs(1);

/// Pause between two rounds that find out whether a remote cluster works again.
const PROBE_AFTER: Duration = Duration::from_secs(5);

pub(crate) struct Follower {
    cache: Arc<Cache>,
    client: Client,
    subscriber: String,
    callers: Arc<Callers>,
    acks: Mutex<JoinSet<Result<(), Error>>>,
    told: Mutex<Told>,
}

/// What a watch says, in whole revisions.
enum Update {
    InitialState(Revision, Vec<Event>),
    Changes(Revision, Vec<Event>),
    Bookmark(Revision),
    AckRequested(Revision),
    Interrupted,
}

impl Follower {
    pub fn new(cache: Arc<Cache>, client: Client, callers: Arc<Callers>) -> Self {
        // A remote cluster may be home once more, where two of one name would answer for each other.
        let subscriber = match &cache.remote {
            Some(remote) => format!("{}-{remote}", callers.subscriber),
            None => callers.subscriber.clone(),
        };
        Self { cache, client, subscriber, callers, acks: Mutex::default(), told: Mutex::default() }
    }

    pub async fn run(self, stop: CancellationToken) {
        let all = async {
            tokio::join!(self.look_up(), self.watch(), self.tidy(), self.announce(), self.release())
        };
        let stopped = async {
            stop.cancelled().await;
            // The watch must still be there, so that the nodes wait for the return of these callers.
            self.tell_news();
            let acks = take(&mut *self.acks.lock());
            if !self.callers.is_empty() {
                drop(timeout(FLUSH_TIMEOUT, acks.join_all()).await);
            }
        };
        tokio::select! {
            _ = all => {}
            () = stopped => {}
        }
        if self.cache.stats().apps > 0 && self.callers.is_empty() {
            // Otherwise drains wait a lease for its return.
            drop(timeout(FLUSH_TIMEOUT, self.client.unsubscribe(&self.subscriber)).await);
        }
    }

    async fn tidy(&self) {
        let mut own_app = self.own_app();
        let mut was_rejected = false;
        loop {
            let until = Instant::now() + Duration::from_millis(fastrand::u64(LOOK_UP_EVERY_MS));
            while Instant::now() < until {
                if let Some(datacenter) = &self.cache.remote {
                    self.probe(datacenter, &mut was_rejected);
                }
                sleep(SHRINK_EVERY).await;
                self.cache.shrink();
                if std::mem::replace(&mut own_app, self.own_app()) != own_app {
                    self.cache.regrouped.notify_one();
                }
                self.callers.count_down();
                self.tell_news();
            }
            self.want_all();
            self.tell_again();
        }
    }

    /// Finds out what is wrong with a remote cluster or its token, before a failover needs them.
    fn probe(&self, datacenter: &str, was_rejected: &mut bool) {
        let names = self.cache.stats().rejected_names;
        if !std::mem::replace(was_rejected, names > 0) && names > 0 {
            tracing::warn!(datacenter, names, "the token may not read all that callers ask for");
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

    /// Does one round after the other, while any name wants one.
    async fn look_up(&self) {
        let client = self.client.retrying_for(RETRY_TIMEOUT);
        let mut rested_at = Instant::now();
        let datacenter = self.cache.remote.as_deref();
        loop {
            let Some((number, keys)) = self.cache.state.lock().begin_round() else {
                self.cache.wants.notified().await;
                continue;
            };
            let failure = self.round(&client, &keys, true).await.err();
            let is_outage = failure.as_ref().is_some_and(|why| !why.is_about_access());
            let unknown = self.cache.state.lock().unknown_of(&keys);
            if is_outage && (!unknown.is_empty() || self.cache.datacenter.borrow().is_err()) {
                // Without a leader, what a node has in its memory is better than nothing.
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
                    tracing::warn!(datacenter, "the cache gets no news, and keeps trying: {why}");
                }
                None => tracing::info!(datacenter, "the cache gets news again"),
            }
            if failure.is_some() {
                sleep(RETRY_AFTER).await;
            } else if has_missed {
                rested_at = rested_at.max(Instant::now()) + MISS_EVERY;
                sleep_until(
                    rested_at.checked_sub(MISS_EVERY * MISSES_AT_ONCE).unwrap_or(rested_at),
                )
                .await;
            }
        }
    }

    /// Finds the apps of some names, and loads those that are new. `is_current` is false for a stale read.
    async fn round(&self, client: &Client, keys: &[String], is_current: bool) -> Result<(), Error> {
        let call =
            keys.iter().fold(Call::get("/v1/app-lookup".into()), |it, key| it.query("app", key));
        let response = client.send(call).await?;
        let AppLookup { mut names, began_after, datacenter } = response.json()?;
        let before = self.cache.datacenter.send_replace(Ok(datacenter.clone()));
        if before.ok().as_ref() != Some(&datacenter) {
            if let Some(name) = self.cache.remote.as_ref().filter(|name| **name != datacenter) {
                tracing::warn!(
                    "the nodes of {name} call their datacentre {datacenter}; check their addresses"
                );
            }
            self.cache.changed.notify_one();
        }
        let mut new = Vec::new();
        {
            let mut state = self.cache.state.lock();
            (state.looked_up_at, state.wants_datacenter) = (Some(Instant::now()), false);
            for (key, apps) in &mut names {
                apps.retain(|app, _| key_of(app) == *key);
                let is_new =
                    |app: &&String| state.app(app).is_none_or(|it| it.stage == Stage::Kept);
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

    /// Tells the readers how a round has ended. Returns whether a name has no app.
    fn end_round(&self, number: u64, keys: &[String], failure: Option<Unknown>) -> bool {
        if let Some(why) = failure.clone().filter(|_| self.cache.datacenter.borrow().is_err()) {
            self.cache.datacenter.send_modify(|it| *it = Err(why));
        }
        let mut state = self.cache.state.lock();
        let mut has_missed = false;
        (state.round_began_at, state.round_ended_at) = (None, Some(Instant::now()));
        state.failure.clone_from(&failure);
        for key in keys {
            let Some(entry) = state.entries.get_mut(key) else { continue };
            let unreadable = || Unknown::Rejected(format!("it needs the grant \"read {key}\""));
            let failure = failure.clone().or_else(|| (!entry.is_readable).then(unreadable));
            match &failure {
                None => (entry.verified, entry.wanted_at) = (number, None),
                // Drains do not wait for an agent that may not follow the app.
                Some(Unknown::Rejected(_)) => {
                    if !take(&mut entry.apps).is_empty() {
                        self.cache.regroup();
                    }
                    (entry.verified, entry.wanted_at, entry.made_with) = (0, None, None);
                }
                Some(Unknown::Unreachable(_)) if !entry.apps.is_empty() || entry.is_pinned => {}
                Some(Unknown::Unreachable(_)) => entry.wanted_at = None,
            }
            has_missed |= entry.apps.is_empty();
            entry.last_round = Some(Round { number, ended_at: Instant::now(), failure });
            entry.news.send_replace(());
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

    /// Returns the app of this host's services, if they have only one. Otherwise nothing tells who asks.
    fn own_app(&self) -> Option<String> {
        let wanted = self.cache.wanted.borrow();
        let ((first, _), (last, _)) =
            wanted.instances.keys().next().zip(wanted.instances.keys().next_back())?;
        (first == last).then(|| first.clone())
    }

    /// Returns some apps as they are now.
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

    /// Follows the apps that are loaded, and begins again whenever they are others.
    async fn watch(&self) {
        loop {
            let follow = async {
                let apps = self.cache.state.lock().begin_watches();
                if apps.is_empty() {
                    return pending().await;
                }
                let watches = in_queries(&apps).map(|apps| self.follow(apps).boxed());
                let Err(why) = select_all(watches).await.0;
                if !why.is_retryable() {
                    // The look-up finds out which apps the token has lost.
                    self.want_all();
                }
                sleep(RETRY_AFTER).await;
            };
            let regrouped = async {
                self.cache.regrouped.notified().await;
                sleep(REGROUP_AFTER).await;
                // The next watch has the apps that have come meanwhile.
                self.cache.regrouped.notified().now_or_never();
            };
            tokio::select! {
                () = follow => {}
                () = regrouped => {}
            }
        }
    }

    async fn follow(&self, apps: &[String]) -> Result<Infallible, Error> {
        let from = self.cache.state.lock().oldest_of(apps);
        let mut watch = self.client.watch(self.request(apps, from));
        let mut is_new = true;
        loop {
            let update = next_update(&mut watch).await?;
            let mut state = self.cache.state.lock();
            match update {
                Update::InitialState(revision, events) => {
                    for (name, App { instances, policy, .. }) in by_app(apps, revision, &events) {
                        state.change(&name, revision, |it| {
                            (it.instances, it.policy) = (instances, policy);
                        });
                    }
                    state.confirm(apps, revision);
                    drop(state);
                    self.cache.changed.notify_one();
                    // It may be another cluster.
                    self.want_all();
                }
                // An instance that restarts is deleted and put in one revision. No query may come
                // between the two.
                Update::Changes(revision, events) => {
                    for app in BTreeSet::from_iter(events.iter().filter_map(|it| it.app.as_ref())) {
                        let own = events.iter().filter(|event| event.app.as_ref() == Some(app));
                        state.change(app, revision, |known| {
                            own.for_each(|it| known.apply(it, true));
                        });
                    }
                    self.cache.changed.notify_one();
                }
                Update::Interrupted => {
                    is_new = true;
                    self.cache.moved.notify_waiters();
                }
                Update::Bookmark(revision) => {
                    state.confirm(apps, revision);
                    self.acknowledge(&mut state);
                    drop(state);
                    // The node of a new watch knows nothing of the callers.
                    if take(&mut is_new) {
                        self.tell_again();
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

    /// Returns the number and the names of the next round; `None` if no name wants one. Names that would
    /// want one soon come along.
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
            let is_doubtful = (!it.is_pinned && !it.is_awaited(), key.len() > LABEL_BYTES_MAX);
            let as_new = it.apps.is_empty().then_some(is_doubtful);
            let last = it.last_round.as_ref().map(|round| round.number);
            (it.wanted_at.is_none(), as_new, last, it.wanted_at)
        });
        let keys = Vec::from_iter(due.into_iter().take(NAMES_AT_ONCE).map(|(key, _)| key.clone()));
        let keys = in_queries(&keys).next().unwrap_or_default().into();
        (self.round, self.round_began_at) = (self.round + 1, Some(Instant::now()));
        Some((self.round, keys))
    }

    fn unknown_of(&self, keys: &[String]) -> Vec<String> {
        let is_unknown =
            |key: &&String| self.entries.get(*key).is_some_and(|it| it.apps.is_empty());
        keys.iter().filter(is_unknown).cloned().collect()
    }

    /// Returns the apps of the new watches.
    fn begin_watches(&mut self) -> Vec<String> {
        let all = self.entries.values_mut().flat_map(|entry| &mut entry.apps);
        let watch = |(name, app): (&AppName, &mut App)| {
            app.stage = Stage::Watched;
            name.to_string()
        };
        all.filter(|(_, app)| app.stage != Stage::Kept).map(watch).collect()
    }

    /// Returns the revision from which none of these apps misses a change.
    fn oldest_of(&self, apps: &[String]) -> Option<Revision> {
        apps.iter().filter_map(|name| Some(self.app(name)?.as_of)).min()
    }

    /// Applies a revision to an app of the watch, unless it has that already.
    fn change(&mut self, name: &str, revision: Revision, change: impl FnOnce(&mut App)) {
        let Some(entry) = self.entries.get_mut(&key_of(name)) else { return };
        let is_lagging = |app: &&mut App| app.stage == Stage::Watched && app.as_of < revision;
        let Some(app) = entry.apps.get_mut(name).filter(is_lagging) else { return };
        change(app);
        app.as_of = revision;
        entry.touch(revision);
    }

    /// Notes that the watch of these apps has brought all changes up to a revision.
    fn confirm(&mut self, apps: &[String], revision: Revision) {
        let now = Instant::now();
        for name in apps {
            let Some(entry) = self.entries.get_mut(&key_of(name)) else { continue };
            let app = entry.apps.get_mut(name.as_str());
            let Some(app) = app.filter(|app| app.stage == Stage::Watched) else { continue };
            if app.as_of < app.expected {
                entry.news.send_replace(());
            }
            (app.as_of, app.confirmed) = (app.as_of.max(revision), Some(now));
        }
    }
}

/// Splits names into parts that each fit into a query.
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

/// Not cancel safe.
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
            Item::Interrupted { .. } => Update::Interrupted,
            _ => continue,
        });
    }
}

/// Returns some apps by their initial state.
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
    /// Applies an event, which is a change or else a part of an initial state.
    fn apply(&mut self, event: &Event, is_change: bool) {
        if event.kind == "app" {
            match event.value_as::<AppView>() {
                Some(app) => self.policy = app.into(),
                None if event.action == Action::Delete => self.policy = Policy::default(),
                None => tracing::warn!(
                    app = event.app,
                    "the app's new policy cannot be read and has no effect here; upgrade this agent"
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
