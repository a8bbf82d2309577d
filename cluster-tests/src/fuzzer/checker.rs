//! Checks the safety invariants (those whose names start with S in ARCHITECTURE.md). The checker
//! sees everything that the nodes do, every write that clients send, and every response and watch
//! event that clients receive. It also checks that no client waits too long while there are no
//! faults. Each check runs as early as possible, so a run ends at the moment of the violation.

mod callers;
mod calm;
mod departures;
mod lists;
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
    Author, Entry, Key, Lock, Model, ModelResult, Operation, Owner, Patch, Record, Records, Reply,
    Write, difference,
};
use super::setup::DRIFT_PPM_MAX;
use crate::simulation::Disk;
pub use callers::{QUERY_INTERVAL, QUERY_TIMEOUT, SERVER_TTL};
pub use departures::Departure;
pub use lists::AgentList;

/// The invariant checker, shared by all processes of a run. Cheap to clone.
#[derive(Clone)]
pub struct Checker(Arc<Mutex<Seen>>);

#[derive(Default)]
struct Seen {
    leader_lease: Duration,
    /// The committed log, by revision. The entries of a restored cluster follow those of the
    /// original one.
    log: BTreeMap<u64, Step>,
    disks: BTreeMap<Host, Disk>,
    /// The id of each node's disk.
    disk_ids: BTreeMap<Host, String>,
    /// The disk ids of all nodes that are or have been Raft voters.
    voting_disks: BTreeSet<String>,
    /// For each pair of nodes (sender and receiver): the start and end of the latest period in
    /// which the receiver responded without interruption.
    contacts: BTreeMap<(Host, Host), (Duration, Duration)>,
    /// For each node, the send time of the latest successful heartbeat that went through that node.
    /// A heartbeat is not recorded if it is unknown which node received it.
    passed: BTreeMap<Host, Duration>,
    /// The last revision that each node has applied since its start.
    applied: BTreeMap<Host, u64>,
    /// The nodes that exited because they could not repair their damaged disk.
    unfit: BTreeSet<Host>,
    /// The nodes that exited because they do not support the cluster version.
    too_old: BTreeSet<Host>,
    /// The leader of each term.
    leaders: BTreeMap<u64, Host>,
    /// For each term: the time at which the leader started the TTL timers.
    leases_opened: BTreeMap<u64, Duration>,
    /// The highest revision that a client may have seen. A revision counts as soon as a node has
    /// applied it or returned it in a response.
    newest: u64,
    /// The times at which the cluster was restored from a backup, in microseconds since 1970. A
    /// restored cluster uses this timestamp to initialize its revision counter, so its revisions
    /// are greater than the timestamp.
    restores: Vec<u64>,
    /// The revision of the most recently restored backup, and the grace period set for that
    /// restore.
    backup: Option<(u64, Option<Duration>)>,
    /// The lease of each session, by session number.
    leases: BTreeMap<u64, Lease>,
    /// For each lock, shard and key: the highest fencing token used so far, and the client that
    /// used it.
    holders: BTreeMap<String, (u64, String)>,
    /// All watches, including those of killed clients.
    watches: Vec<watches::Watch>,
    /// The highest revision that each subscriber has acknowledged.
    acknowledged: BTreeMap<String, u64>,
    /// The events of each revision, as first received by an unfiltered watch.
    events: BTreeMap<u64, Vec<Value>>,
    drains: Vec<watches::Drain>,
    callers: callers::CallerObservations,
    /// For each host with an agent: which nodes it can reach.
    hosts: BTreeMap<Host, callers::CallerObservations>,
    /// The requests sent for each write, keyed by [`Write::name`].
    sent: BTreeMap<String, writes::Sent>,
    /// The time at which paused nodes were last resumed.
    resumed: Duration,
    /// The start of the current calm period, if any. In a calm period, all nodes are healthy and no
    /// fault is active.
    calm_since: Option<Duration>,
    /// Extra response time that the checker allows when a client reads recent changes. Such a read
    /// may have to wait until the changes have been written to the history on disk.
    waits_for_history: Duration,
    /// The time at which each client job last succeeded.
    progress: BTreeMap<String, Duration>,
}

/// An entry of the committed log, and the state after applying it.
#[derive(Clone)]
struct Step {
    /// The entry's log id, and the resulting catalogue on the first node that applied the entry.
    /// `None` if this step is a cluster's initial state.
    applied: Option<(LogId, Catalog)>,
    time: Duration,
    write: Write,
    response: ModelResult,
    model: Model,
    /// The model's records after the entry. Shared with the previous step if they are unchanged.
    records: Arc<Records>,
}

