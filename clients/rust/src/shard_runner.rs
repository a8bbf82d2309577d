//! The task of a shard worker. It calls the application's callbacks and the cluster as
//! [`AssignmentState`] decides.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use roster_types::limits::RELEASES_MAX;
use roster_types::names::Incarnation;
use roster_types::shard::{Cost, HandoverMode};
use roster_wire::assignment::WorkerView;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use crate::Client;
use crate::error::Error;
use crate::key_guard::{Gates, KeyGuard};
use crate::lease::Lease;
use crate::shard_assignment::{AssignmentState, Phase};
use crate::shard_feed::follow;
use crate::shard_worker::ShardWork;
use crate::shards::{ShardSetClient, ShardToken};

/// After one callback has returned, the worker waits this long for more, and then reports their
/// shards together. One request for many shards is cheaper for the cluster than many requests.
const BATCH_DELAY: Duration = Duration::from_millis(50);

/// Delay before retrying a callback that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The number of times that `prepare` or `start` is called before its failure is reported.
const ATTEMPTS: u32 = 3;

/// How long a shard waits for the end of its earlier work, unless `prepare_timeout` is shorter.
const BLOCKED_MAX: Duration = Duration::from_secs(30);

/// Interval between two reports of the costs.
const REPORT_COSTS_EVERY: Duration = Duration::from_secs(10);

/// Works on the shards of an instance that something else keeps registered. Most programs use a
/// [`ShardWorker`](crate::ShardWorker), which also does that.
#[derive(Debug)]
pub struct ShardRunner {
    lease: Lease,
    shared: Arc<Shared>,
    failures: mpsc::UnboundedSender<(ShardToken, String)>,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
    _costs: AbortOnDropHandle<()>,
    guard: KeyGuard,
    /// Makes the guard reject all requests when the runner is dropped.
    _end_guard: DropGuard,
}

/// What the task shares with its handle.
#[derive(Debug, Default)]
struct Shared {
    running: watch::Sender<Vec<ShardToken>>,
    incoming: watch::Sender<BTreeSet<ShardToken>>,
    /// The error of the last request to the cluster, if it failed.
    error: watch::Sender<Option<Error>>,
    /// Shards for which [`ShardWork::stop`] has taken longer than a fifth of the TTL, which is the
    /// safety margin of the lease.
    late: watch::Sender<BTreeSet<ShardToken>>,
    /// This worker's current incarnation, which is the number that identifies its registration. The
    /// number changes when the worker registers again. Any work that started under an earlier
    /// registration has already been asked to stop.
    served: watch::Sender<Option<Incarnation>>,
    costs: watch::Sender<BTreeMap<String, Cost>>,
    costs_error: watch::Sender<Option<Error>>,
}

impl ShardRunner {
    /// Starts to work on the shards that `set` assigns to the instance `app`/`id`, for as long as
    /// `lease` is valid. Needs a Tokio runtime.
    pub fn start(
        client: &Client,
        set: &str,
        app: &str,
        id: &str,
        lease: Lease,
        work: Arc<dyn ShardWork>,
    ) -> Self {
        let shared = Arc::new(Shared::default());
        let ended = CancellationToken::new();
        let (gates, guard) = Gates::with_guard(set, lease.clone(), ended.clone());
        let set = ShardSetClient {
            client: client.clone(),
            name: set.into(),
            app: app.into(),
            id: id.into(),
            error: shared.error.clone(),
            has_failed: Arc::default(),
        };
        let costs = AbortOnDropHandle::new(tokio::spawn(report_costs(set.clone(), shared.clone())));
        let (failures, reported_failures) = mpsc::unbounded_channel();
        let task = Task {
            set,
            lease: lease.clone(),
            work,
            shared: shared.clone(),
            state: AssignmentState::default(),
            gates,
            calls: FuturesUnordered::new(),
            preparing: BTreeMap::new(),
            failed_starts: BTreeMap::new(),
            blocked: BTreeMap::new(),
            failures: reported_failures,
        };
        let stop = CancellationToken::new();
        let task = AbortOnDropHandle::new(tokio::spawn(task.run(stop.clone())));
        Self {
            lease,
            shared,
            failures,
            stop,
            task,
            _costs: costs,
            guard,
            _end_guard: ended.drop_guard(),
        }
    }

