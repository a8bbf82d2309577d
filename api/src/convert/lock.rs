//! Converts lock and election requests into commands.

use std::time::Duration;

use roster_registry::command::{AcquireLock, LeaveQueue, ReleaseLock, Request};
use roster_registry::limits::{CAMPAIGN_VALUE_BYTES_MAX, OWNER_BYTES_MAX};
use roster_registry::lock::{LockOwner, Mode};
use roster_registry::names::{LockKey, Revision};
use roster_wire::lock::{AcquireBody, CampaignBody, ReleaseBody, ResignBody};
use roster_wire::scalar::Integer;
use smol_str::SmolStr;

use super::scalar::wait;
use crate::error::{ApiError, Invalid};
use crate::http::access::SessionIds;

/// A lock request, and how long to wait for the lock.
pub(crate) struct AcquireRequest {
    pub command: AcquireLock,
    pub wait: Duration,
}

pub(crate) fn acquire_request(
    body: AcquireBody,
    lock: LockKey,
    session_ids: SessionIds,
) -> Result<AcquireRequest, ApiError> {
    let wait = body.wait.map(wait).transpose()?.unwrap_or_default();
    let mode = body.mode.unwrap_or_default().into();
    let by = lock_owner(session_ids, &body.session, body.owner.unwrap_or_default())?;
    let waits = !wait.is_zero();
    let request_id = request_id();
    let command = AcquireLock { lock, by, mode, value: "".into(), waits, request_id };
    Ok(AcquireRequest { command, wait })
}

/// Returns a random id for a lock request. After a timeout or disconnect, the request is cancelled
/// by this id. This keeps the cancellation from affecting a later request by the same lock owner.
fn request_id() -> u64 {
    fastrand::u64(1..)
}

pub(crate) fn campaign_request(
    body: CampaignBody,
    lock: LockKey,
    session_ids: SessionIds,
) -> Result<AcquireRequest, ApiError> {
    let value = body.value.unwrap_or_default();
    if value.len() > CAMPAIGN_VALUE_BYTES_MAX {
        let bytes = value.len();
        let max = CAMPAIGN_VALUE_BYTES_MAX;
        return Err(Invalid::new("value", format!("has {bytes} bytes; the limit is {max}")).into());
    }
    let wait = body.wait.map(wait).transpose()?.unwrap_or_default();
    let command = AcquireLock {
        lock,
        by: lock_owner(session_ids, &body.session, SmolStr::default())?,
        mode: Mode::Exclusive,
        value: value.into(),
        // A candidate always joins the queue, even if this HTTP request does not wait.
        waits: true,
        request_id: request_id(),
    };
    Ok(AcquireRequest { command, wait })
}

pub(crate) fn resign(
    body: ResignBody,
    lock: LockKey,
    request: Option<Request>,
    session_ids: SessionIds,
) -> Result<Releasing, ApiError> {
    let ResignBody { fencing_token, session } = body;
    release(ReleaseBody { fencing_token, session, owner: None }, lock, request, session_ids)
}

/// The command that releases a lock or resigns from an election. The holder is identified either by
/// its fencing token, or by its session and owner name.
pub(crate) enum Releasing {
    Token(ReleaseLock),
    Owner(LeaveQueue),
}

/// Builds the command for a release request. If the request has a fencing token, the command
/// releases the lock held under that token. Otherwise it removes the holder or waiter that the
/// `session` and `owner` fields identify.
pub(crate) fn release(
    body: ReleaseBody,
    lock: LockKey,
    request: Option<Request>,
    session_ids: SessionIds,
) -> Result<Releasing, ApiError> {
    let by = lock_owner_if_named(session_ids, body.session, body.owner)?;
    if let Some(fencing_token) = body.fencing_token.map(|Integer(token)| Revision(token)) {
        return Ok(Releasing::Token(ReleaseLock { lock, fencing_token, by, request }));
    }
    let missing = "is missing; specify either fencing_token or session";
    let by = by.ok_or_else(|| Invalid::new("fencing_token", missing))?;
    Ok(Releasing::Owner(LeaveQueue { lock, by, last_request: None, if_acquired: true, request }))
}

/// Builds a [`LockOwner`] from the request's fields `session` and `owner` (a name within the
/// session). Returns `None` if both are absent, and an error if only `owner` is given.
pub(crate) fn lock_owner_if_named(
    session_ids: SessionIds,
    session: Option<SmolStr>,
    owner: Option<SmolStr>,
) -> Result<Option<LockOwner>, ApiError> {
    match (session, owner) {
        (Some(session), owner) => {
            lock_owner(session_ids, &session, owner.unwrap_or_default()).map(Some)
        }
        (None, Some(_)) => Err(Invalid::new("owner", "requires session").into()),
        (None, None) => Ok(None),
    }
}

fn lock_owner(
    session_ids: SessionIds,
    session: &str,
    owner: SmolStr,
) -> Result<LockOwner, ApiError> {
    let session = session_ids.read(session)?;
    if owner.len() > OWNER_BYTES_MAX {
        let bytes = owner.len();
        let max = OWNER_BYTES_MAX;
        return Err(Invalid::new("owner", format!("has {bytes} bytes; the limit is {max}")).into());
    }
    Ok(LockOwner { session, owner })
}
