//! Handlers for `/v1/locks` and `/v1/elections`. An election is a lock whose waiters are its
//! candidates.

use roster_probes::limit;
use roster_registry::names::{LockKey, LockKind, LockName};
use roster_wire::list::{ElectionList, LockList};
use roster_wire::lock::{
    AcquireBody, AcquiredView, CampaignBody, CampaignView, ElectionView, LockView, ReleaseBody,
    ResignBody,
};
use roster_wire::query::{BreakParams, CheckParams, PageParams, PollParams, ReadParams};

use super::lock_queue::{AcquireOutcome, AfterWait, IDEMPOTENCY_KEY_NOT_NEEDED};
use crate::convert::lock::{self, acquire_request, campaign_request};
use crate::error::ApiError;
use crate::http::extract::{Content, Lock, Unconditional};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::lists::{ListId, Paging};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::parameters::Idempotent,
    crate::openapi::rejections::{
        BODY, LIST, LOCK_HELD, ONCE, READ, Rejected, STALE_TOKEN, UNKNOWN_ELECTION, UNKNOWN_LOCK,
        UNKNOWN_SESSION, WRITE,
    },
    roster_wire::lock::{BrokenView, CheckView, LockChanged},
    roster_wire::schemas::Tag,
};

/// Maximum number of holders and waiters that a lock can have and still be rendered on the
/// request's own thread. Larger locks are rendered in the background.
const INLINE_REQUESTS_MAX: usize = 64;

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/locks" => list_locks;
        GET "/v1/locks/{name}" => read_lock;
        DELETE "/v1/locks/{name}" => break_lock;
        POST "/v1/locks/{name}/acquire" => acquire;
        POST "/v1/locks/{name}/release" => release [is_priority];
        GET "/v1/locks/{name}/check" => check_lock;
        GET "/v1/elections" => list_elections;
        GET "/v1/elections/{name}" => read_election;
        DELETE "/v1/elections/{name}" => step_down;
        POST "/v1/elections/{name}/campaign" => campaign;
        POST "/v1/elections/{name}/resign" => resign [is_priority];
        GET "/v1/elections/{name}/check" => check_election;
    }
}

