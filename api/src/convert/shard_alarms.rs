//! The alarms of shard sets.

use roster_registry::catalog::{Catalog, ShardSet};
use roster_registry::names::{ShardId, ShardSetName};
use roster_registry::shards::{Counts, RELEASE_OVERDUE_MS, Shard};
use roster_wire::registry::assignment::describe_trouble;
use roster_wire::scalar::Millis;

use crate::registry::Alarm;

/// The number of shards that are looked at to find out when an alarm began.
const SAMPLED_MAX: usize = 100;

pub(crate) fn alarms(catalog: &Catalog) -> impl Iterator<Item = Alarm> {
    catalog.shard_sets().flat_map(move |(name, set)| {
        let checked = CheckedSet { catalog, name, set, counts: set.table.counts() };
        let alarms =
            [checked.no_workers(), checked.crashing(), checked.failing(), checked.overdue()];
        alarms.into_iter().flatten()
    })
}

struct CheckedSet<'a> {
    catalog: &'a Catalog,
    name: &'a ShardSetName,
    set: &'a ShardSet,
    counts: Counts,
}

impl CheckedSet<'_> {
    /// Checks for shards without a live worker.
    fn no_workers(&self) -> Option<Alarm> {
        let Self { name, set, counts, .. } = self;
        let since_ms = set.record.without_workers_since_ms?;
        let Counts { unassigned, suspect, over_limit, available_workers, .. } = counts;
        let workers = &set.record.config.workers;
        let mut causes = Vec::new();
        if set.table.assignable() > 0 && *available_workers == 0 {
            causes.push(format!(
                "has unprocessed shards (unassigned: {unassigned}), because no instance of app \
                 {workers} is up. Start one, or put one that is draining or in maintenance back \
                 into service (roster instance resume)"
            ));
        } else if let Some(limit) = set.table.settings().max_per_worker.filter(|_| *over_limit > 0)
        {
            causes.push(format!(
                "has more shards than its workers may hold (too many: {over_limit}, unassigned: \
                 {unassigned}, workers up: {available_workers}, max_per_worker: {limit}). Start \
                 more instances of app {workers}, or raise the limit"
            ));
        }
        if *suspect > 0 {
            causes.push(format!(
                "has unprocessed shards (suspect: {suspect}), because their holders have stopped \
                 sending heartbeats but are not evicted yet. If they are really gone, run `roster \
                 cluster evictions allow --app {workers}`"
            ));
        }
        let causes = causes.iter().map(|why| format!("shard set {name} {why}"));
        let causes = causes.reduce(|first, second| format!("{first}. In addition, {second}"))?;
        Some(Alarm::new("no-workers", since_ms, format!("workers are missing: {causes}")))
    }

    /// Checks for quarantined shards, or else for workers that keep crashing.
    fn crashing(&self) -> Option<Alarm> {
        let Self { name, set, counts, .. } = self;
        let crashed_at = |shard: &Shard| Some(shard.trouble.as_ref()?.at_ms);
        if let Some(since_ms) = self.earliest(set.table.quarantined(), crashed_at) {
            let detail = format!(
                "shard set {name} has shards that crash their workers (quarantined: {}), such as {}. \
                 They are tried again with growing pauses. `roster shards list {name} --state \
                 quarantined` shows them; after a fix, run `roster shards retry {name}`",
                counts.quarantined,
                self.example(set.table.quarantined())?,
            );
            return Some(Alarm::new("shards-quarantined", since_ms, detail));
        }
        let since_ms = self.earliest(set.table.crashing(), crashed_at)?;
        let detail = format!(
            "workers of shard set {name} keep crashing (shards that were in three or more recent \
             crashes: {}). Check the logs and the last deployment of app {}. `roster shards list \
             {name}` shows the crashes of each shard. A shard that causes them can be found only if \
             at least two workers have room",
            set.table.crashing().len(),
            set.record.config.workers,
        );
        Some(Alarm::new("workers-crashing", since_ms, detail))
    }

    /// Checks for shards and workers that back off after failures.
    fn failing(&self) -> Option<Alarm> {
        let Self { name, set, counts, .. } = self;
        let of_shards = self.earliest(set.table.failed(), |it| Some(it.trouble.as_ref()?.at_ms));
        let of_workers = set.table.failing_workers().map(|(_, it)| it.since_ms).min();
        let of_workers = of_workers.map(|since_ms| self.catalog.clock().wall_ms_at(since_ms));
        let since_ms = of_shards.into_iter().chain(of_workers).min()?;
        let example = match set.table.failing_workers().next() {
            Some((worker, it)) => format!("{} (failed on {worker}: {})", it.shard, it.error),
            None => self.example(set.table.failed())?,
        };
        let detail = format!(
            "workers of shard set {name} fail to run shards (workers that get none for now: {}, \
             shards that wait for another attempt: {}), such as {example}. `roster shards workers \
             {name}` and `roster shards list {name} --state failed` show the errors; after a fix, \
             run `roster shards retry {name}`",
            counts.failing_workers, counts.failed,
        );
        Some(Alarm::new("shards-failing", since_ms, detail))
    }

    /// Checks for revoked shards that their holders do not release.
    fn overdue(&self) -> Option<Alarm> {
        let Self { name, set, counts, .. } = self;
        let since_ms =
            self.earliest(set.table.overdue(), |it| Some(it.handover.as_ref()?.since_ms))?;
        let remedy = match set.table.settings().release_timeout_ms {
            Some(timeout_ms) => format!("They are taken away after {}", Millis(timeout_ms)),
            None => {
                "Stop these workers, or take the shards away with `roster shards release`".into()
            }
        };
        let detail = format!(
            "workers of shard set {name} have not released revoked shards for over {} (overdue: \
             {}), so nobody may be working on them. `roster shards list {name} --state overdue` \
             shows the holders. {remedy}",
            Millis(RELEASE_OVERDUE_MS),
            counts.overdue,
        );
        Some(Alarm::new("shards-overdue", since_ms, detail))
    }

    /// Describes the first of the shards with its trouble.
    fn example<'s>(&self, mut shards: impl Iterator<Item = &'s ShardId>) -> Option<String> {
        let id = shards.next()?;
        Some(format!("{id} ({})", describe_trouble(self.set.table.shard(id)?.trouble.as_ref()?)))
    }

    /// Returns the earliest cluster time that `time_of` finds in the shards, on the wall clock.
    fn earliest<'s>(
        &self,
        shards: impl Iterator<Item = &'s ShardId>,
        time_of: impl Fn(&Shard) -> Option<u64>,
    ) -> Option<u64> {
        let records = shards.take(SAMPLED_MAX).filter_map(|id| self.set.table.shard(id));
        Some(self.catalog.clock().wall_ms_at(records.filter_map(time_of).min()?))
    }
}
