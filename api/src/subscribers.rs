//! Tracks the clients that subscribe to apps through this node, and the revision that each one is
//! known to have received. None of this is replicated, so a drain queries the [`Subscribers`] of
//! every node.
//!
//! The node knows two revisions of a subscriber: the last one that it has *sent*, and the last one
//! that the subscriber has *acknowledged*. A drain relies on the acknowledged revision if the
//! subscriber has an id, and on the sent one otherwise.
//!
//! Subscribers acknowledge only when a drain asks them to. Outside a drain, tracking a delivered
//! change costs one atomic store and no extra request.
//!
//! ARCHITECTURE.md describes the rules for a subscriber's [`LEASE`].

mod callers;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::net::IpAddr;
use std::ops::Bound::{self, Excluded, Included};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use callers::{Callers, confirmed_by_all};
use parking_lot::{Mutex, MutexGuard};
use roster_probes::{limit, sometimes};
use roster_registry::access::Readable;
use roster_registry::catalog::{Catalog, State};
use roster_registry::names::{AppName, InstanceId, NodeId, Revision, TokenName};
use roster_util::weak_map::WeakMap;
use roster_wire::name_watch::NameChangeBody;
use roster_wire::query::{LIMIT_MAX, VALUES_MAX};
use roster_wire::subscriber::{
    CALLERS_RETURN_WITHIN, CallerBody, LEASE, STALLED_AFTER, SubscriberView,
};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::yield_now;
use tokio::time::Instant;

/// Per-token memory limit in bytes for remembering disconnected subscribers, enough for about
/// 10,000 agents that watch 50 apps each. Further ones are only counted, as `Unlisted`. Connected
/// subscribers count against the token's watch quota instead.
pub const ABSENT_BYTES_MAX: usize = 64 << 20;

/// Estimated memory of a subscriber in bytes, excluding the names that it stores.
const SUBSCRIBER_BYTES: usize = 384;

/// Estimated memory per app that a subscriber watches, in bytes, excluding the app's name.
const WATCHED_APP_BYTES: usize = 96;

/// Maximum number of lagging subscribers in one node's report.
///
/// A drain request takes instances out of service, and collects these reports while it waits for
/// subscribers to catch up. The limit is low for two reasons. First, the request polls the nodes
/// many times a second. Second, the request is charged the same quota as one watch, so all reports
/// together must fit into the memory allowed for one watch.
const LAGGING_MAX: usize = 32;

/// Maximum number of app-to-app dependencies in one node's report.
pub(crate) const DEPENDENCIES_MAX: usize = 10_000;

/// Number of subscribers that a scan visits before it yields to other tasks.
const VISITS_PER_YIELD: usize = 512;

/// Limits the number of apps that the node processes for one acknowledgement from a subscriber.
///
/// A subscriber, such as an agent, can relay changes to its own clients. It then reports how long
/// those clients need to act on a change to each app. The node stores these durations in each of
/// the subscriber's watches, starting with the newest watch. The node counts the apps in each
/// watch, and stops when the total reaches this limit.
const RELAYED_APPS_MAX: usize = 4_000;

/// A sentinel revision, recorded as the acknowledgement of a subscriber that has unsubscribed. Such
/// a subscriber no longer sends requests to any instance, so it is treated as always up to date.
pub(crate) const LEFT: Revision = Revision(u64::MAX);

/// The properties of a protocol that subscribers use to watch apps.
#[derive(Clone, Copy, Debug)]
pub struct Protocol {
    pub name: &'static str,
    /// How long a disconnected subscriber is remembered while it is expected to reconnect.
    pub expected_back_within: Duration,
    /// How long a client is assumed to need to act on a change. Used for clients that do not
    /// acknowledge changes. An app's policy can override this default.
    pub settles_in: Duration,
    /// Returns whether an app is visible to clients of this protocol.
    pub shows: fn(&AppName) -> bool,
}

impl Protocol {
    pub(crate) const WATCH: Self = Self::waiting("watch", Duration::ZERO);
    pub(crate) const LONG_POLL: Self = Self::waiting("long-poll", Duration::from_secs(1));

    /// Describes a protocol in which clients wait for changes by always keeping a watch or long
    /// poll open. All apps are visible through this protocol.
    pub const fn waiting(name: &'static str, settles_in: Duration) -> Self {
        Self { name, expected_back_within: LEASE, settles_in, shows: |_| true }
    }
}

/// A subscriber, as described by its request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subscriber {
    pub address: Option<IpAddr>,
    /// The name of the subscriber's [`Protocol`].
    pub protocol: &'static str,
    pub token: Option<TokenName>,
    /// The subscriber's id, if it acknowledges changes.
    pub id: Option<InstanceId>,
    /// The app that the subscriber claims to belong to.
    pub app: Option<AppName>,
    pub watched: Watched,
    /// True if the subscriber follows the assignments of shards, and acknowledges them.
    pub is_router: bool,
}

/// The apps that a subscriber watches, as far as it may read them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Watched {
    All,
    Apps(BTreeSet<AppName>),
    /// The apps with these [`AppName::folded`] names.
    Names(Arc<BTreeSet<AppName>>),
}

/// An element of [`Watched`], under which the subscriber is indexed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Topic {
    All,
    App(AppName),
    Name(AppName),
}

impl Watched {
    /// Returns the listed apps or names, or `None` if all apps are watched.
    fn listed(&self) -> Option<&BTreeSet<AppName>> {
        match self {
            Self::All => None,
            Self::Apps(apps) => Some(apps),
            Self::Names(names) => Some(names),
        }
    }

    fn topics(&self) -> Vec<Topic> {
        match self {
            Self::All => vec![Topic::All],
            Self::Apps(apps) => apps.iter().cloned().map(Topic::App).collect(),
            Self::Names(names) => names.iter().cloned().map(Topic::Name).collect(),
        }
    }

