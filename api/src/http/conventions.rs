//! The middleware that wraps all routes. It adds the common response headers (node, term, revision,
//! request id), writes the body of every error, counts requests, attaches the request id to log
//! lines, and logs failures. Every heartbeat passes through here, and each layer costs several
//! allocations, so this is one function instead of a stack of layers.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::body::Body;
use axum::extract::{MatchedPath, Request};
use axum::response::Response;
use futures::future::BoxFuture;
use http::header::{CONNECTION, CONTENT_TYPE, HOST, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderMap, StatusCode};
use roster_registry::names::{NodeId, Revision};
use roster_registry::version::Version;
use roster_wire::error::Code;
use roster_wire::headers::{CONSISTENCY, NODE, REQUEST_ID, REVISION, TERM};
use roster_world::wall_ms;
use tracing::{Instrument, Span};

use crate::error::ApiError;
use crate::http::budget::Budget;
use crate::http::class::Class;
use crate::http::failure_log::FailureLog;
use crate::http::in_flight::InFlight;
use crate::http::in_use::InUse;
use crate::http::options::{ApiOptions, Authentication};
use crate::http::retry_after::RetryAfter;
use crate::http::traffic::{AccessIssue, CountedRequest, RequestOutcome, Traffic};
use crate::registry::{Consistency, Health, Unavailable};

/// Maximum length in bytes of a client-supplied request id. The node generates its own id if the
/// client's id is longer or is not printable.
const REQUEST_ID_BYTES_MAX: usize = 128;

/// The version of the state that a request has read.
#[derive(Clone, Copy)]
struct StateRead {
    revision: Revision,
    consistency: Consistency,
    /// True if the read fell back to stale data because this node knows no leader.
    is_fallback: bool,
}

tokio::task_local! {
    /// The revision of the state that the current request read most recently.
    ///
    /// Every response, even a 404, reports this revision, because the client may start a watch from
    /// there. If the response reported the node's newest revision instead, the watch would miss any
    /// changes applied between the read and the response.
    static STATE_READ: Cell<Option<StateRead>>;
}

/// Records the revision and the consistency of the current request's read. Both are sent as
/// response headers, including on errors, unless the handler sets these headers itself.
pub(crate) fn record_read(version: &Version, consistency: Consistency) {
    let state_read = StateRead { revision: version.revision(), consistency, is_fallback: false };
    // `try_with` fails if a watch reads the state after its response headers were sent. That is
    // harmless, since the revision is only needed for those headers.
    let _ = STATE_READ.try_with(|read| read.set(Some(state_read)));
}

/// Records that the current request fell back to stale data because this node knows no leader.
pub(crate) fn record_stale_fallback() {
    let mark = |read| StateRead { is_fallback: true, ..read };
    let _ = STATE_READ.try_with(|read| read.set(read.get().map(mark)));
}

/// The state of the middleware that adds common headers and error bodies, and counts and logs
/// requests.
pub(crate) struct Conventions {
    registry: Arc<dyn Health>,
    traffic: Traffic,
    needs_tokens: bool,
    /// The value of the header [`NODE`].
    node: HeaderValue,
    ids: RequestIds,
    retry_after: RetryAfter,
    failures: FailureLog,
    rejections: Budget,
}

impl Conventions {
    pub fn new(registry: Arc<dyn Health>, options: &ApiOptions) -> Self {
        let id = registry.response_header().node;
        Self {
            registry,
            traffic: options.traffic.clone(),
            needs_tokens: options.authentication == Authentication::Required,
            node: id.into(),
            ids: RequestIds::new(id),
            retry_after: RetryAfter::new(),
            failures: FailureLog::default(),
            rejections: Budget::for_rejections(),
        }
    }
}

/// Runs `handler` inside the middleware that all routes share, which adds the common headers and
/// error bodies, and counts and logs the request.
pub(crate) async fn apply(
    conventions: &Conventions,
    class: Class,
    mut request: Request,
    handler: impl FnOnce(Request) -> BoxFuture<'static, Response>,
) -> Response {
    let template = request.extensions().get::<MatchedPath>().map(MatchedPath::as_str);
    let mut counted = conventions.traffic.begin(request.method(), template);
    let request_id = conventions.ids.of(request.headers());
    let in_flight = InFlight::new(&request, class);
    request.extensions_mut().insert(class);
    request.extensions_mut().insert(in_flight.clone());
    if !conventions.needs_tokens {
        accept_without_token(&mut request);
    }

    let handler = async move { (handler(request).await, STATE_READ.with(Cell::get)) };
    let (mut response, state_read) =
        STATE_READ.scope(Cell::new(None), handler).instrument(span(class, &request_id)).await;

    let is_in_budget = in_flight.respond(&mut response);
    finish(&mut response, &request_id, &mut counted, class, state_read, conventions);
    response.headers_mut().insert(REQUEST_ID, request_id);
    if !is_in_budget {
        in_flight.respond_otherwise(&mut response, &conventions.rejections);
    }
    response
}

