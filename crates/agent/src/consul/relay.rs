//! Reads about all services and about the cluster, which the nodes answer: the cache would have to
//! follow every app for them. Equal queries at the same time are one to the nodes. While no node answers, a
//! client gets the last response to the same question.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared, WeakShared};
use http::Uri;
use parking_lot::Mutex;
use roster_client::{Call, Client, Error, path};
use roster_wire::consul::{INDEX, KNOWN_LEADER, LAST_CONTACT, Query};
use roster_world::wall_ms;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::reads::{self, query};
use super::{Rejection, bad_request, failed};
use crate::Agent;
use crate::cache::Cache;
use crate::connections::Outbox;
use crate::datacenters::Datacenter;
use crate::store::RESPONSES;

const PATHS: [&str; 5] = [
    "/v1/agent/members",
    "/v1/catalog/services",
    "/v1/catalog/nodes",
    "/v1/status/leader",
    "/v1/status/peers",
];

/// The lists of checks. The last is empty, and stands for every other status.
const STATE_PATHS: [&str; 4] = [
    "/v1/health/state/any",
    "/v1/health/state/passing",
    "/v1/health/state/critical",
    "/v1/health/state/warning",
];

/// Time for which the nodes are tried before an old response is given.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);

/// Longest wait of a blocking query, so that a dead connection is noticed. Consul's may end early,
/// too, and its clients then ask again.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The wait of a blocking query while no node answers.
const WAIT_WITHOUT_NODES: Duration = Duration::from_secs(2);

/// Maximum number of different blocking queries at the nodes, beyond which they do not block.
const POLLS_MAX: usize = 32;

/// Maximum number of last answers beyond which those about a node are not kept.
const KEPT_MAX: usize = 64;

type Asking = BoxFuture<'static, Result<Relayed, Error>>;

/// The path and the index of a blocking query, and whether it is `consistent`.
type Question = (String, u64, bool);

struct Relays {
    agent: Agent,
    /// By the place of their datacentre.
    all: Vec<Arc<Relay>>,
    outbox: Arc<Outbox>,
}

struct Relay {
    client: Client,
    cache: Arc<Cache>,
    /// The last response for each path.
    kept: Mutex<BTreeMap<String, Relayed>>,
    changed: Arc<Notify>,
    /// The blocking queries at the nodes.
    polls: Mutex<BTreeMap<Question, WeakShared<Asking>>>,
    /// The other requests, by their path and whether they are `consistent`.
    requests: Mutex<BTreeMap<(String, bool), Arc<Requests>>>,
}

