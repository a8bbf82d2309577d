//! The checks of each line of a watch: against the model (S10), the other watches, and drains (S20).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::{Checker, Seen};
use crate::fuzzer::model::{Record, Records, difference, is_serving};
use crate::watch::{EventRun, Interest, Listener, WatchHistory};

pub(super) struct Watch {
    listener: Listener,
    token: Option<&'static str>,
    /// The records that its lines so far amount to, and their revision.
    copy: Option<(u64, Records)>,
    /// True if it has a filter for the instances that should get calls.
    is_filtered: bool,
    /// Its name, if it acknowledges changes when a drain asks for it.
    subscriber: Option<String>,
}

/// A drain, as of the moment at which it was complete.
pub(super) struct Drain {
    instance: Record,
    revision: u64,
    newest: u64,
    acknowledged: BTreeMap<String, u64>,
}

impl Checker {
    /// Returns the number for [`Self::watched`].
    pub fn add_watch(&self, listener: Listener, token: Option<&'static str>) -> usize {
        let mut seen = self.0.lock();
        seen.watches.push(Watch {
            listener,
            token,
            copy: None,
            is_filtered: false,
            subscriber: None,
        });
        seen.watches.len() - 1
    }

    /// Records that a watch shows only the instances that should get calls.
    pub fn filtered(&self, watch: usize) {
        self.0.lock().watches[watch].is_filtered = true;
    }

    /// Checks what `take` passes to the listener of a watch.
    pub fn watched(&self, watch: usize, take: impl FnOnce(&mut Listener)) {
        let mut seen = self.0.lock();
        take(&mut seen.watches[watch].listener);
        seen.check_watch(watch);
    }

    /// Checks that a watch which was opened at `opened` has all changes but the very last.
    pub fn has_caught_up(&self, watch: usize, opened: Duration) {
        let seen = self.0.lock();
        let Watch { listener, is_filtered, .. } = &seen.watches[watch];
        if listener.upto().is_some() && !is_filtered {
            let EventRun { who, interest, upto, .. } = listener.run();
            seen.waited(who, opened, *upto, |record| is_wanted(interest, record));
        }
    }

    /// Checks that a node's history has the events that watches have got, in a range of revisions.
    pub fn read_history(
        &self,
        request: &str,
        interest: &Interest,
        revisions: RangeInclusive<u64>,
        events: &[Value],
    ) {
        for (revision, all) in self.0.lock().events.iter().filter(|it| revisions.contains(it.0)) {
            let expected = Vec::from_iter(all.iter().filter(|event| interest.wants(event)));
            let found = Vec::from_iter(events.iter().filter(|it| it["revision"] == *revision));
            assert_eq!(found, expected, "S10: {request} (left) and a watch at revision {revision}");
        }
    }

    /// Returns the apps and locks of which watches have got events.
    pub fn names_in_events(&self) -> BTreeSet<String> {
        let seen = self.0.lock();
        seen.events.values().flatten().filter_map(Interest::name_in).map(str::to_owned).collect()
    }

    /// Records that a watch is open as the subscriber with this name.
    pub fn subscribed(&self, watch: usize, name: &str) {
        self.0.lock().watches[watch].subscriber = Some(name.into());
    }

    /// Records that a subscriber is about to acknowledge a revision.
    pub fn acknowledged(&self, name: &str, revision: u64) {
        let mut seen = self.0.lock();
        let highest = seen.acknowledged.entry(name.into()).or_default();
        *highest = revision.max(*highest);
    }

    /// Records that the drain of an instance is complete, and keeps it for the subscribers that have
    /// not acknowledged it.
    pub fn drained(&self, instance: Record, revision: u64) {
        let seen = &mut *self.0.lock();
        let [before, after] =
            [revision - 1, revision].map(|it| seen.log[&it].records.get(&instance));
        if before != after {
            let newest = seen.newest;
            let acknowledged = seen.acknowledged.clone();
            seen.drains.push(Drain { instance, revision, newest, acknowledged });
        }
    }

    /// Checks that the initial states of all watches fit their events, also for the kinds that the
    /// model does not have.
    pub fn check_initial_states(&self) {
        let history = WatchHistory::new();
        for watch in self.0.lock().watches.iter().filter(|watch| !watch.is_filtered) {
            history.record(watch.listener.clone());
        }
        history.check();
    }
}

