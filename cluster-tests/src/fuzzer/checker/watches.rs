//! Checks each message that a watch receives. The message must be consistent with the reference
//! model (invariant S10) and with the other watches.
//!
//! Also checks drains, which take an instance out of service. A drain must wait until every
//! subscriber has acknowledged the change, unless the subscriber's node has lost the watch
//! (invariant S20).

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
    /// The revision that the watch has reached, and a copy of the records built from the events
    /// that the watch has received.
    copy: Option<(u64, Records)>,
    /// Whether the watch is filtered to the instances that should receive traffic.
    is_filtered: bool,
    /// The name under which the watch is registered as a subscriber. It is set only if the watch
    /// acknowledges changes. Draining an instance waits for these acknowledgements.
    subscriber: Option<String>,
}

/// A drain, as recorded at the moment it completed.
pub(super) struct Drain {
    instance: Record,
    revision: u64,
    newest: u64,
    acknowledged: BTreeMap<String, u64>,
}

impl Checker {
    /// Registers a watch, and returns the index to pass to [`Self::watched`].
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

    /// Records that a watch is filtered to the instances that should receive traffic.
    pub fn filtered(&self, watch: usize) {
        self.0.lock().watches[watch].is_filtered = true;
    }

    /// Calls `take`, which passes newly received lines of a watch stream to the watch's
    /// [`Listener`]. Then checks that the events received so far match the committed log.
    pub fn watched(&self, watch: usize, take: impl FnOnce(&mut Listener)) {
        let mut seen = self.0.lock();
        take(&mut seen.watches[watch].listener);
        seen.check_watch(watch);
    }

    /// Checks that a watch has received all changes except the most recent ones. `opened` is the
    /// time at which the watch was opened.
    pub fn has_caught_up(&self, watch: usize, opened: Duration) {
        let seen = self.0.lock();
        let Watch { listener, is_filtered, .. } = &seen.watches[watch];
        if listener.upto().is_some() && !is_filtered {
            let EventRun { who, interest, upto, .. } = listener.run();
            seen.waited(who, opened, *upto, |record| is_wanted(interest, record));
        }
    }

    /// Checks that a node's history contains the same events that watches received, within a range
    /// of revisions.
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
            assert_eq!(
                found, expected,
                "S10: {request} (left) and a watch differ at revision {revision}"
            );
        }
    }

    /// Returns the names of the apps and locks for which watches have received events.
    pub fn names_in_events(&self) -> BTreeSet<String> {
        let seen = self.0.lock();
        seen.events.values().flatten().filter_map(Interest::name_in).map(str::to_owned).collect()
    }

    /// Records that a watch belongs to the subscriber with this name.
    pub fn subscribed(&self, watch: usize, name: &str) {
        self.0.lock().watches[watch].subscriber = Some(name.into());
    }

    /// Records that a subscriber is about to acknowledge a revision.
    pub fn acknowledged(&self, name: &str, revision: u64) {
        let mut seen = self.0.lock();
        let highest = seen.acknowledged.entry(name.into()).or_default();
        *highest = revision.max(*highest);
    }

    /// Records that an instance has been drained (taken out of service). A later check uses this
    /// record to find subscribers (clients that watch the app) that had not acknowledged the change
    /// when the drain completed.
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

    /// Checks that every watch's initial state is consistent with the events that watches received.
    /// This includes object kinds that the model does not track.
    ///
    /// The check starts from the initial state of a watch on everything. If `starves_clients`, the
    /// nodes may have rejected every such watch, and then only the events are compared.
    pub fn check_initial_states(&self, starves_clients: bool) {
        let history = WatchHistory::new();
        for watch in self.0.lock().watches.iter().filter(|watch| !watch.is_filtered) {
            history.record(watch.listener.clone());
        }
        if starves_clients && !history.has_full_snapshot() {
            history.check_events();
        } else {
            history.check();
        }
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
            "S10: {who} is at revision {upto}, which no node has applied"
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
        // A drain is allowed to complete without a lagging subscriber only if the subscriber's node
        // has lost the watch.
        for Drain { instance, revision, newest, acknowledged } in &self.drains {
            let is_behind =
                subscriber.as_ref().is_some_and(|it| acknowledged.get(it) < Some(revision));
            let is_concerned = is_wanted(&run.interest, instance) && run.after < *revision;
            assert!(
                !(is_behind && is_concerned && upto > *newest),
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
    !["session", "host", "key"].contains(&record.kind)
        && among(&interest.kinds, record.kind)
        && among(&interest.apps, &record.scope)
}

fn apply(records: &mut Records, event: &Value) {
    let string = |field: &str| event[field].as_str().unwrap_or_default();
    let name = event["app"].as_str().unwrap_or(string("id"));
    match Record::of_view(string("kind"), name, string("id"), &event["value"]) {
        Some((record, value)) if string("event") == "put" => drop(records.insert(record, value)),
        Some((record, _)) => drop(records.remove(&record)),
        None => {}
    }
}
