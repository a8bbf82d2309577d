//! `roster ring`: manages an app's consistent-hash ring and looks up the owners of keys.

use roster_client::{
    ApiResponse, Call, Client, Code, Error, Revision, RingDescription, WatchRequest, path,
};
use roster_registry::limits::RING_REPLICAS_MAX;
use roster_registry::names::InstanceId;
use roster_wire::ring::{
    Joiner, KeyMoved, OwnersBody, OwnersList, OwnersOfKey, RingBody, RingChanged, RingView,
    SimulateBody, SimulatedView,
};
use roster_wire::scalar::Integer;

use crate::commands::lists::{WatchOption, show_and_watch};
use crate::commands::target::Target;
use crate::show::escape::escaped;
use crate::show::output::{
    CommandError, Output, json_line, print, print_json, print_name, print_response,
};
use crate::show::table::or_dash;

#[derive(Debug, clap::Args)]
pub struct Ring {
    #[command(subcommand)]
    what: RingCommand,
}

#[derive(Debug, clap::Subcommand)]
enum RingCommand {
    /// Show a ring's workers and the share of the keys that each one owns
    #[command(
        name = "show",
        visible_alias = "get",
        after_help = "Example: roster ring show fetchers"
    )]
    Get(Get),
    /// Show which workers own the given keys
    #[command(after_help = "Example: roster ring lookup fetchers disk-17 disk-18 --replicas 2")]
    Lookup(Lookup),
    /// Show which keys would move if workers left or joined, without changing anything
    #[command(after_help = "Example: roster ring simulate fetchers --leave f1 --join f9=2")]
    Simulate(Simulate),
    /// Create a ring for an app, or change its number of replicas (owners per key)
    #[command(after_help = "Example: roster ring create fetchers --replicas 2")]
    Create(Create),
    /// Delete a ring; the app and its instances are not affected
    #[command(after_help = "Example: roster ring delete fetchers")]
    Delete(App),
    /// Rebuild a hash ring to speed up lookups after many workers have left; this moves many keys
    /// to other workers
    ///
    /// Workers that leave a consistent-hash ring leave vacant slots behind, which
    /// `roster ring show` counts. This command removes them. If 10 % of the slots are vacant, about
    /// 20 % of the keys move. Use it only after a ring has shrunk permanently.
    #[command(after_help = "Example: roster ring compact fetchers")]
    Compact(App),
}

