//! Tracks this agent's downstream clients, which are the clients that it pushes instance lists to.
//! The API calls them *callers*.
//!
//! The agent records what each client has acknowledged, and passes this information on to the nodes
//! in its own acknowledgements. A drain (taking an instance out of service) can then wait for these
//! clients too. See invariant S20 in ARCHITECTURE.md.
//!
//! A client that loses its connection keeps using its current lists. The agent therefore keeps
//! tracking the client until it reconnects or a timeout expires, even if the agent restarts.

use std::collections::BTreeMap;
use std::mem::take;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use roster_client::{Revision, new_subscriber_id_on};
use roster_wire::scalar::Integer;
use roster_wire::subscriber::{CALLERS_RETURN_WITHIN, CallerBody, LEASE, STALLED_AFTER};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::store::{DOWNSTREAMS, Store};

/// Maximum total number of subscriptions across all connected clients of this agent.
pub(crate) const LISTS_MAX: usize = 20_000;

/// The same, including the clients that have lost their connection and are still tracked. It lets
/// all clients crash and start again at once.
const TRACKED_LISTS_MAX: usize = 2 * LISTS_MAX;

/// A caller's self-reported identity, and its address.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct DownstreamIdentity {
    pub app: Option<String>,
    pub protocol: String,
    /// The caller's IP address, or `None` if it runs on this host.
    pub address: Option<IpAddr>,
}

/// Identifies a cached copy of an app by its datacenter, app name and version.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// The name of the remote datacenter, or `None` for the local one.
    pub remote: Option<String>,
    pub app: String,
    #[serde(skip)]
    pub stamp: EntryVersion,
}

/// The version of a cache entry. The default value is older than any real version.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct EntryVersion {
    /// A counter that is incremented whenever the entry's apps change.
    pub changes: u64,
    /// The cache entry includes all changes up to this revision.
    pub as_of: Revision,
}

/// Records which version of each cached app was used to build an instance list.
#[derive(Clone, Default)]
pub(crate) struct SourceVersions {
    /// The list's version, which changes only when its content does. 0 if there is no known
    /// version.
    pub version: u64,
    pub marks: Arc<[Mark]>,
    /// A human-readable note about instances that the list omits.
    pub detail: Option<Arc<str>>,
}

/// A shared handle to the [`SourceVersions`] of a subscription's newest instance list.
pub(crate) type Newest = Arc<Mutex<SourceVersions>>;

pub(crate) struct Downstreams {
    /// The id under which this agent subscribes to the nodes. After a restart, the agent reuses its
    /// previous id if it has restored any downstream clients. Otherwise the nodes would still list
    /// those clients under the old id. Taking an instance out of service would then block until
    /// those entries time out.
    pub subscriber: String,
    host: String,
    /// A string that identifies the data directory; see [`Store::identity`].
    dir: String,
    /// The downstream clients, keyed by id.
    all: Mutex<BTreeMap<String, Downstream>>,
    /// Notified when there are changes to persist.
    pub changed: Arc<Notify>,
    /// Notified the first time that a downstream client is sent instances from a particular
    /// datacenter.
    pub arrivals: watch::Sender<()>,
    /// Notified when a downstream client responds or unsubscribes, so that tasks waiting for its
    /// acknowledgement can check again.
    pub progress: watch::Sender<()>,
}

struct Downstream {
    who: DownstreamIdentity,
    /// The caller's subscriptions, keyed by the requested name.
    lists: BTreeMap<String, List>,
    /// The time at which the last instance list was sent to the client. `None` if the client has
    /// already responded.
    owes_since: Option<Instant>,
    /// The deadline for reconnecting. Set only while the caller is disconnected.
    expected_until: Option<Instant>,
    /// True if this record was loaded from the data directory at startup, and the client has not
    /// reconnected since then.
    is_inherited: bool,
    /// The id that the client had before it reconnected. The client is assigned a new id when it
    /// reconnects, but keeps sending the old id until it has accepted an instance list on the new
    /// connection.
    former: Option<String>,
}

#[derive(Default)]
struct List {
    acknowledged: SourceVersions,
    sent: SourceVersions,
    newest: Newest,
    rejection: Option<String>,
}

