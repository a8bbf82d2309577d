//! A short-lived cache for addresses that are not updated by a watch. It holds two kinds of
//! address: those of the hosts known to the cluster, and those of instances that registered with a
//! host name. Addresses are looked up on demand and cached for a few seconds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use roster_client::{Call, Client, Error, path};
use roster_util::single_flight::{Flight, SingleFlight};
use roster_wire::consul::KNOWN_LEADER;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::settings::Settings;
use super::target::Host;
use crate::cache::Unknown;
use crate::tasks::Tasks;

/// How long the addresses of a name are cached.
const FOUND_FOR: Duration = Duration::from_secs(5);
/// How long a negative result is cached.
const ABSENT_FOR: Duration = Duration::from_secs(1);

/// Timeout for one lookup.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long a query waits for a refresh before it uses the previously cached addresses.
const REFRESH_WAIT: Duration = Duration::from_millis(500);

/// Maximum number of concurrent lookups.
const RUNNING_MAX: usize = 4;
/// Maximum number of lookups that are running or queued.
const PENDING_MAX: usize = 256;

/// Delay after a lookup that found nothing. Only four lookups run at a time, so this delay limits
/// lookups of nonexistent names to ten per second.
const PAUSE_AFTER_MISS: Duration = Duration::from_millis(400);

/// Maximum number of cached names. The oldest entry is evicted first.
const NAMES_MAX: usize = 10_000;

/// How long to keep serving the cached addresses of a host name while the system resolver returns
/// errors. These errors do not show whether the name was deleted or DNS is unavailable.
const OUTLAST_RESOLVER: Duration = Duration::from_secs(5 * 60);

/// The addresses of a name. Empty if the name does not exist.
pub(super) type Found = Arc<[Host]>;

/// Why it is unknown whether a name has addresses.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum LookupError {
    #[error("too many address lookups are pending")]
    TooMany,
    #[error("the address lookup failed")]
    Failed,
}

type LookUp = dyn Fn(String) -> BoxFuture<'static, Result<Found, Unknown>> + Send + Sync;

pub(super) struct Addresses {
    tasks: Tasks,
    look_up: Box<LookUp>,
    /// How long lookups must keep failing before a name is treated as nonexistent. `None` means
    /// never.
    absent_after: Option<Duration>,
    permits: Arc<Semaphore>,
    known: Mutex<BTreeMap<String, CachedLookup>>,
    /// The lookups that are running or waiting for a permit.
    lookups: SingleFlight<String, ()>,
}

struct CachedLookup {
    found: Found,
    expires_at: Instant,
    failing_since: Option<Instant>,
    /// When the latest lookup of this name started. Queries wait for that lookup until
    /// [`REFRESH_WAIT`] after this time, so they all share one deadline.
    refresh_began: Instant,
}

impl Addresses {
    /// Creates a cache that resolves names with the system resolver.
    pub fn of_names(tasks: &Tasks) -> Arc<Self> {
        let look_up = async |name| {
            let found = roster_world::look_up(format!("{name}:0")).await;
            let found = found.map_err(|why| Unknown::Unreachable(why.to_string()))?;
            Ok(found.iter().map(|address| Host::Ip(address.ip())).collect())
        };
        Self::new(tasks, Box::new(move |name| look_up(name).boxed()), Some(OUTLAST_RESOLVER))
    }

    /// Creates a cache that looks up hosts in a Roster cluster.
    pub fn of_hosts(tasks: &Tasks, client: &Client, settings: Settings) -> Arc<Self> {
        let client = client.retrying_for(TIMEOUT);
        let settings = Arc::new(settings);
        Self::new(
            tasks,
            Box::new(move |name| host(client.clone(), settings.clone(), name).boxed()),
            None,
        )
    }

    fn new(tasks: &Tasks, look_up: Box<LookUp>, absent_after: Option<Duration>) -> Arc<Self> {
        let permits = Arc::new(Semaphore::new(RUNNING_MAX));
        Arc::new(Self {
            tasks: tasks.clone(),
            look_up,
            absent_after,
            permits,
            known: Mutex::default(),
            lookups: SingleFlight::default(),
        })
    }

