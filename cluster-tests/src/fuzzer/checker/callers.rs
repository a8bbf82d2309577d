//! Checks callers, which are clients that pick servers from a cached instance list. The checks
//! apply while a caller can reach a majority of the nodes. The caller must not call a server whose
//! drain has completed (invariant S20). Its instance list must not be out of date by much more than
//! the subscriber lease (invariant L7), except for the instances that it retains after a gap.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use roster_wire::subscriber::LEASE;
use simulator::{Host, now};

use super::{Checker, Seen, Step};
use crate::fuzzer::model::{Record, Write, is_serving};
use crate::fuzzer::setup::CALLED;

/// How far a client's cached instance list may lag behind the cluster. The limit is the time
/// allowed for failing over to another node, plus a margin.
pub(super) const BEHIND_MAX: Duration = Duration::from_secs(7);

/// The TTL of the servers, which is also their grace period in a caller's cache.
pub const SERVER_TTL: Duration = Duration::from_secs(15);

/// The interval between the linearizable reads that test whether a node is available to callers.
pub const QUERY_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for the reads that test a node's availability. A node counts as available to callers as
/// long as it responds in time.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Observations used to check the calls from one client host. They record which Roster nodes the
/// host can reach, and which instances it must no longer call. An instance must not be called once
/// it has been drained (taken out of service) and stopped.
#[derive(Default)]
pub(super) struct CallerObservations {
    /// For each node: the send times of the first and last read in its current streak of successful
    /// reads.
    works: BTreeMap<Host, Option<(Duration, Duration)>>,
    /// The instances that were drained (taken out of service) and then stopped. Maps the instance
    /// id to the incarnation (registration number) and the stop time.
    stopped: BTreeMap<String, (u64, Duration)>,
}

impl CallerObservations {
    fn surveyed(&mut self, node: Host, sent: Duration, has_responded: bool) {
        let times = self.works.entry(node).or_default();
        *times = has_responded.then(|| (times.map_or(sent, |(since, _)| since), sent));
    }

    /// Returns the nodes that have been available for at least [`BEHIND_MAX`].
    ///
    /// Returns `None` in two cases:
    ///
    /// - The available nodes are not a majority. Every node that the checker has ever seen counts
    ///   towards the total.
    /// - More than two nodes are unavailable. A watching client can only fail over twice before its
    ///   lease expires.
    fn majority(&self) -> Option<BTreeSet<Host>> {
        let works = |(since, until): (Duration, Duration)| {
            since + BEHIND_MAX <= now() && now() <= until + QUERY_INTERVAL + QUERY_TIMEOUT
        };
        let working = self.works.iter().filter(|(_, times)| times.is_some_and(works));
        let working = BTreeSet::from_iter(working.map(|(node, _)| *node));
        let others = self.works.len() - working.len();
        (others < working.len() && others <= 2).then_some(working)
    }
}

impl Checker {
    /// Records whether a node responded to the read sent at time `sent`.
    pub fn surveyed(&self, node: Host, sent: Duration, has_responded: bool) {
        self.0.lock().callers.surveyed(node, sent, has_responded);
    }

    /// Like [`Self::surveyed`], for a read sent from an agent's host.
    pub fn surveyed_from(&self, host: Host, node: Host, sent: Duration, has_responded: bool) {
        self.0.lock().hosts.entry(host).or_default().surveyed(node, sent, has_responded);
    }

    pub fn reaches_majority(&self, host: Host) -> bool {
        self.0.lock().hosts.get(&host).is_some_and(|it| it.majority().is_some())
    }

    /// Like [`Self::reaches_majority`], for the host of the callers. Returns false in a run without
    /// callers, because they do the survey.
    pub fn callers_reach_majority(&self) -> bool {
        self.0.lock().callers.majority().is_some()
    }

    /// Records that a server is stopping because its drain has completed.
    pub fn stops(&self, id: &str, incarnation: u64) {
        let callers = &mut self.0.lock().callers;
        if callers.majority().is_some() {
            callers.stopped.insert(id.into(), (incarnation, now()));
        }
    }

    /// Checks that a call that has just finished did not go to a stopped server.
    pub fn called(&self, who: &str, id: &str, incarnation: u64) {
        if let Some((_, time)) =
            self.0.lock().callers.stopped.get(id).filter(|it| it.0 == incarnation)
        {
            panic!("S20: {who} calls {CALLED}/{id}, whose drain has been complete since {time:?}");
        }
    }

