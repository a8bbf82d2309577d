//! Checks that everything the clients of a test saw (watch streams, lists and acknowledged writes)
//! is consistent with one history of changes. This is invariant S10 in ARCHITECTURE.md.
//!
//! No stream is trusted more than another. Two streams must report the same events for the same
//! revisions. Each instance list and each watch's initial state must equal the result of all
//! changes up to its revision. Every acknowledged write must have an event.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};
use std::sync::{Arc, Mutex, MutexGuard};

use serde_json::Value;

use super::{EventRun, Interest, Listener, Snapshot};

/// Collects the observations of all clients of a test. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct WatchHistory(Arc<Mutex<Seen>>);

#[derive(Debug, Default)]
struct Seen {
    runs: Vec<EventRun>,
    snapshots: Vec<Snapshot>,
    lists: Vec<List>,
    writes: Vec<Write>,
    newest: u64,
}

/// All instances of an app at one revision, as listed by a node.
#[derive(Debug)]
struct List {
    node: u64,
    app: String,
    revision: u64,
    instances: Vec<Value>,
}

/// An acknowledged write to an instance.
#[derive(Clone, Debug)]
pub struct Write {
    pub app: String,
    pub id: String,
    pub revision: u64,
    /// `put` or `delete`.
    pub event: &'static str,
}

/// Statistics of [`WatchHistory::check`]: the number of observations of each kind that it compared.
#[derive(Clone, Debug, Default)]
pub struct Checked {
    /// Range of revisions `(after, up to]` for which all changes are known.
    pub covered: (u64, u64),
    pub changes: usize,
    pub events: usize,
    pub runs: usize,
    pub lists: usize,
    pub snapshots: usize,
    pub writes: usize,
}

impl WatchHistory {
    pub fn new() -> Self {
        Self::default()
    }

    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().expect("no test task panicked meanwhile")
    }

    pub fn record(&self, listener: Listener) {
        let (runs, snapshots) = listener.into_observations();
        let mut seen = self.lock();
        let newest = runs.iter().map(|run| run.upto).max().unwrap_or(0);
        seen.newest = seen.newest.max(newest);
        seen.runs.extend(runs);
        seen.snapshots.extend(snapshots);
    }

    /// Records a response of `GET /v1/apps/{app}/instances`.
    pub fn listed(&self, node: u64, app: &str, list: &Value) {
        let revision = list["revision"].as_u64().expect("a list has a revision");
        let instances = list["instances"].as_array().expect("a list has instances").clone();
        assert!(list["next_cursor"].is_null(), "the list should fit on one page");
        let mut seen = self.lock();
        seen.newest = seen.newest.max(revision);
        seen.lists.push(List { node, app: app.into(), revision, instances });
    }

    pub fn acknowledged(&self, write: Write) {
        let mut seen = self.lock();
        seen.newest = seen.newest.max(write.revision);
        seen.writes.push(write);
    }

    /// Returns the highest observed revision.
    pub fn newest(&self) -> u64 {
        self.lock().newest
    }

    pub fn writes(&self) -> usize {
        self.lock().writes.len()
    }

    /// Compares all observations, and panics at the first contradiction. If the known changes have
    /// gaps, the returned statistics describe only the revisions before the first gap.
    pub fn check(&self) -> Checked {
        let seen = self.lock();
        let changes = Changes::merge(&seen.runs);
        // If no stream covers a range of revisions, such as after a restore, restart the check from
        // the next initial state.
        let first_after = |revision: u64| {
            let full = seen.snapshots.iter().filter(|snapshot| snapshot.interest.is_all());
            full.filter(|it| it.revision > revision).min_by_key(|snapshot| snapshot.revision)
        };
        let check_from = |first: &Snapshot| {
            let upto = changes.covered_from(first.revision);
            let mut checked = Checked {
                covered: (first.revision, upto),
                changes: changes.revisions.len(),
                events: changes.revisions.values().map(Vec::len).sum(),
                runs: seen.runs.len(),
                ..Checked::default()
            };
            replay(&seen, &changes, first, &mut checked);
            checked.writes = seen
                .writes
                .iter()
                .filter(|write| (first.revision + 1..=upto).contains(&write.revision))
                .inspect(|write| changes.check_write(write))
                .count();
            checked
        };
        let checked = check_from(first_after(0).expect("a full snapshot"));
        let mut upto = checked.covered.1;
        while let Some(first) = first_after(upto) {
            upto = check_from(first).covered.1;
        }
        checked
    }

    /// Compares only the events of the streams, and panics at the first contradiction. Unlike
    /// [`Self::check`], this needs no initial state.
    pub fn check_events(&self) {
        Changes::merge(&self.lock().runs);
    }

    /// Returns whether a watch on everything has received an initial state.
    pub fn has_full_snapshot(&self) -> bool {
        self.lock().snapshots.iter().any(|snapshot| snapshot.interest.is_all())
    }
}

