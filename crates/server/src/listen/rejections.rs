//! A record of rejected calls between this node and its peers. A call is rejected if one side has
//! another cluster id or disk id than the other side expects. This keeps nodes with an emptied or
//! foreign disk from voting (invariant S14 in ARCHITECTURE.md). The reasons are logged, and a node
//! without a leader reports the last one in its readiness check.

use std::time::Duration;

use parking_lot::Mutex;
use roster_api::log_limiter::{LogLimiter, LogLimits};
use tokio::time::Instant;

/// Time for which a rejected call counts as recent, so that the readiness check reports it. Peers
/// call each other more often than this, so a lasting problem always has a recent rejection.
const RECENT_WITHIN: Duration = Duration::from_secs(10);

/// Each reason is logged once in ten minutes. A reason quotes headers from an untrusted caller, so
/// few different ones are logged.
const LOG_LIMITS: LogLimits =
    LogLimits { lines_max: 1, period: Duration::from_secs(600), keys_max: 64 };

#[derive(Debug)]
pub struct Rejections {
    last: Mutex<Option<(Instant, String)>>,
    log: LogLimiter,
}

impl Default for Rejections {
    fn default() -> Self {
        Self { last: Mutex::default(), log: LogLimiter::new(LOG_LIMITS) }
    }
}

impl Rejections {
    /// Stores the reason for a rejection, and logs it unless it was logged recently.
    pub fn record(&self, why: String) {
        self.log.warn(why.clone());
        *self.last.lock() = Some((Instant::now(), why));
    }

    /// Returns the last reason if it is recent.
    pub fn recent(&self) -> Option<String> {
        let last = self.last.lock();
        last.as_ref().filter(|(at, _)| at.elapsed() < RECENT_WITHIN).map(|(_, why)| why.clone())
    }
}
