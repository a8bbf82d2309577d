//! Fills the cache, and keeps it up to date by one watch, however many apps it has.
//!
//! A new app is *loaded* by the initial state of a short watch, and then the lasting one begins again
//! with all apps. Both are the same subscriber, so drains wait for this agent from the first moment.
//! Between the two, nothing is acknowledged (invariant S20).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::pending;
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use roster_client::{
    Action, Call, Client, Error, Event, Instance, Item, Revision, Watch, WatchRequest,
};
use roster_registry::names::{AppName, InstanceId};
use roster_wire::app::SpellingList;
use roster_wire::consul::SETTLES_IN;
use roster_wire::scalar::Millis;
use roster_wire::subscriber::LEASE;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::listing::Instances;
use super::{
    App, Cache, Entry, QUERY_BYTES_MAX, Round, Stage, State, Unknown, key_of, query_bytes,
};
use crate::FLUSH_TIMEOUT;

/// Maximum number of names in a round. Each may have several apps, which must fit into one query.
const NAMES_AT_ONCE: usize = 100;
const NAME_BYTES_AT_ONCE: usize = QUERY_BYTES_MAX / 8;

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

pub(crate) struct Follower {
    cache: Arc<Cache>,
    client: Client,
    subscriber: String,
}

/// What a watch says, in whole revisions.
enum Update {
    InitialState(Revision, Vec<Event>),
    Changes(Revision, Vec<Event>),
    Bookmark(Revision),
    AckRequested(Revision),
}

impl Follower {
    pub fn new(cache: Arc<Cache>, client: Client, subscriber: String) -> Self {
        Self { cache, client, subscriber }
    }

    pub async fn run(self, stop: CancellationToken) {
        let all = async { tokio::join!(self.look_up(), self.watch(), self.tidy()) };
        stop.run_until_cancelled(all).await;
        if self.cache.figures().apps > 0 {
            // Otherwise drains wait a lease for its return.
            drop(timeout(FLUSH_TIMEOUT, self.client.unsubscribe(&self.subscriber)).await);
        }
    }

