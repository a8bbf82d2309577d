//! Validates shard set configurations. Also builds the scaling recommendations for shard sets.

use std::collections::{BTreeMap, BTreeSet};

use roster_registry::catalog::{Catalog, ShardSet};
use roster_registry::command::{Condition, CoveredApps, PutShardSet, ShardSetConfig, StaticShards};
use roster_registry::limits::{
    SHARD_COPIES_MAX, SHARD_DELAY_MS_MAX, SHARD_SET_APPS_MAX, STATIC_SHARDS_MAX,
};
use roster_registry::names::{AppName, InstanceId, ShardId, ShardSetName};
use roster_registry::shards::scaling::{ScalingPolicy, ScalingState, reason};
use roster_registry::shards::{Cost, CostSource, Counts, Settings, ShardTable, Simulation, Worker};
use roster_wire::scalar::{Integer, Millis, Moment};
use roster_wire::shard_set::{
    ALL, DesiredView, HandoverMode, JoiningWorker, PlanBody, ScalingBody, ScalingView,
    ShardSetBody, Shards,
};
use smol_str::SmolStr;

use super::ring::SIMULATED_MAX;
use super::scalar::{metadata_within, short_text, weight};
use crate::error::{ApiError, Invalid};
use crate::registry::DesiredWorkers;

/// Default scale-down cooldown. Demand must stay low for this long before the desired number of
/// workers is reduced.
const COOLDOWN: Millis = Millis(5 * 60 * 1000);

/// Minimum of a set's timeouts and delays.
const DELAY_MIN: Millis = Millis(1_000);

/// Maximum of `load_per_worker`.
const LOAD_PER_WORKER_MAX: f64 = 1e12;

pub(crate) fn put_shard_set(
    body: ShardSetBody,
    set: ShardSetName,
    condition: Condition,
) -> Result<PutShardSet, Invalid> {
    let settings = settings(&body)?;
    let metadata = body.metadata.unwrap_or_default();
    let entries = metadata.iter();
    metadata_within(entries.map(|(k, v)| (k.as_str(), v.as_deref().unwrap_or_default())))?;
    let (apps, shards) = match (body.apps.filter(|it| !it.is_empty()), body.shards) {
        (apps, None) => (covered(apps.unwrap_or_default())?, None),
        (None, Some(shards)) if metadata.is_empty() => {
            (CoveredApps::Apps(BTreeSet::new()), Some(static_shards(shards)?))
        }
        (_, Some(_)) => {
            let why =
                "cannot be combined with apps or metadata, which derive shards from instances";
            return Err(Invalid::new("shards", why));
        }
    };
    if settings.zone_affinity && shards.is_some() {
        let why = "needs apps instead of shards: only the shard of an instance has a zone";
        return Err(Invalid::new("zone_affinity", why));
    }
    if settings.route_keys && !matches!(shards, Some(StaticShards::Count(1..))) {
        return Err(Invalid::new("route_keys", "needs a number of shards, as in \"shards\":64"));
    }
    let config = ShardSetConfig {
        weights: weights(body.weights.unwrap_or_default(), &settings, shards.as_ref())?,
        settings,
        workers: body.workers,
        apps,
        shards,
        copies: copies(body.copies.map_or(1, |Integer(copies)| copies))?,
        scaling: body.scaling.map(scaling_policy).transpose()?,
        metadata,
    };
    Ok(PutShardSet { set, config, condition })
}

fn settings(body: &ShardSetBody) -> Result<Settings, Invalid> {
    let settings = Settings {
        cost: body.cost.unwrap_or_default(),
        max_per_worker: body.max_per_worker.map(|Integer(limit)| limit),
        zone_affinity: body.zone_affinity.unwrap_or_default(),
        handover: body.handover.unwrap_or_default(),
        prepare_timeout_ms: delay("prepare_timeout", body.prepare_timeout)?,
        release_timeout_ms: delay("release_timeout", body.release_timeout)?,
        rebalance_delay_ms: delay("rebalance_delay", body.rebalance_delay)?,
        route_keys: body.route_keys.unwrap_or_default(),
    };
    if settings.route_keys && settings.handover == HandoverMode::Overlap {
        let why = "cannot be overlap in a set that routes keys, or a key would have two owners; \
                   use prepare";
        return Err(Invalid::new("handover", why));
    }
    if settings.max_per_worker == Some(0) {
        return Err(Invalid::new("max_per_worker", "must be at least 1; omit it for no limit"));
    }
    Ok(settings)
}

