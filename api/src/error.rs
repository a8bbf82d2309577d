//! The errors returned to clients, and the mapping from internal errors to error codes.
//!
//! An [`ApiError`] first becomes a response without a body. The middleware in `conventions` then
//! adds the body, an RFC 9457 problem document, because the body needs the request id, the leader
//! and the revision.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use roster_registry::catalog::{Catalog, Instance};
use roster_registry::command::{Outcome, Rejection, Reply};
use roster_registry::kv::Holder;
use roster_registry::names::{
    Incarnation, InstanceKey, InvalidName, LockKey, LockKind, NodeId, Revision, SessionId,
    ShardSetName,
};
use roster_wire::error::{self, FieldError};
pub use roster_wire::error::{CheckName, Code, ProblemDocument};
use roster_wire::token::PREFIX;

use crate::registry::{Check, HeartbeatError, NodeRejection, SubscribeError, Unavailable};

/// An error response of the API.
#[derive(Clone, Debug)]
pub struct ApiError(Arc<Problem>);

#[derive(Clone, Debug)]
struct Problem {
    status: StatusCode,
    code: Code,
    detail: String,
    /// True if a write may still take effect.
    unknown: bool,
    /// The client's address, for the log of rejected requests.
    client: Option<IpAddr>,
    /// The authentication error that this `Problem` replaces in the response, if any. The
    /// authentication error is retained so that it can be counted and logged.
    denial: Option<ApiError>,
    /// The revision at which the request was rejected. If `None`, the response reports the revision
    /// that the request read or, if it read nothing, this node's last applied revision.
    revision: Option<Revision>,
    /// The instance's current incarnation, for the errors `stale-incarnation` and
    /// `instance-exists`.
    incarnation: Option<Incarnation>,
    /// The ring's current epoch, if the request specified a different one.
    epoch: Option<Revision>,
    /// The current fencing token, if the request specified a different one.
    fencing_token: Option<Revision>,
    /// The lowest revision from which the client can resume. Only set in `compacted` errors. The
    /// client has missed changes, so it must fetch the current state again before resuming.
    restart_from: Option<Revision>,
    failed_checks: Vec<CheckName>,
    fields: Vec<FieldError>,
}

/// An invalid value in a request or a batch item: which field, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invalid {
    pub field: Cow<'static, str>,
    pub why: String,
}

impl Invalid {
    pub fn new(field: impl Into<Cow<'static, str>>, why: impl ToString) -> Self {
        Self { field: field.into(), why: why.to_string() }
    }

    pub fn name(field: &'static str) -> impl FnOnce(InvalidName) -> Self {
        move |why| Self::new(field, why)
    }

    pub fn code(&self) -> Code {
        Code::invalid(&self.field)
    }

    pub fn detail(&self) -> String {
        format!("{} {}", self.field, self.why)
    }
}

/// Minimum length of a token secret for redaction in error messages. A string of the form
/// `rst_NAME_SECRET` is treated as an ordinary name, and not redacted, if `SECRET` is shorter than
/// this. `roster token create` generates secrets of 43 characters.
const SECRET_CHARS_MIN: usize = 32;

/// Redacts token secrets in a message. Error messages quote names from the request, and a user may
/// have pasted a token where a name belongs.
fn without_secrets(message: &str) -> String {
    let ends_word = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_');
    let mut hidden = String::with_capacity(message.len());
    for word in message.split_inclusive(ends_word) {
        let secret = word.split_once(PREFIX).and_then(|(_, token)| token.split_once('_'));
        match secret.map(|(_name, secret)| secret.trim_end_matches(ends_word)) {
            Some(secret) if secret.len() >= SECRET_CHARS_MIN => {
                hidden += &word.replace(secret, "…");
            }
            Some(_) | None => hidden += word,
        }
    }
    hidden
}

