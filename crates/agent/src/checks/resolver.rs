//! Limits the DNS lookups of health checks. Each lookup blocks a thread until the system resolver
//! gives up, which can be long after the check has timed out. Without a limit, lookups could use up
//! the threads that write to the data directory.

use std::net::SocketAddr;
use std::sync::Arc;

use roster_util::single_flight::SingleFlight;
use tokio::sync::Semaphore;

type Found = Result<Vec<SocketAddr>, String>;

pub(crate) struct Resolver {
    permits: Arc<Semaphore>,
    /// The lookups in flight, keyed by `HOST:PORT`.
    running: SingleFlight<String, Found>,
}

impl Resolver {
    /// Creates a resolver that runs at most `running_max` lookups concurrently.
    pub fn new(running_max: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(running_max)), running: SingleFlight::default() }
    }

    /// Resolves `HOST:PORT`. Concurrent calls for the same address share one lookup.
    pub(super) async fn look_up(&self, authority: &str) -> Found {
        if let Some(running) = self.running.join(authority) {
            return running.await;
        }
        let permit = self.permits.clone().acquire_owned().await;
        let name = authority.to_owned();
        let look_up = || async move {
            let found = roster_world::look_up(name).await;
            drop(permit);
            found.map_err(|e| e.to_string())
        };
        self.running.join_or_spawn(authority.into(), look_up).await
    }
}
