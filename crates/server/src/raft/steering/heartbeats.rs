//! Sends the leader's Raft heartbeats. openraft's own timer has a fixed interval, but the interval
//! must adapt to the shortest election timeout of all members.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::{Instant as _, WatchReceiver};
use tokio::time::sleep;

use crate::raft::Raft;
use crate::raft::peer_timing::PeerTiming;

/// Minimum number of times that each node hears from the leader per election timeout.
pub const PER_ELECTION_TIMEOUT: u32 = 3;

/// Sends heartbeats whenever this node is the leader, until Raft stops. A heartbeat is skipped if
/// log entries or reads have recently reached all members.
pub async fn send_heartbeats(raft: Raft, timing: Arc<PeerTiming>) {
    raft.in_each_term(|term| lead(&raft, &timing, term)).await;
}

async fn lead(raft: &Raft, timing: &PeerTiming, term: u64) {
    timing.begin_term();
    while raft.leading_term() == Some(term) {
        let every = timing.shortest_lease() / PER_ELECTION_TIMEOUT;
        let mut pause = every.saturating_sub(longest_silence(raft));
        if pause < every / 4 {
            if raft.trigger().heartbeat().await.is_err() {
                return;
            }
            pause = every;
        }
        sleep(pause).await;
    }
}

/// Returns the longest time that any other member has gone without acknowledging a call from this
/// leader.
fn longest_silence(raft: &Raft) -> Duration {
    let metrics = raft.data_metrics();
    let metrics = metrics.borrow_watched();
    let others = metrics.heartbeat.iter().flatten().filter(|(id, _)| *id != raft.node_id());
    let silences = others.map(|(_, sent)| sent.map_or(Duration::MAX, |sent| sent.elapsed()));
    silences.max().unwrap_or(Duration::MAX)
}
