//! Authentication and authorization of requests.
//!
//! Handlers access the state only through a [`GuardedRegistry`], which checks the caller's grants
//! for every command and read that it passes to the node. This way no route can forget the check.

use std::borrow::Cow;
use std::fmt;
use std::io;
use std::net::IpAddr;
use std::ops::Deref;
use std::str::FromStr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{ACCEPT, AUTHORIZATION, HOST, HeaderName, ORIGIN, REFERER, USER_AGENT};
use http::{Extensions, HeaderMap};
use roster_registry::access::{
    Access, Author, Digest, Grants, LOCAL, Level, Missing, Readable, Secret, SessionKey, Token,
};
use roster_registry::command::{Command, LeaveQueue, Operation, Outcome, QueueExit, Rejection};
use roster_registry::events::{EventFilter, Kinds};
use roster_registry::kv::{KeyFilter, KeyRange};
use roster_registry::names::{
    AppName, InstanceKey, LockKey, NodeId, Revision, SessionId, ShardId, ShardSetName, TokenName,
};
use roster_registry::shards::Cost;
use roster_registry::version::Version;
use roster_wire::query::ReadParams;
use roster_wire::token::PREFIX;
use roster_world::wall_ms;
use sha2::{Digest as _, Sha256};
use smol_str::{SmolStr, ToSmolStr};
use tokio::sync::mpsc;

use crate::error::{ApiError, Invalid};
use crate::http::budget::{Accounts, Budget, Work};
use crate::http::class::Class;
use crate::http::extract::{ClientConnection, ConnectionKind, DocumentKey};
use crate::http::failure_log::AUDIT;
use crate::http::in_flight::WatchClaims;
use crate::http::options::{ApiOptions, Authentication};
use crate::http::traffic::AccessIssue;
use crate::registry::{
    ClusterStatus, Consistency, Feed, Heartbeat, HistoryPage, HistoryQuery, LastHeartbeat, Node,
    NodeChange, Registry, Renewal, SubscribeError, Unavailable,
};

/// The header in which a browser says whether the page that sent a request belongs to this server
/// (`same-origin`) or to another site.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The authenticated sender of a request.
///
/// The `access` field holds the cluster's access tokens as they were when the sender's permissions
/// were last checked. As long as no token changes, a running watch can skip further permission
/// checks.
#[derive(Clone, Debug)]
pub(crate) struct Principal {
    identity: Identity,
    address: Option<IpAddr>,
    access: Arc<Access>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Identity {
    /// A caller with full access, because the node does not require tokens.
    Anybody,
    /// A process that connected through the admin socket.
    Local,
    /// A caller without a token, on a node that requires tokens. The caller gets the grants of the
    /// special token named `anonymous`.
    Anonymous,
    Token {
        name: TokenName,
        digest: Digest,
    },
}

impl Identity {
    /// Returns the identity that a request claims.
    fn of(
        headers: &HeaderMap,
        extensions: &Extensions,
        options: &ApiOptions,
    ) -> Result<Self, ApiError> {
        if connection_kind(extensions) == Some(ConnectionKind::AdminSocket) {
            return Ok(Self::Local);
        }
        if options.authentication != Authentication::Off
            && let Some(text) = token_string(headers, extensions)
        {
            return Self::of_token(&text).ok_or_else(wrong_token);
        }
        let needs_token = options.authentication == Authentication::Required;
        // With TLS, the browser verifies the host name against the certificate.
        let is_tls = connection_kind(extensions) == Some(ConnectionKind::Tls);
        let host_names = options.host_names.as_deref().filter(|_| !(needs_token && is_tls));
        reject_foreign_pages(headers, extensions, host_names)?;
        Ok(if needs_token { Self::Anonymous } else { Self::Anybody })
    }

    /// Parses a token string, `rst_<name>_<secret>`, into the identity that it claims.
    fn of_token(text: &str) -> Option<Self> {
        let (name, _) = text.strip_prefix(PREFIX)?.split_once('_')?;
        Some(Self::Token { name: name.parse().ok()?, digest: digest(text) })
    }