    fn includes(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::All, _) => true,
            (Self::Apps(own), Self::Apps(others)) => others.is_subset(own),
            (Self::Names(own), Self::Names(others)) => others.is_subset(own),
            (Self::Apps(_) | Self::Names(_), _) => false,
        }
    }
}

impl Subscriber {
    fn identity(self: &Arc<Self>) -> Identity {
        match &self.id {
            Some(id) => Identity::Named(Name { token: self.token.clone(), id: id.clone() }),
            None => Identity::Unnamed(self.clone()),
        }
    }

    fn bytes(&self) -> usize {
        let apps = self.watched.listed().into_iter().flatten().chain(&self.app);
        let id = self.id.as_ref().map_or(0, |id| id.as_str().len());
        SUBSCRIBER_BYTES
            + id
            + apps.map(|app| WATCHED_APP_BYTES + app.as_str().len()).sum::<usize>()
    }
}

/// The cluster-wide name of a subscriber that acknowledges changes. The name includes the token's
/// name, so that a client cannot acknowledge on behalf of subscribers that use a different token.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    pub(crate) token: Option<TokenName>,
    pub(crate) id: InstanceId,
}

/// The key by which a subscriber is recognized when it reconnects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Identity {
    Named(Name),
    Unnamed(Arc<Subscriber>),
}

/// A query about subscribers that one node sends to all nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum SubscriberQuery {
    /// Lists the subscribers of an app. The second field is the revision at which the app's
    /// instances last changed.
    Subscribers(AppName, Revision),
    /// Lists the subscribers (watching clients) of `apps` that have not reached `revision`, and
    /// asks them to acknowledge that revision. Each app is paired with a duration from its policy,
    /// which says how long clients are given to act on a change.
    ///
    /// Subscribers can move between nodes, so the query includes two lists:
    ///
    /// - `elsewhere`: subscribers that any node reported as lagging in the previous polling round.
    ///   The receiving node reports which of them have sent it an acknowledgement of `revision`.
    /// - `moved`: subscribers that have already acknowledged `revision` to any node. The receiving
    ///   node also records these acknowledgements.
    ///
    /// With `only_routers`, the revision is that of a handover, which other subscribers do not get.
    Lagging {
        apps: Vec<(AppName, Option<Duration>)>,
        revision: Revision,
        elsewhere: Vec<Name>,
        moved: Vec<Name>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        only_routers: bool,
    },
    /// Lists which apps subscribe to which other apps. Includes only subscriptions to apps that the
    /// caller may read.
    Dependencies(Readable),
    /// Forwards an acknowledgement to the node that serves the subscriber's watch. This is needed
    /// when the subscriber sent the acknowledgement to a different node.
    Acknowledged(Name, Ack),
    /// Forwards a change of names to the node that serves the subscriber's name watch.
    ChangeNames(Name, NameChangeBody),
}

/// A subscriber's acknowledgement. It includes a report about the subscriber's callers, the
/// downstream clients to which it relays changes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Ack {
    pub(crate) revision: Revision,
    /// Orders the subscriber's acknowledgements. One without a number is always applied.
    pub(crate) sequence: Option<u64>,
    /// The time that the callers need to act on a change, keyed by [`AppName::folded`] name.
    pub(crate) settling: BTreeMap<AppName, Duration>,
    pub(crate) callers: Vec<CallerBody>,
}

/// The outcome of sending a [`SubscriberQuery`] to one node.
#[derive(Debug)]
pub enum QueryOutcome {
    Responded(Report),
    /// The node did not respond, and may still have subscribers.
    Silent,
    /// The node has been out of contact with the leader for so long that its lease has expired. Its
    /// subscribers (clients that watch an app) have therefore moved to other nodes.
    Lapsed,
}

/// One node's response to a [`SubscriberQuery`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// True if the node has just restarted. The report may then be incomplete, because the node's
    /// previous subscribers may still be trying to connect to another node.
    pub(crate) is_new: bool,
    pub(crate) subscribers: Vec<Listed>,
    /// The number of subscribers omitted from `subscribers`.
    pub(crate) omitted: usize,
    /// True if a drain must also wait for subscribers that were omitted from this report. Stalled
    /// subscribers, which have stopped acknowledging changes, do not count.
    pub(crate) has_more_to_wait_for: bool,
    /// The subscribers that have acknowledged the requested revision on this node after some node
    /// reported them as lagging. This can happen when a subscriber moves between nodes.
    ///
    /// The query names the subscribers to check, in the `elsewhere` field of
    /// [`SubscriberQuery::Lagging`].
    pub(crate) acknowledged: Vec<Name>,
    /// The time to allow for subscribers that do not send acknowledgements. This is the longest
    /// time that any of them needs to act on a change. It is `None` if all subscribers send
    /// acknowledgements.
    pub(crate) settles_in: Option<Duration>,
    /// The longest time that any subscriber's downstream clients need to act on a change. This time
    /// starts once the subscribers themselves have acknowledged the change.
    pub(crate) relays_in: Option<Duration>,
    pub(crate) dependencies: Dependencies,
    /// True if a watch on this node has received the change in [`SubscriberQuery::ChangeNames`].
    pub(crate) has_watch: bool,
}

/// A subscriber in a [`Report`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub name: Option<Name>,
    pub view: SubscriberView,
    pub watches_all: bool,
}

/// Collects the subscribers for a [`Report`]. Keeps up to `limit` stalled subscribers (which have
/// stopped acknowledging changes) and up to `limit` other subscribers.
struct Listing {
    limit: usize,
    node: NodeId,
    /// The revision against which each subscriber's lag is measured.
    changed: Revision,
    now: Instant,
    waited_for: Vec<Listed>,
    stalled: Vec<Listed>,
    count: usize,
    has_more_to_wait_for: bool,
}

