//! The clients that follow the instances of apps at this node, and the revisions that they are known
//! to have. Nothing of this is in the log. A drain asks the [`Subscribers`] of all nodes.
//!
//! A subscriber with an id acknowledges, but only when a drain asks it to. So a change costs its
//! watch one store of a number, and no request.
//!
//! ARCHITECTURE.md has the rules of the [`LEASE`].

mod callers;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::net::IpAddr;
use std::ops::Bound::{self, Excluded, Included};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use callers::{Callers, known_to_all};
use parking_lot::{Mutex, MutexGuard};
use roster_probes::limit;
use roster_registry::access::Readable;
use roster_registry::names::{AppName, InstanceId, NodeId, Revision, TokenName};
use roster_wire::query::LIMIT_MAX;
use roster_wire::subscriber::{
    CALLERS_RETURN_WITHIN, CallerBody, LEASE, STALLED_AFTER, SubscriberView,
};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;
use tokio::time::Instant;

/// Maximum memory of one token's subscribers without a connection, in bytes: enough for 30,000 usual
/// ones. Further ones are forgotten at once. Those with a connection count as watches.
const ABSENT_BYTES_MAX: usize = 16 << 20;

/// Memory of a subscriber without its names, and of each app that it follows, in bytes.
const SUBSCRIBER_BYTES: usize = 384;
const FOLLOWED_BYTES: usize = 96;

/// Maximum number of subscribers in a report for a drain. It asks many times a second, and must keep
/// the reports of all nodes in the memory that a watch may take.
const LAGGING_MAX: usize = 32;

/// Maximum number of dependencies in a report.
const DEPENDENCIES_MAX: usize = 10_000;

/// Number of subscribers that a report looks at before other tasks of the thread get a turn.
const VISITED_AT_ONCE: usize = 512;

/// An acknowledgement sets the settling times of the newest watches with its name, until they have this
/// many apps.
const RELAYED_APPS_MAX: usize = 4_000;

/// What a subscriber that has left has acknowledged: it will never use an instance again.
pub(crate) const LEFT: Revision = Revision(u64::MAX);

/// The way in which a subscriber follows apps.
#[derive(Clone, Copy, Debug)]
pub struct Protocol {
    pub name: &'static str,
    /// Time for which a subscriber without a connection is expected back.
    pub expected_back_within: Duration,
    /// Time that its clients need to act on a change, unless they acknowledge or a policy says otherwise.
    pub settles_in: Duration,
    /// Tells whether its clients see an app.
    pub shows: fn(&AppName) -> bool,
}

impl Protocol {
    pub(crate) const WATCH: Self = Self::waiting("watch", Duration::ZERO);
    pub(crate) const LONG_POLL: Self = Self::waiting("long-poll", Duration::from_secs(1));

    /// Returns a protocol whose clients always have a request waiting, and see all apps.
    pub const fn waiting(name: &'static str, settles_in: Duration) -> Self {
        Self { name, expected_back_within: LEASE, settles_in, shows: |_| true }
    }
}

/// A subscriber as its request describes it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subscriber {
    pub address: Option<IpAddr>,
    /// The name of its [`Protocol`].
    pub protocol: &'static str,
    pub token: Option<TokenName>,
    /// The name of a subscriber that acknowledges.
    pub id: Option<InstanceId>,
    /// The app that it says it belongs to.
    pub app: Option<AppName>,
    /// The apps that it follows; `None` for all that it may read.
    pub follows: Option<BTreeSet<AppName>>,
}

impl Subscriber {
    fn identity(self: &Arc<Self>) -> Identity {
        match &self.id {
            Some(id) => Identity::Named(Name { token: self.token.clone(), id: id.clone() }),
            None => Identity::Unnamed(self.clone()),
        }
    }

    /// Returns its keys in [`Table::by_app`].
    fn followed(&self) -> impl Iterator<Item = Option<AppName>> {
        let named = self.follows.iter().flatten().cloned().map(Some);
        named.chain(self.follows.is_none().then_some(None))
    }

    fn follows_all_of(&self, other: &Self) -> bool {
        let others = other.follows.as_ref();
        self.follows.as_ref().is_none_or(|own| others.is_some_and(|it| it.is_subset(own)))
    }

    fn bytes(&self) -> usize {
        let apps = self.follows.iter().flatten().chain(&self.app);
        let id = self.id.as_ref().map_or(0, |id| id.as_str().len());
        SUBSCRIBER_BYTES + id + apps.map(|app| FOLLOWED_BYTES + app.as_str().len()).sum::<usize>()
    }
}

