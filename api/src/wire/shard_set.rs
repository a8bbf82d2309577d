//! Shard sets: configuration, distribution of the shards, and the desired number of workers.

use std::collections::{BTreeMap, BTreeSet};

use roster_registry::catalog::{Catalog, ShardSet};
use roster_registry::command::{Condition, CoveredApps, PutShardSet, ShardSetConfig};
use roster_registry::limits::{SHARD_COPIES_MAX, SHARD_SET_APPS_MAX};
use roster_registry::names::{AppName, InstanceId, Revision, ShardSetName};
use roster_registry::shards::scaling::{ScalingPolicy, ScalingState, reason};
use roster_registry::shards::{Counts, ShardTable, Simulation, Worker};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use utoipa::ToSchema;

use super::ring::SIMULATED_MAX;
use super::scalar::{Integer, Millis, Moment, metadata_within, short_text, weight};
use crate::error::{ApiError, Invalid};
use crate::openapi::schemas::{Copies, Count, Name, ShortText, Weight};
use crate::registry::{Alarm, DesiredWorkers};

/// The wildcard in `apps`. It stands for all apps except the workers' own app.
const ALL: &str = "*";

/// Default cooldown: the desired number of workers drops only after fewer workers would have
/// sufficed for this long.
const COOLDOWN: Millis = Millis(5 * 60 * 1000);

/// Maximum number of shard moves that a dry run lists. The rest are only counted.
const MOVES_MAX: usize = 10_000;

/// The configuration of a shard set. Fields that are left out get their default values.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({
    "workers": "fetchers", "apps": ["pay", "search"], "copies": 1,
    "scaling": {"shards_per_worker": 34, "min": 1, "max": 10, "cooldown": "5m"},
})))]
pub(crate) struct ShardSetBody {
    #[schema(value_type = Name)]
    workers: AppName,
    #[schema(value_type = Vec<Name>)]
    apps: Vec<SmolStr>,
    #[schema(value_type = Option<Copies>)]
    copies: Option<Integer<u64>>,
    scaling: Option<ScalingBody>,
    /// Only instances that have all of these metadata entries are shards of the set. An entry whose
    /// value is null requires only the key, with any value.
    #[schema(value_type = Option<BTreeMap<String, Option<String>>>)]
    metadata: Option<BTreeMap<SmolStr, Option<SmolStr>>>,
}

/// The policy from which the desired number of workers is computed.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ScalingBody {
    #[schema(value_type = Option<Count>)]
    shards_per_worker: Option<Integer<u32>>,
    #[schema(value_type = Option<Count>)]
    min: Option<Integer<u32>>,
    #[schema(value_type = Option<Count>)]
    max: Option<Integer<u32>>,
    /// The desired number of workers drops only after fewer workers would have sufficed for this
    /// long [default: 5m].
    cooldown: Option<Millis>,
}

impl ShardSetBody {
    pub fn into_command(
        self,
        set: ShardSetName,
        condition: Condition,
    ) -> Result<PutShardSet, Invalid> {
        let metadata = self.metadata.unwrap_or_default();
        let texts = metadata.iter();
        metadata_within(texts.map(|(k, v)| (k.as_str(), v.as_deref().unwrap_or_default())))?;
        let config = ShardSetConfig {
            workers: self.workers,
            apps: covered(self.apps)?,
            copies: copies(self.copies.map_or(1, |Integer(copies)| copies))?,
            scaling: self.scaling.map(ScalingBody::into_policy).transpose()?,
            metadata,
        };
        Ok(PutShardSet { set, config, condition })
    }
}

