//! The timing information that nodes exchange. Each response to another node includes:
//!
//! - The responder's election timeout. After acknowledging a leader, a node votes for no other
//!   candidate for this long. The leader's lease is therefore limited to the shortest election
//!   timeout in the cluster.
//! - The time on the responder's monotonic clock. The caller uses this time to timestamp its later
//!   calls. The responder can then reject a write that was delayed so long that the client has
//!   given up.
//! - Whether the responder's API threads are stalled. A stalled node cannot forward heartbeats, so
//!   the leader does not count the duration of the stall towards TTLs.

use std::collections::BTreeMap;
use std::mem::replace;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use roster_probes::observe;
use roster_registry::names::NodeId;
use roster_util::leaky_bucket::LeakyBucket;
use roster_util::log_limiter::LogLimiter;
use tokio::time::{Instant, sleep};

use super::rpc::Times;
use crate::observed::Observed;

/// Age at which a forwarded write is rejected as too late. The election timeout is used instead if
/// it is longer.
const LATE_AFTER: Duration = Duration::from_millis(500);

/// Slowest assumed transfer rate between nodes, in bytes per millisecond (1 Mbit/s). It determines
/// how much extra time a large request is given before it is rejected as too late.
const BYTES_PER_MS_MIN: usize = 125;

/// How long a link counts as congested after a slow transfer has last made progress on it.
const CONGESTION_LASTS: Duration = Duration::from_secs(2);

/// Interval at which the threads that serve clients record a pulse (a timestamp), to show that they
/// are not stalled.
const PULSE_EVERY: Duration = Duration::from_millis(200);

/// The threads that serve clients are considered stalled if they have not recorded a pulse (a
/// liveness timestamp) for this long.
const STALLED_AFTER: Duration = Duration::from_millis(400);

/// How long this node is reported as stalled after it fails to forward a batch of heartbeats to the
/// leader. During this period, the node does not update its liveness timestamp. The period is long
/// enough for the next batch to either reach the leader or time out.
const FAILURE_LASTS: Duration = Duration::from_secs(3);

/// Maximum time for which a follower reports itself as stalled. The leader pauses session expiry
/// while a follower is stalled. After this time, the follower is treated as down, because its
/// clients have had enough time to fail over to another node.
const STALL_REPORTED_MAX: Duration = Duration::from_secs(60);

/// Each second for which an overloaded node counts as stalled takes this many seconds to earn again. It
/// can save up about [`STALL_REPORTED_MAX`]. Anybody can overload a port, and must not be able to stop
/// all evictions.
const OVERLOAD_REFILL: u32 = 10;

const OVERLOADED: &str = "some clients cannot connect, because their TLS handshakes wait or this node \
    has reached --max-connections; TTLs pause for about the first minute of this. If it goes on, find \
    the clients that keep connecting, or give the node more CPU or a higher limit";

/// Tracks election timeouts and clock readings, both for this node and for its peers. Peers report
/// these values in their responses.
#[derive(Debug)]
pub struct PeerTiming {
    own_lease: Duration,
    /// The origin of this node's monotonic clock.
    started: Instant,
    reports: Mutex<BTreeMap<NodeId, Report>>,
    /// The value that [`Self::shortest_lease`] returns, in milliseconds. It is an atomic so that
    /// handling a heartbeat does not require a lock.
    shortest_lease_ms: AtomicU64,
    /// The last time that the threads serving clients were seen to be responsive, on this node's
    /// clock.
    pulse_ms: AtomicU64,
    /// The time until which this node reports itself as stalled, according to its own clock. The
    /// node sets this field when it fails to forward heartbeats to the leader. Updates to
    /// `pulse_ms` are suspended until then.
    failing_until_ms: AtomicU64,
    /// The time since which this node has been unable to forward heartbeats to the leader. The
    /// value is `u64::MAX` if the last batch was forwarded successfully.
    failing_since_ms: AtomicU64,
    /// The time until which [`Self::is_congested`] is true, on this node's clock.
    congested_until_ms: AtomicU64,
    /// The value that [`Self::round_trip`] returns, in milliseconds.
    round_trip_ms: AtomicU64,
}

