//! The checks for a time without faults: no node says that it cannot work, and whoever waits for a
//! change is woken (L5).

use std::time::Duration;

use simulator::now;

use super::{Checker, Seen};
use crate::fuzzer::model::Record;

/// The time from a change to the response of a request that waits for it.
const WOKEN_WITHIN: Duration = Duration::from_secs(1);

/// The further time for a change that has left the watch cache, until the history has it on disk.
const WRITTEN_WITHIN: Duration = Duration::from_secs(1);

impl Checker {
    /// For nodes whose watch caches lose changes at once.
    pub fn let_readers_wait_for_history(&self) {
        self.0.lock().waits_for_history = WRITTEN_WITHIN;
    }

    pub fn set_calm(&self, is_calm: bool) {
        self.0.lock().calm_since = is_calm.then(now);
    }

    /// Returns whether there has been no fault since that time.
    pub fn is_calm_since(&self, time: Duration) -> bool {
        self.0.lock().is_calm_since(time)
    }

    /// Checks that a request, which has waited from `sent` until now, was not overdue since this
    /// revision.
    pub fn was_woken(&self, request: &str, sent: Duration, revision: u64) {
        self.0.lock().was_woken(request, sent, revision);
    }

    /// The same for the first change of the `wanted` records after a revision, if there is one.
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
            "L5: {request} of {sent:?} was not woken by revision {revision}"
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