fn covered(apps: Vec<SmolStr>) -> Result<CoveredApps, Invalid> {
    let invalid = |why: String| Err(Invalid::new("apps", why));
    let all = apps.iter().any(|app| app == ALL);
    match apps.len() {
        0 => invalid("must not be empty; use [\"*\"] for all apps but the workers' own".into()),
        1 if all => Ok(CoveredApps::All),
        _ if all => invalid("has \"*\" besides other names; use it alone, for all apps".into()),
        count if count > SHARD_SET_APPS_MAX => {
            invalid(format!("names {count} apps; the limit is {SHARD_SET_APPS_MAX}"))
        }
        _ => {
            let apps = apps.into_iter().map(AppName::new).collect::<Result<BTreeSet<_>, _>>();
            apps.map(CoveredApps::Apps).map_err(Invalid::name("apps"))
        }
    }
}

fn copies(number: u64) -> Result<u8, Invalid> {
    u8::try_from(number)
        .ok()
        .filter(|copies| (1..=SHARD_COPIES_MAX).contains(copies))
        .ok_or_else(|| Invalid::new("copies", format!("must be 1 to {SHARD_COPIES_MAX}")))
}

impl ScalingBody {
    fn into_policy(self) -> Result<ScalingPolicy, Invalid> {
        let invalid = |why| Invalid::new("scaling", why);
        let policy = ScalingPolicy {
            shards_per_worker: self.shards_per_worker.ok_or(invalid("needs shards_per_worker"))?.0,
            min: self.min.unwrap_or(Integer(1)).0,
            max: self.max.ok_or(invalid("needs max, the maximum number of workers"))?.0,
            cooldown_ms: self.cooldown.unwrap_or(COOLDOWN).0,
        };
        if policy.shards_per_worker == 0 {
            return Err(invalid("needs a shards_per_worker of 1 or more"));
        }
        if policy.max == 0 || policy.min > policy.max {
            return Err(invalid("needs a max of 1 or more, and not below min"));
        }
        Ok(policy)
    }
}

/// The answer to a change of a shard set.
#[derive(Serialize, ToSchema)]
pub(crate) struct ShardSetChanged<'a> {
    pub set: &'a str,
    pub revision: u64,
}

/// A shard set with the distribution of its shards.
#[derive(Serialize, ToSchema)]
pub(crate) struct ShardSetView<'a> {
    set: &'a str,
    workers: &'a str,
    apps: Vec<&'a str>,
    copies: u8,
    #[schema(required)]
    scaling: Option<PolicyView>,
    /// The metadata entries that an instance needs to be a shard of the set. An entry whose value
    /// is null requires only the key, with any value.
    #[schema(value_type = BTreeMap<String, Option<String>>)]
    metadata: &'a BTreeMap<SmolStr, Option<SmolStr>>,
    counts: CountsView,
    /// The largest difference between the number of shards that a worker holds and the number that
    /// its weight entitles it to.
    imbalance: usize,
    /// The revision of the last change to the set's assignments.
    epoch: u64,
    revision: u64,
}

#[derive(Serialize, ToSchema)]
struct PolicyView {
    shards_per_worker: u32,
    min: u32,
    max: u32,
    cooldown: Millis,
}

/// Number of shards and workers of a set.
#[derive(Serialize, ToSchema)]
#[schema(as = ShardSetCounts)]
struct CountsView {
    /// Shards of live instances.
    shards: usize,
    /// Shards held by a worker.
    assigned: usize,
    /// Shards that are moving to another worker, but that their holder has not released yet.
    pending: usize,
    /// Shards without a holder.
    unassigned: usize,
    /// Assigned shards whose holder is suspect: its TTL has passed, but it is not evicted yet.
    /// Nobody works on them.
    suspect: usize,
    /// Deleted shards that their holders have not released yet. The other numbers do not include
    /// them.
    deleted: usize,
    workers: usize,
    /// Workers that are up.
    available_workers: usize,
    /// Workers whose TTL has passed, but that are not evicted yet. They get no new shards.
    suspect_workers: usize,
}

