//! An in-memory cache of an app's available instances, updated by a watch.
//!
//! After a gap in the watch, the instances may have had the same outage. They were evicted, or are
//! missing from a restored backup, although they are healthy. So each gets a *grace period* of one
//! TTL in which to register again. If it disappears in that time without a known reason, the cache
//! *retains* it (invariant L7).

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use roster_wire::app::AppView;
use roster_wire::balancing::{Candidate, Rules, Split, WARMTH_MIN};
use roster_wire::subscriber::LEASE;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::acknowledger::{Acknowledger, InUse};
use crate::subscriber::new_subscriber_id;
use crate::{Action, Client, Error, Event, Instance, Item, Revision, Watch, WatchRequest};

/// A cache of an app's instances that are `up` or `suspect`. While the cluster is unreachable, it
/// keeps the last known list. Afterwards, it gives evicted instances one TTL to register again.
///
/// When an instance is drained (taken out of service), the cluster waits until this cache has
/// stopped using that instance. The cluster no longer waits for the cache once the cache is closed.
#[derive(Debug)]
pub struct InstanceCache {
    client: Client,
    id: String,
    list: Arc<ArcSwap<List>>,
    /// The last time a node confirmed that the list is up to date.
    confirmed: watch::Receiver<Instant>,
    /// The status of the watch: `Ok` after an instance list has arrived, or the error if the watch
    /// was rejected. The status is `None` until one of these happens.
    state: watch::Receiver<Option<Result<(), Error>>>,
    task: AbortOnDropHandle<()>,
}

/// An instance picked by [`InstanceCache::choose`]. Hold this value until the call to the instance
/// has finished. A drain of the instance waits up to 5 s for this value to be dropped.
#[derive(Clone, Debug)]
pub struct Chosen(Arc<Member>);

impl Deref for Chosen {
    type Target = Instance;

    fn deref(&self) -> &Instance {
        &self.0.instance
    }
}

#[derive(Debug)]
struct Member {
    instance: Instance,
    /// When this cache first saw the instance in service, and how long the instance had already
    /// been in service at that time.
    seen: (Instant, Duration),
    /// Dropped once the member has been removed from the list and no [`Chosen`] refers to it.
    in_use: InUse,
}

#[derive(Clone, Debug, Default)]
struct List {
    members: BTreeMap<String, Arc<Member>>,
    warm_up: Duration,
    own_zone_first: Option<u16>,
    split: Split,
}

impl List {
    fn set(&mut self, id: &str, member: Option<Arc<Member>>) {
        match member {
            Some(member) => self.members.insert(id.into(), member),
            None => self.members.remove(id),
        };
    }
}

impl Client {
    /// Creates a cache that watches the instances of an app. Returns once the initial instance list
    /// has arrived. The app does not have to exist yet.
    ///
    /// # Errors
    /// See [`Watch::next`](crate::Watch::next).
    pub async fn watch_instances(&self, app: &str) -> Result<InstanceCache, Error> {
        let id = new_subscriber_id();
        let list = Arc::<ArcSwap<List>>::default();
        let (report, mut state) = watch::channel(None);
        let request = WatchRequest {
            apps: vec![app.into()],
            kinds: vec!["app".into(), "instance".into()],
            restart: true,
            subscriber: Some(id.clone()),
            ..WatchRequest::default()
        };
        let (confirm, confirmed) = watch::channel(Instant::now());
        let updater = CacheUpdater {
            client: self.clone(),
            request,
            list: list.clone(),
            report,
            confirm,
            acknowledger: Acknowledger::new(self.clone()),
            began_after: None,
            grace: BTreeMap::new(),
            retained: BTreeMap::new(),
        };
        let task = AbortOnDropHandle::new(tokio::spawn(updater.run()));
        let first = state.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        first.unwrap_or_else(|| Err(Error::Background("the cache's task failed".into())))?;
        Ok(InstanceCache { client: self.clone(), id, list, confirmed, state, task })
    }
}

impl InstanceCache {
    /// Returns the instances, sorted by id. To pick one for a call, use [`Self::choose`].
    pub fn instances(&self) -> Vec<Instance> {
        self.list.load().members.values().map(|member| member.instance.clone()).collect()
    }

    /// Picks an instance by weighted random choice, or returns `None` if there is none. Sends no
    /// request and takes no lock.
    ///
    /// The app's `split`, `own_zone_first` and `warm_up` apply, as docs/reference/balancing.md
    /// specifies.
    pub fn choose(&self) -> Option<Chosen> {
        let list = self.list.load();
        let now = Instant::now();
        let candidates = Vec::from_iter(list.members.values().map(|member| {
            let age = now.saturating_duration_since(member.seen.0) + member.seen.1;
            let warmth = if age < list.warm_up { age.div_duration_f64(list.warm_up) } else { 1.0 };
            let Instance { version, zone, state, weight, .. } = &member.instance;
            let warmth = warmth.max(WARMTH_MIN);
            Candidate { version, zone, is_up: state == "up", weight: *weight, warmth }
        }));
        let zone = &self.client.options.zone;
        let rules = Rules { split: &list.split, own_zone_first: list.own_zone_first, zone };
        let weights = rules.weights(&candidates);
        let mut left = fastrand::f64() * weights.iter().sum::<f64>();
        let mut chosen = None;
        for (member, weight) in list.members.values().zip(weights).filter(|(_, it)| *it > 0.0) {
            chosen = Some(member);
            left -= weight;
            if left < 0.0 {
                break;
            }
        }
        chosen.cloned().map(Chosen)
    }

