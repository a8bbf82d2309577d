//! The alarm that is raised when the heartbeat rate exceeds `--max-heartbeats-per-second`.

use std::time::Duration;

use parking_lot::Mutex;
use roster_api::registry::Alarm;
use roster_world::wall_ms;
use tokio::time::Instant;

/// How long the heartbeat rate must stay above the limit before the alarm is raised. Shorter peaks
/// are normal, for example after an election.
const RAISED_AFTER: Duration = Duration::from_secs(10);

/// Raises an alarm when the rate of heartbeats that this node processes as the leader exceeds the
/// limit.
#[derive(Debug)]
pub struct HeartbeatAlarm {
    per_second_max: u64,
    excess: Mutex<Option<Excess>>,
}

/// An ongoing period in which the heartbeat rate has been continuously above the limit.
#[derive(Clone, Copy, Debug)]
struct Excess {
    since: Instant,
    /// The start of the period, in milliseconds since the Unix epoch.
    since_ms: u64,
    /// The most recent rate, in heartbeats per second.
    per_second: u64,
    is_logged: bool,
}

impl HeartbeatAlarm {
    pub fn new(per_second_max: u64) -> Self {
        Self { per_second_max, excess: Mutex::default() }
    }

    /// Records the number of heartbeats in the last second. Logs when the alarm is raised or
    /// cleared.
    pub fn record(&self, per_second: u64) {
        let mut excess = self.excess.lock();
        if per_second <= self.per_second_max {
            if excess.take().is_some_and(|ended| ended.is_logged) {
                tracing::info!("the heartbeat rate is within --max-heartbeats-per-second again");
            }
            return;
        }
        let since = Instant::now();
        let since_ms = wall_ms();
        let excess = excess.get_or_insert(Excess { since, since_ms, per_second, is_logged: false });
        excess.per_second = per_second;
        if let Some(alarm) = self.describe(*excess).filter(|_| !excess.is_logged) {
            tracing::warn!("{}", alarm.detail);
            excess.is_logged = true;
        }
    }

    pub fn alarm(&self) -> Option<Alarm> {
        self.describe((*self.excess.lock())?)
    }

    fn describe(&self, excess: Excess) -> Option<Alarm> {
        if excess.since.elapsed() < RAISED_AFTER {
            return None;
        }
        let detail = format!(
            "the cluster receives {} heartbeats per second, but --max-heartbeats-per-second is {}. \
             Run an agent on each host, put the instances of a process on one session, or use \
             longer TTLs. If the nodes have CPU to spare, raise the limit",
            excess.per_second, self.per_second_max
        );
        Some(Alarm::new("too-many-heartbeats", excess.since_ms, detail))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_excess_raises_the_alarm() {
        let rate = HeartbeatAlarm::new(100);
        for (per_second, is_raised) in
            [(101, false), (100, false), (101, false), (500, true), (101, true), (100, false)]
        {
            rate.record(per_second);
            advance(RAISED_AFTER / 2).await;
            assert_eq!(rate.alarm().is_some(), is_raised, "at {per_second}");
        }
    }
}
