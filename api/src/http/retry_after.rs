//! Chooses jittered `Retry-After` delays for rejected requests.
//!
//! With equal delays, clients that were rejected at the same moment would all retry at the same
//! moment. So the delays are spread over several seconds. The more clients were rejected recently,
//! the wider the spread, which keeps the retries per second low enough for the node to handle. The
//! longest delay stays below the default TTL, because clients must retry before their leases
//! expire.

use std::sync::atomic::{AtomicU64, Ordering};

use roster_registry::limits::TTL_MS_DEFAULT;
use tokio::time::Instant;

/// Number of retries per second that the node aims to receive from rejected clients. For example, if
/// 20,000 clients are rejected at once, their `Retry-After` delays are spread over up to 4 seconds.
const PER_SECOND: u64 = 5_000;

/// Minimum width, in seconds, of the range from which `Retry-After` delays are chosen. Most
/// problems that cause the node to reject requests last no longer than this.
const SPAN_MIN: u64 = 2;

/// Maximum `Retry-After` delay in seconds. It must stay well below the default TTL, because the
/// rejected request may be a heartbeat.
///
/// After an outage, each session has one TTL, counted from the new leader's election, to send a
/// heartbeat. If rejected clients waited longer than that, their sessions would all expire
/// together.
const SPAN_MAX: u64 = 12;

const _: () = assert!(SPAN_MAX * 1_000 < TTL_MS_DEFAULT, "waiting this long would lose the lease");

/// The fractional part of the golden ratio, scaled to 2^64. Repeatedly adding this number (with
/// wrapping) yields values that are spread evenly over the range of `u64`. This provides jitter for
/// the delays without a random number generator.
const GOLDEN_STEP: u64 = 0x9E37_79B9_7F4A_7C15;

/// Chooses the `Retry-After` delays for the clients that this node rejects.
#[derive(Debug)]
pub(crate) struct RetryAfter {
    since: Instant,
    /// The time by which all rejected clients will have retried, assuming [`PER_SECOND`] retries
    /// per second. Each new client is told to retry between now and this time.
    ///
    /// The time is relative to `since`, in units of `1 / PER_SECOND` seconds.
    last: AtomicU64,
    count: AtomicU64,
}

impl RetryAfter {
    pub fn new() -> Self {
        Self { since: Instant::now(), last: AtomicU64::new(0), count: AtomicU64::new(0) }
    }

    /// Returns the `Retry-After` delay, in seconds, for the next rejected request.
    pub fn next(&self) -> u64 {
        let now = self.since.elapsed().as_millis() as u64 * (PER_SECOND / 1_000);
        self.next_at(now)
    }

    fn next_at(&self, now: u64) -> u64 {
        let longest = now + SPAN_MAX * PER_SECOND;
        let after = |last: u64| (last.max(now) + 1).min(longest);
        let queue = |last| Some(after(last));
        let last = match self.last.try_update(Ordering::Relaxed, Ordering::Relaxed, queue) {
            Ok(last) | Err(last) => after(last),
        };
        let span = (last - now).div_ceil(PER_SECOND).clamp(SPAN_MIN, SPAN_MAX);
        let fraction = self.count.fetch_add(1, Ordering::Relaxed).wrapping_mul(GOLDEN_STEP);
        1 + ((u128::from(fraction) * u128::from(span)) >> u64::BITS) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Rejects `clients` clients at the same instant, and returns the number of clients for each
    /// delay.
    fn count_delays(retry_after: &RetryAfter, now: u64, clients: u64) -> BTreeMap<u64, u64> {
        (0..clients).fold(BTreeMap::new(), |mut counts, _| {
            *counts.entry(retry_after.next_at(now)).or_default() += 1;
            counts
        })
    }

    #[test]
    fn a_few_clients_return_soon_but_not_all_in_the_same_second() {
        let counts = count_delays(&RetryAfter::new(), 0, 10);
        assert_eq!(counts, [(1, 5), (2, 5)].into());
    }

    #[test]
    fn delays_are_spread_in_proportion_to_the_number_of_clients() {
        let counts = count_delays(&RetryAfter::new(), 0, 10 * PER_SECOND);
        assert_eq!((counts.keys().min(), counts.keys().max()), (Some(&1), Some(&10)));
        let most = counts.values().max().expect("some");
        assert!(*most < 4 * PER_SECOND, "{counts:?}");
    }

    #[test]
    fn the_delay_is_always_shorter_than_the_default_ttl() {
        let counts = count_delays(&RetryAfter::new(), 0, 1_000_000);
        assert_eq!(counts.keys().max(), Some(&SPAN_MAX));
        assert!(counts.keys().all(|seconds| seconds * 1_000 < TTL_MS_DEFAULT), "{counts:?}");
    }

    #[test]
    fn delays_are_short_again_after_a_burst_of_clients_has_returned() {
        let retry_after = RetryAfter::new();
        count_delays(&retry_after, 0, 1_000_000);
        let counts = count_delays(&retry_after, (SPAN_MAX + 1) * PER_SECOND, 10);
        assert!(counts.keys().all(|seconds| *seconds <= SPAN_MIN), "{counts:?}");
    }
}
