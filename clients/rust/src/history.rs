//! Past events, read page by page.

use roster_types::names::Revision;
use roster_wire::event::EventList;
use roster_wire::query::{HistoryParams, Order, PageParams};
use serde_json::value::RawValue;

use crate::Client;
use crate::error::Error;
use crate::event::Event;
use crate::request::{Call, event_filter, joined, name};

/// Maximum number of events in a page.
const PAGE_MAX: usize = 1_000;

/// Selects past events. The default is all of them, newest first.
#[derive(Clone, Debug, Default)]
pub struct EventsRequest {
    /// Only events of this app.
    pub app: Option<String>,
    /// Only events of this instance.
    pub instance: Option<String>,
    /// Only changes made with the token that has this name.
    pub by: Option<String>,
    /// Returns events only for these locks. If this list is empty but `elections` is set, no lock
    /// events are returned.
    pub locks: Vec<String>,
    /// Returns events only for these elections. If this list is empty but `locks` is set, no
    /// election events are returned.
    pub elections: Vec<String>,
    /// Only these kinds of objects; all if empty.
    pub kinds: Vec<String>,
    /// Only events with these reasons, such as `expired`; all if empty.
    pub reasons: Vec<String>,
    /// Only events after this revision or RFC 3339 time.
    pub since: Option<String>,
    /// Only events up to this revision or RFC 3339 time.
    pub until: Option<String>,
    /// The order of the events.
    pub order: Order,
    /// Maximum number of events; all if `None`.
    pub limit: Option<usize>,
}

/// A page of past events.
#[derive(Clone, Debug)]
pub struct Page {
    /// The events in the requested order.
    pub events: Vec<Event>,
    /// The inclusive ranges of revisions whose events the responding node has stored. It has no
    /// events for the revisions between these ranges.
    pub covered: Vec<(Revision, Revision)>,
    /// The gaps in the result: inclusive ranges of requested revisions that are missing from the
    /// node's history. Events may have happened in them.
    ///
    /// The client cannot map times to revisions. So if `since` or `until` is a time, this list
    /// ignores that bound, and may include gaps outside the requested period.
    pub missing: Vec<(Revision, Revision)>,
}

/// A cursor over past events.
#[derive(Debug)]
pub struct Events {
    client: Client,
    request: EventsRequest,
    cursor: Option<String>,
    delivered: usize,
    is_finished: bool,
}

impl Client {
    /// Creates a cursor over past events. Sends nothing before [`Events::next_page`] is called.
    pub fn events(&self, request: EventsRequest) -> Events {
        Events { client: self.clone(), request, cursor: None, delivered: 0, is_finished: false }
    }
}

impl Events {
    /// Returns the next page, or `None` after the last one. A page may be empty without being the
    /// last, because nodes limit how long they search.
    ///
    /// # Errors
    /// See [`Client::send`]. Call this again to retry the same page.
    pub async fn next_page(&mut self) -> Result<Option<Page>, Error> {
        if self.is_finished { Ok(None) } else { self.read().await.map(Some) }
    }

    async fn read(&mut self) -> Result<Page, Error> {
        let response = self.client.send(self.call()?).await?;
        let EventList::<Box<RawValue>> { events, next_cursor, covered, first_revision } =
            response.json()?;
        let mut events = events
            .iter()
            .map(|event| Event::parse(event.get()))
            .collect::<Result<Vec<_>, _>>()
            .map_err(|why| response.invalid_response(why.to_string()))?;
        if next_cursor.is_some() && next_cursor == self.cursor {
            return Err(response.invalid_response("the pagination cursor did not advance".into()));
        }
        events.truncate(self.left());
        self.delivered += events.len();
        self.is_finished = next_cursor.is_none() || self.left() == 0;
        self.cursor = next_cursor;
        // Report gaps in the node's history only up to its current revision. Later revisions do not
        // exist on that node yet, so they are not missing.
        let newest = response.revision.or(covered.last().map(|(_, to)| *to)).unwrap_or_default();
        let missing = self.request.requested_range(first_revision, newest).missing_in(&covered);
        Ok(Page { events, covered, missing })
    }

    fn left(&self) -> usize {
        self.request.limit.map_or(usize::MAX, |limit| limit.saturating_sub(self.delivered))
    }

