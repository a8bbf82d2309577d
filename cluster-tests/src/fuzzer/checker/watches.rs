//! The checks of each line of a watch: against the model (S10), the other watches, and drains (S20).

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use simulator::now;

use super::{Checker, Seen};
use crate::fuzzer::model::{Record, Records, difference};
use crate::watch::{Interest, Listener, WatchHistory};

pub(super) struct Watch {
    listener: Listener,
    token: Option<&'static str>,
    /// The records that its lines so far amount to, and their revision.
    copy: Option<(u64, Records)>,
    subscriber: Option<Subscriber>,
}

/// A watch that acknowledges changes when a drain asks for it.
struct Subscriber {
    name: String,
    since: Duration,
    /// A drain that was complete without it, and the newest revision at that moment. That is right
    /// only if its node has lost the watch.
    passed_over: Option<(u64, u64)>,
}

impl Checker {
    /// Returns the number for [`Self::watched`].
    pub fn add_watch(&self, listener: Listener, token: Option<&'static str>) -> usize {
        let mut seen = self.0.lock();
        seen.watches.push(Watch { listener, token, copy: None, subscriber: None });
        seen.watches.len() - 1
    }

    /// Checks what `take` passes to the listener of a watch.
    pub fn watched(&self, watch: usize, take: impl FnOnce(&mut Listener)) {
        let mut seen = self.0.lock();
        take(&mut seen.watches[watch].listener);
        seen.check_watch(watch);
    }

    /// Checks that a watch which was opened at `opened` has all changes but the very last.
    pub fn has_caught_up(&self, watch: usize, opened: Duration) {
        let listener = self.0.lock().watches[watch].listener.clone();
        let Some(upto) = listener.upto() else { return };
        let run = listener.run();
        self.waited(&run.who, opened, upto, |record| is_wanted(&run.interest, record));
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

    /// Records that a watch is open as the subscriber with this name.
    pub fn subscribed(&self, watch: usize, name: &str) {
        let subscriber = Subscriber { name: name.into(), since: now(), passed_over: None };
        self.0.lock().watches[watch].subscriber = Some(subscriber);
    }

    /// Records that a subscriber is about to acknowledge a revision.
    pub fn acknowledged(&self, name: &str, revision: u64) {
        let mut seen = self.0.lock();
        let highest = seen.acknowledged.entry(name.into()).or_default();
        *highest = revision.max(*highest);
    }

    /// Records that the drain of an instance, which was sent at `sent`, is complete.
    pub fn drained(&self, instance: &Record, revision: u64, sent: Duration) {
        let seen = &mut *self.0.lock();
        let has_changed = seen.log[&revision].records.get(instance)
            != seen.log[&(revision - 1)].records.get(instance);
        let newest = *seen.log.keys().next_back().expect("an entry");
        for subscriber in seen.watches.iter_mut().filter_map(|watch| watch.subscriber.as_mut()) {
            let lacks = seen.acknowledged.get(&subscriber.name) < Some(&revision);
            if has_changed && subscriber.since < sent && lacks {
                subscriber.passed_over.get_or_insert((revision, newest));
            }
        }
    }

    /// Checks that the initial states of all watches fit their events, also for the kinds that the
    /// model does not have.
    pub fn check_initial_states(&self) {
        let history = WatchHistory::new();
        self.0.lock().watches.iter().for_each(|watch| history.record(watch.listener.clone()));
        history.check();
    }
}

impl Seen {
    fn check_watch(&mut self, number: usize) {
        let Watch { listener, token, copy, subscriber } = &mut self.watches[number];
        if listener.upto().is_none() {
            *copy = None;
            return;
        }
        let run = listener.run();
        let (who, upto) = (&run.who, run.upto);
        let wanted = |record: &Record| is_wanted(&run.interest, record);
        let check = |copy: &Records, revision: u64| {
            let wrong =
                self.log.get(&revision).and_then(|it| difference(&it.records, wanted, copy));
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
                        .filter(|it| wanted(it.0))
                        .map(|(a, b)| (a.clone(), b.clone())),
                );
            }
            (run.after, records)
        });
        assert!(
            upto == run.after || self.log.contains_key(&upto),
            "S10: {who} has revision {upto}, and no node"
        );
        let (mut earlier, mut last_change) = (None, None);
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
            if let Some(all) = self.events.get(revision) {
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
        if let Some((drained, newest)) = subscriber.as_ref().and_then(|it| it.passed_over) {
            assert!(
                upto <= newest,
                "S20: the drain of revision {drained} was complete without {who}"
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
