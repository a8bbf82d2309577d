//! Lease clock: the monotonic clock that session deadlines are measured with. The clock pauses
//! while the leader itself is stalled.
//!
//! The leader's expiry loop ticks the clock in every iteration. A tick is late if the node was
//! stalled or could not confirm its leadership. Such a delay is not the clients' fault, so it must
//! not count towards their TTLs. Instead of extending every deadline, the clock subtracts the delay
//! from its own time.
//!
//! A stall is only detected when it is over, at the next tick. If the clock kept running during the
//! stall, a heartbeat that arrived in the meantime would get a timestamp that is too high. Its
//! session would then expire too late.
//!
//! To prevent this, the clock stops at a ceiling when a tick is [`LATE_MS`] overdue. When the late
//! tick finally arrives, the clock is reset to the time at which the tick was due. The reset moves
//! the clock back by at most [`LATE_MS`]. A session can therefore expire up to [`LATE_MS`] late,
//! but never early (invariants S4 and L1 in ARCHITECTURE.md).
//!
//! Wall clocks are not used. The only assumption is that the monotonic clocks of the nodes run at
//! nearly the same rate.

use std::sync::atomic::{AtomicU64, Ordering};

use roster_probes::sometimes;
use tokio::time::Instant;

use super::table::SLOT_MS;

/// The threshold for detecting that the leader has stalled, in milliseconds. If a tick of the
/// leader's expiry loop is late by more than this threshold, the lost time does not count towards
/// session TTLs.
pub const LATE_MS: u64 = 50;

/// The value of `LeaseClock::ceiling` that means "no limit". It is used while this node is not the
/// leader.
///
/// The ceiling is the highest time that the clock may report. On the leader, it keeps the clock
/// from advancing while the expiry loop is stalled.
const NO_CEILING: u64 = u64::MAX;

#[derive(Debug)]
pub struct LeaseClock {
    origin: Instant,
    paused_ms: AtomicU64,
    ceiling: AtomicU64,
}

/// A handle that the leader's expiry loop uses to tick the [`LeaseClock`]. Regular ticks show that
/// the loop is still running. Each Raft term has its own handle.
///
/// If the loop stops ticking, the clock soon pauses. After the handle is dropped, the clock runs
/// without ticks.
#[derive(Debug)]
pub struct Ticks<'a> {
    clock: &'a LeaseClock,
    /// Time of the last tick, in milliseconds since the clock was created. This value includes any
    /// time during which the leader was stalled.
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

    /// Returns the milliseconds since the clock was created, excluding any time during which the
    /// leader's expiry loop was stalled.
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

    /// Advances the clock and returns the time to compare deadlines with. If this call is more than
    /// [`LATE_MS`] late, the delay is not added to the clock. This prevents sessions from expiring
    /// because this node stalled.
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

    /// Updates the clock before a planned pause, and returns the current time. The clock normally
    /// expects an update every [`SLOT_MS`] milliseconds, and treats a late update as a stall. After
    /// this call, it expects the next update within `step_ms` milliseconds instead.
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
