//! Forwards two kinds of Consul queries to the nodes: queries about all services, and queries about
//! the cluster itself. Serving them from the cache would require watching every app.
//!
//! Identical concurrent queries share one request to the nodes. While the nodes are unreachable,
//! clients get the last cached response to the same query.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use bytes::Bytes;
use http::Uri;
use parking_lot::Mutex;
use roster_client::{Call, Client, Code, Error, Problem, path};
use roster_util::limit_use::LimitUse;
use roster_util::single_flight::{Flight, SingleFlight};
use roster_wire::consul::{INDEX, KNOWN_LEADER, LAST_CONTACT, Query};
use roster_world::wall_ms;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::grace;
use super::reads::{self, query};
use super::rejection::{Rejection, bad_request, failed};
use super::shared_reads::SharedReads;
use crate::cache::{Cache, Owner};
use crate::connections::Outbox;
use crate::datacenters::{Datacenter, Datacenters};
use crate::limits::LimitMeters;
use crate::store::{RESPONSES, Store};
use crate::tasks::Tasks;

const PATHS: [&str; 5] = [
    "/v1/agent/members",
    "/v1/catalog/services",
    "/v1/catalog/nodes",
    "/v1/status/leader",
    "/v1/status/peers",
];

/// The routes that list health checks by status. A request for any other status is treated as a
/// request for `unknown`, which always returns an empty list.
const STATE_PATHS: [&str; 5] = [
    "/v1/health/state/any",
    "/v1/health/state/passing",
    "/v1/health/state/critical",
    "/v1/health/state/warning",
    "/v1/health/state/unknown",
];

/// How long to retry the nodes before falling back to a cached response.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum time that a blocking query waits. The limit ensures that a dead connection is detected.
/// Consul clients retry a query that ends early, because Consul itself may end queries early.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// How long a blocking query waits while the nodes are unreachable.
const WAIT_WITHOUT_NODES: Duration = Duration::from_secs(2);

/// Maximum number of distinct blocking queries that are open on the nodes, where they count against
/// a token that many agents may share. Further queries block in the agent until it is their turn, or
/// until their wait is over.
const POLLS_MAX: usize = 128;

/// Maximum number of cached responses about individual hosts (nodes, in Consul's terms). Those that
/// a node has least recently confirmed are evicted.
const CACHED_HOSTS_MAX: usize = 256;

/// The path and the index of a blocking query, and whether it is `consistent`.
type PollKey = (String, u64, bool);

struct Relays {
    datacenters: Arc<Datacenters>,
    /// One relay per datacenter, in the same order as `datacenters`.
    all: Vec<Arc<Relay>>,
    outbox: Arc<Outbox>,
}

struct Relay {
    client: Client,
    cache: Arc<Cache>,
    /// The last response for each path.
    cached: Mutex<BTreeMap<String, Relayed>>,
    changed: Arc<Notify>,
    /// The blocking queries in flight to the nodes.
    polls: SingleFlight<PollKey, Result<Relayed, Error>>,
    /// Limits `polls` to [`POLLS_MAX`] open requests.
    poll_slots: Semaphore,
    /// True while blocking queries have to wait for a slot. Used to log only the transition.
    is_crowded: AtomicBool,
    /// The non-blocking requests, keyed by path and `consistent` flag.
    requests: SharedReads<(String, bool), Result<Relayed, Error>>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Relayed {
    body: Bytes,
    index: Option<u64>,
    /// When the data was last known to be current, in Unix milliseconds.
    current_at_ms: u64,
    has_leader: bool,
}

pub(super) fn router(
    datacenters: Arc<Datacenters>,
    store: &Arc<Store>,
    tasks: &Tasks,
    meters: &LimitMeters,
    outbox: Arc<Outbox>,
) -> Router {
    let relay = |Datacenter { client, cache }: &Datacenter| {
        let file = RESPONSES.of(cache.remote.as_deref());
        let relay = Arc::new(Relay {
            client: client.retrying_for(RETRY_TIMEOUT),
            cache: cache.clone(),
            cached: Mutex::new(store.load(&file)),
            changed: Arc::default(),
            polls: SingleFlight::default(),
            poll_slots: Semaphore::new(POLLS_MAX),
            is_crowded: AtomicBool::new(false),
            requests: SharedReads::default(),
        });
        meters.add(&relay, Relay::use_of_polls);
        let persisted = relay.clone();
        store.persist(tasks, file, relay.changed.clone(), move || persisted.cached.lock().clone());
        relay
    };
    let all = datacenters.iter().map(relay).collect();
    let route = |router: Router<_>, path: &'static str| {
        router.route(path, get(move |State(relays), uri| read(relays, path, uri)))
    };
    let of_node = |kind| get(move |State(relays), Path(name), uri| node(relays, kind, name, uri));
    PATHS
        .into_iter()
        .fold(Router::new(), route)
        .route("/v1/health/state/{state}", get(checks))
        .route("/v1/catalog/node/{*name}", of_node("catalog"))
        .route("/v1/health/node/{*name}", of_node("health"))
        .route("/v1/catalog/datacenters", get(list_datacenters))
        .with_state(Arc::new(Relays { datacenters, all, outbox }))
}

