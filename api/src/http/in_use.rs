//! Tracks whether a connection is in use by an authorized client.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::ready;

use futures::FutureExt;
use parking_lot::Mutex;

use crate::error::ApiError;
use crate::http::access::GuardedRegistry;
use crate::http::budget::{Claim, Resource};
use crate::http::yield_budget::YieldBudget;

/// A flag that marks a connection as in use by a legitimate client. The server closes unmarked
/// connections early, so that they cannot exhaust the connection limit.
///
/// The server marks a connection when it accepts a request on that connection. If the node requires
/// access tokens, two more rules apply. The connection is marked only if the token has not exceeded
/// its connection quota. The mark lasts only while the token is valid.
#[derive(Clone, Default)]
pub struct InUse(Arc<Marks>);

#[derive(Default)]
struct Marks {
    needs_no_token: AtomicBool,
    /// The most recent caller on this connection, and a guard. Until the guard is dropped, the
    /// connection counts against a token's quota.
    ///
    /// A proxy may send requests with different tokens over one connection. The stored caller then
    /// changes, but the connection still counts against the first token's quota.
    holder: Mutex<Option<(GuardedRegistry, Claim)>>,
    /// Limits how many requests may start before the connection must yield to other tasks. This
    /// limit applies until the connection has sent a valid token.
    yield_budget: Arc<YieldBudget>,
}

impl InUse {
    /// Creates the in-use flag for a new connection. Until the client sends a valid token,
    /// `yield_budget` determines how often the connection must yield to other tasks.
    pub fn new(yield_budget: Arc<YieldBudget>) -> Self {
        Self(Arc::new(Marks { yield_budget, ..Marks::default() }))
    }

    /// Counts a request. After a certain number of requests, the connection must yield to other
    /// tasks.
    pub fn count_request(&self) {
        self.with_yield_budget(|budget| budget.count_request());
    }

    /// Drives the connection future `served`, and yields to other tasks whenever the connection's
    /// yield budget is exhausted.
    pub fn drive_cooperatively<C: Future + Unpin>(
        &self,
        mut served: C,
    ) -> impl Future<Output = C::Output> {
        let mut wait = None;
        poll_fn(move |cx| {
            if wait.is_none() {
                wait = self.with_yield_budget(YieldBudget::wait);
            }
            if let Some(refill) = &mut wait {
                ready!(refill.poll_unpin(cx));
                wait = None;
            }
            served.poll_unpin(cx)
        })
    }

    fn with_yield_budget<T>(&self, call: impl FnOnce(&Arc<YieldBudget>) -> T) -> T {
        let holder = self.0.holder.lock();
        let of_token = holder.as_ref().and_then(|(last, _)| last.budget.yield_budget());
        call(of_token.unwrap_or(&self.0.yield_budget))
    }

    /// Marks the connection as in use. Call this if the connection needs no token.
    pub fn set(&self) {
        self.0.needs_no_token.store(true, Ordering::Relaxed);
    }

    pub fn is_set(&self) -> bool {
        let is_valid = |(caller, _): &(GuardedRegistry, _)| caller.check_grants(|_| Ok(())).is_ok();
        self.0.needs_no_token.load(Ordering::Relaxed)
            || self.0.holder.lock().as_ref().is_some_and(is_valid)
    }

    /// Marks the connection as in use by `caller`. Fails if the caller's token has too many
    /// connections.
    pub(crate) fn set_for(&self, caller: &GuardedRegistry) -> Result<(), ApiError> {
        match &mut *self.0.holder.lock() {
            Some((last, _)) if last.has_same_caller(caller) => {}
            Some((last, _)) => *last = caller.clone(),
            none => *none = Some((caller.clone(), caller.budget.claim(Resource::Connections, 1)?)),
        }
        Ok(())
    }
}
