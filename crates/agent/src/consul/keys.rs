//! Consul's routes for keys, transactions and sessions. The nodes implement them. The agent forwards
//! each request, and hides what it can of the nodes' failures:
//!
//! - A write is retried with an idempotency key, so an election neither fails it nor repeats it.
//! - A blocking query moves to another node, and fails only once no node can confirm its data. That
//!   failure is how the holder of a lock learns that it is cut off.
//! - Every temporary failure has the status 500. Any other status demotes a Patroni primary, and
//!   makes Vault step down.
//!
//! Nothing is cached, so no key is served stale unless the client asks for that.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Method, StatusCode, Uri};
use roster_client::{ApiResponse, Call, Client, Code, Error, new_idempotency_key, path};
use roster_util::limit_use::LimitUse;
use roster_util::single_flight::SingleFlight;
use roster_wire::consul::{INDEX, KNOWN_LEADER, LAST_CONTACT, Query};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::reads::query;
use super::rejection::{Rejection, bad_request, failed, outbox_is_full};
use super::shared_reads::SharedReads;
use crate::agent::Agent;
use crate::cache::Owner;
use crate::connections::Outbox;
use crate::datacenters::{Datacenters, HOME};
use crate::registrar::Registrar;

/// How long a request is retried. This outlasts an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(6);

/// Timeout of a request with all its retries. A silent node takes up to 4 s to notice, so a blocking
/// query fails within 13 s of a partition. Its session lasts at least 15 s longer than that, counting
/// the default lock delay.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(9);

/// Maximum time for which one request blocks on a node. The limit ensures that a dead connection is
/// detected.
const POLL_WAIT: Duration = Duration::from_secs(30);

/// Minimum time between two rounds of a blocking query, and before one fails. Patroni's replicas
/// repeat a failed query without a pause.
const ROUND_MIN: Duration = Duration::from_secs(1);

/// Maximum number of different queries that block on the nodes, each with a connection of its own.
/// Further queries read their keys once per [`ROUND_MIN`] instead.
const KEY_POLLS_MAX: usize = 1_024;

/// The parameters that are forwarded. The agent handles the others itself, or ignores them.
const FORWARDED: [&str; 8] =
    ["acquire", "cas", "flags", "keys", "raw", "recurse", "release", "separator"];

/// The paths of these routes begin with one of these.
const PREFIXES: [&str; 3] = ["/v1/kv/", "/v1/session/", "/v1/txn"];

struct Keys {
    datacenters: Arc<Datacenters>,
    /// One client per datacenter, in the same order as `datacenters`.
    clients: Vec<Client>,
    registrar: Arc<Registrar>,
    host_name: String,
    outbox: Arc<Outbox>,
    reads: SharedReads<Target, Result<Arc<ApiResponse>, Error>>,
    /// The blocking queries in flight to the nodes, by target and index. A result of `None` means
    /// that the query has failed or was not sent.
    polls: SingleFlight<(Target, u64), Option<Arc<ApiResponse>>>,
    poll_slots: Semaphore,
    /// True while there is no slot for further polls. Used to log only the transition.
    is_crowded: AtomicBool,
}

/// Where a request goes: the position of a datacenter, and a path with its query string.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Target {
    dc_index: usize,
    url: String,
}

pub(super) fn router(agent: &Agent, outbox: Arc<Outbox>) -> Router {
    let datacenters = agent.datacenters().clone();
    let keys = Arc::new(Keys {
        clients: datacenters.iter().map(|it| it.client.retrying_for(RETRY_TIMEOUT)).collect(),
        datacenters,
        registrar: agent.registrar().clone(),
        host_name: agent.settings().name.clone(),
        outbox,
        reads: SharedReads::default(),
        polls: SingleFlight::default(),
        poll_slots: Semaphore::new(KEY_POLLS_MAX),
        is_crowded: AtomicBool::new(false),
    });
    agent.metrics().limits.add(&keys, Keys::use_of_polls);
    Router::new()
        .route("/v1/kv/", get(read).put(no_key).delete(write))
        .route("/v1/kv/{*key}", get(read).put(write).delete(write))
        .route("/v1/txn", put(write))
        .route("/v1/session/create", put(create_session))
        .route("/v1/session/renew/{id}", put(write))
        .route("/v1/session/destroy/{id}", put(write))
        .route("/v1/session/info/{id}", get(read))
        .route("/v1/session/node/{*name}", get(read))
        .route("/v1/session/list", get(read))
        // `Uploads` has already limited the body.
        .layer(DefaultBodyLimit::disable())
        .with_state(keys)
}

