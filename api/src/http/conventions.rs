//! The middleware that wraps all routes. It adds the common response headers (node, term, revision,
//! request id), writes the body of every error, counts requests, attaches the request id to log
//! lines, and logs failures. Every heartbeat passes through here, so for speed this is one
//! hand-written tower layer instead of a stack of generic ones.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::thread::LocalKey;

use axum::Router;
use axum::body::Body;
use axum::extract::{MatchedPath, Request};
use axum::response::Response;
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderMap, Method, StatusCode};
use roster_registry::names::{NodeId, Revision};
use roster_storage::version::Version;
use tower::{Layer, Service};
use tracing::Span;

use crate::error::ApiError;
use crate::http::budget::Budget;
use crate::http::in_flight::InFlight;
use crate::http::retry_after::RetryAfter;
use crate::http::traffic::{AccessIssue, Begun, RequestOutcome, RouteCounter, Traffic};
use crate::registry::{Consistency, Registry, ResponseHeader, Unavailable};
use crate::wire::scalar::unix_ms;

pub(crate) const REVISION: HeaderName = HeaderName::from_static("roster-revision");
pub(crate) const CONSISTENCY: HeaderName = HeaderName::from_static("roster-consistency");
const NODE: HeaderName = HeaderName::from_static("roster-node");
const TERM: HeaderName = HeaderName::from_static("roster-term");
const REQUEST_ID: HeaderName = HeaderName::from_static("request-id");

/// Maximum length of a client's own request id, which is echoed if it is printable.
const REQUEST_ID_BYTES_MAX: usize = 128;

/// Maximum number of log lines per second about failed requests. Without a limit, a cluster that
/// has no leader would log thousands of refused heartbeats per second.
const LINES_PER_SECOND_MAX: u64 = 10;

/// Routes of health checks. Their 5xx answers are not logged as failures.
const PROBES: [&str; 2] = ["/readyz", "/livez"];

/// The version of the state that a request has read.
#[derive(Clone, Copy)]
struct StateRead {
    revision: Revision,
    consistency: Consistency,
}

tokio::task_local! {
    /// The version of the state that the current request read most recently. Every response, even a
    /// 404, reports this revision and not the node's newest one. Otherwise a client that starts a
    /// watch at the reported revision would miss the entries that the node applied between the read
    /// and the response.
    static STATE_READ: Cell<Option<StateRead>>;
}

/// Records the revision of the state that the current request reads, and the consistency of the
/// read. Both become headers of the answer or error, unless the handler sets others.
pub(crate) fn record_read(version: &Version, consistency: Consistency) {
    let state_read = StateRead { revision: version.revision(), consistency };
    // `try_with` fails if a watch reads the state after its response headers were sent. That is
    // harmless, since the revision is only needed for those headers.
    let _ = STATE_READ.try_with(|read| read.set(Some(state_read)));
}

/// A cached number together with its formatted header value.
type NumberHeader = RefCell<(u64, HeaderValue)>;

thread_local! {
    static LAST_REVISION: NumberHeader = RefCell::new((0, 0.into()));
    static LAST_TERM: NumberHeader = RefCell::new((0, 0.into()));
}

/// Returns the value of the header [`REVISION`].
pub(crate) fn revision_header(revision: Revision) -> HeaderValue {
    number_header(&LAST_REVISION, revision.0)
}

/// Formats a number as a header value. Reuses the value cached in `last` if the number is
/// unchanged, which saves two allocations.
fn number_header(last: &'static LocalKey<NumberHeader>, number: u64) -> HeaderValue {
    last.with_borrow_mut(|last| {
        if last.0 != number {
            *last = (number, number.into());
        }
        last.1.clone()
    })
}

/// The state of the middleware that adds common headers and error bodies, and counts and logs
/// requests.
pub(crate) struct Conventions {
    registry: Arc<dyn Registry>,
    traffic: Traffic,
    /// The value of the header [`NODE`].
    node: HeaderValue,
    ids: RequestIds,
    retry_after: RetryAfter,
    failures: FailureLog,
    refusals: Budget,
}

