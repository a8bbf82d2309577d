//! Counters and latencies of HTTP requests, by route, method and status class. Metric labels never
//! contain client input: a route is identified by its template, such as `/v1/apps/{app}`.
//!
//! Counting a request costs a lookup of its route, four relaxed atomic additions and two clock
//! reads.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::{Method, StatusCode};
use parking_lot::RwLock;
use roster_registry::histogram::{Distribution, Histogram};
use roster_registry::names::NodeId;
use roster_world::wall_ms;
use tokio::time::Instant;

use crate::error::ApiError;
use crate::http::failure_log::FailureLog;
use crate::http::quota_alarm::QuotaAlarm;
use crate::registry::Alarm;

const MS: u64 = 1_000_000;

/// Upper bounds of the latency histogram's buckets in nanoseconds. Latency is measured until the
/// response headers are ready, so for long polls and lock requests it includes the wait that the
/// client asked for.
const BOUNDS: &[u64] = &[
    MS / 4,
    MS / 2,
    MS,
    5 * MS / 2,
    5 * MS,
    10 * MS,
    25 * MS,
    50 * MS,
    100 * MS,
    250 * MS,
    500 * MS,
    1_000 * MS,
    2_500 * MS,
    10_000 * MS,
    60_000 * MS,
];

/// The route label in metrics for requests that match no route.
const UNMATCHED: &str = "unmatched";

/// HTTP methods that have their own label in metrics. All other methods count as [`OTHER_METHOD`].
const METHODS: [Method; 7] = [
    Method::GET,
    Method::PUT,
    Method::POST,
    Method::PATCH,
    Method::DELETE,
    Method::HEAD,
    Method::OPTIONS,
];
const OTHER_METHOD: &str = "other";

/// All request outcomes, in the declaration order of [`RequestOutcome`].
const RESPONSES: [RequestOutcome; 6] = [
    RequestOutcome::Informational,
    RequestOutcome::Success,
    RequestOutcome::Redirection,
    RequestOutcome::ClientError,
    RequestOutcome::ServerError,
    RequestOutcome::ClientClosed,
];

/// The way in which a request ended: the class of its HTTP status, or a closed connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestOutcome {
    Informational,
    Success,
    Redirection,
    ClientError,
    ServerError,
    /// The client closed the connection before the response.
    ClientClosed,
}

impl RequestOutcome {
    /// Returns the metric label: the status class, or `client_closed`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Informational => "1xx",
            Self::Success => "2xx",
            Self::Redirection => "3xx",
            Self::ClientError => "4xx",
            Self::ServerError => "5xx",
            Self::ClientClosed => "client_closed",
        }
    }

    pub(crate) fn of(status: StatusCode) -> Self {
        match status.as_u16() {
            0..200 => Self::Informational,
            200..300 => Self::Success,
            300..400 => Self::Redirection,
            400..500 => Self::ClientError,
            500.. => Self::ServerError,
        }
    }
}

/// Counters for all requests that this node has received since it started. Clones share the same
/// counters.
#[derive(Clone, Default)]
pub struct Traffic(Arc<Shared>);

#[derive(Default)]
struct Shared {
    begun: AtomicU64,
    /// One entry per route of the router, created by its first request.
    routes: RwLock<BTreeMap<String, Arc<Route>>>,
    access: [AtomicU64; AccessIssue::ALL.len()],
    denials: FailureLog,
    quota_alarm: QuotaAlarm,
    /// Time at which the last complete backup was sent, in milliseconds since 1970; 0 if none was.
    backup_served_at_ms: AtomicU64,
}

/// A security issue with a request, counted for metrics. Either the request was rejected for a
/// missing token or grant, or it was served without TLS or without a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessIssue {
    /// The request was served, although its connection did not use TLS.
    Plain,
    /// The request was served, although it had no token.
    NoToken,
    /// The request was rejected because it had no valid token.
    Unauthenticated,
    /// The request was rejected because its token is missing a required grant.
    Forbidden,
}

impl AccessIssue {
    const ALL: [Self; 4] = [Self::Plain, Self::NoToken, Self::Unauthenticated, Self::Forbidden];

