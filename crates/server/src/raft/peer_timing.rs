//! What nodes tell each other about time. Every response to a member has these:
//!
//! - The node's election timeout. It votes for nobody else for that long after it has acknowledged
//!   a leader, so a leader may rely only on the shortest one.
//! - The node's monotonic clock. The caller dates its next calls by that clock, so the node can
//!   reject a write that was held up on the way, and whose client has given up on it long ago.
//! - Whether the node's client threads stand still. Heartbeats then wait there, so the leader does
//!   not count that time towards TTLs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use roster_probes::observe;
use roster_registry::names::NodeId;
use tokio::time::{Instant, sleep};

use super::rpc::Times;
use crate::observed::Observed;

/// Time after which a write counts as held up, unless the election timeout is longer.
const LATE_AFTER: Duration = Duration::from_millis(500);

/// Slowest transfer at which a large call is still in time, in bytes per millisecond.
const BYTES_PER_MS_MIN: usize = 1_000;

/// Interval at which the client threads show that they run.
const PULSE_EVERY: Duration = Duration::from_millis(200);

/// Time without a pulse after which the client threads count as stalled.
const STALLED_AFTER: Duration = Duration::from_millis(400);

/// Time for which a failed batch of heartbeats suppresses the pulse. It is longer than the next one
/// waits for the leader.
const FAILURE_LASTS: Duration = Duration::from_secs(3);

/// Time after which a stalled follower counts as one that is down, and no longer keeps all sessions
/// from expiring. Its clients have had time to turn to another node.
const STALL_REPORTED_MAX: Duration = Duration::from_secs(60);

/// The election timeouts and clocks of this node and of the members that it has called.
#[derive(Debug)]
pub struct PeerTiming {
    own_lease: Duration,
    /// The zero of this node's clock.
    started: Instant,
    reports: Mutex<BTreeMap<NodeId, Report>>,
    /// See [`Self::shortest_lease`]. Atomic, so that heartbeats need no lock.
    shortest_lease_ms: AtomicU64,
    /// The time of the client threads' last pulse, on this node's clock.
    pulse_ms: AtomicU64,
    /// The time before which there is no pulse, on this node's clock.
    failing_until_ms: AtomicU64,
    /// The time of the first failure since a heartbeat has got through, or `u64::MAX`.
    failing_since_ms: AtomicU64,
}

/// The times in a member's last response.
#[derive(Clone, Copy, Debug)]
struct Report {
    times: Times,
    received: Instant,
}

impl PeerTiming {
    pub fn new(election_timeout: Duration) -> Self {
        Self {
            own_lease: election_timeout,
            started: Instant::now(),
            reports: Mutex::default(),
            shortest_lease_ms: AtomicU64::new(millis(election_timeout)),
            pulse_ms: AtomicU64::new(0),
            failing_until_ms: AtomicU64::new(0),
            failing_since_ms: AtomicU64::new(u64::MAX),
        }
    }

    /// Shows that the threads on which it runs are not stalled. Run it on the client threads.
    pub async fn pulse(self: Arc<Self>) {
        loop {
            let now_ms = millis(self.started.elapsed());
            if now_ms >= self.failing_until_ms.load(Ordering::Relaxed) {
                self.pulse_ms.store(now_ms, Ordering::Relaxed);
            }
            sleep(PULSE_EVERY).await;
        }
    }

    /// Records that a batch of heartbeats did not get through to the leader. For their senders, that is
    /// the same as if the client threads were stalled.
    pub fn heartbeats_failed(&self) {
        let now_ms = millis(self.started.elapsed());
        self.failing_since_ms.fetch_min(now_ms, Ordering::Relaxed);
        self.failing_until_ms.store(now_ms + millis(FAILURE_LASTS), Ordering::Relaxed);
    }

    /// Records that a batch of heartbeats has got through to the leader.
    pub fn heartbeats_passed(&self) {
        self.failing_since_ms.store(u64::MAX, Ordering::Relaxed);
    }

    fn since(&self, time_ms: &AtomicU64) -> Duration {
        self.started
            .elapsed()
            .saturating_sub(Duration::from_millis(time_ms.load(Ordering::Relaxed)))
    }

    /// Returns whether the client threads of this node are stalled, or those of a member that has
    /// answered a moment ago.
    pub fn is_any_node_stalled(&self) -> bool {
        let is_stalled = |report: &Report| {
            report.times.is_stalled && report.received.elapsed() < self.late_after()
        };
        self.since(&self.pulse_ms) > STALLED_AFTER || self.reports.lock().values().any(is_stalled)
    }

    /// Returns the time at which this process started the node.
    pub fn started(&self) -> Instant {
        self.started
    }

    pub fn own_lease(&self) -> Duration {
        self.own_lease
    }

