//! `roster demo`: registers 100 instances, lets three workers share them as shards, and shows what
//! happens when a worker and five instances die. Then the demo keeps generating changes for the
//! dashboard.
//!
//! [`Scenario`] runs the scripted part, and [`Churn`] generates the random changes after it.
//! [`Fleet`] owns all registered instances, and `AssignmentDiff` counts the moved shards. `Jobs`
//! adds a set with a hot shard and a poison shard. The demo uses the public client library against
//! a real cluster. Everything that it creates has a unique name and is deleted at the end.

mod assignment_diff;
mod churn;
mod fleet;
mod jobs;
mod scenario;

use std::time::{Duration, Instant};

use roster_client::Call;
use roster_registry::duration::Span;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::connect::connection::{Connection, ConnectionOptions, url};
use crate::connect::nodes::find_nodes;
use crate::connect::probe;
use crate::demo::churn::{ChangeRate, Churn};
use crate::demo::fleet::Fleet;
use crate::demo::scenario::Scenario;
use crate::dev::LocalCluster;
use crate::show::output::{CommandError, print};
use crate::supervise::shutdown::{self, StopSignals};

/// How long the demo waits for a running `roster dev` cluster to respond. If none responds, the
/// demo starts its own cluster.
const FIND_TIMEOUT: Duration = Duration::from_secs(1);

/// Options of `roster demo`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: roster demo --rate 120 --duration 5m")]
pub struct Demo {
    #[command(flatten)]
    connection: ConnectionOptions,
    /// Start a temporary cluster, even if --endpoint is set or a cluster is running
    #[arg(long)]
    own_cluster: bool,
    /// Number of service instances to simulate. The demo creates one shard for each instance, and
    /// distributes the shards among its workers
    #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(10..=5_000))]
    instances: u16,
    /// Number of workers
    #[arg(long, default_value_t = 3, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(2..=50))]
    workers: u16,
    /// How long to keep making random changes after the demo's scripted part; 0s skips the random
    /// changes [default: until Ctrl-C]
    #[arg(long, value_name = "DURATION")]
    duration: Option<Span>,
    /// Number of random changes per minute
    #[arg(long, default_value_t = 60, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=600))]
    rate: u16,
    /// Seed for the random changes. Two runs with the same seed can still differ, because the
    /// changes also depend on the cluster's responses
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
}

/// Runs the demo until it finishes, the user presses Ctrl-C or standard output is closed, then
/// deletes everything that it created. Returns an error if the cluster did not behave as
/// documented.
pub async fn run(demo: Demo) -> Result<(), CommandError> {
    let signals = shutdown::on_signals().map_err(|e| format!("cannot listen for signals: {e}"))?;
    let begun = Instant::now();
    let cluster = tokio::select! {
        cluster = Cluster::of(&demo) => cluster?,
        () = signals.stop.cancelled() => return Err(CommandError::Failed(INTERRUPTED.into())),
    };
    let result = run_scenario(&cluster, &demo, begun, &signals).await;
    cluster.stop(&signals.force).await;
    result?;
    let seconds = begun.elapsed().as_secs_f64();
    print(&format!(
        "\nEverything that the demo created has been deleted. Total time: {seconds:.1} s."
    ))
}

/// Runs the demo on the cluster, then deletes the objects that the demo created.
async fn run_scenario(
    cluster: &Cluster,
    demo: &Demo,
    begun: Instant,
    StopSignals { stop, force }: &StopSignals,
) -> Result<(), CommandError> {
    let welcome = cluster.welcome();
    let dashboard = cluster.dashboard();
    let seconds = begun.elapsed().as_secs_f64();
    print(&format!("{welcome} ({seconds:.1} s)\nDashboard: {dashboard}"))?;
    let fleet = Fleet::new(&cluster.connection, demo.instances, demo.workers);
    let mut fleet = fleet.map_err(|e| e.to_string())?;
    let result = tokio::select! {
        result = Scenario::of(&mut fleet).run() => result,
        () = stop.cancelled() => Err(CommandError::Failed(INTERRUPTED.into())),
    };
    let result = match result {
        Ok(()) => generate_changes(&mut fleet, demo, &dashboard, stop).await,
        Err(end) => Err(end),
    };
    let by_hand = fleet.cleanup_commands();
    let cleared = tokio::select! {
        left = fleet.clean_up() => {
            if left.is_empty() { Ok(()) } else { Err(format!("not deleted: {}", left.join("; "))) }
        }
        () = force.cancelled() => Err(match cluster.temporary {
            Some(_) => format!(
                "{CLEANUP_INTERRUPTED}; the demo's remaining data will be deleted along with the \
                 temporary cluster"
            ),
            None => format!("{CLEANUP_INTERRUPTED}; to delete the rest, run: {by_hand}"),
        }),
    };
    match (result, cleared) {
        // If the cleanup failed, report what it left behind, even if standard output was closed.
        (Ok(()) | Err(CommandError::OutputClosed), Err(left)) => Err(left.into()),
        (Err(CommandError::Failed(why)), Err(left)) => {
            Err(CommandError::Failed(format!("{why}; {left}")))
        }
        (result, _) => result,
    }
}

