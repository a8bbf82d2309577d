//! Properties of a shard set after any sequence of operations.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;
use roster_registry::names::{InstanceId, Revision, ShardId};
use roster_registry::shards::{Changed, Departure, Shard, ShardTable, Surplus, Traits, Worker};

use super::actions::{Op, decision, shard, some_shard, some_worker, up, worker};
use super::reference::{Reference, records};

/// Generates an operation and a flag. If the flag is true, [`fitted`] makes a release valid by
/// giving it the shard's current holder and fencing token.
fn op() -> impl Strategy<Value = (Op, bool)> {
    let release =
        (some_worker(), some_shard(), 0..40_u64).prop_map(|(worker, shard, fencing_token)| {
            Op::Release(worker, shard, Revision(fencing_token))
        });
    prop_oneof![
        3 => up().prop_map(|op| (op, false)),
        1 => some_worker().prop_map(|id| (Op::Down(id), false)),
        10 => decision().prop_map(|op| (op, false)),
        4 => release.prop_flat_map(|op| (Just(op), prop::bool::weighted(0.8))),
        1 => some_shard().prop_map(|id| (Op::Force(id), false)),
    ]
}

/// Generates log entries with one to four operations each.
fn entries() -> impl Strategy<Value = Vec<Vec<(Op, bool)>>> {
    vec(vec(op(), 1..=4), 1..60)
}

/// Makes a release valid if `fit` is true, by giving it the shard's current holder and fencing
/// token from `table`. Returns other operations unchanged.
fn fitted((op, fit): (Op, bool), table: &ShardTable) -> Op {
    match op {
        Op::Release(worker, shard, fencing_token) if fit => match table.shard(&shard) {
            Some(record) => {
                Op::Release(record.holder.clone().unwrap_or(worker), shard, record.fencing_token)
            }
            None => Op::Release(worker, shard, fencing_token),
        },
        other => other,
    }
}

/// Applies one log entry to the table and to the reference implementation. Returns the changes of
/// the table.
fn apply(
    table: &mut ShardTable,
    reference: &mut Reference,
    at: Revision,
    ops: Vec<(Op, bool)>,
) -> Vec<Changed> {
    let mut fitted_ops = Vec::new();
    for op in ops {
        let op = fitted(op, table);
        op.apply_op(table, at);
        fitted_ops.push(op);
    }
    reference.apply(at, &fitted_ops);
    table.finish(at)
}

/// Returns the differences between two states, found by comparing all shards.
fn difference(before: &BTreeMap<ShardId, Shard>, now: &BTreeMap<ShardId, Shard>) -> Vec<Changed> {
    let mut ids: Vec<_> = before.keys().chain(now.keys()).collect();
    ids.sort();
    ids.dedup();
    ids.into_iter()
        .map(|id| Changed {
            shard: id.clone(),
            before: before.get(id).cloned(),
            now: now.get(id).cloned(),
        })
        .filter(|changed| changed.before != changed.now)
        .collect()
}

/// Returns the table after writing it to a snapshot and reading it back.
fn reopened(table: &ShardTable) -> ShardTable {
    let mut read = ShardTable::new(table.seed(), table.copies());
    for (id, shard) in table.shards() {
        let bytes = rmp_serde::to_vec_named(shard).expect("a record encodes");
        read.insert_record(id.clone(), rmp_serde::from_slice(&bytes).expect("it decodes"));
    }
    for (id, worker) in table.workers() {
        read.put_worker(id, worker.clone());
    }
    read.set_epoch(table.epoch());
    read
}

/// Applies these log entries to a new table and to the reference implementation, each entry at its
/// own revision. Returns both, and the next unused revision.
fn after(entries: Vec<Vec<(Op, bool)>>, seed: u64) -> (ShardTable, Reference, Revision) {
    let mut table = ShardTable::new(seed, 2);
    let mut reference = Reference::new(seed, 2);
    let mut at = Revision(0);
    for entry in entries {
        at.0 += 1;
        apply(&mut table, &mut reference, at, entry);
    }
    at.0 += 1;
    (table, reference, at)
}