/// The state of the downstream clients, in the format stored in the data directory.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct PersistedDownstreams {
    dir: String,
    subscriber: String,
    callers: Vec<PersistedDownstream>,
}

#[derive(Serialize, Deserialize)]
struct PersistedDownstream {
    id: String,
    former: Option<String>,
    who: DownstreamIdentity,
    lists: BTreeMap<String, Arc<[Mark]>>,
    /// The remaining time to wait for the caller to reconnect. It counts down only while an agent
    /// is running.
    expected_for: Duration,
}

impl Downstreams {
    /// Restores the downstream clients that the previous agent process saved. Restores nothing if
    /// the data directory was copied from another agent, because that agent may still be running.
    /// Both agents would then use the same subscriber id, and the nodes could not tell their
    /// acknowledgements apart.
    pub fn new(host: &str, store: &Store) -> Self {
        let persisted = store.load::<PersistedDownstreams>(&DOWNSTREAMS);
        let dir = store.identity();
        let caller = |PersistedDownstream { id, former, who, lists, expected_for }| {
            let list = |(name, marks)| (name, List::of_unknown_age(marks));
            let lists = lists.into_iter().map(list).collect();
            let expected_until = Some(Instant::now() + expected_for.min(CALLERS_RETURN_WITHIN));
            (
                id,
                Downstream {
                    lists,
                    expected_until,
                    is_inherited: true,
                    former,
                    ..Downstream::new(who)
                },
            )
        };
        let alive = persisted.callers.into_iter().filter(|_| persisted.dir == dir);
        let all = BTreeMap::from_iter(alive.map(caller));
        Self {
            subscriber: if all.is_empty() {
                new_subscriber_id_on(host)
            } else {
                persisted.subscriber
            },
            host: host.into(),
            dir,
            all: all.into(),
            changed: Arc::default(),
            arrivals: watch::Sender::new(()),
            progress: watch::Sender::new(()),
        }
    }

    pub fn to_persisted(&self) -> PersistedDownstreams {
        let persisted = |(id, caller): (&String, &Downstream)| {
            let lists = caller.lists.iter().map(|(name, list)| (name.clone(), list.marks().into()));
            let until = caller.expected_until.filter(|_| caller.is_inherited);
            PersistedDownstream {
                id: id.clone(),
                former: caller.former.clone(),
                who: caller.who.clone(),
                lists: lists.collect(),
                expected_for: until.map_or(CALLERS_RETURN_WITHIN, |at| at - Instant::now()),
            }
        };
        let callers =
            self.all().iter().filter(|(_, it)| !it.lists.is_empty()).map(persisted).collect();
        PersistedDownstreams { dir: self.dir.clone(), subscriber: self.subscriber.clone(), callers }
    }

    /// Triggers a save of the client list if the agent has restarted and is still waiting for some
    /// clients to reconnect. The saved list records how much time each of these clients has left.
    pub fn count_down(&self) {
        if self.all().values().any(|caller| caller.is_inherited) {
            self.changed.notify_one();
        }
    }

    /// Returns the number of subscriptions of the connected callers.
    pub fn subscriptions(&self) -> usize {
        let all = self.all();
        all.values().filter(|it| it.expected_until.is_none()).map(|it| it.lists.len()).sum()
    }

    /// Returns the limit that `new` further subscriptions would exceed, and what it counts.
    pub fn exceeded_limit(&self, new: usize) -> Option<(usize, &'static str)> {
        if self.subscriptions() + new > LISTS_MAX {
            return Some((LISTS_MAX, "subscriptions"));
        }
        let tracked: usize = self.all().values().map(|it| it.lists.len()).sum();
        let what = "subscriptions, including those of callers that have just disconnected";
        (tracked + new > TRACKED_LISTS_MAX).then_some((TRACKED_LISTS_MAX, what))
    }

    /// Returns true if no caller has a subscription.
    pub fn is_empty(&self) -> bool {
        self.all().values().all(|caller| caller.lists.is_empty())
    }

