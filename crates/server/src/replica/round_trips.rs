//! Round trips to the other nodes. Raises an alarm if they are too long for the election timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use roster_api::registry::Alarm;
use roster_registry::names::NodeId;
use roster_world::wall_ms;
use tokio::time::Instant;

/// Code of the alarm for round trips that are too long for the election timeout.
pub const SLOW_NETWORK: &str = "slow-network";

/// Number of recent response times kept per node. The shortest counts as the round trip, because a
/// busy node is slow only sometimes, whereas a distant node is always slow.
const RESPONSES: usize = 10;

/// Time after a node's last response at which its response times are ignored as outdated. They can
/// get old because a follower measures the other followers only while no leader answers.
const RECENT: Duration = Duration::from_secs(60);

/// Election timeout that the alarm recommends, as a multiple of the round trip.
const ROUND_TRIPS_ADVISED: u64 = 4;

/// Number of consecutive unanswered status requests after which the leader logs that a node is
/// unreachable.
const LOST_AFTER: u32 = 5;

/// Round-trip times from this node to the others, measured when it asks them for their status.
#[derive(Debug)]
pub struct RoundTrips {
    node: NodeId,
    election_timeout: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Recent response times of each node.
    responses: BTreeMap<NodeId, Responses>,
    /// Number of consecutive status requests that each node has failed to answer, and the time of the
    /// first, in milliseconds since 1970. Only the leader counts them.
    missed: BTreeMap<NodeId, (u32, u64)>,
    /// Time at which the `slow-network` alarm was raised, in milliseconds since 1970; `None` while
    /// it is not raised.
    too_long_since_ms: Option<u64>,
}

#[derive(Debug)]
struct Responses {
    /// Latest response times, newest first. The shortest counts as the round trip, and unused slots
    /// are zero, so the alarm needs all slots filled.
    took: [Duration; RESPONSES],
    last: Instant,
}

impl RoundTrips {
    pub fn new(node: NodeId, election_timeout: Duration) -> Self {
        Self { node, election_timeout, state: Mutex::default() }
    }

    /// Records the time that a node took to answer.
    pub fn record(&self, to: NodeId, took: Duration) {
        let mut state = self.state.lock();
        let responses = state
            .responses
            .entry(to)
            .or_insert_with(|| Responses { took: Default::default(), last: Instant::now() });
        responses.took.rotate_right(1);
        responses.took[0] = took;
        responses.last = Instant::now();
        match (self.problem(&state), state.too_long_since_ms) {
            (Some(problem), None) => {
                tracing::warn!("{problem}");
                state.too_long_since_ms = Some(wall_ms());
            }
            (None, Some(_)) => {
                tracing::info!(
                    "round trips to the other nodes are short enough for elections again"
                );
                state.too_long_since_ms = None;
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
    }

    /// Records whether a node answered the leader's periodic status request. Logs when the node
    /// becomes unreachable and when it is back.
    pub fn record_response(&self, node: NodeId, responded: bool) {
        let mut state = self.state.lock();
        if responded {
            if state.missed.remove(&node).is_some_and(|(missed, _)| missed >= LOST_AFTER) {
                tracing::info!(node, "a node answers the leader again");
            }
        } else {
            let (missed, _) = state.missed.entry(node).or_insert_with(|| (0, wall_ms()));
            *missed += 1;
            if *missed == LOST_AFTER {
                tracing::warn!(
                    node,
                    "a node does not answer the leader; check whether it is running"
                );
            }
        }
    }

    /// Returns the nodes that did not answer the leader's last request, and since when.
    pub fn silent_since_ms(&self) -> BTreeMap<NodeId, u64> {
        self.state.lock().missed.iter().map(|(id, (_, since_ms))| (*id, *since_ms)).collect()
    }

    pub fn alarm(&self) -> Option<Alarm> {
        let state = self.state.lock();
        Some(Alarm::new(SLOW_NETWORK, state.too_long_since_ms?, self.problem(&state)?))
    }

    fn problem(&self, state: &State) -> Option<String> {
        let recent =
            state.responses.iter().filter(|(_, responses)| responses.last.elapsed() < RECENT);
        let fastest = recent.map(|(to, responses)| (responses.took.iter().min(), to));
        let (longest, to) = fastest.max()?;
        let longest = *longest?;
        // A Raft heartbeat may have to wait for the response to the previous one, so two round trips
        // must fit into the election timeout, with some margin. The alarm clears only at a lower
        // threshold, so that it does not flap.
        let limit = self.election_timeout * 2 / 5;
        let limit = if state.too_long_since_ms.is_some() { limit * 9 / 10 } else { limit };
        if longest <= limit {
            return None;
        }
        let round_trip_ms = longest.as_millis() as u64;
        let advised_ms = (round_trip_ms * ROUND_TRIPS_ADVISED).next_multiple_of(100);
        Some(format!(
            "a round trip from node {} to node {to} takes {round_trip_ms} ms. That is too long for \
             an election timeout of {} ms: the cluster may fail to elect or keep a leader. Set \
             --election-timeout to at least {advised_ms}ms on all nodes",
            self.node,
            self.election_timeout.as_millis()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_distant_node_raises_an_alarm_and_a_late_answer_does_not() {
        let round_trips = RoundTrips::new(1, Duration::from_millis(500));
        let after = |to, fastest_ms, others_ms| {
            for ms in [[fastest_ms].as_slice(), &[others_ms; RESPONSES - 1]].concat() {
                round_trips.record(to, Duration::from_millis(ms));
            }
            round_trips.alarm().map(|alarm| alarm.detail)
        };
        assert_eq!(after(2, 150, 170), None);
        assert_eq!(after(3, 10, 400), None, "all but one answer were late");
        let detail = after(2, 260, 300).expect("it is too far");
        let parts = ["from node 1 to node 2 takes 260 ms", "--election-timeout to at least 1100ms"];
        assert!(parts.iter().all(|part| detail.contains(part)), "{detail}");
        assert!(after(2, 190, 190).is_some(), "not well below");
        assert_eq!(after(2, 150, 150), None);
    }
}