impl Listing {
    fn new(limit: usize, node: NodeId, changed: Revision, now: Instant) -> Self {
        Self {
            limit,
            node,
            changed,
            now,
            waited_for: Vec::new(),
            stalled: Vec::new(),
            count: 0,
            has_more_to_wait_for: false,
        }
    }

    /// Adds the subscriber `entry` to the listing. If `caller` is given, adds `caller` instead. A
    /// caller is a client that receives its updates through the subscriber.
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

    /// Writes up to `limit` subscribers into `report`, with stalled ones last.
    fn finish(self, report: &mut Report) {
        report.subscribers =
            self.waited_for.into_iter().chain(self.stalled).take(self.limit).collect();
        report.omitted = self.count - report.subscribers.len();
        report.has_more_to_wait_for = self.has_more_to_wait_for;
    }
}

/// A dependency between apps: the app that is watched, and the app that the subscriber belongs to.
pub(crate) type Edge = (Option<AppName>, Option<AppName>);

/// Counts the subscribers of each [`Edge`]. An edge is listed under the first token that had it, and
/// counts towards that token's share of [`DEPENDENCIES_MAX`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Dependencies {
    by_token: BTreeMap<Option<TokenName>, BTreeMap<Edge, usize>>,
    /// The token under which [`Self::add`] has listed each edge.
    #[serde(skip)]
    listed_under: BTreeMap<Edge, Option<TokenName>>,
}

impl Dependencies {
    pub fn add(&mut self, token: Option<TokenName>, edge: Edge, count: usize) {
        let token = self.listed_under.get(&edge).cloned().unwrap_or(token);
        let edges = self.by_token.entry(token.clone()).or_default();
        if let Some(sum) = edges.get_mut(&edge) {
            *sum += count;
        } else if edges.len() < DEPENDENCIES_MAX {
            edges.insert(edge.clone(), count);
            self.listed_under.insert(edge, token);
        }
    }

