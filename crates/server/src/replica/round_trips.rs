//! Measures round-trip times to the other nodes, and raises an alarm if they are too long for the
//! election timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use roster_api::registry::Alarm;
use roster_registry::names::NodeId;
use roster_world::wall_ms;
use tokio::time::Instant;

/// Code of the alarm for round trips that are too long for the election timeout.
pub const SLOW_NETWORK: &str = "slow-network";

/// Number of recent response times stored per node. The shortest is used as the round-trip time,
/// because a busy node is only sometimes slow, whereas a distant node is always slow.
const RESPONSES: usize = 10;

/// How long the measured response times for a node remain valid after that node's last response.
///
/// A follower measures round trips to other followers only while no leader is responding. Without
/// this limit, it would keep using old measurements after a leader is back.
const RECENT: Duration = Duration::from_secs(60);

/// The election timeout that the `slow-network` alarm recommends, as a multiple of the measured
/// round-trip time.
const ROUND_TRIPS_ADVISED: u64 = 4;

/// Number of consecutive failed status requests after which the leader logs that a node is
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
    /// For each node, the number of consecutive failed status requests and the time of the first
    /// failure, in milliseconds since the Unix epoch. Only the leader counts them.
    missed: BTreeMap<NodeId, (u32, u64)>,
    /// When the `slow-network` alarm was raised, in milliseconds since the Unix epoch, or `None`
    /// while it is not raised.
    too_long_since_ms: Option<u64>,
}

#[derive(Debug)]
struct Responses {
    /// The latest response times, newest first. The shortest is used as the round-trip time. The
    /// array is initially all zeros, so the round-trip time is zero until the array is full. This
    /// prevents a `slow-network` alarm based on too few samples.
    took: [Duration; RESPONSES],
    last: Instant,
}

impl State {
    /// Returns the longest round-trip time, and the node that has it.
    fn most_distant(&self) -> Option<(Duration, NodeId)> {
        let recent =
            self.responses.iter().filter(|(_, responses)| responses.last.elapsed() < RECENT);
        recent.filter_map(|(to, responses)| Some((*responses.took.iter().min()?, *to))).max()
    }
}

impl RoundTrips {
    pub fn new(node: NodeId, election_timeout: Duration) -> Self {
        Self { node, election_timeout, state: Mutex::default() }
    }

    /// Records how long a node took to respond, and raises or clears the `slow-network` alarm.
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

    /// Records whether a node responded to the leader's periodic status request. Logs when the node
    /// becomes unreachable and when it is back.
    pub fn record_response(&self, node: NodeId, responded: bool) {
        let mut state = self.state.lock();
        if responded {
            if state.missed.remove(&node).is_some_and(|(missed, _)| missed >= LOST_AFTER) {
                tracing::info!(node, "a node is responding to the leader again");
            }
        } else {
            let (missed, _) = state.missed.entry(node).or_insert_with(|| (0, wall_ms()));
            *missed += 1;
            if *missed == LOST_AFTER {
                tracing::warn!(
                    node,
                    "a node is not responding to the leader; check whether it is running"
                );
            }
        }
    }

    /// Returns the nodes that did not respond to the leader's last status request, each with the
    /// time at which it went silent, in milliseconds since the Unix epoch.
    pub fn silent_since_ms(&self) -> BTreeMap<NodeId, u64> {
        self.state.lock().missed.iter().map(|(id, (_, since_ms))| (*id, *since_ms)).collect()
    }

    /// Returns the round-trip time to the most distant node, or zero if it is not known yet.
    pub fn longest(&self) -> Duration {
        self.state.lock().most_distant().map_or(Duration::ZERO, |(round_trip, _)| round_trip)
    }

    pub fn alarm(&self) -> Option<Alarm> {
        let state = self.state.lock();
        Some(Alarm::new(SLOW_NETWORK, state.too_long_since_ms?, self.problem(&state)?))
    }

    fn problem(&self, state: &State) -> Option<String> {
        let (longest, to) = state.most_distant()?;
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
    fn a_distant_node_raises_an_alarm_and_a_late_response_does_not() {
        let round_trips = RoundTrips::new(1, Duration::from_millis(500));
        let after = |to, fastest_ms, others_ms| {
            for ms in [[fastest_ms].as_slice(), &[others_ms; RESPONSES - 1]].concat() {
                round_trips.record(to, Duration::from_millis(ms));
            }
            round_trips.alarm().map(|alarm| alarm.detail)
        };
        assert_eq!(after(2, 150, 170), None);
        assert_eq!(after(3, 10, 400), None, "all but one response were late");
        let detail = after(2, 260, 300).expect("it is too far");
        let parts = ["from node 1 to node 2 takes 260 ms", "--election-timeout to at least 1100ms"];
        assert!(parts.iter().all(|part| detail.contains(part)), "{detail}");
        assert!(after(2, 190, 190).is_some(), "not well below");
        assert_eq!(after(2, 150, 150), None);
    }
}
