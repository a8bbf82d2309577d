//! Timeouts for a call that may try several nodes: how long to wait for each node, and when to give
//! up. This module does no I/O, and the caller passes in the current time.

use std::time::Duration;

use tokio::time::Instant;

use crate::connections::CONNECT_TIMEOUT;

/// Lower bound for the failover timeout, which otherwise shrinks as the number of nodes grows. The
/// failover timeout is how long the client waits for a response to begin before it tries the next
/// node.
///
/// The bound is longer than [`CONNECT_TIMEOUT`], so that a failure to connect is reported as a
/// connection error. With a shorter timeout, the failure would be reported as a call with an
/// unknown outcome.
const FAILOVER_TIMEOUT_MIN: Duration = CONNECT_TIMEOUT.saturating_add(Duration::from_millis(500));

/// Timeouts for making a call or starting a watch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// How long to wait for a node to start responding before trying the next node.
    pub failover: Duration,
    /// How long to wait for one node's response. Unlike `failover`, this timeout also applies when
    /// there is no other node to try.
    pub attempt: Duration,
    /// Overall timeout across all attempts. Every node is tried at least once, even if this timeout
    /// is exceeded.
    pub total: Duration,
}

impl Timeouts {
    /// Divides the `total` timeout among the nodes, so that there is time to try the other nodes if
    /// one hangs.
    pub fn divided_among(nodes: usize, attempt: Duration, total: Duration) -> Self {
        let failover = total / u32::try_from(nodes).unwrap_or(u32::MAX).max(1);
        Self { failover: failover.max(FAILOVER_TIMEOUT_MIN).min(attempt), attempt, total }
    }
}

/// Tracks how much time a call has left while it is retried on different nodes.
#[derive(Debug)]
pub(super) struct RetryTimeout {
    timeouts: Timeouts,
    until: Instant,
    /// Number of nodes that have not been tried yet. The call does not give up before this is 0.
    untried: usize,
}

impl RetryTimeout {
    pub fn new(nodes: usize, timeouts: Timeouts, now: Instant) -> Self {
        Self { timeouts, until: now + timeouts.total, untried: nodes }
    }

    /// Starts an attempt and returns how long to wait for the node to start responding.
    ///
    /// Normally returns `timeouts.failover`. Returns `timeouts.attempt`, which is longer, if this
    /// is the last attempt or if no other node could be reached (`is_alone`). If the node has no
    /// leader, the longer wait gives the node enough time to respond with an error that explains
    /// the problem.
    pub fn begin_attempt(&mut self, now: Instant, is_alone: bool) -> Duration {
        self.untried = self.untried.saturating_sub(1);
        if is_alone || self.is_over(now + self.timeouts.failover) {
            self.timeouts.attempt
        } else {
            self.timeouts.failover
        }
    }

    /// Returns whether to give up: every node was tried and the deadline has passed.
    pub fn is_over(&self, at: Instant) -> bool {
        self.untried == 0 && at >= self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ATTEMPT: Duration = Duration::from_secs(10);
    const TOTAL: Duration = Duration::from_secs(6);

    fn walk(nodes: usize, now: Instant) -> RetryTimeout {
        RetryTimeout::new(nodes, Timeouts::divided_among(nodes, ATTEMPT, TOTAL), now)
    }

    #[test]
    fn hanging_nodes_get_a_share_each_and_the_last_one_the_whole_time_of_a_node() {
        let start = Instant::now();
        let mut retry_timeout = walk(3, start);
        let failover = Duration::from_secs(2);
        assert_eq!(retry_timeout.begin_attempt(start, false), failover);
        assert_eq!(retry_timeout.begin_attempt(start + failover, false), failover);
        assert_eq!(retry_timeout.begin_attempt(start + 2 * failover, false), ATTEMPT);
        assert!(retry_timeout.is_over(start + TOTAL));
    }

    #[test]
    fn every_node_is_asked_once_even_after_the_time_is_over() {
        let start = Instant::now();
        let mut retry_timeout = walk(2, start);
        retry_timeout.begin_attempt(start, false);
        assert!(!retry_timeout.is_over(start + 2 * TOTAL), "the second was not asked");
        retry_timeout.begin_attempt(start + 2 * TOTAL, false);
        assert!(retry_timeout.is_over(start + 2 * TOTAL));
    }

    #[test]
    fn after_quick_rejections_a_hanging_node_leaves_time_for_a_second_round() {
        let start = Instant::now();
        let mut retry_timeout = walk(3, start);
        let limits = [0; 3].map(|_| retry_timeout.begin_attempt(start, false));
        assert_eq!(limits, [TOTAL / 3; 3]);
        assert!(!retry_timeout.is_over(start + TOTAL / 3));
    }

    #[test]
    fn a_single_address_gets_a_share_first_and_the_whole_time_of_a_node_at_the_end() {
        let start = Instant::now();
        let timeouts = Timeouts::divided_among(3, ATTEMPT, TOTAL);
        let mut retry_timeout = RetryTimeout::new(1, timeouts, start);
        let failover = TOTAL / 3;
        let limits =
            [0, 1, 2].map(|attempt| retry_timeout.begin_attempt(start + attempt * failover, false));
        assert_eq!(limits, [failover, failover, ATTEMPT]);
    }

    #[test]
    fn the_only_reachable_node_gets_the_whole_time_of_a_node() {
        let start = Instant::now();
        let mut retry_timeout = walk(3, start);
        assert_eq!(
            [false, false].map(|alone| retry_timeout.begin_attempt(start, alone)),
            [TOTAL / 3; 2]
        );
        assert_eq!(retry_timeout.begin_attempt(start, true), ATTEMPT);
    }

    #[test]
    fn a_share_is_longer_than_the_connect_timeout() {
        let timeouts = Timeouts::divided_among(64, ATTEMPT, TOTAL);
        assert!(timeouts.failover > CONNECT_TIMEOUT, "{timeouts:?}");
    }
}
