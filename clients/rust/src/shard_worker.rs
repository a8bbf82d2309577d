//! A worker that processes the shards assigned to it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use roster_types::limits::RELEASES_MAX;
use roster_types::names::Incarnation;
use roster_wire::assignment::{ReleasedView, WorkerView};
use roster_wire::error::Code;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::Client;
use crate::backoff::Backoff;
use crate::error::Error;
use crate::instance::Registration;
use crate::lease::Lease;
use crate::registration::{KeepAlive, Status};
use crate::shard_assignment::AssignmentState;
use crate::shards::{ShardToken, is_done};

/// After one shard has stopped, the worker waits this long for more shards to stop, and then
/// releases them together. One request that releases many shards is cheaper for the cluster than
/// many separate requests.
const RELEASE_BATCH_DELAY: Duration = Duration::from_millis(50);

/// Delay before retrying a callback that panicked.
const PANIC_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Callbacks that start and stop the work on a shard. A call that panics is assumed to have changed
/// nothing and is retried.
#[async_trait]
pub trait ShardWork: Send + Sync + 'static {
    /// Starts the work on a shard in a task or thread of its own. Must not block.
    fn start(&self, shard: &ShardToken);

    /// Stops the work on a shard and returns when the work has stopped. This method is called once
    /// for each call to `start`. Calls for different shards can run concurrently.
    ///
    /// This method must return within a fifth of the TTL. If heartbeats are failing and the call
    /// takes longer, the cluster may evict the worker and reassign the shard.
    ///
    /// As long as heartbeats succeed, the shard stays with this worker until the call returns. A
    /// slow call does not delay other shards.
    async fn stop(&self, shard: &ShardToken);
}

/// Parameters of [`Client::work_on_shards`].
#[derive(Clone, Debug)]
pub struct ShardWorkerSettings {
    /// The name of the shard set.
    pub set: String,
    /// The app in which the set's workers are registered.
    pub app: String,
    /// The instance id of this worker.
    pub id: String,
    /// The instance data that this worker registers with, such as its address.
    pub registration: Registration,
}

/// A registered worker of a shard set. It starts work on shards that are assigned to it, and stops
/// and releases shards that are revoked. A shard is never released or started again before its work
/// has stopped.
///
/// If heartbeats fail for so long that the worker's [`Lease`] ends, the worker stops all work
/// before the cluster can reassign the shards. Once it has a lease again, it starts the shards that
/// are assigned to it then.
///
/// Before you drop the worker, call [`ShardWorker::leave`], which stops all work. Dropping the
/// worker without that call is like a crash: heartbeats end, but no work is stopped.
#[derive(Debug)]
pub struct ShardWorker {
    keep: KeepAlive,
    lease: Lease,
    running: watch::Receiver<Vec<ShardToken>>,
    error: watch::Receiver<Option<Error>>,
    late: watch::Receiver<BTreeSet<ShardToken>>,
    served: watch::Receiver<Option<Incarnation>>,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Client {
    /// Registers a worker and processes the shards that are assigned to it. Needs a Tokio runtime.
    ///
    /// # Errors
    /// See [`Client::keep_alive`].
    pub async fn work_on_shards(
        &self,
        settings: ShardWorkerSettings,
        work: Arc<dyn ShardWork>,
    ) -> Result<ShardWorker, Error> {
        let ShardWorkerSettings { set, app, id, registration } = settings;
        let keep = self.keep_alive(&app, &id, registration).await?;
        let lease = keep.lease();
        let (running_sender, running) = watch::channel(Vec::new());
        let (error_sender, error) = watch::channel(None);
        let (late_sender, late) = watch::channel(BTreeSet::new());
        let (served_sender, served) = watch::channel(None);
        let shard_set =
            Arc::new(ShardSetClient { client: self.clone(), set, id, error: error_sender });
        let worker_task = WorkerTask {
            shard_set,
            lease: lease.clone(),
            work,
            state: AssignmentState::default(),
            stops: FuturesUnordered::new(),
            running_sender,
            late: late_sender,
            served: served_sender,
        };
        let stop = CancellationToken::new();
        let task = AbortOnDropHandle::new(tokio::spawn(worker_task.run(stop.clone())));
        Ok(ShardWorker { keep, lease, running, error, late, served, stop, task })
    }
}

impl ShardWorker {
    /// Returns the shards that this worker is processing, sorted by name. A shard stays in the list
    /// until [`ShardWork::stop`] has returned for that shard.
    pub fn running(&self) -> Vec<ShardToken> {
        self.running.borrow().clone()
    }