    /// Returns the guard through which the worker of a set that routes keys passes each request. It
    /// admits the requests for a shard after [`ShardWork::start`] has returned, and all of them have
    /// ended before [`ShardWork::stop`] is called.
    pub fn guard(&self) -> KeyGuard {
        self.guard.clone()
    }

    /// Returns the shards that this worker is processing, sorted by name. A shard stays in the list
    /// until [`ShardWork::stop`] has returned for that shard.
    pub fn running(&self) -> Vec<ShardToken> {
        self.shared.running.borrow().clone()
    }

    /// Returns true if another worker still holds the shard. If its work fails then,
    /// [give it up](Self::fail) at once, so that the holder goes on.
    pub fn is_incoming(&self, shard: &ShardToken) -> bool {
        self.shared.incoming.borrow().contains(shard)
    }

    /// Returns true if this worker is guaranteed to still own its shards. If this returns false,
    /// stop working on all shards immediately. Do not wait for [`ShardWork::stop`] to be called.
    pub fn is_safe(&self) -> bool {
        self.shared.served.borrow().is_some_and(|incarnation| self.lease.is_safe_in(incarnation))
    }

    /// Returns an error if the running shards may differ from the assigned shards. That is the case
    /// if a call of [`ShardWork::stop`] is taking longer than a fifth of the TTL, or if the last
    /// request to the cluster failed. Also returns the rejection of the last report of costs.
    pub fn error(&self) -> Option<Error> {
        let Shared { late, error, costs_error, .. } = &*self.shared;
        let late = not_stopped(&late.borrow());
        late.or_else(|| error.borrow().clone()).or_else(|| costs_error.borrow().clone())
    }

    /// Sets what a running shard costs at the moment, in a set with `"cost":"reported"`. The worker
    /// reports the latest cost of each shard every 10 s, and the cluster averages the reports.
    ///
    /// # Errors
    /// Fails with [`Error::Invalid`] unless `cost` is 0 to 1,000,000.
    pub fn set_cost(&self, shard: &str, cost: f64) -> Result<(), Error> {
        let invalid = |why| Error::Invalid(format!("the cost {cost} of shard {shard:?} {why}"));
        let cost = Cost::new(cost).map_err(invalid)?;
        self.shared.costs.send_modify(|costs| {
            costs.insert(shard.into(), cost);
        });
        Ok(())
    }

    /// Gives up a shard that this worker cannot run. The shard is stopped and goes to another
    /// worker, this worker gets no shards for a while, and operators see `error`. Does nothing if
    /// the worker no longer has the shard under this fencing token.
    pub fn fail(&self, shard: &ShardToken, error: impl ToString) {
        // The task has ended only if all work has stopped.
        drop(self.failures.send((shard.clone(), error.to_string())));
    }

    /// Stops all work. The instance holds its shards until it is deregistered.
    ///
    /// # Errors
    /// Fails if the task has panicked.
    pub async fn stop(self) -> Result<(), Error> {
        self.stop_and_leave(async { Ok(()) }).await
    }