    /// Looks up this identity's token in `access`. Fails if the token is unknown, or if the
    /// presented secret is wrong or has expired. Returns `None` if the identity has full access
    /// without a token.
    fn token<'a>(&self, access: &'a Access) -> Result<Option<&'a Token>, ApiError> {
        match self {
            Self::Anybody | Self::Local => Ok(None),
            Self::Anonymous => {
                let token = access.tokens.get(&TokenName::anonymous()).ok_or_else(|| {
                    ApiError::unauthenticated(
                        "this cluster needs a token: send Authorization: Bearer rst_…, or see `roster \
                         token create` for how to get one",
                    )
                })?;
                Ok(Some(token))
            }
            // The comparison does not need to be constant-time. Its duration may reveal how many
            // bytes of the two digests match, but nothing about the secret.
            Self::Token { name, digest } => {
                let is_valid = |secret: &Secret| {
                    secret.digest == *digest
                        && secret.expires_wall_ms.is_none_or(|expiry| wall_ms() < expiry)
                };
                let token: &Token = access.tokens.get(name).ok_or_else(wrong_token)?;
                if token.secrets.iter().any(is_valid) {
                    return Ok(Some(token));
                }
                let mut secrets = token.secrets.iter().chain(&token.expired);
                if !secrets.any(|secret| secret.digest == *digest) {
                    return Err(wrong_token());
                }
                Err(ApiError::unauthenticated(format!(
                    "this secret of token \"{name}\" has expired; use the token's newer secret, or \
                     create one with `roster token rotate {name} --expires 90d`"
                )))
            }
        }
    }
}

fn connection_kind(extensions: &Extensions) -> Option<ConnectionKind> {
    extensions.get::<ClientConnection>().map(|connection| connection.kind)
}

/// Returns the token that a request presents, or `None` if it has none. If the `Authorization`
/// header cannot be parsed, returns an empty string, so that the request is rejected like one with
/// an invalid token.
fn token_string<'a>(headers: &'a HeaderMap, extensions: &Extensions) -> Option<Cow<'a, str>> {
    if let Some(text) = Class::of(extensions).token.and_then(|token| token(headers)) {
        return Some(text.into());
    }
    let header = headers.get(AUTHORIZATION)?.to_str().unwrap_or_default();
    let (scheme, token) = header.split_once(' ').unwrap_or_default();
    Some(if scheme.eq_ignore_ascii_case("bearer") { token.trim() } else { "" }.into())
}

/// Protects against cross-site request forgery: rejects a request that has no token and was sent by
/// a web page from another site. Browsers reveal the page's site in `Sec-Fetch-Site`, `Origin` or
/// `Referer`. Other clients do not send these headers.
///
/// Also protects against DNS rebinding if `host_names` is set. The `Host` header must then be one
/// of those names, `localhost` or an IP address.
fn reject_foreign_pages(
    headers: &HeaderMap,
    extensions: &Extensions,
    host_names: Option<&[String]>,
) -> Result<(), ApiError> {
    // Most requests have so few headers that a linear search is faster than a hash lookup.
    let header = |name: HeaderName| headers.iter().find(|(key, _)| **key == name)?.1.to_str().ok();
    let host = header(HOST).unwrap_or_default();
    let is_other = |page: &str| {
        let rest = page.split_once("//").map(|(_, rest)| rest);
        rest.and_then(|rest| rest.split('/').next()) != Some(host)
    };
    let class = || Class::of(extensions);
    let is_browser = || header(USER_AGENT).is_some_and(|agent| agent.starts_with("Mozilla/"));
    let is_foreign = match header(SEC_FETCH_SITE) {
        // Browsers send `none` when the user navigates to a page, but also when they prefetch it.
        Some("none") => class().writes_on_get,
        Some(site) => ["cross-site", "same-site"].contains(&site),
        // Over plain HTTP, browsers omit `Sec-Fetch-Site`, so check the other headers.
        None => match [ORIGIN, REFERER].map(header) {
            // A page can suppress both headers on a `GET`, though it cannot read the response. This
            // is only harmful on routes where a `GET` changes the state.
            [None, None] => is_browser() && class().writes_on_get,
            pages => pages.into_iter().flatten().any(is_other),
        },
    };
    if is_foreign {
        let why = "cross-site requests need a token. If this request came through a proxy, configure \
                   the proxy to preserve the Host header";
        return Err(ApiError::forbidden(why));
    }
    // Routes with `takes_any_host` are used by clients that, unlike browsers, send no `Accept`.
    let is_exempt = || class().takes_any_host && !headers.contains_key(ACCEPT) && !is_browser();
    if host_names.is_some_and(|names| !is_of_this_node(host, names)) && !is_exempt() {
        let why = format!(
            "this node does not serve clients under the name {host:?}; use localhost or an IP \
             address, or add the name to --host-names. If a proxy sent this request, configure it \
             to set the Host header to one of these"
        );
        return Err(ApiError::forbidden(why));
    }
    Ok(())
}