/// Identifies a subscriber that acknowledges, on every node. No token can speak for another one's.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    pub(crate) token: Option<TokenName>,
    pub(crate) id: InstanceId,
}

/// What a subscriber is recognized by when it comes back.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Identity {
    Named(Name),
    Unnamed(Arc<Subscriber>),
}

/// What a node asks all nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Question {
    /// The subscribers of an app, whose instances have last changed at this revision.
    Subscribers(AppName, Revision),
    /// Those that lack a revision, who are also asked to acknowledge it. Each app comes with its own
    /// settling time. `elsewhere` lacked the revision on some node the last time, and may have moved
    /// since. `moved` had acknowledged it on some node.
    Lagging {
        apps: Vec<(AppName, Option<Duration>)>,
        revision: Revision,
        elsewhere: Vec<Name>,
        moved: Vec<Name>,
    },
    /// The apps that follow each of these apps.
    Dependencies(Readable),
    /// Passes on an acknowledgement that has come to another node than its watch.
    Acknowledged(Name, Revision, Relayed),
}

/// What a subscriber says about those to whom it passes changes on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Relayed {
    /// The time that they need to act on a change, by its app.
    pub(crate) settling: BTreeMap<String, Duration>,
    pub(crate) callers: Vec<CallerBody>,
}

/// What became of a [`Question`] to one node.
#[derive(Debug)]
pub enum Asked {
    Responded(Report),
    /// It gave no response, and may have subscribers.
    Silent,
    /// It has not been in touch with the leader for a lease, so its subscribers have moved.
    Lapsed,
}

/// One node's response to a [`Question`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The node has just started, so those who followed it before may still be looking for another.
    pub(crate) is_new: bool,
    pub(crate) subscribers: Vec<Listed>,
    /// The number of further ones, and whether any of these is not stalled.
    pub(crate) omitted: usize,
    pub(crate) has_more_to_wait_for: bool,
    /// Those of `elsewhere` that have acknowledged the revision at this node.
    pub(crate) acknowledged: Vec<Name>,
    /// The longest settling time of the app's subscribers that cannot acknowledge, if it has any.
    pub(crate) settles_in: Option<Duration>,
    /// The same of the clients behind those that acknowledge, which begins when these have.
    pub(crate) relays_in: Option<Duration>,
    pub(crate) dependencies: Dependencies,
}

/// A subscriber in a [`Report`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub name: Option<Name>,
    pub view: SubscriberView,
    pub follows_all: bool,
}

/// The subscribers for a [`Report`]: the first `limit` that are stalled, and that are not.
struct Listing {
    limit: usize,
    node: NodeId,
    /// The revision with which they are compared.
    changed: Revision,
    now: Instant,
    waited_for: Vec<Listed>,
    stalled: Vec<Listed>,
    count: usize,
    has_more_to_wait_for: bool,
}

impl Listing {
    fn new(limit: usize, node: NodeId, changed: Revision, now: Instant) -> Self {
        let (waited_for, stalled, count, has_more_to_wait_for) = Default::default();
        Self { limit, node, changed, now, waited_for, stalled, count, has_more_to_wait_for }
    }

    /// Adds a subscriber, or one of its callers.
    fn add(&mut self, entry: &Entry, caller: Option<&CallerBody>) {
        let is_stalled = entry.is_stalled(self.now) || caller.is_some_and(|it| it.stalled);
        let list = if is_stalled { &mut self.stalled } else { &mut self.waited_for };
        if list.len() < self.limit {
            let own = entry.listed(self.node, self.changed, self.now);
            list.push(match caller {
                Some(caller) => entry.listed_caller(own, caller, self.changed),
                None => own,
            });
        } else {
            self.has_more_to_wait_for |= !is_stalled;
        }
        self.count += 1;
    }

    /// Names the first `limit` in the report, the stalled ones last.
    fn finish(self, report: &mut Report) {
        report.subscribers =
            self.waited_for.into_iter().chain(self.stalled).take(self.limit).collect();
        report.omitted = self.count - report.subscribers.len();
        report.has_more_to_wait_for = self.has_more_to_wait_for;
    }
}

/// The app that subscribers follow, and the one that they belong to.
pub(crate) type Edge = (Option<AppName>, Option<AppName>);

