//! `roster shards`: shard sets and the assignment of shards to workers.

mod create;

use std::collections::BTreeMap;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use roster_client::{Call, Client, Error, Revision, path};
use roster_registry::names::{AppName, InstanceId, ShardId};
use roster_wire::assignment::{
    KeyOwnerView, MoveBody, ReleaseBody, ReleaseView, Releasing, RetryBody, RetryView,
    SetShardView, ShardState, WorkerLine,
};
use roster_wire::list::{SetShardList, ShardSetList, WorkerList};
use roster_wire::query::{KeyParams, ListAssignmentsParams};
use roster_wire::ring::Joiner;
use roster_wire::scalar::Integer;
use roster_wire::shard_set::{
    CostSource, HandoverMode, JoiningWorker, MoveView, PlanBody, PlanView, ScalingView,
    ShardSetChanged, ShardSetView,
};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::commands::lists::{
    List as AllSets, Paging, Source, WatchOption, changes_of, each_page, show_and_watch,
};
use crate::commands::ring::joiner;
use crate::commands::target::Target;
use crate::show::escape::escaped;
use crate::show::output::{
    CommandError, Output, confirm, counted, note, print, print_json, print_name, print_response,
};
use crate::show::table::{Table, address, or_dash};
use create::Create;

#[derive(Debug, clap::Args)]
pub struct Shards {
    #[command(subcommand)]
    what: ShardsCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ShardsCommand {
    /// List the shards in a shard set, and the worker to which each shard is assigned
    ///
    /// DETAIL says why a shard is not running or what its move waits for, or else why it last moved.
    #[command(after_help = "Example: roster shards list polling --worker f1\n\
                      roster shards list polling --heaviest --limit 10")]
    List(List),
    /// List a shard set's workers with their shards, their load and their failures
    #[command(after_help = "Example: roster shards workers polling")]
    Workers(Workers),
    /// Show the shard of each key, and the worker that owns it
    ///
    /// The set must have been created with --route-keys.
    #[command(after_help = "Example: roster shards lookup rooms lobby room-17")]
    Lookup(Lookup),
    /// Show all shard sets and how many of their shards are assigned
    #[command(after_help = "Example: roster shards sets --watch")]
    Sets(AllSets),
    /// Show which shards would move if workers joined or left, without changing anything
    #[command(after_help = "Example: roster shards plan polling --leave f1")]
    Plan(Plan),
    /// Move shards to a worker, and keep them there
    ///
    /// The shards are handed over as in any other move. They stay pinned to the worker for as long
    /// as it is up, or until `roster shards unpin`; other shards may move to even out the load.
    #[command(after_help = "Example: roster shards move orders 7 12 --to c3")]
    Move(Move),
    /// Let shards that were moved by hand move again
    #[command(after_help = "Example: roster shards unpin orders 7 12")]
    Unpin(Pinned),
    /// Try quarantined or failed shards again now
    ///
    /// Without shard names, this covers all of them, and also the workers that get no shards
    /// because they have failed. A shard that still crashes its worker is quarantined again.
    #[command(after_help = "Example: roster shards retry orders")]
    Retry(Retry),
    /// Force shards to be reassigned, even if their worker is still processing them
    ///
    /// Use this for a worker that hangs. First run `roster instance drain` on the worker; otherwise
    /// it may get the same shards back.
    #[command(after_help = "Example: roster shards release polling pay/10.0.0.1:8719")]
    Release(Release),
    /// Show a shard set and how many of its shards are assigned
    #[command(
        name = "show",
        visible_alias = "get",
        after_help = "Example: roster shards show polling"
    )]
    Get(WatchableSet),
    /// Create a shard set, or change its settings
    ///
    /// A shard set divides work among workers. The workers are the instances of the app named by
    /// --workers. Each instance of the apps named by --apps is one unit of work (a shard), for
    /// example a target to poll. Each shard is assigned to one worker, and is reassigned when that
    /// worker leaves. Workers get their shards through a client library or the HTTP API. If the set
    /// already exists, omitted options keep their values, and the command asks before it deletes
    /// shards or replaces the workers.
    ///
    /// With --shards, the shards are static names instead of instances, for example partitions,
    /// tenants or jobs. To add or remove shards, run this command again with the new count or list;
    /// the remaining shards keep their workers.
    #[command(
        after_help = "Example: roster shards create polling --workers fetchers --apps pay,cart\n\
                      roster shards create orders --workers consumers --shards 64"
    )]
    Create(Box<Create>),
    /// Delete a shard set without deregistering its workers or any other instances
    ///
    /// If workers hold shards, the command asks first.
    #[command(after_help = "Example: roster shards delete polling")]
    Delete(Delete),
    /// Show how many workers are recommended for a shard set, and why
    ///
    /// This is only advice, for example for an autoscaler. The set must have been created with
    /// --max, and --shards-per-worker or --load-per-worker.
    #[command(after_help = "Example: roster shards scaling polling")]
    Scaling(WatchableSet),
}

