//! `roster prune`: removes the drains and maintenance of hosts and instances that are gone.

use std::collections::BTreeMap;

use roster_client::{Call, Client, Error, path};
use roster_registry::duration::Span;
use roster_wire::host::HostLine;
use roster_wire::instance::{OverrideView, SetOverrideView};
use roster_wire::list::{HostList, OverrideList};
use serde::Serialize;
use serde_json::Value;

use crate::commands::lists::each_page;
use crate::commands::target::{Target, read_optional};
use crate::show::output::{
    CommandError, Output, confirm, counted, json_line, note, print, print_name, qualified,
};
use crate::show::table::dash_if_empty;

#[derive(Debug, clap::Args)]
pub struct Prune {
    /// Only drains and maintenance that began at least this long ago. A host that is just rebooting
    /// looks like one that is gone
    #[arg(long, default_value = "7d", value_name = "DURATION")]
    older_than: Span,
    /// Only list what would be removed
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

/// The drain or maintenance of something that is gone.
#[derive(Serialize)]
struct Leftover {
    #[serde(flatten)]
    subject: Subject,
    #[serde(flatten)]
    set: SetOverrideView,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum Subject {
    Host { host: String },
    Instance { app: String, id: String },
}

impl Prune {
    pub async fn run(self) -> Result<(), CommandError> {
        let client = self.target.client()?;
        let mut leftovers = find_leftovers(&client).await?;
        let all = leftovers.len();
        let age = |it: &Leftover| it.set.since.time().elapsed().unwrap_or_default();
        leftovers.retain(|it| age(it) >= self.older_than.0);
        self.list(&leftovers)?;
        if all > leftovers.len() {
            let newer = all - leftovers.len();
            note(&format!("{newer} more are too recent; see --older-than"));
        }
        if leftovers.is_empty() {
            note("there is nothing to remove");
        }
        if leftovers.is_empty() || self.dry_run {
            return Ok(());
        }
        confirm(self.yes, "put these back into service, in case they return")?;
        // The operator may have taken a while to confirm.
        let current = find_leftovers(&client).await?;
        let current = BTreeMap::from_iter(current.into_iter().map(|it| (it.subject, it.set)));
        let mut removed = 0;
        for Leftover { subject, set } in &leftovers {
            if current.get(subject) == Some(set) {
                read_optional::<Value>(&client, subject.removal()?).await?;
                removed += 1;
            } else {
                note(&format!("{} is back or has changed, and was skipped", subject.name()));
            }
        }
        note(&format!("removed {}", counted(removed, "override")));
        Ok(())
    }

    fn list(&self, leftovers: &[Leftover]) -> Result<(), CommandError> {
        match self.target.output {
            Output::Json => leftovers.iter().try_for_each(|it| print(&json_line(it)?)),
            Output::Name => leftovers.iter().try_for_each(|it| print_name(&it.subject.name())),
            _ if leftovers.is_empty() => Ok(()),
            _ => {
                let mut table = self.target.table(&["KIND", "NAME", "SINCE", "REASON"]);
                for Leftover { subject, set } in leftovers {
                    let reason = dash_if_empty(&set.reason);
                    table.row(&[&subject.kind(), &subject.name(), &set.since, &reason]);
                }
                print(&table.text())
            }
        }
    }
}

async fn find_leftovers(client: &Client) -> Result<Vec<Leftover>, Error> {
    let mut overrides = Vec::new();
    let name = |it: &OverrideView| qualified(&it.app, &it.id);
    let list = Call::get("/v1/overrides".into());
    each_page::<OverrideList>(client, &list, name, None, |_, page| overrides.extend(page)).await?;
    let (absent, registered): (Vec<_>, Vec<_>) = overrides.into_iter().partition(|it| it.absent);

    let mut hosts = Vec::new();
    let name = |it: &HostLine| it.host.clone();
    let list = Call::get("/v1/hosts".into());
    match each_page::<HostList>(client, &list, name, None, |_, page| hosts.extend(page)).await {
        Err(why) if why.is_access_denied() => note(&format!("hosts are left out: {why}")),
        result => _ = result?,
    }

    let mut leftovers = Vec::new();
    for HostLine { host, drained, .. } in hosts.into_iter().filter(|it| it.agent_count == 0) {
        // A host without an agent can still have instances, which have a copy of its drain.
        let set = drained.filter(|drain| registered.iter().all(|it| it.set != *drain));
        leftovers.extend(set.map(|set| Leftover { subject: Subject::Host { host }, set }));
    }
    for OverrideView { app, id, set, .. } in absent {
        leftovers.push(Leftover { subject: Subject::Instance { app, id }, set });
    }
    Ok(leftovers)
}

impl Subject {
    fn kind(&self) -> &'static str {
        match self {
            Self::Host { .. } => "host",
            Self::Instance { .. } => "instance",
        }
    }

    fn name(&self) -> String {
        match self {
            Self::Host { host } => host.clone(),
            Self::Instance { app, id } => qualified(app, id),
        }
    }

    fn removal(&self) -> Result<Call, Error> {
        Ok(Call::delete(match self {
            Self::Host { host } => path(&["v1", "hosts", host, "drain"])?,
            Self::Instance { app, id } => path(&["v1", "apps", app, "instances", id, "override"])?,
        }))
    }
}
