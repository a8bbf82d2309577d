//! `roster shards`: shard sets and the assignment of shards to workers.

use std::collections::{BTreeMap, BTreeSet};

use roster_client::{ApiResponse, Call, Client, Code, Error, Revision, path};
use roster_registry::duration::Span;
use roster_registry::limits::STATIC_SHARDS_MAX;
use roster_registry::names::{AppName, InstanceId, ShardId};
use roster_wire::assignment::{ReleaseBody, ReleaseView, Releasing, SetShardView, WorkerLine};
use roster_wire::list::{SetShardList, ShardSetList, WorkerList};
use roster_wire::query::ListAssignmentsParams;
use roster_wire::ring::Joiner;
use roster_wire::scalar::Integer;
use roster_wire::shard_set::{
    ALL, JoiningWorker, MoveView, PlanBody, PlanView, ScalingBody, ScalingView, ShardSetBody,
    ShardSetChanged, ShardSetView, Shards as StaticShards,
};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::commands::lists::{
    List as AllSets, Paging, Source, WatchOption, changes_of, each_page, show_and_watch,
};
use crate::commands::ring::joiner;
use crate::commands::target::{Target, read_optional};
use crate::show::escape::escaped;
use crate::show::output::{
    CommandError, Output, confirm, counted, counted_names, note, print_json, print_response,
};
use crate::show::table::{Table, address, or_dash};

#[derive(Debug, clap::Args)]
pub struct Shards {
    #[command(subcommand)]
    what: ShardsCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ShardsCommand {
    /// List the shards in a shard set, and the worker to which each shard is assigned
    #[command(after_help = "Example: roster shards list polling --worker f1")]
    List(List),
    /// List a shard set's workers, and how many shards each worker holds
    #[command(after_help = "Example: roster shards workers polling")]
    Workers(Workers),
    /// Show all shard sets and how many of their shards are assigned
    #[command(after_help = "Example: roster shards sets --watch")]
    Sets(AllSets),
    /// Show which shards would move if workers joined or left, without changing anything
    #[command(after_help = "Example: roster shards plan polling --leave f1")]
    Plan(Plan),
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
    Create(Create),
    /// Delete a shard set without deregistering its workers or any other instances
    ///
    /// If workers hold shards, the command asks first.
    #[command(after_help = "Example: roster shards delete polling")]
    Delete(Delete),
    /// Show how many workers are recommended for a shard set, and why
    ///
    /// This is only advice, for example for an autoscaler. The set must have been created with
    /// --shards-per-worker and --max.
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
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    target: Target,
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
struct Create {
    /// Name of the shard set (a group of work items, called shards, that are divided among workers)
    set: String,
    /// App whose instances are the workers
    #[arg(long, value_name = "APP")]
    workers: AppName,
    /// Create one shard (a unit of work) for each instance of these apps. Use '*' for all apps
    /// except the one named by --workers
    #[arg(long, required_unless_present = "shards", value_delimiter = ',', value_name = "APP,…")]
    apps: Vec<String>,
    /// Create a fixed set of shards instead of one shard per instance. Specify either a list of
    /// shard names or a count (the shards are then named 0, 1 and so on)
    #[arg(long, conflicts_with_all = ["apps", "metadata"], value_delimiter = ',', value_name = "COUNT|NAME,…")]
    shards: Vec<String>,
    /// Create shards only for instances that have this metadata key. With KEY=VALUE, the value must
    /// match too. Can be repeated
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = parse_metadata_filter)]
    metadata: Vec<(String, Option<String>)>,
    /// Number of workers per shard. One worker holds the shard, and the others are next in line to
    /// take it over [default: 1]
    #[arg(long, value_name = "COUNT")]
    copies: Option<u16>,
    /// Target number of shards per worker, from which `roster shards scaling` computes the
    /// recommended number of workers. It does not limit how many shards a worker gets. Requires
    /// --max
    #[arg(long, value_name = "COUNT", requires = "max")]
    shards_per_worker: Option<u32>,
    /// Minimum number of workers to recommend. Requires --shards-per-worker [default: 1]
    #[arg(long, value_name = "COUNT", requires = "shards_per_worker")]
    min: Option<u32>,
    /// Maximum number of workers to recommend. Requires --shards-per-worker
    #[arg(long, value_name = "COUNT", requires = "shards_per_worker")]
    max: Option<u32>,
    /// How long the load must stay low before fewer workers are recommended. Requires
    /// --shards-per-worker [default: 5m]
    #[arg(long, value_name = "DURATION", requires = "shards_per_worker")]
    cooldown: Option<Span>,
    /// If the set exists, reset the options that are not given to their defaults
    #[arg(long)]
    replace: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

fn parse_metadata_filter(text: &str) -> Result<(String, Option<String>), String> {
    let (key, value) = match text.split_once('=') {
        Some((key, value)) => (key, Some(value.to_owned())),
        None => (text, None),
    };
    match key {
        "" => Err("must be KEY or KEY=VALUE".into()),
        _ => Ok((key.to_owned(), value)),
    }
}

impl Shards {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            ShardsCommand::List(list) => list.run().await,
            ShardsCommand::Workers(workers) => workers.run().await,
            ShardsCommand::Sets(all) => show_sets(all).await,
            ShardsCommand::Plan(plan) => plan.run().await,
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
            ..ListAssignmentsParams::default()
        })?;
        let request = changes_of(&["worker", "shard"]);
        let source = Source {
            target: &self.target,
            call,
            columns: &["SHARD", "ADDRESS", "HOLDER", ">TOKEN", "NEXT", "STATE"],
            row: shard_row,
            name: shard_name,
        };
        source.show_list::<SetShardList>(self.paging, request).await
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
    ]);
}

