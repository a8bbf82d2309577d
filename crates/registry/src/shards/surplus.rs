//! Balances leftover shards across shard sets that have the same workers.
//!
//! If a set's shards do not divide evenly, some workers get one shard more than their rounded-down
//! share. This module tracks these rounding errors across the sets, so that the leftover shards do
//! not always go to the same workers.

use std::collections::BTreeMap;

use super::{ShardTable, weight};
use crate::names::InstanceId;

/// Tracks how far each available worker is above or below its exact share of shards, summed over
/// several shard sets.
///
/// A worker's exact share of a set may be fractional, so the worker gets slightly more or fewer
/// shards. This rounding error is multiplied by the sum of the weights before it is stored. The
/// error itself is `planned shards - exact share`. A default `Surplus` is empty.
#[derive(Clone, Debug, Default)]
pub struct Surplus(BTreeMap<InstanceId, i64>);

impl Surplus {
    /// Adds one shard set to the totals. For each worker, this adds the difference between the
    /// worker's shard count and its exact (fractional) share of the set.
    ///
    /// A set is skipped if it is unbalanced or has unassigned shards, because the next rebalance
    /// will change the shard counts anyway. So is a set that does not balance counts.
    pub fn add(&mut self, table: &ShardTable) {
        self.count(table, 1);
    }

    /// Undoes [`Self::add`]. `table` must be in the same state as when it was passed to `add`.
    pub fn subtract(&mut self, table: &ShardTable) {
        self.count(table, -1);
    }

    pub(super) fn of(&self, worker: &InstanceId) -> i64 {
        self.0.get(worker).copied().unwrap_or(0)
    }

    fn count(&mut self, table: &ShardTable, sign: i64) {
        if !table.settings.balances_counts() {
            return;
        }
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
