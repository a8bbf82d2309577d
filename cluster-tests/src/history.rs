//! Checks that the cluster does not lose acknowledged registrations, and that a lock has one holder
//! at a time. The checks are named after these invariants in ARCHITECTURE.md:
//!
//! - S1: reads are linearizable.
//! - S2: revisions never decrease.
//! - S4: no instance is evicted prematurely.
//! - S6: an instance is evicted exactly once.
//! - S7: acknowledged writes are durable.
//! - S9: all nodes have identical state.
//! - S14: each term has at most one leader.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use roster_wire::cluster::NodeView;
use roster_wire::instance::{InstanceView, RegisteredView};
use roster_wire::scalar::Hex;
use serde::Deserialize;
use tokio::time::Instant;

use crate::client::{CallError, Client, instance};
use crate::cluster::{Cluster, READY_WITHIN};
use crate::wait::until;

/// Identifies one registration of an instance; registering again after a removal creates another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Incarnation {
    pub app: String,
    pub id: String,
    pub incarnation: u64,
}

impl Incarnation {
    /// Returns the number by which the API identifies the registration.
    pub fn number(&self) -> roster_client::Incarnation {
        roster_client::Incarnation(self.incarnation)
    }
}

/// A node's log line about an instance that was evicted, deregistered or replaced.
#[derive(Clone, Debug)]
pub struct Removal {
    pub node: u64,
    /// Index of the process that logged the line: 0 for the node's first start, 1 after one
    /// restart, and so on. A restarted node may apply a log entry again and log the same removal
    /// again.
    pub process: usize,
    pub at: SystemTime,
    pub revision: u64,
    pub incarnation: Incarnation,
    pub reason: String,
}

/// Collects the acknowledged calls of all clients of a test. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct History(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    incarnations: BTreeMap<Incarnation, Lease>,
    /// Times at which writes were acknowledged.
    writes: Vec<Instant>,
    /// Maps the revision of each acknowledged write to the instance that was registered or updated.
    written: BTreeMap<u64, Incarnation>,
    reads: Vec<Read>,
    /// Times during which clients held locks, by lock and fencing token.
    held: BTreeMap<(String, u64), Range<Instant>>,
    /// The first state hash reported for each log index, with the node that reported it.
    hashes: BTreeMap<u64, (Hex, String)>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    ttl: Duration,
    /// Send time of the last acknowledged registration or heartbeat.
    sent: Sent,
    /// True once the client has asked to deregister the instance.
    deregistering: bool,
}

/// A node's response to a read of one instance.
#[derive(Clone, Debug)]
struct Read {
    node: u64,
    app: String,
    id: String,
    /// Revision of the response.
    revision: u64,
    /// Highest revision that was acknowledged before the read.
    acknowledged: u64,
    /// `None` if the response was 404.
    found: Option<InstanceView>,
}

/// The time at which a request was sent, according to two clocks. The monotonic time `at` is used
/// to compute durations. The wall-clock time `wall` is compared with the timestamps in the nodes'
/// logs.
#[derive(Clone, Copy, Debug)]
pub struct Sent {
    pub at: Instant,
    wall: SystemTime,
}

impl Sent {
    pub fn now() -> Self {
        Self { at: Instant::now(), wall: roster_world::wall_time() }
    }
}

impl History {
    pub fn new() -> Self {
        Self::default()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("no test task panicked meanwhile")
    }

    /// Records that a registration has just been acknowledged. The `sent` argument is the time at
    /// which the request was sent.
    pub fn registered(&self, registered: &RegisteredView, sent: Sent) -> Incarnation {
        let incarnation = Incarnation {
            app: registered.app.clone(),
            id: registered.id.clone(),
            incarnation: registered.incarnation.0,
        };
        let ttl = registered.ttl.duration();
        let mut inner = self.lock();
        inner.writes.push(Instant::now());
        // `incarnation` is the revision that created the instance, and `revision` is that of the
        // acknowledged attempt. They differ if an earlier attempt took effect but got no response,
        // so record both writes.
        for revision in [registered.incarnation.0, registered.revision.0] {
            inner.written.insert(revision, incarnation.clone());
        }
        inner.incarnations.insert(incarnation.clone(), Lease { ttl, sent, deregistering: false });
        incarnation
    }