    fn call(&self) -> Result<Call, Error> {
        let request = &self.request;
        let limit = self.left().clamp(1, PAGE_MAX) as u64;
        let page = PageParams { limit: Some(limit), cursor: self.cursor.clone() };
        let filter = event_filter(
            request.app.as_slice(),
            &request.kinds,
            &request.locks,
            &request.elections,
        )?;
        let part = HistoryParams {
            instance: request.instance.as_deref().map(|id| name("instance", id)).transpose()?,
            since: request.since.clone(),
            until: request.until.clone(),
            by: request.by.as_deref().map(|token| name("by", token)).transpose()?,
            reason: joined(&request.reasons),
            order: request.order,
        };
        Call::get("/v1/events".into()).params(&page)?.params(&filter)?.params(&part)
    }
}

/// The revisions after `after`, up to and including `upto`.
#[derive(Clone, Copy, Debug)]
struct Range {
    after: Revision,
    upto: Revision,
}

impl EventsRequest {
    /// Returns the requested revision range, limited to the revisions that exist. `first` is the
    /// cluster's first revision, and `newest` is the node's newest revision.
    fn requested_range(&self, first: Revision, newest: Revision) -> Range {
        let revision = |bound: &Option<String>| bound.as_deref()?.parse::<Revision>().ok();
        let began_after = Revision(first.0.saturating_sub(1));
        let after = revision(&self.since).unwrap_or_default().max(began_after);
        Range { after, upto: revision(&self.until).unwrap_or(newest).min(newest) }
    }
}

impl Range {
    /// Returns the parts of this range that lie outside the ranges in `covered`. Those ranges must
    /// be in ascending order.
    fn missing_in(self, covered: &[(Revision, Revision)]) -> Vec<(Revision, Revision)> {
        let next = |revision: Revision| Revision(revision.0.saturating_add(1));
        let mut missing = Vec::new();
        let mut checked_up_to = self.after;
        for (from, to) in covered {
            let before = Revision(from.0.saturating_sub(1)).min(self.upto);
            if before > checked_up_to {
                missing.push((next(checked_up_to), before));
            }
            checked_up_to = checked_up_to.max(*to);
        }
        if self.upto > checked_up_to {
            missing.push((next(checked_up_to), self.upto));
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing(
        since: Option<&str>,
        until: Option<&str>,
        covered: &[(u64, u64)],
    ) -> Vec<(u64, u64)> {
        missing_since(1, since, until, covered)
    }

    /// Returns the requested revision ranges that are not in `covered`, for a cluster whose
    /// revisions begin at `first`.
    fn missing_since(
        first: u64,
        since: Option<&str>,
        until: Option<&str>,
        covered: &[(u64, u64)],
    ) -> Vec<(u64, u64)> {
        let request = EventsRequest {
            since: since.map(Into::into),
            until: until.map(Into::into),
            ..EventsRequest::default()
        };
        let covered: Vec<_> =
            covered.iter().map(|(from, to)| (Revision(*from), Revision(*to))).collect();
        let missing = request.requested_range(Revision(first), Revision(90)).missing_in(&covered);
        missing.into_iter().map(|(from, to)| (from.0, to.0)).collect()
    }

    #[test]
    fn requested_revisions_outside_the_covered_ranges_are_missing() {
        let ranges = [(11, 20), (31, 80)];
        assert_eq!(missing(None, None, &ranges), [(1, 10), (21, 30), (81, 90)]);
        assert_eq!(missing(Some("4"), Some("25"), &ranges), [(5, 10), (21, 25)]);
        assert_eq!(missing(Some("22"), Some("40"), &ranges), [(23, 30)]);
        assert_eq!(missing(Some("30"), Some("80"), &ranges), []);
        assert_eq!(missing(Some("10"), Some("20"), &ranges), []);
        assert_eq!(missing(None, None, &[]), [(1, 90)]);
        assert_eq!(missing(None, None, &[(1, 90)]), []);
    }

    #[test]
    fn future_revisions_are_not_missing() {
        assert_eq!(missing(None, Some("500"), &[(1, 90)]), []);
        assert_eq!(missing(Some("100"), None, &[(1, 90)]), []);
        assert_eq!(missing(Some("100"), Some("50"), &[]), []);
    }

    #[test]
    fn revisions_of_earlier_clusters_are_not_missing() {
        assert_eq!(missing_since(50, None, None, &[(50, 90)]), []);
        assert_eq!(missing_since(50, Some("4"), None, &[(60, 90)]), [(50, 59)]);
    }

    #[test]
    fn a_time_bound_may_lie_in_any_missing_range() {
        let time = Some("2026-11-21T20:36:17Z");
        assert_eq!(missing(time, time, &[(11, 80)]), [(1, 10), (81, 90)]);
    }
}