/// Returns whether a `Host` header is one of `names`, `localhost` or an IP address. Any other name
/// may belong to an attacker, who makes it resolve to this machine (DNS rebinding).
fn is_of_this_node(host: &str, names: &[String]) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let address = name.trim_start_matches('[').trim_end_matches(']');
    name.is_empty()
        || name == "localhost"
        || name.ends_with(".localhost")
        || address.parse::<IpAddr>().is_ok()
        || names.iter().any(|known| known.eq_ignore_ascii_case(name))
}

/// Creates the error for an unknown token name or a wrong secret. Both cases get the same error, so
/// that attackers cannot find out which names exist.
fn wrong_token() -> ApiError {
    ApiError::unauthenticated("this token is not valid: it was revoked, has expired or is misspelt")
}

/// Returns the SHA-256 digest of a token string.
fn digest(text: &str) -> Digest {
    Digest(Sha256::digest(text.as_bytes()).into())
}

impl Principal {
    /// Authenticates a request by its headers, or by the socket on which it arrived.
    pub fn of(
        headers: &HeaderMap,
        extensions: &Extensions,
        options: &ApiOptions,
        access: Option<Arc<Access>>,
    ) -> Result<Self, ApiError> {
        let connection = extensions.get::<ClientConnection>();
        let address = connection.map(|connection| connection.address.to_canonical());
        let caller = Self::authenticate(headers, extensions, options, access);
        match caller {
            Ok((identity, access)) => Ok(Self { identity, address, access }),
            Err(error) => Err(error.with_client(address)),
        }
    }

    fn authenticate(
        headers: &HeaderMap,
        extensions: &Extensions,
        options: &ApiOptions,
        access: Option<Arc<Access>>,
    ) -> Result<(Identity, Arc<Access>), ApiError> {
        let identity = Identity::of(headers, extensions, options)?;
        let is_known = access.is_some() || matches!(identity, Identity::Anybody | Identity::Local);
        if !is_known {
            let why = "this node has no state yet and cannot check tokens; use another one";
            return Err(ApiError::not_ready(why));
        }
        let access = access.unwrap_or_default();
        identity.token(&access)?;
        if options.authentication == Authentication::Optional {
            if connection_kind(extensions) == Some(ConnectionKind::PlaintextOnTlsPort) {
                options.traffic.count_access(AccessIssue::Plain);
            }
            if identity == Identity::Anybody && !Class::of(extensions).is_health_check {
                options.traffic.count_access(AccessIssue::NoToken);
            }
        }
        Ok((identity, access))
    }

    /// Returns the name under which this caller's changes are recorded in the history; `None` for
    /// [`Identity::Anybody`].
    pub fn name(&self) -> Option<TokenName> {
        match &self.identity {
            Identity::Anybody => None,
            Identity::Local => LOCAL.parse().ok(),
            Identity::Anonymous => "anonymous".parse().ok(),
            Identity::Token { name, .. } => Some(name.clone()),
        }
    }

    /// Looks up the caller's token in `access`, a snapshot of the cluster's tokens, and runs
    /// `check` on the token's grants. Fails if the token was revoked or `check` reports a missing
    /// grant.
    fn check_grants<T>(
        &self,
        access: &Access,
        check: impl FnOnce(&Grants) -> Result<T, Missing>,
    ) -> Result<T, ApiError> {
        static EVERYTHING: LazyLock<Grants> = LazyLock::new(Grants::of_everything);
        let token = self.identity.token(access).map_err(|e| e.with_client(self.address))?;
        check(token.map_or(&EVERYTHING, |token| &token.grants))
            .map_err(|missing| self.forbidden(&missing))
    }

