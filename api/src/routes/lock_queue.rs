//! The common part of locks and elections: lock requests, waiting in the queue, and release.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use roster_probes::sometimes;
use roster_registry::access::Level;
use roster_registry::command::{
    AcquireLock, Acquisition, BreakLock, LeaveQueue, Outcome, QueueExit, Rejection,
};
use roster_registry::events::{Change, Event, Reason};
use roster_registry::lock::{LockOwner, LockQueue, LockRequest};
use roster_registry::names::{LockKey, Revision};
use roster_registry::version::Version;
use roster_wire::lock::{BrokenView, CheckView, LockChanged, LockRequestView};
use roster_wire::query::{BreakParams, CheckParams, PollParams, ReadParams};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::convert::lock::{AcquireRequest, Releasing, lock_owner_if_named};
use crate::convert::scalar::reason;
use crate::error::{ApiError, decided, decided_with_session};
use crate::http::extract::LINEARIZABLE_READ;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::long_poll::{Poll, of_lock, of_lock_request};
use crate::registry::{Consistency, FeedItem, SubscribeError};
use crate::state::Api;

/// The error message for a lock request that has an idempotency key. Lock requests need no key,
/// because they are safe to retry.
pub(super) const IDEMPOTENCY_KEY_NOT_NEEDED: &str = "is not needed, because lock requests are safe to retry: a waiting owner keeps its place in \
     the queue, and a holder keeps its fencing_token";

/// Grace period between a waiter's connection closing and its removal from the queue. Proxies close
/// idle connections, and this gives the client time to retry its request and keep its place.
const RESUMES_WITHIN: Duration = Duration::from_secs(2);

/// Initial and maximum pause between attempts to remove a waiter from the queue after its client
/// closed the connection. The pause doubles after each attempt.
const WITHDRAWAL_PAUSE: Duration = Duration::from_millis(100);
const WITHDRAWAL_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Maximum time that a lock request with an unknown outcome can still take to reach the Raft log.
///
/// Cancelling such a request has no effect if the cancellation reaches the log first. The
/// cancellation is therefore retried for this long.
const LATE_REQUEST_MAX: Duration = Duration::from_secs(2);

/// The result of an attempt to acquire a lock, as reported to the client.
pub(super) enum AcquireOutcome {
    /// The owner holds the lock under this fencing token, as of revision `at`.
    Won { fencing_token: Revision, at: Revision },
    /// The client is still waiting in the lock's queue, as of revision `at`.
    Waits { at: Revision },
}

/// The action to take when a waiter's `wait` time runs out or its client closes the connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterWait {
    /// The waiter leaves the queue.
    Leaves,
    /// The waiter keeps its place in the queue.
    Stays,
}

impl Api {
    /// Requests a lock and waits for it. The wait ends when the caller acquires the lock or is
    /// removed from the queue, or when the `wait` timeout expires. With [`AfterWait::Leaves`], a
    /// timeout results in the error `lock-held`.
    pub(super) async fn lock_request(
        &self,
        acquire_request: AcquireRequest,
        afterwards: AfterWait,
    ) -> Result<AcquireOutcome, ApiError> {
        let AcquireRequest { command, wait } = acquire_request;
        let deadline = Instant::now() + wait;
        let mut entry = QueueEntry {
            api: self.clone(),
            lock: command.lock.clone(),
            by: command.by.clone(),
            request_id: command.request_id,
            afterwards,
            stage: Stage::Disarmed,
        };
        match entry.take(command).await? {
            (queued_at, Acquisition::Waits) if !wait.is_zero() => {
                let outcome = entry.wait(queued_at, deadline).await?;
                // The caller's token may have been revoked at the very end of the wait.
                entry.check_grants().map_err(|why| entry.reject(why))?;
                Ok(outcome)
            }
            (queued_at, Acquisition::Waits) => {
                Ok(entry.disarm(AcquireOutcome::Waits { at: queued_at }))
            }
            (at, Acquisition::Holds { fencing_token }) => {
                Ok(AcquireOutcome::Won { fencing_token, at })
            }
            (at, Acquisition::GivenUp) => Err(entry.still_held(at).await),
        }
    }