/// The number of subscribers, by their token and their edge.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Dependencies(BTreeMap<Option<TokenName>, BTreeMap<Edge, usize>>);

impl Dependencies {
    pub fn add(&mut self, token: Option<TokenName>, edge: Edge, count: usize) {
        let edges = self.0.entry(token).or_default();
        if edges.len() < DEPENDENCIES_MAX || edges.contains_key(&edge) {
            *edges.entry(edge).or_default() += count;
        }
    }

    /// Returns at most [`DEPENDENCIES_MAX`] edges. Only the tokens with the most lose some.
    pub fn fair_share(self) -> impl Iterator<Item = (Option<TokenName>, Edge, usize)> {
        let mut tokens = Vec::from_iter(self.0);
        let mut room = DEPENDENCIES_MAX;
        tokens.sort_by_key(|(_, edges)| edges.len());
        (1..=tokens.len()).rev().zip(tokens).flat_map(move |(left, (token, edges))| {
            let share = edges.len().min(room / left);
            room -= share;
            edges.into_iter().take(share).map(move |(edge, count)| (token.clone(), edge, count))
        })
    }
}

impl FromIterator<(Option<TokenName>, Edge, usize)> for Dependencies {
    fn from_iter<I: IntoIterator<Item = (Option<TokenName>, Edge, usize)>>(edges: I) -> Self {
        let mut all = Self::default();
        edges.into_iter().for_each(|(token, edge, count)| all.add(token, edge, count));
        all
    }
}

/// The subscribers of one node. Clones share them.
#[derive(Clone, Debug)]
pub struct Subscribers {
    table: Arc<Mutex<Table>>,
    holds_lease: watch::Sender<bool>,
    /// Until then, subscribers of an earlier process of this node may be looking for another one. It
    /// is not in the table, whose lock Raft's threads must not wait for.
    new_until: Arc<Mutex<Instant>>,
}

impl Default for Subscribers {
    fn default() -> Self {
        let new_until = Arc::new((Instant::now() + LEASE).into());
        Self { table: Arc::default(), holds_lease: watch::Sender::new(true), new_until }
    }
}

impl Subscribers {
    /// Records whether this node is in touch with the leader. While it is not, it serves only the
    /// watches and long polls that have asked for stale data.
    pub fn set_lease_expiry(&self, holds_lease: bool) {
        self.holds_lease.send_if_modified(|was| replace(was, holds_lease) != holds_lease);
    }

    pub(crate) fn holds_lease(&self) -> bool {
        *self.holds_lease.borrow()
    }

    /// Waits until this node is in touch with the leader, or until it is not.
    pub(crate) fn wait_for_lease(&self, holds_lease: bool) -> impl Future<Output = ()> + use<> {
        let sender = self.holds_lease.clone();
        async move { drop(sender.subscribe().wait_for(|is| *is == holds_lease).await) }
    }

    /// Records that no earlier process of this node has been in touch with the leader for this long.
    pub fn were_last_served(&self, ago: Duration) {
        let mut new_until = self.new_until.lock();
        *new_until = (Instant::now() + LEASE.saturating_sub(ago)).min(*new_until);
    }

    /// Returns the number of subscribers that are stalled. Looks at all of them.
    pub fn stalled(&self) -> usize {
        let now = Instant::now();
        self.table().entries.values().filter(|entry| entry.is_stalled(now)).count()
    }

    /// Records a subscriber until some time after the subscription is dropped. It takes the place of
    /// an equal one that is expected back, unless that follows further apps: it may have several watches.
    pub(crate) fn subscribe(
        &self,
        subscriber: Subscriber,
        protocol: Protocol,
        readable: Readable,
    ) -> Subscription {
        let progress = Arc::<Progress>::default();
        let mut entry = Entry::new(subscriber, protocol, readable, progress.clone());
        let mut table = self.table();
        let identity = entry.subscriber.identity();
        // Only an acknowledgement replaces its callers, and it may end before it sends one.
        let earlier = table.numbers_of(&identity).next();
        entry.callers = earlier.and_then(|number| table.entries[&number].callers.clone());
        let is_replaced = |number: &u64| {
            let earlier = &table.entries[number];
            earlier.absence.is_some() && entry.subscriber.follows_all_of(&earlier.subscriber)
        };
        // Several without a name may be equal.
        let count = if entry.subscriber.id.is_some() { usize::MAX } else { 1 };
        let replaced = Vec::from_iter(table.numbers_of(&identity).filter(is_replaced).take(count));
        replaced.into_iter().for_each(|number| table.remove(number));
        let number = table.insert(entry);
        Subscription { subscribers: self.clone(), number, progress, responded: Revision(0) }
    }

