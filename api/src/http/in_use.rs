//! The mark of a connection that a client with a right to it is using.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::ready;

use futures::FutureExt;
use parking_lot::Mutex;

use crate::error::ApiError;
use crate::http::access::GuardedRegistry;
use crate::http::budget::{Claim, Resource};
use crate::http::turns::Turns;

/// Tells whether a connection has sent an accepted request. If the node requires tokens, that is a
/// request whose token is still valid and had room for the connection. The server closes the other
/// connections early, so that they cannot use up the connection limit.
#[derive(Clone, Default)]
pub struct InUse(Arc<Marks>);

#[derive(Default)]
struct Marks {
    needs_no_token: AtomicBool,
    /// The last caller, and the claim for the connection. If a proxy sends the requests of several
    /// tokens over one connection, the claim is that of the first.
    holder: Mutex<Option<(GuardedRegistry, Claim)>>,
    /// The connection's turns until it has a holder.
    turns: Arc<Turns>,
}

impl InUse {
    /// Creates the mark of a new connection, which has these turns until it shows a token.
    pub fn new(turns: Arc<Turns>) -> Self {
        Self(Arc::new(Marks { turns, ..Marks::default() }))
    }

    /// Counts a request towards the connection's turn.
    pub fn count_request(&self) {
        self.with_turns(|turns| turns.count_request());
    }

    /// Drives the connection, but only in its turns.
    pub fn in_turns<C: Future + Unpin>(&self, mut served: C) -> impl Future<Output = C::Output> {
        let mut wait = None;
        poll_fn(move |cx| {
            if wait.is_none() {
                wait = self.with_turns(Turns::wait);
            }
            if let Some(turn) = &mut wait {
                ready!(turn.poll_unpin(cx));
                wait = None;
            }
            served.poll_unpin(cx)
        })
    }

    fn with_turns<T>(&self, call: impl FnOnce(&Arc<Turns>) -> T) -> T {
        let holder = self.0.holder.lock();
        call(holder.as_ref().and_then(|(last, _)| last.budget.turns()).unwrap_or(&self.0.turns))
    }

    /// Marks a connection that needs no token.
    pub fn set(&self) {
        self.0.needs_no_token.store(true, Ordering::Relaxed);
    }

    pub fn is_set(&self) -> bool {
        let is_valid = |(caller, _): &(GuardedRegistry, _)| caller.check_grants(|_| Ok(())).is_ok();
        self.0.needs_no_token.load(Ordering::Relaxed)
            || self.0.holder.lock().as_ref().is_some_and(is_valid)
    }

    /// Marks the connection as that of `caller`, unless its token has too many.
    pub(crate) fn set_for(&self, caller: &GuardedRegistry) -> Result<(), ApiError> {
        match &mut *self.0.holder.lock() {
            Some((last, _)) if last.has_same_caller(caller) => {}
            Some((last, _)) => *last = caller.clone(),
            none => *none = Some((caller.clone(), caller.budget.claim(Resource::Connections, 1)?)),
        }
        Ok(())
    }
}
