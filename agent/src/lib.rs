//! The agent, which runs beside services that know nothing of Roster. It checks their health and
//! keeps them registered, takes registrations from clients of Consul, and answers DNS.
//!
//! It is a client of the public API, so no holder of a token decides what the nodes call. Each part
//! is a task of its own, so that none waits for the cluster but the one that writes to it:
//!
//! ```text
//! file, consul -> host <- checks        the services of this host, and their health
//!                  |  \
//!             publish  dns <- a watch   what the cluster should know; what others may ask
//! ```
//!
//! docs/agent.md is the manual.

mod checks;
pub mod consul;
pub mod dns;
mod error;
pub mod file;
mod host;
mod publish;
mod service;
mod store;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use checks::Check;
pub use checks::transport::tls_without_verification;
pub use error::AgentError;
use futures::FutureExt;
use parking_lot::Mutex;
use roster_client::{Client, DrainView, Error, Health, HealthStatus};
use roster_wire::instance::id_on_host;
pub use service::Service;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::host::{Host, Origin, Wanted};
use crate::publish::{Progress, Publisher};
use crate::store::Store;

/// Longest time for which a caller waits until the cluster has a change.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The end of a drain's time, which is left for the answer that names those who lack the change.
const ANSWER_TIME: Duration = Duration::from_millis(100);

/// What an agent knows of its host.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The name of the host, unique in the cluster. The service `ID` is the instance `ID@NAME`.
    pub name: String,
    /// The address of the services that name none.
    pub ip: String,
    /// The time after which the services of a dead host are evicted, 1 s to 24 h. `None` for the
    /// cluster's default.
    pub ttl: Option<Duration>,
    /// The folder in which the registrations of Consul's clients outlast a restart.
    pub data_dir: Option<PathBuf>,
}

/// A handle of a running agent. Clones share it. It runs until [`Agent::stop`].
#[derive(Clone)]
pub struct Agent(Arc<Shared>);

struct Shared {
    client: Client,
    settings: Settings,
    host: Mutex<Host>,
    store: Store,
    /// Wakes [`Agent::follow_checks`].
    changed: Arc<Notify>,
    wanted: watch::Sender<Arc<Wanted>>,
    progress: watch::Receiver<Progress>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Agent {
    /// Starts an agent with the services that its data folder has. It needs no running cluster, and
    /// opens its session with its first service. Needs a Tokio runtime.
    ///
    /// # Errors
    /// A setting is not valid, or the data folder cannot be used.
    pub fn start(client: Client, settings: Settings) -> Result<Self, AgentError> {
        service::validate_host(&settings).map_err(AgentError::Invalid)?;
        let (store, stored) = Store::open(settings.data_dir.as_deref())?;
        let changed = Arc::new(Notify::new());
        let host = Mutex::new(Host::new(settings.clone(), changed.clone()));
        let (wanted, (progress_sender, progress)) =
            (watch::Sender::default(), watch::channel(Progress::default()));
        let (stop, tasks) = (CancellationToken::new(), TaskTracker::new());
        let publisher = Publisher::new(client.clone(), &settings, progress_sender);
        tasks.spawn(publisher.run(wanted.subscribe(), stop.clone()));
        let shared =
            Shared { client, settings, host, store, changed, wanted, progress, stop, tasks };
        let agent = Self(Arc::new(shared));
        agent.change(|host| host.restore(stored));
        agent.spawn(agent.clone().follow_checks());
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
    /// refusal of the service `id`, if there is one. An outage is no refusal.
    pub async fn flush(&self, id: &str) -> Option<Error> {
        let (number, mut progress) = (self.0.wanted.borrow().number, self.0.progress.clone());
        let reached = progress.wait_for(|progress| progress.number >= number);
        timeout(FLUSH_TIMEOUT, reached).await.ok()?.ok()?.refusals.get(id).cloned()
    }

    /// Takes the service `id` of `app` out of service, and waits until every subscriber of the app has
    /// that change, but at most for `wait`.
    ///
    /// # Errors
    /// See [`Client::drain`]. It fails in time, too.
    pub async fn drain(&self, app: &str, id: &str, wait: Duration) -> Result<DrainView, Error> {
        let until = Instant::now() + wait;
        self.force_health(id, Health::new(HealthStatus::Draining, "asked to stop"));
        let drain = async {
            // No earlier health may be on its way when the wait begins.
            self.flush(id).await;
            let left = until.saturating_duration_since(Instant::now() + ANSWER_TIME);
            self.0.client.drain(app, &id_on_host(id, &self.0.settings.name), None, left).await
        };
        let late = |_| Error::Background(format!("no node has answered within {wait:?}"));
        timeout_at(until, drain).await.map_err(late)?
    }

    /// Ends the checks, closes the ports and deregisters all services. If the cluster does not
    /// answer within 2 s, they are left to expire.
    pub async fn stop(&self) {
        self.0.stop.cancel();
        self.0.tasks.close();
        self.0.tasks.wait().await;
        self.0.host.lock().clear();
    }

    /// Runs a task until the agent stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // With the box, tokio's code for a task is compiled once.
        self.0.tasks.spawn(self.0.stop.clone().run_until_cancelled_owned(task.boxed()));
    }

    /// Changes the services, and passes the result on to the cluster and to DNS.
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
            if has_removed && let Err(why) = self.save().await {
                tracing::warn!("{why}");
            }
            match due {
                Some(due) => drop(timeout_at(due, self.0.changed.notified()).await),
                None => self.0.changed.notified().await,
            }
        }
    }

    /// Writes the registrations of Consul's clients to the data folder, if there is one.
    async fn save(&self) -> Result<(), AgentError> {
        self.0.store.save(|| self.0.host.lock().to_store()).await
    }
}
