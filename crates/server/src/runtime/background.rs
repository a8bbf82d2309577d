//! Runs slow work, such as searches, on the background threads, a few tasks at a time. A task is
//! rejected before it starts if too many tasks are waiting or if it has waited too long.
//!
//! Some short tasks are never rejected, such as producing the next part of a streaming response that
//! has already started, or parsing a filter. They have a separate concurrency limit, so they and
//! the slow tasks do not queue behind each other.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use roster_api::registry::{IfBusy, Unavailable};
use roster_probes::{limit, may_stall};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// Number of concurrent tasks per background thread. With two, one task can use the CPU while the
/// other awaits a response from the Raft leader.
pub const TASKS_PER_THREAD: usize = 2;

/// Maximum number of concurrent streaming tasks per background thread. A streaming task produces
/// the next chunk of a streaming response, which takes little time.
///
/// The same threads also run search requests. This limit ensures that a search is delayed only
/// slightly, even if thousands of streaming tasks are queued.
const RESPONSE_PARTS_PER_THREAD: usize = 8;

/// Maximum number of tasks that can wait for a background thread. A single page of a search over a
/// million instances takes about half a second. With a longer queue, clients would time out before
/// they received a response.
const WAITING_MAX: usize = 64;

/// Runs slow work on the background threads. Each running task holds a slot (a semaphore permit),
/// which limits how many run at the same time.
#[derive(Debug)]
pub struct BackgroundPool {
    runtime: Handle,
    slots: Semaphore,
    /// Semaphore for the tasks that produce chunks of streaming responses. These tasks are never
    /// rejected, and wait for a permit as long as necessary.
    response_slots: Semaphore,
    waiting: Semaphore,
    /// Maximum time that a task with [`IfBusy::Reject`] waits for a slot before it is rejected.
    wait_max: Duration,
    rejected: AtomicU64,
    /// Total number of permits in `slots` and `response_slots`, free or taken.
    slots_max: usize,
}

/// Load of the background threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackgroundLoad {
    /// Number of running tasks, including those that produce a part of a streaming response.
    pub running: usize,
    /// Maximum number of tasks that can run concurrently.
    pub running_max: usize,
    /// Tasks waiting for a slot.
    pub waiting: usize,
    /// Total number of tasks that the pool has rejected since it was created.
    pub rejected: u64,
}

impl BackgroundPool {
    /// Creates a pool that runs its tasks on `runtime`. `count` is the number of worker threads in
    /// that runtime.
    pub fn new(runtime: Handle, count: usize, wait_max: Duration) -> Self {
        Self {
            runtime,
            slots: Semaphore::new(count * TASKS_PER_THREAD),
            response_slots: Semaphore::new(count * limit!(RESPONSE_PARTS_PER_THREAD)),
            waiting: Semaphore::new(limit!(WAITING_MAX)),
            wait_max,
            rejected: AtomicU64::new(0),
            slots_max: count * (TASKS_PER_THREAD + limit!(RESPONSE_PARTS_PER_THREAD)),
        }
    }

    pub fn load(&self) -> BackgroundLoad {
        let free = self.slots.available_permits() + self.response_slots.available_permits();
        BackgroundLoad {
            running: self.slots_max.saturating_sub(free),
            running_max: self.slots_max,
            waiting: limit!(WAITING_MAX).saturating_sub(self.waiting.available_permits()),
            rejected: self.rejected.load(Ordering::Relaxed),
        }
    }

    /// Runs `work` and returns when it is done. Dropping the returned future aborts the work at its
    /// next await. If the error is `Unavailable::Overloaded`, the work did not begin.
    pub async fn run(
        &self,
        work: BoxFuture<'static, ()>,
        if_busy: IfBusy,
    ) -> Result<(), Unavailable> {
        let _slot = match if_busy {
            IfBusy::Reject => self.acquire_slot_or_reject().await.inspect_err(|_| {
                self.rejected.fetch_add(1, Ordering::Relaxed);
            })?,
            IfBusy::Wait => acquire_slot(&self.response_slots).await?,
        };
        may_stall!("work stalled before it got a background thread");
        let ended = AbortOnDropHandle::new(self.runtime.spawn(work)).await;
        ended.map_err(|e| {
            Unavailable::Unknown(format!("this node failed to handle the request: {e}"))
        })
    }

    async fn acquire_slot_or_reject(&self) -> Result<SemaphorePermit<'_>, Unavailable> {
        if let Ok(slot) = self.slots.try_acquire() {
            return Ok(slot);
        }
        let overloaded = |why: String| {
            Unavailable::Overloaded(format!(
                "{why}; ask for fewer items, try another node, or try again later"
            ))
        };
        let _permit = self.waiting.try_acquire().map_err(|_| {
            overloaded(format!(
                "{WAITING_MAX} searches and large list requests are already queued on this node"
            ))
        })?;
        timeout(self.wait_max, acquire_slot(&self.slots)).await.unwrap_or_else(|_| {
            let waited = self.wait_max;
            Err(overloaded(format!(
                "this node was busy with other searches and large list requests for {waited:?}"
            )))
        })
    }
}

