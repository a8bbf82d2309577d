//! The instances of the apps that this host asks about, from which DNS, xDS and Consul's reads are
//! answered. The first question about a name has it looked up, and its apps fetched and followed. A
//! name that nobody asks about any more is dropped.
//!
//! This file has what is known and who waits for what. The `follower` talks to the nodes, in numbered
//! *rounds* of look-ups, and a `listing` is what a reader gets.

mod follower;
mod listing;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use follower::Follower;
use listing::{Instances, Own, Policy};
pub(crate) use listing::{Listed, Listing};
use parking_lot::Mutex;
use roster_client::Revision;
use roster_registry::limits::SPELLED_BYTES_MAX;
use roster_registry::names::AppName;
use roster_wire::subscriber::LEASE;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::callers::Stamp;
use crate::host::Wanted;
use crate::publish::Progress;

/// Time without a question after which a name is dropped, unless no node answers.
const IDLE_MAX: Duration = Duration::from_secs(10 * 60);

/// Time for which it is believed that a name has no app.
const ABSENT_FOR: Duration = Duration::from_secs(1);

/// Longest wait for the first look-up of a name, which is enough to pass a silent node, and for a later one.
const FIRST_WAIT: Duration = Duration::from_secs(3);
const REFRESH_WAIT: Duration = Duration::from_millis(500);

/// Age beyond which a question about the name of the datacentre has it looked up again.
const DATACENTER_FOR: Duration = Duration::from_secs(60);

/// Maximum number of apps, and of names without one. The least recently asked are dropped.
const APPS_MAX: usize = 10_000;
const ABSENT_MAX: usize = 1_000;

pub(crate) struct Cache {
    /// The name of the datacentre, unless it is home.
    pub remote: Option<String>,
    state: Mutex<State>,
    /// Notified when a name is to be looked up, and when the set of apps has changed.
    wants: Notify,
    regrouped: Notify,
    /// Notified when there is something new to keep.
    pub changed: Arc<Notify>,
    /// Wakes all that wait when a watch has left its node. A long poll would notice such a failure later.
    pub moved: Notify,
    /// The name of the cluster's datacentre, which each round brings.
    datacenter: watch::Sender<Result<String, Unknown>>,
    wanted: watch::Receiver<Arc<Wanted>>,
    progress: watch::Receiver<Progress>,
}

#[derive(Default)]
struct State {
    /// By [`key_of`] their names.
    entries: BTreeMap<String, Entry>,
    /// The number of the last round that has begun.
    round: u64,
    /// When it began, while it is under way; when the last one ended, and why it failed.
    round_began_at: Option<Instant>,
    round_ended_at: Option<Instant>,
    failure: Option<Unknown>,
    /// The first round that knows all that this host has learned by other ways, see [`Cache::doubt`].
    floor: u64,
    /// While apps are loaded: a revision that they will have.
    loading: Option<Revision>,
    /// The oldest and the newest revision whose acknowledgement is owed.
    owed: Option<(Revision, Revision)>,
    began_after: Revision,
    /// The end of the last round that has succeeded, and whether one is wanted even without a name.
    looked_up_at: Option<Instant>,
    wants_datacenter: bool,
}

/// A name, in any case.
struct Entry {
    apps: BTreeMap<AppName, App>,
    /// Whether the token may read it, by the last look-up that was answered.
    is_readable: bool,
    is_pinned: bool,
    asked_at: Instant,
    /// The last time at which a client waited for its changes.
    awaited_at: Option<Instant>,
    /// Set from the wish for a look-up until one has succeeded.
    wanted_at: Option<Instant>,
    /// The last round that has succeeded for it; 0 for none.
    verified: u64,
    last_round: Option<Round>,
    /// The revision of its last change, and a number that each change raises.
    changed: Revision,
    changes: u64,
    listing: Option<Arc<Listing>>,
    /// What `listing` was made with; `None` if the apps have changed since.
    made_with: Option<Own>,
    news: watch::Sender<()>,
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
    /// It has all changes up to this revision, and a look-up has shown one at `expected`.
    as_of: Revision,
    expected: Revision,
    /// The last time at which a node said that it lacks no change.
    confirmed: Option<Instant>,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Stage {
    /// It comes from the data directory.
    #[default]
    Kept,
    Loaded,
    /// One of the present watches has it.
    Watched,
}

/// How new a response must be.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Need {
    /// As new as the watch has made it.
    Followed,
    /// Also at least as new as all that this host has written or read before.
    Ordered,
    /// As new as the cluster, or none.
    Consistent,
}

