//! The mark of a connection that a client with a right to it is using.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::error::ApiError;
use crate::http::access::GuardedRegistry;
use crate::http::budget::{Claim, Resource};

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
}

impl InUse {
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