    fn forbidden(&self, missing: &dyn fmt::Display) -> ApiError {
        let name = self.name().map(|name| format!("token \"{name}\" may not do this: "));
        let detail = format!("{}{missing}", name.unwrap_or_default());
        ApiError::forbidden(detail).with_client(self.address)
    }
}

/// The objects that a read request accesses, which determine the grant that the caller needs.
/// Unless noted otherwise, the caller needs a `read` grant for each app, shard set or lock that is
/// accessed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject<'a> {
    Name(&'a str),
    /// All apps, shard sets and locks. Reading them needs the grant `read *`.
    Everything,
    /// The apps, shard sets and locks that the caller may read. See [`GuardedRegistry::readable`].
    Readable(&'a Readable),
    /// The status of the node or of the cluster, which every caller may read.
    Node,
    /// The events that match a filter.
    Events(&'a EventFilter),
    /// The keys that the caller may read in a range. See [`GuardedRegistry::readable_keys`].
    Keys(&'a KeyFilter),
    /// The cluster's tokens. Reading them needs the grant `admin *`.
    Tokens,
    /// The whole state. It includes the tokens, so reading it needs the grant `admin *`.
    Backup,
}

impl<'a> From<&'a EventFilter> for Subject<'a> {
    fn from(filter: &'a EventFilter) -> Self {
        Self::Events(filter)
    }
}

macro_rules! subjects {
    ($($type:ty: $name:ident => $text:expr;)*) => {$(
        impl<'a> From<&'a $type> for Subject<'a> {
            fn from($name: &'a $type) -> Self {
                Self::Name($text.as_str())
            }
        }
    )*};
}

subjects! {
    AppName: app => app;
    InstanceKey: key => key.app;
    DocumentKey: key => key.app;
    ShardSetName: set => set;
    LockKey: lock => lock.name;
}

impl Subject<'_> {
    fn authorize(&self, grants: &Grants) -> Result<(), Missing> {
        match self {
            Self::Name(name) => grants.require(Level::Read, name),
            Self::Everything => grants.require_for_all(Level::Read),
            Self::Readable(names) => grants.require_readable(names),
            Self::Node => Ok(()),
            Self::Events(filter) => authorize_events(filter, grants),
            Self::Keys(keys) => grants.require_readable_keys(keys),
            Self::Tokens | Self::Backup => grants.require_for_all(Level::Admin),
        }
    }
}

/// Checks that a caller with these grants may see all events that match the filter. Filtering by
/// session needs no grant, because [`SessionIds`] has already checked that the caller may use the
/// session.
fn authorize_events(filter: &EventFilter, grants: &Grants) -> Result<(), Missing> {
    if let Some(keys) = &filter.keys {
        grants.require_readable_keys(keys)?;
    }
    if filter.session.is_some() {
        return Ok(());
    }
    if filter.kinds.intersects(Kinds::administrative()) {
        grants.require_for_all(Level::Admin)?;
    }
    let read = |name| grants.require(Level::Read, name);
    if filter.kinds.has_app_scoped() {
        match &filter.apps {
            Some(apps) => apps.iter().try_for_each(|app| read(app.as_str()))?,
            None => grants.require_readable(&filter.readable)?,
        }
    }
    if filter.kinds.intersects(Kinds::locks()) {
        match &filter.locks {
            Some(locks) => locks.iter().try_for_each(|lock| read(lock.name.as_str()))?,
            None => grants.require_readable(&filter.readable)?,
        }
    }
    Ok(())
}

/// A wrapper around the registry that checks one caller's grants on every call. The methods of the
/// trait [`Node`], such as those for the node's status, need no grants and are available through
/// `Deref`.
#[derive(Clone)]
pub struct GuardedRegistry {
    registry: Arc<dyn Registry>,
    caller: Principal,
    pub budget: Budget,
}

impl Deref for GuardedRegistry {
    type Target = dyn Node;

    fn deref(&self) -> &(dyn Node + 'static) {
        &*self.registry
    }
}

