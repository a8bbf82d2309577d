//! Keeps CPU-heavy work from starving heartbeats and health checks, which run on the same thread.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::Instant;

/// A poll that takes longer than this counts as expensive.
const COSTLY: Duration = Duration::from_micros(200);

/// A FIFO queue that releases one waiter at a time, and lets all other tasks run in between.
pub(crate) struct YieldQueue(Semaphore);

impl YieldQueue {
    pub fn new() -> Self {
        Self(Semaphore::new(1))
    }

    /// Waits for this task's turn in the queue, then yields to the runtime so that other tasks can
    /// run.
    pub async fn wait(&self) {
        let _permit = self.0.acquire().await;
        yield_now().await;
    }

    /// Runs a future that may be CPU-heavy. Whenever polling the future takes a long time, this
    /// task waits for its turn in this queue, so that other tasks can run.
    pub async fn pace<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let step = poll_fn(|context| {
                let began = Instant::now();
                match work.as_mut().poll(context) {
                    Poll::Pending if began.elapsed() > COSTLY => Poll::Ready(None),
                    step => step.map(Some),
                }
            });
            match step.await {
                Some(result) => return result,
                None => self.wait().await,
            }
        }
    }
}
