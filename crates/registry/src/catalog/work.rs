//! Estimates the work of a command before it is applied. Work is measured in changed records, such
//! as instances or shards; changing one record takes about 5 µs. `bench/largest.py` checks the
//! estimates.

use super::{Catalog, Instance, Session, Timer};
use crate::command::{BatchItem, ClearOverride, Command, PutOverride, Register};
use crate::kv::{Hold, KeyFilter, KeyOperation, KeyRange, PutKey};
use crate::limits::{LARGE_WORK, TRANSACTION_RESULT_BYTES_MAX, TTL_MS_PERSISTENT};
use crate::lock::{LockOwner, LockRequest};
use crate::names::{InstanceKey, KeyName, LockKey, SessionId, ShardSetName};

/// Storing this many bytes costs as much as changing one record.
const BYTES_PER_RECORD: usize = 2 * 1024;
/// Used to estimate the work of applying a command. Copying this many bytes of a hash ring counts
/// as changing one record.
const RING_BYTES_PER_RECORD: usize = 4 * 1024;
/// Used to estimate the work of applying a command. Reassigning this many slots of a hash ring
/// counts as changing one record.
const SLOTS_PER_RECORD: usize = 32;
/// Used to estimate the cost of a command. Scanning this many lock holders counts as changing one
/// record.
const HOLDERS_PER_RECORD: usize = 64;
/// Checking a disruption budget reads the app's overrides. Reading this many counts as changing one
/// record.
const OVERRIDES_PER_RECORD: usize = 16;

impl Catalog {
    /// Returns an upper bound on the number of records that `command` would change in the current
    /// state. Stops counting once the result reaches [`LARGE_WORK`].
    pub fn work_of(&self, command: &Command) -> usize {
        match command {
            Command::Register(c) => self.work_of_registration(c),
            Command::Patch(c) => {
                let live = self.instance(&c.key).map(|live| &live.profile);
                let bytes = live.map_or(0, |it| it.memory_bytes())
                    + c.payload.as_ref().map_or(0, |it| it.len());
                let may_move = c.weight.is_some() || c.health.is_some();
                let of_ring = if may_move { self.work_on_ring(&c.key, c.weight) } else { 0 };
                bytes / BYTES_PER_RECORD + of_ring + self.work_of_change(&c.key)
            }
            Command::PutOverride(PutOverride { key, .. }) => {
                self.work_of_change(key) + self.work_on_ring(key, None) + self.work_of_budget(key)
            }
            Command::ClearOverride(ClearOverride { key, .. }) => {
                self.work_of_change(key) + self.work_on_ring(key, None)
            }
            Command::Deregister(c) => self.work_of_end(&c.key),
            Command::Batch(c) => sum(c.items.iter().map(|item| match item {
                BatchItem::Register(c) => self.work_of_registration(c),
                BatchItem::Deregister(c) => self.work_of_end(&c.key),
                BatchItem::Displace(c) => self.work_of_end(&c.key),
            })),
            Command::OpenSession(c) => {
                let of_dependents = c.resumes.map_or(0, |agent| self.work_of_dependents(agent));
                1 + self.work_of_renewal(c.resumes) + of_dependents
            }
            Command::CloseSession(c) => self.work_of_session(c.session),
            Command::AcquireLock(c) => {
                let own = if c.waits { 1 } else { self.work_of_leaving(&c.by, &c.lock) };
                own + self.work_of_renewal(Some(c.by.session))
            }
            Command::LeaveQueue(c) => self.work_of_leaving(&c.by, &c.lock),
            Command::ReleaseLock(c) => self.lock(&c.lock).map_or(1, |queue| {
                let searched = if c.by.is_none() { queue.holding() } else { 0 };
                1 + searched / HOLDERS_PER_RECORD + queue.waiting_to_share()
            }),
            Command::Release(c) => c.shards.len() + self.work_in_set(&c.set),
            Command::ReadyShards(c) => c.shards.len() + self.work_in_set(&c.set),
            Command::SetCosts(c) => c.costs.len() + self.work_in_set(&c.set),
            Command::PutDocument(c) => 1 + c.value.len() / BYTES_PER_RECORD,
            Command::DeleteDocument(_) | Command::ForgetHost(_) => 1,
            Command::RegisterHost(c) => 1 + c.external.bytes() / BYTES_PER_RECORD,
            Command::Transact(c) => {
                let reads = c.operations.iter().any(|it| matches!(it, KeyOperation::Get(_)));
                let of_result =
                    if reads { TRANSACTION_RESULT_BYTES_MAX / BYTES_PER_RECORD } else { 0 };
                of_result + sum(c.operations.iter().map(|it| self.work_of_key_operation(it)))
            }
            Command::PutApp(c) if !c.policy.metrics => 1,
            // All other commands are rare, so they are simply treated as large.
            _ => LARGE_WORK,
        }
    }

