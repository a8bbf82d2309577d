//! Lease clock: the monotonic clock that session deadlines are measured with. The clock pauses
//! while the leader itself is stalled.
//!
//! The leader's expiry loop ticks the clock in every iteration. A tick comes late if the node was
//! stalled or could not confirm its leadership. Clients are not to blame for that time, so it must
//! not count towards their TTLs. Instead of extending every deadline, the clock skips the stall,
//! which makes all earlier heartbeats look more recent.
//!
//! A stall is detected only by the tick that ends it. If the clock ran on until then, a heartbeat
//! that arrives meanwhile would get a timestamp that includes the stall, and its session would
//! expire too late. So while this node leads, the clock stops at a ceiling: the latest time at
//! which the next tick would still be on time. The late tick then sets the clock back by at most
//! [`LATE_MS`]. So the ceiling never shortens a TTL, and lengthens it by at most [`LATE_MS`]
//! (invariants S4 and L1 in ARCHITECTURE.md).
//!
//! Wall clocks are not used. The only assumption is that the monotonic clocks of the nodes run at
//! nearly the same rate.

use std::sync::atomic::{AtomicU64, Ordering};

use roster_probes::sometimes;
use tokio::time::Instant;

use super::table::SLOT_MS;

/// Stall threshold in milliseconds. If the leader's expiry loop ticks the clock more than this much
/// later than expected, the leader itself was stalled, and the lost time does not count towards
/// session TTLs.
pub const LATE_MS: u64 = 50;

/// The value of `LeaseClock::ceiling` while this node does not lead, so that the clock runs freely.
/// On the leader, the clock stops at the ceiling if the expiry loop stalls.
const NO_CEILING: u64 = u64::MAX;

#[derive(Debug)]
pub struct LeaseClock {
    origin: Instant,
    paused_ms: AtomicU64,
    ceiling: AtomicU64,
}

/// Handle with which the leader's expiry loop ticks the clock during one leadership. If the loop
/// stops ticking, the clock stops shortly after the next tick was due. Dropping the handle lets the
/// clock run freely again.
#[derive(Debug)]
pub struct Ticks<'a> {
    clock: &'a LeaseClock,
    /// Time of the last tick, in milliseconds since the clock was created, including stalls.
    last_ms: u64,
    /// Expected number of milliseconds between the last tick and the next one.
    step_ms: u64,
}

impl LeaseClock {
    pub fn new() -> Self {
        Self {
            origin: Instant::now(),
            paused_ms: AtomicU64::new(0),
            ceiling: AtomicU64::new(NO_CEILING),
        }
    }

    /// Returns the milliseconds since the clock was created, not counting stalls of the leader.
    pub fn now(&self) -> u64 {
        self.at(self.running_ms())
    }

    /// Returns the total number of milliseconds that the clock has skipped because of stalls.
    pub fn paused_ms(&self) -> u64 {
        self.paused_ms.load(Ordering::Relaxed)
    }

    fn at(&self, running_ms: u64) -> u64 {
        self.free(running_ms).min(self.ceiling.load(Ordering::Acquire))
    }

    fn free(&self, running_ms: u64) -> u64 {
        running_ms.saturating_sub(self.paused_ms.load(Ordering::Acquire))
    }

    /// Returns the milliseconds since the clock was created, including stalls.
    fn running_ms(&self) -> u64 {
        self.origin.elapsed().as_millis() as u64
    }

    /// Starts stall detection when this node becomes the leader. The clock then advances only while
    /// the caller keeps calling [`Ticks::tick`]. Call this before any lease is recorded.
    pub fn ticks(&self) -> Ticks<'_> {
        Ticks::new(self, self.running_ms())
    }
}

impl<'a> Ticks<'a> {
    fn new(clock: &'a LeaseClock, running_ms: u64) -> Self {
        let mut ticks = Self { clock, last_ms: running_ms, step_ms: SLOT_MS };
        ticks.tick_at(running_ms);
        ticks
    }

    /// Ticks the clock and returns the time to compare deadlines with. If the tick is more than
    /// [`LATE_MS`] late, the clock advances only as far as if the tick had been on time. So a stall
    /// of this node does not expire sessions.
    pub fn tick(&mut self) -> u64 {
        self.tick_at(self.clock.running_ms())
    }

    fn tick_at(&mut self, running_ms: u64) -> u64 {
        let late = running_ms.saturating_sub(self.last_ms).saturating_sub(self.step_ms);
        if late > LATE_MS {
            sometimes!("the leader's own delay did not count towards TTLs");
            self.clock.paused_ms.fetch_add(late, Ordering::AcqRel);
            tracing::debug!(
                late_ms = late,
                "this node stalled; the stall does not count towards session TTLs"
            );
        }
        self.last_ms = running_ms;
        self.expect_next_within(SLOT_MS)
    }

    /// Ticks the clock before a planned pause, and returns the time. The next tick is expected
    /// within `step_ms` instead of the usual [`SLOT_MS`], so the pause is not mistaken for a stall.
    pub fn tick_before_pause(&mut self, step_ms: u64) -> u64 {
        self.tick();
        self.expect_next_within(step_ms)
    }

    fn expect_next_within(&mut self, step_ms: u64) -> u64 {
        self.step_ms = step_ms;
        let now = self.clock.free(self.last_ms);
        self.clock.ceiling.store(now + step_ms + LATE_MS, Ordering::Release);
        now
    }
}

impl Drop for Ticks<'_> {
    fn drop(&mut self) {
        self.clock.ceiling.store(NO_CEILING, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GAP: u64 = 600_000;

    #[test]
    fn a_heartbeat_recorded_during_a_long_delay_is_barely_ahead_of_the_clock() {
        let clock = LeaseClock::new();
        let mut ticks = Ticks::new(&clock, 1_000);
        // The leader had no majority for `GAP` ms, so its clock got no ticks. A heartbeat is then
        // recorded just before the tick that detects this stall.
        let heard = clock.at(1_000 + GAP);
        let judged = ticks.tick_at(1_000 + GAP);
        assert_eq!(judged, 1_000 + SLOT_MS);
        assert!(heard >= judged, "its TTL would be over too early");
        assert!(heard <= judged + LATE_MS, "heard {heard}, judged at {judged}");
    }

    #[test]
    fn a_ttl_is_never_shorter_than_the_time_without_delays() {
        // Tries every delay of the second tick, and every time of a heartbeat between the two
        // ticks.
        for step in [SLOT_MS, 200] {
            for late in 0..3 * (step + LATE_MS) {
                for heard_after in 0..=step + late {
                    let clock = LeaseClock::new();
                    let mut ticks = Ticks::new(&clock, 1_000);
                    ticks.expect_next_within(step);
                    let heard = clock.at(1_000 + heard_after);
                    let judged = ticks.tick_at(1_000 + step + late);
                    let really_passed = step + late - heard_after;
                    assert!(judged <= heard + really_passed, "{late} late, {heard_after}");
                    assert!(heard <= judged + LATE_MS, "{late} late, {heard_after}");
                }
            }
        }
    }

    #[test]
    fn the_clock_runs_freely_without_a_leadership() {
        let clock = LeaseClock::new();
        assert_eq!(clock.at(GAP), GAP);
        let mut ticks = Ticks::new(&clock, GAP);
        assert_eq!(ticks.tick_at(GAP + SLOT_MS), GAP + SLOT_MS);
        drop(ticks);
        assert_eq!(clock.at(3 * GAP), 3 * GAP);
    }
}
