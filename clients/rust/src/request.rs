//! API calls and their failover from node to node.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, FutureExt, WeakShared};
use http::header::{
    ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue, IF_MATCH, IF_NONE_MATCH,
    RETRY_AFTER,
};
use http::{Method, StatusCode};
use http_body_util::Full;
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use roster_types::names::{InvalidName, Revision};
use roster_wire::error::Code;
use roster_wire::headers::{IDEMPOTENCY_KEY, NODE, REVISION};
use roster_wire::query::{Consistency, EventFilterParams, ReadParams};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use crate::backoff::Backoff;
use crate::connections::{HttpClients, Pooling, Response, next_chunk};
use crate::error::{Error, Outcome, Problem, tls_problem};
use crate::failures::Failures;
use crate::ring::LONG_POLL_WAIT;
use crate::timeouts::{RetryTimeout, Timeouts};
use crate::{Client, endpoints};

/// Maximum size of a response body. The largest page that nodes send is smaller.
const RESPONSE_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Maximum size of a problem document.
const PROBLEM_BYTES_MAX: usize = 64 * 1024;

pub(super) const MSGPACK: &str = "application/msgpack";
const PROBLEM: &str = "application/problem+json";

/// Minimum wait time to send when a lock request is retried. A wait time of 0 would remove the
/// session from the lock's queue.
const WAIT_MIN: Duration = Duration::from_millis(1);

/// Interval at which the client checks that a node is alive while that node holds a long poll open.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How often in a row a call is sent again because a node has overruled the rejection of its token.
/// More than once is needed only if a load balancer sends the call back to the node that rejects it.
const OVERRULES_MAX: usize = 3;

/// The running liveness checks, by node index. All long polls to a node share one check. The check
/// stops when no long poll to that node is left.
pub(super) type LivenessChecks = Mutex<BTreeMap<usize, WeakShared<BoxFuture<'static, Error>>>>;

/// Time that a connection must last to count as healthy. When a healthy connection breaks, the
/// client resets its backoff and its retry timeout.
pub(super) const HEALTHY_CONNECTION_MIN: Duration = Duration::from_secs(1);

/// Characters that are not escaped in a path segment. These are the unreserved characters defined
/// by RFC 3986.
const IN_SEGMENTS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Builds a URL path from segments, percent-encoding each segment. For example,
/// `path(&["v1", "apps", "a/b"])` returns `/v1/apps/a%2Fb`.
///
/// # Errors
/// Returns [`Error::Invalid`] if a segment is empty, `.` or `..`. Such segments cannot be
/// represented in a URL path.
pub fn path(segments: &[&str]) -> Result<String, Error> {
    let mut path = String::new();
    for segment in segments {
        if ["", ".", ".."].contains(segment) {
            return Err(Error::Invalid(format!("{segment:?} cannot be a segment of a URL path")));
        }
        path.push('/');
        path.extend(utf8_percent_encode(segment, IN_SEGMENTS));
    }
    Ok(path)
}

/// Parses the value of a query parameter as a name.
pub(super) fn name<N: FromStr<Err = InvalidName>>(parameter: &str, text: &str) -> Result<N, Error> {
    text.parse().map_err(|why| Error::Invalid(format!("invalid-{parameter}: {parameter} {why}")))
}

/// Joins `words` with commas into a single query parameter value. Returns no value if `words` is
/// empty.
pub(super) fn joined(words: &[String]) -> Vec<String> {
    if words.is_empty() { Vec::new() } else { vec![words.join(",")] }
}

/// Builds the query parameters that filter events in a watch or a history query.
pub(super) fn event_filter(
    apps: &[String],
    kinds: &[String],
    locks: &[String],
    elections: &[String],
) -> Result<EventFilterParams, Error> {
    Ok(EventFilterParams {
        app: apps.iter().map(|app| name("app", app)).collect::<Result<_, _>>()?,
        kind: joined(kinds),
        lock: locks.iter().map(|lock| name("lock", lock)).collect::<Result<_, _>>()?,
        election: elections.iter().map(|one| name("election", one)).collect::<Result<_, _>>()?,
        ..EventFilterParams::default()
    })
}

