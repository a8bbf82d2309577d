//! `GET /v1/events`: lists past events from the event history, page by page.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use roster_registry::events::{Change, EventFilter, Kind, Kinds, Reason};
use roster_registry::names::{InstanceId, Revision, TokenName};
use roster_wire::query::{EventFilterParams, HistoryParams, Order, PageParams, ReadParams};
use roster_wire::scalar::Moment;
use tokio::time::Instant;

use crate::convert::event::{HistoryView, reason_code};
use crate::convert::scalar::parse_time;
use crate::error::{ApiError, Invalid};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::event_filter::event_filter;
use crate::reads::lists::Paging;
use crate::registry::{HistoryPage, HistoryQuery};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::rejections::{READ, Rejected},
    roster_wire::event::EventList,
};

/// Number of changes to read from the history at a time. See [`HistoryQuery::count`].
const STEP: usize = 256;

/// Time after which the search of the history stops and returns a partly filled page. Without this
/// limit, a search for rare events could take very long.
const PAGE_TIME: Duration = Duration::from_secs(1);

/// Maximum size of a page in bytes. A page ends at this size even if it has fewer events than the
/// limit.
const PAGE_BYTES: usize = 8 << 20;

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/events" => events;
    }
}

/// Lists events from the history. A page may have fewer events than the limit even if more pages
/// follow.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/events",
    operation_id = "listEvents",
    tag = "events",
    params(ReadParams, PageParams, EventFilterParams, HistoryParams),
    responses(
        (status = 200, description = "A page of events.", body = EventList),
        Rejected::<{ READ }>,
    ),
))]
async fn events(
    api: Api,
    Query((reading, paging, events, params)): Query<(
        ReadParams,
        PageParams,
        EventFilterParams,
        HistoryParams,
    )>,
) -> HandlerResult {
    let HistoryParams { instance, since, until, by, reason, order } = params;
    let paging = Paging::new(paging)?;
    let interest = api.registry.narrowed(interest(events, instance)?)?;
    let reasons = reasons(&reason)?;
    let newest_first = order == Order::Desc;
    let since = since.map(|text| bound("since", &text)).transpose()?;
    let until = until.map(|text| bound("until", &text)).transpose()?;
    let version = api.read(&interest, reading).await?;
    let newest = version.revision();
    let began_after = version.catalog.clock().began_after;
    let here = api.clone();
    let request = EventsRequest { interest, by, reasons, newest_first, since, until, paging };
    let read = async move { read(&here, request, began_after, newest).await };
    Ok(ApiResponse::json_body(api.run_in_background(read).await??))
}

/// The parsed parameters of `GET /v1/events`.
struct EventsRequest {
    interest: EventFilter,
    /// Selects only changes made with this token.
    by: Option<TokenName>,
    /// Selects only events with one of these reasons, or all events if empty.
    reasons: Vec<&'static str>,
    newest_first: bool,
    since: Option<Bound>,
    until: Option<Bound>,
    paging: Paging,
}

/// Reads one page of events from the history, and renders the page as a response body.
async fn read(
    api: &Api,
    request: EventsRequest,
    began_after: Revision,
    newest: Revision,
) -> Result<Body, ApiError> {
    let EventsRequest { interest, by, reasons, newest_first, since, until, paging } = request;
    let kinds = interest.kinds;
    let after = match since {
        None => began_after,
        Some(Bound::Revision(revision)) => revision.max(began_after),
        Some(Bound::WallMs(wall_ms)) => {
            api.registry.start_revision_for_time(kinds, wall_ms).await.max(began_after)
        }
    };
    let upto = match until {
        None => newest,
        Some(Bound::Revision(revision)) => revision.min(newest),
        Some(Bound::WallMs(wall_ms)) => {
            api.registry.last_revision_before(kinds, wall_ms.saturating_add(1)).await.min(newest)
        }
    };
    let mut page = Page {
        query: HistoryQuery { interest, after, upto, newest_first, count: STEP },
        by,
        reasons,
        begun: None,
        limit: paging.limit,
        view: HistoryView::default(),
    };
    if let Some(cursor) = paging.cursor() {
        page.resume_at(cursor)?;
    }
    let next = page.fill(api).await?;
    let covered = api.registry.covered_ranges(kinds).await;
    let next_cursor = next.map(|next| next.encode(newest_first));
    let body = page.view.body(next_cursor, &covered, Revision(began_after.0 + 1));
    Ok(body.into())
}

/// A cursor position in the event history. It consists of the next event's revision and that
/// event's index within the revision. The index does not count internal events, so it is the same
/// in memory, on disk and on every node.
#[derive(Clone, Copy)]
struct Next {
    revision: Revision,
    ordinal: usize,
}

impl Next {
    fn encode(self, newest_first: bool) -> String {
        let order = if newest_first { "d" } else { "a" };
        URL_SAFE_NO_PAD.encode(format!("{order}/{}/{}", self.revision, self.ordinal))
    }

    fn read(cursor: &str, newest_first: bool) -> Option<Self> {
        let text = String::from_utf8(URL_SAFE_NO_PAD.decode(cursor).ok()?).ok()?;
        let mut parts = text.split('/');
        let order = parts.next()?;
        let revision = parts.next()?;
        let ordinal = parts.next()?;
        (order == if newest_first { "d" } else { "a" })
            .then_some(Self { revision: revision.parse().ok()?, ordinal: ordinal.parse().ok()? })
    }
}