/// Generates random changes until `--duration` has elapsed or the user presses Ctrl-C.
async fn generate_changes(
    fleet: &mut Fleet,
    demo: &Demo,
    dashboard: &str,
    stop: &CancellationToken,
) -> Result<(), CommandError> {
    let until = match demo.duration {
        Some(Span(Duration::ZERO)) => return Ok(()),
        Some(Span(duration)) => format!("For {}", humantime::format_duration(duration)),
        None => "Until Ctrl-C".into(),
    };
    print(&format!("\n5. {until} the demo keeps generating changes; see {dashboard}\n"))?;
    let change_rate =
        ChangeRate { rate: demo.rate, seed: demo.seed.unwrap_or_else(|| fastrand::u64(..)) };
    let duration = demo.duration.map_or(Duration::MAX, |Span(duration)| duration);
    tokio::select! {
        end = Churn::of(fleet, change_rate).run(duration) => end,
        () = stop.cancelled() => Ok(()),
    }
}

/// Error message for when a second stop signal (Ctrl-C) aborts the demo's cleanup.
const CLEANUP_INTERRUPTED: &str = "stopped before the cleanup was complete";

const INTERRUPTED: &str = "the demo was interrupted before it finished";

/// The cluster that the demo runs on.
struct Cluster {
    /// The connection settings, which contain the addresses of all nodes.
    connection: Connection,
    temporary: Option<LocalCluster>,
}

impl Cluster {
    async fn of(demo: &Demo) -> Result<Self, CommandError> {
        if demo.own_cluster {
            Self::start().await
        } else {
            Self::find_or_start(demo.connection.connection()?).await
        }
    }

    async fn find_or_start(configured: Connection) -> Result<Self, CommandError> {
        if !configured.is_default {
            return Ok(Self { connection: find_nodes(&configured).await?, temporary: None });
        }
        match timeout(FIND_TIMEOUT, find_ready(&configured)).await {
            Ok(Ok(connection)) => Ok(Self { connection, temporary: None }),
            Ok(Err(_)) | Err(_) => Self::start().await,
        }
    }

    async fn start() -> Result<Self, CommandError> {
        let temporary = LocalCluster::start().await?;
        let connection = find_nodes(&temporary.connection()).await?;
        Ok(Self { connection, temporary: Some(temporary) })
    }

    fn welcome(&self) -> String {
        let all = self.connection.nodes();
        let nodes = all.join(" ");
        match self.temporary {
            Some(_) => format!("A cluster of {} nodes was started: {nodes}", all.len()),
            None => format!("A cluster of {} nodes was found: {nodes}", all.len()),
        }
    }

    fn dashboard(&self) -> String {
        let nodes = self.connection.nodes();
        format!("{}/ui/", url(nodes.first().map_or("", String::as_str)))
    }

    async fn stop(self, force: &CancellationToken) {
        if let Some(temporary) = self.temporary {
            temporary.stop(force).await;
        }
    }
}

/// Returns a connection to all nodes of the cluster. Fails unless every node is ready.
async fn find_ready(connection: &Connection) -> Result<Connection, CommandError> {
    let all = find_nodes(connection).await?;
    for node in all.nodes() {
        let ready = probe::send_probe(all.at(node.clone()), Call::get("/readyz".into())).await;
        ready.map_err(|e| CommandError::TimedOut(format!("node {node} is not ready: {e}")))?;
    }
    Ok(all)
}