    /// Returns the shortest election timeout of this node and of all members that have answered it.
    /// It does not rise within a term: a member's earlier acknowledgements keep their shorter lease.
    pub fn shortest_lease(&self) -> Duration {
        Duration::from_millis(self.shortest_lease_ms.load(Ordering::Acquire))
    }

    /// Forgets the election timeouts that members have since replaced by longer ones. Call it when
    /// this node becomes the leader.
    pub fn begin_term(&self) {
        let reports = self.reports.lock();
        let leases = reports.values().map(|report| report.times.lease_ms);
        let shortest = leases.fold(millis(self.own_lease), u64::min);
        self.shortest_lease_ms.store(shortest, Ordering::Release);
    }

    /// Returns the time after which a write counts as held up.
    pub fn late_after(&self) -> Duration {
        LATE_AFTER.max(self.own_lease)
    }

    /// Returns this node's times for a response.
    pub fn report(&self) -> Times {
        // A pulse between two rare failures does not begin a new minute.
        let is_stalled = (STALLED_AFTER..STALL_REPORTED_MAX).contains(&self.since(&self.pulse_ms))
            && self.since(&self.failing_since_ms) < STALL_REPORTED_MAX;
        Times {
            lease_ms: millis(self.own_lease),
            clock_ms: millis(self.started.elapsed()),
            is_stalled,
        }
    }

    /// Records the times of a member's answer. Must be called before Raft gets the response, which
    /// may renew the leader lease.
    pub fn record(&self, member: NodeId, times: Times) {
        observe!(Observed::Hears(member));
        let mut reports = self.reports.lock();
        reports.insert(member, Report { times, received: Instant::now() });
        self.shortest_lease_ms.fetch_min(times.lease_ms, Ordering::AcqRel);
    }

    /// Dates a call by the clock of the called member. The date is early by the time that the
    /// member's last response took to arrive. A call has none until the member has answered once.
    pub fn date(&self, member: NodeId) -> Option<u64> {
        let Report { times, received } = *self.reports.lock().get(&member)?;
        Some(times.clock_ms.saturating_add(millis(received.elapsed())))
    }

    /// Returns whether a call with a body of `bytes` is dated a moment ago. If not, the rejection has
    /// this node's clock, so a caller that still wants the write can send it again at once.
    pub fn is_in_time(&self, date_ms: Option<u64>, bytes: usize) -> bool {
        let limit_ms = millis(self.late_after()) + (bytes / BYTES_PER_MS_MIN) as u64;
        let now_ms = millis(self.started.elapsed());
        // A date in the future is by the clock of an earlier process of this node.
        date_ms.is_some_and(|sent_ms| now_ms.abs_diff(sent_ms) <= limit_ms)
    }
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn node(election_timeout_ms: u64) -> PeerTiming {
        PeerTiming::new(Duration::from_millis(election_timeout_ms))
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_relies_on_the_shortest_election_timeout_of_its_term() {
        let leader = node(5_000);
        leader.record(2, node(250).report());
        leader.record(3, node(8_000).report());
        assert_eq!(leader.shortest_lease(), Duration::from_millis(250));
        leader.record(2, node(8_000).report());
        assert_eq!(leader.shortest_lease(), Duration::from_millis(250));
        leader.begin_term();
        assert_eq!(leader.shortest_lease(), Duration::from_secs(5));
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_whose_heartbeats_do_not_get_through_counts_as_stalled_until_they_do() {
        let leader = Arc::new(node(250));
        let follower = Arc::new(node(250));
        tokio::spawn(leader.clone().pulse());
        tokio::spawn(follower.clone().pulse());
        let is_stalled_after = async |time| {
            sleep(time).await;
            leader.record(2, follower.report());
            leader.is_any_node_stalled()
        };
        assert!(!is_stalled_after(FAILURE_LASTS).await);
        follower.heartbeats_failed();
        assert!(is_stalled_after(FAILURE_LASTS / 2).await);
        assert!(!is_stalled_after(FAILURE_LASTS).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_is_in_time_only_just_after_it_was_sent_to_this_process() {
        let leader = node(250);
        advance(Duration::from_secs(100)).await;
        let follower = node(250);
        assert!(!leader.is_in_time(follower.date(1), 0), "it has no date");

        follower.record(1, leader.report());
        advance(Duration::from_secs(60)).await;
        let call = follower.date(1);
        advance(LATE_AFTER).await;
        assert!(leader.is_in_time(call, 0));
        assert!(!node(250).is_in_time(call, 0), "the leader has restarted");
        advance(LATE_AFTER).await;
        assert!(!leader.is_in_time(call, 0));
        assert!(leader.is_in_time(call, 1 << 20), "a large call takes longer");
    }
}