    /// Returns true if this worker is guaranteed to still own its shards. If this returns false,
    /// stop working on all shards immediately. Do not wait for [`ShardWork::stop`] to be called.
    pub fn is_safe(&self) -> bool {
        self.served.borrow().is_some_and(|incarnation| self.lease.is_safe_in(incarnation))
    }

    /// Returns the status of the registration.
    pub fn status(&self) -> Status {
        self.keep.status()
    }

    /// Returns an error if the running shards may differ from the assigned shards. That is the case
    /// if a call of [`ShardWork::stop`] is taking longer than a fifth of the TTL, or if the last
    /// request to the cluster failed.
    pub fn error(&self) -> Option<Error> {
        let late = not_stopped(&self.late.borrow());
        late.or_else(|| self.error.borrow().clone())
    }

    /// Stops all work, then deregisters, so that other workers get the shards immediately.
    ///
    /// # Errors
    /// See [`KeepAlive::leave`]. All work has stopped in any case.
    pub async fn leave(self) -> Result<(), Error> {
        self.stop.cancel();
        self.task.await.map_err(|e| Error::Background(format!("the worker's task failed: {e}")))?;
        self.keep.leave().await
    }
}

/// Reads the assigned shards from the cluster and releases shards.
struct ShardSetClient {
    client: Client,
    set: String,
    id: String,
    error: watch::Sender<Option<Error>>,
}

impl ShardSetClient {
    /// Long-polls the shards that are assigned to this worker, and sends changes to `views`.
    /// `incarnation` identifies the worker's current registration.
    async fn watch_assignment(
        self: Arc<Self>,
        incarnation: Incarnation,
        views: watch::Sender<Option<WorkerView>>,
    ) {
        let mut backoff = self.backoff();
        let mut index = None;
        loop {
            let view = self.client.worker_view(&self.set, &self.id, incarnation, index);
            let error = match view.await {
                Ok(view) => {
                    self.error.send_replace(None);
                    backoff.reset();
                    if index.is_none_or(|index| view.epoch >= index) {
                        index = Some(view.epoch);
                        publish_if_changed(&views, view);
                    }
                    continue;
                }
                Err(error) => error,
            };
            if is_no_worker(&error) {
                // The cluster does not know this worker, so it holds no shards. Clearing `index`
                // makes the next request a plain read instead of a long poll.
                let epoch = index.take().unwrap_or_default();
                publish_if_changed(
                    &views,
                    WorkerView { epoch, worker: self.id.clone(), shards: Vec::new() },
                );
            }
            let pause = backoff.next(error.retry_after());
            self.error.send_replace(Some(error));
            sleep(pause).await;
        }
    }

