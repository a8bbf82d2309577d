//! Long polls: reads that wait until their result has changed.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use roster_registry::events::{Change, Event, EventFilter, Kind, Kinds};
use roster_registry::lock::LockOwner;
use roster_registry::names::{
    AppName, DocumentName, InstanceId, InstanceKey, LockKey, Revision, SessionId, ShardSetName,
};
use roster_registry::version::Version;
use roster_wire::query::{Consistency, PollParams, ReadParams};
use tokio::time::Instant;

use crate::convert::scalar;
use crate::error::{ApiError, Invalid};
use crate::http::access::Subject;
use crate::http::budget::Resource;
use crate::reads::background::YieldTimer;
use crate::reads::event_filter::matching;
use crate::reads::filter::InstanceFilter;
use crate::registry::{FeedItem, SubscribeError};
use crate::state::Api;
use crate::subscribers::{Progress, Protocol, Subscription};

/// Default wait of a long poll.
const WAIT: Duration = Duration::from_secs(30);

/// The parameters of a long poll. The read waits for a change after revision `index`, and times out
/// after `wait`. Both values come from the query string.
pub struct Poll {
    index: Revision,
    wait: Duration,
    consistency: Consistency,
    /// The client's progress, if it is registered as a subscriber.
    progress: Option<Arc<Progress>>,
}

impl Poll {
    pub fn new(index: Revision, wait: Duration, consistency: Consistency) -> Self {
        Self { index, wait, consistency, progress: None }
    }

    pub(crate) fn index(&self) -> Revision {
        self.index
    }

    /// Returns the poll for a client whose result is known to be unchanged up to `revision`.
    pub(crate) fn after(self, revision: Revision) -> Self {
        Self { index: self.index.max(revision), ..self }
    }

    /// Registers the client as a subscriber of the apps that `interest` selects. The client is
    /// assumed to have all changes up to the revision in the request's `index` parameter.
    pub fn subscribe(
        &mut self,
        api: &Api,
        protocol: Protocol,
        interest: &EventFilter,
        app: Option<AppName>,
    ) -> Option<Subscription> {
        let subscription = api.subscribe(protocol, interest, None, app)?;
        self.progress = Some(subscription.progress.clone());
        self.unchanged_until(self.index);
        Some(subscription)
    }

    /// Records that the client's previous result is still current at `revision`.
    fn unchanged_until(&self, revision: Revision) {
        if let Some(progress) = &self.progress {
            progress.reach(revision);
        }
    }

    /// Creates a long poll from the request's parameters, or returns `None` if the request has no
    /// `index`.
    pub fn from_params(
        PollParams { index, wait }: PollParams,
        reading: ReadParams,
    ) -> Result<Option<Self>, Invalid> {
        match (index, wait.map(scalar::wait).transpose()?) {
            (None, None) => Ok(None),
            (None, Some(_)) => {
                Err(Invalid::new("wait", "requires index=, the revision of your previous response"))
            }
            (Some(index), wait) => {
                Ok(Some(Self::new(index, wait.unwrap_or(WAIT), reading.consistency)))
            }
        }
    }
}

/// Returns the revision at which an app's policy last changed. A long poll uses the result to
/// decide whether to respond. `index` is the last revision that the client has seen.
///
/// Returns `None` if the app does not exist. Also returns `None` if the app's instances have
/// changed since `index`, but its policy has not. In both cases, the long poll must scan the events
/// after `index` for a relevant change.
pub(crate) fn app_changed(version: &Version, name: &AppName, index: Revision) -> Option<Revision> {
    let record = &version.catalog.app(name)?.record;
    let is_known = record.revision > index || record.members_changed <= index;
    is_known.then_some(record.revision)
}

/// Returns true if an event affects the app's policy or the number of instances in each state.
/// These are the values that a long poll on the app reports.
pub(crate) fn changes_app(event: &Event) -> bool {
    match event {
        Event::InstancePut { now, before: Some(before), .. } => before.state != now.state,
        _ => true,
    }
}

/// Returns the revision at which an app's instances last changed. A long poll compares it with
/// `index` to decide whether to respond.
///
/// Returns `None` if the app does not exist, or if the request has a filter and some instance has
/// changed since revision `index`. The long poll must then scan the events after `index` for a
/// relevant change.
pub(crate) fn members_changed(
    version: &Version,
    name: &AppName,
    wanted: &InstanceFilter,
    index: Revision,
) -> Option<Revision> {
    let changed = version.catalog.app(name)?.record.members_changed;
    (wanted.is_all() || changed <= index).then_some(changed)
}

