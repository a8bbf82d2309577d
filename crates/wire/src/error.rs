//! Error codes, and the body of an error response.

use std::fmt;

use http::StatusCode;
use roster_types::names::{Incarnation, Revision};
use serde::{Deserialize, Serialize};
use smol_str::{SmolStr, format_smolstr};

#[cfg(feature = "openapi")]
use utoipa::openapi::Ref;

const INVALID_PREFIX: &str = "invalid-";

macro_rules! codes {
    ($($(#[doc = $meaning:literal])+ $name:ident $($set:ident)? = $word:literal, $status:ident;)*) => {
        /// The machine-readable code of an error. This table is the single source of error codes:
        /// error responses and the OpenAPI document are generated from it, and clients match on it.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(from = "SmolStr", into = "SmolStr")]
        pub enum Code {
            /// A field, parameter or header has an invalid value. Holds the full code, as built by
            /// [`Code::invalid`].
            Invalid(SmolStr),
            $($(#[doc = $meaning])+ $name,)*
            /// A code that this version does not know, for example one sent by a newer node.
            Other(SmolStr),
        }

        /// Bit masks for the error codes. Each code uses the bit that matches its index in
        /// [`Code::ALL`]. A handler's OpenAPI annotation combines the masks with `|` to declare the
        /// errors that the handler can return.
        #[cfg(feature = "openapi")]
        pub mod sets {
            #[expect(dead_code, reason = "no operation declares `method-not-allowed`")]
            enum Position {
                Invalid,
                $($name,)*
            }

            pub const INVALID: u64 = 1 << Position::Invalid as u64;
            $($(pub const $set: u64 = 1 << Position::$name as u64;)?)*
        }

        impl From<SmolStr> for Code {
            fn from(word: SmolStr) -> Self {
                match word.as_str() {
                    $($word => Self::$name,)*
                    other if other.starts_with(INVALID_PREFIX) => Self::Invalid(word),
                    _ => Self::Other(word),
                }
            }
        }

        impl Code {
            /// All known codes. The codes for invalid fields are represented by a single
            /// placeholder entry, `invalid-<field>`.
            pub const ALL: &[Self] =
                &[Self::Invalid(SmolStr::new_static("invalid-<field>")), $(Self::$name),*];

            /// Returns the code as it appears in responses.
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$name => $word,)*
                    Self::Invalid(word) | Self::Other(word) => word,
                }
            }

            /// Returns the human-readable explanation of the code.
            pub fn meaning(&self) -> &'static str {
                match self {
                    $(Self::$name => concat!($($meaning),+).trim_ascii(),)*
                    Self::Invalid(_) => {
                        "A field, parameter or header has an invalid value; `errors` says which and why."
                    }
                    Self::Other(_) => "This version of Roster does not recognize this error code.",
                }
            }

            /// Returns the HTTP status of the errors with this code.
            pub fn status(&self) -> StatusCode {
                match self {
                    $(Self::$name => StatusCode::$status,)*
                    Self::Invalid(_) => StatusCode::BAD_REQUEST,
                    Self::Other(_) => StatusCode::INTERNAL_SERVER_ERROR,
                }
            }
        }
    };
}