#[derive(Debug, clap::Args)]
struct App {
    /// App that owns the hash ring. The ring's workers are the app's instances, except those that
    /// are drained or in maintenance
    app: String,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Get {
    #[command(flatten)]
    of: App,
    #[command(flatten)]
    follow: WatchOption,
}

#[derive(Debug, clap::Args)]
struct Lookup {
    /// App that owns the hash ring. The ring's workers are the app's instances, except those that
    /// are drained or in maintenance
    app: String,
    /// Keys to look up
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<String>,
    /// Number of workers to show for each key [default: the ring's number of replicas]
    #[arg(long, value_name = "COUNT")]
    replicas: Option<u64>,
    /// Download the ring and compute locally which workers own the keys, as client libraries do
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Simulate {
    /// App that owns the hash ring. The ring's workers are the app's instances, except those that
    /// are drained or in maintenance
    app: String,
    /// Simulate removing the worker with this id; can be repeated
    #[arg(long, value_name = "ID")]
    leave: Vec<InstanceId>,
    /// Simulate adding a worker with this id, or changing the worker's weight. The weight defaults
    /// to 1. Can be repeated
    #[arg(long, value_name = "ID[=WEIGHT]", value_parser = joiner)]
    join: Vec<Joiner>,
    /// Key to check; can be repeated [default: a sample of 10,000 generated keys]
    #[arg(long = "key", value_name = "KEY")]
    keys: Vec<String>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Create {
    /// App that owns the hash ring. The ring's workers are the app's instances, except those that
    /// are drained or in maintenance
    app: String,
    /// Seed of the hash function; cannot be changed later [default: 0]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    /// Number of workers that own each key [default: 1 for a new ring, otherwise unchanged]
    #[arg(long, value_name = "COUNT")]
    replicas: Option<u64>,
    #[command(flatten)]
    target: Target,
}

/// Parses an argument of the form `ID` or `ID=WEIGHT`, which describes a joining worker. The id may
/// itself contain `=`, so the argument is split at the last `=`.
pub(super) fn joiner(text: &str) -> Result<Joiner, String> {
    let (id, weight) = match text.rsplit_once('=') {
        None => (text, None),
        Some((id, weight)) => match weight.parse() {
            Ok(weight) => (id, Some(Integer(weight))),
            Err(_) => return Err(format!("the weight {weight:?} is not a number")),
        },
    };
    match id {
        "" => Err("the id is missing".into()),
        id => Ok(Joiner { id: InstanceId::new(id).map_err(|e| e.to_string())?, weight }),
    }
}

impl Ring {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            RingCommand::Get(get) => get.run().await,
            RingCommand::Lookup(lookup) => lookup.run().await,
            RingCommand::Simulate(simulate) => simulate.run().await,
            RingCommand::Create(create) => create.run().await,
            RingCommand::Delete(app) => app.delete().await,
            RingCommand::Compact(app) => app.compact().await,
        }
    }
}

fn ring_path(app: &str, more: &[&str]) -> Result<String, Error> {
    path(&[&["v1", "apps", app, "ring"], more].concat())
}

impl App {
    async fn delete(self) -> Result<(), CommandError> {
        let call = Call::delete(ring_path(&self.app, &[])?);
        let text = |RingChanged { revision, .. }| {
            format!("the ring of {} was deleted at revision {revision}", escaped(&self.app))
        };
        self.target.send(call, &self.app, text).await
    }

    async fn compact(self) -> Result<(), CommandError> {
        let call = Call::post(ring_path(&self.app, &["compact"])?);
        let text = |RingChanged { epoch, .. }| {
            let epoch = epoch.unwrap_or_default();
            format!("the ring of {} was compacted at epoch {epoch}", escaped(&self.app))
        };
        self.target.send(call, &self.app, text).await
    }
}

impl Get {
    async fn run(self) -> Result<(), CommandError> {
        let App { app, target } = &self.of;
        let apps = vec![app.clone()];
        let kinds = vec!["ring".into()];
        let request = WatchRequest { apps, kinds, ..WatchRequest::default() };
        let call = Call::get(ring_path(app, &[])?);
        show_and_watch(target, self.follow, request, call, &|response| {
            print_response(target.output, response, app, || {
                Ok(ring_text(target, &response.json()?))
            })
        })
        .await
    }
}

fn ring_text(target: &Target, RingView { description, omitted_workers }: &RingView) -> String {
    let RingDescription { group, epoch, seed, replicas, workers, slots, .. } = description;
    let vacant = slots.iter().filter(|holder| **holder < 0).count();
    let total: u64 = workers.iter().map(|(_, weight)| weight).sum();
    let mut table = target.table(&["WORKER", ">WEIGHT", ">SHARE"]);
    for (id, weight) in workers {
        table.row(&[id, weight, &percent(*weight as f64 / total.max(1) as f64)]);
    }
    let summary = format!(
        "ring {}: epoch {epoch}, {} workers, {} slots, {vacant} vacant, seed {seed}, replicas \
         {replicas}",
        escaped(group),
        workers.len(),
        slots.len(),
    );
    let mut text = format!("{summary}\n{}", table.text());
    if !omitted_workers.is_empty() {
        let ids = omitted_workers.iter().map(|id| escaped(id)).collect::<Vec<_>>().join(", ");
        text += &format!("\nthe ring is full, so these instances are not on it: {ids}");
    }
    text
}

fn percent(part: f64) -> String {
    format!("{:.2} %", part * 100.0)
}

impl Lookup {
    async fn run(self) -> Result<(), CommandError> {
        if self.local {
            return self.target.read(async |client| self.compute(client).await).await;
        }
        let keys = self.keys.iter().collect();
        let replicas = self.replicas.map(Integer);
        let body = OwnersBody { keys, replicas, epoch: None };
        let call = Call::post(ring_path(&self.app, &["owners"])?).json(&body)?;
        self.target.show(call, &self.app, |found| self.text(found)).await
    }

