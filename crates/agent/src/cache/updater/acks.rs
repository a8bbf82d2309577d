//! Tells the nodes which changes this agent has received. Each acknowledgement also lists the
//! agent's xDS clients. If some of these clients are behind, the agent sends the acknowledgement
//! again when they catch up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use roster_client::Revision;
use roster_wire::consul::SETTLES_IN;
use roster_wire::query::VALUES_MAX;
use roster_wire::scalar::Millis;
use roster_wire::subscriber::{CallerBody, LEASE};
use tokio::time::sleep;

use super::CacheUpdater;
use crate::cache::{State, key_of};
use crate::downstreams::Mark;

/// Minimum interval between the reports that tell the nodes about new xDS clients of this agent.
const ANNOUNCE_EVERY: Duration = Duration::from_millis(100);

/// How long the agent collects acknowledgements from its clients before it reports them to the
/// nodes in one batch.
const GATHER_FOR: Duration = Duration::from_millis(10);

/// How long an xDS client may keep using the previous instance list for new calls after it has
/// acknowledged a new list. With gRPC for Java on a busy machine, the measured delay was 60 ms.
const CALLERS_SETTLE_IN: Millis = Millis(250);

/// The information about this agent's xDS clients that was last reported to the nodes.
#[derive(Default)]
pub(super) struct Reported {
    callers: Vec<CallerBody>,
    /// The latest revision for which a drain requested an acknowledgement.
    requested: Revision,
    /// The number of xDS clients that had not yet acknowledged the changes up to revision
    /// `requested`.
    lagging: usize,
}

impl CacheUpdater {
    /// Notifies the nodes as soon as an app gets its first xDS client on this agent.
    ///
    /// A request to drain an instance (take it out of service) waits for the app's clients to see
    /// the change. Once the nodes know about the xDS client, they wait for it even if this agent
    /// stops.
    pub(super) async fn announce(&self) {
        let mut arrivals = self.downstreams.arrivals.subscribe();
        while arrivals.changed().await.is_ok() {
            self.report_if(|reported, callers| {
                !apps_of(callers).is_subset(&apps_of(&reported.callers))
            });
            sleep(ANNOUNCE_EVERY).await;
        }
    }

    /// Reports to the cluster whenever a lagging xDS client catches up. A request to drain an
    /// instance (take it out of service) waits for these reports before it completes.
    pub(super) async fn release(&self) {
        let mut progress = self.downstreams.progress.subscribe();
        while progress.changed().await.is_ok() {
            sleep(GATHER_FOR).await;
            progress.mark_unchanged();
            if self.reported.lock().lagging > 0 {
                self.report_if(|reported, callers| {
                    lagging(callers, reported.requested) < reported.lagging
                });
            }
        }
    }

    /// Tells the node which changes this agent has received, if such an acknowledgement is due. The
    /// request is sent in the background so that it does not delay updates. If the request fails,
    /// the node asks for the acknowledgement again.
    pub(super) fn acknowledge(&self, state: &mut State) {
        let Some(revision) = state.take_due() else { return };
        self.reported.lock().requested = revision;
        self.send_ack(state, revision, self.callers_here(state));
    }

    fn callers_here(&self, state: &State) -> Vec<CallerBody> {
        let is_current = |mark: &Mark| {
            state.entries.get(&key_of(&mark.app)).is_some_and(|it| it.changes == mark.stamp.changes)
        };
        let mut callers = self.downstreams.report(self.cache.remote.as_deref(), is_current);
        callers.retain(|CallerBody { watched_app, .. }| {
            let entry = state.entries.get(&key_of(watched_app));
            entry.is_none_or(|it| it.verified == 0 || it.apps.contains_key(watched_app.as_str()))
        });
        callers
    }

    /// Reports the state of the xDS clients to the nodes if `has_changed` returns true. These
    /// reports are carried in acknowledgement messages, so this method sends an unsolicited
    /// acknowledgement of the cache's current revision.
    fn report_if(&self, has_changed: impl FnOnce(&Reported, &[CallerBody]) -> bool) {
        let state = self.cache.state.lock();
        let callers = self.callers_here(&state);
        let has_changed = has_changed(&self.reported.lock(), &callers);
        if let Some(revision) = has_changed.then(|| state.known()).flatten() {
            self.send_ack(&state, revision, callers);
        }
    }

