//! Acknowledges drains for a subscriber, once its calls to the instances that it no longer chooses
//! have ended (invariant S20).

use std::time::Duration;

use roster_types::names::Revision;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::Client;

/// Maximum time for which a call delays a drain, after its target was removed.
const CALLS_END_WITHIN: Duration = Duration::from_secs(5);

/// Signals the end of the calls to a target when it is dropped. Put it behind the `Arc` that the
/// subscriber's table shares with each call.
#[derive(Debug, Default)]
pub(super) struct InUse(CancellationToken);

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// A target that is no longer chosen, but may still have calls in flight.
#[derive(Clone)]
struct Removed {
    calls_ended: CancellationToken,
    /// The time after which these calls no longer delay a drain.
    deadline: Instant,
}

impl Removed {
    fn delays_drains(&self) -> bool {
        !self.calls_ended.is_cancelled() && Instant::now() < self.deadline
    }
}

/// The acknowledgements of one subscriber. Dropping it cancels those that are not complete.
pub(super) struct Acknowledger {
    client: Client,
    removed: Vec<Removed>,
    acks: JoinSet<()>,
}

impl Acknowledger {
    pub fn new(client: Client) -> Self {
        Self { client, removed: Vec::new(), acks: JoinSet::new() }
    }

    /// Makes later acknowledgements wait for the calls to these targets.
    pub fn record_removed<'a>(&mut self, targets: impl IntoIterator<Item = &'a InUse>) {
        self.removed.retain(Removed::delays_drains);
        let deadline = Instant::now() + CALLS_END_WITHIN;
        for target in targets {
            self.removed.push(Removed { calls_ended: target.0.clone(), deadline });
        }
    }

    /// Acknowledges `revision` in the background, after the calls to the removed targets.
    pub fn acknowledge(&mut self, subscriber: String, revision: Revision) {
        while self.acks.try_join_next().is_some() {}
        let client = self.client.clone();
        let removed = self.removed.clone();
        self.acks.spawn(async move {
            for target in removed {
                let _ = timeout_at(target.deadline, target.calls_ended.cancelled()).await;
            }
            // If the acknowledgement fails, the node requests it again.
            drop(client.acknowledge(&subscriber, revision).await);
        });
    }
}