/// The guarantees that clients have been given about a session's lifetime.
#[derive(Debug, Default)]
struct Lease {
    /// The time at which the last acknowledged heartbeat was sent.
    renewed: Option<Duration>,
    /// The time until which a client relies on the session being alive.
    relied_on: Duration,
    /// Whether the session's client continuously sends heartbeats to a majority of the nodes.
    is_steady: bool,
    /// The node that receives all of the session's heartbeats, if the client continuously sends
    /// them to a single node.
    loyal_to: Option<Host>,
    /// The time of the session's eviction, and its TTL at that time.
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

/// Returns the shortest real duration that a clock can measure as `span`, given the maximum clock
/// drift.
fn shortest(span: Duration) -> Duration {
    span.mul_f64(1.0 - DRIFT_PPM_MAX as f64 / 1e6)
}

impl Seen {
    fn generation(&self, revision: u64) -> usize {
        self.restores.partition_point(|restore| *restore <= revision)
    }

    /// Returns every record change that is newer than the given revision, together with the
    /// revision of the change.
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

    /// Returns whether `token` exists and has any grants (permissions) at `revision` or at a later
    /// revision.
    fn is_granted(&self, token: &str, revision: u64) -> bool {
        let mut since = self.log.range(revision..).map(|(_, it)| &it.model.tokens).peekable();
        since.peek().is_none() || since.any(|all| all.get(token).is_some_and(|it| it.has_grants))
    }
}

impl Seen {
    /// Returns whether a lock request was rejected or left the queue at any revision in the given
    /// range.
    ///
    /// Checking a single revision is not enough, for two reasons. First, when a client stops
    /// waiting, its response can come from a later revision than the one at which it left the
    /// queue. Second, another request from the same owner can cancel or replace the waiting
    /// request.
    fn was_lock_denied(
        &self,
        request: &Write,
        lock: &Lock,
        owner: &Owner,
        during: RangeInclusive<u64>,
    ) -> bool {
        let got = |step: &Step, response: ModelResult| {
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

    /// Returns the highest revision that any client may have seen.
    pub fn newest(&self) -> u64 {
        self.0.lock().newest
    }

    /// Returns the latest state of the model. Clients use it to build requests that refer to
    /// existing objects.
    pub fn model(&self) -> Model {
        self.0.lock().log.values().next_back().map(|step| step.model.clone()).unwrap_or_default()
    }

    /// Returns whether a node has exited because its disk is damaged and it found no leader to
    /// recover the data from.
    pub fn is_unfit(&self, node: Host) -> bool {
        self.0.lock().unfit.contains(&node)
    }

    pub fn is_too_old(&self, node: Host) -> bool {
        self.0.lock().too_old.contains(&node)
    }

    /// Returns the number of restores that preceded this revision.
    pub fn generation(&self, revision: u64) -> usize {
        self.0.lock().generation(revision)
    }

    /// Records that all nodes were lost, and that a new cluster starts from the backup taken at
    /// revision `backup`.
    pub fn restored(&self, backup: u64, grace: Option<Duration>) {
        let since_1970 = true_time().duration_since(SystemTime::UNIX_EPOCH).expect("it is later");
        let mut seen = self.0.lock();
        seen.restores.push(since_1970.as_micros() as u64);
        seen.backup = Some((backup, grace));
        seen.leaders.clear();
        seen.voting_disks.clear();
    }

    /// Checks that a response's revision is not older than any revision seen before the request was
    /// sent. `known` is the value that [`Self::newest`] returned at that time.
    pub fn responded(&self, request: &str, known: u64, revision: u64) {
        let mut seen = self.0.lock();
        let invariant = if seen.generation(known) < seen.restores.len() { "S15" } else { "S2" };
        assert!(revision >= known, "{invariant}: {request} got revision {revision} after {known}");
        seen.newest = seen.newest.max(revision);
    }

    /// Checks the response to a write against the model.
    ///
    /// `during` runs from the newest revision known when the request was sent to the revision in
    /// the response. The log entry at the response's revision must normally contain this write.
    /// However, a write that is rejected or changes nothing needs no log entry. In that case, the
    /// response only has to match the state at that revision.
    pub fn wrote(
        &self,
        write: &Write,
        token: Option<&str>,
        during: RangeInclusive<u64>,
        response: &ModelResult,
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
                seen.was_lock_denied(write, lock, by, during)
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
                // The token may have lost its grants after the node checked them.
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
                    idempotency: None,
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

    /// Checks the response to a transaction against the model, like [`Self::wrote`]. A transaction that
    /// fails or only reads needs no log entry.
    pub fn transacted(&self, operations: &[Operation], revision: u64, reply: &Reply) {
        let seen = self.0.lock();
        let step = seen.log.get(&revision);
        let step = step.unwrap_or_else(|| {
            panic!("S1: {operations:?} got revision {revision}, which no node has")
        });
        let model = &step.model;
        let is_logged = matches!(&step.write, Write::Transact(logged)
            if model.without_ended_sessions(logged) == model.without_ended_sessions(operations));
        let has_effect =
            matches!(reply, Reply::Found(_)) && operations.iter().any(|it| it.verb.is_write());
        assert!(
            (is_logged && step.response.as_ref() == Ok(reply))
                || (!has_effect && model.dry_run(operations) == *reply),
            "S30: {operations:?} got {reply:?} at revision {revision}, which has {:?} for {:?}",
            step.response,
            step.write
        );
    }

    /// Checks that a read returned the same records as the model has at the read's revision. Only
    /// records that match the `wanted` filter are compared.
    pub fn read(
        &self,
        request: &str,
        revision: u64,
        wanted: impl Fn(&Record) -> bool,
        found: &Records,
    ) {
        // A cluster's initial state is not known until the cluster has applied an entry.
        let Some(records) = self.records(revision) else { return };
        if let Some(wrong) = difference(&records, wanted, found) {
            panic!("S1: for {request} at revision {revision}, {wrong}");
        }
    }

    pub fn records(&self, revision: u64) -> Option<Arc<Records>> {
        Some(self.0.lock().log.get(&revision)?.records.clone())
    }

    /// Checks that a response listing changes is complete. Every record that matches the `wanted`
    /// filter and changed in the revision range `(after, upto]` must be in the set `found`.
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
            panic!("S10: {request} is missing the change of {record} at revision {revision}");
        }
    }

    /// Checks that a request served at `revision` was authorized. The check fails if the request's
    /// access token has no permissions at `revision` and none at any later revision.
    pub fn served(&self, request: &str, token: &str, revision: u64) {
        assert!(
            self.0.lock().is_granted(token, revision),
            "L6: {request} was served at revision {revision}, when the token {token} had no grant"
        );
    }

    /// Returns the expected state at the newest revision that any client may have seen, and the
    /// earliest time at which `session` can expire. A client that has received the latest response
    /// can rely on both values.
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

    /// Records that a heartbeat sent at time `sent` was acknowledged.
    pub fn renewed(&self, session: u64, sent: Duration) {
        self.promise(session, |lease| lease.renewed = lease.renewed.max(Some(sent)));
        let seen = &mut *self.0.lock();
        seen.passed.extend(seen.leases[&session].loyal_to.map(|node| (node, sent)));
    }

    /// Records an acknowledged heartbeat for an instance, by calling [`Self::renewed`] for the
    /// instance's session.
    ///
    /// Does nothing unless the instance had the same session before the request (at revision
    /// `known`) and at the time of the response (at revision `responded`).
    pub fn renewed_instance(&self, key: &Key, (known, responded): (u64, u64), sent: Duration) {
        let session_at = |at| Some(self.0.lock().log.get(&at)?.model.instances.get(key)?.session);
        let session = session_at(known).filter(|it| Some(*it) == session_at(responded.max(known)));
        session.inspect(|session| self.renewed(*session, sent));
    }

    /// Records that a client library assumes that the session will stay alive for the given
    /// duration, starting now.
    pub fn relies_on(&self, session: u64, span: Duration) {
        self.promise(session, |lease| lease.relied_on = now() + shortest(span));
    }

    /// Records that from now on, a session's heartbeats are sent to a majority of the nodes.
    pub fn is_steady(&self, session: u64) {
        self.promise(session, |lease| lease.is_steady = true);
    }

    /// Records that the client will send all heartbeats for `session` to `node`. Also records
    /// `sent` as the time at which the session was last renewed.
    pub fn is_loyal(&self, session: u64, node: Host, sent: Duration) {
        self.promise(session, |lease| {
            lease.loyal_to = Some(node);
            lease.renewed = Some(sent);
        });
    }

    /// Simulates a write to an external store that checks fencing tokens. A client calls this only
    /// while it is certain that it holds the lock or shard. A rejected token therefore means that
    /// there are two holders.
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

    /// Registers a job so that [`Self::idle_since`] reports it even if it never succeeds.
    pub fn expect_progress(&self, job: &str) {
        self.0.lock().progress.entry(job.into()).or_default();
    }

    /// Returns a job that has not succeeded since `time`, and the time of its last success.
    pub fn idle_since(&self, time: Duration) -> Option<(String, Duration)> {
        self.0.lock().progress.clone().into_iter().find(|(_, last)| *last < time)
    }
}
