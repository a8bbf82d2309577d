//! A simple model of locks, compared with the catalogue after every entry. Each lock is a list of
//! requests in arrival order.

use std::collections::BTreeMap;
use std::sync::Arc;

use roster_registry::catalog::{At, Catalog};
use roster_registry::command::{
    AcquireLock, Acquisition, BreakLock, Command, LeaveQueue, Outcome, QueueExit, Rejection,
    ReleaseLock, Reply,
};
use roster_registry::lock::{LockRequest, Mode};
use roster_registry::names::{LockKey, Revision, SessionId};

use super::event_models::locks_of;

/// The reason why a command is rejected.
#[derive(Debug, PartialEq, Eq)]
enum RejectionKind {
    UnknownSession,
    Held,
    Stale,
    Shared,
    UnknownLock,
}

type Expected = Result<Reply, RejectionKind>;

#[derive(Default)]
pub struct Model {
    queues: BTreeMap<LockKey, Vec<LockRequest>>,
}

impl Model {
    /// Applies a command to the model, and checks the catalogue's `outcome` and locks against it.
    /// `before` and `after` are the catalogue before and after the command.
    pub fn apply_and_check(
        &mut self,
        at: At,
        command: &Command,
        outcome: &Outcome,
        (before, after): (&Catalog, &Catalog),
    ) {
        let first_time = outcome.revision == at.revision;
        if first_time && outcome.result != Err(Rejection::KeyReused) {
            let expected = self.decide(at, command, before);
            assert_eq!(
                expected,
                expected.as_ref().and(to_expected(&outcome.result)),
                "{command:?}"
            );
        }
        self.queues.values_mut().for_each(|queue| {
            queue.retain(|lock_request| after.session(lock_request.by.session).is_some());
            grant_lock(at, queue);
        });
        self.queues.retain(|_, queue| !queue.is_empty());
        let locks = locks_of(after);
        let known: BTreeMap<_, Vec<_>> = locks
            .map(|(key, lock)| {
                (
                    key,
                    lock.lock_requests()
                        .map(|lock_request| LockRequest::clone(lock_request))
                        .collect(),
                )
            })
            .collect();
        assert_eq!(self.queues, known, "after {command:?}");
    }

    /// Applies a lock command and returns the expected response, or `None` for other commands.
    fn decide(&mut self, at: At, command: &Command, before: &Catalog) -> Option<Expected> {
        let exists = |session: SessionId| before.session(session).is_some();
        let shared = |session| before.session(session).is_some_and(|s| !s.is_private());
        match command {
            Command::AcquireLock(c) if !shared(c.by.session) => {
                Some(Err(RejectionKind::UnknownSession))
            }
            Command::LeaveQueue(c) if !exists(c.by.session) => {
                Some(Err(RejectionKind::UnknownSession))
            }
            Command::AcquireLock(c) => Some(self.lock_request(at, c)),
            Command::LeaveQueue(c) => Some(self.withdraw(c)),
            Command::ReleaseLock(c) => Some(self.release(c)),
            Command::BreakLock(c) => Some(self.break_lock(c)),
            _other => None,
        }
    }

    fn lock_request(&mut self, at: At, c: &AcquireLock) -> Expected {
        let queue = self.queues.entry(c.lock.clone()).or_default();
        let given_up = |lock_request: &LockRequest| {
            lock_request.by == c.by && lock_request.fencing_token.is_none() && !c.waits
        };
        if let Some(position) = queue.iter().position(given_up) {
            queue.remove(position);
            return Ok(Reply::AcquireLock(Acquisition::GivenUp));
        }
        if let Some(existing) = queue.iter_mut().find(|lock_request| lock_request.by == c.by) {
            if existing.mode != c.mode {
                return Err(RejectionKind::Held);
            }
            existing.value = c.value.clone();
            existing.last_request = c.request_id;
            existing.is_retried = true;
            return Ok(Reply::AcquireLock(Acquisition::queued(existing.fencing_token)));
        }
        queue.push(LockRequest {
            by: c.by.clone(),
            mode: c.mode,
            value: c.value.clone(),
            since: at.revision,
            fencing_token: None,
            last_request: c.request_id,
            is_retried: false,
        });
        grant_lock(at, queue);
        let fencing_token = queue.last().and_then(|lock_request| lock_request.fencing_token);
        if fencing_token.is_none() && !c.waits {
            queue.pop();
            return Err(RejectionKind::Held);
        }
        Ok(Reply::AcquireLock(Acquisition::queued(fencing_token)))
    }

