//! Workers that crash or fail: because of a shard, a bad deployment, a rollout or a lost zone.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use roster_registry::names::InstanceId;
use roster_registry::shards::{Departure, HandoverMode, Settings, Shard, Traits, Worker};

use super::actions::{shard, worker};
use super::fleet::{Fleet, number};

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const TTL_MS: u64 = 15 * SECOND_MS;

/// Worker processes that may die, in steps of a second.
struct Processes {
    fleet: Fleet,
    random: Rng,
    poison: BTreeSet<usize>,
    /// The workers that had loaded the poison shards before those became poisonous.
    survivors: BTreeSet<InstanceId>,
    /// The workers that die within seconds of their start.
    broken: BTreeSet<usize>,
    /// The workers that die as soon as they have a shard.
    fragile: BTreeSet<usize>,
    /// The time from a crash until a supervisor starts the worker again; `None` if none does.
    restart_ms: Option<u64>,
    /// The times at which dead workers are evicted, and started again.
    evictions: BTreeMap<usize, u64>,
    restarts: BTreeMap<usize, u64>,
    crashes: usize,
    /// The shards that were ever quarantined.
    quarantined: BTreeSet<usize>,
}

impl Processes {
    fn new(shards: usize, workers: usize, restart_ms: Option<u64>, seed: u64) -> Self {
        Self::of(Fleet::running(Settings::default(), shards, workers), restart_ms, seed)
    }

    fn of(mut fleet: Fleet, restart_ms: Option<u64>, seed: u64) -> Self {
        fleet.wait(10 * MINUTE_MS);
        Self {
            fleet,
            random: Rng::with_seed(seed),
            poison: BTreeSet::new(),
            survivors: BTreeSet::new(),
            broken: BTreeSet::new(),
            fragile: BTreeSet::new(),
            restart_ms,
            evictions: BTreeMap::new(),
            restarts: BTreeMap::new(),
            crashes: 0,
            quarantined: BTreeSet::new(),
        }
    }

    fn crash(&mut self, n: usize) {
        if self.evictions.contains_key(&n) || self.fleet.table.worker(&worker(n)).is_none() {
            return;
        }
        self.crashes += 1;
        self.fleet.dead.insert(worker(n));
        let now_ms = self.fleet.now_ms;
        // Its last heartbeat was up to a third of the TTL ago.
        self.evictions.insert(n, now_ms + TTL_MS - self.random.u64(0..TTL_MS / 3));
        self.restarts.extend(self.restart_ms.map(|ms| (n, now_ms + ms)));
    }

    fn step(&mut self) {
        self.fleet.wait(SECOND_MS);
        let now_ms = self.fleet.now_ms;
        for (n, _) in Vec::from_iter(self.evictions.extract_if(.., |_, at_ms| *at_ms <= now_ms)) {
            self.fleet.leave(n, Departure::Crashed { silent_ms: TTL_MS });
        }
        for (n, _) in Vec::from_iter(self.restarts.extract_if(.., |_, at_ms| *at_ms <= now_ms)) {
            self.evictions.remove(&n);
            self.fleet.leave(n, Departure::Crashed { silent_ms: 0 });
            self.fleet.join(n);
        }
        self.fleet.settle();
        self.quarantined.extend(self.fleet.table.quarantined().map(number));
        // A shard kills the worker that loads it.
        let poisoned = self.poison.iter().filter_map(|n| {
            let record = self.fleet.record(*n);
            let loading = record.holder.as_ref().filter(|id| !self.survivors.contains(*id));
            record.incoming().map(|(next, _)| next).or(loading)
        });
        let mut dying = Vec::from_iter(poisoned.map(worker_number));
        dying.extend(self.fragile.iter().filter(|n| self.fleet.table.load(&worker(**n)) > 0));
        dying.extend(self.broken.iter().filter(|_| self.random.u8(0..8) == 0));
        dying.into_iter().for_each(|n| self.crash(n));
        self.fleet.report_ready(5 * SECOND_MS);
        self.fleet.release_revoked();
    }

    fn run(&mut self, ms: u64) {
        (0..ms / SECOND_MS).for_each(|_| self.step());
    }

