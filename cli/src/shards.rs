//! `roster shards`: shard sets and the assignment of shards to workers.

use std::collections::BTreeMap;

use roster_client::{Call, Client, Error, Revision, ShardToken, path};
use roster_registry::duration::Span;
use serde_json::{Value, json};

use crate::event_lines::escaped;
use crate::lists::{
    Follow, List as AllSets, Paging, Source, changes_of, each_page, show_and_watch,
};
use crate::output::{CommandError, Output, Target, note, print_answer, print_json};
use crate::ring::Joiner;
use crate::table::{Table, address, str_or_dash};

#[derive(Debug, clap::Args)]
pub struct Shards {
    #[command(subcommand)]
    what: ShardsCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ShardsCommand {
    /// Show the shards of a set, and the worker to which each one is assigned
    #[command(after_help = "Example: roster shards list polling --worker f1")]
    List(List),
    /// Show the workers of a set and how many shards each one holds
    #[command(after_help = "Example: roster shards workers polling")]
    Workers(Workers),
    /// Show all shard sets and how many of their shards are assigned
    #[command(after_help = "Example: roster shards sets --watch")]
    Sets(AllSets),
    /// Show which shards would move if workers joined or left, without changing anything
    #[command(after_help = "Example: roster shards plan polling --leave f1")]
    Plan(Plan),
    /// Force shards to be reassigned, although their worker may still be processing them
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
    /// Create a shard set, or replace all its settings
    ///
    /// A shard set divides the instances of --apps among the instances of --workers, for example to
    /// poll them. Each instance of --apps is a shard. Each shard is assigned to one worker, and is
    /// reassigned when that worker leaves. Workers get their shards through a client library or the
    /// HTTP API. For an existing set, omitted options are reset to their defaults.
    #[command(
        after_help = "Example: roster shards create polling --workers fetchers --apps pay,cart"
    )]
    Create(Create),
    /// Delete a shard set; the instances and workers that it covered stay registered
    #[command(after_help = "Example: roster shards delete polling")]
    Delete(Set),
    /// Show the recommended number of workers for a set, and the reason
    ///
    /// This is only advice, for example for an autoscaler. The set must have been created with
    /// --shards-per-worker and --max.
    #[command(after_help = "Example: roster shards scaling polling")]
    Scaling(WatchableSet),
}