impl ApiError {
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self(Arc::new(Problem {
            status: code.status(),
            code,
            detail: without_secrets(&detail.into()),
            unknown: false,
            client: None,
            denial: None,
            revision: None,
            incarnation: None,
            epoch: None,
            fencing_token: None,
            restart_from: None,
            failed_checks: Vec::new(),
            fields: Vec::new(),
        }))
    }

    fn with(mut self, change: impl FnOnce(&mut Problem)) -> Self {
        change(Arc::make_mut(&mut self.0));
        self
    }

    fn field(self, field: Cow<'static, str>, why: String) -> Self {
        let field = without_secrets(&field);
        let detail = without_secrets(&why);
        self.with(|p| p.fields.push(FieldError { field, code: p.code.clone(), detail }))
    }

    pub fn malformed(detail: impl Into<String>) -> Self {
        Self::new(Code::Malformed, detail)
    }

    pub fn unknown_field(field: String, why: String) -> Self {
        let detail = format!("there is no {field}: {why}");
        Self::new(Code::UnknownField, detail).field(field.into(), why)
    }

    pub fn unknown_parameter(name: String) -> Self {
        // The error echoes the name, so truncate it. Otherwise even a client without a token could
        // cause a large response.
        let name = format!("{name:.64}");
        let detail = format!("unknown query parameter {name:?}");
        let why = detail.clone();
        Self::new(Code::UnknownField, detail).field(name.into(), why)
    }

    pub fn too_large(detail: impl Into<String>) -> Self {
        Self::new(Code::TooLarge, detail)
    }

    pub fn content_type(wanted: &'static str) -> Self {
        let why = format!("must be {wanted}");
        let detail = format!("the content type {why}");
        Self::new(Code::ContentType, detail).field("content-type".into(), why)
    }

    pub fn unauthenticated(detail: impl Into<String>) -> Self {
        Self::new(Code::Unauthenticated, detail)
    }

    pub fn forbidden(detail: impl Into<String>) -> Self {
        Self::new(Code::Forbidden, detail)
    }

    /// Attaches the client's address, for the audit log.
    pub fn with_client(self, client: Option<IpAddr>) -> Self {
        self.with(|p| p.client = client)
    }

    pub fn client(&self) -> Option<IpAddr> {
        self.0.client
    }

    /// Marks this error as a replacement for the authentication error `denial`. The client receives
    /// this error. The original error is retained so that the request is still counted and logged
    /// as denied.
    pub fn in_place_of(self, denial: Self) -> Self {
        self.with(|p| p.denial = Some(denial))
    }

    /// Returns the 401 or 403 error if the request was denied. If `self` replaced such an error
    /// (see [`Self::in_place_of`]), returns the replaced error. If `self` is itself a 401 or 403
    /// error, returns `self`.
    pub fn denial(&self) -> Option<&Self> {
        let is_denial = [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&self.0.status);
        self.0.denial.as_ref().or(is_denial.then_some(self))
    }

    pub fn needs_upgrade(detail: impl Into<String>) -> Self {
        Self::new(Code::NeedsUpgrade, detail)
    }

    /// Creates the error for a session id (`NUMBER.SECRET`) whose secret is missing or wrong. The
    /// error does not say whether the session exists.
    pub fn not_your_session(id: SessionId) -> Self {
        let detail = format!(
            "session {id} has ended, or its id is incomplete or wrong; use the full session id, \
             including the secret, that was returned when the session was opened"
        );
        Self::new(Code::UnknownSession, detail)
    }

    pub fn unknown_watch() -> Self {
        let detail = "no node has an open watch of this subscriber that expects this sequence \
                      number; open the watch again";
        Self::new(Code::UnknownWatch, detail)
    }

    pub fn unknown_route() -> Self {
        Self::new(Code::UnknownRoute, "no route matches this path")
    }

    pub fn method_not_allowed() -> Self {
        let detail = "this path does not support this method; see the Allow header";
        Self::new(Code::MethodNotAllowed, detail)
    }

    pub fn unknown_override() -> Self {
        Self::new(Code::UnknownOverride, "no override is set for this instance")
    }

    /// Creates the error for a request that expects a different epoch than the ring's current one.
    /// A ring's epoch is the revision of its last change.
    pub fn stale_epoch(requested: Revision, current: Revision) -> Self {
        let detail = format!("the ring is at epoch {current}, not {requested}; fetch it and retry");
        Self::new(Code::StaleEpoch, detail).with(|p| p.epoch = Some(current))
    }

    /// Creates the error that rejects a heartbeat because two instances have the same address.
    ///
    /// This applies to heartbeats that a client sends on behalf of an instance after contacting it
    /// (`observed=true`). If the address is shared, the client may have contacted the other
    /// instance.
    ///
    /// `key` identifies the heartbeat's instance. `other` identifies the instance with the same
    /// address, or is `None` if the caller is not allowed to read that instance.
    pub fn address_reused(key: &InstanceKey, other: Option<&InstanceKey>) -> Self {
        let other = match other {
            Some(other) => {
                format!("instance {:?} of app {:?}", other.id.as_str(), other.app.as_str())
            }
            None => "an instance of another app".to_owned(),
        };
        let detail = format!(
            "{other} has the same address as instance {:?} of app {:?}, so an observer cannot tell \
             which of the two it reached; the instance must send its own heartbeats",
            key.id.as_str(),
            key.app.as_str(),
        );
        Self::new(Code::AddressReused, detail)
    }

    pub fn overloaded(detail: impl Into<String>) -> Self {
        Self::new(Code::Overloaded, detail)
    }

    /// Creates the error for a shard set that has no scaling policy.
    pub fn no_scaling(set: &ShardSetName) -> Self {
        let detail = format!(
            "shard set \"{set}\" has no scaling policy; set one with PUT /v1/shard-sets/{{set}} and \
             \"scaling\":{{\"shards_per_worker\":…,\"max\":…}}"
        );
        Self::new(Code::NoScaling, detail)
    }

    /// Creates the error for a pagination cursor that has expired, or that another node issued.
    pub fn compacted(restart_from: Revision) -> Self {
        let detail =
            "this cursor has expired or belongs to another node; list again from the start";
        Self::new(Code::Compacted, detail).with(|p| p.restart_from = Some(restart_from))
    }

    /// Creates the error for a failed subscription to the changes after `from`.
    pub fn of_subscription(why: SubscribeError, from: Revision) -> Self {
        match why {
            SubscribeError::Unavailable(why) => Self::of_read(why),
            SubscribeError::Compacted { restart_from } => {
                Self::changes_compacted(from, restart_from)
            }
            SubscribeError::Ahead { current } => {
                let detail = format!("this node is at revision {current}, not yet at {from}");
                Self::new(Code::Timeout, detail).at(current)
            }
        }
    }

    pub fn changes_compacted(from: Revision, restart_from: Revision) -> Self {
        let detail = format!(
            "some changes after revision {from} are no longer retained on this node; list again, or \
             add `restart=initial-state` to the watch request"
        );
        Self::new(Code::Compacted, detail).with(|p| p.restart_from = Some(restart_from))
    }

    pub fn too_much_changed(from: Revision, max: usize, restart_from: Revision) -> Self {
        let detail = format!("more than {max} objects changed after revision {from}; list again");
        Self::new(Code::Compacted, detail).with(|p| p.restart_from = Some(restart_from))
    }

    /// Creates the error for a client that neither holds the given lock nor is waiting for it.
    pub fn neither_holder_nor_waiter(lock: &LockKey) -> Self {
        let detail = format!("this owner neither holds {lock} nor waits for it");
        Self::new(Code::StaleToken, detail)
    }

    /// Creates the error for a waiting lock request that was cancelled because its owner left the
    /// lock's queue through a separate request.
    pub fn lock_request_given_up(lock: &LockKey) -> Self {
        let detail = format!(
            "this request was cancelled because another request from the same owner removed that \
             owner from the queue of {lock}"
        );
        Self::new(Code::LockHeld, detail)
    }

    /// Creates the error for a waiting lock request that was superseded: the same lock owner sent a
    /// newer request, which took over the place in the queue.
    pub fn lock_request_taken_over(lock: &LockKey) -> Self {
        let detail = format!(
            "a newer request from the same owner has replaced this request in the queue of {lock}"
        );
        Self::new(Code::LockHeld, detail).unknown()
    }

    /// Marks the outcome as unknown: the write may still take effect.
    pub fn unknown(self) -> Self {
        self.with(|p| p.unknown = true)
    }

    pub fn backup_is_running() -> Self {
        let detail = "this node is sending another backup; try again later, or use another node";
        Self::new(Code::RateLimited, detail)
    }

    pub fn state_is_full(limit_bytes: u64) -> Self {
        let detail = format!(
            "the cluster stores {} MiB, which is this node's limit; delete some data or raise \
             --max-state-mib. `roster token list` shows how much each token stores",
            limit_bytes >> 20
        );
        Self::new(Code::RateLimited, detail)
    }

    /// Creates the error that `/readyz` returns when some of its checks have failed.
    pub fn failed(checks: &[Check]) -> Self {
        let failed = checks.iter().filter_map(|check| {
            let why = check.result.as_ref().err()?;
            Some((check.name, format!("{}: {why}", check.name.as_str())))
        });
        let (names, reasons): (_, Vec<_>) = failed.unzip();
        Self::not_ready(reasons.join("; ")).with(|p| p.failed_checks = names)
    }

    pub fn not_ready(detail: impl Into<String>) -> Self {
        Self::new(Code::NotReady, detail)
    }

    /// Converts the state machine's rejection of a command into an error.
    ///
    /// A private session belongs to one instance and cannot be shared. A command that tries to
    /// share one is rejected with `unknown-session`, which is confusing because the session exists.
    /// In that case, this function looks up the instance in `catalog` and names it in the error
    /// message.
    pub fn rejected(why: Rejection, catalog: &Catalog) -> Self {
        let Rejection::UnknownSession(id) = why else { return Self::from(why) };
        let private = catalog.session(id).filter(|session| session.is_private());
        let error = Self::from(why);
        match private.and_then(|_| catalog.instances_of_session(id).next()) {
            None => error,
            Some(owner) => error.with(|p| {
                p.detail = format!(
                    "session {id} is private to instance {owner}; open a shared one with POST \
                     /v1/sessions"
                );
            }),
        }
    }

    /// Adds the address and host of the currently registered process to an `instance-exists` or
    /// `stale-incarnation` error. The process is looked up in `catalog`. Nothing is added if
    /// `catalog` holds a different incarnation than the one in the error, for example because this
    /// node lags behind.
    pub fn with_current_owner(self, catalog: &Catalog, key: &InstanceKey) -> Self {
        let is_due = matches!(self.code(), Code::InstanceExists | Code::StaleIncarnation);
        let Some(live) = catalog.instance(key).filter(|_| is_due) else { return self };
        let current = live.incarnation;
        let owner = described(live);
        let detail = match self.0.incarnation {
            None => format!("{}: {owner}", self.0.detail),
            Some(replaced_by) if replaced_by == current => format!(
                "replaced by {owner}; do not register again. If both processes should run, give \
                 them different ids"
            ),
            Some(_) => return self,
        };
        self.with(|p| {
            p.incarnation = Some(current);
            p.detail = detail;
        })
    }

    /// Creates the error for a reply whose type does not match the command, which indicates a bug
    /// in Roster. The write may have taken effect.
    pub(crate) fn unexpected(reply: Reply) -> Self {
        let detail = format!("unexpected response type from the leader: {reply:?}");
        Self::new(Code::Timeout, detail).with(|p| p.unknown = true)
    }

    /// Creates the error for a failed read. Reads change nothing, so the error's `outcome` field is
    /// always `none`, even after a timeout.
    pub fn of_read(why: Unavailable) -> Self {
        Self::from(why).with(|p| p.unknown = false)
    }

    pub fn status(&self) -> StatusCode {
        self.0.status
    }

    pub fn code(&self) -> &Code {
        &self.0.code
    }

    pub fn detail(&self) -> &str {
        &self.0.detail
    }

    /// Returns true if this node cannot serve yet.
    pub fn is_not_ready(&self) -> bool {
        self.0.code == Code::NotReady
    }

    pub fn outcome(&self) -> error::Outcome {
        if self.0.unknown { error::Outcome::Unknown } else { error::Outcome::Nothing }
    }

    /// Sets the revision of the state that caused the request to be rejected.
    pub fn at(self, revision: Revision) -> Self {
        self.with(|p| p.revision = Some(revision))
    }

    pub fn revision(&self) -> Option<Revision> {
        self.0.revision
    }

    /// Returns true for temporary conditions such as overload, whose responses carry `Retry-After`.
    pub fn is_temporary(&self) -> bool {
        [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&self.0.status)
    }

    /// Returns true if the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        self.is_temporary() || self.0.status == StatusCode::GATEWAY_TIMEOUT
    }

    /// Renders the problem document. `status` and `revision` are those of the response.
    pub fn body(
        &self,
        status: StatusCode,
        request_id: &str,
        leader: Option<NodeId>,
        revision: Revision,
    ) -> Vec<u8> {
        let p = &*self.0;
        let document = ProblemDocument {
            kind: format!("urn:roster:problem:{}", p.code),
            title: p.code.as_str().replace('-', " "),
            status: status.as_u16(),
            detail: p.detail.clone(),
            code: p.code.clone(),
            outcome: self.outcome(),
            retryable: self.is_retryable(),
            leader: leader.map(|id| id.to_string()),
            revision,
            request_id: request_id.to_owned(),
            incarnation: p.incarnation,
            epoch: p.epoch,
            fencing_token: p.fencing_token,
            restart_from: p.restart_from,
            failed_checks: p.failed_checks.clone(),
            errors: p.fields.clone(),
        };
        serde_json::to_vec(&document).unwrap_or_default()
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = self.status().into_response();
        response.extensions_mut().insert(self);
        response
    }
}

