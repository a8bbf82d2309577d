//! The simulated processes that the demo registers: service instances, workers, and cache servers
//! on a hash ring. There is one shard for each service instance, and the shards are divided among
//! the workers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::{StreamExt, TryStreamExt, iter};
use parking_lot::Mutex;
use roster_client::{
    Call, Client, Code, Error, KeepAlive, Options, Registration, ShardToken, ShardWork,
    ShardWorker, ShardWorkerSettings, path,
};
use roster_registry::names::AppName;
use roster_wire::app::PolicyBody;
use roster_wire::list::{InstanceList, SetShardList};
use roster_wire::query::{Consistency, DeleteAppParams, LIMIT_MAX, PageParams, ReadParams};
use roster_wire::ring::RingBody;
use roster_wire::scalar::{Integer, Millis};
use roster_wire::shard_set::{ScalingBody, ScalingView, ShardSetBody};

use crate::connect::connection::Connection;
use crate::demo::assignment_diff::Holders;
use crate::show::progress;

/// Paging parameters that request the maximum page size.
const LARGEST_PAGE: PageParams = PageParams { limit: Some(LIMIT_MAX as u64), cursor: None };

/// TTL of all instances. Short, so that the demo does not take long.
pub(super) const TTL: Duration = Duration::from_secs(5);

/// How long a failed request is retried. This is generous because a cluster on a busy machine may
/// have no leader for a while.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// Name suffixes for the apps that hold the demo's service instances.
const SERVICES: [&str; 3] = ["cart", "pay", "search"];

/// Zones, assigned to instances round-robin.
const ZONES: [&str; 3] = ["a", "b", "c"];

/// Maximum number of concurrent registrations.
const CONCURRENCY: usize = 16;

/// Everything that the demo creates. All names start with a random prefix.
pub(super) struct Fleet {
    name: String,
    /// One client per node. Each client prefers a different node, and fails over to the others.
    pub clients: Vec<Client>,
    /// One client per node, without failover. Used to check what each node knows.
    pub nodes: Vec<Client>,
    pub work_log: Arc<WorkLog>,
    pub services: Vec<Service>,
    pub workers: BTreeMap<String, ShardWorker>,
    /// The ring members by id.
    pub caches: BTreeMap<String, KeepAlive>,
    pub services_wanted: usize,
    workers_wanted: usize,
    /// The number of services created so far. This counter and the two below are used to generate
    /// unique ids.
    services_ever: usize,
    workers_ever: usize,
    caches_ever: usize,
}

/// A registered instance. Dropping it stops its heartbeats.
pub(super) struct Service {
    pub app: String,
    pub id: String,
    keep: KeepAlive,
}

impl Service {
    /// Returns the id of the shard that represents this instance: `<app>/<id>`. The app name is not
    /// escaped, because the demo's app names never contain `/` or `%`.
    pub fn shard(&self) -> String {
        format!("{}/{}", self.app, self.id)
    }

    /// Deregisters the instance.
    pub async fn leave(self) -> Result<(), Error> {
        self.keep.leave().await
    }
}

/// Records which worker works on which shard.
#[derive(Default)]
pub(super) struct WorkLog(Mutex<Holders>);

impl WorkLog {
    pub fn holders(&self) -> Holders {
        self.0.lock().clone()
    }

    /// Records that a worker has died, and so no longer works on any shard.
    pub fn died(&self, worker: &str) {
        self.0.lock().retain(|_, holder| holder != worker);
    }
}

/// Updates the [`WorkLog`] whenever a worker starts or stops working on a shard. Each worker has
/// its own `LoggedWork`.
struct LoggedWork {
    work_log: Arc<WorkLog>,
    worker: String,
}

#[async_trait]
impl ShardWork for LoggedWork {
    fn start(&self, shard: &ShardToken) {
        self.work_log.0.lock().insert(shard.shard.clone(), self.worker.clone());
    }

