//! The agent, which runs beside services that know nothing of Roster. It checks their health and
//! keeps them registered, takes registrations from clients of Consul, and answers DNS and xDS.
//!
//! It is a client of the public API, so no holder of a token decides what the nodes call. Each part
//! is a task of its own, so that none waits for the cluster but those that talk to it:
//!
//! ```text
//! file, consul -> host <- checks          the services of this host, and their health
//!                  |  \
//!             publish  cache <- a watch   what the cluster should know; what this host asks about
//!                        |
//!                   datacenters           a cache for each cluster, and failover
//!                   /    |    \
//!                 dns  consul  xds -> callers   what they have acknowledged, which drains wait for
//! ```
//!
//! docs/guides/agent.md is the manual.

mod cache;
mod callers;
mod checks;
mod connections;
pub mod consul;
mod datacenters;
pub mod dns;
mod error;
pub mod file;
mod host;
mod publish;
mod service;
pub mod status;
mod store;
pub mod xds;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

pub use checks::Check;
pub use checks::tls::tls_without_verification;
pub use datacenters::Remote;
pub use error::AgentError;
use futures::FutureExt;
use parking_lot::Mutex;
use roster_client::{Client, Code, DrainView, Error, Health, HealthStatus};
use roster_registry::names::TokenName;
use roster_wire::instance::id_on_host;
use serde::{Deserialize, Serialize};
pub use service::Service;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cache::{Cache, Follower};
use crate::callers::Callers;
use crate::checks::LastResult;
use crate::connections::TurnsBy;
use crate::consul::Tenant;
use crate::datacenters::{Datacenter, Datacenters, HOME};
use crate::host::{Host, Limits, Origin, Wanted};
use crate::publish::{Progress, Publisher};
use crate::status::Counters;
use crate::store::{CACHE, CALLERS, Kept, STATE, Store};

/// Longest time for which a caller waits until the cluster has a change.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The end of a drain's time, which is left for the response that names those who lack the change.
const RESPONSE_TIME: Duration = Duration::from_millis(100);

/// Interval at which the times of the checks' last results are written. A change is written at once.
const REMEMBER_EVERY: Duration = Duration::from_secs(5);

/// What an agent knows of its host.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The name of the host, unique in the cluster. The service `ID` is the instance `ID@NAME`.
    pub name: String,
    /// The address of the services that name none.
    pub ip: String,
    /// The zone of the services that name none; may be empty.
    pub zone: String,
    /// Tells this agent from others on its host, as in `agent` or `run pay-8080`.
    pub role: String,
    /// The time after which the services of a dead host are evicted, 1 s to 24 h. `None` for the
    /// cluster's default.
    pub ttl: Option<Duration>,
    /// The directory in which registrations, the results of checks, the session and the cache outlast a
    /// restart.
    pub data_dir: Option<PathBuf>,
    /// The clusters of other datacentres, in the order of failover. Their names must differ.
    pub remotes: Vec<Remote>,
}

impl Settings {
    /// Returns the defaults for a host with this name and address.
    pub fn new(name: impl Into<String>, ip: impl Into<String>) -> Self {
        let name = name.into();
        let ip = ip.into();
        let role = "agent".into();
        Self { name, ip, zone: String::new(), role, ttl: None, data_dir: None, remotes: Vec::new() }
    }
}

/// A handle of a running agent. Clones share it. It runs until [`Agent::stop`] or
/// [`Agent::stop_for_restart`].
#[derive(Clone)]
pub struct Agent(Arc<Shared>);

struct Shared {
    client: Client,
    settings: Settings,
    host: Mutex<Host>,
    /// That of home.
    cache: Arc<Cache>,
    datacenters: Datacenters,
    callers: Arc<Callers>,
    store: Store,
    /// By the id of a service, so that undoing a rejected registration undoes nothing else.
    changes: TurnsBy<String>,
    counters: Counters,
    /// The agents that work for the tokens of callers.
    tenants: Mutex<BTreeMap<TokenName, Arc<Tenant>>>,
    /// Wakes [`Agent::follow_checks`].
    changed: Arc<Notify>,
    /// Has the [`State`] written.
    remember: Arc<Notify>,
    wanted: watch::Sender<Arc<Wanted>>,
    progress: watch::Receiver<Progress>,
    stop: CancellationToken,
    /// Cancelled before `stop` if the session is to be closed.
    leave: CancellationToken,
    tasks: TaskTracker,
}