    fn withdraw(&mut self, c: &LeaveQueue) -> Expected {
        let queue = self.queues.entry(c.lock.clone()).or_default();
        let Some(position) = queue.iter().position(|lock_request| lock_request.by == c.by) else {
            return Ok(Reply::LeaveQueue(QueueExit::NotQueued));
        };
        let was_retried = c.last_request.is_some_and(|last| last != queue[position].last_request);
        let is_only_call = !was_retried && !queue[position].is_retried;
        let gives_back = c.if_acquired && (c.last_request.is_none() || is_only_call);
        if let Some(fencing_token) = queue[position].fencing_token.filter(|_| !gives_back) {
            queue[position].is_retried |= !c.if_acquired;
            return Ok(Reply::LeaveQueue(QueueExit::Holds { fencing_token }));
        }
        if was_retried {
            return Ok(Reply::LeaveQueue(QueueExit::StillQueued));
        }
        queue.remove(position);
        Ok(Reply::LeaveQueue(QueueExit::Left))
    }

    fn release(&mut self, c: &ReleaseLock) -> Expected {
        let queue = self.queues.entry(c.lock.clone()).or_default();
        let is_target = |lock_request: &LockRequest| {
            lock_request.fencing_token == Some(c.fencing_token)
                && c.by.as_ref().is_none_or(|by| *by == lock_request.by)
        };
        match queue.iter().filter(|lock_request| is_target(lock_request)).count() {
            0 => Err(RejectionKind::Stale),
            1 => {
                queue.retain(|lock_request| !is_target(lock_request));
                Ok(Reply::ReleaseLock(()))
            }
            _several => Err(RejectionKind::Shared),
        }
    }

    fn break_lock(&mut self, c: &BreakLock) -> Expected {
        let queue = self.queues.get_mut(&c.lock).ok_or(RejectionKind::UnknownLock)?;
        let is_target = |lock_request: &LockRequest| {
            lock_request.fencing_token.is_some()
                && c.fencing_token
                    .is_none_or(|fencing_token| lock_request.fencing_token == Some(fencing_token))
        };
        let (broken, rest): (Vec<_>, Vec<_>) = queue.drain(..).partition(is_target);
        *queue = rest;
        if broken.is_empty() {
            Err(RejectionKind::Stale)
        } else {
            Ok(Reply::BreakLock(broken.into_iter().map(Arc::new).collect()))
        }
    }
}

/// Grants the lock to the first request in the queue. If that request is in shared mode, also
/// grants the lock to the shared requests directly behind it.
fn grant_lock(at: At, queue: &mut [LockRequest]) {
    let mut all_share = true;
    for (position, lock_request) in queue.iter_mut().enumerate() {
        all_share &= lock_request.mode == Mode::Shared;
        if position > 0 && !all_share {
            return;
        }
        lock_request.fencing_token.get_or_insert(at.revision);
    }
}

fn to_expected(result: &Result<Reply, Rejection>) -> Option<Expected> {
    Some(Err(match result {
        Ok(reply) => return Some(Ok(reply.clone())),
        Err(Rejection::UnknownSession(_)) => RejectionKind::UnknownSession,
        Err(Rejection::LockHeld { fencing_token, .. }) if *fencing_token > Revision(0) => {
            RejectionKind::Held
        }
        Err(Rejection::StaleLockToken { .. }) => RejectionKind::Stale,
        Err(Rejection::TokenShared { .. }) => RejectionKind::Shared,
        Err(Rejection::UnknownLock { .. }) => RejectionKind::UnknownLock,
        Err(_) => return None,
    }))
}