/// Checks whether an instance has changed since revision `index`, for a long poll.
///
/// Returns a revision greater than `index` if the instance has changed, and a revision of at most
/// `index` if it has not.
///
/// Returns `None` if the current state is not enough to decide. The long poll must then scan the
/// events after `index`. This happens when the app's instance list has changed, but this instance's
/// record is missing or unchanged. The instance may have been removed. An operator may also have
/// changed its state, which does not update the record.
pub(crate) fn instance_changed(
    version: &Version,
    key: &InstanceKey,
    index: Revision,
) -> Option<Revision> {
    let app = version.catalog.app(&key.app)?;
    match app.record.members_changed {
        members if members <= index => Some(members),
        _ => Some(app.instances.get(&key.id)?.revision).filter(|revision| *revision > index),
    }
}

/// Checks whether a document has changed since revision `index`.
///
/// Returns a revision greater than `index` if the document has changed. If it has not changed,
/// returns `index` or an earlier revision.
///
/// Returns `None` if the app or the document may have been deleted. The caller must then scan the
/// events after `index` to find out.
pub(crate) fn document_changed(
    version: &Version,
    app: &AppName,
    name: &DocumentName,
    index: Revision,
) -> Option<Revision> {
    let app = version.catalog.app(app)?;
    match app.documents_changed() {
        documents if documents <= index => Some(documents),
        _ => Some(app.documents.get(name)?.revision),
    }
}

/// Checks whether a long poll can tell that the shards of `worker` are unchanged without scanning
/// events.
///
/// If the shard set has not changed since revision `index`, the worker's shards have not changed
/// either. This function then returns the revision at which the set last changed.
///
/// Returns `None` if the set has changed or the worker does not exist. The long poll must then scan
/// the events after `index` for a change that affects the worker.
pub(crate) fn worker_changed(
    version: &Version,
    set: &ShardSetName,
    worker: &InstanceId,
    index: Revision,
) -> Option<Revision> {
    let table = &version.catalog.shard_set(set)?.table;
    table.worker(worker)?;
    Some(table.epoch()).filter(|epoch| *epoch <= index)
}

type AnyMatters<'a> = BoxFuture<'a, Result<bool, ApiError>>;
type LastChange<'a> = dyn FnOnce(&Version, Revision) -> Option<Revision> + Send + 'a;

impl Api {
    /// Waits for a relevant event after revision `poll.index`, or until the poll times out. An
    /// event is relevant if it matches the filter `interest` and the predicate `matters` returns
    /// true for it.
    ///
    /// Returns early if some events after that revision are no longer available. Fails if this node
    /// has lost contact with the leader.
    ///
    /// The callback `last_change` is a shortcut that avoids reading old events. It returns the
    /// revision of the last relevant change, or `None` if that cannot be determined from the
    /// current state.
    pub async fn await_change(
        &self,
        poll: Poll,
        interest: EventFilter,
        matters: impl Fn(&Event) -> bool + Send + Sync,
        last_change: impl FnOnce(&Version, Revision) -> Option<Revision> + Send,
    ) -> Result<(), ApiError> {
        let any_matters = |changes: Vec<Arc<Change>>| {
            let mut events = changes.iter().flat_map(|change| &change.events);
            ready(Ok(events.any(|event| interest.matches_event(event) && matters(event)))).boxed()
        };
        let consistency = poll.consistency;
        let waiting = self.await_changes(poll, &interest, &any_matters, Box::new(last_change));
        self.while_lease_held(consistency, waiting.boxed()).await
    }

    /// Like [`Self::await_change`], but for a list of instances that is filtered by `wanted`. Waits
    /// until an instance enters or leaves the list, or until a listed instance changes.
    pub async fn await_wanted(
        &self,
        poll: Poll,
        interest: EventFilter,
        wanted: &Arc<InstanceFilter>,
        last_change: impl FnOnce(&Version, Revision) -> Option<Revision> + Send,
    ) -> Result<(), ApiError> {
        if !wanted.is_costly() {
            return self
                .await_change(poll, interest, |it| changes_list(it, wanted), last_change)
                .await;
        }
        let any_matters = |changes| {
            self.run_when_free(any_wanted(changes, interest.clone(), wanted.clone())).boxed()
        };
        let consistency = poll.consistency;
        let waiting = self.await_changes(poll, &interest, &any_matters, Box::new(last_change));
        self.while_lease_held(consistency, waiting.boxed()).await
    }

