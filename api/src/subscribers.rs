//! The clients that follow the instances of apps at this node, and the revisions that they are known
//! to have. Nothing of this is in the log. A drain asks the [`Subscribers`] of all nodes.
//!
//! A subscriber with an id acknowledges, but only when a drain asks it to. So a change costs its
//! watch one store of a number, and no request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use roster_probes::{limit, sometimes};
use roster_registry::access::Readable;
use roster_registry::names::{AppName, InstanceId, NodeId, Revision, TokenName};
use roster_wire::subscriber::SubscriberView;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;

/// Time for which a subscriber without a connection is expected back. It is the longest pause that
/// Roster's clients make between two attempts.
const EXPECTED_BACK_WITHIN: Duration = Duration::from_secs(5);

/// Time after which the answer to a long poll counts, if no next request has proved its arrival.
const ANSWER_COUNTS_AFTER: Duration = Duration::from_secs(1);

/// Time after which a subscriber is asked again for the same acknowledgement.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Maximum memory of one token's subscribers without a connection, in bytes: enough for 30,000 usual
/// ones. Further ones are forgotten at once. Those with a connection count as watches.
const ABSENT_BYTES_MAX: usize = 16 << 20;

/// Memory of a subscriber without its names, and of each app that it follows, in bytes.
const SUBSCRIBER_BYTES: usize = 384;
const FOLLOWED_BYTES: usize = 96;

/// Maximum number of dependencies in a report.
pub(crate) const DEPENDENCIES_MAX: usize = 10_000;

/// What a subscriber that has left has acknowledged: it will never use an instance again.
pub(crate) const LEFT: Revision = Revision(u64::MAX);

/// The way in which a subscriber follows apps.
#[derive(Clone, Copy, Debug)]
pub struct Protocol {
    pub name: &'static str,
    /// Time for which a subscriber without a connection is expected back.
    pub expected_back_within: Duration,
    /// Time after which an answer counts, if no next request has proved its arrival.
    pub answer_counts_after: Duration,
    /// Tells whether its clients see an app.
    pub shows: fn(&AppName) -> bool,
}

impl Protocol {
    pub(crate) const WATCH: Self = Self::waiting("watch");
    pub(crate) const LONG_POLL: Self = Self::waiting("long-poll");

    /// Returns a protocol whose clients always have a request waiting, and see all apps.
    pub const fn waiting(name: &'static str) -> Self {
        Self {
            name,
            expected_back_within: EXPECTED_BACK_WITHIN,
            answer_counts_after: ANSWER_COUNTS_AFTER,
            shows: |_| true,
        }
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
    /// The subscribers of an app.
    Subscribers(AppName),
    /// Those that lack a revision, who are also asked to acknowledge it. `elsewhere` lacked it on some
    /// node the last time: they may have moved, or a load balancer has sent their answers elsewhere.
    Lacking { app: AppName, revision: Revision, elsewhere: Vec<Name> },
    /// The apps that follow each app.
    Dependencies,
}

/// One node's answer to a [`Question`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The node has just started, so those who followed it before may still be looking for another.
    pub(crate) is_new: bool,
    pub(crate) subscribers: Vec<(Option<Name>, SubscriberView)>,
    /// Those of `elsewhere` that have acknowledged the revision at this node.
    pub(crate) acknowledged: Vec<Name>,
    /// The number of subscribers, by the app that they follow and the one that they belong to.
    pub(crate) dependencies: BTreeMap<(Option<AppName>, Option<AppName>), usize>,
}

/// The subscribers of one node. Clones share them.
#[derive(Clone, Debug)]
pub struct Subscribers {
    table: Arc<Mutex<Table>>,
    started: Instant,
}

impl Default for Subscribers {
    fn default() -> Self {
        Self { table: Arc::default(), started: Instant::now() }
    }
}