    /// Returns the metric label.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::NoToken => "no-token",
            Self::Unauthenticated => "unauthenticated",
            Self::Forbidden => "forbidden",
        }
    }

    /// Returns true if the node still serves a request that has this security issue, and false if
    /// it rejects the request.
    pub fn is_served(self) -> bool {
        matches!(self, Self::Plain | Self::NoToken)
    }
}

/// The counters of one route and method.
#[derive(Clone, Debug)]
pub struct Requests {
    /// The template of the route, such as `/v1/apps/{app}`, or `unmatched`.
    pub route: String,
    /// The HTTP method, such as `GET`, or `other` for a method that is not in `METHODS`.
    pub method: &'static str,
    /// Number of requests per outcome; outcomes that did not occur are left out.
    pub outcomes: Vec<(RequestOutcome, u64)>,
    /// Latencies in nanoseconds, measured until the response headers were ready.
    pub times: Distribution,
}

impl Traffic {
    /// Returns the number of requests being served.
    pub fn in_flight(&self) -> u64 {
        let ended: u64 =
            self.routes().iter().flat_map(|route| route.methods()).map(MethodCounters::count).sum();
        self.0.begun.load(Ordering::Relaxed).saturating_sub(ended)
    }

    /// Returns all counters, ordered by route and method.
    pub fn requests(&self) -> Vec<Requests> {
        let routes = self.routes();
        routes
            .iter()
            .flat_map(|route| route.methods().map(|counters| counters.read(route)))
            .collect()
    }

    /// Returns the number of requests with each [`AccessIssue`], such as a missing token.
    pub fn access_issues(&self) -> impl Iterator<Item = (AccessIssue, u64)> + '_ {
        AccessIssue::ALL.into_iter().zip(self.0.access.iter().map(|n| n.load(Ordering::Relaxed)))
    }

    pub(crate) fn count_access(&self, issue: AccessIssue) {
        self.0.access[issue as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the time at which the last complete backup was sent, in milliseconds since 1970.
    pub fn backup_served_at_ms(&self) -> Option<u64> {
        Some(self.0.backup_served_at_ms.load(Ordering::Relaxed)).filter(|ms| *ms > 0)
    }

    pub(crate) fn served_backup(&self) {
        self.0.backup_served_at_ms.store(wall_ms(), Ordering::Relaxed);
    }

    /// Returns the `quota-reached` alarm, if it is raised. `node` is this node's id.
    pub fn quota_alarm(&self, node: NodeId) -> Option<Alarm> {
        self.0.quota_alarm.alarm(node)
    }

    pub(crate) fn record_over_quota(&self, error: &ApiError) {
        self.0.quota_alarm.record(error);
    }

    pub(crate) fn denials(&self) -> &FailureLog {
        &self.0.denials
    }

    fn routes(&self) -> Vec<Arc<Route>> {
        self.0.routes.read().values().cloned().collect()
    }

    fn counters_of(&self, template: &str) -> Arc<Route> {
        if let Some(route) = self.0.routes.read().get(template) {
            return route.clone();
        }
        let mut routes = self.0.routes.write();
        let new = || Arc::new(Route::new(template));
        routes.entry(template.to_owned()).or_insert_with(new).clone()
    }

    /// Starts to count a request. `template` is the path of the matched route, `None` if no route
    /// matches.
    pub(crate) fn begin(&self, method: &Method, template: Option<&str>) -> CountedRequest {
        let route = self.counters_of(template.unwrap_or(UNMATCHED));
        self.0.begun.fetch_add(1, Ordering::Relaxed);
        let method = METHODS.iter().position(|known| known == method).unwrap_or(METHODS.len());
        CountedRequest { route, method, since: Instant::now(), has_ended: false }
    }
}

impl fmt::Debug for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Traffic").field("routes", &self.0.routes.read().len()).finish()
    }
}

/// A guard that counts a request as in flight. If it is dropped before [`Self::end`] is called, the
/// request is recorded as closed by the client.
pub(crate) struct CountedRequest {
    route: Arc<Route>,
    method: usize,
    since: Instant,
    has_ended: bool,
}