/// An API request. If an attempt may have taken effect, the request is retried only if it is
/// idempotent. These requests are idempotent: any GET; a PUT, PATCH or DELETE without a
/// precondition; and a POST with an idempotency key.
#[derive(Clone, Debug)]
pub struct Call {
    method: Method,
    path: String,
    query: Vec<(String, String)>,
    headers: HeaderMap,
    body: Option<Bytes>,
    idempotent: bool,
    /// Calls that are not idempotent always use [`Pooling::Unpooled`].
    pooling: Pooling,
    /// True if the node may hold the call open for a long time. The client then probes the node's
    /// `/livez` endpoint, and fails over if the node stops responding.
    checks_node: bool,
    /// True if the call opens a subscriber's watch, which must reach a node within its lease.
    subscribes: bool,
    timeouts: Option<Timeouts>,
    /// An error code that is never retried, even if the node marks it as retryable.
    no_retry_code: Option<Code>,
    is_retried: bool,
    /// True if only problem documents count as errors.
    is_relayed: bool,
}

impl Call {
    fn new(method: Method, path: String, idempotent: bool) -> Self {
        Self {
            method,
            path,
            query: Vec::new(),
            headers: HeaderMap::new(),
            body: None,
            idempotent,
            pooling: Pooling::Pooled,
            checks_node: false,
            subscribes: false,
            timeouts: None,
            no_retry_code: None,
            is_retried: true,
            is_relayed: false,
        }
    }

    /// Creates a GET request.
    pub fn get(path: String) -> Self {
        Self::new(Method::GET, path, true)
    }

    /// Creates a PUT request without a body.
    pub fn put(path: String) -> Self {
        Self::new(Method::PUT, path, true)
    }

    /// Creates a PATCH request for a JSON merge patch, which is idempotent.
    pub fn patch(path: String) -> Self {
        Self::new(Method::PATCH, path, true)
    }

    /// Creates a DELETE request.
    pub fn delete(path: String) -> Self {
        Self::new(Method::DELETE, path, true)
    }

    /// Creates a POST request. It is not idempotent without [`Call::idempotency_key`].
    pub fn post(path: String) -> Self {
        Self::new(Method::POST, path, false)
    }

    /// Adds a query parameter. The same name may be added more than once.
    #[must_use]
    pub fn query(mut self, name: &'static str, value: impl ToString) -> Self {
        self.query.push((name.into(), value.to_string()));
        self
    }

    /// Adds a group of query parameters from [`wire::query`](roster_wire::query).
    ///
    /// # Errors
    /// [`Error::Invalid`] if the value is not a struct of strings, numbers and lists of them.
    pub fn params(mut self, params: &impl Serialize) -> Result<Self, Error> {
        let query = serde_html_form::to_string(params)
            .map_err(|e| Error::Invalid(format!("cannot serialize the query: {e}")))?;
        self.query.extend(form_urlencoded::parse(query.as_bytes()).into_owned());
        Ok(self)
    }

    /// Sets a JSON body.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the value cannot be serialized, such as a map whose keys are not
    /// strings.
    pub fn json(mut self, body: &impl Serialize) -> Result<Self, Error> {
        let body = serde_json::to_vec(body)
            .map_err(|e| Error::Invalid(format!("cannot serialize the body as JSON: {e}")))?;
        self.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.body = Some(body.into());
        Ok(self)
    }

    /// Sets a body of arbitrary bytes, such as the value of a key.
    #[must_use]
    pub fn bytes(mut self, body: Bytes) -> Self {
        self.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        self.body = Some(body);
        self
    }

    /// Adds the precondition that the object was last changed at this revision (`If-Match`). The
    /// call is not retried if an attempt may have taken effect, because that attempt may have
    /// changed the object's revision.
    #[must_use]
    pub fn if_unchanged_since(mut self, revision: Revision) -> Self {
        let tag = HeaderValue::try_from(format!("\"r{revision}\""));
        // The conversion cannot fail: digits and quotes are valid in a header value.
        self.headers.extend(tag.ok().map(|tag| (IF_MATCH, tag)));
        self.not_idempotent()
    }