/// What lets the next process go on where this one has ended.
#[derive(Default, Serialize, Deserialize)]
struct State {
    /// The whole id of the session.
    session: Option<String>,
    /// By the id of the check.
    results: BTreeMap<String, LastResult>,
    /// The [`boot_id`] at these results.
    boot: String,
    /// See [`Progress::rejected`].
    rejected: BTreeSet<String>,
}

/// Returns a text that each reboot changes; an empty one on other systems than Linux.
fn boot_id() -> &'static str {
    static ID: LazyLock<String> =
        LazyLock::new(|| fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default());
    &ID
}

impl Agent {
    /// Starts an agent with the services of its file, and those that its data directory has. Each must
    /// have passed [`Service::validate`]. It needs no running cluster, but a Tokio runtime.
    ///
    /// # Errors
    /// A setting is not valid, or the data directory cannot be used.
    pub fn start(
        client: Client,
        settings: Settings,
        services: Vec<Service>,
    ) -> Result<Self, AgentError> {
        Self::start_within(Limits::OF_HOST, client, settings, services)
    }

    fn start_within(
        limits: Limits,
        client: Client,
        settings: Settings,
        services: Vec<Service>,
    ) -> Result<Self, AgentError> {
        service::validate_host(&settings).map_err(AgentError::Invalid)?;
        let store = Store::open(settings.data_dir.as_deref())?;
        let stored = store.services()?;
        let State { session, mut results, boot, rejected } = store.recall(&STATE);
        results.retain(|_, _| boot == boot_id());
        let changed = Arc::new(Notify::new());
        let remember = Arc::new(Notify::new());
        let mut host = Host::new(settings.clone(), changed.clone(), limits);
        host.restore(stored, services, results);
        let wanted = Wanted { number: 1, instances: host.instances() };
        let wanted = watch::Sender::new(Arc::new(wanted));
        let (report, progress) =
            watch::channel(Progress { session, rejected, ..Progress::default() });
        let datacenter = |(remote, client): (Option<&str>, &Client)| {
            let kept = store.recall(&CACHE.of(remote));
            let cache =
                Cache::new(remote.map(Into::into), kept, wanted.subscribe(), progress.clone());
            Datacenter { client: client.clone(), cache: Arc::new(cache) }
        };
        let remotes = settings.remotes.iter().map(|it| (Some(it.name.as_str()), &it.client));
        let datacenters =
            Datacenters([(None, &client)].into_iter().chain(remotes).map(datacenter).collect());
        let callers = Arc::new(Callers::new(&settings.name, &store));
        let agent = Self(Arc::new(Shared {
            client,
            settings,
            host: Mutex::new(host),
            cache: datacenters[HOME].cache.clone(),
            datacenters,
            callers,
            store,
            changes: TurnsBy::new(),
            counters: Counters::default(),
            tenants: Mutex::default(),
            changed,
            remember,
            wanted,
            progress,
            stop: CancellationToken::new(),
            leave: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }));
        let Shared { datacenters, callers, stop, tasks, .. } = &*agent.0;
        tasks.spawn(Publisher::new(agent.clone(), report).run());
        for Datacenter { client, cache } in datacenters.iter() {
            tasks.spawn(
                Follower::new(cache.clone(), client.clone(), callers.clone()).run(stop.clone()),
            );
            let file = CACHE.of(cache.remote.as_deref());
            let kept = cache.clone();
            agent.keep(file, cache.changed.clone(), move |_| kept.to_keep());
        }
        agent.spawn(agent.clone().follow_checks());
        agent.keep(STATE, agent.0.remember.clone(), Self::state);
        agent.keep(CALLERS, callers.changed.clone(), |agent| agent.0.callers.to_keep());
        Ok(agent)
    }

    /// Replaces the services that come from the file or the command line. Checks that are the same
    /// as before keep their results. Each service must have passed [`Service::validate`].
    pub fn set_services(&self, services: Vec<Service>) {
        self.change(|host| host.replace_all(Origin::File, services));
    }

    /// Gives a service this health, whatever its checks say.
    pub fn force_health(&self, id: &str, health: Health) {
        self.change(|host| host.force(id, Some(health)));
    }

    /// Waits until the cluster has all changes so far, but at most 2 s. Returns the cluster's
    /// rejection of the service `id`, if there is one. An outage is no rejection.
    pub async fn flush(&self, id: &str) -> Option<Error> {
        let number = self.0.wanted.borrow().number;
        let mut progress = self.0.progress.clone();
        let reached = progress.wait_for(|progress| progress.number >= number);
        let reached = timeout(FLUSH_TIMEOUT, reached).await.ok().and_then(Result::ok);
        let rejection = reached.and_then(|progress| progress.rejections.get(id).cloned());
        self.0.cache.doubt();
        rejection
    }

