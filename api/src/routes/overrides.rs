//! Handlers for `/v1/overrides` and `/v1/apps/{app}/instances/{id}/override`.

use roster_registry::command::{ClearOverride, Rejection};
use roster_registry::names::{InstanceKey, Revision};
use roster_wire::instance::{OverrideBody, OverrideChanged, OverrideView};
use roster_wire::list::OverrideList;
use roster_wire::query::{
    ClearOverrideParams, DrainWaitParams, DryRunParams, ForceParams, PageParams, ReadParams,
};

use crate::convert::instance::put_override;
use crate::convert::scalar::reason;
use crate::error::ApiError;
use crate::http::extract::{Content, Key, Unconditional};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::drain::Drain;
use crate::reads::lists::{ListId, Paging, cursor_of_key, key_of_cursor};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::rejections::{
        BODY, DISRUPTION, LIST, READ, Rejected, UNKNOWN_APP, UNKNOWN_INSTANCE, UNKNOWN_OVERRIDE,
        WRITE,
    },
    roster_wire::schemas::Tag,
};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/overrides" => list;
        GET "/v1/apps/{app}/instances/{id}/override" => read [is_frequent];
        PUT "/v1/apps/{app}/instances/{id}/override" => put [has_reserve, is_frequent];
        DELETE "/v1/apps/{app}/instances/{id}/override" => clear [has_reserve, is_frequent];
    }
}

/// Lists overrides, sorted by app and id. Includes maintenance overrides for ids that are not
/// currently registered.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/overrides",
    operation_id = "listOverrides",
    tag = "instances",
    params(ReadParams, PageParams),
    responses(
        (status = 200, description = "A page of overrides.", body = OverrideList),
        Rejected::<{ LIST }>,
    ),
))]
async fn list(
    api: Api,
    Query((reading, paging)): Query<(ReadParams, PageParams)>,
) -> HandlerResult {
    let page = api.page(ListId::new("overrides", None), reading, Paging::new(paging)?).await?;
    let after = page.after.as_deref().map(key_of_cursor).transpose()?;
    let response = async move {
        let shown = page.catalog().overrides_after(after.as_ref());
        let shown = shown.filter(|(key, _)| page.shows(key.app.as_str()));
        let shown = shown.map(|(key, value)| {
            (cursor_of_key(key), OverrideView::new(page.catalog(), key, value))
        });
        let (overrides, next_cursor) = page.take(shown, |(cursor, _)| cursor);
        page.respond(OverrideList::new, overrides.into_iter().map(|(_, view)| view), next_cursor)
    };
    api.run_in_background(response).await
}

/// Reads the override of an instance's state.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/apps/{app}/instances/{id}/override",
    operation_id = "readOverride",
    tag = "instances",
    params(Key, ReadParams),
    responses(
        (status = 200, description = "The override.", body = OverrideView, headers(("ETag" = Tag))),
        Rejected::<{ READ | UNKNOWN_APP | UNKNOWN_OVERRIDE }>,
    ),
))]
async fn read(api: Api, Key(key): Key, Query(reading): Query<ReadParams>) -> HandlerResult {
    let version = api.read(&key, reading).await?;
    if version.catalog.app(&key.app).is_none() {
        return Err(Rejection::UnknownApp(key.app).into());
    }
    let current = version.catalog.override_of(&key).ok_or_else(ApiError::unknown_override)?;
    Ok(ApiResponse::json(&OverrideView::new(&version.catalog, &key, current))
        .etag(current.revision))
}

/// Overrides the state of an instance, for example to drain it.
///
/// A `draining` override requires a registered instance, and ends when that registration ends. A
/// `maintenance` override persists when the instance registers again. Either is rejected if it
/// would leave the app with fewer healthy instances than its `min_available`. With the `wait`
/// parameter, the response is delayed until the change is allowed, and every subscriber of the app
/// has received it.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/apps/{app}/instances/{id}/override",
    operation_id = "putOverride",
    tag = "instances",
    params(Key, DrainWaitParams, ForceParams, DryRunParams),
    request_body = OverrideBody,
    responses(
        (
            status = 200,
            description = "The override is set.",
            body = OverrideChanged,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{ WRITE | BODY | UNKNOWN_APP | UNKNOWN_INSTANCE | DISRUPTION }>,
    ),
))]
async fn put(
    api: Api,
    Key(key): Key,
    _: Unconditional,
    Query((waiting, ForceParams { force }, DryRunParams { dry_run })): Query<(
        DrainWaitParams,
        ForceParams,
        DryRunParams,
    )>,
    content: Content,
) -> HandlerResult {
    let command = put_override(content.json::<OverrideBody>()?, key.clone(), force)?;
    let state = Some(command.state.into());
    if dry_run {
        let (revision, preview) = api.preview(command).await?;
        let view = OverrideChanged { state, dry_run: Some(preview), ..changed(&key, revision) };
        return Ok(ApiResponse::json(&view).etag(revision));
    }
    let drain = Drain::from_params(&api, waiting)?;
    let revision = api.propose_when_allowed(command, drain.as_ref()).await?;
    let mut view = OverrideChanged { state, ..changed(&key, revision) };
    if let Some(drain) = drain {
        view.drain = Some(drain.wait(&api, &[key], revision).await);
    }
    Ok(ApiResponse::json(&view).at(revision).etag(revision))
}

/// Removes the override of an instance's state.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/apps/{app}/instances/{id}/override",
    operation_id = "clearOverride",
    tag = "instances",
    params(Key, ClearOverrideParams),
    responses(
        (status = 200, description = "The override was removed.", body = OverrideChanged),
        Rejected::<{ WRITE | UNKNOWN_APP }>,
    ),
))]
async fn clear(
    api: Api,
    Key(key): Key,
    _: Unconditional,
    Query(params): Query<ClearOverrideParams>,
) -> HandlerResult {
    let given_reason = params.reason.map(reason).transpose()?;
    let reason = given_reason.unwrap_or_default();
    let command = ClearOverride { key: key.clone(), reason };
    let (revision, ()) = api.propose(command).await?;
    Ok(ApiResponse::json(&changed(&key, revision)).at(revision))
}

fn changed(key: &InstanceKey, revision: Revision) -> OverrideChanged {
    let app = key.app.to_string();
    let id = key.id.to_string();
    OverrideChanged { app, id, state: None, revision, drain: None, dry_run: None }
}
