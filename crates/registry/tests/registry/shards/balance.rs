//! Plans with costs, zones, a limit and pins.

use std::ops::Range;

use fastrand::Rng;
use proptest::collection::vec;
use proptest::prelude::*;
use roster_registry::shards::{
    Cause, Cost, CostSource, Departure, HandoverMode, ReportedCosts, Settings, Surplus, Traits,
    Worker,
};

use super::actions::{shard, worker};
use super::fleet::{Fleet, number, zipf};

const MINUTE_MS: u64 = 60_000;

fn by(cost: CostSource) -> Settings {
    Settings { cost, ..Settings::default() }
}

fn by_weight(costs: &[u64], workers: usize) -> Fleet {
    let mut fleet = Fleet::with_costs(by(CostSource::Weight), costs, workers);
    fleet.settle();
    fleet
}

/// Shards, workers and the exponent of the distribution of costs.
const FLEETS: [(usize, usize, f64); 3] = [(64, 8, 0.5), (256, 10, 0.8), (1_000, 25, 0.6)];

#[test]
fn the_busiest_worker_stays_near_the_best_possible_while_workers_come_and_go() {
    for (shards, workers, exponent) in FLEETS {
        for seed in 0..10 {
            let mut random = Rng::with_seed(seed);
            let costs = zipf(shards, exponent, &mut random);
            let mut fleet = by_weight(&costs, workers);
            for newcomer in workers..workers + 6 {
                fleet.leave(newcomer - workers, Departure::Left);
                fleet.settle();
                let after_loss = fleet.peak_to_bound(&costs);
                fleet.join(newcomer);
                fleet.settle();
                let worst = after_loss.max(fleet.peak_to_bound(&costs));
                assert!(worst <= 1.10, "{worst} with {shards} shards and seed {seed}");
                assert!(!fleet.rebalance(), "a second plan moved shards");
            }
            assert_eq!(fleet.table.verify(), Ok(()));
        }
    }
}

#[test]
fn a_join_moves_little_more_than_the_share_of_the_new_worker_and_few_shards() {
    for (shards, workers, exponent) in FLEETS {
        for seed in 0..10 {
            let costs = zipf(shards, exponent, &mut Rng::with_seed(seed));
            let mut fleet = by_weight(&costs, workers);
            fleet.join(workers);
            let moved = fleet.settle();
            let share = costs.iter().sum::<u64>() as f64 / (workers + 1) as f64;
            let moved_load = moved.iter().map(|id| costs[number(id)]).sum::<u64>() as f64;
            let ratio = moved_load / share;
            assert!((0.85..=1.15).contains(&ratio), "{ratio} with {shards} shards and seed {seed}");
            assert!(moved.len() <= 3 * shards / 2 / workers, "{} of {shards}", moved.len());
            assert!(moved.iter().all(|id| {
                fleet
                    .record(number(id))
                    .last_move
                    .as_ref()
                    .is_some_and(|it| it.cause == Cause::Balance)
            }));
        }
    }
}

#[test]
fn a_set_that_was_balanced_by_count_is_balanced_by_cost_in_one_plan() {
    for (shards, workers, exponent) in FLEETS {
        for seed in 0..20 {
            let costs = zipf(shards, exponent, &mut Rng::with_seed(seed));
            let mut fleet = Fleet::running(by(CostSource::Reported), shards, workers);
            set_costs(&mut fleet, costs.iter().copied().enumerate());
            fleet.settle();
            let ratio = fleet.peak_to_bound(&costs);
            assert!(ratio <= 1.10, "{ratio} with {shards} shards and seed {seed}");
            assert!(!fleet.rebalance(), "a second plan moved shards");
        }
    }
}

fn set_costs(fleet: &mut Fleet, costs: impl IntoIterator<Item = (usize, u64)>) {
    fleet.entry(|table, _| {
        costs.into_iter().for_each(|(n, cost)| table.set_cost(&shard(n), Cost::saturating(cost)));
    });
}

