//! Computes the time of the next heartbeat. Time and randomness are arguments, so tests need no
//! clock.
//!
//! Many instances may start, or lose their connection to the cluster, at the same moment. Their
//! heartbeats must not stay synchronized afterwards. So the first pause after a start or a failure
//! is a random fraction of the interval. Later pauses vary by 10 %, so that instances whose
//! heartbeats coincide by chance drift apart.

use std::time::Duration;

use crate::backoff::RETRY_AFTER_MAX;

/// Minimum heartbeat interval, even if a node requests a shorter one.
const INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Maximum heartbeat interval, equal to the longest TTL. Adding an unbounded interval to an
/// `Instant` could overflow.
const INTERVAL_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum deviation from the interval, as a fraction.
const JITTER: f64 = 0.1;

/// Lower bound of the random pause that spreads out heartbeats after a start or an outage, as a
/// fraction of the heartbeat interval.
const FIRST_MIN: f64 = 0.1;

/// The pause before the first retry of a failed heartbeat is at most the heartbeat interval divided
/// by this number. [`FIRST_RETRY_MAX`] also limits that pause.
const FIRST_RETRY_PARTS: u32 = 10;

/// Maximum pause before the first retry after a failure. It is short, so that the client soon
/// notices the end of an outage even if the TTL is long. The limit doubles with each further
/// failure, up to the heartbeat interval.
const FIRST_RETRY_MAX: Duration = Duration::from_secs(1);

/// Limits the delay between heartbeats to a fraction of the lease's remaining time (2 means half).
/// This leaves time for another attempt before the lease expires. The limit applies even if a node
/// asks for a longer delay with `Retry-After`.
const SAFE_PARTS: u32 = 2;

/// Maximum pause between retries after the client's lease has expired. The unit is half a heartbeat
/// interval, so the maximum is 1.5 intervals, or half of the TTL.
///
/// A newly elected leader gives every registration a full TTL. A client that retries this often can
/// therefore still renew its registration after an outage.
const FAILING_HALVES_MAX: u32 = 3;

/// The threshold for a late response, as a fraction of the heartbeat interval (10 means one tenth).
///
/// A late response suggests that an outage has just ended, and that many clients got their
/// responses at the same moment. To spread out the load, the client then sends its next heartbeat
/// after a random delay.
const LATE_PARTS: u32 = 10;

/// The heartbeat schedule of one registration or session. [`KeepAlive`](super::KeepAlive) and
/// [`SessionHandle`](super::SessionHandle) use it. It is public for applications that send
/// heartbeats themselves.
#[derive(Clone, Copy, Debug)]
pub struct HeartbeatSchedule {
    interval: Duration,
    /// True if the next pause must be a random fraction of the interval, because many other
    /// instances may be sending their heartbeats at the same moment.
    needs_spread: bool,
    failures: u32,
    /// The `Retry-After` of the last rejection.
    retry_after: Option<Duration>,
}

impl HeartbeatSchedule {
    /// Creates a schedule. `interval` is the heartbeat interval from the registration response.
    pub fn new(interval: Duration) -> Self {
        let interval = bounded(interval);
        Self { interval, needs_spread: true, failures: 0, retry_after: None }
    }

    /// Returns the heartbeat interval that the cluster asks for.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// Records an acknowledged heartbeat. `took` is its response time, and `interval` is the
    /// heartbeat interval that the response asks for.
    pub fn succeeded(&mut self, interval: Duration, took: Duration) {
        let needs_spread = self.failures > 0 || took > self.interval / LATE_PARTS;
        *self = Self { needs_spread, ..Self::new(interval) };
    }

    /// Records a heartbeat that no node acknowledged. `retry_after` is the `Retry-After` header
    /// from the last node that was tried.
    pub fn failed(&mut self, retry_after: Option<Duration>) {
        self.failures = self.failures.saturating_add(1);
        self.retry_after = retry_after;
    }

