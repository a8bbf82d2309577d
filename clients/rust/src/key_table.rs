//! A router's table of the owners of a set's shards, and the task that keeps it up to date.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::mem::take;
use std::num::NonZeroU32;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use roster_types::shard::shard_of_key;
use roster_wire::event::AssignmentView;
use roster_wire::shard_set::ShardSetView;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::acknowledger::{Acknowledger, InUse};
use crate::key_guard::does_not_route_keys;
use crate::{
    Action, Call, Client, Error, Event, Instance, Item, Revision, Watch, WatchRequest, path,
};

/// Interval at which a router with an empty table reads its set again.
const READ_SET_EVERY: Duration = Duration::from_secs(2);

/// The worker that holds a key's shard. It dereferences to the worker's [`Instance`]. Hold it until
/// the call to the worker has ended: a drain of the worker waits up to 5 s for it to be dropped.
#[derive(Clone, Debug)]
pub struct Owner {
    instance: Arc<Instance>,
    assignment: Arc<Assignment>,
}

impl Owner {
    /// Returns the key's shard.
    pub fn shard(&self) -> u32 {
        self.assignment.shard
    }

    /// Returns the fencing token with which the worker holds the shard.
    pub fn fencing_token(&self) -> Revision {
        self.assignment.fencing_token
    }
}

impl Deref for Owner {
    type Target = Instance;

    fn deref(&self) -> &Instance {
        &self.instance
    }
}

#[derive(Debug)]
struct Assignment {
    shard: u32,
    worker: String,
    fencing_token: Revision,
    in_use: InUse,
}

/// The settings of a set that a router needs.
pub(super) struct RoutedSet {
    workers: String,
    key_shards: NonZeroU32,
}

impl RoutedSet {
    /// Reads a set. Fails with [`Error::Invalid`] if it does not route keys.
    pub async fn read(client: &Client, set: &str) -> Result<Self, Error> {
        let response = client.send(Call::get(path(&["v1", "shard-sets", set])?)).await?;
        let view: ShardSetView = response.json()?;
        match u32::try_from(view.counts.shards).ok().and_then(NonZeroU32::new) {
            Some(key_shards) if view.route_keys => Ok(Self { workers: view.workers, key_shards }),
            Some(_) | None => Err(Error::Invalid(does_not_route_keys(set))),
        }
    }
}

#[derive(Debug)]
pub(super) struct Table {
    /// The number of shards in `assignments`' set. While there are none, it only names the shard in
    /// errors.
    key_shards: NonZeroU32,
    instances: BTreeMap<String, Arc<Instance>>,
    /// The shards that are held, and not being revoked.
    assignments: BTreeMap<u32, Arc<Assignment>>,
    /// True once the first initial state has arrived.
    pub is_loaded: bool,
    /// The error with which the watch has ended, until it works again.
    pub watch_error: Option<Error>,
    /// The error of the last attempt to read the set again.
    set_error: Option<Error>,
}

impl Table {
    pub fn new(set: &RoutedSet) -> Self {
        Self {
            key_shards: set.key_shards,
            instances: BTreeMap::new(),
            assignments: BTreeMap::new(),
            is_loaded: false,
            watch_error: None,
            set_error: None,
        }
    }

    pub fn shard_of(&self, key: &[u8]) -> u32 {
        shard_of_key(key, self.key_shards)
    }

    pub fn owner_of(&self, key: &[u8]) -> Option<Owner> {
        let assignment = self.assignments.get(&self.shard_of(key))?;
        let instance = self.instances.get(&assignment.worker)?;
        Some(Owner { instance: instance.clone(), assignment: assignment.clone() })
    }

    /// Returns the error because of which the table may be outdated.
    pub fn error(&self) -> Option<Error> {
        let set_error = self.set_error.as_ref().filter(|_| self.assignments.is_empty());
        set_error.or(self.watch_error.as_ref()).cloned()
    }

    fn apply_to_instance(&mut self, event: &Event) {
        match event.value_as().filter(|_| event.action == Action::Put) {
            Some(instance) => self.instances.insert(event.id.clone(), Arc::new(instance)),
            None => self.instances.remove(&event.id),
        };
    }