    fn run_until_quarantined(&mut self, count: usize) {
        for _ in 0..600 {
            self.step();
            if self.quarantined.len() >= count {
                return;
            }
        }
        panic!("nothing was quarantined after {} crashes", self.crashes);
    }

    fn unassigned(&self) -> Vec<usize> {
        let shards = self.fleet.table.shards().filter(|(_, record)| record.holder.is_none());
        shards.map(|(id, _)| number(id)).collect()
    }
}

fn worker_number(id: &InstanceId) -> usize {
    id.as_str()[1..].parse().expect("a numbered worker")
}

/// No supervisor, one that replaces the process before it is evicted, and a slow one.
const SUPERVISORS: [Option<u64>; 3] = [None, Some(2 * SECOND_MS), Some(20 * SECOND_MS)];

#[test]
fn a_poison_shard_is_quarantined_within_five_crashes() {
    for (shards, workers) in [(8, 8), (64, 8), (200, 8), (600, 10)] {
        for restart_ms in SUPERVISORS {
            for seed in 0..8 {
                let mut processes = Processes::new(shards, workers, restart_ms, seed);
                let poison = processes.random.usize(..shards);
                processes.poison.insert(poison);
                processes.run_until_quarantined(1);
                let case = format!("{shards} shards, restart {restart_ms:?}, seed {seed}");
                assert!(
                    (3..=5).contains(&processes.crashes),
                    "{} crashes; {case}",
                    processes.crashes
                );
                assert_eq!(processes.quarantined, [poison].into(), "{case}");
                assert_eq!(processes.unassigned(), [poison], "{case}");
                assert_eq!(processes.fleet.table.verify(), Ok(()));
            }
        }
    }
}

#[test]
fn a_poison_shard_is_found_among_three_workers_that_are_restarted() {
    for seed in 0..20 {
        let mut processes = Processes::new(24, 3, Some(2 * SECOND_MS), seed);
        processes.poison.insert(seed as usize);
        processes.run_until_quarantined(1);
        assert_eq!(processes.quarantined, processes.poison);
        assert!(processes.crashes <= 5, "{} crashes with seed {seed}", processes.crashes);
    }
}

#[test]
fn several_poison_shards_are_all_found() {
    for seed in 0..10 {
        let mut processes = Processes::new(200, 10, Some(2 * SECOND_MS), seed);
        processes.poison.extend([3, 77, 150].map(|n| n + seed as usize));
        processes.run(10 * MINUTE_MS);
        assert!(processes.quarantined.is_superset(&processes.poison), "seed {seed}");
        assert_eq!(BTreeSet::from_iter(processes.unassigned()), processes.poison, "seed {seed}");
    }
}

#[test]
fn poison_shards_are_found_although_the_sound_ones_are_in_most_crashes() {
    for (shards, workers, poisons) in [(8, 2, 1), (24, 2, 1), (8, 3, 2), (24, 3, 2)] {
        for seed in 0..8 {
            let mut processes = Processes::new(shards, workers, Some(2 * SECOND_MS), seed);
            processes.poison.extend((0..poisons).map(|n| (seed as usize + 3 * n) % shards));
            processes.run_until_quarantined(poisons);
            assert_eq!(processes.quarantined, processes.poison, "{shards} {workers} {seed}");
            assert!(processes.crashes <= 9 * poisons, "{} crashes", processes.crashes);
        }
    }
}

#[test]
fn a_shard_that_crashes_the_workers_that_prepare_it_stays_with_its_holder() {
    for workers in [3, 4] {
        for poison in 0..9 {
            let settings = Settings { handover: HandoverMode::Prepare, ..Settings::default() };
            let mut processes =
                Processes::of(Fleet::running(settings, 9, workers), Some(2 * SECOND_MS), 1);
            let holder = processes.fleet.record(poison).holder.clone().expect("it is assigned");
            processes.poison.insert(poison);
            processes.survivors.insert(holder.clone());
            let draining = Worker { available: false, ..Worker::default() };
            processes.fleet.entry(|table, _| table.put_worker(&holder, draining));
            processes.run_until_quarantined(1);
            assert!(processes.crashes <= 5, "{} crashes", processes.crashes);
            processes.run(10 * SECOND_MS);
            assert_eq!(processes.quarantined, [poison].into());
            assert_eq!(processes.fleet.table.of_worker(&holder), [&shard(poison)]);
        }
    }
}

