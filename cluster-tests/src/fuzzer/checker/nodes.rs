//! Checks invariants each time a simulated node reports an action, such as granting a vote.

use std::any::Any;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use roster_probes::limit;
use roster_registry::binary::Binary;
use roster_registry::catalog::{Catalog, State};
use roster_registry::command::Command;
use roster_registry::limits::{
    IDEMPOTENCY_BYTES_MAX, LOCK_REQUESTS_MAX, SESSION_ATTACHMENTS_MAX, TIMERS_PER_ENTRY_MAX,
};
use roster_registry::names::InstanceKey;
use roster_registry::shards::{Shard, Step as ShardStep};
use roster_server::observed::Observed;
use roster_storage::disk::Applied;
use roster_storage::raft_types::{EntryPayload, LogId, StoredMembership};
use roster_wire::error::Code;
use simulator::{Host, log, now};

use super::{Checker, Seen, Step, shortest, translate};
use crate::fuzzer::model::{Entry, Limits, Model, Reply, Write, difference};
use crate::simulation::{Disk, TooOld, Unfit, voting_disks};

/// Maximum time between two responses from a node. After a longer gap, the checker assumes that the
/// leader has lost contact with the node.
const CONTACT_GAP_MAX: Duration = Duration::from_millis(400);

/// How long sessions are protected from expiry when a node stops serving heartbeats (rule 5 in
/// ARCHITECTURE.md).
const EXCUSED_FOR: Duration = Duration::from_secs(60);

impl Checker {
    /// Handles an event that the current process reported with `observe!`.
    pub fn observe(&self, event: &dyn Any) {
        let node = simulator::host();
        let mut seen = self.0.lock();
        if let Some(applied) = event.downcast_ref() {
            seen.applied(node, applied);
        } else if let Some(step) = event.downcast_ref() {
            seen.observed(node, step);
        } else if let Some(disk) = event.downcast_ref::<Disk>() {
            seen.disks.insert(node, disk.clone());
            seen.unfit.remove(&node);
            seen.too_old.remove(&node);
            seen.applied.remove(&node);
            seen.contacts.retain(|(_, called), _| *called != node);
        } else if event.is::<Unfit>() {
            seen.unfit.insert(node);
        } else if event.is::<TooOld>() {
            seen.too_old.insert(node);
        }
    }
}

impl Seen {
    fn observed(&mut self, node: Host, step: &Observed) {
        let disk = &self.disks[&node];
        match *step {
            Observed::Acknowledges { vote, upto } => {
                assert!(
                    disk.has_vote(vote),
                    "S7: node {node} accepted {vote} before syncing it to disk"
                );
                let unsynced = upto.filter(|upto| disk.has_unsynced(*upto));
                assert_eq!(
                    unsynced, None,
                    "S7: node {node} acknowledges an entry that it has not synced"
                );
            }
            Observed::Grants(vote) => {
                assert!(
                    disk.has_vote(vote),
                    "S7: node {node} granted {vote} before syncing it to disk"
                );
            }
            Observed::KnowsLeader { leader, term } => {
                let first = *self.leaders.entry(term).or_insert(leader);
                assert_eq!(first, leader, "S14: node {node} saw a second leader in term {term}");
            }
            Observed::UsesDisk(ref id) => drop(self.disk_ids.insert(node, id.clone())),
            // The initial voters are not known until the cluster has applied an entry.
            Observed::Stands if self.voting_disks.is_empty() => {}
            Observed::Stands => {
                let id = &self.disk_ids[&node];
                if !self.voting_disks.contains(id) {
                    self.voting_disks.extend(disk.voting_disks());
                }
                let is_voter = self.voting_disks.contains(id);
                assert!(
                    is_voter,
                    "S14: node {node} stands for election, but {id} was never a voter"
                );
            }
            Observed::Hears(called) => {
                let (since, last) = self.contacts.entry((node, called)).or_insert((now(), now()));
                *since = if now() > *last + CONTACT_GAP_MAX { now() } else { *since };
                *last = now();
            }
            Observed::OpensLeases { term } => drop(self.leases_opened.insert(term, now())),
            Observed::PassesOn(ref commands) => self.passes_on(commands),
            Observed::Appends(ref commands) => commands.iter().for_each(|it| self.appends(it)),
            Observed::IsDismissed { is_outdated: true } => disk.condemn_log(),
            Observed::IsDismissed { is_outdated: false } => {}
        }
    }