#[test]
fn a_hot_shard_gets_a_worker_to_itself_and_the_others_share_the_rest() {
    let mut fleet = Fleet::running(by(CostSource::Reported), 61, 4);
    let costs = Vec::from_iter((0..61).map(|n| if n == 0 { 100_000 } else { 1_000 }));
    set_costs(&mut fleet, costs.iter().copied().enumerate());
    let moved = fleet.settle();
    assert!(!moved.contains(&shard(0)), "the hot shard itself moved");
    let mut held = fleet.held();
    held.sort_unstable();
    assert!(held[0] <= 4 && held[3] - held[1] <= 2, "{held:?}");
}

/// Gives each shard of the worker `n` the same cost.
fn set_costs_on(fleet: &mut Fleet, n: usize, cost: u64) {
    let shards = Vec::from_iter(fleet.table.of_worker(&worker(n)).into_iter().map(number));
    set_costs(fleet, shards.into_iter().map(|n| (n, cost)));
}

/// Returns the highest load of the workers, divided by their mean load.
fn peak_among(fleet: &Fleet, workers: Range<usize>) -> f64 {
    let loads = Vec::from_iter(workers.map(|n| fleet.table.planned_load(&worker(n)) as f64));
    loads.iter().copied().fold(0.0, f64::max) * loads.len() as f64 / loads.iter().sum::<f64>()
}

/// Checks that the workers 1 to 3 are balanced among themselves, with the usual tolerance.
fn assert_the_others_share_the_rest(mut fleet: Fleet) {
    (1..4).for_each(|n| set_costs_on(&mut fleet, n, 1_000));
    fleet.settle();
    set_costs_on(&mut fleet, 1, 1_050);
    assert_eq!(fleet.settle(), []);
    set_costs_on(&mut fleet, 1, 1_250);
    fleet.settle();
    assert!(peak_among(&fleet, 1..4) <= 1.04, "{:?}", fleet.held());
}

#[test]
fn a_hot_shard_does_not_raise_the_share_of_the_other_workers() {
    for hot_cost in [250_000, 900_000] {
        let mut fleet = Fleet::running(by(CostSource::Reported), 400, 4);
        let hot = number(fleet.table.of_worker(&worker(0))[0]);
        set_costs(&mut fleet, (0..400).map(|n| (n, if n == hot { hot_cost } else { 1_000 })));
        fleet.settle();
        assert_the_others_share_the_rest(fleet);
    }
}

#[test]
fn a_full_worker_does_not_lower_the_share_of_the_other_workers() {
    let settings = Settings { max_per_worker: Some(150), ..by(CostSource::Reported) };
    let mut fleet = Fleet::running(settings, 450, 4);
    fleet.join_as(0, Worker { weight: 10, ..Worker::default() });
    set_costs(&mut fleet, (0..450).map(|n| (n, 1_000)));
    fleet.settle();
    assert_eq!(fleet.held()[0], 150);
    assert_the_others_share_the_rest(fleet);
}

#[test]
fn a_busy_zone_does_not_raise_the_share_of_the_other_workers() {
    let mut fleet = Fleet::new(Settings { zone_affinity: true, ..by(CostSource::Reported) });
    fleet.entry(|table, _| {
        let zone = |n| if n < 200 { "a" } else { "" };
        (0..500).for_each(|n| table.add(&shard(n), Traits { weight: None, zone: zone(n).into() }));
    });
    fleet.join_as(0, in_zone("a"));
    (1..4).for_each(|n| fleet.join(n));
    set_costs(&mut fleet, (0..500).map(|n| (n, 1_000)));
    fleet.settle();
    assert_eq!(fleet.held(), [200, 100, 100, 100]);
    assert_the_others_share_the_rest(fleet);
}

#[test]
fn workers_get_load_in_proportion_to_their_weights() {
    let costs = zipf(400, 0.5, &mut Rng::with_seed(1));
    let mut fleet = by_weight(&costs, 3);
    for (n, weight) in [(3, 2), (4, 5)] {
        fleet.join_as(n, Worker { weight, ..Worker::default() });
        fleet.settle();
    }
    let per_weight = costs.iter().sum::<u64>() as f64 / 10.0;
    for (load, weight) in fleet.loads(&costs).into_values().zip([1.0, 1.0, 1.0, 2.0, 5.0]) {
        let ratio = load as f64 / weight / per_weight;
        assert!((0.9..=1.1).contains(&ratio), "{ratio} at weight {weight}");
    }
}