    /// Releases the shards in one request, and returns the shards that the cluster confirmed as
    /// released. This method does not retry. The next call to [`AssignmentState::steps`] returns
    /// any shards that still need to be released.
    async fn release(self: Arc<Self>, shard_tokens: Vec<ShardToken>) -> Vec<ShardToken> {
        match self.client.release_shards(&self.set, &self.id, &shard_tokens).await {
            Ok(results) => {
                let done = results.iter().filter(|one| is_done(one)).map(|one| &one.shard);
                let done: BTreeSet<&String> = done.collect();
                if let Some(rejected) = results.iter().find(|one| !is_done(one)) {
                    self.error.send_replace(Some(not_released(rejected)));
                    sleep(self.backoff().next(None)).await;
                }
                shard_tokens
                    .into_iter()
                    .filter(|shard_token| done.contains(&shard_token.shard))
                    .collect()
            }
            Err(error) => {
                let pause = self.backoff().next(error.retry_after());
                self.error.send_replace(Some(error));
                sleep(pause).await;
                Vec::new()
            }
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(self.client.endpoints.count(), &self.client.options)
    }
}

/// Stores `view` in the channel, but wakes the receivers only if its shards have changed.
fn publish_if_changed(views: &watch::Sender<Option<WorkerView>>, view: WorkerView) {
    views.send_if_modified(|current| {
        let has_changed = current.as_ref().is_none_or(|current| current.shards != view.shards);
        *current = Some(view);
        has_changed
    });
}

/// Returns whether an error means that this worker holds no shards, because its registration has
/// ended or the shard set was deleted.
fn is_no_worker(error: &Error) -> bool {
    matches!(
        error.code(),
        Some(
            Code::UnknownInstance
                | Code::UnknownApp
                | Code::UnknownShardSet
                | Code::StaleIncarnation
        )
    )
}

fn not_released(one: &ReleasedView) -> Error {
    let code = one.code.as_ref().map_or("", Code::as_str);
    let detail = one.detail.as_deref().unwrap_or_default();
    Error::Background(format!("shard {} was not released: {code}: {detail}", one.shard))
}

fn not_stopped(late: &BTreeSet<ShardToken>) -> Option<Error> {
    let ShardToken { shard, fencing_token } = late.first()?;
    let others = match late.len() - 1 {
        0 => String::new(),
        others => format!(" (and {others} others)"),
    };
    Some(Error::Background(format!(
        "work on shard {shard} with fencing token {fencing_token}{others} has not stopped within \
         the timeout (20 % of the TTL). The shard stays assigned to this worker. If the worker's \
         lease expires, two workers may process the shard at the same time"
    )))
}

/// The background task that starts and stops the processing of shards as the worker's assignment
/// changes.
struct WorkerTask {
    shard_set: Arc<ShardSetClient>,
    lease: Lease,
    work: Arc<dyn ShardWork>,
    state: AssignmentState,
    /// Calls of [`ShardWork::stop`] in progress. They continue even after the lease has ended.
    stops: FuturesUnordered<BoxFuture<'static, ShardToken>>,
    running_sender: watch::Sender<Vec<ShardToken>>,
    /// Shards for which [`ShardWork::stop`] has taken longer than a fifth of the TTL, which is the
    /// safety margin of the lease.
    late: watch::Sender<BTreeSet<ShardToken>>,
    /// This worker's current incarnation, which is the number that identifies its registration. The
    /// number changes when the worker registers again. Any work that started under an earlier
    /// registration has already been asked to stop.
    served: watch::Sender<Option<Incarnation>>,
}

/// The request in flight that releases shards, if any. The future yields the shards whose release
/// the cluster has confirmed.
type Releasing = Option<BoxFuture<'static, Vec<ShardToken>>>;

impl WorkerTask {
    async fn run(mut self, stop: CancellationToken) {
        let mut lease = self.lease.clone();
        while !stop.is_cancelled() {
            let incarnation = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                never = self.drive_stops() => match never {},
                incarnation = lease.safe() => incarnation,
            };
            self.served.send_replace(Some(incarnation));
            // Start without known shards: while the worker had no valid lease, the cluster may have
            // reassigned them.
            let (views, view) = watch::channel(None);
            let watching = self.shard_set.clone().watch_assignment(incarnation, views);
            let _watching = AbortOnDropHandle::new(tokio::spawn(watching));
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = lease.ended(incarnation) => {}
                () = self.serve(incarnation, view) => {}
            }
            // Stop the work on all shards, but do not reset `state`. It remembers the shards whose
            // release may still be in flight, which must not be started under the next lease.
            self.begin_stops(&self.state.not_stopping().collect::<Vec<_>>());
        }
        while !self.stops.is_empty() {
            self.wait_for_stops().await;
        }
    }

    /// Starts, stops and releases shards according to the newest assignment in `views`, until this
    /// future is dropped.
    async fn serve(
        &mut self,
        incarnation: Incarnation,
        mut views: watch::Receiver<Option<WorkerView>>,
    ) {
        let mut releasing: Releasing = None;
        loop {
            let view = views.borrow_and_update().clone();
            let is_applied = view.is_none_or(|view| self.apply(incarnation, &view, &mut releasing));
            tokio::select! {
                () = sleep(PANIC_RETRY_DELAY), if !is_applied => {}
                () = self.wait_for_stops() => {}
                Ok(()) = views.changed() => {}
                done = finished(&mut releasing) => {
                    releasing = None;
                    self.state.release_confirmed(done);
                }
            }
        }
    }