    /// Applies an event about an assignment. Adds the assignments that it ends to `removed`.
    fn apply_to_assignment(&mut self, event: &Event, removed: &mut Vec<Arc<Assignment>>) {
        let Some(shard) = event.shard.as_ref().and_then(|shard| shard.parse().ok()) else { return };
        let current = self.assignments.get(&shard);
        let is_current = current.is_some_and(|it| Some(it.fencing_token) == event.fencing_token);
        let held = event.value_as::<AssignmentView>().filter(|_| event.action == Action::Put);
        match held {
            Some(AssignmentView {
                worker,
                fencing_token,
                revoking: false,
                key_shards: Some(key_shards),
                ..
            }) => {
                if key_shards != self.key_shards {
                    self.key_shards = key_shards;
                    removed.extend(take(&mut self.assignments).into_values());
                }
                let assignment =
                    Assignment { shard, worker, fencing_token, in_use: InUse::default() };
                removed.extend(self.assignments.insert(shard, Arc::new(assignment)));
            }
            // A deletion ends only the assignment with its fencing token.
            None if !is_current => {}
            Some(_) | None => removed.extend(self.assignments.remove(&shard)),
        }
    }
}

/// The background task of a router.
pub(super) struct TableUpdater {
    pub client: Client,
    pub set: String,
    pub subscriber: String,
    pub table: watch::Sender<Table>,
}

impl TableUpdater {
    pub async fn run(self, set: RoutedSet) {
        let mut acknowledger = Acknowledger::new(self.client.clone());
        let mut workers = set.workers;
        loop {
            workers = tokio::select! {
                biased;
                never = self.follow(&workers, &mut acknowledger) => match never {},
                others = self.wait_for_other_workers(&workers) => others,
            };
        }
    }

    /// Reads the set periodically while the table is empty. Returns the app of its workers once
    /// that is no longer `workers`.
    async fn wait_for_other_workers(&self, workers: &str) -> String {
        loop {
            sleep(READ_SET_EVERY).await;
            if !self.table.borrow().assignments.is_empty() {
                continue;
            }
            let set = RoutedSet::read(&self.client, &self.set).await;
            self.table.send_modify(|table| {
                table.set_error = set.as_ref().err().cloned();
                if let Ok(set) = &set
                    && table.assignments.is_empty()
                {
                    table.key_shards = set.key_shards;
                }
            });
            if let Ok(set) = set
                && set.workers != workers
            {
                return set.workers;
            }
        }
    }

    /// Watches the app `workers`, and resumes the watch after a rejection.
    async fn follow(&self, workers: &str, acknowledger: &mut Acknowledger) -> Infallible {
        let mut request = WatchRequest {
            apps: vec![workers.into()],
            kinds: vec!["instance".into(), "worker".into()],
            restart: true,
            subscriber: Some(self.subscriber.clone()),
            ..WatchRequest::default()
        };
        loop {
            let is_loaded = self.table.borrow().is_loaded;
            let mut watch = self.client.watch_as(request.clone(), is_loaded);
            let Err(error) = self.run_watch(&mut watch, acknowledger).await;
            request.from = watch.position();
            self.table.send_modify(|table| table.watch_error = Some(error));
            sleep(self.client.options.backoff_max).await;
        }
    }

    async fn run_watch(
        &self,
        watch: &mut Watch,
        acknowledger: &mut Acknowledger,
    ) -> Result<Infallible, Error> {
        let mut events = Vec::new();
        loop {
            match watch.next().await? {
                Item::InitialStateBegin { .. } => events.clear(),
                Item::Listed(event) => events.push(event),
                Item::InitialStateEnd { .. } => self.publish(take(&mut events), true, acknowledger),
                Item::Changed(event) => {
                    let is_last = !event.more;
                    events.push(event);
                    if is_last {
                        self.publish(take(&mut events), false, acknowledger);
                    }
                }
                Item::Bookmark { .. } => {
                    self.table.send_if_modified(|table| table.watch_error.take().is_some());
                }
                Item::AckRequested { subscriber, revision } => {
                    acknowledger.acknowledge(subscriber, revision);
                }
                _ => {}
            }
        }
    }

    /// Applies the events of one revision, or rebuilds the table from an initial state.
    fn publish(&self, events: Vec<Event>, is_initial: bool, acknowledger: &mut Acknowledger) {
        let mut removed = Vec::new();
        self.table.send_modify(|table| {
            if is_initial {
                table.instances.clear();
                removed.extend(take(&mut table.assignments).into_values());
            }
            for event in &events {
                if event.kind == "instance" {
                    table.apply_to_instance(event);
                } else if event.kind == "worker" && event.set.as_ref() == Some(&self.set) {
                    table.apply_to_assignment(event, &mut removed);
                }
            }
            table.is_loaded = true;
            table.watch_error = None;
            if !table.assignments.is_empty() {
                table.set_error = None;
            }
        });
        acknowledger.record_removed(removed.iter().map(|assignment| &assignment.in_use));
    }
}