    /// Returns at most [`DEPENDENCIES_MAX`] edges of the dependency graph. If there are too many,
    /// edges are dropped from the tokens that have the most, so that every token gets a fair share.
    pub fn fair_share(self) -> impl Iterator<Item = (Option<TokenName>, Edge, usize)> {
        let mut tokens = Vec::from_iter(self.by_token);
        let mut remaining = DEPENDENCIES_MAX;
        tokens.sort_by_key(|(_, edges)| edges.len());
        (1..=tokens.len()).rev().zip(tokens).flat_map(move |(left, (token, edges))| {
            let share = edges.len().min(remaining / left);
            remaining -= share;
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

/// The table of one node's subscribers. Clones share the same table.
#[derive(Clone, Debug)]
pub struct Subscribers {
    table: Arc<Mutex<Table>>,
    holds_lease: watch::Sender<bool>,
    /// The end of the grace period after a restart. Until then, clients that were watching through
    /// this node before the restart may still be reconnecting to another node.
    ///
    /// This value is stored outside `table` so that the Raft threads never wait for that mutex.
    new_until: Arc<Mutex<Instant>>,
}

impl Default for Subscribers {
    fn default() -> Self {
        let new_until = Arc::new((Instant::now() + LEASE).into());
        Self { table: Arc::default(), holds_lease: watch::Sender::new(true), new_until }
    }
}

impl Subscribers {
    /// Records whether this node holds a lease from the leader. The node renews the lease by
    /// contacting the leader regularly. Without the lease, the node serves a watch or long poll
    /// only if the client allows stale data.
    pub fn set_holds_lease(&self, holds_lease: bool) {
        self.holds_lease.send_if_modified(|was| replace(was, holds_lease) != holds_lease);
    }

    pub fn holds_lease(&self) -> bool {
        *self.holds_lease.borrow()
    }

    /// Waits until this node acquires or loses its node lease. Resolves once [`Self::holds_lease`]
    /// equals the argument.
    pub(crate) fn wait_for_lease(&self, holds_lease: bool) -> impl Future<Output = ()> + use<> {
        let sender = self.holds_lease.clone();
        async move { drop(sender.subscribe().wait_for(|is| *is == holds_lease).await) }
    }

    /// Shortens the grace period that follows a restart of this node. The grace period gives the
    /// node's former subscribers (watching clients) time to connect to another node. Requests to
    /// drain an instance wait until the period ends.
    ///
    /// The period counts from the node's last check-in with the leader before the restart. At least
    /// the duration `ago` has passed since that check-in.
    pub fn record_previous_check_in(&self, ago: Duration) {
        let mut new_until = self.new_until.lock();
        *new_until = (Instant::now() + LEASE.saturating_sub(ago)).min(*new_until);
    }

    /// Returns the number of stalled subscribers. Scans the whole table.
    pub fn stalled(&self) -> usize {
        let now = Instant::now();
        self.table().entries.values().filter(|entry| entry.is_stalled(now)).count()
    }

    /// Returns the token that uses most of [`ABSENT_BYTES_MAX`], and how much it uses.
    pub fn most_absent_bytes(&self) -> (Option<TokenName>, usize) {
        let table = self.table();
        let most = table.absent_bytes.iter().max_by_key(|(_, bytes)| **bytes);
        most.map(|(token, bytes)| (token.clone(), *bytes)).unwrap_or_default()
    }

    /// Returns the apps that a subscriber watches by name, and that have no instance in service.
    /// Subscribers of all apps do not count, because they do not show that anyone needs the app.
    pub async fn unavailable_apps(&self, catalog: &Catalog) -> BTreeSet<AppName> {
        let is_available = |app: &AppName| {
            let counts = catalog.counts(app);
            State::ALL.into_iter().any(|state| state.is_in_service() && counts[state] > 0)
        };
        let mut unavailable = BTreeSet::new();
        let mut topic = Topic::All;
        let mut visited = 0;
        while let Some(next) = self.topic_after(topic) {
            topic = next;
            // A name stands for all apps that differ only in case, and any of them serves it.
            let apps = apps_of(&topic, catalog, &Readable::default()).into_iter().flatten();
            let apps = Vec::from_iter(apps.filter(|app| catalog.app(app).is_some()));
            if !apps.iter().any(is_available) {
                unavailable.extend(apps);
            }
            visited += 1;
            if visited % limit!(VISITS_PER_YIELD) == 0 {
                yield_now().await;
            }
        }
        unavailable
    }

    fn topic_after(&self, topic: Topic) -> Option<Topic> {
        let later = (Excluded((topic, u64::MAX)), Bound::Unbounded);
        self.table().by_topic.range(later).next().map(|(topic, _)| topic.clone())
    }

    /// Adds an entry for a subscriber (a client that watches apps). The entry remains for a while
    /// after the returned subscription is dropped, in case the subscriber reconnects.
    ///
    /// If the subscriber already has an entry from a disconnected watch, the old entry is replaced.
    /// However, the old entry is kept if it covers apps that the new entry does not, because the
    /// subscriber's callers may still use those apps.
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
        // Inherit the callers of the previous watch. Only an acknowledgement updates them, and this
        // watch may end before the subscriber sends one.
        let earlier = table.numbers_of(&identity).next();
        if let Some(earlier) = earlier.map(|number| &table.entries[&number]) {
            entry.callers.clone_from(&earlier.callers);
            entry.has_unlisted_callers = earlier.has_unlisted_callers;
        }
        let is_replaced = |number: &u64| {
            let earlier = &table.entries[number];
            earlier.absence.is_some()
                && entry.subscriber.watched.includes(&earlier.subscriber.watched)
        };
        // Several unnamed subscribers can have the same identity, so replace at most one of them.
        let count = if entry.subscriber.id.is_some() { usize::MAX } else { 1 };
        let replaced = Vec::from_iter(table.numbers_of(&identity).filter(is_replaced).take(count));
        replaced.into_iter().for_each(|number| table.remove(number));
        let number = table.insert(entry);
        Subscription { subscribers: self.clone(), number, progress }
    }

    /// Records an acknowledgement, and returns whether its subscriber is connected to this node.
    pub(crate) fn acknowledge(&self, name: &Name, ack: &Ack) -> bool {
        self.table().acknowledge(name, ack)
    }

    /// Passes a change to the subscriber's name watch. Returns whether a watch on this node has the
    /// change now, possibly from an earlier attempt.
    pub(crate) fn change_names(&self, name: &Name, change: &NameChangeBody) -> bool {
        let mut table = self.table();
        let numbers = Vec::from_iter(table.numbers_of(&Identity::Named(name.clone())));
        numbers.iter().rev().any(|number| {
            let inbox = table.entries.get_mut(number).and_then(|it| it.inbox.as_mut());
            inbox.is_some_and(|inbox| inbox.deliver(change))
        })
    }

    /// Executes `query` against this node's subscribers, yielding regularly. `node` is this node's
    /// id, and `catalog` its newest state.
    pub async fn report(&self, node: NodeId, catalog: &Catalog, query: &SubscriberQuery) -> Report {
        let mut scan = Scan { subscribers: self, visited: 0 };
        let now = Instant::now();
        let mut report = Report { is_new: now < *self.new_until.lock(), ..Report::default() };
        match query {
            SubscriberQuery::Subscribers(app, changed) => {
                let mut all = Listing::new(LIMIT_MAX, node, *changed, now);
                let visit = |_, entry: &mut Entry| {
                    all.add(entry, None);
                    entry.callers_of(app).iter().for_each(|caller| all.add(entry, Some(caller)));
                };
                scan.subscribers_of(app, visit).await;
                all.finish(&mut report);
                let table = self.table();
                report.omitted += table.unlisted_for(app).map(|(_, it)| it.count).sum::<usize>();
            }
            SubscriberQuery::Lagging { apps, revision, elsewhere, moved, only_routers } => {
                moved.iter().for_each(|name| self.table().record_acknowledged(name, *revision));
                let mut lagging = Listing::new(limit!(LAGGING_MAX), node, *revision, now);
                let mut seen = BTreeSet::new();
                for (app, settle) in apps {
                    let or_own = |usual: Option<Duration>| usual.map(|it| settle.unwrap_or(it));
                    let folded = app.folded();
                    let visit = |number, entry: &mut Entry| {
                        if *only_routers && !entry.subscriber.is_router {
                            return;
                        }
                        report.settles_in = report.settles_in.max(or_own(entry.settles_in()));
                        let relays_in =
                            entry.settling.get(&folded).copied().or(entry.unlisted_settling);
                        report.relays_in = report.relays_in.max(or_own(relays_in));
                        let is_lagging =
                            confirmed_by_all(entry.confirmed(), entry.callers_of(app)) < *revision;
                        if is_lagging && seen.insert(number) {
                            entry.wait_for(*revision, now);
                            lagging.add(entry, None);
                        }
                        for caller in entry.callers_of(app) {
                            if (is_lagging || caller.stalled)
                                && caller.effective_revision(entry.confirmed()) < *revision
                            {
                                lagging.add(entry, Some(caller));
                            }
                        }
                    };
                    scan.subscribers_of(app, visit).await;
                }
                lagging.finish(&mut report);
                self.table().report_unlisted(apps, &mut report);
                let has_acknowledged = |name: &&Name| {
                    let table = self.table();
                    let identity = Identity::Named((*name).clone());
                    let mut numbers = table.numbers_of(&identity);
                    numbers.any(|number| {
                        let entry = &table.entries[&number];
                        confirmed_by_all(entry.confirmed(), entry.all_callers()) >= *revision
                    })
                };
                report.acknowledged = elsewhere.iter().filter(has_acknowledged).cloned().collect();
            }
            SubscriberQuery::Dependencies(readable) => {
                let mut all = Dependencies::default();
                // The scan visits the subscribers of one topic in a row.
                let mut resolved = (Topic::All, apps_of(&Topic::All, catalog, readable));
                let visit = |(topic, _): &Key, entry: &mut Entry| {
                    if resolved.0 != *topic {
                        resolved = (topic.clone(), apps_of(topic, catalog, readable));
                    }
                    resolved.1.iter().for_each(|to| entry.add_dependencies(to.as_ref(), &mut all));
                };
                scan.range(Bound::Unbounded, Bound::Unbounded, visit).await;
                report.dependencies = all.fair_share().collect();
            }
            SubscriberQuery::Acknowledged(name, ack) => _ = self.acknowledge(name, ack),
            SubscriberQuery::ChangeNames(name, change) => {
                report.has_watch = self.change_names(name, change);
            }
        }
        report
    }

    /// Locks the table and removes the subscribers that did not reconnect in time.
    fn table(&self) -> MutexGuard<'_, Table> {
        let mut table = self.table.lock();
        let now = Instant::now();
        while let Some(&(_, number)) = table.by_deadline.first().filter(|(until, _)| *until <= now)
        {
            table.remove(number);
        }
        table.unlisted.retain(|_, unlisted| now < unlisted.until);
        table
    }
}

/// Returns the apps that a topic stands for in the dependency graph, as far as `readable` includes
/// them. `None` stands for all apps.
fn apps_of(topic: &Topic, catalog: &Catalog, readable: &Readable) -> Vec<Option<AppName>> {
    let mut apps = match topic {
        Topic::All => vec![None],
        Topic::App(app) => vec![Some(app.clone())],
        Topic::Name(name) => {
            let variants = catalog.case_variants(name).into_iter();
            variants.filter(|app| catalog.app(app).is_some()).map(Some).collect()
        }
    };
    apps.retain(|app| app.as_ref().map_or(readable.is_all(), |app| readable.covers(app.as_str())));
    apps
}

/// A key of [`Table::by_topic`].
type Key = (Topic, u64);

/// An incremental scan of the subscriber table, which skips entries that have unsubscribed. A
/// subscriber that reconnects during the scan is reinserted under a higher key, so the scan does
/// not miss it.
struct Scan<'a> {
    subscribers: &'a Subscribers,
    /// The number of keys visited since the last yield.
    visited: usize,
}

impl Scan<'_> {
    async fn subscribers_of(&mut self, app: &AppName, mut visit: impl FnMut(u64, &mut Entry)) {
        for key in [Topic::App(app.clone()), Topic::Name(app.folded()), Topic::All] {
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
        if self.visited >= limit!(VISITS_PER_YIELD) {
            self.visited = 0;
            yield_now().await;
        }
    }

    /// Visits entries in `range` until it is time to yield. Returns the last key visited, or `None`
    /// if the range is exhausted.
    fn step(
        &mut self,
        range: (Bound<&Key>, Bound<&Key>),
        visit: &mut impl FnMut(&Key, &mut Entry),
    ) -> Option<Key> {
        let Table { by_topic, entries, .. } = &mut *self.subscribers.table();
        for key in by_topic.range::<Key, _>(range) {
            if let Some(entry) = entries.get_mut(&key.1).filter(|it| it.acknowledged != LEFT) {
                visit(key, entry);
                self.visited += entry.callers.as_ref().map_or(0, |callers| callers.count);
            }
            self.visited += 1;
            if self.visited >= limit!(VISITS_PER_YIELD) {
                self.visited = 0;
                return Some(key.clone());
            }
        }
        None
    }
}

/// A guard for a request's entry in [`Subscribers`]. Dropping it marks the subscriber as
/// disconnected.
pub struct Subscription {
    subscribers: Subscribers,
    number: u64,
    pub(crate) progress: Arc<Progress>,
}

impl Subscription {
    /// Ends a subscriber's poll request. Records that the response includes all changes up to
    /// `revision`.
    pub fn finish_at(self, revision: Revision) {
        self.progress.sent.fetch_max(revision.0, Ordering::Relaxed);
    }