impl From<Invalid> for ApiError {
    fn from(invalid: Invalid) -> Self {
        Self::new(invalid.code(), invalid.detail()).field(invalid.field, invalid.why)
    }
}

impl From<Unavailable> for ApiError {
    fn from(why: Unavailable) -> Self {
        let code = match &why {
            Unavailable::NoLeader(_) => Code::NoLeader,
            Unavailable::NotReady(_) => Code::NotReady,
            Unavailable::Overloaded(_) => Code::Overloaded,
            Unavailable::ReadOnly(_) => Code::ReadOnly,
            Unavailable::Unknown(_) | Unavailable::Timeout(_) => Code::Timeout,
            Unavailable::TooLarge(_) => Code::TooLarge,
            Unavailable::NeedsUpgrade(_) => Code::NeedsUpgrade,
        };
        Self::new(code, why.to_string()).with(|p| p.unknown = !why.nothing_was_done())
    }
}

impl From<NodeRejection> for ApiError {
    fn from(why: NodeRejection) -> Self {
        let code = match &why {
            NodeRejection::UnknownNode(_) => Code::UnknownNode,
            NodeRejection::QuorumAtRisk(_) => Code::QuorumAtRisk,
            NodeRejection::CannotLead(_) => Code::CannotLead,
            NodeRejection::NotReady(_) => Code::NotReady,
        };
        Self::new(code, why.to_string())
    }
}

