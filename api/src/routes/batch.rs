//! `POST /v1/instances:batch`. The handler splits a batch into log entries of limited size and
//! proposes them one after the other.

use std::collections::HashSet;
use std::iter::repeat_n;

use roster_probes::{limit, sometimes};
use roster_registry::command::{Batch, BatchItem, Operation, Request};
use roster_registry::limits::COMMAND_BYTES_MAX;
use roster_registry::names::{InstanceKey, Revision};
use roster_wire::batch::{BatchView, ItemFailed, ItemView};

use crate::convert::batch::{item_view, items};
use crate::error::ApiError;
use crate::http::conventions::record_denial;
use crate::http::extract::Content;
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::parameters::Idempotent,
    crate::openapi::rejections::{BODY, ONCE, Rejected, WRITE},
    roster_wire::batch::BatchBody,
};

/// Bytes to reserve in each log entry for the fields other than the items, including the longest
/// possible idempotency key.
const OVERHEAD_BYTES: usize = 4 * 1024;

/// Estimated memory of one batch item and its result, excluding names, in bytes.
const RESULT_BYTES: usize = 512;

pub(super) fn routes() -> Routes {
    routes! {
        POST "/v1/instances:batch" => batch;
    }
}

/// Registers and deregisters up to 5,000 instances, each with its own result.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/instances:batch",
    operation_id = "batchInstances",
    tag = "instances",
    params(Idempotent),
    request_body = BatchBody,
    responses(
        (
            status = 200,
            description = "The result of each item, in order.",
            body = BatchView,
        ),
        Rejected::<{ WRITE | BODY | ONCE }>,
    ),
))]
async fn batch(api: Api, _: Query<()>, content: Content) -> HandlerResult {
    let mut request = content.idempotency_key(api.registry.caller_name())?;
    let session_ids = api.registry.session_ids();
    let read = items(&content, session_ids)?;
    content.reserve_response(read.len() * RESULT_BYTES)?;
    let mut good = Vec::with_capacity(read.len());
    let mut keys = Vec::with_capacity(read.len());
    let mut denial = None;
    for item in read {
        let allowed =
            item.and_then(|item| match api.registry.check_grants(|it| item.authorize(it)) {
                Ok(()) => Ok(item),
                Err(forbidden) => {
                    denial.get_or_insert_with(|| forbidden.clone());
                    Err(ItemFailed::from(&forbidden))
                }
            });
        keys.push(allowed.map(|item| {
            let key = key_of(&item).clone();
            good.push(item);
            key
        }));
    }
    if let Some(denial) = denial {
        record_denial(&api.options.traffic, &denial, None, ("POST", "/v1/instances:batch"));
    }
    // The reply that is stored under an idempotency key has results only for the items that were
    // proposed, not for invalid or forbidden ones. If a retry skips different items (because the
    // token's grants changed), the stored results would not line up with its items. Mixing the
    // skipped positions into the digest makes such a retry count as a different request.
    if let Some(request) = &mut request {
        let skipped = keys.iter().enumerate().filter(|(_, key)| key.is_err());
        request.digest.0 = skipped
            .fold(request.digest.0, |digest, (at, _)| digest.rotate_left(7) ^ (at as u64 + 1));
    }
    let (revision, results) = propose_sequentially(&api, entries(good, request)).await?;
    let revision = revision.unwrap_or(api.registry.response_header().applied);
    let newest = api.registry.newest();
    let mut results = results.into_iter();
    let results = keys.iter().map(|key| match key {
        Err(failed) => ItemView::Failed(failed.clone()),
        Ok(key) => match results.next() {
            Some(Ok((revision, result))) => {
                let result = result.map_err(|why| ApiError::rejected(why, &newest.catalog));
                item_view(key, revision, result, session_ids, &newest.catalog)
            }
            Some(Err(failed)) => ItemView::Failed(failed),
            None => ItemView::Failed(ItemFailed::missing()),
        },
    });
    let view = BatchView { results: results.collect(), revision };
    Ok(ApiResponse::json(&view).at(revision))
}

fn key_of(item: &BatchItem) -> &InstanceKey {
    match item {
        BatchItem::Register(c) => &c.key,
        BatchItem::Deregister(c) => &c.key,
        BatchItem::Displace(c) => &c.key,
    }
}

/// Splits the items into log entries of limited size.
///
/// An instance appears at most once per entry. A registration is identified by its incarnation,
/// which is the revision of its log entry. Two registrations of one instance in the same entry
/// would therefore be indistinguishable.
fn entries(items: Vec<BatchItem>, request: Option<Request>) -> Vec<(usize, Batch)> {
    let mut entries: Vec<Vec<BatchItem>> = Vec::new();
    let mut keys = HashSet::new();
    let mut bytes = 0;
    for item in items {
        let key = key_of(&item).clone();
        let item_bytes = item.encoded_bytes_max();
        let fits = bytes + item_bytes <= limit!(COMMAND_BYTES_MAX) && !keys.contains(&key);
        match entries.last_mut().filter(|_| fits) {
            Some(entry) => entry.push(item),
            None => {
                entries.push(vec![item]);
                keys.clear();
                bytes = OVERHEAD_BYTES;
            }
        }
        keys.insert(key);
        bytes += item_bytes;
    }
    sometimes!(entries.len() > 1, "a batch was split into several entries");
    let command = |(part, items): (usize, Vec<_>)| {
        let request = request.clone().map(|request| Request { part: part as u32, ..request });
        (items.len(), Batch { items, request })
    };
    entries.into_iter().enumerate().map(command).collect()
}

/// The result of one item of a request, with the revision of the log entry that contained the item.
pub(super) type ItemResult<T> = Result<(Revision, T), ItemFailed>;

/// Proposes a request's commands one after the other. Each command comes with the number of batch
/// items that it contains. Returns the last revision and the result of each item.
///
/// If the first command fails, the whole request fails. If a later command fails, the earlier
/// commands have already taken effect. The request then succeeds, and the error is reported as the
/// result of each remaining item.
pub(super) async fn propose_sequentially<T>(
    api: &Api,
    commands: Vec<(usize, impl Operation<Reply = Vec<T>>)>,
) -> Result<(Option<Revision>, Vec<ItemResult<T>>), ApiError> {
    let mut revision = None;
    let mut each = Vec::new();
    let mut commands = commands.into_iter();
    while let Some((count, command)) = commands.next() {
        match api.propose(command).await {
            Ok((at, results)) => {
                revision = Some(at);
                each.extend(results.into_iter().map(|result| Ok((at, result))));
            }
            Err(error) if revision.is_none() => return Err(error),
            Err(error) => {
                let failed = ItemFailed::from(&error);
                each.extend(repeat_n(failed.clone(), count).map(Err));
                let rest = commands.map(|(count, _)| count).sum();
                each.extend(repeat_n(failed.never_sent(), rest).map(Err));
                break;
            }
        }
    }
    Ok((revision, each))
}