    /// Proposes a command that either releases a lock or removes a given holder or waiter from the
    /// lock's queue.
    pub(super) async fn release_lock(&self, lock: &LockKey, how: Releasing) -> HandlerResult {
        let revision = match how {
            Releasing::Token(command) => self.propose(command).await?.0,
            Releasing::Owner(command) => match self.propose(command).await? {
                (revision, QueueExit::Left) => revision,
                (revision, _) => return Err(ApiError::neither_holder_nor_waiter(lock).at(revision)),
            },
        };
        Ok(ApiResponse::json(&LockChanged { name: lock.name.to_string(), revision }).at(revision))
    }

    /// Forcibly releases a lock (`DELETE`). If `?fencing_token=` is given, only the holder with
    /// that fencing token loses the lock.
    pub(super) async fn break_lock(&self, lock: &LockKey, params: BreakParams) -> HandlerResult {
        let fencing_token = params.fencing_token;
        let reason = params.reason.map(reason).transpose()?.unwrap_or_default();
        let command = BreakLock { lock: lock.clone(), fencing_token, reason };
        let (revision, holders) = self.propose(command).await?;
        let broken = holders.iter().map(|holder| LockRequestView::new(lock.kind, holder)).collect();
        Ok(ApiResponse::json(&BrokenView { name: lock.name.to_string(), broken, revision })
            .at(revision))
    }

    /// Checks whether the fencing token in `?fencing_token=` is still the lock's current one.
    /// Several holders of a shared lock can have the same fencing token. The parameters `?session=`
    /// and `?owner=` restrict the check to a specific holder.
    pub(super) async fn check(
        &self,
        lock: &LockKey,
        reading: ReadParams,
        params: CheckParams,
    ) -> HandlerResult {
        let CheckParams { fencing_token, session, owner } = params;
        let by = lock_owner_if_named(self.registry.session_ids(), session, owner);
        // A session that does not exist holds no lock, so return `holds: false` instead of an
        // error.
        let is_unknown = by.as_ref().is_err_and(|why| why.status() == StatusCode::NOT_FOUND);
        let by = if is_unknown { None } else { by? };
        let version = self.read(lock, reading).await?;
        let mut held =
            version.catalog.lock(lock).into_iter().flat_map(|lock| lock.held_under(fencing_token));
        let holds = !is_unknown
            && held.any(|lock_request| by.as_ref().is_none_or(|by| *by == lock_request.by));
        Ok(ApiResponse::json(&CheckView { holds, revision: version.revision() }))
    }

    /// Reads a lock. A long poll first waits for the lock to change. Returns the error
    /// `unknown-lock` if the lock has neither holders nor waiters.
    pub(super) async fn read_lock(
        &self,
        lock: &LockKey,
        reading: ReadParams,
        poll: PollParams,
    ) -> Result<Arc<LockQueue>, ApiError> {
        if let Some(poll) = Poll::from_params(poll, reading)? {
            let last_change = |version: &Version, _| Some(version.catalog.lock(lock)?.revision);
            self.await_change(poll, of_lock(lock), |_| true, last_change).await?;
        }
        let version = self.read(lock, reading).await?;
        let queue = version.catalog.lock(lock).cloned();
        Ok(queue.ok_or_else(|| Rejection::UnknownLock { lock: lock.clone() })?)
    }
}

/// A guard that removes a waiter from a lock's queue if its client disconnects.
///
/// A disconnect cancels the handler, which drops this guard. The waiter is then removed after
/// [`RESUMES_WITHIN`], unless the client has retried the request by then. With
/// [`AfterWait::Stays`], the waiter is never removed.
struct QueueEntry {
    api: Api,
    lock: LockKey,
    by: LockOwner,
    request_id: u64,
    afterwards: AfterWait,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The lock request is being proposed; its result is not known yet.
    Proposed,
    /// The owner has a place in the queue.
    Queued,
    /// The lock request does not need to be withdrawn when the entry is dropped. Either the client
    /// receives the result, or it receives an error and retries the request.
    Disarmed,
}