#[derive(Clone)]
pub(crate) struct View {
    pub listing: Arc<Listing>,
    /// Set if no node has confirmed it for a lease: how long that is, as far as it is known.
    pub stale_for: Option<Duration>,
    /// False if none has done so since this agent started.
    pub was_confirmed: bool,
    pub stamp: Stamp,
}

/// The reason why nothing can be said about a name.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Unknown {
    #[error("the token may not read it: {0}")]
    Rejected(String),
    #[error("no node of Roster answers: {0}")]
    Unreachable(String),
}

impl Unknown {
    fn late() -> Self {
        Self::Unreachable(format!("not within {FIRST_WAIT:?}"))
    }
}

/// A reader's question: its time, and the round that it needs.
#[derive(Clone, Copy)]
struct Question(Instant, u64);

/// What the data directory has of the cache.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct KeptCache {
    began_after: Revision,
    datacenter: Option<String>,
    names: BTreeMap<String, (Revision, BTreeMap<AppName, Instances>)>,
    #[serde(default)]
    policies: BTreeMap<AppName, Policy>,
}

#[derive(Default)]
pub(crate) struct Stats {
    pub apps: usize,
    pub old_apps: usize,
    pub instances: usize,
    pub rounds: u64,
    /// The names that the token may not read.
    pub rejected_names: usize,
    /// Why the last round has failed.
    pub failure: Option<Unknown>,
}

/// Returns what all spellings of a name have in common.
pub(crate) fn key_of(name: &str) -> String {
    if name.len() <= SPELLED_BYTES_MAX { name.to_ascii_lowercase() } else { name.into() }
}

impl Cache {
    pub fn new(
        remote: Option<String>,
        kept: KeptCache,
        wanted: watch::Receiver<Arc<Wanted>>,
        progress: watch::Receiver<Progress>,
    ) -> Self {
        let entry = |(key, (changed, apps)): (String, (_, BTreeMap<_, _>))| {
            let app = |(name, instances)| {
                let policy = kept.policies.get(&name).copied().unwrap_or_default();
                (name, App { instances, policy, ..App::default() })
            };
            let apps = apps.into_iter().map(app).collect();
            (key, Entry { apps, wanted_at: Some(Instant::now()), changed, ..Entry::new() })
        };
        let valid = kept.names.into_iter().filter(|(key, _)| AppName::check(key).is_ok());
        let entries = valid.map(entry).collect();
        let began_after = kept.began_after;
        let state = Mutex::new(State { entries, began_after, floor: 1, ..State::default() });
        let (wants, regrouped, changed, moved) = Default::default();
        let datacenter = watch::Sender::new(kept.datacenter.ok_or_else(Unknown::late));
        Self { remote, state, wants, regrouped, changed, moved, datacenter, wanted, progress }
    }

    pub fn to_keep(&self) -> KeptCache {
        let state = self.state.lock();
        let known = state.entries.iter().filter(|(_, entry)| !entry.apps.is_empty());
        let names = known.map(|(key, entry)| (key.clone(), (entry.changed, entry.instances())));
        let datacenter = self.datacenter.borrow().clone().ok();
        let policies = state.entries.values().flat_map(Entry::policies).collect();
        KeptCache { began_after: state.began_after, datacenter, names: names.collect(), policies }
    }

    /// Returns the name of the cluster's datacentre, if that takes no wait.
    pub fn datacenter_at_once(&self) -> Option<String> {
        let mut state = self.state.lock();
        if state.looked_up_at.is_none_or(|at| at.elapsed() > DATACENTER_FOR) {
            state.wants_datacenter = true;
            self.wants.notify_one();
        }
        self.datacenter.borrow().clone().ok()
    }

    /// Returns the name of the cluster's datacentre. Takes at most [`FIRST_WAIT`]. There is no default,
    /// since clients keep what they are told first.
    pub async fn datacenter(&self) -> Result<String, Unknown> {
        let mut news = self.datacenter.subscribe();
        if self.datacenter_at_once().is_none() {
            drop(timeout(FIRST_WAIT, news.changed()).await);
        }
        news.borrow().clone()
    }

    /// Follows a valid name from now on, whether anybody asks or not.
    pub fn pin(&self, name: &str) {
        let mut state = self.state.lock();
        let entry = state.entries.entry(key_of(name)).or_insert_with(Entry::new);
        entry.is_pinned = true;
        self.want(entry);
    }

