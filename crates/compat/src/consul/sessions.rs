//! Consul's `/v1/session` routes. A Consul session is a session with [`SessionOptions`].
//!
//! Every reader of a key sees the id of its holder, so the id is only the session's number. It has
//! no secret part. Instead, only the token that opened a session may use it (invariant S34).

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{StatusCode, Uri};
use roster_api::convert::scalar::short_text;
use roster_api::error::{ApiError, Invalid};
use roster_api::http::access::Subject;
use roster_api::http::extract::{Content, Host, LINEARIZABLE_READ, Session as SessionInPath};
use roster_api::http::query::form_pairs;
use roster_api::http::response::{ApiResponse, HandlerResult};
use roster_api::reads::background::YieldTimer;
use roster_api::reads::long_poll::of_session;
use roster_api::registry::{Heartbeat, HeartbeatError, HeartbeatTarget};
use roster_api::route::{Routes, routes};
use roster_api::state::Api;
use roster_registry::access::{LOCAL, Level};
use roster_registry::catalog::{Catalog, Session};
use roster_registry::command::{CloseSession, OpenSession, Rejection, SessionOptions};
use roster_registry::events::{EventFilter, Kind};
use roster_registry::limits::{
    CHECK_RESULTS_MAX, LOCK_DELAY_MS_MAX, TTL_MS_MAX, TTL_MS_PERSISTENT,
};
use roster_registry::names::{HostName, Revision, SessionId, TokenName};
use roster_registry::version::Version;
use roster_wire::consul::{AGENT_CHECK, Indexes, parse_duration};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use tokio::time::{Instant, sleep_until};

use super::body;
use super::query::{ConsulQuery, indexed, with_staleness_headers, with_status};
use crate::discovery::{array, push_item};

#[cfg(feature = "openapi")]
use {
    super::keys::{DENIED, NOT_WRITTEN},
    super::parameters::{ConsulPoll, DefaultNode, Failed, WhichSession},
    roster_api::openapi::rejections::Rejected,
};

/// The first half of every session id: "roster" in ASCII, as part of a UUID.
const ID_PREFIX: &str = "726f7374-6572-0000-";

/// A session lives this many times its TTL, as in Consul. Patroni halves its TTL because of that.
const LIFETIME_PER_TTL: u64 = 2;

/// Consul's minimum. An agent needs more than half of the resulting lifetime to notice that it is cut
/// off, and to tell the holder of a lock.
const TTL_MS_MIN: u64 = 10_000;

const LOCK_DELAY_MS_DEFAULT: u64 = 15_000;

/// Minimum time before a blocking query for a list of sessions returns. Every session wakes it, also
/// those that it does not list.
const PAUSE: Duration = Duration::from_secs(1);

/// A number that no session has.
const NO_SESSION: SessionId = SessionId(0);

pub(super) fn routes() -> Routes {
    routes! {
        PUT "/v1/session/create" => create [has_reserve, fails_with_500];
        PUT "/v1/session/renew/{session}" => renew [is_priority, is_frequent, fails_with_500];
        PUT "/v1/session/destroy/{session}" => destroy [is_priority, fails_with_500];
        GET "/v1/session/info/{session}" => info [fails_with_500];
        GET "/v1/session/list" => list [fails_with_500];
        GET "/v1/session/node/{host}" => list_of_node [fails_with_500];
    }
}

/// Formats a session's number as a UUID.
pub(super) fn public_id(SessionId(number): SessionId) -> String {
    format!("{ID_PREFIX}{:04x}-{:012x}", number >> 48, number & ((1 << 48) - 1))
}

fn parse_id(id: &str) -> Option<SessionId> {
    let digits = id.strip_prefix(ID_PREFIX)?.replace('-', "");
    u64::from_str_radix(&digits, 16).ok().map(SessionId).filter(|it| public_id(*it) == id)
}

/// Returns the message for a session that does not exist. Patroni recognizes its first two words.
pub(super) fn invalid(id: &str) -> String {
    format!("invalid session {id:.64?}: it has ended, or is from another cluster; create a new one")
}

