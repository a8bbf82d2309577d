//! Counts the heartbeat calls from clients to this node, for its metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// A heartbeat call counts as late if it takes longer than this many milliseconds, measured from
/// its arrival at this node until the leader responds.
const LATE_MS: u64 = 500;

/// Counts of the heartbeat calls that a node has received since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeartbeatCalls {
    /// All calls, including rejected ones.
    pub all: u64,
    /// Calls that waited for longer than half a second or were rejected.
    pub late: u64,
    pub rejected: u64,
}

/// The atomic counters from which [`HeartbeatCalls`] is read.
#[derive(Debug, Default)]
pub struct CallCounter {
    all: AtomicU64,
    late: AtomicU64,
    rejected: AtomicU64,
}

impl CallCounter {
    /// Counts a heartbeat call that has just arrived.
    pub fn begin(&self) -> CallInProgress<'_> {
        self.all.fetch_add(1, Ordering::Relaxed);
        CallInProgress { calls: self, since: Instant::now(), rejected: false }
    }

    pub fn read(&self) -> HeartbeatCalls {
        HeartbeatCalls {
            // `late` and `rejected` are read first, so that concurrent calls cannot make them exceed
            // `all`.
            late: self.late.load(Ordering::Relaxed),
            rejected: self.rejected.load(Ordering::Relaxed),
            all: self.all.load(Ordering::Relaxed),
        }
    }
}

/// A guard that tracks a heartbeat call in progress. When the guard is dropped, the call is counted
/// as late if it took longer than `LATE_MS`. Rejected calls always count as late. Calls are counted
/// even if the client has disconnected.
#[derive(Debug)]
pub struct CallInProgress<'a> {
    calls: &'a CallCounter,
    since: Instant,
    rejected: bool,
}

impl CallInProgress<'_> {
    /// Returns the time at which the call arrived.
    pub fn since(&self) -> Instant {
        self.since
    }

    /// Marks the call as rejected. The metrics also count every rejected call as late, regardless
    /// of how long the call took.
    pub fn rejected(mut self) {
        self.rejected = true;
    }
}

impl Drop for CallInProgress<'_> {
    fn drop(&mut self) {
        if self.rejected {
            self.calls.rejected.fetch_add(1, Ordering::Relaxed);
        }
        if self.rejected || self.since.elapsed() > Duration::from_millis(LATE_MS) {
            self.calls.late.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_calls_count_as_late() {
        let calls = CallCounter::default();
        drop(calls.begin());
        calls.begin().rejected();
        assert_eq!(calls.read(), HeartbeatCalls { all: 2, late: 1, rejected: 1 });
    }

    #[test]
    fn a_call_whose_client_closed_the_connection_is_late_only_after_a_long_wait() {
        let calls = CallCounter::default();
        for _ in 0..11 {
            drop(calls.begin());
        }
        assert_eq!(calls.read(), HeartbeatCalls { all: 11, ..HeartbeatCalls::default() });
        let mut waited = calls.begin();
        waited.since = Instant::now() - Duration::from_millis(LATE_MS + 1);
        drop(waited);
        assert_eq!(calls.read().late, 1);
    }
}