impl From<HeartbeatError> for ApiError {
    fn from(why: HeartbeatError) -> Self {
        let code = match &why {
            HeartbeatError::UnknownApp(_) => Code::UnknownApp,
            HeartbeatError::UnknownInstance => Code::UnknownInstance,
            HeartbeatError::UnknownSession(_) => Code::UnknownSession,
            HeartbeatError::StaleIncarnation { .. } => Code::StaleIncarnation,
            HeartbeatError::Ending => Code::NotReady,
        };
        Self::new(code, why.to_string()).with(|p| {
            if let HeartbeatError::StaleIncarnation { current } = why {
                p.incarnation = Some(current);
            }
        })
    }
}

impl From<Rejection> for ApiError {
    fn from(why: Rejection) -> Self {
        let invalid = |field: &'static str| {
            Self::new(Code::invalid(field), why.to_string()).field(field.into(), why.to_string())
        };
        let code = match &why {
            Rejection::OperationFailed { why, .. } => return Self::from(Rejection::clone(why)),
            Rejection::UnknownKey(_) => Code::UnknownKey,
            Rejection::KeyExists(_) => Code::KeyExists,
            Rejection::KeyHeld { .. }
            | Rejection::KeyInLockDelay { .. }
            | Rejection::KeyInGracePeriod { .. } => Code::KeyHeld,
            Rejection::KeyNotHeld(_) => Code::NotHolder,
            Rejection::ResultTooLarge { .. } => Code::TooLarge,
            Rejection::DependencyFailed(_) => Code::UnknownHost,
            Rejection::HostOfOtherToken { .. } => Code::Forbidden,
            Rejection::HostHasAgent(_) => Code::HostHasAgent,
            Rejection::UnknownApp(_) => Code::UnknownApp,
            Rejection::UnknownInstance { .. } => Code::UnknownInstance,
            Rejection::UnknownSession(_) => Code::UnknownSession,
            Rejection::UnknownHost(_) => Code::UnknownHost,
            Rejection::AppExists(_) => Code::AppExists,
            Rejection::InstanceExists { .. } => Code::InstanceExists,
            Rejection::UnknownDocument { .. } => Code::UnknownDocument,
            Rejection::DocumentExists { .. } => Code::DocumentExists,
            Rejection::DocumentsTooLarge { .. } => Code::TooLarge,
            Rejection::PreconditionFailed { .. } => Code::PreconditionFailed,
            Rejection::AppNotEmpty { .. } => Code::AppNotEmpty,
            Rejection::StaleIncarnation { .. } => Code::StaleIncarnation,
            Rejection::TtlOutOfBounds { .. } => return invalid("ttl"),
            Rejection::MetadataTooLarge { .. } | Rejection::TooMuchMetadata { .. } => {
                return invalid("metadata");
            }
            Rejection::SessionFull { .. } | Rejection::TooManyKeys => Code::RateLimited,
            Rejection::QuotaReached { .. } => Code::RateLimited,
            Rejection::SessionOfOtherToken { .. } => Code::Forbidden,
            Rejection::BelowMinAvailable(it) if it.has_too_few_instances() => Code::TooFewInstances,
            Rejection::BelowMinAvailable(_) => Code::BelowMinAvailable,
            Rejection::KeyReused => Code::KeyReused,
            Rejection::NoRing(_) => Code::NoRing,
            Rejection::UnknownShardSet(_) => Code::UnknownShardSet,
            Rejection::UnknownShard { .. } => Code::UnknownShard,
            Rejection::WorkerUnavailable { .. }
            | Rejection::WorkerFull { .. }
            | Rejection::ShardsInGracePeriod { .. } => Code::WorkerUnavailable,
            Rejection::RingExists(_) => Code::RingExists,
            Rejection::ShardSetExists(_) => Code::ShardSetExists,
            Rejection::RingSeedFixed { .. } => return invalid("seed"),
            Rejection::KeyRoutingFixed { .. } | Rejection::KeyRoutingOff(_) => {
                return invalid("route_keys");
            }
            Rejection::TooManyShardSets { .. } | Rejection::TooManyAppsWithMetrics { .. } => {
                Code::RateLimited
            }
            Rejection::AppInUse { .. } => Code::AppInUse,
            Rejection::StaleToken { .. } | Rejection::StaleLockToken { .. } => Code::StaleToken,
            Rejection::LockHeld { .. } | Rejection::GracePeriod { .. } => Code::LockHeld,
            Rejection::UnknownLock { lock } => match lock.kind {
                LockKind::Lock => Code::UnknownLock,
                LockKind::Election => Code::UnknownElection,
            },
            Rejection::TokenShared { .. } => return invalid("owner"),
            Rejection::LockQueueFull { .. }
            | Rejection::TooManyTokens { .. }
            | Rejection::TooManySecrets { .. } => Code::RateLimited,
            Rejection::UnknownToken(_) => Code::UnknownToken,
            Rejection::TokenRestricted(_) => Code::Unauthenticated,
            Rejection::TokenExists(_) => Code::TokenExists,
            Rejection::TokenWithoutSecret(_) => return invalid("sha256"),
        };
        let error = Self::new(code, why.to_string());
        match why {
            Rejection::StaleIncarnation { current } => {
                error.with(|p| p.incarnation = Some(current))
            }
            Rejection::StaleLockToken { current, .. }
            | Rejection::KeyHeld { holder: Holder { fencing_token: current, .. }, .. }
            | Rejection::LockHeld { fencing_token: current, .. } => {
                let fencing_token = Some(current).filter(|current| *current > Revision(0));
                error.with(|p| p.fencing_token = fencing_token)
            }
            _ => error,
        }
    }
}

