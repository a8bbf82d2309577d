//! The schedule of periodic background work that the client's own activity triggers. A client that
//! is not used therefore needs no timer and no task.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct Periodic {
    pub created: Instant,
    /// Each interval is drawn from this range, so that clients that started together drift apart.
    interval: Range<Duration>,
    /// When the work is due, in milliseconds since `created`.
    due_ms: AtomicU64,
}

impl Periodic {
    /// Creates a schedule whose work is due after one interval.
    pub fn new(interval: Range<Duration>) -> Self {
        let periodic = Self::due_now(interval);
        periodic.postpone();
        periodic
    }

    pub fn due_now(interval: Range<Duration>) -> Self {
        Self { created: Instant::now(), interval, due_ms: AtomicU64::new(0) }
    }

    pub fn make_due(&self) {
        self.due_ms.store(0, Ordering::Relaxed);
    }

    /// Makes the work due one interval from now.
    pub fn postpone(&self) {
        self.due_ms.store(self.next_ms(), Ordering::Relaxed);
    }

    /// Returns true if the work is due, and schedules it again. Only one of several concurrent
    /// callers gets true, and that caller must do the work.
    pub fn claim_if_due(&self) -> bool {
        let now_ms = self.created.elapsed().as_millis() as u64;
        let claim = |due_ms| (due_ms <= now_ms).then(|| self.next_ms());
        self.due_ms.try_update(Ordering::Relaxed, Ordering::Relaxed, claim).is_ok()
    }

    fn next_ms(&self) -> u64 {
        let Range { start, end } = self.interval;
        let interval = start + (end - start).mul_f64(fastrand::f64());
        (self.created.elapsed() + interval).as_millis() as u64
    }
}