impl GuardedRegistry {
    pub(crate) fn new(registry: Arc<dyn Registry>, caller: Principal, accounts: &Accounts) -> Self {
        let budget = match caller.name() {
            None => accounts.of_anybody(),
            Some(name) => match caller.access.tokens.get(&name) {
                Some(token) => accounts.of_token(&name, token),
                None => accounts.of_socket(),
            },
        };
        Self { registry, caller, budget }
    }

    /// Returns whether `self` and `other` were authenticated with the same token and secret.
    pub fn has_same_caller(&self, other: &Self) -> bool {
        self.caller.identity == other.caller.identity
    }

    /// Returns the name under which the caller's changes are recorded in the history, or `None` for
    /// an unauthenticated caller on a node that does not require tokens.
    pub fn caller_name(&self) -> Option<TokenName> {
        self.caller.name()
    }

    /// Returns when the secret that the caller has presented expires, in milliseconds since 1970.
    pub fn caller_expires_at_ms(&self, access: &Access) -> Option<u64> {
        let Identity::Token { name, digest } = &self.caller.identity else { return None };
        access.tokens.get(name)?.secrets.iter().find(|it| it.digest == *digest)?.expires_wall_ms
    }

    /// Returns the address from which the caller connects.
    pub fn caller_address(&self) -> Option<IpAddr> {
        self.caller.address
    }

    /// Returns this node's latest snapshot of the cluster's tokens.
    fn access(&self) -> Arc<Access> {
        self.registry.access().unwrap_or_else(|| self.caller.access.clone())
    }

    /// Runs `check` on the caller's current grants.
    pub fn check_grants<T>(
        &self,
        check: impl FnOnce(&Grants) -> Result<T, Missing>,
    ) -> Result<T, ApiError> {
        self.caller.check_grants(&self.access(), check)
    }

    /// Checks that the caller's current grants are the same as in `earlier`, an older snapshot of
    /// the cluster's tokens.
    pub(crate) fn require_same_grants(&self, earlier: &Access) -> Result<(), ApiError> {
        let had = self.caller.check_grants(earlier, |grants| Ok(grants.clone()))?;
        let are_same = self.check_grants(|grants| Ok(*grants == had))?;
        let why = "the token's grants changed while the request was waiting; try again";
        if are_same { Ok(()) } else { Err(ApiError::overloaded(why)) }
    }

    /// Returns the names that the caller may read, for filtering a list of all apps, shard sets or
    /// locks. Fails if the caller may not read anything.
    pub fn readable(&self) -> Result<Readable, ApiError> {
        self.check_grants(Grants::readable)
    }

    /// Returns the filter for the keys in a range that the caller may read. Fails if it may read
    /// none of them.
    pub fn readable_keys(&self, range: KeyRange) -> Result<KeyFilter, ApiError> {
        self.check_grants(|grants| grants.readable_keys(range))
    }

    /// Restricts an event filter to the apps, locks and keys that the caller may read. Only a filter
    /// that matches all apps, all locks or a prefix of keys is changed.
    pub fn narrowed(&self, mut filter: EventFilter) -> Result<EventFilter, ApiError> {
        filter.keys = filter.keys.map(|keys| self.readable_keys(keys.range)).transpose()?;
        let is_for_all = (filter.kinds.has_app_scoped() && filter.apps.is_none())
            || (filter.kinds.intersects(Kinds::locks()) && filter.locks.is_none());
        Ok(if is_for_all { EventFilter { readable: self.readable()?, ..filter } } else { filter })
    }

    /// Creates the `forbidden` error for this caller. `missing` describes the required grant.
    pub fn forbidden(&self, missing: &dyn fmt::Display) -> ApiError {
        self.caller.forbidden(missing)
    }

    /// Returns whether the caller's token still permits a running watch with this filter. The call
    /// is usually cheap, because the token's grants are checked again only after some token has
    /// changed.
    pub fn may_still_watch(&mut self, filter: &EventFilter) -> bool {
        let access = self.access();
        if !Arc::ptr_eq(&access, &self.caller.access) {
            let checked =
                self.caller.check_grants(&access, |grants| authorize_events(filter, grants));
            if checked.is_err() {
                return false;
            }
            self.caller.access = access;
        }
        // Check the token even if no token has changed, because its secret may have expired.
        self.caller.identity.token(&self.caller.access).is_ok()
    }