#[test]
fn a_worker_that_crashes_with_any_shard_is_tried_with_one_at_a_time() {
    for restart_ms in [2 * SECOND_MS, 10 * SECOND_MS, 20 * SECOND_MS] {
        let mut processes = Processes::new(32, 4, Some(restart_ms), 1);
        processes.fragile.insert(0);
        processes.run(2 * MINUTE_MS);
        assert!(processes.fleet.table.failure_of(&worker(0)).is_some(), "{restart_ms}");
        processes.fleet.moved.clear();
        processes.run(10 * MINUTE_MS);
        assert!(processes.fleet.moved.len() <= 6, "{:?}", processes.fleet.moved);
        assert_eq!(processes.quarantined, [].into());
        processes.fragile.clear();
        processes.run(11 * MINUTE_MS);
        assert_eq!(processes.fleet.held(), [8; 4]);
    }
}

/// Returns a set whose four shards were in two crashes of worker 9, the second one after it had run
/// for `lived_ms`. By then, the workers 0 and 1 are established, and 2 and 3 are new.
fn after_two_crashes(settings: Settings, lived_ms: u64) -> Fleet {
    let mut fleet = Fleet::running(settings, 4, 0);
    (0..2).for_each(|n| fleet.join_as(n, Worker { available: false, ..Worker::default() }));
    fleet.now_ms = 10 * MINUTE_MS;
    for _ in 0..2 {
        let registered_at_ms = fleet.now_ms - lived_ms;
        fleet.entry(|table, _| {
            table.put_worker(&worker(9), Worker { registered_at_ms, ..Worker::default() });
        });
        fleet.settle();
        fleet.leave(9, Departure::Crashed { silent_ms: 0 });
    }
    fleet.entry(|table, _| (0..2).for_each(|n| table.put_worker(&worker(n), Worker::default())));
    (2..4).for_each(|n| fleet.join(n));
    fleet
}

#[test]
fn shards_that_crashed_a_new_worker_go_to_established_ones_and_others_to_the_newest() {
    let mut fleet = after_two_crashes(Settings::default(), 0);
    fleet.rebalance();
    assert_eq!(fleet.held(), [2, 2, 0, 0]);

    let mut fleet = after_two_crashes(Settings::default(), 5 * MINUTE_MS);
    fleet.entry(|table, _| (0..2).for_each(|n| table.delete(&shard(n))));
    fleet.rebalance();
    assert_eq!(fleet.held(), [0, 0, 1, 1]);
}

#[test]
fn shards_that_were_in_crashes_are_dealt_out_within_the_limit() {
    let mut fleet = after_two_crashes(Settings::default(), 0);
    fleet.entry(|table, _| {
        table.set_settings(Settings { max_per_worker: Some(1), ..Settings::default() });
    });
    fleet.rebalance();
    assert_eq!(fleet.held(), [1; 4]);
}

#[test]
fn a_shard_that_is_singled_out_stays_on_the_worker_that_tries_it() {
    let mut fleet = Fleet::running(Settings::default(), 1, 1);
    for _ in 0..2 {
        fleet.leave(0, Departure::Crashed { silent_ms: 0 });
        fleet.join(0);
        fleet.settle();
    }
    fleet.join_as(1, Worker { weight: 100, ..Worker::default() });
    fleet.entry(|table, at| {
        table.add(&shard(1), Traits::default());
        table.pin(at, &shard(1), &worker(0));
    });
    assert_eq!(fleet.settle(), []);
}

#[test]
fn a_new_worker_that_crashes_once_gets_its_share_again() {
    let mut fleet = Fleet::running(Settings::default(), 8, 2);
    fleet.leave(0, Departure::Crashed { silent_ms: 0 });
    fleet.join(0);
    fleet.settle();
    assert_eq!((fleet.held(), fleet.table.counts().failing_workers), (vec![4, 4], 0));
    fleet.wait(2 * MINUTE_MS);
    assert!(fleet.table.worker_failures().is_empty());
}