impl QueueEntry {
    /// Proposes the lock request.
    async fn take(&mut self, command: AcquireLock) -> Result<(Revision, Acquisition), ApiError> {
        self.stage = Stage::Proposed;
        let outcome = self.api.registry.propose(command).await;
        let outcome = self.disarm(outcome)?;
        let (at, taken) = decided_with_session(outcome, &self.api.registry.newest().catalog)?;
        if taken == Acquisition::Waits {
            self.stage = Stage::Queued;
        }
        Ok((at, taken))
    }

    async fn wait(
        &mut self,
        queued_at: Revision,
        deadline: Instant,
    ) -> Result<AcquireOutcome, ApiError> {
        let stays = self.afterwards == AfterWait::Stays;
        match self.wait_for_outcome(queued_at, deadline).await {
            Ok(Some(lock_requested)) => Ok(self.disarm(lock_requested)),
            Ok(None) if stays => Ok(self.disarm(AcquireOutcome::Waits { at: queued_at })),
            Ok(None) => match self.leave().await? {
                LeaveOutcome::Won { fencing_token, at } => {
                    Ok(AcquireOutcome::Won { fencing_token, at })
                }
                LeaveOutcome::Gone { at } => Err(self.still_held(at).await),
            },
            Err(Interrupted::Ended(why)) => Err(self.disarm(why)),
            Err(Interrupted::Rejected(why)) => Err(self.reject(why)),
            // This node can no longer watch the election. The candidate stays in the queue and may
            // still win, so the error tells the client that the outcome is unknown.
            Err(Interrupted::WatchFailed(why)) if stays => Err(self.disarm(why.unknown())),
            Err(Interrupted::WatchFailed(why)) => match self.leave().await? {
                LeaveOutcome::Won { fencing_token, at } => {
                    Ok(AcquireOutcome::Won { fencing_token, at })
                }
                LeaveOutcome::Gone { .. } => Err(why),
            },
        }
    }

    /// Checks that the caller's access token still permits the lock request.
    fn check_grants(&self) -> Result<(), ApiError> {
        self.api.registry.check_grants(|it| it.require(Level::Join, self.lock.name.as_str()))
    }

    /// Schedules the withdrawal of the lock request after [`RESUMES_WITHIN`], and returns the error
    /// `why`. The delay lets a client whose access token was rotated retry with the new token and
    /// keep its place in the queue.
    fn reject(&mut self, why: ApiError) -> ApiError {
        let api = self.api.clone();
        let withdrawal = self.withdrawal(true);
        tokio::spawn(async move {
            sleep(RESUMES_WITHIN).await;
            withdraw(&api, withdrawal, false).await;
        });
        self.disarm(why)
    }

    /// Disarms the guard, so that dropping it no longer removes the waiter from the queue. Call
    /// this once the client is about to receive the result. Returns `response` unchanged.
    fn disarm<T>(&mut self, response: T) -> T {
        self.stage = Stage::Disarmed;
        response
    }

    /// Waits until the lock is granted to this request. Returns `None` if `deadline` passes first.
    async fn wait_for_outcome(
        &self,
        queued_at: Revision,
        deadline: Instant,
    ) -> Result<Option<AcquireOutcome>, Interrupted> {
        let mut after = queued_at;
        loop {
            let left = || deadline.saturating_duration_since(Instant::now());
            let interest = of_lock_request(&self.lock, &self.by);
            let subscribed = self.api.registry.watch(interest, after, left()).await;
            let mut feed = match subscribed.map_err(Interrupted::Rejected)? {
                Ok(feed) => feed,
                Err(SubscribeError::Ahead { .. }) => return Ok(None),
                Err(SubscribeError::Unavailable(why)) => {
                    return Err(Interrupted::WatchFailed(why.into()));
                }
                Err(SubscribeError::Compacted { .. }) => {
                    match self.read_outcome(queued_at).await? {
                        AcquireOutcome::Waits { at } => {
                            after = at;
                            continue;
                        }
                        won @ AcquireOutcome::Won { .. } => return Ok(Some(won)),
                    }
                }
            };
            loop {
                match feed.next(left()).await {
                    FeedItem::Changes(changes) => {
                        let ended = changes.iter().find_map(|change| self.ended_by(change));
                        if let Some(ended) = ended {
                            return ended.map(Some).map_err(Interrupted::Ended);
                        }
                    }
                    FeedItem::UpTo(_) if left().is_zero() => return Ok(None),
                    FeedItem::UpTo(_) => {}
                    FeedItem::TokensChanged => {
                        self.check_grants().map_err(Interrupted::Rejected)?;
                    }
                    FeedItem::Lagging(upto) => {
                        after = upto;
                        break;
                    }
                    // Some changes were compacted away, and one of them may have granted the lock,
                    // so read the state instead.
                    FeedItem::Compacted { .. } => match self.read_outcome(queued_at).await? {
                        AcquireOutcome::Waits { at } => {
                            after = at;
                            break;
                        }
                        won @ AcquireOutcome::Won { .. } => return Ok(Some(won)),
                    },
                    // The owner keeps its place in the queue, and can retry the request on another
                    // node.
                    FeedItem::Stopping(_) => {
                        let why = "this node is shutting down or its disk is full; retry on \
                                   another node to keep your place in the queue";
                        return Err(Interrupted::Ended(ApiError::not_ready(why).unknown()));
                    }
                }
            }
        }
    }