codes! {
    /// The body could not be parsed as its content type, or did not arrive completely.
    Malformed MALFORMED = "malformed", BAD_REQUEST;
    /// The request has an unknown field or query parameter.
    UnknownField UNKNOWN_FIELD = "unknown-field", BAD_REQUEST;
    /// The request has no token, or one that is not valid.
    Unauthenticated UNAUTHENTICATED = "unauthenticated", UNAUTHORIZED;
    /// The token is missing a required grant, which `detail` names.
    Forbidden FORBIDDEN = "forbidden", FORBIDDEN;
    /// The app does not exist.
    UnknownApp UNKNOWN_APP = "unknown-app", NOT_FOUND;
    /// No live instance has this id.
    UnknownInstance UNKNOWN_INSTANCE = "unknown-instance", NOT_FOUND;
    /// The session does not exist. Also returned for a private session, which is created
    /// automatically for a single instance and cannot be accessed directly.
    UnknownSession UNKNOWN_SESSION = "unknown-session", NOT_FOUND;
    /// The host is unknown. A host is known while an agent runs on it, for 3 days after that, and
    /// while it is drained (taken out of service).
    UnknownHost UNKNOWN_HOST = "unknown-host", NOT_FOUND;
    /// No operator has overridden the instance's state with `draining` or `maintenance`.
    UnknownOverride UNKNOWN_OVERRIDE = "unknown-override", NOT_FOUND;
    /// The app has no such document.
    UnknownDocument UNKNOWN_DOCUMENT = "unknown-document", NOT_FOUND;
    /// The key does not exist.
    UnknownKey UNKNOWN_KEY = "unknown-key", NOT_FOUND;
    /// The app has no ring.
    NoRing NO_RING = "no-ring", NOT_FOUND;
    /// The shard set does not exist.
    UnknownShardSet UNKNOWN_SHARD_SET = "unknown-shard-set", NOT_FOUND;
    /// The shard set has no such shard.
    UnknownShard UNKNOWN_SHARD = "unknown-shard", NOT_FOUND;
    /// The shard set has no scaling policy.
    NoScaling NO_SCALING = "no-scaling", NOT_FOUND;
    /// The lock has neither a holder nor waiters.
    UnknownLock UNKNOWN_LOCK = "unknown-lock", NOT_FOUND;
    /// The election has neither a leader nor candidates.
    UnknownElection UNKNOWN_ELECTION = "unknown-election", NOT_FOUND;
    /// The cluster has no node with this id.
    UnknownNode UNKNOWN_NODE = "unknown-node", NOT_FOUND;
    /// There is no token with this name.
    UnknownToken UNKNOWN_TOKEN = "unknown-token", NOT_FOUND;
    /// No node has an open name watch of this subscriber that expects this `sequence`.
    UnknownWatch UNKNOWN_WATCH = "unknown-watch", NOT_FOUND;
    /// No route matches this path.
    UnknownRoute UNKNOWN_ROUTE = "unknown-route", NOT_FOUND;
    /// The path does not support this method; the `Allow` header lists the supported ones.
    MethodNotAllowed = "method-not-allowed", METHOD_NOT_ALLOWED;
    /// The app still has instances or documents; use `cascade=true` to delete them as well.
    AppNotEmpty APP_NOT_EMPTY = "app-not-empty", CONFLICT;
    /// The app cannot be deleted: it provides the workers for the shard set named in `detail`.
    AppInUse APP_IN_USE = "app-in-use", CONFLICT;
    /// The apps named in `detail` have too few healthy instances now for this drain or maintenance.
    BelowMinAvailable BELOW_MIN_AVAILABLE = "below-min-available", CONFLICT;
    /// An app named in `detail` has too few instances ever to allow this drain or maintenance.
    TooFewInstances TOO_FEW_INSTANCES = "too-few-instances", CONFLICT;
    /// The instance named in `detail` has sent no heartbeat in time, so its host was not resumed.
    NoHeartbeat NO_HEARTBEAT = "no-heartbeat", CONFLICT;
    /// Another request has set a drain or maintenance while this one was waiting, so nothing was changed.
    OverrideChanged OVERRIDE_CHANGED = "override-changed", CONFLICT;
    /// The instance was replaced by a newer incarnation, given in `incarnation`.
    StaleIncarnation STALE_INCARNATION = "stale-incarnation", CONFLICT;
    /// Another app uses this instance's address, so the instance must send its own heartbeats.
    AddressReused ADDRESS_REUSED = "address-reused", CONFLICT;
    /// The ring has a different epoch than the request expects; `epoch` holds the current one.
    StaleEpoch STALE_EPOCH = "stale-epoch", CONFLICT;
    /// The fencing token is outdated; `fencing_token` holds the current one, if any.
    StaleToken STALE_TOKEN = "stale-fencing-token", CONFLICT;
    /// The worker cannot take the shards: it is not up, or it would exceed `max_per_worker`.
    WorkerUnavailable WORKER_UNAVAILABLE = "worker-unavailable", CONFLICT;
    /// The worker does not hold the shard named in `detail`, or the session does not hold the key.
    NotHolder NOT_HOLDER = "not-holder", CONFLICT;
    /// The request needs a setting that the shard set does not have; `detail` names it.
    SettingRequired SETTING_REQUIRED = "setting-required", CONFLICT;
    /// The lock was not acquired: another owner holds it, or the request was withdrawn.
    LockHeld LOCK_HELD = "lock-held", CONFLICT;
    /// The key was not acquired: another session holds it, or it cannot be acquired yet; see `detail`.
    KeyHeld KEY_HELD = "key-held", CONFLICT;
    /// The host runs an agent, so it cannot be registered or forgotten.
    HostHasAgent HOST_HAS_AGENT = "host-has-agent", CONFLICT;
    /// The cluster would lose quorum after this change, or after one more node fails; see `detail`.
    QuorumAtRisk QUORUM_AT_RISK = "quorum-at-risk", CONFLICT;
    /// The node cannot lead: it is a non-voter, drained, stopping or lagging, or its disk is full.
    CannotLead CANNOT_LEAD = "cannot-lead", CONFLICT;
    /// The cluster version is too old; upgrade all nodes, then run `roster cluster upgrade`.
    NeedsUpgrade NEEDS_UPGRADE = "needs-upgrade", CONFLICT;
    /// The requested revisions are no longer retained; continue from `restart_from`.
    Compacted COMPACTED = "compacted", GONE;
    /// The object has changed since the revision in `If-Match`, or does not exist.
    PreconditionFailed PRECONDITION_FAILED = "precondition-failed", PRECONDITION_FAILED;
    /// The app already exists.
    AppExists APP_EXISTS = "app-exists", PRECONDITION_FAILED;
    /// The instance already exists.
    InstanceExists INSTANCE_EXISTS = "instance-exists", PRECONDITION_FAILED;
    /// The document already exists.
    DocumentExists DOCUMENT_EXISTS = "document-exists", PRECONDITION_FAILED;
    /// The key already exists.
    KeyExists KEY_EXISTS = "key-exists", PRECONDITION_FAILED;
    /// The app already has a ring.
    RingExists RING_EXISTS = "ring-exists", PRECONDITION_FAILED;
    /// The shard set already exists.
    ShardSetExists SHARD_SET_EXISTS = "shard-set-exists", PRECONDITION_FAILED;
    /// The token already exists.
    TokenExists TOKEN_EXISTS = "token-exists", PRECONDITION_FAILED;
    /// The request body or the result is too large; `detail` gives the limit.
    TooLarge TOO_LARGE = "too-large", PAYLOAD_TOO_LARGE;
    /// This operation does not accept the body's content type.
    ContentType CONTENT_TYPE = "invalid-content-type", UNSUPPORTED_MEDIA_TYPE;
    /// The idempotency key was already used for a different request.
    KeyReused KEY_REUSED = "key-reused", UNPROCESSABLE_ENTITY;
    /// A limit is reached, such as a quota of the token; `detail` says which.
    RateLimited RATE_LIMITED = "rate-limited", TOO_MANY_REQUESTS;
    /// No leader is known or reachable.
    NoLeader NO_LEADER = "no-leader", SERVICE_UNAVAILABLE;
    /// This node cannot serve the request yet, or is shutting down.
    NotReady NOT_READY = "not-ready", SERVICE_UNAVAILABLE;
    /// Too many requests are waiting, or too many connections are open.
    Overloaded OVERLOADED = "overloaded", SERVICE_UNAVAILABLE;
    /// Writes are rejected because this node, or too many other nodes, are low on disk space.
    ReadOnly READ_ONLY = "read-only", SERVICE_UNAVAILABLE;
    /// The request timed out; for a write, `outcome` says whether it may still take effect.
    Timeout TIMEOUT = "timeout", GATEWAY_TIMEOUT;
}

