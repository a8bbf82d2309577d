//! Fast elections, which shorten the outage after the leader crashes.
//!
//! Each follower keeps a connection to the leader. When the leader's process dies, the operating
//! system closes that connection immediately, long before the election timeout. The follower then
//! starts a pre-vote every few milliseconds until an election begins. If the leader is still alive,
//! the pre-votes are harmless, because no node grants a vote while the leader's lease is valid.
//!
//! Once an election has begun, the follower pauses. The candidate and a voter need time to write
//! the vote to disk, and starting another election would abort the current one.

use std::sync::Arc;
use std::time::Duration;

use roster_probes::sometimes;
use tokio::time::{Instant, sleep};

use super::candidacy::Candidacy;
use crate::raft::link::Link;
use crate::raft::peers::{Peers, Purpose};
use crate::raft::rpc::path;
use crate::raft::{Raft, known_leader, leader_becomes};

/// Base interval between pre-votes while the leader is unreachable. The node with the lowest id
/// uses exactly this interval. To avoid split votes, each node waits longer than the previous one
/// in id order. The difference is [`STAGGER`] plus one round-trip time.
const STEP: Duration = Duration::from_millis(10);
const STAGGER: Duration = Duration::from_millis(5);

/// Base time that a node waits for the result of an election before it starts another one.
///
/// The node with the lowest id waits this long plus [`ROUND_TRIPS`] round trips. The node with the
/// second-lowest id waits twice as long, the third three times as long, and so on. This avoids
/// another split vote. The wait doubles with each election, so that eventually even a node with a
/// very slow disk has time to persist its vote.
const ELECTION: Duration = Duration::from_millis(100);

/// Number of network round trips that an election takes, from the first vote request until the
/// other nodes learn who the new leader is. This includes the round trips that the new leader needs
/// to connect to them.
const ROUND_TRIPS: u32 = 3;

/// Timeout for measuring the round trip to the leader.
const MEASURE_TIMEOUT: Duration = Duration::from_millis(500);

/// Time after which [`elect_if_down`] gives up. If the leader is still unreachable,
/// [`watch_leader`] calls that function again, which resets the exponential backoff between
/// elections.
const GIVE_UP_AFTER: Duration = Duration::from_secs(3);

/// Delay before the next attempt to connect to the leader.
const RECONNECT: Duration = Duration::from_millis(100);

/// Monitors the connection to the leader. If the connection is lost, starts an election without
/// waiting for the election timeout. No election is started until the node has been running for
/// `startup_grace`. Runs until the node stops.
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
            let sent_at = Instant::now();
            if link.call(path::STATUS, &(), MEASURE_TIMEOUT).await.is_ok() {
                *round_trip = sent_at.elapsed();
            }
            tokio::select! {
                _ = disconnects.changed() => {}
                _ = leader_becomes(raft, |current| current != Some(leader)) => return false,
            }
            tracing::info!(
                leader,
                "lost the connection to the leader; will start an election if the leader is down"
            );
        }
        Err(why) => tracing::debug!("cannot connect to {link}: {why}"),
    }
    true
}

/// Returns whether this node is allowed to start a fast election. A node that should lead only as
/// a last resort never starts one.
fn may_elect(candidacy: &Candidacy) -> bool {
    candidacy.is_allowed() && !candidacy.is_last_resort()
}

async fn elect_if_down(raft: &Raft, link: &Link, candidacy: &Candidacy, round_trip: Duration) {
    let position = candidacy.position();
    let step = STEP + (STAGGER + round_trip) * position;
    let mut retry_after = (ELECTION + round_trip * ROUND_TRIPS) * (position + 1);
    let begun = Instant::now();
    let mut voted = None;
    let mut since = begun;
    while begun.elapsed() < GIVE_UP_AFTER && may_elect(candidacy) {
        if known_leader(raft).is_some_and(|current| current != link.target) {
            return;
        }
        // If the leader's process is dead, its machine refuses connections. A timeout more likely
        // means that the machine or the network is busy, so it triggers no election.
        match link.connect().await {
            Ok(()) => return sleep(RECONNECT).await,
            Err(why) if why.is_timeout() => continue,
            Err(_) => {}
        }
        // Read the vote from Raft's core, not from the metrics: the core does not respond while it
        // writes a vote to disk, so the loop waits for that write. Otherwise pre-votes would pile
        // up and all run after the write. For the same reason, do not await anything between this
        // line and `elect` below.
        let Ok(vote) = raft.with_raft_state(|state| *state.vote_ref()).await else { return };
        if voted != Some(vote) {
            voted = Some(vote);
            since = Instant::now();
        }
        if vote.committed || since.elapsed() >= retry_after {
            if !vote.committed {
                since = Instant::now();
                retry_after *= 2;
            }
            sometimes!("an election began because the leader's port was closed");
            if raft.trigger().elect(true).await.is_err() {
                return;
            }
        }
        sleep(step).await;
    }
}
