//! `roster health`: readiness of nodes, for container health checks and people.

use std::time::Duration;

use futures::future::join_all;
use roster_client::{Call, Error, Options};
use serde_json::json;

use crate::connection::Connection;
use crate::lists::print_next;
use crate::output::{CommandError, Output, Target, print, print_json};

/// The total time limit for a node's answer. It is short because health checks are repeated anyway.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: roster health --endpoint 127.0.0.1:7400")]
pub struct Health {
    /// Check only whether each node's process is alive, even if it cannot serve requests
    #[arg(long)]
    live: bool,
    #[command(flatten)]
    target: Target,
}

impl Health {
    /// Checks each endpoint separately. Fails with the error of the first unhealthy node.
    pub async fn run(self) -> Result<(), CommandError> {
        let connection = self.target.connection()?;
        let endpoints = connection.nodes();
        let asked = endpoints.iter().map(|node| ask(connection.at(node.clone()), self.live));
        let answers = join_all(asked).await;
        let mut table = self.target.table(&["NODE", "HEALTH"]);
        for (endpoint, answer) in endpoints.iter().zip(&answers) {
            let health = answer.as_ref().map_or_else(ToString::to_string, |()| "ok".into());
            match self.target.output {
                Output::Table | Output::Wide => table.row(&[endpoint, &health]),
                Output::Name => print(endpoint)?,
                Output::Json => {
                    print_json(
                        &json!({ "endpoint": endpoint, "ok": answer.is_ok(), "detail": health })
                            .to_string(),
                    )?;
                }
            }
        }
        if self.target.output.is_table() {
            print_next(&mut table)?;
        }
        answers.into_iter().collect::<Result<(), Error>>().map_err(CommandError::AlreadyPrinted)
    }
}

/// Asks one node whether it is ready, or only whether it is alive.
pub(super) async fn ask(node: Connection, live: bool) -> Result<(), Error> {
    let options =
        Options { call_timeout: NODE_TIMEOUT, retry_timeout: Duration::ZERO, ..Options::default() };
    let path = if live { "/livez" } else { "/readyz" };
    node.client_with(options)?.send(Call::get(path.into())).await.map(drop)
}