#[test]
fn a_heavy_shard_displaces_light_ones_if_it_fits_nowhere() {
    let mut fleet = Fleet::running(by(CostSource::Reported), 22, 2);
    // One worker has two heavy shards, and the other one many light ones.
    let is_on_first = |n: &usize| fleet.record(*n).holder == Some(worker(0));
    let (first, second): (Vec<_>, Vec<_>) = (0..22).partition(is_on_first);
    let mut costs = vec![1; 22];
    first[..2].iter().for_each(|n| costs[*n] = 70_000);
    second.iter().for_each(|n| costs[*n] = 9_000);
    set_costs(&mut fleet, costs.iter().copied().enumerate());
    fleet.settle();
    assert!(fleet.peak_to_bound(&costs) <= 1.08, "{:?}", fleet.loads(&costs));
}

#[test]
fn a_shard_without_a_report_counts_with_the_mean_cost() {
    let mut fleet = Fleet::running(by(CostSource::Reported), 4, 2);
    assert_eq!(fleet.table.total_load(), 4 * Cost::UNIT);
    set_costs(&mut fleet, [(0, 10_000), (1, 30_000)]);
    assert_eq!(fleet.table.default_cost(), 20_000);
    assert_eq!(fleet.table.total_load(), 80_000);
}

/// Workers that report their costs every 10 s, off by up to 30 %, and a leader that logs them.
struct Reporting {
    fleet: Fleet,
    reported: ReportedCosts,
    random: Rng,
    logged: usize,
}

impl Reporting {
    fn new(shards: usize, workers: usize, seed: u64) -> Self {
        let fleet = Fleet::running(by(CostSource::Reported), shards, workers);
        Self { fleet, reported: ReportedCosts::default(), random: Rng::with_seed(seed), logged: 0 }
    }

    /// Runs for `ms`, and returns the number of moves.
    fn run(&mut self, costs: &[u64], ms: u64) -> usize {
        let before = self.fleet.moved.len();
        for _ in 0..ms / 10_000 {
            self.fleet.wait(10_000);
            let Fleet { table, now_ms, .. } = &self.fleet;
            for (n, cost) in costs.iter().enumerate() {
                let noisy = *cost as f64 * (0.7 + 0.6 * self.random.f64());
                self.reported.report(table, &shard(n), Cost::saturating(noisy as u64), *now_ms);
            }
            let updates = self.reported.updates(table, *now_ms);
            self.logged += updates.len();
            set_costs(
                &mut self.fleet,
                updates.iter().map(|(id, it)| (number(id), it.thousandths())),
            );
            self.fleet.settle();
        }
        self.fleet.moved.len() - before
    }
}

#[test]
fn noisy_but_steady_reports_move_almost_nothing() {
    let mut moves = 0;
    for seed in 0..4 {
        let costs = zipf(256, 0.8, &mut Rng::with_seed(seed));
        let mut reporting = Reporting::new(256, 10, seed);
        reporting.run(&costs, 10 * MINUTE_MS);
        reporting.logged = 0;
        for _ in 0..12 {
            moves += reporting.run(&costs, 5 * MINUTE_MS);
            let ratio = reporting.fleet.peak_to_bound(&costs);
            assert!(ratio <= 1.10, "{ratio} with seed {seed}");
        }
        let reports = 256 * 360;
        assert!(reporting.logged < reports / 10, "{} of {reports} were logged", reporting.logged);
    }
    assert!(moves <= 4 * 6, "{moves} moves in four hours");
}

#[test]
fn a_shard_that_becomes_hot_is_noticed_within_minutes() {
    let mut costs = vec![1_000; 200];
    let mut reporting = Reporting::new(200, 10, 1);
    assert_eq!(reporting.run(&costs, 10 * MINUTE_MS), 0);
    costs[7] = 12_000;
    assert!(reporting.fleet.peak_to_bound(&costs) > 1.4);
    reporting.run(&costs, 6 * MINUTE_MS);
    assert!(reporting.fleet.peak_to_bound(&costs) <= 1.10, "{:?}", reporting.fleet.loads(&costs));
}

