//! TLS handshakes with nodes that may be overloaded.
//!
//! After an outage, thousands of clients connect at once, and a node may need longer for all their
//! handshakes than an attempt waits. If each retry began another one, the node would complete only
//! handshakes that nobody waits for any more, and never recover. Three rules prevent that:
//!
//! - A retry continues the earlier handshake.
//! - The client has only one handshake at a time with each node, unless a recent one was fast and
//!   none is overdue. An overloaded node serves the newest first, so some are fast even then.
//! - If all recent handshakes were slow, with more than one node, failing over will not help, so
//!   attempts wait longer. A prompt response ends that, because nodes that were frozen also complete
//!   slow handshakes when they continue.
//!
//! A single address may belong to a load balancer, where only a new handshake reaches another node.
//! There a retry takes only a handshake that is complete, and waits for no other.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::uri::Authority;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

/// How long a handshake may take, and how long after its start its connection may first be used. A
/// node waits just as long for it.
const LIFETIME: Duration = Duration::from_secs(10);

/// A handshake that takes longer than this is slow.
const SLOW: Duration = Duration::from_millis(500);

/// A completed handshake is recent if it is one of the last [`RECENT_COUNT`], and not older than this.
const RECENT_FOR: Duration = Duration::from_secs(30);
const RECENT_COUNT: usize = 3;

/// The handshakes of a client. `S` is the resulting connection.
#[derive(Debug)]
pub(super) struct Handshakes<S> {
    /// Those that no attempt waits for, oldest first.
    abandoned: Mutex<VecDeque<Handshake<S>>>,
    /// The latest completed ones, newest first.
    completed: Arc<Mutex<VecDeque<Completed>>>,
    /// For each node, a lock that is held during a handshake that must be the only one.
    locks: Mutex<BTreeMap<String, Arc<AsyncMutex<()>>>>,
    has_one_address: bool,
}

#[derive(Clone, Debug)]
struct Completed {
    node: Authority,
    ended: Instant,
    took: Duration,
}

#[derive(Debug)]
struct Handshake<S> {
    node: Authority,
    began: Instant,
    task: AbortOnDropHandle<io::Result<S>>,
}

impl<S: Send + 'static> Handshakes<S> {
    /// Returns a connection to `node`, from an abandoned handshake or from a new one. `open` opens the
    /// socket for a new handshake, and returns that handshake.
    ///
    /// If this future is dropped, the handshake goes on, for the next call.
    pub async fn connect<H: Future<Output = io::Result<S>> + Send + 'static>(
        &self,
        node: &Authority,
        open: impl Future<Output = io::Result<H>>,
    ) -> io::Result<S> {
        let turn = self.wait_for_turn(node).await;
        if let Some(earlier) = self.take(node) {
            drop(turn);
            return self.finish(earlier).await;
        }
        let handshake = open.await?;
        let began = Instant::now();
        let completed = self.completed.clone();
        let with = node.clone();
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let stream = timeout(LIFETIME, handshake).await??;
            let mut completed = completed.lock();
            completed.push_front(Completed {
                node: with,
                ended: Instant::now(),
                took: began.elapsed(),
            });
            completed.truncate(RECENT_COUNT);
            drop((completed, turn));
            Ok(stream)
        }));
        self.finish(Handshake { node: node.clone(), began, task }).await
    }
}

impl<S> Handshakes<S> {
    /// Set `has_one_address` if only one endpoint is configured.
    pub fn new(has_one_address: bool) -> Self {
        Self {
            abandoned: Mutex::default(),
            completed: Arc::default(),
            locks: Mutex::default(),
            has_one_address,
        }
    }

    /// Returns the least time that an attempt should wait for a connection. It is zero unless the
    /// nodes are overloaded.
    pub fn patience(&self) -> Duration {
        let recent = self.recent();
        let is_widespread = recent.iter().any(|it| it.node != recent[0].node);
        let fastest = recent.iter().map(|it| it.took).min();
        let slow = fastest.filter(|took| is_widespread && *took > SLOW);
        slow.map_or(Duration::ZERO, |took| (took * 2).min(LIFETIME / 2))
    }

    /// Records how long a node took for a successful response.
    pub fn record_response(&self, took: Duration) {
        if took <= SLOW {
            self.completed.lock().retain(|it| it.took <= SLOW);
        }
    }

    fn recent(&self) -> Vec<Completed> {
        self.completed.lock().iter().filter(|it| it.ended.elapsed() < RECENT_FOR).cloned().collect()
    }

    /// Returns whether a handshake with `node`, or with two other nodes, is still running although its
    /// attempt has given up. A single other node may just hang.
    fn is_overdue(&self, node: &Authority) -> bool {
        let abandoned = self.abandoned.lock();
        let running = abandoned.iter().filter(|it| !it.task.is_finished());
        let nodes = Vec::from_iter(running.map(|it| &it.node));
        nodes.iter().any(|it| *it == node || *it != nodes[0])
    }