    fn send_ack(&self, state: &State, revision: Revision, mut callers: Vec<CallerBody>) {
        let mut reported = self.reported.lock();
        reported.lagging = lagging(&callers, reported.requested);
        reported.callers = callers.clone();
        let settling = state.settling(&callers);
        callers.sort_by_key(|it| (it.stalled, it.effective_revision(revision)));
        // One xDS client per app is enough to block that app's drains. If even those do not all
        // fit, acknowledge only the revision of the first one that is omitted.
        let mut apps = BTreeSet::new();
        let (mut callers, further): (Vec<_>, Vec<_>) =
            callers.into_iter().partition(|it| apps.insert(it.watched_app.clone()));
        let first_beyond = callers.get(VALUES_MAX).filter(|it| !it.stalled);
        let revision = first_beyond.map_or(revision, |it| it.effective_revision(revision));
        callers.extend(further);
        callers.truncate(VALUES_MAX);
        let client = self.client.clone();
        let id = self.subscriber.clone();
        let mut acks = self.acks.lock();
        while acks.try_join_next().is_some() {}
        acks.spawn(
            async move { client.acknowledge_for_others(&id, revision, settling, callers).await },
        );
    }

    /// Sends the state of the agent's xDS clients to the nodes if that state has changed since the
    /// last report.
    pub(super) fn report_changes(&self) {
        self.report_if(|reported, callers| reported.callers != callers);
    }

    /// Sends the state of the agent's xDS clients to the nodes, even if that state has not changed.
    /// The state can get lost, because only one node stores it and that node keeps it only in
    /// memory.
    pub(super) fn report_again(&self) {
        self.report_if(|_, callers| !callers.is_empty());
    }
}

fn apps_of(callers: &[CallerBody]) -> BTreeSet<&str> {
    callers.iter().map(|it| it.watched_app.as_str()).collect()
}

/// Returns the number of xDS clients that have not yet acknowledged the changes up to `revision`.
/// Stalled clients are not counted.
fn lagging(callers: &[CallerBody], revision: Revision) -> usize {
    callers.iter().filter(|it| !it.stalled && it.effective_revision(revision) < revision).count()
}

impl State {
    /// Returns the highest revision that all cached apps have reached, or `None` if there are no
    /// apps.
    fn known(&self) -> Option<Revision> {
        let apps = self.entries.values().flat_map(|entry| entry.apps.values());
        apps.map(|app| app.as_of).chain(self.loading).min()
    }

    /// Returns the next revision to acknowledge, and removes it from the pending acknowledgements.
    /// Returns `None` if nothing is pending, or if a cached app has not caught up with the oldest
    /// pending revision.
    fn take_due(&mut self) -> Option<Revision> {
        let (oldest, newest) = self.owed?;
        let due = self.known().map_or(newest, |known| known.min(newest));
        if due < oldest {
            return None;
        }
        self.owed = (due < newest).then_some((newest, newest));
        Some(due)
    }

    /// Returns, for each app, how long the agent's clients may need to act on a change. Draining an
    /// instance (taking it out of service) waits this long after the agent has acknowledged the
    /// change.
    ///
    /// Only apps with xDS clients or blocking Consul queries are included. If there are too many
    /// such apps, only the most recently changed apps are included.
    fn settling(&self, callers: &[CallerBody]) -> BTreeMap<String, Millis> {
        let called = apps_of(callers);
        let mut all = Vec::new();
        for entry in self.entries.values() {
            let polled =
                entry.awaited_at.filter(|at| at.elapsed() < LEASE).map(|_| SETTLES_IN.into());
            for app in entry.apps.keys() {
                let time = polled.or(called.contains(app.as_str()).then_some(CALLERS_SETTLE_IN));
                all.extend(time.map(|time| (entry.changed, app, time)));
            }
        }
        all.sort_by_key(|(changed, ..)| Reverse(*changed));
        all.into_iter().take(VALUES_MAX).map(|(_, app, time)| (app.to_string(), time)).collect()
    }
}
