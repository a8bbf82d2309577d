//! The queue behind locks and elections: an ordered list of lock requests. The requests at the
//! front hold the lock, and the others wait.
//!
//! Requests are granted strictly in order: a shared request waits behind an exclusive one, even if
//! it could share with the present holders. Each holder gets a fencing token, the revision at which
//! it acquired the lock. Tokens grow from holder to holder, so a protected resource can reject
//! requests with a token lower than the highest that it has seen.

use std::sync::Arc;

use imbl::OrdMap;
use roster_probes::sometimes;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::names::{Revision, SessionId};

/// Exclusive or shared, as in a read-write lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    #[default]
    Exclusive,
    /// Several owners can hold the lock at the same time, if all of them use this mode.
    Shared,
}

impl Mode {
    /// The name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Exclusive => "exclusive",
            Self::Shared => "shared",
        }
    }
}

/// The owner of a lock request: a session, plus a name that distinguishes several owners within
/// that session. The name may be empty.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockOwner {
    pub session: SessionId,
    /// The owner's name within the session. At most `OWNER_BYTES_MAX` bytes, checked by the API.
    pub owner: SmolStr,
}

/// A holder or a waiter in the queue.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LockRequest {
    pub by: LockOwner,
    pub mode: Mode,
    /// The value that a candidate publishes. At most `CAMPAIGN_VALUE_BYTES_MAX` bytes, checked by
    /// the API; empty for locks.
    pub value: Arc<str>,
    /// The revision at which the request joined the queue. The queue is ordered by this field.
    pub since: Revision,
    /// The fencing token: the revision at which the request acquired the lock; `None` while the
    /// request waits.
    pub fencing_token: Option<Revision>,
    /// The `request_id` of the owner's latest call to acquire this lock. Only the latest call
    /// removes the request from the queue when it times out. An owner can therefore retry without
    /// losing its place in the queue.
    pub last_request: u64,
    /// True if the owner has called acquire more than once for this request. Any of those calls may
    /// have returned the fencing token, so the client may already be using the lock. The lock must
    /// therefore not be released when one of the calls is cancelled (invariant S16).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_retried: bool,
}

impl LockRequest {
    /// Returns whether this is a shared request that is still waiting.
    pub fn waits_to_share(&self) -> bool {
        self.mode == Mode::Shared && self.fencing_token.is_none()
    }
}

/// The requests for one lock or election in queue order. Holders come before all waiters.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LockQueue {
    lock_requests: OrdMap<Revision, Arc<LockRequest>>,
    /// The highest key in `lock_requests` whose request holds the lock. Requests with higher keys
    /// are still waiting.
    last_holder: Option<Revision>,
    /// Number of holders.
    holding: usize,
    waiting_to_share: usize,
    /// The revision at which the queue last changed. The queue changes when a request is added,
    /// granted or removed, or gets a new value.
    pub revision: Revision,
}

impl LockQueue {
    /// Creates an empty queue whose last change was at `revision`.
    pub(crate) fn last_changed_at(revision: Revision) -> Self {
        Self { revision, ..Self::default() }
    }

    /// Returns the number of holders and waiters.
    pub fn len(&self) -> usize {
        self.lock_requests.len()
    }

    pub fn is_empty(&self) -> bool {
        self.lock_requests.is_empty()
    }

    /// Returns the number of waiters.
    pub fn waiting(&self) -> usize {
        self.lock_requests.len() - self.holding
    }

    /// Returns the number of requests that are waiting to acquire the lock in shared mode.
    pub fn waiting_to_share(&self) -> usize {
        self.waiting_to_share
    }

    /// Returns the number of holders.
    pub fn holding(&self) -> usize {
        self.holding
    }

    /// Returns all requests in queue order.
    pub fn lock_requests(&self) -> impl Iterator<Item = &Arc<LockRequest>> {
        self.lock_requests.values()
    }

    pub fn holders(&self) -> impl Iterator<Item = &Arc<LockRequest>> {
        self.lock_requests.values().take(self.holding)
    }

    pub fn waiters(&self) -> impl Iterator<Item = &Arc<LockRequest>> {
        self.lock_requests_after(self.last_holder)
    }

