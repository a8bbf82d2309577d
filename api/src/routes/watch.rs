//! Handlers for `/v1/watch` and `/v1/subscribers/{id}/watch`.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use http::header::ACCEPT;
use roster_probes::sometimes;
use roster_registry::events::{EventFilter, Kind, Kinds};
use roster_registry::names::Revision;
use roster_wire::name_watch::{NameChangeBody, NameWatchBody};
use roster_wire::query::{EventFilterParams, ReadParams, Restart, SubscriberParams, WatchParams};
use roster_wire::subscriber::SubscriberChanged;

use crate::convert::event::Format;
use crate::convert::scalar;
use crate::error::{ApiError, Invalid};
use crate::http::extract::{Content, Id, Unconditional};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::event_filter::event_filter;
use crate::reads::filter::InstanceFilter;
use crate::reads::name_watch::{check_count, fold};
use crate::reads::watch_options::WatchOptions;
use crate::reads::watch_stream::WatchStream;
use crate::route::{Routes, routes};
use crate::state::Api;
use crate::subscribers::{Name, QueryOutcome, SubscriberQuery};

#[cfg(feature = "openapi")]
use {
    crate::openapi::parameters::LastEventId,
    crate::openapi::rejections::{BODY, LIST, READ, Rejected, UNKNOWN_WATCH},
    crate::openapi::shapes::WatchLine,
};

/// Default time to wait for this node to catch up if a watch starts at a revision that the node has
/// not applied yet.
const DEFAULT_WAIT: Duration = Duration::from_secs(5);

/// The header in which an `EventSource` sends the last `id` when it reconnects.
const LAST_EVENT_ID: &str = "last-event-id";

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/watch" => watch [has_reserve];
        POST "/v1/subscribers/{id}/watch" => watch_names [has_reserve, only_reads];
        PATCH "/v1/subscribers/{id}/watch" => change_names [has_reserve, is_frequent];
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
    Ok(WatchStream::begin(api, options).await?.into_response())
}

/// Opens a name watch, which streams the apps with the given names in any letter case, their
/// instances, and the assignments of their sets that route keys. It also streams the elections with
/// these names in lower case, and apps that are created later. The names can change while the watch
/// is open.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/subscribers/{id}/watch",
    operation_id = "watchNames",
    tag = "events",
    params(Id, ReadParams, SubscriberParams),
    request_body = NameWatchBody,
    responses(
        (
            status = 200,
            description = "The stream. Each line is a `WatchLine`.",
            content((WatchLine = "application/x-ndjson")),
        ),
        Rejected::<{ LIST | BODY }>,
    ),
))]
async fn watch_names(
    api: Api,
    Id(id): Id,
    _: Unconditional,
    Query((reading, of)): Query<(ReadParams, SubscriberParams)>,
    content: Content,
) -> HandlerResult {
    let NameWatchBody { sequence, add, resume } = content.json()?;
    let resumed = resume.as_ref().map_or(&[][..], |it| &it.names);
    check_count("add", add.len() + resumed.len())?;
    let interest = EventFilter {
        names: Some(Arc::new(fold(add.iter().chain(resumed)))),
        kinds: Kinds::from_iter([Kind::App, Kind::Instance, Kind::Worker, Kind::Election]),
        ..EventFilter::default()
    };
    let options = WatchOptions {
        interest: api.registry.narrowed(interest)?,
        wanted: Arc::default(),
        set: None,
        format: Format::Lines,
        from: None,
        restart: true,
        reading,
        max_wait: DEFAULT_WAIT,
        subscriber: Some(id),
        subscriber_app: of.subscriber_app,
    };
    Ok(WatchStream::begin_for_names(api, options, sequence.0, resume).await?.into_response())
}

/// Changes the names of an open name watch. The result arrives on the watch. The request may be
/// sent to any node, but must use the same token as the watch. Retrying it is safe.
#[cfg_attr(feature = "openapi", utoipa::path(
    patch,
    path = "/v1/subscribers/{id}/watch",
    operation_id = "changeNames",
    tag = "events",
    params(Id),
    request_body = NameChangeBody,
    responses(
        (status = 200, description = "The watch has received the change.", body = SubscriberChanged),
        Rejected::<{ READ | BODY | UNKNOWN_WATCH }>,
    ),
))]
async fn change_names(
    api: Api,
    Id(id): Id,
    _: Unconditional,
    _: Query<()>,
    content: Content,
) -> HandlerResult {
    // A caller that may not read anything cannot have a watch.
    api.registry.readable()?;
    let change: NameChangeBody = content.json()?;
    check_count("add", change.add.len())?;
    check_count("remove", change.remove.len())?;
    let view = SubscriberChanged { id: id.to_string() };
    let name = Name { token: api.registry.caller_name(), id };
    if !api.options.subscribers.change_names(&name, &change) {
        sometimes!("a change of names came to another node than its watch");
        api.registry.budget.yield_to_others().await;
        let nodes = api.registry.ask_all(SubscriberQuery::ChangeNames(name, change)).await;
        let has_watch = |(_, outcome): &(_, QueryOutcome)| matches!(outcome, QueryOutcome::Responded(report) if report.has_watch);
        if !nodes.iter().any(has_watch) {
            return Err(ApiError::unknown_watch());
        }
    }
    Ok(ApiResponse::json(&view))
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
        let both = Kinds::from_iter([Kind::Worker, Kind::Handover]);
        // A client that does not ask for handovers would take them for shards that it holds.
        if ![both, Kind::Handover.into()].contains(&interest.kinds) {
            let why = "applies to the assignments of workers; use it with kind=worker or handover";
            interest.kinds = this_kind_alone(interest.kinds, Kind::Worker, "set", why)?;
        }
    }
    if let Some(id) = id {
        // The ids of all kinds of objects have the same rules, so `InstanceId` checks any of them.
        interest.id = Some(id.into());
        interest.kinds = kinds_with_ids(interest.kinds)?;
        interest.keys = None;
    }
    Ok(WatchOptions {
        interest: api.registry.narrowed(interest)?,
        wanted: Arc::new(InstanceFilter::new(filter.as_deref(), None)?),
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
/// documents, workers and handovers. Fails if no kind remains.
fn kinds_with_ids(kinds: Kinds) -> Result<Kinds, Invalid> {
    let with_ids = [Kind::Instance, Kind::Shard, Kind::Document, Kind::Worker, Kind::Handover];
    let kinds: Kinds = with_ids.into_iter().filter(|kind| kinds.has(*kind)).collect();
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
