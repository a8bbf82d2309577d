//! Checks the S invariants with all that the `nodes` do, with the `writes` that clients send and what
//! they and their `watches` see, and that nobody is kept waiting while all is `calm`. Each check is made
//! as soon as it can be, so a run ends at its violation.

mod callers;
mod calm;
mod departures;
mod nodes;
mod translate;
mod watches;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use roster_registry::catalog::Catalog;
use roster_storage::raft_types::LogId;
use roster_wire::error::Code;
use serde_json::Value;
use simulator::clocks::true_time;
use simulator::{Host, now};

use super::model::{
    ApiResponse, Author, Entry, Key, Lock, Model, Owner, Patch, Record, Records, Reply, Write,
    difference,
};
use super::setup::DRIFT_PPM_MAX;
use crate::simulation::Disk;
pub use callers::{ASKED_EVERY, RESPONSES_WITHIN};
pub use departures::Departure;

/// Shared by all processes of a run. Cheap to clone.
#[derive(Clone)]
pub struct Checker(Arc<Mutex<Seen>>);

#[derive(Default)]
struct Seen {
    leader_lease: Duration,
    /// The agreed order, by revision. That of a restored cluster follows.
    log: BTreeMap<u64, Step>,
    disks: BTreeMap<Host, Disk>,
    /// The id of each node's disk, and those of all disks that a membership has made a voter.
    disk_ids: BTreeMap<Host, String>,
    voting_disks: BTreeSet<String>,
    /// By caller and called node: the times from which and until which answers have kept coming.
    contacts: BTreeMap<(Host, Host), (Duration, Duration)>,
    /// By node: the time at which a heartbeat was sent that is the last known to have got through it.
    passed: BTreeMap<Host, Duration>,
    /// The last revision that each node has applied since its start.
    applied: BTreeMap<Host, u64>,
    /// The nodes that have stopped because they cannot heal their disk.
    unfit: BTreeSet<Host>,
    /// The nodes that have stopped because the cluster has a higher level than they.
    too_old: BTreeSet<Host>,
    /// By term: its leader, and the time at which that began to count TTLs.
    leaders: BTreeMap<u64, Host>,
    leases_opened: BTreeMap<u64, Duration>,
    /// The highest revision of any response, or that a node has applied and so could answer with.
    newest: u64,
    /// The times of the restores, in microseconds. Revisions of later clusters are above them.
    restores: Vec<u64>,
    /// The revision of the backup that was last restored, and the grace period that was set.
    backup: Option<(u64, Option<Duration>)>,
    /// By session.
    leases: BTreeMap<u64, Lease>,
    /// For each lock, shard and key: the highest fencing token that was used, and by whom.
    holders: BTreeMap<String, (u64, String)>,
    /// All watches, also those of killed clients.
    watches: Vec<watches::Watch>,
    /// The highest revision that each subscriber has acknowledged.
    acknowledged: BTreeMap<String, u64>,
    /// The events of each revision, as the first watch of everything has got them.
    events: BTreeMap<u64, Vec<Value>>,
    drains: Vec<watches::Drain>,
    callers: callers::Callers,
    /// The same for each host with an agent.
    hosts: BTreeMap<Host, callers::Callers>,
    /// By [`Write::name`].
    sent: BTreeMap<String, writes::Sent>,
    /// The time at which paused nodes were last resumed.
    resumed: Duration,
    /// The time since which all nodes work, and no fault hits them.
    calm_since: Option<Duration>,
    /// The time for which a reader of changes may have to wait for the history on disk.
    waits_for_history: Duration,
    /// The last time at which each job of each client has succeeded.
    progress: BTreeMap<String, Duration>,
}

/// An entry of the agreed order, and the state after it.
#[derive(Clone)]
struct Step {
    /// As the first node has applied it; `None` for the state with which a cluster begins.
    applied: Option<(LogId, Catalog)>,
    time: Duration,
    write: Write,
    response: ApiResponse,
    model: Model,
    /// Shared with the step before if they are the same.
    records: Arc<Records>,
}

