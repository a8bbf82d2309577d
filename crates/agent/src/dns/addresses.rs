//! The addresses that no watch follows: those of hosts, and of the host names that instances have. They are
//! looked up when somebody asks, and kept for some seconds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use roster_client::{Call, Client, Error, path};
use roster_wire::consul::KNOWN_LEADER;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::Settings;
use super::target::Host;
use crate::Agent;
use crate::cache::Unknown;

/// Time for which it is believed that a name has these addresses, and that it has none.
const FOUND_FOR: Duration = Duration::from_secs(5);
const ABSENT_FOR: Duration = Duration::from_secs(1);

/// Longest time of a look-up, and the longest wait for it if older addresses are known.
const TIMEOUT: Duration = Duration::from_secs(3);
const REFRESH_WAIT: Duration = Duration::from_millis(500);

/// Maximum number of look-ups that run, and of those that run or wait for their turn.
const RUNNING_MAX: usize = 4;
const PENDING_MAX: usize = 256;

/// A look-up that has found nothing keeps its turn for this long, so random names cause ten per second.
const PAUSE_AFTER_MISS: Duration = Duration::from_millis(400);

/// Maximum number of names that are kept. The oldest is dropped.
const NAMES_MAX: usize = 10_000;

/// Time for which the last addresses of a name outlast failures of the system's resolver. Its errors do not
/// tell whether the name has gone.
const OUTLAST_RESOLVER: Duration = Duration::from_secs(5 * 60);

/// The addresses of a name; none if there is no such name.
pub(super) type Found = Arc<[Host]>;

type LookUp = dyn Fn(String) -> BoxFuture<'static, Result<Found, Unknown>> + Send + Sync;

pub(super) struct Addresses {
    agent: Agent,
    look_up: Box<LookUp>,
    /// Time of failures after which a name counts as absent; `None` for never.
    absent_after: Option<Duration>,
    turns: Semaphore,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    known: BTreeMap<String, Known>,
    /// The beginning of each look-up, and what tells of its end.
    pending: BTreeMap<String, (Instant, CancellationToken)>,
}

struct Known {
    found: Found,
    believed_until: Instant,
    failing_since: Option<Instant>,
}

impl Addresses {
    /// Finds names with the resolver of the system.
    pub fn of_names(agent: &Agent) -> Arc<Self> {
        let look_up = async |name| {
            let found = roster_world::look_up(format!("{name}:0")).await;
            let found = found.map_err(|why| Unknown::Unreachable(why.to_string()))?;
            Ok(found.iter().map(|address| Host::Ip(address.ip())).collect())
        };
        Self::new(agent, Box::new(move |name| look_up(name).boxed()), Some(OUTLAST_RESOLVER))
    }

    /// Finds hosts at the nodes of a cluster.
    pub fn of_hosts(agent: &Agent, client: &Client, settings: Settings) -> Arc<Self> {
        let client = client.retrying_for(TIMEOUT);
        let settings = Arc::new(settings);
        Self::new(
            agent,
            Box::new(move |name| host(client.clone(), settings.clone(), name).boxed()),
            None,
        )
    }

    fn new(agent: &Agent, look_up: Box<LookUp>, absent_after: Option<Duration>) -> Arc<Self> {
        let turns = Semaphore::new(RUNNING_MAX);
        Arc::new(Self {
            agent: agent.clone(),
            look_up,
            absent_after,
            turns,
            state: Mutex::default(),
        })
    }

    /// Returns the addresses of a name in lower case, if that takes no look-up.
    pub fn at_once(&self, name: &str) -> Option<Found> {
        let state = self.state.lock();
        let known = state.known.get(name)?;
        (Instant::now() < known.believed_until).then(|| known.found.clone())
    }

    /// Looks a name up. If that fails, returns its last addresses; `None` if there are none.
    pub async fn get(self: &Arc<Self>, name: &str) -> Option<Found> {
        let last = || {
            let state = self.state.lock();
            state.known.get(name).map(|it| it.found.clone()).filter(|it| !it.is_empty())
        };
        if let Some((began, ended)) = self.begin(name) {
            let wait = if last().is_some() { REFRESH_WAIT } else { TIMEOUT };
            drop(timeout_at(began + wait, ended.cancelled()).await);
        }
        self.at_once(name).or_else(last)
    }