    /// Returns whether 5 s have passed since a node last confirmed that the instance list is up to
    /// date. The cache keeps trying to reconnect.
    ///
    /// The cluster may take instances out of service without waiting for a stale cache to see the
    /// change.
    pub fn is_stale(&self) -> bool {
        self.confirmed_at().elapsed() > LEASE
    }

    /// Returns the last time a node confirmed that the instance list is up to date.
    pub fn confirmed_at(&self) -> Instant {
        *self.confirmed.borrow()
    }

    /// Returns the error if the cluster is currently rejecting the cache's watch, for example
    /// because the token was revoked. The instance list may then be outdated. The cache keeps
    /// retrying.
    pub fn rejection(&self) -> Option<Error> {
        self.state.borrow().clone()?.err()
    }

    /// Waits until the list changes or the cluster rejects the cache's watch.
    pub async fn changed(&mut self) {
        drop(self.state.changed().await);
    }

    /// Unsubscribes from the app.
    ///
    /// When an instance is drained (taken out of service), the cluster waits until subscribed
    /// caches have seen the change. If you drop the cache without calling this method, the cluster
    /// still treats it as subscribed for another 5 s.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn close(self) -> Result<(), Error> {
        drop(self.task);
        self.client.unsubscribe(&self.id).await
    }
}

/// The background task that applies watch events to an [`InstanceCache`]. When an instance is
/// drained (taken out of service), the task also confirms to the cluster that it has seen the
/// change.
struct CacheUpdater {
    client: Client,
    request: WatchRequest,
    list: Arc<ArcSwap<List>>,
    report: watch::Sender<Option<Result<(), Error>>>,
    confirm: watch::Sender<Instant>,
    acknowledger: Acknowledger,
    /// The revision at which the cluster was created or restored.
    began_after: Option<Revision>,
    /// The end of each instance's grace period, if it has one.
    grace: BTreeMap<String, Instant>,
    /// The instances whose loss or restore waits for the end of their grace period, each with the
    /// member that is listed afterwards, if any.
    retained: BTreeMap<String, Option<Arc<Member>>>,
}

/// Returns whether the cluster has deleted something by itself, so that it may still be healthy.
fn is_loss(event: &Event) -> bool {
    matches!(event.reason.as_deref(), Some("expired" | "revoked"))
}

/// Returns [`Member::seen`] for an instance that is new to the cache.
fn first_seen(instance: &Instance, is_initial: bool) -> (Instant, Duration) {
    let age = roster_world::wall_time().duration_since(instance.registered_at.time());
    // A registration time in the future counts as now.
    (Instant::now(), if is_initial { age.unwrap_or_default() } else { Duration::ZERO })
}

impl CacheUpdater {
    async fn run(mut self) {
        loop {
            let mut watch = self.client.watch(self.request.clone());
            let Err(rejection) = self.run_watch(&mut watch).await;
            // Unlike a new initial state, the missed changes say why an instance is gone.
            self.request.from = watch.position();
            self.report.send_replace(Some(Err(rejection)));
            sleep(self.client.options.backoff_max).await;
        }
    }

    async fn run_watch(&mut self, watch: &mut Watch) -> Result<std::convert::Infallible, Error> {
        let mut events = Vec::new();
        let mut has_resumed = true;
        loop {
            let item = watch.next().await?;
            if matches!(item, Item::Changed(_) | Item::Bookmark { .. }) && take(&mut has_resumed) {
                self.begin_grace(false);
            }
            match item {
                Item::Resumed { .. } => has_resumed = true,
                Item::InitialStateBegin { .. } => events.clear(),
                Item::Listed(event) => events.push(event),
                Item::InitialStateEnd { began_after, .. } => {
                    has_resumed = false;
                    let before = self.began_after.replace(began_after);
                    let is_new_cluster = before.is_some_and(|it| it != began_after);
                    self.begin_grace(is_new_cluster);
                    if is_new_cluster {
                        self.begin_grace_of_backup(&events);
                    }
                    self.confirm();
                    self.publish(take(&mut events), true);
                }
                Item::Bookmark { .. } => {
                    self.confirm();
                    let was_rejected = matches!(*self.report.borrow(), Some(Err(_)));
                    if was_rejected || self.retained.keys().any(|id| !self.grace.contains_key(id)) {
                        self.publish(Vec::new(), false);
                    }
                }
                Item::Changed(event) => {
                    let is_last = !event.more;
                    events.push(event);
                    if is_last {
                        self.publish(take(&mut events), false);
                    }
                }
                Item::AckRequested { subscriber, revision } => {
                    self.acknowledger.acknowledge(subscriber, revision);
                }
                _ => {}
            }
        }
    }

