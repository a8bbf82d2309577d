//! `GET /v1/watch`

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Body;
use futures::stream::unfold;
use http::HeaderMap;
use http::header::ACCEPT;
use roster_registry::events::{EventFilter, Kind, Kinds};
use roster_registry::names::{
    AppName, InstanceId, InvalidName, LockKey, LockKind, LockName, Revision, ShardSetName,
};
use smol_str::SmolStr;
use utoipa_axum::routes;

use crate::convert::event::Format;
use crate::error::{ApiError, Invalid};
use crate::http::answer::{Answer, HandlerResult};
use crate::http::extract::{Params, Reading};
use crate::openapi::parameters::{EventFilterParams, WatchParams};
use crate::openapi::refusals::{LIST, Refused};
use crate::openapi::shapes::WatchLine;
use crate::reads::filter::Wanted;
use crate::reads::watch_stream::{WatchOptions, WatchStream};
use crate::state::{Api, ApiRouter};

/// Default time to wait for this node to catch up if a watch starts at a revision that the node has
/// not applied yet.
const DEFAULT_WAIT: Duration = Duration::from_secs(5);

/// The header in which an `EventSource` sends the last `id` when it reconnects.
const LAST_EVENT_ID: &str = "last-event-id";

pub(super) fn router() -> ApiRouter {
    ApiRouter::new().routes(routes!(watch))
}

/// Streams changes. Each change arrives exactly once, and all are in order.
///
/// Without `from`, the stream begins with the initial state.
#[utoipa::path(
    get,
    path = "/v1/watch",
    operation_id = "watch",
    tag = "events",
    params(Reading, EventFilterParams, WatchParams),
    responses(
        (
            status = 200,
            description = "The stream. Each line of NDJSON, and each `data` of an event, is a `WatchLine`.",
            content((String = "text/event-stream"), (WatchLine = "application/x-ndjson")),
        ),
        Refused::<{ LIST }>,
    ),
)]
pub(super) async fn watch(api: Api, headers: HeaderMap, mut params: Params) -> HandlerResult {
    let options = options(&api, &mut params, &headers).await?;
    params.end()?;
    let format = options.format;
    let (watching, revision) = WatchStream::begin(api, options).await?;
    let pieces = unfold(watching, |mut watching| async move {
        let next_chunk = watching.next_chunk().await?;
        Some((Ok::<_, std::convert::Infallible>(next_chunk), watching))
    });
    Ok(Answer::stream(format, Body::from_stream(pieces)).at(revision))
}

async fn options(
    api: &Api,
    params: &mut Params,
    headers: &HeaderMap,
) -> Result<WatchOptions, ApiError> {
    let from = match last_event_id(headers)? {
        // A browser's `EventSource` reconnects with its original URL, so `from` is outdated, and
        // the `Last-Event-ID` header takes precedence.
        Some(id) => {
            params.number("from")?;
            Some(id)
        }
        None => params.number("from")?.map(Revision),
    };
    let filter = params.text("filter");
    let mut interest = params.interest()?;
    if filter.is_some() {
        let why = "applies to the fields of instances; use it with kind=instance";
        interest.kinds = this_kind_alone(interest.kinds, Kind::Instance, "filter", why)?;
    }
    let set = params.text("set").map(ShardSetName::new).transpose();
    let set = set.map_err(Invalid::name("set"))?;
    if set.is_some() {
        let why = "applies to the assignments of workers; use it with kind=worker";
        interest.kinds = this_kind_alone(interest.kinds, Kind::Worker, "set", why)?;
    }
    if let Some(id) = params.text("id") {
        // The ids of all kinds of objects have the same rules, so `InstanceId` checks any of them.
        interest.id = Some(InstanceId::new(id).map_err(Invalid::name("id"))?.into());
        interest.kinds = kinds_with_ids(interest.kinds)?;
    }
    Ok(WatchOptions {
        interest,
        wanted: Wanted::parse(api, filter.as_deref(), None).await?,
        set,
        format: format(headers),
        from,
        restart: restart(params)?,
        reading: params.reading()?,
        max_wait: params.wait()?.unwrap_or(DEFAULT_WAIT),
    })
}

