//! The instances of an app that may be called, kept in memory by a watch.

use std::collections::BTreeMap;
use std::mem::take;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use roster_wire::app::AppView;
use roster_wire::subscriber::LEASE;
use roster_wire::zones::stays_in;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::subscriber::new_subscriber_id;
use crate::{Action, Client, Error, Event, Instance, Item, WatchRequest};

/// The part of its weight with which an instance begins to warm up.
const COLD: f64 = 0.1;

/// Longest time for which a call to an instance that is out of service delays a drain.
const CALLS_END_WITHIN: Duration = Duration::from_secs(5);
const CALLS_CHECKED_EVERY: Duration = Duration::from_millis(5);

/// The instances of an app that are `up` or `suspect`. While no node answers, it keeps the last ones
/// that it knew. It is a subscriber of the app, which drains wait for, until it is closed.
#[derive(Debug)]
pub struct InstanceCache {
    client: Client,
    id: String,
    list: Arc<ArcSwap<List>>,
    /// The last time at which a node said that the list lacks no change.
    confirmed: watch::Receiver<Instant>,
    /// `None` until the first list or failure.
    state: watch::Receiver<Option<Result<(), Error>>>,
    task: AbortOnDropHandle<()>,
}

/// An instance to call. Keep this until the call has ended: a drain of the instance waits for that,
/// for up to 5 s.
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
    /// When this cache first saw it in service, and how long it had been so by then.
    seen: (Instant, Duration),
}

#[derive(Clone, Debug, Default)]
struct List {
    members: BTreeMap<String, Arc<Member>>,
    warm_up: Duration,
    own_zone_first: Option<u16>,
    /// Whether only the members in the zone of this process are chosen.
    stays_in_zone: bool,
}

impl Client {
    /// Follows the instances of an app, and returns once it has them. The app need not exist yet.
    ///
    /// # Errors
    /// See [`Watch::next`](crate::Watch::next).
    pub async fn follow_instances(&self, app: &str) -> Result<InstanceCache, Error> {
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
        let client = self.clone();
        let former = Vec::new();
        let follower = Follower { client, request, list: list.clone(), report, confirm, former };
        let task = AbortOnDropHandle::new(tokio::spawn(follower.run()));
        let first = state.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        first.unwrap_or_else(|| Err(Error::Background("the cache's task failed".into())))?;
        Ok(InstanceCache { client: self.clone(), id, list, confirmed, state, task })
    }
}

impl InstanceCache {
    /// Returns the instances in the order of their ids. To call one, use [`Self::choose`].
    pub fn instances(&self) -> Vec<Instance> {
        self.list.load().members.values().map(|member| member.instance.clone()).collect()
    }

    /// Chooses an instance at random by its weight, which rises during the app's `warm_up`, and in
    /// the own zone by its `own_zone_first`. Makes no request and takes no lock. Returns `None` if there is
    /// no instance.
    pub fn choose(&self) -> Option<Chosen> {
        let list = self.list.load();
        let now = Instant::now();
        let weight = |member: &Member| {
            let age = now.saturating_duration_since(member.seen.0) + member.seen.1;
            let warmth = if age < list.warm_up { age.div_duration_f64(list.warm_up) } else { 1.0 };
            f64::from(member.instance.weight) * warmth.max(COLD)
        };
        let zone = self.client.options.zone.as_str();
        let near =
            || list.members.values().filter(|it| !list.stays_in_zone || it.instance.zone == zone);
        let mut left = fastrand::f64() * near().map(|it| weight(it)).sum::<f64>();
        let chosen = near().find(|member| {
            left -= weight(member);
            left < 0.0
        });
        chosen.or_else(|| near().next_back()).cloned().map(Chosen)
    }

    /// Returns whether no node has confirmed the list for 5 s, so that drains may have passed this cache
    /// over. It keeps trying.
    pub fn is_stale(&self) -> bool {
        self.confirmed.borrow().elapsed() > LEASE
    }

    /// Returns the rejection, such as that of a revoked token, because of which the list may be
    /// outdated. The cache keeps trying.
    pub fn rejection(&self) -> Option<Error> {
        self.state.borrow().clone()?.err()
    }

    /// Waits until the list has changed, or the cluster rejects the cache.
    pub async fn changed(&mut self) {
        drop(self.state.changed().await);
    }