#[test]
fn a_new_leader_starts_from_the_logged_costs() {
    let costs = vec![5_000; 40];
    let mut reporting = Reporting::new(40, 4, 1);
    reporting.run(&costs, 5 * MINUTE_MS);
    let Fleet { table, now_ms, .. } = &reporting.fleet;
    let mut reported = ReportedCosts::default();
    reported.report(table, &shard(0), Cost::saturating(31_000), *now_ms);
    assert_eq!(reported.updates(table, *now_ms), [], "it waits for the other workers");
    let updates = reported.updates(table, now_ms + 20_000);
    let [(_, cost)] = &updates[..] else { panic!("{updates:?}") };
    assert!((6_000..8_000).contains(&cost.thousandths()), "one report counts for a part: {cost}");
}

fn limited(max_per_worker: u32) -> Settings {
    Settings { max_per_worker: Some(max_per_worker), ..Settings::default() }
}

#[test]
fn what_exceeds_the_limit_stays_unassigned_until_more_workers_join() {
    let mut fleet = Fleet::running(limited(30), 200, 1);
    assert_eq!(fleet.held(), [30]);
    assert_eq!((fleet.table.counts().unassigned, fleet.table.counts().over_limit), (170, 170));
    for n in 1..6 {
        fleet.join(n);
        assert_eq!(fleet.settle(), [], "a running shard moved");
    }
    (6..8).for_each(|n| fleet.join(n));
    fleet.settle();
    assert_eq!(fleet.held(), [25; 8]);
    assert_eq!(fleet.table.counts().over_limit, 0);
}

#[test]
fn a_lowered_limit_moves_what_fits_elsewhere_and_stops_nothing() {
    let mut fleet = Fleet::running(Settings::default(), 30, 1);
    fleet.join_as(0, Worker { weight: 100, ..Worker::default() });
    fleet.join(1);
    fleet.settle();
    fleet.entry(|table, _| table.set_settings(limited(10)));
    let moved = fleet.settle();
    assert_eq!(fleet.held(), [20, 10]);
    assert_eq!(fleet.table.counts().over_limit, 10);
    assert_eq!(
        fleet.record(number(&moved[0])).last_move.as_ref().map(|it| it.cause),
        Some(Cause::Limit)
    );
}

#[test]
fn a_draining_worker_keeps_the_shards_that_fit_nowhere_else() {
    let mut fleet = Fleet::running(limited(6), 10, 2);
    fleet.join_as(0, Worker { available: false, ..Worker::default() });
    fleet.settle();
    assert_eq!(fleet.held(), [4, 6]);
}

/// Creates a set with 100 shards in each of the zones a, b and c, and two workers in each of `zones`.
fn zoned(settings: Settings, zones: &[&str]) -> Fleet {
    let mut fleet = Fleet::new(Settings { zone_affinity: true, ..settings });
    fleet.entry(|table, _| {
        for n in 0..300 {
            table.add(&shard(n), Traits { weight: None, zone: ["a", "b", "c"][n % 3].into() });
        }
    });
    for (n, zone) in zones.iter().flat_map(|zone| [zone, zone]).enumerate() {
        fleet.join_as(n, in_zone(zone));
    }
    fleet.settle();
    fleet
}

fn in_zone(zone: &str) -> Worker {
    Worker { zone: zone.into(), ..Worker::default() }
}

fn in_other_zones(fleet: &Fleet) -> usize {
    let zone_of = |id| &fleet.table.worker(id).expect("a worker").zone;
    let shards = fleet.table.shards();
    shards.filter(|(_, it)| it.holder.as_ref().is_some_and(|id| *zone_of(id) != it.zone)).count()
}

#[test]
fn shards_run_in_their_zone_leave_it_with_its_last_worker_and_return() {
    let mut fleet = zoned(Settings::default(), &["a", "b", "c"]);
    assert_eq!((fleet.held(), in_other_zones(&fleet)), (vec![50; 6], 0));
    fleet.leave(4, Departure::Left);
    assert_eq!(fleet.settle().len(), 50);
    assert_eq!((fleet.held(), in_other_zones(&fleet)), (vec![50, 50, 50, 50, 100], 0));
    fleet.leave(5, Departure::Left);
    assert_eq!(fleet.settle().len(), 100);
    assert_eq!((fleet.held(), in_other_zones(&fleet)), (vec![75; 4], 100));
    (4..6).for_each(|n| fleet.join_as(n, in_zone("c")));
    let moved = fleet.settle();
    assert_eq!((moved.len(), fleet.held(), in_other_zones(&fleet)), (100, vec![50; 6], 0));
    assert_eq!(
        fleet.record(number(&moved[0])).last_move.as_ref().map(|it| it.cause),
        Some(Cause::Zone)
    );
}