#[derive(Debug, clap::Args)]
struct Set {
    /// Name of the shard set, which divides instances (its shards) among workers
    set: String,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct WatchableSet {
    #[command(flatten)]
    of: Set,
    #[command(flatten)]
    follow: Follow,
}

#[derive(Debug, clap::Args)]
struct Workers {
    /// Name of the shard set, which divides instances (its shards) among workers
    set: String,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct List {
    /// Name of the shard set, which divides instances (its shards) among workers
    set: String,
    /// Only shards held by this worker
    #[arg(long, value_name = "ID")]
    worker: Option<String>,
    /// Only shards of this app
    #[arg(long, value_name = "APP")]
    app: Option<String>,
    /// Include shards whose instance is gone, but which their worker has not released yet
    #[arg(long)]
    include_deleted: bool,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Plan {
    /// Name of the shard set, which divides instances (its shards) among workers
    set: String,
    /// Id of a worker that would join, or change its weight (default 1); can be repeated
    #[arg(long, value_name = "ID[=WEIGHT]")]
    join: Vec<Joiner>,
    /// Id of a worker that would leave; can be repeated
    #[arg(long, value_name = "ID")]
    leave: Vec<String>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Release {
    /// Name of the shard set, which divides instances (its shards) among workers
    set: String,
    /// Names of the shards, as printed by `roster shards list`
    #[arg(required = true, value_name = "SHARD")]
    shards: Vec<String>,
    /// Fail unless the shards are held with this fencing token: the number in the column TOKEN of
    /// `roster shards list`, which changes whenever a shard is reassigned
    #[arg(long, value_name = "NUMBER")]
    fencing_token: Option<Revision>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Create {
    /// Name of the shard set, which divides instances (its shards) among workers
    set: String,
    /// App whose instances are the workers
    #[arg(long, value_name = "APP")]
    workers: String,
    /// Apps whose instances are the shards; '*' for all except the workers' app
    #[arg(long, required = true, value_delimiter = ',', value_name = "APP,…")]
    apps: Vec<String>,
    /// Make shards only of instances with this metadata key and, if given, this value; can be
    /// repeated
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = wanted_metadata)]
    metadata: Vec<(String, Option<String>)>,
    /// Number of workers per shard: one holds the shard, the others are next in line to take it
    /// over [default: 1]
    #[arg(long, value_name = "COUNT")]
    copies: Option<u16>,
    /// Number of shards that one worker should hold. Not a limit: `roster shards scaling` only uses
    /// it to recommend a number of workers. Requires --max
    #[arg(long, value_name = "COUNT", requires = "max")]
    shards_per_worker: Option<u32>,
    /// Minimum number of workers to recommend. Requires --shards-per-worker [default: 1]
    #[arg(long, value_name = "COUNT", requires = "shards_per_worker")]
    min: Option<u32>,
    /// Maximum number of workers to recommend. Requires --shards-per-worker
    #[arg(long, value_name = "COUNT", requires = "shards_per_worker")]
    max: Option<u32>,
    /// Recommend fewer workers only after the smaller number has been enough for this long.
    /// Requires --shards-per-worker [default: 5m]
    #[arg(long, value_name = "DURATION", requires = "shards_per_worker")]
    cooldown: Option<Span>,
    #[command(flatten)]
    target: Target,
}

fn wanted_metadata(text: &str) -> Result<(String, Option<String>), String> {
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
            ShardsCommand::Delete(set) => set.delete().await,
            ShardsCommand::Scaling(args) => args.scaling().await,
        }
    }
}

fn set_path(set: &str, more: &[&str]) -> Result<String, Error> {
    path(&[&["v1", "shard-sets", set], more].concat())
}

impl List {
    async fn run(self) -> Result<(), CommandError> {
        let mut call = Call::get(set_path(&self.set, &["shards"])?);
        if let Some(worker) = &self.worker {
            call = call.query("worker", worker);
        }
        if let Some(app) = &self.app {
            call = call.query("app", app);
        }
        if self.include_deleted {
            call = call.query("deleted", true);
        }
        let request = changes_of(&["worker", "shard"]);
        let source = Source {
            target: &self.target,
            call,
            items: Some("shards"),
            columns: &["SHARD", "ADDRESS", "HOLDER", ">TOKEN", "NEXT", "STATE"],
            row: shard_row,
            name: shard_name,
            limit: self.paging.limit(),
        };
        source.show(self.paging.follow, request).await
    }
}

fn shard_row(table: &mut Table, shard: &Value) {
    let [name, holder, next] = ["shard", "holder", "next"].map(|field| str_or_dash(&shard[field]));
    let (address, state) = (address(shard), shard_state(shard));
    table.row(&[&name, &address, &holder, &shard["fencing_token"], &next, &state]);
}

fn shard_name(shard: &Value) -> String {
    str_or_dash(&shard["shard"]).to_owned()
}

fn shard_state(shard: &Value) -> &'static str {
    match (shard["deleted"].as_bool(), shard["holder"].is_string(), shard["next"].is_string()) {
        (Some(true), _, _) => "deleted, held",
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
            items: Some("workers"),
            columns: &columns,
            row: worker_row,
            name: |worker| str_or_dash(&worker["id"]).to_owned(),
            limit: self.paging.limit(),
        };
        source.show(self.paging.follow, request).await
    }
}

fn worker_row(table: &mut Table, worker: &Value) {
    let [id, state, zone] = ["id", "state", "zone"].map(|field| str_or_dash(&worker[field]));
    let numbers = ["weight", "held", "incoming", "revoking", "load"];
    let [weight, held, incoming, revoking, load] = numbers.map(|name| &worker[name]);
    table.row(&[&id, &address(worker), &state, &zone, weight, held, incoming, revoking, load]);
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
        items: Some("shard_sets"),
        columns: &columns,
        row: sets_row,
        name: |set| str_or_dash(&set["set"]).to_owned(),
        limit: paging.limit(),
    };
    source.show(paging.follow, request).await
}

fn sets_row(table: &mut Table, set: &Value) {
    let counts = &set["counts"];
    let numbers = ["shards", "assigned", "pending", "unassigned", "suspect", "available_workers"];
    let [shards, assigned, pending, unassigned, suspect, available] =
        numbers.map(|name| &counts[name]);
    table.row(&[
        &str_or_dash(&set["set"]),
        &str_or_dash(&set["workers"]),
        shards,
        assigned,
        pending,
        unassigned,
        suspect,
        available,
        &covered_text(set),
        &set["copies"],
        &set["epoch"],
    ]);
}

