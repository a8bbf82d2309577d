//! Compares the nodes' wall clocks on the leader, and raises an alarm for each one that differs.
//!
//! The reference is the node with the median clock. So if one clock is wrong, the alarm names that
//! node, even if it is the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use roster_api::registry::Alarm;
use roster_registry::names::NodeId;
use roster_world::wall_ms;
use tokio::time::Instant;

/// The skew above which the alarm is raised. It clears at half of this, so that it does not flap.
const SKEW_MAX_MS: u64 = 1_000;

/// How long a reading counts, so that one missed response does not clear the alarm.
const READING_LASTS: Duration = Duration::from_secs(5);

/// The differences between the nodes' clocks, measured by status requests.
#[derive(Debug)]
pub struct ClockSkew {
    node: NodeId,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    readings: BTreeMap<NodeId, Reading>,
    /// How far each node's clock was ahead of the reference at the last check, in milliseconds.
    skews_ms: BTreeMap<NodeId, i64>,
    alarms: BTreeMap<NodeId, Alarm>,
}

/// How far a node's clock is ahead of this node's, give or take `error_ms`.
#[derive(Clone, Copy, Debug)]
struct Reading {
    ahead_ms: i64,
    error_ms: u64,
    taken: Instant,
}

impl ClockSkew {
    pub fn new(node: NodeId) -> Self {
        Self { node, state: Mutex::default() }
    }

    /// Records the time in a response that has just arrived. The node has read its clock at some
    /// point of the round trip, so the middle is assumed.
    pub fn record(&self, node: NodeId, its_wall_ms: u64, round_trip: Duration) {
        let error_ms = round_trip.as_millis() as u64 / 2;
        let ahead_ms = (its_wall_ms + error_ms) as i64 - wall_ms() as i64;
        let reading = Reading { ahead_ms, error_ms, taken: Instant::now() };
        self.state.lock().readings.insert(node, reading);
    }

    /// Raises and clears the alarms by the latest readings. Only the leader calls this, because
    /// only it asks all nodes regularly.
    pub fn check(&self) {
        let mut state = self.state.lock();
        let State { readings, skews_ms, alarms } = &mut *state;
        readings.retain(|_, reading| reading.taken.elapsed() < READING_LASTS);
        readings.insert(self.node, Reading { ahead_ms: 0, error_ms: 0, taken: Instant::now() });
        let mut by_time = Vec::from_iter(readings.iter());
        by_time.sort_by_key(|(_, reading)| reading.ahead_ms);
        let (reference, median) = by_time[(by_time.len() - 1) / 2];

        skews_ms.clear();
        alarms.retain(|node, _| readings.contains_key(node));
        for (node, reading) in readings.iter() {
            let skew_ms = reading.ahead_ms - median.ahead_ms;
            skews_ms.insert(*node, skew_ms);
            let least_ms =
                skew_ms.unsigned_abs().saturating_sub(reading.error_ms + median.error_ms);
            let since_ms = alarms.remove(node).map(|alarm| alarm.since_ms);
            let limit_ms = if since_ms.is_some() { SKEW_MAX_MS / 2 } else { SKEW_MAX_MS };
            if least_ms > limit_ms {
                let detail = describe(*node, skew_ms, *reference);
                if since_ms.is_none() {
                    tracing::warn!("{detail}");
                }
                let since_ms = since_ms.unwrap_or_else(wall_ms);
                alarms.insert(*node, Alarm::new("clock-skew", since_ms, detail));
            } else if since_ms.is_some() {
                tracing::info!(node, "the clock of a node agrees with the others again");
            }
        }
    }

    /// Forgets all readings and alarms. Called while this node is not the leader.
    pub fn clear(&self) {
        *self.state.lock() = State::default();
    }

    pub fn alarms(&self) -> Vec<Alarm> {
        self.state.lock().alarms.values().cloned().collect()
    }

    /// Returns how far each node's clock is ahead of the median clock, in milliseconds.
    pub fn skews_ms(&self) -> BTreeMap<NodeId, i64> {
        self.state.lock().skews_ms.clone()
    }
}

fn describe(node: NodeId, skew_ms: i64, reference: NodeId) -> String {
    let rounded = Duration::from_secs((skew_ms.unsigned_abs() + 500) / 1_000);
    let (direction, effect) = if skew_ms > 0 {
        ("ahead of", "rejects tokens and certificates before they expire")
    } else {
        ("behind", "accepts expired certificates and rejects new ones")
    };
    format!(
        "the clock of node {node} is {} {direction} that of node {reference}. Node {node} \
         {effect}, and as the leader it gives wrong dates to events and to the expiry of new \
         tokens. Synchronize the clocks of all nodes with NTP",
        humantime::format_duration(rounded)
    )
}