    /// Adds the precondition that the object does not exist yet (`If-None-Match: *`). Such a call
    /// is not retried after an unknown outcome.
    #[must_use]
    pub fn if_absent(mut self) -> Self {
        self.headers.insert(IF_NONE_MATCH, HeaderValue::from_static("*"));
        self.not_idempotent()
    }

    /// Adds an idempotency key, which makes a POST safe to retry. Within 10 minutes, the cluster
    /// executes at most one request with the same key.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the key is not a valid header value.
    pub fn idempotency_key(mut self, key: &str) -> Result<Self, Error> {
        let key = HeaderValue::from_str(key).map_err(|_| {
            Error::Invalid(format!("idempotency key {key:?} is not a valid header value"))
        })?;
        self.headers.insert(IDEMPOTENCY_KEY, key);
        self.idempotent = true;
        Ok(self)
    }

    /// Marks the call as idempotent.
    pub fn idempotent(mut self) -> Self {
        self.idempotent = true;
        self
    }

    /// Marks the call as not idempotent.
    pub fn not_idempotent(mut self) -> Self {
        self.idempotent = false;
        self
    }

    /// Disables retries for rejections with this code, for callers that have their own retry logic.
    #[must_use]
    pub fn not_retried_after(mut self, code: Code) -> Self {
        self.no_retry_code = Some(code);
        self
    }

    /// Disables all retries. If the call fails, the client's next call still goes to another node.
    #[must_use]
    pub fn without_retries(mut self) -> Self {
        self.is_retried = false;
        self
    }

    /// Returns a node's response whatever its status, unless it is a problem document. This is for
    /// relaying other registries' protocols, in which a 404 or a 409 can be a regular response.
    #[must_use]
    pub fn relayed(mut self) -> Self {
        self.is_relayed = true;
        self
    }

    fn accepts(&self, response: &Response) -> bool {
        let headers = response.headers();
        let is_problem = headers.get(CONTENT_TYPE).is_some_and(|kind| kind == PROBLEM);
        response.status().is_success()
            || (self.is_relayed && headers.contains_key(NODE) && !is_problem)
    }

    /// Makes this a stale read, which the node serves from its own memory.
    pub(super) fn stale(self) -> Result<Self, Error> {
        self.params(&ReadParams { consistency: Consistency::Stale, min_revision: None })
    }

    pub(super) fn accept(mut self, kind: &'static str) -> Self {
        self.headers.insert(ACCEPT, HeaderValue::from_static(kind));
        self
    }

    pub(super) fn on_new_connection(mut self) -> Self {
        self.pooling = Pooling::Unpooled;
        self
    }

    pub(super) fn on_new_pool(mut self) -> Self {
        if self.pooling == Pooling::Pooled {
            self.pooling = Pooling::NewPool;
        }
        self
    }

    pub(super) fn within(mut self, timeouts: Timeouts) -> Self {
        self.timeouts = Some(timeouts);
        self
    }

    fn request(&self, endpoint: &endpoints::Endpoint) -> Result<http::Request<Full<Bytes>>, Error> {
        let mut url = endpoint.url(&self.path);
        if !self.query.is_empty() {
            url.push(if self.path.contains('?') { '&' } else { '?' });
            url +=
                &form_urlencoded::Serializer::new(String::new()).extend_pairs(&self.query).finish();
        }
        let request = http::Request::builder().method(self.method.clone()).uri(url);
        let request = request.body(Full::new(self.body.clone().unwrap_or_default()));
        let mut request = request.map_err(|e| Error::Invalid(format!("invalid request: {e}")))?;
        *request.headers_mut() = self.headers.clone();
        Ok(request)
    }

    fn may_retry_after(&self, error: &Error) -> bool {
        match error.outcome() {
            _ if !self.is_retried => false,
            _ if self.no_retry_code.is_some() && error.code() == self.no_retry_code.as_ref() => {
                false
            }
            Outcome::Nothing => error.is_retryable(),
            Outcome::Unknown => error.is_retryable() && self.idempotent,
        }
    }
}