    /// Reads the current state to find out whether the requester holds the lock. This is the
    /// fallback when the lock's events have been compacted away. `queued_at` is the revision at
    /// which the lock request was applied.
    async fn read_outcome(&self, queued_at: Revision) -> Result<AcquireOutcome, Interrupted> {
        let version = self
            .api
            .registry
            .read(&self.lock, LINEARIZABLE_READ)
            .await
            .map_err(Interrupted::WatchFailed)?;
        sometimes!("a waiter for a lock missed changes, and read the state");
        let at = version.revision();
        let queued = version.catalog.lock_request_of(&self.by, &self.lock);
        // A more recent queue entry belongs to another request, which may still withdraw it.
        let queued = queued.filter(|lock_request| lock_request.since <= queued_at);
        match queued.map(|lock_request| lock_request.fencing_token) {
            Some(Some(fencing_token)) => Ok(AcquireOutcome::Won { fencing_token, at }),
            Some(None) => Ok(AcquireOutcome::Waits { at }),
            None if version.catalog.session(self.by.session).is_none() => {
                Err(Interrupted::Ended(self.unknown_session().at(at)))
            }
            None => Err(Interrupted::Ended(ApiError::lock_request_given_up(&self.lock).at(at))),
        }
    }

    fn ended_by(&self, change: &Change) -> Option<Result<AcquireOutcome, ApiError>> {
        let at = change.at.revision;
        let ended = |event: &Event| match event {
            Event::LockRequestPut { lock, lock_request } => {
                let fencing_token = lock_request
                    .fencing_token
                    .filter(|_| self.is_own_request(lock, lock_request))?;
                Some(Ok(AcquireOutcome::Won { fencing_token, at }))
            }
            Event::LockRequestEnded { lock, lock_request, reason } => self
                .is_own_request(lock, lock_request)
                .then(|| Err(self.why_it_ended(reason).at(at))),
            // `SessionEnded` needs no arm: when a session ends, each of its lock requests first
            // gets its own `LockRequestEnded`.
            _ => None,
        };
        change.events.iter().find_map(ended)
    }

    fn why_it_ended(&self, reason: &Reason) -> ApiError {
        match reason {
            Reason::Expired { .. } | Reason::SessionClosed => self.unknown_session(),
            _ => ApiError::lock_request_given_up(&self.lock),
        }
    }

    fn is_own_request(&self, lock: &LockKey, lock_request: &LockRequest) -> bool {
        *lock == self.lock && lock_request.by == self.by
    }

    fn unknown_session(&self) -> ApiError {
        Rejection::UnknownSession(self.by.session).into()
    }

