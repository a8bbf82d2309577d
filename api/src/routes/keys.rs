//! Handlers for `/v1/keys`, the key-value store.

use std::time::Duration;

use roster_registry::command::{Rejection, Transact};
use roster_registry::kv::{Hold, KeyFilter, KeyOperation, KeyRange, PutKey, Transacted};
use roster_registry::names::{KeyName, Revision};
use roster_wire::kv::{KeyChanged, KeyValueView, KeysDeleted};
use roster_wire::list::KeyList;
use roster_wire::query::{
    KeyListParams, KeyPrefixParams, PageParams, PollParams, PutKeyParams, RawParams, ReadParams,
};

use crate::convert::kv::{key_prefix, key_value};
use crate::error::{ApiError, Invalid};
use crate::http::access::Subject;
use crate::http::extract::{Content, Precondition, StoreKey, Unconditional};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::background::YieldTimer;
use crate::reads::keys::are_few_keys;
use crate::reads::lists::{ListId, Page, Paging};
use crate::reads::long_poll::Poll;
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::rejections::{
        KEY_EXISTS, KEY_HELD, LIST, MALFORMED, NEEDS_UPGRADE, NOT_HOLDER, PRECONDITION_FAILED,
        READ, Rejected, UNKNOWN_KEY, UNKNOWN_SESSION, WRITE,
    },
    crate::openapi::shapes::AnyBytes,
    roster_wire::schemas::Tag,
};

/// Size in bytes at which a page of keys ends, even if it has fewer keys than the client asked for.
const PAGE_BYTES: usize = 4 * 1024 * 1024;

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/keys" => list [is_frequent];
        DELETE "/v1/keys" => delete_prefix [is_priority];
        GET "/v1/keys/{*key}" => read [is_frequent];
        PUT "/v1/keys/{*key}" => put [is_frequent];
        DELETE "/v1/keys/{*key}" => delete [is_frequent, is_priority];
    }
}

/// Lists the keys with a prefix that the caller may read, in byte order.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/keys",
    operation_id = "listKeys",
    tag = "keys",
    params(KeyListParams, ReadParams, PollParams, PageParams),
    responses(
        (status = 200, description = "A page of keys.", body = KeyList),
        Rejected::<{ LIST }>,
    ),
))]
async fn list(
    api: Api,
    Query((params, reading, poll, paging)): Query<(
        KeyListParams,
        ReadParams,
        PollParams,
        PageParams,
    )>,
) -> HandlerResult {
    let paging = Paging::new(paging)?;
    let keys =
        api.registry.readable_keys(key_prefix("prefix", &params.prefix.unwrap_or_default())?)?;
    if let Some(poll) = Poll::from_params(poll, reading)? {
        paging.require_first_page()?;
        api.await_keys(poll, &keys).await?;
    }
    let listed = ListId { keys: Some(keys.clone()), ..ListId::new("keys", None) };
    let page = api.page(listed, reading, paging).await?;
    let is_small = are_few_keys(page.catalog(), &keys);
    let response = list_page(page, keys, params.values.unwrap_or(true));
    if is_small { response.await } else { api.run_in_background(response).await? }
}

async fn list_page(page: Page, keys: KeyFilter, has_values: bool) -> HandlerResult {
    let after = page.after(KeyName::new)?;
    let view = if has_values { KeyValueView::new } else { KeyValueView::without_value };
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut views: Vec<KeyValueView> = Vec::new();
    let mut bytes = 0;
    let mut next_cursor = None;
    for (key, entry) in page.catalog().keys_after(&keys, after.as_ref()) {
        if views.len() == page.limit || bytes >= PAGE_BYTES {
            next_cursor = views.last().map(|last| page.cursor(&last.key));
            break;
        }
        bytes += if has_values { entry.response_bytes(key) } else { key.as_str().len() };
        views.push(view(key, entry));
        // `maybe_yield` cannot fail here, since this timer has no timeout.
        drop(timer.maybe_yield().await);
    }
    Ok(page.respond(KeyList::new, views, next_cursor))
}

/// Reads a key.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/keys/{*key}",
    operation_id = "readKey",
    tag = "keys",
    params(StoreKey, RawParams, ReadParams, PollParams),
    responses(
        (
            status = 200,
            description = "The key, or with `raw=true` its value.",
            content((KeyValueView = "application/json"), (AnyBytes = "application/octet-stream")),
            headers(("ETag" = Tag)),
        ),
        Rejected::<{ READ | UNKNOWN_KEY }>,
    ),
))]
async fn read(
    api: Api,
    StoreKey(key): StoreKey,
    Query((params, reading, poll)): Query<(RawParams, ReadParams, PollParams)>,
) -> HandlerResult {
    let keys = api.registry.readable_keys(KeyRange::Key(key.clone()))?;
    if let Some(poll) = Poll::from_params(poll, reading)? {
        api.await_keys(poll, &keys).await?;
    }
    let version = api.read(Subject::Keys(&keys), reading).await?;
    let entry = version.catalog.key(&key).ok_or_else(|| Rejection::UnknownKey(key.clone()))?;
    let response = if params.raw == Some(true) {
        ApiResponse::file(entry.value.0.clone().into())
    } else {
        ApiResponse::json(&KeyValueView::new(&key, entry))
    };
    Ok(response.etag(entry.revision))
}

