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

/// The error text for a lock request that has an idempotency key. Lock requests need no key,
/// because repeating them is harmless.
pub(super) const REPEATABLE: &str = "is not needed: repeating the request keeps the owner's place in the queue, or its fencing_token";

/// Grace period between a waiter's connection closing and its removal from the queue. Proxies close
/// idle connections, and this gives the client time to repeat its request and keep its place.
const RESUMES_WITHIN: Duration = Duration::from_secs(2);

/// Initial and maximum pause between attempts to remove a waiter from the queue after its client
/// closed the connection. The pause doubles after each attempt.
const WITHDRAWAL_PAUSE: Duration = Duration::from_millis(100);
const WITHDRAWAL_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Maximum time that a lock request with an unknown outcome may still take to reach the log. The
/// command that cancels the request may get there first and find nothing to remove, so that command
/// is retried for this long.
const LATE_REQUEST_MAX: Duration = Duration::from_secs(2);

/// The state of a lock request when its HTTP request ends.
pub(super) enum AcquireOutcome {
    /// The owner holds the lock under this fencing token, as of revision `at`.
    Won { fencing_token: Revision, at: Revision },
    /// The owner still waits.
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
    /// Requests a lock, and waits until the caller gets it, is removed from the queue, or runs out
    /// of `wait` time. On a timeout with [`AfterWait::Leaves`], returns the error `lock-held`.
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
            stage: Stage::Known,
        };
        match entry.take(command).await? {
            (asked, Acquisition::Waits) if !wait.is_zero() => {
                let outcome = entry.wait(asked, deadline).await?;
                // The caller's token may have been revoked at the very end of the wait.
                entry.check_grants().map_err(|why| entry.reject(why))?;
                Ok(outcome)
            }
            (asked, Acquisition::Waits) => Ok(entry.known(AcquireOutcome::Waits { at: asked })),
            (at, Acquisition::Holds { fencing_token }) => {
                Ok(AcquireOutcome::Won { fencing_token, at })
            }
            (at, Acquisition::GivenUp) => Err(entry.still_held(at).await),
        }
    }

    /// Proposes the release of a lock, or the removal of an owner that holds it or waits for it.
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

    /// Takes a lock away from its holders (`DELETE`). With `?fencing_token=`, only from the holder
    /// that has this token.
    pub(super) async fn break_lock(&self, lock: &LockKey, params: BreakParams) -> HandlerResult {
        let fencing_token = params.fencing_token;
        let reason = params.reason.map(reason).transpose()?.unwrap_or_default();
        let command = BreakLock { lock: lock.clone(), fencing_token, reason };
        let (revision, holders) = self.propose(command).await?;
        let broken = holders.iter().map(|holder| LockRequestView::new(lock.kind, holder)).collect();
        Ok(ApiResponse::json(&BrokenView { name: lock.name.to_string(), broken, revision })
            .at(revision))
    }

    /// Checks whether `?fencing_token=` is current. Several holders of a lock in shared mode can
    /// have the same fencing token; `?session=` and `?owner=` select one of them.
    pub(super) async fn check(
        &self,
        lock: &LockKey,
        reading: ReadParams,
        params: CheckParams,
    ) -> HandlerResult {
        let CheckParams { fencing_token, session, owner } = params;
        let by = lock_owner_if_named(self.registry.session_ids(), session, owner);
        // A session that does not exist holds no lock, so answer `holds: false` instead of an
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
        if let Some(poll) = Poll::asked(poll, reading)? {
            let known = |version: &Version, _| Some(version.catalog.lock(lock)?.revision);
            self.await_change(poll, of_lock(lock), |_| true, known).await?;
        }
        let version = self.read(lock, reading).await?;
        let known = version.catalog.lock(lock).cloned();
        Ok(known.ok_or_else(|| Rejection::UnknownLock { lock: lock.clone() })?)
    }
}