    /// Returns a receiver for the changes of a name watch. `sequence` is the number of the request
    /// that opened the watch.
    pub(crate) fn receive_name_changes(&self, sequence: u64) -> mpsc::Receiver<NameChangeBody> {
        let (sender, receiver) = mpsc::channel(1);
        if let Some(entry) = self.subscribers.table().entries.get_mut(&self.number) {
            entry.inbox = Some(Inbox { sequence, sender });
        }
        receiver
    }

    /// Replaces the names of a name watch.
    pub(crate) fn set_names(&self, names: Arc<BTreeSet<AppName>>) {
        let Table { entries, by_topic, .. } = &mut *self.subscribers.table();
        let Some(entry) = entries.get_mut(&self.number) else { return };
        let Watched::Names(before) = &mut Arc::make_mut(&mut entry.subscriber).watched else {
            return;
        };
        let key = |name: &AppName| (Topic::Name(name.clone()), self.number);
        by_topic.extend(names.difference(before).map(key));
        before.difference(&names).for_each(|name| _ = by_topic.remove(&key(name)));
        *before = names;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.subscribers.table().expect_back(self.number);
    }
}

/// The part of a subscriber's state that its request handler accesses without locking the table.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    sent: AtomicU64,
    is_ack_due: AtomicBool,
    /// Wakes the watch so that it asks its subscriber for an acknowledgement.
    pub ack_needed: Notify,
}

impl Progress {
    /// Records that the subscriber is up to date at `revision`: either its watch has sent all
    /// changes up to that revision, or none of them affects the result of its long poll.
    pub fn reach(&self, revision: Revision) {
        self.sent.store(revision.0, Ordering::Relaxed);
    }