impl Seen {
    fn check_watch(&mut self, number: usize) {
        let Watch { listener, token, copy, is_filtered, subscriber } = &mut self.watches[number];
        if listener.upto().is_none() {
            *copy = None;
            return;
        }
        let run = listener.run();
        let who = &run.who;
        let upto = run.upto;
        let wanted = |all: &Records, record: &Record| {
            is_wanted(&run.interest, record) && (!*is_filtered || is_serving(all, record))
        };
        let check = |copy: &Records, revision: u64| {
            let wrong = self
                .log
                .get(&revision)
                .and_then(|step| difference(&step.records, |it| wanted(&step.records, it), copy));
            assert!(
                wrong.is_none(),
                "S10: for {who} at revision {revision}, {}",
                wrong.unwrap_or_default()
            );
        };
        let (checked, copy) = copy.get_or_insert_with(|| {
            let mut records = Records::new();
            if let Some(state) = listener.snapshots().last().filter(|it| it.revision == run.after) {
                state.events.iter().for_each(|event| apply(&mut records, event));
                check(&records, run.after);
            } else if let Some(step) = self.log.get(&run.after) {
                records.extend(
                    step.records
                        .iter()
                        .filter(|it| wanted(&step.records, it.0))
                        .map(|(a, b)| (a.clone(), b.clone())),
                );
            }
            (run.after, records)
        });
        assert!(
            upto == run.after || self.log.contains_key(&upto),
            "S10: {who} has revision {upto}, and no node"
        );
        let mut earlier = None;
        let mut last_change = None;
        for (revision, step) in self.log.range((Excluded(*checked), Included(upto))) {
            let events = run.revisions.get(revision).map_or(&[][..], Vec::as_slice);
            events.iter().for_each(|event| apply(copy, event));
            let is_same =
                earlier.replace(&step.records).is_some_and(|it| Arc::ptr_eq(it, &step.records));
            if !is_same || !events.is_empty() {
                check(copy, *revision);
            }
            if run.interest.is_all() {
                self.events.entry(*revision).or_insert_with(|| events.to_vec());
            }
            if let Some(all) = self.events.get(revision).filter(|_| !*is_filtered) {
                let expected = Vec::from_iter(all.iter().filter(|event| run.interest.wants(event)));
                let is_equal = expected.iter().copied().eq(events);
                assert!(
                    is_equal,
                    "S10: at revision {revision}, {who} has {events:?}, and another watch {expected:?}"
                );
            }
            last_change = last_change.max((!events.is_empty()).then_some(*revision));
        }
        *checked = upto;
        // A drain may pass over a subscriber with an older state only if its node has lost the watch.
        for Drain { instance, revision, newest, acknowledged } in &self.drains {
            let lacks = subscriber.as_ref().is_some_and(|it| acknowledged.get(it) < Some(revision));
            let is_concerned = is_wanted(&run.interest, instance) && run.after < *revision;
            assert!(
                !(lacks && is_concerned && upto > *newest),
                "S20: the drain of {instance} at revision {revision} was complete without {who}"
            );
        }
        if let Some((token, revision)) = token.zip(last_change) {
            let who = who.clone();
            assert!(
                self.is_granted(token, revision),
                "L6: {who} gets revision {revision}, when the token {token} had no grant"
            );
        }
    }
}

fn is_wanted(interest: &Interest, record: &Record) -> bool {
    let among = |names: &BTreeSet<String>, name| names.is_empty() || names.contains(name);
    record.kind != "session"
        && among(&interest.kinds, record.kind)
        && among(&interest.apps, &record.scope)
}

fn apply(records: &mut Records, event: &Value) {
    let text = |field: &str| event[field].as_str().unwrap_or_default();
    let name = event["app"].as_str().unwrap_or(text("id"));
    match Record::of_view(text("kind"), name, text("id"), &event["value"]) {
        Some((record, value)) if text("event") == "put" => drop(records.insert(record, value)),
        Some((record, _)) => drop(records.remove(&record)),
        None => {}
    }
}
