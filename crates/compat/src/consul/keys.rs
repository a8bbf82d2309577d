//! Consul's `/v1/kv` routes, on top of the key-value store.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts, Path};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use roster_api::convert::kv::{key_prefix, key_value};
use roster_api::error::{ApiError, Invalid};
use roster_api::http::access::Subject;
use roster_api::http::extract::Content;
use roster_api::http::query::{counted_query, form_pairs};
use roster_api::http::response::{ApiResponse, HandlerResult};
use roster_api::reads::background::YieldTimer;
use roster_api::reads::keys::are_few_keys;
use roster_api::reads::shared_responses::ListRequest;
use roster_api::route::{Routes, routes};
use roster_api::state::{Api, ApiState};
use roster_registry::command::{Condition, Rejection, Transact};
use roster_registry::kv::{Entry, Hold, KeyFilter, KeyOperation, KeyRange, PutKey};
use roster_registry::names::{KeyName, Revision};
use roster_registry::version::Version;
use roster_wire::consul::Indexes;
use roster_wire::scalar::Base64;
use serde::Serialize;

use super::query::{ConsulQuery, indexed, with_staleness_headers, with_status};
use super::sessions::{self, public_id};
use crate::discovery::{array, push_item};

#[cfg(feature = "openapi")]
use {
    super::parameters::{ConsulPoll, Failed, HowToDelete, HowToRead, HowToWrite, WhichKey},
    roster_api::openapi::rejections::{
        FORBIDDEN, INVALID, KEY_REUSED, MALFORMED, NEEDS_UPGRADE, Rejected, TOO_LARGE,
        UNAUTHENTICATED,
    },
    roster_api::openapi::shapes::AnyBytes,
};

/// Maximum size of a list of keys, as JSON. Consul's API has no pages. A list that exceeds the quota
/// `bytes_in_flight` would fail with an error that clients retry for ever.
const LIST_BYTES_MAX: usize = 48 * 1024 * 1024;

/// The errors of a read, apart from the temporary ones.
#[cfg(feature = "openapi")]
pub(super) const DENIED: u64 = UNAUTHENTICATED | FORBIDDEN | INVALID;

/// The errors of a write, apart from the temporary ones.
#[cfg(feature = "openapi")]
pub(super) const NOT_WRITTEN: u64 = DENIED | MALFORMED | TOO_LARGE | KEY_REUSED | NEEDS_UPGRADE;

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/kv/" => read_all [is_frequent, fails_with_500];
        DELETE "/v1/kv/" => delete_all [fails_with_500];
        GET "/v1/kv/{*key}" => read [is_frequent, fails_with_500];
        PUT "/v1/kv/{*key}" => put [is_frequent, fails_with_500];
        DELETE "/v1/kv/{*key}" => delete [is_frequent, is_priority, fails_with_500];
    }
}

/// A key with its value, in Consul's format.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub(super) struct KeyEntry<'a> {
    /// How often the key has been acquired.
    lock_index: u64,
    key: &'a str,
    flags: u64,
    /// In base64, or null if the value is empty.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>, required))]
    value: Option<Base64>,
    /// The session that holds the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<String>,
    create_index: u64,
    modify_index: u64,
}

impl<'a> KeyEntry<'a> {
    pub fn new(key: &'a KeyName, entry: &Entry, indexes: Indexes) -> Self {
        Self {
            lock_index: entry.acquisitions,
            key: key.as_str(),
            flags: entry.flags,
            value: (!entry.value.0.is_empty()).then(|| Base64(entry.value.0.to_vec())),
            session: entry.session().map(public_id),
            create_index: indexes.index(entry.created),
            modify_index: indexes.index(entry.revision),
        }
    }
}

/// Converts the index of a check-and-set to a condition. An index of an earlier cluster matches no
/// key.
pub(super) fn condition(index: u64, indexes: Indexes) -> Condition {
    match index {
        0 => Condition::Absent,
        index => Condition::Unchanged(indexes.revision(index).unwrap_or(Revision(u64::MAX))),
    }
}

/// Returns the converter of indexes. Fails on a node that has no state yet, whose indexes are wrong.
pub(super) fn indexes(api: &Api) -> Result<Indexes, ApiError> {
    let version = api.registry.newest();
    if version.revision() == Revision::default() {
        return Err(ApiError::not_ready("this node has no state yet; use another one"));
    }
    Ok(Indexes::of(&version.catalog))
}

/// The key in the path of a request, and the parameters that only these routes have.
#[derive(Default)]
struct KeyRequest {
    key: String,
    recurse: bool,
    keys: bool,
    raw: bool,
    separator: String,
    flags: u64,
    cas: Option<u64>,
    acquire: Option<String>,
    release: Option<String>,
}