    /// Returns the cached addresses of a lower-case name, or `None` if they are missing or expired.
    pub fn try_get(&self, name: &str) -> Option<Found> {
        let all = self.known.lock();
        let known = all.get(name)?;
        (Instant::now() < known.expires_at).then(|| known.found.clone())
    }

    /// Looks up a name. If that fails, returns its previous addresses, if there are any.
    pub async fn get(self: &Arc<Self>, name: &str) -> Result<Found, LookupError> {
        let last = || {
            let known = self.known.lock();
            let last = known.get(name).filter(|it| !it.found.is_empty());
            last.map(|it| (it.found.clone(), it.refresh_began))
        };
        let lookup = self.join_or_start(name);
        let error = if lookup.is_some() { LookupError::Failed } else { LookupError::TooMany };
        if let Some(lookup) = lookup {
            match last() {
                Some((_, began)) => drop(timeout_at(began + REFRESH_WAIT, lookup).await),
                None => lookup.await,
            }
        }
        self.try_get(name).or_else(|| Some(last()?.0)).ok_or(error)
    }

    /// Joins the pending lookup for `name`, or starts a new one. Returns `None` if a new lookup is
    /// needed but too many are already pending. A lookup takes at most [`TIMEOUT`], and keeps
    /// running even if no query is waiting for it.
    fn join_or_start(self: &Arc<Self>, name: &str) -> Option<Flight<()>> {
        if self.lookups.in_flight() >= PENDING_MAX {
            return self.lookups.join(name);
        }
        let start = || self.clone().run(name.into());
        let (lookup, is_new) = self.lookups.join_or_start(name.into(), start);
        if is_new {
            if let Some(known) = self.known.lock().get_mut(name) {
                known.refresh_began = Instant::now();
            }
            self.tasks.spawn(lookup.clone());
        }
        Some(lookup)
    }

    async fn run(self: Arc<Self>, name: String) {
        let with_permit = async {
            let permit = self.permits.clone().acquire_owned().await;
            (permit, (self.look_up)(name.clone()).await)
        };
        let (permit, result) = timeout(TIMEOUT, with_permit).await.ok().unzip();
        let late = || Err(Unknown::Unreachable(format!("no response within {TIMEOUT:?}")));
        let result = result.unwrap_or_else(late);
        let is_miss = !result.as_ref().is_ok_and(|found| !found.is_empty());
        match &result {
            Ok(found) => tracing::debug!(name, addresses = found.len(), "address lookup finished"),
            Err(error) => tracing::debug!(name, %error, "address lookup failed"),
        }
        self.end(name, result);
        if is_miss {
            self.tasks.spawn(async move {
                sleep(PAUSE_AFTER_MISS).await;
                drop(permit);
            });
        }
    }

    fn end(&self, name: String, result: Result<Found, Unknown>) {
        let mut known = self.known.lock();
        let now = Instant::now();
        let (last, failing_since) =
            known.remove(&name).map(|it| (it.found, it.failing_since)).unzip();
        let last = last.filter(|it| !it.is_empty());
        let failing_since = failing_since.flatten();
        let (found, failing_since) = match (result, self.absent_after) {
            (Ok(found), _) => (Some(found), None),
            (Err(Unknown::Rejected(_)), _) => (None, None),
            (Err(Unknown::Unreachable(_)), None) => (last, None),
            (Err(Unknown::Unreachable(why)), Some(absent_after)) => {
                let since = failing_since.unwrap_or_else(|| {
                    tracing::warn!(name, error = %why, "cannot resolve the target of a CNAME");
                    now
                });
                (Some(last.filter(|_| now < since + absent_after).unwrap_or_default()), Some(since))
            }
        };
        let Some(found) = found else { return };
        if known.len() >= NAMES_MAX {
            let oldest = known.iter().min_by_key(|(_, it)| it.expires_at);
            oldest.map(|(name, _)| name.clone()).and_then(|name| known.remove(&name));
        }
        let expires_at = now + if found.is_empty() { ABSENT_FOR } else { FOUND_FOR };
        known.insert(name, CachedLookup { found, expires_at, failing_since, refresh_began: now });
    }
}

/// Looks up the address of a host in the cluster. Unless DNS exposes all apps, the host is found
/// only if it runs an exposed app.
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
        return Err(Unknown::Unreachable("the responding node has no leader".into()));
    }
    Ok(address.into_iter().collect())
}