impl Subscribers {
    /// Records a subscriber until some time after the subscription is dropped. It takes the place of
    /// an equal one that is expected back.
    pub(crate) fn subscribe(
        &self,
        subscriber: Subscriber,
        protocol: Protocol,
        readable: Readable,
    ) -> Subscription {
        let progress = Arc::<Progress>::default();
        let entry = Entry::new(subscriber, protocol, readable, progress.clone());
        let mut table = self.table();
        let identity = entry.subscriber.identity();
        let earlier = table.numbers_of(&identity).find(|it| table.entries[it].absence.is_some());
        earlier.into_iter().for_each(|number| table.remove(number));
        let number = table.insert(entry);
        Subscription { subscribers: self.clone(), number, progress, answered: Revision(0) }
    }

    /// Records an acknowledgement. If the subscriber's watch is at another node, it is kept for a
    /// drain that asks for it.
    pub(crate) fn acknowledge(&self, name: Name, revision: Revision) {
        let mut table = self.table();
        let numbers = Vec::from_iter(table.numbers_of(&Identity::Named(name.clone())));
        let mut is_known = false;
        for number in numbers {
            let Some(entry) = table.entries.get_mut(&number) else { continue };
            entry.acknowledged = entry.acknowledged.max(revision);
            is_known |= entry.absence.is_none();
            if entry.absence.is_some() && entry.subscriber.followed().next().is_none() {
                table.remove(number);
            }
        }
        if !is_known {
            sometimes!("an acknowledgement came to another node than its watch");
            let (Name { token, id }, follows) = (name, Some(BTreeSet::new()));
            let (protocol, id) = (Protocol::WATCH.name, Some(id));
            let subscriber = Subscriber { address: None, protocol, token, id, app: None, follows };
            let entry =
                Entry::new(subscriber, Protocol::WATCH, Readable::default(), Arc::default());
            let number = table.insert(Entry { acknowledged: revision, ..entry });
            table.expect_back(number, Revision(0));
        }
    }

    /// Answers a question, as the node `node`.
    pub fn report(&self, node: NodeId, question: &Question) -> Report {
        let (mut table, now) = (self.table(), Instant::now());
        let is_new = now < self.started + EXPECTED_BACK_WITHIN;
        let mut report = Report { is_new, ..Report::default() };
        match question {
            Question::Subscribers(app) => {
                let entries = table.following(app).map(|number| &table.entries[&number]);
                report.subscribers = entries.map(|entry| entry.view(node, now)).collect();
            }
            Question::Lacking { app, revision, elsewhere } => {
                for number in Vec::from_iter(table.following(app)) {
                    let entry = table.entries.get_mut(&number);
                    if let Some(entry) = entry.filter(|entry| entry.known(now) < *revision) {
                        entry.ask(*revision, now);
                        report.subscribers.push(entry.view(node, now));
                    }
                }
                let has_acknowledged = |name: &&Name| {
                    let identity = Identity::Named((*name).clone());
                    let mut numbers = table.numbers_of(&identity);
                    numbers.any(|number| table.entries[&number].acknowledged >= *revision)
                };
                report.acknowledged = elsewhere.iter().filter(has_acknowledged).cloned().collect();
            }
            Question::Dependencies => {
                for (to, number) in &table.by_app {
                    let entry = &table.entries[number];
                    if entry.acknowledged != LEFT && report.dependencies.len() < DEPENDENCIES_MAX {
                        let edge = (to.clone(), entry.subscriber.app.clone());
                        *report.dependencies.entry(edge).or_default() += 1;
                    }
                }
            }
        }
        report
    }

    /// Returns the table, without those who did not come back in time.
    fn table(&self) -> MutexGuard<'_, Table> {
        let (mut table, now) = (self.table.lock(), Instant::now());
        while let Some(&(_, number)) = table.by_deadline.first().filter(|(until, _)| *until <= now)
        {
            table.remove(number);
        }
        table
    }
}

/// A request's entry among the [`Subscribers`].
pub struct Subscription {
    subscribers: Subscribers,
    number: u64,
    pub(crate) progress: Arc<Progress>,
    answered: Revision,
}

impl Subscription {
    /// Ends the request of a subscriber that polls, with an answer as of `revision`.
    pub fn answered(mut self, revision: Revision) {
        self.answered = revision;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.subscribers.table().expect_back(self.number, self.answered);
    }
}

/// The part of an entry that its request uses without a lock.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    reached: AtomicU64,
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
}