/// A guard for the place that one HTTP request has in a lock's queue. If the client closes the
/// connection, the handler is cancelled and drops this guard, which removes the owner from the
/// queue after [`RESUMES_WITHIN`] unless the owner has repeated its request by then. With
/// [`AfterWait::Stays`], the owner is never removed.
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
    /// `drop` has nothing to clean up: the client gets either the result or an error that makes it
    /// retry.
    Known,
}

impl QueueEntry {
    /// Proposes the lock request.
    async fn take(&mut self, command: AcquireLock) -> Result<(Revision, Acquisition), ApiError> {
        self.stage = Stage::Proposed;
        let outcome = self.api.registry.propose(command).await;
        let outcome = self.known(outcome)?;
        let (at, taken) = decided_with_session(outcome, &self.api.registry.newest().catalog)?;
        if taken == Acquisition::Waits {
            self.stage = Stage::Queued;
        }
        Ok((at, taken))
    }

    async fn wait(
        &mut self,
        asked: Revision,
        deadline: Instant,
    ) -> Result<AcquireOutcome, ApiError> {
        let stays = self.afterwards == AfterWait::Stays;
        match self.wait_for_outcome(asked, deadline).await {
            Ok(Some(lock_requested)) => Ok(self.known(lock_requested)),
            Ok(None) if stays => Ok(self.known(AcquireOutcome::Waits { at: asked })),
            Ok(None) => match self.leave().await? {
                Left::Won { fencing_token, at } => Ok(AcquireOutcome::Won { fencing_token, at }),
                Left::Gone { at } => Err(self.still_held(at).await),
            },
            Err(Interrupted::Ended(why)) => Err(self.known(why)),
            Err(Interrupted::Rejected(why)) => Err(self.reject(why)),
            // This node can no longer watch the election. The candidate stays in the queue and may
            // still win, so the error tells the client that the outcome is unknown.
            Err(Interrupted::Unfollowed(why)) if stays => Err(self.known(why.unknown())),
            Err(Interrupted::Unfollowed(why)) => match self.leave().await? {
                Left::Won { fencing_token, at } => Ok(AcquireOutcome::Won { fencing_token, at }),
                Left::Gone { .. } => Err(why),
            },
        }
    }

    /// Checks that the caller's access token still permits the lock request.
    fn check_grants(&self) -> Result<(), ApiError> {
        self.api.registry.check_grants(|it| it.require(Level::Join, self.lock.name.as_str()))
    }

    /// Returns `why`, and withdraws the lock request after [`RESUMES_WITHIN`]. Until then, an owner
    /// whose access token was rotated can repeat the request with the new one and keep its place.
    fn reject(&mut self, why: ApiError) -> ApiError {
        let api = self.api.clone();
        let withdrawal = self.withdrawal(true);
        tokio::spawn(async move {
            sleep(RESUMES_WITHIN).await;
            withdraw(&api, withdrawal, false).await;
        });
        self.known(why)
    }

    /// Passes `response` through, and records that the client will learn the result, so that `drop`
    /// does not remove the owner from the queue.
    fn known<T>(&mut self, response: T) -> T {
        self.stage = Stage::Known;
        response
    }