#[test]
fn a_worker_in_a_zone_without_shards_gets_only_those_of_zones_without_workers() {
    let mut fleet = zoned(Settings::default(), &["a", "b"]);
    fleet.join_as(4, in_zone("d"));
    fleet.settle();
    assert_eq!((fleet.held(), in_other_zones(&fleet)), (vec![60; 5], 100));
    fleet.join_as(5, in_zone("d"));
    fleet.join_as(6, in_zone("d"));
    fleet.settle();
    assert_eq!(fleet.held()[..4], [50; 4]);
    assert_eq!(in_other_zones(&fleet), 100);
}

#[test]
fn the_limit_spills_shards_into_other_zones() {
    let mut fleet = zoned(limited(70), &["a", "b", "c"]);
    fleet.leave(5, Departure::Left);
    fleet.settle();
    assert_eq!((fleet.held()[4], in_other_zones(&fleet)), (70, 30));
    assert_eq!(fleet.table.counts().unassigned, 0);
}

#[test]
fn shards_without_a_zone_leave_the_room_in_a_zone_to_its_own_shards() {
    let mut fleet = Fleet::new(Settings { zone_affinity: true, ..limited(10) });
    fleet.entry(|table, _| {
        (0..20).for_each(|n| {
            table.add(&shard(n), Traits { weight: None, zone: ["a", ""][n % 2].into() });
        });
    });
    fleet.join_as(0, in_zone("a"));
    fleet.join(1);
    fleet.settle();
    assert_eq!(in_other_zones(&fleet), 0);
}

#[test]
fn a_simulation_counts_the_moves_that_only_even_out_the_load() {
    let fleet = Fleet::running(limited(100), 12, 3);
    let simulate = |join: &[_], leave: &[_]| fleet.table.simulate(join, leave, &Surplus::default());
    assert_eq!(simulate(&[(worker(3), Worker::default())], &[]).voluntary, 3);
    assert_eq!(simulate(&[], &[worker(0)]).voluntary, 0);
}

#[test]
fn pinned_shards_stay_and_others_make_room() {
    let mut fleet = Fleet::running(Settings::default(), 12, 3);
    fleet.entry(|table, at| (0..6).for_each(|n| table.pin(at, &shard(n), &worker(0))));
    fleet.settle();
    assert_eq!(fleet.held(), [6, 3, 3]);
    assert!((0..6).all(|n| fleet.record(n).holder == Some(worker(0))));
    fleet.entry(|table, _| (0..6).for_each(|n| table.unpin(&shard(n))));
    fleet.settle();
    assert_eq!(fleet.held(), [4, 4, 4]);
}

#[test]
fn the_shards_of_a_lost_worker_go_to_their_standbys_if_those_have_room() {
    let mut fleet = Fleet::running(limited(1_000), 400, 8);
    (0..8).for_each(|n| fleet.join_as(n, Worker { weight: 4, ..Worker::default() }));
    fleet.entry(|table, _| table.set_copies(2));
    let lost = fleet.table.of_worker(&worker(0)).into_iter();
    let lost = Vec::from_iter(lost.map(|id| (number(id), fleet.table.standbys(id))));
    fleet.leave(0, Departure::Left);
    fleet.settle();
    let on_standby = lost.iter().filter(|(n, it)| fleet.record(*n).holder.as_ref() == it.first());
    assert!(on_standby.count() >= 35);
    assert_eq!((fleet.moved.len(), fleet.table.imbalance()), (50, 0));
}

