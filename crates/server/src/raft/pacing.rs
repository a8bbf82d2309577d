//! Keeps the leader's large transfers from crowding out its heartbeats.
//!
//! Log entries, snapshots and heartbeats have their own connections, but share the network's queues.
//! On a slow link, TCP fills these queues, and the heartbeats wait behind the data until the
//! followers elect another leader, which begins the transfer again. So a transfer is sent in pieces,
//! and pauses whenever a majority is late in acknowledging the heartbeats. On a fast link, it never
//! pauses, however long the link is.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::{Instant as _, WatchReceiver};
use openraft::metrics::RaftDataMetrics;
use roster_storage::raft_types::{TypeConfig, alias};
use tokio::time::{Instant, sleep};

use super::Raft;
use super::peer_timing::PeerTiming;
use super::steering::heartbeats::PER_ELECTION_TIMEOUT;

/// Maximum duration of a pause, and of the pauses of all transfers while no heartbeat is
/// acknowledged. The queues have drained by then, so the transfers are not the cause.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// Interval at which a paused transfer looks for a new acknowledgement.
const CHECK_EVERY: Duration = Duration::from_millis(10);

/// Tells when a majority has last acknowledged this node as its leader. Clones share the source.
#[derive(Clone, Default)]
pub struct QuorumAcks(
    Arc<OnceLock<alias::WatchReceiverOf<TypeConfig, RaftDataMetrics<TypeConfig>>>>,
);

impl QuorumAcks {
    /// Begins to follow `raft`, which can only be created after its network layer.
    pub fn follow(&self, raft: &Raft) {
        self.0.get_or_init(|| raft.data_metrics());
    }

    /// Returns whether the last message that a majority has acknowledged is older than `limit`.
    fn is_older_than(&self, limit: Duration) -> bool {
        let last = self.0.get().and_then(|metrics| metrics.borrow_watched().last_quorum_acked);
        last.is_some_and(|sent| sent.elapsed() > limit)
    }
}

impl fmt::Debug for QuorumAcks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuorumAcks").finish_non_exhaustive()
    }
}

/// Paces one transfer.
#[derive(Debug)]
pub struct Pacer {
    acks: QuorumAcks,
    timing: Arc<PeerTiming>,
    began: Instant,
    /// False after a pause that did not help.
    may_pause: bool,
}

impl Pacer {
    pub fn new(acks: QuorumAcks, timing: Arc<PeerTiming>) -> Self {
        Self { acks, timing, began: Instant::now(), may_pause: true }
    }

    /// Records that a piece has been sent, and waits until the next one may be.
    pub async fn wait_for_next_piece(&mut self) {
        let late_after = self.late_after();
        let paused_at = Instant::now();
        loop {
            self.timing.record_transfer_progress(self.began);
            self.may_pause &=
                paused_at.elapsed() < PAUSE_MAX && !self.acks.is_older_than(PAUSE_MAX + late_after);
            if !self.may_pause || !self.acks.is_older_than(late_after) {
                return;
            }
            sleep(CHECK_EVERY).await;
        }
    }

    /// Returns the age at which the last acknowledged heartbeat shows that there are queues.
    ///
    /// Even without them, the next heartbeat waits for its interval or for the previous response,
    /// and then takes a round trip.
    fn late_after(&self) -> Duration {
        let lease = self.timing.shortest_lease();
        let interval = lease / PER_ELECTION_TIMEOUT;
        // A round trip that is longer than the lease was measured in a queue.
        let round_trip = self.timing.round_trip().min(lease);
        let without_queues = interval.max(round_trip) + round_trip;
        without_queues + interval
    }
}