    /// Estimates how many records would change if all timers that are due at `cluster_ms` fired.
    /// See [`Self::work_of`].
    pub fn work_of_timers(&self, cluster_ms: u64) -> usize {
        let is_due = |(when, _): &&(u64, Timer)| *when <= cluster_ms.max(self.clock.cluster_ms);
        if self.due.get_min().filter(is_due).is_none() {
            return 0;
        }
        let work = |timer: &Timer| match timer {
            Timer::CachedResponse(..) | Timer::Host(_) | Timer::LockDelay(_) => 1,
            _ => LARGE_WORK,
        };
        sum(self.due.iter().take_while(is_due).map(|(_, timer)| work(timer)))
    }

    fn work_of_registration(&self, c: &Register) -> usize {
        let live = self.instance(&c.key);
        let is_updated_in_place = |live: &Instance| {
            let is_persistent = self.session(live.session).is_some_and(Session::is_persistent);
            !c.takeover
                && !self.is_restored(live)
                && c.session.is_none_or(|named| named == live.session)
                && is_persistent == (c.ttl_ms == Some(TTL_MS_PERSISTENT))
        };
        let stays_on_ring = |live: &Instance| {
            (live.profile.weight(), live.profile.health())
                == (c.profile.weight(), c.profile.health())
                && !self.is_move(live, &c.profile)
        };
        let of_ring = || self.work_on_ring(&c.key, Some(c.profile.weight()));
        let own = match live {
            Some(live) if !is_updated_in_place(live) => self.work_of_end(&c.key) + of_ring(),
            Some(live) if stays_on_ring(live) => self.work_of_change(&c.key),
            Some(_) | None => self.work_of_change(&c.key) + of_ring(),
        };
        let of_session = self.work_of_renewal(c.session.or(live.map(|it| it.session)));
        own + of_session + c.profile.memory_bytes() / BYTES_PER_RECORD
    }

    fn work_of_change(&self, key: &InstanceKey) -> usize {
        let live = self.instance(key).filter(|_| !self.sessions_with_options.is_empty());
        let of_dependents = live.map_or(0, |live| self.work_of_dependents(live.session));
        1 + of_dependents + sum(self.sets_of(&key.app).map(|(set, _)| self.work_in_set(set)))
    }

    /// Estimates the work of ending all sessions that may depend on an agent's session.
    fn work_of_dependents(&self, agent: SessionId) -> usize {
        sum(self.dependents_of(agent).map(|session| 1 + self.work_of_held_keys(session)))
    }

    fn work_of_held_keys(&self, session: SessionId) -> usize {
        sum(self.keys_held_by(session).map(|key| self.work_of_key(key)))
    }

    /// Estimates the work of replacing or removing a key, whose old value has to be hashed.
    fn work_of_key(&self, key: &KeyName) -> usize {
        1 + self.key(key).map_or(0, |entry| entry.value.0.len() / BYTES_PER_RECORD)
    }

