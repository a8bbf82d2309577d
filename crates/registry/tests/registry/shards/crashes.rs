//! Workers that crash or fail: because of a shard, a bad deployment, a rollout or a lost zone.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use roster_registry::names::InstanceId;
use roster_registry::shards::{Departure, Settings, Shard};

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
    /// The workers that die within seconds of their start.
    broken: BTreeSet<usize>,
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
        let mut fleet = Fleet::running(Settings::default(), shards, workers);
        fleet.wait(10 * MINUTE_MS);
        Self {
            fleet,
            random: Rng::with_seed(seed),
            poison: BTreeSet::new(),
            broken: BTreeSet::new(),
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
        let poisoned = self.poison.iter().filter_map(|n| self.fleet.record(*n).holder.as_ref());
        let mut dying = Vec::from_iter(poisoned.map(worker_number));
        dying.extend(self.broken.iter().filter(|_| self.random.u8(0..8) == 0));
        dying.into_iter().for_each(|n| self.crash(n));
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
    assert_eq!(fleet.held()[0], 0);
    assert_eq!(fleet.table.counts().unassigned, 0);
    assert_eq!(fleet.table.failing_workers()[&worker(0)].error, "no disk");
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