/// Lists the local and remote datacenters. The agent builds this list, because the nodes do not
/// know about other datacenters.
async fn list_datacenters(
    State(relays): State<Arc<Relays>>,
    uri: Uri,
) -> Result<Response, Rejection> {
    query(&relays.datacenters, &uri).await?;
    let home = reads::datacenter(relays.datacenters.home_cache()).await?;
    let remotes = relays.datacenters.remotes().map(|(name, _)| name).filter(|it| *it != home);
    Ok(Json(Vec::from_iter([home.as_str()].into_iter().chain(remotes))).into_response())
}

async fn node(
    relays: Arc<Relays>,
    kind: &str,
    name: String,
    uri: Uri,
) -> Result<Response, Rejection> {
    read(relays, &path(&["v1", kind, "node", &name]).map_err(bad_request)?, uri).await
}

async fn checks(
    State(relays): State<Arc<Relays>>,
    Path(state): Path<String>,
    uri: Uri,
) -> Result<Response, Rejection> {
    let [.., other] = STATE_PATHS;
    let wanted = format!("/v1/health/state/{}", state.to_lowercase());
    let path = STATE_PATHS.into_iter().find(|it| *it == wanted).unwrap_or(other);
    read(relays, path, uri).await
}

async fn read(relays: Arc<Relays>, path: &str, uri: Uri) -> Result<Response, Rejection> {
    let (Query { index, wait, is_consistent, .. }, dc_index) =
        query(&relays.datacenters, &uri).await?;
    let relay = &relays.all[dc_index];
    let wait = if wait.is_zero() { WAIT_MAX } else { wait.min(WAIT_MAX) };
    let cached = || relay.cached.lock().get(path).cloned();
    let response = match relay.poll(path, index, is_consistent, wait) {
        None => relay.request(path, is_consistent).await,
        Some((poll, true)) => poll.await,
        Some((mut poll, false)) => match timeout(wait, &mut poll).await {
            Ok(response) => response,
            Err(_) => match cached().filter(|it| it.index == Some(index)) {
                Some(same) => Ok(same),
                // The shared query may have a much longer wait than this client's.
                None => relay.request(path, is_consistent).await,
            },
        },
    };
    // A rejection of the host's token is an outage like any other.
    let is_outage = |problem: &Problem| {
        problem.status >= 500
            || problem.retryable
            || (problem.code == Code::Unauthenticated && relay.cache.owner == Owner::Host)
    };
    let response = match response {
        Ok(response) => response,
        Err(Error::Rejected(problem)) if !is_outage(&problem) => {
            // Drop the cached response, so that data the token can no longer read is not served
            // during an outage.
            if relay.cached.lock().remove(path).is_some() {
                relay.changed.notify_one();
            }
            return Err(failed(Error::Rejected(problem)));
        }
        Err(why) => {
            let stale = cached().filter(|_| !is_consistent).ok_or_else(|| failed(why))?;
            if stale.index == Some(index) {
                sleep(wait.min(WAIT_WITHOUT_NODES)).await;
            }
            Relayed { has_leader: false, ..stale }
        }
    };
    let age = Duration::from_millis(wall_ms().saturating_sub(response.current_at_ms));
    reads::respond(
        &relays.outbox,
        grace::complete(&relay.cache, path, is_consistent, response.body).await,
        response.index,
        (!response.has_leader).then_some(age),
    )
}

impl Relay {
    /// Sends the nodes a blocking query, which waits for a change after `index`. If an identical
    /// query is already in flight, shares that query instead. Returns the query and whether it was
    /// newly started, or `None` if the request should not block.
    fn poll(
        self: &Arc<Self>,
        path: &str,
        index: u64,
        is_consistent: bool,
        wait: Duration,
    ) -> Option<(Flight<Result<Relayed, Error>>, bool)> {
        let key = (path.to_owned(), index, is_consistent);
        if index == 0 {
            return None;
        }
        let start = || self.clone().fetch(path.into(), Some((index, wait)), is_consistent);
        Some(self.polls.join_or_start(key, start))
    }

