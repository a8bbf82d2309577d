//! Locks and elections: requests, grants and releases.
//!
//! A freed lock is not granted to the next waiter until the end of the log entry. Otherwise it
//! could go to a waiter that the same entry removes, for example when several sessions are evicted
//! together. So a lock can briefly be free while it has waiters. No command sees that state, since
//! an entry contains at most one lock command.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use roster_probes::{limit, sometimes};

use super::{ApplyResult, At, Catalog};
use crate::command::{
    AcquireLock, Acquisition, BreakLock, FormerHolders, LeaveQueue, QueueExit, Rejection,
    ReleaseLock,
};
use crate::events::{Event, Reason};
use crate::limits::LOCK_REQUESTS_MAX;
use crate::lock::{LockOwner, LockQueue, LockRequest};
use crate::names::{LockKey, LockKind, LockName, Revision, SessionId};

impl Catalog {
    pub(super) fn acquire_lock(
        &mut self,
        at: At,
        c: &AcquireLock,
        events: &mut Vec<Event>,
    ) -> ApplyResult<Acquisition> {
        debug_assert!(
            self.touched.locks.is_empty(),
            "locks freed by this entry are not granted yet"
        );
        let existing = self.lock_request_of(&c.by, &c.lock).cloned();
        if let Some(waits) =
            existing.as_ref().filter(|existing| existing.fencing_token.is_none() && !c.waits)
        {
            sometimes!("a waiter left a queue by retrying without waiting");
            // A waiter that sends its request again with `waits: false` leaves the queue.
            self.end_lock_request(at, &c.lock, waits, &Reason::LeftQueue, events);
            return Ok(Acquisition::GivenUp);
        }
        let fencing_token = match &existing {
            Some(existing) => self.request_again(at, c, existing, events)?,
            None => self.request_first(at, c, events)?,
        };
        if let Some(mut session) = self.sessions.get(&c.by.session).cloned() {
            session.touched = at.revision;
            session.attachments += u16::from(existing.is_none());
            self.renew_session(at, c.by.session, session, events);
        }
        Ok(Acquisition::queued(fencing_token))
    }

    /// Handles a lock request from a client that neither holds the lock nor waits for it yet.
    /// Returns the fencing token if the lock is granted immediately.
    fn request_first(
        &mut self,
        at: At,
        c: &AcquireLock,
        events: &mut Vec<Event>,
    ) -> Result<Option<Revision>, Rejection> {
        self.check_session_capacity(Some(c.by.session), None)?;
        let lock = self.locks.get(&c.lock);
        let grace_left_ms = self.grace_left_ms();
        if let Some(left_ms) = grace_left_ms.filter(|_| !c.waits) {
            sometimes!("a lock was rejected in the grace period");
            return Err(Rejection::GracePeriod { lock: c.lock.clone(), left_ms });
        }
        let free = grace_left_ms.is_none() && lock.is_none_or(|lock| lock.is_free_for(c.mode));
        if let Some(lock) = lock {
            if !free && !c.waits {
                return Err(held(&c.lock, lock));
            }
            if lock.len() >= limit!(LOCK_REQUESTS_MAX) {
                let limit = limit!(LOCK_REQUESTS_MAX) as u64;
                sometimes!("the queue of a lock was full");
                return Err(Rejection::LockQueueFull { lock: c.lock.clone(), limit });
            }
        }
        let fencing_token = free.then_some(at.revision);
        let lock_request = LockRequest {
            by: c.by.clone(),
            mode: c.mode,
            value: c.value.clone(),
            since: at.revision,
            fencing_token,
            last_request: c.request_id,
            is_retried: false,
        };
        self.lock_request_changed(at, &c.lock, Arc::new(lock_request), events);
        Ok(fencing_token)
    }

    /// Handles a repeated lock request from a client that already holds the lock or is waiting for
    /// it. A waiting client keeps its place in the queue. If the client's previous request times
    /// out later, the client is not removed from the queue.
    fn request_again(
        &mut self,
        at: At,
        c: &AcquireLock,
        existing: &Arc<LockRequest>,
        events: &mut Vec<Event>,
    ) -> Result<Option<Revision>, Rejection> {
        if let Some(lock) = self.locks.get(&c.lock).filter(|_| existing.mode != c.mode) {
            return Err(held(&c.lock, lock));
        }
        let lock_request = Arc::new(LockRequest {
            last_request: c.request_id,
            is_retried: true,
            value: c.value.clone(),
            ..LockRequest::clone(existing)
        });
        if lock_request.value == existing.value {
            self.insert_lock_request(&c.lock, lock_request);
        } else {
            self.lock_request_changed(at, &c.lock, lock_request, events);
        }
        Ok(existing.fencing_token)
    }