    fn sent(&self) -> Revision {
        Revision(self.sent.load(Ordering::Relaxed))
    }

    /// Returns whether a requested acknowledgement is still outstanding.
    pub fn is_ack_due(&self) -> bool {
        self.is_ack_due.load(Ordering::Relaxed)
    }
}

/// Passes a subscriber's changes of names to its name watch.
#[derive(Debug)]
struct Inbox {
    /// The number of the last request that the watch has received.
    sequence: u64,
    sender: mpsc::Sender<NameChangeBody>,
}

impl Inbox {
    /// Delivers the change if it is the next in sequence. Returns whether the watch has it now.
    ///
    /// A subscriber numbers the request that opens a watch like a change. So a watch that the
    /// subscriber has abandoned accepts none of the later changes.
    fn deliver(&mut self, change: &NameChangeBody) -> bool {
        let is_next = self.sequence.checked_add(1) == Some(change.sequence.0);
        if is_next && self.sender.try_send(change.clone()).is_ok() {
            self.sequence = change.sequence.0;
        }
        self.sequence == change.sequence.0
    }
}

#[derive(Debug)]
struct Entry {
    subscriber: Arc<Subscriber>,
    protocol: Protocol,
    readable: Readable,
    progress: Arc<Progress>,
    /// The highest revision that the subscriber has acknowledged. Its callers may lag behind.
    acknowledged: Revision,
    /// The number of the last acknowledgement that was applied.
    ack_sequence: u64,
    /// The revision for which a drain began to wait, and the time at which it did. Read this
    /// through [`Self::awaited`].
    awaited: Option<(Revision, Instant)>,
    absence: Option<Absence>,
    /// The part of the last [`Ack::settling`] that concerns the apps that the request names.
    settling: BTreeMap<AppName, Duration>,
    /// If the last [`Ack::settling`] may have omitted apps, the time that is assumed for them.
    unlisted_settling: Option<Duration>,
    callers: Option<Arc<Callers>>,
    /// True if the subscriber may have further callers, for which there was no room in its
    /// acknowledgement or on this node. They may use any of its apps.
    has_unlisted_callers: bool,
    /// Set while the subscriber has an open name watch.
    inbox: Option<Inbox>,
}

#[derive(Clone, Copy, Debug)]
struct Absence {
    since: Instant,
    until: Instant,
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
            acknowledged: Revision(0),
            ack_sequence: 0,
            awaited: None,
            absence: None,
            settling: BTreeMap::new(),
            unlisted_settling: None,
            callers: None,
            has_unlisted_callers: false,
            inbox: None,
        }
    }

    /// Returns the revision up to which a drain can rely on the subscriber to have all changes.
    fn confirmed(&self) -> Revision {
        if self.subscriber.id.is_some() { self.acknowledged } else { self.progress.sent() }
    }

    fn acknowledge(&mut self, revision: Revision) {
        self.acknowledged = self.acknowledged.max(revision);
        if self.awaited.take_if(|(awaited, _)| *awaited <= revision).is_some() {
            self.progress.is_ack_due.store(false, Ordering::Relaxed);
        }
    }

    fn all_callers(&self) -> impl Iterator<Item = &CallerBody> {
        self.callers.iter().flat_map(|callers| callers.all())
    }

    fn callers_of(&self, app: &AppName) -> &[CallerBody] {
        self.callers.as_ref().map_or(&[], |callers| callers.of(app))
    }

    /// Returns whether to keep waiting for this subscriber while draining instances of `app`.
    ///
    /// A disconnected subscriber is normally waited for only until its protocol's reconnect timeout
    /// expires. If the subscriber has downstream clients that watch `app`, the wait continues past
    /// that timeout.
    fn is_expected_for(&self, app: &AppName) -> bool {
        let within = self.protocol.expected_back_within;
        self.absence.is_none_or(|it| it.since.elapsed() < within)
            || self.has_unlisted_callers
            || !self.callers_of(app).is_empty()
    }

    /// Returns the usual settling time of a subscriber that does not acknowledge changes.
    fn settles_in(&self) -> Option<Duration> {
        self.subscriber.id.is_none().then_some(self.protocol.settles_in)
    }

    /// Returns the oldest revision that a drain has waited for in vain, and since when.
    ///
    /// A subscriber with an id ends the wait by an acknowledgement, even if its callers still lag.
    /// The drain then begins a new wait. So a subscriber that responds is never stalled.
    fn awaited(&self) -> Option<(Revision, Instant)> {
        let is_named = self.subscriber.id.is_some();
        self.awaited.filter(|(revision, _)| is_named || self.progress.sent() < *revision)
    }

    /// Returns whether the subscriber has left a change unacknowledged for too long. A disconnected
    /// subscriber is never stalled: it either reconnects or is forgotten.
    fn is_stalled(&self, now: Instant) -> bool {
        self.absence.is_none() && self.awaited().is_some_and(|(_, at)| now >= at + STALLED_AFTER)
    }

    /// Records that a drain waits for `revision`. Once that revision has been sent, requests an
    /// acknowledgement from a subscriber that has an id.
    fn wait_for(&mut self, revision: Revision, now: Instant) {
        self.awaited = self.awaited().or(Some((revision, now)));
        // Ask even if the drain ends first, or the subscriber would be taken for stalled.
        self.progress.is_ack_due.store(self.subscriber.id.is_some(), Ordering::Relaxed);
        if self.subscriber.id.is_some() && self.progress.sent() >= revision {
            self.progress.ack_needed.notify_one();
        }
    }

    /// Counts the subscriber and its callers as dependents of the app `to`, or of all apps.
    fn add_dependencies(&self, to: Option<&AppName>, all: &mut Dependencies) {
        if to.is_some_and(|app| !self.readable.covers(app.as_str())) {
            return;
        }
        let Subscriber { token, app, .. } = &*self.subscriber;
        all.add(token.clone(), (to.cloned(), app.clone()), 1);
        // Skip the callers of a disconnected watch, because its successor has the same ones.
        let Some(to) = to.filter(|_| self.absence.is_none()) else { return };
        for caller in self.callers_of(to) {
            let from = caller.app.as_ref().and_then(|it| it.parse().ok());
            all.add(token.clone(), (Some(to.clone()), from), 1);
        }
    }

    fn listed(&self, node: NodeId, changed: Revision, now: Instant) -> Listed {
        let Subscriber { address, protocol, token, id, app, watched, .. } = &*self.subscriber;
        // A change counts as received when it is sent, unless a drain is waiting for it.
        let received = match self.awaited() {
            Some((awaited, _)) if self.confirmed() < awaited => {
                self.progress.sent().0.min(awaited.0 - 1).max(self.confirmed().0)
            }
            Some(_) | None => self.progress.sent().max(self.confirmed()).0,
        };
        let view = SubscriberView {
            app: app.as_ref().map(ToString::to_string),
            id: id.as_ref().map(ToString::to_string),
            token: token.as_ref().map(ToString::to_string),
            address: address.map(|address| address.to_string()),
            protocol: (*protocol).into(),
            node: node.to_string(),
            connected: self.absence.is_none(),
            stalled: self.is_stalled(now),
            revision: Some(self.confirmed()).filter(|revision| revision.0 > 0),
            behind: (received > 0).then(|| changed.0.saturating_sub(received)),
            detail: None,
        };
        let name = id.clone().map(|id| Name { token: token.clone(), id });
        Listed { name, view, watches_all: *watched == Watched::All }
    }

    /// Returns the status of a client that receives its updates through this subscriber, such as an
    /// agent's xDS client. `own` is the status of the subscriber itself. If the subscriber is
    /// disconnected or stalled, the client is also reported as disconnected or stalled.
    fn listed_caller(&self, own: Listed, caller: &CallerBody, changed: Revision) -> Listed {
        let confirmed =
            Some(caller.effective_revision(self.confirmed())).filter(|confirmed| confirmed.0 > 0);
        let view = SubscriberView {
            app: caller.app.clone(),
            id: Some(caller.id.clone()),
            address: caller.address.clone().or(own.view.address),
            protocol: caller.protocol.clone(),
            connected: caller.connected && own.view.connected,
            stalled: caller.stalled || own.view.stalled,
            revision: confirmed,
            behind: match caller.revision {
                Some(_) => confirmed.map(|confirmed| changed.0.saturating_sub(confirmed.0)),
                None => own.view.behind,
            },
            detail: caller.detail.clone(),
            ..own.view
        };
        let name = own.name.and_then(|name| Some(Name { id: caller.id.parse().ok()?, ..name }));
        Listed { name, view, ..own }
    }
}

