//! The task that drives the cache's state machine: it feeds it events, and performs its effects.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, ready};
use futures::stream::{self, BoxStream, FuturesUnordered, SelectAll, StreamExt};
use roster_client::{Action, Client, Code, Error, Instance, NameItem, NameWatch};
use roster_registry::names::{AppName, InstanceId};
use roster_wire::app::AppView;
use roster_wire::event::{AssignmentView, EventView};
use roster_wire::lock::LockRequestView;
use roster_wire::name_watch::{NameChangeBody, NameWatchBody, NamesView};
use roster_wire::subscriber::{CallerBody, LEASE};
use roster_world::wall_ms;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::app::{Cause, Change, ChangeKind};
use super::listing::Listed;
use super::machine::{CACHED_MAX, Effect, Event, InitialState, Machine, RETRY_AFTER, Unknown};
use super::owners::Leader;
use super::reader::Cache;
use crate::downstreams::{Downstreams, Mark};
use crate::host::DesiredState;
use crate::tasks::FLUSH_TIMEOUT;

pub(crate) struct CacheDriver {
    cache: Arc<Cache>,
    client: Client,
    subscriber: Arc<str>,
    downstreams: Arc<Downstreams>,
    /// The events of the current watch, and of the change of its names that is in flight.
    watch: SelectAll<BoxStream<'static, Event>>,
    /// The acknowledgements and the stale read in flight.
    requests: FuturesUnordered<BoxFuture<'static, Option<Event>>>,
}

impl CacheDriver {
    pub fn new(cache: Arc<Cache>, client: Client, downstreams: Arc<Downstreams>) -> Self {
        // A remote may point at the local cluster. Use a distinct id, because two subscribers with
        // the same id would acknowledge on each other's behalf.
        let subscriber = match &cache.remote {
            Some(remote) => format!("{}-{remote}", downstreams.subscriber).into(),
            None => downstreams.subscriber.as_str().into(),
        };
        let watch = SelectAll::new();
        Self { cache, client, subscriber, downstreams, watch, requests: FuturesUnordered::new() }
    }

    pub async fn run(mut self, stop: CancellationToken) {
        let cache = self.cache.clone();
        let mut wanted = cache.wanted.clone();
        let mut arrivals = self.downstreams.arrivals.subscribe();
        let mut responses = self.downstreams.progress.subscribe();
        let mut event = Event::OwnApp(own_app(&wanted.borrow_and_update()));
        loop {
            let deadline = self.step(event);
            event = tokio::select! {
                () = stop.cancelled() => break,
                () = sleep_until(deadline) => Event::Tick,
                () = cache.demand.notified() => Event::Tick,
                Some(event) = self.watch.next() => event,
                Some(event) = self.requests.next() => event.unwrap_or(Event::Tick),
                Ok(()) = wanted.changed() => Event::OwnApp(own_app(&wanted.borrow_and_update())),
                Ok(()) = arrivals.changed() => Event::CallerArrived,
                Ok(()) = responses.changed() => Event::CallerResponded,
            };
        }
        self.stop().await;
    }

    async fn stop(mut self) {
        if !self.downstreams.is_empty() {
            // Report while the watch is still open, so that the nodes wait for these xDS clients to
            // reconnect.
            self.step(Event::Stopping);
            drop(timeout(FLUSH_TIMEOUT, self.requests.count()).await);
        } else if self.cache.machine.lock().has_subscribed() {
            // Otherwise drains would wait a full lease for this agent to reconnect.
            self.watch.clear();
            drop(timeout(FLUSH_TIMEOUT, self.client.unsubscribe(&self.subscriber)).await);
        }
    }

    /// Passes an event to the machine, and performs the effects. Returns the machine's deadline.
    fn step(&mut self, event: Event) -> Instant {
        let cache = self.cache.clone();
        let now = Instant::now();
        let mut machine = cache.machine.lock();
        self.log(&event, &machine);
        let is_update = matches!(event, Event::Changes(..) | Event::Bookmark(_));
        let mut effects = machine.step(event, now);
        if effects.iter().any(|it| matches!(it, Effect::CollectCallers)) {
            let callers = self.callers(&machine);
            effects.extend(machine.step(Event::Callers(callers), now));
        }
        let deadline = machine.deadline(now);
        drop(machine);
        effects.into_iter().for_each(|effect| self.perform(effect));
        if !is_update {
            cache.stepped.notify_waiters();
        }
        deadline
    }

