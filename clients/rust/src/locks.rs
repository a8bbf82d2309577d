//! The calls that queue for a lock or an election.

use std::time::Duration;

use roster_registry::names::Revision;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::Client;
use crate::error::Error;
use crate::request::{Call, path};
use crate::ring::LONG_POLL_WAIT;
use crate::watch::wait_text;

/// Longest wait that a node accepts for a lock.
const WAIT_MAX: Duration = Duration::from_secs(10 * 60);

/// The mode of a lock request: exclusive, or shared with other holders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockMode {
    /// One holder.
    #[default]
    Exclusive,
    /// Any number of holders that all use this mode.
    Shared,
}

/// A lock that was acquired.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct AcquiredLock {
    /// The revision in which the lock was acquired, which is its fencing token: later holders have
    /// a larger one. Send it along with every external side effect.
    pub fencing_token: Revision,
    /// The mode in which it is held.
    pub mode: LockMode,
    /// The cluster's revision at which the node found the lock to be held by the caller.
    pub revision: Revision,
}

#[derive(Deserialize)]
struct Campaigned {
    fencing_token: Option<Revision>,
}

impl Client {
    /// Acquires a lock for a session, and waits up to `wait` for it, at most 10 minutes. Waiters
    /// get the lock in the order of their requests. `owner` distinguishes several holders within
    /// one session. Closing the session releases the lock.
    ///
    /// A repeated call with the same session and owner keeps its place in the queue. If that owner
    /// already holds the lock, the call returns the same fencing token. The client relies on this
    /// to repeat the call when a connection breaks.
    ///
    /// If you drop the future, the request soon leaves the queue. A lock that is granted before that
    /// may stay held: close the session to release it.
    ///
    /// # Errors
    /// See [`Client::send`]. `lock-held` if the lock was not free in time; `unknown-session`, also
    /// if the session ended during the wait; [`Error::Invalid`] if `wait` is too long. If the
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
            Call::post(path.clone()).json(&json!({
                "session": session, "owner": owner, "mode": mode, "wait": wait_text(left),
            }))
        };
        self.send_waiting(checked_wait(wait)?, true, call).await?.json()
    }

    /// Makes a session a candidate in an election and waits up to `wait`, but at most about 10 s,
    /// until it leads. Returns its fencing token, or `None` if it does not lead yet; then it stays
    /// in the queue until it resigns or its session ends. Repeating the call with another value
    /// changes the value.
    ///
    /// # Errors
    /// See [`Client::send`]. The session may have become a candidate nevertheless.
    pub(super) async fn campaign(
        &self,
        name: &str,
        session: &str,
        value: &str,
        wait: Duration,
    ) -> Result<Option<Revision>, Error> {
        let path = path(&["v1", "elections", name, "campaign"])?;
        let call = |left| {
            let body = json!({"session": session, "value": value, "wait": wait_text(left)});
            Call::post(path.clone()).json(&body)
        };
        let answer = self.send_waiting(wait.min(LONG_POLL_WAIT), false, call).await?;
        Ok(answer.json::<Campaigned>()?.fencing_token)
    }
}

/// Returns an error if `wait` is longer than a node accepts. The client cannot split a long wait
/// into several requests, because it would lose its place in the lock's queue between them.
pub(super) fn checked_wait(wait: Duration) -> Result<Duration, Error> {
    if wait <= WAIT_MAX {
        return Ok(wait);
    }
    let [asked, most] = [wait, WAIT_MAX].map(humantime::format_duration);
    Err(Error::Invalid(format!(
        "invalid-wait: {asked} exceeds the longest wait for a lock, {most}"
    )))
}
