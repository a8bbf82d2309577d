//! A rate limiter that allows bursts.

use std::time::Duration;

use tokio::time::Instant;

/// A leaky bucket rate limiter, also known as GCRA. The cost of an operation is a duration, which
/// is added to the bucket. The bucket drains in real time: a cost of one second takes one second to
/// drain.
///
/// To allow one operation per `interval` in bursts of up to `n`, charge `interval` for each
/// operation, and start the next one no earlier than `ready_at(interval * (n - 1))`.
#[derive(Clone, Copy, Debug)]
pub struct LeakyBucket {
    /// The time at which the bucket will be empty if no more cost is added.
    empty_at: Instant,
}

impl LeakyBucket {
    /// Creates an empty bucket.
    pub fn new(now: Instant) -> Self {
        Self { empty_at: now }
    }

    /// Adds the cost of an operation that happens at `now`.
    pub fn charge(&mut self, now: Instant, cost: Duration) {
        self.empty_at = self.empty_at.max(now) + cost;
    }

    /// Increases the previous charge by `cost`. Use this for costs that only become known later.
    ///
    /// The cost counts from the time of the previous charge, so the bucket may already have drained
    /// some or all of it.
    pub fn charge_backdated(&mut self, cost: Duration) {
        self.empty_at += cost;
    }

    /// Takes back a cost that was charged earlier.
    pub fn refund(&mut self, cost: Duration) {
        self.empty_at -= cost;
    }

    /// Limits the bucket's debt (the cost that has not drained yet) to `debt_max`. Any excess is
    /// discarded.
    pub fn cap(&mut self, now: Instant, debt_max: Duration) {
        self.empty_at = self.empty_at.min(now + debt_max);
    }

    /// Returns the time at which the debt (the cost accumulated in the bucket) will have drained to
    /// `allowed_debt`. This time may be in the past.
    pub fn ready_at(&self, allowed_debt: Duration) -> Instant {
        self.empty_at.checked_sub(allowed_debt).unwrap_or(self.empty_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn idle_time_allows_one_burst_and_no_more() {
        let start = Instant::now();
        let mut bucket = LeakyBucket::new(start);
        let now = start + SECOND * 100;
        for _ in 0..3 {
            assert!(bucket.ready_at(SECOND * 2) <= now);
            bucket.charge(now, SECOND);
        }
        assert_eq!(bucket.ready_at(SECOND * 2), now + SECOND);
    }

    #[test]
    fn a_backdated_charge_replaces_a_refunded_estimate() {
        let start = Instant::now();
        let mut bucket = LeakyBucket::new(start);
        bucket.charge(start, SECOND * 2);
        bucket.refund(SECOND * 2);
        bucket.charge_backdated(SECOND * 5);
        assert_eq!(bucket.ready_at(Duration::ZERO), start + SECOND * 5);
    }

    #[test]
    fn a_cap_only_lowers_the_debt() {
        let now = Instant::now();
        let mut bucket = LeakyBucket::new(now);
        bucket.charge(now, SECOND * 100);
        bucket.cap(now, SECOND * 60);
        bucket.cap(now, SECOND * 80);
        assert_eq!(bucket.ready_at(Duration::ZERO), now + SECOND * 60);
    }
}