    async fn stop(&self, shard: &ShardToken) {
        let mut at_work = self.work_log.0.lock();
        if at_work.get(&shard.shard) == Some(&self.worker) {
            at_work.remove(&shard.shard);
        }
    }
}

impl Fleet {
    pub fn new(connection: &Connection, instances: u16, workers: u16) -> Result<Self, Error> {
        let nodes = connection.nodes();
        let options = Options { retry_timeout: RETRY_TIMEOUT, ..Options::default() };
        let client_starting_at = |first: usize| {
            let order = nodes.iter().cycle().skip(first).take(nodes.len());
            let order = order.cloned().collect::<Vec<_>>().join(",");
            connection.at(order).client_with(options.clone())
        };
        Ok(Self {
            name: format!("demo-{:08x}", fastrand::u32(..)),
            clients: (0..nodes.len()).map(client_starting_at).collect::<Result<_, _>>()?,
            nodes: nodes
                .iter()
                .map(|node| connection.at(node.clone()).client_with(options.clone()))
                .collect::<Result<_, _>>()?,
            work_log: Arc::default(),
            services: Vec::new(),
            workers: BTreeMap::new(),
            caches: BTreeMap::new(),
            services_wanted: instances.into(),
            workers_wanted: workers.into(),
            services_ever: 0,
            workers_ever: 0,
            caches_ever: 0,
        })
    }

    /// Returns the client with index `number`, modulo the number of clients.
    pub fn client(&self, number: usize) -> &Client {
        &self.clients[number % self.clients.len()]
    }

    /// Returns the name of the shard set.
    pub fn set(&self) -> &str {
        &self.name
    }

    /// Returns the names of the demo's service apps. The shard set has one shard for each instance
    /// of these apps.
    pub fn services(&self) -> Vec<String> {
        SERVICES.iter().map(|service| format!("{}-{service}", self.name)).collect()
    }

    /// Returns the name of the app whose instances are the shard set's workers.
    pub fn workers_app(&self) -> String {
        format!("{}-workers", self.name)
    }

    /// Returns the name of the app whose instances (the demo's "caches") form the ring.
    pub fn caches_app(&self) -> String {
        format!("{}-caches", self.name)
    }

    /// Returns the name of the set with the hot and the poison shard, and of its workers' app.
    pub fn jobs(&self) -> String {
        format!("{}-jobs", self.name)
    }

    fn sets(&self) -> [String; 2] {
        [self.name.clone(), self.jobs()]
    }

    fn apps(&self) -> Vec<String> {
        [self.services(), vec![self.workers_app(), self.caches_app(), self.jobs()]].concat()
    }

    /// Creates the demo's apps. They are created explicitly, not as a side effect of registering
    /// instances, so that a delayed registration cannot recreate an app after the cleanup has
    /// deleted it.
    pub async fn make_apps(&self) -> Result<(), Error> {
        for app in &self.apps() {
            let call = Call::put(path(&["v1", "apps", app])?).json(&PolicyBody::default())?;
            self.client(0).send(call).await?;
        }
        Ok(())
    }

    pub async fn register_instances(&mut self) -> Result<(), Error> {
        let registered = self.register_more(self.services_wanted).await?;
        self.services.extend(registered);
        Ok(())
    }

    /// Registers `count` more instances, alternating between the nodes.
    pub async fn register_more(&mut self, count: usize) -> Result<Vec<Service>, Error> {
        let first = self.services_ever;
        self.services_ever += count;
        let services = self.services();
        let registering = (first..first + count).map(|number| {
            let client = self.client(number);
            let app = services[number % services.len()].clone();
            async move {
                let ip = address_of("10.20", number);
                let id = format!("{ip}:8719");
                let keep = client.keep_alive(&app, &id, registration(&ip, number)).await?;
                Ok::<_, Error>(Service { app, id, keep })
            }
        });
        let registering: Vec<_> = registering.collect();
        let progress = progress::bar("registering instances", count as u64);
        let mut registered = Vec::new();
        let mut all = iter(registering).buffered(CONCURRENCY);
        while let Some(instance) = all.try_next().await? {
            registered.push(instance);
            progress.inc(1);
        }
        Ok(registered)
    }