    /// Fetches the ring and computes the keys' owners in this process, for `--local`.
    async fn compute(&self, client: &Client) -> Result<(), CommandError> {
        let requested = self.replicas.map(replicas_within_limits).transpose()?;
        let view = client.ring(&self.app).await?;
        let replicas = requested.map_or(view.replicas(), usize::from);
        let results = self.keys.iter().map(|key| {
            // A worker whose id is not valid cannot be on a ring.
            let owners = view.owners(key.as_bytes(), replicas).into_iter();
            OwnersOfKey { owners: owners.filter_map(|id| id.parse().ok()).collect() }
        });
        let found = OwnersList { epoch: view.epoch(), results: results.collect() };
        match self.target.output {
            Output::Json => print_json(&json_line(&found)?),
            Output::Name => print_name(&self.app),
            Output::Table | Output::Wide => print(&self.text(found)),
        }
    }

    fn text(&self, found: OwnersList) -> String {
        let mut table = self.target.table(&["KEY", "OWNERS"]);
        for (key, OwnersOfKey { owners }) in self.keys.iter().zip(&found.results) {
            let owners: Vec<_> = owners.iter().map(InstanceId::as_str).collect();
            let owners = if owners.is_empty() { "(no workers)".into() } else { owners.join(", ") };
            table.row(&[key, &owners]);
        }
        format!("epoch {}\n{}", found.epoch, table.text())
    }
}

/// Checks `--replicas` against the limit that the nodes enforce, so that `--local` rejects the same
/// values.
fn replicas_within_limits(replicas: u64) -> Result<u8, Error> {
    let within = u8::try_from(replicas).ok().filter(|n| (1..=RING_REPLICAS_MAX).contains(n));
    within.ok_or_else(|| {
        Error::Invalid(format!("--replicas is {replicas}; it must be 1 to {RING_REPLICAS_MAX}"))
    })
}

impl Simulate {
    async fn run(self) -> Result<(), CommandError> {
        let keys = (!self.keys.is_empty()).then(|| self.keys.iter().collect());
        let body = SimulateBody { leave: Some(self.leave), join: Some(self.join), keys };
        let call = Call::post(ring_path(&self.app, &["simulate"])?).json(&body)?;
        let text = |simulated| simulated_text(&self.target, &simulated);
        self.target.show(call, &self.app, text).await
    }
}

fn simulated_text(target: &Target, simulated: &SimulatedView) -> String {
    let SimulatedView { epoch, keys, moved, moves, moves_omitted, workers } = simulated;
    let part = percent(*moved as f64 / (*keys).max(1) as f64);
    let mut text = format!("epoch {epoch}: {moved} of {keys} keys would move ({part})\n\n");
    if *moved > 0 && workers.iter().all(|worker| worker.weight_after == 0) {
        text += "the keys would have no owner, because no other worker is in service\n\n";
    }
    let mut table = target.table(&["WORKER", ">WEIGHT", ">NEW WEIGHT", ">SHARE", ">NEW SHARE"]);
    for worker in workers {
        let before = percent(worker.share_before);
        let after = percent(worker.share_after);
        table.row(&[&worker.id, &worker.weight_before, &worker.weight_after, &before, &after]);
    }
    text += &table.text();
    if !moves.is_empty() {
        let mut table = target.table(&["KEY", "FROM", "TO"]);
        for KeyMoved { key, from, to } in moves {
            table.row(&[
                &or_dash(key.key.as_ref()),
                &or_dash(from.as_ref()),
                &or_dash(to.as_ref()),
            ]);
        }
        text += &format!("\n\n{}", table.text());
    }
    // Without `--key`, the API lists no individual moves, so do not mention omitted ones.
    if !moves.is_empty() && *moves_omitted > 0 {
        text += &format!("\n{moves_omitted} more moves are not listed");
    }
    text
}

impl Create {
    async fn run(self) -> Result<(), CommandError> {
        let client = self.target.client()?;
        loop {
            match client.send(self.put(self.seed, self.replicas)?.if_absent()).await {
                Ok(response) => return self.print_changed(&response, "was created"),
                Err(error) if error.is(Code::RingExists) => {}
                Err(error) => return Err(error.into()),
            }
            match self.change(&client).await {
                // The ring has changed since it was read, perhaps only because a worker joined. Try
                // again.
                Err(CommandError::Client(error))
                    if matches!(error.code(), Some(Code::PreconditionFailed | Code::NoRing)) => {}
                end => return end,
            }
        }
    }

