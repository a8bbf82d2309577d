//! Locks and elections.

use std::time::Duration;

use roster_registry::command::{AcquireLock, Command, LeaveQueue, ReleaseLock, Request};
use roster_registry::limits::{CAMPAIGN_VALUE_BYTES_MAX, OWNER_BYTES_MAX};
use roster_registry::lock::{LockOwner, LockQueue, LockRequest, Mode};
use roster_registry::names::{LockKey, LockKind, LockName, Revision, SessionId};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use utoipa::ToSchema;

use super::scalar::{Integer, Millis, Text, wait};
use crate::error::{ApiError, Invalid};
use crate::http::access::SessionIds;
use crate::openapi::schemas::{CandidateValue, Name, OwnerText, SessionText};

/// Maximum number of a lock's holders that an answer lists. The rest are only counted.
const HOLDERS_SHOWN: usize = 100;

/// Maximum number of an election's candidates that an answer lists. The rest are only counted.
const CANDIDATES_SHOWN: usize = 100;

/// A request for a lock on behalf of a session.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({
    "session": "1", "owner": "nightly", "mode": "exclusive", "wait": "10s",
})))]
pub(crate) struct AcquireBody {
    #[schema(value_type = SessionText)]
    session: SmolStr,
    #[schema(value_type = Option<OwnerText>)]
    owner: Option<SmolStr>,
    mode: Option<LockModeField>,
    /// Maximum time to wait for the lock, at most 10m [default: 0s].
    wait: Option<Millis>,
}

#[derive(Clone, Copy, Default, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = LockMode)]
enum LockModeField {
    #[default]
    Exclusive,
    Shared,
}

/// A lock request, and how long to wait for the lock.
pub(crate) struct AcquireRequest {
    pub command: AcquireLock,
    pub wait: Duration,
}

impl AcquireBody {
    pub fn into_acquire_request(
        self,
        lock: LockKey,
        session_ids: SessionIds,
    ) -> Result<AcquireRequest, ApiError> {
        let wait = self.wait.map(wait).transpose()?.unwrap_or_default();
        let mode = match self.mode.unwrap_or_default() {
            LockModeField::Exclusive => Mode::Exclusive,
            LockModeField::Shared => Mode::Shared,
        };
        let by = lock_owner(session_ids, &self.session, self.owner.unwrap_or_default())?;
        let (waits, request_id) = (!wait.is_zero(), request_id());
        let command = AcquireLock { lock, by, mode, value: "".into(), waits, request_id };
        Ok(AcquireRequest { command, wait })
    }
}

/// Returns a random id for a lock request. The command that cancels the request after a timeout or
/// disconnect names this id, so that it cannot cancel a later request of the same owner.
fn request_id() -> u64 {
    fastrand::u64(1..)
}

/// The candidacy of a session.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct CampaignBody {
    #[schema(value_type = SessionText)]
    session: SmolStr,
    #[schema(value_type = Option<CandidateValue>)]
    value: Option<String>,
    /// Maximum time to wait for the leadership, at most 10m [default: 0s].
    wait: Option<Millis>,
}

impl CampaignBody {
    pub fn into_acquire_request(
        self,
        lock: LockKey,
        session_ids: SessionIds,
    ) -> Result<AcquireRequest, ApiError> {
        let value = self.value.unwrap_or_default();
        if value.len() > CAMPAIGN_VALUE_BYTES_MAX {
            let (bytes, max) = (value.len(), CAMPAIGN_VALUE_BYTES_MAX);
            return Err(
                Invalid::new("value", format!("has {bytes} bytes; the limit is {max}")).into()
            );
        }
        let wait = self.wait.map(wait).transpose()?.unwrap_or_default();
        let command = AcquireLock {
            lock,
            by: lock_owner(session_ids, &self.session, SmolStr::default())?,
            mode: Mode::Exclusive,
            value: value.into(),
            // A candidate always joins the queue, even if this HTTP request does not wait.
            waits: true,
            request_id: request_id(),
        };
        Ok(AcquireRequest { command, wait })
    }
}