/// Returns a session, unless it was opened through another API.
fn consul_session(catalog: &Catalog, id: SessionId) -> Option<&Session> {
    catalog.session(id).filter(|session| session.options().is_some())
}

/// Returns the token that the caller's sessions belong to.
fn own_token(api: &Api) -> Option<TokenName> {
    api.registry.caller_name().filter(|name| name.as_str() != LOCAL)
}

/// Returns the session with this id and a state that has it, or `None` if it certainly does not exist.
///
/// # Errors
/// Fails if the session belongs to another token, unless the caller has the grant `operate *`.
async fn find(api: &Api, id: &str) -> Result<Option<(SessionId, Arc<Version>)>, ApiError> {
    let Some(number) = parse_id(id) else { return Ok(None) };
    let mut version = api.registry.newest();
    if version.catalog.session(number).is_none() {
        version = api.read(Subject::Node, LINEARIZABLE_READ).await?;
    }
    let Some(session) = consul_session(&version.catalog, number) else { return Ok(None) };
    let is_operator =
        || api.registry.check_grants(|it| Ok(it.require_for_all(Level::Operate).is_ok()));
    if session.token != own_token(api) && !is_operator()? {
        let why = "the session belongs to another token; create a session with your own";
        return Err(api.registry.forbidden(&why));
    }
    Ok(Some((number, version)))
}

/// Returns the number of the session with this id, for an operation on a key. If there is no such
/// session, returns a number with which the operation fails. A retry still gets the cached response
/// that way. Fails like [`find`].
pub(super) async fn resolve(api: &Api, id: &str) -> Result<SessionId, ApiError> {
    Ok(find(api, id).await?.map_or(NO_SESSION, |(number, _)| number))
}

/// The body of `session/create`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct NewSession {
    name: SmolStr,
    node: String,
    ttl: String,
    behavior: String,
    lockdelay: Option<LockDelay>,
    checks: Option<Vec<String>>,
    nodechecks: Option<Vec<String>>,
    servicechecks: Vec<NamedCheck>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "LockDelay must be a duration")]
enum LockDelay {
    Text(String),
    /// Seconds if below 1,000, and otherwise nanoseconds.
    Number(u64),
}

#[derive(Deserialize)]
struct NamedCheck {
    id: String,
}

impl NewSession {
    fn lifetime_ms(&self) -> Result<u64, Invalid> {
        if self.ttl.is_empty() {
            return Ok(TTL_MS_PERSISTENT);
        }
        match parse_duration(&self.ttl).map_err(|why| Invalid::new("ttl", why))?.0 {
            0 => Ok(TTL_MS_PERSISTENT),
            ttl_ms @ TTL_MS_MIN..=TTL_MS_MAX => Ok(ttl_ms * LIFETIME_PER_TTL),
            _ => Err(Invalid::new("ttl", "must be from 10s to 24h")),
        }
    }

    fn lock_delay_ms(&self) -> Result<u64, Invalid> {
        let ms = match &self.lockdelay {
            None => LOCK_DELAY_MS_DEFAULT,
            Some(LockDelay::Text(text)) => {
                parse_duration(text).map_err(|why| Invalid::new("lockdelay", why))?.0
            }
            Some(LockDelay::Number(seconds @ ..1_000)) => seconds * 1_000,
            Some(LockDelay::Number(nanos)) => nanos / 1_000_000,
        };
        Ok(ms.min(LOCK_DELAY_MS_MAX))
    }

    fn keeps_keys(&self) -> Result<bool, Invalid> {
        match self.behavior.as_str() {
            "" | "release" => Ok(true),
            "delete" => Ok(false),
            _ => Err(Invalid::new("behavior", "must be release or delete")),
        }
    }

