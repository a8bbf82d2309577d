use roster_registry::catalog::{Catalog, Instance, ShardSet};
use roster_registry::shards::{Shard, ShardTable, Step, Trouble};
use roster_types::health::State;
use roster_types::names::{InstanceId, ShardId};
use roster_types::shard::{Cost, from_thousandths};

use crate::assignment::{
    HeldShard, LastMoveView, SetShardView, ShardState, WorkerLine, WorkerView,
};
use crate::scalar::{Millis, Moment};

impl SetShardView {
    /// Creates the API representation of a shard of `set`, without its standbys.
    pub fn new(catalog: &Catalog, set: &ShardSet, shard: &ShardId, record: &Shard) -> Self {
        let table = &set.table;
        let HeldShard { shard, app, instance, ip, port, .. } =
            HeldShard::new(catalog, set, shard, record);
        let moment = |cluster_ms| Moment(catalog.clock().wall_ms_at(cluster_ms));
        let state = ShardState::of(table, record);
        let retry_at_ms = record.backoff().map(|backoff| backoff.until_ms);
        Self {
            shard,
            app,
            instance,
            ip,
            port,
            holder: record.holder.as_ref().map(ToString::to_string),
            fencing_token: record.fencing_token,
            next: record.next.as_ref().map(ToString::to_string),
            deleted: record.deleted,
            standbys: None,
            state,
            detail: explain(catalog, set, record, state),
            cost: from_thousandths(record.cost.map_or(table.default_cost(), Cost::thousandths)),
            pinned: record.is_pinned,
            retry_at: retry_at_ms.or(record.reserved_until_ms(table.settings())).map(moment),
            last_move: record.last_move.as_ref().map(|last| LastMoveView {
                reason: last.cause.as_str().into(),
                from: last.from.as_ref().map(ToString::to_string),
                time: moment(last.at_ms),
            }),
        }
    }
}

impl ShardState {
    pub fn of(table: &ShardTable, record: &Shard) -> Self {
        let holder = record.holder.as_ref().and_then(|holder| table.worker(holder));
        match (record.backoff(), holder) {
            _ if record.is_overdue() => Self::Overdue,
            _ if record.deleted => Self::Deleted,
            (Some(backoff), _) if backoff.is_quarantine => Self::Quarantined,
            (Some(_), _) => Self::Failed,
            (None, None) if record.reserved_for().is_some() => Self::Reserved,
            (None, None) => Self::Unassigned,
            (None, Some(holder)) if holder.suspect => Self::Suspect,
            _ if record.is_revoking() => Self::Moving,
            _ if record.next.is_some() => Self::Preparing,
            _ => Self::Held,
        }
    }
}

/// Explains the state of a shard, followed by its recent trouble. Returns `None` if all is well.
fn explain(catalog: &Catalog, set: &ShardSet, record: &Shard, state: ShardState) -> Option<String> {
    let holder = record.holder.as_ref().map_or("", InstanceId::as_str);
    let next = record.next.as_ref().map_or("", InstanceId::as_str);
    let handover = record.handover.as_deref();
    let cause = handover.map(|it| format!(" ({})", it.cause.as_str())).unwrap_or_default();
    let of_state = match state {
        ShardState::Overdue => Some(format!("{holder} does not release it")),
        ShardState::Deleted => Some(format!("waits for {holder} to release it")),
        ShardState::Reserved => record.reserved_for().map(|id| format!("waits for {id} to return")),
        ShardState::Unassigned => Some(why_unassigned(catalog, set)),
        ShardState::Suspect => Some(format!("{holder} has stopped sending heartbeats")),
        ShardState::Preparing if handover.is_some_and(|it| it.step == Step::Preparing) => {
            Some(format!("waits for {next} to become ready{cause}"))
        }
        ShardState::Preparing => Some(format!("runs on both {holder} and {next}{cause}")),
        ShardState::Moving => Some(format!("waits for {holder} to release it{cause}")),
        ShardState::Quarantined | ShardState::Failed | ShardState::Held => None,
    };
    let of_trouble = record.serious_trouble().map(describe_trouble);
    of_state.into_iter().chain(of_trouble).reduce(|state, trouble| format!("{state}; {trouble}"))
}

