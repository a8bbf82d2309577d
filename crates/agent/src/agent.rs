//! Creates the parts of an agent, starts their tasks, and stops them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::stream::unfold;
use parking_lot::Mutex;
use roster_client::{
    Client, Code, DrainView, Error, Health, HealthStatus, Lease, ShardRunner, ShardWork,
};
use roster_registry::names::TokenName;
use roster_util::limit_use::LimitUse;
use roster_wire::instance::id_on_host;
use roster_world::wall_ms;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tracing::Span;

use crate::cache::{Cache, CacheDriver, Owner};
use crate::checks::Check;
use crate::datacenters::{Datacenter, Datacenters};
use crate::downstreams::Downstreams;
use crate::error::AgentError;
use crate::host::{Limits, Origin, SharedHost};
use crate::limits::LimitMeters;
use crate::metrics::Metrics;
use crate::publish::{Progress, Publisher};
use crate::recovery::RECOVERY_TIME;
use crate::registrar::{Registrar, RestartState};
use crate::service::{Service, validate_host};
use crate::settings::Settings;
use crate::store::{CACHE, DOWNSTREAMS, STATE, Store, boot_id};
use crate::tasks::Tasks;

/// The part of a drain's timeout that is reserved for receiving the response, which lists the
/// subscribers that have not seen the change.
const RESPONSE_TIME: Duration = Duration::from_millis(100);

/// The sub-agents of this agent, keyed by token name. The main agent runs one sub-agent for each
/// tenant (a client with its own access token), and includes the sub-agents' metrics in its own.
pub(crate) type TenantAgents = Arc<Mutex<BTreeMap<TokenName, Agent>>>;

/// The values of `--dns-app` and `--xds-app`. Each is unset if its protocol is not served.
#[derive(Default)]
pub(crate) struct ExposedApps {
    pub dns: OnceLock<Vec<String>>,
    pub xds: OnceLock<Vec<String>>,
}

/// A handle to a running agent. Clones refer to the same agent, which runs until [`Agent::stop`] or
/// [`Agent::stop_for_restart`] is called.
#[derive(Clone)]
pub struct Agent {
    client: Client,
    settings: Arc<Settings>,
    registrar: Arc<Registrar>,
    datacenters: Arc<Datacenters>,
    downstreams: Arc<Downstreams>,
    store: Arc<Store>,
    metrics: Metrics,
    tenants: TenantAgents,
    exposed: Arc<ExposedApps>,
    tasks: Tasks,
}

impl Agent {
    /// Starts an agent with the given services and those in its data directory. Each service must
    /// have passed [`Service::validate`]. Requires a Tokio runtime, but not a running cluster.
    ///
    /// # Errors
    /// Fails if a setting is invalid or the data directory cannot be used.
    pub fn start(
        client: Client,
        settings: Settings,
        services: Vec<Service>,
    ) -> Result<Self, AgentError> {
        settings.data_dir.as_deref().map_or(Ok(()), Store::create)?;
        let tasks = Tasks::in_span(Span::none());
        let meters = LimitMeters::default();
        let agent = Self::start_for(None, tasks, meters, client, settings, services)?;
        agent.tasks.spawn(agent.metrics.limits.clone().warn_when_near());
        Ok(agent)
    }

