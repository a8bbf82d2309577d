//! Keeps instances registered for a while after the agent has lost the definitions of their
//! services, so that a damaged or outdated file takes no healthy service away (invariant S21).
//!
//! Such an instance is an *orphan*. The agent finds it in the session that it has resumed, and
//! leaves it as it is, without checks, until its service registers again or the time is over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use roster_client::Registration;
use tokio::time::Instant;

/// Time that lost services have to register again.
pub(crate) const RECOVERY_TIME: Duration = Duration::from_secs(5 * 60);

/// Maximum number of service ids that a recovery remembers. A client can deregister any id.
const SETTLED_MAX: usize = 20_000;

pub(crate) struct Recovery {
    pub until: Instant,
    /// The app and the record of each orphan, by service id.
    pub orphans: BTreeMap<String, (String, Arc<Registration>)>,
    /// The services that have been registered or deregistered since the loss. They are no orphans.
    settled: BTreeSet<String>,
}

impl Recovery {
    /// Starts a recovery that lasts for `left`. The services `known` have not been lost.
    pub fn new(left: Duration, known: impl Iterator<Item = String>) -> Self {
        let until = Instant::now() + left.min(RECOVERY_TIME);
        Self { until, orphans: BTreeMap::new(), settled: known.collect() }
    }

    /// Records that the service `id` was registered or deregistered. Returns whether it may have
    /// been an orphan until now.
    pub fn settle(&mut self, id: &str) -> bool {
        self.orphans.remove(id);
        if self.settled.len() >= SETTLED_MAX {
            tracing::warn!(
                limit = SETTLED_MAX,
                "too many services have changed; ending the wait for lost ones"
            );
            self.until = Instant::now();
            return false;
        }
        self.settled.insert(id.into())
    }

    /// Retains the instance of the service `id` if it is an orphan, and returns its record.
    pub fn adopt(
        &mut self,
        id: &str,
        app: &str,
        record: &Registration,
    ) -> Option<Arc<Registration>> {
        if self.settled.contains(id) {
            return None;
        }
        let record = Arc::new(record.clone());
        if self.orphans.insert(id.into(), (app.into(), record.clone())).is_none() {
            tracing::warn!(
                service = id,
                app,
                seconds = self.until.saturating_duration_since(Instant::now()).as_secs(),
                "the definition of a service is lost; its instance stays registered for a while, \
                 without checks. Register the service again"
            );
        }
        Some(record)
    }

    /// Ends the recovery, which deregisters the remaining orphans.
    pub fn end(self) {
        for (service, (app, _)) in self.orphans {
            tracing::warn!(service, app, "removing a lost service that has not registered again");
        }
    }
}