/// Accepts a request on a node that does not require tokens. Marks the request's connection as in
/// use, so that the server does not close it as an unused connection.
fn accept_without_token(request: &mut Request) {
    if let Some(in_use) = request.extensions().get::<InUse>() {
        in_use.set();
    }
    // HTTP/2 requests have the host in their URI and no `Host` header. Add the header, because the
    // check against cross-site requests reads it.
    if let Some(host) = request.uri().authority()
        && !request.headers().contains_key(HOST)
        && let Ok(host) = HeaderValue::try_from(host.as_str())
    {
        request.headers_mut().insert(HOST, host);
    }
}

/// Creates the span that adds the request id to all log lines of a request. On high-traffic routes
/// such as heartbeats, the span is only enabled at debug level, because creating it costs more than
/// renewing a lease.
fn span(class: Class, request_id: &HeaderValue) -> Span {
    let id = || request_id.to_str().unwrap_or_default();
    if class.is_frequent {
        tracing::debug_span!(target: ACCESS, "request", request_id = id())
    } else {
        tracing::info_span!(target: ACCESS, "request", request_id = id())
    }
}

/// The `tracing` target for the access log. Use it with `--log` to select per-request log lines.
const ACCESS: &str = "roster::access";

/// Finishes a response: records it in the metrics and the log, and adds the common headers. If the
/// response is an error, also renders its body.
fn finish(
    response: &mut Response,
    request_id: &HeaderValue,
    counted: &mut CountedRequest,
    class: Class,
    state_read: Option<StateRead>,
    conventions: &Conventions,
) {
    let took = counted.end(RequestOutcome::of(response.status()));
    let response_header = conventions.registry.response_header();
    let error = response.extensions_mut().remove::<ApiError>();
    let read_at = state_read.map_or(response_header.applied, |read| read.revision);
    let revision = error.as_ref().and_then(ApiError::revision).unwrap_or(read_at);
    let headers = response.headers_mut();
    headers.entry(REVISION).or_insert_with(|| revision.0.into());
    if let Some(StateRead { consistency, .. }) = state_read {
        headers.insert(CONSISTENCY, HeaderValue::from_static(consistency.as_str()));
    }
    // Close the connection if this node has no leader. A client that reaches all nodes through one
    // name picks a node only when it connects, so this lets it try another.
    let is_no_leader = |error: &ApiError| *error.code() == Code::NoLeader;
    let is_rejected_read = error.as_ref().is_some_and(is_no_leader) && counted.method() == "GET";
    if is_rejected_read || state_read.is_some_and(|read| read.is_fallback) {
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
    headers.insert(NODE, conventions.node.clone());
    headers.insert(TERM, response_header.term.into());
    let id = || request_id.to_str().unwrap_or_default();
    tracing::debug!(
        target: ACCESS,
        request_id = id(),
        method = counted.method(),
        route = counted.route(),
        status = response.status().as_u16(),
        seconds = took.as_secs_f64(),
        revision = revision.0,
        "request completed"
    );
    let Some(error) = error else { return };
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    if error.is_temporary() {
        headers.insert(RETRY_AFTER, conventions.retry_after.next().into());
    }
    if error.status() == StatusCode::UNAUTHORIZED {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        // This node may be wrong about the token. Behind a load balancer, a client gets away from
        // it only with a new connection.
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
    if *error.code() == Code::RateLimited {
        conventions.traffic.record_over_quota(&error);
    }
    if let Some(denial) = error.denial() {
        record_denial(
            &conventions.traffic,
            denial,
            Some(id()),
            (counted.method(), counted.route()),
        );
    }
    if !class.is_health_check {
        conventions.failures.log(&error, id(), counted.route(), &response_header);
    }
    if class.fails_with_500 && error.is_retryable() {
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    }
    let body = error.body(response.status(), id(), conventions.registry.leader(), revision);
    *response.body_mut() = Body::from(body);
}

/// Counts and logs a request that was denied because of a missing token or grant. The middleware
/// calls this for error responses. A handler must call it directly if it denies only some items of
/// a batch.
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
    registry: &dyn Health,
    limit: usize,
    retry_after: &RetryAfter,
) -> Vec<u8> {
    let why = format!(
        "this node has reached its limit of {limit} open connections (--max-connections); try \
         another node or try again later"
    );
    let error = ApiError::from(Unavailable::Overloaded(why));
    let status = error.status();
    let response_header = registry.response_header();
    let body = error.body(status, "-", registry.leader(), response_header.applied);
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
        Self { prefix: format!("{node}-{:x}-", wall_ms()), count: AtomicU64::new(1) }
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
