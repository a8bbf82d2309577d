//! Simulates workers that learn of changes late, whose messages arrive late, twice or never, and
//! that die. Two workers never work on the same shard, provided that each stops its work before it
//! releases the shard and before it is declared dead.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;
use roster_registry::names::{InstanceId, Revision, ShardId};
use roster_registry::shards::{Departure, ShardTable, Worker};

use super::actions::{Op, decision, some_worker, up, worker};

/// An event in the cluster or at a worker.
#[derive(Clone, Debug)]
enum Action {
    /// A worker starts, or the properties of a running one change.
    Start(InstanceId, Worker),
    /// A worker stops all work permanently, as it does when its lease expires.
    Die(InstanceId),
    /// The cluster removes a worker that has stopped.
    Declare(InstanceId),
    Decide(Op),
    /// A worker sees the state as it was this many entries ago, unless it already knows a newer
    /// one.
    Learn(InstanceId, usize),
    /// The message with this index arrives. If the flag is true, it arrives again later.
    Deliver(usize, bool),
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        2 => up().prop_filter_map("a start", |op| match op {
            Op::Up(id, worker) => Some(Action::Start(id, worker)),
            _ => None,
        }),
        1 => some_worker().prop_map(Action::Die),
        1 => some_worker().prop_map(Action::Declare),
        6 => decision().prop_map(Action::Decide),
        8 => (some_worker(), 0..4_usize).prop_map(|(id, lag)| Action::Learn(id, lag)),
        4 => (0..8_usize, any::<bool>()).prop_map(|(n, again)| Action::Deliver(n, again)),
    ]
}

/// The state of a worker process.
#[derive(Debug)]
struct Process {
    /// The index in `World::versions` of the newest state that the worker knows.
    seen: usize,
    active: BTreeMap<ShardId, Revision>,
    /// The shards that the worker has released, each with its fencing token. The worker must not
    /// resume work under such a token, because its release message may still be in flight.
    released: BTreeSet<(ShardId, Revision)>,
}

#[derive(Debug)]
struct Message {
    from: InstanceId,
    released: Vec<(ShardId, Revision)>,
}

#[derive(Default)]
struct World {
    table: ShardTable,
    /// The state after each log entry.
    versions: Vec<ShardTable>,
    running: BTreeMap<InstanceId, Process>,
    in_flight: Vec<Message>,
}

impl World {
    fn entry(&mut self, change: impl FnOnce(&mut ShardTable, Revision)) {
        let at = Revision(self.versions.len() as u64 + 1);
        change(&mut self.table, at);
        self.table.finish(at);
        self.versions.push(self.table.clone());
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::Start(id, worker) => self.start(id, worker),
            Action::Die(id) => {
                self.running.remove(&id);
            }
            Action::Declare(id) if !self.running.contains_key(&id) => {
                self.entry(|table, at| table.remove_worker(at, &id, Departure::Left));
            }
            Action::Declare(_) => {}
            Action::Decide(op) => self.entry(|table, at| op.apply_op(table, at)),
            Action::Learn(id, lag) => self.learn(&id, lag),
            Action::Deliver(n, again) => self.deliver(n, again),
        }
    }

    /// Starts a worker. The id of a stopped worker can be reused only after the cluster has removed
    /// that worker.
    fn start(&mut self, id: InstanceId, worker: Worker) {
        if self.running.contains_key(&id) == self.table.worker(&id).is_some() {
            self.entry(|table, _| table.put_worker(&id, worker));
            let seen = self.versions.len() - 1;
            self.running.entry(id).or_insert(Process {
                seen,
                active: BTreeMap::new(),
                released: BTreeSet::new(),
            });
        }
    }

    fn learn(&mut self, id: &InstanceId, lag: usize) {
        let Some(process) = self.running.get_mut(id) else { return };
        process.seen = process.seen.max(self.versions.len().saturating_sub(1 + lag));
        let released = process.apply_version(id, &self.versions[process.seen]);
        if !released.is_empty() {
            self.in_flight.push(Message { from: id.clone(), released });
        }
    }

    fn deliver(&mut self, n: usize, again: bool) {
        if self.in_flight.is_empty() {
            return;
        }
        let message = self.in_flight.remove(n % self.in_flight.len());
        self.entry(|table, at| {
            for (shard, fencing_token) in &message.released {
                let _ = table.release(at, Some(&message.from), shard, *fencing_token, None);
            }
        });
        if again {
            self.in_flight.push(message);
        }
    }

    /// Checks that every worker that works on a shard is its holder, with the current fencing
    /// token.
    fn check(&self) -> Result<(), TestCaseError> {
        let mut active = BTreeMap::new();
        for (id, process) in &self.running {
            for (shard, fencing_token) in &process.active {
                let other = active.insert(shard, id);
                prop_assert_eq!(other, None, "{} and another act on {}", id, shard);
                let record = self.table.shard(shard);
                let holds = record.is_some_and(|r| {
                    r.holder.as_ref() == Some(id) && r.fencing_token == *fencing_token
                });
                prop_assert!(holds, "{id} acts on {shard} under {fencing_token}, but {record:?}");
            }
        }
        Ok(())
    }
}

impl Process {
    /// Applies a version of the state to a worker, and returns the shards that it releases.
    fn apply_version(&mut self, id: &InstanceId, version: &ShardTable) -> Vec<(ShardId, Revision)> {
        let mut active = BTreeMap::new();
        let mut released = Vec::new();
        for shard in version.of_worker(id) {
            let Some(record) = version.shard(shard) else { continue };
            let held = (shard.clone(), record.fencing_token);
            if record.deleted || record.next.is_some() || self.released.contains(&held) {
                self.released.insert(held.clone());
                released.push(held);
            } else {
                active.insert(held.0, held.1);
            }
        }
        self.active = active;
        released
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn no_two_workers_ever_work_on_the_same_shard(actions in vec(action(), 1..150)) {
        let mut world = World::default();
        for action in actions {
            world.apply(action);
            world.check()?;
        }
    }

    /// Once all messages have arrived, some worker works on every shard, provided that any worker
    /// is available.
    #[test]
    fn every_shard_has_a_worker_once_all_messages_arrive(actions in vec(action(), 1..100)) {
        let mut world = World::default();
        for action in actions {
            world.apply(action);
        }
        deliver_everything(&mut world);
        let available = world.table.workers().any(|(_, worker)| worker.available);
        if available {
            let active_shards: BTreeSet<&ShardId> =
                world.running.values().flat_map(|process| process.active.keys()).collect();
            prop_assert!(active_shards.into_iter().eq(all_shards(&world.table)));
        }
    }
}

/// Removes stopped workers, delivers all messages, and brings all workers up to date.
fn deliver_everything(world: &mut World) {
    for id in (0..5).map(worker) {
        world.apply(Action::Declare(id));
    }
    for _ in 0..4 {
        world.apply(Action::Decide(Op::Rebalance));
        for id in (0..5).map(worker) {
            world.apply(Action::Learn(id, 0));
        }
        while !world.in_flight.is_empty() {
            world.apply(Action::Deliver(0, false));
        }
    }
}

fn all_shards(table: &ShardTable) -> BTreeSet<&ShardId> {
    table.shards().map(|(id, _)| id).collect()
}
