//! Runs loads on a cluster that exists already. They run one after the other, and each prints a
//! line.

use std::time::Duration;

use http::Method;
use roster_cli::connection::ConnectionOptions;
use roster_cli::nodes::find_nodes;
use roster_cli::output::{CommandError, note, print};
use roster_cli::progress::during;
use roster_client::Call;
use roster_registry::duration::Span;
use roster_wire::cluster::NodeView;
use tokio_util::sync::CancellationToken;

use crate::connection::{Endpoint, Request};
use crate::load::{Clients, Load, Measured};
use crate::{INTERRUPTED, until};

#[derive(Debug, clap::Args)]
pub struct Options {
    #[command(flatten)]
    connection: ConnectionOptions,
    /// Duration of each benchmark
    #[arg(long, default_value = "5s", value_name = "DURATION")]
    duration: Span,
    /// Run only benchmarks whose names contain this text, such as heartbeat
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
}

impl Options {
    /// Finds all nodes of the cluster, and checks that it has a leader.
    pub async fn connect(self, stop: CancellationToken) -> Result<Runner, CommandError> {
        let given = self.connection.connection()?;
        let finding = async {
            let cluster = find_nodes(&given).await?;
            // A linearizable read, so that a cluster without a leader is reported as such.
            cluster.client()?.send(Call::get("/v1/apps".into())).await?;
            Ok::<_, CommandError>(cluster)
        };
        let nodes = Endpoint::all_of(&until(&stop, finding).await?)?;
        Ok(Runner { nodes, duration: self.duration.0, only: self.only, stop })
    }
}

/// Runs benchmarks one after the other.
pub struct Runner {
    /// All nodes of the cluster.
    pub nodes: Vec<Endpoint>,
    /// Duration of each benchmark
    pub duration: Duration,
    /// The value of `--only`: only loads whose names contain this text are run.
    only: Option<String>,
    /// Cancelled by a signal.
    pub stop: CancellationToken,
}

impl Runner {
    /// Returns true unless `--only` leaves out the benchmark with this name.
    pub fn wants(&self, name: &str) -> bool {
        self.only.as_ref().is_none_or(|only| name.contains(only))
    }

    /// Returns an error if a signal has asked this program to stop.
    pub fn check_stop(&self) -> Result<(), String> {
        if self.stop.is_cancelled() { Err(INTERRUPTED.into()) } else { Ok(()) }
    }

    /// Runs the loads and prints one line of results for each. `line` formats that line from the
    /// load, its measurements and the CPU seconds that all nodes spent on it.
    pub async fn run(
        &self,
        loads: Vec<Load>,
        line: fn(&Load, &Measured, f64) -> String,
    ) -> Result<(), CommandError> {
        let mut ended = Ok(());
        for load in loads {
            if !self.wants(&load.name) {
                continue;
            }
            let measured = async {
                // Connect before reading the CPU time, so that TLS handshakes do not count.
                let mut clients = Clients::connect(&self.nodes, &load).await?;
                let before = cpu_seconds(&self.nodes).await?;
                let running = clients.run(self.duration, &self.stop);
                let measured = during(&load.name, self.duration, running).await?;
                Ok::<_, String>((measured, cpu_seconds(&self.nodes).await? - before))
            };
            let measured = measured.await;
            self.check_stop()?;
            match measured {
                Ok((measured, cpu)) => {
                    print(&format!("{}{}", line(&load, &measured, cpu), measured.failures()))?;
                }
                Err(e) => ended = Err(format!("{}: {e}", load.name).into()),
            }
        }
        ended
    }

    /// Returns the addresses of the nodes, for display.
    pub fn addresses(&self) -> String {
        self.nodes.iter().map(Endpoint::host).collect::<Vec<_>>().join(" ")
    }

    /// Prints the header of the results table, whose rows `line` formats.
    pub fn print_header(&self) -> Result<(), CommandError> {
        let duration = humantime::format_duration(self.duration);
        print(&format!("nodes {}; {duration} per load", self.addresses()))?;
        print(&format!(
            "{:<44} {:>10} {:>9} {:>9} {:>15}",
            "load", "ops/s", "p50 ms", "p99 ms", "server CPU s/1k"
        ))
    }
}

/// Formats a row of the table that [`Runner::print_header`] begins.
pub fn line(load: &Load, measured: &Measured, cpu: f64) -> String {
    format!(
        "{:<44} {:>10.0} {:>9.2} {:>9.2} {:>15.4}",
        load.name,
        measured.operations as f64 / measured.seconds,
        measured.percentile_ms(0.50),
        measured.percentile_ms(0.99),
        cpu / measured.operations.max(1) as f64 * 1000.0,
    )
}

/// Returns the CPU time that these nodes report, together.
pub async fn cpu_seconds(nodes: &[Endpoint]) -> Result<f64, String> {
    let mut sum = 0.0;
    for node in nodes {
        sum += node.send(Request::get("/v1/node")).await?.json::<NodeView>()?.cpu_seconds;
    }
    Ok(sum)
}

/// Deletes an app and its instances, or says why that failed.
pub async fn delete_app(node: &Endpoint, app: &str) {
    let request = Request::new(Method::DELETE, format!("/v1/apps/{app}?cascade=true"));
    let deleted = async { node.connect().await?.send(&request).await };
    match deleted.await {
        Ok(answer) if answer.status.is_success() || answer.status == 404 => {}
        Ok(answer) => note(&format!("cannot delete app {app}: {answer}")),
        Err(e) => note(&format!("cannot delete app {app}: {e}")),
    }
}