#[test]
fn a_long_quarantine_ends_soon_after_a_rollout_has_replaced_the_workers() {
    let mut processes = Processes::new(1, 3, Some(2 * SECOND_MS), 1);
    processes.fragile.extend(0..3);
    processes.run(15 * MINUTE_MS);
    assert!(processes.fleet.record(0).backoff().is_some_and(|it| it.until_ms > 30 * MINUTE_MS));
    for n in 0..3 {
        processes.fleet.join(n + 3);
        processes.fleet.leave(n, Departure::Left);
        processes.run(5 * SECOND_MS);
    }
    processes.run(30 * SECOND_MS);
    assert_eq!(processes.unassigned(), [0; 0]);
}

#[test]
fn a_rollout_tries_a_poison_shard_only_once() {
    let mut processes = Processes::new(64, 8, Some(2 * SECOND_MS), 1);
    processes.poison.insert(5);
    processes.run(15 * MINUTE_MS);
    let crashes = processes.crashes;
    for n in 0..8 {
        processes.fleet.join(n + 8);
        processes.fleet.leave(n, Departure::Left);
        processes.run(MINUTE_MS);
    }
    assert_eq!((processes.crashes, processes.unassigned()), (crashes + 1, vec![5]));
}

#[test]
fn a_quarantined_shard_is_retried_with_growing_pauses_and_forgotten_once_it_runs() {
    let mut processes = Processes::new(64, 8, Some(2 * SECOND_MS), 1);
    processes.poison.insert(5);
    processes.run_until_quarantined(1);
    for pause_ms in [30 * SECOND_MS, 2 * MINUTE_MS, 8 * MINUTE_MS, 30 * MINUTE_MS] {
        let crashes = processes.crashes;
        processes.run(pause_ms - SECOND_MS);
        assert_eq!((processes.crashes, processes.unassigned()), (crashes, vec![5]));
        processes.run(3 * SECOND_MS);
        assert_eq!(processes.crashes, crashes + 1, "one retry after {pause_ms} ms");
        assert!(processes.fleet.record(5).is_quarantined());
    }
    processes.poison.clear();
    assert_eq!(processes.fleet.entry(|table, _| table.retry_all()), 1);
    processes.run(SECOND_MS);
    assert_eq!(processes.unassigned(), [0; 0]);
    processes.run(3 * MINUTE_MS);
    assert_eq!(processes.fleet.record(5).trouble, None);
    assert_eq!(processes.fleet.table.imbalance(), 0);
}

#[test]
fn a_lost_zone_counts_as_one_crash_of_each_shard() {
    for seed in 0..20 {
        let mut processes = Processes::new(90, 18, None, seed);
        (0..12).for_each(|n| processes.crash(n));
        processes.run(TTL_MS + SECOND_MS);
        assert_eq!(processes.fleet.held(), [15; 6]);
        assert_eq!(processes.fleet.table.shards().map(|(_, it)| it.crashes()).max(), Some(1));
    }
}

/// Runs a bad deployment of `broken` of eight workers for ten minutes, and rolls it back. Returns
/// the number of shards that were ever quarantined, and the seconds until all run again.
fn bad_deployment(shards: usize, broken: usize, restart_ms: u64, seed: u64) -> (usize, u64) {
    let mut processes = Processes::new(shards, 8, Some(restart_ms), seed);
    processes.broken.extend(0..broken);
    processes.run(10 * MINUTE_MS);
    processes.broken.clear();
    processes.run(restart_ms + SECOND_MS);
    let mut seconds = 0;
    while !processes.unassigned().is_empty() {
        processes.step();
        seconds += 1;
    }
    (processes.quarantined.len(), seconds)
}

#[test]
fn a_bad_deployment_leaves_no_sound_shard_in_quarantine() {
    for shards in [1, 8, 64] {
        for broken in [1, 3, 6, 8] {
            for restart_ms in [2 * SECOND_MS, 20 * SECOND_MS] {
                let runs = Vec::from_iter(
                    (0..3).map(|seed| bad_deployment(shards, broken, restart_ms, seed)),
                );
                assert!(
                    runs.iter().all(|(_, seconds)| *seconds <= 30),
                    "{shards} {broken} {restart_ms}: {runs:?}"
                );
            }
        }
    }
}

