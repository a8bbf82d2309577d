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
use crate::reads::background::YieldTimer;
use crate::reads::event_filter::matching;
use crate::reads::filter::Wanted;
use crate::registry::{FeedItem, SubscribeError};
use crate::state::Api;
use crate::subscribers::{Progress, Protocol, Subscription};

/// Default wait of a long poll.
const WAIT: Duration = Duration::from_secs(30);

/// The parameters of a long poll. The read waits for a change after the revision `?index=`, for at
/// most the duration `?wait=`.
pub struct Poll {
    index: Revision,
    wait: Duration,
    consistency: Consistency,
    /// Set if the client is a subscriber.
    progress: Option<Arc<Progress>>,
}

impl Poll {
    pub fn new(index: Revision, wait: Duration, consistency: Consistency) -> Self {
        Self { index, wait, consistency, progress: None }
    }

    /// Makes the client a subscriber of the apps in `interest`. Its request proves that it has `index`.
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

    /// Records that the client's result is also that of `revision`.
    fn unchanged_until(&self, revision: Revision) {
        if let Some(progress) = &self.progress {
            progress.reach(revision);
        }
    }

    /// Returns the long poll that a request asks for, if any.
    pub fn asked(
        PollParams { index, wait }: PollParams,
        reading: ReadParams,
    ) -> Result<Option<Self>, Invalid> {
        match (index, wait.map(scalar::wait).transpose()?) {
            (None, None) => Ok(None),
            (None, Some(_)) => {
                Err(Invalid::new("wait", "needs index=, the revision of the response you have"))
            }
            (Some(index), wait) => {
                Ok(Some(Self::new(index, wait.unwrap_or(WAIT), reading.consistency)))
            }
        }
    }
}

/// Checks for a long poll whether an app's policy or instance counts have changed after the
/// revision `index`. Returns the revision of the policy's last change, or `None` if only the events
/// can tell: the app is missing, or its instances changed after `index` but its policy did not.
pub(crate) fn app_changed(version: &Version, name: &AppName, index: Revision) -> Option<Revision> {
    let record = &version.catalog.app(name)?.record;
    let is_known = record.revision > index || record.members_changed <= index;
    is_known.then_some(record.revision)
}

/// Returns true if an event changes what a read of the app returns: the app's policy, or the number
/// of its instances per state.
pub(crate) fn changes_app(event: &Event) -> bool {
    match event {
        Event::InstancePut { now, before: Some(before), .. } => before.state != now.state,
        _ => true,
    }
}

/// Returns the revision at which an app's instances last changed, for a long poll that waits for
/// changes after the revision `index`. Returns `None` if only the events can show whether the list
/// has changed: the app is missing, or the list is filtered and some instance changed after
/// `index`.
pub(crate) fn members_changed(
    version: &Version,
    name: &AppName,
    wanted: &Wanted,
    index: Revision,
) -> Option<Revision> {
    let changed = version.catalog.app(name)?.record.members_changed;
    (wanted.is_all() || changed <= index).then_some(changed)
}

/// Checks for a long poll whether an instance has changed after the revision `index`. Returns a
/// later revision if it has, and one up to `index` if no instance of the app has. Otherwise returns
/// `None`: only the events can show a removal, or a change of state by an operator.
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

/// Tells a long poll whether a document has changed after the revision `index`. If it has, returns
/// the revision of its last change. If it has not, returns a revision up to `index`. Returns `None`
/// if the app or the document may have been deleted after `index`, which only the events can show.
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

/// Checks for a long poll whether a worker's shards have changed after the revision `index`.
/// Returns the revision of the shard set's last change if that is at most `index`. Returns `None`
/// if only the events can tell: the set has changed since, or the worker is missing.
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
type Known<'a> = dyn FnOnce(&Version, Revision) -> Option<Revision> + Send + 'a;

impl Api {
    /// Waits until an event after the revision `poll.index` passes both filters, `interest` and
    /// `matters`, or until the poll times out. Returns early if some of the events after that
    /// revision are no longer available. Fails if this node is out of touch with the leader.
    ///
    /// `known` is a shortcut that avoids reading old events. It looks up the revision of the last
    /// relevant change in the current state, and returns `None` if the state does not show it.
    pub async fn await_change(
        &self,
        poll: Poll,
        interest: EventFilter,
        matters: impl Fn(&Event) -> bool + Send + Sync,
        known: impl FnOnce(&Version, Revision) -> Option<Revision> + Send,
    ) -> Result<(), ApiError> {
        let any_matters = |changes: Vec<Arc<Change>>| {
            let mut events = changes.iter().flat_map(|change| &change.events);
            ready(Ok(events.any(|event| interest.matches_event(event) && matters(event)))).boxed()
        };
        let consistency = poll.consistency;
        let waiting = self.await_changes(poll, &interest, &any_matters, Box::new(known));
        self.while_lease_held(consistency, waiting.boxed()).await
    }