    /// Ends the subscription. Drains wait 5 s for a cache that is only dropped.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn close(self) -> Result<(), Error> {
        drop(self.task);
        self.client.unsubscribe(&self.id).await
    }
}

struct Follower {
    client: Client,
    request: WatchRequest,
    list: Arc<ArcSwap<List>>,
    report: watch::Sender<Option<Result<(), Error>>>,
    confirm: watch::Sender<Instant>,
    /// Members that are no longer in the list, with the time until which their calls count. Each is alive
    /// while somebody has chosen it.
    former: Vec<(Weak<Member>, Instant)>,
}

impl Follower {
    async fn run(mut self) {
        loop {
            let Err(rejection) = self.follow().await;
            self.report.send_replace(Some(Err(rejection)));
            sleep(self.client.options.backoff_max).await;
        }
    }

    async fn follow(&mut self) -> Result<std::convert::Infallible, Error> {
        let mut watch = self.client.watch(self.request.clone());
        let mut events = Vec::new();
        let mut acks = JoinSet::new();
        loop {
            match watch.next().await? {
                Item::InitialStateBegin { .. } => events.clear(),
                Item::Listed(event) => events.push(event),
                Item::InitialStateEnd { .. } => {
                    self.confirm.send_replace(Instant::now());
                    self.publish(take(&mut events), true);
                }
                Item::Bookmark { .. } => drop(self.confirm.send_replace(Instant::now())),
                Item::Changed(event) => {
                    let is_last = !event.more;
                    events.push(event);
                    if is_last {
                        self.publish(take(&mut events), false);
                    }
                }
                Item::AckRequested { subscriber, revision } => {
                    while acks.try_join_next().is_some() {}
                    let client = self.client.clone();
                    let former = self.former.clone();
                    acks.spawn(async move {
                        calls_ended(&former).await;
                        // The node asks again if this fails.
                        drop(client.acknowledge(&subscriber, revision).await);
                    });
                }
                _ => {}
            }
        }
    }

    /// Applies the events of one revision, or replaces the list by those of an initial state.
    fn publish(&mut self, events: Vec<Event>, is_initial: bool) {
        let before = self.list.load_full();
        let mut list = if is_initial { List::default() } else { List::clone(&before) };
        for event in events {
            if event.kind == "app" {
                let policy = event.value_as::<AppView>();
                let warm_up = policy.as_ref().and_then(|app| app.warm_up);
                list.own_zone_first = policy.and_then(|app| app.own_zone_first);
                list.warm_up = warm_up.map(|it| it.duration()).unwrap_or_default();
                continue;
            }
            let instance = event.value_as::<Instance>().filter(|instance| {
                event.action == Action::Put && ["up", "suspect"].contains(&instance.state.as_str())
            });
            let Some(instance) = instance else {
                list.members.remove(&event.id);
                continue;
            };
            let known = before.members.get(&event.id);
            let seen = match known.filter(|it| it.instance.incarnation == instance.incarnation) {
                Some(known) => known.seen,
                None if is_initial => {
                    let age =
                        roster_world::wall_time().duration_since(instance.registered_at.time());
                    (Instant::now(), age.unwrap_or_default())
                }
                None => (Instant::now(), Duration::ZERO),
            };
            list.members.insert(event.id.clone(), Arc::new(Member { instance, seen }));
        }
        let up = list.members.values().map(|it| &it.instance).filter(|it| it.state == "up");
        let zones = up.map(|it| it.zone.as_str());
        list.stays_in_zone = stays_in(&self.client.options.zone, list.own_zone_first, zones);
        self.former.retain(is_called);
        for (id, member) in &before.members {
            if list.members.get(id).is_none_or(|now| !Arc::ptr_eq(now, member)) {
                self.former.push((Arc::downgrade(member), Instant::now() + CALLS_END_WITHIN));
            }
        }
        self.list.store(Arc::new(list));
        self.report.send_replace(Some(Ok(())));
    }
}

fn is_called((member, until): &(Weak<Member>, Instant)) -> bool {
    member.strong_count() > 0 && Instant::now() < *until
}

async fn calls_ended(former: &[(Weak<Member>, Instant)]) {
    while former.iter().any(is_called) {
        sleep(CALLS_CHECKED_EVERY).await;
    }
}