impl FromRequestParts<Arc<ApiState>> for KeyRequest {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        state: &Arc<ApiState>,
    ) -> Result<Self, ApiError> {
        let key = Option::<Path<String>>::from_request_parts(parts, state).await;
        let key = key.map_err(|_| Invalid::new("key", "is not UTF-8"))?;
        let mut request =
            Self { key: key.map(|Path(key)| key).unwrap_or_default(), ..Self::default() };
        for (name, value) in form_pairs(counted_query(parts)?.as_bytes()) {
            let number = |name| value.parse().map_err(|_| Invalid::new(name, "is not a number"));
            match name.as_str() {
                // As in Consul, these three count whatever their value is.
                "recurse" => request.recurse = true,
                "keys" => request.keys = true,
                "raw" => request.raw = true,
                "separator" => request.separator = value,
                "flags" => request.flags = number("flags")?,
                "cas" => request.cas = Some(number("cas")?),
                "acquire" => request.acquire = Some(value),
                "release" => request.release = Some(value),
                _ => {}
            }
        }
        Ok(request)
    }
}

impl KeyRequest {
    fn key(&self) -> Result<KeyName, Invalid> {
        KeyName::new(&self.key).map_err(Invalid::name("key"))
    }

    fn range(&self) -> Result<KeyRange, Invalid> {
        if self.recurse || self.keys {
            key_prefix("key", &self.key)
        } else {
            self.key().map(KeyRange::Key)
        }
    }
}

/// How a read presents the keys.
#[derive(Debug)]
enum Form {
    Entries,
    Raw,
    /// Only the names. Each is cut after the first separator, unless that is empty.
    Names {
        separator: String,
    },
}

/// Reads all keys, in Consul's format. Needs `recurse` or `keys`.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/kv/",
    operation_id = "consulReadAllKeys",
    tag = "consul",
    params(HowToRead, ConsulPoll),
    responses(
        (status = 200, description = "The keys, or their names.", body = Value),
        (status = 404, description = "There is no key."),
        Failed,
        Rejected::<{ DENIED | TOO_LARGE }>,
    ),
))]
async fn read_all(api: Api, request: KeyRequest, query: ConsulQuery) -> HandlerResult {
    read(api, request, query).await
}

/// Reads a key, or the keys with a prefix, in Consul's format.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/kv/{*key}",
    operation_id = "consulReadKeys",
    tag = "consul",
    params(WhichKey, HowToRead, ConsulPoll),
    responses(
        (
            status = 200,
            description = "The keys, their names, or one value.",
            content((Value = "application/json"), (AnyBytes = "application/octet-stream")),
        ),
        (status = 404, description = "There is no such key."),
        Failed,
        Rejected::<{ DENIED | TOO_LARGE }>,
    ),
))]
async fn read(api: Api, request: KeyRequest, query: ConsulQuery) -> HandlerResult {
    let keys = api.registry.readable_keys(request.range()?)?;
    if let Some(poll) = query.poll(&api, Subject::Keys(&keys)).await? {
        api.await_keys(poll, &keys).await?;
    }
    let version = query.read_fresh(&api, Subject::Keys(&keys)).await?;
    let form = match request {
        KeyRequest { keys: true, separator, .. } => Form::Names { separator },
        KeyRequest { raw: true, recurse: false, .. } => Form::Raw,
        _ => Form::Entries,
    };
    let response =
        if are_few_keys(&version.catalog, &keys) || matches!(keys.range, KeyRange::Key(_)) {
            render(&version, &keys, &form).await?
        } else {
            let shared_request =
                ListRequest::long(format!("consul {keys:?} {form:?}"), query.compression);
            let response =
                move |_, version: Arc<Version>| async move { render(&version, &keys, &form).await };
            api.shared_response(shared_request, version, response).await?
        };
    Ok(with_staleness_headers(&api, response))
}

async fn render(version: &Version, keys: &KeyFilter, form: &Form) -> HandlerResult {
    let catalog = &version.catalog;
    let changed = catalog.keys_changed(keys);
    let mut entries = catalog.keys_after(keys, None).peekable();
    let Some((_, first)) = entries.peek() else {
        return Ok(with_status(StatusCode::NOT_FOUND, indexed(version, changed, Body::empty())));
    };
    if matches!(form, Form::Raw) {
        let response = indexed(version, changed, first.value.0.clone().into());
        let bytes = HeaderValue::from_static("application/octet-stream");
        return Ok(response.header(CONTENT_TYPE, bytes));
    }
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut list = Vec::new();
    let mut last_name = None;
    for (key, entry) in entries {
        let _ = timer.maybe_yield().await;
        if let Form::Names { separator } = form {
            let name = cut(key.as_str(), keys.range.start().len(), separator);
            if last_name.replace(name) != Some(name) {
                push_item(&mut list, &name);
            }
        } else {
            push_item(&mut list, &KeyEntry::new(key, entry, Indexes::of(catalog)));
        }
        if list.len() > LIST_BYTES_MAX {
            return Err(ApiError::too_large(format!(
                "the keys take more than {LIST_BYTES_MAX} bytes as JSON; read a longer prefix, or \
                 use `roster kv export`"
            )));
        }
    }
    Ok(indexed(version, changed, array(vec![list.into()])))
}