struct Page {
    query: HistoryQuery,
    by: Option<TokenName>,
    reasons: Vec<&'static str>,
    /// The position from the request's cursor, at which this page starts. It can be in the middle
    /// of a revision's events.
    begun: Option<Next>,
    limit: usize,
    view: HistoryView,
}

impl Page {
    fn resume_at(&mut self, cursor: &str) -> Result<(), Invalid> {
        let next = Next::read(cursor, self.query.newest_first).ok_or_else(|| {
            Invalid::new("cursor", "is not a cursor returned by Roster for this sort order")
        })?;
        let revision = next.revision;
        if self.query.newest_first {
            self.query.upto = self.query.upto.min(revision);
        } else {
            let before = Revision(revision.0.saturating_sub(1));
            self.query.after = self.query.after.max(before);
        }
        self.begun = Some(next);
        Ok(())
    }

    /// Reads until the page is full, the history ends, or [`PAGE_TIME`] has passed. Returns the
    /// position at which the next page starts, or `None` if this is the last page.
    async fn fill(&mut self, api: &Api) -> Result<Option<Next>, ApiError> {
        let started = Instant::now();
        while self.query.after < self.query.upto {
            let step = api.registry.query_history(self.query.clone()).await?;
            if let Some(next) = self.take(&step) {
                return Ok(Some(next));
            }
            if self.query.newest_first {
                self.query.upto = step.reached;
            } else {
                self.query.after = step.reached;
            }
            if started.elapsed() > PAGE_TIME && self.query.after < self.query.upto {
                return Ok(Some(self.rest()));
            }
        }
        Ok(None)
    }

    /// Returns the cursor position just past the changes read so far, where the next page starts.
    fn rest(&self) -> Next {
        if self.query.newest_first {
            Next { revision: self.query.upto, ordinal: usize::MAX }
        } else {
            Next { revision: Revision(self.query.after.0 + 1), ordinal: 0 }
        }
    }

    /// Adds the matching events from `step`, a batch read from the history, to this page. If the
    /// page fills up, returns the cursor position of the first event that did not fit. The next
    /// page starts at that position.
    fn take(&mut self, step: &HistoryPage) -> Option<Next> {
        let by = &self.by;
        let is_wanted = |change: &&Arc<Change>| by.is_none() || change.by == *by;
        for change in step.changes.iter().filter(is_wanted) {
            let revision = change.at.revision;
            let notifications = change.notifications().enumerate();
            let has_reason = |notice| {
                self.reasons.is_empty()
                    || reason_code(notice).is_some_and(|code| self.reasons.contains(&code))
            };
            let wanted = notifications
                .filter(|(_, notice)| self.query.interest.wants(*notice) && has_reason(*notice));
            let mut wanted: Vec<_> = wanted.collect();
            if let Some(begun) = self.begun.filter(|begun| begun.revision == revision) {
                let left = if self.query.newest_first {
                    0..=begun.ordinal
                } else {
                    begun.ordinal..=usize::MAX
                };
                wanted.retain(|(ordinal, _)| left.contains(ordinal));
            }
            if self.query.newest_first {
                wanted.reverse();
            }
            for (ordinal, notice) in wanted {
                if self.view.len() == self.limit || self.view.bytes() >= PAGE_BYTES {
                    return Some(Next { revision, ordinal });
                }
                self.view.add(change, notice);
            }
        }
        None
    }
}

/// The value of the `since` or `until` parameter: a revision or a time.
#[derive(Clone, Copy)]
enum Bound {
    Revision(Revision),
    WallMs(u64),
}

fn bound(field: &'static str, text: &str) -> Result<Bound, Invalid> {
    if let Ok(revision) = text.parse() {
        return Ok(Bound::Revision(revision));
    }
    let wrong = || Invalid::new(field, "must be a revision or a time such as 2026-11-21T20:36:17Z");
    // The `+` of a time zone, as in `+08:00`, arrives as a space if the client did not escape it.
    let time = parse_time(text).or_else(|| parse_time(&text.replace(' ', "+")));
    time.map(|Moment(ms)| Bound::WallMs(ms)).ok_or_else(wrong)
}

fn interest(
    events: EventFilterParams,
    instance: Option<InstanceId>,
) -> Result<EventFilter, Invalid> {
    let mut interest = event_filter(events)?;
    let is_alone = [Kind::Token, Kind::Audit].map(Kinds::from).contains(&interest.kinds);
    if interest.kinds.intersects(Kinds::administrative()) && !is_alone {
        let why = "must not combine \"token\" or \"audit\" with any other kind, because these two \
                   kinds are each stored in a separate history";
        return Err(Invalid::new("kind", why));
    }
    let Some(id) = instance else { return Ok(interest) };
    interest.id = Some(id.into());
    let of_instances = [Kind::Instance, Kind::Shard].into_iter();
    interest.kinds = of_instances.filter(|kind| interest.kinds.has(*kind)).collect::<Kinds>();
    if interest.kinds.is_empty() {
        let why = "must be instance or shard when instance= is given, since other events have no instance id";
        return Err(Invalid::new("kind", why));
    }
    Ok(interest)
}

fn reasons(params: &[String]) -> Result<Vec<&'static str>, Invalid> {
    let parse = |word: &str| {
        Reason::CODES.into_iter().find(|code| *code == word).ok_or_else(|| {
            let valid = Reason::CODES.join(", ");
            Invalid::new("reason", format!("{word:?} is not known; valid values are {valid}"))
        })
    };
    params.iter().flat_map(|words| words.split(',')).map(parse).collect()
}