    pub(super) fn leave_queue(
        &mut self,
        at: At,
        c: &LeaveQueue,
        events: &mut Vec<Event>,
    ) -> ApplyResult<QueueExit> {
        if !self.sessions.contains_key(&c.by.session) {
            return Err(Rejection::UnknownSession(c.by.session));
        }
        let Some(existing) = self.lock_request_of(&c.by, &c.lock).cloned() else {
            return Ok(QueueExit::NotQueued);
        };
        let has_newer_request = c.last_request.is_some_and(|last| last != existing.last_request);
        // A node that withdraws a request only knows that this particular request did not return
        // the fencing token to the client. Another request may have.
        let client_may_know_token =
            has_newer_request || (c.last_request.is_some() && existing.is_retried);
        sometimes!(
            c.if_acquired && client_may_know_token && existing.fencing_token.is_some(),
            "a withdrawal kept a lock whose fencing token the client may know"
        );
        sometimes!(
            has_newer_request && existing.fencing_token.is_none(),
            "a withdrawal kept a waiter that had sent a newer request"
        );
        let reason = match existing.fencing_token {
            Some(fencing_token) if !c.if_acquired => {
                sometimes!("a wait for a lock ended just after the lock was granted");
                let reported = LockRequest { is_retried: true, ..LockRequest::clone(&existing) };
                self.insert_lock_request(&c.lock, Arc::new(reported));
                return Ok(QueueExit::Holds { fencing_token });
            }
            Some(fencing_token) if client_may_know_token => {
                return Ok(QueueExit::Holds { fencing_token });
            }
            None if has_newer_request => return Ok(QueueExit::StillQueued),
            Some(_) => Reason::LockReleased,
            None => Reason::LeftQueue,
        };
        self.end_lock_request(at, &c.lock, &existing, &reason, events);
        Ok(QueueExit::Left)
    }

    pub(super) fn release_lock(
        &mut self,
        at: At,
        c: &ReleaseLock,
        events: &mut Vec<Event>,
    ) -> ApplyResult<()> {
        let matching: Vec<_> = match (&c.by, self.locks.get(&c.lock)) {
            (Some(by), _) => {
                let lock_request = self.lock_request_of(by, &c.lock);
                lock_request
                    .filter(|lock_request| lock_request.fencing_token == Some(c.fencing_token))
                    .into_iter()
                    .cloned()
                    .collect()
            }
            (None, Some(lock)) => lock.held_under(c.fencing_token).cloned().collect(),
            (None, None) => Vec::new(),
        };
        match matching.as_slice() {
            [] => Err(self.stale_token(&c.lock)),
            [lock_request] => {
                self.end_lock_request(at, &c.lock, lock_request, &Reason::LockReleased, events);
                Ok(())
            }
            several => Err(Rejection::TokenShared {
                lock: c.lock.clone(),
                fencing_token: c.fencing_token,
                holders: several.len() as u64,
            }),
        }
    }

    pub(super) fn break_lock(
        &mut self,
        at: At,
        c: &BreakLock,
        events: &mut Vec<Event>,
    ) -> ApplyResult<FormerHolders> {
        let Some(lock) = self.locks.get(&c.lock) else {
            return Err(Rejection::UnknownLock { lock: c.lock.clone() });
        };
        let is_target = |lock_request: &&Arc<LockRequest>| {
            c.fencing_token.is_none() || lock_request.fencing_token == c.fencing_token
        };
        let broken: Vec<_> = lock.holders().filter(is_target).cloned().collect();
        if broken.is_empty() {
            return Err(self.stale_token(&c.lock));
        }
        sometimes!("an operator took a lock away");
        let reason = Reason::operator(&c.reason);
        for lock_request in &broken {
            self.end_lock_request(at, &c.lock, lock_request, &reason, events);
        }
        Ok(broken)
    }

    /// Removes a session's requests for every lock for which `ends` returns true.
    pub(super) fn end_lock_requests(
        &mut self,
        at: At,
        session: SessionId,
        ends: impl Fn(&LockKey) -> bool,
        reason: &Reason,
        events: &mut Vec<Event>,
    ) {
        let lock_requests: Vec<_> = self
            .lock_requests_of(session)
            .filter(|(lock, _)| ends(lock))
            .map(|(lock, lock_request)| (lock.clone(), lock_request.clone()))
            .collect();
        for (lock, lock_request) in lock_requests {
            self.end_lock_request(at, &lock, &lock_request, reason, events);
        }
    }

    fn end_lock_request(
        &mut self,
        at: At,
        lock: &LockKey,
        lock_request: &Arc<LockRequest>,
        reason: &Reason,
        events: &mut Vec<Event>,
    ) {
        self.remove_lock_request(lock, lock_request);
        self.set_lock_revision(lock, at.revision);
        if let Some(mut session) = self.sessions.get(&lock_request.by.session).cloned() {
            session.attachments -= 1;
            self.insert_session(lock_request.by.session, session);
        }
        let lock_request = lock_request.clone();
        let reason = reason.clone();
        events.push(Event::LockRequestEnded { lock: lock.clone(), lock_request, reason });
        self.touched.locks.insert(lock.clone());
    }