/// A request to resign from an election. It names either the leader's fencing token, or the session
/// whose candidacy should end.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ResignBody {
    #[schema(value_type = Option<u64>)]
    fencing_token: Option<Integer<u64>>,
    #[schema(value_type = Option<SessionText>)]
    session: Option<SmolStr>,
}

impl ResignBody {
    pub fn into_command(
        self,
        lock: LockKey,
        request: Option<Request>,
        session_ids: SessionIds,
    ) -> Result<Command, ApiError> {
        let Self { fencing_token, session } = self;
        ReleaseBody { fencing_token, session, owner: None }.into_command(lock, request, session_ids)
    }
}

/// A request to release a lock or to stop waiting for it. It names either the holder's fencing
/// token, or the `session` and `owner` with which the lock was requested.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = ReleaseLockBody)]
pub(crate) struct ReleaseBody {
    #[schema(value_type = Option<u64>)]
    fencing_token: Option<Integer<u64>>,
    #[schema(value_type = Option<SessionText>)]
    session: Option<SmolStr>,
    #[schema(value_type = Option<OwnerText>)]
    owner: Option<SmolStr>,
}

impl ReleaseBody {
    /// Returns the command for this request. With a fencing token, the command releases the lock.
    /// Without one, it removes the request of `session` and `owner` from the lock's queue, whether
    /// that request holds the lock or waits for it.
    pub fn into_command(
        self,
        lock: LockKey,
        request: Option<Request>,
        session_ids: SessionIds,
    ) -> Result<Command, ApiError> {
        let by = lock_owner_if_named(session_ids, self.session, self.owner)?;
        if let Some(fencing_token) = self.fencing_token.map(|Integer(token)| Revision(token)) {
            return Ok(Command::ReleaseLock(ReleaseLock { lock, fencing_token, by, request }));
        }
        let missing = "is missing: give it, or the session that releases";
        let by = by.ok_or_else(|| Invalid::new("fencing_token", missing))?;
        Ok(Command::LeaveQueue(LeaveQueue {
            lock,
            by,
            last_request: None,
            if_acquired: true,
            request,
        }))
    }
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
        let (bytes, max) = (owner.len(), OWNER_BYTES_MAX);
        return Err(Invalid::new("owner", format!("has {bytes} bytes; the limit is {max}")).into());
    }
    Ok(LockOwner { session, owner })
}

/// An acquired lock with its fencing token.
#[derive(Serialize, ToSchema)]
pub(crate) struct AcquiredView<'a> {
    #[schema(value_type = Name)]
    pub name: &'a LockName,
    pub fencing_token: u64,
    #[schema(value_type = LockModeField)]
    pub mode: &'static str,
    pub revision: u64,
}

/// The state of a candidacy, with the fencing token if it leads.
#[derive(Serialize, ToSchema)]
pub(crate) struct CampaignView<'a> {
    #[schema(value_type = Name)]
    pub name: &'a LockName,
    pub leader: bool,
    #[schema(required)]
    pub fencing_token: Option<u64>,
    pub revision: u64,
}

/// The answer to a release or a resignation.
#[derive(Serialize, ToSchema)]
pub(crate) struct LockChanged<'a> {
    #[schema(value_type = Name)]
    pub name: &'a LockName,
    pub revision: u64,
}

/// The result of checking a fencing token.
#[derive(Serialize, ToSchema)]
pub(crate) struct CheckView {
    /// True if the fencing token is the current one.
    pub holds: bool,
    pub revision: u64,
}

/// The answer to forcibly releasing a lock or deposing an election's leader. `broken` lists the
/// former holders or the former leader.
#[derive(Serialize, ToSchema)]
pub(crate) struct BrokenView<'a> {
    #[schema(value_type = Name)]
    pub name: &'a LockName,
    pub broken: Vec<LockRequestView<'a>>,
    pub revision: u64,
}

/// A holder or waiter of a lock, or a candidate in an election.
#[derive(Serialize, ToSchema)]
pub(crate) struct LockRequestView<'a> {
    #[schema(value_type = SessionText)]
    session: Text<SessionId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<LockModeField>)]
    mode: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    /// The holder's or leader's fencing token; null for a request that still waits.
    #[schema(required)]
    fencing_token: Option<u64>,
}