/// Narrows `kinds` to `kind`, for a `parameter` that applies only to that kind of event. Fails with
/// the message `why` if the request explicitly asks for other kinds.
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

/// Narrows `kinds` to the kinds of events that `?id=` can select: those about objects with an id
/// within their app. Fails if none remain.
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

fn restart(params: &mut Params) -> Result<bool, Invalid> {
    match params.text("restart").as_deref() {
        None => Ok(false),
        Some("initial-state") => Ok(true),
        Some(_) => Err(Invalid::new("restart", "can only be initial-state")),
    }
}

fn format(headers: &HeaderMap) -> Format {
    let lines = |accept: &http::HeaderValue| {
        accept.to_str().is_ok_and(|text| text.contains("application/x-ndjson"))
    };
    if headers.get_all(ACCEPT).iter().any(lines) { Format::Lines } else { Format::Sse }
}

impl Params {
    /// Takes the parameters that select events: `app=`, `lock=`, `election=` and `kind=`. Each may
    /// be repeated, and `kind=` also accepts a comma-separated list.
    ///
    /// With `lock=` or `election=` alone, the filter selects only the events of those locks and
    /// elections. With `app=x` alone, it selects the events of the app `x`, and also those of the
    /// lock `x` and the election `x`.
    pub fn interest(&mut self) -> Result<EventFilter, Invalid> {
        let apps: BTreeSet<_> = self.names("app", AppName::new)?;
        let mut locks = BTreeSet::new();
        for (field, kind) in [("lock", LockKind::Lock), ("election", LockKind::Election)] {
            let named: BTreeSet<_> = self.names(field, LockName::new)?;
            locks.extend(named.into_iter().map(|name| LockKey::new(kind, name)));
        }
        let kinds = self.all("kind")?;
        let words = kinds.iter().flat_map(|words| words.split(','));
        let kinds = words.map(kind).collect::<Result<Kinds, _>>()?;
        let only_locks = apps.is_empty() && !locks.is_empty();
        let kinds = match (kinds.is_empty(), only_locks) {
            (false, _) => kinds,
            (true, true) => locks.iter().map(|lock| Kind::from(lock.kind)).collect(),
            (true, false) => Kinds::by_default(),
        };
        if let Some(lock) = locks.iter().find(|lock| !kinds.has(lock.kind.into())) {
            let word = lock.kind.as_str();
            let why = format!("must include {word} with {word}=, which selects nothing else");
            return Err(Invalid::new("kind", why));
        }
        if locks.is_empty() && kinds.intersects(Kinds::locks()) {
            locks.extend(apps.iter().flat_map(locks_of));
        }
        Ok(EventFilter {
            apps: (!apps.is_empty()).then_some(apps),
            kinds,
            locks: (!locks.is_empty()).then_some(locks),
            ..EventFilter::default()
        })
    }

    /// Takes all values of the repeatable query parameter `field`, and parses each with `name`.
    fn names<N: Ord>(
        &mut self,
        field: &'static str,
        name: impl Fn(String) -> Result<N, InvalidName>,
    ) -> Result<BTreeSet<N>, Invalid> {
        let names = self.all(field)?.into_iter().map(name).collect::<Result<BTreeSet<_>, _>>();
        names.map_err(Invalid::name(field))
    }
}

/// Returns the lock and the election with the same name as an app.
fn locks_of(app: &AppName) -> [LockKey; 2] {
    let name = LockName::new(SmolStr::from(app.clone())).expect("an app's name is a lock's name");
    [LockKind::Lock, LockKind::Election].map(|kind| LockKey::new(kind, name.clone()))
}

fn kind(word: &str) -> Result<Kind, Invalid> {
    Kind::VISIBLE.into_iter().find(|kind| kind.as_str() == word).ok_or_else(|| {
        let known = Kind::VISIBLE.map(Kind::as_str).join(", ");
        Invalid::new("kind", format!("{word:?} is not known; there are {known}"))
    })
}
