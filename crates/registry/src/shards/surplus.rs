//! What rounding gives to workers, or takes from them, in all shard sets that they share.

use std::collections::BTreeMap;

use super::{ShardTable, weight};
use crate::names::InstanceId;

/// For each available worker, its planned shards minus its exact shares, summed over some sets and
/// multiplied by the sum of the weights. The default is that of no set.
#[derive(Clone, Debug, Default)]
pub struct Surplus(BTreeMap<InstanceId, i64>);

impl Surplus {
    /// Counts a set, unless shards are unassigned or its loads are not even: its next plan changes them anyway.
    pub fn add(&mut self, table: &ShardTable) {
        self.count(table, 1);
    }

    /// Undoes [`Self::add`] of a table that has not changed since.
    pub fn subtract(&mut self, table: &ShardTable) {
        self.count(table, -1);
    }

    pub(super) fn of(&self, worker: &InstanceId) -> i64 {
        self.0.get(worker).copied().unwrap_or(0)
    }

    fn count(&mut self, table: &ShardTable, sign: i64) {
        let workers = table.available_workers();
        let workers =
            workers.map(|(id, worker)| (id, table.load(id) as i64, weight(worker) as i64));
        let workers = Vec::from_iter(workers);
        let shards: i64 = workers.iter().map(|(_, load, _)| load).sum();
        let weights: i64 = workers.iter().map(|(.., weight)| weight).sum();
        let surplus =
            workers.iter().map(|(id, load, weight)| (*id, load * weights - shards * weight));
        let is_even = surplus.clone().all(|(_, surplus)| surplus.abs() < weights);
        if is_even && table.index.unassigned.is_empty() {
            surplus
                .for_each(|(id, surplus)| *self.0.entry(id.clone()).or_default() += sign * surplus);
        }
    }
}