impl Conventions {
    pub fn new(registry: Arc<dyn Registry>, traffic: Traffic) -> Self {
        let id = registry.response_header().node;
        let (node, ids) = (id.into(), RequestIds::new(id));
        let (failures, refusals) = (FailureLog::default(), Budget::for_refusals());
        Self { registry, traffic, node, ids, retry_after: RetryAfter::new(), failures, refusals }
    }

    /// Wraps all routes in this middleware.
    pub fn wrap(self: Arc<Self>, routes: Router) -> Router {
        routes.layer(CommonHeadersLayer(self))
    }
}

#[derive(Clone)]
struct CommonHeadersLayer(Arc<Conventions>);

impl<S> Layer<S> for CommonHeadersLayer {
    type Service = CommonHeaders<S>;

    fn layer(&self, inner: S) -> CommonHeaders<S> {
        // The router calls this once for each route.
        CommonHeaders { inner, route_context: RouteContext::new(self.0.clone()) }
    }
}

/// State shared by all requests to one route.
pub(crate) struct RouteContext {
    conventions: Arc<Conventions>,
    counter: RouteCounter,
}

impl RouteContext {
    pub fn new(conventions: Arc<Conventions>) -> Arc<Self> {
        let counter = conventions.traffic.route_counter();
        Arc::new(Self { conventions, counter })
    }

    /// Starts a request. `template` is the path of the matched route, such as `/v1/apps/{app}`.
    pub fn begin(
        self: &Arc<Self>,
        method: &Method,
        headers: &HeaderMap,
        template: Option<&str>,
    ) -> ActiveRequest {
        let request_id = self.conventions.ids.of(headers);
        let begun = self.counter.begin(method, template);
        let span = span(&self.counter, &request_id);
        let route_context = self.clone();
        ActiveRequest {
            request_id,
            route_context,
            begun: Some(begun),
            state_read: None,
            in_flight: None,
            span,
        }
    }
}

#[derive(Clone)]
struct CommonHeaders<S> {
    inner: S,
    route_context: Arc<RouteContext>,
}

impl<S> Service<Request> for CommonHeaders<S>
where
    S: Service<Request, Response = Response>,
    S::Future: Unpin,
{
    type Response = Response;
    type Error = S::Error;
    type Future = ResponseFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request) -> Self::Future {
        let template = request.extensions().get::<MatchedPath>().map(MatchedPath::as_str);
        let mut active_request =
            self.route_context.begin(request.method(), request.headers(), template);
        let in_flight = InFlight::new(&request, template);
        request.extensions_mut().insert(in_flight.clone());
        active_request.in_flight = Some(in_flight);
        active_request.respond_with(|| self.inner.call(request))
    }
}

/// Creates the span that adds the request id to all log lines of a request. On high-traffic routes
/// such as heartbeats, the span is only enabled at debug level, because creating it costs more than
/// renewing a lease.
fn span(counter: &RouteCounter, request_id: &HeaderValue) -> Span {
    let id = || request_id.to_str().unwrap_or_default();
    match counter.is_frequent() {
        true => tracing::debug_span!(target: ACCESS, "request", request_id = id()),
        false => tracing::info_span!(target: ACCESS, "request", request_id = id()),
    }
}

/// The `tracing` target of per-request log lines, by which `--log` can select them.
const ACCESS: &str = "roster::access";

/// The target of audit log lines: requests refused for a missing token or grant, and actions of
/// operators that the event history does not record.
pub const AUDIT: &str = "roster::audit";

/// A request being served.
pub(crate) struct ActiveRequest {
    request_id: HeaderValue,
    route_context: Arc<RouteContext>,
    /// The request's method and start time, for the metrics; `None` once the request is answered.
    begun: Option<Begun>,
    state_read: Option<StateRead>,
    in_flight: Option<InFlight>,
    span: Span,
}

impl ActiveRequest {
    /// Wraps the future of the inner service, whose answer gets the common headers.
    pub fn respond_with<F>(self, inner: impl FnOnce() -> F) -> ResponseFuture<F> {
        ResponseFuture { inner: self.span.in_scope(inner), active_request: self }
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        if let Some(begun) = self.begun {
            self.route_context.counter.end(begun, RequestOutcome::ClientClosed);
        }
    }
}