    async fn poll_slot(&self) -> Option<SemaphorePermit<'_>> {
        let is_crowded = self.poll_slots.available_permits() == 0;
        if !self.is_crowded.swap(is_crowded, Ordering::Relaxed) && is_crowded {
            tracing::warn!(
                limit = POLLS_MAX,
                "too many different blocking queries about all services or about hosts; further \
                 ones may see a change up to {WAIT_MAX:?} late. Query single services instead"
            );
        }
        self.poll_slots.acquire().await.ok()
    }

    /// Fetches `path` from the nodes. The response reflects all writes made before the call.
    async fn request(self: &Arc<Self>, path: &str, is_consistent: bool) -> Result<Relayed, Error> {
        let fetch = || self.clone().fetch(path.into(), None, is_consistent);
        self.requests.get((path.to_owned(), is_consistent), fetch).await
    }

    /// Sends one request to the nodes and caches the response.
    ///
    /// Only the query parameters `consistent`, `index` and `wait` are forwarded. The other
    /// parameters do not affect the response.
    ///
    /// In particular, `stale` is not forwarded, because the query could then be stuck waiting on a
    /// partitioned node. When there is no leader, nodes return stale data even without that
    /// parameter.
    async fn fetch(
        self: Arc<Self>,
        path: String,
        blocks: Option<(u64, Duration)>,
        is_consistent: bool,
    ) -> Result<Relayed, Error> {
        let call = Call::get(path.clone()).query("consistent", is_consistent);
        let response = match blocks {
            Some((index, wait)) => {
                let until = Instant::now() + wait;
                // Without a slot, the wait is over, so the request does not block on the node.
                let _slot = timeout_at(until, self.poll_slot()).await;
                loop {
                    let left = until.saturating_duration_since(Instant::now());
                    let wait = format!("{}ms", left.as_millis().max(1));
                    let call = call.clone().query("index", index).query("wait", wait);
                    tokio::select! {
                        response = self.client.poll(call, left) => break response?,
                        () = self.cache.moved.notified() => {}
                    }
                }
            }
            None => self.client.poll(call, Duration::ZERO).await?,
        };
        let header = |name| response.headers.get(name).and_then(|value| value.to_str().ok());
        let number = |name| header(name).and_then(|text| text.parse::<u64>().ok());
        let response = Relayed {
            index: number(INDEX),
            current_at_ms: wall_ms().saturating_sub(number(LAST_CONTACT).unwrap_or(0)),
            has_leader: header(KNOWN_LEADER) != Some("false"),
            body: response.body.clone(),
        };
        // Traefik waits here for any change and then reads each service only once, so those reads
        // must not return a stale list.
        self.cache.invalidate();
        let wakes = blocks.is_some_and(|(index, _)| Some(index) != response.index);
        if wakes && !self.cache.catch_up().await {
            return Err(Error::Background("the cache has not received the change yet".into()));
        }
        self.remember(path, response.clone());
        Ok(response)
    }

    /// Caches a response, and evicts the oldest one about a host if there are too many.
    fn remember(&self, path: String, response: Relayed) {
        let mut cached = self.cached.lock();
        let body = response.body.clone();
        if cached.insert(path, response).is_none_or(|old| old.body != body) {
            self.changed.notify_one();
        }
        let is_of_host = |path: &str| !PATHS.contains(&path) && !STATE_PATHS.contains(&path);
        let of_hosts = || cached.iter().filter(|(path, _)| is_of_host(path));
        if of_hosts().count() > CACHED_HOSTS_MAX
            && let Some((oldest, _)) = of_hosts().min_by_key(|(_, it)| it.current_at_ms)
        {
            let oldest = oldest.clone();
            cached.remove(&oldest);
        }
    }

    fn use_of_polls(&self) -> LimitUse {
        LimitUse {
            name: "relayed_queries",
            subject: "different blocking queries about all services or about hosts".into(),
            used: (POLLS_MAX - self.poll_slots.available_permits()) as u64,
            max: POLLS_MAX as u64,
            remedy: format!(
                "Further ones see a change up to {WAIT_MAX:?} late. Query single services instead"
            ),
        }
    }
}
