//! A worker that processes the shards assigned to it.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use roster_wire::subscriber::DrainView;

use crate::Client;
use crate::error::Error;
use crate::instance::Registration;
use crate::registration::{KeepAlive, Status};
use crate::shard_runner::ShardRunner;
use crate::shards::ShardToken;

/// The reason why a shard could not be prepared. Operators see its message.
pub type PrepareError = Box<dyn std::error::Error + Send + Sync>;

/// Callbacks for the work on a shard. Each assignment gets `prepare`, and then either `start` and
/// `stop`, or `discard`. Calls for one shard never overlap; those for different shards may.
///
/// A call that fails or panics is assumed to have changed nothing, and is retried. After three
/// failures of `prepare` or of `start`, the worker reports the error, and the shard goes elsewhere.
#[async_trait]
pub trait ShardWork: Send + Sync + 'static {
    /// Loads what the work on a shard needs. In a set with `"handover":"prepare"`, another worker
    /// runs the shard meanwhile, so this must not write to the shard's data.
    ///
    /// The future is dropped if the shard is taken away, or after the set's `prepare_timeout`.
    async fn prepare(&self, _shard: &ShardToken) -> Result<(), PrepareError> {
        Ok(())
    }

    /// Frees what `prepare` has loaded, or has begun to load, for a shard that will not start.
    async fn discard(&self, _shard: &ShardToken) {}

    /// Starts the work on a shard in a task or thread of its own. Must not block.
    fn start(&self, shard: &ShardToken);

    /// Stops the work on a shard and returns when the work has stopped. This method is called once
    /// for each call to `start`, after all requests that the worker's [guard](crate::KeyGuard) has
    /// admitted for the shard have ended.
    ///
    /// This method must return within a fifth of the TTL. If heartbeats are failing and the call
    /// takes longer, the cluster may evict the worker and reassign the shard.
    ///
    /// As long as heartbeats succeed, the shard stays with this worker until the call returns, or
    /// until the set's `release_timeout`. A slow call does not delay other shards.
    async fn stop(&self, shard: &ShardToken);

    /// Returns how long the work needs after `start` to take effect. In a set with
    /// `"handover":"overlap"`, the previous worker goes on for that long.
    fn overlap(&self) -> Duration {
        Duration::ZERO
    }
}

/// Parameters of [`Client::work_on_shards`].
#[derive(Clone, Debug)]
pub struct ShardWorkerSettings {
    /// The name of the shard set.
    pub set: String,
    /// The app in which the set's workers are registered.
    pub app: String,
    /// The instance id of this worker.
    pub id: String,
    /// The instance data that this worker registers with, such as its address.
    pub registration: Registration,
}

/// A registered worker of a shard set. It starts work on shards that are assigned to it, and stops
/// and releases shards that are revoked. A shard is never released or started again before its work
/// has stopped.
///
/// If heartbeats fail for so long that the worker's [`Lease`](crate::Lease) ends, the worker stops all work
/// before the cluster can reassign the shards. Once it has a lease again, it starts the shards that
/// are assigned to it then.
///
/// The methods of [`ShardRunner`] list the running shards, report their costs, give them up, and
/// return the guard for the requests of a set that routes keys.
///
/// Before you drop the worker, call [`ShardWorker::leave`], which stops all work. Dropping the
/// worker without that call is like a crash: heartbeats end, but no work is stopped.
#[derive(Debug)]
pub struct ShardWorker {
    keep: KeepAlive,
    runner: ShardRunner,
}

impl Deref for ShardWorker {
    type Target = ShardRunner;

    fn deref(&self) -> &ShardRunner {
        &self.runner
    }
}

impl Client {
    /// Registers a worker and processes the shards that are assigned to it. Needs a Tokio runtime.
    ///
    /// # Errors
    /// See [`Client::keep_alive`].
    pub async fn work_on_shards(
        &self,
        settings: ShardWorkerSettings,
        work: Arc<dyn ShardWork>,
    ) -> Result<ShardWorker, Error> {
        let ShardWorkerSettings { set, app, id, registration } = settings;
        let keep = self.keep_alive(&app, &id, registration).await?;
        let runner = ShardRunner::start(self, &set, &app, &id, keep.lease(), work);
        Ok(ShardWorker { keep, runner })
    }
}

impl ShardWorker {
    /// Returns the status of the registration.
    pub fn status(&self) -> Status {
        self.keep.status()
    }

    /// Takes the worker out of service, and waits up to `wait` until it has handed over all its
    /// shards. Call this before [`leave`](Self::leave), so that no shard is left unserved.
    ///
    /// # Errors
    /// See [`KeepAlive::drain`].
    pub async fn drain(&self, wait: Duration) -> Result<DrainView, Error> {
        self.keep.drain(wait).await
    }

    /// Stops all work, then deregisters, so that other workers get the shards immediately.
    ///
    /// # Errors
    /// See [`KeepAlive::leave`]. All work has stopped in any case.
    pub async fn leave(self) -> Result<(), Error> {
        self.runner.stop_and_leave(self.keep.leave()).await
    }
}
