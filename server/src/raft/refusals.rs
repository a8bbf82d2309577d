//! A record of refused calls between this node and its peers. A call is refused if one side has
//! another cluster id or disk id (the random id of its data folder) than the other side expects.
//! This keeps nodes with an emptied or foreign disk from voting (invariant S14 in ARCHITECTURE.md).
//! The reasons are logged, and a node without a leader reports the last one in its readiness check.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time for which a refused call counts as recent, so that the readiness check reports it. Peers
/// call each other more often than this, so a lasting problem always has a recent refusal.
const RECENT_WITHIN: Duration = Duration::from_secs(10);

/// Maximum number of different reasons that are logged and remembered. A reason quotes headers from
/// an untrusted caller, so the set must be bounded.
const LOGGED_MAX: usize = 64;

/// Minimum interval between two log lines with the same reason for a refusal. After this time the
/// reason is forgotten, which makes room for other reasons.
const LOGGED_EVERY: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub struct Refusals {
    last: Mutex<Option<(Instant, String)>>,
    logged: Mutex<BTreeMap<String, Instant>>,
}

impl Refusals {
    /// Stores the reason for a refusal, and logs it unless it was logged recently.
    pub fn record(&self, why: String) {
        let mut logged = self.logged.lock();
        logged.retain(|_, at| at.elapsed() < LOGGED_EVERY);
        if logged.len() < LOGGED_MAX && !logged.contains_key(&why) {
            logged.insert(why.clone(), Instant::now());
            tracing::warn!("{why}");
        }
        *self.last.lock() = Some((Instant::now(), why));
    }

    /// Returns the last reason if it is recent.
    pub fn recent(&self) -> Option<String> {
        let last = self.last.lock();
        last.as_ref().filter(|(at, _)| at.elapsed() < RECENT_WITHIN).map(|(_, why)| why.clone())
    }
}