impl<'a> LockRequestView<'a> {
    pub fn new(kind: LockKind, lock_request: &'a LockRequest) -> Self {
        let session = Text(lock_request.by.session);
        let fencing_token = lock_request.fencing_token.map(|fencing_token| fencing_token.0);
        let (owner, mode, value) = match kind {
            LockKind::Lock => {
                (Some(lock_request.by.owner.as_str()), Some(lock_request.mode.as_str()), None)
            }
            LockKind::Election => (None, None, Some(&*lock_request.value)),
        };
        Self { session, owner, mode, value, fencing_token }
    }
}

/// A lock with its holders and the number of waiters.
#[derive(Serialize, ToSchema)]
pub(crate) struct LockView<'a> {
    #[schema(value_type = Name)]
    name: &'a LockName,
    holders: Vec<LockRequestView<'a>>,
    /// Number of holders.
    holding: usize,
    /// Number of waiters.
    waiting: usize,
    revision: u64,
}

impl<'a> LockView<'a> {
    pub fn new(name: &'a LockName, lock: &'a LockQueue) -> Self {
        let shown = lock.holders().take(HOLDERS_SHOWN);
        Self {
            name,
            holders: shown
                .map(|lock_request| LockRequestView::new(LockKind::Lock, lock_request))
                .collect(),
            holding: lock.holding(),
            waiting: lock.waiting(),
            revision: lock.revision.0,
        }
    }
}

/// An election with its leader, the value that the leader publishes, and the next candidates.
#[derive(Serialize, ToSchema)]
pub(crate) struct ElectionView<'a> {
    #[schema(value_type = Name)]
    name: &'a LockName,
    #[schema(value_type = Option<SessionText>, required)]
    leader: Option<Text<SessionId>>,
    #[schema(required)]
    value: Option<&'a str>,
    #[schema(required)]
    fencing_token: Option<u64>,
    /// The candidates in the order of the queue, without the leader.
    candidates: Vec<CandidateView<'a>>,
    waiting: usize,
    revision: u64,
}

/// A candidate that does not lead.
#[derive(Serialize, ToSchema)]
struct CandidateView<'a> {
    #[schema(value_type = SessionText)]
    session: Text<SessionId>,
    value: &'a str,
}

impl<'a> ElectionView<'a> {
    pub fn new(name: &'a LockName, lock: &'a LockQueue) -> Self {
        let candidates = lock.waiters().take(CANDIDATES_SHOWN).map(|candidate| CandidateView {
            session: Text(candidate.by.session),
            value: &candidate.value,
        });
        Self { candidates: candidates.collect(), ..Self::without_candidates(name, lock) }
    }

    /// Creates the view of an election without its candidates, for the list of elections.
    pub fn without_candidates(name: &'a LockName, lock: &'a LockQueue) -> Self {
        let leader = lock.holders().next();
        Self {
            name,
            leader: leader.map(|leader| Text(leader.by.session)),
            value: leader.map(|leader| &*leader.value),
            fencing_token: leader.and_then(|leader| leader.fencing_token).map(|token| token.0),
            candidates: Vec::new(),
            waiting: lock.waiting(),
            revision: lock.revision.0,
        }
    }
}

/// A lock that a session holds or waits for.
#[derive(Serialize, ToSchema)]
pub(crate) struct HeldLockView<'a> {
    #[schema(value_type = Name)]
    pub name: &'a LockName,
    pub owner: &'a str,
    #[schema(value_type = LockModeField)]
    pub mode: &'static str,
    #[schema(required)]
    pub fencing_token: Option<u64>,
}

/// An election in which a session leads or is a candidate.
#[derive(Serialize, ToSchema)]
pub(crate) struct CandidacyView<'a> {
    #[schema(value_type = Name)]
    pub name: &'a LockName,
    pub value: &'a str,
    #[schema(required)]
    pub fencing_token: Option<u64>,
}