    fn applied(&mut self, node: Host, applied: &Applied) {
        let id = applied.entry.log_id;
        let catalog = &applied.state.version.catalog;
        let cluster_version = catalog.clock().cluster_version;
        let binary = Binary::this();
        assert!(
            cluster_version <= binary.cluster_version,
            "S24: node {node} applies cluster version {cluster_version} with {binary}"
        );
        // Skip verification if the node applies a known entry to a state that was already checked.
        let follows = self.applied.insert(node, id.index) == Some(id.index - 1);
        let is_new = !follows || !self.log.contains_key(&id.index);
        if is_new && let Err(why) = catalog.verify() {
            panic!("S8: the state of node {node} is inconsistent at revision {}: {why}", id.index);
        }
        let Some((first_id, first)) = self.log.get(&id.index).and_then(|it| it.applied.as_ref())
        else {
            return self.committed(node, applied);
        };
        assert_eq!(*first_id, id, "S1: node {node} applies a different entry than other nodes");
        if first.state_hash() != catalog.state_hash() {
            let records =
                |it: &Catalog| BTreeSet::from_iter(it.records().map(|it| format!("{it:?}")));
            let ours = records(catalog);
            let others = records(first);
            let more = ours.difference(&others).next();
            let fewer = others.difference(&ours).next();
            panic!(
                "S9: at revision {}, node {node} has {more:?}, and another node {fewer:?}",
                id.index
            );
        }
    }

    /// Checks an entry that no node has applied before.
    fn committed(&mut self, node: Host, Applied { entry, outcome, state }: &Applied) {
        let id = entry.log_id;
        let revision = entry.log_id.index;
        let catalog = &state.version.catalog;
        self.check_quorum(node, id, &state.membership);
        self.voting_disks.extend(voting_disks(&state.membership));

        let before = self.step_before(revision, catalog).clone();
        let mut step = Step { applied: Some((id, catalog.clone())), time: now(), ..before.clone() };
        step.model.revision = revision;
        step.write = Write::Other;
        step.response = Ok(Reply::Done);
        let mut command = None;
        if let EntryPayload::Normal(proposal) = &entry.payload {
            let command = command.insert(proposal.command.decode().expect("it was applied"));
            let mut entry = translate::entry(id, proposal, command);
            let response = translate::result(&outcome.result);
            match &entry.write {
                Write::Other => log(format!("revision {revision}: {command:?}")),
                write => {
                    log(format!(
                        "revision {revision}: {write:?} by {:?}: {response:?}",
                        entry.author
                    ));
                }
            }
            // The token's secret may also have been rotated while the write was in flight. The
            // model does not track secrets.
            let changed = entry
                .author
                .as_ref()
                .and_then(|it| Some(before.model.tokens.get(&it.name)?.changed > it.known_at));
            if changed == Some(true) && response == Err(Code::Unauthenticated) {
                entry.write = Write::Other;
                entry.idempotency = None;
            }
            if limit!(TIMERS_PER_ENTRY_MAX) < TIMERS_PER_ENTRY_MAX {
                entry.postponed = translate::with_expiring_override(catalog);
            }
            step.model
                .expire_responses(entry.time_ms, |it| translate::has_cached_response(catalog, it));
            let write = translate::within_bytes(&entry.write, &outcome.result);
            let expected = step.model.apply(&Entry { write, ..entry.clone() });
            assert!(
                entry.write == Write::Other || expected == (outcome.revision.0, response.clone()),
                "S1: revision {revision}, {:?}, returned {response:?} at {}, expected {expected:?}",
                entry.write,
                outcome.revision
            );
            if !matches!(response, Err(_) | Ok(Reply::FailedAt(_))) {
                self.took_effect(&entry, &before.model, &step.model);
            }
            step.write = entry.write;
            step.response = response;
        }
        let records = step.model.records();
        if let Some(wrong) = difference(&records, |_| true, &translate::records(catalog)) {
            panic!("S1: after revision {revision}, {wrong}");
        }
        assert_eq!(
            catalog.grace_left_ms(),
            step.model.grace_left_ms(),
            "S17: the grace period (left) at revision {revision} differs from the model's"
        );
        if records != *step.records {
            step.records = Arc::new(records);
        }
        if let Some((_, earlier)) = &before.applied {
            check_assignments(earlier, catalog, revision, command.as_ref());
        }
        self.log.insert(revision, step);
        self.newest = self.newest.max(revision);
    }

