//! Errors: their codes, and the body of an error answer.

use http::StatusCode;
use roster_registry::names::{Incarnation, Revision};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa::openapi::Ref;

macro_rules! codes {
    ($(#[doc = $meaning:literal] $name:ident $($set:ident)? = $word:literal, $status:ident;)*) => {
        /// The machine-readable code of an error. This table is the only list of them: both error
        /// answers and the OpenAPI document are generated from it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $(#[doc = $meaning] $name,)*
        }

        /// One bit mask per code. A handler's OpenAPI annotation combines the masks with `|` to
        /// declare the errors that the handler can return.
        pub mod sets {
            use super::Code;

            $($(pub const $set: u64 = 1 << Code::$name as u64;)?)*
        }

        impl Code {
            /// All codes.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The code as it appears in answers. In `invalid-<field>`, the name of the invalid
            /// field replaces `<field>`.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => $word,)*
                }
            }

            /// Returns the human-readable explanation of the code.
            pub fn meaning(self) -> &'static str {
                match self {
                    $(Self::$name => $meaning.trim_ascii(),)*
                }
            }

            /// Returns the HTTP status of the errors with this code.
            pub fn status(self) -> StatusCode {
                match self {
                    $(Self::$name => StatusCode::$status,)*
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
    /// A field, parameter or header has an invalid value; `errors` says which and why.
    Invalid INVALID = "invalid-<field>", BAD_REQUEST;
    /// The request has no token, or one that is not valid.
    Unauthenticated UNAUTHENTICATED = "unauthenticated", UNAUTHORIZED;
    /// The token lacks a grant, which `detail` names.
    Forbidden FORBIDDEN = "forbidden", FORBIDDEN;
    /// The app does not exist.
    UnknownApp UNKNOWN_APP = "unknown-app", NOT_FOUND;
    /// No live instance has this id.
    UnknownInstance UNKNOWN_INSTANCE = "unknown-instance", NOT_FOUND;
    /// The session does not exist, or was created automatically for a single instance.
    UnknownSession UNKNOWN_SESSION = "unknown-session", NOT_FOUND;
    /// The instance has no override that sets it to `draining` or `maintenance`.
    UnknownOverride UNKNOWN_OVERRIDE = "unknown-override", NOT_FOUND;
    /// The app has no such document.
    UnknownDocument UNKNOWN_DOCUMENT = "unknown-document", NOT_FOUND;
    /// The app has no ring.
    NoRing NO_RING = "no-ring", NOT_FOUND;
    /// The shard set does not exist.
    UnknownShardSet UNKNOWN_SHARD_SET = "unknown-shard-set", NOT_FOUND;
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
    /// No route matches this path.
    UnknownRoute UNKNOWN_ROUTE = "unknown-route", NOT_FOUND;
    /// The path does not support this method; the `Allow` header lists the supported ones.
    MethodNotAllowed = "method-not-allowed", METHOD_NOT_ALLOWED;
    /// The app has instances or documents, and `cascade=true` is not set.
    AppNotEmpty APP_NOT_EMPTY = "app-not-empty", CONFLICT;
    /// The app provides the workers of a shard set, which `detail` names.
    AppInUse APP_IN_USE = "app-in-use", CONFLICT;
    /// The instance was replaced by a newer incarnation, given in `incarnation`.
    StaleIncarnation STALE_INCARNATION = "stale-incarnation", CONFLICT;
    /// Only the instance itself may send its heartbeats: another app has registered its address.
    AddressReused ADDRESS_REUSED = "address-reused", CONFLICT;
    /// The ring is not at the requested epoch (revision of its last change), but at `epoch`.
    StaleEpoch STALE_EPOCH = "stale-epoch", CONFLICT;
    /// The fencing token is outdated; `fencing_token` has the current one, if there is one.
    StaleToken STALE_TOKEN = "stale-fencing-token", CONFLICT;
    /// Another owner holds the lock (`fencing_token` is its token), or the request left the queue.
    LockHeld LOCK_HELD = "lock-held", CONFLICT;
    /// The change would leave no working majority, at once or if one more node fails; see `detail`.
    QuorumAtRisk QUORUM_AT_RISK = "quorum-at-risk", CONFLICT;
    /// The chosen node is a non-voter, drained, stopping or catching up, or its disk is full.
    CannotLead CANNOT_LEAD = "cannot-lead", CONFLICT;
    /// Install this node's version of Roster on all nodes, then run `roster cluster upgrade`.
    NeedsUpgrade NEEDS_UPGRADE = "needs-upgrade", CONFLICT;
    /// The requested revisions are no longer kept; continue from `restart_from`.
    Compacted COMPACTED = "compacted", GONE;
    /// The object has changed since the revision in `If-Match`, or does not exist.
    PreconditionFailed PRECONDITION_FAILED = "precondition-failed", PRECONDITION_FAILED;
    /// The app already exists.
    AppExists APP_EXISTS = "app-exists", PRECONDITION_FAILED;
    /// The instance already exists.
    InstanceExists INSTANCE_EXISTS = "instance-exists", PRECONDITION_FAILED;
    /// The document already exists.
    DocumentExists DOCUMENT_EXISTS = "document-exists", PRECONDITION_FAILED;
    /// The app already has a ring.
    RingExists RING_EXISTS = "ring-exists", PRECONDITION_FAILED;
    /// The shard set already exists.
    ShardSetExists SHARD_SET_EXISTS = "shard-set-exists", PRECONDITION_FAILED;
    /// The token already exists.
    TokenExists TOKEN_EXISTS = "token-exists", PRECONDITION_FAILED;
    /// The body or the requested result is over a size limit, which `detail` names.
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
    /// The disk of this node or of too many nodes is nearly full, so writes are refused.
    ReadOnly READ_ONLY = "read-only", SERVICE_UNAVAILABLE;
    /// No answer in time; for a write, `outcome` says whether it may still take effect.
    Timeout TIMEOUT = "timeout", GATEWAY_TIMEOUT;
}

/// The effect that a failed write may have had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The write has not taken effect and never will.
    #[serde(rename = "none")]
    Nothing,
    /// The write may have taken effect, or may still do so. Any unknown word is read as this.
    #[serde(rename = "unknown", other)]
    Unknown,
}

