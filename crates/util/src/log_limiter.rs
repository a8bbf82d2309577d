//! Rate limiting for log lines that clients, peers or retries can trigger repeatedly.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The limits of a [`LogLimiter`].
#[derive(Clone, Copy, Debug)]
pub struct LogLimits {
    /// Maximum number of lines with the same key in one period.
    pub lines_max: u64,
    /// The length of the rate limit window. Log lines are grouped by key, and each key has its own
    /// window. A window starts when the first line with that key is logged.
    pub period: Duration,
    /// Maximum number of keys to track. The limit is needed because a key may contain client input.
    /// Once it is reached, lines with new keys are dropped until another key's period ends.
    pub keys_max: usize,
}

/// A rate limiter that allows a fixed number of log lines per key and period. Lines with the same
/// key share one limit; use the key `()` for a single overall limit.
#[derive(Debug)]
pub struct LogLimiter<K = String> {
    limits: LogLimits,
    periods: Mutex<HashMap<K, Period>>,
}

#[derive(Debug)]
struct Period {
    began: Instant,
    logged: u64,
    /// Number of lines that were dropped since the last logged one.
    suppressed: u64,
}

impl<K: Eq + Hash> LogLimiter<K> {
    /// Creates a limiter with the given limits.
    pub fn new(limits: LogLimits) -> Self {
        Self { limits, periods: Mutex::default() }
    }

    /// Decides whether a log line with this key may be written. Returns `None` if the line must be
    /// dropped. Otherwise, returns how many lines with this key have been dropped since the last
    /// one was written.
    pub fn admit(&self, key: K) -> Option<u64> {
        let LogLimits { lines_max, period, keys_max } = self.limits;
        let mut periods = self.periods.lock();
        let now = Instant::now();
        if periods.len() >= keys_max && !periods.contains_key(&key) {
            periods.retain(|_, entry| now - entry.began < period);
            if periods.len() >= keys_max {
                return None;
            }
        }
        let current = periods.entry(key).or_insert(Period { began: now, logged: 0, suppressed: 0 });
        if now - current.began >= period {
            current.began = now;
            current.logged = 0;
        }
        if current.logged >= lines_max {
            current.suppressed += 1;
            return None;
        }
        current.logged += 1;
        Some(std::mem::take(&mut current.suppressed))
    }
}

impl Default for LogLimiter {
    /// Creates a limiter that allows each distinct message once a minute, which suits errors from
    /// an operation that is retried until it succeeds.
    fn default() -> Self {
        Self::new(LogLimits { lines_max: 1, period: Duration::from_secs(60), keys_max: 64 })
    }
}

impl LogLimiter {
    /// Logs `message` as a warning, unless identical messages have reached the rate limit.
    pub fn warn(&self, message: String) {
        if self.admit(message.clone()).is_some() {
            tracing::warn!("{message}");
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const PERIOD: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_logged_up_to_the_limit_with_the_number_omitted() {
        let limiter = LogLimiter::new(LogLimits { lines_max: 10, period: PERIOD, keys_max: 1 });
        assert_eq!((0..1_000).filter_map(|_| limiter.admit(())).count(), 10);
        advance(PERIOD).await;
        assert_eq!(limiter.admit(()), Some(990));
        assert_eq!(limiter.admit(()), Some(0));
    }

    #[tokio::test(start_paused = true)]
    async fn each_key_has_its_own_period_and_the_number_of_keys_is_limited() {
        let limiter = LogLimiter::new(LogLimits { lines_max: 1, period: PERIOD, keys_max: 2 });
        assert_eq!(limiter.admit("a"), Some(0));
        advance(PERIOD / 2).await;
        assert_eq!(["a", "b", "c"].map(|key| limiter.admit(key)), [None, Some(0), None]);
        advance(PERIOD / 2).await;
        assert_eq!(["b", "c", "d"].map(|key| limiter.admit(key)), [None, Some(0), None]);
        assert_eq!(limiter.periods.lock().len(), 2);
    }
}
