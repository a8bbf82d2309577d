//! Forwards heartbeats from this node to the leader, which may be this node itself. Heartbeats are
//! collected for a few tens of milliseconds and then sent in one batch.

use std::sync::Arc;
use std::time::Duration;

use roster_api::registry::{Heartbeat, Renewal, Sender, Unavailable};
use tokio::runtime::Handle;

use super::batcher::{BatchLimits, Batcher};
use super::forward::Forward;
use super::heartbeat_calls::{CallCounter, HeartbeatCalls};
use crate::raft::peer_timing::PeerTiming;
use crate::raft::rpc::Renewals;

/// Limits for batches of heartbeats.
///
/// A large batch costs about as much as a small one, so these limits favour large batches. Only one
/// batch is in flight at a time. After a large batch, the queue waits briefly for more heartbeats
/// before it sends the next batch. With 64 clients and three nodes, this increases the batch size
/// from 7 to 20 heartbeats. It saves 10% to 20% of the CPU time that the cluster spends on
/// heartbeats.
///
/// Calls beyond `waiting_max` are rejected immediately, which is cheap. If they were queued, their
/// clients would time out and retry before the response arrived, which would add to the load.
const HEARTBEATS: BatchLimits = BatchLimits {
    max_in_flight: 1,
    bytes: 1 << 20,
    pause: Duration::from_millis(1),
    gather: Duration::from_millis(40),
    waiting_max: 8_192,
};

/// Approximate size of an encoded heartbeat without its strings, such as app name and instance id,
/// in bytes.
const HEARTBEAT_BYTES: usize = 96;

/// Encoded size of a heartbeat's sender information in bytes, excluding its strings.
const SENDER_BYTES: usize = 16;

/// Maximum timeout for a heartbeat request. Some clients give up after 3 s, so the node must
/// respond before then, even if only with an error.
const HEARTBEAT_TIMEOUT_MAX: Duration = Duration::from_millis(2_500);

/// The leader's response to a heartbeat, or the error that prevented a response.
type RenewalResult = Result<Renewal, Unavailable>;

/// A queue that forwards heartbeats to the leader in batches.
pub struct HeartbeatQueue {
    batcher: Batcher<Heartbeat, RenewalResult>,
    calls: CallCounter,
    timeout: Duration,
}

impl HeartbeatQueue {
    /// Starts the queue on the `clients` runtime, which also receives the heartbeats. This avoids
    /// passing heartbeats between threads, and keeps the work off Raft's threads.
    pub fn start(
        forward: &Forward,
        timing: Arc<PeerTiming>,
        request_timeout: Duration,
        clients: &Handle,
    ) -> Self {
        let router = forward.router.clone();
        let _on_client_runtime = clients.enter();
        let batcher = Batcher::start(HEARTBEATS, move |heartbeats: Vec<_>, deadline| {
            let router = router.clone();
            let timing = timing.clone();
            async move {
                let response = router.renew(&heartbeats, deadline).await;
                match response {
                    Ok(_) => timing.heartbeats_passed(),
                    Err(_) => timing.heartbeats_failed(),
                }
                split(response, heartbeats.len())
            }
        });
        let timeout = request_timeout.min(HEARTBEAT_TIMEOUT_MAX);
        Self { batcher, calls: CallCounter::default(), timeout }
    }

    /// Forwards a heartbeat to the leader and returns the response.
    ///
    /// If the queue is full, the heartbeat is rejected, and session TTLs keep running. If a full
    /// queue paused the TTLs, any client could keep dead instances registered by flooding the
    /// queue.
    pub async fn renew(&self, heartbeat: Heartbeat) -> RenewalResult {
        let call = self.calls.begin();
        let bytes = weight(&heartbeat);
        let response = self.batcher.ask(heartbeat, bytes, call.since() + self.timeout).await;
        let response = response.map_err(Unavailable::from).flatten();
        if response.is_err() {
            call.rejected();
        }
        response
    }

    /// Returns the counts of the heartbeat requests that this node has received since its start.
    pub fn calls(&self) -> HeartbeatCalls {
        self.calls.read()
    }
}

/// Returns the approximate size of an encoded heartbeat, in bytes.
fn weight(heartbeat: &Heartbeat) -> usize {
    let instance = heartbeat.target.instance();
    let names = instance.map_or(0, |key| key.app.as_str().len() + key.id.as_str().len());
    let sender = heartbeat.sender.as_deref();
    let sender = sender.map_or(0, |Sender { process, address, registered }| {
        SENDER_BYTES + process.len() + address.len() + registered.as_ref().map_or(0, |it| it.len())
    });
    HEARTBEAT_BYTES + names + sender
}

/// Splits the response to a batch of `count` heartbeats into one result per heartbeat.
fn split(response: Result<Renewals, Unavailable>, count: usize) -> Vec<RenewalResult> {
    match response {
        Ok(Renewals { revision, results }) => {
            results.into_iter().map(|result| Ok(Renewal { revision, result })).collect()
        }
        Err(why) => vec![Err(why); count],
    }
}

#[cfg(test)]
mod tests {
    use roster_api::registry::HeartbeatTarget;
    use roster_registry::names::InstanceKey;

    use super::*;
    use crate::leader::forward::encode;

    #[test]
    fn the_weight_of_a_heartbeat_is_at_least_its_encoded_size() {
        let named = |length: usize| {
            let name = "n".repeat(length);
            let key = InstanceKey::new(name.parse().expect("a name"), name.parse().expect("an id"));
            let target = HeartbeatTarget::Instance { key, incarnation: None };
            let registered = Some(name.clone().into());
            let sender = Sender { process: name.clone().into(), address: name.into(), registered };
            let heartbeat_version = Some(i64::MAX);
            let sender = Some(Box::new(sender));
            Heartbeat { heartbeat_version, sender, ..Heartbeat::of(target) }
        };
        let session = Heartbeat::of(HeartbeatTarget::Session("7".parse().expect("an id")));
        for heartbeat in [session, named(1), named(40), named(1_024)] {
            let bytes = encode(std::slice::from_ref(&heartbeat)).len();
            assert!(weight(&heartbeat) >= bytes, "{} for {bytes} bytes", weight(&heartbeat));
        }
    }
}