    /// Locks the map of downstream clients and returns the guard. Clients that did not reconnect in
    /// time are removed from the map first.
    fn all(&self) -> MutexGuard<'_, BTreeMap<String, Downstream>> {
        let mut all = self.all.lock();
        let now = Instant::now();
        let is_over =
            |it: &Downstream| it.expected_until.is_some_and(|at| at <= now || it.lists.is_empty());
        if all.extract_if(.., |_, caller| is_over(caller)).count() > 0 {
            self.changed.notify_one();
        }
        all
    }

    /// Builds the report that the agent sends to the nodes of one datacenter. The report describes
    /// the agent's clients that use instance lists from that datacenter. A client has one entry for
    /// each app, which describes its oldest list of that app.
    ///
    /// The `is_current` callback receives the version of a cached app. It returns whether the
    /// agent's cache for that datacenter still holds this version.
    pub fn report(
        &self,
        remote: Option<&str>,
        is_current: impl Fn(&Mark) -> bool,
    ) -> Vec<CallerBody> {
        let mut report = Vec::new();
        let is_here = |mark: &&Mark| mark.remote.as_deref() == remote;
        for (id, Downstream { who, lists, owes_since, expected_until, .. }) in self.all().iter() {
            let mut by_app = BTreeMap::<String, CallerBody>::new();
            for list in lists.values() {
                let Some(watched_app) = list.marks().iter().find(is_here).map(|it| it.app.clone())
                else {
                    continue;
                };
                let sources = list.acknowledged_sources();
                let rejection = list.rejection.as_ref();
                let revision = match sources.marks.iter().find(is_here) {
                    Some(mark) if is_current(mark) => None,
                    mark => Some(Integer(mark.map_or(0, |it| it.stamp.as_of.0))),
                };
                let rejection = rejection.map(|why| format!("rejects the list: {why}"));
                let caller = CallerBody {
                    watched_app: watched_app.clone(),
                    id: id.clone(),
                    app: who.app.clone(),
                    address: who.address.map(|it| it.to_string()),
                    protocol: who.protocol.clone(),
                    connected: expected_until.is_none(),
                    stalled: owes_since.is_some_and(|since| since.elapsed() >= STALLED_AFTER),
                    revision,
                    detail: rejection.or_else(|| sources.detail.as_deref().map(Into::into)),
                };
                // Among equally old lists, prefer one that has something to tell.
                let rank = |it: &CallerBody| {
                    (it.revision.map_or(u64::MAX, |it| it.0), it.detail.is_none())
                };
                if by_app.get(&watched_app).is_none_or(|other| rank(&caller) < rank(other)) {
                    by_app.insert(watched_app, caller);
                }
            }
            report.extend(by_app.into_values());
        }
        report
    }

    /// Adds a newly connected caller. `name` does not have to be unique.
    pub fn enter(self: &Arc<Self>, name: &str, who: DownstreamIdentity) -> Presence {
        let id = new_subscriber_id_on(&format!("{:.24}-{name:.24}", self.host));
        self.all().insert(id.clone(), Downstream::new(who));
        Presence { downstreams: self.clone(), id }
    }
}

impl Downstream {
    fn new(who: DownstreamIdentity) -> Self {
        Self {
            who,
            lists: BTreeMap::new(),
            owes_since: None,
            expected_until: None,
            is_inherited: false,
            former: None,
        }
    }

    fn away<'a>(all: &'a mut BTreeMap<String, Self>, id: Option<&str>) -> Option<&'a mut Self> {
        let id = id?;
        let mut away = all.iter_mut().filter(|(_, it)| it.expected_until.is_some());
        away.find(|(own, it)| *own == id || it.former.as_deref() == Some(id)).map(|(_, it)| it)
    }
}

impl List {
    fn of_unknown_age(marks: Arc<[Mark]>) -> Self {
        Self {
            acknowledged: SourceVersions { marks, ..SourceVersions::default() },
            ..Self::default()
        }
    }

    /// Returns the [`SourceVersions`] of the list that the client last acknowledged. If the cache
    /// has been updated since then but the list is still the same, returns the updated versions.
    fn acknowledged_sources(&self) -> SourceVersions {
        let newest = self.newest.lock();
        let version = self.acknowledged.version;
        SourceVersions::clone(if version > 0 && version == newest.version {
            &newest
        } else {
            &self.acknowledged
        })
    }

