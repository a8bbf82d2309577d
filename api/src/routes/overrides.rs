//! `/v1/apps/{app}/instances/{id}/override`

use roster_registry::command::{ClearOverride, Command, Refusal, Reply};
use roster_wire::instance::{OverrideBody, OverrideChanged, OverrideView};
use utoipa_axum::routes;

use crate::convert::instance::put_override;
use crate::convert::scalar::reason;
use crate::error::ApiError;
use crate::http::answer::{Answer, HandlerResult};
use crate::http::extract::{Content, Key, Params, Reading, Unconditional};
use crate::openapi::refusals::{BODY, READ, Refused, UNKNOWN_APP, UNKNOWN_OVERRIDE, WRITE};
use crate::openapi::schemas::{ReasonText, Tag};
use crate::state::{Api, ApiRouter};

pub(super) fn router() -> ApiRouter {
    ApiRouter::new().routes(routes!(read, put, clear))
}

/// Reads the override of an instance's state.
#[utoipa::path(
    get,
    path = "/v1/apps/{app}/instances/{id}/override",
    operation_id = "readOverride",
    tag = "instances",
    params(Key, Reading),
    responses(
        (status = 200, description = "The override.", body = OverrideView, headers(("ETag" = Tag))),
        Refused::<{ READ | UNKNOWN_APP | UNKNOWN_OVERRIDE }>,
    ),
)]
pub(super) async fn read(api: Api, Key(key): Key, mut params: Params) -> HandlerResult {
    let reading = params.reading()?;
    params.end()?;
    let version = api.read(&key, reading).await?;
    if version.catalog.app(&key.app).is_none() {
        return Err(Refusal::UnknownApp(key.app).into());
    }
    let current = version.catalog.override_of(&key).ok_or_else(ApiError::unknown_override)?;
    Ok(Answer::json(&OverrideView::new(&key, current)).etag(current.revision))
}

/// Overrides the state of an instance, for example to drain it.
#[utoipa::path(
    put,
    path = "/v1/apps/{app}/instances/{id}/override",
    operation_id = "putOverride",
    tag = "instances",
    params(Key),
    request_body = OverrideBody,
    responses(
        (
            status = 200,
            description = "The override is set.",
            body = OverrideChanged,
            headers(("ETag" = Tag)),
        ),
        Refused::<{ WRITE | BODY | UNKNOWN_APP }>,
    ),
)]
pub(super) async fn put(
    api: Api,
    Key(key): Key,
    _: Unconditional,
    params: Params,
    content: Content,
) -> HandlerResult {
    params.end()?;
    let command = put_override(content.json::<OverrideBody>()?, key.clone())?;
    let state = command.state.into();
    let (revision, reply) = api.propose(Command::PutOverride(command)).await?;
    let Reply::OverridePut = reply else { return Err(ApiError::unexpected(&reply)) };
    let (app, id) = (key.app.to_string(), key.id.to_string());
    let view = OverrideChanged { app, id, state: Some(state), revision };
    Ok(Answer::json(&view).at(revision).etag(revision))
}

/// Removes the override of an instance's state.
#[utoipa::path(
    delete,
    path = "/v1/apps/{app}/instances/{id}/override",
    operation_id = "clearOverride",
    tag = "instances",
    params(
        Key,
        ("reason" = inline(Option<ReasonText>), Query, description = "The reason, for the history."),
    ),
    responses(
        (status = 200, description = "The override was removed.", body = OverrideChanged),
        Refused::<{ WRITE | UNKNOWN_APP }>,
    ),
)]
pub(super) async fn clear(
    api: Api,
    Key(key): Key,
    _: Unconditional,
    mut params: Params,
) -> HandlerResult {
    let given_reason = params.text("reason").map(reason).transpose()?;
    params.end()?;
    let reason = given_reason.unwrap_or_default();
    let command = Command::ClearOverride(ClearOverride { key: key.clone(), reason });
    let (revision, reply) = api.propose(command).await?;
    let Reply::OverrideCleared = reply else { return Err(ApiError::unexpected(&reply)) };
    let (app, id) = (key.app.to_string(), key.id.to_string());
    let view = OverrideChanged { app, id, state: None, revision };
    Ok(Answer::json(&view).at(revision))
}