    /// Waits until a handshake with `node` may begin. Returns a guard if it must be the only one.
    async fn wait_for_turn(&self, node: &Authority) -> Option<OwnedMutexGuard<()>> {
        let is_fast = || self.recent().iter().any(|it| it.took <= SLOW) && !self.is_overdue(node);
        if self.has_one_address || is_fast() {
            return None;
        }
        let lock = self.locks.lock().entry(node.to_string()).or_default().clone();
        let guard = lock.lock_owned().await;
        (!is_fast()).then_some(guard)
    }

    /// Takes the oldest abandoned handshake with `node` that is still of use.
    fn take(&self, node: &Authority) -> Option<Handshake<S>> {
        let may_wait = !self.has_one_address;
        let mut abandoned = self.abandoned.lock();
        abandoned.retain(|it| it.began.elapsed() < LIFETIME);
        let is_usable = |it: &Handshake<S>| it.node == *node && (may_wait || it.task.is_finished());
        let oldest = abandoned.iter().position(is_usable)?;
        abandoned.remove(oldest)
    }

    /// Waits for a handshake. If this future is dropped, the handshake goes on, for [`Self::take`].
    async fn finish(&self, handshake: Handshake<S>) -> io::Result<S> {
        let mut awaited = Awaited { handshakes: self, handshake: None };
        let result = (&mut awaited.handshake.insert(handshake).task).await;
        awaited.handshake = None;
        result?
    }
}

struct Awaited<'a, S> {
    handshakes: &'a Handshakes<S>,
    handshake: Option<Handshake<S>>,
}

impl<S> Drop for Awaited<'_, S> {
    fn drop(&mut self) {
        self.handshakes.abandoned.lock().extend(self.handshake.take());
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const FAST: Duration = Duration::from_millis(10);
    const SECOND: Duration = Duration::from_secs(1);

    async fn connect(handshakes: &Handshakes<()>, node: &'static str, takes: Duration) {
        let handshake = async move {
            sleep(takes).await;
            Ok(())
        };
        let node = Authority::from_static(node);
        handshakes.connect(&node, async { Ok(handshake) }).await.expect("connected");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_handshakes_with_a_node_take_turns_and_fast_ones_wait_only_for_the_first() {
        for (takes, turns) in [(SECOND, 4), (FAST, 2)] {
            let handshakes = Handshakes::new(false);
            let began = Instant::now();
            join_all([(); 4].map(|()| connect(&handshakes, "a:1", takes))).await;
            assert_eq!(began.elapsed(), takes * turns);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_handshakes_with_two_nodes_keep_the_turns_despite_a_fast_one() {
        for (overdue, turns) in [(&["a:1"][..], 1), (&["a:1", "b:1"][..], 4)] {
            let handshakes = Handshakes::new(false);
            for node in overdue {
                timeout(SECOND, connect(&handshakes, node, LIFETIME)).await.expect_err("overdue");
            }
            connect(&handshakes, "c:1", FAST).await;
            let began = Instant::now();
            join_all([(); 4].map(|()| connect(&handshakes, "c:1", SECOND))).await;
            assert_eq!(began.elapsed(), SECOND * turns);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_hangs_delays_no_other_node_and_extends_no_timeout() {
        let handshakes = Handshakes::new(false);
        timeout(SECOND, connect(&handshakes, "a:1", LIFETIME * 2)).await.expect_err("it hangs");
        timeout(FAST * 2, connect(&handshakes, "b:1", FAST)).await.expect("no wait");
        sleep(LIFETIME).await;
        assert_eq!(handshakes.patience(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn behind_one_address_a_retry_does_not_wait_for_a_node_that_hangs() {
        let handshakes = Handshakes::new(true);
        timeout(SECOND, connect(&handshakes, "a:1", LIFETIME * 2)).await.expect_err("it hangs");
        timeout(FAST * 2, connect(&handshakes, "a:1", FAST)).await.expect("another node");
        for _ in 0..RECENT_COUNT {
            connect(&handshakes, "a:1", SECOND).await;
        }
        assert_eq!(handshakes.patience(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_wait_longer_only_while_recent_handshakes_with_several_nodes_are_all_slow() {
        let handshakes = Handshakes::new(false);
        for _ in 0..RECENT_COUNT {
            connect(&handshakes, "a:1", SECOND).await;
        }
        assert_eq!(handshakes.patience(), Duration::ZERO);
        connect(&handshakes, "b:1", SECOND).await;
        assert_eq!(handshakes.patience(), SECOND * 2);
        handshakes.record_response(SECOND);
        assert_eq!(handshakes.patience(), SECOND * 2);
        handshakes.record_response(FAST);
        assert_eq!(handshakes.patience(), Duration::ZERO);
        connect(&handshakes, "a:1", SECOND).await;
        connect(&handshakes, "b:1", SECOND).await;
        sleep(RECENT_FOR).await;
        assert_eq!(handshakes.patience(), Duration::ZERO);
        connect(&handshakes, "b:1", FAST).await;
        connect(&handshakes, "a:1", SECOND).await;
        assert_eq!(handshakes.patience(), Duration::ZERO);
    }
}
