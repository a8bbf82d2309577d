//! Collects what the clients see, and checks the S invariants with it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use roster_client::{Item, Registered};
use serde::Deserialize;
use serde_json::Value;
use simulator::clocks::true_time;
use simulator::now;

use super::setup::DRIFT_PPM_MAX;
use crate::cluster::Cluster;
use crate::history::{Incarnation, check_leaders, check_once, logged_removals};
use crate::watch::{Listener, WatchHistory, Write};

/// Shared by all processes of a run. Cheap to clone.
#[derive(Clone, Default)]
pub struct Checker(Arc<Mutex<Seen>>);

#[derive(Default)]
struct Seen {
    /// The highest revision of any answer.
    newest: u64,
    /// The times of the restores, in microseconds. Revisions of later clusters are above them.
    restores: Vec<u64>,
    leases: BTreeMap<Incarnation, Lease>,
    /// For each lock, shard and key: the highest fencing token that was used, and by whom.
    holders: BTreeMap<String, (u64, String)>,
    /// All watches, also those of killed clients.
    listeners: Vec<Listener>,
    history: WatchHistory,
    /// The marks of the writes that watches have shown.
    applied: BTreeSet<String>,
    /// The marks of the writes that must have no effect, each with the reason.
    not_applied: Vec<(String, &'static str)>,
    /// The last time at which each job of each client has succeeded.
    progress: BTreeMap<String, Duration>,
}

/// The last renewal of an instance that its client relies on.
#[derive(Debug)]
struct Lease {
    renewed: SystemTime,
    ends: SystemTime,
    ttl: Duration,
}

/// Returns the true time in which the fastest clock advances by `span`.
fn shortest(span: Duration) -> Duration {
    span.mul_f64(1.0 - DRIFT_PPM_MAX as f64 / 1e6)
}

impl Seen {
    fn generation(&self, revision: u64) -> usize {
        self.restores.partition_point(|restore| *restore <= revision)
    }
}

impl Checker {
    /// Returns the highest revision that any client has been told.
    pub fn newest(&self) -> u64 {
        self.0.lock().newest
    }

    /// Returns the number of restores that came before the cluster with this revision.
    pub fn generation(&self, revision: u64) -> usize {
        self.0.lock().generation(revision)
    }

    pub fn restored(&self) {
        let since_1970 = true_time().duration_since(SystemTime::UNIX_EPOCH).expect("it is later");
        self.0.lock().restores.push(since_1970.as_micros() as u64);
    }

    /// Checks the revision of an answer. `known` is [`Self::newest`] from before its request.
    pub fn answered(&self, request: &str, known: u64, revision: u64) {
        let mut seen = self.0.lock();
        let invariant = if seen.generation(known) < seen.restores.len() { "S15" } else { "S2" };
        assert!(revision >= known, "{invariant}: {request} got revision {revision} after {known}");
        seen.newest = seen.newest.max(revision);
    }

    /// Records that an instance lives for `span` after the time `from`.
    pub fn lives(&self, registered: &Registered, from: SystemTime, span: Duration) {
        let (app, id) = (registered.app.clone(), registered.id.clone());
        let incarnation = Incarnation { app, id, incarnation: registered.incarnation.0 };
        let (ends, ttl) = (from + shortest(span), registered.ttl.duration());
        self.0.lock().leases.insert(incarnation, Lease { renewed: from, ends, ttl });
    }

    /// Acts as a store that checks fencing tokens. A client calls this only while it is sure to be
    /// the holder, so any refusal means that there are two.
    pub fn work(&self, invariant: &str, object: &str, fencing_token: u64, who: &str) {
        let mut seen = self.0.lock();
        let Some((highest, holder)) =
            seen.holders.insert(object.into(), (fencing_token, who.into()))
        else {
            return;
        };
        let is_same_cluster = seen.generation(highest) == seen.generation(fencing_token);
        assert!(
            fencing_token > highest || (fencing_token == highest && holder == who),
            "{}: {who} holds {object} with token {fencing_token}, and {holder} with {highest}",
            if is_same_cluster { invariant } else { "S17" }
        );
    }

    pub fn acknowledged(&self, write: Write) {
        self.0.lock().history.acknowledged(write);
    }

    /// Records a list of the app `pay`. Node 0 stands for an unknown one.
    pub fn listed(&self, node: u64, list: &Value) {
        self.0.lock().history.listed(node, "pay", list);
    }

