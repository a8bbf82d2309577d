//! `roster health`: checks whether nodes are ready. Intended for operators and container health
//! checks.

use futures::future::join_all;
use roster_client::{Call, Error};
use roster_wire::query::ReadinessParams;
use serde_json::json;

use crate::commands::lists::print_next;
use crate::commands::target::Target;
use crate::connect::probe::send_probe;
use crate::show::output::{CommandError, Output, print, print_json};

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: roster health --endpoint 127.0.0.1:7400")]
pub struct Health {
    /// Check only whether each node's process is alive, even if it cannot serve requests
    #[arg(long)]
    live: bool,
    /// Check only that each node can serve reads from its local, possibly stale data and is not
    /// drained. This check passes even if the cluster has no leader
    #[arg(long, conflicts_with = "live")]
    stale: bool,
    #[command(flatten)]
    target: Target,
}

impl Health {
    /// Checks each endpoint separately. Fails with the error of the first unhealthy node.
    pub async fn run(self) -> Result<(), CommandError> {
        let connection = self.target.connection()?;
        let endpoints = connection.nodes();
        let check = Call::get(if self.live { "/livez" } else { "/readyz" }.into());
        let stale = self.stale.then(|| "true".into());
        let check = check.params(&ReadinessParams { stale, verbose: None })?;
        let probes =
            endpoints.iter().map(|node| send_probe(connection.at(node.clone()), check.clone()));
        let responses = join_all(probes).await;
        let mut table = self.target.table(&["NODE", "HEALTH"]);
        for (endpoint, response) in endpoints.iter().zip(&responses) {
            let health = response.as_ref().map_or_else(ToString::to_string, |()| "ok".into());
            match self.target.output {
                Output::Table | Output::Wide => table.row(&[endpoint, &health]),
                Output::Name => print(endpoint)?,
                Output::Json => {
                    print_json(
                        &json!({ "endpoint": endpoint, "ok": response.is_ok(), "detail": health })
                            .to_string(),
                    )?;
                }
            }
        }
        if self.target.output.is_table() {
            print_next(&mut table)?;
        }
        responses.into_iter().collect::<Result<(), Error>>().map_err(CommandError::AlreadyPrinted)
    }
}