/// The disconnected subscribers of one token for which there was no memory. Any of them may use any
/// app that the token can read, so drains of these apps wait until all would have been forgotten, and
/// then for the longest settling time.
#[derive(Debug)]
struct Unlisted {
    count: usize,
    readable: Readable,
    until: Instant,
    settles_in: Option<Duration>,
}

/// The subscriber entries, keyed by a sequence number, and their indexes.
#[derive(Debug, Default)]
struct Table {
    entries: BTreeMap<u64, Entry>,
    last_number: u64,
    by_topic: BTreeSet<Key>,
    /// Index for recognizing a subscriber when it reconnects. A subscriber that sent an id is
    /// always in this index. Any other subscriber is in the index only while it is disconnected.
    by_identity: BTreeSet<(Identity, u64)>,
    /// Index of disconnected subscribers by the time at which they are forgotten.
    by_deadline: BTreeSet<(Instant, u64)>,
    absent_bytes: BTreeMap<Option<TokenName>, usize>,
    unlisted: BTreeMap<Option<TokenName>, Unlisted>,
    /// Memory usage in bytes for each access token. Counts the memory used to track clients that
    /// receive their updates through a subscriber, such as an agent's xDS clients.
    caller_bytes: WeakMap<Option<TokenName>, AtomicUsize>,
}

impl Table {
    /// Records an acknowledgement in all entries of a subscriber. Returns whether one of them is
    /// connected.
    fn acknowledge(&mut self, name: &Name, ack: &Ack) -> bool {
        let numbers = Vec::from_iter(self.numbers_of(&Identity::Named(name.clone())));
        let callers = (!ack.callers.is_empty() && !numbers.is_empty()).then(|| {
            let used = self.caller_bytes.get_or_insert_with(name.token.clone(), Default::default);
            Callers::new(&ack.callers, &used)
        });
        let callers = callers.flatten().map(Arc::new);
        // Callers that cannot be stored hold back their subscriber instead.
        let unlisted = if callers.is_none() { &ack.callers[..] } else { &[] };
        let revision = confirmed_by_all(ack.revision, unlisted);
        let has_unlisted_callers = !unlisted.is_empty() || ack.callers.len() >= VALUES_MAX;
        let longest_settling = ack.settling.values().max().copied();
        let unlisted_settling = longest_settling.filter(|_| ack.settling.len() >= VALUES_MAX);
        let mut is_connected = false;
        let mut apps = 0;
        for number in numbers.into_iter().rev() {
            let Some(entry) = self.entries.get_mut(&number) else { continue };
            is_connected |= entry.absence.is_none();
            if ack.sequence.is_some_and(|sequence| sequence < entry.ack_sequence) {
                continue;
            }
            entry.ack_sequence = ack.sequence.unwrap_or(entry.ack_sequence);
            entry.callers.clone_from(&callers);
            entry.has_unlisted_callers = has_unlisted_callers;
            entry.unlisted_settling = unlisted_settling;
            entry.acknowledge(revision);
            if let Some(watched) =
                entry.subscriber.watched.listed().filter(|_| apps < RELAYED_APPS_MAX)
            {
                apps += watched.len();
                let time = |name: AppName| ack.settling.get(&name).map(|time| (name, *time));
                entry.settling = watched.iter().map(AppName::folded).filter_map(time).collect();
            }
        }
        is_connected
    }