    /// Implements the wait of a long poll. The callbacks are trait objects so that this function is
    /// compiled only once.
    async fn await_changes<'a>(
        &self,
        poll: Poll,
        interest: &EventFilter,
        any_matters: &(dyn Fn(Vec<Arc<Change>>) -> AnyMatters<'a> + Sync),
        last_change: Box<LastChange<'a>>,
    ) -> Result<(), ApiError> {
        let deadline = Instant::now() + poll.wait;
        let after = match self.registry.newest() {
            // The client has already seen a newer revision than this node has. The subscription
            // below waits until the node reaches it.
            version if version.revision() < poll.index => poll.index,
            version => match last_change(&version, poll.index) {
                Some(at) if at > poll.index => return Ok(()),
                // No change between `poll.index` and this version affects the result, so only later
                // events need to be checked.
                Some(_) => version.revision(),
                None => poll.index,
            },
        };
        poll.unchanged_until(after);
        // A long poll must not hold on to the reserve from which its route may have been admitted.
        self.registry.budget.check_capacity(Resource::Traffic, 0)?;
        let left = |deadline: Instant| deadline.saturating_duration_since(Instant::now());
        let mut feed = match self.registry.watch(interest.clone(), after, poll.wait).await? {
            Ok(feed) => feed,
            // Some changes are no longer available, so assume that the result has changed. The
            // caller then responds with the current state.
            Err(SubscribeError::Compacted { .. }) => return Ok(()),
            Err(why) => return Err(ApiError::of_subscription(why, after)),
        };
        loop {
            match feed.next(left(deadline)).await {
                FeedItem::Changes(changes) => {
                    let last = changes.last().map_or(after, |change| change.at.revision);
                    if any_matters(changes).await? {
                        return Ok(());
                    }
                    poll.unchanged_until(last);
                }
                FeedItem::UpTo(_) if left(deadline).is_zero() => return Ok(()),
                FeedItem::UpTo(_) => {}
                FeedItem::TokensChanged => self.registry.authorize(Subject::from(interest))?,
                FeedItem::Lagging(_) | FeedItem::Compacted { .. } | FeedItem::Stopping(_) => {
                    return Ok(());
                }
            }
        }
    }
}

async fn any_wanted(
    changes: Vec<Arc<Change>>,
    interest: EventFilter,
    wanted: Arc<InstanceFilter>,
) -> bool {
    let mut timer = YieldTimer::within(Duration::MAX);
    for change in &changes {
        for event in &change.events {
            if interest.matches_event(event) && changes_list(event, &wanted) {
                return true;
            }
            let _ = timer.maybe_yield().await;
        }
    }
    false
}

/// Returns true if an event affects an app's document list or instance list. The filter `wanted`
/// applies to the instance list. Changes to the app's policy affect neither list.
pub(crate) fn changes_list(event: &Event, wanted: &InstanceFilter) -> bool {
    let policy = matches!(event, Event::AppPut { created: false, .. });
    !policy && matching(event, wanted).is_some()
}

/// Returns a filter for an app's events of the given `kinds`. If `id` is set, the filter matches
/// only the object with that id.
pub fn in_app<const N: usize>(app: &AppName, kinds: [Kind; N], id: Option<&str>) -> EventFilter {
    EventFilter {
        apps: Some([app.clone()].into()),
        kinds: kinds.into_iter().collect(),
        id: id.map(Into::into),
        ..EventFilter::default()
    }
}

/// Returns true if an event may affect a worker in the shard set `set`. Such an event either
/// assigns or unassigns a shard in the set, or adds or removes an instance.
pub(crate) fn changes_worker(event: &Event, set: &ShardSetName) -> bool {
    match event {
        Event::InstancePut { before, .. } => before.is_none(),
        Event::InstanceDeleted { .. } => true,
        _ => event.shard_set() == Some(set),
    }
}

/// Returns a filter for a session's events. It matches the end of the session, and changes to the
/// session's instances, locks and election candidacies.
pub fn of_session(session: SessionId) -> EventFilter {
    let kinds = Kinds::locks() | [Kind::Instance, Kind::Session].into_iter().collect();
    EventFilter { kinds, session: Some(session), ..EventFilter::default() }
}

/// Returns a filter for the events that change a lock or an election.
pub(crate) fn of_lock(lock: &LockKey) -> EventFilter {
    let kinds = Kinds::locks();
    EventFilter { kinds, locks: Some([lock.clone()].into()), ..EventFilter::default() }
}

/// Returns a filter for events about one lock request, identified by the lock and the requester
/// `by`. The filter matches when the request is queued, is granted or ends, for example because its
/// session has ended.
pub(crate) fn of_lock_request(lock: &LockKey, by: &LockOwner) -> EventFilter {
    EventFilter {
        kinds: Kinds::locks(),
        locks: Some([lock.clone()].into()),
        lock_request: Some((lock.clone(), by.clone())),
        ..EventFilter::default()
    }
}
