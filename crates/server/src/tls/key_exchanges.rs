//! The queue for TLS key exchanges, which serves the newest first while it is overloaded.
//!
//! After an outage, thousands of clients connect at once. In the order of arrival, each would wait
//! for all the others, and an overloaded node would complete only handshakes whose clients are about
//! to give up. The newest client is still waiting, so each key exchange removes one from the crowd.
//! A short queue keeps the order of arrival, so that a small flood starves nobody.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::Instant;

/// Maximum number of TLS key exchanges that run at the same time on one port. Each occupies a
/// thread for about 0.3 ms. With this limit, other tasks wait for only a few key exchanges, even if
/// thousands of clients connect at the same time.
const RUNNING_MAX: usize = 4;

/// Maximum number of times that a key exchange yields to other tasks while more are waiting. A new
/// connection brings several requests, and each of them yields too. If connections were accepted faster
/// than their requests are served, the requests would time out, and their clients would connect again.
const YIELDS_WHEN_BUSY: usize = 16;

/// A port is overloaded while a key exchange has waited for longer than this.
const OVERLOADED_AFTER: Duration = Duration::from_secs(1);

/// The key exchanges of one port.
#[derive(Debug, Default)]
pub(super) struct KeyExchanges(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    running: usize,
    arrivals: u64,
    /// The key is the number of the arrival.
    waiting: BTreeMap<u64, Waiter>,
}

#[derive(Debug)]
struct Waiter {
    since: Instant,
    start: oneshot::Sender<()>,
}

/// Allows one key exchange until it is dropped.
pub(super) struct Permit<'a> {
    queue: &'a Mutex<Queue>,
    number: u64,
}

impl KeyExchanges {
    /// Waits until a key exchange may run. Cancel safe.
    pub async fn acquire(&self) -> Permit<'_> {
        let (start, started) = oneshot::channel();
        let number = self.0.lock().push(Waiter { since: Instant::now(), start });
        let permit = Permit { queue: &self.0, number };
        drop(started.await);
        for _ in 0..YIELDS_WHEN_BUSY {
            yield_now().await;
            if self.0.lock().waiting.is_empty() {
                break;
            }
        }
        permit
    }

    pub fn is_overloaded(&self) -> bool {
        self.0.lock().is_overloaded()
    }
}

impl Queue {
    fn push(&mut self, waiter: Waiter) -> u64 {
        self.arrivals += 1;
        self.waiting.insert(self.arrivals, waiter);
        self.start_next();
        self.arrivals
    }

    fn is_overloaded(&self) -> bool {
        let oldest = self.waiting.values().next();
        oldest.is_some_and(|waiter| waiter.since.elapsed() > OVERLOADED_AFTER)
    }

    fn start_next(&mut self) {
        if self.running == RUNNING_MAX {
            return;
        }
        let next =
            if self.is_overloaded() { self.waiting.pop_last() } else { self.waiting.pop_first() };
        if let Some((_, waiter)) = next {
            self.running += 1;
            // If the waiter is being cancelled, its permit starts the next one.
            let _ = waiter.start.send(());
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut queue = self.queue.lock();
        if queue.waiting.remove(&self.number).is_none() {
            queue.running -= 1;
            queue.start_next();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::future::join_all;
    use futures::{FutureExt, poll};
    use tokio::time::{sleep, timeout};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_port_with_twice_its_load_serves_nearly_half_of_its_clients_without_delay() {
        let queue = KeyExchanges::default();
        let takes = SECOND / 10;
        let connect = async |number: u32| {
            sleep(takes * number / (2 * RUNNING_MAX as u32)).await;
            let arrived = Instant::now();
            let _permit = timeout(SECOND * 10, queue.acquire()).await.ok()?;
            sleep(takes).await;
            Some(arrived.elapsed())
        };
        let waits = join_all((0..2_000).map(connect)).await;
        let prompt = waits.into_iter().flatten().filter(|wait| *wait <= takes * 2).count();
        assert!(prompt >= 800, "only {prompt} clients were served without delay");
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_queue_keeps_the_order_of_arrival() {
        let queue = KeyExchanges::default();
        let served = Mutex::new(Vec::new());
        let connect = async |number: usize| {
            let _permit = queue.acquire().await;
            served.lock().push(number / RUNNING_MAX);
            sleep(SECOND / 10).await;
        };
        join_all((0..3 * RUNNING_MAX).map(connect)).await;
        assert!(served.lock().is_sorted(), "{served:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn requests_get_more_turns_than_a_crowd_of_key_exchanges_but_do_not_delay_a_single_one() {
        let queue = KeyExchanges::default();
        let turns_of_requests = async |clients| {
            let mut all = pin!(join_all((0..clients).map(|_| queue.acquire().map(drop))));
            let mut turns = 0;
            while poll!(&mut all).is_pending() {
                turns += 1;
                yield_now().await;
            }
            turns
        };
        assert_eq!(turns_of_requests(1).await, 1);
        assert!(turns_of_requests(24).await > 2 * 24);
    }

    #[tokio::test(start_paused = true)]
    async fn a_port_is_overloaded_until_its_waiters_have_run_or_left() {
        let queue = KeyExchanges::default();
        let running = join_all([(); RUNNING_MAX].map(|()| queue.acquire())).await;
        let mut waiter = Box::pin(queue.acquire());
        assert!(timeout(OVERLOADED_AFTER / 2, &mut waiter).await.is_err());
        assert!(!queue.is_overloaded());
        assert!(timeout(OVERLOADED_AFTER, &mut waiter).await.is_err());
        assert!(queue.is_overloaded());

        // The waiter leaves just after it was started, and must pass its permit on.
        drop(running);
        drop(waiter);
        assert!(!queue.is_overloaded());
        let all = join_all([(); RUNNING_MAX].map(|()| queue.acquire()));
        assert!(timeout(SECOND, all).await.is_ok(), "a permit was lost");
    }
}
