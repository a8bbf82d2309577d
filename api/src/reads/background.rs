//! Background execution of long computations. They run on low-priority threads, and only a limited
//! number run concurrently. Each computation yields regularly, and stops when its client closes the
//! connection.

use std::future::Future;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::error::ApiError;
use crate::http::budget::Work;
use crate::registry::{Background, IfBusy, Unavailable};
use crate::state::Api;

/// Maximum number of items in a response that is rendered on the request's own thread. Larger
/// responses are rendered in the background. Rendering a small response delays other requests so
/// briefly that a thread switch is not worthwhile.
pub(crate) const INLINE_ITEMS_MAX: usize = 256;

/// Size limit in bytes for rendering a response on the request's own thread. The limit applies to
/// the total size of the response's items, which are measured in the same way as for storage
/// quotas. See also [`INLINE_ITEMS_MAX`].
pub(crate) const INLINE_BYTES_MAX: u64 = 256 * 1024;

/// Time after which a computation yields to other tasks.
const STEP: Duration = Duration::from_millis(5);

/// Default limit on the total time of a computation.
const TOTAL_MAX: Duration = Duration::from_secs(5);

/// How often a queued task checks how much outdated data it is keeping in memory. If the amount is
/// too large, the task is cancelled.
const CHANGE_CHECK_EVERY: Duration = Duration::from_millis(20);

impl Api {
    /// Runs long work in the background; fails with `overloaded` if the queue is full. The work
    /// must not wait for the leader or for a change, because it would block the queued work
    /// meanwhile.
    pub fn run_in_background<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = Result<T, ApiError>> {
        let (work, result) = boxed(work);
        outcome(self.run_long(work).boxed(), result)
    }

    async fn run_long(&self, work: Task) -> Result<(), ApiError> {
        let _seat = tokio::select! {
            biased;
            seat = self.registry.budget.seat(Work::Search) => seat?,
            () = self.until_state_is_replaced() => return Err(ApiError::overloaded(
                "this request was cancelled to free memory: a large amount of data changed while it \
                 was queued behind other requests with the same token; try again",
            )),
        };
        run_on(&*self.registry, work, IfBusy::Reject).await
    }

    /// Waits until a large amount of data has been overwritten or deleted. The bytes are counted
    /// from the start of this call, and the threshold is the size limit of the state.
    ///
    /// This is used to cancel queued work. Queued work holds an old version of the state, which
    /// keeps all of the outdated data in memory.
    async fn until_state_is_replaced(&self) {
        let freed_bytes = || self.registry.newest().catalog.freed_bytes();
        let before = freed_bytes();
        while freed_bytes().abs_diff(before) < self.options.accounts.limits().state_bytes {
            sleep(CHANGE_CHECK_EVERY).await;
        }
    }

    /// Runs short work in the background. Unlike [`Self::run_in_background`], it waits for a free
    /// thread instead of failing when the queue is full.
    pub fn run_when_free<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = Result<T, ApiError>> {
        let (work, result) = boxed(work);
        outcome(self.run_short(work).boxed(), result)
    }

    async fn run_short(&self, work: Task) -> Result<(), ApiError> {
        let _seat = self.registry.budget.seat(Work::Part).await?;
        run_on(&*self.registry, work, IfBusy::Wait).await
    }
}

/// Runs a long-running task in the background and returns its result. The task does not count
/// against the quota of any access token. Use this function only if callers with different tokens
/// share the result.
pub fn run<T: Send + 'static>(
    threads: &dyn Background,
    work: impl Future<Output = T> + Send + 'static,
    if_busy: IfBusy,
) -> impl Future<Output = Result<T, ApiError>> {
    let (work, result) = boxed(work);
    outcome(run_on(threads, work, if_busy).boxed(), result)
}

async fn run_on(threads: &dyn Background, work: Task, if_busy: IfBusy) -> Result<(), ApiError> {
    threads.run_in_background(work, if_busy).await.map_err(ApiError::of_read)
}

/// A type-erased background task, so that the code that waits for a thread is compiled only once.
type Task = BoxFuture<'static, ()>;

fn boxed<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> (Task, oneshot::Receiver<T>) {
    let (done, result) = oneshot::channel();
    // The receiver is gone if the client closed the connection.
    (work.map(|value| drop(done.send(value))).boxed(), result)
}

async fn outcome<T>(
    running: BoxFuture<'_, Result<(), ApiError>>,
    result: oneshot::Receiver<T>,
) -> Result<T, ApiError> {
    running.await?;
    let failed = |_| Unavailable::Unknown("the background task failed".into());
    result.await.map_err(failed).map_err(ApiError::of_read)
}

/// The error returned when a computation times out.
pub struct TimedOut;

/// Measures the time a computation uses. Time spent waiting while other tasks run is not counted.
pub struct YieldTimer {
    step: Instant,
    used: Duration,
    total_max: Duration,
}

impl Default for YieldTimer {
    fn default() -> Self {
        Self::within(TOTAL_MAX)
    }
}

impl YieldTimer {
    /// Creates a timer that limits the computation's total running time to `total_max`.
    pub fn within(total_max: Duration) -> Self {
        Self { step: Instant::now(), used: Duration::ZERO, total_max }
    }

    /// Yields to other tasks if `STEP` has passed since the last yield. Fails if the computation
    /// has run for longer than `total_max`. Call this between small pieces of work.
    pub async fn maybe_yield(&mut self) -> Result<(), TimedOut> {
        let step = self.step.elapsed();
        if self.used + step > self.total_max {
            return Err(TimedOut);
        }
        if step >= STEP {
            self.used += step;
            yield_now().await;
            self.step = Instant::now();
        }
        Ok(())
    }
}
