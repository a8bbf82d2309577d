//! The way of every heartbeat from this node to the leader, which may be this node itself. The
//! heartbeats of many requests go there in one batch, for which they gather some tens of milliseconds.
//!
//! The queue begins its work before Raft runs. Loading a large state takes seconds, and clients that
//! know only this node must not lose their sessions meanwhile. Nothing else is forwarded so early: a
//! read needs this node's state, and a write can be made at another node.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use roster_api::registry::{Heartbeat, HeartbeatTarget, Renewals, Unavailable};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::batcher::{BatchLimits, Batcher};
use super::finder::LeaderFinder;
use super::forward::{Forward, LeaderRouter, renew_at};
use super::heartbeat_calls::{CallCounter, HeartbeatCalls};
use crate::raft::peer_timing::PeerTiming;

/// Limits for batches of heartbeats. The cost of a batch hardly depends on its size. So there is
/// one batch at a time, and after a large batch the next one waits a moment for more heartbeats.
/// With 64 clients over three nodes, this grows a batch from 7 to 20 heartbeats, and saves 10 to 20
/// % of the cluster's CPU time for heartbeats.
///
/// Calls beyond `waiting_max` are refused immediately, which costs little. If queued, they would
/// not be answered before their clients give up and call again, which would add to the load.
const HEARTBEATS: BatchLimits = BatchLimits {
    max_in_flight: 1,
    bytes: 1 << 20,
    pause: Duration::from_millis(1),
    waiting_max: 8_192,
};

/// Approximate size of an encoded heartbeat without its strings, such as app name and instance id,
/// in bytes.
const HEARTBEAT_BYTES: usize = 96;

/// Bytes that an encoded heartbeat needs for each epoch that it acknowledges, not counting the
/// name of the ring's app.
const ACKED_EPOCHS_BYTES: usize = 16;

/// Upper limit of the timeout for heartbeats. Sentinel's transports give up after 3 s, and should
/// get an answer before then, even if it is an error.
const HEARTBEAT_TIMEOUT_MAX: Duration = Duration::from_millis(2_500);

/// Delay between attempts to find a leader while Raft does not run on this node.
const RETRY: Duration = Duration::from_millis(50);

/// The leader's answer to some heartbeats, or the reason why there is none.
type Answer = Result<Renewals, Unavailable>;

/// Takes heartbeats to the leader in batches.
pub struct HeartbeatQueue {
    batcher: Batcher<Vec<Heartbeat>, Answer>,
    route: Arc<Route>,
    calls: CallCounter,
    timing: Arc<PeerTiming>,
    timeout: Duration,
}

impl HeartbeatQueue {
    /// Starts the queue on the runtime `clients`, on which heartbeats arrive. That avoids handing
    /// them between threads, and keeps Raft's threads free.
    pub fn start(
        finder: LeaderFinder,
        timing: Arc<PeerTiming>,
        request_timeout: Duration,
        clients: &Handle,
    ) -> Self {
        let route = Arc::new(Route { finder, router: OnceLock::new() });
        let for_batches = route.clone();
        let _on_client_runtime = clients.enter();
        let batcher = Batcher::start(HEARTBEATS, move |requests: Vec<Vec<_>>, deadline| {
            let route = for_batches.clone();
            async move {
                let counts: Vec<_> = requests.iter().map(Vec::len).collect();
                let heartbeats: Vec<_> = requests.into_iter().flatten().collect();
                split(route.renew(&heartbeats, deadline).await, &counts)
            }
        });
        let timeout = request_timeout.min(HEARTBEAT_TIMEOUT_MAX);
        Self { batcher, route, calls: CallCounter::default(), timing, timeout }
    }

    /// Makes the queue use the leader that Raft knows. Call it once Raft takes part in the cluster.
    pub fn follow_raft(&self, forward: &Forward) {
        self.route.router.get_or_init(|| forward.router.clone());
    }

    /// Takes the heartbeats of one request to the leader, and returns its answer.
    pub async fn renew(&self, heartbeats: Vec<Heartbeat>) -> Answer {
        let call = self.calls.begin(heartbeats.len() != 1);
        let bytes = heartbeats.iter().map(weight).sum();
        // Others wait for an acknowledged epoch, and a request with many heartbeats is a batch already.
        let may_wait = matches!(&heartbeats[..], [one] if one.acked_epochs.is_empty());
        let deadline = call.since() + self.timeout;
        let answer = self.batcher.ask_or_gather(heartbeats, bytes, deadline, may_wait).await;
        let answer = answer.map_err(Unavailable::from).flatten();
        if answer.is_err() {
            call.refused();
            self.timing.heartbeat_refused();
        }
        answer
    }

