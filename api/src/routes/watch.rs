//! Handler for `GET /v1/watch`.

use std::time::Duration;

use axum::body::Body;
use futures::stream::unfold;
use http::HeaderMap;
use http::header::ACCEPT;
use roster_registry::events::{Kind, Kinds};
use roster_registry::names::Revision;
use roster_wire::query::{EventFilterParams, ReadParams, Restart, SubscriberParams, WatchParams};

use crate::convert::event::Format;
use crate::convert::scalar;
use crate::error::{ApiError, Invalid};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::event_filter::event_filter;
use crate::reads::filter::InstanceFilter;
use crate::reads::watch_stream::{WatchOptions, WatchStream};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::parameters::LastEventId,
    crate::openapi::rejections::{LIST, Rejected},
    crate::openapi::shapes::WatchLine,
};

/// Default time to wait for this node to catch up if a watch starts at a revision that the node has
/// not applied yet.
const DEFAULT_WAIT: Duration = Duration::from_secs(5);

/// The header in which an `EventSource` sends the last `id` when it reconnects.
const LAST_EVENT_ID: &str = "last-event-id";

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/watch" => watch;
    }
}

/// Streams changes. Each change is delivered exactly once and in order.
///
/// Without `from`, the stream begins with the initial state.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/watch",
    operation_id = "watch",
    tag = "events",
    params(ReadParams, EventFilterParams, WatchParams, SubscriberParams, LastEventId),
    responses(
        (
            status = 200,
            description = "The stream. Each line of NDJSON, and each `data` of an event, is a `WatchLine`.",
            content((String = "text/event-stream"), (WatchLine = "application/x-ndjson")),
        ),
        Rejected::<{ LIST }>,
    ),
))]
async fn watch(
    api: Api,
    headers: HeaderMap,
    Query((reading, events, params, of)): Query<(
        ReadParams,
        EventFilterParams,
        WatchParams,
        SubscriberParams,
    )>,
) -> HandlerResult {
    let options = options(&api, reading, events, params, of, &headers)?;
    let format = options.format;
    let (watching, revision) = WatchStream::begin(api, options).await?;
    let pieces = unfold(watching, |mut watching| async move {
        let next_chunk = watching.next_chunk().await?;
        Some((Ok::<_, std::convert::Infallible>(next_chunk), watching))
    });
    Ok(ApiResponse::stream(format.content_type(), Body::from_stream(pieces)).at(revision))
}

fn options(
    api: &Api,
    reading: ReadParams,
    events: EventFilterParams,
    params: WatchParams,
    SubscriberParams { subscriber_app }: SubscriberParams,
    headers: &HeaderMap,
) -> Result<WatchOptions, ApiError> {
    let WatchParams { id, set, filter, from, wait, restart, subscriber } = params;
    // A browser's `EventSource` reconnects with its original URL, so `from` is outdated, and the
    // `Last-Event-ID` header takes precedence.
    let from = last_event_id(headers)?.or(from);
    let mut interest = event_filter(events)?;
    if filter.is_some() {
        let why = "applies to the fields of instances; use it with kind=instance";
        interest.kinds = this_kind_alone(interest.kinds, Kind::Instance, "filter", why)?;
    }
    if set.is_some() {
        let why = "applies to the assignments of workers; use it with kind=worker";
        interest.kinds = this_kind_alone(interest.kinds, Kind::Worker, "set", why)?;
    }
    if let Some(id) = id {
        // The ids of all kinds of objects have the same rules, so `InstanceId` checks any of them.
        interest.id = Some(id.into());
        interest.kinds = kinds_with_ids(interest.kinds)?;
    }
    Ok(WatchOptions {
        interest: api.registry.narrowed(interest)?,
        wanted: InstanceFilter::new(filter.as_deref(), None)?,
        set,
        format: format(headers),
        from,
        restart: restart == Some(Restart::InitialState),
        reading,
        max_wait: wait.map(scalar::wait).transpose()?.unwrap_or(DEFAULT_WAIT),
        subscriber,
        subscriber_app,
    })
}

/// Restricts a watch to the single event kind `kind`. Used for query parameters that apply to only
/// one kind.
///
/// Fails if the request explicitly asks for other kinds. The error names `parameter` and has the
/// message `why`.
fn this_kind_alone(
    kinds: Kinds,
    kind: Kind,
    parameter: &'static str,
    why: &str,
) -> Result<Kinds, Invalid> {
    let alone = [kind].into_iter().collect();
    if kinds == Kinds::by_default() || kinds == alone {
        return Ok(alone);
    }
    Err(Invalid::new(parameter, why))
}

/// Restricts `kinds` to the event kinds that can be filtered by `?id=`: instances, shards,
/// documents and workers. Fails if no kind remains.
fn kinds_with_ids(kinds: Kinds) -> Result<Kinds, Invalid> {
    let with_ids = [Kind::Instance, Kind::Shard, Kind::Document, Kind::Worker].into_iter();
    let kinds: Kinds = with_ids.filter(|kind| kinds.has(*kind)).collect();
    if kinds.is_empty() {
        let why =
            "applies to instances, shards, documents and workers; use it with one of these kinds";
        return Err(Invalid::new("id", why));
    }
    Ok(kinds)
}

fn last_event_id(headers: &HeaderMap) -> Result<Option<Revision>, Invalid> {
    let Some(id) = headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) else {
        return Ok(None);
    };
    let revision = id.to_str().ok().and_then(|id| id.parse().ok());
    revision.map(Some).ok_or_else(|| Invalid::new(LAST_EVENT_ID, "is not a revision"))
}

fn format(headers: &HeaderMap) -> Format {
    let lines = |accept: &http::HeaderValue| {
        accept.to_str().is_ok_and(|text| text.contains("application/x-ndjson"))
    };
    if headers.get_all(ACCEPT).iter().any(lines) { Format::Lines } else { Format::Sse }
}