    /// Records an acknowledgement, and returns whether its subscriber is connected to this node.
    pub(crate) fn acknowledge(&self, name: &Name, revision: Revision, relayed: &Relayed) -> bool {
        self.table().acknowledge(name, revision, Some(relayed))
    }

    /// Answers a question, as the node `node`. Yields after each few subscribers.
    pub async fn report(&self, node: NodeId, question: &Question) -> Report {
        let mut scan = Scan { subscribers: self, visited: 0 };
        let now = Instant::now();
        let mut report = Report { is_new: now < *self.new_until.lock(), ..Report::default() };
        match question {
            Question::Subscribers(app, changed) => {
                let mut all = Listing::new(LIMIT_MAX, node, *changed, now);
                let visit = |_, entry: &mut Entry| {
                    all.add(entry, None);
                    entry.callers_of(app).iter().for_each(|caller| all.add(entry, Some(caller)));
                };
                scan.following(app, visit).await;
                all.finish(&mut report);
            }
            Question::Lagging { apps, revision, elsewhere, moved } => {
                moved.iter().for_each(|name| _ = self.table().acknowledge(name, *revision, None));
                let mut lagging = Listing::new(limit!(LAGGING_MAX), node, *revision, now);
                let mut seen = BTreeSet::new();
                for (app, settle) in apps {
                    let or_own = |usual: Option<Duration>| usual.map(|it| settle.unwrap_or(it));
                    let visit = |number, entry: &mut Entry| {
                        let usual =
                            entry.subscriber.id.is_none().then_some(entry.protocol.settles_in);
                        report.settles_in = report.settles_in.max(or_own(usual));
                        report.relays_in =
                            report.relays_in.max(or_own(entry.settling.get(app).copied()));
                        let is_lagging = entry.known_of(app) < *revision;
                        if is_lagging && seen.insert(number) {
                            entry.ask(*revision, now);
                            lagging.add(entry, None);
                        }
                        for caller in entry.callers_of(app) {
                            if (is_lagging || caller.stalled)
                                && caller.known(entry.responded()) < *revision
                            {
                                lagging.add(entry, Some(caller));
                            }
                        }
                    };
                    scan.following(app, visit).await;
                }
                lagging.finish(&mut report);
                let has_acknowledged = |name: &&Name| {
                    let table = self.table();
                    let identity = Identity::Named((*name).clone());
                    let mut numbers = table.numbers_of(&identity);
                    numbers.any(|number| table.entries[&number].known() >= *revision)
                };
                report.acknowledged = elsewhere.iter().filter(has_acknowledged).cloned().collect();
            }
            Question::Dependencies(readable) => {
                let mut all = Dependencies::default();
                let visit = |(to, _): &Key, entry: &mut Entry| {
                    if to.as_ref().map_or(readable.is_all(), |app| readable.covers(app.as_str())) {
                        let Subscriber { token, app, .. } = &*entry.subscriber;
                        all.add(token.clone(), (to.clone(), app.clone()), 1);
                        // A watch that has ended has the same callers as the one that follows it.
                        let to_app = to.as_ref().filter(|_| entry.absence.is_none());
                        for caller in to_app.into_iter().flat_map(|to| entry.callers_of(to)) {
                            let from = caller.app.as_ref().and_then(|it| it.parse().ok());
                            all.add(token.clone(), (to.clone(), from), 1);
                        }
                    }
                };
                scan.range(Bound::Unbounded, Bound::Unbounded, visit).await;
                report.dependencies = all.fair_share().collect();
            }
            Question::Acknowledged(name, revision, relayed) => {
                self.table().acknowledge(name, *revision, Some(relayed));
            }
        }
        report
    }

    /// Returns the table, without those who did not come back in time.
    fn table(&self) -> MutexGuard<'_, Table> {
        let mut table = self.table.lock();
        let now = Instant::now();
        while let Some(&(_, number)) = table.by_deadline.first().filter(|(until, _)| *until <= now)
        {
            table.remove(number);
        }
        table
    }
}

/// A key of [`Table::by_app`].
type Key = (Option<AppName>, u64);