    /// Starts the agent of a host, or of a tenant on the host `parent`. All of them share the `meters`.
    pub(crate) fn start_for(
        parent: Option<&SharedHost>,
        tasks: Tasks,
        meters: LimitMeters,
        client: Client,
        settings: Settings,
        services: Vec<Service>,
    ) -> Result<Self, AgentError> {
        validate_host(&settings).map_err(AgentError::Invalid)?;
        let store = Arc::new(Store::open(settings.data_dir.as_deref())?);
        let (stored, has_lost_services) = store.services()?;
        let owner = if parent.is_some() { Owner::Tenant } else { Owner::Host };
        let limits = match owner {
            Owner::Host => Limits::OF_HOST,
            Owner::Tenant => Limits::of_tenant(),
        };
        let RestartState { session, results, boot, rejected, recovery_ends_ms } =
            store.load(&STATE);
        let results = (boot == boot_id()).then_some(results);
        let left = recovery_ends_ms.map(|ms| Duration::from_millis(ms.saturating_sub(wall_ms())));
        // A reboot has ended the processes of the lost services.
        let recovery_time =
            has_lost_services.then_some(RECOVERY_TIME).or(left).filter(|_| results.is_some());
        let host = Arc::new(SharedHost::new(settings.clone(), limits, stored, services, results));
        if let Some(parent) = parent {
            tasks.spawn(host.clone().inherit_checks(parent));
        }
        if let Some(time) = recovery_time {
            host.begin_recovery(time);
        }
        let (progress_sender, progress) =
            watch::channel(Progress { session, rejected, ..Progress::default() });

        let datacenter = |(remote, client): (Option<&str>, &Client)| {
            let persisted = store.load(&CACHE.of(remote));
            let cache = Cache::new(
                remote.map(Into::into),
                owner,
                persisted,
                host.subscribe(),
                progress.clone(),
            );
            Datacenter { client: client.clone(), cache: Arc::new(cache) }
        };
        let remotes = settings.remotes.iter().map(|it| (Some(it.name.as_str()), &it.client));
        let datacenters =
            Datacenters([(None, &client)].into_iter().chain(remotes).map(datacenter).collect());
        let downstreams = Downstreams::new(&settings.name, &store);

        let cache = datacenters.home_cache().clone();
        let registrar = Registrar::new(host, progress, cache, store.clone(), tasks.clone());
        let agent = Self {
            client,
            settings: Arc::new(settings),
            registrar: Arc::new(registrar),
            datacenters: Arc::new(datacenters),
            downstreams: Arc::new(downstreams),
            store,
            metrics: Metrics { limits: meters, ..Metrics::default() },
            tenants: TenantAgents::default(),
            exposed: Arc::default(),
            tasks,
        };
        agent.add_limit_meters();
        agent.spawn_tasks(progress_sender);
        if has_lost_services {
            // Otherwise each restart would begin a new recovery.
            let registrar = agent.registrar.clone();
            agent.tasks.spawn_graceful(async move { registrar.save().await });
        }
        Ok(agent)
    }

    fn add_limit_meters(&self) {
        let meters = &self.metrics.limits;
        meters.add(&self.registrar.host, |host| {
            let host = host.lock();
            LimitUse {
                name: "services",
                subject: "services".into(),
                used: host.services.len() as u64,
                max: host.limits.services as u64,
                remedy: "Deregister those that are gone, or set DeregisterCriticalServiceAfter"
                    .into(),
            }
        });
        for Datacenter { cache, .. } in self.datacenters.iter() {
            meters.add(cache, Cache::limit_use);
        }
    }

    fn spawn_tasks(&self, progress: watch::Sender<Progress>) {
        let Self { client, settings, registrar, datacenters, downstreams, store, tasks, .. } = self;
        let host = registrar.host.clone();
        let session_opened = registrar.state_changed.clone();
        let publisher = Publisher::new(client.clone(), settings, host, progress, session_opened);
        tasks.spawn_graceful(publisher.run(tasks.clone()));

        for Datacenter { client, cache } in datacenters.iter() {
            let driver = CacheDriver::new(cache.clone(), client.clone(), downstreams.clone());
            tasks.spawn_graceful(driver.run(tasks.stop_token().clone()));
            let file = CACHE.of(cache.remote.as_deref());
            let cache = cache.clone();
            store.persist(tasks, file, cache.changed.clone(), move || cache.to_persisted());
        }

        tasks.spawn(store.clone().retry_writes());
        tasks.spawn(registrar.clone().watch_checks());
        let registrar = registrar.clone();
        let changed = registrar.state_changed.clone();
        store.persist(tasks, STATE, changed, move || registrar.restart_state());
        let downstreams = downstreams.clone();
        let changed = downstreams.changed.clone();
        store.persist(tasks, DOWNSTREAMS, changed, move || downstreams.to_persisted());
    }

    /// Replaces the services that come from files or the command line. Unchanged checks keep their
    /// results. Each service must have passed [`Service::validate`].
    pub fn set_services(&self, services: Vec<Service>) {
        self.registrar.host.change(|host| host.replace_all(Origin::File, services));
    }

    /// Replaces the checks of the host that came from [`Settings::checks`] or from an earlier call.
    pub fn set_host_checks(&self, checks: &[Check]) {
        self.registrar.host.change(|host| host.replace_host_checks(checks));
    }

    /// Checks that there is room for [`Self::set_services`] beside the services of Consul's clients.
    ///
    /// # Errors
    /// Fails if the host would have more services than now, and more than its limit.
    pub fn check_room_for(&self, services: &[Service]) -> Result<(), AgentError> {
        let host = self.registrar.host.lock();
        let of_clients = host.services.values().filter(|it| it.origin == Origin::Port);
        let all = of_clients.map(|it| &it.service).chain(services);
        let count = BTreeSet::from_iter(all.map(Service::id)).len();
        let limit = host.limits.services;
        if count > limit.max(host.services.len()) {
            return Err(AgentError::Invalid(format!(
                "this host would have {count} services, but an agent accepts at most {limit}; \
                 remove some"
            )));
        }
        Ok(())
    }

