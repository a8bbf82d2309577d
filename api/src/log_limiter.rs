//! Limits log lines that clients, peers or retries can cause again and again.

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
    /// The length of a key's period, which begins with its first line.
    pub period: Duration,
    /// Maximum number of keys that are remembered, since a key may quote text from a client. At the
    /// limit, lines with new keys are dropped until the period of another key is over.
    pub keys_max: usize,
}

/// Lets a limited number of log lines pass per key and period. The key says which lines count as
/// the same; with `()`, all do.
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
    /// Creates a limiter that has seen no line yet.
    pub fn new(limits: LogLimits) -> Self {
        Self { limits, periods: Mutex::default() }
    }

    /// Counts a line. Returns `None` if it must be dropped, or else the number of lines with this
    /// key that were dropped since the last logged one.
    pub fn admit(&self, key: K) -> Option<u64> {
        let LogLimits { lines_max, period, keys_max } = self.limits;
        let mut periods = self.periods.lock();
        let now = Instant::now();
        if periods.len() >= keys_max && !periods.contains_key(&key) {
            periods.retain(|_, known| now - known.began < period);
            if periods.len() >= keys_max {
                return None;
            }
        }
        let current = periods.entry(key).or_insert(Period { began: now, logged: 0, suppressed: 0 });
        if now - current.began >= period {
            (current.began, current.logged) = (now, 0);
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
    /// Lets each text pass once a minute, which suits the problems of an operation that is retried
    /// until it succeeds.
    fn default() -> Self {
        Self::new(LogLimits { lines_max: 1, period: Duration::from_secs(60), keys_max: 64 })
    }
}

impl LogLimiter {
    /// Logs a warning, with its text as the key.
    pub fn warn(&self, text: String) {
        if self.admit(text.clone()).is_some() {
            tracing::warn!("{text}");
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