    /// Removes the waiter from the queue when its wait times out, unless it has acquired the lock
    /// meanwhile. If the removal fails, `self` stays in the `Queued` stage. Dropping `self` then
    /// retries the removal in the background.
    async fn leave(&mut self) -> Result<LeaveOutcome, ApiError> {
        let left = self.api.registry.clean_up(self.withdrawal(false)).await;
        let left = left.map_err(ApiError::unknown)?;
        match decided(self.disarm(left))? {
            (at, QueueExit::Holds { fencing_token }) => Ok(LeaveOutcome::Won { fencing_token, at }),
            (at, QueueExit::Left | QueueExit::NotQueued) => Ok(LeaveOutcome::Gone { at }),
            (at, QueueExit::StillQueued) => {
                Err(ApiError::lock_request_taken_over(&self.lock).at(at))
            }
        }
    }

    /// Returns the command that withdraws this lock request. The command has no effect if the
    /// client has retried the request in the meantime.
    ///
    /// The lock may be granted before the command is applied. In that case, the command releases
    /// the lock only if `if_acquired` is true and the owner has requested the lock just once.
    fn withdrawal(&self, if_acquired: bool) -> LeaveQueue {
        let lock = self.lock.clone();
        let by = self.by.clone();
        let last_request = Some(self.request_id);
        LeaveQueue { lock, by, last_request, if_acquired, request: None }
    }

    /// Creates the error `lock-held` for a waiter that gave up and left the queue at revision
    /// `ended`. The error reports the newest fencing token that this node knows.
    async fn still_held(&self, ended: Revision) -> ApiError {
        let reading = ReadParams { consistency: Consistency::Stale, min_revision: Some(ended) };
        let version = self.api.registry.read(&self.lock, reading).await;
        let version = version.unwrap_or_else(|_| self.api.registry.newest());
        let at = version.revision().max(ended);
        ApiError::from(version.catalog.lock_held(&self.lock)).at(at)
    }
}

/// The result of an attempt to leave a lock's queue. Either the waiter acquired the lock before it
/// could leave, or it is no longer queued.
enum LeaveOutcome {
    Won { fencing_token: Revision, at: Revision },
    Gone { at: Revision },
}

/// The reason to stop waiting for the lock.
enum Interrupted {
    /// The wait is over, and no cleanup is needed. Either the lock request is no longer in the
    /// queue, or this node cannot continue and the client must retry on another node.
    Ended(ApiError),
    /// The caller's access token no longer permits the lock request.
    Rejected(ApiError),
    /// This node can no longer watch the lock, so it cannot learn whether the request is granted.
    WatchFailed(ApiError),
}

/// Withdraws a lock request after its client has disconnected, and releases the lock if it was
/// already granted. Retries until it succeeds. Has no effect if the same lock owner has sent a new
/// request in the meantime.
///
/// Pass `late = true` if the original lock request may not have reached the Raft log yet. The
/// function then keeps retrying for up to [`LATE_REQUEST_MAX`] if it does not find the request in
/// the queue.
async fn withdraw(api: &Api, withdrawal: LeaveQueue, late: bool) {
    let mut pause = WITHDRAWAL_PAUSE;
    let mut not_queued_since = None;
    loop {
        match api.registry.clean_up(withdrawal.clone()).await {
            Ok(Outcome { result: Ok(QueueExit::NotQueued), .. })
                if late
                    && not_queued_since.get_or_insert_with(Instant::now).elapsed()
                        < LATE_REQUEST_MAX => {}
            Ok(_) => return,
            Err(_) => {}
        }
        sleep(pause).await;
        pause = (pause * 2).min(WITHDRAWAL_PAUSE_MAX);
    }
}

impl Drop for QueueEntry {
    /// Withdraws the lock request if the client disconnected before the response was sent. If the
    /// lock has been granted in the meantime, it is released, unless the same lock owner has also
    /// sent another request for it.
    fn drop(&mut self) {
        if self.afterwards == AfterWait::Stays || self.stage == Stage::Disarmed {
            return;
        }
        let Ok(runtime) = Handle::try_current() else { return };
        let api = self.api.clone();
        let withdrawal = self.withdrawal(true);
        sometimes!("a client left without the response to its lock request");
        let late = self.stage == Stage::Proposed;
        runtime.spawn(async move {
            sleep(RESUMES_WITHIN).await;
            withdraw(&api, withdrawal, late).await;
        });
    }
}
