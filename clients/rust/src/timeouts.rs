//! Time limits of a call that may go to several nodes: how long each node gets, and when to give
//! up. Pure logic, without sockets; the time is an argument.

use std::time::Duration;

use tokio::time::Instant;

use crate::connections::CONNECT_TIMEOUT;

/// Minimum time for a node to begin its response, regardless of the number of nodes. This is longer
/// than [`CONNECT_TIMEOUT`], so that a connection that cannot be opened is reported as such, and
/// not as a call with an unknown outcome.
const FAILOVER_TIMEOUT_MIN: Duration = CONNECT_TIMEOUT.saturating_add(Duration::from_millis(500));

/// Time limits of a call or of the start of a watch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// Time for a node to begin its response, while there are other nodes to ask.
    pub failover: Duration,
    /// Time for a node to answer when no other node will be asked.
    pub attempt: Duration,
    /// Time for all attempts together. Every node is asked at least once, even if that takes
    /// longer.
    pub total: Duration,
}

impl Timeouts {
    /// Divides `total` among the nodes, so that there is time for the others if one node hangs.
    pub fn divided_among(nodes: usize, attempt: Duration, total: Duration) -> Self {
        let failover = total / u32::try_from(nodes).unwrap_or(u32::MAX).max(1);
        Self { failover: failover.max(FAILOVER_TIMEOUT_MIN).min(attempt), attempt, total }
    }
}

/// The remaining time of one call as it fails over from node to node.
#[derive(Debug)]
pub(super) struct RetryTimeout {
    timeouts: Timeouts,
    until: Instant,
    /// Number of nodes that have not been asked yet. The call does not give up before this is 0.
    unasked: usize,
}

impl RetryTimeout {
    pub fn new(nodes: usize, timeouts: Timeouts, now: Instant) -> Self {
        Self { timeouts, until: now + timeouts.total, unasked: nodes }
    }

    /// Returns how long the next node gets to begin its response. That is normally
    /// `timeouts.failover`. The node gets the longer `timeouts.attempt` if this is the last
    /// attempt, or if no other node could be reached (`is_alone`). The longer time lets a node
    /// without a leader run into its own timeout and answer with the reason.
    pub fn begin_attempt(&mut self, now: Instant, is_alone: bool) -> Duration {
        self.unasked = self.unasked.saturating_sub(1);
        if is_alone || self.is_over(now + self.timeouts.failover) {
            self.timeouts.attempt
        } else {
            self.timeouts.failover
        }
    }

    /// Returns whether to give up: every node was asked and the time is over.
    pub fn is_over(&self, at: Instant) -> bool {
        self.unasked == 0 && at >= self.until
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
        let asked = [0; 3].map(|_| retry_timeout.begin_attempt(start, false));
        assert_eq!(asked, [TOTAL / 3; 3]);
        assert!(!retry_timeout.is_over(start + TOTAL / 3));
    }

    #[test]
    fn a_single_address_gets_a_share_first_and_the_whole_time_of_a_node_at_the_end() {
        let start = Instant::now();
        let timeouts = Timeouts::divided_among(3, ATTEMPT, TOTAL);
        let mut retry_timeout = RetryTimeout::new(1, timeouts, start);
        let failover = TOTAL / 3;
        let asked =
            [0, 1, 2].map(|attempt| retry_timeout.begin_attempt(start + attempt * failover, false));
        assert_eq!(asked, [failover, failover, ATTEMPT]);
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