    fn work_of_key_operation(&self, operation: &KeyOperation) -> usize {
        match operation {
            KeyOperation::Get(_)
            | KeyOperation::Check { .. }
            | KeyOperation::CheckHolder { .. } => 1,
            KeyOperation::Put(PutKey { key, value, hold, .. }) => {
                let renewed = if let Hold::Acquire(session) = hold { Some(*session) } else { None };
                self.work_of_key(key)
                    + value.0.len() / BYTES_PER_RECORD
                    + self.work_of_renewal(renewed)
            }
            KeyOperation::Delete { key, .. } => self.work_of_key(key),
            KeyOperation::DeletePrefix(prefix) => {
                let all = KeyFilter::all(KeyRange::Prefix(prefix.clone()));
                1 + sum(self.keys_after(&all, None).map(|(key, _)| self.work_of_key(key)))
            }
        }
    }

    fn work_of_budget(&self, key: &InstanceKey) -> usize {
        let budget = self.app(&key.app).and_then(|app| app.record.policy.min_available);
        let overrides = self.overrides_of(&key.app).take(LARGE_WORK * OVERRIDES_PER_RECORD);
        budget.map_or(0, |_| overrides.count() / OVERRIDES_PER_RECORD)
    }

    /// Estimates the cost of updating the app's hash ring. The ring is copied whenever an instance
    /// joins, leaves or gets a new weight.
    fn work_on_ring(&self, key: &InstanceKey, weight: Option<u16>) -> usize {
        let Some(ring) = self.ring(&key.app) else { return 0 };
        let slots = self.instance(key).map(|live| live.profile.weight()).max(weight).unwrap_or(0);
        ring.memory_bytes() / RING_BYTES_PER_RECORD + usize::from(slots) / SLOTS_PER_RECORD
    }

    /// Estimates the work of removing an instance. If it is a worker, this includes releasing all
    /// its shards.
    fn work_of_end(&self, key: &InstanceKey) -> usize {
        let shares = self.sets_with_workers(&key.app).map(|(_, set)| set.table.share(&key.id));
        let of_shards = sum(shares.map(|share| share.held + share.incoming));
        self.work_of_change(key) + self.work_on_ring(key, None) + of_shards
    }

    /// Estimates the cost of applying one change to a shard set. The cost grows with the number of
    /// suspect workers (expired but not evicted yet), because their shards are recounted after
    /// every change, and with the number of failing workers, which are hashed together.
    fn work_in_set(&self, set: &ShardSetName) -> usize {
        1 + self
            .shard_set(set)
            .map_or(0, |set| set.table.suspect_count() + set.table.worker_failures().len())
    }

    /// Estimates how many records change when a session is renewed. The result is zero unless the
    /// session is suspect (expired, but not evicted yet). Renewing a suspect session changes the
    /// state of all its instances.
    fn work_of_renewal(&self, session: Option<SessionId>) -> usize {
        session.filter(|it| self.suspects.contains(it)).map_or(0, |it| self.work_of_session(it))
    }

    fn work_of_session(&self, session: SessionId) -> usize {
        let instances = self.instances_of_session(session).map(|key| self.work_of_end(&key));
        let locks = self.lock_requests_of(session).map(|(lock, it)| self.work_of_exit(lock, it));
        let others = [self.work_of_held_keys(session), self.work_of_dependents(session)];
        1 + sum(instances.chain(locks).chain(others))
    }

    fn work_of_leaving(&self, by: &LockOwner, lock: &LockKey) -> usize {
        self.lock_request_of(by, lock).map_or(1, |it| self.work_of_exit(lock, it))
    }

    /// Estimates how many records change when a request is removed from a lock's queue.
    ///
    /// Removing a shared request that is still waiting unblocks no other request. For any other
    /// request, the estimate assumes the worst case: all waiting shared requests acquire the lock.
    fn work_of_exit(&self, lock: &LockKey, leaving: &LockRequest) -> usize {
        let queue = self.lock(lock).filter(|_| !leaving.waits_to_share());
        1 + queue.map_or(0, |queue| queue.waiting_to_share())
    }
}

fn sum(mut works: impl Iterator<Item = usize>) -> usize {
    works
        .try_fold(0, |sum, work| Some(sum + work).filter(|sum| *sum < LARGE_WORK))
        .unwrap_or(LARGE_WORK)
}