/// The timing information from a member's last response, and when it was received.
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
            congested_until_ms: AtomicU64::new(0),
            round_trip_ms: AtomicU64::new(0),
        }
    }

    /// Periodically records the current time, to show that the runtime is not stalled. Spawn this
    /// on the runtime that serves client requests.
    ///
    /// The node also counts as stalled while `is_overloaded` says that clients cannot connect, within
    /// the limit of [`OVERLOAD_REFILL`].
    pub async fn pulse(self: Arc<Self>, is_overloaded: impl Fn() -> bool) {
        let mut overload = LeakyBucket::new(Instant::now());
        let mut checked_at = Instant::now();
        let warnings = LogLimiter::default();
        loop {
            let now = Instant::now();
            let elapsed = now - replace(&mut checked_at, now);
            let now_ms = millis(self.started.elapsed());
            let is_overloaded = is_overloaded();
            if is_overloaded {
                warnings.warn(OVERLOADED.into());
            }
            if is_overloaded && overload.ready_at(STALL_REPORTED_MAX * OVERLOAD_REFILL) <= now {
                overload.charge(now, elapsed * OVERLOAD_REFILL);
            } else if now_ms >= self.failing_until_ms.load(Ordering::Relaxed) {
                self.pulse_ms.store(now_ms, Ordering::Relaxed);
            }
            sleep(PULSE_EVERY).await;
        }
    }

    /// Records that a batch of client heartbeats did not reach the leader. Clients cannot renew
    /// their leases during such a failure. The node therefore reports itself as stalled, just as it
    /// does when its API threads are blocked. The leader does not count a stall towards session
    /// TTLs.
    pub fn heartbeats_failed(&self) {
        let now_ms = millis(self.started.elapsed());
        self.failing_since_ms.fetch_min(now_ms, Ordering::Relaxed);
        self.failing_until_ms.store(now_ms + millis(FAILURE_LASTS), Ordering::Relaxed);
    }

    /// Records that a batch of heartbeats reached the leader.
    pub fn heartbeats_passed(&self) {
        self.failing_since_ms.store(u64::MAX, Ordering::Relaxed);
    }

    fn since(&self, time_ms: &AtomicU64) -> Duration {
        self.started
            .elapsed()
            .saturating_sub(Duration::from_millis(time_ms.load(Ordering::Relaxed)))
    }

    /// Returns whether the threads that handle client requests are stalled on any node. Considers
    /// this node and every member that has responded recently.
    pub fn is_any_node_stalled(&self) -> bool {
        let is_stalled = |report: &Report| {
            report.times.is_stalled && report.received.elapsed() < self.late_after()
        };
        self.since(&self.pulse_ms) > STALLED_AFTER || self.reports.lock().values().any(is_stalled)
    }

    /// Records that this node has sent or received another piece of a large message, which began
    /// at `began`. A transfer that takes longer than the election timeout is congesting its link.
    pub fn record_transfer_progress(&self, began: Instant) {
        if began.elapsed() > self.own_lease {
            let until = self.started.elapsed() + CONGESTION_LASTS;
            self.congested_until_ms.store(millis(until), Ordering::Relaxed);
        }
    }

    /// Returns whether a slow transfer to or from this node is making progress.
    ///
    /// Such a transfer fills the network's queues, so that Raft's heartbeats are late or lost
    /// although the leader works. A new leader would have to send the same data again.
    pub fn is_congested(&self) -> bool {
        millis(self.started.elapsed()) < self.congested_until_ms.load(Ordering::Relaxed)
    }

    /// Returns the round-trip time to the most distant member, or zero if it is not known yet.
    pub fn round_trip(&self) -> Duration {
        Duration::from_millis(self.round_trip_ms.load(Ordering::Relaxed))
    }

    pub fn set_round_trip(&self, round_trip: Duration) {
        self.round_trip_ms.store(millis(round_trip), Ordering::Relaxed);
    }

    /// Returns the time at which this process started the node.
    pub fn started(&self) -> Instant {
        self.started
    }

    pub fn own_lease(&self) -> Duration {
        self.own_lease
    }

    /// Returns the leader lease duration that is safe to rely on. This is the shortest election
    /// timeout of this node and of all members that have responded to this node.
    ///
    /// The value never increases within a term. Even if a member raises its timeout, its earlier
    /// acknowledgements may still be based on the shorter timeout.
    pub fn shortest_lease(&self) -> Duration {
        Duration::from_millis(self.shortest_lease_ms.load(Ordering::Acquire))
    }

    /// Recomputes the duration of the leader lease, which is the shortest election timeout of any
    /// member. Uses each member's most recently reported timeout, and ignores earlier reports. Call
    /// this when the node becomes the leader.
    pub fn begin_term(&self) {
        let reports = self.reports.lock();
        let leases = reports.values().map(|report| report.times.lease_ms);
        let shortest = leases.fold(millis(self.own_lease), u64::min);
        self.shortest_lease_ms.store(shortest, Ordering::Release);
    }

    /// Returns the age at which a forwarded write is rejected as too late.
    pub fn late_after(&self) -> Duration {
        LATE_AFTER.max(self.own_lease)
    }

    /// Returns this node's timing information, to include in a response.
    pub fn report(&self) -> Times {
        // A pulse between two widely spaced failures must not restart `STALL_REPORTED_MAX`.
        let is_stalled = (STALLED_AFTER..STALL_REPORTED_MAX).contains(&self.since(&self.pulse_ms))
            && self.since(&self.failing_since_ms) < STALL_REPORTED_MAX;
        Times {
            lease_ms: millis(self.own_lease),
            clock_ms: millis(self.started.elapsed()),
            is_stalled,
        }
    }

    /// Records the timing information from a member's response. Must be called before Raft receives
    /// the response, which may renew the leader lease.
    pub fn record(&self, member: NodeId, times: Times) {
        observe!(Observed::Hears(member));
        let mut reports = self.reports.lock();
        reports.insert(member, Report { times, received: Instant::now() });
        self.shortest_lease_ms.fetch_min(times.lease_ms, Ordering::AcqRel);
    }

    /// Estimates the current time on the given member's clock, for timestamping a call to that
    /// member. The estimate lags by the transit time of the member's last response. Returns `None`
    /// if the member has not responded yet.
    pub fn date(&self, member: NodeId) -> Option<u64> {
        let Report { times, received } = *self.reports.lock().get(&member)?;
        Some(times.clock_ms.saturating_add(millis(received.elapsed())))
    }

    /// Returns whether a peer's call was sent recently enough to be accepted. `date_ms` is the
    /// call's timestamp, and `bytes` is the size of its body.
    ///
    /// When this node rejects a call as too old, it includes its current time in the response. The
    /// peer can then retry immediately with a fresh timestamp.
    pub fn is_in_time(&self, date_ms: Option<u64>, bytes: usize) -> bool {
        let limit_ms = millis(self.late_after()) + (bytes / BYTES_PER_MS_MIN) as u64;
        let now_ms = millis(self.started.elapsed());
        // A timestamp in the future is based on the clock of an earlier process of this node.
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
        tokio::spawn(leader.clone().pulse(|| false));
        tokio::spawn(follower.clone().pulse(|| false));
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
    async fn an_overloaded_node_counts_as_stalled_for_a_minute_but_not_for_ever() {
        let leader = Arc::new(node(250));
        tokio::spawn(leader.clone().pulse(|| true));
        let stalled_seconds_of = async |seconds| {
            let mut stalled = 0;
            for _ in 0..seconds {
                sleep(Duration::from_millis(1_010)).await;
                stalled += u32::from(leader.is_any_node_stalled());
            }
            stalled
        };
        assert_eq!(stalled_seconds_of(60).await, 60);
        assert!(stalled_seconds_of(600).await <= 60);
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
