//! The alarm that is raised while a node keeps rejecting requests because of a quota or a limit.

use std::time::Duration;

use parking_lot::Mutex;
use roster_registry::names::NodeId;
use roster_world::wall_ms;
use tokio::time::Instant;

use crate::error::ApiError;
use crate::registry::Alarm;

/// How long rejections must continue before the alarm is raised. A short burst is what quotas are
/// for.
const RAISED_AFTER: Duration = Duration::from_secs(10);

/// The time without a rejection after which the alarm is cleared.
const CLEARED_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct QuotaAlarm(Mutex<Option<Rejections>>);

/// A series of rejections that are less than [`CLEARED_AFTER`] apart.
struct Rejections {
    first_at: Instant,
    /// The time of the first rejection, in milliseconds since 1970.
    since_ms: u64,
    last_at: Instant,
    last: ApiError,
}

impl QuotaAlarm {
    /// Records a `rate-limited` response.
    pub fn record(&self, error: &ApiError) {
        let now = Instant::now();
        let mut rejections = self.0.lock();
        let ongoing = rejections.take().filter(|it| now < it.last_at + CLEARED_AFTER);
        let (first_at, since_ms) =
            ongoing.map_or((now, wall_ms()), |it| (it.first_at, it.since_ms));
        *rejections = Some(Rejections { first_at, since_ms, last_at: now, last: error.clone() });
    }

    pub fn alarm(&self, node: NodeId) -> Option<Alarm> {
        let rejections = self.0.lock();
        let Rejections { first_at, since_ms, last_at, last } = rejections.as_ref()?;
        let is_raised = *first_at + RAISED_AFTER <= *last_at && last_at.elapsed() < CLEARED_AFTER;
        is_raised.then(|| {
            let detail = format!("node {node} keeps rejecting requests: {}", last.detail());
            Alarm::new("quota-reached", *since_ms, detail)
        })
    }
}