impl Outcome {
    /// Returns the word that stands for it in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Nothing => "none",
            Self::Unknown => "unknown",
        }
    }
}

/// An error, as an RFC 9457 problem document with additional members.
//
// A reader needs only `code`, `outcome` and `retryable` to decide what to do next, so it accepts a
// document that lacks the other members.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Problem, examples(json!({
    "type": "urn:roster:problem:unknown-app", "title": "unknown app", "status": 404,
    "detail": "there is no app \"pay\"", "code": "unknown-app", "outcome": "none", "retryable": false,
    "leader": "2", "revision": 812, "request_id": "7c1f0e", "errors": [],
})))]
pub struct ProblemDocument {
    #[serde(rename = "type", default)]
    #[schema(required)]
    pub kind: String,
    #[serde(default)]
    #[schema(required)]
    pub title: String,
    /// The HTTP status.
    #[serde(default)]
    #[schema(required)]
    pub status: u16,
    /// A human-readable description of the error and of what to do about it.
    #[serde(default)]
    #[schema(required)]
    pub detail: String,
    #[schema(schema_with = any_code)]
    pub code: String,
    pub outcome: Outcome,
    /// True if the same request may succeed later.
    pub retryable: bool,
    /// The leader's node id, null if none is known.
    #[schema(required)]
    pub leader: Option<String>,
    /// The revision at which the request was refused or the state was read; otherwise the last
    /// revision that this node applied.
    #[serde(default)]
    #[schema(value_type = u64, required)]
    pub revision: Revision,
    #[serde(default)]
    #[schema(required)]
    pub request_id: String,
    /// The instance's current incarnation (the revision at which its registration began). Only in
    /// the errors `stale-incarnation` and `instance-exists`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub incarnation: Option<Incarnation>,
    /// The ring's current epoch (the revision of its last change). Only with `stale-epoch`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub epoch: Option<Revision>,
    /// The current fencing token. Only in errors about locks and elections.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub fencing_token: Option<Revision>,
    /// The revision from which to continue. Only in the error `compacted`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub restart_from: Option<Revision>,
    /// The fields, parameters or headers that are invalid.
    #[serde(default)]
    #[schema(required)]
    pub errors: Vec<FieldError>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FieldError {
    pub field: String,
    pub code: String,
    pub detail: String,
}

/// Returns a reference to the OpenAPI schema that lists all error codes. The API
/// defines that schema.
fn any_code() -> Ref {
    Ref::from_schema_name("Code")
}