fn shard_name(shard: &SetShardView) -> String {
    shard.shard.clone()
}

fn shard_state(shard: &SetShardView) -> &'static str {
    match (shard.deleted, shard.holder.is_some(), shard.next.is_some()) {
        (true, _, _) => "deleted, held",
        (_, false, _) => "unassigned",
        (_, true, true) => "moving",
        (_, true, false) => "held",
    }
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
            ">LOAD",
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
    let WorkerLine { id, ip, port, state, zone, weight, held, incoming, revoking, load } = worker;
    table.row(&[id, &address(ip, *port), state, zone, weight, held, incoming, revoking, load]);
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
    format!("{}\n\n{}", table.text(), counted.text())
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
        "epoch {epoch}: {} of the shards would move, {voluntary} of them only to balance the load \
         (any equally balanced plan needs at least {fewest} such moves)\n\n",
        moves.len().saturating_add(*moves_omitted),
    );
    if moves.iter().any(|one| one.to.is_none()) {
        text += "these shards would be unassigned, because no other worker is in service\n\n";
    }
    let mut table = target.table(&["WORKER", ">SHARDS", ">NEW SHARDS"]);
    for load in loads {
        table.row(&[&load.worker, &load.before, &load.after]);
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
    Releasing { shard: shard.clone(), fencing_token: Integer(fencing_token) }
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

impl Create {
    async fn run(self) -> Result<(), CommandError> {
        let response = self.put(&self.target.client()?).await?;
        print_response(self.target.output, &response, &self.set, || {
            let ShardSetChanged { revision, .. } = response.json()?;
            let was = if response.status == 201 { "created" } else { "updated" };
            Ok(format!("shard set {} was {was} at revision {revision}", escaped(&self.set)))
        })
    }

    /// Creates or changes the set. The API resets omitted fields, so a change reads the set first,
    /// and is repeated if another client has changed the set in between.
    async fn put(&self, client: &Client) -> Result<ApiResponse, CommandError> {
        let path = set_path(&self.set, &[])?;
        loop {
            let mut body = self.body();
            let mut call = Call::put(path.clone());
            match read_optional::<ShardSetView>(client, Call::get(path.clone())).await? {
                None => call = call.if_absent(),
                Some(current) => {
                    if !self.replace {
                        keep_omitted(&mut body, &current);
                    }
                    if let Some(loss) = loss(&body, &current) {
                        let name = escaped(&self.set);
                        confirm(self.yes, &format!("change shard set {name}, and {loss}"))?;
                    }
                    call = call.if_unchanged_since(current.revision);
                }
            }
            match client.send(call.json(&body)?.idempotent()).await {
                Err(e) if e.is(Code::ShardSetExists) || e.is(Code::PreconditionFailed) => {}
                result => return Ok(result?),
            }
        }
    }

    fn body(&self) -> ShardSetBody {
        let metadata = self.metadata.iter();
        let metadata = metadata.map(|(key, value)| (key.into(), value.as_ref().map(Into::into)));
        let scaling = self.shards_per_worker.map(|shards_per_worker| ScalingBody {
            shards_per_worker: Some(Integer(shards_per_worker)),
            min: self.min.map(Integer),
            max: self.max.map(Integer),
            cooldown: self.cooldown.map(|Span(cooldown)| cooldown.into()),
        });
        ShardSetBody {
            workers: self.workers.clone(),
            apps: (!self.apps.is_empty()).then(|| self.apps.iter().map(Into::into).collect()),
            shards: match &self.shards[..] {
                [] => None,
                [count] if let Ok(count) = count.parse() => {
                    Some(StaticShards::Count(Integer(count)))
                }
                names => Some(StaticShards::Names(names.iter().map(Into::into).collect())),
            },
            copies: self.copies.map(|copies| Integer(copies.into())),
            scaling,
            metadata: (!self.metadata.is_empty()).then(|| metadata.collect()),
        }
    }
}

/// Fills the fields that `body` omits with the set's `current` values.
fn keep_omitted(body: &mut ShardSetBody, current: &ShardSetView) {
    body.copies = body.copies.or(Some(Integer(current.copies.into())));
    if body.apps.is_some() && body.metadata.is_none() {
        body.metadata = Some(current.metadata.clone());
    }
    if let Some(current) = &current.scaling {
        let given = body.scaling.as_ref();
        let shards_per_worker = given.and_then(|it| it.shards_per_worker);
        body.scaling = Some(ScalingBody {
            shards_per_worker: shards_per_worker.or(Some(Integer(current.shards_per_worker))),
            min: given.and_then(|it| it.min).or(Some(Integer(current.min))),
            max: given.and_then(|it| it.max).or(Some(Integer(current.max))),
            cooldown: given.and_then(|it| it.cooldown).or(Some(current.cooldown)),
        });
    }
}

/// Describes the shards that would be deleted or taken from their workers if `body` replaced the
/// set's `current` configuration. Returns `None` if there are none.
fn loss(body: &ShardSetBody, current: &ShardSetView) -> Option<String> {
    if current.counts.shards == 0 {
        return None;
    }
    let mut losses = Vec::new();
    let kept = BTreeSet::from_iter(static_shards(body.shards.as_ref()));
    let mut deleted = static_shards(current.shards.as_ref());
    deleted.retain(|shard| !kept.contains(shard));
    losses.extend(counted_names(deleted.len(), "shard", &deleted).map(|it| format!("delete {it}")));
    let apps = body.apps.as_deref().unwrap_or_default();
    let mut dropped = current.apps.clone();
    dropped.retain(|app| !apps.iter().any(|kept| kept == app || kept == ALL));
    let dropped = counted_names(dropped.len(), "app", &dropped);
    losses.extend(dropped.map(|apps| format!("delete the shards of {apps}")));
    let mut filter = body.metadata.iter().flatten();
    if filter.any(|(key, value)| current.metadata.get(key) != Some(value)) {
        losses.push("delete the shards that do not match the new --metadata".into());
    }
    if body.workers.as_str() != current.workers && current.counts.assigned > 0 {
        let shards = counted(current.counts.assigned, "shard");
        losses.push(format!("take {shards} from the workers of {}", escaped(&current.workers)));
    }
    (!losses.is_empty()).then(|| losses.join(", and "))
}

fn static_shards(shards: Option<&StaticShards>) -> Vec<String> {
    match shards {
        None => Vec::new(),
        // The nodes reject a larger count, so its names need not be listed.
        Some(StaticShards::Count(Integer(count))) => {
            (0..STATIC_SHARDS_MAX.min(*count)).map(|number| number.to_string()).collect()
        }
        Some(StaticShards::Names(names)) => names.iter().map(ToString::to_string).collect(),
    }
}
