//! Models locks and elections. Each is a queue of requests, with the holders at the front.

use roster_wire::error::Code;

use super::{Model, ModelResult, Payer, Reply};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lock {
    /// `lock` or `election`.
    pub kind: &'static str,
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    pub session: u64,
    pub name: String,
}

#[derive(Clone, Debug)]
pub struct Request {
    pub by: Owner,
    /// The fencing token, or `None` while the request is waiting.
    pub token: Option<u64>,
    is_shared: bool,
    last_call: u64,
    /// Whether the client has sent this lock request more than once. If so, the client may already
    /// have received the fencing token from any of these attempts (invariant S16).
    is_retried: bool,
}

impl Model {
    pub fn request(&self, lock: &Lock, by: &Owner) -> Option<&Request> {
        self.locks.get(lock)?.iter().find(|request| request.by == *by)
    }

    fn mark_retried(&mut self, lock: &Lock, by: &Owner) -> &mut Request {
        let mut queue = self.locks.get_mut(lock).into_iter().flatten();
        let request = queue.find(|request| request.by == *by).expect("it is known");
        request.is_retried = true;
        request
    }

    /// Removes the lock requests that match the predicate `ends`, and returns how many were
    /// removed.
    pub(super) fn remove_requests(&mut self, ends: impl Fn(&Lock, &Request) -> bool) -> usize {
        let mut removed = 0;
        for (lock, queue) in self.locks.clone() {
            let (ended, left): (Vec<_>, Vec<_>) = queue.into_iter().partition(|it| ends(&lock, it));
            removed += ended.len();
            if left.is_empty() {
                self.locks.remove(&lock);
            } else if !ended.is_empty() {
                self.locks.insert(lock, left);
            }
        }
        removed
    }

    /// Grants each lock to the first request in its queue. If that request is for a shared lock,
    /// the shared requests directly behind it are granted too.
    pub(super) fn grant_locks(&mut self) {
        if self.grace_until_ms.is_some() {
            return;
        }
        for (lock, mut queue) in self.locks.clone() {
            let holders = queue.iter().take_while(|request| request.is_shared).count().max(1);
            if queue[holders - 1].token.is_none() {
                queue[..holders]
                    .iter_mut()
                    .for_each(|it| it.token = it.token.or(Some(self.revision)));
                self.locks.insert(lock, queue);
            }
        }
    }

    pub(super) fn acquire(
        &mut self,
        lock: &Lock,
        by: &Owner,
        is_shared: bool,
        waits: bool,
        call: u64,
        author: &Payer,
    ) -> ModelResult {
        match self.request(lock, by) {
            Some(existing) if existing.token.is_none() && !waits => {
                self.remove_requests(|it, request| it == lock && request.by == *by);
                return Err(Code::LockHeld);
            }
            Some(existing) if existing.is_shared != is_shared => return Err(Code::LockHeld),
            Some(_) => self.mark_retried(lock, by).last_call = call,
            None => {
                self.may_attach(by.session, false, author)?;
                let mut queue = self.locks.get(lock).cloned().unwrap_or_default();
                let is_free = queue.iter().all(|other| other.is_shared && is_shared);
                if !waits && (!is_free || self.grace_until_ms.is_some()) {
                    return Err(Code::LockHeld);
                }
                if queue.len() >= self.limits.lock_requests {
                    return Err(Code::RateLimited);
                }
                queue.push(Request {
                    by: by.clone(),
                    token: None,
                    is_shared,
                    last_call: call,
                    is_retried: false,
                });
                self.locks.insert(lock.clone(), queue);
                self.grant_locks();
            }
        }
        self.touch(by.session);
        Ok(self.request(lock, by).and_then(|it| it.token).map_or(Reply::Waits, Reply::Holds))
    }

    /// Removes a request from a lock's queue. If a node is withdrawing the request because the
    /// client disconnected or timed out, `call` is the id of the abandoned API call.
    pub(super) fn leave(
        &mut self,
        lock: &Lock,
        by: &Owner,
        call: Option<u64>,
        releases: bool,
    ) -> ModelResult {
        self.session(by.session)?;
        let existing = self.request(lock, by).ok_or(Code::StaleToken)?;
        let is_only_call = call.is_none_or(|call| call == existing.last_call);
        match existing.token {
            Some(token) if !releases => {
                self.mark_retried(lock, by);
                Ok(Reply::Holds(token))
            }
            Some(token) if !is_only_call || (call.is_some() && existing.is_retried) => {
                Ok(Reply::Holds(token))
            }
            None if !is_only_call => Ok(Reply::Waits),
            Some(_) | None => {
                self.remove_requests(|it, request| it == lock && request.by == *by);
                Ok(Reply::Done)
            }
        }
    }

    pub(super) fn release(
        &mut self,
        lock: &Lock,
        token: u64,
        by: Option<&Owner>,
    ) -> Result<(), Code> {
        let is_meant = |it: &Request| it.token == Some(token) && by.is_none_or(|by| *by == it.by);
        match self.locks.get(lock).into_iter().flatten().filter(|it| is_meant(it)).count() {
            0 => Err(Code::StaleToken),
            1 => {
                self.remove_requests(|it, request| it == lock && is_meant(request));
                Ok(())
            }
            _ => Err(Code::invalid("owner")),
        }
    }

    pub(super) fn take_away(&mut self, lock: &Lock, token: Option<u64>) -> Result<(), Code> {
        if !self.locks.contains_key(lock) {
            return Err(if lock.kind == "lock" {
                Code::UnknownLock
            } else {
                Code::UnknownElection
            });
        }
        let is_meant = |it: &Request| it.token.is_some() && token.is_none_or(|_| it.token == token);
        match self.remove_requests(|it, request| it == lock && is_meant(request)) {
            0 => Err(Code::StaleToken),
            _ => Ok(()),
        }
    }
}
