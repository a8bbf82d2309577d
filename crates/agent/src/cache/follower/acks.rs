//! The agent's acknowledgements. Each lists its callers, and is repeated when they have caught up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use roster_client::Revision;
use roster_wire::consul::SETTLES_IN;
use roster_wire::query::VALUES_MAX;
use roster_wire::scalar::Millis;
use roster_wire::subscriber::{CallerBody, LEASE};
use tokio::time::sleep;

use super::Follower;
use crate::cache::{State, key_of};
use crate::callers::Mark;

/// Shortest pause between two acknowledgements that only tell of new callers.
const ANNOUNCE_EVERY: Duration = Duration::from_millis(100);

/// Time for which the responses of further callers are awaited before the nodes are told.
const GATHER_FOR: Duration = Duration::from_millis(10);

/// The time after its acknowledgement in which a caller may still begin a call by its old list. gRPC for
/// Java has taken 60 ms on a busy machine.
const CALLERS_SETTLE_IN: Millis = Millis(250);

/// What the nodes were last told about the callers.
#[derive(Default)]
pub(super) struct Told {
    callers: Vec<CallerBody>,
    /// The last revision that a drain has asked for, and the number of callers that lacked it.
    asked: Revision,
    lacking: usize,
}

impl Follower {
    /// Tells the nodes at once of the first caller of an app, for whom they would wait without this agent.
    pub(super) async fn announce(&self) {
        let mut arrivals = self.callers.arrivals.subscribe();
        while arrivals.changed().await.is_ok() {
            self.tell_if(|told, callers| !apps_of(callers).is_subset(&apps_of(&told.callers)));
            sleep(ANNOUNCE_EVERY).await;
        }
    }

    /// Tells the nodes when callers have got what a drain waits for.
    pub(super) async fn release(&self) {
        let mut progress = self.callers.progress.subscribe();
        while progress.changed().await.is_ok() {
            sleep(GATHER_FOR).await;
            progress.mark_unchanged();
            if self.told.lock().lacking > 0 {
                self.tell_if(|told, callers| lacking(callers, told.asked) < told.lacking);
            }
        }
    }

    /// Sends what is owed and due. The node asks again if that fails, and changes must not wait for it.
    pub(super) fn acknowledge(&self, state: &mut State) {
        let Some(revision) = state.take_due() else { return };
        self.told.lock().asked = revision;
        self.tell(state, revision, self.callers_here(state));
    }

    fn callers_here(&self, state: &State) -> Vec<CallerBody> {
        let is_current = |mark: &Mark| {
            state.entries.get(&key_of(&mark.app)).is_some_and(|it| it.changes == mark.stamp.changes)
        };
        let mut callers = self.callers.report(self.cache.remote.as_deref(), is_current);
        callers.retain(|CallerBody { follows, .. }| {
            let entry = state.entries.get(&key_of(follows));
            entry.is_none_or(|it| it.verified == 0 || it.apps.contains_key(follows.as_str()))
        });
        callers
    }

    /// Acknowledges what the cache has without being asked, if there is news about the callers.
    fn tell_if(&self, is_news: impl FnOnce(&Told, &[CallerBody]) -> bool) {
        let state = self.cache.state.lock();
        let callers = self.callers_here(&state);
        let is_news = is_news(&self.told.lock(), &callers);
        if let Some(revision) = is_news.then(|| state.known()).flatten() {
            self.tell(&state, revision, callers);
        }
    }

    fn tell(&self, state: &State, revision: Revision, mut callers: Vec<CallerBody>) {
        let mut told = self.told.lock();
        (told.lacking, told.callers) = (lacking(&callers, told.asked), callers.clone());
        let settling = state.settling(&callers);
        callers.sort_by_key(|it| (it.stalled, it.known(revision)));
        // One caller holds the drains of its app. If not even that has room, the agent itself lacks its change.
        let mut apps = BTreeSet::new();
        let (mut callers, further): (Vec<_>, Vec<_>) =
            callers.into_iter().partition(|it| apps.insert(it.follows.clone()));
        let first_beyond = callers.get(VALUES_MAX).filter(|it| !it.stalled);
        let revision = first_beyond.map_or(revision, |it| it.known(revision));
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

    /// Tells the nodes if the callers differ from what they know.
    pub(super) fn tell_news(&self) {
        self.tell_if(|told, callers| told.callers != callers);
    }

    /// Tells the nodes of the callers again, which they know only in the memory of one.
    pub(super) fn tell_again(&self) {
        self.tell_if(|_, callers| !callers.is_empty());
    }
}

fn apps_of(callers: &[CallerBody]) -> BTreeSet<&str> {
    callers.iter().map(|it| it.follows.as_str()).collect()
}

/// Returns the number of callers for which a drain of this revision waits.
fn lacking(callers: &[CallerBody], revision: Revision) -> usize {
    callers.iter().filter(|it| !it.stalled && it.known(revision) < revision).count()
}

impl State {
    /// Returns the revision that all apps have; `None` if there are none.
    fn known(&self) -> Option<Revision> {
        let apps = self.entries.values().flat_map(|entry| entry.apps.values());
        apps.map(|app| app.as_of).chain(self.loading).min()
    }

    /// Returns a revision that is owed and that all apps have.
    fn take_due(&mut self) -> Option<Revision> {
        let (oldest, newest) = self.owed?;
        let due = self.known().map_or(newest, |known| known.min(newest));
        if due < oldest {
            return None;
        }
        self.owed = (due < newest).then_some((newest, newest));
        Some(due)
    }

    /// Returns the apps that have callers, or for whose changes clients of Consul wait; of too many, those
    /// that changed last.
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