impl<'a> ShardSetView<'a> {
    pub fn new(name: &'a ShardSetName, set: &'a ShardSet) -> Self {
        let config = &set.record.config;
        Self {
            set: name.as_str(),
            workers: config.workers.as_str(),
            apps: match &config.apps {
                CoveredApps::All => vec![ALL],
                CoveredApps::Apps(apps) => apps.iter().map(|app| app.as_str()).collect(),
            },
            copies: config.copies,
            scaling: config.scaling.as_ref().map(PolicyView::from),
            metadata: &config.metadata,
            counts: set.table.counts().into(),
            imbalance: set.table.imbalance(),
            epoch: set.table.epoch().0,
            revision: set.record.revision.0,
        }
    }
}

impl From<&ScalingPolicy> for PolicyView {
    fn from(policy: &ScalingPolicy) -> Self {
        Self {
            shards_per_worker: policy.shards_per_worker,
            min: policy.min,
            max: policy.max,
            cooldown: Millis(policy.cooldown_ms),
        }
    }
}

impl From<Counts> for CountsView {
    fn from(counts: Counts) -> Self {
        let Counts {
            shards,
            assigned,
            pending,
            unassigned,
            suspect,
            deleted,
            workers,
            available_workers,
            suspect_workers,
        } = counts;
        Self {
            shards,
            assigned,
            pending,
            unassigned,
            suspect,
            deleted,
            workers,
            available_workers,
            suspect_workers,
        }
    }
}

/// Returns an alarm for each set with shards that nobody works on.
pub(crate) fn alarms(catalog: &Catalog) -> impl Iterator<Item = Alarm> {
    catalog.shard_sets().filter_map(|(name, set)| {
        let since_ms = set.record.without_workers_since_ms?;
        let Counts { unassigned, suspect, available_workers, .. } = set.table.counts();
        let workers = &set.record.config.workers;
        let mut causes = Vec::new();
        if unassigned > 0 && available_workers == 0 {
            causes.push(format!(
                "(unassigned: {unassigned}), because no instance of app {workers} is up. Start one, \
                 or put one that is draining or in maintenance back into service (roster instance \
                 resume)"
            ));
        }
        if suspect > 0 {
            causes.push(format!(
                "(suspect: {suspect}), because their holders send no heartbeats, but are not evicted \
                 yet. If those are really gone, run `roster cluster evictions allow --app {workers}`"
            ));
        }
        let causes = causes.iter().map(|why| format!("shards of shard set {name} {why}"));
        let causes = causes.reduce(|first, second| format!("{first}. Nor on {second}"))?;
        Some(Alarm::new("no-workers", since_ms, format!("nobody works on {causes}")))
    })
}

/// The desired number of workers, with an explanation. An autoscaler only needs to read `desired`.
#[derive(Serialize, ToSchema)]
pub(crate) struct ScalingView {
    desired: u32,
    /// Workers that are up.
    current: usize,
    min: u32,
    max: u32,
    /// A human-readable explanation of `desired`.
    reason: String,
    /// The workers to stop if `current` exceeds `desired`. Workers with the fewest shards come
    /// first.
    #[schema(value_type = Vec<Name>)]
    victims: Vec<InstanceId>,
    shards: usize,
    /// The last changes of `desired`, oldest first, as far as this node remembers.
    history: Vec<DesiredView>,
}

/// A value of `desired`, and the time at which it took effect.
#[derive(Serialize, ToSchema)]
struct DesiredView {
    since: Moment,
    desired: u32,
}

impl ScalingView {
    /// Creates the view. `now_ms` is the cluster time, a clock that advances only while there is a
    /// leader. It is not the wall-clock time.
    pub fn new(
        table: &ShardTable,
        policy: &ScalingPolicy,
        state: &ScalingState,
        now_ms: u64,
        history: Vec<DesiredWorkers>,
    ) -> Self {
        let Counts { shards, workers, available_workers: current, .. } = table.counts();
        let too_many = current.saturating_sub(state.desired as usize);
        // `ShardTable::victims` begins with the workers that are not up. They are skipped, because
        // `current` does not count them.
        let unavailable = workers - current;
        let victims = match too_many {
            0 => Vec::new(),
            _ => table.victims(unavailable + too_many).split_off(unavailable),
        };
        Self {
            desired: state.desired,
            current,
            min: policy.min,
            max: policy.max,
            reason: reason(policy, state, shards as u64, now_ms),
            victims,
            shards,
            history: history
                .into_iter()
                .map(|DesiredWorkers { at_ms, desired }| DesiredView {
                    since: Moment(at_ms),
                    desired,
                })
                .collect(),
        }
    }
}

