//! Consul's `/v1/txn` route, with the verbs for keys.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use roster_api::convert::kv::{key_prefix, key_value};
use roster_api::error::{ApiError, Invalid};
use roster_api::http::access::Subject;
use roster_api::http::extract::Content;
use roster_api::http::response::{ApiResponse, HandlerResult};
use roster_api::route::{Routes, routes};
use roster_api::state::Api;
use roster_registry::command::{Command, Condition, Outcome, Rejection, Transact};
use roster_registry::kv::{Hold, KeyOperation, KeyRange, PutKey, Transacted};
use roster_registry::limits::{TRANSACTION_OPERATIONS_MAX, TRANSACTION_RESULT_BYTES_MAX};
use roster_registry::names::{KeyName, Revision};
use roster_wire::consul::Indexes;
use serde::{Deserialize, Serialize};

use super::keys::{KeyEntry, condition, indexes, is_conflict};
use super::query::{ConsulQuery, with_staleness_headers, with_status};
use super::{body, sessions};

#[cfg(feature = "openapi")]
use {
    super::keys::NOT_WRITTEN, super::parameters::Failed, roster_api::error::ProblemDocument,
    roster_api::openapi::rejections::Rejected,
};

/// Maximum size of a request's body. Base64 makes the largest transaction a third larger.
const BODY_BYTES_MAX: usize = 1024 * 1024;

pub(super) fn routes() -> Routes {
    routes! {
        PUT "/v1/txn" => transact [is_frequent, fails_with_500];
    }
}

/// An operation, under the name of its kind. Only `kv` is supported.
type Tagged = BTreeMap<String, serde_json::Value>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Operation {
    verb: String,
    key: String,
    /// In base64.
    value: String,
    flags: u64,
    index: u64,
    session: String,
}

/// The result of a transaction. One of the fields is null.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
struct TransactionResult<'a> {
    results: Option<Vec<OperationResult<'a>>>,
    errors: Option<Vec<OperationError>>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct OperationResult<'a> {
    #[serde(rename = "KV")]
    entry: KeyEntry<'a>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
struct OperationError {
    op_index: u32,
    what: String,
}

/// Applies up to 128 operations on keys in one revision, or none of them.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/txn",
    operation_id = "consulTransaction",
    tag = "consul",
    request_body(content = Vec<Object>, example = json!([{"KV": {"Verb": "set", "Key": "a", "Value": "MQ=="}}])),
    responses(
        (status = 200, description = "All operations were applied.", body = TransactionResult),
        Failed,
        Rejected::<{ NOT_WRITTEN & !roster_api::openapi::rejections::NEEDS_UPGRADE }>,
        (
            status = 409,
            description = "An operation failed, or the cluster version is too old. Nothing has changed.",
            content((TransactionResult = "application/json"), (ProblemDocument = "application/problem+json")),
        ),
    ),
))]
async fn transact(api: Api, query: ConsulQuery, content: Content) -> HandlerResult {
    content.limit_to(BODY_BYTES_MAX, "the transaction is too large, so split it")?;
    let requested = parse(&content.bytes)?;
    let indexes = indexes(&api)?;
    let mut operations = Vec::new();
    for operation in &requested {
        operations.push(convert(&api, operation, indexes).await?);
    }
    if operations.iter().any(|operation| matches!(operation, KeyOperation::Get(_))) {
        content.reserve_response(2 * TRANSACTION_RESULT_BYTES_MAX)?;
    }
    let request = content.idempotency_key(api.registry.caller_name())?;
    let outcome = execute(&api, &query, Transact { operations, request }).await?;
    let response = match outcome.result {
        Ok(Transacted { entries, .. }) => {
            let entries = entries.iter().map(|(key, entry)| KeyEntry::new(key, entry, indexes));
            let results = Some(entries.map(|entry| OperationResult { entry }).collect());
            ApiResponse::json(&TransactionResult { results, errors: None })
        }
        Err(Rejection::OperationFailed { index, why }) => {
            let what = match (&*why, requested.get(index as usize)) {
                (Rejection::UnknownSession(_), Some(it)) => sessions::invalid(&it.session),
                (why, _) if is_conflict(why) => why.to_string(),
                _ => return Err(ApiError::from(*why).at(outcome.revision)),
            };
            let errors = Some(vec![OperationError { op_index: index, what }]);
            let result = TransactionResult { results: None, errors };
            with_status(StatusCode::CONFLICT, ApiResponse::json(&result))
        }
        Err(why) => return Err(ApiError::from(why).at(outcome.revision)),
    };
    Ok(with_staleness_headers(&api, response.at(outcome.revision)))
}