    /// Returns the ids of the checks that the session depends on. A session on a host depends on its
    /// agent, unless the client has replaced that default.
    fn check_ids(&self, has_host: bool) -> Vec<&str> {
        let has_default = has_host && self.nodechecks.is_none() && self.checks != Some(Vec::new());
        let named = self.checks.iter().chain(&self.nodechecks).flatten();
        let named =
            named.chain(self.servicechecks.iter().map(|check| &check.id)).map(String::as_str);
        named.chain(has_default.then_some(AGENT_CHECK)).collect()
    }

    async fn options(&self, api: &Api, default_node: &str) -> Result<SessionOptions, ApiError> {
        let node = if self.node.is_empty() { default_node } else { &self.node };
        let host = (!node.is_empty()).then(|| HostName::new(node)).transpose();
        let host = host.map_err(Invalid::name("node"))?;
        let mut ids = self.check_ids(host.is_some());
        if ids.len() > CHECK_RESULTS_MAX {
            let why = format!("has {} items; the limit is {CHECK_RESULTS_MAX}", ids.len());
            return Err(Invalid::new("checks", why).into());
        }
        let requires_agent = host.is_some() && ids.contains(&AGENT_CHECK);
        ids.retain(|id| *id != AGENT_CHECK);
        let mut checks = Vec::new();
        if !ids.is_empty() {
            let version = api.read(Subject::Node, LINEARIZABLE_READ).await?;
            let token = own_token(api);
            for id in ids {
                let found = host
                    .as_ref()
                    .and_then(|host| version.catalog.find_check(token.as_ref(), host, id));
                let why = || {
                    format!(
                        "names {id:.64?}, but no agent of this token on the node has that check"
                    )
                };
                checks.push(found.ok_or_else(|| Invalid::new("checks", why()))?);
                api.registry.budget.yield_to_others().await;
            }
        }
        let keeps_keys = self.keeps_keys()?;
        let lock_delay_ms = self.lock_delay_ms()?;
        Ok(SessionOptions { keeps_keys, lock_delay_ms, host, requires_agent, checks })
    }
}

/// The response to `session/create`.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct SessionCreated {
    #[serde(rename = "ID")]
    id: String,
}

/// A session in Consul's format.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
struct SessionEntry<'a> {
    #[serde(rename = "ID")]
    id: String,
    name: &'a str,
    node: &'a str,
    /// In nanoseconds.
    lock_delay: u64,
    behavior: &'a str,
    /// Half of the time for which the session lives without a renewal. Empty if it needs none.
    #[serde(rename = "TTL")]
    ttl: String,
    node_checks: Vec<&'a str>,
    service_checks: Vec<ServiceCheck<'a>>,
    create_index: u64,
    modify_index: u64,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ServiceCheck<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
}

impl<'a> SessionEntry<'a> {
    fn of(catalog: &'a Catalog, id: SessionId) -> Option<Self> {
        let session = catalog.session(id)?;
        let options = session.options()?;
        let checks = |is_of_host: bool| {
            let checks =
                options.checks.iter().filter(move |it| it.instance.is_none() == is_of_host);
            checks.map(|check| check.id.as_str())
        };
        let ttl = match session.ttl_ms() / LIFETIME_PER_TTL {
            0 => String::new(),
            ms if ms.is_multiple_of(1_000) => format!("{}s", ms / 1_000),
            ms => format!("{ms}ms"),
        };
        let index = Indexes::of(catalog).index(session.touched);
        Some(Self {
            id: public_id(id),
            name: session.name(),
            node: options.host.as_ref().map_or("", HostName::as_str),
            lock_delay: options.lock_delay_ms * 1_000_000,
            behavior: if options.keeps_keys { "release" } else { "delete" },
            ttl,
            node_checks: options
                .requires_agent
                .then_some(AGENT_CHECK)
                .into_iter()
                .chain(checks(true))
                .collect(),
            service_checks: checks(false).map(|id| ServiceCheck { id }).collect(),
            create_index: index,
            modify_index: index,
        })
    }
}

