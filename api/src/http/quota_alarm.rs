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
    is_raised: bool,
}

impl QuotaAlarm {
    /// Records a `rate-limited` response. Logs it if it raises the alarm.
    pub fn record(&self, error: &ApiError) {
        let now = Instant::now();
        let mut rejections = self.0.lock();
        rejections.take_if(|it| it.last_at + CLEARED_AFTER <= now);
        let series = rejections.get_or_insert_with(|| Rejections {
            first_at: now,
            since_ms: wall_ms(),
            last_at: now,
            is_raised: false,
        });
        series.last_at = now;
        if !series.is_raised && series.first_at + RAISED_AFTER <= now {
            series.is_raised = true;
            tracing::warn!(error = error.detail(), "this node keeps rejecting requests");
        }
    }

    /// Returns the alarm if it is raised. Every client can read it, so it names no token.
    pub fn alarm(&self, node: NodeId) -> Option<Alarm> {
        let rejections = self.0.lock();
        let series = rejections.as_ref().filter(|it| it.is_raised)?;
        (series.last_at.elapsed() < CLEARED_AFTER).then(|| {
            let detail = format!(
                "node {node} keeps rejecting requests because of a quota or a limit, which its log \
                 names. `roster token show` lists a token's quotas and their use"
            );
            Alarm::new("quota-reached", series.since_ms, detail)
        })
    }
}