/// Changes reported by all unfiltered streams.
#[derive(Debug, Default)]
struct Changes {
    revisions: BTreeMap<u64, Vec<Value>>,
    /// The revision ranges `(after, upto]` in which all changes are known. The ranges are sorted
    /// and disjoint.
    covered: Vec<(u64, u64)>,
}

impl Changes {
    /// Merges the events of the unfiltered streams. Panics if any stream contradicts them.
    fn merge(runs: &[EventRun]) -> Self {
        let (full, narrow): (Vec<_>, Vec<_>) = runs.iter().partition(|run| run.interest.is_all());
        let mut changes = Self::default();
        full.iter().for_each(|run| changes.take(run));
        narrow.iter().for_each(|run| changes.check_run(run));
        changes
    }

    fn take(&mut self, run: &EventRun) {
        self.check_run(run);
        self.revisions.extend(run.revisions.clone());
        self.covered.push((run.after, run.upto));
        self.covered.sort_unstable();
        let mut merged: Vec<(u64, u64)> = Vec::new();
        for (after, upto) in self.covered.drain(..) {
            match merged.last_mut() {
                Some(last) if after <= last.1 => last.1 = last.1.max(upto),
                Some(_) | None => merged.push((after, upto)),
            }
        }
        self.covered = merged;
    }

    /// Checks that the events that one stream delivered (`run`) equal the events already known for
    /// the same revisions.
    fn check_run(&self, run: &EventRun) {
        for (after, upto) in &self.covered {
            let from = (*after).max(run.after);
            let to = (*upto).min(run.upto);
            if from >= to {
                continue;
            }
            let within = (Excluded(from), Included(to));
            let reported: BTreeSet<u64> = run.revisions.range(within).map(|(at, _)| *at).collect();
            for (revision, events) in self.revisions.range(within) {
                let wanted: Vec<_> = events.iter().filter(|e| run.interest.wants(e)).collect();
                let events: Vec<_> = run.revisions.get(revision).into_iter().flatten().collect();
                assert_eq!(
                    events, wanted,
                    "S10: {} (revisions {} to {}) and other streams differ at revision {revision}",
                    run.who, run.after, run.upto
                );
            }
            let unknown = reported.iter().find(|revision| !self.revisions.contains_key(revision));
            assert_eq!(
                unknown, None,
                "S10: {} reported a revision that no other stream has",
                run.who
            );
        }
    }

    /// Returns the highest revision up to which all changes after `revision` are known.
    fn covered_from(&self, revision: u64) -> u64 {
        let range = self.covered.iter().find(|(from, to)| (*from..=*to).contains(&revision));
        range.map_or(revision, |(_, upto)| *upto)
    }

    fn check_write(&self, write: &Write) {
        let reported = self.revisions.get(&write.revision).into_iter().flatten();
        let same = |e: &&Value| {
            e["kind"] == "instance"
                && e["event"] == write.event
                && e["app"] == *write.app
                && e["id"] == *write.id
        };
        assert!(reported.clone().any(|e| same(&e)), "S10: no event for the acknowledged {write:?}");
    }
}

/// Replays all changes, starting from the state `first`. This is the oldest initial state that an
/// unfiltered watch received.
///
/// Checks the recorded list responses and the remaining initial states. Each must match the
/// replayed state at the same revision.
fn replay(seen: &Seen, changes: &Changes, first: &Snapshot, checked: &mut Checked) {
    let (after, upto) = checked.covered;
    let within = |revision: u64| (after..=upto).contains(&revision);
    let mut lists: Vec<_> = seen.lists.iter().filter(|list| within(list.revision)).collect();
    lists.sort_by_key(|list| list.revision);
    let mut snapshots: Vec<_> = seen.snapshots.iter().filter(|s| within(s.revision)).collect();
    snapshots.sort_by_key(|snapshot| snapshot.revision);
    checked.lists = lists.len();
    checked.snapshots = snapshots.len();

    let mut state = State::default();
    first.events.iter().for_each(|event| state.insert_initial(event));
    let mut stops: BTreeSet<u64> = lists.iter().map(|list| list.revision).collect();
    stops.extend(snapshots.iter().map(|snapshot| snapshot.revision));
    let mut lists = lists.into_iter().peekable();
    let mut snapshots = snapshots.into_iter().peekable();
    let mut at = after;
    for stop in stops {
        for event in changes.revisions.range((Excluded(at), Included(stop))).flat_map(|(_, e)| e) {
            state.apply(event);
        }
        at = stop;
        while let Some(list) = lists.next_if(|list| list.revision == stop) {
            state.check_list(list);
        }
        while let Some(snapshot) = snapshots.next_if(|snapshot| snapshot.revision == stop) {
            state.check_snapshot(snapshot);
        }
    }
    for event in changes.revisions.range((Excluded(at), Included(upto))).flat_map(|(_, e)| e) {
        state.apply(event);
    }
}