    /// Checks that a quorum of the voters has synced the entry `id`, which `node` applies (invariant
    /// S7). `applied` is the membership at that entry.
    fn check_quorum(&self, node: Host, id: LogId, applied: &StoredMembership) {
        let synced = self.disks.iter().filter(|(_, disk)| disk.has_ever_synced(id));
        let synced = BTreeSet::from_iter(synced.map(|(node, _)| *node));
        let is_quorum = |stored: &StoredMembership| {
            let configs = stored.membership().get_joint_config();
            configs.iter().all(|voters| voters.intersection(&synced).count() > voters.len() / 2)
        };
        // A membership takes effect when it is appended, so the leader may have committed the entry
        // with a quorum of a membership that follows it in the log.
        let mut later = self.disks.values().flat_map(|disk| disk.memberships_after(id));
        assert!(
            is_quorum(applied) || later.any(|membership| is_quorum(&membership)),
            "S7: node {node} applies revision {}, which only the nodes {synced:?} have synced; \
             the voters are {:?}",
            id.index,
            applied.membership().get_joint_config()
        );
    }

    /// Returns the step (a log entry and the resulting state) that precedes `revision`. If
    /// `revision` is the cluster's first entry, creates a step for the initial state and returns
    /// that step.
    fn step_before(&mut self, revision: u64, catalog: &Catalog) -> &Step {
        let began_after = catalog.clock().began_after.0;
        if revision == began_after + 1 {
            let limits = Limits {
                session_attachments: limit!(SESSION_ATTACHMENTS_MAX),
                lock_requests: limit!(LOCK_REQUESTS_MAX),
                keeps_one_response: limit!(IDEMPOTENCY_BYTES_MAX) < IDEMPOTENCY_BYTES_MAX,
            };
            let model = match self.backup {
                Some((backup, grace)) => {
                    let first = *self.log.keys().next().expect("there was a cluster");
                    check_renumbered(catalog, first..began_after);
                    let grace_ms = grace.map(|it| it.as_millis() as u64);
                    self.log[&backup].model.restored(began_after, grace_ms)
                }
                None => Model::new(began_after, limits),
            };
            let records = model.records().into();
            let write = Write::Other;
            let response = Ok(Reply::Done);
            self.log.insert(
                began_after,
                Step { applied: None, time: now(), write, response, model, records },
            );
        }
        let before = self.log.get(&(revision - 1));
        before.unwrap_or_else(|| {
            panic!("S8: revision {revision} is applied before the previous revision")
        })
    }

    fn took_effect(&mut self, entry: &Entry, before: &Model, after: &Model) {
        let revision = entry.revision;
        self.count_effect(&entry.write.name(), revision);
        let Write::Evict { sessions, .. } = &entry.write else { return };
        for (number, _) in
            sessions.iter().filter(|(number, _)| !after.sessions.contains_key(number))
        {
            let Some(session) = before.sessions.get(number) else { continue };
            let ttl = Duration::from_millis(session.ttl_ms);
            let touched = self.log[&session.touched].time;
            let opened = self.leases_opened[&entry.term];
            let evicted = format!("session {number} is evicted at revision {revision}");
            assert!(!ttl.is_zero(), "S4: the persistent {evicted}");
            assert!(
                now() >= touched + shortest(ttl),
                "S4: {evicted}, within {ttl:?} of its touch at {touched:?}"
            );
            assert!(
                now() >= opened + shortest(ttl + self.leader_lease),
                "S4: {evicted}, by a leader since {opened:?}"
            );
            let lease = self.leases.entry(*number).or_default();
            lease.evicted = Some((now(), ttl));
            lease.check(*number);
            if let Some((node, renewed)) = lease.loyal_to.zip(lease.renewed) {
                let leader = self.leaders[&entry.term];
                let counts_from = renewed.max(opened);
                let contact = self.contacts.get(&(leader, node));
                let is_in_contact = contact.is_some_and(|(since, last)| {
                    *since <= counts_from && now() <= *last + CONTACT_GAP_MAX
                });
                let passed = self.passed.get(&node).copied().unwrap_or_default();
                assert!(
                    !(node == leader || is_in_contact) || now() > passed + EXCUSED_FOR,
                    "rule 5: {evicted}, although its client kept sending heartbeats to node {node}"
                );
            }
        }
    }
}