    /// Has a [`key_of`] looked up, without waiting for that.
    pub fn look_up(&self, key: &str) {
        self.want(self.state.lock().entries.entry(key.into()).or_insert_with(Entry::new));
    }

    /// Returns why a look-up would not succeed soon: the last one has found no node, or the present one
    /// takes too long.
    pub fn outage(&self) -> Option<Unknown> {
        let state = self.state.lock();
        let is_late = state.round_began_at.is_some_and(|at| at.elapsed() >= FIRST_WAIT);
        let failure = state.failure.clone().filter(|it| matches!(it, Unknown::Unreachable(_)));
        failure.or_else(|| is_late.then(Unknown::late))
    }

    /// Waits until the apps of a [`key_of`] may differ from those with this stamp.
    pub async fn news(&self, key: &str, since: Stamp) {
        let is_same = |entry: &&Entry| entry.changes == since.changes;
        let news = self.state.lock().entries.get(key).filter(is_same).map(|it| it.news.subscribe());
        if let Some(mut news) = news {
            drop(news.changed().await);
        }
    }

    /// Has a name looked up.
    fn want(&self, entry: &mut Entry) {
        entry.wanted_at.get_or_insert_with(Instant::now);
        self.wants.notify_one();
    }

    /// Notes that this host has written or read something that the watch may not have brought yet.
    pub fn doubt(&self) {
        let mut state = self.state.lock();
        state.floor = state.round + 1;
    }