    pub async fn make_shard_set(&self) -> Result<(), Error> {
        let per_worker = self.services_wanted.div_ceil(self.workers_wanted);
        let scaling = ScalingBody {
            shards_per_worker: Some(Integer(u32::try_from(per_worker).unwrap_or(u32::MAX))),
            load_per_worker: None,
            min: None,
            max: Some(Integer(1_000)),
            cooldown: Some(Millis(1_000)),
        };
        let workers =
            AppName::new(self.workers_app()).map_err(|e| Error::Invalid(e.to_string()))?;
        let set = ShardSetBody {
            apps: Some(self.services().iter().map(Into::into).collect()),
            scaling: Some(scaling),
            ..ShardSetBody::new(workers)
        };
        let call = Call::put(path(&["v1", "shard-sets", self.set()])?).json(&set)?;
        self.client(0).send(call).await?;
        Ok(())
    }

    pub async fn start_workers(&mut self) -> Result<(), Error> {
        for _ in 0..self.workers_wanted {
            self.start_worker().await?;
        }
        Ok(())
    }

    /// Starts one more worker and returns its id.
    pub async fn start_worker(&mut self) -> Result<String, Error> {
        let number = self.workers_ever;
        self.workers_ever += 1;
        let id = format!("worker-{}", number + 1);
        let settings = ShardWorkerSettings {
            set: self.set().to_owned(),
            app: self.workers_app(),
            id: id.clone(),
            registration: registration(&address_of("10.30", number), number),
        };
        let logged_work =
            Arc::new(LoggedWork { work_log: self.work_log.clone(), worker: id.clone() });
        let worker = self.client(number).work_on_shards(settings, logged_work).await?;
        self.workers.insert(id.clone(), worker);
        Ok(id)
    }

    /// Creates the hash ring for the demo's simulated cache servers.
    pub async fn make_ring(&self) -> Result<(), Error> {
        let call = Call::put(path(&["v1", "apps", &self.caches_app(), "ring"])?)
            .json(&RingBody::default())?;
        self.client(0).send(call).await.map(drop)
    }

    /// Starts a simulated cache server, which joins the hash ring. Returns the server's id.
    pub async fn start_cache(&mut self) -> Result<String, Error> {
        let number = self.caches_ever;
        self.caches_ever += 1;
        let id = format!("cache-{}", number + 1);
        let registration = registration(&address_of("10.40", number), number);
        let app = self.caches_app();
        let cache = self.client(number).keep_alive(&app, &id, registration).await?;
        self.caches.insert(id.clone(), cache);
        Ok(id)
    }

    /// Simulates a crash of the given worker and instances by stopping their heartbeats. First
    /// sends a final heartbeat for each of them, so that they all expire at the same time.
    pub async fn kill(&mut self, worker: &str, instances: &[String]) -> Result<(), Error> {
        drop(self.workers.remove(worker));
        let is_victim = |instance: &Service| instances.contains(&instance.shard());
        let (dead, alive) = self.services.drain(..).partition(is_victim);
        self.services = alive;
        let dead: Vec<(String, String)> =
            dead.into_iter().map(|instance: Service| (instance.app, instance.id)).collect();
        let app = self.workers_app();
        let client = self.client(0);
        let all = dead.iter().map(|(app, id)| (app.as_str(), id.as_str()));
        let heartbeats = all.chain([(app.as_str(), worker)]).map(|(app, id)| async move {
            let call = Call::put(path(&["v1", "apps", app, "instances", id, "heartbeat"])?);
            client.send(call).await
        });
        futures::future::try_join_all(heartbeats).await?;
        self.work_log.died(worker);
        Ok(())
    }

