//! Locks and elections.

use roster_types::names::{Revision, SessionId};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::scalar::{Integer, Millis, Text};

#[cfg(feature = "openapi")]
use crate::schemas::{CandidateValue, Name, OwnerText, SessionText};

/// Maximum number of lock holders listed in a response. Further holders are counted but not listed.
pub const HOLDERS_SHOWN: usize = 100;

/// Maximum number of election candidates listed in a response. Further candidates are counted but
/// not listed.
pub const CANDIDATES_SHOWN: usize = 100;

/// A request for a lock on behalf of a session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(examples(json!({
    "session": "1", "owner": "nightly", "mode": "exclusive", "wait": "10s",
}))))]
pub struct AcquireBody {
    #[cfg_attr(feature = "openapi", schema(value_type = SessionText))]
    pub session: SmolStr,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<OwnerText>))]
    pub owner: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<LockMode>,
    /// Maximum time to wait for the lock, at most 10m [default: 0s].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait: Option<Millis>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum LockMode {
    #[default]
    Exclusive,
    Shared,
}

impl LockMode {
    /// Returns the mode's name as used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Exclusive => "exclusive",
            Self::Shared => "shared",
        }
    }
}

/// A request to make a session a candidate in an election.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CampaignBody {
    #[cfg_attr(feature = "openapi", schema(value_type = SessionText))]
    pub session: SmolStr,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<CandidateValue>))]
    pub value: Option<String>,
    /// Maximum time to wait to be elected, at most 10m [default: 0s].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait: Option<Millis>,
}

/// A request to resign from an election. It names either the leader's fencing token, or the session
/// whose candidacy should end.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ResignBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub fencing_token: Option<Integer<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<SessionText>))]
    pub session: Option<SmolStr>,
}

/// A request to release a lock or to stop waiting for it. It names either the holder's fencing
/// token, or the `session` and `owner` with which the lock was requested.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(as = ReleaseLockBody))]
pub struct ReleaseBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub fencing_token: Option<Integer<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<SessionText>))]
    pub session: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<OwnerText>))]
    pub owner: Option<SmolStr>,
}

/// An acquired lock with its fencing token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AcquiredView {
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub name: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub fencing_token: Revision,
    pub mode: LockMode,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The state of a candidacy, with the fencing token if the candidate is the leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CampaignView {
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub name: String,
    pub leader: bool,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, required))]
    pub fencing_token: Option<Revision>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The response to a request that releases a lock or resigns from an election.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LockChanged {
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub name: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The result of checking a fencing token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CheckView {
    /// True if the fencing token is the current one.
    pub holds: bool,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The response to forcibly releasing a lock or deposing an election's leader. The `broken` field
/// contains the former holders or the former leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BrokenView {
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub name: String,
    pub broken: Vec<LockRequestView>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// A holder or waiter of a lock, or a candidate in an election.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LockRequestView {
    #[cfg_attr(feature = "openapi", schema(value_type = SessionText))]
    pub session: Text<SessionId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<LockMode>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The fencing token of the lock holder or election leader. Null if the request is still
    /// waiting.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, required))]
    pub fencing_token: Option<Revision>,
}

/// A lock with its holders and the number of waiters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LockView {
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub name: String,
    pub holders: Vec<LockRequestView>,
    /// Number of holders.
    pub holding: usize,
    /// Number of waiters.
    pub waiting: usize,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// An election with its leader, the value that the leader publishes, and the next candidates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ElectionView {
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub name: String,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<SessionText>, required))]
    pub leader: Option<Text<SessionId>>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub value: Option<String>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, required))]
    pub fencing_token: Option<Revision>,
    /// The candidates in the order of the queue, without the leader.
    pub candidates: Vec<CandidateView>,
    pub waiting: usize,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// A candidate that is waiting to become the leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CandidateView {
    #[cfg_attr(feature = "openapi", schema(value_type = SessionText))]
    pub session: Text<SessionId>,
    pub value: String,
}

/// A lock that a session holds or waits for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HeldLockView {
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub name: String,
    pub owner: String,
    pub mode: LockMode,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, required))]
    pub fencing_token: Option<Revision>,
}

/// A session's participation in an election, either as the leader or as a candidate.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CandidacyView {
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub name: String,
    pub value: String,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, required))]
    pub fencing_token: Option<Revision>,
}
