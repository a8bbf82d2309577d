//! Leases. A lease is the time for which this process can be sure that its instance or session
//! still exists.
//!
//! The cluster evicts an instance one TTL after its last heartbeat arrived. This process does not
//! know when the heartbeat arrived, only that it cannot have arrived before it was sent. So the
//! lease starts when the last acknowledged heartbeat was sent. The lease is a fifth shorter than
//! the TTL. This margin allows for clocks that run at different rates, and for the time that it
//! takes to stop work. At the end of the lease, the process must stop all work that it does for the
//! instance.
//!
//! The cluster's clock keeps running while this machine is suspended, but the clock of the Tokio
//! runtime stops. So leases use [`BootTime`] instead.

use std::pin::pin;
use std::time::Duration;

use futures::future::OptionFuture;
use futures::{Stream, StreamExt};
use roster_types::names::Incarnation;
use tokio::sync::watch;
use tokio::time::sleep;

/// The lease's safety margin is the TTL divided by this number. The client's lease ends that long
/// before the cluster could evict the instance.
const MARGIN_PARTS: u32 = 5;

/// Interval for polling whether the lease has ended. A single timer set to the end of the lease
/// could fire late, because Tokio's timers stop while the machine is suspended.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A reading of a monotonic clock that keeps running while this machine is suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BootTime(Duration);

impl BootTime {
    pub fn elapsed(self) -> Duration {
        Self::now().0.saturating_sub(self.0)
    }

    pub fn now() -> Self {
        Self(roster_world::boot_time())
    }
}

/// The result of the last acknowledged heartbeat or registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseState {
    /// The incarnation that the cluster acknowledged. It identifies one registration of an
    /// instance: registering again after an eviction starts a new incarnation.
    pub incarnation: Incarnation,
    /// The end of the lease, at which work must stop.
    pub safe_until: BootTime,
    /// Time between the end of the lease and the earliest possible eviction.
    pub margin: Duration,
}

impl LeaseState {
    /// Computes the lease. `sent` is the time at which the acknowledged request was sent.
    pub fn new(incarnation: Incarnation, sent: BootTime, ttl: Duration) -> Self {
        let margin = ttl / MARGIN_PARTS;
        let safe_until = BootTime(sent.0.saturating_add(ttl - margin));
        Self { incarnation, safe_until, margin }
    }

    /// Returns how long the lease lasts without another acknowledged heartbeat.
    pub fn safe_for(&self) -> Duration {
        self.safe_until.0.saturating_sub(BootTime::now().0)
    }
}

/// The lease of a registration or session: the time for which this process can be sure that the
/// registration or session still exists. Clones track the same registration.
#[derive(Clone, Debug)]
pub struct Lease {
    state: watch::Receiver<LeaseState>,
    now: fn() -> BootTime,
}

impl Lease {
    pub(super) fn of(state: watch::Receiver<LeaseState>) -> Self {
        Self { state, now: BootTime::now }
    }

    /// Returns the lease of an instance that is attached to a session. Whenever the instance is
    /// registered, `registrations` yields its incarnation and the lease of its session. It yields
    /// `None` when the instance is no longer registered. Needs a Tokio runtime.
    pub fn of_attached(
        registrations: impl Stream<Item = Option<(Incarnation, Self)>> + Send + 'static,
    ) -> Self {
        let ended = LeaseState {
            incarnation: Incarnation(0),
            safe_until: BootTime(Duration::ZERO),
            margin: Duration::ZERO,
        };
        let (sender, state) = watch::channel(ended);
        tokio::spawn(async move {
            let mut registrations = pin!(registrations);
            let mut current: Option<(Incarnation, Self)> = None;
            loop {
                sender.send_replace(current.as_ref().map_or(ended, |(incarnation, session)| {
                    LeaseState { incarnation: *incarnation, ..session.state() }
                }));
                let renewed =
                    OptionFuture::from(current.as_mut().map(|(_, session)| session.changed()));
                tokio::select! {
                                   biased;
                                   () = sender.closed() => return,
                                   next = registrations.next() => {
                let Some(next) = next else { return };
                current = next;
                }
                                   Some(()) = renewed => {}
                               }
            }
        });
        Self::of(state)
    }

    /// Returns the incarnation of the registration that the lease belongs to.
    pub fn incarnation(&self) -> Incarnation {
        self.state().incarnation
    }

    /// Returns the time between the end of the lease and the earliest possible eviction, which is a
    /// fifth of the TTL.
    pub fn margin(&self) -> Duration {
        self.state().margin
    }

    /// Returns whether the lease is valid, which guarantees that the instance is registered.
    ///
    /// A valid lease does not prove that the instance still holds its shards. The instance may have
    /// lost them in an eviction and then registered again.
    pub fn is_safe(&self) -> bool {
        !self.left().is_zero()
    }