impl Set {
    async fn delete(self) -> Result<(), CommandError> {
        let call = Call::delete(set_path(&self.set, &[])?);
        let text = |answer: Value| {
            format!(
                "shard set {} was deleted at revision {}",
                escaped(&self.set),
                answer["revision"]
            )
        };
        self.target.send(call, &self.set, text).await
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

    /// Prints the response to `GET /v1/shard-sets/{set}/{what}`. With `--watch`, prints it again
    /// when workers, instances or the holders of shards change.
    async fn show(
        &self,
        what: &[&str],
        text: impl Fn(&Value) -> String,
    ) -> Result<(), CommandError> {
        let Set { set, target } = &self.of;
        let request = changes_of(&["worker", "instance"]);
        let call = Call::get(set_path(set, what)?);
        show_and_watch(target, self.follow, request, call, |answer| {
            print_answer(target.output, answer, set, || Ok(text(&answer.json()?)))
        })
        .await
    }
}

/// Describes which instances a shard set covers: their apps, and the set's metadata filter, if any.
fn covered_text(set: &Value) -> String {
    let apps = set["apps"].as_array().into_iter().flatten().map(str_or_dash).collect::<Vec<_>>();
    let metadata = set["metadata"].as_object().into_iter().flatten();
    let metadata = metadata.map(|(key, value)| match value.as_str() {
        Some(value) => format!("{key}={value}"),
        None => key.clone(),
    });
    let metadata = metadata.collect::<Vec<_>>().join(",");
    let with = if metadata.is_empty() { "" } else { " with " };
    format!("{}{with}{metadata}", apps.join(","))
}

fn set_text(target: &Target, set: &Value) -> String {
    let counts = &set["counts"];
    let mut table = target.table(&["SET", "WORKERS", "APPS", ">COPIES", ">EPOCH"]);
    let name = str_or_dash(&set["set"]);
    let workers = str_or_dash(&set["workers"]);
    table.row(&[&name, &workers, &covered_text(set), &set["copies"], &set["epoch"]]);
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
        &counts["shards"],
        &counts["assigned"],
        &counts["pending"],
        &counts["unassigned"],
        &counts["suspect"],
        &counts["deleted"],
        &counts["workers"],
        &counts["available_workers"],
        &set["imbalance"],
    ]);
    format!("{}\n\n{}", table.text(), counted.text())
}

fn scaling_text(scaling: &Value) -> String {
    let number = |name: &str| scaling[name].to_string();
    let victims = scaling["victims"].as_array().into_iter().flatten().map(str_or_dash);
    let victims = victims.collect::<Vec<_>>().join(", ");
    let mut text = format!(
        "{} workers recommended, {} running (min {}, max {}): {}",
        number("desired"),
        number("current"),
        number("min"),
        number("max"),
        escaped(str_or_dash(&scaling["reason"])),
    );
    if !victims.is_empty() {
        text += &format!("\nstop first: {}", escaped(&victims));
    }
    text
}

impl Plan {
    async fn run(self) -> Result<(), CommandError> {
        let body = json!({"join": self.join, "leave": self.leave});
        let call = Call::post(set_path(&self.set, &["plan"])?).json(&body)?;
        self.target.show(call, &self.set, |plan| plan_text(&self.target, &plan)).await
    }
}

fn plan_text(target: &Target, plan: &Value) -> String {
    let list = |name: &str| plan[name].as_array().cloned().unwrap_or_default();
    let (moves, left_off) = (list("moves"), plan["moves_left_off"].as_u64().unwrap_or(0));
    let mut text = format!(
        "epoch {}: {} of the shards would move, {} of them from workers that stay (the minimum is {})\n\n",
        plan["epoch"],
        moves.len() as u64 + left_off,
        plan["voluntary"],
        plan["fewest"],
    );
    if moves.iter().any(|one| one["to"].is_null()) {
        text += "nobody would work on these shards, because no other worker is in service\n\n";
    }
    let mut table = target.table(&["WORKER", ">SHARDS", ">NEW SHARDS"]);
    for load in list("loads") {
        table.row(&[&str_or_dash(&load["worker"]), &load["before"], &load["after"]]);
    }
    text += &table.text();
    if !moves.is_empty() {
        let mut table = target.table(&["SHARD", "FROM", "TO"]);
        for one in &moves {
            table.row(&[
                &str_or_dash(&one["shard"]),
                &str_or_dash(&one["from"]),
                &str_or_dash(&one["to"]),
            ]);
        }
        text += &format!("\n\n{}", table.text());
    }
    if left_off > 0 {
        text += &format!("\n{left_off} more moves are not listed");
    }
    text
}

