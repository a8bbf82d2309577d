//! Estimates the work of a command before it is applied. The unit is a record, such as an instance or
//! a shard, whose change takes about 5 µs. `bench/largest.py` checks the estimates.

use super::{Catalog, Timer};
use crate::command::{BatchItem, Command, Register};
use crate::limits::SMALL_WORK_MAX;
use crate::names::{InstanceKey, LockKey, SessionId, ShardSetName};

/// The work of a command that may change any number of records.
const LARGE: usize = SMALL_WORK_MAX + 1;

/// The part of a ring that is copied in the time of one record, in bytes.
const RING_BYTES_PER_RECORD: usize = 4 * 1024;

impl Catalog {
    /// Returns the most records that a command may change in this state. Counts only until that is
    /// more than [`SMALL_WORK_MAX`].
    pub fn work_of(&self, command: &Command) -> usize {
        match command {
            Command::Register(c) => self.work_of_registration(c),
            Command::Patch(c) => self.work_of_change(&c.key),
            Command::PutOverride(c) => self.work_of_change(&c.key),
            Command::ClearOverride(c) => self.work_of_change(&c.key),
            Command::Deregister(c) => self.work_of_end(&c.key),
            Command::Batch(c) => sum(c.items.iter().map(|item| match item {
                BatchItem::Register(c) => self.work_of_registration(c),
                BatchItem::Deregister(c) => self.work_of_end(&c.key),
                BatchItem::Displace(c) => self.work_of_end(&c.key),
            })),
            Command::OpenSession(c) => 1 + self.work_of_renewal(c.resumes),
            Command::CloseSession(c) => self.work_of_session(c.session),
            Command::AcquireLock(c) => {
                let may_leave = !c.waits && self.lock_request_of(&c.by, &c.lock).is_some();
                let own = if may_leave { self.work_of_release(&c.lock) } else { 1 };
                own + self.work_of_renewal(Some(c.by.session))
            }
            Command::LeaveQueue(c) => self.work_of_release(&c.lock),
            Command::ReleaseLock(c) => self.work_of_release(&c.lock),
            Command::Release(c) => c.shards.len() + self.work_in_set(&c.set),
            Command::PutDocument(_) | Command::DeleteDocument(_) => 1,
            Command::PutApp(c) if !c.policy.metrics => 1,
            // The others are rare.
            _ => LARGE,
        }
    }

    /// Like [`Self::work_of`], for the timers that an entry with this cluster time fires.
    pub fn work_of_timers(&self, cluster_ms: u64) -> usize {
        let is_due = |(when, _): &&(u64, Timer)| *when <= cluster_ms.max(self.clock.cluster_ms);
        if self.due.get_min().filter(is_due).is_none() {
            return 0;
        }
        let work =
            |timer: &Timer| if matches!(timer, Timer::CachedResponse(..)) { 1 } else { LARGE };
        sum(self.due.iter().take_while(is_due).map(|(_, timer)| work(timer)))
    }

    fn work_of_registration(&self, c: &Register) -> usize {
        // The lookup of the instance is left out where it cannot matter.
        let live = (!self.suspects.is_empty()).then(|| self.instance(&c.key)).flatten();
        self.work_of_end(&c.key) + self.work_of_renewal(c.session.or(live.map(|it| it.session)))
    }

    fn work_of_change(&self, key: &InstanceKey) -> usize {
        let of_ring = self.ring(&key.app).map_or(0, |it| it.memory_bytes() / RING_BYTES_PER_RECORD);
        let sets = self.sets_that(|config| config.covers(&key.app) || config.workers == key.app);
        1 + of_ring + sum(sets.iter().map(|set| self.work_in_set(set)))
    }

    /// A worker that ends gives up all its shards.
    fn work_of_end(&self, key: &InstanceKey) -> usize {
        let sets = self.sets_that(|config| config.workers == key.app);
        let shares = sets.iter().filter_map(|set| Some(self.shard_set(set)?.table.share(&key.id)));
        self.work_of_change(key) + sum(shares.map(|share| share.held + share.incoming))
    }

    /// Each change of a set counts the shards of its suspects.
    fn work_in_set(&self, set: &ShardSetName) -> usize {
        1 + self.shard_set(set).map_or(0, |set| set.table.suspect_count())
    }

    /// A suspect session that is renewed changes the state of all its instances.
    fn work_of_renewal(&self, session: Option<SessionId>) -> usize {
        session.filter(|it| self.suspects.contains(it)).map_or(0, |it| self.work_of_session(it))
    }

    fn work_of_session(&self, session: SessionId) -> usize {
        let instances = self.instances_of_session(session).map(|key| self.work_of_end(&key));
        let locks = self.lock_requests_of(session).map(|(lock, _)| self.work_of_release(lock));
        1 + sum(instances.chain(locks))
    }

    /// All waiters may get a lock together.
    fn work_of_release(&self, lock: &LockKey) -> usize {
        self.lock(lock).map_or(1, |queue| queue.len())
    }
}

fn sum(mut works: impl Iterator<Item = usize>) -> usize {
    works.try_fold(0, |sum, work| Some(sum + work).filter(|sum| *sum < LARGE)).unwrap_or(LARGE)
}
