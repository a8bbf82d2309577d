//! `roster nova`: lists the registered OpenStack Nova services.

use std::collections::BTreeMap;

use roster_client::{Call, Client, Error};
use roster_wire::instance::InstanceView;
use roster_wire::list::InstanceList;
use roster_wire::query::SearchParams;
use roster_wire::scalar::Moment;
use serde_json::json;

use crate::commands::instance;
use crate::commands::lists::each_page;
use crate::commands::target::Target;
use crate::show::output::{CommandError, Output, print, print_json, print_name};
use crate::show::table::{Table, TableStyle, or_dash};

/// Filter for the instances that the Nova driver registers.
const NOVA_FILTER: &str = "servicegroup=nova";

#[derive(Debug, clap::Args)]
pub struct Nova {
    #[command(subcommand)]
    what: NovaCommand,
}

#[derive(Debug, clap::Subcommand)]
enum NovaCommand {
    /// Show Nova services in the format of `nova-manage service list`, one row per binary and host
    ///
    /// A service is registered only while it has a running process. The State column therefore
    /// always shows ":-)" (up), even for a service that is draining or in maintenance. The Status
    /// column always shows "-", because only Nova's database knows which services are disabled.
    #[command(after_help = "Example: roster nova list --prefix nova.comp")]
    List(List),
}

#[derive(Debug, clap::Args)]
struct List {
    /// Show only services whose app name, such as nova.compute, starts with this prefix
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    prefix: String,
    #[command(flatten)]
    target: Target,
}

/// A table row for one Nova service on one host. The service counts as up as long as at least one
/// of its processes is registered, whatever the state of that process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Row {
    zone: String,
    updated_at: Option<Moment>,
    processes: usize,
}

impl Nova {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            NovaCommand::List(list) => list.run().await,
        }
    }
}

impl List {
    async fn run(self) -> Result<(), CommandError> {
        self.target.read(async |client| self.show(client).await).await
    }

    async fn show(&self, client: &Client) -> Result<(), CommandError> {
        let rows = self.rows(client).await?;
        match self.target.output {
            Output::Json => rows.iter().try_for_each(|(key, row)| print_json(&as_json(key, row))),
            Output::Name => {
                rows.keys().try_for_each(|(binary, host)| print_name(&format!("{binary}/{host}")))
            }
            Output::Table | Output::Wide => print(&as_table(&rows, self.target.style())),
        }
    }

    /// Reads all Nova instances page by page, and merges them into one row per binary and host.
    async fn rows(&self, client: &Client) -> Result<Rows, Error> {
        let filter = Some(NOVA_FILTER.into());
        let search = SearchParams { filter, heartbeats: true, ..SearchParams::default() };
        let call = Call::get("/v1/instances".into()).params(&search)?;
        let mut rows = Rows::new();
        each_page::<InstanceList>(client, &call, instance::name, None, |_, page| {
            let is_listed = |one: &&InstanceView| one.app.starts_with(&self.prefix);
            fold(&mut rows, page.iter().filter(is_listed));
        })
        .await?;
        Ok(rows)
    }
}

/// Table rows, keyed by binary and host.
type Rows = BTreeMap<(String, String), Row>;

fn fold<'a>(rows: &mut Rows, instances: impl Iterator<Item = &'a InstanceView>) {
    for instance in instances {
        let metadata_value = |name: &str| or_dash(instance.metadata.get(name));
        let row = rows.entry((metadata_value("binary"), metadata_value("host"))).or_default();
        let last_heartbeat = instance.last_heartbeat.flatten();
        // If a service's processes report different zones, use the zone of the process with the
        // latest heartbeat.
        if row.processes == 0 || last_heartbeat > row.updated_at {
            row.zone = instance.zone.to_string();
            row.updated_at = last_heartbeat;
        }
        row.processes += 1;
    }
}

fn as_table(rows: &Rows, style: TableStyle) -> String {
    let mut table =
        Table::with(&["Binary", "Host", "Zone", "Status", "State", "Updated_At"], style);
    for ((binary, host), row) in rows {
        let updated_at = or_dash(row.updated_at.map(to_seconds));
        table.row(&[binary, host, &row.zone, &"-", &":-)", &updated_at]);
    }
    table.text()
}

/// Converts `2026-11-21T20:36:17.350Z` to the format of `nova-manage`, `2026-11-21 20:36:17`.
fn to_seconds(moment: Moment) -> String {
    let time = humantime::format_rfc3339_seconds(moment.time()).to_string();
    time.trim_end_matches('Z').replacen('T', " ", 1)
}

fn as_json((binary, host): &(String, String), row: &Row) -> String {
    let Row { zone, updated_at, processes } = row;
    let object = json!({
        "binary": binary, "host": host, "zone": zone, "status": null, "state": "up",
        "updated_at": updated_at, "processes": processes,
    });
    object.to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn process(app: &str, id: &str, state: &str, heartbeat: &str) -> InstanceView {
        let (host, pid) = id.split_once('/').expect("host/pid");
        let binary = app.replace('.', "-");
        let instance = json!({
            "app": app, "id": id, "zone": "nova", "state": state, "last_heartbeat": heartbeat,
            "metadata": {"servicegroup": "nova", "binary": binary, "host": host, "pid": pid},
            "incarnation": 7, "ip": "", "port": 0, "hostname": "", "version": "", "weight": 1,
            "payload": "", "ttl": "30s", "session": "4", "registered_at": heartbeat, "revision": 7,
        });
        serde_json::from_value(instance).expect("an instance")
    }

    #[test]
    fn a_host_has_one_row_and_is_up_while_any_of_its_processes_is_registered() {
        let instances = [
            process("nova.conductor", "h1/7", "draining", "2026-11-21T20:36:19.350Z"),
            process("nova.conductor", "h1/8", "up", "2026-11-21T20:36:18.350Z"),
            process("nova.compute", "h2/9", "maintenance", "2026-11-21T20:36:17.350Z"),
        ];
        let mut rows = Rows::new();
        fold(&mut rows, instances.iter());
        let lines = [
            "Binary          Host  Zone  Status  State  Updated_At",
            "nova-compute    h2    nova  -       :-)    2026-11-21 20:36:17",
            "nova-conductor  h1    nova  -       :-)    2026-11-21 20:36:19",
        ];
        assert_eq!(as_table(&rows, TableStyle::default()), lines.join("\n"));
        let (key, row) = rows.last_key_value().expect("a row");
        let object: Value = serde_json::from_str(&as_json(key, row)).expect("JSON");
        assert_eq!(
            object,
            json!({
                "binary": "nova-conductor", "host": "h1", "zone": "nova", "status": null,
                "state": "up", "updated_at": "2026-11-21T20:36:19.350Z", "processes": 2,
            })
        );
    }
}