    /// Takes the service `id` of `app` out of service, and waits until every subscriber of the app has
    /// that change, but at most for `wait`. If another process has the id by now, it only waits.
    ///
    /// # Errors
    /// See [`Client::drain`]. It fails in time, too.
    pub async fn drain(&self, app: &str, id: &str, wait: Duration) -> Result<DrainView, Error> {
        let until = Instant::now() + wait;
        let left = || until.saturating_duration_since(Instant::now() + RESPONSE_TIME);
        self.force_health(id, Health::new(HealthStatus::Draining, "asked to stop"));
        let drain = async {
            // No earlier health may be on its way when the wait begins.
            self.flush(id).await;
            let own = self.0.progress.borrow().incarnations.get(id).copied();
            if own.is_some() {
                let id = id_on_host(id, &self.0.settings.name);
                match self.0.client.drain(app, &id, own, left()).await {
                    Err(why) if why.is(Code::StaleIncarnation) || why.is(Code::UnknownInstance) => {
                    }
                    drained => return drained,
                }
            }
            self.0.client.wait_for_subscribers(app, left()).await
        };
        let late = |_| Error::Background(format!("no node has answered within {wait:?}"));
        timeout_at(until, drain).await.map_err(late)?
    }

    /// Ends the checks, closes the ports and deregisters all services. If the cluster does not
    /// answer within 2 s, they are left to expire.
    pub async fn stop(&self) {
        self.0.leave.cancel();
        self.stop_for_restart().await;
    }

    /// Like [`Self::stop`], but with a data directory the services stay registered. An agent that starts
    /// with that directory within the TTL goes on with them, so that no caller notices anything.
    pub async fn stop_for_restart(&self) {
        if self.0.settings.data_dir.is_none() {
            self.0.leave.cancel();
        }
        self.0.stop.cancel();
        self.0.tasks.close();
        self.0.tasks.wait().await;
        self.0.host.lock().clear();
        self.0.store.close().await;
    }

    /// Runs a task until the agent stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // With the box, tokio's code for a task is compiled once.
        self.0.tasks.spawn(self.0.stop.clone().run_until_cancelled_owned(task.boxed()));
    }

    /// Writes what `content` returns to the data directory after each change, and when the agent stops.
    fn keep<T: Serialize + Send + 'static>(
        &self,
        file: Kept,
        changed: Arc<Notify>,
        content: impl Fn(&Self) -> T + Send + Sync + 'static,
    ) {
        let agent = self.clone();
        self.0.tasks.spawn(async move {
            let Shared { store, stop, .. } = &*agent.0;
            store.keep(&file, &changed, stop, || content(&agent)).await;
        });
    }

    fn state(&self) -> State {
        let results = self.0.host.lock().results(self.0.leave.is_cancelled());
        let Progress { session, rejected, .. } = &*self.0.progress.borrow();
        State {
            session: session.clone(),
            results,
            boot: boot_id().into(),
            rejected: rejected.clone(),
        }
    }

    /// Changes the services, and passes the result on to the cluster and to the cache.
    fn change<T>(&self, change: impl FnOnce(&mut Host) -> T) -> T {
        let mut host = self.0.host.lock();
        let result = change(&mut host);
        self.pass_on(&mut host);
        self.0.changed.notify_one();
        result
    }

    fn pass_on(&self, host: &mut Host) {
        let instances = host.instances();
        self.0.wanted.send_if_modified(|wanted| {
            let is_new = wanted.instances != instances;
            if is_new {
                *wanted = Arc::new(Wanted { number: wanted.number + 1, instances });
            }
            is_new
        });
    }

    /// Passes on the results of checks, when they change or when a limit no longer holds them back.
    async fn follow_checks(self) {
        loop {
            let (has_removed, due) = {
                let mut host = self.0.host.lock();
                let has_removed = host.remove_failed(Instant::now());
                self.pass_on(&mut host);
                (has_removed, host.next_due())
            };
            self.0.remember.notify_one();
            if has_removed && let Err(why) = self.save().await {
                tracing::warn!("{why}");
            }
            let latest = Instant::now() + REMEMBER_EVERY;
            drop(
                timeout_at(due.map_or(latest, |it| it.min(latest)), self.0.changed.notified())
                    .await,
            );
        }
    }

    /// Writes the registrations of Consul's clients to the data directory, if there is one.
    async fn save(&self) -> Result<(), AgentError> {
        self.0.store.save(|| self.0.host.lock().to_store()).await
    }
}