fn delay(field: &'static str, given: Option<Millis>) -> Result<Option<u64>, Invalid> {
    match given {
        Some(Millis(ms)) if !(DELAY_MIN.0..=SHARD_DELAY_MS_MAX).contains(&ms) => {
            let max = Millis(SHARD_DELAY_MS_MAX);
            Err(Invalid::new(field, format!("must be between {DELAY_MIN} and {max}")))
        }
        given => Ok(given.map(|Millis(ms)| ms)),
    }
}

fn weights(
    given: BTreeMap<ShardId, f64>,
    settings: &Settings,
    shards: Option<&StaticShards>,
) -> Result<BTreeMap<ShardId, Cost>, Invalid> {
    let invalid = |why: String| Err(Invalid::new("weights", why));
    if !given.is_empty() && settings.cost != CostSource::Weight {
        return invalid("need \"cost\":\"weight\"".into());
    }
    if let Some(id) = given.keys().find(|id| !shards.is_some_and(|shards| shards.contains(id))) {
        return invalid(format!("contain {id:?}, which is not a static shard of the set"));
    }
    costs("weights", given)
}

/// Checks the costs that a request gives for shards.
pub(crate) fn costs<T: FromIterator<(ShardId, Cost)>>(
    field: &'static str,
    given: BTreeMap<ShardId, f64>,
) -> Result<T, Invalid> {
    let checked = given.into_iter().map(|(id, number)| match Cost::new(number) {
        Ok(cost) => Ok((id, cost)),
        Err(why) => Err(Invalid::new(field, format!("has {number:?} for {id:?}, which {why}"))),
    });
    checked.collect()
}

fn covered(apps: Vec<SmolStr>) -> Result<CoveredApps, Invalid> {
    let invalid = |why: String| Err(Invalid::new("apps", why));
    let all = apps.iter().any(|app| app == ALL);
    match apps.len() {
        0 => invalid(
            "must not be empty; use [\"*\"] for all apps except the workers' app, or specify shards"
                .into(),
        ),
        1 if all => Ok(CoveredApps::All),
        _ if all => invalid("must not combine \"*\" (all apps) with other app names".into()),
        count if count > SHARD_SET_APPS_MAX => {
            invalid(format!("names {count} apps; the limit is {SHARD_SET_APPS_MAX}"))
        }
        _ => {
            let apps = apps.into_iter().map(AppName::new).collect::<Result<BTreeSet<_>, _>>();
            apps.map(CoveredApps::Apps).map_err(Invalid::name("apps"))
        }
    }
}

fn static_shards(shards: Shards) -> Result<StaticShards, Invalid> {
    let invalid = |why: String| Err(Invalid::new("shards", why));
    let too_many = |count| invalid(format!("has {count} items; the limit is {STATIC_SHARDS_MAX}"));
    let names = match shards {
        Shards::Count(Integer(count)) if count > STATIC_SHARDS_MAX => {
            return too_many(count as usize);
        }
        Shards::Count(Integer(count)) => return Ok(StaticShards::Count(count)),
        Shards::Names(names) if names.len() > STATIC_SHARDS_MAX as usize => {
            return too_many(names.len());
        }
        Shards::Names(names) => names,
    };
    let mut ids = BTreeSet::new();
    for name in names {
        // Shard names follow the same rules as all other names, which `InstanceId` checks.
        let id = InstanceId::new(name.clone()).and_then(|_| ShardId::new(name.clone()));
        if !ids.insert(id.map_err(Invalid::name("shards"))?) {
            return invalid(format!("has {name:?} twice"));
        }
        if name.contains('/') {
            return invalid(format!("contains {name:?}; static shard names must not contain a /"));
        }
    }
    Ok(StaticShards::Names(ids))
}

