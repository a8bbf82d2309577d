//! DNS lookups of peers. A slow DNS server can take longer to answer than a call waits for its
//! connection. So a lookup continues after its caller has given up, and the next caller waits for
//! the same lookup or reuses its response. If each call began a new lookup, none would ever finish in
//! time, and more and more threads would wait for the DNS server.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Time for which a DNS answer is cached. Long enough for all waiting callers to use it, but short
/// because a restarted node may have another address.
const RESPONSE_KEPT: Duration = Duration::from_secs(2);

type Found = Result<Vec<SocketAddr>, Arc<io::Error>>;
/// A DNS lookup that several callers can await. Yields the result and the time when it arrived.
type Lookup = Shared<BoxFuture<'static, (Found, Instant)>>;

/// Latest lookup of each name.
#[derive(Debug, Default)]
pub struct Lookups {
    last: Mutex<HashMap<String, Lookup>>,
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
            let mut last = self.last.lock();
            let usable = last.get(peer).filter(|lookup| is_usable(lookup, now)).cloned();
            usable.unwrap_or_else(|| {
                let begun = spawn_lookup(begin(peer.to_owned()));
                last.insert(peer.to_owned(), begun.clone());
                begun
            })
        };
        lookup.await.0
    }
}

/// Returns whether a lookup can be reused: it is running, or succeeded within [`RESPONSE_KEPT`].
fn is_usable(lookup: &Lookup, now: Instant) -> bool {
    let good = |(found, at): (Found, Instant)| {
        found.is_ok() && now.saturating_duration_since(at) < RESPONSE_KEPT
    };
    lookup.clone().now_or_never().is_none_or(good)
}

/// Runs the lookup on a task of its own, so that it survives its caller.
fn spawn_lookup(lookup: impl Future<Output = Found> + Send + 'static) -> Lookup {
    let task = tokio::spawn(async { (lookup.await, Instant::now()) });
    let ended = async { task.await.unwrap_or_else(|e| (Err(Arc::new(e.into())), Instant::now())) };
    ended.boxed().shared()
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

    async fn ask(lookups: &Lookups, now: Instant, response: Resolved) -> Resolved {
        let found = lookups.addresses_by(PEER, now, async move |_| found(response)).await;
        found.map_err(|e| e.kind())
    }

    #[tokio::test]
    async fn a_lookup_that_outlives_its_caller_is_not_repeated() {
        let lookups = Lookups::default();
        let now = Instant::now();
        let (name_server, response) = oneshot::channel();
        let slow =
            lookups.addresses_by(PEER, now, async |_| found(response.await.expect("it answers")));
        timeout(Duration::ZERO, slow).await.expect_err("the name server has not answered");
        name_server.send(address(1)).expect("the look-up goes on");
        assert_eq!(ask(&lookups, now, address(2)).await, address(1));
    }

    #[tokio::test]
    async fn an_answer_is_reused_for_two_seconds() {
        let lookups = Lookups::default();
        let now = Instant::now();
        assert_eq!(ask(&lookups, now, address(1)).await, address(1));
        assert_eq!(ask(&lookups, now, address(2)).await, address(1));
        let later = Instant::now() + RESPONSE_KEPT;
        assert_eq!(ask(&lookups, later, address(2)).await, address(2));
    }

    #[tokio::test]
    async fn a_failed_lookup_returns_the_reason_and_is_repeated() {
        let lookups = Lookups::default();
        let unknown = Err(io::ErrorKind::NotFound);
        let now = Instant::now();
        assert_eq!(ask(&lookups, now, unknown.clone()).await, unknown);
        assert_eq!(ask(&lookups, now, address(1)).await, address(1));
    }
}