    /// Returns the time at which the instance `id` stopped after it was drained (taken out of
    /// service). Returns `None` if an instance with that id has been in service since then, for
    /// example after a restore from a backup.
    pub fn stopped_for_good(&self, id: &str) -> Option<Duration> {
        let seen = self.0.lock();
        let (_, time) = *seen.callers.stopped.get(id)?;
        let mut later = seen.log.values().filter(|step| step.time > time);
        (!later.any(|step| serving(step).any(|it| it == id))).then_some(time)
    }

    /// Checks that a caller's cached instance list, `ids`, is recent enough (invariant L7). The
    /// `nodes` argument lists the nodes that the caller is configured with, and `gaps` the periods
    /// of more than a lease in which no node confirmed its list. `compacts_early` says whether
    /// the nodes retain so few changes that a watch can miss some without such a gap.
    pub fn chooses_from(
        &self,
        who: &str,
        ids: &BTreeSet<String>,
        nodes: &[Host],
        gaps: &[Range<Duration>],
        compacts_early: bool,
    ) {
        let seen = self.0.lock();
        if !seen.callers.majority().is_some_and(|it| nodes.iter().any(|node| it.contains(node))) {
            return;
        }
        let oldest = now().saturating_sub(BEHIND_MAX);
        for (revision, step) in seen.log.iter().rev() {
            let served = BTreeSet::from_iter(serving(step).cloned());
            if served.difference(ids).all(|id| seen.may_hide(id, *revision, gaps))
                && ids
                    .difference(&served)
                    .all(|id| seen.may_retain(id, *revision, gaps, compacts_early))
            {
                return;
            }
            assert!(
                step.time > oldest,
                "L7: {who} has the instances {ids:?} of {CALLED}, which have been stale since \
                 {oldest:?} or earlier"
            );
        }
    }
}

impl Seen {
    fn restores(&self) -> impl DoubleEndedIterator<Item = (&u64, &Step)> {
        let first = self.log.keys().next();
        self.log
            .iter()
            .filter(move |(revision, step)| step.applied.is_none() && Some(*revision) != first)
    }

    /// Returns a caller's `gaps`, and the restores, if one of them may have begun a grace period
    /// that still lasts. Otherwise returns none.
    fn gaps_with_grace(&self, gaps: &[Range<Duration>]) -> Vec<Range<Duration>> {
        // A restore counts as a gap even if the caller finds the new cluster within a lease.
        let restores = self.restores().map(|(_, step)| step.time..step.time + LEASE);
        let gaps = Vec::from_iter(restores.chain(gaps.iter().cloned()));
        // A grace period ends with the next confirmation, which comes within a lease or after a gap.
        let is_over = gaps.iter().all(|gap| now() > gap.end + SERVER_TTL + LEASE);
        if is_over { Vec::new() } else { gaps }
    }

    /// Returns whether a caller with these gaps may still hide the instance `id`, which is in service
    /// at `revision`, because it is only known from a backup.
    fn may_hide(&self, id: &str, revision: u64, gaps: &[Range<Duration>]) -> bool {
        let record = Record::new("instance", CALLED, id);
        let restore = self.restores().rfind(|(at, _)| **at <= revision);
        restore.is_some_and(|(_, step)| {
            step.records.get(&record) == self.log[&revision].records.get(&record)
        }) && !self.gaps_with_grace(gaps).is_empty()
    }

    /// Returns whether a caller with these gaps may still list the instance `id`, which is not in
    /// service at `revision`.
    fn may_retain(
        &self,
        id: &str,
        revision: u64,
        gaps: &[Range<Duration>],
        compacts_early: bool,
    ) -> bool {
        let gaps = self.gaps_with_grace(gaps);
        if gaps.is_empty() {
            return false;
        }
        let mut earlier = self.log.range(..revision).rev();
        let Some((served_at, _)) = earlier.find(|(_, step)| serving(step).any(|it| it == id))
        else {
            return false;
        };
        let (_, left) = self.log.range(served_at + 1..).next().expect("a later step");
        // If the changes of a gap were lost in a restore or compacted, the caller reads a new
        // initial state, which does not say why an instance is missing.
        let is_missed = |gap: &Range<Duration>| {
            // The node that last confirmed the list may have lagged behind.
            gap.start <= left.time + LEASE && left.time <= gap.end
        };
        let is_deleted =
            !self.log[&revision].records.contains_key(&Record::new("instance", CALLED, id));
        matches!(left.write, Write::Evict { .. })
            || gaps.iter().any(is_missed)
            || (compacts_early && is_deleted)
    }
}

fn serving(step: &Step) -> impl Iterator<Item = &String> {
    let is_wanted = |record: &&_| is_serving(&step.records, record);
    step.records.keys().filter(|it| it.scope == CALLED).filter(is_wanted).map(|it| &it.id)
}
