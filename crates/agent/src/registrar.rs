//! Applies changes to the services of this host, persists them, and waits for the cluster to
//! receive them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use roster_client::{Code, Error};
use roster_world::wall_ms;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::cache::{Cache, Owner};
use crate::checks::LastResult;
use crate::host::SharedHost;
use crate::publish::Progress;
use crate::store::{STATE, Store, boot_id};
use crate::tasks::{FLUSH_TIMEOUT, Tasks};

/// Interval at which the times of the latest check results are persisted. A changed result is
/// persisted immediately.
const PERSIST_EVERY: Duration = Duration::from_secs(5);

/// The state that lets the next process continue where this one stopped.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct RestartState {
    /// The session id, including its secret part.
    pub session: Option<String>,
    /// The latest check results, by check id.
    pub results: BTreeMap<String, LastResult>,
    /// The [`boot_id`] of the system when the check results in `results` were saved.
    pub boot: String,
    /// See [`Progress::rejected`].
    pub rejected: BTreeSet<String>,
    /// When lost services must have registered again, in Unix milliseconds.
    #[serde(default)]
    pub recovery_ends_ms: Option<u64>,
}

/// Manages the agent's local services, and tracks which changes to them have reached the cluster.
pub(crate) struct Registrar {
    pub host: Arc<SharedHost>,
    pub progress: watch::Receiver<Progress>,
    /// Notified when the [`RestartState`] should be persisted.
    pub state_changed: Arc<Notify>,
    /// The agent's cache for the local datacenter. The registrar invalidates this cache after
    /// flushing its changes to the cluster.
    cache: Arc<Cache>,
    store: Arc<Store>,
    tasks: Tasks,
}

impl Registrar {
    pub fn new(
        host: Arc<SharedHost>,
        progress: watch::Receiver<Progress>,
        cache: Arc<Cache>,
        store: Arc<Store>,
        tasks: Tasks,
    ) -> Self {
        Self { host, progress, state_changed: Arc::default(), cache, store, tasks }
    }

    /// Waits up to [`FLUSH_TIMEOUT`] until the cluster has received all changes made so far.
    /// Returns the error if the cluster rejected the service `id`.
    pub async fn flush(&self, id: &str) -> Option<Error> {
        let is_flushed = self.flush_all().await;
        self.cache.invalidate();
        self.progress.borrow().rejections.get(id).filter(|_| is_flushed).cloned()
    }

    /// Waits up to [`FLUSH_TIMEOUT`] for an attempt to publish all changes made so far. Returns
    /// whether there was one.
    pub async fn flush_all(&self) -> bool {
        let number = self.host.wanted().number;
        let mut progress = self.progress.clone();
        let reached = progress.wait_for(|progress| progress.number >= number);
        timeout(FLUSH_TIMEOUT, reached).await.is_ok_and(|reached| reached.is_ok())
    }

    /// Returns whether `error` rejects the host's own token. That is an outage, and no verdict on a
    /// service.
    pub fn is_outage(&self, error: &Error) -> bool {
        self.cache.owner == Owner::Host && error.is(Code::Unauthenticated)
    }

    /// Writes the registrations of Consul clients to the data directory, if there is one.
    pub async fn save(&self) {
        self.store.save(|| self.host.lock().to_store()).await;
    }

    /// Writes the [`RestartState`] to disk immediately. Does nothing if the agent has no data
    /// directory.
    pub async fn save_restart_state(&self) {
        self.store.write_now(&STATE, || self.restart_state()).await;
    }

    pub fn restart_state(&self) -> RestartState {
        let results = self.host.lock().results(self.tasks.is_leaving());
        let recovery_ends = self.host.lock().recovery.as_ref().map(|recovery| recovery.until);
        let left = recovery_ends.map(|until| until.saturating_duration_since(Instant::now()));
        let Progress { session, rejected, .. } = &*self.progress.borrow();
        RestartState {
            session: session.clone(),
            results,
            boot: boot_id().into(),
            rejected: rejected.clone(),
            recovery_ends_ms: left.map(|left| wall_ms() + left.as_millis() as u64),
        }
    }

    /// Publishes health check results whenever they change. If a change is rate-limited, it is
    /// published as soon as the limit allows.
    pub async fn watch_checks(self: Arc<Self>) {
        loop {
            let (has_removed, due) = {
                let mut host = self.host.lock();
                let has_removed = host.remove_failed(Instant::now());
                host.end_recovery_if_due(Instant::now());
                self.host.update_wanted(&mut host);
                (has_removed, host.next_due())
            };
            self.state_changed.notify_one();
            if has_removed {
                self.save().await;
            }
            let latest = Instant::now() + PERSIST_EVERY;
            let deadline = due.map_or(latest, |it| it.min(latest));
            drop(timeout_at(deadline, self.host.changed()).await);
        }
    }
}