    /// Begins a grace period for each instance that may have missed too many heartbeats, had it
    /// shared the gap since the last confirmation. The period of a retained instance only pauses.
    fn begin_grace(&mut self, is_new_cluster: bool) {
        let gap = self.confirm.borrow().elapsed();
        for (id, member) in &self.list.load().members {
            let ttl = member.instance.ttl.duration();
            if !member.instance.persistent && (is_new_cluster || gap > LEASE.min(ttl / 2)) {
                let end = Instant::now() + ttl;
                let is_paused = self.retained.contains_key(id) && !is_new_cluster;
                let before = self.grace.get(id).filter(|_| is_paused);
                self.grace.insert(id.clone(), before.map_or(end, |it| end.min(*it + gap)));
            }
        }
    }

    /// Begins a grace period for each record of a backup, which may have failed or left since.
    fn begin_grace_of_backup(&mut self, events: &[Event]) {
        for event in events.iter().filter(|event| event.kind != "app") {
            let record = event.value_as::<Instance>();
            if let Some(record) = record.filter(|it| self.is_from_backup(it) && !it.persistent) {
                self.grace.insert(event.id.clone(), Instant::now() + record.ttl.duration());
            }
        }
    }

    /// Records that the list is up to date. Grace periods end only here, so that none runs out
    /// during an outage.
    fn confirm(&mut self) {
        let now = Instant::now();
        self.confirm.send_replace(now);
        self.grace.retain(|_, end| now < *end);
    }

    /// Returns whether a record is unchanged since it was restored from a backup. An operator's
    /// override changes the state without changing the record, so it may be newer.
    fn is_from_backup(&self, record: &Instance) -> bool {
        Some(record.revision) == self.began_after
            && !["draining", "maintenance"].contains(&record.state.as_str())
    }

    fn apply_to_app(&mut self, list: &mut List, event: &Event) {
        if event.action == Action::Delete && !is_loss(event) {
            self.grace.clear();
        }
        let policy = event.value_as::<AppView>();
        let warm_up = policy.as_ref().and_then(|app| app.warm_up);
        list.own_zone_first = policy.as_ref().and_then(|app| app.own_zone_first);
        list.split = policy.map(|app| app.split).unwrap_or_default();
        list.warm_up = warm_up.map(|it| it.duration()).unwrap_or_default();
    }

    /// Applies the events of one revision to the list, or rebuilds the list from an initial state.
    fn publish(&mut self, events: Vec<Event>, is_initial: bool) {
        let before = self.list.load_full();
        let mut list = if is_initial { List::default() } else { List::clone(&before) };
        let was_retained = BTreeSet::from_iter(self.retained.keys().cloned());
        if is_initial {
            // Each instance counts as lost until the initial state lists it.
            self.retained.clear();
            for (id, member) in &before.members {
                list.set(id, Some(member.clone()));
                self.retained.insert(id.clone(), None);
            }
        }
        for event in events {
            if event.kind == "app" {
                self.apply_to_app(&mut list, &event);
                continue;
            }
            let id = &event.id;
            let instance = event.value_as::<Instance>().filter(|_| event.action == Action::Put);
            let is_from_backup = instance.as_ref().is_some_and(|it| self.is_from_backup(it));
            let has_returned = was_retained.contains(id);
            // If this event is from the gap, the instance may have been lost again since.
            if let Some(back) = instance.as_ref().filter(|_| has_returned && !is_initial) {
                self.grace.insert(id.clone(), Instant::now() + back.ttl.duration());
            }
            let in_service = instance.filter(|it| ["up", "suspect"].contains(&it.state.as_str()));
            let member = in_service.map(|instance| {
                // A retained instance has been serving all along, even if it has registered again.
                let same = before.members.get(id);
                let same = same
                    .filter(|it| has_returned || it.instance.incarnation == instance.incarnation);
                let seen = same.map_or_else(|| first_seen(&instance, is_initial), |it| it.seen);
                Arc::new(Member { instance, seen, in_use: InUse::default() })
            });
            let must_wait = if is_initial { is_from_backup } else { is_loss(&event) };
            if must_wait {
                self.retained.insert(id.clone(), member);
            } else {
                self.retained.remove(id);
                list.set(id, member);
            }
        }
        // A loss or a restore takes effect when the grace period ends.
        for (id, successor) in self.retained.extract_if(.., |id, _| !self.grace.contains_key(id)) {
            list.set(&id, successor);
        }
        let removed = before.members.iter().filter(|(id, member)| {
            list.members.get(*id).is_none_or(|now| !Arc::ptr_eq(now, member))
        });
        self.acknowledger.record_removed(removed.map(|(_, member)| &member.in_use));
        self.list.store(Arc::new(list));
        self.report.send_replace(Some(Ok(())));
    }
}