fn copies(number: u64) -> Result<u8, Invalid> {
    u8::try_from(number)
        .ok()
        .filter(|copies| (1..=SHARD_COPIES_MAX).contains(copies))
        .ok_or_else(|| Invalid::new("copies", format!("must be 1 to {SHARD_COPIES_MAX}")))
}

fn scaling_policy(body: ScalingBody) -> Result<ScalingPolicy, Invalid> {
    let invalid = |why| Invalid::new("scaling", why);
    let (shards_per_worker, load_per_worker) = match (body.shards_per_worker, body.load_per_worker)
    {
        (Some(Integer(0)), None) => {
            return Err(invalid("must set `shards_per_worker` to at least 1"));
        }
        (Some(Integer(shards)), None) => (shards, None),
        (None, Some(load)) if (0.001..=LOAD_PER_WORKER_MAX).contains(&load) => {
            (0, Some((load * Cost::UNIT as f64).round() as u64))
        }
        (None, Some(_)) => return Err(invalid("must set `load_per_worker` to 0.001 to 1e12")),
        _ => return Err(invalid("needs either shards_per_worker or load_per_worker")),
    };
    let policy = ScalingPolicy {
        shards_per_worker,
        load_per_worker,
        min: body.min.unwrap_or(Integer(1)).0,
        max: body.max.ok_or(invalid("must include `max`, the maximum number of workers"))?.0,
        cooldown_ms: body.cooldown.unwrap_or(COOLDOWN).0,
    };
    if policy.max == 0 || policy.min > policy.max {
        return Err(invalid("must set `max` to at least 1 and no less than `min`"));
    }
    Ok(policy)
}

/// Builds the response that reports a shard set's desired number of workers. `now_ms` is cluster
/// time rather than wall-clock time. The cluster's clock advances only while there is a leader.
pub(crate) fn scaling_view(
    table: &ShardTable,
    policy: &ScalingPolicy,
    state: &ScalingState,
    now_ms: u64,
    history: Vec<DesiredWorkers>,
) -> ScalingView {
    let Counts { shards, workers, available_workers: current, .. } = table.counts();
    let too_many = current.saturating_sub(state.desired as usize);
    // `ShardTable::victims` begins with the workers that are not up. They are skipped, because
    // `current` does not count them.
    let unavailable = workers - current;
    let victims = match too_many {
        0 => Vec::new(),
        _ => table.victims(unavailable + too_many).split_off(unavailable),
    };
    ScalingView {
        desired: state.desired,
        current,
        min: policy.min,
        max: policy.max,
        reason: reason(policy, state, policy.demand(table), now_ms),
        victims,
        shards,
        history: history
            .into_iter()
            .map(|DesiredWorkers { at_ms, desired }| DesiredView { since: Moment(at_ms), desired })
            .collect(),
    }
}

pub(crate) fn simulate(
    body: PlanBody,
    set: &ShardSet,
    catalog: &Catalog,
) -> Result<Simulation, ApiError> {
    let table = &set.table;
    let join = body.join.unwrap_or_default();
    let leave = body.leave.unwrap_or_default();
    let named = join.len() + leave.len();
    if named > SIMULATED_MAX {
        let detail = format!("the request lists {named} workers; the limit is {SIMULATED_MAX}");
        return Err(ApiError::too_large(detail));
    }
    if let Some(id) = leave.iter().find(|id| table.worker(id).is_none()) {
        let why = format!("contains {id:?}, which is not a worker of the set");
        return Err(Invalid::new("leave", why).into());
    }
    let join = join.into_iter().map(worker);
    let join = join.collect::<Result<Vec<_>, _>>()?;
    let mut elsewhere = catalog.surplus_of(&set.record.config.workers);
    elsewhere.subtract(table);
    Ok(table.simulate(&join, &leave, &elsewhere))
}

fn worker(body: JoiningWorker) -> Result<(InstanceId, Worker), Invalid> {
    let zone = short_text("zone", body.zone.unwrap_or_default())?;
    Ok((body.id, Worker { weight: weight(body.weight)?, zone, ..Worker::default() }))
}
