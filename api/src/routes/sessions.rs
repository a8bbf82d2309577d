//! Handlers for `/v1/sessions`.

use std::time::Duration;

use roster_registry::access::{Level, Missing};
use roster_registry::catalog::Catalog;
use roster_registry::command::{CloseSession, Rejection, Removed};
use roster_registry::names::{Revision, SessionId};
use roster_registry::version::Version;
use roster_wire::list::SessionList;
use roster_wire::query::{PageParams, PollParams, ReadParams};
use roster_wire::registry::session::instances;
use roster_wire::scalar::Text;
use roster_wire::session::{SessionBody, SessionClosed, SessionOpened, SessionView};

use crate::convert::session::open_session;
use crate::error::Invalid;
use crate::http::extract::{Content, Session};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::background::{INLINE_ITEMS_MAX, YieldTimer};
use crate::reads::lists::{ListId, Page, Paging};
use crate::reads::long_poll::{Poll, of_session};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::parameters::Idempotent,
    crate::openapi::rejections::{BODY, LIST, ONCE, READ, Rejected, UNKNOWN_SESSION, WRITE},
    roster_wire::schemas::Tag,
};

/// Maximum number of past revisions that a long poll scans for a change of its session. If it is
/// further behind, it returns at once, which costs less.
const SCANNED_MAX: u64 = 1_000;

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/sessions" => list;
        POST "/v1/sessions" => open [has_reserve];
        GET "/v1/sessions/{session}" => read;
        DELETE "/v1/sessions/{session}" => close [is_priority];
    }
}

/// Opens a session, to which instances, locks and candidacies can belong.
///
/// The session lives as long as heartbeats arrive within its TTL. When it ends, everything that
/// belongs to it ends too.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/sessions",
    operation_id = "openSession",
    tag = "sessions",
    params(Idempotent),
    request_body = Option<SessionBody>,
    responses(
        (status = 201, description = "The session is open.", body = SessionOpened),
        Rejected::<{ WRITE | BODY | ONCE }>,
    ),
))]
async fn open(api: Api, _: Query<()>, content: Content) -> HandlerResult {
    let request = content.idempotency_key(api.registry.caller_name())?;
    let body = content.json_or_default::<SessionBody>()?;
    // Ignore a session id that cannot be verified, such as one from an earlier cluster.
    let resumes = body.resumes.as_ref().and_then(|id| api.registry.session_ids().read(id).ok());
    let command = open_session(body, resumes, request)?;
    let (revision, opened) = api.propose(command).await?;
    let view = SessionOpened::new(
        api.registry.session_ids().full(opened.session).into(),
        opened.ttl_ms,
        revision,
    );
    Ok(ApiResponse::json(&view).created(true).at(revision))
}

/// Lists sessions in the order in which they were opened.
///
/// Private sessions, which are created implicitly for a single instance, are omitted.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/sessions",
    operation_id = "listSessions",
    tag = "sessions",
    params(ReadParams, PageParams),
    responses(
        (status = 200, description = "A page of sessions.", body = SessionList),
        Rejected::<{ LIST }>,
    ),
))]
async fn list(
    api: Api,
    Query((reading, paging)): Query<(ReadParams, PageParams)>,
) -> HandlerResult {
    let paging = Paging::new(paging)?;
    let page = api.page(ListId::new("sessions", None), reading, paging).await?;
    // Grants apply to names, and sessions have none, so listing them requires `read *`.
    if !page.listed.readable.is_all() {
        return Err(api.registry.forbidden(&Missing::ForAll(Level::Read)));
    }
    // Even a short page can be slow: it may have to skip a million private sessions (those of a
    // single instance), which are not listed. So decide by the total number of sessions whether to
    // run in the background.
    if page.catalog().session_count() <= INLINE_ITEMS_MAX {
        return list_page(&page).await;
    }
    api.run_in_background(async move { list_page(&page).await }).await?
}

async fn list_page(page: &Page) -> HandlerResult {
    let after = page.after.as_deref().map(str::parse).transpose();
    let after = after.map_err(|_| Invalid::new("cursor", "is not a cursor returned by Roster"))?;
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut sessions = Vec::new();
    let mut last = None;
    let mut next_cursor = None;
    for (id, session) in page.catalog().sessions_after(after) {
        if session.is_private() {
            // `maybe_yield` cannot fail here, since this timer has no timeout.
            drop(timer.maybe_yield().await);
            continue;
        }
        if sessions.len() == page.limit {
            next_cursor = last.map(|last: SessionId| page.cursor(&last.to_string()));
            break;
        }
        sessions.push(SessionView::in_list(page.catalog(), id, session));
        last = Some(id);
    }
    Ok(page.respond(SessionList::new, sessions, next_cursor))
}

/// Reads a session with its instances, locks and candidacies.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/sessions/{session}",
    operation_id = "readSession",
    tag = "sessions",
    params(Session, ReadParams, PollParams),
    responses(
        (
            status = 200,
            description = "The session.",
            body = SessionView,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{ READ | UNKNOWN_SESSION }>,
    ),
))]
async fn read(
    api: Api,
    Session(session): Session,
    Query((reading, poll)): Query<(ReadParams, PollParams)>,
) -> HandlerResult {
    let poll = Poll::from_params(poll, reading)?;
    let id = api.registry.session_ids_from(Level::Read).read(&session)?;
    let interest = of_session(id);
    if let Some(poll) = poll {
        // A missing session has ended. Report that as a change newer than any `index`, so that the
        // long poll returns immediately.
        let is_gone = |version: &Version| version.catalog.session(id).is_none();
        let last_change = |version: &Version, index: Revision| {
            let is_far_behind = version.revision().0.saturating_sub(index.0) > SCANNED_MAX;
            (is_gone(version) || is_far_behind).then_some(Revision(u64::MAX))
        };
        api.await_change(poll, interest.clone(), |_| true, last_change).await?;
    }
    let version = api.read(&interest, reading).await?;
    // The caller's grants may have shrunk during the wait.
    api.registry.session_ids_from(Level::Read).read(&session)?;
    if version.catalog.session(id).is_none_or(|it| usize::from(it.attachments) <= INLINE_ITEMS_MAX)
    {
        return show(&version.catalog, id);
    }
    api.run_in_background(async move { show(&version.catalog, id) }).await?
}

fn show(catalog: &Catalog, id: SessionId) -> HandlerResult {
    let session = catalog.session(id).ok_or(Rejection::UnknownSession(id))?;
    let view = SessionView::new(
        catalog,
        id,
        session,
        instances(catalog, id),
        catalog.lock_requests_of(id),
    );
    Ok(ApiResponse::json(&view).etag(session.touched))
}

/// Closes a session, and removes its instances, locks and candidacies in the same revision.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/sessions/{session}",
    operation_id = "closeSession",
    tag = "sessions",
    params(Session),
    responses(
        (status = 200, description = "The session is closed.", body = SessionClosed),
        Rejected::<{ WRITE | UNKNOWN_SESSION }>,
    ),
))]
async fn close(api: Api, Session(session): Session, _: Query<()>) -> HandlerResult {
    let session = api.registry.session_ids().read(&session)?;
    let command = CloseSession { session };
    let (revision, Removed { instances }) = api.propose(command).await?;
    let view = SessionClosed { session: Text(session), instances, revision };
    Ok(ApiResponse::json(&view).at(revision))
}
