//! Backoff between attempts.

use std::time::Duration;

use crate::Options;

/// Maximum `Retry-After` that the client obeys.
pub(super) const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);

/// Exponential backoff with jitter over consecutive failures. Because of the jitter, the clients of
/// a dead node do not all reach the next node at the same time. The maximum pause doubles each time
/// all nodes have been tried.
#[derive(Debug)]
pub(super) struct Backoff {
    failures: usize,
    /// Number of attempts in one round over all nodes.
    nodes: usize,
    min: Duration,
    max: Duration,
}

impl Backoff {
    pub fn new(nodes: usize, options: &Options) -> Self {
        Self { failures: 0, nodes, min: options.backoff_min, max: options.backoff_max }
    }

    /// Starts over after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// Returns whether some nodes have not been tried since the last success.
    pub fn in_first_round(&self) -> bool {
        self.failures < self.nodes
    }

    /// Records a failure and returns the pause before the next attempt. The `retry_after` delay is
    /// ignored until every node has been tried, because the next node may be able to serve the
    /// call.
    pub fn next(&mut self, retry_after: Option<Duration>) -> Duration {
        self.failures += 1;
        let rounds = self.failures / self.nodes;
        let limit = self.limit(rounds);
        let pause = limit.mul_f64(0.5 + fastrand::f64() / 2.0);
        match retry_after {
            Some(requested) if rounds > 0 => pause.max(requested.min(RETRY_AFTER_MAX)),
            Some(_) | None => pause,
        }
    }

    fn limit(&self, rounds: usize) -> Duration {
        let doublings = u32::try_from(rounds).unwrap_or(u32::MAX).min(16);
        self.min.saturating_mul(1 << doublings).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_with_each_round_up_to_its_limit_and_resets_after_a_success() {
        let mut backoff = Backoff::new(2, &Options::default());
        let second = Duration::from_secs(1);
        assert!(backoff.next(Some(second)) <= Duration::from_millis(100), "another node first");
        assert!(backoff.next(Some(second)) >= second, "all nodes were asked");
        for _ in 0..100 {
            assert!(backoff.next(None) <= Duration::from_secs(5));
        }
        assert!(backoff.next(None) >= Duration::from_millis(2_500));
        assert!(backoff.next(Some(Duration::MAX)) <= RETRY_AFTER_MAX);
        backoff.reset();
        assert!(backoff.next(None) <= Duration::from_millis(100));
    }
}
