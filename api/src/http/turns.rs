//! Turns of connections on the client threads, which run their tasks in the order in which these become
//! ready. Without turns, a flood of requests would be ahead of each step of every other request. Rejecting
//! the flood does not help, since a rejection takes as long as a heartbeat.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt;
use futures::future::BoxFuture;
use roster_probes::{limit, sometimes};
use tokio::sync::Mutex;
use tokio::task::yield_now;

/// Number of requests after which connections let all other tasks run.
const REQUESTS_PER_TURN: usize = 64;

/// The turns that some connections have in common: those of a token, or all that have shown none.
#[derive(Default)]
pub struct Turns {
    /// The number of requests that have begun in this turn.
    begun: AtomicUsize,
    queue: Mutex<()>,
}

impl Turns {
    pub(super) fn count_request(&self) {
        self.begun.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the wait for a later turn, if this one is over.
    pub(super) fn wait(self: &Arc<Self>) -> Option<BoxFuture<'static, ()>> {
        self.is_over().then(|| self.clone().next().boxed())
    }

    async fn next(self: Arc<Self>) {
        let _first = self.queue.lock().await;
        if self.is_over() {
            sometimes!("a connection waited for its turn");
            yield_now().await;
            self.begun.store(0, Ordering::Relaxed);
        }
    }

    fn is_over(&self) -> bool {
        self.begun.load(Ordering::Relaxed) >= limit!(REQUESTS_PER_TURN)
    }
}