    /// Reads an instance from a node, and records the response for [`History::check`]. Returns
    /// whether the instance exists, or the error if the request failed.
    pub async fn read(
        &self,
        client: &Client,
        node: u64,
        app: &str,
        id: &str,
    ) -> Result<bool, CallError> {
        let acknowledged =
            self.lock().written.last_key_value().map_or(0, |(revision, _)| *revision);
        let (revision, found) = match client.at(node).get(&instance(app, id)).await {
            Ok(response) => (response.revision, Some(response.parse())),
            Err(failed) if failed.status() == Some(404) => {
                let revision = failed.problem().body["revision"].as_u64();
                (revision.expect("an error has a revision"), None)
            }
            Err(failed) => return Err(failed),
        };
        let is_present = found.is_some();
        let app = app.to_owned();
        let id = id.to_owned();
        self.lock().reads.push(Read { node, app, id, revision, acknowledged, found });
        Ok(is_present)
    }

    /// Records that a heartbeat was acknowledged. The `sent` argument is the time at which the
    /// request was sent.
    pub fn renewed(&self, incarnation: &Incarnation, sent: Sent) {
        if let Some(known) = self.lock().incarnations.get_mut(incarnation) {
            known.sent = sent;
        }
    }

    /// Records that the client is about to deregister an instance.
    pub fn will_deregister(&self, incarnation: &Incarnation) {
        if let Some(known) = self.lock().incarnations.get_mut(incarnation) {
            known.deregistering = true;
        }
    }

    /// Records the period during which a client held a lock. The period starts when the client
    /// received the response to its acquire request, and ends when it sent the release request.
    pub fn held(&self, lock: &str, fencing_token: u64, during: Range<Instant>) {
        let earlier = self.lock().held.insert((lock.into(), fencing_token), during);
        assert!(earlier.is_none(), "two holders of {lock} got the fencing token {fencing_token}");
    }

    pub fn acknowledged(&self) -> usize {
        self.lock().incarnations.len()
    }

    /// Returns the longest time between `from` and `to` without an acknowledged write.
    pub fn longest_gap(&self, from: Instant, to: Instant) -> Duration {
        let inner = self.lock();
        let mut moments: Vec<_> =
            inner.writes.iter().copied().filter(|at| *at > from && *at < to).collect();
        moments.extend([from, to]);
        moments.sort();
        moments.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }

    /// Checks that a node's hashes of its state equal those of other nodes at the same log index
    /// (invariant S9).
    pub fn saw_state(&self, status: &NodeView) {
        let now = (status.applied, status.state_hash);
        let mut inner = self.lock();
        for (index, hash) in status.state_hashes.iter().copied().chain([now]) {
            let reported = (hash, status.id.clone());
            let first = inner.hashes.entry(index).or_insert_with(|| reported.clone());
            assert_eq!(
                first.0, reported.0,
                "S9: states of nodes {} and {} differ at index {index}",
                reported.1, first.1
            );
        }
    }

    /// Checks all invariants for the whole test. All nodes have to be reachable.
    pub async fn check(&self, cluster: &Cluster) {
        for status in cluster.converged().await {
            self.saw_state(&status);
        }
        let client = cluster.client();
        for id in cluster.ids().into_iter().filter(|id| cluster.runs(*id)) {
            let (revision, listed) = client.at(id).list_all().await.expect("a list");
            // Instances keep expiring, and a removal may be visible in reads before it is logged.
            let what = format!("S7: node {id} has each acknowledged registration, or its removal");
            until(&what, READY_WITHIN, async || {
                let mut removals = logged_removals(cluster);
                removals.retain(|removal| removal.revision <= revision);
                self.lost(&listed, &removals).map_or(Ok(()), |it| Err(format!("{it:?} is lost")))
            })
            .await;
        }
        let removals = logged_removals(cluster);
        check_once(&removals);
        self.check_locks();
        self.check_reads(&removals);
        self.check_not_early(&removals);
    }