    /// Identifies the cached copies of the app that the client may still be using. Returns one
    /// entry per datacenter.
    fn marks_in_use(&self) -> Vec<Mark> {
        one_for_each_datacenter([&*self.acknowledged.marks, &self.sent.marks].concat())
    }

    /// Returns the version of the app in each datacenter's cache. A datacenter is included if the
    /// client may be using its instances, or is about to receive them. In contrast,
    /// [`Self::marks_in_use`] covers only the instances that were already sent.
    fn marks(&self) -> Vec<Mark> {
        one_for_each_datacenter([&*self.marks_in_use(), &self.newest.lock().marks].concat())
    }
}

fn one_for_each_datacenter(mut marks: Vec<Mark>) -> Vec<Mark> {
    marks.sort_by(|a, b| a.remote.cmp(&b.remote));
    marks.dedup_by(|a, b| a.remote == b.remote);
    marks
}

/// A handle for a connected client in [`Downstreams`]. After the handle is dropped, the client must
/// reconnect within [`LEASE`] or it is no longer tracked.
pub(crate) struct Presence {
    downstreams: Arc<Downstreams>,
    pub id: String,
}

impl Presence {
    fn change(&self, change: impl FnOnce(&mut Downstream)) {
        self.downstreams.all.lock().get_mut(&self.id).map(change);
    }

    /// Subscribes the client to the instance list called `name`. Check
    /// [`Downstreams::exceeded_limit`] first.
    ///
    /// A client gets a new id when it reconnects. In that case, pass the old id as `former` to
    /// transfer the existing subscription to the new id.
    pub fn subscribe(&self, name: &str, newest: Newest, former: Option<&str>) {
        let mut all = self.downstreams.all();
        let before = Downstream::away(&mut all, former).and_then(|it| it.lists.remove(name));
        // The caller may have applied a list whose acknowledgement was lost.
        let unknown = |mark| Mark { stamp: EntryVersion::default(), ..mark };
        let marks = before.iter().flat_map(List::marks_in_use).map(unknown).collect();
        all.entry(self.id.clone()).and_modify(|caller| {
            caller.lists.insert(name.into(), List { newest, ..List::of_unknown_age(marks) });
            if before.is_some() {
                caller.former = former.map(Into::into);
            }
        });
        self.downstreams.changed.notify_one();
    }

    /// Removes any subscriptions that are still stored under `former`, the id that the client had
    /// before it reconnected. Call this once the client has resubscribed to everything that it
    /// still needs.
    pub fn finish_reconnect(&self, former: Option<&str>) {
        Downstream::away(&mut self.downstreams.all(), former).map(|it| take(&mut it.lists));
    }

    pub fn unsubscribe(&self, name: &str) {
        self.change(|caller| drop(caller.lists.remove(name)));
        self.downstreams.changed.notify_one();
        self.downstreams.progress.send_replace(());
    }

    /// Records that an instance list is being sent to the client, and that the client's response is
    /// pending.
    pub fn record_sent(&self, name: &str, sources: SourceVersions) {
        self.change(|caller| {
            caller.owes_since = Some(Instant::now());
            let Some(list) = caller.lists.get_mut(name) else { return };
            let is_known = |new: &Mark| list.sent.marks.iter().any(|it| it.remote == new.remote);
            if !sources.marks.iter().all(is_known) {
                self.downstreams.changed.notify_one();
                self.downstreams.arrivals.send_replace(());
            }
            list.sent = sources;
        });
    }

    /// Records whether the client accepted (ACK) or rejected (NACK) the last instance list that was
    /// sent to it for `name`.
    pub fn record_response(&self, name: &str, rejection: Option<String>) {
        self.change(|caller| {
            caller.owes_since = None;
            let Some(list) = caller.lists.get_mut(name) else { return };
            if rejection.is_none() {
                if list.acknowledged.marks.len() != list.sent.marks.len() {
                    self.downstreams.changed.notify_one();
                }
                list.acknowledged = list.sent.clone();
            }
            list.rejection = rejection;
        });
        self.downstreams.progress.send_replace(());
    }

    /// Records that the client has unsubscribed from all instance lists.
    pub fn leave(self) {
        self.change(|caller| caller.lists.clear());
        self.downstreams.progress.send_replace(());
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.change(|caller| caller.expected_until = Some(Instant::now() + LEASE));
    }
}