    fn perform(&mut self, effect: Effect) {
        let client = self.client.clone();
        let subscriber = self.subscriber.clone();
        let datacenter = self.cache.remote.as_deref();
        match effect {
            Effect::Connect { body, own_app, load_timeout } => {
                self.watch.clear();
                self.watch.push(watch(client, subscriber, own_app, body, load_timeout));
            }
            Effect::Disconnect => {
                self.watch.clear();
                self.cache.moved.notify_waiters();
            }
            Effect::ChangeNames(body) => {
                let sent = stream::once(change_names(client, subscriber, body));
                self.watch.push(sent.filter_map(ready).boxed());
            }
            Effect::ReadStale(names) => {
                self.requests.push(read_stale(client, subscriber, names).map(Some).boxed());
            }
            // `step` has done this.
            Effect::CollectCallers => {}
            Effect::Acknowledge(ack) => self.requests.push(Box::pin(async move {
                // If this fails, the node asks again.
                drop(client.acknowledge_for_others(&subscriber, &ack).await);
                None
            })),
            Effect::Updated(name) => {
                self.cache.updates.get(&name).inspect(|it| it.notify_waiters());
                self.cache.changed.notify_one();
            }
            Effect::NameTransition { name, from, to } => {
                let name = name.as_str();
                let from = from.unwrap_or("uncached");
                let to = to.unwrap_or("uncached");
                tracing::debug!(datacenter, name, from, to, "cache entry changed state");
                if (from, to) == ("present", "denied") {
                    tracing::error!(
                        datacenter,
                        name,
                        "the token may no longer read an app that callers use; restore its grant"
                    );
                }
            }
            Effect::WatchTransition { from, to } => {
                tracing::debug!(datacenter, from, to, "cache watch changed state");
            }
            Effect::NoRoom(error) => tracing::error!(
                datacenter,
                error,
                "the node rejects further names, so queries for apps that are not cached fail; \
                 raise the limit. The cached apps still get updates"
            ),
            Effect::Overflowed(evicted) => tracing::warn!(
                datacenter,
                evicted,
                limit = CACHED_MAX,
                "the cache is full, so the least recently queried apps were evicted; they cannot \
                 be served during an outage. Spread the callers over more agents"
            ),
        }
    }

    /// Returns the xDS clients that use instances from this datacenter.
    fn callers(&self, machine: &Machine) -> Vec<CallerBody> {
        self.downstreams.count_down();
        let is_current = |Mark { app, stamp, .. }: &Mark| {
            let entry = AppName::new(app).ok().and_then(|app| machine.entry(&app.folded()));
            entry.is_some_and(|it| it.version == stamp.changes)
        };
        self.downstreams.report(self.cache.remote.as_deref(), is_current)
    }