/// A successful response.
#[derive(Clone, Debug)]
pub struct ApiResponse {
    /// The HTTP status: 2xx, unless the call is [relayed](Call::relayed).
    pub status: u16,
    /// The revision in the `Roster-Revision` header, if any.
    pub revision: Option<Revision>,
    /// All headers of the response.
    pub headers: HeaderMap,
    /// The body as received, at most 256 MiB.
    pub body: Bytes,
    is_msgpack: bool,
    endpoint: String,
}

impl ApiResponse {
    /// Parses the body as JSON.
    ///
    /// # Errors
    /// [`Error::NotRoster`] if the body does not match `T`. This does not mean that the request
    /// failed: if it was a write, it has taken effect.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|e| self.invalid_response(e.to_string()))
    }

    /// Parses the body as MessagePack or JSON, according to its content type.
    pub(super) fn json_or_msgpack<T: DeserializeOwned>(&self) -> Result<T, Error> {
        if self.is_msgpack {
            rmp_serde::from_slice(&self.body)
                .map_err(|e| self.invalid_response(format!("invalid MessagePack: {e}")))
        } else {
            self.json()
        }
    }

    pub(super) fn invalid_response(&self, detail: String) -> Error {
        let endpoint = self.endpoint.clone();
        Error::NotRoster { endpoint, detail, outcome: Outcome::Unknown }
    }
}