    /// Returns whether the last heartbeat failed.
    pub fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Returns the pause before the next heartbeat. `safe_for` is the remaining time of the lease;
    /// `chance` is a random number, uniformly distributed between 0 and 1.
    pub fn pause(&self, safe_for: Duration, chance: f64) -> Duration {
        let pause = match self.failures {
            0 if self.needs_spread => self.interval.mul_f64(FIRST_MIN + chance * (1.0 - FIRST_MIN)),
            0 => self.interval.mul_f64(1.0 - JITTER + 2.0 * JITTER * chance),
            failures => self.retry_pause(failures, safe_for, chance),
        };
        // Cap the pause, because failing over from unresponsive nodes may have used up much of the
        // lease.
        let most = if safe_for.is_zero() { pause } else { safe_for / SAFE_PARTS };
        pause.min(most).max(INTERVAL_MIN)
    }

    /// Returns the pause after the given number of consecutive failures. The pause is the node's
    /// `Retry-After` plus a random backoff whose limit doubles with each failure. The backoff
    /// spreads out clients that got the same `Retry-After`.
    fn retry_pause(&self, failures: u32, safe_for: Duration, chance: f64) -> Duration {
        let first = (self.interval / FIRST_RETRY_PARTS).min(FIRST_RETRY_MAX);
        let limit = first.saturating_mul(1 << (failures - 1).min(16)).min(self.interval);
        let requested = self.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX);
        let pause = requested + limit.mul_f64(chance);
        let most = self.interval / 2 * FAILING_HALVES_MAX;
        if safe_for.is_zero() && pause > most { spread_below(most, chance) } else { pause }
    }
}

fn bounded(interval: Duration) -> Duration {
    interval.clamp(INTERVAL_MIN, INTERVAL_MAX)
}

