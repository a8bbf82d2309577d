//! Cooperative scheduling of client connections.
//!
//! The threads that serve clients run tasks in FIFO order, so a flood of requests from one client
//! would delay all other requests. Rejecting the flood does not help, because rejecting a request
//! costs as much as serving a heartbeat. Instead, connections must yield to other tasks after a
//! fixed number of requests, called the yield budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt;
use futures::future::BoxFuture;
use roster_probes::{limit, sometimes};
use tokio::sync::Mutex;
use tokio::task::yield_now;

/// Number of requests that a group of connections may start before it must yield to all other
/// tasks.
const REQUESTS_PER_YIELD: usize = 64;

/// Limits how many requests a group of connections may start before yielding to other tasks.
/// Connections that use the same token share one budget. Connections that have not sent a token
/// share another.
#[derive(Default)]
pub struct YieldBudget {
    /// The number of requests started since the last yield.
    begun: AtomicUsize,
    queue: Mutex<()>,
}

impl YieldBudget {
    pub(super) fn count_request(&self) {
        self.begun.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a future that lets other tasks run and then refills the budget. Returns `None` if
    /// the budget is not exhausted yet.
    pub(super) fn wait(self: &Arc<Self>) -> Option<BoxFuture<'static, ()>> {
        self.is_exhausted().then(|| self.clone().refill().boxed())
    }

    async fn refill(self: Arc<Self>) {
        let _first = self.queue.lock().await;
        if self.is_exhausted() {
            sometimes!("a connection exhausted its yield budget");
            yield_now().await;
            self.begun.store(0, Ordering::Relaxed);
        }
    }

    fn is_exhausted(&self) -> bool {
        self.begun.load(Ordering::Relaxed) >= limit!(REQUESTS_PER_YIELD)
    }
}
