//! Smooths the costs that workers report.
//!
//! Reports are not replicated. The leader averages them in memory, and puts costs into the log only
//! when those there no longer describe a worker's load. A new leader starts from the logged costs.

use std::collections::BTreeMap;

use imbl::OrdMap;

use super::{Cost, ShardTable};
use crate::names::{InstanceId, ShardId};

/// The time constant of the average: a report counts 1/e as much after this time.
const SMOOTHING_MS: f64 = 2.0 * 60.0 * 1_000.0;

/// The number of reports that a logged cost counts as: those of one time constant, if a worker
/// reports every 10 s.
const LOGGED_WEIGHT: f64 = 12.0;

/// Time for which the reports of a set are collected before any is logged, so that a plan does not
/// compare the workers that have reported with those that have not.
const COLLECT_MS: u64 = 20_000;

/// Time after a move in which reports are ignored. A shard that is starting is often more costly
/// than usual, which would move it again.
const WARM_UP_MS: u64 = 20_000;

/// A worker's costs are logged if their sum is off by this fraction of the mean load.
const LOAD_DRIFT: f64 = 0.02;

/// They are also logged if the differences of single shards, which may cancel each other out, add
/// up to this fraction of the mean load.
const SHARD_DRIFT: f64 = 0.10;

/// The averaged reports of one shard set. Clones are cheap. Times are milliseconds of cluster time.
#[derive(Clone, Debug, Default)]
pub struct ReportedCosts {
    first_report_ms: Option<u64>,
    averages: OrdMap<ShardId, Average>,
}

/// A mean in which the weight of each report decays exponentially.
#[derive(Clone, Copy, Debug)]
struct Average {
    thousandths: f64,
    weight: f64,
    at_ms: u64,
}

/// The difference between a worker's averages and its logged costs, in thousandths.
#[derive(Default)]
struct Drift {
    of_load: f64,
    of_shards: f64,
}

impl ReportedCosts {
    /// Adds a report. A shard that the set does not have is ignored.
    pub fn report(&mut self, table: &ShardTable, id: &ShardId, cost: Cost, now_ms: u64) {
        let Some(shard) = table.shard(id) else { return };
        let moved_at_ms = shard.last_move.as_ref().map(|last| last.at_ms);
        if shard.cost.is_some() && moved_at_ms.is_some_and(|at_ms| now_ms < at_ms + WARM_UP_MS) {
            return;
        }
        self.first_report_ms.get_or_insert(now_ms);
        let average = self.averages.entry(id.clone()).or_insert_with(|| Average {
            thousandths: shard.cost.map_or(0.0, |logged| logged.thousandths() as f64),
            weight: shard.cost.map_or(0.0, |_| LOGGED_WEIGHT),
            at_ms: now_ms,
        });
        let elapsed_ms = now_ms.saturating_sub(average.at_ms) as f64;
        average.weight = average.weight * (-elapsed_ms / SMOOTHING_MS).exp() + 1.0;
        average.thousandths += (cost.thousandths() as f64 - average.thousandths) / average.weight;
        average.at_ms = now_ms;
    }

    /// Returns the costs that should be logged now. Takes time in proportion to the set's size.
    pub fn updates(&self, table: &ShardTable, now_ms: u64) -> Vec<(ShardId, Cost)> {
        if self.first_report_ms.is_none_or(|first_ms| now_ms < first_ms + COLLECT_MS) {
            return Vec::new();
        }
        let default_cost = table.default_cost();
        let reported = || {
            self.averages.iter().filter_map(|(id, average)| {
                let shard = table.shard(id)?;
                Some((id, shard.planned()?, shard.cost, average.thousandths))
            })
        };
        let mut drifts: BTreeMap<&InstanceId, Drift> = BTreeMap::new();
        for (_, worker, logged, average) in reported() {
            let difference = average - logged.map_or(default_cost, Cost::thousandths) as f64;
            let drift = drifts.entry(worker).or_default();
            drift.of_load += difference;
            drift.of_shards += difference.abs();
        }
        let mean_load = table.total_load() as f64 / table.worker_count().max(1) as f64;
        drifts.retain(|_, drift| {
            drift.of_load.abs() > LOAD_DRIFT * mean_load
                || drift.of_shards > SHARD_DRIFT * mean_load
        });
        if drifts.is_empty() {
            return Vec::new();
        }
        // Unknown costs follow the mean of the known ones, so they change with any update.
        let due = reported().filter_map(|(id, worker, logged, average)| {
            let cost = Cost::saturating(average.round() as u64);
            let is_due = logged.is_none_or(|logged| logged != cost && drifts.contains_key(worker));
            is_due.then(|| (id.clone(), cost))
        });
        due.collect()
    }

    /// Returns the shards with an average that the set no longer has.
    pub fn deleted(&self, table: &ShardTable) -> Vec<ShardId> {
        self.averages.keys().filter(|id| table.shard(id).is_none()).cloned().collect()
    }

    pub fn forget(&mut self, shard: &ShardId) {
        self.averages.remove(shard);
    }
}