/// Describes an instance's process for an error message: incarnation, address and host.
fn described(live: &Instance) -> String {
    let profile = &live.profile;
    let incarnation = live.incarnation;
    let address = match (profile.ip(), profile.port()) {
        ("", _) => String::new(),
        (ip, 0) => format!(" at {ip}"),
        (ip, port) if ip.contains(':') => format!(" at [{ip}]:{port}"),
        (ip, port) => format!(" at {ip}:{port}"),
    };
    let host = match profile.hostname() {
        "" => String::new(),
        hostname => format!(" on host {hostname}"),
    };
    format!("incarnation {incarnation}{address}{host}")
}

/// Returns a command's reply with its revision, or the rejection as an error.
pub fn decided<R>(outcome: Outcome<R>) -> Result<(Revision, R), ApiError> {
    let revision = outcome.revision;
    match outcome.result {
        Ok(reply) => Ok((revision, reply)),
        Err(rejection) => Err(ApiError::from(rejection).at(revision)),
    }
}

/// Returns a command's reply and revision, or converts its rejection to an error.
///
/// Unlike [`decided`], this function explains the rejection if the command tried to use a private
/// session (a session that belongs to a single instance). It looks up that instance in `catalog`
/// and names it in the error.
pub(crate) fn decided_with_session<R>(
    outcome: Outcome<R>,
    catalog: &Catalog,
) -> Result<(Revision, R), ApiError> {
    let revision = outcome.revision;
    outcome
        .result
        .map(|reply| (revision, reply))
        .map_err(|why| ApiError::rejected(why, catalog).at(revision))
}
