//! The callers to which this agent pushes lists of instances, and what each has acknowledged. The
//! agent's own acknowledgements tell the nodes, so that a drain waits for them (invariant S20).
//!
//! A caller that has lost the agent goes on with its lists. So it stays here for a while, also across a
//! restart, until it takes its place again.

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

use crate::store::{CALLERS, Store};

/// Maximum number of lists that all callers follow together.
pub(crate) const LISTS_MAX: usize = 10_000;

/// What a caller says of itself, and where it is.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Who {
    pub app: Option<String>,
    pub protocol: String,
    /// `None` on this host.
    pub address: Option<IpAddr>,
}

/// The state of an app in one cache.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// The name of a remote datacentre; `None` at home.
    pub remote: Option<String>,
    pub app: String,
    #[serde(skip)]
    pub stamp: Stamp,
}

/// Tells how new something from the cache is. The default is older than all.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct Stamp {
    /// Each change of a name's apps raises it.
    pub changes: u64,
    /// It has all changes up to this revision.
    pub as_of: Revision,
}

/// What a list was made of.
#[derive(Clone, Default)]
pub(crate) struct Basis {
    /// The same for lists with the same content in a row; 0 for none.
    pub version: u64,
    pub marks: Arc<[Mark]>,
    /// What the list leaves out, for people.
    pub detail: Option<Arc<str>>,
}

/// The basis of the newest list for a name.
pub(crate) type Newest = Arc<Mutex<Basis>>;

pub(crate) struct Callers {
    /// The agent's name as a subscriber. With callers, it is that of the process before, for whom drains
    /// would otherwise wait as long as for a caller that does not return.
    pub subscriber: String,
    host: String,
    /// The [`Store::identity`].
    dir: String,
    /// By their ids.
    all: Mutex<BTreeMap<String, Caller>>,
    /// Notified when there is something new to keep.
    pub changed: Arc<Notify>,
    /// Tells that a caller has got its first list from a datacentre.
    pub arrivals: watch::Sender<()>,
    /// Tells that a caller may lack less than before.
    pub progress: watch::Sender<()>,
}

struct Caller {
    who: Who,
    /// By the names that it asks for.
    lists: BTreeMap<String, List>,
    /// The time of a list that it has not answered.
    owes_since: Option<Instant>,
    /// Set while it is away.
    expected_until: Option<Instant>,
    /// True if only the data directory tells of it.
    is_inherited: bool,
    /// The id by which it has come back. It gives that again until it has accepted a list under the new one.
    former: Option<String>,
}

#[derive(Default)]
struct List {
    acknowledged: Basis,
    sent: Basis,
    newest: Newest,
    rejection: Option<String>,
}

/// What the data directory has of the callers.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct KeptCallers {
    dir: String,
    subscriber: String,
    callers: Vec<KeptCaller>,
}

#[derive(Serialize, Deserialize)]
struct KeptCaller {
    id: String,
    former: Option<String>,
    who: Who,
    lists: BTreeMap<String, Arc<[Mark]>>,
    /// How long agents still have to run before they give it up.
    expected_for: Duration,
}

impl Callers {
    /// Takes over the callers of the agent before. A copy of its directory does not count: that agent may still
    /// run, and two subscribers of one name would answer for each other.
    pub fn new(host: &str, store: &Store) -> Self {
        let kept = store.recall::<KeptCallers>(&CALLERS);
        let dir = store.identity();
        let caller = |KeptCaller { id, former, who, lists, expected_for }| {
            let list = |(name, marks)| (name, List::of_unknown_age(marks));
            let lists = lists.into_iter().map(list).collect();
            let expected_until = Some(Instant::now() + expected_for.min(CALLERS_RETURN_WITHIN));
            (id, Caller { lists, expected_until, is_inherited: true, former, ..Caller::new(who) })
        };
        let alive = kept.callers.into_iter().filter(|_| kept.dir == dir);
        let all = BTreeMap::from_iter(alive.map(caller));
        Self {
            subscriber: if all.is_empty() { new_subscriber_id_on(host) } else { kept.subscriber },
            host: host.into(),
            dir,
            all: all.into(),
            changed: Arc::default(),
            arrivals: watch::Sender::new(()),
            progress: watch::Sender::new(()),
        }
    }