fn why_unassigned(catalog: &Catalog, set: &ShardSet) -> String {
    let counts = set.table.counts();
    match set.table.settings().max_per_worker {
        _ if catalog.grace_left_ms().is_some() => {
            "waits for the end of the grace period after a restore".into()
        }
        _ if counts.available_workers == 0 => {
            format!("no instance of app {} is up", set.record.config.workers)
        }
        Some(limit) if counts.over_limit > 0 => {
            format!("the workers have reached max_per_worker ({limit})")
        }
        Some(_) | None => "waits for the next plan".into(),
    }
}

/// Describes the last crash or failure of a shard's workers.
pub fn describe_trouble(trouble: &Trouble) -> String {
    let Trouble { worker, crashes, failures, .. } = trouble;
    match &trouble.error {
        Some(error) if *failures == 1 => format!("failed on {worker}: {error}"),
        Some(error) => format!("failed {failures} times, last on {worker}: {error}"),
        None if *crashes == 1 => format!("{worker} crashed with it"),
        None => format!("was in {crashes} crashes, last on {worker}"),
    }
}

impl WorkerLine {
    pub fn new(id: &InstanceId, instance: &Instance, state: State, table: &ShardTable) -> Self {
        let profile = &instance.profile;
        let share = table.share(id);
        let failure = table.failure_of(id);
        Self {
            id: id.as_str().into(),
            ip: profile.ip().into(),
            port: profile.port(),
            weight: profile.weight(),
            zone: profile.zone().into(),
            state: state.as_str().into(),
            held: share.held,
            incoming: share.incoming,
            revoking: share.revoking,
            load: share.planned,
            total_cost: from_thousandths(table.planned_load(id)),
            error: failure.map(|failure| format!("shard {}: {}", failure.shard, failure.error)),
        }
    }
}

impl HeldShard {
    /// Returns a shard as its holder sees it.
    fn new(catalog: &Catalog, set: &ShardSet, shard: &ShardId, record: &Shard) -> Self {
        let key = shard.key();
        let live = key.as_ref().filter(|_| !record.deleted);
        let profile = live.and_then(|key| catalog.instance(key)).map(|live| &live.profile);
        let (app, instance) = key.map(|key| (key.app.to_string(), key.id.to_string())).unzip();
        Self {
            shard: shard.as_str().into(),
            app,
            instance,
            ip: profile.map(|profile| profile.ip().into()),
            port: profile.map(|profile| profile.port()),
            fencing_token: record.fencing_token,
            revoking: record.is_revoking(),
            handover: None,
            key_shards: set.record.config.key_shards(),
        }
    }
}

impl WorkerView {
    pub fn new(worker: &InstanceId, set: &ShardSet, catalog: &Catalog) -> Self {
        let table = &set.table;
        let held = table.of_worker(worker).into_iter();
        let held =
            held.filter_map(|shard| Some(HeldShard::new(catalog, set, shard, table.shard(shard)?)));
        let incoming = table.incoming_of(worker).into_iter().filter_map(|shard| {
            let record = table.shard(shard)?;
            let (_, incoming) = record.incoming()?;
            Some(HeldShard {
                fencing_token: incoming.fencing_token,
                revoking: false,
                handover: Some(incoming.mode),
                ..HeldShard::new(catalog, set, shard, record)
            })
        });
        Self {
            epoch: table.epoch(),
            worker: worker.as_str().into(),
            shards: held.collect(),
            incoming: incoming.collect(),
            prepare_timeout: Some(Millis(table.settings().prepare_timeout_ms())),
        }
    }
}
