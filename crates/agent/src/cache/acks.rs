//! Decides when the agent acknowledges changes. Each acknowledgement also lists the agent's
//! *callers*, its xDS clients, so that drains wait for them too (invariant S20).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use roster_client::Revision;
use roster_wire::query::VALUES_MAX;
use roster_wire::scalar::{Integer, Millis};
use roster_wire::subscriber::{AckBody, CALLERS_RETURN_WITHIN, CallerBody};
use tokio::time::Instant;

/// Minimum interval between the acknowledgements that announce new callers.
const ANNOUNCE_EVERY: Duration = Duration::from_millis(100);

/// Debounce interval for reporting callers that have caught up.
const GATHER_FOR: Duration = Duration::from_millis(10);

/// Interval at which unchanged callers are reported again, in case the report did not reach the
/// watch's node.
const REPEAT_EVERY: Duration = CALLERS_RETURN_WITHIN;

/// The condition under which the next list of callers is reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Report {
    /// If it matters to a drain: an app has its first caller, or a lagging caller has caught up.
    IfUrgent,
    IfChanged,
    Always,
}

pub(super) struct Acks {
    /// The number of the last acknowledgement.
    sequence: u64,
    sent_at: Instant,
    /// The callers in the last acknowledgement.
    reported: Vec<CallerBody>,
    /// The last revision for which a drain requested an acknowledgement.
    requested: Revision,
    /// When to collect the callers next, and when to report them.
    next: Option<(Instant, Report)>,
    /// The earliest time at which a new caller causes a collection.
    announce_at: Instant,
}

impl Acks {
    pub fn new(sequence: u64, now: Instant) -> Self {
        Self {
            sequence,
            sent_at: now,
            reported: Vec::new(),
            requested: Revision(0),
            next: None,
            announce_at: now,
        }
    }

    /// Returns the time at which the callers should be passed to [`Self::collected`].
    pub fn collect_at(&self) -> Option<Instant> {
        self.next.map(|(at, _)| at)
    }

    pub fn schedule(&mut self, at: Instant, report: Report) {
        let (earlier_at, earlier) = self.next.unwrap_or((at, report));
        self.next = Some((at.min(earlier_at), report.max(earlier)));
    }

    pub fn requested(&mut self, revision: Revision, now: Instant) {
        self.requested = revision;
        self.schedule(now, Report::Always);
    }

    /// Once the nodes know about a caller, drains wait for it even if this agent stops.
    pub fn caller_arrived(&mut self, now: Instant) {
        self.schedule(self.announce_at.max(now), Report::IfUrgent);
    }

    pub fn caller_responded(&mut self, now: Instant) {
        if self.lagging(&self.reported) > 0 {
            self.schedule(now + GATHER_FOR, Report::IfUrgent);
        }
    }

    /// Takes the current callers, and returns whether to send an acknowledgement with them.
    pub fn collected(&mut self, callers: &[CallerBody], now: Instant) -> bool {
        let Some((_, report)) = self.next.take() else { return false };
        self.announce_at = now + ANNOUNCE_EVERY;
        match report {
            Report::IfUrgent => {
                !apps_of(callers).is_subset(&apps_of(&self.reported))
                    || self.lagging(callers) < self.lagging(&self.reported)
            }
            Report::IfChanged => {
                callers != self.reported
                    || (!callers.is_empty() && self.sent_at + REPEAT_EVERY <= now)
            }
            Report::Always => true,
        }
    }

    /// Builds the next acknowledgement, for a cache that has reached `revision`.
    pub fn send(
        &mut self,
        revision: Revision,
        settling: BTreeMap<String, Option<Millis>>,
        mut callers: Vec<CallerBody>,
        now: Instant,
    ) -> AckBody {
        self.sequence += 1;
        self.sent_at = now;
        self.reported.clone_from(&callers);
        // The list is limited, but one caller per app is enough to block that app's drains. If even
        // those do not all fit, acknowledge only the revision of the first one that is omitted.
        callers.sort_by_key(|it| (it.stalled, it.effective_revision(revision)));
        let mut apps = BTreeSet::new();
        let (mut callers, further): (Vec<_>, Vec<_>) =
            callers.into_iter().partition(|it| apps.insert(it.watched_app.clone()));
        let first_omitted = callers.get(VALUES_MAX).filter(|it| !it.stalled);
        let revision = first_omitted.map_or(revision, |it| it.effective_revision(revision));
        callers.extend(further);
        callers.truncate(VALUES_MAX);
        AckBody {
            revision: Integer(revision.0),
            sequence: Some(Integer(self.sequence)),
            settling: Some(settling).filter(|it| !it.is_empty()),
            callers: Some(callers).filter(|it| !it.is_empty()),
        }
    }

    /// Returns the number of callers that the last drain still waits for.
    fn lagging(&self, callers: &[CallerBody]) -> usize {
        let is_behind = |it: &CallerBody| it.effective_revision(self.requested) < self.requested;
        callers.iter().filter(|it| !it.stalled && is_behind(it)).count()
    }
}

pub(super) fn apps_of(callers: &[CallerBody]) -> BTreeSet<&str> {
    callers.iter().map(|it| it.watched_app.as_str()).collect()
}
