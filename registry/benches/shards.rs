//! Benchmarks of shard sets: the time to assign shards to workers, and the memory use. For the
//! memory use, read `max alloc` in the output of the benchmark `memory`.
//!
//! Run them with `cargo bench -p roster-registry --bench shards`.

use divan::{AllocProfiler, Bencher};
use roster_registry::names::{InstanceId, Revision, ShardId};
use roster_registry::shards::{Changed, ShardTable, Worker};

#[global_allocator]
static ALLOCATOR: AllocProfiler = AllocProfiler::system();

fn main() {
    divan::main();
}

/// The numbers of shards and workers.
const SIZES: [(usize, usize); 2] = [(10_000, 100), (100_000, 1_000)];
const AT: Revision = Revision(2);

/// A typical id: an address and a port, 26 to 29 bytes.
fn worker(n: usize) -> InstanceId {
    let text = format!("fetcher-{n:05}@10.20.{}.{}:8719", n / 256, n % 256);
    text.parse().expect("a worker id")
}

fn shard(n: usize) -> ShardId {
    let text = format!("app-{}/10.{}.{}.{}:8719", n % 50, n >> 16, (n >> 8) % 256, n % 256);
    text.parse().expect("a shard id")
}

fn properties() -> Worker {
    Worker { weight: 1, zone: "zone-a".into(), available: true, suspect: false }
}

/// Returns a shard set with workers and shards, but with no shard assigned yet.
fn unplanned(shards: usize, workers: usize, copies: u8) -> ShardTable {
    let mut table = ShardTable::new(0, copies);
    for n in 0..workers {
        table.put_worker(&worker(n), properties());
    }
    for n in 0..shards {
        table.add(&shard(n));
    }
    table.finish(Revision(1));
    table
}

fn planned((shards, workers): (usize, usize)) -> ShardTable {
    let mut table = unplanned(shards, workers, 1);
    rebalance(&mut table);
    table
}

fn without_a_tenth(size: (usize, usize)) -> ShardTable {
    let mut table = planned(size);
    for n in 0..size.1 / 10 {
        table.remove_worker(AT, &worker(n * 10));
    }
    table.finish(AT);
    table
}

fn rebalance(table: &mut ShardTable) -> Vec<Changed> {
    table.rebalance(AT);
    table.finish(AT)
}

/// Measures `operation` on a fresh clone of `table` each time. This matches a real node, which
/// applies log entries to a clone while readers use the original. The result is dropped outside the
/// measured time.
fn on_copies<T>(
    bencher: Bencher<'_, '_>,
    table: &ShardTable,
    operation: impl Fn(&mut ShardTable) -> T + Sync,
) {
    bencher.with_inputs(|| table.clone()).bench_local_values(|mut copy| {
        let output = operation(&mut copy);
        (copy, output)
    });
}

/// The first assignment of all shards to workers, including the updates of the table's shard
/// records and indexes.
#[divan::bench(args = SIZES, sample_count = 20, sample_size = 1)]
fn first_plan(bencher: Bencher<'_, '_>, (shards, workers): (usize, usize)) {
    on_copies(bencher, &unplanned(shards, workers, 1), rebalance);
}

/// The first assignment if each shard also has a standby, a second worker that is ready to take it
/// over. This adds the cost of ranking the workers for a shard.
#[divan::bench(args = SIZES, sample_count = 3, sample_size = 1)]
fn first_plan_with_a_standby(bencher: Bencher<'_, '_>, (shards, workers): (usize, usize)) {
    on_copies(bencher, &unplanned(shards, workers, 2), rebalance);
}

#[divan::bench(args = SIZES, sample_count = 50)]
fn rebalance_without_changes(bencher: Bencher<'_, '_>, size: (usize, usize)) {
    on_copies(bencher, &planned(size), rebalance);
}

/// The rebalance after a worker joined.
#[divan::bench(args = SIZES, sample_count = 50)]
fn join(bencher: Bencher<'_, '_>, size: (usize, usize)) {
    let mut table = planned(size);
    table.put_worker(&worker(size.1), properties());
    on_copies(bencher, &table, rebalance);
}

/// The rebalance after a tenth of the workers left.
#[divan::bench(args = SIZES, sample_count = 50, sample_size = 1)]
fn rebalance_after_a_tenth_left(bencher: Bencher<'_, '_>, size: (usize, usize)) {
    on_copies(bencher, &without_a_tenth(size), rebalance);
}

/// The removal of a dead worker, without the rebalance that follows.
#[divan::bench(args = SIZES, sample_count = 50)]
fn down(bencher: Bencher<'_, '_>, size: (usize, usize)) {
    on_copies(bencher, &planned(size), |table| {
        table.remove_worker(AT, &worker(7));
        table.finish(AT)
    });
}

/// The `max alloc` of this benchmark is the memory that a table of this size takes.
#[divan::bench(args = SIZES, sample_count = 1, sample_size = 1)]
fn memory(bencher: Bencher<'_, '_>, size: (usize, usize)) {
    let table = planned(size);
    let records: Vec<_> = table.shards().map(|(id, s)| (id.clone(), s.clone())).collect();
    bencher.bench_local(|| {
        let mut read = ShardTable::new(0, 1);
        for (id, worker) in table.workers() {
            read.put_worker(id, worker.clone());
        }
        for (id, shard) in &records {
            read.insert_record(id.clone(), shard.clone());
        }
        read
    });
}
