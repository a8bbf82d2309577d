//! Checks the cluster's behaviour while no faults are injected. During such a period, no node may
//! report that it is unavailable, and every request that waits for a change must be woken promptly
//! (invariant L5).

use std::time::Duration;

use simulator::now;

use super::{Checker, Seen};
use crate::fuzzer::model::Record;

/// The maximum time between a change and the response to a request that is waiting for it.
const WOKEN_WITHIN: Duration = Duration::from_secs(1);

/// Extra time allowed for writing a change to the on-disk history after the watch cache has dropped
/// the change.
const WRITTEN_WITHIN: Duration = Duration::from_secs(1);

impl Checker {
    /// Extends the deadline for reads, to allow time for changes to be written to the on-disk
    /// history. Call this method if the in-memory watch cache is so small that changes are evicted
    /// immediately.
    pub fn let_readers_wait_for_history(&self) {
        self.0.lock().waits_for_history = WRITTEN_WITHIN;
    }

    pub fn set_calm(&self, is_calm: bool) {
        self.0.lock().calm_since = is_calm.then(now);
    }

    /// Returns true if the cluster has been free of faults since `time`.
    pub fn is_calm_since(&self, time: Duration) -> bool {
        self.0.lock().is_calm_since(time)
    }

    /// Checks that a waiting request got its response promptly after the change at `revision`. The
    /// request was sent at time `sent`, and the response has just arrived.
    pub fn was_woken(&self, request: &str, sent: Duration, revision: u64) {
        self.0.lock().was_woken(request, sent, revision);
    }

    /// Checks that a waiting request got its response promptly after the expected change. The
    /// expected change is the first one that matches `wanted` and is newer than the revision
    /// `after`. Does nothing if there is no such change.
    ///
    /// Use [`Self::was_woken`] if the revision of the change is already known.
    pub fn waited(
        &self,
        request: &str,
        sent: Duration,
        after: u64,
        wanted: impl Fn(&Record) -> bool,
    ) {
        self.0.lock().waited(request, sent, after, wanted);
    }
}

impl Seen {
    fn was_woken(&self, request: &str, sent: Duration, revision: u64) {
        let due = self.log[&revision].time.max(sent) + WOKEN_WITHIN + self.waits_for_history;
        assert!(
            now() <= due || !self.is_calm_since(sent),
            "L5: {request} sent at {sent:?} was not woken by revision {revision}"
        );
    }

    pub(super) fn waited(
        &self,
        request: &str,
        sent: Duration,
        after: u64,
        wanted: impl Fn(&Record) -> bool,
    ) {
        let mut changes = self.changes(after).take_while(|_| self.is_calm_since(sent));
        if let Some((revision, _)) = changes.find(|(_, record)| wanted(record)) {
            self.was_woken(request, sent, revision);
        }
    }

    fn is_calm_since(&self, time: Duration) -> bool {
        self.calm_since.is_some_and(|since| since <= time)
    }
}
