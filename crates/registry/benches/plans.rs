//! Measures how long it takes to plan a set of 100,000 shards on 500 workers, with and without costs.
//!
//! ```text
//! cargo bench --package roster-registry
//! ```

#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

use std::io::{Write, stdout};
use std::time::{Duration, Instant};

use roster_registry::names::{InstanceId, Revision};
use roster_registry::shards::{
    Cost, CostSource, Departure, Settings, ShardTable, Surplus, Traits, Worker,
};

const SHARDS: usize = 100_000;
const WORKERS: usize = 500;

/// The exponent of the costs' Zipf distribution.
const EXPONENT: f64 = 0.8;

/// Each plan is timed this often, and the shortest time counts.
const REPEATS: usize = 9;

fn main() -> std::io::Result<()> {
    for cost in [CostSource::Equal, CostSource::Weight] {
        let mut table = unassigned(cost);
        let first = time_plan(&table);
        table.rebalance(Revision(2), &Surplus::default());
        table.finish(Revision(2));

        let mut joined = table.clone();
        joined.put_worker(&worker(WORKERS), Worker::default());
        let join = time_plan(&joined);

        table.remove_worker(Revision(3), &worker(most_shards(&table)), Departure::Left);
        table.finish(Revision(3));
        let loss = time_plan(&table);
        writeln!(stdout(), "{cost:?}: first plan {first:.1?}, join {join:.2?}, loss {loss:.2?}")?;
    }
    Ok(())
}

fn unassigned(cost: CostSource) -> ShardTable {
    let mut table = ShardTable::default();
    table.set_settings(Settings { cost, ..Settings::default() });
    table.set_time(0, 0);
    for rank in 1..=SHARDS {
        let zipf = Cost::saturating((1e9 / (rank as f64).powf(EXPONENT)) as u64);
        let weight = (cost == CostSource::Weight).then_some(zipf);
        let id = rank.to_string().parse().expect("a shard id");
        table.add(&id, Traits { weight, ..Traits::default() });
    }
    (0..WORKERS).for_each(|number| table.put_worker(&worker(number), Worker::default()));
    table.finish(Revision(1));
    table
}

fn worker(number: usize) -> InstanceId {
    format!("worker-{number}").parse().expect("a worker id")
}

/// Returns the number of the worker with the most shards.
fn most_shards(table: &ShardTable) -> usize {
    (0..WORKERS).max_by_key(|number| table.load(&worker(*number))).unwrap_or(0)
}

/// Returns the time that it takes to compute a plan, and to apply it to a copy of the table.
fn time_plan(table: &ShardTable) -> Duration {
    let times = (0..REPEATS).map(|_| {
        let mut table = table.clone();
        let began = Instant::now();
        table.rebalance(Revision(4), &Surplus::default());
        began.elapsed()
    });
    times.min().unwrap_or_default()
}