impl Client {
    /// Sends a call, trying one node after another until the call succeeds or fails with an error
    /// that is not retryable. Gives up once every node has been tried and `Options::retry_timeout`
    /// has passed.
    ///
    /// # Errors
    /// If a node returns an error that all other nodes would also return, the call fails
    /// immediately with that error. If a node rejects the token, each other node is asked once
    /// whether it accepts the token, and the call continues on the first that does.
    ///
    /// If the call fails on every node, returns the most informative error, with a summary of the
    /// other errors. For example, an error response from a node is preferred over a connection
    /// error.
    ///
    /// Use [`Error::outcome`] to check whether any attempt may have taken effect.
    pub fn send(&self, call: Call) -> BoxFuture<'_, Result<ApiResponse, Error>> {
        // Box the future. Otherwise it would be compiled again in every crate that awaits it, and
        // embedded in every future that awaits it.
        Box::pin(self.send_with_failover(call))
    }

    async fn send_with_failover(&self, mut call: Call) -> Result<ApiResponse, Error> {
        if self.is_stale {
            call.query.retain(|(name, _)| !["consistency", "heartbeats"].contains(&name.as_str()));
            call = call.stale()?;
        }
        let timeouts = self.timeouts_of(&call);
        let mut failover = Failover::new(self, timeouts);
        loop {
            let begin = failover.begin_attempt();
            let error = tokio::select! {
                biased;
                result = self.send_to(failover.at, &call, begin, timeouts.attempt) => match result {
                    Ok(response) => {
                        self.record_response();
                        return Ok(response);
                    }
                    Err(error) => error,
                },
                silence = self.wait_until_unresponsive(failover.at), if call.checks_node => silence,
            };
            // If a connection has died, the idle ones probably have, too. A failure to connect says
            // nothing about them, and an overloaded node may accept no new one for a while.
            if matches!(error, Error::NoResponse { outcome: Outcome::Unknown, .. }) {
                call = call.on_new_pool();
            }
            failover.failed(&call, error).await?;
        }
    }

    /// Opens a subscriber's watch on the first node that accepts it. Returns that node's index and
    /// the streaming response.
    pub(super) async fn subscribe(&self, call: Call) -> Result<(usize, Response), Error> {
        let call = if self.is_stale { call.stale()? } else { call };
        let call = Call { subscribes: true, ..call.idempotent().on_new_connection() };
        let mut failover = Failover::new(self, self.timeouts_of(&call));
        loop {
            let begin = failover.begin_attempt();
            match self.open_within(begin, failover.at, &call).await {
                Ok(response) => {
                    self.record_response();
                    return Ok((failover.at, response));
                }
                Err(error) => failover.failed(&call, error).await?,
            }
        }
    }

    /// Sends a DELETE call. The argument `unknown` is the error code that means the object does not
    /// exist, such as `unknown-session`. That error counts as success if an earlier attempt may
    /// have deleted the object.
    pub(super) async fn delete(&self, call: Call, unknown: Code) -> Result<(), Error> {
        match self.send(call).await {
            Err(error) if error.code() == Some(&unknown) && error.outcome() == Outcome::Unknown => {
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Sends a long poll, or another read that a node may hold open for up to `wait`. The usual
    /// timeouts are extended by `wait`. If the node hangs during the wait, the client fails over to
    /// another node.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn poll(&self, call: Call, wait: Duration) -> Result<ApiResponse, Error> {
        self.poll_patiently(Call { checks_node: true, ..call }, wait).await
    }

    /// Like [`Client::poll`], but without liveness checks, so a node that hangs is noticed only
    /// when the call times out. This reduces the load on the node, because the checks would open a
    /// new connection every 2 s.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn poll_patiently(&self, call: Call, wait: Duration) -> Result<ApiResponse, Error> {
        let Timeouts { failover, attempt, total } = self.timeouts();
        let timeouts = Timeouts { failover: failover + wait, attempt: attempt + wait, total };
        self.send(call.within(timeouts)).await
    }

    /// Sends a long poll: a call that a node may hold open for up to `wait`.
    ///
    /// The closure `call` builds the request for each attempt. Its argument is the time left to
    /// wait, which is 0 only if `wait` is 0. The request must be idempotent, because it is sent
    /// again whenever the connection breaks or [`LONG_POLL_WAIT`] has elapsed.
    ///
    /// If `checks_node` is true, the client probes the node's `/livez` endpoint during the wait,
    /// and keeps using that node for as long as it responds.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub(super) fn send_waiting<'a>(
        &'a self,
        wait: Duration,
        checks_node: bool,
        call: &'a (dyn Fn(Duration) -> Result<Call, Error> + Sync),
    ) -> BoxFuture<'a, Result<ApiResponse, Error>> {
        Box::pin(self.wait_with_failover(wait, checks_node, call))
    }

    async fn wait_with_failover(
        &self,
        wait: Duration,
        checks_node: bool,
        call: &(dyn Fn(Duration) -> Result<Call, Error> + Sync),
    ) -> Result<ApiResponse, Error> {
        let begun = Instant::now();
        let until = begun + wait;
        let mut failover = Failover::new(self, self.timeouts());
        // The first attempt uses `begun` as the current time, so that it asks for exactly `wait`
        // even if this thread is delayed.
        let mut first = Some(begun);
        loop {
            let sent_at = first.take().unwrap_or_else(Instant::now);
            let left = until.saturating_duration_since(sent_at).max(wait.min(WAIT_MIN));
            let begin = left.min(LONG_POLL_WAIT) + failover.begin_attempt();
            let call = Call { checks_node, ..call(left)?.idempotent().on_new_connection() };
            let attempt = self.send_to(failover.at, &call, begin, left + self.options.call_timeout);
            let (error, was_healthy) = tokio::select! {
                result = attempt => match result {
                    Ok(response) => {
                        self.record_response();
                        return Ok(response);
                    }
                    Err(error) => (error, sent_at.elapsed() > HEALTHY_CONNECTION_MIN),
                },
                silence = self.wait_until_unresponsive(failover.at), if checks_node => {
                    (silence, false)
                }
            };
            if error.is(Code::LockHeld) {
                // `lock-held` normally means that the wait has timed out. But the cluster also
                // removes a waiter from the queue when it notices that the connection of an earlier
                // attempt broke. If that may be the cause and time is left, ask again.
                if !failover.unknown || Instant::now() >= until {
                    return Err(error);
                }
                failover.unknown = false;
                continue;
            }
            if was_healthy && sent_at < until {
                failover.reset();
                let was_sent = matches!(error, Error::NoResponse { outcome: Outcome::Unknown, .. });
                if checks_node && was_sent {
                    // Retry on the same node, which is known to be alive. Another node might hang,
                    // and a waiter loses its place in a lock's queue 2 s after a disconnect.
                    failover.unknown = true;
                    continue;
                }
            }
            failover.failed(&call, error).await?;
        }
    }

    /// Waits until the node stops responding to `/livez`, and returns the error.
    async fn wait_until_unresponsive(&self, at: usize) -> Error {
        let check = {
            let mut checks = self.liveness_checks.lock();
            let running = checks.get(&at).and_then(WeakShared::upgrade);
            running.filter(|check| check.peek().is_none()).unwrap_or_else(|| {
                let check = self.clone().check_liveness(at).boxed().shared();
                checks.extend(check.downgrade().map(|weak| (at, weak)));
                check
            })
        };
        check.await
    }

    async fn check_liveness(self, at: usize) -> Error {
        let live = Call::get("/livez".into()).on_new_connection();
        let limit = self.timeouts().failover.min(LIVENESS_CHECK_INTERVAL);
        loop {
            sleep(LIVENESS_CHECK_INTERVAL).await;
            // Any response, even an error, shows that the process is running.
            if let Err(error @ Error::NoResponse { .. }) = self.open_within(limit, at, &live).await
            {
                return error.with_outcome(Outcome::Unknown);
            }
        }
    }

    /// Returns the timeouts for a call. The shorter failover timeout applies only to idempotent
    /// calls, because other calls cannot be retried on another node after they have been sent.
    fn timeouts_of(&self, call: &Call) -> Timeouts {
        let timeouts = call.timeouts.unwrap_or_else(|| self.timeouts());
        if call.idempotent { timeouts } else { Timeouts { failover: timeouts.attempt, ..timeouts } }
    }

    /// Extends an attempt's timeout, up to the call timeout, while the nodes are overloaded. That
    /// allows as much time for the response as for the connection.
    pub(super) fn allowing_for_load(&self, limit: Duration) -> Duration {
        limit.max((self.connections.http().patience() * 2).min(self.options.call_timeout))
    }

    /// Sends a call to one node. `begin` is the timeout for the response headers, `limit` the
    /// timeout for the whole response.
    pub(super) async fn send_to(
        &self,
        at: usize,
        call: &Call,
        begin: Duration,
        limit: Duration,
    ) -> Result<ApiResponse, Error> {
        let endpoint = &self.endpoints.get(at);
        let limit = self.allowing_for_load(limit);
        let exchange = async {
            let mut response = self.open_within(begin, at, call).await?;
            let status = response.status().as_u16();
            let revision = number(response.headers(), REVISION.as_str()).map(Revision);
            let kind = response.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
            let is_msgpack = kind.is_some_and(|kind| kind.starts_with(MSGPACK));
            let headers = std::mem::take(response.headers_mut());
            let body = read(endpoint, response, RESPONSE_BYTES_MAX).await?;
            Ok(ApiResponse {
                status,
                revision,
                headers,
                body,
                is_msgpack,
                endpoint: endpoint.to_string(),
            })
        };
        match timeout(limit, exchange).await {
            Ok(result) => result,
            Err(_) => Err(no_response_within(endpoint, limit)),
        }
    }

    /// Sends a call to one node and waits up to `limit` for the headers of a successful response.
    ///
    /// While a rejection of the token stands, the node must first overrule it. Otherwise a node that
    /// is cut off, and has not heard of a revocation, would still serve stale reads.
    pub(super) async fn open_within(
        &self,
        limit: Duration,
        at: usize,
        call: &Call,
    ) -> Result<Response, Error> {
        let endpoint = &self.endpoints.get(at);
        let limit = self.allowing_for_load(limit);
        if self.authorization.is_rejected() {
            self.confirm_token(endpoint, limit).await?;
        }
        let late = |_| Err(no_response_within(endpoint, limit));
        let sent = Instant::now();
        let response = timeout(limit, self.open(endpoint, call)).await.unwrap_or_else(late)?;
        self.connections.http().record_response(sent.elapsed());
        Ok(response)
    }

    /// Sends a call to one node. If the node rejects the token and the token file now contains a
    /// different one, retries the call with the new token.
    pub(super) async fn open(
        &self,
        endpoint: &endpoints::Endpoint,
        call: &Call,
    ) -> Result<Response, Error> {
        let token = self.authorization.header();
        let mut response = self.send_trusted(endpoint, call, token.clone()).await?;
        if response.status() == StatusCode::UNAUTHORIZED
            && self.authorization.read_again(token.as_ref())
        {
            response = self.send_trusted(endpoint, call, self.authorization.header()).await?;
        }
        if call.accepts(&response) {
            return Ok(response);
        }
        Err(rejection(endpoint, response).await)
    }

    /// Sends a call. If the node's certificate is not trusted and the CA file has changed, retries
    /// the call with the new CAs. That is safe, since the failed handshake sent no request.
    async fn send_trusted(
        &self,
        endpoint: &endpoints::Endpoint,
        call: &Call,
        token: Option<HeaderValue>,
    ) -> Result<Response, Error> {
        let http = self.connections.http();
        match self.send_once(&http, endpoint, call, token.clone()).await {
            Err(Error::Untrusted { .. }) if self.connections.read_again(&http) => {
                self.send_once(&self.connections.http(), endpoint, call, token).await
            }
            result => result,
        }
    }

    async fn send_once(
        &self,
        http: &HttpClients,
        endpoint: &endpoints::Endpoint,
        call: &Call,
        token: Option<HeaderValue>,
    ) -> Result<Response, Error> {
        let mut request = call.request(endpoint)?;
        request.headers_mut().extend(token.map(|token| (AUTHORIZATION, token)));
        let pooling = if call.idempotent { call.pooling } else { Pooling::Unpooled };
        http.send(request, pooling, call.checks_node).await.map_err(|e| {
            tls_problem(endpoint, &e, self.options.ca_file.as_deref())
                .unwrap_or_else(|| Error::no_response(endpoint, &e))
        })
    }
}