/// Creates or replaces a key. The body is the value: any bytes, at most 512 KiB.
///
/// A key that a session holds is deleted when that session ends. Holding is advisory: a write
/// without `acquire` or `release` succeeds, and leaves the holder as it is.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/keys/{*key}",
    operation_id = "putKey",
    tag = "keys",
    params(StoreKey, Precondition, PutKeyParams),
    request_body(content = Option<AnyBytes>, content_type = "application/octet-stream"),
    responses(
        (
            status = 200,
            description = "The key was replaced.",
            body = KeyChanged,
            headers(("ETag" = Tag)),
        ),
        (
            status = 201,
            description = "The key was created.",
            body = KeyChanged,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{
            WRITE | MALFORMED | NEEDS_UPGRADE | KEY_EXISTS | PRECONDITION_FAILED | UNKNOWN_SESSION
                | KEY_HELD | NOT_HOLDER
        }>,
    ),
))]
async fn put(
    api: Api,
    StoreKey(key): StoreKey,
    Precondition(condition): Precondition,
    Query(params): Query<PutKeyParams>,
    content: Content,
) -> HandlerResult {
    let sessions = api.registry.session_ids();
    let hold = match (params.acquire, params.release) {
        (None, None) => Hold::Unchanged,
        (Some(session), None) => Hold::Acquire(sessions.read(&session)?),
        (None, Some(session)) => Hold::Release(sessions.read(&session)?),
        (Some(_), Some(_)) => {
            return Err(Invalid::new("release", "cannot be combined with acquire").into());
        }
    };
    let value = key_value(content.bytes)?;
    let flags = params.flags.unwrap_or_default();
    let put = PutKey { key: key.clone(), value, flags, condition, hold };
    let (revision, reply) = write(&api, KeyOperation::Put(put)).await?;
    let entry = reply.entries.first().map(|(_, entry)| entry);
    let created = entry.is_some_and(|entry| entry.created == revision);
    let fencing_token = entry.and_then(|entry| entry.holder).map(|holder| holder.fencing_token);
    let view = KeyChanged { key: key.to_string(), fencing_token, revision };
    Ok(ApiResponse::json(&view).created(created).at(revision).etag(revision))
}

/// Deletes a key, even if a session holds it.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/keys/{*key}",
    operation_id = "deleteKey",
    tag = "keys",
    params(StoreKey, Precondition),
    responses(
        (status = 200, description = "The key was deleted.", body = KeyChanged),
        Rejected::<{ WRITE | NEEDS_UPGRADE | UNKNOWN_KEY | KEY_EXISTS | PRECONDITION_FAILED }>,
    ),
))]
async fn delete(
    api: Api,
    StoreKey(key): StoreKey,
    Precondition(condition): Precondition,
    _: Query<()>,
) -> HandlerResult {
    let (revision, reply) =
        write(&api, KeyOperation::Delete { key: key.clone(), condition }).await?;
    if reply.deleted == 0 {
        return Err(ApiError::from(Rejection::UnknownKey(key)).at(revision));
    }
    let view = KeyChanged { key: key.to_string(), fencing_token: None, revision };
    Ok(ApiResponse::json(&view).at(revision))
}

/// Deletes all keys with a prefix, in one revision.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/keys",
    operation_id = "deleteKeys",
    tag = "keys",
    params(KeyPrefixParams),
    responses(
        (status = 200, description = "The keys were deleted.", body = KeysDeleted),
        Rejected::<{ WRITE | NEEDS_UPGRADE }>,
    ),
))]
async fn delete_prefix(
    api: Api,
    _: Unconditional,
    Query(params): Query<KeyPrefixParams>,
) -> HandlerResult {
    let prefix = params.prefix.ok_or_else(|| Invalid::new("prefix", "is required"))?;
    let (revision, reply) = write(&api, KeyOperation::DeletePrefix(prefix.into())).await?;
    Ok(ApiResponse::json(&KeysDeleted { deleted: reply.deleted, revision }).at(revision))
}

/// Proposes a transaction of one operation.
async fn write(api: &Api, operation: KeyOperation) -> Result<(Revision, Transacted), ApiError> {
    api.propose(Transact { operations: vec![operation], request: None }).await
}
