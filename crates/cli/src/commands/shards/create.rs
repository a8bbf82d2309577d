//! `roster shards create`: creates a shard set, or changes its configuration.

use std::collections::BTreeSet;

use roster_client::{ApiResponse, Call, Client, Code};
use roster_registry::duration::Span;
use roster_registry::limits::STATIC_SHARDS_MAX;
use roster_registry::names::{AppName, ShardId};
use roster_registry::shards::Cost;
use roster_wire::scalar::{Integer, Millis};
use roster_wire::shard_set::{
    ALL, CostSource, HandoverMode, ScalingBody, ShardSetBody, ShardSetChanged, ShardSetView,
    Shards as StaticShards,
};

use super::{one_of, set_path};
use crate::commands::target::{Target, read_optional};
use crate::show::escape::escaped;
use crate::show::output::{CommandError, confirm, counted, counted_names, print_response};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("per_worker").requires("max"))]
pub(super) struct Create {
    /// Name of the shard set (a group of work items, called shards, that are divided among workers)
    set: String,
    /// App whose instances are the workers
    #[arg(long, value_name = "APP")]
    workers: AppName,
    /// Create one shard (a unit of work) for each instance of these apps. Use '*' for all apps
    /// except the one named by --workers
    #[arg(long, value_delimiter = ',', value_name = "APP,…")]
    apps: Vec<String>,
    /// Create a fixed set of shards instead of one shard per instance. Specify either a list of
    /// shard names or a count (the shards are then named 0, 1 and so on)
    #[arg(long, conflicts_with_all = ["apps", "metadata"], value_delimiter = ',', value_name = "COUNT|NAME,…")]
    shards: Vec<String>,
    /// Create shards only for instances that have this metadata key. With KEY=VALUE, the value must
    /// match too. Can be repeated
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = parse_metadata_filter)]
    metadata: Vec<(String, Option<String>)>,
    /// Divide all keys among the shards, so that callers can reach the owner of a key. Needs a
    /// count for --shards. This option, the count and --workers cannot be changed afterwards
    #[arg(long, conflicts_with = "apps")]
    route_keys: bool,
    /// Number of workers per shard. One worker holds the shard, and the others are next in line to
    /// take it over [default: 1]
    #[arg(long, value_name = "COUNT")]
    copies: Option<u16>,
    /// What a shard costs, so that workers get equal loads: all the same, the weight of its
    /// instance or from --weights, or what its worker reports [default: equal]
    #[arg(long, value_name = "SOURCE", value_parser = one_of(&CostSource::ALL, CostSource::as_str))]
    cost: Option<CostSource>,
    /// Costs of static shards; the others cost 1. Implies --cost weight
    #[arg(long, conflicts_with = "apps", value_delimiter = ',', value_name = "SHARD=COST,…", value_parser = parse_weight)]
    weights: Vec<(ShardId, Cost)>,
    /// Give no worker more shards than this. What does not fit stays unassigned, with an alarm. 0
    /// removes the limit
    #[arg(long, value_name = "COUNT")]
    max_per_worker: Option<u32>,
    /// Give the shard of an instance to a worker in that instance's zone, if one has room
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    zone_affinity: Option<bool>,
    /// How a shard moves: the holder stops first, or the next worker first prepares it, or the next
    /// worker starts it while the holder still runs it [default: stop-first]
    #[arg(long, value_name = "MODE", value_parser = one_of(&HandoverMode::ALL, HandoverMode::as_str))]
    handover: Option<HandoverMode>,
    /// How long a worker may take to become ready for a shard [default: 5m]
    #[arg(long, value_name = "DURATION")]
    prepare_timeout: Option<Span>,
    /// Take a revoked shard from a worker that has not released it after this time. Only the
    /// fencing token then protects its data. 0s, the default, means never
    #[arg(long, value_name = "DURATION")]
    release_timeout: Option<Span>,
    /// Keep the shards of a worker that has left for this long, unserved, in case it returns under
    /// the same id [default: 0s]
    #[arg(long, value_name = "DURATION")]
    rebalance_delay: Option<Span>,
    /// Target number of shards per worker, from which `roster shards scaling` computes the
    /// recommended number of workers. It does not limit how many shards a worker gets. Requires
    /// --max
    #[arg(long, value_name = "COUNT", group = "per_worker")]
    shards_per_worker: Option<u32>,
    /// Like --shards-per-worker, but for the sum of the shards' costs
    #[arg(long, value_name = "COST", group = "per_worker", value_parser = parse_load)]
    load_per_worker: Option<f64>,
    /// Minimum number of workers to recommend. Requires --max [default: 1]
    #[arg(long, value_name = "COUNT", requires = "per_worker")]
    min: Option<u32>,
    /// Maximum number of workers to recommend. Requires --shards-per-worker or --load-per-worker
    #[arg(long, value_name = "COUNT", requires = "per_worker")]
    max: Option<u32>,
    /// How long the load must stay low before fewer workers are recommended. Requires --max
    /// [default: 5m]
    #[arg(long, value_name = "DURATION", requires = "per_worker")]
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

fn parse_weight(text: &str) -> Result<(ShardId, Cost), String> {
    let (shard, cost) = text.rsplit_once('=').ok_or("must be SHARD=COST")?;
    let shard = shard.parse().map_err(|why| format!("the shard's name {why}"))?;
    Ok((shard, cost.parse().map_err(|why| format!("the cost {why}"))?))
}