    async fn tidy(&self) {
        let mut own_app = self.own_app();
        loop {
            let until = Instant::now() + Duration::from_millis(fastrand::u64(LOOK_UP_EVERY_MS));
            while Instant::now() < until {
                sleep(SHRINK_EVERY).await;
                self.cache.shrink();
                if std::mem::replace(&mut own_app, self.own_app()) != own_app {
                    self.cache.regrouped.notify_one();
                }
            }
            self.want_all();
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
        let (mut rested_at, mut was_failing) = (Instant::now(), false);
        loop {
            let Some((number, keys)) = self.cache.state.lock().begin_round() else {
                self.cache.wants.notified().await;
                continue;
            };
            let failure = self.round(&client, &keys, true).await.err();
            let is_outage = failure.as_ref().is_some_and(|why| !why.is_about_access());
            let unknown = self.cache.state.lock().unknown_of(&keys);
            if is_outage && !unknown.is_empty() {
                // Without a leader, what a node has in its memory is better than nothing.
                drop(self.round(&client.stale(), &unknown, false).await);
            }
            let has_missed = self.end_round(number, &keys, failure.as_ref());
            self.cache.shrink();
            match (&failure, std::mem::replace(&mut was_failing, failure.is_some())) {
                (Some(why), false) => {
                    tracing::warn!("the cache gets no news, and keeps trying: {why}");
                }
                (None, true) => tracing::info!("the cache gets news again"),
                (Some(_), true) | (None, false) => {}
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
            keys.iter().fold(Call::get("/v1/spellings".into()), |it, key| it.query("app", key));
        let SpellingList { mut names, began_after } = client.send(call).await?.json()?;
        let mut new = Vec::new();
        {
            let mut state = self.cache.state.lock();
            for (key, apps) in &mut names {
                apps.retain(|app, _| key_of(app) == *key);
                let is_new =
                    |app: &&String| state.app(app).is_none_or(|it| it.stage == Stage::Kept);
                new.extend(apps.keys().filter(is_new).cloned());
            }
            state.is_loading = !new.is_empty();
        }
        let loaded = self.load(client, new).await;
        let mut state = self.cache.state.lock();
        state.is_loading = false;
        let (as_of, mut loaded) = loaded?;
        if std::mem::replace(&mut state.began_after, began_after) != began_after {
            state.entries.values_mut().for_each(|entry| entry.touch(began_after));
        }
        for key in keys {
            let Some(entry) = state.entries.get_mut(key) else { continue };
            let found = names.remove(key);
            let (count, is_known) = (entry.apps.len(), found.is_some());
            let found = found.unwrap_or_default();
            entry.apps.retain(|app, _| found.contains_key(app.as_str()));
            let mut has_changed = entry.apps.len() != count;
            for (name, expected) in &found {
                let Ok(name) = AppName::new(name) else { continue };
                if let Some(instances) = loaded.remove(name.as_str()) {
                    let confirmed = is_current.then(Instant::now);
                    let app =
                        App { instances, stage: Stage::Loaded, as_of, confirmed, ..App::default() };
                    entry.apps.insert(name.clone(), app);
                    has_changed = true;
                }
                entry.apps.entry(name).and_modify(|app| app.expected = *expected);
            }
            // A node that is behind cannot say that there is no such app.
            entry.is_known = is_known && (is_current || !entry.apps.is_empty());
            if has_changed {
                entry.touch(found.into_values().max().unwrap_or_default());
                self.cache.regroup();
            }
        }
        Ok(())
    }

    /// Tells the readers how a round has ended. Returns whether a name has no app.
    fn end_round(&self, number: u64, keys: &[String], failure: Option<&Error>) -> bool {
        let (mut state, mut has_missed) = (self.cache.state.lock(), false);
        for key in keys {
            let Some(entry) = state.entries.get_mut(key) else { continue };
            let failure = match failure {
                None if entry.is_known => None,
                None => Some(Unknown::Refused(format!("it needs the grant \"read {key}\""))),
                Some(why) if why.is_about_access() => Some(Unknown::Refused(why.to_string())),
                Some(why) => Some(Unknown::Unreachable(why.to_string())),
            };
            match &failure {
                None => (entry.verified, entry.wanted_at) = (number, None),
                // Drains do not wait for an agent that may not follow the app.
                Some(Unknown::Refused(_)) => {
                    if !take(&mut entry.apps).is_empty() {
                        self.cache.regroup();
                    }
                    (entry.is_known, entry.verified, entry.wanted_at) = (false, 0, None);
                    entry.made_with = None;
                }
                Some(Unknown::Unreachable(_)) if entry.is_known || entry.is_pinned => {}
                Some(Unknown::Unreachable(_)) => entry.wanted_at = None,
            }
            has_missed |= entry.apps.is_empty();
            entry.last_round = Some(Round { number, ended_at: Instant::now(), failure });
            entry.news.send_replace(());
        }
        has_missed
    }

    fn request(&self, apps: Vec<String>, from: Option<Revision>) -> WatchRequest {
        let (kinds, subscriber) = (vec!["instance".into()], Some(self.subscriber.clone()));
        let subscriber_app = self.own_app();
        WatchRequest {
            apps,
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

    /// Returns the instances of some apps, and their revision.
    async fn load(
        &self,
        client: &Client,
        apps: Vec<String>,
    ) -> Result<(Revision, BTreeMap<String, Instances>), Error> {
        if apps.is_empty() {
            return Ok(Default::default());
        }
        let mut watch = client.watch(self.request(apps.clone(), None));
        let load = async {
            loop {
                if let Update::InitialState(revision, events) = next_update(&mut watch).await? {
                    return Ok((revision, by_app(apps, &events)));
                }
            }
        };
        let late = |_| Error::Background(format!("no list of instances within {LOAD_TIMEOUT:?}"));
        timeout(LOAD_TIMEOUT, load).await.map_err(late)?
    }

    /// Follows the apps that are loaded, and begins again whenever they are others.
    async fn watch(&self) {
        let mut acks = JoinSet::new();
        loop {
            let follow = async {
                let Err(why) = self.follow(&mut acks).await;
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

    async fn follow(&self, acks: &mut JoinSet<Result<(), Error>>) -> Result<Infallible, Error> {
        let (apps, from) = self.cache.state.lock().begin_watch();
        if apps.is_empty() {
            return pending().await;
        }
        let mut watch = self.client.watch(self.request(apps.clone(), from));
        loop {
            let update = next_update(&mut watch).await?;
            let mut state = self.cache.state.lock();
            match update {
                Update::InitialState(revision, events) => {
                    for (app, instances) in by_app(apps.clone(), &events) {
                        state.change(&app, revision, |known| *known = instances);
                    }
                    state.confirm(revision);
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
                        state.change(app, revision, |known| own.for_each(|it| apply(known, it)));
                    }
                    self.cache.changed.notify_one();
                }
                Update::Bookmark(revision) => state.confirm(revision),
                // The node asks again if this fails or is left out. Changes must not wait for it.
                Update::AckRequested(revision) => {
                    let Some(settling) = state.may_acknowledge() else { continue };
                    while acks.try_join_next().is_some() {}
                    let (client, id) = (self.client.clone(), self.subscriber.clone());
                    acks.spawn(async move {
                        client.acknowledge_for_others(&id, revision, settling).await
                    });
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
        self.entries.values().find(|entry| entry.wanted_at.is_some())?;
        let is_due = |entry: &Entry| {
            let is_awaited = entry.news.receiver_count() > 0;
            entry.wanted_at.is_some()
                || if entry.apps.is_empty() { is_awaited } else { entry.verified < self.floor }
        };
        let mut due = Vec::from_iter(self.entries.iter().filter(|(_, entry)| is_due(entry)));
        due.sort_by_key(|(_, it)| {
            let last = it.last_round.as_ref().map(|round| round.number);
            (it.wanted_at.is_none(), it.apps.is_empty(), last, it.wanted_at)
        });
        let mut bytes = 0;
        let fitting = due.into_iter().take(NAMES_AT_ONCE).take_while(|(key, _)| {
            bytes += query_bytes(key);
            bytes <= NAME_BYTES_AT_ONCE
        });
        let keys = fitting.map(|(key, _)| key.clone()).collect();
        self.round += 1;
        Some((self.round, keys))
    }

    fn unknown_of(&self, keys: &[String]) -> Vec<String> {
        let is_unknown = |key: &&String| self.entries.get(*key).is_some_and(|it| !it.is_known);
        keys.iter().filter(is_unknown).cloned().collect()
    }

    /// Returns the apps of a new watch, and the revision from which none of them misses a change.
    fn begin_watch(&mut self) -> (Vec<String>, Option<Revision>) {
        let all = self.entries.values_mut().flat_map(|entry| &mut entry.apps);
        let (mut names, mut revisions) = (Vec::new(), Vec::new());
        for (name, app) in all.filter(|(_, app)| app.stage != Stage::Kept) {
            app.stage = Stage::Watched;
            names.push(name.to_string());
            revisions.push(app.as_of);
        }
        (names, revisions.into_iter().min())
    }

    /// Applies a revision to an app of the watch, unless it has that already.
    fn change(&mut self, name: &str, revision: Revision, change: impl FnOnce(&mut Instances)) {
        let Some(entry) = self.entries.get_mut(&key_of(name)) else { return };
        let lacks_it = |app: &&mut App| app.stage == Stage::Watched && app.as_of < revision;
        let Some(app) = entry.apps.get_mut(name).filter(lacks_it) else { return };
        change(&mut app.instances);
        app.as_of = revision;
        entry.touch(revision);
    }

    /// Notes that the watch has brought all changes up to a revision.
    fn confirm(&mut self, revision: Revision) {
        for entry in self.entries.values_mut() {
            for app in entry.apps.values_mut().filter(|app| app.stage == Stage::Watched) {
                if app.as_of < app.expected {
                    entry.news.send_replace(());
                }
                (app.as_of, app.confirmed) = (app.as_of.max(revision), Some(Instant::now()));
            }
        }
    }

    /// Returns the apps for whose changes clients of Consul wait; `None` if the watch does not speak for
    /// all apps.
    fn may_acknowledge(&self) -> Option<BTreeMap<String, Millis>> {
        let mut apps = self.entries.values().flat_map(|entry| entry.apps.values());
        if self.is_loading || apps.any(|app| app.stage != Stage::Watched) {
            return None;
        }
        let awaited =
            self.entries.values().filter(|it| it.awaited_at.is_some_and(|at| at.elapsed() < LEASE));
        let apps = awaited.flat_map(|entry| entry.apps.keys());
        Some(apps.map(|app| (app.to_string(), SETTLES_IN.into())).collect())
    }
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
            _ => continue,
        });
    }
}

/// Returns the instances of some apps by their initial state.
fn by_app(apps: Vec<String>, events: &[Event]) -> BTreeMap<String, Instances> {
    let mut apps = BTreeMap::from_iter(apps.into_iter().map(|app| (app, Instances::new())));
    for event in events {
        if let Some(instances) = event.app.as_ref().and_then(|app| apps.get_mut(app)) {
            apply(instances, event);
        }
    }
    apps
}

fn apply(instances: &mut Instances, event: &Event) {
    let put = event.value_as::<Instance>().filter(|_| event.action == Action::Put);
    match put.zip(InstanceId::new(&event.id).ok()) {
        Some((instance, id)) => instances.insert(id, instance.into()),
        None => instances.remove(event.id.as_str()),
    };
}