    /// Returns the pending look-up of a name; `None` if there are too many.
    fn begin(self: &Arc<Self>, name: &str) -> Option<(Instant, CancellationToken)> {
        let mut state = self.state.lock();
        if !state.pending.contains_key(name) && state.pending.len() < PENDING_MAX {
            state.pending.insert(name.into(), (Instant::now(), CancellationToken::new()));
            self.agent.spawn(self.clone().run(name.into()));
        }
        state.pending.get(name).cloned()
    }

    async fn run(self: Arc<Self>, name: String) {
        let in_turn = async { (self.turns.acquire().await, (self.look_up)(name.clone()).await) };
        let (turn, result) = timeout(TIMEOUT, in_turn).await.ok().unzip();
        let late = || Err(Unknown::Unreachable(format!("no response within {TIMEOUT:?}")));
        let result = result.unwrap_or_else(late);
        let is_miss = !result.as_ref().is_ok_and(|found| !found.is_empty());
        self.end(name, result);
        if is_miss {
            sleep(PAUSE_AFTER_MISS).await;
        }
        drop(turn);
    }

    fn end(&self, name: String, result: Result<Found, Unknown>) {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.pending.remove(&name).into_iter().for_each(|(_, ended)| ended.cancel());
        let (last, failing_since) =
            state.known.remove(&name).map(|it| (it.found, it.failing_since)).unzip();
        let last = last.filter(|it| !it.is_empty());
        let failing_since = failing_since.flatten();
        let (found, failing_since) = match (result, self.absent_after) {
            (Ok(found), _) => (Some(found), None),
            (Err(Unknown::Rejected(_)), _) => (None, None),
            (Err(Unknown::Unreachable(_)), None) => (last, None),
            (Err(Unknown::Unreachable(why)), Some(absent_after)) => {
                let since = failing_since.unwrap_or_else(|| {
                    tracing::warn!("cannot look up {name}, the target of a CNAME: {why}");
                    now
                });
                (Some(last.filter(|_| now < since + absent_after).unwrap_or_default()), Some(since))
            }
        };
        let Some(found) = found else { return };
        if state.known.len() >= NAMES_MAX {
            let oldest = state.known.iter().min_by_key(|(_, it)| it.believed_until);
            oldest.map(|(name, _)| name.clone()).and_then(|name| state.known.remove(&name));
        }
        let believed_until = now + if found.is_empty() { ABSENT_FOR } else { FOUND_FOR };
        state.known.insert(name, Known { found, believed_until, failing_since });
    }
}

/// Returns the address of a host. Unless DNS shows all apps, it shows only the hosts of those that it does.
async fn host(client: Client, settings: Arc<Settings>, name: String) -> Result<Found, Unknown> {
    let read = async {
        let call = Call::get(path(&["v1", "catalog", "node", &name])?);
        let response = client.poll(call, Duration::ZERO).await?;
        Ok((
            response.json::<Value>()?,
            response.headers.get(KNOWN_LEADER).is_none_or(|it| it != "false"),
        ))
    };
    let (node, has_leader) = read.await.map_err(|why| match why {
        Error::Rejected(it) if it.status < 500 && !it.retryable => {
            Unknown::Rejected(it.detail.clone())
        }
        why => Unknown::Unreachable(why.to_string()),
    })?;
    let services = node["Services"].as_object().into_iter().flat_map(|by_id| by_id.values());
    let mut apps = services.filter_map(|service| service["Service"].as_str()).chain([""]);
    let is_shown = apps.any(|app| settings.shows(app, <str as PartialEq>::eq));
    let address = node["Node"]["Address"].as_str().filter(|_| is_shown).and_then(Host::of);
    if address.is_none() && !has_leader {
        return Err(Unknown::Unreachable("the node that has answered has no leader".into()));
    }
    Ok(address.into_iter().collect())
}