    /// Starts, stops and releases shards to match `view`. Returns false if a call of
    /// [`ShardWork::start`] panicked and must be retried.
    fn apply(
        &mut self,
        incarnation: Incarnation,
        view: &WorkerView,
        releasing: &mut Releasing,
    ) -> bool {
        self.state.prune_released(view);
        let mut steps = self.state.steps(view);
        if self.begin_stops(&steps.stop) {
            steps = self.state.steps(view);
        }
        let are_started = self.start(incarnation, &steps.start);
        if releasing.is_none() && !steps.release.is_empty() {
            let shard_tokens: Vec<_> = steps.release.into_iter().take(RELEASES_MAX).collect();
            self.state.release_sent(&shard_tokens);
            *releasing = Some(self.shard_set.clone().release(shard_tokens).boxed());
        }
        are_started
    }

    fn start(&mut self, incarnation: Incarnation, shard_tokens: &[ShardToken]) -> bool {
        let mut are_started = true;
        for shard_token in shard_tokens {
            // Check the lease here: a process that was suspended may handle an outdated assignment
            // before it notices that its lease has ended.
            if !self.lease.is_safe_in(incarnation) {
                break;
            }
            match catch_unwind(AssertUnwindSafe(|| self.work.start(shard_token))) {
                Ok(()) => self.state.started(shard_token),
                Err(_) => are_started = false,
            }
        }
        if !shard_tokens.is_empty() {
            self.publish();
        }
        are_started
    }

    /// Calls [`ShardWork::stop`] for each of the given shards, and polls each future once instead
    /// of awaiting it. Returns true if any future completed on that first poll.
    fn begin_stops(&mut self, shard_tokens: &[ShardToken]) -> bool {
        let before = self.stops.len();
        let margin = self.lease.state().margin;
        for shard_token in shard_tokens {
            self.state.stopping(shard_token);
            let stop = stop(self.work.clone(), shard_token.clone(), margin, self.late.clone());
            let mut stop = stop.boxed();
            // Poll the future once, so that this shard begins to stop right away. Do not await it:
            // a slow shard would delay the others.
            match (&mut stop).now_or_never() {
                Some(stopped) => self.state.stopped(&stopped),
                None => self.stops.push(stop),
            }
        }
        let stopped = self.stops.len() - before < shard_tokens.len();
        if stopped {
            self.publish();
        }
        stopped
    }

    /// Waits until work on one shard has stopped, then up to [`RELEASE_BATCH_DELAY`] for more
    /// shards, so that one request can release them all. Cancel safe: completed stops are recorded
    /// immediately.
    async fn wait_for_stops(&mut self) {
        self.wait_for_stop().await;
        let others = async {
            while !self.stops.is_empty() {
                self.wait_for_stop().await;
            }
        };
        // Stops that take longer are handled by the next call.
        let _ = timeout(RELEASE_BATCH_DELAY, others).await;
        self.publish();
    }

    /// Waits until one call of [`ShardWork::stop`] returns. Waits forever if no call is in
    /// progress.
    async fn wait_for_stop(&mut self) {
        match self.stops.next().await {
            Some(stopped) => self.state.stopped(&stopped),
            None => std::future::pending().await,
        }
    }

    /// Polls the pending [`ShardWork::stop`] calls and records each call that completes. Runs until
    /// this future is dropped.
    async fn drive_stops(&mut self) -> Infallible {
        loop {
            self.wait_for_stops().await;
        }
    }

    fn publish(&self) {
        self.running_sender.send_replace(self.state.running().collect());
    }
}

/// Stops the work on a shard. If stopping takes longer than `margin`, adds the shard to the set
/// `late` until the work has stopped.
async fn stop(
    work: Arc<dyn ShardWork>,
    shard: ShardToken,
    margin: Duration,
    late: watch::Sender<BTreeSet<ShardToken>>,
) -> ShardToken {
    {
        let mut stopped = Box::pin(async {
            while AssertUnwindSafe(async { work.stop(&shard).await }).catch_unwind().await.is_err()
            {
                sleep(PANIC_RETRY_DELAY).await;
            }
        });
        if timeout(margin, &mut stopped).await.is_err() {
            late.send_if_modified(|late| late.insert(shard.clone()));
            stopped.await;
            late.send_if_modified(|late| late.remove(&shard));
        }
    }
    shard
}

async fn finished(releasing: &mut Releasing) -> Vec<ShardToken> {
    match releasing {
        Some(releasing) => releasing.await,
        None => std::future::pending().await,
    }
}