/// The future of an answer with the common headers.
pub struct ResponseFuture<F> {
    inner: F,
    active_request: ActiveRequest,
}

impl<F, E> Future for ResponseFuture<F>
where
    F: Future<Output = Result<Response, E>> + Unpin,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self {
            inner,
            active_request:
                ActiveRequest { request_id, route_context, begun, state_read, in_flight, span },
        } = &mut *self;
        let polled = STATE_READ.sync_scope(Cell::new(*state_read), || {
            let polled = span.in_scope(|| Pin::new(inner).poll(context));
            *state_read = STATE_READ.with(Cell::get);
            polled
        });
        let mut response = ready!(polled)?;
        let not_counted = in_flight.take().filter(|in_flight| !in_flight.answer(&mut response));
        if let Some(begun) = begun.take() {
            finish(&mut response, request_id, begun, *state_read, route_context);
            let request_id = std::mem::replace(request_id, HeaderValue::from_static("-"));
            response.headers_mut().insert(REQUEST_ID, request_id);
        }
        if let Some(in_flight) = not_counted {
            in_flight.answer_otherwise(&mut response, &route_context.conventions.refusals);
        }
        Poll::Ready(Ok(response))
    }
}

fn finish(
    response: &mut Response,
    request_id: &HeaderValue,
    begun: Begun,
    state_read: Option<StateRead>,
    route_context: &RouteContext,
) {
    let RouteContext { conventions, counter } = route_context;
    let took = counter.end(begun, RequestOutcome::of(response.status()));
    let response_header = conventions.registry.response_header();
    let error = response.extensions_mut().remove::<ApiError>();
    let read_at = state_read.map_or(response_header.applied, |read| read.revision);
    let revision = error.as_ref().and_then(ApiError::revision).unwrap_or(read_at);
    let headers = response.headers_mut();
    headers.entry(REVISION).or_insert_with(|| revision_header(revision));
    if let Some(StateRead { consistency, .. }) = state_read {
        headers.insert(CONSISTENCY, HeaderValue::from_static(consistency.as_str()));
    }
    headers.insert(NODE, conventions.node.clone());
    headers.insert(TERM, number_header(&LAST_TERM, response_header.term));
    let id = || request_id.to_str().unwrap_or_default();
    tracing::debug!(
        target: ACCESS,
        request_id = id(),
        method = begun.method(),
        route = counter.route(),
        status = response.status().as_u16(),
        seconds = took.as_secs_f64(),
        revision = revision.0,
        "request answered"
    );
    let Some(error) = error else { return };
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    if error.is_temporary() {
        headers.insert(RETRY_AFTER, conventions.retry_after.next().into());
    }
    if error.status() == StatusCode::UNAUTHORIZED {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    if let Some(denial) = error.denial() {
        record_denial(&conventions.traffic, denial, Some(id()), (begun.method(), counter.route()));
    }
    conventions.failures.log(&error, id(), counter.route(), &response_header);
    let body = error.body(id(), conventions.registry.leader(), revision);
    *response.body_mut() = Body::from(body);
}

/// Counts and logs a request that was refused for a missing token or grant. The middleware does so
/// for errors. A handler must do it if it refuses only some items of a batch.
pub(crate) fn record_denial(
    traffic: &Traffic,
    denial: &ApiError,
    request_id: Option<&str>,
    method_and_route: (&str, &str),
) {
    traffic.count_access(match denial.status() {
        StatusCode::UNAUTHORIZED => AccessIssue::Unauthenticated,
        _ => AccessIssue::Forbidden,
    });
    traffic.denials().log_denial(denial, request_id, method_and_route);
}

/// Renders the raw HTTP/1 response for a connection that exceeds `--max-connections`. The caller
/// sends the response and closes the connection.
pub(crate) fn too_many_connections(
    registry: &dyn Registry,
    limit: usize,
    retry_after: &RetryAfter,
) -> Vec<u8> {
    let why = format!(
        "{limit} connections are open to this node, its limit (--max-connections); try another node or \
         try again later"
    );
    let error = ApiError::from(Unavailable::Overloaded(why));
    let (status, response_header) = (error.status(), registry.response_header());
    let body = error.body("-", registry.leader(), response_header.applied);
    let head = format!(
        "HTTP/1.1 {status}\r\ncontent-type: application/problem+json\r\nroster-node: {}\r\n\
         retry-after: {}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        response_header.node,
        retry_after.next(),
        body.len()
    );
    [head.into_bytes(), body].concat()
}

/// Generates ids for requests that have no usable `Request-Id` header. An id consists of the node's
/// id, the node's start time and a counter.
pub(crate) struct RequestIds {
    prefix: String,
    count: AtomicU64,
}

impl RequestIds {
    pub fn new(node: NodeId) -> Self {
        Self { prefix: format!("{node}-{:x}-", unix_ms()), count: AtomicU64::new(1) }
    }

    fn of(&self, headers: &HeaderMap) -> HeaderValue {
        match headers.get(REQUEST_ID) {
            Some(id) if is_sane(id.as_bytes()) => id.clone(),
            Some(_) | None => self.next(),
        }
    }

    fn next(&self) -> HeaderValue {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let id = [&self.prefix, itoa::Buffer::new().format(count)].concat();
        HeaderValue::try_from(id).unwrap_or(HeaderValue::from_static("-"))
    }
}

fn is_sane(id: &[u8]) -> bool {
    (1..=REQUEST_ID_BYTES_MAX).contains(&id.len()) && id.iter().all(u8::is_ascii_graphic)
}

/// Logs failed or refused requests, at most [`LINES_PER_SECOND_MAX`] lines per second. The next
/// line says how many were omitted.
#[derive(Default)]
pub(crate) struct FailureLog {
    second: AtomicU64,
    logged: AtomicU64,
    suppressed_lines: AtomicU64,
}

impl FailureLog {
    fn log(&self, error: &ApiError, request_id: &str, route: &str, header: &ResponseHeader) {
        if !error.status().is_server_error() || PROBES.contains(&route) {
            return;
        }
        let Some(suppressed_lines) = self.admit(unix_ms() / 1_000) else { return };
        let suppressed_lines = Some(suppressed_lines).filter(|count| *count > 0);
        let status = error.status().as_u16();
        let (code, detail, outcome) = (error.code(), error.detail(), error.outcome());
        let (term, revision) = (header.term, header.applied.0);
        tracing::warn!(
            request_id,
            route,
            status,
            code,
            outcome,
            term,
            revision,
            suppressed_lines,
            "request failed: {detail}"
        );
    }

    /// Logs a request that was refused for a missing token or grant.
    fn log_denial(
        &self,
        error: &ApiError,
        request_id: Option<&str>,
        (method, route): (&str, &str),
    ) {
        let Some(suppressed_lines) = self.admit(unix_ms() / 1_000) else { return };
        let suppressed_lines = Some(suppressed_lines).filter(|count| *count > 0);
        let client = error.client().map(tracing::field::display);
        let code = error.code();
        tracing::warn!(
            target: AUDIT,
            request_id,
            client,
            method,
            route,
            code,
            suppressed_lines,
            "request refused: {}",
            error.detail()
        );
    }

    /// Applies the rate limit to one log line. Returns `None` if the line must be dropped, or else
    /// the number of lines dropped since the last logged one.
    fn admit(&self, second: u64) -> Option<u64> {
        if self.second.swap(second, Ordering::Relaxed) != second {
            self.logged.store(0, Ordering::Relaxed);
        }
        if self.logged.fetch_add(1, Ordering::Relaxed) < LINES_PER_SECOND_MAX {
            return Some(self.suppressed_lines.swap(0, Ordering::Relaxed));
        }
        self.suppressed_lines.fetch_add(1, Ordering::Relaxed);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_logged_up_to_the_limit_with_the_number_omitted() {
        let failures = FailureLog::default();
        let logged = (0..1_000).filter_map(|_| failures.admit(7)).count();
        assert_eq!(logged as u64, LINES_PER_SECOND_MAX);
        assert_eq!(failures.admit(8), Some(1_000 - LINES_PER_SECOND_MAX));
        assert_eq!(failures.admit(8), Some(0));
    }
}
