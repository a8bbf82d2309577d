//! The metrics of shard sets.

use std::cmp::Reverse;
use std::fmt::Error;

use roster_registry::catalog::{Catalog, ShardSet};
use roster_registry::names::{InstanceId, ShardId};
use roster_registry::shards::{Cost, Counts, ShardTable, from_thousandths};

use super::encoder::{Families, family};

/// The number of a set's busiest workers, and of its heaviest shards, that get a series.
const WORKERS_MAX: usize = 100;
const SHARDS_MAX: usize = 10;

pub(super) fn write(catalog: Option<&Catalog>, to: &mut Families<'_>) -> Result<(), Error> {
    totals(catalog, to)?;
    // Every token may read the metrics, so names appear only if an operator has asked for that.
    let has_opted_in = |catalog: &Catalog, set: &ShardSet| {
        catalog.app(&set.record.config.workers).is_some_and(|app| app.record.policy.metrics)
    };
    let sets = catalog.into_iter().flat_map(|catalog| {
        catalog.shard_sets().filter(move |(_, set)| has_opted_in(catalog, set))
    });
    loads(&Vec::from_iter(sets.map(|(name, set)| (name.as_str(), &set.table))), to)
}

/// Writes the sums over all sets.
fn totals(catalog: Option<&Catalog>, to: &mut Families<'_>) -> Result<(), Error> {
    let sets = catalog.map(|it| Vec::from_iter(it.shard_sets().map(|(_, set)| set.table.counts())));
    let sum =
        |count: fn(&Counts) -> usize| Some(sets.as_ref()?.iter().map(count).sum::<usize>() as f64);
    let by = |label, values: &[(&'static str, Option<f64>)]| {
        Vec::from_iter(values.iter().filter_map(|(it, sum)| Some((vec![(label, *it)], (*sum)?))))
    };
    to.gauge(family("shard_sets", "Number of shard sets."), sum(|_| 1))?;
    to.gauges(
        family("shards", "Shards in all shard sets, by state: held, moving to another worker, unassigned, reserved for a worker that may return, or deleted but not yet released by their worker."),
        by("state", &[
            ("held", sum(|it| it.assigned - it.pending)),
            ("moving", sum(|it| it.pending)),
            ("unassigned", sum(|it| it.unassigned - it.reserved)),
            ("reserved", sum(|it| it.reserved)),
            ("deleted", sum(|it| it.deleted)),
        ]),
    )?;
    to.gauge(
        family("suspect_shards", "Held or moving shards that are not being processed, because their worker has expired but has not been evicted yet."),
        sum(|it| it.suspect),
    )?;
    to.gauges(
        family("troubled_shards", "Shards that need attention, by state: quarantined because they crash workers, failed and waiting for another attempt, or overdue for their release."),
        by("state", &[
            ("quarantined", sum(|it| it.quarantined)),
            ("failed", sum(|it| it.failed)),
            ("overdue", sum(|it| it.overdue)),
        ]),
    )?;
    to.gauges(
        family("shard_workers", "Workers in all shard sets, by state: available, suspect, or leaving because they are out of service."),
        by("state", &[
            ("available", sum(|it| it.available_workers)),
            ("suspect", sum(|it| it.suspect_workers)),
            ("leaving", sum(|it| it.workers - it.available_workers - it.suspect_workers)),
        ]),
    )?;
    to.gauge(
        family("failing_shard_workers", "Workers that get no shards for now, or one on trial, because they could not run a shard."),
        sum(|it| it.failing_workers),
    )
}

/// Writes the series of single sets.
fn loads(sets: &[(&str, &ShardTable)], to: &mut Families<'_>) -> Result<(), Error> {
    to.gauges(
        family("shard_set_load", "Sum of the costs of a set's shards. Only exported if the app of the workers has opted in (roster app put NAME --metrics)."),
        sets.iter().map(|(set, table)| (vec![("set", *set)], from_thousandths(table.total_load()))),
    )?;
    to.gauges(
        family("shard_set_peak_to_mean", "Load of a set's busiest worker divided by its share; 1 is perfectly even. Opt-in like roster_shard_set_load."),
        sets.iter().filter_map(|(set, table)| Some((vec![("set", *set)], table.peak_to_mean()?))),
    )?;
    let workers = sets.iter().flat_map(|(set, table)| {
        busiest_workers(table)
            .map(|(id, load)| (vec![("set", *set), ("worker", id.as_str())], load))
    });
    to.gauges(
        family("shard_worker_load", "Sum of the costs of a worker's shards, for the 100 busiest workers of a set. Opt-in like roster_shard_set_load."),
        workers,
    )?;
    let shards = sets.iter().flat_map(|(set, table)| {
        heaviest_shards(table).map(|(id, cost)| (vec![("set", *set), ("shard", id.as_str())], cost))
    });
    to.gauges(
        family("shard_cost", "Cost of the 10 heaviest shards of a set whose costs are not equal. Opt-in like roster_shard_set_load."),
        shards,
    )
}

fn busiest_workers(table: &ShardTable) -> impl Iterator<Item = (&InstanceId, f64)> {
    highest(table.workers().map(|(id, _)| (id, table.planned_load(id))), WORKERS_MAX)
}

fn heaviest_shards(table: &ShardTable) -> impl Iterator<Item = (&ShardId, f64)> {
    let live = table.shards().filter(|(_, shard)| !shard.deleted);
    highest(live.filter_map(|(id, it)| Some((id, it.cost.map(Cost::thousandths)?))), SHARDS_MAX)
}

/// Returns the `count` items with the most thousandths.
fn highest<T: Ord + Copy>(
    items: impl Iterator<Item = (T, u64)>,
    count: usize,
) -> impl Iterator<Item = (T, f64)> {
    let mut items = Vec::from_iter(items);
    if items.len() > count {
        items.select_nth_unstable_by_key(count, |(id, thousandths)| (Reverse(*thousandths), *id));
    }
    items.into_iter().take(count).map(|(id, thousandths)| (id, from_thousandths(thousandths)))
}