/// What clients were promised about a session.
#[derive(Debug, Default)]
struct Lease {
    /// The time at which the last acknowledged heartbeat was sent.
    renewed: Option<Duration>,
    /// The time until which a client relies on it.
    relied_on: Duration,
    /// True if its client sends heartbeats to a majority of the nodes, all the time.
    is_steady: bool,
    /// The only node to which its client sends heartbeats, all the time.
    loyal_to: Option<Host>,
    /// The time of its eviction, and its TTL then.
    evicted: Option<(Duration, Duration)>,
}

impl Lease {
    fn check(&self, session: u64) {
        let Some((evicted, ttl)) = self.evicted else { return };
        let ends =
            self.renewed.map_or(self.relied_on, |sent| self.relied_on.max(sent + shortest(ttl)));
        assert!(
            self.renewed < Some(evicted),
            "S5: session {session} is renewed after its eviction: {self:?}"
        );
        assert!(ends <= evicted, "S4: session {session} is evicted within its lease: {self:?}");
        assert!(
            !self.is_steady,
            "L1: session {session} is evicted, although its client reaches a majority"
        );
    }
}

/// Returns the true time in which the fastest clock advances by `span`.
fn shortest(span: Duration) -> Duration {
    span.mul_f64(1.0 - DRIFT_PPM_MAX as f64 / 1e6)
}

impl Seen {
    fn generation(&self, revision: u64) -> usize {
        self.restores.partition_point(|restore| *restore <= revision)
    }

    /// Returns each change of a record after a revision, with its own revision.
    fn changes(&self, after: u64) -> impl Iterator<Item = (u64, &Record)> {
        let steps = self.log.range(after..).zip(self.log.range(after..).skip(1));
        let steps = steps.filter(|((before, old), (revision, new))| {
            **before + 1 == **revision && !Arc::ptr_eq(&old.records, &new.records)
        });
        steps.flat_map(|((_, old), (revision, new))| {
            let ended = old.records.keys().filter(|it| !new.records.contains_key(it));
            let all = ended.chain(new.records.keys());
            all.filter(|it| old.records.get(it) != new.records.get(it)).map(|it| (*revision, it))
        })
    }

    /// Returns whether a token has its grants at this revision or a later one.
    fn is_granted(&self, token: &str, revision: u64) -> bool {
        let mut since = self.log.range(revision..).map(|(_, it)| &it.model.tokens).peekable();
        since.peek().is_none() || since.any(|all| all.get(token).is_some_and(|it| it.has_grants))
    }
}

impl Seen {
    /// Returns whether a request for a lock was rejected `during` these revisions, or has left the
    /// queue. A waiter that gives up is told of the holder at a later revision. Whoever shares its
    /// owner can end its wait, or take its place.
    fn has_kept_out(
        &self,
        request: &Write,
        lock: &Lock,
        owner: &Owner,
        during: RangeInclusive<u64>,
    ) -> bool {
        let got = |step: &Step, response: ApiResponse| {
            step.write == *request && step.response == response
        };
        let has_left = |step: &Step| match &step.write {
            Write::Leave { lock: left, by, .. } if (left, by) == (lock, owner) => true,
            _ => step.model.request(lock, owner).is_none(),
        };
        let steps = self.log.range(during).map(|(_, step)| step);
        steps.clone().any(|step| got(step, Err(Code::LockHeld)))
            || steps.skip_while(|step| !got(step, Ok(Reply::Waits))).any(has_left)
    }
}

impl Checker {
    pub fn new(leader_lease: Duration) -> Self {
        Self(Arc::new(Mutex::new(Seen { leader_lease, ..Seen::default() })))
    }

    /// Returns the highest revision that any client may have been told.
    pub fn newest(&self) -> u64 {
        self.0.lock().newest
    }

    /// Returns the newest state, from which clients take the names and numbers for their requests.
    pub fn model(&self) -> Model {
        self.0.lock().log.values().next_back().map(|step| step.model.clone()).unwrap_or_default()
    }

    /// Returns whether a node has stopped because no leader lets it heal its disk.
    pub fn is_unfit(&self, node: Host) -> bool {
        self.0.lock().unfit.contains(&node)
    }