    /// Like [`Self::await_change`], for a change of the list of the instances that are `wanted`.
    pub async fn await_wanted(
        &self,
        poll: Poll,
        interest: EventFilter,
        wanted: &Arc<Wanted>,
        known: impl FnOnce(&Version, Revision) -> Option<Revision> + Send,
    ) -> Result<(), ApiError> {
        if !wanted.is_costly() {
            return self.await_change(poll, interest, |it| changes_list(it, wanted), known).await;
        }
        let any_matters = |changes| {
            self.run_when_free(any_wanted(changes, interest.clone(), wanted.clone())).boxed()
        };
        let consistency = poll.consistency;
        let waiting = self.await_changes(poll, &interest, &any_matters, Box::new(known));
        self.while_lease_held(consistency, waiting.boxed()).await
    }

    /// Takes its functions without their types, so that it is compiled only once.
    async fn await_changes<'a>(
        &self,
        poll: Poll,
        interest: &EventFilter,
        any_matters: &(dyn Fn(Vec<Arc<Change>>) -> AnyMatters<'a> + Sync),
        known: Box<Known<'a>>,
    ) -> Result<(), ApiError> {
        let deadline = Instant::now() + poll.wait;
        let after = match self.registry.newest() {
            // The client has already seen a newer revision than this node has. The subscription
            // below waits until the node reaches it.
            version if version.revision() < poll.index => poll.index,
            version => match known(&version, poll.index) {
                Some(at) if at > poll.index => return Ok(()),
                // No change between `poll.index` and this version affects the result, so only later
                // events need to be checked.
                Some(_) => version.revision(),
                None => poll.index,
            },
        };
        poll.unchanged_until(after);
        let left = |deadline: Instant| deadline.saturating_duration_since(Instant::now());
        let mut feed = match self.registry.follow(interest.clone(), after, poll.wait).await? {
            Ok(feed) => feed,
            // Some changes are no longer available, so assume that the result has changed. The
            // caller then answers with the current state.
            Err(SubscribeError::Compacted { .. }) => return Ok(()),
            Err(why) => return Err(ApiError::not_followed(why, after)),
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

async fn any_wanted(changes: Vec<Arc<Change>>, interest: EventFilter, wanted: Arc<Wanted>) -> bool {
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

/// Returns true if an event changes an app's list of documents, or its list of instances filtered
/// by `wanted`. A change of the app's policy affects neither list.
pub(crate) fn changes_list(event: &Event, wanted: &Wanted) -> bool {
    let policy = matches!(event, Event::AppPut { created: false, .. });
    !policy && matching(event, wanted).is_some()
}

/// Matches the events of these kinds in an app; with `id`, only those of the object with this id.
pub fn in_app<const N: usize>(app: &AppName, kinds: [Kind; N], id: Option<&str>) -> EventFilter {
    EventFilter {
        apps: Some([app.clone()].into()),
        kinds: kinds.into_iter().collect(),
        id: id.map(Into::into),
        ..EventFilter::default()
    }
}

/// Returns true if an event may change what a read of a worker in `set` returns: a shard is
/// assigned or unassigned, or the worker registers or leaves.
pub(crate) fn changes_worker(event: &Event, set: &ShardSetName) -> bool {
    match event {
        Event::AssignmentPut { set: of, .. } | Event::AssignmentEnded { set: of, .. } => of == set,
        Event::InstancePut { before, .. } => before.is_none(),
        Event::InstanceDeleted { .. } => true,
        _ => false,
    }
}

/// Matches the end of a session, and the changes of its instances, locks and candidacies.
pub(crate) fn of_session(session: SessionId) -> EventFilter {
    let kinds = Kinds::locks() | [Kind::Instance, Kind::Session].into_iter().collect();
    EventFilter { kinds, session: Some(session), ..EventFilter::default() }
}

/// Matches the events that change a lock or an election.
pub(crate) fn of_lock(lock: &LockKey) -> EventFilter {
    let kinds = Kinds::locks();
    EventFilter { kinds, locks: Some([lock.clone()].into()), ..EventFilter::default() }
}

/// Matches the events of the request that `by` has made for a lock: it is queued, granted or ended,
/// for example because its session has ended.
pub(crate) fn of_lock_request(lock: &LockKey, by: &LockOwner) -> EventFilter {
    EventFilter {
        kinds: Kinds::locks(),
        locks: Some([lock.clone()].into()),
        lock_request: Some((lock.clone(), by.clone())),
        ..EventFilter::default()
    }
}
