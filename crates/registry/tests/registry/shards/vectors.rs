//! Checks shard assignment against the test vectors for other implementations. The `plans` vectors
//! each compute one assignment; the `groups` vectors follow a shard set through several log
//! entries.

use std::collections::{BTreeMap, BTreeSet};

use roster_registry::names::{InstanceId, Revision, ShardId};
use roster_registry::shards::{Departure, Shard, ShardTable, Surplus, Traits, Worker};
use serde::Deserialize;

use super::input::{Input, Member, plan, standbys};

#[derive(Deserialize)]
struct Vectors {
    plans: Vec<PlanVector>,
    groups: Vec<GroupVector>,
}

#[derive(Deserialize)]
struct PlanVector {
    shards: BTreeSet<ShardId>,
    /// The weight and the zone of each worker.
    workers: BTreeMap<InstanceId, (u16, String)>,
    planned: BTreeMap<ShardId, InstanceId>,
    soft: BTreeSet<ShardId>,
    copies: u8,
    seed: u64,
    expect: BTreeMap<ShardId, InstanceId>,
    moves: usize,
    standbys: BTreeMap<ShardId, Vec<InstanceId>>,
}

#[derive(Deserialize)]
struct GroupVector {
    copies: u8,
    seed: u64,
    steps: Vec<Step>,
}

#[derive(Deserialize)]
struct Step {
    index: Revision,
    ops: Vec<serde_json::Value>,
    epoch: Revision,
    shards: BTreeMap<ShardId, Record>,
}

/// The expected state of a shard: its holder, its fencing token, the worker that gets it next, and
/// whether it is deleted.
type Record = (Option<InstanceId>, Revision, Option<InstanceId>, bool);

fn vectors() -> Vectors {
    serde_json::from_str(include_str!("../../vectors/ring.json")).expect("the vectors can be read")
}

/// Counts the shards whose worker in `target` differs from the one in `input.planned`. Ignores
/// shards and workers that are missing from `input`.
fn count_moves(input: &Input, target: &BTreeMap<ShardId, InstanceId>) -> usize {
    let stays = |shard: &ShardId, worker: &InstanceId| target.get(shard) == Some(worker);
    let counts = |(shard, worker): &(&ShardId, &InstanceId)| {
        input.shards.contains(*shard)
            && input.workers.contains_key(*worker)
            && !stays(shard, worker)
    };
    input.planned.iter().filter(counts).count()
}

#[test]
fn plans_and_standbys_match_the_vectors() {
    let vectors = vectors();
    assert!(!vectors.plans.is_empty());
    for (n, vector) in vectors.plans.into_iter().enumerate() {
        let member = |(weight, zone): (u16, String)| Member { weight, zone: zone.into() };
        let input = Input {
            shards: vector.shards,
            workers: vector.workers.into_iter().map(|(id, w)| (id, member(w))).collect(),
            planned: vector.planned,
            soft: vector.soft,
            copies: vector.copies,
            seed: vector.seed,
        };
        let target = plan(&input);
        assert_eq!(target, vector.expect, "plan {n}");
        assert_eq!(count_moves(&input, &target), vector.moves, "moves of plan {n}");
        for (shard, expected) in vector.standbys {
            let standbys = standbys(&input, &shard, target.get(&shard));
            assert_eq!(standbys, expected, "standbys of {shard} in plan {n}");
        }
    }
}

fn apply_op(table: &mut ShardTable, at: Revision, op: &serde_json::Value) {
    let text = |n: usize| op[n].as_str().expect("a string");
    let worker = |n| text(n).parse::<InstanceId>().expect("a worker");
    let shard = |n| text(n).parse::<ShardId>().expect("a shard");
    let number = |n: usize| op[n].as_u64().expect("a number");
    match text(0) {
        "up" => {
            let weight = u16::try_from(number(2)).expect("a weight");
            table.put_worker(
                &worker(1),
                Worker {
                    weight,
                    zone: text(3).into(),
                    available: true,
                    suspect: false,
                    ..Worker::default()
                },
            );
        }
        "down" => table.remove_worker(at, &worker(1), Departure::Left),
        "add" => table.add(&shard(1), Traits::default()),
        "del" => table.delete(&shard(1)),
        "release" => {
            let _ = table.release(at, Some(&worker(1)), &shard(2), Revision(number(3)), None);
        }
        "rebalance" => {
            table.rebalance(at, &Surplus::default());
        }
        other => panic!("there is no operation {other:?}"),
    }
}

#[test]
fn groups_match_the_vectors_at_each_step() {
    let vectors = vectors();
    assert!(!vectors.groups.is_empty());
    for (n, vector) in vectors.groups.into_iter().enumerate() {
        let mut table = ShardTable::new(vector.seed, vector.copies);
        for step in vector.steps {
            let at = step.index;
            for op in &step.ops {
                apply_op(&mut table, at, op);
            }
            table.finish(at);
            assert_eq!(table.epoch(), step.epoch, "epoch of group {n} at {at}");
            assert_eq!(records(&table), step.shards, "records of group {n} at {at}");
            assert_eq!(table.verify(), Ok(()), "group {n} at {at}");
        }
    }
}

fn records(table: &ShardTable) -> BTreeMap<ShardId, Record> {
    let record = |shard: &Shard| {
        (shard.holder.clone(), shard.fencing_token, shard.next.clone(), shard.deleted)
    };
    table.shards().map(|(id, shard)| (id.clone(), record(shard))).collect()
}