#[derive(Debug, clap::Args)]
struct Set {
    /// Name of the shard set (a group of work items, called shards, that are divided among workers)
    set: String,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Delete {
    #[command(flatten)]
    of: Set,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
struct WatchableSet {
    #[command(flatten)]
    of: Set,
    #[command(flatten)]
    follow: WatchOption,
}

#[derive(Debug, clap::Args)]
struct Workers {
    /// Name of the shard set (a group of work items, called shards, that are divided among workers)
    set: String,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct List {
    /// Name of the shard set (a group of work items, called shards, that are divided among workers)
    set: String,
    /// Show only shards held by this worker
    #[arg(long, value_name = "ID")]
    worker: Option<InstanceId>,
    /// Show only shards that were created for this app's instances (one shard per instance)
    #[arg(long, value_name = "APP")]
    app: Option<AppName>,
    /// Also show deleted shards that a worker still holds. A shard that was created for an instance
    /// is deleted when that instance is removed
    #[arg(long)]
    include_deleted: bool,
    /// Show only shards in this state
    #[arg(long, value_name = "STATE", value_parser = one_of(&ShardState::ALL, ShardState::as_str))]
    state: Option<ShardState>,
    /// Sort by cost, heaviest first, and show at most 10,000 shards
    #[arg(long)]
    heaviest: bool,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Lookup {
    #[command(flatten)]
    of: Set,
    /// Keys to look up
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<String>,
}

#[derive(Debug, clap::Args)]
struct Plan {
    /// Name of the shard set (a group of work items, called shards, that are divided among workers)
    set: String,
    /// Simulate adding the worker with this id, or changing its weight. The weight defaults to 1.
    /// Can be repeated
    #[arg(long, value_name = "ID[=WEIGHT]", value_parser = joiner)]
    join: Vec<Joiner>,
    /// Simulate removing the worker with this id; can be repeated
    #[arg(long, value_name = "ID")]
    leave: Vec<InstanceId>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Release {
    /// Name of the shard set (a group of work items, called shards, that are divided among workers)
    set: String,
    /// Names of the shards, as printed by `roster shards list`
    #[arg(required = true, value_name = "SHARD")]
    shards: Vec<ShardId>,
    /// Fail unless the shards are held with this fencing token. The token changes whenever a shard
    /// is reassigned, and is shown in the TOKEN column of `roster shards list`
    #[arg(long, value_name = "NUMBER")]
    fencing_token: Option<Revision>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Pinned {
    #[command(flatten)]
    of: Set,
    /// Names of the shards, as printed by `roster shards list`
    #[arg(required = true, value_name = "SHARD")]
    shards: Vec<ShardId>,
}

#[derive(Debug, clap::Args)]
struct Move {
    #[command(flatten)]
    shards: Pinned,
    /// Id of the worker that gets the shards
    #[arg(long, value_name = "ID")]
    to: InstanceId,
}

#[derive(Debug, clap::Args)]
struct Retry {
    #[command(flatten)]
    of: Set,
    /// Names of the shards, as printed by `roster shards list` [default: all]
    #[arg(value_name = "SHARD")]
    shards: Vec<ShardId>,
}

/// Returns a parser that accepts the names of the given values.
fn one_of<T: Copy + Send + Sync>(
    values: &'static [T],
    name: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T> {
    PossibleValuesParser::new(values.iter().copied().map(name)).try_map(move |given| {
        values.iter().copied().find(|value| name(*value) == given).ok_or("is not a possible value")
    })
}

impl Shards {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            ShardsCommand::List(list) => list.run().await,
            ShardsCommand::Workers(workers) => workers.run().await,
            ShardsCommand::Lookup(lookup) => lookup.run().await,
            ShardsCommand::Sets(all) => show_sets(all).await,
            ShardsCommand::Plan(plan) => plan.run().await,
            ShardsCommand::Move(Move { shards, to }) => shards.pin(Some(to)).await,
            ShardsCommand::Unpin(shards) => shards.pin(None).await,
            ShardsCommand::Retry(retry) => retry.run().await,
            ShardsCommand::Release(release) => release.run().await,
            ShardsCommand::Get(args) => args.get().await,
            ShardsCommand::Create(create) => create.run().await,
            ShardsCommand::Delete(delete) => delete.run().await,
            ShardsCommand::Scaling(args) => args.scaling().await,
        }
    }
}

fn set_path(set: &str, more: &[&str]) -> Result<String, Error> {
    path(&[&["v1", "shard-sets", set], more].concat())
}

impl List {
    async fn run(self) -> Result<(), CommandError> {
        let call = Call::get(set_path(&self.set, &["shards"])?).params(&ListAssignmentsParams {
            worker: self.worker,
            app: self.app,
            deleted: self.include_deleted,
            state: self.state,
            heaviest: self.heaviest,
            ..ListAssignmentsParams::default()
        })?;
        let request = changes_of(&["worker", "shard"]);
        let source = Source {
            target: &self.target,
            call,
            columns: &[
                "SHARD", "ADDRESS", "HOLDER", ">TOKEN", "NEXT", "STATE", ">COST", "+MOVED",
                "DETAIL",
            ],
            row: shard_row,
            name: shard_name,
        };
        source.show_list::<SetShardList>(self.paging, request).await
    }
}

impl Lookup {
    async fn run(self) -> Result<(), CommandError> {
        let Set { set, target } = &self.of;
        target
            .read(async |client| {
                let mut table = target.table(&["KEY", ">SHARD", "OWNER", "ADDRESS", "STATE"]);
                for key in &self.keys {
                    let params = KeyParams { key: Some(key.clone()) };
                    let call = Call::get(set_path(set, &["owner"])?).params(&params)?;
                    let response = client.send(call).await?;
                    let KeyOwnerView { shard, state, owner, .. } = response.json()?;
                    let id = or_dash(owner.as_ref().map(|owner| &owner.id));
                    let address = or_dash(owner.map(|owner| address(&owner.ip, owner.port)));
                    match target.output {
                        Output::Json => print_json(&String::from_utf8_lossy(&response.body))?,
                        Output::Name => print_name(&shard)?,
                        Output::Table | Output::Wide => {
                            table.row(&[key, &shard, &id, &address, &state.as_str()]);
                        }
                    }
                }
                match target.output {
                    Output::Json | Output::Name => Ok(()),
                    Output::Table | Output::Wide => print(&table.text()),
                }
            })
            .await
    }
}

fn shard_row(table: &mut Table, shard: &SetShardView) {
    table.row(&[
        &shard.shard,
        &address(shard.ip.as_deref().unwrap_or_default(), shard.port.unwrap_or(0)),
        &or_dash(shard.holder.as_ref()),
        &shard.fencing_token,
        &or_dash(shard.next.as_ref()),
        &shard_state(shard),
        &shard.cost,
        &or_dash(shard.last_move.as_ref().map(|last| last.time)),
        &or_dash(shard_detail(shard)),
    ]);
}

fn shard_name(shard: &SetShardView) -> String {
    shard.shard.clone()
}

fn shard_state(shard: &SetShardView) -> &'static str {
    match shard.state {
        // Nodes of version 0.1 send no state, which reads as `held`.
        ShardState::Held if shard.holder.is_none() => "unassigned",
        ShardState::Held if shard.next.is_some() => "moving",
        ShardState::Held | ShardState::Deleted if shard.deleted => "deleted, held",
        ShardState::Held if shard.pinned => "pinned",
        state => state.as_str(),
    }
}

/// Says why a shard is not running, or else why it last moved.
fn shard_detail(shard: &SetShardView) -> Option<String> {
    let last_move = shard.last_move.as_ref().and_then(|last| match last.from.as_ref()? {
        from if shard.holder.as_ref() == Some(from) => Some(format!("restarted ({})", last.reason)),
        from => Some(format!("moved from {from} ({})", last.reason)),
    });
    let detail = match (shard.detail.clone(), last_move) {
        (Some(trouble), Some(last_move)) if shard.state == ShardState::Held => {
            format!("{last_move}; {trouble}")
        }
        (detail, last_move) => detail.or(last_move)?,
    };
    Some(match shard.retry_at {
        Some(time) => format!("{detail}; waits until {time}"),
        None => detail,
    })
}

impl Workers {
    async fn run(self) -> Result<(), CommandError> {
        let request = changes_of(&["worker", "instance"]);
        let columns = [
            "WORKER",
            "ADDRESS",
            "STATE",
            "ZONE",
            ">WEIGHT",
            ">HELD",
            ">INCOMING",
            ">REVOKING",
            ">PLANNED",
            ">LOAD",
            "ERROR",
        ];
        let source = Source {
            target: &self.target,
            call: Call::get(set_path(&self.set, &["workers"])?),
            columns: &columns,
            row: worker_row,
            name: |worker| worker.id.clone(),
        };
        source.show_list::<WorkerList>(self.paging, request).await
    }
}

fn worker_row(table: &mut Table, worker: &WorkerLine) {
    table.row(&[
        &worker.id,
        &address(&worker.ip, worker.port),
        &worker.state,
        &worker.zone,
        &worker.weight,
        &worker.held,
        &worker.incoming,
        &worker.revoking,
        &worker.load,
        &worker.total_cost,
        &or_dash(worker.error.as_ref()),
    ]);
}

async fn show_sets(AllSets { paging, target }: AllSets) -> Result<(), CommandError> {
    let request = changes_of(&["worker", "instance"]);
    let columns = [
        "SET",
        "WORKERS",
        ">SHARDS",
        ">ASSIGNED",
        ">PENDING",
        ">UNASSIGNED",
        ">SUSPECT",
        ">AVAILABLE",
        "+APPS",
        "+>COPIES",
        "+>EPOCH",
    ];
    let source = Source {
        target: &target,
        call: Call::get("/v1/shard-sets".into()),
        columns: &columns,
        row: sets_row,
        name: |set| set.set.clone(),
    };
    source.show_list::<ShardSetList>(paging, request).await
}

fn sets_row(table: &mut Table, set: &ShardSetView) {
    table.row(&[
        &set.set,
        &set.workers,
        &set.counts.shards,
        &set.counts.assigned,
        &set.counts.pending,
        &set.counts.unassigned,
        &set.counts.suspect,
        &set.counts.available_workers,
        &covered_text(set),
        &set.copies,
        &set.epoch,
    ]);
}

impl Delete {
    async fn run(self) -> Result<(), CommandError> {
        let Set { set, target } = &self.of;
        let path = set_path(set, &[])?;
        let name = escaped(set);
        if !self.yes {
            let ShardSetView { counts, .. } =
                target.client()?.send(Call::get(path.clone())).await?.json()?;
            if counts.assigned > 0 {
                let shards = counted(counts.assigned, "shard");
                confirm(
                    false,
                    &format!("delete shard set {name}, and take {shards} from workers"),
                )?;
            }
        }
        let text = |ShardSetChanged { revision, .. }| {
            format!("shard set {name} was deleted at revision {revision}")
        };
        target.send(Call::delete(path), set, text).await
    }
}

impl WatchableSet {
    async fn get(self) -> Result<(), CommandError> {
        let target = &self.of.target;
        self.show(&[], |set| set_text(target, set)).await
    }

    async fn scaling(self) -> Result<(), CommandError> {
        self.show(&["scaling"], scaling_text).await
    }

    /// Prints the response to `GET /v1/shard-sets/{set}/{what}`. With `--watch`, prints the
    /// response again when an instance, a worker or a shard assignment changes.
    async fn show<T: DeserializeOwned>(
        &self,
        what: &[&str],
        text: impl Fn(&T) -> String,
    ) -> Result<(), CommandError> {
        let Set { set, target } = &self.of;
        let request = changes_of(&["worker", "instance"]);
        let call = Call::get(set_path(set, what)?);
        show_and_watch(target, self.follow, request, call, &|response| {
            print_response(target.output, response, set, || Ok(text(&response.json()?)))
        })
        .await
    }
}

/// Formats a shard set's apps and its metadata filter, if any. The set has one shard for each
/// instance that matches them.
fn covered_text(set: &ShardSetView) -> String {
    if set.shards.is_some() {
        return "(static)".into();
    }
    let metadata = set.metadata.iter().map(|(key, value)| match value {
        Some(value) => format!("{key}={value}"),
        None => key.to_string(),
    });
    let metadata = metadata.collect::<Vec<_>>().join(",");
    let with = if metadata.is_empty() { "" } else { " with " };
    format!("{}{with}{metadata}", set.apps.join(","))
}

fn set_text(target: &Target, set: &ShardSetView) -> String {
    let mut table = target.table(&["SET", "WORKERS", "APPS", ">COPIES", ">EPOCH"]);
    table.row(&[&set.set, &set.workers, &covered_text(set), &set.copies, &set.epoch]);
    let columns = [
        ">SHARDS",
        ">ASSIGNED",
        ">PENDING",
        ">UNASSIGNED",
        ">SUSPECT",
        ">DELETED",
        ">WORKERS",
        ">AVAILABLE",
        ">IMBALANCE",
    ];
    let mut counted = target.table(&columns);
    counted.row(&[
        &set.counts.shards,
        &set.counts.assigned,
        &set.counts.pending,
        &set.counts.unassigned,
        &set.counts.suspect,
        &set.counts.deleted,
        &set.counts.workers,
        &set.counts.available_workers,
        &set.imbalance,
    ]);
    let sections = [table.text(), counted.text(), remarks(set).join("\n")];
    sections.join("\n\n").trim_end().to_owned()
}

/// Returns a line for a set's load, for its optional settings, and for each kind of trouble.
fn remarks(set: &ShardSetView) -> Vec<String> {
    let name = escaped(&set.set);
    let mut lines = Vec::new();
    if let Some(ratio) = set.peak_to_mean.filter(|_| set.cost != CostSource::Equal) {
        lines.push(format!(
            "load: {}; the busiest worker has {ratio:.2} times its share",
            set.total_cost
        ));
    }
    let settings = [
        set.route_keys.then(|| "--route-keys".to_owned()),
        (set.cost != CostSource::Equal).then(|| format!("--cost {}", set.cost.as_str())),
        set.max_per_worker.map(|limit| format!("--max-per-worker {limit}")),
        set.zone_affinity.then(|| "--zone-affinity".to_owned()),
        (set.handover != HandoverMode::StopFirst)
            .then(|| format!("--handover {}", set.handover.as_str())),
        set.prepare_timeout.map(|timeout| format!("--prepare-timeout {timeout}")),
        set.release_timeout.map(|timeout| format!("--release-timeout {timeout}")),
        set.rebalance_delay.map(|delay| format!("--rebalance-delay {delay}")),
    ];
    let settings = Vec::from_iter(settings.into_iter().flatten());
    if !settings.is_empty() {
        lines.push(format!("settings: {}", settings.join(" ")));
    }
    let states = [
        (set.counts.quarantined, ShardState::Quarantined),
        (set.counts.failed, ShardState::Failed),
        (set.counts.overdue, ShardState::Overdue),
        (set.counts.reserved, ShardState::Reserved),
    ];
    for (count, state) in states.into_iter().filter(|(count, _)| *count > 0) {
        let state = state.as_str();
        let shards = counted(count, "shard");
        lines.push(format!("{state}: {shards}; see `roster shards list {name} --state {state}`"));
    }
    if set.counts.failing_workers > 0 {
        let workers = counted(set.counts.failing_workers, "worker");
        lines.push(format!("failing: {workers}; see `roster shards workers {name}`"));
    }
    lines
}

fn scaling_text(scaling: &ScalingView) -> String {
    let ScalingView { desired, current, min, max, reason, victims, .. } = scaling;
    let victims = victims.iter().map(InstanceId::as_str).collect::<Vec<_>>().join(", ");
    let mut text = format!(
        "{desired} workers recommended, {current} running (min {min}, max {max}): {}",
        escaped(reason),
    );
    if !victims.is_empty() {
        text += &format!("\nstop first: {}", escaped(&victims));
    }
    text
}

impl Plan {
    async fn run(self) -> Result<(), CommandError> {
        let joining = |Joiner { id, weight }| JoiningWorker { id, weight, zone: None };
        let join = self.join.into_iter().map(joining).collect();
        let body = PlanBody { join: Some(join), leave: Some(self.leave) };
        let call = Call::post(set_path(&self.set, &["plan"])?).json(&body)?;
        self.target.show(call, &self.set, |plan| plan_text(&self.target, &plan)).await
    }
}

fn plan_text(target: &Target, plan: &PlanView) -> String {
    let PlanView { epoch, moves, moves_omitted, voluntary, fewest, loads } = plan;
    let mut text = format!(
        "epoch {epoch}: {} of the shards would move, {voluntary} of them only to balance the load",
        moves.len().saturating_add(*moves_omitted),
    );
    // The minimum is only known if the plan counts shards.
    if *fewest > 0 || *voluntary == 0 {
        text += &format!(" (any equally balanced plan needs at least {fewest} such moves)");
    }
    text += "\n\n";
    if moves.iter().any(|one| one.to.is_none()) {
        text += "these shards would be unassigned, because no other worker can take them\n\n";
    }
    let mut table = target.table(&["WORKER", ">SHARDS", ">NEW SHARDS", ">LOAD", ">NEW LOAD"]);
    for load in loads {
        table.row(&[&load.worker, &load.before, &load.after, &load.cost_before, &load.cost_after]);
    }
    text += &table.text();
    if !moves.is_empty() {
        let mut table = target.table(&["SHARD", "FROM", "TO"]);
        for MoveView { shard, from, to } in moves {
            table.row(&[shard, &or_dash(from.as_ref()), &or_dash(to.as_ref())]);
        }
        text += &format!("\n\n{}", table.text());
    }
    if *moves_omitted > 0 {
        text += &format!("\n{moves_omitted} more moves are not listed");
    }
    text
}

impl Pinned {
    /// Moves the shards to a worker, or unpins them.
    async fn pin(self, to: Option<InstanceId>) -> Result<(), CommandError> {
        let Set { set, target } = &self.of;
        let body = MoveBody { shards: self.shards.into_iter().collect(), to };
        let shards = counted(body.shards.len(), "shard");
        let text = |ShardSetChanged { revision, .. }| match &body.to {
            Some(to) => {
                format!("moving {shards} to {} from revision {revision} on", escaped(to.as_str()))
            }
            None => format!("unpinned {shards} at revision {revision}"),
        };
        let call = Call::post(set_path(set, &["move"])?).json(&body)?.idempotent();
        target.send(call, set, text).await
    }
}

impl Retry {
    async fn run(self) -> Result<(), CommandError> {
        let Set { set, target } = &self.of;
        let shards = (!self.shards.is_empty()).then(|| self.shards.into_iter().collect());
        let text = |RetryView { retried, .. }| match retried {
            0 => "no shard was quarantined or waiting after a failure".to_owned(),
            _ => format!("trying {} again", counted(retried as usize, "shard")),
        };
        let call = Call::post(set_path(set, &["retry"])?).json(&RetryBody { shards })?;
        target.send(call, set, text).await
    }
}

impl Release {
    async fn run(self) -> Result<(), CommandError> {
        let client = self.target.client()?;
        let shards = match self.fencing_token {
            Some(token) => self.shards.iter().map(|shard| releasing(shard, token)).collect(),
            None => self.read_shard_tokens(&client).await?,
        };
        if shards.is_empty() {
            return self.print_no_results();
        }
        let body = ReleaseBody { shards };
        let response =
            client.send(Call::post(set_path(&self.set, &["release"])?).json(&body)?).await?;
        let released: ReleaseView = response.json()?;
        print_response(self.target.output, &response, &self.set, || {
            Ok(released_text(&self.target, &released, &body.shards))
        })?;
        match released.results.iter().filter(|one| one.code.is_some()).count() {
            0 => Ok(()),
            _ => Err(CommandError::PartlyRejected("some shards were not released")),
        }
    }

    /// Prints the output of `roster shards release` when none of the requested shards is held by a
    /// worker. With `-o json`, this is an empty result list. Other formats print nothing, because
    /// `read_shard_tokens` has already reported each shard.
    fn print_no_results(&self) -> Result<(), CommandError> {
        match self.target.output {
            Output::Json => print_json(&json!({"results": []}).to_string()),
            Output::Table | Output::Wide | Output::Name => Ok(()),
        }
    }

    /// Reads the current fencing token of each shard to release. Tells the user about shards that
    /// no worker holds.
    async fn read_shard_tokens(&self, client: &Client) -> Result<Vec<Releasing>, CommandError> {
        let params = ListAssignmentsParams { deleted: true, ..ListAssignmentsParams::default() };
        let call = Call::get(set_path(&self.set, &["shards"])?).params(&params)?;
        let mut current_tokens = BTreeMap::new();
        each_page::<SetShardList>(client, &call, shard_name, None, |_, shards| {
            for SetShardView { shard, holder, fencing_token, .. } in shards {
                current_tokens.insert(shard, holder.map(|_| fencing_token));
            }
        })
        .await?;
        let mut shard_tokens = Vec::new();
        for shard in &self.shards {
            match current_tokens.get(shard.as_str()) {
                Some(Some(fencing_token)) => shard_tokens.push(releasing(shard, *fencing_token)),
                Some(None) => note(&format!("{shard} has no holder; nothing to release")),
                None => {
                    let problem = format!("shard set {:?} has no shard {shard:?}", self.set);
                    return Err(Error::Invalid(problem).into());
                }
            }
        }
        Ok(shard_tokens)
    }
}

fn releasing(shard: &ShardId, Revision(fencing_token): Revision) -> Releasing {
    Releasing { shard: shard.clone(), fencing_token: Integer(fencing_token), error: None }
}

fn released_text(target: &Target, released: &ReleaseView, requested: &[Releasing]) -> String {
    let mut table = target.table(&["SHARD", ">TOKEN", "RESULT"]);
    for (result, Releasing { fencing_token, .. }) in released.results.iter().zip(requested) {
        let result_text = match &result.code {
            None => "released".to_owned(),
            Some(code) => format!("{code}: {}", or_dash(result.detail.as_ref())),
        };
        table.row(&[&result.shard, &fencing_token.0, &result_text]);
    }
    table.text()
}