async fn acquire_slot(slots: &Semaphore) -> Result<SemaphorePermit<'_>, Unavailable> {
    // This cannot fail, because the semaphore is never closed.
    slots.acquire().await.map_err(|_| Unavailable::NotReady("this node is stopping".into()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;

    use tokio::sync::Notify;
    use tokio::task::yield_now;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn pool(wait_max: Duration) -> Arc<BackgroundPool> {
        Arc::new(BackgroundPool::new(Handle::current(), 1, wait_max))
    }

    /// Starts tasks until all slots are taken. They end when the returned handle is notified.
    async fn occupy(pool: &Arc<BackgroundPool>) -> Arc<Notify> {
        let end = Arc::new(Notify::new());
        for _ in 0..TASKS_PER_THREAD {
            let pool = pool.clone();
            let end = end.clone();
            let work = Box::pin(async move { end.notified().await });
            tokio::spawn(async move { pool.run(work, IfBusy::Reject).await });
        }
        while pool.slots.available_permits() > 0 {
            yield_now().await;
        }
        end
    }

    fn nothing() -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    #[tokio::test]
    async fn work_is_rejected_at_once_when_too_many_tasks_are_waiting() {
        let pool = pool(LONG);
        let end = occupy(&pool).await;
        let waiting: Vec<_> = (0..WAITING_MAX)
            .map(|_| {
                let pool = pool.clone();
                tokio::spawn(async move { pool.run(nothing(), IfBusy::Reject).await })
            })
            .collect();
        while pool.waiting.available_permits() > 0 {
            yield_now().await;
        }
        let rejected = pool.run(nothing(), IfBusy::Reject).await;
        assert!(matches!(rejected, Err(Unavailable::Overloaded(_))), "{rejected:?}");
        let load = pool.load();
        let seen = (load.running, load.waiting, load.rejected);
        assert_eq!(seen, (TASKS_PER_THREAD, WAITING_MAX, 1));
        end.notify_waiters();
        for one in waiting {
            assert_eq!(one.await.expect("it ran"), Ok(()));
        }
    }

    #[tokio::test]
    async fn rejectable_work_waits_for_a_limited_time() {
        let pool = pool(Duration::from_millis(1));
        let end = occupy(&pool).await;
        let rejected = pool.run(nothing(), IfBusy::Reject).await;
        assert!(matches!(rejected, Err(Unavailable::Overloaded(_))), "{rejected:?}");
        end.notify_waiters();
    }

    #[tokio::test]
    async fn a_begun_response_continues_while_searches_hold_all_slots() {
        let pool = pool(LONG);
        let end = occupy(&pool).await;
        let piece = pool.run(nothing(), IfBusy::Wait);
        assert_eq!(timeout(LONG, piece).await.expect("it has slots of its own"), Ok(()));
        end.notify_waiters();
    }

    #[tokio::test]
    async fn a_search_runs_beside_any_number_of_begun_responses() {
        let pool = pool(LONG);
        let end = Arc::new(Notify::new());
        for _ in 0..RESPONSE_PARTS_PER_THREAD * 2 {
            let pool = pool.clone();
            let end = end.clone();
            let piece = Box::pin(async move { end.notified().await });
            tokio::spawn(async move { pool.run(piece, IfBusy::Wait).await });
        }
        let all_taken = async {
            while pool.response_slots.available_permits() > 0 {
                yield_now().await;
            }
        };
        timeout(LONG, all_taken).await.expect("each takes a slot");
        let search = pool.run(nothing(), IfBusy::Reject);
        assert_eq!(timeout(LONG, search).await.expect("it has slots of its own"), Ok(()));
        end.notify_waiters();
    }

    #[tokio::test]
    async fn abandoned_work_is_aborted_and_returns_its_slot() {
        struct Ended(Arc<AtomicBool>);
        impl Drop for Ended {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let pool = pool(LONG);
        let ended = Arc::new(AtomicBool::new(false));
        let witness = Ended(ended.clone());
        let endless = Box::pin(async move {
            let _witness = witness;
            std::future::pending::<()>().await;
        });
        let client = tokio::spawn({
            let pool = pool.clone();
            async move { pool.run(endless, IfBusy::Reject).await }
        });
        while pool.slots.available_permits() == TASKS_PER_THREAD {
            yield_now().await;
        }
        client.abort();
        while !ended.load(Ordering::Relaxed) {
            yield_now().await;
        }
        assert_eq!(pool.slots.available_permits(), TASKS_PER_THREAD);
    }

    #[tokio::test]
    async fn work_that_panics_returns_its_slot() {
        let pool = pool(LONG);
        let failed = pool.run(Box::pin(async { panic!("on purpose") }), IfBusy::Reject).await;
        assert!(matches!(failed, Err(Unavailable::Unknown(_))), "{failed:?}");
        assert_eq!(pool.slots.available_permits(), TASKS_PER_THREAD);
    }
}