    pub fn is_too_old(&self, node: Host) -> bool {
        self.0.lock().too_old.contains(&node)
    }

    /// Returns the number of restores that came before the cluster with this revision.
    pub fn generation(&self, revision: u64) -> usize {
        self.0.lock().generation(revision)
    }

    /// Records that all nodes are lost, and that new ones begin with the backup of this revision.
    pub fn restored(&self, backup: u64, grace: Option<Duration>) {
        let since_1970 = true_time().duration_since(SystemTime::UNIX_EPOCH).expect("it is later");
        let mut seen = self.0.lock();
        seen.restores.push(since_1970.as_micros() as u64);
        seen.backup = Some((backup, grace));
        seen.leaders.clear();
        seen.voting_disks.clear();
    }

    /// Checks the revision of a response. `known` is [`Self::newest`] from before its request.
    pub fn responded(&self, request: &str, known: u64, revision: u64) {
        let mut seen = self.0.lock();
        let invariant = if seen.generation(known) < seen.restores.len() { "S15" } else { "S2" };
        assert!(revision >= known, "{invariant}: {request} got revision {revision} after {known}");
        seen.newest = seen.newest.max(revision);
    }

    /// Checks that a response is that of this write at the last of the revisions `during` its request. A
    /// node may also answer from the state of that revision, if the write would be rejected or change
    /// nothing.
    pub fn wrote(
        &self,
        write: &Write,
        token: Option<&str>,
        during: RangeInclusive<u64>,
        response: &ApiResponse,
    ) {
        let seen = self.0.lock();
        let revision = *during.end();
        let step = seen.log.get(&revision);
        let step = step
            .unwrap_or_else(|| panic!("S1: {write:?} got revision {revision}, which no node has"));
        if step.write == *write && step.response == *response {
            return;
        }
        let model = &step.model;
        let is_right = match (write, response) {
            (Write::Acquire { lock, by, waits: true, .. }, Ok(Reply::Holds(token))) => {
                model.request(lock, by).is_some_and(|request| request.token == Some(*token))
            }
            (Write::Acquire { by, .. }, Err(Code::UnknownSession))
                if !model.sessions.contains_key(&by.session) =>
            {
                true
            }
            (Write::Acquire { lock, by, .. }, Err(Code::LockHeld)) => {
                seen.has_kept_out(write, lock, by, during)
            }
            (
                Write::Patch(Patch { key, health: Some(health), .. }),
                Ok(Reply::Changed { incarnation }),
            ) => model
                .instances
                .get(key)
                .is_some_and(|it| (it.health, it.incarnation) == (*health, *incarnation)),
            (Write::ClearOverride(key), Err(Code::UnknownOverride)) => {
                !model.overrides.contains_key(key)
            }
            (_, Ok(_)) => false,
            (_, Err(_)) => {
                // The token may have lost its grants after the node has looked at them.
                let token =
                    token.filter(|it| model.tokens.get(*it).is_some_and(|it| it.has_grants));
                let author = token.map(|name| Author { name: name.into(), known_at: revision });
                let revision = revision + 1;
                let write = write.clone();
                let entry = Entry {
                    revision,
                    term: 0,
                    time_ms: 0,
                    author,
                    repeatable: None,
                    call: 0,
                    write,
                    postponed: [].into(),
                };
                model.clone().apply(&entry).1 == *response
            }
        };
        assert!(
            is_right,
            "S1: {write:?} got {response:?} at revision {revision}, which has {:?} for {:?}",
            step.response, step.write
        );
    }

    /// Checks that a read has returned the `wanted` records as of its revision.
    pub fn read(
        &self,
        request: &str,
        revision: u64,
        wanted: impl Fn(&Record) -> bool,
        found: &Records,
    ) {
        // The first state of a cluster is known once it has an entry.
        let Some(records) = self.records(revision) else { return };
        if let Some(wrong) = difference(&records, wanted, found) {
            panic!("S1: for {request} at revision {revision}, {wrong}");
        }
    }

    pub fn records(&self, revision: u64) -> Option<Arc<Records>> {
        Some(self.0.lock().log.get(&revision)?.records.clone())
    }