    /// Grants freed locks to the next waiters in their queues. Called as one of the last steps in
    /// applying a log entry, for the locks that the entry freed.
    pub(super) fn grant_freed_locks(&mut self, at: At, events: &mut Vec<Event>) {
        for key in std::mem::take(&mut self.touched.locks) {
            let Some(lock) = self.locks.get(&key) else { continue };
            if lock.is_empty() {
                self.remove_lock(&key);
                continue;
            }
            sometimes!(
                self.clock.grace_until_ms.is_some(),
                "a waiter had to wait for the end of the grace period"
            );
            if self.clock.grace_until_ms.is_some() {
                continue;
            }
            for lock_request in LockQueue::clone(lock).grant(at.revision) {
                self.lock_request_changed(at, &key, lock_request, events);
            }
        }
    }

    fn lock_request_changed(
        &mut self,
        at: At,
        lock: &LockKey,
        lock_request: Arc<LockRequest>,
        events: &mut Vec<Event>,
    ) {
        self.insert_lock_request(lock, lock_request.clone());
        self.set_lock_revision(lock, at.revision);
        events.push(Event::LockRequestPut { lock: lock.clone(), lock_request });
    }

    fn stale_token(&self, key: &LockKey) -> Rejection {
        let holder = self.locks.get(key).and_then(|lock| lock.holders().next());
        let current =
            holder.and_then(|lock_request| lock_request.fencing_token).unwrap_or_default();
        Rejection::StaleLockToken { lock: key.clone(), current }
    }

    // Read-only methods.

    /// Returns a lock or an election, if it has a holder or a waiter.
    pub fn lock(&self, key: &LockKey) -> Option<&Arc<LockQueue>> {
        self.locks.get(key)
    }

    /// Returns all locks and elections after `after`, sorted by kind and name.
    pub fn all_locks_after<'a>(
        &'a self,
        after: Option<&LockKey>,
    ) -> impl Iterator<Item = &'a LockKey> + 'a {
        let from = after.map_or(Unbounded, |after| Excluded(after.clone()));
        self.locks.range::<_, LockKey>((from, Unbounded)).map(|(key, _)| key)
    }

    /// Returns either the locks or the elections, depending on `kind`, sorted by name. If `after`
    /// is given, the list starts after that name.
    pub fn locks_after<'a>(
        &'a self,
        kind: LockKind,
        after: Option<&LockName>,
    ) -> impl Iterator<Item = (&'a LockName, &'a Arc<LockQueue>)> + 'a {
        let from = match after {
            Some(after) => Excluded(LockKey::new(kind, after.clone())),
            None => Included(LockKey::new(kind, LockName::lowest())),
        };
        self.locks
            .range::<_, LockKey>((from, Unbounded))
            .take_while(move |(key, _)| key.kind == kind)
            .map(|(key, lock)| (&key.name, lock))
    }

    /// Returns the error for a lock that cannot be acquired now. If the lock is held, the error
    /// includes the holder and the number of waiters.
    pub fn lock_held(&self, key: &LockKey) -> Rejection {
        if let Some(left_ms) = self.grace_left_ms() {
            return Rejection::GracePeriod { lock: key.clone(), left_ms };
        }
        let lock = self.locks.get(key);
        lock.map_or_else(|| held(key, &LockQueue::default()), |lock| held(key, lock))
    }

    /// Returns the given owner's request for a lock or an election, whether it has been granted or
    /// is still waiting.
    pub fn lock_request_of(&self, by: &LockOwner, lock: &LockKey) -> Option<&Arc<LockRequest>> {
        let since = self.lock_requests.get(&(by.clone(), lock.clone()))?;
        self.locks.get(lock)?.lock_request(*since)
    }

    /// Returns all lock requests attached to a session, granted or waiting, sorted by owner and
    /// lock.
    pub fn lock_requests_of(
        &self,
        session: SessionId,
    ) -> impl Iterator<Item = (&LockKey, &Arc<LockRequest>)> {
        let first = LockOwner { session, owner: Default::default() };
        let lowest = LockKey::new(LockKind::Lock, LockName::lowest());
        self.lock_requests
            .range((first, lowest)..)
            .take_while(move |((by, _), _)| by.session == session)
            .filter_map(|((_, key), since)| Some((key, self.locks.get(key)?.lock_request(*since)?)))
    }
}

fn held(key: &LockKey, lock: &LockQueue) -> Rejection {
    let first = lock.holders().next();
    Rejection::LockHeld {
        lock: key.clone(),
        holder: first.map(|lock_request| lock_request.by.clone()),
        fencing_token: first
            .and_then(|lock_request| lock_request.fencing_token)
            .unwrap_or_default(),
        waiting: lock.waiting() as u64,
    }
}