/// The state that results from replaying the changes. It holds the latest event for each object,
/// keyed by app, kind and id.
#[derive(Debug, Default)]
struct State(BTreeMap<(String, String, String), Value>);

impl State {
    fn key(event: &Value) -> (String, String, String) {
        let str_field = |name: &str| event[name].as_str().unwrap_or_default().to_owned();
        // A lock or election has one object per holder or waiter. The session and the owner tell
        // these objects apart.
        let id = match event["kind"].as_str() {
            Some("lock" | "election") => {
                let session = &event["value"]["session"];
                let owner = &event["value"]["owner"];
                format!("{} {session} {owner}", str_field("id"))
            }
            Some("alarm") => format!("{} {}", event["value"]["scope"], event["value"]["node"]),
            Some("worker" | "handover") => {
                format!("{} {} {}", str_field("id"), event["set"], event["shard"])
            }
            Some(_) | None => str_field("id"),
        };
        (str_field("app"), str_field("kind"), id)
    }

    fn insert_initial(&mut self, event: &Value) {
        let before = self.0.insert(Self::key(event), event.clone());
        assert_eq!(before, None, "an object appears twice in an initial state: {event}");
    }

    fn apply(&mut self, event: &Value) {
        let key = Self::key(event);
        let incarnation = |event: &Value| event["incarnation"].clone();
        if event["event"] == "put" {
            if let Some(before) = self.0.insert(key, event.clone()) {
                assert_eq!(
                    incarnation(&before),
                    incarnation(event),
                    "S6: {before} was not deleted before {event}"
                );
            }
            return;
        }
        let deleted =
            self.0.remove(&key).unwrap_or_else(|| panic!("S6: deleted, but never put: {event}"));
        assert_eq!(
            incarnation(&deleted),
            incarnation(event),
            "S6: deleted an incarnation other than the current one: {event}"
        );
    }

    fn check_list(&self, list: &List) {
        let of_app = |key: &(String, String, String)| key.0 == list.app && key.1 == "instance";
        let expected: Vec<_> = self
            .0
            .iter()
            .filter(|(key, _)| of_app(key))
            .map(|(_, event)| &event["value"])
            .collect();
        // Instances in lists have the field `override` (the reason and expiry of a drain or
        // maintenance), but instances in events do not. Remove it before comparing the two.
        let mut listed = list.instances.clone();
        listed.iter_mut().filter_map(Value::as_object_mut).for_each(|instance| {
            instance.remove("override");
        });
        assert_eq!(
            listed.iter().collect::<Vec<_>>(),
            expected,
            "S1: node {}: list of {} at revision {} (left) differs from the events (right)",
            list.node,
            list.app,
            list.revision
        );
    }

    fn check_snapshot(&self, snapshot: &Snapshot) {
        let values = |events: &mut dyn Iterator<Item = &Value>| -> BTreeMap<_, _> {
            events.map(|event| (Self::key(event), event["value"].clone())).collect()
        };
        let wanted = |event: &&Value| snapshot.interest.wants(event);
        let expected = values(&mut self.0.values().filter(wanted));
        let actual = values(&mut snapshot.events.iter());
        let Snapshot { who, revision, .. } = snapshot;
        assert_eq!(
            actual, expected,
            "S8: {who}: initial state at revision {revision} (left) differs from the events (right)"
        );
    }
}

impl Interest {
    /// Returns a random watch filter. It may restrict the watch to one of the given apps, to one
    /// object kind, to both, or to neither.
    pub fn draw(seed: &mut crate::seed::Seed, apps: &[&str]) -> Self {
        let mut interest = Self::all();
        if seed.below(2) == 0 {
            interest.apps = [apps[seed.below(apps.len())].to_owned()].into();
        }
        if seed.below(3) == 0 {
            let kinds = ["instance", "shard", "app", "document"];
            interest.kinds = [kinds[seed.below(kinds.len())].to_owned()].into();
        }
        interest
    }
}