    /// Returns the session id validator for write requests. These requests renew or close a
    /// session, or attach an object such as an instance or a lock to it.
    pub(crate) fn session_ids(&self) -> SessionIds {
        self.session_ids_from(Level::Operate)
    }

    /// Returns the validator for the session ids that this caller sends.
    ///
    /// A session id consists of a number and a secret. Callers normally have to send both parts. A
    /// caller may omit the secret if it has the access level `level` or higher for all names.
    pub(crate) fn session_ids_from(&self, level: Level) -> SessionIds {
        let access = self.access();
        let is_trusted = self.caller.identity.token(&access).is_ok_and(|token| {
            token.is_none_or(|token| token.grants.require_for_all(level).is_ok())
        });
        SessionIds { key: access.session_key, is_trusted }
    }

    /// Writes an audit log line for an action of the caller that the event history does not record.
    pub fn log_audit(&self, what: &str) {
        let by = self.caller.name();
        tracing::info!(target: AUDIT, audit = true, by = by.as_ref().map(TokenName::as_str), "{what}");
    }

    /// See [`crate::registry::Store::propose`].
    pub async fn propose<C: Operation>(&self, command: C) -> Result<Outcome<C::Reply>, ApiError> {
        self.propose_any(command.into()).await?.of::<C>().map_err(ApiError::unexpected)
    }

    async fn propose_any(&self, command: Command) -> Result<Outcome, ApiError> {
        // A caller that may close any session by its number has not had to present the session's
        // secret, so the command must be authorized by the grant instead.
        let is_by_grant =
            matches!(command, Command::CloseSession(_)) && self.session_ids().is_trusted;
        let authorize = |grants: &Grants| {
            if is_by_grant {
                grants.require_for_all(Level::Operate)
            } else {
                command.authorize(grants)
            }
        };
        let author = self.author(authorize)?;
        self.budget.check_state(&self.registry.newest().catalog, &command)?;
        let Some(author) = author else {
            return Ok(self.registry.propose(command, None).await?);
        };
        let seat = self.budget.write_seat(&*self.registry, &command).await?;
        let outcome = self.registry.propose(command.clone(), Some(author)).await;
        seat.leave(&outcome);
        let outcome = outcome?;
        if !matches!(outcome.result, Err(Rejection::TokenRestricted(_))) {
            return Ok(outcome);
        }
        // The command was rejected because the token was restricted after this node checked it. The
        // remaining grants may still permit the command, so wait until this node has applied the
        // restriction, check again and retry.
        let newest = self.registry.read(Consistency::Stale, Some(outcome.revision)).await;
        newest.map_err(ApiError::of_read)?;
        let author = self.author(authorize)?;
        Ok(self.registry.propose(command, author).await?)
    }

    /// Runs `check` on the caller's grants. Returns the caller's token name, which the log entry
    /// records as the command's author.
    fn author(
        &self,
        check: impl FnOnce(&Grants) -> Result<(), Missing>,
    ) -> Result<Option<Author>, ApiError> {
        let access = self.access();
        self.caller.check_grants(&access, check)?;
        Ok(self.caller.name().map(|name| {
            let known_at = access.tokens.get(&name).map(|token| token.revision);
            Author { name, known_at: known_at.unwrap_or_default() }
        }))
    }

    /// See [`crate::registry::Administration::change_node`]. The audit line is logged first,
    /// because the change continues even if the client disconnects.
    pub async fn change_node(&self, node: NodeId, change: NodeChange) -> Result<(), ApiError> {
        self.check_grants(|grants| grants.require_for_all(Level::Admin))?;
        self.log_audit(&match change {
            NodeChange::Lead => format!("asked to make node {node} the leader"),
            NodeChange::Remove { .. } => format!("asked to remove node {node}"),
        });
        Ok(self.registry.change_node(node, change).await??)
    }

    /// See [`crate::registry::Administration::drain`]. The request is written to the audit log
    /// before it is executed, because execution continues even if the client disconnects.
    pub async fn drain(&self, node: NodeId, is_drained: bool) -> Result<(), ApiError> {
        self.check_grants(|grants| grants.require_for_all(Level::Admin))?;
        let verb = if is_drained { "drain" } else { "resume" };
        self.log_audit(&format!("asked to {verb} node {node}"));
        Ok(self.registry.drain(node, is_drained).await??)
    }