    /// Logs an event that the machine is about to get.
    fn log(&self, event: &Event, machine: &Machine) {
        let datacenter = self.cache.remote.as_deref();
        match (event, machine.failure()) {
            (Event::ConnectFailed(_), Some(Unknown::Rejected(_)))
            | (Event::ConnectFailed(Unknown::Unreachable(_)), Some(Unknown::Unreachable(_))) => {}
            (Event::ConnectFailed(Unknown::Rejected(error)), _) => tracing::error!(
                datacenter,
                error,
                "the nodes reject the token, so the cache is stale and gets no new data; replace \
                 the token, or restore its grants"
            ),
            (Event::ConnectFailed(Unknown::Unreachable(error)), _) => {
                tracing::warn!(datacenter, error, "cannot update the cache; retrying");
            }
            (Event::InitialState(InitialState { names, .. }), failure) => {
                if failure.is_some() {
                    tracing::info!(datacenter, "the cache is receiving updates again");
                }
                self.warn_about_remote(machine, names);
                if machine.known_datacenter() != Some(&names.datacenter) {
                    self.cache.changed.notify_one();
                }
            }
            (Event::Changes(revision, changes), _) => {
                for Change { app, kind } in changes {
                    let (action, id, state) = match kind {
                        ChangeKind::PutApp(_) => ("put", None, None),
                        ChangeKind::DeleteApp(_) => ("delete", None, None),
                        ChangeKind::PutInstance(id, it) => {
                            ("put", Some(id), Some(it.state.as_str()))
                        }
                        ChangeKind::DeleteInstance(id, _) => ("delete", Some(id), None),
                        ChangeKind::Assign { worker, .. } => ("assign", Some(worker), None),
                        ChangeKind::Unassign { .. } => ("unassign", None, None),
                        ChangeKind::SetLeader(Some(_)) => ("elect", None, None),
                        ChangeKind::SetLeader(None) => ("resign", None, None),
                    };
                    tracing::debug!(
                        datacenter,
                        app = app.as_str(),
                        id = id.map(InstanceId::as_str),
                        action,
                        state,
                        revision = revision.0,
                        "cache received an update"
                    );
                }
            }
            _ => {}
        }
    }

    /// Warns about a misconfigured remote, which would otherwise show only in a failover.
    fn warn_about_remote(&self, machine: &Machine, names: &NamesView) {
        let Some(datacenter) = &self.cache.remote else { return };
        if names.datacenter != *datacenter && machine.known_datacenter() != Some(&names.datacenter)
        {
            tracing::warn!(
                configured = datacenter,
                reported = names.datacenter,
                "the cluster given with --remote reports a different datacenter name than the \
                 configured one; check the node addresses in that option"
            );
        }
        if !names.denied.is_empty() && machine.stats(Instant::now()).denied_names == 0 {
            let names = names.denied.len();
            tracing::warn!(datacenter, names, "the token cannot read some of the requested apps");
        }
    }
}

/// Returns the app that this host's services belong to, if they all belong to the same one.
/// Otherwise the agent cannot tell which app is making the queries.
fn own_app(wanted: &DesiredState) -> Option<AppName> {
    let (first, _) = wanted.instances.keys().next()?;
    let (last, _) = wanted.instances.keys().next_back()?;
    AppName::new(first).ok().filter(|_| first == last)
}

/// Opens a watch, and returns its events.
fn watch(
    client: Client,
    subscriber: Arc<str>,
    own_app: Option<AppName>,
    body: NameWatchBody,
    load_timeout: Duration,
) -> BoxStream<'static, Event> {
    let open = async move { client.watch_names(&subscriber, own_app, &body, load_timeout).await };
    let next = |watch: Option<NameWatch>| async {
        let mut watch = watch?;
        Some(match watch.next().await {
            Ok(item) => (event_of(item), Some(watch)),
            Err(error) => (disconnected(&error), None),
        })
    };
    let events = move |opened: Result<NameWatch, Error>| {
        let first = match &opened {
            Ok(_) => Event::Connected,
            Err(error) => Event::ConnectFailed(failure_of(error)),
        };
        stream::once(ready(first)).chain(stream::unfold(opened.ok(), next))
    };
    open.map(events).flatten_stream().boxed()
}

fn failure_of(error: &Error) -> Unknown {
    match error {
        _ if error.is_access_denied() => Unknown::Rejected(error.to_string()),
        Error::Rejected(_) => Unknown::Unreachable(format!("no node can serve the watch: {error}")),
        _ => Unknown::Unreachable(format!("no Roster node is responding: {error}")),
    }
}

fn disconnected(error: &Error) -> Event {
    tracing::debug!(%error, "cache watch ended; reconnecting");
    Event::Disconnected
}