impl Code {
    /// Returns the code `invalid-<field>`.
    pub fn invalid(field: &str) -> Self {
        Self::Invalid(format_smolstr!("{INVALID_PREFIX}{field}"))
    }

    /// Returns whether the code says that an object, such as an app or a lock, does not exist.
    pub fn is_unknown_object(&self) -> bool {
        matches!(
            self,
            Self::UnknownApp
                | Self::UnknownInstance
                | Self::UnknownSession
                | Self::UnknownHost
                | Self::UnknownOverride
                | Self::UnknownDocument
                | Self::UnknownShardSet
                | Self::UnknownShard
                | Self::UnknownLock
                | Self::UnknownElection
                | Self::UnknownNode
                | Self::UnknownToken
        )
    }
}

impl From<Code> for SmolStr {
    fn from(code: Code) -> Self {
        code.as_str().into()
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The effect that a failed write may have had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The write has not taken effect and never will.
    #[serde(rename = "none")]
    Nothing,
    /// The write may have taken effect, or may still do so. Unrecognized values deserialize to
    /// this.
    #[serde(rename = "unknown", other)]
    Unknown,
}

impl Outcome {
    /// Returns the outcome's name as used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Nothing => "none",
            Self::Unknown => "unknown",
        }
    }
}

/// An error, as an RFC 9457 problem document with additional members.
//
// A client needs only `code`, `outcome` and `retryable` to decide what to do next, so the other
// members are optional when deserializing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Problem, examples(json!({
    "type": "urn:roster:problem:unknown-app", "title": "unknown app", "status": 404,
    "detail": "there is no app \"pay\"", "code": "unknown-app", "outcome": "none", "retryable": false,
    "leader": "2", "revision": 812, "request_id": "7c1f0e", "errors": [],
}))))]
pub struct ProblemDocument {
    #[serde(rename = "type", default)]
    #[cfg_attr(feature = "openapi", schema(required))]
    pub kind: String,
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(required))]
    pub title: String,
    /// The HTTP status.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(required))]
    pub status: u16,
    /// A human-readable description of the error and of what to do about it.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(required))]
    pub detail: String,
    #[cfg_attr(feature = "openapi", schema(schema_with = any_code))]
    pub code: Code,
    pub outcome: Outcome,
    /// True if the same request may succeed later.
    pub retryable: bool,
    /// The leader's node id, null if none is known.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub leader: Option<String>,
    /// The revision at which the request was rejected, or at which it read the state. If neither
    /// applies, this is the node's last applied revision.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = u64, required))]
    pub revision: Revision,
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(required))]
    pub request_id: String,
    /// The instance's current incarnation (the revision at which its registration began). Only in
    /// the errors `stale-incarnation` and `instance-exists`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub incarnation: Option<Incarnation>,
    /// The ring's current epoch (the revision of its last change). Present only in `stale-epoch`
    /// errors.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub epoch: Option<Revision>,
    /// The current fencing token. Only in errors about locks and elections.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub fencing_token: Option<Revision>,
    /// The revision from which to continue. Present only if the error code is `compacted`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub restart_from: Option<Revision>,
    /// The checks that have failed. Only in the response of `/readyz`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_checks: Vec<CheckName>,
    /// The fields, parameters or headers that are invalid.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(required))]
    pub errors: Vec<FieldError>,
}

/// The name of a readiness check that `/readyz` runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum CheckName {
    Cluster,
    Leader,
    CaughtUp,
    Disk,
    State,
    InService,
    /// A check that this version does not know, reported by a newer node.
    #[serde(other)]
    Other,
}

impl CheckName {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Leader => "leader",
            Self::CaughtUp => "caught_up",
            Self::Disk => "disk",
            Self::State => "state",
            Self::InService => "in_service",
            Self::Other => "other",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FieldError {
    pub field: String,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub code: Code,
    pub detail: String,
}

/// Returns a reference to the OpenAPI schema that lists all error codes. The API
/// defines that schema.
#[cfg(feature = "openapi")]
fn any_code() -> Ref {
    Ref::from_schema_name("Code")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_and_unknown_codes_round_trip() {
        for code in Code::ALL.iter().chain(&[Code::invalid("ttl"), Code::Other("new".into())]) {
            let json = serde_json::to_string(code).expect("encodes");
            assert_eq!(json, format!("\"{code}\""));
            assert_eq!(serde_json::from_str::<Code>(&json).expect("decodes"), *code);
        }
    }
}