/// The request for a dry run of a rebalance: the workers that would join and leave the set.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PlanBody {
    join: Option<Vec<JoiningWorker>>,
    #[schema(value_type = Option<Vec<Name>>)]
    leave: Option<Vec<InstanceId>>,
}

/// A worker that would join.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct JoiningWorker {
    #[schema(value_type = Name)]
    id: InstanceId,
    #[schema(value_type = Option<Weight>)]
    weight: Option<Integer<u64>>,
    #[schema(value_type = Option<ShortText>)]
    zone: Option<SmolStr>,
}

impl PlanBody {
    pub fn simulate(self, table: &ShardTable) -> Result<Simulation, ApiError> {
        let (join, leave) = (self.join.unwrap_or_default(), self.leave.unwrap_or_default());
        let named = join.len() + leave.len();
        if named > SIMULATED_MAX {
            let detail = format!("{named} workers are over the limit of {SIMULATED_MAX}");
            return Err(ApiError::too_large(detail));
        }
        if let Some(id) = leave.iter().find(|id| table.worker(id).is_none()) {
            let why = format!("names {id:?}, which is not a worker of the set");
            return Err(Invalid::new("leave", why).into());
        }
        let join = join.into_iter().map(JoiningWorker::into_worker);
        let join = join.collect::<Result<Vec<_>, _>>()?;
        Ok(table.simulate(&join, &leave))
    }
}

impl JoiningWorker {
    fn into_worker(self) -> Result<(InstanceId, Worker), Invalid> {
        let zone = short_text("zone", self.zone.unwrap_or_default())?;
        Ok((
            self.id,
            Worker { weight: weight(self.weight)?, zone, available: true, suspect: false },
        ))
    }
}

/// The result of a dry run: the shards that would move.
#[derive(Serialize, ToSchema)]
pub(crate) struct PlanView<'a> {
    epoch: u64,
    moves: Vec<MoveView<'a>>,
    /// Number of moves that `moves` omits, because it lists at most 10,000.
    moves_left_off: usize,
    /// Number of shards that would be taken from workers that stay in the set.
    voluntary: usize,
    /// Lower bound for `voluntary`: no equally balanced plan takes fewer shards from the workers
    /// that stay.
    fewest: usize,
    loads: Vec<LoadView<'a>>,
}

/// A shard that would move.
#[derive(Serialize, ToSchema)]
struct MoveView<'a> {
    shard: &'a str,
    #[schema(required)]
    from: Option<&'a str>,
    #[schema(required)]
    to: Option<&'a str>,
}

/// The number of shards planned for a worker before and after the simulated joins and leaves; 0
/// while the worker is not in the set.
#[derive(Serialize, ToSchema)]
struct LoadView<'a> {
    worker: &'a str,
    before: usize,
    after: usize,
}

impl<'a> PlanView<'a> {
    pub fn new(epoch: Revision, simulation: &'a Simulation) -> Self {
        let id = |worker: &'a Option<InstanceId>| worker.as_ref().map(|id| id.as_str());
        let Simulation { moves, voluntary, fewest, loads } = simulation;
        Self {
            epoch: epoch.0,
            moves: moves
                .iter()
                .take(MOVES_MAX)
                .map(|m| MoveView { shard: m.shard.as_str(), from: id(&m.from), to: id(&m.to) })
                .collect(),
            moves_left_off: moves.len().saturating_sub(MOVES_MAX),
            voluntary: *voluntary,
            fewest: *fewest,
            loads: loads
                .iter()
                .map(|load| LoadView {
                    worker: load.worker.as_str(),
                    before: load.before,
                    after: load.after,
                })
                .collect(),
        }
    }
}