/// Equal requests, which go to the nodes one at a time.
#[derive(Default)]
struct Requests {
    begun: AtomicU64,
    /// The number and the response of the last one.
    last: tokio::sync::Mutex<Option<(u64, Result<Relayed, Error>)>>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Relayed {
    body: Bytes,
    index: Option<u64>,
    /// The wall clock when it was current, in milliseconds since 1970.
    current_at_ms: u64,
    has_leader: bool,
}

pub(super) fn router(agent: &Agent, outbox: Arc<Outbox>) -> Router {
    let relay = |Datacenter { client, cache }: &Datacenter| {
        let file = RESPONSES.of(cache.remote.as_deref());
        let relay = Arc::new(Relay {
            client: client.retrying_for(RETRY_TIMEOUT),
            cache: cache.clone(),
            kept: Mutex::new(agent.0.store.recall(&file)),
            changed: Arc::default(),
            polls: Mutex::default(),
            requests: Mutex::default(),
        });
        let keeping = relay.clone();
        agent.keep(file, relay.changed.clone(), move |_| keeping.kept.lock().clone());
        relay
    };
    let all = agent.0.datacenters.iter().map(relay).collect();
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
        .route("/v1/catalog/datacenters", get(datacenters))
        .with_state(Arc::new(Relays { agent: agent.clone(), all, outbox }))
}

/// The nodes know nothing of other datacentres.
async fn datacenters(State(relays): State<Arc<Relays>>, uri: Uri) -> Result<Response, Rejection> {
    query(&relays.agent, &uri).await?;
    let home = reads::datacenter(&relays.agent).await?;
    let remotes =
        relays.agent.0.datacenters.remotes().map(|(name, _)| name).filter(|it| *it != home);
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
    let (Query { index, wait, is_consistent, .. }, place) = query(&relays.agent, &uri).await?;
    let relay = &relays.all[place];
    let wait = if wait.is_zero() { WAIT_MAX } else { wait.min(WAIT_MAX) };
    let kept = || relay.kept.lock().get(path).cloned();
    let response = match relay.poll(path, index, is_consistent, wait) {
        None => relay.request(path, is_consistent).await,
        Some((poll, true)) => poll.await,
        Some((mut poll, false)) => match timeout(wait, &mut poll).await {
            Ok(response) => response,
            Err(_) => match kept().filter(|it| it.index == Some(index)) {
                Some(same) => Ok(same),
                None => poll.await,
            },
        },
    };
    let response = match response {
        Ok(response) => response,
        Err(Error::Rejected(problem)) if problem.status < 500 && !problem.retryable => {
            // What the token may no longer read is not given in an outage either.
            if relay.kept.lock().remove(path).is_some() {
                relay.changed.notify_one();
            }
            return Err(failed(Error::Rejected(problem)));
        }
        Err(why) => {
            let old = kept().filter(|_| !is_consistent).ok_or_else(|| failed(why))?;
            if old.index == Some(index) {
                sleep(wait.min(WAIT_WITHOUT_NODES)).await;
            }
            Relayed { has_leader: false, ..old }
        }
    };
    let age = Duration::from_millis(wall_ms().saturating_sub(response.current_at_ms));
    reads::respond(
        &relays.outbox,
        response.body,
        response.index,
        (!response.has_leader).then_some(age),
    )
}

impl Relay {
    /// Returns the query that waits at the nodes for a change after `index`, and whether it is a new one.
    /// `None` if the client's query is not to block.
    fn poll(
        self: &Arc<Self>,
        path: &str,
        index: u64,
        is_consistent: bool,
        wait: Duration,
    ) -> Option<(Shared<Asking>, bool)> {
        let mut polls = self.polls.lock();
        let key = (path.into(), index, is_consistent);
        polls.retain(|_, poll| poll.upgrade().is_some_and(|it| it.peek().is_none()));
        if let Some(running) = polls.get(&key).and_then(WeakShared::upgrade) {
            return Some((running, false));
        }
        if index == 0 || polls.len() >= POLLS_MAX {
            return None;
        }
        let poll =
            self.clone().ask(path.into(), Some((index, wait)), is_consistent).boxed().shared();
        polls.extend(poll.downgrade().map(|weak| (key, weak)));
        Some((poll, true))
    }

    /// Returns the response to a request that has begun after this call, and so has all earlier writes.
    async fn request(self: &Arc<Self>, path: &str, is_consistent: bool) -> Result<Relayed, Error> {
        let requests = {
            let mut all = self.requests.lock();
            all.retain(|_, requests| Arc::strong_count(requests) > 1);
            all.entry((path.into(), is_consistent)).or_default().clone()
        };
        let next = requests.begun.load(Ordering::Relaxed);
        let mut last = requests.last.lock().await;
        if let Some((_, response)) = last.as_ref().filter(|(number, _)| *number >= next) {
            return response.clone();
        }
        let number = requests.begun.fetch_add(1, Ordering::Relaxed);
        last.insert((number, self.clone().ask(path.into(), None, is_consistent).await)).1.clone()
    }

    /// No other parameter changes these answers. With `stale`, a query would stay at a node that is cut
    /// off; without a leader, it gets old data anyway.
    async fn ask(
        self: Arc<Self>,
        path: String,
        blocks: Option<(u64, Duration)>,
        is_consistent: bool,
    ) -> Result<Relayed, Error> {
        let call = Call::get(path.clone()).query("consistent", is_consistent);
        let response = match blocks {
            Some((index, wait)) => {
                let until = Instant::now() + wait;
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
        // Traefik waits here for any change, and then reads each service once. It would keep an old list.
        self.cache.doubt();
        let wakes = blocks.is_some_and(|(index, _)| Some(index) != response.index);
        if wakes && !self.cache.catch_up().await {
            return Err(Error::Background("the cache has not got the change yet".into()));
        }
        let mut kept = self.kept.lock();
        let is_fixed = PATHS.contains(&path.as_str()) || STATE_PATHS.contains(&path.as_str());
        let has_room = is_fixed || kept.len() < KEPT_MAX || kept.contains_key(&path);
        if has_room
            && kept.insert(path, response.clone()).is_none_or(|old| old.body != response.body)
        {
            self.changed.notify_one();
        }
        Ok(response)
    }
}
