//! Checks that a healthy instance does not leave the list that an agent gives to its callers, except
//! for the reasons that invariant S25 allows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use roster_wire::subscriber::LEASE;
use simulator::now;

use super::callers::BEHIND_MAX;
use super::{Checker, Seen, Step, shortest};
use crate::fuzzer::model::{Key, Record, Write, is_serving};

/// An instance is in the agent's persisted cache once this many confirmed responses have listed it.
/// Responses are counted instead of time, because a frozen agent writes nothing.
const PERSISTED_AFTER: u32 = 30;

/// The instances that one agent has listed so far, across its restarts.
pub struct AgentList {
    name: String,
    app: &'static str,
    ttl: Duration,
    listed: BTreeMap<String, Listed>,
    /// The time of the last response that a node had confirmed within a lease.
    confirmed_at: Duration,
    /// The periods in which the responses were stale instead.
    stale: Vec<Range<Duration>>,
}

/// An instance in an agent's list.
struct Listed {
    since: Duration,
    /// The number of confirmed responses that had the instance.
    responses: u32,
}

impl AgentList {
    /// Creates the list of the agent `name`, for an app whose instances have this TTL.
    pub fn new(name: String, app: &'static str, ttl: Duration) -> Self {
        Self {
            name,
            app,
            ttl,
            listed: BTreeMap::new(),
            confirmed_at: Duration::ZERO,
            stale: Vec::new(),
        }
    }

    /// Forgets the instances that a killed agent may not have persisted.
    pub fn killed(&mut self) {
        self.listed.retain(|_, listed| listed.responses >= PERSISTED_AFTER);
    }

    /// Forgets all instances, because the agent's persisted cache is lost.
    pub fn lost(&mut self) {
        self.listed.clear();
    }

    /// Checks a response that has the healthy instances `ids`. `age` is the time since a node
    /// confirmed the list, if the response says so.
    pub fn check(&mut self, checker: &Checker, ids: &BTreeSet<String>, age: Option<Duration>) {
        let seen = checker.0.lock();
        for id in self.listed.keys().filter(|id| !ids.contains(*id)) {
            assert!(
                self.may_leave(&seen, id),
                "S25: {id} has left the list of {}, which was last confirmed at {:?} and stale in \
                 {:?}",
                self.name,
                self.confirmed_at,
                self.stale
            );
        }
        self.listed.retain(|id, _| ids.contains(id));
        match age {
            Some(age) if age < LEASE => {
                self.confirmed_at = now();
                for id in ids {
                    let new = Listed { since: now(), responses: 0 };
                    self.listed.entry(id.clone()).or_insert(new).responses += 1;
                }
            }
            Some(_) => match self.stale.last_mut().filter(|it| it.start >= self.confirmed_at) {
                Some(period) => period.end = now(),
                None => self.stale.push(now()..now()),
            },
            None => {}
        }
    }

    fn may_leave(&self, seen: &Seen, id: &str) -> bool {
        let record = Record::new("instance", self.app, id);
        let key = Key::new(self.app, id);
        let serves = |step: &Step| is_serving(&step.records, &record);
        // The agent has seen all earlier steps.
        let oldest = self.confirmed_at.saturating_sub(BEHIND_MAX);
        let mut was_missing = seen.log.values().next_back().is_some_and(|step| !serves(step));
        let steps = seen.log.values().rev();
        let last_loss =
            steps.clone().zip(steps.clone().skip(1)).find(|(new, old)| serves(old) && !serves(new));
        let Some((loss, _)) = last_loss else { return false };
        // Only a gap between the listing and the loss begins a grace period. Later ones just pause it.
        let listed = self.listed[id].since..=loss.time + LEASE;
        let gap = self.stale.iter().rfind(|period| listed.contains(&period.start));
        let mut gap_ended_at = gap.map_or(Duration::ZERO, |period| period.end);
        for (new, old) in steps.clone().zip(steps.skip(1)).take_while(|(it, _)| it.time >= oldest) {
            was_missing |= !serves(old);
            if serves(new) || new.records.get(&record) == old.records.get(&record) {
                continue;
            }
            let is_restore = new.applied.is_none();
            let is_loss = is_restore || matches!(new.write, Write::Evict { .. });
            // A drain, a check result or a deregistration. S21 checks that it had a reason.
            if !is_loss || (is_restore && new.model.overrides.contains_key(&key)) {
                return true;
            }
            if is_restore && serves(old) {
                gap_ended_at = gap_ended_at.max(new.time);
            }
        }
        was_missing && now() >= gap_ended_at + shortest(self.ttl)
    }
}