    /// Returns the counts of the heartbeat requests that this node has received since its start.
    pub fn calls(&self) -> HeartbeatCalls {
        self.calls.read()
    }
}

/// Knows where the leader is: from this node's Raft or, until that runs, from the other nodes.
struct Route {
    router: OnceLock<Arc<LeaderRouter>>,
    finder: LeaderFinder,
}

impl Route {
    /// Sends a batch to the leader, and retries until `deadline`. Retries are safe, because renewing
    /// a session twice is harmless.
    async fn renew(&self, heartbeats: &[Heartbeat], deadline: Instant) -> Answer {
        loop {
            if let Some(router) = self.router.get() {
                return router.renew(heartbeats, deadline).await;
            }
            match self.renew_without_raft(heartbeats, deadline).await {
                Ok(renewals) => return Ok(renewals),
                Err(why) => {
                    self.finder.forget();
                    if Instant::now() + RETRY >= deadline {
                        return Err(Unavailable::NoLeader(why));
                    }
                }
            }
            sleep(RETRY).await;
        }
    }

    async fn renew_without_raft(
        &self,
        heartbeats: &[Heartbeat],
        deadline: Instant,
    ) -> Result<Renewals, String> {
        let link = self.finder.find(deadline).await;
        let link =
            link.ok_or("this node is loading its state, and no other node knows a leader")?;
        let left = deadline.saturating_duration_since(Instant::now());
        renew_at(&link, heartbeats, left / 2).await.map_err(|e| e.to_string()).flatten()
    }
}

/// Returns the approximate size of an encoded heartbeat, in bytes.
fn weight(heartbeat: &Heartbeat) -> usize {
    let names = match &heartbeat.target {
        HeartbeatTarget::Session(_) => 0,
        HeartbeatTarget::Instance { key, .. } | HeartbeatTarget::Observed { key, .. } => {
            key.app.as_str().len() + key.id.as_str().len()
        }
    };
    let acked_epochs =
        heartbeat.acked_epochs.iter().map(|(app, _)| app.as_str().len() + ACKED_EPOCHS_BYTES);
    let sender = heartbeat.sender.as_ref();
    let sender = sender.map_or(0, |sender| sender.process.len() + sender.address.len());
    HEARTBEAT_BYTES + names + acked_epochs.sum::<usize>() + sender
}

/// Splits the answer to a batch into one for each request. `counts` has the number of heartbeats of
/// each request.
fn split(answer: Answer, counts: &[usize]) -> Vec<Answer> {
    let Ok(Renewals { revision, results }) = answer else { return vec![answer; counts.len()] };
    let mut results = results.into_iter();
    let of_request =
        |count: &usize| Ok(Renewals { revision, results: results.by_ref().take(*count).collect() });
    counts.iter().map(of_request).collect()
}

#[cfg(test)]
mod tests {
    use roster_api::registry::{HeartbeatError, Sender};
    use roster_registry::names::{InstanceKey, Revision, SessionId};

    use super::*;
    use crate::leader::forward::encode;

    #[test]
    fn the_weight_of_a_heartbeat_is_at_least_its_encoded_size() {
        let named = |length: usize| {
            let name = "n".repeat(length);
            let key = InstanceKey::new(name.parse().expect("a name"), name.parse().expect("an id"));
            let acked_epochs = vec![(key.app.clone(), Revision(u64::MAX)); 3];
            let target = HeartbeatTarget::Instance { key, incarnation: None };
            let sender = Sender { process: name.clone().into(), address: name.into() };
            let (heartbeat_version, sender) = (Some(i64::MAX), Some(Box::new(sender)));
            Heartbeat { heartbeat_version, acked_epochs, sender, ..Heartbeat::of(target) }
        };
        let session = Heartbeat::of(HeartbeatTarget::Session("7".parse().expect("an id")));
        for heartbeat in [session, named(1), named(40), named(1_024)] {
            let bytes = encode(std::slice::from_ref(&heartbeat)).len();
            assert!(weight(&heartbeat) >= bytes, "{} for {bytes} bytes", weight(&heartbeat));
        }
    }

    #[test]
    fn each_request_of_a_batch_gets_the_results_of_its_own_heartbeats() {
        let renewals = |sessions: &[u64]| {
            let unknown = |session: &u64| Err(HeartbeatError::UnknownSession(SessionId(*session)));
            Ok(Renewals { revision: Revision(7), results: sessions.iter().map(unknown).collect() })
        };
        let answers = split(renewals(&[1, 2, 3, 4]), &[1, 0, 3]);
        assert_eq!(answers, [renewals(&[1]), renewals(&[]), renewals(&[2, 3, 4])]);
    }
}
