use roster_registry::catalog::ShardSet;
use roster_registry::command::{CoveredApps, StaticShards};
use roster_registry::shards::scaling::ScalingPolicy;
use roster_registry::shards::{Counts, Simulation};
use roster_types::names::{InstanceId, Revision, ShardSetName};
use roster_types::shard::from_thousandths;

use crate::scalar::{Integer, Millis};
use crate::shard_set::{
    ALL, CountsView, LoadView, MOVES_MAX, MoveView, PlanView, PolicyView, ShardSetView, Shards,
};

impl From<&StaticShards> for Shards {
    fn from(shards: &StaticShards) -> Self {
        match shards {
            StaticShards::Count(count) => Self::Count(Integer(*count)),
            StaticShards::Names(names) => {
                Self::Names(names.iter().map(|name| name.as_str().into()).collect())
            }
        }
    }
}

impl ShardSetView {
    pub fn new(name: &ShardSetName, set: &ShardSet) -> Self {
        let config = &set.record.config;
        let settings = &config.settings;
        Self {
            set: name.as_str().into(),
            workers: config.workers.as_str().into(),
            apps: match &config.apps {
                CoveredApps::All => vec![ALL.into()],
                CoveredApps::Apps(apps) => apps.iter().map(ToString::to_string).collect(),
            },
            shards: config.shards.as_ref().map(Shards::from),
            copies: config.copies,
            scaling: config.scaling.as_ref().map(PolicyView::from),
            metadata: config.metadata.clone(),
            cost: settings.cost,
            weights: config.weights.iter().map(|(id, cost)| (id.clone(), cost.as_f64())).collect(),
            max_per_worker: settings.max_per_worker,
            zone_affinity: settings.zone_affinity,
            handover: settings.handover,
            prepare_timeout: settings.prepare_timeout_ms.map(Millis),
            release_timeout: settings.release_timeout_ms.map(Millis),
            rebalance_delay: settings.rebalance_delay_ms.map(Millis),
            route_keys: settings.route_keys,
            counts: set.table.counts().into(),
            imbalance: set.table.imbalance(),
            total_cost: from_thousandths(set.table.total_load()),
            peak_to_mean: set.table.peak_to_mean().map(|ratio| (ratio * 1e3).round() / 1e3),
            epoch: set.table.epoch(),
            revision: set.record.revision,
        }
    }
}

impl From<&ScalingPolicy> for PolicyView {
    fn from(policy: &ScalingPolicy) -> Self {
        Self {
            shards_per_worker: policy.load_per_worker.is_none().then_some(policy.shards_per_worker),
            load_per_worker: policy.load_per_worker.map(from_thousandths),
            min: policy.min,
            max: policy.max,
            cooldown: Millis(policy.cooldown_ms),
        }
    }
}

impl From<Counts> for CountsView {
    fn from(counts: Counts) -> Self {
        Self {
            shards: counts.shards,
            assigned: counts.assigned,
            pending: counts.pending,
            unassigned: counts.unassigned,
            suspect: counts.suspect,
            deleted: counts.deleted,
            quarantined: counts.quarantined,
            failed: counts.failed,
            reserved: counts.reserved,
            overdue: counts.overdue,
            workers: counts.workers,
            available_workers: counts.available_workers,
            suspect_workers: counts.suspect_workers,
            failing_workers: counts.failing_workers,
        }
    }
}

impl PlanView {
    pub fn new(epoch: Revision, simulation: &Simulation) -> Self {
        let id = |worker: &Option<InstanceId>| worker.as_ref().map(ToString::to_string);
        let Simulation { moves, voluntary, fewest, loads } = simulation;
        Self {
            epoch,
            moves: moves
                .iter()
                .take(MOVES_MAX)
                .map(|m| MoveView {
                    shard: m.shard.as_str().into(),
                    from: id(&m.from),
                    to: id(&m.to),
                })
                .collect(),
            moves_omitted: moves.len().saturating_sub(MOVES_MAX),
            voluntary: *voluntary,
            fewest: *fewest,
            loads: loads
                .iter()
                .map(|load| LoadView {
                    worker: load.worker.as_str().into(),
                    before: load.before,
                    after: load.after,
                    cost_before: from_thousandths(load.cost_before),
                    cost_after: from_thousandths(load.cost_after),
                })
                .collect(),
        }
    }
}