#[derive(Debug)]
struct Entry {
    subscriber: Arc<Subscriber>,
    protocol: Protocol,
    readable: Readable,
    progress: Arc<Progress>,
    acknowledged: Revision,
    /// The revision that it was last asked to acknowledge, and when.
    asked: Option<(Revision, Instant)>,
    absence: Option<Absence>,
}

#[derive(Clone, Copy, Debug)]
struct Absence {
    since: Instant,
    until: Instant,
    /// The revision of the answer that ended its last request; 0 for none.
    answered: Revision,
}

impl Entry {
    fn new(
        subscriber: Subscriber,
        protocol: Protocol,
        readable: Readable,
        progress: Arc<Progress>,
    ) -> Self {
        let (subscriber, acknowledged) = (Arc::new(subscriber), Revision(0));
        Self { subscriber, protocol, readable, progress, acknowledged, asked: None, absence: None }
    }

    /// Returns the revision up to which the subscriber is known to have all changes.
    fn known(&self, now: Instant) -> Revision {
        if self.subscriber.id.is_some() {
            return self.acknowledged;
        }
        let counts = |absence: &Absence| now >= absence.since + self.protocol.answer_counts_after;
        let answered = self.absence.filter(counts).map(|absence| absence.answered);
        self.progress.reached().max(answered.unwrap_or_default())
    }

    /// Asks for an acknowledgement, once the watch has sent `revision`.
    fn ask(&mut self, revision: Revision, now: Instant) {
        let reached = self.progress.reached();
        let is_due = |(asked, at)| asked < revision || now >= at + ASK_AGAIN_AFTER;
        if self.subscriber.id.is_some() && reached >= revision && self.asked.is_none_or(is_due) {
            self.asked = Some((reached, now));
            self.progress.ask.notify_one();
        }
    }

    fn view(&self, node: NodeId, now: Instant) -> (Option<Name>, SubscriberView) {
        let Subscriber { address, protocol, token, id, app, .. } = &*self.subscriber;
        let view = SubscriberView {
            app: app.as_ref().map(ToString::to_string),
            id: id.as_ref().map(ToString::to_string),
            token: token.as_ref().map(ToString::to_string),
            address: address.map(|address| address.to_string()),
            protocol: (*protocol).into(),
            node: node.to_string(),
            connected: self.absence.is_none(),
            revision: Some(self.known(now)).filter(|known| known.0 > 0),
        };
        (id.clone().map(|id| Name { token: token.clone(), id }), view)
    }
}

/// The entries by their numbers, with indexes.
#[derive(Debug, Default)]
struct Table {
    entries: BTreeMap<u64, Entry>,
    last_number: u64,
    /// By the app that they follow; under `None`, those that follow all.
    by_app: BTreeSet<(Option<AppName>, u64)>,
    /// All that have a name, and the absent ones among the others.
    by_identity: BTreeSet<(Identity, u64)>,
    /// The absent ones.
    by_deadline: BTreeSet<(Instant, u64)>,
    absent_bytes: BTreeMap<Option<TokenName>, usize>,
}

impl Table {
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

    fn expect_back(&mut self, number: u64, answered: Revision) {
        let Some(entry) = self.entries.get_mut(&number) else { return };
        let subscriber = &entry.subscriber;
        let used = self.absent_bytes.entry(subscriber.token.clone()).or_default();
        if *used >= limit!(ABSENT_BYTES_MAX) {
            return self.remove(number);
        }
        *used += subscriber.bytes();
        let since = Instant::now();
        let until = since + entry.protocol.expected_back_within;
        self.by_identity.insert((subscriber.identity(), number));
        self.by_deadline.insert((until, number));
        entry.absence = Some(Absence { since, until, answered });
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

    fn following<'a>(&'a self, app: &'a AppName) -> impl Iterator<Item = u64> + use<'a> {
        let under = |key: Option<AppName>| self.by_app.range((key.clone(), 0)..=(key, u64::MAX));
        let numbers = under(Some(app.clone())).chain(under(None)).map(|(_, number)| *number);
        numbers.filter(|number| {
            let Entry { protocol, readable, acknowledged, .. } = &self.entries[number];
            *acknowledged != LEFT && readable.covers(app.as_str()) && (protocol.shows)(app)
        })
    }
}