#[test]
fn a_rollout_that_kills_its_workers_quarantines_nothing() {
    for shards in [8, 64, 200, 600] {
        for pause_ms in [10 * SECOND_MS, 30 * SECOND_MS] {
            let mut processes = Processes::new(shards, 8, None, 1);
            for n in 0..8 {
                processes.crash(n);
                processes.run(pause_ms / 2);
                processes.fleet.join(n + 8);
                processes.run(pause_ms / 2);
            }
            processes.run(TTL_MS);
            assert_eq!(processes.quarantined, [].into(), "{shards} shards, every {pause_ms} ms");
        }
    }
}

/// Runs for `ms`, in which each shard fails at once on the workers for which `fails` is true.
/// Returns the number of failures.
fn run_failing(fleet: &mut Fleet, ms: u64, fails: impl Fn(usize, usize) -> bool) -> usize {
    let mut failures = 0;
    for _ in 0..ms / 250 {
        fleet.wait(250);
        fleet.settle();
        let held = fleet.table.shards().filter_map(|(id, Shard { holder, fencing_token, .. })| {
            Some((id.clone(), holder.clone()?, *fencing_token))
        });
        let failing =
            Vec::from_iter(held.filter(|(id, it, _)| fails(number(id), worker_number(it))));
        failures += failing.len();
        fleet.entry(|table, at| {
            for (id, holder, token) in failing {
                table.release(at, Some(&holder), &id, token, Some("no disk")).expect("it holds it");
            }
        });
    }
    failures
}

#[test]
fn a_worker_that_cannot_start_shards_loses_them_and_is_tried_with_one_at_a_time() {
    let mut fleet = Fleet::running(Settings::default(), 64, 4);
    assert_eq!(run_failing(&mut fleet, SECOND_MS, |_, worker| worker == 0), 16);
    assert_eq!(BTreeSet::from_iter(fleet.held()), [0, 21, 22].into());
    assert_eq!(fleet.table.counts().unassigned, 0);
    assert_eq!(fleet.table.worker_failures()[&worker(0)].error, "no disk");
    // Trials come after 10, 30, 70, 150 and 310 s.
    assert_eq!(run_failing(&mut fleet, 10 * MINUTE_MS, |_, worker| worker == 0), 5);
    run_failing(&mut fleet, 2 * MINUTE_MS, |_, _| false);
    assert_eq!(fleet.held(), [16; 4]);
    assert_eq!(fleet.table.counts().failing_workers, 0);
}

#[test]
fn a_shard_that_fails_everywhere_backs_off_and_costs_no_worker_its_shards() {
    let mut fleet = Fleet::running(Settings::default(), 64, 4);
    let failures = run_failing(&mut fleet, 10 * MINUTE_MS, |shard, _| shard == 9);
    assert!((20..=26).contains(&failures), "{failures}");
    assert_eq!(fleet.table.failed().collect::<Vec<_>>(), [&shard(9)]);
    assert_eq!(fleet.table.counts().failing_workers, 0);
    assert!(fleet.moved.iter().filter(|id| **id != shard(9)).count() <= 4, "{:?}", fleet.moved);
    run_failing(&mut fleet, 31 * SECOND_MS, |_, _| false);
    assert_eq!(fleet.table.counts().unassigned, 0);
}

#[test]
fn a_shard_finds_the_only_worker_on_which_it_runs() {
    for good in 0..6 {
        let mut fleet = Fleet::running(Settings::default(), 1, 6);
        run_failing(&mut fleet, 2 * MINUTE_MS, |_, worker| worker != good);
        assert_eq!(fleet.record(0).holder, Some(worker(good)));
    }
}

#[test]
fn all_shards_run_again_soon_after_a_dependency_of_all_workers_is_back() {
    for workers in [1, 4] {
        let mut fleet = Fleet::running(Settings::default(), 64, workers);
        run_failing(&mut fleet, 20 * MINUTE_MS, |_, _| true);
        run_failing(&mut fleet, 31 * SECOND_MS, |_, _| false);
        assert_eq!(fleet.table.counts().unassigned, 0);
        let held = fleet.held();
        assert!(held.iter().all(|held| *held <= 2 * 64 / workers), "{held:?}");
    }
}