/// Checks that a restored state contains no revision, session id, epoch or fencing token from an
/// earlier cluster (invariant S15). The check searches each record for any number in the range
/// `earlier`. Unrelated numbers do not match, because the range holds very large values: timestamps
/// in microseconds since 1970.
fn check_renumbered(catalog: &Catalog, earlier: Range<u64>) {
    for record in catalog.records().map(|it| format!("{it:?}")) {
        let mut numbers = record.split(|c: char| !c.is_ascii_digit()).flat_map(str::parse::<u64>);
        let old = numbers.find(|number| earlier.contains(number));
        assert_eq!(old, None, "S15: a number from an earlier cluster appears in {record}");
    }
}

/// Checks that a log entry changed the rings and shard assignments only in permitted ways
/// (invariants S11 and S17).
fn check_assignments(before: &Catalog, after: &Catalog, revision: u64, command: Option<&Command>) {
    for (name, app) in after.apps_after(None) {
        if let (Some(old), Some(new)) = (before.ring(name), &app.ring) {
            let has_epoch = old == new || new.epoch().0 == revision;
            assert!(
                has_epoch,
                "S11: the ring of {name} changes at revision {revision}, but has epoch {}",
                new.epoch()
            );
        }
    }
    for (name, set) in after.shard_sets() {
        let Some(old_set) = before.shard_set(name) else { continue };
        let worker = |id| InstanceKey::new(set.record.config.workers.clone(), Clone::clone(id));
        for id in
            BTreeSet::from_iter(old_set.table.shards().chain(set.table.shards()).map(|(id, _)| id))
        {
            let [old_record, new_record] = [&old_set.table, &set.table].map(|it| it.shard(id));
            let [old, new] = [old_record, new_record].map(|record| {
                record.and_then(|it| Some((worker(it.holder.as_ref()?), it.fencing_token)))
            });
            if old == new {
                assert!(
                    !is_revoked_early(old_record, new_record, command),
                    "S11: shard {id} is revoked at revision {revision}, before its next worker is ready"
                );
                continue;
            }
            let passes =
                format!("shard {id} passes from {old:?} to {new:?} at revision {revision}");
            assert_eq!(set.record.epoch.0, revision, "S11: {passes} without a new epoch");
            if let Some((holder, token)) = &old {
                let incarnation = |it: &Catalog| it.instance(holder).map(|live| live.incarnation);
                let is_released = matches!(command, Some(Command::Release(c)) if c.shards.contains(&(id.clone(), *token)));
                let timeout_ms = set.table.settings().release_timeout_ms;
                let handover =
                    old_record.filter(|it| it.is_revoking()).and_then(|it| it.handover.as_ref());
                let is_late = timeout_ms.zip(handover).is_some_and(|(timeout_ms, handover)| {
                    handover.since_ms + timeout_ms <= after.clock().cluster_ms
                });
                assert!(
                    is_released || is_late || incarnation(before) != incarnation(after),
                    "S11: {passes} without a release"
                );
            }
            if let Some((holder, token)) = &new {
                let is_up =
                    after.instance(holder).is_some() && after.state_of(holder) != State::Suspect;
                let incoming = old_record.and_then(Shard::incoming);
                let was_told = incoming
                    .is_some_and(|(next, it)| (next, it.fencing_token) == (&holder.id, *token));
                let has_risen = old.as_ref().is_none_or(|(_, old_token)| old_token < token);
                assert!(
                    is_up && has_risen && (token.0 == revision || was_told),
                    "S11: {passes}, but that holder is suspect or gone, or its token is old"
                );
                assert_eq!(after.grace_left_ms(), None, "S17: {passes}");
            }
        }
    }
}

/// Returns true if a log entry tells a holder to stop, although the next worker was to become ready
/// first, and has not reported that.
fn is_revoked_early(old: Option<&Shard>, new: Option<&Shard>, command: Option<&Command>) -> bool {
    let (Some(old), Some(new)) = (old, new) else { return false };
    let was_reported = matches!(command, Some(Command::ReadyShards(_)))
        || old.handover.as_ref().is_some_and(|it| matches!(it.step, ShardStep::ReadyAt(_)));
    !old.is_revoking() && new.is_revoking() && new.incoming().is_some() && !was_reported
}
