//! TLS handshakes that outlast the attempt that began them.
//!
//! After an outage, thousands of clients connect at once, and a node may need longer for all their
//! handshakes than an attempt waits. If each retry began another one, the node would complete only
//! handshakes that nobody waits for any more, and never recover. So a retry continues the earlier one.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use http::uri::Authority;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

/// How long a handshake may take, and how long after its start its connection may first be used. A
/// node waits just as long for it.
const LIFETIME: Duration = Duration::from_secs(10);

/// The abandoned handshakes of a client, oldest first. `S` is the resulting connection.
#[derive(Debug)]
pub(super) struct Handshakes<S>(Mutex<VecDeque<Handshake<S>>>);

impl<S> Default for Handshakes<S> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

#[derive(Debug)]
pub(super) struct Handshake<S> {
    node: Authority,
    began: Instant,
    task: AbortOnDropHandle<io::Result<S>>,
}

impl<S: Send + 'static> Handshake<S> {
    pub fn begin(
        node: Authority,
        handshake: impl Future<Output = io::Result<S>> + Send + 'static,
    ) -> Self {
        let task = tokio::spawn(async { timeout(LIFETIME, handshake).await? });
        Self { node, began: Instant::now(), task: AbortOnDropHandle::new(task) }
    }
}

impl<S> Handshakes<S> {
    /// Takes the oldest abandoned handshake with `node` that is still of use.
    pub fn take(&self, node: &Authority) -> Option<Handshake<S>> {
        let mut abandoned = self.0.lock();
        abandoned.retain(|it| it.began.elapsed() < LIFETIME);
        let oldest = abandoned.iter().position(|it| it.node == *node)?;
        abandoned.remove(oldest)
    }

    /// Waits for a handshake. If this future is dropped, the handshake goes on, for [`Self::take`].
    pub async fn finish(&self, handshake: Handshake<S>) -> io::Result<S> {
        let mut awaited = Awaited { abandoned: self, handshake: None };
        let result = (&mut awaited.handshake.insert(handshake).task).await;
        awaited.handshake = None;
        result?
    }
}

struct Awaited<'a, S> {
    abandoned: &'a Handshakes<S>,
    handshake: Option<Handshake<S>>,
}

impl<S> Drop for Awaited<'_, S> {
    fn drop(&mut self) {
        self.abandoned.0.lock().extend(self.handshake.take());
    }
}