    /// Removes a waiter from a lock's queue, to clean up after an earlier request by the same
    /// caller. This works even if the caller's token has been revoked in the meantime.
    pub async fn clean_up(&self, leave: LeaveQueue) -> Result<Outcome<QueueExit>, ApiError> {
        let command = leave.into();
        let seat = self.budget.write_seat(&*self.registry, &command).await?;
        let outcome = self.registry.propose(command, None).await;
        seat.leave(&outcome);
        outcome?.of::<LeaveQueue>().map_err(ApiError::unexpected)
    }

    /// See [`crate::registry::Monitoring::cluster`].
    pub async fn cluster(&self) -> ClusterStatus {
        let _seat = self.budget.seat(Work::Call).await;
        self.registry.cluster().await
    }

    /// See [`crate::registry::Heartbeats::report_costs`].
    pub async fn report_costs(
        &self,
        set: ShardSetName,
        costs: Vec<(ShardId, Cost)>,
    ) -> Result<(), ApiError> {
        self.check_grants(|grants| grants.require(Level::Join, set.as_str()))?;
        let _seat = self.budget.seat(Work::Call).await;
        self.registry.report_costs(set, costs).await.map_err(ApiError::of_read)
    }

    /// See [`crate::registry::Monitoring::last_heard`].
    pub async fn last_heard(
        &self,
        sessions: Vec<SessionId>,
    ) -> Result<Vec<Option<LastHeartbeat>>, Unavailable> {
        let _seat = self.budget.seat(Work::Call).await;
        self.registry.last_heard(sessions).await
    }

    /// Checks that the caller has permission to read the objects that `subject` describes.
    pub fn authorize(&self, subject: Subject<'_>) -> Result<(), ApiError> {
        self.check_grants(|grants| subject.authorize(grants))
    }

    /// See [`crate::registry::Store::read`].
    pub fn read<'a>(
        &'a self,
        subject: impl Into<Subject<'a>>,
        reading: ReadParams,
    ) -> BoxFuture<'a, Result<Arc<Version>, ApiError>> {
        Box::pin(self.read_subject(subject.into(), reading))
    }

    async fn read_subject(
        &self,
        subject: Subject<'_>,
        reading: ReadParams,
    ) -> Result<Arc<Version>, ApiError> {
        let access = self.access();
        self.caller.check_grants(&access, |grants| subject.authorize(grants))?;
        let ReadParams { consistency, min_revision } = reading;
        let version = self.registry.read(consistency, min_revision).await;
        let version = version.map_err(ApiError::of_read)?;
        // The read may have caught up on entries that revoke the token, for example after a network
        // partition. So check the grants again if any token has changed.
        let newest = version.catalog.access();
        if !Arc::ptr_eq(&access, newest) {
            self.caller.check_grants(newest, |grants| subject.authorize(grants))?;
        }
        if subject == Subject::Backup {
            self.log_audit("read the entire cluster state for a backup");
        }
        Ok(version)
    }

    /// Returns this node's newest version of the state without checking the caller's permissions.
    /// Use it to look up an object only if an earlier command or read has already checked that the
    /// caller may access the object.
    pub fn newest(&self) -> Arc<Version> {
        self.registry.newest()
    }

    /// See [`crate::registry::Store::send_backup`]. `version` must come from a read that was
    /// authorized for [`Subject::Backup`].
    pub async fn send_backup(&self, out: mpsc::Sender<Bytes>, version: &Version) -> io::Result<()> {
        self.registry.send_backup(out, version).await
    }

    /// See [`crate::registry::Events::watch`].
    pub async fn watch(
        &self,
        filter: EventFilter,
        after: Revision,
        max_wait: Duration,
    ) -> Result<Result<Box<dyn Feed>, SubscribeError>, ApiError> {
        self.check_grants(|grants| authorize_events(&filter, grants))?;
        let claims = WatchClaims::new(&self.budget, &filter)?;
        let feed = self.registry.watch(filter.clone(), after, max_wait).await;
        // Check again: the token may have changed while `watch` waited, and the feed does not
        // report a token change from before the subscription.
        self.check_grants(|grants| authorize_events(&filter, grants))?;
        Ok(feed.map(|feed| claims.attach(feed)))
    }

    /// See [`crate::registry::Events::query_history`].
    pub async fn query_history(&self, query: HistoryQuery) -> Result<HistoryPage, ApiError> {
        self.check_grants(|grants| authorize_events(&query.interest, grants))?;
        self.registry.query_history(query).await.map_err(ApiError::of_read)
    }

    /// See [`crate::registry::Heartbeats::heartbeat`]. If the heartbeat contains a session id,
    /// validate the id with `SessionIds::read` first.
    pub async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<Renewal, ApiError> {
        self.check_grants(|grants| {
            let instance = heartbeat.target.instance();
            instance.map_or(Ok(()), |key| grants.require(Level::Join, key.app.as_str()))
        })?;
        Ok(self.registry.heartbeat(heartbeat).await?)
    }
}