    /// Updates an existing ring. Fails if the ring has changed since it was read. The request
    /// includes all settings, because the API resets omitted ones.
    async fn change(&self, client: &Client) -> Result<(), CommandError> {
        let current = client.send(Call::get(ring_path(&self.app, &[])?)).await?;
        let ring: RingDescription = current.json()?;
        let seed = self.seed.unwrap_or(ring.seed);
        let replicas = self.replicas.unwrap_or(ring.replicas);
        if (seed, replicas) == (ring.seed, ring.replicas) {
            return self.print_unchanged(&current, &ring);
        }
        let call = self.put(Some(seed), Some(replicas))?.if_unchanged_since(ring.epoch);
        let response = client.send(call).await?;
        let before = ring.replicas;
        self.print_changed(&response, &format!("was changed from {before} to {replicas} replicas"))
    }

    fn put(&self, seed: Option<u64>, replicas: Option<u64>) -> Result<Call, Error> {
        let body = RingBody { seed: seed.map(Integer), replicas: replicas.map(Integer) };
        Call::put(ring_path(&self.app, &[])?).json(&body)
    }

    fn print_changed(&self, response: &ApiResponse, what: &str) -> Result<(), CommandError> {
        print_response(self.target.output, response, &self.app, || {
            let RingChanged { epoch, .. } = response.json()?;
            Ok(self.text(what, epoch.unwrap_or_default()))
        })
    }

    /// Reports that nothing had to be changed. With `-o json`, prints the same fields as after a
    /// change, so that scripts can treat both cases alike.
    fn print_unchanged(
        &self,
        current: &ApiResponse,
        ring: &RingDescription,
    ) -> Result<(), CommandError> {
        let epoch = ring.epoch;
        match self.target.output {
            Output::Json => {
                let revision = current.revision.unwrap_or(ring.epoch);
                let response = RingChanged { app: self.app.clone(), epoch: Some(epoch), revision };
                print_json(&json_line(&response)?)
            }
            Output::Name => print_name(&self.app),
            Output::Table | Output::Wide => {
                let what = format!("is unchanged, with {} replicas", ring.replicas);
                print(&self.text(&what, epoch))
            }
        }
    }

    fn text(&self, what: &str, epoch: Revision) -> String {
        format!("the ring of {} {what}; epoch {epoch}", escaped(&self.app))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joiner_may_have_a_weight_and_an_id_with_an_equals_sign() {
        let expect = |id: &str, weight: Option<u64>| {
            Ok(Joiner { id: id.parse().expect("an id"), weight: weight.map(Integer) })
        };
        assert_eq!(joiner("f9"), expect("f9", None));
        assert_eq!(joiner("f9=4"), expect("f9", Some(4)));
        assert_eq!(joiner("zone=a=4"), expect("zone=a", Some(4)));
        assert!(joiner("f9=heavy").is_err());
        assert!(joiner("=4").is_err());
    }
}