/// Sends a change of names. Returns an event if the watch must be replaced.
async fn change_names(client: Client, subscriber: Arc<str>, body: NameChangeBody) -> Option<Event> {
    loop {
        match client.change_names(&subscriber, &body).await {
            Ok(()) => return None,
            // The watch still delivers the other names, and a new one might be rejected too.
            Err(error) if error.is(Code::RateLimited) || error.is(Code::Overloaded) => {
                tracing::warn!(%error, "cannot add names to the cache; retrying");
                sleep(RETRY_AFTER).await;
            }
            Err(error) => return Some(disconnected(&error)),
        }
    }
}

async fn read_stale(client: Client, subscriber: Arc<str>, add: Vec<AppName>) -> Event {
    let body = NameWatchBody { add, ..NameWatchBody::default() };
    let read = async {
        let mut watch = client.stale().watch_names(&subscriber, None, &body, LEASE).await.ok()?;
        loop {
            if let Event::InitialState(state) = event_of(watch.next().await.ok()?) {
                return Some(state);
            }
        }
    };
    Event::StaleRead(read.await)
}

fn event_of(item: NameItem) -> Event {
    match item {
        NameItem::InitialState { revision, began_after, names, events } => {
            let changes = events.iter().filter_map(|it| change_of(it, None)).collect();
            Event::InitialState(InitialState { revision, began_after, names: *names, changes })
        }
        NameItem::Changes(revision, events) => {
            let now_ms = Some(wall_ms());
            Event::Changes(revision, events.iter().filter_map(|it| change_of(it, now_ms)).collect())
        }
        NameItem::Bookmark(revision) => Event::Bookmark(revision),
        NameItem::AckRequested(revision) => Event::AckRequested(revision),
    }
}

/// Converts a watch event. `now_ms` is the Unix time, or `None` in an initial state.
fn change_of(event: &EventView, now_ms: Option<u64>) -> Option<Change> {
    // An election belongs to no app, and its id is its name.
    let app = AppName::new(event.app.as_ref().unwrap_or(&event.id)).ok()?;
    let is_loss = matches!(event.reason.as_deref(), Some("expired" | "revoked"));
    let cause = if is_loss { Cause::Loss } else { Cause::Request };
    let kind = match (event.kind.as_str(), event.action) {
        ("app", Action::Delete) => ChangeKind::DeleteApp(cause),
        ("app", Action::Put) => {
            let policy = event.value_as::<AppView>().map(Into::into);
            if policy.is_none() {
                tracing::warn!(
                    app = event.app,
                    "cannot parse the app's new policy, so it is ignored; upgrade this agent"
                );
            }
            ChangeKind::PutApp(policy)
        }
        ("instance", Action::Put) => {
            let id = InstanceId::new(&event.id).ok()?;
            let Some(instance) = event.value_as::<Instance>() else {
                // The change may be a drain, so the previous record must not stay.
                tracing::warn!(
                    app = event.app,
                    id = id.as_str(),
                    "cannot parse an instance, so it is omitted; upgrade this agent"
                );
                return Some(Change { app, kind: ChangeKind::DeleteInstance(id, Cause::Request) });
            };
            let mut listed = Listed::from(instance);
            listed.serving_since_ms = now_ms.unwrap_or(listed.serving_since_ms);
            ChangeKind::PutInstance(id, listed)
        }
        ("instance", _) => ChangeKind::DeleteInstance(InstanceId::new(&event.id).ok()?, cause),
        ("worker", action) => {
            let set = event.set.as_ref()?.parse().ok()?;
            let shard = event.shard.as_ref()?.parse().ok()?;
            match action {
                Action::Put => {
                    let count = event.value_as::<AssignmentView>()?.key_shards?;
                    ChangeKind::Assign { set, count, shard, worker: event.id.parse().ok()? }
                }
                Action::Delete => ChangeKind::Unassign { set, shard },
            }
        }
        ("election", action) => {
            let request = event.value_as::<LockRequestView>()?;
            // A candidate that is still waiting has no fencing token.
            let fencing_token = request.fencing_token?;
            let leader = Leader { value: request.value.unwrap_or_default(), fencing_token };
            ChangeKind::SetLeader((action == Action::Put).then_some(leader))
        }
        _ => return None,
    };
    Some(Change { app, kind })
}