/// Returns whether a request is for one of these routes.
pub(super) fn serves(uri: &Uri) -> bool {
    PREFIXES.iter().any(|prefix| uri.path().starts_with(prefix))
}

/// Gives a temporary failure the status 500.
pub(super) fn temporary_as_500((status, message): Rejection) -> Rejection {
    let is_temporary = status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error();
    (if is_temporary { StatusCode::INTERNAL_SERVER_ERROR } else { status }, message)
}

async fn no_key() -> Rejection {
    bad_request("the key must not be empty")
}

async fn read(
    State(keys): State<Arc<Keys>>,
    name: Option<Path<String>>,
    uri: Uri,
) -> Result<Response, Rejection> {
    let (query, target) = keys.target(&uri, name).await?;
    let began = Instant::now();
    let result = match query.index {
        0 => keys.read_now(&target).await,
        known => keys.read_change(&target, known, began + query.wait).await,
    };
    if result.is_err() && query.index != 0 {
        sleep_until(began + ROUND_MIN).await;
    }
    keys.respond(result)
}

async fn write(
    State(keys): State<Arc<Keys>>,
    name: Option<Path<String>>,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> Result<Response, Rejection> {
    let (_, target) = keys.target(&uri, name).await?;
    let call = if method == Method::DELETE { Call::delete } else { Call::put };
    keys.write(&target, call(target.url.clone()), body).await
}

async fn create_session(
    State(keys): State<Arc<Keys>>,
    uri: Uri,
    body: Bytes,
) -> Result<Response, Rejection> {
    let (_, target) = keys.target(&uri, None).await?;
    // The session may depend on this agent's session, or on a check that was just registered.
    keys.registrar.flush_all().await;
    keys.write(&target, Call::put(target.url.clone()).query("node", &keys.host_name), body).await
}

/// Returns false if the agent's token certainly has no session on this host.
pub(super) async fn may_have_sessions(agent: &Agent) -> bool {
    let Ok(url) = path(&["v1", "session", "node", &agent.settings().name]) else { return false };
    let response = agent.client().send(Call::get(url).relayed().without_retries()).await;
    // A node of version 0.1 responds with 500.
    !response.is_ok_and(|it| it.status != StatusCode::OK || it.body == "[]")
}

fn index_of(response: &ApiResponse) -> Option<u64> {
    response.headers.get(INDEX)?.to_str().ok()?.parse().ok()
}

/// Fails a request to the nodes that takes longer than [`REQUEST_TIMEOUT`].
async fn in_time(
    request: impl Future<Output = Result<Arc<ApiResponse>, Error>>,
) -> Result<Arc<ApiResponse>, Error> {
    let late = || format!("no response within {REQUEST_TIMEOUT:?}; a write may still take effect");
    timeout(REQUEST_TIMEOUT, request).await.unwrap_or_else(|_| Err(Error::Background(late())))
}

impl Keys {
    /// Parses a request. `name` is the last part of its path, if that is a key or an id.
    async fn target(
        &self,
        uri: &Uri,
        name: Option<Path<String>>,
    ) -> Result<(Query, Target), Rejection> {
        let (query, dc_index) = query(&self.datacenters, uri).await.map_err(temporary_as_500)?;
        let mut url = match name {
            // The name becomes one segment, so that no proxy can resolve a `..` in it.
            Some(Path(name)) => {
                let fixed = if uri.path().starts_with("/v1/kv/") { 2 } else { 3 };
                let segments = uri.path().split('/').skip(1).take(fixed).chain([name.as_str()]);
                path(&Vec::from_iter(segments)).map_err(bad_request)?
            }
            None => uri.path().to_owned(),
        };
        url.push('?');
        let start = url.len();
        let mut forwarded = form_urlencoded::Serializer::for_suffix(&mut url, start);
        let pairs = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
        forwarded.extend_pairs(pairs.filter(|(name, _)| FORWARDED.contains(&&**name)));
        forwarded.append_key_only(if query.is_stale && !query.is_consistent {
            "stale"
        } else {
            "consistent"
        });
        Ok((query, Target { dc_index, url }))
    }

    async fn write(&self, target: &Target, call: Call, body: Bytes) -> Result<Response, Rejection> {
        if target.dc_index != HOME {
            return Err(bad_request(
                "the agent cannot write to other datacenters; use an agent there",
            ));
        }
        let call = call.bytes(body).relayed();
        let call = call.idempotency_key(&new_idempotency_key()).map_err(failed)?;
        self.respond(in_time(async { self.clients[HOME].send(call).await.map(Arc::new) }).await)
    }

    /// Reads without blocking. The response reflects all writes made before the call.
    async fn read_now(&self, target: &Target) -> Result<Arc<ApiResponse>, Error> {
        let call = Call::get(target.url.clone()).relayed();
        let request = async || self.clients[target.dc_index].send(call).await.map(Arc::new);
        in_time(self.reads.get(target.clone(), request)).await
    }

    /// Reads once the index differs from `known`, or else at `until`.
    async fn read_change(
        self: &Arc<Self>,
        target: &Target,
        known: u64,
        until: Instant,
    ) -> Result<Arc<ApiResponse>, Error> {
        let is_final =
            |response: &ApiResponse| index_of(response) != Some(known) || until <= Instant::now();
        loop {
            let began = Instant::now();
            let wait = until.saturating_duration_since(began).min(POLL_WAIT);
            let start = || self.clone().poll(target.clone(), known, wait);
            let (poll, is_own) = self.polls.join_or_start((target.clone(), known), start);
            let polled =
                if is_own { poll.await } else { timeout_at(until, poll).await.ok().flatten() };
            match polled {
                Some(response) if !is_final(&response) => {}
                Some(response) if is_own => return Ok(response),
                // The node may have responded to a shared poll before this query arrived. If the
                // poll has failed, this read finds out whether another node can confirm the data.
                Some(_) | None => {
                    let response = self.read_now(target).await?;
                    if is_final(&response) {
                        return Ok(response);
                    }
                }
            }
            sleep_until(until.min(began + ROUND_MIN)).await;
        }
    }

    /// Sends a blocking query to one node.
    async fn poll(
        self: Arc<Self>,
        target: Target,
        known: u64,
        wait: Duration,
    ) -> Option<Arc<ApiResponse>> {
        let slot = self.poll_slots.try_acquire().ok();
        if !self.is_crowded.swap(slot.is_none(), Ordering::Relaxed) && slot.is_none() {
            tracing::warn!(
                limit = KEY_POLLS_MAX,
                "too many different blocking queries about keys; further ones see a change up to \
                 {ROUND_MIN:?} late. Watch a prefix instead of many keys"
            );
        }
        let _slot = slot?;
        // Rounded up, so that the node does not respond just before the client's wait is over.
        let call = Call::get(target.url)
            .query("index", known)
            .query("wait", format!("{}ms", wait.as_millis() + 1));
        let result =
            self.clients[target.dc_index].poll(call.relayed().without_retries(), wait).await;
        result
            .inspect_err(|error| tracing::debug!(%error, "a blocking query about keys failed"))
            .ok()
            .map(Arc::new)
    }

    /// Passes a node's response on, or converts the error.
    fn respond(&self, result: Result<Arc<ApiResponse>, Error>) -> Result<Response, Rejection> {
        let response = result.map_err(|why| self.rejection(why))?;
        let body = self
            .outbox
            .admit(response.body.clone())
            .ok_or_else(|| temporary_as_500(outbox_is_full()))?;
        let header = |name| response.headers.get(&name).map(|value| (name, value.clone()));
        let headers =
            [CONTENT_TYPE, INDEX, KNOWN_LEADER, LAST_CONTACT].into_iter().filter_map(header);
        let headers = HeaderMap::from_iter(headers);
        let status =
            StatusCode::from_u16(response.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Ok((status, headers, body).into_response())
    }

    fn rejection(&self, why: Error) -> Rejection {
        // A rejection of the host's token is an outage like any other, and so is an upgrade. Clients
        // would take its 409 for a failed transaction.
        let is_of_host = self.datacenters.home_cache().owner == Owner::Host;
        let is_outage = (is_of_host && why.is(Code::Unauthenticated)) || why.is(Code::NeedsUpgrade);
        match why {
            Error::Rejected(problem) if is_outage || problem.retryable => {
                (StatusCode::INTERNAL_SERVER_ERROR, format!("{}\n", problem.detail))
            }
            why => temporary_as_500(failed(why)),
        }
    }

    fn use_of_polls(&self) -> LimitUse {
        LimitUse {
            name: "key_queries",
            subject: "different blocking queries about keys".into(),
            used: (KEY_POLLS_MAX - self.poll_slots.available_permits()) as u64,
            max: KEY_POLLS_MAX as u64,
            remedy: format!(
                "Further ones see a change up to {ROUND_MIN:?} late. Watch a prefix instead of many keys"
            ),
        }
    }
}