    /// Records that a subscriber and its callers have acknowledged `revision` on another node.
    fn record_acknowledged(&mut self, name: &Name, revision: Revision) {
        for number in Vec::from_iter(self.numbers_of(&Identity::Named(name.clone()))) {
            let Some(entry) = self.entries.get_mut(&number) else { continue };
            entry.acknowledge(revision);
            if let Some(callers) = &mut entry.callers
                && let Some(advanced) = callers.advanced_to(revision)
            {
                *callers = Arc::new(advanced);
            }
        }
    }

    fn insert(&mut self, entry: Entry) -> u64 {
        self.last_number += 1;
        let number = self.last_number;
        self.by_topic.extend(entry.subscriber.watched.topics().into_iter().map(|it| (it, number)));
        if entry.subscriber.id.is_some() {
            self.by_identity.insert((entry.subscriber.identity(), number));
        }
        self.entries.insert(number, entry);
        number
    }

    fn expect_back(&mut self, number: u64) {
        let Some(entry) = self.entries.get_mut(&number) else { return };
        entry.inbox = None;
        let subscriber = &entry.subscriber;
        let since = Instant::now();
        let usual = entry.protocol.expected_back_within;
        let has_callers = entry.callers.is_some() || entry.has_unlisted_callers;
        let until = since + if has_callers { CALLERS_RETURN_WITHIN } else { usual };
        let used = self.absent_bytes.entry(subscriber.token.clone()).or_default();
        if *used >= limit!(ABSENT_BYTES_MAX) {
            return self.unlist(number, until);
        }
        *used += subscriber.bytes();
        self.by_identity.insert((subscriber.identity(), number));
        self.by_deadline.insert((until, number));
        entry.absence = Some(Absence { since, until });
    }

    /// Removes a disconnected subscriber, and counts it as [`Unlisted`] up to the time `until`.
    fn unlist(&mut self, number: u64, until: Instant) {
        if let Some(entry) = self.entries.get(&number).filter(|it| it.acknowledged != LEFT) {
            let readable = entry.readable.clone();
            let first = || Unlisted { count: 0, readable, until, settles_in: None };
            let unlisted =
                self.unlisted.entry(entry.subscriber.token.clone()).or_insert_with(first);
            unlisted.count += 1;
            unlisted.until = unlisted.until.max(until);
            let relays_in = entry.settling.values().max().copied().max(entry.unlisted_settling);
            unlisted.settles_in = unlisted.settles_in.max(entry.settles_in()).max(relays_in);
            if unlisted.readable != entry.readable {
                // The token's grants have changed, so assume that it can read everything.
                unlisted.readable = Readable::default();
            }
        }
        self.remove(number);
    }

    /// Returns the [`Unlisted`] subscribers that may use `app`, by token.
    fn unlisted_for(&self, app: &AppName) -> impl Iterator<Item = (&Option<TokenName>, &Unlisted)> {
        self.unlisted.iter().filter(|(_, it)| it.readable.covers(app.as_str()))
    }

    /// Makes a drain of `apps`, each with its own settling time, wait for [`Unlisted`] subscribers.
    fn report_unlisted(&self, apps: &[(AppName, Option<Duration>)], report: &mut Report) {
        let mut counted = BTreeSet::new();
        for (app, settle) in apps {
            for (token, unlisted) in self.unlisted_for(app) {
                sometimes!("a drain waited for subscribers that were only counted");
                report.has_more_to_wait_for = true;
                let settles_in = unlisted.settles_in.map(|usual| settle.unwrap_or(usual));
                report.settles_in = report.settles_in.max(settles_in);
                if counted.insert(token) {
                    report.omitted += unlisted.count;
                }
            }
        }
    }

    fn remove(&mut self, number: u64) {
        let Some(Entry { subscriber, absence, .. }) = self.entries.remove(&number) else { return };
        for topic in subscriber.watched.topics() {
            self.by_topic.remove(&(topic, number));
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

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn subscribers_that_there_is_no_memory_for_keep_their_settling_time() {
        let pay: AppName = "pay".parse().expect("a name");
        let agent = Name { token: None, id: "agent".parse().expect("an id") };
        let ack = Ack { settling: [(pay.clone(), SECOND * 9)].into(), ..Ack::default() };
        let cases = [
            (None, None, Protocol::LONG_POLL.settles_in),
            (Some(&agent), None, SECOND * 9),
            (Some(&agent), Some(SECOND * 15), SECOND * 15),
        ];
        for (name, of_policy, expected) in cases {
            let subscribers = Subscribers::default();
            subscribers.table().absent_bytes.insert(None, ABSENT_BYTES_MAX);
            let subscriber = Subscriber {
                address: None,
                protocol: Protocol::LONG_POLL.name,
                token: None,
                id: name.map(|it| it.id.clone()),
                app: None,
                watched: Watched::Apps([pay.clone()].into()),
                is_router: false,
            };
            let watch = subscribers.subscribe(subscriber, Protocol::LONG_POLL, Readable::default());
            subscribers.acknowledge(&agent, &ack);
            drop(watch);

            let mut report = Report::default();
            subscribers.table().report_unlisted(&[(pay.clone(), of_policy)], &mut report);
            assert_eq!((report.omitted, report.settles_in), (1, Some(expected)));
        }
    }
}