/// Cuts a key after the first `separator` that follows its first `prefix_bytes`.
fn cut<'a>(key: &'a str, prefix_bytes: usize, separator: &str) -> &'a str {
    match key[prefix_bytes..].find(separator).filter(|_| !separator.is_empty()) {
        Some(at) => &key[..prefix_bytes + at + separator.len()],
        None => key,
    }
}

/// Writes a key. The body is the value.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/kv/{*key}",
    operation_id = "consulPutKey",
    tag = "consul",
    params(WhichKey, HowToWrite),
    request_body(content = Option<AnyBytes>, content_type = "application/octet-stream"),
    responses(
        (status = 200, description = "Whether the key was written.", body = bool, content_type = "application/json"),
        Failed,
        Rejected::<{ NOT_WRITTEN }>,
    ),
))]
async fn put(api: Api, request: KeyRequest, _: ConsulQuery, content: Content) -> HandlerResult {
    let key = request.key()?;
    let (condition, hold) = match (request.cas, &request.acquire, &request.release) {
        (None, None, None) => (Condition::Any, Hold::Unchanged),
        (Some(index), None, None) => (condition(index, indexes(&api)?), Hold::Unchanged),
        (None, Some(id), None) => {
            (Condition::Any, Hold::Acquire(sessions::resolve(&api, id).await?))
        }
        (None, None, Some(id)) => {
            (Condition::Any, Hold::Release(sessions::resolve(&api, id).await?))
        }
        _ => {
            return Err(
                Invalid::new("query", "must have only one of cas, acquire and release").into()
            );
        }
    };
    let value = key_value(content.bytes.clone())?;
    let put = PutKey { key, value, flags: request.flags, condition, hold };
    write(&api, &request, KeyOperation::Put(put), &content).await
}

/// Deletes all keys. Needs `recurse`.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/kv/",
    operation_id = "consulDeleteAllKeys",
    tag = "consul",
    params(HowToDelete),
    responses(
        (status = 200, description = "True.", body = bool, content_type = "application/json"),
        Failed,
        Rejected::<{ NOT_WRITTEN }>,
    ),
))]
async fn delete_all(
    api: Api,
    request: KeyRequest,
    query: ConsulQuery,
    content: Content,
) -> HandlerResult {
    delete(api, request, query, content).await
}

/// Deletes a key, or the keys with a prefix.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/kv/{*key}",
    operation_id = "consulDeleteKeys",
    tag = "consul",
    params(WhichKey, HowToDelete),
    responses(
        (status = 200, description = "False if `cas` does not match.", body = bool, content_type = "application/json"),
        Failed,
        Rejected::<{ NOT_WRITTEN }>,
    ),
))]
async fn delete(api: Api, request: KeyRequest, _: ConsulQuery, content: Content) -> HandlerResult {
    let operation = match (request.recurse, request.cas) {
        (true, Some(_)) => {
            return Err(Invalid::new("cas", "cannot be combined with recurse").into());
        }
        (true, None) => KeyOperation::DeletePrefix(request.range()?.start().into()),
        (false, None) => KeyOperation::Delete { key: request.key()?, condition: Condition::Any },
        (false, Some(index)) => KeyOperation::Delete {
            key: request.key()?,
            condition: condition(index, indexes(&api)?),
        },
    };
    write(&api, &request, operation, &content).await
}

/// Proposes one operation. Responds with `false` if its condition fails, or if the key cannot be
/// acquired or released.
async fn write(
    api: &Api,
    request: &KeyRequest,
    operation: KeyOperation,
    content: &Content,
) -> HandlerResult {
    let idempotency_key = content.idempotency_key(api.registry.caller_name())?;
    let outcome = api
        .registry
        .propose(Transact { operations: vec![operation], request: idempotency_key })
        .await?;
    let is_done = match outcome.result {
        Ok(_) => true,
        Err(Rejection::OperationFailed { why, .. }) if is_conflict(&why) => false,
        Err(Rejection::OperationFailed { why, .. })
            if matches!(*why, Rejection::UnknownSession(_)) =>
        {
            let message = sessions::invalid(request.acquire.as_deref().unwrap_or_default());
            return Ok(with_status(StatusCode::INTERNAL_SERVER_ERROR, ApiResponse::text(message)));
        }
        Err(why) => return Err(ApiError::from(why).at(outcome.revision)),
    };
    Ok(ApiResponse::json(&is_done).at(outcome.revision))
}

/// Returns whether an operation failed because of the state of its key.
pub(super) fn is_conflict(why: &Rejection) -> bool {
    matches!(
        why,
        Rejection::UnknownKey(_)
            | Rejection::KeyExists(_)
            | Rejection::PreconditionFailed { .. }
            | Rejection::KeyHeld { .. }
            | Rejection::KeyNotHeld(_)
            | Rejection::KeyInLockDelay { .. }
            | Rejection::KeyInGracePeriod { .. }
    )
}