/// A walk through the table in steps, without those that have left. A subscriber that comes back
/// meanwhile gets a later key, so it is seen at least once.
struct Scan<'a> {
    subscribers: &'a Subscribers,
    /// The number of keys since the last yield.
    visited: usize,
}

impl Scan<'_> {
    async fn following(&mut self, app: &AppName, mut visit: impl FnMut(u64, &mut Entry)) {
        for key in [Some(app.clone()), None] {
            let from = Included((key.clone(), 0));
            let to = Included((key, u64::MAX));
            let visit = |(_, number): &Key, entry: &mut Entry| {
                let is_shown = entry.readable.covers(app.as_str()) && (entry.protocol.shows)(app);
                if is_shown && entry.is_expected_for(app) {
                    visit(*number, entry);
                }
            };
            self.range(from, to, visit).await;
        }
    }

    async fn range(
        &mut self,
        mut from: Bound<Key>,
        to: Bound<Key>,
        mut visit: impl FnMut(&Key, &mut Entry),
    ) {
        while let Some(last) = self.step((from.as_ref(), to.as_ref()), &mut visit) {
            from = Excluded(last);
            yield_now().await;
        }
        self.visited += 1;
        if self.visited >= limit!(VISITED_AT_ONCE) {
            self.visited = 0;
            yield_now().await;
        }
    }

    /// Returns the last key that it has visited, if the step ends before the range does.
    fn step(
        &mut self,
        range: (Bound<&Key>, Bound<&Key>),
        visit: &mut impl FnMut(&Key, &mut Entry),
    ) -> Option<Key> {
        let Table { by_app, entries, .. } = &mut *self.subscribers.table();
        for key in by_app.range::<Key, _>(range) {
            if let Some(entry) = entries.get_mut(&key.1).filter(|it| it.known() != LEFT) {
                visit(key, entry);
                self.visited += entry.callers.as_ref().map_or(0, |callers| callers.count);
            }
            self.visited += 1;
            if self.visited >= limit!(VISITED_AT_ONCE) {
                self.visited = 0;
                return Some(key.clone());
            }
        }
        None
    }
}

/// A request's entry among the [`Subscribers`].
pub struct Subscription {
    subscribers: Subscribers,
    number: u64,
    pub(crate) progress: Arc<Progress>,
    responded: Revision,
}

impl Subscription {
    /// Ends the request of a subscriber that polls, with a response as of `revision`.
    pub fn responded(mut self, revision: Revision) {
        self.responded = revision;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.subscribers.table().expect_back(self.number, self.responded);
    }
}

/// The part of an entry that its request uses without a lock.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    reached: AtomicU64,
    /// The highest revisions that the subscriber was asked to acknowledge, and that it has.
    asked: AtomicU64,
    acknowledged: AtomicU64,
    /// Tells a watch to ask its subscriber for an acknowledgement.
    pub ask: Notify,
}

impl Progress {
    /// Records that a watch has sent all changes up to `revision`, or that none of them changes what
    /// a long poll's client already has.
    pub fn reach(&self, revision: Revision) {
        self.reached.store(revision.0, Ordering::Relaxed);
    }

    pub fn reached(&self) -> Revision {
        Revision(self.reached.load(Ordering::Relaxed))
    }