    /// Records that the registration whose metadata `write` is `mark` must have no effect.
    pub fn must_not_be_applied(&self, mark: String, why: &'static str) {
        self.0.lock().not_applied.push((mark, why));
    }

    /// Returns the number for [`Self::watched`].
    pub fn add_watch(&self, listener: Listener) -> usize {
        let mut seen = self.0.lock();
        seen.listeners.push(listener);
        seen.listeners.len() - 1
    }

    pub fn watched(&self, watch: usize, item: &Item) {
        let mut seen = self.0.lock();
        seen.listeners[watch].take_item(item);
        if let Item::Changed(event) = item
            && let Some((_, rest)) = event.line.split_once(r#""write":""#)
        {
            seen.applied.extend(rest.split('"').next().map(String::from));
        }
    }

    /// Records that a job has succeeded.
    pub fn progressed(&self, job: &str) {
        self.0.lock().progress.insert(job.into(), now());
    }

    /// Makes sure that a job counts for [`Self::idle_since`], even if it never succeeds.
    pub fn expect_progress(&self, job: &str) {
        self.0.lock().progress.entry(job.into()).or_default();
    }

    /// Returns a job that has not succeeded since `time`.
    pub fn idle_since(&self, time: Duration) -> Option<String> {
        self.0.lock().progress.iter().find(|(_, last)| **last < time).map(|(job, _)| job.clone())
    }

    /// Checks what the nodes of a cluster have logged: S4, S5, S6, S7 and S14.
    pub fn check_logs(&self, cluster: &Cluster, leader_lease: Duration) {
        check_leaders(cluster);
        let logs: Vec<_> = cluster.ids().into_iter().map(|id| (id, lines(cluster, id))).collect();
        logs.iter().for_each(|(id, lines)| check_terms(*id, lines));
        let all_lines = logs.iter().flat_map(|(_, lines)| lines);
        let leaderships: BTreeMap<_, _> = all_lines
            .filter(|line| line.message.starts_with("this node is now the leader"))
            .filter_map(|line| {
                Some((line.revision?, humantime::parse_rfc3339(&line.timestamp).ok()?))
            })
            .collect();
        let removals = logged_removals(cluster);
        check_once(&removals);
        let seen = self.0.lock();
        for removal in removals.iter().filter(|removal| removal.reason == "expired") {
            let Some(lease) = seen.leases.get(&removal.incarnation) else { continue };
            assert!(lease.renewed <= removal.at, "S5: {lease:?} was renewed after {removal:?}");
            assert!(lease.ends <= removal.at, "S4: {lease:?} had not ended at {removal:?}");
            // A new leader gives the instances that it finds a whole TTL and one leader lease.
            let leadership = leaderships.range(removal.incarnation.incarnation..removal.revision);
            if let Some((_, began)) = leadership.last() {
                let earliest = *began + shortest(lease.ttl + leader_lease);
                assert!(earliest <= removal.at, "S4: a new leader has hurried {removal:?}");
            }
        }
    }

    /// Checks that all watches, lists and writes fit one history: S1, S6, S8, S10 and S19.
    pub fn check_history(&self) {
        let seen = self.0.lock();
        seen.listeners.iter().for_each(|listener| seen.history.record(listener.clone()));
        seen.history.check();
        for (mark, why) in &seen.not_applied {
            assert!(!seen.applied.contains(mark), "{why}, but the write {mark:?} took effect");
        }
    }
}

/// A line of a node's log.
#[derive(Deserialize)]
struct Line {
    timestamp: String,
    message: String,
    disk_id: Option<String>,
    term: Option<u64>,
    revision: Option<u64>,
}

fn lines(cluster: &Cluster, node: u64) -> Vec<Line> {
    cluster.logs(node).concat().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// Checks that no process of a node begins with an older vote than its disk had before (S7).
fn check_terms(node: u64, lines: &[Line]) {
    let (mut disk, mut stored) = (&None, None);
    for line in lines {
        match line.message.as_str() {
            "starting node" if line.disk_id != *disk => (disk, stored) = (&line.disk_id, None),
            "leader elected" => stored = stored.max(line.term),
            "state loaded, Raft started" => {
                assert!(line.term >= stored, "S7: node {node} forgot its vote of term {stored:?}");
            }
            _ => {}
        }
    }
}
