//! Property tests of plans, which assign shards to workers. Each worker gets its share, as few
//! shards as possible move, and the result depends only on the input. A shard's standbys (the
//! workers that prepare to take it over) are in as many zones as possible.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;
use roster_registry::names::{InstanceId, ShardId};

use super::input::{Input, Member, plan, standbys};

type Target = BTreeMap<ShardId, InstanceId>;

fn shard(n: usize) -> ShardId {
    format!("pay/{n}").parse().expect("a shard id")
}

fn worker(n: usize) -> InstanceId {
    format!("w{n}").parse().expect("a worker id")
}

/// Generates planner inputs with up to `shards` shards and `workers` workers. The previous
/// assignment (`planned`) may name workers and shards that do not exist.
fn input(shards: usize, workers: usize) -> impl Strategy<Value = Input> {
    let member = (1..=4_u16, 0..3_u8).prop_map(|(weight, zone)| Member {
        weight,
        zone: if zone == 0 { "".into() } else { zone.to_string().into() },
    });
    let shard_of = (any::<bool>(), option::of(0..=workers), any::<bool>());
    let parts =
        (btree_map(0..workers, member, 0..=workers), vec(shard_of, 0..=shards), 1..=4_u8, 0..3_u64);
    parts.prop_map(|(members, shards, copies, seed)| {
        let mut input = Input { copies, seed, ..Input::default() };
        input.workers = members.into_iter().map(|(n, member)| (worker(n), member)).collect();
        for (n, (exists, planned, soft)) in shards.into_iter().enumerate() {
            if exists || planned.is_none() {
                input.shards.insert(shard(n));
            }
            if let Some(planned) = planned {
                input.planned.insert(shard(n), worker(planned));
            }
            if soft {
                input.soft.insert(shard(n));
            }
        }
        input
    })
}

fn weights(input: &Input) -> u64 {
    input.workers.values().map(|member| u64::from(member.weight)).sum()
}

/// Returns the number of shards that a worker should get by its weight, multiplied by the sum of
/// all weights to keep it an integer.
fn scaled_share(input: &Input, worker: &InstanceId) -> u64 {
    input.shards.len() as u64 * u64::from(input.workers[worker].weight)
}

fn load<'a>(assigned: impl IntoIterator<Item = &'a InstanceId>, worker: &InstanceId) -> u64 {
    assigned.into_iter().filter(|id| *id == worker).count() as u64
}

/// Returns the previous assignment of shards to workers, limited to existing shards and workers.
fn planned(input: &Input) -> impl Iterator<Item = (&ShardId, &InstanceId)> {
    input.planned.iter().filter(|(shard, worker)| {
        input.shards.contains(*shard) && input.workers.contains_key(*worker)
    })
}

fn count_unmoved(input: &Input, target: &Target) -> u64 {
    planned(input).filter(|(shard, worker)| target.get(*shard) == Some(*worker)).count() as u64
}

/// Returns whether each worker's number of shards is its share by weight, rounded down or up.
fn is_balanced(input: &Input, target: &Target) -> bool {
    input.workers.keys().all(|worker| {
        let share = scaled_share(input, worker);
        let all = weights(input);
        let load = load(target.values(), worker);
        (share / all..=share.div_ceil(all)).contains(&load)
    })
}

/// Returns every possible assignment of the input's shards to its workers.
fn all_targets(input: &Input) -> Vec<Target> {
    let mut targets = vec![Target::new()];
    for shard in &input.shards {
        targets = targets
            .into_iter()
            .flat_map(|target| {
                input.workers.keys().map(move |worker| {
                    let mut longer = target.clone();
                    longer.insert(shard.clone(), worker.clone());
                    longer
                })
            })
            .collect();
    }
    targets
}