/// Validates and formats session ids for one caller.
///
/// A full session id consists of the session number and a secret code. Only the client that opens
/// the session gets the full id. Other clients see just the number, and cannot use the session
/// unless they have a wildcard grant such as `operate *`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionIds {
    /// The key from which the secret part of each session id is computed. `None` while this
    /// node has no state.
    key: Option<SessionKey>,
    /// True if the caller may use any session without knowing the session's secret code. A full
    /// session id consists of a number and that code.
    is_trusted: bool,
}

/// An unverified session id from a client. A full id consists of the session number and a secret
/// code, which proves that the client may use the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct UnverifiedSessionId {
    id: SessionId,
    code: Option<u64>,
}

impl fmt::Display for UnverifiedSessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.code {
            Some(code) => write!(f, "{}.{code:016x}", self.id),
            None => self.id.fmt(f),
        }
    }
}

impl FromStr for UnverifiedSessionId {
    type Err = roster_registry::names::InvalidName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (id, code) = match text.split_once('.') {
            Some((id, code)) => (id, Some(code)),
            None => (text, None),
        };
        let is_code = |code: &str| {
            code.len() == 16 && code.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        };
        let code = match code {
            Some(code) if is_code(code) => u64::from_str_radix(code, 16).ok(),
            Some(_) => return Err(Self::Err::NotANumber),
            None => None,
        };
        Ok(Self { id: id.parse()?, code })
    }
}

impl SessionIds {
    /// Returns the session's number if the caller may use the session.
    fn check(&self, session_id: UnverifiedSessionId) -> Option<SessionId> {
        let is_right = match session_id.code {
            // `code` is the secret part of the id. A node without a key, such as one that has no
            // state yet, cannot verify it. It accepts only callers who may use any session.
            Some(code) => self.key.map_or(self.is_trusted, |key| key.sign(session_id.id) == code),
            None => self.is_trusted,
        };
        is_right.then_some(session_id.id)
    }

    /// Parses a session id and checks that the caller may use the session.
    ///
    /// The id contains a secret code, which is computed with the cluster's key. A wrong code is
    /// reported as `unknown-session`, because the id may come from an earlier cluster that had a
    /// different key.
    pub(crate) fn read(&self, text: &str) -> Result<SessionId, ApiError> {
        let session_id = text.parse().map_err(Invalid::name("session"))?;
        self.check(session_id).ok_or_else(|| ApiError::not_your_session(session_id.id))
    }

    /// Returns the session's id including its secret code. Only the session's owner may see it.
    pub(crate) fn full(&self, session: SessionId) -> SmolStr {
        let code = self.key.map(|key| key.sign(session));
        UnverifiedSessionId { id: session, code }.to_smolstr()
    }
}

impl fmt::Debug for GuardedRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GuardedRegistry").field("caller", &self.caller.name()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_a_key_accepts_session_codes_only_from_trusted_callers() {
        let session_id: UnverifiedSessionId = "7.00000000000000ff".parse().expect("an id");
        for (key, is_trusted, is_accepted) in [
            (None, true, true),
            (None, false, false),
            (Some(SessionKey::new([1; 16])), true, false),
        ] {
            let checked = SessionIds { key, is_trusted }.check(session_id);
            assert_eq!(checked.is_some(), is_accepted, "{key:?} {is_trusted}");
        }
    }
}
