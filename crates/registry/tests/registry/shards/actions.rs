//! Generates random operations on a shard set. They use only a few shards and workers, so that the
//! operations affect each other.

use proptest::prelude::*;
use roster_registry::names::{InstanceId, Revision, ShardId};
use roster_registry::shards::{Departure, ShardTable, Surplus, Traits, Worker};

/// An operation of a shard set.
#[derive(Clone, Debug)]
pub enum Op {
    Up(InstanceId, Worker),
    Down(InstanceId),
    Add(ShardId),
    Del(ShardId),
    Release(InstanceId, ShardId, Revision),
    Force(ShardId),
    Copies(u8),
    Rebalance,
}

impl Op {
    pub fn apply_op(&self, table: &mut ShardTable, at: Revision) {
        match self {
            Self::Up(id, worker) => table.put_worker(id, worker.clone()),
            Self::Down(id) => table.remove_worker(at, id, Departure::Left),
            Self::Add(id) => table.add(id, Traits::default()),
            Self::Del(id) => table.delete(id),
            Self::Release(worker, shard, fencing_token) => {
                let _ = table.release(at, Some(worker), shard, *fencing_token, None);
            }
            Self::Force(id) => {
                let fencing_token = table.shard(id).map_or(Revision(0), |s| s.fencing_token);
                let _ = table.release(at, None, id, fencing_token, None);
            }
            Self::Copies(copies) => table.set_copies(*copies),
            Self::Rebalance => {
                table.rebalance(at, &Surplus::default());
            }
        }
    }
}

pub fn worker(n: usize) -> InstanceId {
    format!("w{n}").parse().expect("a worker id")
}

pub fn shard(n: usize) -> ShardId {
    format!("pay/{n}").parse().expect("a shard id")
}

pub fn some_worker() -> impl Strategy<Value = InstanceId> {
    (0..5_usize).prop_map(worker)
}

pub fn some_shard() -> impl Strategy<Value = ShardId> {
    (0..12_usize).prop_map(shard)
}

pub fn up() -> impl Strategy<Value = Op> {
    let zone = prop_oneof!["", "a", "b"];
    let state =
        prop_oneof![8 => Just((true, false)), 2 => Just((false, false)), 1 => Just((false, true))];
    (some_worker(), 1..=3_u16, zone, state).prop_map(|(id, weight, zone, (available, suspect))| {
        Op::Up(id, Worker { weight, zone: zone.into(), available, suspect, ..Worker::default() })
    })
}

/// Generates an operation that leaves the workers as they are: it adds or deletes a shard, sets the
/// number of workers per shard, or rebalances.
pub fn decision() -> impl Strategy<Value = Op> {
    prop_oneof![
        4 => some_shard().prop_map(Op::Add),
        2 => some_shard().prop_map(Op::Del),
        1 => (1..=3_u8).prop_map(Op::Copies),
        5 => Just(Op::Rebalance),
    ]
}