#[test]
fn with_zone_affinity_a_shard_goes_to_its_first_standby_in_its_zone() {
    let mut fleet = zoned(Settings::default(), &["a", "b", "c", "a", "b", "c"]);
    fleet.entry(|table, _| table.set_copies(12));
    let lost = fleet.table.of_worker(&worker(0)).into_iter();
    let lost = Vec::from_iter(lost.map(|id| (number(id), fleet.table.standbys(id))));
    // With these shards, the workers of zones a and c are far below their share.
    fleet.entry(|table, _| {
        (300..900).for_each(|n| table.add(&shard(n), Traits { weight: None, zone: "b".into() }));
    });
    fleet.settle();
    fleet.leave(0, Departure::Left);
    fleet.settle();
    assert_eq!(in_other_zones(&fleet), 0);
    let is_in_zone = |id: &&_| fleet.table.worker(id).is_some_and(|it| it.zone == "a");
    let on_standby = lost
        .iter()
        .filter(|(n, it)| fleet.record(*n).holder.as_ref() == it.iter().find(is_in_zone));
    assert!(on_standby.count() >= 20);
}

#[test]
fn a_worker_that_returns_to_a_lower_limit_gets_only_what_fits() {
    let settings = Settings { rebalance_delay_ms: Some(30_000), ..Settings::default() };
    let mut fleet = Fleet::running(settings, 4, 1);
    fleet.leave(0, Departure::Left);
    fleet.entry(|table, _| table.set_settings(Settings { max_per_worker: Some(3), ..settings }));
    fleet.join(0);
    fleet.settle();
    assert_eq!(fleet.held(), [3]);
}

#[test]
fn workers_that_restart_in_time_get_their_shards_back() {
    let settings = Settings { rebalance_delay_ms: Some(30_000), ..Settings::default() };
    let mut fleet = Fleet::running(settings, 120, 6);
    let holders = |fleet: &Fleet| Vec::from_iter((0..120).map(|n| fleet.record(n).holder.clone()));
    let before = holders(&fleet);
    for n in 0..6 {
        fleet.leave(
            n,
            if n % 2 == 0 { Departure::Left } else { Departure::Crashed { silent_ms: 0 } },
        );
        fleet.settle();
        fleet.wait(29_999);
        assert_eq!(fleet.table.counts().reserved, 20);
        fleet.join(n);
        fleet.settle();
        assert_eq!(holders(&fleet), before);
    }
    fleet.leave(0, Departure::Left);
    fleet.wait(30_000);
    assert_eq!(fleet.held(), [24; 5]);
}

#[test]
fn a_pin_lasts_through_a_restart_within_the_delay_and_no_longer() {
    let settings = Settings { rebalance_delay_ms: Some(30_000), ..Settings::default() };
    let mut fleet = Fleet::running(settings, 4, 2);
    fleet.entry(|table, at| (0..4).for_each(|n| table.pin(at, &shard(n), &worker(0))));
    fleet.settle();
    fleet.release_revoked();
    for (away_ms, held) in [(29_000, [4, 0]), (30_000, [2, 2])] {
        fleet.leave(0, Departure::Left);
        fleet.wait(away_ms);
        assert_eq!(fleet.table.verify(), Ok(()));
        fleet.join(0);
        fleet.settle();
        assert_eq!(fleet.held(), held);
    }
}

#[test]
fn a_plan_does_not_replace_a_next_worker_for_which_the_holder_is_stopping() {
    let draining = || Worker { available: false, ..Worker::default() };
    // A third worker joins, the holder's drain ends, or the next worker is drained too.
    let changes = [
        (2, Worker::default(), vec![0, 3, 3]),
        (0, Worker::default(), vec![3, 3]),
        (1, draining(), vec![0, 6]),
    ];
    for handover in [HandoverMode::Prepare, HandoverMode::Overlap] {
        for (n, properties, held) in changes.clone() {
            let mut fleet = Fleet::running(Settings { handover, ..Settings::default() }, 6, 1);
            fleet.join_as(0, draining());
            fleet.join(1);
            fleet.rebalance();
            fleet.report_ready(0);
            fleet.join_as(n, properties);
            assert!(!fleet.rebalance(), "a handover has changed");
            fleet.release_revoked();
            assert_eq!(fleet.held()[1], 6);
            fleet.settle();
            fleet.report_ready(0);
            fleet.release_revoked();
            assert_eq!(fleet.held(), held);
        }
    }
}