    /// Fetches the shard assignment from the cluster. Returns the worker that holds each shard, and
    /// the number of shards that are unassigned or about to move to another worker.
    pub async fn holders(&self) -> Result<(Holders, usize), Error> {
        let mut holders = Holders::new();
        let mut pending = 0;
        let call = Call::get(path(&["v1", "shard-sets", self.set(), "shards"])?);
        let list: SetShardList = self.client(0).send(call.params(&LARGEST_PAGE)?).await?.json()?;
        for shard in list.shards {
            pending += usize::from(shard.next.is_some() || shard.holder.is_none());
            if let Some(holder) = shard.holder {
                holders.insert(shard.shard, holder);
            }
        }
        Ok((holders, pending))
    }

    /// Returns the demo's service instances from the local, possibly stale state of `node`. Each
    /// instance is formatted as `app/id`, which is also the name of the shard for that instance.
    pub async fn instances_at(&self, node: &Client) -> Result<BTreeSet<String>, Error> {
        let mut names = BTreeSet::new();
        for app in self.services() {
            let call = Call::get(path(&["v1", "apps", &app, "instances"])?);
            let stale = ReadParams { consistency: Consistency::Stale, min_revision: None };
            let call = call.params(&stale)?.params(&LARGEST_PAGE)?;
            let list: InstanceList = node.send(call).await?.json()?;
            names.extend(list.instances.iter().map(|one| format!("{app}/{}", one.id)));
        }
        Ok(names)
    }

    pub async fn scaling(&self) -> Result<ScalingView, Error> {
        let call = Call::get(path(&["v1", "shard-sets", self.set(), "scaling"])?);
        self.client(0).send(call).await?.json()
    }

    /// Stops all instances and deletes everything that the demo created. Returns a description of
    /// each object that could not be deleted.
    pub async fn clean_up(mut self) -> Vec<String> {
        // Let the workers leave concurrently: if the cluster is down, each one waits for a timeout.
        // Services and caches do not deregister; they are deleted with their apps.
        let leaving = std::mem::take(&mut self.workers).into_values().map(ShardWorker::leave);
        drop(futures::future::join_all(leaving).await);
        self.services.clear();
        self.caches.clear();
        let mut left = Vec::new();
        for set in &self.sets() {
            let call = path(&["v1", "shard-sets", set]).map(Call::delete);
            self.delete(call, &format!("shard set {set}"), &mut left).await;
        }
        for app in &self.apps() {
            let call = path(&["v1", "apps", app]).map(Call::delete);
            let call = call.and_then(|call| call.params(&DeleteAppParams { cascade: true }));
            self.delete(call, &format!("app {app}"), &mut left).await;
        }
        left
    }

    /// Returns shell commands with which the user can delete the demo's objects by hand, as
    /// [`Fleet::clean_up`] would.
    pub fn cleanup_commands(&self) -> String {
        let mut commands =
            Vec::from(self.sets().map(|set| format!("roster shards delete {set} --yes")));
        let apps = self.apps();
        commands.extend(apps.iter().map(|app| format!("roster app delete {app} --cascade --yes")));
        commands.join("; ")
    }

    async fn delete(&self, call: Result<Call, Error>, what: &str, left: &mut Vec<String>) {
        let deleted = async { self.client(0).send(call?).await };
        match deleted.await {
            Ok(_) => {}
            Err(error) if error.code().is_some_and(Code::is_unknown_object) => {}
            Err(error) => left.push(format!("{what} ({error})")),
        }
    }
}

/// Returns a made-up IP address for instance `number`. `network` is the first two octets. Addresses
/// repeat after 62,500 instances.
pub(super) fn address_of(network: &str, number: usize) -> String {
    format!("{network}.{}.{}", number / 250 % 250, number % 250 + 1)
}

pub(super) fn registration(ip: &str, number: usize) -> Registration {
    Registration {
        ip: ip.into(),
        port: 8719,
        hostname: format!("host-{number}"),
        zone: ZONES[number % ZONES.len()].into(),
        version: "1.8.9".into(),
        ttl: Some(TTL),
        only_in_known_app: true,
        ..Registration::default()
    }
}