/// Returns the most shards that any balanced plan can leave on their current workers, computed from
/// the workers' loads and shares alone.
fn max_unmoved(input: &Input) -> u64 {
    let all = weights(input);
    let mut unmoved = 0;
    let mut quotas = 0;
    let mut saving = 0;
    for worker in input.workers.keys() {
        let quota = scaled_share(input, worker) / all;
        let rest = scaled_share(input, worker) % all;
        let now = load(planned(input).map(|(_, worker)| worker), worker);
        unmoved += now.min(quota);
        quotas += quota;
        saving += u64::from(rest > 0 && now > quota);
    }
    unmoved + saving.min(input.shards.len() as u64 - quotas)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn every_load_is_the_exact_share_rounded(input in input(60, 8)) {
        let target = plan(&input);
        if input.workers.is_empty() {
            prop_assert!(target.is_empty());
        } else {
            prop_assert!(target.keys().eq(&input.shards), "every shard, and nothing else");
            prop_assert!(target.values().all(|worker| input.workers.contains_key(worker)));
            prop_assert!(is_balanced(&input, &target), "{target:?}");
        }
    }

    /// Tries all balanced assignments of a small input. None may move fewer shards than the plan.
    #[test]
    fn no_other_plan_with_such_loads_moves_fewer_shards(input in input(6, 3)) {
        prop_assume!(!input.workers.is_empty());
        let best = all_targets(&input)
            .iter()
            .filter(|target| is_balanced(&input, target))
            .map(|target| count_unmoved(&input, target))
            .max();
        prop_assert_eq!(Some(count_unmoved(&input, &plan(&input))), best);
    }

    /// The plan must leave as many shards on their workers as a balanced assignment can. That
    /// maximum is calculated, not searched for, so the inputs can be large.
    #[test]
    fn as_many_shards_stay_as_the_loads_allow(input in input(300, 20)) {
        prop_assume!(!input.workers.is_empty());
        prop_assert_eq!(count_unmoved(&input, &plan(&input)), max_unmoved(&input));
    }

    #[test]
    fn planning_again_changes_nothing(input in input(60, 8)) {
        let target = plan(&input);
        let again = Input { planned: target.clone(), ..input };
        prop_assert_eq!(plan(&again), target);
    }

    #[test]
    fn shards_planned_on_unknown_workers_count_as_unassigned(input in input(60, 8)) {
        let mut other = input.clone();
        other.planned.retain(|shard, worker| {
            input.shards.contains(shard) && input.workers.contains_key(worker)
        });
        other.soft.retain(|shard| other.planned.contains_key(shard));
        other.soft.insert(shard(100_000));
        prop_assert_eq!(plan(&input), plan(&other));
    }

    #[test]
    fn standbys_are_other_workers_in_as_many_zones_as_possible(input in input(10, 8)) {
        let target = plan(&input);
        for shard in &input.shards {
            let owner = target.get(shard);
            let standbys = standbys(&input, shard, owner);
            let others = input.workers.len() - usize::from(owner.is_some());
            prop_assert_eq!(standbys.len(), others.min(usize::from(input.copies) - 1));

            let all_holders: BTreeSet<_> = standbys.iter().chain(owner).collect();
            prop_assert_eq!(all_holders.len(), standbys.len() + usize::from(owner.is_some()));

            let zone = |worker: &InstanceId| input.workers[worker].zone.clone();
            let reached: BTreeSet<_> = all_holders.iter().map(|worker| zone(worker)).collect();
            let zones: BTreeSet<_> = input.workers.keys().map(zone).collect();
            prop_assert_eq!(reached.len(), zones.len().min(all_holders.len()));
        }
    }

    /// A shard's standbys are the workers that prepare to take it over. Losing a worker other than
    /// the shard's holder replaces at most one of them.
    #[test]
    fn a_lost_worker_changes_one_standby_at_most(input in input(10, 8), lost in 0..8_usize) {
        let target = plan(&input);
        let mut without = input.clone();
        without.workers.remove(&worker(lost));
        for (shard, owner) in target.iter().filter(|(_, owner)| **owner != worker(lost)) {
            let before = standbys(&input, shard, Some(owner));
            let after = standbys(&without, shard, Some(owner));
            let new = after.iter().filter(|worker| !before.contains(worker)).count();
            prop_assert!(new <= usize::from(before.contains(&worker(lost))), "{before:?} {after:?}");
        }
    }
}

#[test]
fn an_unassigned_shard_goes_to_its_standby_if_the_standby_has_capacity() {
    let member = |zone: &str| Member { weight: 1, zone: zone.into() };
    let mut input = Input {
        shards: (0..40).map(shard).collect(),
        workers: (0..4).map(|n| (worker(n), member(if n < 2 { "a" } else { "b" }))).collect(),
        copies: 2,
        ..Input::default()
    };
    input.planned = plan(&input);
    let lost = worker(3);
    input.workers.remove(&lost);
    let unassigned = input.planned.iter().filter(|(_, worker)| **worker == lost);
    let preferred = unassigned
        .filter(|(shard, _)| standbys(&input, shard, None).first() == plan(&input).get(*shard));
    // The lost worker had 10 shards. Each of the 3 remaining workers has capacity for only 3 or 4
    // of them (13 or 14 shards in all), so some shards may not fit on their standby, the worker
    // that was prepared to take them over.
    assert!(preferred.count() >= 4);
}