    /// Stops all work, and then awaits `leave`, which deregisters the instance. Until then, the
    /// [guard](Self::guard) lets the requests for the worker's shards wait, because their callers
    /// cannot learn the next owner yet.
    ///
    /// # Errors
    /// Fails if the task has panicked, or with the error of `leave`.
    pub async fn stop_and_leave(
        mut self,
        leave: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        self.stop.cancel();
        let stopped = (&mut self.task).await;
        stopped.map_err(|e| Error::Background(format!("the worker's task failed: {e}")))?;
        leave.await
    }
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

/// Reports the latest costs of the running shards periodically, from the first cost on.
async fn report_costs(set: ShardSetClient, shared: Arc<Shared>) {
    // This cannot fail, because `shared` keeps the sender.
    let _ = shared.costs.subscribe().wait_for(|costs| !costs.is_empty()).await;
    loop {
        let running = shared.running.borrow().clone();
        let is_running =
            |shard: &String| running.binary_search_by(|it| it.shard.cmp(shard)).is_ok();
        shared.costs.send_modify(|costs| costs.retain(|shard, _| is_running(shard)));
        let costs = shared.costs.borrow().clone();
        shared.costs_error.send_replace(set.report_costs(&costs).await.err());
        sleep(REPORT_COSTS_EVERY).await;
    }
}

/// The end of a call of the application.
enum Returned {
    Prepared(ShardToken),
    /// The shard's work has stopped, or what was prepared is discarded. Has the error if the shard
    /// could not be prepared.
    Ended(ShardToken, Option<String>),
}

/// A request in flight, if any. The future yields the shards that the cluster has confirmed.
type Request = Option<BoxFuture<'static, Vec<ShardToken>>>;

struct Task {
    set: ShardSetClient,
    lease: Lease,
    work: Arc<dyn ShardWork>,
    shared: Arc<Shared>,
    state: AssignmentState,
    gates: Gates,
    /// The calls of the application in progress. They continue even after the lease has ended.
    calls: FuturesUnordered<BoxFuture<'static, Returned>>,
    /// Cancels the calls of [`ShardWork::prepare`] in progress.
    preparing: BTreeMap<ShardToken, CancellationToken>,
    /// The number of calls of [`ShardWork::start`] that have panicked, and the time of the next.
    failed_starts: BTreeMap<ShardToken, (u32, Instant)>,
    /// The times at which the shards that wait for their earlier work are given up.
    blocked: BTreeMap<ShardToken, Instant>,
    /// The shards that the application gives up.
    failures: mpsc::UnboundedReceiver<(ShardToken, String)>,
}

impl Task {
    async fn run(mut self, stop: CancellationToken) {
        let mut lease = self.lease.clone();
        while !stop.is_cancelled() {
            let incarnation = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                never = self.drive_calls() => match never {},
                incarnation = lease.safe() => incarnation,
            };
            self.shared.served.send_replace(Some(incarnation));
            // Start without known shards: while the worker had no valid lease, the cluster may have
            // reassigned them.
            let (views, view) = watch::channel(None);
            let following = follow(self.set.clone(), incarnation, views);
            let _following = AbortOnDropHandle::new(tokio::spawn(following));
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = lease.ended(incarnation) => self.gates.unassign(),
                () = self.serve(incarnation, view) => {}
            }
            // End the work on all shards, but do not reset `state`. It remembers the shards whose
            // release may still be in flight, which must not be started under the next lease.
            self.end(self.state.not_ending());
            self.publish();
        }
        while !self.calls.is_empty() {
            self.wait_for_calls().await;
        }
    }

    /// Works on the newest assignment in `views`, until this future is dropped.
    async fn serve(
        &mut self,
        incarnation: Incarnation,
        mut views: watch::Receiver<Option<WorkerView>>,
    ) {
        let mut releasing: Request = None;
        let mut readying: Request = None;
        self.blocked.clear();
        loop {
            let view = views.borrow_and_update().clone();
            if let Some(view) = &view {
                self.apply(incarnation, view, &mut releasing, &mut readying);
            }
            let retries = self.failed_starts.values().map(|(_, at)| at);
            let due_at = retries.chain(self.blocked.values()).min().copied();
            let Self { calls, failures, .. } = self;
            tokio::select! {
                () = sleep_until(due_at.unwrap_or_else(Instant::now)), if due_at.is_some() => {}
                Some(returned) = calls.next() => {
                    self.record(returned);
                    self.wait_for_more_calls().await;
                }
                Ok(()) = views.changed() => {}
                Some((shard, error)) = failures.recv() => self.state.failed(&shard, error),
                done = finished(&mut releasing) => self.state.release_confirmed(done),
                done = finished(&mut readying) => self.state.ready_confirmed(&done),
            }
        }
    }

    /// Calls the application and the cluster until all that is left is to wait for them.
    fn apply(
        &mut self,
        incarnation: Incarnation,
        view: &WorkerView,
        releasing: &mut Request,
        readying: &mut Request,
    ) {
        self.state.prune(view);
        self.gates.assign(incarnation, view, |held| self.state.is_released(&ShardToken::of(held)));
        let steps = loop {
            let mut steps = self.state.steps(view);
            let has_ended = self.end(std::mem::take(&mut steps.end));
            let has_prepared = self.prepare(incarnation, &steps.prepare, view);
            let has_started = self.start(incarnation, &steps.start);
            let has_failed = self.time_out_blocked(&steps.blocked, view);
            if !(has_ended || has_prepared || has_started || has_failed) {
                break steps;
            }
        };
        self.shared.incoming.send_replace(view.incoming.iter().map(ShardToken::of).collect());
        self.publish();
        if releasing.is_none() && !steps.release.is_empty() {
            let shards = self.state.release_sent(steps.release.into_iter().take(RELEASES_MAX));
            *releasing = Some(self.set.clone().release(shards).boxed());
        }
        if readying.is_none() && !steps.ready.is_empty() {
            let shards = steps.ready.into_iter().take(RELEASES_MAX).collect();
            let overlaps =
                view.incoming.iter().any(|it| it.handover == Some(HandoverMode::Overlap));
            let delay = if overlaps { self.work.overlap() } else { Duration::ZERO };
            *readying = Some(self.set.clone().report_ready(shards, delay).boxed());
        }
    }

    /// Begins to prepare shards. Returns true if any call has returned at once.
    fn prepare(
        &mut self,
        incarnation: Incarnation,
        shards: &[ShardToken],
        view: &WorkerView,
    ) -> bool {
        let limit = view.prepare_timeout.map_or(Duration::MAX, |limit| limit.duration());
        let mut has_returned = false;
        for shard in shards {
            if !self.lease.is_safe_in(incarnation) {
                break;
            }
            let cancel = CancellationToken::new();
            self.preparing.insert(shard.clone(), cancel.clone());
            self.state.enter(shard, Phase::Preparing);
            has_returned |= self.call(prepare(self.work.clone(), shard.clone(), limit, cancel));
        }
        has_returned
    }

    /// Gives up the shards that have waited for their earlier work for too long. Returns true if
    /// there are any.
    fn time_out_blocked(&mut self, shards: &[ShardToken], view: &WorkerView) -> bool {
        let earlier = std::mem::take(&mut self.blocked);
        let Some(limit) = view.prepare_timeout else { return false };
        let limit = limit.duration().min(BLOCKED_MAX);
        let now = Instant::now();
        for shard in shards {
            let due_at = earlier.get(shard).copied().unwrap_or(now + limit);
            if now < due_at {
                self.blocked.insert(shard.clone(), due_at);
            } else {
                let error = format!("earlier work on the shard has not ended within {limit:?}");
                self.state.failed(shard, error);
            }
        }
        self.blocked.len() < shards.len()
    }

    /// Starts prepared shards. Returns true if any has started, or has failed for good.
    fn start(&mut self, incarnation: Incarnation, shards: &[ShardToken]) -> bool {
        let mut has_changed = false;
        for shard in shards {
            // Check the lease here: a process that was suspended may handle an outdated assignment
            // before it notices that its lease has ended.
            if !self.lease.is_safe_in(incarnation) {
                self.failed_starts.clear();
                break;
            }
            let now = Instant::now();
            let (failed, retry_at) = self.failed_starts.remove(shard).unwrap_or((0, now));
            if now < retry_at {
                self.failed_starts.insert(shard.clone(), (failed, retry_at));
                continue;
            }
            match catch_unwind(AssertUnwindSafe(|| self.work.start(shard))) {
                Ok(()) => {
                    self.state.enter(shard, Phase::Running);
                    self.gates.open(incarnation, shard);
                }
                Err(panic) if failed + 1 == ATTEMPTS => self.state.failed(shard, describe(&*panic)),
                Err(_) => {
                    self.failed_starts.insert(shard.clone(), (failed + 1, now + RETRY_DELAY));
                    continue;
                }
            }
            has_changed = true;
        }
        has_changed
    }

    /// Begins to end the work on shards, whatever its phase. Returns true if any has ended at once.
    fn end(&mut self, shards: Vec<(ShardToken, Phase)>) -> bool {
        let margin = self.lease.margin();
        let mut has_returned = false;
        for (shard, phase) in shards {
            let work = self.work.clone();
            self.failed_starts.remove(&shard);
            if phase == Phase::Running {
                self.state.enter(&shard, Phase::Stopping);
                let requests = self.gates.close(&shard);
                has_returned |= self.call(stop(work, shard, requests, margin, self.shared.clone()));
                continue;
            }
            self.state.enter(&shard, Phase::Discarding);
            match self.preparing.get(&shard) {
                Some(preparation) => preparation.cancel(),
                None => has_returned |= self.call(discard(work, shard, None)),
            }
        }
        has_returned
    }

    /// Polls a call once, so that it begins right away, and does not wait for it: a slow shard would
    /// delay the others. Returns true if the call has returned.
    fn call(&mut self, call: impl Future<Output = Returned> + Send + 'static) -> bool {
        let mut call = call.boxed();
        let Some(returned) = (&mut call).now_or_never() else {
            self.calls.push(call);
            return false;
        };
        self.record(returned);
        true
    }

    fn record(&mut self, returned: Returned) {
        match returned {
            Returned::Prepared(shard) => {
                self.preparing.remove(&shard);
                self.state.enter(&shard, Phase::Prepared);
            }
            Returned::Ended(shard, error) => {
                self.preparing.remove(&shard);
                if let Some(error) = error {
                    self.state.failed(&shard, error);
                }
                self.state.ended(&shard);
            }
        }
    }

    /// Waits until one call returns, and then briefly for more. Cancel safe.
    async fn wait_for_calls(&mut self) {
        match self.calls.next().await {
            Some(returned) => self.record(returned),
            None => std::future::pending().await,
        }
        self.wait_for_more_calls().await;
    }

    /// Waits up to [`BATCH_DELAY`] for the calls in progress, so that one request can cover their
    /// shards. Cancel safe: each result is recorded immediately.
    async fn wait_for_more_calls(&mut self) {
        let others = async {
            while let Some(returned) = self.calls.next().await {
                self.record(returned);
            }
        };
        // Slower calls are left for the next request.
        let _ = timeout(BATCH_DELAY, others).await;
        self.publish();
    }

    /// Records the results of the calls in progress, until this future is dropped.
    async fn drive_calls(&mut self) -> Infallible {
        loop {
            self.wait_for_calls().await;
        }
    }

    fn publish(&self) {
        self.shared.running.send_replace(self.state.running().collect());
    }
}