    pub fn to_keep(&self) -> KeptCallers {
        let kept = |(id, caller): (&String, &Caller)| {
            let lists = caller.lists.iter().map(|(name, list)| (name.clone(), list.marks().into()));
            let until = caller.expected_until.filter(|_| caller.is_inherited);
            KeptCaller {
                id: id.clone(),
                former: caller.former.clone(),
                who: caller.who.clone(),
                lists: lists.collect(),
                expected_for: until.map_or(CALLERS_RETURN_WITHIN, |at| at - Instant::now()),
            }
        };
        let callers = self.all().iter().filter(|(_, it)| !it.lists.is_empty()).map(kept).collect();
        KeptCallers { dir: self.dir.clone(), subscriber: self.subscriber.clone(), callers }
    }

    /// Has the data directory brought up to date while the time of an inherited caller runs.
    pub fn count_down(&self) {
        if self.all().values().any(|caller| caller.is_inherited) {
            self.changed.notify_one();
        }
    }

    /// Returns whether no caller has a list.
    pub fn is_empty(&self) -> bool {
        self.all().values().all(|caller| caller.lists.is_empty())
    }

    /// Returns the callers, without those that did not come back in time.
    fn all(&self) -> MutexGuard<'_, BTreeMap<String, Caller>> {
        let mut all = self.all.lock();
        let now = Instant::now();
        let is_over =
            |it: &Caller| it.expected_until.is_some_and(|at| at <= now || it.lists.is_empty());
        if all.extract_if(.., |_, caller| is_over(caller)).count() > 0 {
            self.changed.notify_one();
        }
        all
    }

    /// Describes those who use the lists of one datacentre. `is_current` tells whether its cache has had no
    /// change since a mark.
    pub fn report(
        &self,
        remote: Option<&str>,
        is_current: impl Fn(&Mark) -> bool,
    ) -> Vec<CallerBody> {
        let mut report = Vec::new();
        let is_here = |mark: &&Mark| mark.remote.as_deref() == remote;
        for (id, Caller { who, lists, owes_since, expected_until, .. }) in self.all().iter() {
            for list in lists.values() {
                let Some(follows) = list.marks().iter().find(is_here).map(|it| it.app.clone())
                else {
                    continue;
                };
                let has = list.has();
                let rejection = list.rejection.as_ref();
                let revision = match has.marks.iter().find(is_here) {
                    Some(mark) if is_current(mark) => None,
                    mark => Some(Integer(mark.map_or(0, |it| it.stamp.as_of.0))),
                };
                let rejection = rejection.map(|why| format!("rejects the list: {why}"));
                report.push(CallerBody {
                    follows,
                    id: id.clone(),
                    app: who.app.clone(),
                    address: who.address.map(|it| it.to_string()),
                    protocol: who.protocol.clone(),
                    connected: expected_until.is_none(),
                    stalled: owes_since.is_some_and(|since| since.elapsed() >= STALLED_AFTER),
                    revision,
                    detail: rejection.or_else(|| has.detail.as_deref().map(Into::into)),
                });
            }
        }
        report
    }

    /// Adds a caller that has connected. Others may have the same `name`.
    pub fn enter(self: &Arc<Self>, name: &str, who: Who) -> Presence {
        let id = new_subscriber_id_on(&format!("{:.24}-{name:.24}", self.host));
        self.all().insert(id.clone(), Caller::new(who));
        Presence { callers: self.clone(), id }
    }
}

impl Caller {
    fn new(who: Who) -> Self {
        let (lists, owes_since, expected_until, is_inherited, former) = Default::default();
        Self { who, lists, owes_since, expected_until, is_inherited, former }
    }

    fn away<'a>(all: &'a mut BTreeMap<String, Self>, id: Option<&str>) -> Option<&'a mut Self> {
        let id = id?;
        let mut away = all.iter_mut().filter(|(_, it)| it.expected_until.is_some());
        away.find(|(own, it)| *own == id || it.former.as_deref() == Some(id)).map(|(_, it)| it)
    }
}

impl List {
    fn of_unknown_age(marks: Arc<[Mark]>) -> Self {
        Self { acknowledged: Basis { marks, ..Basis::default() }, ..Self::default() }
    }