    /// Checks that each holder of a lock got it after the previous holder released it, and with a
    /// higher fencing token.
    fn check_locks(&self) {
        let inner = self.lock();
        for (earlier, later) in inner.held.iter().zip(inner.held.iter().skip(1)) {
            let is_same = earlier.0.0 == later.0.0;
            assert!(
                !is_same || earlier.1.end <= later.1.start,
                "overlapping lock holders: {earlier:?} {later:?}"
            );
        }
    }

    /// Checks two invariants for every read, including reads that found nothing:
    ///
    /// - S1: The read reflects all writes up to the read's revision.
    /// - S2: The read's revision is not lower than any revision acknowledged before the read.
    fn check_reads(&self, removals: &[Removal]) {
        let inner = self.lock();
        // For each instance, the revisions at which it changed, each with the incarnation that
        // exists from then on, or `None` after a removal.
        let mut changes: BTreeMap<(&str, &str), BTreeMap<u64, Option<u64>>> = BTreeMap::new();
        for Removal { revision, incarnation, .. } in removals {
            changes.entry((&incarnation.app, &incarnation.id)).or_default().insert(*revision, None);
        }
        // When a process takes over an instance id, one revision both removes the old registration
        // and creates the new one. Registrations are inserted last, so that they overwrite such a
        // removal.
        for (revision, incarnation) in &inner.written {
            let known = changes.entry((&incarnation.app, &incarnation.id)).or_default();
            known.insert(*revision, Some(incarnation.incarnation));
        }
        for read in &inner.reads {
            let node = read.node;
            assert!(read.revision >= read.acknowledged, "S2: node {node} went back: {read:?}");
            let known = changes.get(&(read.app.as_str(), read.id.as_str()));
            let last = known.and_then(|known| known.range(..=read.revision).next_back());
            let expected = last.and_then(|(_, incarnation)| *incarnation);
            let found = read.found.as_ref().map(|found| found.incarnation.0);
            // A registration can take effect although its client never got a response. Such a
            // registration is not in `written`, so a read that finds it cannot be checked.
            let is_known = found.is_none_or(|found| inner.written.contains_key(&found));
            assert!(
                found == expected || !is_known,
                "S1: node {node} returned {read:?}, but the last change up to then was {last:?}"
            );
        }
        let missed = inner.reads.iter().filter(|read| read.found.is_none()).count();
        println!("{} reads match the writes, {missed} of them found nothing", inner.reads.len());
    }

    /// Checks that no instance expired within its TTL after an acknowledged heartbeat (invariant
    /// S4).
    fn check_not_early(&self, removals: &[Removal]) {
        let inner = self.lock();
        for removal in removals.iter().filter(|d| d.reason == "expired") {
            let Some(known) = inner.incarnations.get(&removal.incarnation) else { continue };
            let silence = removal.at.duration_since(known.sent.wall).unwrap_or_default();
            assert!(
                silence >= known.ttl,
                "S4: {:?} expired {silence:?} after its last acknowledged heartbeat; its TTL is {:?}",
                removal.incarnation,
                known.ttl
            );
        }
    }

    /// Returns a lost registration, if there is one (invariant S7). A registration is lost if it
    /// was acknowledged and never evicted or deregistered, but is missing from the `listed`
    /// instances.
    fn lost(&self, listed: &[InstanceView], removals: &[Removal]) -> Option<Incarnation> {
        let removed: BTreeSet<_> = removals.iter().map(|removal| &removal.incarnation).collect();
        let mut missing = self.missing(listed).into_iter();
        let inner = self.lock();
        missing.find(|it| !inner.incarnations[it].deregistering && !removed.contains(it))
    }

