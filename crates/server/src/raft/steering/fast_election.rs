//! Fast elections, which shorten the outage after a leader's death. A follower keeps a connection
//! to the leader; when the leader's process dies, its kernel closes that connection immediately,
//! long before an election timeout. The follower then starts a pre-vote every few milliseconds
//! until an election begins. If the leader is alive after all, the pre-votes are harmless: nobody
//! grants a vote while the leader's lease holds. Once an election has begun, the follower pauses,
//! because a new election would abort it before the candidate and a voter have written the vote to
//! disk.

use std::sync::Arc;
use std::time::Duration;

use roster_probes::sometimes;
use tokio::time::{Instant, sleep};

use super::candidacy::Candidacy;
use crate::raft::link::Link;
use crate::raft::peers::{Peers, Purpose};
use crate::raft::rpc::path;
use crate::raft::{Raft, known_leader, leader_becomes};

/// Interval between the pre-votes of the node with the lowest id, while the leader is unreachable.
/// For each next node in the order of ids, the interval is longer by [`STAGGER`] plus one round
/// trip, so that the nodes do not split the vote.
const STEP: Duration = Duration::from_millis(10);
const STAGGER: Duration = Duration::from_millis(5);

/// Base time that a node waits for the result of an election before it starts another one.
///
/// The node with the lowest id waits this long plus [`ROUND_TRIPS`] round trips. The next nodes
/// wait two and three times as long, so that they do not split the vote again. The wait doubles
/// with each election, so that eventually even the slowest disk can write its vote.
const ELECTION: Duration = Duration::from_millis(100);

/// Number of network round trips from the first vote request until the other nodes know the new
/// leader. Includes the new leader opening its connections to them.
const ROUND_TRIPS: u32 = 3;

/// Time limit for measuring the round trip to the leader.
const MEASURE_TIMEOUT: Duration = Duration::from_millis(500);

/// Time after which [`elect_if_down`] gives up. If the leader is still unreachable,
/// [`watch_leader`] calls it again, so this limit resets the exponential backoff between elections.
const GIVE_UP_AFTER: Duration = Duration::from_secs(3);

/// Time within which a connection attempt must fail to count as a sign that the leader's process is
/// dead. A slower failure suggests a busy machine.
const REJECTED_WITHIN: Duration = Duration::from_millis(400);

/// Delay before the next attempt to connect to the leader.
const RECONNECT: Duration = Duration::from_millis(100);

/// Watches the connection to the leader and starts fast elections when it is lost. Runs until the
/// node stops. Starts no elections during `startup_grace` after the node's start.
pub async fn watch_leader(
    raft: Raft,
    peers: Arc<Peers>,
    candidacy: Arc<Candidacy>,
    startup_grace: Duration,
) {
    let begun = Instant::now();
    let mut changes = raft.role_changes();
    let mut round_trip = Duration::ZERO;
    loop {
        let leader = known_leader(&raft).filter(|leader| leader != raft.node_id());
        match leader.and_then(|leader| peers.link(&raft, leader, Purpose::Status)) {
            Some(link) if !is_lost(&raft, &link, &mut round_trip).await => {}
            Some(link) if begun.elapsed() > startup_grace && may_elect(&candidacy) => {
                elect_if_down(&raft, &link, &candidacy, round_trip).await;
            }
            Some(_) => sleep(RECONNECT).await,
            None => {
                if changes.changed().await.is_err() {
                    return;
                }
            }
        }
    }
}

/// Waits until the connection to the leader is lost (returns true) or the leader changes (returns
/// false). Stores the measured round-trip time to the leader in `round_trip`.
async fn is_lost(raft: &Raft, link: &Link, round_trip: &mut Duration) -> bool {
    let mut disconnects = link.subscribe_disconnects();
    match link.connect().await {
        Ok(()) => {
            let leader = link.target;
            let asked = Instant::now();
            if link.call(path::STATUS, &(), MEASURE_TIMEOUT).await.is_ok() {
                *round_trip = asked.elapsed();
            }
            tokio::select! {
                _ = disconnects.changed() => {}
                _ = leader_becomes(raft, |known| known != Some(leader)) => return false,
            }
            tracing::info!(
                leader,
                "connection to the leader lost, electing a new one if it is down"
            );
        }
        Err(why) => tracing::debug!("{why}"),
    }
    true
}

/// Returns whether this node may start a fast election. A drained node leaves that to the others.
fn may_elect(candidacy: &Candidacy) -> bool {
    candidacy.is_allowed() && !candidacy.is_drained()
}

async fn elect_if_down(raft: &Raft, link: &Link, candidacy: &Candidacy, round_trip: Duration) {
    let position = candidacy.position();
    let step = STEP + (STAGGER + round_trip) * position;
    let mut retry_after = (ELECTION + round_trip * ROUND_TRIPS) * (position + 1);
    let begun = Instant::now();
    let mut voted = None;
    let mut since = begun;
    while begun.elapsed() < GIVE_UP_AFTER && may_elect(candidacy) {
        if known_leader(raft).is_some_and(|known| known != link.target) {
            return;
        }
        let asked = Instant::now();
        if link.connect().await.is_ok() {
            return sleep(RECONNECT).await;
        }
        // If the leader's process is dead, its machine refuses connections immediately. A slow
        // failure more likely means that the machine is busy, so it triggers no election.
        if asked.elapsed() >= REJECTED_WITHIN {
            continue;
        }
        // Read the vote from Raft's core, not from the metrics: the core does not answer while it
        // writes a vote to disk, so the loop waits for that write. Otherwise pre-votes would pile
        // up and all run after the write. For the same reason, do not await anything between this
        // line and `elect` below.
        let Ok(vote) = raft.with_raft_state(|state| *state.vote_ref()).await else { return };
        if voted != Some(vote) {
            (voted, since) = (Some(vote), Instant::now());
        }
        if vote.committed || since.elapsed() >= retry_after {
            if !vote.committed {
                (since, retry_after) = (Instant::now(), retry_after * 2);
            }
            sometimes!("an election began because the leader's port was closed");
            if raft.trigger().elect(true).await.is_err() {
                return;
            }
        }
        sleep(step).await;
    }
}