    /// Returns how long the lease lasts without another acknowledged heartbeat. The lease ends four
    /// fifths of the TTL after the last acknowledged heartbeat was sent. It keeps running down
    /// while the machine is suspended.
    pub fn left(&self) -> Duration {
        self.left_of(&self.state())
    }

    fn left_of(&self, state: &LeaseState) -> Duration {
        state.safe_until.0.saturating_sub((self.now)().0)
    }

    /// Returns true if the lease has not expired and the instance still has the given incarnation
    /// (registration number). In that case, the instance cannot have been evicted, so no eviction
    /// has taken away its shards.
    pub(super) fn is_safe_in(&self, incarnation: Incarnation) -> bool {
        let state = self.state();
        state.incarnation == incarnation && !self.left_of(&state).is_zero()
    }

    pub(super) fn state(&self) -> LeaseState {
        *self.state.borrow()
    }

    /// Waits until the lease is renewed, or until the cluster ends the lease early. Never returns
    /// if the heartbeat task has stopped.
    pub(super) async fn changed(&mut self) {
        if self.state.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until this process holds a valid lease. Returns the incarnation, which identifies the
    /// instance's current registration.
    pub(super) async fn safe(&mut self) -> Incarnation {
        loop {
            let state = *self.state.borrow_and_update();
            if !self.left_of(&state).is_zero() {
                return state.incarnation;
            }
            self.changed().await;
        }
    }

    /// Waits until the lease has run out, or a new registration has replaced the one that
    /// `incarnation` identifies.
    pub(super) async fn ended(&mut self, incarnation: Incarnation) {
        loop {
            let state = *self.state.borrow_and_update();
            let left = self.left_of(&state);
            if state.incarnation != incarnation || left.is_zero() {
                return;
            }
            tokio::select! {
                () = sleep(left.min(CHECK_INTERVAL)) => {}
                () = self.changed() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const TTL: Duration = Duration::from_secs(15);

    thread_local! {
        static SUSPENDED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    }

    /// Simulates a clock after a suspension of the machine, for this test's thread only.
    fn after_suspension() -> BootTime {
        BootTime(BootTime::now().0 + SUSPENDED.get())
    }

    #[test]
    fn a_lease_ends_a_fifth_of_the_ttl_before_a_possible_eviction() {
        let sent = BootTime::now();
        let state = LeaseState::new(Incarnation(7), sent, TTL);
        assert_eq!(sent.0 + TTL - state.safe_until.0, Duration::from_secs(3));
        assert_eq!(state.margin, Duration::from_secs(3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_is_not_safe_after_a_suspension_longer_than_the_ttl() {
        let incarnation = Incarnation(7);
        let (_sender, state) = watch::channel(LeaseState::new(incarnation, BootTime::now(), TTL));
        let mut lease = Lease { state, now: after_suspension };
        assert!(lease.is_safe() && lease.is_safe_in(incarnation));
        let watching = lease.clone();
        let ended = tokio::spawn({
            let mut lease = lease.clone();
            async move { lease.ended(incarnation).await }
        });
        tokio::task::yield_now().await;
        // Simulate a suspension of the machine: the lease's clock jumps ahead, Tokio's does not.
        SUSPENDED.set(TTL);
        assert!(
            !watching.is_safe() && !watching.is_safe_in(incarnation) && watching.left().is_zero()
        );
        let soon = tokio::time::timeout(TTL / 3, ended).await;
        soon.expect("noticed long before the runtime's time is over").expect("no panic");
        lease.state = watch::channel(LeaseState::new(incarnation, after_suspension(), TTL)).1;
        assert_eq!(lease.safe().await, incarnation);
    }

    #[test]
    fn a_lease_is_safe_only_for_its_own_incarnation() {
        let (_sender, state) =
            watch::channel(LeaseState::new(Incarnation(9), BootTime::now(), TTL));
        let lease = Lease::of(state);
        assert!(lease.is_safe() && lease.is_safe_in(Incarnation(9)));
        assert!(!lease.is_safe_in(Incarnation(7)));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_clock_matches_the_uptime_of_the_machine() {
        let uptime = || {
            let text = std::fs::read_to_string("/proc/uptime").expect("an uptime");
            let seconds = text.split(' ').next().expect("a number").parse().expect("a number");
            Duration::from_secs_f64(seconds)
        };
        // The uptime has a resolution of 10 ms.
        let hundredth = Duration::from_millis(10);
        let before = uptime();
        let now = BootTime::now().0;
        let after = uptime();
        assert!(before <= now + hundredth && now <= after + hundredth * 2, "{before:?} {now:?}");
    }
}