    /// Checks that a list of the changes after a revision has the `wanted` ones up to its own.
    pub fn read_changes(
        &self,
        request: &str,
        (after, upto): (u64, u64),
        wanted: impl Fn(&Record) -> bool,
        found: &BTreeSet<Record>,
    ) {
        let seen = self.0.lock();
        let mut changes = seen.changes(after).take_while(|(revision, _)| *revision <= upto);
        if let Some((revision, record)) = changes.find(|(_, it)| wanted(it) && !found.contains(it))
        {
            panic!("S10: {request} lacks the change of {record} at revision {revision}");
        }
    }

    /// Checks that a token that was served at this revision had its grants then.
    pub fn served(&self, request: &str, token: &str, revision: u64) {
        assert!(
            self.0.lock().is_granted(token, revision),
            "L6: {request} was served at revision {revision}, when the token {token} had no grant"
        );
    }

    /// Returns what is certain about a session to a client that knows the newest response: the model
    /// of that revision, and the time before which the session does not expire.
    pub fn certain(&self, session: u64) -> Option<(Model, Duration)> {
        let seen = self.0.lock();
        let model = seen.log.get(&seen.newest)?.model.clone();
        let renewed = seen.leases.get(&session).and_then(|lease| lease.renewed);
        let lasts_until = model.sessions.get(&session).map_or(Duration::ZERO, |it| {
            let heard = seen.log[&it.touched].time.max(renewed.unwrap_or_default());
            heard + shortest(Duration::from_millis(it.ttl_ms))
        });
        Some((model, lasts_until))
    }

    fn promise(&self, session: u64, change: impl FnOnce(&mut Lease)) {
        let mut seen = self.0.lock();
        let lease = seen.leases.entry(session).or_default();
        change(lease);
        lease.check(session);
    }

    /// Records that a heartbeat which was sent at this time is acknowledged.
    pub fn renewed(&self, session: u64, sent: Duration) {
        self.promise(session, |lease| lease.renewed = lease.renewed.max(Some(sent)));
        let seen = &mut *self.0.lock();
        seen.passed.extend(seen.leases[&session].loyal_to.map(|node| (node, sent)));
    }

    /// The same for a heartbeat that names only an instance, if that has had one session from the
    /// first of these revisions to the second.
    pub fn renewed_instance(&self, key: &Key, (known, responded): (u64, u64), sent: Duration) {
        let session_at = |at| Some(self.0.lock().log.get(&at)?.model.instances.get(key)?.session);
        let session = session_at(known).filter(|it| Some(*it) == session_at(responded.max(known)));
        session.inspect(|session| self.renewed(*session, sent));
    }

    /// Records that a client library takes a session for alive, for `span` from now.
    pub fn relies_on(&self, session: u64, span: Duration) {
        self.promise(session, |lease| lease.relied_on = now() + shortest(span));
    }

    /// Records that a session gets heartbeats through a majority of the nodes from now on.
    pub fn is_steady(&self, session: u64) {
        self.promise(session, |lease| lease.is_steady = true);
    }

    /// Records that one node gets heartbeats for a session from now on, and did so at this time.
    pub fn is_loyal(&self, session: u64, node: Host, sent: Duration) {
        self.promise(session, |lease| (lease.loyal_to, lease.renewed) = (Some(node), Some(sent)));
    }

    /// Acts as a store that checks fencing tokens. A client calls this only while it is sure to be
    /// the holder, so any rejection means that there are two.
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

    /// Records that a job has succeeded.
    pub fn progressed(&self, job: &str) {
        self.0.lock().progress.entry(job.into()).and_modify(|last| *last = now());
    }

    /// Makes sure that a job counts for [`Self::idle_since`], even if it never succeeds.
    pub fn expect_progress(&self, job: &str) {
        self.0.lock().progress.entry(job.into()).or_default();
    }

    /// Returns a job that has not succeeded since `time`, and the time of its last success.
    pub fn idle_since(&self, time: Duration) -> Option<(String, Duration)> {
        self.0.lock().progress.clone().into_iter().find(|(_, last)| *last < time)
    }
}
