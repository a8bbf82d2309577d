//! `roster app split`: divides an app's calls among its versions.

use std::collections::BTreeMap;

use roster_client::{ApiResponse, Call, Client, Code, Error, path};
use roster_wire::app::{AppView, PolicyBody};
use roster_wire::balancing::{self, Candidate, Rules};
use roster_wire::instance::InstanceView;
use roster_wire::list::InstanceList;
use roster_wire::query::SearchParams;
use roster_wire::scalar::Integer;

use crate::commands::lists::each_page;
use crate::commands::target::Target;
use crate::show::escape::escaped;
use crate::show::output::{CommandError, note, print_response};
use crate::show::table::or_dash;

#[derive(Debug, clap::Args)]
pub(super) struct Split {
    /// Name of the app
    app: String,
    /// Percentage of the calls for each version. Write =90 for the instances without a version
    #[arg(value_name = "VERSION=PERCENT", value_parser = parse_share)]
    shares: Vec<(String, u8)>,
    /// Remove the split, so that all instances get calls by their weights
    #[arg(long, conflicts_with = "shares")]
    clear: bool,
    #[command(flatten)]
    target: Target,
}

fn parse_share(text: &str) -> Result<(String, u8), &'static str> {
    let (version, percent) = text.rsplit_once('=').ok_or("expected a form such as v2=10")?;
    if version.contains('=') && version.contains(',') {
        return Err("separate the versions by spaces, as in v1=90 v2=10");
    }
    let percent = percent.strip_suffix('%').unwrap_or(percent).parse().ok();
    let percent = percent.filter(|it| *it <= 100).ok_or("expected a whole number from 0 to 100")?;
    Ok((version.into(), percent))
}

/// Formats a split as it is given on the command line.
pub(super) fn describe(split: &balancing::Split) -> String {
    Vec::from_iter(split.iter().map(|(version, percent)| format!("{version}={percent}"))).join(" ")
}

/// The instances of one version that are in service.
#[derive(Default)]
struct Version {
    instances: usize,
    /// Their part of the calls of a caller without a zone, from 0 to 1, once all are warm.
    share: f64,
}

impl Split {
    pub async fn run(self) -> Result<(), CommandError> {
        if self.shares.is_empty() && !self.clear {
            return self.target.read(async |client| self.show(client).await).await;
        }
        let client = self.target.client()?;
        let response = self.put(&client).await?;
        let app: AppView = response.json()?;
        print_response(self.target.output, &response, &self.app, || {
            let state = if self.clear {
                "has no split".into()
            } else {
                format!("has the split {}", escaped(&describe(&app.split)))
            };
            Ok(format!("app {} {state} since revision {}", escaped(&self.app), app.revision))
        })?;
        // The split is stored, so a failure to read the instances is no failure of the command.
        for (name, version) in self.versions(&client, &app).await.unwrap_or_default() {
            if version.instances == 0 && balancing::has_share(&app.split, &name) {
                note(&format!("version {name:?} has no instance in service; others get its calls"));
            }
        }
        Ok(())
    }

    /// Stores the split, and keeps the rest of the policy even if another client is changing it.
    async fn put(&self, client: &Client) -> Result<ApiResponse, Error> {
        let mut split = BTreeMap::new();
        for (version, percent) in &self.shares {
            if split.insert(version.into(), Integer(u64::from(*percent))).is_some() {
                return Err(Error::Invalid(format!("version {version:?} is given twice")));
            }
        }
        let path = path(&["v1", "apps", &self.app])?;
        loop {
            let current: AppView = client.send(Call::get(path.clone())).await?.json()?;
            let policy = PolicyBody { split: Some(split.clone()), ..PolicyBody::from(&current) };
            let call = Call::put(path.clone()).json(&policy)?.if_unchanged_since(current.revision);
            match client.send(call.idempotent()).await {
                Err(error) if error.is(Code::PreconditionFailed) => {}
                result => return result,
            }
        }
    }

    async fn show(&self, client: &Client) -> Result<(), CommandError> {
        let response = client.send(Call::get(path(&["v1", "apps", &self.app])?)).await?;
        let app: AppView = response.json()?;
        let mut table = self.target.table(&["VERSION", ">SPLIT", ">IN SERVICE", ">CALLS"]);
        for (name, Version { instances, share }) in self.versions(client, &app).await? {
            let split = or_dash(app.split.get(name.as_str()).map(|it| format!("{it}%")));
            let name = if name.is_empty() { "(none)" } else { &name };
            table.row(&[&name, &split, &instances, &format!("{:.0}%", 100.0 * share)]);
        }
        print_response(self.target.output, &response, &self.app, || Ok(table.text()))
    }

    /// Returns the versions that are in the app's split, or have an instance in service.
    async fn versions(
        &self,
        client: &Client,
        app: &AppView,
    ) -> Result<BTreeMap<String, Version>, Error> {
        let params = SearchParams { state: Some("up,suspect".into()), ..SearchParams::default() };
        let call = Call::get(path(&["v1", "apps", &self.app, "instances"])?).params(&params)?;
        let mut instances = Vec::new();
        let name = |it: &InstanceView| it.id.to_string();
        each_page::<InstanceList>(client, &call, name, None, |_, page| instances.extend(page))
            .await?;
        let candidates = Vec::from_iter(instances.iter().map(|it| Candidate {
            version: &it.version,
            zone: &it.zone,
            is_up: it.state == "up",
            weight: it.weight,
            warmth: 1.0,
        }));
        let rules = Rules { split: &app.split, own_zone_first: None, zone: "" };
        let weights = rules.weights(&candidates);
        let total: f64 = weights.iter().sum();
        let mut versions =
            BTreeMap::from_iter(app.split.keys().map(|it| (it.to_string(), Version::default())));
        for (candidate, weight) in candidates.iter().zip(weights) {
            let version = versions.entry(candidate.version.into()).or_default();
            version.instances += 1;
            version.share += weight / total;
        }
        Ok(versions)
    }
}