    /// Returns the newest basis of the list that the caller has acknowledged.
    fn has(&self) -> Basis {
        let newest = self.newest.lock();
        let version = self.acknowledged.version;
        Basis::clone(if version > 0 && version == newest.version {
            &newest
        } else {
            &self.acknowledged
        })
    }

    /// Returns a mark for each datacentre whose instances the caller may use.
    fn had(&self) -> Vec<Mark> {
        one_for_each_datacenter([&*self.acknowledged.marks, &self.sent.marks].concat())
    }

    /// Returns the same, also for those that it is about to use.
    fn marks(&self) -> Vec<Mark> {
        one_for_each_datacenter([&*self.had(), &self.newest.lock().marks].concat())
    }
}

fn one_for_each_datacenter(mut marks: Vec<Mark>) -> Vec<Mark> {
    marks.sort_by(|a, b| a.remote.cmp(&b.remote));
    marks.dedup_by(|a, b| a.remote == b.remote);
    marks
}

/// A caller's place among the [`Callers`]. When it is dropped, the caller is expected back for a lease.
pub(crate) struct Presence {
    callers: Arc<Callers>,
    pub id: String,
}

impl Presence {
    fn change(&self, change: impl FnOnce(&mut Caller)) {
        self.callers.all.lock().get_mut(&self.id).map(change);
    }

    /// Notes that it follows a name, unless there are [`LISTS_MAX`]. It has the list that it had under its
    /// `former` id, if it is expected back by that.
    pub fn follow(&self, name: &str, newest: Newest, former: Option<&str>) -> bool {
        let mut all = self.callers.all();
        let before = Caller::away(&mut all, former).and_then(|it| it.lists.remove(name));
        if all.values().map(|it| it.lists.len()).sum::<usize>() >= LISTS_MAX {
            return false;
        }
        // It may have taken a list whose response was lost.
        let unknown = |mark| Mark { stamp: Stamp::default(), ..mark };
        let marks = before.iter().flat_map(List::had).map(unknown).collect();
        all.entry(self.id.clone()).and_modify(|caller| {
            caller.lists.insert(name.into(), List { newest, ..List::of_unknown_age(marks) });
            if before.is_some() {
                caller.former = former.map(Into::into);
            }
        });
        self.callers.changed.notify_one();
        true
    }

    /// Notes that it follows all that it still wants of its `former` id.
    pub fn is_back(&self, former: Option<&str>) {
        Caller::away(&mut self.callers.all(), former).map(|it| take(&mut it.lists));
    }

    /// Returns whether its list of a name is known to be that of home.
    pub fn is_at_home(&self, name: &str) -> bool {
        let all = self.callers.all.lock();
        let had = all.get(&self.id).and_then(|it| it.lists.get(name)).map(List::had);
        matches!(had.as_deref(), Some([Mark { remote: None, .. }]))
    }

    pub fn unfollow(&self, name: &str) {
        self.change(|caller| drop(caller.lists.remove(name)));
        self.callers.changed.notify_one();
        self.callers.progress.send_replace(());
    }

    /// Notes that it gets a list, and owes a response.
    pub fn gets(&self, name: &str, basis: Basis) {
        self.change(|caller| {
            caller.owes_since = Some(Instant::now());
            let Some(list) = caller.lists.get_mut(name) else { return };
            let is_known = |new: &Mark| list.sent.marks.iter().any(|it| it.remote == new.remote);
            if !basis.marks.iter().all(is_known) {
                self.callers.changed.notify_one();
                self.callers.arrivals.send_replace(());
            }
            list.sent = basis;
        });
    }

    /// Notes its response to the last list that it got.
    pub fn responses(&self, name: &str, rejection: Option<String>) {
        self.change(|caller| {
            caller.owes_since = None;
            let Some(list) = caller.lists.get_mut(name) else { return };
            if rejection.is_none() {
                if list.acknowledged.marks.len() != list.sent.marks.len() {
                    self.callers.changed.notify_one();
                }
                list.acknowledged = list.sent.clone();
            }
            list.rejection = rejection;
        });
        self.callers.progress.send_replace(());
    }

    /// Notes that it has given up all its lists.
    pub fn leave(self) {
        self.change(|caller| caller.lists.clear());
        self.callers.progress.send_replace(());
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.change(|caller| caller.expected_until = Some(Instant::now() + LEASE));
    }
}