impl Release {
    async fn run(self) -> Result<(), CommandError> {
        let client = self.target.client()?;
        let shard_tokens = match self.fencing_token {
            Some(fencing_token) => self.shard_tokens_with(fencing_token),
            None => self.read_shard_tokens(&client).await?,
        };
        if shard_tokens.is_empty() {
            return self.print_no_results();
        }
        let call = Call::post(set_path(&self.set, &["release"])?)
            .json(&json!({"shards": shard_tokens}))?;
        let answer = client.send(call).await?;
        let results: Value = answer.json()?;
        print_answer(self.target.output, &answer, &self.set, || {
            Ok(released_text(&self.target, &results, &shard_tokens))
        })?;
        let results = results["results"].as_array().into_iter().flatten();
        match results.filter(|one| !one["code"].is_null()).count() {
            0 => Ok(()),
            _ => Err(CommandError::PartlyRefused("some shards were not released")),
        }
    }

    /// Prints an empty result list for `-o json` when none of the shards has a holder. Other
    /// formats print nothing, since `read_shard_tokens` has already reported each shard.
    fn print_no_results(&self) -> Result<(), CommandError> {
        match self.target.output {
            Output::Json => print_json(&json!({"results": []}).to_string()),
            Output::Table | Output::Wide | Output::Name => Ok(()),
        }
    }

    fn shard_tokens_with(&self, fencing_token: Revision) -> Vec<ShardToken> {
        self.shards.iter().map(|shard| ShardToken { shard: shard.clone(), fencing_token }).collect()
    }

    /// Reads the current fencing tokens, and reports shards that have no holder.
    async fn read_shard_tokens(&self, client: &Client) -> Result<Vec<ShardToken>, CommandError> {
        let call = Call::get(set_path(&self.set, &["shards"])?).query("deleted", true);
        let mut known = BTreeMap::new();
        each_page(client, &call, Some("shards"), shard_name, None, |_, shards| {
            known.extend(shards.iter().map(|shard| {
                let holds = shard["holder"].is_string();
                let fencing_token = shard["fencing_token"].as_u64().filter(|_| holds);
                (str_or_dash(&shard["shard"]).to_owned(), fencing_token.map(Revision))
            }));
            true
        })
        .await?;
        let mut shard_tokens = Vec::new();
        for shard in &self.shards {
            match known.get(shard) {
                Some(Some(fencing_token)) => shard_tokens
                    .push(ShardToken { shard: shard.clone(), fencing_token: *fencing_token }),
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

fn released_text(target: &Target, answer: &Value, shard_tokens: &[ShardToken]) -> String {
    let mut table = target.table(&["SHARD", ">TOKEN", "RESULT"]);
    let results = answer["results"].as_array().into_iter().flatten();
    for (result, ShardToken { fencing_token, .. }) in results.zip(shard_tokens) {
        let result_text = match result["code"].as_str() {
            None => "released".to_owned(),
            Some(code) => format!("{code}: {}", str_or_dash(&result["detail"])),
        };
        table.row(&[&str_or_dash(&result["shard"]), fencing_token, &result_text]);
    }
    table.text()
}

impl Create {
    async fn run(self) -> Result<(), CommandError> {
        let call = Call::put(set_path(&self.set, &[])?).json(&self.body())?;
        let answer = self.target.client()?.send(call).await?;
        print_answer(self.target.output, &answer, &self.set, || {
            let revision = answer.json::<Value>()?["revision"].clone();
            let was = if answer.status == 201 { "created" } else { "updated" };
            Ok(format!("shard set {} was {was} at revision {revision}", escaped(&self.set)))
        })
    }

    fn body(&self) -> Value {
        let mut body = json!({"workers": self.workers, "apps": self.apps});
        if !self.metadata.is_empty() {
            body["metadata"] = json!(self.metadata.iter().cloned().collect::<BTreeMap<_, _>>());
        }
        if let Some(copies) = self.copies {
            body["copies"] = copies.into();
        }
        if let Some(shards_per_worker) = self.shards_per_worker {
            let mut scaling = json!({"shards_per_worker": shards_per_worker, "max": self.max});
            if let Some(min) = self.min {
                scaling["min"] = min.into();
            }
            if let Some(Span(cooldown)) = self.cooldown {
                scaling["cooldown"] = format!("{}ms", cooldown.as_millis()).into();
            }
            body["scaling"] = scaling;
        }
        body
    }
}