/// Defines the handlers that locks and elections share: list, read, release, check and break. For
/// each handler, the caller gives a doc comment, a function name, an OpenAPI operation id, and the
/// types that differ between locks and elections.
macro_rules! common_routes {
    (
        $kind:ident, $tag:literal, $unknown:ident;
        $(#[$list_doc:meta])+ $list:ident, $list_id:literal, $page:ident, $line:expr;
        $(#[$read_doc:meta])+ $read:ident, $read_id:literal, $view:ident;
        $(#[$release_doc:meta])+ $release:ident, $release_id:literal, $body:ident;
        $(#[$check_doc:meta])+ $check:ident, $check_id:literal;
        $(#[$break_doc:meta])+ $break:ident, $break_id:literal;
    ) => {
        $(#[$list_doc])+
        #[cfg_attr(feature = "openapi", utoipa::path(
            get,
            path = concat!("/v1/", $tag),
            operation_id = $list_id,
            tag = $tag,
            params(ReadParams, PageParams),
            responses(
                (status = 200, description = concat!("A page of ", $tag, "."), body = $page),
                Rejected::<{ LIST }>,
            ),
        ))]
        async fn $list(
            api: Api,
            Query((reading, paging)): Query<(ReadParams, PageParams)>,
        ) -> HandlerResult {
            let paging = Paging::new(paging)?;
            let page = api.page(ListId::new($tag, None), reading, paging).await?;
            let skips_none = page.listed.readable.is_all();
            let render = async move {
                let after = page.after(LockName::new)?;
                let locks = page.catalog().locks_after(LockKind::$kind, after.as_ref());
                let locks = locks.filter(|(name, _)| page.shows(name.as_str()));
                let (locks, next_cursor) = page.take(locks, |(name, _)| name.as_str());
                let locks = locks.into_iter().map(|(name, lock)| $line(name, lock));
                Ok(page.respond($page::new, locks, next_cursor))
            };
            if skips_none { render.await } else { api.run_in_background(render).await? }
        }

        $(#[$read_doc])+
        #[cfg_attr(feature = "openapi", utoipa::path(
            get,
            path = concat!("/v1/", $tag, "/{name}"),
            operation_id = $read_id,
            tag = $tag,
            params(Lock, ReadParams, PollParams),
            responses(
                (status = 200, description = "The state of the lock or election.", body = $view, headers(("ETag" = Tag))),
                Rejected::<{ READ | $unknown }>,
            ),
        ))]
        async fn $read(
            api: Api,
            Lock(name): Lock,
            Query((reading, poll)): Query<(ReadParams, PollParams)>,
        ) -> HandlerResult {
            let key = LockKey::new(LockKind::$kind, name);
            let lock = api.read_lock(&key, reading, poll).await?;
            let is_short = lock.len() <= limit!(INLINE_REQUESTS_MAX);
            let response = async move { ApiResponse::json(&$view::new(&key.name, &lock)).etag(lock.revision) };
            if is_short { Ok(response.await) } else { api.run_when_free(response).await }
        }

        $(#[$release_doc])+
        #[cfg_attr(feature = "openapi", utoipa::path(
            post,
            path = concat!("/v1/", $tag, "/{name}/", stringify!($release)),
            operation_id = $release_id,
            tag = $tag,
            params(Lock, Idempotent),
            request_body = $body,
            responses(
                (
                    status = 200,
                    description = "The owner no longer holds or waits for the lock or election.",
                    body = LockChanged,
                ),
                Rejected::<{ WRITE | BODY | ONCE | UNKNOWN_SESSION | STALE_TOKEN }>,
            ),
        ))]
        async fn $release(
            api: Api,
            Lock(name): Lock,
            _: Query<()>,
            content: Content,
        ) -> HandlerResult {
            let request = content.idempotency_key(api.registry.caller_name())?;
            let lock = LockKey::new(LockKind::$kind, name);
            let body = content.json::<$body>()?;
            let command = lock::$release(body, lock.clone(), request, api.registry.session_ids())?;
            api.release_lock(&lock, command).await
        }

        $(#[$check_doc])+
        #[cfg_attr(feature = "openapi", utoipa::path(
            get,
            path = concat!("/v1/", $tag, "/{name}/check"),
            operation_id = $check_id,
            tag = $tag,
            params(Lock, ReadParams, CheckParams),
            responses(
                (status = 200, description = "The result of the check.", body = CheckView),
                Rejected::<{ READ }>,
            ),
        ))]
        async fn $check(
            api: Api,
            Lock(name): Lock,
            Query((reading, params)): Query<(ReadParams, CheckParams)>,
        ) -> HandlerResult {
            api.check(&LockKey::new(LockKind::$kind, name), reading, params).await
        }

        $(#[$break_doc])+
        #[cfg_attr(feature = "openapi", utoipa::path(
            delete,
            path = concat!("/v1/", $tag, "/{name}"),
            operation_id = $break_id,
            tag = $tag,
            params(Lock, BreakParams),
            responses(
                (status = 200, description = "The former holders.", body = BrokenView),
                Rejected::<{ WRITE | $unknown | STALE_TOKEN }>,
            ),
        ))]
        async fn $break(
            api: Api,
            Lock(name): Lock,
            _: Unconditional,
            Query(params): Query<BreakParams>,
        ) -> HandlerResult {
            api.break_lock(&LockKey::new(LockKind::$kind, name), params).await
        }
    };
}

