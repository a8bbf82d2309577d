//! `GET /v1/changes`: the objects that changed after a revision, for polling many apps with one
//! request.

use std::collections::BTreeSet;
use std::time::Duration;

use roster_probes::limit;
use roster_registry::events::{Change, EventFilter};
use roster_registry::names::Revision;
use roster_wire::event::{Changed, ChangesView};
use roster_wire::query::{ChangesParams, EventFilterParams, ReadParams, SubscriberParams};
use tokio::time::Instant;

use crate::convert::event::{changed, changed_bytes};
use crate::convert::scalar;
use crate::error::{ApiError, Invalid};
use crate::http::access::Subject;
use crate::http::budget::Resource;
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::event_filter::event_filter;
use crate::reads::long_poll::Poll;
use crate::registry::FeedItem;
use crate::route::{Routes, routes};
use crate::state::Api;
use crate::subscribers::Protocol;

#[cfg(feature = "openapi")]
use crate::openapi::rejections::{LIST, Rejected};

/// Maximum number of changed objects in a response. If more have changed, the request fails, and the
/// client has to fetch the full lists again.
const CHANGED_MAX: usize = 10_000;

/// Interval at which a request checks whether the watch cache (the recent changes that a node keeps
/// in memory) has caught up with the revision that this node has applied.
const LAG_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum time that a request waits for the watch cache (the recent changes that a node keeps in
/// memory) to catch up with the applied revision. Catching up normally takes milliseconds.
const LAG_MAX: Duration = Duration::from_secs(5);

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/changes" => changes;
    }
}

/// Lists the objects that changed after a revision, without their values.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/changes",
    operation_id = "listChanges",
    tag = "events",
    params(ReadParams, EventFilterParams, ChangesParams, SubscriberParams),
    responses(
        (status = 200, description = "The changed objects.", body = ChangesView),
        Rejected::<{ LIST }>,
    ),
))]
async fn changes(
    api: Api,
    Query((mut reading, events, params, of)): Query<(
        ReadParams,
        EventFilterParams,
        ChangesParams,
        SubscriberParams,
    )>,
) -> HandlerResult {
    let interest = api.registry.narrowed(event_filter(events)?)?;
    let index = params.index.ok_or_else(|| {
        Invalid::new("index", "is missing; specify the revision after which to list changes")
    })?;
    let wait = params.wait.map(scalar::wait).transpose()?.unwrap_or_default();
    let subscribe = |_| {
        Poll::new(index, wait, reading.consistency).subscribe(
            &api,
            Protocol::LONG_POLL,
            &interest,
            of.subscriber_app,
        )
    };
    let subscription = params.wait.and_then(subscribe);
    // `upto` is the revision of a read, and `collect` returns at least all changes up to it. So a
    // linearizable request sees every write that was acknowledged before it.
    reading.min_revision = reading.min_revision.max(Some(index));
    let upto = api.read(&interest, reading).await?.revision();
    let collecting = Box::pin(collect(&api, interest.clone(), index, upto, wait));
    let (changed, revision) = api.while_lease_held(reading.consistency, collecting).await?;
    // The caller's token may have been revoked during the wait.
    api.registry.authorize(Subject::from(&interest))?;
    subscription.into_iter().for_each(|it| it.finish_at(revision));
    let view = ChangesView { revision, changed };
    Ok(ApiResponse::json(&view).at(revision))
}

async fn collect(
    api: &Api,
    interest: EventFilter,
    after: Revision,
    upto: Revision,
    wait: Duration,
) -> Result<(BTreeSet<Changed>, Revision), ApiError> {
    let deadline = Instant::now() + wait;
    let give_up_at = deadline + LAG_MAX;
    let subscribed = api.registry.watch(interest.clone(), after, wait).await?;
    let mut feed = subscribed.map_err(|why| ApiError::of_subscription(why, after))?;
    let mut changed = BTreeSet::new();
    let mut claims = Vec::new();
    let mut revision = after;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let max_wait = match (revision < upto, changed.is_empty()) {
            // Some changes were read, but time ran out before revision `upto` was reached. With
            // that many changes, the client is better off listing the objects again.
            (true, _) if Instant::now() >= give_up_at && revision > after => {
                return Err(ApiError::changes_compacted(after, revision));
            }
            (true, _) if Instant::now() >= give_up_at => {
                let detail =
                    "this node's watch cache lags behind its state; retry, or use another node";
                return Err(ApiError::not_ready(detail));
            }
            (true, _) => LAG_CHECK_INTERVAL,
            (false, true) if !left.is_zero() => left,
            (false, _) => return Ok((changed, revision)),
        };
        match feed.next(max_wait).await {
            FeedItem::Changes(changes) => {
                let mut new_bytes = 0;
                for change in &changes {
                    for object in of_interest(change, &interest) {
                        let bytes = changed_bytes(&object);
                        new_bytes += if changed.insert(object) { bytes } else { 0 };
                    }
                    revision = change.at.revision;
                }
                claims.push(api.registry.budget.claim(Resource::Traffic, new_bytes)?);
                if changed.len() > limit!(CHANGED_MAX) {
                    return Err(ApiError::too_much_changed(after, CHANGED_MAX, revision));
                }
            }
            FeedItem::UpTo(reached) => revision = revision.max(reached),
            FeedItem::TokensChanged => api.registry.authorize(Subject::from(&interest))?,
            FeedItem::Stopping(_) => {
                let why = "this node is shutting down or its disk is full; use another one";
                return Err(ApiError::not_ready(why));
            }
            FeedItem::Lagging(restart_from) | FeedItem::Compacted { restart_from } => {
                return Err(ApiError::changes_compacted(after, restart_from));
            }
        }
    }
}

fn of_interest(change: &Change, interest: &EventFilter) -> impl Iterator<Item = Changed> {
    change.notifications().filter(|notice| interest.wants(*notice)).filter_map(changed)
}