/// Releases every shard that a worker must release.
fn release_all(table: &mut ShardTable, at: Revision) {
    let leaving = |(_, shard): &(&ShardId, &Shard)| shard.deleted || shard.next.is_some();
    let pending: Vec<_> =
        table.shards().filter(leaving).map(|(id, s)| (id.clone(), s.clone())).collect();
    for (id, shard) in pending {
        let holder = shard.holder.expect("a shard to release has a holder");
        table.release(at, Some(&holder), &id, shard.fencing_token, None).expect("it is held");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn a_shard_table_matches_the_reference_implementation(entries in entries(), seed in 0..3_u64) {
        let mut table = ShardTable::new(seed, 1);
        let mut reference = Reference::new(seed, 1);
        for (n, entry) in entries.into_iter().enumerate() {
            let before = reference.shards.clone();
            let changes = apply(&mut table, &mut reference, Revision(n as u64 + 1), entry);
            reference.check(&table);
            prop_assert_eq!(changes, difference(&before, &reference.shards));
            prop_assert_eq!(table.verify(), Ok(()));
        }
    }

    #[test]
    fn data_per_worker_matches_the_records(entries in entries()) {
        let (table, reference, _) = after(entries, 0);
        for n in 0..5 {
            let id = worker(n);
            let all = |is: &dyn Fn(&Shard) -> bool| -> Vec<&ShardId> {
                reference.shards.iter().filter(|(_, s)| is(s)).map(|(id, _)| id).collect()
            };
            prop_assert_eq!(table.of_worker(&id), all(&|s| s.holder.as_ref() == Some(&id)));
            prop_assert_eq!(table.share(&id).incoming, all(&|s| s.next.as_ref() == Some(&id)).len());
            let planned = all(&|s| !s.deleted && s.planned() == Some(&id));
            prop_assert_eq!(table.load(&id), planned.len());
        }
        let count = |is: &dyn Fn(&Shard) -> bool| {
            reference.shards.values().filter(|shard| is(shard)).count()
        };
        let counts = table.counts();
        prop_assert_eq!(counts.shards, count(&|s| !s.deleted));
        prop_assert_eq!(counts.assigned, count(&|s| !s.deleted && s.holder.is_some()));
        prop_assert_eq!(counts.pending, count(&|s| s.next.is_some()));
        prop_assert_eq!(counts.unassigned, count(&|s| s.holder.is_none()));
        prop_assert_eq!(counts.suspect, count(&|s| !s.deleted && reference.is_suspect(s.holder.as_ref())));
        prop_assert_eq!(counts.deleted, count(&|s| s.deleted));
        prop_assert_eq!(table.deleted().count(), counts.deleted);
        prop_assert_eq!(counts.workers, reference.workers.len());
        let available = reference.workers.values().filter(|worker| worker.available).count();
        prop_assert_eq!(counts.available_workers, available);
    }

    #[test]
    fn a_snapshot_at_any_point_makes_no_difference(
        before in entries(),
        later in entries(),
        seed in 0..3_u64,
    ) {
        let (mut table, mut reference, at) = after(before, seed);
        let mut read = reopened(&table);
        prop_assert!(read == table);
        prop_assert_eq!(read.verify(), Ok(()));
        for (n, entry) in later.into_iter().enumerate() {
            let at = Revision(at.0 + n as u64);
            let other = apply(&mut read, &mut reference.clone(), at, entry.clone());
            prop_assert_eq!(apply(&mut table, &mut reference, at, entry), other);
        }
        prop_assert!(read == table);
    }

    #[test]
    fn fencing_tokens_of_a_shard_rise_and_name_one_holder(entries in entries()) {
        let mut table = ShardTable::new(0, 1);
        let mut reference = Reference::new(0, 1);
        let mut newest: BTreeMap<ShardId, (Revision, InstanceId)> = BTreeMap::new();
        for (n, entry) in entries.into_iter().enumerate() {
            let at = Revision(n as u64 + 1);
            for changed in apply(&mut table, &mut reference, at, entry) {
                let Some(Shard { holder: Some(holder), fencing_token, .. }) = changed.now else { continue };
                if let Some((before, of)) = newest.get(&changed.shard) {
                    prop_assert!(fencing_token > *before || (fencing_token == *before && holder == *of));
                }
                newest.insert(changed.shard, (fencing_token, holder));
            }
        }
    }

    /// After a rebalance, once all holders have released what they must, every shard has an
    /// available worker or stays with a suspect, and the loads are balanced.
    #[test]
    fn without_further_changes_every_shard_reaches_its_planned_worker(entries in entries()) {
        let (mut table, _, at) = after(entries, 1);
        prop_assume!(table.counts().available_workers > 0);
        for round in 0..2 {
            let at = Revision(at.0 + 2 * round);
            table.rebalance(at, &Surplus::default());
            release_all(&mut table, Revision(at.0 + 1));
        }
        let counts = table.counts();
        prop_assert_eq!((counts.pending, counts.deleted, counts.unassigned), (0, 0, 0));
        prop_assert_eq!(table.imbalance(), 0);
        let may_hold = |id: &InstanceId| table.worker(id).is_some_and(|it| it.available || it.suspect);
        prop_assert!(table.shards().all(|(_, shard)| shard.holder.as_ref().is_some_and(may_hold)));
    }

    #[test]
    fn a_rebalance_with_nothing_to_do_changes_nothing(entries in entries()) {
        let (mut table, _, at) = after(entries, 1);
        table.rebalance(at, &Surplus::default());
        table.finish(at);
        let before = table.clone();
        let later = Revision(at.0 + 1);
        prop_assert!(!table.rebalance(later, &Surplus::default()));
        prop_assert_eq!(table.finish(later), vec![]);
        prop_assert!(table == before, "the epoch too");
    }

    #[test]
    fn the_order_of_adding_workers_and_shards_makes_no_difference(
        order in Just((0..40_usize).collect::<Vec<_>>()).prop_shuffle(),
        copies in 1..=3_u8,
    ) {
        let build = |order: &[usize]| {
            let mut table = ShardTable::new(7, copies);
            for n in order {
                let zone = ["", "a", "b"][n % 3].into();
                let weight = 1 + u16::try_from(n % 4).expect("small");
                if *n < 8 {
                    table.put_worker(&worker(*n), Worker { weight, zone, available: n % 5 != 0, suspect: false, ..Worker::default()});
                } else {
                    table.add(&shard(*n), Traits::default());
                }
            }
            table.rebalance(Revision(1), &Surplus::default());
            table.finish(Revision(1));
            table
        };
        let sorted: Vec<usize> = (0..40).collect();
        prop_assert!(build(&order) == build(&sorted));
    }

    /// `rebalance_due` misses nothing: if it returns `None`, a rebalance changes nothing.
    #[test]
    fn a_needed_rebalance_is_always_reported(entries in entries()) {
        let mut table = ShardTable::new(0, 1);
        let mut reference = Reference::new(0, 1);
        for (n, entry) in entries.into_iter().enumerate() {
            let at = Revision(n as u64 + 1);
            apply(&mut table, &mut reference, at, entry);
            if table.rebalance_due().is_none() {
                let mut planned = table.clone();
                prop_assert!(!planned.rebalance(at, &Surplus::default()));
            }
        }
    }

    #[test]
    fn a_simulation_predicts_the_actual_moves(
        entries in entries(),
        join in vec(up(), 0..3),
        leave in vec(some_worker(), 0..3),
    ) {
        let (mut table, _, at) = after(entries, 0);
        let joins: Vec<_> = join
            .iter()
            .filter_map(|op| match op {
                Op::Up(id, worker) => Some((id.clone(), worker.clone())),
                _ => None,
            })
            .collect();
        let simulation = table.simulate(&joins, &leave, &Surplus::default());
        prop_assert_eq!(simulation.voluntary, simulation.fewest);

        let before = records(&table);
        for id in &leave {
            table.remove_worker(at, id, Departure::Left);
        }
        for op in &join {
            op.apply_op(&mut table, at);
        }
        table.rebalance(at, &Surplus::default());
        let now = records(&table);
        let planned = |records: &BTreeMap<ShardId, Shard>, id| {
            records.get(id).and_then(Shard::planned).cloned()
        };
        for id in before.keys() {
            let from = planned(&before, id);
            let to = planned(&now, id);
            let predicted = simulation.moves.iter().find(|m| m.shard == *id);
            prop_assert_eq!(predicted.is_some(), from != to);
            prop_assert!(predicted.is_none_or(|m| m.from == from && m.to == to));
        }
        for load in &simulation.loads {
            prop_assert_eq!(load.after, table.load(&load.worker));
        }
    }
}