common_routes! {
    Lock, "locks", UNKNOWN_LOCK;
    /// Lists locks in the order of their names.
    list_locks, "listLocks", LockList, LockView::new;
    /// Reads a lock: its holders and the number of waiters.
    read_lock, "readLock", LockView;
    /// Releases a lock or removes a waiter. Identify a holder by its fencing token, or identify a
    /// holder or waiter by its session and owner name.
    release, "releaseLock", ReleaseBody;
    /// Checks whether the fencing token of a lock is still the current one.
    check_lock, "checkLock";
    /// Takes a lock away from its holders, at the request of an operator.
    break_lock, "breakLock";
}

common_routes! {
    Election, "elections", UNKNOWN_ELECTION;
    /// Lists elections in the order of their names.
    list_elections, "listElections", ElectionList, ElectionView::without_candidates;
    /// Reads an election: its leader and the next candidates.
    read_election, "readElection", ElectionView;
    /// Resigns as the leader of an election, or withdraws a candidacy.
    resign, "resign", ResignBody;
    /// Checks whether a leader's fencing token is still the current one.
    check_election, "checkElection";
    /// Makes the leader of an election step down, at the request of an operator. This also ends its
    /// candidacy.
    step_down, "stepDownLeader";
}

/// Acquires a lock, and optionally waits for it. A waiter whose connection is closed leaves the
/// queue, unless it retries the request within 2 s.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/locks/{name}/acquire",
    operation_id = "acquireLock",
    tag = "locks",
    params(Lock),
    request_body = AcquireBody,
    responses(
        (status = 200, description = "The lock is held.", body = AcquiredView),
        Rejected::<{ WRITE | BODY | UNKNOWN_SESSION | LOCK_HELD }>,
    ),
))]
async fn acquire(api: Api, Lock(name): Lock, _: Query<()>, content: Content) -> HandlerResult {
    content.reject_idempotency_key(IDEMPOTENCY_KEY_NOT_NEEDED)?;
    let lock = LockKey::new(LockKind::Lock, name.clone());
    let acquire_request =
        acquire_request(content.json::<AcquireBody>()?, lock, api.registry.session_ids())?;
    let mode = acquire_request.command.mode.into();
    match api.lock_request(acquire_request, AfterWait::Leaves).await? {
        AcquireOutcome::Won { fencing_token, at } => {
            let view = AcquiredView { name: name.to_string(), fencing_token, mode, revision: at };
            Ok(ApiResponse::json(&view).at(at))
        }
        // Should not happen: a request without a wait is never queued, and one with a wait leaves
        // the queue when it times out.
        AcquireOutcome::Waits { at } => {
            Err(ApiError::not_ready("the lock has not been granted or denied yet; try again")
                .unknown()
                .at(at))
        }
    }
}

/// Becomes a candidate in an election, and optionally waits to be elected.
///
/// The candidacy does not end when the `wait` timeout expires. It lasts until the candidate resigns
/// or its session ends.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/elections/{name}/campaign",
    operation_id = "campaign",
    tag = "elections",
    params(Lock),
    request_body = CampaignBody,
    responses(
        (status = 200, description = "The state of the candidacy.", body = CampaignView),
        Rejected::<{ WRITE | BODY | UNKNOWN_SESSION | LOCK_HELD }>,
    ),
))]
async fn campaign(api: Api, Lock(name): Lock, _: Query<()>, content: Content) -> HandlerResult {
    content.reject_idempotency_key(IDEMPOTENCY_KEY_NOT_NEEDED)?;
    let lock = LockKey::new(LockKind::Election, name.clone());
    let acquire_request =
        campaign_request(content.json::<CampaignBody>()?, lock, api.registry.session_ids())?;
    let (fencing_token, at) = match api.lock_request(acquire_request, AfterWait::Stays).await? {
        AcquireOutcome::Won { fencing_token, at } => (Some(fencing_token), at),
        AcquireOutcome::Waits { at } => (None, at),
    };
    let leader = fencing_token.is_some();
    let view = CampaignView { name: name.to_string(), leader, fencing_token, revision: at };
    Ok(ApiResponse::json(&view).at(at))
}