/// Prepares a shard within the time `limit`. If that fails or is cancelled, discards the shard.
async fn prepare(
    work: Arc<dyn ShardWork>,
    shard: ShardToken,
    limit: Duration,
    cancel: CancellationToken,
) -> Returned {
    let attempts = async {
        let mut attempt = 1;
        loop {
            let error = match AssertUnwindSafe(work.prepare(&shard)).catch_unwind().await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => error.to_string(),
                Err(panic) => describe(&*panic),
            };
            if attempt == ATTEMPTS {
                return Err(error);
            }
            attempt += 1;
            sleep(RETRY_DELAY).await;
        }
    };
    let error = tokio::select! {
        biased;
        () = cancel.cancelled() => None,
        result = timeout(limit, attempts) => match result {
            Ok(Ok(())) => return Returned::Prepared(shard.clone()),
            Ok(Err(error)) => Some(error),
            Err(_) => Some(format!("the shard was not prepared within {limit:?}")),
        },
    };
    discard(work, shard, error).await
}

async fn discard(work: Arc<dyn ShardWork>, shard: ShardToken, error: Option<String>) -> Returned {
    // The shard never ran, so it can be released even after a panic.
    drop(AssertUnwindSafe(work.discard(&shard)).catch_unwind().await);
    Returned::Ended(shard, error)
}