/// Creates a session, with which keys can be acquired.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/session/create",
    operation_id = "consulCreateSession",
    tag = "consul",
    params(DefaultNode),
    request_body(content = Option<Object>, example = json!({"Name": "db-1", "TTL": "15s"})),
    responses(
        (status = 200, description = "The session was created.", body = SessionCreated),
        Failed,
        Rejected::<{ NOT_WRITTEN }>,
    ),
))]
async fn create(api: Api, uri: Uri, _: ConsulQuery, content: Content) -> HandlerResult {
    api.registry.check_grants(|grants| grants.require_for_sessions())?;
    let body: Option<NewSession> =
        if content.is_empty() { None } else { body::parse(&content.bytes)? };
    let body = body.unwrap_or_default();
    let pairs = form_pairs(uri.query().unwrap_or_default().as_bytes());
    let default_node = pairs.filter(|(name, _)| name == "node").last().unwrap_or_default().1;
    let command = OpenSession {
        ttl_ms: Some(body.lifetime_ms()?),
        options: Some(Box::new(body.options(&api, &default_node).await?)),
        name: short_text("name", body.name)?,
        request: content.idempotency_key(api.registry.caller_name())?,
        ..OpenSession::default()
    };
    let outcome = api.registry.propose(command).await?;
    let response = match outcome.result {
        Ok(opened) => ApiResponse::json(&SessionCreated { id: public_id(opened.session) }),
        Err(why @ Rejection::DependencyFailed(_)) => {
            let message = format!("{why}. Retry later, or create it with \"Checks\": []\n");
            with_status(StatusCode::INTERNAL_SERVER_ERROR, ApiResponse::text(message))
        }
        Err(why) => return Err(ApiError::from(why).at(outcome.revision)),
    };
    Ok(response.at(outcome.revision))
}

/// Renews a session.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/session/renew/{session}",
    operation_id = "consulRenewSession",
    tag = "consul",
    params(WhichSession),
    responses(
        (status = 200, description = "The session, in a list.", body = Vec<SessionEntry>),
        (status = 404, description = "The session has ended.", body = String),
        Failed,
        Rejected::<{ DENIED }>,
    ),
))]
async fn renew(api: Api, SessionInPath(id): SessionInPath, _: ConsulQuery) -> HandlerResult {
    let not_found = || {
        let message = format!("Session id '{id:.64}' not found; create a new session\n");
        with_status(StatusCode::NOT_FOUND, ApiResponse::text(message))
    };
    let Some((number, version)) = find(&api, &id).await? else { return Ok(not_found()) };
    let renewal = api.registry.heartbeat(Heartbeat::of(HeartbeatTarget::Session(number))).await?;
    let response = match renewal.result {
        Ok(_) => ApiResponse::json(&[SessionEntry::of(&version.catalog, number)]),
        Err(HeartbeatError::UnknownSession(_)) => not_found(),
        Err(why) => return Err(ApiError::from(why).at(renewal.revision)),
    };
    Ok(response.at(renewal.revision))
}

/// Ends a session. Its keys are released or deleted, and its lock delay begins.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/session/destroy/{session}",
    operation_id = "consulDestroySession",
    tag = "consul",
    params(WhichSession),
    responses(
        (status = 200, description = "True, also if there was no such session.", body = bool, content_type = "application/json"),
        Failed,
        Rejected::<{ DENIED }>,
    ),
))]
async fn destroy(api: Api, SessionInPath(id): SessionInPath, _: ConsulQuery) -> HandlerResult {
    let response = ApiResponse::json(&true);
    let Some((session, _)) = find(&api, &id).await? else { return Ok(response) };
    let outcome = api.registry.propose(CloseSession { session }).await?;
    match outcome.result {
        Ok(_) | Err(Rejection::UnknownSession(_)) => Ok(response.at(outcome.revision)),
        Err(why) => Err(ApiError::from(why).at(outcome.revision)),
    }
}

/// Returns a test for the sessions that the caller may see: those of its token, or with the grant
/// `read *` all, as in the native API.
fn visible(api: &Api) -> Result<impl Fn(&Session) -> bool + use<>, ApiError> {
    let sees_all = api.registry.check_grants(|it| Ok(it.require_for_all(Level::Read).is_ok()))?;
    let token = own_token(api);
    Ok(move |session: &Session| sees_all || session.token == token)
}

