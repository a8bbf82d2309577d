//! Records rejected calls between this node and its peers. A call is rejected if the cluster id or
//! disk id of one side is not what the other side expects. This prevents a node from voting if its
//! disk was wiped or belongs to another cluster (invariant S14 in ARCHITECTURE.md). The reasons are
//! logged, and a node without a leader reports the latest reason in its readiness check.

use std::time::Duration;

use parking_lot::Mutex;
use roster_util::log_limiter::{LogLimiter, LogLimits};
use tokio::time::Instant;

/// How long the readiness check keeps reporting a rejected request between this node and a peer.
/// This duration is longer than the interval between such requests, so a persistent problem is
/// reported continuously.
const RECENT_WITHIN: Duration = Duration::from_secs(10);

/// Rate limits for logging rejected calls. Each distinct reason is logged at most once every ten
/// minutes. The number of distinct reasons is limited too, because they include header values from
/// untrusted callers.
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

    /// Returns the reason for the latest rejected call, unless it is older than [`RECENT_WITHIN`].
    pub fn recent(&self) -> Option<String> {
        let last = self.last.lock();
        last.as_ref().filter(|(at, _)| at.elapsed() < RECENT_WITHIN).map(|(_, why)| why.clone())
    }
}
