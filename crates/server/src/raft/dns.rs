//! Single-flight DNS lookups of peers. With a slow DNS server, a lookup can take longer than the
//! caller's connect timeout. The lookup therefore continues after its caller has given up, and the
//! next caller waits for the same lookup or reuses its result. If each call started a new lookup,
//! none would ever finish in time, and more and more threads would wait for the DNS server.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roster_util::single_flight::SingleFlight;
use tokio::time::Instant;

/// How long a DNS answer is cached. The time is long enough for all waiting callers to use the
/// answer. It is kept short because a node's address can change when the node restarts.
const CACHE_TTL: Duration = Duration::from_secs(2);

type Found = Result<Vec<SocketAddr>, Arc<io::Error>>;

/// The result of a successful lookup.
#[derive(Debug)]
struct Cached {
    addresses: Vec<SocketAddr>,
    resolved_at: Instant,
}

/// The DNS lookups in progress, and the last successful result for each name.
#[derive(Debug, Default)]
pub struct Lookups {
    running: SingleFlight<String, Found>,
    cache: Arc<Mutex<HashMap<String, Cached>>>,
}

impl Lookups {
    /// Returns the addresses of `peer`, given as HOST:PORT, or the DNS error.
    pub async fn addresses(&self, peer: &str) -> Found {
        self.addresses_by(peer, Instant::now(), look_up).await
    }

    async fn addresses_by<F>(
        &self,
        peer: &str,
        now: Instant,
        begin: impl FnOnce(String) -> F,
    ) -> Found
    where
        F: Future<Output = Found> + Send + 'static,
    {
        let lookup = {
            // Hold the lock until the lookup is joined, so that it cannot finish in between.
            let cache = self.cache.lock();
            if let Some(cached) = cache.get(peer)
                && now.saturating_duration_since(cached.resolved_at) < CACHE_TTL
            {
                return Ok(cached.addresses.clone());
            }
            self.running.join_or_spawn(peer.to_owned(), || {
                let lookup = begin(peer.to_owned());
                let cache = self.cache.clone();
                let peer = peer.to_owned();
                async move {
                    let addresses = lookup.await?;
                    let cached =
                        Cached { addresses: addresses.clone(), resolved_at: Instant::now() };
                    cache.lock().insert(peer, cached);
                    Ok(addresses)
                }
            })
        };
        lookup.await
    }
}

async fn look_up(peer: String) -> Found {
    roster_world::look_up(peer).await.map_err(Arc::new)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use super::*;

    const PEER: &str = "node-1:7500";

    type Resolved = Result<Vec<SocketAddr>, io::ErrorKind>;

    fn found(response: Resolved) -> Found {
        response.map_err(|kind| Arc::new(kind.into()))
    }

    fn address(last: u8) -> Resolved {
        Ok(vec![([10, 0, 0, last], 7500).into()])
    }

    async fn resolve(lookups: &Lookups, now: Instant, response: Resolved) -> Resolved {
        let found = lookups.addresses_by(PEER, now, async move |_| found(response)).await;
        found.map_err(|e| e.kind())
    }

    #[tokio::test]
    async fn a_lookup_that_outlives_its_caller_is_reused() {
        let lookups = Lookups::default();
        let now = Instant::now();
        let (name_server, response) = oneshot::channel();
        let slow =
            lookups.addresses_by(PEER, now, async |_| found(response.await.expect("it answers")));
        timeout(Duration::ZERO, slow).await.expect_err("the name server has not answered");
        name_server.send(address(1)).expect("the lookup goes on");
        assert_eq!(resolve(&lookups, now, address(2)).await, address(1));
    }

    #[tokio::test]
    async fn an_answer_is_reused_for_two_seconds() {
        let lookups = Lookups::default();
        let now = Instant::now();
        assert_eq!(resolve(&lookups, now, address(1)).await, address(1));
        assert_eq!(resolve(&lookups, now, address(2)).await, address(1));
        let later = Instant::now() + CACHE_TTL;
        assert_eq!(resolve(&lookups, later, address(2)).await, address(2));
    }

    #[tokio::test]
    async fn a_failed_lookup_returns_the_reason_and_is_retried() {
        let lookups = Lookups::default();
        let unknown = Err(io::ErrorKind::NotFound);
        let now = Instant::now();
        assert_eq!(resolve(&lookups, now, unknown.clone()).await, unknown);
        assert_eq!(resolve(&lookups, now, address(1)).await, address(1));
    }
}