/// Returns the load of the busiest worker in the best assignment, by trying all.
fn optimum(costs: &[u64], loads: &mut [u64]) -> u64 {
    let Some((cost, rest)) = costs.split_first() else {
        return loads.iter().copied().max().unwrap_or(0);
    };
    let distinct = loads.iter().position(|load| *load == 0).map_or(loads.len(), |empty| empty + 1);
    let each = (0..distinct).map(|n| {
        loads[n] += cost;
        let peak = optimum(rest, loads);
        loads[n] -= cost;
        peak
    });
    each.min().unwrap_or(0)
}

#[test]
fn with_few_shards_per_worker_the_plan_is_close_to_the_optimum() {
    let mut ratios = Vec::new();
    for seed in 0..300 {
        let mut random = Rng::with_seed(seed);
        let workers = random.usize(2..=4);
        let costs = Vec::from_iter((0..random.usize(3..=9)).map(|_| random.u64(1_000..20_000)));
        let mut fleet = Fleet::running(by(CostSource::Reported), costs.len(), workers);
        set_costs(&mut fleet, costs.iter().copied().enumerate());
        fleet.settle();
        let peak = fleet.loads(&costs).into_values().max().unwrap_or(0);
        ratios.push(peak as f64 / optimum(&costs, &mut vec![0; workers]) as f64);
    }
    ratios.sort_by(f64::total_cmp);
    assert!(ratios[299] <= 1.10, "{:?}", &ratios[290..]);
}

proptest! {
    /// Whatever the costs, weights, zones and limit: as many shards as possible are assigned, no
    /// worker exceeds the limit, and plans come to an end.
    #[test]
    fn plans_assign_what_fits_and_come_to_rest(
        shards in vec((1..50_000_u64, 0..4_usize), 0..60),
        workers in vec((1..5_u16, 0..4_usize), 1..8),
        max_per_worker in prop::option::of(1..20_u32),
        cost in prop::sample::select(vec![CostSource::Equal, CostSource::Weight]),
        zone_affinity: bool,
        copies in 1..4_u8,
    ) {
        let zone = |n: usize| if zone_affinity { ["", "a", "b", "c"][n] } else { "" };
        let mut fleet = Fleet::new(Settings { cost, max_per_worker, zone_affinity, ..Settings::default() });
        fleet.entry(|table, _| for (n, (thousandths, z)) in shards.iter().enumerate() {
            let weight = (cost == CostSource::Weight).then(|| Cost::saturating(*thousandths));
            table.add(&shard(n), Traits { weight, zone: zone(*z).into() });
        });
        fleet.entry(|table, _| table.set_copies(copies));
        let limit = max_per_worker.map_or(usize::MAX, |limit| limit as usize);
        for (n, (weight, z)) in workers.iter().enumerate() {
            fleet.join_as(n, Worker { weight: *weight, ..in_zone(zone(*z)) });
            let mut plans = 0;
            while fleet.rebalance() {
                let shares = Vec::from_iter(fleet.table.workers().map(|(id, _)| fleet.table.share(id)));
                prop_assert!(shares.iter().all(|share| share.held + share.incoming <= limit));
                fleet.release_revoked();
                plans += 1;
                // Under a limit, a worker has room again only after it has released a shard. With
                // one free place, a plan moves one shard, and an exchange takes two plans.
                let plans_max = if max_per_worker.is_some() { 2 * shards.len() } else { 1 };
                prop_assert!(plans <= plans_max);
            }
            prop_assert_eq!(fleet.table.verify(), Ok(()));
            prop_assert_eq!(fleet.table.counts().assigned, shards.len().min(limit.saturating_mul(n + 1)));
        }
    }

    /// With equal costs, a limit that is not reached makes no difference to the numbers of shards.
    #[test]
    fn equal_costs_are_balanced_exactly_and_with_the_fewest_moves(shards in 0..200_usize, workers in 1..10_usize) {
        let mut fleet = Fleet::running(limited(1_000), shards, workers);
        fleet.join(workers);
        prop_assert_eq!(fleet.settle().len(), fleet.table.load(&worker(workers)));
        prop_assert_eq!(fleet.table.imbalance(), 0);
    }
}
