//! The checks of callers that reach a majority: none calls a server whose drain was complete (S20),
//! and none is behind by more than the subscribers' lease and a little (L7).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use simulator::{Host, now};

use super::{Checker, Step};
use crate::fuzzer::model::is_serving;
use crate::fuzzer::setup::CALLED;

/// The lease of subscribers, and a little.
const BEHIND_MAX: Duration = Duration::from_secs(7);

/// A node works for the callers while it answers linearizable reads that come this often, this fast.
pub const ASKED_EVERY: Duration = Duration::from_millis(200);
pub const RESPONSES_WITHIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Callers {
    /// By node: the times at which the first and the last of the reads were sent that it has answered
    /// in a row.
    works: BTreeMap<Host, Option<(Duration, Duration)>>,
    /// By id: the incarnation of a server that has stopped after a complete drain, and the time of that.
    stopped: BTreeMap<String, (u64, Duration)>,
}

impl Callers {
    fn surveyed(&mut self, node: Host, sent: Duration, has_responded: bool) {
        let times = self.works.entry(node).or_default();
        *times = has_responded.then(|| (times.map_or(sent, |(since, _)| since), sent));
    }

    /// Returns the nodes that have worked for [`BEHIND_MAX`], if they are most of all that there ever
    /// were. A lease is long enough to pass over two others.
    fn majority(&self) -> Option<BTreeSet<Host>> {
        let works = |(since, until): (Duration, Duration)| {
            since + BEHIND_MAX <= now() && now() <= until + ASKED_EVERY + RESPONSES_WITHIN
        };
        let working = self.works.iter().filter(|(_, times)| times.is_some_and(works));
        let working = BTreeSet::from_iter(working.map(|(node, _)| *node));
        let others = self.works.len() - working.len();
        (others < working.len() && others <= 2).then_some(working)
    }
}

impl Checker {
    /// Records whether a node has answered the read that was `sent` then.
    pub fn surveyed(&self, node: Host, sent: Duration, has_responded: bool) {
        self.0.lock().callers.surveyed(node, sent, has_responded);
    }

    /// The same for a read from the host of an agent.
    pub fn surveyed_from(&self, host: Host, node: Host, sent: Duration, has_responded: bool) {
        self.0.lock().hosts.entry(host).or_default().surveyed(node, sent, has_responded);
    }

    pub fn reaches_majority(&self, host: Host) -> bool {
        self.0.lock().hosts.get(&host).is_some_and(|it| it.majority().is_some())
    }

    /// Records that a server stops, since its drain is complete.
    pub fn stops(&self, id: &str, incarnation: u64) {
        let callers = &mut self.0.lock().callers;
        if callers.majority().is_some() {
            callers.stopped.insert(id.into(), (incarnation, now()));
        }
    }

    /// Checks a call that ends now.
    pub fn called(&self, who: &str, id: &str, incarnation: u64) {
        if let Some((_, time)) =
            self.0.lock().callers.stopped.get(id).filter(|it| it.0 == incarnation)
        {
            panic!("S20: {who} calls {CALLED}/{id}, whose drain has been complete since {time:?}");
        }
    }

    /// Returns the time at which a server has stopped, unless its id has served since, as after a restore.
    pub fn stopped_for_good(&self, id: &str) -> Option<Duration> {
        let seen = self.0.lock();
        let (_, time) = *seen.callers.stopped.get(id)?;
        let mut later = seen.log.values().filter(|step| step.time > time);
        (!later.any(|step| serving(step).any(|it| it == id))).then_some(time)
    }

    /// Checks the list of a caller that knows these `nodes`.
    pub fn chooses_from(&self, who: &str, ids: &BTreeSet<String>, nodes: &[Host]) {
        let seen = self.0.lock();
        if !seen.callers.majority().is_some_and(|it| nodes.iter().any(|node| it.contains(node))) {
            return;
        }
        let oldest = now().saturating_sub(BEHIND_MAX);
        for step in seen.log.values().rev() {
            if serving(step).eq(ids) {
                return;
            }
            assert!(
                step.time > oldest,
                "L7: {who} has the instances {ids:?} of {CALLED}, which is wrong since {oldest:?} or longer"
            );
        }
    }
}

fn serving(step: &Step) -> impl Iterator<Item = &String> {
    let is_wanted = |record: &&_| is_serving(&step.records, record);
    step.records.keys().filter(|it| it.scope == CALLED).filter(is_wanted).map(|it| &it.id)
}