/// The state of one call as it fails over from node to node.
struct Failover<'a> {
    client: &'a Client,
    timeouts: Timeouts,
    /// Index of the node to try next.
    at: usize,
    retry_timeout: RetryTimeout,
    backoff: Backoff,
    failures: Failures,
    /// True if an earlier attempt may have taken effect.
    unknown: bool,
    /// The nodes that were given only the short failover timeout, instead of the full call timeout,
    /// when the client last tried them.
    hurried: Vec<usize>,
    /// How often a node has overruled the rejection of this call's token.
    overrules: usize,
}

impl<'a> Failover<'a> {
    fn new(client: &'a Client, timeouts: Timeouts) -> Self {
        let count = client.endpoints.count();
        Self {
            client,
            timeouts,
            at: client.endpoints.current(),
            retry_timeout: RetryTimeout::new(count, timeouts, Instant::now()),
            backoff: Backoff::new(client.endpoints.node_count(), &client.options),
            failures: Failures::new(count),
            unknown: false,
            hurried: Vec::new(),
            overrules: 0,
        }
    }

    /// Resets the retry timeout and the backoff. Called after a node has held a long poll open,
    /// because this shows that the node is working.
    fn reset(&mut self) {
        let count = self.client.endpoints.count();
        self.retry_timeout = RetryTimeout::new(count, self.timeouts, Instant::now());
        self.backoff.reset();
        self.overrules = 0;
        self.client.endpoints.record_response();
    }