    /// Returns the requests that joined the queue after the given revision, in queue order.
    pub fn lock_requests_after(
        &self,
        since: Option<Revision>,
    ) -> impl Iterator<Item = &Arc<LockRequest>> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = since.map_or(Unbounded, Excluded);
        self.lock_requests
            .range::<_, Revision>((from, Unbounded))
            .map(|(_, lock_request)| lock_request)
    }

    /// Returns the request that joined the queue at the given revision.
    pub fn lock_request(&self, since: Revision) -> Option<&Arc<LockRequest>> {
        self.lock_requests.get(&since)
    }

    /// Returns the holders with this fencing token. There can be several, because shared requests
    /// that are granted together get the same token.
    pub fn held_under(&self, fencing_token: Revision) -> impl Iterator<Item = &Arc<LockRequest>> {
        self.holders().filter(move |lock_request| lock_request.fencing_token == Some(fencing_token))
    }

    /// Returns true if a new request would be granted immediately.
    pub fn is_free_for(&self, mode: Mode) -> bool {
        self.waiting() == 0 && self.could_hold(mode)
    }

    /// Returns true if a request of this mode is compatible with the current holders.
    fn could_hold(&self, mode: Mode) -> bool {
        match self.lock_requests.values().next().filter(|_| self.holding > 0) {
            Some(holder) => holder.mode == Mode::Shared && mode == Mode::Shared,
            None => true,
        }
    }

    /// Inserts a request, replacing any request that joined the queue at the same revision. The
    /// caller must ensure that all holders stay in front of all waiters.
    pub(crate) fn insert(&mut self, lock_request: Arc<LockRequest>) {
        let since = lock_request.since;
        let holds = lock_request.fencing_token.is_some();
        self.waiting_to_share += usize::from(lock_request.waits_to_share());
        let old = self.lock_requests.insert(since, lock_request);
        self.waiting_to_share -= usize::from(old.as_ref().is_some_and(|old| old.waits_to_share()));
        match (old.is_some_and(|old| old.fencing_token.is_some()), holds) {
            (false, true) => {
                self.holding += 1;
                self.last_holder = self.last_holder.max(Some(since));
            }
            (true, false) => debug_assert!(false, "a holder must not become a waiter again"),
            (true, true) | (false, false) => {}
        }
    }

    pub(crate) fn remove(&mut self, since: Revision) -> Option<Arc<LockRequest>> {
        let lock_request = self.lock_requests.remove(&since)?;
        self.waiting_to_share -= usize::from(lock_request.waits_to_share());
        if lock_request.fencing_token.is_some() {
            self.holding -= 1;
            if self.last_holder == Some(since) {
                let before = self.lock_requests.range::<_, Revision>(..since).next_back();
                self.last_holder = before.map(|(since, _)| *since);
            }
        }
        Some(lock_request)
    }

    /// Grants the lock to the next waiters, as many as can hold it together, and returns them. They
    /// all get `fencing_token`, which must be the current revision.
    pub(crate) fn grant(&mut self, fencing_token: Revision) -> Vec<Arc<LockRequest>> {
        let mut won = Vec::new();
        loop {
            let Some(next) = self.waiters().next() else { return won };
            if !self.could_hold(next.mode) {
                return won;
            }
            let lock_request = Arc::new(LockRequest {
                fencing_token: Some(fencing_token),
                ..LockRequest::clone(next)
            });
            self.insert(lock_request.clone());
            sometimes!(!won.is_empty(), "shared waiters got a lock together");
            won.push(lock_request);
        }
    }

    /// Checks the invariants: the holders are counted correctly and come before all waiters. If
    /// `grants` is true (the cluster is currently granting locks), the first waiter must also
    /// conflict with a holder.
    pub(crate) fn verify(&self, grants: bool) -> Result<(), String> {
        let holders =
            self.lock_requests.values().filter(|lock_request| lock_request.fencing_token.is_some());
        let positions: Vec<_> = holders.map(|lock_request| lock_request.since).collect();
        let actual = (positions.len(), positions.last().copied());
        if actual != (self.holding, self.last_holder) {
            return Err(format!(
                "wrong holder count or last holder: expected {actual:?}, found {:?}",
                (self.holding, self.last_holder)
            ));
        }
        if self.waiters().filter(|it| it.waits_to_share()).count() != self.waiting_to_share {
            return Err(format!("wrong count of shared waiters: {}", self.waiting_to_share));
        }
        if self.lock_requests.iter().any(|(position, lock_request)| *position != lock_request.since)
        {
            return Err("a request is stored under the wrong revision".into());
        }
        let first_waits = self.waiters().next();
        if let Some(late) = first_waits
            .filter(|first| self.lock_requests.range(..first.since).count() != self.holding)
        {
            return Err(format!(
                "holders must come first in the queue, but one follows the waiter {late:?}"
            ));
        }
        let exclusive = self.holders().any(|holder| holder.mode == Mode::Exclusive);
        if exclusive && self.holding > 1 {
            return Err(format!("an exclusive lock has {} holders", self.holding));
        }
        match first_waits {
            Some(first) if grants && self.could_hold(first.mode) => {
                Err(format!("{first:?} is waiting although the lock is available to it"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