    /// Waits until the owner gets the lock. Returns `None` if `deadline` passes first.
    async fn wait_for_outcome(
        &self,
        asked: Revision,
        deadline: Instant,
    ) -> Result<Option<AcquireOutcome>, Interrupted> {
        let mut after = asked;
        loop {
            let left = || deadline.saturating_duration_since(Instant::now());
            let interest = of_lock_request(&self.lock, &self.by);
            let followed = self.api.registry.follow(interest, after, left()).await;
            let mut feed = match followed.map_err(Interrupted::Rejected)? {
                Ok(feed) => feed,
                Err(SubscribeError::Ahead { .. }) => return Ok(None),
                Err(SubscribeError::Unavailable(why)) => {
                    return Err(Interrupted::Unfollowed(why.into()));
                }
                Err(SubscribeError::Compacted { .. }) => match self.read_outcome(asked).await? {
                    AcquireOutcome::Waits { at } => {
                        after = at;
                        continue;
                    }
                    won @ AcquireOutcome::Won { .. } => return Ok(Some(won)),
                },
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
                        self.check_grants().map_err(Interrupted::Rejected)?
                    }
                    FeedItem::Lagging(upto) => {
                        after = upto;
                        break;
                    }
                    // Some changes were compacted away, and one of them may have granted the lock,
                    // so read the state instead.
                    FeedItem::Compacted { .. } => match self.read_outcome(asked).await? {
                        AcquireOutcome::Waits { at } => {
                            after = at;
                            break;
                        }
                        won @ AcquireOutcome::Won { .. } => return Ok(Some(won)),
                    },
                    // The owner keeps its place in the queue, and can repeat the request on another
                    // node.
                    FeedItem::Stopping(_) => {
                        let why = "this node is shutting down or its disk is full; retry on \
                                   another one, your place is kept";
                        return Err(Interrupted::Ended(ApiError::not_ready(why).unknown()));
                    }
                }
            }
        }
    }

    /// Reads from the state whether the owner holds the lock. Used when the changes that would show
    /// this are no longer available. `asked` is the revision at which this request was applied.
    async fn read_outcome(&self, asked: Revision) -> Result<AcquireOutcome, Interrupted> {
        let version = self
            .api
            .registry
            .read(&self.lock, LINEARIZABLE_READ)
            .await
            .map_err(Interrupted::Unfollowed)?;
        sometimes!("a waiter for a lock missed changes, and read the state");
        let at = version.revision();
        let known = version.catalog.lock_request_of(&self.by, &self.lock);
        // A younger place in the queue belongs to another request, which may still give it up.
        let known = known.filter(|lock_request| lock_request.since <= asked);
        match known.map(|lock_request| lock_request.fencing_token) {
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

    /// Leaves the queue at the end of the wait, unless the owner has acquired the lock meanwhile.
    /// If the command fails, the owner may still be in the queue, so the stage remains `Queued` and
    /// `drop` retries the removal in the background.
    async fn leave(&mut self) -> Result<Left, ApiError> {
        let left = self.api.registry.clean_up(self.withdrawal(false)).await;
        let left = left.map_err(ApiError::unknown)?;
        match decided(self.known(left))? {
            (at, QueueExit::Holds { fencing_token }) => Ok(Left::Won { fencing_token, at }),
            (at, QueueExit::Left | QueueExit::NotQueued) => Ok(Left::Gone { at }),
            (at, QueueExit::Kept) => Err(ApiError::lock_request_taken_over(&self.lock).at(at)),
        }
    }

    /// Returns the command that withdraws this lock request. The command has no effect if the owner
    /// has repeated the request since. If the owner holds the lock by then, the command releases it
    /// only if `if_acquired` is true and the owner has sent no other request.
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

/// The result of an attempt to leave the queue: the owner either got the lock first, or is no
/// longer queued.
enum Left {
    Won { fencing_token: Revision, at: Revision },
    Gone { at: Revision },
}

/// The reason to stop waiting for the lock.
enum Interrupted {
    /// The request was removed from the queue, or the client has to repeat it on another node.
    Ended(ApiError),
    /// The caller's access token no longer permits the lock request.
    Rejected(ApiError),
    /// This node can no longer watch the lock, so it would not learn whether the owner gets it.
    Unfollowed(ApiError),
}

/// Removes an owner from the queue, or releases its lock, after its client has gone. Retries until
/// it succeeds. Has no effect if the owner has repeated its request since. If `late` is true, the
/// lock request itself may still be on its way to the log, see [`LATE_REQUEST_MAX`].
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
    /// Removes the owner from the queue if the client closed the connection before the response. If
    /// the owner has got the lock meanwhile, and by this request alone, the lock is released.
    fn drop(&mut self) {
        if self.afterwards == AfterWait::Stays || self.stage == Stage::Known {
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