    /// Starts an attempt, and returns how long to wait for the response headers.
    fn begin_attempt(&mut self) -> Duration {
        let is_alone = self.failures.is_alone(self.at);
        let limit = self.retry_timeout.begin_attempt(Instant::now(), is_alone);
        self.hurried.retain(|at| *at != self.at);
        self.hurried.extend((limit < self.timeouts.attempt).then_some(self.at));
        limit
    }

    /// Returns the index of a node to try once more before the call gives up.
    ///
    /// To fail over quickly, an attempt may use a shortened timeout. That timeout can expire before
    /// the node is able to report why it cannot serve the call. Such a node is therefore tried
    /// again if all other nodes are unreachable.
    fn last_chance(&self) -> Option<usize> {
        let is_owed = |at: &usize| self.failures.is_silent(*at) && self.failures.is_alone(*at);
        self.hurried.iter().copied().find(is_owed)
    }

    /// Handles a failed attempt. Either moves on to the next node after a pause, or gives up and
    /// returns an error that summarizes all attempts.
    async fn failed(&mut self, call: &Call, error: Error) -> Result<(), Error> {
        // A request whose token was rejected had no effect, so any call may be sent again.
        if error.is(Code::Unauthenticated)
            && let Some(other) = self.client.overrule(self.at, self.timeouts.failover).await
            && self.overrules < OVERRULES_MAX
        {
            self.overrules += 1;
            self.at = other;
            return Ok(());
        }
        let endpoints = &self.client.endpoints;
        let may_retry = call.may_retry_after(&error);
        self.unknown |= error.outcome() == Outcome::Unknown;
        self.failures.record(self.at, &error);
        let is_long_poll = call.checks_node && call.method == Method::GET;
        self.client.failed(self.at, &error, call.subscribes || is_long_poll);
        if error.is_retryable() {
            // Prefer another node from now on, even if this call gives up: the next call may
            // succeed there.
            endpoints.fail_over_from(self.at);
        }
        let pause = self.backoff.next(error.retry_after());
        if may_retry && !self.failures.are_all_untrusted() {
            if !self.retry_timeout.is_over(Instant::now() + pause) {
                sleep(pause).await;
                self.at = endpoints.after(self.at);
                return Ok(());
            }
            if let Some(at) = self.last_chance() {
                self.at = at;
                return Ok(());
            }
        }
        let error =
            if may_retry { self.failures.most_informative(endpoints, error) } else { error };
        Err(match (&call.method, self.unknown) {
            (&Method::GET, _) => error.with_outcome(Outcome::Nothing),
            (_, true) => error.with_outcome(Outcome::Unknown),
            (_, false) => error,
        })
    }
}