    /// Returns whether the subscriber owes an acknowledgement.
    pub fn is_asked(&self) -> bool {
        self.asked.load(Ordering::Relaxed) > self.acknowledged.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
struct Entry {
    subscriber: Arc<Subscriber>,
    protocol: Protocol,
    readable: Readable,
    progress: Arc<Progress>,
    /// The oldest revision that a drain has found it to lack, and when. It may have got it since.
    lacked: Option<(Revision, Instant)>,
    absence: Option<Absence>,
    /// The part of its last [`Relayed::settling`] that is about the apps that it names.
    settling: BTreeMap<AppName, Duration>,
    callers: Option<Arc<Callers>>,
}

#[derive(Clone, Copy, Debug)]
struct Absence {
    since: Instant,
    until: Instant,
    /// The revision of the response that ended its last request; 0 for none.
    responded: Revision,
}

impl Entry {
    fn new(
        subscriber: Subscriber,
        protocol: Protocol,
        readable: Readable,
        progress: Arc<Progress>,
    ) -> Self {
        let subscriber = Arc::new(subscriber);
        Self {
            subscriber,
            protocol,
            readable,
            progress,
            lacked: None,
            absence: None,
            settling: BTreeMap::new(),
            callers: None,
        }
    }

    /// Returns the revision up to which the subscriber and its callers are known to have all changes.
    fn known(&self) -> Revision {
        if self.subscriber.id.is_some() {
            return Revision(self.progress.acknowledged.load(Ordering::Relaxed));
        }
        self.progress.reached().max(self.absence.map(|it| it.responded).unwrap_or_default())
    }

    /// Returns the same for the subscriber alone.
    fn responded(&self) -> Revision {
        self.known().max(self.callers.as_ref().map(|it| it.revision).unwrap_or_default())
    }

    /// Returns the same for one app, so that a caller which lags holds no drain of another.
    fn known_of(&self, app: &AppName) -> Revision {
        let of_callers = self.callers.as_ref().map(|it| known_to_all(it.revision, it.of(app)));
        self.known().max(of_callers.unwrap_or_default())
    }

    fn callers_of(&self, app: &AppName) -> &[CallerBody] {
        self.callers.as_ref().map_or(&[], |callers| callers.of(app))
    }

    /// Only the apps of its callers wait longer for it than its protocol says.
    fn is_expected_for(&self, app: &AppName) -> bool {
        let within = self.protocol.expected_back_within;
        self.absence
            .is_none_or(|it| it.since.elapsed() < within || !self.callers_of(app).is_empty())
    }

    /// While only its callers lack a change, it is asked again each second, and this is its last response.
    fn lacks_since(&self) -> Option<Instant> {
        let (revision, since) = self.lacked.filter(|(revision, _)| self.known() < *revision)?;
        let response = self.callers.as_ref().filter(|it| it.revision >= revision);
        Some(response.map_or(since, |it| it.told_at.max(since)))
    }

    /// One that is away is not stalled: it is expected back, or forgotten.
    fn is_stalled(&self, now: Instant) -> bool {
        self.absence.is_none() && self.lacks_since().is_some_and(|it| now >= it + STALLED_AFTER)
    }

    /// Records that it lacks `revision`, and asks for an acknowledgement once the watch has sent that.
    fn ask(&mut self, revision: Revision, now: Instant) {
        if self.lacks_since().is_none() {
            self.lacked = Some((revision, now));
        }
        let Progress { asked, ask, .. } = &*self.progress;
        let reached = self.progress.reached();
        let is_new = asked.load(Ordering::Relaxed) < revision.0;
        if self.subscriber.id.is_some() && reached >= revision && is_new {
            asked.store(reached.0, Ordering::Relaxed);
            ask.notify_one();
        }
    }

    /// Returns the revision up to which it has all changes, as far as anything shows.
    fn presumed(&self) -> Revision {
        let sent = self.responded().max(self.progress.reached());
        match self.lacked.filter(|(revision, _)| self.responded() < *revision) {
            Some((lacked, _)) => sent.min(Revision(lacked.0.saturating_sub(1))),
            None => sent,
        }
    }

    fn listed(&self, node: NodeId, changed: Revision, now: Instant) -> Listed {
        let Subscriber { address, protocol, token, id, app, follows } = &*self.subscriber;
        let view = SubscriberView {
            app: app.as_ref().map(ToString::to_string),
            id: id.as_ref().map(ToString::to_string),
            token: token.as_ref().map(ToString::to_string),
            address: address.map(|address| address.to_string()),
            protocol: (*protocol).into(),
            node: node.to_string(),
            connected: self.absence.is_none(),
            stalled: self.is_stalled(now),
            revision: Some(self.responded()).filter(|known| known.0 > 0),
            behind: Some(self.presumed().0)
                .filter(|has| *has > 0)
                .map(|has| changed.0.saturating_sub(has)),
            detail: None,
        };
        let name = id.clone().map(|id| Name { token: token.clone(), id });
        Listed { name, view, follows_all: follows.is_none() }
    }

    /// Describes a caller, which is never better off than its subscriber, the entry's `own`.
    fn listed_caller(&self, own: Listed, caller: &CallerBody, changed: Revision) -> Listed {
        let known = Some(caller.known(self.responded())).filter(|known| known.0 > 0);
        let view = SubscriberView {
            app: caller.app.clone(),
            id: Some(caller.id.clone()),
            address: caller.address.clone().or(own.view.address),
            protocol: caller.protocol.clone(),
            connected: caller.connected && own.view.connected,
            stalled: caller.stalled || own.view.stalled,
            revision: known,
            behind: match caller.revision {
                Some(_) => known.map(|known| changed.0.saturating_sub(known.0)),
                None => own.view.behind,
            },
            detail: caller.detail.clone(),
            ..own.view
        };
        let name = own.name.and_then(|name| Some(Name { id: caller.id.parse().ok()?, ..name }));
        Listed { name, view, ..own }
    }
}

/// The entries by their numbers, with indexes.
#[derive(Debug, Default)]
struct Table {
    entries: BTreeMap<u64, Entry>,
    last_number: u64,
    /// By the app that they follow; under `None`, those that follow all.
    by_app: BTreeSet<Key>,
    /// All that have a name, and the absent ones among the others.
    by_identity: BTreeSet<(Identity, u64)>,
    /// The absent ones.
    by_deadline: BTreeSet<(Instant, u64)>,
    absent_bytes: BTreeMap<Option<TokenName>, usize>,
    caller_bytes: BTreeMap<Option<TokenName>, callers::Used>,
}

impl Table {
    fn acknowledge(&mut self, name: &Name, revision: Revision, relayed: Option<&Relayed>) -> bool {
        let mut is_connected = false;
        let mut apps = 0;
        let numbers = Vec::from_iter(self.numbers_of(&Identity::Named(name.clone())));
        let listed = relayed.map(|it| &it.callers[..]).unwrap_or_default();
        let callers = (!listed.is_empty() && !numbers.is_empty()).then(|| {
            self.caller_bytes.retain(|_, used| Arc::strong_count(used) > 1);
            Callers::new(revision, listed, self.caller_bytes.entry(name.token.clone()).or_default())
        });
        let callers = callers.flatten().map(Arc::new);
        let known = known_to_all(revision, listed);
        for number in numbers.into_iter().rev() {
            let Some(entry) = self.entries.get_mut(&number) else { continue };
            if relayed.is_some() {
                entry.callers.clone_from(&callers);
            }
            if let Some(relayed) = relayed.filter(|_| apps < RELAYED_APPS_MAX) {
                apps += entry.subscriber.follows.as_ref().map_or(0, BTreeSet::len);
                let follows = entry.subscriber.follows.iter().flatten();
                let time =
                    |app: &AppName| Some((app.clone(), *relayed.settling.get(app.as_str())?));
                entry.settling = follows.filter_map(time).collect();
            }
            entry.progress.acknowledged.fetch_max(known.0, Ordering::Relaxed);
            is_connected |= entry.absence.is_none();
        }
        is_connected
    }

    fn insert(&mut self, entry: Entry) -> u64 {
        self.last_number += 1;
        let number = self.last_number;
        self.by_app.extend(entry.subscriber.followed().map(|app| (app, number)));
        if entry.subscriber.id.is_some() {
            self.by_identity.insert((entry.subscriber.identity(), number));
        }
        self.entries.insert(number, entry);
        number
    }

    fn expect_back(&mut self, number: u64, responded: Revision) {
        let Some(entry) = self.entries.get_mut(&number) else { return };
        let subscriber = &entry.subscriber;
        let used = self.absent_bytes.entry(subscriber.token.clone()).or_default();
        if *used >= limit!(ABSENT_BYTES_MAX) {
            return self.remove(number);
        }
        *used += subscriber.bytes();
        let since = Instant::now();
        let usual = entry.protocol.expected_back_within;
        let until = since + if entry.callers.is_some() { CALLERS_RETURN_WITHIN } else { usual };
        self.by_identity.insert((subscriber.identity(), number));
        self.by_deadline.insert((until, number));
        entry.absence = Some(Absence { since, until, responded });
    }

    fn remove(&mut self, number: u64) {
        let Some(Entry { subscriber, absence, .. }) = self.entries.remove(&number) else { return };
        for app in subscriber.followed() {
            self.by_app.remove(&(app, number));
        }
        self.by_identity.remove(&(subscriber.identity(), number));
        let Some(Absence { until, .. }) = absence else { return };
        self.by_deadline.remove(&(until, number));
        let used = self.absent_bytes.entry(subscriber.token.clone()).or_default();
        *used -= subscriber.bytes();
        if *used == 0 {
            self.absent_bytes.remove(&subscriber.token);
        }
    }

    fn numbers_of(&self, identity: &Identity) -> impl Iterator<Item = u64> + use<'_> {
        let range = (identity.clone(), 0)..=(identity.clone(), u64::MAX);
        self.by_identity.range(range).map(|(_, number)| *number)
    }
}