fn parse(body: &[u8]) -> Result<Vec<Operation>, ApiError> {
    let tagged: Vec<Tagged> = body::parse(body)?;
    if tagged.len() > TRANSACTION_OPERATIONS_MAX {
        return Err(ApiError::too_large(format!(
            "the transaction has {} operations; the limit is {TRANSACTION_OPERATIONS_MAX}",
            tagged.len()
        )));
    }
    let operation = |mut tagged: Tagged| match tagged.remove("kv") {
        Some(operation) if tagged.is_empty() => serde_json::from_value(operation)
            .map_err(|why| ApiError::malformed(format!("an operation is not valid: {why}"))),
        Some(_) | None => {
            Err(ApiError::malformed("Roster supports only operations of the kind KV"))
        }
    };
    tagged.into_iter().map(operation).collect()
}

async fn convert(
    api: &Api,
    operation: &Operation,
    indexes: Indexes,
) -> Result<KeyOperation, ApiError> {
    let key = || KeyName::new(&operation.key).map_err(Invalid::name("key"));
    let prefix = || key_prefix("key", &operation.key);
    let session = || sessions::resolve(api, &operation.session);
    let put = |condition, hold| {
        // The decoder's message would quote a byte of the value.
        let value = STANDARD
            .decode(&operation.value)
            .map_err(|_| Invalid::new("value", "is not base64"))?;
        let value = key_value(value.into())?;
        let put = PutKey { key: key()?, value, flags: operation.flags, condition, hold };
        Ok::<_, ApiError>(KeyOperation::Put(put))
    };
    let condition = condition(operation.index, indexes);
    Ok(match operation.verb.as_str() {
        "set" => put(Condition::Any, Hold::Unchanged)?,
        "cas" => put(condition, Hold::Unchanged)?,
        "lock" => put(Condition::Any, Hold::Acquire(session().await?))?,
        "unlock" => put(Condition::Any, Hold::Release(session().await?))?,
        "get" => KeyOperation::Get(KeyRange::Key(key()?)),
        "get-tree" => KeyOperation::Get(prefix()?),
        // Unlike with `cas`, the index 0 matches no key.
        "check-index" if condition == Condition::Absent => {
            KeyOperation::Check { key: key()?, condition: Condition::Unchanged(Revision(u64::MAX)) }
        }
        "check-index" => KeyOperation::Check { key: key()?, condition },
        "check-not-exists" => KeyOperation::Check { key: key()?, condition: Condition::Absent },
        "check-session" => KeyOperation::CheckHolder { key: key()?, session: session().await? },
        "delete" => KeyOperation::Delete { key: key()?, condition: Condition::Any },
        "delete-cas" => KeyOperation::Delete { key: key()?, condition },
        "delete-tree" => KeyOperation::DeletePrefix(prefix()?.start().into()),
        verb => return Err(Invalid::new("verb", format!("{verb:.64?} is not supported")).into()),
    })
}

/// Proposes a transaction. One that only reads needs no log entry.
async fn execute(
    api: &Api,
    query: &ConsulQuery,
    transaction: Transact,
) -> Result<Outcome<Transacted>, ApiError> {
    if transaction.operations.iter().any(KeyOperation::is_write) {
        return api.registry.propose(transaction).await;
    }
    let command = Command::from(transaction.clone());
    let authorize = || api.registry.check_grants(|grants| command.authorize(grants));
    authorize()?;
    let version = query.read_fresh(api, Subject::Node).await?;
    // The read may have caught up with a change of the grants.
    authorize()?;
    Ok(Outcome { revision: version.revision(), result: version.catalog.dry_run(transaction) })
}