/// Reads a session.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/session/info/{session}",
    operation_id = "consulSession",
    tag = "consul",
    params(WhichSession, ConsulPoll),
    responses(
        (status = 200, description = "A list with the session, or an empty one.", body = Vec<SessionEntry>),
        Failed,
        Rejected::<{ DENIED }>,
    ),
))]
async fn info(api: Api, SessionInPath(id): SessionInPath, query: ConsulQuery) -> HandlerResult {
    let number = parse_id(&id).unwrap_or(NO_SESSION);
    let changed = |version: &Version| consul_session(&version.catalog, number).map(|it| it.touched);
    if let Some(poll) = query.poll(&api, Subject::Node).await? {
        let last_change = |version: &Version, _| changed(version);
        api.await_change(poll, of_session(number), |it| it.kind() == Kind::Session, last_change)
            .await?;
    }
    let version = query.read_fresh(&api, Subject::Node).await?;
    let is_visible = visible(&api)?;
    // An empty list would say that the session has ended.
    if consul_session(&version.catalog, number).is_some_and(|it| !is_visible(it)) {
        return Err(api
            .registry
            .forbidden(&"the session belongs to another token, so it needs the grant \"read *\""));
    }
    let entries = Vec::from_iter(SessionEntry::of(&version.catalog, number));
    let body = Body::from(serde_json::to_vec(&entries).unwrap_or_default());
    let changed = changed(&version).unwrap_or(version.revision());
    Ok(with_staleness_headers(&api, indexed(&version, changed, body)))
}

/// Lists the sessions of the caller's token, or with the grant `read *` all.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/session/list",
    operation_id = "consulSessions",
    tag = "consul",
    params(ConsulPoll),
    responses(
        (status = 200, description = "The sessions.", body = Vec<SessionEntry>),
        Failed,
        Rejected::<{ DENIED }>,
    ),
))]
async fn list(api: Api, query: ConsulQuery) -> HandlerResult {
    list_sessions(api, query, None).await
}

/// Lists the sessions of a node, as far as the caller may see them.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/session/node/{host}",
    operation_id = "consulNodeSessions",
    tag = "consul",
    params(Host, ConsulPoll),
    responses(
        (status = 200, description = "The sessions.", body = Vec<SessionEntry>),
        Failed,
        Rejected::<{ DENIED }>,
    ),
))]
async fn list_of_node(api: Api, Host(host): Host, query: ConsulQuery) -> HandlerResult {
    list_sessions(api, query, Some(host.folded())).await
}

async fn list_sessions(api: Api, query: ConsulQuery, host: Option<HostName>) -> HandlerResult {
    if let Some(poll) = query.poll(&api, Subject::Node).await? {
        let earliest = Instant::now() + PAUSE;
        let interest = EventFilter { kinds: Kind::Session.into(), ..EventFilter::default() };
        // The history has no events of sessions, so any newer revision may have had one.
        let last_change = |version: &Version, _: Revision| Some(version.revision());
        api.await_change(poll, interest, |_| true, last_change).await?;
        sleep_until(earliest).await;
    }
    let version = query.read_fresh(&api, Subject::Node).await?;
    let is_visible = visible(&api)?;
    let response = async move {
        let mut timer = YieldTimer::within(Duration::MAX);
        let mut list = Vec::new();
        for (id, session) in version.catalog.sessions_with_options() {
            let _ = timer.maybe_yield().await;
            let own_host = || session.options()?.host.as_ref().map(HostName::folded);
            if is_visible(session) && (host.is_none() || host == own_host()) {
                push_item(&mut list, &SessionEntry::of(&version.catalog, id));
            }
        }
        indexed(&version, version.revision(), array(vec![list.into()]))
    };
    Ok(with_staleness_headers(&api, api.run_when_free(response).await?))
}
