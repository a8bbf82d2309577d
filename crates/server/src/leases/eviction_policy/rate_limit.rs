//! Rate limit for evictions.

/// Number of units per token. The token bucket counts in millionths of a token, because at slow
/// rates each refill adds far less than a whole one.
const WHOLE: u64 = 1_000_000;

/// A token bucket that limits the eviction rate. Evicting one instance costs one token.
#[derive(Clone, Debug)]
pub struct Bucket {
    millionths: u64,
    owed: u64,
    at: u64,
}

impl Bucket {
    /// Returns an empty bucket that starts filling at `now`.
    pub fn new(now: u64) -> Self {
        Self { millionths: 0, owed: 0, at: now }
    }

    /// Refills the bucket for the time since the last refill: adds `count` tokens every `over_ms`
    /// milliseconds, up to a capacity of `full` tokens.
    pub fn fill(&mut self, now: u64, count: u64, over_ms: u64, full: u64) {
        let passed = now.saturating_sub(self.at);
        self.at = now.max(self.at);
        let more = u128::from(count) * u128::from(passed) * u128::from(WHOLE);
        let more = u64::try_from(more / u128::from(over_ms.max(1))).unwrap_or(u64::MAX);
        let owed = self.owed.min(more);
        self.owed -= owed;
        let full = full.saturating_mul(WHOLE);
        self.millionths = self.millionths.saturating_add(more - owed).min(full);
    }

    /// Advances the time of the last refill to `now`, without adding tokens for the elapsed time.
    pub fn skip_refill(&mut self, now: u64) {
        self.at = now.max(self.at);
    }

    /// Returns whether `count` tokens are available.
    pub fn holds(&self, count: u64) -> bool {
        self.owed == 0 && self.millionths >= count.saturating_mul(WHOLE)
    }

    /// Takes `count` tokens. If the bucket has too few, the shortfall is deducted from later
    /// refills.
    pub fn take(&mut self, count: u64) {
        let taken = count.saturating_mul(WHOLE);
        self.owed = self.owed.saturating_add(taken.saturating_sub(self.millionths));
        self.millionths = self.millionths.saturating_sub(taken);
    }

    /// Returns `count` tokens to the bucket after an eviction that did not happen.
    pub fn give_back(&mut self, count: u64) {
        let refund = count.saturating_mul(WHOLE);
        let paid = refund.min(self.owed);
        self.owed -= paid;
        self.millionths = self.millionths.saturating_add(refund - paid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_rate_adds_one_token_after_the_time_for_one() {
        let mut bucket = Bucket::new(0);
        for now in (0..9_000).step_by(20) {
            bucket.fill(now, 100, 900_000, 1);
            assert!(!bucket.holds(1), "at {now}");
        }
        bucket.fill(9_020, 100, 900_000, 1);
        assert!(bucket.holds(1));
        bucket.take(1);
        assert!(!bucket.holds(1));
    }

    #[test]
    fn giving_back_tokens_undoes_taking_them() {
        let mut bucket = Bucket::new(0);
        bucket.fill(100, 10_000, 1_000, 1_000);
        bucket.take(3_000);
        bucket.give_back(3_000);
        assert!(bucket.holds(1_000));
        assert!(!bucket.holds(1_001));
    }

    #[test]
    fn missing_tokens_are_paid_by_later_refills() {
        let mut bucket = Bucket::new(0);
        bucket.fill(100, 10_000, 1_000, 1_000);
        bucket.take(3_000);
        bucket.fill(300, 10_000, 1_000, 1_000);
        assert!(!bucket.holds(1));
        bucket.fill(301, 10_000, 1_000, 1_000);
        assert!(bucket.holds(10));
    }
}