/// Returns a random delay between 50% and 100% of the given duration. With a fixed delay, many
/// clients would send their heartbeats at the same moment.
fn spread_below(most: Duration, chance: f64) -> Duration {
    most.mul_f64(0.5 + chance / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(5);
    const SAFE: Duration = Duration::from_secs(12);
    const SOON: Duration = Duration::from_millis(2);

    fn chances() -> impl Iterator<Item = f64> {
        (0..1_000).map(|i| f64::from(i) / 1_000.0 + 0.000_4)
    }

    fn pauses(schedule: HeartbeatSchedule, safe_for: Duration) -> Vec<Duration> {
        chances().map(|chance| schedule.pause(safe_for, chance)).collect()
    }

    fn running_schedule(interval: Duration) -> HeartbeatSchedule {
        let mut schedule = HeartbeatSchedule::new(interval);
        schedule.succeeded(interval, SOON);
        schedule
    }

    /// Counts how many pauses lie in each tenth of `span`.
    fn tenths(pauses: &[Duration], span: Duration) -> [usize; 10] {
        pauses.iter().fold([0; 10], |mut tenths, pause| {
            let at = (pause.as_secs_f64() / span.as_secs_f64() * 10.0) as usize;
            tenths[at.min(9)] += 1;
            tenths
        })
    }

    #[test]
    fn instances_that_start_together_are_spread_over_the_first_interval() {
        let tenths = tenths(&pauses(HeartbeatSchedule::new(INTERVAL), SAFE), INTERVAL);
        assert!(tenths[1..].iter().all(|count| (80..140).contains(count)), "{tenths:?}");
    }

    #[test]
    fn later_heartbeats_keep_the_interval_within_the_jitter() {
        let mut schedule = running_schedule(INTERVAL);
        for pause in pauses(schedule, SAFE) {
            assert!((INTERVAL.mul_f64(0.9)..=INTERVAL.mul_f64(1.1)).contains(&pause), "{pause:?}");
        }
        schedule.succeeded(INTERVAL, SOON);
        let spread = |at: f64| schedule.pause(SAFE, at);
        assert!(spread(0.000_9) > spread(0.000_1), "they never drift apart");
    }

    #[test]
    fn a_heartbeat_comes_within_a_lease_that_is_nearly_used_up() {
        let left = Duration::from_secs(1);
        for schedule in [HeartbeatSchedule::new(INTERVAL), running_schedule(INTERVAL)] {
            assert!(pauses(schedule, left).iter().all(|pause| *pause < left));
        }
    }

    #[test]
    fn a_new_interval_applies_from_the_next_heartbeat() {
        let mut schedule = running_schedule(INTERVAL);
        schedule.succeeded(INTERVAL * 3, SOON);
        assert!(pauses(schedule, SAFE * 3).iter().all(|pause| *pause >= INTERVAL.mul_f64(2.7)));
        schedule.succeeded(INTERVAL, SOON);
        assert!(pauses(schedule, SAFE).iter().all(|pause| *pause <= INTERVAL.mul_f64(1.1)));
        schedule.succeeded(Duration::ZERO, SOON);
        assert!(pauses(schedule, SAFE).iter().all(|pause| *pause >= INTERVAL_MIN));
    }

    #[test]
    fn retries_start_early_and_back_off_up_to_the_interval() {
        let mut schedule = running_schedule(INTERVAL);
        let mut longest = Vec::new();
        for _ in 0..6 {
            schedule.failed(None);
            longest.push(*pauses(schedule, Duration::ZERO).iter().max().expect("some"));
        }
        assert!(longest[0] <= INTERVAL / 10, "{longest:?}");
        assert!(longest.windows(2).all(|pair| pair[0] <= pair[1]), "{longest:?}");
        assert!(longest[5] > INTERVAL.mul_f64(0.99) && longest[5] <= INTERVAL, "{longest:?}");
        let all = tenths(&pauses(schedule, Duration::ZERO), INTERVAL);
        assert!(all.iter().all(|count| (80..=120).contains(count)), "not spread: {all:?}");
    }

    #[test]
    fn instances_are_spread_again_after_an_outage() {
        let mut schedule = running_schedule(INTERVAL);
        schedule.failed(None);
        schedule.succeeded(INTERVAL, SOON);
        let after_a_rejection = tenths(&pauses(schedule, SAFE), INTERVAL);
        // A slow response must spread the heartbeats, too: when an outage ends, all waiting
        // requests complete at the same moment.
        let mut schedule = running_schedule(INTERVAL);
        schedule.succeeded(INTERVAL, Duration::from_secs(2));
        for tenths in [after_a_rejection, tenths(&pauses(schedule, SAFE), INTERVAL)] {
            assert!(tenths[1..].iter().all(|count| (80..140).contains(count)), "{tenths:?}");
        }
    }

    #[test]
    fn retry_after_is_obeyed_with_jitter() {
        let mut schedule = running_schedule(INTERVAL);
        schedule.failed(Some(Duration::from_secs(2)));
        let pauses = pauses(schedule, SAFE);
        let soonest = pauses.iter().min().expect("some");
        let latest = pauses.iter().max().expect("some");
        assert!(*soonest >= Duration::from_secs(2), "{soonest:?}");
        assert!(*latest - *soonest > Duration::from_millis(400), "{soonest:?} to {latest:?}");
    }

    #[test]
    fn retry_after_cannot_delay_a_heartbeat_beyond_the_lease() {
        let mut schedule = running_schedule(INTERVAL);
        schedule.failed(Some(Duration::MAX));
        assert!(pauses(schedule, SAFE).iter().all(|pause| *pause <= SAFE / 2));
    }

    #[test]
    fn after_a_long_outage_every_instance_returns_within_half_a_ttl() {
        let ttl = INTERVAL * 3;
        let mut schedule = running_schedule(INTERVAL);
        for _ in 0..20 {
            schedule.failed(Some(ttl * 2));
            let pauses = pauses(schedule, Duration::ZERO);
            assert!(pauses.iter().all(|pause| *pause <= ttl / 2), "{pauses:?}");
            let soonest = pauses.iter().min();
            let latest = pauses.iter().max();
            let apart = latest.expect("some").abs_diff(*soonest.expect("some"));
            assert!(apart > ttl / 5, "they come back as one: {pauses:?}");
        }
    }

    #[test]
    fn extreme_intervals_from_a_proxy_are_bounded() {
        let mut schedule = running_schedule(Duration::MAX);
        assert!(pauses(schedule, SAFE).iter().all(|pause| *pause <= INTERVAL_MAX * 2));
        schedule.failed(Some(Duration::MAX));
        let hour = Duration::from_secs(60 * 60);
        assert!(pauses(schedule, Duration::ZERO).iter().all(|pause| *pause <= hour));
    }
}