pub(super) fn no_response_within(endpoint: &dyn Display, limit: Duration) -> Error {
    // Round the limit to milliseconds for the message.
    let limit = Duration::from_millis(u64::try_from(limit.as_millis()).unwrap_or(u64::MAX));
    Error::NoResponse {
        is_closed: false,
        endpoint: endpoint.to_string(),
        detail: format!("no response within {}", humantime::format_duration(limit)),
        outcome: Outcome::Unknown,
    }
}

async fn rejection(endpoint: &endpoints::Endpoint, response: Response) -> Error {
    let status = response.status();
    if status.is_redirection() || status == StatusCode::SWITCHING_PROTOCOLS {
        return Error::NotRoster {
            endpoint: endpoint.to_string(),
            detail: format!("unexpected redirect: {status}"),
            outcome: Outcome::Unknown,
        };
    }
    let retry_after = number(response.headers(), RETRY_AFTER.as_str()).map(Duration::from_secs);
    match read(endpoint, response, PROBLEM_BYTES_MAX).await {
        Ok(body) => Error::Rejected(Box::new(Problem::parse(status, retry_after, &body))),
        Err(error) => error,
    }
}

async fn read(
    endpoint: &endpoints::Endpoint,
    mut response: Response,
    bytes_max: usize,
) -> Result<Bytes, Error> {
    let mut body = BytesMut::new();
    while let Some(chunk) =
        next_chunk(&mut response).await.map_err(|e| Error::no_response(endpoint, &e))?
    {
        if body.len() + chunk.len() > bytes_max {
            return Err(Error::NotRoster {
                endpoint: endpoint.to_string(),
                detail: format!("the response exceeds the limit of {bytes_max} bytes"),
                outcome: Outcome::Unknown,
            });
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.freeze())
}

fn number(headers: &HeaderMap, name: &str) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_segment_of_a_path_stays_one_segment() {
        let made = path(&["v1", "apps", "a/b c%", "10.0.0.1:8719", "应"]).expect("a path");
        assert_eq!(made, "/v1/apps/a%2Fb%20c%25/10.0.0.1%3A8719/%E5%BA%94");
        for wrong in ["", ".", ".."] {
            assert!(matches!(path(&["v1", wrong]), Err(Error::Invalid(_))), "{wrong:?}");
        }
    }
}