    /// Waits until all apps have what was noted by [`Self::doubt`], for a client that is about to read
    /// them. Returns false if that takes longer than a lease.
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
        let news_if_lagging = |key| {
            let mut state = self.state.lock();
            let entry = state.entries.get_mut(key).filter(|it| !it.apps.is_empty())?;
            // A round that had begun before takes the wish with it.
            if entry.verified < round {
                self.want(entry);
            }
            (entry.verified < round || entry.is_behind()).then(|| entry.news.subscribe())
        };
        for key in &keys {
            while let Some(mut news) = news_if_lagging(key) {
                if timeout_at(now + LEASE, news.changed()).await.is_err() {
                    return false;
                }
            }
        }
        true
    }

    /// Returns the apps of a name in lower case, if that takes no wait.
    pub fn at_once(&self, key: &str) -> Option<View> {
        self.read(&mut self.state.lock(), key, Need::Followed, &mut None).ok()?.ok()
    }

    /// Returns the apps of a valid name. Takes at most [`FIRST_WAIT`].
    pub async fn get(&self, name: &str, need: Need) -> Result<View, Unknown> {
        let key = key_of(name);
        let mut question = None;
        loop {
            let (mut news, until) = {
                let mut state = self.state.lock();
                let news =
                    state.entries.entry(key.clone()).or_insert_with(Entry::new).news.subscribe();
                match self.read(&mut state, &key, need, &mut question) {
                    Ok(response) => return response,
                    Err(until) => (news, until),
                }
            };
            drop(timeout_at(until, news.changed()).await);
        }
    }

    /// Returns the apps of a valid name once they are not what a client `has`, or else at `until`.
    pub async fn wait(
        &self,
        name: &str,
        mut need: Need,
        has: impl Fn(&Listing) -> bool,
        until: Instant,
    ) -> Result<View, Unknown> {
        loop {
            let mut news = {
                let mut state = self.state.lock();
                let entry = state.entries.entry(key_of(name)).or_insert_with(Entry::new);
                entry.awaited_at = Some(Instant::now());
                entry.news.subscribe()
            };
            let view = self.get(name, need).await?;
            if !has(&view.listing) || until <= Instant::now() {
                return Ok(view);
            }
            need = Need::Followed;
            // No event tells of a new app, or of a change on this host during an outage.
            drop(timeout_at(until.min(Instant::now() + ABSENT_FOR), news.changed()).await);
        }
    }

    /// Answers a question, or fails with the time until which it should wait for news.
    fn read(
        &self,
        state: &mut State,
        key: &str,
        need: Need,
        question: &mut Option<Question>,
    ) -> Result<Result<View, Unknown>, Instant> {
        let now = Instant::now();
        let entry = state.entries.get_mut(key).ok_or(now)?;
        entry.asked_at = now;
        let last = entry.last_round.as_ref();
        let is_absence_old =
            entry.apps.is_empty() && last.is_none_or(|it| it.ended_at + ABSENT_FOR <= now);
        let Question(asked_at, round) = *question.get_or_insert(Question(
            now,
            match need {
                _ if is_absence_old => state.round + 1,
                Need::Consistent => state.round + 1,
                Need::Ordered => state.floor,
                Need::Followed => 1,
            },
        ));
        // That a name had no app says nothing about now.
        let may_be_old = !entry.apps.is_empty() && need != Need::Consistent;
        let failure = last.filter(|it| it.number >= round).and_then(|it| it.failure.as_ref());
        if let Some(why) = failure.filter(|_| !may_be_old) {
            return Ok(Err(why.clone()));
        }
        let is_verified = entry.verified >= round;
        if !is_verified && entry.wanted_at.is_none() {
            entry.wanted_at = Some(now);
            self.wants.notify_one();
        }
        if !is_verified || (entry.is_behind() && need != Need::Followed) {
            // All readers share the wait for a refresh, so that an outage delays only the first.
            let since = entry.wanted_at.or(last.map(|it| it.ended_at)).unwrap_or(now);
            let wait = if last.is_some() { REFRESH_WAIT } else { FIRST_WAIT };
            let until = if may_be_old { since + wait } else { asked_at + FIRST_WAIT };
            if now < until && failure.is_none() {
                return Err(until);
            }
            if !may_be_old {
                return Ok(Err(Unknown::late()));
            }
        }
        let stale_for = entry.apps.values().filter_map(|app| app.stale_for(now)).max();
        let wanted = self.wanted.borrow();
        let progress = self.progress.borrow();
        let own = Own {
            number: wanted.number,
            session: progress.session_number().filter(|_| self.remote.is_none()),
            is_stale: stale_for.is_some(),
        };
        let listing = match entry.listing.take() {
            Some(listing) if entry.made_with == Some(own) => listing,
            before => {
                let mut apps = entry.instances();
                own.apply(&mut apps, &wanted, &progress);
                let mut policies = BTreeMap::from_iter(entry.policies());
                if self.remote.is_some() {
                    // A zone of another datacentre is not near, whatever its name is.
                    policies.values_mut().for_each(|it| it.own_zone_first = None);
                }
                Listing::after(before, apps, policies, entry.changed, state.began_after)
            }
        };
        (entry.listing, entry.made_with) = (Some(listing.clone()), Some(own));
        let as_of = entry.apps.values().map(|app| app.as_of).min().unwrap_or_default();
        let was_confirmed = entry.apps.values().all(|app| app.confirmed.is_some());
        Ok(Ok(View {
            listing,
            stale_for,
            was_confirmed,
            stamp: Stamp { changes: entry.changes, as_of },
        }))
    }

    /// Drops the names that are idle, and the least recently asked of those that exceed a limit.
    fn shrink(&self) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let mut ranked = Vec::from_iter(&state.entries);
        ranked.sort_by_key(|(_, entry)| Reverse((entry.is_pinned, entry.asked_at)));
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
                && entry.asked_at + IDLE_MAX <= now
                && entry.apps.values().all(|app| app.stale_for(now).is_none());
            dropped.extend((is_too_much || is_idle).then(|| key.clone()));
        }
        for key in dropped {
            if state.entries.remove(&key).is_some_and(|entry| !entry.apps.is_empty()) {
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
            old_apps: apps().filter(|app| app.stale_for(now).is_some()).count(),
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
            asked_at: Instant::now(),
            awaited_at: None,
            wanted_at: None,
            verified: 0,
            last_round: None,
            changed: Revision(0),
            changes: 1,
            listing: None,
            made_with: None,
            news: watch::Sender::new(()),
        }
    }

    fn is_behind(&self) -> bool {
        self.apps.values().any(|app| app.as_of < app.expected)
    }

    fn is_awaited(&self) -> bool {
        self.news.receiver_count() > 0
    }

    fn instances(&self) -> BTreeMap<AppName, Instances> {
        self.apps.iter().map(|(name, app)| (name.clone(), app.instances.clone())).collect()
    }

    fn policies(&self) -> impl Iterator<Item = (AppName, Policy)> {
        self.apps.iter().map(|(name, app)| (name.clone(), app.policy))
    }

    /// Notes that its apps have changed at a revision.
    fn touch(&mut self, revision: Revision) {
        self.changes += 1;
        (self.changed, self.made_with) = (self.changed.max(revision), None);
        self.news.send_replace(());
    }
}

impl App {
    fn stale_for(&self, now: Instant) -> Option<Duration> {
        self.confirmed.map_or(Some(LEASE), |at| Some(now - at).filter(|age| *age > LEASE))
    }
}