impl CountedRequest {
    /// Records the request's outcome and returns its duration.
    pub fn end(&mut self, outcome: RequestOutcome) -> Duration {
        let took = self.since.elapsed();
        self.route.count(self.method, outcome, took);
        self.has_ended = true;
        took
    }

    /// Returns the method's label, such as `GET`.
    pub fn method(&self) -> &'static str {
        method_name(self.method)
    }

    /// Returns the route's path template, such as `/v1/apps/{app}`, or `unmatched`.
    pub fn route(&self) -> &str {
        &self.route.template
    }
}

impl Drop for CountedRequest {
    fn drop(&mut self) {
        if !self.has_ended {
            self.end(RequestOutcome::ClientClosed);
        }
    }
}

fn method_name(method: usize) -> &'static str {
    const WORDS: [&str; METHODS.len()] =
        ["GET", "PUT", "POST", "PATCH", "DELETE", "HEAD", "OPTIONS"];
    WORDS.get(method).copied().unwrap_or(OTHER_METHOD)
}

struct Route {
    template: String,
    methods: [OnceLock<Box<MethodCounters>>; METHODS.len() + 1],
}

impl Route {
    fn new(template: &str) -> Self {
        Self { template: template.to_owned(), methods: Default::default() }
    }

    fn count(&self, method: usize, outcome: RequestOutcome, took: Duration) {
        let counters = self.methods[method].get_or_init(|| Box::new(MethodCounters::new(method)));
        counters.responses[outcome as usize].fetch_add(1, Ordering::Relaxed);
        counters.times.add_time(took);
    }

    fn methods(&self) -> impl Iterator<Item = &MethodCounters> {
        self.methods.iter().filter_map(OnceLock::get).map(Box::as_ref)
    }
}

/// The counters of one method of a route.
struct MethodCounters {
    method: usize,
    responses: [AtomicU64; RESPONSES.len()],
    times: Histogram,
}

impl MethodCounters {
    fn new(method: usize) -> Self {
        Self { method, responses: Default::default(), times: Histogram::new(BOUNDS) }
    }

    fn count(&self) -> u64 {
        self.responses.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    fn read(&self, route: &Route) -> Requests {
        let counts = self.responses.iter().map(|count| count.load(Ordering::Relaxed));
        Requests {
            route: route.template.clone(),
            method: method_name(self.method),
            outcomes: RESPONSES.into_iter().zip(counts).filter(|(_, count)| *count > 0).collect(),
            times: self.times.read(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_the_routers_templates_and_known_methods_only() {
        let traffic = Traffic::default();
        for method in ["GET", "GET", "BREW", "PROPFIND"] {
            let method = method.parse().expect("a method");
            traffic.begin(&method, Some("/v1/apps/{app}")).end(RequestOutcome::of(StatusCode::OK));
        }
        traffic.begin(&Method::GET, None).end(RequestOutcome::of(StatusCode::NOT_FOUND));
        let seen: Vec<_> =
            traffic.requests().into_iter().map(|r| (r.route, r.method, r.outcomes)).collect();
        let apps = "/v1/apps/{app}".to_owned();
        assert_eq!(
            seen,
            [
                (apps.clone(), "GET", vec![(RequestOutcome::Success, 2)]),
                (apps, OTHER_METHOD, vec![(RequestOutcome::Success, 2)]),
                (UNMATCHED.into(), "GET", vec![(RequestOutcome::ClientError, 1)]),
            ]
        );
    }

    #[test]
    fn labels_of_methods_are_their_names() {
        for (index, method) in METHODS.iter().enumerate() {
            assert_eq!(method_name(index), method.as_str());
        }
    }

    #[test]
    fn a_request_is_in_flight_until_it_has_ended() {
        let traffic = Traffic::default();
        let [mut completed, abandoned] = [(); 2].map(|()| traffic.begin(&Method::GET, Some("/")));
        assert_eq!(traffic.in_flight(), 2);
        completed.end(RequestOutcome::Success);
        drop(completed);
        assert_eq!(traffic.in_flight(), 1);
        drop(abandoned);
        assert_eq!(traffic.in_flight(), 0);
        let counts = vec![(RequestOutcome::Success, 1), (RequestOutcome::ClientClosed, 1)];
        assert_eq!(traffic.requests()[0].outcomes, counts);
    }
}