fn parse_load(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|load: &f64| load.is_finite()).ok_or("must be a number")
}

impl Create {
    pub async fn run(self) -> Result<(), CommandError> {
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
                None => {
                    require_shards(&body)?;
                    call = call.if_absent();
                }
                Some(current) => {
                    if !self.replace {
                        keep_omitted(&mut body, &current);
                    }
                    require_shards(&body)?;
                    // A set that routes keys loses nothing: the nodes reject such a change.
                    if let Some(loss) = loss(&body, &current).filter(|_| !current.route_keys) {
                        let name = escaped(&self.set);
                        confirm(self.yes, &format!("change shard set {name}, and {loss}"))?;
                    }
                    call = call.if_unchanged_since(current.revision);
                }
            }
            remove_defaults(&mut body);
            match client.send(call.json(&body)?.idempotent()).await {
                Err(e) if e.is(Code::ShardSetExists) || e.is(Code::PreconditionFailed) => {}
                result => return Ok(result?),
            }
        }
    }

    fn body(&self) -> ShardSetBody {
        let metadata = self.metadata.iter();
        let metadata = metadata.map(|(key, value)| (key.into(), value.as_ref().map(Into::into)));
        let scaling = self.max.map(|max| ScalingBody {
            shards_per_worker: self.shards_per_worker.map(Integer),
            load_per_worker: self.load_per_worker,
            min: self.min.map(Integer),
            max: Some(Integer(max)),
            cooldown: self.cooldown.map(|Span(cooldown)| cooldown.into()),
        });
        let weights = self.weights.iter().map(|(shard, cost)| (shard.clone(), cost.as_f64()));
        let weights = (!self.weights.is_empty()).then(|| weights.collect());
        let millis = |span: Option<Span>| span.map(|Span(duration)| Millis::from(duration));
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
            cost: self.cost.or(weights.as_ref().map(|_| CostSource::Weight)),
            weights,
            max_per_worker: self.max_per_worker.map(Integer),
            zone_affinity: self.zone_affinity,
            handover: self.handover,
            prepare_timeout: millis(self.prepare_timeout),
            release_timeout: millis(self.release_timeout),
            rebalance_delay: millis(self.rebalance_delay),
            route_keys: self.route_keys.then_some(true),
        }
    }
}

fn require_shards(body: &ShardSetBody) -> Result<(), CommandError> {
    if body.apps.is_none() && body.shards.is_none() {
        return Err(CommandError::usage("say what the shards are, with --shards or --apps"));
    }
    Ok(())
}

/// Fills the fields that `body` omits with the set's `current` values.
fn keep_omitted(body: &mut ShardSetBody, current: &ShardSetView) {
    if body.apps.is_none() && body.shards.is_none() {
        body.shards = current.shards.clone();
        body.apps = body.shards.is_none().then(|| current.apps.iter().map(Into::into).collect());
    }
    body.copies = body.copies.or(Some(Integer(current.copies.into())));
    if body.apps.is_some() && body.metadata.is_none() {
        body.metadata = Some(current.metadata.clone());
    }
    if let Some(current) = &current.scaling {
        let given = body.scaling.as_ref();
        body.scaling = Some(ScalingBody {
            shards_per_worker: given
                .map_or(current.shards_per_worker.map(Integer), |it| it.shards_per_worker),
            load_per_worker: given.map_or(current.load_per_worker, |it| it.load_per_worker),
            min: given.and_then(|it| it.min).or(Some(Integer(current.min))),
            max: given.and_then(|it| it.max).or(Some(Integer(current.max))),
            cooldown: given.and_then(|it| it.cooldown).or(Some(current.cooldown)),
        });
    }
    body.cost = body.cost.or(Some(current.cost));
    if body.cost == Some(CostSource::Weight) && body.weights.is_none() {
        let shards = BTreeSet::from_iter(static_shards(body.shards.as_ref()));
        let mut weights = current.weights.clone();
        weights.retain(|shard, _| shards.contains(shard.as_str()));
        body.weights = Some(weights);
    }
    body.max_per_worker = body.max_per_worker.or(current.max_per_worker.map(Integer));
    body.zone_affinity = body.zone_affinity.or(Some(current.zone_affinity && body.apps.is_some()));
    body.handover = body.handover.or(Some(current.handover));
    body.prepare_timeout = body.prepare_timeout.or(current.prepare_timeout);
    body.release_timeout = body.release_timeout.or(current.release_timeout);
    body.rebalance_delay = body.rebalance_delay.or(current.rebalance_delay);
    body.route_keys = body.route_keys.or(current.route_keys.then_some(true));
}

/// Omits the settings that are switched off. Older nodes do not know their names.
fn remove_defaults(body: &mut ShardSetBody) {
    body.cost.take_if(|cost| *cost == CostSource::Equal);
    body.max_per_worker.take_if(|Integer(limit)| *limit == 0);
    body.zone_affinity.take_if(|is_on| !*is_on);
    body.handover.take_if(|mode| *mode == HandoverMode::StopFirst);
    body.release_timeout.take_if(|Millis(ms)| *ms == 0);
    body.rebalance_delay.take_if(|Millis(ms)| *ms == 0);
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