    /// Returns the acknowledged registrations that are missing from the `listed` instances.
    pub fn missing(&self, listed: &[InstanceView]) -> Vec<Incarnation> {
        let present: BTreeSet<_> =
            listed.iter().map(|i| (i.app.as_str(), i.id.as_str(), i.incarnation.0)).collect();
        let inner = self.lock();
        let is_present =
            |l: &&Incarnation| present.contains(&(l.app.as_str(), l.id.as_str(), l.incarnation));
        inner.incarnations.keys().filter(|incarnation| !is_present(incarnation)).cloned().collect()
    }
}

/// Checks that all nodes remove a registered instance at the same revision, and that no node
/// removes it twice without a restart in between (invariant S6).
pub fn check_once(removals: &[Removal]) {
    let mut seen = BTreeSet::new();
    let mut revisions = BTreeMap::new();
    for removal in removals {
        let first = seen.insert((removal.node, removal.process, &removal.incarnation));
        assert!(first, "S6: node {} removed {:?} twice", removal.node, removal.incarnation);
        let revision = *revisions.entry(&removal.incarnation).or_insert(removal.revision);
        assert_eq!(
            revision, removal.revision,
            "S6: the nodes removed {:?} at different revisions",
            removal.incarnation
        );
    }
}

/// Reads the log files of all nodes, and checks that no term had two leaders (invariant S14).
pub fn check_leaders(cluster: &Cluster) {
    #[derive(Deserialize)]
    struct Line {
        leader: u64,
        term: u64,
    }
    let mut leaders = BTreeMap::new();
    for log in cluster.ids().into_iter().flat_map(|node| cluster.logs(node)) {
        for line in log.lines().filter(|line| line.contains("\"leader elected\"")) {
            let Ok(Line { leader, term }) = serde_json::from_str(line) else { continue };
            let first = *leaders.entry(term).or_insert(leader);
            assert_eq!(first, leader, "S14: term {term} had two leaders");
        }
    }
}

/// Reads from the nodes' logs which instances were evicted, deregistered or replaced.
pub fn logged_removals(cluster: &Cluster) -> Vec<Removal> {
    let mut found = Vec::new();
    for node in cluster.ids() {
        // A node that heals itself restarts without creating a new log file.
        let logs = cluster.logs(node).join("\n");
        for (process, log) in logs.split(r#""starting node""#).skip(1).enumerate() {
            found.extend(log.lines().filter_map(|line| parse_removal(node, process, line)));
        }
    }
    found
}

/// Waits until the nodes have logged at least `count` instance removals, and returns all of them.
/// Waiting is necessary because clients may see a removal before the node logs it.
pub async fn wait_for_removals(cluster: &Cluster, count: usize) -> Vec<Removal> {
    until(&format!("{count} removals are logged"), READY_WITHIN, async || {
        let removals = logged_removals(cluster);
        if removals.len() >= count { Ok(removals) } else { Err(format!("{removals:?}")) }
    })
    .await
}

fn parse_removal(node: u64, process: usize, line: &str) -> Option<Removal> {
    #[derive(Deserialize)]
    struct Line {
        timestamp: String,
        message: String,
        revision: u64,
        instance: String,
        incarnation: String,
        reason: String,
    }
    let line: Line = serde_json::from_str(line).ok()?;
    if !line.message.starts_with("instance removed") {
        return None;
    }
    let (app, id) = line.instance.split_once('/').expect("an app and an id");
    Some(Removal {
        node,
        process,
        at: humantime::parse_rfc3339(&line.timestamp).expect("a time"),
        revision: line.revision,
        incarnation: Incarnation {
            app: app.into(),
            id: id.into(),
            incarnation: line.incarnation.parse().expect("an incarnation"),
        },
        reason: line.reason,
    })
}
