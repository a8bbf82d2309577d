//! API calls for acquiring a lock and campaigning in an election.

use std::time::Duration;

use roster_types::names::Revision;
use roster_wire::lock::{AcquireBody, CampaignBody, CampaignView, LockMode};
use roster_wire::scalar::WAIT_MAX;

use crate::error::Error;
use crate::request::{Call, path};
use crate::ring::LONG_POLL_WAIT;
use crate::watch::wait_millis;
use crate::{AcquiredLock, Client};

impl Client {
    /// Acquires a lock for a session, waiting up to `wait` (at most 10 minutes) for the lock to
    /// become free. Waiters get the lock in the order of their requests. `owner` distinguishes
    /// several holders within one session. Closing the session releases the lock.
    ///
    /// Calling this again with the same session and owner keeps the place in the queue. If that
    /// owner already holds the lock, the call returns the same fencing token. The client relies on
    /// this to retry the call when a connection breaks.
    ///
    /// If you drop the future, the request is removed from the lock's queue shortly afterwards. If
    /// the lock is granted in the meantime, the session may keep holding it. Close the session to
    /// release it.
    ///
    /// # Errors
    /// See [`Client::send`]. `lock-held` if the lock was not free in time; `unknown-session` if the
    /// session ended before or during the wait; [`Error::Invalid`] if `wait` is too long. If the
    /// outcome is unknown, the lock may be held: close the session to release it.
    pub async fn acquire_lock(
        &self,
        name: &str,
        session: &str,
        owner: &str,
        mode: LockMode,
        wait: Duration,
    ) -> Result<AcquiredLock, Error> {
        let path = path(&["v1", "locks", name, "acquire"])?;
        let call = |left: Duration| {
            Call::post(path.clone()).json(&AcquireBody {
                session: session.into(),
                owner: Some(owner.into()),
                mode: Some(mode),
                wait: Some(wait_millis(left)),
            })
        };
        self.send_waiting(checked_wait(wait)?, true, &call).await?.json()
    }

    /// Makes a session a candidate in an election, and waits for it to become the leader. The wait
    /// lasts up to `wait`, but no longer than about 10 s.
    ///
    /// Returns the fencing token, or `None` if the session is not the leader yet. In that case the
    /// candidate stays in the queue until it resigns or its session ends. Calling this again with
    /// another `value` updates the published value.
    ///
    /// # Errors
    /// See [`Client::send`]. The session may have become a candidate despite the error.
    pub(super) async fn campaign(
        &self,
        name: &str,
        session: &str,
        value: &str,
        wait: Duration,
    ) -> Result<Option<Revision>, Error> {
        let path = path(&["v1", "elections", name, "campaign"])?;
        let call = |left| {
            let body = CampaignBody {
                session: session.into(),
                value: Some(value.into()),
                wait: Some(wait_millis(left)),
            };
            Call::post(path.clone()).json(&body)
        };
        let response = self.send_waiting(wait.min(LONG_POLL_WAIT), false, &call).await?;
        Ok(response.json::<CampaignView>()?.fencing_token)
    }
}

/// Returns an error if `wait` is longer than a node accepts. The client cannot split a long wait
/// into several requests, because it would lose its place in the lock's queue between them.
pub(super) fn checked_wait(wait: Duration) -> Result<Duration, Error> {
    if wait <= WAIT_MAX.duration() {
        return Ok(wait);
    }
    let [requested, max] = [wait, WAIT_MAX.duration()].map(humantime::format_duration);
    Err(Error::Invalid(format!(
        "invalid-wait: {requested} exceeds the longest wait for a lock, {max}"
    )))
}