/// Waits for a shard's admitted `requests` (invariant S29), and then stops its work. If all that
/// takes longer than `margin`, the shard counts as late until the work has stopped.
async fn stop(
    work: Arc<dyn ShardWork>,
    shard: ShardToken,
    requests: impl Future<Output = ()>,
    margin: Duration,
    shared: Arc<Shared>,
) -> Returned {
    {
        let mut stopped = Box::pin(async {
            requests.await;
            while AssertUnwindSafe(async { work.stop(&shard).await }).catch_unwind().await.is_err()
            {
                sleep(RETRY_DELAY).await;
            }
        });
        if timeout(margin, &mut stopped).await.is_err() {
            shared.late.send_if_modified(|late| late.insert(shard.clone()));
            stopped.await;
            shared.late.send_if_modified(|late| late.remove(&shard));
        }
    }
    Returned::Ended(shard, None)
}

fn describe(panic: &(dyn Any + Send)) -> String {
    let message = panic.downcast_ref::<String>().map(String::as_str);
    format!(
        "panicked: {}",
        message.or(panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
    )
}

/// Waits for the request in flight, and removes it. Waits forever if there is none.
async fn finished(request: &mut Request) -> Vec<ShardToken> {
    let Some(in_flight) = request else { return std::future::pending().await };
    let done = in_flight.await;
    *request = None;
    done
}