    /// Returns true if the agent's address is an IP address that this host does not have.
    pub fn has_lost_address(&self) -> bool {
        let bound = self.settings.ip.parse().map(|ip: IpAddr| UdpSocket::bind((ip, 0)));
        matches!(bound, Ok(Err(e)) if e.kind() == ErrorKind::AddrNotAvailable)
    }

    /// Overrides the health of a service, regardless of its checks.
    pub fn force_health(&self, id: &str, health: Health) {
        self.registrar.host.change(|host| host.force(id, Some(health)));
    }

    /// Waits up to 2 s until the cluster has received all changes made so far. Returns the error if
    /// the cluster rejected the service `id`. An outage does not count as a rejection.
    pub async fn flush(&self, id: &str) -> Option<Error> {
        self.registrar.flush(id).await
    }

    /// Works on the shards that `set` assigns to the service `id` of `app`. `work` is given the
    /// service's lease, which is valid while the service is certainly registered.
    pub fn work_on_shards(
        &self,
        set: &str,
        app: &str,
        id: &str,
        work: impl FnOnce(Lease) -> Arc<dyn ShardWork>,
    ) -> ShardRunner {
        let mut progress = self.registrar.progress.clone();
        progress.mark_changed();
        let registrations = unfold((progress, id.to_owned()), async |(mut progress, id)| {
            progress.changed().await.ok()?;
            let registration = progress.borrow_and_update().registration_of(&id);
            Some((registration, (progress, id)))
        });
        let lease = Lease::of_attached(registrations);
        let instance = id_on_host(id, &self.settings.name);
        ShardRunner::start(&self.client, set, app, &instance, lease.clone(), work(lease))
    }

    /// Marks the service `id` of `app` as draining, which takes it out of service. Then waits until
    /// every subscriber (a client that watches the app) has seen the change. If another process has
    /// taken over the id, that process's instance is not drained, but the call still waits for the
    /// subscribers.
    ///
    /// The call returns within `wait`, whether it succeeds or fails.
    ///
    /// # Errors
    /// See [`Client::drain`].
    pub async fn drain(&self, app: &str, id: &str, wait: Duration) -> Result<DrainView, Error> {
        let until = Instant::now() + wait;
        let left = || until.saturating_duration_since(Instant::now() + RESPONSE_TIME);
        self.force_health(id, Health::new(HealthStatus::Draining, "asked to stop"));
        let drain = async {
            // No earlier health update may still be in flight when the wait begins.
            self.flush(id).await;
            let own = self.registrar.progress.borrow().incarnations.get(id).copied();
            if own.is_some() {
                let id = id_on_host(id, &self.settings.name);
                match self.client.drain(app, &id, own, left()).await {
                    Err(why) if why.is(Code::StaleIncarnation) || why.is(Code::UnknownInstance) => {
                    }
                    drained => return drained,
                }
            }
            self.client.wait_for_subscribers(app, left()).await
        };
        let late = |_| Error::Background(format!("no node responded within {wait:?}"));
        timeout_at(until, drain).await.map_err(late)?
    }

    /// Stops the checks, closes the ports and deregisters all services. If the cluster does not
    /// respond within 2 s, the services are left to expire.
    pub async fn stop(&self) {
        self.tasks.set_leaving();
        self.stop_for_restart().await;
    }

    /// Like [`Self::stop`], but the services stay registered if the agent has a data directory. An
    /// agent that starts with that directory within the TTL takes them over without interruption.
    pub async fn stop_for_restart(&self) {
        if self.settings.data_dir.is_none() {
            self.tasks.set_leaving();
        }
        self.tasks.shut_down().await;
        self.registrar.host.lock().clear();
        self.store.close().await;
    }
}

/// Accessors for the agent's components. The agent's servers, such as the Consul and xDS servers,
/// call these accessors when they are created.
impl Agent {
    pub fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn settings(&self) -> &Arc<Settings> {
        &self.settings
    }

    pub(crate) fn registrar(&self) -> &Arc<Registrar> {
        &self.registrar
    }

    pub(crate) fn datacenters(&self) -> &Arc<Datacenters> {
        &self.datacenters
    }

    pub(crate) fn downstreams(&self) -> &Arc<Downstreams> {
        &self.downstreams
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    pub(crate) fn tenants(&self) -> &TenantAgents {
        &self.tenants
    }

    pub(crate) fn exposed(&self) -> &ExposedApps {
        &self.exposed
    }

    pub(crate) fn tasks(&self) -> &Tasks {
        &self.tasks
    }
}
